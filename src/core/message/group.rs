//! Messages between nodes for Raft groups: Raft messages, forwarded client requests and snapshots.
//!
//! A snapshot transfers a group's state to a replica that is too far behind to catch up from the
//! log. The sender splits the rows into numbered chunks, and each reply names the next chunk that
//! the receiver needs, so an interrupted transfer can resume. Chunks are checksummed, because Raft
//! would never repair a corrupt row in one replica's state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::compatibility::ProtocolVersion;
use crate::collection::ValueKind;
use crate::collection::header::CollectionId;
use crate::listing::ListRange;
use crate::load::shares::UserId;
use crate::message::ListPage;
use crate::message::replica::{PeerReply, RequestId};
use crate::raft;
use crate::raft::entry::LogStart;
use crate::shard::ForwardRejection;
use crate::shard::cross_shard::{Priority, Reservation};
use crate::shard::procedure::call::{Call, CallResponse};
use crate::shard::verification::ReplicaReport;
use crate::shard::watch::{WatchPage, WatchPoll};
use crate::types::consistency::Consistency;
use crate::types::{GroupId, Key, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Row, RowData};

/// A Raft message and the group that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMessage {
    /// The Raft group of the sending and receiving replicas. A node hosts replicas of many groups.
    pub group: GroupId,
    /// The Raft protocol message to deliver to the group's replica on the receiving node.
    pub message: raft::message::Message,
}

impl GroupMessage {
    /// The first protocol version with the extensions of Raft's messages: a leader's announcement
    /// that it has no lease, requests for commit notices, and witnesses.
    pub const EXTENSIONS_VERSION: ProtocolVersion = ProtocolVersion(2);
}

/// A client request forwarded to the presumed leader of its group.
///
/// If the receiver is not the leader and does not relay the request, the receiver rejects it and
/// names the leader, if it knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The ID of the request. The reply contains the same ID.
    pub request: RequestId,
    /// The target group.
    pub group: GroupId,
    /// The time left until the client's request times out, counted from when the receiver gets this
    /// message.
    pub time_left: Duration,
    /// The operation to perform.
    pub operation: GroupRequest,
    /// Whether the receiver should relay the request. A request is relayed at most once.
    pub relay: RelayMode,
    /// For a read, the witness of the sender's replica when the message was sent.
    pub witness: Option<raft::Witness>,
}

/// Determines whether the receiver of a [`Forward`] relays it for a sender that cannot reach the
/// leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayMode {
    /// The request is for the receiver's own replica.
    Direct,
    /// The receiver relays the request, unless it is the leader itself. Unlike
    /// [`RelayMode::ToLeader`], this also works if the sender does not know the current leader.
    ToAnyLeader,
    /// The receiver relays the request if it considers this node the leader, and rejects it
    /// otherwise. The sender therefore knows which node may have executed the request.
    ToLeader(NodeId),
}

