//! Test fixtures: sample states and commands.
#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::membership::Member;
use crate::cluster::system::group_moves::pending_group_moves;
use crate::cluster::system::keyspace::{
    KeyspaceOptions, Mode, PreviousReplication, ReplicationOptions,
};
use crate::cluster::system::member_report::MemberReport;
use crate::cluster::system::partition_map::MovePhase;
use crate::cluster::system::regions::RegionOptions;
use crate::cluster::system::replication::Replication;
use crate::cluster::system::settings::ClusterSettings;
use crate::cluster::system::transfers::next_advance_moves_command;
use crate::cluster::system::{
    SystemCommand, SystemRejection, SystemReply, SystemRequest, SystemState,
};
use crate::load::limits::LimitOptions;
use crate::ring::{Ring, RingMember};
use crate::types::{
    ClusterId, Epoch, Incarnation, KeyspaceId, LogIndex, MergeStrategy, NodeId, PartitionId,
};

/// The protocol version of new test clusters.
pub const VERSION: ProtocolVersion = ProtocolVersion::FIRST;

/// Returns the initial metadata of a node in the given zone.
pub fn member_in_zone(zone: &str) -> Member {
    Member {
        incarnation: Incarnation(7),
        revision: 1,
        name: "n".to_owned(),
        region: String::new(),
        zone: zone.to_owned(),
        vnodes: 8,
        peer_address: ([127, 0, 0, 1], 7401).into(),
        client_address: ([127, 0, 0, 1], 7400).into(),
    }
}

/// Returns settings with eight partitions and N = 3.
pub fn sample_cluster_settings() -> ClusterSettings {
    let replication = Replication::default();
    ClusterSettings { cluster_id: ClusterId(1), partitions: 8, replication }
}

/// Returns the state of a new single-node cluster after the given commands and all resulting
/// partition moves.
pub fn state_after_commands(commands: impl IntoIterator<Item = SystemCommand>) -> SystemState {
    let mut cluster = ClusterFixture::with_nodes(1);
    for command in commands {
        cluster.apply(command).unwrap();
        cluster.complete_all_moves();
    }
    cluster.state
}

impl SystemState {
    /// Returns a state with the same keyspaces, the given numbers of nodes and partitions, and no
    /// moves in progress.
    pub fn with_node_and_partition_counts(self, nodes: u64, partitions: u32) -> SystemState {
        let members: Vec<_> =
            (1..=nodes).map(|node| RingMember::new(NodeId(node), "", 8)).collect();
        let mut state = SystemState::empty(&ClusterSettings { partitions, ..self.settings() });
        state.epoch = Epoch(1);
        state.keyspaces = self.keyspaces;
        state.next_keyspace = self.next_keyspace;
        state.place_partitions_on(&members);
        state
    }

    /// Returns the ring of the named quorum keyspace that applies once all moves are complete.
    pub fn target_ring_of(&self, name: &str) -> Ring {
        let factor = self.keyspace_named(name).unwrap().factor();
        Ring::from_layout(self.partition_map.target_layout(), &factor)
    }

    /// Sets the current and previous replication settings of the default keyspace.
    pub fn with_default_replication(
        mut self,
        replication: Replication,
        previous: Option<PreviousReplication>,
    ) -> SystemState {
        let default = self.keyspaces.get_mut(&KeyspaceId::DEFAULT).unwrap();
        default.replication = replication;
        default.previous = previous;
        self
    }
}

/// A system state and the index of its last applied entry.
pub struct ClusterFixture {
    /// The cluster metadata that results from all commands accepted so far.
    pub state: SystemState,
    /// The log index of the last applied command. Rejected commands also consume an index.
    pub index: LogIndex,
}

