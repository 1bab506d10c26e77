//! Tests of requests that become overdue.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::client_with_timeout;
use super::fake::{FakeCluster, ScriptedBehavior};
use crate::Outcome;
use crate::clock::now;

/// A call timeout that is so long that no attempt times out during a test.
const CALL_TIMEOUT: Duration = Duration::from_secs(3600);
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn request_count(cluster: &FakeCluster, node: usize) -> usize {
    cluster.contacted_nodes().into_iter().filter(|contacted| *contacted == node).count()
}

#[tokio::test]
async fn overdue_read_is_hedged_and_its_node_is_used_again_after_a_probe() {
    let cluster = FakeCluster::start(2);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    let keyspace = client_with_timeout(&cluster, CALL_TIMEOUT).keyspace("default");
    let reads = async {
        while request_count(&cluster, 0) < 2 {
            assert_eq!(keyspace.get("k").await, Ok(None));
            yield_now().await;
        }
    };
    timeout(TEST_TIMEOUT, reads).await.expect("no read waits for the hanging node");
}

#[tokio::test]
async fn overdue_idempotent_write_fails_over() {
    let cluster = FakeCluster::start(2);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    let keyspace = client_with_timeout(&cluster, CALL_TIMEOUT).keyspace("default");
    let writes = async {
        while request_count(&cluster, 0) == 0 {
            keyspace.put("k", "x").idempotent(true).await.expect("a response from node 1");
        }
    };
    timeout(TEST_TIMEOUT, writes).await.expect("no write waits for the hanging node");
}

#[tokio::test]
async fn write_waits_for_its_hedge_until_that_is_overdue_too() {
    let cluster = FakeCluster::start(2);
    let resume = Arc::new(Notify::new());
    // Node 0 reports that it offers no stamps, so the write goes to node 1 first.
    cluster.script_behaviors(1, [ScriptedBehavior::ExecuteWhenNotified(resume.clone())]);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    let keyspace = client_with_timeout(&cluster, CALL_TIMEOUT).keyspace("default");
    let writing = tokio::spawn(keyspace.put("k", "x").idempotent(true).into_future());
    let scenario = async {
        while cluster.contacted_nodes().len() < 2 {
            yield_now().await;
        }
        let resumed_at = now();
        resume.notify_one();
        writing.await.expect("no panic").expect("a response from node 1");
        resumed_at.elapsed()
    };
    let waited = timeout(TEST_TIMEOUT, scenario).await.expect("the wait for the hedge is bounded");
    // The threshold starts at one second. The preparation lowers it by a sixteenth at most.
    assert!(waited >= Duration::from_millis(937), "{waited:?}");
}

#[tokio::test]
async fn overdue_write_is_not_repeated_unless_idempotent() {
    let cluster = FakeCluster::start(2);
    (0..2).for_each(|node| cluster.script_behaviors(node, [ScriptedBehavior::ExecuteAndHang]));
    // The write is overdue after one second.
    let keyspace = client_with_timeout(&cluster, Duration::from_secs(2)).keyspace("default");
    let error = keyspace.put("k", "x").await.expect_err("no response");
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(cluster.contacted_nodes().len(), 1);
}
