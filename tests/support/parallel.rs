//! Spreads independent simulation runs over all cores.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Calls `run` for each input, on one thread per core, and returns the results in input order.
///
/// Each call runs entirely on one thread, so it may use thread-local state.
///
/// # Panics
///
/// Panics if a call does.
pub fn map_in_parallel<I: Sync, O: Send>(inputs: &[I], run: impl Fn(&I) -> O + Sync) -> Vec<O> {
    // Runs differ widely in length, so each thread takes the next input when it becomes idle.
    let next = AtomicUsize::new(0);
    let run_next = || {
        let index = next.fetch_add(1, Ordering::Relaxed);
        inputs.get(index).map(|input| (index, run(input)))
    };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let mut results = Vec::new();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores.min(inputs.len()))
            .map(|_| scope.spawn(|| std::iter::from_fn(&run_next).collect::<Vec<_>>()))
            .collect();
        for worker in workers {
            results.extend(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, output)| output).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_in_input_order() {
        let inputs: Vec<u64> = (0..1000).collect();
        assert_eq!(map_in_parallel(&inputs, |input| *input), inputs);
        assert!(map_in_parallel(&inputs[..0], |input| *input).is_empty());
    }

    #[test]
    #[should_panic(expected = "seed 3 failed")]
    fn panic_reaches_the_caller() {
        map_in_parallel(&[1, 2, 3], |seed| assert!(*seed != 3, "seed {seed} failed"));
    }
}
