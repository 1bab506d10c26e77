//! Backs up and restores one partition of one keyspace. The backup of one partition is called a
//! *part*.
//!
//! **Quorum keyspaces** are read one page at a time, each page from at least a read quorum. An
//! incremental part reads only the keys that the owners have journaled since its base. For each
//! key, the backup therefore contains the last write that was acknowledged before the backup
//! started, or a newer write. A restore writes each row with its original version. A
//! replica accepts a restored row regardless of its age, unless the replica already has a newer
//! version of that key. The exception is a row that a wrong clock has dated after the backup, which
//! is backdated (see [`backdate_record`]).
//!
//! **Strong keyspaces** have one part per shard. The shard's leader reads it as a consistent
//! snapshot (see `shard::copies`). A row that changed while the backup ran
//! can appear in the files more than once, and the last entry must win. A restore therefore writes
//! the rows in file order, using transactions. The snapshot includes the element rows of
//! collections, in chunks of their own. The `collections` module restores those.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::catalog::{BackupRepository, ChunkReader};
use coterie_backup::chunk::{ChunkWriter, TARGET_CHUNK_BYTES, object_name};
use coterie_backup::history::HistoryId;
use coterie_backup::manifest::{
    BackupChunk, BackupPart, FullCopyReason, JournalPositions, MAX_BUNDLED_CHUNKS,
};
use coterie_core::cluster::system::backups::BackupCommand;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::collection::ValueKind;
use coterie_core::collection::header::CollectionId;
use coterie_core::collection::store::rows::Table;
use coterie_core::kv::{Guarantee, Operation, QuorumSize, Request, RequestError, RequestOptions};
use coterie_core::listing::{KeyRange, ListMode, ListRange};
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, Message, OpaqueMessage};
use coterie_core::plant;
use coterie_core::quorum::PrimaryReplica;
use coterie_core::quorum::listing::MergedPage;
use coterie_core::quorum::owners::{OwnerRole, ReplicaSet};
use coterie_core::shard::command::Operation::{HoldTombstones, RaiseRevision};
use coterie_core::shard::command::{Action, Command, Precondition, SessionTag};
use coterie_core::shard::session_watermarks::MAX_START_LEAD_MS;
use coterie_core::shard::stored::StoredValue;
use coterie_core::shard::{ForwardRejection, SessionError};
use coterie_core::types::consistency::Consistency;
use coterie_core::types::level::Level;
use coterie_core::types::{
    ClientId, GroupId, Incarnation, Key, KeyspaceId, KeyspacePartition, MergeStrategy, NodeId,
    PartitionId, ROW_OVERHEAD_BYTES, Revision, Row, RowData, Sha256, Timestamp, Version,
    cost_bytes,
};
use coterie_core::version::dvv::CrdtRow;
use coterie_core::version::merging::{BaseBounds, is_valid_record};
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::backup::chunk_cursor::ChunkCursor;
use crate::backup::error::TaskFailure;
use crate::backup::journal::{ChangedKeys, JournalRange};
use crate::backup::{BackupFileJob, BackupJob, BackupJobError, BackupWorker};
use crate::config::Limits;
use crate::context::env::run_blocking;
use crate::quorum::lists::PageQuery;
use crate::quorum::rule::{QuorumRule, level_for_backups};
use crate::raft::events::{CopiedPage, KeyspaceCopyHandle};
use crate::shard::coordinator::{MAX_TRANSACTION_BYTES, StrongKeyspaceCoordinator, commit_command};
use crate::shard::verification::hash_page;
use crate::topology::{AccessKind, Topology};

/// Maximum size of one page of rows that a backup reads.
const PAGE_BYTES: u32 = 256 << 10;
/// Maximum number of rows in a page.
const PAGE_ROWS: u32 = 2000;
/// Lower bound on the page size, which shrinks when background work is throttled.
const MIN_PAGE_BYTES: u32 = 32 << 10;

/// Maximum number of keys that an incremental backup requests at a time.
const PAGE_KEYS: usize = 128;

/// How long an owner may take to confirm that it serves a partition.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an owner may take to read its journal, which is throttled.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// How often a page or a probe is requested from a fixed set of owners.
const MAX_PAGE_ATTEMPTS: usize = 2;

/// A chunk ends at `--memory` divided by this number. A node restores two chunks at once, and
/// decoding one takes several times its size.
const CHUNK_MEMORY_DIVISOR: u64 = 128;

/// Timeout for each read or write request that a backup or restore sends to the cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a failing request is retried before the backup or restore of the partition fails.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between retries.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How long a restored row is retried for an owner that its write quorum does not need. This outlasts
/// a reconnection or a brief overload.
const SKIP_OWNER_AFTER: Duration = Duration::from_secs(1);

/// How long an owner may be down before a restore that needs it fails. This outlasts a restart.
const MAX_OWNER_DOWNTIME: Duration = Duration::from_secs(60);

/// Maximum number of concurrent row writes while restoring into a quorum keyspace.
const MAX_ROWS_IN_FLIGHT: usize = 256;
/// Maximum total size of the row writes in flight while restoring into a quorum keyspace.
const MAX_BYTES_IN_FLIGHT: usize = 8 << 20;

/// Maximum number of rows in one restore transaction. Transactions are kept small, because other
/// Raft groups wait while one is applied.
pub(super) const TRANSACTION_ROWS: usize = 500;
/// Maximum total size of the keys and values in one restore transaction. A single larger row gets a
/// transaction of its own.
pub(super) const TRANSACTION_BYTES: usize = 512 << 10;

/// How often one restore transaction is attempted with a new fence. An attempt fails if one of its
/// keys has expired since the fence was acquired, or was written by an earlier transaction.
pub(super) const MAX_FENCE_ATTEMPTS: usize = 20;

/// A request to back up one partition of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartitionBackupRequest {
    /// The name of the backup that the partition is written to.
    pub(crate) backup: String,
    pub(crate) keyspace: String,
    pub(crate) partition: KeyspacePartition,
    /// For an incremental backup, the description of this partition in the base backup. `None`
    /// requests a full copy.
    pub(crate) base: Option<BackupPart>,
    /// Only for quorum keyspaces.
    pub(crate) journal_ends: JournalEnds,
    /// The fingerprint of the encryption keys for this backup. The request fails if this node's
    /// backup keys have a different fingerprint.
    pub(crate) key_fingerprint: String,
}

/// The ends of the journals of a partition's owners, read before any of the backup's rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalEnds {
    /// When the ends were requested, in Unix milliseconds.
    pub(crate) time_ms: u64,
    pub(crate) positions: JournalPositions,
}

/// What an incremental part of a quorum keyspace must copy.
#[derive(Default)]
struct Changes {
    /// The changed keys, each with the latest timestamp among its journal entries.
    keys: BTreeMap<Key, Timestamp>,
    /// The owners whose journals were read, with their ends.
    sources: JournalPositions,
    /// If the bases were also read from an owner that is not a source, their latest update of a
    /// record.
    unreplicated_through: Option<Timestamp>,
}

impl Changes {
    /// Returns whether rows that are read under the reap floor `floor` can be restored on the bases.
    ///
    /// The sources have or have reaped every update that is at or below the floor, or that the bases
    /// read from them. Any other update can be concurrent with a delete or a TTL that they have
    /// reaped. A restore would then lack the offsets and the expiry that apply to that update.
    fn can_extend_bases(&self, floor: Timestamp) -> bool {
        floor == Timestamp::default() || self.unreplicated_through <= Some(floor)
    }
}

/// How long a copy stays open if the backup's coordinator does not continue it.
const OPEN_COPY_TIMEOUT: Duration = Duration::from_secs(3600);

/// A complete copy of a shard, for which the leader still tracks the keys that change.
pub(crate) struct OpenCopy {
    handle: KeyspaceCopyHandle,
    through: u64,
}

impl OpenCopy {
    fn continues(&self, base: &BackupPart) -> bool {
        base.through == self.through && base.loss_id == self.handle.loss_id
    }
}

