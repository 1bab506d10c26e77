//! Tests of the hint log under corruption, torn writes and disk faults.

use std::io::ErrorKind;

use super::*;
use crate::files::testing::DiskOperation;
use crate::wal::encoding::SEGMENT_HEADER_BYTES;

/// Opens a hint log whose files are corrupt, and returns the number of hints that were lost.
/// Asserts that the remaining hints are in order and that any loss is reported.
fn count_missing_hints(corrupt: &MemoryFiles) -> usize {
    let (log, report) = open_hint_log(corrupt);
    let recovered = read_row_numbers(&log, A);
    assert!(
        recovered.is_sorted_by(|a, b| a < b)
            && recovered.iter().all(|number| (1..30).contains(number))
    );
    let missing = 29 - recovered.len();
    let reported = !report.corrupt_segments.is_empty() || report.truncated_bytes > 0;
    assert!(missing == 0 || reported, "{missing} hints lost silently");
    missing
}

#[test]
fn bit_flips_are_reported_and_corrupt_segment_header_loses_no_hints() {
    for intact in [false, true].map(|encrypted| write_sample_hints(MemoryFiles::new(encrypted))) {
        for name in intact.file_names() {
            // Flip every third bit, one at a time. This covers every byte, and each of the eight
            // bit positions, at a third of the cost of flipping all bits.
            for bit in (0..intact.file_contents(&name).len() * 8).step_by(3) {
                let corrupt = intact.copy();
                corrupt.edit_file(&name, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
                let in_header = bit / 8 < SEGMENT_HEADER_BYTES;
                assert_eq!(count_missing_hints(&corrupt) == 0, in_header, "{name} {bit}");
            }
        }
    }
}

/// Truncating a segment file is reported, unless the cut falls exactly between two entries of the
/// last segment. Such a cut cannot be detected.
#[test]
fn truncation_is_reported_except_at_final_entry_boundary() {
    let intact = disk_with_hints();
    let (last, others) =
        intact.file_names().split_last().map(|(a, b)| (a.clone(), b.to_vec())).unwrap();
    for name in others {
        for len in 0..intact.file_contents(&name).len() {
            let corrupt = intact.copy();
            corrupt.edit_file(&name, |bytes| bytes.truncate(len));
            assert!(count_missing_hints(&corrupt) > 0, "{name} {len}");
        }
    }
    for cut in 1..50 {
        let corrupt = intact.copy();
        corrupt.edit_file(&last, |bytes| bytes.truncate(bytes.len() - cut));
        assert_eq!(count_missing_hints(&corrupt), 1);
        assert_eq!(
            open_hint_log(&corrupt).1.truncated_bytes,
            0,
            "the previous open must have truncated the tail"
        );
    }
}

#[test]
fn missing_segment_is_reported() {
    let intact = disk_with_hints();
    let names = intact.file_names();
    for name in &names[1..names.len() - 1] {
        let corrupt = intact.copy();
        corrupt.remove(name).unwrap();
        assert!(count_missing_hints(&corrupt) > 0);
    }
}

#[test]
fn unreadable_segment_is_quarantined() {
    let files = disk_with_hints();
    let name = files.file_names()[1].clone();
    files.edit_file(&name, |bytes| bytes[SEGMENT_HEADER_BYTES..].fill(0xff));
    let (log, report) = open_hint_log(&files);
    assert!(report.corrupt_segments.contains(&name.replace("hints/", "")));
    assert!(files.file_names().contains(&format!("{name}.damaged")));
    log.acknowledge(A, 29).unwrap();
    assert_eq!(files.file_names(), [format!("{name}.damaged")]);
    log.remove_quarantined().unwrap();
    assert_eq!(files.file_names(), [""; 0]);
}

#[test]
fn corruption_found_during_read_is_skipped() {
    let files = disk_with_hints();
    let (log, _) = open_hint_log(&files);
    let second = files.file_names()[1].clone();
    let third = files.file_names()[2].clone();
    let first_read = log.read(A, 0, 100).unwrap();
    files.edit_file(&second, |bytes| *bytes.last_mut().unwrap() ^= 1);
    files.edit_file(&third, |bytes| bytes[SEGMENT_HEADER_BYTES] ^= 1);
    let recovered = read_row_numbers(&log, A);
    assert!(recovered.len() < 28 && recovered.contains(&1) && recovered.contains(&29));
    assert_eq!(read_row_numbers(&log, A), recovered, "a second read must return the same hints");
    assert_eq!(log.stats_by_target()[0].hints as usize, recovered.len());
    assert!(files.file_names().contains(&format!("{third}.damaged")));
    assert!(!first_read.is_empty());
}

#[test]
fn segment_with_newer_format_is_rejected() {
    let files = disk_with_hints();
    let name = files.file_names()[0].clone();
    files.edit_file(&name, |bytes| {
        bytes[8] = 4;
        let crc = crc32c::crc32c(&bytes[..36]);
        bytes[36..40].copy_from_slice(&crc.to_le_bytes());
    });
    let error = HintLog::open(Arc::new(files), MAX_SEGMENT_BYTES).err().unwrap();
    assert!(matches!(error, HintLogError::UnknownFormat { got: 4, .. }), "{error}");
}

#[test]
fn hints_stay_buffered_while_disk_is_full() {
    let files = MemoryFiles::default();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 1..4);
    log.flush().unwrap();
    append_numbered_hints(&log, A, 4..40);
    files.set_capacity_bytes(Some(900));
    for _ in 0..3 {
        assert!(matches!(log.flush(), Err(HintLogError::Io { .. })));
        assert!(log.buffered_bytes() > 0);
        assert_eq!(read_row_numbers(&log, A), range_to_vec(1..40));
    }
    files.set_capacity_bytes(None);
    log.flush().unwrap();
    let (log, report) = open_hint_log(&files);
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1..40));
    assert_eq!(report.corrupt_segments.len(), 0, "failed writes must leave no partial data");
}

