#!/usr/bin/env bash
# Follows docs/how-to/deploy.md on three new Debian machines, which are containers that boot
# systemd and have no Rust toolchain. Then upgrades, removes and reinstalls the package.
#
# It packages the test build. With --built, it uses the files in target/packages instead.
source "$(dirname "$0")/lib.sh"

require docker root debootstrap lintian
project=coterie-install-$$
nodes=(1 2 3)

remove_machines() {
    local code=$?
    for node in "${nodes[@]}"; do
        [ "$code" = 0 ] || on "$node" journalctl --unit coterie --lines 30 || true
        docker rm --force "$project-$node" >/dev/null 2>&1 || true
    done
    docker network rm "$project" >/dev/null 2>&1 || true
    docker rmi "$project" >/dev/null 2>&1 || true
    rm -rf "$dir"
}
trap remove_machines EXIT

# on NODE COMMAND...: runs the command on a machine as root.
on() { docker exec "$project-$1" "${@:2}"; }
address() {
    docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$project-$1"
}
# cli NODE ARG...: runs the command-line client with the identity of that machine's node.
cli() { on "$1" coterie --as-node /var/lib/coterie --node "$(address "$1"):7400" "${@:2}"; }
is_healthy() { [[ $(cli "$1" status 2>&1) == "OK: all 3 nodes are up"* ]]; }
has_data() {
    [ "$(cli "$1" get color --level all)" = green ] && [ "$(cli "$1" get -k orders 42)" = paid ]
}

[ "${1-}" = --built ] || COTERIE_DIST_BINARY=${COTERIE_DIST_BINARY:-$coterie} bash .ci/dist.sh packages
lintian --allow-root --fail-on error target/packages/*.deb
mkdir "$dir/packages"
cp target/packages/*-linux.tar.gz "$dir/packages/coterie.tar.gz"
cp target/packages/*.deb "$dir/packages/1.deb"
# The upgrade is revision 2 of the final release, which APT must sort after a release candidate.
dpkg-deb --raw-extract "$dir/packages/1.deb" "$dir/upgrade"
sed -i -E 's/^(Version: [0-9.]+).*/\1-2/' "$dir/upgrade/DEBIAN/control"
dpkg-deb -Znone --build "$dir/upgrade" "$dir/packages/2.deb"

# The test build needs a C library that is at least as new as this machine's.
debootstrap --variant=minbase --include=systemd,dbus,man-db,adduser \
    "${COTERIE_DEBIAN_SUITE:-bookworm}" "$dir/root" ${COTERIE_DEBIAN_MIRROR:+"$COTERIE_DEBIAN_MIRROR"} >"$dir/log" ||
    { tail "$dir/log"; exit 1; }
tar --create --directory "$dir/root" . | docker import - "$project"
docker network create --internal "$project"

for node in "${nodes[@]}"; do
    # systemd needs CAP_SYS_ADMIN to manage the container's own cgroups and to sandbox the service.
    docker run --detach --name "$project-$node" --network "$project" --env container=docker \
        --cap-add SYS_ADMIN --security-opt apparmor=unconfined --cgroupns private --tmpfs /run \
        --volume "$dir/packages:/packages:ro" "$project" \
        sh -c 'findmnt -Rrno TARGET /sys/fs/cgroup | xargs -n 1 mount -o remount,bind,rw &&
            exec /lib/systemd/systemd'
    eventually on "$node" systemctl is-active --quiet multi-user.target
    on "$node" apt-get install --yes /packages/1.deb
    on "$node" sed -i -e "s/^#name = .*/name = \"n$node\"/" \
        -e "/^#.*listen = /s/10.0.0.1/$(address "$node")/" \
        -e 's/^#\(listen\|peer-listen\|expected-nodes\) /\1 /' /etc/coterie/coterie.toml
done
on 1 coterie --version | grep -E 'commit [0-9a-f]{12}'
[[ $(on 1 man coterie) == *"EXIT CODES"* && $(on 1 man coterie-serve) == *peer-listen* ]]
[ "$(on 1 stat -c '%U %a' /var/lib/coterie)" = "coterie 700" ]
on 1 cat /usr/share/coterie/alerts.yml | cmp - docker/alerts.yml
on 1 cat /usr/share/coterie/dashboard.json | cmp - docker/grafana/dashboards/coterie.json

on 1 coterie token generate >"$dir/token"
seeds=$(for node in "${nodes[@]}"; do printf '"%s:7401", ' "$(address "$node")"; done)
for node in "${nodes[@]}"; do
    on "$node" sed -i "s/^#seeds = .*/seeds = [$seeds]/" /etc/coterie/coterie.toml
    echo "COTERIE_JOIN_TOKEN=$(cat "$dir/token")" |
        docker exec -i "$project-$node" install -m 600 /dev/stdin /etc/coterie/coterie.env
    on "$node" systemctl enable --now coterie
done
eventually is_healthy 3
cli 1 put color green --level all
cli 2 keyspace create orders --mode strong
eventually cli 2 put -k orders 42 paid
eventually has_data 3
if on 1 coterie --node "$(address 1):7400" get color; then
    echo "a client without credentials was served" >&2
    exit 1
fi

echo "A backup outside the writable directories fails, and names the remedy"
for directory in /var/tmp/coterie /var/backups/coterie; do
    for node in "${nodes[@]}"; do on "$node" install -d -o coterie "$directory"; done
    [[ $(cli 1 backup create "$directory" 2>&1) == *"ReadWritePaths=$directory"* ]]
done

echo "Upgrading one node at a time"
for node in "${nodes[@]}"; do
    on "$node" apt-get install --yes /packages/2.deb
    on "$node" systemctl is-active --quiet coterie
    on "$node" systemctl restart coterie
    eventually is_healthy "$node"
done
eventually has_data 1

echo "Removing the package from all machines, and installing it again (on one from the tarball)"
for node in "${nodes[@]}"; do
    on "$node" apt-get remove --yes coterie
    [ "$(on "$node" systemctl is-active coterie)" = inactive ]
done
on 1 tar --extract --file /packages/coterie.tar.gz --directory /usr/local --strip-components 1
on 1 systemctl daemon-reload
for node in 2 3; do on "$node" apt-get install --yes /packages/2.deb; done
for node in "${nodes[@]}"; do on "$node" systemctl enable --now coterie; done
eventually has_data 1

on 3 apt-get purge --yes coterie
on 3 test -d /var/lib/coterie/wal
echo "The package passed all checks"
