//! State machine for delivering the hints stored for one target node: fetching, rate limiting and
//! retries.
//!
//! Hint IDs increase along the target's hint log. A **window** of hints is kept in memory. The
//! hints are fetched in log order, sent at a limited byte rate, and acknowledged by the target in
//! any order. A hint is **finished** once it has been delivered or has expired. The finished prefix
//! of the window is reported so that the log can be truncated. After a restart, finished hints
//! beyond that prefix are sent again, which is harmless because writes are idempotent.
//!
//! The driver (the code that performs I/O for this state machine) must:
//!
//! 1. Call `on_hint_queued` when the log has unfetched hints, including at startup.
//! 2. On `Fetch`, read the hints after the given ID, in order, without skipping any and up to the
//!    limits. Pass them to `on_hints_fetched`. Keep each hint's row until an `Acknowledge` covers
//!    it.
//! 3. On `Send`, send the hint's row and report the result of every attempt.
//! 4. On `Acknowledge`, drop the log and any buffered rows up to that ID.
//! 5. Call `on_tick` at `next_deadline`. After every event, call `poll` until it returns `None`.
//!
//! Delivery backs off when the target rejects a hint, so that retries do not add to the target's
//! load.

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_primitives::backoff::Backoff;

use crate::load::pacing::ThrottleFactor;
use crate::load::rate_limiter::RateLimiter;
use crate::types::Moment;

/// The burst size of the hint delivery rate limiter, expressed as how long sending the burst would
/// take at the full rate. It is long enough to sustain the rate with millisecond timers, and short
/// enough that a burst does not fill a peer's queue.
const BURST: Duration = Duration::from_millis(50);

/// The rate, concurrency and retry settings for delivering hints to one target node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryConfig {
    /// The limit on the average rate at which hints are sent to the target node.
    pub(crate) bytes_per_second: u64,
    pub(crate) max_in_flight: usize,
    /// The total size of buffered hints at which fetching stops.
    pub(crate) max_window_bytes: u64,
    /// How long to wait for a reply before resending a hint. This covers messages that are lost
    /// while the connection stays up.
    pub(crate) resend_after: Duration,
    /// The backoff after the first failure, such as a rejected hint or a failed read of the hint
    /// log.
    pub(crate) min_backoff: Duration,
    /// The upper bound of the backoff.
    pub(crate) max_backoff: Duration,
}

impl DeliveryConfig {
    /// Returns the default delivery limits with the given rate.
    ///
    /// The default of 256 hints in flight is enough to sustain 16 MiB/s with 100-byte values and a
    /// 2 ms round trip, and is small enough to fit well within a peer's queue.
    pub fn with_rate(bytes_per_second: u64) -> Self {
        DeliveryConfig {
            bytes_per_second,
            max_in_flight: 256,
            max_window_bytes: 4 << 20,
            resend_after: Duration::from_secs(5),
            min_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(10),
        }
    }

    /// Returns the delivery limits for a target in another region.
    ///
    /// Throughput between regions is limited by the round-trip time. With 1,024 hints in flight and
    /// a round trip of 80 ms, a node delivers up to 12,800 hints per second to each target.
    pub fn for_remote_region(bytes_per_second: u64) -> Self {
        DeliveryConfig { max_in_flight: 1024, ..DeliveryConfig::with_rate(bytes_per_second) }
    }
}

/// The next action for the driver to take. The driver performs the I/O for [`HintDelivery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryEffect {
    /// Read hints from the log and report them with [`HintDelivery::on_hints_fetched`].
    Fetch {
        /// Read only hints with IDs greater than this one. It is 0 for the first fetch.
        after: u64,
        /// The maximum number of hints to read in this fetch.
        max_hints: usize,
        /// Stop reading at this total size, but read at least one hint.
        max_bytes: u64,
    },
    /// Send the hint with this ID to the target.
    Send {
        /// The hint's position in the target's hint log, as reported in `FetchedHint::id`.
        id: u64,
    },
    /// All hints up to `up_to` have been delivered or have expired, and can be dropped from the
    /// hint log.
    Acknowledge {
        /// The ID of the last hint to drop. It and all earlier hints have been delivered or have
        /// expired.
        up_to: u64,
    },
}

/// The metadata of a hint that the driver has read from the hint log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchedHint {
    /// The hint's position in the target's log.
    pub id: u64,
    /// The size of the hint, which counts against the delivery rate limit.
    pub bytes: u64,
    /// The time until the hint expires, or `None` if it has expired
    /// ([`crate::quorum::hints::HintPolicy::time_until_expiry`]).
    pub time_left: Option<Duration>,
}

