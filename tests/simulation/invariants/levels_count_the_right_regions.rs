//! A request at LOCAL_ONE or LOCAL_QUORUM counts only nodes in its coordinator's region. A request
//! at EACH_QUORUM counts a majority of the replicas in every region.
//!
//! The check looks up the nodes that a receipt lists in the harness's own record of their regions.

use coterie_core::cluster::system::regions::RegionReplicas;
use coterie_core::types::level::Level;

use crate::history::{Operation, RecordedRun};
use crate::regions::RegionalFacts;

pub(crate) const NAME: &str = "levels_count_the_right_regions";

/// Returns a violation for each request that succeeded with responses from the wrong regions.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.operations.iter().filter_map(|operation| check_operation(&run.regions, operation)).collect()
}

fn check_operation(facts: &RegionalFacts, operation: &Operation) -> Option<String> {
    let keyspace = facts.setup.keyspace(operation.options.keyspace.as_deref())?;
    let level = facts.level_of(operation)?;
    let local = facts.region_of(operation);
    let nodes = operation.receipt()?.acknowledged.iter();
    let counted: Vec<&str> = nodes.map(|node| facts.node_regions[node]).collect();
    let has_every_majority = |replicas: &RegionReplicas| {
        replicas.iter().all(|(region, count)| {
            2 * counted.iter().filter(|counted| **counted == region).count() > count as usize
        })
    };
    let holds = match level {
        Level::LocalOne | Level::LocalQuorum => counted.iter().all(|region| *region == local),
        Level::EachQuorum => keyspace.all_replicas().any(has_every_majority),
        Level::One | Level::Quorum | Level::All => true,
    };
    (!holds).then(|| {
        let Operation { key, action, .. } = operation;
        format!("{key}: {action:?} at {level} in {local} counted nodes in {counted:?}")
    })
}

#[cfg(test)]
mod tests {
    use coterie_core::types::NodeId;

    use super::*;
    use crate::history::builders::acknowledged_put;
    use crate::regions::builders::{EU, at_level, receipt_mut, regional_run};

    fn violation_count(level: Level, nodes: &[u64]) -> usize {
        let mut write = at_level(level, EU, acknowledged_put("a", 5, 2, 1..2));
        receipt_mut(&mut write).acknowledged = nodes.iter().copied().map(NodeId).collect();
        check(&regional_run(vec![write])).len()
    }

    #[test]
    fn local_levels_must_not_count_remote_nodes() {
        assert_eq!(violation_count(Level::LocalQuorum, &[0, 2]), 0);
        assert_eq!(violation_count(Level::LocalQuorum, &[0, 1]), 1);
        assert_eq!(violation_count(Level::LocalOne, &[1]), 1);
        assert_eq!(violation_count(Level::One, &[1]), 0);
    }

    #[test]
    fn each_quorum_needs_a_majority_in_every_region() {
        assert_eq!(violation_count(Level::EachQuorum, &[0, 2, 1, 3]), 0);
        assert_eq!(violation_count(Level::EachQuorum, &[0, 2, 4, 1]), 1);
    }
}
