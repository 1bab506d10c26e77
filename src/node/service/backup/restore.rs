//! Restores a backup: recreates its keyspaces with their original settings, then loads the rows.
//!
//! While its rows are being loaded, a keyspace is marked as restoring in the system state
//! ([`coterie_core::cluster::system::backups`]), and serves no clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_backup::catalog::add_note;
use coterie_backup::chunk::object_name;
use coterie_backup::manifest::{BackupKeyspace, Manifest, USERS_FILE};
use coterie_backup::{BackupProgress, BackupRequest};
use coterie_core::cluster::access::Caller;
use coterie_core::cluster::system::backups::{BackupCommand, RestoreTarget};
use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Keyspace, Mode};
use coterie_core::cluster::system::{SystemCommand, SystemReply, SystemState};
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::types::{KeyspaceId, NodeId, Revision};
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::backup::collections::discard_unpublished_collections;
use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::selection::load_backup_to_restore;
use crate::backup::coordinator::{BackupCoordinator, FileLocations};
use crate::backup::users::UsersSnapshot;
use crate::backup::{BackupJob, BackupJobError};
use crate::replica::LocalNode;
use crate::service::access::AccessService;
use crate::service::cluster::{ClusterService, check_cluster_formed, reachable_members};
use crate::service::listing::{ListRequest, ListingService};

const NEWER_WRITES_WIN_NOTE: &str = "in quorum keyspaces, writes and deletes made after the backup take precedence over restored \
     rows, except deletes that are older than --reap-after; to recover older values, restore with \
     --into NAME";

/// How often a restore starts over because a member stopped responding to one of its tasks.
const MAX_RESTARTS: usize = 3;

/// An attempt to restore keyspaces, as recorded in the system state.
struct RestoreAttempt {
    into: Vec<KeyspaceId>,
    /// A random ID, with which the attempt's tasks are fenced.
    run: u64,
}

impl RestoreAttempt {
    /// Loads the rows of `copies` into the target keyspaces.
    async fn load_rows(
        &self,
        coordinator: &BackupCoordinator<'_>,
        manifests: &[Manifest],
        files: &FileLocations,
        copies: &[BackupKeyspace],
    ) -> Result<(), BackupError> {
        let (into, run) = (self.into.as_slice(), self.run);
        let restoring = async {
            // A member that has not applied the mark yet still serves an existing keyspace.
            let marked = BackupJob::AwaitRestoreMark { into: into.to_vec(), run };
            coordinator.run_task_on_all_members::<()>(&marked).await?;
            for (copy, id) in copies.iter().zip(into) {
                if let Some(floor) = highest_revision(&manifests[0], copy) {
                    coordinator.worker.raise_revisions(*id, floor).await?;
                }
            }
            coordinator
                .verify_or_restore_keyspaces(manifests, files, copies, Some((into, run)))
                .await
        };
        coordinator.worker.run_unless_superseded(into, run, restoring).await
    }
}

/// Restores keyspaces, users and roles from a backup.
pub(crate) struct BackupRestorer {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterService>,
    pub(crate) access: Arc<AccessService>,
    pub(crate) listing: Arc<ListingService>,
}

