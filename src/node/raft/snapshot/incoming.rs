//! The receiving side of a Raft snapshot transfer.
//!
//! A snapshot replaces the replica's rows. The first chunk drops all but the applied state, and
//! the last chunk replaces that state. In between, the replica applies no entries and serves
//! no reads. A special row, the install marker, records that the snapshot is incomplete, so that
//! the replica does not use the partial rows after a crash.
//!
//! During the transfer, the replica keeps its log and continues to vote. It normally cannot be
//! elected, because its log lacks a committed entry (leader completeness, Ongaro 2014, section
//! 3.6.3). However, a later leader may bring the replica's log up to date before the snapshot is
//! complete. The replica may then be the only one that can win an election. It therefore accepts
//! leadership, and transfers the leadership as soon as another replica has caught up.
//!
//! A replica drops usable rows only for a snapshot from its current leader, and only if it has not
//! committed the entry at which that leader's log starts. It rejects a snapshot that ends before
//! its last applied entry.
//!
//! A leader does not slow its clients down for a replica that receives a snapshot. If rows change
//! faster than the replica receives them, and exceed 2 to 16 MiB (depending on `--memory`), the
//! snapshot may not end. A small update of a large value counts as the whole value.

use coterie_core::message::{SnapshotChunk, SnapshotRejection};
use coterie_core::plant;
use coterie_core::types::{GroupId, KeyspacePartition, ReplicaId, Timestamp};
use coterie_storage::wal::WalRecord;

use crate::replica::group_rows::RowsMarker;

/// The number of ticks without a chunk after which the receiver asks for a snapshot again, in case
/// the sender has given up. It keeps its progress, so that the sender can still resume.
const STALL_TICKS: u64 = 160;

/// The state of a snapshot that is being received.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    /// The ID of the transfer, as given in its chunks.
    transfer: u64,
    from: ReplicaId,
    /// The number of chunks that have been accepted, which is also the number of the next one.
    accepted: u32,
    /// How many of those are durable.
    durable: u32,
    last_chunk_tick: u64,
}

/// How a replica handles a snapshot chunk that it has received.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChunkAction {
    /// Write the chunk's rows to the WAL, then acknowledge the chunk.
    Accept,
    /// Do not reply, because the last chunk of a snapshot is being written.
    Wait,
    /// Reply with the number of chunks that are durable, or with a rejection.
    Reply(Result<u32, SnapshotRejection>),
}

impl IncomingSnapshot {
    /// Starts receiving the snapshot that `chunk` belongs to. Returns `None` unless `chunk` is the
    /// snapshot's first chunk.
    pub(crate) fn start(chunk: &SnapshotChunk, now: u64) -> Option<IncomingSnapshot> {
        let transfer = chunk.transfer;
        let from = chunk.from;
        let last_chunk_tick = now;
        let started = IncomingSnapshot { transfer, from, accepted: 0, durable: 0, last_chunk_tick };
        (chunk.number == 0).then_some(started)
    }

    /// Returns whether an earlier chunk of the same transfer has been accepted.
    pub(crate) fn is_continued_by(&self, chunk: &SnapshotChunk) -> bool {
        (self.transfer, self.from) == (chunk.transfer, chunk.from) && self.accepted > 0
    }

    /// Returns whether the sender has been silent for so long that it may have given up.
    pub(crate) fn is_stalled(&self, now: u64) -> bool {
        !self.is_writing() && now >= self.last_chunk_tick + STALL_TICKS
    }

    /// Returns whether another replica has become the leader, so that the sender will give up.
    pub(crate) fn is_from_former_leader(&self, leader: Option<ReplicaId>) -> bool {
        !self.is_writing() && leader.is_some_and(|leader| leader != self.from)
    }

    fn is_writing(&self) -> bool {
        self.durable < self.accepted
    }

