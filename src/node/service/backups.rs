//! Creates, lists, verifies and deletes backups. The node that receives the request coordinates the
//! operation.
//!
//! A backup is identified by its name, and any node can resume an interrupted backup. If two nodes
//! coordinate the same backup, for example because the first was wrongly presumed dead, the first
//! manifest written wins. If two nodes start different backups under one name, only the backup that
//! is recorded in the start file (`begun.json`) can complete.
//!
//! A backup is complete only if it can be restored: before the manifest is written, every member
//! must see the backup's files, and the files of its base backups must exist (decision 0048).
//!
//! Failures are reported as [`RequestError::Unfinished`], whose message states what failed and why.

mod coordinator;
mod cut;
mod error;
mod restore;
pub mod schedules;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use coterie_core::kv::RequestError;
use coterie_core::system::SystemState;
use coterie_core::system::keyspace::Keyspace;
use coterie_core::system::partition_map::partition_ids;
use coterie_core::types::{KeyspaceId, PartitionId};
use parking_lot::Mutex;

use self::coordinator::{
    BackupCoordinator, CandidateNodes, FileLocations, check_lineage_files, check_part_files,
};
use self::error::{BackupError, unfinished_backup_error};
use crate::backup::catalog::{
    BackupCatalog, add_note, backup_name_for_time, check_base, is_dated_in_future,
    latest_complete_backup,
};
use crate::backup::chunk::object_name;
use crate::backup::history::HistoryId;
use crate::backup::manifest::{
    BackupKeyspace, BackupPart, MANIFEST_FILE, MAX_BACKUP_NAME_BYTES, Manifest, START_FILE,
    USERS_FILE, is_backup_file, is_valid_name, part_metadata_file_name,
};
use crate::backup::{Backup, BackupProgress, BackupRequest};
use crate::backups::parts::PartitionBackupRequest;
use crate::backups::{BackupFileJob, BackupJob};
use crate::overview::events::{EventLog, Severity, new_event};
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::service::backups::restore::BackupRestorer;
use crate::service::cluster::ClusterService;
use crate::service::listing::ListingService;

