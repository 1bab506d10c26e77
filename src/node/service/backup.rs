//! Creates, lists, verifies and deletes backups. The node that receives the request coordinates the
//! operation.
//!
//! A backup is identified by its name, and any node can resume an interrupted backup. If two nodes
//! coordinate the same backup, for example because the first was wrongly presumed dead, the first
//! manifest written wins. If two nodes start different backups under one name, only the backup that
//! is recorded in the start file (`begun.json`) can complete.
//!
//! A backup is complete only if it can be restored: before the manifest is written, every member
//! must see the backup's files, and the files of its base backups must exist (see
//! `docs/internals/backups.md`).
//!
//! Failures are reported as [`RequestError::Unfinished`], whose message states what failed and why.

mod filling;
mod keyspaces;
pub(super) mod restore;
pub mod schedules;
pub(super) mod takeover;
pub(crate) mod upkeep;

use std::sync::{Arc, Weak};

use coterie_backup::catalog::{BackupCatalog, backup_name_for_time};
use coterie_backup::chunk::object_name;
use coterie_backup::manifest::{MAX_BACKUP_NAME_BYTES, Manifest, START_FILE, is_valid_name};
use coterie_backup::{Backup, BackupProgress, BackupRequest};
use coterie_core::kv::RequestError;
use coterie_proto::v1::BackupAction;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::backup::BackupFileJob;
use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::create::write_backup;
use crate::backup::coordinator::deletion::delete_backup;
use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::tasks::TaskRunner;
use crate::overview::events::{EventLog, Severity, new_event};
use crate::replica::LocalNode;
use crate::service::backup::restore::BackupRestorer;
use crate::service::backup::takeover::{ActiveRuns, Operator};
use crate::service::cluster::ClusterService;

/// A backup, restore or verification that this node coordinates. The string names the kind of
/// operation. The weak reference points to the operation's progress, and becomes invalid when the
/// operation ends.
type TrackedBackupOperation = (&'static str, Weak<Mutex<BackupProgress>>);

/// Creates, lists, verifies, restores and deletes backups.
pub struct BackupService {
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) restorer: BackupRestorer,
    pub(super) events: Arc<EventLog>,
    pub(super) running: Mutex<Vec<TrackedBackupOperation>>,
    pub(super) runs: ActiveRuns,
}

