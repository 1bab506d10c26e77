//! Flow control for the rows that transfers, refills and anti-entropy copy between nodes.
//!
//! A copy works on many partitions at once, and takes a [`CopyPermit`] for each batch of rows. The
//! permits of one kind of copy share a *window*, which limits their bytes, and are reserved from the
//! node's memory budget.
//!
//! A large window hides the round trip to a distant peer. On a slow link it would delay client
//! requests, and under a rate limit it would cause bursts. The window therefore grows only by the
//! bytes that arrive promptly, and shrinks whenever a batch has to wait.
//!
//! A peer with a hung disk holds its permits until they time out. After a timeout, its [`CopyRoute`]
//! gets one permit at a time until a batch succeeds, so that it cannot fill the window again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::types::{Moment, NodeId};
use coterie_net::budget::ByteReservation;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::pacing::PacedRateLimiter;
use crate::context::progress::idle;
use crate::replica::LocalNode;

/// The initial and minimum size of a window.
const MIN_WINDOW_BYTES: usize = 1 << 20;

/// The window shrinks if a response takes this much longer than the peer's fastest one.
const MAX_QUEUEING_DELAY: Duration = Duration::from_millis(50);

/// The window shrinks if a batch waits this long for admission, the rate limit or memory.
const MAX_START_DELAY: Duration = Duration::from_millis(2);

/// After this long without a response, the measurements of the network are outdated.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A shrinking window, and the estimate of overruns, lose one part in this many at each step.
const DECAY_DIVISOR: usize = 16;

/// The peer and the direction of a batch. A peer whose writes hang may still serve reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CopyRoute {
    To(NodeId),
    From(NodeId),
}

/// Limits the rate and the bytes in flight of one kind of copy.
pub(super) struct CopyWindow {
    local: Arc<LocalNode>,
    class: TrafficClass,
    /// Permits wait for this limit. Their holders charge it with what they have copied.
    pub(super) rate: PacedRateLimiter,
    state: Mutex<WindowState>,
    released: Notify,
}

impl CopyWindow {
    /// Creates a window that grows to `max_bytes`, or to half of the pool for copies if that is less.
    pub(super) fn new(
        local: &Arc<LocalNode>,
        class: TrafficClass,
        rate: PacedRateLimiter,
        max_bytes: usize,
    ) -> CopyWindow {
        let max_bytes = max_bytes.min(local.admission.memory.copies.max_bytes / 2);
        let state = Mutex::new(WindowState { max_bytes, ..WindowState::default() });
        CopyWindow { local: Arc::clone(local), class, rate, state, released: Notify::new() }
    }

    /// Waits until a batch of about `expected_bytes` may be copied. The caller must not hold another
    /// permit. `route` is `None` if the batch may use several peers. This method is cancel safe.
    ///
    /// A caller that has just dropped a permit goes ahead of the waiting ones, so that a small window
    /// finishes a few partitions before it starts others.
    pub(super) async fn acquire(
        &self,
        route: Option<CopyRoute>,
        expected_bytes: usize,
    ) -> CopyPermit<'_> {
        let env = &self.local.env;
        let admission = &self.local.admission;
        let bytes = loop {
            let released = self.released.notified();
            if let Some(bytes) = self.state.lock().try_take(route, expected_bytes, env.now()) {
                break bytes;
            }
            idle(released).await;
        };
        let memory = admission.memory.copies.new_reservation();
        let mut permit =
            CopyPermit { window: self, route, expected_bytes, bytes, memory, has_waited: false };
        let started = env.now();
        // Client traffic has priority.
        admission.wait_until_admitted(self.class).await;
        self.rate.wait_until_ready().await;
        permit.memory = idle(admission.memory.copies.reserve(bytes)).await;
        permit.has_waited = env.now().since(started) >= MAX_START_DELAY;
        permit
    }
}

/// One batch's part of a [`CopyWindow`]. It must be held until the rows are stored.
pub(super) struct CopyPermit<'w> {
    window: &'w CopyWindow,
    route: Option<CopyRoute>,
    expected_bytes: usize,
    /// The bytes that were taken from the window.
    bytes: usize,
    memory: ByteReservation,
    has_waited: bool,
}

impl CopyPermit<'_> {
    /// Extends the reservation if the batch, which now has `bytes`, is larger than expected.
    pub(super) fn grow_to(&mut self, bytes: usize) {
        self.memory.force_grow(bytes.saturating_sub(self.memory.bytes()));
    }

    /// Records the end of a request to `peer` that has copied `bytes`.
    pub(super) fn on_response(&mut self, peer: NodeId, sent_at: Moment, bytes: usize) {
        self.grow_to(bytes);
        let mut state = self.window.state.lock();
        state.set_timed_out(self.route, false);
        state.record_overrun(bytes.saturating_sub(self.expected_bytes));
        let delay = state.measure_queueing_delay(peer, sent_at, self.window.local.env.now());
        match self.has_waited || delay > MAX_QUEUEING_DELAY {
            true => state.shrink(),
            false => state.grow(bytes),
        }
    }

    /// Records that the batch has timed out.
    pub(super) fn on_timeout(&self) {
        self.window.state.lock().set_timed_out(self.route, true);
    }
}

