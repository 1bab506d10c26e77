//! Rows below the reap floor. A restore of them must survive ring changes and salvage, and deleted
//! ones must not return from an old disk image. A refilling owner must not lose changes to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::kv::{Operation, Reply};
use coterie_core::planted::PlantedBug;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, KeyspaceId, MergeStrategy, PartitionId};
use coterie_node::service::Node;
use coterie_node::service::listing::ListRequest;
use coterie_proto::v1::{BackupRequest, Replacement, RingChange};
use coterie_storage::memory::MemoryDisk;
use coterie_storage::wal::list_segments;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::aged::rows::{Change, OldRow, Progress, RowKind};
use crate::backups::{BackupDestination, run_backup_request};
use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::changes_of_old_rows_take_effect;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions, SetUpdate};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    repair_mode: RepairMode::Reaping,
    ..crate::directed::SPEC
};

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

const SHORT_TTL: Duration = Duration::from_secs(1);

/// A last-write-wins keyspace and a CRDT keyspace.
const KEYSPACES: [&str; 2] = ["default", SETS];
const SETS: &str = "sets";

/// The value, or the set element, that every key starts with.
const ORIGINAL: &str = "original";

/// The machine that misses a restore, or that starts from an old disk image.
const STALE: usize = 2;

fn keys() -> impl Iterator<Item = Key> {
    (0..12).map(|number| Key::from(format!("k{number}")))
}

fn options(keyspace: &str, level: Level) -> RequestOptions {
    RequestOptions { keyspace: Some(keyspace.into()), level: Some(level), ..Default::default() }
}

fn add_element(element: &'static str) -> Operation {
    let add = BTreeSet::from([Bytes::from_static(element.as_bytes())]);
    Operation::UpdateSet { update: SetUpdate { add, ..SetUpdate::default() }, ttl: None }
}

fn contains_original(value: Option<Bytes>) -> bool {
    value.is_some_and(|value| String::from_utf8_lossy(&value).contains(ORIGINAL))
}

fn restored_name(keyspace: &str) -> String {
    format!("restored-{keyspace}")
}

/// A cluster in which all [`keys`] have been written to all [`KEYSPACES`].
struct Fixture {
    cluster: Arc<SimCluster>,
    destination: BackupDestination,
}

