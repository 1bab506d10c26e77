//! Delivery of one target's hints: what to read, what to send and how fast, when to try again.
//!
//! Hints have ids that grow along the target's hint log. A **window** of them is in memory:
//! fetched in log order, sent within a byte rate, acknowledged in any order. What is finished at
//! the front of the window is reported as a prefix, so that the log can drop it. A restart sends
//! what was finished behind that again, which is harmless, since writes are idempotent.
//!
//! Duties of the driver:
//! 1. Call `on_queued` when the log has hints that were not fetched (at the start too).
//! 2. On `Fetch`, read *every* hint after the given id, in order, up to the bounds, and report
//!    them with `on_fetched`. Keep each row until its acknowledgement.
//! 3. On `Send`, send the hint's row and report how that ended, each time.
//! 4. On `Acknowledge`, drop the log up to that id, and rows still kept up to it.
//! 5. Call `on_tick` at `next_deadline`, and `poll` until `None` after every event.
//!
//! A target that refuses is left alone for a while, since delivery must not add to its load.

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::protocol::pace::{Backoff, Pace, Throttle};
use crate::types::Moment;

/// After a pause, as much is sent at once as the rate allows in this time. Long enough that a
/// driver woken by millisecond timers keeps the rate; short enough not to fill a peer's queue.
const BURST: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeliverySetup {
    /// The rate kept in the long run.
    pub(crate) bytes_per_second: u64,
    pub(crate) in_flight_max: usize,
    /// Bytes of hints in memory from which on no more are fetched.
    pub(crate) window_bytes_max: u64,
    /// How long a hint may stay unanswered before it is sent again: a backstop for a message
    /// that got lost while its stream stood.
    pub(crate) resend_after: Duration,
    /// The pause after a first refusal or loss.
    pub(crate) backoff_min: Duration,
    /// The longest pause.
    pub(crate) backoff_max: Duration,
}

impl DeliverySetup {
    /// The usual bounds at a given rate. 256 in flight keep 16 MiB/s busy at 100-byte values and
    /// a round trip of 2 ms, and fit well within a peer's queue.
    pub(crate) fn at_rate(bytes_per_second: u64) -> Self {
        DeliverySetup {
            bytes_per_second,
            in_flight_max: 256,
            window_bytes_max: 4 << 20,
            resend_after: Duration::from_secs(5),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(10),
        }
    }
}

/// An action that the driver must take next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryEffect {
    /// Read hints from the log and report them with [`Delivery::on_fetched`].
    Fetch {
        after: u64,
        hints_max: usize,
        /// Stop once they reach this many bytes, but read at least one.
        bytes_max: u64,
    },
    Send {
        id: u64,
    },
    /// Every hint up to this id is finished: drop them from the log.
    Acknowledge {
        /// The greatest finished id.
        up_to: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FetchedHint {
    /// Its position in the target's log.
    pub(crate) id: u64,
    /// The bytes that it costs against the rate.
    pub(crate) bytes: u64,
    /// For how long it is worth delivering; `None` if it has expired
    /// ([`crate::protocol::hints::HintPolicy::time_left`]).
    pub(crate) time_left: Option<Duration>,
}

/// The decisions about one target's hints.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    setup: DeliverySetup,
    window: Window,
    throttle: Throttle,
    pace: Pace,
    backoff: Backoff,
    up: bool,
    /// Nothing is fetched or sent before this moment.
    paused_until: Moment,
    fetching: bool,
    more_in_log: bool,
    fetched_up_to: u64,
    /// Finished at the front and not yet reported.
    finished_up_to: Option<u64>,
    finished_count: usize,
    now: Moment,
}

impl Delivery {
    /// Begins with a target that is down and a log that is empty: see `on_target_up`,
    /// `on_queued`. The first fetch asks for ids above 0.
    pub(crate) fn new(setup: DeliverySetup, seed: u64, now: Moment) -> Self {
        Delivery {
            window: Window::new(setup.in_flight_max, setup.window_bytes_max),
            throttle: Throttle::new(setup.bytes_per_second, BURST),
            pace: Pace::WHOLE,
            backoff: Backoff::new(setup.backoff_min, setup.backoff_max, seed),
            up: false,
            paused_until: now,
            fetching: false,
            more_in_log: false,
            fetched_up_to: 0,
            finished_up_to: None,
            finished_count: 0,
            now,
            setup,
        }
    }

    pub(crate) fn on_target_up(&mut self, now: Moment) {
        self.now = now;
        self.up = true;
        self.backoff.on_success();
        self.paused_until = now;
    }

    /// Whether the target can be reached, as far as was told.
    pub(crate) fn is_target_up(&self) -> bool {
        self.up
    }

    /// The target cannot be reached; what was in flight must be sent again.
    pub(crate) fn on_target_down(&mut self, now: Moment) {
        self.now = now;
        self.up = false;
        self.window.requeue_in_flight();
    }

