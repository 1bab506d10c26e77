#!/usr/bin/env bash
# Creates backups.tar.gz with a binary built from commit 9bdff1c3. The commands use that commit's
# flags.
#
# Usage: create.sh BINARY
set -euo pipefail
binary=$1
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
server=''
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT
export COTERIE_NODE=127.0.0.1:22400
(umask 077 && printf '0123456789abcdef%.0s' 1 2 3 4 >"$work/key")

run() { "$binary" "$@" >/dev/null; }

# create_backups NAME [FLAG...]: writes the backups "full" and "incremental" to the directory NAME.
create_backups() {
    local destination=$work/$1
    mkdir "$destination"
    "$binary" serve --data-dir "$destination-data" --listen $COTERIE_NODE --insecure \
        --peer-listen 127.0.0.1:22401 --partitions 4 --replication-factor 1 "${@:2}" 2>"$work/log" &
    server=$!
    until run put greeting hello 2>/dev/null; do kill -0 $server && sleep 0.2; done

    run keyspace create plain
    run keyspace create drafts --merge siblings
    run keyspace create hits --merge counter
    run keyspace create tags --merge set
    run keyspace create accounts --mode strong
    for keyspace in plain accounts; do
        for key in kept changed deleted-early deleted-late; do run put $key first -k $keyspace; done
        run put expiring first --ttl 3650d -k $keyspace
        run delete deleted-early -k $keyspace
    done
    run put draft left -k drafts
    run put draft right -k drafts
    for keyspace in hits accounts; do run increment count 40 -k $keyspace; done
    for keyspace in tags accounts; do run update-set set -a a -a b -k $keyspace; done
    run role create support
    run role grant support read -k plain --prefix ke
    run user create alice --role support
    run backup create "$destination" --name full

    for keyspace in plain accounts; do
        run put changed second -k $keyspace
        run put added second -k $keyspace
        run delete deleted-late -k $keyspace
    done
    run put draft third -k drafts
    for keyspace in hits accounts; do run increment count 2 -k $keyspace; done
    for keyspace in tags accounts; do run update-set set -a c -r a -k $keyspace; done
    run backup create "$destination" --name incremental --incremental

    kill $server
    wait $server || true
    server=''
}

create_backups plain
create_backups encrypted --backup-key-file "$work/key"
tar -czf "$here/backups.tar.gz" --owner=0 --group=0 --sort=name -C "$work" key plain encrypted