impl BackupRestorer {
    /// Restores the keyspaces in a backup. If `request.users_only` is set, restores the users and roles
    /// instead.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if a keyspace exists and must not be overwritten, and
    /// [`RequestError::Rejected`] if all nodes in a keyspace's regions are down; nothing is
    /// restored in those cases. [`RequestError::Unfinished`] names the keyspaces that were only
    /// partially restored.
    pub(super) async fn restore_backup(
        &self,
        coordinator: &BackupCoordinator<'_>,
        request: &BackupRequest,
    ) -> Result<(), RequestError> {
        let (manifests, files) = load_backup_to_restore(coordinator, request).await?;
        let backup = &manifests[0];
        if request.users_only {
            let name = object_name(&backup.summary.name, USERS_FILE);
            let users = coordinator.read_document(&files, name).await?;
            return self.restore_users(users, coordinator.progress).await;
        }
        check_cluster_formed(self.cluster.require_cluster_components()?)?;
        let copies = select_keyspaces_to_restore(backup, request)?;
        let keyspaces = self.prepare_targets(coordinator, &manifests, &files, &copies, request);
        let keyspaces = keyspaces.await?;
        let names: Vec<String> = keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect();
        let backup = format!("{} in {}", backup.summary.name, request.destination);
        let mut attempt = self.start_attempt(&backup, &keyspaces, request.force).await?;
        let listed = names.join(", ");
        add_note(&mut coordinator.progress.lock(), &format!("restored keyspaces: {listed}"));
        if request.overwrite && copies.iter().any(|entry| entry.keyspace.mode == Mode::Quorum) {
            add_note(&mut coordinator.progress.lock(), NEWER_WRITES_WIN_NOTE);
        }
        let initial_progress = coordinator.progress.lock().clone();
        let mut restarts = 0;
        let restored = loop {
            match attempt.load_rows(coordinator, &manifests, &files, &copies).await {
                Err(error) if error.is_no_response() && restarts < MAX_RESTARTS => {
                    tracing::warn!(%error, "restarting the restore");
                }
                result => break result,
            }
            restarts += 1;
            *coordinator.progress.lock() = initial_progress.clone();
            add_note(
                &mut coordinator.progress.lock(),
                "started over after a node stopped responding",
            );
            coordinator.in_flight.lock().clear();
            match self.replace_attempt(&attempt, &backup, &keyspaces, request.force).await {
                Ok(next) => attempt = next,
                Err(error) => break Err(BackupError::Job(error)),
            }
        };
        restored.map_err(|error| BackupError::RestoreIncomplete {
            keyspaces: listed,
            cause: Box::new(error),
        })?;
        let RestoreAttempt { into, run } = attempt;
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
            .map_err(|error| BackupError::RestoreIncomplete {
                keyspaces: names.join(", "),
                cause: Box::new(BackupError::Job(error.into())),
            })?;
        self.discard_unpublished_collections(&names).await
    }

    /// Creates the keyspaces and marks them as being restored. This cancels every earlier attempt to
    /// restore into them.
    async fn start_attempt(
        &self,
        backup: &str,
        targets: &[RestoreTarget],
        force: bool,
    ) -> Result<RestoreAttempt, RequestError> {
        let run = self.local.env.random();
        let restore =
            BackupCommand::Restore { backup: backup.to_owned(), keyspaces: targets.to_vec(), run };
        let marked = |_: &SystemReply, state: &SystemState| -> Option<Vec<KeyspaceId>> {
            let id = |target: &RestoreTarget| Some(state.keyspace_named(&target.name)?.id);
            let is_marked = |id: &KeyspaceId| state.backups().is_current_restore_attempt(*id, run);
            targets.iter().map(|target| id(target).filter(is_marked)).collect()
        };
        let command = SystemCommand::Backup(restore).forced_if(force);
        let into = self.cluster.propose_and_wait_until_applied(command, None, marked).await?;
        Ok(RestoreAttempt { into, run })
    }

    /// Starts a new attempt, unless `previous` has ended.
    async fn replace_attempt(
        &self,
        previous: &RestoreAttempt,
        backup: &str,
        targets: &[RestoreTarget],
        force: bool,
    ) -> Result<RestoreAttempt, BackupJobError> {
        let worker = &self.cluster.require_cluster_components()?.backups;
        worker.confirm_restore_attempt(&previous.into, previous.run).await?;
        // The attempt can still end before the command is applied, so the command checks it again.
        let mut targets = targets.to_vec();
        for target in &mut targets {
            target.replaced_run = Some(previous.run);
        }
        Ok(self.start_attempt(backup, &targets, force).await?)
    }

    /// Removes the collections that failed jobs have left in the keyspaces of a restore that has
    /// ended.
    async fn discard_unpublished_collections(&self, names: &[String]) -> Result<(), RequestError> {
        let worker = &self.cluster.require_cluster_components()?.backups;
        let state = self.cluster.require_system_state()?;
        let keyspaces = names.iter().filter_map(|name| state.keyspace_named(name));
        join_all(keyspaces.map(|keyspace| discard_unpublished_collections(worker, keyspace))).await;
        Ok(())
    }

