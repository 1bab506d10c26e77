//! Tests of the WAL without faults.

use coterie_core::types::sealing::SecretKey;
use coterie_core::types::{GroupId, ReplicaId};

use super::*;
use crate::disk::DiskFiles;
use crate::encryption::Cipher;
use crate::encryption::testing::{counting_random_source, fixed_key_cipher};

#[test]
fn new_wal_is_empty() {
    let files = MemoryFiles::default();
    let opened = open_wal(&files);
    assert_eq!(opened.wal.last_lsn(), Lsn(0));
    assert_eq!(
        opened.recovery,
        WalRecoveryReport { segments: 1, first_lsn: Lsn(1), ..WalRecoveryReport::default() }
    );
}

#[test]
fn committed_records_are_replayed_in_order() {
    let files = MemoryFiles::default();
    let mut records = row_records(1..40);
    records.push(WalRecord::DropKeyspace(KeyspaceId(5)));
    let mut wal = open_wal(&files).wal;
    for (index, batch) in records.chunks(3).enumerate() {
        let last = (index * 3 + batch.len()) as u64;
        assert_eq!(wal.commit(batch).unwrap(), Lsn(last));
    }
    let opened = open_wal(&files);
    assert_eq!(opened.replayed_records(), records);
    let lsns: Vec<u64> = opened.replayed.iter().map(|(lsn, _)| lsn.0).collect();
    assert_eq!(lsns, (1..=40).collect::<Vec<_>>());
    assert!(opened.recovery.segments > 2);
    assert_eq!((opened.recovery.records, opened.recovery.truncated_bytes), (40, 0));
}

#[test]
fn commit_uses_one_frame_and_one_sync_without_growing_file() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    wal.commit(&row_records(1..5)).unwrap();
    assert_eq!((wal.stats().commits, wal.stats().syncs), (1, 1));
    assert_eq!(files.file_contents(&segment_names(&files)[0]).len() as u64, SEGMENT_BYTES);
    assert_eq!(wal.commit(&row_records(0..0)).unwrap(), Lsn(4));
    assert_eq!(wal.stats().commits, 1);
}

#[test]
fn multi_segment_batch_is_split_and_fully_replayed() {
    let files = MemoryFiles::default();
    let records = row_records(1..60);
    let mut wal = open_wal(&files).wal;
    wal.commit(&records[..1]).unwrap();
    assert_eq!(wal.commit(&records[1..]).unwrap(), Lsn(59));
    assert!(wal.stats().segments > 4);
    assert_eq!(open_wal(&files).replayed_records(), records);
}

/// A record that is larger than the configured segment size must still be accepted. Such a record
/// can come from a node that uses larger segments. This node can also have created the record
/// itself before it restarted with a smaller segment size.
#[test]
fn oversized_record_gets_its_own_segment() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    wal.segment_preparer().prepare().unwrap();
    let records = [
        row_record(1, 10),
        row_record(2, 500),
        row_record(3, 10),
        row_record(4, 3000),
        row_record(5, 400),
        row_record(6, 10),
    ];
    assert_eq!(wal.commit(&records[..3]).unwrap(), Lsn(3));
    for record in &records[3..] {
        wal.commit(std::slice::from_ref(record)).unwrap();
    }
    assert!(!wal.is_poisoned());
    let mut opened = open_wal(&files);
    assert_eq!(opened.replayed_records(), records);
    opened.wal.truncate_through(Lsn(5)).unwrap();
    opened.wal.segment_preparer().prepare().unwrap();
    assert!(
        total_file_bytes(&files) <= 3 * SEGMENT_BYTES,
        "later segments must have the regular size"
    );
}

#[test]
fn all_records_are_verified_but_only_unapplied_records_are_replayed() {
    let files = MemoryFiles::default();
    open_wal(&files).wal.commit(&row_records(1..30)).unwrap();
    let opened = try_open_wal(&files, 20).unwrap();
    assert_eq!(opened.replayed.first().unwrap().0, Lsn(21));
    assert_eq!((opened.recovery.records, opened.recovery.replayed), (29, 9));
}

