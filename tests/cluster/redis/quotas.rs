//! Storage quotas and eviction. `admission.rs` also crosses a full quota with every request.

use std::ops::{Range, RangeBounds};

use coterie_proto::v1;
use coterie_proto::v1::watch_response::Kind;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};

use super::RespConnection;
use super::databases::connect;
use crate::backups::{run_expecting_failure, run_expecting_success as run};

const FLAGS: [&str; 2] = ["--partitions=4", "--request-timeout=20s"];

/// The usage of a key that [`fill`] sets.
const KEY_BYTES: u64 = 1000;

/// Pipelines a command for each of the keys `k0000`, `k0001` and so on, and checks the replies.
#[track_caller]
fn fill(client: &mut RespConnection, command: &str, keys: Range<u32>, reply: &str) {
    let value = "v".repeat(KEY_BYTES as usize - "k0000".len() - 64);
    let commands: Vec<_> = keys.map(|number| format!("{command} k{number:04} {value}")).collect();
    assert_eq!(client.pipeline(&commands.join("; ")), vec![reply; commands.len()].join("; "));
}

#[track_caller]
fn wait_for_usage(node: &NodeProcess, name: &str, expected: impl RangeBounds<u64>) {
    wait_until(&format!("{name} has the expected usage"), WAIT_TIMEOUT, || {
        let list = node.get("/v1/admin/keyspaces").json();
        let keyspace =
            list["keyspaces"].as_array().into_iter().flatten().find(|it| it["name"] == name);
        let used = keyspace.and_then(|keyspace| keyspace["quota_used_bytes"].as_u64());
        if used.is_some_and(|used| expected.contains(&used)) { Ok(()) } else { Err(used) }
    });
}

#[track_caller]
fn wait_for_reply(client: &mut RespConnection, command: &str, expected: &str) {
    wait_until(&format!("{command} returns {expected}"), WAIT_TIMEOUT, || {
        let reply = client.pipeline(command);
        if reply.contains(expected) { Ok(()) } else { Err(reply) }
    });
}

#[test]
fn celery_result_is_stored_at_the_quota() {
    let cluster = Cluster::start_with(1, &FLAGS);
    let node = &cluster.nodes[0];
    let mut client = connect(node, "0");
    fill(&mut client, "SET", 0..3, "OK");
    run(node, "keyspace alter redis-0 --quota 1KiB");
    wait_for_reply(&mut client, "RPUSH jobs a", "OOM");
    let reply = client.pipeline("MULTI; SETEX result 600 done; PUBLISH result done; EXEC");
    assert_eq!(client.pipeline("GET result"), "done", "{reply}");
    let reply = client.pipeline("MULTI; SETEX a 600 v; SETEX b 600 v; EXEC");
    assert!(reply.contains("OOM"), "{reply}");
    let reply = client.pipeline("EVAL redis.call('setex',KEYS[1],600,'v') 1 cached");
    assert!(reply.contains("OOM"), "{reply}");
}

