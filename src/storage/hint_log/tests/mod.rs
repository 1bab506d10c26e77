//! Shared helpers for the hint log tests.

use bytes::Bytes;
use coterie_core::types::{Expiry, Incarnation, Key, KeyspaceId, Row, RowData, Timestamp, Version};

use super::*;
use crate::files::testing::MemoryFiles;

mod basic;
mod faults;
mod model;

const MAX_SEGMENT_BYTES: u64 = 400;
const A: HintQueueId = HintQueueId { target: NodeId(0xa), kind: HintKind::Fallback };
const B: HintQueueId = HintQueueId { target: NodeId(0xb), kind: HintKind::Spare };

/// Returns a row that encodes `number` in its key and timestamp.
fn numbered_row(number: u64) -> Row {
    let version = Version { timestamp: Timestamp(number), incarnation: Incarnation(1) };
    let value = Some(Bytes::from(vec![b'v'; (number % 30) as usize]));
    Row {
        keyspace: KeyspaceId(0),
        key: Key::from(format!("key-{number}")),
        record: RowData::new(version, value).with_expiry(Some(Expiry(number))),
    }
}

fn row_number_of_hint(hint: &Hint) -> u64 {
    hint.rows.first.record.version.timestamp.0
}

fn open_hint_log(files: &MemoryFiles) -> (HintLog, HintRecoveryReport) {
    HintLog::open(Arc::new(files.clone()), MAX_SEGMENT_BYTES).unwrap()
}

/// Returns the number of pending hints for all targets.
fn pending_hint_count(log: &HintLog) -> u64 {
    log.stats_by_target().iter().map(|target| target.hints).sum()
}

fn append_numbered_hint(log: &HintLog, target: HintQueueId, number: u64) -> u64 {
    log.append(target, numbered_row(number), 1000 + number)
}

fn append_numbered_hints(log: &HintLog, target: HintQueueId, numbers: std::ops::Range<u64>) {
    for number in numbers {
        append_numbered_hint(log, target, number);
    }
}

/// Reads all hints after the sequence number `after`, in small batches.
fn read_all_hints(log: &HintLog, target: HintQueueId, mut after: u64) -> Vec<Hint> {
    let mut all = Vec::new();
    loop {
        let batch = log.read(target, after, 200).unwrap();
        let Some(last) = batch.last() else { return all };
        after = last.sequence;
        all.extend(batch);
    }
}

fn read_row_numbers(log: &HintLog, target: HintQueueId) -> Vec<u64> {
    read_all_hints(log, target, 0).iter().map(row_number_of_hint).collect()
}

fn range_to_vec(numbers: std::ops::Range<u64>) -> Vec<u64> {
    numbers.collect()
}

/// Returns a disk with hints 1 to 29 for target A, spread over several segments.
fn disk_with_hints() -> MemoryFiles {
    write_sample_hints(MemoryFiles::default())
}

fn write_sample_hints(files: MemoryFiles) -> MemoryFiles {
    let (log, _) = open_hint_log(&files);
    append_numbered_hints(&log, A, 1..30);
    log.flush().unwrap();
    files
}
