//! Dotted version vectors: the siblings of one key, and what its writers had seen.
//!
//! Every write is an *event*: a dot `(life of a pen, stamp)`, which the replica that takes the
//! write mints. [`Siblings`] hold, for each life, the latest stamp that is known and those of its
//! values that no later write has covered (Almeida, Baquero, Gonçalves, Preguiça et al., "Scalable
//! and Accurate Causality Tracking for Eventually Consistent Stores", 2014, section 5: `dvvset`).
//! A [`Context`] is the vector of these stamps: what a reader has seen. A write with a context
//! covers exactly the values whose dots lie within it; all others become its siblings. A delete
//! is an event without a value: it covers, and leaves nothing. What was written concurrently stays.
//!
//! Where this differs from the paper: stamps of the hybrid logical clock take the place of
//! counters. A life never uses one twice, also after [`Siblings::pruned`] has forgotten the life,
//! so no dot ever names two events.
//!
//! Invariant: whoever knows the dot `(life, stamp)` of a key knows all earlier ones of that life,
//! or knows that they are covered. It holds because a replica mints into its own joined row, one
//! write after the other, sends the whole, and begins a new life whenever its rows may no longer
//! have all that the old one wrote.
//!
//! **Order.** [`Siblings::version`] makes a [`Version`] of the whole: the latest stamp, then the
//! row's *height*, then a digest. A write is above all that it was made of by its stamp, and begins
//! at height 0; a join is as high as it takes to be above its parts, but for one that it equals.
//! This is what lets stores, hash trees and transfers that keep the greater of two versions carry
//! rows of siblings unchanged, as long as a replica joins what arrives with what it holds. Replicas
//! that join the same parts in different order may come to different heights over the same content;
//! the join of these is the higher one, so they still end with the same row. Nothing of the order
//! comes from clients: contexts carry no heights.
//!
//! Caveat: forgetting a life (`pruned`) may bring a covered value back as a sibling, where a
//! replica that still holds it meets one that has forgotten that it was covered. No value is ever
//! lost by it.

mod codec;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::protocol::digest::hash_of;
use crate::types::{Expiry, Incarnation, Record, Timestamp, Version};
pub(crate) use codec::SiblingsError;

/// From this many siblings on a key is warned about.
pub(crate) const SIBLINGS_WARN: usize = 10;

/// A write that would leave more siblings than this is refused.
pub(crate) const SIBLINGS_MAX: usize = 50;

/// A write that would leave several siblings of more bytes than this is refused: they are one row.
pub(crate) const SIBLINGS_BYTES_MAX: usize = 4 << 20;

/// A row that is written to keeps the clocks of so many lives; of more, those are forgotten that
/// wrote none of its values, the longest silent ones first.
pub(crate) const LIVES_MAX: usize = 32;

/// So many bits of a version's incarnation are the digest; the height takes those above.
const DIGEST_BITS: u32 = 48;

/// The writes of a key that a reader has seen: of each life, the latest stamp.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context(BTreeMap<Incarnation, Timestamp>);

/// All siblings of a key, and what is known to be covered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Siblings {
    clock: Context,
    /// By dot; each lies within the clock.
    values: BTreeMap<Version, Bytes>,
    /// How many joins it is above the write of its latest stamp, at least.
    height: u16,
}

/// A write that would leave more siblings, or more bytes of them, than a row may be written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there would be too many siblings, or too many bytes of them")]
pub(crate) struct TooManySiblings;

impl Context {
    /// Whether an event lies within what was seen.
    pub(crate) fn covers(&self, dot: Version) -> bool {
        self.0.get(&dot.incarnation).is_some_and(|seen| dot.timestamp <= *seen)
    }

    /// The latest stamp in it: a write is stamped above.
    pub(crate) fn latest(&self) -> Option<Timestamp> {
        self.0.values().copied().max()
    }

    pub(crate) fn is_nothing(&self) -> bool {
        self.0.is_empty()
    }

