#!/usr/bin/env bash
# Runs the checks in deny.toml, except for `advisories`, which downloads a database from GitHub.
source "$(dirname "$0")/lib.sh"

use_conda_tools cargo-deny
cargo deny --locked --workspace check bans licenses sources