impl Fixture {
    async fn start(spec: ClusterSpec) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        create_keyspace_with_merge_strategy(&cluster, SETS, MergeStrategy::Record, TIMEOUT).await;
        let fixture = Fixture { cluster, destination: BackupDestination::new() };
        let value = Bytes::from_static(ORIGINAL.as_bytes());
        fixture.write_all_keys(KEYSPACES[0], Operation::Put { value, ttl: None }).await;
        fixture.write_all_keys(SETS, add_element(ORIGINAL)).await;
        fixture
    }

    /// Starts five nodes that all own every key. They are also voters in the system group, which
    /// therefore outlasts the stale node and the refill of another one.
    async fn with_five_owners() -> Fixture {
        let replication = Replication { factor: 5, read_quorum: 3, write_quorum: 3 };
        let fixture = Fixture::start(ClusterSpec { machines: 5, replication, ..SPEC }).await;
        while system_group_voter_machines(&fixture.cluster).await.len() < 5 {
            fixture.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn write_all_keys(&self, keyspace: &str, operation: Operation) {
        let node = self.node(0);
        for key in keys() {
            let write =
                || node.request(key.clone(), operation.clone(), options(keyspace, Level::All));
            retry(&self.cluster, write).await.expect("all nodes are up");
        }
    }

    /// Sends a request for a key in [`SETS`] through `machine`.
    async fn send(&self, machine: usize, level: Level, key: &Key, operation: Operation) -> Reply {
        let node = self.node(machine);
        let request = || node.request(key.clone(), operation.clone(), options(SETS, level));
        retry(&self.cluster, request).await.expect("all nodes are up")
    }

    /// Waits until the floors of all partitions are above everything that has been written so far.
    async fn wait_for_floors(&self) {
        let now_ms = self.cluster.machine(0).wall_ms();
        let has_floors = |node: &Arc<Node>| {
            let Some(state) = node.cluster.system_state() else { return false };
            let passed = state.reap_state().floors().filter(|(_, it)| it.at.wall_ms() > now_ms);
            passed.count() == self.cluster.spec.partitions as usize
        };
        let have_floors = || self.cluster.running_nodes().iter().all(has_floors);
        assert!(wait_until(&self.cluster, TIMEOUT, have_floors).await, "the floors did not rise");
    }

    async fn run_backup(&self, request: &BackupRequest) {
        let result = run_backup_request(&self.cluster, 0, request).await;
        result.expect("the node is running").expect("a quorum is up");
    }

    async fn back_up(&self) {
        for keyspace in KEYSPACES {
            self.run_backup(&self.destination.request("create", keyspace, keyspace)).await;
        }
    }

    async fn restore(&self) {
        for keyspace in KEYSPACES {
            let request = self.destination.request("restore", keyspace, keyspace);
            self.run_backup(&BackupRequest { into: Some(restored_name(keyspace)), ..request })
                .await;
        }
    }

    /// Restores the missing keys, also without the stale node.
    async fn restore_in_place(&self) {
        for keyspace in KEYSPACES {
            let request = self.destination.request("restore", keyspace, keyspace);
            self.run_backup(&BackupRequest { missing_only: true, force: true, ..request }).await;
        }
    }

    /// Backs up all keys, and then applies `removal` to them.
    async fn with_removed_keys(spec: ClusterSpec, removal: Operation) -> Fixture {
        let fixture = Fixture::start(spec).await;
        fixture.back_up().await;
        for keyspace in KEYSPACES {
            fixture.write_all_keys(keyspace, removal.clone()).await;
        }
        fixture.cluster.scheduler.sleep(SHORT_TTL).await;
        fixture
    }

    /// Adds an element to every set, without the need for the stale node.
    async fn update_sets(&self, keyspace: &str, element: &'static str) {
        let node = self.node(0);
        for key in keys() {
            let write = || {
                node.request(key.clone(), add_element(element), options(keyspace, Level::Quorum))
            };
            retry(&self.cluster, write).await.expect("a quorum is up");
        }
    }

    fn start_repairs(&self) {
        for node in self.cluster.running_nodes() {
            node.repairs.start_repair(None, None, Default::default()).expect("the repair starts");
        }
    }

    async fn stop_stale_node(&self) {
        self.cluster.crash(STALE, UnsyncedDataSurvival::Everything);
        self.cluster.scheduler.sleep(Duration::from_secs(10)).await;
    }

    /// Restarts all nodes, after those in `salvaged` have salvaged their engines.
    async fn restart_after_salvage(&self, salvaged: &[usize]) {
        let cluster = &self.cluster;
        cluster.shut_down();
        cluster.set_paused(STALE, false);
        salvaged.iter().for_each(|machine| cluster.record_salvage(*machine));
        (0..cluster.spec.machines).for_each(|machine| cluster.start_node(machine));
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await, "no refill");
    }

    /// Returns whether a read from all owners finds the original value of `key`.
    async fn has_original(&self, keyspace: &str, key: &Key) -> bool {
        let node = &self.cluster.running_nodes()[0];
        let read = retry(&self.cluster, || node.get(key.clone(), options(keyspace, Level::All)));
        contains_original(read.await.expect("all nodes are up").value)
    }

    async fn has_all_originals(&self, keyspaces: &[impl AsRef<str>]) -> bool {
        let mut has_every_key = true;
        for keyspace in keyspaces {
            for key in keys() {
                has_every_key &= self.has_original(keyspace.as_ref(), &key).await;
            }
        }
        has_every_key
    }

    /// Reverts `key` in the default keyspace of a stopped node to its state in `before`.
    fn revert_row(&self, machine: usize, key: &Key, before: &MemoryDisk) {
        for partition in 0..SPEC.partitions as u16 {
            let location = (KeyspaceId::DEFAULT, PartitionId(partition));
            let old = before.record(location, key);
            self.cluster.engine_disk(machine).set_record(location, key, old.as_ref());
        }
    }

    fn stores_original(&self, machine: usize, keyspace: &str, key: &Key) -> bool {
        let record = read_local_record(&self.node(machine), Some(keyspace), key);
        contains_original(record.ok().flatten().and_then(|record| record.value))
    }

    fn stores_all_originals(&self, machine: usize) -> bool {
        KEYSPACES.iter().all(|it| keys().all(|key| self.stores_original(machine, it, &key)))
    }

    /// Restarts all nodes. The stale one gets no Raft messages, so it cannot check for a rollback.
    async fn restart_with_stale_node_cut_off(&self) {
        self.cluster.shut_down();
        self.cluster.network.set_raft_blocked(STALE, true);
        (0..self.cluster.spec.machines).for_each(|machine| self.cluster.start_node(machine));
        self.cluster.scheduler.sleep(Duration::from_secs(10)).await;
    }

    /// Returns whether a listing shows an original value, or `None` if it fails.
    async fn lists_original(&self, machine: usize, level: Level) -> Option<bool> {
        let options = options(KEYSPACES[0], level).into();
        let page = self.node(machine).listing.list_keys(ListRequest::default(), options).await;
        Some(page.ok()?.rows.into_iter().any(|row| contains_original(row.value)))
    }
}

