//! The due index, which finds the tombstones and expired values of a quorum keyspace without a scan.
//!
//! A row is *due* once the reap floor hides it. A flush adds an *entry* for each row that can become
//! due, to a *bucket* at or shortly after that time. It reads nothing, so the entries of replaced
//! rows remain until the floor passes their buckets, or until a [deep pass](DueCursor::deep). Buckets
//! are wider the further they are from the floor, so the entries of a key grow only logarithmically,
//! however often its TTL is refreshed.
//!
//! ```text
//! key                              value
//! 0                                the header
//! bucket ID, partition, user key   empty
//! ```
//!
//! Only the header maps bucket IDs to times, because keys are not encrypted.
//!
//! The index of a keyspace has one *section* for each tree of the LSM engine. A section is a store
//! partition in the same tree as the rows that it covers, so a crash keeps a prefix of their combined
//! changes. An entry is written before its row, and removed after it.
//!
//! Invariant: if a section has a header, each of its rows that can become due has an entry at or
//! after its due time, or is ahead of the backfill. A section without a header is not maintained.
//! Flushes therefore need to know neither the mode of a keyspace nor whether reaping is enabled.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use coterie_core::codec::{Format, Reader, codec_structs};
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::ring::MAX_PARTITIONS;
use coterie_core::types::{
    Key, KeyspaceId, KeyspacePartition, PartitionId, ROW_OVERHEAD_BYTES, RowData, Version,
};

use super::{Store, StoreError};
use crate::engine::{Engine, EngineError, MAX_PAGE_BYTES, RowChange};
use crate::lsm::TREE_COUNT;
use crate::record_codec;

const SECTIONS: u16 = TREE_COUNT as u16;

/// The store partition of section 0. It is above those of the ring and of Raft groups, and is a
/// multiple of [`SECTIONS`].
const FIRST_SECTION_PARTITION: u16 = 0xdd00;

const HEADER_FORMAT: Format = Format { name: "the header of a due index", version: 1 };

/// The key of a section's header. It sorts before the entries, whose bucket IDs start at 1.
const HEADER_KEY: [u8; 8] = [0; 8];

/// The width of a bucket is at most its distance from the floor, divided by this. It bounds how long
/// a hidden row keeps its space.
const DISTANCE_PER_WIDTH: u64 = 8;

const MIN_BUCKET_WIDTH_MS: u64 = 128;

/// The number of entries or rows that are read while flushes are blocked.
const PAGE_ROWS: usize = 256;

/// Returns the section of the due index that covers a partition of the ring.
pub fn due_index_location((keyspace, partition): KeyspacePartition) -> KeyspacePartition {
    (keyspace, PartitionId(FIRST_SECTION_PARTITION + partition.0 % SECTIONS))
}

/// Returns all sections of a keyspace's due index.
pub fn due_index_locations(keyspace: KeyspaceId) -> impl Iterator<Item = KeyspacePartition> {
    (0..SECTIONS).map(move |section| due_index_location((keyspace, PartitionId(section))))
}

/// A position in the due index of a keyspace. The default is its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DueCursor {
    section: u16,
    bucket_ms: u64,
    /// The lowest key of the bucket that has not been visited.
    start: Key,
    is_deep: bool,
}

impl DueCursor {
    /// Returns the start of a *deep pass*, which also looks up the entries that are not due. It
    /// removes all hidden rows, and the entries whose rows are absent or are not due by their bucket.
    pub fn deep() -> DueCursor {
        DueCursor { is_deep: true, ..DueCursor::default() }
    }

    fn next_section(&self) -> DueCursor {
        DueCursor { section: self.section + 1, is_deep: self.is_deep, ..DueCursor::default() }
    }
}

/// The result of one [`Store::reap_due`] call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DueProgress {
    /// The number of rows removed.
    pub rows: u64,
    /// The total size of the entries and rows that were read.
    pub read_bytes: u64,
    /// Where to continue, or `None` if all due buckets have been visited.
    pub next: Option<DueCursor>,
}

/// The state of a section, apart from its entries.
#[derive(Clone, Debug, Default)]
struct SectionHeader {
    /// The ID of each bucket, by its time in Unix milliseconds.
    buckets: BTreeMap<u64, u64>,
    last_bucket_id: u64,
    /// The partition and the lowest key that the backfill has yet to read. `None` once it is done.
    backfill: Option<(PartitionId, Key)>,
}

