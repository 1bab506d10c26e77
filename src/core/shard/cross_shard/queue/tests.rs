//! Tests of the lock queue. Each requester is identified by the start time of its request.

use super::*;
use crate::shard::apply_batch::EntryRows;
use crate::shard::command::Action;
use crate::shard::cross_shard::{KeyLock, PreparedTransaction};
use crate::types::{KeyspaceId, PartitionId, Revision, Timestamp};

const EXPIRES_AT: u64 = 40;
const HOLDER: TransactionId = TransactionId { started: Timestamp(1), nonce: 1 };

fn priority(since_ms: u64) -> Priority {
    Priority { since_ms, nonce: 0 }
}

fn read(key: &str) -> [TxnOp; 1] {
    [TxnOp { keyspace: KeyspaceId(1), key: Key::from(key), action: Action::Read }]
}

fn write(key: &str) -> [TxnOp; 1] {
    [TxnOp { keyspace: KeyspaceId(1), key: Key::from(key), action: Action::Delete }]
}

fn reserve(queue: &mut LockQueue<u64>, since_ms: u64, keys: ReservedKeys, will_prepare: bool) {
    let user = UserId::ANONYMOUS;
    let reservation = Reservation { priority: priority(since_ms), keys, will_prepare, user };
    queue.reserve(reservation, since_ms, EXPIRES_AT);
}

fn table_with_shared_lock(key: &str) -> TransactionTable {
    let locks = [(Key::from(key), KeyLock { is_exclusive: false, expires_at: None })].into();
    let prepared = PreparedTransaction { home: PartitionId(0), locks, writes: Vec::new() };
    let mut table = TransactionTable::default();
    table.prepare(HOLDER, prepared, Revision(1), &mut EntryRows::new());
    table
}

#[test]
fn reservation_holds_back_only_younger_conflicting_prepares() {
    let mut queue = LockQueue::default();
    reserve(&mut queue, 5, ReservedKeys::from_ops(read("r").iter().chain(&write("w"))), true);
    reserve(&mut queue, 6, ReservedKeys::Range(KeyRange::with_prefix(b"p")), false);
    for ops in [write("r"), read("w"), write("w"), read("p1")] {
        assert!(queue.holds_back(priority(7), &ops), "{ops:?}");
        assert!(!queue.holds_back(priority(5), &ops), "{ops:?}");
    }
    assert!(!queue.holds_back(priority(7), &read("r")));
    assert!(!queue.holds_back(priority(7), &write("other")));
}

#[test]
fn transactions_proceed_in_order_of_age_once_the_lock_is_released() {
    let mut queue = LockQueue::default();
    for since_ms in [2, 1] {
        reserve(&mut queue, since_ms, ReservedKeys::from_ops(&write("k")), true);
    }
    reserve(&mut queue, 3, ReservedKeys::from_ops(&write("k")), false);
    reserve(&mut queue, 4, ReservedKeys::Range(KeyRange::default()), false);
    assert!(queue.take_woken(&table_with_shared_lock("k"), 0).is_empty());
    let unlocked = TransactionTable::default();
    assert_eq!(queue.take_woken(&unlocked, 0), [1, 3, 4], "only a prepare waits for its turn");
    assert!(queue.take_woken(&unlocked, 0).is_empty());
    queue.release(priority(1));
    assert_eq!(queue.take_woken(&unlocked, 0), [2]);
}

#[test]
fn wait_ends_once_the_resolution_of_the_lock_is_proposed() {
    let table = table_with_shared_lock("k");
    let mut queue = LockQueue::default();
    for since_ms in [1, 2] {
        reserve(&mut queue, since_ms, ReservedKeys::from_ops(&write("k")), true);
    }
    queue.on_resolution_proposed(TransactionId { nonce: 2, ..HOLDER });
    assert!(queue.take_woken(&table, 0).is_empty());
    queue.on_resolution_proposed(HOLDER);
    assert_eq!(queue.take_woken(&table, 0), [1]);
    assert!(queue.take_woken(&TransactionTable::default(), 0).is_empty());
    assert!(queue.resolving.is_empty());
}

#[test]
fn abandoned_reservation_expires() {
    let mut queue = LockQueue::default();
    reserve(&mut queue, 1, ReservedKeys::from_ops(&write("k")), false);
    queue.remove_expired(EXPIRES_AT - 1);
    assert!(queue.holds_back(priority(2), &read("k")));
    queue.remove_expired(EXPIRES_AT);
    assert!(!queue.holds_back(priority(2), &read("k")));
    assert_eq!(queue.take_woken(&table_with_shared_lock("k"), 0), [1]);
    assert!(queue.is_empty() && queue.by_key.is_empty() && queue.bytes.total() == 0);
}

#[test]
fn full_queue_drops_its_youngest_reservation() {
    let mut queue = LockQueue::default();
    let youngest = MAX_RESERVATIONS as u64;
    for since_ms in (0..=youngest).rev() {
        reserve(&mut queue, since_ms, ReservedKeys::from_ops(&write("k")), true);
    }
    assert_eq!(queue.take_woken(&table_with_shared_lock("k"), 0), [youngest]);
    assert_eq!(queue.into_requesters().len(), MAX_RESERVATIONS);
}

#[test]
fn full_queue_drops_a_reservation_of_its_largest_user() {
    // Short keys reach the limit on the number of reservations, and long keys the limit on bytes.
    for (count, key_bytes) in
        [(MAX_RESERVATIONS, 1), (8, MAX_RESERVED_BYTES / 8 - KEY_OVERHEAD_BYTES)]
    {
        let mut queue = LockQueue::default();
        let mut reserve_as = |user, since_ms, key: &str| {
            let keys = ReservedKeys::from_ops(&write(key));
            let reservation =
                Reservation { priority: priority(since_ms), keys, will_prepare: true, user };
            queue.reserve(reservation, since_ms, EXPIRES_AT);
        };
        let youngest = count as u64;
        for since_ms in 1..=youngest {
            reserve_as(UserId(1), since_ms, &"k".repeat(key_bytes));
        }
        reserve_as(UserId(2), youngest + 1, "other");
        assert_eq!(queue.woken, [youngest]);
        assert!(queue.holds_back(priority(youngest + 2), &read("other")));
    }
}
