//! A table of operations in flight, indexed by the ID that their messages carry.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::RequestId;
use coterie_core::quorum::gate::Origin;
use coterie_core::types::Moment;
use foldhash::fast::FixedState;
use parking_lot::Mutex;

/// The number of lock stripes. Enough to make contention between cores rare.
const LOCK_STRIPES: usize = 16;

/// The kind of operation that sent a request. It is stored in the top byte of the request ID and
/// used to route the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestKind {
    /// A write that this node coordinates.
    Write,
    /// A read that this node coordinates, including its repairs.
    Read,
    /// A hint delivery.
    Hint,
    /// A request to a peer, made through `PeerCalls`, whose reply a single task awaits.
    Call,
    /// A row that a node of version 0.1.0 restores with its original version. Replicas reject it.
    Restored,
    /// A batch of rows for a keyspace that is being filled.
    Fill,
}

/// All request kinds, in declaration order.
const ALL_REQUEST_KINDS: [RequestKind; 6] = [
    RequestKind::Write,
    RequestKind::Read,
    RequestKind::Hint,
    RequestKind::Call,
    RequestKind::Restored,
    RequestKind::Fill,
];

const KIND_SHIFT: u32 = 56;

/// The number of operation IDs that fit in a request ID.
pub(crate) const OP_ID_COUNT: u64 = 1 << KIND_SHIFT;

impl RequestKind {
    /// Builds the request ID for an operation of this kind.
    pub(crate) fn request_id(self, op_id: u64) -> RequestId {
        RequestId(((self as u64) << KIND_SHIFT) | (op_id & (OP_ID_COUNT - 1)))
    }

    /// Returns the origin of a write message, which its request ID and its class encode. Returns
    /// `None` for a row that version 0.1.0 restores, whose tombstones may be below the reap floor.
    pub(crate) fn origin_of_write(request: RequestId, class: TrafficClass) -> Option<Origin> {
        Some(match (RequestKind::split_request_id(request).map(|(kind, _)| kind), class) {
            (Some(RequestKind::Restored), _) => return None,
            (Some(RequestKind::Write), _) => Origin::Client,
            (Some(RequestKind::Fill), _) => Origin::Fill,
            (Some(RequestKind::Read), _) => Origin::ReadRepair,
            (_, TrafficClass::Hint) => Origin::Hint,
            (_, TrafficClass::AntiEntropy) => Origin::AntiEntropy,
            _ => Origin::Internal,
        })
    }

    /// Splits a request ID into its kind and operation ID. Returns `None` if the kind is unknown.
    pub(crate) fn split_request_id(request: RequestId) -> Option<(RequestKind, u64)> {
        let op_id = request.0 & (OP_ID_COUNT - 1);
        let kind =
            ALL_REQUEST_KINDS.into_iter().find(|kind| *kind as u64 == request.0 >> KIND_SHIFT)?;
        Some((kind, op_id))
    }
}

/// An operation in flight, with its timer.
struct PendingEntry<T> {
    operation: T,
    /// When the operation's timer expires, if it is set.
    timer: Option<Moment>,
}

/// The entries that share one lock. The hash function needs no random seed, because only this node
/// chooses the IDs that are inserted.
type Stripe<T> = Mutex<HashMap<u64, PendingEntry<T>, FixedState>>;

/// A concurrent table of in-flight operations, indexed by operation ID. Only one task at a time can
/// access a given operation.
///
/// Each operation can have a timer. The timer is removed together with the operation, so it causes
/// no further work if the operation finishes in time, as almost all do.
pub(crate) struct PendingOperations<T> {
    stripes: Vec<Stripe<T>>,
    next: AtomicU64,
    count: AtomicUsize,
}

impl<T> PendingOperations<T> {
    /// Creates an empty table. IDs start at a random value, so that after a restart, a reply to an
    /// old request is not mistaken for a reply to a new one.
    pub(crate) fn new(random: u64) -> Self {
        PendingOperations {
            stripes: (0..LOCK_STRIPES).map(|_| Mutex::default()).collect(),
            next: AtomicU64::new(first_op_id(random)),
            count: AtomicUsize::new(0),
        }
    }

    /// Adds an operation without a timer, and returns its ID.
    pub(crate) fn insert(&self, operation: T) -> u64 {
        self.insert_with_timer(operation, None)
    }

