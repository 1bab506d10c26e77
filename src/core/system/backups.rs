//! The replicated backup state: backup schedules, and the keyspaces that are being restored.
//!
//! A keyspace is marked as restoring before its first row is restored, and the mark is cleared
//! after its last row is restored. The mark lets an interrupted restore resume, and prevents a
//! partly restored keyspace from being treated as complete. Each restore attempt, called a run, has
//! a number. If several runs restore the same keyspace, the most recently started one continues and
//! the others abort.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::system::keyspace::{Keyspace, Mode, ReplicationOptions};
use crate::system::limits::{KeyspaceLimits, LimitOptions};
use crate::system::rejection::{SystemRejection, ensure};
use crate::system::replication::Replication;
use crate::types::{KeyspaceId, LogIndex, MergeStrategy};

/// Maximum number of backup schedules. The number of schedules and the length of their destinations
/// are limited because every node stores them.
const MAX_SCHEDULES: usize = 64;
const MAX_DESTINATION_BYTES: usize = 1024;

/// The minimum interval between scheduled backups: one minute.
const MIN_INTERVAL_MS: u64 = 60_000;

/// Backup schedules and restores in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The schedules by destination.
    pub schedules: BTreeMap<String, BackupSchedule>,
    /// Maps each keyspace that is being restored to its source backup.
    pub restoring: BTreeMap<KeyspaceId, String>,
    /// For each keyspace that is being restored, the number that identifies the latest restore
    /// attempt (run).
    pub runs: BTreeMap<KeyspaceId, u64>,
    /// The index in the system group's Raft log at which each keyspace was last restored.
    ///
    /// Backups use this to detect a restore. Restored rows keep their old timestamps, so an
    /// incremental backup would miss them if its base backup was taken before the restore.
    pub restored: BTreeMap<KeyspaceId, LogIndex>,
}

/// A schedule for automatic backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// The interval between backups, in milliseconds.
    pub interval_ms: u64,
    /// How many of the most recent backups to retain. An older backup is retained as well if a
    /// retained incremental backup is based on it.
    pub keep: u32,
    /// How often a full backup is taken: one in every `full_every` backups. The others are
    /// incremental backups based on the previous one.
    pub full_every: u32,
    /// The keyspaces to back up. If empty, all keyspaces are backed up.
    pub keyspaces: BTreeSet<String>,
    /// The scheduled time of the last successful backup, in Unix milliseconds.
    pub last_success_ms: Option<u64>,
    /// The error of the last attempt, if it failed.
    pub error: Option<String>,
}

/// A command that changes a backup schedule, or marks the start or end of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupCommand {
    /// Sets or removes the schedule for a destination.
    BackupSchedule {
        /// The location to which backups are written, at most 1,024 bytes long. It also identifies
        /// the schedule: each destination has at most one.
        destination: String,
        /// The new schedule. If absent, the schedule is removed.
        schedule: Option<BackupSchedule>,
    },
    /// Records the result of an attempt at a scheduled backup.
    RecordResult {
        /// The destination that identifies the schedule. The result is ignored if the schedule has
        /// been removed.
        destination: String,
        /// The time for which the backup was scheduled (not when it ran), in Unix milliseconds.
        scheduled_ms: u64,
        /// The error message if the attempt failed, or `None` if it succeeded.
        error: Option<String>,
    },
    /// Starts restoring keyspaces. If any of them cannot be restored, the whole command is
    /// rejected.
    Restore {
        /// The location and name of the backup.
        backup: String,
        /// The keyspaces to restore into, each with the settings to use if it has to be created.
        keyspaces: Vec<RestoreTarget>,
        /// The number that identifies this restore attempt.
        run: u64,
    },
    /// Marks the restore of the keyspaces as complete.
    Restored {
        /// The keyspaces whose rows have all been restored.
        keyspaces: BTreeSet<KeyspaceId>,
        /// The number that identifies the restore attempt that completed, as given in
        /// [`BackupCommand::Restore`].
        run: u64,
    },
}

/// A keyspace to restore from a backup. It is created if it does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreTarget {
    /// The name of the keyspace to restore into.
    pub name: String,
    pub(crate) mode: Mode,
    pub(crate) merge: MergeStrategy,
    /// N, R and W, used if the keyspace is created.
    pub(crate) replication: ReplicationOptions,
    pub(crate) limits: LimitOptions,
    /// Whether the keys of an existing keyspace may be overwritten.
    pub(crate) overwrite: bool,
}

impl RestoreTarget {
    /// Returns a target with the settings of the backed-up keyspace. `strong_factor` is the
    /// replication factor that all strong keyspaces in the cluster share, or `None` if it is not
    /// set yet.
    pub fn new(keyspace: Keyspace, strong_factor: Option<u32>, overwrite: bool) -> RestoreTarget {
        let Keyspace { id, name, mode, replication, limits, .. } = keyspace;
        let Replication { factor, read_quorum, write_quorum } = replication;
        let replication = match (mode, strong_factor) {
            // All strong keyspaces in the cluster share one replication factor, which is already
            // set, so do not use the one from the backup.
            (Mode::Strong, Some(_)) => ReplicationOptions::default(),
            _ => ReplicationOptions {
                factor: Some(factor),
                read_quorum: Some(read_quorum),
                write_quorum: Some(write_quorum),
            },
        };
        let KeyspaceLimits { operations_per_second, bytes_per_second } = limits;
        let limits = LimitOptions { operations_per_second, bytes_per_second };
        RestoreTarget { name, mode, merge: id.merge_strategy(), replication, limits, overwrite }
    }
}

