//! The pages of listings, which merge the rows of one or more partitions.
//!
//! A page first looks up each partition's first key in the memtables and the key index. It reads the
//! partitions in the order of these keys, so it seeks only in those that can add a row.

use std::sync::Arc;

use coterie_core::listing::page_builder::PageBuilder;
use coterie_core::listing::{KeyRange, ListRange, Page, ReplicaPage};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, PartitionId, RowData};

use super::runs::{MIN_RUN_WEIGHT, PageReader, ReadOptions};
use crate::memtable::Memtable;
use crate::store::key_index::HEAD_BYTES;
use crate::store::{Store, StoreError};

impl Store {
    /// Returns one page of a client's list request, including tombstones. The page merges the rows
    /// of `partitions`.
    ///
    /// Unlike [`Store::scan`], this fails on a corrupt row. The coordinator that merges pages from
    /// several replicas would otherwise assume that this replica does not have the row.
    pub fn list(
        &self,
        keyspace: KeyspaceId,
        partitions: &[PartitionId],
        range: &ListRange,
    ) -> Result<Page<RowData>, StoreError> {
        let options = ReadOptions::for_quorum(range);
        Ok(merge_partitions(PageReader::new(self, options), keyspace, partitions, range)?.page)
    }

    /// Like [`Store::list`], but omits long runs of rows that stay dead from `now_ms`, and adds them
    /// to the run cache. The page ends early if it has to read many.
    pub fn list_skipping_runs(
        &self,
        keyspace: KeyspaceId,
        partitions: &[PartitionId],
        range: &ListRange,
        now_ms: u64,
    ) -> Result<ReplicaPage, StoreError> {
        let options = ReadOptions { runs_at_ms: Some(now_ms), ..ReadOptions::for_quorum(range) };
        merge_partitions(PageReader::new(self, options), keyspace, partitions, range)
    }

    /// Like [`Store::list`], for one partition whose versions are written in increasing order, as in
    /// a Raft group. See [`Store::read_monotonic`]. A keys-only page cuts each value after the
    /// metadata of a [stored value](coterie_core::shard::stored).
    pub fn list_monotonic(
        &self,
        location: KeyspacePartition,
        range: &ListRange,
    ) -> Result<Page<RowData>, StoreError> {
        let mut reader = PageReader::new(self, ReadOptions::for_shard(range));
        reader.read_partition(location, range, MIN_RUN_WEIGHT)
    }

    /// Like [`Store::list_monotonic`], but omits all tombstones, and seeks past their cached runs.
    /// The page ends early if it has to read many.
    pub fn list_shard_values(
        &self,
        (keyspace, shard): KeyspacePartition,
        range: &ListRange,
    ) -> Result<Page<RowData>, StoreError> {
        // Only the Raft group knows its time, so no value counts as expired here.
        let options = ReadOptions { runs_at_ms: Some(0), ..ReadOptions::for_shard(range) };
        Ok(merge_partitions(PageReader::new(self, options), keyspace, &[shard], range)?.page)
    }

    /// Returns the rows of `keys`, whether they are dead or not. The page ends early once it reaches
    /// `range.max_bytes`.
    pub fn list_keys(
        &self,
        keyspace: KeyspaceId,
        keys: &[(PartitionId, Key)],
        range: &ListRange,
    ) -> Result<Page<RowData>, StoreError> {
        let mut page = Page::default();
        let mut bytes = 0;
        for (partition, key) in keys {
            let Some(record) = self.read((keyspace, *partition), key)? else { continue };
            bytes += key.0.len() + record.value_len();
            page.rows.push((key.clone(), range.strip_value_if_keys_only(record)));
            if bytes >= range.max_bytes as usize {
                page.reached = Some(key.clone());
                break;
            }
        }
        Ok(page)
    }

    /// Returns the key ranges that have received many tombstones since they were last returned.
    /// Listing them fills the run cache.
    pub fn take_tombstone_spans(&self) -> Vec<(KeyspacePartition, KeyRange)> {
        self.runs.take_tombstone_spans()
    }

    /// Returns the partitions that listings have missed in the key index since the last call. Call
    /// this about once a second, because it also ages the keyspaces in the index.
    pub fn take_unindexed_partitions(&self) -> impl Iterator<Item = KeyspacePartition> + use<> {
        self.index.take_missed().into_iter()
    }

    /// Adds the next rows of a partition to the key index, and returns their size. That is 0 if none
    /// is left, or if the index is full. Blocks on disk I/O.
    pub fn extend_key_index(&self, location: KeyspacePartition) -> Result<usize, StoreError> {
        Ok(self.index.load_page(&*self.engine, location)?)
    }
}

