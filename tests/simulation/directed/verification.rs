//! Replicas of a strong keyspace whose storage engine has silently lost or reverted rows.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::RequestError;
use coterie_core::planted::{PlantedBug, planted};
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::command::Action;
use coterie_core::shard::digest::StateDigest;
use coterie_core::types::{GroupId, Key, Row, RowData};
use coterie_node::config::GroupOptions;
use coterie_node::service::Node;
use coterie_node::service::repair::{self, ShardRepairProgress};
use coterie_storage::memory::MemoryDisk;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::backups::{BackupDestination, run_backup_request};
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::directed::corruption::{leader_seen_by, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, change_factor, create_keyspaces};

/// Small pages make a scan take many steps, and a short log makes new replicas need a snapshot.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    groups: GroupOptions {
        max_log_entries: 8,
        retained_log_entries: 2,
        snapshot_chunk_bytes: 256,
        ..crate::directed::SPEC.groups
    },
    repair_mode: RepairMode::Everything,
    ..crate::directed::SPEC
};

/// Without periodic scans, which would eventually find every lost row.
const SPEC_WITHOUT_SCRUB: ClusterSpec =
    ClusterSpec { repair_mode: RepairMode::AntiEntropy, ..SPEC };

/// Without periodic comparisons either.
const SPEC_WITHOUT_REPAIR: ClusterSpec = ClusterSpec { repair_mode: RepairMode::Hints, ..SPEC };

const KEYS: usize = 24;

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

fn key(number: usize) -> Key {
    Key::from(format!("key-{number:02}"))
}

/// A cluster with a strong keyspace of one shard.
struct Fixture {
    cluster: Arc<SimCluster>,
    group: GroupId,
    /// The machines that have a replica.
    hosts: Vec<usize>,
}

impl Fixture {
    /// Starts the cluster and writes [`KEYS`] keys.
    async fn start(factor: u32) -> Fixture {
        Fixture::start_with(SPEC, factor).await
    }

    async fn start_with(spec: ClusterSpec, factor: u32) -> Fixture {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
        start_initial_nodes(&cluster).await;
        let spec = KeyspaceSpec { name: strong::KEYSPACE, shards: Some(1), factor: Some(factor) };
        create_keyspaces(&cluster, &[spec], &mut rng.fork("keyspace")).await;
        let group = strong::group_of(&cluster, &key(0));
        let mut fixture = Fixture { cluster, group, hosts: Vec::new() };
        for number in 0..KEYS {
            fixture.write(number, "old").await;
        }
        fixture.wait_for_checkpoints().await;
        let is_host = |machine: &usize| fixture.stored(*machine, 0).is_some();
        let hosts = (0..SPEC.machines).filter(is_host).collect();
        fixture.hosts = hosts;
        assert_eq!(fixture.hosts.len(), factor as usize);
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("node is running").node
    }

    async fn write(&self, number: usize, value: &'static str) {
        for _ in 0..20 {
            let put = vec![(key(number), Action::Put(Bytes::from_static(value.as_bytes())))];
            if self.node(0).transact(put, strong_options()).await.is_ok() {
                return;
            }
            self.cluster.scheduler.sleep(Duration::from_millis(500)).await;
        }
        panic!("cannot write key {number}");
    }

    /// Waits until all rows are in the engines, so that a restart restores none from the WAL.
    async fn wait_for_checkpoints(&self) {
        self.cluster.scheduler.sleep(Duration::from_secs(15)).await;
    }

    /// Returns the record of a key in a node's store.
    fn stored(&self, machine: usize, number: usize) -> Option<RowData> {
        let node = self.node(machine);
        node.store().ok()?.read(self.group.data_location(), &key(number)).expect("readable")
    }

    /// Stops the given machines, changes the disk of each, and starts them again.
    fn restart_with(&self, machines: &[usize], change: impl Fn(usize, &MemoryDisk)) {
        for &machine in machines {
            self.cluster.crash(machine, UnsyncedDataSurvival::Everything);
            let disk = self.cluster.engine_disk(machine);
            assert!(disk.contains(self.group.data_location(), &key(KEYS - 1)), "not checkpointed");
            change(machine, disk);
        }
        machines.iter().for_each(|machine| self.cluster.start_node(*machine));
    }

