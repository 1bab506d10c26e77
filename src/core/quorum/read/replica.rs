//! Per-replica state of a read: its request, its response and its repair.

use std::time::Duration;

use crate::message::{DataOrVersion, ReadMode, ReplicaReadResult, VersionRank};
use crate::quorum::PrimaryReplica;
use crate::types::{Moment, NodeId, RowVersion};

/// The limit on outdated responses from one replica, after which the read stops contacting that
/// replica. A response is outdated if its version is older than one that the replica is known to
/// store.
const MAX_OUTDATED_RESPONSES: u32 = 16;

/// The state of the read request to a replica: none, waiting to be sent, or in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestState {
    None,
    Queued { want: ReadMode, since: Moment },
    InFlight { want: ReadMode, since: Moment, slow: bool },
}

/// The kind of response that a replica has returned so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseState {
    None,
    /// The replica responded, but it is still copying lost data from other replicas, so it does not
    /// count toward R.
    Incomplete,
    /// The replica responded and counts toward R.
    Counted,
}

/// The progress of a replica's repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairState {
    None,
    Queued,
    Sent(RowVersion),
    /// The replica acknowledged the repair.
    Done,
    /// The repair was rejected, lost or never sent.
    Failed,
}

/// The progress of a quorum read on one replica: its request, its response and any repair.
#[derive(Clone, Debug)]
pub(super) struct ReadReplicaState {
    pub(super) node: NodeId,
    reachable: bool,
    /// Whether the replica was ever sent a request.
    contacted: bool,
    pub(super) request: RequestState,
    pub(super) response: ResponseState,
    /// The newest version that the replica is known to store.
    pub(super) version: Option<RowVersion>,
    /// Whether the replica's record failed its checksum.
    corrupt: bool,
    /// The newest version that the replica returned in a read response. It is lower than `version`
    /// if a repair acknowledgment revealed a newer one.
    reported: Option<RowVersion>,
    /// The number of times that the replica returned an older version than it was known to store.
    pub(super) outdated_responses: u32,
    /// Whether a request to the replica failed. If so, it gets no further requests.
    excluded: bool,
    pub(super) repair: RepairState,
}

impl ReadReplicaState {
    pub(super) fn new(primary: &PrimaryReplica) -> Self {
        ReadReplicaState {
            node: primary.node,
            reachable: primary.reachable,
            contacted: false,
            request: RequestState::None,
            response: ResponseState::None,
            version: None,
            corrupt: false,
            reported: None,
            outdated_responses: 0,
            excluded: false,
            repair: RepairState::None,
        }
    }

    pub(super) fn counts_toward_quorum(&self) -> bool {
        self.response == ResponseState::Counted
    }

    /// Returns whether the replica is reachable and has no request queued or sent yet.
    pub(super) fn is_uncontacted(&self) -> bool {
        self.reachable && !self.contacted && self.request == RequestState::None
    }

    /// Returns whether the read knows which version the replica stores. A replica with a corrupt
    /// record is treated as storing no version.
    pub(super) fn is_version_known(&self) -> bool {
        self.response != ResponseState::None || self.corrupt
    }

    pub(super) fn is_request_queued(&self) -> bool {
        matches!(self.request, RequestState::Queued { .. })
    }

    /// Returns true if a request is queued or in flight.
    pub(super) fn has_pending_request(&self) -> bool {
        self.request != RequestState::None
    }

    /// Returns whether the pending request asks for the value or only the version. Returns `None`
    /// if there is no pending request, or if it has exceeded the hedge delay.
    pub(super) fn pending_read_mode_unless_slow(&self) -> Option<&ReadMode> {
        match &self.request {
            RequestState::Queued { want, .. }
            | RequestState::InFlight { want, slow: false, .. } => Some(want),
            _ => None,
        }
    }

    /// Returns the time at which the request in flight was sent.
    pub(super) fn sent_at(&self) -> Option<Moment> {
        match self.request {
            RequestState::InFlight { since, .. } => Some(since),
            _ => None,
        }
    }

    /// Returns the time at which the in-flight request was sent. Returns `None` if no request is in
    /// flight, or if the request has exceeded the hedge delay.
    pub(super) fn sent_at_unless_slow(&self) -> Option<Moment> {
        match self.request {
            RequestState::InFlight { since, slow: false, .. } => Some(since),
            _ => None,
        }
    }

    /// Marks the request in flight as slow if it was sent at least `after` before `now`.
    pub(super) fn mark_slow_if_overdue(&mut self, now: Moment, after: Duration) {
        if let RequestState::InFlight { since, slow, .. } = &mut self.request {
            *slow |= now >= *since + after;
        }
    }

    /// Returns true if the replica has responded and can be sent another request to fetch its
    /// value.
    pub(super) fn can_fetch_value(&self) -> bool {
        self.response != ResponseState::None && !self.excluded && self.request == RequestState::None
    }

