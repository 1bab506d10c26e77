//! Anti-entropy: the queries by which a node finds the rows that it lacks.
//!
//! A node runs *rounds* with each peer. A round reads the peer's [journal](super::feed::log) from
//! the node's [`cursor`] up to the end that the journal had when the round started. Its cost
//! therefore depends only on the number of changes.
//!
//! A partition that the cursor does not cover needs a *full comparison*, which compares the digests
//! of consecutive key ranges. The peer lists the row versions of a range only if its digest differs.
//!
//! `docs/internals/hints-and-repair.md` explains the design, and `docs/internals/consistency.md`
//! has the proof.

pub mod cursor;
mod partition_bitmap;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub use self::partition_bitmap::PartitionBitmap;
use crate::cluster::compatibility::ProtocolVersion;
use crate::codec::{Format, codec_enum, codec_structs};
use crate::message::VersionPage;
use crate::plant;
use crate::quorum::feed::log::{LogPage, LogPosition};
use crate::types::digest::Digest;
use crate::types::{
    Epoch, Key, KeyspaceId, KeyspacePartition, MergeStrategy, RowData, RowVersion, Timestamp,
};

/// The format of a [`SyncRequest`], and of the `Result` with its [`SyncReply`].
pub const MESSAGE_FORMAT: Format = Format { name: "an anti-entropy message", version: 1 };

/// A query to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncRequest {
    /// The sender's ring epoch. The receiver must have the same one, so that both agree on the
    /// owners of each partition, and on which rows have been reaped.
    pub epoch: Epoch,
    /// What the sender requests.
    pub query: SyncQuery,
}

/// The part of a peer's journal or rows that a node requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncQuery {
    /// Starts a round.
    Ends {
        /// The [`JournalEnds::all`] of an earlier round. Only the logs that have grown since then
        /// are returned.
        since: Option<LogPosition>,
    },
    /// Reads the next entries of a keyspace's log, for the partitions that both nodes own.
    Entries {
        /// The keyspace.
        keyspace: KeyspaceId,
        /// The sender's position.
        after: LogPosition,
    },
    /// Compares a range of keys.
    Range {
        /// The partition.
        location: KeyspacePartition,
        /// The key that precedes the range, or `None` at the start of the partition.
        after: Option<Key>,
        /// The last key of the range, or `None` at the end of the partition.
        through: Option<Key>,
        /// The [digest](range_digest) of the sender's rows in the range.
        digest: u64,
    },
    /// Requests the [digests](range_digest) of whole partitions.
    Digests {
        /// The partitions.
        locations: Vec<KeyspacePartition>,
    },
}

impl SyncQuery {
    /// The protocol version that introduced [`SyncQuery::Digests`].
    pub const DIGESTS_VERSION: ProtocolVersion = ProtocolVersion(2);
}

/// The response to a [`SyncQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncReply {
    /// The response to [`SyncQuery::Ends`].
    Ends {
        /// The reap fence that the node had confirmed before it read `ends`, or zero if the round
        /// must not count toward a reap floor.
        fence: Timestamp,
        /// The ends of its logs.
        ends: JournalEnds,
    },
    /// The response to [`SyncQuery::Entries`].
    Entries(LogPage),
    /// The range has the same digest on both nodes.
    SameRange,
    /// The first rows of a range that differs.
    Versions(VersionPage),
    /// The digests of the first requested partitions. Only a small and intact one has a digest.
    Digests(Vec<Option<u64>>),
}

/// The ends of a node's logs at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalEnds {
    /// A position of the current process that follows every entry of every log.
    pub all: LogPosition,
    /// The requested logs.
    pub logs: BTreeMap<KeyspaceId, LogEnd>,
}

/// The end of one keyspace's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The position of the last entry.
    pub position: LogPosition,
    /// The size of all entries that the log ever had.
    pub bytes: u64,
}

