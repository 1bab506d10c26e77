//! The columns of the command table that determine where a command is executed.
//!
//! The client's node dispatches commands by matching on these enums, never on command names.

use coterie_core::kv::error::KeyspaceFeature;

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
    Client, Cluster, Command, Config, Echo, Info, Ping, Publish, Pubsub, Role, RoutingMode,
    Script, Sentinel, Spublish, Time, Unwatch, Wait,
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
    /// The members that match the options of `SSCAN`.
    ScanMembers,
    /// Information about the named fields of a record.
    Hash(HashRead),
}

/// The information that a read-only command returns about a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashRead {
    /// The value of the field that the argument names.
    Value,
    /// The values of the fields that the arguments name.
    SelectedValues,
    /// Whether the field exists.
    Exists,
    /// The length of the field's value.
    ValueLength,
    /// The number of fields.
    Count,
    /// The names of all fields.
    Names,
    /// The values of all fields.
    Values,
    /// The names and values of all fields.
    Entries,
    /// The fields that match the options of `HSCAN`.
    Scan,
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
    /// Sets fields, and counts the new ones.
    SetFields,
    /// Sets fields, and replies `OK`.
    SetFieldsUncounted,
    /// Removes fields.
    RemoveFields,
    /// Adds to a field.
    IncrementField,
    /// Sets the key's expiry time.
    Expire(TimeUnit),
    /// Removes the key's expiry time.
    Persist,
}

impl QuorumOperation {
    /// Returns the feature of record keyspaces that the operation needs, or `None` if every quorum
    /// keyspace supports it.
    pub fn record_feature(self) -> Option<KeyspaceFeature> {
        match self {
            QuorumOperation::Read(KeyRead::Hash(_)) => Some(KeyspaceFeature::GetFields),
            QuorumOperation::Read(_) => None,
            QuorumOperation::Write(write) => match write {
                KeyWrite::Increment | KeyWrite::Decrement => Some(KeyspaceFeature::Increment),
                KeyWrite::AddMembers | KeyWrite::RemoveMembers => Some(KeyspaceFeature::UpdateSet),
                KeyWrite::SetFields
                | KeyWrite::SetFieldsUncounted
                | KeyWrite::RemoveFields
                | KeyWrite::IncrementField => Some(KeyspaceFeature::UpdateFields),
                KeyWrite::Set
                | KeyWrite::SetWithTtl(_)
                | KeyWrite::SetPair
                | KeyWrite::Delete
                | KeyWrite::Expire(_)
                | KeyWrite::Persist => None,
            },
        }
    }
}
