//! Records across partitions, reaping and restores, and the TTLs of quorum keyspaces.

mod backups;
mod races;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::ReplicationOptions;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::kv::request::BatchWrite;
use coterie_core::kv::{IntegerBounds, Operation, Reply};
use coterie_core::planted::PlantedBug;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_core::version::fields::{FieldAction, FieldOperation, decode_fields};
use coterie_node::service::Node;
use coterie_proto::v1::BackupRequest;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::backups::{BackupDestination, run_backup_request};
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::keyspaces::{alter_command, create_keyspace_with_merge_strategy};
use crate::requests::{NodeClient, RequestOptions, SetUpdate};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// Every node owns every key, so it applies the updates that it coordinates. With R = 1, it can also
/// remove entries while it is cut off.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    replication: Replication { factor: 3, read_quorum: 1, write_quorum: 3 },
    ..crate::directed::SPEC
};

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

const KEYSPACE: &str = "records";
const KEY: &str = "k";

/// The machine that is cut off from the others.
const REMOTE: usize = 2;

fn seconds(count: u64) -> Option<Ttl> {
    Some(Ttl::After(Duration::from_secs(count)))
}

fn increment(by: i64) -> Operation {
    Operation::Increment { by, bounds: IntegerBounds::NONE, ttl: None }
}

fn add(element: &'static str, ttl: Option<Ttl>) -> Operation {
    let update = SetUpdate { add: BTreeSet::from([Bytes::from(element)]), ..SetUpdate::default() };
    Operation::UpdateSet { update, ttl }
}

fn put(value: &'static str, ttl: Option<Ttl>) -> Operation {
    Operation::Put { value: Bytes::from(value), ttl }
}

fn update_field(name: &'static str, action: FieldAction, ttl: Option<Ttl>) -> Operation {
    Operation::Update { operations: vec![FieldOperation { field: name.into(), action }], ttl }
}

fn options(level: Level) -> RequestOptions {
    RequestOptions { keyspace: Some(KEYSPACE.into()), level: Some(level), ..Default::default() }
}

struct Fixture {
    cluster: Arc<SimCluster>,
}

impl Fixture {
    /// Starts a cluster without the keyspace. All of its clocks are ahead by `skew_ms`.
    async fn without_keyspace(spec: ClusterSpec, seed: u64, skew_ms: i64) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(seed));
        (0..spec.machines).for_each(|machine| cluster.machine(machine).set_skew_ms(skew_ms));
        start_initial_nodes(&cluster).await;
        Fixture { cluster }
    }

    async fn start(spec: ClusterSpec, merge: MergeStrategy) -> Fixture {
        let fixture = Fixture::without_keyspace(spec, 1, 0).await;
        create_keyspace_with_merge_strategy(&fixture.cluster, KEYSPACE, merge, TIMEOUT).await;
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn send(&self, machine: usize, level: Level, key: &str, operation: Operation) -> Reply {
        let reply = self.node(machine).request(Key::from(key), operation, options(level)).await;
        reply.expect("the required replicas are reachable")
    }

    /// Lets `machine` apply an update of [`KEY`], and waits for all replicas.
    async fn update_all(&self, machine: usize, operation: Operation) -> Reply {
        self.send(machine, Level::All, KEY, operation).await
    }

    /// Lets `machine` apply an update of [`KEY`], and waits for no other replica.
    async fn update_one(&self, machine: usize, operation: Operation) {
        self.send(machine, Level::One, KEY, operation).await;
    }

    async fn read(&self, key: &str) -> Reply {
        let node = self.node(0);
        let read = retry(&self.cluster, || node.get(Key::from(key), options(Level::All))).await;
        read.expect("all replicas are reachable")
    }

    async fn sleep(&self, seconds: u64) {
        self.cluster.scheduler.sleep(Duration::from_secs(seconds)).await;
    }

    fn cut_off_remote_node(&self) {
        self.cluster.network.set_partitioned(&BTreeSet::from([REMOTE]), true);
    }

    async fn run_backup(&self, request: BackupRequest) {
        let result = run_backup_request(&self.cluster, 0, &request).await;
        result.expect("the node is running").expect("all nodes are up");
    }

    /// Ends any partition, and returns whether [`KEY`] then has the value `expected`.
    async fn finish_with(self, expected: &str) -> bool {
        let cluster = &self.cluster;
        cluster.network.set_partitioned(&BTreeSet::from([REMOTE]), false);
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
        let value = self.read(KEY).await.value;
        cluster.shut_down();
        println!("expected {expected}, found {value:?}");
        value.as_deref() == Some(expected.as_bytes())
    }
}

