//! Removal of tombstones from a strong keyspace, against everything that once relied on them:
//! lagging replicas, snapshots in progress, conditions, incremental backups and forced recovery.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::kv::RequestError;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, Precondition};
use coterie_core::types::{GroupId, Key, Row};
use coterie_node::config::GroupOptions;
use coterie_node::service::Node;
use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use tempfile::TempDir;

use crate::cluster::{BACKUP_TOMBSTONE_RETENTION, ClusterSpec, SimCluster};
use crate::convergence::{read_applied_state, read_stored_rows_of_group};
use crate::directed::corruption::{make_leader, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::recovery::force_recovery;
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

/// A replica needs a snapshot after missing a few writes, and each chunk has a single row.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    groups: GroupOptions {
        max_log_entries: 16,
        retained_log_entries: 4,
        snapshot_chunk_bytes: 1,
        ..crate::directed::SPEC.groups
    },
    ..crate::directed::SPEC
};

/// The machine that leads the shard at the start.
const LEADER: usize = 0;

/// The machine that falls behind.
const LAGGING: usize = 2;

const KEYS: usize = 80;

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

fn key(number: usize) -> Key {
    Key::from(format!("k{number:03}"))
}

/// A cluster with a strong keyspace of one shard, which has the keys `0..KEYS`.
struct Fixture {
    cluster: Arc<SimCluster>,
    group: GroupId,
}

