//! The send queue of a peer stream. It consists of one bounded queue for each of the five traffic
//! classes, and these queues are drained in priority order.
//!
//! Many threads push and one stream drains. A push takes one short lock, and wakes the stream only
//! if the stream is waiting. An outbox is created and dropped with its connection, so a message
//! queued for one incarnation of a peer is never sent to the next incarnation.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::NodeId;
use parking_lot::Mutex;

use crate::outbox::cost::estimated_message_bytes;
use crate::transport::SendError;

pub mod cost;
#[cfg(test)]
mod tests;

/// Maximum number of messages per frame. A receiver handles a frame without yielding, at about 1 µs
/// per message, so this limit bounds how long one frame can delay the receiver's other tasks.
pub(crate) const MAX_FRAME_MESSAGES: usize = 1024;

/// Maximum estimated size of a frame. A larger message is sent in a frame of its own.
pub(crate) const MAX_FRAME_BYTES: usize = 256 * 1024;

/// The limits of the send queue for one traffic class. As an exception, an empty queue accepts a
/// message larger than `max_bytes`.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    /// The maximum number of queued messages.
    pub max_messages: usize,
    /// The maximum estimated size of the queued messages.
    pub max_bytes: usize,
}

const MIB: usize = 1024 * 1024;

/// The send queue limits of each traffic class, in the order of [`TrafficClass::ALL`].
///
/// The queue for client requests can absorb about one second of traffic while the peer is slow.
/// Background tasks send more only after the peer has responded, so their queues only need to hold
/// one round trip's worth of messages.
pub const QUEUE_LIMITS: [QueueLimits; TrafficClass::ALL.len()] = [
    QueueLimits { max_messages: 16 * 1024, max_bytes: 32 * MIB },
    QueueLimits { max_messages: 4 * 1024, max_bytes: 8 * MIB },
    QueueLimits { max_messages: 4 * 1024, max_bytes: 8 * MIB },
    QueueLimits { max_messages: 1024, max_bytes: 16 * MIB },
    QueueLimits { max_messages: 1024, max_bytes: 8 * MIB },
];

/// The size that the queues for client requests to all peers share.
const TOTAL_CLIENT_QUEUE_BYTES: usize = 512 * MIB;

/// The smallest queue for client requests, which still absorbs a burst to one busy peer.
const MIN_CLIENT_QUEUE_BYTES: usize = 8 * MIB;

/// The messages waiting to be sent to one peer, in one bounded queue per traffic class.
#[derive(Debug)]
pub(crate) struct Outbox {
    limits: [QueueLimits; TrafficClass::ALL.len()],
    state: Mutex<OutboxState>,
}

impl Outbox {
    /// Creates an empty outbox on a node that has `peers` peers.
    ///
    /// With more peers, each receives a smaller share of the client requests, and more of them can
    /// stall at once. The queue for client requests therefore shrinks.
    pub(crate) fn new(peers: usize) -> Outbox {
        let mut limits = QUEUE_LIMITS;
        let client = &mut limits[TrafficClass::Client as usize];
        let share = TOTAL_CLIENT_QUEUE_BYTES / peers.max(1);
        client.max_bytes = share.clamp(MIN_CLIENT_QUEUE_BYTES, client.max_bytes);
        Outbox { limits, state: Mutex::default() }
    }

    /// Queues a message for sending. `to` is the ID of the destination node, which is only used in
    /// errors.
    pub(crate) fn push(
        &self,
        to: NodeId,
        class: TrafficClass,
        message: Message,
    ) -> Result<(), SendError> {
        let bytes = estimated_message_bytes(&message);
        self.modify_and_wake(|state| {
            if state.closed {
                return Err(SendError::NotConnected { to });
            }
            let queue = &mut state.queues[class as usize];
            let is_queued =
                queue.push(QueuedMessage { message, bytes }, self.limits[class as usize]);
            if is_queued { Ok(()) } else { Err(SendError::QueueFull { to, class }) }
        })
    }

    /// Moves one frame's worth of messages into `batch`, highest priority first. `batch` must be
    /// empty.
    pub(crate) fn drain_one_frame(&self, batch: &mut Vec<Message>) {
        let mut bytes = 0;
        for queue in &mut self.state.lock().queues {
            while let Some(front) = queue.messages.front() {
                let fits =
                    batch.len() < MAX_FRAME_MESSAGES && bytes + front.bytes <= MAX_FRAME_BYTES;
                if !fits && !batch.is_empty() {
                    return;
                }
                bytes += front.bytes;
                batch.extend(queue.pop());
            }
        }
    }

    /// Polls until a message is queued or the outbox is closed.
    pub(crate) fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        let empty = state.queues.iter().all(|queue| queue.messages.is_empty());
        if !empty || state.closed {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Closes the outbox. Queued messages are still sent.
    pub(crate) fn close_gracefully(&self) {
        self.modify_and_wake(|state| state.closed = true);
    }

    /// Closes the outbox and drops the queued messages.
    pub(crate) fn abort(&self) {
        self.modify_and_wake(|state| {
            state.closed = true;
            state.queues = Default::default();
        });
    }

    /// Returns the number of queued messages in each traffic class.
    pub(crate) fn queue_depths(&self) -> [usize; TrafficClass::ALL.len()] {
        let state = self.state.lock();
        std::array::from_fn(|class| state.queues[class].messages.len())
    }

    /// Applies `f` to the outbox state under the lock, then wakes the sending task if it is waiting
    /// for messages.
    fn modify_and_wake<T>(&self, f: impl FnOnce(&mut OutboxState) -> T) -> T {
        let (outcome, waker) = {
            let mut state = self.state.lock();
            (f(&mut state), state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        outcome
    }
}

/// The part of an `Outbox` that its lock protects.
#[derive(Debug, Default)]
struct OutboxState {
    queues: [TrafficClassQueue; TrafficClass::ALL.len()],
    waker: Option<Waker>,
    closed: bool,
}

/// The FIFO queue of messages of one traffic class, with their total size.
#[derive(Debug, Default)]
struct TrafficClassQueue {
    messages: VecDeque<QueuedMessage>,
    bytes: usize,
}

#[derive(Debug)]
struct QueuedMessage {
    message: Message,
    bytes: usize,
}

impl TrafficClassQueue {
    /// Appends a message to the queue. Returns false if the queue is not empty and the message
    /// would exceed its limits.
    fn push(&mut self, queued: QueuedMessage, limits: QueueLimits) -> bool {
        let fits = self.messages.len() < limits.max_messages
            && self.bytes + queued.bytes <= limits.max_bytes;
        if !fits && !self.messages.is_empty() {
            return false;
        }
        self.bytes += queued.bytes;
        self.messages.push_back(queued);
        true
    }

    fn pop(&mut self) -> Option<Message> {
        let queued = self.messages.pop_front()?;
        self.bytes -= queued.bytes;
        debug_assert!(
            !self.messages.is_empty() || self.bytes == 0,
            "invariant: an empty queue has no size"
        );
        Some(queued.message)
    }
}
