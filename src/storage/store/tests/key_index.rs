//! Tests of listings that use the key index.

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::types::{Epoch, Expiry};

use super::*;
use crate::engine_dir::EngineDir;
use crate::{EngineKind, StorageOptions};

fn key(number: u32) -> Key {
    Key::from(format!("{number:06}"))
}

fn partitions(count: u16) -> Vec<PartitionId> {
    (0..count).map(PartitionId).collect()
}

/// Commits `record` for all `numbers`, which are spread over `partitions` partitions.
fn write(store: &Store, numbers: std::ops::Range<u32>, partitions: u16, record: &RowData) {
    let row = |number: u32| {
        let row = Row { keyspace: KEYSPACE, key: key(number), record: record.clone() };
        (PartitionId(number as u16 % partitions), row)
    };
    publish_rows(store, record.version.timestamp.0, &Vec::from_iter(numbers.map(row)));
}

fn flush(store: &Store) {
    store.freeze_memtable();
    flush_all(store);
}

fn first_rows(max_rows: u32) -> ListRange {
    ListRange { max_rows, max_bytes: 1 << 20, ..ListRange::default() }
}

fn first_keys(max_rows: u32) -> ListRange {
    ListRange { keys_only: true, ..first_rows(max_rows) }
}

fn list_all(
    store: &Store,
    partitions: &[PartitionId],
    mut range: ListRange,
) -> Vec<(Key, RowData)> {
    let mut rows = Vec::new();
    loop {
        let page = store.list(KEYSPACE, partitions, &range).unwrap();
        rows.extend(page.rows);
        let Some(reached) = page.reached else { return rows };
        range.keys = range.keys.after(&reached, range.direction);
    }
}

fn load_missed_partitions(store: &Store) {
    for location in store.take_unindexed_partitions() {
        while store.extend_key_index(location).unwrap() > 0 {}
    }
}

fn open_with_index_size(engine: &Arc<InstrumentedEngine>, index_bytes: u64) -> Store {
    let options = StorageOptions { engine_cache_bytes: 8 * index_bytes, ..Default::default() };
    Store::with_options(engine.clone(), &options).unwrap()
}

#[test]
fn keys_only_listing_reads_no_row() {
    let (engine, store) = store_with_instrumented_engine();
    write(&store, 0..2000, 256, &record(1, 1, Some(&"v".repeat(1000))));
    flush(&store);
    engine.take_rows_scanned();
    let page = store.list(KEYSPACE, &partitions(256), &first_keys(8192)).unwrap();
    assert_eq!((page.rows.len(), page.reached), (2000, None));
    assert_eq!(engine.take_rows_scanned(), 0);
}

#[test]
fn short_page_reads_only_the_partitions_that_have_its_rows() {
    let (engine, store) = store_with_instrumented_engine();
    write(&store, 0..5000, 256, &record(1, 1, Some("v")));
    flush(&store);
    for direction in [Direction::Forward, Direction::Reverse] {
        engine.take_rows_scanned();
        let range = ListRange { direction, ..first_rows(10) };
        let rows = store.list(KEYSPACE, &partitions(256), &range).unwrap().rows;
        let expected = direction.iterate(0..5000).take(10).map(key);
        assert!(rows.into_iter().map(|(key, _)| key).eq(expected));
        let scanned = engine.take_rows_scanned();
        assert!(scanned <= 20, "{scanned} rows were read");
    }
}

#[test]
fn index_is_loaded_after_a_listing_has_missed_it() {
    let (engine, store) = store_with_instrumented_engine();
    write(&store, 0..1000, 2, &record(1, 1, Some("v")));
    flush(&store);
    let store = Store::new(engine.clone()).unwrap();
    let count_reads = || {
        engine.take_rows_scanned();
        assert_eq!(list_all(&store, &partitions(2), first_keys(1000)).len(), 1000);
        engine.take_rows_scanned()
    };
    load_missed_partitions(&store);
    assert!(count_reads() >= 1000);
    load_missed_partitions(&store);
    assert_eq!(count_reads(), 0);
}

/// The limit is checked between batches, whose size only the on-disk engines bound.
#[test]
fn keys_only_page_outside_of_the_index_ends_after_16_mib_of_values() {
    for kind in [EngineKind::Sled, EngineKind::Lsm] {
        let dir = tempfile::tempdir().unwrap();
        let options = StorageOptions { engine: Some(kind), ..StorageOptions::default() };
        let engine = EngineDir::new(dir.path(), options).unwrap().open().unwrap();
        let store = Store::new(Arc::clone(&engine)).unwrap();
        write(&store, 0..160, 1, &record(1, 1, Some(&"v".repeat(128 << 10))));
        flush(&store);
        let store = Store::new(engine).unwrap();
        let page = store.list(KEYSPACE, &partitions(1), &first_keys(1000)).unwrap();
        assert!((128..150).contains(&page.rows.len()), "{kind:?}: {} rows", page.rows.len());
        assert_eq!(page.reached.as_ref(), page.rows.last().map(|(key, _)| key));
    }
}

