//! Crash tests of the in-memory Raft logs (`GroupLogs`) with a real WAL. Committed Raft state must
//! be recovered after a crash at any point, including during WAL truncation.

use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::files::testing::{MemoryFiles, run_with_seeds};
use crate::wal::{Wal, WalError, WalRecord};

const GROUPS: u16 = 3;

/// A WAL and the in-memory Raft logs that were recovered from it.
struct OpenedWal {
    wal: Mutex<Wal>,
    logs: Mutex<GroupLogs>,
}

fn open_wal(files: &MemoryFiles, applied: Lsn) -> Result<OpenedWal, CommitError> {
    let mut logs = GroupLogs::new_for_recovery();
    let mut replay = |lsn, record| match record {
        WalRecord::Group(record) => Ok(logs.apply_record(lsn, &record)?),
        other => panic!("{other:?} was never written"),
    };
    let (wal, _) = Wal::open(Arc::new(files.clone()), 512, applied, &mut replay)?;
    logs.finish_recovery()?;
    Ok(OpenedWal { wal: Mutex::new(wal), logs: Mutex::new(logs) })
}

/// The expected state of each group.
struct RaftStateModel {
    rng: StdRng,
    committed: BTreeMap<GroupId, StoredLog>,
    /// The states that recovery may find after a failed commit. Any prefix of the commit's records
    /// may have reached the disk, so there is one state per prefix.
    in_doubt: Vec<BTreeMap<GroupId, StoredLog>>,
    /// The last LSN that the simulated engine has made durable.
    applied: Lsn,
    term: u64,
}

impl RaftStateModel {
    /// Performs a random operation on the WAL: a truncation, a segment rotation or a commit of Raft
    /// records.
    fn run_random_operation(&mut self, opened: &OpenedWal) -> Result<(), CommitError> {
        match self.rng.random_range(0..8) {
            0 => {
                let last = opened.wal.lock().last_lsn().0;
                self.applied = Lsn(self.rng.random_range(self.applied.0..=last));
                truncate_wal_through(&opened.wal, &opened.logs, self.applied).map(drop)
            }
            1 => Ok(opened.wal.lock().rotate()?),
            _ => self.commit_random_records(opened),
        }
    }

    fn commit_random_records(&mut self, opened: &OpenedWal) -> Result<(), CommitError> {
        let count = self.rng.random_range(1..5);
        let mut records = Vec::new();
        let mut after = self.committed.clone();
        for _ in 0..count {
            records.push(WalRecord::Group(self.random_change(&mut after)));
            self.in_doubt.push(after.clone());
        }
        commit_and_apply_records(&mut opened.wal.lock(), &opened.logs, &records)?;
        self.committed = after;
        self.in_doubt.clear();
        Ok(())
    }

    fn random_change(&mut self, committed: &mut BTreeMap<GroupId, StoredLog>) -> GroupRecord {
        self.term += 1;
        let group = GroupId::for_test(self.rng.random_range(0..GROUPS));
        let term = self.term;
        let Some(log) = committed.get_mut(&group) else {
            let replica = ReplicaId(term);
            let hard_state = hard_state(term);
            let start = log_start_at(position(0, 0));
            let entries = Vec::new();
            let initial = GroupRecord::for_new_replica(group, replica, hard_state, start.clone());
            committed.insert(group, StoredLog { replica, hard_state, start, entries });
            return initial;
        };
        let replica = log.replica;
        let first = log.start.position.index.0 + 1;
        let entry_count = log.entries.len();
        match self.rng.random_range(0..12) {
            0 => {
                committed.remove(&group);
                GroupRecord::for_removed_replica(group, replica)
            }
            1..=3 => {
                log.hard_state = hard_state(term);
                GroupRecord { group, replica, change: GroupChange::HardState(log.hard_state) }
            }
            4..=5 if entry_count > 0 => {
                let through = self.rng.random_range(0..entry_count);
                let last = log.entries.drain(..=through).next_back().unwrap();
                log.start = log_start_at(last.position());
                GroupRecord { group, replica, change: GroupChange::Start(log.start.clone()) }
            }
            _ => {
                log.entries.truncate(self.rng.random_range(entry_count / 2..=entry_count));
                let next = first + log.entries.len() as u64;
                let entries = [entry(next, term), entry(next + 1, term)];
                log.entries.extend(entries.clone());
                GroupRecord { group, replica, change: GroupChange::Entries(entries.into()) }
            }
        }
    }

