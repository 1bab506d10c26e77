//! Tests of the hint log without faults.

use super::*;
use crate::encryption::testing::fixed_key_cipher;

#[test]
fn flushed_and_buffered_hints_are_read_in_order() {
    let (log, _) = open_hint_log(&MemoryFiles::default());
    append_numbered_hints(&log, A, 1..20);
    log.flush().unwrap();
    append_numbered_hints(&log, A, 20..25);
    append_numbered_hints(&log, B, 100..103);
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1..25));
    assert_eq!(read_row_numbers(&log, B), range_to_vec(100..103));
    let sequences: Vec<u64> = read_all_hints(&log, A, 0).iter().map(|hint| hint.sequence).collect();
    assert_eq!(sequences, range_to_vec(1..25));
    assert_eq!(
        row_number_of_hint(&log.read(A, 17, 1).unwrap()[0]),
        18,
        "a read must return at least one hint"
    );
    assert!(log.read(HintQueueId { target: NodeId(9), ..A }, 0, 100).unwrap().is_empty());
}

#[test]
fn reading_hints_respects_byte_limit() {
    let (log, _) = open_hint_log(&disk_with_hints());
    let bytes = |batch: &[Hint]| -> usize {
        batch.iter().map(|hint| entry::encoded_entry_size(&hint.rows)).sum()
    };
    for max_bytes in [100, 200, 500, 1000] {
        let batch = log.read(A, 0, max_bytes).unwrap();
        assert!(bytes(&batch) <= max_bytes);
        let one_more = log.read(A, batch.last().unwrap().sequence, 1).unwrap();
        assert!(
            bytes(&batch) + bytes(&one_more) > max_bytes,
            "another hint would have fit in the batch"
        );
    }
}

#[test]
fn appending_a_hint_does_no_io() {
    let files = MemoryFiles::default();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 1..5);
    assert!(files.file_names().is_empty());
    assert!(log.buffered_bytes() > 0);
    log.flush().unwrap();
    assert_eq!(log.buffered_bytes(), 0);
    assert_eq!(files.file_names().len(), 1);
}

#[test]
fn hints_and_sequence_numbers_survive_restart() {
    let files = disk_with_hints();
    let (log, report) = open_hint_log(&files);
    assert_eq!((pending_hint_count(&log), report.truncated_bytes), (29, 0));
    assert!(report.corrupt_segments.is_empty());
    assert!(files.file_names().len() > 2);
    assert_eq!(append_numbered_hint(&log, A, 30), 30);
    log.flush().unwrap();
    assert_eq!(read_row_numbers(&open_hint_log(&files).0, A), range_to_vec(1..31));
}

#[test]
fn acknowledged_segments_are_deleted() {
    let files = disk_with_hints();
    let (log, _) = open_hint_log(&files);
    let before = files.file_names().len();
    let bytes = log.bytes_for_target(A.target);
    log.acknowledge(A, 15).unwrap();
    assert!(files.file_names().len() < before && log.bytes_for_target(A.target) < bytes);
    assert_eq!(read_row_numbers(&log, A), range_to_vec(16..30));
    assert_eq!(log.stats_by_target()[0].hints, 14);
    log.acknowledge(A, 29).unwrap();
    assert!(files.file_names().is_empty() && log.stats_by_target().is_empty());
    assert_eq!((log.bytes_for_target(A.target), read_row_numbers(&log, A)), (0, vec![]));
    assert_eq!(
        append_numbered_hint(&log, A, 30),
        30,
        "sequence numbers must continue within a run"
    );
}

#[test]
fn hints_acknowledged_before_flush_are_not_written() {
    let files = MemoryFiles::default();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 1..3);
    log.flush().unwrap();
    append_numbered_hints(&log, A, 3..6);
    log.acknowledge(A, 4).unwrap();
    log.flush().unwrap();
    assert_eq!(log.buffered_bytes(), 0);
    assert_eq!(read_row_numbers(&open_hint_log(&files).0, A), [5]);
}

#[test]
fn acknowledging_future_sequence_numbers_does_not_hide_later_hints() {
    let (log, _) = open_hint_log(&MemoryFiles::default());
    append_numbered_hints(&log, A, 1..3);
    log.acknowledge(A, 1000).unwrap();
    append_numbered_hints(&log, A, 3..5);
    assert_eq!(read_row_numbers(&log, A), [3, 4]);
}

