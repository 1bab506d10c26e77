//! The errors with which the system group rejects a command, and helpers to validate arguments.

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, GroupId, KeyspaceId, NodeId};

/// The reason why a committed system command was rejected. A rejected command does not change the
/// state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum SystemRejection {
    /// An argument is invalid.
    #[error("invalid {field} ({value}): {reason}")]
    InvalidArgument {
        /// The name of the invalid argument.
        field: String,
        /// The rejected value as text, or `empty` if it was an empty string.
        value: String,
        /// The requirement that the value does not meet.
        reason: String,
    },
    /// The node was removed from the cluster, and its ID cannot be used again.
    #[error(
        "node {node} was removed from this cluster and cannot rejoin; empty its data directory \
         to join as a new node"
    )]
    NodeRemoved {
        /// The ID of the removed node.
        node: NodeId,
    },
    /// The node tried to register outdated metadata. The cluster already stores metadata for the
    /// node with a higher revision (version number), or different metadata with the same revision.
    #[error(
        "stale metadata for node {node}: revision {requested} must be higher than the current \
         revision {current}"
    )]
    StaleMetadata {
        /// The node that the metadata describes.
        node: NodeId,
        /// The revision of the rejected metadata.
        requested: u64,
        /// The revision that the cluster stores for the node.
        current: u64,
    },
    /// The command refers to a node that is not a member of the cluster.
    #[error("node {node} is not a member of this cluster")]
    UnknownMember {
        /// The node ID that matches no member.
        node: NodeId,
    },
    /// The node's ring state does not allow the requested change.
    #[error("node {node} is {ring_state} and cannot {action}")]
    InvalidRingState {
        /// The ID of the node that the command applies to.
        node: NodeId,
        /// The name of the node's current ring state, or `replaced` if another node has taken over
        /// its ring positions.
        ring_state: String,
        /// The rejected change, as a verb phrase that follows "cannot" in the error message.
        action: String,
    },
    /// The change would leave no node to store the data.
    #[error("the change would leave the ring empty; at least one node must remain")]
    RingEmpty,
    /// The change would leave a keyspace with replicas per region without any node in its regions.
    #[error(
        "the change would leave no node in the regions of keyspace {keyspace:?} (replicas \
         {replicas}); if its nodes are running, first add a node in one of these regions or change \
         the keyspace's replicas; if they are permanently lost, its data cannot be moved, so drop \
         the keyspace with --purge and restore it from a backup afterwards"
    )]
    NoNodeInRegions {
        /// The name of the keyspace.
        keyspace: String,
        /// The keyspace's replicas per region, such as `eu=3`.
        replicas: String,
    },
    /// The change was not forced, and would leave a keyspace with fewer nodes than replicas.
    #[error(
        "too few nodes: {shortage}{more}; add nodes first, choose fewer replicas, or use --force to \
         accept the missing copies",
        more = if *.others > 0 { format!(" (and {} more)", .others) } else { String::new() }
    )]
    TooFewNodes {
        /// A description of the first shortage that the change would cause.
        shortage: String,
        /// The number of further shortages.
        others: usize,
    },
    /// The node still stores, or is about to receive, data that the cluster needs.
    #[error("node {node} cannot finish leaving the cluster yet: {reason}")]
    StillNeeded {
        /// The node that is leaving the cluster.
        node: NodeId,
        /// A human-readable explanation of why the node cannot finish leaving yet.
        reason: String,
    },
    /// The change is not allowed while partitions are being transferred between nodes.
    #[error(
        "cannot {action} while partitions are moving; wait until `coterie cluster transfers` \
         shows none"
    )]
    PartitionsMoving {
        /// The rejected change, as a verb phrase such as "change the replication factor".
        action: String,
    },
    /// A cluster must have at least one member.
    #[error("node {node} is the last member and cannot be removed")]
    LastMember {
        /// The only remaining member, which the command tried to remove.
        node: NodeId,
    },
    /// Removing the node would lose a shard of a strong keyspace.
    #[error(
        "node {node} holds the only replica of shard {shard}; let the node leave gracefully, or, \
         if it is down and permanently lost, remove it with --force and run `coterie raft \
         recover`, which restarts the shard empty"
    )]
    SoleReplica {
        /// The node that the command tried to remove.
        node: NodeId,
        /// The name of the shard whose only replica is on that node.
        shard: String,
    },
    /// A shard is moving to the node, and all other nodes may still have its previous replicas.
    #[error(
        "shard {shard} is moving to node {node}, and no other node can take it over; add a node \
         to the cluster first, in a region that the keyspace uses"
    )]
    NoNodeForShard {
        /// The node that the command tried to remove.
        node: NodeId,
        /// The name of the shard that would have no replica.
        shard: String,
    },
    /// The ring changed after the request was prepared, so its epoch (version number) no longer
    /// matches.
    #[error("the ring has changed: expected epoch {}, found {}; review the ring and retry",
        .requested.0, .current.0)]
    StaleEpoch {
        /// The ring epoch that the request expected.
        requested: Epoch,
        /// The ring epoch when the command was applied.
        current: Epoch,
    },
    /// The name requested for a new keyspace is already in use.
    #[error("keyspace {name:?} already exists (id {id})", id = .keyspace.0)]
    KeyspaceExists {
        /// The requested keyspace name.
        name: String,
        /// The ID of the existing keyspace with that name.
        keyspace: KeyspaceId,
    },
    /// The command refers to a keyspace that does not exist.
    #[error("keyspace {name:?} does not exist")]
    UnknownKeyspace {
        /// The name that matches no keyspace.
        name: String,
    },
    /// The command tried to drop the default keyspace, which must always exist.
    #[error("the default keyspace {name:?} cannot be dropped")]
    DefaultKeyspace {
        /// The name of the default keyspace.
        name: String,
    },
    /// Creating another keyspace would exceed the cluster's limit.
    #[error("too many keyspaces: {count} exist and the limit is {max_keyspaces}; drop one first")]
    TooManyKeyspaces {
        /// The number of existing keyspaces, not counting the rejected one.
        count: usize,
        /// The maximum number of keyspaces in a cluster.
        max_keyspaces: usize,
    },
    /// Creating a strong keyspace would exceed the cluster's limit on shards.
    #[error(
        "too many shards: {count} exist, {requested} more were requested, and the limit is \
         {max_shards}; use fewer shards, or drop a strong keyspace with --purge, also from the trash"
    )]
    TooManyShards {
        /// The number of shards of all existing strong keyspaces.
        count: usize,
        /// The shard count of the rejected keyspace.
        requested: u32,
        /// The maximum number of shards in a cluster.
        max_shards: usize,
    },
    /// The command tried to create an object under a name that is already in use.
    #[error("{kind} {name:?} already exists")]
    AlreadyExists {
        /// The type of the object, as it appears in the error message.
        kind: String,
        /// The name that is already in use.
        name: String,
    },
    /// The command refers to an object, such as a backup schedule, that does not exist.
    #[error("{kind} {name:?} does not exist")]
    NotFound {
        /// The type of the object, as it appears in the error message.
        kind: String,
        /// The name that matches no object of that type.
        name: String,
    },
    /// The Raft group does not exist, because its keyspace was dropped or has no such shard.
    #[error("group {group} does not exist")]
    UnknownGroup {
        /// The group ID that the command specified.
        group: GroupId,
    },
    /// The group's placement changed after the request was prepared.
    #[error(
        "the placement of shard {shard} has changed: expected generation {requested}, found \
         {current}; review the shard and retry"
    )]
    StaleGeneration {
        /// The name of the shard whose placement (the nodes that hold its replicas) has changed.
        shard: String,
        /// The placement generation (version number) that the request expected.
        requested: u64,
        /// The group's placement generation when the command was applied.
        current: u64,
    },
}

