//! Tests of the pages of versions that anti-entropy compares.

use coterie_core::listing::{Direction, KeyRange};
use coterie_core::message::VersionPage;

use super::*;

/// All keys of these tests end with `3`, which puts them in one partition.
fn location() -> KeyspacePartition {
    (KEYSPACE, partition_of("3"))
}

fn scan(store: &Store, keys: KeyRange) -> VersionPage {
    store.scan_versions(location(), keys, ReapFloor::default()).unwrap().0
}

fn keys_of(page: &VersionPage) -> Vec<String> {
    page.rows.iter().map(|(key, _)| key.to_string()).collect()
}

#[test]
fn page_has_the_newest_version_of_each_key_in_the_range() {
    let (_, store) = store_with_instrumented_engine();
    let old = record(5, 1, Some("old"));
    let tombstone = record(6, 1, None);
    publish_rows(&store, 1, &["a3", "b3", "c3", "d3"].map(|key| row(key, old.clone())));
    store.freeze_memtable();
    flush_all(&store);
    publish_rows(&store, 2, &[row("b3", tombstone.clone()), row("c3", record(4, 1, None))]);

    let after = Key::from("a3");
    let through = Key::from("c3");
    let page = scan(&store, KeyRange::above(Some(&after)).through(&through, Direction::Forward));
    let expected = [(Key::from("b3"), tombstone.row_version()), (through, old.row_version())];
    assert_eq!(page.rows, expected);
    assert_eq!(page.reached, None);
}

#[test]
fn page_omits_reaped_and_corrupt_rows() {
    let (engine, store) = store_with_instrumented_engine();
    let rows = [
        row("corrupt3", record(4, 1, Some("value"))),
        row("old3", record(4, 1, Some("value"))),
        row("reaped3", record(5, 1, None)),
        row("tombstone3", record(6, 1, None)),
    ];
    publish_rows(&store, 1, &rows);
    store.freeze_memtable();
    flush_all(&store);
    engine.corrupt_row(KEYSPACE, location().1, &Key::from("corrupt3"));

    let floor = ReapFloor { at: Timestamp(5), ..ReapFloor::default() };
    let (page, _) = store.scan_versions(location(), KeyRange::above(None), floor).unwrap();
    assert_eq!(keys_of(&page), ["old3", "tombstone3"]);
    assert_eq!(store.loss_count(), 1);
}

#[test]
fn full_page_ends_early_only_if_a_row_follows() {
    for (page_rows, value_bytes) in [(1024, 1), (2, 512 << 10)] {
        let (_, store) = store_with_instrumented_engine();
        let value = "x".repeat(value_bytes);
        let numbered = |number: usize| row(&format!("{number:04}-3"), record(5, 1, Some(&value)));
        publish_rows(&store, 1, &Vec::from_iter((0..page_rows).map(numbered)));
        let whole = scan(&store, KeyRange::above(None));
        assert_eq!(whole.rows.len(), page_rows);
        assert_eq!(whole.reached, None);

        publish_rows(&store, 2, &[numbered(page_rows)]);
        let first = scan(&store, KeyRange::above(None));
        assert_eq!(first.rows, whole.rows);
        assert_eq!(first.reached.as_ref(), first.rows.last().map(|(key, _)| key));
        let second = scan(&store, KeyRange::above(first.reached.as_ref()));
        assert_eq!(keys_of(&second), [format!("{page_rows:04}-3")]);
        assert_eq!(second.reached, None);
    }
}
