#!/usr/bin/env bash
# install.sh NAME: installs the software that a CI step needs, unless it is already installed.
source "$(dirname "$0")/lib.sh"

# install_debian COMMAND PACKAGE...: installs the packages if the command is missing.
install_debian() {
    command -v "$1" >/dev/null && return
    [ "$(id -u)" = 0 ] || { echo "$1 is missing: install ${*:2}" >&2; return 1; }
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y "${@:2}"
}

# unpack_debian_unstable PACKAGE DIRECTORY: unpacks a package of Debian's unstable release, from the
# mirror that APT already uses. The system's own package lists and packages do not change.
unpack_debian_unstable() {
    local mirror
    # shellcheck disable=SC2016 # APT expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || { echo "APT knows no Debian mirror: run apt-get update" >&2; return 1; }
    echo "deb $mirror unstable main" >"$dir/sources.list"
    mkdir -p "$dir/lists/partial"
    # APT downloads as an unprivileged user.
    chmod 755 "$dir"
    local apt=(apt-get -qq -o "Dir::Etc::SourceList=$dir/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$dir/lists" -o "Dir::Cache=$dir")
    "${apt[@]}" update
    (cd "$dir/lists/partial" && "${apt[@]}" download "$1/unstable")
    dpkg-deb --extract "$dir/lists/partial/$1"_*.deb "$2"
}

case "$1" in
toolchain)
    install_debian cc gcc libc6-dev
    if ! cargo fmt --version >/dev/null || ! cargo clippy --version >/dev/null; then
        rustup component add rustfmt clippy
    fi
    cargo --version
    ;;
redis) install_debian redis-server redis-server redis-tools python3-venv ;;
sidekiq) install_debian sidekiq --no-install-recommends ruby-sidekiq ;;
venv) python3 -c 'import ensurepip' 2>/dev/null || install_debian python3-venv python3-venv ;;
iproute) install_debian ip iproute2 ;;
nftables) install_debian nft nftables ;;
systemd) install_debian systemd-analyze systemd ;;
debootstrap) install_debian debootstrap debootstrap debian-archive-keyring ;;
chromium) install_debian chromedriver --no-install-recommends chromium chromium-driver ;;
compose) docker compose version >/dev/null 2>&1 || install_debian docker-compose docker-compose ;;
peers)
    # The systems that `cargo xtask compare` measures. Debian's unstable release has a newer etcd than
    # its stable release and conda-forge.
    peers=$(realpath -m "${2:-target/peers}")
    [ -x "$peers/bin/valkey-server" ] || micromamba create -q -y -p "$peers" -c conda-forge valkey-server
    if [ ! -x "$peers/bin/etcd" ]; then
        unpack_debian_unstable etcd-server "$dir/etcd"
        cp "$dir/etcd/usr/bin/etcd" "$peers/bin/"
    fi
    "$peers/bin/valkey-server" --version
    "$peers/bin/etcd" --version
    ;;
yaml)
    python3 -c 'import yaml' 2>/dev/null || python3 -m pip install -q pyyaml ||
        apt-get install -qq -y python3-yaml
    ;;
*) echo "unknown software: $1" >&2; exit 1 ;;
esac
