//! The commands of the system group (the Raft group for cluster metadata), their encoding in the
//! Raft log, and their replies.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::access::AccessCommand;
use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::membership::Member;
use crate::cluster::reaping::SyncMark;
use crate::cluster::system::backups::BackupCommand;
use crate::cluster::system::group_moves::GroupMove;
use crate::cluster::system::keyspace::{KeyspaceOptions, Mode};
use crate::cluster::system::lifecycle::LifecycleCommand;
use crate::cluster::system::rejection::SystemRejection;
use crate::types::{
    Epoch, GroupId, Incarnation, KeyspaceId, MergeStrategy, NodeId, PartitionId, ReplicaId,
};

/// The version of the command encoding that this binary reads and writes.
pub(crate) const COMMAND_VERSION: u32 = 1;

/// A command together with the ID that identifies the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemRequest {
    /// A random ID chosen by the proposer. A keyspace records the IDs of the requests that created
    /// and dropped it, so that a retry of such a request is recognized and gets the original reply.
    pub request_id: u64,
    /// The change to apply to the cluster metadata once the request is committed.
    pub command: SystemCommand,
}

/// A change to the cluster metadata.
///
/// Some commands are conditional: they carry an expected ring epoch or an expected placement
/// generation (the version of a Raft group's placement), and are rejected if the current value
/// differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the variants are documented, and most field names are clear")]
pub enum SystemCommand {
    /// Adds a node as a member. If the node is already a member, updates its metadata, provided
    /// that `member` has a higher revision than the stored metadata. If the node has a new
    /// incarnation, it has lost its Raft state, so all of its replicas get new IDs.
    RegisterMember {
        node: NodeId,
        member: Member,
        /// Whether the node joins the ring as soon as it is a member. Otherwise it waits for an
        /// operator. Ignored if the node is already a member.
        auto_join: bool,
    },
    /// Adds members to the ring or takes them off it, which starts partition moves. A node that
    /// leaves the ring remains a member until it is [retired](SystemCommand::Retire).
    ChangeRing {
        join: BTreeSet<NodeId>,
        leave: BTreeSet<NodeId>,
        /// Maps each member that is being replaced to its replacement. The replacement takes over
        /// exactly the same positions on the ring.
        replace: BTreeMap<NodeId, NodeId>,
        expected_epoch: Option<Epoch>,
    },
    /// Advances partition moves. The leader of the system group proposes this when partitions are
    /// ready for their next phase.
    AdvanceMoves {
        /// The partitions that start moving.
        prepare: BTreeSet<PartitionId>,
        /// The partitions whose moves complete. For each of them, the new owners already serve
        /// reads, and no coordinator can still be reading from the old owners.
        settle: BTreeSet<PartitionId>,
        expected_epoch: Epoch,
    },
    /// Records the regions in which no member is up, so that partition moves avoid them. The leader
    /// of the system group proposes this.
    SetUnreachableRegions { regions: BTreeSet<String> },
    /// Lets partition moves proceed without unreachable regions until they return, at the cost of
    /// the overlap of quorums. See [`outages`](crate::cluster::system::outages).
    BypassRegions { regions: BTreeSet<String> },
    /// Reports that a node has finished copying the rows of some incoming partitions.
    ReportCopied {
        node: NodeId,
        incarnation: Incarnation,
        /// The copied partitions, each with the ring epoch in which its move started.
        partitions: BTreeMap<PartitionId, Epoch>,
    },
    /// Reports, per partition, the timestamp up to which anti-entropy has brought a node in sync
    /// with the other owners.
    ReportSyncMarks {
        node: NodeId,
        incarnation: Incarnation,
        partitions: BTreeMap<PartitionId, SyncMark>,
    },
    /// Discards the sync reports of all nodes, including those of rounds in progress, because
    /// `node` may have lost rows.
    DiscardSyncReports { node: NodeId },
    /// Completes a graceful leave: permanently removes a member that has left the ring and no
    /// longer holds any needed data.
    Retire { node: NodeId },
    /// Permanently removes a member without waiting for its data to move. Each of its Raft replicas
    /// is reassigned to a node that has no replica of that group, if there is such a node.
    Remove {
        node: NodeId,
        expected_epoch: Option<Epoch>,
        /// Whether to remove the member even if it has the only replica of a shard. Such a shard
        /// is unavailable until a forced recovery restarts it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        abandon_shards: bool,
    },
    /// Creates a keyspace.
    CreateKeyspace {
        name: String,
        mode: Mode,
        /// How conflicting writes are merged. Strong keyspaces have no conflicts.
        merge: MergeStrategy,
        /// The number of shards of a strong keyspace. If absent, it depends on the cluster's size.
        shards: Option<u32>,
        options: KeyspaceOptions,
    },
    /// Changes N, the region settings, the rate limits, the default TTL or the change feed of a
    /// keyspace, or R and W of a quorum keyspace. Absent values are left unchanged.
    AlterKeyspace { name: String, options: KeyspaceOptions },
    /// Purges a keyspace and all of its keys. Its name may be reused, but its ID never is.
    DropKeyspace { name: String },
    /// Reports that Raft groups have completed their membership changes. `groups` maps each group
    /// to the generation (version) of the placement that its committed membership now matches. A
    /// placement lists the nodes that should host a group's replicas.
    ReportConverged { groups: BTreeMap<GroupId, u64> },
    /// Starts moving the replicas of groups. A move that has become invalid since it was proposed
    /// is ignored, so that it does not delay the others.
    PlaceGroups { moves: Vec<GroupMove> },
    /// Forces the recovery of Raft groups that have permanently lost their majority, using the data
    /// on `node`. `groups` maps each group to the expected generation (version) of its placement.
    RecoverGroups { node: NodeId, groups: BTreeMap<GroupId, u64> },
    /// Activates a protocol version that all members support. A version older than the active one
    /// is ignored.
    Activate { version: ProtocolVersion },
    /// Changes the access control state.
    Access(AccessCommand),
    /// Changes a backup schedule.
    Backup(BackupCommand),
    /// Fills, swaps, trashes or restricts a keyspace.
    Lifecycle(LifecycleCommand),
    /// Applies a command even if it leaves a keyspace with fewer nodes than replicas.
    Forced(Box<SystemCommand>),
}