#[test]
fn raft_group_records_are_always_replayed() {
    let files = MemoryFiles::default();
    let group_record = |number| {
        WalRecord::Group(GroupRecord::for_removed_replica(GroupId::for_test(number), ReplicaId(1)))
    };
    let atomic_rows = WalRecord::Rows(Vec::new());
    let records = [
        row_record(1, 10),
        group_record(2),
        atomic_rows.clone(),
        row_record(4, 10),
        group_record(5),
        atomic_rows.clone(),
    ];
    open_wal(&files).wal.commit(&records).unwrap();
    let opened = try_open_wal(&files, 4).unwrap();
    let expected = [(Lsn(2), group_record(2)), (Lsn(5), group_record(5)), (Lsn(6), atomic_rows)];
    assert_eq!(opened.replayed, expected);
    assert_eq!((opened.recovery.records, opened.recovery.replayed), (6, 3));
}

#[test]
fn truncation_deletes_only_segments_entirely_at_or_below_lsn() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    for record in row_records(1..40) {
        wal.commit(&[record]).unwrap();
    }
    let segments = wal.stats().segments;
    let dropped = wal.truncate_through(Lsn(20)).unwrap();
    assert!(dropped > 0 && dropped < segments - 1);
    assert_eq!(wal.stats().segments, segments - dropped);
    assert_eq!(segment_names(&files).len(), segments - dropped);
    let opened = try_open_wal(&files, 20).unwrap();
    assert_eq!(opened.replayed_records(), row_records(21..40));
    assert!(opened.recovery.first_lsn <= Lsn(21) && opened.recovery.first_lsn > Lsn(1));
}

#[test]
fn lsns_continue_after_full_truncation() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    wal.commit(&row_records(1..4)).unwrap();
    wal.rotate().unwrap();
    wal.rotate().unwrap();
    assert_eq!(wal.stats().segments, 2, "an empty segment needs no rotation");
    assert_eq!(wal.truncate_through(Lsn(3)).unwrap(), 1);
    let mut opened = try_open_wal(&files, 3).unwrap();
    assert_eq!((opened.wal.last_lsn(), opened.recovery.first_lsn), (Lsn(3), Lsn(4)));
    assert_eq!(opened.wal.commit(&row_records(4..5)).unwrap(), Lsn(4));
}

#[test]
fn wal_reports_clean_close_until_next_commit() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    wal.commit(&row_records(1..4)).unwrap();
    wal.close().unwrap();
    let mut opened = open_wal(&files);
    assert!(opened.recovery.closed);
    opened.wal.close().unwrap();
    assert_eq!(opened.wal.stats().syncs, 0, "the WAL already ends with a shutdown marker");
    opened.wal.commit(&row_records(4..5)).unwrap();
    let opened = open_wal(&files);
    assert!(!opened.recovery.closed);
    assert_eq!(opened.replayed_records(), row_records(1..5));
}

#[test]
fn repeated_open_and_close_does_not_fill_segment() {
    let files = MemoryFiles::default();
    for number in 1..100 {
        let mut wal = open_wal(&files).wal;
        if number % 10 == 0 {
            wal.commit(&[row_record(number, 1)]).unwrap();
        }
        wal.close().unwrap();
    }
    assert_eq!(open_wal(&files).wal.last_lsn(), Lsn(9));
}

#[test]
fn rotation_consumes_prepared_segment() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    assert!(wal.needs_spare_segment());
    wal.segment_preparer().prepare().unwrap();
    wal.segment_preparer().prepare().unwrap();
    assert!(!wal.needs_spare_segment());
    assert_eq!(files.file_names().len() - segment_names(&files).len(), 1);
    assert_eq!(total_file_bytes(&files), 2 * SEGMENT_BYTES);
    wal.commit(&row_records(1..2)).unwrap();
    wal.rotate().unwrap();
    assert!(wal.needs_spare_segment());
}

#[test]
fn segments_are_prepared_concurrently_with_commits() {
    let files = MemoryFiles::default();
    let mut wal = open_wal(&files).wal;
    let preparer = wal.segment_preparer();
    std::thread::scope(|scope| {
        scope.spawn(|| (0..200).for_each(|_| preparer.prepare().unwrap()));
        for record in row_records(1..500) {
            wal.commit(&[record]).unwrap();
        }
    });
    assert_eq!(open_wal(&files).replayed_records(), row_records(1..500));
}

