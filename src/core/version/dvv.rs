//! The row of a key in a siblings or record keyspace: a dotted version vector.
//!
//! A [`CrdtRow`] consists of a version vector, called its *clock*, and a set of *entries*. An entry
//! belongs to a field and holds a value, a set element, a counter's subtotal, an offset or a
//! TTL. Siblings are the values of the *bare* field, whose name is empty.
//!
//! Each update has a unique ID called a *dot*, which consists of a timestamp and a *writer*. All
//! entries that the update adds share its dot. The clock holds the latest timestamp of each writer.
//! If it *covers* the dot of an entry that the row lacks, the entry has been removed. That is all
//! that a merge needs to know, whatever the entry holds. See Almeida, Baquero, Gonçalves, Preguiça
//! et al., "Scalable and Accurate Causality Tracking for Eventually Consistent Stores", 2014, and
//! Bieniusa et al., "An optimized conflict-free replicated set", 2012.
//!
//! Invariant: a row whose clock covers a dot contains or has removed all earlier entries of that
//! writer. This holds because a replica applies updates to its own merged row one at a time, and
//! becomes a new writer whenever its row may have lost updates of the old one. The clock grows by
//! 24 bytes for each writer, until the row is reaped.
//!
//! # Counters
//!
//! Each writer keeps one *subtotal* per counter, the sum of its increments, and replaces it with
//! each increment. The subtotals that replace each other form a *run*. An update that removes
//! another writer's subtotal records it as an *offset*. If that writer has concurrently continued
//! the run, the offset is subtracted, so only the increments that the removal had not seen remain.
//!
//! # Ordering
//!
//! Storage, anti-entropy and partition transfers compare rows by a single [`Version`]. So that they
//! can handle these rows too, [`CrdtRow::to_record`] derives such a version from three values,
//! compared in this order: the row's latest timestamp, a tie-breaking counter called its *height*,
//! and a hash of its content. Replicas must still merge an incoming row with the stored one.
//!
//! * An update has a higher timestamp than the row that it was applied to, and resets the height to
//!   0.
//! * A merge adds no new timestamp. Its result gets the smallest height that makes its version
//!   higher than both inputs, or equal to an input that has the same content.
//!
//! Replicas that merge the same rows in a different order may compute different heights for the
//! same content. Merging those results gives the greater height, so they still converge. Clients
//! cannot affect the order, because contexts contain no heights.

pub(super) mod codec;
mod context;
mod entries;
mod excerpt;
pub(super) mod lifetime;
pub(super) mod splice;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::types::digest::murmur3_64;
use crate::types::{Expiry, Incarnation, RowData, Timestamp, Version};
pub use codec::CrdtDecodeError;
pub use context::Context;
use entries::Entries;
pub(super) use entries::{Dot, Entry, Generation, Offset, Payload, TtlEntry, Writer};
pub use excerpt::excerpt_of;
use lifetime::last_lifetime;

/// The sibling count at which a key triggers a warning.
pub const SIBLINGS_WARN_THRESHOLD: usize = 10;

/// The maximum number of siblings that a write may produce.
pub const MAX_SIBLINGS: usize = 50;

/// The maximum total size of a key's siblings after a write. The size is limited because all
/// siblings are stored in one row. The limit does not apply if the key has only one value.
pub(crate) const MAX_SIBLINGS_BYTES: usize = 4 << 20;

/// The maximum number of values, counters and set elements to which an update may grow a record.
pub const MAX_RECORD_ITEMS: usize = 10_000;

/// The maximum size to which an update may grow a record, including field names and the
/// copies of concurrently added elements. The limit does not apply to a put.
pub const MAX_RECORD_BYTES: usize = 4 << 20;

/// Rows up to this size are always sent in full. Unlike a delta or an excerpt, a full row can be
/// merged with any other, so it never needs another round trip.
pub const MAX_FULL_ROW_BYTES: usize = 1 << 10;