/// Specifies how a part is restored.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreOptions {
    /// The keyspace to write to.
    pub(crate) into: KeyspaceId,
    /// Identifies the restore attempt.
    pub(crate) run: u64,
    /// Rows of a quorum keyspace that are dated after this Unix millisecond are backdated to it.
    pub(crate) latest_ms: u64,
    /// The `latest_ms` with which the part's base was restored, or 0 if it has none.
    pub(crate) base_latest_ms: u64,
}

/// The result of restoring one backup part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoredRows {
    /// The number of rows that were written.
    pub(crate) written: u64,
    /// The number of rows of a quorum keyspace that were dated after the backup.
    pub(crate) backdated: u64,
    /// The number of headers of collections, which were skipped and need a job of their own.
    pub(crate) headers: u64,
}

impl BackupWorker {
    /// Writes the rows of a partition to the backup destination. For a strong keyspace, this node
    /// must lead the partition; otherwise the error names the leader, if known.
    pub(crate) async fn write_partition_backup(
        &self,
        destination: &str,
        request: &PartitionBackupRequest,
        keep_open: bool,
    ) -> Result<BackupPart, BackupJobError> {
        let keys = self.encryption_keys_for_writing().await?;
        let repository = self.open_repository(destination, keys).await?;
        repository.keys.check_fingerprint(&request.key_fingerprint)?;
        let state = self.fetch_system_state().await?;
        let unknown = || BackupJobError::UnknownKeyspace(request.keyspace.clone());
        let (id, PartitionId(partition)) = request.partition;
        let keyspace = state.keyspace(id).ok_or_else(unknown)?;
        // The history may have changed since the coordinator chose the base.
        let history = Some(HistoryId::of(&state, id));
        let base = request.base.as_ref().filter(|base| base.history == history);
        let attempt = self.ownership.env.random();
        let mut writer = PartitionBackupWriter {
            backups: self,
            repository,
            backup: request.backup.clone(),
            attempt,
            keep_open,
            chunks: BTreeMap::new(),
            bundled: Vec::new(),
            reap_floor: None,
            part: BackupPart {
                keyspace: request.keyspace.clone(),
                partition,
                history,
                ..BackupPart::default()
            },
        };
        match self.copy_partition(keyspace, base, &request.journal_ends, &mut writer).await {
            Ok(()) => {
                if keyspace.mode == Mode::Strong {
                    let group = GroupId::new(id, PartitionId(partition));
                    self.hold_tombstones(group, destination, Revision(writer.part.through)).await;
                }
                self.ownership.replica.metrics.backup_bytes.inc_by(writer.part.stored_bytes());
                Ok(writer.part)
            }
            Err(failure) => {
                let chunks = writer.part.chunks.iter().chain(&writer.bundled);
                let names = chunks.map(|chunk| object_name(&request.backup, &chunk.file)).collect();
                // Delete the chunk files of this failed attempt. This is safe because their names
                // were never reported to another node, so no backup refers to them.
                let removed = self
                    .run_file_job(destination.to_owned(), BackupFileJob::Remove { names })
                    .await;
                if let Err(error) = removed {
                    tracing::warn!(
                        %error,
                        "failed to delete the files of a failed backup part; they still use \
                         space at the backup destination"
                    );
                }
                Err(failure)
            }
        }
    }

    /// Copies a partition's rows to `writer`. For an incremental backup, `base` is the previous
    /// backup of the partition. For a full backup it is `None`.
    async fn copy_partition(
        &self,
        keyspace: &Keyspace,
        base: Option<&BackupPart>,
        ends: &JournalEnds,
        writer: &mut PartitionBackupWriter<'_>,
    ) -> Result<(), BackupJobError> {
        match keyspace.mode {
            Mode::Quorum => {
                Box::pin(self.copy_quorum_partition(keyspace, base, ends, writer)).await?
            }
            Mode::Strong => self.copy_strong_partition(keyspace.id, base, writer).await?,
        }
        // Check that the keyspace still exists. If it was dropped during the copy, the scan ended
        // early without an error, and the copy is incomplete.
        let state = self.fetch_system_state().await?;
        if state.keyspace(keyspace.id).is_none() {
            return Err(BackupJobError::KeyspaceDropped(keyspace.name.clone()));
        }
        // Rows may have been lost during the copy. The next attempt then takes a full copy.
        let history = Some(HistoryId::of(&state, keyspace.id));
        if writer.part.since.is_some() && writer.part.history != history {
            return Err(BackupJobError::HistoryChanged);
        }
        writer.flush_chunk(Table::Keys).await?;
        writer.flush_chunk(Table::Elements).await?;
        writer.finish_bundle().await
    }

    /// Copies a partition of a quorum keyspace: only its changes since `base` if possible.
    async fn copy_quorum_partition(
        &self,
        keyspace: &Keyspace,
        base: Option<&BackupPart>,
        ends: &JournalEnds,
        writer: &mut PartitionBackupWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let location = (keyspace.id, PartitionId(writer.part.partition));
        writer.part.through = Timestamp::from_wall_ms(ends.time_ms).0;
        let serving = self.serving_owners(location, &ends.positions).await;
        if let Some(base) = base {
            let age_ms = ends.time_ms.saturating_sub(Timestamp(base.through).wall_ms());
            let retention = self.ownership.replica.live.backup_tombstone_retention.get();
            let changes = match Duration::from_millis(age_ms) < retention {
                true => self.find_changes(location, base, &serving).await,
                false => Err(FullCopyReason::BaseTooOld),
            };
            writer.part.full_copy_reason = match &changes {
                Ok(changes) => self.copy_changes(location, changes, writer).await?,
                Err(reason) => Some(*reason),
            };
            if let (Ok(changes), None) = (changes, writer.part.full_copy_reason) {
                // The position of an owner that was not read is still valid for the next backup.
                writer.part.journals = base.journals.clone();
                writer.part.journals.owners.extend(changes.sources.owners);
                writer.part.latest_update = writer.part.latest_update.max(base.latest_update);
                writer.part.since = Some(base.through);
                return Ok(());
            }
            // Any rows that were already written do no harm, because a restore merges them.
            writer.set_reap_floor(None).await?;
        }
        self.copy_live_rows(keyspace, serving, writer).await
    }

