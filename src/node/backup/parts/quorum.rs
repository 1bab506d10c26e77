//! Copies a partition of a quorum keyspace.
//!
//! It is read one page at a time, each page from at least a read quorum. An incremental part reads
//! only the keys that the owners have journaled since its base. For each key, the backup therefore
//! contains the last write that was acknowledged before the backup started, or a newer write.
//!
//! The tombstone for a key with an entry but no row has the timestamp of the key's latest entry,
//! but at most the floor, because a crash can leave an entry without its row, and that write may
//! still arrive. If an owner fails during a full copy, the part continues with any read quorum and
//! records no positions, so the next one is a full copy too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::manifest::{BackupPart, FullCopyReason, JournalPositions};
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::collection::store::rows::Table;
use coterie_core::kv::{Guarantee, QuorumSize, RequestOptions};
use coterie_core::listing::{KeyRange, ListMode, ListRange};
use coterie_core::quorum::PrimaryReplica;
use coterie_core::quorum::listing::MergedPage;
use coterie_core::quorum::owners::{OwnerRole, ReplicaSet};
use coterie_core::types::{
    Incarnation, Key, KeyspacePartition, MergeStrategy, NodeId, RowData, Timestamp, Version,
    cost_bytes,
};
use futures_util::future::join_all;

use crate::backup::journal::JournalRange;
use crate::backup::parts::JournalEnds;
use crate::backup::parts::owners::OwnerSurvey;
use crate::backup::parts::writer::PartWriter;
use crate::backup::{BackupJobError, BackupWorker, REQUEST_TIMEOUT, RETRY_BACKOFF};
use crate::quorum::lists::PageQuery;
use crate::quorum::rule::{QuorumRule, level_for_backups};
use crate::topology::AccessKind;

/// Maximum number of rows in a page.
const PAGE_ROWS: u32 = 2000;

/// Maximum number of keys that an incremental backup requests at a time.
const PAGE_KEYS: usize = 128;

/// How often a page or a probe is requested from a fixed set of owners.
const MAX_PAGE_ATTEMPTS: usize = 2;

/// What an incremental part of a quorum keyspace must copy.
#[derive(Default)]
pub(super) struct Changes {
    /// The changed keys, each with the latest timestamp among its journal entries.
    pub(super) keys: BTreeMap<Key, Timestamp>,
    /// The owners whose journals were read, with their ends.
    pub(super) sources: JournalPositions,
    /// If the bases were also read from an owner that is not a source, their latest update of a
    /// record.
    pub(super) unreplicated_through: Option<Timestamp>,
}

impl Changes {
    /// Returns whether rows that are read under the reap floor `floor` can be restored on the bases.
    ///
    /// The sources have or have reaped every update that is at or below the floor, or that the bases
    /// read from them. Any other update can be concurrent with a delete or a TTL that they have
    /// reaped. A restore would then lack the offsets and the expiry that apply to that update.
    pub(super) fn can_extend_bases(&self, floor: Timestamp) -> bool {
        floor == Timestamp::default() || self.unreplicated_through <= Some(floor)
    }
}

/// The copy of one partition.
pub(super) struct QuorumCopy<'t> {
    pub(super) worker: &'t BackupWorker,
    pub(super) survey: &'t OwnerSurvey<'t>,
    pub(super) location: KeyspacePartition,
}

