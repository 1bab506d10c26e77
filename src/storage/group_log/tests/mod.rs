//! Tests of the in-memory Raft logs (`GroupLogs`), including a model test that repeatedly truncates
//! the WAL.

mod crashes;

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::raft::entry::{LogPosition, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::types::{NodeId, Term};
use proptest::prelude::*;

use super::*;

/// Size limit for the WAL records that rewrite a Raft log. It is small enough that even a few
/// entries are split across several records.
const MAX_RECORD_BYTES: usize = 80;

const GROUP: GroupId = GroupId::for_test(7);
const REPLICA: ReplicaId = ReplicaId(70);

fn position(index: u64, term: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(term) }
}

fn log_start_at(at: LogPosition) -> LogStart {
    let mut membership = Membership::default();
    membership.voters.insert(REPLICA);
    membership.nodes.insert(REPLICA, NodeId(at.index.0));
    LogStart { position: at, membership, membership_index: at.index }
}

fn hard_state(term: u64) -> HardState {
    HardState { term: Term(term), voted_for: Some(REPLICA), commit: LogIndex(term) }
}

fn entry(index: u64, term: u64) -> Entry {
    let payload = match index % 4 {
        0 => Payload::Empty,
        1 => Payload::Membership(log_start_at(position(index, term)).membership),
        _ => Payload::Command(Bytes::from(format!("{index} of {term}").repeat(3))),
    };
    Entry { term: Term(term), index: LogIndex(index), payload }
}

fn entries_record(
    entry_indexes_and_terms: std::ops::RangeInclusive<u64>,
    term: u64,
) -> GroupRecord {
    let entries = entry_indexes_and_terms.map(|index| entry(index, term)).collect();
    GroupRecord { group: GROUP, replica: REPLICA, change: GroupChange::Entries(entries) }
}

fn log_start_record(index: u64, term: u64) -> GroupRecord {
    let change = GroupChange::Start(log_start_at(position(index, term)));
    GroupRecord { group: GROUP, replica: REPLICA, change }
}

fn initial_record() -> GroupRecord {
    GroupRecord::for_new_replica(GROUP, REPLICA, HardState::default(), log_start_at(position(0, 0)))
}

/// Applies `records` at LSNs 1, 2 and so on, stopping at the first error.
fn replay(records: &[GroupRecord]) -> (GroupLogs, Result<(), GroupLogError>) {
    let mut logs = GroupLogs::new_for_recovery();
    let first_error =
        (1..).zip(records).try_for_each(|(lsn, record)| logs.apply_record(Lsn(lsn), record));
    (logs, first_error)
}

fn entry_indexes_and_terms(logs: &GroupLogs) -> Vec<(u64, u64)> {
    let log = logs.get(GROUP).unwrap();
    log.entries.iter().map(|entry| (entry.index.0, entry.term.0)).collect()
}

#[test]
fn appended_entries_overwrite_conflicting_log_suffix() {
    let (logs, result) =
        replay(&[initial_record(), entries_record(1..=4, 1), entries_record(3..=3, 2)]);
    assert_eq!(result, Ok(()));
    assert_eq!(entry_indexes_and_terms(&logs), [(1, 1), (2, 1), (3, 2)]);
}

#[test]
fn moving_log_start_to_existing_entry_keeps_later_entries() {
    let (logs, result) =
        replay(&[initial_record(), entries_record(1..=4, 1), log_start_record(2, 1)]);
    assert_eq!(result, Ok(()));
    assert_eq!(entry_indexes_and_terms(&logs), [(3, 1), (4, 1)]);
    assert_eq!(logs.get(GROUP).unwrap().start, log_start_at(position(2, 1)));
}

#[test]
fn moving_log_start_outside_log_discards_all_entries() {
    for (index, term) in [(2, 2), (9, 1)] {
        let (logs, result) =
            replay(&[initial_record(), entries_record(1..=4, 1), log_start_record(index, term)]);
        assert_eq!(result, Ok(()));
        assert_eq!(entry_indexes_and_terms(&logs), []);
        assert_eq!((logs.entry_count(), logs.entry_bytes()), (0, 0));
    }
}

