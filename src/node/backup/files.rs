//! The jobs that access only the files at a backup destination.

use std::sync::Arc;

use coterie_backup::chain::{self, Lineage, PartChain};
use coterie_backup::chunk::object_name;
use coterie_backup::manifest::{MAX_DOCUMENT_BYTES, encode_document};
use coterie_backup::pack::read_pack_parts;
use coterie_backup::reader::PartReader;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backup::{BackupJobError, BackupWorker};
use crate::context::env::run_blocking;

/// An operation on the files at a backup destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum BackupFileJob {
    /// Checks that the fingerprint of this node's backup encryption keys equals the fingerprint
    /// given in `keys`.
    CheckKeyFingerprint { keys: String },
    /// Lists the backups.
    ListBackups,
    /// Lists the backups, and marks those that cannot be restored.
    CheckBackups,
    /// Lists the files in the directory of one backup, with their sizes.
    List { backup: String },
    /// Lists the files of several backups, with their sizes.
    ListChain { backups: Vec<String> },
    /// Checks that a backup can be restored. The result is that of [`chain::check_chain`].
    CheckChain(Lineage),
    /// Returns the parts that are recorded in the pack `name`, which has the size `bytes`.
    ReadPack { name: String, bytes: u64 },
    /// Reads the JSON file `name` from the backup destination. The result is a `DocumentFile`.
    Read { name: String },
    /// Writes `document` to the JSON file `name` at the backup destination.
    Store { name: String, document: Value },
    /// Deletes files that the sender has just written.
    Remove { names: Vec<String> },
    /// Deletes a backup. The result is whether the node found a backup with this name.
    DeleteBackup { backup: String },
    /// Verifies one backed-up partition by reading all of its rows.
    VerifyChain(PartChain),
}

impl BackupWorker {
    /// Runs a file operation at the backup destination, and returns its result as JSON.
    pub(super) async fn run_file_job(
        &self,
        destination: String,
        job: BackupFileJob,
    ) -> Result<Vec<u8>, BackupJobError> {
        let keys = match job {
            BackupFileJob::Store { .. } => self.encryption_keys_for_writing().await?,
            _ => self.read_encryption_keys().await?,
        };
        let repository = self.open_repository(&destination, keys).await?;
        let env = Arc::clone(&self.ownership.env);
        let blocking_task = move || -> Result<Vec<u8>, BackupJobError> {
            Ok(match job {
                BackupFileJob::CheckKeyFingerprint { keys } => {
                    repository.keys.check_fingerprint(&keys).map(to_json)?
                }
                BackupFileJob::ListBackups => to_json(repository.list_backups()?),
                BackupFileJob::CheckBackups => to_json(chain::check_backups(&repository)?),
                BackupFileJob::List { backup } => {
                    to_json(repository.store.list(&object_name(&backup, ""))?)
                }
                BackupFileJob::ListChain { backups } => {
                    to_json(chain::list_files(&repository, &backups)?)
                }
                BackupFileJob::CheckChain(lineage) => {
                    to_json(chain::check_chain(&repository, &lineage)?)
                }
                BackupFileJob::ReadPack { name, bytes } => {
                    to_json(read_pack_parts(&repository, &name, bytes)?)
                }
                BackupFileJob::Read { name } => repository.read_document_json(&name)?,
                BackupFileJob::Store { name, document } => {
                    let file = encode_document(&document, &name, &repository.keys, || env.random());
                    // Never write a file that a restore would reject.
                    if file.len() as u64 > MAX_DOCUMENT_BYTES {
                        return Err(BackupJobError::DocumentTooLarge { name, bytes: file.len() });
                    }
                    repository.store.put(&name, &file).map(to_json)?
                }
                BackupFileJob::Remove { names } => {
                    names.iter().try_for_each(|name| repository.delete_file(name)).map(to_json)?
                }
                BackupFileJob::DeleteBackup { backup } => {
                    to_json(repository.delete_backup(&backup)?)
                }
                BackupFileJob::VerifyChain(part) => {
                    PartReader::verify(&repository, &part).map(to_json)?
                }
            })
        };
        run_blocking(&*self.ownership.env, blocking_task).await
    }
}

pub(super) fn to_json(result: impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&result).expect("invariant: all map keys in a task's result are strings")
}
