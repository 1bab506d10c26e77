//! Detects that this node has hung, for example because its process was stopped.
//!
//! After a hang, a request may be followed by its cancellation in a socket buffer: a client has
//! timed out and closed its connection, or a peer has cancelled a forwarded write. The client may
//! already have resent the request elsewhere.
//!
//! A busy machine can stall a node too, so the response depends on the length of the hang. After
//! any hang, components that start writes *pause* while the node reads its sockets, which only
//! delays requests. Only a hang that is long, or longer than a request's timeout, makes the node
//! reject requests. The time after a long hang is the *recovery*.
//!
//! A hang is a gap between two calls to the detector. Every call checks for one, because any task
//! may be the first to run after a hang.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::plant;
use coterie_core::types::Moment;

/// The shortest gap that counts as a hang.
const MIN_HANG_TIME: Duration = Duration::from_millis(500);

/// The shortest gap that counts as a long hang. This equals the default request timeout, so a
/// request that has waited through such a hang is overdue anyway.
const MIN_LONG_HANG_TIME: Duration = Duration::from_secs(2);

/// How long after a hang the node may still find input that arrived during it, for example on a
/// connection that has not been accepted yet.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

/// The length of a pause.
const PAUSE_TIME: Duration = Duration::from_millis(100);

/// Calls are recorded at most this often, so that threads do not contend for a cache line.
const RESOLUTION: Duration = Duration::from_millis(10);

/// The shortest wait of a request that may have arrived during a hang. In this time, its connection
/// reads the input that follows it.
const MIN_REQUEST_PAUSE: Duration = Duration::from_millis(10);

/// A hang through which a request may have waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hang {
    ended_at: Moment,
    length: Duration,
}

impl Hang {
    /// Returns whether a caller with this timeout may have given up during the hang. A long hang
    /// outlasts any timeout, because a caller need not send the one that it uses.
    pub(crate) fn outlasts(self, timeout: Duration) -> bool {
        self.length >= timeout.min(MIN_LONG_HANG_TIME)
    }

    /// Returns when the node will have found the cancellation of a request that it read at `read_at`.
    pub(crate) fn cancellation_found_at(self, read_at: Moment) -> Moment {
        (self.ended_at + PAUSE_TIME).max(read_at + MIN_REQUEST_PAUSE)
    }
}

/// Tracks this node's last hang. Each field holds microseconds, like a [`Moment`].
pub struct HangDetector {
    /// The last recorded call, or `u64::MAX` before the first tick.
    last_call: AtomicU64,
    /// The end of the last hang, or 0 if there was none.
    last_hang: AtomicU64,
    last_hang_length: AtomicU64,
    /// The end of the last long hang, or 0 if there was none.
    last_long_hang: AtomicU64,
}

impl HangDetector {
    pub(crate) fn new() -> HangDetector {
        HangDetector {
            last_call: AtomicU64::new(u64::MAX),
            last_hang: AtomicU64::new(0),
            last_hang_length: AtomicU64::new(0),
            last_long_hang: AtomicU64::new(0),
        }
    }

    /// Records that the node is running, so that idle time is not mistaken for a hang. The first
    /// tick enables the detector, and from then on ticks must be much more frequent than
    /// `MIN_HANG_TIME`.
    pub(crate) fn tick(&self, now: Moment) {
        self.record_call(now);
        self.last_call.store(now.0, Ordering::Release);
    }

    /// Returns whether a long hang has just ended, so that the node's input may be outdated.
    pub fn is_recovering(&self, now: Moment) -> bool {
        self.record_call(now);
        recent_end(&self.last_long_hang, now).is_some()
    }

    /// Returns whether the caller must start a pause, and if so, sets `paused_until` to its end.
    ///
    /// `paused_until` holds the end of the caller's previous pause, so each caller pauses once for
    /// each hang.
    pub fn start_pause(&self, now: Moment, paused_until: &mut Moment) -> bool {
        self.record_call(now);
        let is_new = recent_end(&self.last_hang, now).is_some_and(|ended| ended > *paused_until);
        if is_new {
            *paused_until = now + PAUSE_TIME;
        }
        is_new
    }

    /// Returns a hang through which a request may have waited, in a socket buffer or in this node,
    /// if the node has read it at `read_at`. A long hang takes precedence over a later short one.
    pub(crate) fn hang_of_request(&self, read_at: Moment, now: Moment) -> Option<Hang> {
        self.record_call(now);
        if let Some(ended_at) = recent_end(&self.last_long_hang, read_at) {
            return Some(Hang { ended_at, length: MIN_LONG_HANG_TIME });
        }
        let ended_at = recent_end(&self.last_hang, read_at)?;
        let length = Duration::from_micros(self.last_hang_length.load(Ordering::Relaxed));
        Some(Hang { ended_at, length })
    }

