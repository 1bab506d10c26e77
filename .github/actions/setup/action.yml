name: Set up
description: Installs micromamba, with which `cargo xtask` installs its tools, and restores the build cache.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
    - uses: Swatinem/rust-cache@v2
