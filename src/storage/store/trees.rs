//! A cache of the Merkle trees that anti-entropy compares.
//!
//! A partition's tree is built on first request. From then on, each write marks its bucket (leaf)
//! in the tree as stale, and a refresh rehashes the marked buckets. The mark is set after the row
//! becomes visible, so a refresh that clears the mark always sees the row (see
//! [`coterie_core::quorum::merkle`]). Freezing and flushing a memtable change no rows and therefore
//! no trees. A tree that was evicted or lost in a restart is rebuilt by one scan of the partition.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::listing::Page;
use coterie_core::plant;
use coterie_core::quorum::merkle::{BucketSet, MerkleTree, TreeRefresh, bucket_for_key};
use coterie_core::types::{
    Key, KeyspaceId, KeyspacePartition, PartitionId, Row, RowData, RowVersion, cost_bytes,
};
use parking_lot::Mutex;

use super::{Store, StoreError};

/// The maximum number of cached trees (32 MiB in total). With the default of 256 partitions on
/// three nodes, this covers sixteen keyspaces. Beyond that, the least recently used trees are
/// evicted.
const MAX_CACHED_TREES: usize = 4096;

/// The maximum number of rows in one page returned by `Store::bucket_versions`.
const MAX_LIST_ROWS: usize = 1024;

/// The maximum number of rows that `Store::bucket_versions` scans to fill one page. The limit
/// bounds the latency of a call.
const MAX_LIST_SCANNED_ROWS: usize = 64 << 10;

/// How much of a Merkle tree to rehash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefreshMode {
    /// Rehash nothing and return the tree as of its last refresh. A tree that has never been built
    /// is built first.
    Cached,
    /// Rehash only the buckets that writes have marked as stale.
    Stale,
    /// Rehash all buckets. This also detects rows that changed without a write, for example through
    /// corruption.
    All,
}

/// A Merkle tree and the statistics of the refresh that produced it.
#[derive(Clone, Debug)]
pub struct MerkleRefreshResult {
    /// A snapshot of the tree.
    pub tree: MerkleTree,
    /// The number of rows scanned.
    pub rows: u64,
    /// The number of buckets whose hash changed although none of their rows was written, which
    /// indicates corruption.
    pub mismatched_buckets: u32,
}

#[derive(Default)]
struct CachedMerkleTree {
    tree: MerkleTree,
    /// The value of the cache's refresh counter when this tree was last requested. It is used to
    /// find the least recently used tree for eviction.
    last_used: u64,
    is_built: bool,
}

/// The cached Merkle tree of each partition, so that anti-entropy rehashes only the buckets that
/// changed.
#[derive(Default)]
pub(super) struct MerkleTreeCache {
    cached: Mutex<BTreeMap<KeyspacePartition, CachedMerkleTree>>,
    /// The number of tree refreshes that have started. The mutex is held for a whole refresh, so
    /// that concurrent requests from peers do not invalidate each other's refresh.
    refreshes: Mutex<u64>,
    read_bytes: AtomicU64,
}

impl MerkleTreeCache {
    /// Marks the Merkle tree buckets of `rows` as needing to be rehashed. The rows must already be
    /// visible to reads. A key is hashed only if its partition has a cached tree.
    pub(super) fn mark_stale(&self, rows: impl Iterator<Item = (PartitionId, impl Borrow<Row>)>) {
        let mut cached = self.cached.lock();
        if cached.is_empty() {
            return;
        }
        for (partition, row) in rows {
            let row: &Row = row.borrow();
            plant!(TreeMissesDeletes if row.record.value.is_none(), continue);
            if let Some(cached) = cached.get_mut(&(row.keyspace, partition)) {
                cached.tree.mark_stale(bucket_for_key(&row.key));
            }
        }
    }

    fn add_to_bytes_read(&self, key: &Key, record: &RowData) {
        self.read_bytes.fetch_add(cost_bytes(key, record) as u64, Ordering::Relaxed);
    }

    pub(super) fn invalidate(&self, location: KeyspacePartition) {
        self.cached.lock().remove(&location);
    }

    pub(super) fn invalidate_keyspace(&self, keyspace: KeyspaceId) {
        self.cached.lock().retain(|(id, _), _| *id != keyspace);
    }

