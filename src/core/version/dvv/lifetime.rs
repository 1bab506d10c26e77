//! Determines which entries of a row make up the key, and when they expire.
//!
//! Every put, and every update that finds no key, starts a *generation*. All content and every TTL
//! belongs to one. A generation that starts before the earlier ones expire shares their *lifetime*,
//! which has a single expiry. The key is the last lifetime of its row.
//!
//! Earlier lifetimes have expired. They stay in the row for a while, because another replica may
//! have extended one in time. It then joins the later ones.
//!
//! In a record, overlap alone does not undo an expiry that an update has seen. Otherwise, the keys
//! that two cut-off replicas create in turn would form one chain. Such generations are split off from
//! their lifetime, which keeps its expiry. The stored expiry of a row is thus the same for all merge
//! strategies and versions.
//!
//! None of this depends on the current time, so a row reads the same until it expires as a whole.
//!
//! A delete, removal or put that has seen only some siblings, or one of two concurrent creations,
//! removes their TTL with them. Once the key has expired, this happens only for a delete or put
//! whose owner has not received the rest, and for an update whose owner has also missed an
//! extension. Expired data that is kept for late extensions counts toward the size limit of an
//! atomic batch, but removed and expired fields do not count toward the limits of a record.
//!
//! A generation has *ended* if it has `Created`, `Expired`, and no entry with a later time. In a
//! record, ended generations leave their lifetime, the rest is grouped again, and the last group is
//! the key. An empty generation counts only if an update has seen it together with the key's
//! content, or if it has `Expired` and was neither deleted nor extended.

use std::collections::{BTreeMap, BTreeSet};

use super::{CrdtRow, Entry, Generation, NEVER, Payload, TtlEntry};
use crate::plant;
use crate::types::{Expiry, MergeStrategy};

/// The generations that expire together.
#[derive(Clone, Debug, Default)]
pub(in crate::version) struct Lifetime {
    /// In ascending order.
    pub(in crate::version) generations: Vec<Generation>,
    pub(in crate::version) ttl: RankedTtl,
    pub(in crate::version) has_content: bool,
}

/// The TTL of a generation or a lifetime. Where several apply, the greatest wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::version) struct RankedTtl {
    /// False if the generation was deleted or replaced, and only concurrent updates remain of it.
    /// Its TTL then never applies to a successor.
    pub(in crate::version) is_intact: bool,
    pub(in crate::version) entry: TtlEntry,
}

/// What the entries of a row record about one generation.
#[derive(Clone, Copy, Debug, Default)]
struct GenerationState {
    ttl: RankedTtl,
    has_content: bool,
    /// The expiry that an update has seen pass, unless the generation was deleted or extended.
    ended_at: Option<Expiry>,
}

type Generations = BTreeMap<Generation, GenerationState>;

impl Lifetime {
    pub(in crate::version) fn expiry(&self) -> Expiry {
        self.ttl.entry.expiry().unwrap_or(NEVER)
    }

    pub(in crate::version) fn contains(&self, entry: &Entry) -> bool {
        self.generations.binary_search(&entry.generation).is_ok()
    }

    fn is_joined_by(&self, generation: Generation) -> bool {
        plant!(ExpiredKeyJoinsSuccessor, return true);
        generation.created_ms < self.expiry().0
    }

    fn push(&mut self, generation: Generation, state: GenerationState) {
        self.generations.push(generation);
        self.ttl = state.ttl.max(self.ttl);
        self.has_content |= state.has_content;
    }

    /// Splits off the generations that have ended before this lifetime, and those that only they
    /// connect to the rest. Returns the parts in the order of their expiries.
    ///
    /// The generation with the greatest TTL overlaps all later ones and is never split off, so the
    /// last part has the expiry of the whole.
    fn split_off_ended(self, generations: &Generations) -> Vec<Lifetime> {
        plant!(ExpiredWindowsAddUp, return vec![self]);
        let mut ended: BTreeMap<Expiry, Lifetime> = BTreeMap::new();
        let mut others = Generations::new();
        for &generation in &self.generations {
            let state = generations[&generation];
            if let Some(at) = state.ended_at.filter(|at| *at < self.expiry()) {
                let ttl = RankedTtl { entry: TtlEntry::Expired(at), ..state.ttl };
                ended.entry(at).or_default().push(generation, GenerationState { ttl, ..state });
            } else {
                others.insert(generation, state);
            }
        }
        let mut parts = group_by_overlap(&others);
        // Listings and reaping rely on the key being readable until the row's expiry.
        let Some(last) = parts.pop().filter(|last| last.has_content) else { return vec![self] };
        parts.extend(ended.into_values());
        parts.sort_by_key(Lifetime::expiry);
        parts.push(last);
        parts
    }
}

