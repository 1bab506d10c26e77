//! Previews the partition moves and the risk of data loss that a ring change would cause.
//!
//! The data loss check assumes that each write is on as many replicas as the keyspace's default W
//! or write level requires. Earlier defaults count until the partition's reap floor has advanced
//! past the change, which is never with `--reap-after 0s`.
//!
//! After a change of N, a partition is checked with the old N and W until it has moved. The check
//! does not cover writes whose coordinator had not yet learned about a new default. A node that has
//! salvaged corrupt files counts as gone only in the affected partitions, which are all of them
//! after a corrupt WAL.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::command::SystemCommand;
use crate::cluster::system::keyspace::{Keyspace, Mode};
use crate::cluster::system::owner_quorums::OwnerThreshold;
use crate::cluster::system::partition_map::{RingsByFactor, partition_ids};
use crate::cluster::system::placement::GroupPlacement;
use crate::cluster::system::rejection::SystemRejection;
use crate::cluster::system::shortage::ReplicaShortage;
use crate::cluster::system::state::SystemState;
use crate::plant;
use crate::ring::OwnerChange;
use crate::types::level::{Level, majority_size};
use crate::types::{KeyspaceId, KeyspacePartition, NodeId};

/// The moves that a ring change would cause, and the keyspaces that it puts at risk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RingChangePlan {
    /// The partitions whose owners change, with the nodes that gain and lose them.
    pub moves: Vec<OwnerChange>,
    /// The number of Raft groups whose replicas change.
    pub groups: usize,
    /// The number of new replicas of partitions or shards, for each keyspace that gets any.
    pub copies: BTreeMap<KeyspaceId, usize>,
    /// The keyspaces that may lose acknowledged writes.
    pub at_risk: Vec<DataLossRisk>,
    /// The keyspaces that would have fewer nodes than replicas, so that the change must be forced.
    pub shortages: Vec<ReplicaShortage>,
}

/// The possible data loss in one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataLossRisk {
    /// The name of the keyspace that the ring change puts at risk.
    pub keyspace: String,
    /// The number of partitions that still have owners, but so few that an acknowledged write may
    /// be on none of them.
    pub degraded: usize,
    /// The number of partitions whose remaining owners may all lack any of their rows.
    pub incomplete: usize,
    /// The number of partitions with no remaining owner.
    pub lost: usize,
    /// The number of shards of a strong keyspace that lose their majority. They are unavailable
    /// until they are recovered.
    pub leaderless: usize,
}

/// The rows that running nodes may lack.
#[derive(Debug, Default)]
pub struct RowLosses {
    /// For each available node that has lost part of its data, the partitions that may lack rows.
    pub partial: BTreeMap<NodeId, BTreeSet<KeyspacePartition>>,
    /// The nodes that are not available because any partition may lack rows, for example after
    /// corruption of the WAL. They keep the rows that they have.
    pub unbounded: BTreeSet<NodeId>,
}

/// Computes the effect of applying the commands now, assuming that only the nodes in `available`
/// can transfer their data.
///
/// # Errors
/// Returns the [`SystemRejection`] of the first command that would be rejected even if forced.
pub fn plan_ring_change(
    state: &SystemState,
    commands: &[SystemCommand],
    available: &BTreeSet<NodeId>,
) -> Result<RingChangePlan, SystemRejection> {
    plan_ring_change_with_losses(state, commands, available, &RowLosses::default())
}

