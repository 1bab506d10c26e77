//! Consistent copies of a Raft group's rows. There are two kinds. A snapshot is for a replica that
//! is too far behind to catch up from the log. A keyspace copy is for a local task, such as a
//! backup.
//!
//! The shard is read page by page, and commands continue to be applied during the read. The rows
//! that these commands change are tracked, and are sent too. The receiver keeps the highest revision
//! of each row, and a key that is deleted during the transfer is sent as a tombstone.
//! [`SnapshotSource`] decides which rows a snapshot sends next, and when it is complete.
//!
//! Several chunks are in flight at a time. After a loss or a broken connection, the sender resumes
//! with the first unacknowledged one (go-back-N).
//!
//! For a keyspace copy, the local task itself reads the pages from the store, so that the Raft
//! driver does not have to. If the local task sees a row twice, it keeps the later version.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use coterie_core::message::{ChunkRoute, SnapshotChunk};
use coterie_core::raft::window::SendWindow;
use coterie_core::types::{GroupId, Key, KeyspaceId, LogIndex, NodeId, Revision, Row, Term};
use coterie_storage::store::Store;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::raft::group::GroupReplica;
use crate::raft::snapshot_source::{ChunkContents, SnapshotFetch, SnapshotSource, changed_row};
use crate::raft::timers::duration_to_ticks;
use crate::replica::group_rows::GroupError;

/// How long a snapshot can be resumed after the receiver's last reply.
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// How long the sender waits after the receiver has reported that it is overloaded.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(200);

/// Maximum number of changed rows in the final batch of a keyspace copy. As long as more than this
/// many changed rows remain, they are returned in non-final batches.
const MAX_FINAL_ROWS: usize = 512;

/// Maximum bytes of changed rows that the driver returns per request during a keyspace copy, such
/// as for a backup. Most of these rows are still in memory, so they are cheap to read.
const MAX_CHANGED_ROWS_BYTES: usize = 4 << 20;

/// One attempt to send a snapshot to one replica.
pub(crate) struct OutgoingSnapshot {
    pub(crate) node: NodeId,
    pub(crate) transfer: u64,
    route: ChunkRoute,
    pub(crate) source: SnapshotSource,
    next_number: u32,
    /// The chunks that the receiver has not acknowledged, in order.
    unacknowledged: VecDeque<SentChunk>,
    /// How many of those are in flight. The others have to be sent again.
    in_flight: usize,
    window: SendWindow,
    /// The tick at which the chunks in flight are considered lost.
    loss_tick: u64,
    /// No chunk is sent before this tick.
    paused_until: u64,
    /// The tick since which the sender has been waiting for a reply of any kind.
    silent_since: u64,
    /// Whether the latest reply asked for a chunk that had been acknowledged before.
    has_receiver_regressed: bool,
}

struct SentChunk {
    chunk: SnapshotChunk,
    bytes: usize,
    first_sent_tick: u64,
}

/// The next step of a snapshot transfer.
pub(crate) enum SnapshotStep {
    Chunk(SnapshotChunk),
    /// Read rows from the store in the background.
    Fetch(SnapshotFetch),
    /// Cancel the transfer, because it cannot be resumed or cannot keep up with the writes.
    GiveUp,
}

impl OutgoingSnapshot {
    pub(crate) fn new(
        node: NodeId,
        transfer: u64,
        route: ChunkRoute,
        source: SnapshotSource,
    ) -> OutgoingSnapshot {
        OutgoingSnapshot {
            node,
            transfer,
            route,
            source,
            next_number: 0,
            unacknowledged: VecDeque::new(),
            in_flight: 0,
            window: SendWindow::default(),
            loss_tick: 0,
            paused_until: 0,
            silent_since: 0,
            has_receiver_regressed: false,
        }
    }

    /// Returns whether the receiver has acknowledged a chunk.
    pub(crate) fn has_progressed(&self) -> bool {
        self.next_number as usize > self.unacknowledged.len()
    }