    fn lose_row(&self, disk: &MemoryDisk, number: usize) {
        disk.lose_row(self.group.data_location(), &key(number));
    }

    /// Restarts a machine without a row, and with a digest that matches the remaining rows.
    fn restart_diverged(&self, machine: usize) {
        let lost = StateDigest::of_record(
            self.group.keyspace,
            &key(7),
            &self.stored(machine, 7).expect("stored"),
        );
        let location = self.group.state_location();
        self.restart_with(&[machine], |_, disk| {
            self.lose_row(disk, 7);
            let record = disk.record(location, &AppliedState::row_key()).expect("stored");
            let row = Row { record, ..AppliedState::default().to_row() };
            let mut applied = AppliedState::from_row(&row).expect("valid").expect("present");
            applied.digest -= lost;
            disk.set_record(location, &row.key, Some(&applied.to_row().record));
        });
    }

    /// Makes a row fail its checksum while the node keeps running.
    fn corrupt_row(&self, machine: usize, number: usize) {
        self.cluster.engine_disk(machine).corrupt_row(self.group.data_location(), &key(number));
    }

    /// Returns the machine of the leader, followed by those of the two followers.
    async fn leader_and_followers(&self) -> [usize; 3] {
        let leader = leader_seen_by(&self.cluster, self.group, 0).await;
        let nodes = self.cluster.node_ids();
        let leader = (0..3).find(|machine| Some(nodes[machine]) == leader).expect("has a leader");
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    /// Returns whether every key is stored on exactly `count` of the running nodes.
    fn has_copies_of_each_key(&self, count: usize) -> bool {
        let machines = self.cluster.running_machines();
        let copies = |number| machines.iter().filter_map(|it| self.stored(*it, number)).count();
        (0..KEYS).all(|number| copies(number) == count)
    }

    /// Returns the value of a metric on each machine.
    fn metric(&self, name: &str) -> Vec<u64> {
        let value = |machine| {
            let text = self.cluster.session(machine)?.node.reports.metrics_text();
            text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        };
        (0..SPEC.machines).map(|machine| value(machine).unwrap_or(0)).collect()
    }

    /// Waits until each machine has rebuilt its replica the given number of times. Then returns
    /// whether all replicas have all keys, with the same records.
    async fn is_repaired_by_rebuilds(&self, rebuilds: [u64; 3]) -> bool {
        let is_rebuilt = || self.metric("coterie_group_rebuilds_total") == rebuilds;
        let is_complete = |number| {
            let first = self.stored(0, number);
            first.is_some() && (1..SPEC.machines).all(|other| self.stored(other, number) == first)
        };
        let is_repaired = || is_rebuilt() && (0..KEYS).all(is_complete);
        let is_repaired = wait_until(&self.cluster, STEP_TIMEOUT, is_repaired).await;
        let mismatches = self.metric("coterie_group_digest_mismatches_total");
        let corrupt = self.metric("coterie_groups_corrupt");
        println!("repaired: {is_repaired}, mismatches: {mismatches:?}, corrupt: {corrupt:?}");
        self.cluster.shut_down();
        is_repaired && mismatches == rebuilds && corrupt == [0; 3]
    }

    /// Runs a repair on all nodes, and returns the result of each.
    async fn repair(&self, accept_loss: bool) -> Vec<ShardRepairProgress> {
        let start = |node: &Arc<Node>| {
            let mode = repair::RepairMode { accept_loss, ..Default::default() };
            let started = node.repairs.start_repair(Some(strong::KEYSPACE), None, mode);
            started.expect("the repair starts").partitions.run
        };
        let nodes = self.cluster.running_nodes();
        let runs: Vec<u64> = nodes.iter().map(start).collect();
        let progress = || -> Vec<ShardRepairProgress> {
            let of = |(node, run): (&Arc<Node>, &u64)| node.repairs.repair_progress(*run);
            nodes.iter().zip(&runs).map(|run| of(run).expect("the run is known").shards).collect()
        };
        let is_done = || progress().iter().all(ShardRepairProgress::is_done);
        assert!(wait_until(&self.cluster, 2 * STEP_TIMEOUT, is_done).await, "{:?}", progress());
        progress()
    }

    /// Takes a backup, which is incremental unless it is the first.
    async fn back_up(&self, destination: &BackupDestination, name: &str) {
        let mut request = destination.request("create", name, strong::KEYSPACE);
        request.incremental = true;
        let result = run_backup_request(&self.cluster, 0, &request).await;
        result.expect("the node is up").expect("the backup completes");
    }

    /// Takes another backup, and returns whether it restores the values that clients read.
    async fn is_next_backup_exact(&self, destination: &BackupDestination) -> bool {
        self.back_up(destination, "next").await;
        self.is_backup_exact(destination, "next").await
    }

    /// Returns whether a backup restores the values that clients read.
    async fn is_backup_exact(&self, destination: &BackupDestination, name: &str) -> bool {
        let mut request = destination.request("restore", name, strong::KEYSPACE);
        request.into = Some("copy".to_owned());
        let result = run_backup_request(&self.cluster, 0, &request).await;
        result.expect("the node is up").expect("the restore completes");
        let mut is_exact = true;
        for number in 0..KEYS {
            let options = RequestOptions { keyspace: Some("copy".into()), ..strong_options() };
            let restored = self.node(0).get(key(number), options).await.expect("readable");
            let current = self.node(0).get(key(number), strong_options()).await.expect("readable");
            is_exact &= restored.value == current.value;
        }
        self.cluster.shut_down();
        is_exact
    }

    /// Waits until every one of `machines` warns that it has no intact replica to rebuild from.
    async fn warns_of_unrepairable_replica(&self, machines: &[usize]) -> bool {
        let warns = |machine: &usize| {
            let status = self.cluster.session(*machine).map(|it| it.node.reports.status());
            status.is_some_and(|it| it.warnings.iter().any(|it| it.text.contains("--accept-loss")))
        };
        wait_until(&self.cluster, STEP_TIMEOUT, || machines.iter().all(warns)).await
    }
}

#[test]
fn lost_row_is_not_reported_as_absent_until_the_loss_is_accepted() {
    assert_detects_planted_bug(PlantedBug::SuspectReplicaServes, async || {
        let fixture = Fixture::start(3).await;
        // Push the row out of the WAL, from which it would be restored.
        for _ in 0..200 {
            fixture.write(0, "new").await;
        }
        fixture.wait_for_checkpoints().await;
        fixture.restart_with(&[0, 1, 2], |machine, disk| {
            fixture.lose_row(disk, 7);
            fixture.cluster.record_salvage(machine);
        });
        assert!(fixture.warns_of_unrepairable_replica(&[0, 1, 2]).await);
        fixture.wait_for_checkpoints().await;
        let was_served = fixture.node(0).get(key(7), strong_options()).await.is_ok();
        fixture.repair(true).await;
        let kept = fixture.node(0).get(key(8), strong_options()).await;
        assert!(kept.expect("the loss is accepted").value.is_some());
        fixture.cluster.shut_down();
        !was_served
    });
}

#[test]
fn lost_row_is_restored() {
    assert_detects_planted_bug(PlantedBug::ScanMismatchIgnored, async || {
        let fixture = Fixture::start(3).await;
        fixture.restart_with(&[1], |_, disk| fixture.lose_row(disk, 7));
        fixture.is_repaired_by_rebuilds([0, 1, 0]).await
    });
}

/// Two of three replicas have reverted the same row, so a majority vote over the stored rows would
/// choose the wrong version. One of them also leads the group.
#[test]
fn reverted_row_is_restored_from_the_only_intact_replica() {
    assert!(run_in_virtual_time(async {
        let fixture = Fixture::start(3).await;
        let old = fixture.stored(0, 7);
        fixture.write(7, "new").await;
        fixture.wait_for_checkpoints().await;
        let location = fixture.group.data_location();
        // While the intact replica is down, the corrupt ones elect a leader and keep their rows.
        fixture.cluster.crash(0, UnsyncedDataSurvival::Everything);
        fixture.restart_with(&[1, 2], |_, disk| disk.set_record(location, &key(7), old.as_ref()));
        fixture.wait_for_checkpoints().await;
        assert!(leader_seen_by(&fixture.cluster, fixture.group, 1).await.is_some());
        assert_eq!(fixture.metric("coterie_groups_corrupt"), [0, 1, 1]);
        assert_eq!(fixture.stored(1, 7), old);
        fixture.cluster.start_node(0);
        let is_running = || fixture.cluster.session(0).is_some();
        assert!(wait_until(&fixture.cluster, STEP_TIMEOUT, is_running).await);
        assert_ne!(fixture.stored(0, 7), old);
        fixture.is_repaired_by_rebuilds([0, 1, 1]).await
    }));
}

#[test]
fn replica_that_lost_its_applied_state_is_rebuilt() {
    assert!(run_in_virtual_time(async {
        let fixture = Fixture::start(3).await;
        let location = fixture.group.state_location();
        fixture.restart_with(&[2], |_, disk| {
            disk.set_record(location, &AppliedState::row_key(), None);
        });
        fixture.is_repaired_by_rebuilds([0, 0, 1]).await
    }));
}

/// The replica's rows match its own digest, as they would if it had applied an entry incorrectly.
#[test]
fn replica_that_differs_from_the_majority_is_rebuilt() {
    assert_detects_planted_bug(PlantedBug::ReplicaDigestsNotCompared, async || {
        let fixture = Fixture::start(3).await;
        fixture.restart_diverged(1);
        fixture.is_repaired_by_rebuilds([0, 1, 0]).await
    });
}

/// The sweep does not read a shard after a restart unless the scan has found a tombstone. If it
/// read every shard, it would remove the tombstone despite the planted bug.
#[test]
fn tombstone_from_before_a_restart_is_found_by_the_scan_and_swept() {
    assert_detects_planted_bug(PlantedBug::ScannedTombstonesIgnored, async || {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let tombstone = RowData::new(fixture.stored(1, 7).expect("stored").version, None);
        // Delete the key, so that the watermark rises above `tombstone`.
        let delete = vec![(key(7), Action::Delete)];
        fixture.node(0).transact(delete, strong_options()).await.expect("nodes are up");
        let is_swept = || fixture.stored(1, 7).is_none();
        assert!(wait_until(&fixture.cluster, STEP_TIMEOUT, is_swept).await);
        fixture.wait_for_checkpoints().await;

        let location = fixture.group.data_location();
        fixture.restart_with(&[1], |_, disk| disk.set_record(location, &key(7), Some(&tombstone)));
        let is_open = || fixture.cluster.session(1).is_some() && fixture.stored(1, 7).is_some();
        assert!(wait_until(&fixture.cluster, STEP_TIMEOUT, is_open).await);
        let is_swept_again = wait_until(&fixture.cluster, STEP_TIMEOUT, is_swept).await;
        fixture.cluster.shut_down();
        is_swept_again
    });
}

#[test]
fn scan_is_exact_under_concurrent_writes() {
    assert_detects_planted_bug(PlantedBug::ScanIgnoresConcurrentWrites, async || {
        let fixture = Fixture::start(3).await;
        let is_finished = Cell::new(false);
        let writes = async {
            for number in (0..).step_by(7).take_while(|_| !is_finished.get()) {
                fixture.write(number % KEYS, "new").await;
            }
        };
        let repairs = async {
            for machine in 0..SPEC.machines {
                fixture.cluster.machine(machine).set_max_disk_job_ms(Some(20));
            }
            let has_mismatch = || fixture.metric("coterie_group_digest_mismatches_total") != [0; 3];
            let mut is_healthy = true;
            for _ in 0..3 {
                // If scans report false mismatches, a repair may rebuild replicas indefinitely.
                let results = tokio::select! { biased;
                    true = wait_until(&fixture.cluster, 2 * STEP_TIMEOUT, has_mismatch) => break,
                    results = fixture.repair(false) => results,
                };
                println!("{results:?}");
                is_healthy &= results.iter().all(|it| it.verified == 1 && it.rebuilt.is_empty());
                if !is_healthy {
                    break;
                }
            }
            is_finished.set(true);
            is_healthy
        };
        let ((), is_healthy) = tokio::join!(writes, repairs);
        let mismatches = fixture.metric("coterie_group_digest_mismatches_total");
        fixture.cluster.shut_down();
        is_healthy && mismatches == [0; 3]
    });
}

/// Each replica has lost a different row. All of them keep their rows until an operator accepts the
/// loss, and then they adopt the leader's.
#[test]
fn rows_are_kept_if_no_replica_is_intact() {
    assert_detects_planted_bug(PlantedBug::RebuiltFromCorruptReplica, async || {
        let fixture = Fixture::start(3).await;
        fixture.restart_with(&[0, 1, 2], |machine, disk| fixture.lose_row(disk, machine));
        let warns = fixture.warns_of_unrepairable_replica(&[0, 1, 2]).await;
        let copies = |number| (0..3).filter_map(|machine| fixture.stored(machine, number)).count();
        if !warns || (0..3).any(|number| copies(number) != 2) {
            fixture.cluster.shut_down();
            return false;
        }
        let results = fixture.repair(false).await;
        assert!(results.iter().all(|it| it.failures.len() == 1), "{results:?}");
        let results = fixture.repair(true).await;
        assert!(results.iter().all(|it| it.verified == 1), "{results:?}");
        assert_eq!(results.iter().map(|it| it.accepted.len()).sum::<usize>(), 1, "{results:?}");
        assert_eq!(results.iter().map(|it| it.rebuilt.len()).sum::<usize>(), 2, "{results:?}");
        let mut counts = [0, 1, 2].map(copies);
        counts.sort_unstable();
        fixture.cluster.shut_down();
        counts == [0, 3, 3]
    });
}

/// With one replica, a loss is reported even if the key is written again. The report survives a
/// change of the replication factor, and an accepted loss survives a restart.
#[test]
fn loss_in_the_only_replica_is_reported_until_it_is_accepted() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(1).await;
        let hosts = fixture.hosts.clone();
        fixture.restart_with(&hosts, |_, disk| fixture.lose_row(disk, 7));
        assert!(fixture.warns_of_unrepairable_replica(&hosts).await);
        fixture.write(7, "new").await;
        assert_eq!(fixture.repair(false).await[hosts[0]].failures.len(), 1);

