//! A replica ID is never used on two nodes or in two groups.
//!
//! This holds because replica IDs are never reused. It matters because a replica that has forgotten
//! its votes must not vote again under the same ID (Ongaro 2014, section 11.7.2, on servers that
//! lose their disks).

use std::collections::BTreeMap;

use coterie_core::types::GroupId;

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "replica_ids_are_unique";

/// Returns a violation for each replica ID that was used on two nodes or in two groups.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut locations = BTreeMap::new();
    let mut violations = Vec::new();
    for sample in &run.strong.samples {
        // Samples of the system group are checked too, because its replica IDs must not collide
        // with those of any other group.
        let (group, node): (GroupId, _) =
            *locations.entry(sample.replica).or_insert((sample.group, sample.node));
        if (group, node) != (sample.group, sample.node) {
            violations.push(format!(
                "the replica ID of group {group} on node {node} was reused: {sample:?}"
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use coterie_core::types::ReplicaId;

    use super::*;
    use crate::strong::builders::{follower_sample, recorded_run_from_samples};
    use crate::strong::monitor::ReplicaSample;

    #[test]
    fn passes_for_distinct_ids() {
        assert!(
            check(&recorded_run_from_samples(vec![
                follower_sample(1, 1),
                follower_sample(1, 2),
                follower_sample(2, 1)
            ]))
            .is_empty()
        );
    }

    #[test]
    fn fails_for_id_on_two_nodes_or_in_two_groups() {
        let copy = ReplicaSample { replica: ReplicaId(1), ..follower_sample(2, 2) };
        assert_eq!(check(&recorded_run_from_samples(vec![follower_sample(1, 1), copy])).len(), 1);
        let other_group = ReplicaSample { group: GroupId::for_test(2), ..follower_sample(2, 1) };
        assert_eq!(
            check(&recorded_run_from_samples(vec![follower_sample(1, 1), other_group])).len(),
            1
        );
    }
}
