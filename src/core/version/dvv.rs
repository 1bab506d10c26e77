//! Dotted version vectors, which track the concurrent values (siblings) of a key and their causal
//! history.
//!
//! Each write has a unique ID called a *dot*, `(incarnation, timestamp)`, which the accepting
//! replica assigns. The *incarnation* identifies that replica as a writer, like the actor ID in a
//! vector clock. A key's row, [`Siblings`], stores a version vector (the latest known timestamp of
//! each incarnation) and the values that no later write has replaced. See Almeida, Baquero,
//! Gonçalves, Preguiça et al., "Scalable and Accurate Causality Tracking for Eventually Consistent
//! Stores", 2014, section 5: `dvvset`.
//!
//! A read returns the version vector as a [`Context`], which describes the writes that the reader
//! has seen. A write with a context replaces, or *covers*, exactly the values whose dots are in the
//! context. All other values become its siblings. A delete is a write without a value, so
//! concurrent writes survive it.
//!
//! Unlike in the paper, dots use hybrid logical clock timestamps instead of counters. An
//! incarnation never reuses a timestamp, even after [`Siblings::with_pruned_version_vector`] has
//! removed its entry from a row's version vector, so a dot always identifies one write.
//!
//! Invariant: a row that contains the dot `(incarnation, timestamp)` also contains or covers all
//! earlier dots of that incarnation for the key. This holds because a replica applies updates to
//! its own merged row one at a time, replicates the complete row, and starts a new incarnation
//! whenever its rows may have lost writes of the old one.
//!
//! # Ordering
//!
//! Storage, Merkle trees and partition transfers compare rows by a single [`Version`]. So that they
//! can handle sibling rows too, `Siblings::version` derives such a version from three values,
//! compared in this order: the row's latest timestamp, a tie-breaking counter called its *height*,
//! and a hash of its content. Replicas must still merge an incoming row with the stored one.
//!
//! * A write has a higher timestamp than the row that it was applied to, and resets the height to
//!   0.
//! * A merge adds no new timestamp. Its result gets the smallest height that makes its version
//!   higher than both inputs, or equal to an input that has the same content.
//!
//! Replicas that merge the same rows in a different order may compute different heights for the
//! same content. Merging those results gives the greater height, so they still converge. Clients
//! cannot affect the order, because contexts contain no heights.
//!
//! # Pruning
//!
//! The replica that accepts a write prunes old incarnations from the row's version vector. The
//! pruned row no longer shows that it has replaced the values of those incarnations. If it is
//! merged with a replica that still has such a value, the value reappears as a sibling. Pruning
//! never loses a value.
//!
//! Pruning does not bound the size of a replicated row's vector. The other replicas keep the
//! entries, and [`Siblings::merged_with`] restores them. The vector therefore grows by 16 bytes for
//! each incarnation that writes the key, until the row is reaped.

mod codec;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::types::digest::murmur3_64;
use crate::types::{Expiry, Incarnation, Record, Timestamp, Version};
pub use codec::SiblingsDecodeError;

/// The sibling count at which a key triggers a warning.
pub const SIBLINGS_WARN_THRESHOLD: usize = 10;

/// The maximum number of siblings that a write may produce.
pub const MAX_SIBLINGS: usize = 50;

/// The maximum total size of a key's siblings after a write. The size is limited because all
/// siblings are stored in one row. The limit does not apply if the key has only one value.
pub(crate) const MAX_SIBLINGS_BYTES: usize = 4 << 20;

/// The pruning threshold of a row's version vector, which has one entry per writer (incarnation). A
/// write prunes entries beyond it, least recently active first. The entry of a writer that still
/// has a value in the row is never pruned. This is not a size limit: merges restore pruned entries.
pub const MAX_INCARNATIONS: usize = 32;

/// The number of bits of the content hash in a sibling row's `Version`. Such a row has no single
/// writer, so the version's 64-bit `incarnation` field is reused: the low bits hold the hash, and
/// the remaining high bits hold the row's `height` tie-breaker.
const DIGEST_BITS: u32 = 48;

/// A causal context: a version vector that describes which writes to a key a reader has seen. For
/// each writer (incarnation), it holds the timestamp of the latest write that the reader has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context(BTreeMap<Incarnation, Timestamp>);

/// The concurrent values of a key, and the version vector of all writes known to the row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Siblings {
    /// The version vector of all writes that this row has seen.
    clock: Context,
    /// The concurrent values, each keyed by the dot (unique ID) of the write that created it. Every
    /// one of these dots is included in `clock`.
    values: BTreeMap<Version, Bytes>,
    /// A counter that orders rows with the same latest timestamp. A write resets the counter to 0.
    /// A merge raises it if necessary, so that the merged row has a higher version than the input
    /// rows.
    height: u16,
}

