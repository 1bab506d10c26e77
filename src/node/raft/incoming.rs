//! The receiving side of a Raft snapshot transfer.
//!
//! Rows are merged into the store chunk by chunk, so the replica's rows are inconsistent until the
//! last chunk is written. In the meantime the replica applies no entries and serves no reads. A
//! special row, the install marker, records that the snapshot is incomplete, so that the replica
//! does not use the inconsistent rows after a crash.
//!
//! During the transfer, the replica keeps its log and continues to vote. It normally cannot be
//! elected, because its log lacks a committed entry (leader completeness, Ongaro 2014, section
//! 3.6.3). However, a later leader may bring the replica's log up to date before the snapshot is
//! complete. The replica may then be the only one that can win an election. It therefore accepts
//! leadership, and transfers the leadership as soon as another replica has caught up.

use coterie_core::message::{SnapshotChunk, SnapshotRejection};
use coterie_core::types::{PartitionId, ReplicaId, Row, Timestamp};

use crate::replica::group_rows::snapshot_install_marker_row;

/// Ticks after which an unacknowledged chunk is resent.
pub(super) const RESEND_TICKS: u64 = 40;

/// A snapshot transfer is considered abandoned if no chunk arrives for this many ticks. The period
/// is long enough for the sender to resend a chunk several times.
const ABANDON_TICKS: u64 = 4 * RESEND_TICKS;

/// The state of a snapshot that is being received.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    /// The ID of the transfer, as given in its chunks.
    transfer: u64,
    from: ReplicaId,
    next_chunk_number: u32,
    /// Whether a chunk is being written to the WAL.
    writing: bool,
    last_chunk_tick: u64,
}

/// How a replica handles a snapshot chunk that it has received.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChunkAction {
    /// Write the chunk's rows to the WAL, then acknowledge the chunk.
    Accept,
    /// Do not reply yet, because a chunk is still being written.
    Wait,
    /// Reply with the number of the expected chunk, or with a rejection.
    Reply(Result<u32, SnapshotRejection>),
}

impl IncomingSnapshot {
    /// Starts receiving the snapshot that `chunk` belongs to. Returns `None` unless `chunk` is the
    /// snapshot's first chunk.
    pub(crate) fn start(chunk: &SnapshotChunk, now: u64) -> Option<IncomingSnapshot> {
        let transfer = chunk.transfer;
        let from = chunk.from;
        let last_chunk_tick = now;
        let started = IncomingSnapshot {
            transfer,
            from,
            next_chunk_number: 0,
            writing: false,
            last_chunk_tick,
        };
        (chunk.number == 0).then_some(started)
    }

    pub(crate) fn is_same_transfer(&self, chunk: &SnapshotChunk) -> bool {
        (self.transfer, self.from) == (chunk.transfer, chunk.from)
    }

    /// Returns whether the sender has been silent for so long that it must have given up.
    pub(crate) fn is_abandoned(&self, now: u64) -> bool {
        !self.writing && now >= self.last_chunk_tick + ABANDON_TICKS
    }

    pub(crate) fn check_chunk(&mut self, chunk: &SnapshotChunk, now: u64) -> ChunkAction {
        self.last_chunk_tick = now;
        if !chunk.has_valid_checksum() {
            return ChunkAction::Reply(Err(SnapshotRejection::ChecksumMismatch));
        }
        if chunk.number != self.next_chunk_number {
            return ChunkAction::Reply(Ok(self.next_chunk_number));
        }
        if std::mem::replace(&mut self.writing, true) {
            return ChunkAction::Wait;
        }
        ChunkAction::Accept
    }

    /// Records that the accepted chunk is durable, and returns the number of the next one.
    pub(crate) fn on_chunk_written(&mut self) -> u32 {
        self.writing = false;
        self.next_chunk_number += 1;
        self.next_chunk_number
    }
}

