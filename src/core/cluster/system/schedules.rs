//! The backup schedules in the system state.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::system::backups::BackupState;
use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::types::is_default;

/// Maximum number of backup schedules. The number of schedules and the length of their destinations
/// are limited because every node stores them.
const MAX_SCHEDULES: usize = 64;
const MAX_DESTINATION_BYTES: usize = 1024;

/// The minimum interval between scheduled backups: one minute.
const MIN_INTERVAL_MS: u64 = 60_000;

/// The number of backups that a new schedule retains by default.
const DEFAULT_KEEP: u32 = 7;

/// The longest time between the full backups of a new schedule that retains by age: one day.
const DEFAULT_CHAIN_MS: u64 = 24 * 3_600_000;

/// How many backups a schedule may retain by age, so that its destination can still be listed. At one
/// a minute, this is 34 days.
const MAX_BACKUPS_IN_PERIOD: u64 = 50_000;

/// How many full backups a schedule may retain by age, unless it takes at most one a day or the
/// operator has asked for more.
const MAX_IMPLICIT_FULL_BACKUPS: u64 = 100;

/// A schedule for automatic backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// The interval between backups, in milliseconds.
    pub interval_ms: u64,
    /// How many of the most recent backups to retain. An older backup is retained as well if a
    /// retained incremental backup is based on it.
    pub keep: u32,
    /// The backups that restore any time within this period are retained too. 0 for no period.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_for_ms: u64,
    /// How often a full backup is taken: one in every `full_every` backups. The others are
    /// incremental backups based on the previous one.
    pub full_every: u32,
    /// The keyspaces to back up. If empty, all keyspaces are backed up.
    pub keyspaces: BTreeSet<String>,
    /// The time for which the last successful backup was scheduled, in Unix milliseconds.
    pub last_scheduled_ms: Option<u64>,
    /// The time at which the last successful backup completed, in Unix milliseconds.
    pub last_success_ms: Option<u64>,
    /// The error of the last attempt, if it failed.
    pub error: Option<String>,
}

/// A change to the options of a schedule. Absent options keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are those of `BackupSchedule`")]
pub struct ScheduleChange {
    pub interval_ms: Option<u64>,
    pub keep: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_for_ms: Option<u64>,
    pub full_every: Option<u32>,
    pub keyspaces: Option<BTreeSet<String>>,
}

impl ScheduleChange {
    /// The protocol version that introduced changes of single options, and retention by age.
    pub const SINCE: ProtocolVersion = ProtocolVersion(2);

    /// Returns the changed schedule. A new one has defaults for all options but the interval.
    pub fn apply_to(&self, current: Option<&BackupSchedule>) -> BackupSchedule {
        let current = current.cloned().unwrap_or_else(|| self.defaults());
        BackupSchedule {
            interval_ms: self.interval_ms.unwrap_or(current.interval_ms),
            keep: self.keep.unwrap_or(current.keep),
            keep_for_ms: self.keep_for_ms.unwrap_or(current.keep_for_ms),
            full_every: self.full_every.unwrap_or(current.full_every),
            keyspaces: self.keyspaces.clone().unwrap_or(current.keyspaces),
            ..current
        }
    }

    /// Returns a suitable `full_every` if the change has none, and keeping the `current` one would
    /// newly retain a large number of full backups.
    pub fn missing_full_every(&self, current: &BackupSchedule) -> Option<u32> {
        let changed = self.apply_to(Some(current));
        let limit = MAX_IMPLICIT_FULL_BACKUPS.max(current.full_backups_in_period());
        let suitable = changed.default_full_every();
        let is_excessive =
            changed.full_backups_in_period() > limit && changed.full_every < suitable;
        (self.full_every.is_none() && is_excessive).then_some(suitable)
    }

    fn defaults(&self) -> BackupSchedule {
        let given = BackupSchedule {
            interval_ms: self.interval_ms.unwrap_or(0),
            keep_for_ms: self.keep_for_ms.unwrap_or(0),
            ..BackupSchedule::default()
        };
        let keep = if given.keep_for_ms == 0 { DEFAULT_KEEP } else { 1 };
        BackupSchedule { keep, full_every: given.default_full_every(), ..given }
    }
}

impl BackupState {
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
        let BackupSchedule { last_scheduled_ms, last_success_ms, .. } =
            previous.unwrap_or_default();
        let updated = BackupSchedule { last_scheduled_ms, last_success_ms, ..schedule.clone() };
        self.schedules.insert(destination.to_owned(), updated);
        let BackupSchedule { interval_ms, keep, keep_for_ms, full_every, .. } = *schedule;
        let reason = format!("must be at least {MIN_INTERVAL_MS} (--every 1m)");
        ensure(interval_ms >= MIN_INTERVAL_MS, "interval_ms", interval_ms, reason)?;
        ensure(keep > 0, "keep", keep, "must be at least 1")?;
        let reason = format!(
            "would retain more than {MAX_BACKUPS_IN_PERIOD} backups; shorten it, and keep older \
             backups with a less frequent schedule for another destination"
        );
        ensure(
            keep_for_ms / interval_ms <= MAX_BACKUPS_IN_PERIOD,
            "keep_for_ms",
            keep_for_ms,
            reason,
        )?;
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

