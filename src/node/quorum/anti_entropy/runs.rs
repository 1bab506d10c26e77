//! Tracks the progress of on-demand repairs.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{KeyspaceId, PartitionId, ReplicaPair};

use crate::quorum::anti_entropy::outcome::{AntiEntropyError, AntiEntropyStats};

/// The number of recent on-demand repairs whose progress is kept.
const MAX_RUNS: usize = 32;
/// The maximum number of attempts that a repair makes to compare one replica pair. If every attempt
/// ends in a transient error, the pair counts as failed.
const MAX_ATTEMPTS: u32 = 5;

/// The keyspaces and partitions to repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairScope {
    /// The keyspace to repair, or `None` for all quorum keyspaces.
    pub(crate) keyspace: Option<KeyspaceId>,
    /// The partition to repair, or `None` for all partitions.
    pub(crate) partition: Option<PartitionId>,
}

impl RepairScope {
    pub(super) fn contains(&self, pair: &ReplicaPair) -> bool {
        self.keyspace.is_none_or(|keyspace| keyspace == pair.keyspace)
            && self.partition.is_none_or(|partition| partition == pair.partition)
    }
}

/// The progress of a repair run. A pair is a local partition and one other replica of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    /// The ID of this repair, with which its progress can be polled.
    pub run: u64,
    /// The total number of replica pairs that the repair covers, including those whose partition is
    /// being transferred.
    pub pairs: u64,
    /// The number of replica pairs that were compared successfully.
    pub compared: u64,
    /// The number of replica pairs that could not be compared. Background anti-entropy retries them
    /// later.
    pub failed: u64,
    /// The number of rows that differed between replicas.
    pub differing: u64,
    /// Rows that were sent to other replicas.
    pub sent: u64,
    /// Rows that were fetched from other replicas.
    pub fetched: u64,
    /// The number of failed pairs for each error message.
    pub failures: BTreeMap<String, u64>,
}

impl RepairProgress {
    /// Returns true if every pair has been compared or has failed.
    pub fn is_done(&self) -> bool {
        self.compared + self.failed == self.pairs
    }

    fn record_failed_pair(&mut self, error: AntiEntropyError) {
        self.failed += 1;
        *self.failures.entry(error.to_string()).or_default() += 1;
    }
}

/// The state of one on-demand repair.
#[derive(Debug, Default)]
struct RepairRun {
    /// The replica pairs that still have to be compared, each with the number of attempts so far.
    remaining: BTreeMap<ReplicaPair, u32>,
    progress: RepairProgress,
}

/// Tracks the progress of recent on-demand repairs by run number.
#[derive(Debug, Default)]
pub(super) struct RepairRunTracker {
    last: u64,
    runs: BTreeMap<u64, RepairRun>,
}

impl RepairRunTracker {
    /// Starts tracking a repair that compares the `remaining` replica pairs. The `moving` pairs,
    /// whose partitions are being transferred, cannot be compared and count as failed from the
    /// start.
    pub(super) fn start(
        &mut self,
        remaining: Vec<ReplicaPair>,
        moving: Vec<ReplicaPair>,
    ) -> RepairProgress {
        self.last += 1;
        if self.runs.len() == MAX_RUNS {
            self.runs.pop_first();
        }
        let pairs = (remaining.len() + moving.len()) as u64;
        let progress = RepairProgress { run: self.last, pairs, ..Default::default() };
        let remaining = remaining.into_iter().map(|pair| (pair, 0)).collect();
        let mut run = RepairRun { remaining, progress };
        moving.iter().for_each(|_| run.progress.record_failed_pair(AntiEntropyError::Moving));
        let progress = run.progress.clone();
        self.runs.insert(self.last, run);
        progress
    }

    pub(super) fn progress(&self, run: u64) -> Option<RepairProgress> {
        self.runs.get(&run).map(|run| run.progress.clone())
    }

    /// Returns how many replica pairs the unfinished repairs still have to compare, and how many
    /// they cover in total.
    pub(super) fn remaining_and_total_pairs(&self) -> (u64, u64) {
        let open = self.runs.values().filter(|run| !run.remaining.is_empty());
        open.fold((0, 0), |(remaining, total), run| {
            (remaining + run.remaining.len() as u64, total + run.progress.pairs)
        })
    }

    /// Marks a repair's pending replica pairs as failed if they are no longer in `pairs`. `pairs`
    /// is the set that this node can currently compare. A pair drops out of that set when its
    /// partition starts to move to other nodes.
    pub(super) fn fail_pairs_not_in(&mut self, pairs: &BTreeSet<ReplicaPair>) {
        for RepairRun { remaining, progress } in self.runs.values_mut() {
            let before = remaining.len();
            remaining.retain(|pair, _| pairs.contains(pair));
            (remaining.len()..before)
                .for_each(|_| progress.record_failed_pair(AntiEntropyError::Moving));
        }
    }

