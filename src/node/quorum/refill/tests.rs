//! Tests of which sources a node must copy before its refill is complete.

use coterie_core::cluster::system::keyspace::{Mode, ReplicationOptions};
use coterie_core::types::KeyspaceId;

use super::*;
use crate::quorum::copying::SourceCopyResult;
use crate::topology::tests::{
    build_test_topology, cluster_in_two_regions, create_keyspace_command, new_replication_options,
    state_after_commands, topology_of,
};

const LOCAL_ID: NodeId = NodeId(1);

/// Plans a refill on four nodes, with the default keyspace (N = 3, W = 2) and the given keyspaces.
fn plan_refill_with_keyspaces(others: &[ReplicationOptions]) -> (Topology, CopyPlan) {
    let names = (0..others.len()).map(|number| format!("k{number}"));
    let commands = names.zip(others).map(|(name, replication)| {
        create_keyspace_command(&name, Mode::Quorum, Some(*replication))
    });
    let topology = build_test_topology(state_after_commands(commands.collect()), 4);
    let plan = plan_refill(&topology, LOCAL_ID);
    (topology, plan)
}

fn copy_sources_for_keyspace(plan: &CopyPlan, keyspace: u32) -> impl Iterator<Item = &CopySources> {
    let of_keyspace = move |((keyspace_id, _), _): &(&KeyspacePartition, &CopySources)| {
        *keyspace_id == KeyspaceId(keyspace)
    };
    plan.iter().filter(of_keyspace).map(|(_, sources)| sources)
}

fn holders_and_required(sources: &CopySources) -> Vec<(usize, usize)> {
    sources.overlaps.iter().map(|overlap| (overlap.holders.len(), overlap.required)).collect()
}

/// With six replicas and W = 4, any three primaries include every default write. They could all be
/// in the other region, and miss the writes that this node and one neighbor acknowledged.
#[test]
fn refill_overlaps_local_quorums_of_its_region() {
    let topology = topology_of(&cluster_in_two_regions(None));
    let plan = plan_refill(&topology, LOCAL_ID);
    assert_eq!(plan.len(), 8);
    for sources in plan.values() {
        assert_eq!(holders_and_required(sources), [(5, 3), (2, 2)]);
        assert_eq!(sources.overlaps[1].holders, [NodeId(2), NodeId(3)].into());
    }
}

#[test]
fn refill_plan_covers_partitions_where_node_is_primary() {
    let (topology, plan) = plan_refill_with_keyspaces(&[
        new_replication_options(1, 1, 1),
        new_replication_options(4, 2, 3),
    ]);
    for (keyspace, placement) in topology.placements() {
        let owned: Vec<PartitionId> = placement.ring.partitions_of(LOCAL_ID).collect();
        let planned = plan.keys().filter(|(keyspace_id, _)| *keyspace_id == keyspace);
        assert_eq!(planned.map(|(_, partition)| *partition).collect::<Vec<_>>(), owned);
    }
    let count = |keyspace| copy_sources_for_keyspace(&plan, keyspace).count();
    assert!(0 < count(1) && count(1) < count(0) && count(0) < count(2));
    assert_eq!(count(2), 16, "every node has every partition when N equals the cluster size");
}

/// Regression test: with N = 3 and W = 2, a refilling node must copy both other primaries. It used
/// to copy only one. The refilled node and that primary could then form a read quorum, and the read
/// missed writes that only the third primary had.
#[test]
fn refilling_node_does_not_count_itself_as_copy_source() {
    for (nodes, expected) in [(1, (0, 0)), (2, (1, 1)), (3, (2, 2)), (4, (2, 2)), (5, (2, 2))] {
        let plan =
            plan_refill(&build_test_topology(state_after_commands(Vec::new()), nodes), LOCAL_ID);
        for sources in copy_sources_for_keyspace(&plan, 0) {
            assert_eq!(holders_and_required(sources), [expected], "{nodes} nodes");
            assert_eq!(sources.overlaps[0].holders, sources.sources);
        }
    }
    let keyspaces = || {
        state_after_commands(vec![create_keyspace_command(
            "k",
            Mode::Quorum,
            Some(new_replication_options(4, 1, 4)),
        )])
    };
    let plan = plan_refill(&build_test_topology(keyspaces(), 5), LOCAL_ID);
    assert!(
        copy_sources_for_keyspace(&plan, 1)
            .all(|sources| holders_and_required(sources) == [(3, 2)]),
        "W may have been 3 when a row was written"
    );
}

/// A source that is itself refilling yields only a partial copy. Such a copy does not count toward
/// `required`, but the refill still completes once every source has been copied.
#[test]
fn refilling_source_counts_only_when_all_sources_are_copied() {
    let node = NodeId;
    let sources = [node(2), node(3), node(4)].into();
    let holders = [node(2), node(3)].into();
    let overlaps = vec![QuorumOverlap { holders, required: 1 }];
    let copy_sources = CopySources { sources, overlaps, leaving: BTreeSet::new() };
    let check = |results: &[(u64, bool)], connected: &[u64]| {
        let to_result = |complete| {
            if complete { SourceCopyResult::Complete } else { SourceCopyResult::Partial }
        };
        let results: BTreeMap<NodeId, SourceCopyResult> =
            results.iter().map(|(n, complete)| (node(*n), to_result(*complete))).collect();
        let connected: BTreeSet<NodeId> = connected.iter().copied().map(NodeId).collect();
        copy_sources.is_copy_complete(|n| results.get(&n).copied(), |n| connected.contains(&n))
    };
    assert!(!check(&[], &[]));
    assert!(!check(&[(4, true)], &[]), "node 4 is not a holder");
    assert!(!check(&[(2, false)], &[]), "a partial source does not count");
    assert!(check(&[(2, true)], &[]));
    assert!(!check(&[(2, true)], &[3]), "every connected source must be copied");
    assert!(
        check(&[(2, false), (3, false), (4, true)], &[2, 3, 4]),
        "the copy is complete once all sources are copied"
    );
}

#[test]
fn new_keyspace_extends_refill_plan() {
    let (_, before) = plan_refill_with_keyspaces(&[]);
    let (_, after) = plan_refill_with_keyspaces(&[new_replication_options(2, 1, 2)]);
    assert_ne!(before, after);
    assert!(
        partition_source_pairs(&before)
            .all(|task| partition_source_pairs(&after).any(|other| other == task))
    );
}
