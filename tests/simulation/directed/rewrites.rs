//! Tests that a burst of short commands cannot commit an unbounded amount of rewriting.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{Cluster, ClusterSpec};
use crate::directed::failover::{append, count_appends, find_leader, options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::requests::{NodeClient, RequestError};
use crate::run::start_initial_nodes;
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, group_of};

const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, wal_segment_bytes: 8 << 20, ..crate::directed::SPEC };

const VALUE_BYTES: usize = 256 << 10;

/// Sends 20 transactions that rewrite 2 MiB each, followed by appends to small values. Returns
/// whether the leader has rejected the transactions that exceed its budget.
async fn burst_of_rewrites_is_limited() -> bool {
    let rng = SimRng::new(1);
    let cluster = Cluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let large: Vec<Key> = (0..8).map(|number| Key::from(format!("large-{number}"))).collect();
    let small: Vec<Key> = (0..50).map(|number| Key::from(format!("small-{number}"))).collect();
    let leader = find_leader(&cluster, group_of(&cluster, &large[0]), &[0, 1, 2]).await;
    let leader = leader.expect("the shard has a leader");
    let node = cluster.session(leader).expect("node is running").node;
    for key in &large {
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        node.put(key.clone(), value, options()).await.expect("there are no faults");
    }

    let rewrite_all = |number: usize| {
        let change_ttl = |key: &Key| (key.clone(), Action::SetTtl(3_600_000));
        let mut operations = vec![append(&large[0])];
        match number % 2 {
            0 => operations.extend(large[1..].iter().map(append)),
            _ => operations.extend(large[1..].iter().map(change_ttl)),
        }
        node.transact(operations, options())
    };
    let (rewrites, appends) = tokio::join!(
        join_all((0..20).map(rewrite_all)),
        join_all(small.iter().map(|key| node.transact(vec![append(key)], options()))),
    );
    let accepted = rewrites.iter().filter(|result| result.is_ok()).count();
    let rejected = rewrites
        .iter()
        .filter(|result| matches!(result, Err(RequestError::GroupOverloaded { .. })))
        .count();
    let is_limited = (1..=12).contains(&accepted) && accepted + rejected == rewrites.len();
    if is_limited {
        assert!(appends.iter().all(Result::is_ok), "{appends:?}");
        assert_eq!(count_appends(&cluster, leader, &large[0]).await, VALUE_BYTES + accepted);
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        rewrite_all(0).await.expect("the budget has been released");
    }
    cluster.shut_down();
    is_limited
}

#[test]
fn excess_rewrites_are_rejected_without_effect_and_small_appends_are_served() {
    assert_detects_planted_bug(PlantedBug::RewritesNotCharged, burst_of_rewrites_is_limited);
}