    /// Returns a partition's tree and, if `mode` requires one, the refresh that brings it up to
    /// date.
    fn start_refresh(
        &self,
        location: KeyspacePartition,
        mode: RefreshMode,
        last_used: u64,
    ) -> (MerkleTree, Option<TreeRefresh>) {
        let mut cached = self.cached.lock();
        // Evict the least recently used tree if the cache is full.
        if cached.len() >= MAX_CACHED_TREES && !cached.contains_key(&location) {
            let oldest = cached
                .iter()
                .min_by_key(|(_, cached)| cached.last_used)
                .map(|(location, _)| *location);
            if let Some(oldest) = oldest {
                cached.remove(&oldest);
            }
        }
        let entry = cached.entry(location).or_default();
        entry.last_used = last_used;
        let refresh = match mode {
            RefreshMode::Cached if entry.is_built => None,
            RefreshMode::Stale if entry.tree.has_no_stale_buckets() => None,
            RefreshMode::Cached | RefreshMode::Stale => {
                Some(entry.tree.start_refresh_of_stale_buckets())
            }
            RefreshMode::All => Some(entry.tree.start_full_refresh()),
        };
        (entry.tree.clone(), refresh)
    }

    /// Applies a completed refresh (a rehash of stale buckets) to the cached tree. Returns the tree
    /// and the number of buckets whose hash changed although none of their rows was written.
    /// Returns `None` if the tree was invalidated during the refresh.
    fn finish_refresh(
        &self,
        location: KeyspacePartition,
        refresh: TreeRefresh,
    ) -> Option<(MerkleTree, u32)> {
        let mut cached = self.cached.lock();
        let entry = cached.get_mut(&location)?;
        let mismatched_buckets = entry.tree.finish_refresh(refresh)?;
        entry.is_built = true;
        Some((entry.tree.clone(), mismatched_buckets))
    }
}

impl Store {
    /// Returns the Merkle tree of a partition, refreshed as `mode` specifies. The tree reflects
    /// every row that was visible when the tree's last refresh started.
    ///
    /// A refresh scans all rows of the partition, even if it rehashes only a few buckets. Blocks on
    /// disk I/O.
    pub fn merkle_tree(
        &self,
        location: KeyspacePartition,
        mode: RefreshMode,
    ) -> Result<MerkleRefreshResult, StoreError> {
        let mut refreshes = self.trees.refreshes.lock();
        let mut rows = 0;
        loop {
            *refreshes += 1;
            let (tree, refresh) = self.trees.start_refresh(location, mode, *refreshes);
            let Some(mut refresh) = refresh else {
                return Ok(MerkleRefreshResult { tree, rows, mismatched_buckets: 0 });
            };
            for row in self.intact_rows(location, None) {
                let (key, record) = row?;
                self.trees.add_to_bytes_read(&key, &record);
                refresh.add_row(&key, record.row_version());
                rows += 1;
            }
            // If the tree was invalidated during the scan, for example because the partition was
            // dropped, start over.
            if let Some((tree, mismatched_buckets)) = self.trees.finish_refresh(location, refresh) {
                return Ok(MerkleRefreshResult { tree, rows, mismatched_buckets });
            }
        }
    }

    /// Returns the total size of the rows read for Merkle trees and bucket versions since startup.
    pub fn anti_entropy_bytes_read(&self) -> u64 {
        self.trees.read_bytes.load(Ordering::Relaxed)
    }

    /// Returns a page of the keys and versions in `buckets` after the key `after`, in key order.
    /// Blocks on disk I/O.
    pub fn bucket_versions(
        &self,
        location: KeyspacePartition,
        buckets: &BucketSet,
        after: Option<Key>,
    ) -> Result<Page<RowVersion>, StoreError> {
        let mut list = Page::default();
        for (scanned, row) in (1..).zip(self.intact_rows(location, after)) {
            let (key, record) = row?;
            self.trees.add_to_bytes_read(&key, &record);
            if buckets.contains(bucket_for_key(&key)) {
                list.rows.push((key.clone(), record.row_version()));
            }
            if list.rows.len() == MAX_LIST_ROWS || scanned == MAX_LIST_SCANNED_ROWS {
                list.reached = Some(key);
                break;
            }
        }
        Ok(list)
    }
}