/// Error returned when a write would exceed the limit on the number or total size of siblings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write would exceed the limit on the number or total size of siblings")]
pub struct TooManySiblings;

impl Context {
    /// Returns true if this context has seen the write whose ID is `dot`.
    pub(crate) fn covers(&self, dot: Version) -> bool {
        self.0.get(&dot.incarnation).is_some_and(|seen| dot.timestamp <= *seen)
    }

    /// Returns the highest timestamp in the context. A write that uses this context must be
    /// assigned a higher timestamp.
    pub fn latest_timestamp(&self) -> Option<Timestamp> {
        self.0.values().copied().max()
    }

    /// Returns true if the context includes no writes. A write with an empty context replaces no
    /// existing values.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the approximate size in bytes.
    pub fn size_bytes(&self) -> usize {
        self.0.len() * size_of::<(Incarnation, Timestamp)>()
    }

    /// Returns the intersection of this context and the version vector of `row`: the writes that
    /// both have seen.
    #[must_use]
    pub fn intersect_with_row(&self, row: &Siblings) -> Context {
        let common = |(incarnation, seen): (&Incarnation, &Timestamp)| {
            row.clock.0.get(incarnation).map(|known| (*incarnation, *known.min(seen)))
        };
        Context(self.0.iter().filter_map(common).collect())
    }

    /// Returns true if the version vector of `row` includes every write in this context.
    ///
    /// This is stricter than `Context::is_seen_by_allowing_pruned`: if `row` has no entry for a
    /// writer in the context, the result is false even if that entry may have been pruned.
    pub fn is_seen_by(&self, row: &Siblings) -> bool {
        self.intersect_with_row(row) == *self
    }

    /// Returns the context without the version vector entries whose timestamp is at or before
    /// `timestamp`.
    #[must_use]
    pub fn retain_entries_later_than(mut self, timestamp: Timestamp) -> Context {
        self.0.retain(|_, seen| *seen > timestamp);
        self
    }

    /// Returns true if `row` has seen every write in this context, allowing for pruning.
    ///
    /// If the row's version vector has reached its size limit, entries may have been
    /// [pruned](Siblings::with_pruned_version_vector) from it. The row is then assumed to have seen
    /// the writes of any writer for which it has no entry.
    pub(crate) fn is_seen_by_allowing_pruned(&self, row: &Siblings) -> bool {
        let may_be_pruned = row.clock.0.len() >= MAX_INCARNATIONS;
        let is_seen = |(incarnation, seen): (&Incarnation, &Timestamp)| {
            row.clock.0.get(incarnation).map_or(may_be_pruned, |known| known >= seen)
        };
        self.0.iter().all(is_seen)
    }

    /// Adds the write with the given incarnation and timestamp to the context. This implicitly
    /// includes all earlier writes of that incarnation.
    fn add(&mut self, incarnation: Incarnation, timestamp: Timestamp) {
        let known = self.0.entry(incarnation).or_insert(timestamp);
        *known = timestamp.max(*known);
    }

    fn add_all(&mut self, other: &Context) {
        other.0.iter().for_each(|(incarnation, seen)| self.add(*incarnation, *seen));
    }
}

impl Siblings {
    /// Returns the key's current values (siblings), each with the dot of the write that created it,
    /// in timestamp order.
    pub fn values(&self) -> impl Iterator<Item = (&Version, &Bytes)> {
        self.values.iter()
    }

    /// Returns the number of concurrent values in the row. It is 0 if the key was never written or
    /// all of its values were deleted.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns whether the key has no sibling values.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the row's version vector as a causal context. A write with this context replaces all
    /// values that are currently in the row.
    pub fn context(&self) -> Context {
        self.clock.clone()
    }

    /// Returns the timestamp of the latest write by the writer `incarnation` that this row has
    /// seen.
    pub fn latest_timestamp_from(&self, incarnation: Incarnation) -> Option<Timestamp> {
        self.clock.0.get(&incarnation).copied()
    }

