use bytes::Bytes;

use super::cursor::{KeyspaceCursors, RoundStart, RowHistory};
use super::*;
use crate::cluster::reaping::SyncMark;
use crate::types::{Incarnation, Moment, NodeId, PartitionId, Version};

const PEER: NodeId = NodeId(1);
const PARTITION: PartitionId = PartitionId(3);
const OTHER_PARTITION: PartitionId = PartitionId(200);
const HISTORY: RowHistory = RowHistory { incarnation: Incarnation(1), salvage_generation: 0 };
const POSITION: LogPosition = LogPosition { run: 1, sequence: 9 };
const START: RoundStart =
    RoundStart { mark: SyncMark { at: Timestamp(5), epoch: Epoch(2) }, at: Moment(7), wall_ms: 7 };

fn version(timestamp: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
}

fn page(rows: &[(&str, u64)], reached: Option<&str>) -> VersionPage {
    let rows = rows.iter().map(|(key, at)| (Key::from(*key), version(*at).into()));
    VersionPage { rows: rows.collect(), reached: reached.map(Key::from) }
}

fn shared(partitions: &[PartitionId]) -> BTreeMap<NodeId, PartitionBitmap> {
    let mut bitmap = PartitionBitmap::default();
    partitions.iter().for_each(|partition| bitmap.insert(*partition));
    BTreeMap::from([(PEER, bitmap)])
}

/// Returns cursors that have completed a round in which both partitions were covered.
fn synced_cursors() -> KeyspaceCursors {
    let mut cursors = KeyspaceCursors::load(None, HISTORY, 0);
    cursors.set_shared(shared(&[PARTITION, OTHER_PARTITION]));
    cursors.ensure_cursor(PEER, LogEnd { position: POSITION, bytes: 100 });
    cursors.advance(PEER, POSITION);
    cursors.complete_round(PEER, START);
    assert_eq!(cursors.synced_round(PEER), Some(START));
    cursors
}

fn uncovered(cursors: &KeyspaceCursors) -> Vec<PartitionId> {
    cursors.uncovered(PEER).collect()
}

#[test]
fn newer_rows_are_copied_up_to_the_end_of_the_shorter_page() {
    let local = page(&[("a", 2), ("b", 1), ("c", 1), ("d", 1), ("z", 1)], None);
    let remote = page(&[("a", 1), ("b", 2), ("c", 1), ("e", 1)], Some("e"));
    let keys = |keys: &[&str]| Vec::from_iter(keys.iter().map(|key| Key::from(*key)));
    let lww = RangeDifferences::find(MergeStrategy::Lww, local.clone(), remote.clone());
    assert_eq!((lww.send, lww.fetch), (keys(&["a", "d"]), keys(&["b", "e"])));
    assert_eq!((lww.count, lww.reached), (4, Some(Key::from("e"))));
    let records = RangeDifferences::find(MergeStrategy::Record, local, remote);
    assert_eq!((records.send, records.fetch), (keys(&["a", "b", "d"]), keys(&["a", "b", "e"])));
}

#[test]
fn only_the_last_entry_of_a_record_is_checked() {
    let entries = [2, 1].map(|at| (Key::from("k"), RowData::new(version(at), Some(Bytes::new()))));
    assert_eq!(entries_to_check(MergeStrategy::Record, &entries), [&entries[1]]);
    assert_eq!(entries_to_check(MergeStrategy::Lww, &entries).len(), 2);
}

#[test]
fn new_cursor_covers_nothing_if_the_log_is_long() {
    let mut cursors = KeyspaceCursors::load(None, HISTORY, 0);
    cursors.set_shared(shared(&[PARTITION]));
    assert_eq!(cursors.next_range(PEER, PARTITION), None, "a comparison needs a position");
    cursors.ensure_cursor(PEER, LogEnd { position: POSITION, bytes: 1 << 30 });
    cursors.complete_round(PEER, START);
    assert_eq!((uncovered(&cursors), cursors.synced_round(PEER)), (vec![PARTITION], None));
}

#[test]
fn every_loss_uncovers_the_partition_and_cancels_its_comparison() {
    let losses: [fn(&mut KeyspaceCursors, u64); 4] = [
        |cursors, _| cursors.skip_gap(PEER, POSITION),
        |cursors, _| cursors.uncover(PEER, PARTITION),
        |cursors, digest| cursors.set_loss_digests(BTreeMap::from([(PARTITION, digest)])),
        |cursors, _| {
            cursors.set_shared(shared(&[OTHER_PARTITION]));
            cursors.set_shared(shared(&[PARTITION, OTHER_PARTITION]));
        },
    ];
    for lose in losses {
        let mut cursors = synced_cursors();
        cursors.is_changed = false;
        lose(&mut cursors, 1);
        assert!(cursors.is_changed && cursors.synced_round(PEER).is_none());

        assert_eq!(cursors.next_range(PEER, PARTITION), Some(None));
        lose(&mut cursors, 2);
        cursors.finish_range(PEER, PARTITION, None);
        assert!(uncovered(&cursors).contains(&PARTITION));
    }
}

#[test]
fn round_counts_only_if_the_partition_was_covered_at_its_start() {
    let mut cursors = synced_cursors();
    cursors.uncover(PEER, PARTITION);
    cursors.start_round(PEER);
    for (after, reached) in [(None, Some(Key::from("m"))), (Some(Key::from("m")), None)] {
        assert_eq!(cursors.next_range(PEER, PARTITION), Some(after));
        cursors.finish_range(PEER, PARTITION, reached);
    }
    cursors.complete_round(PEER, START);
    assert_eq!((uncovered(&cursors), cursors.synced_round(PEER)), (vec![], None));
    cursors.start_round(PEER);
    cursors.complete_round(PEER, START);
    assert_eq!(cursors.synced_round(PEER), Some(START));
}

#[test]
fn stored_cursors_apply_only_to_the_same_history() {
    let mut cursors = synced_cursors();
    cursors.uncover(PEER, PARTITION);
    let row = cursors.to_row(KeyspaceId::DEFAULT, version(1));
    let load = |history| {
        let mut loaded = KeyspaceCursors::load(Some(&row.record), history, 0);
        loaded.set_shared(shared(&[PARTITION, OTHER_PARTITION]));
        loaded
    };
    let loaded = load(HISTORY);
    assert_eq!(loaded.cursor(PEER).map(|cursor| cursor.position()), Some(POSITION));
    assert_eq!((uncovered(&loaded), loaded.synced_round(PEER)), (vec![PARTITION], None));
    assert!(load(RowHistory { salvage_generation: 5, ..HISTORY }).cursor(PEER).is_none());
    assert!(load(RowHistory { incarnation: Incarnation(2), ..HISTORY }).cursor(PEER).is_none());
}
