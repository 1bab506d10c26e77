//! Crash and power loss tests. Recovery must return every record that was acknowledged or that an
//! earlier recovery returned. It must never return a record that was not written.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::files::testing::run_with_seeds;

/// A model of the WAL's contents. It tracks which records recovery must return, and which ones it
/// may return.
struct WalModel {
    rng: StdRng,
    /// The acknowledged records, starting at LSN 1.
    acknowledged: Vec<WalRecord>,
    /// The records of a failed commit. Any prefix of them may be recovered.
    in_doubt: Vec<WalRecord>,
    /// The last LSN whose changes the simulated storage engine has made durable. Recovery replays
    /// the records after this LSN.
    checkpoint: u64,
    next_number: u64,
}

impl WalModel {
    fn new(seed: u64) -> Self {
        WalModel {
            rng: StdRng::seed_from_u64(seed),
            acknowledged: Vec::new(),
            in_doubt: Vec::new(),
            checkpoint: 0,
            next_number: 1,
        }
    }

    /// Performs a random operation on the WAL.
    fn run_random_operation(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        match self.rng.random_range(0..20) {
            0 => wal.rotate(),
            1 => wal.segment_preparer().prepare(),
            2 => wal.close(),
            3 => {
                self.checkpoint = wal.last_lsn().0;
                wal.truncate_through(wal.last_lsn()).map(drop)
            }
            _ => self.commit_random_batch(wal),
        }
    }

    fn commit_random_batch(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let large = self.rng.random_bool(0.05);
        let count = self.rng.random_range(1..if large { 40 } else { 5 });
        self.in_doubt = row_records(self.next_number..self.next_number + count);
        self.next_number += count;
        let last = wal.commit(&self.in_doubt)?;
        self.acknowledged.append(&mut self.in_doubt);
        assert_eq!(last.0, self.acknowledged.len() as u64);
        Ok(())
    }

    fn check_recovered_records(&mut self, opened: &OpenedWal) {
        let last = opened.wal.last_lsn().0 as usize;
        let acknowledged = self.acknowledged.len();
        assert!(last >= acknowledged, "acknowledged {acknowledged} records, recovered {last}");
        self.acknowledged.append(&mut self.in_doubt);
        assert!(last <= self.acknowledged.len(), "recovered records that were never written");
        self.acknowledged.truncate(last);
        assert_eq!(opened.replayed_records(), self.acknowledged[self.checkpoint as usize..]);
    }
}

#[test]
fn acknowledged_records_survive_crashes_and_power_loss() {
    run_with_seeds("acknowledged_records_survive_crashes_and_power_loss", 500, |seed| {
        let mut model = WalModel::new(seed);
        let mut files = MemoryFiles::new(seed % 2 == 1);
        for _ in 0..6 {
            files.crash_after_operations(model.rng.random_range(0..150));
            // The crash may also happen while the WAL is being opened.
            if let Ok(mut opened) = try_open_wal(&files, model.checkpoint) {
                model.check_recovered_records(&opened);
                while model.run_random_operation(&mut opened.wal).is_ok() {}
            }
            // Simulate either a killed process or a power loss.
            if model.rng.random_bool(0.5) {
                files.restart();
            } else {
                files = files.after_power_loss(model.rng.random());
            }
        }
        files.restart();
        model.check_recovered_records(&try_open_wal(&files, model.checkpoint).unwrap());
    });
}

#[test]
fn commits_are_durable_after_interrupted_wal_creation() {
    for operations in 0..9 {
        for seed in 0..8 {
            let files = MemoryFiles::default();
            files.crash_after_operations(operations);
            let created = try_open_wal(&files, 0).is_ok();
            assert_eq!(created, operations >= 8, "creating a WAL takes eight disk operations");
            files.restart();
            open_wal(&files).wal.commit(&row_records(1..4)).unwrap();
            let after = open_wal(&files.after_power_loss(seed));
            assert_eq!(after.replayed_records(), row_records(1..4), "{operations} {seed}");
        }
    }
}
