//! The calls that are parked until a key is written.
//!
//! A write marks its key as *ready*. Each turn wakes the longest waiters of the ready keys, a few at
//! a time. A key stays ready until a call blocks on it again or it has no more waiters, so a waiter
//! that leaves without consuming anything does not strand the others.
//!
//! The waiters of a key form a separate line for each [condition](WaitKey::with_condition), and the
//! rules above apply to each line.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::codec::codec_structs;
use crate::plant;
use crate::types::{Key, Sha256};

/// The maximum number of one key's waiters that a turn wakes. Those that follow the first one that
/// blocks again are not executed.
const MAX_WOKEN_PER_KEY: usize = 16;

/// A key and what a call expects from it. If one call is blocked on a wait key, the leader assumes
/// that all others with an equal wait key are blocked too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaitKey {
    /// The key.
    pub key: Key,
    /// The hash of the condition, or `None` if the call waits for the key to be given a value.
    condition: Option<u64>,
}

codec_structs! { WaitKey { key, condition } }

impl WaitKey {
    /// Waits for any change to `key`, including its deletion. The parts of `condition` identify what
    /// the call needs, such as a new entry for one consumer group.
    pub fn with_condition(key: Key, condition: &[&[u8]]) -> WaitKey {
        let hash = Sha256::digest(&condition.concat());
        let hash = u64::from_le_bytes(std::array::from_fn(|index| hash.0[index]));
        WaitKey { key, condition: Some(hash) }
    }

    /// Returns the range of all wait keys for `key`.
    pub(super) fn range_of(key: &Key) -> RangeInclusive<WaitKey> {
        WaitKey::from(key.clone())..=WaitKey { key: key.clone(), condition: Some(u64::MAX) }
    }
}

/// Waits for the key to be given a value.
impl From<Key> for WaitKey {
    fn from(key: Key) -> WaitKey {
        WaitKey { key, condition: None }
    }
}

/// A parked call.
#[derive(Debug)]
pub(super) struct Waiter<T> {
    pub(super) item: T,
    /// The keys that the call waits for.
    pub(super) keys: Vec<WaitKey>,
    /// The tick at which the call stops waiting.
    pub(super) deadline: u64,
}

/// A snapshot of the keys that parked calls wait for. Creating one copies no keys.
#[derive(Clone, Debug, Default)]
pub struct AwaitedKeys(Arc<BTreeMap<WaitKey, BTreeSet<u64>>>);

impl AwaitedKeys {
    /// Returns whether a call waits for `key`.
    pub fn contains(&self, key: &Key) -> bool {
        self.0.range(WaitKey::range_of(key)).next().is_some()
    }
}

/// The parked calls of one shard. Each has a ticket, and lower tickets have waited longer.
#[derive(Debug)]
pub(super) struct WaitList<T> {
    waiters: BTreeMap<u64, Waiter<T>>,
    /// Shared with the running turn, and copied if it changes during that turn.
    by_key: Arc<BTreeMap<WaitKey, BTreeSet<u64>>>,
    by_deadline: BTreeSet<(u64, u64)>,
    /// The keys that were written since a call last blocked on them.
    ready: BTreeSet<WaitKey>,
}

impl<T> Default for WaitList<T> {
    fn default() -> Self {
        WaitList {
            waiters: BTreeMap::new(),
            by_key: Arc::default(),
            by_deadline: BTreeSet::new(),
            ready: BTreeSet::new(),
        }
    }
}

impl<T> WaitList<T> {
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn awaited_keys(&self) -> AwaitedKeys {
        AwaitedKeys(Arc::clone(&self.by_key))
    }

    pub(super) fn insert(&mut self, ticket: u64, waiter: Waiter<T>) {
        for key in &waiter.keys {
            Arc::make_mut(&mut self.by_key).entry(key.clone()).or_default().insert(ticket);
        }
        self.by_deadline.insert((waiter.deadline, ticket));
        self.waiters.insert(ticket, waiter);
    }

    pub(super) fn remove(&mut self, ticket: u64) -> Option<Waiter<T>> {
        let waiter = self.waiters.remove(&ticket)?;
        self.by_deadline.remove(&(waiter.deadline, ticket));
        let by_key = Arc::make_mut(&mut self.by_key);
        for key in &waiter.keys {
            if let Some(tickets) = by_key.get_mut(key) {
                tickets.remove(&ticket);
                if tickets.is_empty() {
                    by_key.remove(key);
                }
            }
        }
        Some(waiter)
    }

    /// Returns the tickets of the waiters that `predicate` selects.
    pub(super) fn find(&self, predicate: impl Fn(&T) -> bool) -> Vec<u64> {
        let selected = self.waiters.iter().filter(|(_, waiter)| predicate(&waiter.item));
        selected.map(|(ticket, _)| *ticket).collect()
    }

    /// Returns the earliest deadline, and the ticket of its waiter.
    pub(super) fn next_deadline(&self) -> Option<(u64, u64)> {
        self.by_deadline.first().copied()
    }

    /// Records that `key` was given a value, or was deleted if `has_value` is false.
    pub(super) fn on_key_written(&mut self, key: &Key, has_value: bool) {
        plant!(WaiterNeverWoken, return);
        let awaited = self.by_key.range(WaitKey::range_of(key)).map(|(awaited, _)| awaited);
        self.ready
            .extend(awaited.filter(|awaited| has_value || awaited.condition.is_some()).cloned());
    }

    /// Records that a call is blocked on `key`, so that waking its other waiters is pointless.
    pub(super) fn on_key_exhausted(&mut self, key: &WaitKey) {
        self.ready.remove(key);
    }

    pub(super) fn has_ready_keys(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the keys of a waiter that are ready.
    pub(super) fn ready_keys_of(&self, waiter: &Waiter<T>) -> Vec<WaitKey> {
        waiter.keys.iter().filter(|key| self.ready.contains(key)).cloned().collect()
    }

    /// Returns the tickets of at most `max` waiters to wake, longest waiter first.
    pub(super) fn select_waiters_to_wake(&mut self, max: usize) -> Vec<u64> {
        self.ready.retain(|key| self.by_key.contains_key(key));
        let waiters = self.ready.iter().filter_map(|key| self.by_key.get(key));
        let tickets: BTreeSet<&u64> =
            waiters.flat_map(|tickets| tickets.iter().take(MAX_WOKEN_PER_KEY)).collect();
        tickets.into_iter().take(max).copied().collect()
    }
}
