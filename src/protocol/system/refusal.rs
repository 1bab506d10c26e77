//! Why the system group did not do what it was asked.

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, GroupId, KeyspaceId, NodeId};

/// A command that was committed and changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum SystemRefusal {
    /// A value breaks a rule of its own.
    #[error("{field} is {sent}: {right}")]
    Unusable { field: String, sent: String, right: String },
    #[error(
        "node {node} was removed from this cluster and cannot return; empty its data directory to \
         join as a new node"
    )]
    NodeRemoved { node: NodeId },
    /// A newer description of the node is known, or another one with the same revision.
    #[error(
        "revision is {sent}: node {node} has described itself with revision {held}; a new \
         description must have a higher one"
    )]
    StaleDescription { node: NodeId, sent: u64, held: u64 },
    #[error("node {node} is not a member of this cluster")]
    UnknownMember { node: NodeId },
    /// The node has no place on the ring to give up, or has one already.
    #[error("node {node} is {standing}: it cannot {asked}")]
    WrongStanding { node: NodeId, standing: String, asked: String },
    /// Somebody must hold the data.
    #[error("no node would be left on the ring; a cluster keeps at least one")]
    RingEmpty,
    /// The node still has, or is still to have, what others need.
    #[error("node {node} cannot go yet: {holds}")]
    StillNeeded { node: NodeId, holds: String },
    #[error(
        "partitions are moving; {asked} when they have arrived (see `coterie cluster transfers`)"
    )]
    PartitionsMove { asked: String },
    /// A cluster has at least one member.
    #[error("node {node} is the last member and cannot be removed")]
    LastMember { node: NodeId },
    /// With the node, strong keyspaces would lose a partition.
    #[error(
        "node {node} holds the only replica of group {group}; place the group on another node first"
    )]
    SoleReplica { node: NodeId, group: GroupId },
    #[error("expected_epoch is {sent}: the ring has epoch {held}; look at it and ask again",
        sent = .sent.0, held = .held.0)]
    StaleEpoch { sent: Epoch, held: Epoch },
    #[error("name is {name:?}: a keyspace of that name exists (id {id})", id = .keyspace.0)]
    NameTaken { name: String, keyspace: KeyspaceId },
    #[error("name is {name:?}: there is no keyspace of that name")]
    UnknownKeyspace { name: String },
    #[error("name is {name:?}: the default keyspace cannot be dropped")]
    DefaultKeyspace { name: String },
    #[error("there are {count} keyspaces, and {keyspaces_max} are the most; drop one first")]
    TooManyKeyspaces { count: usize, keyspaces_max: usize },
    /// All strong keyspaces, also those to come, are served by the same groups.
    #[error(
        "n is {sent}: all strong keyspaces share one set of groups, which was founded with n = \
         {held} and is kept for good; leave n out or give {held}"
    )]
    FactorHeld { sent: u32, held: u32 },
    #[error("{what} {name:?} exists already")]
    Taken { what: String, name: String },
    #[error("there is no {what} {name:?}")]
    Missing { what: String, name: String },
    /// There never was a strong keyspace, or there is no such partition.
    #[error("group {group} does not exist")]
    UnknownGroup { group: GroupId },
    /// The group was placed anew since the request was thought of.
    #[error(
        "expected_generation is {sent}: group {group} was last placed by entry {held}; look at it \
         and ask again"
    )]
    StaleGeneration { group: GroupId, sent: u64, held: u64 },
}

/// One rule: when it does not hold, the field is at fault.
pub(in crate::protocol) fn rule(
    holds: bool,
    field: &str,
    sent: impl ToString,
    right: impl ToString,
) -> Result<(), SystemRefusal> {
    if holds {
        return Ok(());
    }
    let field = field.to_owned();
    let sent = sent.to_string();
    let right = right.to_string();
    let sent = if sent.is_empty() { String::from("empty") } else { sent };
    Err(SystemRefusal::Unusable { field, sent, right })
}

/// Bytes of the name of a keyspace, a user or a role.
pub(crate) const NAME_BYTES_MAX: usize = 64;

/// Checks a new name, which may have these signs besides letters and digits.
pub(in crate::protocol) fn check_name(name: &str, signs: &str) -> Result<(), SystemRefusal> {
    let right = format!(
        "it must have 1 to {NAME_BYTES_MAX} characters of a-z, 0-9 and {signs:?}, and begin with a \
         letter"
    );
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || signs.contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_lowercase());
    let allowed = begins && name.len() <= NAME_BYTES_MAX && name.chars().all(plain);
    rule(allowed, "name", name, right)
}
