//! Anti-entropy by journal: when a cursor suffices, and when a partition must be compared in full.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{
    Incarnation, Key, KeyspaceId, KeyspacePartition, RowData, Timestamp, Version,
};
use coterie_node::service::{Node, repair};
use coterie_proto::v1::RingChange;
use coterie_storage::partition_set::PartitionSet;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::convergence::status;
use super::moves::assert_detects_planted_bug;
use super::{retry, system_group_voter_machines};
use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::disk::UnsyncedDataSurvival;
use crate::planted::InfrastructureBug;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// Three nodes that own every key. Neither hints nor the scrub can hide a missed row.
const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, partitions: 4, repair_mode: RepairMode::AntiEntropy, ..super::SPEC };

/// The machine that misses or loses rows.
const VICTIM: usize = 2;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The time within which anti-entropy must repair a replica.
const REPAIR_TIME: Duration = Duration::from_secs(25);

/// The time within which the nodes notice a fault, finish their rounds and store their cursors.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// The time within which the nodes flush their memtables and then trim their journals.
const FLUSH_TIME: Duration = Duration::from_secs(15);

const OLD: &str = "old";
const NEW: &str = "new";

fn keys() -> impl Iterator<Item = Key> {
    (0..8).map(|number| Key::from(format!("k{number}")))
}

fn at_level(level: Level) -> RequestOptions {
    RequestOptions { level: Some(level), ..RequestOptions::default() }
}

/// A cluster in which all replicas of all [`keys`] start with the value [`OLD`].
struct Fixture {
    cluster: Arc<SimCluster>,
}

impl Fixture {
    async fn start(spec: ClusterSpec) -> Fixture {
        Fixture::start_with(spec, |_| {}).await
    }

    /// Starts nodes that run a round only for [`Fixture::repair`].
    async fn with_manual_rounds(spec: ClusterSpec) -> Fixture {
        Fixture::start_with(spec, |it| *it.anti_entropy_interval.lock() = Duration::ZERO).await
    }

    /// Like [`Fixture::with_manual_rounds`], for nodes that reap tombstones. Any two of them can
    /// commit a floor.
    async fn with_manual_reaping() -> Fixture {
        let spec = ClusterSpec { repair_mode: RepairMode::AntiEntropyReaping, ..SPEC };
        let fixture = Fixture::with_manual_rounds(spec).await;
        while system_group_voter_machines(&fixture.cluster).await.len() < SPEC.machines {
            fixture.sleep(Duration::from_secs(1)).await;
        }
        fixture
    }

    async fn start_with(spec: ClusterSpec, configure: fn(&SimCluster)) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        configure(&cluster);
        start_initial_nodes(&cluster).await;
        let fixture = Fixture { cluster };
        fixture.write_all_keys(0, OLD, Level::All).await;
        fixture.sleep(FLUSH_TIME).await;
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn sleep(&self, duration: Duration) {
        self.cluster.scheduler.sleep(duration).await;
    }

