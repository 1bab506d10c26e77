//! The backups at a destination: listing and verifying them, resolving chains of incremental
//! backups, and applying retention.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::types::{Key, Record};
use prost_types::Timestamp;
use serde::de::DeserializeOwned;

use crate::backup::archive::{self, ArchiveError, ObjectStore};
use crate::backup::chunk::{decode_chunk, object_name};
use crate::backup::encryption::{BackupFileError, BackupKeys};
use crate::backup::manifest::{BackupChunk, BackupPart, Manifest, decode_document};
use crate::backup::{Backup, BackupProgress};

/// Name of the file that is written when a backup starts. Like the other file names here, it is
/// relative to the backup's directory.
pub(crate) const START_FILE: &str = "begun.json";
/// Name of the backup file that contains the users and roles.
pub(crate) const USERS_FILE: &str = "users.json";
/// Name of the manifest file, which is written last and marks a backup as complete.
pub(crate) const MANIFEST_FILE: &str = "manifest.json";

/// The name prefix of scheduled backups.
pub(crate) const SCHEDULED_PREFIX: &str = "scheduled-";

/// Backups by name. For an unreadable backup, only the name and the error are set.
pub type BackupCatalog = BTreeMap<String, Backup>;

/// The backup parts needed to restore one partition, in restore order. A part is one backup's copy
/// of one partition. The first part is a full copy, and the rest are incremental. Each part is
/// paired with the name of the backup that contains it.
pub(crate) type PartChain<'b> = Vec<(&'b str, &'b BackupPart)>;

/// Why a backup cannot be found or read.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    /// The destination cannot be accessed.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// A file was read but cannot be used.
    #[error("{name} {cause}")]
    File {
        /// The object name of the file.
        name: String,
        /// What is wrong with it.
        cause: BackupFileError,
    },
    /// No backup has this name.
    #[error("backup {0:?} does not exist")]
    UnknownBackup(String),
    /// The catalog lists a backup as unreadable.
    #[error("{reason}")]
    Unreadable {
        /// The error in the catalog entry, which another node may have reported.
        reason: String,
    },
    /// The backup with this name has no manifest.
    #[error("backup {0:?} is incomplete: it is still running or was interrupted")]
    Incomplete(String),
    /// The backup with this name is, directly or indirectly, its own base.
    #[error(
        "backup {0:?} cannot be used: it has a cycle in its chain of base backups; choose another \
         backup"
    )]
    Cycle(String),
    /// The destination has no complete backup.
    #[error(
        "no complete backup found at this destination; check the path, or run `coterie backup \
         list` to see incomplete backups"
    )]
    NoCompleteBackup,
    /// The destination has no complete backup, and others are unreadable for these reasons.
    #[error("no complete, readable backup found: {}", .0.join("; "))]
    NoReadableBackup(Vec<String>),
    /// The parts of a partition do not cover its whole history.
    #[error(
        "the backup is missing rows of partition {partition} of keyspace {keyspace:?}: its chain \
         of base backups has a gap; use another backup"
    )]
    Gap {
        /// The name of the keyspace.
        keyspace: String,
        /// The number of the partition.
        partition: u16,
    },
}

/// A backup destination together with the encryption keys for its files.
#[derive(Clone)]
pub struct BackupRepository {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) keys: BackupKeys,
}

impl BackupRepository {
    /// Opens a destination. Like all other methods, this blocks on the disk or the network.
    pub fn open(destination: &str, keys: BackupKeys) -> Result<BackupRepository, RepositoryError> {
        Ok(BackupRepository { store: archive::open(destination)?, keys })
    }

    /// Lists all backups, including incomplete and unreadable ones.
    pub fn list_backups(&self) -> Result<BackupCatalog, RepositoryError> {
        let mut backups = BackupCatalog::new();
        // Read each backup's summary from its start file, which is written when the backup begins,
        // and from its manifest, which is written when the backup completes. If both exist, the
        // manifest's summary overwrites the other, because the files are listed in name order and
        // the manifest's name sorts later.
        for file in self.store.list("")? {
            if let Some((name, START_FILE | MANIFEST_FILE)) = file.split_once('/') {
                let unreadable = |error: RepositoryError| Backup {
                    name: name.to_owned(),
                    error: error.to_string(),
                    ..Backup::default()
                };
                let backup =
                    self.read_json_document(&file).map(|manifest: Manifest| manifest.summary);
                backups.insert(name.to_owned(), backup.unwrap_or_else(unreadable));
            }
        }
        Ok(backups)
    }

    pub(crate) fn read_json_document<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<T, RepositoryError> {
        decode_document(name, self.store.get(name)?, &self.keys)
            .map_err(|cause| RepositoryError::File { name: name.to_owned(), cause })
    }

