//! Tests of listings that skip runs of dead rows.

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::listing::{Direction, KeyRange, ReplicaPage};
use coterie_core::types::{Epoch, Expiry};

use super::*;

const PARTITION: PartitionId = PartitionId(0);

fn key(number: u32) -> Key {
    Key::from(format!("{number:06}"))
}

/// Commits `record` for all `numbers`.
fn write(store: &Store, numbers: std::ops::Range<u32>, record: &RowData) {
    let row = |number| Row { keyspace: KEYSPACE, key: key(number), record: record.clone() };
    let rows: Vec<_> = numbers.map(|number| (PARTITION, row(number))).collect();
    publish_rows(store, record.version.timestamp.0, &rows);
}

fn flush(store: &Store) {
    store.freeze_memtable();
    flush_all(store);
}

fn range(keys: KeyRange, direction: Direction, max_rows: u32) -> ListRange {
    ListRange { keys, direction, max_rows, max_bytes: 1 << 20, keys_only: false }
}

fn first_page(store: &Store, direction: Direction, now_ms: u64) -> ReplicaPage {
    let range = range(KeyRange::default(), direction, 1);
    store.list_skipping_runs(KEYSPACE, &[PARTITION], &range, now_ms).unwrap()
}

/// Lists all pages of `range`, and returns their rows and their runs.
fn list_all(store: &Store, mut range: ListRange, now_ms: u64) -> ReplicaPage {
    let mut all = ReplicaPage::from(coterie_core::listing::Page::default());
    loop {
        let reply = store.list_skipping_runs(KEYSPACE, &[PARTITION], &range, now_ms).unwrap();
        assert!(reply.dead_rows <= 4096);
        assert!(reply.runs.iter().all(|run| !run.keys.is_empty()));
        all.page.rows.extend(reply.page.rows);
        all.runs.extend(reply.runs);
        let Some(reached) = reply.page.reached else { return all };
        range.keys = range.keys.after(&reached, range.direction);
    }
}

#[test]
fn first_key_after_100_000_deletes_takes_a_few_rows() {
    let (engine, store) = store_with_instrumented_engine();
    write(&store, 0..100_000, &record(1, 1, None));
    write(&store, 100_000..100_010, &record(2, 1, Some("v")));
    flush(&store);
    let spans = store.take_tombstone_spans();
    assert_eq!(spans.len(), 1);
    assert!(store.take_tombstone_spans().is_empty());
    for (_, keys) in spans {
        list_all(&store, range(keys, Direction::Forward, 1000), 0);
    }
    engine.take_rows_scanned();
    let reply = first_page(&store, Direction::Forward, 0);
    assert_eq!(reply.page.rows, [(key(100_000), record(2, 1, Some("v")))]);
    assert_eq!((reply.runs.len(), reply.dead_rows), (1, 1));
    let scanned = engine.take_rows_scanned();
    assert!(scanned <= 3, "{scanned} rows were read");
}

#[test]
fn pages_of_several_partitions_are_bounded_and_omit_no_live_row() {
    let partitions = [PartitionId(0), PartitionId(1)];
    for direction in [Direction::Forward, Direction::Reverse] {
        let (_engine, store) = store_with_instrumented_engine();
        let live = [9001, 9002];
        let row = |number: u32| {
            let record = record(1, 1, live.contains(&number).then_some("v"));
            (partitions[number as usize % 2], Row { keyspace: KEYSPACE, key: key(number), record })
        };
        publish_rows(&store, 1, &(0..18_000).map(row).collect::<Vec<_>>());
        let mut unread = Some(KeyRange::default());
        let mut listed = Vec::new();
        while let Some(keys) = unread {
            let range = range(keys, direction, 10);
            let reply = store.list_skipping_runs(KEYSPACE, &partitions, &range, 0).unwrap();
            assert!(reply.dead_rows <= 4096 + 2 * 32);
            let values = reply.page.rows.into_iter().filter(|(_, record)| record.value.is_some());
            listed.extend(values.map(|(key, _)| key));
            unread = reply.page.reached.map(|reached| range.keys.after(&reached, direction));
        }
        assert_eq!(listed, direction.iterate(live.into_iter()).map(key).collect::<Vec<_>>());
    }
}

