name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        target:
          - faults MINUTES=60
          - faults-mutants
          - exactly-once MINUTES=20
          - fuzz MINUTES=15
          - simulate mutants SEEDS=5000
          - soak
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: sudo apt-get update && sudo apt-get install -y nftables
      - run: make .venv/.stamp PYTHON=3.13 && mkdir -p build
      # The fault tests need root to create network namespaces.
      - run: sudo make ${{ matrix.target }}
      - if: failure()
        run: sudo chown -R "$USER" build
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: report-${{ strategy.job-index }}
          path: build
          if-no-files-found: ignore

  # Users don't install with constraints.txt, so they may get versions that it doesn't list yet.
  newest-dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: make constraints UPGRADE=1 && git diff constraints.txt
      - run: make test PYTHON=3.15