/// The state machine that delivers the stored hints for one target node.
#[derive(Clone, Debug)]
pub struct HintDelivery {
    config: DeliveryConfig,
    window: DeliveryWindow,
    rate: RateLimiter,
    throttle_factor: ThrottleFactor,
    backoff: Backoff,
    target_is_up: bool,
    /// The end of the current backoff. No hints are fetched or sent before this moment.
    paused_until: Moment,
    /// Whether a `Fetch` effect has been returned and its result has not been reported yet.
    fetching: bool,
    more_in_log: bool,
    /// The ID of the last hint that was fetched from the log.
    fetched_up_to: u64,
    /// The highest ID such that the hint with that ID and all earlier ones have been delivered or
    /// have expired. `None` if the driver has already been asked to drop those hints from the log.
    finished_up_to: Option<u64>,
    /// The number of delivered or expired hints that the next `Acknowledge` effect will cover.
    finished_count: usize,
    now: Moment,
}

impl HintDelivery {
    /// Creates the state machine, which initially assumes that the target node is down and its hint
    /// log is empty. Call `on_target_up` and `on_hint_queued` to change those assumptions. The
    /// first fetch reads the hints with IDs above 0.
    pub fn new(config: DeliveryConfig, seed: u64, now: Moment) -> Self {
        HintDelivery {
            window: DeliveryWindow::default(),
            rate: RateLimiter::new(config.bytes_per_second, BURST),
            throttle_factor: ThrottleFactor::UNTHROTTLED,
            backoff: Backoff::new(config.min_backoff, config.max_backoff, seed),
            target_is_up: false,
            paused_until: now,
            fetching: false,
            more_in_log: false,
            fetched_up_to: 0,
            finished_up_to: None,
            finished_count: 0,
            now,
            config,
        }
    }

    /// Marks the target as reachable and resets the backoff, so that delivery can resume
    /// immediately.
    pub fn on_target_up(&mut self, now: Moment) {
        self.now = now;
        self.target_is_up = true;
        self.backoff.on_success();
        self.paused_until = now;
    }

    /// Returns true if the target was last reported as up.
    pub fn is_target_up(&self) -> bool {
        self.target_is_up
    }

    /// Marks the target as unreachable, and requeues the hints in flight.
    pub fn on_target_down(&mut self, now: Moment) {
        self.now = now;
        self.target_is_up = false;
        self.window.requeue_all_in_flight();
    }

    /// Notifies the state machine that the target's hint log contains hints that have not been
    /// fetched yet.
    pub fn on_hint_queued(&mut self, now: Moment) {
        self.now = now;
        self.more_in_log = true;
    }

    /// Handles a failure to read the log. The fetch is retried after a backoff.
    pub fn on_fetch_failed(&mut self, now: Moment) {
        self.now = now;
        self.fetching = false;
        self.more_in_log = true;
        self.start_backoff();
    }

    /// Handles the hints that the driver read for a `Fetch` effect. `hints` must be in log order.
    /// `exhausted` is true if the read reached the end of the hint log.
    pub fn on_hints_fetched(&mut self, hints: &[FetchedHint], exhausted: bool, now: Moment) {
        self.now = now;
        self.fetching = false;
        self.more_in_log |= !exhausted && !hints.is_empty();
        for hint in hints.iter().filter(|hint| hint.id > self.fetched_up_to) {
            self.window.push(hint, now);
        }
        self.fetched_up_to = hints.last().map_or(0, |hint| hint.id).max(self.fetched_up_to);
        self.retire_finished_hints();
    }

    /// Handles an acknowledgment: the target has stored the hint's write durably.
    pub fn on_ack(&mut self, id: u64, now: Moment) {
        self.now = now;
        if self.window.mark_finished(id) {
            self.backoff.on_success();
            self.retire_finished_hints();
        }
    }

    /// Handles a failed send: either the target temporarily rejected the hint, or the hint was
    /// definitely not sent.
    pub fn on_send_failed(&mut self, id: u64, now: Moment) {
        self.now = now;
        if self.window.requeue(id) {
            self.start_backoff();
        }
    }

    /// Advances the time, and requeues the in-flight hints that have timed out.
    pub fn on_tick(&mut self, now: Moment) {
        self.now = now;
        self.window.requeue_timed_out(now, self.config.resend_after);
    }

    /// Sets the fraction of the configured delivery rate that may be used from now on.
    pub fn set_throttle_factor(&mut self, throttle_factor: ThrottleFactor) {
        self.throttle_factor = throttle_factor;
    }

    /// Changes the delivery rate.
    pub fn set_rate(&mut self, bytes_per_second: u64, now: Moment) {
        self.rate.set_rate(bytes_per_second, now);
    }

