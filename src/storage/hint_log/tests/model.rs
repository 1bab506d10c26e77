//! Randomized test of the hint log against an in-memory queue.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::files::testing::run_with_seeds;

/// A hint log paired with in-memory reference queues, for randomized comparison.
struct HintLogModel {
    rng: StdRng,
    files: MemoryFiles,
    log: HintLog,
    /// The expected queue for each target node: the row numbers of its unacknowledged hints, oldest
    /// first, and how many of those hints have been flushed to disk.
    queues: BTreeMap<HintQueueId, (Vec<u64>, usize)>,
    next_number: u64,
}

impl HintLogModel {
    fn new(seed: u64) -> Self {
        let files = MemoryFiles::new(seed % 2 == 1);
        let (log, _) = open_hint_log(&files);
        let queues = [A, B].map(|target| (target, Default::default())).into();
        HintLogModel { rng: StdRng::seed_from_u64(seed), files, log, queues, next_number: 1 }
    }

    fn run_random_operation(&mut self) {
        let target = if self.rng.random_bool(0.7) { A } else { B };
        match self.rng.random_range(0..20) {
            0..9 => self.append_random_hints(target),
            9..13 => self.flush(),
            13..17 => self.read_and_acknowledge_hints(target),
            17 => self.assert_matches_model(target),
            18 => {
                self.log.acknowledge(target, u64::MAX).unwrap();
                self.queues.insert(target, Default::default());
            }
            _ => self.restart(),
        }
    }

    fn append_random_hints(&mut self, target: HintQueueId) {
        for _ in 0..self.rng.random_range(1..8) {
            append_numbered_hint(&self.log, target, self.next_number);
            self.queues.get_mut(&target).unwrap().0.push(self.next_number);
            self.next_number += 1;
        }
    }

    fn flush(&mut self) {
        self.log.flush().unwrap();
        for (queue, written) in self.queues.values_mut() {
            *written = queue.len();
        }
    }

    /// Reads a batch of hints for `target`, acknowledges a random prefix of it, and checks those
    /// hints against the model.
    fn read_and_acknowledge_hints(&mut self, target: HintQueueId) {
        let batch = self.log.read(target, 0, self.rng.random_range(1..500)).unwrap();
        let count = self.rng.random_range(0..=batch.len());
        let Some(last) = batch[..count].last() else { return };
        self.log.acknowledge(target, last.sequence).unwrap();
        let (queue, written) = self.queues.get_mut(&target).unwrap();
        assert_eq!(
            batch[..count].iter().map(row_number_of_hint).collect::<Vec<_>>(),
            queue[..count]
        );
        queue.drain(..count);
        *written = written.saturating_sub(count);
    }

    fn assert_matches_model(&self, target: HintQueueId) {
        let queue = &self.queues[&target].0;
        assert_eq!(read_row_numbers(&self.log, target), *queue);
        let hints = self
            .log
            .stats_by_target()
            .iter()
            .find(|summary| summary.target == target.target)
            .map(|summary| summary.hints);
        assert_eq!(hints.unwrap_or(0), queue.len() as u64);
        assert_eq!(queue.is_empty(), self.log.bytes_for_target(target.target) == 0);
    }

    /// Reopens the hint log and checks that it has every hint that was flushed and not
    /// acknowledged. Acknowledgments are not persisted, so acknowledged hints may reappear at the
    /// front of a queue.
    fn restart(&mut self) {
        let (log, report) = open_hint_log(&self.files);
        assert_eq!((report.truncated_bytes, report.corrupt_segments.len()), (0, 0));
        self.log = log;
        for (target, (queue, written)) in &mut self.queues {
            queue.truncate(*written);
            let recovered = read_row_numbers(&self.log, *target);
            assert!(recovered.ends_with(queue), "{recovered:?} does not end with {queue:?}");
            *queue = recovered;
            *written = queue.len();
        }
    }
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn hint_log_matches_queue_model() {
    run_with_seeds("hint_log_matches_queue_model", 300, |seed| {
        let mut model = HintLogModel::new(seed);
        for _ in 0..100 {
            model.run_random_operation();
        }
        model.assert_matches_model(A);
        model.assert_matches_model(B);
    });
}