        assert!(change_factor(Arc::clone(&fixture.cluster), strong::KEYSPACE, 3).await);
        assert!(fixture.warns_of_unrepairable_replica(&[0, 1, 2]).await);
        fixture.wait_for_checkpoints().await;
        let results = fixture.repair(true).await;
        assert!(results.iter().all(|it| it.verified == 1), "{results:?}");

        fixture.wait_for_checkpoints().await;
        fixture.restart_with(&[0, 1, 2], |_, _| {});
        fixture.wait_for_checkpoints().await;
        assert!(fixture.metric("coterie_group_scans_total").iter().all(|scans| *scans > 0));
        assert!(fixture.is_repaired_by_rebuilds([0; 3]).await);
    });
}

/// The leader accepts a loss, but is deposed before it can replicate any entry, and later crashes.
#[test]
fn backup_is_exact_if_the_leader_changes_while_a_loss_is_accepted() {
    assert_detects_planted_bug(PlantedBug::IncrementalAcrossLoss, async || {
        let fixture = Fixture::start(3).await;
        let destination = BackupDestination::new();
        fixture.back_up(&destination, "base").await;
        fixture.restart_with(&[0, 1, 2], |_, disk| fixture.lose_row(disk, 7));
        assert!(fixture.warns_of_unrepairable_replica(&[0, 1, 2]).await);
        let [leader, follower, other] = fixture.leader_and_followers().await;
        let block_entries = |is_blocked| {
            fixture.cluster.network.set_raft_blocked(follower, is_blocked);
            fixture.cluster.network.set_raft_blocked(other, is_blocked);
        };
        block_entries(true);
        let mode = repair::RepairMode { accept_loss: true, ..Default::default() };
        let started = fixture.node(leader).repairs.start_repair(Some(strong::KEYSPACE), None, mode);
        started.expect("the repair starts");
        let is_accepted = || fixture.metric("coterie_groups_corrupt")[leader] == 0;
        assert!(wait_until(&fixture.cluster, STEP_TIMEOUT, is_accepted).await);
        fixture.cluster.network.set_partitioned(&[leader].into(), true);
        block_entries(false);
        fixture.wait_for_checkpoints().await;
        let put = vec![(key(0), Action::Put(Bytes::from_static(b"new")))];
        fixture.node(follower).transact(put, strong_options()).await.expect("has a new leader");
        fixture.cluster.network.set_partitioned(&[leader].into(), false);
        let is_repaired = || fixture.metric("coterie_groups_corrupt") == [0; 3];
        assert!(wait_until(&fixture.cluster, 3 * STEP_TIMEOUT, is_repaired).await);
        fixture.restart_with(&[leader], |_, _| {});
        fixture.wait_for_checkpoints().await;
        fixture.is_next_backup_exact(&destination).await
    });
}

