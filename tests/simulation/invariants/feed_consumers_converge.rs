//! After healing, a consumer of a quorum keyspace's change feed has the rows that the replicas
//! have. Its watch is `lost` only for one of the causes in `docs/internals/watches.md`.
//!
//! The consumer keeps the highest version of each key, and takes a new snapshot after a loss. A key
//! is checked only if its primaries agree, which the final reads ensure for the workloads' keys.
//!
//! The change feed reads single replicas. The consumer may therefore be ahead of the cluster if a
//! replica was moved, destroyed or rolled back, but not behind a delete that all replicas had.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{Key, KeyspaceId, PartitionId, RowData, RowVersion};
use coterie_node::service::watch::WatchLoss;

use crate::cluster::SimCluster;
use crate::feeds::consumer::Consumer;
use crate::feeds::replicas::{agreed_row, stored_keys};

pub(crate) const NAME: &str = "feed_consumers_converge";

/// What has happened to a keyspace since its change feed was enabled.
#[derive(Debug, Default)]
pub(crate) struct FeedFacts {
    /// Whether the journals are small enough to be trimmed.
    pub(crate) is_trimmed: bool,
    /// Whether the operator restores backups or rolls back disks.
    pub(crate) rewrites_history: bool,
    /// Whether tombstones are reaped.
    pub(crate) reaps: bool,
    /// Whether the keyspace had rows before it had a journal.
    pub(crate) started_on_rows: bool,
    /// Whether any partition has moved, or any node has lost its data.
    pub(crate) owners_changed: bool,
    /// The partitions that none of their original owners has kept throughout.
    pub(crate) replaced_partitions: BTreeSet<PartitionId>,
    /// The latest version of each key that was seen on all of its primaries at once.
    pub(crate) replicated: BTreeMap<Key, RowVersion>,
}

impl FeedFacts {
    fn explains(&self, loss: WatchLoss) -> bool {
        let WatchLoss::NotCovered(partition) = loss else { return self.rewrites_history };
        self.rewrites_history
            || self.is_trimmed
            || (self.reaps && self.replaced_partitions.contains(&partition))
            // An owner that a snapshot missed has a gap, and the others may then be replaced.
            || (self.started_on_rows && self.owners_changed)
    }

    /// Returns whether a consumer may end up with `kept` if all primaries have `stored`. No clock
    /// is later than `latest_ms`.
    fn allows(
        &self,
        key: &Key,
        kept: Option<(RowVersion, Option<&RowData>)>,
        stored: Option<&RowData>,
        latest_ms: u64,
    ) -> bool {
        let is_dead = |row: Option<&RowData>| row.is_none_or(|row| row.is_dead(latest_ms));
        let Some((version, row)) = kept else { return is_dead(stored) };
        if row == stored || (is_dead(row) && is_dead(stored)) {
            return true;
        }
        let is_ahead = stored.is_none_or(|stored| stored.row_version() < version);
        let was_superseded = self.replicated.get(key).is_some_and(|latest| *latest > version);
        is_ahead && (self.rewrites_history || (self.owners_changed && !was_superseded))
    }

    fn describe(&self) -> String {
        let FeedFacts { is_trimmed, rewrites_history, reaps, started_on_rows, .. } = self;
        format!(
            "trimmed: {is_trimmed}, restores or rollbacks: {rewrites_history}, reaping: {reaps}, \
             started on rows: {started_on_rows}, owners changed: {}, replaced partitions: {:?}",
            self.owners_changed, self.replaced_partitions
        )
    }
}

/// Describes the first loss of the consumer's watch that has no documented cause.
pub(crate) fn find_unexplained_loss(consumer: &Consumer, facts: &FeedFacts) -> Option<String> {
    let losses = consumer.losses.lock();
    let (loss, history) = losses.iter().find(|(loss, _)| !facts.explains(*loss))?;
    Some(format!(
        "the watch of {} was lost without a cause: {loss:?}; {}{history}",
        consumer.keyspace,
        facts.describe()
    ))
}

