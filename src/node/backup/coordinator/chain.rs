//! Loads and verifies a backup together with the backups that it builds on.

use coterie_backup::BackupProgress;
use coterie_backup::catalog::{BackupCatalog, backups_to_verify, note_verified};
use coterie_backup::chain::{ChainParts, Lineage, PartChain};
use coterie_backup::chunk::object_name;
use coterie_backup::manifest::{MANIFEST_FILE, Manifest, ManifestUsers, USERS_FILE};
use coterie_core::types::NodeId;

use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::tasks::CandidateNodes;
use crate::backup::coordinator::{BackupCoordinator, FileLocations, merge_listings};
use crate::backup::users::UsersSnapshot;
use crate::backup::{BackupFileJob, BackupJob};

/// Everything that a restore of one backup reads.
pub(crate) struct BackupChain {
    /// The manifest of the newest backup.
    pub(crate) manifest: Manifest,
    /// The files of all backups in the chain.
    pub(crate) files: FileLocations,
    parts: ChainParts,
}

impl BackupChain {
    /// Returns the chunks of each partition or shard of a keyspace, in the order of their numbers.
    pub(crate) fn parts(&self, keyspace: &str) -> &[PartChain] {
        self.parts.of(keyspace)
    }
}

impl BackupCoordinator<'_> {
    /// Loads the backup `name` and its bases, with one manifest in memory at a time.
    ///
    /// A missing data file is reported only by [`Self::holders_of`], so that the other keyspaces can
    /// still be restored.
    pub(crate) async fn load_chain(
        &self,
        backups: &BackupCatalog,
        name: &str,
    ) -> Result<BackupChain, BackupError> {
        let names: Vec<String> = Lineage::of(backups, name)?.names().map(str::to_owned).collect();
        let list = BackupFileJob::ListChain { backups: names.clone() };
        let files = merge_listings(self.tasks.list_on_all_members(list).await?);
        let mut parts = ChainParts::default();
        let mut newest = Manifest::default();
        for backup in &names {
            let manifest = self.read_document(&files, object_name(backup, MANIFEST_FILE)).await?;
            parts.add_backup(backup, &manifest, &|file| Some(files.get(file)?.bytes))?;
            if backup == name {
                newest = manifest;
            }
        }
        Ok(BackupChain { manifest: newest, files, parts })
    }

    /// Returns the reachable members that can access all files of `part`. Fails if there are none,
    /// or if the part cannot be restored.
    pub(crate) fn holders_of(
        &self,
        chain: &BackupChain,
        part: &PartChain,
    ) -> Result<CandidateNodes, BackupError> {
        part.check()?;
        let members = self.tasks.reachable_members().into_iter().collect();
        nodes_with_files(&chain.files, members, part.files()).map(CandidateNodes::Holders)
    }

    /// Reads the users and roles of the newest backup in `chain`.
    pub(crate) async fn read_users(
        &self,
        chain: &BackupChain,
    ) -> Result<UsersSnapshot, BackupError> {
        let name = &chain.manifest.summary.name;
        if !chain.manifest.has_users {
            return self.read_document(&chain.files, object_name(name, USERS_FILE)).await;
        }
        let manifest = object_name(name, MANIFEST_FILE);
        Ok(self.read_document::<ManifestUsers<UsersSnapshot>>(&chain.files, manifest).await?.users)
    }

    /// Reads and checks the data of every partition in a backup and in the backups that it depends
    /// on. An empty name selects the latest backup of each keyspace.
    pub(crate) async fn verify_backup(&self, name: &str) -> Result<(), BackupError> {
        // All members must have the same backup encryption keys. Otherwise the result would depend
        // on which member reads a file.
        self.check_encryption_keys_match().await?;
        let backups = self.list_backups().await?;
        let cluster_id = self.worker.fetch_system_state().await?.settings().cluster_id.to_string();
        let (names, note) = backups_to_verify(&backups, name, &cluster_id, self.now_ms())?;
        *self.progress.lock() =
            BackupProgress { name: names[0].to_owned(), note, ..Default::default() };
        for name in names {
            let chain = self.load_chain(&backups, name).await?;
            self.note_incomplete_keyspaces(&chain.manifest.keyspaces);
            let jobs: Vec<_> = chain.parts.iter().map(|it| self.verify_part(&chain, it)).collect();
            self.progress.lock().parts += jobs.len() as u64;
            self.tasks.run_concurrently(jobs).await?;
            self.read_users(&chain).await?;
            note_verified(&mut self.progress.lock(), name);
            if chain.manifest.has_all_keyspaces() {
                break;
            }
        }
        Ok(())
    }

    async fn verify_part(&self, chain: &BackupChain, part: &PartChain) -> Result<(), BackupError> {
        let holders = self.holders_of(chain, part)?;
        if part.files().next().is_some() {
            let job = BackupJob::Files(BackupFileJob::VerifyChain(part.clone()));
            Box::pin(self.tasks.run_task_on_any_candidate::<()>(&holders, &job)).await?;
        }
        self.record_parts_done(1, part.rows(), part.stored_bytes());
        Ok(())
    }
}

/// Returns those of `nodes` that can access all of the files `names`.
fn nodes_with_files<'n>(
    files: &FileLocations,
    mut nodes: Vec<NodeId>,
    names: impl Iterator<Item = &'n str>,
) -> Result<Vec<NodeId>, BackupError> {
    for name in names {
        nodes.retain(|node| files.get(name).is_some_and(|file| file.nodes.contains(node)));
        if nodes.is_empty() {
            return Err(BackupError::DataFilesScattered(name.to_owned()));
        }
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::coordinator::FileLocation;

    #[test]
    fn only_nodes_with_all_files_of_a_partition_are_returned() {
        let visible = |name: &str, by: &[u64]| {
            let nodes = by.iter().copied().map(NodeId).collect();
            (name.to_owned(), FileLocation { bytes: 1, nodes })
        };
        let files = [visible("a", &[1, 2]), visible("b", &[2, 7]), visible("c", &[7])].into();
        let found = |names: &[&str]| {
            nodes_with_files(&files, vec![NodeId(1), NodeId(2)], names.iter().copied())
        };
        assert_eq!(found(&[]).unwrap(), [NodeId(1), NodeId(2)]);
        assert_eq!(found(&["a", "b"]).unwrap(), [NodeId(2)]);
        assert!(matches!(
            found(&["a", "c"]),
            Err(BackupError::DataFilesScattered(file)) if file == "c"
        ));
    }
}
