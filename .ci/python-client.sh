#!/usr/bin/env bash
# Installs the Python client, checks its style and types, and runs its tests and those of the shop
# and the chat against real nodes. Arguments are passed to pytest.
source "$(dirname "$0")/lib.sh"

use_venv "$dir/env"
COTERIE_TEST_BINARY=$(realpath "$coterie")
export COTERIE_TEST_BINARY COTERIE_TEST_PORT="$port" PYTHONDONTWRITEBYTECODE=1 RUFF_NO_CACHE=true

cd clients/python
# Installing also generates the protobuf modules and the synchronous client in this directory.
pip install -q --no-compile '.[dev]'
ruff check --config pyproject.toml . ../../examples/{chat,shop}
ruff format --config pyproject.toml --check . ../../examples/{chat,shop}
python reference.py | diff ../../docs/reference/python.md - || {
    echo 'run: python3 clients/python/reference.py > docs/reference/python.md' >&2
    exit 1
}
mypy --cache-dir "$dir/mypy"
timeout --verbose 600 pytest -q -p no:cacheprovider --basetemp "$dir/tests" "$@" || {
    shopt -s nullglob
    tail -n 30 "$dir"/tests/*0/*.log "$dir"/tests/*0/node-*/log </dev/null
    exit 1
}
