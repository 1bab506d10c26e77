//! The state of the system group: everything that it has decided so far.
//!
//! The rings that follow from the state.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::protocol::access::Access;
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::membership::Member;
use crate::protocol::raft::membership::Target;
use crate::protocol::reaping::Reaping;
use crate::protocol::ring::{PARTITIONS_MAX, Ring, RingMember};
use crate::protocol::system::backups::Backups;
use crate::protocol::system::keyspace::{DEFAULT_NAME, Keyspace, Marker, Mode, check_replication};
use crate::protocol::system::placement::{Placement, fresh};
use crate::protocol::system::placing::{Layout, Placing, Rings};
use crate::protocol::system::refusal::{SystemRefusal, rule};
use crate::protocol::system::settings::{
    ClusterSettings, Factors, Replication, Spread, check_member,
};
use crate::types::{
    ClusterId, Epoch, GroupId, Incarnation, KeyspaceId, LogIndex, NodeId, ReplicaId, is_default,
};

/// The version of the state's text that this program writes and reads.
pub(crate) const STATE_FORMAT: u32 = 2;

/// The oldest version that it reads: the one in which every member had its place at once.
const STATE_FORMAT_OLDEST: u32 = 1;

/// A member and its place in the system group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemMember {
    pub member: Member,
    /// Its replica of the system group; another one with each incarnation.
    pub system_replica: ReplicaId,
    /// Whether it is to have a place on the ring.
    #[serde(default)]
    pub standing: Standing,
    /// The node whose tokens the member has taken over; `None` if it claims its own tokens.
    #[serde(default)]
    pub seat: Option<NodeId>,
}

/// Whether a member is to have a place on the ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// It waits until it is told to join.
    Waiting,
    /// It has one, or is to get it.
    #[default]
    Active,
    /// It gives its place up.
    Leaving,
}

names!(Standing: Waiting = "waiting", Active = "active", Leaving = "leaving");

impl SystemMember {
    /// The part of the member that the ring depends on.
    pub(super) fn ring_member(&self, node: NodeId) -> RingMember {
        let Member { zone, vnodes, .. } = &self.member;
        let seat = self.seat.unwrap_or(node);
        RingMember { node, seat, zone: zone.clone(), vnodes: *vnodes }
    }
}

/// The cluster's facts, the same on every node that has applied the same entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemState {
    format: u32,
    cluster_id: ClusterId,
    partitions: u32,
    pub(super) members: BTreeMap<NodeId, SystemMember>,
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) epoch: Epoch,
    pub(super) keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    pub(super) next_keyspace: KeyspaceId,
    /// N of all strong keyspaces, from the first of them on.
    pub(super) strong_factor: Option<u32>,
    pub(super) groups: BTreeMap<GroupId, Placement>,
    /// All below it were given out before.
    #[serde(rename = "replica_ids")]
    pub(super) next_replica: ReplicaId,
    #[serde(default)]
    pub(super) placing: Placing,
    #[serde(default)]
    pub(super) reaping: Reaping,
    /// Left out while it is the first, so that the text is that of programs which know no other.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) version: ProtocolVersion,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) access: Access,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) backups: Backups,
}

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(
        "the system state has format {got}, this program knows format {STATE_FORMAT}; start the \
         program that wrote it, or a newer one"
    )]
    UnknownFormat { got: u64 },
    /// It is not what any program wrote.
    #[error("the system state cannot be read: {source}")]
    Malformed {
        #[from]
        source: serde_json::Error,
    },
}

/// As much of a state as all formats share.
#[derive(Deserialize)]
struct Formatted {
    format: u64,
}

impl SystemState {
    /// The state of a new cluster: its founder, and the default keyspace.
    ///
    /// # Errors
    /// [`SystemRefusal::Unusable`] when the settings or the founder's description break a rule.
    pub(crate) fn found(
        settings: &ClusterSettings,
        (founder, member): (NodeId, Member),
        version: ProtocolVersion,
    ) -> Result<SystemState, SystemRefusal> {
        let partitions = settings.partitions;
        let power = partitions.is_power_of_two() && partitions <= PARTITIONS_MAX;
        let right = format!("it must be a power of two from 1 to {PARTITIONS_MAX}");
        rule(power, "partitions", partitions, right)?;
        check_replication(settings.replication)?;
        check_member(&member)?;
        let mut state = SystemState::unheard(settings);
        let standing = Standing::Active;
        let system_replica = fresh(&mut state.next_replica);
        let founding = SystemMember { member, system_replica, standing, seat: None };
        state.placing = Placing::at_rest(vec![founding.ring_member(founder)]);
        state.members.insert(founder, founding);
        (state.epoch, state.version) = (Epoch(1), version);
        Ok(state)
    }

