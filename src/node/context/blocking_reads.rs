//! Limits the reads that are offloaded to the blocking thread pool.
//!
//! Most reads find their row in memory and run directly on an async worker thread. A read may block
//! on the disk if the data set is larger than memory, or if the sled storage engine has unflushed
//! changes ([`Engine::lookup_may_block`](coterie_storage::engine::Engine::lookup_may_block)). Such
//! reads are queued here, so that they do not stall the async workers.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::context::tasks::NodeTasks;
use crate::telemetry::Metrics;

/// Maximum number of concurrent blocking reads. The limit leaves threads free for WAL commits.
const MAX_CONCURRENT_READS: usize = 64;

/// The capacity of the read queue, as a multiple of the limit on concurrent reads. Reads are
/// rejected when the queue is full.
const QUEUE_DEPTH_PER_READ: usize = 64;

/// A concurrency limit for blocking reads, with a bounded queue.
pub(crate) struct BlockingReadLimiter {
    tasks: Arc<NodeTasks>,
    metrics: Arc<Metrics>,
    running: Semaphore,
    queue: Arc<Semaphore>,
}

impl BlockingReadLimiter {
    pub(crate) fn new(tasks: &Arc<NodeTasks>, metrics: &Arc<Metrics>) -> Arc<BlockingReadLimiter> {
        Arc::new(BlockingReadLimiter {
            tasks: Arc::clone(tasks),
            metrics: Arc::clone(metrics),
            running: Semaphore::new(MAX_CONCURRENT_READS),
            queue: Arc::new(Semaphore::new(MAX_CONCURRENT_READS * QUEUE_DEPTH_PER_READ)),
        })
    }

    /// Reserves a queue slot, or returns `None` if the queue is full.
    pub(crate) fn try_reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.queue).try_acquire_owned().ok()
    }

    /// Spawns `work`, which starts as soon as fewer than the maximum number of blocking reads are
    /// running.
    ///
    /// `queue_permit` comes from [`BlockingReadLimiter::try_reserve`]. Pass `None` for work that
    /// must run even if the queue is full.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        queue_permit: Option<OwnedSemaphorePermit>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.metrics.reads_offloaded.inc();
        let reads = Arc::clone(self);
        self.tasks.spawn(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _permit = reads.running.acquire().await;
            work.await;
            drop(queue_permit);
        });
    }
}
