//! The change feed of a quorum keyspace.
//!
//! See `docs/internals/watches.md`.
//!
//! Replicas have no common order of writes, so each node keeps its own change [`log`], and a watch
//! follows the logs of all owners. The [`tracker`] holds the watch's position in each log, and uses
//! the reap floors to decide whether it can have missed a change. This module defines the requests
//! that a watch sends to a node.
//!
//! Invariant: a watch either is lost, or eventually delivers the state to which each changed key
//! converges. `docs/internals/watches.md` describes the protocol.

pub mod log;
pub mod snapshot;
#[cfg(test)]
mod tests;
pub mod tracker;

use std::collections::BTreeMap;

use self::log::LogPosition;
use crate::cluster::compatibility::ProtocolVersion;
use crate::codec::{Format, codec_enum, codec_structs};
use crate::load::shares::UserId;
use crate::message::RangeDigest;
use crate::shard::watch::WatchTarget;
use crate::types::digest::Digest;
use crate::types::{Epoch, Incarnation, Key, PartitionId, RowData, RowVersion, Timestamp};

/// The format of a [`FeedRequest`] and of its result.
pub const MESSAGE_FORMAT: Format = Format { name: "a change feed message", version: 1 };

/// Maps partitions to timestamps.
pub type PartitionFloors = BTreeMap<PartitionId, Timestamp>;

/// A watch's request to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedRequest {
    /// The keyspace and the watched keys.
    pub target: WatchTarget,
    /// The generation of the settings that last disabled the change feed. It distinguishes the
    /// current change feed from the keyspace's earlier ones.
    pub disabled_in: u64,
    /// The watch's mark for each watched partition. The node returns no rows until it knows these
    /// floors. Clients can forge marks, so they are never evidence of a rollback.
    pub marks: PartitionFloors,
    /// The reap floor that the receiver's fence must have reached, as far as the sender knows.
    pub floor: Timestamp,
    /// The page ends once its rows reach this size.
    pub max_bytes: u32,
    /// The user whose share of the node's waiting polls the request uses.
    pub user: UserId,
    /// The rows to read.
    pub query: FeedQuery,
}

/// Selects the rows that a [`FeedRequest`] reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedQuery {
    /// No rows. The page's position is the end of the log.
    Start,
    /// The current rows of some partitions in key order, including tombstones.
    List {
        /// The partitions. The request is rejected unless the node holds all of them.
        partitions: Vec<PartitionId>,
        /// The last key of the previous page.
        after: Option<Key>,
        /// The rows that the watch has. The page then ends with their range at the latest, and its
        /// rows are omitted if they have the same [digest](digest_of_rows).
        known: Option<RangeDigest>,
    },
    /// The current rows of the keys that were logged after a position.
    Poll {
        /// The position, and the incarnation whose log it refers to. The log is read from its start
        /// if this is `None` or names another incarnation.
        after: Option<(Incarnation, LogPosition)>,
        /// The epoch of the previous page. The node waits for changes only while it is current.
        epoch: Option<Epoch>,
    },
    /// No rows. The page's position precedes all changes since a time, unless the page has a gap.
    Seek {
        /// The time, in Unix milliseconds.
        time_ms: u64,
    },
}

impl FeedQuery {
    /// The protocol version that introduced [`FeedQuery::Seek`].
    pub const SEEK_VERSION: ProtocolVersion = ProtocolVersion(2);

    /// The protocol version that introduced the digest in [`FeedQuery::List`].
    pub const DIGEST_VERSION: ProtocolVersion = ProtocolVersion(2);
}

/// A node's response to a [`FeedRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedPage {
    /// The node's incarnation, which identifies its log.
    pub incarnation: Incarnation,
    /// The ring epoch as of which `holdings` is reported.
    pub epoch: Epoch,
    /// The watched partitions that the node owns or is receiving.
    pub holdings: BTreeMap<PartitionId, Holding>,
    /// The end of the log. It includes every row that the node had when it learned the floors in
    /// `holdings`.
    pub end: LogPosition,
    /// The position from which a poll continues.
    pub position: LogPosition,
    /// Set to the node's reap fence if the page may omit changes after the requested position.
    pub gap: Option<Timestamp>,
    /// The rows.
    pub rows: Vec<ChangedRow>,
    /// For a listing, the last key that the page covers, or `None` at the end.
    pub reached: Option<Key>,
}

/// A node's copy of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The reap floor at which the node acquired the partition. Its log lacks the deletes that had
    /// been reaped by then.
    pub acquired: Timestamp,
    /// The current reap floor.
    pub floor: Timestamp,
    /// Whether the node has finished copying the partition.
    pub is_complete: bool,
}

/// The state of a key on one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedRow {
    /// The key.
    pub key: Key,
    /// The version of the row.
    pub version: RowVersion,
    /// The row, or `None` if it was deleted or had expired, and has been reaped.
    pub record: Option<RowData>,
}

impl ChangedRow {
    /// Describes a row that the replica stores.
    pub fn stored(key: Key, record: RowData) -> ChangedRow {
        ChangedRow { key, version: record.row_version(), record: Some(record) }
    }
}

/// Returns the digest of the keys and versions of `rows`.
pub fn digest_of_rows(rows: &[ChangedRow]) -> u64 {
    let mut digest = Digest::default();
    rows.iter().for_each(|row| digest.toggle_row(&row.key, row.version));
    digest.value()
}

codec_structs! {
    FeedRequest { target, disabled_in, marks, floor, max_bytes, user, query }
    FeedPage { incarnation, epoch, holdings, end, position, gap, rows, reached }
    Holding { acquired, floor, is_complete }
    ChangedRow { key, version, record }
}

codec_enum! { FeedQuery {
    0 => (FeedQuery::Start);
    1 => (FeedQuery::List { partitions, after, known: None }) partitions, after;
    2 => (FeedQuery::Poll { after, epoch }) after, epoch;
    3 => (FeedQuery::Seek { time_ms }) time_ms;
    4 => (FeedQuery::List { partitions, after, known: Some(known) }) partitions, after, known;
} }
