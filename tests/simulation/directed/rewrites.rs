//! Tests that short commands cannot commit an unbounded amount of rewriting, or stop other writes.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, Precondition};
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::CallMode;
use coterie_core::types::Key;
use coterie_node::service::procedures::ProcedureCall;
use coterie_redis_engine::batch::{Batch, Unit};
use coterie_redis_engine::command::Argument;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::failover::{append, count_appends, find_leader, options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::write_pacing::metric;
use crate::requests::{NodeClient, RequestError};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, group_of};

const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, wal_segment_bytes: 8 << 20, ..crate::directed::SPEC };

const VALUE_BYTES: usize = 256 << 10;

/// Sends 20 transactions that rewrite 2 MiB each, followed by appends to small values. Returns
/// whether the leader has rejected the transactions that exceed its budget.
async fn burst_of_rewrites_is_limited() -> bool {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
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

/// Sends 20 transactions that read 2 MiB each, followed by transactions over small values. Returns
/// whether the leader has rejected the transactions that exceed its budget.
async fn burst_of_reads_is_limited() -> bool {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let large: Vec<Key> = (0..8).map(|number| Key::from(format!("large-{number}"))).collect();
    let small: Vec<Key> = (0..20).map(|number| Key::from(format!("small-{number}"))).collect();
    let leader = find_leader(&cluster, group_of(&cluster, &large[0]), &[0, 1, 2]).await;
    let node =
        cluster.session(leader.expect("the shard has a leader")).expect("node is running").node;
    for key in &large {
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        node.put(key.clone(), value, options()).await.expect("there are no faults");
    }

    let check_all = |keys: &[Key], expect: Precondition| {
        let check = |key: &Key| (key.clone(), Action::Check(expect.clone()));
        let mut operations = vec![append(&Key::from("count"))];
        operations.extend(keys.iter().map(check));
        node.transact(operations, options())
    };
    let (large_checks, small_checks) = tokio::join!(
        join_all((0..20).map(|_| check_all(&large, Precondition::Present))),
        join_all((0..50).map(|_| check_all(&small, Precondition::Absent))),
    );
    assert!(small_checks.iter().all(Result::is_ok), "{small_checks:?}");
    let accepted = large_checks.iter().filter(|result| result.is_ok()).count();
    let rejected = large_checks
        .iter()
        .filter(|result| matches!(result, Err(RequestError::GroupOverloaded { .. })))
        .count();
    cluster.shut_down();
    (1..=12).contains(&accepted) && accepted + rejected == large_checks.len()
}

#[test]
fn excess_reads_of_large_values_are_rejected_and_small_transactions_are_served() {
    assert_detects_planted_bug(PlantedBug::RewritesNotCharged, burst_of_reads_is_limited);
}

/// Appends to `key` with a Redis command or with a transaction.
async fn append_once(cluster: &SimCluster, machine: usize, key: &Key, uses_redis: bool) -> bool {
    let node = cluster.session(machine).expect("node is running").node;
    if !uses_redis {
        return node.transact(vec![append(key)], options()).await.is_ok();
    }
    let command = [b"APPEND".as_slice(), key.as_bytes(), b"x".as_slice()];
    let units = vec![Unit::Command(command.into_iter().map(Argument::new).collect())];
    let call = ProcedureCall {
        procedure: ProcedureId::REDIS,
        routed_in: None,
        shard: group_of(cluster, key).shard,
        input: Batch { units, ..Batch::default() }.encode(),
        mode: CallMode::Write,
        keys: Vec::new(),
        operations: 1,
        max_wait: Duration::ZERO,
        options: options().into(),
        cancellation: None,
    };
    node.procedures.call(&call, &|_| Vec::new()).await.is_ok()
}

/// Appends to large values ten times as fast as the followers can flush them. Returns whether the
/// write pressure stays well below full, and small appends succeed in the meantime.
///
/// The small appends use another coordinator, so they have their own queue, as another user would.
async fn sustained_rewrites_leave_capacity(uses_redis: bool) -> bool {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), SPEC, &rng);
    *cluster.max_memtable_bytes.lock() = 8 << 20;
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster.scheduler.sleep(Duration::from_secs(30)).await;
    let small = Key::from("small");
    let large: Vec<Key> = (0..320).map(|number| Key::from(format!("large-{number}"))).collect();
    let leader = find_leader(&cluster, group_of(&cluster, &small), &[0, 1, 2]).await;
    let leader = leader.expect("the shard has a leader");
    let node = cluster.session(leader).expect("node is running").node;
    let value = Bytes::from(vec![7; 64 << 10]);
    for key in &large {
        node.put(key.clone(), value.clone(), options()).await.expect("there are no faults");
    }
    cluster.scheduler.sleep(Duration::from_secs(5)).await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for follower in followers {
        cluster.set_engine_speed(follower, 1_000_000);
    }

    let is_done = Cell::new(false);
    let rewrite = async |writer: usize| {
        for key in large.iter().skip(writer).step_by(8).cycle().take_while(|_| !is_done.get()) {
            append_once(&cluster, leader, key, uses_redis).await;
            cluster.scheduler.sleep(Duration::from_millis(50)).await;
        }
    };
    let observe = async {
        let mut has_capacity = true;
        for _ in 0..60 {
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            let is_below_full =
                |machine: &usize| metric(&cluster, *machine, "coterie_write_pressure_ratio ") < 0.9;
            has_capacity = has_capacity
                && followers.iter().any(is_below_full)
                && append_once(&cluster, followers[0], &small, uses_redis).await;
        }
        is_done.set(true);
        has_capacity
    };
    let (_, has_capacity) = tokio::join!(join_all((0..8).map(rewrite)), observe);
    cluster.shut_down();
    has_capacity
}

