//! Large records, which are replicated as deltas, logged as patches and read as excerpts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::codec::{Codec, encoded_len};
use coterie_core::kv::{Operation, RequestError};
use coterie_core::message::{Message, ReadMode};
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_core::version::dvv::CrdtRow;
use coterie_core::version::fields::{FieldAction, FieldOperation, FieldValue, decode_fields};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::write_pacing::metric;
use crate::disk::UnsyncedDataSurvival;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::network::{CapturedMessage, NetworkConditions};
use crate::planted::InfrastructureBug;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// One node does not own the key. Without anti-entropy, only the write path spreads updates.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 4,
    partitions: 4,
    replication: Replication { factor: 3, read_quorum: 2, write_quorum: 2 },
    repair_mode: RepairMode::Hints,
    ..crate::directed::SPEC
};

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

const KEYSPACE: &str = "records";
const KEY: &str = "k";

/// Enough elements for the record to be replicated as deltas.
const LARGE: usize = 200;

fn add(elements: impl IntoIterator<Item = String>) -> FieldOperation {
    let action = FieldAction::AddElements(elements.into_iter().map(Bytes::from).collect());
    FieldOperation { field: Bytes::from("set"), action }
}

fn increment(by: i64) -> FieldOperation {
    FieldOperation { field: Bytes::from("count"), action: FieldAction::Increment(by) }
}

fn options(level: Level) -> RequestOptions {
    RequestOptions { keyspace: Some(KEYSPACE.into()), level: Some(level), ..Default::default() }
}

/// Returns the encoded size of the messages that reads and writes have sent.
fn request_bytes(messages: &[CapturedMessage]) -> usize {
    let requests = messages.iter().map(|sent| &sent.message).filter(|message| {
        matches!(
            message,
            Message::Write(_)
                | Message::WriteReply(_)
                | Message::CrdtUpdate(_)
                | Message::CrdtUpdateReply(_)
                | Message::Read(_)
                | Message::ReadReply(_)
        )
    });
    requests.map(|message| encoded_len(&|writer| message.write(writer))).sum()
}

struct Fixture {
    cluster: Arc<SimCluster>,
    owners: Vec<usize>,
}

impl Fixture {
    /// Starts a cluster in which all owners have a record with `elements` elements.
    async fn start(spec: ClusterSpec, elements: usize) -> Fixture {
        Fixture::start_at_version(spec, elements, ProtocolVersion::NEWEST).await
    }

    async fn start_at_version(spec: ClusterSpec, elements: usize, max: ProtocolVersion) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        (0..spec.machines).for_each(|machine| cluster.set_max_protocol_version(machine, max));
        // Nodes reject writes while a row that is much larger than a memtable is being flushed.
        *cluster.max_memtable_bytes.lock() = 8 << 20;
        start_initial_nodes(&cluster).await;
        create_keyspace_with_merge_strategy(&cluster, KEYSPACE, MergeStrategy::Record, TIMEOUT)
            .await;
        let owners = cluster.primary_machines_in(KEYSPACE, &Key::from(KEY));
        let fixture = Fixture { cluster, owners };
        let initial = add((0..elements).map(|number| format!("element-{number}")));
        fixture.update(fixture.owners[0], Level::All, initial).await;
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn send(
        &self,
        machine: usize,
        options: RequestOptions,
        operation: FieldOperation,
    ) -> Result<(), RequestError> {
        let update = Operation::Update { operations: vec![operation], ttl: None };
        self.node(machine).request(Key::from(KEY), update, options).await.map(drop)
    }

    async fn update(&self, machine: usize, level: Level, operation: FieldOperation) {
        let result = self.send(machine, options(level), operation).await;
        result.expect("the required replicas are reachable");
    }

    async fn read_field(
        &self,
        machine: usize,
        options: RequestOptions,
        field: &'static str,
    ) -> Option<FieldValue> {
        let read = Operation::GetFields(BTreeSet::from([Bytes::from(field)]));
        let reply = self.node(machine).request(Key::from(KEY), read, options).await.ok()?;
        decode_fields(reply.value?)?.remove(field.as_bytes())
    }

