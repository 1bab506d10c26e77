//! Selects the backup to restore or verify.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::error::RepositoryError;
use crate::catalog::listing::{BackupCatalog, is_dated_in_future, is_opaque, known_cluster_id};
use crate::catalog::names::{ScheduledName, backup_name_for_time, format_time};
use crate::{Backup, BackupProgress};

/// How many unreadable backups a note or an error describes.
const MAX_DESCRIBED_ERRORS: usize = 3;

/// Which backup an operator wants to restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupQuery<'a> {
    /// The name of the backup, or empty to select the latest one.
    pub name: &'a str,
    /// The keyspaces to restore, or none for all.
    pub keyspaces: &'a [String],
    /// The cluster whose backups are chosen if several clusters share the destination.
    pub cluster_id: &'a str,
    /// Considers only the backups that were complete at this Unix millisecond.
    pub at_ms: Option<u64>,
    /// The current Unix millisecond.
    pub now_ms: u64,
}

impl BackupQuery<'_> {
    fn wants(&self, keyspace: &String) -> bool {
        self.keyspaces.is_empty() || self.keyspaces.contains(keyspace)
    }

    fn is_in_time(&self, unix_ms: u64) -> bool {
        self.at_ms.is_none_or(|at_ms| unix_ms <= at_ms)
    }
}

/// The result of a [`BackupQuery`].
#[derive(Debug)]
pub struct Selection<'b> {
    /// The backup to restore.
    pub backup: &'b Backup,
    /// The last backup of each keyspace at the requested time. Empty if the query has a name.
    pub latest: BTreeMap<&'b str, &'b Backup>,
    /// Describes the backups that were skipped, if any.
    pub note: String,
}

/// Returns the named backup, or else the last complete one of any of the query's keyspaces.
///
/// # Errors
/// If there is no such backup. With a time, also if it may be one that cannot be read.
pub fn select_backup<'b>(
    backups: &'b BackupCatalog,
    query: &BackupQuery<'_>,
) -> Result<Selection<'b>, RepositoryError> {
    if !query.name.is_empty() {
        let unknown = || RepositoryError::UnknownBackup(query.name.to_owned());
        let backup = backups.get(query.name).ok_or_else(unknown)?;
        return Ok(Selection { backup, latest: BTreeMap::new(), note: String::new() });
    }
    // The time has no say in the cluster. Otherwise, a time before this cluster's first backup would
    // select the data of another.
    let (newest, mut note) = resolve_backup_name(backups, "", query.cluster_id, query.now_ms)?;
    let cluster_id = &*backups[newest].cluster_id;
    let own = || backups.values().filter(|backup| backup.cluster_id == cluster_id);
    let candidates = || own().filter(|it| it.completed_ms.is_some_and(|ms| query.is_in_time(ms)));
    let latest = latest_backup_by_keyspace(candidates());
    let wanted = query.keyspaces.iter().filter_map(|name| latest.get(name.as_str()).copied());
    let selected = latest_complete_backup(wanted).or_else(|| latest_complete_backup(candidates()));
    if let Some(at_ms) = query.at_ms {
        let mut unreadable = backups.values().rev().filter(|backup| {
            !backup.error_message.is_empty()
                && known_cluster_id(backup)
                    .is_none_or(|id| id == cluster_id || id == query.cluster_id)
        });
        if let Some(backup) = unreadable.find(|it| may_supersede(it, selected, query, at_ms)) {
            return Err(RepositoryError::UnreadableCandidate {
                name: backup.name.clone(),
                time: format_time(at_ms),
                reason: backup.error_message.clone(),
            });
        }
    }
    let backup = selected.ok_or_else(|| RepositoryError::NoBackupAt {
        time: format_time(query.at_ms.unwrap_or(query.now_ms)),
        earliest: format_time(own().filter_map(|it| it.completed_ms).min().unwrap_or_default()),
    })?;
    if let Some(skipped) = describe_newer_incomplete_backup(backups, backup, query) {
        append_note(&mut note, &skipped);
    }
    Ok(Selection { backup, latest, note })
}

/// Returns whether a backup that cannot be read may have been chosen in place of `selected`.
fn may_supersede(
    unreadable: &Backup,
    selected: Option<&Backup>,
    query: &BackupQuery<'_>,
    at_ms: u64,
) -> bool {
    if !is_opaque(unreadable) {
        return unreadable.started_ms <= at_ms
            && selected.is_none_or(|selected| unreadable.started_ms >= selected.started_ms)
            && unreadable.keyspaces.iter().any(|keyspace| query.wants(keyspace));
    }
    let Some(name) = ScheduledName::parse(&unreadable.name) else { return true };
    // A schedule takes its backups in the order of their names.
    let selected = selected.and_then(|selected| ScheduledName::parse(&selected.name));
    name.time <= backup_name_for_time(at_ms).as_str()
        && selected.is_none_or(|selected| name.time >= selected.time)
}

/// Returns the most recent complete backup.
fn latest_complete_backup<'b>(
    summaries: impl IntoIterator<Item = &'b Backup>,
) -> Option<&'b Backup> {
    let complete = summaries.into_iter().filter(|summary| summary.completed_ms.is_some());
    complete.max_by_key(|summary| summary.started_ms)
}