    /// Returns the positions of the owners that serve listings of the partition.
    ///
    /// This excludes owners that are down or incomplete, and those that know of a later move, whose
    /// journals may lack acknowledged writes. Probes again if the others are not a read quorum.
    async fn serving_owners(
        &self,
        location: KeyspacePartition,
        ends: &JournalPositions,
    ) -> JournalPositions {
        let env = &self.ownership.env;
        let mut serving = self.probe_owners(location, ends).await;
        for _ in 1..MAX_PAGE_ATTEMPTS {
            if self.is_read_quorum(location, &serving) {
                break;
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
            serving.owners.extend(self.probe_owners(location, ends).await.owners);
        }
        serving
    }

    /// Returns the positions of the owners that respond to an empty listing.
    async fn probe_owners(
        &self,
        location: KeyspacePartition,
        ends: &JournalPositions,
    ) -> JournalPositions {
        let probes = ends.owners.keys().map(|node| {
            let nodes = std::slice::from_ref(node);
            let no_keys = ListMode::Keys(Vec::new());
            let range = ListRange { max_rows: 1, max_bytes: 1, ..ListRange::default() };
            self.lists.read_page_from(nodes, location, range, no_keys, PROBE_TIMEOUT)
        });
        let probes: Vec<_> = probes.collect();
        let results = join_all(probes).await;
        let serving = ends.owners.iter().zip(results).filter(|(_, result)| result.is_ok());
        let owners = serving.map(|((node, end), _)| (*node, *end)).collect();
        JournalPositions { move_epoch: ends.move_epoch, owners }
    }

    /// Returns whether the owners in `sources` include a read quorum of the partition, which must
    /// not have moved since.
    fn is_read_quorum(&self, location: KeyspacePartition, sources: &JournalPositions) -> bool {
        let (keyspace, partition) = location;
        let topology = self.ownership.topology.load();
        let Some(placement) = topology.placement(keyspace) else { return false };
        let size = level_for_backups(placement, AccessKind::Read).map(QuorumSize::Level);
        let local_id = self.ownership.local_id;
        let rule = QuorumRule::new(&topology, placement, AccessKind::Read, size, local_id);
        let ring = placement.ring_for_reads(partition);
        let replica = |node: &NodeId| PrimaryReplica { node: *node, reachable: true };
        let owners: Vec<_> = ring.primaries(partition).iter().map(replica).collect();
        let included = ReplicaSet::matching(&owners, |it| sources.owners.contains_key(&it.node));
        let quorums = rule.quorums(ring, partition, &owners, OwnerRole::Authoritative);
        topology.last_move_epoch(partition) == sources.move_epoch
            && quorums.is_ok_and(|quorums| quorums.iter().all(|it| it.is_met_by(included)))
    }

    /// Collects the keys that the owners have journaled between `base` and `ends`. Fails unless
    /// those of a read quorum are known.
    async fn find_changes(
        &self,
        location: KeyspacePartition,
        base: &BackupPart,
        ends: &JournalPositions,
    ) -> Result<Changes, FullCopyReason> {
        let starts = &base.journals;
        if !starts.owners.is_empty() && starts.move_epoch != ends.move_epoch {
            return Err(FullCopyReason::Moved);
        }
        let (keyspace, partition) = location;
        let mut changes = Changes::default();
        changes.sources.move_epoch = ends.move_epoch;
        let mut reason = FullCopyReason::OwnersUnavailable;
        for (&node, &through) in &ends.owners {
            let Some(&after) = starts.owners.get(&node) else { continue };
            let range = JournalRange { keyspace, after, through };
            match self.request_changed_keys(node, range, partition).await {
                Ok(keys) => {
                    for (key, timestamp) in keys {
                        let latest = changes.keys.entry(key).or_default();
                        *latest = timestamp.max(*latest);
                    }
                    changes.sources.owners.insert(node, through);
                }
                Err(failure) => reason = reason.min(failure),
            }
        }
        if changes.sources.owners.len() < starts.owners.len() {
            changes.unreplicated_through = base.latest_update;
        }
        if self.is_read_quorum(location, &changes.sources) { Ok(changes) } else { Err(reason) }
    }

    async fn request_changed_keys(
        &self,
        node: NodeId,
        range: JournalRange,
        partition: PartitionId,
    ) -> ChangedKeys {
        if range.after == range.through {
            return Ok(Vec::new());
        }
        if node == self.ownership.local_id {
            return self.journal.changed_keys(range, partition, &self.rate).await;
        }
        let unavailable = FullCopyReason::OwnersUnavailable;
        // The job uses no destination.
        let job = BackupJob::ChangedKeys { range, partition };
        let body = json!(["", job]).to_string().into();
        let message = |request| Message::BackupTask(OpaqueMessage { request, body });
        let call =
            self.calls.send(node, TrafficClass::Transfer, message).map_err(|_| unavailable)?;
        let reply = self.calls.wait_for_reply(call, JOURNAL_TIMEOUT).await;
        let Ok(Message::BackupTaskReply(reply)) = reply else { return Err(unavailable) };
        match serde_json::from_slice::<Result<ChangedKeys, TaskFailure>>(&reply.body) {
            Ok(Ok(keys)) => keys,
            _ => Err(unavailable),
        }
    }

    /// Copies the rows of the changed keys. Returns the reason if the partition must be copied in
    /// full instead, for example because a source has failed or the reap floor is unknown.
    async fn copy_changes(
        &self,
        location: KeyspacePartition,
        changes: &Changes,
        writer: &mut PartitionBackupWriter<'_>,
    ) -> Result<Option<FullCopyReason>, BackupJobError> {
        let keys: Vec<&Key> = changes.keys.keys().collect();
        let mut remaining = keys.as_slice();
        let merge = location.0.merge_strategy();
        let is_crdt = merge.is_crdt();
        let mut floor = self.ownership.topology.load().reap_floor(location.1).at;
        while !remaining.is_empty() {
            let max_bytes = self.wait_for_page_budget().await;
            let range = ListRange { max_rows: PAGE_ROWS, max_bytes, ..ListRange::default() };
            let batch = &remaining[..remaining.len().min(PAGE_KEYS)];
            let mode = ListMode::Keys(batch.iter().map(|&key| (location.1, key.clone())).collect());
            let Some(page) = self.read_from_all(location, &changes.sources, &range, mode).await
            else {
                return Ok(Some(FullCopyReason::OwnersUnavailable));
            };
            self.rate.charge(page.rows.iter().map(|(key, row)| cost_bytes(key, row) as u64).sum());
            let last = page.complete_up_to.as_ref();
            let count = batch.partition_point(|&key| last.is_none_or(|last| key <= last));
            let mut rows: BTreeMap<Key, RowData> = page.rows.into_iter().collect();
            if is_crdt || batch[..count].iter().any(|&key| !rows.contains_key(key)) {
                // The floor must be the one at the time of the read. The sources may have reaped
                // rows above an earlier one, and a later one may cover a row that has just arrived.
                let Some(latest) = self.read_reap_floor(location.1).await else {
                    return Ok(Some(FullCopyReason::OwnersUnavailable));
                };
                if latest != floor {
                    floor = latest;
                    continue;
                }
            }
            if !changes.can_extend_bases(floor) {
                return Ok(Some(FullCopyReason::UnreplicatedUpdates));
            }
            writer.set_reap_floor(is_crdt.then_some(floor)).await?;
            for &key in &batch[..count] {
                let record = rows.remove(key).or_else(|| reaped_row(changes.keys[key], floor));
                if let Some(record) = record {
                    writer.add_quorum_row(merge, key, &record).await?;
                }
            }
            remaining = &remaining[count..];
        }
        Ok(None)
    }

    /// Returns the committed reap floor, or `None` if the system group does not respond.
    async fn read_reap_floor(&self, partition: PartitionId) -> Option<Timestamp> {
        let env = &self.ownership.env;
        let deadline = env.now() + REQUEST_TIMEOUT;
        while env.now() < deadline {
            if let Some(state) = self.groups.system.read_committed_state().await {
                return Some(state.reap_state().partition_reap_floor(partition).at);
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
        None
    }

    /// Copies all live rows of a partition, and records the positions in `sources` if every page
    /// was read from all of those owners.
    async fn copy_live_rows(
        &self,
        keyspace: &Keyspace,
        sources: JournalPositions,
        writer: &mut PartitionBackupWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let partition = PartitionId(writer.part.partition);
        let location = (keyspace.id, partition);
        let now_ms = self.ownership.replica.clock.expiry_check_ms();
        let guarantee = Guarantee::for_quorum(self.quorum_size(keyspace, AccessKind::Read), None);
        let options = request_options_for_keyspace(keyspace, guarantee);
        writer.part.journals = sources;
        let mut after = None;
        let mut done = false;
        while !done {
            let max_bytes = self.wait_for_page_budget().await;
            let keys = KeyRange::above(after.as_ref());
            let range = ListRange { keys, max_rows: PAGE_ROWS, max_bytes, ..ListRange::default() };
            let read_from_any_quorum = || {
                let deadline = self.ownership.env.now() + REQUEST_TIMEOUT;
                let query = PageQuery {
                    partitions: std::slice::from_ref(&partition),
                    range: range.clone(),
                    mode: ListMode::AllRows,
                };
                self.coordinator.list(&self.lists, keyspace.id, query, &options, deadline)
            };
            let sources = &writer.part.journals;
            let page = self.read_from_all(location, sources, &range, ListMode::AllRows).await;
            let MergedPage { mut rows, complete_up_to: last_key, .. } = match page {
                Some(page) => page,
                None => {
                    writer.part.journals = JournalPositions::default();
                    self.with_retries(read_from_any_quorum).await?
                }
            };
            let bytes = rows.iter().map(|(key, record)| cost_bytes(key, record) as u64).sum();
            self.rate.charge(bytes);
            rows.retain(|(_, record)| !is_deleted_or_expired(record, now_ms));
            for (key, record) in rows {
                writer.add_quorum_row(keyspace.id.merge_strategy(), &key, &record).await?;
            }
            done = last_key.is_none();
            after = last_key;
        }
        Ok(())
    }

    /// Reads a page from every owner in `sources`. Returns `None` if one of them fails, or if they
    /// are no longer a read quorum.
    ///
    /// Any other read quorum could lack a write that is still in flight, although it precedes the
    /// position of a source. The next backup would not find it in that journal either.
    async fn read_from_all(
        &self,
        location: KeyspacePartition,
        sources: &JournalPositions,
        range: &ListRange,
        mode: ListMode,
    ) -> Option<MergedPage> {
        let env = &self.ownership.env;
        let nodes: Vec<NodeId> = sources.owners.keys().copied().collect();
        for _ in 0..MAX_PAGE_ATTEMPTS {
            if !self.is_read_quorum(location, sources) {
                break;
            }
            let lists = &self.lists;
            let read = lists.read_page_from(
                &nodes,
                location,
                range.clone(),
                mode.clone(),
                REQUEST_TIMEOUT,
            );
            if let Ok(page) = read.await {
                return Some(page);
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
        None
    }

    /// Backs up a partition of a strong keyspace as a consistent point-in-time snapshot. This node
    /// must be the leader of the partition's Raft group.
    async fn copy_strong_partition(
        &self,
        keyspace: KeyspaceId,
        base: Option<&BackupPart>,
        writer: &mut PartitionBackupWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let partition = PartitionId(writer.part.partition);
        let group = GroupId::new(keyspace, partition);
        let gateway = &self.groups.gateway;
        let to_error = |rejection| self.rejection_error(rejection);
        // Perform a linearizable read first. After it, the local store has applied all previously
        // acknowledged writes, so the scan below sees them.
        self.read_as_leader(group, keyspace, Key::default()).await.map_err(to_error)?;
        // A forced recovery rebuilds a Raft group from one surviving replica after the majority was
        // lost. `generation` is the ID of the replica that the group was last recovered from, or
        // `None` if the group was never recovered. Comparing it between two backups shows whether a
        // recovery happened in between.
        let generation =
            gateway.durable_system_state().and_then(|state| state.groups().get(&group)?.survivor);
        // An incremental backup is possible only if no forced recovery has happened since the base
        // backup. A recovery can lose writes without leaving tombstones, so restoring an
        // incremental backup would not remove those rows. Take a full backup in that case.
        let base = base.filter(|base| base.generation == generation);
        // An open copy has tracked every change since the base, so it makes the scan unnecessary.
        let open = self.open_copies.lock().remove(&(writer.backup.clone(), group));
        let open = open.filter(|open| base.is_some_and(|base| open.continues(base)));
        let open = open.and_then(|mut open| open.handle.is_still_leader().then_some(open.handle));
        let is_continued = open.is_some();
        let copy = match open {
            Some(handle) => handle,
            None => match gateway.start_keyspace_copy(group).await {
                Err(ForwardRejection::Storage) => return Err(BackupJobError::CorruptReplica),
                started => started.map_err(to_error)?,
            },
        };
        // An accepted loss leaves no tombstones either.
        let loss_id = copy.loss_id;
        plant!(IncrementalAcrossLoss, let loss_id = None);
        let since = base.filter(|base| base.loss_id == loss_id).map(|base| base.through);
        // The same applies if the tombstones of deletes since the base may have been removed.
        let lacks_deletes = |since: u64, watermark: Revision| {
            plant!(IncrementalBehindWatermark, return false);
            since < watermark.0
        };
        let since = since.filter(|since| !lacks_deletes(*since, copy.watermark));
        writer.part.generation = generation;
        writer.part.loss_id = loss_id;
        writer.part.since = since;
        // Phase 1: scan the store while the group keeps applying writes.
        debug_assert!(since.is_some() || !is_continued, "invariant: an open copy extends its base");
        if !is_continued {
            for table in [Table::Keys, Table::Elements] {
                self.scan_table(group, table, &copy, writer).await?;
            }
        }
        // Phase 2: append the rows that changed during the scan. Repeat until the group reports no
        // remaining changes. At that point the backup is a consistent snapshot.
        loop {
            let changes = gateway.take_changed_rows(&copy).await.map_err(to_error)?;
            for Row { keyspace: row_keyspace, key, record } in changes.rows {
                let table = if row_keyspace == keyspace { Table::Keys } else { Table::Elements };
                writer.add_row(table, &key, &record).await?;
            }
            if let Some(through) = changes.through {
                // A continued copy does not wait for other voters, because transactions are paused.
                if changes.is_corrupt
                    || (!is_continued
                        && self.verifier.has_diverged(group).await.map_err(to_error)?)
                {
                    self.wait_for_leader_change(copy).await;
                    return Err(BackupJobError::CorruptReplica);
                }
                if since > Some(through.0) {
                    return Err(BackupJobError::BaseAhead);
                }
                // The leader does not raise the watermark during a copy, but it may have proposed
                // that just before. The next attempt then takes a full copy.
                if since.is_some_and(|since| lacks_deletes(since, changes.watermark)) {
                    return Err(BackupJobError::TombstonesReaped);
                }
                writer.part.through = through.0;
                if writer.keep_open {
                    let open = OpenCopy { handle: copy, through: through.0 };
                    self.keep_copy_open(&writer.backup, group, open);
                }
                return Ok(());
            }
        }
    }

    /// Gives the verifier time to transfer the leadership to an intact replica, which then serves
    /// the coordinator's next attempt.
    async fn wait_for_leader_change(&self, copy: KeyspaceCopyHandle) {
        let env = &self.ownership.env;
        tokio::select! { biased;
            _ = copy.leadership => {}
            () = env.sleep_until(env.now() + REQUEST_TIMEOUT) => {}
        }
    }

    /// Copies one table of a shard from the local store. An incremental part gets only the rows that
    /// changed since its base, including tombstones.
    async fn scan_table(
        &self,
        group: GroupId,
        table: Table,
        copy: &KeyspaceCopyHandle,
        writer: &mut PartitionBackupWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let keyspace = table.keyspace(group.keyspace);
        let since = writer.part.since;
        let mut after = None::<Key>;
        let mut done = false;
        while !done {
            let max_bytes = self.wait_for_page_budget().await as usize;
            let store = Arc::clone(&self.ownership.replica.store);
            let from = after.take();
            let scan = move || {
                let page = store.scan(group.location_of(keyspace), from.as_ref(), max_bytes);
                page.map(|page| (hash_page(keyspace, &page), page))
            };
            let page = run_blocking(&*self.ownership.env, scan).await;
            let (digests, mut page) = page.map_err(|error| BackupJobError::Store(error.into()))?;
            if let Some(key) = page.first_corrupt_key_without_row().cloned() {
                // Read the corrupt key through the Raft group, so that the group's local replica
                // also detects the corruption and transfers leadership to another replica.
                let _result = self.read_as_leader(group, keyspace, key.clone()).await;
                return Err(BackupJobError::CorruptRecord { key });
            }
            let copied = CopiedPage { group, copy: copy.id, keyspace, digests };
            let added = self.groups.gateway.add_copied_page(copied).await;
            added.map_err(|rejection| self.rejection_error(rejection))?;
            self.rate.charge(page.cost_bytes());
            after = page.rows.last().map(|(key, _)| key.clone());
            done = page.done;
            page.rows.retain(|(_, record)| match since {
                None => record.value.is_some(),
                Some(since) => record.version.timestamp.0 > since,
            });
            for (key, record) in page.rows {
                writer.add_row(table, &key, &record).await?;
            }
        }
        Ok(())
    }

    /// Converts a Raft group's rejection to an error that refers to nodes by name.
    fn rejection_error(&self, rejection: ForwardRejection) -> BackupJobError {
        let state = self.groups.gateway.durable_system_state();
        let with_names = |text: String| match &state {
            Some(state) => state.replace_node_ids_with_names(&text),
            None => text,
        };
        match rejection {
            ForwardRejection::NotLeader { leader: Some(leader) } => {
                BackupJobError::NotLeader { leader: with_names(format!("node {leader}")) }
            }
            other => BackupJobError::Rejected { reason: with_names(other.to_string()) },
        }
    }

    /// Keeps a copy open until it is continued, or for [`OPEN_COPY_TIMEOUT`].
    fn keep_copy_open(&self, backup: &str, group: GroupId, copy: OpenCopy) {
        let id = (backup.to_owned(), group);
        let through = copy.through;
        self.open_copies.lock().insert(id.clone(), copy);
        let open_copies = Arc::clone(&self.open_copies);
        let env = Arc::clone(&self.ownership.env);
        self.groups.client.tasks.spawn_until_stop(async move {
            env.sleep_until(env.now() + OPEN_COPY_TIMEOUT).await;
            open_copies.lock().retain(|other, copy| *other != id || copy.through != through);
        });
    }

    /// Makes a shard keep the tombstones above the revision `above`, which the next incremental
    /// backup to `destination` needs. A failure only makes that backup a full one.
    async fn hold_tombstones(&self, group: GroupId, destination: &str, above: Revision) {
        let hash = Sha256::digest(destination.as_bytes()).0;
        let holder = hash.into_iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(byte));
        let command = Command::new(HoldTombstones { holder, above });
        let deadline = self.ownership.env.now() + REQUEST_TIMEOUT;
        if let Err(error) = commit_command(&self.groups.client, group, command, deadline).await {
            tracing::warn!(%group, %error,
                "cannot make a shard keep its tombstones; its next backup may be a full copy");
        }
    }

    /// Performs a linearizable read on the local replica, which succeeds only on the leader.
    async fn read_as_leader(
        &self,
        group: GroupId,
        keyspace: KeyspaceId,
        key: Key,
    ) -> Result<(), ForwardRejection> {
        let request = GroupRequest::Read {
            keyspace,
            key,
            consistency: Consistency::Linearizable,
            user: UserId::ANONYMOUS,
        };
        let node = self.ownership.local_id;
        let deadline = self.ownership.env.now() + REQUEST_TIMEOUT;
        self.groups.client.send_once(node, group, request, deadline).await.map(drop)
    }

    /// Waits until a backup may read another page of rows: the node must not be too busy with
    /// client requests, and the backup rate limit must allow it. Returns the maximum size of that
    /// page in bytes.
    async fn wait_for_page_budget(&self) -> u32 {
        self.ownership.replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
        self.rate.wait_until_ready().await;
        self.rate.scale_batch_size(PAGE_BYTES).max(MIN_PAGE_BYTES)
    }

    /// Runs a request, retrying it for up to [`RETRY_TIMEOUT`] unless a retry cannot succeed.
    async fn with_retries<T, F>(&self, request: impl Fn() -> F) -> Result<T, BackupJobError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let env = &self.ownership.env;
        let deadline = env.now() + RETRY_TIMEOUT;
        loop {
            match request().await {
                Err(
                    error @ (RequestError::Invalid { .. }
                    | RequestError::TooLarge { .. }
                    | RequestError::TransactionTooLarge { .. }
                    | RequestError::TransactionReadLimit { .. }
                    | RequestError::WrongValue { .. }
                    | RequestError::Session(_)
                    | RequestError::ConditionFailed { .. }),
                ) => return Err(error.into()),
                Err(_) if env.now() < deadline => env.sleep_until(env.now() + RETRY_BACKOFF).await,
                result => return Ok(result?),
            }
        }
    }

    /// Returns the latest cluster metadata from the system Raft group. Falls back to this node's
    /// copy, which may be stale, if the group does not respond.
    pub(crate) async fn fetch_system_state(&self) -> Result<Arc<SystemState>, BackupJobError> {
        let committed = self.groups.system.read_committed_state().await;
        let state = committed.or_else(|| self.groups.gateway.durable_system_state());
        state.ok_or(BackupJobError::NoSystemState)
    }

    /// Restores the rows of one backed-up partition and counts them. The
    /// target keyspace must have the same mode and merge strategy as the keyspace that was backed
    /// up. Its number of partitions or shards may differ from that of the keyspace that was backed
    /// up.
    ///
    /// After an error, some rows may have been written. The call is safe to retry.
    pub(crate) async fn restore_partition_backup(
        &self,
        source: &str,
        backup: &str,
        part: &BackupPart,
        options: RestoreOptions,
    ) -> Result<RestoredRows, BackupJobError> {
        let RestoreOptions { into, run, latest_ms, base_latest_ms } = options;
        let repository = self.open_repository(source, self.read_encryption_keys().await?).await?;
        let state = self.fetch_system_state().await?;
        let keyspace = state.keyspace(into).ok_or(BackupJobError::TargetDropped)?;
        let mut restored = RestoredRows::default();
        let mut chunks = ChunkCursor::new(&*self.ownership.env, &repository, false);
        chunks.add_part(backup, part);
        while let Some((_, chunk)) = &chunks.next_chunk().await? {
            let bases = chunk
                .reap_floor
                .map(|reap_floor| BaseBounds { reap_floor, latest_ms: base_latest_ms });
            let mut unread = Some(repository.chunk_reader(backup, chunk));
            while let Some(rows) = self.read_batch(&mut unread).await? {
                restored.written += match keyspace.mode {
                    Mode::Quorum => {
                        let times =
                            rows.iter().map(|(_, record)| record.latest_timestamp().wall_ms());
                        restored.backdated += times.filter(|ms| *ms > latest_ms).count() as u64;
                        self.restore_quorum_rows(rows, keyspace, part, bases, latest_ms).await?
                    }
                    Mode::Strong => {
                        let count = rows.len() as u64;
                        let written = self.restore_strong_rows(rows, keyspace, run).await?;
                        restored.headers += count - written;
                        written
                    }
                };
            }
        }
        Ok(restored)
    }

    /// Returns the next rows of the chunk in `unread`, or `None` at its end. A batch is no larger
    /// than the chunks that this node writes.
    pub(super) async fn read_batch(
        &self,
        unread: &mut Option<ChunkReader>,
    ) -> Result<Option<Vec<(Key, RowData)>>, BackupJobError> {
        let Some(reader) = unread.take() else { return Ok(None) };
        let full_bytes = max_chunk_bytes(self.config.memory);
        let batch =
            run_blocking(&*self.ownership.env, move || reader.read_batch(full_bytes)).await?;
        *unread = batch.rest;
        Ok(Some(batch.rows))
    }

    /// Makes every later version in the strong keyspace `keyspace` higher than `floor`.
    ///
    /// Versions follow the clock, but those in a backup can be ahead of it. A restore therefore
    /// raises all shards above all revisions in the backup. It includes shards that receive no
    /// rows, because the keys of released locks are not in the backup, and their fencing tokens
    /// must keep increasing too.
    ///
    /// The shards also raise their session watermarks to [`MAX_START_LEAD_MS`] after `floor`. If
    /// the backup is very recent, this waits for that time, so that new sessions are accepted.
    pub(crate) async fn raise_revisions(
        &self,
        keyspace: KeyspaceId,
        floor: Revision,
    ) -> Result<(), BackupJobError> {
        let state = self.fetch_system_state().await?;
        let keyspace = state.keyspace(keyspace).ok_or(BackupJobError::TargetDropped)?;
        // The idempotency keys that were used since the backup are lost too, so the watermarks must
        // reach the current time.
        let reached_ms = self.ownership.replica.clock.confirmed_reached_ms();
        let recent = Timestamp::from_wall_ms(reached_ms.saturating_sub(MAX_START_LEAD_MS));
        let floor = floor.max(Revision(recent.0));
        let raise = |group| {
            self.with_retries(move || {
                let deadline = self.ownership.env.now() + REQUEST_TIMEOUT;
                let command = Command::new(RaiseRevision { floor });
                commit_command(&self.groups.client, group, command, deadline)
            })
        };
        try_join_all(keyspace.groups().map(raise)).await?;
        let now_ms = self.ownership.replica.clock.corrected_wall_ms();
        let wait_ms = (floor.wall_ms() + MAX_START_LEAD_MS + 1).saturating_sub(now_ms);
        // Do not wait for a backup that is dated in the future. New sessions then use the start
        // time that a rejection suggests.
        if (1..=2 * MAX_START_LEAD_MS).contains(&wait_ms) {
            let env = &self.ownership.env;
            env.sleep_until(env.now() + Duration::from_millis(wait_ms)).await;
        }
        Ok(())
    }

    /// Restores rows into a quorum keyspace by writing them to their replicas concurrently.
    ///
    /// Tombstones and expired rows are skipped when restoring a full backup. When restoring an
    /// incremental backup they must be written, because they may delete a row that was restored
    /// from the base backup. Such a write waits for all replicas instead of a quorum. The reason is
    /// that repair does not propagate tombstones that are old enough to be purged, so a replica
    /// that missed one would keep the deleted row.
    async fn restore_quorum_rows(
        &self,
        rows: Vec<(Key, RowData)>,
        keyspace: &Keyspace,
        part: &BackupPart,
        bases: Option<BaseBounds>,
        latest_ms: u64,
    ) -> Result<u64, BackupJobError> {
        let is_full_part = part.since.is_none();
        let options = |replicas| {
            request_options_for_keyspace(
                keyspace,
                Guarantee::Quorum { replicas, sloppy: Some(false) },
            )
        };
        let default_level = options(self.quorum_size(keyspace, AccessKind::Write));
        let read = Guarantee::for_quorum(self.quorum_size(keyspace, AccessKind::Read), None);
        let read = request_options_for_keyspace(keyspace, read);
        let read_all = Guarantee::for_quorum(Some(QuorumSize::Level(Level::All)), None);
        let read_all = request_options_for_keyspace(keyspace, read_all);
        let all_replicas = options(Some(QuorumSize::Level(Level::All)));
        let now_ms = self.ownership.replica.clock.expiry_check_ms();
        let merge = keyspace.id.merge_strategy();
        let name = &keyspace.name;
        let mut in_flight = FuturesUnordered::new();
        let mut bytes = 0;
        let mut restored = 0;
        for (key, record) in rows {
            // A reaped row is backed up as a plain tombstone, whatever the merge strategy.
            let is_valid = record.value.is_none() || is_valid_record(merge, &record);
            if Revision::from_version(record.version).is_some() || !is_valid {
                return Err(BackupJobError::IncompatibleRow { key, keyspace: name.clone() });
            }
            let record = backdate_record(record, merge, latest_ms);
            let is_deleted = is_deleted_or_expired(&record, now_ms);
            if is_deleted && is_full_part {
                continue;
            }
            if is_deleted {
                self.check_owners_are_up(keyspace, &key)?;
            }
            self.ownership.replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
            let row = Row { keyspace: keyspace.id, key, record };
            bytes += row.cost_bytes();
            // The earlier writes must run during the wait, or they would all start in one burst.
            loop {
                tokio::select! { biased;
                    () = self.rate.wait_until_ready() => break,
                    Some(result) = in_flight.next() => bytes -= result?,
                }
            }
            self.rate.charge(row.cost_bytes() as u64);
            while in_flight.len() >= MAX_ROWS_IN_FLIGHT || bytes > MAX_BYTES_IN_FLIGHT {
                let Some(result) = in_flight.next().await else { break };
                bytes -= result?;
            }
            let write = if is_deleted { &all_replicas } else { &default_level };
            // After a partial write, the owners that have this row may hide it. A retry must still
            // find the predecessor on the others.
            let read = if is_deleted { &read_all } else { &read };
            in_flight.push(self.restore_row(row, bases, write, read, latest_ms));
            restored += 1;
        }
        while let Some(result) = in_flight.next().await {
            result?;
        }
        Ok(restored)
    }

    /// Fails if an owner of `key` has been down for [`MAX_OWNER_DOWNTIME`]. Until then, a write to
    /// all owners is retried like any other.
    fn check_owners_are_up(&self, keyspace: &Keyspace, key: &Key) -> Result<(), BackupJobError> {
        let topology = self.ownership.topology.load();
        let Some(placement) = topology.placement(keyspace.id) else { return Ok(()) };
        let owners = placement.current_owners(placement.ring.partition_of(key));
        let is_down = |node: &NodeId| self.members.downtime_of(*node) >= Some(MAX_OWNER_DOWNTIME);
        let down = owners.iter().copied().filter(is_down);
        let names: Vec<String> = down.map(|node| topology.state.node_name(node)).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(BackupJobError::OwnersDown { keyspace: keyspace.name.clone(), nodes: names.join(", ") })
    }

    /// Returns the quorum with which to back up or restore a quorum keyspace, or `None` for the
    /// keyspace's default.
    fn quorum_size(&self, keyspace: &Keyspace, access: AccessKind) -> Option<QuorumSize> {
        let topology = self.ownership.topology.load();
        level_for_backups(topology.placement(keyspace.id)?, access).map(QuorumSize::Level)
    }

    /// Writes one row and returns its size once enough replicas have acknowledged it, and the system
    /// group has recorded the others. The row is not newer than the Unix millisecond `latest_ms`.
    async fn restore_row(
        &self,
        row: Row,
        bases: Option<BaseBounds>,
        options: &RequestOptions,
        read_options: &RequestOptions,
        latest_ms: u64,
    ) -> Result<usize, BackupJobError> {
        let bytes = row.cost_bytes();
        let needs = self.coordinator.replicas_needed_for_write(row.keyspace, &row.key, options);
        self.write_pacer.pace_background_write(row.keyspace, bytes as u64, needs).await;
        let env = &self.ownership.env;
        let skip_at = env.now() + SKIP_OWNER_AFTER;
        let is_awaited = |node| {
            !self.ownership.topology.load().state.backups().may_skip_owner(
                row.keyspace,
                node,
                latest_ms,
            )
        };
        let write =
            || self.coordinator.restore_row(row.clone(), bases, options, read_options, is_awaited);
        // The row is written again after owners were skipped, because a salvaged replica may have
        // removed it before then. The loop ends at the latest when all owners are skipped.
        loop {
            let missed = self.with_retries(write).await?;
            if missed.is_empty() {
                return Ok(bytes);
            } else if env.now() < skip_at {
                env.sleep_until(env.now() + SKIP_OWNER_AFTER / 2).await;
            } else {
                Box::pin(self.with_retries(|| self.skip_owners(row.keyspace, &missed, latest_ms)))
                    .await?;
            }
        }
    }

    /// Commits that `nodes` may miss restored rows up to the Unix millisecond `latest_ms`, and waits
    /// until this node has applied that.
    async fn skip_owners(
        &self,
        keyspace: KeyspaceId,
        nodes: &BTreeSet<NodeId>,
        latest_ms: u64,
    ) -> Result<(), RequestError> {
        let env = &self.ownership.env;
        let are_skipped = |topology: &Topology| {
            nodes
                .iter()
                .all(|node| topology.state.backups().may_skip_owner(keyspace, *node, latest_ms))
        };
        // All rows in flight miss the same owners, so one of them proposes and the others wait.
        let permit = self.skip_permit.try_acquire();
        if permit.is_ok() && !are_skipped(&self.ownership.topology.load()) {
            let skip = BackupCommand::SkipOwners { keyspace, nodes: nodes.clone(), latest_ms };
            self.groups.system.propose(SystemCommand::Backup(skip), REQUEST_TIMEOUT).await?;
        }
        tokio::select! { biased;
            () = self.ownership.topology.wait_until(are_skipped) => Ok(()),
            () = env.sleep_until(env.now() + SKIP_OWNER_AFTER) => Err(RequestError::not_serving(
                "the system group has not recorded which nodes are missing the restore",
            )),
        }
    }

    /// Waits until this node's load, its rate limit and the storage engines of the replicas allow a
    /// restore to write `bytes` to a shard.
    pub(super) async fn wait_for_shard_capacity(&self, group: GroupId, bytes: usize) {
        self.ownership.replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
        self.rate.wait_until_ready().await;
        self.rate.charge(bytes as u64);
        let needs = Vec::from(self.groups.client.replicas_needed_for_write(group));
        self.write_pacer.pace_background_write(group.keyspace, bytes as u64, needs).await;
    }

    /// Restores rows into a strong keyspace using transactions. Shards are restored
    /// concurrently. Within a shard, rows are written in order. Skips the headers of collections,
    /// and returns the number of other rows.
    async fn restore_strong_rows(
        &self,
        rows: Vec<(Key, RowData)>,
        keyspace: &Keyspace,
        run: u64,
    ) -> Result<u64, BackupJobError> {
        let partitioning = self.ownership.topology.load().state.partitioning_of(keyspace);
        let mut operations = BTreeMap::<PartitionId, Vec<_>>::new();
        let mut restored = 0;
        for (key, record) in rows {
            let stored = decode_stored_value(&key, &record)?;
            if stored.kind == ValueKind::Collection {
                continue;
            }
            if stored.kind == ValueKind::InlineSet {
                return Err(BackupJobError::IncompatibleRow {
                    key,
                    keyspace: keyspace.name.clone(),
                });
            }
            restored += 1;
            let steps = operations.entry(partitioning.partition_for_key(&key)).or_default();
            let actions = stored.into_recreating_actions().into_iter();
            steps.push(actions.map(|action| (key.clone(), action)).collect());
        }
        // Override the configured value size limit. It may have been lowered since the backup was
        // taken, and larger values in the backup must still be restored.
        let limits =
            Limits { max_value_bytes: MAX_TRANSACTION_BYTES, ..self.config.limits.clone() };
        let strong = self.strong_coordinator(keyspace, &limits);
        let write = |(partition, rows)| self.write_in_transactions(&strong, partition, rows, run);
        try_join_all(operations.into_iter().map(write)).await?;
        Ok(restored)
    }

    fn strong_coordinator<'a>(
        &'a self,
        keyspace: &'a Keyspace,
        limits: &'a Limits,
    ) -> StrongKeyspaceCoordinator<'a> {
        StrongKeyspaceCoordinator {
            client: &self.groups.client,
            clock: &self.ownership.replica.clock,
            limits,
            timeout: self.ownership.replica.live.request_timeout.get(),
            keyspace,
            user: UserId::ANONYMOUS,
            applies_default_ttl: false,
        }
    }

    /// Returns a revision of the partition that is lower than that of every client write after the
    /// restore attempt `run`. Fails if that attempt is over.
    ///
    /// The order of the two steps matters. The attempt is confirmed to be in progress after the
    /// revision was committed, and clients can write only after the attempt has ended. A transaction
    /// that requires its keys to be unmodified since the revision therefore cannot overwrite a
    /// client's write, however long it is delayed.
    pub(super) async fn acquire_restore_fence(
        &self,
        keyspace: &Keyspace,
        partition: PartitionId,
        run: u64,
    ) -> Result<Revision, BackupJobError> {
        let strong = self.strong_coordinator(keyspace, &self.config.limits);
        let options = request_options_for_keyspace(strong.keyspace, Guarantee::Default);
        let fence = self.with_retries(|| strong.current_revision(partition, &options)).await?;
        plant!(RestoreUnfenced, return Ok(fence));
        self.confirm_restore_attempt(&[keyspace.id], run).await?;
        Ok(fence)
    }

    /// Fails unless the system group confirms that `run` is still restoring the keyspaces in `into`.
    pub(crate) async fn confirm_restore_attempt(
        &self,
        into: &[KeyspaceId],
        run: u64,
    ) -> Result<(), BackupJobError> {
        let read_state = || async {
            let state = self.groups.system.read_committed_state().await;
            state.ok_or_else(|| RequestError::not_serving("the system group did not respond"))
        };
        let state = self.with_retries(read_state).await?;
        match into.iter().all(|id| state.backups().is_current_restore_attempt(*id, run)) {
            true => Ok(()),
            false => Err(BackupJobError::Superseded),
        }
    }

    /// Writes restored rows in a series of transactions. Each element of `rows` holds one
    /// step of recreating a row. The operations of one step always go into the same
    /// transaction. Otherwise a failure could leave a value written without its expiry time, and
    /// the value would never expire.
    async fn write_in_transactions(
        &self,
        strong: &StrongKeyspaceCoordinator<'_>,
        partition: PartitionId,
        rows: Vec<Vec<(Key, Action)>>,
        run: u64,
    ) -> Result<(), BackupJobError> {
        let mut fence = self.acquire_restore_fence(strong.keyspace, partition, run).await?;
        // Use a client session with sequence numbers. It ensures that a retried transaction is
        // applied only once, and never after a later transaction.
        let new_session = |started_ms| SessionTag {
            client: ClientId(self.ownership.env.random()),
            started_ms,
            sequence: 1,
            acknowledged: 0,
            request: None,
        };
        let mut session = new_session(strong.clock.corrected_wall_ms());
        let mut remaining = rows.as_slice();
        let mut max_rows = TRANSACTION_ROWS;
        'batches: while !remaining.is_empty() {
            let mut bytes = 0;
            let fits = |operations: &&Vec<(Key, Action)>| {
                let is_first = bytes == 0;
                let operation_bytes = |(key, action): &(Key, Action)| {
                    let overhead_bytes = action.set_element_count() * ROW_OVERHEAD_BYTES;
                    key.0.len() + action.value_bytes() + overhead_bytes
                };
                bytes += operations.iter().map(operation_bytes).sum::<usize>();
                is_first || bytes <= TRANSACTION_BYTES
            };
            let count = remaining.iter().take(max_rows).take_while(fits).count();
            let batch: Vec<(Key, Action)> = remaining[..count].concat();
            self.wait_for_shard_capacity(GroupId::new(strong.keyspace.id, partition), bytes).await;
            for attempt in 1.. {
                let request = fenced_transaction(strong.keyspace, &batch, fence, session);
                let result = self.with_retries(|| strong.serve(request.clone())).await;
                session.acknowledged = session.sequence;
                session.sequence += 1;
                match result {
                    Ok(_) => break,
                    Err(BackupJobError::Request(RequestError::ConditionFailed { .. }))
                        if attempt < MAX_FENCE_ATTEMPTS =>
                    {
                        fence = self.acquire_restore_fence(strong.keyspace, partition, run).await?;
                    }
                    // The rows replace or delete large values, such as those of a base backup.
                    Err(BackupJobError::Request(RequestError::TransactionReadLimit { .. }))
                        if count > 1 =>
                    {
                        max_rows = count / 2;
                        continue 'batches;
                    }
                    // Sending the transaction again in a new session is safe. If an earlier attempt
                    // was applied, it modified the keys after the fence, so the condition fails.
                    Err(BackupJobError::Request(RequestError::Session(
                        SessionError::Unknown { usable_start_ms, .. }
                        | SessionError::StartInFuture { usable_start_ms, .. },
                    ))) if attempt < MAX_FENCE_ATTEMPTS => session = new_session(usable_start_ms),
                    Err(error) => return Err(error),
                }
            }
            remaining = &remaining[count..];
        }
        Ok(())
    }
}

