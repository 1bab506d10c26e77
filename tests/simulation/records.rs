//! The workload for a record keyspace.
//!
//! Everything that an update adds is an *item* with a unique name: a value, a set element or an
//! increment. The increments of a counter are distinct powers of two, so its total shows which of
//! them it includes. Every read can therefore be reduced to a set of items.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Key, MergeStrategy};
use coterie_core::version::fields::{FieldAction, FieldOperation, FieldValue, decode_fields};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;

use crate::cluster::SimCluster;
use crate::crdt_workload::{
    CrdtCall, CrdtHistory, CrdtOp, CrdtResponse, CrdtResult, CrdtValues, FinalReads,
    read_from_all_replicas,
};
use crate::keyspaces;
use crate::requests::{NodeClient, ReadResponse, RequestError, RequestOptions, SetUpdate};

const KEYSPACE: &str = "pages";

/// The number of increments whose sum fits in a counter.
const MAX_INCREMENTS: usize = 62;

/// The name of the field that makes a record large. It has no items.
const PADDING_FIELD: &str = "padding";

/// The size of the padding. It exceeds the size up to which rows are always sent in full.
const PADDING_BYTES: usize = 1100;

/// How the clients use a key.
#[derive(Clone, Copy)]
struct KeyUsage {
    /// The type of a bare record. `None` for a record with a named field of each type.
    bare: Option<Field>,
    has_ttls: bool,
    is_padded: bool,
}

const NAMED: KeyUsage = KeyUsage { bare: None, has_ttls: false, is_padded: false };

/// The usage of each key. Most keys have no TTLs, because a TTL can explain a missing item.
const KEY_USAGES: [KeyUsage; 6] = [
    KeyUsage { bare: Some(Field::Value), ..NAMED },
    KeyUsage { bare: Some(Field::Counter), ..NAMED },
    KeyUsage { bare: Some(Field::Set), ..NAMED },
    KeyUsage { is_padded: true, ..NAMED },
    KeyUsage { bare: Some(Field::Counter), has_ttls: true, ..NAMED },
    KeyUsage { has_ttls: true, is_padded: true, ..NAMED },
];

/// A field, which is named after its type and never changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    Value,
    Counter,
    Set,
}

impl Field {
    fn name(self) -> &'static str {
        match self {
            Field::Value => "value",
            Field::Counter => "counter",
            Field::Set => "set",
        }
    }
}

/// A change of one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Sets the value field.
    Set(String),
    /// Adds this power of two to a bare counter, or subtracts it from a named one.
    Increment(usize),
    AddElement(String),
    RemoveElement(String),
    RemoveField(Field),
    /// Adds the padding.
    Pad,
}

impl Change {
    /// Returns the item that the change adds, and its field.
    pub(crate) fn added_item(&self) -> Option<(Field, String)> {
        match self {
            Change::Set(value) => Some((Field::Value, format!("value:{value}"))),
            Change::Increment(power) => Some((Field::Counter, format!("counter:{power}"))),
            Change::AddElement(element) => Some((Field::Set, format!("set:{element}"))),
            Change::RemoveElement(_) | Change::RemoveField(_) | Change::Pad => None,
        }
    }

    /// Returns whether the change removes `item` of `field`, provided that it has observed it.
    fn removes(&self, field: Field, item: &str) -> bool {
        match self {
            Change::Set(_) => field == Field::Value,
            Change::RemoveElement(element) => item.strip_prefix("set:") == Some(element.as_str()),
            Change::RemoveField(removed) => field == *removed,
            Change::Increment(_) | Change::AddElement(_) | Change::Pad => false,
        }
    }

    fn to_field_operation(&self) -> FieldOperation {
        let (name, action) = match self {
            Change::Set(value) => (Field::Value.name(), FieldAction::Set(value.clone().into())),
            Change::Increment(power) => {
                (Field::Counter.name(), FieldAction::Increment(-(1_i64 << power)))
            }
            Change::AddElement(element) => {
                (Field::Set.name(), FieldAction::AddElements(single_element(element)))
            }
            Change::RemoveElement(element) => {
                (Field::Set.name(), FieldAction::RemoveElements(single_element(element)))
            }
            Change::RemoveField(field) => (field.name(), FieldAction::Remove),
            Change::Pad => {
                let padding = single_element(&"x".repeat(PADDING_BYTES));
                (PADDING_FIELD, FieldAction::AddElements(padding))
            }
        };
        FieldOperation { field: Bytes::from(name), action }
    }