    /// Accepts `chunk` if it is the next one, unless the node `is_overloaded`.
    pub(crate) fn check_chunk(
        &mut self,
        chunk: &SnapshotChunk,
        is_overloaded: bool,
        now: u64,
    ) -> ChunkAction {
        self.last_chunk_tick = now;
        if !chunk.has_valid_checksum() {
            return ChunkAction::Reply(Err(SnapshotRejection::ChecksumMismatch));
        }
        plant!(SnapshotChunkSkipped, self.accepted = self.accepted.max(chunk.number));
        if chunk.number != self.accepted {
            return ChunkAction::Reply(Ok(self.durable));
        }
        if is_overloaded {
            return ChunkAction::Reply(Err(SnapshotRejection::Overloaded));
        }
        self.accepted += 1;
        ChunkAction::Accept
    }

    /// Records that the chunks through `number` are durable, and returns how many chunks are.
    pub(crate) fn on_chunk_written(&mut self, number: u32) -> u32 {
        // The chunk may have been accepted before a duplicate of the first one restarted the
        // transfer.
        self.durable = self.accepted.min(number + 1);
        self.durable
    }
}

/// Returns the WAL records that store a snapshot chunk. Its rows are split into records of at most
/// `max_record_bytes`, and a row that exceeds this limit by itself gets a record of its own.
///
/// A crash may persist any prefix of the records. The install marker is therefore set before
/// anything is dropped, and cleared after the last row. `set_at` and `cleared_at` are the
/// timestamps of these two writes.
pub(crate) fn wal_records_for_chunk(
    chunk: &SnapshotChunk,
    set_at: Timestamp,
    cleared_at: Timestamp,
    max_record_bytes: usize,
) -> Vec<WalRecord> {
    let group = chunk.group;
    let mut records = Vec::new();
    if chunk.number == 0 {
        records.push(RowsMarker::Installing.to_wal_record(group, set_at));
        let drops = wal_records_to_drop_rows(group);
        plant!(SnapshotMerged, let drops = Vec::new());
        records.extend(drops);
    }
    // The store keeps the higher version of a row, and the snapshot's applied state need not have
    // one: a rebuilt replica may be at the same revision, and after a forced recovery at a higher
    // one. The revisions of the system group are log indexes, which a snapshot never lowers.
    if chunk.last && group != GroupId::SYSTEM {
        let (keyspace, partition) = group.state_location();
        records.push(WalRecord::DropPartition(keyspace, partition));
    }
    let mut rows = Vec::new();
    let mut bytes = 0;
    for row in &chunk.rows {
        bytes += row.cost_bytes();
        if bytes > max_record_bytes / 2 && !rows.is_empty() {
            bytes = row.cost_bytes();
            records.push(WalRecord::Rows(std::mem::take(&mut rows)));
        }
        rows.push(group.to_stored_row(row.clone()));
    }
    records.extend((!rows.is_empty()).then_some(WalRecord::Rows(rows)));
    records.extend(chunk.last.then(|| RowsMarker::Usable.to_wal_record(group, cleared_at)));
    records
}

/// Returns the WAL records that drop a group's user rows, elements, sessions and change feed. The
/// system group has none.
pub(crate) fn wal_records_to_drop_rows(group: GroupId) -> Vec<WalRecord> {
    if group == GroupId::SYSTEM {
        return Vec::new();
    }
    let locations = row_locations(group);
    locations.map(|(keyspace, partition)| WalRecord::DropPartition(keyspace, partition)).into()
}

/// Returns the locations of a shard's rows, without its applied state and its marker.
pub(crate) fn row_locations(id: GroupId) -> [KeyspacePartition; 4] {
    [id.data_location(), id.elements_location(), id.sessions_location(), id.feed_location()]
}

#[cfg(test)]
mod tests {
    use coterie_core::message::ChunkRoute;
    use coterie_core::raft::entry::{LogPosition, LogStart};
    use coterie_core::raft::membership::Membership;
    use coterie_core::types::{LogIndex, NodeId};

    use super::*;

