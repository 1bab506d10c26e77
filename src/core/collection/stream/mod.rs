//! A stream: a log of entries with increasing IDs, and the [consumer groups](group) that read it.
//!
//! Row keys are not encrypted, so they contain only numbers, which are never reused. Counted trees
//! map entry IDs and names to these numbers. All rows are read by key, so tombstones cost nothing.
//! See `docs/internals/redis.md`.
//!
//! | Row | Key after the collection ID | Value |
//! |---|---|---|
//! | Header state | | the [counters](StreamCounters) |
//! | Entry index | `n`, node | a tree from entry IDs to entry numbers |
//! | Entry | `e`, entry number (8) | the fields |
//! | Group directory | `d`, node | a tree from names to group numbers |
//! | Rows of a group | `g`, group number (8), ... | see [`group`] |
//!
//! Unlike other collections, a stream still exists when it is empty, because its last ID and its
//! groups must survive.

pub mod entry;
pub mod group;
mod index;
mod records;
pub mod state;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use crate::codec::codec_structs;
use crate::collection::discarded::{discard_prefix, mark_copied_records};
use crate::collection::elements::copy_rows;
use crate::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType, Result,
};
use crate::collection::reader::ReadBudget;
use crate::collection::store::rows::DISCARD_RECORD_TAG;
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::stream::entry::{EntryId, StreamEntry};
use crate::collection::stream::group::{Group, GroupCursor};
use crate::collection::stream::index::Index;
use crate::collection::stream::records::{Directory, FORMAT, decode_record, read_record};
use crate::listing::{Direction, KeyRange};
use crate::plant;
use crate::types::Key;

const INDEX_TAG: &[u8] = b"n";
const ENTRY_TAG: &[u8] = b"e";
const DIRECTORY_TAG: &[u8] = b"d";
const GROUP_TAG: &[u8] = b"g";

/// The state in the header of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamCounters {
    /// The ID that a new entry must exceed. It must be at least the ID of every entry.
    pub last_id: EntryId,
    /// The highest ID that was [removed](Stream::remove) individually. Trimming does not change it.
    pub max_deleted_id: EntryId,
    /// The number of entries that were ever appended.
    pub entries_added: u64,
    /// The number of the next entry or group.
    next_number: u64,
}

codec_structs! { StreamCounters { last_id, max_deleted_id, entries_added, next_number } }

/// A handle to a stored stream. After changing the stream, call [`store`](Self::store).
///
/// Every method that takes a transaction fails if a row cannot be read or written. The handle must
/// then be dropped, and the transaction rolled back.
#[derive(Debug)]
pub struct Stream {
    /// The header without its state.
    header: CollectionHeader,
    /// The state in the header.
    pub counters: StreamCounters,
    entries: Index<1>,
}

impl Stream {
    /// Creates an empty stream with a new ID.
    pub fn new(transaction: &mut ShardTransaction<'_>) -> Stream {
        let header = CollectionHeader::new(CollectionType::Stream, transaction);
        Stream::open(header, StreamCounters::default())
    }

    /// Opens the stream that `header` describes.
    ///
    /// # Errors
    /// Fails if the header is malformed, or belongs to another type.
    pub fn from_header(mut header: CollectionHeader) -> Result<Stream> {
        if header.collection_type != CollectionType::Stream {
            return Err(CollectionError::WrongType);
        }
        let counters = decode_record(&std::mem::take(&mut header.state))?;
        Ok(Stream::open(header, counters))
    }

    fn open(header: CollectionHeader, counters: StreamCounters) -> Stream {
        Stream { entries: Index::open(header.id, INDEX_TAG), header, counters }
    }

