//! Tests of the change feed and of watch snapshots, through the CLI, the Rust client and HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_client::{ChangeBatch, Client, ClientError, WatchEvent, WatchStream};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::json;

use super::watch::watch_over_http;
use super::{NAME, key_path, wait_until_serving};

const KEYS: usize = 8;

fn connect(node: &NodeProcess) -> Client {
    Client::builder().nodes([node.spec.client_address.to_string()]).connect().expect("a client")
}

async fn next_batch(stream: &mut WatchStream) -> Result<ChangeBatch, ClientError> {
    tokio::time::timeout(WAIT_TIMEOUT, stream.next()).await.expect("timed out waiting for a batch")
}

/// Reads events until `is_done` accepts all events so far.
async fn read_until(
    stream: &mut WatchStream,
    is_done: impl Fn(&[WatchEvent]) -> bool,
) -> Vec<WatchEvent> {
    let mut events = Vec::new();
    let read = async {
        while !is_done(&events) {
            events.extend(stream.next().await.expect("the watch must continue").events);
        }
    };
    let finished = tokio::time::timeout(WAIT_TIMEOUT, read).await;
    assert!(finished.is_ok(), "timed out after {events:?}");
    events
}

fn feed_bytes(node: &NodeProcess) -> u64 {
    let metrics = node.get("/metrics").text();
    let value = metrics.lines().find_map(|line| line.strip_prefix("coterie_feed_bytes "));
    value.and_then(|value| value.parse().ok()).expect("the gauge")
}

#[test]
fn watch_resumes_after_whole_cluster_is_killed_and_is_lost_beyond_the_retention() {
    let mut cluster = Cluster::start_with(3, &["--partitions", "4", "--max-memtable-age", "1s"]);
    let create = ["keyspace", "create", NAME, "--feed-retention", "1h", "--mode", "strong"];
    let (code, output, error) = run_coterie_cli(&cluster.nodes[0], &create);
    assert!(code == 0 && output.contains("change feed of 1h or 1GiB"), "{output} {error}");
    cluster.nodes.iter().for_each(wait_until_serving);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _guard = runtime.enter();

    // Start with a snapshot of one key, and keep the token that follows it.
    let keyspace = connect(&cluster.nodes[0]).keyspace(NAME);
    let token = runtime.block_on(async {
        keyspace.put("old", "0").await.expect("written");
        let mut stream = keyspace.watch().snapshot().await.expect("a watch");
        let events = read_until(&mut stream, |events| !events.is_empty()).await;
        assert!(matches!(&events[..], [old] if old.key == "old" && old.is_snapshot), "{events:?}");
        while !next_batch(&mut stream).await.expect("a batch").completes_snapshot {}
        stream.token().to_owned()
    });

    // Make changes that no consumer sees before the restart.
    let mut expected: BTreeMap<String, Vec<Option<Bytes>>> = BTreeMap::new();
    runtime.block_on(async {
        for number in 0..3 * KEYS {
            let key = format!("k{}", number % KEYS);
            keyspace.put(&key, number.to_string()).await.expect("written");
            expected.entry(key).or_default().push(Some(number.to_string().into()));
        }
        keyspace.delete("old").await.expect("deleted");
        expected.insert("old".to_owned(), vec![None]);
        keyspace.put("brief", "v").ttl(Duration::from_secs(1)).await.expect("written");
        expected.insert("brief".to_owned(), vec![Some("v".into()), None]);
    });
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    cluster.nodes.iter().for_each(wait_until_serving);

    let client = connect(&cluster.nodes[1]);
    let count: usize = expected.values().map(Vec::len).sum();
    let events = runtime.block_on(async {
        let watch = client.keyspace(NAME).watch().snapshot().resume_from(token.clone());
        read_until(&mut watch.await.expect("a watch"), |events| events.len() >= count).await
    });
    let mut received: BTreeMap<String, Vec<Option<Bytes>>> = BTreeMap::new();
    for event in events {
        let is_expiry = event.key == "brief" && event.value.is_none();
        assert!(event.is_expired == is_expiry && !event.is_snapshot, "{event:?}");
        received.entry(event.key).or_default().push(event.value);
    }
    assert_eq!(received, expected);
    let read = cluster.nodes[2].get(&key_path("brief")).expect_status(404);
    assert_eq!(read.json().get("expires_at_ms"), None);
    check_snapshot_of_one_key_over_http(&cluster.nodes[2]);
    runtime.block_on(async {
        let keyspace = client.keyspace(NAME);
        let mut stream = keyspace.watch().prefix(b"\xff").await.expect("a watch");
        keyspace.put(b"\xff\x00", "v").await.expect("written");
        let events = read_until(&mut stream, |events| !events.is_empty()).await;
        assert_eq!(events[0].key_bytes[..], *b"\xff\x00");
    });

    // Shorten the retention, and restart the nodes again to empty their history in memory.
    for node in &cluster.nodes {
        wait_for("the feed is measured", WAIT_TIMEOUT, || {
            Some(feed_bytes(node)).filter(|bytes| *bytes > 0).ok_or("0 bytes")
        });
    }
    let admin = client.admin();
    let altered = runtime.block_on(admin.set_feed(NAME, Duration::from_millis(1), 1));
    assert_eq!(altered.expect("altered").feed_retention_ms, Some(1));
    for node in &cluster.nodes {
        wait_until("the feed is trimmed", WAIT_TIMEOUT, || match feed_bytes(node) {
            0 => Ok(()),
            bytes => Err(bytes),
        });
    }
    for node in &mut cluster.nodes {
        node.terminate();
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let (code, _, error) =
        run_coterie_cli(&cluster.nodes[0], &["watch", "-k", NAME, "--from", &token]);
    assert!(code == 1 && error.contains("no longer retained"), "{code} {error}");
}

fn check_snapshot_of_one_key_over_http(node: &NodeProcess) {
    node.put(&key_path("k10"), "has k1 as a prefix").expect_status(200);
    let lines = watch_over_http(node, &key_path("k1?watch=true&snapshot=true"));
    let mut lines = lines.filter(|line| line["type"] != "progress");
    let [created, changes, complete] = [(); 3].map(|()| lines.next().expect("a line"));
    assert_eq!(created["type"], "created");
    let version = &node.get(&key_path("k1")).json()["version"];
    let time_ms = changes["events"][0]["time_ms"].as_u64().expect("a time");
    let event = json!({
        "event": "put", "key": "k1", "value": "17", "version": version, "time_ms": time_ms,
        "snapshot": true,
    });
    assert_eq!(changes["events"], json!([event]));
    assert_eq!(complete["type"], "snapshot_complete");
}
