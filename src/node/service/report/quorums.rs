//! How many partitions have a quorum of replicas that answer this node.
//!
//! A partition counts if it is served in every keyspace, so that one number says whether clients
//! are served whichever key they ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::node::context::status::Quorums;
use crate::node::service::report::reached;
use crate::node::service::{Attached, Node};
use crate::node::topology::{Access, Placement, Topology, WriteRings};
use crate::overview::Shortage;
use crate::protocol::kv;
use crate::protocol::quorum::level::{Level, majority};
use crate::protocol::ring::Ring;
use crate::protocol::system::SystemState;
use crate::protocol::system::placing::partition_ids;
use crate::types::{GroupId, NodeId, PartitionId};

impl Node {
    /// How many partitions have a quorum; `None` until the node has joined or founded a cluster.
    pub fn quorums(&self) -> Option<Quorums> {
        self.attached().ok().map(|attached| quorums(self, attached))
    }
}

/// The quorums as this node sees them now.
pub(super) fn quorums(node: &Node, attached: &Attached) -> Quorums {
    let reached = reached(attached);
    among(node, attached, reached.clone(), reached).0
}

/// The quorums among the nodes that answer and those that take writes, and the partitions that lack
/// replicas: those without a quorum first.
pub(crate) fn among(
    node: &Node,
    attached: &Attached,
    answering: BTreeSet<NodeId>,
    writers: BTreeSet<NodeId>,
) -> (Quorums, Vec<Shortage>) {
    let topology = attached.topology.load();
    let refills = |id: NodeId| match id == attached.gate.own {
        true => node.local.health.is_rebuilding(),
        false => attached.members.sighting(id).is_some_and(|it| !it.facts.complete),
    };
    let readers = answering.into_iter().filter(|id| !refills(*id)).collect();
    let leaderless = attached.groups.gateway.census().leaderless_long.into_iter().collect();
    let replicas = Replicas { readers, writers, sloppy: node.config.sloppy, leaderless };
    let state = attached.groups.gateway.system();
    let (mut quorums, lacks) = replicas.count(&topology, state.as_deref());
    let set = attached.members.set();
    let name = |id| set.get(id).map_or_else(|| id.to_string(), |member| member.name.clone());
    let names = |nodes: BTreeSet<NodeId>| {
        let mut names: Vec<String> = nodes.into_iter().map(name).collect();
        names.sort_unstable();
        names
    };
    quorums.missing = names(lacks.keys().flat_map(|lack| lack.missing.clone()).collect());
    let shortage = |(Lack { readable, writable, missing }, partitions)| Shortage {
        missing: names(missing),
        partitions,
        readable,
        writable,
    };
    (quorums, lacks.into_iter().map(shortage).collect())
}

/// The replicas that a partition lacks, and whether it is served without them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lack {
    readable: bool,
    writable: bool,
    missing: BTreeSet<NodeId>,
}

/// Nodes that answer.
struct Replicas {
    /// Those whose answers count for reads.
    readers: BTreeSet<NodeId>,
    /// Those that take writes.
    writers: BTreeSet<NodeId>,
    /// Whether fallbacks count for writes.
    sloppy: bool,
    /// Groups that have had no leader for long, whatever their replicas.
    leaderless: BTreeSet<GroupId>,
}

impl Replicas {
    /// Counts the partitions, and finds the replicas that are missing.
    fn count(
        &self,
        topology: &Topology,
        state: Option<&SystemState>,
    ) -> (Quorums, BTreeMap<Lack, Vec<u32>>) {
        // Keyspaces of the same N, R and W are served alike.
        let mut seen = BTreeSet::new();
        let mut is_new = |it: &Placement| {
            let r = it.replication.read_quorum;
            let w = it.replication.write_quorum;
            seen.insert((Arc::as_ptr(&it.ring), r, w))
        };
        let placements: Vec<&Placement> =
            topology.placements().map(|(_, it)| it).filter(|it| is_new(it)).collect();
        let state = state.filter(|state| state.strong_factor().is_some());
        let mut quorums = Quorums { partitions: topology.ring.partitions(), ..Quorums::default() };
        let mut lacks = BTreeMap::<Lack, Vec<u32>>::new();
        for partition in partition_ids(quorums.partitions) {
            let mut missing = BTreeSet::new();
            let led = state.is_none_or(|state| self.leads(state, partition, &mut missing));
            let readable = led && placements.iter().all(|it| self.reads(it, partition));
            let writable = led && placements.iter().all(|it| self.writes(it, partition));
            quorums.readable += u32::from(readable);
            quorums.writable += u32::from(writable);
            let owners = placements.iter().flat_map(|it| it.keepers(partition));
            let is_whole =
                |node: &NodeId| self.readers.contains(node) && self.writers.contains(node);
            missing.extend(owners.filter(|node| !is_whole(node)));
            if !(readable && writable && missing.is_empty()) {
                let lack = Lack { readable, writable, missing };
                lacks.entry(lack).or_default().push(partition.0.into());
            }
        }
        (quorums, lacks)
    }

    fn reads(&self, placement: &Placement, partition: PartitionId) -> bool {
        let ring = placement.read_ring(partition);
        let heard = ring.primaries(partition).iter().filter(|it| self.readers.contains(it));
        heard.count() >= required(|asked| placement.quorum(Access::Read, ring, asked))
    }

