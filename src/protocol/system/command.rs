//! Commands to the system group, their text in its log, and the replies to them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::protocol::access::AccessCommand;
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::membership::Member;
use crate::protocol::reaping::Share;
use crate::protocol::system::backups::BackupCommand;
use crate::protocol::system::keyspace::{Mode, ReplicationAsked};
use crate::protocol::system::refusal::SystemRefusal;
use crate::protocol::system::settings::LimitsAsked;
use crate::types::{
    Epoch, GroupId, Incarnation, KeyspaceId, Merge, NodeId, PartitionId, ReplicaId, is_default,
};

/// The version of the commands' text that this program writes and reads.
pub(crate) const COMMAND_VERSION: u32 = 1;

/// A command and the number by which whoever asks finds the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SystemRequest {
    /// Drawn at random by the proposer. A keyspace that is created or dropped remembers it, so a
    /// request that is proposed twice is answered alike the second time.
    pub(crate) request_id: u64,
    pub(crate) command: SystemCommand,
}

/// A change of the cluster's facts. One that names an epoch or a generation was decided on that,
/// and is refused once there is another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "most fields say themselves what they are")]
pub enum SystemCommand {
    /// A node joins, or says what has changed about it. The higher revision wins. A new incarnation
    /// has lost what its replicas promised, so all of them get new numbers.
    Describe {
        node: NodeId,
        member: Member,
        /// Whether it takes a place on the ring as soon as it is a member; otherwise it waits until
        /// it is told to. Of no meaning for one that is a member already.
        #[serde(default = "by_itself")]
        joins: bool,
    },
    /// Members take places on the ring, or give them up. Partitions begin to move; a node that
    /// gives its place up stays a member until it is told to [retire](SystemCommand::Retire).
    Reshape {
        join: BTreeSet<NodeId>,
        leave: BTreeSet<NodeId>,
        /// Members that give their place up to another, which takes exactly that one.
        replace: BTreeMap<NodeId, NodeId>,
        expected_epoch: Option<Epoch>,
    },
    /// Partitions take the next step of their moves, as the leader of the system group finds them
    /// ready for it.
    Advance {
        /// Those that set out.
        prepare: BTreeSet<PartitionId>,
        /// Those that arrive: their new owners serve, and nobody reads from the old ones any more.
        settle: BTreeSet<PartitionId>,
        expected_epoch: Epoch,
    },
    /// A node has taken over all rows of partitions that move to it.
    Synced {
        node: NodeId,
        incarnation: Incarnation,
        /// The partitions, and the epochs in which their moves were prepared.
        partitions: BTreeMap<PartitionId, Epoch>,
    },
    /// A node shares everything up to some stamps with all owners that it compares itself with.
    Shared { node: NodeId, incarnation: Incarnation, partitions: BTreeMap<PartitionId, Share> },
    /// A member that has given up its place, and holds nothing any more that others need, goes for
    /// good.
    Retire { node: NodeId },
    /// A member goes for good. Each of its replicas is replaced by one on the next node of the
    /// partition's preference list, if there is one that holds none yet.
    Remove { node: NodeId, expected_epoch: Option<Epoch> },
    /// A new keyspace.
    CreateKeyspace {
        name: String,
        mode: Mode,
        /// How copies that differ become one; in a strong keyspace there are none.
        #[serde(default)]
        merge: Merge,
        /// N, R and W; what is absent is filled in from the default keyspace, or for a strong
        /// keyspace with the N that the groups were founded with.
        replication: Option<ReplicationAsked>,
        #[serde(default, skip_serializing_if = "is_default")]
        limits: LimitsAsked,
    },
    /// Other N, R and W for a quorum keyspace, those of a strong one being fixed; other limits for
    /// any. What is absent stays.
    AlterKeyspace {
        name: String,
        replication: ReplicationAsked,
        #[serde(default, skip_serializing_if = "is_default")]
        limits: LimitsAsked,
    },
    /// A keyspace goes, with all its keys; its name may be used again, its id never.
    DropKeyspace { name: String },
    /// Groups consist of what was ordered in these generations, for good, as their leaders find.
    Followed { groups: BTreeMap<GroupId, u64> },
    /// A group's replicas move.
    PlaceGroup {
        group: GroupId,
        expected_generation: u64,
        /// All nodes that are to have a replica: as many as the factor asks and members allow.
        nodes: BTreeSet<NodeId>,
    },
    /// Groups, given with their generations, have lost their majority for good, and go on with what
    /// a node has of them.
    RecoverGroups { node: NodeId, groups: BTreeMap<GroupId, u64> },
    /// The cluster uses a newer protocol version from now on: all members speak it. An older one
    /// than the active changes nothing.
    Activate { version: ProtocolVersion },
    /// Users, roles, tokens or the rules about them change.
    Access(AccessCommand),
    /// Schedules of backups change, or a keyspace is restored.
    Backup(BackupCommand),
}

