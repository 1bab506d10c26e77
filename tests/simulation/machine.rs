//! A simulated machine: its clock, randomness and run state.
//!
//! Each start of the machine's node is a new incarnation, which corresponds to a new process. Tasks
//! left over from an earlier incarnation make no progress: their timers never fire and their disk
//! jobs never run.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_node::context::env::{BlockingJob, Env, Sleep};
use coterie_node::context::observer::GroupObserver;
use coterie_storage::memory::MemoryDisk;
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::scheduler::Scheduler;

/// The Unix time at the start of a run: 2026-01-01.
const WALL_START_MS: i64 = 1_767_225_600_000;

/// The maximum simulated duration of a blocking disk job when the disk has no injected fault.
const MAX_HEALTHY_JOB_MS: u64 = 3;

/// The longest time that the simulated network can delay a message.
const MAX_MESSAGE_MS: u64 = 1500;

/// The time that a drifting clock takes to reach its full skew.
const DRIFT_MS: i64 = 5000;

/// Bounds on the wall-clock time that any node of a cluster may be using. The bounds are
/// cluster-wide instead of per node, because a node with a skewed clock may adopt the time of its
/// peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WallClockBounds {
    /// The earliest possible time, in Unix milliseconds.
    pub(crate) earliest_ms: u64,
    /// The latest possible time, in Unix milliseconds.
    pub(crate) latest_ms: u64,
    /// The number of times that any machine's clock has been stepped or made to drift so far. If
    /// two `WallClockBounds` have the same count, no clock was adjusted between the two moments at
    /// which they were computed.
    pub(crate) adjustments: u64,
}

impl WallClockBounds {
    /// Computes the earliest and latest wall-clock time that any node on `machines` could be using.
    ///
    /// The bounds cover every skew that a clock has had, not only its current one, because a node
    /// may still base its time on an old reading of a peer's clock.
    pub(crate) fn across_machines<'m>(
        machines: impl Iterator<Item = &'m Machine>,
    ) -> WallClockBounds {
        let bounds = machines.map(|machine| {
            let skew_range_ms = *machine.skew_range_ms.lock();
            let earliest_ms = machine.wall_ms_with_skew(skew_range_ms.0);
            let latest_ms = machine.wall_ms_with_skew(skew_range_ms.1);
            WallClockBounds {
                earliest_ms,
                latest_ms,
                adjustments: machine.clock_adjustments.load(SeqCst),
            }
        });
        let combine = |a: WallClockBounds, b: WallClockBounds| WallClockBounds {
            earliest_ms: a.earliest_ms.min(b.earliest_ms),
            latest_ms: a.latest_ms.max(b.latest_ms),
            adjustments: a.adjustments + b.adjustments,
        };
        let all = bounds.reduce(combine).unwrap_or_default();
        // A node whose own clock is skewed adopts its peers' time, which it may underestimate by up
        // to one message delay. Once any clock has been adjusted, move the lower bound back by that
        // delay.
        let late_ms = if all.adjustments > 0 { MAX_MESSAGE_MS } else { 0 };
        WallClockBounds { earliest_ms: all.earliest_ms - late_ms, ..all }
    }
}

/// A storage engine that takes time to apply rows.
struct SlowEngine {
    disk: Arc<MemoryDisk>,
    bytes_per_second: u64,
    /// The applied bytes for which earlier disk jobs have already taken time.
    charged_bytes: u64,
}

impl SlowEngine {
    /// Returns the time that the running disk job has spent in the engine.
    fn time_in_job(&self) -> Duration {
        let bytes = self.disk.applied_bytes() - self.charged_bytes;
        Duration::from_micros(bytes * 1_000_000 / self.bytes_per_second)
    }

    /// Returns the time that the disk job that has just run has spent in the engine.
    fn finish_job(&mut self) -> Duration {
        let time = self.time_in_job();
        self.charged_bytes = self.disk.applied_bytes();
        time
    }
}

/// The machine that hosts one node.
pub(crate) struct Machine {
    scheduler: Arc<Scheduler>,
    incarnation: AtomicU64,
    skew_ms: AtomicI64,
    /// When the clock started drifting gradually toward `skew_ms`, or `None` if it jumped there at
    /// once.
    drifts_since: Mutex<Option<Moment>>,
    /// The minimum and maximum skew that the clock has ever had.
    skew_range_ms: Mutex<(i64, i64)>,
    clock_adjustments: AtomicU64,
    max_job_ms: AtomicU64,
    disk_delay: Mutex<Duration>,
    slow_engine: Mutex<Option<SlowEngine>>,
    disk_stalled: Mutex<bool>,
    disk_recovered: Notify,
    paused: Mutex<bool>,
    resumed: Notify,
}