    /// Records when a scheduled backup completed, or why it failed. Does nothing if the schedule
    /// has been removed.
    pub(super) fn record_scheduled_backup_result(
        &mut self,
        destination: &str,
        scheduled_ms: u64,
        result: Result<u64, String>,
    ) {
        let Some(schedule) = self.schedules.get_mut(destination) else { return };
        if let Ok(completed_ms) = result {
            schedule.last_scheduled_ms =
                schedule.plausible_last_scheduled_ms(scheduled_ms).max(Some(scheduled_ms));
            schedule.last_success_ms = Some(completed_ms);
        }
        schedule.error = result.err();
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
        (self.plausible_last_scheduled_ms(scheduled_ms) < Some(scheduled_ms))
            .then_some(scheduled_ms)
    }

    /// Returns the scheduled time of the last success, unless it is far after `scheduled_ms`. Such
    /// a time comes from a wrong clock, and would suspend the schedule until it is reached.
    fn plausible_last_scheduled_ms(&self, scheduled_ms: u64) -> Option<u64> {
        let limit_ms = scheduled_ms.saturating_add(self.interval_ms.saturating_mul(2));
        self.last_scheduled_ms.filter(|last_ms| *last_ms <= limit_ms)
    }

    /// Returns whether the backup scheduled at `scheduled_ms` is a full backup. If a full backup was
    /// missed, the next one takes its place, because only whole chains expire.
    pub fn is_full_backup(&self, scheduled_ms: u64) -> bool {
        let chain_start_ms = scheduled_ms - scheduled_ms % self.chain_ms();
        scheduled_ms == chain_start_ms
            || self.last_scheduled_ms.is_some_and(|last_ms| last_ms < chain_start_ms)
    }

    /// Returns the time between two full backups.
    fn chain_ms(&self) -> u64 {
        self.interval_ms.saturating_mul(self.full_every.into()).max(1)
    }

    fn full_backups_in_period(&self) -> u64 {
        self.keep_for_ms / self.chain_ms()
    }

    fn default_full_every(&self) -> u32 {
        let chain_ms = self.keep_for_ms.min(DEFAULT_CHAIN_MS);
        (chain_ms / self.interval_ms.max(MIN_INTERVAL_MS)).max(1) as u32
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
    fn change_keeps_absent_options() {
        let change = ScheduleChange { keep: Some(30), ..ScheduleChange::default() };
        let changed = change.apply_to(Some(&hourly_schedule()));
        assert_eq!(changed, BackupSchedule { keep: 30, ..hourly_schedule() });
        assert!(BackupState::default().set_schedule("/b", Some(&change.apply_to(None))).is_err());
    }

    #[test]
    fn scheduled_time_is_stable_until_backup_succeeds() {
        let mut backups = BackupState::default();
        backups.set_schedule("/b", Some(&hourly_schedule())).unwrap();
        let pending =
            |backups: &BackupState, now_ms| backups.schedules["/b"].due_backup_time_ms(now_ms);
        assert_eq!(pending(&backups, 7 * HOUR_MS + 1), Some(7 * HOUR_MS));
        assert_eq!(pending(&backups, 8 * HOUR_MS - 1), Some(7 * HOUR_MS));
        backups.record_scheduled_backup_result("/b", 7 * HOUR_MS, Err("disk full".to_owned()));
        assert_eq!(
            pending(&backups, 8 * HOUR_MS - 1),
            Some(7 * HOUR_MS),
            "a failed backup is still pending"
        );
        backups.record_scheduled_backup_result("/b", 7 * HOUR_MS, Ok(7 * HOUR_MS + 9));
        assert_eq!(backups.schedules["/b"].last_success_ms, Some(7 * HOUR_MS + 9));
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
        let late = BackupSchedule { last_scheduled_ms: Some(5 * HOUR_MS), ..hourly_schedule() };
        assert!(late.is_full_backup(7 * HOUR_MS), "it replaces the missed one");
    }

    #[test]
    fn retention_by_age_does_not_default_to_many_full_backups() {
        let change = ScheduleChange {
            interval_ms: Some(MIN_INTERVAL_MS),
            keep_for_ms: Some(7 * 24 * HOUR_MS),
            ..ScheduleChange::default()
        };
        let new = change.apply_to(None);
        assert_eq!((new.keep, new.full_every), (1, 1440));
        assert_eq!(change.missing_full_every(&new), None);
        let year = BackupSchedule { keep_for_ms: 365 * 24 * HOUR_MS, ..new.clone() };
        assert!(BackupState::default().set_schedule("/b", Some(&year)).is_err());
        assert!(BackupState::default().set_schedule("/b", Some(&new)).is_ok());
        assert_eq!(change.missing_full_every(&hourly_schedule()), Some(1440));
        let explicit = ScheduleChange { full_every: Some(1), ..change.clone() };
        assert_eq!(explicit.missing_full_every(&hourly_schedule()), None);
        assert_eq!(change.missing_full_every(&explicit.apply_to(None)), None);
    }
}
