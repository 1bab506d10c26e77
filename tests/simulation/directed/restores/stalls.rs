//! Restores whose tasks stall, and continue after they were abandoned.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::types::GroupId;
use coterie_proto::v1::BackupRequest;
use futures_util::FutureExt;
use futures_util::future::join;

use super::{Fixture, KEYSPACE, KINDS, Kind, LWW, OLD, RECORD, SPEC, keys, options};
use crate::cluster::REAP_AFTER;
use crate::directed::corruption::{leader_seen_by, make_leader};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::requests::NodeClient;
use crate::run::run_in_virtual_time;
use crate::strong;

/// The delays after the start of the first task at which a node is stalled.
const DELAYS_MS: [u64; 10] = [0, 1, 2, 3, 5, 8, 13, 21, 34, 55];

/// Polls `future` until `is_reached` returns true or the future has completed.
async fn advance_until(future: impl Future, is_reached: impl Fn() -> bool) {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context).is_ready() || is_reached() {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}

impl Fixture {
    /// Drops the keyspace and restores it. Runs `fault` once the tasks have been running for
    /// `delay_ms`.
    async fn restore_with_fault(
        &self,
        backup: &str,
        delay_ms: u64,
        fault: impl Future<Output = ()>,
    ) {
        self.purge_keyspace().await;
        let node = self.node(0);
        let request = self.restore(backup);
        let progress = Arc::default();
        let restore = node.backups.run_backup_operation(&request, &progress).shared();
        advance_until(restore.clone(), || progress.lock().parts > 0).await;
        let fault = async {
            self.cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
            fault.await;
        };
        if join(restore, fault).await.0.is_err() {
            retry(&self.cluster, || self.run(request.clone())).await.expect("a majority is up");
        }
    }

    fn set_blocked(&self, machine: usize, other: usize, is_blocked: bool) {
        self.cluster.network.set_link_blocked(machine, other, is_blocked);
        self.cluster.network.set_link_blocked(other, machine, is_blocked);
    }

    /// Makes the machine `to` the leader of a group that `from` may be leading. No other node is
    /// contacted, because a paused node would never respond.
    async fn move_leadership(&self, group: GroupId, from: usize, to: usize) {
        let target = self.cluster.node_ids()[&to];
        let transfer = || async {
            // The request is rejected if `from` is not the leader.
            let _rejected = self.node(from).raft.transfer_leader(group, target).await;
            let leader = leader_seen_by(&self.cluster, group, to).await;
            if leader == Some(target) { Ok(()) } else { Err(leader) }
        };
        retry(&self.cluster, transfer).await.expect("a majority is up");
    }
}

/// Restores a chain whose last backup deletes all keys, while a node is frozen for six seconds.
/// Returns whether no key is readable afterward.
async fn deleted_keys_stay_deleted_after_a_freeze(kind: Kind) -> bool {
    let fixture = Fixture::new(kind).await;
    fixture.write_all_keys(0, Operation::Delete).await;
    fixture.back_up("next").await;
    let mut stay_deleted = true;
    for (delay_ms, machine) in DELAYS_MS.into_iter().step_by(2).zip([1, 2].into_iter().cycle()) {
        let freeze = async {
            fixture.cluster.set_paused(machine, true);
            fixture.sleep(6).await;
            fixture.cluster.set_paused(machine, false);
        };
        fixture.restore_with_fault("next", delay_ms, freeze).await;
        fixture.cluster.scheduler.sleep(2 * REAP_AFTER).await;
        stay_deleted &= fixture.all_keys_are(None).await;
    }
    fixture.finish(stay_deleted)
}

#[test]
fn frozen_node_brings_back_no_key_that_the_chain_deletes() {
    for kind in KINDS {
        assert_detects_planted_bug(PlantedBug::ChainNotMerged, async || {
            deleted_keys_stay_deleted_after_a_freeze(kind).await
        });
    }
}

