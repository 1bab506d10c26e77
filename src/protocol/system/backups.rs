//! Backups as far as the whole cluster must agree on them: their schedules, and the keyspaces that
//! are being restored.
//!
//! A keyspace is marked from before its first row is restored until after its last. So whoever
//! restores it again goes on where it was broken off, and nobody takes it for whole before. Each
//! run of a restoration has a number. The last one that was begun counts, and earlier ones give up.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::protocol::system::keyspace::{Keyspace, Mode, ReplicationAsked};
use crate::protocol::system::refusal::{SystemRefusal, rule};
use crate::protocol::system::settings::{KeyspaceLimits, LimitsAsked, Replication};
use crate::types::{KeyspaceId, LogIndex, Merge};

/// Schedules at once, and bytes of a destination: every node holds them.
const SCHEDULES_MAX: usize = 64;
const DESTINATION_BYTES_MAX: usize = 1024;

/// The shortest time between two backups of a schedule: a minute.
const INTERVAL_MS_MIN: u64 = 60_000;

/// Schedules, and keyspaces that are not whole yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    /// The schedules, by destination.
    pub schedules: BTreeMap<String, Schedule>,
    /// Keyspaces that lack rows, with the backups that these are to come from.
    pub restoring: BTreeMap<KeyspaceId, String>,
    /// The number of the run that restores each of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<KeyspaceId, u64>,
    /// The last entry by which a keyspace was restored. Restored rows have old stamps, so no backup
    /// finds them by what changed since one from before.
    #[serde(default)]
    pub restored: BTreeMap<KeyspaceId, LogIndex>,
}

/// Backups that the cluster makes by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// How often, in milliseconds.
    pub every_ms: u64,
    /// How many are kept, besides those that these build on.
    pub keep: u32,
    /// One of so many is full; the others add to the one before them.
    pub full_every: u32,
    /// The keyspaces; all of them when empty.
    #[serde(default)]
    pub keyspaces: BTreeSet<String>,
    /// When the last one was due that succeeded, in Unix milliseconds.
    pub made_ms: Option<u64>,
    /// Why the last attempt failed, if it did.
    pub error: Option<String>,
}

/// A change of schedules, or the beginning or the end of a restoration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupCommand {
    /// A destination gets a schedule, or loses it.
    Schedule {
        destination: String,
        /// The schedule; none any more when absent.
        schedule: Option<Schedule>,
    },
    /// A backup of a schedule has succeeded, or failed for now.
    Made { destination: String, due_ms: u64, error: Option<String> },
    /// Keyspaces are restored from now on: all of them, or none if one cannot be.
    Restore {
        /// The backup, and where it lies.
        backup: String,
        keyspaces: Vec<Restoration>,
        /// The number of this run. Programs before protocol 11 do not name it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        run: Option<u64>,
    },
    /// All rows of keyspaces are restored.
    Restored {
        keyspaces: BTreeSet<KeyspaceId>,
        /// The run that did so, as [`BackupCommand::Restore`] names it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        run: Option<u64>,
        /// The backup that the rows are from: programs of protocol 10 name it in place of the run.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backup: Option<String>,
    },
}

/// A keyspace that is to be as it is in a backup. It is created, or exists and may be written over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restoration {
    /// The name that it is to have.
    pub name: String,
    pub mode: Mode,
    pub merge: Merge,
    /// N, R and W, if it is created.
    pub replication: ReplicationAsked,
    pub limits: LimitsAsked,
    /// Whether keys that are there may be written over.
    pub overwrites: bool,
}

impl Restoration {
    /// Asks for a keyspace as it was, in a cluster whose strong keyspaces have this N, if any.
    pub fn new(keyspace: Keyspace, strong_factor: Option<u32>, overwrites: bool) -> Restoration {
        let Keyspace { id, name, mode, replication, limits, .. } = keyspace;
        let Replication { factor, read_quorum, write_quorum } = replication;
        let replication = match (mode, strong_factor) {
            // All strong keyspaces have the N of the first.
            (Mode::Strong, Some(_)) => ReplicationAsked::default(),
            _ => ReplicationAsked {
                factor: Some(factor),
                read_quorum: Some(read_quorum),
                write_quorum: Some(write_quorum),
            },
        };
        let KeyspaceLimits { operations_per_second, bytes_per_second } = limits;
        let limits = LimitsAsked { operations_per_second, bytes_per_second };
        Restoration { name, mode, merge: id.merge(), replication, limits, overwrites }
    }
}

