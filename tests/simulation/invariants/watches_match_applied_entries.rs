//! A watch delivers exactly the applied Raft entries that changed its keys, between its start
//! position and its current position.
//!
//! Each entry is delivered once, with all of its changes, and in log order. After the faults stop,
//! the watch catches up with the end of every shard's log. If the keyspace has a change feed, whose
//! retention exceeds the length of the run, the watch is never lost.
//!
//! This holds because all replicas apply the same committed entries (Ongaro 2014, section 3). A
//! watch position therefore means the same on every replica, and any of them can continue the
//! watch.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::header::CollectionType;
use coterie_core::collection::summary::{CollectionSummary, ReportedValue};
use coterie_core::raft::entry::Payload;
use coterie_core::shard::command::{Action, Command, Operation, TxnOp};
use coterie_core::shard::reply::{CommandReply, TxnOpResult};
use coterie_core::types::{GroupId, Key, LogIndex, PartitionId, Revision};
use coterie_node::context::observer::AppliedEntry;
use coterie_node::service::watch::LogEntryChanges;

use crate::history::RecordedRun;
use crate::strong::watcher::{AppliedEntries, WatchSegment};

pub(crate) const NAME: &str = "watches_match_applied_entries";

/// The value that a watch event must report for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ExpectedValue {
    Value(Bytes),
    EndsWith(Bytes),
    /// The value is the header of a set with this many members.
    SetOfLength(u64),
    Deleted,
    Expired,
}

/// The revision and key changes that a watch must report for one applied Raft entry.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExpectedChange {
    revision: Revision,
    keys: BTreeMap<Key, ExpectedValue>,
}

type ExpectedChangesByPartition = BTreeMap<PartitionId, BTreeMap<LogIndex, ExpectedChange>>;

/// Returns a violation for each difference between what the watches delivered and the applied Raft
/// entries.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let strong = &evidence.strong;
    let mut applied = strong.applied.clone();
    applied.retain(|(group, _), _| Some(group.keyspace) == strong.watched_keyspace);
    let expected = expected_changes(&applied);
    let violations =
        strong.watch_segments.iter().flat_map(|segment| check_watch_segment(segment, &expected));
    let losses = strong.watch_segments.iter().filter_map(|segment| segment.loss);
    let losses = losses
        .filter(|_| strong.has_feed)
        .map(|loss| format!("the watch was lost within the retention of the feed: {loss}"));
    strong.lagging_watches.iter().cloned().chain(violations).chain(losses).collect()
}

/// Compares what a watch delivered during one uninterrupted period (a segment) with the applied
/// Raft entries, and returns the violations.
fn check_watch_segment(
    segment: &WatchSegment,
    expected: &ExpectedChangesByPartition,
) -> Vec<String> {
    let mut violations = Vec::new();
    let mut delivered: BTreeMap<PartitionId, BTreeMap<LogIndex, &LogEntryChanges>> =
        BTreeMap::new();
    // Entries must arrive in log order within each partition.
    for changes in &segment.changes {
        let partition = changes.partition;
        let index = changes.entry.index;
        let entries = delivered.entry(partition).or_default();
        if entries.last_key_value().is_some_and(|(last, _)| *last >= index) {
            violations.push(format!(
                "entry {index} of partition {} was delivered out of order or twice",
                partition.0
            ));
        }
        entries.insert(index, changes);
    }
    // The delivered entries must be exactly those between the start and the end position.
    for (partition, start) in &segment.start {
        let reached = segment.reached.get(partition).copied().unwrap_or_default();
        let delivered = delivered.remove(partition).unwrap_or_default();
        let expected_entries = expected.get(partition).into_iter().flatten();
        let expected_entries =
            expected_entries.filter(|(index, _)| *start < **index && **index <= reached);
        let expected_entries: BTreeMap<LogIndex, &ExpectedChange> =
            expected_entries.map(|(index, expected_change)| (*index, expected_change)).collect();
        let indexes: BTreeSet<LogIndex> =
            expected_entries.keys().chain(delivered.keys()).copied().collect();
        violations.extend(indexes.into_iter().filter_map(|index| {
            let expected_change = expected_entries.get(&index).copied();
            let delivered = delivered.get(&index).copied();
            let detail = describe_mismatch(expected_change, delivered)?;
            Some(format!("entry {index} of partition {}: {detail}", partition.0))
        }));
    }
    violations.extend(
        delivered.keys().map(|partition| format!("partition {} is not watched", partition.0)),
    );
    violations
}