    async fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        let has_happened = wait_until(&self.cluster, TIMEOUT, condition).await;
        assert!(has_happened, "timed out waiting for {what}: {}", self.cluster.describe_nodes());
    }

    async fn start_nodes(&self) {
        (0..self.cluster.spec.machines).for_each(|machine| self.cluster.start_node(machine));
        self.wait_for("a settled cluster", || self.cluster.is_settled()).await;
    }

    async fn write_all_keys(&self, machine: usize, value: &'static str, level: Level) {
        let node = self.node(machine);
        for key in keys() {
            let put = || node.put(key.clone(), Bytes::from(value), at_level(level));
            retry(&self.cluster, put).await.expect("enough replicas are up");
        }
    }

    /// Crashes [`VICTIM`], and then overwrites all keys with [`NEW`].
    async fn write_without_victim(&self) {
        self.cluster.crash(VICTIM, UnsyncedDataSurvival::Everything);
        self.write_all_keys(0, NEW, Level::Quorum).await;
        self.sleep(FLUSH_TIME).await;
    }

    /// Runs a round with each connected peer of `machine`, or compares all rows if `is_full`.
    async fn repair(&self, machine: usize, is_full: bool) {
        let node = self.node(machine);
        let mode = repair::RepairMode { is_full, ..Default::default() };
        let started = node.repairs.start_repair(None, None, mode).expect("the repair starts");
        let progress = || node.repairs.repair_progress(started.partitions.run);
        self.wait_for("the repair", || progress().is_ok_and(|it| it.is_done())).await;
    }

    fn location(&self, key: &Key) -> KeyspacePartition {
        (KeyspaceId::DEFAULT, self.cluster.running_nodes()[0].inspection.owners(key).partition)
    }

    /// Removes a flushed row from a running node, without leaving any evidence.
    fn lose_row(&self, machine: usize, key: &Key) {
        assert!(self.stores(machine, key, OLD));
        self.cluster.engine_disk(machine).lose_row(self.location(key), key);
        assert!(!self.stores(machine, key, OLD), "the row was not flushed");
    }

    fn stores(&self, machine: usize, key: &Key, value: &'static str) -> bool {
        let record = read_local_record(&self.node(machine), None, key);
        record.ok().flatten().and_then(|record| record.value) == Some(Bytes::from(value))
    }

    fn stores_tombstone(&self, machine: usize, key: &Key) -> bool {
        let record = read_local_record(&self.node(machine), None, key);
        record.ok().flatten().is_some_and(|record| record.value.is_none())
    }

    /// Returns whether every node soon stores `value` for all keys.
    async fn converges_to(&self, value: &'static str) -> bool {
        let has_all = |machine: usize| keys().all(|key| self.stores(machine, &key, value));
        let have_all = || self.cluster.running_machines().into_iter().all(has_all);
        wait_until(&self.cluster, REPAIR_TIME, have_all).await
    }

    /// Like [`Fixture::converges_to`], and stops the cluster.
    async fn finish(self, value: &'static str) -> bool {
        let has_converged = self.converges_to(value).await;
        self.cluster.shut_down();
        has_converged
    }

    /// Returns the number of full comparisons that the running processes have completed.
    fn comparisons(&self) -> u64 {
        let nodes = self.cluster.running_nodes();
        nodes.iter().map(|node| node.local.metrics.anti_entropy_comparisons.get()).sum()
    }
}

#[test]
fn returning_node_catches_up_without_a_full_comparison() {
    for restarts_all_nodes in [false, true] {
        run_in_virtual_time(async {
            let fixture = Fixture::start(SPEC).await;
            fixture.write_without_victim().await;
            if restarts_all_nodes {
                fixture.cluster.shut_down();
            }
            let before = fixture.comparisons();
            fixture.start_nodes().await;
            assert!(fixture.converges_to(NEW).await, "all restarted: {restarts_all_nodes}");
            fixture.sleep(SETTLE_TIME).await;
            assert_eq!(fixture.comparisons(), before, "all restarted: {restarts_all_nodes}");
            fixture.cluster.shut_down();
        });
    }
}

async fn node_catches_up_after_trimming() -> bool {
    let fixture = Fixture::start_with(SPEC, |it| *it.max_journal_bytes.lock() = 0).await;
    fixture.write_without_victim().await;
    fixture.start_nodes().await;
    fixture.finish(NEW).await
}

#[test]
fn trimmed_journal_uncovers_all_partitions() {
    assert_detects_planted_bug(PlantedBug::JournalGapIgnored, node_catches_up_after_trimming);
}

#[test]
fn only_a_full_comparison_covers_a_partition_again() {
    let bug = PlantedBug::CoveredWithoutComparison;
    assert_detects_planted_bug(bug, node_catches_up_after_trimming);
}

/// No node detects the rollback: the image is from the node's last run, and no peer has a position.
#[test]
fn position_from_a_rolled_back_history_uncovers_all_partitions() {
    assert_detects_planted_bug(PlantedBug::JournalGapIgnored, async || {
        let fixture = Fixture::start(SPEC).await;
        let cluster = &fixture.cluster;
        let image = cluster.copy_disks(VICTIM);
        fixture.write_all_keys(0, "rolled back", Level::All).await;
        fixture.sleep(SETTLE_TIME).await;
        cluster.shut_down();
        cluster.restore_disks(VICTIM, &image);
        cluster.forget_peer_positions();
        cluster.steps.suspend_checks();
        cluster.network.set_raft_blocked(VICTIM, true);
        cluster.start_node(VICTIM);
        fixture.sleep(SETTLE_TIME).await;
        fixture.write_all_keys(VICTIM, NEW, Level::One).await;
        fixture.sleep(SETTLE_TIME).await;
        (0..VICTIM).for_each(|machine| cluster.start_node(machine));
        fixture.finish(NEW).await
    });
}

