//! Model-based test of `WatchHistory`. A watch must either receive every matching entry once and in
//! order, or learn that it has missed entries. This must hold no matter when the watch polls or
//! which entries are evicted.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::shard::stored::StoredValue;
use crate::shard::watch::KeySelection;
use crate::types::Key;

const GROUPS: u16 = 3;
const KEYSPACES: u32 = 2;

/// One randomly generated step of the test: an action by a Raft group or by the watch.
#[derive(Clone, Debug)]
enum HistoryTestAction {
    /// A group applies an entry that changes these keys, if any.
    Applied { group: u16, keys: Vec<(u32, u8, bool)> },
    /// A group installs a snapshot that skips `ahead` entries.
    Snapshot { group: u16, ahead: u64 },
    /// A group is removed from the node and comes back with the same state.
    Reloaded { group: u16 },
    /// The watch polls all groups.
    Polled { max_bytes: usize },
}

fn any_step() -> impl Strategy<Value = HistoryTestAction> {
    let keys = proptest::collection::vec((0..KEYSPACES, 0..6_u8, any::<bool>()), 0..4);
    prop_oneof![
        8 => (0..GROUPS, keys).prop_map(|(group, keys)| HistoryTestAction::Applied { group, keys }),
        1 => (0..GROUPS, 1..5_u64).prop_map(|(group, ahead)| HistoryTestAction::Snapshot { group, ahead }),
        1 => (0..GROUPS).prop_map(|group| HistoryTestAction::Reloaded { group }),
        4 => (1..400_usize).prop_map(|max_bytes| HistoryTestAction::Polled { max_bytes }),
    ]
}

/// The reference model for one Raft group: its complete history of changes, and what the watch has
/// received from it.
#[derive(Default)]
struct GroupModel {
    applied: u64,
    /// The index of the last log entry that changed a key or was skipped by a snapshot.
    last_change: u64,
    /// The entries that match the watch.
    entries: Vec<WatchEntry>,
    /// The last entry that was skipped by a snapshot.
    skipped_through: u64,
    /// The index of the last log entry that the watch has seen.
    position: u64,
    received: Vec<WatchEntry>,
    /// Whether the watch was ever notified that it had missed entries.
    lost: bool,
}

fn rows_changed_at_index(index: u64, keys: &[(u32, u8, bool)]) -> Vec<Row> {
    let mut by_key: BTreeMap<(u32, u8), bool> = BTreeMap::new();
    by_key.extend(keys.iter().map(|(keyspace, key, is_put)| ((*keyspace, *key), *is_put)));
    let row = |((keyspace, key), is_put): ((u32, u8), bool)| {
        let created = Revision(index);
        let modified = Revision(index);
        let value = is_put.then(|| Bytes::from(vec![b'v'; usize::from(key) * 10]));
        let record = StoredValue { created, modified, value, ..StoredValue::default() }.to_record();
        Row { keyspace: KeyspaceId(keyspace), key: Key::new(&[b'k', key]), record }
    };
    by_key.into_iter().map(row).collect()
}

fn row_matches_watch(target: &WatchTarget, row: &Row) -> bool {
    row.keyspace == target.keyspace && target.selection.contains(&row.key)
}

impl GroupModel {
    fn apply_log_entry(
        &mut self,
        history: &mut WatchHistory,
        group: GroupId,
        keys: &[(u32, u8, bool)],
        target: &WatchTarget,
    ) {
        history.track_group(group, LogIndex(self.applied), || LogIndex(self.last_change));
        self.applied += 1;
        let rows = rows_changed_at_index(self.applied, keys);
        if !rows.is_empty() {
            self.last_change = self.applied;
        }
        history.record_applied_entry(group, LogIndex(self.applied), &rows);
        history.advance_applied_index(group, LogIndex(self.applied));
        let events = rows.iter().filter(|row| row_matches_watch(target, row)).map(|row| {
            let stored = StoredValue::from_record(&row.record).expect("the record is well-formed");
            WatchEvent {
                key: row.key.clone(),
                value: stored.value,
                is_expired: false,
                is_collection: false,
            }
        });
        let events: Vec<WatchEvent> = events.collect();
        if !events.is_empty() {
            let index = LogIndex(self.applied);
            let revision = Revision(self.applied);
            self.entries.push(WatchEntry { index, revision, events });
        }
    }