    /// Returns whether all owners have the same content. Their rows' heights depend on the order in
    /// which concurrent updates arrived, and only a repair makes those equal.
    fn have_owners_converged(&self) -> bool {
        let row = |machine: usize| {
            let stored = read_local_record(&self.node(machine), Some(KEYSPACE), &Key::from(KEY));
            let record = stored.expect("the row is readable").expect("each owner has a row");
            CrdtRow::from_record(&record).expect("the row is valid")
        };
        let first = row(self.owners[0]);
        self.owners[1..].iter().all(|owner| row(*owner).has_same_content(&first))
    }

    async fn wait_for_convergence(&self) {
        assert!(wait_until(&self.cluster, TIMEOUT, || self.have_owners_converged()).await);
    }

    async fn set_last_owner_cut_off(&self, is_cut_off: bool) {
        self.cluster.network.set_partitioned(&BTreeSet::from([self.owners[2]]), is_cut_off);
        if !is_cut_off {
            assert!(wait_until(&self.cluster, TIMEOUT, || self.cluster.is_settled()).await);
        }
    }

    /// Stops the cluster, and returns the value of a field.
    async fn finish(self, field: &'static str) -> Option<FieldValue> {
        let read = self.node(0).get(Key::from(KEY), options(Level::All)).await;
        self.cluster.shut_down();
        let value = read.expect("all owners are reachable").value?;
        decode_fields(value)?.remove(&Bytes::from(field))
    }
}

/// Returns the traffic of additions, assignments and removals that all nodes send concurrently.
async fn traffic_of_updates(elements: usize) -> [usize; 3] {
    let fixture = Fixture::start(SPEC, elements).await;
    let operations: [fn(usize) -> FieldOperation; 3] = [
        |machine| add([format!("new-{machine}")]),
        |_| FieldOperation { field: "name".into(), action: FieldAction::Set("value".into()) },
        |machine| {
            let element = Bytes::from(format!("element-{machine}"));
            let action = FieldAction::RemoveElements(BTreeSet::from([element]));
            FieldOperation { field: "set".into(), action }
        },
    ];
    let mut traffic = [0; 3];
    for (bytes, operation) in traffic.iter_mut().zip(operations) {
        fixture.cluster.network.start_capture();
        let update = |machine: usize| fixture.update(machine, Level::Quorum, operation(machine));
        join_all((0..SPEC.machines).map(update)).await;
        fixture.wait_for_convergence().await;
        *bytes = request_bytes(&fixture.cluster.network.finish_capture());
    }
    fixture.cluster.shut_down();
    traffic
}

#[test]
fn traffic_of_an_update_does_not_grow_with_the_record() {
    let small = run_in_virtual_time(traffic_of_updates(10));
    let large = run_in_virtual_time(traffic_of_updates(9_000));
    let is_bounded = small.iter().zip(large).all(|(small, large)| large <= 2 * small);
    assert!(is_bounded, "{large:?} bytes for a large record, {small:?} for a small one");
}

/// Updates a record of over 50 kB ten times, and cuts the power of all its owners. Checks that no
/// update is lost, and returns by how many bytes each owner's WAL has grown.
async fn wal_growth_of_updates(version: ProtocolVersion) -> Vec<f64> {
    let spec = ClusterSpec { wal_segment_bytes: 2 << 20, ..SPEC };
    let fixture = Fixture::start_at_version(spec, 2_000, version).await;
    let cluster = &fixture.cluster;
    // The engine gets the row, so the replay starts in the middle of the segment.
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    fixture.update(fixture.owners[0], Level::All, increment(1)).await;
    let wal_bytes = |owner: &usize| metric(cluster, *owner, "coterie_wal_bytes ");
    let before = Vec::from_iter(fixture.owners.iter().map(wal_bytes));
    for owner in fixture.owners.iter().cycle().take(10) {
        fixture.update(*owner, Level::All, increment(1)).await;
    }
    let growth = fixture.owners.iter().zip(before).map(|(owner, before)| wal_bytes(owner) - before);
    let growth = Vec::from_iter(growth);
    fixture.owners.iter().for_each(|owner| cluster.crash(*owner, UnsyncedDataSurvival::Pages(0)));
    fixture.owners.iter().for_each(|owner| cluster.start_node(*owner));
    assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
    assert!(fixture.have_owners_converged());
    assert_eq!(fixture.finish("count").await, Some(FieldValue::Counter(11)));
    growth
}