impl Fixture {
    async fn new(seed: u64) -> Fixture {
        let rng = SimRng::new(seed);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        start_initial_nodes(&cluster).await;
        while system_group_voter_machines(&cluster).await.len() < SPEC.machines {
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        let spec = KeyspaceSpec { name: strong::KEYSPACE, shards: Some(1), factor: Some(3) };
        create_keyspaces(&cluster, &[spec], &mut rng.fork("keyspace")).await;
        let group = strong::group_of(&cluster, &key(0));
        // The leader balancer respects only a leader that a transfer has chosen.
        make_leader(&cluster, group, 1).await;
        make_leader(&cluster, group, LEADER).await;
        let fixture = Fixture { cluster, group };
        fixture.write(LEADER, 0..KEYS, Action::Put(Bytes::from_static(b"v"))).await;
        for machine in 0..SPEC.machines {
            fixture.wait_until_only_keys_are_stored(machine, 0..KEYS).await;
        }
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("node is running").node
    }

    /// Applies `action` to each key, with one log entry per key.
    async fn write(&self, machine: usize, keys: Range<usize>, action: Action) {
        let node = self.node(machine);
        for key in keys.map(key) {
            let write = || node.transact(vec![(key.clone(), action.clone())], strong_options());
            retry(&self.cluster, write).await.expect("a majority is up");
        }
    }

    /// Returns the user rows in a machine's store, including all tombstones.
    fn stored_rows(&self, machine: usize) -> Vec<Row> {
        let Some(session) = self.cluster.session(machine) else { return Vec::new() };
        let rows = read_stored_rows_of_group(&session.node, self.group).unwrap_or_default();
        rows.into_iter().filter(|row| row.keyspace == self.group.keyspace).collect()
    }

    fn has_exactly_these_values(&self, machine: usize, keys: Range<usize>) -> bool {
        let values = self.stored_rows(machine).into_iter().filter(|row| row.record.value.is_some());
        values.map(|row| row.key).eq(keys.map(key))
    }

    /// Polls often enough to see a wrong state before the comparison of digests repairs it.
    async fn wait_until(&self, what: &str, condition: impl Fn() -> bool) {
        let scheduler = &self.cluster.scheduler;
        let deadline = scheduler.now() + STEP_TIMEOUT;
        while !condition() {
            let counts = || [0, 1, 2].map(|machine| self.stored_rows(machine).len());
            assert!(scheduler.now() < deadline, "timed out: {what}; rows: {:?}", counts());
            scheduler.sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until a machine stores the values of `keys`, and no tombstone.
    async fn wait_until_only_keys_are_stored(&self, machine: usize, keys: Range<usize>) {
        self.wait_until(&format!("machine {machine} stores only {keys:?}"), || {
            self.stored_rows(machine).len() == keys.len()
                && self.has_exactly_these_values(machine, keys.clone())
        })
        .await;
    }

    /// Waits until `machine` has applied everything that `source` has applied by now.
    async fn wait_until_caught_up(&self, machine: usize, source: usize) {
        let applied = |machine| {
            let session = self.cluster.session(machine)?;
            Some(read_applied_state(&session.node, self.group).ok()?.position.index)
        };
        let target = applied(source);
        self.wait_until("a replica catches up", || applied(machine) >= target).await;
    }

    /// Deletes the first half of the keys while [`LAGGING`] is down, and waits until the other
    /// replicas have removed the tombstones.
    async fn delete_half_without_lagging_replica(&self) {
        self.cluster.crash(LAGGING, UnsyncedDataSurvival::Everything);
        self.write(LEADER, 0..KEYS / 2, Action::Delete).await;
        for machine in [LEADER, 1] {
            self.wait_until_only_keys_are_stored(machine, KEYS / 2..KEYS).await;
        }
    }

    fn delay_messages_to_lagging_replica(&self, delay: Duration) {
        for machine in [LEADER, 1] {
            self.cluster.network.set_link_delay(machine, LAGGING, delay);
        }
    }

    fn finish(self, passed: bool) -> bool {
        self.cluster.shut_down();
        passed
    }
}

#[test]
fn lagging_replica_drops_keys_whose_tombstones_were_removed() {
    assert_detects_planted_bug(PlantedBug::SnapshotMerged, async || {
        let fixture = Fixture::new(1).await;
        fixture.delete_half_without_lagging_replica().await;
        fixture.cluster.start_node(LAGGING);
        fixture.wait_until_caught_up(LAGGING, LEADER).await;
        let passed = fixture.has_exactly_these_values(LAGGING, KEYS / 2..KEYS);
        fixture.finish(passed)
    });
}

/// The receiver loses power at various points of a transfer. In every other run the sender crashes
/// too, so that another leader starts over.
#[test]
fn interrupted_snapshot_is_replaced_by_the_next_one() {
    for (seed, received) in (1..).zip([1, 2, KEYS / 4, KEYS / 2 - 1, KEYS / 2, KEYS / 2]) {
        run_in_virtual_time(async {
            let fixture = Fixture::new(seed).await;
            let cluster = &fixture.cluster;
            fixture.delete_half_without_lagging_replica().await;
            fixture.delay_messages_to_lagging_replica(Duration::from_millis(60));
            cluster.start_node(LAGGING);
            let is_reached = || (received..KEYS).contains(&fixture.stored_rows(LAGGING).len());
            fixture.wait_until("the transfer is in progress", is_reached).await;
            cluster.crash(LAGGING, UnsyncedDataSurvival::Pages(500));
            // Delete a key that the interrupted transfer has delivered.
            fixture.write(LEADER, KEYS / 2..KEYS / 2 + 1, Action::Delete).await;
            fixture.wait_until_only_keys_are_stored(1, KEYS / 2 + 1..KEYS).await;
            if seed.is_multiple_of(2) {
                cluster.crash(LEADER, UnsyncedDataSurvival::Everything);
            }
            cluster.start_node(LAGGING);
            fixture.wait_until_caught_up(LAGGING, 1).await;
            assert!(fixture.has_exactly_these_values(LAGGING, KEYS / 2 + 1..KEYS), "seed {seed}");
            fixture.wait_until_only_keys_are_stored(LAGGING, KEYS / 2 + 1..KEYS).await;
            cluster.shut_down();
        });
    }
}

#[test]
fn key_that_is_deleted_and_removed_during_a_snapshot_does_not_return() {
    assert_detects_planted_bug(PlantedBug::RemovedTombstoneNotSent, async || {
        let fixture = Fixture::new(1).await;
        fixture.cluster.crash(LAGGING, UnsyncedDataSurvival::Everything);
        fixture.write(LEADER, 0..KEYS, Action::Put(Bytes::from_static(b"w"))).await;
        fixture.delay_messages_to_lagging_replica(Duration::from_millis(400));
        fixture.cluster.start_node(LAGGING);
        let received = || fixture.stored_rows(LAGGING).len();
        fixture.wait_until("the first key is sent", || (1..KEYS / 4).contains(&received())).await;
        fixture.write(LEADER, 0..1, Action::Delete).await;
        fixture.wait_until_only_keys_are_stored(LEADER, 1..KEYS).await;
        assert!(received() < KEYS - 1, "the transfer should outlast the tombstone");
        fixture.wait_until_caught_up(LAGGING, LEADER).await;
        let passed = fixture.has_exactly_these_values(LAGGING, 1..KEYS);
        fixture.finish(passed)
    });
}

/// This is how the Redis `WATCH` command treats a missing key.
#[test]
fn condition_on_a_missing_key_fails_after_its_tombstone_is_removed() {
    assert_detects_planted_bug(PlantedBug::RemovedTombstoneForgotten, async || {
        let fixture = Fixture::new(1).await;
        let node = fixture.node(LEADER);
        let watched = key(KEYS);
        let watch = async || {
            let read = node.get(watched.clone(), strong_options()).await.expect("nodes are up");
            let revision = read.read_revision.expect("a strong read has a revision");
            vec![(watched.clone(), Action::Check(Precondition::UnmodifiedSince(revision)))]
        };
        let old_check = watch().await;
        let put = || node.put(watched.clone(), Bytes::from_static(b"v"), strong_options());
        let first_version = put().await.expect("nodes are up").version;
        fixture.write(LEADER, KEYS..KEYS + 1, Action::Delete).await;
        fixture.wait_until_caught_up(1, LEADER).await;
        fixture.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        for machine in 0..SPEC.machines {
            fixture.wait_until_only_keys_are_stored(machine, 0..KEYS).await;
        }
        let old = node.transact(old_check, strong_options()).await;
        let new = node.transact(watch().await, strong_options()).await;
        assert!(new.is_ok(), "a condition from above the watermark should hold: {new:?}");
        assert!(put().await.expect("nodes are up").version > first_version);
        fixture.finish(matches!(old, Err(RequestError::ConditionFailed { .. })))
    });
}

/// Runs a backup action. A new backup is incremental if possible.
async fn run_backup(fixture: &Fixture, destination: &TempDir, action: &str, name: &str) {
    let request = BackupRequest {
        action: BackupAction::named(action).into(),
        destination: destination.path().display().to_string(),
        name: name.to_owned(),
        keyspaces: vec![strong::KEYSPACE.to_owned()],
        incremental: action == "create",
        ..BackupRequest::default()
    };
    let node = fixture.node(LEADER);
    let done = node.backups.run_backup_operation(&request, &Arc::default()).await;
    done.expect("all nodes are up");
}

/// Takes a full backup, deletes half of the keys, and takes an incremental backup after `interval`.
/// Returns whether the shard's part of that backup is incremental, and whether a restore yields
/// exactly the remaining keys.
async fn back_up_deletes_after(interval: Duration) -> (bool, bool) {
    let fixture = Fixture::new(1).await;
    let destination = tempfile::tempdir().expect("a directory");
    run_backup(&fixture, &destination, "create", "base").await;
    fixture.write(LEADER, 0..KEYS / 2, Action::Delete).await;
    fixture.cluster.scheduler.sleep(interval).await;
    run_backup(&fixture, &destination, "create", "next").await;
    let manifest = fs::read(destination.path().join("next/manifest.json")).expect("a manifest");
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).expect("JSON");
    let is_incremental = manifest["document"]["parts"][0]["since"].is_u64();
    // The second backup releases the tombstones that the first one held.
    fixture.wait_until_only_keys_are_stored(LEADER, KEYS / 2..KEYS).await;

    let node = fixture.node(LEADER);
    let drop = SystemCommand::DropKeyspace { name: strong::KEYSPACE.to_owned() };
    node.cluster.propose(drop).await.expect("all nodes are up");
    run_backup(&fixture, &destination, "restore", "next").await;
    let mut is_restored = true;
    for number in 0..KEYS {
        let read = retry(&fixture.cluster, || node.get(key(number), strong_options())).await;
        is_restored &= read.expect("all nodes are up").value.is_some() == (number >= KEYS / 2);
    }
    (is_incremental, fixture.finish(is_restored))
}

#[test]
fn backup_holds_the_tombstones_for_the_next_incremental_backup() {
    assert_detects_planted_bug(PlantedBug::BackupHoldIgnored, async || {
        back_up_deletes_after(BACKUP_TOMBSTONE_RETENTION / 2).await == (true, true)
    });
}

#[test]
fn backup_whose_base_is_behind_the_watermark_is_a_full_copy() {
    assert_detects_planted_bug(PlantedBug::IncrementalBehindWatermark, async || {
        let (_, is_restored) = back_up_deletes_after(BACKUP_TOMBSTONE_RETENTION * 3 / 2).await;
        is_restored
    });
}

/// The lost replicas have a higher watermark than the survivor, and lack keys that it still has.
#[test]
fn forced_recovery_replaces_the_watermark_of_the_lost_replicas() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(1).await;
        let cluster = &fixture.cluster;
        fixture.delete_half_without_lagging_replica().await;
        for lost in [LEADER, 1] {
            cluster.crash(lost, UnsyncedDataSurvival::Everything);
        }
        cluster.start_node(LAGGING);
        fixture.wait_until("the survivor starts", || cluster.session(LAGGING).is_some()).await;
        force_recovery(cluster, LAGGING, BTreeSet::from([GroupId::SYSTEM])).await;
        force_recovery(cluster, LAGGING, BTreeSet::from([fixture.group])).await;
        for lost in [LEADER, 1] {
            cluster.start_node(lost);
        }
        for lost in [LEADER, 1] {
            fixture.wait_until_caught_up(lost, LAGGING).await;
            assert!(fixture.has_exactly_these_values(lost, 0..KEYS));
            let state = read_applied_state(&fixture.node(lost), fixture.group).expect("readable");
            assert_eq!(state.tombstones.watermark.0, 0);
        }
        fixture.write(LAGGING, 0..KEYS / 4, Action::Delete).await;
        for machine in 0..SPEC.machines {
            fixture.wait_until_only_keys_are_stored(machine, KEYS / 4..KEYS).await;
        }
        cluster.shut_down();
    });
}