impl Machine {
    pub(crate) fn new(scheduler: Arc<Scheduler>) -> Arc<Machine> {
        Arc::new(Machine {
            scheduler,
            incarnation: AtomicU64::new(0),
            skew_ms: AtomicI64::new(0),
            drifts_since: Mutex::default(),
            skew_range_ms: Mutex::default(),
            clock_adjustments: AtomicU64::new(0),
            max_job_ms: AtomicU64::new(MAX_HEALTHY_JOB_MS),
            disk_delay: Mutex::default(),
            slow_engine: Mutex::default(),
            disk_stalled: Mutex::new(false),
            disk_recovered: Notify::new(),
            paused: Mutex::new(false),
            resumed: Notify::new(),
        })
    }

    /// Returns the machine's incarnation number, which increases each time its node's process ends.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(SeqCst)
    }

    /// Marks the node's current process as ended, so that its remaining timers and disk jobs never
    /// complete.
    pub(crate) fn end_incarnation(&self) {
        self.incarnation.fetch_add(1, SeqCst);
    }

    /// Steps the wall clock to the given skew.
    pub(crate) fn set_skew_ms(&self, skew_ms: i64) {
        self.set_skew(skew_ms, None);
    }

    /// Makes an accurate clock run fast or slow until it reaches the given skew.
    pub(crate) fn start_clock_drift_to_ms(&self, skew_ms: i64) {
        self.set_skew(skew_ms, Some(self.scheduler.now()));
    }

    fn set_skew(&self, skew_ms: i64, drifts_since: Option<Moment>) {
        self.skew_ms.store(skew_ms, SeqCst);
        *self.drifts_since.lock() = drifts_since;
        let mut skew_range_ms = self.skew_range_ms.lock();
        *skew_range_ms = (skew_range_ms.0.min(skew_ms), skew_range_ms.1.max(skew_ms));
        self.clock_adjustments.fetch_add(1, SeqCst);
    }

    /// Returns the current skew of the wall clock.
    fn skew_ms(&self) -> i64 {
        let skew_ms = self.skew_ms.load(SeqCst);
        let Some(since) = *self.drifts_since.lock() else { return skew_ms };
        let drifted_ms = self.scheduler.now().since(since).as_millis() as i64;
        skew_ms * drifted_ms.min(DRIFT_MS) / DRIFT_MS
    }

    /// Returns the time on a wall clock with the given skew.
    pub(crate) fn wall_ms_with_skew(&self, skew_ms: i64) -> u64 {
        let since_start_ms =
            i64::try_from(self.scheduler.now().0 / 1000).expect("the run duration fits in i64");
        let wall_ms = WALL_START_MS + since_start_ms + skew_ms;
        u64::try_from(wall_ms).expect("the wall clock is after 1970")
    }

    /// Returns the wall-clock time in Unix milliseconds.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.wall_ms_with_skew(self.skew_ms())
    }

    /// Sets the maximum duration of disk jobs. `None` restores a healthy disk.
    pub(crate) fn set_max_disk_job_ms(&self, max_job_ms: Option<u64>) {
        self.max_job_ms.store(max_job_ms.unwrap_or(MAX_HEALTHY_JOB_MS), SeqCst);
    }

    /// Adds a fixed delay to the random duration of each disk job that starts from now on.
    pub(crate) fn set_disk_delay(&self, delay: Duration) {
        *self.disk_delay.lock() = delay;
    }

    /// Limits the rate at which the engine on `disk` applies rows. The WAL is not affected.
    pub(crate) fn set_engine_speed(&self, disk: Arc<MemoryDisk>, bytes_per_second: u64) {
        let charged_bytes = disk.applied_bytes();
        *self.slow_engine.lock() = Some(SlowEngine { disk, bytes_per_second, charged_bytes });
    }

    /// Stalls the disk or lets it recover. No disk job completes during a stall, but timers and the
    /// network keep working.
    pub(crate) fn set_disk_stalled(&self, stalled: bool) {
        *self.disk_stalled.lock() = stalled;
        if !stalled {
            self.disk_recovered.notify_waiters();
        }
    }

    /// Waits until the disk is not stalled.
    async fn wait_for_disk(&self) {
        while *self.disk_stalled.lock() {
            self.disk_recovered.notified().await;
        }
    }

    /// Pauses or resumes timers and disk jobs, like `SIGSTOP` and `SIGCONT`.
    pub(crate) fn set_paused(&self, paused: bool) {
        *self.paused.lock() = paused;
        if !paused {
            self.resumed.notify_waiters();
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        *self.paused.lock()
    }

    /// Waits until the machine is not paused. Never completes if `incarnation` has ended.
    async fn wait_until_running(&self, incarnation: u64) {
        loop {
            let resumed = self.resumed.notified();
            if self.incarnation() != incarnation {
                std::future::pending::<()>().await;
            }
            if !*self.paused.lock() {
                return;
            }
            resumed.await;
        }
    }
}

