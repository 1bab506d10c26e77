//! A map from byte strings to byte strings. Hashes, sets and sorted sets are built on it.
//!
//! A member may be as large as a value, so it cannot be part of a row key. Each entry is instead
//! stored under a keyed hash of its member, the *digest*. The hash key is a random seed in the
//! header. Digests are therefore spread uniformly, whichever members a client chooses, which makes
//! a digest prefix usable as a scan cursor and as a random position.
//!
//! A removal leaves a tombstone, which scans must step over. After many removals, the rows of a hash
//! or set therefore move to the next *generation* of keys, a few with each write and in key order.
//! The header holds the *frontier*: the generation and the digest at which the live rows start.
//! Entries with lower digests are already in the next generation, so a lookup still reads one row.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Header state | | seed (16 bytes), next sequence number (8), removal count (8) |
//! | After the first move | | also the frontier (8 + 13) and the number of pending moves (8) |
//! | Entry in generation 0 | collection ID, `m`, digest (13) | sequence number (8), member length (4), member, value |
//! | Later entry | collection ID, `o`, generation (8), digest (13) | the same |
//!
//! A digest collision fails the insert, and never overwrites another member. The move to a new
//! generation cannot pass a value of more than 3 MiB, so scans of such a map pay for its recent
//! removals.

use std::collections::{BTreeMap, BTreeSet, btree_map};

use bytes::{Buf, BufMut, Bytes};

use crate::collection::discarded::{DiscardRecord, is_eager};
use crate::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType, Result,
};
use crate::collection::reader::{ReadBudget, RowReader, maintenance_budget_bytes};
use crate::collection::store::transaction::ShardTransaction;
use crate::listing::{Direction, KeyRange};
use crate::load::disk_space::DiskSpace;
use crate::rng::SplitMix64;
use crate::types::{Key, ROW_OVERHEAD_BYTES};

/// The length of a digest. It is the longest with which a row key needs no heap allocation. In a
/// map of a billion entries, the probability of any collision is about 2^-45.
pub const DIGEST_BYTES: usize = 13;

/// The keyed hash of a member.
pub type Digest = [u8; DIGEST_BYTES];

/// The length of the state in the header of a map whose rows have never moved.
const MAP_STATE_BYTES: usize = 16 + 8 + 8;

/// [`Map::scan`] returns a map with at most this many entries in one page.
pub const MAX_SMALL_MAP_LEN: u64 = 512;

/// A page of [`Map::scan`] ends once its entries reach this size.
pub(super) const MAX_SCAN_PAGE_BYTES: usize = 1 << 20;

/// The number of leading digest bits in a cursor. Cursors have at most 14 decimal digits, so they
/// survive conversion to a floating-point number and back, even by Lua's `tostring`.
const CURSOR_BITS: u32 = 44;

/// The byte that follows the collection ID in the key of an entry in generation 0.
const ENTRY_TAG: &[u8] = b"m";

/// The same for later generations. It is higher, so that keys are ordered by generation.
const GENERATION_TAG: &[u8] = b"o";

/// The maximum write cost of an entry's row, excluding its value.
const ROW_COST_BYTES: usize = CollectionId::BYTES + 1 + 8 + DIGEST_BYTES + ROW_OVERHEAD_BYTES;

/// The average number of entries in the window of digests from which a random entry is picked.
const WINDOW_MEAN_ENTRIES: u64 = 2;

/// The number of entries of a window that can be picked. One window in five million has more.
const WINDOW_SLOTS: u64 = 12;

/// The maximum number of windows to try for one random entry. One in six succeeds.
const MAX_WINDOW_ATTEMPTS: usize = 64;

/// A sample of at least one in this many entries reads the whole map, which is cheaper than picking
/// each entry separately.
const FULL_SCAN_RATIO: u64 = 16;

/// The rows start to move once the removals exceed the entries by this number. That bounds both the
/// tombstones that a scan reads for each entry, and the amortized cost of moving.
const MIN_REMOVALS_BEFORE_MOVE: u64 = 256;

/// A write moves up to this many rows, plus [`MOVES_PER_REMOVAL`] for each entry that it removed.
const MOVES_PER_WRITE: u64 = 256;