#[test]
fn rows_that_a_full_disk_has_rejected_are_fetched_again() {
    assert_detects_planted_bug(PlantedBug::FailedFetchSkipped, async || {
        let fixture = Fixture::start(SPEC).await;
        fixture.cluster.disk(VICTIM).set_faults(|faults| faults.full = true);
        fixture.sleep(SETTLE_TIME).await;
        fixture.write_all_keys(0, NEW, Level::Quorum).await;
        fixture.sleep(SETTLE_TIME).await;
        assert!(keys().any(|key| fixture.stores(VICTIM, &key, OLD)), "the disk took all rows");
        fixture.cluster.disk(VICTIM).set_faults(|faults| faults.full = false);
        fixture.finish(NEW).await
    });
}

/// The lost row stands for one that the transfer has missed, because it copies from only a quorum.
#[test]
fn partition_that_returns_to_a_node_is_compared_again() {
    const JOINER: usize = 3;
    assert_detects_planted_bug(PlantedBug::CursorSurvivesMove, async || {
        let spec = ClusterSpec { machines: 4, late_joiners: 1, partitions: 8, ..SPEC };
        let fixture = Fixture::with_manual_rounds(spec).await;
        let cluster = &fixture.cluster;
        for machine in 0..JOINER {
            fixture.repair(machine, false).await;
        }
        fixture.start_nodes().await;
        fixture.sleep(SETTLE_TIME).await;
        let has_moved = |key: &Key| cluster.primary_machines_of(key).contains(&JOINER);
        let key = keys().find(has_moved).expect("some key moves");
        let owners = cluster.primary_machines_of(&key);
        let former = (0..JOINER).find(|it| !owners.contains(it)).expect("N is 3");

        let change = RingChange { leave: vec![format!("n{JOINER}")], ..RingChange::default() };
        fixture.node(0).ring.change_ring(&change).await.expect("all nodes are up");
        cluster.mark_as_leaving(JOINER);
        let has_left = || cluster.is_settled() && cluster.running_machines() == [0, 1, 2];
        fixture.wait_for("the leave", has_left).await;
        fixture.sleep(FLUSH_TIME).await;
        fixture.lose_row(former, &key);
        fixture.repair(former, false).await;
        fixture.finish(OLD).await
    });
}

/// The lost row stands for one that the refill has missed, because it may skip some sources.
#[test]
fn salvage_discards_the_cursors() {
    assert_detects_planted_bug(PlantedBug::CursorSurvivesSalvage, async || {
        let fixture = Fixture::with_manual_rounds(SPEC).await;
        fixture.repair(VICTIM, false).await;
        fixture.sleep(FLUSH_TIME).await;
        fixture.cluster.crash(VICTIM, UnsyncedDataSurvival::Everything);
        // The journal, and with it the row of cursors, is intact.
        let key = Key::from("k0");
        let mut lost = PartitionSet::default();
        lost.insert_range(fixture.location(&key), fixture.location(&key));
        fixture.cluster.record_salvage_of(VICTIM, lost);
        fixture.start_nodes().await;
        fixture.sleep(FLUSH_TIME).await;
        fixture.lose_row(VICTIM, &key);
        fixture.repair(VICTIM, false).await;
        fixture.finish(OLD).await
    });
}

