//! The task with which a node backs up partitions and shards. The backup of one of them is called a
//! *part*.
//!
//! A task receives many parts, so that they share its fixed costs: the reads of the key file and of
//! the system state, the probes of the owners, and one [pack](coterie_backup::pack). It ends when
//! it has copied enough rows to fill the pack, and the coordinator sends the other parts again.

mod owners;
mod quorum;
mod request;
mod shard;
mod writer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use coterie_backup::chunk::object_name;
use coterie_backup::history::HistoryId;
use coterie_backup::manifest::{BackupChunk, BackupPart};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::types::{GroupId, KeyspaceId, Revision};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};

use self::owners::OwnerSurvey;
use self::quorum::QuorumCopy;
pub(crate) use self::request::{JournalEnds, PartRequest, Purpose, WriteOptions};
use self::shard::ShardCopy;
pub(crate) use self::shard::{read_copied_page, wait_for_leader_change};
use self::writer::{PartWriter, TaskWriter};
use crate::backup::error::TaskFailure;
use crate::backup::{BackupFileJob, BackupJobError, BackupWorker};
use crate::topology::Topology;

/// Maximum number of parts that one task has started. Those that hold no permit for rows only wait
/// for one, or for the other replicas of their shard.
const MAX_PARTS_IN_FLIGHT: usize = 8;

/// Maximum number of shards in which one task commits a hold at the same time.
const MAX_HOLDS_IN_FLIGHT: usize = 64;

/// The result of a [`PartRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PartOutcome {
    Written(Box<BackupPart>),
    /// The task ended before it started this part.
    Skipped,
    /// Another node leads the shard. Unlike other failures, this does not end the task.
    Misdirected(TaskFailure),
    Failed(TaskFailure),
}

/// Writes some of `requests`, at least the first, and returns one outcome for each.
pub(super) async fn write_parts(
    worker: &BackupWorker,
    destination: &str,
    options: &WriteOptions,
    requests: &[PartRequest],
) -> Result<Vec<PartOutcome>, BackupJobError> {
    let _permit = worker.pack_permits.acquire().await;
    let keys = worker.encryption_keys_for_writing().await?;
    keys.check_fingerprint(&options.key_fingerprint)?;
    let repository = worker.open_repository(destination, keys).await?;
    let state = worker.fetch_system_state().await?;
    let task = WriteTask {
        worker,
        destination,
        options,
        state: &state,
        histories: current_histories(&state, requests),
        writer: TaskWriter::new(worker, repository, &options.backup),
        survey: OwnerSurvey::new(worker, requests),
        has_failed: AtomicBool::new(false),
    };
    task.run(requests).await
}

/// Returns the history of each keyspace of `requests` that is visible in `state`.
fn current_histories(
    state: &SystemState,
    requests: &[PartRequest],
) -> BTreeMap<KeyspaceId, HistoryId> {
    let mut histories = BTreeMap::new();
    for keyspace in requests.iter().filter_map(|it| state.visible_keyspace(it.location.0)) {
        histories.entry(keyspace.id).or_insert_with(|| HistoryId::of(state, keyspace.id));
    }
    histories
}

struct WriteTask<'t> {
    worker: &'t BackupWorker,
    destination: &'t str,
    options: &'t WriteOptions,
    /// The system state when the task started.
    state: &'t SystemState,
    histories: BTreeMap<KeyspaceId, HistoryId>,
    writer: TaskWriter<'t>,
    survey: OwnerSurvey<'t>,
    /// Ends the task, because the other parts would probably fail too, and each only after retries.
    has_failed: AtomicBool,
}