/// The base lacks a row, as it can if no voter is comparable with a diverged leader. The repair
/// gives that row no new revision.
#[test]
fn backup_is_exact_after_the_source_of_its_base_was_rebuilt() {
    assert_detects_planted_bug(PlantedBug::IncrementalAcrossLoss, async || {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let [leader, ..] = fixture.leader_and_followers().await;
        fixture.lose_row(fixture.cluster.engine_disk(leader), 7);
        let destination = BackupDestination::new();
        let bug = Some(PlantedBug::IncrementalAcrossLoss).filter(|bug| planted(*bug));
        PlantedBug::set(Some(PlantedBug::BackupNotVerified));
        fixture.back_up(&destination, "base").await;
        PlantedBug::set(bug);
        let results = fixture.repair(false).await;
        assert_eq!(results[leader].rebuilt.len(), 1, "{results:?}");
        assert!(fixture.has_copies_of_each_key(3));
        fixture.is_next_backup_exact(&destination).await
    });
}

/// No scan is due, so only the backup can notice that the leader has lost a row.
#[test]
fn backup_is_exact_if_the_leader_is_silently_corrupt() {
    for is_incremental in [false, true] {
        assert_detects_planted_bug(PlantedBug::BackupNotVerified, async || {
            let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
            let destination = BackupDestination::new();
            if is_incremental {
                fixture.back_up(&destination, "base").await;
            }
            fixture.write(7, "new").await;
            fixture.wait_for_checkpoints().await;
            let [leader, ..] = fixture.leader_and_followers().await;
            fixture.lose_row(fixture.cluster.engine_disk(leader), 7);
            assert!(fixture.stored(leader, 7).is_none());
            fixture.back_up(&destination, "next").await;
            fixture.repair(false).await;
            fixture.is_backup_exact(&destination, "next").await
        });
    }
}

