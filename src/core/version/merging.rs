//! Merges two copies of a key's record according to the keyspace's merge strategy.
//!
//! Under every strategy, merging is commutative, associative and idempotent, so replicas converge
//! regardless of reordering and duplication. A merged record either equals one of its inputs or has
//! a higher version than both. Code that only compares versions therefore never prefers an input to
//! the merged record.

use std::ops::RangeInclusive;

use crate::plant;
use crate::types::{Incarnation, MergeStrategy, RowData, Timestamp};
use crate::version::dvv::{Context, CrdtRow, Entry, Payload};
use crate::version::fields::is_utf8;
use crate::version::lww;

/// The result of [`merge_incoming`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergedRow {
    /// The merged row.
    pub record: RowData,
    /// Whether the merged row has a value, an element or a subtotal that the stored row lacked.
    pub adds_content: bool,
    /// Whether the incoming row has a later update of the local incarnation than the stored row.
    /// The replica must then start a new incarnation, or its next dots could cover other updates
    /// that it has lost.
    pub has_lost_writes: bool,
}

/// Returns true if `record` is well-formed for the keyspace's merge strategy.
///
/// Every code path that stores a record from outside this node must check this. If an invalid
/// record were stored, it could hide valid updates to the key.
pub fn is_valid_record(merge: MergeStrategy, record: &RowData) -> bool {
    !merge.is_crdt() || decode_valid_row(merge, record).is_some()
}

/// Merges two records of a key according to the merge strategy.
///
/// In a CRDT keyspace, a decodable record wins over an undecodable one. This is only a precaution,
/// because nodes never write undecodable records.
pub fn merge_records(merge: MergeStrategy, a: RowData, b: RowData) -> RowData {
    if !merge.is_crdt() || a == b {
        return lww::merge(a, b);
    }
    match (CrdtRow::from_record(&a), CrdtRow::from_record(&b)) {
        (Ok(first), Ok(second)) => {
            let merged = first.merged_with(&second).to_record();
            merged.unwrap_or_else(|| lww::merge(a, b))
        }
        (Ok(_), Err(_)) => a,
        (Err(_), Ok(_)) => b,
        (Err(_), Err(_)) => lww::merge(a, b),
    }
}

/// Merges an incoming row of a siblings or record keyspace into the stored row of the replica whose
/// incarnation is `local`. Returns `None` if the incoming row is not [valid](is_valid_record).
pub fn merge_incoming(
    merge: MergeStrategy,
    stored: Option<&RowData>,
    incoming: &RowData,
    local: Incarnation,
) -> Option<MergedRow> {
    let row = decode_valid_row(merge, incoming)?;
    if stored == Some(incoming) {
        let record = incoming.clone();
        return Some(MergedRow { record, adds_content: false, has_lost_writes: false });
    }
    let stored = stored.and_then(|record| CrdtRow::from_record(record).ok()).unwrap_or_default();
    let adds_content = row.content().any(|entry| !stored.clock.covers(entry.dot));
    // A writer from before the row was reaped is harmless if a later writer has replaced it.
    let has_lost_writes = row.clock.latest_dot_of(local) > stored.clock.latest_dot_of(local);
    let merged = stored.merged_with(&row);
    let record = if merged == row { incoming.clone() } else { merged.to_record()? };
    Some(MergedRow { record, adds_content, has_lost_writes })
}

/// Returns the row that a restore writes for `backup`, given the clock that the key has now, or
/// `None` if it writes nothing.
///
/// Two rows without a common writer are different keys of the same name, and the delete between
/// them may have been reaped. They must not merge, so the newer one replaces the other. The
/// exception is a key whose latest update is in `unreaped`, the period after the backup's reap floor
/// and before its start. That key was not reaped, so the two rows are concurrent.
///
/// A `backup` without a value stands for a row that was reaped, and whose clock is therefore
/// unknown. It removes all entries of the key, unless the key is newer.
pub fn row_to_restore(
    backup: RowData,
    current: &Context,
    unreaped: Option<&RangeInclusive<Timestamp>>,
) -> Option<RowData> {
    let deleted = CrdtRow { clock: current.clock.clone(), ..CrdtRow::default() };
    if backup.value.is_none() {
        let is_newer = current.latest_timestamp() > Some(backup.version.timestamp);
        return deleted.to_record().filter(|_| !is_newer);
    }
    plant!(RestoreMergesWithSuccessor, return Some(backup));
    let clock = CrdtRow::clock_of(&backup).ok()?;
    if current.is_empty() || clock.0.keys().any(|writer| current.clock.0.contains_key(writer)) {
        return Some(backup);
    }
    if unreaped.zip(current.latest_timestamp()).is_some_and(|(period, at)| period.contains(&at)) {
        return Some(backup);
    }
    if current.latest_timestamp() >= clock.latest_timestamp() {
        return None;
    }
    CrdtRow::from_record(&backup).ok()?.merged_with(&deleted).to_record()
}

/// Returns whether two CRDT rows have a common writer, and `other` has an update that `row` lacks.
pub fn lacks_updates_of(row: &RowData, other: &RowData) -> bool {
    let (Ok(clock), Ok(other)) = (CrdtRow::clock_of(row), CrdtRow::clock_of(other)) else {
        return false;
    };
    other.dots().any(|dot| clock.0.contains_key(&dot.writer))
        && other.dots().any(|dot| !clock.covers(dot))
}

/// Decodes a row, if a node could have written it to a keyspace with this merge strategy.
fn decode_valid_row(merge: MergeStrategy, record: &RowData) -> Option<CrdtRow> {
    let row = CrdtRow::from_record(record).ok()?;
    let is_allowed = |entry: &Entry| match merge {
        MergeStrategy::Record => has_text_names(entry),
        MergeStrategy::Siblings | MergeStrategy::Lww => {
            entry.field.is_empty() && matches!(entry.payload, Payload::Value(_) | Payload::Ttl(_))
        }
    };
    // The record's version and expiry must be the ones that its content determines.
    let expected = row.record_with_encoding(record.value.clone()?)?;
    let is_valid = expected == *record && row.entries.iter().all(is_allowed);
    is_valid.then_some(row)
}

/// Returns whether the entry's field name, and its element if it has one, are valid UTF-8.
pub(super) fn has_text_names(entry: &Entry) -> bool {
    match &entry.payload {
        Payload::Element(element) => is_utf8(&entry.field) && is_utf8(element),
        _ => is_utf8(&entry.field),
    }
}