    /// Returns when the last long hang ended, or `now` if no call has followed it yet.
    pub(super) fn last_long_hang_end(&self, now: Moment) -> Moment {
        match now.since(Moment(self.last_call.load(Ordering::Acquire))) >= MIN_LONG_HANG_TIME {
            true => now,
            false => Moment(self.last_long_hang.load(Ordering::Relaxed)),
        }
    }

    fn record_call(&self, now: Moment) {
        plant!(HangIgnored, return);
        let gap = now.since(Moment(self.last_call.load(Ordering::Acquire)));
        if gap >= MIN_HANG_TIME {
            let length = u64::try_from(gap.as_micros()).unwrap_or(u64::MAX);
            self.last_hang_length.store(length, Ordering::Relaxed);
            self.last_hang.fetch_max(now.0, Ordering::Relaxed);
        }
        if gap >= MIN_LONG_HANG_TIME {
            self.last_long_hang.fetch_max(now.0, Ordering::Relaxed);
        }
        // Record the call last, so that a thread that sees it also sees the hang.
        if gap >= RESOLUTION {
            self.last_call.store(now.0, Ordering::Release);
        }
    }
}

/// Returns the end of a hang, if the node may still find input that arrived during that hang.
fn recent_end(hang: &AtomicU64, now: Moment) -> Option<Moment> {
    let ended = Moment(hang.load(Ordering::Relaxed));
    (ended != Moment(0) && now < ended + BACKLOG_TIME).then_some(ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    #[test]
    fn time_before_the_first_tick_is_not_a_hang() {
        let hangs = HangDetector::new();
        assert!(!hangs.is_recovering(at_ms(5_000)));
        assert!(!hangs.is_recovering(at_ms(10_000)));
        hangs.tick(at_ms(15_000));
        assert!(!hangs.start_pause(at_ms(15_000), &mut Moment::default()));
    }

    #[test]
    fn late_timer_is_not_a_hang_while_other_tasks_run() {
        let hangs = HangDetector::new();
        hangs.tick(at_ms(0));
        for ms in (0..5_000).step_by(400) {
            assert!(!hangs.start_pause(at_ms(ms), &mut Moment::default()));
        }
    }

    #[test]
    fn short_hang_causes_one_pause_and_no_recovery() {
        let hangs = HangDetector::new();
        hangs.tick(at_ms(0));
        let mut paused_until = Moment::default();
        assert!(hangs.start_pause(at_ms(1_900), &mut paused_until));
        assert_eq!(paused_until, at_ms(2_000));
        assert!(!hangs.is_recovering(at_ms(1_900)));
        assert!(!hangs.start_pause(at_ms(2_100), &mut paused_until));
    }

    #[test]
    fn hang_applies_to_the_requests_that_were_read_before_its_backlog_ended() {
        let hangs = HangDetector::new();
        hangs.tick(at_ms(0));
        let outlasts = |read_ms, now_ms, timeout_ms| {
            let hang = hangs.hang_of_request(at_ms(read_ms), at_ms(now_ms));
            hang.map(|hang| hang.outlasts(Duration::from_millis(timeout_ms)))
        };
        assert_eq!(outlasts(400, 400, 100), None);
        assert_eq!(outlasts(1_100, 1_100, 700), Some(true));
        assert_eq!(outlasts(1_100, 1_100, 800), Some(false));
        // A long hang is followed by a short one.
        assert_eq!(outlasts(1_100, 4_000, 60_000), Some(true));
        assert_eq!(outlasts(4_600, 4_600, 60_000), Some(true));
        assert_eq!(outlasts(5_000, 5_000, 60_000), Some(false));
        hangs.tick(at_ms(5_400));
        assert_eq!(outlasts(5_600, 5_600, 100), None);
        assert_eq!(outlasts(4_900, 5_600, 60_000), Some(true));
    }

    #[test]
    fn recovery_from_a_long_hang_ends() {
        let hangs = HangDetector::new();
        hangs.tick(at_ms(0));
        assert!(hangs.is_recovering(at_ms(2_000)));
        assert!(hangs.is_recovering(at_ms(2_900)));
        assert!(!hangs.is_recovering(at_ms(3_000)));
    }
}
