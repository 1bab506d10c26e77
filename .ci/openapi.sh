#!/usr/bin/env bash
# Checks the OpenAPI document against three nodes, with a generated client and with Schemathesis.
# COTERIE_OPENAPI_SEED selects other random requests.
source "$(dirname "$0")/lib.sh"

require venv
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install -q --no-compile schemathesis==4.32.5 hypothesis==6.179.0 \
    jsonschema-rs==0.60.3 openapi-python-client==0.29.1
PATH="$dir/env/bin:$PATH"
tests="$PWD/tests/cluster/openapi"
url="http://127.0.0.1:$port"
export BACKUP_DIRECTORY="$dir/backups" PYTHONDONTWRITEBYTECODE=1 PYTHONHASHSEED=0

# fetch PATH: prints the body of a successful response.
fetch() {
    python -c 'import requests, sys
response = requests.get(sys.argv[1])
sys.stdout.buffer.write(response.content)
sys.exit(not response.ok)' "$url$1"
}

start_cluster
export COTERIE_NODE="127.0.0.1:$port"
"$coterie" keyspace create strong --mode strong
for merge in siblings record; do "$coterie" keyspace create "$merge" --merge "$merge"; done
# A listing succeeds once every shard has a leader.
eventually fetch '/v1/kv/strong?timeout=30s' >/dev/null
# Give the backup endpoints something to report.
mkdir "$BACKUP_DIRECTORY"
"$coterie" backup create "$BACKUP_DIRECTORY"
"$coterie" backup schedule "$BACKUP_DIRECTORY" --every 1d --keep 7

# Both tools write to the current directory.
cd "$dir"
fetch /openapi.json >openapi.json
python "$tests/strict.py" openapi.json >strict.json
echo 'post_hooks: []' >generator.yaml
openapi-python-client generate --path openapi.json --config generator.yaml --meta none \
    --output-path coterie_client --fail-on-warning
PYTHONPATH=. python "$tests/client.py" "$url" strict.json

# The number of examples bounds the run. A time limit would make it depend on the machine.
SCHEMATHESIS_HOOKS="$tests/hooks.py" schemathesis --config-file "$tests/schemathesis.toml" run \
    strict.json --url "$url" --phases examples,coverage,fuzzing --max-examples 30 \
    --seed "${COTERIE_OPENAPI_SEED:-1}" --generation-database none --suppress-health-check all \
    --request-timeout 90 --warnings off --no-color
