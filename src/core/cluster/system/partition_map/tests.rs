//! Tests of partition moves, including membership changes during a move.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::cluster::system::fixtures::{
    ClusterFixture, create_keyspace_command, register_node_command, remove_node_command,
    replication_options,
};
use crate::cluster::system::keyspace::{KeyspaceOptions, Mode};
use crate::cluster::system::member_report::MemberReport;
use crate::cluster::system::replication::Replication;
use crate::cluster::system::transfers::{moves_in_progress, next_advance_moves_command};
use crate::cluster::system::{SystemCommand, SystemState};
use crate::load::limits::LimitOptions;
use crate::types::Incarnation;

fn join_ring_command(nodes: &[u64]) -> SystemCommand {
    change_ring_command(nodes, &[], &[])
}

fn leave_ring_command(nodes: &[u64]) -> SystemCommand {
    change_ring_command(&[], nodes, &[])
}

fn change_ring_command(join: &[u64], leave: &[u64], replace: &[(u64, u64)]) -> SystemCommand {
    SystemCommand::ChangeRing {
        join: join.iter().copied().map(NodeId).collect(),
        leave: leave.iter().copied().map(NodeId).collect(),
        replace: replace.iter().map(|(old, new)| (NodeId(*old), NodeId(*new))).collect(),
        expected_epoch: None,
    }
}

/// Returns a command that adds a member without putting it on the ring.
fn register_waiting_node_command(node: u64) -> SystemCommand {
    match register_node_command(node, 1, |_| {}) {
        SystemCommand::RegisterMember { node, member, .. } => {
            SystemCommand::RegisterMember { node, member, auto_join: false }
        }
        other => other,
    }
}

fn owners_serving_reads(state: &SystemState, partition: u16) -> Vec<NodeId> {
    owners_serving_reads_in_rings(&build_ring_per_layout(state), state, PartitionId(partition))
        .to_vec()
}

fn owners_serving_reads_in_rings<'r>(
    rings: &'r BTreeMap<LayoutId, Ring>,
    state: &SystemState,
    partition: PartitionId,
) -> &'r [NodeId] {
    rings[&state.partition_map().locate_partition(partition).layout_for_reads()]
        .primaries(partition)
}

fn build_ring_per_layout(state: &SystemState) -> BTreeMap<LayoutId, Ring> {
    let ring = |layout| Ring::from_layout(layout, &ReplicationFactor::Total(3));
    state.partition_map().layouts().iter().map(|(id, layout)| (*id, ring(layout))).collect()
}

#[test]
fn partitions_move_only_after_an_advance_command() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(register_node_command(2, 1, |_| {})).unwrap();
    assert_eq!(owners_serving_reads(&cluster.state, 0), [NodeId(1)]);
    assert_eq!(cluster.state.partition_map().partitions_awaiting_move(8).count(), 8);
    cluster.complete_all_moves();
    assert!(cluster.state.partition_map().is_settled());
    assert_eq!(owners_serving_reads(&cluster.state, 0).len(), 2);
    assert_eq!(cluster.state.partition_map().layouts().len(), 1, "old layouts are pruned");
}

#[test]
fn reads_switch_after_all_new_owners_have_copied() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    cluster.apply(register_node_command(4, 1, |_| {})).unwrap();
    let command =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(command).unwrap();
    let (partition, at, moving) = {
        let (partition, at, moving) = cluster.state.partition_map().active_moves().next().unwrap();
        (partition, at, moving.clone())
    };
    let MovePhase::Copying { waiting } = &moving.phase else { panic!("{moving:?}") };
    assert_eq!(*waiting, BTreeSet::from([NodeId(4)]));
    let location = cluster.state.partition_map().locate_partition(partition);
    assert_eq!((location.layout_for_reads(), location.write_fence), (at, cluster.state.epoch()));
    assert_eq!(location.read_fence, location.write_fence);

    let synced = |since, incarnation| SystemCommand::ReportCopied {
        node: NodeId(4),
        incarnation: Incarnation(incarnation),
        partitions: BTreeMap::from([(partition, since)]),
    };
    let before = cluster.state.clone();
    cluster.apply(synced(Epoch(moving.since.0 - 1), 7)).unwrap();
    cluster.apply(synced(moving.since, 8)).unwrap();
    assert_eq!(cluster.state, before, "reports for another move or incarnation are ignored");
    cluster.apply(synced(moving.since, 7)).unwrap();
    let location = cluster.state.partition_map().locate_partition(partition);
    assert_eq!(
        (location.layout_for_reads(), location.read_fence),
        (moving.to, cluster.state.epoch())
    );
}

