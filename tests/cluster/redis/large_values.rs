//! Tests values of 8 MiB on nodes with the smallest memory limit (decision 0080).

use std::fs;
use std::io::{BufRead, Read};
use std::thread;

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};

use super::blocking::leader_of_database;
use super::databases::connect;
use super::{RespConnection, encode_command};
use crate::backups::run_expecting_success;
use crate::churn::metric;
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
#[ignore = "slow; run by cargo xtask extended"]
fn values_survive_a_leader_kill_a_snapshot_and_a_restore() {
    // Without an archive, a replica that misses a large entry is rebuilt from a snapshot.
    let flags = ["--max-raft-archive-size=0", "--max-raft-log-size=1MiB"];
    let mut cluster = Cluster::start_with(3, &[&SMALL_NODE[..], &flags[..]].concat());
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
                });
            }
        });
        // Read only now, because waiting writers take the memory before a rejected read is retried.
        thread::scope(|scope| {
            for (number, node) in cluster.nodes.iter().cycle().take(24).enumerate() {
                let mut client = connect(node, "0");
                scope.spawn(move || assert_returns(&mut client, &format!("GET {number}"), value));
            }
        });
        let peaks: Vec<u64> = cluster.nodes.iter().map(peak_memory_mib).collect();
        println!("{engine}: peak memory {peaks:?} MiB");
        assert!(peaks.iter().all(|peak| *peak < MEMORY_MIB));
    }
}