/// Decodes a backed-up row of a strong keyspace.
pub(super) fn decode_stored_value(
    key: &Key,
    record: &RowData,
) -> Result<StoredValue, BackupJobError> {
    StoredValue::from_record(record).map_err(|error| BackupJobError::UndecodableRecord {
        key: key.clone(),
        cause: error.into(),
    })
}

/// Returns a transaction that applies `operations` only if none of their keys has been modified
/// after the revision `fence`.
fn fenced_transaction(
    keyspace: &Keyspace,
    operations: &[(Key, Action)],
    fence: Revision,
    session: SessionTag,
) -> Request {
    let keys: BTreeSet<&Key> = operations.iter().map(|(key, _)| key).collect();
    plant!(RestoreUnfenced, let keys = BTreeSet::new());
    let check = |key: &Key| (key.clone(), Action::Check(Precondition::UnmodifiedSince(fence)));
    let transaction = keys.into_iter().map(check).chain(operations.iter().cloned()).collect();
    let guarantee = Guarantee::for_strong_write(None, Some(session));
    Request {
        key: operations[0].0.clone(),
        operation: Operation::Transact(transaction),
        options: request_options_for_keyspace(keyspace, guarantee),
    }
}

/// Writes the rows of one partition to the backup destination, split into chunk files.
struct PartitionBackupWriter<'b> {
    backups: &'b BackupWorker,
    repository: BackupRepository,
    backup: String,
    /// Makes the file names unique to this attempt to back up the partition.
    attempt: u64,
    /// Whether a shard keeps tracking changes after the copy, so that it can be extended.
    keep_open: bool,
    /// The buffered rows of each table.
    chunks: BTreeMap<Table, ChunkWriter>,
    /// The stored chunks of the current bundle, which is not in `part` yet.
    bundled: Vec<BackupChunk>,
    /// The reap floor to record for the buffered rows.
    reap_floor: Option<Timestamp>,
    part: BackupPart,
}

