//! Tests of the store through freezes, partial flushes, checkpoints and crashes.

mod corruption;
mod dropping;
mod due_index;
mod engines;
mod key_index;
mod list;
mod losses;
mod occupied;
mod probe;
mod runs;
mod versions;

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::listing::ListRange;
use coterie_core::message::ScanPage;
use coterie_core::types::{Incarnation, Timestamp, Version};
use coterie_core::version::lww::supersedes;
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use self::probe::InstrumentedEngine;
use super::*;
use crate::memory::{MemoryDisk, MemoryEngine};

const KEYSPACE: KeyspaceId = KeyspaceId(4);

impl Store {
    /// Returns the number of rows in the memtables, including tombstones.
    fn memtable_row_count(&self) -> usize {
        let tables = self.tables.read();
        let frozen = tables.frozen.as_ref().map_or(0, |frozen| frozen.totals().rows);
        frozen + tables.active.totals().rows
    }
}

fn record(timestamp: u64, incarnation: u64, value: Option<&str>) -> RowData {
    let version =
        Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) };
    RowData::new(version, value.map(|text| Bytes::copy_from_slice(text.as_bytes())))
}

fn row(key: &str, record: RowData) -> (PartitionId, Row) {
    (partition_of(key), Row { keyspace: KEYSPACE, key: Key::from(key), record })
}

fn partition_of(key: &str) -> PartitionId {
    PartitionId(u16::from(key.as_bytes().last().copied().unwrap_or(0)) % 3)
}

/// Makes `rows` visible in the store, as a commit at `lsn` would.
fn publish_rows(store: &Store, lsn: u64, rows: &[(PartitionId, Row)]) {
    store.publish_rows(Lsn(lsn), rows.iter().cloned(), Moment(lsn));
}

fn read_record(store: &Store, key: &str) -> Option<RowData> {
    store.read((KEYSPACE, partition_of(key)), &Key::from(key)).unwrap()
}

fn flush_all(store: &Store) {
    while !store.flush_batch(1000).unwrap().done {}
}

fn store_with_instrumented_engine() -> (Arc<InstrumentedEngine>, Store) {
    let engine = Arc::new(InstrumentedEngine::new(MemoryEngine::open(MemoryDisk::new())));
    let store = Store::new(engine.clone()).unwrap();
    store.create_keyspace(KEYSPACE).unwrap();
    (engine, store)
}

#[test]
fn increasing_timestamps_avoid_engine_reads() {
    let (engine, store) = store_with_instrumented_engine();
    let before = engine.get_count();
    for round in 1..5 {
        let rows: Vec<_> =
            (0..50).map(|n| row(&n.to_string(), record(round * 100 + n, 1, Some("v")))).collect();
        publish_rows(&store, round, &rows);
        assert!(store.freeze_memtable());
        publish_rows(&store, round, &rows[..1]);
        flush_all(&store);
        assert!(read_record(&store, "0").is_some());
        flush_all(&store);
    }
    let newest = row("new", record(1000, 1, None));
    publish_rows(&store, 9, &[newest]);
    read_record(&store, "new");
    // Expect one engine read per round, for the `read` of key "0". That row is inserted a second
    // time after the freeze, so the store cannot know from its timestamp that it is newer than the
    // engine's version. All other rows have increasing timestamps and need no engine read. The
    // second copy of "0" causes no engine read during a flush either, because the next round
    // overwrites it first.
    assert_eq!(engine.get_count() - before, 4);
}

#[test]
fn keys_above_all_flushed_ones_avoid_engine_reads_until_a_restart() {
    let (engine, store) = store_with_instrumented_engine();
    let long = |suffix| format!("{}{suffix}-", "m".repeat(100));
    for (lsn, key) in [(1, long(5)), (2, "b-".to_owned())] {
        publish_rows(&store, lsn, &[row(&key, record(lsn, 1, Some("v")))]);
        assert!(store.freeze_memtable());
        flush_all(&store);
    }
    let read = |store: &Store, key: &str| {
        let before = engine.get_count();
        (read_record(store, key).is_some(), engine.get_count() - before)
    };
    assert_eq!(read(&store, &long(5)), (true, 1));
    assert_eq!(read(&store, &long(6)), (false, 1));
    assert_eq!(read(&store, "c-"), (false, 1));
    assert_eq!(read(&store, "n-"), (false, 0));
    let reopened = Store::new(engine.clone()).unwrap();
    assert_eq!(read(&reopened, &long(5)), (true, 1));
    assert_eq!(read(&reopened, "n-"), (false, 1));
}