/// A key is created and deleted after a client has seen it missing. The survivor has removed the
/// tombstone before the recovery, so only its watermark shows that the key may have changed.
#[test]
fn forced_recovery_keeps_the_watermark_of_the_survivor() {
    assert_detects_planted_bug(PlantedBug::RecoveryResetsWatermark, async || {
        let fixture = Fixture::new(1).await;
        let cluster = &fixture.cluster;
        let node = fixture.node(LEADER);
        let put = Action::Put(Bytes::from_static(b"v"));
        let read = node.get(key(KEYS), strong_options()).await.expect("nodes are up");
        let revision = read.read_revision.expect("a strong read has a revision");
        fixture.write(LEADER, KEYS..KEYS + 1, put.clone()).await;
        fixture.write(LEADER, KEYS..KEYS + 1, Action::Delete).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        fixture.wait_until_only_keys_are_stored(LEADER, 0..KEYS).await;

        for lost in [1, LAGGING] {
            cluster.crash(lost, UnsyncedDataSurvival::Everything);
        }
        // Wait until the survivor has stepped down, so that it leads again only after the recovery.
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        force_recovery(cluster, LEADER, BTreeSet::from([GroupId::SYSTEM])).await;
        force_recovery(cluster, LEADER, BTreeSet::from([fixture.group])).await;
        fixture.write(LEADER, 0..1, put).await;
        let check = vec![(key(KEYS), Action::Check(Precondition::UnmodifiedSince(revision)))];
        let checked = node.transact(check, strong_options()).await;
        fixture.finish(matches!(checked, Err(RequestError::ConditionFailed { .. })))
    });
}
