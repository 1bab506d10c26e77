//! Tests values of 8 MiB on nodes with the smallest memory limit.
//!
//! See `docs/internals/redis.md`.

use std::fs;
use std::io::{BufRead, Read, Write};
use std::thread;

use coterie_proto::v1;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};
use serde_json::json;
use tonic::Code;

use super::blocking::leader_of_database;
use super::databases::connect;
use super::{RespConnection, RespReply, encode_command};
use crate::amplification::MEMORY_LIMIT_WRAPPER;
use crate::backups::run_expecting_success;
use crate::batches::send_http_batch;
use crate::churn::metric;
use crate::encryption::write_key_file;
use crate::memory::peak_memory_mib;

const MAX_MESSAGE_BYTES: usize = 8 << 20;
const MAX_VALUE_BYTES: usize = MAX_MESSAGE_BYTES + (64 << 10);
const MEMORY_MIB: u64 = 256;
const SMALL_NODE: [&str; 3] = ["--memory=256MiB", "--partitions=4", "--request-timeout=20s"];

/// Returns a value whose period is a prime number, so that misplaced chunks change it.
fn value_of_size(bytes: usize) -> Vec<u8> {
    let pattern: Vec<u8> = (0..251).collect();
    let mut value = pattern.repeat(bytes.div_ceil(pattern.len()));
    value.truncate(bytes);
    value
}

