//! The next steps of partitions on the move. The leader of the system group finds which partitions
//! are ready for them, from the nodes' reports.
//!
//! The plan of a change of the ring: what it would move, before it is decided.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::level::{default_in_effect, majority};
use crate::protocol::ring::Move;
use crate::protocol::system::command::{SystemCommand, SystemRequest};
use crate::protocol::system::keyspace::{Keyspace, Mode};
use crate::protocol::system::placement::Placement;
use crate::protocol::system::placing::{Moving, Rings, Step, partition_ids};
use crate::protocol::system::refusal::SystemRefusal;
use crate::protocol::system::settings::{LayoutId, Replication};
use crate::protocol::system::state::SystemState;
use crate::types::{Epoch, GroupId, LogIndex, NodeId, PartitionId};

/// Partitions that one node takes over at a time. More would write more keys to one owner more than
/// usual; fewer would wait more often for the system group.
pub(crate) const COPIES_PER_NODE_MAX: usize = 32;

/// The facts about a node that the steps of moves depend on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// The epoch of the ring that its requests are served by.
    pub(crate) epoch: Epoch,
    /// Whether it is held to be alive.
    pub(crate) up: bool,
    /// The newest protocol version that it speaks.
    pub(crate) speaks: ProtocolVersion,
    /// Whether it takes encrypted connections only.
    pub(crate) encrypts: bool,
    /// The last change of the cluster's own authorities that it goes by.
    pub(crate) authorities: u64,
}

/// The moves under way, with the nodes that gain and lose each partition over all leaderless
/// keyspaces.
pub(crate) fn under_way(state: &SystemState) -> Vec<(Move, &Moving)> {
    let rings = state.rings();
    let moving = state.placing().moving();
    moving.map(|(partition, at, it)| (rings.change(at, (&rings, it.to), partition), it)).collect()
}

/// The steps that are due; `None` when there are none. A node without a report is down.
pub(crate) fn due(
    state: &SystemState,
    reports: &BTreeMap<NodeId, Report>,
) -> Option<SystemCommand> {
    if state.placing().is_settled() {
        return None;
    }
    let rings = state.rings();
    let prepare = ready_to_set_out(state, &rings);
    let settle = ready_to_settle(state, &rings, reports);
    let any = !prepare.is_empty() || !settle.is_empty();
    let expected_epoch = state.epoch();
    any.then_some(SystemCommand::Advance { prepare, settle, expected_epoch })
}

/// The newer protocol version that the cluster can pass to: all members are up and speak it.
pub(crate) fn next_version(
    state: &SystemState,
    reports: &BTreeMap<NodeId, Report>,
) -> Option<ProtocolVersion> {
    let spoken = state.members().keys().map(|node| reports.get(node).filter(|report| report.up));
    let newest = spoken.map(|report| report.map(|report| report.speaks)).min()??;
    (newest > state.version()).then_some(newest)
}

/// As many as the nodes that take them over may have under way, in the order of their numbers.
fn ready_to_set_out(state: &SystemState, rings: &Rings) -> BTreeSet<PartitionId> {
    let placing = state.placing();
    let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (_, _, moving) in placing.moving() {
        if let Step::Copying { waiting } = &moving.step {
            waiting.iter().for_each(|node| *copies.entry(*node).or_default() += 1);
        }
    }
    let mut ready = BTreeSet::new();
    for partition in placing.unmoved(state.partitions()) {
        let at = placing.locate(partition).at;
        let takers = rings.takers(at, placing.target(), partition);
        let has_room = |node: &NodeId| copies.get(node).is_none_or(|n| *n < COPIES_PER_NODE_MAX);
        if takers.iter().all(has_room) {
            takers.into_iter().for_each(|node| *copies.entry(node).or_default() += 1);
            ready.insert(partition);
        }
    }
    ready
}

/// Those of which the new owners serve and the old ones know it: a coordinator that does not is
/// refused by so many of them that it cannot read as before.
fn ready_to_settle(
    state: &SystemState,
    rings: &Rings,
    reports: &BTreeMap<NodeId, Report>,
) -> BTreeSet<PartitionId> {
    let spreads = state.spreads();
    let is_known = |partition, at, since| {
        spreads.iter().all(|spread| {
            let owners = rings.owners_by(spread.factors(), at, partition);
            let Replication { factor, read_quorum, .. } = spread.on(at);
            let read_quorum = default_in_effect(read_quorum, factor, owners.len() as u32);
            is_heard(state, reports, owners, read_quorum as usize, since)
        })
    };
    let settles = |(partition, at, moving): (PartitionId, LayoutId, &Moving)| match moving.step {
        Step::Copying { .. } => None,
        Step::Serving { since } => {
            let known = planted(Planted::SettledUnheard) || is_known(partition, at, since);
            known.then_some(partition)
        }
    };
    state.placing().moving().filter_map(settles).collect()
}

