//! Consistent copies of a Raft group's rows. There are two kinds. A snapshot is for a replica that
//! is too far behind to catch up from the log. A keyspace copy is for a local task, such as a
//! backup.
//!
//! The shard is read page by page, and commands continue to be applied during the read. The
//! keys that these commands change are tracked, and their rows are sent again after the last page.
//! No command is applied while the final chunk is being built, and that chunk names the last
//! applied entry. All chunks together are therefore exactly the state at that entry.
//!
//! The order of the chunks does not matter, because the receiver keeps the highest revision of each
//! row, and a key that is deleted during the transfer is sent as a tombstone.
//!
//! For a keyspace copy, the local task itself reads the pages from the store, so that the Raft
//! driver does not have to. If the local task sees a row twice, it keeps the later version.

use std::collections::{BTreeSet, VecDeque};

use coterie_core::message::{ChunkRoute, ScanPage, SnapshotChunk};
use coterie_core::plant;
use coterie_core::types::{
    GroupId, Key, KeyspaceId, LogIndex, NodeId, Record, ReplicaId, Revision, Row, Term,
};
use coterie_storage::store::Store;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::raft::group::{GroupReplica, log_start_of};
use crate::raft::incoming::RESEND_TICKS;
use crate::replica::group_rows::GroupError;

/// Maximum number of changed rows in the final chunk of a snapshot or keyspace copy. As long as
/// more than this many changed rows remain, they are sent in non-final chunks.
const MAX_FINAL_ROWS: usize = 512;

/// Maximum bytes of changed rows that the driver returns per request during a keyspace copy, such
/// as for a backup. Most of these rows are still in memory, so they are cheap to read.
const MAX_CHANGED_ROWS_BYTES: usize = 4 << 20;

/// One attempt to send a snapshot to one replica.
pub(crate) struct OutgoingSnapshot {
    pub(crate) to: ReplicaId,
    pub(crate) node: NodeId,
    pub(crate) transfer: u64,
    /// The keyspaces that remain to be read.
    pub(crate) keyspaces: VecDeque<KeyspaceId>,
    /// Target size of a chunk.
    pub(crate) chunk_bytes: usize,
    /// The last key read from the current keyspace. The next page starts after this key.
    pub(crate) after: Option<Key>,
    /// Whether the next page is being fetched from the store in the background.
    pub(crate) page_in_flight: bool,
    /// The next page of rows, if it has already been fetched from the store. Rows that changed
    /// during the fetch are in `changed` and are sent again later.
    pub(crate) page: Option<ScanPage>,
    /// The keys that have changed since the first page was read.
    pub(crate) changed: BTreeSet<(KeyspaceId, Key)>,
    /// The unacknowledged chunk, and the tick at which it was last sent.
    pub(crate) sent: Option<(SnapshotChunk, u64)>,
    pub(crate) next_number: u32,
}

/// The next step of a snapshot transfer.
pub(crate) enum SnapshotStep {
    Chunk(SnapshotChunk),
    /// Fetch a page of the keyspace, starting after the given key.
    FetchPage(KeyspaceId, Option<Key>),
}

impl OutgoingSnapshot {
    /// Returns the next step, if any: resend an unacknowledged chunk, fetch the next page if
    /// reading it could block, or send the next chunk.
    pub(crate) fn next_step(
        &mut self,
        group: &GroupReplica,
        store: &Store,
        now: u64,
    ) -> Result<Option<SnapshotStep>, GroupError> {
        if let Some((sent, sent_at)) = &mut self.sent {
            if now < *sent_at + RESEND_TICKS {
                return Ok(None);
            }
            *sent_at = now;
            return Ok(Some(SnapshotStep::Chunk(sent.clone())));
        }
        if self.page_in_flight {
            return Ok(None);
        }
        if let (Some(&keyspace), None) = (self.keyspaces.front(), &self.page)
            && store.is_dirty()
        {
            self.page_in_flight = true;
            return Ok(Some(SnapshotStep::FetchPage(keyspace, self.after.clone())));
        }
        let chunk = self.next_chunk(group, store)?;
        self.next_number += 1;
        self.sent = Some((chunk.clone(), now));
        Ok(Some(SnapshotStep::Chunk(chunk)))
    }