fn alter_replication_factor_command(name: &str, factor: u32) -> SystemCommand {
    let name = name.to_owned();
    let limits = LimitOptions::default();
    let Replication { read_quorum, write_quorum, .. } = Replication::with_majority_quorums(factor);
    let replication = replication_options(Some(factor), Some(read_quorum), Some(write_quorum));
    SystemCommand::AlterKeyspace {
        name,
        options: KeyspaceOptions { replication, limits, ..Default::default() },
    }
}

/// Regression test: after a change of N, new owners served reads before they had any data.
#[test]
fn replication_factor_change_takes_effect_per_partition() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.complete_all_moves();
    cluster
        .apply(create_keyspace_command("k", Mode::Quorum, replication_options(Some(3), None, None)))
        .unwrap();
    for factor in [5, 2] {
        let old = cluster.state.keyspace_named("k").unwrap().replication;
        cluster.apply(alter_replication_factor_command("k", factor)).unwrap();
        let state = &cluster.state;
        let new = Replication::with_majority_quorums(factor);
        let replication = state.keyspace_named("k").unwrap().replication_by_layout();
        assert_eq!(
            *replication.for_layout(
                state.partition_map().locate_partition(PartitionId(0)).layout_for_reads()
            ),
            old
        );
        assert_eq!(
            (
                *replication.for_layout(state.partition_map().target_layout_id()),
                replication.current
            ),
            (new, new)
        );
        assert_eq!(
            state.partition_map().partitions_awaiting_move(8).count(),
            8,
            "all partitions move although the members are unchanged"
        );
        let other = cluster.expect_rejected(alter_replication_factor_command("default", 1));
        assert!(other.contains("partitions"), "{other}");

        let command =
            next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
        cluster.apply(command).unwrap();
        for (change, moving) in moves_in_progress(&cluster.state) {
            let MovePhase::Copying { waiting } = &moving.phase else { panic!("{moving:?}") };
            let gains = factor > old.factor;
            assert_eq!(
                (change.gained.len(), change.lost.len()),
                if gains { (2, 0) } else { (0, 3) }
            );
            // All owners must fetch the partition's rows, not only the newly added owners.
            // Otherwise a read with the new R could miss a write that was acknowledged with the old
            // W.
            assert_eq!(waiting.len(), factor as usize);
        }
        cluster.complete_all_moves();
        assert!(cluster.state.partition_map().is_settled());
        let settled = cluster.state.keyspace_named("k").unwrap();
        assert_eq!((&settled.previous, settled.replication), (&None, new));
    }
}

/// After N is changed, a node joins and leaves again, which restores the original member list. The
/// old layout with these members still exists, but has the old N, so it must not be reused as the
/// target.
#[test]
fn membership_change_does_not_restore_old_replication_factor() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.complete_all_moves();
    cluster.apply(alter_replication_factor_command("default", 5)).unwrap();
    let command =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(command).unwrap();
    cluster.apply(register_waiting_node_command(6)).unwrap();
    for command in [join_ring_command(&[6]), leave_ring_command(&[6])] {
        cluster.apply(command).unwrap();
        let state = &cluster.state;
        let replication = state.keyspace_named("default").unwrap().replication_by_layout();
        assert_eq!(replication.for_layout(state.partition_map().target_layout_id()).factor, 5);
    }
    cluster.complete_all_moves();
    let default = cluster.state.keyspace_named("default").unwrap();
    assert_eq!((&default.previous, default.replication.factor), (&None, 5));
}

#[test]
fn node_copies_incoming_partitions_again_after_data_loss() {
    let mut cluster = ClusterFixture::with_nodes(1);
    for node in [2, 3] {
        cluster.apply(register_node_command(node, 1, |_| {})).unwrap();
    }
    let command =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(command).unwrap();
    let waiting = |cluster: &ClusterFixture| {
        let moving = cluster.state.partition_map().active_moves();
        let steps = moving.map(|(_, _, moving)| moving.phase.clone());
        let is_waiting =
            |step: &MovePhase| matches!(step, MovePhase::Copying { waiting } if waiting.len() == 2);
        steps.filter(is_waiting).count()
    };
    assert_eq!(waiting(&cluster), 8);
    let moving = cluster.state.partition_map().active_moves();
    let partitions = moving.map(|(partition, _, moving)| (partition, moving.since)).collect();
    let node = NodeId(2);
    let incarnation = Incarnation(7);
    cluster.apply(SystemCommand::ReportCopied { node, incarnation, partitions }).unwrap();
    assert_eq!(waiting(&cluster), 0);
    cluster
        .apply(register_node_command(2, 2, |member| member.incarnation = Incarnation(8)))
        .unwrap();
    assert_eq!(waiting(&cluster), 8);
}

