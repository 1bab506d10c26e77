#!/usr/bin/env bash
# Tests the alert rules with promtool. The Debian package is only unpacked, because installing it
# would start a server.
source "$(dirname "$0")/lib.sh"

if ! command -v promtool >/dev/null; then
    [ "$(id -u)" = 0 ] || skip "needs promtool"
    (
        cd "$dir"
        apt-get update -qq
        # Debian 13 has a separate package. In Debian 12, promtool is part of the server's package.
        apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus
        dpkg -x ./*.deb .
    )
    PATH="$dir/usr/bin:$PATH"
fi
promtool check rules docker/alerts.yml
promtool test rules docker/alerts.test.yml