#[test]
fn inconsistent_record_is_rejected_without_effect() {
    let group = GROUP;
    let replica = REPLICA;
    let before = [initial_record(), entries_record(1..=4, 1), log_start_record(2, 1)];
    let non_contiguous = vec![entry(5, 1), entry(7, 1)];
    let gap_record = GroupRecord { group, replica, change: GroupChange::Entries(non_contiguous) };
    let other = GroupRecord::for_removed_replica(group, ReplicaId(71));
    let second_base =
        GroupRecord::for_new_replica(group, replica, hard_state(9), log_start_at(position(2, 1)));
    let base_entries =
        GroupRecord { group, replica, change: GroupChange::BaseEntries(vec![entry(3, 1)]) };
    let cases = [
        (
            entries_record(6..=6, 1),
            GroupLogError::Gap { group, last: LogIndex(4), got: LogIndex(6) },
        ),
        (gap_record, GroupLogError::Gap { group, last: LogIndex(5), got: LogIndex(7) }),
        (
            entries_record(2..=6, 1),
            GroupLogError::Compacted { group, start: LogIndex(2), got: LogIndex(2) },
        ),
        (
            log_start_record(1, 1),
            GroupLogError::Compacted { group, start: LogIndex(2), got: LogIndex(1) },
        ),
        (log_start_record(2, 2), GroupLogError::Contradiction { group, replica }),
        (other, GroupLogError::WrongReplica { group, expected: replica, got: ReplicaId(71) }),
        (second_base, GroupLogError::Contradiction { group, replica }),
        (base_entries, GroupLogError::Contradiction { group, replica }),
    ];
    for (record, error) in cases {
        let (mut logs, result) = replay(&before);
        assert_eq!((result, logs.finish_recovery()), (Ok(()), Ok(())));
        let stored = logs.get(GROUP).cloned();
        assert_eq!(logs.apply_record(Lsn(9), &record), Err(error), "{record:?}");
        assert_eq!(logs.get(GROUP), stored.as_ref(), "{record:?}");
    }
}

#[test]
fn recovery_fails_without_initial_record_of_raft_log() {
    let missing_base = Err(GroupLogError::MissingBase { group: GROUP, replica: REPLICA });
    for record in [entries_record(3..=4, 1), log_start_record(2, 1)] {
        let (mut logs, result) = replay(&[record]);
        assert_eq!(result, Ok(()));
        assert_eq!(logs.get(GROUP), None);
        assert_eq!(logs.finish_recovery(), missing_base);
    }
    let mut logs = GroupLogs::new_for_recovery();
    logs.finish_recovery().unwrap();
    assert_eq!(logs.apply_record(Lsn(1), &entries_record(1..=1, 1)), missing_base);
}

#[test]
fn recovery_fails_if_rewritten_raft_log_is_incomplete() {
    let group = GROUP;
    let replica = REPLICA;
    let hard_state = hard_state(1);
    let start = log_start_at(position(2, 1));
    let last = LogIndex(4);
    let change = GroupChange::Base { hard_state, start, last };
    let base = GroupRecord { group, replica, change };
    let third = GroupRecord { group, replica, change: GroupChange::BaseEntries(vec![entry(3, 1)]) };
    let incomplete = Err(GroupLogError::Incomplete { group, replica });
    assert_eq!(replay(&[base.clone(), third.clone()]).0.finish_recovery(), incomplete);
    let fourth =
        GroupRecord { group, replica, change: GroupChange::BaseEntries(vec![entry(4, 1)]) };
    let (mut logs, _) = replay(&[base, third, fourth]);
    assert_eq!(
        (logs.finish_recovery(), entry_indexes_and_terms(&logs)),
        (Ok(()), vec![(3, 1), (4, 1)])
    );
}

#[test]
fn raft_log_change_during_rewrite_restarts_the_rewrite() {
    let group = GROUP;
    let replica = REPLICA;
    let (mut logs, _) = replay(&[initial_record(), entries_record(1..=2, 1)]);
    let to_rewrite = logs.records_to_rewrite(Lsn(1), MAX_RECORD_BYTES);
    let vote = GroupRecord { group, replica, change: GroupChange::HardState(hard_state(1)) };
    logs.apply_record(Lsn(3), &to_rewrite[0]).unwrap();
    logs.apply_record(Lsn(4), &vote).unwrap();
    let contradiction = Err(GroupLogError::Contradiction { group, replica });
    assert_eq!(logs.apply_record(Lsn(5), &to_rewrite[1]), contradiction);
    assert_eq!(logs.records_to_rewrite(Lsn(1), MAX_RECORD_BYTES).len(), to_rewrite.len());
}

#[test]
fn removed_groups_are_forgotten() {
    let removed = GroupRecord::for_removed_replica(GROUP, REPLICA);
    for before in [vec![], vec![initial_record()], vec![entries_record(5..=6, 1)]] {
        let (mut logs, result) = replay(&[before, vec![removed.clone()]].concat());
        assert_eq!((result, logs.finish_recovery()), (Ok(()), Ok(())));
        assert_eq!(logs.groups().count(), 0);
    }
}

