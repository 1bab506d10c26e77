//! The seed and round count of a crash test, and helpers for random timing.

use std::time::Duration;

use coterie_test_support::harness::NodeProcess;
use coterie_test_support::rng::SimRng;

/// The seed and the number of rounds of a test run.
pub(crate) struct TestPlan {
    pub(crate) seed: u64,
    pub(crate) rounds: usize,
}

impl TestPlan {
    /// Chooses the seed and the number of rounds for the test whose full name is `test`, and prints
    /// the command that reproduces the run.
    ///
    /// `fast` is the default number of rounds. `full` is the number that is used with
    /// `COTERIE_CRASH_ROUNDS=full`, and `COTERIE_CRASH_ROUNDS=medium` selects a third of it.
    pub(crate) fn new(test: &str, fast: usize, full: usize) -> Self {
        let rounds = match std::env::var("COTERIE_CRASH_ROUNDS").as_deref() {
            Err(_) => fast,
            Ok("medium") => fast.max(full / 3),
            Ok("full") => full,
            Ok(text) => text.parse().expect("COTERIE_CRASH_ROUNDS is `medium`, `full` or a number"),
        };
        let seed = match std::env::var("COTERIE_CRASH_SEED") {
            Err(_) => 1,
            Ok(text) => text.parse().expect("COTERIE_CRASH_SEED is a number"),
        };
        eprintln!(
            "{test}: {rounds} rounds; to replay: COTERIE_CRASH_SEED={seed} \
             COTERIE_CRASH_ROUNDS={rounds} cargo test --test crash {test} -- --exact --nocapture"
        );
        TestPlan { seed, rounds }
    }

    /// Returns a random number generator that is seeded with this test run's seed.
    pub(crate) fn rng(&self) -> SimRng {
        SimRng::new(self.seed)
    }
}

/// Sleeps for a random duration between `min_ms` and `max_ms` milliseconds, so that the test's next
/// step happens at a random point.
pub(crate) fn sleep_for_random_time(rng: &mut SimRng, min_ms: u64, max_ms: u64) {
    std::thread::sleep(Duration::from_millis(rng.between(min_ms, max_ms)));
}

/// Stops a node gracefully and asserts that it exits successfully.
pub(crate) fn stop_gracefully(node: &mut NodeProcess) {
    let status = node.terminate();
    assert!(status.success(), "{} exited with {status}", node.spec.name);
}