/// The digest does not cover tombstones, so only the salvage reveals that the base may lack a delete.
#[test]
fn backup_is_exact_after_the_source_of_its_base_was_salvaged() {
    assert!(run_in_virtual_time(async {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let destination = BackupDestination::new();
        fixture.back_up(&destination, "first").await;
        let delete = vec![(key(7), Action::Delete)];
        fixture.node(0).transact(delete, strong_options()).await.expect("nodes are up");
        fixture.wait_for_checkpoints().await;
        let [leader, ..] = fixture.leader_and_followers().await;
        assert!(fixture.stored(leader, 7).is_some(), "the backup holds the tombstone");
        fixture.lose_row(fixture.cluster.engine_disk(leader), 7);
        fixture.back_up(&destination, "base").await;
        fixture.restart_with(&[leader], |machine, _| fixture.cluster.record_salvage(machine));
        fixture.wait_for_checkpoints().await;
        fixture.is_next_backup_exact(&destination).await
    }));
}

#[test]
fn backup_fails_if_the_only_replica_is_silently_corrupt() {
    assert_detects_planted_bug(PlantedBug::BackupNotVerified, async || {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 1).await;
        fixture.lose_row(fixture.cluster.engine_disk(fixture.hosts[0]), 7);
        let destination = BackupDestination::new();
        let request = destination.request("create", "base", strong::KEYSPACE);
        let result = run_backup_request(&fixture.cluster, 0, &request).await;
        let result = result.expect("the node is up");
        let is_reported = result
            .is_err_and(|error| error.to_string().contains("failed verification"))
            && fixture.warns_of_unrepairable_replica(&fixture.hosts).await;
        fixture.cluster.shut_down();
        is_reported
    });
}