#[test]
fn only_32_or_more_dead_rows_form_a_run() {
    for (tombstones, rows, runs) in [(31, 31, 0), (32, 0, 1)] {
        let (_engine, store) = store_with_instrumented_engine();
        write(&store, 0..tombstones, &record(1, 1, None));
        let all = list_all(&store, range(KeyRange::default(), Direction::Forward, 100), 0);
        assert_eq!((all.page.rows.len(), all.runs.len()), (rows, runs));
    }
}

#[test]
fn reaped_rows_count_toward_the_limit_of_a_page() {
    let (_engine, store) = store_with_instrumented_engine();
    write(&store, 0..5000, &record(1, 1, None));
    let floor = ReapFloor { at: Timestamp(1), epoch: Epoch(1) };
    store.set_reap_floors(BTreeMap::from([((KEYSPACE, PARTITION), floor)]));
    let page = first_page(&store, Direction::Forward, 0).page;
    assert_eq!((page.rows.len(), page.reached), (0, Some(key(4095))));
}

#[test]
fn run_is_not_used_before_its_rows_expire() {
    let (_engine, store) = store_with_instrumented_engine();
    write(&store, 0..1, &record(1, 1, None));
    write(&store, 1..50, &record(2, 1, Some("v")).with_expiry(Some(Expiry(100))));
    let count_rows = |now_ms| {
        list_all(&store, range(KeyRange::default(), Direction::Forward, 9), now_ms).page.rows.len()
    };
    assert_eq!([100, 99].map(count_rows), [0, 50]);
}

#[test]
fn page_of_requested_keys_stops_at_its_size_limit() {
    let (_engine, store) = store_with_instrumented_engine();
    write(&store, 1..4, &record(1, 1, None));
    let keys = [0, 1, 2, 3].map(|number| (PARTITION, key(number)));
    let range = ListRange { max_bytes: 12, ..ListRange::default() };
    let page = store.list_keys(KEYSPACE, &keys, &range).unwrap();
    assert_eq!((page.rows.len(), page.reached), (2, Some(key(2))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A listing with runs omits only dead rows, and only inside of the runs that it reports.
    #[test]
    fn listing_with_runs_agrees_with_listing_of_all_rows(
        steps in proptest::collection::vec(
            ((0..200_u32, 1..90_u32, 0..4_u8), (0..150_u32, any::<bool>(), 1..40_u32, 0..20_u64)),
            1..16,
        ),
    ) {
        let (_engine, store) = store_with_instrumented_engine();
        for (at, ((first, count, kind), (start, is_reverse, limit, now_ms))) in (1..).zip(steps) {
            let value = record(at, 1, Some("v"));
            match kind {
                0 => write(&store, first..first + 1, &value),
                1 => write(&store, first..first + count, &value.with_expiry(Some(Expiry(at)))),
                _ => write(&store, first..first + count, &record(at, 1, None)),
            }
            if at % 3 == 0 {
                flush(&store);
            }
            let keys = KeyRange { start: key(start), end: (start % 2 == 0).then(|| key(220)) };
            let direction = if is_reverse { Direction::Reverse } else { Direction::Forward };
            let listed = list_all(&store, range(keys.clone(), direction, limit), now_ms);
            let mut expected =
                store.list(KEYSPACE, &[PARTITION], &range(keys, direction, 1000)).unwrap().rows;
            expected.retain(|row| {
                let is_in_run = listed.runs.iter().any(|run| run.keys.contains(&row.0));
                !(is_in_run && row.1.is_dead(now_ms)) || listed.page.rows.contains(row)
            });
            prop_assert_eq!(listed.page.rows, expected);
        }
    }
}
