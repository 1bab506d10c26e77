//! Tests of the WAL on a failing or full disk.

use std::io::ErrorKind;

use super::*;
use crate::files::testing::DiskOperation;

fn assert_poisoned(wal: &mut Wal) {
    assert!(wal.is_poisoned());
    assert!(matches!(wal.commit(&row_records(90..91)), Err(WalError::Poisoned { .. })));
    assert!(matches!(wal.rotate(), Err(WalError::Poisoned { .. })));
    assert!(matches!(wal.truncate_through(Lsn(9)), Err(WalError::Poisoned { .. })));
    assert!(matches!(wal.close(), Err(WalError::Poisoned { .. })));
}

#[test]
fn failed_write_or_sync_poisons_wal() {
    for op in [DiskOperation::Write, DiskOperation::Sync] {
        let files = MemoryFiles::default();
        let mut wal = open_wal(&files).wal;
        wal.commit(&row_records(1..4)).unwrap();
        files.inject_failure(op, 0, ErrorKind::Other);
        assert!(
            matches!(wal.commit(&row_records(4..6)), Err(WalError::Io { segment: 1, .. })),
            "{op:?}"
        );
        assert_poisoned(&mut wal);
        assert_eq!(wal.last_lsn(), Lsn(3));
        let recovered = open_wal(&files).replayed_records();
        assert!(recovered == row_records(1..4) || recovered == row_records(1..6), "{op:?}");
    }
}

#[test]
fn disk_full_during_sync_poisons_wal() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    files.inject_failure(DiskOperation::Sync, 0, ErrorKind::StorageFull);
    assert!(matches!(wal.commit(&row_records(1..2)), Err(WalError::Io { .. })));
    assert_poisoned(&mut wal);
}

#[test]
fn failed_segment_rotation_poisons_wal() {
    for (op, passes) in [
        (DiskOperation::Write, 0),
        (DiskOperation::Sync, 0),
        (DiskOperation::Rename, 0),
        (DiskOperation::SyncDir, 0),
        (DiskOperation::Sync, 1),
    ] {
        let files = MemoryFiles::default();
        let mut wal = open_wal(&files).wal;
        wal.commit(&row_records(1..4)).unwrap();
        wal.segment_preparer().prepare().unwrap();
        files.inject_failure(op, passes, ErrorKind::Other);
        assert!(matches!(wal.rotate(), Err(WalError::Io { .. })), "{op:?}");
        assert_poisoned(&mut wal);
        let mut opened = open_wal(&files);
        assert_eq!(opened.replayed_records(), row_records(1..4), "{op:?}");
        opened.wal.commit(&row_records(4..40)).unwrap();
        assert_eq!(open_wal(&files).replayed_records(), row_records(1..40), "{op:?}");
    }
}

#[test]
fn failed_segment_preallocation_does_not_poison_wal() {
    for op in
        [DiskOperation::Create, DiskOperation::Write, DiskOperation::Sync, DiskOperation::SyncDir]
    {
        let files = MemoryFiles::default();
        let mut wal = open_wal(&files).wal;
        files.inject_failure(op, 0, ErrorKind::Other);
        assert!(matches!(wal.segment_preparer().prepare(), Err(WalError::Io { segment: 2, .. })));
        assert!(wal.needs_spare_segment() && !wal.is_poisoned(), "{op:?}");
        assert_eq!(files.file_names().len(), 1, "the partial segment must be removed");
        wal.segment_preparer().prepare().unwrap();
        wal.commit(&row_records(1..40)).unwrap();
        assert_eq!(open_wal(&files).replayed_records(), row_records(1..40));
    }
}

