//! Repairs that somebody asked for, and how far they are.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::partitions::anti_entropy::{Broken, Outcome};
use crate::protocol::exchange::Pair;
use crate::types::{KeyspaceId, PartitionId};

/// Runs that are remembered.
const RUNS_MAX: usize = 32;
/// Attempts after which a pair counts as failed although the next one may succeed.
const ATTEMPTS_MAX: u32 = 5;

/// The keyspaces and partitions to repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairWish {
    /// Of this keyspace; of all leaderless ones without.
    pub(crate) keyspace: Option<KeyspaceId>,
    /// This partition; all of them without.
    pub(crate) partition: Option<PartitionId>,
}

impl RepairWish {
    pub(super) fn names(&self, pair: &Pair) -> bool {
        self.keyspace.is_none_or(|keyspace| keyspace == pair.keyspace)
            && self.partition.is_none_or(|partition| partition == pair.partition)
    }
}

/// How far a run is. Pairs are those of a partition and another replica of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    /// The run's number.
    pub run: u64,
    /// Pairs that were to be compared, those included whose partitions move.
    pub pairs: u64,
    /// Pairs that were compared.
    pub compared: u64,
    /// Pairs that could not be compared; they are tried again later.
    pub failed: u64,
    /// Rows that differed.
    pub differing: u64,
    /// Rows that the other replicas got.
    pub sent: u64,
    /// Rows that this node got.
    pub fetched: u64,
    /// Why a pair could not be compared, and how many could not because of that.
    pub failures: BTreeMap<String, u64>,
}

impl RepairProgress {
    /// Whether every pair has had its turn.
    pub fn is_done(&self) -> bool {
        self.compared + self.failed == self.pairs
    }

    fn fail(&mut self, broken: Broken) {
        self.failed += 1;
        *self.failures.entry(broken.to_string()).or_default() += 1;
    }
}

#[derive(Debug, Default)]
struct Run {
    /// With the attempts that each has had.
    left: BTreeMap<Pair, u32>,
    progress: RepairProgress,
}

#[derive(Debug, Default)]
pub(super) struct Runs {
    last: u64,
    runs: BTreeMap<u64, Run>,
}

impl Runs {
    /// Begins a run of these pairs, and notes which others move and so are left out.
    pub(super) fn begin(&mut self, left: Vec<Pair>, moving: Vec<Pair>) -> RepairProgress {
        self.last += 1;
        if self.runs.len() == RUNS_MAX {
            self.runs.pop_first();
        }
        let pairs = (left.len() + moving.len()) as u64;
        let progress = RepairProgress { run: self.last, pairs, ..Default::default() };
        let left = left.into_iter().map(|pair| (pair, 0)).collect();
        let mut run = Run { left, progress };
        moving.iter().for_each(|_| run.progress.fail(Broken::Moving));
        let progress = run.progress.clone();
        self.runs.insert(self.last, run);
        progress
    }

    pub(super) fn progress(&self, run: u64) -> Option<RepairProgress> {
        self.runs.get(&run).map(|run| run.progress.clone())
    }

    pub(super) fn left(&self) -> (u64, u64) {
        let open = self.runs.values().filter(|run| !run.left.is_empty());
        open.fold((0, 0), |(left, all), run| {
            (left + run.left.len() as u64, all + run.progress.pairs)
        })
    }

    /// These are all pairs that there are: partitions of others have set out, or lie elsewhere.
    pub(super) fn retain(&mut self, pairs: &BTreeSet<Pair>) {
        for Run { left, progress } in self.runs.values_mut() {
            let before = left.len();
            left.retain(|pair, _| pairs.contains(pair));
            (left.len()..before).for_each(|_| progress.fail(Broken::Moving));
        }
    }

