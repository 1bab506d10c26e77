//! Tests of paginated list requests.

use coterie_core::listing::{Direction, KeyRange, Page};

use super::*;

const PARTITION: PartitionId = PartitionId(1);

fn prefix_range(prefix: &'static str, max_rows: u32) -> ListRange {
    let keys = KeyRange::with_prefix(prefix.as_bytes());
    ListRange { keys, max_rows, max_bytes: 1 << 20, ..ListRange::default() }
}

/// Lists `range` and formats the resulting page as its keys. If more rows follow, appends `|` and
/// the key after which the next page starts.
fn format_listed_page(store: &Store, range: &ListRange) -> String {
    let Page { rows, reached } = store.list(KEYSPACE, &[PARTITION], range).unwrap();
    let keys: Vec<String> = rows.iter().map(|(key, _)| key.to_string()).collect();
    let reached = reached.map(|key| format!(" | {key}"));
    keys.join(" ") + &reached.unwrap_or_default()
}

/// Returns a store with some rows in the engine and the rest in the memtable.
fn populated_store() -> (Arc<InstrumentedEngine>, Store) {
    let (engine, store) = store_with_instrumented_engine();
    let make_row = |key: &str, value| {
        let record = record(5, 1, value);
        (PARTITION, Row { keyspace: KEYSPACE, key: Key::from(key), record })
    };
    publish_rows(&store, 1, &["a", "b", "b/2", "c"].map(|key| make_row(key, Some("value"))));
    store.freeze_memtable();
    flush_all(&store);
    publish_rows(
        &store,
        2,
        &[make_row("b/1", Some("value")), make_row("b/3", None), make_row("bc", Some("value"))],
    );
    (engine, store)
}

#[test]
fn page_matches_prefix_and_reports_continuation_key() {
    let (_engine, store) = populated_store();
    let cases = [
        ("", None, 10, "a b b/1 b/2 b/3 bc c"),
        ("", None, 3, "a b b/1 | b/1"),
        ("", Some("b/1"), 3, "b/2 b/3 bc | bc"),
        ("", Some("bc"), 3, "c"),
        ("b", None, 10, "b b/1 b/2 b/3 bc"),
        ("b/", None, 10, "b/1 b/2 b/3"),
        ("b/", None, 2, "b/1 b/2 | b/2"),
        ("b/", Some("b/2"), 2, "b/3"),
        ("b/", Some("a"), 1, "b/1 | b/1"),
        ("d", None, 10, ""),
    ];
    for (prefix, after, max_rows, expected) in cases {
        let mut range = prefix_range(prefix, max_rows);
        range.keys = range.keys.intersection(&KeyRange::above(after.map(Key::from).as_ref()));
        assert_eq!(format_listed_page(&store, &range), expected, "{range:?}");
    }
}

#[test]
fn reverse_page_starts_at_the_end_of_the_range() {
    let (_engine, store) = populated_store();
    let cases = [("", 10, "c bc b/3 b/2 b/1 b a"), ("b", 3, "bc b/3 b/2 | b/2"), ("d", 1, "")];
    for (prefix, max_rows, expected) in cases {
        let range = ListRange { direction: Direction::Reverse, ..prefix_range(prefix, max_rows) };
        assert_eq!(format_listed_page(&store, &range), expected, "{range:?}");
    }
}

#[test]
fn listing_of_many_partitions_is_sorted_and_reads_few_extra_rows() {
    const ROWS: usize = 8000;
    let (engine, store) = store_with_instrumented_engine();
    let key = |number: usize| Key::from(format!("{number:05}"));
    let row = |number: usize| {
        let partition = PartitionId((crc32c::crc32c(key(number).as_bytes()) % 256) as u16);
        (partition, Row { keyspace: KEYSPACE, key: key(number), record: record(5, 1, Some("v")) })
    };
    publish_rows(&store, 1, &(0..ROWS).map(row).collect::<Vec<_>>());
    store.freeze_memtable();
    flush_all(&store);
    let partitions: Vec<PartitionId> = (0..256).map(PartitionId).collect();
    for direction in [Direction::Forward, Direction::Reverse] {
        engine.take_rows_scanned();
        let mut range = ListRange { direction, ..prefix_range("", 1000) };
        let mut listed = Vec::new();
        loop {
            let page = store.list(KEYSPACE, &partitions, &range).unwrap();
            listed.extend(page.rows.into_iter().map(|(key, _)| key));
            let Some(reached) = page.reached else { break };
            range.keys = range.keys.after(&reached, direction);
        }
        assert!(listed.into_iter().eq(direction.iterate(0..ROWS).map(key)));
        let scanned = engine.take_rows_scanned();
        assert!(scanned <= 2 * ROWS as u64, "{scanned} rows were read");
    }
}

#[test]
fn omitted_values_do_not_count_toward_page_byte_limit() {
    let (_engine, store) = populated_store();
    let small = ListRange { max_bytes: 8, ..prefix_range("", 10) };
    assert_eq!(format_listed_page(&store, &small), "a b | b");
    let keys_only = ListRange { keys_only: true, ..small };
    assert_eq!(format_listed_page(&store, &keys_only), "a b b/1 b/2 | b/2");
    let listed =
        store.list(KEYSPACE, &[PARTITION], &ListRange { keys_only: true, ..prefix_range("b/", 9) });
    let values: Vec<_> = listed.unwrap().rows.into_iter().map(|(_, record)| record.value).collect();
    assert_eq!(
        values,
        [Some(Bytes::new()), Some(Bytes::new()), None],
        "a tombstone must remain a tombstone"
    );
}

#[test]
fn page_of_large_rows_has_bounded_read_ahead() {
    let (engine, store) = store_with_instrumented_engine();
    let location = (KEYSPACE, PARTITION);
    let record = record(5, 1, Some(&"v".repeat(4096)));
    let row = |key: u32| {
        let key = Key::from(key.to_string());
        (PARTITION, Row { keyspace: KEYSPACE, key, record: record.clone() })
    };
    publish_rows(&store, 1, &(0..600).map(row).collect::<Vec<_>>());
    store.freeze_memtable();
    flush_all(&store);
    engine.take_rows_scanned();
    for rows in [1, 8, 64] {
        let max_bytes = rows * 4096;
        let max_read = u64::from(2 * rows + 4);
        let listed = store
            .list(KEYSPACE, &[PARTITION], &ListRange { max_bytes, ..prefix_range("", 2000) })
            .unwrap();
        assert_eq!(listed.rows.len(), rows as usize);
        assert!(engine.take_rows_scanned() <= max_read, "listing {rows} rows read too many");
        let scanned = store.scan(location, None, max_bytes as usize).unwrap();
        assert!(!scanned.rows.is_empty() && !scanned.done);
        assert!(engine.take_rows_scanned() <= max_read, "scanning {rows} rows read too many");
    }
}

#[test]
fn list_fails_on_corrupt_row() {
    let (engine, store) = populated_store();
    engine.corrupt_row(KEYSPACE, PARTITION, &Key::from("b/2"));
    let listed = store.list(KEYSPACE, &[PARTITION], &prefix_range("b", 10));
    assert!(matches!(listed, Err(StoreError::Corrupt { .. })), "{listed:?}");
    assert_eq!(
        format_listed_page(&store, &prefix_range("bc", 10)),
        "bc",
        "the corrupt row is outside this range"
    );
    assert_eq!(
        format_listed_page(
            &store,
            &ListRange { keys: KeyRange::above(Some(&Key::from("b/2"))), ..prefix_range("", 9) }
        ),
        "b/3 bc c"
    );
}
