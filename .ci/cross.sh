#!/usr/bin/env bash
# cross.sh macos|arm64: checks another platform from Linux on x86-64.
source "$(dirname "$0")/lib.sh"

# use_rust_for TARGET: unless Rust has the target's standard library, installs a toolchain that does.
use_rust_for() {
    [ ! -d "$(rustc --print target-libdir --target "$1")" ] || return 0
    local tools=$PWD/target/cross/rust
    [ -x "$tools/bin/rustc" ] ||
        install_conda "$tools" rust=1.100 rust-std-aarch64-{apple-darwin,unknown-linux-gnu} ||
        skip "needs the standard library for $1; run 'rustup target add $1'"
    PATH="$tools/bin:$PATH"
    export CARGO=$tools/bin/cargo RUSTC=$tools/bin/rustc
    unset LD_LIBRARY_PATH
}

# The command that runs the arm64 binary. `$coterie` is the x86-64 binary.
arm64=(qemu-aarch64 -L /usr/aarch64-linux-gnu target/cross/aarch64-unknown-linux-gnu/debug/coterie)

# address NODE [1]: prints the node's client address, or its peer address.
address() { echo "127.0.0.1:$((port + 10 * $1 + ${2:-0}))"; }
cli() { "$coterie" --node "$(address "$1")" "${@:2}"; }
prints() { [ "$("${@:2}")" = "$1" ]; }

# start_node NUMBER ENGINE BINARY...: starts a node in the background.
start_node() {
    "${@:3}" serve --name "n$1" --engine "$2" --data-dir "$dir/$1" --partitions 8 --expected-nodes 3 \
        --listen "$(address "$1")" --peer-listen "$(address "$1" 1)" \
        --seeds "$(address 0 1),$(address 1 1),$(address 2 1)" >>"$dir/log" 2>&1 &
}

kill_nodes() {
    jobs -pr | xargs -r kill -KILL
    wait
} 2>/dev/null

# write_keys NODE LEVEL: writes a key in each kind of keyspace through the node.
write_keys() {
    eventually cli "$1" put "key-$1" "value-$1" --level "$2"
    eventually cli "$1" put -k orders "key-$1" "value-$1"
}

# read_keys NODE LEVEL: reads the keys of all nodes through the node.
read_keys() {
    for writer in 0 1 2; do
        eventually prints "value-$writer" cli "$1" get "key-$writer" --level "$2"
        eventually prints "value-$writer" cli "$1" get -k orders "key-$writer"
    done
}

# run_mixed_cluster ENGINE: checks that both architectures read each other's messages and files.
run_mixed_cluster() {
    start_node 0 "$1" "$coterie"
    start_node 1 "$1" "$coterie"
    start_node 2 "$1" "${arm64[@]}"
    eventually cli 0 put ready yes --level all
    eventually cli 0 keyspace create orders --mode strong --shards 1
    for node in 0 1 2; do write_keys "$node" all; done
    for node in 0 1 2; do read_keys "$node" all; done
    eventually prints value-0 "${arm64[@]}" --node "$(address 0)" get key-0
    kill_nodes

    # Each node recovers the files of the other architecture, and every quorum needs both nodes.
    start_node 1 "$1" "${arm64[@]}"
    start_node 2 "$1" "$coterie"
    for node in 1 2; do read_keys "$node" quorum; done
    for node in 1 2; do write_keys "$node" quorum; done
    kill_nodes
    if grep -iE 'panicked|corrupt' "$dir/log"; then return 1; fi
    rm -r "${dir:?}"/{0,1,2}
    echo "The mixed cluster passed with $1"
}

export CARGO_TARGET_DIR=target/cross
case "$1" in
macos)
    use_rust_for aarch64-apple-darwin
    # Zig compiles the C code of the build scripts. Linking would need Apple's SDK.
    use_zig
    CARGO_PROFILE_DEV_OPT_LEVEL=0 cargo-zigbuild check --locked --target aarch64-apple-darwin \
        --workspace --features full-simulation --lib --bins --examples --benches --test '*'
    ;;
arm64)
    require qemu
    use_rust_for aarch64-unknown-linux-gnu
    use_zig
    cargo zigbuild --locked --target "aarch64-unknown-linux-gnu.$min_glibc" --package coterie-server
    check_glibc_version "${arm64[-1]}"
    trap '[ $? = 0 ] || tail -n 50 "$dir/log"; kill_nodes; clean_up' EXIT
    for engine in sled lsm; do run_mixed_cluster "$engine"; done
    ;;
*) echo "unknown platform: $1" >&2; exit 1 ;;
esac
