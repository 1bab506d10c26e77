//! Where the groups of the partitions are placed.
//!
//! Groups that have lost their majority for good, the system group among them: see
//! `protocol::raft::recovery`.
//!
//! Owners that tell what they share, and floors that rise by it.

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::reaping::Share;
use crate::protocol::system::command::{Applied, SystemReply};
use crate::protocol::system::placement::{Placement, fresh};
use crate::protocol::system::placing::partition_ids;
use crate::protocol::system::refusal::{SystemRefusal, rule};
use crate::protocol::system::state::SystemState;
use crate::types::{Epoch, GroupId, Incarnation, LogIndex, NodeId, PartitionId, ReplicaId};

/// Numbers of replicas, and epochs, that decisions may have used of which nobody is left who knows.
const NUMBERS_SKIPPED: u64 = 1_000_000;

/// Keyspaces that may have been created so. Their numbers have 28 bits.
const KEYSPACES_SKIPPED: u32 = 1_000;

impl SystemState {
    pub(super) fn place_group(
        &mut self,
        index: LogIndex,
        group: GroupId,
        expected_generation: u64,
        nodes: &BTreeSet<NodeId>,
    ) -> Applied {
        let wanted = self.replicas_wanted();
        let placement = self.groups.get_mut(&group).ok_or(SystemRefusal::UnknownGroup { group })?;
        if placement.nodes() != *nodes {
            let sent = expected_generation;
            let held = placement.generation;
            if sent != held {
                return Err(SystemRefusal::StaleGeneration { group, sent, held });
            }
            if let Some(node) = nodes.iter().find(|node| !self.members.contains_key(node)) {
                return Err(SystemRefusal::UnknownMember { node: *node });
            }
            let right = format!("group {group} must have exactly {wanted} replicas");
            rule(nodes.len() == wanted, "nodes", format!("{} nodes", nodes.len()), right)?;
            placement.reorder(nodes, index, &mut self.next_replica);
        }
        Ok(SystemReply::Placed { generation: placement.generation })
    }

    /// Groups consist of what was ordered; what was ordered anew since is another matter.
    pub(super) fn followed(&mut self, groups: &BTreeMap<GroupId, u64>) -> SystemReply {
        for (group, generation) in groups {
            if let Some(placement) = self.groups.get_mut(group)
                && placement.generation == *generation
            {
                placement.followed = *generation;
            }
        }
        self.reshaped(false)
    }

    /// Creates the groups of all partitions from the ring of this moment, unless they were founded
    /// before: they outlive the keyspaces that they serve.
    pub(super) fn found_groups(&mut self, index: LogIndex, factor: u32) {
        if self.strong_factor.is_some() {
            return;
        }
        self.strong_factor = Some(factor);
        let ring = self.ring(factor);
        for partition in partition_ids(ring.partitions()) {
            let nodes = ring.owners(partition);
            let placement = Placement::create(&nodes, index, &mut self.next_replica);
            self.groups.insert(GroupId::of(partition), placement);
        }
    }

    /// Moves what a node that is no member any more held to the next node of each partition's
    /// preference list; where there is none, the group shrinks.
    pub(super) fn vacate(&mut self, index: LogIndex, node: NodeId) {
        let (Some(factor), wanted) = (self.strong_factor, self.replicas_wanted()) else { return };
        let ring = self.ring(factor);
        for (group, placement) in &mut self.groups {
            if placement.replica_on(node).is_none() {
                continue;
            }
            let mut nodes = placement.nodes();
            nodes.remove(&node);
            for next in ring.preference_list(group.partition()) {
                if nodes.len() < wanted {
                    nodes.insert(next);
                }
            }
            placement.reorder(&nodes, index, &mut self.next_replica);
        }
    }

    /// A group of which the node holds the only replica.
    pub(super) fn sole_replica_of(&self, node: NodeId) -> Option<GroupId> {
        let alone =
            |placement: &Placement| placement.replicas.values().all(|holder| *holder == node);
        self.groups.iter().find(|(_, placement)| alone(placement)).map(|(group, _)| *group)
    }

    /// How many replicas each group is to have: the factor, or all nodes of the ring while there
    /// are fewer.
    fn replicas_wanted(&self) -> usize {
        self.placing.target_layout().len().min(self.strong_factor.unwrap_or(0) as usize)
    }

    /// Groups go on with what a node has of them. To order so again is no error, as the request may
    /// have been repeated.
    pub(super) fn recover_groups(
        &mut self,
        index: LogIndex,
        node: NodeId,
        groups: &BTreeMap<GroupId, u64>,
    ) -> Applied {
        if !self.members.contains_key(&node) {
            return Err(SystemRefusal::UnknownMember { node });
        }
        for (&group, &sent) in groups {
            let known = self.groups.get_mut(&group).ok_or(SystemRefusal::UnknownGroup { group })?;
            let held = known.generation;
            if sent == held {
                known.recover(node, index, &mut self.next_replica);
            } else if !known.goes_on_from(node) {
                return Err(SystemRefusal::StaleGeneration { group, sent, held });
            }
        }
        Ok(SystemReply::Placed { generation: index.0 })
    }

    /// The state with which the system group's next life begins on a member, and its replica there.
    /// Nothing is called by a number that the former life may have given out unheard.
    pub(crate) fn next_life(&self, own: NodeId) -> Option<(SystemState, ReplicaId)> {
        let mut state = self.clone();
        state.next_replica.0 += NUMBERS_SKIPPED;
        state.next_keyspace.0 += KEYSPACES_SKIPPED;
        state.epoch.0 += NUMBERS_SKIPPED;
        state.void_shares();
        let replica = fresh(&mut state.next_replica);
        state.members.get_mut(&own)?.system_replica = replica;
        Some((state, replica))
    }

    /// A node shares rows of its partitions with their other owners, unless it has lost them since.
    /// What it says of partitions that move counts for nothing.
    pub(super) fn shared(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        partitions: &BTreeMap<PartitionId, Share>,
    ) -> Applied {
        let known = self.members.get(&node).ok_or(SystemRefusal::UnknownMember { node })?;
        let lives = known.member.incarnation == incarnation;
        let next = Epoch(self.epoch.0 + 1);
        let rings = self.rings();
        let mut risen = false;
        for (partition, share) in partitions.iter().filter(|_| lives) {
            let located = self.placing.locate(*partition);
            if u32::from(partition.0) >= self.partitions() || located.next.is_some() {
                continue;
            }
            let owners = rings.all_owners(located.at, *partition);
            risen |= self.reaping.tell((*partition, &owners), (node, *share), next);
        }
        if risen {
            self.begin_epoch();
        }
        Ok(SystemReply::Reshaped { epoch: self.epoch })
    }

    /// A node has lost its rows, or keyspaces have other owners: nothing that was told before the
    /// epoch that begins now counts any more.
    pub(super) fn void_shares(&mut self) {
        self.begin_epoch();
        self.reaping.void_all(self.epoch);
    }
}