/// Restores an old backup while one of three nodes is down, and replaces all three. The new nodes
/// copy from the node that missed the restore last. Returns whether they have every key.
async fn restored_keys_survive_replacement(is_restored_during_moves: bool) -> bool {
    let fixture = Fixture::start(ClusterSpec { machines: 6, late_joiners: 3, ..SPEC }).await;
    let cluster = &fixture.cluster;
    for machine in 3..6 {
        cluster.set_manual_join(machine);
        cluster.start_node(machine);
    }
    fixture.back_up().await;
    fixture.wait_for_floors().await;
    fixture.stop_stale_node().await;
    if !is_restored_during_moves {
        fixture.restore().await;
    }
    let pair = |old: u32| Replacement { old: format!("n{old}"), new: format!("n{}", old + 3) };
    let replace = (0..3).map(pair).collect();
    let change = RingChange { replace, force: true, ..RingChange::default() };
    fixture.node(0).ring.change_ring(&change).await.expect("the system group has a majority");
    (0..3).for_each(|machine| cluster.mark_as_leaving(machine));
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    if is_restored_during_moves {
        fixture.restore().await;
    }
    cluster.start_node(STALE);
    let is_replaced = || cluster.is_settled() && cluster.running_machines() == [3, 4, 5];
    assert!(wait_until(cluster, TIMEOUT, is_replaced).await, "the nodes were not replaced");

    let has_every_key = fixture.has_all_originals(&KEYSPACES.map(restored_name)).await;
    cluster.shut_down();
    has_every_key
}

#[test]
fn ring_change_after_a_restore_keeps_the_restored_keys() {
    assert!(run_in_virtual_time(restored_keys_survive_replacement(false)));
}

#[test]
fn ring_change_during_a_restore_keeps_the_restored_keys() {
    assert!(run_in_virtual_time(restored_keys_survive_replacement(true)));
}

#[test]
fn replica_that_missed_a_restore_is_repaired_when_it_returns() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(ClusterSpec { machines: 5, ..SPEC }).await;
        let cluster = &fixture.cluster;
        fixture.back_up().await;
        cluster.scheduler.sleep(REAP_AFTER * 2).await;
        fixture.stop_stale_node().await;
        fixture.restore().await;
        cluster.start_node(STALE);
        for keyspace in KEYSPACES.map(restored_name) {
            let is_owned = |key: &Key| cluster.primary_machines_in(&keyspace, key).contains(&STALE);
            let owned: Vec<Key> = keys().filter(is_owned).collect();
            assert!(!owned.is_empty());
            let has_rows =
                || owned.iter().all(|key| fixture.stores_original(STALE, &keyspace, key));
            assert!(wait_until(cluster, TIMEOUT, has_rows).await, "{keyspace} was not repaired");
        }
        cluster.shut_down();
    });
}

