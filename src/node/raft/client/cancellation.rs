//! Cancels forwarded writes whose sender no longer waits for the response.
//!
//! A call or a proposal can wait at the leader for a long time, for example while the leader has no
//! majority. If the client times out and resends the write in the meantime, the write could be
//! applied twice. A local leader needs no cancellation message, because it detects that the
//! response channel is closed.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Forward, GroupRequest, Message, RelayMode, RequestId};
use coterie_core::shard::ForwardRejection;
use coterie_core::types::{GroupId, NodeId};
use coterie_net::transport::Transport;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::machine::pending::GroupResult;
use crate::peers::pending::RequestKind;

/// The timeout of a cancellation message. Any positive value works, because there is no response.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether `operation` is a call or a proposal. Other operations are never cancelled.
pub(crate) fn is_cancellable(operation: &GroupRequest) -> bool {
    matches!(operation, GroupRequest::Call(_) | GroupRequest::Propose(..))
}

/// A guard that cancels a forwarded request on drop, unless the response has arrived.
pub(crate) struct CancelOnDrop<'a> {
    transport: &'a dyn Transport,
    node: NodeId,
    group: GroupId,
    request: Option<RequestId>,
}

impl<'a> CancelOnDrop<'a> {
    pub(crate) fn new(transport: &'a dyn Transport, node: NodeId, group: GroupId) -> Self {
        CancelOnDrop { transport, node, group, request: None }
    }

    /// Arms the guard for `request` if `operation` can be cancelled.
    pub(crate) fn arm(&mut self, request: RequestId, operation: &GroupRequest) {
        self.request = is_cancellable(operation).then_some(request);
    }

    /// Disarms the guard and returns `result`. If the outcome is unknown, the request is cancelled
    /// instead.
    pub(crate) fn finish(mut self, result: GroupResult) -> GroupResult {
        if !matches!(result, Err(ForwardRejection::Unknown)) {
            self.request = None;
        }
        result
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Some(request) = self.request else { return };
        let forward = Forward {
            request: RequestKind::Call.request_id(0),
            group: self.group,
            time_left: CANCEL_TIMEOUT,
            operation: GroupRequest::Cancel(request),
            relay: RelayMode::Direct,
            witness: None,
        };
        // If the connection is lost, the leader cancels all calls of this node.
        let _lost = self.transport.send(self.node, TrafficClass::Client, Message::Forward(forward));
    }
}

/// The requests that this node is relaying to a leader, by sender and request ID.
#[derive(Default)]
pub(crate) struct RelayedRequests(Mutex<BTreeMap<(NodeId, RequestId), oneshot::Sender<()>>>);

impl RelayedRequests {
    /// Registers a request. The returned channel closes when the request is removed.
    pub(crate) fn insert(&self, from: NodeId, request: RequestId) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().insert((from, request), sender);
        receiver
    }

    /// Removes a request, and returns whether it was being relayed.
    pub(crate) fn remove(&self, from: NodeId, request: RequestId) -> bool {
        self.0.lock().remove(&(from, request)).is_some()
    }
}