/// The expiry time of a key without a TTL.
pub const NEVER: Expiry = Expiry(u64::MAX);

/// The number of bits of the content hash in a row's `Version`. Such a row has no single writer, so
/// the version's 64-bit `incarnation` field is reused: the low bits hold the hash, and the
/// remaining high bits hold the row's `height` tie-breaker.
const DIGEST_BITS: u32 = 48;

/// The latest known timestamp of each writer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VersionVector(pub(super) BTreeMap<Writer, Timestamp>);

/// The row of a key in a siblings or record keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdtRow {
    /// Covers all updates that this row has seen, including the dots of all its entries.
    pub(super) clock: VersionVector,
    pub(super) entries: Entries,
    /// A counter that orders rows with the same latest timestamp.
    pub(super) height: u16,
}

impl VersionVector {
    pub(super) fn covers(&self, dot: Dot) -> bool {
        self.0.get(&dot.writer).is_some_and(|seen| dot.timestamp <= *seen)
    }

    /// Returns the latest dot of each writer.
    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().map(|(writer, seen)| Dot { timestamp: *seen, writer: *writer })
    }

    pub(super) fn latest_timestamp(&self) -> Option<Timestamp> {
        self.0.values().copied().max()
    }

    /// Returns the latest dot of an incarnation. Its next update continues that dot's writer.
    pub(super) fn latest_dot_of(&self, incarnation: Incarnation) -> Option<Dot> {
        self.dots().filter(|dot| dot.writer.incarnation == incarnation).max()
    }

    /// Adds a dot, which implies all earlier dots of its writer.
    pub(super) fn add(&mut self, dot: Dot) {
        let known = self.0.entry(dot.writer).or_insert(dot.timestamp);
        *known = dot.timestamp.max(*known);
    }

    pub(super) fn add_all(&mut self, other: &VersionVector) {
        other.dots().for_each(|dot| self.add(dot));
    }
}

impl CrdtRow {
    /// Returns whether the key was deleted or never written. An expired key is not empty.
    pub fn is_empty(&self) -> bool {
        last_lifetime(self).is_none()
    }

    /// Returns an estimate of the memory that the entries use, without their names and values.
    pub fn entry_overhead_bytes(&self) -> usize {
        // The nodes of a B-tree are at least half full.
        2 * (self.entries.len() + self.entries.offsets().len()) * size_of::<Entry>()
    }

    /// Returns the bare values (siblings) with their dots, oldest first, even if the key has expired.
    pub fn values(&self) -> Vec<(Version, Bytes)> {
        let lifetime = last_lifetime(self).unwrap_or_default();
        let entries = self.entries.iter().filter(|entry| lifetime.contains(entry));
        let values = entries.map_while(|entry| match &entry.payload {
            Payload::Value(value) if entry.field.is_empty() => {
                Some((entry.dot.version(), entry.generation, value.clone()))
            }
            _ => None,
        });
        let mut values: Vec<(Version, Generation, Bytes)> = values.collect();
        values.sort_unstable();
        values.into_iter().map(|(version, _, value)| (version, value)).collect()
    }

    /// Merges two rows of the same key.
    ///
    /// An entry that is in both rows is kept. An entry that is in only one row is dropped if the
    /// other row's clock covers it, because that row has removed it.
    #[must_use]
    pub fn merged_with(&self, other: &CrdtRow) -> CrdtRow {
        let mut clock = self.clock.clone();
        clock.add_all(&other.clock);
        let survives =
            |entry: &&Entry| !other.clock.covers(entry.dot) || other.entries.contains(*entry);
        let unseen = other.entries.iter().filter(|entry| !self.clock.covers(entry.dot));
        let entries = self.entries.iter().filter(survives).chain(unseen).cloned();
        let merged = CrdtRow { clock, entries: BTreeSet::from_iter(entries).into(), height: 0 };
        let height =
            merged.min_height_to_supersede(self).max(merged.min_height_to_supersede(other));
        CrdtRow { height, ..merged }
    }