    fn to_bare_operation(&self, ttl: Option<Ttl>) -> Operation {
        match self {
            Change::Set(value) => Operation::Put { value: value.clone().into(), ttl },
            Change::Increment(power) => {
                Operation::Increment { by: 1_i64 << power, bounds: IntegerBounds::NONE, ttl }
            }
            Change::AddElement(element) => {
                let update = SetUpdate { add: single_element(element), ..SetUpdate::default() };
                Operation::UpdateSet { update, ttl }
            }
            Change::RemoveElement(element) => {
                let update = SetUpdate { remove: single_element(element), ..SetUpdate::default() };
                Operation::UpdateSet { update, ttl }
            }
            Change::RemoveField(_) | Change::Pad => unreachable!("{self:?} needs named fields"),
        }
    }
}

fn single_element(element: &str) -> BTreeSet<Bytes> {
    BTreeSet::from([Bytes::from(element.to_owned())])
}

/// An operation on a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordOp {
    Get,
    Delete,
    Expire(Ttl),
    /// Changes a bare record.
    Bare(Change, Option<Ttl>),
    /// Changes named fields, each at most once.
    Named(Vec<Change>, Option<Ttl>),
}

impl RecordOp {
    pub(crate) fn changes(&self) -> &[Change] {
        match self {
            RecordOp::Get | RecordOp::Delete | RecordOp::Expire(_) => &[],
            RecordOp::Bare(change, _) => std::slice::from_ref(change),
            RecordOp::Named(changes, _) => changes,
        }
    }

    /// Returns the TTL that the operation requests.
    pub(crate) fn ttl(&self) -> Option<Ttl> {
        match self {
            RecordOp::Get | RecordOp::Delete => None,
            RecordOp::Expire(ttl) => Some(*ttl),
            RecordOp::Bare(_, ttl) | RecordOp::Named(_, ttl) => *ttl,
        }
    }

    /// Returns whether the operation removes `item` of `field`, provided that it has observed it.
    pub(crate) fn removes(&self, field: Field, item: &str) -> bool {
        *self == RecordOp::Delete || self.changes().iter().any(|change| change.removes(field, item))
    }
}

fn random_ttl(rng: &mut SimRng) -> Ttl {
    match rng.chance(100) {
        true => Ttl::Never,
        false => Ttl::After(Duration::from_millis(rng.pick(&[100, 1_000, 5_000, 30_000]))),
    }
}

/// Returns an addition to `field`, or the removal of one of the latest elements. Returns `None` if
/// the counter has no unused power left.
fn random_change(
    rng: &mut SimRng,
    field: Field,
    name: &str,
    earlier: &[&RecordOp],
) -> Option<Change> {
    let changes = earlier.iter().flat_map(|op| op.changes());
    match field {
        Field::Value => Some(Change::Set(name.to_owned())),
        Field::Counter => {
            let power = changes.filter(|change| matches!(change, Change::Increment(_))).count();
            (power < MAX_INCREMENTS).then_some(Change::Increment(power))
        }
        Field::Set => {
            let mut latest_elements = changes.rev().filter_map(|change| match change {
                Change::AddElement(element) => Some(element),
                _ => None,
            });
            Some(match latest_elements.nth(rng.random_index(4)) {
                Some(element) if rng.chance(400) => Change::RemoveElement(element.clone()),
                _ => Change::AddElement(name.to_owned()),
            })
        }
    }
}

fn random_named_changes(rng: &mut SimRng, name: &str, earlier: &[&RecordOp]) -> Vec<Change> {
    let mut changes = Vec::new();
    for field in [Field::Value, Field::Counter, Field::Set] {
        match rng.between(0, 99) {
            0..45 => changes.extend(random_change(rng, field, name, earlier)),
            45..52 => changes.push(Change::RemoveField(field)),
            _ => {}
        }
    }
    changes
}

impl CrdtOp for RecordOp {
    const CLIENT: &'static str = "clerk";
    const KEY: &'static str = "page";
    const KEYS: usize = KEY_USAGES.len();

    fn generate(rng: &mut SimRng, name: String, key: usize, earlier: &[&RecordOp]) -> RecordOp {
        let usage = KEY_USAGES[key];
        let mut since_delete = earlier.iter().rev().take_while(|op| ***op != RecordOp::Delete);
        let has_padding = since_delete.any(|op| op.changes().contains(&Change::Pad));
        if usage.is_padded && (!has_padding || rng.chance(30)) {
            return RecordOp::Named(vec![Change::Pad], None);
        }
        let ttl = (usage.has_ttls && rng.chance(700)).then(|| random_ttl(rng));
        match (rng.between(0, 99), usage.bare) {
            (0..35, _) => RecordOp::Get,
            (35..42, _) => RecordOp::Delete,
            (42..50, _) if usage.has_ttls => RecordOp::Expire(random_ttl(rng)),
            (_, Some(field)) => random_change(rng, field, &name, earlier)
                .map_or(RecordOp::Get, |change| RecordOp::Bare(change, ttl)),
            (_, None) => {
                let changes = random_named_changes(rng, &name, earlier);
                if changes.is_empty() { RecordOp::Get } else { RecordOp::Named(changes, ttl) }
            }
        }
    }