    /// Returns the keyspaces into which `copies` are restored.
    ///
    /// A failed restore leaves its keyspaces unavailable. The data for keyspaces that are serving
    /// clients is therefore verified first.
    async fn prepare_targets(
        &self,
        coordinator: &BackupCoordinator<'_>,
        manifests: &[Manifest],
        files: &FileLocations,
        copies: &[BackupKeyspace],
        request: &BackupRequest,
    ) -> Result<Vec<RestoreTarget>, RequestError> {
        let state = coordinator.worker.fetch_system_state().await.map_err(BackupError::Job)?;
        let is_own_backup =
            manifests[0].summary.cluster_id == state.settings().cluster_id.to_string();
        let reachable = reachable_members(self.cluster.require_cluster_components()?);
        let mut targets = Vec::new();
        let mut overwritten = Vec::new();
        for copy in copies {
            let mut keyspace = copy.keyspace.clone();
            if let Some(name) = &request.into {
                keyspace.name.clone_from(name);
            }
            let existing = state.keyspace_named(&keyspace.name);
            check_regions_reachable(existing.unwrap_or(&keyspace), &state, &reachable)?;
            if keyspace.mode == Mode::Strong {
                let current = existing.and_then(|existing| existing.shards);
                check_shards_unchanged(&keyspace.name, current, request.shards)?;
                keyspace.shards = current.or(request.shards).or(keyspace.shards);
            }
            let is_serving = existing.is_some_and(|it| !state.backups().is_restoring(it.id));
            // The default keyspace always exists, so a restore cannot create it. Allow restoring
            // into it without `--overwrite` as long as it is empty.
            let is_default = keyspace.name == DEFAULT_KEYSPACE_NAME;
            let overwrites = request.overwrite
                || (is_default && is_serving && self.is_default_keyspace_empty().await?);
            if is_serving && overwrites {
                overwritten.push(copy.clone());
            }
            let mut target = RestoreTarget::new(keyspace, overwrites);
            target.reinstate_grants = is_own_backup && target.name == copy.keyspace.name;
            targets.push(target);
        }
        let progress = coordinator.progress.lock().clone();
        let verified =
            coordinator.verify_or_restore_keyspaces(manifests, files, &overwritten, None);
        verified.await.map_err(|error| BackupError::RestoreNotStarted(Box::new(error)))?;
        *coordinator.progress.lock() = progress;
        Ok(targets)
    }

    /// Ends the unfinished restores of keyspaces, so that they serve the rows that they have.
    pub(super) async fn abort_restore(&self, names: &[String]) -> Result<(), RequestError> {
        if names.is_empty() {
            let problem = "name at least one keyspace whose restore to abort";
            return Err(RequestError::invalid_field("keyspaces", problem));
        }
        let abort = BackupCommand::AbortRestore { keyspaces: names.iter().cloned().collect() };
        let unmarked = |_: &SystemReply, state: &SystemState| {
            let mut keyspaces = names.iter().filter_map(|name| state.keyspace_named(name));
            keyspaces.all(|keyspace| !state.backups().is_restoring(keyspace.id)).then_some(())
        };
        self.cluster
            .propose_and_wait_until_applied(SystemCommand::Backup(abort), None, unmarked)
            .await?;
        self.discard_unpublished_collections(names).await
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
        let state = self.cluster.require_system_state()?;
        let lacking = users.roles_lacking_grants(&state);
        let (commands, existing) = users.into_restore_commands(&state)?;
        progress.lock().parts = commands.len() as u64;
        for (restored, command) in commands.into_iter().enumerate() {
            self.access.commit_access_command(command).await.map_err(|error| match restored {
                0 => error,
                _ => BackupError::UsersIncomplete { restored, cause: Box::new(error) }.into(),
            })?;
            progress.lock().parts_done += 1;
        }
        self.cluster.wait_for_members_to_apply_changes(None).await;
        if !existing.is_empty() {
            let note =
                format!("skipped users and roles that already exist: {}", existing.join(", "));
            add_note(&mut progress.lock(), &note);
        }
        if !lacking.is_empty() {
            let note = format!(
                "these existing roles lack grants that they have in the backup: {}",
                lacking.join(", ")
            );
            add_note(&mut progress.lock(), &note);
        }
        Ok(())
    }
}

/// Returns the highest revision that any shard of a keyspace had reached in a backup, or `None` for
/// a quorum keyspace.
fn highest_revision(backup: &Manifest, copy: &BackupKeyspace) -> Option<Revision> {
    let parts = backup.parts.iter().filter(|part| part.keyspace == copy.keyspace.name);
    parts.map(|part| Revision(part.through)).max().filter(|_| copy.keyspace.mode == Mode::Strong)
}

