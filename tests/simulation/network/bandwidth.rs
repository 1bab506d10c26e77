//! Links with limited bandwidth.
//!
//! Like a real peer stream, a limited link has one bounded queue for each traffic class, and sends
//! one message at a time, highest priority first. A message's latency starts when its last byte
//! has been sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::Moment;
use coterie_net::outbox::QUEUE_LIMITS;
use coterie_net::outbox::cost::estimated_message_bytes;
use coterie_net::peer::link::HTTP2_FRAME_BYTES;

use super::{ConnectionId, Network};

/// One direction of a link with limited bandwidth.
pub(super) struct LimitedLink {
    bytes_per_second: u64,
    queues: BTreeMap<TrafficClass, VecDeque<QueuedMessage>>,
    /// The message that is being sent.
    sending: Option<QueuedMessage>,
    /// The time at which the link finishes sending its latest message.
    busy_until: Moment,
}

struct QueuedMessage {
    /// The message is dropped if this connection closes first.
    connection: ConnectionId,
    class: TrafficClass,
    message: Message,
    bytes: usize,
    queued_at: Moment,
}

impl LimitedLink {
    /// Returns whether the send queue of `class` can take `message`.
    pub(super) fn accepts(&self, class: TrafficClass, message: &Message) -> bool {
        let Some(queue) = self.queues.get(&class).filter(|queue| !queue.is_empty()) else {
            return true;
        };
        let limits = QUEUE_LIMITS[class as usize];
        let queued_bytes: usize = queue.iter().map(|queued| queued.bytes).sum();
        queue.len() < limits.max_messages
            && queued_bytes + estimated_message_bytes(message) <= limits.max_bytes
    }

    /// Returns how many full HTTP/2 DATA frames of the current message have not been sent yet.
    pub(super) fn parts_left(&self, now: Moment) -> u64 {
        let micros = self.busy_until.0.saturating_sub(now.0);
        micros * self.bytes_per_second / 1_000_000 / u64::from(HTTP2_FRAME_BYTES)
    }

    /// Starts sending the next message of the open connection. Returns when that will be finished,
    /// or `None` if no message is queued.
    fn start_next(&mut self, open: Option<ConnectionId>) -> Option<Moment> {
        let next = loop {
            let queued = self.queues.values_mut().find_map(VecDeque::pop_front)?;
            if Some(queued.connection) == open {
                break queued;
            }
        };
        let duration = Duration::from_micros(next.bytes as u64 * 1_000_000 / self.bytes_per_second);
        // Timers have a resolution of a millisecond, so the current time would be too late a start.
        self.busy_until = self.busy_until.max(next.queued_at) + duration;
        self.sending = Some(next);
        Some(self.busy_until)
    }
}

impl Network {
    /// Limits the bandwidth of a link, in one direction.
    pub(crate) fn set_link_bandwidth(&self, from: usize, to: usize, bytes_per_second: u64) {
        let mut state = self.state.lock();
        let link = state.limited.entry((from, to)).or_insert_with(|| LimitedLink {
            bytes_per_second,
            queues: BTreeMap::new(),
            sending: None,
            busy_until: Moment::default(),
        });
        link.bytes_per_second = bytes_per_second;
    }

    /// Limits the bandwidth of every link. Links do not share their bandwidth.
    pub(crate) fn set_bandwidth(&self, bytes_per_second: u64) {
        let machines = self.state.lock().interfaces.len();
        for from in 0..machines {
            (0..machines).for_each(|to| self.set_link_bandwidth(from, to, bytes_per_second));
        }
    }

    /// Queues a message if its link has limited bandwidth, and otherwise transmits it at once.
    pub(super) fn depart(
        self: &Arc<Self>,
        from: usize,
        to: usize,
        class: TrafficClass,
        message: Message,
    ) {
        let mut state = self.state.lock();
        let open = state.endpoints.get(&(from, to)).copied();
        let Some(link) = state.limited.get_mut(&(from, to)) else {
            drop(state);
            return self.transmit(from, to, class, message);
        };
        let Some(connection) = open else { return };
        let bytes = estimated_message_bytes(&message);
        let queued_at = self.scheduler.now();
        let queued = QueuedMessage { connection, class, message, bytes, queued_at };
        link.queues.entry(class).or_default().push_back(queued);
        let is_idle = link.sending.is_none();
        drop(state);
        if is_idle {
            self.advance_link(from, to);
        }
    }

    /// Transmits the message that a limited link has finished sending, and starts the next one.
    fn advance_link(self: &Arc<Self>, from: usize, to: usize) {
        let mut state = self.state.lock();
        let open = state.endpoints.get(&(from, to)).copied();
        let link = state.limited.get_mut(&(from, to)).expect("a limit is never removed");
        let sent = link.sending.take().filter(|sent| Some(sent.connection) == open);
        let finishes = link.start_next(open);
        drop(state);
        if let Some(sent) = sent {
            self.transmit(from, to, sent.class, sent.message);
        }
        if let Some(moment) = finishes {
            let network = self.clone();
            self.scheduler.schedule_at(moment, move || network.advance_link(from, to));
        }
    }
}
