# Sourced by the scripts in this directory, which `cargo xtask` runs. It changes to the root of
# the repository, and provides a temporary directory `$dir` that is removed on exit.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

dir=$(mktemp -d)
# The process ID of the script's server, if it has one. The server logs to `$dir/log`.
server=''
stop_signal=TERM

clean_up() {
    local code=$?
    set +e
    if [ -n "$server" ]; then
        { kill -s "$stop_signal" "$server"; wait "$server"; } 2>/dev/null
        [ "$code" = 0 ] || tail -n 50 "$dir/log"
    fi
    rm -rf "$dir"
}
trap clean_up EXIT

# eventually COMMAND...: retries the command until it succeeds, for at least a minute.
eventually() {
    for _ in {1..300}; do "$@" && return 0; sleep 0.2; done
    return 1
}

# use_conda_tools TOOL...: unless all the tools are installed, installs them in `$dir`.
use_conda_tools() {
    hash "$@" 2>/dev/null && return
    micromamba create -q -y -p "$dir/conda" -c conda-forge "${@/#helm/kubernetes-helm}"
    PATH="$dir/conda/bin:$PATH"
}

# use_cargo_tool TOOL VERSION: unless the tool is installed, builds it in target/tools.
use_cargo_tool() {
    PATH="$PATH:$PWD/target/tools/bin"
    hash "$1" 2>/dev/null ||
        CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false \
            cargo install --locked --debug --root target/tools "$1@$2"
}

# The binary from the test build. `cargo run` would rebuild it with different features.
coterie="${CARGO_TARGET_DIR:-target}/debug/coterie"
# Fixed ports must be outside the range that tests/support/ports.rs allocates from.
port=17400

# start_cluster SERVE_ARG...: starts three nodes, the first on `$port`, and waits until they are up.
start_cluster() {
    "$coterie" dev --nodes 3 --ephemeral --base-port "$port" -- "$@" >"$dir/log" 2>&1 &
    server=$!
    eventually grep -q 'Ctrl-C to stop' "$dir/log"
}
