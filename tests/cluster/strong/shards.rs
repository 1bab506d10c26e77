//! Shard counts: transactions and watches in a keyspace with one shard, and restores that change
//! the count.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use bytes::Bytes;
use coterie_core::types::{Timestamp, Version};
use coterie_proto::v1;
use coterie_proto::v1::operation::Action;
use coterie_proto::v1::watch_response::Kind;
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until,
};
use serde_json::{Value, json};

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::expiry::unix_time_ms;
use crate::redis::{RespConnection, RespReply};

/// Keys without a hash tag. In a keyspace with several shards, they span shards.
const KEYS: [&str; 4] = ["account:alice", "account:bob", "account:carol", "account:dave"];

/// The number of transactions that are written through each interface.
const ROUNDS: usize = 10;

/// Starts three nodes with the keyspace `one`, which has one shard.
fn start_cluster_with_one_shard() -> Cluster {
    let arguments = ["--partitions=8", "--redis-databases=0=one"];
    let cluster = Cluster::start_with(3, &arguments);
    run_expecting_success(&cluster.nodes[0], "keyspace create one --mode strong --shards 1 -n 3");
    for node in &cluster.nodes {
        wait_until("the node serves the keyspace", WAIT_TIMEOUT, || {
            let reply = node.put("/v1/kv/one/ready", "yes");
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    cluster
}

/// Applies `action` to all keys in one transaction.
fn transact_over_grpc(grpc: &GrpcClients, action: &Action) -> Vec<v1::OperationResult> {
    let operation = |key: &str| v1::Operation {
        key: key.to_owned(),
        action: Some(action.clone()),
        ..Default::default()
    };
    let request = v1::TransactRequest {
        keyspace: "one".to_owned(),
        operations: KEYS.map(operation).into(),
        ..Default::default()
    };
    grpc.block_on(grpc.kv().transact(request)).expect("a transaction").into_inner().results
}

fn put_all_request(value: &str) -> String {
    json!({ "operations": KEYS.map(|key| json!({ "key": key, "put": value })) }).to_string()
}

fn put_all_over_http(node: &NodeProcess, value: &str) {
    node.http_request("POST", "/v1/kv/one", &[], put_all_request(value).as_bytes())
        .expect_status(200);
}

/// Runs `command` for each key in one `MULTI` block, and returns the reply of `EXEC`.
fn run_multi(redis: &mut RespConnection, command: impl Fn(&str) -> String) -> RespReply {
    assert_eq!(redis.call("MULTI"), "+OK");
    for key in KEYS {
        assert_eq!(redis.call(command(key)), "+QUEUED");
    }
    redis.call("EXEC")
}

#[track_caller]
fn array_items(reply: RespReply) -> Vec<RespReply> {
    match reply {
        RespReply::Aggregate('*', items) => items,
        other => panic!("expected an array, got {other:?}"),
    }
}

#[track_caller]
fn assert_all_equal<T: PartialEq + std::fmt::Debug>(values: &[T]) {
    assert_eq!(values.len(), KEYS.len(), "{values:?}");
    assert!(values.iter().all(|value| *value == values[0]), "half a transaction: {values:?}");
}

/// Sets a flag when it is dropped, so that the readers also stop if the writer panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn transactions_on_any_keys_are_atomic_with_one_shard() {
    let cluster = start_cluster_with_one_shard();
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    put_all_over_http(first, "initial");
    let stop = AtomicBool::new(false);
    let reads = AtomicUsize::new(0);
    let reader_grpc = second.grpc_clients();
    let mut reader_redis = RespConnection::open(third.spec.client_address);
    let list_url = "/v1/kv/one?prefix=account:";
    thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                let results = transact_over_grpc(&reader_grpc, &Action::Read(true));
                let values: Vec<_> = results.into_iter().map(|result| result.previous).collect();
                assert!(values[0].is_some());
                assert_all_equal(&values);
                reads.fetch_add(1, Ordering::SeqCst);
            }
        });
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                let mget = reader_redis.call(format!("MGET {}", KEYS.join(" ")));
                assert_all_equal(&array_items(mget));
                let multi = run_multi(&mut reader_redis, |key| format!("GET {key}"));
                assert_all_equal(&array_items(multi));
            }
        });
        let _stop = SetOnDrop(&stop);
        let grpc = first.grpc_clients();
        let mut redis = RespConnection::open(first.spec.client_address);
        for round in 0..ROUNDS {
            wait_until("the reader keeps up", WAIT_TIMEOUT, || {
                let reads = reads.load(Ordering::SeqCst);
                if reads > round { Ok(()) } else { Err(reads) }
            });
            transact_over_grpc(&grpc, &Action::PutBytes(Bytes::from(format!("grpc-{round}"))));
            put_all_over_http(second, &format!("http-{round}"));
            let replies = run_multi(&mut redis, |key| format!("SET {key} multi-{round}"));
            assert_eq!(array_items(replies), ["+OK"; KEYS.len()]);
            let pairs = KEYS.map(|key| format!("{key} mset-{round}"));
            assert_eq!(redis.call(format!("MSET {}", pairs.join(" "))), "+OK");
        }
    });
    let listed = third.get(list_url).expect_status(200).text();
    assert_eq!(listed.matches(&format!("mset-{}", ROUNDS - 1)).count(), KEYS.len(), "{listed}");

    // A watched key aborts a block that writes other keys.
    let mut redis = RespConnection::open(first.spec.client_address);
    assert_eq!(redis.call("WATCH ready"), "+OK");
    second.put("/v1/kv/one/ready", "changed").expect_status(200);
    assert_eq!(run_multi(&mut redis, |key| format!("SET {key} aborted")), "*-1");
    assert_eq!(redis.call("WATCH ready"), "+OK");
    let replies = run_multi(&mut redis, |key| format!("SET {key} watched"));
    assert_eq!(array_items(replies), ["+OK"; KEYS.len()]);

    // In a keyspace with several shards, only the Redis protocol rejects the same transaction.
    run_expecting_success(first, "keyspace create many --mode strong --shards 4");
    let body = put_all_request("v");
    first.http_request("POST", "/v1/kv/many?timeout=8s", &[], body.as_bytes()).expect_status(200);
    assert_eq!(redis.call("SELECT many"), "+OK");
    let reply = run_multi(&mut redis, |key| format!("SET {key} v"));
    assert!(format!("{reply:?}").contains("CROSSSLOT"), "{reply:?}");
    assert!(format!("{reply:?}").contains("the same {tag}"), "{reply:?}");
    // No tag can help a command that accesses all keys.
    let reply = run_multi(&mut redis, |_| "FLUSHDB".to_owned());
    assert!(format!("{reply:?}").contains("send FLUSHDB outside a transaction"), "{reply:?}");
}

