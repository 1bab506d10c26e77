#!/usr/bin/env bash
# Runs the Go and JavaScript examples while each node in turn is killed, and checks that every
# increment was applied exactly once.
source "$(dirname "$0")/lib.sh"

stop_jobs() {
    local code=$?
    set +e
    { jobs -pr | xargs -r kill -KILL; wait; } 2>/dev/null
    [ "$code" = 0 ] || tail -n 30 "$dir"/node-*.log
    clean_up
}
trap stop_jobs EXIT

# Later versions of Go first compile their standard library, which takes a minute.
hash go node 2>/dev/null || use_conda_tools go-nocgo=1.19 nodejs
CGO_ENABLED=0 go build -o "$dir/counter" examples/retries/counter.go

nodes=("127.0.0.1:$port" "127.0.0.1:$((port + 10))" "127.0.0.1:$((port + 20))")
pids=()
count=30

start_node() {
    local joining="--seeds=127.0.0.1:$((port + 1))"
    [ "$1" != 0 ] || joining=--expected-nodes=3
    "$coterie" serve --name "node-$1" --data-dir "$dir/node-$1" --listen "${nodes[$1]}" \
        --peer-listen "127.0.0.1:$((port + 10 * $1 + 1))" "$joining" >>"$dir/node-$1.log" 2>&1 &
    pids[$1]=$!
}

# succeeds NODE_INDEX ARG...: runs a command against a node, and logs its output.
succeeds() {
    "$coterie" --node "${nodes[$1]}" "${@:2}" >>"$dir/node-cli.log" 2>&1
}

# Polls faster than `eventually`, so that the clients are still running afterwards.
wait_for_output() {
    for _ in {1..3000}; do [ -s "$1" ] && return; sleep 0.02; done
    return 1
}

create_counter() {
    succeeds 0 keyspace create counters --mode strong --shards 4
    succeeds 0 put -k counters ready yes
}

for index in 0 1 2; do start_node "$index"; done
eventually succeeds 0 put ready yes --level=all --sloppy=false
eventually create_counter

for victim in 0 1 2; do
    for index in 0 1 2; do eventually succeeds "$index" get -k counters ready; done
    # The clients prefer the node that will be killed. Node.js starts first because it takes longer.
    order=("${nodes[@]:victim}" "${nodes[@]:0:victim}")
    clients=()
    for copy in 1 2; do
        node examples/retries/counter.mjs "$count" "${order[@]}" >"$dir/totals-$victim-js$copy" &
        clients+=($!)
    done
    wait_for_output "$dir/totals-$victim-js1"
    for copy in 1 2; do
        "$dir/counter" "$count" "${order[@]}" >"$dir/totals-$victim-go$copy" &
        clients+=($!)
    done
    wait_for_output "$dir/totals-$victim-go1"
    { kill -KILL "${pids[victim]}"; wait "${pids[victim]}" || true; } 2>/dev/null
    echo "killed node-$victim after $(cat "$dir/totals-$victim"-* | wc -l) of $((4 * count)) increments"
    for client in "${clients[@]}"; do wait "$client"; done
    start_node "$victim"
done

# One more increment reveals the final total. Each total must have been returned exactly once.
"$dir/counter" 1 "${nodes[@]}" >"$dir/totals-last"
sort -n "$dir"/totals-* | diff <(seq $((3 * 4 * count + 1))) -
echo "the total is exact"