#[test]
fn cache_evicts_keys_and_leaves_the_queue_alone() {
    const QUOTA: u64 = 200 * KEY_BYTES;
    let cluster = Cluster::start_with(1, &FLAGS);
    let node = &cluster.nodes[0];
    let mut cache = connect(node, "0");
    let mut queue = connect(node, "1");
    assert_eq!(cache.pipeline("SET cold 1; SET hot 1"), "OK; OK");
    assert_eq!(queue.pipeline("RPUSH jobs a"), "1");
    run(node, &format!("keyspace alter redis-0 --quota {QUOTA} --quota-policy evict"));
    let settings = "CONFIG GET maxmemory*";
    assert_eq!(cache.pipeline(settings), "[maxmemory 200000 maxmemory-policy allkeys-lru]");
    assert_eq!(queue.pipeline(settings), "[maxmemory 0 maxmemory-policy noeviction]");
    let grpc = node.grpc_clients();
    let request = v1::WatchRequest {
        keyspace: "redis-0".to_owned(),
        selection: Some(v1::watch_request::Selection::Key("cold".to_owned())),
        ..Default::default()
    };
    let watch = wait_for("the watch starts", WAIT_TIMEOUT, || {
        grpc.block_on(grpc.kv().watch(request.clone()))
    });
    let mut watch = watch.into_inner();
    grpc.block_on(watch.message()).expect("the watch is created");

    for start in (0..400).step_by(20) {
        fill(&mut cache, "SET", start..start + 20, "OK");
        assert_eq!(cache.pipeline("GET hot"), "1");
    }
    // A burst of collections, whose size is in their elements.
    fill(&mut cache, "SADD", 400..1200, "1");
    wait_for_usage(node, "redis-0", QUOTA * 3 / 4..=QUOTA);
    wait_until("INFO counts all evicted keys", WAIT_TIMEOUT, || {
        let keys: u64 = cache.pipeline("DBSIZE").parse().expect("a count");
        let is_counted =
            cache.pipeline("INFO stats").contains(&format!("evicted_keys:{}\\r", 1202 - keys));
        if is_counted && (120..200).contains(&keys) { Ok(()) } else { Err(keys) }
    });
    assert_eq!(queue.pipeline("RPUSH jobs b; LPOP jobs"), "2; a");
    assert!(!node.get("/v1/admin/status").text().contains("storage quota"));

    assert_eq!(cache.pipeline("GET cold"), "nil");
    wait_until("the watch reports the eviction", WAIT_TIMEOUT, || {
        match grpc.block_on(watch.message()).expect("no error").expect("a message").kind {
            Some(Kind::Changes(changes)) if changes.events.iter().any(|it| it.data.is_none()) => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn usage_follows_live_data_across_a_failover_and_a_restart() {
    let mut cluster = Cluster::start_with(3, &FLAGS);
    let names = ["default", "strong"];
    let node = &cluster.nodes[0];
    run(node, "keyspace create strong --mode strong --shards 4");
    for name in names {
        // Overwritten values do not count.
        fill(&mut connect(node, name), "SET", 0..20, "OK");
        fill(&mut connect(node, name), "SET", 0..20, "OK");
        run(node, &format!("keyspace alter {name} --quota {}", 15 * KEY_BYTES));
    }
    for name in names {
        for node in &cluster.nodes {
            wait_for_usage(node, name, 20 * KEY_BYTES..=20 * KEY_BYTES);
        }
        let error = node.put(&format!("/v1/kv/{name}/new"), "v").expect_status(507).json();
        assert_eq!([&error["code"], &error["outcome"]], ["quota_exceeded", "failed"]);
    }
    assert!(run(node, "keyspace list strong").contains(" used)"));
    let metrics = node.get("/metrics").text();
    assert!(metrics.contains(r#"coterie_condition{condition="quota",member=""} 1"#));
    assert!(metrics.contains(r#"coterie_keyspace_quota_used_bytes{keyspace="default"} 20000"#));

    cluster.nodes[0].kill();
    for name in names {
        let mut client = connect(&cluster.nodes[1], name);
        wait_for_reply(&mut client, "SET new v", "OOM");
        for number in 0..5 {
            assert_eq!(
                client.pipeline(&format!("DEL k000{number}; PEXPIRE k001{number} 1")),
                "1; 1"
            );
        }
    }
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    for name in names {
        for node in &cluster.nodes {
            wait_for_usage(node, name, 10 * KEY_BYTES..=10 * KEY_BYTES);
        }
        wait_for_reply(&mut connect(&cluster.nodes[0], name), "SET new v", "OK");
    }
}

#[test]
fn restore_keeps_the_quota_and_all_data_above_it() {
    let cluster = Cluster::start_with(1, &FLAGS);
    let node = &cluster.nodes[0];
    run(node, "keyspace create jobs --mode strong --shards 1");
    let mut client = connect(node, "jobs");
    fill(&mut client, "SET", 0..10, "OK");
    fill(&mut client, "RPUSH", 10..20, "1");
    run(node, "keyspace alter jobs --quota 1KiB");
    let destination = cluster.root.path().join("backups");
    std::fs::create_dir(&destination).expect("a directory");
    let path = destination.display();
    run(node, &format!("backup create {path}"));

    let restore = format!("restore {path} -k jobs");
    run(node, &format!("{restore} --overwrite"));
    run(node, &format!("{restore} --into copy"));
    let mut client = connect(node, "copy");
    assert_eq!(client.pipeline("DBSIZE; SET new v; FLUSHDB"), "20; OOM; OK");
    wait_for_reply(&mut client, "SET new v", "OK");

    run(node, "keyspace alter copy --quota-policy evict");
    run_expecting_failure(
        node,
        &format!("{restore} --into copy --overwrite"),
        "evict restored keys",
    );
    run_expecting_failure(node, "keyspace alter default --quota-policy evict", "only strong");
}

#[test]
fn cache_keeps_no_tombstones_for_the_next_backup() {
    let cluster = Cluster::start_with(1, &[FLAGS[0], FLAGS[1], "--tombstone-retention=1s"]);
    let node = &cluster.nodes[0];
    run(node, "keyspace create cache --mode strong --shards 1 --quota 1MiB --quota-policy evict");
    let mut client = connect(node, "cache");
    assert_eq!(client.pipeline("SET key v"), "OK");
    let destination = cluster.root.path().join("backups");
    std::fs::create_dir(&destination).expect("a directory");
    run(node, &format!("backup create {} -k cache", destination.display()));

    assert_eq!(client.pipeline("DEL key"), "1");
    wait_until("the tombstone is removed", WAIT_TIMEOUT, || {
        let receipt = node.get("/v1/kv/cache/key").json();
        let is_removed = receipt["code"] == "not_found" && receipt["version"].is_null();
        if is_removed { Ok(()) } else { Err(receipt.to_string()) }
    });
}