    fn should_send_causal_context(&self, rng: &mut SimRng) -> bool {
        let is_removal = |change: &Change| {
            matches!(change, Change::Set(_) | Change::RemoveElement(_) | Change::RemoveField(_))
        };
        let uses_context = matches!(self, RecordOp::Get | RecordOp::Delete)
            || self.changes().iter().any(is_removal);
        uses_context && rng.chance(400)
    }

    fn is_read(&self) -> bool {
        *self == RecordOp::Get
    }

    fn keyspace(&self) -> &'static str {
        KEYSPACE
    }

    async fn execute(
        &self,
        node: &Node,
        key: Key,
        options: RequestOptions,
    ) -> Result<CrdtResponse, RequestError> {
        let operation = match self {
            RecordOp::Get => return node.get(key, options).await.map(CrdtResponse::Read),
            RecordOp::Delete => Operation::Delete,
            RecordOp::Expire(ttl) => Operation::Expire(*ttl),
            RecordOp::Bare(change, ttl) => change.to_bare_operation(*ttl),
            RecordOp::Named(changes, ttl) => {
                let operations = changes.iter().map(Change::to_field_operation).collect();
                Operation::Update { operations, ttl: *ttl }
            }
        };
        let result = node.request(key, operation, options).await;
        result.map(|reply| CrdtResponse::Changed(reply.receipt))
    }

    fn to_result(&self, read: ReadResponse) -> CrdtResult {
        CrdtResult::Values(items_of(&read), read.receipt)
    }

    /// Returns `None`, because the context of an update also covers items that only a read would
    /// reveal.
    fn covered_values(&self) -> Option<CrdtValues> {
        None
    }
}

/// Returns the items that a read returned.
fn items_of(read: &ReadResponse) -> CrdtValues {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let increments = |total: i64| {
        (0..64_usize).filter(move |power| (total >> power) & 1 == 1).map(Change::Increment)
    };
    let Some(value) = &read.value else { return CrdtValues::new() };
    let mut changes = Vec::new();
    match read.kind {
        ValueKind::Fields => {
            for (name, field) in decode_fields(value.clone()).expect("the fields are valid") {
                match field {
                    _ if name == PADDING_FIELD => {}
                    FieldValue::Value(value) => changes.push(Change::Set(text(&value))),
                    FieldValue::Counter(total) => changes.extend(increments(total.wrapping_neg())),
                    FieldValue::Set(elements) => {
                        changes.extend(elements.iter().map(text).map(Change::AddElement));
                    }
                }
            }
        }
        ValueKind::InlineSet => changes.extend(read.elements().into_iter().map(Change::AddElement)),
        _ => match text(value).parse() {
            Ok(total) => changes.extend(increments(total)),
            Err(_) => changes.push(Change::Set(text(value))),
        },
    }
    changes.iter().filter_map(Change::added_item).map(|(_, item)| item).collect()
}

/// The history and final reads of the record workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordHistory {
    pub(crate) calls: Vec<CrdtCall<RecordOp>>,
    pub(crate) final_reads: FinalReads,
    /// The true Unix times, in milliseconds, between which the final reads ran.
    pub(crate) final_reads_ms: Range<u64>,
    /// The keyspace's read quorum. An update that sets or removes anything first reads the clock of
    /// the record from this quorum.
    pub(crate) read_quorum: u32,
    /// The greatest difference between the times that any two nodes may have used during the run.
    pub(crate) clock_spread_ms: u64,
}

/// Creates the keyspace for the record workload, and waits until all nodes know it.
pub(crate) async fn create_record_keyspace(cluster: &SimCluster, timeout: Duration) {
    let merge = MergeStrategy::Record;
    keyspaces::create_keyspace_with_merge_strategy(cluster, KEYSPACE, merge, timeout).await;
}

impl CrdtHistory<RecordOp> {
    /// Reads every key at level ALL, and returns the results together with the recorded calls.
    pub(crate) async fn final_history(
        &self,
        cluster: &SimCluster,
        mut rng: SimRng,
    ) -> RecordHistory {
        let started_ms = cluster.true_wall_ms();
        let mut final_reads = Vec::new();
        for key in 0..RecordOp::KEYS {
            let read = read_from_all_replicas(cluster, key, &RecordOp::Get, &mut rng).await;
            final_reads.push((key, read.map(|read| items_of(&read))));
        }
        let clocks = cluster.wall_clock_bounds();
        RecordHistory {
            calls: self.calls(),
            final_reads,
            final_reads_ms: started_ms..cluster.true_wall_ms(),
            read_quorum: cluster.spec.replication.read_quorum,
            clock_spread_ms: clocks.latest_ms - clocks.earliest_ms,
        }
    }
}
