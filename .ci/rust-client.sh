#!/usr/bin/env bash
# Builds examples/rust-client outside the workspace, as an application would, and runs it against
# `coterie dev`.
source "$(dirname "$0")/lib.sh"

example=examples/rust-client
# Use the workspace's versions of all dependencies. Cargo removes the entries that it does not need.
cp Cargo.lock "$example/Cargo.lock"
# Apart from the optimization level, these settings match the workspace's dev profile. With the same
# target directory, Cargo can therefore reuse build scripts and macros whose features also match.
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}"
export CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_INCREMENTAL=false CARGO_PROFILE_DEV_LTO=off
cargo build --manifest-path "$example/Cargo.toml"
start_cluster
timeout --verbose 120 cargo run -q --manifest-path "$example/Cargo.toml" -- "127.0.0.1:$port"
