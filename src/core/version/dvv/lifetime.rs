//! Determines which entries of a row make up the key, and when they expire.
//!
//! Every put, and every update that finds no key, starts a *generation*. All content and every TTL
//! belongs to one. A generation that starts before the earlier ones expire shares their *lifetime*,
//! which has a single expiry. The key is the last lifetime of its row.
//!
//! Earlier lifetimes have expired. They stay in the row for a while, because another replica may
//! have extended one in time. It then joins the later ones.
//!
//! None of this depends on the current time, so a row reads the same until it expires as a whole.

use std::collections::{BTreeMap, BTreeSet};

use super::{CrdtRow, Entry, Generation, NEVER, Payload, TtlEntry};
use crate::plant;
use crate::types::Expiry;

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
}

/// Returns the lifetimes of a row, oldest first.
pub(in crate::version) fn lifetimes(row: &CrdtRow) -> Vec<Lifetime> {
    let mut generations: BTreeMap<Generation, Lifetime> = BTreeMap::new();
    let mut ttl_entries = Vec::new();
    for entry in &row.entries {
        let own = generations.entry(entry.generation).or_default();
        own.has_content |= entry.is_content();
        if let Payload::Ttl(ttl) = entry.payload {
            own.ttl.is_intact |= ttl == TtlEntry::Created;
            plant!(DeletedTtlAppliesToSuccessor, own.ttl.is_intact = true);
            own.ttl.entry = ttl.max(own.ttl.entry);
            ttl_entries.push(entry);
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
        let own = &generations[&generation];
        let mut entries = ttl_entries.iter().filter(|it| it.generation == generation);
        own.ttl.is_intact
            && entries.any(|it| match it.payload {
                Payload::Ttl(TtlEntry::Expired(at)) => own.expiry() <= at,
                _ => false,
            })
    };
    let mut lifetimes: Vec<Lifetime> = Vec::new();
    for (&generation, own) in &generations {
        if !own.has_content && !is_part_of_a_key(generation) && !has_expired(generation) {
            continue;
        }
        let mut joined = lifetimes.pop_if(|last| last.is_joined_by(generation)).unwrap_or_default();
        joined.generations.push(generation);
        joined.ttl = own.ttl.max(joined.ttl);
        joined.has_content |= own.has_content;
        lifetimes.push(joined);
    }
    lifetimes
}

/// Returns the lifetime of the key, which may have expired, or `None` if the key was deleted.
pub(in crate::version) fn last_lifetime(row: &CrdtRow) -> Option<Lifetime> {
    lifetimes(row).pop().filter(|lifetime| lifetime.has_content)
}

/// Returns whether `row` is one of the rows whose merges have all expired by `expiry`.
///
/// An update adds at most one expiry to a generation, under its own dot. If each of these rows holds
/// an entry only together with that expiry, a merge keeps both or neither. Every generation of the
/// merged row then has an expiry, and none of those is later than `expiry`.
pub(in crate::version) fn expires_in_every_merge(row: &CrdtRow, expiry: Expiry) -> bool {
    let mut expiring = BTreeSet::new();
    for entry in &row.entries {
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