/// Sends `command` with `value` as its last argument, and returns the summarized reply.
fn call_with_value(client: &mut RespConnection, command: &str, value: &[u8]) -> String {
    let encoded = encode_command(format!("{command} "));
    let head = encoded.strip_suffix(b"$0\r\n\r\n").expect("an empty last argument");
    client.send(&[head, format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat());
    client.read_reply().summary()
}

/// Reads a reply that ends with `value`, or returns the error or null that arrives instead.
fn read_value(client: &mut RespConnection, value: &[u8]) -> Result<(), String> {
    let header = format!("${}\r\n", value.len());
    let mut line = String::new();
    while line != header {
        line.clear();
        client.0.read_line(&mut line).expect("a reply");
        if line.is_empty() || line.contains('-') {
            return Err(line);
        }
    }
    let mut received = vec![0; value.len() + 2];
    client.0.read_exact(&mut received).expect("a complete bulk string");
    assert!(received.starts_with(value), "the value has changed");
    Ok(())
}

/// Checks that `command` returns `value`. The command is retried while the node is overloaded.
fn assert_returns(client: &mut RespConnection, command: &str, value: &[u8]) {
    wait_until(command, 4 * WAIT_TIMEOUT, || {
        client.send(&encode_command(command));
        read_value(client, value)
    });
}

fn wait_for_metric(node: &NodeProcess, name: &str) {
    wait_until(name, WAIT_TIMEOUT, || if metric(node, name) > 0 { Ok(()) } else { Err(()) });
}

/// Follows the commands of Celery's broker.
#[test]
fn worker_can_store_and_requeue_a_larger_copy_of_the_largest_message() {
    let cluster = Cluster::start_with(1, &SMALL_NODE);
    let node = &cluster.nodes[0];
    let copy = value_of_size(MAX_VALUE_BYTES);
    let message = &copy[..MAX_MESSAGE_BYTES];
    let mut producer = connect(node, "0");
    assert_eq!(call_with_value(&mut producer, "LPUSH jobs", &copy[..=MAX_MESSAGE_BYTES]), "ERR");

    let mut worker = connect(node, "0");
    worker.send(&encode_command("BRPOP jobs 0"));
    wait_for_metric(node, "coterie_calls_parked");
    assert_eq!(call_with_value(&mut producer, "LPUSH jobs", message), "1");
    assert_eq!(read_value(&mut worker, message), Ok(()));
    for (first, second) in [("ZADD index 1 a", "HSET unacked a"), ("HDEL unacked a", "LPUSH jobs")]
    {
        assert_eq!(worker.pipeline(&format!("MULTI; {first}")), "OK; QUEUED");
        assert_eq!(call_with_value(&mut worker, second, &copy), "QUEUED");
        assert_eq!(worker.pipeline("EXEC"), "[1 1]");
    }
    assert_returns(&mut worker, "LINDEX jobs 0", &copy);

    assert_eq!(producer.pipeline("SUBSCRIBE results"), "[subscribe results 1]");
    assert_eq!(call_with_value(&mut worker, "PUBLISH results", message), "1");
    assert_eq!(read_value(&mut producer, message), Ok(()));
}

#[test]
fn pipelined_pops_remove_only_the_items_that_they_return() {
    const ITEMS: usize = 6;
    let flags = ["--max-pending-bytes=2MiB", "--partitions=4", "--request-timeout=20s"];
    let cluster = Cluster::start_with(3, &flags);
    assert_eq!(connect(&cluster.nodes[0], "0").pipeline("SET k v"), "OK");
    // On the leader, its own budget for replies would reject the pops first.
    let follower = (leader_of_database(&cluster) + 1) % 3;
    let mut client = connect(&cluster.nodes[follower], "0");
    let item = value_of_size(1 << 20);
    for length in 1..=ITEMS {
        assert_eq!(call_with_value(&mut client, "LPUSH jobs", &item), length.to_string());
    }
    client.send(&encode_command("RPOP jobs").repeat(ITEMS));
    let rejected = (0..ITEMS).filter(|_| read_value(&mut client, &item).is_err()).count();
    assert!(rejected < ITEMS);
    assert_eq!(client.pipeline("LLEN jobs"), rejected.to_string());
}

#[test]
fn write_whose_reply_does_not_fit_has_no_effect() {
    const ITEMS: usize = 12;
    let flags = ["--max-pending-bytes=2MiB", "--partitions=4", "--request-timeout=20s"];
    let cluster = Cluster::start_with(1, &flags);
    let node = &cluster.nodes[0];
    let mut client = connect(node, "0");
    let item = vec![b'x'; 1_000_000];
    for length in 1..=ITEMS {
        assert_eq!(call_with_value(&mut client, "LPUSH jobs", &item), length.to_string());
    }
    // Replies to writes may use 4 MiB.
    for (commands, expected) in [
        ("RPOP jobs 5", "ERR"),
        ("BLMPOP 0 1 jobs LEFT COUNT 5", "ERR"),
        ("EVAL return(redis.call('rpop','jobs',5)) 0", "ERR"),
        ("MULTI; RPOP jobs 3; RPOP jobs 2; EXEC", "OK; QUEUED; QUEUED; ERR"),
        ("SET k 1; RPOP jobs 5; INCR k", "OK; ERR; 2"),
    ] {
        assert_eq!(client.pipeline(commands), expected, "{commands}");
        assert_eq!(client.pipeline("LLEN jobs"), ITEMS.to_string(), "{commands}");
    }

    // Each of these replies fits alone, but no two fit together.
    let mut workers = [(); 4].map(|()| connect(node, "0"));
    for worker in &mut workers {
        worker.send(&encode_command("RPOP jobs 3"));
    }
    let replies = workers.iter_mut().map(|worker| match worker.read_reply() {
        RespReply::Aggregate(_, items) => items.len(),
        error => {
            assert_eq!(error.summary(), "TRYAGAIN");
            0
        }
    });
    let received: usize = replies.sum();
    assert!(received > 0);
    assert_eq!(client.pipeline("LLEN jobs"), (ITEMS - received).to_string());
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn values_survive_a_leader_kill_a_snapshot_and_a_restore() {
    // Without an archive, a replica that misses a large entry is rebuilt from a snapshot.
    let flags = ["--max-raft-archive-size=0", "--max-raft-log-size=1MiB"];
    let mut cluster = Cluster::prepare(3, &[&SMALL_NODE[..], &flags[..]].concat());
    let data_key = write_key_file(&cluster, '5');
    let backup_key =
        write_key_file(&cluster, '6').replace("--encryption-key-file", "--backup-key-file");
    for node in &mut cluster.nodes {
        node.spec.arguments.extend([data_key.clone(), backup_key.clone()]);
        node.start();
    }
    cluster.wait_until_formed();
    let value = value_of_size(MAX_VALUE_BYTES);
    assert_eq!(call_with_value(&mut connect(&cluster.nodes[0], "0"), "SET string", &value), "OK");

    let leader = leader_of_database(&cluster);
    let survivor = (leader + 1) % 3;
    cluster.nodes[leader].kill();
    let mut client = connect(&cluster.nodes[survivor], "0");
    assert_eq!(call_with_value(&mut client, "HSET hash field", &value), "1");
    assert_eq!(call_with_value(&mut client, "LPUSH list", &value[..MAX_MESSAGE_BYTES]), "1");
    cluster.wait_for_member_state(survivor, leader, "down");
    cluster.nodes[leader].start();
    cluster.wait_until_formed();
    let rebuilt = &cluster.nodes[leader];
    wait_for_metric(rebuilt, "coterie_group_snapshots_installed_total");
    wait_until("the rebuilt replica has the value", WAIT_TIMEOUT, || {
        let path = "/v1/kv/redis-0/string?consistency=stale&max_staleness=1s";
        let raw = [("accept", "application/octet-stream")];
        let reply = rebuilt.http_request("GET", path, &raw, b"");
        if reply.body == value { Ok(()) } else { Err(reply.status) }
    });

    let path = cluster.root.path().join("backups");
    fs::create_dir(&path).expect("a directory");
    let path = path.display();
    run_expecting_success(rebuilt, &format!("backup create {path} -k redis-0"));
    run_expecting_success(rebuilt, &format!("restore {path} -k redis-0 --into copy --shards 2"));
    let mut client = connect(rebuilt, "copy");
    assert_returns(&mut client, "GET string", &value);
    assert_returns(&mut client, "HGET hash field", &value);
    assert_returns(&mut client, "LINDEX list 0", &value[..MAX_MESSAGE_BYTES]);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn many_clients_with_large_values_stay_below_the_memory_limit() {
    let value = &value_of_size(MAX_MESSAGE_BYTES);
    for engine in ["--engine=sled", "--engine=lsm"] {
        let cluster = Cluster::start_with(3, &[&SMALL_NODE[..], &[engine]].concat());
        thread::scope(|scope| {
            for (number, node) in cluster.nodes.iter().cycle().take(24).enumerate() {
                let mut client = connect(node, "0");
                scope.spawn(move || {
                    wait_until("the value is written", 4 * WAIT_TIMEOUT, || {
                        let reply = call_with_value(&mut client, &format!("SET {number}"), value);
                        if reply == "OK" { Ok(()) } else { Err(reply) }
                    });
                    assert_returns(&mut client, &format!("GET {number}"), value);
                });
            }
        });
        let peaks: Vec<u64> = cluster.nodes.iter().map(peak_memory_mib).collect();
        println!("{engine}: peak memory {peaks:?} MiB");
        assert!(peaks.iter().all(|peak| *peak < MEMORY_MIB));
    }
}

/// Sends a write, and retries it while the node is overloaded.
fn store(client: &mut RespConnection, command: &str, value: &[u8]) {
    wait_until(command, 4 * WAIT_TIMEOUT, || {
        let reply = call_with_value(client, command, value);
        if matches!(reply.as_str(), "OK" | "0" | "1") { Ok(()) } else { Err(reply) }
    });
}

fn numbered_keys(count: usize) -> String {
    (0..count).map(|key| key.to_string()).collect::<Vec<_>>().join(" ")
}

/// Starts a node with 2 MiB for requests and responses.
fn start_with_smallest_budget() -> Cluster {
    Cluster::start_with(1, &["--max-pending-bytes=2MiB", "--partitions=4", "--request-timeout=20s"])
}

fn wait_for_pending_bytes(node: &NodeProcess, min_bytes: u64) {
    wait_until("the memory is in use", WAIT_TIMEOUT, || {
        let bytes = metric(node, "coterie_pending_bytes");
        if bytes >= min_bytes { Ok(()) } else { Err(bytes) }
    });
}

#[test]
fn command_that_can_never_fit_is_not_retryable() {
    let cluster = Cluster::start_with(1, &SMALL_NODE);
    let mut client = connect(&cluster.nodes[0], "0");
    let with_value = |command: &str, mib: usize| format!("{command} {}", "x".repeat(mib << 20));
    let assert_is_permanent = |reply| {
        let reply = format!("{reply:?}");
        assert!(reply.starts_with("Line(\"-ERR re"), "{reply:.300}");
        assert!(reply.contains("exceeds --max-pending-bytes (16777216 bytes)"), "{reply:.300}");
    };
    for command in [
        with_value("SET k", 16),
        with_value("SET k", 63),
        with_value("ECHO", 8),
        with_value("EVAL_RO return(ARGV[1]) 0", 9),
        format!("RPUSH k{}", " x".repeat(300_000)),
    ] {
        assert_is_permanent(client.call(command));
    }
    // Each command fits, but the transaction does not.
    for (value_bytes, count) in [(1 << 20, 17), (1000, 17_000)] {
        assert_eq!(client.call("MULTI"), "+OK");
        let command = encode_command(format!("SET k {}", "x".repeat(value_bytes)));
        let mut errors = Vec::new();
        for _ in 0..17 {
            client.send(&command.repeat(count / 17));
            errors.extend((0..count / 17).map(|_| client.read_reply()).filter(|r| *r != "+QUEUED"));
        }
        assert_is_permanent(errors.remove(0));
        assert_eq!(client.pipeline("EXEC; EXISTS k"), "EXECABORT; 0");
    }
    // This error closes the connection, but only after the client has been able to read it.
    let sent = client.0.get_mut().write_all(&encode_command(with_value("SET k", 65)));
    sent.expect("the node discards the command");
    assert_eq!(client.read_reply().summary(), "ERR");
}

#[test]
fn mget_that_can_never_fit_is_not_retryable() {
    let cluster = start_with_smallest_budget();
    let node = &cluster.nodes[0];
    let value = value_of_size(900_000);
    let keys = numbered_keys(6);
    for database in ["default", "0"] {
        let mut client = connect(node, database);
        keys.split(' ').for_each(|key| store(&mut client, &format!("SET {key}"), &value));
        assert_eq!(client.pipeline(&format!("EXISTS {keys}")), "6");
        assert_is_too_large(&mut client, &format!("MGET {keys}"));
    }
}

#[test]
fn reads_of_one_batch_do_not_reject_each_other() {
    let cluster = start_with_smallest_budget();
    let node = &cluster.nodes[0];
    let mut client = connect(node, "0");
    let keys = numbered_keys(8);
    let value = value_of_size(900_000);
    keys.split(' ').for_each(|key| store(&mut client, &format!("SET {key}"), &value));
    let reads = keys.split(' ').map(|key| json!({ "op": "exists", "key": key })).collect();
    for result in send_http_batch(node, "redis-0", &reads) {
        assert_eq!(result["status"], 200, "{result}");
    }
    assert!(!node.get("/metrics").text().contains(r#"operation="exists",result="overloaded""#));
}

fn assert_is_too_large(client: &mut RespConnection, command: &str) {
    let reply = format!("{:?}", client.call(command));
    assert!(reply.contains("-ERR response too large"), "{reply:.300}");
}

#[test]
fn large_read_waits_for_the_memory_of_a_large_write() {
    let cluster = start_with_smallest_budget();
    let node = &cluster.nodes[0];
    let value = value_of_size(1_200_000);
    let mut reader = connect(node, "0");
    store(&mut reader, "SET k", &value);
    // This client holds the memory for its value until the node notices that it has stalled.
    let mut writer = connect(node, "0");
    writer.send(b"*3\r\n$3\r\nSET\r\n$1\r\nw\r\n$1500000\r\n");
    wait_for_pending_bytes(node, 1_500_000);
    reader.send(&encode_command("GET k"));
    assert_eq!(read_value(&mut reader, &value), Ok(()));
}

#[test]
fn stalled_watch_does_not_make_writes_fail() {
    let cluster = start_with_smallest_budget();
    let node = &cluster.nodes[0];
    let mut client = connect(node, "0");
    store(&mut client, "SET k", b"small");
    let mut watch = RespConnection::open(node.spec.client_address);
    watch.send(b"GET /v1/kv/redis-0/k?watch=true HTTP/1.0\r\n\r\n");
    assert!((&mut watch.0).lines().any(|line| line.expect("a line").contains("created")));
    // JSON makes this value six times as large, which exceeds the buffers of the sockets.
    store(&mut client, "SET k", &vec![1; 1_500_000]);
    wait_for_pending_bytes(node, 8_000_000);
    assert_eq!(call_with_value(&mut client, "SET other", &value_of_size(1_000_000)), "OK");
}

const SHARDED: &str = "--mode strong --shards 16";
const RECORDS: &str = "--merge record";

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn exists_of_64_records_of_4_mb_stays_below_the_memory_limit() {
    check_reads(RECORDS, 64, 4_000_000, |client, keys| {
        assert_eq!(client.pipeline(&format!("EXISTS {keys}")), "64");
    });
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn mgets_of_20_strings_of_8_mib_on_16_shards_stay_below_the_memory_limit() {
    check_reads(SHARDED, 20, MAX_MESSAGE_BYTES, |client, keys| {
        assert_is_too_large(client, &format!("MGET {keys}"));
    });
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn reads_of_values_of_all_sizes_stay_below_the_memory_limit() {
    for (options, count, bytes) in [
        (RECORDS, 200, 100_000),
        ("--mode quorum", 200, 1 << 20),
        ("--merge siblings", 200, 5_000),
        ("--mode strong --shards 1", 20, MAX_MESSAGE_BYTES),
        (SHARDED, 200, 100_000),
        (SHARDED, 40, 3_000_000),
    ] {
        check_reads(options, count, bytes, |client, _| {
            assert_eq!(client.pipeline("EXISTS 0"), "1");
        });
    }
}

/// Stores `count` values of `bytes`, and calls `read_alone` with their keys. Then 24 clients send
/// every kind of read at once.
///
/// A `ulimit` also counts untouched memory, so the peak resident size is the stricter check.
fn check_reads(
    options: &str,
    count: usize,
    bytes: usize,
    read_alone: fn(&mut RespConnection, &str),
) {
    for engine in ["--engine=lsm", "--engine=sled"] {
        let mut cluster = Cluster::prepare(1, &[&SMALL_NODE[..], &[engine]].concat());
        cluster.nodes[0].spec.wrapper = MEMORY_LIMIT_WRAPPER;
        cluster.nodes[0].start();
        cluster.wait_until_formed();
        let node = &cluster.nodes[0];
        run_expecting_success(node, &format!("keyspace create data {options}"));
        let mut client = connect(node, "data");
        let value = value_of_size(bytes);
        for key in 0..count {
            if options != RECORDS {
                store(&mut client, &format!("SET {key}"), &value);
                continue;
            }
            for (field, chunk) in value.chunks(1_000_000).enumerate() {
                store(&mut client, &format!("HSET {key} {field}"), chunk);
            }
        }
        let has_collections = options.contains("strong");
        if has_collections {
            (0..4).for_each(|field| store(&mut client, &format!("HSET hash {field}"), &value));
        }
        let keys = numbered_keys(count);
        read_alone(&mut client, &keys);
        thread::scope(|scope| {
            for _ in 0..24 {
                scope.spawn(|| {
                    send_reads(node, &keys);
                    send_grpc_reads(node, &keys, has_collections);
                });
            }
        });
        let peak = peak_memory_mib(node);
        println!("{engine} {options}, {count} values of {bytes} bytes: {peak} MiB");
        assert!(peak < MEMORY_MIB);
    }
}

fn send_grpc_reads(node: &NodeProcess, keys: &str, has_collections: bool) {
    let grpc = node.grpc_clients();
    let keyspace = || "data".to_owned();
    let keys = keys.split(' ').map(str::to_owned).collect();
    let get = v1::GetRequest { keyspace: keyspace(), key: "5".into(), ..Default::default() };
    let batch = v1::BatchGetRequest { keyspace: keyspace(), keys, ..Default::default() };
    let mut errors = Vec::new();
    errors.extend(grpc.block_on(grpc.kv().get(get)).err());
    errors.extend(grpc.block_on(grpc.kv().batch_get(batch)).err());
    if has_collections {
        let key = "hash".into();
        let list = v1::ListElementsRequest { keyspace: keyspace(), key, ..Default::default() };
        errors.extend(grpc.block_on(grpc.kv().list_elements(list)).err());
    }
    let rejections =
        [Code::ResourceExhausted, Code::Unavailable, Code::DeadlineExceeded, Code::OutOfRange];
    assert!(errors.iter().all(|error| rejections.contains(&error.code())), "{errors:?}");
}

/// Sends each kind of read. The node may reject them, but must respond.
fn send_reads(node: &NodeProcess, keys: &str) {
    let mut client = connect(node, "data");
    client.0.get_ref().set_read_timeout(Some(4 * WAIT_TIMEOUT)).expect("an open socket");
    let on_all_keys = ["MGET", "EXISTS", "WATCH"].map(|name| format!("{name} {keys}"));
    let others =
        ["GET 0", "STRLEN 1", "TTL 2", "HGETALL 3", "HGETALL hash", "SCAN 0"].map(str::to_owned);
    for command in on_all_keys.iter().chain(&others) {
        assert!(client.pipeline(command) != "closed", "{command}");
    }
    for path in ["/v1/kv/data/4", "/v1/kv/data"] {
        // A read may wait for memory for longer than the harness's HTTP client allows.
        let mut http = RespConnection::open(node.spec.client_address);
        http.0.get_ref().set_read_timeout(Some(4 * WAIT_TIMEOUT)).expect("an open socket");
        let request = format!("GET {path} HTTP/1.0\r\naccept: application/octet-stream\r\n\r\n");
        http.send(request.as_bytes());
        let mut response = Vec::new();
        http.0.read_to_end(&mut response).expect("a response");
        let status = String::from_utf8_lossy(&response["HTTP/1.0 ".len()..][..3]);
        assert!(matches!(&*status, "200" | "413" | "429" | "503" | "504"), "{path}: {status}");
    }
}