    fn writes(&self, placement: &Placement, partition: PartitionId) -> bool {
        let WriteRings { present, coming } = placement.write_rings(partition);
        let has_quorum = |ring: &Ring| {
            let owners = ring.primaries(partition);
            let takes = |it: &NodeId| self.writers.contains(it);
            let present = owners.iter().filter(|it| takes(it)).count();
            let absent = if self.sloppy { owners.len() - present } else { 0 };
            let fallbacks = ring.fallbacks(partition).filter(takes).take(absent).count();
            present + fallbacks >= required(|asked| placement.quorum(Access::Write, ring, asked))
        };
        has_quorum(present) && coming.is_none_or(has_quorum)
    }

    /// Whether the partition's group can have a leader.
    fn leads(
        &self,
        state: &SystemState,
        partition: PartitionId,
        missing: &mut BTreeSet<NodeId>,
    ) -> bool {
        let id = GroupId::of(partition);
        let Some(group) = state.groups().get(&id) else { return true };
        let voters: BTreeSet<NodeId> = group.replicas.values().copied().collect();
        let absent = voters.difference(&self.writers).count();
        missing.extend(voters.difference(&self.writers));
        let has_majority = voters.len() - absent >= majority(voters.len() as u32) as usize;
        has_majority && !self.leaderless.contains(&id)
    }
}

/// The larger of QUORUM and what requests need that name nothing.
fn required<E>(of: impl Fn(Option<kv::Replicas>) -> Result<u32, E>) -> usize {
    let quorum = Some(kv::Replicas::Level(Level::Quorum));
    let needed = [quorum, None].into_iter().filter_map(|it| of(it).ok()).max();
    needed.unwrap_or_default() as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::topology::tests::{asked, create, decided, topology};
    use crate::protocol::system::keyspace::Mode;
    use crate::protocol::system::samples;

    /// Partitions that can be read and written, of 16, when only these of the nodes are up.
    fn served(keyspaces: SystemState, nodes: u64, up: &[u64], sloppy: bool) -> (u32, u32) {
        let up: BTreeSet<NodeId> = up.iter().copied().map(NodeId).collect();
        let readers = up.clone();
        let writers = up.clone();
        let leaderless = BTreeSet::new();
        let replicas = Replicas { readers, writers, sloppy, leaderless };
        let (quorums, lacks) = replicas.count(&topology(keyspaces, nodes), None);
        let missing: BTreeSet<NodeId> = lacks.keys().flat_map(|it| it.missing.clone()).collect();
        let unreadable = lacks.iter().filter(|(lack, _)| !lack.readable);
        let unreadable: usize = unreadable.map(|(_, partitions)| partitions.len()).sum();
        assert_eq!(quorums.readable as usize, 16 - unreadable);
        assert_eq!(missing, (1..=nodes).map(NodeId).filter(|node| !up.contains(node)).collect());
        (quorums.readable, quorums.writable)
    }

    #[test]
    fn a_partition_is_served_while_a_quorum_of_its_replicas_is_up() {
        assert_eq!(served(decided(vec![]), 3, &[1, 2, 3], false), (16, 16));
        assert_eq!(served(decided(vec![]), 3, &[1, 3], false), (16, 16));
        assert_eq!(served(decided(vec![]), 3, &[2], false), (0, 0));
        let ring = topology(decided(vec![]), 5).ring;
        let down = [NodeId(4), NodeId(5)];
        let holds = |partition: &PartitionId| {
            down.iter().any(|node| !ring.primaries(*partition).contains(node))
        };
        let whole = partition_ids(16).filter(holds).count() as u32;
        assert!((1..16).contains(&whole), "{whole}");
        assert_eq!(served(decided(vec![]), 5, &[1, 2, 3], false), (whole, whole));
        assert_eq!(served(decided(vec![]), 5, &[1, 2, 3], true), (whole, 16), "fallbacks count");
    }

    #[test]
    fn a_keyspace_that_wants_more_replicas_counts_by_that() {
        let all = || decided(vec![create("all", Mode::Quorum, Some(asked(3, 1, 3)))]);
        assert_eq!(served(all(), 3, &[1, 2], false), (16, 0));
        let single = || decided(vec![create("single", Mode::Quorum, Some(asked(1, 1, 1)))]);
        let (readable, writable) = served(single(), 3, &[1, 2], false);
        assert!(readable == writable && (1..16).contains(&readable), "{readable}");
    }

    #[test]
    fn a_group_needs_a_majority_of_its_voters() {
        let mut cluster = samples::Cluster::sized(3);
        cluster.apply(create("strong", Mode::Strong, None)).unwrap();
        cluster.settle();
        let state = &cluster.state;
        let leads_but = |up: &[u64], leaderless: &[GroupId]| {
            let up: BTreeSet<NodeId> = up.iter().copied().map(NodeId).collect();
            let readers = up.clone();
            let leaderless = leaderless.iter().copied().collect();
            let replicas = Replicas { readers, writers: up, sloppy: false, leaderless };
            let mut missing = BTreeSet::new();
            (replicas.leads(state, PartitionId(0), &mut missing), missing.len())
        };
        let leads = |up| leads_but(up, &[]);
        assert_eq!(
            [leads(&[1, 2, 3]), leads(&[1, 3]), leads(&[3])],
            [(true, 0), (true, 1), (false, 2)]
        );
        // Its old replicas are gone for good, and those that it was to get never heard of it.
        let group = GroupId::of(PartitionId(0));
        assert_eq!(leads_but(&[1, 2, 3], &[group]), (false, 0));
    }
}
