name: Set up
description: Installs Rust and micromamba, with which `cargo xtask` installs its tools, and restores the build cache.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup toolchain install "$VERSION" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$VERSION"
      env:
        # Pinned, because the lints of a newer Clippy would fail the checks.
        VERSION: "1.100.1"
    - if: runner.os == 'Linux'
      uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
    - uses: Swatinem/rust-cache@v2
