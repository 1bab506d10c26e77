#!/usr/bin/env bash
# Runs the `sh` blocks of the README and the DynamoDB guide in order, in one shell and on one cluster.
# If a line ends with a comment, the output of that line must contain the comment's text. The README's
# ports must be free.
source "$(dirname "$0")/lib.sh"

require readme
use_conda_tools grpcurl
root=$PWD

# Replaces the README's Cargo commands where they would build a second binary or repeat a step.
cargo() {
    case "$*" in
    'run -- dev')
        target/debug/coterie dev >dev.log 2>&1 &
        eventually grep -q 'Ctrl-C to stop' dev.log
        kill $!
        wait $!
        ;;
    test) ;;
    'xtask chaos'*) (cd "$root" && command cargo "$@" --seed 1) | tee -a chaos.txt ;;
    *) echo "add \`cargo $*\` to .ci/readme.sh" >&2; return 1 ;;
    esac
}

# prints TEXT: copies its input to its output, and fails unless it contains the text.
prints() {
    tee output.txt
    grep -qF -- "$1" output.txt || { echo "the page promises: $1" >&2; return 1; }
}

grep -qx 'cargo test' README.md
# shellcheck disable=SC2016 # The backticks are Markdown.
sed -n '/^```sh$/,/^```$/{/^```/!p}' README.md docs/how-to/migrate-from-dynamodb.md |
    sed -E "s/ +# (.*)/ | prints '\1'/" >"$dir/commands.sh"
if [ "${COTERIE_CI_WITHOUT_DOCKER-}" = 1 ]; then
    sed -i '/^cargo xtask chaos/d' "$dir/commands.sh"
else
    echo "grep -q 'stale reads  *[1-9]' chaos.txt" >>"$dir/commands.sh"
fi

# Work in a copy, which has neither the data nor the saved logins of a developer.
mkdir -p "$dir/target/debug"
cp "$coterie" "$dir/target/debug/"
git ls-files -z clients/python examples/dynamodb proto LICENSE | xargs -0 cp --parents -t "$dir"
cd "$dir"
export root XDG_CONFIG_HOME="$dir/config"
export -f cargo prints eventually
# shellcheck disable=SC2016 # The inner shell lists its jobs.
timeout --verbose --foreground 1200 bash -euo pipefail -c '
    trap "kill \$(jobs -p); wait" EXIT
    set -v
    source commands.sh' || {
    tail -n 20 dev.log coterie-data/*.log
    exit 1
}
