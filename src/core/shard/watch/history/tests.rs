use bytes::Bytes;

use super::*;
use crate::shard::stored::StoredValue;
use crate::shard::watch::KeySelection;
use crate::types::{Key, RowData};

const GROUP: GroupId = GroupId::for_test(3);
const OTHER_GROUP: GroupId = GroupId::for_test(4);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const LIMITS: HistoryLimits = HistoryLimits { max_events: 4, max_bytes: 10_000 };

fn row_in_keyspace(keyspace: KeyspaceId, key: &str, revision: u64, value: Option<&str>) -> Row {
    let created = Revision(revision);
    let modified = Revision(revision);
    let value = value.map(|text| Bytes::copy_from_slice(text.as_bytes()));
    let record = StoredValue { created, modified, value, ..StoredValue::default() }.to_record();
    Row { keyspace, key: Key::from(key), record }
}

fn row_at_revision(key: &str, revision: u64, value: Option<&str>) -> Row {
    row_in_keyspace(KEYSPACE, key, revision, value)
}

fn new_history(limits: HistoryLimits) -> WatchHistory {
    let mut history = WatchHistory::new(limits);
    history.track_group(GROUP, LogIndex(10), || LogIndex(10));
    history
}

fn prefix_watch_target(prefix: &'static str) -> WatchTarget {
    let selection = KeySelection::Prefix(Bytes::from_static(prefix.as_bytes()));
    WatchTarget { keyspace: KEYSPACE, selection }
}

fn watch_entry_at(index: u64, events: &[(&str, Option<&str>)]) -> WatchEntry {
    let event = |(key, value): &(&str, Option<&str>)| WatchEvent {
        key: Key::from(*key),
        value: value.map(|text| Bytes::copy_from_slice(text.as_bytes())),
        is_expired: false,
        is_collection: false,
    };
    let events = events.iter().map(event).collect();
    WatchEntry { index: LogIndex(index), revision: Revision(index * 100), events }
}

fn page_with_changes(entries: Vec<WatchEntry>, through: u64) -> Option<WatchPage> {
    Some(WatchPage::Changed { entries, through: LogIndex(through) })
}

fn history_unavailable_page(oldest: u64) -> Option<WatchPage> {
    Some(WatchPage::Gone { oldest: LogIndex(oldest) })
}

#[test]
fn page_has_matching_events_and_next_position() {
    let mut history = new_history(LIMITS);
    history.record_applied_entry(GROUP, LogIndex(11), &[row_at_revision("a1", 1100, Some("x"))]);
    history.record_applied_entry(GROUP, LogIndex(12), &[row_at_revision("b1", 1200, Some("y"))]);
    let pair = [row_at_revision("a1", 1400, None), row_at_revision("a2", 1400, Some("z"))];
    history.record_applied_entry(GROUP, LogIndex(14), &pair);
    history.advance_applied_index(GROUP, LogIndex(15));
    let page = |after, prefix| {
        history.changes_after(GROUP, LogIndex(after), &prefix_watch_target(prefix), 1000)
    };
    let put = watch_entry_at(11, &[("a1", Some("x"))]);
    let both = watch_entry_at(14, &[("a1", None), ("a2", Some("z"))]);
    assert_eq!(page(10, "a"), page_with_changes(vec![put, both.clone()], 15));
    assert_eq!(page(11, "a"), page_with_changes(vec![both.clone()], 15));
    assert_eq!(page(13, "a"), page_with_changes(vec![both], 15));
    assert_eq!(
        page(10, "a2"),
        page_with_changes(vec![watch_entry_at(14, &[("a2", Some("z"))])], 15)
    );
    assert_eq!(page(14, "a"), page_with_changes(vec![], 15));
    assert_eq!(page(10, "c"), page_with_changes(vec![], 15));
    assert_eq!(page(20, "a"), page_with_changes(vec![], 20), "the watch is ahead of this replica");
    assert_eq!(page(9, "a"), history_unavailable_page(10));
    assert_eq!(
        history.changes_after(OTHER_GROUP, LogIndex(10), &prefix_watch_target("a"), 1000),
        None
    );
    let other_keyspace = WatchTarget { keyspace: KeyspaceId(2), ..prefix_watch_target("") };
    assert_eq!(
        history.changes_after(GROUP, LogIndex(10), &other_keyspace, 1000),
        page_with_changes(vec![], 15)
    );
}

