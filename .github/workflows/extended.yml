# The extended checks, with more seeds than they use by default.
name: Extended checks

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

env:
  COTERIE_SIM_SEEDS: 1000
  COTERIE_SIM_STREAM_SEEDS: 200
  COTERIE_RAFT_SEEDS: 5000
  COTERIE_FUZZ_SECONDS: 120
  # The package is built on Ubuntu 24.04, whose C library is newer than that of Debian 12.
  COTERIE_DEBIAN_SUITE: trixie

jobs:
  extended:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade steps build earlier commits.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      # As root, so that no step is skipped: some install packages or mount file systems.
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask extended
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: results
          path: |
            target/extended-checks.tsv
            tests/fuzz/artifacts

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask soak --hours 3
      - if: always()
        run: sudo chown -R "$USER" target/tmp/soak
      # A failed run also keeps its logs and data directories.
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: soak
          path: ${{ job.status == 'success' && 'target/tmp/soak/*/report' || 'target/tmp/soak' }}
