//! Applies commands that change backup schedules, and those of the restores of version 0.1.0.

use std::collections::BTreeSet;

use crate::cluster::system::backups::{BackupCommand, RestoreTarget};
use crate::cluster::system::command::{ApplyResult, SystemReply};
use crate::cluster::system::keyspace::SystemLogEntryRef;
use crate::cluster::system::regions::RegionReplicas;
use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::cluster::system::state::SystemState;
use crate::types::{KeyspaceId, LogIndex, NodeId};

impl SystemState {
    /// Applies a backup or restore command from the system group's log to the cluster metadata.
    pub(super) fn apply_backup_command(
        &mut self,
        index: LogIndex,
        request_id: u64,
        command: &BackupCommand,
    ) -> ApplyResult {
        match command {
            BackupCommand::Restore { backup, keyspaces, run } => {
                // Give each keyspace its own request ID. Keyspace creations are deduplicated by
                // request ID, so with a shared ID only the first keyspace would be created.
                for (keyspace, number) in keyspaces.iter().zip(0..) {
                    self.check_replaced_run(keyspace, *run)?;
                    let creation_id = request_id.wrapping_add(number);
                    let id = self.prepare_restore_target(index, creation_id, keyspace, backup)?;
                    self.backups.restoring.insert(id, backup.clone());
                    self.backups.runs.insert(id, *run);
                }
            }
            BackupCommand::SkipOwners { keyspace, nodes, latest_ms } => {
                self.record_missed_restore(*keyspace, nodes, *latest_ms);
            }
            BackupCommand::Restored { keyspaces, run } => {
                for id in keyspaces {
                    // If a later restore has taken over this keyspace, the keyspace stays marked as
                    // being restored until that later restore completes.
                    if self.backups.runs.get(id) == Some(run) {
                        self.end_restore(index, *id);
                    }
                }
            }
            BackupCommand::AbortRestore { keyspaces } => {
                for name in keyspaces {
                    let id = self.keyspace_id_by_name(name)?;
                    if self.backups.is_restoring(id) {
                        self.end_restore(index, id);
                    }
                }
            }
            BackupCommand::RecordResult { destination, scheduled_ms, ended_ms, error } => {
                let result = error.clone().map_or(Ok(*ended_ms), Err);
                self.backups.record_scheduled_backup_result(destination, *scheduled_ms, result);
            }
            BackupCommand::BackupSchedule { destination, schedule } => {
                self.backups.set_schedule(destination, schedule.as_ref())?;
            }
            BackupCommand::ChangeSchedule { destination, change } => {
                let schedule = change.apply_to(self.backups.schedules.get(destination));
                self.backups.set_schedule(destination, Some(&schedule))?;
            }
        }
        Ok(SystemReply::BackupsChanged {})
    }

    fn record_missed_restore(
        &mut self,
        keyspace: KeyspaceId,
        nodes: &BTreeSet<NodeId>,
        latest_ms: u64,
    ) {
        if !self.backups.is_restoring(keyspace) {
            return;
        }
        for node in nodes {
            let missed = self.backups.missed.entry(keyspace).or_default().entry(*node).or_default();
            missed.latest_ms = missed.latest_ms.max(latest_ms);
            missed.ended_in = None;
        }
        // A rolled-back node drops its rows if a floor has risen since its image was taken. A report
        // that predates the keyspace must not cause that, because it may not cover its owners.
        self.invalidate_sync_marks();
    }

    /// Opens a keyspace to clients after its restore has completed or was aborted.
    fn end_restore(&mut self, index: LogIndex, keyspace: KeyspaceId) {
        self.backups.finish_restore(keyspace);
        self.backups.restored.insert(keyspace, index);
        let Some(nodes) = self.backups.missed.get_mut(&keyspace) else { return };
        for missed in nodes.values_mut() {
            missed.ended_in.get_or_insert(self.epoch);
        }
        // Each partition's next reap floor then shows that all owners have the restored rows.
        self.invalidate_sync_marks();
    }

    /// Rejects the attempt `run` if it replaces an attempt that has ended.
    fn check_replaced_run(&self, target: &RestoreTarget, run: u64) -> Result<(), SystemRejection> {
        let Some(replaced) = target.replaced_run else { return Ok(()) };
        let keyspace = self.keyspace_named(&target.name);
        let current = keyspace.and_then(|keyspace| self.backups.runs.get(&keyspace.id));
        // A retry of the command finds its own attempt.
        let is_in_progress = current.is_some_and(|current| [replaced, run].contains(current));
        let reason = "the keyspace was dropped, or its restore was aborted or taken over";
        ensure(is_in_progress, "keyspace", &target.name, reason)
    }

    /// Rejects creating a keyspace whose backed-up settings name a region that the cluster lacks.
    /// Placing the data elsewhere could violate the reason for which it was confined.
    pub(super) fn check_restored_regions_exist(
        &self,
        target: &RestoreTarget,
    ) -> Result<(), SystemRejection> {
        let known = self.regions_on_ring();
        let regions = &target.options.regions;
        let replicas = regions.replicas.iter().flat_map(RegionReplicas::iter);
        let mut named = replicas.map(|(region, _)| region).chain(regions.leader_region.as_deref());
        let Some(region) = named.find(|region| !known.contains(region)) else { return Ok(()) };
        let reason = format!(
            "the backup places the keyspace in region {region:?}, which has no node on the ring; \
             add such a node, or create the keyspace with other settings and restore with \
             --replace"
        );
        ensure(false, "keyspace", &target.name, reason)
    }

    /// Returns the keyspace to restore into, and creates it if needed.
    ///
    /// Restoring into an existing keyspace normally requires `--overwrite`. Resuming an unfinished
    /// restore from the same backup does not, because no client has written since it started.
    fn prepare_restore_target(
        &mut self,
        index: LogIndex,
        request_id: u64,
        target: &RestoreTarget,
        backup: &String,
    ) -> Result<KeyspaceId, SystemRejection> {
        let RestoreTarget {
            name, mode, merge, shards, options, overwrite, reinstate_grants, ..
        } = target;
        let Some(existing) = self.keyspace_named(name) else {
            self.check_restored_regions_exist(target)?;
            let created = SystemLogEntryRef { index, request_id };
            self.create_keyspace(created, name, *mode, *merge, *shards, options)?;
            let id = self.keyspace_id_by_name(name)?;
            if *reinstate_grants {
                self.access.reinstate_keyspace_grants(name, id);
            }
            return Ok(id);
        };
        let id = existing.id;
        target.check_fits_into(existing)?;
        let is_resuming = self.backups.restoring.get(&id) == Some(backup);
        ensure(is_resuming || *overwrite, "name", name, "the keyspace already exists")?;
        Ok(id)
    }
}
