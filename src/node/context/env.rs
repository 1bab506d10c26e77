//! Abstracts time, randomness and blocking threads, so that a simulation can replace them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coterie_core::types::Moment;
use coterie_net::cpu_time::time_since_boot;
use futures_util::future::Either;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::context::observer::GroupObserver;
use crate::context::progress::OutstandingJob;

/// A closure that may block, and therefore runs on the blocking thread pool.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// The future that [`Env::sleep_until`] returns: a Tokio timer in production, and any future in a
/// simulation. The timer is not boxed, because most requests create one.
pub type Sleep = Either<tokio::time::Sleep, Pin<Box<dyn Future<Output = ()> + Send>>>;

/// A node's source of time, randomness and blocking threads.
pub trait Env: Send + Sync {
    /// Returns the current monotonic time. It also advances while the machine is suspended, because
    /// leases, staleness bounds and the readings of the peers' clocks age in that time too.
    fn now(&self) -> Moment;

    /// Returns the Unix time in milliseconds. It may jump forward or backward.
    fn wall_ms(&self) -> u64;

    /// Returns the Unix time in microseconds. Used for traces.
    fn wall_us(&self) -> u64 {
        self.wall_ms().saturating_mul(1000)
    }

    /// Returns the CPU time that the current thread has used. The default implementation returns
    /// zero, because simulations do not model CPU time.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns a random number.
    fn random(&self) -> u64;

    /// Sleeps until the given monotonic time. A suspend during the sleep prolongs it.
    fn sleep_until(&self, moment: Moment) -> Sleep;

    /// Runs a job that may block on disk I/O. The future resolves when the job has finished.
    fn run_blocking(&self, job: BlockingJob) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    /// Returns the number of async worker threads.
    fn worker_thread_count(&self) -> usize {
        1
    }

    /// Returns the observer of Raft groups. Only simulations have one.
    fn group_observer(&self) -> Option<Arc<dyn GroupObserver>> {
        None
    }
}

/// Runs a job that may block on disk I/O, and returns its result. A worker whose job takes minutes
/// counts as [stalled](super::workers::STALL_TIMEOUT).
pub async fn run_blocking<T: Send + 'static>(
    env: &dyn Env,
    job: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (sender, receiver) = oneshot::channel();
    let outstanding = OutstandingJob::start();
    env.run_blocking(Box::new(move || {
        // The job ends here, even if a throttled caller takes its result much later.
        let _outstanding = outstanding;
        // Sending fails only if the caller was canceled and no longer needs the result.
        let _canceled = sender.send(job());
    }))
    .await;
    receiver.await.expect("invariant: run_blocking resolves after the job has run")
}

/// The production [`Env`], backed by the operating system and Tokio.
#[derive(Debug)]
pub struct SystemEnv {
    /// The start on the clock of Tokio's timers, which stops during a suspend.
    started: Instant,
    started_since_boot: Duration,
}

impl SystemEnv {
    /// Creates an environment whose monotonic clock starts at zero.
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the only place that may read the system clock"
    )]
    pub fn new() -> Self {
        SystemEnv { started: Instant::now(), started_since_boot: time_since_boot() }
    }
}

impl Default for SystemEnv {
    fn default() -> Self {
        SystemEnv::new()
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "this is the only place that may use system time and randomness"
)]
impl Env for SystemEnv {
    fn now(&self) -> Moment {
        Moment::default() + time_since_boot().saturating_sub(self.started_since_boot)
    }

    fn wall_ms(&self) -> u64 {
        self.wall_us() / 1000
    }

    fn wall_us(&self) -> u64 {
        // A system clock set before 1970 reads as 0. Write timestamps still increase in that case,
        // because the hybrid logical clock continues from the highest timestamp that it has
        // observed.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
    }

    fn thread_cpu_time(&self) -> Duration {
        coterie_net::cpu_time::thread_cpu_time()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn worker_thread_count(&self) -> usize {
        Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers())
    }

    fn sleep_until(&self, moment: Moment) -> Sleep {
        let remaining = moment.since(self.now());
        // Tokio rounds deadlines up, so only one in the past expires without a delay.
        let deadline = if remaining.is_zero() { self.started } else { Instant::now() + remaining };
        Sleep::Left(tokio::time::sleep_until(deadline.into()))
    }

    fn run_blocking(&self, job: BlockingJob) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            if let Err(error) = tokio::task::spawn_blocking(job).await {
                // A blocking job can only fail by panicking. Propagate the panic to the caller.
                std::panic::resume_unwind(error.into_panic());
            }
        })
    }
}
