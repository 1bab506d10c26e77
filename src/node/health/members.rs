//! What the reports imply about each member.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::load::disk_space::DiskSpace;
use coterie_core::quorum::gate::{Operation, PartitionState, counts_toward_quorum};
use coterie_core::types::{KeyspaceId, KeyspacePartition, NodeId, PartitionId};
use coterie_proto::states::MemberState;
use coterie_proto::v1::{IncompletePartitions, Member, NodeReport, Overview};

use crate::telemetry::Condition;

/// Returns the IDs of the members that `predicate` accepts.
pub(crate) fn ids_where(
    members: &BTreeMap<NodeId, Member>,
    predicate: impl Fn(&Member) -> bool,
) -> BTreeSet<NodeId> {
    members.iter().filter(|(_, member)| predicate(member)).map(|(id, _)| *id).collect()
}

/// Returns whether the member is up and not disabled. A disabled node reports no members.
pub(super) fn is_running_member(member: &Member) -> bool {
    member.state() == MemberState::Up
        && member.report.as_ref().is_none_or(|report| !report.members.is_empty())
}

/// Returns whether the member is running, and its disk can store writes.
pub(crate) fn accepts_writes(member: &Member) -> bool {
    let has_fault = |report: &NodeReport| {
        let disk_space =
            if report.disk_full { DiskSpace::ReserveOnly } else { DiskSpace::Available };
        let state =
            PartitionState { disk_space, is_failed: report.failed, ..PartitionState::HEALTHY };
        // A stalled disk passes the gate, but its writes time out.
        report.disk_stalled || !counts_toward_quorum(&state, Operation::Write)
    };
    is_running_member(member) && !member.report.as_ref().is_some_and(has_fault)
}

/// Returns the nodes to which the member reported a connection, including itself.
pub(super) fn connected_peers(member: &Member) -> impl Iterator<Item = NodeId> {
    let peers = member.report.iter().flat_map(|report| &report.members);
    peers.filter(|peer| peer.connected).filter_map(|peer| peer.node_id.parse().ok())
}

/// Returns whether a member has frozen Raft replicas because their leaders lack committed entries.
pub(crate) fn has_diverged_replicas(member: &Member) -> bool {
    has_warning(member, Condition::ReplicaDiverged)
}

/// Returns the incomplete partitions of a member that has lost only part of its data.
pub(crate) fn partial_loss_of(member: &Member) -> Option<BTreeSet<KeyspacePartition>> {
    Some(locations_in(&member.report.as_ref()?.partial_loss.as_ref()?.keyspaces).collect())
}

/// Iterates over the partitions that a report lists.
pub(super) fn locations_in(
    keyspaces: &[IncompletePartitions],
) -> impl Iterator<Item = KeyspacePartition> {
    keyspaces.iter().flat_map(|keyspace| {
        let numbers = keyspace.partition_numbers.iter();
        numbers.map(|number| (KeyspaceId(keyspace.keyspace_id), PartitionId(*number as u16)))
    })
}

/// Returns whether the member reports a warning about `condition`.
pub(super) fn has_warning(member: &Member, condition: Condition) -> bool {
    let mut warnings = member.report.iter().flat_map(|report| &report.warnings);
    warnings.any(|warning| warning.kind == condition.name())
}

/// Returns the entry for another member, `peer`, in the report of `observer`.
pub(super) fn peer_entry<'a>(observer: &'a Member, peer: &Member) -> Option<&'a Member> {
    let members = &observer.report.as_ref()?.members;
    members.iter().find(|entry| entry.node_id == peer.node_id && !entry.is_self)
}

/// Returns whether `observer` reported a connection to `peer`.
pub(super) fn is_connected(observer: &Member, peer: &Member) -> bool {
    peer_entry(observer, peer).is_some_and(|entry| entry.connected)
}

/// Updates each member with what the other members know about it.
pub(super) fn cross_check_reports(overview: &mut Overview) {
    // This node built its own report before it waited for the other members' reports, so its
    // connections may be out of date. Correct them for the peers that have since turned out to be
    // down.
    let down = overview.nodes.iter().filter(|node| node.state() == MemberState::Down);
    let down: Vec<String> = down.map(|node| node.node_id.clone()).collect();
    let local = overview.nodes.iter_mut().find(|node| node.is_self);
    if let Some(report) = local.and_then(|node| node.report.as_mut()) {
        for entry in &mut report.members {
            entry.connected &= !down.contains(&entry.node_id);
        }
    }
    for index in 0..overview.nodes.len() {
        let node = &overview.nodes[index];
        let is_reached = overview.nodes.iter().any(|other| is_connected(other, node));
        let entries = || overview.nodes.iter().filter_map(|other| peer_entry(other, node));
        let hint_bytes = entries().map(|entry| entry.hint_bytes).fold(0, u64::saturating_add);
        let hint_count = entries().map(|entry| entry.hint_count).fold(0, u64::saturating_add);
        let node = &mut overview.nodes[index];
        node.hint_bytes = hint_bytes;
        node.hint_count = hint_count;
        // The state `down` means only that the member did not respond to this node. If another
        // node is connected to the member, then the member is running and its link to this node
        // is broken. Mark the member as unreachable instead of down.
        if node.state() == MemberState::Down && is_reached {
            node.state = MemberState::Unreachable.into();
            node.down_for_ms = None;
        }
    }
}
