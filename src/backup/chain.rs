//! Chains of incremental backups: the chunks that a restore reads, and whether they all exist.
//!
//! A chain can have thousands of backups, so its manifests are folded one at a time, oldest first.
//! Each incremental backup also records a digest of its bases' files, which lets the next one check
//! the whole chain with one listing and one manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::types::Sha256;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::BackupProgress;
use crate::archive::ObjectSizes;
use crate::catalog::{
    BackupCatalog, BackupRepository, RepositoryError, backup_lineage, backups_to_verify,
    file_error, note_verified,
};
use crate::chunk::{ChainChunk, object_name};
use crate::encryption::BackupFileError;
use crate::manifest::{
    BackupChunk, BackupPart, CheckedChain, MANIFEST_FILE, MAX_CHUNK_FILE_BYTES, Manifest,
    ManifestUsers, USERS_FILE, is_backup_file,
};
use crate::reader::PartReader;

/// The number of chunks and bundles at which a chain ends, and a full backup is taken instead. A
/// restore keeps about 100 bytes in memory for each.
pub const MAX_CHAIN_CHUNKS: u64 = 400_000;

/// The files of more backups than this are found in one listing of the whole destination.
const MAX_SEPARATE_LISTINGS: usize = 8;

/// The compression ratio that is assumed for chunks that do not record their uncompressed size.
const ASSUMED_COMPRESSION_RATIO: u64 = 3;

/// Why a partition cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Fault {
    Gap,
    Missing { name: String },
    WrongSize { name: String, found: u64, expected: u64 },
}

/// The chunks of one partition or shard from its latest full copy on, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartChain {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The number of the partition or shard.
    pub partition: u16,
    /// The [`BackupPart::through`] of the newest part.
    pub through: u64,
    pub(crate) chunks: Vec<ChainChunk>,
    row_bytes: u64,
    max_chunk_bytes: u64,
    fault: Option<Fault>,
}

impl PartChain {
    /// Returns the number of rows. A key counts once for each of its versions.
    pub fn rows(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.rows).fold(0, u64::saturating_add)
    }

    /// Returns the size of the chunks at the destination.
    pub fn stored_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the uncompressed size of the rows, which is an estimate for backups of 0.1.0.
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Returns the stored size of the largest chunk, which a reader must hold in memory.
    pub fn max_chunk_bytes(&self) -> u64 {
        self.max_chunk_bytes.min(MAX_CHUNK_FILE_BYTES)
    }

    /// Returns the object name of each chunk's file or bundle.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        self.chunks.iter().map(|chunk| &*chunk.name)
    }

    /// Fails if the parts have a gap, or if a file was missing or had the wrong size when the chain
    /// was loaded.
    pub fn check(&self) -> Result<(), RepositoryError> {
        match self.fault.clone() {
            None => Ok(()),
            Some(Fault::Gap) => Err(RepositoryError::Gap {
                keyspace: self.keyspace.clone(),
                partition: self.partition,
            }),
            Some(Fault::Missing { name }) => Err(RepositoryError::DataFileMissing(name)),
            Some(Fault::WrongSize { name, found, expected }) => {
                Err(file_error(&name, BackupFileError::LengthMismatch { found, expected }))
            }
        }
    }

    /// Returns the chain that ends with `part`, but without that part's chunks. `base` is the chain
    /// of the same partition in the base backup.
    fn continued_by(base: Option<PartChain>, part: &BackupPart) -> PartChain {
        let chain = match (part.since, base) {
            (None, _) => PartChain::default(),
            (Some(since), Some(base)) if since <= base.through => base,
            (Some(_), _) => PartChain { fault: Some(Fault::Gap), ..PartChain::default() },
        };
        let keyspace = part.keyspace.clone();
        PartChain { keyspace, partition: part.partition, through: part.through, ..chain }
    }
}

/// The [`PartChain`]s of the backup that was added last.
#[derive(Clone, Debug, Default)]
pub struct ChainParts {
    /// The chains of each keyspace, by partition number.
    keyspaces: BTreeMap<String, Vec<PartChain>>,
    newest_id: Option<u64>,
}

