#!/usr/bin/env bash
# Tests the upgrade from 0.1.0-rc.1. Builds that version from the Git history, unless
# COTERIE_RC1_BINARY names its binary. The arguments are the `cargo test` command of the other steps.
source "$(dirname "$0")/lib.sh"

commit=a1f034a2
target=$(realpath "${CARGO_TARGET_DIR:-target}")
binary=${COTERIE_RC1_BINARY:-$target/debug/coterie-rc1}
if [ -z "${COTERIE_RC1_BINARY:-}" ] && [ ! -x "$binary" ]; then
    git cat-file -e "$commit^{commit}" || skip "needs commit $commit, or COTERIE_RC1_BINARY"
    git archive "$commit" | tar -x -C "$dir"
    (
        cd "$dir"
        # Without another name, this binary would replace the one under test.
        sed -i -e '/^default-run/d' -e '/^\[\[bin\]\]/,/^name/s/"coterie"/"coterie-rc1"/' Cargo.toml
        COTERIE_COMMIT=$commit cargo build --locked --bin coterie-rc1 --target-dir "$target"
    )
fi
"$binary" --version | grep -F 0.1.0-rc.1
COTERIE_RC1_BINARY=$(realpath "$binary") \
    "$@" --test cluster -- --ignored --nocapture --test-threads 1 release_candidate::
