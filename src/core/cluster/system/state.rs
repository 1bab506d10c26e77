//! The replicated state of the system group, and the rings that are derived from it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster::access::AccessControl;
use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::membership::Member;
use crate::cluster::reaping::ReapState;
use crate::cluster::system::backups::BackupState;
use crate::cluster::system::keyspace::{
    DEFAULT_KEYSPACE_NAME, Keyspace, Mode, SystemLogEntryRef, check_replication,
    default_shard_count,
};
use crate::cluster::system::member_validation::validate_member_metadata;
use crate::cluster::system::partition_map::{PartitionMap, RingsByFactor};
use crate::cluster::system::placement::{GroupPlacement, allocate_replica_id};
use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::cluster::system::replication::FactorByLayout;
use crate::cluster::system::settings::ClusterSettings;
use crate::raft::membership::TargetMembership;
use crate::ring::{MAX_PARTITIONS, Partitioning, RingMember};
use crate::types::{
    ClusterId, Epoch, GroupId, Incarnation, KeyspaceId, LogIndex, NodeId, PartitionId, ReplicaId,
};

/// The version of the state encoding that this binary reads and writes.
pub(crate) const STATE_FORMAT: u32 = 1;

/// A member as recorded in the system state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemMember {
    /// The metadata that the node registered, such as its name, zone and addresses.
    pub member: Member,
    /// The ID of the member's replica of the system group. The member gets a new one whenever it
    /// returns with a new incarnation, that is, after losing its data.
    pub system_replica: ReplicaId,
    /// The first replica ID that was allocated after the member last lost its data. Its replicas
    /// with lower IDs no longer take part in their groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) first_valid_replica: Option<ReplicaId>,
    /// Whether the member should be on the ring.
    pub ring_state: RingState,
    /// If this member replaced another node, the node ID from which its ring positions (tokens) are
    /// derived. `None` if they are derived from its own ID.
    pub(crate) token_seed: Option<NodeId>,
}

/// Whether a member should be on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RingState {
    /// The member is not on the ring, and waits for an operator to add it.
    Waiting,
    /// The member is on the ring, or partitions are moving to it.
    Active,
    /// The member is leaving the ring.
    Leaving,
}

names!(RingState: Waiting = "waiting", Active = "active", Leaving = "leaving");

impl SystemMember {
    /// Returns the entry of a node that has just become a member.
    pub(super) fn new(member: Member, system_replica: ReplicaId, ring_state: RingState) -> Self {
        Self { member, system_replica, ring_state, token_seed: None, first_valid_replica: None }
    }

    /// Returns the member's attributes that determine the ring.
    pub(super) fn to_ring_member(&self, node: NodeId) -> RingMember {
        let Member { region, zone, vnodes, .. } = &self.member;
        let token_seed = self.token_seed.unwrap_or(node);
        RingMember { node, token_seed, region: region.clone(), zone: zone.clone(), vnodes: *vnodes }
    }
}

/// The cluster metadata. It is identical on all nodes that have applied the same entries.
///
/// Every node applies each command to a copy of the state and compares the result. The parts that
/// grow with the cluster are therefore copied on write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemState {
    format: u32,
    cluster_id: ClusterId,
    partitions: u32,
    pub(super) members: Arc<BTreeMap<NodeId, SystemMember>>,
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) epoch: Epoch,
    #[serde(default)]
    pub(super) revision: u64,
    pub(super) keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    pub(super) next_keyspace: KeyspaceId,
    #[serde(with = "crate::cluster::system::placement_encoding")]
    pub(super) groups: BTreeMap<GroupId, GroupPlacement>,
    /// The next replica ID to allocate.
    pub(super) next_replica: ReplicaId,
    pub(super) partition_map: PartitionMap,
    pub(super) reaping: Arc<ReapState>,
    /// The active protocol version.
    pub(super) version: ProtocolVersion,
    pub(super) access: AccessControl,
    pub(super) backups: BackupState,
    /// The number of nodes that a new cluster waits for before it serves keys. It is cleared
    /// permanently once the cluster has formed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expected_nodes: Option<u32>,
}