#[test]
fn updates_are_logged_as_patches_once_the_upgrade_is_finalized() {
    // The first update by each owner adds a writer, which can change the encoding of every entry.
    let growth = run_in_virtual_time(wal_growth_of_updates(ProtocolVersion::NEWEST));
    assert!(growth.iter().all(|bytes| *bytes < 200_000.0), "{growth:?}");
    let growth = run_in_virtual_time(wal_growth_of_updates(ProtocolVersion(1)));
    assert!(growth.iter().all(|bytes| *bytes > 500_000.0), "{growth:?}");
}

/// Returns the traffic of one read of a small field through each node.
async fn traffic_of_field_reads(elements: usize) -> usize {
    let fixture = Fixture::start(SPEC, elements).await;
    fixture.update(fixture.owners[0], Level::All, increment(1)).await;
    fixture.cluster.network.start_capture();
    for machine in 0..SPEC.machines {
        let count = fixture.read_field(machine, options(Level::Quorum), "count").await;
        assert_eq!(count, Some(FieldValue::Counter(1)));
    }
    let bytes = request_bytes(&fixture.cluster.network.finish_capture());
    fixture.cluster.shut_down();
    bytes
}

#[test]
fn traffic_of_reading_a_field_does_not_grow_with_the_record() {
    let small = run_in_virtual_time(traffic_of_field_reads(10));
    let large = run_in_virtual_time(traffic_of_field_reads(9_000));
    assert!(large <= small, "{large} bytes for a large record, {small} for a small one");
}

#[test]
fn reordered_deltas_of_a_hot_key_need_no_full_row() {
    const ROUNDS: usize = 10;
    const CLIENTS: usize = 8;
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, LARGE).await;
        let network = &fixture.cluster.network;
        let conditions = NetworkConditions::default();
        network.set_conditions(NetworkConditions {
            reorders: true,
            max_delay_ms: 10,
            ..conditions
        });
        network.start_capture();
        let shared = &fixture;
        let client = |number: usize| async move {
            for _ in 0..ROUNDS {
                shared.update(number % SPEC.machines, Level::Quorum, increment(1)).await;
            }
        };
        join_all((0..CLIENTS).map(client)).await;
        fixture.wait_for_convergence().await;
        let reads_row =
            |message| matches!(message, Message::Read(read) if read.mode == ReadMode::Value);
        assert!(!network.finish_capture().into_iter().any(|sent| reads_row(sent.message)));
        let total = FieldValue::Counter((ROUNDS * CLIENTS) as i64);
        assert_eq!(fixture.finish("count").await, Some(total));
    });
}

#[test]
fn duplicate_deltas_are_applied_once() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, LARGE).await;
        let conditions = NetworkConditions { reorders: true, ..NetworkConditions::default() };
        let conditions = NetworkConditions { duplicate_per_mille: 1000, ..conditions };
        fixture.cluster.network.set_conditions(conditions);
        // An owner applies its own updates, so only the deltas are duplicated.
        for owner in fixture.owners.iter().cycle().take(6) {
            fixture.update(*owner, Level::All, increment(1)).await;
        }
        assert!(fixture.have_owners_converged());
        assert_eq!(fixture.finish("count").await, Some(FieldValue::Counter(6)));
    });
}

#[test]
fn hinted_deltas_bring_a_replica_up_to_date() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, LARGE).await;
        fixture.set_last_owner_cut_off(true).await;
        for _ in 0..3 {
            fixture.update(fixture.owners[0], Level::Quorum, increment(1)).await;
        }
        let has_hints = || !fixture.cluster.describe_pending_hints().is_empty();
        assert!(wait_until(&fixture.cluster, TIMEOUT, has_hints).await);
        // Let the other writes time out too, so that their hints are stored before the delivery.
        fixture.cluster.scheduler.sleep(Duration::from_secs(5)).await;
        fixture.set_last_owner_cut_off(false).await;
        fixture.wait_for_convergence().await;
        assert_eq!(fixture.finish("count").await, Some(FieldValue::Counter(3)));
    });
}