    /// Handles the receiver's acknowledgment, in which `next` is the number of the chunk that it
    /// expects next. If the final chunk was acknowledged, returns the last log index that the
    /// snapshot covers.
    pub(crate) fn on_ack(&mut self, next: u32) -> Option<LogIndex> {
        let (acknowledged, _) = self.sent.take_if(|(sent, _)| sent.number < next)?;
        acknowledged.start.map(|start| start.position.index)
    }

    /// Builds the next snapshot chunk. While keyspaces remain to be read, the chunk is a page of
    /// one of them. After that, it contains rows that changed during the transfer.
    fn next_chunk(
        &mut self,
        group: &GroupReplica,
        store: &Store,
    ) -> Result<SnapshotChunk, GroupError> {
        let (rows, start) = match self.keyspaces.front().copied() {
            Some(keyspace) => (self.read_page(group, store, keyspace)?, None),
            None => {
                let ChangedRows { mut rows, through, .. } =
                    take_changed_rows(&mut self.changed, group, store, self.chunk_bytes)?;
                if through.is_some() {
                    rows.extend(group.machine.metadata_rows());
                }
                (rows, through.map(|_| log_start_of(group.machine.applied_state())))
            }
        };
        let route = ChunkRoute { group: group.id, from: group.replica, to: self.to };
        let log_start = group.raft.log().start_position().index;
        Ok(SnapshotChunk::new(route, self.transfer, self.next_number, log_start, rows, start))
    }

    fn read_page(
        &mut self,
        group: &GroupReplica,
        store: &Store,
        keyspace: KeyspaceId,
    ) -> Result<Vec<Row>, GroupError> {
        let page = match self.page.take() {
            Some(page) => page,
            None => {
                store.scan(group.id.location_of(keyspace), self.after.as_ref(), self.chunk_bytes)?
            }
        };
        if keyspace == KeyspaceId::FEED {
            // Feed rows never change, so those in the page need not be sent again. A corrupt one is
            // omitted, which leaves a gap that readers detect.
            for (key, _) in &page.rows {
                self.changed.remove(&(keyspace, key.clone()));
            }
        } else if let Some(key) = page.first_corrupt_key_without_row().cloned() {
            return Err(GroupError::Corrupt { keyspace, key });
        }
        self.after = page.rows.last().map(|(key, _)| key.clone());
        if page.done {
            self.keyspaces.pop_front();
            self.after = None;
        }
        let row = |(key, record)| Row { keyspace, key, record };
        Ok(page.rows.into_iter().map(row).collect())
    }
}

/// A batch of rows, including tombstones, that must be copied again because they changed during a
/// snapshot transfer or keyspace copy.
#[derive(Debug)]
pub(crate) struct ChangedRows {
    pub(crate) rows: Vec<Row>,
    /// The revision as of which the whole copy is consistent. Set only on the final batch.
    pub(crate) through: Option<Revision>,
    /// The group's current tombstone watermark.
    pub(crate) watermark: Revision,
}

/// Removes a batch of keys from `changed` and returns their current rows. `chunk_bytes` limits the
/// size of the batch.
fn take_changed_rows(
    changed: &mut BTreeSet<(KeyspaceId, Key)>,
    group: &GroupReplica,
    store: &Store,
    chunk_bytes: usize,
) -> Result<ChangedRows, GroupError> {
    let applied = group.machine.applied_state();
    let fits_final_chunk = changed.len() <= MAX_FINAL_ROWS;
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < chunk_bytes
        && let Some((keyspace, key)) = changed.pop_first()
    {
        let record = group.row_view(store).read_record(keyspace, &key)?;
        if record.is_none() && keyspace == KeyspaceId::FEED {
            // The row has already exceeded the feed's retention.
            continue;
        }
        plant!(RemovedTombstoneNotSent if record.is_none(), continue);
        // A changed key has no row if it was deleted and its tombstone has been removed already.
        // Its earlier value may have been sent, so send an equivalent tombstone.
        let watermark = applied.tombstone_watermark(keyspace);
        let record = record.unwrap_or_else(|| Record::new(watermark.into(), None));
        let row = Row { keyspace, key, record };
        bytes += row.cost_bytes();
        rows.push(row);
    }
    let is_final = fits_final_chunk && changed.is_empty();
    let through = is_final.then_some(applied.revision);
    Ok(ChangedRows { rows, through, watermark: applied.tombstones.watermark })
}

