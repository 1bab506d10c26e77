//! Messages to the replicas of a partition: reads, writes, scans and listings.
//!
//! Requests share these fields:
//!
//! * `request`: an ID that is echoed in the reply.
//! * `epoch`: the version of the ring that the sender used to choose the receiver.
//! * `time_left`: the sender's remaining timeout, measured from receipt. The receiver may drop the
//!   request after that.
//! * `floor` and `unverified`: keep the rows of a rolled-back disk from spreading. See
//!   [`crate::cluster::reaping`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::reaping::UnverifiedSender;
use crate::listing::{ListMode, ListRange, Page, ReplicaPage};
use crate::load::admission::TrafficClass;
use crate::types::{
    Epoch, Key, KeyspaceId, NodeId, PartitionId, RowData, RowVersion, Timestamp, Version,
    WriteRows, cost_bytes,
};
use crate::version::dvv::Context;
use crate::version::fields::FieldResult;
use crate::version::update::{RowUpdate, TypeMismatch};

/// Identifies a request. It is unique only within one run of the sending process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request to store one row, or all rows of a batch, durably.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The rows to store. Each may be a [delta](crate::version::delta::replication).
    pub rows: WriteRows,
    /// The version of the ring that the sender used to choose the receiver.
    pub epoch: Epoch,
    /// If the receiver is a fallback node, the unavailable primary for which it must store the row
    /// as a hint.
    pub hint_for: Option<NodeId>,
    /// The version of the key that the client last read, if the client sent one. The receiver
    /// reports a conflict if it finds a different version.
    pub seen: Option<Version>,
    /// The priority of the write. An overloaded receiver rejects lower priorities first.
    pub class: TrafficClass,
    /// The time left until the sender's request times out, counted from when the receiver gets this
    /// message.
    pub time_left: Duration,
    /// Set if the sender's data directory may have been rolled back.
    pub unverified: Option<UnverifiedSender>,
}

/// A write that the receiver must apply, and also forward to other replicas in its region. See
/// [`crate::quorum::fan_out`].
#[derive(Clone, Debug, PartialEq)]
pub struct FanOutWrite {
    /// The write. Every replica responds to it directly, with a [`WriteReply`].
    pub write: Write,
    /// The replicas to which the receiver must send a [`ForwardedWrite`].
    pub targets: Vec<NodeId>,
}

/// A write that the sender forwards on behalf of a coordinator in another region.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwardedWrite {
    /// The node that sent the [`FanOutWrite`], and that must receive the [`WriteReply`].
    pub coordinator: NodeId,
    /// The write, with the coordinator's request ID.
    pub write: Write,
}

/// A report that a [`FanOutWrite`] was definitely not forwarded to some of its targets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FanOutFailure {
    /// The ID of the write.
    pub request: RequestId,
    /// The targets to which the write was not sent.
    pub targets: Vec<NodeId>,
}

/// The reply to a request from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReply<T, R = ReplicaRejection> {
    /// The ID of the request.
    pub request: RequestId,
    /// The result, or the reason why the request was rejected.
    pub outcome: Result<T, R>,
}

/// The reply to a [`Write`]. `Ok` means that the row will survive a power loss on the replica.
pub type WriteReply = PeerReply<WriteAck>;

/// A replica's acknowledgment of a durable write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteAck {
    /// An existing version of the key that the writer had not seen (see [`crate::version::lww`]).
    pub conflict: Option<Version>,
    /// Whether the write is the newest version on the replica.
    pub rank: VersionRank,
}

/// How a write compares with other versions of its key on one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VersionRank {
    /// The replica had no newer version when it stored the write.
    #[default]
    Newest,
    /// The write is superseded by this newer version.
    SupersededBy(Version),
    /// The replica does not know whether the write is the newest version. Either the replica is
    /// still copying lost data from other replicas, or its copy of the row is corrupt.
    Unknown,
}

/// A request that one of a key's owners apply a CRDT update and assign the update a dot (a unique
/// write ID).
///
/// The sender is responsible for replicating the resulting row to the other owners.
#[derive(Clone, Debug, PartialEq)]
pub struct CrdtUpdate {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The keyspace of the key. Its merge strategy determines which changes are valid.
    pub keyspace: KeyspaceId,
    /// The keys, each with the update to apply to the receiver's current row. The receiver applies
    /// all or none. The keys must be valid for [`WriteRows`].
    pub updates: Vec<(Key, RowUpdate)>,
    /// The version of the ring that the sender used to choose the receiver.
    pub epoch: Epoch,
    /// The time left until the sender's request times out, counted from when the receiver gets this
    /// message.
    pub time_left: Duration,
    /// The reap floor that the receiver's fence must have reached, as far as the sender knows.
    pub floor: Timestamp,
    /// Set if the sender's data directory may have been rolled back.
    pub unverified: Option<UnverifiedSender>,
}

