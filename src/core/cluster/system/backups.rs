//! The replicated backup state and its commands.
//!
//! Version 0.1.0 restored rows with their old versions into a closed keyspace. Its stored logs and
//! states still describe such restores, and an upgrade is not finalized until they have settled.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::system::keyspace::Keyspace;
pub use crate::cluster::system::restore_target::RestoreTarget;
use crate::cluster::system::schedules::{BackupSchedule, ScheduleChange};
use crate::cluster::system::state::SystemState;
use crate::ring::partition_ids;
use crate::types::{Epoch, KeyspaceId, KeyspacePartition, LogIndex, NodeId};

/// The backup schedules, and the restores of version 0.1.0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The schedules by destination.
    pub schedules: BTreeMap<String, BackupSchedule>,
    /// The keyspaces that an unfinished restore has closed, each with its backup.
    pub restoring: BTreeMap<KeyspaceId, String>,
    /// The latest attempt of each unfinished restore.
    pub runs: BTreeMap<KeyspaceId, u64>,
    /// The index in the system group's log at which each restore ended. Backups and watch tokens
    /// contain it.
    pub restored: BTreeMap<KeyspaceId, LogIndex>,
    /// The nodes without which the restore of each quorum keyspace continued.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) missed: BTreeMap<KeyspaceId, BTreeMap<NodeId, SkippedOwner>>,
}

/// How version 0.1.0 stores that a node was skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SkippedOwner {
    pub(super) latest_ms: u64,
    /// The ring epoch in which the restore ended.
    pub(super) ended_in: Option<Epoch>,
}

/// A command that changes a backup schedule, or one with which version 0.1.0 has logged a restore.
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
    /// Creates the schedule for a destination, or changes some of its options.
    ChangeSchedule {
        /// The destination that identifies the schedule.
        destination: String,
        /// The options to change.
        change: ScheduleChange,
    },
    /// Records the result of an attempt at a scheduled backup.
    RecordResult {
        /// The destination that identifies the schedule. The result is ignored if the schedule has
        /// been removed.
        destination: String,
        /// The time for which the backup was scheduled (not when it ran), in Unix milliseconds.
        scheduled_ms: u64,
        /// The time at which the attempt ended, in Unix milliseconds.
        #[serde(default)]
        ended_ms: u64,
        /// The error message if the attempt failed, or `None` if it succeeded.
        error: Option<String>,
    },
    /// Version 0.1.0 closed these keyspaces to restore into them, and created those that were missing.
    #[allow(missing_docs, reason = "only stored logs contain this")]
    Restore { backup: String, keyspaces: Vec<RestoreTarget>, run: u64 },
    /// Version 0.1.0 continued a restore without some owners.
    #[allow(missing_docs, reason = "only stored logs contain this")]
    SkipOwners { keyspace: KeyspaceId, nodes: BTreeSet<NodeId>, latest_ms: u64 },
    /// Version 0.1.0 completed a restore.
    #[allow(missing_docs, reason = "only stored logs contain this")]
    Restored { keyspaces: BTreeSet<KeyspaceId>, run: u64 },
    /// Opens keyspaces that version 0.1.0 has closed for a restore, with the rows that they have.
    AbortRestore {
        /// The names of the keyspaces. Those that are open are ignored.
        keyspaces: BTreeSet<String>,
    },
}

impl BackupState {
    /// Returns whether an unfinished restore of version 0.1.0 has closed the keyspace.
    pub fn is_restoring(&self, keyspace: KeyspaceId) -> bool {
        self.restoring.contains_key(&keyspace)
    }

    /// Clears the restore state of a keyspace that has been fully restored or dropped.
    pub(super) fn finish_restore(&mut self, keyspace: KeyspaceId) {
        self.restoring.remove(&keyspace);
        self.runs.remove(&keyspace);
    }
}

impl SystemState {
    /// Returns whether some owner of a partition may lack rows that version 0.1.0 has restored. The
    /// partition's next reap floor after the restore proves that none does.
    pub fn may_lack_restored_rows(&self, (keyspace, partition): KeyspacePartition) -> bool {
        let Some(skipped) = self.backups.missed.get(&keyspace) else { return false };
        let floor = self.reap_state().partition_reap_floor(partition);
        skipped.values().any(|owner| owner.ended_in.is_none_or(|ended_in| floor.epoch <= ended_in))
    }

    /// Returns the keyspaces whose restore by version 0.1.0 is unfinished, or has not reached all owners.
    pub fn unsettled_restores(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces().filter(|keyspace| {
            let may_lack_rows = |partition| self.may_lack_restored_rows((keyspace.id, partition));
            self.backups.is_restoring(keyspace.id)
                || (self.backups.missed.contains_key(&keyspace.id)
                    && partition_ids(self.partitions()).any(may_lack_rows))
        })
    }
}