#[test]
fn raft_log_rewrite_respects_record_and_batch_size_limits() {
    let mut logs = GroupLogs::new_for_recovery();
    logs.finish_recovery().unwrap();
    let command = Payload::Command(Bytes::from(vec![7; 1000]));
    for number in 0..4 {
        let group = GroupId::for_test(number);
        let replica = ReplicaId(u64::from(number));
        let initial_record = GroupRecord::for_new_replica(
            group,
            replica,
            hard_state(1),
            log_start_at(position(0, 0)),
        );
        logs.apply_record(Lsn(1), &initial_record).unwrap();
        let entry =
            |index| Entry { index: LogIndex(index), payload: command.clone(), term: Term(1) };
        let entries = (1..=700).map(entry).collect();
        let change = GroupChange::Entries(entries);
        logs.apply_record(Lsn(2), &GroupRecord { group, replica, change }).unwrap();
    }
    assert_eq!((logs.entry_count(), logs.entry_bytes()), (2800, 2800 * 1032));
    let to_rewrite = logs.records_to_rewrite(Lsn(2), MAX_REWRITE_RECORD_BYTES);
    assert!(to_rewrite.iter().all(|record| record.encoded_len() <= MAX_REWRITE_RECORD_BYTES));
    assert!(to_rewrite.len() < 10, "{} records", to_rewrite.len());
    assert!(to_rewrite.iter().all(|record| record.group < GroupId::for_test(2)));
    for (lsn, record) in (3..).zip(&to_rewrite) {
        logs.apply_record(Lsn(lsn), record).unwrap();
    }
    let to_rewrite = logs.records_to_rewrite(Lsn(2), MAX_REWRITE_RECORD_BYTES);
    assert!(to_rewrite.iter().all(|record| record.group >= GroupId::for_test(2)));
}

/// An operation in the model test. Its numeric fields are random, and are reduced to their valid
/// range when the operation is applied.
#[derive(Clone, Debug)]
enum ModelOperation {
    /// Creates the group's replica, or removes it if it exists.
    CreateOrRemove { group: u16 },
    /// Appends entries, possibly replacing the last few.
    Append { group: u16, replaced: u64, count: u64 },
    /// Changes the term and vote.
    Vote { group: u16 },
    /// Compacts the log up to one of its entries.
    Compact { group: u16, at: u64 },
    /// Installs a snapshot that is beyond the log or has a conflicting term.
    Install { group: u16, at: u64 },
    /// Rewrites the Raft logs that depend on the oldest WAL records, and then deletes those
    /// records. If `crash_after` is set, a simulated crash may interrupt the rewrite after that
    /// many records, in which case nothing is deleted.
    DropPrefix { through: u64, dropped: u64, crash_after: Option<usize> },
}

fn any_operation() -> impl Strategy<Value = ModelOperation> {
    let group = 0..3u16;
    prop_oneof![
        1 => group.clone().prop_map(|group| ModelOperation::CreateOrRemove { group }),
        5 => (group.clone(), 0..4u64, 1..5u64)
            .prop_map(|(group, replaced, count)| ModelOperation::Append { group, replaced, count }),
        2 => group.clone().prop_map(|group| ModelOperation::Vote { group }),
        2 => (group.clone(), any::<u64>()).prop_map(|(group, at)| ModelOperation::Compact { group, at }),
        1 => (group, any::<u64>()).prop_map(|(group, at)| ModelOperation::Install { group, at }),
        3 => (any::<u64>(), any::<u64>(), proptest::option::of(0..6usize))
            .prop_map(|(through, dropped, crash_after)| ModelOperation::DropPrefix { through, dropped, crash_after }),
    ]
}

/// The state of the model test: a simulated WAL (`log`), the `GroupLogs` under test (`logs`), and
/// the Raft logs that the `GroupLogs` should contain (`expected`).
struct GroupLogsModel {
    log: BTreeMap<Lsn, GroupRecord>,
    next_lsn: u64,
    logs: GroupLogs,
    expected: BTreeMap<GroupId, StoredLog>,
    term: u64,
}

impl GroupLogsModel {
    fn new() -> GroupLogsModel {
        let mut logs = GroupLogs::new_for_recovery();
        logs.finish_recovery().unwrap();
        GroupLogsModel {
            log: BTreeMap::new(),
            next_lsn: 1,
            logs,
            expected: BTreeMap::new(),
            term: 0,
        }
    }

    fn commit(&mut self, record: GroupRecord) {
        let lsn = Lsn(self.next_lsn);
        self.next_lsn += 1;
        self.logs.apply_record(lsn, &record).unwrap();
        self.log.insert(lsn, record);
    }