/// The reply to a [`CrdtUpdate`], with one result for each key.
pub type CrdtUpdateReply = PeerReply<Vec<UpdatedRow>>;

/// The result of a [`CrdtUpdate`] that an owner has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdatedRow {
    /// What the other owners must store: the updated row, which is durable on the owner, or its
    /// [delta](crate::version::delta::replication).
    pub record: RowData,
    /// The causal context of the updated row.
    pub context: Context,
    /// Whether the updated row has no content.
    pub is_empty: bool,
    /// Whether the key existed on the owner before the update.
    pub existed: bool,
    /// The result of each operation on a field.
    pub results: Vec<FieldResult>,
}

/// The parts of a record that a read returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// The version and the value.
    Value,
    /// Only the version.
    Version,
    /// The version and the clock of a row in a siblings or record keyspace.
    Clock,
    /// Like `Value`, but an excerpt with these fields if the record is large. Requires
    /// [`ReadMode::FIELDS_VERSION`].
    Fields(SelectedFields),
}

impl ReadMode {
    /// The protocol version from which every node accepts [`ReadMode::Fields`].
    pub const FIELDS_VERSION: ProtocolVersion = ProtocolVersion(2);
}

/// The names of some fields of a record.
pub type SelectedFields = Arc<BTreeSet<Bytes>>;

/// A request to read one key from a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct Read {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key to read. Its hash determines the partition.
    pub key: Key,
    /// Whether to return the whole record or only its version.
    pub mode: ReadMode,
    /// The version of the ring that the sender used to choose the receiver.
    pub epoch: Epoch,
    /// The time left until the sender's request times out, counted from when the receiver gets this
    /// message.
    pub time_left: Duration,
    /// The reap floor that the receiver's fence must have reached, as far as the sender knows.
    pub floor: Timestamp,
}

/// The reply to a `Read`.
pub type ReadReply = PeerReply<ReplicaReadResult>;

/// A client's request to read the keys of a [chunk](crate::kv::chunk) from a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadKeys {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The keyspace of the keys.
    pub keyspace: KeyspaceId,
    /// Each key, with the [floor](Read::floor) of its partition.
    pub keys: Vec<(Key, Timestamp)>,
    /// Whether to return whole records, or only their versions.
    pub has_values: bool,
    /// The version of the ring that the sender used to choose the receiver.
    pub epoch: Epoch,
}

/// The reply to a [`ReadKeys`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadKeysReply {
    /// The ID of the request.
    pub request: RequestId,
    /// The results of the first keys, as far as they fit. `None` stands for any rejection.
    pub results: Vec<Option<ReplicaReadResult>>,
}

/// The result of reading a key from one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReadResult {
    /// The record, or `None` if the replica has none for the key.
    pub record: Option<DataOrVersion>,
    /// Whether the replica holds all of its data. It is false while the replica is still copying
    /// lost data from other replicas. In that case the result must not count toward a quorum.
    pub complete: bool,
}

/// A replica's record, or only its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataOrVersion {
    /// The complete record.
    Data(RowData),
    /// Only the version.
    Version(RowVersion),
    /// The version and the clock of a row in a siblings or record keyspace.
    Clock(RowVersion, Box<Context>),
    /// An [excerpt](crate::version::dvv::excerpt_of) of a row in a record keyspace.
    Excerpt(RowData),
}

impl DataOrVersion {
    /// Returns the record's version, including any change of its TTL.
    pub fn version(&self) -> RowVersion {
        match self {
            DataOrVersion::Data(record) | DataOrVersion::Excerpt(record) => record.row_version(),
            DataOrVersion::Version(version) | DataOrVersion::Clock(version, _) => *version,
        }
    }
}

/// A request for a page of rows from one partition of a keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct Scan {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The keyspace whose rows are scanned.
    pub keyspace: KeyspaceId,
    /// The partition to scan. A page never spans partitions.
    pub partition: PartitionId,
    /// The page starts after this key, or at the beginning of the partition if this is `None`.
    pub after: Option<Key>,
    /// The ring epoch (version of the ring) that the receiver must have reached before it serves
    /// the scan. Once it has, the receiver rejects writes that were routed with an older ring, so
    /// no such write can be stored after the scan and be missed by it.
    pub epoch: Epoch,
    /// A digest of the rows that the sender already has in this page's key range. If the receiver's
    /// rows have the same digest, it reports a match instead of returning them.
    pub compare: Option<RangeDigest>,
    /// The page ends once its rows reach this size.
    pub max_page_bytes: u32,
    /// The reap floor that the receiver's fence must have reached, as far as the sender knows.
    pub floor: Timestamp,
}

