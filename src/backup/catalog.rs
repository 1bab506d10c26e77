//! The backups at a destination: listing and verifying them, resolving chains of incremental
//! backups, and applying retention.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::types::{Key, RowData, Sha256};
use prost_types::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::archive::{self, ArchiveError, ObjectSizes, ObjectStore};
use crate::chunk::{RowDecoder, object_name, open_chunk};
use crate::encryption::{BackupFileError, BackupKeys};
use crate::manifest::{
    BackupChunk, BackupPart, INDEX_FILE, MANIFEST_FILE, MAX_BUNDLED_CHUNKS, MAX_CHUNK_FILE_BYTES,
    MAX_DOCUMENT_BYTES, Manifest, ManifestSummary, START_FILE, USERS_FILE, are_chunks_consistent,
    decode_document, decrypt_document, encode_document, is_backup_file, is_bundle_name,
};
use crate::{Backup, BackupProgress};

/// How far in the future a backup may be dated before its date is considered wrong. The margin
/// allows for the clocks of different clusters.
const MAX_CLOCK_LEAD_MS: u64 = 3_600_000;

/// Maximum size of a bundle's index. An entry takes less than 400 bytes.
const MAX_INDEX_BYTES: u64 = 1024 * MAX_BUNDLED_CHUNKS as u64;

/// The uncompressed size of the rows that a verification decodes at a time.
const VERIFY_BATCH_BYTES: u32 = 1 << 20;

/// The name prefix of scheduled backups.
const SCHEDULED_PREFIX: &str = "scheduled-";

/// Backups by name. For an unreadable backup, only the name and the error are set.
pub type BackupCatalog = BTreeMap<String, Backup>;

