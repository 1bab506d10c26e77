#!/usr/bin/env bash
# install.sh NAME: installs the software that a CI step needs, unless it is already installed.
source "$(dirname "$0")/lib.sh"

# install_debian COMMAND PACKAGE...: installs the packages if the command is missing.
install_debian() {
    command -v "$1" >/dev/null && return
    [ "$(id -u)" = 0 ] || { echo "$1 is missing: install ${*:2}" >&2; return 1; }
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y "${@:2}"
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
yaml)
    python3 -c 'import yaml' 2>/dev/null || python3 -m pip install -q pyyaml ||
        apt-get install -qq -y python3-yaml
    ;;
*) echo "unknown software: $1" >&2; exit 1 ;;
esac