/// Returns the digest of some rows.
pub fn range_digest(rows: &[(Key, RowVersion)]) -> u64 {
    let mut digest = Digest::default();
    for (key, version) in rows {
        digest.toggle_row(key, compared_version(*version));
    }
    digest.value()
}

fn compared_version(version: RowVersion) -> RowVersion {
    plant!(ExpiryVersionNotCompared, return RowVersion::from(version.version));
    version
}

/// Returns whether a replica whose row has the version `own` may lack writes of the row `other`.
///
/// The version of a record or of siblings does not show which writes the row contains, so any
/// difference counts.
pub fn lacks_row(merge: MergeStrategy, own: Option<RowVersion>, other: RowVersion) -> bool {
    plant!(MissingRowsIgnored if own.is_none(), return false);
    let own = own.map(compared_version);
    let other = Some(compared_version(other));
    plant!(RepairsBackwards if own.is_some(), return own > other);
    if merge.is_crdt() { own != other } else { own < other }
}

/// Returns the entries of a journal page that must be checked against the local rows.
///
/// An entry for a record or for siblings describes the merged row, so only the last one of each key
/// matters. In a last-write-wins keyspace, any entry may be the current row: a write is logged even
/// if it is superseded.
pub fn entries_to_check(merge: MergeStrategy, entries: &[(Key, RowData)]) -> Vec<&(Key, RowData)> {
    let mut seen = BTreeSet::new();
    entries.iter().rev().filter(|(key, _)| !merge.is_crdt() || seen.insert(key)).collect()
}

/// The rows of a key range that differ between two replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeDifferences {
    /// The keys whose local rows have writes that the peer may lack.
    pub send: Vec<Key>,
    /// The keys whose rows on the peer have writes that the local replica may lack.
    pub fetch: Vec<Key>,
    /// The number of keys in either list.
    pub count: u64,
    /// The last key that was compared, or `None` at the end of the partition.
    pub reached: Option<Key>,
}

impl RangeDifferences {
    /// Compares the local rows of a range with the peer's, which may end earlier.
    pub fn find(merge: MergeStrategy, local: VersionPage, remote: VersionPage) -> Self {
        let reached = local.reached.into_iter().chain(remote.reached).min();
        let mut versions: BTreeMap<Key, [Option<RowVersion>; 2]> = BTreeMap::new();
        for (side, rows) in [local.rows, remote.rows].into_iter().enumerate() {
            for (key, version) in rows {
                versions.entry(key).or_default()[side] = Some(version);
            }
        }
        // Beyond the shorter page, a row may appear to be missing only because that page ended.
        versions.retain(|key, _| reached.as_ref().is_none_or(|last| key <= last));
        let mut differences = RangeDifferences { reached, ..RangeDifferences::default() };
        for (key, [local, remote]) in versions {
            let sends = local.is_some_and(|local| lacks_row(merge, remote, local));
            let fetches = remote.is_some_and(|remote| lacks_row(merge, local, remote));
            differences.count += u64::from(sends || fetches);
            differences.send.extend(sends.then(|| key.clone()));
            differences.fetch.extend(fetches.then_some(key));
        }
        differences
    }
}

codec_structs! {
    SyncRequest { epoch, query }
    JournalEnds { all, logs }
    LogEnd { position, bytes }
}

codec_enum! { SyncQuery {
    0 => (SyncQuery::Ends { since }) since;
    1 => (SyncQuery::Entries { keyspace, after }) keyspace, after;
    2 => (SyncQuery::Range { location, after, through, digest }) location, after, through, digest;
    3 => (SyncQuery::Digests { locations }) locations;
} }

codec_enum! { SyncReply {
    0 => (SyncReply::Ends { fence, ends }) fence, ends;
    1 => (SyncReply::Entries(page)) page;
    2 => (SyncReply::SameRange);
    3 => (SyncReply::Versions(page)) page;
    4 => (SyncReply::Digests(digests)) digests;
} }
