//! Deletion of the element rows that are no longer reachable.
//!
//! When a header disappears, the state machine writes a garbage marker. When a live collection
//! discards rows, it writes a discard record and a discard marker. The leader deletes batches
//! while there are markers. A marker is deleted together with its last row, so the work continues
//! after a restart or a leader change.

use bytes::Bytes;

use crate::codec::{Format, Reader, codec_structs};
use crate::collection::counted_tree::CountedTree;
use crate::collection::discarded::{Detached, DiscardRecord, OwnedRows, first_record};
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::list_index::{decode_runs, encode_runs, item_key};
use crate::collection::map::{MapEntry, digest_key};
use crate::collection::score_index::{ScoreIndex, entry_digest};
use crate::collection::store::transaction::{ShardTransaction, TransactionError};
use crate::listing::{Direction, KeyRange};
use crate::types::Key;

/// The number of rows that one call deletes in an idle shard. The other calls of its turn wait for it.
const BATCH_ROWS: usize = 256;

/// The number of elements that are read at a time. Their values may be large.
const PAGE_ROWS: usize = 32;

/// In an idle shard, a call ends once the rows that it has deleted reach this size.
const BATCH_BYTES: usize = 1 << 20;

/// The most that writes can add to a batch. The deletes must fit into one log entry.
const MAX_WRITTEN: WrittenElements = WrittenElements { rows: 1 << 16, bytes: 16 << 20 };

const FORMAT: Format = Format { name: "a call that reclaims garbage", version: 1 };

/// The element rows that were written since the previous batch. Each of them may become garbage, so
/// the next batch is larger by this amount. With a fixed size, bulk writes would outpace the batches.
#[derive(Clone, Copy, Debug, Default)]
pub struct WrittenElements {
    rows: u64,
    bytes: u64,
}

codec_structs! { WrittenElements { rows, bytes } }

impl WrittenElements {
    /// Counts one row.
    pub fn record(&mut self, value_bytes: usize) {
        self.rows += 1;
        self.bytes += value_bytes as u64;
    }

    /// Encodes the counts as the input of a call that reclaims garbage.
    pub fn to_input(self) -> Bytes {
        FORMAT.encode(&self)
    }

    /// Decodes the result of [`Self::to_input`]. Any other input counts as no writes.
    pub(crate) fn from_input(input: &[u8]) -> WrittenElements {
        FORMAT.decode(Reader::new(input)).unwrap_or_default()
    }
}

/// Deletes one batch, and returns whether it has reached a limit.
pub(crate) fn reclaim_batch(
    transaction: &mut ShardTransaction<'_>,
    written: WrittenElements,
) -> Result<bool, TransactionError> {
    let max_rows = BATCH_ROWS + written.rows.min(MAX_WRITTEN.rows) as usize;
    let max_bytes = BATCH_BYTES + written.bytes.min(MAX_WRITTEN.bytes) as usize;
    let markers = CollectionId::garbage_range();
    let markers = transaction.scan_elements(&markers, Direction::Forward, max_rows)?;
    let mut batch = Batch { transaction, rows: 0, bytes: 0, max_rows, max_bytes };
    for (marker, _) in markers {
        let savepoint = batch.transaction.savepoint();
        if let Err(error) = batch.reclaim_collection(marker) {
            // A record must not lose track of the children of a deleted node.
            batch.transaction.rollback(savepoint);
            // A corrupt collection must not keep the others from being reclaimed.
            if let CollectionError::Transaction(error) = error {
                return Err(error);
            }
        } else if batch.is_full() {
            return Ok(!batch.transaction.writes().is_empty());
        }
    }
    Ok(false)
}

/// The work of one call. Each method stops early only if the batch is full.
struct Batch<'t, 'a> {
    transaction: &'t mut ShardTransaction<'a>,
    /// The number of rows that were deleted or examined.
    rows: usize,
    /// The size of their values.
    bytes: usize,
    max_rows: usize,
    max_bytes: usize,
}

impl Batch<'_, '_> {
    fn is_full(&self) -> bool {
        self.rows >= self.max_rows || self.bytes >= self.max_bytes
    }

    fn reclaim_collection(&mut self, marker: Key) -> Result<()> {
        if let Some(id) = CollectionId::of_garbage_key(&marker) {
            self.delete_range(id, &mut KeyRange::with_prefix(&[]))?;
        } else if let Some(id) = CollectionId::of_discard_marker_key(&marker) {
            while !self.is_full()
                && let Some((key, row)) = first_record(self.transaction, id)?
            {
                self.reclaim_record(id, key, DiscardRecord::decode(&row)?)?;
            }
        }
        if !self.is_full() {
            self.delete(marker)?;
        }
        Ok(())
    }

    /// Deletes the rows of a record. Then deletes the record, or stores what remains of it.
    fn reclaim_record(
        &mut self,
        id: CollectionId,
        key: Key,
        mut record: DiscardRecord,
    ) -> Result<()> {
        match &mut record {
            DiscardRecord::Range(suffixes) => self.delete_range(id, suffixes)?,
            DiscardRecord::Tree { name, owned, detached } => {
                self.delete_detached(id, name, owned, detached)?;
            }
        }
        if self.is_full() {
            return Ok(self.transaction.put_element(key, record.encode())?);
        }
        self.delete(key)
    }