/// A handle to a keyspace copy from a Raft group. A local task, such as a backup, holds the handle
/// for the duration of the copy. When the handle is dropped, the driver stops tracking changed rows
/// for the copy.
#[derive(Debug)]
pub(crate) struct KeyspaceCopyHandle {
    pub(super) group: GroupId,
    pub(super) id: u64,
    /// The group's tombstone watermark when the copy started.
    pub(crate) watermark: Revision,
    leadership: oneshot::Receiver<()>,
}

impl KeyspaceCopyHandle {
    /// Returns whether this node has led the group without interruption since the copy started, as
    /// of the driver's last check.
    pub(crate) fn is_still_leader(&mut self) -> bool {
        self.leadership.try_recv() != Err(TryRecvError::Closed)
    }
}

/// The number of changed keys at which a complete copy is no longer kept open. The task that
/// continues the copy must then scan the shard again.
const MAX_OPEN_COPY_KEYS: usize = 100_000;

/// The driver's side of a keyspace copy, which tracks the changed keys and element rows.
pub(super) struct KeyspaceCopyTracker {
    pub(super) group: GroupId,
    keyspace: KeyspaceId,
    /// The Raft term in which the copy started, with this node as the leader. The copy is invalid
    /// once the term changes, because the replica may since have installed a snapshot, and rows
    /// that a snapshot changes are not recorded in `changed`.
    term: Term,
    changed: BTreeSet<(KeyspaceId, Key)>,
    /// Whether the task has taken all changes. It may then leave the copy open for a long time.
    was_complete: bool,
    /// A channel that stays open for as long as the copying task holds its [`KeyspaceCopyHandle`].
    task: oneshot::Sender<()>,
}

impl KeyspaceCopyTracker {
    pub(super) fn start(
        id: u64,
        group: &GroupReplica,
        keyspace: KeyspaceId,
    ) -> (KeyspaceCopyTracker, KeyspaceCopyHandle) {
        let (task, leadership) = oneshot::channel();
        // Some applied rows are not in the store yet, so a scan of the store would miss them. Treat
        // them as already changed.
        let mut changed = group.overlay.keys();
        changed.retain(|(row_keyspace, _)| [keyspace, KeyspaceId::ELEMENTS].contains(row_keyspace));
        let term = group.raft.term();
        let watermark = group.machine.applied_state().tombstones.watermark;
        let group = group.id;
        (
            KeyspaceCopyTracker { group, keyspace, term, changed, was_complete: false, task },
            KeyspaceCopyHandle { group, id, watermark, leadership },
        )
    }

    pub(super) fn record_changes(&mut self, group: GroupId, rows: &[Row]) {
        let copied = [self.keyspace, KeyspaceId::ELEMENTS];
        let rows = rows.iter().filter(|row| group == self.group && copied.contains(&row.keyspace));
        self.changed.extend(rows.map(|row| (row.keyspace, row.key.clone())));
    }

    /// Returns whether the copy is still valid and in use: the local task still holds its handle,
    /// and this node has led the group since the copy started.
    pub(super) fn is_active(&self, group: Option<&GroupReplica>) -> bool {
        let is_still_leader =
            |group: &GroupReplica| group.raft.is_leader() && group.raft.term() == self.term;
        let is_too_large = self.was_complete && self.changed.len() > MAX_OPEN_COPY_KEYS;
        !self.task.is_closed() && !is_too_large && group.is_some_and(is_still_leader)
    }

    pub(super) fn take_changes(
        &mut self,
        group: &GroupReplica,
        store: &Store,
    ) -> Result<ChangedRows, GroupError> {
        let changes = take_changed_rows(&mut self.changed, group, store, MAX_CHANGED_ROWS_BYTES)?;
        self.was_complete = changes.through.is_some();
        Ok(changes)
    }
}
