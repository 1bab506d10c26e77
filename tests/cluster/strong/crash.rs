//! Tests that writes continue after a leader is killed, and that no acknowledged write is lost or
//! applied twice.

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};

use crate::strong::{key_path, start_cluster_with_strong_keyspace, wait_until_serving};

/// The number of keys to write, which is enough to cover several shards.
const KEYS: usize = 8;
const RAW_CONTENT_TYPE: (&str, &str) = ("content-type", "application/octet-stream");

/// Appends the number `sequence` to a key, retrying until it succeeds. Every attempt carries the
/// same session and sequence number, so the append is applied exactly once.
fn append_until_acknowledged(node: &NodeProcess, key: usize, sequence: u64) {
    let path = format!("{}?op=append&timeout=1s", key_path(&format!("key-{key}")));
    let session = format!("{:016x}@1/{sequence}/{}", key + 1, sequence - 1);
    let headers = [RAW_CONTENT_TYPE, ("coterie-session", session.as_str())];
    let suffix = format!("{sequence},");
    wait_until(&format!("{sequence} is appended to key {key}"), WAIT_TIMEOUT, || {
        let reply = node.try_http_request("POST", &path, &headers, suffix.as_bytes());
        let reply = reply.map_err(|error| error.to_string())?;
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}

fn read_value(node: &NodeProcess, key: usize) -> String {
    wait_for("the key is read", WAIT_TIMEOUT, || {
        let reply = node.get(&key_path(&format!("key-{key}")));
        let value =
            (reply.status == 200).then(|| reply.json()["value"].as_str().map(str::to_owned));
        value.flatten().ok_or_else(|| reply.text())
    })
}

/// Returns the index of the node that leads the key's shard.
fn leader_index_for_key(cluster: &Cluster, key: usize) -> usize {
    let response = cluster.nodes[0].get(&key_path(&format!("key-{key}")));
    let leader = response.header("coterie-leader").to_owned();
    let leads = |node: &NodeProcess| node.spec.client_address.to_string() == leader;
    cluster
        .nodes
        .iter()
        .position(leads)
        .unwrap_or_else(|| panic!("unknown leader {leader:?} for key {key}"))
}

#[test]
fn writes_continue_after_leader_is_killed() {
    let mut cluster = start_cluster_with_strong_keyspace();
    for key in 0..KEYS {
        append_until_acknowledged(&cluster.nodes[key % 3], key, 1);
    }
    let victim = leader_index_for_key(&cluster, 0);
    cluster.nodes[victim].kill();
    let survivors = [(victim + 1) % 3, (victim + 2) % 3];
    for key in 0..KEYS {
        append_until_acknowledged(&cluster.nodes[survivors[key % 2]], key, 2);
    }
    for key in 0..KEYS {
        assert_eq!(read_value(&cluster.nodes[survivors[0]], key), "1,2,", "key {key}");
    }
    cluster.nodes[victim].start();
    cluster.wait_until_formed();
    wait_until_serving(&cluster.nodes[victim]);
    for key in 0..KEYS {
        append_until_acknowledged(&cluster.nodes[victim], key, 3);
        assert_eq!(read_value(&cluster.nodes[survivors[1]], key), "1,2,3,", "key {key}");
    }
}