#[test]
fn lag_is_unknown_until_a_node_has_caught_up_after_a_network_partition() {
    run_in_virtual_time(async {
        let fixture = Fixture::with_manual_rounds(SPEC).await;
        let repair_all = async || {
            for machine in 0..SPEC.machines {
                fixture.repair(machine, false).await;
            }
        };
        let lag_ms = async || status(&fixture.cluster).await.convergence[0].lag_ms;
        repair_all().await;
        assert!(lag_ms().await.is_some());
        for is_isolated in [true, false] {
            fixture.cluster.network.set_partitioned(&BTreeSet::from([VICTIM]), is_isolated);
            fixture.sleep(SETTLE_TIME).await;
        }
        assert_eq!(lag_ms().await, None);
        repair_all().await;
        assert!(lag_ms().await.is_some());
        fixture.cluster.shut_down();
    });
}

#[test]
fn corrupt_row_uncovers_its_partition() {
    assert_detects_planted_bug(PlantedBug::CursorSurvivesCorruption, async || {
        let fixture = Fixture::start(SPEC).await;
        let key = Key::from("k0");
        fixture.cluster.engine_disk(VICTIM).corrupt_row(fixture.location(&key), &key);
        // This read finds the corruption, but is not followed by a read repair.
        assert!(!fixture.stores(VICTIM, &key, OLD), "the row was not flushed");
        fixture.finish(OLD).await
    });
}

/// Only A has a tombstone. C fetches it after B's round with C, and `lose` removes it from A before
/// B's round with A. Every pair of nodes has then had a round, but B still has the value.
async fn delete_survives_the_loss_of_its_first_copy(lose: fn(&Fixture, &Key)) -> bool {
    const A: usize = VICTIM;
    const B: usize = 0;
    const C: usize = 1;
    let fixture = Fixture::with_manual_reaping().await;
    let cluster = &fixture.cluster;
    let key = Key::from("k0");
    let set_isolated = async |machine: usize, is_isolated: bool| {
        cluster.network.set_partitioned(&BTreeSet::from([machine]), is_isolated);
        fixture.sleep(SETTLE_TIME).await;
    };

    set_isolated(A, true).await;
    fixture.node(A).delete(key.clone(), at_level(Level::One)).await.expect("A is an owner");
    fixture.sleep(REAP_AFTER * 2).await;
    fixture.repair(B, false).await;
    set_isolated(A, false).await;
    fixture.repair(C, false).await;
    assert!(fixture.stores_tombstone(C, &key));

    lose(&fixture, &key);
    assert!(!fixture.stores_tombstone(A, &key), "the tombstone was not flushed");
    fixture.start_nodes().await;
    fixture.sleep(SETTLE_TIME).await;
    set_isolated(C, true).await;
    fixture.repair(B, false).await;
    set_isolated(C, false).await;
    fixture.repair(A, false).await;
    fixture.sleep(SETTLE_TIME).await;
    assert!(fixture.stores(B, &key, OLD), "B has received the tombstone");

    let node = fixture.node(C);
    let read = retry(cluster, || node.get(key.clone(), at_level(Level::All))).await;
    cluster.shut_down();
    read.expect("all nodes are up").value.is_none()
}

/// A and B have a tombstone and have reported. B loses it and compares with C, which still has the
/// value. C then fetches the tombstone from A and reports, before B can have its report discarded.
#[test]
fn node_that_lost_a_tombstone_after_its_report_does_not_fetch_the_deleted_value() {
    const A: usize = 0;
    const B: usize = VICTIM;
    const C: usize = 1;
    assert_detects_planted_bug(PlantedBug::RepairedBeforeDiscard, async || {
        let fixture = Fixture::with_manual_reaping().await;
        let cluster = &fixture.cluster;
        let key = Key::from("k0");
        let set_isolated = async |machine: usize, is_isolated: bool| {
            cluster.network.set_partitioned(&BTreeSet::from([machine]), is_isolated);
            fixture.sleep(SETTLE_TIME).await;
        };
        let set_raft_blocked = async |is_blocked: bool| {
            [A, B, C].into_iter().for_each(|it| cluster.network.set_raft_blocked(it, is_blocked));
            fixture.sleep(SETTLE_TIME).await;
        };

        set_isolated(A, true).await;
        fixture.node(A).delete(key.clone(), at_level(Level::One)).await.expect("A is an owner");
        fixture.sleep(REAP_AFTER * 2).await;
        fixture.repair(C, false).await;
        set_isolated(A, false).await;
        fixture.repair(A, false).await;
        fixture.repair(B, false).await;
        fixture.sleep(FLUSH_TIME).await;

        set_raft_blocked(true).await;
        cluster.crash(B, UnsyncedDataSurvival::Everything);
        cluster.engine_disk(B).set_record(fixture.location(&key), &key, None);
        cluster.network.set_link_blocked(A, B, true);
        cluster.network.set_link_blocked(B, A, true);
        cluster.start_node(B);
        fixture.sleep(SETTLE_TIME).await;
        assert!(!fixture.stores_tombstone(B, &key), "the tombstone was not flushed");
        fixture.repair(B, true).await;

        set_isolated(B, true).await;
        set_raft_blocked(false).await;
        fixture.repair(C, false).await;
        fixture.wait_for("the floor", || !fixture.stores_tombstone(A, &key)).await;
        set_isolated(B, false).await;

        let node = fixture.node(C);
        let read = retry(cluster, || node.get(key.clone(), at_level(Level::All))).await;
        cluster.shut_down();
        read.expect("all nodes are up").value.is_none()
    });
}