    /// Adds an operation whose timer expires at `timer`, and returns its ID.
    pub(crate) fn insert_with_timer(&self, operation: T, timer: Option<Moment>) -> u64 {
        let op_id = self.next.fetch_add(1, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
        self.lock_stripe_for(op_id).lock().insert(op_id, PendingEntry { operation, timer });
        op_id
    }

    /// Calls the given closure on the operation `op_id`, with exclusive access. The closure returns
    /// a result and a flag that is true if the operation is finished and must be removed. Returns
    /// the closure's result, or `None` if the operation does not exist.
    pub(crate) fn with_operation<R>(
        &self,
        op_id: u64,
        f: impl FnOnce(&mut T) -> (R, bool),
    ) -> Option<R> {
        let mut stripe = self.lock_stripe_for(op_id).lock();
        let (result, done) = f(&mut stripe.get_mut(&op_id)?.operation);
        if done {
            stripe.remove(&op_id);
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
        Some(result)
    }

    /// Sets the timer of the operation `op_id`, if the operation still exists.
    pub(crate) fn set_timer(&self, op_id: u64, timer: Moment) {
        if let Some(entry) = self.lock_stripe_for(op_id).lock().get_mut(&op_id) {
            entry.timer = Some(timer);
        }
    }

    /// Clears the timers that have expired by `now`, and calls `on_expired` with the IDs of their
    /// operations, oldest first. No lock is held during these calls.
    ///
    /// Returns the earliest of the timers that had not expired. Scans the whole table.
    pub(crate) fn fire_expired_timers(
        &self,
        now: Moment,
        on_expired: impl FnMut(u64),
    ) -> Option<Moment> {
        let mut expired = Vec::new();
        let mut earliest: Option<Moment> = None;
        for stripe in &self.stripes {
            for (op_id, entry) in stripe.lock().iter_mut() {
                if entry.timer.take_if(|timer| *timer <= now).is_some() {
                    expired.push(*op_id);
                }
                earliest = earliest.into_iter().chain(entry.timer).min();
            }
        }
        expired.sort_unstable();
        expired.into_iter().for_each(on_expired);
        earliest
    }

    /// Returns the IDs of all operations, oldest first.
    pub(crate) fn op_ids(&self) -> Vec<u64> {
        let mut op_ids: Vec<u64> = Vec::with_capacity(self.len());
        for stripe in &self.stripes {
            op_ids.extend(stripe.lock().keys());
        }
        // IDs increase in the order of insertion.
        op_ids.sort_unstable();
        op_ids
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn lock_stripe_for(&self, op_id: u64) -> &Stripe<T> {
        &self.stripes[op_id as usize % LOCK_STRIPES]
    }
}

/// Returns the first operation ID for this process. It is in the lower half of the ID space, so
/// that counting up from it never exhausts that space in practice.
pub(crate) fn first_op_id(random: u64) -> u64 {
    random & (OP_ID_COUNT / 2 - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_round_trips() {
        for kind in ALL_REQUEST_KINDS {
            assert_eq!(RequestKind::split_request_id(kind.request_id(77)), Some((kind, 77)));
        }
        assert_eq!(RequestKind::split_request_id(RequestId(u64::MAX)), None);
    }

    #[test]
    fn operation_is_removed_when_closure_reports_done() {
        let pending = PendingOperations::new(7);
        let op_id = pending.insert(5);
        assert_eq!(pending.with_operation(op_id, |value| (*value, false)), Some(5));
        assert_eq!(pending.with_operation(op_id, |value| (*value, true)), Some(5));
        assert_eq!(pending.with_operation(op_id, |value| (*value, true)), None);
        assert_eq!(pending.len(), 0);
    }

    /// Returns the operations whose timers fire at `now`, and the next timer.
    fn fire_timers(pending: &PendingOperations<()>, now: u64) -> (Vec<u64>, Option<Moment>) {
        let mut fired = Vec::new();
        let next = pending.fire_expired_timers(Moment(now), |op_id| fired.push(op_id));
        (fired, next)
    }

    #[test]
    fn timers_fire_once_and_not_early() {
        let pending = PendingOperations::new(7);
        let [late, _, second, first] = [Some(30), None, Some(20), Some(10)]
            .map(|timer| pending.insert_with_timer((), timer.map(Moment)));
        assert_eq!(fire_timers(&pending, 9), (vec![], Some(Moment(10))));
        assert_eq!(fire_timers(&pending, 20), (vec![second, first], Some(Moment(30))));
        assert_eq!(fire_timers(&pending, 20), (vec![], Some(Moment(30))));
        pending.set_timer(first, Moment(25));
        assert_eq!(fire_timers(&pending, 20), (vec![], Some(Moment(25))));
        assert_eq!(fire_timers(&pending, 30), (vec![late, first], None));
    }

    #[test]
    fn timer_is_removed_with_its_operation() {
        let pending = PendingOperations::new(7);
        let op_id = pending.insert_with_timer((), Some(Moment(10)));
        pending.with_operation(op_id, |()| ((), true));
        pending.set_timer(op_id, Moment(10));
        assert_eq!(fire_timers(&pending, 10), (vec![], None));
    }

    #[test]
    fn operation_ids_are_listed_oldest_first() {
        let pending = PendingOperations::new(u64::MAX);
        let inserted: Vec<u64> = (0..40).map(|value| pending.insert(value)).collect();
        assert_eq!(pending.op_ids(), inserted);
    }

    #[test]
    fn first_operation_id_depends_on_seed_and_is_in_lower_half_of_range() {
        let first = |random| PendingOperations::new(random).insert(());
        assert_ne!(first(1), first(2));
        assert!(first(u64::MAX) < OP_ID_COUNT / 2);
    }
}
