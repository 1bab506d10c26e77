//! Deletes the first batch of values in a key range with one command.
//!
//! The batch is selected when the command is applied, so it includes every write that precedes the
//! command in the log. All replicas must select the same batch. Its limits therefore count only
//! stored values, and not tombstones, which each replica removes at a different time.

use std::sync::Arc;

use crate::cluster::compatibility::ProtocolVersion;
use crate::shard::replaced::ReplacedValue;
use crate::shard::stored::StoredValue;
use crate::types::{Expiry, Key, KeyspaceId, ROW_OVERHEAD_BYTES, Revision, Row};

/// The maximum number of keys in an ordinary batch. Other Raft groups wait while it is applied.
///
/// All limits affect the outcome of commands, so they may only change together with the command
/// format version.
pub const MAX_BATCH_KEYS: usize = 1000;

/// An ordinary batch ends once its keys and values reach this size. Every replica reads the values to
/// update its digest, and the group applies nothing else in the meantime.
pub const MAX_BATCH_BYTES: usize = 16 << 20;

/// A large batch ends once its keys reach this size, with the overhead of a row for each. It thus
/// holds as many deletes as one call of a procedure.
const MAX_LARGE_BATCH_KEY_BYTES: usize = 12 << 20;

/// Like [`MAX_BATCH_BYTES`], for a large batch. A slow disk must read this within a request's timeout.
const MAX_LARGE_BATCH_BYTES: usize = 256 << 20;

/// How much one command may delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BatchSize {
    /// So little that other requests hardly wait.
    #[default]
    Ordinary,
    /// Enough to empty most Redis databases atomically.
    Large,
}

impl BatchSize {
    /// The first protocol version that supports [`BatchSize::Large`].
    pub const LARGE_VERSION: ProtocolVersion = ProtocolVersion(2);
}

/// A value that a range delete removes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BatchEntry {
    key: Key,
    expires_at: Option<Expiry>,
    replaced: ReplacedValue,
}

/// The first stored values of a range, up to the limits of one command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeBatch {
    size: BatchSize,
    /// Clones share the entries, because a large batch has megabytes of them.
    entries: Arc<Vec<BatchEntry>>,
    key_bytes: usize,
    bytes: usize,
    has_more: bool,
}

impl RangeBatch {
    /// Creates an empty batch.
    pub fn new(size: BatchSize) -> RangeBatch {
        RangeBatch { size, ..RangeBatch::default() }
    }

    fn is_full(&self) -> bool {
        match self.size {
            BatchSize::Ordinary => {
                self.entries.len() == MAX_BATCH_KEYS || self.bytes >= MAX_BATCH_BYTES
            }
            BatchSize::Large => {
                self.key_bytes >= MAX_LARGE_BATCH_KEY_BYTES || self.bytes >= MAX_LARGE_BATCH_BYTES
            }
        }
    }

    /// Adds the next row of the range, unless it is a tombstone. Rows must be added in key order.
    pub fn add_row(&mut self, key: Key, stored: StoredValue) {
        let Some(value) = &stored.value else { return };
        if self.is_full() {
            self.has_more = true;
            return;
        }
        self.key_bytes += key.as_bytes().len() + ROW_OVERHEAD_BYTES;
        self.bytes += key.as_bytes().len() + value.len();
        let replaced = ReplacedValue::new(&key, &stored);
        let entry = BatchEntry { key, expires_at: stored.expires_at, replaced };
        Arc::make_mut(&mut self.entries).push(entry);
    }

