//! The columns of the command table that determine where a command is executed.
//!
//! The client's node dispatches commands by matching on these enums, never on command names.

use coterie_core::types::MergeStrategy;

use crate::time_unit::TimeUnit;

/// How a command is executed outside of a transaction or script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// It is sent to the shard or the replicas of its keys.
    Keys,
    /// Like `Keys`, after the script cache has supplied the source.
    Script,
    /// It applies to all keys of a database.
    Database(DatabaseCommand),
    /// It does not access keys. A transaction queues it, and executes it after the commit.
    Server(ServerCommand),
    /// It changes the state of the connection.
    Session(SessionCommand),
}

/// A command that applies to all keys of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are the names of Redis commands")]
#[rustfmt::skip]
pub enum DatabaseCommand {
    Dbsize, Flushall, Flushdb, Keys, Randomkey, Scan,
}

/// A command that does not access keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are the names of Redis commands")]
#[rustfmt::skip]
pub enum ServerCommand {
    Client, Cluster, Command, Config, Echo, Info, Ping, Publish, Pubsub, RoutingMode, Script,
    Spublish, Time, Unwatch, Wait,
}

/// A command that changes the state of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are the names of Redis commands")]
#[rustfmt::skip]
pub enum SessionCommand {
    Auth, Discard, Exec, Hello, Multi, Quit, Reset, Select, Subscription, Watch,
}

/// The per-key operation of a command whose keys are in several shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrossShardOperation {
    /// Returns the value if it is a string.
    Get,
    /// Counts the key if it exists.
    Exists,
    /// Deletes the key, and counts it if it existed.
    Delete,
    /// Writes the argument that follows the key.
    Set,
    /// Like `Set`, unless any of the keys exists.
    SetIfAllAbsent,
}

/// The per-key operation of a command in a quorum keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumOperation {
    /// Derives the reply from one read.
    Read(KeyRead),
    /// Changes the key with one write.
    Write(KeyWrite),
}

/// The information that a read-only command returns about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRead {
    /// Whether the key exists.
    Exists,
    /// The name of the value's type.
    Type,
    /// The key's expiry time.
    Expiry(TimeUnit),
    /// The string.
    String,
    /// The string, or null if the value has another type, as one element of an array.
    StringElement,
    /// The length of the string.
    Length,
    /// A part of the string.
    Substring,
    /// The members of the set.
    Members,
    /// The number of members.
    MemberCount,
    /// Whether the set contains the argument.
    IsMember,
    /// Whether the set contains each of the arguments.
    AreMembers,
}

/// How a command changes a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyWrite {
    /// Writes a string, with the options of `SET`.
    Set,
    /// Writes a string with a TTL.
    SetWithTtl(TimeUnit),
    /// Writes the argument that follows the key.
    SetPair,
    /// Deletes the key.
    Delete,
    /// Adds to a counter.
    Increment,
    /// Subtracts from a counter.
    Decrement,
    /// Adds members to a set.
    AddMembers,
    /// Removes members from a set.
    RemoveMembers,
}

impl QuorumOperation {
    /// Returns the merge strategy that the keyspace must have, if only one supports the operation.
    pub fn required_merge(self) -> Option<MergeStrategy> {
        use KeyWrite::{AddMembers, Decrement, Increment, RemoveMembers};
        match self {
            QuorumOperation::Write(Increment | Decrement) => Some(MergeStrategy::Counter),
            QuorumOperation::Write(AddMembers | RemoveMembers) => Some(MergeStrategy::Set),
            _ => None,
        }
    }
}