    /// Records the outcome of an exchange in every repair that still has to compare `pair`.
    pub(super) fn on_exchange_finished(
        &mut self,
        pair: ReplicaPair,
        outcome: Result<AntiEntropyStats, AntiEntropyError>,
    ) {
        for RepairRun { remaining, progress } in self.runs.values_mut() {
            let Some(attempts) = remaining.get_mut(&pair) else { continue };
            *attempts += 1;
            if *attempts < MAX_ATTEMPTS && outcome.is_err_and(AntiEntropyError::is_transient) {
                continue;
            }
            remaining.remove(&pair);
            match outcome {
                Ok(AntiEntropyStats { differing, sent, fetched }) => {
                    progress.compared += 1;
                    progress.differing += differing;
                    progress.sent += sent;
                    progress.fetched += fetched;
                }
                Err(error) => progress.record_failed_pair(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::message::ReplicaRejection;
    use coterie_core::types::NodeId;

    use super::*;

    fn replica_pair(partition: u16) -> ReplicaPair {
        let keyspace = KeyspaceId::DEFAULT;
        ReplicaPair { keyspace, partition: PartitionId(partition), peer: NodeId(1) }
    }

    #[test]
    fn repair_is_done_when_every_replica_pair_has_an_outcome() {
        let mut runs = RepairRunTracker::default();
        let run = runs.start(vec![replica_pair(1), replica_pair(2)], Vec::new()).run;
        runs.on_exchange_finished(
            replica_pair(1),
            Ok(AntiEntropyStats { differing: 3, sent: 1, fetched: 2 }),
        );
        runs.on_exchange_finished(
            replica_pair(1),
            Ok(AntiEntropyStats { differing: 3, sent: 1, fetched: 2 }),
        );
        assert!(!runs.progress(run).expect("run is tracked").is_done());
        runs.on_exchange_finished(replica_pair(2), Err(AntiEntropyError::NotConnected));
        let progress = runs.progress(run).expect("run is tracked");
        assert!(progress.is_done());
        assert_eq!((progress.compared, progress.failed, progress.differing), (1, 1, 3));
        assert_eq!((progress.sent, progress.fetched, progress.failures.len()), (1, 2, 1));
        assert_eq!(runs.progress(run + 1), None);
    }

    #[test]
    fn repair_counts_partitions_in_transfer_as_failed() {
        let mut runs = RepairRunTracker::default();
        let started = runs.start(vec![replica_pair(1), replica_pair(2)], vec![replica_pair(3)]);
        assert_eq!((started.pairs, started.failed, started.is_done()), (3, 1, false));
        runs.on_exchange_finished(replica_pair(1), Ok(AntiEntropyStats::default()));
        // The second partition starts to move, so it is no longer compared.
        runs.fail_pairs_not_in(&BTreeSet::from([replica_pair(1)]));
        let progress = runs.progress(started.run).expect("run is tracked");
        assert!(progress.is_done());
        assert_eq!(progress.failures, BTreeMap::from([(AntiEntropyError::Moving.to_string(), 2)]));
    }

    #[test]
    fn stale_ring_rejection_is_retried() {
        let stale = Err(AntiEntropyError::Rejected(ReplicaRejection::StaleRing));
        let mut runs = RepairRunTracker::default();
        let once = runs.start(vec![replica_pair(1)], Vec::new()).run;
        runs.on_exchange_finished(replica_pair(1), stale);
        assert!(!runs.progress(once).expect("run is tracked").is_done());
        runs.on_exchange_finished(replica_pair(1), Ok(AntiEntropyStats::default()));
        let progress = runs.progress(once).expect("run is tracked");
        assert_eq!((progress.compared, progress.failed), (1, 0));
        let never = runs.start(vec![replica_pair(2)], Vec::new()).run;
        (0..MAX_ATTEMPTS).for_each(|_| runs.on_exchange_finished(replica_pair(2), stale));
        assert_eq!(runs.progress(never).expect("run is tracked").failed, 1);
    }

    #[test]
    fn old_repairs_are_evicted_and_empty_repair_is_done() {
        let mut runs = RepairRunTracker::default();
        let first = runs.start(Vec::new(), Vec::new());
        assert!(first.is_done());
        for _ in 0..MAX_RUNS {
            runs.start(Vec::new(), Vec::new());
        }
        assert_eq!(runs.progress(first.run), None);
    }

    #[test]
    fn repair_scope_filters_by_keyspace_and_partition() {
        let scope_of = |keyspace, partition| RepairScope {
            keyspace: Option::map(keyspace, KeyspaceId),
            partition: Option::map(partition, PartitionId),
        };
        for (scope, expected) in [
            (scope_of(None, None), true),
            (scope_of(Some(0), Some(1)), true),
            (scope_of(Some(1), None), false),
            (scope_of(None, Some(2)), false),
        ] {
            assert_eq!(scope.contains(&replica_pair(1)), expected, "{scope:?}");
        }
    }
}