/// Whether so many of the old owners have heard of an epoch that the rest make no read quorum, and
/// those that have not are down.
fn is_heard(
    state: &SystemState,
    reports: &BTreeMap<NodeId, Report>,
    owners: &[NodeId],
    read_quorum: usize,
    since: Epoch,
) -> bool {
    let is_deaf = |node: &&NodeId| {
        let report = reports.get(node).copied().unwrap_or_default();
        state.members().contains_key(node) && report.epoch < since
    };
    let is_up = |node: &&NodeId| reports.get(node).is_some_and(|report| report.up);
    let deaf: Vec<&NodeId> = owners.iter().filter(is_deaf).collect();
    deaf.len() < read_quorum && !deaf.iter().any(is_up)
}

/// The moves that a change would cause, and the keyspaces that it puts at risk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Partitions of which the owners change, with those that come and go.
    pub(crate) moves: Vec<Move>,
    /// Groups of strong keyspaces that get another replica.
    pub(crate) groups: usize,
    /// Keyspaces of which acknowledged writes may be lost.
    pub(crate) at_risk: Vec<Risk>,
}

/// The possible losses of one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Risk {
    pub(crate) keyspace: String,
    /// Partitions of which so few owners are left that a write acknowledged by the keyspace's write
    /// quorum may be on none of them.
    pub(crate) thinned: usize,
    /// Partitions of which no owner is left.
    pub(crate) lost: usize,
    /// Partitions of a strong keyspace of which no majority of replicas is left: nothing can be
    /// read or written there before they are recovered.
    pub(crate) leaderless: usize,
}

/// The effect of the commands, if they were decided now and the nodes in `present` could hand over
/// what they hold.
///
/// # Errors
/// The [`SystemRefusal`] of the first command that would be refused.
pub(crate) fn plan(
    state: &SystemState,
    commands: &[SystemCommand],
    present: &BTreeSet<NodeId>,
) -> Result<Plan, SystemRefusal> {
    let mut next = state.clone();
    for command in commands {
        let request = SystemRequest { request_id: 0, command: command.clone() };
        (next, _) = next.apply(LogIndex(0), &request)?;
    }
    let rings = state.rings();
    let next_rings = Rings::new(next.placing(), next.partitions(), &state.factors());
    let moves = partition_ids(state.partitions()).map(|partition| {
        let at = state.placing().locate(partition).read_layout();
        rings.change(at, (&next_rings, next.placing().target()), partition)
    });
    let moves = moves.filter(|it| !it.gained.is_empty() || !it.lost.is_empty()).collect();
    let wanted = next.strong_factor().map(|factor| next.ring(factor));
    let is_to_move = |(group, placement): &(&GroupId, &Placement)| {
        wanted.as_ref().is_some_and(|ring| ring.owners(group.partition()) != placement.nodes())
    };
    let groups = state.groups().iter().filter(is_to_move).count();
    // A member can hand over what it holds, even if it is one only for a while.
    let stay = |node: &&NodeId| next.members().contains_key(node);
    let left: BTreeSet<NodeId> = present.iter().filter(stay).copied().collect();
    let risk = |keyspace: &Keyspace| match keyspace.mode {
        Mode::Quorum => risk(state, &rings, keyspace, &left),
        Mode::Strong => risk_of_groups(state, keyspace, &left),
    };
    let at_risk = state.keyspaces().filter_map(risk).collect();
    Ok(Plan { moves, groups, at_risk })
}

/// The possible losses of a keyspace when only its owners in `left` can still hand over.
fn risk(
    state: &SystemState,
    rings: &Rings,
    keyspace: &Keyspace,
    left: &BTreeSet<NodeId>,
) -> Option<Risk> {
    let spread = keyspace.spread();
    let mut thinned = 0;
    let mut lost = 0;
    for partition in partition_ids(state.partitions()) {
        let at = state.placing().locate(partition).read_layout();
        let owners = rings.owners_by(spread.factors(), at, partition);
        let Replication { factor, write_quorum, .. } = spread.on(at);
        let quorum = default_in_effect(write_quorum, factor, owners.len() as u32);
        let needed = (owners.len() + 1).saturating_sub(quorum as usize);
        match owners.iter().filter(|node| left.contains(node)).count() {
            0 => lost += 1,
            left if left < needed => thinned += 1,
            _ => {}
        }
    }
    let keyspace = keyspace.name.clone();
    (thinned + lost > 0).then_some(Risk { keyspace, thinned, lost, leaderless: 0 })
}

