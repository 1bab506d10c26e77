//! Tests of the loss digests.

use super::*;

const KEY: &str = "k";

fn location() -> KeyspacePartition {
    (KEYSPACE, partition_of(KEY))
}

fn open_store(disk: &Arc<MemoryDisk>) -> Store {
    let store = Store::new(Arc::new(MemoryEngine::open(Arc::clone(disk)))).unwrap();
    store.create_keyspace(KEYSPACE).unwrap();
    store
}

fn store_durably(store: &Store, lsn: u64, record: RowData) {
    publish_rows(store, lsn, &[row(KEY, record)]);
    store.freeze_memtable();
    flush_all(store);
    store.checkpoint().unwrap();
}

/// Returns a store whose only row is corrupt, and has not been read since.
fn store_with_corrupt_row(disk: &Arc<MemoryDisk>) -> Store {
    let store = open_store(disk);
    store_durably(&store, 1, record(5, 1, Some("lost")));
    disk.corrupt_row(location(), &Key::from(KEY));
    store
}

fn read_corrupt_row(store: &Store) {
    let outcome = store.read(location(), &Key::from(KEY));
    assert!(matches!(outcome, Err(StoreError::Corrupt { .. })), "{outcome:?}");
}

#[test]
fn corrupt_row_is_one_loss_however_often_it_is_read() {
    let store = store_with_corrupt_row(&MemoryDisk::new());
    assert!(store.loss_digests().is_empty());
    read_corrupt_row(&store);
    let digests = store.loss_digests();
    assert_eq!(Vec::from_iter(digests.keys().copied()), [location()]);
    read_corrupt_row(&store);
    assert_eq!(store.loss_count(), 1);
    assert_eq!(store.loss_digests(), digests);
}

#[test]
fn digest_survives_the_replacement_of_the_row_and_a_restart() {
    for is_read_before_flush in [true, false] {
        let disk = MemoryDisk::new();
        let store = store_with_corrupt_row(&disk);
        if is_read_before_flush {
            read_corrupt_row(&store);
        }
        let older = record(4, 1, Some("older"));
        store_durably(&store, 2, older.clone());
        assert_eq!(store.loss_count(), 1);
        let digests = store.loss_digests();
        drop(store);

        let store = open_store(&disk);
        assert_eq!(read_record(&store, KEY), Some(older));
        assert_eq!(store.loss_digests(), digests);
        assert_eq!(store.loss_count(), 0);
    }
}

#[test]
fn second_corruption_of_a_replaced_row_changes_the_digest() {
    let disk = MemoryDisk::new();
    let store = store_with_corrupt_row(&disk);
    store_durably(&store, 2, record(4, 1, Some("older")));
    let digests = store.loss_digests();
    disk.corrupt_row(location(), &Key::from(KEY));
    read_corrupt_row(&store);
    assert_eq!(store.loss_count(), 2);
    assert_ne!(store.loss_digests(), digests);
}