    /// Encodes the row as a storage [`RowData`], or returns `None` if nothing was ever written.
    ///
    /// The record expires with the key. If the row is empty, the record's expiry is
    /// the time of the latest update, so it is reaped like any other expired record.
    pub fn to_record(&self) -> Option<RowData> {
        self.record_with_encoding(codec::encode_row(self))
    }

    /// Decodes the row from a storage [`RowData`]. Names and values are slices of the record's
    /// value.
    ///
    /// # Errors
    ///
    /// Returns an error if the record has no value, or if the value is malformed or has an
    /// unsupported format version.
    pub fn from_record(record: &RowData) -> Result<CrdtRow, CrdtDecodeError> {
        codec::decode_row(record.value.clone().ok_or(CrdtDecodeError::Malformed)?)
    }

    /// Decodes only the clock of a stored row.
    pub(super) fn clock_of(record: &RowData) -> Result<VersionVector, CrdtDecodeError> {
        let mut bytes = record.value.clone().ok_or(CrdtDecodeError::Malformed)?;
        Ok(codec::take_row_start(&mut bytes)?.clock)
    }

    /// Like [`CrdtRow::to_record`], for a row whose encoding is already known.
    pub(super) fn record_with_encoding(&self, encoded: Bytes) -> Option<RowData> {
        let timestamp = self.clock.latest_timestamp()?;
        let content = encoded.get(codec::ROW_HEADER_BYTES..)?;
        let digest = murmur3_64(content) >> (u64::BITS - DIGEST_BITS);
        let incarnation = Incarnation((u64::from(self.height) << DIGEST_BITS) | digest);
        let expiry = last_lifetime(self).map_or(Expiry(timestamp.wall_ms()), |last| last.expiry());
        let record = RowData::new(Version { timestamp, incarnation }, Some(encoded));
        Some(record.with_expiry((expiry != NEVER).then_some(expiry)))
    }

    /// Returns whether both rows are equal except for their heights.
    pub fn has_same_content(&self, other: &CrdtRow) -> bool {
        self.clock == other.clock && self.entries == other.entries
    }

    /// Returns the smallest height that gives this row a higher version than `input`. If both rows
    /// have the same content, returns the height of `input`, so that their versions are equal.
    pub(super) fn min_height_to_supersede(&self, input: &CrdtRow) -> u16 {
        if self.clock.latest_timestamp() > input.clock.latest_timestamp() {
            0
        } else if self.has_same_content(input) {
            input.height
        } else {
            input.height.saturating_add(1)
        }
    }

    /// Returns the values, elements and subtotals of all fields.
    pub(super) fn content(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.is_content())
    }

    /// Returns all entries of a field.
    pub(super) fn field_entries(&self, field: &Bytes) -> impl Iterator<Item = &Entry> {
        self.entries_from(field, Payload::Value(Bytes::new()))
    }

    /// Returns the entries of a field without its values and elements.
    pub(super) fn counter_entries(&self, field: &Bytes) -> impl Iterator<Item = &Entry> {
        self.entries_from(field, Payload::Subtotal { run: Timestamp(0), sum: i64::MIN })
    }

    /// Returns the TTL entries of all generations.
    pub(super) fn ttl_entries(&self) -> impl Iterator<Item = &Entry> {
        static BARE: Bytes = Bytes::new();
        self.entries_from(&BARE, Payload::Ttl(TtlEntry::Created))
    }

    /// Returns the entries of a field whose payload is at least `first`.
    pub(super) fn entries_from(
        &self,
        field: &Bytes,
        first: Payload,
    ) -> impl Iterator<Item = &Entry> {
        let generation = Generation::default();
        let start = Entry { field: field.clone(), payload: first, dot: Dot::MIN, generation };
        let field = field.clone();
        self.entries.range(start..).take_while(move |entry| entry.field == field)
    }
}
