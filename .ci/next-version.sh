#!/usr/bin/env bash
# Builds a second binary with tests/compatibility/next-version.patch, and tests upgrades to it.
# The arguments are the `cargo test` command of the other steps, whose dependencies are reused.
source "$(dirname "$0")/lib.sh"

target=$(realpath "${CARGO_TARGET_DIR:-target}")
git ls-files -z | tar -c --null -T - | tar -x --touch -C "$dir"
(
    cd "$dir"
    git apply tests/compatibility/next-version.patch
    # Without another version and name, this build would replace the artifacts of the real one.
    sed -i -e 's/^\(version = ".*\)"$/\1+next"/' -e '/^default-run/d' \
        -e '/^\[\[bin\]\]/,/^name/s/"coterie"/"coterie-next"/' Cargo.toml
    cargo update --quiet --offline --workspace
    # Cargo builds the binary for any integration test, and this one is small.
    "$@" --target-dir "$target" --no-run --test tidy
)
COTERIE_NEXT_BINARY=$target/debug/coterie-next \
    "$@" --test cluster -- --ignored --nocapture --test-threads 1 upgrade::