#[test]
fn running_out_of_descriptors_does_not_poison_wal() {
    for op in [DiskOperation::Create, DiskOperation::SyncDir] {
        let files = MemoryFiles::default();
        let mut wal = open_wal(&files).wal;
        files.fail_with_emfile(op);
        assert!(
            matches!(wal.commit(&row_records(1..40)), Err(WalError::TooManyOpenFiles)),
            "{op:?}"
        );
        assert!(!wal.is_poisoned() && wal.last_lsn() == Lsn(0), "{op:?}");
        wal.commit(&row_records(1..40)).unwrap();
        assert_eq!(open_wal(&files).replayed_records(), row_records(1..40));
    }
}

/// Commits single rows until one is rejected. Returns that row's number and the error.
fn commit_until_rejected(wal: &mut Wal, from: u64) -> (u64, WalError) {
    for number in from..from + 1000 {
        if let Err(error) = wal.commit(&row_records(number..number + 1)) {
            return (number, error);
        }
    }
    panic!("no commit was rejected");
}

#[test]
fn full_disk_rejects_commits_until_space_is_available() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    files.set_capacity_bytes(Some(2 * SEGMENT_BYTES as usize + 100));
    let (rejected, error) = commit_until_rejected(&mut wal, 1);
    assert!(matches!(error, WalError::DiskFull), "{error}");
    assert!(matches!(wal.segment_preparer().prepare(), Err(WalError::DiskFull)));
    assert!(!wal.is_poisoned() && wal.needs_spare_segment());
    assert_eq!(wal.last_lsn(), Lsn(rejected - 1));
    assert_eq!(files.file_names().len(), 2, "the partial segment must be removed");
    assert_eq!(open_wal(&files.copy()).replayed_records(), row_records(1..rejected));
    files.set_capacity_bytes(None);
    wal.segment_preparer().prepare().unwrap();
    wal.commit(&row_records(rejected..rejected + 20)).unwrap();
    assert_eq!(open_wal(&files).replayed_records(), row_records(1..rejected + 20));
}

#[test]
fn truncation_frees_space_on_full_disk() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    files.set_capacity_bytes(Some(3 * SEGMENT_BYTES as usize));
    let (rejected, _) = commit_until_rejected(&mut wal, 1);
    assert_eq!(wal.truncate_through(wal.last_lsn()).unwrap(), 2);
    wal.commit(&row_records(rejected..rejected + 1)).unwrap();
}

#[test]
fn full_disk_rejects_entire_multi_segment_batch() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    files.set_capacity_bytes(Some(3 * SEGMENT_BYTES as usize));
    assert!(matches!(wal.commit(&row_records(1..100)), Err(WalError::DiskFull)));
    assert_eq!(wal.last_lsn(), Lsn(0));
    wal.commit(&row_records(1..2)).unwrap();
    assert_eq!(open_wal(&files).replayed_records(), row_records(1..2));
}

#[test]
fn existing_wal_opens_on_full_disk() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    files.set_capacity_bytes(Some(SEGMENT_BYTES as usize));
    let (rejected, _) = commit_until_rejected(&mut wal, 1);
    let mut opened = open_wal(&files);
    assert_eq!(opened.replayed_records(), row_records(1..rejected));
    assert!(matches!(opened.wal.commit(&row_records(rejected..50)), Err(WalError::DiskFull)));
}

#[test]
fn new_wal_cannot_be_created_on_full_disk() {
    let files = MemoryFiles::default();
    files.set_capacity_bytes(Some(100));
    assert!(matches!(try_open_wal(&files, 0), Err(WalError::DiskFull)));
    assert!(files.file_names().is_empty());
}

#[test]
fn each_segment_deletion_is_synced_before_the_next() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    wal.commit(&row_records(1..60)).unwrap();
    let segments = segment_names(&files).len();
    files.inject_failure(DiskOperation::SyncDir, 0, ErrorKind::Other);
    assert!(matches!(wal.truncate_through(Lsn(59)), Err(WalError::Io { .. })));
    assert_eq!(segment_names(&files).len(), segments - 1);
    assert_poisoned(&mut wal);
    let opened = try_open_wal(&files, 59).unwrap();
    assert_eq!(opened.wal.last_lsn(), Lsn(59));
}
