//! A map from byte strings to byte strings. Hashes, sets and sorted sets are built on it.
//!
//! A member may be as large as a value, so it cannot be part of a row key. Each entry is instead
//! stored under a keyed hash of its member, the *digest*. The hash key is a random seed in the
//! header. Digests are therefore spread uniformly, whichever members a client chooses, which makes
//! a digest prefix usable as a scan cursor and as a random position.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Header state | | seed (16 bytes), next sequence number (8), removal count (8) |
//! | Entry | collection ID, `m`, digest (13) | sequence number (8), member length (4), member, value |

use std::collections::{BTreeMap, BTreeSet, btree_map};

use bytes::{Buf, BufMut, Bytes};

use crate::listing::{Direction, KeyRange};
use crate::rng::SplitMix64;
use crate::shard::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType,
};
use crate::shard::collection::reader::{ReadBudget, RowReader, maintenance_budget_bytes};
use crate::shard::procedure::transaction::ShardTransaction;
use crate::types::Key;

/// The length of a digest. It is the longest with which a row key needs no heap allocation. In a
/// map of a billion entries, the probability of any collision is about 2^-45.
pub const DIGEST_BYTES: usize = 13;

/// The keyed hash of a member.
pub type Digest = [u8; DIGEST_BYTES];

/// The length of the state in a map's header.
pub(super) const MAP_STATE_BYTES: usize = 16 + 8 + 8;

/// [`Map::scan`] returns a map with at most this many entries in one page.
pub const MAX_SMALL_MAP_LEN: u64 = 512;

/// A page of [`Map::scan`] ends once its entries reach this size.
const MAX_SCAN_PAGE_BYTES: usize = 1 << 20;

/// The number of leading digest bits in a cursor. Cursors have at most 14 decimal digits, so they
/// survive conversion to a floating-point number and back, even by Lua's `tostring`.
const CURSOR_BITS: u32 = 44;

/// The byte that follows the collection ID in the key of an entry.
const ENTRY_TAG: &[u8] = b"m";

/// The average number of entries in the window of digests from which a random entry is picked.
const WINDOW_MEAN_ENTRIES: u64 = 2;

/// The number of entries of a window that can be picked. One window in five million has more.
const WINDOW_SLOTS: u64 = 12;

/// The maximum number of windows to try for one random entry. One in six succeeds.
const MAX_WINDOW_ATTEMPTS: usize = 64;

/// A sample of at least one in this many entries reads the whole map, which is cheaper than picking
/// each entry separately.
const FULL_SCAN_RATIO: u64 = 16;

/// A map moves to a new ID after this many removals, plus `REMOVALS_PER_ENTRY` for each entry.
const MIN_REMOVALS_BEFORE_MOVE: u64 = 256;

/// Bounds both the tombstones that a scan reads for each entry, and the amortized cost of moving.
const REMOVALS_PER_ENTRY: u64 = 4;

/// The maximum number of entries of a map that is moved.
const MAX_MOVED_ENTRIES: u64 = 4096;

/// An entry of a [`Map`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapEntry {
    /// The key of the entry.
    pub member: Bytes,
    /// The value, which is empty in a set.
    pub value: Bytes,
    /// The entry's position in insertion order. Replacing the value does not change it.
    pub sequence: u64,
}

impl MapEntry {
    /// Returns the combined size of the member and the value.
    pub fn size_bytes(&self) -> usize {
        self.member.len() + self.value.len()
    }

    fn encode(sequence: u64, member: &[u8], value: &[u8]) -> Bytes {
        let mut row = Vec::with_capacity(8 + 4 + member.len() + value.len());
        row.put_u64_le(sequence);
        row.put_u32_le(member.len() as u32);
        row.put_slice(member);
        row.put_slice(value);
        row.into()
    }