#[test]
fn listed_keyspace_displaces_an_idle_one() {
    const OTHER: KeyspaceId = KeyspaceId(5);
    let (engine, store) = store_with_instrumented_engine();
    write(&store, 0..200, 1, &record(1, 1, Some("v")));
    flush(&store);
    let store = open_with_index_size(&engine, 64 << 10);
    store.list(OTHER, &partitions(1), &first_keys(1)).unwrap();
    let row = |number| Row { keyspace: OTHER, key: key(number), record: record(2, 1, Some("v")) };
    publish_rows(&store, 2, &Vec::from_iter((0..1000).map(|it| (PartitionId(0), row(it)))));
    flush(&store);
    assert!((60 << 10..=64 << 10).contains(&store.index.size_bytes()));
    let is_indexed = |_: &u32| {
        engine.take_rows_scanned();
        list_all(&store, &partitions(1), first_keys(1000));
        let scanned = engine.take_rows_scanned();
        load_missed_partitions(&store);
        scanned == 0
    };
    assert_eq!((0..100).find(is_indexed), Some(61));
    store.drop_keyspace(KEYSPACE, Moment(3));
    store.drop_early().unwrap();
    assert_eq!(store.index.size_bytes(), 0);
}

#[test]
fn first_key_of_a_queue_in_many_partitions_takes_a_few_rows() {
    let (engine, store) = store_with_instrumented_engine();
    write(&store, 0..4000, 256, &record(1, 1, Some("v")));
    write(&store, 0..2000, 256, &record(2, 1, None));
    flush(&store);
    for head in 2000..2100 {
        engine.take_rows_scanned();
        let reply =
            store.list_skipping_runs(KEYSPACE, &partitions(256), &first_rows(1), 0).unwrap();
        assert_eq!(reply.page.rows, [(key(head), record(1, 1, Some("v")))]);
        let scanned = engine.take_rows_scanned();
        assert!(head == 2000 || (reply.dead_rows == 1 && scanned <= 4), "{scanned} rows were read");
        write(&store, head..head + 1, 256, &record(head.into(), 1, None));
    }
}

#[test]
fn shard_listing_skips_tombstones_but_not_expired_values() {
    let (engine, store) = store_with_instrumented_engine();
    let expired = record(1, 0, Some("metadata and value")).with_expiry(Some(Expiry(5)));
    write(&store, 0..2000, 1, &record(1, 0, None).with_expiry(Some(Expiry(5))));
    write(&store, 2000..2001, 1, &expired);
    flush(&store);
    let list = |range| store.list_shard_values((KEYSPACE, PartitionId(0)), &range).unwrap().rows;
    let head = RowData { value: Some("metadata".into()), ..expired.clone() };
    assert_eq!(list(first_keys(1)), [(key(2000), head)]);
    engine.take_rows_scanned();
    assert_eq!(list(first_rows(1)), [(key(2000), expired)]);
    assert_eq!(engine.take_rows_scanned(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The index is small, so its coverage often ends within a partition.
    #[test]
    fn listing_agrees_with_a_scan_of_the_engine(
        index_bytes in 0..40_000_u64,
        steps in proptest::collection::vec(
            ((0..9_u8, 0..150_u32, 1..90_u32), (any::<(bool, bool)>(), 1..40_u32)),
            1..24,
        ),
    ) {
        let engine = Arc::new(InstrumentedEngine::new(MemoryEngine::open(MemoryDisk::new())));
        let mut store = open_with_index_size(&engine, index_bytes);
        for (at, ((kind, first, count), ((is_reverse, keys_only), limit))) in (1..).zip(steps) {
            let location = (KEYSPACE, PartitionId(first as u16 % 3));
            let value = record(at, 1, Some("a long value"));
            match kind {
                0 | 1 => write(&store, first..first + count, 3, &value),
                2 => {
                    let value = value.with_changed_expiry(Some(Expiry(99)), Timestamp(at));
                    write(&store, first..first + count, 3, &value);
                }
                3 => write(&store, first..first + count, 3, &record(at, 1, None)),
                4 => {
                    store.drop_partition(location, Moment(at));
                    publish_rows(&store, at, &[]);
                }
                5 => {
                    let floor = ReapFloor { at: Timestamp(at), epoch: Epoch(1) };
                    store.set_reap_floors(BTreeMap::from([(location, floor)]));
                    store.reap(location, None, 1000).unwrap();
                    store.set_reap_floors(BTreeMap::new());
                }
                6 => store = open_with_index_size(&engine, index_bytes),
                _ => load_missed_partitions(&store),
            }
            if count % 3 > 0 {
                flush(&store);
            }
            let keys = KeyRange { start: key(first / 2), end: (count % 2 == 0).then(|| key(160)) };
            let direction = if is_reverse { Direction::Reverse } else { Direction::Forward };
            let range = ListRange { keys, direction, keys_only, ..first_rows(limit) };
            let scan = |partition| store.scan((KEYSPACE, partition), None, usize::MAX).unwrap().rows;
            let scanned: BTreeMap<_, _> = partitions(3).into_iter().flat_map(scan).collect();
            let expected: Vec<_> = (direction.iterate(range.keys.select(&scanned)))
                .map(|(key, record)| (key.clone(), range.strip_value_if_keys_only(record.clone())))
                .collect();
            prop_assert_eq!(list_all(&store, &partitions(3), range), expected);
        }
    }
}
