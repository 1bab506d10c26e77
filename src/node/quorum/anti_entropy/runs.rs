//! Tracks the progress of on-demand repairs.
//!
//! A regular repair is finished for a replica pair once a round that started after it is complete,
//! and covers the partition. A full repair needs a full comparison instead.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{KeyspaceId, NodeId, PartitionId, ReplicaPair};

use crate::quorum::anti_entropy::outcome::{AntiEntropyError, AntiEntropyStats};

/// The number of recent on-demand repairs whose progress is kept.
const MAX_RUNS: usize = 32;
/// The maximum number of attempts that a repair makes to compare one replica pair. If every attempt
/// ends in a transient error, the pair counts as failed.
pub(super) const MAX_ATTEMPTS: u32 = 5;

/// The keyspaces and partitions to repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairScope {
    /// The keyspace to repair, or `None` for all quorum keyspaces.
    pub(crate) keyspace: Option<KeyspaceId>,
    /// The partition to repair, or `None` for all partitions.
    pub(crate) partition: Option<PartitionId>,
    /// Whether to compare all rows instead of following the journals.
    pub(crate) is_full: bool,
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
    is_full: bool,
    progress: RepairProgress,
}

impl RepairRun {
    fn finish_pair(&mut self, pair: ReplicaPair, error: Option<AntiEntropyError>) {
        match (self.remaining.remove(&pair), error) {
            (None, _) => {}
            (Some(_), None) => self.progress.compared += 1,
            (Some(_), Some(error)) => self.progress.record_failed_pair(error),
        }
    }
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
        is_full: bool,
    ) -> RepairProgress {
        self.last += 1;
        if self.runs.len() == MAX_RUNS {
            self.runs.pop_first();
        }
        let pairs = (remaining.len() + moving.len()) as u64;
        let progress = RepairProgress { run: self.last, pairs, ..Default::default() };
        let remaining = remaining.into_iter().map(|pair| (pair, 0)).collect();
        let mut run = RepairRun { remaining, is_full, progress };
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

    /// Fails the pending replica pairs that `current_pairs` no longer returns, because their
    /// partitions have started to move.
    pub(super) fn fail_pairs_not_in(&mut self, current_pairs: impl Fn() -> BTreeSet<ReplicaPair>) {
        for run in self.runs.values_mut().filter(|run| !run.remaining.is_empty()) {
            let current = current_pairs();
            let gone = run.remaining.keys().copied().filter(|pair| !current.contains(pair));
            for pair in Vec::from_iter(gone) {
                run.finish_pair(pair, Some(AntiEntropyError::Moving));
            }
        }
    }

    /// Returns whether any repair waits for `pair`.
    pub(super) fn awaits(&self, pair: ReplicaPair) -> bool {
        self.runs.values().any(|run| run.remaining.contains_key(&pair))
    }

    /// Returns the pairs with `peer` that regular repairs wait for, each with the repair's number.
    pub(super) fn pairs_awaiting_round(&self, peer: NodeId) -> Vec<(u64, ReplicaPair)> {
        self.remaining_pairs(peer, false)
    }

    /// Like [`RepairRunTracker::pairs_awaiting_round`], for full repairs.
    pub(super) fn pairs_awaiting_comparison(&self, peer: NodeId) -> Vec<(u64, ReplicaPair)> {
        self.remaining_pairs(peer, true)
    }

    fn remaining_pairs(&self, peer: NodeId, is_full: bool) -> Vec<(u64, ReplicaPair)> {
        let runs = self.runs.iter().filter(|(_, run)| run.is_full == is_full);
        let pairs = runs.flat_map(|(number, run)| run.remaining.keys().map(|it| (*number, *it)));
        pairs.filter(|(_, pair)| pair.peer == peer).collect()
    }

    /// Records the outcome of a round for a pair. After a transient error, the pair stays pending
    /// until it has had [`MAX_ATTEMPTS`].
    pub(super) fn on_attempt_finished(
        &mut self,
        number: u64,
        pair: ReplicaPair,
        error: Option<AntiEntropyError>,
    ) {
        let run = self.runs.get_mut(&number);
        let Some(attempts) = run.and_then(|run| run.remaining.get_mut(&pair)) else { return };
        *attempts += 1;
        if *attempts >= MAX_ATTEMPTS || !error.is_some_and(AntiEntropyError::is_transient) {
            self.finish_pair(number, pair, error);
        }
    }

    /// Records the final outcome for a pair.
    pub(super) fn finish_pair(
        &mut self,
        number: u64,
        pair: ReplicaPair,
        error: Option<AntiEntropyError>,
    ) {
        if let Some(run) = self.runs.get_mut(&number) {
            run.finish_pair(pair, error);
        }
    }

    /// Fails a pair in the regular repairs, because the comparison that they wait for has failed.
    pub(super) fn fail_rounds_for(&mut self, pair: ReplicaPair, error: AntiEntropyError) {
        for run in self.runs.values_mut().filter(|run| !run.is_full) {
            run.finish_pair(pair, Some(error));
        }
    }

    /// Adds copied rows to the repairs that wait for a pair of that peer and keyspace.
    pub(super) fn add_stats(
        &mut self,
        peer: NodeId,
        keyspace: KeyspaceId,
        stats: AntiEntropyStats,
    ) {
        let is_affected = |pair: &ReplicaPair| pair.peer == peer && pair.keyspace == keyspace;
        for RepairRun { remaining, progress, .. } in self.runs.values_mut() {
            if stats.differing > 0 && remaining.keys().any(is_affected) {
                progress.differing += stats.differing;
                progress.sent += stats.sent;
                progress.fetched += stats.fetched;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::message::ReplicaRejection;

    use super::*;

    fn replica_pair(partition: u16) -> ReplicaPair {
        let keyspace = KeyspaceId::DEFAULT;
        ReplicaPair { keyspace, partition: PartitionId(partition), peer: NodeId(1) }
    }

    #[test]
    fn repair_is_done_when_every_replica_pair_has_an_outcome() {
        let mut runs = RepairRunTracker::default();
        let run = runs.start(vec![replica_pair(1), replica_pair(2)], Vec::new(), false).run;
        let stats = AntiEntropyStats { differing: 3, sent: 1, fetched: 2 };
        runs.add_stats(NodeId(1), KeyspaceId::DEFAULT, stats);
        runs.add_stats(NodeId(2), KeyspaceId::DEFAULT, stats);
        runs.on_attempt_finished(run, replica_pair(1), None);
        runs.on_attempt_finished(run, replica_pair(1), None);
        assert_eq!(runs.pairs_awaiting_round(NodeId(1)), [(run, replica_pair(2))]);
        assert_eq!(runs.pairs_awaiting_comparison(NodeId(1)), []);
        runs.fail_rounds_for(replica_pair(2), AntiEntropyError::NotConnected);
        let progress = runs.progress(run).expect("run is tracked");
        assert!(progress.is_done());
        assert_eq!((progress.compared, progress.failed, progress.differing), (1, 1, 3));
        assert_eq!((progress.sent, progress.fetched, progress.failures.len()), (1, 2, 1));
        assert_eq!(runs.progress(run + 1), None);
    }

    #[test]
    fn repair_counts_partitions_in_transfer_as_failed() {
        let mut runs = RepairRunTracker::default();
        let started =
            runs.start(vec![replica_pair(1), replica_pair(2)], vec![replica_pair(3)], true);
        assert_eq!((started.pairs, started.failed, started.is_done()), (3, 1, false));
        runs.finish_pair(started.run, replica_pair(1), None);
        // The second partition starts to move, so it is no longer compared.
        runs.fail_pairs_not_in(|| BTreeSet::from([replica_pair(1)]));
        let progress = runs.progress(started.run).expect("run is tracked");
        assert!(progress.is_done());
        assert_eq!(progress.failures, BTreeMap::from([(AntiEntropyError::Moving.to_string(), 2)]));
    }

    #[test]
    fn stale_ring_rejection_is_retried() {
        let stale = Some(AntiEntropyError::Rejected(ReplicaRejection::StaleRing));
        let mut runs = RepairRunTracker::default();
        let once = runs.start(vec![replica_pair(1)], Vec::new(), false).run;
        runs.on_attempt_finished(once, replica_pair(1), stale);
        assert!(!runs.progress(once).expect("run is tracked").is_done());
        runs.on_attempt_finished(once, replica_pair(1), None);
        let progress = runs.progress(once).expect("run is tracked");
        assert_eq!((progress.compared, progress.failed), (1, 0));
        let never = runs.start(vec![replica_pair(2)], Vec::new(), false).run;
        (0..MAX_ATTEMPTS).for_each(|_| runs.on_attempt_finished(never, replica_pair(2), stale));
        assert_eq!(runs.progress(never).expect("run is tracked").failed, 1);
    }

    #[test]
    fn old_repairs_are_evicted_and_empty_repair_is_done() {
        let mut runs = RepairRunTracker::default();
        let first = runs.start(Vec::new(), Vec::new(), false);
        assert!(first.is_done());
        for _ in 0..MAX_RUNS {
            runs.start(Vec::new(), Vec::new(), false);
        }
        assert_eq!(runs.progress(first.run), None);
    }

    #[test]
    fn repair_scope_filters_by_keyspace_and_partition() {
        let scope_of = |keyspace, partition| RepairScope {
            keyspace: Option::map(keyspace, KeyspaceId),
            partition: Option::map(partition, PartitionId),
            is_full: false,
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
