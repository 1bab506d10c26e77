//! Simulates the distance between regions, for trying a multi-region cluster on one machine.
//!
//! The receiver holds each frame back for a fixed time. Frames keep their order, and a frame does
//! not wait for the delay of the previous one, so the link has latency but keeps its throughput.
#![allow(clippy::disallowed_methods, reason = "real connections use the real clock")]

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use tokio::time::{Instant, sleep_until};

/// The maximum number of frames that are held back for one peer. Further frames stay in the
/// connection's buffers, where HTTP/2 flow control limits them.
const MAX_DELAYED_FRAMES: usize = 1024;

/// Returns a stream that yields each item of `source` `delay` after it arrived.
pub(crate) fn delayed<S: Stream + Unpin>(
    source: S,
    delay: Duration,
) -> impl Stream<Item = S::Item> {
    let line = DelayLine { source: Some(source), delay, queue: VecDeque::new() };
    stream::unfold(line, |mut line| async { line.next_due_item().await.map(|item| (item, line)) })
}

struct DelayLine<S: Stream> {
    /// `None` once the source has ended.
    source: Option<S>,
    delay: Duration,
    /// The items that have arrived, each with the time at which it is due.
    queue: VecDeque<(Instant, S::Item)>,
}

impl<S: Stream + Unpin> DelayLine<S> {
    /// Waits until the oldest item is due, and receives further items in the meantime.
    async fn next_due_item(&mut self) -> Option<S::Item> {
        loop {
            let due = self.queue.front().map(|(due, _)| *due);
            let has_capacity = self.queue.len() < MAX_DELAYED_FRAMES;
            let arrived = match (self.source.as_mut().filter(|_| has_capacity), due) {
                (None, None) => return None,
                (Some(source), None) => source.next().await,
                (Some(source), Some(due)) => tokio::select! { biased;
                    arrived = source.next() => arrived,
                    () = sleep_until(due) => break,
                },
                (None, Some(due)) => {
                    sleep_until(due).await;
                    break;
                }
            };
            match arrived {
                Some(item) => self.queue.push_back((Instant::now() + self.delay, item)),
                None => self.source = None,
            }
        }
        self.queue.pop_front().map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_millis(40);

    /// Returns each item of `source` with the number of milliseconds after which it was delivered.
    async fn deliveries(source: impl Stream<Item = usize> + Unpin) -> Vec<(usize, u128)> {
        let started = Instant::now();
        delayed(source, DELAY).map(|item| (item, started.elapsed().as_millis())).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn delays_of_consecutive_items_overlap() {
        let started = Instant::now();
        let every_10_ms = stream::iter(0..3).then(|item| async move {
            sleep_until(started + Duration::from_millis(10 * item as u64)).await;
            item
        });
        assert_eq!(deliveries(Box::pin(every_10_ms)).await, [(0, 40), (1, 50), (2, 60)]);
    }

    #[tokio::test(start_paused = true)]
    async fn items_beyond_the_limit_wait_in_the_source() {
        let delivered = deliveries(stream::iter(0..=MAX_DELAYED_FRAMES)).await;
        assert_eq!(delivered[MAX_DELAYED_FRAMES - 1], (MAX_DELAYED_FRAMES - 1, 40));
        assert_eq!(delivered[MAX_DELAYED_FRAMES..], [(MAX_DELAYED_FRAMES, 80)]);
    }
}
