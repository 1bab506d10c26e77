//! Reads and deletes the files of backups.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::Backup;
use crate::archive::{self, ArchiveError, ObjectSizes, ObjectStore, ObjectVersion};
use crate::catalog::error::{RepositoryError, file_error};
use crate::catalog::listing::{BackupCatalog, SummaryCache, describe_backup, is_summary_file};
use crate::chunk::object_name;
use crate::encryption::BackupKeys;
use crate::manifest::{
    MANIFEST_FILE, MAX_DOCUMENT_BYTES, ManifestSummary, START_FILE, decode_document,
    decrypt_document, is_backup_file, is_bundle_name,
};

/// A backup destination together with the encryption keys for its files.
#[derive(Clone)]
pub struct BackupRepository {
    /// The destination.
    pub store: Arc<dyn ObjectStore>,
    /// The keys that encrypt and decrypt the files.
    pub keys: BackupKeys,
    pub(super) summaries: Arc<SummaryCache>,
}

impl BackupRepository {
    /// Opens a destination. Like all other methods, this blocks on the disk or the network.
    pub fn open(destination: &str, keys: BackupKeys) -> Result<BackupRepository, RepositoryError> {
        Ok(BackupRepository { store: archive::open(destination)?, keys, summaries: Arc::default() })
    }

    /// Lists all backups, including incomplete and unreadable ones. It reads only the files that
    /// have changed since the last listing.
    pub fn list_backups(&self) -> Result<BackupCatalog, RepositoryError> {
        let files = self.store.list_versions("", is_summary_file)?;
        self.summaries.retain_listed(&files);
        let mut backups = BackupCatalog::new();
        let mut names =
            Vec::from_iter(files.keys().filter_map(|file| Some(file.split_once('/')?.0)));
        names.dedup();
        for name in names {
            let read = |file: &str| -> Result<_, ArchiveError> {
                let file = object_name(name, file);
                let Some(version) = files.get(&file) else { return Ok(None) };
                match self.read_summary(name, &file, *version) {
                    // The backup is being deleted.
                    Err(RepositoryError::Archive(ArchiveError::NotFound { .. })) => Ok(None),
                    Err(error) => self.check_service_after(&error, name).map(|()| Some(Err(error))),
                    summary => Ok(Some(summary)),
                }
            };
            backups.extend(describe_backup(name, read)?.map(|backup| (name.to_owned(), backup)));
        }
        Ok(backups)
    }

    /// Fails if the whole storage service, rather than a file of `backup`, has caused `error`.
    ///
    /// A listing must not wait for a dead service once for each backup. But a service can also fail
    /// every request for one corrupt object, which must not make the other backups unusable.
    pub(crate) fn check_service_after(
        &self,
        error: &RepositoryError,
        backup: &str,
    ) -> Result<(), ArchiveError> {
        if matches!(error, RepositoryError::Archive(cause) if cause.is_service_failure()) {
            self.store.list_matching(&object_name(backup, ""), is_summary_file)?;
        }
        Ok(())
    }

    /// Reads the summary of a backup from `file`, which is its start file or its manifest.
    fn read_summary(
        &self,
        backup: &str,
        file: &str,
        version: ObjectVersion,
    ) -> Result<Backup, RepositoryError> {
        self.summaries.get_or_read(file, version, || {
            let summary: ManifestSummary = self.read_document(file)?;
            summary.validate(backup).map_err(|cause| file_error(file, cause))
        })
    }

    /// Fails if the largest of a backup's files is in an archive storage class.
    ///
    /// A listing does not show this. Lifecycle rules select objects by their age and a minimum size,
    /// so they often archive the rows of a backup and leave its manifest readable.
    pub(crate) fn check_not_archived(&self, files: ObjectSizes) -> Result<(), ArchiveError> {
        let largest =
            |files: ObjectSizes| Some(files.into_iter().max_by_key(|(_, bytes)| *bytes)?.0);
        let file = match largest(files) {
            Some(bundle) if is_bundle_name(&bundle) => {
                largest(self.store.list_matching(&format!("{bundle}/"), is_backup_file)?)
            }
            file => file,
        };
        file.map_or(Ok(()), |file| self.store.get_range(&file, 0..1).map(drop))
    }

    pub(crate) fn read_document<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<T, RepositoryError> {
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
        let files = self.store.list_versions(&object_name(backup, ""), is_backup_file)?;
        let is_readable = |file: &String| {
            files.get(file).is_some_and(|version| self.read_summary(backup, file, *version).is_ok())
        };
        if !is_readable(&start) && !is_readable(&manifest) {
            return Ok(false);
        }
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
}