/// Deletes all keys, waits until their tombstones are reaped, and starts a node from an image that
/// still has them. Only the floors reveal the rollback: the image is from the node's last run, and
/// its peers have no later position. Then runs `action`, which returns whether a client saw a deleted
/// value. Returns whether no client did, and no other node has stored one.
async fn deleted_keys_stay_deleted(action: impl AsyncFn(&Fixture) -> bool) -> bool {
    let fixture = Fixture::with_five_owners().await;
    let cluster = &fixture.cluster;
    cluster.scheduler.sleep(Duration::from_secs(1)).await;
    let image = cluster.copy_disks(STALE);
    for keyspace in KEYSPACES {
        fixture.write_all_keys(keyspace, Operation::Delete).await;
    }
    fixture.wait_for_floors().await;
    cluster.shut_down();
    cluster.restore_disks(STALE, &image);
    cluster.forget_peer_positions();
    fixture.restart_with_stale_node_cut_off().await;
    assert!(keys().all(|key| fixture.stores_original(STALE, SETS, &key)));

    let was_seen = action(&fixture).await;
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let others = || (0..cluster.spec.machines).filter(|machine| *machine != STALE);
    let has_spread = KEYSPACES.iter().any(|keyspace| {
        keys().any(|key| others().any(|machine| fixture.stores_original(machine, keyspace, &key)))
    });
    cluster.shut_down();
    !was_seen && !has_spread
}

/// Reads all keys through `machine`, and returns whether one has its original value.
async fn reads_original(fixture: &Fixture, machine: usize, level: Level) -> bool {
    let mut was_seen = false;
    for keyspace in KEYSPACES {
        for key in keys() {
            let read = fixture.node(machine).get(key, options(keyspace, level)).await;
            was_seen |= read.is_ok_and(|read| contains_original(read.value));
        }
    }
    was_seen
}

#[test]
fn read_repair_does_not_spread_rows_from_an_old_image() {
    let read = async |fixture: &Fixture| reads_original(fixture, 0, Level::All).await;
    let scenario = async || deleted_keys_stay_deleted(read).await;
    assert_detects_planted_bug(PlantedBug::RolledBackRowsServed, scenario);
}

#[test]
fn listing_does_not_return_rows_from_an_old_image() {
    let list = async |fixture: &Fixture| fixture.lists_original(0, Level::All).await == Some(true);
    let scenario = async || deleted_keys_stay_deleted(list).await;
    assert_detects_planted_bug(PlantedBug::RolledBackRowsServed, scenario);
}

#[test]
fn refill_does_not_copy_rows_from_an_old_image() {
    let refill = async |fixture: &Fixture| {
        fixture.cluster.crash(0, UnsyncedDataSurvival::Everything);
        fixture.cluster.wipe_storage_engine(0);
        fixture.cluster.start_node(0);
        false
    };
    let scenario = async || deleted_keys_stay_deleted(refill).await;
    assert_detects_planted_bug(PlantedBug::RolledBackRowsServed, scenario);
}

#[test]
fn coordinator_with_an_old_image_does_not_return_its_rows_at_quorum() {
    let read_and_list = async |fixture: &Fixture| {
        reads_original(fixture, STALE, Level::Quorum).await
            || fixture.lists_original(STALE, Level::Quorum).await == Some(true)
    };
    let scenario = async || deleted_keys_stay_deleted(read_and_list).await;
    assert_detects_planted_bug(PlantedBug::RolledBackSenderTrusted, scenario);
}