    /// The log has hints that were not fetched yet.
    pub(crate) fn on_queued(&mut self, now: Moment) {
        self.now = now;
        self.more_in_log = true;
    }

    /// The log could not be read; it is tried again after a while.
    pub(crate) fn on_fetch_failed(&mut self, now: Moment) {
        self.now = now;
        self.fetching = false;
        self.more_in_log = true;
        self.pause();
    }

    /// The answer to `Fetch`: hints in log order, and whether the log ends with them.
    pub(crate) fn on_fetched(&mut self, hints: &[FetchedHint], exhausted: bool, now: Moment) {
        self.now = now;
        self.fetching = false;
        self.more_in_log |= !exhausted && !hints.is_empty();
        for hint in hints.iter().filter(|hint| hint.id > self.fetched_up_to) {
            self.window.push(hint, now);
        }
        self.fetched_up_to = hints.last().map_or(0, |hint| hint.id).max(self.fetched_up_to);
        self.retire();
    }

    /// The target has the hint's write durably.
    pub(crate) fn on_ack(&mut self, id: u64, now: Moment) {
        self.now = now;
        if self.window.finish(id) {
            self.backoff.on_success();
            self.retire();
        }
    }

    /// The target refused the hint's write for now, or the transport certainly did not send it.
    pub(crate) fn on_failure(&mut self, id: u64, now: Moment) {
        self.now = now;
        if self.window.requeue(id) {
            self.pause();
        }
    }

    pub(crate) fn on_tick(&mut self, now: Moment) {
        self.now = now;
        self.window.requeue_due(now, self.setup.resend_after);
    }

    /// From here on only this part of the rate is used.
    pub(crate) fn on_pace(&mut self, pace: Pace) {
        self.pace = pace;
    }

    /// Goes on at this rate in place of that of the setup.
    pub(crate) fn on_rate(&mut self, bytes_per_second: u64, now: Moment) {
        self.throttle.set_rate(bytes_per_second, now);
    }

    /// The next action for the driver, which calls this until `None` after each event.
    pub(crate) fn poll(&mut self) -> Option<DeliveryEffect> {
        if let Some(effect) = self.poll_send() {
            return Some(effect);
        }
        self.poll_acknowledge().or_else(|| self.poll_fetch())
    }

    /// When `on_tick` is next needed; `None` while only an event can help.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        if !self.up || self.is_idle() {
            return None;
        }
        let sendable = self.window.has_room_in_flight() && self.window.first_queued().is_some();
        let send_at = sendable.then(|| self.throttle.ready_at());
        let fetch_at = self.may_fetch().then_some(self.paused_until);
        let act_at = send_at.into_iter().chain(fetch_at).min().map(|at| at.max(self.paused_until));
        act_at.into_iter().chain(self.window.due_at(self.setup.resend_after)).min()
    }

    /// True when nothing is left to read, to send or to drop from the log.
    pub(crate) fn is_idle(&self) -> bool {
        self.window.is_empty()
            && self.finished_up_to.is_none()
            && !self.more_in_log
            && !self.fetching
    }
}

impl Delivery {
    fn is_active(&self) -> bool {
        self.up && self.now >= self.paused_until
    }

    /// Leaves the target alone for a while. What fails during a pause was sent before it.
    fn pause(&mut self) {
        if self.now >= self.paused_until {
            self.paused_until = self.now + self.backoff.on_failure();
        }
    }

    fn poll_send(&mut self) -> Option<DeliveryEffect> {
        while self.is_active() && self.window.has_room_in_flight() {
            let (id, next) = self.window.first_queued()?;
            if next.is_expired(self.now) {
                self.window.finish(id);
                self.retire();
                continue;
            }
            if !self.throttle.is_ready(self.now) {
                return None;
            }
            self.throttle.take(self.pace.cost(next.bytes), self.now);
            self.window.send(id, self.now);
            return Some(DeliveryEffect::Send { id });
        }
        None
    }

    /// Reports prefixes in batches of half a window, since dropping from the log costs a write;
    /// and whatever there is once the window is empty or the target gone.
    fn poll_acknowledge(&mut self) -> Option<DeliveryEffect> {
        let enough = self.finished_count >= self.setup.in_flight_max.div_ceil(2);
        if !(enough || self.window.is_empty() || !self.up) {
            return None;
        }
        let up_to = self.finished_up_to.take()?;
        self.finished_count = 0;
        Some(DeliveryEffect::Acknowledge { up_to })
    }

    fn poll_fetch(&mut self) -> Option<DeliveryEffect> {
        if !self.is_active() || !self.may_fetch() {
            return None;
        }
        self.fetching = true;
        self.more_in_log = false;
        Some(DeliveryEffect::Fetch {
            after: self.fetched_up_to,
            hints_max: self.window.room(),
            bytes_max: self.window.room_bytes(),
        })
    }

