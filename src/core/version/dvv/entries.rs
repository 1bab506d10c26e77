//! The entries of a row.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use bytes::Bytes;

use crate::types::{Expiry, Incarnation, Timestamp, Version};

/// The identity under which a replica updates one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) struct Writer {
    pub(in crate::version) incarnation: Incarnation,
    /// The timestamp of the writer's first update. A replica that has reaped the row continues as a
    /// new writer, so that its dots do not cover the entries that it has forgotten.
    pub(in crate::version) first: Timestamp,
}

/// The unique ID of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) struct Dot {
    pub(in crate::version) timestamp: Timestamp,
    pub(in crate::version) writer: Writer,
}

/// An entry of a row. Entries sort by field, and then in the order of [`Payload`]'s variants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) struct Entry {
    pub(in crate::version) field: Bytes,
    pub(in crate::version) payload: Payload,
    pub(in crate::version) dot: Dot,
    pub(in crate::version) generation: Generation,
}

/// Identifies one creation of a key. See [`lifetime`](super::lifetime).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) struct Generation {
    /// The Unix millisecond of the creation, on the clock that decides expiry.
    pub(in crate::version) created_ms: u64,
    /// Distinguishes the generations of one millisecond.
    pub(in crate::version) id: u64,
}

/// What an entry holds. The first three variants are *content*, in the order in which they hide
/// each other if concurrent updates give a field several types.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) enum Payload {
    Value(Bytes),
    Element(Bytes),
    /// The sum of the writer's increments since the timestamp `run`.
    Subtotal {
        run: Timestamp,
        sum: i64,
    },
    Offset(Offset),
    /// Always belongs to the bare field, but applies to its whole generation.
    Ttl(TtlEntry),
}

/// What an update has recorded about the TTL of a generation, in ascending order of precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) enum TtlEntry {
    /// The generation exists. This entry stays until it is deleted or replaced.
    #[default]
    Created,
    /// The expiry that had passed when an update found the generation. It stays in force even if
    /// the generation's fields are then replaced or removed.
    Expired(Expiry),
    /// The expiry that an update found, which its additions keep after a concurrent delete.
    Inherited(Expiry),
    /// The expiry that a client or the keyspace's default asked for.
    Requested(Expiry),
}

/// The removed part of a run of subtotals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) struct Offset {
    /// The writer of the run.
    pub(in crate::version) writer: Writer,
    /// The timestamp up to which the writer's increments were removed.
    pub(in crate::version) through: Timestamp,
    pub(in crate::version) run: Timestamp,
    pub(in crate::version) sum: i64,
    /// Whether all owners had the removal when this entry was written.
    pub(in crate::version) is_settled: bool,
}

impl Dot {
    pub(super) const MIN: Dot = Dot {
        timestamp: Timestamp(0),
        writer: Writer { incarnation: Incarnation(0), first: Timestamp(0) },
    };

    pub(in crate::version) fn version(self) -> Version {
        Version { timestamp: self.timestamp, incarnation: self.writer.incarnation }
    }
}

impl Entry {
    /// Returns whether the entry is a value, an element or a subtotal.
    pub(in crate::version) fn is_content(&self) -> bool {
        matches!(self.payload, Payload::Value(_) | Payload::Element(_) | Payload::Subtotal { .. })
    }

    /// Returns the size of the entry's content, without its field's name.
    pub(in crate::version) fn content_bytes(&self) -> usize {
        match &self.payload {
            Payload::Value(bytes) | Payload::Element(bytes) => bytes.len(),
            Payload::Subtotal { .. } => size_of::<(Timestamp, i64)>(),
            Payload::Offset(_) | Payload::Ttl(_) => 0,
        }
    }
}

impl TtlEntry {
    pub(in crate::version) fn expiry(self) -> Option<Expiry> {
        match self {
            TtlEntry::Created => None,
            TtlEntry::Expired(at) | TtlEntry::Inherited(at) | TtlEntry::Requested(at) => Some(at),
        }
    }
}

/// A sorted set of entries, with summaries that spare an update a walk through all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::version) struct Entries {
    all: BTreeSet<Entry>,
    /// The number of values, elements and subtotals in each generation that has any.
    content_counts: BTreeMap<Generation, usize>,
    offsets: BTreeSet<Entry>,
}

impl Entries {
    /// Adds an entry, and returns whether it is new.
    pub(in crate::version) fn insert(&mut self, entry: Entry) -> bool {
        let is_new = !self.all.contains(&entry);
        if is_new {
            self.add_to_summaries(&entry);
            self.all.insert(entry);
        }
        is_new
    }

    /// Removes an entry, and returns it if it was there.
    pub(in crate::version) fn remove(&mut self, entry: &Entry) -> Option<Entry> {
        let entry = self.all.take(entry)?;
        if !entry.is_content() {
            self.offsets.remove(&entry);
        } else if let Some(count) = self.content_counts.get_mut(&entry.generation) {
            *count -= 1;
            if *count == 0 {
                self.content_counts.remove(&entry.generation);
            }
        }
        Some(entry)
    }

    pub(super) fn generations_with_content(&self) -> impl Iterator<Item = Generation> {
        self.content_counts.keys().copied()
    }

    pub(in crate::version) fn offsets(&self) -> &BTreeSet<Entry> {
        &self.offsets
    }

    fn add_to_summaries(&mut self, entry: &Entry) {
        if entry.is_content() {
            *self.content_counts.entry(entry.generation).or_default() += 1;
        } else if matches!(entry.payload, Payload::Offset(_)) {
            self.offsets.insert(entry.clone());
        }
    }
}

impl From<BTreeSet<Entry>> for Entries {
    fn from(all: BTreeSet<Entry>) -> Entries {
        let mut summaries = Entries::default();
        all.iter().for_each(|entry| summaries.add_to_summaries(entry));
        Entries { all, ..summaries }
    }
}

impl Extend<Entry> for Entries {
    fn extend<T: IntoIterator<Item = Entry>>(&mut self, entries: T) {
        for entry in entries {
            self.insert(entry);
        }
    }
}

impl Deref for Entries {
    type Target = BTreeSet<Entry>;

    fn deref(&self) -> &BTreeSet<Entry> {
        &self.all
    }
}