impl SystemCommand {
    /// Returns this command, [forced](SystemCommand::Forced) if `force` is true.
    pub fn forced_if(self, force: bool) -> SystemCommand {
        if force { SystemCommand::Forced(Box::new(self)) } else { self }
    }

    /// Returns whether the command must be forced to cause a shortage of nodes. A registration is
    /// exempt, because it also records that a node has lost its data, and so must not be rejected.
    pub(super) fn needs_force_for_shortage(&self) -> bool {
        matches!(
            self,
            SystemCommand::ChangeRing { .. }
                | SystemCommand::Remove { .. }
                | SystemCommand::CreateKeyspace { .. }
                | SystemCommand::AlterKeyspace { .. }
                | SystemCommand::Backup(BackupCommand::Restore { .. })
                | SystemCommand::Lifecycle(LifecycleCommand::BeginFill { .. })
        )
    }
}

/// The reply to a command, or the reason it was rejected.
pub(crate) type ApplyResult = Result<SystemReply, SystemRejection>;

/// The result of a successfully applied command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SystemReply {
    /// The node is a member with the given metadata.
    MemberRegistered {
        /// The node's replica ID in the system group, the Raft group that stores cluster metadata.
        system_replica: ReplicaId,
        /// The ring epoch (version of the ring) after the command was applied.
        epoch: Epoch,
    },
    /// The applied command changed the ring or reported the progress of partition moves.
    RingChanged {
        /// The ring epoch (version of the ring) after the command was applied. Not every command
        /// starts a new epoch.
        epoch: Epoch,
    },
    /// The node is no longer a member.
    Removed {
        /// The ring epoch (version of the ring) after the removal, or the current epoch if the node
        /// had already been removed.
        epoch: Epoch,
    },
    /// The keyspace was created.
    Created {
        /// The ID assigned to the new keyspace. Keyspace IDs are never reused.
        keyspace: KeyspaceId,
    },
    /// The keyspace has the requested settings.
    Altered {
        /// The ID of the keyspace that the command named. Altering a keyspace preserves its ID.
        keyspace: KeyspaceId,
    },
    /// The keyspace was dropped.
    Dropped {
        /// The ID that the keyspace had. A later keyspace with the same name gets a different ID.
        keyspace: KeyspaceId,
    },
    /// The requested placements of Raft groups were recorded. Their replicas move asynchronously.
    Placed {
        /// The placement's generation (version): the log index of the entry that set the placement.
        generation: u64,
    },
    /// The requested protocol version, or a newer one, is active.
    Activated {
        /// The version that is now active: the newer of the requested and the previously active
        /// one.
        version: ProtocolVersion,
    },
    /// The access control change was applied.
    AccessChanged {
        /// The revision (change counter) of the access control state after the change.
        revision: u64,
    },
    /// The backup command was applied.
    BackupsChanged {},
}

/// Returns the error for a command that this binary cannot decode.
///
/// A peer that asks this node to propose such a command receives this error. If the command is
/// already in the Raft log, this node skips it but newer nodes apply it, so their states diverge. A
/// node must therefore not propose a command from a later protocol version until all members
/// support that version.
fn undecodable_command_error(reason: String) -> SystemRejection {
    let field = "command".to_owned();
    let value = "undecodable".to_owned();
    SystemRejection::InvalidArgument { field, value, reason }
}

/// Returns the rejection for a command whose JSON is malformed.
fn malformed_command_error(error: serde_json::Error) -> SystemRejection {
    undecodable_command_error(format!(
        "cannot decode system command: {error}; if a newer version of Coterie sent it, upgrade \
         this node"
    ))
}

/// The encoding of a request in the Raft log.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CommandEnvelope<C> {
    version: u32,
    request_id: u64,
    command: C,
}

/// The version field of an encoded command. It is decoded first, because the other fields may
/// differ between versions.
#[derive(Deserialize)]
struct VersionHeader {
    version: u64,
}

impl SystemRequest {
    /// Encodes the request as JSON, for an entry in the system group's Raft log.
    pub fn encode(&self) -> Vec<u8> {
        let SystemRequest { request_id, command } = self;
        let envelope =
            CommandEnvelope { version: COMMAND_VERSION, request_id: *request_id, command };
        serde_json::to_vec(&envelope)
            .expect("invariant: all map keys in a command serialize as strings")
    }

    /// Decodes an entry of the system group's Raft log.
    ///
    /// # Errors
    /// Returns [`SystemRejection::InvalidArgument`] if the entry is malformed or has an unsupported
    /// version.
    pub fn decode(bytes: &[u8]) -> Result<SystemRequest, SystemRejection> {
        let VersionHeader { version: got } =
            serde_json::from_slice(bytes).map_err(malformed_command_error)?;
        if got != u64::from(COMMAND_VERSION) {
            return Err(undecodable_command_error(format!(
                "system command has version {got}, but this binary supports version \
                 {COMMAND_VERSION}; upgrade this node"
            )));
        }
        let CommandEnvelope { request_id, command, .. } =
            serde_json::from_slice(bytes).map_err(malformed_command_error)?;
        Ok(SystemRequest { request_id, command })
    }
}

#[cfg(test)]
mod tests;
