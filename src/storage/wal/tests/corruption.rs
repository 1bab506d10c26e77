//! WAL corruption tests. No matter how the files are corrupted, recovery must do one of three
//! things: return all records, report that it discarded the end of the WAL, or fail with the
//! location of the corruption.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::files::testing::run_with_seeds;

/// An intact WAL with several segments, for tests to corrupt.
struct IntactWal {
    files: MemoryFiles,
    records: Vec<WalRecord>,
    /// The number of records in the last commit.
    last_batch: usize,
    closed: bool,
}

impl IntactWal {
    fn new(closed: bool) -> IntactWal {
        IntactWal::with_files(MemoryFiles::default(), closed)
    }

    fn with_files(files: MemoryFiles, closed: bool) -> IntactWal {
        let records = row_records(1..27);
        let last_batch = 2;
        let mut wal = open_wal(&files).wal;
        for batch in records.chunks(3) {
            wal.commit(batch).unwrap();
        }
        if closed {
            wal.close().unwrap();
        }
        assert!(wal.stats().segments >= 3);
        IntactWal { files, records, last_batch, closed }
    }

    /// Returns four intact WALs, one for each combination of encrypted or plaintext, and cleanly
    /// closed or not.
    fn all_variants() -> [IntactWal; 4] {
        [(false, false), (false, true), (true, false), (true, true)]
            .map(|(encrypted, closed)| IntactWal::with_files(MemoryFiles::new(encrypted), closed))
    }

    fn is_last_segment(&self, name: &str) -> bool {
        segment_names(&self.files).last().is_some_and(|last| last == name)
    }
}

/// The result of opening a corrupted WAL.
#[derive(Debug, PartialEq, Eq)]
enum RecoveryOutcome {
    Complete,
    Rejected,
    /// Recovery discarded this many records at the end of the WAL.
    Truncated {
        records: usize,
    },
}

/// Opens `corrupt`, a corrupted copy of the WAL `intact`, and classifies the result of recovery.
/// Panics if any record was lost without being reported.
fn check_recovery(intact: &IntactWal, corrupt: &MemoryFiles) -> RecoveryOutcome {
    let opened = match try_open_wal(corrupt, 0) {
        Ok(opened) => opened,
        Err(WalError::Corrupt { .. }) => return RecoveryOutcome::Rejected,
        Err(other) => panic!("{other}"),
    };
    let recovered = opened.replayed_records();
    assert_eq!(opened.recovery.first_lsn, Lsn(1));
    assert_eq!(recovered, intact.records[..recovered.len()], "an altered record was replayed");
    let records = intact.records.len() - recovered.len();
    assert!(records == 0 || opened.recovery.truncated_bytes > 0, "{records} records lost silently");
    assert!(records == 0 || !opened.recovery.closed);
    match records {
        0 => RecoveryOutcome::Complete,
        records => RecoveryOutcome::Truncated { records },
    }
}

/// Like `check_recovery`, for a WAL with a single corruption in the segment file `name`. Also
/// asserts that recovery discards at most the last batch, and only if the WAL was not closed
/// cleanly.
fn check_single_corruption(
    intact: &IntactWal,
    corrupt: &MemoryFiles,
    name: &str,
) -> RecoveryOutcome {
    let outcome = check_recovery(intact, corrupt);
    if let RecoveryOutcome::Truncated { records } = outcome {
        assert_eq!(records, intact.last_batch);
        assert!(!intact.closed, "a cleanly closed WAL was truncated");
        assert!(intact.is_last_segment(name), "a segment other than the last was truncated");
    }
    outcome
}