    /// Returns the row after a put, or after a delete if `value` is `None`.
    ///
    /// The write replaces the values that its client had seen, according to `context`. All other
    /// values remain as siblings. `dot` is the ID of the write. It must have just been assigned by
    /// the replica that stores this row, with a timestamp higher than every timestamp in the row
    /// and in `context`.
    ///
    /// # Errors
    /// Returns [`TooManySiblings`] if the number or size of the siblings grows and exceeds its
    /// limit.
    pub fn with_write(
        &self,
        dot: Version,
        value: Option<Bytes>,
        context: &Context,
    ) -> Result<Siblings, TooManySiblings> {
        let mut after =
            self.with_replaced_values([(dot, value)], |existing, _| context.covers(existing));
        after.clock.add_all(context);
        debug_assert!(after.clock.covers(dot), "invariant: a row has seen its latest write");
        debug_assert!(
            context.is_seen_by_allowing_pruned(&after),
            "invariant: a row has seen every write that its writers had seen"
        );
        let count = after.len();
        let bytes = after.total_value_bytes();
        // Merges can push a row over the limits. Writes that do not grow such a row are allowed, so
        // that clients can shrink it.
        let grows_past =
            |current: usize, max: usize, before: usize| current > max && current > before;
        let too_many = grows_past(count, MAX_SIBLINGS, self.len())
            || (count > 1 && grows_past(bytes, MAX_SIBLINGS_BYTES, self.total_value_bytes()));
        if too_many { Err(TooManySiblings) } else { Ok(after) }
    }

    /// Returns a copy of the row in which some values are replaced by new writes. This is the basis
    /// of puts, deletes, counter increments and set updates.
    ///
    /// Every existing value for which `covers` returns true is removed. Then each item of `events`
    /// is applied: it holds the ID (dot) of a write, and the value to add, if any. The dots must be
    /// increasing, and assigned as for [`Siblings::with_write`].
    #[must_use]
    pub(crate) fn with_replaced_values(
        &self,
        events: impl IntoIterator<Item = (Version, Option<Bytes>)>,
        covers: impl Fn(Version, &Bytes) -> bool,
    ) -> Siblings {
        let mut after = Siblings { height: 0, ..self.clone() };
        after.values.retain(|dot, value| !covers(*dot, value));
        for (dot, value) in events {
            let latest = after.clock.latest_timestamp();
            debug_assert!(
                latest < Some(dot.timestamp),
                "a new dot must be later than every dot in the row"
            );
            after.clock.add(dot.incarnation, dot.timestamp);
            after.values.extend(value.map(|value| (dot, value)));
        }
        after
    }

    /// Merges two rows of the same key.
    ///
    /// A value that is in both rows is kept. For a value that is in only one row, the other row's
    /// version vector decides. If that vector includes the value's write, the other row has
    /// replaced or deleted the value, so the value is dropped. Otherwise the value is kept.
    #[must_use]
    pub fn merged_with(&self, other: &Siblings) -> Siblings {
        let mut clock = self.clock.clone();
        clock.add_all(&other.clock);
        let survives = |dot: &Version, other_row: &Siblings| {
            !other_row.clock.covers(*dot) || other_row.values.contains_key(dot)
        };
        let own_values = self.values.iter().filter(|(dot, _)| survives(dot, other));
        let other_values = other.values.iter().filter(|(dot, _)| survives(dot, self));
        let values =
            own_values.chain(other_values).map(|(dot, value)| (*dot, value.clone())).collect();
        let merged = Siblings { clock, values, height: 0 };
        debug_assert!(
            [self, other].iter().all(|input| input.clock.is_seen_by_allowing_pruned(&merged)),
            "invariant: a merged row has seen every write that either input had seen"
        );
        debug_assert!(
            merged.values.keys().all(|dot| merged.clock.covers(*dot)),
            "invariant: the version vector includes the dot of every sibling"
        );
        let height = merged
            .min_tie_breaker_to_supersede(self)
            .max(merged.min_tie_breaker_to_supersede(other));
        Siblings { height, ..merged }
    }

    /// Returns the smallest `height` (the tie-breaker for equal timestamps) that gives this row a
    /// higher version than `input`. If both rows have the same content, returns the height of
    /// `input`, so that their versions are equal.
    fn min_tie_breaker_to_supersede(&self, input: &Siblings) -> u16 {
        match (
            self.clock.latest_timestamp() > input.clock.latest_timestamp(),
            self.has_same_content(input),
        ) {
            (true, _) => 0,
            (false, true) => input.height,
            (false, false) => input.height.saturating_add(1),
        }
    }

    /// Returns true if both rows have the same version vector and the same values, identified by
    /// their dots. The `height` tie-breaker is ignored.
    pub(crate) fn has_same_content(&self, other: &Siblings) -> bool {
        self.clock == other.clock && self.values.keys().eq(other.values.keys())
    }

    pub(crate) fn total_value_bytes(&self) -> usize {
        self.values.values().map(Bytes::len).sum()
    }

