#!/usr/bin/env bash
# dist.sh NAME: builds one kind of release file in target/packages, and tries it. Binaries are built
# for this machine's architecture. `packages` comes first, because the others use its files.
# `macos` stands alone, and runs on a Mac, which has Bash 3.2 and no GNU tools.
source "$(dirname "$0")/lib.sh"

# Cargo.toml refers to the staging directory, so it does not follow CARGO_TARGET_DIR.
stage=target/dist-stage
packages=$PWD/target/packages
package_id=$(cargo pkgid --package coterie-server)
version=${package_id##*[#@]}
architecture=$(uname -m)
target=$architecture-unknown-linux-gnu
name=coterie-$version-$architecture
umask 022
mkdir -p "$packages"

fail() { echo "error: $1" >&2; exit 1; }
expect_line() { grep -qxF "$2" "$1" || fail "$1 must contain '$2'"; }

check_versions() {
    if [ "${GITHUB_REF_TYPE:-}" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
        fail "the tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version"
    fi
    expect_line docker/helm/coterie/Chart.yaml "version: $version"
    expect_line docker/helm/coterie/Chart.yaml "appVersion: \"$version\""
    expect_line clients/python/pyproject.toml "version = \"${version/-rc./rc}\""
}

# stage_output PATH COMMAND...: writes the command's output to a file in the staging directory.
stage_output() {
    mkdir -p "$(dirname "$stage/$1")"
    "${@:2}" >"$stage/$1"
}

print_license_notices() {
    # Matching license texts is CPU-intensive, so this tool is optimized.
    use_cargo_tool cargo-about 0.9.3 --features cli --config profile.dev.opt-level=1
    # A depth of 2 reaches the licenses of the C libraries that crates bundle.
    cat >"$dir/about.toml" <<EOF
max-depth = 2
ignore-build-dependencies = true
ignore-dev-dependencies = true
$(sed -n '/^allow = /,/^]/{s/^allow/accepted/;p;}' deny.toml)
EOF
    cargo fetch --locked
    cargo about generate --frozen --fail --target "$target" --config "$dir/about.toml" .ci/notices.hbs
    printf '\n======== Lua\n\n'
    cat src/redis-engine/lua/LICENSE
}

# Fills the staging directory, which has the layout of /usr/local.
stage_files() {
    stage_output share/doc/coterie/THIRD-PARTY-NOTICES print_license_notices
    local binary=${COTERIE_DIST_BINARY:-}
    if [ -z "$binary" ]; then
        use_zig
        cargo zigbuild --locked --profile dist --target "$target.$min_glibc" --package coterie-server
        binary=${CARGO_TARGET_DIR:-target}/$target/dist/coterie
        check_glibc_version "$binary"
    fi
    install -D -m 755 "$binary" "$stage/bin/coterie"
    strip --remove-section .comment "$stage/bin/coterie"
    "$binary" man "$stage/share/man/man1"
    stage_output share/bash-completion/completions/coterie "$binary" completions bash
    stage_output share/fish/vendor_completions.d/coterie.fish "$binary" completions fish
    stage_output share/zsh/site-functions/_coterie "$binary" completions zsh
    install -D -m 644 -t "$stage/lib/systemd/system" docker/machines/coterie.service
    install -m 644 -t "$stage/share/doc/coterie" docker/machines/coterie.toml CHANGELOG.md LICENSE
    install -D -m 644 docker/alerts.yml "$stage/share/coterie/alerts.yml"
    install -m 644 docker/grafana/dashboards/coterie.json "$stage/share/coterie/dashboard.json"
}

build_debian_package() {
    local maintainer=${COTERIE_MAINTAINER:-$(git log -1 --format='%an <%ae>')}
    # A tilde makes a release candidate sort before its release. The file name has none, because
    # GitHub would rename the file, which would no longer match SHA256SUMS.
    local debian_version=${version/-/\~}-1
    cat >"$stage/changelog.Debian" <<EOF
coterie ($debian_version) unstable; urgency=medium

  * Release $version. See changelog.gz.

 -- $maintainer  $(git log -1 --format=%cD)
EOF
    use_cargo_tool cargo-deb 3.8.0
    cargo deb --package coterie-server --no-build --no-strip --maintainer "$maintainer" \
        --deb-version "$debian_version" --output "$packages/$name.deb"
}

build_and_start_image() {
    require docker
    local base=${COTERIE_BASE_IMAGE:-$(sed -n 's/^ARG BASE_IMAGE=//p' docker/Dockerfile)}
    docker image inspect "$base" >/dev/null 2>&1 || docker pull "$base" || skip "cannot pull $base"
    # The packaged files replace the build stage, so all release files contain the same binary.
    mkdir -p "$dir/data" "$dir/out"
    cp -r "$stage/bin/coterie" "$stage/share/doc" "$dir/out/"
    sed -e '/ AS build$/,/^$/d' -e 's/--from=build //' docker/Dockerfile >"$dir/Dockerfile"
    docker build --build-arg BASE_IMAGE="$base" --tag "coterie:$version" "$dir"
    docker save "coterie:$version" | gzip >"$packages/$name-image.tar.gz"

    docker load --input "$packages/$name-image.tar.gz"
    docker run --rm --name "coterie-dist-$$" --network none "coterie:$version" >"$dir/log" 2>&1 &
    server=$!
    eventually docker exec "coterie-dist-$$" coterie put color green
    [ "$(docker exec "coterie-dist-$$" coterie get color)" = green ]
}

# Also tries the tarball, whose binary serves the installed client.
build_and_install_wheel() {
    use_venv "$dir/env"
    pip wheel -q --no-deps --wheel-dir "$packages" ./clients/python
    pip install -q --no-compile "$packages"/*.whl
    tar --extract --file "$packages/$name-linux.tar.gz" --directory "$dir"
    coterie=$dir/$name-linux/bin/coterie
    start_cluster
    python - <<EOF
import coterie
with coterie.Client("127.0.0.1:$port") as client:
    client.keyspace("default").put("color", b"green")
EOF
    [ "$("$coterie" --node "127.0.0.1:$port" get color)" = green ]
}

build_and_start_macos_tarball() {
    local target=aarch64-apple-darwin
    local name=coterie-$version-aarch64-macos
    local stage=$dir/$name
    stage_output share/doc/coterie/THIRD-PARTY-NOTICES print_license_notices
    cp CHANGELOG.md LICENSE "$stage/share/doc/coterie/"
    cargo build --locked --profile dist --target "$target" --package coterie-server
    mkdir "$stage/bin"
    cp "${CARGO_TARGET_DIR:-target}/$target/dist/coterie" "$stage/bin/"
    # Without this variable, tar on macOS adds a file for the extended attributes of each file.
    COPYFILE_DISABLE=1 tar -czf "$packages/$name.tar.gz" -C "$dir" "$name"

    coterie=$stage/bin/coterie
    start_cluster
    eventually "$coterie" --node "127.0.0.1:$port" put color green
    [ "$("$coterie" --node "127.0.0.1:$port" get color)" = green ]
}

write_checksums() { (cd "$packages" && sha256sum -- coterie* | tee SHA256SUMS); }

create_draft_release() {
    local options=(--draft --verify-tag --title "Coterie $version" --notes "See CHANGELOG.md.")
    [[ $version != *-* ]] || options+=(--prerelease)
    write_checksums
    # Naming every file makes the command fail if a step was skipped.
    local files=("$packages"/{SHA256SUMS,*.whl} "$packages/coterie-$version"{.tgz,-book.tar.gz}
        "$packages/coterie-$version"-{x86_64,aarch64}{.deb,-linux.tar.gz,-image.tar.gz})
    local macos=$packages/coterie-$version-aarch64-macos.tar.gz
    if [ -f "$macos" ]; then
        files+=("$macos")
    else
        echo "warning: the draft has no Mac binary, because $macos is missing" >&2
    fi
    gh release create "v$version" "${options[@]}" "${files[@]}"
}

# Pushes the image of each architecture, and then one tag that refers to both.
push_image() {
    local image=${COTERIE_IMAGE_REPOSITORY:?must be REGISTRY/NAME}:$version
    local architecture
    # Both archives have the same tag. Load both before pushing, in case one is missing.
    for architecture in x86_64 aarch64; do
        docker load --input "$packages/coterie-$version-$architecture-image.tar.gz"
        docker tag "coterie:$version" "$image-$architecture"
    done
    docker push "$image-x86_64"
    docker push "$image-aarch64"
    docker buildx imagetools create --tag "$image" "$image"-{x86_64,aarch64}
}

check_versions
case "$1" in
packages)
    rm -rf "$stage" "${packages:?}"/*
    stage_files
    tar --create --gzip --file "$packages/$name-linux.tar.gz" --sort=name --owner=0 --group=0 \
        --directory "$stage" --transform "s|^|$name-linux/|" bin lib share
    build_debian_package
    wc --bytes "$stage/bin/coterie" "$packages"/*
    ;;
image) build_and_start_image ;;
wheel) build_and_install_wheel ;;
chart)
    use_conda_tools helm
    helm package docker/helm/coterie --destination "$packages"
    ;;
install-chart)
    COTERIE_CHART=$packages/coterie-$version.tgz bash .ci/kubernetes.sh "$stage/bin/coterie"
    ;;
book)
    use_conda_tools mdbook
    mdbook build docs --dest-dir "$dir/coterie-$version-book"
    tar --create --gzip --file "$packages/coterie-$version-book.tar.gz" -C "$dir" "coterie-$version-book"
    ;;
macos) build_and_start_macos_tarball ;;
checksums) write_checksums ;;
draft) create_draft_release ;;
push-image) push_image ;;
*) fail "unknown release file: $1" ;;
esac