/// The updated row is above the floor, but contains the deleted element.
#[test]
fn crdt_update_does_not_spread_values_from_an_old_image() {
    let update = async |fixture: &Fixture| {
        for key in keys() {
            let node = fixture.node(STALE);
            let _may_fail = node.request(key, add_element("new"), options(SETS, Level::One)).await;
        }
        false
    };
    let scenario = async || deleted_keys_stay_deleted(update).await;
    assert_detects_planted_bug(PlantedBug::RolledBackSenderTrusted, scenario);
}

#[test]
fn keys_that_corruption_has_brought_back_are_neither_served_nor_spread() {
    assert_detects_planted_bug(PlantedBug::SuspectRowsKept, async || {
        let fixture = Fixture::start(SPEC).await;
        let cluster = &fixture.cluster;
        fixture.wait_for_floors().await;
        let before = MemoryDisk::new();
        before.copy_from(cluster.engine_disk(STALE));
        fixture.write_all_keys(KEYSPACES[0], Operation::Delete).await;
        // By then the tombstones have left the WAL too.
        fixture.wait_for_floors().await;
        fixture.wait_for_floors().await;
        fixture.stop_stale_node().await;
        keys().for_each(|key| fixture.revert_row(STALE, &key, &before));
        cluster.record_salvage(STALE);
        cluster.start_node(STALE);
        let was_seen = fixture.lists_original(STALE, Level::One).await == Some(true);
        fixture.wait_for_floors().await;
        let is_deleted = fixture.lists_original(0, Level::All).await == Some(false);
        assert!(keys().all(|key| fixture.stores_original(STALE, SETS, &key)));
        cluster.shut_down();
        !was_seen && is_deleted
    });
}

#[test]
fn salvage_keeps_the_restored_keys_that_the_intact_owner_has_missed() {
    for is_paused in [false, true] {
        run_in_virtual_time(async {
            let fixture = Fixture::start(SPEC).await;
            fixture.back_up().await;
            fixture.wait_for_floors().await;
            if is_paused {
                fixture.cluster.set_paused(STALE, true);
                fixture.cluster.scheduler.sleep(Duration::from_secs(10)).await;
            } else {
                fixture.stop_stale_node().await;
            }
            fixture.restore().await;
            fixture.restart_after_salvage(&[0, 1]).await;
            assert!(fixture.has_all_originals(&KEYSPACES.map(restored_name)).await);
            fixture.cluster.shut_down();
        });
    }
}

/// Restores keys `delay_ms` after their `removal` was reaped, and crashes all nodes. Returns whether
/// each node has every key, both before and after that.
async fn keys_survive_restart(removal: Operation, delay_ms: u64, salvaged: &[usize]) -> bool {
    let fixture = Fixture::with_removed_keys(SPEC, removal).await;
    fixture.wait_for_floors().await;
    fixture.cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
    fixture.restore_in_place().await;
    let is_stored = || (0..SPEC.machines).all(|machine| fixture.stores_all_originals(machine));
    let was_restored = wait_until(&fixture.cluster, TIMEOUT, is_stored).await;
    (0..SPEC.machines).for_each(|it| fixture.cluster.crash(it, UnsyncedDataSurvival::Pages(0)));
    fixture.restart_after_salvage(salvaged).await;
    let has_survived = is_stored() && fixture.has_all_originals(&KEYSPACES).await;
    fixture.cluster.shut_down();
    was_restored && has_survived
}

fn assert_restored_keys_survive_restart(salvaged: &[usize]) {
    for removal in [Operation::Delete, Operation::Expire(Ttl::After(SHORT_TTL))] {
        let scenario = keys_survive_restart(removal.clone(), 0, salvaged);
        assert!(run_in_virtual_time(scenario), "keys were lost after {removal:?}");
    }
    for delay_ms in [4000, 20_000] {
        let scenario = keys_survive_restart(Operation::Delete, delay_ms, salvaged);
        assert!(run_in_virtual_time(scenario), "keys were lost after {delay_ms} ms");
    }
}