/// Describes each key in which the consumer differs from the replicas.
pub(crate) fn find_differences(
    cluster: &SimCluster,
    id: KeyspaceId,
    consumer: &Consumer,
    facts: &FeedFacts,
) -> Vec<String> {
    let keyspace = &consumer.keyspace;
    let state = consumer.state.lock();
    if state.token.is_none() {
        let history = consumer.describe_history(None);
        return vec![format!("the snapshot of {keyspace} did not complete{history}")];
    }
    let latest_ms = cluster.wall_clock_bounds().latest_ms;
    let mut keys = stored_keys(cluster, id);
    keys.extend(state.rows.keys().cloned());
    let mut differences = Vec::new();
    for key in &keys {
        let Some(stored) = agreed_row(cluster, keyspace, key) else { continue };
        let kept = state.rows.get(key).map(|event| (event.version, event.record.as_ref()));
        if !facts.allows(key, kept, stored.as_ref(), latest_ms) {
            differences.push(format!(
                "the consumer of {keyspace} has {key} at {:?} as {}, but the machines {:?} have {}, \
                 and all had {:?}; {}{}",
                kept.map(|(version, _)| version),
                describe_row(kept.and_then(|(_, row)| row)),
                cluster.primary_machines_in(keyspace, key),
                describe_row(stored.as_ref()),
                facts.replicated.get(key),
                facts.describe(),
                consumer.describe_history(Some(key))
            ));
        }
    }
    differences
}

fn describe_row(row: Option<&RowData>) -> String {
    let Some(RowData { version, value, expires_at, expiry_version }) = row else {
        return "no row".to_owned();
    };
    let bytes = value.as_ref().map(|value| value.len());
    format!("{version} ({bytes:?} bytes, expiry {expires_at:?} from {expiry_version:?})")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::types::{Timestamp, Version};

    use super::*;

    fn row(timestamp: u64, value: Option<&'static str>) -> RowData {
        let version = Version { timestamp: Timestamp(timestamp), ..Version::NONE };
        RowData::new(version, value.map(Bytes::from))
    }

    fn allows(facts: &FeedFacts, kept: Option<&RowData>, stored: Option<&RowData>) -> bool {
        let kept = kept.map(|row| (row.row_version(), Some(row)));
        facts.allows(&Key::from("k"), kept, stored, 0)
    }

    #[test]
    fn consumer_may_be_ahead_only_if_a_write_can_have_been_lost() {
        let old = row(1, Some("old"));
        let new = row(2, Some("new"));
        let deleted = row(3, None);
        let mut facts = FeedFacts::default();
        assert!(allows(&facts, Some(&new), Some(&new)));
        assert!(allows(&facts, Some(&deleted), None));
        assert!(!allows(&facts, Some(&new), Some(&old)));
        assert!(!allows(&facts, Some(&new), None));

        facts.owners_changed = true;
        assert!(allows(&facts, Some(&new), Some(&old)));
        assert!(allows(&facts, Some(&new), None));
        assert!(!allows(&facts, None, Some(&old)));
        assert!(!allows(&facts, Some(&old), Some(&new)));
        assert!(!allows(&facts, Some(&new), Some(&deleted)));

        facts.replicated.insert(Key::from("k"), deleted.row_version());
        assert!(!allows(&facts, Some(&new), None));
    }

    #[test]
    fn move_explains_a_loss_only_if_it_replaces_all_owners() {
        let replaced_partitions = BTreeSet::from([PartitionId(1)]);
        let facts = FeedFacts {
            reaps: true,
            owners_changed: true,
            replaced_partitions,
            ..Default::default()
        };
        assert!(facts.explains(WatchLoss::NotCovered(PartitionId(1))));
        assert!(!facts.explains(WatchLoss::NotCovered(PartitionId(0))));
        assert!(!facts.explains(WatchLoss::OtherOrigin));
    }
}