    /// Decodes the value of an entry's row.
    ///
    /// # Errors
    /// Fails if the row is malformed.
    pub fn decode(mut row: Bytes) -> Result<MapEntry, CollectionError> {
        match (row.try_get_u64_le(), row.try_get_u32_le()) {
            (Ok(sequence), Ok(member_bytes)) if member_bytes as usize <= row.len() => {
                let mut member = row.split_to(member_bytes as usize);
                // A slice keeps the whole row in memory, but only its length counts against limits.
                let smaller = if member.len() < row.len() { &mut member } else { &mut row };
                *smaller = Bytes::copy_from_slice(smaller);
                Ok(MapEntry { member, value: row, sequence })
            }
            _ => Err(CollectionError::Corrupt("malformed map entry")),
        }
    }
}

/// One page of a scan over a [`Map`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapPage {
    /// The entries.
    pub entries: Vec<MapEntry>,
    /// The cursor of the next page, or 0 if this page is the last.
    pub next_cursor: u64,
}

/// A handle to a stored map. After changing the map, call [`store`](Self::store).
#[derive(Clone, Debug)]
pub struct Map {
    /// The header without its state.
    header: CollectionHeader,
    /// The hash key. It is independent of the ID, so that rows can be copied to another ID.
    seed: u128,
    next_sequence: u64,
    /// The number of removals under the current ID, each of which has left a tombstone.
    removals: u64,
}

impl Map {
    /// Creates an empty map with a new ID.
    pub fn new(transaction: &mut ShardTransaction<'_>, collection_type: CollectionType) -> Map {
        let header = CollectionHeader::new(collection_type, transaction);
        Map::with_seed(header, transaction.next_secret())
    }

    /// Creates an empty map with the hash key `seed`, which must be unpredictable.
    pub(crate) fn with_seed(header: CollectionHeader, seed: u128) -> Map {
        Map { header, seed, next_sequence: 0, removals: 0 }
    }

    /// Creates an empty map with a new ID to replace this map. The new map keeps the TTL and the
    /// hash key, so scan cursors remain valid.
    pub(super) fn empty_replacement(&self, transaction: &mut ShardTransaction<'_>) -> Map {
        let id = CollectionId::generate(transaction);
        Map::with_seed(CollectionHeader { id, len: 0, ..self.header.clone() }, self.seed)
    }

    /// Opens the map that `header` describes.
    ///
    /// # Errors
    /// Fails if the header is malformed.
    pub fn from_header(mut header: CollectionHeader) -> Result<Map, CollectionError> {
        let mut state = std::mem::take(&mut header.state);
        match (state.try_get_u128_le(), state.try_get_u64_le(), state.try_get_u64_le()) {
            (Ok(seed), Ok(next_sequence), Ok(removals)) if state.is_empty() => {
                Ok(Map { header, seed, next_sequence, removals })
            }
            _ => Err(CollectionError::Corrupt("malformed map header")),
        }
    }

    /// Returns the header that describes the map in its current state.
    pub fn to_header(&self) -> CollectionHeader {
        let mut state = Vec::with_capacity(MAP_STATE_BYTES);
        state.put_u128_le(self.seed);
        state.put_u64_le(self.next_sequence);
        state.put_u64_le(self.removals);
        CollectionHeader { state: state.into(), ..self.header.clone() }
    }

