#!/usr/bin/env bash
# Runs real Redis clients against a strong keyspace on three nodes.
source "$(dirname "$0")/lib.sh"

python3 -m venv "$dir/env"
"$dir/env/bin/pip" install -q redis==8.2.1
start_cluster --redis-keyspace=cache --redis-multi=each
"$coterie" --node "127.0.0.1:$port" keyspace create cache --mode strong
eventually redis-cli -e -p "$port" set greeting hello
[ "$(redis-cli -p "$((port + 20))" getdel greeting)" = hello ]
"$dir/env/bin/python" tests/cluster/redis/clients.py "$port"
redis-benchmark -p "$port" -t set,get,incr -n 10000 -P 16 -q
[ "$(redis-cli -p "$port" get counter:__rand_int__)" -ge 10000 ]
