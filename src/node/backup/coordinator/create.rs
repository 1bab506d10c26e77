//! Creates a backup or resumes one: writes its start file, its parts and finally its manifest.
//!
//! A part is written again in full if the history ID changes during the copy. All members must
//! write the same format before a backup starts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_backup::catalog::{add_note, is_dated_in_future};
use coterie_backup::chain::{
    Lineage, MAX_CHAIN_CHUNKS, check_base, check_continuity, check_part_files,
};
use coterie_backup::chunk::object_name;
use coterie_backup::history::HistoryId;
use coterie_backup::manifest::{
    BackupKeyspace, BackupPart, CheckedChain, FullCopyReason, JournalPosition, JournalPositions,
    MANIFEST_FILE, Manifest, START_FILE, is_backup_file, is_pack_name,
};
use coterie_backup::{Backup, BackupProgress, BackupRequest};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::text::shell_word;
use coterie_core::types::{KeyspaceId, NodeId, PartitionId};
use parking_lot::Mutex;
use serde_json::json;

use crate::backup::coordinator::availability::check_read_quorums_available;
use crate::backup::coordinator::cut::extend_to_consistent_cut;
use crate::backup::coordinator::distribution::PartDistributor;
use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::manifest_size::ManifestSize;
use crate::backup::coordinator::tasks::CandidateNodes;
use crate::backup::coordinator::{BackupCoordinator, FileLocations};
use crate::backup::parts::{JournalEnds, PartRequest, Purpose, WriteOptions};
use crate::backup::users::snapshot_users_and_roles;
use crate::backup::{BackupFileJob, BackupJob, BackupJobError};

/// How long after its start an incomplete backup is resumed by a request that only has its name. The
/// existing parts lack later writes, so after that the request must state that it is a retry.
const MAX_IMPLICIT_RESUME_AGE_MS: u64 = 60 * 60 * 1000;

/// How often a backup starts on the replacements of its keyspaces before it fails.
const MAX_REPLACEMENTS: usize = 3;

/// Why a shard does not build on a base with the same history.
const SHARD_FULL_COPY_REASON: &str =
    "they were recovered since the base, or no longer have the tombstones since then";

/// Creates the backup that `started` describes, or resumes it. `files` are those in its directory.
pub(crate) async fn write_backup(
    coordinator: &BackupCoordinator<'_>,
    state: &Arc<SystemState>,
    files: &FileLocations,
    started: Manifest,
    request: &BackupRequest,
) -> Result<(), BackupError> {
    let name = started.summary.name.clone();
    let creator = BackupCreator { coordinator, name: &name, files };
    if files.contains_key(&object_name(&name, MANIFEST_FILE)) {
        return creator.check_completed_by_earlier_attempt(&started, request).await;
    }
    if let Some(file) = files.keys().find(|file| !is_backup_file(file)) {
        let destination = coordinator.destination.to_owned();
        return Err(BackupError::DirectoryInUse { destination, file: file.clone() });
    }
    coordinator.tasks.run_task_on_all_members::<()>(&BackupJob::CheckVersion).await?;
    let (started, base) = match files.contains_key(&object_name(&name, START_FILE)) {
        true => (creator.resume(&started, request).await?, None),
        false => creator.start(state, started, request).await?,
    };
    Box::pin(creator.complete(Arc::clone(state), started, base)).await.map_err(|error| {
        if !error.is_resumable() {
            return error;
        }
        let mut arguments = format!("{} --name {name}", shell_word(coordinator.destination));
        arguments.extend(request.keyspaces.iter().map(|keyspace| format!(" -k {keyspace}")));
        BackupError::BackupIncomplete { name: name.clone(), arguments, cause: Box::new(error) }
    })
}

/// A restorable backup on which another one can build.
struct Base {
    lineage: Lineage,
    manifest: Manifest,
    checked: CheckedChain,
}