/// Describes how the changes that a watch delivered for a Raft entry differ from the expected ones.
/// Returns `None` if they match.
fn describe_mismatch(
    expected_change: Option<&ExpectedChange>,
    delivered: Option<&LogEntryChanges>,
) -> Option<String> {
    let (expected_change, delivered) = match (expected_change, delivered) {
        (Some(expected_change), Some(delivered)) => (expected_change, delivered),
        (Some(expected_change), None) => return Some(format!("{expected_change:?} was skipped")),
        (None, delivered) => {
            return Some(format!("{delivered:?} was delivered for an entry that changed nothing"));
        }
    };
    let events = &delivered.entry.events;
    let keys: BTreeSet<&Key> = events.iter().map(|event| &event.key).collect();
    let values_match = events.iter().all(|event| {
        let value = event.value.as_ref();
        match expected_change.keys.get(&event.key) {
            Some(ExpectedValue::Value(expected_bytes)) => value == Some(expected_bytes),
            Some(ExpectedValue::EndsWith(expected_bytes)) => {
                value.is_some_and(|value| value.ends_with(expected_bytes))
            }
            Some(ExpectedValue::SetOfLength(len)) => {
                let expected =
                    CollectionSummary { collection_type: CollectionType::Set, len: *len };
                let header = value.filter(|_| event.is_collection).cloned();
                ReportedValue::new(ValueKind::Collection, header).collection == Some(expected)
            }
            Some(ExpectedValue::Deleted) => value.is_none() && !event.is_expired,
            Some(ExpectedValue::Expired) => value.is_none() && event.is_expired,
            None => false,
        }
    });
    let is_complete =
        keys.len() == events.len() && keys.into_iter().eq(expected_change.keys.keys());
    let is_match =
        values_match && is_complete && delivered.entry.revision == expected_change.revision;
    (!is_match).then(|| format!("{expected_change:?} was delivered as {:?}", delivered.entry))
}

/// Computes the changes that a watch must report for every applied Raft entry. An entry that
/// retries an earlier command changes nothing, so it is skipped. Such an entry is recognized by its
/// reply, which has the same revision as the earlier command's.
fn expected_changes(applied: &AppliedEntries) -> ExpectedChangesByPartition {
    let mut seen: BTreeSet<(GroupId, Revision)> = BTreeSet::new();
    // Keys whose value has an expiry time.
    let mut expiring: BTreeSet<(GroupId, Key)> = BTreeSet::new();
    let mut expected = ExpectedChangesByPartition::new();
    for ((group, index), observed) in applied {
        let Some((operations, revision, results)) = decode_successful_write(observed) else {
            continue;
        };
        if !seen.insert((*group, revision)) {
            continue;
        }
        let mut keys = BTreeMap::new();
        for (TxnOp { key, action, .. }, result) in operations.into_iter().zip(results) {
            let group_key = (*group, key.clone());
            // The first operation that accesses an expired value replaces it with a tombstone,
            // which a watch must report as an expiry.
            let has_expired = expiring.remove(&group_key) && !result.existed;
            if result.expires_at.is_some() {
                expiring.insert(group_key);
            }
            let tombstone = has_expired.then_some(ExpectedValue::Expired);
            keys.extend(
                expected_value(action, result).or(tombstone).map(|expected| (key, expected)),
            );
        }
        if !keys.is_empty() {
            let change = ExpectedChange { revision, keys };
            expected.entry(group.shard).or_default().insert(*index, change);
        }
    }
    expected
}

/// Returns the operations, revision and results of a successful write.
fn decode_successful_write(
    observed: &AppliedEntry,
) -> Option<(Vec<TxnOp>, Revision, Vec<TxnOpResult>)> {
    let Payload::Command(command) = &observed.entry.payload else { return None };
    let Operation::Write(operations) = Command::decode(command).ok()?.operation else {
        return None;
    };
    let reply = CommandReply::decode(observed.reply.as_ref()?).ok()?;
    let CommandReply::Written { revision, results } = reply else { return None };
    Some((operations.into_vec(), revision, results.into_vec()))
}