/// The reply to a [`Scan`].
#[derive(Clone, Debug, PartialEq)]
pub struct ScanReply {
    /// The ID of the request that this message replies to.
    pub request: RequestId,
    /// The page of rows, or the reason why the scan was rejected.
    pub outcome: Result<ScanPage, ReplicaRejection>,
    /// Whether the replica holds all of its data. It is false while the replica is still copying
    /// lost data from other replicas, in which case the page may be missing rows.
    pub complete: bool,
}

/// A page of rows from one partition, in key order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScanPage {
    /// The rows, including tombstones.
    pub rows: Vec<(Key, RowData)>,
    /// Whether this is the last page.
    pub done: bool,
    /// Whether the replica's rows match the digest in the scan request. If so, `rows` is empty.
    pub same: bool,
    /// Keys in the page's range whose rows are corrupt on this replica. Those rows are neither
    /// returned nor compared, and must come from a healthy replica.
    pub corrupt_keys: Vec<Key>,
}

impl ScanPage {
    /// Returns the size of the rows, as counted toward byte limits.
    pub fn cost_bytes(&self) -> u64 {
        self.rows.iter().map(|(key, record)| cost_bytes(key, record) as u64).sum()
    }

    /// Returns the first key in `corrupt_keys` for which the page has no row.
    ///
    /// A key can be in both `corrupt_keys` and `rows` if it was written again after the corrupt row
    /// was stored. Such a key is not missing: versions only increase, so the intact row supersedes
    /// the corrupt one.
    pub fn first_corrupt_key_without_row(&self) -> Option<&Key> {
        let is_listed = |key: &&Key| self.rows.iter().any(|(listed, _)| listed == *key);
        self.corrupt_keys.iter().find(|key| !is_listed(key))
    }
}

/// A digest of the rows that the sender of a [`Scan`] already has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeDigest {
    /// The last key that the digest covers, or `None` if it extends to the end of the partition.
    pub up_to: Option<Key>,
    /// The digest, as computed by [`crate::types::digest`].
    pub digest: u64,
}

/// The reason why a replica rejected a request.
///
/// The request had no effect unless [`ReplicaRejection::is_in_doubt`] is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaRejection {
    /// A queue, memory or other resource limit was reached. It is safe to retry after a backoff.
    #[error("the replica is overloaded")]
    Overloaded,
    /// Free disk space is below the reserve.
    #[error("the replica's disk is full")]
    DiskFull,
    /// An earlier WAL write or sync failed, so the replica can no longer guarantee durability.
    #[error("the replica no longer accepts writes after a WAL failure")]
    LogFailed,
    /// The WAL write or sync of this row failed. The row may still be recovered at the next
    /// startup. A coordinator also uses this for an owner whose response to an update was lost.
    #[error("the replica or its WAL failed during the write, which may or may not be stored")]
    InDoubt,
    /// The write's timestamp is older than the replica accepts, or implausibly far in the future.
    #[error("the write's timestamp is too far from the replica's clock; check the nodes' clocks")]
    ClockOffset,
    /// The replica's stored data is corrupt, or the request contains an invalid key or record.
    #[error("the replica's copy of the key is corrupt")]
    Corrupt,
    /// The request's deadline passed before the replica processed it.
    ///
    /// A sender also uses this variant locally when it times out waiting for a reply. In that case
    /// the request may have taken effect.
    #[error("the deadline expired before the request was processed")]
    Expired,
    /// The fallback node cannot store the hint. The replica that the hint is meant for is unknown,
    /// has been down for longer than the hint window, or already has as many bytes of hints as the
    /// limit allows.
    #[error(
        "the fallback node cannot store a hint: the unavailable replica is not a known member, \
         has been down too long, or has too many hints waiting for it"
    )]
    HintNotAdmitted,
    /// A storage error. The replica's server log has the details.
    #[error("storage error on the replica")]
    Storage,
    /// The node is shutting down, has not joined the cluster, or does not know the keyspace yet.
    #[error("the replica is not serving requests")]
    NotServing,
    /// The keyspace was dropped, with all its rows.
    #[error("the keyspace was dropped")]
    KeyspaceDropped,
    /// The replica has a newer ring, under which the request is unsafe or belongs to another node.
    #[error("the request was routed with an outdated ring")]
    StaleRing,
    /// The write would exceed the limit on the number or total size of siblings.
    #[error("the key has too many siblings")]
    TooManySiblings,
    /// The replica has not received writes that precede an update or a delta: those that the
    /// update's coordinator has read, or those that the delta's owner had.
    #[error("the replica has not received all writes in the causal context")]
    ContextNotReached,
    /// The increment would move the counter outside the range of a signed 64-bit integer.
    #[error("increment would overflow a signed 64-bit integer")]
    OutOfRange,
    /// The replica acknowledged the write, but has a newer version of the key. Replicas report this
    /// as [`VersionRank::SupersededBy`], and the coordinator lists it in the error of a failed write.
    #[error("the replica has a newer version of the key")]
    Superseded,
    /// The replica's files are an earlier copy or were corrupt, so its rows may include deleted keys.
    #[error("the replica's data directory was rolled back or corrupted")]
    RolledBack,
    /// The write would exceed the limit on the number of fields or the size of a record.
    #[error("the record would be too large")]
    RecordTooLarge,
    /// An operation of an update does not apply to the type of the stored value.
    #[error("the operation does not apply to the type of the stored value")]
    WrongType {
        /// How the types differ.
        mismatch: TypeMismatch,
        /// The index of the update in [`CrdtUpdate::updates`].
        update_index: u16,
        /// The index of the operation in that update.
        operation_index: u16,
    },
    /// The update removes a counter that has changed since the client read it, and the client's
    /// context does not include the total that it read.
    #[error("the causal context lacks a counter that has changed")]
    StaleContext,
    /// The update changes the TTL of a key that is missing or has expired.
    #[error("the key does not exist")]
    KeyNotFound,
    /// The rows that a batch changes are too large for one commit.
    #[error("the rows of the batch are too large")]
    BatchTooLarge,
    /// The coordinator must read the key's clock, and then send the update again.
    #[error("the key must be read before this update")]
    PriorReadRequired,
    /// The keyspace accepts no client writes. It needs protocol version 2, as does `Sealed`.
    #[error("the keyspace is read-only")]
    ReadOnly,
    /// The keyspace serves no clients, because it is being replaced or is in the trash.
    #[error("the keyspace is being replaced")]
    Sealed,
}

