#!/usr/bin/env bash
# deny.sh CHECK...: runs checks in deny.toml. `advisories` downloads a database from GitHub.
source "$(dirname "$0")/lib.sh"

use_conda_tools cargo-deny
cargo deny --locked --workspace check "$@"
