#!/usr/bin/env bash
# old-version.sh COMMIT FILTER CARGO_TEST...: runs the cluster tests that upgrade from an old version.
# Builds that commit from the Git history, unless COTERIE_OLD_BINARY names its binary.
source "$(dirname "$0")/lib.sh"

commit=$1
target=$(realpath "${CARGO_TARGET_DIR:-target}")
name=coterie-$commit
binary=${COTERIE_OLD_BINARY:-$target/debug/$name}
if [ -z "${COTERIE_OLD_BINARY:-}" ] && [ ! -x "$binary" ]; then
    git cat-file -e "$commit^{commit}" || skip "needs commit $commit, or COTERIE_OLD_BINARY"
    git archive "$commit" | tar -x -C "$dir"
    (
        cd "$dir"
        # Without another name, this binary would replace the one under test.
        sed -i -e '/^default-run/d' -e "/^\[\[bin\]\]/,/^name/s/\"coterie\"/\"$name\"/" Cargo.toml
        COTERIE_COMMIT=$commit cargo build --locked --bin "$name" --target-dir "$target"
    )
fi
"$binary" --version | grep -F "$commit"
COTERIE_OLD_BINARY=$(realpath "$binary") \
    "${@:3}" --test cluster -- --ignored --nocapture --test-threads 1 "$2"
