//! Tests of when a put keeps its stamp, and when it gets a new one.

use std::sync::Arc;
use std::time::Duration;

use coterie_proto::v1;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tonic::Code;

use super::fake::{FakeCluster, ScriptedBehavior, status_with_trailers};
use super::{client_with_timeout, connect_client, unknown_outcome_status};
use crate::{Client, Outcome};

fn cluster_with_stamps(nodes: usize) -> FakeCluster {
    let cluster = FakeCluster::start(nodes);
    cluster.offer_stamps();
    cluster
}

fn superseded() -> ScriptedBehavior {
    ScriptedBehavior::Reject(status_with_trailers(
        Code::FailedPrecondition,
        "superseded",
        "unknown",
    ))
}

fn invalid() -> ScriptedBehavior {
    let status = status_with_trailers(Code::FailedPrecondition, "invalid_stamp", "not-attempted");
    ScriptedBehavior::Reject(status)
}

fn lost() -> ScriptedBehavior {
    ScriptedBehavior::ExecuteAndFail(unknown_outcome_status())
}

/// Returns a client that sends each call to node 0 first.
fn strict_client(cluster: &FakeCluster) -> Client {
    let nodes = [cluster.address(0), cluster.address(1)];
    Client::builder().nodes(nodes).strict().connect().expect("valid addresses")
}

#[tokio::test]
async fn retries_keep_the_stamp_and_only_the_first_write_is_prepared() {
    let cluster = cluster_with_stamps(1);
    cluster.script_behaviors(0, [lost(), invalid(), lost()]);
    let keyspace = connect_client(&cluster).keyspace("default");
    keyspace.put("k", "1").await.expect("the fourth attempt succeeds");
    keyspace.put("other", "2").await.expect("the node is healthy");
    let stamps = cluster.received_stamps();
    assert_eq!(stamps[..4], [stamps[0]; 4]);
    assert!(matches!(stamps[..], [v1::Stamp { fetched: true, .. }, _, _, _, own] if !own.fetched));
}

#[tokio::test]
async fn rejected_stamp_is_replaced() {
    for rejection in [superseded(), invalid()] {
        let cluster = cluster_with_stamps(1);
        cluster.script_behaviors(0, [rejection]);
        connect_client(&cluster).keyspace("default").put("k", "1").await.expect("a new stamp");
        let stamps = cluster.received_stamps();
        assert!(matches!(stamps[..], [first, second] if first != second && second.fetched));
    }
}

#[tokio::test]
async fn invalid_stamps_are_replaced_while_the_call_has_time() {
    let cluster = cluster_with_stamps(1);
    cluster.script_behaviors(0, [(); 6].map(|()| invalid()));
    let keyspace = client_with_timeout(&cluster, Duration::from_secs(3600)).keyspace("default");
    keyspace.put("k", "1").await.expect("the seventh stamp is accepted");
    assert_eq!(cluster.received_stamps().len(), 7);

    cluster.script_behaviors(0, [(); 100].map(|()| invalid()));
    let put = keyspace.put("k", "2").timeout(Duration::from_millis(200));
    put.await.expect_err("the backoff uses up the time");
}

#[tokio::test]
async fn stamp_of_a_lost_attempt_is_not_replaced_and_bounds_the_next_write() {
    let cluster = cluster_with_stamps(1);
    cluster.script_behaviors(0, [lost(), superseded()]);
    let keyspace = connect_client(&cluster).keyspace("default");
    let error = keyspace.put("k", "1").await.expect_err("the first attempt may have been read");
    assert_eq!(error.outcome(), Outcome::Unknown);
    keyspace.put("k", "2").await.expect("the node is healthy");
    let stamps = cluster.received_stamps();
    assert!(matches!(stamps[..], [a, b, next] if a == b && next.timestamp > a.timestamp));
}

#[tokio::test]
async fn idempotent_write_takes_a_higher_stamp_after_a_lost_attempt() {
    for rejection in [superseded(), invalid()] {
        let cluster = cluster_with_stamps(1);
        cluster.script_behaviors(0, [lost(), rejection]);
        let keyspace = connect_client(&cluster).keyspace("default");
        keyspace.put("k", "1").idempotent(true).await.expect("the write may be repeated");
        let stamps = cluster.received_stamps();
        assert!(matches!(stamps[..], [a, b, next] if a == b && next.timestamp > a.timestamp));
    }
}

#[tokio::test]
async fn large_write_is_always_prepared() {
    let cluster = cluster_with_stamps(1);
    let keyspace = connect_client(&cluster).keyspace("default");
    keyspace.put("first", "1").await.expect("written");
    keyspace.put("large", vec![0; 200_000]).await.expect("written");
    keyspace.put("small", "1").await.expect("written");
    let are_fetched: Vec<bool> = cluster.received_stamps().iter().map(|it| it.fetched).collect();
    assert_eq!(are_fetched, [true, true, false]);
}

#[tokio::test]
async fn stamp_of_a_cancelled_call_bounds_the_next_write() {
    let cluster = cluster_with_stamps(1);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    let keyspace = client_with_timeout(&cluster, Duration::from_secs(3600)).keyspace("default");
    let writing = tokio::spawn(keyspace.put("k", "1").into_future());
    while cluster.received_stamps().is_empty() {
        yield_now().await;
    }
    // The next write starts before the task has noticed its cancellation.
    writing.abort();
    keyspace.put("k", "2").await.expect("the node is healthy");
    writing.await.expect_err("the task was aborted");
    let stamps = cluster.received_stamps();
    assert!(matches!(stamps[..], [first, next] if next.timestamp > first.timestamp));
}

#[tokio::test]
async fn strict_client_hedges_a_put() {
    let cluster = cluster_with_stamps(2);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    strict_client(&cluster).keyspace("default").put("k", "1").await.expect("node 1 responds");
    assert!(matches!(cluster.received_stamps()[..], [first, hedge] if first == hedge));
}

#[tokio::test]
async fn idempotent_write_does_not_wait_for_the_first_attempt_after_a_superseded_hedge() {
    let cluster = cluster_with_stamps(2);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    cluster.script_behaviors(1, [superseded()]);
    let put = strict_client(&cluster).keyspace("default").put("k", "1").idempotent(true);
    let put = put.timeout(Duration::from_secs(3600)).into_future();
    let written = tokio::time::timeout(Duration::from_secs(60), put).await;
    written.expect("the first attempt is abandoned").expect("a new stamp");
    let stamps = cluster.received_stamps();
    assert!(matches!(stamps[..], [a, b, next, ..] if a == b && next.timestamp > a.timestamp));
}

#[tokio::test]
async fn superseded_hedge_waits_for_the_first_attempt() {
    let cluster = cluster_with_stamps(2);
    let resume = Arc::new(Notify::new());
    cluster.script_behaviors(0, [ScriptedBehavior::ExecuteWhenNotified(resume.clone())]);
    cluster.script_behaviors(1, [superseded()]);
    let keyspace = strict_client(&cluster).keyspace("default");
    let writing = tokio::spawn(keyspace.put("k", "1").into_future());
    while cluster.received_stamps().len() < 2 {
        yield_now().await;
    }
    // The rejection has usually arrived by the end of this read.
    let node = Client::builder().nodes([cluster.address(1)]).strict().connect();
    node.expect("an address").keyspace("default").get("k").await.expect("node 1 responds");
    resume.notify_one();
    writing.await.expect("no panic").expect("the first attempt succeeds");
    assert!(matches!(cluster.received_stamps()[..], [first, hedge] if first == hedge));
}
