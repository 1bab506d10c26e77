//! Adaptive throttling of background work.
//!
//! While background work copies rows, the node samples scheduler lag, which is how late a timer
//! fires. [`coterie_core::load::pacing`] turns the samples into a throttle factor, which scales the
//! configured transfer rates.
//!
//! Sampling runs on demand: each read of the throttle factor keeps the sampling active for
//! [`IDLE_TIMEOUT`]. A node without background work sets no sampling timers.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::pacing::{LAG_SAMPLE_INTERVAL, LagMonitor, ThrottleFactor};
use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::types::Moment;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::live::Live;
use crate::context::env::Env;
use crate::telemetry::Metrics;

/// How long the node keeps sampling scheduler lag after the throttle factor was last read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The burst size of a rate limit, expressed as a duration. A burst may contain as many bytes as
/// the configured rate allows in this duration.
const BURST: Duration = Duration::from_millis(100);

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
    wakeup: Notify,
}

impl BackgroundPacer {
    pub(crate) fn new(env: Arc<dyn Env>, metrics: Arc<Metrics>) -> BackgroundPacer {
        metrics.background_throttle_ratio.set(1.0);
        BackgroundPacer { env, metrics, state: Mutex::default(), wakeup: Notify::new() }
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
                () = self.wakeup.notified(), if !is_active => {}
                () = self.env.sleep_until(deadline), if is_active => self.record_lag(deadline),
            }
        }
    }

    /// Records one sample of scheduler lag, which is how long after `deadline` the timer fired, and
    /// updates the throttle factor.
    fn record_lag(&self, deadline: Moment) {
        let lag = self.env.now().since(deadline);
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
    bytes_per_second: Live<u64>,
    throttle: Mutex<RateLimiter>,
}

impl PacedRateLimiter {
    pub(crate) fn new(
        pacing: &Arc<BackgroundPacer>,
        bytes_per_second: &Live<u64>,
    ) -> PacedRateLimiter {
        let throttle = Mutex::new(RateLimiter::new(bytes_per_second.get(), BURST));
        PacedRateLimiter {
            pacing: Arc::clone(pacing),
            bytes_per_second: bytes_per_second.clone(),
            throttle,
        }
    }

    /// Waits until the rate limit allows more bytes to be copied.
    pub(crate) async fn wait_until_ready(&self) {
        loop {
            let now = self.pacing.env.now();
            self.throttle.lock().set_rate(self.bytes_per_second.get(), now);
            let ready = self.throttle.lock().ready_at();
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
        let cost = self.pacing.throttle_factor().rate_limit_cost(bytes);
        self.throttle.lock().charge(cost, self.pacing.env.now());
    }

    /// Like [`PacedRateLimiter::charge`], for low-priority work, which is throttled more on a busy
    /// node.
    pub(crate) fn charge_low_priority(&self, bytes: u64) {
        let cost = self.pacing.throttle_factor().for_low_priority_work().rate_limit_cost(bytes);
        self.throttle.lock().charge(cost, self.pacing.env.now());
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
            tokio::task::yield_now().await;
            pacing.throttle_factor();
        }
        assert!(pacing.peek_throttle_factor() < Some(first), "{:?}", pacing.peek_throttle_factor());
        let percent = (pacing.metrics.background_throttle_ratio.get() * 100.0).round() as u64;
        assert!(percent < u64::from(first.percent()), "{percent} %");
        tasks.stop().await;
    }

    #[tokio::test]
    async fn lag_is_not_sampled_while_idle() {
        let pacing = new_pacer();
        let tasks = NodeTasks::new();
        tasks.spawn_until_stop(Arc::clone(&pacing).run());
        tokio::task::yield_now().await;
        block_runtime(&pacing, LAG_SAMPLE_INTERVAL * 4);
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
        let ready = rate.throttle.lock().ready_at();
        let second = Duration::from_secs(1);
        let min_delay =
            Duration::from_micros(factor.rate_limit_cost(1_000_000)).saturating_sub(BURST);
        assert!(ready >= before + min_delay && min_delay > second, "{ready:?} after {before:?}");
        assert!(rate.scale_batch_size(1 << 10) < 1 << 10);
    }
}
