#!/usr/bin/env bash
# Creates sorted_sets.tar.gz with a binary built from commit 869fbbe6.
#
# Usage: create_sorted_sets.sh BINARY
set -euo pipefail
binary=$1
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
server=''
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT
port=22410
export COTERIE_NODE=127.0.0.1:$port

run() { "$binary" "$@" >/dev/null; }

# redis WORD...: sends a command on descriptor 3, and fails unless the reply is a status or integer.
redis() {
    local word reply
    printf '*%d\r\n' $# >&3
    for word; do printf '$%d\r\n%s\r\n' ${#word} "$word" >&3; done
    read -r reply <&3
    [[ $reply == [+:]* ]] || { echo "$1: $reply" >&2 && exit 1; }
}

# member NUMBER: prints a member. Two in three are long, and share a long prefix.
member() { printf 'old-member%*s%d' $(($1 % 3 * 150)) '' "$1" | tr ' ' x; }

mkdir "$work/backups"
"$binary" serve --data-dir "$work/data" --listen $COTERIE_NODE --insecure \
    --peer-listen 127.0.0.1:$((port + 1)) --partitions 4 --replication-factor 1 2>"$work/log" &
server=$!
until run put greeting hello 2>/dev/null; do kill -0 $server && sleep 0.2; done
run keyspace create queues --mode strong --shards 1
run put ready yes -k queues
exec 3<>/dev/tcp/127.0.0.1/$port
redis SELECT queues

for number in {0..599}; do redis ZADD jobs $((number % 7)) "$(member "$number")"; done
redis ZADD small 1 old-member
redis ZADD deleted 1 old-member
redis HSET hash field value
run backup create "$work/backups" -k queues --name full

for number in {0..49}; do redis ZREM jobs "$(member "$number")"; done
for number in {50..99}; do redis ZADD jobs $((1000 - number)) "$(member "$number")"; done
for number in {600..649}; do redis ZADD jobs $((number % 7)) "$(member "$number")"; done
redis ZADD jobs 1 temporary
redis ZREM jobs temporary
redis RENAME small renamed
redis DEL deleted
run backup create "$work/backups" -k queues --name incremental --incremental

kill $server
wait $server || true
server=''
tar -czf "$here/sorted_sets.tar.gz" --owner=0 --group=0 --sort=name -C "$work" backups
