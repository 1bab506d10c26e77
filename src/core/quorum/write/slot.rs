//! Tracks one primary replica's part in a quorum write: whether the primary has stored the write,
//! and whether a fallback node or a hint substitutes for it.

use crate::quorum::PrimaryReplica;
use crate::quorum::write::{WriteError, WriteSuccess};
use crate::types::NodeId;

/// The state of the write on the primary itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrimaryState {
    /// The primary is unreachable and is not sent the write.
    Unreachable,
    /// The write is waiting to be sent.
    Queued,
    /// The write was sent, and the reply is pending.
    InFlight,
    /// The primary stored the write as its newest version.
    Acked,
    /// The primary acknowledged the write, but reported that it has a newer version or might have
    /// one.
    Superseded,
    /// The write was rejected, lost or never sent, or the primary did not reply by the deadline.
    Failed,
}

/// Where the write is stored instead when a primary replica misses it, and the progress of storing
/// it there. This destination, called the substitute, is either a fallback node or a hint on the
/// coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissedWriteDestination {
    /// No substitute yet: the primary may still acknowledge the write.
    None,
    /// No fallback or hint may be used, because the primary rejected the write for a reason such as
    /// overload.
    Forbidden,
    /// The write is waiting to be sent to this fallback.
    Queued(NodeId),
    /// The write was sent to this fallback, and the reply is pending.
    InFlight(NodeId),
    /// This fallback node has stored the write as a hint for the primary.
    Stored(NodeId),
    /// The coordinator will store a hint for the primary, but only once some node may have applied
    /// the write. A write that definitely failed must leave no hint.
    HintPending,
    /// The caller has been instructed, with `WriteEffect::Hint`, to store a hint for the primary on
    /// the coordinator.
    Hinted,
}

/// The progress of a quorum write on one primary replica, and on the fallback or hint that
/// substitutes for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrimaryWriteProgress {
    pub(super) primary: NodeId,
    pub(super) state: PrimaryState,
    pub(super) substitute: MissedWriteDestination,
}

impl PrimaryWriteProgress {
    pub(super) fn new(primary: &PrimaryReplica) -> Self {
        let state =
            if primary.reachable { PrimaryState::Queued } else { PrimaryState::Unreachable };
        PrimaryWriteProgress {
            primary: primary.node,
            state,
            substitute: MissedWriteDestination::None,
        }
    }

    /// Records that `from`, the primary or its fallback, acknowledged the write. Returns false if
    /// no acknowledgment was expected from that node.
    pub(super) fn record_ack(&mut self, from: NodeId, is_newest: bool) -> bool {
        // Accept an acknowledgment from the primary even if its request was already considered
        // failed. The primary now has the write, so cancel any pending hint or unsent request to a
        // fallback.
        if from == self.primary
            && matches!(self.state, PrimaryState::InFlight | PrimaryState::Failed)
        {
            self.state = if is_newest { PrimaryState::Acked } else { PrimaryState::Superseded };
            if matches!(
                self.substitute,
                MissedWriteDestination::HintPending | MissedWriteDestination::Queued(_)
            ) {
                self.substitute = MissedWriteDestination::None;
            }
            return true;
        }
        let is_fallback = self.substitute == MissedWriteDestination::InFlight(from);
        if is_fallback {
            self.substitute = MissedWriteDestination::Stored(from);
        }
        is_fallback
    }

    /// Marks the in-flight request to `node` as failed. Returns `Some(true)` if `node` is the
    /// primary, `Some(false)` if it is the primary's fallback, and `None` if no request to it was
    /// in flight for this primary.
    pub(super) fn fail_request(&mut self, node: NodeId) -> Option<bool> {
        if self.primary == node && self.state == PrimaryState::InFlight {
            self.state = PrimaryState::Failed;
            return Some(true);
        }
        let is_fallback = self.substitute == MissedWriteDestination::InFlight(node);
        if is_fallback {
            self.substitute = MissedWriteDestination::None;
        }
        is_fallback.then_some(false)
    }

    /// Returns the node whose acknowledgment counts toward the write quorum for this primary. This
    /// is the primary itself if it stored the write as its newest version, or else the fallback if
    /// it stored the write as a hint. Returns `None` if neither is the case.
    pub(super) fn node_counted_toward_quorum(&self) -> Option<NodeId> {
        match (self.state, self.substitute) {
            (PrimaryState::Acked, _) => Some(self.primary),
            (_, MissedWriteDestination::Stored(fallback)) => Some(fallback),
            _ => None,
        }
    }