/// Returns the lifetimes of a row, oldest first.
pub(in crate::version) fn lifetimes(row: &CrdtRow, merge: MergeStrategy) -> Vec<Lifetime> {
    let generations = generations_of(row);
    let lifetimes = group_by_overlap(&generations);
    // A put of a sibling extends the others without recording that in their generations.
    if merge == MergeStrategy::Siblings || generations.len() == lifetimes.len() {
        return lifetimes;
    }
    lifetimes.into_iter().flat_map(|lifetime| lifetime.split_off_ended(&generations)).collect()
}

/// Returns the last lifetime with all generations that overlap it, or `None` if the key was deleted.
/// It may have expired. In a record, it can include content that has ended.
pub(in crate::version) fn last_lifetime(row: &CrdtRow) -> Option<Lifetime> {
    group_by_overlap(&generations_of(row)).pop().filter(|lifetime| lifetime.has_content)
}

fn group_by_overlap(generations: &Generations) -> Vec<Lifetime> {
    let mut lifetimes: Vec<Lifetime> = Vec::new();
    for (&generation, &state) in generations {
        let mut joined = lifetimes.pop_if(|last| last.is_joined_by(generation)).unwrap_or_default();
        joined.push(generation, state);
        lifetimes.push(joined);
    }
    lifetimes
}

/// Returns the generations of a row, without those of removed keys.
fn generations_of(row: &CrdtRow) -> Generations {
    let mut generations = Generations::new();
    for generation in row.entries.generations_with_content() {
        generations.entry(generation).or_default().has_content = true;
    }
    let ttl_entries = Vec::from_iter(row.ttl_entries());
    for entry in &ttl_entries {
        let own = generations.entry(entry.generation).or_default();
        if let Payload::Ttl(ttl) = entry.payload {
            own.ttl.is_intact |= ttl == TtlEntry::Created;
            plant!(DeletedTtlAppliesToSuccessor, own.ttl.is_intact = true);
            own.ttl.entry = ttl.max(own.ttl.entry);
            // Entries arrive in ascending order, so `Created` and `Expired` precede any extension.
            own.ended_at = match ttl {
                TtlEntry::Expired(at) if own.ttl.is_intact => Some(at),
                _ => own.ended_at.filter(|at| ttl.expiry() <= Some(*at)),
            };
        }
    }
    // An update writes the same TTL entry to every generation of a lifetime. An empty generation
    // that shares none with any content is a removed key, whose TTL must not apply to a successor.
    let is_part_of_a_key = |generation: Generation| {
        ttl_entries.iter().filter(|own| own.generation == generation).any(|own| {
            ttl_entries
                .iter()
                .filter(|it| it.dot == own.dot && it.payload == own.payload)
                .any(|it| generations[&it.generation].has_content)
        })
    };
    // A generation that was emptied only after its expiry still expires concurrent creations, unless
    // it turns out to have been deleted or extended.
    let has_expired = |generation: Generation| {
        let own = generations[&generation].ttl;
        let mut entries = ttl_entries.iter().filter(|it| it.generation == generation);
        own.is_intact
            && entries.any(|it| match it.payload {
                Payload::Ttl(TtlEntry::Expired(at)) => own.entry.expiry().unwrap_or(NEVER) <= at,
                _ => false,
            })
    };
    let empty = generations.iter().filter(|(_, own)| !own.has_content).map(|(it, _)| *it);
    let removed: Vec<Generation> =
        empty.filter(|it| !is_part_of_a_key(*it) && !has_expired(*it)).collect();
    for generation in removed {
        generations.remove(&generation);
    }
    generations
}

/// Returns whether `row` is one of the rows whose merges have all expired by `expiry`.
///
/// An update adds at most one expiry to a generation, under its own dot. If each of these rows holds
/// an entry only together with that expiry, a merge keeps both or neither. Every generation of the
/// merged row then has an expiry, and none of those is later than `expiry`.
pub(in crate::version) fn expires_in_every_merge(row: &CrdtRow, expiry: Expiry) -> bool {
    let mut expiring = BTreeSet::new();
    for entry in row.ttl_entries() {
        if let Payload::Ttl(ttl) = entry.payload
            && let Some(at) = ttl.expiry()
        {
            if at > expiry {
                return false;
            }
            expiring.insert((entry.generation, entry.dot));
        }
    }
    row.entries.iter().all(|entry| {
        matches!(entry.payload, Payload::Offset(_))
            || expiring.contains(&(entry.generation, entry.dot))
    })
}
