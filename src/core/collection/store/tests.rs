//! Tests of transactions, and of the layering of writes over rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::cluster::access::Permission;
use crate::collection::header::{CollectionHeader, CollectionType};
use crate::collection::store::memory::MemoryShard;
use crate::collection::store::rows::{PendingRows, ShardRows, Table, Value, WriteSet};
use crate::collection::store::transaction::{AbortReason, ShardTransaction, TransactionError};
use crate::listing::{Direction, KeyRange};
use crate::load::disk_space::DiskSpace;
use crate::types::{Expiry, Key, ROW_OVERHEAD_BYTES};

/// Writes to the keys that are single bytes. `None` is a delete.
type Writes = Vec<(u8, Option<u8>)>;

fn any_writes() -> impl Strategy<Value = Writes> {
    vec((1..30_u8, any::<Option<u8>>()), 0..40)
}

fn to_write_set(writes: &Writes) -> WriteSet {
    let mut set = WriteSet::default();
    for (key, value) in writes {
        set.insert(Table::Keys, Key::new(&[*key]), value.map(|value| Value::string(vec![value])));
    }
    set
}

proptest! {
    #[test]
    fn pending_rows_match_a_map(
        layers in [any_writes(), any_writes(), any_writes()],
        start in 0..30_u8,
        length in proptest::option::of(0..30_u8),
        direction in prop_oneof![Just(Direction::Forward), Just(Direction::Reverse)],
        limit in 0..20_usize,
    ) {
        let [stored, earlier, own] = layers.each_ref().map(to_write_set);
        let mut shard = MemoryShard::default();
        shard.apply(&stored);
        let turn = PendingRows { base: &shard, writes: &earlier };
        let rows = PendingRows { base: &turn, writes: &own };
        let model = layers.iter().flatten().copied().collect::<BTreeMap<_, _>>().into_iter();
        let model: BTreeMap<Key, Value> = model
            .filter_map(|(key, value)| Some((Key::new(&[key]), Value::string(vec![value?]))))
            .collect();

        prop_assert_eq!(rows.key_counts().total, model.len() as u64);
        for key in (0..30).map(|key| Key::new(&[key])) {
            let found = rows.get(Table::Keys, &key).unwrap().value;
            prop_assert_eq!(found.as_ref(), model.get(&key));
        }
        let end = length.map(|length| Key::new(&[start + length]));
        let keys = KeyRange { start: Key::new(&[start]), end };
        let expected = direction.iterate(model.into_iter()).filter(|(key, _)| keys.contains(key));
        let expected: Vec<_> = expected.take(limit).collect();
        prop_assert_eq!(rows.scan(Table::Keys, &keys, direction, limit).unwrap(), expected);
        prop_assert!(rows.scan(Table::Elements, &keys, direction, limit).unwrap().is_empty());
    }

    #[test]
    fn rollback_restores_the_writes_at_the_savepoint(kept in any_writes(), undone in any_writes()) {
        let write = |transaction: &mut ShardTransaction<'_>, writes: &Writes| {
            for (key, value) in writes {
                let key = Key::new(&[*key]);
                match value {
                    Some(value) => transaction.put(&key, Value::string(vec![*value])).unwrap(),
                    None => _ = transaction.delete(&key).unwrap(),
                }
                transaction.put_element(key, Bytes::from_iter(*value)).unwrap();
            }
        };
        let shard = MemoryShard::default();
        let mut transaction = ShardTransaction::new(&shard, &shard, 1);
        write(&mut transaction, &kept);
        let expected = transaction.writes().clone();
        let savepoint = transaction.savepoint();
        write(&mut transaction, &undone);
        transaction.rollback(savepoint);
        prop_assert_eq!(transaction.writes(), &expected);
    }
}

#[test]
fn compacted_undo_log_stays_small_and_allows_a_rollback() {
    let shard = MemoryShard::default();
    let mut transaction = ShardTransaction::new(&shard, &shard, 1);
    transaction.put_element(Key::new(&[0]), Bytes::from("first")).unwrap();
    transaction.put_element(Key::new(&[0]), Bytes::from("kept")).unwrap();
    let expected = transaction.writes().clone();
    let savepoint = transaction.savepoint();
    for round in 0..200_u8 {
        transaction.put_element(Key::new(&[round % 3]), vec![round; 100_000].into()).unwrap();
        transaction.compact_undo_log(savepoint);
        assert!(transaction.undo_bytes() <= 1 << 20);
    }
    transaction.rollback(savepoint);
    assert_eq!(transaction.writes(), &expected);
}

