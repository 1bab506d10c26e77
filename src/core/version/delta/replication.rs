//! Replicates a [`Delta`] in place of its row.
//!
//! A delta travels as a [`RowData`] with the version and the expiry of the updated row. Messages,
//! hints, fences and floors therefore treat it like that row. Its value starts with a byte that is
//! not a row format version, so it is never [valid](is_valid_record) where a row is required.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Delta, DeltaOutcome, with_dot};
use crate::types::{Incarnation, MergeStrategy, RowData};
use crate::version::dvv::splice::record_after_change;
use crate::version::dvv::{Context, CrdtRow, Entry, MAX_FULL_ROW_BYTES, VersionVector};
use crate::version::merging::{MergedRow, is_valid_record};

const DELTA_MARKER: u8 = 0xde;

/// The reason why a replica cannot apply a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    /// The record does not contain a valid delta.
    #[error("the delta is malformed")]
    Malformed,
    /// The stored row lacks updates that precede the delta.
    #[error("the row lacks updates that precede the delta")]
    Gap,
}

/// Returns the record to replicate for the update that resulted in `after_record`. Returns `None`
/// if the full row must be replicated.
pub fn delta_record(
    merge: MergeStrategy,
    delta: &Delta,
    after_record: &RowData,
) -> Option<RowData> {
    let is_new_row = delta.base.0.is_empty();
    if merge != MergeStrategy::Record
        || is_new_row
        || after_record.value_len() <= MAX_FULL_ROW_BYTES
    {
        return None;
    }
    let mut value = vec![DELTA_MARKER];
    value.extend_from_slice(&delta.encode());
    let is_smaller = value.len() < after_record.value_len();
    is_smaller.then(|| RowData { value: Some(Bytes::from(value)), ..after_record.clone() })
}

/// Returns whether `record` contains a delta rather than a row.
pub fn is_delta(merge: MergeStrategy, record: &RowData) -> bool {
    let first_byte = || record.value.as_ref()?.first().copied();
    merge == MergeStrategy::Record && first_byte() == Some(DELTA_MARKER)
}

/// Returns whether `incoming` is a delta whose update the row `stored` lacks.
pub fn is_new_delta(merge: MergeStrategy, stored: Option<&RowData>, incoming: &RowData) -> bool {
    let clock = || stored.and_then(|record| CrdtRow::clock_of(record).ok()).unwrap_or_default();
    is_delta(merge, incoming) && decode(incoming).is_some_and(|delta| !clock().covers(delta.dot))
}

/// Returns whether `record` is a well-formed row or delta.
pub fn is_valid_row_or_delta(merge: MergeStrategy, record: &RowData) -> bool {
    match is_delta(merge, record) {
        true => decode(record).is_some(),
        false => is_valid_record(merge, record),
    }
}

/// Returns the context that a row must cover to replace `delta`, or `None` if that is malformed.
pub fn context_of_delta(delta: &RowData) -> Option<Context> {
    Some(Context::new(with_dot(&VersionVector::default(), decode(delta)?.dot), []))
}

/// Applies a delta to the stored row of the replica whose incarnation is `local`. Returns the new
/// row's encoding, or `None` if the stored row already reflects the delta. `stored_record` must be
/// the record of `stored`, or `None`.
///
/// # Errors
/// Returns a [`DeltaError`] if the delta cannot be applied. `stored` is then unchanged.
pub fn merge_delta(
    stored: &mut CrdtRow,
    stored_record: Option<&RowData>,
    incoming: &RowData,
    local: Incarnation,
) -> Result<Option<MergedRow>, DeltaError> {
    let delta = decode(incoming).ok_or(DeltaError::Malformed)?;
    let mut removed = BTreeSet::new();
    match delta.apply_to_row(stored, &mut removed) {
        DeltaOutcome::Gap => Err(DeltaError::Gap),
        DeltaOutcome::Duplicate => Ok(None),
        DeltaOutcome::Applied => Ok(Some(MergedRow {
            record: record_after_change(stored, stored_record, &delta.added, &removed)
                .ok_or(DeltaError::Malformed)?,
            adds_content: delta.added.iter().any(Entry::is_content),
            has_lost_writes: delta.dot.writer.incarnation == local,
        })),
    }
}

fn decode(record: &RowData) -> Option<Delta> {
    let value = record.value.as_ref().filter(|value| value.first() == Some(&DELTA_MARKER))?;
    let delta = Delta::decode(value.slice(1..)).ok()?;
    // Fences and floors check the record's timestamp, so it must be that of the update.
    (delta.dot.timestamp == record.version.timestamp).then_some(delta)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Timestamp, Version};
    use crate::version::fields::{FieldAction, FieldOperation};
    use crate::version::update::CrdtChange;

    const MERGE: MergeStrategy = MergeStrategy::Record;
    const OWNER: Incarnation = Incarnation(1);
    const REPLICA: Incarnation = Incarnation(2);

    /// Sets a new field to a value of `bytes` bytes. Returns the row, and its delta if it has one.
    fn update(
        before: Option<&RowData>,
        timestamp: u64,
        bytes: usize,
    ) -> (RowData, Option<RowData>) {
        let row = before.map(|record| CrdtRow::from_record(record).unwrap()).unwrap_or_default();
        let action = FieldAction::Set(Bytes::from(vec![b'x'; bytes]));
        let operation = FieldOperation { field: Bytes::from(timestamp.to_string()), action };
        let dot = Version { timestamp: Timestamp(timestamp), incarnation: OWNER };
        let after = row.with_change(MERGE, dot, CrdtChange::Fields(vec![operation]), None);
        let record = after.to_record().unwrap();
        let delta = delta_record(MERGE, &Delta::between(&row, &after).unwrap(), &record);
        (record, delta)
    }

    #[test]
    fn small_and_new_rows_are_replicated_in_full() {
        assert_eq!(update(None, 1, 2_000).1, None);
        let (small, _) = update(None, 1, 10);
        assert_eq!(update(Some(&small), 2, 10).1, None);
    }

    #[test]
    fn delta_applies_once_and_only_after_its_predecessors() {
        let (first, _) = update(None, 1, 2_000);
        let (second, _) = update(Some(&first), 2, 10);
        let (third, delta) = update(Some(&second), 3, 10);
        let delta = delta.unwrap();
        assert!(is_valid_row_or_delta(MERGE, &delta) && !is_valid_record(MERGE, &delta));
        let row_of = |record: &RowData| CrdtRow::from_record(record).unwrap();
        let merge = |stored: Option<&RowData>| {
            let mut row = stored.map(row_of).unwrap_or_default();
            let merged = merge_delta(&mut row, stored, &delta, REPLICA);
            merged.map(|merged| merged.map_or_else(|| stored.unwrap().clone(), |it| it.record))
        };
        assert_eq!(merge(None), Err(DeltaError::Gap));
        assert_eq!(merge(Some(&first)), Err(DeltaError::Gap));
        assert_eq!(merge(Some(&second)), Ok(third.clone()));
        assert_eq!(merge(Some(&third)), Ok(third.clone()));
        assert!(is_new_delta(MERGE, Some(&second), &delta));
        assert!(!is_new_delta(MERGE, Some(&third), &delta));
        assert!(!is_new_delta(MERGE, Some(&second), &third));
        let own = merge_delta(&mut row_of(&second), None, &delta, OWNER);
        assert!(own.unwrap().unwrap().has_lost_writes);

        let disguised = RowData { version: second.version, ..delta.clone() };
        assert_eq!(
            merge_delta(&mut row_of(&second), None, &disguised, REPLICA),
            Err(DeltaError::Malformed)
        );
    }
}