impl Drop for CopyPermit<'_> {
    fn drop(&mut self) {
        self.window.state.lock().release(self.route, self.bytes);
        self.window.released.notify_waiters();
    }
}

#[derive(Default)]
struct WindowState {
    max_bytes: usize,
    /// The size of the window above [`MIN_WINDOW_BYTES`].
    extra_bytes: usize,
    used_bytes: usize,
    /// By how much recent batches have exceeded their expected size, because their rows were large.
    overrun_bytes: usize,
    /// The fastest response of each peer.
    round_trips: BTreeMap<NodeId, Duration>,
    last_response: Moment,
    /// The number of permits of each route that has any.
    permits: BTreeMap<CopyRoute, usize>,
    /// The routes whose last batch has timed out.
    timed_out: BTreeSet<CopyRoute>,
}

impl WindowState {
    /// Takes space for a batch and returns its size, unless the window is full. The last batch may
    /// exceed the window, so that small ones cannot starve a large one.
    fn try_take(
        &mut self,
        route: Option<CopyRoute>,
        expected_bytes: usize,
        now: Moment,
    ) -> Option<usize> {
        if now >= self.last_response + IDLE_TIMEOUT {
            self.extra_bytes = 0;
            self.round_trips.clear();
        }
        if self.used_bytes >= MIN_WINDOW_BYTES + self.extra_bytes {
            return None;
        }
        if let Some(route) = route {
            if self.timed_out.contains(&route) && self.permits.contains_key(&route) {
                return None;
            }
            *self.permits.entry(route).or_default() += 1;
        }
        let bytes = expected_bytes + self.overrun_bytes;
        self.used_bytes += bytes;
        Some(bytes)
    }

    fn release(&mut self, route: Option<CopyRoute>, bytes: usize) {
        self.used_bytes -= bytes;
        let Some(route) = route else { return };
        match self.permits.get_mut(&route) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.permits.remove(&route),
        }
    }

    fn set_timed_out(&mut self, route: Option<CopyRoute>, has_timed_out: bool) {
        let Some(route) = route else { return };
        if has_timed_out {
            self.timed_out.insert(route);
        } else {
            self.timed_out.remove(&route);
        }
    }

    fn record_overrun(&mut self, bytes: usize) {
        let decayed = self.overrun_bytes - self.overrun_bytes / DECAY_DIVISOR;
        self.overrun_bytes = bytes.min(self.max_bytes).max(decayed);
    }

    /// Returns how much longer a response took than the fastest one from `peer`.
    fn measure_queueing_delay(&mut self, peer: NodeId, sent_at: Moment, now: Moment) -> Duration {
        self.last_response = now;
        let latency = now.since(sent_at);
        let round_trip = self.round_trips.entry(peer).or_insert(latency);
        *round_trip = latency.min(*round_trip);
        latency.saturating_sub(*round_trip)
    }

    fn grow(&mut self, bytes: usize) {
        let max_extra_bytes = self.max_bytes.saturating_sub(MIN_WINDOW_BYTES);
        self.extra_bytes = (self.extra_bytes + bytes).min(max_extra_bytes);
    }

    fn shrink(&mut self) {
        let step = (MIN_WINDOW_BYTES + self.extra_bytes) / DECAY_DIVISOR;
        self.extra_bytes = self.extra_bytes.saturating_sub(step);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW_BATCHES: usize = 4;
    const BATCH_BYTES: usize = MIN_WINDOW_BYTES / WINDOW_BATCHES;

    /// Takes as many batches as `route` may have, and returns their number.
    fn fill(state: &mut WindowState, route: Option<CopyRoute>) -> usize {
        std::iter::from_fn(|| state.try_take(route, BATCH_BYTES, Moment(0))).count()
    }

    fn release(state: &mut WindowState, route: Option<CopyRoute>, batches: usize) {
        (0..batches).for_each(|_| state.release(route, BATCH_BYTES));
    }

    #[test]
    fn peer_that_has_timed_out_leaves_the_window_to_others_until_it_responds() {
        let hung = Some(CopyRoute::To(NodeId(1)));
        let healthy = Some(CopyRoute::To(NodeId(2)));
        let mut state = WindowState::default();
        assert_eq!(fill(&mut state, hung), WINDOW_BATCHES);
        assert_eq!(fill(&mut state, healthy), 0);
        state.set_timed_out(hung, true);
        release(&mut state, hung, WINDOW_BATCHES);

        // The peer still serves reads.
        state.set_timed_out(Some(CopyRoute::From(NodeId(1))), false);
        assert_eq!(fill(&mut state, hung), 1);
        assert_eq!(fill(&mut state, healthy), WINDOW_BATCHES - 1);
        release(&mut state, healthy, WINDOW_BATCHES - 1);

        state.set_timed_out(hung, false);
        release(&mut state, hung, 1);
        assert_eq!(fill(&mut state, hung), WINDOW_BATCHES);
    }
}
