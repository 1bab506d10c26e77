//! The queue of requests that wait for the locks of prepared transactions.
//!
//! A request that conflicts with a lock *reserves* its keys at the leader of each shard that it
//! accesses. The leader then rejects conflicting prepares from younger transactions. As the
//! existing locks are released, only older transactions can acquire them, so every request
//! eventually finds its keys unlocked. A waiting request holds no locks and never waits for a
//! younger reservation, so there are no deadlocks. This resembles wait-die (Rosenkrantz et al.,
//! "System Level Concurrency Control for Distributed Database Systems", TODS 1978).
//!
//! Reservations block only prepares, because no other command acquires locks.
//!
//! The queue is not replicated, and safety does not depend on it. After a leader change, each
//! request reserves its keys again with its original priority. Reservation expiry is measured in
//! ticks.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::{codec_enum, codec_structs};
use crate::listing::KeyRange;
use crate::load::shares::{Shares, UserId};
use crate::plant;
use crate::shard::command::TxnOp;
use crate::shard::cross_shard::{Priority, TransactionId, TransactionTable};
use crate::types::Key;

/// The maximum number of reservations in one shard.
const MAX_RESERVATIONS: usize = 1024;

/// The maximum total size of the reservations in one shard.
const MAX_RESERVED_BYTES: usize = 8 << 20;

/// The estimated memory use of a reserved key, excluding its bytes.
const KEY_OVERHEAD_BYTES: usize = 512;

/// The keys that a request needs in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReservedKeys {
    /// Individual keys. The value is `true` if the request may write the key.
    Keys(BTreeMap<Key, bool>),
    /// A range of keys that the request may write.
    Range(KeyRange),
}

impl ReservedKeys {
    /// Returns the keys that `ops` access.
    pub fn from_ops<'a>(ops: impl IntoIterator<Item = &'a TxnOp>) -> ReservedKeys {
        let mut keys = BTreeMap::<Key, bool>::new();
        for op in ops {
            *keys.entry(op.key.clone()).or_default() |= !op.action.is_read_only();
        }
        ReservedKeys::Keys(keys)
    }

    /// Returns the estimated memory usage in bytes.
    pub fn size_bytes(&self) -> usize {
        let key_bytes = |key: &Key| key.as_bytes().len() + KEY_OVERHEAD_BYTES;
        match self {
            ReservedKeys::Keys(keys) => keys.keys().map(key_bytes).sum(),
            ReservedKeys::Range(range) => {
                key_bytes(&range.start) + range.end.as_ref().map_or(0, key_bytes)
            }
        }
    }
}

/// A request's entry in the lock queue of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The request's position in the queue, which also identifies the request.
    pub priority: Priority,
    /// The keys that younger transactions must not lock.
    pub keys: ReservedKeys,
    /// Whether the request will send a prepare to this shard. If so, the request waits for older
    /// conflicting reservations as well as for locks.
    pub will_prepare: bool,
    /// The user whose share of the queue the reservation uses.
    pub user: UserId,
}

codec_structs! {
    Priority { since_ms, nonce }
    Reservation { priority, keys, will_prepare, user }
}

codec_enum! { ReservedKeys {
    0 => (ReservedKeys::Keys(keys)) keys;
    1 => (ReservedKeys::Range(range)) range;
} }

#[derive(Debug)]
struct QueueEntry {
    reservation: Reservation,
    expires_at: u64,
}

/// The reservations at the leader of one shard. `R` identifies the recipient of a response.
#[derive(Debug)]
pub struct LockQueue<R> {
    entries: BTreeMap<Priority, QueueEntry>,
    /// The reservations of each individual key. The flag is `true` for a write reservation.
    by_key: BTreeMap<Key, BTreeMap<Priority, bool>>,
    ranges: BTreeMap<Priority, KeyRange>,
    /// The number of each user's reservations.
    counts: Shares,
    /// The size of each user's reservations.
    bytes: Shares,
    /// The requesters that wait for their keys. A reservation outlasts the wait, because it must
    /// also protect the request's next attempt.
    waiting: BTreeMap<Priority, R>,
    /// The requesters that have been woken but not yet returned by [`Self::take_woken`].
    woken: Vec<R>,
    /// The prepared transactions whose resolution has been proposed.
    resolving: BTreeSet<TransactionId>,
}

impl<R> Default for LockQueue<R> {
    fn default() -> Self {
        LockQueue {
            entries: BTreeMap::new(),
            by_key: BTreeMap::new(),
            ranges: BTreeMap::new(),
            counts: Shares::default(),
            bytes: Shares::default(),
            waiting: BTreeMap::new(),
            woken: Vec::new(),
            resolving: BTreeSet::new(),
        }
    }
}

