//! Merges two copies of a key's record according to the keyspace's merge strategy.
//!
//! Under every strategy, merging is commutative, associative and idempotent, so replicas converge
//! regardless of reordering and duplication. A merged record either equals one of its inputs or has
//! a higher version than both. Code that only compares versions therefore never prefers an input to
//! the merged record.

use crate::plant;
use crate::types::{Incarnation, MergeStrategy, RowData, Timestamp};
use crate::version::dvv::lifetime::expires_in_every_merge;
use crate::version::dvv::{CrdtRow, Entry, Payload, VersionVector};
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

/// Returns whether `record` is dead at `now_ms`, and so is its merge with any other such records.
///
/// In a siblings or record keyspace, not every dead row qualifies. For example, one replica can have
/// an expired row, and another a delete that has removed the row's TTL but not all of its content.
pub fn stays_dead_when_merged(merge: MergeStrategy, record: &RowData, now_ms: u64) -> bool {
    plant!(RunHidesMergedValue, return record.is_dead(now_ms));
    // The record's own expiry keeps the result valid at all times at which the record is dead.
    let expiry = record.expires_at.filter(|_| merge.is_crdt());
    record.is_dead(now_ms)
        && expiry.is_none_or(|expiry| {
            CrdtRow::from_record(record).ok().is_none_or(|row| expires_in_every_merge(&row, expiry))
        })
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

/// Returns the state of a key after `row`, the next row of a chain of backups. `base` is its state
/// after the earlier rows. The result may be a tombstone, and is `None` if the key has no state.
///
/// `reap_floor` is the [floor](crate::cluster::reaping) under which an incremental backup has read
/// `row`. The updates up to it that the row lacks were reaped, and are removed. Later updates are
/// concurrent with the row, and are kept.
///
/// Without a floor, two rows without a common writer are different keys of the same name, and the
/// delete between them may have been reaped. They must not merge, so the newer one replaces the other.
///
/// A `row` without a value stands for one that was reaped, and whose clock is therefore unknown. It
/// removes the entries up to its timestamp.
pub fn apply_backup_row(
    merge: MergeStrategy,
    base: Option<RowData>,
    row: RowData,
    reap_floor: Option<Timestamp>,
) -> Option<RowData> {
    let Some(base) = base else { return Some(row) };
    if !merge.is_crdt() {
        return Some(lww::merge(base, row));
    }
    let Ok(state) = CrdtRow::from_record(&base) else { return Some(row) };
    let timestamp = row.version.timestamp;
    if row.value.is_none() {
        if reap_floor.is_none() && base.version.timestamp > timestamp {
            return Some(base);
        }
        return state.merged_with(&removal_through(&state.clock, timestamp)).to_record();
    }
    // An invalid row is passed on, so that the restore reports it.
    let Ok(next) = CrdtRow::from_record(&row) else { return Some(row) };
    plant!(RestoreMergesWithSuccessor, return state.merged_with(&next).to_record());
    let mut lacking = state.clock.clone();
    lacking.0.retain(|writer, _| !next.clock.0.contains_key(writer));
    let has_common_writer = lacking != state.clock;
    let removal = match reap_floor {
        Some(floor) => removal_through(&lacking, floor),
        None if has_common_writer => CrdtRow::default(),
        None if base.version.timestamp >= timestamp => return Some(base),
        None => return Some(row),
    };
    state.merged_with(&next.merged_with(&removal)).to_record()
}

/// Returns an empty row that has seen the updates in `clock` up to the timestamp `through`.
fn removal_through(clock: &VersionVector, through: Timestamp) -> CrdtRow {
    let mut removal = CrdtRow::default();
    for mut dot in clock.dots() {
        // In a row that 0.1.0 has restored, a dot can precede its writer's first timestamp.
        if dot.writer.first.min(dot.timestamp) <= through {
            dot.timestamp = dot.timestamp.min(through);
            removal.clock.add(dot);
        }
    }
    removal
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
pub(super) fn decode_valid_row(merge: MergeStrategy, record: &RowData) -> Option<CrdtRow> {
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
