//! Restores that fail or stall while clients write. No acknowledged write may be undone.

use std::fs;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::kv::RequestError;
use coterie_core::planted::PlantedBug;
use coterie_core::types::{GroupId, Key};
use coterie_node::service::Node;
use coterie_proto::v1::BackupRequest;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::FutureExt;

use crate::backups::{BackupDestination, run_backup_request};
use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::{leader_seen_by, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::requests::NodeClient;
use crate::run::start_initial_nodes;
use crate::strong;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, partitions: 4, ..crate::directed::SPEC };

const OLD: Bytes = Bytes::from_static(b"old");
const NEW: Bytes = Bytes::from_static(b"new");

/// A cluster with a backup of its strong keyspace, in which every key has the value [`OLD`].
struct Fixture {
    cluster: Arc<SimCluster>,
    destination: BackupDestination,
}

fn keys() -> impl Iterator<Item = Key> {
    (0..20).map(|number| Key::from(format!("k{number}")))
}

impl Fixture {
    async fn new() -> Fixture {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        let fixture = Fixture { cluster, destination: BackupDestination::new() };
        fixture.write_all_keys(0, OLD).await;
        fixture.run(0, "create").await.expect("all nodes are up");
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("node is running").node
    }

    /// Runs a backup action that `machine` coordinates.
    async fn run(&self, machine: usize, action: &str) -> Result<(), RequestError> {
        let request = self.destination.request(action, "a", strong::KEYSPACE);
        run_backup_request(&self.cluster, machine, &request).await.expect("node is running")
    }

    async fn drop_keyspace(&self) {
        let drop = SystemCommand::DropKeyspace { name: strong::KEYSPACE.to_owned() };
        self.node(0).cluster.propose(drop).await.expect("all nodes are up");
    }