#[test]
fn discarding_all_hints_for_one_node_keeps_hints_for_other_nodes() {
    let files = disk_with_hints();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, B, 1..3);
    append_numbered_hints(&log, A, 30..35);
    log.acknowledge(A, u64::MAX).unwrap();
    assert_eq!((read_row_numbers(&log, A), read_row_numbers(&log, B)), (vec![], vec![1, 2]));
    assert!(files.file_names().is_empty());
    log.flush().unwrap();
    assert_eq!(pending_hint_count(&open_hint_log(&files).0), 2);
}

#[test]
fn hint_count_and_size_are_reported_per_target_node() {
    let (log, _) = open_hint_log(&MemoryFiles::default());
    append_numbered_hints(&log, B, 7..10);
    append_numbered_hints(&log, A, 3..5);
    log.flush().unwrap();
    append_numbered_hints(&log, A, 1..2);
    let [a, b] = log.stats_by_target()[..] else { panic!("expected two targets") };
    assert_eq!((a.target, a.hints, b.target, b.hints), (A.target, 3, B.target, 3));
    assert_eq!(
        (a.bytes, b.bytes),
        (log.bytes_for_target(A.target), log.bytes_for_target(B.target))
    );
}

#[test]
fn large_hints_are_read_across_read_buffer_boundaries() {
    let files = MemoryFiles::default();
    let (log, _) = HintLog::open(Arc::new(files.clone()), 1 << 20).unwrap();
    let mut sizes = Vec::new();
    for number in 0..12 {
        let mut large = numbered_row(number);
        let size = [100, 70_000, 30_000, 150_000][number as usize % 4];
        large.record.value = Some(vec![b'x'; size].into());
        sizes.push(size);
        log.append(A, large, 0);
    }
    log.flush().unwrap();
    let found = read_all_hints(&log, A, 0).into_iter();
    assert_eq!(found.map(|hint| hint.rows.first.record.value_len()).collect::<Vec<_>>(), sizes);
}

#[test]
fn flushed_hints_survive_power_loss() {
    for seed in 0..20 {
        let files = MemoryFiles::default();
        let (log, _) = open_hint_log(&files);
        append_numbered_hints(&log, A, 1..10);
        log.flush().unwrap();
        append_numbered_hints(&log, A, 10..20);
        append_numbered_hints(&log, B, 1..3);
        log.flush().unwrap();
        let (log, _) = open_hint_log(&files.after_power_loss(seed));
        assert_eq!(
            (read_row_numbers(&log, A), read_row_numbers(&log, B)),
            (range_to_vec(1..20), range_to_vec(1..3))
        );
    }
}

#[test]
fn plaintext_hints_are_read_and_new_hints_are_encrypted() {
    let files = disk_with_hints().with_cipher(Some(fixed_key_cipher()));
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 30..40);
    log.flush().unwrap();
    let (log, _) = open_hint_log(&files);
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1..40));
    assert!(log.has_plaintext());
    log.acknowledge(A, 29).unwrap();
    assert!(!log.has_plaintext());
    let contains_plaintext =
        |name: &String| files.file_contents(name).windows(4).any(|window| window == b"key-");
    assert!(!files.file_names().is_empty() && !files.file_names().iter().any(contains_plaintext));
}

#[test]
fn concurrent_append_flush_and_read_preserve_order() {
    let (log, _) = open_hint_log(&MemoryFiles::default());
    std::thread::scope(|scope| {
        scope.spawn(|| append_numbered_hints(&log, A, 1..2000));
        scope.spawn(|| (0..100).for_each(|_| log.flush().unwrap()));
        for _ in 0..50 {
            let found: Vec<u64> =
                log.read(A, 0, 1 << 20).unwrap().iter().map(row_number_of_hint).collect();
            assert_eq!(found, range_to_vec(1..found.len() as u64 + 1));
        }
    });
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1..2000));
}

#[test]
fn space_is_released_from_the_oldest_spare_or_expired_hints() {
    let spare = HintQueueId { kind: HintKind::Spare, ..A };
    let files = disk_with_hints();
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, spare, 30..60);
    log.flush().unwrap();
    let (log, report) = open_hint_log(&files);
    assert_eq!(report, HintRecoveryReport::default());

    let dropped = log.release_space(1, 0).unwrap()[&spare];
    assert!((1..30).contains(&dropped), "{dropped}");
    assert_eq!(read_row_numbers(&log, spare), range_to_vec(30 + dropped..60));
    assert_eq!(log.release_space(u64::MAX, 0).unwrap()[&spare], 30 - dropped);
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1..30));
    assert_eq!(log.fallback_hint_count(), 29);

    let expired = log.release_space(u64::MAX, 1020).unwrap()[&A];
    assert!((1..20).contains(&expired), "{expired}");
    assert_eq!(read_row_numbers(&log, A), range_to_vec(1 + expired..30));
}
