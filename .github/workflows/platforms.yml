# Runs the gate on the oldest and the newest Python, and 'make test' on the others. Also runs the
# README's example, the demo and the commands on macOS and Windows, and 'make test-kubernetes' on kind.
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
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.15"]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: python:${{ matrix.python }}  # Debian, as root
      options: --privileged --init  # Some tests create network namespaces, or leave orphans to PID 1.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # The tests install the earlier releases from the history.
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  laptop:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
        python: ["3.11", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - name: Install
        run: |
          python -m pip install --constraint requirements/dev.txt --upgrade pip
          python -m pip install --constraint requirements/dev.txt '.[server]' --group laptop
      - name: Test
        run: python -m pytest tests/system/platforms

  make:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {os: ubuntu-latest, python: "3.12", targets: test}
          - {os: ubuntu-latest, python: "3.13", targets: test}
          - {os: ubuntu-latest, python: "3.14", targets: test}
          - {os: macos-latest, python: "3.15", targets: help demo}  # with GNU Make 3.81 and the BSD tools
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make ${{ matrix.targets }}

  kubernetes:
    runs-on: ubuntu-latest  # It has Docker, Go, kind, kubectl and Helm.
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - name: Create the cluster
        run: |
          sudo apt-get update && sudo apt-get install --yes etcd-server
          docker build -f deploy/Containerfile -t waypost:test .
          python -m tests.support.go_image docker waypost:test go:test
          kind create cluster --kubeconfig "$RUNNER_TEMP/kubeconfig" --wait 5m
          kind load docker-image waypost:test go:test
      - run: make test-kubernetes TEST_KUBECONFIG="$RUNNER_TEMP/kubeconfig" TEST_IMAGE=waypost:test TEST_GO_IMAGE=go:test