#[test]
fn write_beyond_a_limit_fails_and_changes_nothing() {
    let mut shard = MemoryShard::default();
    let max_write_bytes = ROW_OVERHEAD_BYTES + 10;
    shard.limits.max_key_bytes = 2;
    shard.limits.max_value_bytes = 4;
    shard.limits.max_write_bytes = max_write_bytes;
    let mut transaction = ShardTransaction::new(&shard, &shard, 1);
    transaction.put(&Key::from("k"), Value::string("1234")).unwrap();
    let expected = transaction.writes().clone();
    for (key, value, error) in [
        ("", "v", TransactionError::InvalidKeyLength { bytes: 0, max_bytes: 2 }),
        ("key", "v", TransactionError::InvalidKeyLength { bytes: 3, max_bytes: 2 }),
        ("k", "12345", TransactionError::ValueTooLarge { bytes: 5, max_bytes: 4 }),
        ("k2", "v", TransactionError::WritesTooLarge { max_bytes: max_write_bytes }),
    ] {
        assert_eq!(transaction.put(&Key::from(key), Value::string(value)), Err(error));
        assert_eq!(transaction.writes(), &expected);
    }
    // Overwriting a row does not count twice.
    transaction.put(&Key::from("k"), Value::string("4321")).unwrap();
}

#[test]
fn scan_skips_expired_and_unreadable_keys() {
    let mut shard = MemoryShard::default();
    let expiring = Value { expires_at: Some(Expiry(shard.time_ms + 1)), ..Value::string("v") };
    let write = |transaction: &mut ShardTransaction<'_>| {
        transaction.put(&Key::from("a"), expiring).unwrap();
        for key in ["b", "c", "d"] {
            transaction.put(&Key::from(key), Value::string("v")).unwrap();
        }
    };
    shard.transact(write).unwrap();
    shard.time_ms += 1;
    shard.denied.insert((Permission::Read, Key::from("b")));
    let transaction = ShardTransaction::new(&shard, &shard, 1);
    let found = transaction.scan_keys(&KeyRange::with_prefix(b""), 1).unwrap();
    assert_eq!(found, [(Key::from("c"), Value::string("v"))]);
    let denied = transaction.get(&Key::from("b"));
    assert!(matches!(denied, Err(TransactionError::PermissionDenied { .. })), "{denied:?}");
    assert!(transaction.finish().unwrap().saw_expired_value);
}

#[test]
fn scan_waits_for_locks_on_expired_and_missing_keys() {
    let mut shard = MemoryShard::default();
    let expiring = Value { expires_at: Some(Expiry(shard.time_ms + 1)), ..Value::string("v") };
    shard
        .transact(|transaction| transaction.put(&Key::from("k-expired"), expiring))
        .unwrap()
        .unwrap();
    shard.time_ms += 1;
    shard.denied.insert((Permission::Read, Key::from("k-denied")));
    for (key, must_wait) in
        [("k-expired", true), ("k-missing", true), ("k-denied", false), ("other", false)]
    {
        shard.locked = [Key::from(key)].into();
        let outcome =
            shard.transact(|transaction| transaction.scan_keys(&KeyRange::with_prefix(b"k"), 10));
        assert_eq!(outcome.err(), must_wait.then(|| AbortReason::Locked(Key::from(key))));
    }
}

#[test]
fn locked_key_aborts_the_whole_call() {
    let mut shard = MemoryShard::default();
    shard.locked.insert(Key::from("locked"));
    let outcome = shard.transact(|transaction| {
        transaction.put(&Key::from("k"), Value::string("v")).unwrap();
        assert_eq!(transaction.get(&Key::from("locked")), Err(TransactionError::Aborted));
        assert_eq!(transaction.get(&Key::from("k")), Err(TransactionError::Aborted));
    });
    assert_eq!(outcome, Err(AbortReason::Locked(Key::from("locked"))));
    assert_eq!(shard.row_count(Table::Keys), 0);
}

#[test]
fn collection_that_is_created_and_deleted_in_one_call_leaves_no_elements() {
    for (new_key, elements) in [(None, 0), (Some("renamed"), 1)] {
        let mut shard = MemoryShard::default();
        let call = |transaction: &mut ShardTransaction<'_>| {
            let header = CollectionHeader::new(CollectionType::Set, transaction);
            let header = CollectionHeader { len: 1, ..header };
            transaction.put_element(header.id.element_key(&[b"e"]), Bytes::new()).unwrap();
            header.store(transaction, &Key::from("k")).unwrap();
            transaction.delete(&Key::from("k")).unwrap();
            if let Some(key) = new_key {
                header.store(transaction, &Key::from(key)).unwrap();
            }
        };
        shard.transact(call).unwrap();
        assert_eq!(shard.row_count(Table::Elements), elements);
    }
}

#[test]
fn full_disk_aborts_a_call_that_adds_data_without_checking() {
    let mut shard = MemoryShard::default();
    let put = |shard: &mut MemoryShard, key: &str, value: &'static str| {
        shard.transact(|transaction| {
            transaction.put(&Key::new(key.as_bytes()), Value::string(value))
        })
    };
    assert_eq!(put(&mut shard, "k", "long"), Ok(Ok(())));
    shard.disk_space = DiskSpace::ReserveOnly;
    for (key, value) in [("new", ""), ("k", "longer"), ("k", "same")] {
        assert_eq!(put(&mut shard, key, value), Err(AbortReason::DiskFull), "{key} {value}");
    }
    assert_eq!(put(&mut shard, "k", "v"), Ok(Ok(())));
    assert_eq!(shard.row_count(Table::Keys), 1);
}