/// A backup, restore or verification that this node coordinates. The string names the kind of
/// operation. The weak reference points to the operation's progress, and becomes invalid when the
/// operation ends.
type TrackedBackupOperation = (&'static str, Weak<Mutex<BackupProgress>>);

/// Creates, lists, verifies, restores and deletes backups.
pub struct BackupService {
    local: Arc<LocalNode>,
    cluster: Arc<ClusterService>,
    restorer: BackupRestorer,
    events: Arc<EventLog>,
    running: Mutex<Vec<TrackedBackupOperation>>,
}

impl BackupService {
    pub(super) fn new(
        shared: &SharedComponents,
        access: &Arc<AccessService>,
        listing: &Arc<ListingService>,
    ) -> Self {
        BackupService {
            local: Arc::clone(&shared.local),
            cluster: Arc::clone(&shared.cluster),
            restorer: BackupRestorer::new(shared, access, listing),
            events: Arc::clone(&shared.events),
            running: Mutex::default(),
        }
    }

    /// Creates, verifies or restores a backup, and publishes the progress in `progress`.
    pub async fn run_backup_operation(
        &self,
        request: &BackupRequest,
        progress: &Arc<Mutex<BackupProgress>>,
    ) -> Result<(), RequestError> {
        if request.action == "abort_restore" {
            return self.restorer.abort_restore(&request.keyspaces).await;
        }
        let coordinator = self.backup_coordinator(&request.destination, progress)?;
        let kind = ["restore", "verify"].into_iter().find(|kind| *kind == request.action);
        self.track_backup(kind.unwrap_or("backup"), progress);
        let result = match &*request.action {
            "create" => self.create_backup(&coordinator, request).await,
            "restore" => self.restorer.restore_backup(&coordinator, request).await,
            "verify" => {
                coordinator.verify_backup(&request.name).await.map_err(unfinished_backup_error)
            }
            other => {
                let problem = format!(
                    "unknown action {other:?}; expected create, verify, restore or abort_restore"
                );
                Err(RequestError::invalid_field("action", problem))
            }
        };
        self.record_backup_event(&request.action, &progress.lock().name, result.is_ok());
        result
    }

    /// Adds the outcome of a backup operation to the event log. The event omits the destination and
    /// the error, because users without the admin permission can read it.
    fn record_backup_event(&self, action: &str, name: &str, succeeded: bool) {
        // A request that failed before it selected a backup had no effect.
        if check_backup_name(name).is_err() {
            return;
        }
        let operation = match action {
            "restore" => format!("restore of backup {name}"),
            "verify" => format!("verification of backup {name}"),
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
        let state = coordinator
            .attached
            .backups
            .fetch_system_state()
            .await
            .map_err(unfinished_backup_error)?;
        let started_ms = self.local.clock.corrected_wall_ms();
        let random_id = self.local.env.random();
        let name = match &*request.name {
            // The random suffix keeps the name unique if two nodes start in the same second.
            "" => format!("{}-{:06x}", backup_name_for_time(started_ms), random_id & 0xff_ffff),
            name => name.to_owned(),
        };
        check_backup_name(&name)?;
        coordinator.progress.lock().name.clone_from(&name);
        let files = coordinator.list_files(&name).await.map_err(unfinished_backup_error)?;
        // If this is a new backup, check that the requested keyspaces exist. A resumed backup skips
        // the check, because it has already recorded its keyspaces, and some of them may have been
        // dropped since.
        let is_started = files.contains_key(&object_name(&name, START_FILE));
        let is_unknown = |name: &&String| !is_started && state.keyspace_named(name).is_none();
        if let Some(name) = request.keyspaces.iter().find(is_unknown) {
            return Err(RequestError::UnknownKeyspace { name: name.clone() });
        }
        let cluster_id = state.settings().cluster_id.to_string();
        let summary = Backup { name, cluster_id, started_ms, ..Backup::default() };
        let requested = request.keyspaces.iter().cloned().collect();
        let started =
            Manifest { summary, random_id, requested_keyspaces: requested, ..Manifest::default() };
        coordinator
            .write_backup(&state, &files, started, request)
            .await
            .map_err(unfinished_backup_error)
    }

    /// Lists the backups at a destination, including incomplete and unreadable ones.
    async fn list_backups(&self, destination: &str) -> Result<BackupCatalog, RequestError> {
        self.backup_coordinator(destination, &Mutex::default())?
            .list_backups()
            .await
            .map_err(unfinished_backup_error)
    }

    /// Lists the backups at a destination for an operator. A backup that cannot be restored, for
    /// example because its base is missing, has an error.
    pub async fn check_backups(&self, destination: &str) -> Result<BackupCatalog, RequestError> {
        self.backup_coordinator(destination, &Mutex::default())?
            .merge_catalogs(BackupFileJob::CheckBackups)
            .await
            .map_err(unfinished_backup_error)
    }

    /// Deletes a complete or incomplete backup, unless an incremental backup depends on it.
    pub async fn delete_backup(&self, destination: &str, name: &str) -> Result<(), RequestError> {
        check_backup_name(name)?;
        self.backup_coordinator(destination, &Mutex::default())?
            .delete_backup_files(name)
            .await
            .map_err(unfinished_backup_error)
    }

    fn backup_coordinator<'n>(
        &'n self,
        destination: &'n str,
        progress: &'n Mutex<BackupProgress>,
    ) -> Result<BackupCoordinator<'n>, RequestError> {
        self.cluster.require_system_state()?;
        let attached = self.cluster.require_cluster_components()?;
        Ok(BackupCoordinator { attached, destination, progress, in_flight: Mutex::default() })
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

    /// Lists an operation in [`Self::running_operations`] until the caller drops `progress`.
    fn track_backup(&self, kind: &'static str, progress: &Arc<Mutex<BackupProgress>>) {
        self.running.lock().push((kind, Arc::downgrade(progress)));
    }
}

impl BackupCoordinator<'_> {
    /// Writes every partition, then the users and roles, and finally the manifest, which marks the
    /// backup as complete.
    async fn write_backup(
        &self,
        state: &SystemState,
        files: &FileLocations,
        started: Manifest,
        request: &BackupRequest,
    ) -> Result<(), BackupError> {
        let name = started.summary.name.clone();
        if files.contains_key(&object_name(&name, MANIFEST_FILE)) {
            return self.check_completed_by_earlier_attempt(&started, request).await;
        }
        if let Some(file) = files.keys().find(|file| !is_backup_file(file)) {
            let destination = self.destination.to_owned();
            return Err(BackupError::DirectoryInUse { destination, file: file.clone() });
        }
        self.check_encryption_keys_match().await?;
        let started =
            self.start_or_resume_backup(state, files, started, request.incremental).await?;
        self.note_incomplete_keyspaces(&started.keyspaces);
        let part_requests = self.build_partition_backup_requests(state, &started).await?;
        self.progress.lock().parts = part_requests.len() as u64;
        let jobs = part_requests
            .into_iter()
            .map(|part_request| self.back_up_partition(state, files, part_request));
        let parts = self.run_concurrently(jobs.collect()).await?;
        let mut parts: Vec<BackupPart> = parts.into_iter().flatten().collect();
        for BackupKeyspace { keyspace, .. } in &started.keyspaces {
            let cut = cut::extend_to_consistent_cut(self, &name, keyspace, &mut parts).await;
            if cut.is_err() && !self.is_keyspace_dropped(keyspace.id).await? {
                return cut;
            }
        }
        let manifest = self.build_manifest(started, parts).await?;
        self.store_document(
            object_name(&name, USERS_FILE),
            &users::snapshot_users_and_roles(state),
        )
        .await?;
        self.store_final_manifest(manifest).await
    }

    /// Handles a request for a name that already has a manifest. Succeeds only for a retry that
    /// finds a restorable backup of this cluster.
    async fn check_completed_by_earlier_attempt(
        &self,
        requested: &Manifest,
        request: &BackupRequest,
    ) -> Result<(), BackupError> {
        let name = &requested.summary.name;
        if !request.is_retry {
            return Err(self.name_taken_error(name));
        }
        let (lineage, files) = self.load_lineage(&self.list_backups().await?, name).await?;
        if lineage[0].summary.cluster_id != requested.summary.cluster_id {
            return Err(BackupError::StartedByOtherCluster(name.clone()));
        }
        check_lineage_files(&lineage, &files)
    }

    /// Returns the manifest of this cluster's most recent complete backup, on which an incremental
    /// backup builds. Returns `None` if there is none or if it cannot be restored.
    async fn choose_base(&self, cluster_id: &str) -> Result<Option<Manifest>, BackupError> {
        let backups = self.list_backups().await?;
        let now_ms = self.now_ms();
        let candidates = backups.values().filter(|summary| {
            summary.cluster_id == cluster_id && !is_dated_in_future(summary, now_ms)
        });
        let Some(Backup { name, .. }) = latest_complete_backup(candidates) else {
            return Ok(None);
        };
        let loaded = self
            .load_lineage(&backups, name)
            .await
            .and_then(|(lineage, files)| check_lineage_files(&lineage, &files).map(|()| lineage));
        let error = match loaded {
            Ok(lineage) => return Ok(lineage.into_iter().next()),
            Err(error) => error,
        };
        tracing::warn!(base = name, %error, "base backup cannot be restored; taking a full backup");
        let note = format!("took a full backup, because {name:?} cannot be restored: {error}");
        add_note(&mut self.progress.lock(), &note);
        Ok(None)
    }

    /// Like [`Self::load_lineage`], for the base of a backup. Returns nothing for a full backup.
    async fn load_base(
        &self,
        backup: &Manifest,
    ) -> Result<(Vec<Manifest>, FileLocations), BackupError> {
        let base = &backup.summary.base;
        if base.is_empty() {
            return Ok((Vec::new(), FileLocations::new()));
        }
        let loaded = self.load_lineage(&self.list_backups().await?, base).await;
        let checked = loaded.and_then(|(lineage, files)| {
            check_base(backup, &lineage[0])?;
            Ok((lineage, files))
        });
        checked.map_err(|error| BackupError::BaseUnusable {
            base: base.clone(),
            cause: Box::new(error),
        })
    }

    fn name_taken_error(&self, name: &str) -> BackupError {
        BackupError::NameTaken { destination: self.destination.to_owned(), name: name.to_owned() }
    }

    /// Builds the final manifest from the written parts, each of which holds one partition of one
    /// keyspace. Keyspaces that were dropped during the backup are omitted, and listed in a note
    /// for the user.
    async fn build_manifest(
        &self,
        mut started: Manifest,
        mut parts: Vec<BackupPart>,
    ) -> Result<Manifest, BackupError> {
        let state = self.attached.backups.fetch_system_state().await?;
        let is_dropped = |entry: &mut BackupKeyspace| state.keyspace(entry.keyspace.id).is_none();
        let dropped = started.keyspaces.extract_if(.., is_dropped).map(|entry| entry.keyspace.name);
        let dropped: Vec<String> = dropped.collect();
        if !dropped.is_empty() {
            let note = format!(
                "skipped keyspaces that were dropped during the backup: {}",
                dropped.join(", ")
            );
            add_note(&mut self.progress.lock(), &note);
        }
        let Backup { keyspaces, rows, bytes, .. } = &mut started.summary;
        keyspaces.retain(|name| !dropped.contains(name));
        parts.retain(|part| !dropped.contains(&part.keyspace));
        let written = |name: &str| parts.iter().filter(|part| part.keyspace == name).count();
        for BackupKeyspace { keyspace, .. } in &started.keyspaces {
            let partitions = state.partitioning_of(keyspace).partition_count();
            if written(&keyspace.name) != partitions as usize {
                return Err(BackupError::PartitionsNotWritten(keyspace.name.clone()));
            }
        }
        *rows = parts.iter().map(|part| part.rows).sum();
        *bytes = parts.iter().map(BackupPart::stored_bytes).sum();
        Ok(Manifest { parts, ..started })
    }

    /// Stores the manifest, unless another node has already completed this backup or started a
    /// different one under the same name. Fails if a file that a restore needs is missing.
    ///
    /// Data files that no manifest refers to are kept until the backup is deleted, because another
    /// coordinator may still rely on them.
    async fn store_final_manifest(&self, mut completed: Manifest) -> Result<(), BackupError> {
        let name = &completed.summary.name;
        let chunks = completed.parts.iter().flat_map(|part| &part.chunks);
        let required = chunks.map(|chunk| &*chunk.file).chain([START_FILE, USERS_FILE]);
        let required: BTreeSet<String> = required.map(|file| object_name(name, file)).collect();
        let mut files = self.list_shared_files(name, |file| required.contains(file)).await?;
        let manifest = object_name(name, MANIFEST_FILE);
        let is_complete = files.contains_key(&manifest);
        // Each backup has a random ID. If the stored manifest, or the file that was written when
        // the backup started, has a different ID, then another backup has taken this name.
        let latest_file =
            if is_complete { manifest.clone() } else { object_name(name, START_FILE) };
        if self.read_document::<Manifest>(&files, latest_file).await?.random_id
            != completed.random_id
        {
            return Err(self.name_taken_error(name));
        }
        if is_complete {
            return Ok(());
        }
        // The base may have been removed or replaced while the partitions were being written.
        let (mut lineage, base_files) = self.load_base(&completed).await?;
        files.extend(base_files);
        completed.summary.completed_ms = Some(self.now_ms());
        lineage.insert(0, completed);
        check_lineage_files(&lineage, &files)?;
        self.store_document(manifest, &lineage[0]).await
    }

    /// Starts a new backup or resumes an interrupted one, and returns its initial manifest.
    ///
    /// If a backup with this name was already started, its stored manifest is returned. Otherwise,
    /// the list of keyspaces and the base of an incremental backup are filled into `started`, which
    /// is then stored and returned.
    async fn start_or_resume_backup(
        &self,
        state: &SystemState,
        files: &FileLocations,
        mut started: Manifest,
        incremental: bool,
    ) -> Result<Manifest, BackupError> {
        let name = &started.summary.name;
        let cluster_id = &started.summary.cluster_id;
        let file = object_name(name, START_FILE);
        if files.contains_key(&file) {
            self.list_shared_files(name, |listed| listed == file).await?;
            let existing: Manifest = self.read_document(files, file).await?;
            if existing.summary.cluster_id != *cluster_id {
                return Err(BackupError::StartedByOtherCluster(name.clone()));
            }
            if existing.summary.name != *name {
                return Err(self.name_taken_error(name));
            }
            if existing.requested_keyspaces != started.requested_keyspaces {
                let [existing, requested] =
                    [&existing.requested_keyspaces, &started.requested_keyspaces]
                        .map(describe_keyspaces);
                return Err(BackupError::DifferentKeyspaces {
                    name: name.clone(),
                    existing,
                    requested,
                });
            }
            return Ok(existing);
        }
        let copy = |keyspace: &Keyspace| BackupKeyspace {
            keyspace: keyspace.clone(),
            restoring_from: state.backups().restoring.get(&keyspace.id).cloned(),
        };
        let is_requested = |name: &String| {
            started.requested_keyspaces.is_empty() || started.requested_keyspaces.contains(name)
        };
        started.keyspaces =
            state.keyspaces().filter(|keyspace| is_requested(&keyspace.name)).map(copy).collect();
        started.summary.keyspaces =
            started.keyspaces.iter().map(|entry| entry.keyspace.name.clone()).collect();
        self.check_read_quorums_available(&started.keyspaces)?;
        if incremental && let Some(base) = self.choose_base(cluster_id).await? {
            started.summary.base = base.summary.name;
            started.base_id = Some(base.random_id);
        }
        self.store_document(file.clone(), &started).await?;
        // Detect a destination that is not shared before any rows are written to the wrong disk.
        if let Err(error) = self.list_shared_files(name, |listed| listed == file).await {
            self.run_local_file_job(BackupFileJob::Remove { names: vec![file] }).await?;
            return Err(error);
        }
        Ok(started)
    }

    /// Returns the requests to write the backup's data: one for each partition or shard of each
    /// keyspace in the initial manifest `started`.
    async fn build_partition_backup_requests(
        &self,
        state: &SystemState,
        started: &Manifest,
    ) -> Result<Vec<PartitionBackupRequest>, BackupError> {
        let (lineage, _files) = self.load_base(started).await?;
        let base = lineage.into_iter().next().unwrap_or_default();
        let mut part_requests = Vec::new();
        let keys = self.attached.backups.read_encryption_keys().await?.fingerprint();
        for BackupKeyspace { keyspace, restoring_from } in &started.keyspaces {
            // A restore in progress keeps adding rows with old timestamps, which an incremental
            // backup would miss even within one history.
            let history = Some(HistoryId::of(state, keyspace.id));
            let bases = base.parts.iter().filter(|part| {
                part.keyspace == keyspace.name
                    && part.history == history
                    && restoring_from.is_none()
            });
            let mut bases: BTreeMap<u16, &BackupPart> =
                bases.map(|part| (part.partition, part)).collect();
            for partition in partition_ids(state.partitioning_of(keyspace).partition_count()) {
                part_requests.push(PartitionBackupRequest {
                    backup: started.summary.name.clone(),
                    keyspace: keyspace.name.clone(),
                    partition: (keyspace.id, partition),
                    base: bases.remove(&partition.0).cloned(),
                    key_fingerprint: keys.clone(),
                });
            }
        }
        Ok(part_requests)
    }

    /// Backs up one partition by sending the task to one of its owners, and returns the description
    /// of the written files. Reuses the files of an interrupted attempt if possible. Returns `None`
    /// if the keyspace was dropped.
    async fn back_up_partition(
        &self,
        state: &SystemState,
        files: &FileLocations,
        part_request: PartitionBackupRequest,
    ) -> Result<Option<BackupPart>, BackupError> {
        let (id, PartitionId(partition)) = part_request.partition;
        let local_state = self.attached.groups.gateway.durable_system_state();
        // A keyspace that is missing from this node's metadata was either dropped, or created so
        // recently that this node has not learned of it. Check the committed state to find out
        // which.
        let is_unknown = local_state.is_some_and(|state| state.keyspace(id).is_none());
        if is_unknown && self.is_keyspace_dropped(id).await? {
            return Ok(None);
        }
        let keyspace = part_request.keyspace.clone();
        let file = object_name(
            &part_request.backup,
            &part_metadata_file_name(&part_request.keyspace, partition),
        );
        // If an interrupted attempt already backed up this partition, reuse its files, provided
        // that all of them are still available and that they belong to the current history.
        let existing = self.read_document::<BackupPart>(files, file).await.ok();
        let base_end = part_request.base.as_ref().map(|base| base.through);
        let existing = existing.filter(|part| {
            let is_available = (&part.keyspace, part.partition) == (&keyspace, partition)
                && part.history == Some(HistoryId::of(state, id))
                && part.is_consistent()
                && check_part_files(files, &part_request.backup, part).is_ok();
            // Another coordinator may have written this partition as an incremental backup on top
            // of a newer base backup than ours. Reusing that part would omit the changes between
            // the two bases.
            is_available && part.since <= base_end
        });
        let written = match existing {
            Some(part) => Ok(part),
            None => {
                self.run_task_on_any_candidate(
                    &CandidateNodes::Owners(part_request.partition),
                    &BackupJob::Write(part_request),
                )
                .await
            }
        };
        if written.is_err() && self.is_keyspace_dropped(id).await? {
            return Ok(None);
        }
        let part = written.map_err(|error| {
            let cause = Box::new(error);
            match self.attached.topology.load().placement(id) {
                Some(_) => BackupError::Partition { keyspace, partition, cause },
                None => BackupError::Shard { keyspace, shard: partition, cause },
            }
        })?;
        self.record_part_done(&part);
        Ok(Some(part))
    }

    async fn is_keyspace_dropped(&self, keyspace: KeyspaceId) -> Result<bool, BackupError> {
        Ok(self.attached.backups.fetch_system_state().await?.keyspace(keyspace).is_none())
    }

    /// Reads and checks the data of every partition in a backup and in the backups that it depends
    /// on.
    async fn verify_backup(&self, name: &str) -> Result<(), BackupError> {
        // All members must have the same backup encryption keys. Otherwise the result would depend
        // on which member reads a file.
        self.check_encryption_keys_match().await?;
        let (manifests, files) = self.load_manifests(name).await?;
        self.verify_or_restore_keyspaces(&manifests, &files, &manifests[0].keyspaces, None).await
    }

    /// Deletes the files of a backup. Each member checks for itself that the directory is a backup,
    /// because the same path may hold something else on another machine.
    async fn delete_backup_files(&self, name: &str) -> Result<(), BackupError> {
        let backups = self.list_backups().await?;
        if let Some(other) = backups.values().find(|backup| backup.base == name) {
            return Err(BackupError::HasDependent {
                name: name.to_owned(),
                dependent: other.name.clone(),
            });
        }
        let files = self.list_files(name).await?;
        if files.is_empty() {
            return Err(BackupError::UnknownBackup {
                destination: self.destination.to_owned(),
                name: name.to_owned(),
            });
        }
        let delete = BackupFileJob::DeleteBackup { backup: name.to_owned() };
        if self.run_file_job_on_all_members::<bool>(delete).await?.into_values().any(|found| found)
        {
            return Ok(());
        }
        let destination = self.destination.to_owned();
        Err(BackupError::NotABackup { destination, name: name.to_owned() })
    }
}

fn describe_keyspaces(keyspaces: &BTreeSet<String>) -> String {
    match keyspaces.is_empty() {
        true => "all keyspaces".to_owned(),
        false => keyspaces.iter().map(String::as_str).collect::<Vec<_>>().join(", "),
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