/// A client request to a Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupRequest {
    /// Proposes an encoded state machine command and returns its reply. The command counts toward
    /// the user's share of the leader's pending proposals.
    Propose(Bytes, UserId),
    /// Reads a key.
    Read {
        /// The keyspace of the key.
        keyspace: KeyspaceId,
        /// The key.
        key: Key,
        /// The consistency level of the read.
        consistency: Consistency,
        /// The user whose share of the replica's pending reads the read uses.
        user: UserId,
    },
    /// Like `Read`, but returns the members of a set as an [inline set](ValueKind::InlineSet).
    /// Returns the header instead if the members do not fit in an inline set, or if the key now
    /// holds a different collection.
    ReadSet {
        /// The key, in the group's keyspace.
        key: Key,
        /// The ID of the set, from an earlier read of the key. It is boxed to keep all requests
        /// small.
        id: Box<CollectionId>,
        /// The consistency level of the read.
        consistency: Consistency,
        /// The user whose share of the replica's pending reads the read uses.
        user: UserId,
    },
    /// Like `Read`, but returns [fields](ValueKind::Fields) of a hash instead of its header, unless
    /// they exceed the limits of a record. Requires protocol version 2.
    ReadFields {
        /// The key, in the group's keyspace.
        key: Key,
        /// The fields to read. They are boxed to keep all requests small.
        fields: Box<FieldNames>,
        /// The consistency level of the read.
        consistency: Consistency,
        /// The user whose share of the replica's pending reads the read uses.
        user: UserId,
    },
    /// Reads the keys of a [chunk](crate::kv::chunk). Requires protocol version 2.
    ReadKeys {
        /// The keys, in the group's keyspace.
        keys: Vec<Key>,
        /// The consistency level of the read.
        consistency: Consistency,
        /// The user whose share of the replica's pending reads the read uses.
        user: UserId,
    },
    /// Lists keys in the shard.
    List {
        /// The keyspace of the keys.
        keyspace: KeyspaceId,
        /// The keys to list.
        range: Box<ListRange>,
        /// The consistency level of the read.
        consistency: Consistency,
        /// The user whose share of the replica's pending reads the read uses.
        user: UserId,
    },
    /// Returns the changes to watched keys after a Raft log index, and waits if there are none yet.
    /// Any replica can serve this request.
    Watch(Box<WatchPoll>),
    /// Returns the digests of the receiving node's replica, whether or not it is the leader. The
    /// request does not wake a quiet group.
    Digests,
    /// Executes a procedure at the leader, and replicates its writes.
    Call(Box<Call>),
    /// Cancels the sender's earlier call or proposal with this ID, unless it has already been
    /// appended to the Raft log. This request has no response.
    Cancel(RequestId),
    /// Reserves keys in the leader's lock queue, and waits until they are available.
    Reserve(Box<Reservation>),
    /// Removes the reservation of the request with this priority.
    Release(Priority),
}

/// The fields of a hash that a read selects. The empty set selects all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldNames {
    /// The names.
    pub names: BTreeSet<Bytes>,
}

impl GroupRequest {
    /// Returns the keys that a get or a chunk of gets reads. Other requests have none.
    pub fn keys_of_get(&self) -> &[Key] {
        match self {
            GroupRequest::Read { key, .. } => std::slice::from_ref(key),
            GroupRequest::ReadKeys { keys, .. } => keys,
            _ => &[],
        }
    }

    /// Returns the user to whom the request is charged. Requests that only release resources are
    /// anonymous, so that a user's exhausted share never causes them to be rejected.
    pub fn user(&self) -> UserId {
        match self {
            GroupRequest::Propose(_, user)
            | GroupRequest::Read { user, .. }
            | GroupRequest::ReadSet { user, .. }
            | GroupRequest::ReadFields { user, .. }
            | GroupRequest::ReadKeys { user, .. }
            | GroupRequest::List { user, .. } => *user,
            GroupRequest::Watch(poll) => poll.user,
            GroupRequest::Call(call) => call.user,
            GroupRequest::Reserve(reservation) => reservation.user,
            GroupRequest::Digests | GroupRequest::Cancel(_) | GroupRequest::Release(_) => {
                UserId::ANONYMOUS
            }
        }
    }
}

/// The reply to a [`Forward`].
pub type ForwardReply = PeerReply<GroupResponse, ForwardRejection>;

/// What a read of several keys has found for one of them: its record or that it has none, as in
/// [`GroupResponse::Read`]. The outer `None` means that the key must be read on its own.
pub type KeyRecord = Option<Option<RowData>>;

