//! Keeps a driver from proposing writes that were cancelled while its node was hung.
//!
//! After a [hang](crate::context::hangs), the cancellation of a write may still be in a socket
//! buffer when the write reaches the driver, when its turn ends, or when the sizes of the values
//! that it rewrites arrive. The driver therefore briefly holds back these events, starts no turn
//! and appends no parked range delete. Raft messages, reads and cancellations are handled as usual.

use coterie_core::message::{GroupRequest, RequestId};
use coterie_core::types::{GroupId, Moment, NodeId};

use crate::context::hangs::HangDetector;
use crate::machine::fetch::FetchedData;
use crate::machine::pending::Requester;
use crate::raft::client::cancellation::is_cancellable;
use crate::raft::events::DriverEvent;
use crate::raft::gateway::MAX_QUEUED_REQUESTS;

/// The pause of one driver, and the events that wait for its end.
#[derive(Default)]
pub(crate) struct WritePause {
    is_active: bool,
    /// The end of the current or the previous pause.
    until: Moment,
    held: Vec<DriverEvent>,
}

impl WritePause {
    /// Returns the end of the pause, or `None` if writes are not paused.
    pub(crate) fn end(&self) -> Option<Moment> {
        self.is_active.then_some(self.until)
    }

    /// Removes the events that must wait from `events`. At the end of the pause, appends those
    /// that have not been cancelled, and returns `true`.
    pub(crate) fn filter_events(
        &mut self,
        hangs: &HangDetector,
        now: Moment,
        events: &mut Vec<DriverEvent>,
    ) -> bool {
        self.is_active |= hangs.start_pause(now, &mut self.until);
        if !self.is_active {
            return false;
        }
        for event in std::mem::take(events) {
            self.drop_cancelled_by(&event);
            if may_append_write(&event) {
                self.held.push(event);
            } else {
                events.push(event);
            }
        }
        if now < self.until && self.held.len() < MAX_QUEUED_REQUESTS {
            return false;
        }
        self.is_active = false;
        let mut held = std::mem::take(&mut self.held);
        held.retain(|event| !requester_of(event).is_some_and(Requester::has_stopped_waiting));
        // Deliver finished turns last, because a held request may cancel one of their calls.
        held.sort_by_key(|event| matches!(event, DriverEvent::TurnFinished(_)));
        events.append(&mut held);
        true
    }

    fn drop_cancelled_by(&mut self, event: &DriverEvent) {
        match event {
            DriverEvent::Request(_, GroupRequest::Cancel(request), Requester::Peer(node, _), _) => {
                self.held.retain(|held| peer_request_of(held) != Some((*node, *request)));
            }
            DriverEvent::Disconnected(node) => {
                self.held.retain(|held| peer_request_of(held).is_none_or(|(by, _)| by != *node));
            }
            _ => {}
        }
    }
}

/// Returns whether handling `event` can append a client's write to the log of a shard.
fn may_append_write(event: &DriverEvent) -> bool {
    match event {
        DriverEvent::Request(group, request, ..) => {
            *group != GroupId::SYSTEM && is_cancellable(request)
        }
        DriverEvent::TurnFinished(_) => true,
        // Fetched value sizes let parked proposals enter the log.
        DriverEvent::Fetched(fetched) => matches!(fetched.data, FetchedData::Sizes(..)),
        _ => false,
    }
}

fn requester_of(event: &DriverEvent) -> Option<&Requester> {
    match event {
        DriverEvent::Request(_, _, requester, _) => Some(requester),
        _ => None,
    }
}

/// Returns the sender and the ID of a request from a peer.
fn peer_request_of(event: &DriverEvent) -> Option<(NodeId, RequestId)> {
    requester_of(event)?.peer_request()
}