impl PartitionBackupWriter<'_> {
    async fn add_row(
        &mut self,
        table: Table,
        key: &Key,
        record: &RowData,
    ) -> Result<(), BackupJobError> {
        let has_elements = table == Table::Elements;
        // Markers are not backed up, because a restore takes only the elements of live collections.
        if has_elements && CollectionId::of_element_key(key).is_none() {
            return Ok(());
        }
        let chunk = self.chunks.entry(table).or_insert_with(|| ChunkWriter::new(has_elements));
        chunk.add_row(key, record);
        // Each chunk file is compressed, hashed and synced in one blocking job, which can delay
        // client requests. Scale the file size by the factor that currently throttles background
        // work, so that a busy node writes smaller files.
        let throttled_bytes = self.backups.rate.scale_batch_size(TARGET_CHUNK_BYTES);
        if chunk.is_full(throttled_bytes.min(max_chunk_bytes(self.backups.config.memory))) {
            self.flush_chunk(table).await?;
        }
        Ok(())
    }

    /// Adds a row of a quorum keyspace, and keeps track of the latest update of a record.
    async fn add_quorum_row(
        &mut self,
        merge: MergeStrategy,
        key: &Key,
        record: &RowData,
    ) -> Result<(), BackupJobError> {
        if merge == MergeStrategy::Record {
            self.part.latest_update = self.part.latest_update.max(Some(record.latest_timestamp()));
        }
        self.add_row(Table::Keys, key, record).await
    }

    /// Sets the reap floor of the following rows. A chunk has one floor, so a change ends it.
    async fn set_reap_floor(&mut self, floor: Option<Timestamp>) -> Result<(), BackupJobError> {
        if floor != self.reap_floor {
            self.flush_chunk(Table::Keys).await?;
            self.reap_floor = floor;
        }
        Ok(())
    }

    /// Writes the buffered rows of a table, if any, to the backup destination as one chunk file.
    async fn flush_chunk(&mut self, table: Table) -> Result<(), BackupJobError> {
        let Some(writer) = self.chunks.remove(&table) else { return Ok(()) };
        let mut file = self.part.next_file_name(self.attempt);
        if self.part.needs_bundle() {
            file = format!("{file}/{}", self.bundled.len());
        }
        let repository = self.repository.clone();
        let backup = self.backup.clone();
        let env = Arc::clone(&self.backups.ownership.env);
        let store = move || {
            let (chunk, bytes) = writer.finish(&backup, file, &repository.keys, || env.random());
            repository.store.put(&object_name(&backup, &chunk.file), &bytes).map(|()| chunk)
        };
        let mut chunk = run_blocking(&*self.backups.ownership.env, store).await?;
        chunk.reap_floor = self.reap_floor;
        self.part.rows += chunk.rows;
        if self.part.needs_bundle() {
            self.bundled.push(chunk);
        } else {
            self.part.chunks.push(chunk);
        }
        if self.bundled.len() == MAX_BUNDLED_CHUNKS {
            self.finish_bundle().await?;
        }
        Ok(())
    }

    /// Writes the index of the current bundle, if there is one, and adds the bundle to the part.
    async fn finish_bundle(&mut self) -> Result<(), BackupJobError> {
        if self.bundled.is_empty() {
            return Ok(());
        }
        let file = self.part.next_file_name(self.attempt);
        let chunks = self.bundled.clone();
        let repository = self.repository.clone();
        let backup = self.backup.clone();
        let env = Arc::clone(&self.backups.ownership.env);
        let store = move || repository.store_bundle_index(&backup, file, &chunks, || env.random());
        let bundle = run_blocking(&*self.backups.ownership.env, store).await?;
        self.part.chunks.push(bundle);
        self.bundled.clear();
        Ok(())
    }
}

