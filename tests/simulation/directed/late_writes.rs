//! Writes without a stamp, a session or an idempotency key that wait while their coordinator hangs.
//!
//! The invariant is that such a write never overwrites one that its caller made after giving up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_node::service::Node;
use coterie_node::service::requests::with_arrival_time;

use crate::cluster::SimCluster;
use crate::directed::abandonment::{HANG_TIME, LONG_HANG_TIME};
use crate::directed::failover::{options, session_options, start_cluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::requests::{NodeClient, Receipt, RequestError, RequestOptions};
use crate::run::run_in_virtual_time;

const HUNG: usize = 0;
const HEALTHY: usize = 1;

/// Long enough for a node to finish its recovery from a hang.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("node is running").node
}

fn quorum_options(timeout: Duration) -> RequestOptions {
    RequestOptions { timeout: Some(timeout), ..RequestOptions::default() }
}

async fn put(
    cluster: &SimCluster,
    machine: usize,
    value: &'static str,
    options: &RequestOptions,
) -> Result<Receipt, RequestError> {
    node_on(cluster, machine).put(Key::from("k"), Bytes::from(value), options.clone()).await
}

/// Hangs a node for `duration`, and writes "later" through another one meanwhile. None of the hung
/// node's tasks has resumed when this returns, so the caller's request is the first thing to run.
async fn overwrite_during_hang(cluster: &SimCluster, duration: Duration, options: &RequestOptions) {
    cluster.set_paused(HUNG, true);
    let options = RequestOptions { timeout: Some(LONG_HANG_TIME), ..options.clone() };
    let write = put(cluster, HEALTHY, "later", &options);
    let (written, ()) = tokio::join!(write, cluster.scheduler.sleep(duration));
    written.expect("two of three nodes are healthy");
    cluster.set_paused(HUNG, false);
}

/// Returns whether the key is still "later" after the recovery, and checks that the node then
/// accepts writes.
async fn later_write_survives(cluster: &SimCluster, options: &RequestOptions) -> bool {
    cluster.scheduler.sleep(RECOVERY_TIME).await;
    let read = node_on(cluster, HEALTHY).get(Key::from("k"), options.clone()).await;
    let value = read.expect("all nodes are healthy").value;
    put(cluster, HUNG, "new", options).await.expect("the node has recovered");
    cluster.shut_down();
    value == Some(Bytes::from("later"))
}

fn was_rejected(result: Result<Receipt, RequestError>) -> bool {
    matches!(result, Err(RequestError::NotServing { .. }))
}

#[test]
fn write_is_rejected_if_its_caller_may_have_given_up_during_a_hang() {
    let cases = [
        (LONG_HANG_TIME, RequestOptions::default()),
        (LONG_HANG_TIME, options()),
        (HANG_TIME, quorum_options(HANG_TIME / 2)),
    ];
    for (duration, options) in cases {
        assert_detects_planted_bug(PlantedBug::HangIgnored, async || {
            let cluster = start_cluster(1, 3, 1).await;
            overwrite_during_hang(&cluster, duration, &options).await;
            let first = put(&cluster, HUNG, "abandoned", &options).await;
            // The node finds this one only after it has reconnected to its peers.
            cluster.scheduler.sleep(Duration::from_millis(500)).await;
            let second = put(&cluster, HUNG, "abandoned", &options).await;
            let were_rejected = was_rejected(first) && was_rejected(second);
            later_write_survives(&cluster, &options).await && were_rejected
        });
    }
}

#[test]
fn write_that_was_read_before_a_hang_is_rejected_even_after_the_recovery() {
    assert_detects_planted_bug(PlantedBug::HangIgnored, async || {
        let cluster = start_cluster(1, 3, 1).await;
        let timeout = 3 * LONG_HANG_TIME;
        let options = quorum_options(timeout);
        let arrived_at = node_on(&cluster, HUNG).local.env.now();
        overwrite_during_hang(&cluster, LONG_HANG_TIME, &options).await;
        cluster.scheduler.sleep(RECOVERY_TIME).await;
        let write = put(&cluster, HUNG, "abandoned", &options);
        let result = with_arrival_time(arrived_at, timeout, write).await;
        later_write_survives(&cluster, &options).await && was_rejected(result)
    });
}

#[test]
fn write_is_dropped_if_its_cancellation_follows_it_after_a_short_hang() {
    assert_detects_planted_bug(PlantedBug::HangIgnored, async || {
        let cluster = start_cluster(1, 3, 1).await;
        let options = RequestOptions::default();
        overwrite_during_hang(&cluster, HANG_TIME, &options).await;
        tokio::select! { biased;
            _ = put(&cluster, HUNG, "abandoned", &options) => {}
            () = cluster.scheduler.sleep(Duration::from_millis(50)) => {}
        }
        later_write_survives(&cluster, &options).await
    });
}

#[test]
fn short_hang_fails_no_write_and_long_hang_fails_no_read_or_write_in_a_session() {
    run_in_virtual_time(async {
        let cluster = start_cluster(1, 3, 1).await;
        let plain = RequestOptions::default();
        overwrite_during_hang(&cluster, HANG_TIME, &plain).await;
        put(&cluster, HUNG, "waiting", &plain).await.expect("the caller is still waiting");

        overwrite_during_hang(&cluster, LONG_HANG_TIME, &plain).await;
        let node = node_on(&cluster, HUNG);
        let in_session = session_options(&cluster, 0);
        let (read, written) = tokio::join!(
            node.get(Key::from("k"), options()),
            put(&cluster, HUNG, "identified", &in_session)
        );
        read.expect("a late read is harmless");
        written.expect("the session deduplicates the write");
        cluster.shut_down();
    });
}