/// Returns [`SystemRejection::InvalidArgument`] for `field` unless `condition` holds.
pub(crate) fn ensure(
    condition: bool,
    field: &str,
    value: impl ToString,
    reason: impl ToString,
) -> Result<(), SystemRejection> {
    if condition {
        return Ok(());
    }
    let field = field.to_owned();
    let value = value.to_string();
    let reason = reason.to_string();
    let value = if value.is_empty() { String::from("empty") } else { value };
    Err(SystemRejection::InvalidArgument { field, value, reason })
}

/// The maximum length of a keyspace, user or role name, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// Validates a new name. The name must start with a lowercase letter, and may contain lowercase
/// letters, digits and the characters in `extra_chars`.
pub fn check_name(name: &str, extra_chars: &str) -> Result<(), SystemRejection> {
    let reason = format!(
        "must be 1 to {MAX_NAME_BYTES} characters from a-z, 0-9 and {extra_chars:?}, and start with a \
         letter"
    );
    let is_valid_char =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || extra_chars.contains(c);
    let starts_with_letter = name.starts_with(|c: char| c.is_ascii_lowercase());
    let allowed =
        starts_with_letter && name.len() <= MAX_NAME_BYTES && name.chars().all(is_valid_char);
    ensure(allowed, "name", name, reason)
}