impl BackupState {
    /// Returns whether the restore attempt numbered `run` is the keyspace's latest one and is still
    /// in progress.
    pub fn is_current_restore_attempt(&self, keyspace: KeyspaceId, run: u64) -> bool {
        self.runs.get(&keyspace) == Some(&run)
    }

    /// Clears the restore state of a keyspace that has been fully restored or dropped.
    pub(super) fn finish_restore(&mut self, keyspace: KeyspaceId) {
        self.restoring.remove(&keyspace);
        self.runs.remove(&keyspace);
    }

    /// Sets or removes a schedule. Replacing a schedule preserves the time of its last success.
    pub(super) fn set_schedule(
        &mut self,
        destination: &str,
        schedule: Option<&BackupSchedule>,
    ) -> Result<(), SystemRejection> {
        let previous = self.schedules.remove(destination);
        let Some(schedule) = schedule else {
            let kind = "backup schedule for destination".to_owned();
            let name = destination.to_owned();
            return previous.map(drop).ok_or(SystemRejection::NotFound { kind, name });
        };
        let last_success_ms = previous.and_then(|previous| previous.last_success_ms);
        self.schedules
            .insert(destination.to_owned(), BackupSchedule { last_success_ms, ..schedule.clone() });
        let BackupSchedule { interval_ms, keep, full_every, .. } = *schedule;
        let reason = format!("must be at least {MIN_INTERVAL_MS}");
        ensure(interval_ms >= MIN_INTERVAL_MS, "interval_ms", interval_ms, reason)?;
        ensure(keep > 0, "keep", keep, "must be at least 1")?;
        ensure(full_every > 0, "full_every", full_every, "must be at least 1")?;
        let length = destination.len();
        let reason = format!("must be at most {MAX_DESTINATION_BYTES} bytes");
        ensure(length <= MAX_DESTINATION_BYTES, "destination", destination, reason)?;
        let count = self.schedules.len();
        let reason = format!(
            "a cluster can have at most {MAX_SCHEDULES} backup schedules; remove one first"
        );
        ensure(count <= MAX_SCHEDULES, "number of schedules", count, reason)
    }

    /// Records the result of a scheduled backup. Does nothing if the schedule has been removed.
    pub(super) fn record_scheduled_backup_result(
        &mut self,
        destination: &str,
        scheduled_ms: u64,
        error: Option<&String>,
    ) {
        let Some(schedule) = self.schedules.get_mut(destination) else { return };
        schedule.error = error.cloned();
        if error.is_none() {
            schedule.last_success_ms = schedule.last_success_ms.max(Some(scheduled_ms));
        }
    }
}

impl BackupSchedule {
    /// Returns the scheduled time of the most recent backup that is due, or `None` if that backup
    /// has already succeeded.
    ///
    /// The time is a multiple of the interval, so all nodes compute the same time. Any node can
    /// therefore resume a backup that another node started.
    pub fn due_backup_time_ms(&self, now_ms: u64) -> Option<u64> {
        let scheduled_ms = now_ms - now_ms.checked_rem(self.interval_ms)?;
        (self.last_success_ms < Some(scheduled_ms)).then_some(scheduled_ms)
    }

    /// Returns whether the backup scheduled at `scheduled_ms` is a full backup.
    pub fn is_full_backup(&self, scheduled_ms: u64) -> bool {
        (scheduled_ms / self.interval_ms.max(1)).is_multiple_of(u64::from(self.full_every))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn hourly_schedule() -> BackupSchedule {
        BackupSchedule { interval_ms: HOUR_MS, keep: 2, full_every: 3, ..BackupSchedule::default() }
    }

    #[test]
    fn scheduled_time_is_stable_until_backup_succeeds() {
        let mut backups = BackupState::default();
        backups.set_schedule("/b", Some(&hourly_schedule())).unwrap();
        let pending =
            |backups: &BackupState, now_ms| backups.schedules["/b"].due_backup_time_ms(now_ms);
        assert_eq!(pending(&backups, 7 * HOUR_MS + 1), Some(7 * HOUR_MS));
        assert_eq!(pending(&backups, 8 * HOUR_MS - 1), Some(7 * HOUR_MS));
        backups.record_scheduled_backup_result("/b", 7 * HOUR_MS, Some(&"disk full".to_owned()));
        assert_eq!(
            pending(&backups, 8 * HOUR_MS - 1),
            Some(7 * HOUR_MS),
            "a failed backup is still pending"
        );
        backups.record_scheduled_backup_result("/b", 7 * HOUR_MS, None);
        assert_eq!(backups.schedules["/b"].error, None);
        assert_eq!(pending(&backups, 8 * HOUR_MS - 1), None);
        assert_eq!(pending(&backups, 8 * HOUR_MS), Some(8 * HOUR_MS));
        let daily = BackupSchedule { interval_ms: 24 * HOUR_MS, ..hourly_schedule() };
        backups.set_schedule("/b", Some(&daily)).unwrap();
        assert_eq!(pending(&backups, 8 * HOUR_MS), None, "the last success is preserved");
    }

    #[test]
    fn every_nth_scheduled_backup_is_a_full_backup() {
        let full = |hour| hourly_schedule().is_full_backup(hour * HOUR_MS);
        assert_eq!([6, 7, 8, 9].map(full), [true, false, false, true]);
    }
}
