//! Decides which backups may be deleted.
//!
//! Invariant: no backup is deleted while another may depend on it. An incomplete backup depends on its
//! base, and a backup whose base is unknown counts as a dependent of every backup of its cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::Backup;
use crate::catalog::error::RepositoryError;
use crate::catalog::listing::{BackupCatalog, is_dated_in_future, is_opaque, known_cluster_id};
use crate::catalog::names::ScheduledName;
use crate::catalog::selection::latest_backup_by_keyspace;

/// Which of a cluster's scheduled backups are retained. A backup needs only one of the reasons.
#[derive(Clone, Copy, Debug)]
pub struct RetentionPolicy<'a> {
    /// The cluster. The backups of other clusters are retained, as are all manual backups.
    pub cluster_id: &'a str,
    /// How many of the newest complete backups are retained.
    pub keep: usize,
    /// Every time within this period can be restored. 0 for no period.
    pub keep_for_ms: u64,
    /// The current Unix millisecond.
    pub now_ms: u64,
}

/// What retention has to do.
#[derive(Debug)]
pub struct RetentionPlan {
    /// The backups to delete, chain by chain. Each comes before its base, so the backups that remain
    /// after an interruption can be restored.
    pub expired: Vec<String>,
    /// Why the policy cannot be applied to all backups.
    pub obstacle: Option<RepositoryError>,
}

/// Checks that no backup in the catalog may depend on the one called `name`.
pub fn check_deletable(backups: &BackupCatalog, name: &str) -> Result<(), RepositoryError> {
    if let Some(dependent) = backups.values().find(|it| it.base == name && it.name != name) {
        let dependent = dependent.name.clone();
        return Err(RepositoryError::HasDependent { name: name.to_owned(), dependent });
    }
    // Only a complete backup becomes a base.
    let may_be_base = |it: &&Backup| it.completed_ms.is_some() || !it.error_message.is_empty();
    let Some(backup) = backups.get(name).filter(may_be_base) else { return Ok(()) };
    let mut others = backups.values().filter(|other| other.name != name);
    others
        .find(|other| has_unknown_base(other, known_cluster_id(backup)))
        .map_or(Ok(()), |other| Err(unreadable_error(other)))
}

/// Applies a retention policy to the backups at a destination.
pub fn plan_retention(backups: &BackupCatalog, policy: &RetentionPolicy<'_>) -> RetentionPlan {
    let is_own_scheduled = |backup: &&Backup| {
        ScheduledName::parse(&backup.name).is_some()
            && known_cluster_id(backup) == Some(policy.cluster_id)
    };
    let scheduled = || backups.values().filter(is_own_scheduled);
    // A backup that is dated in the future is retained without displacing those taken after it.
    let managed = scheduled()
        .filter(|it| it.error_message.is_empty() && !is_dated_in_future(it, policy.now_ms));
    let managed: Vec<&Backup> = managed.collect();
    let mut expired: BTreeSet<&str> = managed.iter().map(|backup| &*backup.name).collect();
    for backup in retained_by_policy(&managed, policy) {
        expired.remove(&*backup.name);
    }
    let mut needing = Vec::from_iter(backups.values().filter(|it| !expired.contains(&*it.name)));
    while let Some(backup) = needing.pop() {
        if expired.remove(&*backup.base) {
            needing.push(&backups[&backup.base]);
        }
    }
    let opaque = backups.values().find(|it| has_unknown_base(it, Some(policy.cluster_id)));
    if let Some(opaque) = opaque.filter(|_| !expired.is_empty()) {
        return RetentionPlan { expired: Vec::new(), obstacle: Some(unreadable_error(opaque)) };
    }
    RetentionPlan {
        expired: order_for_deletion(backups, &expired),
        obstacle: scheduled().find(|it| !it.error_message.is_empty()).map(unreadable_error),
    }
}

/// Returns the backups that are retained for their own sake. `scheduled` is ordered by name, and
/// therefore by time.
fn retained_by_policy<'b>(
    scheduled: &[&'b Backup],
    policy: &RetentionPolicy<'_>,
) -> Vec<&'b Backup> {
    let all = || scheduled.iter().copied();
    let complete = || all().filter(|backup| backup.completed_ms.is_some());
    let mut retained = Vec::from_iter(complete().rev().take(policy.keep));
    // A keyspace may have been dropped, or the schedule may no longer include it.
    retained.extend(latest_backup_by_keyspace(all()).into_values());
    if policy.keep_for_ms > 0 {
        let start_ms = policy.now_ms.saturating_sub(policy.keep_for_ms);
        let is_in_period = |backup: &&Backup| backup.completed_ms > Some(start_ms);
        retained.extend(complete().filter(is_in_period));
        // The start of the period is restored from the last backup before it.
        let earlier = complete().filter(|backup| !is_in_period(backup));
        retained.extend(latest_backup_by_keyspace(earlier).into_values());
    }
    // An incomplete backup may still be running, unless the schedule has completed a later one.
    let latest_ms = complete().map(|backup| backup.started_ms).max();
    retained
        .extend(all().filter(|it| it.completed_ms.is_none() && Some(it.started_ms) >= latest_ms));
    retained
}

/// Orders backups by their bases, because their dates may come from different clocks.
fn order_for_deletion(backups: &BackupCatalog, expired: &BTreeSet<&str>) -> Vec<String> {
    let mut dependents: BTreeMap<&str, usize> = expired.iter().map(|name| (*name, 0)).collect();
    for name in expired {
        dependents.entry(backups[*name].base.as_str()).and_modify(|count| *count += 1);
    }
    let mut deletable =
        Vec::from_iter(expired.iter().copied().filter(|name| dependents[name] == 0));
    deletable.sort_by_key(|name| Reverse(*name));
    let mut ordered = Vec::new();
    while let Some(name) = deletable.pop() {
        ordered.push(name.to_owned());
        let base = backups[name].base.as_str();
        if let Some(count) = dependents.get_mut(base) {
            *count -= 1;
            deletable.extend((*count == 0).then_some(base));
        }
    }
    ordered
}

/// Returns whether `backup` may build on any backup of a cluster, which may itself be unknown.
fn has_unknown_base(backup: &Backup, cluster_id: Option<&str>) -> bool {
    is_opaque(backup) && known_cluster_id(backup).zip(cluster_id).is_none_or(|(a, b)| a == b)
}

fn unreadable_error(backup: &Backup) -> RepositoryError {
    let Backup { name, error_message: reason, .. } = backup;
    RepositoryError::UnreadableDependent { name: name.clone(), reason: reason.clone() }
}