/// Like [`plan_ring_change`], if some running nodes have `losses`.
///
/// # Errors
/// Same as [`plan_ring_change`].
pub fn plan_ring_change_with_losses(
    state: &SystemState,
    commands: &[SystemCommand],
    available: &BTreeSet<NodeId>,
    losses: &RowLosses,
) -> Result<RingChangePlan, SystemRejection> {
    let next = state.preview(commands)?;
    let rings = state.build_rings();
    let next_rings = RingsByFactor::new(next.partition_map(), &state.quorum_replication_factors());
    let moves = partition_ids(state.partitions()).map(|partition| {
        let layout = state.partition_map().locate_partition(partition).layout_for_reads();
        rings.owner_change(layout, &next_rings, next.partition_map().target_layout_id(), partition)
    });
    let moves = moves.filter(|entry| !entry.gained.is_empty() || !entry.lost.is_empty()).collect();
    let groups = state.groups().iter().filter(|(group, placement)| {
        next.groups().get(group).is_some_and(|next| next.target_nodes() != placement.nodes())
    });
    let groups = groups.count();
    let count_copies = |keyspace: &Keyspace| match keyspace.mode {
        Mode::Quorum => count_partition_copies(state, &rings, &next, &next_rings, keyspace),
        Mode::Strong => count_shard_copies(state, &next, keyspace),
    };
    let copies = state.keyspaces().map(|keyspace| (keyspace.id, count_copies(keyspace)));
    let copies = copies.filter(|(_, count)| *count > 0).collect();
    // Only nodes that are still members after the commands can transfer their data. This includes a
    // node that leaves gracefully, because it remains a member until its data has moved.
    let stays_member = |node: &&NodeId| next.members().contains_key(node);
    let remaining: BTreeSet<NodeId> = available.iter().filter(stays_member).copied().collect();
    let losses = RowLosses {
        partial: losses.partial.clone(),
        unbounded: losses.unbounded.iter().filter(stays_member).copied().collect(),
    };
    let risk = |keyspace: &Keyspace| match keyspace.mode {
        Mode::Quorum => quorum_keyspace_risk(state, &rings, keyspace, &remaining, &losses),
        Mode::Strong => strong_keyspace_risk(state, keyspace, &remaining),
    };
    let at_risk = state.keyspaces().filter_map(risk).collect();
    let shortages = next.shortages_added_since(state);
    Ok(RingChangePlan { moves, groups, copies, at_risk, shortages })
}

/// Counts the owners that the partitions of a quorum keyspace gain between `state` and `next`.
fn count_partition_copies(
    state: &SystemState,
    rings: &RingsByFactor,
    next: &SystemState,
    next_rings: &RingsByFactor,
    keyspace: &Keyspace,
) -> usize {
    let factors = keyspace.factor_by_layout();
    let target = next_rings.ring(&factors, next.partition_map().target_layout_id());
    let gained = partition_ids(state.partitions()).filter_map(|partition| {
        let layout = state.partition_map().locate_partition(partition).layout_for_reads();
        let owners = rings.ring(&factors, layout)?.primaries(partition);
        Some(target?.primaries(partition).iter().filter(|node| !owners.contains(node)).count())
    });
    gained.sum()
}

/// Counts the replicas that the shards of a strong keyspace gain between `state` and `next`.
fn count_shard_copies(state: &SystemState, next: &SystemState, keyspace: &Keyspace) -> usize {
    let gained = keyspace.groups().filter_map(|group| {
        let nodes = state.groups().get(&group)?.nodes();
        Some(next.groups().get(&group)?.target_nodes().difference(&nodes).count())
    });
    gained.sum()
}