fn expected_value(action: Action, result: TxnOpResult) -> Option<ExpectedValue> {
    let deleted = result.existed.then_some(ExpectedValue::Deleted);
    match action {
        Action::Put(value) | Action::GetAndSet(value) | Action::Replace(value) => {
            Some(ExpectedValue::Value(value))
        }
        Action::Append(suffix) => Some(ExpectedValue::EndsWith(suffix)),
        Action::Add(_) | Action::BoundedAdd { .. } => {
            Some(ExpectedValue::Value(result.count.to_string().into()))
        }
        Action::UpdateSet(_) => Some(ExpectedValue::SetOfLength(result.elements.into())),
        Action::Delete | Action::GetAndDelete => deleted,
        // Setting an expiry time does not change the value, so a watch reports nothing. If the new
        // time has already passed, the key is deleted, which a watch does report.
        Action::SetExpiry(_) | Action::SetTtl(_) => deleted.filter(|_| result.created.is_none()),
        Action::Check(_) | Action::Read => None,
        Action::UpdateHash(_) => unreachable!("the clients of random runs update no hashes"),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::raft::entry::Entry;
    use coterie_core::shard::watch::{WatchEntry, WatchEvent};
    use coterie_core::types::{Expiry, KeyspaceId, Term, Timestamp};

    use super::*;
    use crate::strong::StrongObservations;

    const PARTITION: PartitionId = PartitionId(1);

    /// Returns an applied entry that puts `v{index}` at `revision`.
    fn applied_put_entry(index: u64, revision: u64) -> ((GroupId, LogIndex), AppliedEntry) {
        let put = Action::Put(Bytes::from(format!("v{index}")));
        let result = TxnOpResult { existed: true, value_bytes: 2, ..TxnOpResult::default() };
        applied_entry(index, revision, put, result)
    }

    fn applied_entry(
        index: u64,
        revision: u64,
        action: Action,
        result: TxnOpResult,
    ) -> ((GroupId, LogIndex), AppliedEntry) {
        let operations = vec![TxnOp { keyspace: KeyspaceId(1), key: Key::from("k"), action }];
        let command = Command {
            timestamp: Timestamp(0),
            ttl_start_ms: 0,
            default_ttl_ms: None,
            max_result_bytes: None,
            max_value_bytes: 100,
            session: None,
            operation: Operation::Write(operations.into()),
        };
        let reply =
            CommandReply::Written { revision: Revision(revision), results: [result].into() };
        let payload = Payload::Command(command.encode());
        let entry = Entry { term: Term(1), index: LogIndex(index), payload };
        let observed = AppliedEntry { entry, reply: Some(reply.encode()) };
        ((GroupId::for_test(PARTITION.0), LogIndex(index)), observed)
    }

    fn delivered_changes(index: u64, value: &str) -> LogEntryChanges {
        let value = Some(Bytes::copy_from_slice(value.as_bytes()));
        let events = vec![WatchEvent {
            key: Key::from("k"),
            value,
            is_expired: false,
            is_collection: false,
        }];
        let entry = WatchEntry { index: LogIndex(index), revision: Revision(index), events };
        LogEntryChanges { partition: PARTITION, entry }
    }

    fn violation_count(changes: Vec<LogEntryChanges>, reached: u64) -> usize {
        let at = |index| [(PARTITION, LogIndex(index))].into();
        let segment =
            WatchSegment { start: at(2), reached: at(reached), changes, ..Default::default() };
        // The applied entry at index 4 has the revision of the one at index 3. It is therefore a
        // deduplicated retry, which a watch must not deliver.
        let applied = [
            applied_put_entry(2, 2),
            applied_put_entry(3, 3),
            applied_put_entry(4, 3),
            applied_put_entry(5, 5),
        ]
        .into();
        let strong = StrongObservations {
            applied,
            watched_keyspace: Some(KeyspaceId(1)),
            watch_segments: vec![segment],
            ..StrongObservations::default()
        };
        check(&RecordedRun { strong, ..RecordedRun::default() }).len()
    }

    #[test]
    fn passes_when_delivered_once_in_order() {
        assert_eq!(
            violation_count(vec![delivered_changes(3, "v3"), delivered_changes(5, "v5")], 5),
            0
        );
        assert_eq!(violation_count(vec![delivered_changes(3, "v3")], 4), 0);
        assert_eq!(violation_count(vec![], 2), 0);
    }

    #[test]
    fn fails_for_missing_wrong_reordered_or_extra_entry() {
        assert_eq!(violation_count(vec![delivered_changes(5, "v5")], 5), 1);
        assert_eq!(
            violation_count(vec![delivered_changes(3, "v4"), delivered_changes(5, "v5")], 5),
            1
        );
        assert_eq!(
            violation_count(vec![delivered_changes(5, "v5"), delivered_changes(3, "v3")], 5),
            1
        );
        assert_eq!(
            violation_count(vec![delivered_changes(3, "v3"), delivered_changes(3, "v3")], 3),
            1
        );
        assert_eq!(
            violation_count(vec![delivered_changes(2, "v2"), delivered_changes(3, "v3")], 3),
            1
        );
        assert_eq!(
            violation_count(vec![delivered_changes(3, "v3"), delivered_changes(4, "v4")], 4),
            1
        );
    }

    #[test]
    fn expired_value_is_reported_on_first_access() {
        let unexpired = TxnOpResult {
            existed: true,
            created: Some(Revision(1)),
            expires_at: Some(Expiry(7)),
            ..TxnOpResult::default()
        };
        let set_expiry = applied_entry(2, 2, Action::SetExpiry(Some(Expiry(7))), unexpired);
        let read_entry = |index| applied_entry(index, index, Action::Read, TxnOpResult::default());
        let expected = expected_changes(&[set_expiry, read_entry(3), read_entry(4)].into());
        let indexes: Vec<u64> = expected[&PARTITION].keys().map(|index| index.0).collect();
        assert_eq!(indexes, [3]);
        assert_eq!(
            expected[&PARTITION][&LogIndex(3)].keys[&Key::from("k")],
            ExpectedValue::Expired
        );
    }
}