#[test]
fn late_rows_in_a_new_key_range_avoid_engine_reads() {
    let (engine, store) = store_with_instrumented_engine();
    let flush = |lsn, prefix: &str, timestamp| {
        let key = |number| format!("{prefix}{number:03}-");
        let rows = Vec::from_iter((0..100).map(|n| row(&key(n), record(timestamp, 1, Some("v")))));
        publish_rows(&store, lsn, &rows);
        assert!(store.freeze_memtable());
        let before = engine.get_count();
        flush_all(&store);
        engine.get_count() - before
    };
    flush(1, "a", 50);
    assert_eq!(flush(2, "b", 40), 0);
    assert_eq!(flush(3, "b", 30), 100);
    assert_eq!(read_record(&store, "b099-"), Some(record(40, 1, Some("v"))));
}

#[test]
fn nonblocking_read_returns_none_when_engine_may_block() {
    let (engine, store) = store_with_instrumented_engine();
    let read_nonblocking =
        |key: &str| store.read_nonblocking((KEYSPACE, partition_of(key)), &Key::from(key));
    let old = record(50, 1, Some("old"));
    let new = record(60, 1, Some("new"));
    publish_rows(&store, 1, &[row("k", old.clone())]);
    assert_eq!(read_nonblocking("k").unwrap(), Some(Some(old.clone())));
    store.freeze_memtable();
    flush_all(&store);
    let reads = engine.get_count();
    assert_eq!((read_nonblocking("k").unwrap(), read_nonblocking("e").unwrap()), (None, None));
    // These keys are in the partition of "k", and below it, so the engine could have them.
    publish_rows(&store, 2, &[row("h", record(40, 1, None)), row("b", new.clone())]);
    assert_eq!(read_nonblocking("h").unwrap(), None, "the engine may have a newer version");
    assert_eq!(read_nonblocking("b").unwrap(), Some(Some(new)));
    assert_eq!(engine.get_count(), reads, "none of these reads may reach the engine");
    store.checkpoint().unwrap();
    assert_eq!(
        (read_nonblocking("k").unwrap(), read_nonblocking("e").unwrap()),
        (Some(Some(old)), Some(None))
    );
}

#[test]
fn late_row_does_not_overwrite_newer_engine_row() {
    let (engine, store) = store_with_instrumented_engine();
    publish_rows(&store, 1, &[row("k", record(50, 1, Some("new")))]);
    store.freeze_memtable();
    flush_all(&store);
    publish_rows(&store, 2, &[row("k", record(40, 1, Some("old"))), row("l", record(41, 1, None))]);
    assert_eq!(read_record(&store, "k"), Some(record(50, 1, Some("new"))));
    store.freeze_memtable();
    flush_all(&store);
    assert_eq!(read_record(&store, "k"), Some(record(50, 1, Some("new"))));
    assert_eq!(read_record(&store, "l"), Some(record(41, 1, None)));
    assert_eq!(engine.applied_lsn(), Lsn(2));
}

#[test]
fn timestamp_watermark_survives_restart() {
    let disk = MemoryDisk::new();
    let store = Store::new(Arc::new(MemoryEngine::open(Arc::clone(&disk)))).unwrap();
    store.create_keyspace(KEYSPACE).unwrap();
    publish_rows(&store, 1, &[row("k", record(50, 1, Some("new")))]);
    store.freeze_memtable();
    flush_all(&store);
    assert_eq!(store.checkpoint().unwrap(), Lsn(1));
    let engine = Arc::new(MemoryEngine::open(disk));
    assert_eq!(flush::load_watermark(&*engine).unwrap(), Timestamp(50));
    let store = Store::new(engine).unwrap();
    publish_rows(&store, 2, &[row("k", record(40, 1, Some("old")))]);
    store.freeze_memtable();
    flush_all(&store);
    assert_eq!(read_record(&store, "k"), Some(record(50, 1, Some("new"))));
}

