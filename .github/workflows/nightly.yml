# The long suites. Each job is one `cargo xtask` command, which also runs locally.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Test new seeds every night, even if the code has not changed.
  COTERIE_SIM_BASE: ${{ github.run_id }}0000
  COTERIE_RAFT_BASE: ${{ github.run_id }}0000
  COTERIE_SIM_SEEDS: 5000
  COTERIE_SIM_STRONG_SEEDS: 3000
  COTERIE_SIM_RING_SEEDS: 2000
  COTERIE_SIM_REGIONS_SEEDS: 1000
  COTERIE_RAFT_SEEDS: 5000
  # The package is built on Ubuntu 24.04, whose C library is newer than that of Debian 12.
  COTERIE_DEBIAN_SUITE: trixie

jobs:
  suite:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        command:
          - sim
          - crash
          - chaos
          - ci --only cluster,integration
          - nightly --only advisories,install
          - nightly --only churn,small-memory,many-watches
          - nightly --only fuzz
          - nightly --only idle,large-shard,large-values
          - nightly --only kubernetes
          - nightly --only large-cluster
          - nightly --only sim-operations-long
          - nightly --only large-removals
          - nightly --only openapi-go
          - nightly --only sim-streams
          - nightly --only sim-rollbacks
          - nightly --only sim-scale
          - nightly --only soak-planted
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - if: contains(matrix.command, 'fuzz')
        uses: dtolnay/rust-toolchain@nightly
      # As root, so that no step is skipped: some install packages or mount file systems.
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask ${{ matrix.command }} --keep-going
      - if: failure() && contains(matrix.command, 'fuzz')
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-failures
          path: tests/fuzz/artifacts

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
