//! The errors with which the system group rejects a command, and helpers to validate arguments.

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, GroupId, KeyspaceId, NodeId};

/// The reason why a committed system command was rejected. A rejected command does not change the
/// state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum SystemRejection {
    /// An argument is invalid.
    #[error("invalid {field} ({value}): {reason}")]
    #[serde(rename = "Unusable")]
    InvalidArgument {
        field: String,
        #[serde(rename = "sent")]
        value: String,
        #[serde(rename = "right")]
        reason: String,
    },
    #[error(
        "node {node} was removed from this cluster and cannot rejoin; empty its data directory \
         to join as a new node"
    )]
    NodeRemoved { node: NodeId },
    /// The node tried to register outdated metadata. The cluster already stores metadata for the
    /// node with a higher revision (version number), or different metadata with the same revision.
    #[error(
        "stale metadata for node {node}: revision {requested} must be higher than the current \
         revision {current}"
    )]
    #[serde(rename = "StaleDescription")]
    StaleMetadata {
        node: NodeId,
        #[serde(rename = "sent")]
        requested: u64,
        #[serde(rename = "held")]
        current: u64,
    },
    #[error("node {node} is not a member of this cluster")]
    UnknownMember { node: NodeId },
    /// The node's ring state does not allow the requested change.
    #[error("node {node} is {ring_state} and cannot {action}")]
    #[serde(rename = "WrongStanding")]
    InvalidRingState {
        node: NodeId,
        #[serde(rename = "standing")]
        ring_state: String,
        #[serde(rename = "asked")]
        action: String,
    },
    /// The change would leave no node to store the data.
    #[error("the change would leave the ring empty; at least one node must remain")]
    RingEmpty,
    /// The node still stores, or is about to receive, data that the cluster needs.
    #[error("node {node} cannot finish leaving the cluster yet: {reason}")]
    StillNeeded {
        node: NodeId,
        #[serde(rename = "holds")]
        reason: String,
    },
    #[error(
        "cannot {action} while partitions are moving; wait until `coterie cluster transfers` \
         shows none"
    )]
    #[serde(rename = "PartitionsMove")]
    PartitionsMoving {
        #[serde(rename = "asked")]
        action: String,
    },
    /// A cluster must have at least one member.
    #[error("node {node} is the last member and cannot be removed")]
    LastMember { node: NodeId },
    /// Removing the node would lose a partition of the strong keyspaces.
    #[error(
        "node {node} holds the only replica of group {group}; move the group to another node \
         first"
    )]
    SoleReplica { node: NodeId, group: GroupId },
    #[error("the ring has changed: expected epoch {}, found {}; review the ring and retry",
        .requested.0, .current.0)]
    StaleEpoch {
        #[serde(rename = "sent")]
        requested: Epoch,
        #[serde(rename = "held")]
        current: Epoch,
    },
    #[error("keyspace {name:?} already exists (id {id})", id = .keyspace.0)]
    #[serde(rename = "NameTaken")]
    KeyspaceExists { name: String, keyspace: KeyspaceId },
    #[error("keyspace {name:?} does not exist")]
    UnknownKeyspace { name: String },
    #[error("the default keyspace {name:?} cannot be dropped")]
    DefaultKeyspace { name: String },
    #[error("too many keyspaces: {count} exist and the limit is {max_keyspaces}; drop one first")]
    TooManyKeyspaces { count: usize, max_keyspaces: usize },
    /// A strong keyspace was given a replication factor (N) that differs from the existing one. All
    /// strong keyspaces share the same Raft groups, and therefore the same N.
    #[error(
        "cannot use n = {requested}: all strong keyspaces share the same Raft groups, whose \
         replication factor is fixed at {current}; omit n or use n = {current}"
    )]
    #[serde(rename = "FactorHeld")]
    FactorFixed {
        #[serde(rename = "sent")]
        requested: u32,
        #[serde(rename = "held")]
        current: u32,
    },
    #[error("{kind} {name:?} already exists")]
    #[serde(rename = "Taken")]
    AlreadyExists {
        #[serde(rename = "what")]
        kind: String,
        name: String,
    },
    #[error("{kind} {name:?} does not exist")]
    #[serde(rename = "Missing")]
    NotFound {
        #[serde(rename = "what")]
        kind: String,
        name: String,
    },
    /// The Raft group does not exist, because no strong keyspace has been created yet or there is
    /// no such partition.
    #[error("group {group} does not exist")]
    UnknownGroup { group: GroupId },
    /// The group's placement changed after the request was prepared.
    #[error(
        "the placement of group {group} has changed: expected generation {requested}, found {current}; \
         review the group and retry"
    )]
    StaleGeneration {
        group: GroupId,
        #[serde(rename = "sent")]
        requested: u64,
        #[serde(rename = "held")]
        current: u64,
    },
}

/// Returns [`SystemRejection::InvalidArgument`] for `field` unless `condition` holds.
pub(in crate::protocol) fn ensure(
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
pub(crate) const MAX_NAME_BYTES: usize = 64;

/// Validates a new name. The name must start with a lowercase letter, and may contain lowercase
/// letters, digits and the characters in `extra_chars`.
pub(in crate::protocol) fn check_name(
    name: &str,
    extra_chars: &str,
) -> Result<(), SystemRejection> {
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