/// Splits a snapshot chunk's rows into WAL records of at most `max_record_bytes`. A row that
/// exceeds this limit by itself gets a record of its own.
///
/// The install marker, a row that flags the snapshot as incomplete, is set before the rows of the
/// first chunk and cleared after the rows of the last chunk. `set_at` and `cleared_at` are the
/// timestamps of these two writes.
pub(crate) fn split_chunk_into_wal_records(
    chunk: &SnapshotChunk,
    set_at: Timestamp,
    cleared_at: Timestamp,
    max_record_bytes: usize,
) -> Vec<Vec<(PartitionId, Row)>> {
    let partition = chunk.group.partition();
    let set_marker = (chunk.number == 0).then(|| snapshot_install_marker_row(set_at, true));
    let clear_marker = chunk.last.then(|| snapshot_install_marker_row(cleared_at, false));
    let mut records = vec![Vec::new()];
    let mut bytes = 0;
    for row in set_marker.into_iter().chain(chunk.rows.iter().cloned()).chain(clear_marker) {
        bytes += row.cost_bytes();
        if bytes > max_record_bytes / 2 {
            bytes = row.cost_bytes();
            records.push(Vec::new());
        }
        records
            .last_mut()
            .expect("invariant: there is always at least one record")
            .push((partition, row));
    }
    records.retain(|rows| !rows.is_empty());
    records
}

#[cfg(test)]
mod tests {
    use coterie_core::message::ChunkRoute;
    use coterie_core::raft::entry::{LogPosition, LogStart};
    use coterie_core::raft::membership::Membership;
    use coterie_core::types::{GroupId, LogIndex, NodeId};

    use super::*;

    fn sample_chunk(transfer: u64, number: u32, last: bool) -> SnapshotChunk {
        let route = ChunkRoute { group: GroupId(1), from: ReplicaId(1), to: ReplicaId(2) };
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
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 1, false), 0), ChunkAction::Reply(Ok(0)));
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 0, false), 0), ChunkAction::Accept);
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 0, false), 0), ChunkAction::Wait);
        assert_eq!(incoming.on_chunk_written(), 1);
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 0, false), 0), ChunkAction::Reply(Ok(1)));
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 1, true), 0), ChunkAction::Accept);
    }

    #[test]
    fn idle_transfer_is_abandoned_unless_a_chunk_is_being_written() {
        let mut incoming = IncomingSnapshot::start(&sample_chunk(7, 0, false), 10).unwrap();
        assert!(!incoming.is_abandoned(10 + ABANDON_TICKS - 1));
        assert!(incoming.is_abandoned(10 + ABANDON_TICKS));
        assert_eq!(incoming.check_chunk(&sample_chunk(7, 0, false), 20), ChunkAction::Accept);
        assert!(!incoming.is_abandoned(20 + ABANDON_TICKS));
        incoming.on_chunk_written();
        assert!(incoming.is_abandoned(20 + ABANDON_TICKS));
    }

    #[test]
    fn corrupt_chunk_is_rejected() {
        let mut incoming = IncomingSnapshot::start(&sample_chunk(7, 0, false), 0).unwrap();
        let mut corrupt = sample_chunk(7, 0, false);
        corrupt.checksum ^= 1;
        let rejection = ChunkAction::Reply(Err(SnapshotRejection::ChecksumMismatch));
        assert_eq!(incoming.check_chunk(&corrupt, 0), rejection);
    }

    #[test]
    fn install_marker_is_set_by_first_chunk_and_cleared_by_last() {
        let markers = |chunk: &SnapshotChunk| -> Vec<bool> {
            let records = split_chunk_into_wal_records(chunk, Timestamp(5), Timestamp(6), 1 << 20);
            records.iter().flatten().map(|(_, row)| row.record.value.is_some()).collect()
        };
        assert_eq!(markers(&sample_chunk(1, 0, false)), vec![true]);
        assert_eq!(markers(&sample_chunk(1, 1, false)), Vec::<bool>::new());
        assert_eq!(markers(&sample_chunk(1, 2, true)), vec![false]);
        assert_eq!(markers(&sample_chunk(1, 0, true)), vec![true, false]);
    }
}