/// Selects the keyspaces to restore from the manifest.
fn select_keyspaces_to_restore(
    backup: &Manifest,
    request: &BackupRequest,
) -> Result<Vec<BackupKeyspace>, RequestError> {
    let requested = &request.keyspaces;
    // A value that is empty by mistake must not select other keyspaces to overwrite.
    if request.into.as_deref() == Some("") {
        let problem = "must not be empty; omit it to keep the keyspace's name";
        return Err(RequestError::invalid_field("into", problem));
    }
    if request.overwrite && !request.overwrite_all && requested.is_empty() && request.into.is_none()
    {
        let problem = "name the keyspaces to overwrite, or set overwrite_all";
        return Err(RequestError::invalid_field("keyspaces", problem));
    }
    let Manifest { summary, keyspaces, .. } = backup;
    if let Some(name) = requested.iter().find(|name| !summary.keyspaces.contains(name)) {
        let problem = format!(
            "backup {} contains no keyspace named {name:?}; list the backups with `coterie backup \
             list`, and choose one that contains it with --name",
            summary.name
        );
        return Err(RequestError::invalid_field("keyspaces", problem));
    }
    let is_selected =
        |entry: &&BackupKeyspace| requested.is_empty() || requested.contains(&entry.keyspace.name);
    let selected: Vec<BackupKeyspace> = keyspaces.iter().filter(is_selected).cloned().collect();
    if request.into.is_some() && selected.len() != 1 {
        let problem = format!(
            "restoring under a new name requires exactly one keyspace, but {} are selected; name \
             the one to restore",
            selected.len()
        );
        return Err(RequestError::invalid_field("into", problem));
    }
    if request.shards.is_some() && selected.iter().all(|copy| copy.keyspace.mode != Mode::Strong) {
        let problem = "only strong keyspaces have shards, and none is being restored; omit it";
        return Err(RequestError::invalid_field("shards", problem));
    }
    Ok(selected)
}

/// Rejects restoring into a keyspace if all nodes in its regions are down, because no row could be
/// written. Regions without any member are left to the system group, which rejects them.
fn check_regions_reachable(
    keyspace: &Keyspace,
    state: &SystemState,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), RequestError> {
    let replicas = &keyspace.regions.replicas;
    let members = state.members().iter();
    let in_regions = members.filter(|(_, entry)| replicas.get(&entry.member.region).is_some());
    let nodes: BTreeSet<NodeId> = in_regions.map(|(node, _)| *node).collect();
    if nodes.is_empty() || !nodes.is_disjoint(reachable) {
        return Ok(());
    }
    let reason = format!(
        "cannot restore keyspace {:?}: all nodes in its regions (replicas {replicas}) are down; \
         restart them, or create a keyspace with other --replicas and restore into it with --into \
         NAME --overwrite",
        keyspace.name
    );
    Err(RequestError::Rejected { reason })
}

/// Rejects a requested shard count that differs from the `current` one of an existing keyspace.
fn check_shards_unchanged(
    name: &str,
    current: Option<u32>,
    requested: Option<u32>,
) -> Result<(), RequestError> {
    match current.zip(requested) {
        Some((current, requested)) if current != requested => {
            let problem = format!(
                "keyspace {name:?} exists with {current} shards, which cannot be changed to \
                 {requested}; restore under another name with --into, or drop the keyspace first"
            );
            Err(RequestError::invalid_field("shards", problem))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::fixtures::{
        ClusterFixture, alter_regions_command, node_id_set,
    };
    use coterie_core::cluster::system::regions::RegionOptions;

    use super::*;

    #[test]
    fn empty_fields_select_nothing_to_overwrite() {
        let select = |into: Option<&str>, overwrite_all| {
            let into = into.map(str::to_owned);
            let request =
                BackupRequest { into, overwrite: true, overwrite_all, ..BackupRequest::default() };
            select_keyspaces_to_restore(&Manifest::default(), &request).map(drop)
        };
        assert!(select(None, false).is_err());
        assert!(select(Some(""), true).unwrap_err().to_string().contains("must not be empty"));
        assert!(select(None, true).is_ok());
    }

    #[test]
    fn restore_needs_a_reachable_node_in_the_regions_of_the_keyspace() {
        let check = |state: &SystemState, up: u64| {
            let keyspace = state.keyspace_named(DEFAULT_KEYSPACE_NAME).unwrap();
            check_regions_reachable(keyspace, state, &node_id_set([up]))
        };
        let mut cluster = ClusterFixture::with_locations(&["eu/a", "ap/a", "ap/b", "ap/c"]);
        cluster.complete_all_moves();
        assert!(check(&cluster.state, 1).is_ok());
        let replicas = Some("ap=3".parse().unwrap());
        let regions = RegionOptions { replicas, ..RegionOptions::default() };
        cluster.apply(alter_regions_command(DEFAULT_KEYSPACE_NAME, regions)).unwrap();
        assert!(check(&cluster.state, 2).is_ok());
        let error = check(&cluster.state, 1).unwrap_err().to_string();
        assert!(error.contains("all nodes in its regions (replicas ap=3) are down"), "{error}");
    }
}
