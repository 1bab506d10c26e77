#!/usr/bin/env bash
# Runs each fuzz target for COTERIE_FUZZ_SECONDS.
#
# A run starts from the corpus in tests/fuzz/corpus and saves new inputs in tests/fuzz/target/corpus.
# An input that causes a failure is saved in tests/fuzz/artifacts. Arguments, such as `--dev`, are
# passed to `cargo fuzz run`.
source "$(dirname "$0")/lib.sh"

use_cargo_tool cargo-fuzz 0.13.2
# With `--dev`, the build would otherwise take far longer than a short run.
export CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0
# Use the workspace's versions of all dependencies.
cp Cargo.lock tests/fuzz/Cargo.lock
for target in $(cargo fuzz list --fuzz-dir tests/fuzz); do
    mkdir -p "tests/fuzz/target/corpus/$target" "$dir/$target"
    # libFuzzer needs a file for each input.
    line=0
    while read -r input; do
        printf '%b' "${input//%/'\x'}" >"$dir/$target/$((++line))"
    done <"tests/fuzz/corpus/$target.txt"
    # The decoders contain no unsafe code, so a sanitizer would only slow them down. Without one,
    # the stable toolchain suffices.
    cargo fuzz run --fuzz-dir tests/fuzz --sanitizer none "$@" "$target" \
        "tests/fuzz/target/corpus/$target" "$dir/$target" -- \
        -max_total_time="${COTERIE_FUZZ_SECONDS:-15}" -max_len=4096 -timeout=20
done
