//! The times of watch events, and watches that start in the past, through every interface.

use std::time::Duration;

use coterie_client::ClientError;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};
use tokio::runtime::Runtime;

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::expiry::unix_time_ms;
use crate::quorum_feed::connect;
use crate::strong::watch::{WatchProcess, watch_over_http};

const SINCE: Duration = Duration::from_mins(20);

#[test]
fn watch_starts_in_the_change_feed_or_reports_that_it_is_too_short() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let runtime = Runtime::new().expect("a runtime");
    let _guard = runtime.enter();
    for mode in ["quorum", "strong"] {
        let create = format!("keyspace create {mode} --mode {mode} --feed-retention 1h");
        run_expecting_success(node, &create);
        wait_until_served(&cluster, mode);
        let keyspace = connect(node, mode);
        let event = runtime.block_on(async {
            keyspace.put("k", "v").await.expect("written");
            let mut stream = keyspace.watch().since(SINCE).await.expect("a watch");
            loop {
                if let Some(event) = stream.next().await.expect("a batch").events.pop() {
                    break event;
                }
            }
        });
        assert_eq!(event.key, "k");
        check_http_and_cli(&cluster.nodes[1], mode, event.time_ms);
    }
    run_expecting_failure(node, "watch -k default --since 20m", "has no change feed");
    run_expecting_failure(node, "watch -k strong --since 20m --snapshot", "--snapshot");
    node.get("/v1/kv/strong?watch=true&since=20m&snapshot=true").expect_status(400);
    node.get("/v1/kv/strong?watch=true&since=yesterday").expect_status(400);

    // The copy has the data of the keyspace, but not its changes.
    run_expecting_success(node, "keyspace alter strong --shards 2 --yes");
    wait_until_served(&cluster, "strong");
    run_expecting_failure(node, "watch -k strong --since 20m", "does not reach back");
    let keyspace = connect(node, "strong");
    let lost = runtime.block_on(async { keyspace.watch().since(SINCE).await?.next().await });
    assert!(matches!(lost, Err(ClientError::WatchLost { .. })), "{lost:?}");

    // It has all later changes, although neither shard has made one before them.
    let start_ms = unix_time_ms();
    wait_until("the start is in the past", WAIT_TIMEOUT, || {
        if unix_time_ms() > start_ms + 2000 { Ok(()) } else { Err(start_ms) }
    });
    let batch = runtime.block_on(async {
        keyspace.put("later", "v").await?;
        let since = Duration::from_millis(unix_time_ms() - start_ms - 1000);
        keyspace.watch().since(since).await?.next().await
    });
    assert_eq!(batch.expect("a batch").events[0].key, "later");
}

/// The keyspace that returns has a change from before the start, but lacks those of its replacement.
#[test]
fn watch_does_not_start_before_its_keyspace_replaced_another() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let now = || Duration::from_millis(unix_time_ms());
    run_expecting_success(node, "keyspace create users --feed-retention 1h");
    run_expecting_success(node, "put k old -k users");
    let start = now() + Duration::from_secs(1);
    run_expecting_success(node, "keyspace drop users --yes");
    run_expecting_success(node, "keyspace create users --feed-retention 1h");
    wait_until("the start is well in the past", WAIT_TIMEOUT, || {
        if now() > start + Duration::from_secs(4) { Ok(()) } else { Err(now()) }
    });
    run_expecting_success(node, "put missed new -k users");
    run_expecting_success(node, "keyspace undrop users --replace --yes");
    let since = (now() - start).as_millis();
    let mut lines = watch_over_http(node, &format!("/v1/kv/users?watch=true&since={since}"));
    assert_eq!(lines.nth(1).expect("a line")["type"], "lost");
}

fn wait_until_served(cluster: &Cluster, keyspace: &str) {
    for node in &cluster.nodes {
        wait_until("every node serves the keyspace", WAIT_TIMEOUT, || {
            let listed = node.get(&format!("/v1/kv/{keyspace}"));
            if listed.status == 200 { Ok(()) } else { Err(listed.text()) }
        });
    }
}

/// Checks that both report the only change in `keyspace`, which was made at `time_ms`.
fn check_http_and_cli(node: &NodeProcess, keyspace: &str, time_ms: u64) {
    let mut lines = watch_over_http(node, &format!("/v1/kv/{keyspace}/k?watch=true&since=20m"));
    let start_time_ms = lines.next().expect("a line")["start_time_ms"].as_u64().expect("a time");
    let offset = Duration::from_millis(time_ms - start_time_ms);
    assert!(offset.abs_diff(SINCE) < SINCE / 2, "{offset:?}");
    let changes = lines.find(|line| line["events"][0].is_object()).expect("a change");
    assert_eq!(changes["events"][0]["time_ms"], time_ms);

    let mut watch = WatchProcess::spawn(node, &["-k", keyspace, "--since", "20m", "--json"]);
    assert_eq!(watch.next_event()["event"], "created");
    assert_eq!(watch.next_event()["time_ms"], time_ms);
}
