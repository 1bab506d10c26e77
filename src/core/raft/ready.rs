//! The output of the Raft core: work for the driver, and messages that wait for a disk write.
//!
//! A message that reports persistent state is released only once that state is durable (Ongaro
//! 2014, section 3.8). At most one write is in flight, so a message about a later change waits for
//! the following write. Messages that depend on no write are released immediately.

use crate::raft::entry::{Entry, HardState, LogPosition};
use crate::raft::message::Message;
use crate::raft::reads::ConfirmedRead;
use crate::types::{LogIndex, ReplicaId};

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
