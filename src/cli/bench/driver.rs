//! Runs a benchmark plan in three stages: preload, warm-up and measurement.
//!
//! Each stage spawns a set of workers that claim operations from a shared [`OperationSchedule`].
//! Keys follow a uniform distribution, or a Zipfian one as in YCSB.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_node::context::env::{Env, SystemEnv};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cli::bench::report::{BenchReport, WorkerStats};
use crate::cli::bench::{
    BenchClient, BenchMonitor, BenchOp, BenchPlan, BenchTarget, OpError, OpKind, OpSuccess,
    StopCondition,
};
use crate::cli::bulk::StallBackoff;

/// Maximum time by which an open-loop operation may miss its scheduled start. An operation that is
/// delayed longer is not sent, and is counted as dropped.
const MAX_LATENESS: Duration = Duration::from_secs(1);
/// How long the preload stage retries one key under back-pressure before it gives up.
const MAX_PRELOAD_STALL: Duration = Duration::from_secs(30);
/// The resolution of Tokio's timers.
///
/// A timer can fire up to this much too late, so a worker sets its timer this much before an
/// operation's scheduled time. If the operation starts early as a result, its latency is measured
/// from the actual start.
const TIMER_TICK: Duration = Duration::from_millis(1);
/// A generous estimate of the time that it takes to start one worker.
const WORKER_SETUP_TIME: Duration = Duration::from_micros(25);

/// Runs `plan` against `target` and returns the results of the measurement stage.
pub async fn run<T: BenchTarget>(
    plan: &BenchPlan,
    target: &T,
    monitor: &Arc<BenchMonitor>,
) -> BenchReport {
    let run = BenchmarkRun { plan, target, monitor, clock: Arc::new(SystemEnv::new()) };
    if plan.preload {
        let every_key = StopCondition::Operations(plan.keys);
        run.run_stage("preload", every_key, Workload::Preload).await;
    }
    if !plan.warmup.is_zero() {
        run.run_stage("warm-up", StopCondition::After(plan.warmup), Workload::Mixed).await;
    }
    run.run_stage("measuring", plan.stop, Workload::Mixed).await
}

/// The state that the stages of one benchmark run share.
struct BenchmarkRun<'a, T> {
    plan: &'a BenchPlan,
    target: &'a T,
    monitor: &'a Arc<BenchMonitor>,
    clock: Arc<SystemEnv>,
}

/// The operations that a stage sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// Writes each key once, in order.
    Preload,
    /// Reads and writes random keys according to the plan.
    Mixed,
}

impl<T: BenchTarget> BenchmarkRun<'_, T> {
    /// Runs one stage to completion and merges the statistics of its workers.
    async fn run_stage(
        &self,
        name: &'static str,
        stop: StopCondition,
        workload: Workload,
    ) -> BenchReport {
        let BenchPlan { rate, read_ratio, seed, .. } = *self.plan;
        *self.monitor.stage.lock() = name;
        self.monitor.completed.store(0, Ordering::Relaxed);
        // The setup must not count toward the latency of the first operations of an open loop.
        let chooser = KeyChooser::new(self.plan.keys, self.plan.skew);
        let setup_time = WORKER_SETUP_TIME.mul_f64(self.plan.concurrency as f64);
        let start = self.clock.now() + rate.map_or(Duration::ZERO, |_| setup_time);
        let schedule = Arc::new(OperationSchedule::new(Arc::clone(&self.clock), start, rate, stop));
        let mut workers = JoinSet::new();
        for index in 0..self.plan.concurrency {
            let worker = BenchWorker {
                schedule: Arc::clone(&schedule),
                monitor: Arc::clone(self.monitor),
                workload,
                operations: OperationGenerator::new(chooser, read_ratio, seed, index),
            };
            workers.spawn(worker.run(self.target.new_client(index)));
        }
        let mut total = WorkerStats::default();
        // Merge only after all workers have finished, so that it does not delay their operations.
        for stats in workers.join_all().await {
            total.merge(stats);
        }
        // If the user stopped the stage early, ignore its planned deadline, so that throughput is
        // computed over the time that the stage actually ran.
        let deadline = schedule.deadline.filter(|_| !*self.monitor.stop.borrow());
        total.into_report(schedule.start, deadline)
    }
}

