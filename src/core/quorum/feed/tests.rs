use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::listing::cursor::CursorError;
use crate::quorum::feed::log::{LogPosition, LogRow};
use crate::quorum::feed::tracker::{Coverage, FeedOrigin, FeedTracker};
use crate::quorum::feed::{ChangedRow, FeedPage, Holding};
use crate::shard::watch::token::WatchOrigin;
use crate::shard::watch::{KeySelection, WatchTarget};
use crate::types::{
    ClusterId, Epoch, Incarnation, Key, KeyspaceId, LogIndex, NodeId, PartitionId, Row, RowData,
    Timestamp, Version,
};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const PARTITION: PartitionId = PartitionId(3);

fn at(sequence: u64) -> LogPosition {
    LogPosition { run: 5, sequence }
}

fn record(timestamp: u64) -> RowData {
    let version = Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) };
    RowData::new(version, Some(Bytes::from_static(b"value")))
}

/// Returns a page from a node that was given the partition at the floor `acquired`.
fn page(acquired: u64, floor: u64, position: u64, end: u64) -> FeedPage {
    let holding =
        Holding { acquired: Timestamp(acquired), floor: Timestamp(floor), is_complete: true };
    FeedPage {
        incarnation: Incarnation(1),
        epoch: Epoch(1),
        holdings: BTreeMap::from([(PARTITION, holding)]),
        end: at(end),
        position: at(position),
        gap: None,
        rows: Vec::new(),
        reached: None,
    }
}

fn gap_page(fence: u64, floor: u64) -> FeedPage {
    FeedPage { gap: Some(Timestamp(fence)), ..page(0, floor, 9, 9) }
}

/// Returns a watch that follows A and B from position 1, with the mark 10.
fn started() -> FeedTracker {
    let mut tracker = FeedTracker::new(&[PARTITION]);
    assert_eq!(tracker.first_uncovered_partition(), Some(PARTITION));
    tracker.on_started(A, page(0, 10, 1, 1));
    tracker.on_started(B, page(0, 10, 1, 1));
    assert_eq!(tracker.first_uncovered_partition(), None);
    tracker
}

#[test]
fn log_row_continues_only_from_its_predecessor_or_its_own_entries() {
    let keyspace = KeyspaceId(1);
    let entry = |key| LogRow::entry_for(&Row { keyspace, key: Key::from(key), record: record(1) });
    let previous = LogPosition { run: 2, sequence: 40 };
    let entries = vec![entry("a"), entry("b"), entry("c")];
    let row = LogRow { previous, last: at(9), offset: 0, time_ms: 0, entries };
    assert_eq!(LogRow::decode(&row.to_row(keyspace).record).as_ref(), Some(&row));
    assert!(row.continues_from(previous) && row.continues_from(at(7)));
    let trimmed = LogPosition { run: 2, sequence: 39 };
    let rolled_back = LogPosition { run: 2, sequence: 41 };
    for position in [LogPosition::ORIGIN, trimmed, rolled_back, at(6)] {
        assert!(!row.continues_from(position), "{position:?}");
    }
    let unread: Vec<_> = row.entries_after(at(7)).map(|(position, _)| position).collect();
    assert_eq!(unread, [at(8), at(9)]);
}

#[test]
fn mark_rises_once_the_end_that_came_with_the_floor_is_reached() {
    let mut tracker = started();
    tracker.on_polled(A, page(0, 20, 2, 5));
    tracker.on_polled(A, page(0, 30, 4, 8));
    assert_eq!(tracker.lowest_mark(), Timestamp(10));
    tracker.on_polled(A, page(0, 30, 5, 9));
    assert_eq!(tracker.lowest_mark(), Timestamp(20));
    tracker.on_polled(A, page(0, 30, 9, 9));
    assert_eq!(tracker.lowest_mark(), Timestamp(30));
}

#[test]
fn mark_does_not_rise_through_a_node_that_gave_up_the_partition() {
    let mut tracker = started();
    tracker.on_polled(A, page(0, 20, 2, 5));
    tracker.on_polled(A, FeedPage { holdings: BTreeMap::new(), ..page(0, 20, 5, 5) });
    assert_eq!(tracker.lowest_mark(), Timestamp(10));
}