/// The backup parts needed to restore one partition, in restore order. A part is one backup's copy
/// of one partition. The first part is a full copy, and the rest are incremental. Each part is
/// paired with the name of the backup that contains it.
pub type PartChain<'b> = Vec<(&'b str, &'b BackupPart)>;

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
    /// The destination has complete backups of these clusters, and none of them is preferred.
    #[error(
        "this destination has backups of several clusters ({}); choose one from `coterie backup \
         list` with --name",
        .0.join(", ")
    )]
    SeveralClusters(Vec<String>),
    /// The backup with this name seems to be the latest, but its date cannot be correct.
    #[error(
        "cannot determine the latest backup, because {0:?} is dated in the future; choose one \
         from `coterie backup list` with --name"
    )]
    DatedInFuture(String),
    /// The backup that has the name of a base is not the one that the incremental backup builds on.
    #[error(
        "base backup {base:?} was replaced by another backup with the same name after {backup:?} \
         was started; put the original back, or use another backup"
    )]
    BaseReplaced {
        /// The name of the incremental backup.
        backup: String,
        /// The name of its base.
        base: String,
    },
    /// The data file with this name is listed in a manifest, but does not exist.
    #[error("backup data file {0} is missing")]
    DataFileMissing(String),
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
    /// The destination.
    pub store: Arc<dyn ObjectStore>,
    /// The keys that encrypt and decrypt the files.
    pub keys: BackupKeys,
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
        for file in self.store.list_matching("", is_summary_file)?.into_keys() {
            if let Some((name, _)) = file.split_once('/') {
                let unreadable = |error: RepositoryError| Backup {
                    name: name.to_owned(),
                    error_message: error.to_string(),
                    ..Backup::default()
                };
                let backup = self.read_summary(name, &file);
                if let Err(error) = &backup {
                    self.check_service_after(error, name)?;
                }
                backups.insert(name.to_owned(), backup.unwrap_or_else(unreadable));
            }
        }
        Ok(backups)
    }

    /// Like [`Self::list_backups`], but also sets the error of each complete backup that cannot be
    /// restored, because it or one of its bases is missing a file or has been replaced. Reads no
    /// data files, so only [`Self::verify`] finds corruption within them.
    pub fn check_backups(&self) -> Result<BackupCatalog, RepositoryError> {
        let backups = self.list_backups()?;
        let mut checked = backups.clone();
        let mut complete =
            Vec::from_iter(checked.values_mut().filter(|it| it.completed_ms.is_some()));
        // In this order, each backup of a chain finds its bases already loaded.
        complete.sort_by_key(|backup| (backup.cluster_id.clone(), backup.started_ms));
        let mut loaded = LoadedLineage::default();
        for backup in complete {
            let result = self.load_lineage(&backups, &backup.name, &mut loaded);
            if let Err(error) = result.and_then(|()| loaded.check_files()) {
                self.check_service_after(&error, &backup.name)?;
                backup.error_message = format!("cannot be restored: {error}");
            }
        }
        Ok(checked)
    }

    /// Fails if the whole storage service, rather than a file of `backup`, has caused `error`.
    ///
    /// A listing must not wait for a dead service once for each backup. But a service can also fail
    /// every request for one corrupt object, which must not make the other backups unusable.
    fn check_service_after(
        &self,
        error: &RepositoryError,
        backup: &str,
    ) -> Result<(), ArchiveError> {
        if matches!(error, RepositoryError::Archive(cause) if cause.is_service_failure()) {
            self.store.list_matching(&object_name(backup, ""), is_summary_file)?;
        }
        Ok(())
    }

    /// Replaces `loaded` with the backup `name` and its bases, and reuses what it already has.
    fn load_lineage(
        &self,
        backups: &BackupCatalog,
        name: &str,
        loaded: &mut LoadedLineage,
    ) -> Result<(), RepositoryError> {
        let mut previous = std::mem::take(loaded);
        for name in backup_lineage(backups, name)? {
            let position = previous.manifests.iter().position(|it| it.summary.name == name);
            let manifest = match position {
                Some(position) => previous.manifests.swap_remove(position),
                None => self.read_document(&object_name(&name, MANIFEST_FILE))?,
            };
            check_manifest(&name, &manifest)?;
            loaded.manifests.last().map_or(Ok(()), |dependent| check_base(dependent, &manifest))?;
            let files = match previous.files.remove(&name) {
                Some(files) => files,
                None => self.store.list(&object_name(&name, ""))?,
            };
            loaded.manifests.push(manifest);
            loaded.files.insert(name, files);
        }
        Ok(())
    }

    /// Reads the summary of a backup from `file`, which is its start file or its manifest.
    fn read_summary(&self, backup: &str, file: &str) -> Result<Backup, RepositoryError> {
        let summary: ManifestSummary = self.read_document(file)?;
        summary.validate(backup).map_err(|cause| file_error(file, cause))
    }

    fn read_document<T: DeserializeOwned>(&self, name: &str) -> Result<T, RepositoryError> {
        decode_document(name, self.store.get(name, MAX_DOCUMENT_BYTES)?, &self.keys)
            .map_err(|cause| file_error(name, cause))
    }

    /// Returns the decrypted contents of a JSON file without decoding them.
    pub fn read_document_json(&self, name: &str) -> Result<Vec<u8>, RepositoryError> {
        decrypt_document(name, self.store.get(name, MAX_DOCUMENT_BYTES)?, &self.keys)
            .map_err(|cause| file_error(name, cause))
    }

    /// Deletes a backup, provided that its manifest or its start file proves that the directory is
    /// that backup. Files that are not part of a backup are kept. Returns whether there was such
    /// proof.
    ///
    /// The manifest is removed first and the start file last, so an interrupted deletion leaves a
    /// backup that is listed as incomplete and can be deleted again.
    pub fn delete_backup(&self, backup: &str) -> Result<bool, RepositoryError> {
        let [manifest, start] = [MANIFEST_FILE, START_FILE].map(|file| object_name(backup, file));
        if [&start, &manifest].iter().all(|file| self.read_summary(backup, file).is_err()) {
            return Ok(false);
        }
        let files = self.store.list_matching(&object_name(backup, ""), is_backup_file)?;
        let mut files: Vec<String> = files.into_keys().collect();
        files.sort_by_key(|file| (*file != manifest, *file == start));
        files.iter().try_for_each(|file| self.delete_file(file))?;
        Ok(true)
    }

    /// Deletes the file or the bundle with the object name `name`.
    pub fn delete_file(&self, name: &str) -> Result<(), ArchiveError> {
        if !is_bundle_name(name) {
            return self.store.delete(name);
        }
        let files = self.store.list_matching(&format!("{name}/"), is_backup_file)?;
        files.keys().try_for_each(|file| self.store.delete(file))
    }

    /// Writes the index of the `chunks` that are stored in the directory `file` of `backup`, and
    /// returns the description of that bundle.
    pub fn store_bundle_index(
        &self,
        backup: &str,
        file: String,
        chunks: &[BackupChunk],
        random: impl Fn() -> u64,
    ) -> Result<BackupChunk, ArchiveError> {
        let name = index_name(backup, &file);
        let index = encode_document(&json!(chunks), &name, &self.keys, random);
        self.store.put(&name, &index)?;
        Ok(BackupChunk {
            file,
            bytes: index.len() as u64 + chunks.iter().map(|chunk| chunk.bytes).sum::<u64>(),
            sha256: Sha256::digest(&index),
            rows: chunks.iter().map(|chunk| chunk.rows).sum(),
            has_elements: false,
            reap_floor: None,
            max_chunk_bytes: chunks.iter().map(|chunk| chunk.bytes).max(),
        })
    }

    /// Returns the chunks that an element of [`BackupPart::chunks`] stands for: those in the
    /// verified index of a bundle, or else the element itself.
    pub fn resolve_chunks(
        &self,
        backup: &str,
        entry: &BackupChunk,
    ) -> Result<Vec<BackupChunk>, RepositoryError> {
        if !entry.is_bundle() {
            return Ok(vec![entry.clone()]);
        }
        let name = index_name(backup, &entry.file);
        let index = self.store.get(&name, MAX_INDEX_BYTES)?;
        if Sha256::digest(&index) != entry.sha256 {
            return Err(file_error(&name, BackupFileError::ChecksumMismatch));
        }
        let chunks: Vec<BackupChunk> =
            decode_document(&name, index, &self.keys).map_err(|cause| file_error(&name, cause))?;
        if chunks.iter().any(BackupChunk::is_bundle) || !are_chunks_consistent(&chunks, entry.rows)
        {
            return Err(file_error(&name, BackupFileError::Corrupt));
        }
        Ok(chunks)
    }

    /// Returns a reader for one chunk file. It accesses the destination only for its first batch.
    pub fn chunk_reader(&self, backup: &str, chunk: &BackupChunk) -> ChunkReader {
        let name = object_name(backup, &chunk.file);
        ChunkReader { repository: self.clone(), name, chunk: chunk.clone(), decoder: None }
    }

    /// Verifies one part of a backup (its copy of one partition) by decoding all of its rows.
    pub fn verify_part(&self, backup: &str, part: &BackupPart) -> Result<(), RepositoryError> {
        for entry in &part.chunks {
            for chunk in self.resolve_chunks(backup, entry)? {
                let mut unread = Some(self.chunk_reader(backup, &chunk));
                while let Some(reader) = unread {
                    unread = reader.read_batch(VERIFY_BATCH_BYTES)?.rest;
                }
            }
        }
        Ok(())
    }

    /// Verifies a backup by reading every chunk file that a restore would read, including those of
    /// its base backups. An empty name selects the latest backup of each keyspace. `now_ms` is the
    /// current Unix time in milliseconds.
    pub fn verify(&self, name: &str, now_ms: u64) -> Result<BackupProgress, RepositoryError> {
        let backups = self.list_backups()?;
        let (names, note) = backups_to_verify(&backups, name, "", now_ms)?;
        let name = names[0].to_owned();
        let mut progress = BackupProgress { name, note, done: true, ..BackupProgress::default() };
        let mut loaded = LoadedLineage::default();
        for name in names {
            self.load_lineage(&backups, name, &mut loaded)?;
            let manifests = &loaded.manifests;
            for keyspace in &manifests[0].summary.keyspaces {
                for (backup, part) in resolve_part_chains(manifests, keyspace)?.concat() {
                    self.verify_part(backup, part)?;
                    progress.row_count += part.rows;
                    progress.bytes += part.stored_bytes();
                }
            }
            self.read_document_json(&object_name(name, USERS_FILE))?;
            note_verified(&mut progress, name);
            if manifests[0].has_all_keyspaces() {
                break;
            }
        }
        Ok(progress)
    }
}

