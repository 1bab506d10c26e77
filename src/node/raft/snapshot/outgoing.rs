//! Sends a snapshot to a replica that is too far behind to catch up from the log.
//!
//! The shard is read page by page, and commands continue to be applied during the read. The rows
//! that these commands change are tracked, and are sent too. The receiver keeps the highest
//! revision of each row, and a key that is deleted during the transfer is sent as a tombstone.
//! [`SnapshotSource`] decides which rows a snapshot sends next, and when it is complete.
//!
//! Several chunks are in flight at a time. After a loss or a broken connection, the sender resumes
//! with the first unacknowledged one (go-back-N).

use std::collections::VecDeque;
use std::time::Duration;

use coterie_core::message::{ChunkRoute, SnapshotChunk};
use coterie_core::raft::window::SendWindow;
use coterie_core::types::{LogIndex, NodeId, Row};
use coterie_net::budget::ByteReservation;

use crate::context::ticks::duration_to_ticks;
use crate::raft::group::GroupReplica;
use crate::raft::snapshot::source::{ChunkContents, SnapshotFetch, SnapshotSource};

/// How long a snapshot can be resumed after the receiver's last reply.
const MAX_SILENCE: Duration = Duration::from_secs(60);

/// How long the sender waits after the receiver has reported that it is overloaded.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(200);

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
    /// The size of the unacknowledged chunks, in the pool for copies.
    memory: ByteReservation,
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
        memory: ByteReservation,
    ) -> OutgoingSnapshot {
        OutgoingSnapshot {
            node,
            transfer,
            route,
            source,
            next_number: 0,
            unacknowledged: VecDeque::new(),
            in_flight: 0,
            memory,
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
            self.memory.release(sent.bytes);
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
        // One chunk is always allowed, so that other copies cannot stall a snapshot. Snapshots do not
        // queue for the pool, so they leave a quarter of it to the copies that do.
        let is_pool_full = !self.unacknowledged.is_empty()
            && self.memory.would_exceed_budget(self.memory.budget().max_bytes / 4);
        if is_pool_full || self.memory.bytes() > self.source.limits.max_held_bytes / 2 {
            return;
        }
        let Some(ChunkContents { rows, start }) = self.source.next_contents() else { return };
        if self.unacknowledged.is_empty() {
            self.silent_since = now;
        }
        let bytes = rows.iter().map(Row::cost_bytes).sum();
        self.memory.force_grow(bytes);
        let log_start = group.raft.log().start_position().index;
        let chunk =
            SnapshotChunk::new(self.route, self.transfer, self.next_number, log_start, rows, start);
        self.next_number += 1;
        self.unacknowledged.push_back(SentChunk { chunk, bytes, first_sent_tick: now });
    }
}
