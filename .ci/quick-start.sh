#!/usr/bin/env bash
# Runs the README's two Cargo commands in an empty target directory, and prints their durations.
# It must also work on macOS, which has Bash 3.2 and no GNU tools.
source "$(dirname "$0")/lib.sh"

without_docker=${COTERIE_CI_WITHOUT_DOCKER-}
# Use the defaults that a new user gets.
unset ${!COTERIE_@} ${!CARGO_PROFILE_@} CARGO_INCREMENTAL PROPTEST_RNG_SEED _RJEM_MALLOC_CONF
export CARGO_TARGET_DIR="$dir/target"
cargo fetch --locked

SECONDS=0
cargo run -- dev --ephemeral --base-port "$port" >"$dir/log" 2>&1 &
server=$!
until grep -qs 'Ctrl-C to stop' "$dir/log"; do
    kill -0 "$server"
    sleep 1
done
started=$SECONDS
echo "cargo run -- dev: the cluster was running after $started s"
kill "$server"
wait "$server"
server=''

cargo test --no-run
built=$SECONDS
cargo test --no-fail-fast
echo "cargo run -- dev: $started s"
echo "cargo test: $((built - started)) s to build, and $((SECONDS - built)) s to run"
echo "both: $SECONDS s"

# All other steps run the chaos test with an optimized server.
[ -n "$without_docker" ] || cargo xtask chaos --events 2
