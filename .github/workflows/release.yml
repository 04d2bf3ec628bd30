name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        # llama.cpp needs the glibc that it was built with, so build on the oldest that pxd supports.
        system: [ubuntu-22.04, ubuntu-22.04-arm, macos-15]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.0.0
      - run: scripts/release
        env:
          PXD_REQUIRE_GPU_BUILDS: 1
      - uses: actions/upload-artifact@v7.0.0
        with:
          name: ${{ matrix.system }}
          path: dist/
          if-no-files-found: error

  single-file:
    uses: ./.github/workflows/single-file.yml

  publish:
    needs: [build, single-file]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8.0.1
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
