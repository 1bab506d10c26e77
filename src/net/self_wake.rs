//! Keeps a task that wakes itself from waking another worker thread.
//!
//! Tokio treats a task that is woken during its own poll as one that yields. It moves the task to
//! the back of the run queue, and wakes an idle worker to steal it. A task that streams an HTTP/2
//! body wakes itself for every chunk, because it reserves send capacity while it is registered for
//! the stream's events. The second poll usually finds nothing to do, so it is much cheaper to run
//! it immediately.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// The maximum number of times that a future is polled in a row. A future that keeps waking itself
/// is then rescheduled, so that it cannot starve other tasks.
const MAX_CONSECUTIVE_POLLS: usize = 2;

/// The waker of the wrapped future. It wakes the task only between polls.
#[derive(Default)]
struct WakeFilter(Mutex<WakeState>);

#[derive(Default)]
struct WakeState {
    /// Whether the future has been woken since its latest poll started.
    is_woken: bool,
    /// The task's waker. `None` during a poll, and once it has been used.
    task: Option<Waker>,
}

impl Wake for WakeFilter {
    fn wake(self: Arc<Self>) {
        let mut state = self.0.lock();
        state.is_woken = true;
        let task = state.task.take();
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
    }
}

/// Wraps `future` so that a wakeup during its poll causes an immediate second poll.
///
/// Both polls share the task's cooperative budget. Do not wrap a future that relies on waking
/// itself to let other tasks run, such as one that reads from a
/// [`MeteredStream`](crate::connections::stream::MeteredStream).
pub(crate) fn absorb_self_wakes<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    let filter = Arc::new(WakeFilter::default());
    let waker = Waker::from(Arc::clone(&filter));
    poll_fn(move |context| {
        for _ in 0..MAX_CONSECUTIVE_POLLS {
            *filter.0.lock() = WakeState::default();
            let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
            if poll.is_ready() {
                return poll;
            }
            // The check and the registration share the lock, so a wakeup from another thread is
            // either seen here or finds the task's waker.
            let mut state = filter.0.lock();
            if !state.is_woken {
                state.task = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Performs one poll of a task whose future wakes itself in its first `self_wakes` polls.
    /// Returns how often the future was polled, and how often the task was woken.
    fn count_polls_and_task_wakes(self_wakes: usize) -> (usize, usize) {
        let polls = Cell::new(0);
        let future = poll_fn(|context| {
            if polls.replace(polls.get() + 1) < self_wakes {
                context.waker().wake_by_ref();
            }
            Poll::<()>::Pending
        });
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let task = pin!(absorb_self_wakes(future));
        assert!(task.poll(&mut Context::from_waker(&waker)).is_pending());
        (polls.get(), wakes.0.load(Ordering::Relaxed))
    }

    #[test]
    fn self_wake_causes_second_poll_without_waking_the_task() {
        assert_eq!(count_polls_and_task_wakes(0), (1, 0));
        assert_eq!(count_polls_and_task_wakes(1), (2, 0));
    }

    #[test]
    fn future_that_keeps_waking_itself_is_rescheduled() {
        assert_eq!(count_polls_and_task_wakes(usize::MAX), (2, 1));
    }

    #[test]
    fn wakeup_between_polls_reaches_the_task() {
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let mut context = Context::from_waker(&waker);
        let (sender, receiver) = oneshot::channel();
        let mut task = pin!(absorb_self_wakes(receiver));
        assert!(task.as_mut().poll(&mut context).is_pending());
        sender.send(7).unwrap();
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        assert_eq!(task.poll(&mut context), Poll::Ready(Ok(7)));
    }
}
