//! Reads the clocks that `std` lacks, and detects tasks that block an async worker.
//!
//! See `docs/internals/redis.md`.
//!
//! A node wraps its tasks in [`check_polls`], which is a no-op unless the `testing` feature is
//! enabled. If the test harness sets `TEST_MAX_POLL_CPU_MS`, any poll that exceeds this CPU time is
//! logged, and the harness fails the test. The check uses CPU time because, unlike wall-clock time,
//! it does not depend on the machine's load.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::self_wake::absorb_self_wakes;

/// Returns the CPU time that the current thread has used. This makes a system call.
pub fn thread_cpu_time() -> Duration {
    read_clock(ClockId::ThreadCPUTime)
}

/// Returns the time since the machine booted, including the time for which it was suspended.
pub fn time_since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    // On macOS, this clock keeps running during sleep.
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    read_clock(CLOCK)
}

fn read_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns `task` unchanged. With the `testing` feature, this function logs slow polls instead.
#[cfg(not(feature = "testing"))]
pub fn check_polls<F: Future>(task: F) -> impl Future<Output = F::Output> {
    task
}

/// Wraps `task` so that its slow polls are logged.
#[cfg(feature = "testing")]
pub fn check_polls<F: Future>(task: F) -> impl Future<Output = F::Output> {
    static MAX_POLL_TIME: std::sync::LazyLock<Option<Duration>> = std::sync::LazyLock::new(|| {
        std::env::var("TEST_MAX_POLL_CPU_MS").ok()?.parse().ok().map(Duration::from_millis)
    });
    let mut task = Box::pin(task);
    std::future::poll_fn(move |context| {
        let Some(max_time) = *MAX_POLL_TIME else { return task.as_mut().poll(context) };
        let started = thread_cpu_time();
        let poll = task.as_mut().poll(context);
        let cpu_time = thread_cpu_time().saturating_sub(started);
        if cpu_time > max_time {
            let future = std::any::type_name::<F>();
            tracing::error!(?cpu_time, future, "a task blocked an async worker");
        }
        poll
    })
}

/// An executor that wraps hyper's tasks, such as HTTP/2 request handlers, in [`check_polls`].
/// It also keeps a task that streams a body from waking another worker thread for every chunk.
#[derive(Clone, Copy, Debug)]
pub struct CheckedExecutor;

impl<F> hyper::rt::Executor<F> for CheckedExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, task: F) {
        tokio::spawn(check_polls(absorb_self_wakes(task)));
    }
}