codec_structs! { SectionHeader { buckets, last_bucket_id, backfill } }

impl SectionHeader {
    fn load(engine: &dyn Engine, section: KeyspacePartition) -> Result<Option<Self>, EngineError> {
        let key = Key::new(&HEADER_KEY);
        let stored = engine.get(section, &key)?;
        let value = stored.and_then(|bytes| record_codec::decode(&key, &bytes).ok()?.value);
        // A corrupt header counts as missing, so the section is built again.
        Ok(value.and_then(|value| HEADER_FORMAT.decode(Reader::new(&value)).ok()))
    }

    fn to_change(&self, section: KeyspacePartition) -> RowChange {
        let key = Key::new(&HEADER_KEY);
        let record = RowData::new(Version::NONE, Some(HEADER_FORMAT.encode(self)));
        let value = record_codec::encode(&key, &record);
        row_change(section, key, Some(value))
    }
}

/// The cached headers. They are changed only while flushes are blocked.
#[derive(Debug, Default)]
pub(super) struct DueIndex {
    headers: BTreeMap<KeyspacePartition, Option<SectionHeader>>,
    /// A lower bound of the entries in each visited bucket, by section and bucket ID. Scans start
    /// there, so that they skip the engine's markers of deleted entries.
    bucket_starts: BTreeMap<(KeyspacePartition, u64), Key>,
    /// The time of the first row that this process has indexed. It keeps the buckets narrow while a
    /// partition's floor is unknown.
    origin_ms: Option<u64>,
}

impl DueIndex {
    fn header(
        &mut self,
        engine: &dyn Engine,
        section: KeyspacePartition,
    ) -> Result<Option<&SectionHeader>, EngineError> {
        let cached = match self.headers.entry(section) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(SectionHeader::load(engine, section)?),
        };
        Ok(cached.as_ref())
    }

    fn store_header(
        &mut self,
        engine: &dyn Engine,
        section: KeyspacePartition,
        header: SectionHeader,
    ) -> Result<(), EngineError> {
        apply(engine, &[header.to_change(section)])?;
        self.headers.insert(section, Some(header));
        Ok(())
    }

    fn drop_section(
        &mut self,
        engine: &dyn Engine,
        section: KeyspacePartition,
    ) -> Result<(), EngineError> {
        self.headers.remove(&section);
        self.bucket_starts.retain(|(location, _), _| *location != section);
        if has_rows(engine, section)? {
            engine.drop_partition(section)?;
        }
        Ok(())
    }

    /// Forgets a keyspace that the engine has dropped.
    pub(super) fn remove_keyspace(&mut self, keyspace: KeyspaceId) {
        self.headers.retain(|(id, _), _| *id != keyspace);
        self.bucket_starts.retain(|((id, _), _), _| *id != keyspace);
    }

    /// Returns the range in which `bucket` may have entries.
    fn remaining_keys(&self, bucket: Bucket) -> KeyRange {
        let mut keys = KeyRange::with_prefix(&bucket.id.to_be_bytes());
        if let Some(start) = self.bucket_starts.get(&(bucket.section, bucket.id)) {
            keys.start = start.clone();
        }
        keys
    }

    /// Records the first entry of `bucket`, or removes the bucket if it has none.
    fn trim_bucket(&mut self, engine: &dyn Engine, bucket: Bucket) -> Result<(), EngineError> {
        let keys = self.remaining_keys(bucket);
        let page = engine.scan_range(bucket.section, &keys, Direction::Forward, 1)?;
        if let Some((first, _)) = page.rows.into_iter().next() {
            self.bucket_starts.insert((bucket.section, bucket.id), first);
            return Ok(());
        }
        self.bucket_starts.remove(&(bucket.section, bucket.id));
        let mut header = self.header(engine, bucket.section)?.cloned().unwrap_or_default();
        header.buckets.remove(&bucket.time_ms);
        self.store_header(engine, bucket.section, header)
    }

    /// Writes the entries for `rows`. A flush must call this before it writes those rows.
    pub(super) fn add_rows(
        &mut self,
        store: &Store,
        rows: &mut dyn Iterator<Item = &(KeyspacePartition, Key, RowData)>,
    ) -> Result<(), EngineError> {
        let engine = &*store.engine;
        let mut entries = Vec::new();
        let mut changed_headers: BTreeMap<KeyspacePartition, SectionHeader> = BTreeMap::new();
        for &(location, ref key, ref record) in rows {
            let Some(due_ms) = due_time_ms(record) else { continue };
            let (keyspace, partition) = location;
            if keyspace.is_internal() || u32::from(partition.0) >= MAX_PARTITIONS {
                continue;
            }
            let section = due_index_location(location);
            let origin_ms = self.origin_ms.unwrap_or(record.latest_timestamp().wall_ms());
            let Some(stored) = self.header(engine, section)? else { continue };
            let floor_ms = store.reap_floor(location).at.wall_ms();
            let bucket_ms = bucket_time_ms(due_ms, floor_ms, origin_ms);
            let known = changed_headers.get(&section).unwrap_or(stored).buckets.get(&bucket_ms);
            let known = known.copied();
            let bucket_id = known.unwrap_or_else(|| {
                let header = changed_headers.entry(section).or_insert_with(|| stored.clone());
                header.last_bucket_id += 1;
                header.buckets.insert(bucket_ms, header.last_bucket_id);
                header.last_bucket_id
            });
            self.origin_ms = Some(origin_ms);
            let entry = entry_key(bucket_id, partition, key.as_bytes());
            let start = self.bucket_starts.get_mut(&(section, bucket_id));
            if let Some(start) = start.filter(|start| entry < **start) {
                *start = entry.clone();
            }
            entries.push(row_change(section, entry, Some(Bytes::new())));
        }
        for (section, header) in changed_headers {
            self.store_header(engine, section, header)?;
        }
        apply(engine, &entries)
    }
}