/// Pauses and isolates a node at various points of a restore. The other nodes complete the restore
/// and delete all keys. The node then continues, and reaches one of them before it learns that the
/// restore is over. Returns whether the keys stay deleted.
async fn abandoned_task_undoes_no_delete(kind: Kind) -> bool {
    const STALLED: usize = 2;
    let fixture = Fixture::new(kind).await;
    let cluster = &fixture.cluster;
    let mut stay_deleted = true;
    for delay_ms in DELAYS_MS {
        let stall = async {
            cluster.set_paused(STALLED, true);
            (0..STALLED).for_each(|other| fixture.set_blocked(STALLED, other, true));
        };
        fixture.restore_with_fault("full", delay_ms, stall).await;
        fixture.write_all_keys(0, Operation::Delete).await;
        fixture.move_leadership(GroupId::SYSTEM, 1, 0).await;
        for group in strong::keyspace(cluster, KEYSPACE).groups() {
            fixture.move_leadership(group, 0, 1).await;
        }
        fixture.set_blocked(STALLED, 1, false);
        cluster.set_paused(STALLED, false);
        fixture.sleep(10).await;
        fixture.set_blocked(STALLED, 0, false);
        fixture.sleep(10).await;
        stay_deleted &= fixture.all_keys_are(None).await;
    }
    fixture.finish(stay_deleted)
}

#[test]
fn abandoned_task_cannot_supersede_later_deletes_in_a_shard() {
    assert_detects_planted_bug(PlantedBug::LoadAfterOpen, async || {
        abandoned_task_undoes_no_delete(Kind::Strong).await
    });
}

#[test]
fn abandoned_task_cannot_supersede_later_deletes_in_a_partition() {
    for kind in [LWW, RECORD] {
        assert!(run_in_virtual_time(abandoned_task_undoes_no_delete(kind)));
    }
}

#[test]
fn repeated_task_counts_each_increment_once() {
    assert_detects_planted_bug(PlantedBug::FillWriterPerAttempt, async || {
        let fixture = Fixture::empty(SPEC, RECORD).await;
        let increment = Operation::Increment { by: 5, bounds: IntegerBounds::NONE, ttl: None };
        fixture.write_all_keys(0, increment).await;
        fixture.back_up("full").await;
        let mut is_exact = true;
        for (delay_ms, machine) in DELAYS_MS.into_iter().zip([1, 2].into_iter().cycle()) {
            let freeze = async {
                fixture.cluster.set_paused(machine, true);
                fixture.sleep(10).await;
                fixture.cluster.set_paused(machine, false);
            };
            fixture.restore_with_fault("full", delay_ms, freeze).await;
            fixture.sleep(5).await;
            is_exact &= fixture.all_keys_are(Some("5".into())).await;
        }
        fixture.finish(is_exact)
    });
}

#[test]
fn copy_has_no_partial_transaction_of_a_frozen_coordinator() {
    const FROZEN: usize = 2;
    assert_detects_planted_bug(PlantedBug::PreparedTransactionsNotAwaited, async || {
        let fixture = Fixture::empty(SPEC, Kind::Strong).await;
        let cluster = &fixture.cluster;
        let mut is_atomic = true;
        for (delay_ms, shards) in (0..30).zip([2, 4].into_iter().cycle()) {
            for group in strong::keyspace(cluster, KEYSPACE).groups().chain([GroupId::SYSTEM]) {
                make_leader(cluster, group, 0).await;
            }
            let frozen = fixture.node(FROZEN);
            let transaction =
                frozen.transact(keys().map(|it| (it, Action::Add(1))).collect(), options());
            let reshard = async {
                cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
                cluster.set_paused(FROZEN, true);
                let resharded = fixture.node(0).backups.reshard_keyspace(KEYSPACE, shards).await;
                cluster.set_paused(FROZEN, false);
                resharded.expect("a majority is up");
            };
            let (_any_outcome, ()) = join(transaction, reshard).await;
            is_atomic &= fixture.all_keys_are(fixture.read("k0").await).await;
            fixture.wait_for("the cluster to settle", || cluster.is_settled()).await;
        }
        fixture.finish(is_atomic)
    });
}

#[test]
fn fill_may_take_longer_than_tombstones_are_kept() {
    assert_detects_planted_bug(PlantedBug::FillFenceNotHeld, async || {
        let fixture = Fixture::new(LWW).await;
        fixture.write_all_keys(0, Operation::Delete).await;
        let node = fixture.node(0);
        // The backup's rows are loaded after those of the current keyspace.
        let request = BackupRequest { missing_only: true, ..fixture.restore("full") };
        let progress = Arc::default();
        let restore = node.backups.run_backup_operation(&request, &progress).shared();
        advance_until(restore.clone(), || progress.lock().parts_done > 0).await;
        fixture.cluster.scheduler.sleep(3 * REAP_AFTER).await;
        let is_restored = restore.await.is_ok() && fixture.all_keys_are(Some(OLD)).await;
        fixture.finish(is_restored)
    });
}