/// A Raft group's response to a client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupResponse {
    /// The encoded reply of the state machine to an applied command.
    Proposed(Bytes),
    /// The result of a read.
    Read {
        /// The key's record, or `None` if it was never written or its tombstone was removed.
        record: Option<RowData>,
        /// The applied index that the result reflects.
        applied: LogIndex,
        /// The group's revision at that index.
        revision: Revision,
    },
    /// The result of a read of several keys.
    ReadKeys {
        /// The records of the first keys, as far as they fit.
        records: Vec<KeyRecord>,
        /// The group's revision at the time of the read.
        revision: Revision,
    },
    /// A page of the keys that have a value. The version of each key is the revision that the Raft
    /// group assigned to the key's last change.
    Listed {
        /// The records in the requested order, and the last key that the page covers.
        page: ListPage,
        /// The kind of each value in the page that is not a string.
        kinds: BTreeMap<Key, ValueKind>,
    },
    /// The changes found by a watch request.
    Watched(WatchPage),
    /// The digests of the responding replica.
    Digests(ReplicaReport),
    /// The result of a call to a procedure.
    Called(CallResponse),
    /// The response to a request that has no result.
    Done,
}

/// The group, sender and receiver of a [`SnapshotChunk`].
#[derive(Clone, Copy, Debug)]
pub struct ChunkRoute {
    /// The Raft group whose state is being transferred.
    pub group: GroupId,
    /// The replica that is sending the snapshot.
    pub from: ReplicaId,
    /// The replica that is receiving the snapshot.
    pub to: ReplicaId,
}

/// One chunk of a snapshot of a group's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The Raft group whose state is being transferred.
    pub group: GroupId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The sending replica.
    pub from: ReplicaId,
    /// Identifies the transfer attempt, so that chunks of different attempts are not mixed.
    pub transfer: u64,
    /// The zero-based sequence number of the chunk.
    pub number: u32,
    /// The start index of the sender's Raft log when the chunk was created. A receiver that has
    /// already committed this index can catch up from the sender's log, and does not need the
    /// snapshot.
    pub log_start: LogIndex,
    /// The log position and membership from which the receiver's Raft log continues once the
    /// snapshot is installed. It is set only in the last chunk.
    pub start: Option<Box<LogStart>>,
    /// The rows of the group's state machine that this chunk carries.
    pub rows: Vec<Row>,
    /// The CRC32C of all other fields, computed by the sender.
    pub checksum: u32,
    /// Whether this is the last chunk of the snapshot.
    pub last: bool,
}

impl SnapshotChunk {
    /// Creates a chunk and computes its checksum. The chunk is marked as the last one if `start` is
    /// set, because only the last chunk carries the position from which the receiver's log
    /// continues.
    pub fn new(
        route: ChunkRoute,
        transfer: u64,
        number: u32,
        log_start: LogIndex,
        rows: Vec<Row>,
        start: Option<LogStart>,
    ) -> SnapshotChunk {
        let ChunkRoute { group, from, to } = route;
        let last = start.is_some();
        let start = start.map(Box::new);
        let mut chunk = SnapshotChunk {
            group,
            to,
            from,
            transfer,
            number,
            log_start,
            start,
            rows,
            checksum: 0,
            last,
        };
        chunk.checksum = chunk.compute_checksum();
        chunk
    }

    /// Returns a copy of the chunk's metadata, without its rows.
    #[must_use]
    pub fn without_rows(&self) -> SnapshotChunk {
        let start = self.start.clone();
        let rows = Vec::new();
        SnapshotChunk { start, rows, ..*self }
    }

    /// Returns whether the chunk matches its checksum.
    pub fn has_valid_checksum(&self) -> bool {
        self.compute_checksum() == self.checksum
    }

    /// Computes the CRC32C of every field except the checksum itself.
    fn compute_checksum(&self) -> u32 {
        let ids = [self.group.to_bits(), self.to.0, self.from.0, self.transfer];
        let position = [u64::from(self.number), self.log_start.0, u64::from(self.last)];
        let header_crc = ids.into_iter().chain(position).fold(0, crc_append_u64);
        crc_append_rows(
            self.start
                .as_deref()
                .map_or(header_crc, |start| crc_append_log_start(header_crc, start)),
            &self.rows,
        )
    }
}