impl ClusterFixture {
    /// Creates a cluster with one node per entry of `zones`, numbered from 1.
    pub fn with_zones(zones: &[&str]) -> ClusterFixture {
        let state = SystemState::bootstrap(
            &sample_cluster_settings(),
            NodeId(1),
            member_in_zone(zones[0]),
            VERSION,
        )
        .unwrap();
        let mut cluster = ClusterFixture { state, index: LogIndex(0) };
        for (zone, node) in zones.iter().zip(1..).skip(1) {
            let member = member_in_zone(zone);
            let node = NodeId(node);
            let auto_join = true;
            cluster.apply(SystemCommand::RegisterMember { node, member, auto_join }).unwrap();
        }
        cluster
    }

    /// Creates a cluster with one node per entry of `locations`, numbered from 1. Each entry is a
    /// region and a zone, such as `eu/a`.
    pub fn with_locations(locations: &[&str]) -> ClusterFixture {
        let mut members = locations.iter().map(|location| {
            let (region, zone) = location.split_once('/').unwrap();
            Member { region: region.to_owned(), ..member_in_zone(zone) }
        });
        let settings = sample_cluster_settings();
        let state = SystemState::bootstrap(&settings, NodeId(1), members.next().unwrap(), VERSION);
        let mut cluster = ClusterFixture { state: state.unwrap(), index: LogIndex(0) };
        for (node, member) in (2..).map(NodeId).zip(members) {
            cluster.apply(SystemCommand::RegisterMember { node, member, auto_join: true }).unwrap();
        }
        cluster
    }

    /// Creates a cluster with the given number of nodes and no zones.
    pub fn with_nodes(nodes: usize) -> ClusterFixture {
        ClusterFixture::with_zones(&vec![""; nodes])
    }

    /// Runs all partition moves to completion as if every node were up. Returns the number of
    /// `AdvanceMoves` commands that this took.
    pub fn complete_all_moves(&mut self) -> usize {
        let mut commands = 0;
        loop {
            self.complete_partition_copies();
            let Some(command) = next_advance_moves_command(&self.state, &self.up_to_date_reports())
            else {
                return commands;
            };
            self.apply(command).unwrap();
            commands += 1;
        }
    }

    /// Reports that every Raft group has converged on its current placement.
    pub fn converge_groups(&mut self) {
        let groups = self.state.groups().iter();
        let groups = groups.map(|(group, placement)| (*group, placement.generation)).collect();
        self.apply(SystemCommand::ReportConverged { groups }).unwrap();
    }

    /// Moves every Raft group to its target nodes.
    pub fn complete_group_moves(&mut self) {
        let moves = pending_group_moves(&self.state);
        self.apply(SystemCommand::PlaceGroups { moves }).unwrap();
        self.converge_groups();
    }

    /// Returns a report for each member, stating that the member is up and uses the current ring
    /// epoch.
    pub fn up_to_date_reports(&self) -> BTreeMap<NodeId, MemberReport> {
        let epoch = self.state.epoch();
        let report =
            MemberReport { epoch, floor_epoch: epoch, up: true, ..MemberReport::default() };
        self.state.members().keys().map(|node| (*node, report)).collect()
    }

    /// Applies commands that report every partition copy in progress as finished.
    fn complete_partition_copies(&mut self) {
        let mut synced: BTreeMap<NodeId, BTreeMap<PartitionId, Epoch>> = BTreeMap::new();
        for (partition, _, moving) in self.state.partition_map().active_moves() {
            if let MovePhase::Copying { waiting } = &moving.phase {
                for node in waiting {
                    synced.entry(*node).or_default().insert(partition, moving.since);
                }
            }
        }
        for (node, partitions) in synced {
            let incarnation = self.state.members()[&node].member.incarnation;
            self.apply(SystemCommand::ReportCopied { node, incarnation, partitions }).unwrap();
        }
    }

    /// Applies a command as the next entry, using the entry's index as the request ID.
    pub fn apply(&mut self, command: SystemCommand) -> Result<SystemReply, SystemRejection> {
        self.apply_with_request_id(self.index.0 + 1, command)
    }