/// The leader's rows match its own digest, and no comparison is due.
#[test]
fn backup_is_exact_if_the_leader_differs_from_the_majority() {
    assert_detects_planted_bug(PlantedBug::BackupNotVerified, async || {
        let fixture = Fixture::start_with(SPEC_WITHOUT_REPAIR, 3).await;
        let [leader, ..] = fixture.leader_and_followers().await;
        fixture.restart_diverged(leader);
        fixture.wait_for_checkpoints().await;
        let [successor, ..] = fixture.leader_and_followers().await;
        if successor != leader {
            let target = fixture.cluster.node_ids()[&leader];
            let result = fixture.node(successor).raft.transfer_leader(fixture.group, target).await;
            result.expect("the replica has caught up");
            fixture.wait_for_checkpoints().await;
        }
        assert!(fixture.stored(leader, 7).is_none());
        let destination = BackupDestination::new();
        fixture.back_up(&destination, "base").await;
        fixture.repair(false).await;
        fixture.is_backup_exact(&destination, "base").await
    });
}

#[test]
fn backup_passes_verification_under_concurrent_writes() {
    assert!(run_in_virtual_time(async {
        let fixture = Fixture::start(3).await;
        let destination = BackupDestination::new();
        (0..3).for_each(|machine| fixture.cluster.machine(machine).set_max_disk_job_ms(Some(50)));
        let writes = async {
            for number in 0..usize::MAX {
                fixture.write(number % 3, "new").await;
            }
        };
        let backups = async {
            for number in 0..8 {
                fixture.back_up(&destination, &format!("backup-{number}")).await;
            }
        };
        tokio::select! { biased;
            () = backups => {}
            () = writes => {}
        }
        fixture.is_repaired_by_rebuilds([0; 3]).await
    }));
}