impl Backups {
    /// Whether this run is the last that was begun into a keyspace, and not over.
    pub fn is_restored_by(&self, keyspace: KeyspaceId, run: u64) -> bool {
        self.runs.get(&keyspace) == Some(&run)
    }

    /// A keyspace has all its rows, or is gone.
    pub(super) fn end_restoration(&mut self, keyspace: KeyspaceId) {
        self.restoring.remove(&keyspace);
        self.runs.remove(&keyspace);
    }

    /// Another schedule, or none. What is known of earlier backups stays.
    pub(super) fn schedule(
        &mut self,
        destination: &str,
        schedule: Option<&Schedule>,
    ) -> Result<(), SystemRefusal> {
        let before = self.schedules.remove(destination);
        let Some(schedule) = schedule else {
            let what = "schedule for".to_owned();
            let name = destination.to_owned();
            return before.map(drop).ok_or(SystemRefusal::Missing { what, name });
        };
        let made_ms = before.and_then(|before| before.made_ms);
        self.schedules.insert(destination.to_owned(), Schedule { made_ms, ..schedule.clone() });
        let Schedule { every_ms, keep, full_every, .. } = *schedule;
        let right = format!("{INTERVAL_MS_MIN} at least");
        rule(every_ms >= INTERVAL_MS_MIN, "every_ms", every_ms, right)?;
        rule(keep > 0, "keep", keep, "1 at least")?;
        rule(full_every > 0, "full_every", full_every, "1 at least")?;
        let length = destination.len();
        let right = format!("{DESTINATION_BYTES_MAX} bytes at most");
        rule(length <= DESTINATION_BYTES_MAX, "destination", destination, right)?;
        let count = self.schedules.len();
        let right = format!("{SCHEDULES_MAX} at most");
        rule(count <= SCHEDULES_MAX, "schedules", count, right)
    }

    /// Notes what came of a backup that was due. A schedule that is gone meanwhile stays so.
    pub(super) fn made(&mut self, destination: &str, due_ms: u64, error: Option<&String>) {
        let Some(schedule) = self.schedules.get_mut(destination) else { return };
        schedule.error = error.cloned();
        if error.is_none() {
            schedule.made_ms = schedule.made_ms.max(Some(due_ms));
        }
    }
}

impl Schedule {
    /// When the backup was due that is to be made now; `None` until the next one is. Every node
    /// finds the same moment, and so goes on with what another one has begun.
    pub fn due_ms(&self, now_ms: u64) -> Option<u64> {
        let due_ms = now_ms - now_ms.checked_rem(self.every_ms)?;
        (self.made_ms < Some(due_ms)).then_some(due_ms)
    }

    /// Whether the backup that was due then is a full one.
    pub fn is_full(&self, due_ms: u64) -> bool {
        (due_ms / self.every_ms.max(1)).is_multiple_of(u64::from(self.full_every))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn hourly() -> Schedule {
        Schedule { every_ms: HOUR_MS, keep: 2, full_every: 3, ..Schedule::default() }
    }

    #[test]
    fn every_node_finds_the_same_moment_until_a_backup_has_succeeded() {
        let mut backups = Backups::default();
        backups.schedule("/b", Some(&hourly())).unwrap();
        let due = |backups: &Backups, now_ms| backups.schedules["/b"].due_ms(now_ms);
        assert_eq!(due(&backups, 7 * HOUR_MS + 1), Some(7 * HOUR_MS));
        assert_eq!(due(&backups, 8 * HOUR_MS - 1), Some(7 * HOUR_MS));
        backups.made("/b", 7 * HOUR_MS, Some(&"no room".to_owned()));
        assert_eq!(due(&backups, 8 * HOUR_MS - 1), Some(7 * HOUR_MS), "it failed");
        backups.made("/b", 7 * HOUR_MS, None);
        assert_eq!(backups.schedules["/b"].error, None);
        assert_eq!(due(&backups, 8 * HOUR_MS - 1), None);
        assert_eq!(due(&backups, 8 * HOUR_MS), Some(8 * HOUR_MS));
        let daily = Schedule { every_ms: 24 * HOUR_MS, ..hourly() };
        backups.schedule("/b", Some(&daily)).unwrap();
        assert_eq!(due(&backups, 8 * HOUR_MS), None, "what was made stays known");
    }

    #[test]
    fn one_of_so_many_is_full() {
        let full = |hour| hourly().is_full(hour * HOUR_MS);
        assert_eq!([6, 7, 8, 9].map(full), [true, false, false, true]);
    }
}
