//! An in-memory mirror of the Raft logs that are stored in the WAL as `GroupRecord`s.
//!
//! Raft entries, votes and log start positions are stored only in the WAL and are never flushed to
//! the storage engine. An old WAL segment can therefore be deleted only after the Raft state in it
//! has been rewritten to a newer segment. The mirror tracks the oldest LSN that each group needs,
//! and produces the records for the rewrite (`GroupLogs::records_to_rewrite`).
//!
//! A *base* record (`GroupChange::Base`) starts a complete copy of a group's Raft log, from which
//! the log can be reconstructed without any earlier record.
//!
//! Once old segments are deleted, the WAL starts in the middle of some groups' histories. The
//! records that precede such a group's first remaining base record are then unusable. They are also
//! unnecessary, because the segments were deleted only after that base record was written. Recovery
//! skips such records, and [`GroupLogs::finish_recovery`] fails if the rest of the WAL contains no
//! base record for their group. From the base record onward, every record must be consistent with
//! the previous ones.
//!
//! Invariant: once no Raft log depends on the WAL up to some LSN, truncating the WAL through that
//! LSN does not change the recovered state. A crash between the rewrite and the truncation is
//! harmless, because a rewrite only repeats the existing log.
//!
//! Limitation: the mirror cannot detect a group whose records are all missing. WAL recovery is
//! responsible for checking that the WAL starts and ends where it should.

mod replica_log;

use std::collections::BTreeMap;

use coterie_core::raft::entry::{Entry, HardState, LogPosition, LogSlice, LogStart};
use coterie_core::types::{GroupId, LogIndex, Lsn, ReplicaId};
use parking_lot::{Mutex, MutexGuard};

use self::replica_log::{GroupLogError, ReplicaLog};
use crate::wal::{GroupChange, GroupRecord, Wal, WalError, WalRecord, WalRecordRef};

/// The maximum size of one WAL record when a Raft log is rewritten to a newer WAL segment. A record
/// is larger only if it holds a single Raft entry that exceeds this size.
pub const MAX_REWRITE_RECORD_BYTES: usize = 256 << 10;

/// Target size of one WAL commit that rewrites Raft logs to a newer segment. Once a batch reaches
/// this size, the remaining groups wait for the next batch. This bounds how long other commits are
/// blocked.
const REWRITE_BATCH_BYTES: usize = 1 << 20;

/// The persistent Raft state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredLog {
    /// The replica that owns the log.
    pub replica: ReplicaId,
    /// The term, vote and commit index.
    pub hard_state: HardState,
    /// The position and membership at which the log starts.
    pub start: LogStart,
    /// The contiguous entries after `start`.
    pub entries: Vec<Entry>,
}

impl StoredLog {
    /// Returns the position of the last entry, or the log start if there are no entries.
    pub fn last_position(&self) -> LogPosition {
        self.entries.last().map_or(self.start.position, Entry::position)
    }

    /// Returns the term and index of the entry at `index`. Returns `None` if `index` is neither in
    /// the log nor the log's start position.
    pub fn position_at(&self, index: LogIndex) -> Option<LogPosition> {
        match index.0.checked_sub(self.start.position.index.0)? {
            0 => Some(self.start.position),
            offset => self.entries.get(offset as usize - 1).map(Entry::position),
        }
    }
}

/// The Raft state of every local group, as stored in the WAL.
#[derive(Debug)]
pub struct GroupLogs {
    groups: BTreeMap<GroupId, GroupLogState>,
    /// True until the WAL has been fully replayed. During replay, a group's records are skipped if
    /// they come before its base record. The base record starts a complete copy of the group's log.
    recovering: bool,
    /// The entries that have been compacted and wait for the [`crate::log_archive`], in WAL order.
    compacted: Vec<CompactedEntries>,
    /// The total size of those entries.
    compacted_bytes: usize,
}

/// Committed entries that have been removed from the log of a replica.
#[derive(Debug)]
pub(crate) struct CompactedEntries {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) slice: LogSlice,
}

/// The in-memory copy of one group's Raft log, as it is stored in the WAL.
#[derive(Debug)]
struct GroupLogState {
    replica: ReplicaId,
    /// The group's Raft log. During recovery, this is `None` until a complete copy of the log has
    /// been replayed from the WAL.
    current: Option<ReplicaLog>,
    /// Set while a new copy of the log is being written to the WAL, which is done so that older WAL
    /// segments can be deleted. Holds the part of the log that has been copied so far, and the
    /// index of the last entry to copy.
    rewrite: Option<(ReplicaLog, LogIndex)>,
}

impl GroupLogs {
    /// Creates an empty in-memory copy of the Raft logs, in recovery mode. The caller must then
    /// pass the WAL's records to [`GroupLogs::apply_record`], oldest first.
    pub fn new_for_recovery() -> Self {
        GroupLogs {
            groups: BTreeMap::new(),
            recovering: true,
            compacted: Vec::new(),
            compacted_bytes: 0,
        }
    }

