//! Tests of which sources a node must copy before a transfer is complete.

use coterie_core::cluster::system::fixtures::register_node_command;
use coterie_core::cluster::system::transfers::next_advance_moves_command;
use coterie_core::types::level::Level;

use super::*;
use crate::quorum::copying::SourceCopyResult;
use crate::topology::tests::{cluster_in_two_regions, topology_of};

/// Returns whether a transfer is complete, given the copy result of each source node and the nodes
/// that are connected. The partition has owners 1, 2 and 3. Node 3 is leaving, and any two owners
/// together have every write.
fn is_transfer_complete(results: &[(u64, SourceCopyResult)], connected: &[u64]) -> bool {
    let node = NodeId;
    let sources: BTreeSet<NodeId> = [node(1), node(2), node(3)].into();
    let overlaps = vec![QuorumOverlap { holders: sources.clone(), required: 2 }];
    let leaving = [node(3)].into();
    let copy_sources = CopySources { sources, overlaps, leaving };
    let results: BTreeMap<NodeId, SourceCopyResult> =
        results.iter().map(|(n, result)| (node(*n), *result)).collect();
    copy_sources.is_copy_complete(|n| results.get(&n).copied(), |n| connected.contains(&n.0))
}

#[test]
fn transfer_needs_enough_owners_and_every_leaving_owner() {
    let complete = |node: u64| (node, SourceCopyResult::Complete);
    assert!(is_transfer_complete(&[complete(1), complete(3)], &[1, 3]));
    assert!(
        !is_transfer_complete(&[complete(1), complete(3)], &[1, 2, 3]),
        "every connected owner must be copied"
    );
    assert!(
        !is_transfer_complete(&[complete(1), complete(2)], &[1, 2]),
        "the leaving owner must be copied"
    );
    assert!(!is_transfer_complete(&[complete(1)], &[1]));
    assert!(!is_transfer_complete(&[complete(3)], &[3]));
}

#[test]
fn corrupt_source_counts_only_when_all_sources_are_copied() {
    let complete = |node| (node, SourceCopyResult::Complete);
    let corrupt = |node| (node, SourceCopyResult::Partial);
    assert!(
        !is_transfer_complete(&[complete(1), corrupt(3)], &[1, 3]),
        "node 2 may have the only intact copy of a row"
    );
    assert!(is_transfer_complete(&[complete(1), complete(2), corrupt(3)], &[1, 2, 3]));
    assert!(
        is_transfer_complete(&[complete(1), corrupt(2), corrupt(3)], &[]),
        "the copy is complete once all sources are copied"
    );
    assert!(!is_transfer_complete(&[complete(1), corrupt(2)], &[1, 2, 3]));
}

/// Adds node 7 to the region of nodes 4 to 6. Returns its sources for one partition, and the order
/// in which it copies them.
fn sources_of_node_joining_second_region(write_level: Option<Level>) -> (CopySources, Vec<NodeId>) {
    let mut cluster = cluster_in_two_regions(write_level);
    cluster.apply(register_node_command(7, 1, |member| member.region = "us".to_owned())).unwrap();
    let start = next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(start).unwrap();
    let topology = topology_of(&cluster);
    let partition = *incoming_partitions(&cluster.state, NodeId(7)).keys().next().unwrap();
    let placement = topology.default_placement();
    let sources = sources_for_transfer(placement, partition, NodeId(7), |_| true);
    let order = sources.in_copy_order(partition, placement.ring_for_reads(partition), "us");
    (sources, order)
}

/// Returns whether the copy is complete if only the nodes that `is_up` accepts could be copied.
fn is_complete_with(sources: &CopySources, is_up: impl Fn(NodeId) -> bool + Copy) -> bool {
    sources.is_copy_complete(|node| is_up(node).then_some(SourceCopyResult::Complete), is_up)
}

#[test]
fn transfer_overlaps_local_quorums_of_its_region() {
    let (sources, order) = sources_of_node_joining_second_region(None);
    assert!(order[..3].iter().all(|node| node.0 > 3), "the own region comes first: {order:?}");
    assert!(is_complete_with(&sources, |node| node.0 > 3), "the other region may be cut off");
    assert!(
        !is_complete_with(&sources, |node| node.0 <= 3 || sources.leaving.contains(&node)),
        "the two missing owners may have acknowledged a write at LOCAL_QUORUM"
    );
}

#[test]
fn transfer_overlaps_every_region_if_default_writes_are_local() {
    let (sources, _) = sources_of_node_joining_second_region(Some(Level::LocalQuorum));
    assert!(!is_complete_with(&sources, |node| node.0 > 2));
    assert!(is_complete_with(&sources, |node| node.0 > 1));
}
