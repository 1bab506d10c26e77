#!/usr/bin/env bash
# release.sh NAME: builds one release file in target/packages, or publishes all of them.
source "$(dirname "$0")/lib.sh"

# A release must be complete, so a missing tool is a failure.
unset XTASK_SKIP_FILE

packages=$PWD/target/packages
mkdir -p "$packages"
package_id=$(cargo pkgid --package coterie-server)
version=${package_id##*[#@]}

case "$1" in
image)
    docker build --file docker/Dockerfile --build-arg COTERIE_COMMIT="$(git rev-parse HEAD)" \
        --tag "coterie:$version" .
    docker save "coterie:$version" | gzip >"$packages/coterie-$version-$(uname -m)-image.tar.gz"
    ;;
chart)
    use_conda_tools helm
    helm package docker/helm/coterie --destination "$packages"
    ;;
book)
    use_conda_tools mdbook
    mdbook build docs --dest-dir "$dir/coterie-$version-book"
    tar --create --gzip --file "$packages/coterie-$version-book.tar.gz" -C "$dir" "coterie-$version-book"
    ;;
draft)
    (cd "$packages" && sha256sum -- coterie* >SHA256SUMS)
    gh release create "v$version" --draft --verify-tag --title "Coterie $version" \
        --notes "See CHANGELOG.md." "$packages"/coterie* "$packages/SHA256SUMS"
    ;;
*) echo "unknown release file: $1" >&2; exit 1 ;;
esac