    /// Checks the recovered state against the model and adopts it as the new expected state.
    fn check_recovered_state(&mut self, opened: &OpenedWal) {
        let logs = opened.logs.lock();
        let restored = |group: GroupId| Some((group, logs.get(group)?.clone()));
        let recovered: BTreeMap<GroupId, StoredLog> = logs.groups().filter_map(restored).collect();
        let candidates = std::mem::take(&mut self.in_doubt);
        let expected = recovered == self.committed || candidates.contains(&recovered);
        assert!(expected, "recovered {recovered:#?}\nexpected {:#?}", self.committed);
        self.committed = recovered;
    }
}

#[test]
fn raft_state_survives_crashes_and_wal_truncation() {
    let dropped = Mutex::new(0);
    run_with_seeds("raft_state_survives_crashes_and_wal_truncation", 150, |seed| {
        let rng = StdRng::seed_from_u64(seed);
        let applied = Lsn(0);
        let committed = BTreeMap::new();
        let in_doubt = Vec::new();
        let mut model = RaftStateModel { rng, committed, in_doubt, applied, term: 0 };
        let mut files = MemoryFiles::new(seed % 2 == 1);
        for _ in 0..8 {
            files.crash_after_operations(model.rng.random_range(0..200));
            // The crash may also happen while the WAL is being opened.
            if let Ok(opened) = open_wal(&files, model.applied) {
                model.check_recovered_state(&opened);
                let error = loop {
                    if let Err(error) = model.run_random_operation(&opened) {
                        break error;
                    }
                };
                assert!(matches!(error, CommitError::Wal(_)), "{error}");
            }
            // Simulate either a killed process or a power loss.
            if model.rng.random_bool(0.5) {
                files.restart();
            } else {
                files = files.after_power_loss(model.rng.random());
            }
        }
        files.restart();
        model.check_recovered_state(&open_wal(&files, model.applied).unwrap());
        *dropped.lock() +=
            usize::from(!files.file_names().contains(&"wal/0000000000000001.log".into()));
    });
    let replayed = std::env::var_os("COTERIE_SEED").is_some();
    assert!(replayed || *dropped.lock() > 50, "too few runs truncated the WAL");
}

#[test]
fn raft_logs_are_not_rewritten_if_no_wal_segment_can_be_deleted() {
    let opened = open_wal(&MemoryFiles::default(), Lsn(0)).unwrap();
    let records = [WalRecord::Group(initial_record())];
    let last = commit_and_apply_records(&mut opened.wal.lock(), &opened.logs, &records).unwrap();
    assert_eq!(truncate_wal_through(&opened.wal, &opened.logs, last).unwrap(), 0);
    assert_eq!(opened.wal.lock().last_lsn(), last);
    opened.wal.lock().rotate().unwrap();
    assert_eq!(truncate_wal_through(&opened.wal, &opened.logs, last).unwrap(), 1);
    assert_eq!(opened.wal.lock().last_lsn(), Lsn(last.0 + 1));
}

#[test]
fn failed_raft_log_rewrite_deletes_no_wal_segments() {
    let files = MemoryFiles::default();
    let opened = open_wal(&files, Lsn(0)).unwrap();
    let records = [WalRecord::Group(initial_record()), WalRecord::Group(entries_record(1..=4, 1))];
    let last = commit_and_apply_records(&mut opened.wal.lock(), &opened.logs, &records).unwrap();
    opened.wal.lock().rotate().unwrap();
    files.crash_after_operations(0);
    let error = truncate_wal_through(&opened.wal, &opened.logs, last).unwrap_err();
    assert!(matches!(error, CommitError::Wal(WalError::Io { .. })), "{error}");
    files.restart();
    let reopened = open_wal(&files, last).unwrap();
    assert_eq!(entry_indexes_and_terms(&reopened.logs.lock()), [(1, 1), (2, 1), (3, 1), (4, 1)]);
}