/// One replica loses a row after its last scan. In one of the runs, it is the replica that remains.
#[test]
fn lowering_the_replication_factor_keeps_an_intact_replica() {
    for machine in 0..SPEC.machines {
        run_in_virtual_time(async {
            let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
            fixture.lose_row(fixture.cluster.engine_disk(machine), 7);
            assert!(fixture.stored(machine, 7).is_none());
            assert!(change_factor(Arc::clone(&fixture.cluster), strong::KEYSPACE, 1).await);
            let is_done = || fixture.has_copies_of_each_key(1);
            assert!(wait_until(&fixture.cluster, 3 * STEP_TIMEOUT, is_done).await, "{machine}");
            fixture.cluster.shut_down();
        });
    }
}

#[test]
fn shard_without_an_intact_replica_can_shrink() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(3).await;
        fixture.restart_with(&[0, 1, 2], |_, disk| fixture.lose_row(disk, 7));
        assert!(fixture.warns_of_unrepairable_replica(&[0, 1, 2]).await);
        assert!(change_factor(Arc::clone(&fixture.cluster), strong::KEYSPACE, 1).await);
        let is_done = || (0..3).filter_map(|machine| fixture.stored(machine, 0)).count() == 1;
        assert!(wait_until(&fixture.cluster, 3 * STEP_TIMEOUT, is_done).await);
        fixture.cluster.shut_down();
    });
}

/// The leader is corrupt, one follower is behind the compacted log, and the other is down.
#[test]
fn loss_can_be_accepted_if_the_only_intact_replica_needs_a_snapshot() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(3).await;
        fixture.cluster.crash(1, UnsyncedDataSurvival::Everything);
        fixture.wait_for_checkpoints().await;
        for number in 0..KEYS {
            fixture.write(number, "new").await;
        }
        fixture.wait_for_checkpoints().await;
        fixture.cluster.crash(2, UnsyncedDataSurvival::Everything);
        fixture.restart_with(&[0], |_, disk| fixture.lose_row(disk, 7));
        fixture.wait_for_checkpoints().await;
        fixture.cluster.start_node(1);
        fixture.wait_for_checkpoints().await;
        assert!(fixture.warns_of_unrepairable_replica(&[0]).await);
        assert!(fixture.stored(1, 7).is_some(), "the follower keeps its rows");
        let results = fixture.repair(true).await;
        assert_eq!(results[0].accepted.len(), 1, "{results:?}");
        fixture.write(7, "newer").await;
        let is_done = || (0..KEYS).all(|it| fixture.stored(0, it) == fixture.stored(1, it));
        assert!(wait_until(&fixture.cluster, STEP_TIMEOUT, is_done).await);
        fixture.cluster.shut_down();
    });
}