    /// Shrinks the row's version vector to `max_incarnations` entries where possible, by removing
    /// the least recently active writers (incarnations). `before` is the row as it was before the
    /// latest write.
    ///
    /// Pruning never removes the entry with the latest timestamp. It also keeps a writer's entry if
    /// the writer has a sibling in this row or in `before`. Writers in `before` matter because the
    /// latest write may have replaced their siblings, and only their entries record the
    /// replacement. Without those entries, a merge with another replica would resurrect the
    /// replaced siblings.
    ///
    /// Call this only directly after a write, because the pruned row needs the write's new
    /// timestamp to get a higher version than the unpruned rows on other replicas.
    #[must_use]
    pub fn with_pruned_version_vector(
        mut self,
        before: &Siblings,
        max_incarnations: usize,
    ) -> Siblings {
        let values = self.values.keys().chain(before.values.keys());
        let with_values: BTreeSet<Incarnation> = values.map(|dot| dot.incarnation).collect();
        let latest = self.clock.latest_timestamp();
        let is_prunable = |(incarnation, seen): &(&Incarnation, &Timestamp)| {
            !with_values.contains(incarnation) && Some(**seen) < latest
        };
        let prunable = self.clock.0.iter().filter(is_prunable);
        let mut prunable: Vec<(Timestamp, Incarnation)> =
            prunable.map(|(incarnation, seen)| (*seen, *incarnation)).collect();
        prunable.sort_unstable();
        let excess = self.clock.0.len().saturating_sub(max_incarnations);
        for (_, incarnation) in prunable.into_iter().take(excess) {
            self.clock.0.remove(&incarnation);
        }
        self
    }

    /// Returns the row with every timestamp after the millisecond `latest_ms` moved back into that
    /// millisecond. The timestamps stay distinct and in order, so the row keeps all its values.
    ///
    /// The result is superseded by the original row, by any later state of it, and by either of
    /// those clamped to a later time.
    #[must_use]
    pub fn with_clamped_timestamps(&self, latest_ms: u64) -> Siblings {
        let dots = self.values.keys().map(|dot| dot.timestamp);
        let all: BTreeSet<Timestamp> = dots.chain(self.clock.0.values().copied()).collect();
        let mut next = Timestamp::from_wall_ms(latest_ms);
        let mut clamped = BTreeMap::new();
        for old in all {
            let new = if old.wall_ms() > latest_ms { next } else { old };
            next = next.max(Timestamp(new.0.saturating_add(1)));
            clamped.insert(old, new);
        }
        let clock = self.clock.0.iter().map(|(incarnation, seen)| (*incarnation, clamped[seen]));
        let values = self.values.iter().map(|(dot, value)| {
            (Version { timestamp: clamped[&dot.timestamp], ..*dot }, value.clone())
        });
        Siblings { clock: Context(clock.collect()), values: values.collect(), height: self.height }
    }

    /// Encodes the row as a storage [`Record`], or returns `None` if nothing was ever written.
    ///
    /// If all values were deleted, the record's expiry time is set to the time of the row's latest
    /// write. The record therefore reads as absent, and is garbage collected like any other expired
    /// record.
    pub fn to_record(&self) -> Option<Record> {
        let version = self.version()?;
        let expiry = self.values.is_empty().then(|| Expiry(version.timestamp.wall_ms()));
        Some(Record::new(version, Some(self.encode())).with_expiry(expiry))
    }

    /// Decodes the row from a storage `Record` created by `to_record`.
    ///
    /// # Errors
    ///
    /// Returns an error if the record has no value, or if the value is malformed or has an
    /// unsupported format version.
    pub fn from_record(record: &Record) -> Result<Siblings, SiblingsDecodeError> {
        Siblings::decode(record.value.clone().ok_or(SiblingsDecodeError::Malformed)?)
    }

    /// Returns a single version for comparing this row with other copies of the key, or `None` if
    /// nothing was ever written. The version consists of the latest timestamp, the `height`
    /// tie-breaker and a content hash. See "Ordering" in the module documentation.
    pub(crate) fn version(&self) -> Option<Version> {
        let timestamp = self.clock.latest_timestamp()?;
        let height = u64::from(self.height) << DIGEST_BITS;
        Some(Version { timestamp, incarnation: Incarnation(height | self.digest()) })
    }

    /// Returns a hash of the row's version vector and dots. It gives different rows different
    /// versions even if their latest timestamp and `height` are equal.
    fn digest(&self) -> u64 {
        let incarnations =
            self.clock.0.iter().flat_map(|(incarnation, seen)| [1, incarnation.0, seen.0]);
        let dots = self.values.keys().flat_map(|dot| [2, dot.incarnation.0, dot.timestamp.0]);
        let bytes: Vec<u8> = incarnations.chain(dots).flat_map(u64::to_be_bytes).collect();
        murmur3_64(&bytes) >> (u64::BITS - DIGEST_BITS)
    }
}