    fn primary_has_stored_write(&self) -> bool {
        matches!(self.state, PrimaryState::Acked | PrimaryState::Superseded)
    }

    /// Returns true if this primary does not count toward the write quorum yet but still may,
    /// because a write to it or to its fallback is queued or in flight.
    pub(super) fn may_still_count_toward_quorum(&self) -> bool {
        self.node_counted_toward_quorum().is_none()
            && (self.is_send_queued() || self.is_in_flight())
    }

    /// Returns true if a reply that still matters is outstanding, from the primary or from its
    /// fallback. The fallback's reply no longer matters once the primary has acknowledged the
    /// write.
    pub(super) fn is_in_flight(&self) -> bool {
        match self.state {
            PrimaryState::InFlight => true,
            PrimaryState::Acked | PrimaryState::Superseded => false,
            _ => matches!(self.substitute, MissedWriteDestination::InFlight(_)),
        }
    }

    /// Returns true if the write is waiting to be sent to the primary or to its fallback.
    pub(super) fn is_send_queued(&self) -> bool {
        self.state == PrimaryState::Queued
            || matches!(self.substitute, MissedWriteDestination::Queued(_))
    }

    pub(super) fn is_hint_pending(&self) -> bool {
        self.substitute == MissedWriteDestination::HintPending
    }

    /// Returns true if the primary missed the write, and a hint for it is stored or will be emitted
    /// before the client's response.
    pub(super) fn is_hinted(&self) -> bool {
        !self.primary_has_stored_write()
            && matches!(
                self.substitute,
                MissedWriteDestination::HintPending
                    | MissedWriteDestination::Hinted
                    | MissedWriteDestination::Stored(_)
            )
    }

    /// Marks the queued send to the primary or its fallback, if any, as in flight, and returns its
    /// effect.
    pub(super) fn poll_send(&mut self) -> Option<WriteEffect> {
        if self.state == PrimaryState::Queued {
            self.state = PrimaryState::InFlight;
            return Some(WriteEffect::Send { to: self.primary, hint_for: None });
        }
        let MissedWriteDestination::Queued(fallback) = self.substitute else { return None };
        self.substitute = MissedWriteDestination::InFlight(fallback);
        Some(WriteEffect::Send { to: fallback, hint_for: Some(self.primary) })
    }

    /// Returns the effect that stores the pending local hint, if there is one.
    pub(super) fn poll_hint(&mut self) -> Option<WriteEffect> {
        if !self.is_hint_pending() {
            return None;
        }
        self.substitute = MissedWriteDestination::Hinted;
        Some(WriteEffect::Hint { target: self.primary })
    }

    /// If the write has not been sent to the primary or its fallback yet, cancels the send and
    /// schedules a local hint instead.
    pub(super) fn cancel_queued_send(&mut self) {
        if self.is_send_queued() {
            self.state = PrimaryState::Failed;
            self.substitute = MissedWriteDestination::HintPending;
        }
    }

    /// Stops waiting for the primary and its fallback. Schedules a local hint for the primary,
    /// unless it has the write, already has a hint, or must not get one.
    pub(super) fn stop_waiting_and_schedule_hint(&mut self) {
        if self.primary_has_stored_write() {
            return;
        }
        self.state = PrimaryState::Failed;
        if matches!(
            self.substitute,
            MissedWriteDestination::None
                | MissedWriteDestination::Queued(_)
                | MissedWriteDestination::InFlight(_)
        ) {
            self.substitute = MissedWriteDestination::HintPending;
        }
    }
}

/// An action that the quorum write state machine asks its caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteEffect {
    /// Send the write to a node.
    Send {
        /// The destination: one of the key's primary replicas, or a fallback node.
        to: NodeId,
        /// If `to` is a fallback node, this is the unavailable primary for which it must store the
        /// write as a hint.
        hint_for: Option<NodeId>,
    },
    /// Store a hint on this node for a primary replica that missed the write, subject to the node's
    /// hint policy. Emitted at most once per primary.
    Hint {
        /// The primary that missed the write.
        target: NodeId,
    },
    /// Respond to the client. Emitted exactly once.
    Respond(Result<WriteSuccess, WriteError>),
}