    /// About how many bytes it takes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.0.len() * size_of::<(Incarnation, Timestamp)>()
    }

    /// The part of this context that a row has heard of.
    #[must_use]
    pub(crate) fn within(&self, row: &Siblings) -> Context {
        let common = |(life, seen): (&Incarnation, &Timestamp)| {
            row.clock.0.get(life).map(|known| (*life, *known.min(seen)))
        };
        Context(self.0.iter().filter_map(common).collect())
    }

    /// Whether a row has itself heard of all that was seen, not merely forgotten.
    pub(crate) fn is_within(&self, row: &Siblings) -> bool {
        self.within(row) == *self
    }

    /// Keeps only the lives whose latest stamp in this context is above `stamp`.
    #[must_use]
    pub(crate) fn above(mut self, stamp: Timestamp) -> Context {
        self.0.retain(|_, seen| *seen > stamp);
        self
    }

    /// Whether a row has heard of all that was seen. Of a life that the row does not know it may
    /// have [forgotten](Siblings::pruned) it, if it knows so many that it may have been pruned.
    pub(crate) fn is_reached_by(&self, row: &Siblings) -> bool {
        let may_forget = row.clock.0.len() >= LIVES_MAX;
        let heard = |(life, seen): (&Incarnation, &Timestamp)| {
            row.clock.0.get(life).map_or(may_forget, |known| known >= seen)
        };
        self.0.iter().all(heard)
    }

    /// Adds an event, and with it all earlier ones of its life.
    fn add(&mut self, life: Incarnation, stamp: Timestamp) {
        let known = self.0.entry(life).or_insert(stamp);
        *known = stamp.max(*known);
    }

    fn add_all(&mut self, other: &Context) {
        other.0.iter().for_each(|(life, seen)| self.add(*life, *seen));
    }
}