impl ChainParts {
    /// Adds the backup `name`, whose base must have been added last. `size_of` returns the size of
    /// an object, if it exists.
    ///
    /// A gap or a missing file only marks the affected partitions, because the other keyspaces can
    /// still be restored, and a later backup may copy those partitions in full.
    pub fn add_backup(
        &mut self,
        name: &str,
        manifest: &Manifest,
        size_of: &dyn Fn(&str) -> Option<u64>,
    ) -> Result<(), RepositoryError> {
        check_manifest(name, manifest)?;
        if let Some(base_id) = self.newest_id.replace(manifest.random_id) {
            check_base(manifest, base_id)?;
        }
        let mut bases = std::mem::take(&mut self.keyspaces);
        let mut names = BTreeMap::<&str, Arc<str>>::new();
        for part in &manifest.parts {
            let index = usize::from(part.partition);
            let base = bases.get_mut(&part.keyspace).and_then(|chains| chains.get_mut(index));
            let mut chain = PartChain::continued_by(base.map(std::mem::take), part);
            // Doubling the capacity would waste up to half of the memory of a long chain.
            if chain.chunks.capacity() < chain.chunks.len() + part.chunks.len() {
                chain.chunks.reserve_exact(part.chunks.len() + chain.chunks.len() / 8);
            }
            for chunk in &part.chunks {
                let file = names.entry(chunk.file.as_str());
                let file = file.or_insert_with(|| object_name(name, &chunk.file).into());
                chain.fault = chain.fault.take().or_else(|| find_fault(file, chunk, size_of));
                chain.chunks.push(ChainChunk::new(Arc::clone(file), chunk));
                let estimate = chunk.bytes * ASSUMED_COMPRESSION_RATIO;
                chain.row_bytes =
                    chain.row_bytes.saturating_add(chunk.row_bytes.unwrap_or(estimate));
                chain.max_chunk_bytes =
                    chain.max_chunk_bytes.max(chunk.max_chunk_bytes.unwrap_or(chunk.bytes));
            }
            self.keyspaces.entry(part.keyspace.clone()).or_default().push(chain);
        }
        // A consistent manifest has every partition once, so the index is the partition's number.
        self.keyspaces.values_mut().for_each(|chains| chains.sort_by_key(|it| it.partition));
        Ok(())
    }

    /// Returns the chains of a keyspace in the order of their partitions.
    pub fn of(&self, keyspace: &str) -> &[PartChain] {
        self.keyspaces.get(keyspace).map_or(&[], Vec::as_slice)
    }

    /// Returns the chains of all keyspaces.
    pub fn iter(&self) -> impl Iterator<Item = &PartChain> {
        self.keyspaces.values().flatten()
    }

    /// Fails unless every partition passes [`PartChain::check`].
    pub fn check(&self) -> Result<(), RepositoryError> {
        self.iter().try_for_each(PartChain::check)
    }

    /// Frees the lists of chunks, which [`Self::check`] does not need.
    fn forget_chunks(&mut self) {
        self.keyspaces.values_mut().flatten().for_each(|chain| chain.chunks = Vec::new());
    }
}

/// Checks the size of the file `name`, which holds `chunk`.
fn find_fault(
    name: &str,
    chunk: &BackupChunk,
    size_of: &dyn Fn(&str) -> Option<u64>,
) -> Option<Fault> {
    let Some(found) = size_of(name) else { return Some(Fault::Missing { name: name.to_owned() }) };
    let expected = chunk.bytes.saturating_add(chunk.offset.unwrap_or(0).into());
    // A pack continues after its chunks.
    let is_intact = found == expected || (chunk.offset.is_some() && found > expected);
    (!is_intact).then(|| Fault::WrongSize { name: name.to_owned(), found, expected })
}

/// Checks that the files of a part of `backup` exist and have the right sizes.
pub fn check_part_files(
    backup: &str,
    part: &BackupPart,
    size_of: &dyn Fn(&str) -> Option<u64>,
) -> Result<(), RepositoryError> {
    let fault = |chunk: &BackupChunk| find_fault(&object_name(backup, &chunk.file), chunk, size_of);
    PartChain { fault: part.chunks.iter().find_map(fault), ..PartChain::default() }.check()
}

/// Checks that each incremental part of `manifest` starts where `base` ends, or earlier.
pub fn check_continuity(manifest: &Manifest, base: &Manifest) -> Result<(), RepositoryError> {
    let ends = base.parts.iter().map(|part| ((&*part.keyspace, part.partition), part.through));
    let ends: BTreeMap<(&str, u16), u64> = ends.collect();
    for part in &manifest.parts {
        if part.since > ends.get(&(&*part.keyspace, part.partition)).copied() {
            let keyspace = part.keyspace.clone();
            return Err(RepositoryError::Gap { keyspace, partition: part.partition });
        }
    }
    Ok(())
}

/// Checks the manifest that was read for the complete backup called `backup`.
fn check_manifest(backup: &str, manifest: &Manifest) -> Result<(), RepositoryError> {
    if manifest.summary.name == backup && manifest.is_consistent() {
        return Ok(());
    }
    Err(file_error(&object_name(backup, MANIFEST_FILE), BackupFileError::Corrupt))
}

