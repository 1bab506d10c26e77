#!/usr/bin/env bash
# Tests the alert rules with promtool. The Debian package is only unpacked, because installing it
# would start a server.
source "$(dirname "$0")/lib.sh"

if ! command -v promtool >/dev/null; then
    [ "$(id -u)" = 0 ] || skip "needs promtool"
    (cd "$dir" && apt-get update -qq && apt-get download -qq prometheus && dpkg -x ./*.deb .)
    PATH="$dir/usr/bin:$PATH"
fi
promtool check rules docker/alerts.yml
promtool test rules docker/alerts.test.yml
