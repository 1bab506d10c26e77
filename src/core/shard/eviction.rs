//! The built-in procedure that evicts keys from a cache that exceeds its quota.
//!
//! The policy approximates LRU without an index. Each call samples the keys that follow a cursor,
//! and deletes those that have been *idle* the longest, that is, neither written nor read.
//!
//! Adjacent keys often have a similar age, so a sample may hold only recent keys. A key is therefore
//! evicted only if it has been idle for at least half of the longest idle time in recent samples.
//! That time decays with each sample, so eviction always makes progress.
//!
//! The leader remembers the reads of about 250,000 keys; a new leader knows only write times. Each
//! shard evicts only its own keys, so uneven shards evict unevenly. A collection is evicted as a
//! whole, and one above the quota displaces all other keys and then itself.
//!
//! A cache keeps no tombstones for incremental backups, so these usually copy it in full. Writes
//! slow down if it replaces all its keys many times a minute.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::codec::{Format, Reader, codec_structs};
use crate::collection::header::CollectionId;
use crate::collection::store::transaction::{ShardTransaction, TransactionError};
use crate::listing::{Direction, KeyRange};
use crate::shard::digest::row_usage_bytes;
use crate::shard::procedure::garbage::ReclaimGarbage;
use crate::shard::procedure::{Procedure, ProcedureOutput};
use crate::types::Key;

/// The number of rows that are read at a time.
const PAGE_ROWS: usize = 64;

/// A sample is complete once it is this many times as large as the data to evict.
const SAMPLE_FACTOR: u64 = 4;

/// The maximum number of keys that one call samples, and of elements that it reads. The other calls
/// of its turn wait for it.
const MAX_READ_ROWS: usize = 1024;

/// The maximum size of those keys, and of those elements.
const MAX_READ_BYTES: u64 = 16 << 20;

/// Sampling stops after this time, because there can be any number of tombstones between the keys.
const MAX_SAMPLE_TIME_MS: u64 = 25;

/// Each sample lowers the longest idle time by this fraction.
const IDLE_DECAY_DIVISOR: u64 = 8;

/// A call frees this fraction of the quota in addition to the excess, up to [`MAX_HEADROOM_BYTES`],
/// so that a full cache does not need a call after every write.
const HEADROOM_DIVISOR: u64 = 32;

/// Keeps the calls of a large cache short.
const MAX_HEADROOM_BYTES: u64 = 64 << 10;

const FORMAT: Format = Format { name: "an eviction call", version: 1 };

/// The state that a leader passes from one call to the next. It is not replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionCursor {
    /// The last key that was sampled, or `None` to start at the first key.
    after: Option<Key>,
    /// The longest idle time in recent samples.
    max_idle_ms: u64,
}

struct EvictionInput {
    cursor: EvictionCursor,
    bytes_to_free: u64,
}

/// The reply of [`EvictKeys`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionReply {
    /// The state for the next call.
    pub cursor: EvictionCursor,
    /// The number of unexpired keys that were deleted.
    pub evicted_keys: u64,
    /// Whether the call only reclaimed garbage, and there is more.
    pub has_more_garbage: bool,
    /// Whether there was nothing to delete, for example because all sampled keys are locked.
    pub is_stalled: bool,
}

codec_structs! {
    EvictionCursor { after, max_idle_ms }
    EvictionInput { cursor, bytes_to_free }
    EvictionReply { cursor, evicted_keys, has_more_garbage, is_stalled }
}

impl EvictionReply {
    /// Decodes a reply. Returns `None` if the call failed.
    pub fn decode(reply: &[u8]) -> Option<EvictionReply> {
        FORMAT.decode(Reader::new(reply)).ok()
    }
}

/// Evicts one batch of keys.
#[derive(Debug)]
pub struct EvictKeys;

impl EvictKeys {
    /// Returns the input for a shard that uses `used_bytes`, and may use `max_bytes`.
    pub fn input(cursor: EvictionCursor, used_bytes: u64, max_bytes: u64) -> Bytes {
        let headroom = (max_bytes / HEADROOM_DIVISOR).min(MAX_HEADROOM_BYTES);
        let bytes_to_free = used_bytes.saturating_sub(max_bytes - headroom);
        FORMAT.encode(&EvictionInput { cursor, bytes_to_free })
    }
}