/// Returns the possible data loss in a quorum keyspace if only the nodes in `remaining` can
/// transfer their data.
fn quorum_keyspace_risk(
    state: &SystemState,
    rings: &RingsByFactor,
    keyspace: &Keyspace,
    remaining: &BTreeSet<NodeId>,
    losses: &RowLosses,
) -> Option<DataLossRisk> {
    let replication = keyspace.replication_by_layout();
    let factors = keyspace.factor_by_layout();
    let level = keyspace.regions.write_level;
    let mut degraded = 0;
    let mut incomplete = 0;
    let mut lost = 0;
    for partition in partition_ids(state.partitions()) {
        let is_intact = |node: &NodeId| {
            let has_loss =
                losses.partial.get(node).is_some_and(|it| it.contains(&(keyspace.id, partition)));
            remaining.contains(node) && !has_loss
        };
        // A write was acknowledged by W of the N owners, so it is certain to survive only if at
        // least N - W + 1 intact owners remain.
        let survives = |quorum: &OwnerThreshold| {
            quorum.owners.iter().filter(|node| is_intact(node)).count()
                >= quorum.intersection_size()
        };
        let layout = state.partition_map().locate_partition(partition).layout_for_reads();
        let ring = rings.ring(&factors, layout)?;
        let count = replication.for_layout(layout).write_quorum;
        let default = OwnerThreshold::of_all_owners(ring, partition, level, count);
        let survives_with = |level: Option<Level>, count: u32| {
            survives(&OwnerThreshold::of_all_owners(ring, partition, level, count))
                && (level != Some(Level::LocalQuorum)
                    || OwnerThreshold::per_region(ring, partition).values().all(survives))
        };
        // A former default counts until anti-entropy has copied its writes to all owners.
        let synced_in = state.reap_state().partition_reap_floor(partition).epoch;
        let mut former =
            keyspace.former_write_defaults.iter().filter(|it| !it.is_synced(synced_in));
        let writes_survive =
            survives_with(level, count) && former.all(|it| survives_with(it.level, it.quorum));
        let former_owners = state.partition_map().outages().former_owners(keyspace.id, partition);
        // Until the handover, a write may be on a single owner or former owner.
        let owners_remain = ring.primaries(partition).iter().all(is_intact);
        plant!(HandoverIgnoresOwners, let owners_remain = true);
        let can_hand_over =
            former_owners.is_none_or(|nodes| owners_remain && nodes.iter().all(is_intact));
        if !default.owners.is_disjoint(remaining) {
            degraded += usize::from(!writes_survive || !can_hand_over);
        } else if default.owners.is_disjoint(&losses.unbounded) {
            lost += 1;
        } else {
            incomplete += 1;
        }
    }
    let keyspace = keyspace.name.clone();
    let risk = DataLossRisk { keyspace, degraded, incomplete, lost, leaderless: 0 };
    (degraded + incomplete + lost > 0).then_some(risk)
}

/// Counts the keyspace's shards that lose their majority if only the given nodes remain.
fn strong_keyspace_risk(
    state: &SystemState,
    keyspace: &Keyspace,
    remaining: &BTreeSet<NodeId>,
) -> Option<DataLossRisk> {
    let has_majority = |voters: &BTreeSet<NodeId>| {
        voters.intersection(remaining).count() >= majority_size(voters.len() as u32) as usize
    };
    // A group that is moving may still depend on the voters that it had before the move.
    let survives = |placement: &GroupPlacement| {
        let former = &placement.former_nodes;
        has_majority(&placement.nodes()) && (former.is_empty() || has_majority(former))
    };
    let placements = keyspace.groups().filter_map(|group| state.groups().get(&group));
    let leaderless = placements.filter(|placement| !survives(placement)).count();
    let keyspace = keyspace.name.clone();
    (leaderless > 0).then_some(DataLossRisk { keyspace, leaderless, ..DataLossRisk::default() })
}

