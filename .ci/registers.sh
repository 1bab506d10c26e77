#!/usr/bin/env bash
# Checks the histories of both clients and the CLI under random faults. The arguments are the
# `cargo test` command of the other steps.
source "$(dirname "$0")/lib.sh"

require root iproute
use_venv "$dir/env"
pip install -q --no-compile ./clients/python
export COTERIE_TEST_PYTHON="$dir/env/bin/python" PYTHONDONTWRITEBYTECODE=1
"$@" --test cluster registers:: -- --include-ignored --nocapture --test-threads 1