#[test]
fn missing_timestamp_watermark_is_computed_from_the_rows() {
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let key = Key::from("k");
    let value = Some(record_codec::encode(&key, &record(8, 1, Some("v"))));
    let row =
        crate::engine::RowChange { keyspace: KEYSPACE, partition: PartitionId(3), key, value };
    engine.create_keyspace(KEYSPACE).unwrap();
    engine.apply(&[row], Lsn(7)).unwrap();
    assert_eq!(flush::load_watermark(&*engine).unwrap(), Timestamp(8));
    flush::store_watermark(&*engine, Timestamp(9)).unwrap();
    assert_eq!(flush::load_watermark(&*engine).unwrap(), Timestamp(9));
    assert_eq!(engine.applied_lsn(), Lsn(7));
}

#[test]
fn applied_lsn_advances_only_after_last_flush_batch() {
    let (engine, store) = store_with_instrumented_engine();
    let rows: Vec<_> = (0..10).map(|n| row(&n.to_string(), record(n + 1, 1, None))).collect();
    publish_rows(&store, 10, &rows);
    assert!(store.freeze_memtable());
    publish_rows(&store, 11, &[row("later", record(99, 1, None))]);
    assert!(!store.freeze_memtable(), "a memtable is already frozen");
    for batch in 0..2 {
        assert_eq!(store.flush_batch(4).unwrap(), FlushProgress { rows: 4, done: false });
        assert_eq!((batch, engine.applied_lsn()), (batch, Lsn(0)));
    }
    assert_eq!(store.checkpoint().unwrap(), Lsn(0));
    assert!((1..store.unflushed_bytes()).contains(&store.flush_backlog_bytes()));
    assert_eq!(store.flush_batch(4).unwrap(), FlushProgress { rows: 2, done: true });
    assert_eq!(store.flush_backlog_bytes(), store.unflushed_bytes());
    assert_eq!(store.checkpoint().unwrap(), Lsn(10));
    assert_eq!(store.flush_batch(4).unwrap(), FlushProgress { rows: 0, done: true });
}

#[test]
fn batch_of_large_rows_ends_early_and_flush_resumes() {
    let (engine, store) = store_with_instrumented_engine();
    let value = "v".repeat(600 << 10);
    let rows: Vec<_> = (0..9).map(|n| row(&n.to_string(), record(1, 1, Some(&value)))).collect();
    publish_rows(&store, 10, &rows);
    assert!(store.freeze_memtable());
    let batches = [(); 5].map(|()| store.flush_batch(100).unwrap().rows);
    assert_eq!(
        (batches, engine.applied_lsn(), store.memtable_row_count()),
        ([2, 2, 2, 2, 1], Lsn(10), 0)
    );
    assert!((0..9).all(|n| read_record(&store, &n.to_string()).is_some()));
}

#[test]
fn wal_without_rows_can_be_checkpointed() {
    let (_, store) = store_with_instrumented_engine();
    assert!(!store.freeze_memtable(), "nothing was published");
    publish_rows(&store, 5, &[]);
    assert!(store.freeze_memtable());
    assert_eq!(store.flush_batch(10).unwrap(), FlushProgress { rows: 0, done: true });
    assert_eq!(store.checkpoint().unwrap(), Lsn(5));
    assert!(!store.freeze_memtable(), "nothing was published since the last freeze");
}

#[test]
fn failed_batch_is_flushed_again() {
    let (engine, store) = store_with_instrumented_engine();
    let rows: Vec<_> = (0..10).map(|n| row(&n.to_string(), record(n + 1, 1, None))).collect();
    publish_rows(&store, 10, &rows);
    store.freeze_memtable();
    store.flush_batch(4).unwrap();
    engine.set_writes_failing(true);
    assert!(matches!(store.flush_batch(4), Err(StoreError::Engine(EngineError::Failed { .. }))));
    assert_eq!(engine.applied_lsn(), Lsn(0));
    engine.set_writes_failing(false);
    flush_all(&store);
    assert_eq!((store.memtable_row_count(), engine.applied_lsn()), (0, Lsn(10)));
    assert!(rows.iter().all(|(_, row)| read_record(&store, &row.key.to_string()).is_some()));
}

