//! The entry point of the `wal` fuzz target.

use coterie_core::types::Lsn;

use crate::files::testing::MemoryFiles;
use crate::wal::frame::{FrameKind, finish_frame, start_frame};
use crate::wal::record::WalRecord;
use crate::wal::recovery::recover;
use crate::wal::segment::{SegmentHeader, active_or_sealed_segment_path, segment_size_for};

const SEGMENT: u64 = 1;
const FIRST_LSN: Lsn = Lsn(1);

/// Recovers a WAL that contains `data`.
///
/// A fuzzer rarely finds a matching checksum. `data` is therefore tried in three positions: as a
/// whole segment, after a valid segment header, and as the payload of a valid frame.
///
/// # Panics
///
/// Panics if a recovered record does not survive a round trip.
pub fn wal(data: &[u8]) {
    recover_segment(data.to_vec());
    recover_segment(with_segment_header(data));
    if let Some((records, payload)) = data.split_first() {
        let mut frame = Vec::new();
        start_frame(&mut frame);
        frame.extend_from_slice(payload);
        finish_frame(&mut frame, SEGMENT, FrameKind::Data, FIRST_LSN, usize::from(*records));
        recover_segment(with_segment_header(&frame));
    }
}

fn with_segment_header(frames: &[u8]) -> Vec<u8> {
    let capacity = segment_size_for(frames.len() as u64);
    let header =
        SegmentHeader { segment: SEGMENT, first_lsn: FIRST_LSN, capacity, encrypted: false };
    let mut segment = header.encode();
    segment.extend_from_slice(frames);
    segment.resize(capacity as usize, 0);
    segment
}

fn recover_segment(segment: Vec<u8>) {
    let files = MemoryFiles::new(false);
    files.set_file_contents(&active_or_sealed_segment_path(SEGMENT), segment);
    let _ = recover(&files, Lsn(0), &mut |_, record| {
        let mut encoded = Vec::new();
        record.encode(&mut encoded);
        assert_eq!(WalRecord::decode(&encoded).ok(), Some(record));
        Ok(())
    });
}
