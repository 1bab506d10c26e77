//! A receipt (a response's report of how the request was served) is accurate.
//!
//! * It reports the required number of replicas and lists at least that many distinct nodes, but
//!   no more nodes than the key has replicas.
//! * It reports the level that applied. It names the coordinator's region if that level is local and
//!   the key also has replicas elsewhere.
//! * It lists fallback nodes only if the request allowed a sloppy quorum.
//! * A write's version is higher than the version that the client sent as its causal context.
//! * Concurrent (`unseen`) versions are reported only for writes with a causal context, and are
//!   newer than that context.
//!
//! The required number follows from the request's consistency level or explicit quorum size, and
//! from the number of replicas, which is less than N in a cluster of fewer than N nodes.

use std::collections::BTreeSet;

use coterie_core::cluster::system::regions::RegionReplicas;
use coterie_core::types::level::Level;

use crate::history::{Operation, RecordedRun, required_a_majority, required_replicas};
use crate::keyspaces;
use crate::regions::RegionalKeyspace;
use crate::requests::Receipt;

pub(crate) const NAME: &str = "receipts_are_accurate";

/// Returns the violations found in the receipts of all reads and writes.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let receipts =
        run.operations.iter().filter_map(|operation| Some((operation, operation.receipt()?)));
    receipts
        .flat_map(|(operation, receipt)| {
            let violated_rules = violated_rules(run, operation, receipt).into_iter();
            violated_rules.map(move |rule| format!("{rule}: {:?} {receipt:?}", operation.options))
        })
        .collect()
}

/// Whether a rule holds, and the description of its violation.
type Rule = (bool, &'static str);

/// Returns the rules for the quorum size in a run without regions.
fn quorum_rules(run: &RecordedRun, operation: &Operation, receipt: &Receipt) -> [Rule; 4] {
    let options = &operation.options;
    let keyspace_factor = options.keyspace.as_deref().and_then(keyspaces::parse_replication_factor);
    let level = options.level.map(|level| required_replicas(level, receipt.replicas));
    // While N is being increased, a request may specify a quorum that is larger than its
    // partition's current number of replicas. Such a request requires all existing replicas.
    let is_altered = run.altered_replication.is_some() && keyspace_factor.is_none();
    let effective =
        |requested: u32| if is_altered { requested.min(receipt.replicas) } else { requested };
    let requested = options.quorum.map(effective).or(level);
    let initial_factor = keyspace_factor.unwrap_or(run.replication_factor);
    // While the replication factor N is being changed, a receipt may report either the old or the
    // new N.
    let altered = run.altered_replication.filter(|_| keyspace_factor.is_none());
    let altered = altered.map_or(initial_factor, |altered| altered.factor);
    let machines = run.machines;
    let has_replica_count = |factor: u32| receipt.replicas == factor.min(machines);
    let has_flag = |factor: u32| receipt.under_replicated == (machines < factor);
    [
        (
            has_replica_count(initial_factor) || has_replica_count(altered),
            "wrong effective replica count",
        ),
        (has_flag(initial_factor) || has_flag(altered), "wrong under-replication flag"),
        (
            requested.is_none_or(|requested| requested == receipt.required),
            "wrong number of required replicas",
        ),
        (receipt.region.is_none(), "a region is reported in a cluster without regions"),
    ]
}

/// Returns the rules for the quorum size in a run with regions. While the replicas per region are
/// being changed, a receipt may reflect either the old or the new ones.
fn regional_quorum_rules(
    run: &RecordedRun,
    keyspace: &RegionalKeyspace,
    operation: &Operation,
    receipt: &Receipt,
) -> [Rule; 4] {
    let level = run.regions.level_of(operation);
    let is_local = run.regions.is_local(operation);
    let region = run.regions.region_of(operation);
    // If a keyspace has no replicas per region, the harness does not know how its N replicas are
    // divided among the regions.
    let has_replica_count = |replicas: &RegionReplicas| match (is_local, replicas.is_empty()) {
        (true, true) => receipt.replicas < run.replication_factor,
        (true, false) => Some(receipt.replicas) == replicas.get(region),
        (false, true) => receipt.replicas == run.replication_factor,
        (false, false) => receipt.replicas == replicas.total(),
    };
    let has_required_count = |replicas: &RegionReplicas| match (level, operation.options.quorum) {
        (Some(Level::EachQuorum), _) if replicas.is_empty() => required_a_majority(receipt),
        (Some(Level::EachQuorum), _) => {
            receipt.required == replicas.iter().map(|(_, count)| count / 2 + 1).sum::<u32>()
        }
        (Some(level), _) => receipt.required == required_replicas(level, receipt.replicas),
        (None, Some(quorum)) => receipt.required == quorum.min(receipt.replicas),
        (None, None) => required_a_majority(receipt),
    };
    let has_region = |replicas: &RegionReplicas| {
        let is_confined = replicas.get(region) == Some(replicas.total());
        receipt.region.as_deref() == (is_local && !is_confined).then_some(region)
    };
    [
        (keyspace.all_replicas().any(has_replica_count), "wrong effective replica count"),
        (!receipt.under_replicated, "wrong under-replication flag"),
        (keyspace.all_replicas().any(has_required_count), "wrong number of required replicas"),
        (keyspace.all_replicas().any(has_region), "wrong region"),
    ]
}

/// Returns the rules that a receipt violates.
fn violated_rules(
    run: &RecordedRun,
    operation: &Operation,
    receipt: &Receipt,
) -> Vec<&'static str> {
    let options = &operation.options;
    let distinct_nodes: BTreeSet<_> = receipt.acknowledged.iter().collect();
    let written = operation.write_receipt().is_some();
    let quorum_rules = match run.regions.setup.keyspace(options.keyspace.as_deref()) {
        Some(keyspace) => regional_quorum_rules(run, keyspace, operation, receipt),
        None => quorum_rules(run, operation, receipt),
    };
    let rules = [
        (receipt.level == run.regions.level_of(operation), "wrong level"),
        (distinct_nodes.len() == receipt.acknowledged.len(), "a node is listed twice"),
        (
            distinct_nodes.len() as u64 >= u64::from(receipt.required),
            "fewer nodes are listed than required",
        ),
        (
            distinct_nodes.len() as u64 <= u64::from(receipt.replicas),
            "more nodes are listed than there are replicas",
        ),
        (
            receipt.fallbacks.iter().all(|node| distinct_nodes.contains(node)),
            "a fallback is not among the acknowledging nodes",
        ),
        (
            receipt.fallbacks.is_empty() || options.sloppy == Some(true),
            "a fallback was counted for a strict request",
        ),
        (!written || receipt.version.is_some(), "a write has no version"),
        (
            !written || receipt.version > options.context,
            "a write's version is not above its context",
        ),
        (
            receipt.unseen.is_empty() || (written && options.context.is_some()),
            "unseen versions are reported without a context",
        ),
        (
            receipt.unseen.iter().all(|version| Some(*version) > options.context),
            "a version covered by the context is reported as unseen",
        ),
        (
            receipt.unseen.iter().all(|version| Some(*version) != receipt.version),
            "a write's own version is reported as unseen",
        ),
    ];
    quorum_rules.iter().chain(&rules).filter(|(holds, _)| !holds).map(|(_, rule)| *rule).collect()
}