#[test]
fn reported_sizes_track_active_and_frozen_memtables() {
    let (_, store) = store_with_instrumented_engine();
    assert_eq!((store.memtable_row_count(), store.oldest_write_at()), (0, None));
    let [a, b] = ["a", "b"].map(|key| row(key, record(1, 1, Some("value"))));
    let cost = a.1.cost_bytes();
    publish_rows(&store, 3, &[a]);
    store.freeze_memtable();
    publish_rows(&store, 4, &[b]);
    assert_eq!(
        (store.active_memtable_bytes(), store.frozen_memtable_bytes(), store.memtable_row_count()),
        (cost, cost, 2)
    );
    assert_eq!(store.oldest_write_at(), Some(Moment(3)));
    flush_all(&store);
    assert_eq!(
        (store.active_memtable_bytes(), store.frozen_memtable_bytes(), store.memtable_row_count()),
        (cost, 0, 1)
    );
    assert_eq!(store.oldest_write_at(), Some(Moment(4)));
}

#[test]
fn corrupt_row_is_reported_skipped_counted_and_overwritten() {
    let (engine, store) = store_with_instrumented_engine();
    let rows = ["a3", "b3", "c3"].map(|key| row(key, record(5, 1, Some("value"))));
    publish_rows(&store, 1, &rows);
    store.freeze_memtable();
    flush_all(&store);
    engine.corrupt_row(KEYSPACE, partition_of("b3"), &Key::from("b3"));
    let outcome = store.read((KEYSPACE, partition_of("b3")), &Key::from("b3"));
    assert!(matches!(outcome, Err(StoreError::Corrupt { .. })), "{outcome:?}");
    assert_eq!(store.corrupt_read_count(), 1);
    let page = store.scan((KEYSPACE, partition_of("b3")), None, 1000).unwrap();
    let keys: Vec<_> = page.rows.iter().map(|(key, _)| key.to_string()).collect();
    assert_eq!((keys, page.done), (vec!["a3".to_owned(), "c3".to_owned()], true));
    assert_eq!(page.corrupt_keys, [Key::from("b3")]);
    let first = store.scan((KEYSPACE, partition_of("b3")), None, 1).unwrap();
    assert_eq!(
        (first.rows.len(), first.corrupt_keys.len()),
        (1, 0),
        "the corrupt row is beyond this page"
    );
    let second = store.scan((KEYSPACE, partition_of("b3")), Some(&Key::from("a3")), 1).unwrap();
    assert_eq!((second.rows.len(), second.corrupt_keys), (1, vec![Key::from("b3")]));
    publish_rows(&store, 2, &[row("b3", record(4, 1, Some("repaired")))]);
    store.freeze_memtable();
    flush_all(&store);
    assert_eq!(read_record(&store, "b3"), Some(record(4, 1, Some("repaired"))));
}

#[test]
fn monotonic_read_falls_back_to_memtable_on_corruption() {
    let (engine, store) = store_with_instrumented_engine();
    let old = record(5, 1, Some("value"));
    let same = record(5, 1, Some("value"));
    publish_rows(&store, 1, &[row("a3", old.clone()), row("b3", old)]);
    store.freeze_memtable();
    flush_all(&store);
    let key = Key::from("b3");
    let partition = partition_of("b3");
    engine.corrupt_row(KEYSPACE, partition, &key);
    let full_range = ListRange { max_rows: 10, max_bytes: 1000, ..ListRange::default() };
    let read = || store.read_monotonic((KEYSPACE, partition), &key).is_ok();
    let listed = || store.list_monotonic((KEYSPACE, partition), &full_range).is_ok();
    let missed = || {
        store
            .scan((KEYSPACE, partition), None, 1000)
            .unwrap()
            .first_corrupt_key_without_row()
            .cloned()
    };
    assert_eq!((read(), listed(), missed()), (false, false, Some(key.clone())));
    publish_rows(&store, 2, &[row("b3", same.clone())]);
    assert_eq!((read(), listed(), missed()), (true, true, None));
    assert_eq!(store.read_monotonic((KEYSPACE, partition), &key).unwrap(), Some(same));
    assert!(
        store.read((KEYSPACE, partition), &key).is_err(),
        "a regular read must fail because the memtable row may be older"
    );
    assert!(store.list(KEYSPACE, &[partition], &full_range).is_err());
}

