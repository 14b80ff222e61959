# Runs the gate. Also runs the README's example, the demo and the commands on macOS and Windows,
# and 'make test-kubernetes' on kind.
name: Platforms

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: python:3.15  # Debian, as root
      options: --privileged --init  # Some tests create network namespaces, or leave orphans to PID 1.
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The tests install the earlier releases from the history.
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  laptop:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install
        run: |
          python -m pip install --constraint requirements/dev.txt --upgrade pip
          python -m pip install --constraint requirements/dev.txt '.[server]' --group laptop
      - name: Test
        run: python -m pytest tests/system/platforms

  make:
    runs-on: macos-latest  # It has GNU Make 3.81 and the BSD tools.
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make help demo

  kubernetes:
    runs-on: ubuntu-latest  # It has Docker, Go, kind, kubectl and Helm.
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Create the cluster
        run: |
          sudo apt-get update && sudo apt-get install --yes etcd-server
          docker build -f deploy/Containerfile -t waypost:test .
          python -m tests.support.go_image docker waypost:test go:test
          kind create cluster --kubeconfig "$RUNNER_TEMP/kubeconfig" --wait 5m
          kind load docker-image waypost:test go:test
      - run: make test-kubernetes TEST_KUBECONFIG="$RUNNER_TEMP/kubeconfig" TEST_IMAGE=waypost:test TEST_GO_IMAGE=go:test
