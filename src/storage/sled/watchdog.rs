//! A watchdog for sled calls that never return.
//!
//! A thread that reads a page that is not on disk yet waits on a condition variable until sled has
//! written that page. If the write fails, sled 0.34.7 does not always signal the condition
//! variable. The readers then hang, and so do the flush and the threads that serve requests. A
//! flush from another thread runs into the same failure and wakes the waiting threads with the
//! error.
//!
//! The watchdog thread tracks the calls in flight. When a call stalls, the watchdog tries to
//! unblock sled with a flush, and if that does not help, it aborts the process. Aborting is better
//! than hanging: an aborted process is restarted and replays its WAL, whereas a hung process
//! neither serves requests nor fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The watchdog's polling interval and thresholds.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchdogConfig {
    /// The interval between the watchdog's checks, called a tick. The age of a sled call is
    /// measured in ticks.
    pub(super) tick_interval: Duration,
    /// The age in ticks at which the watchdog tries to unblock a call. It retries on every later
    /// tick.
    pub(super) unblock_after: u64,
    /// The age in ticks at which the watchdog aborts the process.
    pub(super) abort_after: u64,
}

impl WatchdogConfig {
    /// The production thresholds: try to unblock a stalled call after five seconds, and abort the
    /// process after a minute. Even a slow disk completes a call in less than a minute.
    pub(super) const DEFAULT: WatchdogConfig =
        WatchdogConfig { tick_interval: Duration::from_secs(1), unblock_after: 5, abort_after: 60 };

    fn action_for_call_age(self, age: u64) -> WatchdogAction {
        match age {
            age if age >= self.abort_after => WatchdogAction::Abort,
            age if age >= self.unblock_after => WatchdogAction::Unblock,
            _ => WatchdogAction::Wait,
        }
    }
}

/// What the watchdog does about a sled call, depending on how long the call has been running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchdogAction {
    Wait,
    Unblock,
    Abort,
}

#[derive(Default)]
struct WatchdogState {
    ticks: u64,
    /// The number of calls in flight, keyed by the tick at which they started.
    calls: BTreeMap<u64, usize>,
    stalls: u64,
    stopped: bool,
}

#[derive(Default)]
struct WatchdogSharedState {
    state: Mutex<WatchdogState>,
    stopping: Condvar,
}

/// Tracks the calls in flight and owns the watchdog thread, which stops when this is dropped.
pub(super) struct Watchdog {
    shared: Arc<WatchdogSharedState>,
    thread: Option<JoinHandle<()>>,
}

/// Marks a call as in flight until it is dropped.
pub(super) struct CallGuard<'w> {
    shared: &'w WatchdogSharedState,
    start_tick: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        if let Some(calls) = state.calls.get_mut(&self.start_tick) {
            *calls -= 1;
            if *calls == 0 {
                state.calls.remove(&self.start_tick);
            }
        }
    }
}

impl Watchdog {
    /// Starts the watchdog thread.
    ///
    /// `unblock` tries to wake stalled calls and may itself hang. `abort` ends the process and
    /// receives the duration of the stall.
    pub(super) fn start(
        config: WatchdogConfig,
        unblock: impl Fn() + Send + Sync + 'static,
        abort: impl Fn(Duration) + Send + 'static,
    ) -> std::io::Result<Watchdog> {
        let shared = Arc::new(WatchdogSharedState::default());
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("engine-watchdog".to_owned());
        let thread = thread.spawn(move || thread_shared.run(config, &Arc::new(unblock), abort))?;
        Ok(Watchdog { shared, thread: Some(thread) })
    }