impl Procedure for EvictKeys {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        // After an error, the keys deleted so far are still a valid batch.
        let input = FORMAT.decode(Reader::new(input)).ok();
        let reply = input.and_then(|input| evict_batch(transaction, input).ok());
        let reply = reply.map(|reply| FORMAT.encode(&reply)).unwrap_or_default();
        ProcedureOutput { reply, ..ProcedureOutput::default() }
    }
}

/// A sampled key that is not locked.
struct Candidate {
    key: Key,
    /// The usage of the key's own row.
    bytes: u64,
    collection: Option<CollectionId>,
    /// `None` if the value has expired.
    idle_ms: Option<u64>,
}

fn evict_batch(
    transaction: &mut ShardTransaction<'_>,
    input: EvictionInput,
) -> Result<EvictionReply, TransactionError> {
    let mut reply = EvictionReply { cursor: input.cursor, ..EvictionReply::default() };
    // Garbage counts as usage until it is reclaimed, and no key should be evicted in its place.
    reply.has_more_garbage = !ReclaimGarbage.execute(&Bytes::new(), transaction).reply.is_empty();
    if reply.has_more_garbage {
        return Ok(reply);
    }
    let reclaimed = transaction.deleted_element_sizes()?.into_iter();
    let reclaimed_bytes = reclaimed.map(|(key, bytes)| row_usage_bytes(key, bytes)).sum();
    let mut bytes_to_free = input.bytes_to_free.saturating_sub(reclaimed_bytes);
    if bytes_to_free == 0 {
        return Ok(reply);
    }

    let cursor = &mut reply.cursor;
    let starts_at_first_key = cursor.after.is_none();
    let mut sample = sample_keys(transaction, &mut cursor.after, bytes_to_free)?;
    reply.is_stalled = sample.is_empty() && starts_at_first_key;
    let decayed_ms = cursor.max_idle_ms - cursor.max_idle_ms.div_ceil(IDLE_DECAY_DIVISOR);
    cursor.max_idle_ms = sample.iter().filter_map(|key| key.idle_ms).fold(decayed_ms, u64::max);
    sample.sort_by_key(|key| Reverse(key.idle_ms.unwrap_or(u64::MAX)));
    sample.truncate(sample.len().div_ceil(2));
    sample.retain(|key| key.idle_ms.is_none_or(|idle_ms| idle_ms >= cursor.max_idle_ms / 2));

    let mut budget = ReadBudget::default();
    for Candidate { key, bytes, collection, idle_ms } in sample {
        transaction.evict(key)?;
        reply.evicted_keys += u64::from(idle_ms.is_some());
        let element_bytes = match collection {
            Some(id) => measure_elements(transaction, id, &mut budget)?,
            None => 0,
        };
        bytes_to_free = bytes_to_free.saturating_sub(bytes + element_bytes);
        // A collection that was not measured completely may free all that is needed.
        if bytes_to_free == 0 || budget.is_used_up() {
            break;
        }
    }
    Ok(reply)
}

/// Counts the rows that have been read.
#[derive(Default)]
struct ReadBudget {
    rows: usize,
    bytes: u64,
}

impl ReadBudget {
    /// Counts a row, and returns its usage.
    fn charge(&mut self, key: &Key, value: &Bytes) -> u64 {
        let bytes = row_usage_bytes(key, value.len());
        self.rows += 1;
        self.bytes += bytes;
        bytes
    }

    fn is_used_up(&self) -> bool {
        self.rows >= MAX_READ_ROWS || self.bytes >= MAX_READ_BYTES
    }
}

/// Samples the keys that follow `after`, and advances it. It is `None` after the last key.
fn sample_keys(
    transaction: &ShardTransaction<'_>,
    after: &mut Option<Key>,
    bytes_to_free: u64,
) -> Result<Vec<Candidate>, TransactionError> {
    let environment = transaction.environment();
    let now_ms = environment.time_ms();
    let mut sample = Vec::new();
    let mut budget = ReadBudget::default();
    loop {
        let page = transaction.scan_stored_keys(&KeyRange::above(after.as_ref()), PAGE_ROWS)?;
        *after = page.reached;
        for (key, value) in page.rows {
            let bytes = budget.charge(&key, &value.bytes);
            if environment.is_locked(&key, true) {
                continue;
            }
            let idle_ms = now_ms.saturating_sub(transaction.last_used_ms(&key)?);
            let idle_ms = value.is_live_at(now_ms).then_some(idle_ms);
            let collection = CollectionId::of_header(value.kind, &value.bytes);
            sample.push(Candidate { key, bytes, collection, idle_ms });
        }
        if after.is_none()
            || budget.bytes / SAMPLE_FACTOR >= bytes_to_free
            || budget.is_used_up()
            || environment.elapsed_ms() >= MAX_SAMPLE_TIME_MS
        {
            return Ok(sample);
        }
    }
}