#[test]
fn salvage_keeps_keys_that_were_restored_over_recently_reaped_tombstones() {
    assert_restored_keys_survive_restart(&[0, 1, 2]);
}

#[test]
fn crash_keeps_keys_that_were_restored_over_recently_reaped_tombstones() {
    assert_restored_keys_survive_restart(&[]);
}

#[test]
fn owner_that_has_missed_a_floor_does_not_delete_restored_keys() {
    run_in_virtual_time(async {
        // Only a repair raises the floors of this cluster.
        let spec = ClusterSpec { repair_mode: RepairMode::ReapingWithoutAntiEntropy, ..SPEC };
        let fixture = Fixture::with_removed_keys(spec, Operation::Delete).await;
        let cluster = &fixture.cluster;
        let has_tombstone =
            |machine, key: &Key| read_local_record(&fixture.node(machine), None, key) != Ok(None);
        cluster.network.set_system_group_blocked(STALE, true);
        cluster.scheduler.sleep(REAP_AFTER * 2).await;
        fixture.start_repairs();
        let is_reaped = || keys().all(|key| !has_tombstone(0, &key) && !has_tombstone(1, &key));
        assert!(wait_until(cluster, TIMEOUT, is_reaped).await, "the floors did not rise");
        fixture.stop_stale_node().await;
        fixture.restore_in_place().await;
        fixture.update_sets(SETS, "hinted").await;

        cluster.start_node(STALE);
        cluster.scheduler.sleep(Duration::from_secs(2)).await;
        assert!(keys().all(|key| has_tombstone(STALE, &key)), "the node knows the floors");
        fixture.update_sets(SETS, "replicated").await;
        assert_ne!(fixture.lists_original(0, Level::All).await, Some(false));
        for key in keys() {
            let _may_fail = fixture.node(0).get(key, options(KEYSPACES[0], Level::All)).await;
        }
        cluster.network.set_system_group_blocked(STALE, false);
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        assert_eq!(fixture.lists_original(0, Level::All).await, Some(true));
        assert!(fixture.has_all_originals(&KEYSPACES).await);
        cluster.shut_down();
    });
}

#[test]
fn deletes_of_an_incremental_backup_apply_although_they_are_below_the_floor() {
    assert_detects_planted_bug(PlantedBug::ChainNotMerged, async || {
        let repair_mode = RepairMode::LateReaping;
        let source = Fixture::start(ClusterSpec { repair_mode, ..SPEC }).await;
        let keyspace = KEYSPACES[0];
        let request = |action, name| source.destination.request(action, name, keyspace);
        source.run_backup(&request("create", "base")).await;
        source.write_all_keys(keyspace, Operation::Delete).await;
        source.run_backup(&BackupRequest { incremental: true, ..request("create", "next") }).await;
        source.cluster.shut_down();

        // The floors rise only once, so they stay older than the restored keyspace.
        let spec = ClusterSpec { repair_mode: RepairMode::ReapingWithoutAntiEntropy, ..SPEC };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(2));
        start_initial_nodes(&cluster).await;
        cluster.scheduler.sleep(TIMEOUT / 2).await;
        let fixture = Fixture { cluster, destination: BackupDestination::new() };
        fixture.start_repairs();
        fixture.cluster.scheduler.sleep(Duration::from_secs(10)).await;
        let mut is_deleted = true;
        for target in [keyspace, "new"] {
            let into = || Some(target.to_owned());
            let restore = |name| BackupRequest {
                into: into(),
                replace_existing: true,
                ..request("restore", name)
            };
            fixture.run_backup(&restore("next")).await;
            for key in keys() {
                is_deleted &= !fixture.has_original(target, &key).await;
            }
            fixture.run_backup(&restore("base")).await;
            assert!(fixture.has_all_originals(&[target]).await, "{target} lacks the base");
        }
        fixture.cluster.shut_down();
        is_deleted
    });
}