/// Deletes a counter of 5, while the node that has counted it is cut off and adds 2.
async fn delete_counter_during_increment() -> Fixture {
    let fixture = Fixture::start(SPEC, MergeStrategy::Record).await;
    fixture.update_all(REMOTE, increment(5)).await;
    fixture.cut_off_remote_node();
    fixture.update_one(0, Operation::Delete).await;
    fixture.update_one(REMOTE, increment(2)).await;
    fixture
}

#[test]
fn concurrent_increment_does_not_undo_a_delete() {
    assert_detects_planted_bug(PlantedBug::OffsetNotRecorded, async || {
        delete_counter_during_increment().await.finish_with("2").await
    });
}

#[test]
fn offset_outlasts_updates_during_a_partition() {
    assert_detects_planted_bug(PlantedBug::OffsetPrunedEarly, async || {
        let fixture = delete_counter_during_increment().await;
        fixture.update_one(0, increment(10)).await;
        fixture.finish_with("12").await
    });
}

#[test]
fn deleted_counter_starts_again_at_zero() {
    assert_detects_planted_bug(PlantedBug::OffsetIgnoresRun, async || {
        let fixture = Fixture::start(SPEC, MergeStrategy::Record).await;
        fixture.update_all(0, increment(5)).await;
        // Only the removal of another writer's subtotal records an offset.
        fixture.update_all(1, Operation::Delete).await;
        fixture.update_all(0, increment(2)).await;
        fixture.finish_with("2").await
    });
}

#[test]
fn addition_wins_over_a_concurrent_removal() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, MergeStrategy::Record).await;
        fixture.update_all(0, add("again", None)).await;
        fixture.update_all(0, add("once", None)).await;
        fixture.cut_off_remote_node();
        fixture.update_one(REMOTE, add("again", None)).await;
        fixture.update_one(0, Operation::Delete).await;
        assert!(fixture.finish_with(r#"["again"]"#).await);
    });
}