    /// Fetches when half of the window is free, so that reads are large.
    fn may_fetch(&self) -> bool {
        self.more_in_log
            && !self.fetching
            && self.window.room() >= self.setup.in_flight_max.div_ceil(2)
            && self.window.room_bytes() > self.setup.window_bytes_max / 2
    }

    fn retire(&mut self) {
        while let Some(id) = self.window.pop_finished() {
            self.finished_up_to = Some(id);
            self.finished_count += 1;
        }
    }
}

/// A hint in memory.
#[derive(Clone, Copy, Debug)]
struct Entry {
    bytes: u64,
    /// When it was sent last, if it was.
    sent_at: Option<Moment>,
    /// `None`: expired before it was fetched.
    expires_at: Option<Moment>,
}

impl Entry {
    fn is_expired(&self, now: Moment) -> bool {
        self.expires_at.is_none_or(|at| at < now)
    }
}

/// Entries per hint in flight at most: finished ones behind one that is unanswered take no row's
/// memory, and a log of many small hints should not wait long for it.
const ENTRIES_PER_IN_FLIGHT: usize = 16;

/// Hints by id. Finished ones stay until all before them are finished.
#[derive(Clone, Debug)]
struct Window {
    queued: BTreeMap<u64, Entry>,
    in_flight: BTreeMap<u64, Entry>,
    finished: BTreeSet<u64>,
    /// Bytes of those that are queued or in flight.
    bytes: u64,
    in_flight_max: usize,
    bytes_max: u64,
}

impl Window {
    fn new(in_flight_max: usize, bytes_max: u64) -> Self {
        let (queued, in_flight, finished) = Default::default();
        Window { queued, in_flight, finished, bytes: 0, in_flight_max, bytes_max }
    }

    fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty() && self.finished.is_empty()
    }

    fn has_room_in_flight(&self) -> bool {
        self.in_flight.len() < self.in_flight_max
    }

    /// How many more hints may be fetched.
    fn room(&self) -> usize {
        let entries_max = self.in_flight_max.saturating_mul(ENTRIES_PER_IN_FLIGHT);
        let active = self.queued.len() + self.in_flight.len();
        let room_active = self.in_flight_max.saturating_sub(active);
        room_active.min(entries_max.saturating_sub(active + self.finished.len()))
    }

    fn room_bytes(&self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    fn push(&mut self, hint: &FetchedHint, now: Moment) {
        self.bytes += hint.bytes;
        let expires_at = hint.time_left.map(|left| now + left);
        self.queued.insert(hint.id, Entry { bytes: hint.bytes, sent_at: None, expires_at });
    }

    fn first_queued(&self) -> Option<(u64, Entry)> {
        self.queued.first_key_value().map(|(id, entry)| (*id, *entry))
    }

    fn send(&mut self, id: u64, now: Moment) {
        if let Some(entry) = self.queued.remove(&id) {
            self.in_flight.insert(id, Entry { sent_at: Some(now), ..entry });
        }
    }

    /// Finishes a hint; false if it is unknown or was finished before.
    fn finish(&mut self, id: u64) -> bool {
        let entry = self.queued.remove(&id).or_else(|| self.in_flight.remove(&id));
        self.bytes -= entry.map_or(0, |entry| entry.bytes);
        entry.is_some() && self.finished.insert(id)
    }

    /// The first finished hint, if none before it is left.
    fn pop_finished(&mut self) -> Option<u64> {
        let left = [self.queued.first_key_value(), self.in_flight.first_key_value()];
        let first_left = left.into_iter().flatten().map(|(id, _)| *id).min();
        let first = self.finished.first().copied();
        first.filter(|id| first_left.is_none_or(|left| *id < left))?;
        self.finished.pop_first()
    }

    /// Puts a hint back that is in flight; false if it is not.
    fn requeue(&mut self, id: u64) -> bool {
        let entry = self.in_flight.remove(&id);
        self.queued.extend(entry.map(|entry| (id, entry)));
        entry.is_some()
    }

    /// Puts everything in flight back.
    fn requeue_in_flight(&mut self) {
        self.queued.append(&mut self.in_flight);
    }

    /// Puts back what has been in flight for too long.
    fn requeue_due(&mut self, now: Moment, resend_after: Duration) {
        let is_due = |entry: &Entry| entry.sent_at.is_some_and(|at| at + resend_after <= now);
        let due = self.in_flight.iter().filter(|(_, entry)| is_due(entry));
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        for id in due {
            self.requeue(id);
        }
    }

    /// When the first hint has been in flight for too long.
    fn due_at(&self, resend_after: Duration) -> Option<Moment> {
        let sent_at = self.in_flight.values().filter_map(|entry| entry.sent_at);
        sent_at.min().map(|at| at + resend_after)
    }
}
