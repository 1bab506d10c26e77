//! Restores a backup: recreates its keyspaces with their original settings, then loads the rows.
//!
//! While its rows are being loaded, a keyspace is marked as restoring in the system state
//! ([`coterie_core::system::backups`]).

use std::sync::Arc;

use coterie_core::access::Caller;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::system::backups::{BackupCommand, RestoreTarget};
use coterie_core::system::keyspace::{DEFAULT_KEYSPACE_NAME, Mode};
use coterie_core::system::{SystemCommand, SystemReply, SystemState};
use coterie_core::types::KeyspaceId;
use parking_lot::Mutex;

use crate::backup::catalog::{USERS_FILE, add_note};
use crate::backup::chunk::object_name;
use crate::backup::manifest::{BackupKeyspace, Manifest};
use crate::backup::{BackupProgress, BackupRequest};
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::service::backups::coordinator::BackupCoordinator;
use crate::service::backups::error::BackupError;
use crate::service::backups::error::unfinished_backup_error;
use crate::service::backups::users::UsersSnapshot;
use crate::service::cluster::ClusterService;
use crate::service::listing::{ListRequest, ListingService};

const NEWER_WRITES_WIN_NOTE: &str = "in quorum keyspaces, writes and deletes made after the backup take precedence over restored \
     rows; to recover older values, restore with --into NAME";

/// Restores keyspaces, users and roles from a backup.
pub(super) struct BackupRestorer {
    local: Arc<LocalNode>,
    cluster: Arc<ClusterService>,
    access: Arc<AccessService>,
    listing: Arc<ListingService>,
}

impl BackupRestorer {
    pub(super) fn new(
        shared: &SharedComponents,
        access: &Arc<AccessService>,
        listing: &Arc<ListingService>,
    ) -> Self {
        BackupRestorer {
            local: Arc::clone(&shared.local),
            cluster: Arc::clone(&shared.cluster),
            access: Arc::clone(access),
            listing: Arc::clone(listing),
        }
    }

    /// Restores the keyspaces in a backup. If `request.users` is set, restores the users and roles
    /// instead.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if a keyspace exists and must not be overwritten; nothing is
    /// restored in that case. [`RequestError::Unfinished`] names the keyspaces that were only
    /// partially restored.
    pub(super) async fn restore_backup(
        &self,
        coordinator: &BackupCoordinator<'_>,
        request: &BackupRequest,
    ) -> Result<(), RequestError> {
        let (manifests, files) =
            coordinator.load_manifests(&request.name).await.map_err(unfinished_backup_error)?;
        let backup = &manifests[0];
        if request.users {
            let users = coordinator
                .read_document(&files, object_name(&backup.summary.name, USERS_FILE))
                .await;
            return self
                .restore_users(users.map_err(unfinished_backup_error)?, coordinator.progress)
                .await;
        }
        let copies = select_keyspaces_to_restore(backup, request)?;
        let mut keyspaces = Vec::new();
        let strong_factor =
            self.cluster.require_system_state()?.strong_keyspace_replication_factor();
        for copy in &copies {
            let mut keyspace = copy.keyspace.clone();
            if !request.into.is_empty() {
                keyspace.name.clone_from(&request.into);
            }
            // The default keyspace always exists, so a restore cannot create it. Allow restoring
            // into it without `--overwrite` as long as it is empty.
            let is_default = keyspace.name == DEFAULT_KEYSPACE_NAME;
            let overwrites =
                request.overwrite || (is_default && self.is_default_keyspace_empty().await?);
            keyspaces.push(RestoreTarget::new(keyspace, strong_factor, overwrites));
        }
        let names: Vec<String> = keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect();
        let backup = format!("{} in {}", backup.summary.name, request.destination);
        // Create the keyspaces and mark them as being restored, with a random ID for this restore.
        // A later restore into the same keyspaces replaces the ID, which cancels this restore.
        let run = self.local.env.random();
        let restore = BackupCommand::Restore { backup, keyspaces, run };
        let marked = |_: &SystemReply, state: &SystemState| -> Option<Vec<KeyspaceId>> {
            let id = |name: &String| Some(state.keyspace_named(name)?.id);
            let is_marked = |id: &KeyspaceId| state.backups().is_current_restore_attempt(*id, run);
            names.iter().map(|name| id(name).filter(is_marked)).collect()
        };
        let into = self
            .cluster
            .propose_and_wait_until_applied(SystemCommand::Backup(restore), None, marked)
            .await?;
        let names = names.join(", ");
        add_note(&mut coordinator.progress.lock(), &format!("restored keyspaces: {names}"));
        if request.overwrite && copies.iter().any(|entry| entry.keyspace.mode == Mode::Quorum) {
            add_note(&mut coordinator.progress.lock(), NEWER_WRITES_WIN_NOTE);
        }
        // Load the backed-up rows into the target keyspaces.
        let target = (&*into, run);
        let restoring =
            coordinator.verify_or_restore_keyspaces(&manifests, &files, &copies, Some(target));
        let restored =
            coordinator.attached.backups.run_unless_superseded(&into, run, restoring).await;
        restored.map_err(|error| {
            let cause = Box::new(error);
            unfinished_backup_error(BackupError::RestoreIncomplete { keyspaces: names, cause })
        })?;
        let keyspaces = into.iter().copied().collect();
        let finish = BackupCommand::Restored { keyspaces, run };
        // Clear the keyspaces' "being restored" mark, and wait until this node has applied that
        // change. Otherwise the node could still warn about an incomplete restore after the command
        // has returned.
        let unmarked = |_: &SystemReply, state: &SystemState| {
            let is_finished =
                |id: &KeyspaceId| !state.backups().is_current_restore_attempt(*id, run);
            into.iter().all(is_finished).then_some(())
        };
        self.cluster
            .propose_and_wait_until_applied(SystemCommand::Backup(finish), None, unmarked)
            .await
    }