impl Store {
    /// Makes flushes maintain the due index of a quorum keyspace, also after a restart. `partitions`
    /// is the ring's number of partitions. Does nothing if the keyspace does not exist.
    ///
    /// Returns whether the index is complete. Otherwise, it lacks rows that were flushed earlier, and
    /// needs [`Store::backfill_due_index`]. Blocks on disk I/O.
    pub fn enable_due_index(
        &self,
        keyspace: KeyspaceId,
        partitions: u32,
    ) -> Result<bool, StoreError> {
        let index = &mut self.flush_state.lock().due_index;
        let engine = &*self.engine;
        if !self.has_keyspace(keyspace) {
            return Ok(false);
        }
        let mut is_complete = true;
        for first in (0..partitions.min(u32::from(SECTIONS))).map(|first| first as u16) {
            let location = (keyspace, PartitionId(first));
            let section = due_index_location(location);
            if let Some(header) = index.header(engine, section)? {
                is_complete &= header.backfill.is_none();
                continue;
            }
            index.drop_section(engine, section)?;
            let backfill = next_backfill_start(engine, location, partitions)?;
            is_complete &= backfill.is_none();
            index.store_header(
                engine,
                section,
                SectionHeader { backfill, ..SectionHeader::default() },
            )?;
        }
        Ok(is_complete)
    }

    /// Returns whether [`Store::reap_due`] finds all due rows of a partition. Blocks on disk I/O.
    pub fn is_due_index_complete(&self, location: KeyspacePartition) -> Result<bool, StoreError> {
        let index = &mut self.flush_state.lock().due_index;
        let header = index.header(&*self.engine, due_index_location(location))?;
        Ok(header.is_some_and(|header| header.backfill.is_none()))
    }

    /// Drops a section of a due index. It is not maintained until [`Store::enable_due_index`] starts
    /// to build it again. Blocks on disk I/O.
    pub fn drop_due_index_section(&self, section: KeyspacePartition) -> Result<(), StoreError> {
        let index = &mut self.flush_state.lock().due_index;
        Ok(index.drop_section(&*self.engine, section)?)
    }

    /// Indexes one page of the rows that are older than the keyspace's due index. Returns their size,
    /// or `None` if none were left. The position survives a restart. Blocks on disk I/O.
    pub fn backfill_due_index(
        &self,
        keyspace: KeyspaceId,
        partitions: u32,
    ) -> Result<Option<u64>, StoreError> {
        let index = &mut self.flush_state.lock().due_index;
        let engine = &*self.engine;
        for section in due_index_locations(keyspace) {
            let position = index.header(engine, section)?.and_then(|it| it.backfill.clone());
            let Some((partition, start)) = position else { continue };
            let location = (keyspace, partition);
            let keys = KeyRange { start, end: None };
            let page = engine.scan_range(location, &keys, Direction::Forward, PAGE_ROWS)?;
            let read_bytes: u64 = page.rows.iter().map(|(key, bytes)| read_cost(key, bytes)).sum();
            // A corrupt row is indexed by the flush that repairs it.
            let rows = Vec::from_iter(page.rows.into_iter().filter_map(|(key, bytes)| {
                let record = record_codec::decode(&key, &bytes).ok()?;
                Some((location, key, record))
            }));
            index.add_rows(self, &mut rows.iter())?;
            let backfill = match &page.reached {
                Some(last) => Some((partition, KeyRange::above(Some(last)).start)),
                None => {
                    let next = (keyspace, PartitionId(partition.0 + SECTIONS));
                    next_backfill_start(engine, next, partitions)?
                }
            };
            let header = index.header(engine, section)?.cloned().unwrap_or_default();
            index.store_header(engine, section, SectionHeader { backfill, ..header })?;
            return Ok(Some(read_bytes));
        }
        Ok(None)
    }