    /// Deletes the rows whose keys are `id` and one of `suffixes`, and advances that range.
    fn delete_range(&mut self, id: CollectionId, suffixes: &mut KeyRange) -> Result<()> {
        let to_key = |suffix: &Key| id.element_key(&[suffix.as_bytes()]);
        let end = suffixes.end.as_ref().map(to_key).or(id.element_range().end);
        while !self.is_full() {
            let keys = KeyRange { start: to_key(&suffixes.start), end: end.clone() };
            let page = self.transaction.scan_element_page(&keys, Direction::Forward, PAGE_ROWS)?;
            for (key, value) in page.rows {
                self.rows += 1;
                self.bytes += value.len();
                self.transaction.delete_element(key)?;
            }
            let Some(reached) = page.reached else { break };
            *suffixes =
                suffixes.after(&Key::new(CollectionId::strip(&reached)), Direction::Forward);
        }
        Ok(())
    }

    /// Deletes parts of a tree depth first, so that `detached` stays small.
    fn delete_detached(
        &mut self,
        id: CollectionId,
        name: &Key,
        owned: &OwnedRows,
        detached: &mut Detached,
    ) -> Result<()> {
        let tree = CountedTree::open(id, name.as_bytes());
        while !self.is_full() {
            let Some(entry) = detached.entries.pop() else {
                let Some(number) = detached.nodes.pop() else { break };
                self.rows += 1;
                tree.delete_detached_node(self.transaction, number, detached)?;
                continue;
            };
            match owned {
                OwnedRows::Payload(payload) => {
                    if let Some(key) = payload.as_ref().and_then(|it| it.key(id, &entry)) {
                        self.delete(key)?;
                    }
                }
                OwnedRows::Member { seed } => self.delete_member(id, *seed, &entry)?,
                OwnedRows::Items => detached.entries.extend(self.delete_items(id, &entry)?),
            }
        }
        Ok(())
    }

    /// Deletes the map row for an entry of a sorted set, unless the member has been added again.
    fn delete_member(&mut self, id: CollectionId, seed: u128, entry: &[u8]) -> Result<()> {
        let digest = entry_digest(seed, entry);
        let key = digest_key(id, &digest);
        let Some(row) = self.read(&key)? else { return Ok(()) };
        let MapEntry { member, value, .. } = MapEntry::decode(row)?;
        if !ScoreIndex::open(id).contains(self.transaction, &member, &|| digest, &value)? {
            self.transaction.delete_element(key)?;
        }
        Ok(())
    }

    /// Deletes the items in a segment of a list, and returns the rest of the segment.
    fn delete_items(&mut self, id: CollectionId, segment: &[u8]) -> Result<Option<Bytes>> {
        let mut runs = decode_runs(segment)?;
        for run in &mut runs {
            while !self.is_full()
                && let Some(position) = run.next()
            {
                self.delete(item_key(id, position))?;
            }
        }
        Ok(self.is_full().then(|| encode_runs(&runs)))
    }

    /// Deletes a row. Its size counts, because every replica reads the rows that it deletes.
    fn delete(&mut self, key: Key) -> Result<()> {
        self.read(&key)?;
        Ok(self.transaction.delete_element(key)?)
    }

    fn read(&mut self, key: &Key) -> Result<Option<Bytes>> {
        let row = self.transaction.get_element(key)?;
        self.rows += 1;
        self.bytes += row.as_ref().map_or(0, Bytes::len);
        Ok(row)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;

    /// Reclaims one batch, and returns whether there may be more.
    pub(crate) fn reclaim_once(shard: &mut MemoryShard) -> bool {
        let limits = std::mem::replace(&mut shard.limits, MemoryShard::default().limits);
        let is_full = shard.transact(|transaction| {
            let is_full = reclaim_batch(transaction, WrittenElements::default()).unwrap();
            assert!(transaction.writes().len() <= BATCH_ROWS + PAGE_ROWS);
            is_full
        });
        shard.limits = limits;
        is_full.unwrap()
    }

    pub(crate) fn reclaim_all(shard: &mut MemoryShard) {
        while reclaim_once(shard) {}
    }

    #[test]
    fn marked_collections_are_removed_in_bounded_batches() {
        let [large, small, live] = [1, 2, 3].map(|byte| CollectionId([byte; CollectionId::BYTES]));
        let mut shard = MemoryShard::default();
        let fill = shard.transact(|transaction| {
            for (id, len) in [(large, 1000_u16), (small, 3), (live, 5)] {
                for index in 0..len {
                    let key = id.element_key(&[&index.to_be_bytes()]);
                    transaction.put_element(key, Bytes::new()).unwrap();
                }
            }
            transaction.put_element(large.garbage_key(), Bytes::new()).unwrap();
            transaction.put_element(small.garbage_key(), Bytes::new()).unwrap();
        });
        fill.unwrap();
        let mut remaining = Vec::new();
        for _ in 0..5 {
            let is_full = reclaim_once(&mut shard);
            remaining.push((shard.row_count(Table::Elements), is_full));
        }
        assert_eq!(remaining, [(754, true), (498, true), (242, true), (5, false), (5, false)]);
    }

    #[test]
    fn batch_grows_with_the_preceding_writes() {
        let id = CollectionId([1; CollectionId::BYTES]);
        let value = Bytes::from(vec![0; BATCH_BYTES / BATCH_ROWS]);
        let mut shard = MemoryShard::default();
        let mut written = WrittenElements::default();
        let fill = shard.transact(|transaction| {
            for index in 0..4 * BATCH_ROWS {
                let key = id.element_key(&[&index.to_be_bytes()]);
                transaction.put_element(key, value.clone()).unwrap();
            }
            transaction.put_element(id.garbage_key(), Bytes::new()).unwrap();
        });
        fill.unwrap();
        (0..2 * BATCH_ROWS).for_each(|_| written.record(value.len()));
        let written = WrittenElements::from_input(&written.to_input());
        shard.transact(|it| reclaim_batch(it, written).unwrap()).unwrap();
        assert_eq!(shard.row_count(Table::Elements), BATCH_ROWS + 1);
    }
}