/// The leader loses a row after its last scan, so the follower's first rebuild fails.
#[test]
fn leader_is_scanned_again_when_a_replica_is_rebuilt_from_it() {
    run_in_virtual_time(async {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let [leader, follower, _] = fixture.leader_and_followers().await;
        fixture.lose_row(fixture.cluster.engine_disk(leader), 3);
        assert!(fixture.stored(leader, 3).is_none());
        fixture.restart_with(&[follower], |_, disk| fixture.lose_row(disk, 7));
        let is_done = || fixture.has_copies_of_each_key(3);
        assert!(wait_until(&fixture.cluster, 3 * STEP_TIMEOUT, is_done).await);
        fixture.cluster.shut_down();
    });
}

/// A write needs a row that fails its checksum on both followers. No scan is due.
#[test]
fn followers_with_an_unreadable_row_are_rebuilt_one_at_a_time() {
    assert!(run_in_virtual_time(async {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let [leader, first, second] = fixture.leader_and_followers().await;
        fixture.corrupt_row(first, 7);
        fixture.corrupt_row(second, 7);
        fixture.write(7, "new").await;
        // A snapshot drops all rows first, and restores the last key last.
        let is_complete = |machine| fixture.stored(machine, KEYS - 1).is_some();
        let mut rebuilds = [1; 3];
        rebuilds[leader] = 0;
        for _ in 0..STEP_TIMEOUT.as_millis() {
            assert!(is_complete(first) || is_complete(second), "both followers dropped their rows");
            fixture.cluster.scheduler.sleep(Duration::from_millis(1)).await;
        }
        fixture.is_repaired_by_rebuilds(rebuilds).await
    }));
}

/// The leader cannot apply a write, which therefore succeeds only under another leader.
#[test]
fn leader_with_an_unreadable_row_steps_down_and_is_rebuilt() {
    assert!(run_in_virtual_time(async {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let [leader, ..] = fixture.leader_and_followers().await;
        fixture.corrupt_row(leader, 7);
        fixture.write(7, "new").await;
        fixture.wait_for_checkpoints().await;
        let mut rebuilds = [0; 3];
        rebuilds[leader] = 1;
        fixture.is_repaired_by_rebuilds(rebuilds).await
    }));
}

/// Every replica needs a row that fails its checksum, so a snapshot could repair none of them.
#[test]
fn rows_are_kept_if_every_replica_has_an_unreadable_row() {
    run_in_virtual_time(async {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let snapshots_sent = fixture.metric("coterie_group_snapshots_sent_total");
        (0..3).for_each(|machine| fixture.corrupt_row(machine, 7));
        let put = vec![(key(7), Action::Put(Bytes::from_static(b"new")))];
        assert!(fixture.node(0).transact(put, strong_options()).await.is_err());
        assert!(fixture.warns_of_unrepairable_replica(&[0, 1, 2]).await);
        assert_eq!(fixture.metric("coterie_group_snapshots_sent_total"), snapshots_sent);
        assert!((0..3).all(|machine| fixture.stored(machine, KEYS - 1).is_some()));
        fixture.cluster.shut_down();
    });
}

/// Reporting that a keyspace does not exist takes a linearizable read of the cluster metadata.
#[test]
fn cluster_metadata_is_readable_if_its_row_is_corrupt() {
    run_in_virtual_time(async {
        let fixture = Fixture::start_with(SPEC_WITHOUT_SCRUB, 3).await;
        let location = GroupId::SYSTEM.state_location();
        let state_key = Key::from("state");
        for machine in 0..3 {
            let disk = fixture.cluster.engine_disk(machine);
            assert!(disk.contains(location, &state_key), "not checkpointed");
            disk.corrupt_row(location, &state_key);
        }
        let options = RequestOptions { keyspace: Some("missing".into()), ..strong_options() };
        let result = fixture.node(0).transact(vec![(key(0), Action::Read)], options).await;
        assert!(matches!(result, Err(RequestError::UnknownKeyspace { .. })), "{result:?}");
        fixture.cluster.shut_down();
    });
}
