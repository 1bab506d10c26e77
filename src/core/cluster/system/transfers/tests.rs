//! Tests of when partition moves start and complete.

use super::*;
use crate::cluster::system::fixtures::{
    ClusterFixture, register_node_command, remove_node_command,
};

/// Returns a three-node cluster that a fourth node has joined. The new node has copied its
/// partitions.
fn cluster_after_new_node_copied_partitions() -> ClusterFixture {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    cluster.apply(register_node_command(4, 1, |_| {})).unwrap();
    let command =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(command).unwrap();
    let moving = cluster.state.partition_map().active_moves();
    let partitions = moving.map(|(partition, _, moving)| (partition, moving.since)).collect();
    let incarnation = cluster.state.members()[&NodeId(4)].member.incarnation;
    let command = SystemCommand::ReportCopied { node: NodeId(4), incarnation, partitions };
    cluster.apply(command).unwrap();
    cluster
}

fn count_completable_moves(
    cluster: &ClusterFixture,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> usize {
    match next_advance_moves_command(&cluster.state, reports) {
        Some(SystemCommand::AdvanceMoves { settle, .. }) => settle.len(),
        _ => 0,
    }
}

#[test]
fn partition_move_completes_once_old_owners_know_new_ring_epoch() {
    let cluster = cluster_after_new_node_copied_partitions();
    let all = cluster.state.partition_map().active_moves().count();
    let mut reports = cluster.up_to_date_reports();
    assert_eq!(count_completable_moves(&cluster, &reports), all);
    reports.insert(NodeId(2), MemberReport { up: true, ..MemberReport::default() });
    assert_eq!(
        count_completable_moves(&cluster, &reports),
        0,
        "a stale owner that is up must be waited for"
    );
    reports.insert(NodeId(2), MemberReport::default());
    assert_eq!(
        count_completable_moves(&cluster, &reports),
        all,
        "one stale owner cannot form a read quorum of two"
    );
    reports.insert(NodeId(3), MemberReport::default());
    assert_eq!(
        count_completable_moves(&cluster, &reports),
        0,
        "two stale owners can form a read quorum"
    );
}

#[test]
fn removed_nodes_do_not_block_moves() {
    let mut cluster = cluster_after_new_node_copied_partitions();
    cluster.apply(remove_node_command(3)).unwrap();
    let mut reports = cluster.up_to_date_reports();
    reports.insert(NodeId(2), MemberReport::default());
    assert!(count_completable_moves(&cluster, &reports) > 0);
}

#[test]
fn concurrent_copies_per_node_are_limited() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(register_node_command(2, 1, |_| {})).unwrap();
    let Some(SystemCommand::AdvanceMoves { prepare, .. }) =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports())
    else {
        panic!("expected moves to start");
    };
    assert_eq!(prepare.len(), 8.min(MAX_COPIES_PER_NODE));
    let commands: usize = cluster.complete_all_moves();
    assert!(commands >= 2, "starting and completing take separate commands");
}