/// Returns how many partitions each node gains and loses.
pub fn partitions_gained_and_lost_per_node(
    moves: &[OwnerChange],
) -> BTreeMap<NodeId, (usize, usize)> {
    let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
    for OwnerChange { gained, lost, .. } in moves {
        gained.iter().for_each(|node| counts.entry(*node).or_default().0 += 1);
        lost.iter().for_each(|node| counts.entry(*node).or_default().1 += 1);
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::reaping::SyncMark;
    use crate::cluster::system::fixtures::{
        ClusterFixture, alter_regions_command, create_strong_keyspace_command,
        register_node_command, remove_node_command, replication_options,
    };
    use crate::cluster::system::keyspace::KeyspaceOptions;
    use crate::cluster::system::regions::RegionOptions;
    use crate::types::{Epoch, Timestamp};

    fn leave_ring_command(node: u64) -> SystemCommand {
        SystemCommand::ChangeRing {
            join: BTreeSet::new(),
            leave: BTreeSet::from([NodeId(node)]),
            replace: BTreeMap::new(),
            expected_epoch: None,
        }
    }

    fn nodes_up_to(nodes: u64) -> BTreeSet<NodeId> {
        (1..=nodes).map(NodeId).collect()
    }

    #[test]
    fn ring_change_plan_matches_actual_partition_moves() {
        let mut cluster = ClusterFixture::with_nodes(4);
        cluster.complete_all_moves();
        let planned =
            plan_ring_change(&cluster.state, &[leave_ring_command(4)], &nodes_up_to(4)).unwrap();
        let (gained, lost) = partitions_gained_and_lost_per_node(&planned.moves)[&NodeId(4)];
        assert!(gained == 0 && lost > 0 && planned.at_risk.is_empty());
        let before = cluster.state.clone();
        cluster.apply(leave_ring_command(4)).unwrap();
        assert_eq!(
            cluster.state.partition_map().partitions_awaiting_move(8).count(),
            planned.moves.len()
        );
        let owned = |state: &SystemState, entry: &OwnerChange| {
            let layout = state.partition_map().locate_partition(entry.partition).layout_for_reads();
            state.build_rings().all_owners(layout, entry.partition)
        };
        cluster.complete_all_moves();
        for entry in &planned.moves {
            let mut expected = owned(&before, entry);
            expected.retain(|node| !entry.lost.contains(node));
            expected.extend(&entry.gained);
            assert_eq!(owned(&cluster.state, entry), expected);
        }
        assert_eq!(
            plan_ring_change(&cluster.state, &[leave_ring_command(4)], &nodes_up_to(4)).unwrap(),
            RingChangePlan::default()
        );
    }

    #[test]
    fn partition_is_not_lost_while_an_owner_with_incomplete_rows_remains() {
        let mut cluster = ClusterFixture::with_nodes(3);
        cluster.complete_all_moves();
        let count_incomplete_and_lost = |unbounded: BTreeSet<NodeId>| {
            let losses = RowLosses { unbounded, ..RowLosses::default() };
            let commands = [remove_node_command(3)];
            let plan =
                plan_ring_change_with_losses(&cluster.state, &commands, &BTreeSet::new(), &losses);
            let risk = plan.unwrap().at_risk.remove(0);
            (risk.incomplete, risk.lost)
        };
        assert_eq!(count_incomplete_and_lost(nodes_up_to(2)), (8, 0));
        assert_eq!(count_incomplete_and_lost(BTreeSet::from([NodeId(3)])), (0, 8));
    }

    fn set_write_quorum_command(factor: Option<u32>, quorum: u32) -> SystemCommand {
        SystemCommand::AlterKeyspace {
            name: "default".to_owned(),
            options: KeyspaceOptions {
                replication: replication_options(factor, None, Some(quorum)),
                ..Default::default()
            },
        }
    }

    fn set_write_level_command(level: Level) -> SystemCommand {
        let regions = RegionOptions { write_level: Some(level), ..RegionOptions::default() };
        alter_regions_command("default", regions)
    }

    /// Reports for each of three nodes that it compared all partitions in `epoch`.
    fn report_all_synced(cluster: &mut ClusterFixture, at: u64, epoch: Epoch) {
        let mark = SyncMark { at: Timestamp(at), epoch };
        for node in nodes_up_to(3) {
            let incarnation = cluster.state.members()[&node].member.incarnation;
            let partitions = partition_ids(8).map(|partition| (partition, mark)).collect();
            let report = SystemCommand::ReportSyncMarks { node, incarnation, partitions };
            cluster.apply(report).unwrap();
        }
    }

    /// Counts the partitions that may lose writes if node 3 is removed and nodes 1 and 2 are up.
    fn count_degraded(cluster: &ClusterFixture) -> usize {
        let plan = plan_ring_change(&cluster.state, &[remove_node_command(3)], &nodes_up_to(2));
        plan.unwrap().at_risk.iter().map(|risk| risk.degraded).sum()
    }

    #[test]
    fn weaker_write_default_counts_until_all_owners_are_compared_after_the_change() {
        let changes = [
            [set_write_quorum_command(None, 1), set_write_quorum_command(None, 2)],
            [set_write_quorum_command(None, 1), set_write_level_command(Level::Quorum)],
            [set_write_level_command(Level::One), set_write_quorum_command(None, 2)],
            [set_write_level_command(Level::One), set_write_level_command(Level::All)],
        ];
        for [weaken, strengthen] in changes {
            let mut cluster = ClusterFixture::with_nodes(3);
            cluster.complete_all_moves();
            cluster.apply(weaken).unwrap();
            let earlier = cluster.state.epoch();
            report_all_synced(&mut cluster, 10, earlier);
            assert_eq!(count_degraded(&cluster), 8);

            let before = cluster.state.epoch();
            cluster.apply(strengthen).unwrap();
            assert_eq!(count_degraded(&cluster), 8);
            cluster.apply(set_write_quorum_command(None, 3)).unwrap();
            assert_eq!(count_degraded(&cluster), 8, "a second change must not hide the first");
            report_all_synced(&mut cluster, 20, before);
            assert_eq!(count_degraded(&cluster), 8, "the exchanges started before the change");

            let after = cluster.state.epoch();
            report_all_synced(&mut cluster, 30, after);
            assert_eq!(count_degraded(&cluster), 0);
        }
    }

    #[test]
    fn write_quorum_that_rises_with_the_factor_counts_once_the_partitions_have_moved() {
        let mut cluster = ClusterFixture::with_nodes(3);
        cluster.complete_all_moves();
        cluster.apply(set_write_quorum_command(Some(2), 1)).unwrap();
        cluster.complete_all_moves();
        cluster.apply(set_write_quorum_command(Some(3), 2)).unwrap();
        assert!(count_degraded(&cluster) > 0);
        cluster.complete_all_moves();
        assert_eq!(count_degraded(&cluster), 0);
    }

    #[test]
    fn plan_reports_data_loss_from_removing_dead_nodes() {
        let mut cluster = ClusterFixture::with_nodes(3);
        cluster.complete_all_moves();
        let one =
            plan_ring_change(&cluster.state, &[remove_node_command(3)], &nodes_up_to(2)).unwrap();
        assert!(
            one.at_risk.is_empty(),
            "any two of three replicas intersect every write quorum: {one:?}"
        );
        let two =
            plan_ring_change(&cluster.state, &[remove_node_command(3)], &nodes_up_to(1)).unwrap();
        assert_eq!(two.at_risk.len(), 1);
        assert_eq!((two.at_risk[0].degraded, two.at_risk[0].lost), (8, 0));
        let none =
            plan_ring_change(&cluster.state, &[remove_node_command(3)], &BTreeSet::new()).unwrap();
        assert_eq!((none.at_risk[0].degraded, none.at_risk[0].lost), (0, 8));
        assert!(
            plan_ring_change(&cluster.state, &[remove_node_command(9)], &nodes_up_to(3)).is_err()
        );
        cluster.apply(create_strong_keyspace_command("locks", 3)).unwrap();
        cluster.complete_all_moves();
        let strong_at_risk = |up: &BTreeSet<NodeId>| {
            let planned = plan_ring_change(&cluster.state, &[remove_node_command(3)], up).unwrap();
            planned.at_risk.iter().map(|entry| entry.leaderless).sum::<usize>()
        };
        assert_eq!((strong_at_risk(&nodes_up_to(2)), strong_at_risk(&nodes_up_to(1))), (0, 8));
        cluster.apply(register_node_command(4, 1, |_| {})).unwrap();
        assert!(!plan_ring_change(&cluster.state, &[], &nodes_up_to(4)).unwrap().moves.is_empty());
    }
}