#[test]
fn leftover_prepared_segments_are_removed() {
    let files = MemoryFiles::default();
    open_wal(&files).wal.commit(&row_records(1..4)).unwrap();
    files.set_file_contents("wal/0000000000000002.new", vec![0; 100]);
    files.set_file_contents("wal/0000000000000003.new", Vec::new());
    let mut opened = open_wal(&files);
    assert_eq!(files.file_names(), ["wal/0000000000000001.log"]);
    opened.wal.commit(&row_records(4..30)).unwrap();
    assert_eq!(open_wal(&files).replayed_records(), row_records(1..30));
}

#[test]
fn segment_size_can_change_across_restarts() {
    let files = MemoryFiles::default();
    open_wal(&files).wal.commit(&row_records(1..6)).unwrap();
    let mut wal = try_open_wal_with_segment_size(&files, 0, 4096).unwrap().wal;
    wal.commit(&row_records(6..30)).unwrap();
    assert_eq!(wal.stats().segments, 2);
    assert_eq!(open_wal(&files).replayed_records(), row_records(1..30));
}

#[test]
fn plaintext_wal_is_replayed_and_continues_encrypted() {
    let plaintext = MemoryFiles::default();
    open_wal(&plaintext).wal.commit(&row_records(1..6)).unwrap();
    let files = plaintext.with_cipher(Some(fixed_key_cipher()));
    let mut opened = open_wal(&files);
    assert_eq!(opened.replayed_records(), row_records(1..6));
    assert!(opened.wal.has_leftover_plaintext_segments());
    opened.wal.commit(&row_records(6..30)).unwrap();
    let is_plaintext = |number: u64| {
        let key = format!("key-{number}").into_bytes();
        let contains_key = |name: &String| {
            files.file_contents(name).windows(key.len()).any(|window| window == key)
        };
        files.file_names().iter().any(contains_key)
    };
    assert!(is_plaintext(5) && !is_plaintext(6) && !is_plaintext(29));
    assert_eq!(open_wal(&files).replayed_records(), row_records(1..30));
    assert!(opened.wal.truncate_through(Lsn(5)).unwrap() > 0);
    assert!(!opened.wal.has_leftover_plaintext_segments() && !is_plaintext(5));
}

#[test]
fn encrypted_wal_fails_to_open_without_its_key_and_is_not_modified() {
    let other = Cipher::new(&[SecretKey::new(&[9; 32])], &counting_random_source());
    for cipher in [None, Some(Arc::new(other))] {
        let files = MemoryFiles::new(true);
        open_wal(&files).wal.commit(&row_records(1..2)).unwrap();
        let before = files.file_contents(&segment_names(&files)[0]);
        let error = try_open_wal(&files.with_cipher(cipher), 0).err().unwrap();
        assert!(error.to_string().contains("a key that this data directory does not have"));
        assert_eq!(files.file_contents(&segment_names(&files)[0]), before);
    }
}

#[test]
fn replay_error_aborts_open() {
    let files = MemoryFiles::default();
    open_wal(&files).wal.commit(&row_records(1..6)).unwrap();
    let result = Wal::open(Arc::new(files), SEGMENT_BYTES, Lsn(0), &mut |lsn, _| match lsn.0 {
        3 => Err("injected failure".into()),
        _ => Ok(()),
    });
    let error = result.err().unwrap();
    assert!(matches!(error, WalError::Replay { lsn: Lsn(3), .. }), "{error}");
}

#[test]
fn wal_recovers_on_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let records = row_records(1..100);
    let mut recovered = Vec::new();
    for round in 0..2 {
        let files: Arc<dyn Files> = Arc::new(DiskFiles::open(dir.path()).unwrap());
        let mut replay = |_, record| {
            recovered.push(record);
            Ok(())
        };
        let (mut wal, recovery) = Wal::open(files, 1024, Lsn(0), &mut replay).unwrap();
        assert_eq!(recovery.closed, round == 1);
        if round == 0 {
            wal.commit(&records).unwrap();
            wal.close().unwrap();
        }
    }
    assert_eq!(recovered, records);
}