/// Assigns start times to operations. Shared by all workers of a stage.
struct OperationSchedule {
    clock: Arc<SystemEnv>,
    start: Moment,
    deadline: Option<Moment>,
    /// The number of operations after which the stage ends. `None` if it ends at `deadline`
    /// instead.
    operations: Option<u64>,
    /// Interval between operation starts, in microseconds, if they start at a fixed rate (open
    /// loop). `None` if each worker starts an operation when its previous one completes (closed
    /// loop).
    interval_us: Option<f64>,
    /// The sequence number of the next operation.
    next_sequence: AtomicU64,
}

/// An operation's sequence number and, in an open loop, its scheduled start time.
struct ScheduledOperation {
    sequence: u64,
    scheduled_at: Option<Moment>,
}

impl OperationSchedule {
    fn new(clock: Arc<SystemEnv>, start: Moment, rate: Option<f64>, stop: StopCondition) -> Self {
        let (deadline, operations) = match stop {
            StopCondition::After(duration) => (Some(start + duration), None),
            StopCondition::Operations(operations) => (None, Some(operations)),
        };
        let interval_us = rate.map(|per_second| 1e6 / per_second);
        OperationSchedule {
            clock,
            start,
            deadline,
            operations,
            interval_us,
            next_sequence: AtomicU64::new(0),
        }
    }

    /// Claims the next operation. Returns `None` when the stage is over.
    fn claim_next_operation(&self) -> Option<ScheduledOperation> {
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        if self.operations.is_some_and(|operations| sequence >= operations) {
            return None;
        }
        let after = |us: f64| Duration::from_micros((us * sequence as f64) as u64);
        let scheduled_at = self.interval_us.map(|us| self.start + after(us));
        let starts_at = scheduled_at.unwrap_or_else(|| self.clock.now());
        let is_over = self.deadline.is_some_and(|deadline| starts_at >= deadline);
        (!is_over).then_some(ScheduledOperation { sequence, scheduled_at })
    }
}

/// A task that claims operations from the schedule, sends them one at a time, and records their
/// latency.
struct BenchWorker {
    schedule: Arc<OperationSchedule>,
    monitor: Arc<BenchMonitor>,
    workload: Workload,
    operations: OperationGenerator,
}

impl BenchWorker {
    async fn run(mut self, mut caller: impl BenchClient) -> WorkerStats {
        let mut stats = WorkerStats::default();
        let mut stop = self.monitor.stop.subscribe();
        while !*stop.borrow_and_update() {
            let Some(scheduled) = self.schedule.claim_next_operation() else { break };
            let Some(start) = self.wait_for_start(&scheduled, &mut stop).await else {
                // An operation that was skipped because of a stop request does not count as
                // dropped.
                stats.report.dropped += u64::from(!*stop.borrow());
                continue;
            };
            let operation = self.next_operation(&scheduled);
            let result = match self.workload {
                Workload::Mixed => caller.execute(operation).await,
                Workload::Preload if self.monitor.preload_error.lock().is_some() => break,
                Workload::Preload => self.preload_key(&mut caller, operation).await,
            };
            self.monitor.completed.fetch_add(1, Ordering::Relaxed);
            self.monitor.failed.fetch_add(u64::from(result.is_err()), Ordering::Relaxed);
            let end = self.schedule.clock.now();
            stats.record(operation.kind, start, end, self.schedule.deadline, result);
        }
        stats
    }

    /// Writes one key, and backs off while the target is overloaded. If that lasts too long, ends
    /// the preload stage for all workers.
    async fn preload_key(
        &self,
        caller: &mut impl BenchClient,
        operation: BenchOp,
    ) -> Result<OpSuccess, OpError> {
        let mut backoff = StallBackoff::new(MAX_PRELOAD_STALL);
        loop {
            let result = caller.execute(operation).await;
            if result.is_ok() || !caller.hit_back_pressure() || *self.monitor.stop.borrow() {
                return result;
            }
            if !backoff.wait().await {
                *self.monitor.preload_error.lock() = result.clone().err();
                return result;
            }
        }
    }

    fn next_operation(&mut self, scheduled: &ScheduledOperation) -> BenchOp {
        match self.workload {
            Workload::Preload => BenchOp { kind: OpKind::Put, key: scheduled.sequence },
            Workload::Mixed => self.operations.next_operation(),
        }
    }