    pub(super) fn on_attended(&mut self, pair: Pair, outcome: Result<Outcome, Broken>) {
        for Run { left, progress } in self.runs.values_mut() {
            let Some(attempts) = left.get_mut(&pair) else { continue };
            *attempts += 1;
            if *attempts < ATTEMPTS_MAX && outcome.is_err_and(Broken::passes) {
                continue;
            }
            left.remove(&pair);
            match outcome {
                Ok(Outcome { differing, sent, fetched }) => {
                    progress.compared += 1;
                    progress.differing += differing;
                    progress.sent += sent;
                    progress.fetched += fetched;
                }
                Err(broken) => progress.fail(broken),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::message::Refusal;
    use crate::types::NodeId;

    fn pair(partition: u16) -> Pair {
        let keyspace = KeyspaceId::DEFAULT;
        Pair { keyspace, partition: PartitionId(partition), peer: NodeId(1) }
    }

    #[test]
    fn a_run_is_done_when_every_pair_has_had_its_turn() {
        let mut runs = Runs::default();
        let run = runs.begin(vec![pair(1), pair(2)], Vec::new()).run;
        runs.on_attended(pair(1), Ok(Outcome { differing: 3, sent: 1, fetched: 2 }));
        runs.on_attended(pair(1), Ok(Outcome { differing: 3, sent: 1, fetched: 2 }));
        assert!(!runs.progress(run).expect("it is there").is_done());
        runs.on_attended(pair(2), Err(Broken::Unconnected));
        let progress = runs.progress(run).expect("it is there");
        assert!(progress.is_done());
        assert_eq!((progress.compared, progress.failed, progress.differing), (1, 1, 3));
        assert_eq!((progress.sent, progress.fetched, progress.failures.len()), (1, 2, 1));
        assert_eq!(runs.progress(run + 1), None);
    }

    #[test]
    fn partitions_that_move_are_told_as_not_compared() {
        let mut runs = Runs::default();
        let begun = runs.begin(vec![pair(1), pair(2)], vec![pair(3)]);
        assert_eq!((begun.pairs, begun.failed, begun.is_done()), (3, 1, false));
        runs.on_attended(pair(1), Ok(Outcome::default()));
        // Nobody compares the second any more once it has set out.
        runs.retain(&BTreeSet::from([pair(1)]));
        let progress = runs.progress(begun.run).expect("it is there");
        assert!(progress.is_done());
        assert_eq!(progress.failures, BTreeMap::from([(Broken::Moving.to_string(), 2)]));
    }

    #[test]
    fn a_pair_for_which_the_ring_has_changed_is_tried_again() {
        let stale = Err(Broken::Refused(Refusal::StaleRing));
        let mut runs = Runs::default();
        let once = runs.begin(vec![pair(1)], Vec::new()).run;
        runs.on_attended(pair(1), stale);
        assert!(!runs.progress(once).expect("it is there").is_done());
        runs.on_attended(pair(1), Ok(Outcome::default()));
        let progress = runs.progress(once).expect("it is there");
        assert_eq!((progress.compared, progress.failed), (1, 0));
        let never = runs.begin(vec![pair(2)], Vec::new()).run;
        (0..ATTEMPTS_MAX).for_each(|_| runs.on_attended(pair(2), stale));
        assert_eq!(runs.progress(never).expect("it is there").failed, 1);
    }

    #[test]
    fn old_runs_are_forgotten_and_empty_ones_are_done() {
        let mut runs = Runs::default();
        let first = runs.begin(Vec::new(), Vec::new());
        assert!(first.is_done());
        for _ in 0..RUNS_MAX {
            runs.begin(Vec::new(), Vec::new());
        }
        assert_eq!(runs.progress(first.run), None);
    }

    #[test]
    fn a_wish_names_what_it_says() {
        let of = |keyspace, partition| RepairWish {
            keyspace: Option::map(keyspace, KeyspaceId),
            partition: Option::map(partition, PartitionId),
        };
        for (wish, named) in [
            (of(None, None), true),
            (of(Some(0), Some(1)), true),
            (of(Some(1), None), false),
            (of(None, Some(2)), false),
        ] {
            assert_eq!(wish.names(&pair(1)), named, "{wish:?}");
        }
    }
}