#[test]
fn failed_disk_operation_loses_no_hints() {
    for op in
        [DiskOperation::Create, DiskOperation::Write, DiskOperation::Sync, DiskOperation::SyncDir]
    {
        for passes in 0..3 {
            let files = MemoryFiles::default();
            let (log, _) = open_hint_log(&files);
            append_numbered_hints(&log, A, 1..20);
            files.inject_failure(op, passes, ErrorKind::Other);
            assert!(log.flush().is_err(), "{op:?} {passes}");
            assert_eq!(read_row_numbers(&log, A), range_to_vec(1..20), "{op:?} {passes}");
            append_numbered_hints(&log, A, 20..30);
            log.flush().unwrap();
            assert_eq!(
                read_row_numbers(&open_hint_log(&files).0, A),
                range_to_vec(1..30),
                "{op:?} {passes}"
            );
        }
    }
}

#[test]
fn write_failure_for_one_target_node_does_not_block_others() {
    let files = MemoryFiles::default();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 1..3);
    append_numbered_hints(&log, B, 1..3);
    files.inject_failure(DiskOperation::Create, 0, ErrorKind::Other);
    assert!(log.flush().is_err());
    assert_eq!(pending_hint_count(&open_hint_log(&files).0), 2);
}

#[test]
fn partial_write_is_rolled_back() {
    let files = MemoryFiles::default();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 1..2);
    log.flush().unwrap();
    append_numbered_hints(&log, A, 2..4);
    files.inject_failure(DiskOperation::Write, 0, ErrorKind::Other);
    assert!(log.flush().is_err());
    log.flush().unwrap();
    let (log, report) = open_hint_log(&files);
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1..4));
    assert_eq!((pending_hint_count(&log), report.corrupt_segments.len()), (3, 0));
}

#[test]
fn deleted_segment_does_not_block_later_hints() {
    let files = disk_with_hints();
    let (log, _) = open_hint_log(&files);
    files.remove(&files.file_names()[0]).unwrap();
    assert!(log.read(A, 0, 200).is_err());
    assert_eq!(read_row_numbers(&log, A).last(), Some(&29));
}