    /// Ends recovery. From now on, every record must be consistent with the previous ones.
    ///
    /// # Errors
    /// Returns an error if a group has records but its log cannot be reconstructed from them.
    pub fn finish_recovery(&mut self) -> Result<(), GroupLogError> {
        for (&group, &GroupLogState { replica, ref current, ref rewrite }) in &self.groups {
            match (current, rewrite) {
                (Some(_), _) => {}
                (None, Some(_)) => return Err(GroupLogError::Incomplete { group, replica }),
                (None, None) => return Err(GroupLogError::MissingBase { group, replica }),
            }
        }
        self.recovering = false;
        Ok(())
    }

    /// Applies a record that is durable in the WAL at `lsn`. Each record must be applied once, in
    /// WAL order.
    ///
    /// # Errors
    /// Returns an error if the record is inconsistent with the previous ones. The record is then
    /// ignored, and the WAL must no longer be trusted.
    pub fn apply_record(&mut self, lsn: Lsn, record: &GroupRecord) -> Result<(), GroupLogError> {
        let GroupRecord { group, replica, ref change } = *record;
        let is_base = matches!(change, GroupChange::Base { .. });
        // Validate the record. A group has only one local replica at a time, so the replica ID must
        // match. After recovery, the first record of a new group must be a `GroupChange::Base`
        // record, which starts its log.
        match self.groups.get(&group).map(|mirrored| mirrored.replica) {
            Some(current) if current != replica => {
                return Err(GroupLogError::WrongReplica { group, expected: current, got: replica });
            }
            None if !is_base && !self.recovering => {
                return Err(GroupLogError::MissingBase { group, replica });
            }
            _ => {}
        }
        if *change == GroupChange::Removed {
            self.groups.remove(&group);
            return Ok(());
        }
        let empty = GroupLogState { replica, current: None, rewrite: None };
        let mirrored = self.groups.entry(group).or_insert(empty);
        match (change, &mut mirrored.current, &mut mirrored.rewrite) {
            // A base record starts a new, complete copy of the log (a rewrite). The current log
            // stays in effect until all entries of the new copy have been applied.
            (GroupChange::Base { hard_state, start, last }, _, rewrite) => {
                *rewrite = Some((ReplicaLog::new(group, replica, lsn, *hard_state, start), *last));
            }
            // `BaseEntries` records carry the entries of a new copy of the log, so they are valid
            // only after the `Base` record that started the copy.
            (GroupChange::BaseEntries(entries), _, Some((rewrite, _))) => {
                rewrite.append(entries)?
            }
            (GroupChange::BaseEntries(_), Some(current), None) => {
                return Err(current.contradiction_error());
            }
            (_, Some(current), rewrite) => {
                // The system group is not archived, because its snapshot is a single chunk. A group
                // with one replica has no follower that could need the entries.
                if let Some(slice) = current.apply_change(change)?
                    && group != GroupId::SYSTEM
                    && current.log.start.membership.nodes.len() > 1
                {
                    self.compacted_bytes +=
                        slice.entries.iter().map(Entry::size_bytes).sum::<usize>();
                    self.compacted.push(CompactedEntries { group, replica, slice });
                }
                // The log has changed, so discard any unfinished copy of it, which is now out of
                // date.
                *rewrite = None;
            }
            // Recovery found a change to a group whose log is not known yet. Either the WAL
            // segments with the group's earlier records were deleted, or a crash interrupted a
            // rewrite of its log. Skip the record, because a complete copy of the log should
            // follow. If none does, `finish_recovery` fails.
            (_, None, rewrite) if self.recovering => *rewrite = None,
            _ => return Err(GroupLogError::Incomplete { group, replica }),
        }
        mirrored.finish_rewrite()
    }

    /// Returns the log of `group`, if it has a local replica.
    pub fn get(&self, group: GroupId) -> Option<&StoredLog> {
        self.groups.get(&group)?.current.as_ref().map(|current| &current.log)
    }