    /// Reads and verifies one chunk file.
    pub(crate) fn read_chunk(
        &self,
        backup: &str,
        chunk: &BackupChunk,
    ) -> Result<Vec<(Key, Record)>, RepositoryError> {
        let name = object_name(backup, &chunk.file);
        let rows = decode_chunk(self.store.get(&name)?, &name, chunk, &self.keys);
        rows.map_err(|cause| RepositoryError::File { name, cause })
    }

    /// Verifies one part of a backup (its copy of one partition) by reading and decoding all of the
    /// part's chunk files.
    pub(crate) fn verify_part(
        &self,
        backup: &str,
        part: &BackupPart,
    ) -> Result<(), RepositoryError> {
        part.chunks.iter().try_for_each(|chunk| self.read_chunk(backup, chunk).map(drop))
    }

    /// Verifies a backup by reading every chunk file that a restore would read, including those of
    /// its base backups.
    pub fn verify(&self, name: &str) -> Result<BackupProgress, RepositoryError> {
        let backups = self.list_backups()?;
        let (name, note) = resolve_backup_name(&backups, name)?;
        let mut manifests = Vec::<Manifest>::new();
        for name in backup_lineage(&backups, name)? {
            manifests.push(self.read_json_document(&object_name(&name, MANIFEST_FILE))?);
        }
        let name = name.to_owned();
        let mut progress = BackupProgress { name, note, done: true, ..BackupProgress::default() };
        for keyspace in &manifests[0].summary.keyspaces {
            for (backup, part) in resolve_part_chains(&manifests, keyspace)?.into_iter().flatten() {
                self.verify_part(backup, part)?;
                progress.rows += part.rows;
                progress.bytes += part.stored_bytes();
            }
        }
        Ok(progress)
    }
}

/// Returns the chain of an incremental backup, newest first: the backup's own name, followed by the
/// names of its base backups.
///
/// # Errors
/// If a backup in the chain is missing, unreadable or incomplete, returns an error that names that
/// backup.
pub(crate) fn backup_lineage(
    backups: &BackupCatalog,
    name: &str,
) -> Result<Vec<String>, RepositoryError> {
    let mut found = Vec::new();
    let mut next = Some(name);
    while let Some(name) = next {
        let backup =
            backups.get(name).ok_or_else(|| RepositoryError::UnknownBackup(name.to_owned()))?;
        if !backup.error.is_empty() {
            return Err(RepositoryError::Unreadable { reason: backup.error.clone() });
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

/// Returns the name of the most recent complete backup.
pub(crate) fn latest_complete_backup_name<'b>(
    summaries: impl IntoIterator<Item = &'b Backup>,
) -> Option<&'b str> {
    let complete = summaries.into_iter().filter(|summary| summary.completed_ms.is_some());
    complete.max_by_key(|summary| summary.started_ms).map(|summary| &*summary.name)
}

/// Returns `name`, or the name of the most recent complete backup if `name` is empty.
///
/// The second return value is a note for the user that lists the unreadable backups that were
/// skipped in that search. The note is empty if none were skipped.
pub(crate) fn resolve_backup_name<'b>(
    backups: &'b BackupCatalog,
    name: &'b str,
) -> Result<(&'b str, String), RepositoryError> {
    if !name.is_empty() {
        return Ok((name, String::new()));
    }
    let errors = backups.values().map(|backup| &backup.error).filter(|error| !error.is_empty());
    let errors: Vec<String> = errors.cloned().collect();
    match (latest_complete_backup_name(backups.values()), errors.is_empty()) {
        (Some(name), true) => Ok((name, String::new())),
        (Some(name), false) => {
            Ok((name, format!("skipped unreadable backups: {}", errors.join("; "))))
        }
        (None, true) => Err(RepositoryError::NoCompleteBackup),
        (None, false) => Err(RepositoryError::NoReadableBackup(errors)),
    }
}

/// Returns, for each partition of `keyspace`, the backup parts that a restore must apply, oldest
/// first. `lineage` holds the manifests of a backup and of its base backups, newest first.
///
/// # Errors
/// Returns an error that names a partition whose parts do not cover its whole history.
pub(crate) fn resolve_part_chains<'b>(
    lineage: &'b [Manifest],
    keyspace: &str,
) -> Result<Vec<PartChain<'b>>, RepositoryError> {
    let mut chains: BTreeMap<u16, PartChain<'b>> = BTreeMap::new();
    for backup in lineage {
        for part in backup.parts.iter().filter(|part| part.keyspace == keyspace) {
            let chain = chains.entry(part.partition).or_default();
            // Backups are visited newest first. Once the chain has a full copy of the partition,
            // skip the older copies, which a restore does not need.
            if chain.last().is_none_or(|(_, later)| later.since.is_some()) {
                chain.push((&*backup.summary.name, part));
            }
        }
    }
    for (partition, chain) in &mut chains {
        chain.reverse();
        // A chain must start with a full copy of the partition. Each incremental part must start at
        // or before the point where the previous part ends, so that no changes are missing.
        let starts_full = chain.first().is_some_and(|(_, part)| part.since.is_none());
        let is_contiguous = chain.windows(2).all(|pair| pair[1].1.since <= Some(pair[0].1.through));
        if !(starts_full && is_contiguous) {
            return Err(RepositoryError::Gap {
                keyspace: keyspace.to_owned(),
                partition: *partition,
            });
        }
    }
    Ok(chains.into_values().collect())
}