    /// Opens the stream at `key`, if there is one. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Option<Stream>> {
        let header = CollectionHeader::load(transaction, key, CollectionType::Stream)?;
        header.map(Stream::from_header).transpose()
    }

    /// Like [`load`](Self::load), but requires the write permission instead.
    pub fn load_for_write(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Option<Stream>> {
        let open = |value| Stream::from_header(CollectionHeader::from_value(&value)?);
        transaction.get_for_write(key)?.map(open).transpose()
    }

    /// Like [`load_for_write`](Self::load_for_write), but creates an empty stream if there is none.
    pub fn load_or_new(transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<Stream> {
        let existing = Stream::load_for_write(transaction, key)?;
        Ok(existing.unwrap_or_else(|| Stream::new(transaction)))
    }

    /// Writes the changes to the index, and returns the header, which the caller must store.
    pub fn flush(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<CollectionHeader> {
        self.entries.flush(transaction)?;
        Ok(CollectionHeader { state: FORMAT.encode(&self.counters), ..self.header.clone() })
    }

    /// Writes the changes to the index, and stores the header at `key`.
    pub fn store(&mut self, transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<()> {
        Ok(self.flush(transaction)?.store(transaction, key)?)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.header.len
    }

    /// Returns whether the stream has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the ID that a new entry must exceed. Its entry may have been removed.
    pub fn last_id(&self) -> EntryId {
        self.counters.last_id
    }

    /// Returns the ID for an entry that is appended at `now_ms`, or `None` if no IDs are left. It
    /// exceeds the last ID even if the clock has moved backward.
    pub fn next_id(&self, now_ms: u64) -> Option<EntryId> {
        Some(self.last_id().next()?.max(EntryId { ms: now_ms, sequence: 0 }))
    }

    /// Appends an entry.
    ///
    /// # Errors
    /// Fails if its ID does not exceed the last ID, if it has no fields or too many, or if its
    /// fields together exceed the size limit of a value.
    pub fn append(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        entry: &StreamEntry,
    ) -> Result<()> {
        if entry.id <= self.last_id() {
            return Err(CollectionError::EntryIdTooSmall);
        }
        let count = entry.fields.len();
        if !(1..=StreamEntry::MAX_FIELDS).contains(&count) {
            return Err(CollectionError::FieldCount { count, max: StreamEntry::MAX_FIELDS });
        }
        transaction.check_value_size(entry.size_bytes())?;
        let number = self.take_number();
        transaction.put_element(self.entry_key(number), FORMAT.encode(&entry.fields))?;
        self.entries.push(transaction, self.header.len, entry.id.into(), [number])?;
        self.header.len += 1;
        self.counters.last_id = entry.id;
        self.counters.entries_added = self.counters.entries_added.saturating_add(1);
        Ok(())
    }

    /// Returns whether there is an entry with this ID, without reading its fields.
    pub fn contains(&self, transaction: &ShardTransaction<'_>, id: EntryId) -> Result<bool> {
        Ok(self.entries.get(transaction, id.into())?.is_some())
    }

    /// Returns the entry with this ID.
    pub fn get(
        &self,
        transaction: &ShardTransaction<'_>,
        id: EntryId,
    ) -> Result<Option<StreamEntry>> {
        let number = self.entries.get(transaction, id.into())?;
        number.map(|[number]| self.read_entry(transaction, id, number)).transpose()
    }

    /// Returns the ID of the first entry in `direction`.
    pub fn first_id(
        &self,
        transaction: &ShardTransaction<'_>,
        direction: Direction,
    ) -> Result<Option<EntryId>> {
        Ok(self.entries.first_key(transaction, direction)?.map(EntryId::from))
    }

    /// Iterates over the entries in a range. The caller must limit the size of those that it keeps.
    pub fn range<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
        ids: RangeInclusive<EntryId>,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<StreamEntry>> + use<'t>> {
        let transaction: &'t ShardTransaction<'t> = transaction;
        let keys = (*ids.start()).into()..=(*ids.end()).into();
        Ok(self.entries.range(transaction, keys, direction)?.map(move |slot| {
            let (id, [number]) = slot?;
            self.read_entry(transaction, id.into(), number)
        }))
    }

    /// Returns the number of entries whose IDs are less than `id`.
    pub fn count_below(&self, transaction: &ShardTransaction<'_>, id: EntryId) -> Result<u64> {
        self.entries.count_below(transaction, id.into())
    }

    /// Removes up to `count` of the oldest entries. If there are many, their rows are reclaimed in
    /// the background.
    pub fn trim(&mut self, transaction: &mut ShardTransaction<'_>, count: u64) -> Result<()> {
        plant!(TrimRemovesExtraEntry if count > 0, let count = count.saturating_add(1));
        let count = count.min(self.len());
        self.header.len -= count;
        plant!(EmptyStreamForgetsLastId if self.is_empty(), self.counters.last_id = EntryId::MIN);
        plant!(TrimLeaksEntryRows, return self.entries.discard(transaction, 0..count, None));
        self.entries.discard(transaction, 0..count, Some(ENTRY_TAG))
    }

    /// Removes an entry, and returns whether it existed. It stays pending in its groups.
    pub fn remove(&mut self, transaction: &mut ShardTransaction<'_>, id: EntryId) -> Result<bool> {
        let Some([number]) = self.entries.remove(transaction, id.into())? else { return Ok(false) };
        transaction.delete_element(self.entry_key(number))?;
        self.header.len = self.header.len.saturating_sub(1);
        self.counters.max_deleted_id = self.counters.max_deleted_id.max(id);
        Ok(true)
    }

    /// Returns the number of groups.
    pub fn group_count(&self, transaction: &ShardTransaction<'_>) -> Result<u64> {
        self.directory().len(transaction)
    }

    /// Opens a group. After changing it, call [`store_group`](Self::store_group).
    pub fn group(&self, transaction: &ShardTransaction<'_>, name: &[u8]) -> Result<Option<Group>> {
        let number = self.directory().get(transaction, name)?;
        number.map(|number| self.read_group(transaction, number)).transpose()
    }

    /// Returns all groups, ordered by name.
    ///
    /// # Errors
    /// Fails if they exceed the [`ReadBudget`].
    pub fn groups(&self, transaction: &ShardTransaction<'_>) -> Result<Vec<Group>> {
        let directory = self.directory();
        let groups =
            directory.numbers(transaction)?.map(|number| self.read_group(transaction, number?));
        let size_bytes = |group: &Group| size_of::<Group>() + group.name().len();
        let mut groups = ReadBudget::new(transaction).collect(groups, size_bytes)?;
        groups.sort_unstable_by(|left, right| left.name().cmp(right.name()));
        Ok(groups)
    }

    /// Creates a group unless the name is in use, and returns whether it did.
    ///
    /// # Errors
    /// Fails if the name is too long.
    pub fn create_group(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        name: &[u8],
        cursor: GroupCursor,
    ) -> Result<bool> {
        let mut directory = self.directory();
        if directory.get(transaction, name)?.is_some() {
            return Ok(false);
        }
        let number = self.take_number();
        directory.insert(transaction, name, number)?;
        Group::create(transaction, self.header.id, &group_prefix(number), name, cursor)?;
        Ok(true)
    }

    /// Removes a group, and returns whether it existed. Its rows are reclaimed in the background.
    pub fn remove_group(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        name: &[u8],
    ) -> Result<bool> {
        let Some(number) = self.directory().remove(transaction, name)? else { return Ok(false) };
        discard_prefix(transaction, self.header.id, &group_prefix(number))?;
        Ok(true)
    }

    /// Writes the changes to a group and stores the stream at `key`. Writes nothing if the group is
    /// unchanged.
    pub fn store_group(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
        group: Group,
    ) -> Result<()> {
        if group.flush(transaction)? {
            self.store(transaction, key)?;
        }
        Ok(())
    }

    /// Copies the stream to a new ID, without the rows of trimmed entries and removed groups.
    pub(super) fn copy(&self, transaction: &mut ShardTransaction<'_>) -> Result<CollectionHeader> {
        let id = CollectionId::generate(transaction);
        let mut copy = Stream::open(CollectionHeader { id, ..self.header.clone() }, self.counters);
        for rank in 0..self.len() {
            let (entry_id, [number]) = self.entries.slot_at(transaction, rank)?;
            let row = transaction.get_element(&self.entry_key(number))?;
            let row = row.ok_or(CollectionError::Corrupt("a stream entry is missing"))?;
            transaction.put_element(copy.entry_key(number), row)?;
            copy.entries.push(transaction, rank, entry_id, [number])?;
        }
        let rows =
            |prefix: &[u8]| KeyRange::with_prefix(self.header.id.element_key(&[prefix]).as_bytes());
        copy_rows(transaction, rows(DIRECTORY_TAG), id)?;
        let groups: Vec<u64> = self.directory().numbers(transaction)?.collect::<Result<_, _>>()?;
        for number in groups {
            copy_rows(transaction, rows(&group_prefix(number)), id)?;
        }
        // Some of the groups' rows may be discarded. The records of omitted rows have no effect.
        copy_rows(transaction, rows(&[DISCARD_RECORD_TAG]), id)?;
        mark_copied_records(transaction, id)?;
        copy.flush(transaction)
    }

    fn take_number(&mut self) -> u64 {
        self.counters.next_number += 1;
        self.counters.next_number - 1
    }

    fn directory(&self) -> Directory {
        Directory::open(self.header.id, DIRECTORY_TAG)
    }

    fn entry_key(&self, number: u64) -> Key {
        self.header.id.element_key(&[ENTRY_TAG, &number.to_be_bytes()])
    }

    fn read_entry(
        &self,
        transaction: &ShardTransaction<'_>,
        id: EntryId,
        number: u64,
    ) -> Result<StreamEntry> {
        Ok(StreamEntry { id, fields: read_record(transaction, &self.entry_key(number))? })
    }

    fn read_group(&self, transaction: &ShardTransaction<'_>, number: u64) -> Result<Group> {
        Group::read(transaction, self.header.id, group_prefix(number))
    }
}

fn group_prefix(number: u64) -> Vec<u8> {
    [GROUP_TAG, &number.to_be_bytes()].concat()
}
