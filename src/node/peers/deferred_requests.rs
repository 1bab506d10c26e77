//! Defers peer requests for keyspaces that this node does not know yet.
//!
//! The node that created a keyspace learns about it up to one Raft heartbeat before the other
//! nodes, and may already send them requests for it. The other nodes defer those requests briefly
//! instead of rejecting them, so that a client can write to a new keyspace immediately. A request
//! is deferred only until its deadline or until its connection closes. Its size counts toward the
//! node's memory budget for pending requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::message::{CrdtUpdate, Message, Read, Write};
use coterie_core::types::{Moment, NodeId};
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_net::outbox::cost::estimated_message_bytes;
use parking_lot::Mutex;

use crate::context::env::Env;

/// The maximum number of deferred requests. Further ones are rejected.
const MAX_DEFERRED_REQUESTS: usize = 1024;

/// A deferred request with its sender and deadline.
struct DeferredRequest {
    from: NodeId,
    message: Message,
    deadline: Moment,
    /// Reserves the request's size in the byte budget until the request leaves the queue.
    _share: ByteReservation,
}

/// A bounded queue of peer requests that this node cannot handle yet.
pub(crate) struct DeferredRequests {
    env: Arc<dyn Env>,
    /// The memory budget for pending requests, to which deferred requests are charged.
    pending: Arc<ByteBudget>,
    waiting: Mutex<VecDeque<DeferredRequest>>,
}

impl DeferredRequests {
    pub(crate) fn new(env: Arc<dyn Env>, pending: Arc<ByteBudget>) -> DeferredRequests {
        DeferredRequests { env, pending, waiting: Mutex::default() }
    }

    /// Defers a request from a peer. If the limit on the number or total size of deferred requests
    /// is reached, returns the request in `Err` instead.
    pub(crate) fn defer(&self, from: NodeId, mut message: Message) -> Result<(), Box<Message>> {
        let left = time_left_mut(&mut message).copied().unwrap_or_default();
        let deadline = self.env.now() + left;
        let mut share = self.pending.new_reservation();
        let mut waiting = self.waiting.lock();
        if waiting.len() == MAX_DEFERRED_REQUESTS
            || !share.try_grow(estimated_message_bytes(&message))
        {
            return Err(Box::new(message));
        }
        waiting.push_back(DeferredRequest { from, message, deadline, _share: share });
        Ok(())
    }

    /// Removes and returns the expired requests. The caller must reject them, so that the sender
    /// knows that an update was not applied and can try another owner.
    pub(crate) fn take_expired(&self) -> Vec<(NodeId, Message)> {
        let now = self.env.now();
        let mut waiting = self.waiting.lock();
        let all = std::mem::take(&mut *waiting).into_iter();
        let (expired, rest): (VecDeque<_>, VecDeque<_>) =
            all.partition(|request| request.deadline <= now);
        *waiting = rest;
        expired.into_iter().map(|DeferredRequest { from, message, .. }| (from, message)).collect()
    }

    /// Drops the deferred requests of a disconnected peer. No reply is needed, because the peer
    /// treats all its requests on a closed connection as lost.
    pub(crate) fn on_disconnected(&self, peer: NodeId) {
        self.waiting.lock().retain(|request| request.from != peer);
    }

    /// Removes and returns all requests in arrival order, with their remaining time updated. A
    /// request with no time left is later rejected like any other expired request.
    pub(crate) fn take_all(&self) -> Vec<(NodeId, Message)> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let now = self.env.now();
        let with_time_left = |DeferredRequest { from, mut message, deadline, .. }| {
            if let Some(left) = time_left_mut(&mut message) {
                *left = deadline.since(now);
            }
            (from, message)
        };
        waiting.into_iter().map(with_time_left).collect()
    }
}

/// Returns a reference to the time left until a request's deadline, or `None` if the message is not
/// a read, write or CRDT update.
fn time_left_mut(message: &mut Message) -> Option<&mut Duration> {
    match message {
        Message::Write(Write { time_left, .. })
        | Message::CrdtUpdate(CrdtUpdate { time_left, .. })
        | Message::Read(Read { time_left, .. }) => Some(time_left),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::message::{ReadMode, RequestId};
    use coterie_core::types::{Key, KeyspaceId};

    use super::*;
    use crate::context::env::SystemEnv;

    fn new_read_request(number: u64, time_left: Duration) -> Message {
        Message::Read(Read {
            request: RequestId(number),
            keyspace: KeyspaceId(7),
            key: Key::from("k"),
            epoch: coterie_core::types::Epoch(0),
            floor: Default::default(),
            mode: ReadMode::Value,
            time_left,
        })
    }

    fn empty_deferred_requests() -> DeferredRequests {
        DeferredRequests::new(Arc::new(SystemEnv::new()), ByteBudget::new(1 << 20))
    }

    #[test]
    fn removed_requests_release_their_byte_budget() {
        let deferred = empty_deferred_requests();
        let long = Duration::from_secs(1000);
        for (from, time_left) in [(1, long), (2, long), (3, Duration::ZERO)] {
            deferred
                .defer(NodeId(from), new_read_request(from, time_left))
                .expect("within the limits");
        }
        let each = deferred.pending.used_bytes() / 3;
        assert!(each > 0);
        deferred.on_disconnected(NodeId(1));
        assert_eq!(deferred.pending.used_bytes(), 2 * each);
        let expired: Vec<NodeId> = deferred.take_expired().iter().map(|(from, _)| *from).collect();
        assert_eq!(expired, [NodeId(3)], "the expired request must be returned for rejection");
        assert_eq!(deferred.pending.used_bytes(), each);
        assert_eq!(deferred.take_all().len(), 1);
        assert_eq!(deferred.pending.used_bytes(), 0);
    }

    #[test]
    fn request_over_byte_limit_is_rejected() {
        let deferred = DeferredRequests::new(Arc::new(SystemEnv::new()), ByteBudget::new(100));
        let request = || new_read_request(1, Duration::from_secs(1));
        deferred.defer(NodeId(1), request()).expect("within the limits");
        assert_eq!(deferred.defer(NodeId(1), request()), Err(Box::new(request())));
    }

    #[test]
    fn requests_are_returned_in_order_with_time_left() {
        let deferred = empty_deferred_requests();
        let long = Duration::from_secs(1000);
        for (number, time_left) in [(1, long), (2, Duration::ZERO), (3, long)] {
            deferred
                .defer(NodeId(number), new_read_request(number, time_left))
                .expect("within the limits");
        }
        let mut taken = deferred.take_all();
        let from: Vec<NodeId> = taken.iter().map(|(from, _)| *from).collect();
        assert_eq!(from, [NodeId(1), NodeId(2), NodeId(3)]);
        let left = taken.iter_mut().filter_map(|(_, message)| time_left_mut(message).copied());
        let left: Vec<Duration> = left.collect();
        assert!(left.iter().all(|left| *left <= long));
        assert_eq!(left[1], Duration::ZERO);
        assert!(deferred.take_all().is_empty());
    }

    #[test]
    fn request_over_count_limit_is_rejected() {
        let deferred = empty_deferred_requests();
        let request = || new_read_request(1, Duration::from_secs(1));
        for _ in 0..MAX_DEFERRED_REQUESTS {
            deferred.defer(NodeId(1), request()).expect("within the limits");
        }
        assert_eq!(deferred.defer(NodeId(1), request()), Err(Box::new(request())));
    }
}
