# Runs each stage of .ci/full every night.
name: Full run

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        stage: [system, deployment, interop, etcd, floors, wine]
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: python:3.15  # Debian, as root.
      options: --privileged --init  # Some tests create network namespaces, or leave orphans to PID 1.
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The tests install the earlier releases from the history.
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/full ${{ matrix.stage }}
