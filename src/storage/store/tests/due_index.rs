//! Tests of the due index.

use std::ops::Range;

use coterie_core::types::{Epoch, Expiry};

use super::*;

const PARTITIONS: u32 = 32;
const LOCATION: KeyspacePartition = (KEYSPACE, PartitionId(3));

/// Another partition in the section of [`LOCATION`].
const NEIGHBOR: KeyspacePartition = (KEYSPACE, PartitionId(19));

fn tombstone(at_ms: u64) -> RowData {
    record(Timestamp::from_wall_ms(at_ms).0, 1, None)
}

fn value(at_ms: u64, expiry_ms: Option<u64>) -> RowData {
    record(Timestamp::from_wall_ms(at_ms).0, 1, Some("v")).with_expiry(expiry_ms.map(Expiry))
}

/// Publishes `record` under each of the numbered `keys`.
fn publish(store: &Store, location: KeyspacePartition, keys: Range<u32>, record: &RowData) {
    let (keyspace, partition) = location;
    let row =
        |key: u32| Row { keyspace, key: Key::new(&key.to_be_bytes()), record: record.clone() };
    let rows: Vec<_> = keys.map(|key| (partition, row(key))).collect();
    publish_rows(store, store.applied_lsn().0 + 1, &rows);
}

fn write(store: &Store, location: KeyspacePartition, keys: Range<u32>, record: &RowData) {
    publish(store, location, keys, record);
    store.flush_and_checkpoint().unwrap();
}

fn indexed_store() -> (Arc<InstrumentedEngine>, Store) {
    let (engine, store) = store_with_instrumented_engine();
    assert!(store.enable_due_index(KEYSPACE, PARTITIONS).unwrap(), "a new keyspace is complete");
    (engine, store)
}

/// Sets the floors, and runs a pass. Returns the number of rows removed.
fn reap(store: &Store, floors_ms: &[(KeyspacePartition, u64)]) -> u64 {
    reap_from(store, floors_ms, DueCursor::default())
}

fn reap_from(store: &Store, floors_ms: &[(KeyspacePartition, u64)], start: DueCursor) -> u64 {
    let floor = |ms| ReapFloor { at: Timestamp::from_wall_ms(ms), epoch: Epoch(1) };
    store.set_reap_floors(floors_ms.iter().map(|&(location, ms)| (location, floor(ms))).collect());
    let up_to_ms = floors_ms.iter().map(|(_, ms)| *ms).max().unwrap();
    let mut rows = 0;
    let mut next = Some(start);
    while let Some(cursor) = next {
        let progress = store.reap_due(KEYSPACE, up_to_ms, cursor).unwrap();
        rows += progress.rows;
        next = progress.next;
    }
    rows
}

fn entry_count(engine: &InstrumentedEngine) -> usize {
    let rows = engine.scan(due_index_location(LOCATION), None, 1 << 20).unwrap().rows;
    rows.iter().filter(|(_, value)| value.is_empty()).count()
}

#[test]
fn reaping_after_a_restart_reads_only_due_rows() {
    let (engine, store) = indexed_store();
    write(&store, LOCATION, 1000..5000, &value(1000, None));
    write(&store, LOCATION, 0..600, &tombstone(2000));

    // A flush right after the restart knows neither the floors nor the keyspace's mode.
    let store = Store::new(engine.clone()).unwrap();
    write(&store, LOCATION, 600..610, &value(3000, Some(9000)));
    engine.take_rows_scanned();
    let gets = engine.get_count();
    assert!(store.enable_due_index(KEYSPACE, PARTITIONS).unwrap());
    let reaped = [1999, 2500, 8999, 10_000, 20_000].map(|ms| reap(&store, &[(LOCATION, ms)]));
    assert_eq!(reaped, [0, 600, 0, 10, 0]);
    assert!(engine.take_rows_scanned() < 700 && engine.get_count() - gets < 700);
    assert_eq!(entry_count(&engine), 0);
}

#[test]
fn refreshed_ttl_adds_few_entries_while_the_floor_stalls() {
    let (engine, store) = indexed_store();
    for second in 1..=2000 {
        write(&store, LOCATION, 0..1, &value(second * 1000, Some(second * 1000 + 10_000)));
    }
    assert!(entry_count(&engine) < 100, "{}", entry_count(&engine));
    assert_eq!(reap(&store, &[(LOCATION, 2_000_000)]), 0);
    assert!(entry_count(&engine) <= 2);
    assert_eq!(reap(&store, &[(LOCATION, 2_300_000)]), 1);
    assert_eq!(entry_count(&engine), 0);
}