#[test]
fn sustained_appends_to_large_values_do_not_stop_small_writes() {
    assert_detects_planted_bug(PlantedBug::RewritesNotCharged, async || {
        sustained_rewrites_leave_capacity(false).await
    });
}

#[test]
fn sustained_redis_appends_to_large_values_do_not_stop_small_writes() {
    assert_detects_planted_bug(PlantedBug::RewritesNotCharged, async || {
        sustained_rewrites_leave_capacity(true).await
    });
}

/// Raises the followers' pressure with plain writes. Returns whether an append to a large value is
/// then served.
async fn rewrite_is_served_under_pressure(uses_redis: bool) -> bool {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), SPEC, &rng);
    *cluster.max_memtable_bytes.lock() = 8 << 20;
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster.scheduler.sleep(Duration::from_secs(30)).await;
    let first = Key::from("large-0");
    let leader = find_leader(&cluster, group_of(&cluster, &first), &[0, 1, 2]).await;
    let leader = leader.expect("the shard has a leader");
    let node = cluster.session(leader).expect("node is running").node;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for follower in followers {
        cluster.set_engine_speed(follower, 10_000);
    }
    let is_behind =
        |machine: &usize| metric(&cluster, *machine, "coterie_write_pressure_ratio ") > 0.6;
    let value = Bytes::from(vec![7; 64 << 10]);
    for number in (0..1000).take_while(|_| !followers.iter().all(is_behind)) {
        let key = Key::from(format!("large-{number}"));
        node.put(key, value.clone(), options()).await.expect("the write is paced");
    }
    cluster.scheduler.sleep(Duration::from_millis(500)).await;
    assert!(followers.iter().all(is_behind));
    let is_served = append_once(&cluster, leader, &first, uses_redis).await;
    cluster.shut_down();
    is_served
}

#[test]
fn plain_writes_do_not_starve_appends_to_large_values() {
    for uses_redis in [false, true] {
        run_in_virtual_time(async move {
            assert!(rewrite_is_served_under_pressure(uses_redis).await, "Redis: {uses_redis}");
        });
    }
}