    /// Returns the next effect. After each event, call this method repeatedly until it returns
    /// `None`.
    pub fn poll(&mut self) -> Option<DeliveryEffect> {
        self.poll_send().or_else(|| self.poll_acknowledge()).or_else(|| self.poll_fetch())
    }

    /// Returns the time at which `on_tick` must next be called, or `None` if progress depends on
    /// another event.
    pub fn next_deadline(&self) -> Option<Moment> {
        if !self.target_is_up || self.is_idle() {
            return None;
        }
        // Wake up for the earliest of: the next send, the next fetch (both after any backoff), and
        // the next resend timeout.
        let sendable = self.can_send_more() && self.window.first_queued().is_some();
        let send_at = sendable.then(|| self.rate.ready_at());
        let fetch_at = self.may_fetch().then_some(self.paused_until);
        let act_at = send_at.into_iter().chain(fetch_at).min().map(|at| at.max(self.paused_until));
        act_at.into_iter().chain(self.window.resend_deadline(self.config.resend_after)).min()
    }

    /// Returns true if nothing is left to fetch, send or drop from the log.
    pub(crate) fn is_idle(&self) -> bool {
        self.window.is_empty()
            && self.finished_up_to.is_none()
            && !self.more_in_log
            && !self.fetching
    }

    /// Returns true if hints may be fetched and sent now: the target is up and no backoff is
    /// running.
    fn can_deliver(&self) -> bool {
        self.target_is_up && self.now >= self.paused_until
    }

    /// Pauses fetching and sending for the next backoff interval. Does nothing if a backoff is
    /// already running, because failures reported during it come from sends made before it started.
    fn start_backoff(&mut self) {
        if self.now >= self.paused_until {
            self.paused_until = self.now + self.backoff.on_failure();
        }
    }

    /// Returns a `Send` effect for the next queued hint, if the limits allow sending one.
    fn poll_send(&mut self) -> Option<DeliveryEffect> {
        while self.can_deliver() && self.can_send_more() {
            let (id, next) = self.window.first_queued()?;
            // An expired hint is finished without being sent, so that the log can be truncated past
            // it.
            if next.is_expired(self.now) {
                self.window.mark_finished(id);
                self.retire_finished_hints();
                continue;
            }
            if !self.rate.is_ready(self.now) {
                return None;
            }
            self.rate.charge(self.throttle_factor.rate_limit_cost(next.bytes), self.now);
            self.window.mark_in_flight(id, self.now);
            return Some(DeliveryEffect::Send { id });
        }
        None
    }

    /// Returns an `Acknowledge` effect that lets the driver drop the delivered and expired hints at
    /// the start of the log.
    ///
    /// Truncating the log costs a disk write, so the effect is delayed until at least
    /// `max_in_flight / 2` hints can be dropped at once. It is not delayed if no hints are left in
    /// memory or the target is down.
    fn poll_acknowledge(&mut self) -> Option<DeliveryEffect> {
        let enough = self.finished_count >= self.config.max_in_flight.div_ceil(2);
        if !(enough || self.window.is_empty() || !self.target_is_up) {
            return None;
        }
        let up_to = self.finished_up_to.take()?;
        self.finished_count = 0;
        Some(DeliveryEffect::Acknowledge { up_to })
    }

    /// Returns a `Fetch` effect if more hints should be read from the log now.
    fn poll_fetch(&mut self) -> Option<DeliveryEffect> {
        if !self.can_deliver() || !self.may_fetch() {
            return None;
        }
        self.fetching = true;
        self.more_in_log = false;
        Some(DeliveryEffect::Fetch {
            after: self.fetched_up_to,
            max_hints: self.free_slots(),
            max_bytes: self.free_bytes(),
        })
    }

    /// Returns true if more hints can be fetched from the log now. At least half of the in-memory
    /// window of hints must be free, so that each read fetches many hints.
    fn may_fetch(&self) -> bool {
        self.more_in_log
            && !self.fetching
            && self.free_slots() >= self.config.max_in_flight.div_ceil(2)
            && self.free_bytes() > self.config.max_window_bytes / 2
    }

    fn can_send_more(&self) -> bool {
        self.window.in_flight.len() < self.config.max_in_flight
    }

    /// Returns how many more hints may be fetched.
    fn free_slots(&self) -> usize {
        let max_entries = self.config.max_in_flight.saturating_mul(ENTRIES_PER_IN_FLIGHT);
        let active = self.window.queued.len() + self.window.in_flight.len();
        let free_active = self.config.max_in_flight.saturating_sub(active);
        free_active.min(max_entries.saturating_sub(active + self.window.finished.len()))
    }

    fn free_bytes(&self) -> u64 {
        self.config.max_window_bytes.saturating_sub(self.window.bytes)
    }

