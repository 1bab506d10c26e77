//! The Raft consensus algorithm (Ongaro, "Consensus: Bridging Theory and Practice", 2014) as a
//! deterministic state machine.
//!
//! [`Raft`] is one replica of one group. It takes ticks, messages and requests as input, and
//! returns the work to perform as a [`Ready`]. It does no I/O and derives all randomness from a
//! seed, so the same sequence of calls always produces the same state. Section numbers in this
//! module refer to the dissertation.
//!
//! # Guarantees
//!
//! * Each term has at most one leader (section 3.4), and every leader has all committed entries
//!   (section 3.6.3). All replicas therefore apply the same entries in the same order.
//! * An entry is returned as committed only once it is durable both locally and on a quorum.
//! * A vote or acknowledgment is sent only once the state that it reports is durable (section 3.8).
//! * A read index covers every entry that was committed when the read was requested (section 6.4).
//!   So does the leader's commit index while [`Raft::has_lease`] is true.
//! * Membership changes happen one at a time, with overlapping quorums, and take effect when
//!   appended (sections 4.1 and 4.3). A change that is based on an outdated membership is rejected.
//!
//! These guarantees hold when messages are lost, delayed, duplicated or reordered, and across
//! crashes that lose unsynced state. Only leases and [`Raft::staleness_bound`] also require clocks
//! that run at the same rate.
//!
//! # Driver responsibilities
//!
//! 1. Call [`Raft::tick`] at [`Raft::next_timer_deadline`], and before any other call if the tick
//!    has advanced. Messages and requests are timestamped with the most recently reported tick.
//! 2. Pass messages to [`Raft::step`], regardless of their age or order. Pass requests to
//!    [`Raft::propose`], [`Raft::request_read_index`] and similar methods.
//! 3. While [`Raft::has_ready`] is true, call [`Raft::ready`] and send the messages, preferably in
//!    order. Serve each read once its index is applied.
//! 4. Apply the committed entries in order. After a restart, the entries after
//!    `RestoredState::applied` are returned again.
//! 5. Persist each write (the hard state and the entries) atomically, after all earlier writes.
//!    Call [`Raft::advance`] only once it is durable. Any other method may be called in the
//!    meantime. A driver that batches writes can take them later, with [`Raft::take_write`].
//! 6. Send a snapshot to each replica that needs one. It must cover at least the requested index
//!    and carry the `LogStart` from [`log::RaftLog::log_start_at`]. Report the outcome to
//!    [`Raft::on_snapshot_transfer_finished`].
//! 7. Install a received snapshot only if it is ahead of [`Raft::applied_index`]. Persist its rows
//!    and the new log start after all writes returned so far, including the one in flight. On disk,
//!    as in memory, keep the later entries if the log contains the start position, and discard them
//!    otherwise. Then call [`Raft::restore_from_snapshot`], and skip any previously returned
//!    entries that the snapshot covers.
//! 8. Call [`Raft::compact`] with the index that the state machine has persisted. The new log start
//!    may be persisted lazily.
//! 9. Never run two replicas with the same ID, and never restart a replica without all of its
//!    durable state. A replica that lost its disk must rejoin under a new ID. If it has an
//!    earlier copy of its state, call [`Raft::freeze`] before anything else.
//!
//! Three features are optional. A driver that calls [`Raft::on_leader_suspected`] gets faster
//! failover, one that uses [`liveness::NodeLiveness`] lets idle groups stop their timers, and one
//! that calls [`Raft::enable_archive`] sends fewer snapshots.
//!
//! # Limitations
//!
//! * Followers learn that an entry is committed only with the next entries or heartbeat, unless
//!   they call [`Raft::request_commit_notices`].
//! * A removed replica may never learn of its removal, because the leader stops sending to it. It
//!   keeps requesting pre-votes, without success, until its driver deletes it.
//! * A read that is pending when leadership is lost is reported as lost. It is not forwarded to the
//!   new leader.
//! * A group that permanently loses its quorum cannot recover automatically. See the `recovery`
//!   module.

mod archive;
mod change;
mod early_election;
pub(crate) mod encoding;
pub mod entry;
mod follower;
mod lag;
mod leader;
pub mod liveness;
pub mod log;
pub mod membership;
pub mod message;
mod progress;
mod quiet;
pub mod reads;
mod ready;
mod recovery;
mod replica;
pub mod retention;
mod rollback;
#[cfg(test)]
mod tests;
pub mod window;

pub use change::LeaderRequestError;
pub use lag::Lag;
pub use message::{IdleReport, Witness};
pub use reads::Freshness;
pub use ready::{ArchiveRead, RaftWrite, Ready, RollbackEvidence};
pub use replica::{ElectionHints, Raft, RaftOptions, Role};