impl<R> LockQueue<R> {
    /// Returns whether there are no reservations and no woken requesters.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.woken.is_empty()
    }

    /// Adds a reservation that expires at tick `expires_at`, replacing any previous reservation of
    /// the same request.
    ///
    /// A full queue drops the youngest reservations of the user who holds the most. Their requests
    /// retry with backoff until they are old enough to stay.
    pub fn reserve(&mut self, reservation: Reservation, requester: R, expires_at: u64) {
        let priority = reservation.priority;
        self.release(priority);
        match &reservation.keys {
            ReservedKeys::Keys(keys) => {
                for (key, is_write) in keys {
                    self.by_key.entry(key.clone()).or_default().insert(priority, *is_write);
                }
            }
            ReservedKeys::Range(range) => _ = self.ranges.insert(priority, range.clone()),
        }
        self.counts.add(reservation.user, 1);
        self.bytes.add(reservation.user, reservation.keys.size_bytes());
        self.entries.insert(priority, QueueEntry { reservation, expires_at });
        self.waiting.insert(priority, requester);
        while let Some(evicted) = self.next_to_evict() {
            self.release(evicted);
        }
    }

    /// Returns the reservation to drop, if the queue exceeds one of its limits.
    fn next_to_evict(&self) -> Option<Priority> {
        let user = if self.counts.total() > MAX_RESERVATIONS {
            self.counts.largest_user()?
        } else if self.bytes.total() > MAX_RESERVED_BYTES {
            self.bytes.largest_user()?
        } else {
            return None;
        };
        let youngest = self.entries.values().rfind(|entry| entry.reservation.user == user)?;
        Some(youngest.reservation.priority)
    }

    /// Removes the reservation of a request, if it has one, and ends its wait.
    pub fn release(&mut self, priority: Priority) {
        let Some(QueueEntry { reservation, .. }) = self.entries.remove(&priority) else { return };
        self.counts.remove(reservation.user, 1);
        self.bytes.remove(reservation.user, reservation.keys.size_bytes());
        self.woken.extend(self.waiting.remove(&priority));
        self.ranges.remove(&priority);
        let ReservedKeys::Keys(keys) = &reservation.keys else { return };
        for key in keys.keys() {
            let holders = self.by_key.get_mut(key).expect("invariant: a reserved key is indexed");
            holders.remove(&priority);
            if holders.is_empty() {
                self.by_key.remove(key);
            }
        }
    }

    /// Removes the reservations that have expired by the tick `now`.
    pub fn remove_expired(&mut self, now: u64) {
        let expired = self.entries.iter().filter(|(_, entry)| entry.expires_at <= now);
        for priority in expired.map(|(priority, _)| *priority).collect::<Vec<_>>() {
            self.release(priority);
        }
    }

    /// Returns whether a prepare of `ops` conflicts with the reservation of an older request.
    pub fn holds_back(&self, priority: Priority, ops: &[TxnOp]) -> bool {
        ops.iter().any(|op| self.is_reserved_before(priority, &op.key, !op.action.is_read_only()))
    }

    /// Ends the waits for the keys that the transaction `id` locks. A retry follows the resolution
    /// in the log, so it need not wait until the resolution has been replicated.
    pub fn on_resolution_proposed(&mut self, id: TransactionId) {
        self.resolving.insert(id);
    }

    /// Removes and returns the requesters that no longer need to wait.
    ///
    /// A requester is woken when its keys become available or its reservation is removed. `time_ms`
    /// is the group's time in Unix milliseconds.
    pub fn take_woken(&mut self, table: &TransactionTable, time_ms: u64) -> Vec<R> {
        self.resolving.retain(|id| table.is_prepared(*id));
        let can_proceed = |priority: &Priority| {
            let reservation = &self.entries[priority].reservation;
            !self.stays_locked(&reservation.keys, table, time_ms) && !self.must_yield(reservation)
        };
        let ready: Vec<Priority> = self.waiting.keys().copied().filter(can_proceed).collect();
        for priority in ready {
            self.woken.extend(self.waiting.remove(&priority));
        }
        std::mem::take(&mut self.woken)
    }

    /// Discards the queue, and returns the requesters that still need a response.
    pub fn into_requesters(self) -> Vec<R> {
        self.woken.into_iter().chain(self.waiting.into_values()).collect()
    }

    /// Returns whether a request that is proposed now would conflict with a lock in `table`.
    fn stays_locked(&self, keys: &ReservedKeys, table: &TransactionTable, time_ms: u64) -> bool {
        match keys {
            ReservedKeys::Keys(keys) => keys.iter().any(|(key, is_write)| {
                table.conflicts_on(key, *is_write, time_ms)
                    && table.lock_holders(key).any(|id| !self.resolving.contains(&id))
            }),
            ReservedKeys::Range(range) => table.is_range_locked(range),
        }
    }

    /// Returns whether an older reservation would block the request's prepare.
    fn must_yield(&self, reservation: &Reservation) -> bool {
        let Reservation { priority, keys: ReservedKeys::Keys(keys), will_prepare: true, .. } =
            reservation
        else {
            return false;
        };
        keys.iter().any(|(key, is_write)| self.is_reserved_before(*priority, key, *is_write))
    }

    /// Returns whether a request older than `priority` has a conflicting reservation of `key`.
    fn is_reserved_before(&self, priority: Priority, key: &Key, is_write: bool) -> bool {
        plant!(ReservationsIgnored, return false);
        let conflicts = |holders: &BTreeMap<Priority, bool>| {
            holders
                .range(..priority)
                .any(|(_, is_reserved_for_write)| is_write || *is_reserved_for_write)
        };
        self.by_key.get(key).is_some_and(conflicts)
            || self.ranges.range(..priority).any(|(_, range)| range.contains(key))
    }
}
