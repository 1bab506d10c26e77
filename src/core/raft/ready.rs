//! The output of the Raft core: work for the driver, and messages that wait for a disk write.
//!
//! A message that reports persistent state is released only once that state is durable (Ongaro
//! 2014, section 3.8). At most one write is in flight, so a message about a later change waits for
//! the following write. Messages that depend on no write are released immediately.

use crate::raft::entry::{Entry, HardState, LogPosition};
use crate::raft::message::{AppendOutcome, AppendReply, Body, Message};
use crate::raft::reads::{ConfirmedRead, MAX_RETAINED_READS};
use crate::types::{LogIndex, ReplicaId};

/// The number of items for which each list of a cleared [`Ready`] keeps its capacity.
const MAX_RETAINED_ITEMS: usize = 256;

/// The number of messages for which a replica's outbox keeps its capacity. It is small because a
/// node can have thousands of replicas.
const MAX_RETAINED_MESSAGES: usize = 8;

/// The maximum number of messages that wait for one disk write. Without a limit, a replica whose
/// disk has stalled would queue a reply to every heartbeat. Beyond the limit the oldest message is
/// dropped, which Raft tolerates like any other lost message.
const MAX_DEFERRED_MESSAGES: usize = 256;

/// A batch of work for the driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// Messages that can be sent immediately. Those that depend on `write` are returned in a later
    /// batch.
    pub messages: Vec<Message>,
    /// State to persist before calling [`Raft::advance`](crate::raft::Raft::advance).
    /// `None` if there is nothing to write or a write is already in flight.
    pub write: Option<RaftWrite>,
    /// Committed entries to apply in order. Each is returned once and is already durable locally.
    pub committed: Vec<Entry>,
    /// Reads that may be served once the state machine has applied their index.
    pub reads: Vec<ConfirmedRead>,
    /// The tokens of reads that failed because this replica lost leadership.
    pub reads_lost: Vec<u64>,
    /// Replicas that need a snapshot, each with the minimum index that the snapshot must cover.
    /// Each request is returned once and is completed by
    /// [`Raft::on_snapshot_transfer_finished`](crate::raft::Raft::on_snapshot_transfer_finished).
    pub snapshot_requests: Vec<(ReplicaId, LogIndex)>,
    /// Compacted entries that followers need. Each request is returned once and is completed by
    /// [`Raft::on_archive_read`](crate::raft::Raft::on_archive_read).
    pub archive_reads: Vec<ArchiveRead>,
}

impl Ready {
    /// Empties the batch, so that
    /// [`Raft::ready_without_write`](crate::raft::Raft::ready_without_write) can reuse a bounded
    /// amount of its memory.
    pub fn clear(&mut self) {
        fn clear<T>(items: &mut Vec<T>) {
            items.clear();
            items.shrink_to(MAX_RETAINED_ITEMS);
        }
        self.write = None;
        clear(&mut self.messages);
        clear(&mut self.committed);
        clear(&mut self.reads);
        clear(&mut self.reads_lost);
        clear(&mut self.snapshot_requests);
        clear(&mut self.archive_reads);
    }
}

/// A request for compacted entries, which
/// [`Raft::on_archive_read`](crate::raft::Raft::on_archive_read) completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveRead {
    /// The follower that needs the entries.
    pub to: ReplicaId,
    /// The first entry that the follower needs.
    pub next: LogIndex,
    /// The last compacted entry. Later entries may not be committed, and must not be returned.
    pub through: LogPosition,
}

/// State to persist atomically, after all earlier writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftWrite {
    /// The hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// The log entries to write. They replace any stored entries at or after the index of the first
    /// one.
    pub entries: Vec<Entry>,
}

/// Evidence that a disk was rolled back, from a message of the current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackEvidence {
    /// The local log no longer has an entry that this replica acknowledged.
    LostEntry(LogIndex),
    /// The leader's log lacks an entry that this replica has committed, so a replica that elected
    /// the leader has lost it. This replica is now frozen.
    LeaderDiverged,
}

/// The write that the driver is currently persisting.
#[derive(Clone, Debug)]
pub(super) struct InFlightWrite {
    /// Whether the write includes a new term or vote.
    pub(super) includes_vote: bool,
    /// The position of the last log entry in the write, or `None` if the write has no entries.
    pub(super) last: Option<LogPosition>,
}

/// The Raft core's pending output for the driver. Messages are grouped by the disk write that must
/// complete before they may be sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Outbox {
    /// Work that the driver can do immediately. Its `write` and `committed` fields are filled in
    /// from the log only when `Raft::ready` is called.
    pub(super) ready: Ready,
    /// Messages that must wait until the in-flight disk write is durable.
    pub(super) after_current_write: Vec<Message>,
    /// Messages that may be sent only once the next disk write is durable. That write has not been
    /// handed to the driver yet.
    pub(super) after_next_write: Vec<Message>,
    pub(super) write: Option<InFlightWrite>,
    /// The hard state that was most recently handed to the driver to persist. That write may still
    /// be in flight.
    pub(super) last_hard_state: HardState,
    /// Whether the log has changed since the last disk write was handed to the driver.
    pub(super) log_changed: bool,
}

impl Outbox {
    /// Moves the work that the driver can do immediately to `ready`.
    pub(super) fn drain_into(&mut self, ready: &mut Ready) {
        ready.messages.append(&mut self.ready.messages);
        self.ready.messages.shrink_to(MAX_RETAINED_MESSAGES);
        ready.reads.append(&mut self.ready.reads);
        self.ready.reads.shrink_to(MAX_RETAINED_READS);
        ready.reads_lost = std::mem::take(&mut self.ready.reads_lost);
        ready.snapshot_requests = std::mem::take(&mut self.ready.snapshot_requests);
        ready.archive_reads = std::mem::take(&mut self.ready.archive_reads);
    }
}

/// Adds a message to those that wait for one disk write.
///
/// Acknowledgments are cumulative, so a new one replaces the one that was queued before it. A
/// follower thus acknowledges each disk write once, however many appends the write covers.
pub(super) fn defer_message(queue: &mut Vec<Message>, message: Message) {
    queue.pop_if(|earlier| supersedes(&message, earlier));
    if queue.len() >= MAX_DEFERRED_MESSAGES {
        queue.remove(0);
    }
    queue.push(message);
}

/// Returns whether both messages acknowledge appends, and `later` makes `earlier` redundant.
fn supersedes(later: &Message, earlier: &Message) -> bool {
    let acknowledged = |message: &Message| match message.body {
        Body::AppendReply(AppendReply {
            round, outcome: AppendOutcome::Matches(index), ..
        }) => Some((round, index)),
        _ => None,
    };
    let Some((round, index)) = acknowledged(later) else { return false };
    let Some((earlier_round, earlier_index)) = acknowledged(earlier) else { return false };
    (later.to, later.term) == (earlier.to, earlier.term)
        && round >= earlier_round
        && index > earlier_index
}