impl ReadOptions {
    fn for_quorum(range: &ListRange) -> ReadOptions {
        let head_bytes = range.keys_only.then_some(0);
        ReadOptions { head_bytes, is_monotonic: false, runs_at_ms: None }
    }

    fn for_shard(range: &ListRange) -> ReadOptions {
        let head_bytes = range.keys_only.then_some(HEAD_BYTES);
        ReadOptions { head_bytes, is_monotonic: true, runs_at_ms: None }
    }
}

/// A partition that may have rows in the range of a page.
struct Source {
    location: KeyspacePartition,
    /// The range of the page, without any cached run at its start.
    keys: KeyRange,
    /// The first row, until it has been read. `None` if the key index does not cover it.
    first: Option<FirstRow>,
}

struct FirstRow {
    key: Key,
    /// Whether the row looks dead. This is only a hint, because another layer may supersede it.
    is_dead: bool,
}

fn merge_partitions(
    mut reader: PageReader<'_>,
    keyspace: KeyspaceId,
    partitions: &[PartitionId],
    range: &ListRange,
) -> Result<ReplicaPage, StoreError> {
    let mut sources = find_sources(&mut reader, keyspace, partitions, range);
    // A queue without a hash tag has only a few dead rows in each partition, but all of them precede
    // its first key. They become runs if they are many together, or continue a cached run.
    let is_dead = |source: &&Source| source.first.as_ref().is_some_and(|first| first.is_dead);
    let leading = sources.iter().take_while(is_dead).count();
    let mut in_leading_run =
        if leading >= MIN_RUN_WEIGHT || reader.has_runs() { leading } else { 0 };
    let mut builder = PageBuilder::new(range.clone(), sources.len(), RowData::value_len);
    let mut is_complete = false;
    while !is_complete && !reader.is_exhausted() {
        is_complete = true;
        for (index, source) in sources.iter_mut().enumerate() {
            let Some(mut read) = builder.next_read(index) else { continue };
            read.keys = read.keys.intersection(&source.keys);
            let min_first_weight = if index < in_leading_run { 1 } else { MIN_RUN_WEIGHT };
            let page = match source.first.take() {
                Some(first) if !read.keys.contains(&first.key) => Page::default(),
                _ => reader.read_partition(source.location, &read, min_first_weight)?,
            };
            builder.add_page(index, page);
            is_complete = false;
        }
        in_leading_run = 0;
    }
    Ok(reader.finish(builder.finish(), range.direction))
}

/// Returns the partitions that may have rows in `range`, in the order of their first keys. Those
/// whose first key is unknown come last, when the page has narrowed the range.
fn find_sources(
    reader: &mut PageReader<'_>,
    keyspace: KeyspaceId,
    partitions: &[PartitionId],
    range: &ListRange,
) -> Vec<Source> {
    let store = reader.store;
    let direction = range.direction;
    let now_ms = reader.options.runs_at_ms.unwrap_or(0);
    // The memtables are taken before the index is read, so a concurrent flush hides no row.
    let memtables: Vec<Arc<Memtable>> = {
        let tables = store.tables.read();
        std::iter::once(&tables.active).chain(&tables.frozen).cloned().collect()
    };
    let mut known = Vec::new();
    let mut unknown = Vec::new();
    for partition in partitions {
        let location = (keyspace, *partition);
        let mut keys = range.keys.clone();
        loop {
            let Some(stored) = store.index.scan(location, &keys, direction, 1, 0) else {
                unknown.push(Source { location, keys, first: None });
                break;
            };
            let pages = memtables.iter().map(|it| it.scan_page(location, &keys, direction, 1));
            let rows = pages.chain([stored]).flat_map(|page| page.rows);
            let Some((key, record)) = rows.min_by(|a, b| direction.compare(&a.0, &b.0)) else {
                break;
            };
            let first = FirstRow { key, is_dead: record.is_dead(now_ms) };
            match first.is_dead.then(|| reader.skip_run(location, &first.key, &keys, direction)) {
                Some(Some(unread)) => keys = unread,
                _ => {
                    known.push((first, location, keys));
                    break;
                }
            }
        }
    }
    // A page of one partition's values gains nothing from the index.
    if partitions.len() > 1 || reader.options.head_bytes.is_some() {
        store.index.record_demand(keyspace, unknown.iter().map(|source| source.location));
    }
    known.sort_by(|(a, ..), (b, ..)| direction.compare(&a.key, &b.key));
    let known = known.into_iter();
    let known = known.map(|(first, location, keys)| Source { location, keys, first: Some(first) });
    known.chain(unknown).collect()
}
