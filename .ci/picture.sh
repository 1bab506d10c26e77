#!/usr/bin/env bash
# picture.sh [BINARY [PORT]]: records the README's animation of the web console, by default with a
# release build. It uses the 40 ports from PORT.
source "$(dirname "$0")/lib.sh"

require chromium inter
[ $# -gt 0 ] || cargo build --locked --release --package coterie-server --package coterie-bench
binary=${1:-${CARGO_TARGET_DIR:-target}/release/coterie}
use_venv "$dir/env"
pip install -q pillow
python .ci/picture.py "$binary" "${2:-$port}" "$dir" docs/images/healing.gif
