//! Tests of patches. Recovery must return exactly the rows that were committed.

use coterie_core::planted::PlantedBug;
use coterie_core::types::MergeStrategy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::files::testing::run_with_seeds;
use crate::wal::patch::MAX_CONSECUTIVE_PATCHES;

const ROW_BYTES: usize = 4 << 10;
const LARGE_SEGMENT_BYTES: u64 = 1 << 20;

/// A row, and the patch from its predecessor if it has one.
#[derive(Clone)]
struct Update {
    row: Row,
    patch: Option<RowPatch>,
}

impl Update {
    fn first(key: &str, bytes: usize, rng: &mut StdRng) -> Update {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
        let record = RowData::new(version, Some(random_bytes(bytes, rng).into()));
        let keyspace = KeyspaceId::from_parts(1, MergeStrategy::Record);
        Update { row: Row { keyspace, key: Key::from(key), record }, patch: None }
    }

    /// Returns an update that changes the expiry, and up to `max_bytes` in each of three places.
    fn next(&self, max_bytes: usize, rng: &mut StdRng) -> Update {
        let mut value = self.row.record.value.as_deref().unwrap().to_vec();
        for _ in 0..3 {
            let start = rng.random_range(0..=value.len());
            let end = value.len().min(start + rng.random_range(0..=max_bytes));
            let inserted = random_bytes(rng.random_range(0..=max_bytes), rng);
            value = [&value[..start], &inserted[..], &value[end..]].concat();
        }
        let timestamp = Timestamp(self.row.record.version.timestamp.0 + 1);
        let version = Version { timestamp, incarnation: Incarnation(1) };
        let record = RowData::new(version, Some(value.into())).with_expiry(Some(Expiry(u64::MAX)));
        let row = Row { record, ..self.row.clone() };
        Update { patch: RowPatch::between(&self.row.record, &row), row }
    }

    fn offered(&self) -> WalRecordRef<'_> {
        match &self.patch {
            Some(patch) => WalRecordRef::ChangedRow(&self.row, patch),
            None => WalRecordRef::Row(&self.row),
        }
    }

    fn record(&self) -> WalRecord {
        WalRecord::Row(self.row.clone())
    }
}

fn random_bytes(count: usize, rng: &mut StdRng) -> Vec<u8> {
    (0..count).map(|_| rng.random::<u8>()).collect()
}

/// Returns a row and its successors.
fn history(count: usize) -> Vec<Update> {
    let mut rng = StdRng::seed_from_u64(1);
    let first = Update::first("k", ROW_BYTES, &mut rng);
    std::iter::successors(Some(first), |last| Some(last.next(8, &mut rng))).take(count).collect()
}

fn open(files: &MemoryFiles, replay_above: u64) -> Result<OpenedWal, WalError> {
    try_open_wal_with_segment_size(files, replay_above, LARGE_SEGMENT_BYTES)
}

/// Commits an update, and returns whether the WAL grew by much less than its row.
fn is_logged_as_patch(wal: &mut Wal, update: &Update) -> bool {
    let before = wal.stats().bytes;
    wal.commit([update.offered()]).unwrap();
    wal.stats().bytes - before < ROW_BYTES as u64 / 2
}

#[test]
fn patch_restores_its_row_only_from_its_base() {
    run_with_seeds("patch_restores_its_row_only_from_its_base", 300, |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let base = Update::first("k", rng.random_range(0..20_000), &mut rng);
        let update = base.next(rng.random_range(0..2_000), &mut rng);
        let Some(patch) = update.patch else { return };
        assert_eq!(patch.apply_to(&update.row.record), None);
        assert_eq!(patch.apply_to(&base.row.record), Some(update.row));
        let mut bytes = Vec::new();
        WalRecordRef::Patch(&patch).write(&mut Writer::new(&mut bytes));
        assert_eq!(WalRecord::decode(&bytes), Ok(WalRecord::Patch(Box::new(patch))));
    });
}

#[test]
fn size_of_a_patch_does_not_depend_on_the_row() {
    run_with_seeds("size_of_a_patch_does_not_depend_on_the_row", 20, |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let update = Update::first("k", 200_000, &mut rng).next(100, &mut rng);
        let bytes = WalRecordRef::Patch(&update.patch.unwrap()).encoded_len();
        assert!(bytes < 1_500, "{bytes} bytes");
    });
}

#[test]
fn rows_are_replayed_whatever_the_engine_has_applied() {
    for is_encrypted in [false, true] {
        let files = MemoryFiles::new(is_encrypted);
        let mut wal = open(&files, 0).unwrap().wal;
        let updates = history(6);
        for (index, update) in updates.iter().enumerate() {
            assert_eq!(is_logged_as_patch(&mut wal, update), index > 0);
        }
        drop(wal);
        let records: Vec<WalRecord> = updates.iter().map(Update::record).collect();
        for applied in 0..=records.len() {
            let replayed = open(&files, applied as u64).unwrap().replayed_records();
            assert_eq!(replayed, records[applied..]);
        }
    }
}