/// Returns the names of this cluster's scheduled backups that the retention policy should delete.
/// The newest `keep` complete scheduled backups are retained, as are all manual backups and all
/// backups of other clusters. Every backup that a retained backup is based on is also retained.
///
/// The names are ordered newest first, so that a backup is deleted before its base.
pub(crate) fn backups_to_prune(
    backups: &BackupCatalog,
    cluster_id: &str,
    keep: usize,
) -> Vec<String> {
    let summaries = || backups.values().rev().filter(|backup| backup.error.is_empty());
    let is_own_scheduled = |summary: &&Backup| {
        summary.cluster_id == cluster_id && summary.name.starts_with(SCHEDULED_PREFIX)
    };
    // `summaries` yields backups in reverse name order. A scheduled backup is named after its start
    // time, so the newest comes first.
    let scheduled = || summaries().filter(is_own_scheduled);
    let newest_complete = scheduled().filter(|summary| summary.completed_ms.is_some()).take(keep);
    let others = summaries().filter(|summary| !is_own_scheduled(summary));
    let mut needed: BTreeSet<&str> =
        newest_complete.chain(others).map(|summary| &*summary.name).collect();
    // Also keep every backup that a retained incremental backup is based on, directly or
    // indirectly.
    loop {
        let retained = summaries().filter(|summary| needed.contains(&*summary.name));
        let bases: BTreeSet<&str> = retained.map(|summary| &*summary.base).collect();
        if bases.is_subset(&needed) {
            break;
        }
        needed.extend(bases);
    }
    // Delete nothing if a scheduled backup is unreadable and not older than the oldest retained
    // one. The unreadable backup may become readable again, and its base could be any of the older
    // backups.
    let oldest = needed.iter().copied().find(|name| name.starts_with(SCHEDULED_PREFIX));
    let may_need_bases = |backup: &Backup| {
        let is_recent = oldest.is_some_and(|oldest| &*backup.name >= oldest);
        !backup.error.is_empty() && backup.name.starts_with(SCHEDULED_PREFIX) && is_recent
    };
    if backups.values().any(may_need_bases) {
        return Vec::new();
    }
    let prunable = scheduled().filter(|summary| !needed.contains(&*summary.name));
    prunable.map(|summary| summary.name.clone()).collect()
}

/// Formats a time as a backup name, such as `20261223t005403z`.
pub(crate) fn backup_name_for_time(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let text = Timestamp { seconds, nanos: 0 }.to_string();
    text.to_lowercase().replace(['-', ':'], "")
}

/// Appends a note for the operator to the progress report.
pub(crate) fn add_note(progress: &mut BackupProgress, note: &str) {
    let separator = if progress.note.is_empty() { "" } else { "; " };
    progress.note = format!("{}{separator}{note}", progress.note);
}

impl BackupPart {
    /// Returns the total size of this part's chunk files.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a catalog from tuples of a backup's name, its base backup and its completion time. A
    /// completion time of 0 marks the backup as incomplete.
    fn build_catalog(all: &[(&str, Option<&str>, u64)]) -> BackupCatalog {
        let summary = |(name, base, completed_ms): &(&str, Option<&str>, u64)| Backup {
            name: (*name).to_owned(),
            cluster_id: "1".to_owned(),
            started_ms: 1,
            completed_ms: Some(*completed_ms).filter(|completed_ms| *completed_ms > 0),
            base: base.unwrap_or_default().to_owned(),
            ..Backup::default()
        };
        all.iter().map(|entry| (entry.0.to_owned(), summary(entry))).collect()
    }

    fn unreadable_backup(name: &str, error: &str) -> (String, Backup) {
        let name = name.to_owned();
        let error = error.to_owned();
        (name.clone(), Backup { name, error, ..Backup::default() })
    }

    #[test]
    fn backup_name_encodes_the_time() {
        assert_eq!(backup_name_for_time(1_798_246_443_999), "20261226t005403z");
    }