/// The size of a new cluster that does not serve keys yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormationProgress {
    /// The number of members that have been added to the ring.
    pub joined: u32,
    /// The number of members that the cluster waits for.
    pub expected: u32,
}

/// An error from decoding a stored [`SystemState`].
#[derive(Debug, thiserror::Error)]
pub enum SystemStateDecodeError {
    /// The state was encoded in a format version that this binary does not support.
    #[error(
        "system state has format {got}, but this binary supports format {STATE_FORMAT}; \
         run the version that wrote it"
    )]
    UnknownFormat {
        /// The format version found in the stored state.
        got: u64,
    },
    /// The data is not a valid encoding of the state.
    #[error("cannot decode the system state: {source}")]
    Malformed {
        /// The error from the JSON decoder.
        #[from]
        source: serde_json::Error,
    },
}

/// The format number of an encoded state. It is decoded first, because the other fields may differ
/// between formats.
#[derive(Deserialize)]
struct FormatHeader {
    format: u64,
}

impl SystemState {
    /// Returns the state of a new cluster, with the bootstrap node and the default keyspace.
    ///
    /// # Errors
    /// Returns [`SystemRejection::InvalidArgument`] if the settings or the node's metadata are
    /// invalid.
    pub fn bootstrap(
        settings: &ClusterSettings,
        bootstrap_node: NodeId,
        member: Member,
        version: ProtocolVersion,
    ) -> Result<SystemState, SystemRejection> {
        let partitions = settings.partitions;
        let is_valid = partitions.is_power_of_two() && partitions <= MAX_PARTITIONS;
        let reason = format!("must be a power of two between 1 and {MAX_PARTITIONS}");
        ensure(is_valid, "partitions", partitions, reason)?;
        check_replication(settings.replication)?;
        validate_member_metadata(&member)?;
        let mut state = SystemState::empty(settings);
        let system_replica = allocate_replica_id(&mut state.next_replica);
        let entry = SystemMember::new(member, system_replica, RingState::Active);
        state.place_partitions_on(&[entry.to_ring_member(bootstrap_node)]);
        state.members_mut().insert(bootstrap_node, entry);
        state.epoch = Epoch(1);
        state.version = version;
        Ok(state)
    }

    pub(super) fn members_mut(&mut self) -> &mut BTreeMap<NodeId, SystemMember> {
        Arc::make_mut(&mut self.members)
    }

    pub(super) fn reap_state_mut(&mut self) -> &mut ReapState {
        Arc::make_mut(&mut self.reaping)
    }

    /// Replaces the partition map with one in which all partitions are placed on `members`.
    pub(super) fn place_partitions_on(&mut self, members: &[RingMember]) {
        let partitioning = self.partitioning_of(self.default_keyspace());
        let factors = self.quorum_replication_factors();
        self.partition_map = PartitionMap::new(partitioning, members, &factors);
    }

    /// Returns the placeholder state, without members, that a node uses until it receives the real
    /// one.
    pub fn empty(settings: &ClusterSettings) -> SystemState {
        let id = KeyspaceId::DEFAULT;
        let name = DEFAULT_KEYSPACE_NAME.to_owned();
        let created = SystemLogEntryRef { index: LogIndex(0), request_id: 0 };
        let default = Keyspace::new(id, name, Mode::Quorum, settings.replication, created);
        SystemState {
            format: STATE_FORMAT,
            cluster_id: settings.cluster_id,
            partitions: settings.partitions,
            members: Arc::default(),
            removed: BTreeSet::new(),
            epoch: Epoch(0),
            revision: 0,
            keyspaces: BTreeMap::from([(id, default)]),
            next_keyspace: KeyspaceId(id.0 + 1),
            groups: BTreeMap::new(),
            // Replica IDs start at 1.
            next_replica: ReplicaId(1),
            partition_map: PartitionMap::default(),
            reaping: Arc::default(),
            version: ProtocolVersion::FIRST,
            access: AccessControl::default(),
            backups: BackupState::default(),
            expected_nodes: None,
        }
    }

