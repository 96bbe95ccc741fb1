name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: sudo apt-get update && sudo apt-get install -y nftables
      - run: make .venv/.stamp PYTHON=3.15 && mkdir -p build
      # The fault tests need root to create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" make test-nightly MINUTES=20 2>&1 | tee build/nightly.log
        shell: bash # Sets pipefail.
      - if: always()
        run: sudo chown -R "$USER" build
      - if: always()
        uses: actions/upload-artifact@v5
        with:
          name: reports
          path: |
            build
            !build/django-*
          if-no-files-found: ignore

  kubernetes:
    name: The Helm chart on Kubernetes
    runs-on: ubuntu-latest # Includes Docker, kind, kubectl and Helm.
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: docker build -f deploy/Dockerfile -t raftsql:nightly .
      - run: kind create cluster --wait 5m && kind load docker-image raftsql:nightly
      - run: python3.15 deploy/helm/acceptance.py raftsql:nightly

  flaky-tests:
    name: make test, ten times on a busy machine
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: |
          timeout 90m sh -c 'while :; do :; done' &
          for _ in $(seq 10); do make test PYTHON=3.15; done
          kill $!

  # Users don't install with constraints.txt, so they may get versions that it doesn't list yet.
  newest-dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: make constraints UPGRADE=1 && git diff constraints.txt
      - run: make test-full PYTHON=3.15