    /// Registers a call as in flight until the returned guard is dropped.
    pub(super) fn track_call(&self) -> CallGuard<'_> {
        let mut state = self.shared.state.lock();
        let start_tick = state.ticks;
        *state.calls.entry(start_tick).or_default() += 1;
        CallGuard { shared: &self.shared, start_tick }
    }

    /// Returns how many times the watchdog has tried to unblock a stalled call.
    pub(super) fn stall_count(&self) -> u64 {
        self.shared.state.lock().stalls
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.shared.state.lock().stopped = true;
        self.shared.stopping.notify_all();
        // Ignore a panic of the watchdog thread. It has already been printed, and `drop` has no
        // caller to report it to.
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

impl WatchdogSharedState {
    fn run(
        &self,
        config: WatchdogConfig,
        unblock: &Arc<impl Fn() + Send + Sync + 'static>,
        abort: impl Fn(Duration),
    ) {
        let mut unblock_thread: Option<JoinHandle<()>> = None;
        let mut state = self.state.lock();
        while !state.stopped {
            let waited = self.stopping.wait_for(&mut state, config.tick_interval);
            if !waited.timed_out() {
                continue;
            }
            state.ticks += 1;
            // `calls` is keyed by start tick, so its smallest key belongs to the oldest call.
            let age = state.calls.keys().next().map_or(0, |start_tick| state.ticks - start_tick);
            match config.action_for_call_age(age) {
                WatchdogAction::Wait => {}
                // Try to unblock sled on a separate thread, because the attempt may hang too. Start
                // a new attempt only if the previous one has finished.
                WatchdogAction::Unblock
                    if unblock_thread.as_ref().is_none_or(JoinHandle::is_finished) =>
                {
                    state.stalls += 1;
                    tracing::warn!(
                        ticks = age,
                        "storage engine call is stalled; flushing the engine to try to unblock it"
                    );
                    let unblock = Arc::clone(unblock);
                    let thread = std::thread::Builder::new().name("engine-unblock".to_owned());
                    unblock_thread = thread.spawn(move || unblock()).ok();
                }
                WatchdogAction::Unblock => {}
                WatchdogAction::Abort => {
                    let ticks = u32::try_from(age).unwrap_or(u32::MAX);
                    abort(config.tick_interval.saturating_mul(ticks));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    /// How long tests wait for a watchdog event. It exceeds any scheduling delay, so only a failing
    /// test waits this long.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn start_watchdog(abort_after: u64) -> (Watchdog, Receiver<&'static str>) {
        let (unblock_sender, events) = channel();
        let abort_sender = unblock_sender.clone();
        let unblock = move || {
            unblock_sender.send("nudge").ok();
        };
        let abort = move |_| {
            abort_sender.send("give up").ok();
        };
        let tick_interval = Duration::from_millis(1);
        let config = WatchdogConfig { tick_interval, unblock_after: 3, abort_after };
        (Watchdog::start(config, unblock, abort).expect("the watchdog thread must start"), events)
    }

    #[test]
    fn watchdog_action_escalates_with_call_age() {
        let actions =
            [0, 4, 5, 59, 60, 61].map(|age| WatchdogConfig::DEFAULT.action_for_call_age(age));
        let [none, short, long, longer, at_abort, past_abort] = actions;
        assert_eq!([none, short], [WatchdogAction::Wait; 2]);
        assert_eq!([long, longer], [WatchdogAction::Unblock; 2]);
        assert_eq!([at_abort, past_abort], [WatchdogAction::Abort; 2]);
    }

    #[test]
    fn stalled_call_triggers_unblock_then_abort() {
        let (watchdog, events) = start_watchdog(20);
        let call = watchdog.track_call();
        assert_eq!(events.recv_timeout(TIMEOUT), Ok("nudge"));
        while events.recv_timeout(TIMEOUT).expect("the watchdog must keep reporting") != "give up" {
        }
        drop(call);
        assert!(watchdog.stall_count() > 0);
    }

    #[test]
    fn finished_calls_are_untracked_in_any_order() {
        let (watchdog, events) = start_watchdog(u64::MAX);
        let old = watchdog.track_call();
        assert_eq!(events.recv_timeout(TIMEOUT), Ok("nudge"));
        let new = watchdog.track_call();
        drop((old, new));
        assert!(watchdog.shared.state.lock().calls.is_empty());
        let shared = Arc::clone(&watchdog.shared);
        drop(watchdog);
        assert!(
            shared.state.lock().stopped && Arc::strong_count(&shared) == 1,
            "the watchdog thread must have exited"
        );
    }
}
