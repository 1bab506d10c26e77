//! The summaries of the backups at a destination, and what they state about each other.
//!
//! A backup that is dated in the future does not suspend a schedule, displace newer backups, or
//! serve as the base for quorum keyspaces.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::Backup;
use crate::archive::{ArchiveError, ObjectVersion, ObjectVersions};
use crate::catalog::error::RepositoryError;
use crate::catalog::names::ScheduledName;
use crate::manifest::{MANIFEST_FILE, START_FILE};

/// How far in the future a backup may be dated before its date is considered wrong. The margin
/// allows for the clocks of different clusters.
const MAX_CLOCK_LEAD_MS: u64 = 3_600_000;

/// Backups by name. An unreadable backup has an error and no completion time. Unless its start file
/// can be read, it has nothing else but its name.
pub type BackupCatalog = BTreeMap<String, Backup>;

/// The summaries in the start files and manifests of one destination, by object name. It is no larger
/// than the destination's latest listing.
#[derive(Default)]
pub(super) struct SummaryCache(Mutex<BTreeMap<String, (ObjectVersion, Backup)>>);

impl SummaryCache {
    /// Returns the summary in this version of `file`. Errors are not cached.
    pub(super) fn get_or_read(
        &self,
        file: &str,
        version: ObjectVersion,
        read: impl FnOnce() -> Result<Backup, RepositoryError>,
    ) -> Result<Backup, RepositoryError> {
        let cached = self.0.lock().get(file).filter(|(cached, _)| *cached == version).cloned();
        if let Some((_, summary)) = cached {
            return Ok(summary);
        }
        let summary = read()?;
        self.0.lock().insert(file.to_owned(), (version, summary.clone()));
        Ok(summary)
    }

    pub(super) fn retain_listed(&self, files: &ObjectVersions) {
        self.0.lock().retain(|file, _| files.contains_key(file));
    }
}

pub(super) fn is_summary_file(name: &str) -> bool {
    matches!(name.split_once('/'), Some((_, START_FILE | MANIFEST_FILE)))
}

/// Returns the catalog entry of a backup. `read` returns the summary in one of its files, or `None`
/// if that file does not exist.
pub(super) fn describe_backup(
    name: &str,
    read: impl Fn(&str) -> Result<Option<Result<Backup, RepositoryError>>, ArchiveError>,
) -> Result<Option<Backup>, ArchiveError> {
    let unreadable = |known: Backup, error: RepositoryError| Backup {
        name: name.to_owned(),
        completed_ms: None,
        error_message: error.to_string(),
        ..known
    };
    Ok(match read(MANIFEST_FILE)? {
        Some(Ok(complete)) => Some(complete),
        Some(Err(error)) => {
            Some(unreadable(read(START_FILE)?.and_then(Result::ok).unwrap_or_default(), error))
        }
        None => read(START_FILE)?
            .map(|started| started.unwrap_or_else(|error| unreadable(Backup::default(), error))),
    })
}

/// Returns whether nothing is known about a backup but its name.
pub(super) fn is_opaque(backup: &Backup) -> bool {
    backup.cluster_id.is_empty()
}

/// Returns the cluster of a backup, if its files or its name state it.
pub(super) fn known_cluster_id(backup: &Backup) -> Option<&str> {
    match is_opaque(backup) {
        true => Some(ScheduledName::parse(&backup.name)?.cluster_id),
        false => Some(&backup.cluster_id),
    }
}

/// Returns whether a backup was dated by a wrong clock, so that its age is unknown.
pub fn is_dated_in_future(backup: &Backup, now_ms: u64) -> bool {
    backup.started_ms > now_ms.saturating_add(MAX_CLOCK_LEAD_MS)
}

/// Returns the chain of an incremental backup, newest first: the backup's own name, followed by the
/// names of its base backups.
///
/// # Errors
/// If a backup in the chain is missing, unreadable or incomplete, returns an error that names that
/// backup.
pub fn backup_lineage(backups: &BackupCatalog, name: &str) -> Result<Vec<String>, RepositoryError> {
    let mut found = Vec::new();
    let mut next = Some(name);
    while let Some(name) = next {
        let backup =
            backups.get(name).ok_or_else(|| RepositoryError::UnknownBackup(name.to_owned()))?;
        if !backup.error_message.is_empty() {
            return Err(RepositoryError::Unreadable { reason: backup.error_message.clone() });
        }
        if backup.completed_ms.is_none() {
            return Err(RepositoryError::Incomplete(name.to_owned()));
        }
        if found.len() == backups.len() {
            return Err(RepositoryError::Cycle(name.to_owned()));
        }
        found.push(name.to_owned());
        next = Some(&*backup.base).filter(|base| !base.is_empty());
    }
    Ok(found)
}
