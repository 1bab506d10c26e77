//! Adaptive throttling of background work.
//!
//! While background work copies rows, the node samples scheduler lag, which is how late a timer
//! fires. [`coterie_core::load::pacing`] turns the samples into a throttle factor, which scales the
//! transfer rates. Lag is ignored unless it could have delayed a client request.
//!
//! Sampling runs on demand: each read of the throttle factor keeps the sampling active for
//! [`IDLE_TIMEOUT`]. A node without background work sets no sampling timers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::load::pacing::{LAG_SAMPLE_INTERVAL, LagMonitor, ThrottleFactor};
use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::types::Moment;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::config::live::Live;
use crate::context::env::Env;
use crate::context::progress::idle;
use crate::telemetry::Metrics;

/// How long the node keeps sampling scheduler lag after the throttle factor was last read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The burst size of a rate limit, expressed as a duration. A burst may contain as many bytes as
/// the configured rate allows in this duration.
const BURST: Duration = Duration::from_millis(100);

/// How long after its arrival a client request is assumed to be in progress.
const CLIENT_REQUEST_TIME: Duration = Duration::from_millis(10);

/// How long after its last client request a node counts as idle. Without this shortcut, work on an
/// idle node would take four seconds to reach its full rate.
const QUIET_TIME: Duration = Duration::from_millis(250);

/// The bytes per second of work that has no configured rate, at a throttle factor of 1/2. At a
/// factor of `f`, the rate is `f / (1 - f)` times this, so unthrottled work has no limit.
const RATE_AT_HALF_FACTOR: u64 = 16 << 20;

#[derive(Default)]
struct PacerState {
    lag: LagMonitor,
    /// The time at which the sampling of scheduler lag stops, unless the throttle factor is read
    /// again before then.
    active_until: Moment,
}

/// Throttles a node's background work when the node is busy. It measures scheduler lag and derives
/// the throttle factor, the fraction of the configured rates that background work may use.
pub(crate) struct BackgroundPacer {
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    state: Mutex<PacerState>,
    /// The time until which client requests are in progress, in milliseconds of [`Env::now`].
    serving_until_ms: AtomicU64,
    wakeup: Notify,
}

impl BackgroundPacer {
    pub(crate) fn new(env: Arc<dyn Env>, metrics: Arc<Metrics>) -> BackgroundPacer {
        metrics.background_throttle_ratio.set(1.0);
        BackgroundPacer {
            env,
            metrics,
            state: Mutex::default(),
            serving_until_ms: AtomicU64::new(0),
            wakeup: Notify::new(),
        }
    }

    /// Records that this node serves a client request, as its coordinator or as a replica.
    pub(crate) fn on_client_request(&self, now: Moment) {
        let until_ms = (now + CLIENT_REQUEST_TIME).0 / 1000;
        // Most requests only load the value, so that cores do not contend for its cache line.
        if self.serving_until_ms.load(Ordering::Relaxed) < until_ms {
            self.serving_until_ms.store(until_ms, Ordering::Relaxed);
        }
    }

    /// Returns the current throttle factor, and keeps the sampling of scheduler lag active for
    /// another [`IDLE_TIMEOUT`].
    pub(crate) fn throttle_factor(&self) -> ThrottleFactor {
        let now = self.env.now();
        let mut state = self.state.lock();
        // If scheduler lag has not been sampled recently, the stored throttle factor is out of
        // date. Reset the factor and restart the sampling.
        if state.active_until < now {
            state.lag = LagMonitor::default();
            self.wakeup.notify_one();
        }
        state.active_until = now + IDLE_TIMEOUT;
        let quiet_at = Moment(self.serving_until_ms.load(Ordering::Relaxed) * 1000) + QUIET_TIME;
        if now >= quiet_at {
            state.lag.on_idle();
        }
        state.lag.factor()
    }

    /// Returns the throttle factor, or `None` if scheduler lag is not being sampled. Unlike
    /// [`BackgroundPacer::throttle_factor`], it does not start or prolong the sampling.
    pub(crate) fn peek_throttle_factor(&self) -> Option<ThrottleFactor> {
        let state = self.state.lock();
        (state.active_until >= self.env.now()).then_some(state.lag.factor())
    }

