//! Flow control for the bulk transfers that bring a replica up to date.
//!
//! A fixed window is either too small for a distant replica or large enough to fill the send queue
//! of a slow link, which delays heartbeats and client requests. This window grows while
//! acknowledgments arrive about as fast as the fastest one so far, and shrinks once they are delayed
//! by a queue, as in TCP Vegas (Brakmo and Peterson, 1995).
//!
//! A fixed message size has a similar problem: heartbeats wait behind the message that a link is
//! sending, and a follower that misses them forgets its leader. [`MessageSize`] therefore follows the
//! rate at which the link delivers data.

/// The maximum number of unacknowledged messages.
const MAX_MESSAGES: usize = 32;

/// Delays alone never shrink the window below this size, so that the next message is already on its
/// way while the receiver stores one.
const MIN_PIPELINED_MESSAGES: usize = 2;

/// The queueing delay, in ticks, above which the window shrinks.
const MAX_QUEUEING_TICKS: u64 = 3;

/// The number of ticks without an acknowledgment, in addition to two round trips, after which a
/// message is considered lost.
const LOSS_TICKS: u64 = 40;

/// Limits the round trip in the loss timeout, because the first sample may include an outage.
const MAX_ROUND_TRIP_TICKS: u64 = 40;

/// The initial and minimum size of a message.
const MIN_MESSAGE_BYTES: usize = 16 << 10;

/// Messages grow if acknowledgments are at most this many ticks apart. Twice as large a message then
/// adds no more delay than the window tolerates.
const FAST_DELIVERY_TICKS: u64 = 1;

/// Messages shrink if acknowledgments are more than this many ticks apart, which is half the election
/// timeout.
const SLOW_DELIVERY_TICKS: u64 = 10;

/// The number of messages that a sender may have in flight. It starts at one.
#[derive(Clone, Copy, Debug)]
pub struct SendWindow {
    size: usize,
    /// The shortest time from sending a message to its acknowledgment.
    round_trip_ticks: Option<u64>,
}

impl Default for SendWindow {
    fn default() -> Self {
        SendWindow { size: 1, round_trip_ticks: None }
    }
}

impl SendWindow {
    /// Returns the number of messages that may be unacknowledged.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns the number of ticks after which an unacknowledged message is considered lost.
    pub fn timeout_ticks(&self) -> u64 {
        LOSS_TICKS + 2 * self.round_trip_ticks.unwrap_or(0).min(MAX_ROUND_TRIP_TICKS)
    }

    /// Records that a message was acknowledged `latency_ticks` after it was first sent.
    pub fn on_acknowledged(&mut self, latency_ticks: u64) {
        let round_trip = self.round_trip_ticks.unwrap_or(u64::MAX).min(latency_ticks);
        self.round_trip_ticks = Some(round_trip);
        let is_delayed = latency_ticks > round_trip + MAX_QUEUEING_TICKS;
        let size = if is_delayed { self.size - 1 } else { self.size + 1 };
        self.size = size.clamp(MIN_PIPELINED_MESSAGES, MAX_MESSAGES);
    }

    /// Records that a message was lost or rejected.
    pub fn on_loss(&mut self) {
        self.size = 1;
    }
}

/// The target size of the messages of a transfer. It starts small.
#[derive(Clone, Copy, Debug)]
pub struct MessageSize {
    bytes: usize,
    max_bytes: usize,
}

impl MessageSize {
    /// Returns the initial size for messages of up to `max_bytes`.
    pub fn new(max_bytes: usize) -> MessageSize {
        MessageSize { bytes: MIN_MESSAGE_BYTES, max_bytes }
    }

    /// Returns the target size of the next message.
    pub fn bytes(&self) -> usize {
        self.bytes.min(self.max_bytes)
    }

    /// Records that a message of `bytes` was acknowledged after the sender had waited `ticks` for any
    /// reply.
    pub fn on_acknowledged(&mut self, bytes: usize, ticks: u64) {
        if ticks <= FAST_DELIVERY_TICKS {
            self.bytes = self.bytes.max(2 * bytes);
        } else if ticks > SLOW_DELIVERY_TICKS {
            self.bytes = MIN_MESSAGE_BYTES.max(self.bytes() / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_size_follows_the_rate_of_the_link() {
        let mut size = MessageSize::new(256 << 10);
        let kib_after_transfer_at = |kib_per_tick: usize| {
            for _ in 0..8 {
                let bytes = size.bytes();
                size.on_acknowledged(bytes, (bytes / (kib_per_tick << 10)) as u64);
            }
            size.bytes() >> 10
        };
        assert_eq!([5, 32, 1000, 5, 1].map(kib_after_transfer_at), [16, 64, 256, 32, 16]);
    }

    #[test]
    fn window_grows_until_acknowledgments_are_delayed() {
        let mut window = SendWindow::default();
        let mut size_after = |count, latency_ticks| {
            (0..count).for_each(|_| window.on_acknowledged(latency_ticks));
            window.size()
        };
        assert_eq!(size_after(0, 6), 1);
        assert_eq!(size_after(4, 6), 5);
        assert_eq!(size_after(100, 6 + MAX_QUEUEING_TICKS), MAX_MESSAGES);
        assert_eq!(size_after(100, 7 + MAX_QUEUEING_TICKS), MIN_PIPELINED_MESSAGES);
        window.on_loss();
        assert_eq!((window.size(), window.timeout_ticks()), (1, LOSS_TICKS + 12));
    }
}
