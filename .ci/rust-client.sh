#!/usr/bin/env bash
# Builds examples/rust-client outside the workspace, as an application would, and runs it against
# `coterie dev`.
source "$(dirname "$0")/lib.sh"

example=examples/rust-client
# Use the workspace's versions of all dependencies. Cargo removes the entries that it does not need.
cp Cargo.lock "$example/Cargo.lock"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}"
export CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_INCREMENTAL=false CARGO_PROFILE_DEV_OPT_LEVEL=0
cargo build --manifest-path "$example/Cargo.toml"
start_cluster
timeout --verbose 120 cargo run -q --manifest-path "$example/Cargo.toml" -- "127.0.0.1:$port"