#[test]
fn rows_published_together_stay_in_one_memtable_during_concurrent_freeze() {
    const LSNS: u64 = 3000;
    let (engine, store) = store_with_instrumented_engine();
    let keys = |lsn: u64| [0, 1].map(|half| format!("{lsn}-{half}"));
    std::thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            for lsn in 1..=LSNS {
                let rows = keys(lsn).map(|key| row(&key, record(lsn, 1, None)));
                publish_rows(&store, lsn, &rows);
                assert!(
                    read_record(&store, &keys(lsn)[1]).is_some(),
                    "a published row must be visible on return"
                );
            }
        });
        let mut checked = 0;
        while !publisher.is_finished() || store.memtable_row_count() > 0 {
            store.freeze_memtable();
            store.flush_batch(7).unwrap();
            let applied = engine.applied_lsn().0;
            for key in (checked + 1..=applied).flat_map(keys) {
                let stored = engine.get((KEYSPACE, partition_of(&key)), &Key::from(key.as_str()));
                assert!(stored.unwrap().is_some(), "LSN {applied} is applied but {key} is not");
            }
            checked = applied;
        }
        assert_eq!(checked, LSNS);
    });
}

#[test]
fn memtable_freeze_waits_for_rows_being_published() {
    let (_, store) = store_with_instrumented_engine();
    publish_rows(&store, 1, &[row("a", record(1, 1, None))]);
    let rows = ["b", "c"].map(|key| row(key, record(2, 1, None)));
    std::thread::scope(|scope| {
        let store = &store;
        let (flushed, flush_done) = std::sync::mpsc::channel::<()>();
        let pause = std::cell::Cell::new(Some((flushed, flush_done)));
        let interrupted = rows.iter().enumerate().map(|(index, (partition, row))| {
            if index == 1
                && let Some((flushed, flush_done)) = pause.take()
            {
                scope.spawn(move || {
                    store.freeze_memtable();
                    flush_all(store);
                    let _ = flushed.send(());
                });
                // Pause in the middle of the `publish_rows` call. If `freeze_memtable` wrongly did
                // not wait for that call to return, the freeze would complete during this pause.
                let early = flush_done.recv_timeout(std::time::Duration::from_millis(100));
                assert!(early.is_err(), "the memtable was frozen in the middle of a publish");
            }
            (*partition, row)
        });
        store.publish_rows(Lsn(2), interrupted, Moment(2));
    });
    assert!(["a", "b", "c"].iter().all(|key| read_record(&store, key).is_some()));
    assert_eq!(store.checkpoint().unwrap(), Lsn(2));
}

/// An operation in the property test.
#[derive(Clone, Debug)]
enum StoreOperation {
    Publish(Vec<RowSpec>),
    Freeze,
    Flush(usize),
    Checkpoint,
    Crash,
    Scan(usize),
}

/// The description of a row to insert in the property test. Its timestamp is given as a lag behind
/// the test clock, so the row may be older than, equal to or newer than the stored version.
#[derive(Clone, Debug)]
struct RowSpec {
    key: u8,
    lag: u64,
    incarnation: u64,
    value: Option<u8>,
}

fn any_row_spec() -> impl Strategy<Value = RowSpec> {
    (0..12u8, 0..8u64, 1..3u64, proptest::option::of(0..3u8))
        .prop_map(|(key, lag, incarnation, value)| RowSpec { key, lag, incarnation, value })
}

fn any_store_operation() -> impl Strategy<Value = StoreOperation> {
    prop_oneof![
        6 => proptest::collection::vec(any_row_spec(), 0..5).prop_map(StoreOperation::Publish),
        2 => Just(StoreOperation::Freeze),
        4 => (1..4usize).prop_map(StoreOperation::Flush),
        1 => Just(StoreOperation::Checkpoint),
        1 => Just(StoreOperation::Crash),
        2 => prop_oneof![Just(0), Just(70), 1..2000usize].prop_map(StoreOperation::Scan),
    ]
}

/// The state of the property test: a store with its disk, the WAL to replay after a crash, and the
/// contents that the store is expected to have.
struct StoreModel {
    disk: Arc<MemoryDisk>,
    engine: Arc<MemoryEngine>,
    store: Store,
    log: Vec<(Lsn, Vec<(PartitionId, Row)>)>,
    expected: BTreeMap<Key, RowData>,
    clock: u64,
    lsn: u64,
}