    /// Opens the map at `key`, if there is one. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load(
        transaction: &ShardTransaction<'_>,
        key: &Key,
        collection_type: CollectionType,
    ) -> Result<Option<Map>, CollectionError> {
        CollectionHeader::load(transaction, key, collection_type)?.map(Map::from_header).transpose()
    }

    /// Like [`load`](Self::load), but requires the write permission instead.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_for_write(
        transaction: &ShardTransaction<'_>,
        key: &Key,
        collection_type: CollectionType,
    ) -> Result<Option<Map>, CollectionError> {
        let open =
            |value| Map::from_header(CollectionHeader::expect_type(&value, collection_type)?);
        transaction.get_for_write(key)?.map(open).transpose()
    }

    /// Like [`load_for_write`](Self::load_for_write), but creates an empty map if there is none.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_or_new(
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
        collection_type: CollectionType,
    ) -> Result<Map, CollectionError> {
        let existing = Map::load_for_write(transaction, key, collection_type)?;
        Ok(existing.unwrap_or_else(|| Map::new(transaction, collection_type)))
    }

    /// Writes the header to `key`, or deletes the key if the map is empty.
    ///
    /// This may move the entries to a new ID. A structure that has rows of its own under the same ID
    /// stores the [header](Self::to_header) instead.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn store(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<(), CollectionError> {
        if (1..=MAX_MOVED_ENTRIES).contains(&self.len())
            && self.removals >= MIN_REMOVALS_BEFORE_MOVE + REMOVALS_PER_ENTRY * self.len()
        {
            self.move_to_new_id(transaction)?;
        }
        Ok(self.to_header().store(transaction, key)?)
    }

    /// Returns the prefix of the map's rows.
    pub fn id(&self) -> CollectionId {
        self.header.id
    }

    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.header.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the keyed hash of a member: the truncated SHA-256 of the seed and the member.
    pub fn digest(&self, member: &[u8]) -> Digest {
        let mut hasher = ring::digest::Context::new(&ring::digest::SHA256);
        hasher.update(&self.seed.to_le_bytes());
        hasher.update(member);
        let mut digest = [0; DIGEST_BYTES];
        digest.copy_from_slice(&hasher.finish().as_ref()[..DIGEST_BYTES]);
        digest
    }

    /// Returns the value of a member.
    ///
    /// # Errors
    /// Fails if the row cannot be read.
    pub fn get(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
    ) -> Result<Option<Bytes>, CollectionError> {
        let entry = self.read_entry(transaction, &self.entry_key(member))?;
        Ok(entry.filter(|entry| entry.member == member).map(|entry| entry.value))
    }

    /// Sets the value of a member, and returns its previous value.
    ///
    /// # Errors
    /// Fails if the member or the value is too large, or if the row cannot be read or written.
    pub fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        member: &[u8],
        value: &[u8],
    ) -> Result<Option<Bytes>, CollectionError> {
        transaction.check_value_size(member.len().max(value.len()))?;
        let key = self.entry_key(member);
        let Some(previous) = self.read_entry(transaction, &key)? else {
            transaction.put_element(key, self.encode_next_entry(member, value))?;
            self.count_insertion();
            return Ok(None);
        };
        if previous.member != member {
            return Err(CollectionError::Corrupt("two members have the same digest"));
        }
        if previous.value != value {
            transaction.put_element(key, MapEntry::encode(previous.sequence, member, value))?;
        }
        Ok(Some(previous.value))
    }

    /// Removes a member, and returns its value.
    ///
    /// # Errors
    /// Fails if the row cannot be read or written.
    pub fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        member: &[u8],
    ) -> Result<Option<Bytes>, CollectionError> {
        let key = self.entry_key(member);
        let entry = self.read_entry(transaction, &key)?.filter(|entry| entry.member == member);
        if entry.is_some() {
            transaction.delete_element(key)?;
            self.count_removal();
        }
        Ok(entry.map(|entry| entry.value))
    }

    /// Removes an entry that is known to exist, without reading it.
    pub(super) fn remove_by_digest(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        digest: &Digest,
    ) -> Result<(), CollectionError> {
        transaction.delete_element(digest_key(self.id(), digest))?;
        self.count_removal();
        Ok(())
    }

    /// Encodes the row value for a new member. The caller must write the row and then call
    /// [`count_insertion`](Self::count_insertion).
    pub(crate) fn encode_next_entry(&self, member: &[u8], value: &[u8]) -> Bytes {
        MapEntry::encode(self.next_sequence, member, value)
    }

    /// Updates the header after the row of a new member has been written.
    pub(crate) fn count_insertion(&mut self) {
        self.next_sequence += 1;
        self.header.len += 1;
    }

    /// Updates the header after the row of a member has been deleted.
    pub(crate) fn count_removal(&mut self) {
        self.header.len = self.header.len.saturating_sub(1);
        self.removals += 1;
    }

    /// Iterates over the entries in the order of their digests.
    pub fn iter<'t>(
        &self,
        transaction: &'t ShardTransaction<'_>,
    ) -> impl Iterator<Item = Result<MapEntry, CollectionError>> + use<'t> {
        let rows = RowReader::new(transaction, self.range_from(0), Direction::Forward, self.len());
        rows.map(|row| MapEntry::decode(row?.1))
    }

    /// Returns all entries in insertion order.
    ///
    /// # Errors
    /// Fails if they cannot be read, or exceed the [`ReadBudget`].
    pub fn entries(
        &self,
        transaction: &ShardTransaction<'_>,
    ) -> Result<Vec<MapEntry>, CollectionError> {
        let budget = ReadBudget::new(transaction);
        let mut entries = budget.collect(self.iter(transaction), MapEntry::size_bytes)?;
        entries.sort_unstable_by_key(|entry| entry.sequence);
        Ok(entries)
    }

    /// Like [`page`](Self::page), but ignores `count` if the map is small.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub fn scan(
        &self,
        transaction: &ShardTransaction<'_>,
        cursor: u64,
        count: usize,
    ) -> Result<MapPage, CollectionError> {
        let count = if self.len() <= MAX_SMALL_MAP_LEN { usize::MAX } else { count };
        self.page(transaction, cursor, count, MAX_SCAN_PAGE_BYTES)
    }

    /// Returns the page that starts at `cursor`, which is 0 for the first page. The entries within
    /// a page are in insertion order. An entry that exists during the whole scan is returned
    /// exactly once.
    ///
    /// A page ends once it has `count` entries or `max_bytes` bytes, except that entries with the
    /// same cursor are never separated.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub fn page(
        &self,
        transaction: &ShardTransaction<'_>,
        cursor: u64,
        count: usize,
        max_bytes: usize,
    ) -> Result<MapPage, CollectionError> {
        let mut page = MapPage::default();
        if cursor >> CURSOR_BITS != 0 {
            return Ok(page);
        }
        let keys = self.range_from(cursor << (u64::BITS - CURSOR_BITS));
        let mut page_bytes = 0;
        let mut last_cursor = None;
        for row in RowReader::new(transaction, keys, Direction::Forward, self.len()) {
            let (key, row) = row?;
            let row_cursor = position_of(&key)? >> (u64::BITS - CURSOR_BITS);
            let is_full = page.entries.len() >= count || page_bytes >= max_bytes;
            if is_full && last_cursor.is_some_and(|last_cursor| last_cursor != row_cursor) {
                page.next_cursor = row_cursor;
                break;
            }
            last_cursor = Some(row_cursor);
            let entry = MapEntry::decode(row)?;
            page_bytes += entry.size_bytes();
            page.entries.push(entry);
        }
        page.entries.sort_unstable_by_key(|entry| entry.sequence);
        Ok(page)
    }

    /// Returns `count` distinct random entries, or all entries in insertion order if the map has
    /// no more than that.
    ///
    /// # Errors
    /// Fails if the entries cannot be read, or exceed the [`ReadBudget`].
    pub fn sample(
        &self,
        transaction: &mut ShardTransaction<'_>,
        count: u64,
    ) -> Result<Vec<MapEntry>, CollectionError> {
        if count >= self.len() {
            return self.entries(transaction);
        }
        let mut budget = ReadBudget::new(transaction);
        budget.check_count(count)?;
        let mut rng = SplitMix64(transaction.rng().next_u64());
        if count < self.len() / FULL_SCAN_RATIO {
            // Few picks are duplicates, unless the digests are clustered. The full scan below
            // handles that case.
            let mut picked = BTreeMap::new();
            for _ in 0..count * 2 + WINDOW_SLOTS {
                if picked.len() as u64 == count {
                    return Ok(picked.into_values().collect());
                }
                let entry = self.pick(transaction, &mut rng)?;
                if let btree_map::Entry::Vacant(slot) = picked.entry(entry.sequence) {
                    budget.charge(entry.size_bytes())?;
                    slot.insert(entry);
                }
            }
        }
        // Floyd's algorithm (Bentley, "A Sample of Brilliance", 1987).
        let mut ranks = BTreeSet::new();
        for highest in self.len() - count..self.len() {
            if !ranks.insert(rng.random_below(highest + 1)) {
                ranks.insert(highest);
            }
        }
        Ok(self.read_ranks(transaction, &ranks)?.into_values().collect())
    }

    /// Returns `count` independent random entries, or none if the map is empty.
    ///
    /// # Errors
    /// Fails if the entries cannot be read, or exceed the [`ReadBudget`].
    pub fn sample_with_repeats(
        &self,
        transaction: &mut ShardTransaction<'_>,
        count: u64,
    ) -> Result<Vec<MapEntry>, CollectionError> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let budget = ReadBudget::new(transaction);
        budget.check_count(count)?;
        let mut rng = SplitMix64(transaction.rng().next_u64());
        if count < self.len() / FULL_SCAN_RATIO {
            let picks = (0..count).map(|_| self.pick(transaction, &mut rng));
            return budget.collect(picks, MapEntry::size_bytes);
        }
        let ranks: Vec<u64> = (0..count).map(|_| rng.random_below(self.len())).collect();
        let entries = self.read_ranks(transaction, &ranks.iter().copied().collect())?;
        let picks = ranks.iter().map(|rank| entries.get(rank).cloned().ok_or(MISSING_ENTRY));
        budget.collect(picks, MapEntry::size_bytes)
    }

    /// Copies the rows to a new ID, unless they are too large, so that scans no longer step over the
    /// tombstones of removed entries. The digests stay the same, so cursors remain valid.
    fn move_to_new_id(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
    ) -> Result<(), CollectionError> {
        self.removals = 0;
        let rows = RowReader::new(transaction, self.range_from(0), Direction::Forward, self.len());
        if let Some(rows) = rows.collect_within(maintenance_budget_bytes(transaction))? {
            self.header.id = CollectionId::generate(transaction);
            self.id().put_copies(transaction, rows)?;
        }
        Ok(())
    }

    /// Returns the entries that have the given ranks in digest order.
    fn read_ranks(
        &self,
        transaction: &ShardTransaction<'_>,
        ranks: &BTreeSet<u64>,
    ) -> Result<BTreeMap<u64, MapEntry>, CollectionError> {
        let mut budget = ReadBudget::new(transaction);
        let mut entries = BTreeMap::new();
        let end = ranks.last().map_or(0, |last| last + 1);
        for (rank, entry) in (0..end).zip(self.iter(transaction)) {
            let entry = entry?;
            if ranks.contains(&rank) {
                budget.charge(entry.size_bytes())?;
                entries.insert(rank, entry);
            }
        }
        Ok(entries)
    }

    /// Picks a random entry of a map that is not empty.
    ///
    /// Taking the first entry after a random digest would favor entries that follow large gaps, and
    /// removing those would widen the gaps further. Rejection sampling is uniform: choose a random
    /// window of digests and a random slot, and retry if the window has no entry in that slot.
    fn pick(
        &self,
        transaction: &ShardTransaction<'_>,
        rng: &mut SplitMix64,
    ) -> Result<MapEntry, CollectionError> {
        let width = (u64::MAX / self.len()).saturating_mul(WINDOW_MEAN_ENTRIES);
        for _ in 0..MAX_WINDOW_ATTEMPTS {
            let start = rng.next_u64();
            let slot = rng.random_below(WINDOW_SLOTS) as usize;
            // A window that passes the highest digest continues at the lowest.
            let (end, wraps) = start.overflowing_add(width);
            let end = Some(self.position_key(end));
            let windows = match wraps {
                false => vec![KeyRange { end, ..self.range_from(start) }],
                true => vec![self.range_from(start), KeyRange { end, ..self.range_from(0) }],
            };
            let mut rows = windows.into_iter().flat_map(|window| {
                RowReader::new(transaction, window, Direction::Forward, slot as u64 + 1)
            });
            if let Some(row) = rows.nth(slot) {
                return MapEntry::decode(row?.1);
            }
        }
        // The digests are clustered, because a client has removed entries in scan order.
        let ranges = [self.range_from(rng.next_u64()), self.range_from(0)];
        let mut rows = ranges
            .into_iter()
            .flat_map(|keys| RowReader::new(transaction, keys, Direction::Forward, 1));
        MapEntry::decode(rows.next().ok_or(MISSING_ENTRY)??.1)
    }

    fn read_entry(
        &self,
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<MapEntry>, CollectionError> {
        if self.is_empty() {
            return Ok(None);
        }
        transaction.get_element(key)?.map(MapEntry::decode).transpose()
    }

    /// Returns the key of a member's row.
    pub(crate) fn entry_key(&self, member: &[u8]) -> Key {
        digest_key(self.id(), &self.digest(member))
    }

    /// Returns the lowest key whose digest starts with the 64 bits of `position`.
    fn position_key(&self, position: u64) -> Key {
        self.id().element_key(&[ENTRY_TAG, &position.to_be_bytes()])
    }

    fn range_from(&self, position: u64) -> KeyRange {
        let entries = KeyRange::with_prefix(self.id().element_key(&[ENTRY_TAG]).as_bytes());
        KeyRange { start: self.position_key(position), ..entries }
    }
}

