//! Lets the consumer of a queue collect larger batches under load, without a timer.
//!
//! Tokio runs a woken task right after the task that woke it, so the consumer would find only the
//! first item of a burst. If it yields first, the other ready tasks add their items. On an idle node
//! a yield collects nothing, and makes Tokio poll for I/O and wake another worker thread.

/// After this many consecutive batches with at most one item, the consumer stops yielding. It still
/// yields once in this many batches, to notice when the load rises.
const MAX_UNPRODUCTIVE_YIELDS: u64 = 8;

/// Decides from the sizes of recent batches whether a consumer yields before it takes the next one.
#[derive(Debug, Default)]
pub struct BatchCollector {
    /// The number of batches since the last one that had several items.
    small_batches: u64,
}

impl BatchCollector {
    /// Lets the thread's other ready tasks run first, if that is likely to enlarge the next batch.
    pub async fn collect(&self) {
        if self.small_batches < MAX_UNPRODUCTIVE_YIELDS
            || self.small_batches.is_multiple_of(MAX_UNPRODUCTIVE_YIELDS)
        {
            tokio::task::yield_now().await;
        }
    }

    /// Records that the consumer has taken a batch of `items` items.
    pub fn on_batch(&mut self, items: usize) {
        self.small_batches = if items > 1 { 0 } else { self.small_batches + 1 };
    }
}