#[test]
fn corrupt_tombstone_keeps_the_floor_from_rising() {
    let corrupt = |fixture: &Fixture, key: &Key| {
        fixture.cluster.engine_disk(VICTIM).corrupt_row(fixture.location(key), key);
    };
    assert_detects_planted_bug(PlantedBug::LossKeepsSyncReports, async || {
        delete_survives_the_loss_of_its_first_copy(corrupt).await
    });
}

#[test]
fn tombstone_that_is_lost_in_a_restart_keeps_the_floor_from_rising() {
    let restart_without_row = |fixture: &Fixture, key: &Key| {
        fixture.cluster.crash(VICTIM, UnsyncedDataSurvival::Everything);
        fixture.cluster.engine_disk(VICTIM).set_record(fixture.location(key), key, None);
        fixture.cluster.start_node(VICTIM);
    };
    assert_detects_planted_bug(PlantedBug::LossKeepsSyncReports, async || {
        delete_survives_the_loss_of_its_first_copy(restart_without_row).await
    });
}

/// Only A accepts a delete, and its disk stalls until the fences have passed the tombstone. B's
/// only round with A starts during the stall.
#[test]
fn round_includes_the_writes_that_the_fence_has_waited_for() {
    const A: usize = VICTIM;
    const B: usize = 0;
    const C: usize = 1;
    assert_detects_planted_bug(PlantedBug::EndsReadBeforeFence, async || {
        let fixture = Fixture::with_manual_reaping().await;
        let cluster = &fixture.cluster;
        let key = Key::from("k0");
        // A cursor that is behind would read entries, including those after the end.
        fixture.repair(B, false).await;
        fixture.sleep(SETTLE_TIME).await;

        cluster.plant_bug(Some(InfrastructureBug::LostWrites));
        cluster.machine(A).set_disk_stalled(true);
        let deleted = fixture.node(A).delete(key.clone(), at_level(Level::One)).await;
        assert!(deleted.is_err(), "an owner has stored the tombstone");
        fixture.sleep(REAP_AFTER * 2).await;
        cluster.plant_bug(None);
        let end_stall = async {
            fixture.sleep(Duration::from_secs(1)).await;
            cluster.machine(A).set_disk_stalled(false);
        };
        tokio::join!(fixture.repair(B, false), end_stall);
        fixture.sleep(SETTLE_TIME).await;
        assert!(fixture.stores_tombstone(A, &key), "the delete has expired in the commit queue");
        fixture.repair(C, false).await;
        fixture.repair(A, false).await;
        fixture.sleep(SETTLE_TIME).await;

        let node = fixture.node(C);
        let read = retry(cluster, || node.get(key.clone(), at_level(Level::All))).await;
        cluster.shut_down();
        read.expect("all nodes are up").value.is_none()
    });
}

