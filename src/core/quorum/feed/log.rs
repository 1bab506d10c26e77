//! The rows of a journal log, which lists the keys that one node has stored in one keyspace.
//!
//! A node's logs of all quorum keyspaces form its *journal*, and share one sequence of positions.
//! Anti-entropy, change feeds and incremental backups read them.
//!
//! The log is a [`LogHeader`] followed by a chain of [`LogRow`]s. Each row names the position that
//! precedes it, so one comparison detects every kind of gap: trimmed or corrupt rows, a log that was
//! started on existing data, and a position from a history that was rolled back.

use bytes::Bytes;

use crate::codec::{Codec, Format, Reader, codec_structs};
use crate::plant;
use crate::quorum::feed::PartitionFloors;
use crate::types::{
    GroupId, Incarnation, Key, KeyspaceId, KeyspacePartition, PartitionId, Row, RowData, Timestamp,
    Version, cost_bytes,
};

const HEADER_FORMAT: Format = Format { name: "the header of a journal log", version: 1 };
const ROW_FORMAT: Format = Format { name: "a row of a journal log", version: 1 };

/// Returns the location of a keyspace's log. It is outside the ring's partitions, in the partition
/// that a strong keyspace uses for the change feed of its first shard.
pub fn log_location(keyspace: KeyspaceId) -> KeyspacePartition {
    GroupId::new(keyspace, PartitionId(0)).feed_location()
}

/// Identifies an entry of a log. Positions are not reused, even after a rollback of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The generation of the process that wrote the entry.
    pub run: u64,
    /// Increases with each entry of that process.
    pub sequence: u64,
}

impl LogPosition {
    /// The position before the node stored any row of the keyspace. Its key is the header's.
    pub const ORIGIN: LogPosition = LogPosition { run: 0, sequence: 0 };

    /// Returns the key of the row that ends at this position. The keys sort in log order.
    pub fn key(self) -> Key {
        Key::new(&self.to_number().to_be_bytes())
    }

    /// Returns the position as one number. The numbers are in log order.
    pub fn to_number(self) -> u128 {
        (u128::from(self.run) << 64) | u128::from(self.sequence)
    }

    /// The inverse of [`LogPosition::to_number`].
    pub fn from_number(number: u128) -> LogPosition {
        LogPosition { run: (number >> 64) as u64, sequence: number as u64 }
    }
}

/// The state of a log, apart from its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogHeader {
    /// The node's incarnation. A new incarnation starts a new log.
    pub incarnation: Incarnation,
    /// The generation of the settings that last disabled the change feed.
    pub disabled_in: u64,
    /// The position before the first entry. It is [`LogPosition::ORIGIN`] only if the node had no
    /// rows when the log was started, so a reader without a position otherwise finds a gap.
    pub start: LogPosition,
    /// The partitions that the node holds, each with the reap floor at which the node acquired it.
    /// It is empty while the keyspace has no change feed.
    pub acquired: PartitionFloors,
}

impl LogHeader {
    /// Returns the header as a row. It replaces the headers with a lower `written_at`.
    pub fn to_row(&self, keyspace: KeyspaceId, written_at: LogPosition) -> Row {
        let LogPosition { run, sequence } = written_at;
        let version = Version { timestamp: Timestamp(run), incarnation: Incarnation(sequence) };
        let record = RowData::new(version, Some(HEADER_FORMAT.encode(self)));
        Row { keyspace, key: LogPosition::ORIGIN.key(), record }
    }

    /// Decodes a header. Returns `None` if the record is not one.
    pub fn decode(record: &RowData) -> Option<LogHeader> {
        decode_value(HEADER_FORMAT, record)
    }
}

/// Consecutive entries that one commit added to a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRow {
    /// The position that precedes the first entry.
    pub previous: LogPosition,
    /// The position of the last entry.
    pub last: LogPosition,
    /// The total size of all earlier rows of the log.
    pub offset: u64,
    /// The time of the commit, in Unix milliseconds.
    pub time_ms: u64,
    /// The stored rows, as returned by [`LogRow::entry_for`].
    pub entries: Vec<(Key, RowData)>,
}

impl LogRow {
    /// Returns the entry for a stored row: the row with its value, if any, replaced by an empty one.
    pub fn entry_for(row: &Row) -> (Key, RowData) {
        let value = row.record.value.as_ref().map(|_| Bytes::new());
        (row.key.clone(), RowData { value, ..row.record })
    }

    /// Returns the total size of this row and all earlier ones.
    pub fn end_offset(&self) -> u64 {
        let bytes: usize = self.entries.iter().map(|(key, record)| cost_bytes(key, record)).sum();
        self.offset + bytes as u64
    }

    /// Returns the time of the commit or of the latest entry, whichever is later, in Unix
    /// milliseconds. Unlike `time_ms`, it is right for new writes even if the node's clock is behind.
    pub fn latest_time_ms(&self) -> u64 {
        let times = self.entries.iter().map(|(_, record)| record.latest_timestamp().wall_ms());
        times.fold(self.time_ms, u64::max)
    }

    /// Returns the row to store.
    pub fn to_row(&self, keyspace: KeyspaceId) -> Row {
        // With the version of its newest entry, the row is flushed without a lookup in the engine,
        // and does not raise the store's bound on timestamps.
        let newest = self.entries.iter().map(|(_, record)| record.version).max();
        let record = RowData::new(newest.unwrap_or(Version::NONE), Some(ROW_FORMAT.encode(self)));
        Row { keyspace, key: self.last.key(), record }
    }

    /// Decodes a row. Returns `None` if the record is not one.
    pub fn decode(record: &RowData) -> Option<LogRow> {
        decode_value(ROW_FORMAT, record)
    }

    /// Returns whether a reader at `position`, for which this is the next row, can continue without
    /// a gap.
    pub fn continues_from(&self, position: LogPosition) -> bool {
        plant!(PositionSurvivesRollback if position > self.previous, return true);
        position == self.previous || self.positions().any(|own| own == position)
    }

    /// Returns the entries after `position`, each with its own position.
    pub fn entries_after(
        &self,
        position: LogPosition,
    ) -> impl Iterator<Item = (LogPosition, &(Key, RowData))> {
        self.positions().zip(&self.entries).filter(move |(own, _)| *own > position)
    }

    fn positions(&self) -> impl Iterator<Item = LogPosition> {
        let LogPosition { run, sequence: last } = self.last;
        let distances = (0..self.entries.len() as u64).rev();
        distances.map(move |distance| LogPosition { run, sequence: last.saturating_sub(distance) })
    }
}

/// Consecutive entries of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPage {
    /// The entries, as returned by [`LogRow::entry_for`].
    pub entries: Vec<(Key, RowData)>,
    /// The position after which the next page starts.
    pub position: LogPosition,
    /// Whether entries between the requested position and `position` are missing.
    pub has_gap: bool,
}

fn decode_value<T: Codec>(format: Format, record: &RowData) -> Option<T> {
    format.decode(Reader::new(record.value.as_ref()?)).ok()
}

codec_structs! {
    LogPosition { run, sequence }
    LogPage { entries, position, has_gap }
    LogHeader { incarnation, disabled_in, start, acquired }
    LogRow { previous, last, offset, time_ms, entries }
}