impl StoreModel {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let (engine, store) = Self::open(&disk);
        let log = Vec::new();
        let expected = BTreeMap::new();
        StoreModel { disk, engine, store, log, expected, clock: 10, lsn: 0 }
    }

    fn open(disk: &Arc<MemoryDisk>) -> (Arc<MemoryEngine>, Store) {
        let engine = Arc::new(MemoryEngine::open(Arc::clone(disk)));
        let store = Store::new(engine.clone()).unwrap();
        store.create_keyspace(KEYSPACE).unwrap();
        (engine, store)
    }

    fn apply(&mut self, step: StoreOperation) -> TestCaseResult {
        match step {
            StoreOperation::Publish(row_specs) => self.publish(&row_specs),
            StoreOperation::Freeze => drop(self.store.freeze_memtable()),
            StoreOperation::Flush(max_rows) => drop(self.store.flush_batch(max_rows).unwrap()),
            StoreOperation::Checkpoint => {
                let covered = self.store.checkpoint().unwrap();
                self.log.retain(|(lsn, _)| *lsn > covered);
            }
            StoreOperation::Crash => {
                (self.engine, self.store) = Self::open(&self.disk);
                for (lsn, rows) in &self.log {
                    self.store.publish_rows(*lsn, rows.iter().cloned(), Moment(lsn.0));
                }
            }
            StoreOperation::Scan(max_page_bytes) => self.check_scans_match_model(max_page_bytes)?,
        }
        self.check_reads_match_model()
    }

    fn publish(&mut self, row_specs: &[RowSpec]) {
        self.clock += 1;
        self.lsn += 1;
        let row_of = |spec: &RowSpec| {
            let value = spec.value.map(|digit| digit.to_string());
            let timestamp = self.clock + 2 - spec.lag;
            row(&spec.key.to_string(), record(timestamp, spec.incarnation, value.as_deref()))
        };
        let rows: Vec<_> = row_specs.iter().map(row_of).collect();
        for (_, row) in &rows {
            let stored = self.expected.entry(row.key.clone()).or_insert_with(|| row.record.clone());
            if supersedes(&row.record, stored) {
                *stored = row.record.clone();
            }
        }
        publish_rows(&self.store, self.lsn, &rows);
        self.log.push((Lsn(self.lsn), rows));
    }

    fn check_reads_match_model(&self) -> TestCaseResult {
        for key in (0..12u8).map(|key| key.to_string()) {
            let stored = read_record(&self.store, &key);
            prop_assert_eq!(stored.as_ref(), self.expected.get(&Key::from(&*key)));
        }
        let applied = self.engine.applied_lsn();
        for (_, rows) in self.log.iter().filter(|(lsn, _)| *lsn <= applied) {
            for (partition, row) in rows {
                let stored = self.store.read_from_engine((KEYSPACE, *partition), &row.key).unwrap();
                let is_in_engine = stored.is_some_and(|stored| !supersedes(&row.record, &stored));
                prop_assert!(is_in_engine, "{:?} is applied, but {:?} is not", applied, row);
            }
        }
        Ok(())
    }

    fn check_scans_match_model(&self, max_page_bytes: usize) -> TestCaseResult {
        for partition in (0..3).map(PartitionId) {
            let mut rows: Vec<(Key, RowData)> = Vec::new();
            loop {
                let after = rows.last().map(|(key, _)| key.clone());
                let page = self.store.scan((KEYSPACE, partition), after.as_ref(), max_page_bytes);
                let page = page.unwrap();
                prop_assert!(!page.rows.is_empty() || page.done, "the scan made no progress");
                prop_assert!(
                    page_bytes_without_last_row(&page) < max_page_bytes.max(1),
                    "the page is too large"
                );
                rows.extend(page.rows);
                if page.done {
                    break;
                }
            }
            let expected: Vec<_> = self
                .expected
                .clone()
                .into_iter()
                .filter(|(key, _)| partition_of_key(key) == partition)
                .collect();
            prop_assert_eq!(rows, expected);
        }
        Ok(())
    }
}

fn partition_of_key(key: &Key) -> PartitionId {
    partition_of(&key.to_string())
}

fn page_bytes_without_last_row(page: &ScanPage) -> usize {
    let rest = &page.rows[..page.rows.len().saturating_sub(1)];
    let row = |(key, record): &(Key, RowData)| {
        Row { keyspace: KEYSPACE, key: key.clone(), record: record.clone() }.cost_bytes()
    };
    rest.iter().map(row).sum()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn store_matches_model(steps in proptest::collection::vec(any_store_operation(), 1..80)) {
        let mut model = StoreModel::new();
        for step in steps {
            model.apply(step)?;
        }
        model.check_scans_match_model(100)?;
    }
}
