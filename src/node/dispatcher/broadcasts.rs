//! Queues the broadcasts that peers send, so that a separate task can execute them in order.
//!
//! Clients control how long it takes to match messages against patterns. If the task that receives
//! from a peer did that work, it would delay all later messages from that peer, including Raft's.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::message::{Broadcast, BroadcastOperation, TopicMessage};
use coterie_core::types::{Key, NodeId};
use coterie_net::budget::{ByteBudget, ByteReservation};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A broadcast that has not been executed yet. It counts against the limit until it is dropped.
pub(super) struct QueuedBroadcast {
    pub(super) from: NodeId,
    pub(super) broadcast: Broadcast,
    _reservation: ByteReservation,
}

/// A bounded queue of broadcasts with one consumer.
pub(crate) struct BroadcastQueue {
    waiting: Mutex<VecDeque<QueuedBroadcast>>,
    budget: Arc<ByteBudget>,
    pushed: Notify,
}

impl BroadcastQueue {
    /// Creates a queue that is full once it holds `max_bytes`.
    pub(crate) fn new(max_bytes: usize) -> BroadcastQueue {
        BroadcastQueue {
            waiting: Mutex::default(),
            budget: ByteBudget::new(max_bytes),
            pushed: Notify::new(),
        }
    }

    /// Adds a broadcast, or returns false if the queue is full.
    pub(super) fn try_push(&self, from: NodeId, mut broadcast: Broadcast) -> bool {
        if self.budget.used_bytes() >= self.budget.max_bytes {
            return false;
        }
        if let BroadcastOperation::Publish(messages) = &mut broadcast.operation {
            // A payload is a slice of its frame, and would keep the whole frame in memory.
            for message in messages {
                message.payload = Bytes::copy_from_slice(&message.payload);
            }
        }
        let mut reservation = self.budget.new_reservation();
        reservation.force_grow(size_of::<QueuedBroadcast>() + heap_bytes(&broadcast.operation));
        let queued = QueuedBroadcast { from, broadcast, _reservation: reservation };
        self.waiting.lock().push_back(queued);
        self.pushed.notify_one();
        true
    }

    /// Waits for a broadcast, and removes the oldest one. This is cancel safe.
    pub(super) async fn pop(&self) -> QueuedBroadcast {
        loop {
            if let Some(queued) = self.waiting.lock().pop_front() {
                return queued;
            }
            self.pushed.notified().await;
        }
    }
}

fn heap_bytes(operation: &BroadcastOperation) -> usize {
    match operation {
        BroadcastOperation::Publish(messages) => {
            messages.iter().map(|message| size_of::<TopicMessage>() + message.size_bytes()).sum()
        }
        BroadcastOperation::CountSubscribers(names) => {
            names.iter().map(|name| size_of::<Key>() + name.0.len()).sum()
        }
        BroadcastOperation::ListTopics(prefix) => prefix.0.len(),
        BroadcastOperation::ListPatterns => 0,
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::message::{Namespace, RequestId};

    use super::*;

    #[tokio::test]
    async fn queue_keeps_order_and_rejects_broadcasts_while_full() {
        let queue = BroadcastQueue::new(10_000);
        let message = TopicMessage { topic: Key::from("news"), payload: vec![0; 6000].into() };
        let push = |sender| {
            let operation = BroadcastOperation::Publish(vec![message.clone()]);
            let broadcast = Broadcast { request: RequestId(1), namespace: Namespace(1), operation };
            queue.try_push(NodeId(sender), broadcast)
        };
        assert_eq!([1, 2, 3].map(push), [true, true, false]);
        assert_eq!(queue.pop().await.from, NodeId(1));
        assert!(push(4));
        assert_eq!(queue.pop().await.from, NodeId(2));
        assert_eq!(queue.pop().await.from, NodeId(4));
    }
}