    async fn is_default_keyspace_empty(&self) -> Result<bool, RequestError> {
        let caller = Some(Arc::new(Caller::in_process()));
        let options = RequestOptions { caller, ..RequestOptions::default() };
        let mut request = ListRequest { keys_only: true, ..ListRequest::default() };
        // A page can be empty even though more rows follow, so keep listing until a row is found or
        // there are no more pages.
        loop {
            let page = self.listing.list_keys(request.clone(), options.clone()).await?;
            if page.cursor.is_none() || !page.rows.is_empty() {
                return Ok(page.rows.is_empty());
            }
            request.cursor = page.cursor;
        }
    }

    /// Creates the users and roles that are in the backup but not in the cluster.
    async fn restore_users(
        &self,
        users: UsersSnapshot,
        progress: &Mutex<BackupProgress>,
    ) -> Result<(), RequestError> {
        let (commands, existing) = users
            .into_restore_commands(&*self.cluster.require_system_state()?)
            .map_err(unfinished_backup_error)?;
        progress.lock().parts = commands.len() as u64;
        for command in commands {
            self.access.apply_access_command(command).await?;
            progress.lock().parts_done += 1;
        }
        if !existing.is_empty() {
            progress.lock().note =
                format!("skipped users and roles that already exist: {}", existing.join(", "));
        }
        Ok(())
    }
}

/// Selects the keyspaces to restore from the manifest.
fn select_keyspaces_to_restore(
    backup: &Manifest,
    request: &BackupRequest,
) -> Result<Vec<BackupKeyspace>, RequestError> {
    let requested = &request.keyspaces;
    let Manifest { summary, keyspaces, .. } = backup;
    if let Some(name) = requested.iter().find(|name| !summary.keyspaces.contains(name)) {
        let problem = format!("backup {} contains no keyspace named {name:?}", summary.name);
        return Err(RequestError::invalid_field("keyspaces", problem));
    }
    let is_selected =
        |entry: &&BackupKeyspace| requested.is_empty() || requested.contains(&entry.keyspace.name);
    let selected: Vec<BackupKeyspace> = keyspaces.iter().filter(is_selected).cloned().collect();
    if !request.into.is_empty() && selected.len() != 1 {
        let problem = format!(
            "restoring under a new name requires exactly one keyspace, but {} are selected; name \
             the one to restore",
            selected.len()
        );
        return Err(RequestError::invalid_field("into", problem));
    }
    Ok(selected)
}