struct BackupCreator<'a> {
    coordinator: &'a BackupCoordinator<'a>,
    name: &'a str,
    /// The files that earlier attempts have left.
    files: &'a FileLocations,
}

impl BackupCreator<'_> {
    /// Handles a request for a name that already has a manifest. Succeeds only for a retry that
    /// finds a restorable backup of this cluster.
    async fn check_completed_by_earlier_attempt(
        &self,
        requested: &Manifest,
        request: &BackupRequest,
    ) -> Result<(), BackupError> {
        if !request.is_retry {
            return Err(self.name_taken_error());
        }
        let backups = self.coordinator.list_backups().await?;
        let lineage = Lineage::of(&backups, self.name)?;
        if backups[self.name].cluster_id != requested.summary.cluster_id {
            return Err(BackupError::StartedByOtherCluster(self.name.to_owned()));
        }
        self.check_chain(lineage).await.map(drop)
    }

    /// Adds the keyspaces and the base to `started`, and stores it as the start file.
    async fn start(
        &self,
        state: &SystemState,
        mut started: Manifest,
        request: &BackupRequest,
    ) -> Result<(Manifest, Option<Base>), BackupError> {
        let requested = &started.requested_keyspaces;
        if let Some(name) = requested.iter().find(|name| visible_keyspace(state, name).is_none()) {
            return Err(BackupJobError::UnknownKeyspace(name.clone()).into());
        }
        let keyspaces = state.visible_keyspaces();
        let keyspaces = keyspaces.filter(|it| requested.is_empty() || requested.contains(&it.name));
        let keyspaces = keyspaces.map(|keyspace| backup_keyspace(state, keyspace)).collect();
        set_keyspaces(&mut started, keyspaces);
        started.member_generations =
            state.members().iter().map(|(node, entry)| (*node, entry.member.revision)).collect();
        ManifestSize::new(state, &started).check(state)?;
        check_read_quorums_available(
            self.coordinator,
            started.keyspaces.iter().map(|it| &it.keyspace),
        )?;
        let base = match request.incremental {
            true => self.choose_base(&started.summary).await?,
            false => None,
        };
        if let Some(Base { manifest, .. }) = &base {
            started.summary.base.clone_from(&manifest.summary.name);
            started.base_id = Some(manifest.random_id);
        }
        let file = object_name(self.name, START_FILE);
        self.coordinator.store_document(file.clone(), json!(started)).await?;
        // Detect a destination that is not shared before any rows are written to the wrong disk.
        if let Err(error) = self.coordinator.list_shared_files(self.name, |it| it == file).await {
            if !error.is_service_failure() {
                let remove = BackupFileJob::Remove { names: vec![file] };
                self.coordinator.run_local_file_job::<()>(remove).await?;
            }
            return Err(error);
        }
        Ok((started, base))
    }

    /// Returns the start file of an interrupted backup, if it agrees with `requested`.
    async fn resume(
        &self,
        requested: &Manifest,
        request: &BackupRequest,
    ) -> Result<Manifest, BackupError> {
        let name = self.name.to_owned();
        let file = object_name(self.name, START_FILE);
        self.coordinator.check_encryption_keys_match().await?;
        self.coordinator.list_shared_files(self.name, |listed| listed == file).await?;
        let existing: Manifest = self.coordinator.read_document(self.files, file).await?;
        if existing.summary.cluster_id != requested.summary.cluster_id {
            return Err(BackupError::StartedByOtherCluster(name));
        }
        if existing.summary.name != name {
            return Err(self.name_taken_error());
        }
        if existing.requested_keyspaces != requested.requested_keyspaces {
            return Err(BackupError::DifferentKeyspaces {
                name,
                existing: describe_keyspaces(&existing.requested_keyspaces),
                requested: describe_keyspaces(&requested.requested_keyspaces),
            });
        }
        let age_ms = requested.summary.started_ms.saturating_sub(existing.summary.started_ms);
        if age_ms > MAX_IMPLICIT_RESUME_AGE_MS && !request.is_retry {
            return Err(BackupError::StartedLongAgo { name, age_ms });
        }
        Ok(existing)
    }

    /// Returns the base of the incremental backup `new`: among this cluster's complete backups with
    /// the most of its keyspaces, the latest. Returns `None` if there is none that it can build on.
    async fn choose_base(&self, new: &Backup) -> Result<Option<Base>, BackupError> {
        let backups = self.coordinator.list_backups().await?;
        let now_ms = self.coordinator.now_ms();
        let candidates = backups.values().filter(|summary| {
            summary.cluster_id == new.cluster_id
                && summary.completed_ms.is_some()
                && !is_dated_in_future(summary, now_ms)
        });
        let rank = |base: &&Backup| {
            let shared = base.keyspaces.iter().filter(|name| new.keyspaces.contains(name));
            (shared.count(), base.started_ms)
        };
        let Some(Backup { name, .. }) = candidates.max_by_key(rank) else {
            return Ok(None);
        };
        let base = async { self.check_chain(Lineage::of(&backups, name)?).await };
        let reason = match base.await {
            // 0.1.0-rc.1 recorded too little to build on any of its parts.
            Ok(base) if base.manifest.member_generations.is_empty() => {
                format!("{name:?} was written by an older version")
            }
            Ok(base) if base.checked.chunks < MAX_CHAIN_CHUNKS => return Ok(Some(base)),
            Ok(_) => format!("the chain of {name:?} has reached {MAX_CHAIN_CHUNKS} chunks"),
            Err(error) if error.is_service_failure() => return Err(error),
            Err(error) => format!("{name:?} cannot be restored: {error}"),
        };
        tracing::warn!(reason, "taking a full backup instead of an incremental one");
        self.note(&format!("took a full backup, because {reason}"));
        Ok(None)
    }

    /// Checks that the newest backup of `lineage` can be restored.
    async fn check_chain(&self, lineage: Lineage) -> Result<Base, BackupError> {
        let check = BackupFileJob::CheckChain(lineage.clone());
        let (manifest, checked) = self.coordinator.run_local_file_job(check).await?;
        Ok(Base { lineage, manifest, checked })
    }

    /// Checks the base that `backup` has recorded, if any. Its `lineage` may already be known.
    async fn load_base(
        &self,
        backup: &Manifest,
        lineage: Option<Lineage>,
    ) -> Result<Option<Base>, BackupError> {
        let name = &backup.summary.base;
        if name.is_empty() {
            return Ok(None);
        }
        let load = async {
            let lineage = match lineage {
                Some(lineage) => lineage,
                None => Lineage::of(&self.coordinator.list_backups().await?, name)?,
            };
            let base = self.check_chain(lineage).await?;
            check_base(backup, base.manifest.random_id)?;
            Ok::<_, BackupError>(Some(base))
        };
        load.await.map_err(|error| match error.is_service_failure() {
            true => error,
            false => BackupError::BaseUnusable { base: name.clone(), cause: Box::new(error) },
        })
    }

    /// Writes the parts and the manifest of a backup whose start file has been stored.
    async fn complete(
        &self,
        mut state: Arc<SystemState>,
        mut manifest: Manifest,
        base: Option<Base>,
    ) -> Result<(), BackupError> {
        let base = match base {
            Some(base) => Some(base),
            None => self.load_base(&manifest, None).await?,
        };
        let lineage = base.as_ref().map(|base| base.lineage.clone());
        let mut base = base.map(|base| base.manifest).unwrap_or_default();
        let options = WriteOptions {
            backup: self.name.to_owned(),
            key_fingerprint: self.coordinator.worker.read_encryption_keys().await?.fingerprint(),
            purpose: Purpose::Copy,
        };
        self.coordinator.note_incomplete_keyspaces(&manifest.keyspaces);
        self.follow_names(&state, &mut manifest);
        let mut pending = manifest.keyspaces.clone();
        for _ in 0..=MAX_REPLACEMENTS {
            let mut parts =
                self.write_parts(&state, &manifest, &pending, &mut base, &options).await?;
            for BackupKeyspace { keyspace, .. } in &pending {
                let cut =
                    extend_to_consistent_cut(self.coordinator, &options, keyspace, &mut parts);
                if let Err(error) = Box::pin(cut).await {
                    let latest = self.coordinator.worker.fetch_system_state().await?;
                    if latest.visible_keyspace(keyspace.id).is_some() {
                        return Err(error);
                    }
                    parts.retain(|part| part.keyspace != keyspace.name);
                }
            }
            manifest.parts.append(&mut parts);
            state = self.coordinator.worker.fetch_system_state().await?;
            pending = self.follow_names(&state, &mut manifest);
            if pending.is_empty() {
                return self.store_manifest(&state, manifest, lineage).await;
            }
        }
        Err(BackupError::PartitionsNotWritten(pending.swap_remove(0).keyspace.name))
    }

    /// Makes `manifest` list the keyspaces to which its names point in `state`, and removes the parts
    /// of the others. Returns the keyspaces that have replaced one, which must still be written.
    fn follow_names(&self, state: &SystemState, manifest: &mut Manifest) -> Vec<BackupKeyspace> {
        let mut keyspaces = Vec::new();
        let mut replacements = Vec::new();
        let mut dropped = Vec::new();
        for entry in std::mem::take(&mut manifest.keyspaces) {
            let name = &entry.keyspace.name;
            let current = visible_keyspace(state, name);
            if current.is_some_and(|current| current.id == entry.keyspace.id) {
                keyspaces.push(entry);
                continue;
            }
            manifest.parts.retain(|part| part.keyspace != *name);
            let Some(current) = current else {
                dropped.push(name.clone());
                continue;
            };
            self.note(&format!("keyspace {name} was replaced, so the backup has its replacement"));
            keyspaces.push(backup_keyspace(state, current));
            replacements.push(backup_keyspace(state, current));
        }
        if !dropped.is_empty() {
            let names = dropped.join(", ");
            self.note(&format!("skipped keyspaces that were dropped during the backup: {names}"));
        }
        set_keyspaces(manifest, keyspaces);
        replacements
    }

    /// Writes one part for each partition or shard of `keyspaces`, unless an earlier attempt has.
    async fn write_parts(
        &self,
        state: &SystemState,
        started: &Manifest,
        keyspaces: &[BackupKeyspace],
        base: &mut Manifest,
        options: &WriteOptions,
    ) -> Result<Vec<BackupPart>, BackupError> {
        let mut is_salvaged = self.discard_salvaged_parts(base).await?;
        let initial = self.coordinator.progress.lock().clone();
        // Write the parts again if a member salvaged its files meanwhile. That happens at most
        // once, because the base then has no more parts to discard.
        loop {
            let mut requests = self.build_requests(state, keyspaces, base).await;
            *self.coordinator.progress.lock() =
                BackupProgress { parts: initial.parts + requests.len() as u64, ..initial.clone() };
            let size = Mutex::new(ManifestSize::new(state, started));
            let distributor = PartDistributor::new(self.coordinator, options, Some(&size));
            let mut existing = self.read_existing_parts(state, keyspaces).await?;
            let mut parts = Vec::new();
            requests.retain(|request| {
                let Some(part) = existing.remove(&(request.location.0, request.location.1.0))
                else {
                    return true;
                };
                // Another coordinator may have built this part on a newer base than ours. Reusing
                // it would omit the changes between the two bases.
                if part.since > request.base.as_ref().map(|base| base.through) {
                    return true;
                }
                distributor.report(request.location.0, &part);
                parts.push(part);
                false
            });
            parts.extend(distributor.write(requests).await?);
            if !self.discard_salvaged_parts(base).await? {
                self.note_full_copies(keyspaces, base, &parts, is_salvaged);
                return Ok(parts);
            }
            is_salvaged = true;
        }
    }

    /// Returns the parts in the packs of earlier attempts that have all their files, and that belong
    /// to the current history of one of `keyspaces`.
    async fn read_existing_parts(
        &self,
        state: &SystemState,
        keyspaces: &[BackupKeyspace],
    ) -> Result<BTreeMap<(KeyspaceId, u16), BackupPart>, BackupError> {
        let mut current = BTreeMap::new();
        for BackupKeyspace { keyspace, .. } in keyspaces {
            current.insert(&keyspace.name, (keyspace.id, HistoryId::of(state, keyspace.id)));
        }
        let mut reads = Vec::new();
        for (name, file) in self.files {
            if is_pack_name(name) {
                let holders = file.nodes.iter().copied().collect();
                reads.push(self.read_pack_parts(name, file.bytes, holders));
            }
        }
        let size_of = |file: &str| Some(self.files.get(file)?.bytes);
        let mut existing = BTreeMap::new();
        for part in self.coordinator.tasks.run_concurrently(reads).await?.into_iter().flatten() {
            if let Some((id, history)) = current.get(&part.keyspace)
                && part.history == Some(*history)
                && part.is_consistent()
                && check_part_files(self.name, &part, &size_of).is_ok()
            {
                existing.insert((*id, part.partition), part);
            }
        }
        Ok(existing)
    }

    /// Returns the parts of a pack, or none if it is corrupt.
    async fn read_pack_parts(
        &self,
        name: &str,
        bytes: u64,
        holders: Vec<NodeId>,
    ) -> Result<Vec<BackupPart>, BackupError> {
        let holders = CandidateNodes::Holders(holders);
        let read = BackupJob::Files(BackupFileJob::ReadPack { name: name.to_owned(), bytes });
        match Box::pin(self.coordinator.tasks.run_task_on_any_candidate(&holders, &read)).await {
            Err(error) if !error.is_service_failure() => Ok(Vec::new()),
            result => result,
        }
    }

    /// Returns one request for each partition or shard of `keyspaces`.
    async fn build_requests(
        &self,
        state: &SystemState,
        keyspaces: &[BackupKeyspace],
        base: &Manifest,
    ) -> Vec<PartRequest> {
        let mut requests = Vec::new();
        // The ends are read once, so that all parts need the same range of each journal. The
        // topology is read before them, so that the next backup notices every later move.
        let topology = self.coordinator.worker.ownership.topology.load();
        let time_ms = self.coordinator.now_ms();
        let ids = quorum_keyspaces(keyspaces).map(|keyspace| keyspace.id).collect();
        let job = BackupJob::JournalEnds { keyspaces: ids };
        let (ends, _failure) = self
            .coordinator
            .tasks
            .collect_results::<BTreeMap<KeyspaceId, JournalPosition>>(&job)
            .await;
        let journal_ends = |keyspace: KeyspaceId, partition: PartitionId| {
            let owners =
                topology.placement(keyspace)?.ring_for_reads(partition).primaries(partition);
            let end_of = |node: &NodeId| Some((*node, *ends.get(node)?.get(&keyspace)?));
            let owners = owners.iter().filter_map(end_of).collect();
            Some(JournalPositions { move_epoch: topology.last_move_epoch(partition), owners })
        };
        for BackupKeyspace { keyspace, restoring_from } in keyspaces {
            // A keyspace that is only partially restored is always copied in full.
            let history = Some(HistoryId::of(state, keyspace.id));
            let bases = base.parts.iter().filter(|part| {
                part.keyspace == keyspace.name
                    && part.history == history
                    && restoring_from.is_none()
            });
            let mut bases: BTreeMap<u16, &BackupPart> =
                bases.map(|part| (part.partition, part)).collect();
            for partition in partition_ids(state.partitioning_of(keyspace).partition_count()) {
                let positions = journal_ends(keyspace.id, partition).unwrap_or_default();
                requests.push(PartRequest {
                    keyspace: keyspace.name.clone(),
                    location: (keyspace.id, partition),
                    base: bases.remove(&partition.0).map(BackupPart::without_chunks),
                    journal_ends: JournalEnds { time_ms, positions },
                });
            }
        }
        requests
    }

    /// Reports why partitions and shards were copied in full, although `base` has their keyspace.
    fn note_full_copies(
        &self,
        keyspaces: &[BackupKeyspace],
        base: &Manifest,
        parts: &[BackupPart],
        is_salvaged: bool,
    ) {
        let in_ring: BTreeSet<&String> = quorum_keyspaces(keyspaces).map(|it| &it.name).collect();
        let histories: BTreeMap<&String, Option<HistoryId>> =
            base.parts.iter().map(|part| (&part.keyspace, part.history)).collect();
        let is_in_base = |part: &&BackupPart| base.summary.keyspaces.contains(&part.keyspace);
        // A part has no reason of its own if its request had no base, or if it is a shard.
        let without_base =
            if is_salvaged { FullCopyReason::Salvaged } else { FullCopyReason::OtherHistory };
        let mut counts = BTreeMap::<(&str, String), usize>::new();
        for part in parts.iter().filter(|part| part.since.is_none()).filter(is_in_base) {
            let is_shard = !in_ring.contains(&part.keyspace);
            let reason = match is_shard && histories.get(&part.keyspace) == Some(&part.history) {
                true => SHARD_FULL_COPY_REASON.to_owned(),
                false => part.full_copy_reason.unwrap_or(without_base).to_string(),
            };
            let unit = if is_shard { "shards" } else { "partitions" };
            *counts.entry((unit, reason)).or_default() += 1;
        }
        for ((unit, reason), count) in counts {
            tracing::info!(count, unit, %reason, "an incremental backup copied parts in full");
            self.note(&format!("{unit} that were copied in full, because {reason}: {count}"));
        }
    }

    /// Removes all parts from `base` if a member may have salvaged corrupt files
    /// since, which can lose rows and tombstones. Returns whether any part was removed.
    async fn discard_salvaged_parts(&self, base: &mut Manifest) -> Result<bool, BackupError> {
        if base.parts.is_empty() {
            return Ok(false);
        }
        let (reported, _failure) =
            self.coordinator.tasks.collect_results::<u64>(&BackupJob::SalvageGeneration).await;
        let state = self.coordinator.worker.fetch_system_state().await?;
        let is_salvaged = state.members().iter().any(|(node, entry)| {
            // A member that does not respond may have salvaged files at its latest start.
            let generation = reported.get(node).unwrap_or(&entry.member.revision);
            base.member_generations.get(node).is_none_or(|at_base| generation > at_base)
        });
        if is_salvaged {
            base.parts.clear();
        }
        Ok(is_salvaged)
    }

    /// Stores the manifest, unless another node has already completed this backup or started a
    /// different one under the same name. Fails if a file that a restore needs is missing.
    ///
    /// Data files that no manifest refers to are kept until the backup is deleted, because another
    /// coordinator may still rely on them.
    async fn store_manifest(
        &self,
        state: &SystemState,
        mut manifest: Manifest,
        lineage: Option<Lineage>,
    ) -> Result<(), BackupError> {
        let name = self.name;
        for BackupKeyspace { keyspace, .. } in &manifest.keyspaces {
            let written = manifest.parts.iter().filter(|part| part.keyspace == keyspace.name);
            if written.count() != state.partitioning_of(keyspace).partition_count() as usize {
                return Err(BackupError::PartitionsNotWritten(keyspace.name.clone()));
            }
        }
        let required = required_files(&manifest);
        let files = self.coordinator.list_shared_files(name, |it| required.contains(it)).await?;
        let is_complete = files.contains_key(&object_name(name, MANIFEST_FILE));
        // Each backup has a random ID. If the stored manifest, or the file that was written when
        // the backup started, has a different ID, then another backup has taken this name.
        let latest = object_name(name, if is_complete { MANIFEST_FILE } else { START_FILE });
        let latest: Manifest = self.coordinator.read_document(&files, latest).await?;
        if latest.random_id != manifest.random_id {
            return Err(self.name_taken_error());
        }
        if is_complete {
            return Ok(());
        }
        for part in &manifest.parts {
            check_part_files(name, part, &|file| Some(files.get(file)?.bytes))?;
        }
        let is_self_contained = manifest.parts.iter().all(|part| part.since.is_none());
        if is_self_contained && !manifest.summary.base.is_empty() {
            let base = std::mem::take(&mut manifest.summary.base);
            manifest.base_id = None;
            self.note(&format!("took a full backup, because nothing could build on {base:?}"));
        }
        // The base may have been removed or replaced while the parts were being written.
        let base = self.load_base(&manifest, lineage).await?;
        manifest.bases = base.as_ref().map(|base| base.checked);
        check_continuity(&manifest, &base.map(|base| base.manifest).unwrap_or_default())?;
        manifest.summary.row_count = manifest.parts.iter().map(|part| part.rows).sum();
        manifest.summary.bytes = manifest.parts.iter().map(BackupPart::stored_bytes).sum();
        manifest.summary.completed_ms = Some(self.coordinator.now_ms());
        manifest.has_users = true;
        let mut document = json!(manifest);
        document["users"] = json!(snapshot_users_and_roles(state));
        self.coordinator.store_document(object_name(name, MANIFEST_FILE), document).await
    }

    fn note(&self, note: &str) {
        add_note(&mut self.coordinator.progress.lock(), note);
    }

    fn name_taken_error(&self) -> BackupError {
        let destination = self.coordinator.destination.to_owned();
        BackupError::NameTaken { destination, name: self.name.to_owned() }
    }
}