    /// Samples scheduler lag while background work is active.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let deadline = self.env.now() + LAG_SAMPLE_INTERVAL;
            let is_active = self.state.lock().active_until >= self.env.now();
            if !is_active {
                self.metrics.background_throttle_ratio.set(1.0);
            }
            tokio::select! { biased;
                () = idle(self.wakeup.notified()), if !is_active => {}
                () = self.env.sleep_until(deadline), if is_active => {
                    self.record_lag(deadline, self.env.now());
                }
            }
        }
    }

    /// Records one sample of scheduler lag, which is how long after `deadline` the timer fired, and
    /// updates the throttle factor.
    fn record_lag(&self, deadline: Moment, now: Moment) {
        let has_clients = deadline.0 / 1000 < self.serving_until_ms.load(Ordering::Relaxed);
        let lag = if has_clients { now.since(deadline) } else { Duration::ZERO };
        let mut state = self.state.lock();
        if state.lag.on_lag_sample(lag) {
            self.metrics.scheduler_lag_events.inc();
        }
        let percent = state.lag.factor().percent();
        self.metrics.background_throttle_ratio.set(f64::from(percent) / 100.0);
    }
}

/// A byte rate limit that is scaled by the throttle factor.
pub(crate) struct PacedRateLimiter {
    pacing: Arc<BackgroundPacer>,
    /// The configured rate, or 0 if only the throttle factor limits the work.
    bytes_per_second: Live<u64>,
    limiter: Mutex<RateLimiter>,
}

impl PacedRateLimiter {
    pub(crate) fn new(
        pacing: &Arc<BackgroundPacer>,
        bytes_per_second: &Live<u64>,
    ) -> PacedRateLimiter {
        PacedRateLimiter {
            pacing: Arc::clone(pacing),
            bytes_per_second: bytes_per_second.clone(),
            limiter: Mutex::new(RateLimiter::new(RATE_AT_HALF_FACTOR, BURST)),
        }
    }

    /// Waits until the rate limit allows more bytes to be copied.
    pub(crate) async fn wait_until_ready(&self) {
        loop {
            let now = self.pacing.env.now();
            let ready = self.limiter_at_current_rate(now).ready_at();
            if ready <= now {
                return;
            }
            // Reading the throttle factor keeps the sampling of scheduler lag active while this
            // task waits.
            self.pacing.throttle_factor();
            self.pacing.env.sleep_until(ready.min(now + IDLE_TIMEOUT / 2)).await;
        }
    }

    /// Charges `bytes` to the rate limit.
    pub(crate) fn charge(&self, bytes: u64) {
        self.charge_at_factor(bytes, self.pacing.throttle_factor());
    }

    fn charge_at_factor(&self, bytes: u64, factor: ThrottleFactor) {
        let now = self.pacing.env.now();
        let mut cost = factor.rate_limit_cost(bytes);
        // Without a configured rate, only the cost that throttling adds is charged.
        if self.bytes_per_second.get() == 0 {
            cost -= bytes;
        }
        self.limiter_at_current_rate(now).charge(cost, now);
    }