/// Returns the size at which a node with the memory limit `memory` ends a chunk.
fn max_chunk_bytes(memory: Option<u64>) -> u32 {
    let share = memory.unwrap_or(u64::MAX) / CHUNK_MEMORY_DIVISOR;
    share.min(u64::from(TARGET_CHUNK_BYTES)) as u32
}

/// Returns the tombstone for a key that has no row, and whose latest journal entry is at
/// `timestamp`. Returns `None` if nothing has been reaped yet.
///
/// An entry can outlive its row, for example after a torn commit, and that write may still arrive
/// from another owner. The tombstone is therefore never above `floor`, which covers every reaped row
/// and no write that is still to arrive. A restore can add rows below the floor, but it changes the
/// [`HistoryId`], so no part builds on this one afterward.
fn reaped_row(timestamp: Timestamp, floor: Timestamp) -> Option<RowData> {
    let version = Version { timestamp: timestamp.min(floor), incarnation: Incarnation(u64::MAX) };
    (floor > Timestamp::default()).then(|| RowData::new(version, None))
}

/// Moves the timestamps of a valid record that are after the Unix millisecond `latest_ms` back into
/// that millisecond.
///
/// Replicas would store a row from the future, but their clocks would start above its timestamp
/// after a restart. A wrong clock, or a forged backup, would thus affect the cluster permanently.
fn backdate_record(mut record: RowData, merge: MergeStrategy, latest_ms: u64) -> RowData {
    if record.latest_timestamp().wall_ms() <= latest_ms {
        return record;
    }
    if merge.is_crdt() && record.value.is_some() {
        let row = CrdtRow::from_record(&record).ok();
        let backdated = row.and_then(|row| row.with_clamped_timestamps(latest_ms).to_record());
        return backdated.expect("invariant: a valid CRDT record decodes and contains a write");
    }
    // Use the last timestamp of the millisecond, which no row that keeps its timestamp exceeds.
    let latest = Timestamp(Timestamp::from_wall_ms(latest_ms + 1).0 - 1);
    record.version.timestamp = record.version.timestamp.min(latest);
    record.expiry_version = record.expiry_version.min(latest);
    record
}

/// Returns whether a record is a tombstone or has expired.
fn is_deleted_or_expired(record: &RowData, now_ms: u64) -> bool {
    record.value.is_none() || record.is_expired(now_ms)
}

fn request_options_for_keyspace(keyspace: &Keyspace, guarantee: Guarantee) -> RequestOptions {
    let keyspace = Some(Arc::from(keyspace.name.as_str()));
    let timeout = Some(REQUEST_TIMEOUT);
    RequestOptions { keyspace, guarantee, timeout, ..RequestOptions::default() }
}

#[cfg(test)]
mod tests;