    /// Sets the initial access control state, for a cluster that is bootstrapped with security
    /// enabled.
    pub fn with_access(self, access: AccessControl) -> SystemState {
        SystemState { access, ..self }
    }

    /// Makes a new cluster wait until its partitions are placed on `count` nodes.
    pub fn with_expected_nodes(mut self, count: u32) -> SystemState {
        self.expected_nodes = Some(count);
        self.finish_forming_if_complete();
        self
    }

    /// Returns how far a new cluster is from its expected size, or `None` if it has formed.
    pub fn formation_progress(&self) -> Option<FormationProgress> {
        let expected = self.expected_nodes?;
        Some(FormationProgress { joined: self.active_layout().len() as u32, expected })
    }

    /// Marks the cluster as formed if the expected nodes are on the ring, and every partition and
    /// Raft group has all of its replicas. Counting members would not be enough, because a
    /// partition has a single replica until it has moved.
    pub(super) fn finish_forming_if_complete(&mut self) {
        let Some(FormationProgress { joined, expected }) = self.formation_progress() else {
            return;
        };
        let is_complete = |group: &GroupPlacement| {
            group.guaranteed_voters() as usize >= group.target_nodes().len()
        };
        let is_placed = self.partition_map.is_settled() && self.groups.values().all(is_complete);
        if joined >= expected && is_placed {
            self.expected_nodes = None;
        }
    }