/// The value of `joins` in descriptions that were written before nodes could wait.
fn by_itself() -> bool {
    true
}

/// The reply to a command, or why it has changed nothing.
pub(crate) type Applied = Result<SystemReply, SystemRefusal>;

/// The result of a command that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SystemReply {
    /// The node is a member.
    Described { system_replica: ReplicaId, epoch: Epoch },
    /// The partitions are on their way.
    Reshaped { epoch: Epoch },
    /// The node is no member any more.
    Removed { epoch: Epoch },
    /// The keyspace is there.
    Created { keyspace: KeyspaceId },
    /// The keyspace has the N, R and W that were asked for.
    Altered { keyspace: KeyspaceId },
    /// The keyspace is gone.
    Dropped { keyspace: KeyspaceId },
    /// The group is to be where it was asked to be.
    Placed {
        /// The index of the entry that ordered so.
        generation: u64,
    },
    /// The protocol version is active, or a newer one.
    Activated { version: ProtocolVersion },
    /// Users and rights are as they were to be.
    AccessChanged {
        /// How many changes of them there were by then.
        changes: u64,
    },
    /// Schedules or marks of restorations are as they were to be.
    BackupsChanged {},
}

/// The refusal of a command that this program cannot read. Peers are refused it; where it is in the
/// log already, every replica passes it over. So no node may propose a command of a later version
/// before all members run programs that know it.
fn unreadable(right: String) -> SystemRefusal {
    let field = "command".to_owned();
    let sent = "unreadable".to_owned();
    SystemRefusal::Unusable { field, sent, right }
}

fn malformed(error: serde_json::Error) -> SystemRefusal {
    unreadable(format!(
        "a system command cannot be read: {error}; if a newer program sent it, start that here, too"
    ))
}

/// A request as it stands in the log.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<C> {
    version: u32,
    request_id: u64,
    command: C,
}

/// As much of an envelope as all versions share.
#[derive(Deserialize)]
struct Versioned {
    version: u64,
}

impl SystemRequest {
    /// The request as JSON, for an entry of the system group's log.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let SystemRequest { request_id, command } = self;
        let envelope = Envelope { version: COMMAND_VERSION, request_id: *request_id, command };
        serde_json::to_vec(&envelope).expect("invariant: a command has only text for map keys")
    }

    /// Reads an entry of the system group's log.
    ///
    /// # Errors
    /// [`SystemRefusal::Unusable`] when this program did not write it.
    pub(crate) fn decode(bytes: &[u8]) -> Result<SystemRequest, SystemRefusal> {
        let Versioned { version: got } = serde_json::from_slice(bytes).map_err(malformed)?;
        if got != u64::from(COMMAND_VERSION) {
            return Err(unreadable(format!(
                "a system command has version {got}, this program knows version \
                 {COMMAND_VERSION}; start a newer program on this node"
            )));
        }
        let Envelope::<Value> { request_id, command, .. } =
            serde_json::from_slice(bytes).map_err(malformed)?;
        // All programs read it in two steps, by which the last of two fields of one name counts: no
        // replica may refuse what another one applies.
        let command = serde_json::from_value(command).map_err(malformed)?;
        Ok(SystemRequest { request_id, command })
    }
}

#[cfg(test)]
mod tests;
