# SGLang is too large to install for every change: 4.3 GB to download.
name: sglang
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  compile:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      - run: scripts/check compile_kernels
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      # scripts/check sglang needs 25 GB of disk.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      - run: scripts/check sglang
      - run: scripts/check architectures sglang
      - name: every extra resolves on every platform
        run: |
          for extra in torch vlm test dev; do scripts/install --dry-run=macos $extra; done
          for extra in torch vlm test dev sglang; do
            scripts/install --dry-run=x86_64 $extra
            scripts/install --dry-run=aarch64 $extra
          done