#[test]
fn row_is_logged_in_full_unless_it_follows_its_base() {
    let files = MemoryFiles::default();
    let updates = history(6);
    let mut wal = open(&files, 0).unwrap().wal;
    assert!(!is_logged_as_patch(&mut wal, &updates[1]), "the base was never logged");
    assert!(!is_logged_as_patch(&mut wal, &updates[3]), "another row was logged last");
    assert!(is_logged_as_patch(&mut wal, &updates[4]));
    drop(wal);
    let mut wal = open(&files, 0).unwrap().wal;
    assert!(!is_logged_as_patch(&mut wal, &updates[5]), "the WAL was reopened");
}

#[test]
fn number_of_consecutive_patches_is_limited() {
    let mut wal = open(&MemoryFiles::default(), 0).unwrap().wal;
    let period = MAX_CONSECUTIVE_PATCHES as usize + 1;
    for (index, update) in history(period + 2).iter().enumerate() {
        assert_eq!(is_logged_as_patch(&mut wal, update), !index.is_multiple_of(period));
    }
}

#[test]
fn row_survives_the_deletion_of_the_segment_with_its_base() {
    for bug in [Some(PlantedBug::PatchOutlastsBase), None] {
        PlantedBug::set(bug);
        let files = MemoryFiles::default();
        let updates = history(2);
        let mut wal = open(&files, 0).unwrap().wal;
        wal.commit([updates[0].offered()]).unwrap();
        wal.rotate().unwrap();
        wal.commit([updates[1].offered()]).unwrap();
        assert_eq!(wal.truncate_through(Lsn(1)).unwrap(), 1);
        drop(wal);
        match open(&files, 1) {
            Ok(opened) if bug.is_none() => {
                assert_eq!(opened.replayed_records(), [updates[1].record()]);
            }
            Err(WalError::Corrupt { .. }) if bug.is_some() => {}
            other => panic!("{bug:?}: {:?}", other.map(|opened| opened.recovery)),
        }
    }
}

#[test]
fn salvage_builds_no_row_across_a_lost_frame() {
    let files = MemoryFiles::default();
    let updates = history(4);
    let mut wal = open(&files, 0).unwrap().wal;
    let mut ends = Vec::new();
    for update in &updates {
        wal.commit([update.offered()]).unwrap();
        ends.push(wal.stats().bytes as usize);
    }
    files.edit_file(&segment_names(&files)[0], |bytes| bytes[ends[2] - 1] ^= 1);
    let mut salvaged = Vec::new();
    read_intact_records(&files, &mut |_, record| salvaged.push(record)).unwrap();
    let unresolved = WalRecord::Patch(Box::new(updates[3].patch.clone().unwrap()));
    assert_eq!(salvaged, [updates[0].record(), updates[1].record(), unresolved]);
}

#[test]
fn patched_rows_survive_crashes_and_power_loss() {
    run_with_seeds("patched_rows_survive_crashes_and_power_loss", 100, |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut files = MemoryFiles::new(seed % 2 == 1);
        let mut latest = ["a", "b"].map(|key| Update::first(key, ROW_BYTES / 2, &mut rng));
        // The records from LSN 1 on, including those of a commit that has failed.
        let mut written: Vec<WalRecord> = Vec::new();
        let mut acknowledged = 0;
        let mut checkpoint = 0;
        for _ in 0..5 {
            let opened = try_open_wal_with_segment_size(&files, checkpoint, 8 << 10).unwrap();
            assert!(opened.wal.last_lsn().0 >= acknowledged);
            written.truncate(opened.wal.last_lsn().0 as usize);
            assert_eq!(opened.replayed_records(), written[checkpoint as usize..]);
            let mut wal = opened.wal;
            files.crash_after_operations(rng.random_range(0..100));
            loop {
                let mut batch = Vec::new();
                for _ in 0..rng.random_range(1..4_usize) {
                    let update = &mut latest[rng.random_range(0..2_usize)];
                    *update = update.next(8, &mut rng);
                    batch.push(update.clone());
                }
                written.extend(batch.iter().map(Update::record));
                let Ok(last) = wal.commit(batch.iter().map(Update::offered)) else { break };
                acknowledged = last.0;
                checkpoint = rng.random_range(checkpoint..=acknowledged);
                if wal.truncate_through(Lsn(checkpoint)).is_err() {
                    break;
                }
            }
            files = files.after_power_loss(rng.random());
        }
    });
}
