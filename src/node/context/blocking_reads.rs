//! Limits the reads that are offloaded to the blocking thread pool.
//!
//! Most reads find their row in memory and run directly on an async worker thread. A read may block
//! on the disk if the data set is larger than memory, or if the sled storage engine has unflushed
//! changes ([`Engine::lookup_may_block`](coterie_storage::engine::Engine::lookup_may_block)). Such
//! reads are queued here, so that they do not stall the async workers.
//!
//! Most offloaded point reads do not block after all, and take less time than the handoff to
//! another thread. Point reads that arrive together therefore share one blocking job. If one of
//! them does wait for the disk, it delays the whole batch. The batch ends after that read, and its
//! remaining reads run concurrently.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::context::env::{Env, run_blocking};
use crate::context::tasks::NodeTasks;
use crate::telemetry::Metrics;

/// Maximum number of concurrent blocking reads. The limit leaves threads free for WAL commits.
pub(crate) const MAX_CONCURRENT_READS: usize = 64;

/// The capacity of the read queue, as a multiple of the limit on concurrent reads. Reads are
/// rejected when the queue is full.
const QUEUE_DEPTH_PER_READ: usize = 64;

/// Maximum number of point reads that share one blocking job.
const MAX_BATCH_READS: usize = 32;

/// A read that takes longer than this has probably waited for the disk, and ends its batch.
///
/// The limit applies to each read. A limit on the whole batch would also split full batches of fast
/// reads, which occur when the node is busiest.
const SLOW_READ_THRESHOLD: Duration = Duration::from_micros(150);

/// A point read that waits for the blocking pool.
struct QueuedRead(Box<dyn FnOnce() -> FinishedRead + Send>);

/// Passes the result of a point read to its caller.
struct FinishedRead(Box<dyn FnOnce() + Send>);

/// The reads of one blocking job. The job empties the batch when it starts.
type ReadBatch = Mutex<Vec<QueuedRead>>;

/// A concurrency limit for blocking reads, with a bounded queue.
pub(crate) struct BlockingReadLimiter {
    env: Arc<dyn Env>,
    tasks: Arc<NodeTasks>,
    metrics: Arc<Metrics>,
    running: Semaphore,
    queue: Arc<Semaphore>,
    /// The batch that new reads join until it is full or has started. Its task owns it, so that
    /// aborting the task drops the reads.
    newest_batch: Mutex<Weak<ReadBatch>>,
}

impl BlockingReadLimiter {
    /// Creates a limiter that runs up to `concurrency` reads at once.
    pub(crate) fn new(
        env: &Arc<dyn Env>,
        tasks: &Arc<NodeTasks>,
        metrics: &Arc<Metrics>,
        concurrency: usize,
    ) -> Arc<BlockingReadLimiter> {
        Arc::new(BlockingReadLimiter {
            env: Arc::clone(env),
            tasks: Arc::clone(tasks),
            metrics: Arc::clone(metrics),
            running: Semaphore::new(concurrency),
            queue: Arc::new(Semaphore::new(MAX_CONCURRENT_READS * QUEUE_DEPTH_PER_READ)),
            newest_batch: Mutex::new(Weak::new()),
        })
    }

