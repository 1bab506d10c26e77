#!/usr/bin/env bash
# install.sh NAME...: checks the prerequisites of a step, and installs those that are missing.
source "$(dirname "$0")/lib.sh"

# install_debian COMMAND PACKAGE...: installs the packages if the command is missing.
install_debian() {
    command -v "$1" >/dev/null && return
    [ "$(id -u)" = 0 ] || skip "needs $1, or root to install it"
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y "${@:2}"
}

# unpack_debian RELEASE DIRECTORY PACKAGE...: unpacks packages of another Debian release, from the
# mirror that APT already uses. The system's own package lists and packages do not change.
unpack_debian() {
    local mirror package
    # shellcheck disable=SC2016 # APT expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || { echo "APT knows no Debian mirror: run apt-get update" >&2; return 1; }
    echo "deb $mirror $1 main" >"$dir/sources.list"
    mkdir -p "$dir/lists/partial"
    # APT downloads as an unprivileged user.
    chmod 755 "$dir"
    local apt=(apt-get -qq -o "Dir::Etc::SourceList=$dir/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$dir/lists" -o "Dir::Cache=$dir" -o Acquire::Retries=3
        -o Acquire::Languages=none -o Acquire::GzipIndexes=false -o Dir::Cache::pkgcache=packages.bin)
    "${apt[@]}" update || return
    for package in "${@:3}"; do
        (cd "$dir/lists/partial" && "${apt[@]}" download "$package/$1") || return
        dpkg-deb --extract "$dir/lists/partial/$package"_*.deb "$2" || return
        rm "$dir/lists/partial/$package"_*.deb
    done
}

# install_sidekiq DIRECTORY: installs Ruby and a current Sidekiq, with their commands in DIRECTORY/bin.
install_sidekiq() {
    local gems release
    local packages=(ruby-{sidekiq,redis-client,connection-pool,rack,concurrent})
    # The unstable release has Sidekiq 8, but its packages can be missing or incompatible while they
    # are replaced.
    for release in unstable trixie; do
        rm -rf "$1"
        install_conda "$1" ruby=4.0
        gems=$("$1/bin/ruby" -e 'puts Gem.dir')
        unpack_debian "$release" "$dir/$release" "${packages[@]}" || continue
        cp -r "$dir/$release"/usr/share/rubygems-integration/all/* "$gems"
        sed "1c#!$1/bin/ruby" "$dir/$release/usr/bin/sidekiq" >"$1/bin/sidekiq"
        chmod +x "$1/bin/sidekiq"
        "$1/bin/sidekiq" --version && return
    done
    # Other distributions have no Debian mirror.
    "$1/bin/gem" install --install-dir "$gems" --bindir "$1/bin" --conservative sidekiq:8.1.7
}

case "$1" in
root) [ "$(id -u)" = 0 ] || skip "needs root" ;;
docker)
    [ "${COTERIE_CI_WITHOUT_DOCKER-}" != 1 ] || skip COTERIE_CI_WITHOUT_DOCKER=1
    docker version
    ;;
advisories)
    timeout 20 git ls-remote https://github.com/RustSec/advisory-db HEAD ||
        skip "cannot reach the advisory database on github.com"
    ;;
toolchain)
    install_debian cc gcc libc6-dev
    if ! cargo fmt --version >/dev/null || ! cargo clippy --version >/dev/null; then
        rustup component add rustfmt clippy
    fi
    cargo --version
    ;;
redis) install_debian redis-server redis-server redis-tools python3-venv ;;
haproxy) install_debian haproxy --no-install-recommends haproxy ;;
sidekiq)
    PATH="$PWD/target/sidekiq/bin:$PATH"
    # Sidekiq 6 has no metrics.
    sidekiq --version 2>/dev/null | grep -v 'Sidekiq 6' || install_sidekiq "$PWD/target/sidekiq"
    ;;
venv) python3 -c 'import ensurepip' 2>/dev/null || install_debian python3-venv python3-venv ;;
openapi-go)
    install_debian go golang-go
    install_debian java default-jre-headless
    [ -d /usr/share/gocode/src/gopkg.in/validator.v2 ] ||
        install_debian validator.v2 --no-install-recommends golang-gopkg-validator.v2-dev
    ;;
iproute) install_debian ip iproute2 ;;
nftables) install_debian nft nftables ;;
systemd) install_debian systemd-analyze systemd ;;
debootstrap) install_debian debootstrap debootstrap debian-archive-keyring ;;
lintian) install_debian lintian --no-install-recommends lintian ;;
qemu)
    install_debian qemu-aarch64 --no-install-recommends qemu-user
    install_debian /usr/aarch64-linux-gnu/lib/ld-linux-aarch64.so.1 libc6-arm64-cross
    ;;
chromium) install_debian chromedriver --no-install-recommends chromium chromium-driver ;;
inter) [ -d /usr/share/fonts/opentype/inter ] || install_debian fonts-inter fonts-inter ;;
compose) docker compose version >/dev/null 2>&1 || install_debian docker-compose docker-compose ;;
readme)
    require redis venv
    [ "${COTERIE_CI_WITHOUT_DOCKER-}" = 1 ] || require compose
    install_debian curl curl
    [ -f /usr/share/unicode/UnicodeData.txt ] || install_debian UnicodeData.txt unicode-data
    ;;
peers)
    # The systems that `cargo xtask compare` measures. Debian's unstable release has a newer etcd than
    # its stable release and conda-forge.
    peers=$PWD/target/peers
    [ -x "$peers/bin/valkey-server" ] || install_conda "$peers" valkey-server
    if [ ! -x "$peers/bin/etcdctl" ]; then
        unpack_debian unstable "$dir/etcd" etcd-server etcd-client
        cp "$dir"/etcd/usr/bin/{etcd,etcdctl} "$peers/bin/"
    fi
    "$peers/bin/valkey-server" --version
    "$peers/bin/etcd" --version
    ;;
kubernetes)
    tools=$PWD/target/kubernetes/tools
    [ -x "$tools/bin/kubelet" ] || install_conda "$tools" \
        kubernetes-{server,node,client}=1.34 kubernetes-helm etcd coredns
    # Only unpacked, because installing containerd could replace or restart the one that Docker uses.
    if [ ! -d "$tools/debian" ]; then
        cd "$dir"
        apt-get update -qq
        apt-get download -qq containerd runc containernetworking-plugins
        for package in ./*.deb; do dpkg-deb --extract "$package" debian; done
        mv debian "$tools/"
        cd "$OLDPWD"
    fi
    ;;
*) echo "unknown software: $1" >&2; exit 1 ;;
esac
[ $# = 1 ] || require "${@:2}"
