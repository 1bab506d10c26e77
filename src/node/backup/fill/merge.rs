//! Merges the chain of one partition or shard into the final state of each key, in bounded memory.
//!
//! A chain starts with a long run of rows in key order, the *base*, which is streamed. The rows after
//! it, the *changes*, are in no order. They are collected in *rounds*, each of which reads them all and
//! keeps the next range of keys that fits in memory.

use std::collections::{BTreeMap, VecDeque};

use coterie_backup::catalog::BackupRepository;
use coterie_backup::chain::PartChain;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::collection::store::rows::Table;
use coterie_core::plant;
use coterie_core::types::{Key, MergeStrategy, RowData, Timestamp, cost_bytes};
use coterie_core::version::merging::apply_backup_row;
use futures_util::stream::{self, BoxStream, StreamExt};

use crate::backup::chunk_cursor::{ChunkCursor, ChunkRows, CursorPosition};
use crate::backup::fill::{RowBatch, RowSource};
use crate::backup::{BackupJobError, BackupWorker};

/// The size at which a batch of merged rows is complete.
const BATCH_BYTES: usize = 1 << 20;

/// A base of up to this size is kept from the first reading, and not read again.
const KEPT_BASE_BYTES: usize = 2 << 20;

/// The memory of a round is at most this, and at most `--memory` divided by [`ROUND_MEMORY_DIVISOR`].
const MAX_ROUND_BYTES: u64 = 128 << 20;
const ROUND_MEMORY_DIVISOR: u64 = 32;

/// The memory that a change needs in a round, beyond the cost of its row.
const CHANGE_OVERHEAD_BYTES: usize = 192;

/// The rows of one partition or shard in a chain of backups.
pub(super) struct ChainRows<'a> {
    pub(super) worker: &'a BackupWorker,
    pub(super) repository: &'a BackupRepository,
    pub(super) chain: &'a PartChain,
    pub(super) into: &'a Keyspace,
}

impl RowSource for ChainRows<'_> {
    fn rows(&self, table: Table) -> BoxStream<'_, Result<RowBatch, BackupJobError>> {
        let memory = self.worker.config.memory.unwrap_or(u64::MAX);
        let limit = (memory / ROUND_MEMORY_DIVISOR).min(MAX_ROUND_BYTES) as usize;
        let rule = (self.into.mode == Mode::Quorum).then(|| self.into.id.merge_strategy());
        let cursor = ChunkCursor::new(self.worker, self.repository, self.chain, table);
        let next = |mut merge: ChainMerge<ChunkCursor>| async move {
            let batch = merge.next_batch().await?;
            Ok((!batch.is_empty()).then_some((batch, merge)))
        };
        stream::try_unfold(ChainMerge::new(cursor, rule, limit), next).boxed()
    }
}

/// Reads the rows of a chain, oldest first.
trait ChainReader {
    type Position: Copy + Default;

    async fn next(&mut self) -> Result<Option<ChunkRows>, BackupJobError>;
    fn position(&self) -> Self::Position;
    fn seek(&mut self, position: Self::Position);
}

impl ChainReader for ChunkCursor {
    type Position = CursorPosition;

    async fn next(&mut self) -> Result<Option<ChunkRows>, BackupJobError> {
        self.next_batch().await
    }

    fn position(&self) -> CursorPosition {
        ChunkCursor::position(self)
    }

    fn seek(&mut self, position: CursorPosition) {
        ChunkCursor::seek(self, position);
    }
}

/// The merge strategy of a quorum keyspace. In a strong one, the later row wins.
type MergeRule = Option<MergeStrategy>;

/// A row, and the reap floor under which it was read.
struct Change {
    row: RowData,
    reap_floor: Option<Timestamp>,
}

/// Returns the state of a key after `changes`.
fn apply(rule: MergeRule, base: Option<RowData>, changes: Vec<Change>) -> Option<RowData> {
    plant!(ChainNotMerged, let changes = if base.is_some() { Vec::new() } else { changes });
    changes.into_iter().fold(base, |state, Change { row, reap_floor }| match rule {
        Some(merge) => apply_backup_row(merge, state, row, reap_floor),
        None => Some(row),
    })
}

/// The changes of a range of keys.
#[derive(Default)]
struct Round {
    changes: BTreeMap<Key, Vec<Change>>,
    bytes: usize,
    /// The first key of the next round, if there is one.
    end: Option<Key>,
    /// The lowest key that the base has left. Its row is the first of its changes.
    first_base_key: Option<Key>,
}