const MISSING_ENTRY: CollectionError = CollectionError::Corrupt("a map entry is missing");

/// Returns the key of the entry with `digest` in the map `id`.
pub(super) fn digest_key(id: CollectionId, digest: &Digest) -> Key {
    id.element_key(&[ENTRY_TAG, digest])
}

/// Parses the row key of a map entry into the collection ID and the digest. Returns `None` if the
/// key belongs to another kind of row.
pub(super) fn parse_digest_key(key: &Key) -> Option<(CollectionId, Digest)> {
    let digest = key.as_bytes().get(CollectionId::BYTES..)?.strip_prefix(ENTRY_TAG)?;
    Some((CollectionId::of_element_key(key)?, digest.try_into().ok()?))
}

/// Returns the first 64 bits of the digest in an entry's key.
fn position_of(key: &Key) -> Result<u64, CollectionError> {
    let mut digest =
        key.as_bytes().get(CollectionId::BYTES + ENTRY_TAG.len()..).unwrap_or_default();
    digest.try_get_u64().map_err(|_| CollectionError::Corrupt("malformed map key"))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use proptest::prelude::*;

    use super::*;
    use crate::shard::procedure::memory::MemoryShard;

    /// Uses the map at a fixed key in one call.
    fn update<T>(
        shard: &mut MemoryShard,
        change: impl FnOnce(&mut Map, &mut ShardTransaction<'_>) -> T,
    ) -> T {
        let key = Key::new(b"map");
        let call = |transaction: &mut ShardTransaction<'_>| {
            let mut map = Map::load_or_new(transaction, &key, CollectionType::Hash).unwrap();
            let output = change(&mut map, transaction);
            map.store(transaction, &key).unwrap();
            output
        };
        shard.transact(call).unwrap()
    }

    fn insert_all(shard: &mut MemoryShard, numbers: Range<u64>) {
        update(shard, |map, transaction| {
            for number in numbers {
                map.insert(transaction, &number.to_be_bytes(), b"value").unwrap();
            }
        });
    }

    fn remove_all(shard: &mut MemoryShard, numbers: Range<u64>) {
        update(shard, |map, transaction| {
            for number in numbers {
                map.remove(transaction, &number.to_be_bytes()).unwrap();
            }
        });
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn map_matches_model_in_insertion_order(
            steps in prop::collection::vec((0..24_usize, prop::option::of(0..3_usize)), 0..80),
        ) {
            let mut shard = MemoryShard::default();
            let mut model: Vec<(Bytes, Bytes)> = Vec::new();
            for (member, value) in steps {
                // The members are prefixes of each other, and include the empty one.
                let member = Bytes::from(vec![0; member * 100]);
                let index = model.iter().position(|(existing, _)| *existing == member);
                let expected = index.map(|index| model[index].1.clone());
                let value = value.map(|bytes| Bytes::from(vec![1; bytes]));
                let entries = update(&mut shard, |map, transaction| {
                    assert_eq!(map.get(transaction, &member).unwrap(), expected);
                    let previous = match &value {
                        Some(value) => map.insert(transaction, &member, value),
                        None => map.remove(transaction, &member),
                    };
                    assert_eq!(previous.unwrap(), expected);
                    map.entries(transaction).unwrap()
                });
                match (index, value) {
                    (Some(index), Some(value)) => model[index].1 = value,
                    (Some(index), None) => drop(model.remove(index)),
                    (None, value) => model.extend(value.map(|value| (member, value))),
                }
                let entries = entries.into_iter().map(|entry| (entry.member, entry.value));
                prop_assert_eq!(&entries.collect::<Vec<_>>(), &model);
            }
        }
    }

    #[test]
    fn scan_returns_stable_entries_once_while_others_change() {
        let mut shard = MemoryShard::default();
        insert_all(&mut shard, 0..600);
        let first_id = update(&mut shard, |map, _| map.id());
        let mut found = Vec::new();
        let mut cursor = 0;
        for round in 1.. {
            insert_all(&mut shard, round * 1000..round * 1000 + 200);
            let page = update(&mut shard, |map, transaction| map.scan(transaction, cursor, 40));
            remove_all(&mut shard, round * 1000..round * 1000 + 200);
            let page = page.unwrap();
            found.extend(page.entries.iter().map(|entry| entry.sequence).filter(|n| *n < 600));
            cursor = page.next_cursor;
            if cursor == 0 {
                break;
            }
        }
        found.sort_unstable();
        assert_eq!(found, (0..600).collect::<Vec<_>>());
        assert_ne!(update(&mut shard, |map, _| map.id()), first_id, "the map should have moved");
    }

    #[test]
    fn scan_cost_does_not_grow_with_removals() {
        let mut shard = MemoryShard::default();
        insert_all(&mut shard, 0..5);
        for start in (100..5000).step_by(100) {
            insert_all(&mut shard, start..start + 100);
            remove_all(&mut shard, start..start + 100);
        }
        shard.rows_read.set(0);
        assert_eq!(
            update(&mut shard, |map, transaction| map.entries(transaction)).unwrap().len(),
            5
        );
        assert!(shard.rows_read.get() < 2 * MIN_REMOVALS_BEFORE_MOVE);
    }

    /// Row keys are readable on an encrypted disk, and the collection ID in a row key reveals the
    /// state of the call's random number generator. An attacker who could derive the seed from that
    /// state could check guessed members against the digests.
    #[test]
    fn seed_is_not_drawn_from_the_generator_of_ids() {
        let call = |transaction: &mut ShardTransaction<'_>| {
            let mut revealed = transaction.rng().clone();
            let seed = Map::new(transaction, CollectionType::Set).seed;
            let halves = [seed as u64, (seed >> 64) as u64];
            assert!((0..8).all(|_| !halves.contains(&revealed.next_u64())));
        };
        MemoryShard::default().transact(call).unwrap();
    }

    #[test]
    fn random_picks_are_uniform() {
        let mut shard = MemoryShard::default();
        insert_all(&mut shard, 0..50);
        let mut counts = [0; 50];
        update(&mut shard, |map, transaction| {
            for _ in 0..10_000 {
                counts[map.sample(transaction, 1).unwrap()[0].sequence as usize] += 1;
            }
        });
        assert!(counts.iter().all(|count| (140..260).contains(count)), "{counts:?}");
    }

    #[test]
    fn sample_is_distinct_even_if_digests_are_clustered() {
        let mut shard = MemoryShard::default();
        insert_all(&mut shard, 0..4000);
        update(&mut shard, |map, transaction| {
            for entry in map.page(transaction, 0, 3900, usize::MAX).unwrap().entries {
                map.remove(transaction, &entry.member).unwrap();
            }
            for count in [0, 1, 5, 50, 99, 100, 101] {
                let sample = map.sample(transaction, count).unwrap();
                let distinct: BTreeSet<u64> = sample.iter().map(|entry| entry.sequence).collect();
                assert_eq!(distinct.len() as u64, count.min(100));
                assert_eq!(distinct.len(), sample.len());
            }
        });
    }

    #[test]
    fn digest_collision_neither_returns_nor_replaces_the_other_member() {
        update(&mut MemoryShard::default(), |map, transaction| {
            map.insert(transaction, b"a", b"1").unwrap();
            transaction.put_element(map.entry_key(b"b"), MapEntry::encode(1, b"c", b"2")).unwrap();
            assert_eq!(map.get(transaction, b"b"), Ok(None));
            assert_eq!(map.remove(transaction, b"b"), Ok(None));
            assert!(matches!(map.insert(transaction, b"b", b""), Err(CollectionError::Corrupt(_))));
        });
    }
}
