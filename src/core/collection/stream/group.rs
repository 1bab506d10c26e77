//! A consumer group: a position in a stream, and the entries that are *pending*, which means that
//! they were delivered to a consumer and are not acknowledged yet.
//!
//! | Row | Key after the group's prefix | Value |
//! |---|---|---|
//! | Group | `r` | the name, the cursor and the removed consumers |
//! | Pending list | `p`, node | a tree from entry IDs to the consumer, delivery time and count |
//! | Consumer directory | `d`, node | a tree from names to consumer numbers |
//! | Consumer | `c`, consumer number (8) | the name and the times of its last activity |
//! | Entries of a consumer | `o`, consumer number (8), node | a tree of the IDs that it owns |
//!
//! An ID is in the pending list if and only if it is in the tree of its consumer.
//!
//! The entries of a consumer may be spread over the whole pending list, so one log entry cannot
//! always remove them. The group therefore records the consumer as *removed*. Reads skip its
//! entries, and each later change to the group deletes some of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::codec::{codec_newtypes, codec_structs};
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::reader::{ReadBudget, maintenance_budget_bytes};
use crate::collection::store::transaction::{Savepoint, ShardTransaction};
use crate::collection::stream::entry::EntryId;
use crate::collection::stream::index::{Index, Slot};
use crate::collection::stream::records::{Directory, FORMAT, read_record};
use crate::listing::Direction;
use crate::plant;
use crate::types::Key;

const RECORD_TAG: &[u8] = b"r";
const PENDING_TAG: &[u8] = b"p";
const DIRECTORY_TAG: &[u8] = b"d";
const CONSUMER_TAG: &[u8] = b"c";
const OWNED_TAG: &[u8] = b"o";

/// The number of pending entries of removed consumers that each change to a group deletes.
const SWEEP_ENTRIES: usize = 64;

/// An upper estimate of the write cost of deleting one pending entry.
const SWEEP_COST_BYTES: usize = 8 << 10;

/// On a full disk, a group accepts new consumers until it has this many. A restarted worker often
/// has a new name, and must still be able to drain the stream.
const MAX_CONSUMERS_ON_FULL_DISK: u64 = 4096;

/// The position of a group in its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupCursor {
    /// The entries after this ID have not been delivered.
    pub last_delivered_id: EntryId,
    /// The number of entries that were appended up to that ID, if it is known.
    pub entries_read: Option<u64>,
}

/// Identifies a consumer within its group. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerId(u64);

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// The ID.
    pub id: ConsumerId,
    /// The name.
    pub name: Bytes,
    /// When the consumer last requested entries, in Unix milliseconds.
    pub seen_ms: u64,
    /// When the consumer last received entries, in Unix milliseconds.
    pub active_ms: Option<u64>,
}

/// An entry that was delivered and is not acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// The ID of the entry, which may have been removed from the stream.
    pub id: EntryId,
    /// The owner.
    pub consumer: ConsumerId,
    /// The time of the last delivery, in Unix milliseconds.
    pub delivered_ms: u64,
    /// The number of deliveries.
    pub deliveries: u64,
}

impl PendingEntry {
    fn from_slot((id, [consumer, delivered_ms, deliveries]): Slot<3>) -> PendingEntry {
        PendingEntry { id: id.into(), consumer: ConsumerId(consumer), delivered_ms, deliveries }
    }
}

/// Selects pending entries.
#[derive(Clone, Debug)]
pub struct PendingFilter {
    /// The range of IDs.
    pub ids: RangeInclusive<EntryId>,
    /// The owner, or `None` for all consumers.
    pub consumer: Option<ConsumerId>,
    /// Only entries that were last delivered at or before this time are selected.
    pub max_delivered_ms: u64,
    /// The maximum number of entries.
    pub limit: usize,
}