    /// Encodes the state as JSON, for the storage engine and for snapshots.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("invariant: all map keys in the state serialize as strings")
    }

    /// Decodes a state that [`SystemState::encode`] produced.
    pub fn decode(bytes: &[u8]) -> Result<SystemState, SystemStateDecodeError> {
        let FormatHeader { format: got } = serde_json::from_slice(bytes)?;
        if got != u64::from(STATE_FORMAT) {
            return Err(SystemStateDecodeError::UnknownFormat { got });
        }
        Ok(serde_json::from_slice(bytes)?)
    }

    /// Returns the settings that joining nodes adopt, with the default keyspace's current
    /// replication settings.
    pub fn settings(&self) -> ClusterSettings {
        ClusterSettings {
            cluster_id: self.cluster_id,
            partitions: self.partitions,
            replication: self.default_keyspace().replication,
        }
    }

    /// Returns the active protocol version, which all members support.
    ///
    /// If all nodes were upgraded while the cluster was stopped, the stored version may be too old
    /// for this binary. In that case, this method returns the oldest version that the binary
    /// supports.
    pub fn version(&self) -> ProtocolVersion {
        self.version.max(ProtocolVersion::OLDEST)
    }

    /// Returns the access control state.
    pub fn access(&self) -> &AccessControl {
        &self.access
    }

    /// Returns the backup schedules, and what restores of version 0.1.0 have left.
    pub fn backups(&self) -> &BackupState {
        &self.backups
    }

    /// Returns whether this state includes all access changes of `other`: changes to users, roles
    /// and tokens, and member removals.
    pub fn includes_access_changes_of(&self, other: &SystemState) -> bool {
        self.access.revision() >= other.access.revision()
            && self.removed.is_superset(&other.removed)
    }

    /// Returns the number of partitions (Q).
    pub fn partitions(&self) -> u32 {
        self.partitions
    }

    /// Returns the members by node ID.
    pub fn members(&self) -> &BTreeMap<NodeId, SystemMember> {
        &self.members
    }

    /// Returns the region of a member. It is empty if the member has none or the node is unknown.
    pub fn region_of(&self, node: NodeId) -> &str {
        self.members.get(&node).map_or("", |entry| &entry.member.region)
    }

    /// Returns the named regions that have at least one member.
    pub fn regions(&self) -> BTreeSet<&str> {
        let regions = self.members.values().map(|entry| entry.member.region.as_str());
        regions.filter(|region| !region.is_empty()).collect()
    }

    /// Returns the name of a member for use in messages, or the ID of an unknown node.
    pub fn node_name(&self, node: NodeId) -> String {
        self.members()
            .get(&node)
            .map_or_else(|| node.to_string(), |entry| entry.member.name.clone())
    }

    /// Replaces each "node ID" in a message with "node NAME". This is for messages from layers that
    /// know only node IDs. An ID that does not follow the word "node", such as one in a suggested
    /// command, is kept.
    pub fn replace_node_ids_with_names(&self, message: &str) -> String {
        self.members().iter().fold(message.to_owned(), |message, (node, entry)| {
            message.replace(&format!("node {node}"), &format!("node {}", entry.member.name))
        })
    }

    /// Returns the permanently removed nodes. The set is never pruned, and costs 8 bytes per node.
    pub fn removed_nodes(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Returns the current and target placement of the partitions.
    pub fn partition_map(&self) -> &PartitionMap {
        &self.partition_map
    }

    /// Returns the state that determines when tombstones can be purged (reaped). For each
    /// partition, the state holds the timestamp up to which tombstones can be purged. It also holds
    /// the anti-entropy reports that determine this timestamp.
    pub fn reap_state(&self) -> &ReapState {
        &self.reaping
    }

    /// Returns the ring epoch, which is the version of the ring.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the number of commands that have changed the state. Of two copies of a cluster's
    /// state, the one with the higher revision is newer, also across a forced recovery.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the keyspaces that have not been purged, including the hidden ones.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces.values().filter(|keyspace| keyspace.is_live())
    }

    /// Returns the live keyspace with the given ID.
    pub fn keyspace(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.keyspaces.get(&id).filter(|keyspace| keyspace.is_live())
    }

    /// Returns the live keyspace with the given name.
    pub fn keyspace_named(&self, name: &str) -> Option<&Keyspace> {
        self.keyspaces().find(|keyspace| keyspace.name == name)
    }

    /// Returns the ID number that the next created keyspace will get. All lower numbers have been
    /// used.
    pub fn next_keyspace_number(&self) -> KeyspaceId {
        self.next_keyspace
    }

    /// Returns whether the keyspace has been dropped, so that its rows can be deleted. Returns
    /// false for an ID that this state has not allocated yet, because this node may be lagging and
    /// the keyspace may have just been created.
    pub fn is_keyspace_dropped(&self, id: KeyspaceId) -> bool {
        id.number() < self.next_keyspace.number() && self.keyspace(id).is_none()
    }

    /// Returns the shard count of a strong keyspace that is created without one. It depends on the
    /// number of nodes that the cluster has, or waits for.
    pub fn default_shard_count(&self) -> u32 {
        let nodes = (self.active_layout().len() as u32).max(self.expected_nodes.unwrap_or(0));
        default_shard_count(nodes, self.partitions)
    }

    /// Returns how a keyspace's keys are divided: into its shards if it is strong, and otherwise
    /// into the ring's partitions.
    pub fn partitioning_of(&self, keyspace: &Keyspace) -> Partitioning {
        keyspace.shard_partitioning().unwrap_or_else(|| {
            Partitioning::new(self.partitions)
                .expect("invariant: the partition count was validated at bootstrap")
        })
    }

    /// Returns the name of a group for use in messages, such as `orders/3` or `system`. If the
    /// keyspace is unknown, its ID is shown instead of its name.
    pub fn group_name(&self, group: GroupId) -> String {
        match self.keyspaces.get(&group.keyspace) {
            Some(keyspace) => format!("{}/{}", keyspace.name, group.shard.0),
            None => group.to_string(),
        }
    }

    /// Parses the result of [`SystemState::group_name`]. Returns `None` if no such group exists.
    pub fn parse_group_name(&self, name: &str) -> Option<GroupId> {
        if name == "system" {
            return Some(GroupId::SYSTEM);
        }
        let (keyspace, shard) = name.split_once('/')?;
        let shard = PartitionId(shard.parse().ok()?);
        let group = GroupId::new(self.keyspace_named(keyspace)?.id, shard);
        self.groups.contains_key(&group).then_some(group)
    }

    /// Returns the placement of every shard of every live strong keyspace.
    pub fn groups(&self) -> &BTreeMap<GroupId, GroupPlacement> {
        &self.groups
    }

    /// Counts the Raft groups whose membership change is pending or in progress.
    pub fn moving_group_count(&self) -> usize {
        self.groups.values().filter(|placement| placement.is_moving()).count()
    }

    /// Returns the ID of a node's replica in a Raft group, for the given incarnation of the node.
    /// The group may be the system group.
    ///
    /// Returns `None` if the state still records a different incarnation of the node. The recorded
    /// replica IDs then belong to a lost data directory, and their Raft votes were lost with it.
    /// The node must therefore not start replicas with those IDs.
    pub fn local_replica(
        &self,
        group: GroupId,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Option<ReplicaId> {
        let entry = self.members.get(&node)?;
        self.replica_on(node, group).filter(|_| entry.member.incarnation == incarnation)
    }

    /// Returns the replica of a group that is assigned to the node, regardless of its incarnation.
    fn replica_on(&self, node: NodeId, group: GroupId) -> Option<ReplicaId> {
        match group {
            GroupId::SYSTEM => self.members.get(&node).map(|entry| entry.system_replica),
            group => self.groups.get(&group)?.replica_on(node),
        }
    }

    /// Returns whether `node` may still be running the given replica of a Raft group.
    ///
    /// Returns false if the node has been assigned a different replica ID in that group, because
    /// the node then discards the old replica. Returns true if the node is assigned no replica in
    /// that group, because a node keeps running its old replica until the group removes that
    /// replica from its Raft membership.
    pub fn may_have_replica(&self, group: GroupId, node: NodeId, replica: ReplicaId) -> bool {
        let first_valid = self.members.get(&node).and_then(|entry| entry.first_valid_replica);
        Some(replica) >= first_valid
            && self.replica_on(node, group).is_none_or(|current| current == replica)
    }

    /// Returns the initial membership of the system group, with the bootstrap node as its only
    /// voter. Returns `None` if the cluster has more than one member.
    pub fn bootstrap_membership(&self) -> Option<TargetMembership> {
        let mut members = self.members.iter();
        let (bootstrap_node, entry) = members.next()?;
        let voters = BTreeMap::from([(entry.system_replica, *bootstrap_node)]);
        members.next().is_none().then(|| TargetMembership { voters, learners: BTreeMap::new() })
    }

    /// Returns the keyspace that is named `default`.
    pub fn default_keyspace(&self) -> &Keyspace {
        let default = self.keyspace_named(DEFAULT_KEYSPACE_NAME);
        default.expect("invariant: the default keyspace cannot be dropped")
    }

    /// Returns the named regions that have a member whose ring state is active.
    pub(super) fn regions_on_ring(&self) -> BTreeSet<&str> {
        let active = self.members.values().filter(|entry| entry.ring_state == RingState::Active);
        let regions = active.map(|entry| entry.member.region.as_str());
        regions.filter(|region| !region.is_empty()).collect()
    }

    /// Returns all members whose ring state is active. These are the target layout's members.
    pub(super) fn active_layout(&self) -> Vec<RingMember> {
        let members = self.members.iter();
        let active = members.filter(|(_, entry)| entry.ring_state == RingState::Active);
        active.map(|(node, entry)| entry.to_ring_member(*node)).collect()
    }

    /// Returns the live quorum keyspaces.
    pub(super) fn quorum_keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces().filter(|keyspace| keyspace.mode == Mode::Quorum)
    }

    /// Returns the distinct replication factors of the quorum keyspaces.
    pub(super) fn quorum_replication_factors(&self) -> BTreeSet<FactorByLayout> {
        self.quorum_keyspaces().map(Keyspace::factor_by_layout).collect()
    }

    /// Builds a ring for each ring layout and replication factor in use.
    pub fn build_rings(&self) -> RingsByFactor {
        RingsByFactor::new(&self.partition_map, &self.quorum_replication_factors())
    }
}