#[test]
fn page_respects_size_limit_without_splitting_entries() {
    let mut history = new_history(LIMITS);
    for index in 11..=13 {
        let rows = [
            row_at_revision("a", index * 100, Some("x")),
            row_at_revision("b", index * 100, Some("y")),
        ];
        history.record_applied_entry(
            GROUP,
            LogIndex(index),
            &rows[..if index == 12 { 1 } else { 2 }],
        );
    }
    // The three entries have five events in total and the limit is four, so entry 11 has been
    // evicted.
    let page = |after, max_bytes| {
        history.changes_after(GROUP, LogIndex(after), &prefix_watch_target(""), max_bytes)
    };
    assert_eq!(page(10, 1), history_unavailable_page(11));
    assert_eq!(page(11, 1), page_with_changes(vec![watch_entry_at(12, &[("a", Some("x"))])], 12));
    let last = watch_entry_at(13, &[("a", Some("x")), ("b", Some("y"))]);
    assert_eq!(page(12, 1), page_with_changes(vec![last.clone()], 13));
    assert_eq!(
        page(11, 100),
        page_with_changes(vec![watch_entry_at(12, &[("a", Some("x"))]), last], 13)
    );
}

#[test]
fn oldest_entry_is_evicted_across_groups() {
    let mut history = new_history(LIMITS);
    history.track_group(OTHER_GROUP, LogIndex(0), || LogIndex(0));
    history.record_applied_entry(GROUP, LogIndex(11), &[row_at_revision("a", 1100, Some("x"))]);
    history.record_applied_entry(OTHER_GROUP, LogIndex(1), &[row_at_revision("o", 100, Some("x"))]);
    for index in 12..=14 {
        history.record_applied_entry(
            GROUP,
            LogIndex(index),
            &[row_at_revision("a", index * 100, Some("x"))],
        );
    }
    assert_eq!(history.event_count(), 4);
    assert_eq!(
        history.changes_after(GROUP, LogIndex(10), &prefix_watch_target("a"), 1000),
        history_unavailable_page(11)
    );
    let retained_page = page_with_changes(vec![watch_entry_at(1, &[("o", Some("x"))])], 1);
    assert_eq!(
        history.changes_after(OTHER_GROUP, LogIndex(0), &prefix_watch_target("o"), 1000),
        retained_page
    );
    history.record_applied_entry(GROUP, LogIndex(15), &[row_at_revision("a", 1500, Some("x"))]);
    assert_eq!(
        history.changes_after(OTHER_GROUP, LogIndex(0), &prefix_watch_target("o"), 1000),
        history_unavailable_page(1)
    );
    assert_eq!(
        history.changes_after(OTHER_GROUP, LogIndex(1), &prefix_watch_target("o"), 1000),
        page_with_changes(vec![], 1)
    );
}

#[test]
fn large_values_end_only_the_watches_that_need_them() {
    let mut history = new_history(HistoryLimits { max_events: 100, max_bytes: 10_000 });
    let value = "x".repeat(4000);
    for index in 11..=20 {
        let rows = [row_at_revision("a", index * 100, Some(&value))];
        history.record_applied_entry(GROUP, LogIndex(index), &rows);
    }
    assert!(history.size_bytes() <= 10_000);
    let own =
        |prefix| history.changes_after(GROUP, LogIndex(10), &prefix_watch_target(prefix), 1000);
    assert_eq!(own("a"), history_unavailable_page(18));
    assert_eq!(own("b"), page_with_changes(vec![], 20));

    let all = prefix_watch_target("");
    let shared = |after| history.changes_or_keys_after(GROUP, LogIndex(after), &all, 1000);
    let keys = Some(WatchPage::KeysOnly { keys: vec![Key::from("a")], through: LogIndex(20) });
    assert_eq!(shared(9), history_unavailable_page(18));
    assert_eq!(shared(10), keys);
    assert_eq!(shared(18), keys);
    assert_eq!(shared(19), history.changes_after(GROUP, LogIndex(19), &all, 1000));
}