    /// Marks the queued request, if any, as in flight, and returns its destination and read mode.
    pub(super) fn poll_request(&mut self) -> Option<(NodeId, ReadMode)> {
        let RequestState::Queued { want, since } = self.request.clone() else { return None };
        self.contacted = true;
        self.request = RequestState::InFlight { want: want.clone(), since, slow: false };
        Some((self.node, want))
    }

    /// Returns true if a response from this replica should be processed: the replica was sent a
    /// request and has not reported corruption. This stays true after the connection is lost,
    /// because a response may already have been received.
    pub(super) fn accepts_responses(&self) -> bool {
        self.contacted && !self.corrupt
    }

    /// Records a response from the replica.
    pub(super) fn record_response(&mut self, found: &ReplicaReadResult) {
        let version = found.record.as_ref().map(DataOrVersion::version);
        if !self.is_duplicate_response(found, version) {
            if version < self.version && self.has_pending_request() {
                // The replica returned an older version than it was known to store. There are two
                // cases:
                //
                // - The newer version came from an earlier read response. The replica has since
                //   lost that version, so stop contacting the replica.
                // - The newer version came only from a repair acknowledgment. This response may
                //   predate that repair, so allow a few retries.
                self.outdated_responses += 1;
                self.excluded |= self.reported == self.version
                    || self.outdated_responses > MAX_OUTDATED_RESPONSES;
            }
            self.request = RequestState::None;
        }
        self.version = self.version.max(version);
        self.reported = self.reported.max(version);
        if found.complete {
            self.response = ResponseState::Counted;
        } else if self.response == ResponseState::None {
            self.response = ResponseState::Incomplete;
        }
    }

    /// Returns true if `found` is a duplicate of an earlier version-only response, and so does not
    /// answer the in-flight request for the value.
    fn is_duplicate_response(
        &self,
        found: &ReplicaReadResult,
        version: Option<RowVersion>,
    ) -> bool {
        self.response != ResponseState::None
            && version == self.version
            && matches!(self.request, RequestState::InFlight { want: ReadMode::Value, .. })
            && !matches!(found.record, Some(DataOrVersion::Data(_)))
    }

    /// Fails the pending request, if any, and excludes the replica from further requests.
    pub(super) fn fail_request(&mut self) {
        if self.has_pending_request() {
            self.request = RequestState::None;
            self.contacted = true;
            self.excluded = true;
        }
    }

    /// Marks the replica's record as corrupt. Its earlier response no longer counts, and it needs a
    /// repair.
    pub(super) fn mark_corrupt(&mut self) {
        self.corrupt = true;
        self.response = ResponseState::None;
        self.version = None;
        self.reported = None;
    }

    /// Schedules a repair of a stale replica.
    ///
    /// Until the read's result is decided, a repair is sent only after the previous one was
    /// acknowledged. Once `decided` is true, each newer record is sent once, without waiting for an
    /// acknowledgment.
    pub(super) fn plan_repair(&mut self, newest: Option<RowVersion>, decided: bool) {
        let may_send = match self.repair {
            RepairState::None | RepairState::Queued | RepairState::Done => true,
            RepairState::Sent(version) => decided && Some(version) < newest,
            RepairState::Failed => false,
        };
        if may_send {
            self.repair = RepairState::Queued;
        }
    }

    /// Marks the queued repair, if any, as in flight, and returns the node to send it to.
    pub(super) fn poll_repair(&mut self, version: RowVersion) -> Option<NodeId> {
        if self.repair != RepairState::Queued {
            return None;
        }
        self.repair = RepairState::Sent(version);
        Some(self.node)
    }

    /// Records a repair acknowledgment. Returns the version that the replica now stores, or `None`
    /// if no repair was in flight.
    pub(super) fn record_repair_ack(&mut self, rank: VersionRank) -> Option<RowVersion> {
        let RepairState::Sent(sent) = self.repair else { return None };
        let stored = match rank {
            VersionRank::SupersededBy(newer) => sent.max(newer.into()),
            VersionRank::Newest | VersionRank::Unknown => sent,
        };
        self.version = self.version.max(Some(stored));
        self.repair = RepairState::Done;
        Some(stored)
    }

    /// Marks the repair in flight as failed. Returns false if there was none.
    pub(super) fn fail_repair(&mut self) -> bool {
        let sent = matches!(self.repair, RepairState::Sent(_));
        if sent {
            self.repair = RepairState::Failed;
        }
        sent
    }

    /// Cancels the request and the repair if they are queued but not yet sent.
    pub(super) fn cancel_unsent_messages(&mut self) {
        if self.is_request_queued() {
            self.request = RequestState::None;
        }
        if self.repair == RepairState::Queued {
            self.repair = RepairState::None;
        }
    }
}
