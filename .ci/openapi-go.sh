#!/usr/bin/env bash
# Generates a Go client from the OpenAPI document, and runs a program that uses it.
source "$(dirname "$0")/lib.sh"

require venv openapi-go
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install -q --no-compile openapi-generator-cli==7.26.0

start_cluster
export COTERIE_NODE="127.0.0.1:$port"
"$coterie" keyspace create strong --mode strong --shards 2
"$coterie" keyspace create record --merge record

"$dir/env/bin/openapi-generator-cli" generate -g go -i "http://$COTERIE_NODE/openapi.json" \
    --package-name coterie -o "$dir/go/src/coterie" >/dev/null
# The client's only dependency comes from a Debian package.
GO111MODULE=off CGO_ENABLED=0 GOPATH="$dir/go:/usr/share/gocode" go run tests/cluster/openapi/client.go