    /// Returns whether the range has a value that did not fit. Further rows then have no effect.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Deletes the batch, unless `atomic` is set and the range has more values. Calls `write` with
    /// each tombstone, and with the value that it replaces. Returns the number of deleted values
    /// and, if the range has more, the last key of the batch.
    ///
    /// Values that have expired by the group's time `time_ms` are replaced too, but not counted.
    pub(super) fn delete(
        self,
        keyspace: KeyspaceId,
        atomic: bool,
        revision: Revision,
        time_ms: u64,
        mut write: impl FnMut(Row, ReplacedValue),
    ) -> (u32, Option<Key>) {
        let reached = self.entries.last().filter(|_| self.has_more).map(|last| last.key.clone());
        if atomic && self.has_more {
            return (0, reached);
        }
        let tombstone = StoredValue::written_at(revision, None);
        let mut deleted = 0;
        for BatchEntry { key, expires_at, replaced } in self.entries.iter().cloned() {
            let expired_at = expires_at.filter(|expiry| expiry.0 <= time_ms);
            deleted += u32::from(expired_at.is_none());
            let record = tombstone.to_record().with_expiry(expired_at);
            write(Row { keyspace, key, record }, replaced);
        }
        (deleted, reached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::procedure::turn::MAX_CALL_WRITE_BYTES;
    use crate::shard::reply::CommandReply;

    fn numbered_key(number: usize) -> Key {
        Key::from(format!("{number:04}"))
    }

    fn value_of_size(bytes: usize) -> StoredValue {
        StoredValue { value: Some(vec![0; bytes].into()), ..StoredValue::default() }
    }

    /// Deletes a range with these values. Returns the reply, and the number of tombstones.
    fn delete(values: Vec<StoredValue>, atomic: bool) -> (CommandReply, usize) {
        let mut batch = RangeBatch::new(BatchSize::Ordinary);
        (0..).map(numbered_key).zip(values).for_each(|(key, value)| batch.add_row(key, value));
        let mut tombstones = 0;
        let (deleted, reached) =
            batch.delete(KeyspaceId(1), atomic, Revision(9), 100, |_, _| tombstones += 1);
        let reply = CommandReply::RangeDeleted { deleted, reached };
        assert_eq!(CommandReply::decode(&reply.encode()).as_ref(), Ok(&reply));
        (reply, tombstones)
    }

    fn reply(deleted: u32, reached: Option<usize>) -> CommandReply {
        CommandReply::RangeDeleted { deleted, reached: reached.map(numbered_key) }
    }

    #[test]
    fn batch_ends_at_either_limit() {
        assert_eq!(delete(vec![value_of_size(1); 1000], true), (reply(1000, None), 1000));
        assert_eq!(delete(vec![value_of_size(1); 1001], false), (reply(1000, Some(999)), 1000));
        assert_eq!(delete(vec![value_of_size(1 << 20); 17], false), (reply(16, Some(15)), 16));
    }

    #[test]
    fn large_batch_holds_as_many_deletes_as_a_call() {
        let key = |number: usize| Key::from(format!("{number:0960}"));
        let count = MAX_CALL_WRITE_BYTES / (key(0).as_bytes().len() + ROW_OVERHEAD_BYTES);
        let mut batch = RangeBatch::new(BatchSize::Large);
        let value = value_of_size(2 * MAX_BATCH_BYTES / count);
        (0..count).for_each(|number| batch.add_row(key(number), value.clone()));
        assert!(!batch.has_more());
        batch.add_row(key(count), value);
        let deleted = batch.delete(KeyspaceId(1), false, Revision(9), 100, |_, _| {});
        assert_eq!(deleted, (count as u32, Some(key(count - 1))));
    }

    #[test]
    fn atomic_delete_of_more_than_a_batch_changes_nothing() {
        assert_eq!(delete(vec![value_of_size(1); 1001], true), (reply(0, Some(999)), 0));
    }

    #[test]
    fn tombstones_do_not_count_toward_the_limit() {
        let mut values = vec![StoredValue::default(); 2000];
        values[1000] = value_of_size(1);
        assert_eq!(delete(values, true), (reply(1, None), 1));
    }

    #[test]
    fn expired_value_is_replaced_but_not_counted() {
        let expired = StoredValue { expires_at: Some(Expiry(100)), ..value_of_size(1) };
        assert_eq!(delete(vec![expired, value_of_size(1)], false), (reply(1, None), 2));
    }
}