/// The simulated [`Env`] (clocks, timers, randomness and blocking jobs) of one node process.
pub(crate) struct SimEnv {
    machine: Arc<Machine>,
    incarnation: u64,
    rng: Mutex<SimRng>,
    threads: usize,
    observer: Option<Arc<dyn GroupObserver>>,
}

impl SimEnv {
    /// Creates an environment that reports Raft activity to `observer`. It reports `threads` as its
    /// number of worker threads, although the simulation runs on one thread.
    pub(crate) fn with_observer(
        machine: Arc<Machine>,
        rng: SimRng,
        threads: usize,
        observer: Arc<dyn GroupObserver>,
    ) -> Arc<SimEnv> {
        let incarnation = machine.incarnation();
        let rng = Mutex::new(rng);
        let observer = Some(observer);
        Arc::new(SimEnv { machine, incarnation, rng, threads, observer })
    }

    /// Creates an environment with one worker thread and no observer.
    pub(crate) fn new(machine: Arc<Machine>, rng: SimRng) -> Arc<SimEnv> {
        let incarnation = machine.incarnation();
        Arc::new(SimEnv { machine, incarnation, rng: Mutex::new(rng), threads: 1, observer: None })
    }
}

impl Env for SimEnv {
    fn group_observer(&self) -> Option<Arc<dyn GroupObserver>> {
        self.observer.clone()
    }

    fn worker_thread_count(&self) -> usize {
        self.threads
    }

    fn now(&self) -> Moment {
        // A disk job runs at one instant of virtual time, but must see the time that it takes.
        let engine_time = self.machine.slow_engine.lock().as_ref().map(SlowEngine::time_in_job);
        self.machine.scheduler.now() + engine_time.unwrap_or_default()
    }

    fn wall_ms(&self) -> u64 {
        self.machine.wall_ms()
    }

    fn random(&self) -> u64 {
        self.rng.lock().next()
    }

    fn sleep_until(&self, moment: Moment) -> Sleep {
        let machine = self.machine.clone();
        let incarnation = self.incarnation;
        Sleep::Right(Box::pin(async move {
            machine.scheduler.sleep_until(moment).await;
            machine.wait_until_running(incarnation).await;
        }))
    }

    fn run_blocking(&self, job: BlockingJob) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let machine = self.machine.clone();
        let incarnation = self.incarnation;
        let job_ms = self.rng.lock().between(0, machine.max_job_ms.load(SeqCst));
        let duration = Duration::from_millis(job_ms) + *machine.disk_delay.lock();
        Box::pin(async move {
            machine.scheduler.sleep(duration).await;
            machine.wait_for_disk().await;
            machine.wait_until_running(incarnation).await;
            job();
            let engine_time = machine.slow_engine.lock().as_mut().map(SlowEngine::finish_job);
            if let Some(time) = engine_time.filter(|time| !time.is_zero()) {
                machine.scheduler.sleep(time).await;
                machine.wait_until_running(incarnation).await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn paused_machine_runs_jobs_after_resuming() {
        let scheduler = Scheduler::start();
        let machine = Machine::new(scheduler.clone());
        let env = SimEnv::new(machine.clone(), SimRng::new(1));
        machine.set_paused(true);
        let waker = machine.clone();
        scheduler.schedule_after(Duration::from_millis(500), move || waker.set_paused(false));
        env.run_blocking(Box::new(|| ())).await;
        assert_eq!(scheduler.now().0, 500_000);
    }

    #[tokio::test(start_paused = true)]
    async fn exited_process_never_runs_disk_jobs() {
        let scheduler = Scheduler::start();
        let machine = Machine::new(scheduler.clone());
        let env = SimEnv::new(machine.clone(), SimRng::new(1));
        machine.end_incarnation();
        let job = env.run_blocking(Box::new(|| panic!("a crashed machine ran a job")));
        tokio::select! {
            biased;
            () = job => panic!("a job of a crashed machine completed"),
            () = scheduler.sleep(Duration::from_secs(10)) => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wall_clock_follows_virtual_time_and_skew() {
        let scheduler = Scheduler::start();
        let machine = Machine::new(scheduler.clone());
        let env = SimEnv::new(machine.clone(), SimRng::new(1));
        let before = env.wall_ms();
        scheduler.sleep(Duration::from_millis(250)).await;
        machine.set_skew_ms(-100);
        assert_eq!(env.wall_ms(), before + 150);
        machine.start_clock_drift_to_ms(700);
        assert_eq!(env.wall_ms(), before + 250);
        scheduler.sleep(Duration::from_millis(2500)).await;
        assert_eq!(env.wall_ms(), before + 2750 + 350);
        scheduler.sleep(Duration::from_millis(5000)).await;
        assert_eq!(env.wall_ms(), before + 7750 + 700);
    }
}