    fn apply_operation(&mut self, operation: &ModelOperation) {
        self.term += 1;
        match *operation {
            ModelOperation::CreateOrRemove { group } => {
                self.create_or_remove_group(GroupId::for_test(group))
            }
            ModelOperation::DropPrefix { through, dropped, crash_after } => {
                self.truncate_wal_prefix(through, dropped, crash_after)
            }
            ModelOperation::Append { group, .. }
            | ModelOperation::Vote { group }
            | ModelOperation::Compact { group, .. }
            | ModelOperation::Install { group, .. } => {
                self.change_group_log(GroupId::for_test(group), operation)
            }
        }
    }

    fn create_or_remove_group(&mut self, group: GroupId) {
        let record = match self.expected.remove(&group) {
            Some(log) => GroupRecord::for_removed_replica(group, log.replica),
            None => {
                let replica = ReplicaId(self.term);
                let hard_state = HardState::default();
                let start = log_start_at(position(self.term % 3, 1));
                let initial_record =
                    GroupRecord::for_new_replica(group, replica, hard_state, start.clone());
                let log = StoredLog { replica, hard_state, start, entries: Vec::new() };
                self.expected.insert(group, log);
                initial_record
            }
        };
        self.commit(record);
    }

    fn change_group_log(&mut self, group: GroupId, step: &ModelOperation) {
        let term = self.term;
        let Some(log) = self.expected.get_mut(&group) else { return };
        let replica = log.replica;
        let first = log.start.position.index.0 + 1;
        let entry_count = log.entries.len() as u64;
        let record = match *step {
            ModelOperation::Append { replaced, count, .. } => {
                let retained_count = entry_count - replaced.min(entry_count);
                log.entries.truncate(retained_count as usize);
                let entries =
                    (first + retained_count..).take(count as usize).map(|at| entry(at, term));
                let entries: Vec<Entry> = entries.collect();
                log.entries.extend(entries.iter().cloned());
                GroupRecord { group, replica, change: GroupChange::Entries(entries) }
            }
            ModelOperation::Compact { at, .. } if entry_count > 0 => {
                let last = log.entries.drain(..=(at % entry_count) as usize).next_back().unwrap();
                log.start = log_start_at(last.position());
                GroupRecord { group, replica, change: GroupChange::Start(log.start.clone()) }
            }
            ModelOperation::Install { at, .. } => {
                log.entries.clear();
                log.start = log_start_at(position(first + at % (entry_count + 3), term));
                GroupRecord { group, replica, change: GroupChange::Start(log.start.clone()) }
            }
            _ => {
                log.hard_state = hard_state(term);
                GroupRecord { group, replica, change: GroupChange::HardState(log.hard_state) }
            }
        };
        self.commit(record);
    }

    fn truncate_wal_prefix(&mut self, through: u64, dropped: u64, crash_after: Option<usize>) {
        let Some(&oldest) = self.log.keys().next() else { return };
        let through = Lsn(oldest.0 + through % (self.next_lsn - oldest.0));
        loop {
            let to_rewrite = self.logs.records_to_rewrite(through, MAX_RECORD_BYTES);
            if to_rewrite.is_empty() {
                break;
            }
            for record in to_rewrite.iter().take(crash_after.unwrap_or(usize::MAX)) {
                self.commit(record.clone());
            }
            if crash_after.is_some_and(|crash_after| crash_after < to_rewrite.len()) {
                return self.restart();
            }
        }
        // Delete only a random prefix of the deletable records. A real WAL deletes its segments one
        // at a time, so a crash can interrupt the truncation at any point.
        let dropped = Lsn(oldest.0 + dropped % (through.0 - oldest.0 + 1));
        self.log.retain(|lsn, _| *lsn > dropped);
        self.restart();
    }

    fn restart(&mut self) {
        self.logs = GroupLogs::new_for_recovery();
        for (lsn, record) in &self.log {
            self.logs.apply_record(*lsn, record).unwrap();
        }
        self.logs.finish_recovery().unwrap();
    }

    fn assert_matches_model(&self) {
        assert_eq!(
            self.logs.groups().collect::<Vec<_>>(),
            Vec::from_iter(self.expected.keys().copied())
        );
        for (group, log) in &self.expected {
            assert_eq!(self.logs.get(*group), Some(log));
        }
        let entries = || self.expected.values().flat_map(|log| &log.entries);
        assert_eq!(self.logs.entry_count(), entries().count());
        assert_eq!(self.logs.entry_bytes(), entries().map(Entry::size_bytes).sum::<usize>());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn truncated_wal_recovers_all_raft_state(
        steps in proptest::collection::vec(any_operation(), 1..80),
    ) {
        let mut model = GroupLogsModel::new();
        for step in &steps {
            model.apply_operation(step);
            model.assert_matches_model();
        }
        model.restart();
        model.assert_matches_model();
    }
}
