//! Request-response calls to peers. Routes each reply to the task that waits for it.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, ReplicaRejection, RequestId};
use coterie_core::types::NodeId;
use coterie_net::transport::Transport;
use tokio::sync::oneshot;

use crate::context::env::Env;
use crate::peers::pending::{PendingOperations, RequestKind};
use crate::peers::silence::SilenceDetector;

/// The entry for a request in flight, through which the peer's reply reaches the waiting task.
struct PendingCall {
    /// The peer that was called. A reply from any other node is ignored.
    from: NodeId,
    /// The channel that delivers the peer's reply to the waiting task. `None` once the reply has
    /// been delivered.
    reply: Option<oneshot::Sender<Message>>,
}

/// A request to a peer for which the reply is still outstanding. If this handle is dropped, the
/// reply is discarded when it arrives.
pub(crate) struct PeerCall<'c> {
    calls: &'c PendingOperations<PendingCall>,
    call_id: u64,
    reply: oneshot::Receiver<Message>,
}

impl PeerCall<'_> {
    /// Waits for the reply. Returns `None` if the connection to the peer is lost.
    pub(crate) async fn recv_reply(&mut self) -> Option<Message> {
        (&mut self.reply).await.ok()
    }
}

impl Drop for PeerCall<'_> {
    fn drop(&mut self) {
        self.calls.with_operation(self.call_id, |_| ((), true));
    }
}

/// The peer calls that this node has in flight.
pub(crate) struct PeerCalls {
    env: Arc<dyn Env>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) silence: SilenceDetector,
    calls: PendingOperations<PendingCall>,
}

impl PeerCalls {
    pub(crate) fn new(env: Arc<dyn Env>, transport: Arc<dyn Transport>) -> PeerCalls {
        let calls = PendingOperations::new(env.random());
        let silence = SilenceDetector::new(Arc::clone(&env), Arc::clone(&transport));
        PeerCalls { env, transport, silence, calls }
    }

    /// Sends a request to a peer. The closure `message` builds the request from the request ID
    /// assigned to it.
    ///
    /// # Errors
    /// Returns [`ReplicaRejection::NotServing`] if the message cannot be sent.
    pub(crate) fn send(
        &self,
        peer: NodeId,
        class: TrafficClass,
        message: impl FnOnce(RequestId) -> Message,
    ) -> Result<PeerCall<'_>, ReplicaRejection> {
        let (request, call) = self.register_call(peer);
        let sent = self.transport.send(peer, class, message(request));
        sent.map(|()| call).map_err(|_| ReplicaRejection::NotServing)
    }

    /// Sends a reply to a peer. Send errors are ignored, because the peer retries or times out.
    pub(crate) fn send_reply(&self, peer: NodeId, class: TrafficClass, reply: Message) {
        if let Err(error) = self.transport.send(peer, class, reply) {
            tracing::debug!(%error, "cannot send reply to a peer's request; the peer will retry or time out");
        }
    }

    /// Registers a call to `peer`, and returns the request ID and a handle for awaiting the reply.
    /// This method sends nothing: the caller must send the request with that ID.
    pub(crate) fn register_call(&self, peer: NodeId) -> (RequestId, PeerCall<'_>) {
        let (sender, reply) = oneshot::channel();
        let call_id = self.calls.insert(PendingCall { from: peer, reply: Some(sender) });
        (RequestKind::Call.request_id(call_id), PeerCall { calls: &self.calls, call_id, reply })
    }

    /// Waits up to `timeout` for the reply.
    ///
    /// # Errors
    /// Returns [`ReplicaRejection::Expired`] on timeout, or [`ReplicaRejection::NotServing`] if the
    /// connection is lost.
    pub(crate) async fn wait_for_reply(
        &self,
        mut call: PeerCall<'_>,
        timeout: Duration,
    ) -> Result<Message, ReplicaRejection> {
        tokio::select! { biased;
            reply = call.recv_reply() => reply.ok_or(ReplicaRejection::NotServing),
            () = self.env.sleep_until(self.env.now() + timeout) => Err(ReplicaRejection::Expired),
        }
    }

    /// Returns the number of calls in flight.
    pub(crate) fn len(&self) -> usize {
        self.calls.len()
    }

    pub(crate) fn on_reply(&self, from: NodeId, reply: Message) {
        let Some((RequestKind::Call, call_id)) =
            reply.replied_request_id().and_then(RequestKind::split_request_id)
        else {
            return;
        };
        self.silence.on_reply(from);
        let waiter = self.calls.with_operation(call_id, |call| {
            let is_from_callee = call.from == from;
            (call.reply.take_if(|_| is_from_callee), is_from_callee)
        });
        if let Some(Some(waiter)) = waiter {
            // The caller may have stopped waiting.
            let _caller_gone = waiter.send(reply);
        }
    }

    /// Fails all calls that are waiting for a reply from `peer`.
    pub(crate) fn on_disconnected(&self, peer: NodeId) {
        self.silence.on_disconnected(peer);
        for call_id in self.calls.op_ids() {
            self.calls.with_operation(call_id, |call| ((), call.from == peer));
        }
    }
}
