#!/usr/bin/env bash
# dist.sh [DEBIAN_REVISION]: builds the tarball and the Debian package for this machine's
# architecture, and writes them to target/packages with their checksums.
#
# Set COTERIE_DIST_BINARY to package an existing binary instead of building one.
source "$(dirname "$0")/lib.sh"

# Cargo.toml refers to the staging directory, so it does not follow CARGO_TARGET_DIR.
stage=target/dist-stage
packages=target/packages

binary=${COTERIE_DIST_BINARY:-}
if [ -z "$binary" ]; then
    cargo build --locked --profile dist --package coterie-server --bin coterie
    binary="${CARGO_TARGET_DIR:-target}/dist/coterie"
fi
read -r _ version _ < <("$binary" --version)

fail() { echo "error: $1" >&2; exit 1; }
if [ "${GITHUB_REF_TYPE:-}" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
    fail "the tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version"
fi
for line in "version: $version" "appVersion: \"$version\""; do
    grep -qxF "$line" docker/helm/coterie/Chart.yaml || fail "Chart.yaml must contain '$line'"
done

# stage_output PATH COMMAND...: writes the command's output to a file in the staging directory.
stage_output() {
    mkdir -p "$(dirname "$stage/$1")"
    "${@:2}" >"$stage/$1"
}

umask 022
rm -rf "$stage" "$packages"
mkdir -p "$packages"
install -D -m 755 --strip "$binary" "$stage/bin/coterie"
"$binary" man "$stage/share/man/man1"
stage_output share/bash-completion/completions/coterie "$binary" completions bash
stage_output share/fish/vendor_completions.d/coterie.fish "$binary" completions fish
stage_output share/zsh/site-functions/_coterie "$binary" completions zsh
install -D -m 644 -t "$stage/lib/systemd/system" docker/machines/coterie.service
install -D -m 644 -t "$stage/share/doc/coterie" docker/machines/coterie.toml CHANGELOG.md LICENSE
install -m 644 src/redis-engine/lua/LICENSE "$stage/share/doc/coterie/LICENSE.lua"

# The tarball has the layout of /usr/local, below one top-level directory.
name="coterie-$version-$(uname -m)-linux"
tar --create --gzip --file "$packages/$name.tar.gz" --sort=name --owner=0 --group=0 \
    --directory "$stage" --transform "s|^|$name/|" bin lib share

use_cargo_tool cargo-deb 3.8.0
cargo deb --package coterie-server --no-build --no-strip --deb-revision "${1:-1}" --output "$packages/"

cd "$packages"
sha256sum -- *.deb *.tar.gz | tee SHA256SUMS