    /// The state that a node goes by before it has heard of any decision: without members.
    pub(crate) fn unheard(settings: &ClusterSettings) -> SystemState {
        let id = KeyspaceId::DEFAULT;
        let name = DEFAULT_NAME.to_owned();
        let created = Marker { index: LogIndex(0), request_id: 0 };
        let default = Keyspace::new(id, name, Mode::Quorum, settings.replication, created);
        SystemState {
            format: STATE_FORMAT,
            cluster_id: settings.cluster_id,
            partitions: settings.partitions,
            members: BTreeMap::new(),
            removed: BTreeSet::new(),
            epoch: Epoch(0),
            keyspaces: BTreeMap::from([(id, default)]),
            next_keyspace: KeyspaceId(id.0 + 1),
            strong_factor: None,
            groups: BTreeMap::new(),
            // The first is 1: nothing is called 0.
            next_replica: ReplicaId(1),
            placing: Placing::default(),
            reaping: Reaping::default(),
            version: ProtocolVersion::FIRST,
            access: Access::default(),
            backups: Backups::default(),
        }
    }

    /// The state of a new cluster that has users from the first moment.
    pub(crate) fn with_access(self, access: Access) -> SystemState {
        SystemState { access, ..self }
    }

    /// The state as JSON, for the engine and for snapshots.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("invariant: ids and numbers are the state's only map keys")
    }

    /// Reads a state back.
    pub fn decode(bytes: &[u8]) -> Result<SystemState, StateError> {
        let Formatted { format: got } = serde_json::from_slice(bytes)?;
        if !(u64::from(STATE_FORMAT_OLDEST)..=u64::from(STATE_FORMAT)).contains(&got) {
            return Err(StateError::UnknownFormat { got });
        }
        let mut state: SystemState = serde_json::from_slice(bytes)?;
        if got < u64::from(STATE_FORMAT) {
            state.format = STATE_FORMAT;
            state.placing = Placing::at_rest(state.wanted_layout());
        }
        Ok(state)
    }

    /// The settings that joining nodes take over. The replication is that of the default keyspace
    /// as it is now.
    pub fn settings(&self) -> ClusterSettings {
        ClusterSettings {
            cluster_id: self.cluster_id,
            partitions: self.partitions,
            replication: self.default_replication(),
        }
    }

    /// The protocol version that all members speak, and use. A cluster that stood still while its
    /// programs were replaced uses one that they speak.
    pub fn version(&self) -> ProtocolVersion {
        self.version.max(ProtocolVersion::OLDEST)
    }

    /// Users and their rights.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Schedules of backups, and keyspaces that are being restored.
    pub fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Whether every change of rights that another state knows is known here: of users, roles and
    /// tokens, and by the removal of members.
    pub(crate) fn has_rights_of(&self, other: &SystemState) -> bool {
        self.access.changes() >= other.access.changes() && self.removed.is_superset(&other.removed)
    }

    /// Q.
    pub fn partitions(&self) -> u32 {
        self.partitions
    }

    /// The members, by node.
    pub fn members(&self) -> &BTreeMap<NodeId, SystemMember> {
        &self.members
    }

    /// The nodes that were removed, for good. They are kept, 8 bytes each.
    pub fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Where the partitions are and are to go.
    pub fn placing(&self) -> &Placing {
        &self.placing
    }

    /// Up to where the owners of each partition share everything.
    pub fn reaping(&self) -> &Reaping {
        &self.reaping
    }

    /// The version of the ring.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The keyspaces that can be read and written.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces.values().filter(|keyspace| keyspace.is_live())
    }

    /// A keyspace that can be read and written, by id.
    pub fn keyspace(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.keyspaces.get(&id).filter(|keyspace| keyspace.is_live())
    }

    /// A keyspace that can be read and written, by name.
    pub fn keyspace_named(&self, name: &str) -> Option<&Keyspace> {
        self.keyspaces().find(|keyspace| keyspace.name == name)
    }

    /// The number that the next keyspace gets: all below it were given out.
    pub fn next_keyspace(&self) -> KeyspaceId {
        self.next_keyspace
    }

    /// Whether rows of this keyspace are of no more use: it existed once and was dropped. One that
    /// does not exist yet is another matter, as this node may be behind.
    pub fn is_dropped(&self, id: KeyspaceId) -> bool {
        id.number() < self.next_keyspace.number() && self.keyspace(id).is_none()
    }

    /// The strong keyspaces that were dropped and are remembered.
    pub fn dropped_strong(&self) -> impl Iterator<Item = KeyspaceId> + '_ {
        let dropped = self.keyspaces.values().filter(|keyspace| !keyspace.is_live());
        dropped.filter(|keyspace| keyspace.mode == Mode::Strong).map(|keyspace| keyspace.id)
    }

    /// Whether a keyspace is strong, or was until it was dropped, or may be one that this node has
    /// not heard of.
    pub fn may_be_strong(&self, id: KeyspaceId) -> bool {
        let is_unheard = id.number() >= self.next_keyspace.number();
        self.keyspaces.get(&id).map_or(is_unheard, |known| known.mode == Mode::Strong)
    }

    /// N of all strong keyspaces, those to come included; `None` until there was a first one.
    pub fn strong_factor(&self) -> Option<u32> {
        self.strong_factor
    }

    /// The groups of the partitions: none until the first strong keyspace is created, and all of
    /// them ever after, also while there is no strong keyspace.
    pub fn groups(&self) -> &BTreeMap<GroupId, Placement> {
        &self.groups
    }

    /// The replica that a node in this life of its data directory runs for a group, the system
    /// group included.
    ///
    /// None while the state knows the node under another incarnation: its earlier replicas have
    /// voted in ways that the node has forgotten, so they must not be started again.
    pub fn own_replica(
        &self,
        group: GroupId,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Option<ReplicaId> {
        let known = self.members.get(&node)?;
        self.replica_on(node, group).filter(|_| known.member.incarnation == incarnation)
    }

    /// The replica of a group that a node is to have, in whatever life.
    fn replica_on(&self, node: NodeId, group: GroupId) -> Option<ReplicaId> {
        match group {
            GroupId::SYSTEM => self.members.get(&node).map(|known| known.system_replica),
            group => self.groups.get(&group)?.replica_on(node),
        }
    }

    /// Whether a node that is up still has this replica of a group. One that was given another has
    /// let go of it; one that was given none keeps it until the group lets it go.
    pub(crate) fn may_have(&self, group: GroupId, node: NodeId, replica: ReplicaId) -> bool {
        self.replica_on(node, group).is_none_or(|present| present == replica)
    }

    /// The system group as it is on the day of its founding: the founder, alone. `None` from the
    /// second member on.
    pub fn founding_target(&self) -> Option<Target> {
        let mut members = self.members.iter();
        let (founder, known) = members.next()?;
        let voters = BTreeMap::from([(known.system_replica, *founder)]);
        members.next().is_none().then(|| Target { voters, learners: BTreeMap::new() })
    }

    pub(super) fn default_replication(&self) -> Replication {
        let default = self.keyspaces.get(&KeyspaceId::DEFAULT);
        default.expect("invariant: the default keyspace cannot be dropped").replication
    }

    /// The ring by which all partitions are to lie, at the state's epoch, for keyspaces of a
    /// replication factor.
    pub fn ring(&self, factor: u32) -> Ring {
        Ring::new(self.epoch, self.partitions(), factor, self.placing.target_layout())
            .expect("invariant: members and factor were checked when they came in")
    }

    /// The layout that the ring is to have: all active members.
    pub(super) fn wanted_layout(&self) -> Layout {
        let members = self.members.iter();
        let active = members.filter(|(_, known)| known.standing == Standing::Active);
        active.map(|(node, known)| known.ring_member(*node)).collect()
    }

    /// N, R and W of the leaderless keyspaces, each once.
    pub(super) fn spreads(&self) -> BTreeSet<Spread> {
        let quorum = self.keyspaces().filter(|keyspace| keyspace.mode == Mode::Quorum);
        quorum.map(Keyspace::spread).collect()
    }

    /// The replication factors by which rows of leaderless keyspaces lie.
    pub(super) fn factors(&self) -> BTreeSet<Factors> {
        self.spreads().iter().map(Spread::factors).collect()
    }

    /// The rings of all layouts in use.
    pub(crate) fn rings(&self) -> Rings {
        Rings::new(&self.placing, self.partitions(), &self.factors())
    }
}