#[test]
fn full_repair_replaces_a_corrupt_row_below_the_fence() {
    run_in_virtual_time(async {
        let fixture = Fixture::with_manual_reaping().await;
        let key = Key::from("k0");
        fixture.sleep(REAP_AFTER * 2).await;
        fixture.cluster.engine_disk(VICTIM).corrupt_row(fixture.location(&key), &key);
        fixture.repair(VICTIM, true).await;
        // The row is unreadable until a flush replaces it.
        fixture.sleep(FLUSH_TIME).await;
        assert!(fixture.stores(VICTIM, &key, OLD));
        fixture.cluster.shut_down();
    });
}

#[test]
fn only_a_full_repair_finds_a_silently_lost_row() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC).await;
        // The victim fetches the first row, and is sent the second.
        for (key, machine) in keys().zip([VICTIM, 0]) {
            fixture.lose_row(VICTIM, &key);
            fixture.repair(machine, false).await;
            assert!(!fixture.stores(VICTIM, &key, OLD), "a plain repair has compared the rows");
            fixture.repair(machine, true).await;
            assert!(fixture.stores(VICTIM, &key, OLD), "the repair on {machine} missed the row");
        }
        fixture.cluster.shut_down();
    });
}

#[test]
fn comparison_continues_after_a_row_that_cannot_be_copied() {
    /// The number of rows in one range of a comparison.
    const RANGE_ROWS: usize = 1024;
    run_in_virtual_time(async {
        let fixture = Fixture::with_manual_rounds(SPEC).await;
        let cluster = &fixture.cluster;
        let key = Key::from("k0");
        let location = fixture.location(&key);
        let earlier = (0..u32::MAX).map(|number| Key::from(format!("a{number:06}")));
        let earlier = earlier.filter(|it| fixture.location(it) == location);
        let earlier = Vec::from_iter(earlier.take(RANGE_ROWS + 1));
        let store = |machine: usize, key: &Key, timestamp: Timestamp| {
            let version = Version { timestamp, incarnation: Incarnation(1) };
            let record = RowData::new(version, Some(Bytes::from(OLD)));
            cluster.engine_disk(machine).set_record(location, key, Some(&record));
        };
        cluster.shut_down();
        for machine in 0..SPEC.machines {
            earlier[1..].iter().for_each(|key| store(machine, key, Timestamp(1)));
        }
        (0..VICTIM).for_each(|machine| store(machine, &earlier[0], Timestamp::MAX_PLAUSIBLE));
        fixture.start_nodes().await;
        fixture.sleep(FLUSH_TIME).await;

        fixture.lose_row(VICTIM, &key);
        fixture.repair(VICTIM, true).await;
        assert!(!fixture.stores(VICTIM, &earlier[0], OLD), "the timestamp was accepted");
        assert!(fixture.stores(VICTIM, &key, OLD), "the comparison ended at the first range");
        cluster.shut_down();
    });
}

#[test]
fn scrub_resumes_after_a_restart_and_finds_a_silently_lost_row() {
    const PARTITIONS: u32 = 16;
    run_in_virtual_time(async {
        // With two nodes, a pass compares each partition once.
        let spec = ClusterSpec {
            machines: 2,
            partitions: PARTITIONS,
            replication: Replication { factor: 2, read_quorum: 1, write_quorum: 2 },
            repair_mode: RepairMode::Everything,
            ..SPEC
        };
        let fixture = Fixture::start(spec).await;
        let cluster = &fixture.cluster;
        let last = keys().max_by_key(|key| fixture.location(key)).expect("there are keys");
        fixture.lose_row(1, &last);
        let set_delay = |delay: Duration| {
            cluster.network.set_link_delay(0, 1, delay);
            cluster.network.set_link_delay(1, 0, delay);
        };
        // Each comparison takes a second, so the pass stores its progress before the crash.
        set_delay(Duration::from_millis(500));
        let before = fixture.comparisons();
        fixture.wait_for("the scrub", || fixture.comparisons() >= before + 5).await;
        assert!(!fixture.stores(1, &last, OLD), "the scrub has already reached the row");
        cluster.shut_down();
        set_delay(Duration::ZERO);

        fixture.start_nodes().await;
        assert!(fixture.converges_to(OLD).await, "the pass was abandoned");
        fixture.sleep(SETTLE_TIME).await;
        assert!(fixture.comparisons() < u64::from(PARTITIONS), "the pass started over");
        cluster.shut_down();
    });
}
