//! Coordinates a backup, restore or verification, and accesses the destination through members.

pub(crate) mod availability;
pub(crate) mod chain;
pub(crate) mod create;
mod cut;
pub(crate) mod deletion;
mod distribution;
pub(crate) mod error;
mod manifest_size;
pub(crate) mod selection;
pub(crate) mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use coterie_backup::archive::ObjectSizes;
use coterie_backup::catalog::{BackupCatalog, add_note};
use coterie_backup::manifest::{BackupKeyspace, DocumentFile};
use coterie_backup::{Backup, BackupProgress};
use coterie_core::types::NodeId;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::tasks::{CandidateNodes, TaskRunner};
use crate::backup::{BackupFileJob, BackupJob, BackupWorker};

/// Files at a backup destination, by object name.
pub(crate) type FileLocations = BTreeMap<String, FileLocation>;

/// The size of a file, and the members that can access it. Creating a backup requires that all
/// members can. A restore does not, so that a backup can be copied to a single node.
#[derive(Default)]
pub(crate) struct FileLocation {
    pub(crate) bytes: u64,
    pub(crate) nodes: BTreeSet<NodeId>,
}

/// Coordinates one backup operation from the local node.
pub(crate) struct BackupCoordinator<'n> {
    /// The local node's worker, which also provides its topology and its Raft groups.
    pub(crate) worker: &'n BackupWorker,
    /// The backup destination: a directory or a bucket.
    pub(crate) destination: &'n str,
    pub(crate) progress: &'n Mutex<BackupProgress>,
    pub(crate) tasks: TaskRunner<'n>,
}

impl BackupCoordinator<'_> {
    /// Returns all backups that are visible to at least one member.
    pub(crate) async fn list_backups(&self) -> Result<BackupCatalog, BackupError> {
        self.merge_catalogs(BackupFileJob::ListBackups).await
    }

    /// Runs a job that lists the backups on all members, and merges the results.
    pub(crate) async fn merge_catalogs(
        &self,
        job: BackupFileJob,
    ) -> Result<BackupCatalog, BackupError> {
        let mut backups = BackupCatalog::new();
        let catalogs: BTreeMap<NodeId, BackupCatalog> = self.tasks.list_on_all_members(job).await?;
        for (name, backup) in catalogs.into_values().flatten() {
            // Members can report different states for the same backup, because they list at
            // different times and may not share the directory. Prefer a complete backup over an
            // incomplete or unreadable one, and then one without an error. One member's intact view
            // is enough, because a restore reads each file through any member that can read it.
            let rank = |it: &Backup| (it.completed_ms, it.error_message.is_empty());
            if backups.get(&name).is_none_or(|known| rank(&backup) > rank(known)) {
                backups.insert(name, backup);
            }
        }
        Ok(backups)
    }

    /// Lists the files of a backup on all members.
    pub(crate) async fn list_files(&self, backup: &str) -> Result<FileLocations, BackupError> {
        let list = BackupFileJob::List { backup: backup.to_owned() };
        Ok(merge_listings(self.tasks.list_on_all_members(list).await?))
    }

    /// Lists the files of a backup that is being created, and checks that every member sees each
    /// file that `required` selects.
    ///
    /// If the destination is not mounted on a member, that member writes to its own disk. This is
    /// the only symptom, because all of its writes succeed.
    pub(crate) async fn list_shared_files(
        &self,
        backup: &str,
        required: impl Fn(&str) -> bool,
    ) -> Result<FileLocations, BackupError> {
        let list = BackupJob::Files(BackupFileJob::List { backup: backup.to_owned() });
        let listings = self.tasks.run_task_on_all_members(&list).await?;
        let members: BTreeSet<NodeId> = listings.keys().copied().collect();
        let files = merge_listings(listings);
        match files.iter().find(|(name, file)| file.nodes != members && required(name)) {
            None => Ok(files),
            Some((name, file)) => {
                let lacking =
                    members.difference(&file.nodes).map(|node| self.tasks.node_name(*node));
                Err(BackupError::NotShared {
                    destination: self.destination.to_owned(),
                    file: name.clone(),
                    nodes: lacking.collect::<Vec<_>>().join(", "),
                })
            }
        }
    }

    /// Reads a JSON document through one of the members that can access it.
    pub(crate) async fn read_document<T: DeserializeOwned>(
        &self,
        files: &FileLocations,
        name: String,
    ) -> Result<T, BackupError> {
        let visible_to = files.get(&name).ok_or_else(|| BackupError::DocumentNotFound {
            destination: self.destination.to_owned(),
            name: name.clone(),
        })?;
        let candidates = CandidateNodes::Holders(visible_to.nodes.iter().copied().collect());
        let read = BackupJob::Files(BackupFileJob::Read { name });
        let file: DocumentFile<T> =
            self.tasks.run_task_on_any_candidate(&candidates, &read).await?;
        Ok(file.document)
    }

    /// Checks that every reachable member can list the destination, and has the same keys.
    pub(crate) async fn check_members_are_configured(&self) -> Result<(), BackupError> {
        let list = BackupJob::Files(BackupFileJob::ListBackups);
        self.tasks.run_task_on_all_members::<BackupCatalog>(&list).await?;
        self.check_encryption_keys_match().await
    }

    /// Checks that all members have the same backup encryption keys, so that each can read what the
    /// others write.
    pub(crate) async fn check_encryption_keys_match(&self) -> Result<(), BackupError> {
        let keys = self.worker.read_encryption_keys().await?.fingerprint();
        let check = BackupJob::Files(BackupFileJob::CheckKeyFingerprint { keys });
        self.tasks.run_task_on_all_members::<()>(&check).await.map(drop)
    }

    /// Stores a JSON document through the local node.
    async fn store_document(&self, name: String, document: Value) -> Result<(), BackupError> {
        self.check_encryption_keys_match().await?;
        self.run_local_file_job(BackupFileJob::Store { name, document }).await
    }

    /// Runs a file operation on the local node.
    async fn run_local_file_job<T: DeserializeOwned>(
        &self,
        job: BackupFileJob,
    ) -> Result<T, BackupError> {
        self.tasks.run_task_on_node(self.worker.ownership.local_id, &BackupJob::Files(job)).await
    }

    /// Returns the current Unix time in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.worker.ownership.replica.clock.corrected_wall_ms()
    }

    /// Adds a note for each keyspace that was only partially restored when the backup started.
    pub(crate) fn note_incomplete_keyspaces(&self, keyspaces: &[BackupKeyspace]) {
        for BackupKeyspace { keyspace, restoring_from, .. } in keyspaces {
            if let Some(source) = restoring_from {
                let note = format!(
                    "keyspace {} may be incomplete in this backup: it was still being restored \
                     from {source}",
                    keyspace.name
                );
                add_note(&mut self.progress.lock(), &note);
            }
        }
    }

    /// Adds parts, with their rows and stored bytes, to the progress counters.
    pub(crate) fn record_parts_done(&self, parts: u64, rows: u64, bytes: u64) {
        let mut progress = self.progress.lock();
        progress.parts_done += parts;
        progress.row_count += rows;
        progress.bytes += bytes;
    }
}

fn merge_listings(listings: BTreeMap<NodeId, ObjectSizes>) -> FileLocations {
    let mut files = FileLocations::new();
    for (node, sizes) in listings {
        for (name, bytes) in sizes {
            let file = files.entry(name).or_default();
            file.bytes = file.bytes.max(bytes);
            file.nodes.insert(node);
        }
    }
    files
}