    /// Removes the delivered and expired hints at the start of the in-memory window, and records
    /// the last of their IDs for the next `Acknowledge` effect.
    fn retire_finished_hints(&mut self) {
        while let Some(id) = self.window.pop_finished() {
            self.finished_up_to = Some(id);
            self.finished_count += 1;
        }
    }
}

/// The size and timing of one hint that has been fetched from the log and awaits delivery.
#[derive(Clone, Copy, Debug)]
struct BufferedHint {
    bytes: u64,
    /// When the hint was last sent, if ever.
    sent_at: Option<Moment>,
    /// When the hint expires. `None` if it had expired before it was fetched.
    expires_at: Option<Moment>,
}

impl BufferedHint {
    fn is_expired(&self, now: Moment) -> bool {
        self.expires_at.is_none_or(|at| at < now)
    }
}

/// The maximum number of hints that are tracked in memory, as a multiple of `max_in_flight`.
///
/// A delivered hint stays tracked until all earlier hints are delivered too, but only its ID is
/// kept. The multiple is large so that one slow hint does not stall the delivery of later ones.
const ENTRIES_PER_IN_FLIGHT: usize = 16;

/// The hints that have been fetched from the log into memory, by ID. A hint is finished once it has
/// been delivered or has expired. A finished hint stays in the window until all earlier hints are
/// finished too.
#[derive(Clone, Debug, Default)]
struct DeliveryWindow {
    queued: BTreeMap<u64, BufferedHint>,
    in_flight: BTreeMap<u64, BufferedHint>,
    finished: BTreeSet<u64>,
    /// The total size of the hints that are waiting to be sent or are in flight.
    bytes: u64,
}

impl DeliveryWindow {
    fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty() && self.finished.is_empty()
    }

    fn push(&mut self, hint: &FetchedHint, now: Moment) {
        self.bytes += hint.bytes;
        let expires_at = hint.time_left.map(|left| now + left);
        self.queued.insert(hint.id, BufferedHint { bytes: hint.bytes, sent_at: None, expires_at });
    }

    fn first_queued(&self) -> Option<(u64, BufferedHint)> {
        self.queued.first_key_value().map(|(id, entry)| (*id, *entry))
    }

    fn mark_in_flight(&mut self, id: u64, now: Moment) {
        if let Some(entry) = self.queued.remove(&id) {
            self.in_flight.insert(id, BufferedHint { sent_at: Some(now), ..entry });
        }
    }

    /// Marks a hint as finished, meaning delivered or expired. Returns false if the hint is unknown
    /// or already finished.
    fn mark_finished(&mut self, id: u64) -> bool {
        let entry = self.queued.remove(&id).or_else(|| self.in_flight.remove(&id));
        self.bytes -= entry.map_or(0, |entry| entry.bytes);
        entry.is_some() && self.finished.insert(id)
    }

    /// Removes and returns the first finished hint, unless an earlier hint is unfinished.
    fn pop_finished(&mut self) -> Option<u64> {
        let unfinished = [self.queued.first_key_value(), self.in_flight.first_key_value()];
        let first_unfinished = unfinished.into_iter().flatten().map(|(id, _)| *id).min();
        let first = self.finished.first().copied();
        first.filter(|id| first_unfinished.is_none_or(|unfinished_id| *id < unfinished_id))?;
        self.finished.pop_first()
    }

    /// Moves an in-flight hint back to the queue, so that it is sent again. Returns false if it was
    /// not in flight.
    fn requeue(&mut self, id: u64) -> bool {
        let entry = self.in_flight.remove(&id);
        self.queued.extend(entry.map(|entry| (id, entry)));
        entry.is_some()
    }

    /// Requeues all hints in flight.
    fn requeue_all_in_flight(&mut self) {
        self.queued.append(&mut self.in_flight);
    }

    /// Requeues the hints that have been in flight for at least `resend_after`.
    fn requeue_timed_out(&mut self, now: Moment, resend_after: Duration) {
        let is_timed_out =
            |entry: &BufferedHint| entry.sent_at.is_some_and(|at| at + resend_after <= now);
        let timed_out = self.in_flight.iter().filter(|(_, entry)| is_timed_out(entry));
        let timed_out: Vec<u64> = timed_out.map(|(id, _)| *id).collect();
        for id in timed_out {
            self.requeue(id);
        }
    }

    /// Returns the time at which the oldest hint in flight times out.
    fn resend_deadline(&self, resend_after: Duration) -> Option<Moment> {
        let sent_at = self.in_flight.values().filter_map(|entry| entry.sent_at);
        sent_at.min().map(|at| at + resend_after)
    }
}
