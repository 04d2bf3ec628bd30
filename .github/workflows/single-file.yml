name: single file
on:
  schedule:
    - cron: "47 3 * * 1"
  pull_request:
    paths: [scripts/release, scripts/packaging/**, pxd/cli/commands/node/**]
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.0.0
      - run: scripts/check single_file