/// Makes the rows move faster than bulk removals add tombstones.
const MOVES_PER_REMOVAL: u64 = 4;

/// A row counts as one more move for this many bytes, so that large values move less often.
const BYTES_PER_MOVE: usize = 1024;

/// The generation and the digest in the key of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RowAddress {
    generation: u64,
    digest: Digest,
}

impl RowAddress {
    fn parse(key: &Key) -> Result<RowAddress> {
        let malformed = || CollectionError::Corrupt("malformed map key");
        let (prefix, digest) = CollectionId::strip(key).split_last_chunk().ok_or_else(malformed)?;
        let generation = match prefix.strip_prefix(GENERATION_TAG) {
            Some(mut generation) => generation.try_get_u64().map_err(|_| malformed())?,
            None => 0,
        };
        Ok(RowAddress { generation, digest: *digest })
    }

    fn key(self, id: CollectionId) -> Key {
        generation_key(id, self.generation, &self.digest)
    }

    fn in_next_generation(self) -> RowAddress {
        RowAddress { generation: self.generation.saturating_add(1), ..self }
    }
}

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

    pub(crate) fn encode(sequence: u64, member: &[u8], value: &[u8]) -> Bytes {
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
    pub fn decode(mut row: Bytes) -> Result<MapEntry> {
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

impl MapPage {
    /// Builds a page from the first of `rows`, which are in the order of their digests.
    fn collect(
        rows: &mut dyn Iterator<Item = Result<(Key, Bytes)>>,
        count: usize,
        max_bytes: usize,
    ) -> Result<MapPage> {
        let mut page = MapPage::default();
        let mut page_bytes = 0;
        let mut last_cursor = None;
        for row in rows {
            let (key, row) = row?;
            let row_cursor = cursor_of(&RowAddress::parse(&key)?.digest);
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
}

/// A handle to a stored map. After changing the map, call [`store`](Self::store).
#[derive(Clone, Debug)]
pub struct Map {
    /// The header without its state.
    header: CollectionHeader,
    /// The hash key. It is independent of the ID, so that rows can be copied to another ID.
    seed: u128,
    next_sequence: u64,
    /// The number of removals since the rows last started to move. Each has left a tombstone.
    removals: u64,
    /// The number of removals through this handle since it was last stored.
    unstored_removals: u64,
    /// The lowest address that can hold a live row.
    frontier: RowAddress,
    /// The number of rows that later writes are to move.
    pending_moves: u64,
}

impl Map {
    /// Creates an empty map with a new ID.
    pub fn new(transaction: &mut ShardTransaction<'_>, collection_type: CollectionType) -> Map {
        let header = CollectionHeader::new(collection_type, transaction);
        Map::with_seed(header, transaction.next_secret())
    }

    /// Creates an empty map with the hash key `seed`, which must be unpredictable.
    pub(crate) fn with_seed(header: CollectionHeader, seed: u128) -> Map {
        Map {
            header,
            seed,
            next_sequence: 0,
            removals: 0,
            unstored_removals: 0,
            frontier: RowAddress::default(),
            pending_moves: 0,
        }
    }

    /// Opens the map that `header` describes.
    ///
    /// # Errors
    /// Fails if the header is malformed.
    pub fn from_header(header: CollectionHeader) -> Result<Map> {
        Map::decode(header).ok_or(CollectionError::Corrupt("malformed map header"))
    }

    fn decode(mut header: CollectionHeader) -> Option<Map> {
        let mut state = std::mem::take(&mut header.state);
        let mut map = Map::with_seed(header, state.try_get_u128_le().ok()?);
        map.next_sequence = state.try_get_u64_le().ok()?;
        map.removals = state.try_get_u64_le().ok()?;
        if !state.is_empty() {
            map.frontier.generation = state.try_get_u64_le().ok()?;
            state.try_copy_to_slice(&mut map.frontier.digest).ok()?;
            map.pending_moves = state.try_get_u64_le().ok()?;
        }
        state.is_empty().then_some(map)
    }

    /// Returns the header that describes the map in its current state.
    pub fn to_header(&self) -> CollectionHeader {
        let mut state = Vec::with_capacity(MAP_STATE_BYTES);
        state.put_u128_le(self.seed);
        state.put_u64_le(self.next_sequence);
        state.put_u64_le(self.removals);
        if self.frontier != RowAddress::default() || self.pending_moves > 0 {
            state.put_u64_le(self.frontier.generation);
            state.put_slice(&self.frontier.digest);
            state.put_u64_le(self.pending_moves);
        }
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
    ) -> Result<Option<Map>> {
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
    ) -> Result<Option<Map>> {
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
    ) -> Result<Map> {
        let existing = Map::load_for_write(transaction, key, collection_type)?;
        Ok(existing.unwrap_or_else(|| Map::new(transaction, collection_type)))
    }

    /// Writes the header to `key`, or deletes the key if the map is empty.
    ///
    /// This may move some of the entries. A structure that has rows of its own under the same ID
    /// stores the [header](Self::to_header) instead.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn store(&mut self, transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<()> {
        if self.removals >= MIN_REMOVALS_BEFORE_MOVE + self.len() {
            self.removals = 0;
            self.pending_moves = self.len();
        }
        if self.pending_moves > 0 && self.move_budget_bytes(transaction) > 0 && !self.is_empty() {
            let max_moves = MOVES_PER_WRITE + MOVES_PER_REMOVAL * self.unstored_removals;
            self.advance_frontier(transaction, 0, self.pending_moves.min(max_moves))?;
        }
        self.unstored_removals = 0;
        Ok(self.to_header().store(transaction, key)?)
    }

    /// Returns the prefix of the map's rows.
    pub fn id(&self) -> CollectionId {
        self.header.id
    }

    /// Returns the range that contains the live rows of a hash or set, and no discarded rows. It also
    /// contains the rows of all later states of the map.
    pub fn row_range(&self) -> KeyRange {
        let moved = KeyRange::with_prefix(self.id().element_key(&[GENERATION_TAG]).as_bytes());
        KeyRange { start: self.frontier.key(self.id()), ..moved }
    }

    /// Returns the hash key.
    pub(super) fn seed(&self) -> u128 {
        self.seed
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
        member_digest(self.seed, member)
    }

    /// Returns the value of a member.
    ///
    /// # Errors
    /// Fails if the row cannot be read.
    pub fn get(&self, transaction: &ShardTransaction<'_>, member: &[u8]) -> Result<Option<Bytes>> {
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
    ) -> Result<Option<Bytes>> {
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
    ) -> Result<Option<Bytes>> {
        let key = self.entry_key(member);
        let entry = self.read_entry(transaction, &key)?.filter(|entry| entry.member == member);
        if entry.is_some() {
            transaction.delete_element(key)?;
            self.count_removal();
        }
        Ok(entry.map(|entry| entry.value))
    }

    /// Removes and returns `count` random entries of a hash or set that has more than that.
    ///
    /// If deleting their rows would cost too much, the entries are chosen among those that follow
    /// the frontier, which then skips their rows.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written, or if the entries exceed the [`ReadBudget`].
    pub fn pop(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        count: u64,
    ) -> Result<Vec<MapEntry>> {
        let max_rows = (maintenance_budget_bytes(transaction, 0) / ROW_COST_BYTES) as u64;
        if count > max_rows && !is_eager(transaction, count) {
            // A move costs two rows and a value.
            let moves = self.len().saturating_sub(count).min(max_rows / 3);
            return self.advance_frontier(transaction, count, moves);
        }
        let popped = self.sample(transaction, count)?;
        for entry in &popped {
            self.remove_by_digest(transaction, &self.digest(&entry.member))?;
        }
        Ok(popped)
    }

    /// Removes an entry that is known to exist, without reading it.
    pub(super) fn remove_by_digest(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        digest: &Digest,
    ) -> Result<()> {
        transaction.delete_element(self.row_key(*digest))?;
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
        self.unstored_removals += 1;
    }

    /// Updates the header after the rows of `count` members have been discarded.
    pub(super) fn count_discarded(&mut self, count: u64) {
        self.header.len = self.header.len.saturating_sub(count);
    }

    /// Iterates over the entries in the order of their digests.
    pub fn iter<'t>(
        &self,
        transaction: &'t ShardTransaction<'_>,
    ) -> impl Iterator<Item = Result<MapEntry>> + use<'t> {
        let rows = self.rows(transaction, 0, None, self.len());
        rows.map(|row| MapEntry::decode(row?.1))
    }

    /// Returns all entries in insertion order.
    ///
    /// # Errors
    /// Fails if they cannot be read, or exceed the [`ReadBudget`].
    pub fn entries(&self, transaction: &ShardTransaction<'_>) -> Result<Vec<MapEntry>> {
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
    ) -> Result<MapPage> {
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
    ) -> Result<MapPage> {
        if cursor >> CURSOR_BITS != 0 {
            return Ok(MapPage::default());
        }
        // The length is no bound on the number of rows, because a sorted set may have stale ones.
        let mut rows = self.rows(transaction, cursor << (u64::BITS - CURSOR_BITS), None, u64::MAX);
        MapPage::collect(&mut rows, count, max_bytes)
    }

    /// Like [`page`](Self::page), but reads only the rows with the given digests.
    pub(super) fn page_of(
        &self,
        transaction: &ShardTransaction<'_>,
        digests: &BTreeSet<Digest>,
        cursor: u64,
        count: usize,
        max_bytes: usize,
    ) -> Result<MapPage> {
        let mut rows = digests.iter().filter(|digest| cursor_of(digest) >= cursor).map(|digest| {
            let key = self.row_key(*digest);
            let row = transaction.get_element(&key)?.ok_or(MISSING_ENTRY)?;
            Ok((key, row))
        });
        MapPage::collect(&mut rows, count, max_bytes)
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
    ) -> Result<Vec<MapEntry>> {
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
        let ranks = distinct_ranks(&mut rng, self.len(), count);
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
    ) -> Result<Vec<MapEntry>> {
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

    /// Returns the write cost that may be spent on moving rows.
    fn move_budget_bytes(&self, transaction: &ShardTransaction<'_>) -> usize {
        if transaction.environment().disk_space() != DiskSpace::Available {
            return 0;
        }
        maintenance_budget_bytes(transaction, self.unstored_removals as usize * ROW_COST_BYTES)
    }

    /// Advances the frontier past `pops` entries, which are removed and returned, and past up to
    /// `moves` entries, which move to the next generation. The two kinds are interleaved at random.
    fn advance_frontier(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        mut pops: u64,
        mut moves: u64,
    ) -> Result<Vec<MapEntry>> {
        let id = self.id();
        let mut rng = SplitMix64(transaction.rng().next_u64());
        let mut read_budget = ReadBudget::new(transaction);
        let mut budget_bytes = self.move_budget_bytes(transaction);
        let mut popped = Vec::new();
        let mut moved = Vec::new();
        // Unless it stops at a row, the frontier advances by a whole generation.
        let mut frontier = self.frontier.in_next_generation();
        let max_rows = self.len().min(pops.saturating_add(moves + 1));
        for row in RowReader::new(transaction, self.row_range(), Direction::Forward, max_rows) {
            let (key, row) = row?;
            let address = RowAddress::parse(&key)?;
            // Selection sampling (Knuth, TAOCP volume 2, section 3.4.2).
            if moves > 0 && rng.random_below(pops + moves) < moves {
                // A row counts even if it does not fit, so that it is not read by every write.
                let weight = 1 + (row.len() / BYTES_PER_MOVE) as u64;
                moves = moves.saturating_sub(weight);
                self.pending_moves = self.pending_moves.saturating_sub(weight);
                if let Some(rest) = budget_bytes.checked_sub(2 * ROW_COST_BYTES + row.len()) {
                    transaction.reserve_memory(budget_bytes - rest)?;
                    budget_bytes = rest;
                    moved.push((address, row));
                    continue;
                }
            }
            if pops == 0 {
                frontier = address;
                break;
            }
            pops -= 1;
            let entry = MapEntry::decode(row)?;
            read_budget.charge(entry.size_bytes())?;
            popped.push(entry);
        }
        for (address, row) in moved {
            transaction.delete_element(address.key(id))?;
            transaction.put_element(address.in_next_generation().key(id), row)?;
        }
        if !popped.is_empty() {
            let suffix = |address: RowAddress| Key::new(CollectionId::strip(&address.key(id)));
            let skipped = KeyRange { start: suffix(self.frontier), end: Some(suffix(frontier)) };
            DiscardRecord::Range(skipped).add(transaction, id)?;
            self.count_discarded(popped.len() as u64);
        }
        self.frontier = frontier;
        Ok(popped)
    }

    /// Returns the entries that have the given ranks in digest order.
    fn read_ranks(
        &self,
        transaction: &ShardTransaction<'_>,
        ranks: &BTreeSet<u64>,
    ) -> Result<BTreeMap<u64, MapEntry>> {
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
    fn pick(&self, transaction: &ShardTransaction<'_>, rng: &mut SplitMix64) -> Result<MapEntry> {
        let width = (u64::MAX / self.len()).saturating_mul(WINDOW_MEAN_ENTRIES);
        for _ in 0..MAX_WINDOW_ATTEMPTS {
            let start = rng.next_u64();
            let slot = rng.random_below(WINDOW_SLOTS) as usize;
            // A window that passes the highest digest continues at the lowest.
            let (end, wraps) = start.overflowing_add(width);
            let windows = match wraps {
                false => vec![(start, Some(end))],
                true => vec![(start, None), (0, Some(end))],
            };
            let read = |(start, end)| self.rows(transaction, start, end, slot as u64 + 1);
            let mut rows = windows.into_iter().flat_map(read);
            if let Some(row) = rows.nth(slot) {
                return MapEntry::decode(row?.1);
            }
        }
        // The digests are clustered, because a client has removed entries in scan order.
        let starts = [rng.next_u64(), 0].into_iter();
        let mut rows = starts.flat_map(|start| self.rows(transaction, start, None, 1));
        MapEntry::decode(rows.next().ok_or(MISSING_ENTRY)??.1)
    }

    fn read_entry(
        &self,
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<MapEntry>> {
        if self.is_empty() {
            return Ok(None);
        }
        transaction.get_element(key)?.map(MapEntry::decode).transpose()
    }

    /// Returns the key of a member's row.
    pub fn entry_key(&self, member: &[u8]) -> Key {
        self.row_key(self.digest(member))
    }

    fn row_key(&self, digest: Digest) -> Key {
        let address = RowAddress { digest, ..self.frontier };
        let has_moved = digest < self.frontier.digest;
        if has_moved { address.in_next_generation().key(self.id()) } else { address.key(self.id()) }
    }

    /// Iterates over the first `max_rows` rows, in the order of their digests, for which the first
    /// 64 bits of the digest are at least `start` and below `end`.
    fn rows<'t>(
        &self,
        transaction: &'t ShardTransaction<'_>,
        start: u64,
        end: Option<u64>,
        max_rows: u64,
    ) -> impl Iterator<Item = Result<(Key, Bytes)>> + use<'t> {
        let id = self.id();
        let next = self.frontier.in_next_generation();
        let live = KeyRange { start: self.frontier.key(id), end: Some(next.key(id)) };
        let read = |generation: u64| -> RowReader<'t> {
            let key = |position: u64| generation_key(id, generation, &position.to_be_bytes());
            let above_all = || generation_key(id, generation, &[u8::MAX; DIGEST_BYTES + 1]);
            let keys = KeyRange { start: key(start), end: Some(end.map_or_else(above_all, key)) };
            let keys = keys.intersection(&live);
            let is_unused = generation == next.generation && next.digest == Digest::default();
            let max_rows = if is_unused || keys.is_empty() { 0 } else { max_rows };
            RowReader::new(transaction, keys, Direction::Forward, max_rows)
        };
        read(next.generation).chain(read(self.frontier.generation)).take(max_rows as usize)
    }
}

const MISSING_ENTRY: CollectionError = CollectionError::Corrupt("a map entry is missing");

/// Returns the digest of a member in a map whose hash key is `seed`.
pub(super) fn member_digest(seed: u128, member: &[u8]) -> Digest {
    let mut hasher = ring::digest::Context::new(&ring::digest::SHA256);
    hasher.update(&seed.to_le_bytes());
    hasher.update(member);
    let mut digest = [0; DIGEST_BYTES];
    digest.copy_from_slice(&hasher.finish().as_ref()[..DIGEST_BYTES]);
    digest
}

/// Returns `count` distinct random numbers below `len`, using Floyd's algorithm (Bentley, "A Sample
/// of Brilliance", 1987).
pub(super) fn distinct_ranks(rng: &mut SplitMix64, len: u64, count: u64) -> BTreeSet<u64> {
    let mut ranks = BTreeSet::new();
    for highest in len - count..len {
        if !ranks.insert(rng.random_below(highest + 1)) {
            ranks.insert(highest);
        }
    }
    ranks
}

/// Returns the key in `generation` for a digest, or for a bound on digests.
fn generation_key(id: CollectionId, generation: u64, digest: &[u8]) -> Key {
    match generation {
        0 => id.element_key(&[ENTRY_TAG, digest]),
        _ => id.element_key(&[GENERATION_TAG, &generation.to_be_bytes(), digest]),
    }
}

/// Returns the key of the entry with `digest` in the sorted set `id`, whose rows never move.
pub(super) fn digest_key(id: CollectionId, digest: &Digest) -> Key {
    generation_key(id, 0, digest)
}

/// Returns the scan cursor of the entry with `digest`.
fn cursor_of(digest: &Digest) -> u64 {
    digest.as_slice().get_u64() >> (u64::BITS - CURSOR_BITS)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use proptest::prelude::*;

    use super::*;
    use crate::collection::garbage::tests::{reclaim_all, reclaim_once};
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;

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
        assert_ne!(
            update(&mut shard, |map, _| map.frontier.generation),
            0,
            "the map should have moved"
        );
    }

    fn assert_scan_is_cheap(shard: &mut MemoryShard, len: u64) {
        let map = update(shard, |map, _| map.clone());
        shard.rows_read.set(0);
        assert_eq!(shard.transact(|transaction| map.iter(transaction).count() as u64), Ok(len));
        let rows = shard.rows_read.get();
        assert!(rows < 2 * (len + MIN_REMOVALS_BEFORE_MOVE), "{rows} rows for {len} entries");
        assert_eq!(shard.row_count(Table::Elements) as u64, len);
    }

    #[test]
    fn scan_cost_does_not_grow_with_removals() {
        for len in [5, 5000] {
            let mut shard = MemoryShard::default();
            insert_all(&mut shard, 0..len);
            for start in (0..2000 + 3 * len).step_by(100) {
                insert_all(&mut shard, len + start..len + start + 100);
                remove_all(&mut shard, start..start + 100);
            }
            assert_scan_is_cheap(&mut shard, len);
        }
    }

    #[test]
    fn scan_is_cheap_after_one_bulk_removal() {
        let mut shard = MemoryShard::default();
        insert_all(&mut shard, 0..4500);
        shard.limits.max_write_bytes /= 10;
        remove_all(&mut shard, 500..4500);
        assert_scan_is_cheap(&mut shard, 500);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn pops_and_moves_neither_lose_nor_leak_entries(
            rounds in prop::collection::vec((0..600_u64, any::<bool>()), 12),
        ) {
            let number = |entry: MapEntry| (&entry.member[..]).get_u64();
            let mut shard = MemoryShard::default();
            for (count, is_disk_full) in rounds {
                insert_all(&mut shard, 0..900);
                // This limit stops moves early, and is too low for deleting many popped rows.
                shard.limits.max_write_bytes = 40_000;
                if is_disk_full {
                    shard.disk_space = DiskSpace::DeletesOnly;
                }
                remove_all(&mut shard, 600..900);
                let mut entries = update(&mut shard, |map, it| map.pop(it, count)).unwrap();
                prop_assert_eq!(entries.len() as u64, count);
                reclaim_once(&mut shard);
                update(&mut shard, |map, transaction| {
                    for entry in &entries {
                        assert_eq!(map.get(transaction, &entry.member), Ok(None));
                    }
                    entries.extend(map.entries(transaction).unwrap());
                });
                let mut numbers: Vec<u64> = entries.into_iter().map(number).collect();
                numbers.sort_unstable();
                prop_assert!(numbers.into_iter().eq(0..600));
                shard.limits = MemoryShard::default().limits;
                shard.disk_space = DiskSpace::Available;
            }
            reclaim_all(&mut shard);
            let len = update(&mut shard, |map, _| map.len());
            prop_assert_eq!(shard.row_count(Table::Elements) as u64, len);
        }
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