/// Returns the usage of a collection's elements, or of as many as `budget` allows.
fn measure_elements(
    transaction: &ShardTransaction<'_>,
    id: CollectionId,
    budget: &mut ReadBudget,
) -> Result<u64, TransactionError> {
    let mut bytes = 0;
    let mut unread = id.element_range();
    while !budget.is_used_up() {
        let page = transaction.scan_element_page(&unread, Direction::Forward, PAGE_ROWS)?;
        bytes += page.rows.iter().map(|(key, value)| budget.charge(key, value)).sum::<u64>();
        let Some(last_key) = page.reached else { break };
        unread = unread.after(&last_key, Direction::Forward);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::{ShardRows, Table, Value};
    use crate::load::recent_reads::RecentReads;
    use crate::types::Expiry;

    /// The usage of each key in the tests.
    const KEY_BYTES: u64 = 100;

    fn key(number: u64) -> Key {
        Key::new(format!("{number:04}").as_bytes())
    }

    fn value() -> Value {
        Value::string(vec![0; 32])
    }

    fn cache_with_keys(count: u64) -> MemoryShard {
        let mut shard = MemoryShard::default();
        shard.recent_reads = Some(RecentReads::default());
        for number in 0..count {
            shard.transact(|transaction| transaction.put(&key(number), value())).unwrap().unwrap();
        }
        shard
    }

    fn evict(shard: &mut MemoryShard, cursor: EvictionCursor, keys: u64) -> EvictionReply {
        let input = EvictionInput { cursor, bytes_to_free: keys * KEY_BYTES };
        shard.transact(|transaction| evict_batch(transaction, input)).unwrap().unwrap()
    }

    fn is_stored(shard: &MemoryShard, number: u64) -> bool {
        shard.get(Table::Keys, &key(number)).unwrap().value.is_some()
    }

    #[test]
    fn recently_read_keys_are_kept_even_if_they_fill_a_sample() {
        let mut shard = cache_with_keys(600);
        for number in 100..300 {
            shard.transact(|transaction| transaction.get(&key(number))).unwrap().unwrap();
        }
        let mut cursor = EvictionCursor::default();
        for _ in 0..40 {
            let reply = evict(&mut shard, cursor, 10);
            assert!(reply.evicted_keys <= 10);
            cursor = reply.cursor;
        }
        assert!(shard.row_count(Table::Keys) < 400);
        assert!((100..300).all(|number| is_stored(&shard, number)));
    }

    #[test]
    fn locked_keys_are_skipped() {
        let mut shard = cache_with_keys(2);
        shard.locked.insert(key(0));
        assert_eq!(evict(&mut shard, EvictionCursor::default(), 2).evicted_keys, 1);
        assert!(evict(&mut shard, EvictionCursor::default(), 1).is_stalled);
        assert!(is_stored(&shard, 0));
    }

    #[test]
    fn expired_values_are_removed_before_live_keys() {
        let mut shard = cache_with_keys(5);
        let expiring = Value { expires_at: Some(Expiry(shard.time_ms + 1)), ..value() };
        shard.transact(|transaction| transaction.put(&key(3), expiring)).unwrap().unwrap();
        shard.time_ms += 1;
        assert_eq!(evict(&mut shard, EvictionCursor::default(), 1).evicted_keys, 0);
        assert!(!is_stored(&shard, 3));
    }

    #[test]
    fn garbage_is_reclaimed_instead_of_live_keys() {
        let mut shard = cache_with_keys(5);
        let id = CollectionId([1; CollectionId::BYTES]);
        let fill = shard.transact(|transaction| {
            for index in 0..300_u16 {
                transaction.put_element(id.element_key(&[&index.to_be_bytes()]), value().bytes)?;
            }
            transaction.put_element(id.garbage_key(), Bytes::new())
        });
        fill.unwrap().unwrap();
        while shard.row_count(Table::Elements) > 0 {
            assert_eq!(evict(&mut shard, EvictionCursor::default(), 2).evicted_keys, 0);
        }
        assert_eq!(evict(&mut shard, EvictionCursor::default(), 2).evicted_keys, 2);
    }
}
