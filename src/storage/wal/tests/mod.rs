//! Shared helpers for the WAL tests.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::types::{Expiry, Incarnation, Key, KeyspaceId, Row, RowData, Timestamp, Version};

use super::*;
use crate::files::testing::MemoryFiles;

mod basic;
mod corruption;
mod crashes;
mod faults;
mod patches;

/// The WAL segment size in these tests. It is small enough that a few records fill several
/// segments.
const SEGMENT_BYTES: u64 = 512;

/// Returns a row record that encodes `number` in its key and timestamp, and whose value is
/// `value_bytes` bytes long. Its last byte is not zero, so tests can find the end of a frame.
fn row_record(number: u64, value_bytes: usize) -> WalRecord {
    WalRecord::Row(Row {
        keyspace: KeyspaceId(0),
        key: Key::from(format!("key-{number}")),
        record: RowData::new(
            Version { timestamp: Timestamp(number), incarnation: Incarnation(1) },
            Some(Bytes::from(vec![b'a' + (number % 26) as u8; value_bytes])),
        )
        .with_expiry(Some(Expiry(u64::MAX))),
    })
}

fn row_records(numbers: Range<u64>) -> Vec<WalRecord> {
    numbers.map(|number| row_record(number, 10 + (number % 7) as usize)).collect()
}

impl Wal {
    /// Seals the active segment and starts the next one, so that all records so far can be
    /// truncated. Does nothing if the active segment is empty.
    pub(crate) fn rotate(&mut self) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if self.active.header.first_lsn == self.next_lsn {
            return Ok(());
        }
        self.preparer.reserve_segments(&[0])?;
        self.start_next_segment()
    }

    fn is_poisoned(&self) -> bool {
        self.poison.is_some()
    }
}

/// An opened WAL and the records that it replayed.
struct OpenedWal {
    wal: Wal,
    recovery: WalRecoveryReport,
    replayed: Vec<(Lsn, WalRecord)>,
}

impl OpenedWal {
    fn replayed_records(&self) -> Vec<WalRecord> {
        self.replayed.iter().map(|(_, record)| record.clone()).collect()
    }
}

fn try_open_wal(files: &MemoryFiles, replay_above: u64) -> Result<OpenedWal, WalError> {
    try_open_wal_with_segment_size(files, replay_above, SEGMENT_BYTES)
}

fn try_open_wal_with_segment_size(
    files: &MemoryFiles,
    replay_above: u64,
    segment_bytes: u64,
) -> Result<OpenedWal, WalError> {
    let mut replayed = Vec::new();
    let (wal, recovery) = Wal::open(
        Arc::new(files.clone()),
        segment_bytes,
        Lsn(replay_above),
        &mut |lsn, record| {
            replayed.push((lsn, record));
            Ok(())
        },
    )?;
    Ok(OpenedWal { wal, recovery, replayed })
}

fn open_wal(files: &MemoryFiles) -> OpenedWal {
    try_open_wal(files, 0).unwrap()
}

fn segment_names(files: &MemoryFiles) -> Vec<String> {
    files.file_names().into_iter().filter(|name| name.ends_with(".log")).collect()
}

fn total_file_bytes(files: &MemoryFiles) -> u64 {
    files.file_names().iter().map(|name| files.file_contents(name).len() as u64).sum()
}