    /// Waits until the operation's scheduled start time, and returns the instant from which to
    /// measure its latency.
    ///
    /// Returns `None` if the operation is too late to start or the benchmark was stopped.
    async fn wait_for_start(
        &self,
        scheduled: &ScheduledOperation,
        stop: &mut watch::Receiver<bool>,
    ) -> Option<Moment> {
        let clock = &self.schedule.clock;
        let Some(scheduled_at) = scheduled.scheduled_at else { return Some(clock.now()) };
        if clock.now() < scheduled_at - TIMER_TICK {
            tokio::select! { biased;
                _ = stop.changed() => return None,
                () = clock.sleep_until(scheduled_at - TIMER_TICK) => {}
            }
        }
        let now = clock.now();
        // Measure a late operation from its scheduled time, so that its latency includes the time
        // it spent waiting for a free worker. Omitting that time is the error known as coordinated
        // omission.
        // The preload stage must write every key, however late.
        let is_due = self.workload == Workload::Preload || now.since(scheduled_at) <= MAX_LATENESS;
        is_due.then(|| now.min(scheduled_at))
    }
}

/// Chooses keys from `0..keys`.
///
/// Each stage creates one chooser and copies it to all workers, because computing the constants of
/// a Zipfian distribution takes time proportional to the number of keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyChooser {
    keys: u64,
    zipfian: Option<ZipfianGenerator>,
}

impl KeyChooser {
    /// Creates a chooser of key numbers below `keys`. The distribution is Zipfian if `skew` is set,
    /// and uniform otherwise. A key count of zero is treated as one.
    pub(crate) fn new(keys: u64, skew: Option<f64>) -> Self {
        let keys = keys.max(1);
        KeyChooser { keys, zipfian: skew.map(|theta| ZipfianGenerator::new(keys, theta)) }
    }

    fn choose_key(&self, rng: &mut StdRng) -> u64 {
        match &self.zipfian {
            None => rng.random_range(0..self.keys),
            Some(zipfian) => rank_to_key(zipfian.sample_rank(rng), self.keys),
        }
    }
}

/// Generates Zipf-distributed ranks with the algorithm that YCSB uses: Gray et al., "Quickly
/// generating billion-record synthetic databases" (SIGMOD 1994).
///
/// `theta` is the skew. `zeta`, `alpha` and `eta` are constants derived from `theta` and `keys`,
/// named as in the paper.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ZipfianGenerator {
    keys: u64,
    theta: f64,
    zeta: f64,
    alpha: f64,
    eta: f64,
}

impl ZipfianGenerator {
    fn new(keys: u64, theta: f64) -> Self {
        let harmonic = |n: u64| (1..=n).map(|rank| (rank as f64).powf(-theta)).sum::<f64>();
        let zeta = harmonic(keys);
        let alpha = 1.0 / (1.0 - theta);
        let eta = (1.0 - (2.0 / keys as f64).powf(1.0 - theta)) / (1.0 - harmonic(2) / zeta);
        ZipfianGenerator { keys, theta, zeta, alpha, eta }
    }

    /// Draws the popularity rank of the next key to use. Rank 0 is drawn most often.
    fn sample_rank(&self, rng: &mut StdRng) -> u64 {
        let fraction = rng.random::<f64>();
        let scaled = fraction * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5f64.powf(self.theta) {
            return 1.min(self.keys - 1);
        }
        let rank = self.keys as f64 * (self.eta * fraction - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.keys - 1)
    }
}

/// Hashes a rank to a key so that hot keys are not adjacent. Uses FNV-1a, like YCSB.
fn rank_to_key(rank: u64, keys: u64) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(PRIME);
    rank.to_le_bytes().iter().fold(OFFSET, mix) % keys
}

/// A deterministic stream of random operations for one worker.
#[derive(Debug)]
pub(crate) struct OperationGenerator {
    chooser: KeyChooser,
    read_ratio: f64,
    rng: StdRng,
}