#[test]
fn new_ttl_does_not_revive_an_expired_record() {
    assert_detects_planted_bug(PlantedBug::ExpiredKeyJoinsSuccessor, async || {
        let fixture = Fixture::start(SPEC, MergeStrategy::Record).await;
        fixture.cut_off_remote_node();
        fixture.update_one(0, add("old", seconds(1))).await;
        fixture.sleep(3).await;
        fixture.update_one(REMOTE, add("new", seconds(3600))).await;
        fixture.finish_with(r#"["new"]"#).await
    });
}

/// Creates a record on two nodes at once, with a TTL only for the field `user`. Sends `operation`
/// once it has expired, and returns the names of the fields that it then has.
async fn fields_after_updating_an_expired_record(operation: Operation) -> Vec<Bytes> {
    let fixture = Fixture::start(SPEC, MergeStrategy::Record).await;
    let cluster = &fixture.cluster;
    fixture.cut_off_remote_node();
    fixture.update_one(0, update_field("user", FieldAction::Set("alice".into()), seconds(2))).await;
    // Creations with the same timestamp would share a generation.
    fixture.sleep(1).await;
    // The element is so large that later updates are replicated as deltas.
    let cart = FieldAction::AddElements(BTreeSet::from(["tea".repeat(1_000).into()]));
    fixture.update_one(REMOTE, update_field("cart", cart, None)).await;
    cluster.network.set_partitioned(&BTreeSet::from([REMOTE]), false);
    fixture.sleep(3).await;
    assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
    assert_eq!(fixture.read(KEY).await.value, None);

    fixture.update_all(0, operation).await;
    let value = fixture.read(KEY).await.value.unwrap_or_default();
    cluster.shut_down();
    decode_fields(value).expect("the fields are valid").into_keys().collect()
}

#[test]
fn record_that_was_created_twice_stays_expired() {
    let set = update_field("user", FieldAction::Set("bob".into()), None);
    let write = BatchWrite { key: Key::from(KEY), operation: set.clone(), causal_token: None };
    for (operation, expected) in [
        (set, vec!["user"]),
        (Operation::WriteBatch(vec![write]), vec!["user"]),
        (update_field("user", FieldAction::Remove, None), Vec::new()),
    ] {
        assert_detects_planted_bug(PlantedBug::ExpiryRemovedWithItsGeneration, async || {
            fields_after_updating_an_expired_record(operation.clone()).await == expected
        });
    }
}

#[test]
fn ttl_of_a_deleted_record_does_not_expire_its_successor() {
    assert_detects_planted_bug(PlantedBug::DeletedTtlAppliesToSuccessor, async || {
        let fixture = Fixture::start(SPEC, MergeStrategy::Record).await;
        fixture.update_all(0, add("old", seconds(5))).await;
        fixture.cut_off_remote_node();
        // This update inherits the TTL, and so carries it past the delete.
        fixture.update_one(REMOTE, add("concurrent", None)).await;
        fixture.sleep(1).await;
        fixture.update_one(0, Operation::Delete).await;
        fixture.update_one(0, add("new", None)).await;
        fixture.sleep(6).await;
        fixture.finish_with(r#"["concurrent","new"]"#).await
    });
}

#[test]
fn owner_that_missed_an_extension_does_not_remove_the_record() {
    assert_detects_planted_bug(PlantedBug::ExpiredContentRemovedAtOnce, async || {
        let replication = Replication { factor: 3, read_quorum: 2, write_quorum: 2 };
        let spec = ClusterSpec { replication, ..SPEC };
        let fixture = Fixture::start(spec, MergeStrategy::Record).await;
        fixture.update_all(0, add("old", seconds(10))).await;
        fixture.cut_off_remote_node();
        let persisted = fixture.send(0, Level::Quorum, KEY, Operation::Expire(Ttl::Never)).await;
        assert!(persisted.existed);
        fixture.sleep(15).await;
        fixture.update_one(REMOTE, add("new", None)).await;
        fixture.finish_with(r#"["new","old"]"#).await
    });
}

/// Backs up a set, and creates it again after its delete was reaped. Then restores either the first
/// backup's missing keys, or an incremental backup. Returns whether only the new set is left.
async fn successor_of_a_reaped_key_is_restored_alone(is_incremental: bool) -> bool {
    let spec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC };
    let fixture = Fixture::start(spec, MergeStrategy::Record).await;
    let destination = BackupDestination::new();
    let request = |action, name| destination.request(action, name, KEYSPACE);
    fixture.update_all(0, add("old", None)).await;
    fixture.update_all(1, add("other", None)).await;
    fixture.run_backup(request("create", "full")).await;
    fixture.update_all(0, Operation::Delete).await;
    let has_reaped = |machine: usize| {
        read_local_record(&fixture.node(machine), Some(KEYSPACE), &Key::from(KEY)) == Ok(None)
    };
    let is_reaped = || (0..SPEC.machines).all(has_reaped);
    assert!(wait_until(&fixture.cluster, TIMEOUT, is_reaped).await, "the row was not reaped");
    fixture.update_all(0, add("new", None)).await;
    if is_incremental {
        fixture.run_backup(BackupRequest { incremental: true, ..request("create", "next") }).await;
        fixture
            .run_backup(BackupRequest { replace_existing: true, ..request("restore", "next") })
            .await;
    } else {
        fixture
            .run_backup(BackupRequest { missing_only: true, ..request("restore", "full") })
            .await;
    }
    fixture.finish_with(r#"["new"]"#).await
}

#[test]
fn restore_does_not_merge_a_reaped_key_into_its_successor() {
    assert!(run_in_virtual_time(successor_of_a_reaped_key_is_restored_alone(false)));
    assert_detects_planted_bug(PlantedBug::RestoreMergesWithSuccessor, async || {
        successor_of_a_reaped_key_is_restored_alone(true).await
    });
}

#[test]
fn backups_that_are_dated_in_the_future_count_an_increment_once() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { repair_mode: RepairMode::LateReaping, ..SPEC };
        let destination = BackupDestination::new();
        let source = Fixture::without_keyspace(spec, 1, 3_600_000).await;
        let merge = MergeStrategy::Record;
        create_keyspace_with_merge_strategy(&source.cluster, KEYSPACE, merge, TIMEOUT).await;
        for (name, by) in [("full", 5), ("next", 2)] {
            source.update_all(0, increment(by)).await;
            let create = destination.request("create", name, KEYSPACE);
            source.run_backup(BackupRequest { incremental: name == "next", ..create }).await;
            source.sleep(2).await;
        }
        source.cluster.shut_down();

        let target = Fixture::without_keyspace(spec, 2, 0).await;
        target.run_backup(destination.request("restore", "next", KEYSPACE)).await;
        assert_eq!(target.update_all(1, increment(1)).await.count, 8);
        target.update_all(2, Operation::Delete).await;
        target.update_all(0, increment(3)).await;
        assert!(target.finish_with("3").await);
    });
}