impl QuorumCopy<'_> {
    /// Copies the partition: only its changes since `base` if possible.
    pub(super) async fn run(
        &self,
        keyspace: &Keyspace,
        base: Option<&BackupPart>,
        ends: &JournalEnds,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        writer.part.through = Timestamp::from_wall_ms(ends.time_ms).0;
        let serving = self.serving_owners(&ends.positions).await;
        if let Some(base) = base {
            let age_ms = ends.time_ms.saturating_sub(Timestamp(base.through).wall_ms());
            let retention = self.worker.ownership.replica.live.backup_tombstone_retention.get();
            let changes = match Duration::from_millis(age_ms) < retention {
                true => self.find_changes(base, &serving).await,
                false => Err(FullCopyReason::BaseTooOld),
            };
            writer.part.full_copy_reason = match &changes {
                Ok(changes) => self.copy_changes(changes, writer).await?,
                Err(reason) => Some(*reason),
            };
            if let (Ok(changes), None) = (changes, writer.part.full_copy_reason) {
                // The position of an owner that was not read is still valid for the next backup.
                writer.part.journals = base.journals.clone();
                writer.part.journals.owners.extend(changes.sources.owners);
                writer.part.latest_update = writer.part.latest_update.max(base.latest_update);
                writer.part.since = Some(base.through);
                return writer.finish().await;
            }
            // Any rows that were already written do no harm, because a restore merges them.
            writer.set_reap_floor(None).await?;
        }
        self.copy_live_rows(keyspace, serving, writer).await?;
        writer.finish().await
    }

    /// Returns the positions of the owners that serve listings of the partition.
    ///
    /// This excludes owners that are down or incomplete, and those that know of a later move, whose
    /// journals may lack acknowledged writes. Probes again if the others are not a read quorum.
    async fn serving_owners(&self, ends: &JournalPositions) -> JournalPositions {
        let env = &self.worker.ownership.env;
        let mut serving = self.survey.probe_owners(self.location, ends).await;
        for _ in 1..MAX_PAGE_ATTEMPTS {
            if self.is_read_quorum(&serving) {
                break;
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
            serving.owners.extend(self.survey.probe_owners(self.location, ends).await.owners);
        }
        serving
    }

    /// Returns whether the owners in `sources` include a read quorum of the partition, which must
    /// not have moved since.
    fn is_read_quorum(&self, sources: &JournalPositions) -> bool {
        let (keyspace, partition) = self.location;
        let topology = self.worker.ownership.topology.load();
        let Some(placement) = topology.placement(keyspace) else { return false };
        let size = level_for_backups(placement, AccessKind::Read).map(QuorumSize::Level);
        let local_id = self.worker.ownership.local_id;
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
        base: &BackupPart,
        ends: &JournalPositions,
    ) -> Result<Changes, FullCopyReason> {
        let starts = &base.journals;
        if !starts.owners.is_empty() && starts.move_epoch != ends.move_epoch {
            return Err(FullCopyReason::Moved);
        }
        let (keyspace, partition) = self.location;
        let mut changes = Changes::default();
        changes.sources.move_epoch = ends.move_epoch;
        let mut reason = FullCopyReason::OwnersUnavailable;
        let mut reads = Vec::new();
        for (&node, &through) in &ends.owners {
            let Some(&after) = starts.owners.get(&node) else { continue };
            let range = JournalRange { keyspace, after, through };
            let keys = self.survey.changed_keys(node, range, partition);
            reads.push(async move { (node, through, keys.await) });
        }
        for (node, through, keys) in join_all(reads).await {
            match keys {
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
        if self.is_read_quorum(&changes.sources) { Ok(changes) } else { Err(reason) }
    }

    /// Copies the rows of the changed keys. Returns the reason if the partition must be copied in
    /// full instead, for example because a source has failed or the reap floor is unknown.
    pub(super) async fn copy_changes(
        &self,
        changes: &Changes,
        writer: &mut PartWriter<'_>,
    ) -> Result<Option<FullCopyReason>, BackupJobError> {
        let keys: Vec<&Key> = changes.keys.keys().collect();
        let mut remaining = keys.as_slice();
        let is_crdt = self.location.0.merge_strategy().is_crdt();
        let mut floor = self.worker.ownership.topology.load().reap_floor(self.location.1).at;
        while !remaining.is_empty() {
            let max_bytes = self.worker.wait_for_page_budget().await;
            let range = ListRange { max_rows: PAGE_ROWS, max_bytes, ..ListRange::default() };
            let batch = &remaining[..remaining.len().min(PAGE_KEYS)];
            let mode =
                ListMode::Keys(batch.iter().map(|&key| (self.location.1, key.clone())).collect());
            let Some(page) = self.read_from_all(&changes.sources, &range, mode).await else {
                return Ok(Some(FullCopyReason::OwnersUnavailable));
            };
            self.worker
                .rate
                .charge(page.rows.iter().map(|(key, row)| cost_bytes(key, row) as u64).sum());
            let last = page.complete_up_to.as_ref();
            let count = batch.partition_point(|&key| last.is_none_or(|last| key <= last));
            let mut rows: BTreeMap<Key, RowData> = page.rows.into_iter().collect();
            if is_crdt || batch[..count].iter().any(|&key| !rows.contains_key(key)) {
                // The floor must be the one at the time of the read. The sources may have reaped
                // rows above an earlier one, and a later one may cover a row that has just arrived.
                let Some(latest) = self.read_reap_floor().await else {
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
            let mut found = Vec::new();
            for &key in &batch[..count] {
                let record = rows.remove(key).or_else(|| reaped_row(changes.keys[key], floor));
                found.extend(record.map(|record| (key.clone(), record)));
            }
            self.write_rows(&found, writer).await?;
            remaining = &remaining[count..];
        }
        Ok(None)
    }

    /// Returns the committed reap floor, or `None` if the system group does not respond.
    pub(super) async fn read_reap_floor(&self) -> Option<Timestamp> {
        let env = &self.worker.ownership.env;
        let deadline = env.now() + REQUEST_TIMEOUT;
        while env.now() < deadline {
            if let Some(state) = self.worker.groups.system.read_committed_state().await {
                return Some(state.reap_state().partition_reap_floor(self.location.1).at);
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
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let partition = self.location.1;
        let now_ms = self.worker.ownership.replica.clock.expiry_check_ms();
        let options = self.read_options(keyspace);
        writer.part.journals = sources;
        let mut after = None;
        let mut done = false;
        while !done {
            let max_bytes = self.worker.wait_for_page_budget().await;
            let keys = KeyRange::above(after.as_ref());
            let range = ListRange { keys, max_rows: PAGE_ROWS, max_bytes, ..ListRange::default() };
            let read_from_any_quorum = || {
                let deadline = self.worker.ownership.env.now() + REQUEST_TIMEOUT;
                let query = PageQuery {
                    partitions: std::slice::from_ref(&partition),
                    range: range.clone(),
                    mode: ListMode::AllRows,
                };
                self.worker.coordinator.list(
                    &self.worker.lists,
                    keyspace.id,
                    query,
                    &options,
                    deadline,
                )
            };
            let sources = &writer.part.journals;
            let page = self.read_from_all(sources, &range, ListMode::AllRows).await;
            let MergedPage { mut rows, complete_up_to: last_key, .. } = match page {
                Some(page) => page,
                None => {
                    writer.part.journals = JournalPositions::default();
                    self.worker.with_retries(read_from_any_quorum).await?
                }
            };
            let bytes = rows.iter().map(|(key, record)| cost_bytes(key, record) as u64).sum();
            self.worker.rate.charge(bytes);
            rows.retain(|(_, record)| record.value.is_some() && !record.is_expired(now_ms));
            self.write_rows(&rows, writer).await?;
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
        sources: &JournalPositions,
        range: &ListRange,
        mode: ListMode,
    ) -> Option<MergedPage> {
        let env = &self.worker.ownership.env;
        let nodes: Vec<NodeId> = sources.owners.keys().copied().collect();
        for _ in 0..MAX_PAGE_ATTEMPTS {
            if !self.is_read_quorum(sources) {
                break;
            }
            let lists = &self.worker.lists;
            let read = lists.read_page_from(
                &nodes,
                self.location,
                range.clone(),
                mode.clone(),
                REQUEST_TIMEOUT,
            );
            if let Ok(page) = read.await {
                return Some(page);
            }
            self.survey.forget_probes();
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
        None
    }

    /// Returns the options with which any read quorum is listed.
    fn read_options(&self, keyspace: &Keyspace) -> RequestOptions {
        let topology = self.worker.ownership.topology.load();
        let placement = topology.placement(keyspace.id);
        let level = placement.and_then(|it| level_for_backups(it, AccessKind::Read));
        RequestOptions {
            keyspace: Some(Arc::from(keyspace.name.as_str())),
            guarantee: Guarantee::for_quorum(level.map(QuorumSize::Level), None),
            timeout: Some(REQUEST_TIMEOUT),
            ..RequestOptions::default()
        }
    }

    /// Adds rows to the part, and keeps track of the latest update of a record.
    async fn write_rows(
        &self,
        rows: &[(Key, RowData)],
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        if self.location.0.merge_strategy() == MergeStrategy::Record {
            let latest = rows.iter().map(|(_, record)| record.latest_timestamp()).max();
            writer.part.latest_update = writer.part.latest_update.max(latest);
        }
        writer.add_rows(Table::Keys, rows).await
    }
}

/// Returns the tombstone for a key that has no row, and whose latest journal entry is at
/// `timestamp`. Returns `None` if nothing has been reaped yet.
///
/// An entry can outlive its row, for example after a torn commit, and that write may still arrive
/// from another owner. The tombstone is therefore never above `floor`, which covers every reaped row
/// and no write that is still to arrive.
pub(super) fn reaped_row(timestamp: Timestamp, floor: Timestamp) -> Option<RowData> {
    let version = Version { timestamp: timestamp.min(floor), incarnation: Incarnation(u64::MAX) };
    (floor > Timestamp::default()).then(|| RowData::new(version, None))
}