impl OperationGenerator {
    /// Creates the operation generator for the worker with index `caller`. Each index yields a
    /// different sequence of operations.
    pub(crate) fn new(chooser: KeyChooser, read_ratio: f64, seed: u64, caller: usize) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ (caller as u64).rotate_left(32));
        OperationGenerator { chooser, read_ratio, rng }
    }

    pub(crate) fn next_operation(&mut self) -> BenchOp {
        let is_read = self.rng.random::<f64>() < self.read_ratio;
        let kind = if is_read { OpKind::Get } else { OpKind::Put };
        BenchOp { kind, key: self.chooser.choose_key(&mut self.rng) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// A target that records each operation and responds after a fixed delay.
    #[derive(Clone, Default)]
    struct FakeTarget {
        operations: Arc<Mutex<Vec<BenchOp>>>,
        delay: Duration,
        fails: bool,
    }

    impl BenchTarget for FakeTarget {
        type Client = FakeTarget;
        fn new_client(&self, _index: usize) -> FakeTarget {
            self.clone()
        }
    }

    impl BenchClient for FakeTarget {
        async fn execute(&mut self, operation: BenchOp) -> Result<OpSuccess, OpError> {
            self.operations.lock().expect("no poison").push(operation);
            tokio::time::sleep(self.delay).await;
            match self.fails {
                true => Err(OpError { kind: "BROKEN".into(), message: "x".into() }),
                false => Ok(OpSuccess { value_bytes: 1, ..OpSuccess::default() }),
            }
        }
    }

    fn sample_plan(rate: Option<f64>, stop: StopCondition) -> BenchPlan {
        BenchPlan {
            read_ratio: 0.5,
            keys: 10,
            skew: None,
            rate,
            concurrency: 4,
            stop,
            warmup: Duration::ZERO,
            preload: false,
            seed: 1,
        }
    }

    async fn run_plan(plan: &BenchPlan, target: &FakeTarget) -> BenchReport {
        run(plan, target, &Arc::new(BenchMonitor::default())).await
    }

    #[tokio::test]
    async fn benchmark_runs_exactly_the_requested_number_of_operations() {
        let fake = FakeTarget::default();
        let report = run_plan(&sample_plan(None, StopCondition::Operations(100)), &fake).await;
        assert_eq!(report.operations, 100);
        assert_eq!(fake.operations.lock().expect("no poison").len(), 100);
        assert_eq!(report.bytes_read + report.bytes_written, 100);
    }

    #[tokio::test]
    async fn preload_writes_every_key_once_and_is_not_measured() {
        let fake = FakeTarget::default();
        let only_reads = BenchPlan {
            read_ratio: 1.0,
            preload: true,
            ..sample_plan(None, StopCondition::Operations(5))
        };
        let report = run_plan(&only_reads, &fake).await;
        assert_eq!((report.operations, report.bytes_written), (5, 0));
        let operations = fake.operations.lock().expect("no poison");
        let mut put: Vec<u64> =
            operations.iter().filter(|s| s.kind == OpKind::Put).map(|s| s.key).collect();
        put.sort_unstable();
        assert_eq!(put, (0..10).collect::<Vec<u64>>());
    }

    #[tokio::test]
    async fn open_loop_latency_includes_queueing_delay() {
        // Four workers at 50 ms per operation sustain 80 operations per second, but the plan
        // schedules 200 per second for half a second. Operations therefore queue up, and the
        // reported latency must include that wait. A closed-loop benchmark would report a constant
        // 50 ms.
        let fake = FakeTarget { delay: Duration::from_millis(50), ..FakeTarget::default() };
        let report = run_plan(
            &sample_plan(Some(200.0), StopCondition::After(Duration::from_millis(500))),
            &fake,
        )
        .await;
        let puts = report.put.expect("puts").latency;
        assert!(puts.max_us > 400_000, "{puts:?}");
        assert_eq!(report.operations + report.dropped, 100);
    }

    #[tokio::test]
    async fn late_operations_are_counted_as_dropped() {
        let fake = FakeTarget { delay: Duration::from_millis(300), ..FakeTarget::default() };
        let report = run_plan(
            &sample_plan(Some(200.0), StopCondition::After(Duration::from_millis(1000))),
            &fake,
        )
        .await;
        assert!(report.dropped > 100, "{} were dropped", report.dropped);
        assert_eq!(report.operations + report.dropped, 200);
    }

    #[tokio::test]
    async fn open_loop_benchmark_sustains_requested_rate() {
        let stop = StopCondition::After(Duration::from_millis(400));
        let report = run_plan(&sample_plan(Some(500.0), stop), &FakeTarget::default()).await;
        assert_eq!(report.operations + report.dropped, 200);
    }

    #[tokio::test]
    async fn failures_are_counted_until_benchmark_is_stopped() {
        let fake =
            FakeTarget { delay: Duration::from_millis(5), fails: true, ..FakeTarget::default() };
        let monitor = Arc::new(BenchMonitor::default());
        let long = sample_plan(None, StopCondition::After(Duration::from_secs(600)));
        let load = run(&long, &fake, &monitor);
        let stop = async {
            while fake.operations.lock().expect("no poison").len() < 20 {
                tokio::task::yield_now().await;
            }
            monitor.stop();
        };
        let (report, ()) = tokio::join!(load, stop);
        assert!(report.failed_count() >= 16 && report.operations == 0, "{report:?}");
        assert!(report.seconds < 60.0);
    }

    const SAMPLES: u64 = 200_000;

    fn measure_frequency(mut event: impl FnMut() -> bool) -> f64 {
        (0..SAMPLES).filter(|_| event()).count() as f64 / SAMPLES as f64
    }

    #[test]
    fn uniform_keys_are_equally_frequent() {
        let chooser = KeyChooser::new(10, None);
        let mut counts = [0u64; 10];
        let mut rng = StdRng::seed_from_u64(1);
        (0..SAMPLES).for_each(|_| counts[chooser.choose_key(&mut rng) as usize] += 1);
        for count in counts {
            let expected = SAMPLES as f64 / 10.0;
            assert!((count as f64 - expected).abs() < expected * 0.05, "{counts:?}");
        }
    }

    #[test]
    fn zipfian_ranks_have_expected_frequency() {
        for (keys, theta) in [(1000, 0.99), (1000, 0.5), (100_000, 0.99)] {
            let zipfian = ZipfianGenerator::new(keys, theta);
            for rank in [0u64, 1] {
                let mut rng = StdRng::seed_from_u64(7);
                let actual = measure_frequency(|| zipfian.sample_rank(&mut rng) == rank);
                let expected = ((rank + 1) as f64).powf(-theta) / zipfian.zeta;
                let error = (actual - expected).abs() / expected;
                assert!(error < 0.1, "{keys} {theta} {rank}: got {actual}, expected {expected}");
            }
        }
    }

    #[test]
    fn higher_zipfian_ranks_are_rarer_and_stay_in_range() {
        let zipfian = ZipfianGenerator::new(1000, 0.99);
        let mut rng = StdRng::seed_from_u64(3);
        let ranks: Vec<u64> = (0..SAMPLES).map(|_| zipfian.sample_rank(&mut rng)).collect();
        assert!(ranks.iter().all(|rank| *rank < 1000));
        let within = |from, to| ranks.iter().filter(|rank| (from..to).contains(*rank)).count();
        assert!(within(0, 10) > within(10, 100) && within(10, 100) > within(900, 1000));
        assert!(within(500, 1000) > 0, "the tail is never chosen");
    }

    #[test]
    fn key_chooser_with_one_key_always_returns_it() {
        for skew in [None, Some(0.99)] {
            let chooser = KeyChooser::new(1, skew);
            let mut rng = StdRng::seed_from_u64(9);
            assert!((0..1000).all(|_| chooser.choose_key(&mut rng) == 0), "{skew:?}");
        }
    }

    #[test]
    fn frequent_keys_are_spread_over_the_key_space() {
        let top: Vec<u64> = (0..4).map(|rank| rank_to_key(rank, 1_000_000)).collect();
        assert!(top.windows(2).all(|pair| pair[0].abs_diff(pair[1]) > 1000), "{top:?}");
    }

    #[test]
    fn operations_are_determined_by_seed_and_worker() {
        let chooser = KeyChooser::new(1000, None);
        let keys = |seed, caller| -> Vec<BenchOp> {
            let mut operations = OperationGenerator::new(chooser, 0.5, seed, caller);
            (0..20).map(|_| operations.next_operation()).collect()
        };
        assert_eq!(keys(1, 0), keys(1, 0));
        assert_ne!(keys(1, 0), keys(1, 1));
        assert_ne!(keys(1, 0), keys(2, 0));
    }

    #[test]
    fn read_ratio_is_respected() {
        let chooser = KeyChooser::new(10, None);
        for ratio in [0.0, 0.3, 1.0] {
            let mut operations = OperationGenerator::new(chooser, ratio, 5, 0);
            let actual = measure_frequency(|| operations.next_operation().kind == OpKind::Get);
            assert!((actual - ratio).abs() < 0.01, "got {actual}, expected {ratio}");
        }
    }
}