    /// Reserves a queue slot, or returns `None` if the queue is full.
    pub(crate) fn try_reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.queue).try_acquire_owned().ok()
    }

    /// Spawns `work`, which starts as soon as fewer than the maximum number of blocking reads are
    /// running. It takes no queue slot, so the caller must limit the number of such reads.
    pub(crate) fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        self.metrics.reads_offloaded.inc();
        let reads = Arc::clone(self);
        self.tasks.spawn(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _permit = reads.running.acquire().await;
            work.await;
        });
    }

    /// Runs the point read `read` on the blocking pool, in a batch with other point reads. Then
    /// calls `on_result` from an async task.
    ///
    /// `queue_permit` comes from [`BlockingReadLimiter::try_reserve`].
    pub(crate) fn queue_point_read<T: Send + 'static>(
        self: &Arc<Self>,
        queue_permit: OwnedSemaphorePermit,
        read: impl FnOnce() -> T + Send + 'static,
        on_result: impl FnOnce(T) + Send + 'static,
    ) {
        self.metrics.reads_offloaded.inc();
        self.add_to_batch(QueuedRead(Box::new(move || {
            let result = read();
            FinishedRead(Box::new(move || {
                on_result(result);
                drop(queue_permit);
            }))
        })));
    }

    /// Adds `read` to the newest batch, or starts a new batch if that one accepts no more reads.
    fn add_to_batch(self: &Arc<Self>, read: QueuedRead) {
        let mut newest_batch = self.newest_batch.lock();
        if let Some(batch) = newest_batch.upgrade() {
            let mut reads = batch.lock();
            if !reads.is_empty() && reads.len() < MAX_BATCH_READS {
                reads.push(read);
                return;
            }
        }
        let batch = Arc::new(Mutex::new(vec![read]));
        *newest_batch = Arc::downgrade(&batch);
        drop(newest_batch);
        let limiter = Arc::clone(self);
        self.tasks.spawn(async move {
            let remaining = limiter.run_batch(batch).await;
            let mut jobs = Vec::new();
            for read in remaining {
                jobs.push(limiter.run_batch(Arc::new(Mutex::new(vec![read]))));
            }
            join_all(jobs).await;
        });
    }

    /// Runs the reads of `batch` in one blocking job and delivers their results. Stops after the
    /// first read that exceeds [`SLOW_READ_THRESHOLD`], and returns the reads that did not run.
    async fn run_batch(&self, batch: Arc<ReadBatch>) -> Vec<QueuedRead> {
        // Acquiring cannot fail, because the semaphore is never closed.
        let _permit = self.running.acquire().await;
        let env = Arc::clone(&self.env);
        let job = move || {
            let mut reads = std::mem::take(&mut *batch.lock()).into_iter();
            let mut finished = Vec::with_capacity(reads.len());
            for QueuedRead(read) in reads.by_ref() {
                let started = env.now();
                finished.push(read());
                if env.now().since(started) > SLOW_READ_THRESHOLD {
                    break;
                }
            }
            (finished, reads.collect::<Vec<QueuedRead>>())
        };
        let (finished, remaining) = run_blocking(&*self.env, job).await;
        for FinishedRead(deliver) in finished {
            deliver();
        }
        remaining
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicU64, Ordering};

    use coterie_core::types::Moment;
    use tokio::sync::oneshot;

    use super::*;
    use crate::context::env::{BlockingJob, Sleep};

    /// Counts blocking jobs. Its clock advances only when a test advances it.
    #[derive(Default)]
    struct CountingEnv {
        now_us: AtomicU64,
        jobs: AtomicU64,
    }

    impl Env for CountingEnv {
        fn now(&self) -> Moment {
            Moment(self.now_us.load(Ordering::Relaxed))
        }

        fn wall_ms(&self) -> u64 {
            0
        }

        fn random(&self) -> u64 {
            0
        }

        fn sleep_until(&self, _: Moment) -> Sleep {
            Sleep::Right(Box::pin(std::future::pending::<()>()))
        }

        fn run_blocking(&self, job: BlockingJob) -> Pin<Box<dyn Future<Output = ()> + Send>> {
            self.jobs.fetch_add(1, Ordering::Relaxed);
            job();
            Box::pin(std::future::ready(()))
        }
    }

    fn new_limiter(env: &Arc<CountingEnv>) -> Arc<BlockingReadLimiter> {
        let env: Arc<dyn Env> = Arc::<CountingEnv>::clone(env);
        let tasks = Arc::new(NodeTasks::new());
        BlockingReadLimiter::new(&env, &tasks, &Arc::default(), MAX_CONCURRENT_READS)
    }

    /// Queues `count` reads that each take `read_us` microseconds, and checks that each result is
    /// delivered once. Returns the number of blocking jobs.
    async fn count_blocking_jobs(count: usize, read_us: u64) -> u64 {
        let counting = Arc::new(CountingEnv::default());
        let limiter = new_limiter(&counting);
        let (sender, results) = std::sync::mpsc::channel();
        for index in 0..count {
            let clock = Arc::clone(&counting);
            let read = move || {
                clock.now_us.fetch_add(read_us, Ordering::Relaxed);
                index
            };
            let sender = sender.clone();
            let on_result = move |index: usize| sender.send(index).unwrap();
            limiter.queue_point_read(limiter.try_reserve().unwrap(), read, on_result);
        }
        limiter.tasks.stop().await;
        let mut delivered: Vec<usize> = results.try_iter().collect();
        delivered.sort_unstable();
        assert_eq!(delivered, (0..count).collect::<Vec<usize>>());
        assert_eq!(limiter.queue.available_permits(), MAX_CONCURRENT_READS * QUEUE_DEPTH_PER_READ);
        counting.jobs.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn fast_reads_share_a_blocking_job() {
        assert_eq!(count_blocking_jobs(MAX_BATCH_READS, 40).await, 1);
        assert_eq!(count_blocking_jobs(2 * MAX_BATCH_READS + 1, 40).await, 3);
    }

    #[tokio::test]
    async fn slow_reads_get_a_blocking_job_each() {
        assert_eq!(count_blocking_jobs(10, 1000).await, 10);
    }

    #[tokio::test]
    async fn read_does_not_join_a_batch_that_has_started() {
        let limiter = new_limiter(&Arc::new(CountingEnv::default()));
        let (sender, result) = oneshot::channel::<u8>();
        let inner = Arc::clone(&limiter);
        let queue_second_read = move || {
            let on_result = move |value: u8| sender.send(value).unwrap();
            inner.queue_point_read(inner.try_reserve().unwrap(), || 7_u8, on_result);
        };
        limiter.queue_point_read(limiter.try_reserve().unwrap(), queue_second_read, |()| {});
        assert_eq!(result.await.unwrap(), 7);
    }

    #[tokio::test]
    async fn aborted_batch_releases_its_queue_slots() {
        let limiter = new_limiter(&Arc::new(CountingEnv::default()));
        let (sender, result) = oneshot::channel::<u8>();
        let on_result = move |value: u8| sender.send(value).unwrap();
        limiter.queue_point_read(limiter.try_reserve().unwrap(), || 7_u8, on_result);
        limiter.tasks.abort();
        limiter.tasks.stop().await;
        assert_eq!(limiter.queue.available_permits(), MAX_CONCURRENT_READS * QUEUE_DEPTH_PER_READ);
        assert!(result.await.is_err());
    }
}