    async fn write_all_keys(&self, machine: usize, value: Bytes) {
        let node = self.node(machine);
        for key in keys() {
            let put = || node.put(key.clone(), value.clone(), strong_options());
            retry(&self.cluster, put).await.expect("a majority is up");
        }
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

    async fn read(&self, key: &Key) -> Option<Bytes> {
        let node = self.node(0);
        let read = retry(&self.cluster, || node.get(key.clone(), strong_options())).await;
        read.expect("the restore is complete").value
    }
}

/// Fails a restore, lets clients use the keyspace, and resumes the restore. Returns whether no read
/// missed a value and no acknowledged write was undone.
async fn resumed_restore_keeps_acknowledged_writes() -> bool {
    let fixture = Fixture::new().await;
    fixture.drop_keyspace().await;
    let rows = fixture.destination.path().join("a/rows");
    let hidden = fixture.destination.path().join("hidden");
    fs::rename(&rows, &hidden).expect("moved");
    fixture.run(0, "restore").await.expect_err("the chunk files are missing");

    let mut is_correct = true;
    let mut expected = Vec::new();
    for (key, machine) in keys().zip((0..SPEC.machines).cycle()) {
        let node = fixture.node(machine);
        let read = node.get(key.clone(), strong_options()).await;
        is_correct &= !read.is_ok_and(|read| read.value.is_none());
        let is_acknowledged = node.put(key.clone(), NEW, strong_options()).await.is_ok();
        expected.push((key, if is_acknowledged { NEW } else { OLD }));
    }

    fs::rename(&hidden, &rows).expect("moved");
    fixture.run(1, "restore").await.expect("the chunk files are back");
    for (key, value) in expected {
        is_correct &= fixture.read(&key).await == Some(value);
    }
    fixture.cluster.shut_down();
    is_correct
}

#[test]
fn keyspace_serves_no_client_during_a_restore() {
    assert_detects_planted_bug(
        PlantedBug::RestoringKeyspaceServed,
        resumed_restore_keeps_acknowledged_writes,
    );
}

/// Pauses and isolates a node at various points of a restore. The other nodes complete the restore
/// and accept writes. The node then continues, and reaches the shards' leaders before it learns
/// that the restore is over. Returns whether all of the writes survive.
async fn stalled_restore_task_keeps_acknowledged_writes() -> bool {
    const STALLED: usize = 2;
    const ROUNDS: u32 = 16;
    let fixture = Fixture::new().await;
    let scheduler = &fixture.cluster.scheduler;
    let set_blocked = |other: usize, blocked: bool| {
        fixture.cluster.network.set_link_blocked(STALLED, other, blocked);
        fixture.cluster.network.set_link_blocked(other, STALLED, blocked);
    };
    fixture.drop_keyspace().await;
    // Restoring a very recent backup includes a wait, which must not count towards `duration`.
    scheduler.sleep(Duration::from_secs(3)).await;
    let started = scheduler.now();
    fixture.run(0, "restore").await.expect("all nodes are up");
    let duration = scheduler.now().since(started);

    let mut is_correct = true;
    for round in 0..ROUNDS {
        fixture.drop_keyspace().await;
        let pause = async {
            scheduler.sleep(duration * round / ROUNDS).await;
            fixture.cluster.set_paused(STALLED, true);
            set_blocked(0, true);
            set_blocked(1, true);
        };
        let (restored, ()) = tokio::join!(fixture.run(0, "restore"), pause);
        if restored.is_err() {
            retry(&fixture.cluster, || fixture.run(0, "restore")).await.expect("a majority is up");
        }
        fixture.write_all_keys(0, NEW).await;
        fixture.move_leadership(GroupId::SYSTEM, 1, 0).await;
        for group in strong::keyspace(&fixture.cluster, strong::KEYSPACE).groups() {
            fixture.move_leadership(group, 0, 1).await;
        }
        set_blocked(1, false);
        fixture.cluster.set_paused(STALLED, false);
        scheduler.sleep(Duration::from_secs(20)).await;
        set_blocked(0, false);
        scheduler.sleep(Duration::from_secs(30)).await;
        for key in keys() {
            is_correct &= fixture.read(&key).await == Some(NEW);
        }
    }
    fixture.cluster.shut_down();
    is_correct
}

#[test]
fn stalled_restore_task_cannot_overwrite_later_writes() {
    assert_detects_planted_bug(
        PlantedBug::RestoreUnfenced,
        stalled_restore_task_keeps_acknowledged_writes,
    );
}

/// Polls `future` until `is_reached` returns true or the future has completed.
async fn advance_until(future: impl Future, is_reached: impl Fn() -> bool) {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context).is_ready() || is_reached() {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}

/// Restores an incremental backup, and pauses and isolates a node that is loading the base. The node
/// continues after the others have loaded the newer rows, but before the restore ends. Returns
/// whether every key then has its newer value.
async fn stalled_restore_task_keeps_newer_restored_rows() -> bool {
    let fixture = Fixture::new().await;
    let cluster = &fixture.cluster;
    let request = |action, name| fixture.destination.request(action, name, strong::KEYSPACE);
    let set_stalled = |machine: usize, is_stalled: bool| {
        cluster.set_paused(machine, is_stalled);
        cluster.network.set_partitioned(&[machine].into(), is_stalled);
    };
    fixture.write_all_keys(0, NEW).await;
    // The second backup is empty, so all rows are loaded before the last part of the restore.
    for name in ["b", "c"] {
        let create = BackupRequest { incremental: true, ..request("create", name) };
        assert!(matches!(run_backup_request(cluster, 0, &create).await, Some(Ok(()))));
    }

    let node = fixture.node(0);
    let request = request("restore", "c");
    let mut is_correct = true;
    for (delay_ms, machine) in [1, 2, 3, 5, 8, 13, 21, 34].into_iter().zip([1, 2].repeat(4)) {
        fixture.drop_keyspace().await;
        let progress = Arc::default();
        let restore = node.backups.run_backup_operation(&request, &progress).shared();
        let parts_left = || {
            let progress = progress.lock();
            progress.parts - progress.parts_done
        };
        advance_until(restore.clone(), || parts_left() > 0).await;
        cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
        set_stalled(machine, true);
        advance_until(restore.clone(), || parts_left() == 1).await;
        set_stalled(machine, false);
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        restore.await.expect("a majority was always up");
        for key in keys() {
            is_correct &= fixture.read(&key).await == Some(NEW);
        }
    }
    cluster.shut_down();
    is_correct
}

#[test]
fn stalled_restore_task_cannot_overwrite_newer_restored_rows() {
    assert_detects_planted_bug(
        PlantedBug::RunningRestoreTaskReassigned,
        stalled_restore_task_keeps_newer_restored_rows,
    );
}