/// The reply to a [`SnapshotChunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotReply {
    /// The Raft group whose state is being transferred.
    pub group: GroupId,
    /// The replica that is sending the snapshot.
    pub to: ReplicaId,
    /// The replica that is receiving the snapshot.
    pub from: ReplicaId,
    /// The transfer attempt that this reply refers to, copied from the chunk's `transfer` field.
    pub transfer: u64,
    /// The number of chunks that are durable on the receiver.
    pub next: u32,
    /// `Ok` if the transfer can continue or is complete, or the reason why it was rejected.
    pub outcome: Result<(), SnapshotRejection>,
}

/// The reason why a snapshot chunk was rejected. The discriminants are part of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRejection {
    /// The chunk does not match its CRC32C. The sender resends it after a timeout.
    #[error("snapshot chunk rejected: its checksum does not match, so it was corrupted in transit")]
    ChecksumMismatch = 1,
    /// Another transfer is in progress, or the replica has caught up or was removed.
    #[error(
        "snapshot rejected: the receiving replica has caught up, was removed, or is receiving \
         another snapshot"
    )]
    NotNeeded = 2,
    /// A storage error on the receiver, whose server log has the details. The sender aborts the
    /// transfer.
    #[error(
        "snapshot chunk rejected: storage error on the receiving node; see its server log for \
         details"
    )]
    Storage = 3,
    /// The receiver has no capacity for the chunk. The sender pauses briefly and resends it.
    #[error("snapshot chunk rejected: the receiving node is overloaded; retry later")]
    Overloaded = 4,
    /// The replica needs a new snapshot, because an earlier transfer was interrupted. Unlike the
    /// other variants, this is sent unprompted and not in response to a chunk.
    #[error(
        "an earlier snapshot transfer was interrupted; the receiving replica needs a new \
         snapshot from the leader"
    )]
    SnapshotNeeded = 5,
}

impl SnapshotRejection {
    /// Every variant, in the order of the discriminants.
    pub const ALL: [SnapshotRejection; 5] = [
        Self::ChecksumMismatch,
        Self::NotNeeded,
        Self::Storage,
        Self::Overloaded,
        Self::SnapshotNeeded,
    ];
}

fn crc_append_log_start(crc: u32, start: &LogStart) -> u32 {
    let LogStart { position, membership, membership_index } = start;
    let crc = [position.index.0, position.term.0, membership_index.0]
        .into_iter()
        .fold(crc, crc_append_u64);
    let sets = [&membership.voters, &membership.outgoing, &membership.learners];
    let crc = sets.into_iter().fold(crc, |crc, set| {
        let crc = crc_append_u64(crc, set.len() as u64);
        set.iter().map(|replica| replica.0).fold(crc, crc_append_u64)
    });
    membership
        .nodes
        .iter()
        .fold(crc, |crc, (replica, node)| crc_append_u64(crc_append_u64(crc, replica.0), node.0))
}

fn crc_append_u64(crc: u32, number: u64) -> u32 {
    crc32c::crc32c_append(crc, &number.to_be_bytes())
}

/// Extends a CRC32C with every field of the rows, in order.
///
/// Lengths are included, so that bytes cannot shift between adjacent fields undetected.
fn crc_append_rows(crc: u32, rows: &[Row]) -> u32 {
    rows.iter().fold(crc, |crc, row| {
        let version = row.record.version;
        let crc = crc32c::crc32c_append(crc, &row.keyspace.0.to_be_bytes());
        let crc = crc32c::crc32c_append(crc, &version.timestamp.0.to_be_bytes());
        let crc = crc32c::crc32c_append(crc, &version.incarnation.0.to_be_bytes());
        let crc = crc_append_bytes(crc, row.key.as_bytes());
        let crc = match row.record.expires_at {
            None => crc,
            Some(expires_at) => crc_append_u64(crc32c::crc32c_append(crc, &[2]), expires_at.0),
        };
        match &row.record.value {
            None => crc32c::crc32c_append(crc, &[0]),
            Some(value) => crc_append_bytes(crc32c::crc32c_append(crc, &[1]), value),
        }
    })
}