/// Returns the most recent complete one of `backups` for each keyspace, by keyspace name.
pub fn latest_backup_by_keyspace<'b>(
    backups: impl IntoIterator<Item = &'b Backup>,
) -> BTreeMap<&'b str, &'b Backup> {
    let mut oldest_first =
        Vec::from_iter(backups.into_iter().filter(|it| it.completed_ms.is_some()));
    oldest_first.sort_by_key(|backup| backup.started_ms);
    let mut latest = BTreeMap::new();
    for backup in oldest_first {
        latest.extend(backup.keyspaces.iter().map(|name| (name.as_str(), backup)));
    }
    latest
}

/// Returns `name`, or else the latest backup of each keyspace, newest first, and a note about skipped
/// backups. Those after a backup of all keyspaces add only dropped keyspaces.
pub fn backups_to_verify<'b>(
    backups: &'b BackupCatalog,
    name: &'b str,
    cluster_id: &str,
    now_ms: u64,
) -> Result<(Vec<&'b str>, String), RepositoryError> {
    let (first, note) = resolve_backup_name(backups, name, cluster_id, now_ms)?;
    let mut names = vec![first];
    if name.is_empty() {
        let own = backups.values().filter(|it| it.cluster_id == backups[first].cluster_id);
        let latest = latest_backup_by_keyspace(own);
        let by_time =
            BTreeSet::from_iter(latest.into_values().map(|it| (it.started_ms, &*it.name)));
        names.extend(by_time.into_iter().rev().map(|(_, name)| name).filter(|name| *name != first));
    }
    Ok((names, note))
}

/// Reports that the backup `name` was verified, unless it is the one that `progress` names.
pub fn note_verified(progress: &mut BackupProgress, name: &str) {
    if progress.name != name {
        add_note(progress, &format!("also read {name}, the latest backup of other keyspaces"));
    }
}

/// Returns `name`, or the name of the most recent complete backup if `name` is empty.
///
/// If several clusters share the destination, only backups of the cluster `cluster_id` are chosen.
/// The second return value is a note for the user about the backups that were skipped in the search.
/// The note is empty if none were skipped.
pub(super) fn resolve_backup_name<'b>(
    backups: &'b BackupCatalog,
    name: &'b str,
    cluster_id: &str,
    now_ms: u64,
) -> Result<(&'b str, String), RepositoryError> {
    if !name.is_empty() {
        return Ok((name, String::new()));
    }
    let errors =
        backups.values().map(|backup| &backup.error_message).filter(|error| !error.is_empty());
    let mut errors: Vec<String> = errors.cloned().collect();
    let older = errors.drain(..errors.len().saturating_sub(MAX_DESCRIBED_ERRORS)).count();
    errors.extend((older > 0).then(|| format!("and {older} more")));
    let complete = || backups.values().filter(|backup| backup.completed_ms.is_some());
    let clusters: BTreeSet<&String> = complete().map(|backup| &backup.cluster_id).collect();
    let is_shared = clusters.len() > 1;
    let candidates = complete().filter(|backup| !is_shared || backup.cluster_id == cluster_id);
    let latest = match latest_complete_backup(candidates) {
        Some(latest) if is_dated_in_future(latest, now_ms) => {
            return Err(RepositoryError::DatedInFuture(latest.name.clone()));
        }
        Some(latest) => latest,
        None if is_shared => {
            return Err(RepositoryError::SeveralClusters(clusters.into_iter().cloned().collect()));
        }
        None if errors.is_empty() => return Err(RepositoryError::NoCompleteBackup),
        None => return Err(RepositoryError::NoReadableBackup(errors)),
    };
    let mut notes = Vec::new();
    if is_shared {
        notes.push("skipped the backups of other clusters; choose one with --name".to_owned());
    }
    if !errors.is_empty() {
        notes.push(format!("skipped unreadable backups: {}", errors.join("; ")));
    }
    Ok((&latest.name, notes.join("; ")))
}

/// Returns a note about the newest incomplete backup that matches `query`, if it is more recent than
/// the `selected` backup.
fn describe_newer_incomplete_backup(
    backups: &BackupCatalog,
    selected: &Backup,
    query: &BackupQuery<'_>,
) -> Option<String> {
    let is_wanted = |name: &String| query.wants(name);
    let skipped = backups.values().filter(|backup| {
        backup.cluster_id == selected.cluster_id
            && backup.started_ms > selected.started_ms
            && query.is_in_time(backup.started_ms)
            && backup.completed_ms.is_none()
            && backup.error_message.is_empty()
            && backup.keyspaces.iter().any(is_wanted)
    });
    let newest = skipped.max_by_key(|backup| backup.started_ms)?;
    let mut note = format!("skipped the newer backup {}, which is incomplete", newest.name);
    let is_omitted = |name: &&String| is_wanted(name) && !selected.keyspaces.contains(name);
    let omitted = Vec::from_iter(newest.keyspaces.iter().filter(is_omitted).cloned()).join(", ");
    if !omitted.is_empty() {
        note += &format!(" and lists keyspaces that {} lacks: {omitted}", selected.name);
    }
    Some(note)
}

/// Appends a note for the operator to the progress report.
pub fn add_note(progress: &mut BackupProgress, note: &str) {
    append_note(&mut progress.note, note);
}

fn append_note(notes: &mut String, note: &str) {
    if !notes.is_empty() {
        notes.push_str("; ");
    }
    notes.push_str(note);
}
