name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  lint:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: make lint typecheck docs PYTHON=3.15

  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      # Without the age command, the test that decrypts a backup with it is skipped.
      - run: sudo apt-get update && sudo apt-get install -y age
      - run: make test-full PYTHON=3.15

  # The tests that mount a file system, create network namespaces or switch users need root.
  root:
    name: As root
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: sudo apt-get update && sudo apt-get install -y nftables
      - run: make .venv/.stamp PYTHON=3.15
      - run: sudo env "PATH=$PATH" make test-full

  # The backend overrides private methods of Django, and constraints.txt has the newest release.
  django:
    name: Oldest Django
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: make .venv/.stamp PYTHON=3.15
      - run: uv pip install 'django~=5.2.0'
      - run: .venv/bin/pytest -q -m "not nightly" tests/django

  # Much of the test suite needs Linux, for example to read /proc or to create network namespaces.
  macos:
    name: macOS nodes and clients
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - run: make .venv/.stamp PYTHON=3.15
      - run: .venv/bin/pytest -q -n auto -m "not (e2e or slow or nightly)" tests/platforms tests/storage tests/engine tests/driver
      - name: Use a three-node cluster
        run: |
          .venv/bin/raftsql up > url.txt &
          until [ -s url.txt ]; do kill -0 $!; sleep 1; done
          .venv/bin/python tests/platforms/clients.py "$(head -n 1 url.txt)"
          kill $!
          wait $!

  windows:
    name: Windows clients
    runs-on: windows-latest
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    env:
      MSYS_NO_PATHCONV: "1" # Otherwise Git Bash rewrites the Linux paths.
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: pip install --constraint constraints.txt '.[shell]'
      - name: Install the server in WSL
        run: |
          wsl --install Ubuntu-24.04 --no-launch
          wsl -d Ubuntu-24.04 -u root -- sh -ec '
            apt-get update && apt-get install -y pipx
            pipx run uv venv --seed --python 3.15 /opt/raftsql
            /opt/raftsql/bin/pip install --constraint constraints.txt ".[server]"'
      - name: Use a three-node cluster
        run: |
          wsl -d Ubuntu-24.04 -u root --cd /root -- /opt/raftsql/bin/raftsql up > url.txt &
          until [ -s url.txt ]; do kill -0 $!; sleep 1; done
          python tests/platforms/clients.py "$(head -n 1 url.txt)"
          wsl --shutdown

  container:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: pip install --constraint constraints.txt '.[all]'
      - run: deploy/smoke-test.sh
