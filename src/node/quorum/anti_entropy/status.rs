//! The result of the latest anti-entropy comparison of each local partition with each of its other
//! replicas, for status output and metrics.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{Moment, PartitionId, ReplicaPair};
use coterie_proto::v1::Activity;

use crate::config::units::human_duration;
use crate::quorum::anti_entropy::AntiEntropy;

/// The maximum number of partitions that a status line lists.
const MAX_LISTED: usize = 8;

/// When a partition was last compared with one other replica, and how many rows differed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LastComparison {
    at: Moment,
    differing: u64,
}

/// The result of the latest anti-entropy comparison of each replica pair.
#[derive(Debug, Default)]
pub(super) struct ComparisonResults {
    last: BTreeMap<ReplicaPair, LastComparison>,
}

impl ComparisonResults {
    /// Records how many rows differed in the comparison of `pair`. Returns the sum of differing
    /// rows over the latest comparisons of this partition with all of its other replicas.
    pub(super) fn record(&mut self, pair: ReplicaPair, differing: u64, at: Moment) -> u64 {
        self.last.insert(pair, LastComparison { at, differing });
        let of_partition = self.last.iter().filter(|(other, _)| other.partition == pair.partition);
        of_partition.map(|(_, last)| last.differing).sum()
    }

    pub(super) fn retain(&mut self, pairs: &BTreeSet<ReplicaPair>) {
        self.last.retain(|pair, _| pairs.contains(pair));
    }

    /// Returns the partitions that differed in their last comparison.
    fn divergent_partitions(&self) -> BTreeSet<PartitionId> {
        let differing = self.last.iter().filter(|(_, last)| last.differing > 0);
        differing.map(|(pair, _)| pair.partition).collect()
    }

    fn oldest_comparison_time(&self) -> Option<Moment> {
        self.last.values().map(|last| last.at).min()
    }
}

impl AntiEntropy {
    pub(crate) fn activity_status(&self) -> Activity {
        let results = self.comparisons.lock();
        let schedule = self.schedule.lock();
        let ago = results.oldest_comparison_time().map(|at| self.ownership.env.now().since(at));
        let ago = human_duration(ago.unwrap_or_default());
        let divergent_partitions = results.divergent_partitions();
        let metrics = &self.ownership.replica.metrics;
        let sent = metrics.anti_entropy_rows_sent.get();
        let fetched = metrics.anti_entropy_rows_fetched.get();
        let detail = format!(
            "{} of {} replica pairs compared by this node, the oldest {ago} ago; {}; {sent} rows \
             sent, {fetched} fetched",
            results.last.len(),
            schedule.len(),
            describe_divergent_partitions(&divergent_partitions)
        );
        let state = match schedule.urgent_count() {
            0 if self.ownership.replica.live.anti_entropy_interval.get().is_zero() => "off",
            0 if schedule.is_backing_off(self.ownership.env.now()) => "throttled",
            0 => "idle",
            _ => "busy",
        };
        Activity::new("anti-entropy", state, detail)
    }
}

fn describe_divergent_partitions(partitions: &BTreeSet<PartitionId>) -> String {
    if partitions.is_empty() {
        return "none differed".to_owned();
    }
    let first: Vec<String> =
        partitions.iter().take(MAX_LISTED).map(|partition| partition.0.to_string()).collect();
    let more = if partitions.len() > MAX_LISTED { ", ..." } else { "" };
    format!("{} partitions differed ({}{more})", partitions.len(), first.join(", "))
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{KeyspaceId, NodeId};

    use super::*;

    fn replica_pair(partition: u16, peer: u64) -> ReplicaPair {
        let keyspace = KeyspaceId::DEFAULT;
        ReplicaPair { keyspace, partition: PartitionId(partition), peer: NodeId(peer) }
    }

    #[test]
    fn divergence_reflects_only_last_comparison_of_each_replica_pair() {
        let mut results = ComparisonResults::default();
        assert_eq!(results.record(replica_pair(3, 1), 5, Moment(1)), 5);
        assert_eq!(results.record(replica_pair(3, 2), 2, Moment(2)), 7);
        assert_eq!(results.record(replica_pair(4, 1), 1, Moment(3)), 1);
        assert_eq!(
            describe_divergent_partitions(&results.divergent_partitions()),
            "2 partitions differed (3, 4)"
        );
        assert_eq!(results.record(replica_pair(3, 1), 0, Moment(4)), 2);
        assert_eq!(
            (results.record(replica_pair(3, 2), 0, Moment(5)), results.oldest_comparison_time()),
            (0, Some(Moment(3)))
        );
        results.retain(&BTreeSet::from([replica_pair(3, 1)]));
        assert_eq!(
            (
                describe_divergent_partitions(&results.divergent_partitions()),
                results.oldest_comparison_time()
            ),
            ("none differed".to_owned(), Some(Moment(4)))
        );
    }
}