    fn limiter_at_current_rate(&self, now: Moment) -> MutexGuard<'_, RateLimiter> {
        let rate = self.bytes_per_second.get();
        let mut limiter = self.limiter.lock();
        limiter.set_rate(if rate == 0 { RATE_AT_HALF_FACTOR } else { rate }, now);
        limiter
    }

    /// Scales a batch size by the throttle factor.
    pub(crate) fn scale_batch_size(&self, bytes: u32) -> u32 {
        self.pacing.throttle_factor().scale_size(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::env::SystemEnv;
    use crate::context::tasks::NodeTasks;

    fn new_pacer() -> Arc<BackgroundPacer> {
        Arc::new(BackgroundPacer::new(Arc::new(SystemEnv::new()), Arc::new(Metrics::default())))
    }

    /// Blocks the runtime's only thread for `time`.
    fn block_runtime(pacing: &BackgroundPacer, time: Duration) {
        let until = pacing.env.now() + time;
        while pacing.env.now() < until {
            std::hint::spin_loop();
        }
    }

    #[tokio::test]
    async fn scheduler_lag_lowers_throttle_factor() {
        let pacing = new_pacer();
        let tasks = NodeTasks::new();
        assert_eq!(pacing.peek_throttle_factor(), None);
        let first = pacing.throttle_factor();
        tasks.spawn_until_stop(Arc::clone(&pacing).run());
        let lag_events = || pacing.metrics.scheduler_lag_events.get();
        while lag_events() == 0 {
            // Let the sampler set its timer before blocking the runtime.
            tokio::task::yield_now().await;
            block_runtime(&pacing, LAG_SAMPLE_INTERVAL * 4);
            pacing.on_client_request(pacing.env.now());
            tokio::task::yield_now().await;
            pacing.state.lock().active_until = pacing.env.now() + IDLE_TIMEOUT;
        }
        assert!(pacing.peek_throttle_factor() < Some(first), "{:?}", pacing.peek_throttle_factor());
        let percent = (pacing.metrics.background_throttle_ratio.get() * 100.0).round() as u64;
        assert!(percent < u64::from(first.percent()), "{percent} %");
        tasks.stop().await;
    }

    #[test]
    fn lag_throttles_only_while_clients_are_served() {
        let pacing = new_pacer();
        let mut now = Moment::default();
        let percents = [(false, 1_000), (true, 5), (false, 1_000)].map(|(has_clients, samples)| {
            for _ in 0..samples {
                if has_clients {
                    pacing.on_client_request(now);
                }
                let deadline = now + LAG_SAMPLE_INTERVAL;
                now = deadline + Duration::from_millis(3);
                pacing.record_lag(deadline, now);
            }
            pacing.state.lock().lag.factor().percent()
        });
        assert_eq!(percents, [100, 7, 100]);
    }

    #[tokio::test]
    async fn work_starts_at_its_full_rate_only_on_a_node_without_clients() {
        let [busy, idle] = [new_pacer(), new_pacer()];
        busy.on_client_request(busy.env.now() + Duration::from_secs(3600));
        idle.env.sleep_until(idle.env.now() + QUIET_TIME).await;
        assert_eq!([busy, idle].map(|pacing| pacing.throttle_factor().percent()), [13, 100]);
    }

    #[test]
    fn only_a_configured_rate_limits_unthrottled_work() {
        for (configured, sixteenths, minutes) in
            [(0, 16, 0), (0, 8, 1), (0, 1, 15), (4 << 20, 16, 4), (4 << 20, 8, 8)]
        {
            let rate = PacedRateLimiter::new(&new_pacer(), &Live::new(configured));
            rate.charge_at_factor(
                60 * RATE_AT_HALF_FACTOR,
                ThrottleFactor::from_ratio(sixteenths, 16),
            );
            let paid_at = rate.limiter.lock().ready_at() + BURST;
            assert_eq!(paid_at.0 / 60_000_000, minutes, "{configured} B/s at {sixteenths}/16");
        }
    }

    #[tokio::test]
    async fn lag_is_not_sampled_while_idle() {
        let pacing = new_pacer();
        let tasks = NodeTasks::new();
        tasks.spawn_until_stop(Arc::clone(&pacing).run());
        tokio::task::yield_now().await;
        block_runtime(&pacing, LAG_SAMPLE_INTERVAL * 4);
        pacing.on_client_request(pacing.env.now());
        // Yield many times so that any expired timer fires. Tokio checks its timers only once every
        // 61 scheduler ticks.
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        assert_eq!(
            (pacing.metrics.scheduler_lag_events.get(), pacing.peek_throttle_factor()),
            (0, None)
        );
        assert_eq!(pacing.metrics.background_throttle_ratio.get(), 1.0);
        tasks.stop().await;
    }

    #[tokio::test]
    async fn rate_limit_is_scaled_by_throttle_factor() {
        let pacing = new_pacer();
        let rate = PacedRateLimiter::new(&pacing, &Live::new(1 << 20));
        rate.wait_until_ready().await;
        let before = pacing.env.now();
        let factor = pacing.throttle_factor();
        rate.charge(1 << 20);
        let ready = rate.limiter.lock().ready_at();
        let second = Duration::from_secs(1);
        let min_delay =
            Duration::from_micros(factor.rate_limit_cost(1_000_000)).saturating_sub(BURST);
        assert!(ready >= before + min_delay && min_delay > second, "{ready:?} after {before:?}");
        assert!(rate.scale_batch_size(1 << 10) < 1 << 10);
    }
}
