#!/usr/bin/env bash
# Runs real Redis clients and applications against three nodes with default settings.
source "$(dirname "$0")/lib.sh"

require redis haproxy sidekiq
applications=tests/cluster/redis/applications
PATH="$PWD/target/sidekiq/bin:$PATH:/usr/sbin"
export PYTHONDONTWRITEBYTECODE=1
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install -q -r "$applications/requirements.txt"
# These scripts start their own nodes.
"$dir/env/bin/python" "$applications/client_retries.py" "$coterie" "$((port + 100))"
"$dir/env/bin/python" "$applications/failover.py" "$coterie" "$((port + 120))"
start_cluster
redis-cli -e -p "$port" set greeting hello
[ "$(redis-cli -p "$((port + 20))" getdel greeting)" = hello ]
"$dir/env/bin/python" tests/cluster/redis/clients.py "$port"
redis-benchmark -p "$port" -t set,get,incr -n 10000 -P 16 -q
[ "$(redis-cli -p "$port" get counter:__rand_int__)" -ge 10000 ]
"$dir/env/bin/python" examples/redis-migration/test_copy_database.py "redis://127.0.0.1:$port/15"
REDIS_URL="redis://127.0.0.1:$port/1" "$dir/env/bin/python" "$applications/test_applications.py"
