//! Where reads wait for the disk, off the threads that serve.
//!
//! Most reads find their row in memory, and are done at once. But where the data is larger than
//! the machine's memory, or while sled has changes that are not durable, a read may wait for the
//! disk ([`Engine::may_wait`](crate::storage::engine::Engine::may_wait)). It is then done here.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::node::context::tasks::Tasks;
use crate::telemetry::Metrics;

/// Reads that wait for the disk at the same time. Commits of the log need threads beside them.
const READS_MAX: usize = 64;

/// How many times as many may wait for their turn; further ones are refused.
const QUEUED_PER_PLACE: usize = 64;

/// A few threads of the machine's, and the queue before them.
pub(crate) struct BlockingReads {
    tasks: Arc<Tasks>,
    metrics: Arc<Metrics>,
    places: Semaphore,
    queue: Arc<Semaphore>,
}

impl BlockingReads {
    pub(crate) fn new(tasks: &Arc<Tasks>, metrics: &Arc<Metrics>) -> Arc<BlockingReads> {
        Arc::new(BlockingReads {
            tasks: Arc::clone(tasks),
            metrics: Arc::clone(metrics),
            places: Semaphore::new(READS_MAX),
            queue: Arc::new(Semaphore::new(READS_MAX * QUEUED_PER_PLACE)),
        })
    }

    /// A place in the queue, unless too many have one.
    pub(crate) fn queue(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.queue).try_acquire_owned().ok()
    }

    /// Does the work, with the reads in it, when its turn has come. Work that cannot be given up
    /// needs no place in the queue: there is little such work.
    pub(crate) fn take_turn(
        self: &Arc<Self>,
        queued: Option<OwnedSemaphorePermit>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.metrics.reads_aside.inc();
        let aside = Arc::clone(self);
        self.tasks.spawn(async move {
            // The semaphore is never closed.
            let _place = aside.places.acquire().await;
            work.await;
            drop(queued);
        });
    }
}
