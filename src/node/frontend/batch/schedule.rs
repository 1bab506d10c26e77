//! Runs the items of a batch, in chunks where possible, and tracks how far each has come.

use coterie_core::types::Key;
use futures_util::future::Either;
use parking_lot::Mutex;
use tokio::task::coop::consume_budget;

use crate::frontend::executor::Executor;
use crate::service::kv::chunks::{MAX_MEMBER_BYTES, PlannedChunk};

/// Maximum number of items and chunks of one batch that run concurrently.
///
/// This is high enough to keep every replica's group commit busy, and low enough that one batch
/// cannot use all of `max_requests_in_flight`.
pub(super) const MAX_CONCURRENCY: usize = 64;

/// Maximum size of the chunks of one batch that are in flight, which is as much as their items could
/// have on their own. Replicas can then report write pressure before the rest of a large batch arrives.
const MAX_CHUNK_BYTES_IN_FLIGHT: usize = MAX_CONCURRENCY * MAX_MEMBER_BYTES;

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
    /// No other item has the key of an item in a chunk.
    chunks: Vec<PlannedChunk>,
    states: Mutex<Vec<ItemState<T>>>,
}

impl<T> Schedule<T> {
    pub(super) fn new(item_count: usize, chunks: Vec<PlannedChunk>) -> Schedule<T> {
        let states = (0..item_count).map(|_| ItemState::Waiting).collect();
        Schedule { chunks, states: Mutex::new(states) }
    }

    /// Returns the positions of the items of a chunk.
    pub(super) fn chunk(&self, number: usize) -> &[usize] {
        &self.chunks[number].positions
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
        let mut next_chunk = 0;
        let mut free_bytes = MAX_CHUNK_BYTES_IN_FLIGHT;
        let mut single_items = self.items_without_chunk();
        loop {
            while let Some(chunk) = self.chunks.get(next_chunk)
                && chunk.bytes <= free_bytes
            {
                free_bytes -= chunk.bytes;
                executor.submit(Vec::new(), Job::Chunk(next_chunk));
                next_chunk += 1;
            }
            for position in single_items.drain(..) {
                executor.submit(vec![key_at(position)], Job::Item(position));
            }
            let Some(job) = executor.next_output().await else { return };
            if let Job::Chunk(number) = job {
                free_bytes += self.chunks[number].bytes;
                single_items = self.take_back_unserved(number);
            }
            // An item that is rejected immediately finishes without yielding to the scheduler.
            // Yield periodically, so that a batch of such items does not starve other tasks.
            consume_budget().await;
        }
    }

    /// Returns the positions of the items that are in no chunk.
    fn items_without_chunk(&self) -> Vec<usize> {
        let mut positions: Vec<_> = (0..self.states.lock().len()).map(Some).collect();
        for position in self.chunks.iter().flat_map(|chunk| &chunk.positions) {
            positions[*position] = None;
        }
        positions.into_iter().flatten().collect()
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
