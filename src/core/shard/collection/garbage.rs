//! The built-in procedure that removes the elements of deleted collections.
//!
//! When a header disappears, the state machine writes a garbage marker. The leader calls this
//! procedure while there are markers. A marker is deleted together with its last element, so the
//! work continues after a restart or a leader change.

use bytes::Bytes;

use crate::listing::Direction;
use crate::shard::collection::header::CollectionId;
use crate::shard::procedure::transaction::{ShardTransaction, TransactionError};
use crate::shard::procedure::{Procedure, ProcedureOutput};

/// The maximum number of rows that one call deletes. The other calls of its turn wait for it.
const MAX_BATCH_ROWS: usize = 256;

/// The number of elements that are read at a time. Their values may be large.
const PAGE_ROWS: usize = 32;

/// A call ends once the rows that it has deleted reach this size.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Deletes one batch of unreachable elements, and the markers of collections that have no more. Its
/// input is empty. Its reply is empty unless the batch was full, so that the next one should follow.
#[derive(Debug)]
pub struct ReclaimGarbage;

impl Procedure for ReclaimGarbage {
    fn execute(&self, _input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        // After an error, the rows deleted so far are still a valid batch.
        let is_full = reclaim_batch(transaction).unwrap_or(false);
        let reply = if is_full { Bytes::from_static(&[1]) } else { Bytes::new() };
        ProcedureOutput { reply, wait_for: Vec::new() }
    }
}

/// Deletes one batch, and returns whether it has reached a limit.
fn reclaim_batch(transaction: &mut ShardTransaction<'_>) -> Result<bool, TransactionError> {
    let markers = CollectionId::garbage_range();
    let markers = transaction.scan_elements(&markers, Direction::Forward, MAX_BATCH_ROWS)?;
    let mut bytes = 0;
    for (marker, _) in markers {
        let mut unread = CollectionId::of_garbage_key(&marker).map(CollectionId::element_range);
        while let Some(keys) = unread.take() {
            if transaction.writes().len() >= MAX_BATCH_ROWS || bytes >= MAX_BATCH_BYTES {
                return Ok(true);
            }
            let page = transaction.scan_element_page(&keys, Direction::Forward, PAGE_ROWS)?;
            unread = page.reached.map(|key| keys.after(&key, Direction::Forward));
            for (key, value) in page.rows {
                bytes += key.as_bytes().len() + value.len();
                transaction.delete_element(key)?;
            }
        }
        transaction.delete_element(marker)?;
    }
    Ok(transaction.writes().len() >= MAX_BATCH_ROWS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::procedure::memory::MemoryShard;
    use crate::shard::procedure::rows::Table;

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
            let is_full = shard.transact(reclaim_batch).unwrap().unwrap();
            remaining.push((shard.row_count(Table::Elements), is_full));
        }
        assert_eq!(remaining, [(754, true), (498, true), (242, true), (5, false), (5, false)]);
    }
}