impl ReplicaRejection {
    /// One value of every variant, in declaration order.
    #[cfg(any(test, feature = "testing"))]
    pub const ALL: [ReplicaRejection; 25] = [
        ReplicaRejection::Overloaded,
        ReplicaRejection::DiskFull,
        ReplicaRejection::LogFailed,
        ReplicaRejection::InDoubt,
        ReplicaRejection::ClockOffset,
        ReplicaRejection::Corrupt,
        ReplicaRejection::Expired,
        ReplicaRejection::HintNotAdmitted,
        ReplicaRejection::Storage,
        ReplicaRejection::NotServing,
        ReplicaRejection::KeyspaceDropped,
        ReplicaRejection::StaleRing,
        ReplicaRejection::TooManySiblings,
        ReplicaRejection::ContextNotReached,
        ReplicaRejection::OutOfRange,
        ReplicaRejection::Superseded,
        ReplicaRejection::RolledBack,
        ReplicaRejection::RecordTooLarge,
        ReplicaRejection::WrongType {
            mismatch: TypeMismatch::NotASet,
            update_index: 1,
            operation_index: 2,
        },
        ReplicaRejection::StaleContext,
        ReplicaRejection::KeyNotFound,
        ReplicaRejection::BatchTooLarge,
        ReplicaRejection::PriorReadRequired,
        ReplicaRejection::ReadOnly,
        ReplicaRejection::Sealed,
    ];

    /// Returns whether the keyspace's access level has caused the rejection.
    pub fn is_due_to_access_level(self) -> bool {
        matches!(self, ReplicaRejection::ReadOnly | ReplicaRejection::Sealed)
    }

    /// Returns whether the row may be stored despite the rejection, now or after a restart.
    pub fn is_in_doubt(self) -> bool {
        self == ReplicaRejection::InDoubt
    }
}

/// A request to one replica for a page of a client's key list.
#[derive(Clone, Debug, PartialEq)]
pub struct List {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The keyspace whose keys are listed.
    pub keyspace: KeyspaceId,
    /// The partitions whose rows are merged into the page.
    pub partitions: Vec<PartitionId>,
    /// The keys, the direction and the size limits of the page.
    pub range: ListRange,
    /// The version of the ring that the sender used to choose the receiver.
    pub epoch: Epoch,
    /// The time left until the sender's request times out, counted from when the receiver gets this
    /// message.
    pub time_left: Duration,
    /// The reap floor that the receiver's fence must have reached, as far as the sender knows.
    pub floor: Timestamp,
    /// Set if the sender's data directory may have been rolled back.
    pub unverified: Option<UnverifiedSender>,
    /// The rows of the range to return.
    pub mode: ListMode,
}

/// The reply to a [`List`]. A replica that may be missing rows rejects the request.
pub type ListReply = PeerReply<ReplicaPage>;

/// A page of listed records. For a quorum keyspace, it includes tombstones.
pub type ListPage = Page<RowData>;

/// A page of keys and versions, including tombstones.
pub type VersionPage = Page<RowVersion>;