#[cfg(test)]
mod tests {
    use coterie_core::types::NodeId;

    use super::*;
    use crate::history::OperationResult;
    use crate::history::builders::{acknowledged_put, recorded_run, version_at};
    use crate::regions::builders::{US, at_level, receipt_mut, regional_run};

    fn violation_count(change: impl FnOnce(&mut Operation, &mut Receipt)) -> usize {
        let mut write = acknowledged_put("a", 5, 2, 1..2);
        let mut receipt = write.write_receipt().cloned().unwrap();
        change(&mut write, &mut receipt);
        receipt.level = receipt.level.or(write.options.level);
        write.result = Some(OperationResult::Written(receipt));
        check(&recorded_run(vec![write])).len()
    }

    #[test]
    fn accurate_receipt_passes() {
        assert_eq!(violation_count(|_, _| ()), 0);
        assert_eq!(violation_count(|write, _| write.options.level = Some(Level::Quorum)), 0);
    }

    #[test]
    fn receipt_at_a_local_level_must_report_the_level_and_region() {
        let violations = |change: fn(&mut Receipt)| {
            let mut write = at_level(Level::LocalQuorum, US, acknowledged_put("a", 5, 2, 1..2));
            let receipt = receipt_mut(&mut write);
            receipt.level = Some(Level::LocalQuorum);
            receipt.region = Some("us".to_owned());
            change(receipt);
            check(&regional_run(vec![write])).len()
        };
        assert_eq!(violations(|_| ()), 0);
        assert_eq!(violations(|receipt| receipt.level = None), 1);
        assert_eq!(violations(|receipt| receipt.region = None), 1);
        assert_eq!(violations(|receipt| receipt.region = Some("eu".to_owned())), 1);
        assert_eq!(violations(|receipt| receipt.required = 1), 1);
        assert_eq!(violations(|receipt| receipt.replicas = 2), 1);
    }

    #[test]
    fn each_kind_of_inaccurate_receipt_is_detected() {
        assert_eq!(violation_count(|_, receipt| receipt.replicas = 2), 1);
        assert_eq!(violation_count(|_, receipt| receipt.under_replicated = true), 1);
        assert_eq!(violation_count(|write, _| write.options.level = Some(Level::All)), 1);
        assert_eq!(
            violation_count(|_, receipt| receipt.acknowledged = vec![NodeId(1), NodeId(1)].into()),
            2
        );
        assert_eq!(violation_count(|_, receipt| receipt.fallbacks = vec![NodeId(1)]), 1);
        let four_nodes = (1..=4).map(NodeId).collect();
        assert_eq!(violation_count(|_, receipt| receipt.acknowledged = four_nodes), 1);
        assert_eq!(violation_count(|_, receipt| receipt.fallbacks = vec![NodeId(7)]), 2);
        assert_eq!(violation_count(|write, _| write.options.context = Some(version_at(5))), 1);
        assert_eq!(violation_count(|_, receipt| receipt.unseen = vec![version_at(4)]), 1);
        let unseen = |timestamp: u64| {
            violation_count(|write, receipt| {
                write.options.context = Some(version_at(3));
                receipt.unseen = vec![version_at(timestamp)];
            })
        };
        assert_eq!([unseen(3), unseen(4), unseen(5), unseen(6)], [1, 0, 1, 0]);
    }
}
