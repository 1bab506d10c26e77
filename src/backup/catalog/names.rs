//! Times as they appear in the names of backups, and in `restore --at`.

use prost_types::Timestamp;

const SCHEDULED_PREFIX: &str = "scheduled-";

/// What the name of a scheduled backup states, even if its files cannot be read.
pub(super) struct ScheduledName<'a> {
    /// The scheduled time, as [`backup_name_for_time`] formats it. The backup started no earlier.
    pub(super) time: &'a str,
    pub(super) cluster_id: &'a str,
}

impl ScheduledName<'_> {
    /// Returns `None` for the name of a manual backup.
    pub(super) fn parse(name: &str) -> Option<ScheduledName<'_>> {
        let (time, cluster_id) = name.strip_prefix(SCHEDULED_PREFIX)?.split_once('-')?;
        // An operator may have chosen a name such as `scheduled-maintenance-1`.
        let has_time = time.starts_with(|c: char| c.is_ascii_digit()) && time.ends_with('z');
        has_time.then_some(ScheduledName { time, cluster_id })
    }
}

/// Returns the name of a scheduled backup. It includes the cluster ID, because several clusters may
/// have the same schedule and destination.
pub fn scheduled_backup_name(scheduled_ms: u64, cluster_id: &str) -> String {
    format!("{SCHEDULED_PREFIX}{}-{cluster_id}", backup_name_for_time(scheduled_ms))
}

/// Formats a time as a backup name, such as `20261223t005403z`.
pub fn backup_name_for_time(unix_ms: u64) -> String {
    format_time(unix_ms - unix_ms % 1000).to_lowercase().replace(['-', ':'], "")
}

/// Formats a time in RFC 3339. It keeps the milliseconds, so that `restore --at` with the result
/// selects a backup that completed at that time.
pub fn format_time(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    Timestamp { seconds, nanos: (unix_ms % 1000) as i32 * 1_000_000 }.to_string()
}

/// Parses a time in RFC 3339 into Unix milliseconds. It must have a time zone, because a guess could
/// restore the wrong hour.
pub fn parse_time(text: &str) -> Option<u64> {
    let (_date, time_of_day) = text.split_once(['T', 't', ' '])?;
    let time: Timestamp =
        text.parse().ok().filter(|_| time_of_day.contains(['Z', 'z', '+', '-']))?;
    let whole_ms = u64::try_from(time.seconds).ok()?.checked_mul(1000)?;
    whole_ms.checked_add(u64::try_from(time.nanos).ok()? / 1_000_000)
}