    fn poll_and_check_page(
        &mut self,
        history: &mut WatchHistory,
        group: GroupId,
        target: &WatchTarget,
        max_bytes: usize,
    ) {
        history.track_group(group, LogIndex(self.applied), || LogIndex(self.last_change));
        let after = LogIndex(self.position);
        if let Some(WatchPage::KeysOnly { keys, through }) =
            history.changes_or_keys_after(group, after, target, max_bytes)
        {
            assert!(through > after && after.0 >= self.skipped_through);
            let skipped = self.entries.iter().filter(|it| it.index > after && it.index <= through);
            assert!(skipped.flat_map(|entry| &entry.events).all(|event| keys.contains(&event.key)));
        }
        match history.changes_after(group, after, target, max_bytes) {
            Some(WatchPage::Changed { entries, through }) => {
                assert!(through.0 >= self.position && through.0 <= self.applied);
                self.received.extend(entries);
                self.position = through.0;
            }
            Some(WatchPage::Gone { oldest }) => {
                assert!(oldest.0 > self.position, "the watch could have continued without a gap");
                // The watch has missed entries. Model a client that lists the keys again and
                // resumes watching from the oldest available position.
                self.received.clear();
                self.entries.retain(|entry| entry.index > oldest);
                self.position = oldest.0;
                self.lost = true;
            }
            other => panic!("unexpected page: {other:?}"),
        }
    }
}

fn check_against_model(
    events: Vec<HistoryTestAction>,
    limits: HistoryLimits,
    target: &WatchTarget,
) {
    let mut history = WatchHistory::new(limits);
    let mut models: Vec<GroupModel> = (0..GROUPS).map(|_| GroupModel::default()).collect();
    for event in events {
        match event {
            HistoryTestAction::Applied { group, keys } => {
                let model = &mut models[usize::from(group)];
                model.apply_log_entry(&mut history, GroupId::for_test(group), &keys, target);
            }
            HistoryTestAction::Snapshot { group, ahead } => {
                let model = &mut models[usize::from(group)];
                model.applied += ahead;
                model.skipped_through = model.applied;
                model.last_change = model.applied;
            }
            HistoryTestAction::Reloaded { group } => history.remove_group(GroupId::for_test(group)),
            HistoryTestAction::Polled { max_bytes } => {
                for (number, model) in (0..).zip(&mut models) {
                    model.poll_and_check_page(
                        &mut history,
                        GroupId::for_test(number),
                        target,
                        max_bytes,
                    );
                }
            }
        }
        assert!(
            history.event_count() <= limits.max_events.max(4),
            "{} events",
            history.event_count()
        );
    }
    for (number, model) in (0..).zip(&mut models) {
        for _ in 0..=model.applied {
            model.poll_and_check_page(&mut history, GroupId::for_test(number), target, 1);
        }
        assert_eq!(model.received, model.entries, "group {number}, lost: {}", model.lost);
        assert_eq!(model.position, model.applied);
        let skipped = model.skipped_through > 0;
        assert!(model.lost || !skipped, "the watch did not notice a gap caused by a snapshot");
    }
}

proptest! {
    #[test]
    fn watch_receives_all_events_or_detects_a_gap(
        events in proptest::collection::vec(any_step(), 0..80),
        max_events in 1..40_usize,
        max_bytes in 50..4000_usize,
        key in proptest::option::of(0..6_u8),
    ) {
        let selection = match key {
            Some(key) => KeySelection::Key(Key::new(&[b'k', key])),
            None => KeySelection::Prefix(Bytes::from_static(b"k")),
        };
        let target = WatchTarget { keyspace: KeyspaceId(1), selection };
        check_against_model(events, HistoryLimits { max_events, max_bytes }, &target);
    }
}