impl Round {
    fn add(&mut self, rule: MergeRule, key: Key, change: Change, limit: usize) {
        if self.end.as_ref().is_some_and(|end| key >= *end) {
            return;
        }
        // Changes of a CRDT can be combined only together with the key's row in the base.
        let can_combine = !rule.is_some_and(MergeStrategy::is_crdt)
            || self.first_base_key.as_ref().is_none_or(|first| key <= *first);
        let mut changes = self.changes.remove(&key).unwrap_or_default();
        self.bytes -= size_of_changes(&key, &changes);
        changes.push(change);
        if can_combine && changes.len() > 1 {
            let row = apply(rule, None, changes);
            changes = Vec::from_iter(row.map(|row| Change { row, reap_floor: None }));
        }
        self.bytes += size_of_changes(&key, &changes);
        self.changes.insert(key, changes);
        // The lowest key is always combined, so keeping it bounds the memory and makes progress.
        while self.bytes > limit && self.changes.len() > 1 {
            let Some((key, changes)) = self.changes.pop_last() else { break };
            self.bytes -= size_of_changes(&key, &changes);
            self.end = Some(key);
        }
    }
}

fn size_of_changes(key: &Key, changes: &[Change]) -> usize {
    changes.iter().map(|change| cost_bytes(key, &change.row) + CHANGE_OVERHEAD_BYTES).sum()
}

struct ChainMerge<R: ChainReader> {
    reader: R,
    rule: MergeRule,
    round_limit: usize,
    /// The next rows of the base.
    base: VecDeque<(Key, RowData)>,
    /// How many rows of the base follow those, and where.
    unread_base_rows: usize,
    base_position: R::Position,
    /// The batch in which the changes start, and how many of its rows belong to the base.
    changes_start: Option<(R::Position, usize)>,
    /// `None` until the chain was read once.
    round: Option<Round>,
}

impl<R: ChainReader> ChainMerge<R> {
    fn new(reader: R, rule: MergeRule, round_limit: usize) -> Self {
        ChainMerge {
            reader,
            rule,
            round_limit,
            base: VecDeque::new(),
            unread_base_rows: 0,
            base_position: R::Position::default(),
            changes_start: None,
            round: None,
        }
    }

    /// Returns the next keys that exist in the end, or none if all were returned.
    async fn next_batch(&mut self) -> Result<RowBatch, BackupJobError> {
        let mut round = match self.round.take() {
            Some(round) => round,
            None => {
                self.find_end_of_base().await?;
                self.read_round(None).await?
            }
        };
        let mut batch = RowBatch::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES {
            self.refill_base().await?;
            let in_base = self.base.front().map(|(key, _)| key);
            let in_base = in_base.filter(|key| round.end.as_ref().is_none_or(|end| *key < end));
            let changed = round.changes.keys().next();
            let Some(key) = in_base.into_iter().chain(changed).min().cloned() else {
                let Some(start) = round.end.take() else { break };
                round = self.read_round(Some(start)).await?;
                continue;
            };
            let has_base = in_base == Some(&key);
            let base = has_base.then(|| self.base.pop_front()).flatten().map(|(_, row)| row);
            let row = match round.changes.remove(&key) {
                Some(changes) if round.first_base_key.as_ref() == Some(&key) => {
                    apply(self.rule, None, changes)
                }
                Some(changes) => apply(self.rule, base, changes),
                None => base,
            };
            if let Some(row) = row.filter(|row| row.value.is_some()) {
                bytes += cost_bytes(&key, &row);
                batch.push((key, row));
            }
        }
        self.round = Some(round);
        Ok(batch)
    }

    /// Reads the chain up to the first key that is out of order.
    async fn find_end_of_base(&mut self) -> Result<(), BackupJobError> {
        let mut last: Option<Key> = None;
        let mut kept_bytes = 0;
        while self.changes_start.is_none() {
            let position = self.reader.position();
            let Some(ChunkRows { mut rows, .. }) = self.reader.next().await? else { break };
            let is_in_order =
                |(key, _): &&(Key, RowData)| last.replace(key.clone()).as_ref() < Some(key);
            let count = rows.iter().take_while(is_in_order).count();
            self.changes_start = (count < rows.len()).then_some((position, count));
            if kept_bytes < KEPT_BASE_BYTES {
                rows.truncate(count);
                kept_bytes += rows.iter().map(|(key, row)| cost_bytes(key, row)).sum::<usize>();
                self.base.extend(rows);
                self.base_position = self.reader.position();
            } else {
                self.unread_base_rows += count;
            }
        }
        self.reader.seek(self.base_position);
        Ok(())
    }

    async fn refill_base(&mut self) -> Result<(), BackupJobError> {
        while self.base.is_empty() && self.unread_base_rows > 0 {
            let chunk = self.reader.next().await?;
            let ChunkRows { mut rows, .. } =
                chunk.expect("invariant: chunks with the same checksums have the same rows");
            rows.truncate(self.unread_base_rows);
            self.unread_base_rows -= rows.len();
            self.base.extend(rows);
        }
        Ok(())
    }