impl PendingFilter {
    /// Selects the first `limit` entries whose IDs are at least `start`.
    pub fn starting_at(start: EntryId, consumer: Option<ConsumerId>, limit: usize) -> Self {
        PendingFilter { ids: start..=EntryId::MAX, consumer, max_delivered_ms: u64::MAX, limit }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct GroupRecord {
    name: Bytes,
    cursor: GroupCursor,
    next_consumer: u64,
    /// The removed consumers that still have entries in the pending list.
    removed: BTreeSet<ConsumerId>,
}

codec_newtypes! { ConsumerId }

codec_structs! {
    GroupCursor { last_delivered_id, entries_read }
    Consumer { id, name, seen_ms, active_ms }
    GroupRecord { name, cursor, next_consumer, removed }
}

/// A handle to a stored group. Reads through the handle may not reflect its own changes.
///
/// Every method that takes a transaction fails if a row cannot be read or written. While the handle
/// is being changed, the transaction must not be used for other writes.
#[derive(Debug)]
pub struct Group {
    id: CollectionId,
    prefix: Vec<u8>,
    record: GroupRecord,
    stored_record: GroupRecord,
    pending: Index<3>,
    /// The trees of the consumers whose entries were changed through this handle.
    owned: BTreeMap<ConsumerId, Index<0>>,
    opened_at: Savepoint,
    /// Whether the changes track consumption, rather than only remove data.
    is_consuming: bool,
    /// Whether the changes must not use the disk reserve, for example because a consumer was added
    /// beyond [`MAX_CONSUMERS_ON_FULL_DISK`].
    needs_free_space: bool,
}

impl Group {
    pub(super) fn create(
        transaction: &mut ShardTransaction<'_>,
        id: CollectionId,
        prefix: &[u8],
        name: &[u8],
        cursor: GroupCursor,
    ) -> Result<()> {
        let record =
            GroupRecord { name: Bytes::copy_from_slice(name), cursor, ..GroupRecord::default() };
        Ok(transaction
            .put_element(id.element_key(&[prefix, RECORD_TAG]), FORMAT.encode(&record))?)
    }

    pub(super) fn read(
        transaction: &ShardTransaction<'_>,
        id: CollectionId,
        prefix: Vec<u8>,
    ) -> Result<Group> {
        let record: GroupRecord =
            read_record(transaction, &id.element_key(&[&prefix, RECORD_TAG]))?;
        Ok(Group {
            id,
            pending: Index::open(id, &[&prefix, PENDING_TAG].concat()),
            prefix,
            stored_record: record.clone(),
            record,
            owned: BTreeMap::new(),
            opened_at: transaction.savepoint(),
            is_consuming: false,
            needs_free_space: false,
        })
    }

    /// Returns the name.
    pub fn name(&self) -> &Bytes {
        &self.record.name
    }

    /// Returns the position in the stream.
    pub fn cursor(&self) -> GroupCursor {
        self.record.cursor
    }

    /// Changes the position in the stream.
    pub fn set_cursor(&mut self, cursor: GroupCursor) {
        self.is_consuming |= cursor != self.record.cursor;
        self.record.cursor = cursor;
    }

    /// Returns the number of consumers.
    pub fn consumer_count(&self, transaction: &ShardTransaction<'_>) -> Result<u64> {
        self.directory().len(transaction)
    }

    /// Returns the consumer with this name.
    pub fn find_consumer(
        &self,
        transaction: &ShardTransaction<'_>,
        name: &[u8],
    ) -> Result<Option<Consumer>> {
        let number = self.directory().get(transaction, name)?;
        number.map(|number| self.consumer(transaction, ConsumerId(number))).transpose()
    }

    /// Returns the consumer with this ID, which must exist.
    pub fn consumer(&self, transaction: &ShardTransaction<'_>, id: ConsumerId) -> Result<Consumer> {
        read_record(transaction, &self.consumer_key(id))
    }

    /// Returns all consumers, ordered by name.
    ///
    /// # Errors
    /// Fails if they exceed the [`ReadBudget`].
    pub fn consumers(&self, transaction: &ShardTransaction<'_>) -> Result<Vec<Consumer>> {
        let directory = self.directory();
        let numbers = directory.numbers(transaction)?;
        let consumers = numbers.map(|number| self.consumer(transaction, ConsumerId(number?)));
        let mut consumers =
            ReadBudget::new(transaction).collect(consumers, |consumer| consumer.name.len())?;
        consumers.sort_unstable_by(|left, right| left.name.cmp(&right.name));
        Ok(consumers)
    }

    /// Returns up to `limit` consumers with the hashes of their names, from `first_hash` on.
    pub(super) fn consumers_from(
        &self,
        transaction: &ShardTransaction<'_>,
        first_hash: u128,
        limit: usize,
    ) -> Result<Vec<(u128, Consumer)>> {
        let directory = self.directory();
        let mut consumers = Vec::new();
        for slot in directory.numbers_from(transaction, first_hash)?.take(limit) {
            let (hash, number) = slot?;
            consumers.push((hash, self.consumer(transaction, ConsumerId(number))?));
        }
        Ok(consumers)
    }

    /// Makes the changes count as new data, which a full disk or quota rejects.
    pub(super) fn require_free_space(&mut self) {
        self.needs_free_space = true;
    }

    /// Returns the consumer with this name, and creates it if necessary.
    ///
    /// # Errors
    /// Fails if the name is too long.
    pub fn find_or_add_consumer(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        name: &[u8],
        now_ms: u64,
    ) -> Result<Consumer> {
        if let Some(consumer) = self.find_consumer(transaction, name)? {
            return Ok(consumer);
        }
        self.needs_free_space |= self.consumer_count(transaction)? >= MAX_CONSUMERS_ON_FULL_DISK;
        let id = ConsumerId(self.record.next_consumer);
        self.record.next_consumer += 1;
        self.directory().insert(transaction, name, id.0)?;
        let consumer =
            Consumer { id, name: Bytes::copy_from_slice(name), seen_ms: now_ms, active_ms: None };
        self.update_consumer(transaction, &consumer)?;
        Ok(consumer)
    }

    /// Stores the changed times of a consumer.
    pub fn update_consumer(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        consumer: &Consumer,
    ) -> Result<()> {
        self.is_consuming = true;
        Ok(transaction.put_element(self.consumer_key(consumer.id), FORMAT.encode(consumer))?)
    }

    /// Removes a consumer and its pending entries, and returns the number of those entries.
    pub fn remove_consumer(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        name: &[u8],
    ) -> Result<u64> {
        let Some(number) = self.directory().remove(transaction, name)? else { return Ok(0) };
        let id = ConsumerId(number);
        transaction.delete_element(self.consumer_key(id))?;
        let count = self.owned_mut(id).len(transaction)?;
        if count > 0 {
            self.record.removed.insert(id);
        }
        Ok(count)
    }

    /// Returns the number of pending entries.
    pub fn pending_count(&self, transaction: &ShardTransaction<'_>) -> Result<u64> {
        let mut count = self.pending.len(transaction)?;
        for consumer in &self.record.removed {
            count = count.saturating_sub(self.owned_count(transaction, *consumer)?);
        }
        Ok(count)
    }

    /// Returns the number of pending entries of a consumer.
    pub fn owned_count(
        &self,
        transaction: &ShardTransaction<'_>,
        consumer: ConsumerId,
    ) -> Result<u64> {
        match self.owned.get(&consumer) {
            Some(changed) => changed.len(transaction),
            None => self.open_owned(consumer).len(transaction),
        }
    }

    /// Returns the ID of a consumer's first pending entry in `direction`.
    pub fn first_owned_id(
        &self,
        transaction: &ShardTransaction<'_>,
        consumer: ConsumerId,
        direction: Direction,
    ) -> Result<Option<EntryId>> {
        Ok(self.open_owned(consumer).first_key(transaction, direction)?.map(EntryId::from))
    }

    /// Returns the pending entry with this ID. The result reflects the changes of this handle.
    pub fn get_pending(
        &self,
        transaction: &ShardTransaction<'_>,
        id: EntryId,
    ) -> Result<Option<PendingEntry>> {
        let value = self.pending.get(transaction, id.into())?;
        let entry = value.map(|value| PendingEntry::from_slot((id.into(), value)));
        Ok(entry.filter(|entry| !self.record.removed.contains(&entry.consumer)))
    }

    /// Returns the pending entries that `filter` selects, in order.
    ///
    /// # Errors
    /// Fails if they exceed the [`ReadBudget`].
    pub fn select_pending(
        &self,
        transaction: &ShardTransaction<'_>,
        filter: &PendingFilter,
    ) -> Result<Vec<PendingEntry>> {
        let select = |entries: &mut dyn Iterator<Item = Result<PendingEntry>>| {
            let is_skipped = |entry: &PendingEntry| {
                entry.delivered_ms > filter.max_delivered_ms
                    || self.record.removed.contains(&entry.consumer)
            };
            let selected = entries.filter(|entry| !entry.as_ref().is_ok_and(is_skipped));
            ReadBudget::new(transaction).collect(selected.take(filter.limit), |_| 0)
        };
        let keys = (*filter.ids.start()).into()..=(*filter.ids.end()).into();
        let Some(consumer) = filter.consumer else {
            let slots = self.pending.range(transaction, keys, Direction::Forward)?;
            return select(&mut slots.map(|slot| slot.map(PendingEntry::from_slot)));
        };
        let owned = self.open_owned(consumer);
        let mut entries = owned.range(transaction, keys, Direction::Forward)?.map(|slot| {
            let entry = self.get_pending(transaction, slot?.0.into())?;
            entry.ok_or(CollectionError::Corrupt("a pending entry is missing"))
        });
        select(&mut entries)
    }

    /// Adds an entry to the pending list, or replaces its owner and its delivery data.
    pub fn put_pending(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        entry: PendingEntry,
    ) -> Result<()> {
        self.is_consuming = true;
        let key = entry.id.into();
        let value = [entry.consumer.0, entry.delivered_ms, entry.deliveries];
        let previous = self.pending.insert(transaction, key, value)?;
        let previous_owner = previous.map(|[consumer, ..]| ConsumerId(consumer));
        if previous_owner != Some(entry.consumer) {
            if let Some(owner) = previous_owner {
                self.owned_mut(owner).remove(transaction, key)?;
            }
            self.owned_mut(entry.consumer).insert(transaction, key, [])?;
            plant!(ClaimAcknowledgesEntry if previous_owner.is_some(),
                self.acknowledge(transaction, entry.id)?);
        }
        Ok(())
    }

    /// Removes an entry from the pending list, and returns whether it was pending.
    pub fn acknowledge(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        id: EntryId,
    ) -> Result<bool> {
        let Some([owner, ..]) = self.pending.remove(transaction, id.into())? else {
            return Ok(false);
        };
        self.owned_mut(ConsumerId(owner)).remove(transaction, id.into())?;
        Ok(!self.record.removed.contains(&ConsumerId(owner)))
    }

    /// Writes the changes, and returns whether there were any.
    pub(super) fn flush(mut self, transaction: &mut ShardTransaction<'_>) -> Result<bool> {
        if !self.is_consuming && self.owned.is_empty() {
            return Ok(false);
        }
        if !self.record.removed.is_empty() {
            self.sweep(transaction)?;
        }
        self.pending.flush(transaction)?;
        for owned in self.owned.values_mut() {
            owned.flush(transaction)?;
        }
        if self.record != self.stored_record {
            let key = self.id.element_key(&[&self.prefix, RECORD_TAG]);
            transaction.put_element(key, FORMAT.encode(&self.record))?;
        }
        if self.is_consuming && !self.needs_free_space {
            transaction.mark_as_consumption(self.opened_at);
        }
        Ok(true)
    }

    /// Deletes some entries of removed consumers, or all if no other entries are pending.
    fn sweep(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<()> {
        let budget_entries = maintenance_budget_bytes(transaction, 0) / SWEEP_COST_BYTES;
        if self.record.removed.len() <= budget_entries && self.pending_count(transaction)? == 0 {
            for consumer in std::mem::take(&mut self.record.removed) {
                let count = self.owned_count(transaction, consumer)?;
                self.owned_mut(consumer).discard(transaction, 0..count, None)?;
            }
            let count = self.pending.len(transaction)?;
            return self.pending.discard(transaction, 0..count, None);
        }
        for _ in 0..SWEEP_ENTRIES.min(budget_entries) {
            let Some(&consumer) = self.record.removed.first() else { break };
            match self.owned_mut(consumer).first_key(transaction, Direction::Forward)? {
                Some(key) => self.acknowledge(transaction, key.into())?,
                None => self.record.removed.remove(&consumer),
            };
        }
        Ok(())
    }

    fn directory(&self) -> Directory {
        Directory::open(self.id, &[&self.prefix, DIRECTORY_TAG].concat())
    }

    fn consumer_key(&self, consumer: ConsumerId) -> Key {
        self.id.element_key(&[&self.prefix, CONSUMER_TAG, &consumer.0.to_be_bytes()])
    }

    fn open_owned(&self, consumer: ConsumerId) -> Index<0> {
        Index::open(self.id, &[&self.prefix, OWNED_TAG, &consumer.0.to_be_bytes()].concat())
    }

    fn owned_mut(&mut self, consumer: ConsumerId) -> &mut Index<0> {
        let stored = self.open_owned(consumer);
        self.owned.entry(consumer).or_insert(stored)
    }
}