#[test]
fn siblings_share_the_longest_ttl_until_it_is_changed() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, MergeStrategy::Siblings).await;
        let persist = || Operation::Expire(Ttl::Never);
        fixture.update_all(0, put("long", seconds(6))).await;
        fixture.update_all(1, put("short", seconds(1))).await;
        fixture.sleep(3).await;
        assert_eq!(fixture.read(KEY).await.siblings, ["long", "short"]);
        fixture.sleep(4).await;
        assert_eq!(fixture.read(KEY).await.value, None);
        assert!(!fixture.update_all(2, persist()).await.existed);
        assert_eq!(fixture.read(KEY).await.value, None, "an expired key is never revived");

        fixture.update_all(0, put("kept", seconds(2))).await;
        assert!(fixture.update_all(1, persist()).await.existed);
        fixture.sleep(3).await;
        assert_eq!(fixture.read(KEY).await.receipt.expires_at, None);
        assert!(fixture.finish_with("kept").await);
    });
}

/// Starts a cluster whose keyspace has a default TTL of five seconds.
async fn start_with_default_ttl(merge: MergeStrategy) -> Fixture {
    let fixture = Fixture::start(SPEC, merge).await;
    let mut alter =
        alter_command(KEYSPACE, ReplicationOptions::default(), RegionOptions::default());
    if let SystemCommand::AlterKeyspace { options: requested, .. } = &mut alter {
        requested.default_ttl_ms = Some(5_000);
    }
    let node = fixture.node(0);
    node.cluster.propose(alter).await.expect("all nodes are up");
    let is_known = || {
        let state = node.cluster.system_state();
        state.and_then(|state| state.keyspace_named(KEYSPACE)?.default_ttl()).is_some()
    };
    assert!(wait_until(&fixture.cluster, TIMEOUT, is_known).await);
    // The coordinator takes the default from its topology, which follows the system state.
    fixture.sleep(1).await;
    fixture
}

#[test]
fn default_ttl_applies_only_to_puts_without_a_ttl() {
    for merge in [MergeStrategy::Lww, MergeStrategy::Siblings, MergeStrategy::Record] {
        run_in_virtual_time(async {
            let fixture = start_with_default_ttl(merge).await;
            let cases = [("default", None), ("never", Some(Ttl::Never)), ("long", seconds(60))];
            for (key, ttl) in cases {
                fixture.send(0, Level::All, key, put("v", ttl)).await;
                assert!(fixture.read(key).await.value.is_some(), "{merge:?}, {key}");
            }
            fixture.sleep(6).await;
            for (key, ttl) in cases {
                let exists = fixture.read(key).await.value.is_some();
                assert_eq!(exists, ttl.is_some(), "{merge:?}, {key}");
            }
            fixture.cluster.shut_down();
        });
    }
}

#[test]
fn default_ttl_counts_from_the_creation_of_a_record() {
    run_in_virtual_time(async {
        let fixture = start_with_default_ttl(MergeStrategy::Record).await;
        let created = fixture.update_all(0, increment(5)).await.receipt.expires_at;
        assert!(created.is_some());
        fixture.sleep(3).await;
        assert_eq!(fixture.update_all(1, increment(2)).await.receipt.expires_at, created);
        fixture.sleep(3).await;
        assert!(fixture.update_all(0, increment(1)).await.receipt.expires_at > created);
        assert!(fixture.finish_with("1").await);
    });
}

#[test]
fn expired_windows_of_a_counter_do_not_add_up_after_a_partition() {
    assert_detects_planted_bug(PlantedBug::ExpiredWindowsAddUp, async || {
        let fixture = start_with_default_ttl(MergeStrategy::Record).await;
        fixture.cut_off_remote_node();
        for machine in [0, REMOTE].repeat(5) {
            fixture.sleep(3).await;
            fixture.update_one(machine, increment(10)).await;
        }
        // This keeps the last window alive, however long the partition takes to heal.
        fixture.update_one(REMOTE, Operation::Expire(Ttl::Never)).await;
        fixture.finish_with("20").await
    });
}