    /// Visits one page of the entries in the buckets up to `up_to_ms`, and deletes the rows that
    /// their partitions' floors hide. Keys that also have a row in a memtable are skipped. A
    /// [deep pass](DueCursor::deep) ignores `up_to_ms`.
    ///
    /// The precondition of [`Store::reap`] applies. Blocks on disk I/O.
    pub fn reap_due(
        &self,
        keyspace: KeyspaceId,
        up_to_ms: u64,
        mut cursor: DueCursor,
    ) -> Result<DueProgress, StoreError> {
        // Block concurrent flushes. Otherwise a flush could store a newer row for a key between its
        // lookup and its deletion.
        let index = &mut self.flush_state.lock().due_index;
        let engine = &*self.engine;
        while cursor.section < SECTIONS {
            let section = due_index_location((keyspace, PartitionId(cursor.section)));
            let header = index.header(engine, section)?;
            let first = header.and_then(|header| header.buckets.range(cursor.bucket_ms..).next());
            let first = first.map(|(time_ms, id)| Bucket { section, time_ms: *time_ms, id: *id });
            let Some(bucket) = first.filter(|it| cursor.is_deep || it.time_ms <= up_to_ms) else {
                cursor = cursor.next_section();
                continue;
            };
            let mut keys = index.remaining_keys(bucket);
            if keys.contains(&cursor.start) {
                keys.start = cursor.start.clone();
            }
            let page = reap_bucket_page(self, bucket, keys, cursor.is_deep)?;
            index.trim_bucket(engine, bucket)?;
            let next = match (page.next, bucket.time_ms.checked_add(1)) {
                (Some(start), _) => DueCursor { bucket_ms: bucket.time_ms, start, ..cursor },
                (None, Some(bucket_ms)) => DueCursor { bucket_ms, start: Key::default(), ..cursor },
                (None, None) => cursor.next_section(),
            };
            return Ok(DueProgress {
                rows: page.rows,
                read_bytes: page.read_bytes,
                next: Some(next),
            });
        }
        Ok(DueProgress::default())
    }
}

#[derive(Clone, Copy)]
struct Bucket {
    section: KeyspacePartition,
    time_ms: u64,
    id: u64,
}

/// The result of [`reap_bucket_page`].
struct BucketProgress {
    rows: u64,
    read_bytes: u64,
    /// The lowest key that has not been visited, or `None` at the end of the bucket.
    next: Option<Key>,
}