    #[test]
    fn backup_lineage_fails_if_a_base_backup_is_missing() {
        let mut all = build_catalog(&[
            ("a", None, 1),
            ("b", Some("a"), 2),
            ("c", Some("b"), 3),
            ("d", Some("c"), 0),
            ("e", Some("gone"), 5),
            ("f", Some("f"), 6),
            ("g", Some("damaged"), 7),
        ]);
        all.extend([unreadable_backup("damaged", "it is corrupt")]);
        assert_eq!(backup_lineage(&all, "c").unwrap(), ["c", "b", "a"]);
        for (name, expected) in [
            ("d", "\"d\" is incomplete"),
            ("e", "backup \"gone\" does not exist"),
            ("f", "has a cycle"),
            ("g", "it is corrupt"),
            // An empty name must be reported as a missing backup, although an empty `base` means
            // "no base backup". The case matters because a manifest could contain an empty name.
            ("", "backup \"\" does not exist"),
        ] {
            let error = backup_lineage(&all, name).unwrap_err().to_string();
            assert!(error.contains(expected), "{name}: {error}");
        }
    }

    #[test]
    fn empty_name_selects_latest_complete_and_readable_backup() {
        let mut all = build_catalog(&[("a", None, 1), ("b", None, 0)]);
        assert_eq!(resolve_backup_name(&all, "").unwrap(), ("a", String::new()));
        all.extend([unreadable_backup("c", "c is corrupt")]);
        let expected = "skipped unreadable backups: c is corrupt";
        assert_eq!(resolve_backup_name(&all, "").unwrap(), ("a", expected.to_owned()));
        all.remove("a");
        assert!(
            resolve_backup_name(&all, "")
                .unwrap_err()
                .to_string()
                .ends_with("readable backup found: c is corrupt")
        );
    }

    #[test]
    fn partition_restore_starts_at_its_latest_full_backup() {
        let part = |partition, since, through| BackupPart {
            keyspace: "orders".to_owned(),
            partition,
            since,
            through,
            ..BackupPart::default()
        };
        let backup = |name: &str, parts| Manifest {
            summary: Backup { name: name.to_owned(), ..Backup::default() },
            parts,
            ..Manifest::default()
        };
        let mut lineage = vec![
            backup("c", vec![part(1, Some(19), 30), part(2, Some(20), 30)]),
            backup("b", vec![part(1, Some(10), 20), part(2, None, 20)]),
            backup("a", vec![part(1, None, 10), part(2, None, 10)]),
        ];
        let names = |lineage: &[Manifest]| -> Result<Vec<String>, RepositoryError> {
            let chains = resolve_part_chains(lineage, "orders")?;
            let name = |chain: &PartChain<'_>| chain.iter().map(|(name, _)| *name).collect();
            Ok(chains.iter().map(name).collect())
        };
        assert_eq!(names(&lineage).unwrap(), ["abc", "bc"]);
        lineage.remove(1);
        let missing = "the backup is missing rows of partition 1 of keyspace \"orders\": its \
                       chain of base backups has a gap; use another backup";
        assert_eq!(names(&lineage).unwrap_err().to_string(), missing);
        lineage.pop();
        assert_eq!(names(&lineage).unwrap_err().to_string(), missing);
    }

    #[test]
    fn retention_keeps_bases_of_retained_backups() {
        let all = build_catalog(&[
            ("mine", Some("scheduled-1"), 1),
            ("scheduled-1", None, 1),
            ("scheduled-2", None, 2),
            ("scheduled-3", None, 3),
            ("scheduled-4", Some("scheduled-3"), 4),
            ("scheduled-5", None, 0),
            ("scheduled-6", Some("scheduled-4"), 6),
        ]);
        assert_eq!(backups_to_prune(&all, "1", 1), ["scheduled-5", "scheduled-2"]);
        assert_eq!(backups_to_prune(&all, "1", 4), ["scheduled-5"]);
        assert!(
            backups_to_prune(&all, "2", 1).is_empty(),
            "backups of another cluster are never deleted"
        );
        let mut chain = build_catalog(&[
            ("scheduled-1", None, 1),
            ("scheduled-2", Some("scheduled-1"), 2),
            ("scheduled-3", None, 3),
        ]);
        assert_eq!(backups_to_prune(&chain, "1", 1), ["scheduled-2", "scheduled-1"]);
        chain.extend([unreadable_backup("scheduled-0", "it is corrupt")]);
        assert_eq!(backups_to_prune(&chain, "1", 1), ["scheduled-2", "scheduled-1"]);
        chain.extend([unreadable_backup("scheduled-4", "the disk did not respond")]);
        assert!(
            backups_to_prune(&chain, "1", 1).is_empty(),
            "the unreadable backup may depend on any of them"
        );
    }
}