#[test]
fn replacement_node_takes_over_partitions_of_replaced_node() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.complete_all_moves();
    let before: Vec<_> =
        (0..8).map(|partition| owners_serving_reads(&cluster.state, partition)).collect();
    cluster.apply(register_waiting_node_command(6)).unwrap();
    assert!(
        cluster.state.partition_map().is_settled(),
        "a waiting member does not change the ring"
    );
    cluster.apply(change_ring_command(&[], &[], &[(2, 6)])).unwrap();
    cluster.complete_all_moves();
    for (partition, before) in before.into_iter().enumerate() {
        let swapped = |node| if node == NodeId(2) { NodeId(6) } else { node };
        let expected: Vec<NodeId> = before.into_iter().map(swapped).collect();
        assert_eq!(owners_serving_reads(&cluster.state, partition as u16), expected);
    }
    assert_eq!(cluster.state.reason_cannot_retire(NodeId(2)), None);
    cluster.apply(SystemCommand::Retire { node: NodeId(2) }).unwrap();
    assert!(cluster.state.removed_nodes().contains(&NodeId(2)));
}

#[test]
fn invalid_ring_changes_are_rejected() {
    let mut cluster = ClusterFixture::with_nodes(2);
    cluster.complete_all_moves();
    for (command, expected) in [
        (join_ring_command(&[9]), "node 0000000000000009 is not a member"),
        (leave_ring_command(&[1, 2]), "would leave the ring empty"),
        (change_ring_command(&[], &[], &[(1, 2)]), "cannot replace another node"),
        (SystemCommand::Retire { node: NodeId(1) }, "is active and cannot be retired"),
    ] {
        let error = cluster.expect_rejected(command);
        assert!(error.contains(expected), "{error}");
    }
    cluster.apply(leave_ring_command(&[2])).unwrap();
    let early = cluster.expect_rejected(SystemCommand::Retire { node: NodeId(2) });
    assert!(early.contains("still owns partitions"), "{early}");
    let last = cluster.expect_rejected(remove_node_command(1));
    assert!(last.contains("would leave the ring empty"), "{last}");
}

#[test]
fn move_to_removed_node_is_aborted() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    cluster.apply(register_node_command(4, 1, |_| {})).unwrap();
    let command =
        next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports()).unwrap();
    cluster.apply(command).unwrap();
    assert!(cluster.state.partition_map().active_moves().count() > 0);
    cluster.apply(remove_node_command(4)).unwrap();
    assert_eq!(cluster.state.partition_map().active_moves().count(), 0);
    assert!(
        cluster.state.partition_map().is_settled(),
        "all partitions are back on their original layout"
    );
}

/// A randomly generated event.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "most events are commands")]
enum RingEvent {
    Command(SystemCommand),
    /// The system group leader advances the partition moves. The given nodes report an outdated
    /// ring epoch to it.
    Advance(BTreeSet<u64>),
    /// The node finishes copying all partitions that are moving to it.
    Sync(u64),
}

fn arbitrary_ring_event() -> impl Strategy<Value = RingEvent> {
    let node = || 1_u64..=6;
    let stale_nodes = prop::collection::btree_set(node(), 0..3);
    prop_oneof![
        2 => node().prop_map(|node| RingEvent::Command(register_node_command(node, 1, |_| {}))),
        1 => node().prop_map(|node| RingEvent::Command(register_waiting_node_command(node))),
        1 => node().prop_map(|node| RingEvent::Command(join_ring_command(&[node]))),
        1 => node().prop_map(|node| RingEvent::Command(leave_ring_command(&[node]))),
        1 => (node(), node()).prop_map(|pair| RingEvent::Command(change_ring_command(&[], &[], &[pair]))),
        1 => node().prop_map(|node| RingEvent::Command(remove_node_command(node))),
        1 => (node(), 2_u64..9).prop_map(|(node, revision)| {
            let incarnation = Incarnation(7 + revision);
            RingEvent::Command(register_node_command(node, revision, |member| member.incarnation = incarnation))
        }),
        6 => stale_nodes.prop_map(RingEvent::Advance),
        6 => node().prop_map(RingEvent::Sync),
    ]
}

/// A model of which nodes have all rows of each partition.
struct CopyModel {
    complete: BTreeMap<(PartitionId, NodeId), Epoch>,
}

impl CopyModel {
    /// Asserts that reads go only to nodes that have all rows.
    fn assert_read_owners_have_all_rows(&self, state: &SystemState) {
        let rings = build_ring_per_layout(state);
        for partition in partition_ids(state.partitions()) {
            for owner in owners_serving_reads_in_rings(&rings, state, partition) {
                let is_removed = state.removed_nodes().contains(owner);
                assert!(
                    is_removed || self.complete.contains_key(&(partition, *owner)),
                    "{owner} serves reads for partition {}, which it has not copied",
                    partition.0
                );
            }
        }
    }
}