#[test]
fn prefix_watch_has_one_order_with_one_shard() {
    const WRITES_PER_NODE: usize = 20;
    let cluster = start_cluster_with_one_shard();
    let clients: Vec<GrpcClients> = cluster.nodes.iter().map(NodeProcess::grpc_clients).collect();
    let open = |grpc: &GrpcClients| {
        let selection = Some(v1::watch_request::Selection::Prefix("k".to_owned()));
        let request =
            v1::WatchRequest { keyspace: "one".to_owned(), selection, ..Default::default() };
        wait_for("the watch starts", WAIT_TIMEOUT, || {
            grpc.block_on(grpc.kv().watch(request.clone()))
        })
        .into_inner()
    };
    let streams: Vec<_> = clients.iter().map(open).collect();
    thread::scope(|scope| {
        for (writer, node) in cluster.nodes.iter().enumerate() {
            scope.spawn(move || {
                for number in 0..WRITES_PER_NODE {
                    node.put(&format!("/v1/kv/one/k{writer}-{number}"), "v").expect_status(200);
                }
            });
        }
    });
    let mut orders = Vec::new();
    for (grpc, mut stream) in clients.iter().zip(streams) {
        let mut events = Vec::new();
        while events.len() < 3 * WRITES_PER_NODE {
            let message = grpc.block_on(stream.message()).expect("no error").expect("a message");
            if let Some(Kind::Changes(changes)) = message.kind {
                events.extend(changes.events);
            }
        }
        let versions = events.iter().map(|event| event.version.parse::<Version>().expect("valid"));
        assert!(versions.is_sorted_by(|earlier, later| earlier < later), "{events:?}");
        orders.push(events);
    }
    assert!(orders.iter().all(|order| *order == orders[0]), "{orders:?}");
}

fn run_for_json(node: &NodeProcess, command: &str) -> Value {
    serde_json::from_str(&run_expecting_success(node, &format!("{command} --output json")))
        .expect("JSON")
}

/// Returns the keys and values of a keyspace, sorted by key.
fn export_values(node: &NodeProcess, keyspace: &str) -> Vec<String> {
    let lines = run_expecting_success(node, &format!("export -k {keyspace}"));
    let describe = |line: &str| {
        let row: Value = serde_json::from_str(line).expect("JSON");
        format!("{}={}", row["key"], row["value"])
    };
    let mut rows: Vec<String> = lines.lines().map(describe).collect();
    rows.sort();
    rows
}

/// Changes a backup as if the clocks had been a day ahead when its first shard was last written.
/// Returns that shard's revision.
fn move_first_shard_into_future(backup: &Path) -> Timestamp {
    let path = backup.join("manifest.json");
    let mut manifest: Value =
        serde_json::from_slice(&fs::read(&path).expect("a manifest")).expect("JSON");
    let future = Timestamp::from_wall_ms(unix_time_ms() + 86_400_000);
    let parts = manifest["document"]["parts"].as_array_mut().expect("parts");
    assert_eq!(parts.len(), 4, "one part for each shard");
    parts[0]["through"] = future.0.into();
    fs::write(path, manifest.to_string()).expect("written");
    future
}

