//! Pauses the watches of clients that do not read their responses.
//!
//! A watch that is paused holds no changes, and continues from its position. It does not time out,
//! because the port closes the connections that stay stalled while their budget is scarce.
//!
//! Unread events may use three quarters of the user's share of their pool, and one connection a
//! fifth of that. A connection may always have 16 KiB of unread events.

use std::sync::Arc;
use std::time::Duration;

use coterie_net::budget::{ByteBudget, MAX_SMALL_MESSAGE_BYTES};
use coterie_net::connections::ConnectionState;

/// The memory that a connection must leave free for others, as a multiple of its unread responses.
const FREE_PER_UNREAD: usize = 4;

/// The first delay of a paused watch. Later delays double.
const MIN_DELAY: Duration = Duration::from_millis(4);

/// The longest delay of a paused watch.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// The number of different delays among watches that were paused at the same time.
const JITTER_STEPS: u32 = 64;

/// Decides whether one watch may send events.
pub(super) struct SendGate {
    /// The user's share of the budget for unread responses.
    responses: Arc<ByteBudget>,
    pub(super) connection: Option<Arc<ConnectionState>>,
    /// The size of the events that the watch is waiting to send.
    waiting_bytes: Option<usize>,
    delay: Duration,
    jitter: u32,
}

impl SendGate {
    pub(super) fn new(responses: &Arc<ByteBudget>, watch_id: u64) -> SendGate {
        SendGate {
            responses: Arc::clone(responses),
            connection: None,
            waiting_bytes: None,
            delay: MIN_DELAY,
            jitter: watch_id as u32 % JITTER_STEPS,
        }
    }

    /// Returns whether `bytes` of events may be sent now. If not, pauses the watch.
    pub(super) fn admit(&mut self, bytes: usize) -> bool {
        let fits = self.fits(bytes);
        if fits {
            self.delay = MIN_DELAY;
        } else {
            self.waiting_bytes = Some(bytes);
        }
        fits
    }

    /// Returns how long the watch must sleep before it checks again, or `None` if it is not paused.
    pub(super) fn next_delay(&mut self) -> Option<Duration> {
        if self.fits(self.waiting_bytes?) {
            self.waiting_bytes = None;
            return None;
        }
        let delay = self.delay;
        self.delay = MAX_DELAY.min(2 * delay);
        Some(delay - delay / 2 * self.jitter / JITTER_STEPS)
    }

    /// A quarter of the budget is left for small events to clients that keep up.
    fn fits(&self, bytes: usize) -> bool {
        let unread = self.connection.as_ref().map_or(0, |connection| connection.unread_bytes());
        let usage = self.responses.used_bytes() + FREE_PER_UNREAD * unread;
        let is_full =
            usage >= self.responses.max_bytes / 4 * 3 || self.responses.exceeds_total(0, bytes);
        !is_full || unread + bytes <= MAX_SMALL_MESSAGE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_pauses_while_the_common_total_is_exhausted() {
        const MIB: usize = 1 << 20;
        let total = ByteBudget::new(16 * MIB);
        let responses = ByteBudget::within(Some(&total), 16 * MIB);
        let mut unread = responses.new_reservation();
        unread.force_grow(2 * MIB);
        let mut other_pools = total.new_reservation();
        other_pools.force_grow(14 * MIB);
        let mut gate = SendGate::new(&responses, 0);
        assert!(!gate.admit(MIB));
        drop(other_pools);
        assert_eq!(gate.next_delay(), None);
    }
}