#[test]
fn rollback_keeps_the_restored_keys_that_the_intact_owner_has_missed() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC).await;
        let cluster = &fixture.cluster;
        fixture.back_up().await;
        fixture.wait_for_floors().await;
        fixture.stop_stale_node().await;
        fixture.restore().await;
        let images = [0, 1].map(|machine| cluster.copy_disks(machine));
        cluster.scheduler.sleep(REAP_AFTER * 2).await;
        cluster.shut_down();
        for (machine, image) in images.iter().enumerate() {
            cluster.restore_disks(machine, image);
            cluster.declare_rollback(machine);
        }
        (0..SPEC.machines).for_each(|machine| cluster.start_node(machine));
        assert!(cluster.recover_lost_majorities().await);
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await, "no refill");
        assert!(fixture.has_all_originals(&KEYSPACES.map(restored_name)).await);
        cluster.shut_down();
    });
}

#[test]
fn salvage_keeps_the_ttl_change_that_the_intact_owner_has_missed() {
    assert_detects_planted_bug(PlantedBug::MissedTtlChangeDiscarded, async || {
        let fixture = Fixture::start(SPEC).await;
        let keyspace = KEYSPACES[0];
        fixture.write_all_keys(keyspace, Operation::Expire(Ttl::After(TIMEOUT))).await;
        fixture.wait_for_floors().await;
        fixture.stop_stale_node().await;
        let node = fixture.node(0);
        for key in keys() {
            let persist = Operation::Expire(Ttl::Never);
            node.request(key, persist, options(keyspace, Level::Quorum))
                .await
                .expect("a quorum is up");
        }
        fixture.restart_after_salvage(&[0, 1]).await;
        fixture.cluster.scheduler.sleep(TIMEOUT).await;
        let has_every_key = fixture.has_all_originals(&[keyspace]).await;
        fixture.cluster.shut_down();
        has_every_key
    });
}

/// Starts the stale node with links to only two of the other four, one of which leads the system
/// group. It can register and copy rows, but cannot finish a refill. Returns the other two.
async fn start_with_too_few_sources(fixture: &Fixture) -> Vec<usize> {
    let cluster = &fixture.cluster;
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let leader = fixture.node(0).reports.status().raft.unwrap_or_default().system_leader;
    let ids = cluster.node_ids();
    let followers =
        (0..5).filter(|machine| *machine != STALE && ids[machine].to_string() != leader);
    let blocked: Vec<usize> = followers.take(2).collect();
    set_links_blocked(cluster, &blocked, true);
    cluster.start_node(STALE);
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    blocked
}

fn set_links_blocked(cluster: &SimCluster, machines: &[usize], is_blocked: bool) {
    for machine in machines {
        cluster.network.set_link_blocked(STALE, *machine, is_blocked);
        cluster.network.set_link_blocked(*machine, STALE, is_blocked);
    }
}

/// Starts a node from an image that was taken during its refill, after the keys in that image have
/// been deleted and reaped. Returns whether the node detects the rollback.
async fn image_of_a_refill_is_detected() -> bool {
    let fixture = Fixture::with_five_owners().await;
    let cluster = &fixture.cluster;
    fixture.wait_for_floors().await;
    // The WAL must be truncated, so that it cannot replace the engine.
    let segments = || list_segments(&*cluster.disk(STALE).mount()).expect("the disk works");
    let first = segments().into_iter().min();
    let is_truncated = || segments().into_iter().min() > first;
    assert!(wait_until(cluster, 10 * TIMEOUT, is_truncated).await, "the WAL was not truncated");
    cluster.crash(STALE, UnsyncedDataSurvival::Everything);
    cluster.wipe_storage_engine(STALE);
    let blocked = start_with_too_few_sources(&fixture).await;
    assert!(!fixture.node(STALE).reports.status().is_ready(), "the node is not refilling");
    let image = cluster.copy_disks(STALE);
    set_links_blocked(cluster, &blocked, false);
    assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await, "no refill");
    fixture.write_all_keys(KEYSPACES[0], Operation::Delete).await;
    fixture.wait_for_floors().await;

    cluster.shut_down();
    cluster.restore_disks(STALE, &image);
    cluster.forget_peer_positions();
    (0..5).filter(|machine| *machine != STALE).for_each(|machine| cluster.start_node(machine));
    start_with_too_few_sources(&fixture).await;
    let status = fixture.node(STALE).reports.status();
    cluster.shut_down();
    status.serving_reason().contains("rolled back")
}

