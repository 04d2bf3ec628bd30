name: test
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 0"
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, macos-15]
        python: ["3.13", "3.15"] # SGLang's environment has 3.13.
    runs-on: ${{ matrix.system }}
    # On macOS, tests cannot fork their daemons from one that has imported the libraries.
    timeout-minutes: 150
    env:
      PXD_PYTHON: ${{ matrix.python }}
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      # Tests of whole networks make network namespaces.
      - if: runner.os == 'Linux'
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - if: runner.os == 'macOS'
        name: install pxd, and check it on Metal
        shell: bash # with pipefail
        run: |
          # 7 GB do not hold mypy and a worker for each core. The jobs on Linux check macOS' types, too.
          printf '%s\n' SKIP_MYPY=1 PYTEST_XDIST_AUTO_NUM_WORKERS=1 >>"$GITHUB_ENV"
          scripts/install llama.cpp
          ~/.local/bin/pxd doctor --full | tee report.txt
          grep -q 'on metal' report.txt
      - if: ${{ !cancelled() }}
        run: .ci/run

  extended:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: scripts/test --all

  libp2p:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          environment-name: kubo
          create-args: kubo=0.40.1
      - run: micromamba run -n kubo scripts/check libp2p

  scripts:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          environment-name: lint
          create-args: actionlint shellcheck
      - run: micromamba run -n lint actionlint
      - run: >-
          git grep -lE '^#!.*sh$|^# shellcheck shell' -- scripts tests/checks .ci ':!*.py' |
          xargs micromamba run -n lint shellcheck -x -P scripts -S warning