    /// Returns the next step, if any. Call this until it returns `None`.
    pub(crate) fn next_step(&mut self, group: &GroupReplica, now: u64) -> Option<SnapshotStep> {
        if self.source.has_too_many_changes() {
            return Some(SnapshotStep::GiveUp);
        }
        if self.in_flight > 0 && now >= self.loss_tick {
            let is_gone = now >= self.silent_since + duration_to_ticks(MAX_SILENCE);
            if is_gone || self.has_receiver_regressed {
                return Some(SnapshotStep::GiveUp);
            }
            self.rewind();
        }
        if let Some(fetch) = self.source.advance(group) {
            return Some(SnapshotStep::Fetch(fetch));
        }
        if now < self.paused_until || self.in_flight >= self.window.size() {
            return None;
        }
        if self.in_flight == self.unacknowledged.len() {
            self.add_chunk(group, now);
        }
        let next = self.unacknowledged.get(self.in_flight)?;
        if self.in_flight == 0 {
            self.loss_tick = now + self.window.timeout_ticks();
        }
        self.in_flight += 1;
        Some(SnapshotStep::Chunk(next.chunk.clone()))
    }

    /// Handles the receiver's acknowledgment of the chunks before the number `next`. If that
    /// includes the final chunk, returns the last log index that the snapshot covers.
    pub(crate) fn on_ack(&mut self, next: u32, now: u64) -> Option<LogIndex> {
        let waited = now.saturating_sub(self.silent_since);
        self.silent_since = now;
        // A reply that requests an acknowledged chunk may just be delayed, so the transfer is not
        // canceled before the next timeout.
        self.has_receiver_regressed =
            self.unacknowledged.front().is_some_and(|sent| next < sent.chunk.number);
        while self.unacknowledged.front().is_some_and(|sent| sent.chunk.number < next) {
            let sent = self.unacknowledged.pop_front()?;
            self.in_flight = self.in_flight.saturating_sub(1);
            self.window.on_acknowledged(now.saturating_sub(sent.first_sent_tick));
            self.source.chunk_size.on_acknowledged(sent.bytes, waited);
            self.loss_tick = now + self.window.timeout_ticks();
            if let Some(start) = sent.chunk.start {
                return Some(start.position.index);
            }
        }
        None
    }

    /// Handles the receiver's report that it has discarded a chunk because it is overloaded. The
    /// transfer continues for as long as such reports arrive.
    pub(crate) fn on_overloaded(&mut self, now: u64) {
        self.paused_until = now + duration_to_ticks(OVERLOAD_BACKOFF);
        self.silent_since = self.paused_until;
        self.rewind();
    }

    /// Makes the transfer continue with the first unacknowledged chunk.
    fn rewind(&mut self) {
        self.in_flight = 0;
        self.window.on_loss();
    }

    /// Builds the next chunk, if its rows are available and the memory limit allows it.
    fn add_chunk(&mut self, group: &GroupReplica, now: u64) {
        let buffered: usize = self.unacknowledged.iter().map(|sent| sent.bytes).sum();
        if buffered > self.source.limits.max_held_bytes / 2 {
            return;
        }
        let Some(ChunkContents { rows, start }) = self.source.next_contents() else { return };
        if self.unacknowledged.is_empty() {
            self.silent_since = now;
        }
        let bytes = rows.iter().map(Row::cost_bytes).sum();
        let log_start = group.raft.log().start_position().index;
        let chunk =
            SnapshotChunk::new(self.route, self.transfer, self.next_number, log_start, rows, start);
        self.next_number += 1;
        self.unacknowledged.push_back(SentChunk { chunk, bytes, first_sent_tick: now });
    }
}

/// A batch of rows, including tombstones, that must be copied again because they changed during a
/// keyspace copy.
#[derive(Debug)]
pub(crate) struct ChangedRows {
    pub(crate) rows: Vec<Row>,
    /// The revision as of which the whole copy is consistent. Set only on the final batch.
    pub(crate) through: Option<Revision>,
    /// The group's current tombstone watermark.
    pub(crate) watermark: Revision,
}

/// Removes a batch of keys from `changed` and returns their current rows.
fn take_changed_rows(
    changed: &mut BTreeSet<(KeyspaceId, Key)>,
    group: &GroupReplica,
    store: &Store,
) -> Result<ChangedRows, GroupError> {
    let applied = group.machine.applied_state();
    let fits_final_chunk = changed.len() <= MAX_FINAL_ROWS;
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < MAX_CHANGED_ROWS_BYTES
        && let Some((keyspace, key)) = changed.pop_first()
    {
        let record = group.row_view(store).read_record(keyspace, &key)?;
        let Some(row) = changed_row(applied, keyspace, key, record) else { continue };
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
        let changes = take_changed_rows(&mut self.changed, group, store)?;
        self.was_complete = changes.through.is_some();
        Ok(changes)
    }
}
