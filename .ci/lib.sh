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

# skip REASON: exits because this machine lacks a prerequisite. `cargo xtask` then reports the step
# as skipped instead of failed.
skip() {
    echo "$1" | tee "${XTASK_SKIP_FILE:-/dev/null}" >&2
    exit 1
}

# require NAME...: installs the prerequisites that install.sh defines, or skips the step.
require() {
    bash .ci/install.sh "$@"
}

# install_conda DIRECTORY PACKAGE...: installs packages from conda-forge, or skips the step.
install_conda() {
    hash micromamba 2>/dev/null || skip "needs micromamba to install ${*:2}"
    micromamba create -q -y -p "$1" -c conda-forge "${@:2}"
}

# use_conda_tools TOOL...: unless all the tools are installed, installs them in `$dir`.
use_conda_tools() {
    hash "$@" 2>/dev/null && return
    install_conda "$dir/conda" "${@/#helm/kubernetes-helm}"
    PATH="$dir/conda/bin:$PATH"
}

# use_cargo_tool TOOL VERSION [OPTION...]: unless the tool is installed, builds it in target/tools.
use_cargo_tool() {
    PATH="$PATH:$PWD/target/tools/bin"
    hash "$1" 2>/dev/null ||
        CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false \
            cargo install --locked --debug --root target/tools "$1@$2" "${@:3}"
}

# use_venv DIRECTORY: creates a Python environment, and puts its commands first in PATH.
use_venv() {
    require venv
    python3 -m venv "$1"
    PATH="$1/bin:$PATH"
}

# Installs cargo-zigbuild, which compiles C and links for other platforms and glibc versions. Its
# path is fixed, because Cargo rebuilds everything when the linker changes.
use_zig() {
    use_venv "$PWD/target/zig"
    pip install -q --no-compile cargo-zigbuild==0.24.1 ziglang==0.17.1
}

# The oldest glibc that release binaries run on. The Debian metadata in Cargo.toml repeats it.
min_glibc=2.28

# check_glibc_version BINARY: fails if the binary needs a newer glibc than `$min_glibc`.
check_glibc_version() {
    local needed
    needed=$(readelf --version-info "$1" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
    echo "$1 needs glibc $needed, and may need at most $min_glibc"
    printf '%s\n' "$needed" "$min_glibc" | sort -VC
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
