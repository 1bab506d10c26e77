//! Deltas, which describe one update of a record without the rest of its row.
//!
//! A row whose clock covers a dot reflects everything that the dot's writer had seen. A replica
//! that covers the clock from before an update therefore has the owner's previous row, and applying
//! the delta equals merging the owner's new row. This is the causal delta-merging condition
//! (Almeida, Shoker and Baquero, "Delta State Replicated Data Types", 2018).
//!
//! A delta has its row's version, which fences and floors check, so a duplicate cannot recreate a
//! reaped row. Hints store deltas too, and a rejected one is left to anti-entropy. A row that is
//! smaller than its delta is sent in full. Replicas log the whole row, because logging only the
//! delta would need a new WAL format.

pub mod replication;

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::plant;
use crate::version::dvv::codec::{
    FORMAT_VERSION, put_clock, put_dot, put_entries, require, take_clock, take_dot, take_entries,
    take_format_version,
};
use crate::version::dvv::{CrdtDecodeError, CrdtRow, Dot, Entry, Payload, VersionVector};
use crate::version::merging::has_text_names;

/// The difference that one update made to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The owner's clock before the update.
    base: VersionVector,
    dot: Dot,
    added: BTreeSet<Entry>,
    /// The identities of the removed entries.
    removed: BTreeSet<Entry>,
}

/// The result of applying a [`Delta`] to a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeltaOutcome {
    /// The row already reflects the update.
    Duplicate,
    /// The row has been updated.
    Applied,
    /// The row lacks earlier updates, and must be merged with a full row first.
    Gap,
}

impl Delta {
    /// Finds the delta of the update that turned `before` into `after` by comparing all entries.
    #[cfg(any(test, feature = "testing"))]
    pub fn between(before: &CrdtRow, after: &CrdtRow) -> Option<Delta> {
        let added = after.entries.difference(&before.entries).cloned().collect();
        let removed = before.entries.difference(&after.entries);
        Delta::new(before.clock.clone(), &after.clock, added, removed)
    }

    /// Returns the delta of the update that advanced `base` to `clock`, or `None` if the clocks do
    /// not differ by exactly one update.
    pub(super) fn new<'a>(
        base: VersionVector,
        clock: &VersionVector,
        added: BTreeSet<Entry>,
        removed: impl Iterator<Item = &'a Entry>,
    ) -> Option<Delta> {
        let dot = clock.dots().max()?;
        if base.latest_timestamp() >= Some(dot.timestamp) || with_dot(&base, dot) != *clock {
            return None;
        }
        let removed = removed.map(identity).collect();
        let is_one_update = added.iter().all(|entry| entry.dot == dot);
        is_one_update.then_some(Delta { base, dot, added, removed })
    }

    /// Applies the delta to a replica's row.
    #[cfg(any(test, feature = "testing"))]
    pub fn apply(&self, row: &mut CrdtRow) -> DeltaOutcome {
        self.apply_to_row(row, &mut BTreeSet::new())
    }

    /// Applies the delta to a replica's row, and moves the entries that it removes to `removed`. The
    /// result equals the merge with the owner's new row, including its height.
    fn apply_to_row(&self, row: &mut CrdtRow, removed: &mut BTreeSet<Entry>) -> DeltaOutcome {
        if row.clock.covers(self.dot) {
            return DeltaOutcome::Duplicate;
        }
        let has_gap = !self.base.dots().all(|dot| row.clock.covers(dot));
        plant!(DeltaAppliedAcrossGap, let has_gap = false);
        if has_gap {
            return DeltaOutcome::Gap;
        }
        // The result must supersede both this row and the owner's, which has height 0.
        row.height = match row.clock.latest_timestamp() < Some(self.dot.timestamp) {
            true => u16::from(row.clock != self.base),
            false => row.height.saturating_add(1),
        };
        row.clock.add(self.dot);
        self.remove_entries(row, removed);
        row.entries.extend(self.added.iter().cloned());
        DeltaOutcome::Applied
    }

    fn remove_entries(&self, row: &mut CrdtRow, removed: &mut BTreeSet<Entry>) {
        let is_value = |entry: &&Entry| matches!(entry.payload, Payload::Value(_));
        let mut entries: Vec<Entry> =
            self.removed.iter().filter(|it| !is_value(it)).cloned().collect();
        // An identity lacks the value by which its entry is sorted, so search the field's values.
        let fields: BTreeSet<&Bytes> =
            self.removed.iter().filter(is_value).map(|it| &it.field).collect();
        for field in fields {
            let values = row.field_entries(field).take_while(is_value);
            entries.extend(values.filter(|it| self.removed.contains(&identity(it))).cloned());
        }
        removed.extend(entries.iter().filter_map(|entry| row.entries.remove(entry)));
    }

    /// Encodes the delta for other replicas.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT_VERSION];
        put_clock(&mut out, &self.base);
        put_dot(&mut out, self.dot);
        put_entries(&mut out, &self.added, &with_dot(&VersionVector::default(), self.dot));
        put_entries(&mut out, &self.removed, &self.base);
        Bytes::from(out)
    }

    /// Decodes a delta, and checks that applying it to a valid record gives a valid record.
    pub fn decode(mut bytes: Bytes) -> Result<Delta, CrdtDecodeError> {
        take_format_version(&mut bytes)?;
        let base = take_clock(&mut bytes)?;
        let dot = take_dot(&mut bytes)?;
        let added = take_entries(&mut bytes, &with_dot(&VersionVector::default(), dot))?;
        let removed = take_entries(&mut bytes, &base)?;
        require(bytes.is_empty() && base.latest_timestamp() < Some(dot.timestamp))?;
        require(added.iter().all(|entry| entry.dot == dot && has_text_names(entry)))?;
        Ok(Delta { base, dot, added, removed })
    }
}

fn with_dot(clock: &VersionVector, dot: Dot) -> VersionVector {
    let mut clock = clock.clone();
    clock.add(dot);
    clock
}

/// Returns the entry without its value. An update leaves at most one value in a field, so the field
/// and the dot identify it.
fn identity(entry: &Entry) -> Entry {
    match entry.payload {
        Payload::Value(_) => Entry { payload: Payload::Value(Bytes::new()), ..entry.clone() },
        _ => entry.clone(),
    }
}