    /// Collects the changes of the keys from `start` on, as far as they fit.
    async fn read_round(&mut self, start: Option<Key>) -> Result<Round, BackupJobError> {
        let mut round = Round::default();
        let Some((position, mut skipped)) = self.changes_start else { return Ok(round) };
        self.refill_base().await?;
        if let Some((key, row)) = self.base.front().cloned() {
            round.first_base_key = Some(key.clone());
            round.add(self.rule, key, Change { row, reap_floor: None }, self.round_limit);
        }
        let base_position = self.reader.position();
        self.reader.seek(position);
        while let Some(ChunkRows { rows, reap_floor }) = self.reader.next().await? {
            for (key, row) in rows.into_iter().skip(std::mem::take(&mut skipped)) {
                if start.as_ref() <= Some(&key) {
                    round.add(self.rule, key, Change { row, reap_floor }, self.round_limit);
                }
            }
        }
        self.reader.seek(base_position);
        Ok(round)
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Incarnation, Version};
    use coterie_core::version::content::CrdtContent;
    use coterie_core::version::dvv::CrdtRow;
    use coterie_core::version::fields::{FieldAction, FieldOperation};
    use coterie_core::version::update::CrdtChange;
    use futures_util::FutureExt;
    use proptest::prelude::*;

    use super::*;

    struct Batches {
        batches: Vec<RowBatch>,
        /// The reap floors of the first batches.
        floors: Vec<Option<Timestamp>>,
        next: usize,
    }

    impl ChainReader for Batches {
        type Position = usize;

        async fn next(&mut self) -> Result<Option<ChunkRows>, BackupJobError> {
            let rows = self.batches.get(self.next).cloned();
            let reap_floor = self.floors.get(self.next).copied().flatten();
            self.next += usize::from(rows.is_some());
            Ok(rows.map(|rows| ChunkRows { rows, reap_floor }))
        }

        fn position(&self) -> usize {
            self.next
        }

        fn seek(&mut self, position: usize) {
            self.next = position;
        }
    }

    /// Merges a base in which a counter was incremented by 3 at `base_at`, and a later backup, read
    /// under `floor`, in which another writer incremented it by 4 at `later_at`.
    fn merge_counters(base_at: u64, later_at: u64, floor: u64) -> bytes::Bytes {
        let merge = MergeStrategy::Record;
        let batch = |at, writer, by| {
            let dot = Version { timestamp: Timestamp(at), incarnation: Incarnation(writer) };
            let action = FieldAction::Increment(by);
            let increment = FieldOperation { field: bytes::Bytes::new(), action };
            let change = CrdtChange::Fields(vec![increment]);
            let row = CrdtRow::default().with_change(merge, dot, change, None);
            vec![(Key::from("k"), row.to_record().unwrap())]
        };
        let batches = vec![batch(base_at, 1, 3), batch(later_at, 2, 4)];
        let reader = Batches { batches, floors: vec![None, Some(Timestamp(floor))], next: 0 };
        let mut chain = ChainMerge::new(reader, Some(merge), BATCH_BYTES);
        let rows = chain.next_batch().now_or_never().unwrap().unwrap();
        let row = CrdtRow::from_record(&rows[0].1).unwrap();
        CrdtContent::from_row(&row, merge, 0).value.unwrap()
    }

    #[test]
    fn concurrent_write_in_the_base_survives_only_above_the_floor_of_the_later_row() {
        assert_eq!(merge_counters(101, 200, 100), "7");
        assert_eq!(merge_counters(101, 200, 101), "4");
    }

    #[test]
    fn base_row_that_is_dated_after_the_start_of_the_next_backup_merges_with_its_row() {
        assert_eq!(merge_counters(900, 700, 0), "7");
    }

    proptest! {
        #[test]
        fn merged_chain_equals_its_replay(
            base in prop::collection::btree_set(0..40u8, 0..30),
            changes in prop::collection::vec((0..40u8, any::<bool>()), 0..60),
            rows_per_batch in 1..8usize,
            value_bytes in prop_oneof![Just(1), Just(300_000)],
            rows_per_round in 0..12usize,
            rule in prop_oneof![Just(None), Just(Some(MergeStrategy::Lww))],
        ) {
            let value = bytes::Bytes::from(vec![7; value_bytes]);
            let writes = base.into_iter().map(|key| (key, true)).chain(changes).zip(1..);
            let rows: RowBatch = writes.map(|((key, is_put), time)| {
                let version = Version { timestamp: Timestamp(time), ..Version::NONE };
                (Key::from(bytes::Bytes::from(vec![key])), RowData::new(version, is_put.then(|| value.clone())))
            }).collect();
            let mut expected: BTreeMap<Key, RowData> = rows.iter().cloned().collect();
            expected.retain(|_, row| row.value.is_some());
            let batches = rows.chunks(rows_per_batch).map(<[_]>::to_vec).collect();
            let limit = rows_per_round * (value_bytes + CHANGE_OVERHEAD_BYTES);
            let mut merge = ChainMerge::new(Batches { batches, floors: Vec::new(), next: 0 }, rule, limit);
            let next = || merge.next_batch().now_or_never().unwrap().unwrap();
            let merged = std::iter::repeat_with(next).take_while(|it| !it.is_empty()).flatten();
            let versions = |(key, row): (Key, RowData)| (key, row.version);
            prop_assert_eq!(
                Vec::from_iter(merged.map(versions)),
                Vec::from_iter(expected.into_iter().map(versions))
            );
        }
    }
}