/// Starts a cluster in which the last owner has lost the delta of one addition, and gets no hint.
async fn start_with_lost_delta() -> Fixture {
    let fixture = Fixture::start(SPEC, LARGE).await;
    fixture.cluster.plant_bug(Some(InfrastructureBug::BlockedHints));
    fixture.set_last_owner_cut_off(true).await;
    fixture.update(fixture.owners[0], Level::Quorum, add(["lost".to_owned()])).await;
    fixture.cluster.scheduler.sleep(Duration::from_secs(5)).await;
    fixture.set_last_owner_cut_off(false).await;
    assert!(!fixture.have_owners_converged());
    fixture
}

fn has_lost_element(value: Option<FieldValue>) -> bool {
    matches!(value, Some(FieldValue::Set(elements)) if elements.contains(&Bytes::from("lost")))
}

#[test]
fn replica_with_a_gap_gets_the_full_row() {
    assert_detects_planted_bug(PlantedBug::DeltaAppliedAcrossGap, async || {
        let fixture = start_with_lost_delta().await;
        fixture.update(fixture.owners[0], Level::All, increment(1)).await;
        let has_converged = fixture.have_owners_converged();
        has_lost_element(fixture.finish("set").await) && has_converged
    });
}

#[test]
fn read_of_a_field_merges_and_repairs_different_rows() {
    assert_detects_planted_bug(PlantedBug::ExcerptsNotCompared, async || {
        let fixture = start_with_lost_delta().await;
        let stale = fixture.owners[2];
        let merged = fixture.read_field(stale, options(Level::All), "set").await;
        let repaired = fixture.read_field(stale, options(Level::One), "set").await;
        fixture.cluster.shut_down();
        has_lost_element(merged) && has_lost_element(repaired)
    });
}

#[test]
fn owner_with_a_gap_removes_what_a_quorum_has_acknowledged() {
    run_in_virtual_time(async {
        let fixture = start_with_lost_delta().await;
        let action = FieldAction::RemoveElements(BTreeSet::from([Bytes::from("lost")]));
        let removal = FieldOperation { field: "set".into(), action };
        fixture.update(fixture.owners[2], Level::Quorum, removal).await;
        let set = fixture.finish("set").await;
        assert!(set.is_some() && !has_lost_element(set));
    });
}

#[test]
fn fallback_gets_the_full_row() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, LARGE).await;
        fixture.set_last_owner_cut_off(true).await;
        fixture.cluster.scheduler.sleep(Duration::from_secs(10)).await;
        fixture.cluster.network.start_capture();
        let sloppy = RequestOptions { sloppy: Some(true), quorum: Some(3), ..options(Level::All) };
        let result = fixture.send(fixture.owners[0], sloppy, increment(1)).await;
        result.expect("the fourth node is a fallback");
        let mut messages = fixture.cluster.network.finish_capture().into_iter();
        let hinted = messages.find_map(|sent| match sent.message {
            Message::Write(write) => write.hint_for.map(|_| write.rows.first.record),
            _ => None,
        });
        let owner = fixture.node(fixture.owners[0]);
        assert_eq!(Ok(hinted), read_local_record(&owner, Some(KEYSPACE), &Key::from(KEY)));
        fixture.cluster.shut_down();
    });
}

#[test]
fn merge_sees_the_increments_that_are_being_committed() {
    assert_detects_planted_bug(PlantedBug::MergeIgnoresPendingRows, async || {
        let fixture = Fixture::start(SPEC, 1).await;
        let shared = &fixture;
        let client = |number: u64| async move {
            shared.cluster.scheduler.sleep(Duration::from_millis(3 * number)).await;
            for _ in 0..10 {
                let _outcome =
                    shared.send(shared.owners[0], options(Level::One), increment(1)).await;
            }
        };
        fixture.cluster.machine(fixture.owners[0]).set_max_disk_job_ms(Some(10));
        join_all((0..8).map(client)).await;
        fixture.finish("count").await == Some(FieldValue::Counter(80))
    });
}
