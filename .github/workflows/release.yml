# Builds the files of a tagged release, and attaches them to a draft. See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    name: Packages and image (${{ matrix.runner }})
    # The oldest available Ubuntu, so that the binary also runs with the C library of Debian 12.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      matrix:
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask dist
      - run: cargo xtask release --only image
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/packages/coterie*

  draft:
    name: Crates, chart, book and draft
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: cargo xtask release --skip image
      - uses: actions/download-artifact@v4
        with:
          path: target/packages
          merge-multiple: true
      - run: cargo xtask publish
        env:
          GH_TOKEN: ${{ github.token }}