#[test]
fn restore_can_change_the_number_of_shards() {
    let cluster = Cluster::start_with(1, &["--partitions=2"]);
    let node = &cluster.nodes[0];
    run_expecting_success(node, "keyspace create orders --mode strong --shards 4 -n 1");
    for number in 0..24 {
        node.put(&format!("/v1/kv/orders/k{number}"), &number.to_string()).expect_status(200);
    }
    let directory = cluster.root.path().join("backups");
    fs::create_dir(&directory).expect("a directory");
    let path = directory.display();
    run_expecting_success(node, &format!("backup create {path} -k orders --name a"));
    node.delete("/v1/kv/orders/k0").expect_status(200);
    node.put("/v1/kv/orders/k1", "changed").expect_status(200);
    run_expecting_success(node, &format!("backup create {path} -k orders --name b --incremental"));
    let future = move_first_shard_into_future(&directory.join("b"));
    let expected = export_values(node, "orders");
    assert_eq!(expected.len(), 23);

    let restore = format!("restore {path} --name b -k orders");
    for (name, option, shards) in
        [("same", "", 4), ("one", " --shards 1", 1), ("wide", " --shards 16", 16)]
    {
        run_expecting_success(node, &format!("{restore} --into {name}{option}"));
        let described = run_for_json(node, &format!("keyspace list {name}"));
        assert_eq!(described["shards"], shards, "{described}");
        assert_eq!(described["replication_factor"], 1, "{described}");
        assert_eq!(export_values(node, name), expected, "{name}");
        // Every shard continues above every revision of the backup, with or without restored rows.
        for number in 0..32 {
            let url = format!("/v1/kv/{name}/new{number}");
            let written = node.put(&url, "v").expect_status(200).json();
            let version: Version =
                written["version"].as_str().expect("set").parse().expect("valid");
            assert!(version.timestamp > future, "{url}: {written}");
        }
    }

    // An existing keyspace keeps its shards, unless others are requested.
    let overwrite = format!("{restore} --into one --overwrite");
    run_expecting_success(node, &overwrite);
    assert_eq!(run_for_json(node, "keyspace list one")["shards"], 1);
    let values = export_values(node, "one");
    run_expecting_success(node, &format!("{overwrite} --shards 8"));
    assert_eq!(run_for_json(node, "keyspace list one")["shards"], 8);
    assert_eq!(export_values(node, "one"), values);
    run_expecting_failure(node, &format!("{restore} --into odd --shards 3"), "power of two");

    // The base of this backup has more shards, which belong to the dropped keyspace.
    run_expecting_success(node, "keyspace drop orders --yes");
    run_expecting_success(node, "keyspace create orders --mode strong --shards 1 -n 1");
    node.put("/v1/kv/orders/only", "v").expect_status(200);
    run_expecting_success(node, &format!("backup create {path} -k orders --name c --incremental"));
    run_expecting_success(node, &format!("restore {path} --name c -k orders --into again"));
    assert_eq!(export_values(node, "again"), [r#""only"="v""#]);
}

#[test]
fn shards_are_validated_and_shown() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let create = "keyspace create orders --mode strong";
    for shards in [0, 3, 2048] {
        run_expecting_failure(node, &format!("{create} --shards {shards}"), "power of two");
    }
    run_expecting_failure(node, "keyspace create cache --shards 4", "strong");
    let created = run_expecting_success(node, &format!("{create} --shards 8"));
    assert!(created.contains("8 shards"), "{created}");
    run_expecting_success(node, &format!("{create} --if-not-exists"));
    run_expecting_failure(node, &format!("{create} --if-not-exists --shards 2"), "with 8 shards");
    run_expecting_success(node, "keyspace create other --mode strong --shards 2");

    let groups = run_for_json(node, "raft status orders");
    assert_eq!(groups["groups"].as_array().map(Vec::len), Some(8), "{groups}");
    assert_eq!(groups["groups"][7]["group"], "orders/7");
    let detail = run_expecting_success(node, "raft status other/1");
    assert!(detail.starts_with("group other/1: leader"), "{detail}");
    run_expecting_failure(node, "raft status other/2", "expected other/0 to other/1");
    for command in [
        "transfer-leader default n1",
        "transfer-leader default/0 n1",
        "status default --output json",
    ] {
        run_expecting_failure(node, &format!("raft {command}"), "is a quorum keyspace");
    }
    let transfer = format!("raft transfer-leader other {}", node.spec.name);
    assert!(run_expecting_success(node, &transfer).contains("2 of 2 groups"));
    let owners = run_for_json(node, "inspect --owners k -k other");
    assert_eq!(owners["group"], format!("other/{}", owners["partition"]), "{owners}");
    let status = run_for_json(node, "status");
    assert_eq!(status["quorums"]["shards"], 10, "{status}");
    assert_eq!(status["quorums"]["available_shards"], 10, "{status}");
}