impl BackupService {
    /// Creates, verifies or restores a backup, and publishes the progress in `progress`.
    pub fn run_backup_operation<'a>(
        &'a self,
        request: &'a BackupRequest,
        progress: &'a Arc<Mutex<BackupProgress>>,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let action = request.action();
            let coordinator = self.coordinator(&request.destination, progress)?;
            let operator = self.operator(&coordinator, request.force);
            if action == BackupAction::AbortRestore {
                return self.restorer.abort_restore(operator, request).await;
            }
            let kind = ["restore", "verify"].into_iter().find(|kind| *kind == action.name());
            self.running.lock().push((kind.unwrap_or("backup"), Arc::downgrade(progress)));
            let result = match action {
                BackupAction::Create => self.create_backup(&coordinator, request).await,
                BackupAction::Restore => self.restorer.restore_backup(operator, request).await,
                BackupAction::Verify => {
                    coordinator.verify_backup(&request.name).await.map_err(RequestError::from)
                }
                _ => {
                    let problem =
                        "missing or unknown; use create, verify, restore or abort_restore";
                    Err(RequestError::invalid_field("action", problem))
                }
            };
            self.record_backup_event(action, &progress.lock().name, result.is_ok());
            result
        })
    }

    /// Adds the outcome of a backup operation to the event log. The event omits the destination and
    /// the error, because users without the admin permission can read it.
    fn record_backup_event(&self, action: BackupAction, name: &str, succeeded: bool) {
        // A request that failed before it selected a backup had no effect.
        if check_backup_name(name).is_err() {
            return;
        }
        let operation = match action {
            BackupAction::Restore => format!("restore of backup {name}"),
            BackupAction::Verify => format!("verification of backup {name}"),
            _ => format!("backup {name}"),
        };
        let (severity, outcome) =
            if succeeded { (Severity::Info, "completed") } else { (Severity::Error, "failed") };
        let event = new_event(severity, "backup", "", format!("{operation} {outcome}"));
        self.events.record(self.local.clock.corrected_wall_ms(), event);
    }

    /// Creates a backup, or resumes an interrupted one with the same name.
    async fn create_backup(
        &self,
        coordinator: &BackupCoordinator<'_>,
        request: &BackupRequest,
    ) -> Result<(), RequestError> {
        // Read the committed cluster metadata, because this node's copy may not include a keyspace
        // that was just created or restored.
        let state = coordinator.worker.fetch_system_state().await.map_err(BackupError::Job)?;
        let started_ms = self.local.clock.corrected_wall_ms();
        let random_id = self.local.env.random();
        let name = match &*request.name {
            // The random suffix keeps the name unique if two nodes start in the same second.
            "" => format!("{}-{:06x}", backup_name_for_time(started_ms), random_id & 0xff_ffff),
            name => name.to_owned(),
        };
        check_backup_name(&name)?;
        coordinator.progress.lock().name.clone_from(&name);
        let files = coordinator.list_files(&name).await?;
        // If this is a new backup, check that the requested keyspaces exist. A resumed backup skips
        // the check, because it has already recorded its keyspaces, and some of them may have been
        // dropped since.
        let is_started = files.contains_key(&object_name(&name, START_FILE));
        let is_unknown = |name: &&String| {
            !is_started && state.visible_keyspaces().all(|keyspace| keyspace.name != **name)
        };
        if let Some(name) = request.keyspaces.iter().find(is_unknown) {
            return Err(RequestError::UnknownKeyspace { name: name.clone() });
        }
        let cluster_id = state.settings().cluster_id.to_string();
        let summary = Backup { name, cluster_id, started_ms, ..Backup::default() };
        let requested = request.keyspaces.iter().cloned().collect();
        let started =
            Manifest { summary, random_id, requested_keyspaces: requested, ..Manifest::default() };
        Ok(write_backup(coordinator, &state, &files, started, request).await?)
    }

    /// Checks that every reachable member is configured to use a destination.
    async fn check_destination(&self, destination: &str) -> Result<(), RequestError> {
        Ok(self.coordinator(destination, &Mutex::default())?.check_members_are_configured().await?)
    }

    /// Lists the backups at a destination for an operator. A backup that cannot be restored, for
    /// example because its base is missing, has an error.
    pub async fn check_backups(&self, destination: &str) -> Result<BackupCatalog, RequestError> {
        Ok(self
            .coordinator(destination, &Mutex::default())?
            .merge_catalogs(BackupFileJob::CheckBackups)
            .await?)
    }

    /// Deletes a complete or incomplete backup, unless an incremental backup depends on it.
    pub async fn delete_backup(&self, destination: &str, name: &str) -> Result<(), RequestError> {
        check_backup_name(name)?;
        Ok(delete_backup(&self.coordinator(destination, &Mutex::default())?, name).await?)
    }

    fn coordinator<'n>(
        &'n self,
        destination: &'n str,
        progress: &'n Mutex<BackupProgress>,
    ) -> Result<BackupCoordinator<'n>, RequestError> {
        self.cluster.require_system_state()?;
        let attached = self.cluster.require_cluster_components()?;
        let tasks = TaskRunner {
            worker: &attached.backups,
            members: &attached.members,
            calls: &attached.calls,
            destination,
            in_flight: Mutex::default(),
        };
        Ok(BackupCoordinator { worker: &attached.backups, destination, progress, tasks })
    }

    fn operator<'n>(&'n self, coordinator: &'n BackupCoordinator<'n>, force: bool) -> Operator<'n> {
        Operator { cluster: &self.cluster, coordinator, runs: &self.runs, force }
    }

    /// Returns the kind and the progress of each operation that this node is coordinating.
    pub(crate) fn running_operations(&self) -> Vec<(&'static str, BackupProgress)> {
        let mut operations = Vec::new();
        self.running.lock().retain(|(kind, progress)| {
            let Some(progress) = progress.upgrade() else { return false };
            operations.push((*kind, progress.lock().clone()));
            true
        });
        operations
    }
}

/// Validates a backup name, which is also used as a directory name.
fn check_backup_name(name: &str) -> Result<(), RequestError> {
    if is_valid_name(name) {
        return Ok(());
    }
    let rule = format!("use 1 to {MAX_BACKUP_NAME_BYTES} characters of a-z, 0-9, '_' and '-'");
    Err(RequestError::invalid_field("name", format!("invalid backup name {name:?}; {rule}")))
}