    /// Returns the groups that have a local replica.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups.keys().copied()
    }

    /// Returns WAL records that contain new copies of Raft logs. A log is copied if it still
    /// depends on a WAL record at or before the LSN `through`. Once all such logs have been copied,
    /// the WAL can be truncated through that LSN.
    ///
    /// Each call returns the complete logs of some groups, to be written in one commit. The caller
    /// repeats the call and the commit until the result is empty. The caller must not commit other
    /// Raft records between a call and its commit. No record exceeds `max_record_bytes` unless a
    /// single entry does.
    pub(crate) fn records_to_rewrite(
        &self,
        through: Lsn,
        max_record_bytes: usize,
    ) -> Vec<GroupRecord> {
        let mut records: Vec<GroupRecord> = Vec::new();
        let mut bytes = 0;
        for current in self.replica_logs().filter(|current| current.base_lsn <= through) {
            if bytes >= REWRITE_BATCH_BYTES {
                break;
            }
            let first = records.len();
            current.append_rewrite_records(max_record_bytes, &mut records);
            bytes += records[first..].iter().map(GroupRecord::encoded_len).sum::<usize>();
        }
        records
    }

    /// Returns the size of the entries that [`GroupLogs::take_compacted`] would return.
    pub(crate) fn compacted_bytes(&self) -> usize {
        self.compacted_bytes
    }

    /// Returns the entries that have been compacted since the last call.
    pub(crate) fn take_compacted(&mut self) -> Vec<CompactedEntries> {
        self.compacted_bytes = 0;
        std::mem::take(&mut self.compacted)
    }

    /// Returns the total number of entries in all groups.
    pub fn entry_count(&self) -> usize {
        self.replica_logs().map(|current| current.log.entries.len()).sum()
    }

    /// Returns the total size of all entries, as counted by [`Entry::size_bytes`].
    pub fn entry_bytes(&self) -> usize {
        self.replica_logs().map(|current| current.bytes).sum()
    }

    fn replica_logs(&self) -> impl Iterator<Item = &ReplicaLog> {
        self.groups.values().filter_map(|mirrored| mirrored.current.as_ref())
    }
}

impl GroupLogState {
    /// Replaces the current log with its new copy in the WAL, if all entries of that copy have been
    /// applied. Fails if the copy differs from the current log.
    fn finish_rewrite(&mut self) -> Result<(), GroupLogError> {
        let is_complete = |(rewrite, last): &mut (ReplicaLog, LogIndex)| {
            rewrite.log.last_position().index >= *last
        };
        let Some((rewrite, last)) = self.rewrite.take_if(is_complete) else { return Ok(()) };
        let matches_current =
            self.current.as_ref().is_none_or(|current| current.log == rewrite.log);
        if rewrite.log.last_position().index != last || !matches_current {
            return Err(rewrite.contradiction_error());
        }
        // The new copy starts at a later LSN, so this group no longer prevents older WAL segments
        // from being deleted.
        self.current = Some(rewrite);
        Ok(())
    }
}

/// An error from committing records to the WAL and applying them to the in-memory Raft logs
/// ([`GroupLogs`]).
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// The WAL operation failed.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The records are in the WAL, but they are inconsistent with a group's log.
    #[error(transparent)]
    Group(#[from] GroupLogError),
}

/// Commits `records` to the WAL and applies the Raft records among them to `group_logs`. Returns
/// the LSN of the last record.
///
/// Because the WAL is borrowed exclusively, records reach `group_logs` in WAL order. Blocks on disk
/// I/O.
///
/// # Errors
/// Returns [`CommitError::Wal`] if [`Wal::commit`] fails. After [`CommitError::Group`], neither the
/// WAL nor this process can be trusted.
pub fn commit_and_apply_records<'a>(
    wal: &mut Wal,
    group_logs: &Mutex<GroupLogs>,
    records: impl IntoIterator<Item: Into<WalRecordRef<'a>>, IntoIter: Clone>,
) -> Result<Lsn, CommitError> {
    let records = records.into_iter().map(Into::<WalRecordRef<'a>>::into);
    let first = wal.last_lsn().0 + 1;
    let last = wal.commit(records.clone())?;
    let mut group_logs = group_logs.lock();
    for (lsn, record) in (first..).map(Lsn).zip(records) {
        if let WalRecordRef::Record(WalRecord::Group(record)) = record {
            group_logs.apply_record(lsn, record)?;
        }
    }
    Ok(last)
}

/// Deletes the WAL segments up to `lsn` and returns how many were deleted.
///
/// Raft state that exists only in those segments is first rewritten, in batches so that other
/// commits can interleave. Blocks on disk I/O.
///
/// # Errors
/// Fails like [`commit_and_apply_records`] and [`Wal::truncate_through`]. Segments that were not
/// deleted remain for the next call.
pub fn truncate_wal_through(
    wal: &Mutex<Wal>,
    group_logs: &Mutex<GroupLogs>,
    lsn: Lsn,
) -> Result<usize, CommitError> {
    loop {
        // Hold the WAL lock from collecting the records to rewrite until they are committed, so
        // that no Raft log can change in between. The lock is released after each batch to let
        // other commits run.
        let mut wal = wal.lock();
        let Some(through) = wal.last_truncatable_lsn(lsn) else { return Ok(0) };
        let max_record_bytes = MAX_REWRITE_RECORD_BYTES.min(wal.max_record_bytes());
        let to_rewrite = group_logs.lock().records_to_rewrite(through, max_record_bytes);
        // No group depends on the old segments any longer, so they can be deleted.
        if to_rewrite.is_empty() {
            return Ok(wal.truncate_through(through)?);
        }
        let to_rewrite: Vec<WalRecord> = to_rewrite.into_iter().map(WalRecord::Group).collect();
        commit_and_apply_records(&mut wal, group_logs, &to_rewrite)?;
        // After a plain unlock, this thread would get the lock again before a waiting commit.
        MutexGuard::unlock_fair(wal);
    }
}

#[cfg(test)]
mod tests;
