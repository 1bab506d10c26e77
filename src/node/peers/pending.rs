//! A table of operations in flight, indexed by the ID that their messages carry.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use coterie_core::message::RequestId;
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
    /// A write of a row restored from a backup, which keeps its original version.
    Restored,
}

/// All request kinds, in declaration order.
const ALL_REQUEST_KINDS: [RequestKind; 5] = [
    RequestKind::Write,
    RequestKind::Read,
    RequestKind::Hint,
    RequestKind::Call,
    RequestKind::Restored,
];

const KIND_SHIFT: u32 = 56;

/// The number of operation IDs that fit in a request ID.
pub(crate) const OP_ID_COUNT: u64 = 1 << KIND_SHIFT;

impl RequestKind {
    /// Builds the request ID for an operation of this kind.
    pub(crate) fn request_id(self, op_id: u64) -> RequestId {
        RequestId(((self as u64) << KIND_SHIFT) | (op_id & (OP_ID_COUNT - 1)))
    }

    /// Splits a request ID into its kind and operation ID. Returns `None` if the kind is unknown.
    pub(crate) fn split_request_id(request: RequestId) -> Option<(RequestKind, u64)> {
        let op_id = request.0 & (OP_ID_COUNT - 1);
        let kind =
            ALL_REQUEST_KINDS.into_iter().find(|kind| *kind as u64 == request.0 >> KIND_SHIFT)?;
        Some((kind, op_id))
    }
}

/// A concurrent table of in-flight operations, indexed by operation ID. Only one task at a time can
/// access a given operation.
pub(crate) struct PendingOperations<T> {
    stripes: Vec<Mutex<HashMap<u64, T>>>,
    next: AtomicU64,
    count: AtomicUsize,
}

impl<T> PendingOperations<T> {
    /// Creates an empty table. IDs start at a random value, so that after a restart, a reply to an
    /// old request is not mistaken for a reply to a new one.
    pub(crate) fn new(random: u64) -> Self {
        PendingOperations {
            stripes: (0..LOCK_STRIPES).map(|_| Mutex::new(HashMap::new())).collect(),
            next: AtomicU64::new(first_op_id(random)),
            count: AtomicUsize::new(0),
        }
    }

    pub(crate) fn insert(&self, operation: T) -> u64 {
        let op_id = self.next.fetch_add(1, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
        self.lock_stripe_for(op_id).lock().insert(op_id, operation);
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
        let (result, done) = f(stripe.get_mut(&op_id)?);
        if done {
            stripe.remove(&op_id);
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
        Some(result)
    }

    /// Returns the IDs of all operations, oldest first.
    pub(crate) fn op_ids(&self) -> Vec<u64> {
        let mut op_ids: Vec<u64> = Vec::with_capacity(self.len());
        for stripe in &self.stripes {
            op_ids.extend(stripe.lock().keys());
        }
        // Sort by ID, which is the order of insertion. Sorting also removes the hash map's random
        // order, which keeps simulations deterministic.
        op_ids.sort_unstable();
        op_ids
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn lock_stripe_for(&self, op_id: u64) -> &Mutex<HashMap<u64, T>> {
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