/// Counts the groups that lose their majority when only these nodes are left.
fn risk_of_groups(
    state: &SystemState,
    keyspace: &Keyspace,
    left: &BTreeSet<NodeId>,
) -> Option<Risk> {
    let has_majority = |placement: &&Placement| {
        let voters = placement.nodes();
        voters.intersection(left).count() >= majority(voters.len() as u32) as usize
    };
    let leaderless = state.groups().values().filter(|it| !has_majority(it)).count();
    let keyspace = keyspace.name.clone();
    (leaderless > 0).then_some(Risk { keyspace, thinned: 0, lost: 0, leaderless })
}

/// How many partitions each node gains and loses.
pub(crate) fn shares(moves: &[Move]) -> BTreeMap<NodeId, (usize, usize)> {
    let mut shares: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
    for Move { gained, lost, .. } in moves {
        gained.iter().for_each(|node| shares.entry(*node).or_default().0 += 1);
        lost.iter().for_each(|node| shares.entry(*node).or_default().1 += 1);
    }
    shares
}

#[cfg(test)]
mod plan_tests {
    use super::*;
    use crate::protocol::system::samples::{Cluster, describe, remove, strong};

    fn leave(node: u64) -> SystemCommand {
        SystemCommand::Reshape {
            join: BTreeSet::new(),
            leave: BTreeSet::from([NodeId(node)]),
            replace: BTreeMap::new(),
            expected_epoch: None,
        }
    }

    fn all(nodes: u64) -> BTreeSet<NodeId> {
        (1..=nodes).map(NodeId).collect()
    }

    #[test]
    fn a_plan_shows_what_then_moves() {
        let mut cluster = Cluster::sized(4);
        cluster.settle();
        let planned = plan(&cluster.state, &[leave(4)], &all(4)).unwrap();
        let (gained, lost) = shares(&planned.moves)[&NodeId(4)];
        assert!(gained == 0 && lost > 0 && planned.at_risk.is_empty());
        let before = cluster.state.clone();
        cluster.apply(leave(4)).unwrap();
        assert_eq!(cluster.state.placing().unmoved(8).count(), planned.moves.len());
        let owned = |state: &SystemState, it: &Move| {
            let at = state.placing().locate(it.partition).read_layout();
            state.rings().all_owners(at, it.partition)
        };
        cluster.settle();
        for it in &planned.moves {
            let mut expected = owned(&before, it);
            expected.retain(|node| !it.lost.contains(node));
            expected.extend(&it.gained);
            assert_eq!(owned(&cluster.state, it), expected);
        }
        assert_eq!(plan(&cluster.state, &[leave(4)], &all(4)).unwrap(), Plan::default());
    }

    #[test]
    fn removing_the_dead_says_what_may_be_lost() {
        let mut cluster = Cluster::sized(3);
        cluster.settle();
        let one = plan(&cluster.state, &[remove(3)], &all(2)).unwrap();
        assert!(one.at_risk.is_empty(), "two of three hold every quorum of two: {one:?}");
        let two = plan(&cluster.state, &[remove(3)], &all(1)).unwrap();
        assert_eq!(two.at_risk.len(), 1);
        assert_eq!((two.at_risk[0].thinned, two.at_risk[0].lost), (8, 0));
        let none = plan(&cluster.state, &[remove(3)], &BTreeSet::new()).unwrap();
        assert_eq!((none.at_risk[0].thinned, none.at_risk[0].lost), (0, 8));
        assert!(plan(&cluster.state, &[remove(9)], &all(3)).is_err());
        cluster.apply(strong("locks", 3)).unwrap();
        cluster.settle();
        let strong_at_risk = |up: &BTreeSet<NodeId>| {
            let planned = plan(&cluster.state, &[remove(3)], up).unwrap();
            planned.at_risk.iter().map(|it| it.leaderless).sum::<usize>()
        };
        assert_eq!((strong_at_risk(&all(2)), strong_at_risk(&all(1))), (0, 8));
        cluster.apply(describe(4, 1, |_| {})).unwrap();
        assert!(!plan(&cluster.state, &[], &all(4)).unwrap().moves.is_empty());
    }
}