#[test]
fn image_that_was_taken_during_a_refill_is_detected() {
    assert_detects_planted_bug(PlantedBug::RefillHidesRollback, image_of_a_refill_is_detected);
}

/// Changes sets below the floor through a refilling owner that has not copied them yet. A coordinator
/// tries its own replica first. Returns whether every change has taken effect.
async fn changes_during_a_refill_take_effect() -> bool {
    let fixture = Fixture::start(SPEC).await;
    let cluster = &fixture.cluster;
    let image = cluster.copy_disks(STALE);
    let changes = [Change::Delete, Change::Remove, Change::SetTtl, Change::RemoveTtl];
    let rows = changes.map(|change| OldRow::new(RowKind::Set, change, 0));
    for row in &rows {
        for operation in row.past() {
            fixture.send(0, Level::All, &row.key, operation).await;
        }
    }
    fixture.wait_for_floors().await;

    cluster.crash(STALE, UnsyncedDataSurvival::Everything);
    cluster.restore_disks(STALE, &image);
    // The node's Raft state moves backward.
    cluster.steps.suspend_checks();
    cluster.declare_rollback(STALE);
    cluster.network.set_copies_blocked(STALE, true);
    cluster.start_node(STALE);
    // Until its refill starts, the node rejects updates, and another owner applies them.
    let is_refilling = || {
        cluster
            .session(STALE)
            .is_some_and(|it| it.node.cluster.readiness().reason.contains("refilling"))
    };
    assert!(wait_until(cluster, TIMEOUT, is_refilling).await, "the refill did not start");
    for row in &rows {
        let stored = read_local_record(&fixture.node(STALE), Some(SETS), &row.key);
        assert!(stored == Ok(None), "{} was copied before its change", row.key);
        let operation = row.change.operation(row.kind).expect("each of the changes is a request");
        fixture.send(STALE, Level::Quorum, &row.key, operation).await;
        row.progress.set(Progress::Acknowledged);
    }
    cluster.network.set_copies_blocked(STALE, false);
    assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await, "no refill");

    let mut violations = Vec::new();
    for row in &rows {
        let read = fixture.send(0, Level::All, &row.key, Operation::Get { one: false }).await;
        violations.extend(changes_of_old_rows_take_effect::check(row, &read));
    }
    cluster.shut_down();
    println!("{violations:?}");
    violations.is_empty()
}

#[test]
fn refilling_owner_does_not_lose_changes_of_old_rows() {
    assert_detects_planted_bug(
        PlantedBug::RefillingOwnerTakesMissingForReaped,
        changes_during_a_refill_take_effect,
    );
}

#[test]
fn restarted_node_serves_without_the_system_group_and_the_latest_floors() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC).await;
        fixture.wait_for_floors().await;
        // The node's earlier reports let the floors rise once more, without it learning about that.
        fixture.cluster.network.set_raft_blocked(STALE, true);
        fixture.cluster.scheduler.sleep(REAP_AFTER).await;
        fixture.restart_with_stale_node_cut_off().await;
        for machine in [0, STALE] {
            assert_eq!(fixture.lists_original(machine, Level::All).await, Some(true));
            let node = fixture.node(machine);
            for key in keys() {
                let options = options(SETS, Level::All);
                node.request(key.clone(), add_element("new"), options.clone())
                    .await
                    .expect("served");
                assert!(contains_original(node.get(key, options).await.expect("served").value));
            }
        }
        fixture.cluster.shut_down();
    });
}