    fn sample_chunk(transfer: u64, number: u32, last: bool) -> SnapshotChunk {
        let route =
            ChunkRoute { group: GroupId::for_test(1), from: ReplicaId(1), to: ReplicaId(2) };
        let membership = Membership::initial([(ReplicaId(1), NodeId(1))].into());
        let position = LogPosition::default();
        let membership_index = LogIndex(0);
        let start = LogStart { position, membership, membership_index };
        SnapshotChunk::new(route, transfer, number, LogIndex(0), Vec::new(), last.then_some(start))
    }

    #[test]
    fn chunks_are_accepted_once_and_in_order() {
        let mut incoming = IncomingSnapshot::start(&sample_chunk(7, 0, false), 0).unwrap();
        assert!(IncomingSnapshot::start(&sample_chunk(7, 1, false), 0).is_none());
        let check = |incoming: &mut IncomingSnapshot, number| {
            incoming.check_chunk(&sample_chunk(7, number, false), false, 0)
        };
        assert_eq!(check(&mut incoming, 1), ChunkAction::Reply(Ok(0)));
        assert_eq!(check(&mut incoming, 0), ChunkAction::Accept);
        assert_eq!(check(&mut incoming, 1), ChunkAction::Accept);
        assert_eq!(check(&mut incoming, 0), ChunkAction::Reply(Ok(0)), "nothing is durable yet");
        assert_eq!(incoming.on_chunk_written(0), 1);
        assert_eq!(check(&mut incoming, 3), ChunkAction::Reply(Ok(1)));
        assert_eq!(check(&mut incoming, 2), ChunkAction::Accept);
    }

    #[test]
    fn transfer_is_not_stalled_while_the_receiver_is_writing_or_overloaded() {
        let first = sample_chunk(7, 0, false);
        let mut incoming = IncomingSnapshot::start(&first, 10).unwrap();
        assert!(!incoming.is_stalled(10 + STALL_TICKS - 1));
        assert!(incoming.is_stalled(10 + STALL_TICKS));
        assert_eq!(incoming.check_chunk(&first, false, 20), ChunkAction::Accept);
        assert!(!incoming.is_stalled(20 + STALL_TICKS));
        incoming.on_chunk_written(0);
        assert!(incoming.is_stalled(20 + STALL_TICKS));
        let overloaded = ChunkAction::Reply(Err(SnapshotRejection::Overloaded));
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 1, false), true, 30), overloaded);
        assert!(!incoming.is_stalled(20 + STALL_TICKS));
    }

    #[test]
    fn corrupt_chunk_is_rejected() {
        let mut incoming = IncomingSnapshot::start(&sample_chunk(7, 0, false), 0).unwrap();
        let mut corrupt = sample_chunk(7, 0, false);
        corrupt.checksum ^= 1;
        let rejection = ChunkAction::Reply(Err(SnapshotRejection::ChecksumMismatch));
        assert_eq!(incoming.check_chunk(&corrupt, false, 0), rejection);
    }

    #[test]
    fn rows_are_dropped_only_while_the_install_marker_is_set() {
        let steps = |chunk: &SnapshotChunk| -> Vec<&str> {
            let records = wal_records_for_chunk(chunk, Timestamp(5), Timestamp(6), 1 << 20);
            let describe = |record: &WalRecord| match record {
                WalRecord::Rows(rows) if rows[0].1.record.value.is_some() => "set",
                WalRecord::Rows(_) => "clear",
                _ => "drop",
            };
            records.iter().map(describe).collect()
        };
        assert_eq!(steps(&sample_chunk(1, 0, false)), ["set", "drop", "drop", "drop", "drop"]);
        assert!(steps(&sample_chunk(1, 1, false)).is_empty());
        assert_eq!(steps(&sample_chunk(1, 2, true)), ["drop", "clear"]);
        assert_eq!(
            steps(&sample_chunk(1, 0, true)),
            ["set", "drop", "drop", "drop", "drop", "drop", "clear"]
        );
    }
}