/// Checks that `dependent` builds on the backup with the random ID `base_id`, and not on another one
/// with the same name.
pub fn check_base(dependent: &Manifest, base_id: u64) -> Result<(), RepositoryError> {
    if dependent.base_id.is_none_or(|id| id == base_id) {
        return Ok(());
    }
    Err(RepositoryError::BaseReplaced {
        backup: dependent.summary.name.clone(),
        base: dependent.summary.base.clone(),
    })
}

/// Lists the directories of backups with few requests.
struct Directories<'r> {
    repository: &'r BackupRepository,
    /// The files of all backups, unless each directory is listed separately.
    all: Option<ObjectSizes>,
}

impl<'r> Directories<'r> {
    /// Prepares to list the directories of `count` backups.
    fn new(repository: &'r BackupRepository, count: usize) -> Result<Self, RepositoryError> {
        let list_all = || repository.store.list_matching("", is_backup_file);
        let all = match (count > MAX_SEPARATE_LISTINGS).then(list_all).transpose() {
            Err(error) if error.is_service_failure() => return Err(error.into()),
            // The destination may have too many files, or a directory that is not readable.
            all => all.unwrap_or(None),
        };
        Ok(Directories { repository, all })
    }

    fn files_of(&self, backup: &str) -> Result<ObjectSizes, RepositoryError> {
        let prefix = object_name(backup, "");
        let Some(all) = &self.all else {
            return Ok(self.repository.store.list_matching(&prefix, is_backup_file)?);
        };
        let files = all.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix));
        Ok(files.map(|(name, bytes)| (name.clone(), *bytes)).collect())
    }

    /// Reads the manifest of the backup `name`, and adds it to `parts`.
    fn add_backup(&self, parts: &mut ChainParts, name: &str) -> Result<Manifest, RepositoryError> {
        let manifest: Manifest =
            self.repository.read_document(&object_name(name, MANIFEST_FILE))?;
        let files = self.files_of(name)?;
        parts.add_backup(name, &manifest, &|file| files.get(file).copied())?;
        // The full backup is the oldest and the largest, so it is the first to be archived.
        if manifest.summary.base.is_empty() {
            self.repository.check_not_archived(files)?;
        }
        Ok(manifest)
    }
}

/// Lists the files of several backups.
pub fn list_files(
    repository: &BackupRepository,
    backups: &[String],
) -> Result<ObjectSizes, RepositoryError> {
    let directories = Directories::new(repository, backups.len())?;
    let mut files = ObjectSizes::new();
    for backup in backups {
        files.extend(directories.files_of(backup)?);
    }
    Ok(files)
}

/// A complete backup and its bases, as a catalog lists them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    bases: Vec<ListedBackup>,
    newest: ListedBackup,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListedBackup {
    name: String,
    /// Distinguishes the backup from a replacement whose files have the same sizes.
    started_ms: u64,
}

impl Lineage {
    /// Finds the bases of the backup `name`. Fails like [`backup_lineage`].
    pub fn of(backups: &BackupCatalog, name: &str) -> Result<Lineage, RepositoryError> {
        let listed = |name: String| ListedBackup { started_ms: backups[&name].started_ms, name };
        let bases = backup_lineage(backups, name)?.into_iter().skip(1).rev().map(listed).collect();
        Ok(Lineage { bases, newest: listed(name.to_owned()) })
    }

    /// Returns the name of the newest backup.
    pub fn name(&self) -> &str {
        &self.newest.name
    }

    /// Returns the names of all backups, oldest first.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.bases.iter().chain([&self.newest]).map(|backup| &*backup.name)
    }
}

/// Checks that the newest backup of `lineage` can be restored, without reading data files. Returns
/// its manifest, and the [`Manifest::bases`] of a backup that builds on it.
///
/// The bases could be restored when that backup was completed. Their manifests are therefore read
/// only if their files have changed since.
pub fn check_chain(
    repository: &BackupRepository,
    lineage: &Lineage,
) -> Result<(Manifest, CheckedChain), RepositoryError> {
    let directories = Directories::new(repository, lineage.bases.len() + 1)?;
    let extend = |digest: Sha256, backup: &ListedBackup, files: &ObjectSizes| {
        Sha256::digest(json!([digest, backup, files]).to_string().as_bytes())
    };
    let full = lineage.bases.first().unwrap_or(&lineage.newest);
    repository.check_not_archived(directories.files_of(&full.name)?)?;
    let mut bases_digest = Sha256::digest(b"");
    for base in &lineage.bases {
        bases_digest = extend(bases_digest, base, &directories.files_of(&base.name)?);
    }
    let name = lineage.name();
    let files = directories.files_of(name)?;
    let digest = extend(bases_digest, &lineage.newest, &files);
    let manifest: Manifest = repository.read_document(&object_name(name, MANIFEST_FILE))?;
    let size_of = |file: &str| files.get(file).copied();
    let chunks = match manifest.bases.filter(|bases| bases.digest == bases_digest) {
        Some(bases) => {
            check_manifest(name, &manifest)?;
            manifest.parts.iter().try_for_each(|part| check_part_files(name, part, &size_of))?;
            let own: usize = manifest.parts.iter().map(|part| part.chunks.len()).sum();
            bases.chunks.saturating_add(own as u64)
        }
        None => {
            let mut parts = ChainParts::default();
            for base in &lineage.bases {
                directories.add_backup(&mut parts, &base.name)?;
            }
            parts.add_backup(name, &manifest, &size_of)?;
            parts.check()?;
            parts.iter().map(|chain| chain.chunks.len() as u64).sum()
        }
    };
    Ok((manifest, CheckedChain { digest, chunks }))
}