fn crc_append_bytes(crc: u32, bytes: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(crc, &(bytes.len() as u64).to_be_bytes());
    crc32c::crc32c_append(crc, bytes)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::entry::LogPosition;
    use crate::raft::membership::Membership;
    use crate::types::{
        Expiry, Incarnation, Key, KeyspaceId, NodeId, RowData, Term, Timestamp, Version,
    };

    fn sample_row(key: &str, value: Option<&'static str>) -> Row {
        let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
        let value = value.map(|text| Bytes::from_static(text.as_bytes()));
        Row { keyspace: KeyspaceId(1), key: Key::from(key), record: RowData::new(version, value) }
    }

    #[test]
    fn checksum_covers_all_row_fields_and_order() {
        let mut other_keyspace = sample_row("a", Some("1"));
        other_keyspace.keyspace = KeyspaceId(2);
        let mut other_timestamp = sample_row("a", Some("1"));
        other_timestamp.record.version.timestamp = Timestamp(6);
        let mut other_incarnation = sample_row("a", Some("1"));
        other_incarnation.record.version.incarnation = Incarnation(7);
        let mut expiring = sample_row("a", Some("1"));
        expiring.record.expires_at = Some(Expiry(8));
        let lists = [
            vec![],
            vec![expiring],
            vec![sample_row("a", Some("1"))],
            vec![other_keyspace],
            vec![other_timestamp],
            vec![other_incarnation],
            vec![sample_row("a", Some("2"))],
            vec![sample_row("a1", Some(""))],
            vec![sample_row("", Some("a1"))],
            vec![sample_row("a", Some(""))],
            vec![sample_row("a", None)],
            vec![sample_row("a", Some("1")), sample_row("b", None)],
            vec![sample_row("b", None), sample_row("a", Some("1"))],
        ];
        let checksums: std::collections::BTreeSet<u32> =
            lists.iter().map(|rows| crc_append_rows(0, rows)).collect();
        assert_eq!(checksums.len(), lists.len());
    }

    #[test]
    fn modified_row_fails_checksum() {
        let rows = vec![sample_row("a", Some("1")), sample_row("b", Some("2"))];
        let route =
            ChunkRoute { group: GroupId::for_test(1), from: ReplicaId(2), to: ReplicaId(1) };
        let mut chunk = SnapshotChunk::new(route, 9, 0, LogIndex(4), rows, None);
        assert!(chunk.has_valid_checksum());
        chunk.rows[1].record.value = Some(Bytes::from_static(b"3"));
        assert!(!chunk.has_valid_checksum());
    }

    /// The checksum must cover the chunk's metadata as well as its rows. For example, a corrupt
    /// start position would make the receiver continue its Raft log at the wrong index.
    #[test]
    fn checksum_covers_chunk_metadata() {
        let start = || LogStart {
            position: LogPosition { term: Term(3), index: LogIndex(7) },
            membership: Membership::initial([(ReplicaId(1), NodeId(1))].into()),
            membership_index: LogIndex(2),
        };
        let route =
            ChunkRoute { group: GroupId::for_test(1), from: ReplicaId(2), to: ReplicaId(1) };
        let chunk = SnapshotChunk::new(route, 9, 4, LogIndex(5), Vec::new(), Some(start()));
        assert!(chunk.has_valid_checksum());
        let changed = |change: fn(&mut SnapshotChunk)| {
            let mut changed = chunk.clone();
            change(&mut changed);
            assert!(!changed.has_valid_checksum(), "{changed:?}");
        };
        changed(|chunk| chunk.number += 1);
        changed(|chunk| chunk.transfer += 1);
        changed(|chunk| chunk.log_start = LogIndex(6));
        changed(|chunk| chunk.last = false);
        changed(|chunk| chunk.start = None);
        changed(|chunk| chunk.start.as_mut().unwrap().position.index = LogIndex(8));
        changed(|chunk| chunk.start.as_mut().unwrap().membership_index = LogIndex(3));
        changed(|chunk| {
            chunk.start.as_mut().unwrap().membership.learners.insert(ReplicaId(4));
        });
    }
}
