//! At the end of a run, all replicas of a Raft group store the same rows, including tombstones and
//! sessions.
//!
//! This follows from State Machine Safety (Ongaro 2014, section 3.6.3): all replicas apply the same
//! entries in the same order, or install an equivalent snapshot.

use std::collections::BTreeMap;

use coterie_core::types::{GroupId, Row};

use crate::history::RecordedRun;
use crate::strong::ReplicaContents;

pub(crate) const NAME: &str = "replicas_of_a_group_agree";

/// Returns a violation for each replica whose final contents differ from those of its group's first
/// replica.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut firsts: BTreeMap<GroupId, &ReplicaContents> = BTreeMap::new();
    let mut violations = Vec::new();
    for copy in &run.strong.replica_contents {
        let first = *firsts.entry(copy.group).or_insert(copy);
        if first.applied == copy.applied {
            violations.extend(describe_first_difference(first, copy));
        } else {
            let one = first.applied;
            let other = copy.applied;
            violations.push(format!(
                "replicas of group {} have the applied indexes {one} and {other}",
                copy.group
            ));
        }
    }
    violations
}

/// Describes the first row in which two replicas differ.
fn describe_first_difference(one: &ReplicaContents, other: &ReplicaContents) -> Option<String> {
    let index = |copy: &ReplicaContents| -> BTreeMap<_, Row> {
        copy.rows.iter().map(|row| ((row.keyspace, row.key.clone()), row.clone())).collect()
    };
    let one_rows = index(one);
    let other_rows = index(other);
    let keys = one_rows.keys().chain(other_rows.keys());
    let mut differing = keys.filter(|key| one_rows.get(key) != other_rows.get(key));
    differing.next().map(|key| {
        format!(
            "group {}: node {} stores {:?}, but node {} stores {:?}",
            one.group,
            one.node,
            one_rows.get(key),
            other.node,
            other_rows.get(key)
        )
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::types::{Key, KeyspaceId, LogIndex, NodeId, ReplicaId, RowData};

    use super::*;
    use crate::history::builders::version_at;
    use crate::strong::StrongObservations;

    fn replica_contents(node: u64, applied: u64, value: Option<&'static str>) -> ReplicaContents {
        let record = value.map(|value| RowData::new(version_at(1), Some(Bytes::from(value))));
        let row = |record| Row { keyspace: KeyspaceId(1), key: Key::from("k"), record };
        ReplicaContents {
            group: GroupId::for_test(1),
            replica: ReplicaId(node),
            node: NodeId(node),
            applied: LogIndex(applied),
            rows: record.map(row).into_iter().collect(),
        }
    }

    fn violation_count(replica_contents: Vec<ReplicaContents>) -> usize {
        let strong = StrongObservations { replica_contents, ..StrongObservations::default() };
        check(&RecordedRun { strong, ..RecordedRun::default() }).len()
    }

    #[test]
    fn passes_for_equal_replicas() {
        assert_eq!(
            violation_count(vec![
                replica_contents(1, 5, Some("a")),
                replica_contents(2, 5, Some("a"))
            ]),
            0
        );
    }

    #[test]
    fn fails_for_different_value_row_or_index() {
        assert_eq!(
            violation_count(vec![
                replica_contents(1, 5, Some("a")),
                replica_contents(2, 5, Some("b"))
            ]),
            1
        );
        assert_eq!(
            violation_count(vec![replica_contents(1, 5, Some("a")), replica_contents(2, 5, None)]),
            1
        );
        assert_eq!(
            violation_count(vec![
                replica_contents(1, 5, Some("a")),
                replica_contents(2, 4, Some("a"))
            ]),
            1
        );
    }
}