/// Lists all backups, and sets the error of each complete one that cannot be restored, because it or
/// one of its bases is missing a file or has been replaced. Reads no data files, so only [`verify`]
/// finds corruption within them.
pub fn check_backups(repository: &BackupRepository) -> Result<BackupCatalog, RepositoryError> {
    let mut backups = repository.list_backups()?;
    let mut dependents = BTreeMap::<&str, Vec<&str>>::new();
    let complete = || backups.values().filter(|backup| backup.completed_ms.is_some());
    for backup in complete() {
        dependents.entry(backup.base.as_str()).or_default().push(&backup.name);
    }
    let directories = Directories::new(repository, backups.len())?;
    let mut errors = BTreeMap::new();
    let mut unvisited: BTreeSet<&str> = complete().map(|backup| &*backup.name).collect();
    // Visit each backup once, after its base. An error that is not limited to some partitions
    // applies to all dependents.
    let dependents_of = |name: &str| dependents.get(name).cloned().unwrap_or_default();
    let roots =
        dependents_of("").into_iter().map(|name| (name, Arc::new(Ok(ChainParts::default()))));
    let mut pending: Vec<(&str, Arc<Result<ChainParts, String>>)> = roots.collect();
    while let Some((name, base)) = pending.pop() {
        unvisited.remove(name);
        let mut state = Arc::unwrap_or_clone(base);
        if let Ok(parts) = &mut state {
            match directories.add_backup(parts, name) {
                Ok(_) => parts.forget_chunks(),
                Err(error) => {
                    repository.check_service_after(&error, name)?;
                    state = Err(error.to_string());
                }
            }
        }
        let error = match &state {
            Ok(parts) => parts.check().err().map(|error| error.to_string()),
            Err(error) => Some(error.clone()),
        };
        errors.extend(error.map(|error| (name.to_owned(), error)));
        let state = Arc::new(state);
        pending.extend(dependents_of(name).into_iter().map(|name| (name, Arc::clone(&state))));
    }
    // The chains of the remaining backups do not lead to a full backup.
    for name in unvisited {
        let error = backup_lineage(&backups, name).err();
        errors.extend(error.map(|error| (name.to_owned(), error.to_string())));
    }
    for backup in backups.values_mut() {
        if let Some(error) = errors.remove(&backup.name) {
            backup.error_message = format!("cannot be restored: {error}");
        }
    }
    Ok(backups)
}

/// Verifies a backup by reading every chunk that a restore would read, including those of its bases.
/// An empty name selects the latest backup of each keyspace. `now_ms` is the current Unix time in
/// milliseconds.
pub fn verify(
    repository: &BackupRepository,
    name: &str,
    now_ms: u64,
) -> Result<BackupProgress, RepositoryError> {
    let backups = repository.list_backups()?;
    let (names, note) = backups_to_verify(&backups, name, "", now_ms)?;
    let name = names[0].to_owned();
    let mut progress = BackupProgress { name, note, done: true, ..BackupProgress::default() };
    for name in names {
        let lineage = Lineage::of(&backups, name)?;
        let directories = Directories::new(repository, lineage.bases.len() + 1)?;
        let mut parts = ChainParts::default();
        for base in &lineage.bases {
            directories.add_backup(&mut parts, &base.name)?;
        }
        let manifest = directories.add_backup(&mut parts, name)?;
        for chain in parts.iter() {
            PartReader::verify(repository, chain)?;
            progress.row_count += chain.rows();
            progress.bytes += chain.stored_bytes();
        }
        if manifest.has_users {
            let file = object_name(name, MANIFEST_FILE);
            let ManifestUsers { users: IgnoredAny } = repository.read_document(&file)?;
        } else {
            repository.read_document_json(&object_name(name, USERS_FILE))?;
        }
        note_verified(&mut progress, name);
        if manifest.has_all_keyspaces() {
            break;
        }
    }
    Ok(progress)
}

#[cfg(test)]
mod tests;