/// Visits the first entries of `bucket` in `keys`. The caller blocks flushes.
fn reap_bucket_page(
    store: &Store,
    bucket: Bucket,
    keys: KeyRange,
    is_deep: bool,
) -> Result<BucketProgress, EngineError> {
    let engine = &*store.engine;
    let page = engine.scan_range(bucket.section, &keys, Direction::Forward, PAGE_ROWS)?;
    let mut read_bytes: u64 = page.rows.iter().map(|(key, bytes)| read_cost(key, bytes)).sum();
    let mut has_more = page.reached.is_some();
    let mut next = keys.start;
    let mut row_deletes = Vec::new();
    let mut entry_deletes = Vec::new();
    for (number, (entry, _)) in page.rows.into_iter().enumerate() {
        if entry < next {
            continue;
        }
        if number > 0 && read_bytes > 2 * MAX_PAGE_BYTES as u64 {
            has_more = true;
            break;
        }
        next = KeyRange::above(Some(&entry)).start;
        if let Some((partition, key)) = parse_entry_key(&entry) {
            let location = (bucket.section.0, partition);
            let next_partition =
                || entry_key(bucket.id, PartitionId(partition.0.saturating_add(1)), &[]);
            let floor = store.reap_floor(location);
            let floor_ms = floor.at.wall_ms();
            // A partition without a floor may have been dropped, so its entries are looked up.
            if !is_deep && floor_ms > 0 && floor_ms < bucket.time_ms {
                next = next.max(next_partition());
                continue;
            }
            let stored = engine.get(location, &key)?;
            read_bytes += read_cost(&key, stored.as_deref().unwrap_or_default());
            let record = stored.and_then(|bytes| record_codec::decode(&key, &bytes).ok());
            // A row that is due later has another entry. A corrupt row gets one when it is repaired.
            let is_in_bucket =
                |it: &RowData| due_time_ms(it).is_some_and(|ms| ms <= bucket.time_ms);
            if let Some(record) = record.filter(is_in_bucket) {
                if !floor.can_purge_record(&record) {
                    if !is_deep {
                        next = next.max(next_partition());
                    }
                    continue;
                }
                // A memtable's row may be older, and would become visible without this one.
                if store.tables.read().lookup(location, &key).0.is_some() {
                    continue;
                }
                row_deletes.push(row_change(location, key, None));
            }
        }
        entry_deletes.push(row_change(bucket.section, entry, None));
    }
    // These are separate batches, because an engine may reorder the changes within one.
    apply(engine, &row_deletes)?;
    apply(engine, &entry_deletes)?;
    let rows = row_deletes.len() as u64;
    Ok(BucketProgress { rows, read_bytes, next: has_more.then_some(next) })
}

/// Returns the time from which every reap floor hides `record`, or `None` if none does.
fn due_time_ms(record: &RowData) -> Option<u64> {
    let expiry_ms = if record.value.is_none() { 0 } else { record.expires_at?.0 };
    // A floor in the same millisecond can be below the record's timestamp.
    Some(expiry_ms.max(record.latest_timestamp().wall_ms() + 1))
}

/// Rounds a due time up to a multiple of a power of two, which grows with its distance from both the
/// floor and the [origin](DueIndex::origin_ms).
fn bucket_time_ms(due_ms: u64, floor_ms: u64, origin_ms: u64) -> u64 {
    let distance_ms = due_ms.abs_diff(floor_ms).min(due_ms.abs_diff(origin_ms));
    let width_ms = 1_u64 << (distance_ms / DISTANCE_PER_WIDTH).max(MIN_BUCKET_WIDTH_MS).ilog2();
    due_ms.checked_next_multiple_of(width_ms).unwrap_or(u64::MAX)
}

/// Returns the start of the first partition that has rows, among `from` and the later partitions of
/// its section.
fn next_backfill_start(
    engine: &dyn Engine,
    (keyspace, from): KeyspacePartition,
    partitions: u32,
) -> Result<Option<(PartitionId, Key)>, EngineError> {
    for number in (u32::from(from.0)..partitions).step_by(usize::from(SECTIONS)) {
        let partition = PartitionId(number as u16);
        if has_rows(engine, (keyspace, partition))? {
            return Ok(Some((partition, Key::default())));
        }
    }
    Ok(None)
}

fn has_rows(engine: &dyn Engine, location: KeyspacePartition) -> Result<bool, EngineError> {
    Ok(!engine.scan(location, None, 1)?.rows.is_empty())
}

fn entry_key(bucket_id: u64, partition: PartitionId, key: &[u8]) -> Key {
    Key::new(&[&bucket_id.to_be_bytes()[..], &partition.0.to_be_bytes(), key].concat())
}

fn parse_entry_key(entry: &Key) -> Option<(PartitionId, Key)> {
    let (partition, key) = entry.as_bytes().get(size_of::<u64>()..)?.split_first_chunk::<2>()?;
    Some((PartitionId(u16::from_be_bytes(*partition)), Key::new(key)))
}

fn read_cost(key: &Key, value: &[u8]) -> u64 {
    (key.as_bytes().len() + value.len() + ROW_OVERHEAD_BYTES) as u64
}

fn row_change(location: KeyspacePartition, key: Key, value: Option<Bytes>) -> RowChange {
    RowChange { keyspace: location.0, partition: location.1, key, value }
}

/// Applies changes that have no WAL record. An empty batch leaves the engine clean.
fn apply(engine: &dyn Engine, changes: &[RowChange]) -> Result<(), EngineError> {
    if changes.is_empty() { Ok(()) } else { engine.apply(changes, engine.applied_lsn()) }
}
