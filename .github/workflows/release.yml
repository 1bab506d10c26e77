# Tests a tagged release, builds its files, attaches them to a draft, and pushes the image.
# See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/pull-request.yml

  packages:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    strategy:
      matrix:
        include:
          - runner: ubuntu-24.04
            steps: dist
          # The other files do not depend on the architecture.
          - runner: ubuntu-24.04-arm
            steps: packages,image,install-packages
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - if: runner.arch == 'ARM64'
        run: cargo test --locked
      # As root, so that the packages are also installed.
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask dist --only ${{ matrix.steps }}
        env:
          COTERIE_MAINTAINER: ${{ vars.COTERIE_MAINTAINER }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/packages/coterie*

  macos:
    runs-on: macos-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      # `cargo xtask` needs Linux.
      - run: bash .ci/dist.sh macos
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/packages/coterie*

  draft:
    needs: [tests, packages, macos]
    # Waits for the Mac binary, but also runs if that job has failed or timed out.
    if: ${{ !cancelled() && needs.tests.result == 'success' && needs.packages.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: actions/download-artifact@v4
        with:
          path: target/packages
          merge-multiple: true
      - run: cargo xtask publish --only draft
        env:
          GH_TOKEN: ${{ github.token }}

  push-image:
    needs: [tests, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: actions/download-artifact@v4
        with:
          path: target/packages
          merge-multiple: true
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      # Image names must be lowercase.
      - run: COTERIE_IMAGE_REPOSITORY="ghcr.io/${GITHUB_REPOSITORY,,}" cargo xtask publish --only push-image