impl Siblings {
    /// The values that nobody has covered, with the events that wrote them, by their stamps.
    pub(crate) fn values(&self) -> impl Iterator<Item = (&Version, &Bytes)> {
        self.values.iter()
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// The context of a reader that has seen this whole row.
    pub(crate) fn context(&self) -> Context {
        self.clock.clone()
    }

    /// How far this row has heard of a life.
    pub(crate) fn heard_of(&self, life: Incarnation) -> Option<Timestamp> {
        self.clock.0.get(&life).copied()
    }

    /// This with a write, or a delete: what its context covers is replaced, everything else becomes
    /// its sibling. The dot must be newly minted by the replica whose row this is, above all stamps
    /// of the row and of the context.
    ///
    /// # Errors
    /// [`TooManySiblings`], of a put that leaves more of them than there were.
    pub(crate) fn written(
        &self,
        dot: Version,
        value: Option<Bytes>,
        context: &Context,
    ) -> Result<Siblings, TooManySiblings> {
        let mut after = self.replaced([(dot, value)], |it, _| context.covers(it));
        after.clock.add_all(context);
        let count = after.len();
        let bytes = after.value_bytes();
        let is_beyond = |now: usize, max: usize, before: usize| now > max && now > before;
        let too_many = is_beyond(count, SIBLINGS_MAX, self.len())
            || (count > 1 && is_beyond(bytes, SIBLINGS_BYTES_MAX, self.value_bytes()));
        if too_many { Err(TooManySiblings) } else { Ok(after) }
    }

    /// This with events that cover some of its values and may leave values of their own: how the
    /// mergeable types are written. The dots must be minted as for [`Siblings::written`], each
    /// above the one before.
    #[must_use]
    pub(crate) fn replaced(
        &self,
        events: impl IntoIterator<Item = (Version, Option<Bytes>)>,
        covers: impl Fn(Version, &Bytes) -> bool,
    ) -> Siblings {
        let mut after = Siblings { height: 0, ..self.clone() };
        after.values.retain(|dot, value| !covers(*dot, value));
        for (dot, value) in events {
            let latest = after.clock.latest();
            debug_assert!(latest < Some(dot.timestamp), "a dot is minted above its row");
            after.clock.add(dot.incarnation, dot.timestamp);
            after.values.extend(value.map(|value| (dot, value)));
        }
        after
    }

    /// Joins two rows. A value stays if both rows have it, or if the row without it has not heard
    /// of its write.
    #[must_use]
    pub(crate) fn joined(&self, other: &Siblings) -> Siblings {
        let mut clock = self.clock.clone();
        clock.add_all(&other.clock);
        let survives = |dot: &Version, elsewhere: &Siblings| {
            !elsewhere.clock.covers(*dot) || elsewhere.values.contains_key(dot)
        };
        let ours = self.values.iter().filter(|(dot, _)| survives(dot, other));
        let theirs = other.values.iter().filter(|(dot, _)| survives(dot, self));
        let values = ours.chain(theirs).map(|(dot, value)| (*dot, value.clone())).collect();
        let joined = Siblings { clock, values, height: 0 };
        let height = joined.height_above(self).max(joined.height_above(other));
        Siblings { height, ..joined }
    }

    /// Returns this row without its values. They count as covered, by no event that is known.
    #[must_use]
    pub(crate) fn emptied(&self) -> Siblings {
        let left = Siblings { clock: self.clock.clone(), ..Siblings::default() };
        Siblings { height: left.height_above(self), ..left }
    }

    /// How high this must be to be above a part of it, or equal to it.
    fn height_above(&self, part: &Siblings) -> u16 {
        match (self.clock.latest() > part.clock.latest(), self.says_the_same_as(part)) {
            (true, _) => 0,
            (false, true) => part.height,
            (false, false) => part.height.saturating_add(1),
        }
    }

    /// Whether both rows have the same writes, whatever their heights.
    pub(crate) fn says_the_same_as(&self, other: &Siblings) -> bool {
        self.clock == other.clock && self.values.keys().eq(other.values.keys())
    }

    pub(crate) fn value_bytes(&self) -> usize {
        self.values.values().map(Bytes::len).sum()
    }

    /// Forgets the lives that have been silent the longest, until at most `lives_max` are left.
    /// Lives that wrote a value of this row or of `before` always stay, and so does the life of the
    /// latest stamp.
    ///
    /// Only for a row that has just been written to: its new stamp puts it above the rows that
    /// still know the forgotten lives. Lives with values in `before` stay because the write may
    /// have covered these values: other replicas could not hear of that without the life.
    #[must_use]
    pub(crate) fn pruned(mut self, before: &Siblings, lives_max: usize) -> Siblings {
        let values = self.values.keys().chain(before.values.keys());
        let speaking: BTreeSet<Incarnation> = values.map(|dot| dot.incarnation).collect();
        let latest = self.clock.latest();
        let may_go = |(life, seen): &(&Incarnation, &Timestamp)| {
            !speaking.contains(life) && Some(**seen) < latest
        };
        let silent = self.clock.0.iter().filter(may_go);
        let mut silent: Vec<(Timestamp, Incarnation)> =
            silent.map(|(life, seen)| (*seen, *life)).collect();
        silent.sort_unstable();
        let too_many = self.clock.0.len().saturating_sub(lives_max);
        for (_, life) in silent.into_iter().take(too_many) {
            self.clock.0.remove(&life);
        }
        self
    }

    /// This as a row. One without values ends at its latest stamp, so that it reads as absent and
    /// is reaped like any other value that has ended. `None` when nothing was ever written.
    pub(crate) fn to_record(&self) -> Option<Record> {
        let version = self.version()?;
        let ended = self.values.is_empty().then(|| Expiry(version.timestamp.wall_ms()));
        Some(Record::new(version, Some(self.encode())).expiring(ended))
    }

    pub(crate) fn of_record(record: &Record) -> Result<Siblings, SiblingsError> {
        Siblings::decode(record.value.clone().ok_or(SiblingsError::Malformed)?)
    }

    /// The version that orders this row among all states of the key, as the module's text explains.
    /// `None` when nothing was written.
    pub(crate) fn version(&self) -> Option<Version> {
        let timestamp = self.clock.latest()?;
        let height = u64::from(self.height) << DIGEST_BITS;
        Some(Version { timestamp, incarnation: Incarnation(height | self.digest()) })
    }

    /// Tells apart states of one latest stamp and one height.
    fn digest(&self) -> u64 {
        let lives = self.clock.0.iter().flat_map(|(life, seen)| [1, life.0, seen.0]);
        let dots = self.values.keys().flat_map(|dot| [2, dot.incarnation.0, dot.timestamp.0]);
        let bytes: Vec<u8> = lives.chain(dots).flat_map(u64::to_be_bytes).collect();
        hash_of(&bytes) >> (u64::BITS - DIGEST_BITS)
    }
}
