//! Reads the content of a row at a given time.
//!
//! Concurrent updates can leave entries of several types in a field. Values then hide elements, and
//! elements hide subtotals. Likewise, the bare field hides named fields.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::plant;
use crate::types::{Expiry, MergeStrategy};
use crate::version::dvv::lifetime::lifetimes;
use crate::version::dvv::{CrdtRow, Entry, NEVER, Payload};
use crate::version::fields::{FieldValue, Fields, encode_fields};

/// How to interpret [`CrdtContent::value`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContentKind {
    /// A sibling, a bare value, or a bare counter in decimal.
    #[default]
    Value,
    /// A bare set as a JSON array.
    Set,
    /// Named fields, encoded by [`encode_fields`].
    Fields,
}

/// The content of a row as it is returned to a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdtContent {
    /// The record or the latest sibling, or `None` if the key is missing or has expired.
    pub value: Option<Bytes>,
    /// The encoding of `value`.
    pub kind: ContentKind,
    /// All siblings, oldest first. Empty in a record keyspace.
    pub siblings: Vec<Bytes>,
    /// When the key expires, or `None` if it is missing or has no TTL.
    pub expires_at: Option<Expiry>,
}

impl CrdtContent {
    /// Returns the content of `row` at the Unix millisecond `now_ms`.
    pub fn from_row(row: &CrdtRow, merge: MergeStrategy, now_ms: u64) -> CrdtContent {
        if merge != MergeStrategy::Siblings {
            return CrdtContent::from_selected_fields(row, &BTreeSet::new(), now_ms);
        }
        let (mut entries, expires_at) = live_entries(row, merge, now_ms).unwrap_or_default();
        entries.sort_by_key(|entry| (entry.dot, entry.generation));
        let siblings: Vec<Bytes> = entries.into_iter().filter_map(value_of).cloned().collect();
        let value = siblings.last().cloned();
        CrdtContent { value, kind: ContentKind::Value, siblings, expires_at }
    }

    /// Returns the `selected` fields of a record, or all of them if none is selected. A bare value,
    /// counter or set is returned regardless of the selection.
    pub fn from_selected_fields(
        row: &CrdtRow,
        selected: &BTreeSet<Bytes>,
        now_ms: u64,
    ) -> CrdtContent {
        let Some((entries, expires_at)) = live_entries(row, MergeStrategy::Record, now_ms) else {
            return CrdtContent::default();
        };
        let bare_count = entries.partition_point(|entry| entry.field.is_empty());
        let (bare, named) = entries.split_at(bare_count);
        let (value, kind) = match field_value(bare) {
            Some(set @ FieldValue::Set(_)) => (set.to_bytes(), ContentKind::Set),
            Some(value) => (value.to_bytes(), ContentKind::Value),
            None => {
                let fields: Fields = named
                    .chunk_by(|one, other| one.field == other.field)
                    .filter(|field| selected.is_empty() || selected.contains(&field[0].field))
                    .filter_map(|field| Some((field[0].field.clone(), field_value(field)?)))
                    .collect();
                (encode_fields(&fields), ContentKind::Fields)
            }
        };
        CrdtContent { value: Some(value), kind, siblings: Vec::new(), expires_at }
    }
}

/// Returns the fields of a record that are visible at `now_ms`: the bare one, or else all others.
pub(super) fn visible_fields(row: &CrdtRow, now_ms: u64) -> Fields {
    let (entries, _) = live_entries(row, MergeStrategy::Record, now_ms).unwrap_or_default();
    let mut fields: Fields = entries
        .chunk_by(|one, other| one.field == other.field)
        .filter_map(|field| Some((field[0].field.clone(), field_value(field)?)))
        .collect();
    if fields.contains_key(&Bytes::new()) {
        fields.retain(|name, _| name.is_empty());
    }
    fields
}

/// Returns the entries of the key in order and its expiry, unless it is missing or has expired.
fn live_entries(
    row: &CrdtRow,
    merge: MergeStrategy,
    now_ms: u64,
) -> Option<(Vec<&Entry>, Option<Expiry>)> {
    let lifetime =
        lifetimes(row, merge).pop().filter(|last| last.has_content && now_ms < last.expiry().0)?;
    let entries = row.entries.iter().filter(|it| !it.is_content() || lifetime.contains(it));
    Some((entries.collect(), Some(lifetime.expiry()).filter(|expiry| *expiry != NEVER)))
}

/// Returns the visible content of the field that has these entries.
fn field_value(entries: &[&Entry]) -> Option<FieldValue> {
    let has_subtotals =
        entries.iter().any(|entry| matches!(entry.payload, Payload::Subtotal { .. }));
    let counter = |base: i64| FieldValue::Counter(saturate(counter_total(base, entries)));
    if let Some(value) = latest_value(entries).and_then(value_of) {
        let base = has_subtotals.then(|| parse_integer(value)).flatten();
        return Some(base.map_or_else(|| FieldValue::Value(value.clone()), counter));
    }
    let elements = entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Element(element) => Some(element.clone()),
        _ => None,
    });
    let elements: BTreeSet<Bytes> = elements.collect();
    if !elements.is_empty() {
        return Some(FieldValue::Set(elements));
    }
    has_subtotals.then(|| counter(0))
}

/// Returns the value with the greatest dot among the entries of a field.
pub(super) fn latest_value<'a>(entries: &[&'a Entry]) -> Option<&'a Entry> {
    entries.iter().copied().filter(|entry| value_of(entry).is_some()).max_by_key(|entry| entry.dot)
}

pub(super) fn value_of(entry: &Entry) -> Option<&Bytes> {
    match &entry.payload {
        Payload::Value(value) => Some(value),
        _ => None,
    }
}

/// Returns `base` plus the subtotals among the entries of a field, each minus the latest offset of
/// its run.
pub(super) fn counter_total(base: i64, entries: &[&Entry]) -> i128 {
    // A writer's offsets sort by `through`, so the latest one is inserted last.
    let mut offsets = BTreeMap::new();
    for entry in entries {
        if let Payload::Offset(offset) = entry.payload {
            offsets.insert(offset.writer, offset);
        }
    }
    let mut total = i128::from(base);
    for entry in entries {
        if let Payload::Subtotal { run, sum } = entry.payload {
            let latest = offsets.get(&entry.dot.writer);
            let offset = latest.filter(|offset| offset.run == run);
            plant!(OffsetIgnoresRun, let offset = latest);
            total += i128::from(sum) - offset.map_or(0, |offset| i128::from(offset.sum));
        }
    }
    total
}

/// Parses a decimal integer. As in strong keyspaces, "+1" and "01" are not integers.
pub(super) fn parse_integer(value: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == value).then_some(number)
}

pub(super) fn saturate(total: i128) -> i64 {
    total.clamp(i64::MIN.into(), i64::MAX.into()) as i64
}