/// A backup and its bases, as found at the destination.
#[derive(Default)]
struct LoadedLineage {
    /// The manifests, newest first.
    manifests: Vec<Manifest>,
    /// The files of each backup, by backup name.
    files: BTreeMap<String, ObjectSizes>,
}

impl LoadedLineage {
    /// Checks that each data file that a restore would read exists and has the right size.
    fn check_files(&self) -> Result<(), RepositoryError> {
        for keyspace in &self.manifests[0].summary.keyspaces {
            for (backup, part) in resolve_part_chains(&self.manifests, keyspace)?.concat() {
                for BackupChunk { file, bytes: expected, .. } in &part.chunks {
                    let name = object_name(backup, file);
                    let Some(&found) = self.files[backup].get(&name) else {
                        return Err(RepositoryError::DataFileMissing(name));
                    };
                    if found != *expected {
                        let cause = BackupFileError::LengthMismatch { found, expected: *expected };
                        return Err(file_error(&name, cause));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Reads the rows of one chunk file in batches, and keeps only the compressed file in between.
pub struct ChunkReader {
    repository: BackupRepository,
    name: String,
    chunk: BackupChunk,
    /// `None` until the file has been read.
    decoder: Option<RowDecoder>,
}

/// Consecutive rows of a chunk file.
pub struct ChunkBatch {
    /// The rows, in the order of the file.
    pub rows: Vec<(Key, RowData)>,
    /// The reader for the following rows, if there are any.
    pub rest: Option<ChunkReader>,
}

impl ChunkReader {
    /// Returns the next rows, up to the one at which their uncompressed size reaches `full_bytes`.
    /// The first call reads the whole file and verifies its checksum. This function blocks.
    pub fn read_batch(mut self, full_bytes: u32) -> Result<ChunkBatch, RepositoryError> {
        let mut decoder = match self.decoder.take() {
            Some(decoder) => decoder,
            None => self.open()?,
        };
        let rows = decoder.next_batch(full_bytes);
        let rows = rows.ok_or_else(|| file_error(&self.name, BackupFileError::Corrupt))?;
        let rest =
            (!decoder.is_finished()).then_some(ChunkReader { decoder: Some(decoder), ..self });
        Ok(ChunkBatch { rows, rest })
    }

    fn open(&self) -> Result<RowDecoder, RepositoryError> {
        let ChunkReader { repository, name, chunk, .. } = self;
        let file = repository.store.get(name, chunk.bytes.min(MAX_CHUNK_FILE_BYTES))?;
        open_chunk(file, name, chunk, &repository.keys).map_err(|cause| file_error(name, cause))
    }
}

fn file_error(name: &str, cause: BackupFileError) -> RepositoryError {
    RepositoryError::File { name: name.to_owned(), cause }
}

fn index_name(backup: &str, bundle: &str) -> String {
    object_name(backup, &format!("{bundle}/{INDEX_FILE}"))
}

fn is_summary_file(name: &str) -> bool {
    matches!(name.split_once('/'), Some((_, START_FILE | MANIFEST_FILE)))
}

/// Checks the manifest that was read for the complete backup called `backup`.
pub fn check_manifest(backup: &str, manifest: &Manifest) -> Result<(), RepositoryError> {
    if manifest.summary.name == backup && manifest.is_consistent() {
        return Ok(());
    }
    Err(file_error(&object_name(backup, MANIFEST_FILE), BackupFileError::Corrupt))
}

/// Checks that `base` is the backup that `dependent` builds on, and not another one with its name.
pub fn check_base(dependent: &Manifest, base: &Manifest) -> Result<(), RepositoryError> {
    if dependent.base_id.is_none_or(|id| id == base.random_id) {
        return Ok(());
    }
    Err(RepositoryError::BaseReplaced {
        backup: dependent.summary.name.clone(),
        base: base.summary.name.clone(),
    })
}

/// Returns, for each backup in `lineage` (newest first), the latest Unix millisecond in which its
/// restored rows may be dated. This is when the backup was completed, but no later than `now_ms`,
/// plus `max_offset_ms`.
///
/// Whatever the manifests claim, a base gets an earlier time than the backups that build on it, so
/// that its rows cannot supersede theirs.
pub fn latest_row_times(
    lineage: &[Manifest],
    now_ms: u64,
    max_offset_ms: u64,
) -> BTreeMap<&str, u64> {
    let mut times = BTreeMap::new();
    let mut bound_ms = now_ms;
    for Manifest { summary, .. } in lineage {
        let completed_ms = summary.completed_ms.unwrap_or(bound_ms).min(bound_ms);
        times.insert(&*summary.name, completed_ms.saturating_add(max_offset_ms));
        bound_ms = completed_ms.saturating_sub(1);
    }
    times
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

/// Returns the most recent complete backup.
fn latest_complete_backup<'b>(
    summaries: impl IntoIterator<Item = &'b Backup>,
) -> Option<&'b Backup> {
    let complete = summaries.into_iter().filter(|summary| summary.completed_ms.is_some());
    complete.max_by_key(|summary| summary.started_ms)
}

/// Returns the most recent complete backup of each keyspace of a cluster, by keyspace name.
pub fn latest_backup_by_keyspace<'b>(
    backups: &'b BackupCatalog,
    cluster_id: &str,
) -> BTreeMap<&'b str, &'b Backup> {
    let is_usable = |it: &&Backup| it.cluster_id == cluster_id && it.completed_ms.is_some();
    let mut oldest_first: Vec<&Backup> = backups.values().filter(is_usable).collect();
    oldest_first.sort_by_key(|backup| backup.started_ms);
    let mut latest = BTreeMap::new();
    for backup in oldest_first {
        latest.extend(backup.keyspaces.iter().map(|name| (name.as_str(), backup)));
    }
    latest
}

/// Like [`resolve_backup_name`], but if `name` is empty, continues with the latest backups of the
/// other keyspaces, newest first. Those after a backup of all keyspaces add only dropped keyspaces.
pub fn backups_to_verify<'b>(
    backups: &'b BackupCatalog,
    name: &'b str,
    cluster_id: &str,
    now_ms: u64,
) -> Result<(Vec<&'b str>, String), RepositoryError> {
    let (first, note) = resolve_backup_name(backups, name, cluster_id, now_ms)?;
    let mut names = vec![first];
    if name.is_empty() {
        let latest = latest_backup_by_keyspace(backups, &backups[first].cluster_id);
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
pub fn resolve_backup_name<'b>(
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
    let errors: Vec<String> = errors.cloned().collect();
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

/// Returns a note about the newest incomplete backup of any of `keyspaces`, if it is more recent than
/// the `selected` backup. An empty list stands for all keyspaces.
pub fn describe_newer_incomplete_backup(
    backups: &BackupCatalog,
    selected: &Backup,
    keyspaces: &[String],
) -> Option<String> {
    let is_wanted = |name: &String| keyspaces.is_empty() || keyspaces.contains(name);
    let skipped = backups.values().filter(|backup| {
        backup.cluster_id == selected.cluster_id
            && backup.started_ms > selected.started_ms
            && backup.completed_ms.is_none()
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

/// Returns, for each partition of `keyspace`, the backup parts that a restore must apply, oldest
/// first. `lineage` holds the manifests of a backup and of its base backups, newest first.
///
/// # Errors
/// Returns an error that names a partition whose parts do not cover its whole history.
pub fn resolve_part_chains<'b>(
    lineage: &'b [Manifest],
    keyspace: &str,
) -> Result<Vec<PartChain<'b>>, RepositoryError> {
    let mut chains: BTreeMap<u16, PartChain<'b>> = BTreeMap::new();
    for (age, backup) in lineage.iter().enumerate() {
        for part in backup.parts.iter().filter(|part| part.keyspace == keyspace) {
            // A base backup can have more parts if the keyspace was recreated with fewer shards.
            // Those parts hold rows of the dropped keyspace.
            if age > 0 && !chains.contains_key(&part.partition) {
                continue;
            }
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
/// backups of other clusters. Every backup that a retained backup is based on is also retained. A
/// backup that is dated in the future is retained without displacing the ones taken after it.
///
/// The latest backup of each of the cluster's current `keyspaces` is retained too, because the
/// schedule may no longer include that keyspace.
///
/// The names are ordered newest first, so that a backup is deleted before its base.
pub fn backups_to_prune(
    backups: &BackupCatalog,
    cluster_id: &str,
    keyspaces: &[&str],
    keep: usize,
    now_ms: u64,
) -> Vec<String> {
    let summaries = || backups.values().rev().filter(|backup| backup.error_message.is_empty());
    let is_own_scheduled = |summary: &&Backup| {
        summary.cluster_id == cluster_id
            && summary.name.starts_with(SCHEDULED_PREFIX)
            && !is_dated_in_future(summary, now_ms)
    };
    // `summaries` yields backups in reverse name order. A scheduled backup is named after its start
    // time, so the newest comes first.
    let scheduled = || summaries().filter(is_own_scheduled);
    let newest_complete = scheduled().filter(|summary| summary.completed_ms.is_some()).take(keep);
    let others = summaries().filter(|summary| !is_own_scheduled(summary));
    let mut needed: BTreeSet<&str> =
        newest_complete.chain(others).map(|summary| &*summary.name).collect();
    let latest = latest_backup_by_keyspace(backups, cluster_id);
    needed.extend(keyspaces.iter().filter_map(|name| Some(&*latest.get(*name)?.name)));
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
    let may_be_own = |name: &str| {
        let time_and_cluster = name.strip_prefix(SCHEDULED_PREFIX);
        time_and_cluster
            .is_some_and(|rest| rest.split_once('-').is_none_or(|(_, id)| id == cluster_id))
    };
    let oldest = needed.iter().copied().find(|name| may_be_own(name));
    let may_need_bases = |backup: &Backup| {
        let is_recent = oldest.is_some_and(|oldest| &*backup.name >= oldest);
        !backup.error_message.is_empty() && may_be_own(&backup.name) && is_recent
    };
    if backups.values().any(may_need_bases) {
        return Vec::new();
    }
    let prunable = scheduled().filter(|summary| !needed.contains(&*summary.name));
    prunable.map(|summary| summary.name.clone()).collect()
}

/// Returns the name of a scheduled backup. It includes the cluster ID, because several clusters may
/// have the same schedule and destination.
pub fn scheduled_backup_name(scheduled_ms: u64, cluster_id: &str) -> String {
    format!("{SCHEDULED_PREFIX}{}-{cluster_id}", backup_name_for_time(scheduled_ms))
}

/// Formats a time as a backup name, such as `20261223t005403z`.
pub fn backup_name_for_time(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let text = Timestamp { seconds, nanos: 0 }.to_string();
    text.to_lowercase().replace(['-', ':'], "")
}

/// Appends a note for the operator to the progress report.
pub fn add_note(progress: &mut BackupProgress, note: &str) {
    let separator = if progress.note.is_empty() { "" } else { "; " };
    progress.note = format!("{}{separator}{note}", progress.note);
}

#[cfg(test)]
mod tests {
    use coterie_core::types::Version;

    use super::*;
    use crate::chunk::ChunkWriter;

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
        (name.clone(), Backup { name, error_message: error, ..Backup::default() })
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
        assert_eq!(resolve_backup_name(&all, "", "1", 9).unwrap(), ("a", String::new()));
        all.extend([unreadable_backup("c", "c is corrupt")]);
        let expected = "skipped unreadable backups: c is corrupt";
        assert_eq!(resolve_backup_name(&all, "", "1", 9).unwrap(), ("a", expected.to_owned()));
        all.remove("a");
        assert!(
            resolve_backup_name(&all, "", "1", 9)
                .unwrap_err()
                .to_string()
                .ends_with("readable backup found: c is corrupt")
        );
    }

    #[test]
    fn skipped_incomplete_backup_is_reported_with_its_other_keyspaces() {
        let mut all = build_catalog(&[("a", None, 1), ("b", None, 0)]);
        all.get_mut("a").unwrap().keyspaces = vec!["default".to_owned()];
        let newer = all.get_mut("b").unwrap();
        newer.started_ms = 2;
        newer.keyspaces = vec!["default".to_owned(), "orders".to_owned()];
        let describe =
            |wanted: &[String]| describe_newer_incomplete_backup(&all, &all["a"], wanted);
        let note = describe(&[]).unwrap();
        assert!(note.contains("newer backup b") && note.ends_with("lacks: orders"), "{note}");
        assert!(describe(&["default".to_owned()]).unwrap().ends_with("incomplete"));
        assert_eq!(describe(&["users".to_owned()]), None);
    }

    #[test]
    fn empty_name_never_guesses_between_clusters_or_trusts_a_future_date() {
        let mut all = build_catalog(&[("a", None, 1), ("b", None, 2)]);
        all.get_mut("b").unwrap().cluster_id = "2".to_owned();
        let resolve = |all: &BackupCatalog, cluster| {
            resolve_backup_name(all, "", cluster, 9).map(|(name, _)| name.to_owned())
        };
        assert_eq!(resolve(&all, "1").unwrap(), "a");
        assert_eq!(resolve(&all, "2").unwrap(), "b");
        assert!(matches!(resolve(&all, "3"), Err(RepositoryError::SeveralClusters(_))));
        all.get_mut("a").unwrap().started_ms = u64::MAX;
        assert!(matches!(resolve(&all, "1"), Err(RepositoryError::DatedInFuture(_))));
    }

    #[test]
    fn retention_ignores_future_dates_and_unreadable_backups_of_other_clusters() {
        let mut all = build_catalog(&[
            ("scheduled-1-1", None, 1),
            ("scheduled-2-1", None, 2),
            ("scheduled-9-1", None, 3),
        ]);
        all.get_mut("scheduled-9-1").unwrap().started_ms = u64::MAX;
        all.extend([unreadable_backup("scheduled-3-2", "it has another key")]);
        assert_eq!(backups_to_prune(&all, "1", &[], 1, 9), ["scheduled-1-1"]);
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
            backup("a", vec![part(1, None, 10), part(2, None, 10), part(3, None, 10)]),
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
    fn row_times_increase_along_a_chain_and_never_pass_the_present() {
        let backup = |(name, completed_ms): (&str, u64)| {
            let completed_ms = Some(completed_ms);
            let summary = Backup { name: name.to_owned(), completed_ms, ..Backup::default() };
            Manifest { summary, ..Manifest::default() }
        };
        let lineage = [("d", u64::MAX), ("c", 5000), ("b", 300), ("a", 400)].map(backup);
        let expected = [("a", 309), ("b", 310), ("c", 1009), ("d", 1010)];
        assert_eq!(latest_row_times(&lineage, 1000, 10), BTreeMap::from(expected));
    }

    #[test]
    fn retention_keeps_the_latest_backup_of_each_existing_keyspace() {
        let mut all = build_catalog(&[("scheduled-1", None, 1), ("scheduled-2", None, 2)]);
        all.get_mut("scheduled-1").unwrap().keyspaces = vec!["a".to_owned(), "b".to_owned()];
        all.get_mut("scheduled-2").unwrap().keyspaces = vec!["a".to_owned()];
        assert!(backups_to_prune(&all, "1", &["a", "b"], 1, 9).is_empty());
        assert_eq!(backups_to_prune(&all, "1", &["a"], 1, 9), ["scheduled-1"]);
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
        assert_eq!(backups_to_prune(&all, "1", &[], 1, 9), ["scheduled-5", "scheduled-2"]);
        assert_eq!(backups_to_prune(&all, "1", &[], 4, 9), ["scheduled-5"]);
        assert!(
            backups_to_prune(&all, "2", &[], 1, 9).is_empty(),
            "backups of another cluster are never deleted"
        );
        let mut chain = build_catalog(&[
            ("scheduled-1", None, 1),
            ("scheduled-2", Some("scheduled-1"), 2),
            ("scheduled-3", None, 3),
        ]);
        assert_eq!(backups_to_prune(&chain, "1", &[], 1, 9), ["scheduled-2", "scheduled-1"]);
        chain.extend([unreadable_backup("scheduled-0", "it is corrupt")]);
        assert_eq!(backups_to_prune(&chain, "1", &[], 1, 9), ["scheduled-2", "scheduled-1"]);
        chain.extend([unreadable_backup("scheduled-4", "the disk did not respond")]);
        assert!(
            backups_to_prune(&chain, "1", &[], 1, 9).is_empty(),
            "the unreadable backup may depend on any of them"
        );
    }

    #[test]
    fn bundle_is_listed_verified_and_deleted_as_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let destination = dir.path().to_str().unwrap();
        let repository = BackupRepository::open(destination, BackupKeys::default()).unwrap();
        let store = &repository.store;
        let file = "bundles/orders.3.1f.2";
        let write_chunk = |number: u32| {
            let mut writer = ChunkWriter::default();
            writer.add_row(&Key::from("k"), &RowData::new(Version::NONE, None));
            let (chunk, bytes) =
                writer.finish("b", format!("{file}/{number}"), &repository.keys, || 1);
            store.put(&object_name("b", &chunk.file), &bytes).unwrap();
            chunk
        };
        let chunks = [0, 1, 2].map(write_chunk);
        let bundle = repository.store_bundle_index("b", file.to_owned(), &chunks, || 1).unwrap();
        let name = object_name("b", file);
        assert!(is_backup_file(&name));
        assert_eq!(store.list("b/").unwrap(), ObjectSizes::from([(name.clone(), bundle.bytes)]));
        assert_eq!(repository.resolve_chunks("b", &bundle).unwrap(), chunks);

        let replaced = BackupChunk { sha256: Sha256::digest(b""), ..bundle.clone() };
        let miscounted = BackupChunk { rows: 2, ..bundle.clone() };
        for entry in [replaced, miscounted] {
            assert!(repository.resolve_chunks("b", &entry).is_err(), "{entry:?}");
        }

        let part = BackupPart { rows: 3, chunks: vec![bundle], ..BackupPart::default() };
        repository.verify_part("b", &part).unwrap();
        store.delete(&object_name("b", &chunks[1].file)).unwrap();
        assert!(store.list("b/").unwrap()[&name] < part.stored_bytes());
        assert!(repository.verify_part("b", &part).is_err());

        repository.delete_file(&name).unwrap();
        assert!(store.list("b/").unwrap().is_empty());
    }
}