    /// Applies a command as the next entry. Reuse a `request_id` to simulate a retry. The command
    /// is forced, so that a small cluster can have any keyspace.
    ///
    /// # Errors
    /// Returns the rejection if the command is rejected. The index still advances, but the state is
    /// unchanged.
    pub fn apply_with_request_id(
        &mut self,
        request_id: u64,
        command: SystemCommand,
    ) -> Result<SystemReply, SystemRejection> {
        self.index = self.index.next();
        let request = SystemRequest { request_id, command: command.forced_if(true) };
        let (state, reply) = self.state.apply(self.index, &request)?;
        self.state = state;
        Ok(reply)
    }

    /// Asserts that the command is rejected without changing the state, and returns the error
    /// message.
    pub fn expect_rejected(&mut self, command: SystemCommand) -> String {
        let previous = self.state.clone();
        let error = self.apply(command.clone()).expect_err(&format!("{command:?}"));
        assert_eq!(self.state, previous, "a rejected command must not change the state");
        error.to_string()
    }
}

/// Returns a command that creates a keyspace with last-write-wins merging and no rate limits.
pub fn create_keyspace_command(
    name: &str,
    mode: Mode,
    options: ReplicationOptions,
) -> SystemCommand {
    let name = name.to_owned();
    let limits = LimitOptions::default();
    let merge = MergeStrategy::Lww;
    SystemCommand::CreateKeyspace {
        name,
        mode,
        merge,
        shards: None,
        options: KeyspaceOptions { replication: options, limits, ..Default::default() },
    }
}

/// Returns a command that creates a strong keyspace with the given shard count and N.
pub fn create_sharded_keyspace_command(name: &str, shards: u32, factor: u32) -> SystemCommand {
    SystemCommand::CreateKeyspace {
        name: name.to_owned(),
        mode: Mode::Strong,
        merge: MergeStrategy::Lww,
        shards: Some(shards),
        options: KeyspaceOptions {
            replication: replication_options(Some(factor), None, None),
            ..Default::default()
        },
    }
}

/// Returns a command that changes N of the named keyspace.
pub fn set_replication_factor_command(name: &str, factor: u32) -> SystemCommand {
    let replication = replication_options(Some(factor), None, None);
    let limits = LimitOptions::default();
    SystemCommand::AlterKeyspace {
        name: name.to_owned(),
        options: KeyspaceOptions { replication, limits, ..Default::default() },
    }
}

/// Returns a command that changes the region settings of the named keyspace.
pub fn alter_regions_command(name: &str, regions: RegionOptions) -> SystemCommand {
    SystemCommand::AlterKeyspace {
        name: name.to_owned(),
        options: KeyspaceOptions { regions, ..Default::default() },
    }
}

/// Returns a command that creates a strong keyspace with the given N.
pub fn create_strong_keyspace_command(name: &str, factor: u32) -> SystemCommand {
    create_keyspace_command(name, Mode::Strong, replication_options(Some(factor), None, None))
}

/// Returns a command that drops the named keyspace and all of its keys.
pub fn drop_keyspace_command(name: &str) -> SystemCommand {
    SystemCommand::DropKeyspace { name: name.to_owned() }
}

/// Returns a command that permanently removes a node without waiting for its data to move and
/// without checking the ring epoch.
pub fn remove_node_command(node: u64) -> SystemCommand {
    SystemCommand::Remove { node: NodeId(node), expected_epoch: None, abandon_shards: false }
}

/// Returns a command that registers a node, with `change` applied to its default metadata.
pub fn register_node_command(
    node: u64,
    revision: u64,
    change: impl FnOnce(&mut Member),
) -> SystemCommand {
    let mut member = Member { revision, ..member_in_zone("") };
    change(&mut member);
    SystemCommand::RegisterMember { node: NodeId(node), member, auto_join: true }
}

/// Returns options with replication factor `n`, read quorum `r` and write quorum `w`. `None` leaves
/// a setting unspecified.
pub fn replication_options(n: Option<u32>, r: Option<u32>, w: Option<u32>) -> ReplicationOptions {
    ReplicationOptions { factor: n, read_quorum: r, write_quorum: w }
}

/// Converts plain numbers to a set of node IDs, dropping duplicates.
pub fn node_id_set(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    numbers.into_iter().map(NodeId).collect()
}
