//! Redis commands in a strong keyspace that is read-only, replaced or dropped.

use std::fs;

use coterie_test_support::harness::{Cluster, NodeProcess};

use super::RespConnection;
use super::blocking::block;
use crate::backups::run_expecting_success as run;

fn connect(node: &NodeProcess) -> RespConnection {
    RespConnection::open(node.spec.client_address)
}

#[test]
fn read_only_shard_rejects_only_the_writes_of_a_pipeline() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut redis = connect(node);
    assert_eq!(redis.pipeline("SET k v; RPUSH list a"), "OK; 1");
    run(node, "keyspace alter redis-0 --read-only");
    for write in [
        "INCR n",
        "HSET hash f v",
        "BLPOP list 0",
        "EVAL redis.call('del',KEYS[1]) 1 k",
        "PEXPIRE k 1",
    ] {
        let replies = redis.pipeline(&format!("GET k; {write}; LLEN list"));
        assert_eq!(replies, "v; READONLY; 1", "{write}");
    }
    assert_eq!(redis.pipeline("MULTI; DEL k; EXEC; DBSIZE"), "OK; QUEUED; READONLY; 2");

    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    run(node, &format!("backup create {} -k redis-0", destination.display()));
    run(node, "keyspace alter redis-0 --read-only=false");
    assert_eq!(redis.pipeline("DEL list; RPUSH list b c; SET k new"), "1; 2; OK");
    run(node, &format!("restore {} -k redis-0 --replace --yes", destination.display()));
    assert_eq!(redis.pipeline("GET k; LRANGE list 0 -1"), "v; [a]");
}

#[test]
fn collection_comes_whole_from_the_preferred_source() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut redis = connect(node);
    assert_eq!(redis.pipeline("HSET changed old 1; HSET deleted old 1"), "1; 1");
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    run(node, &format!("backup create {} -k redis-0", destination.display()));
    redis.pipeline("HSET changed new 1; HDEL changed old; RENAME deleted renamed");
    for (option, changed) in [("--missing", "[new]"), ("--overwrite", "[old]")] {
        run(node, &format!("restore {} -k redis-0 {option} --yes", destination.display()));
        let fields = redis.pipeline("HKEYS changed; HKEYS deleted; HKEYS renamed");
        assert_eq!(fields, format!("{changed}; [old]; [old]"), "{option}");
    }
}

#[test]
fn blocked_command_follows_a_swap_and_ends_with_a_drop() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let [first, second, third] = &cluster.nodes[..] else { unreachable!() };
    let mut producer = connect(first);
    assert_eq!(producer.pipeline("SET k v"), "OK");
    // At least one of the keys moves to another shard.
    let mut consumers = [block(second, "BLPOP a 0"), block(third, "BLPOP b 0")];
    run(first, "keyspace alter redis-0 --shards 8 --yes");
    assert_eq!(producer.pipeline("RPUSH a 1; RPUSH b 2"), "1; 1");
    assert_eq!(consumers.each_mut().map(|it| it.read_reply().summary()), ["[a 1]", "[b 2]"]);

    let mut consumer = block(second, "BLPOP a 0");
    run(first, "keyspace drop redis-0 --yes");
    assert_eq!(consumer.read_reply().summary(), "UNBLOCKED");
}

#[test]
fn watched_key_counts_as_changed_when_its_keyspace_returns_from_the_trash() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut watchers = [connect(node), connect(node)];
    assert_eq!(watchers[0].pipeline("SET k v; WATCH k"), "OK; OK");
    assert_eq!(watchers[1].pipeline("WATCH missing"), "OK");
    run(node, "keyspace alter redis-0 --shards 2 --yes");
    assert_eq!(connect(node).pipeline("SET k other; SET missing other"), "OK; OK");
    run(node, "keyspace undrop redis-0 --replace --yes");
    for watcher in &mut watchers {
        assert_eq!(watcher.pipeline("MULTI; GET k; EXEC"), "OK; QUEUED; nil");
        assert_eq!(watcher.pipeline("WATCH k; MULTI; GET k; EXEC"), "OK; OK; QUEUED; [v]");
    }
}