#[test]
fn node_with_a_gap_covers_again_when_the_mark_is_above_its_fence() {
    let mut tracker = started();
    tracker.on_polled(A, gap_page(20, 20));
    assert_eq!(tracker.lowest_mark(), Timestamp(10));
    assert_eq!(tracker.coverage(PARTITION, &[A, B]), Coverage::Covered);
    tracker.on_polled(B, page(0, 20, 1, 1));
    assert_eq!(tracker.coverage(PARTITION, &[A]), Coverage::Lost);
    tracker.on_polled(B, page(0, 30, 1, 1));
    tracker.on_polled(A, page(0, 30, 9, 9));
    assert_eq!(tracker.coverage(PARTITION, &[A]), Coverage::Covered);
}

#[test]
fn watch_is_lost_only_when_all_owners_have_reported_a_gap() {
    let mut tracker = started();
    // The fences were rolled back to below the mark.
    tracker.on_polled(A, gap_page(5, 5));
    tracker.on_poll_failed(B);
    assert_eq!(tracker.coverage(PARTITION, &[A, B]), Coverage::Stalled);
    tracker.on_polled(B, gap_page(5, 5));
    assert_eq!(tracker.coverage(PARTITION, &[A, B]), Coverage::Lost);
}

#[test]
fn new_owner_covers_only_if_the_mark_has_reached_its_first_floor() {
    for (acquired, expected) in [(10, Coverage::Covered), (20, Coverage::Lost)] {
        let mut tracker = started();
        tracker.on_polled(NodeId(3), page(acquired, 20, 1, 1));
        assert_eq!(tracker.coverage(PARTITION, &[NodeId(3)]), expected);
    }
}

#[test]
fn unlisted_and_removed_nodes_lose_their_positions() {
    let mut tracker = started();
    tracker.on_listing_failed(A);
    tracker.remove_nodes(&BTreeSet::from([B]));
    for node in [A, B] {
        assert_eq!(tracker.position(node), None);
    }
}

#[test]
fn version_is_delivered_only_if_it_is_newer() {
    let mut tracker = started();
    let row = |timestamp| ChangedRow::stored(Key::from("k"), record(timestamp));
    assert_eq!(tracker.remove_duplicates(vec![row(2), row(2), row(1), row(3)]), [row(2), row(3)]);
}

#[test]
fn token_keeps_positions_horizons_and_marks() {
    let selection = KeySelection::Prefix(Bytes::new());
    let target = WatchTarget { keyspace: KeyspaceId(1), selection };
    let history = WatchOrigin { cluster: ClusterId(1), last_restore: LogIndex(0) };
    let origin = FeedOrigin { history, disabled_in: 0 };
    let mut tracker = started();
    tracker.on_polled(A, gap_page(20, 10));
    let token = tracker.to_token(&target, origin);
    let resume = |origin, partitions: &[PartitionId]| {
        FeedTracker::from_token(&token, &target, origin, partitions)
    };

    let mut resumed = resume(origin, &[PARTITION]).unwrap().unwrap();
    let after = Some((Incarnation(1), at(9)));
    assert_eq!(resumed.position(A), after);
    assert_eq!(resumed.lowest_mark(), Timestamp(10));
    resumed.on_polled(A, page(0, 10, 9, 9));
    assert_eq!(resumed.coverage(PARTITION, &[A]), Coverage::Lost);

    assert!(resume(FeedOrigin { disabled_in: 2, ..origin }, &[PARTITION]).unwrap().is_none());
    assert_eq!(resume(origin, &[]).err(), Some(CursorError::Malformed));
}

#[test]
fn watch_from_a_time_needs_an_owner_that_has_all_changes_since() {
    let at_ms = |time_ms| Timestamp::from_wall_ms(time_ms).0;
    let seek = |response: FeedPage, time_ms| {
        let mut tracker = FeedTracker::new(&[PARTITION]);
        tracker.on_started(A, response);
        tracker.on_seek_finished(time_ms);
        (tracker.coverage(PARTITION, &[A]), tracker.lowest_mark().0)
    };
    let complete = page(at_ms(10), at_ms(20), 3, 9);
    assert_eq!(seek(complete.clone(), 30), (Coverage::Covered, at_ms(20)));
    assert_eq!(seek(complete.clone(), 15), (Coverage::Covered, at_ms(15) - 1));
    assert_eq!(seek(complete, 5).0, Coverage::Lost, "its copy lacks the deletes up to time 10");
    assert_eq!(seek(gap_page(0, at_ms(20)), 30).0, Coverage::Lost);
}
