# The checks that every change must pass. To run them locally: bash .ci/run
name: Pull request

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      # As root, so that no step is skipped: some install packages or mount file systems.
      - run: sudo --preserve-env env "PATH=$PATH" bash .ci/run --keep-going

  macos:
    # A release requires that this workflow passes, and must not depend on macOS.
    if: github.ref_type != 'tag'
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      # The README's two commands, with the open file limit of a Mac's terminal.
      - run: ulimit -Sn 256 && COTERIE_CI_WITHOUT_DOCKER=1 bash .ci/quick-start.sh