fn count_outcomes(outcomes: &[RecoveryOutcome]) -> [usize; 3] {
    let count = |predicate: fn(&RecoveryOutcome) -> bool| {
        outcomes.iter().filter(|outcome| predicate(outcome)).count()
    };
    [
        count(|outcome| matches!(outcome, RecoveryOutcome::Complete)),
        count(|outcome| matches!(outcome, RecoveryOutcome::Rejected)),
        count(|outcome| matches!(outcome, RecoveryOutcome::Truncated { .. })),
    ]
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn every_bit_flip_is_harmless_or_reported() {
    for intact in IntactWal::all_variants() {
        let mut outcomes = Vec::new();
        for name in segment_names(&intact.files) {
            for bit in 0..SEGMENT_BYTES as usize * 8 {
                let corrupt = intact.files.copy();
                corrupt.edit_file(&name, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
                outcomes.push(check_single_corruption(&intact, &corrupt, &name));
            }
        }
        let [complete, rejected, truncated] = count_outcomes(&outcomes);
        assert!(complete > 0 && rejected > complete, "{complete} {rejected} {truncated}");
        assert_eq!(truncated > 0, !intact.closed);
    }
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn segment_file_truncated_at_any_length_is_rejected() {
    for intact in IntactWal::all_variants() {
        for name in segment_names(&intact.files) {
            for len in 0..SEGMENT_BYTES as usize {
                let corrupt = intact.files.copy();
                corrupt.edit_file(&name, |bytes| bytes.truncate(len));
                assert_eq!(
                    check_single_corruption(&intact, &corrupt, &name),
                    RecoveryOutcome::Rejected,
                    "{name} {len}"
                );
            }
        }
    }
}

#[test]
fn torn_last_frame_is_discarded_and_wal_stays_writable() {
    let intact = IntactWal::new(false);
    let last = segment_names(&intact.files).pop().unwrap();
    let end = intact.files.file_contents(&last).iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let last_frame =
        24 + intact.records[24..].iter().map(|record| record.encoded_len()).sum::<usize>();
    for intact_bytes in 1..last_frame {
        let torn = intact.files.copy();
        torn.edit_file(&last, |bytes| bytes[end - last_frame + intact_bytes..].fill(0));
        assert_eq!(
            check_single_corruption(&intact, &torn, &last),
            RecoveryOutcome::Truncated { records: 2 },
            "{intact_bytes}"
        );
        let mut opened = open_wal(&torn);
        assert_eq!(
            opened.recovery.truncated_bytes, 0,
            "the previous open must have erased the tail"
        );
        opened.wal.commit(&row_records(25..26)).unwrap();
        assert_eq!(open_wal(&torn).replayed_records(), row_records(1..26));
    }
}

#[test]
fn zeroed_frame_before_valid_frames_is_rejected() {
    for intact in IntactWal::all_variants() {
        let names = segment_names(&intact.files).into_iter();
        for name in names.filter(|name| intact.closed || !intact.is_last_segment(name)) {
            let corrupt = intact.files.copy();
            let first_frame = 40..40 + 24 + 60;
            corrupt.edit_file(&name, |bytes| bytes[first_frame.clone()].fill(0));
            assert_eq!(check_recovery(&intact, &corrupt), RecoveryOutcome::Rejected, "{name}");
        }
    }
}

#[test]
fn missing_segment_is_rejected() {
    let intact = IntactWal::new(true);
    for name in &segment_names(&intact.files)[1..] {
        let corrupt = intact.files.copy();
        corrupt.remove(name).unwrap();
        assert_eq!(check_recovery(&intact, &corrupt), RecoveryOutcome::Rejected, "{name}");
    }
}

#[test]
fn missing_first_segment_is_rejected_or_reported() {
    let intact = IntactWal::new(true);
    intact.files.remove(&segment_names(&intact.files)[0]).unwrap();
    let opened = open_wal(&intact.files);
    let first = opened.recovery.first_lsn;
    assert!(
        first > Lsn(1),
        "with an empty engine, the caller must be able to detect the missing prefix"
    );
    assert!(matches!(try_open_wal(&intact.files, 1), Err(WalError::Corrupt { .. })));
    assert!(try_open_wal(&intact.files, first.0 - 1).is_ok());
}

#[test]
fn wal_ending_before_engine_checkpoint_is_rejected() {
    let intact = IntactWal::new(false);
    assert!(try_open_wal(&intact.files, 26).is_ok());
    assert!(matches!(try_open_wal(&intact.files, 27), Err(WalError::Corrupt { .. })));
    let missing = try_open_wal(&MemoryFiles::default(), 1);
    assert!(matches!(missing, Err(WalError::Corrupt { segment: 1, .. })));
}

#[test]
fn swapped_segments_are_rejected() {
    let intact = IntactWal::new(false);
    let names = segment_names(&intact.files);
    let corrupt = intact.files.copy();
    corrupt.set_file_contents(&names[0], intact.files.file_contents(&names[1]));
    corrupt.set_file_contents(&names[1], intact.files.file_contents(&names[0]));
    assert_eq!(check_recovery(&intact, &corrupt), RecoveryOutcome::Rejected);
}

#[test]
fn corruption_error_has_segment_and_offset() {
    let intact = IntactWal::new(false);
    intact.files.edit_file(&segment_names(&intact.files)[1], |bytes| bytes[45] ^= 1);
    let error = try_open_wal(&intact.files, 0).err().unwrap();
    assert!(matches!(error, WalError::Corrupt { segment: 2, offset: 40, .. }), "{error}");
}

#[test]
fn unknown_record_kind_is_reported() {
    let files = MemoryFiles::default();
    open_wal(&files).wal.commit(&row_records(1..2)).unwrap();
    let mut frame = Vec::new();
    frame::start_frame(&mut frame);
    frame.push(32);
    frame::finish_frame(&mut frame, 1, FrameKind::Data, Lsn(1), 1);
    files.edit_file(&segment_names(&files)[0], |bytes| {
        bytes[40..].fill(0);
        bytes[40..40 + frame.len()].copy_from_slice(&frame);
    });
    let error = try_open_wal(&files, 0).err().unwrap();
    let is_expected = matches!(error, WalError::UnknownRecord { segment: 1, offset: 40, kind: 32 });
    assert!(is_expected, "{error}");
}

/// Applies one random corruption to a random segment.
fn corrupt_random_segment(files: &MemoryFiles, rng: &mut StdRng) {
    let names = segment_names(files);
    let name = &names[rng.random_range(0..names.len())];
    let len = files.file_contents(name).len();
    if len == 0 {
        return;
    }
    let offset = rng.random_range(0..len);
    let max_bytes = (len - offset).min(100);
    match rng.random_range(0..20) {
        0 => files.edit_file(name, |bytes| bytes.truncate(offset)),
        1 => files.edit_file(name, |bytes| bytes.extend_from_slice(&[0; 7])),
        2..6 => {
            let garbage: Vec<u8> = (0..max_bytes).map(|_| rng.random_range(1..=255)).collect();
            files.edit_file(name, |bytes| {
                bytes[offset..offset + max_bytes].copy_from_slice(&garbage)
            });
        }
        6..9 => {
            // Copy a range, which may contain valid frames, to another offset in the same file.
            let from = rng.random_range(0..=len - max_bytes);
            files.edit_file(name, |bytes| bytes.copy_within(from..from + max_bytes, offset));
        }
        _ => files.edit_file(name, |bytes| bytes[offset] ^= 1 << rng.random_range(0..8)),
    }
}

#[test]
fn multiple_corruptions_never_cause_unreported_data_loss() {
    let logs = IntactWal::all_variants();
    run_with_seeds("multiple_corruptions_are_never_silent", 1000, |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let intact = &logs[rng.random_range(0..2)];
        let corrupt = intact.files.copy();
        for _ in 0..rng.random_range(1..5) {
            corrupt_random_segment(&corrupt, &mut rng);
        }
        check_recovery(intact, &corrupt);
    });
}