/// Applies a generated event to the cluster and updates the model to match.
fn apply_event(cluster: &mut ClusterFixture, model: &mut CopyModel, event: RingEvent) {
    match event {
        RingEvent::Command(command) => {
            let lost = match &command {
                SystemCommand::RegisterMember { node, member, .. } => {
                    Some((*node, member.incarnation))
                }
                _ => None,
            };
            let incarnation = |state: &SystemState, node| {
                state.members().get(&node).map(|entry| entry.member.incarnation)
            };
            let before = lost.and_then(|(node, _)| incarnation(&cluster.state, node));
            let _result = cluster.apply(command);
            // If the node now has a new incarnation, it has lost its data, so remove its partitions
            // from the model. Keep those for which it already serves reads. A real node would copy
            // them back from other replicas and flag its responses as incomplete until then, so
            // such reads remain safe.
            if let Some((node, _)) = lost.filter(|_| before.is_some())
                && incarnation(&cluster.state, node) != before
            {
                let state = &cluster.state;
                let rings = build_ring_per_layout(&cluster.state);
                model.complete.retain(|(partition, holder), _| {
                    *holder != node
                        || owners_serving_reads_in_rings(&rings, state, *partition).contains(&node)
                });
            }
        }
        RingEvent::Advance(stale_nodes) => {
            let mut reports = cluster.up_to_date_reports();
            for (node, report) in &mut reports {
                if stale_nodes.contains(&node.0) {
                    *report = MemberReport { up: node.0 % 2 == 0, ..MemberReport::default() };
                }
            }
            if let Some(command) = next_advance_moves_command(&cluster.state, &reports) {
                cluster.apply(command).unwrap();
            }
        }
        RingEvent::Sync(node) => finish_copies_to_node(cluster, model, NodeId(node)),
    }
}

/// Marks every partition that `node` is copying as complete, in both the cluster and the model.
fn finish_copies_to_node(cluster: &mut ClusterFixture, model: &mut CopyModel, node: NodeId) {
    let Some(entry) = cluster.state.members().get(&node) else { return };
    let incarnation = entry.member.incarnation;
    let is_waiting = |step: &MovePhase| matches!(step, MovePhase::Copying { waiting } if waiting.contains(&node));
    let moving = cluster
        .state
        .partition_map()
        .active_moves()
        .filter(|(_, _, moving)| is_waiting(&moving.phase));
    let partitions: BTreeMap<PartitionId, Epoch> =
        moving.map(|(partition, _, moving)| (partition, moving.since)).collect();
    for (partition, since) in &partitions {
        model.complete.insert((*partition, node), *since);
    }
    cluster.apply(SystemCommand::ReportCopied { node, incarnation, partitions }).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn reads_go_only_to_replicas_that_have_all_rows(
        events in prop::collection::vec(arbitrary_ring_event(), 1..80),
    ) {
        let mut cluster = ClusterFixture::with_nodes(1);
        let bootstrap_copies = partition_ids(8).map(|partition| ((partition, NodeId(1)), Epoch(0)));
        let mut model = CopyModel { complete: bootstrap_copies.collect() };
        for event in events {
            let before = cluster.state.clone();
            apply_event(&mut cluster, &mut model, event);
            let state = &cluster.state;
            model.assert_read_owners_have_all_rows(state);
            for partition in partition_ids(8) {
                let previous = before.partition_map().locate_partition(partition);
                let current = state.partition_map().locate_partition(partition);
                let moved = (previous.layout, previous.next) != (current.layout, current.next);
                prop_assert!(!moved || before.epoch() < state.epoch());
                prop_assert!(previous.read_fence <= current.read_fence, "{previous:?} {current:?}");
                prop_assert!(previous.write_fence <= current.write_fence, "{previous:?} {current:?}");
            }
            // A node that no longer owns a partition deletes its rows.
            let rings = build_ring_per_layout(state);
            let owned = |partition: PartitionId, node: &NodeId| {
                let location = state.partition_map().locate_partition(partition);
                let layouts = [Some(location.layout), location.next.map(|next| next.0)];
                let is_in = |id| rings[&id].primaries(partition).contains(node);
                layouts.into_iter().flatten().any(is_in)
            };
            model.complete.retain(|(partition, node), _| owned(*partition, node));
        }
        cluster.complete_all_moves();
        prop_assert!(cluster.state.partition_map().is_settled());
        prop_assert_eq!(cluster.state.partition_map().layouts().len(), 1);
    }
}