impl WriteTask<'_> {
    async fn run(&self, requests: &[PartRequest]) -> Result<Vec<PartOutcome>, BackupJobError> {
        let mut jobs = Vec::new();
        for (index, request) in requests.iter().enumerate() {
            jobs.push(async move { (index, Box::pin(self.write_part(request)).await) });
        }
        let outcomes: BTreeMap<usize, PartOutcome> =
            stream::iter(jobs).buffer_unordered(MAX_PARTS_IN_FLIGHT).collect().await;
        let mut outcomes: Vec<PartOutcome> = outcomes.into_values().collect();
        let state = self.worker.fetch_system_state().await?;
        let histories = current_histories(&state, requests);
        let mut written = Vec::new();
        let mut holds = Vec::new();
        for (request, outcome) in requests.iter().zip(&mut outcomes) {
            let PartOutcome::Written(part) = &*outcome else { continue };
            let error = match histories.get(&request.location.0) {
                // The scan of a keyspace that is removed ends early, without an error.
                None => BackupJobError::KeyspaceDropped(request.keyspace.clone()),
                // Rows may have been lost during the copy. The next attempt takes a full copy.
                Some(history) if part.since.is_some() && part.history != Some(*history) => {
                    BackupJobError::HistoryChanged
                }
                Some(_) => {
                    written.push(BackupPart::clone(part));
                    let (id, shard) = request.location;
                    if state.keyspace(id).is_some_and(|keyspace| keyspace.mode == Mode::Strong) {
                        let copy = self.shard_copy(GroupId::new(id, shard));
                        holds.push(copy.hold_tombstones(self.destination, Revision(part.through)));
                    }
                    continue;
                }
            };
            self.remove_files(&part.chunks).await;
            *outcome = PartOutcome::Failed(error.into());
        }
        let bytes = written.iter().map(BackupPart::stored_bytes).sum();
        if bytes > 0 {
            if self.options.purpose != Purpose::Copy {
                written.clear();
            }
            self.writer.store_pack(written).await?;
            self.worker.ownership.replica.metrics.backup_bytes.inc_by(bytes);
        }
        // The holds are committed together and last, so that they share their syncs. To the other
        // replicas they also look like client writes, which would throttle the copies there.
        stream::iter(holds).buffer_unordered(MAX_HOLDS_IN_FLIGHT).collect::<()>().await;
        Ok(outcomes)
    }

    fn shard_copy(&self, group: GroupId) -> ShardCopy<'_> {
        ShardCopy { worker: self.worker, options: self.options, group }
    }

    async fn write_part(&self, request: &PartRequest) -> PartOutcome {
        let has_ended = || self.writer.is_full() || self.has_failed.load(Ordering::Relaxed);
        if has_ended() {
            return PartOutcome::Skipped;
        }
        let permit = self.worker.permits.acquire().await.ok();
        if has_ended() {
            return PartOutcome::Skipped;
        }
        let (id, partition) = request.location;
        let part = BackupPart {
            keyspace: request.keyspace.clone(),
            partition: partition.0,
            history: self.histories.get(&id).copied(),
            ..BackupPart::default()
        };
        let mut writer = PartWriter::new(&self.writer, part, permit);
        match self.copy_unless_dropped(request, &mut writer).await {
            Ok(()) => PartOutcome::Written(Box::new(writer.part)),
            Err(error @ BackupJobError::NotLeader { .. }) if writer.part.rows == 0 => {
                PartOutcome::Misdirected(error.into())
            }
            Err(error) => {
                self.has_failed.store(true, Ordering::Relaxed);
                self.remove_files(&writer.into_stored_chunks()).await;
                PartOutcome::Failed(error.into())
            }
        }
    }

    /// Fails as soon as the keyspace is in the trash. Its replicas reject reads with an error that
    /// would otherwise be retried.
    async fn copy_unless_dropped(
        &self,
        request: &PartRequest,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let dropped = || BackupJobError::KeyspaceDropped(request.keyspace.clone());
        let keyspace = self.state.visible_keyspace(request.location.0).ok_or_else(dropped)?;
        // The generation excludes a topology that is older than the task's state.
        let is_trashed = |topology: &Topology| {
            topology.state.keyspace(keyspace.id).is_some_and(|current| {
                current.hidden.is_some()
                    && current.access.level == Access::Sealed
                    && current.access.generation >= keyspace.access.generation
            })
        };
        tokio::select! { biased;
            copied = self.copy(keyspace, request, writer) => copied,
            () = self.worker.ownership.topology.wait_until(is_trashed) => Err(dropped()),
        }
    }

    async fn copy(
        &self,
        keyspace: &Keyspace,
        request: &PartRequest,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let worker = self.worker;
        let location = request.location;
        // The history may have changed since the coordinator chose the base.
        let base = request.base.as_ref().filter(|base| base.history == writer.part.history);
        match keyspace.mode {
            Mode::Quorum => {
                let copy = QuorumCopy { worker, survey: &self.survey, location };
                Box::pin(copy.run(keyspace, base, &request.journal_ends, writer)).await
            }
            Mode::Strong => {
                let copy = self.shard_copy(GroupId::new(location.0, location.1));
                Box::pin(copy.run(base, writer)).await
            }
        }
    }

    /// Deletes the files of a failed part, apart from the pack. This is safe because their names
    /// were never reported to another node, so no backup refers to them.
    async fn remove_files(&self, chunks: &[BackupChunk]) {
        let files = chunks.iter().filter(|chunk| chunk.offset.is_none());
        let names: Vec<_> = files.map(|it| object_name(&self.options.backup, &it.file)).collect();
        if names.is_empty() {
            return;
        }
        let remove = BackupFileJob::Remove { names };
        if let Err(error) = self.worker.run_file_job(self.destination.to_owned(), remove).await {
            tracing::warn!(
                %error,
                "failed to delete the files of a failed backup part; they still use space at the \
                 backup destination"
            );
        }
    }
}

#[cfg(test)]
mod tests;