#[test]
fn backfill_resumes_after_a_restart_and_rebuilds_a_lost_section() {
    let (engine, store) = store_with_instrumented_engine();
    write(&store, LOCATION, 0..300, &tombstone(1000));
    write(&store, NEIGHBOR, 0..5, &tombstone(5000));
    assert_eq!(entry_count(&engine), 0, "the index is not enabled");
    assert!(!store.enable_due_index(KEYSPACE, PARTITIONS).unwrap());
    let backfill = |store: &Store| store.backfill_due_index(KEYSPACE, PARTITIONS).unwrap();
    assert!(backfill(&store).is_some());

    let store = Store::new(engine.clone()).unwrap();
    assert!(!store.is_due_index_complete(LOCATION).unwrap());
    assert_eq!(std::iter::from_fn(|| backfill(&store)).count(), 2);
    assert_eq!(reap(&store, &[(LOCATION, 2000), (NEIGHBOR, 2000)]), 300);

    engine.corrupt_row(KEYSPACE, due_index_location(LOCATION).1, &Key::new(&[0; 8]));
    let store = Store::new(engine.clone()).unwrap();
    assert!(!store.enable_due_index(KEYSPACE, PARTITIONS).unwrap());
    assert_eq!(std::iter::from_fn(|| backfill(&store)).count(), 1);
    assert_eq!(reap(&store, &[(NEIGHBOR, 6000)]), 5);

    store.drop_due_index_section(due_index_location(LOCATION)).unwrap();
    write(&store, LOCATION, 0..1, &tombstone(7000));
    assert_eq!(entry_count(&engine), 0);
}

#[test]
fn entries_wait_for_the_floor_of_their_partition_unless_it_is_dropped() {
    let (engine, store) = indexed_store();
    write(&store, LOCATION, 0..300, &tombstone(1000));
    write(&store, NEIGHBOR, 0..5, &tombstone(1000));
    assert_eq!(reap(&store, &[(LOCATION, 500), (NEIGHBOR, 2000)]), 5);
    assert_eq!(reap(&store, &[(NEIGHBOR, 2000)]), 0);
    assert_eq!(entry_count(&engine), 300);

    store.drop_partition(LOCATION, Moment(0));
    write(&store, NEIGHBOR, 0..1, &value(3000, None));
    assert_eq!(reap(&store, &[(NEIGHBOR, 2000)]), 0);
    assert_eq!(entry_count(&engine), 0);

    write(&store, NEIGHBOR, 0..1, &tombstone(4000));
    store.drop_keyspace(KEYSPACE, Moment(0));
    store.drop_early().unwrap();
    assert!(!store.enable_due_index(KEYSPACE, PARTITIONS).unwrap());
    assert_eq!(reap(&store, &[(NEIGHBOR, 9000)]), 0);
}

#[test]
fn deep_pass_keeps_only_the_entries_of_live_rows() {
    let (engine, store) = indexed_store();
    write(&store, LOCATION, 0..600, &value(1000, Some(1_000_000)));
    write(&store, LOCATION, 600..601, &value(1000, Some(u64::MAX)));
    // These expire in the same bucket as the first rows, but earlier.
    write(&store, LOCATION, 601..611, &value(1000, Some(990_000)));
    write(&store, LOCATION, 10..300, &value(2000, None));
    write(&store, LOCATION, 300..595, &tombstone(2000));
    write(&store, LOCATION, 595..600, &value(2000, Some(5_000_000)));
    let floors = [(LOCATION, 995_000)];
    assert_eq!(reap(&store, &floors), 295);
    assert_eq!(reap_from(&store, &floors, DueCursor::deep()), 10);
    assert_eq!(entry_count(&engine), 16);
    assert_eq!(reap(&store, &[(LOCATION, 9_000_000)]), 15);
}

#[test]
fn entry_below_the_visited_part_of_a_bucket_is_found() {
    let (engine, store) = indexed_store();
    write(&store, NEIGHBOR, 0..1, &tombstone(1000));
    assert_eq!(reap(&store, &[(LOCATION, 2000), (NEIGHBOR, 500)]), 0);
    write(&store, LOCATION, 0..1, &tombstone(1000));
    assert_eq!(reap(&store, &[(LOCATION, 2000), (NEIGHBOR, 2000)]), 2);
    assert_eq!(entry_count(&engine), 0);
}

#[test]
fn due_tombstone_is_kept_while_it_shadows_a_memtable_row() {
    let (_, store) = indexed_store();
    write(&store, LOCATION, 0..1, &tombstone(2000));
    publish(&store, LOCATION, 0..1, &value(1000, None));
    assert_eq!(reap(&store, &[(LOCATION, 3000)]), 0);
    store.flush_and_checkpoint().unwrap();
    assert_eq!(reap(&store, &[(LOCATION, 3000)]), 1);
    assert_eq!(store.read_including_reaped(LOCATION, &Key::new(&[0; 4])).unwrap(), None);
}
