//! Runs the items of a batch, in chunks where possible, and tracks how far each has come.

use coterie_core::types::Key;
use futures_util::future::Either;
use parking_lot::Mutex;
use tokio::task::coop::consume_budget;

use crate::frontend::executor::Executor;

/// Maximum number of items and chunks of one batch that run concurrently.
///
/// This is high enough to keep every replica's group commit busy, and low enough that one batch
/// cannot use all of `max_requests_in_flight`.
pub(super) const MAX_CONCURRENCY: usize = 64;

/// The progress of one item.
pub(super) enum ItemState<T> {
    Waiting,
    Running,
    Finished(T),
}

/// An item by its position, or a chunk by its number.
#[derive(Clone, Copy)]
enum Job {
    Item(usize),
    Chunk(usize),
}

/// The items of a batch, each of which results in a `T`.
pub(super) struct Schedule<T> {
    /// The positions of the items of each chunk. No other item has one of their keys.
    chunks: Vec<Vec<usize>>,
    states: Mutex<Vec<ItemState<T>>>,
}

impl<T> Schedule<T> {
    pub(super) fn new(item_count: usize, chunks: Vec<Vec<usize>>) -> Schedule<T> {
        let states = (0..item_count).map(|_| ItemState::Waiting).collect();
        Schedule { chunks, states: Mutex::new(states) }
    }

    /// Returns the positions of the items of a chunk.
    pub(super) fn chunk(&self, number: usize) -> &[usize] {
        &self.chunks[number]
    }

    pub(super) fn finish(&self, position: usize, output: T) {
        self.states.lock()[position] = ItemState::Finished(output);
    }

    pub(super) fn into_states(self) -> Vec<ItemState<T>> {
        self.states.into_inner()
    }

    /// Runs all items. Those with the same key run in order.
    ///
    /// The future of a chunk must [finish](Self::finish) the items that it serves. The others are
    /// then started on their own.
    pub(super) async fn run<I: Future<Output = T>, C: Future<Output = ()>>(
        &self,
        key_at: impl Fn(usize) -> Key,
        start_item: impl Fn(usize) -> I,
        start_chunk: impl Fn(usize) -> C,
    ) {
        let mut executor = Executor::new(MAX_CONCURRENCY, |job: Job| match job {
            Job::Item(position) => {
                self.states.lock()[position] = ItemState::Running;
                let item = start_item(position);
                Either::Left(async move {
                    let output = item.await;
                    self.finish(position, output);
                    job
                })
            }
            Job::Chunk(number) => {
                self.mark_running(number);
                let chunk = start_chunk(number);
                Either::Right(async move {
                    chunk.await;
                    job
                })
            }
        });
        for job in self.jobs() {
            match job {
                Job::Item(position) => executor.submit(vec![key_at(position)], job),
                Job::Chunk(_) => executor.submit(Vec::new(), job),
            }
        }
        while let Some(job) = executor.next_output().await {
            if let Job::Chunk(number) = job {
                for position in self.take_back_unserved(number) {
                    executor.submit(Vec::new(), Job::Item(position));
                }
            }
            // An item that is rejected immediately finishes without yielding to the scheduler.
            // Yield periodically, so that a batch of such items does not starve other tasks.
            consume_budget().await;
        }
    }

    /// Returns the chunks and the other items, in the order of their first positions.
    fn jobs(&self) -> Vec<Job> {
        let positions = 0..self.states.lock().len();
        let mut jobs: Vec<_> = positions.map(|position| Some(Job::Item(position))).collect();
        for (number, positions) in self.chunks.iter().enumerate() {
            positions.iter().for_each(|position| jobs[*position] = None);
            jobs[positions[0]] = Some(Job::Chunk(number));
        }
        jobs.into_iter().flatten().collect()
    }

    fn mark_running(&self, number: usize) {
        let mut states = self.states.lock();
        self.chunk(number).iter().for_each(|position| states[*position] = ItemState::Running);
    }

    /// Returns the items that a finished chunk has not served, which are waiting again.
    fn take_back_unserved(&self, number: usize) -> Vec<usize> {
        let mut states = self.states.lock();
        let mut unserved = self.chunk(number).to_vec();
        unserved.retain(|position| matches!(states[*position], ItemState::Running));
        unserved.iter().for_each(|position| states[*position] = ItemState::Waiting);
        unserved
    }
}