/// Returns the keyspace that clients know as `name`.
fn visible_keyspace<'s>(state: &'s SystemState, name: &str) -> Option<&'s Keyspace> {
    state.keyspace_named(name).filter(|keyspace| keyspace.hidden.is_none())
}

fn backup_keyspace(state: &SystemState, keyspace: &Keyspace) -> BackupKeyspace {
    let restoring_from = state.backups().restoring.get(&keyspace.id).cloned();
    BackupKeyspace { keyspace: keyspace.clone(), restoring_from }
}

fn set_keyspaces(manifest: &mut Manifest, keyspaces: Vec<BackupKeyspace>) {
    manifest.summary.keyspaces = keyspaces.iter().map(|it| it.keyspace.name.clone()).collect();
    manifest.keyspaces = keyspaces;
}

/// Returns the object names of the files that all members must see before `manifest` is stored.
fn required_files(manifest: &Manifest) -> BTreeSet<String> {
    let chunks = manifest.parts.iter().flat_map(|part| &part.chunks);
    let files = chunks.map(|chunk| &*chunk.file).chain([START_FILE]);
    files.map(|file| object_name(&manifest.summary.name, file)).collect()
}

fn quorum_keyspaces(keyspaces: &[BackupKeyspace]) -> impl Iterator<Item = &Keyspace> {
    keyspaces.iter().map(|entry| &entry.keyspace).filter(|it| it.mode == Mode::Quorum)
}

fn describe_keyspaces(keyspaces: &BTreeSet<String>) -> String {
    match keyspaces.is_empty() {
        true => "all keyspaces".to_owned(),
        false => keyspaces.iter().map(String::as_str).collect::<Vec<_>>().join(", "),
    }
}