#[test]
fn newest_entry_is_never_evicted() {
    let mut history = new_history(HistoryLimits { max_events: 1, max_bytes: 10 });
    history.record_applied_entry(GROUP, LogIndex(11), &[row_at_revision("a", 1100, Some("x"))]);
    let rows = ["a", "b", "c"].map(|key| row_at_revision(key, 1200, Some("a long value")));
    history.record_applied_entry(GROUP, LogIndex(12), &rows);
    assert_eq!(
        (
            history.event_count(),
            history.changes_after(GROUP, LogIndex(10), &prefix_watch_target(""), 1)
        ),
        (3, history_unavailable_page(11))
    );
    let Some(WatchPage::Changed { entries, .. }) =
        history.changes_after(GROUP, LogIndex(11), &prefix_watch_target(""), 1)
    else {
        panic!("the most recent entry was evicted");
    };
    assert_eq!(entries[0].events.len(), 3);
}

#[test]
fn history_resets_only_after_skipped_log_indexes() {
    let mut history = new_history(LIMITS);
    history.record_applied_entry(GROUP, LogIndex(11), &[row_at_revision("a", 1100, Some("x"))]);
    history.track_group(GROUP, LogIndex(11), || LogIndex(11));
    let put = watch_entry_at(11, &[("a", Some("x"))]);
    assert_eq!(
        history.changes_after(GROUP, LogIndex(10), &prefix_watch_target("a"), 100),
        page_with_changes(vec![put], 11)
    );
    // A snapshot skips from entry 11 to entry 20.
    history.track_group(GROUP, LogIndex(20), || LogIndex(20));
    assert_eq!(
        history.changes_after(GROUP, LogIndex(11), &prefix_watch_target("a"), 100),
        history_unavailable_page(20)
    );
    assert_eq!(
        history.changes_after(GROUP, LogIndex(20), &prefix_watch_target("a"), 100),
        page_with_changes(vec![], 20)
    );
    assert_eq!((history.event_count(), history.size_bytes()), (0, 0));
    history.remove_group(GROUP);
    assert_eq!(history.changes_after(GROUP, LogIndex(20), &prefix_watch_target("a"), 100), None);
}

#[test]
fn internal_rows_produce_no_events() {
    let mut history = new_history(LIMITS);
    let session = Row {
        keyspace: KeyspaceId::SESSIONS,
        key: Key::from("s"),
        record: RowData::new(Revision(1100).into(), Some(Bytes::from_static(b"?"))),
    };
    history.record_applied_entry(GROUP, LogIndex(11), std::slice::from_ref(&session));
    assert_eq!(history.event_count(), 0);
    history.record_applied_entry(GROUP, LogIndex(12), &[row_at_revision("a", 1200, None), session]);
    let deleted = watch_entry_at(12, &[("a", None)]);
    assert_eq!(
        history.changes_after(GROUP, LogIndex(10), &prefix_watch_target(""), 100),
        page_with_changes(vec![deleted], 12)
    );
}

#[test]
fn restarted_replica_serves_watches_from_its_last_key_change() {
    let mut history = WatchHistory::new(LIMITS);
    // The replica restarts at index 15, and the last entry that may have changed a key is 12. It
    // can therefore serve watches from position 12 onward.
    history.track_group(GROUP, LogIndex(15), || LogIndex(12));
    assert_eq!(
        history.changes_after(GROUP, LogIndex(12), &prefix_watch_target("a"), 100),
        page_with_changes(vec![], 15)
    );
    assert_eq!(
        history.changes_after(GROUP, LogIndex(11), &prefix_watch_target("a"), 100),
        history_unavailable_page(12)
    );
}
