//! Runs the requests of one client concurrently, in order per key.
//!
//! gRPC batches, HTTP batches, `Kv/Pipeline` streams and Redis pipelines all use [`Executor`]. It
//! spawns no tasks: jobs make progress only while its owner awaits [`Executor::next_output`], and
//! dropping it cancels them.
//!
//! Each key is a first-in, first-out lock. A job joins the queues of all its keys when it is
//! submitted, and starts once it holds all of them and a concurrency slot is free. All queues are
//! in submission order, so jobs with several keys cannot deadlock.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use futures_util::StreamExt;
use futures_util::future::{Join, Ready, join, ready};
use futures_util::stream::FuturesUnordered;

/// Runs jobs with bounded concurrency. Jobs that share a key run one after another.
///
/// `K` is the key type and `J` the job type. `S` is the function that turns a job into its future
/// `F`. It is called only when the job starts, because the future of a request takes several
/// kilobytes and a waiting job usually takes far less.
///
/// The executor accepts any number of waiting jobs. The caller must limit [`Executor::len`].
pub struct Executor<K, J, S, F: Future> {
    max_concurrency: usize,
    start: S,
    /// The started jobs, each paired with the keys to release when it finishes.
    running: FuturesUnordered<Join<Ready<Vec<K>>, F>>,
    /// Jobs that hold all their keys and are waiting for a concurrency slot.
    runnable: VecDeque<WaitingJob<K, J>>,
    /// Jobs that are waiting for a key, by job number.
    blocked: BTreeMap<u64, WaitingJob<K, J>>,
    /// For each key that a job holds, the numbers of the jobs that are waiting for it.
    key_queues: BTreeMap<K, VecDeque<u64>>,
    next_number: u64,
}

/// A job that has not started.
struct WaitingJob<K, J> {
    job: J,
    keys: Vec<K>,
    /// The number of `keys` that the job does not hold yet.
    missing_keys: usize,
}

impl<K: Clone + Ord, J, S: FnMut(J) -> F, F: Future> Executor<K, J, S, F> {
    /// Creates an executor that runs `start(job)` for at most `max_concurrency` jobs at a time.
    ///
    /// # Panics
    /// If `max_concurrency` is 0.
    pub fn new(max_concurrency: usize, start: S) -> Self {
        assert!(max_concurrency > 0, "an executor needs at least one concurrency slot");
        Executor {
            max_concurrency,
            start,
            running: FuturesUnordered::new(),
            runnable: VecDeque::new(),
            blocked: BTreeMap::new(),
            key_queues: BTreeMap::new(),
            next_number: 0,
        }
    }

    /// Returns the number of jobs that are running or waiting.
    pub fn len(&self) -> usize {
        self.running.len() + self.runnable.len() + self.blocked.len()
    }

    /// Returns whether no job is running or waiting.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Submits a job that starts after all earlier jobs that share one of its `keys` have finished.
    /// A job without keys waits only for a concurrency slot.
    pub fn submit(&mut self, mut keys: Vec<K>, job: J) {
        // A job that names a key twice would wait for itself.
        keys.sort_unstable();
        keys.dedup();
        let number = self.next_number;
        self.next_number += 1;
        let mut missing_keys = 0;
        for key in &keys {
            match self.key_queues.entry(key.clone()) {
                Entry::Vacant(free) => {
                    free.insert(VecDeque::new());
                }
                Entry::Occupied(held) => {
                    held.into_mut().push_back(number);
                    missing_keys += 1;
                }
            }
        }
        let waiting = WaitingJob { job, keys, missing_keys };
        if missing_keys > 0 {
            self.blocked.insert(number, waiting);
        } else if self.running.len() < self.max_concurrency {
            debug_assert!(self.runnable.is_empty(), "a runnable job did not take a free slot");
            self.start_job(waiting);
        } else {
            self.runnable.push_back(waiting);
        }
    }

    /// Waits for any job to finish and returns its output. Returns `None` if there are no jobs.
    ///
    /// This method is cancel safe: no output is lost if another branch of a `select!` completes
    /// first.
    pub async fn next_output(&mut self) -> Option<F::Output> {
        let (keys, output) = self.running.next().await?;
        for key in &keys {
            self.release_key(key);
        }
        while self.running.len() < self.max_concurrency
            && let Some(waiting) = self.runnable.pop_front()
        {
            self.start_job(waiting);
        }
        debug_assert!(!self.running.is_empty() || self.is_empty(), "all jobs are blocked");
        Some(output)
    }

    fn start_job(&mut self, WaitingJob { job, keys, .. }: WaitingJob<K, J>) {
        let future = (self.start)(job);
        self.running.push(join(ready(keys), future));
    }

    /// Passes `key` to the next job in its queue, or frees it if no job is waiting.
    fn release_key(&mut self, key: &K) {
        let Some(number) = self.key_queues.get_mut(key).and_then(VecDeque::pop_front) else {
            self.key_queues.remove(key);
            return;
        };
        let Entry::Occupied(mut successor) = self.blocked.entry(number) else {
            unreachable!("invariant: a job is blocked as long as it is in the queue of a key");
        };
        successor.get_mut().missing_keys -= 1;
        if successor.get().missing_keys == 0 {
            self.runnable.push_back(successor.remove());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::sync::oneshot;

    use super::*;

    proptest! {
        /// Finishes the running jobs in a random order, and checks the executor after each step.
        #[test]
        fn jobs_start_as_soon_as_keys_and_concurrency_allow(
            jobs in vec(vec(0..5u8, 0..4), 0..30),
            choices in vec(any::<usize>(), 30),
            max_concurrency in 1..8usize,
        ) {
            let running = RefCell::new(Vec::new());
            let mut executor = Executor::new(max_concurrency, |index: usize| {
                let (finish, finished) = oneshot::channel::<usize>();
                running.borrow_mut().push((index, finish));
                finished
            });
            for (index, keys) in jobs.iter().enumerate() {
                executor.submit(keys.clone(), index);
            }
            let mut unfinished: Vec<usize> = (0..jobs.len()).collect();
            for choice in &choices[..jobs.len()] {
                prop_assert_eq!(executor.len(), unfinished.len());
                let may_run = |index: usize| {
                    let mut earlier = unfinished.iter().filter(|other| **other < index);
                    earlier.all(|other| jobs[*other].iter().all(|key| !jobs[index].contains(key)))
                };
                let unblocked = unfinished.iter().filter(|index| may_run(**index)).count();
                let count = running.borrow().len();
                prop_assert_eq!(count, unblocked.min(max_concurrency));
                prop_assert!(running.borrow().iter().all(|(index, _)| may_run(*index)));
                // Cancel a wait, which must not lose a job.
                prop_assert!(executor.next_output().now_or_never().is_none());
                let (index, finish) = running.borrow_mut().remove(choice % count);
                finish.send(index).expect("the job is running");
                prop_assert_eq!(executor.next_output().now_or_never(), Some(Some(Ok(index))));
                unfinished.retain(|other| *other != index);
            }
            prop_assert!(executor.is_empty() && executor.key_queues.is_empty());
        }
    }
}
