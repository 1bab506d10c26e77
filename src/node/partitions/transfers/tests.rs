//! Tests of which sources a node must copy before a transfer is complete.

use super::*;
use crate::partitions::copying::SourceCopyResult;

/// Returns whether a transfer is complete, given the copy result of each source node and the nodes
/// that are connected. The partition has owners 1, 2 and 3. Node 3 is leaving, and any two owners
/// together have every write.
fn is_transfer_complete(results: &[(u64, SourceCopyResult)], connected: &[u64]) -> bool {
    let node = NodeId;
    let sources: BTreeSet<NodeId> = [node(1), node(2), node(3)].into();
    let holders = sources.clone();
    let leaving = [node(3)].into();
    let copy_sources = CopySources { sources, holders, required: 2, leaving };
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
