//! The two sled trees of a keyspace: one for rows, and one for the chunks of large values.
//!
//! A large value is written in three steps: write the chunks, write the row with a manifest that
//! refers to them, and delete the old chunks. sled recovers a prefix of its log, so a crash leaves
//! either the old or the new value, plus the orphaned chunks of one value per writer. Orphans are
//! deleted when a large value is next written to or removed from the key, or when the partition is
//! dropped. A reader that races with an overwrite may find a chunk missing, in which case it reads
//! the row again.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use ::sled::{IVec, Tree};
use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::PartitionId;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::digests::Digests;
use super::layout::{self, CHUNK_BYTES, ChunkManifest, MAX_INLINE_BYTES, StoredValue, TreeId};
use crate::engine::cache::RowCache;
use crate::engine::guard::ErrorContext;
use crate::engine::{EngineError, MAX_PAGE_BYTES, RowChange, partition_at};

/// To make sled's cache evict large values sooner, reading or writing a value is counted as one
/// cache access per this many bytes. See `accelerate_eviction`.
const BYTES_PER_ACCESS: usize = 1024;

/// How many times the first [`BYTES_PER_ACCESS`] of a row count in a lookup. Unlike a scan or a
/// flush, a lookup loads a whole leaf for a single access.
const LOOKUP_WEIGHT: usize = 4;

/// A batch of deletions ends at this size, because sled rewrites the adjacent entries.
const MAX_DELETION_BYTES: usize = 256 << 10;

/// The two sled trees that store one [generation](super::generations) of a keyspace.
#[derive(Clone)]
pub(super) struct KeyspaceTrees {
    pub(super) id: TreeId,
    /// Maps a row key to its value or, for a large value, to a `ChunkManifest` that refers to the
    /// value's chunks.
    pub(super) rows: Tree,
    /// Maps a chunk key to one chunk of a large value.
    pub(super) chunks: Tree,
    /// The total size of the keys and values in both trees.
    pub(super) stored_bytes: Arc<AtomicI64>,
    /// The engine's row cache, which all keyspaces share.
    pub(super) row_cache: Arc<RowCache>,
}

impl KeyspaceTrees {
    pub(super) fn stored_bytes(&self) -> u64 {
        u64::try_from(self.stored_bytes.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Returns the key under which a row is stored in the row cache.
    pub(super) fn cache_key(&self, row_key: &[u8]) -> SmallVec<u8, 64> {
        let mut cache_key = SmallVec::from(self.id.number().to_be_bytes());
        cache_key.extend_from_slice_copy(row_key);
        cache_key
    }

    /// Applies changes to distinct rows of one partition, and updates its digest.
    pub(super) fn write_rows(
        &self,
        changes: &[&RowChange],
        digests: &Mutex<Digests>,
        next_generation: &AtomicU64,
    ) -> Result<(), EngineError> {
        let Some(first) = changes.first() else { return Ok(()) };
        let mut hashes = Vec::with_capacity(changes.len());
        for RowChange { partition, key, value, .. } in changes {
            let row_key = layout::row_key(*partition, key);
            let old =
                read_from_tree(&self.rows, &row_key).with_operation_context("reading a row")?;
            let new = value.as_ref().map(|value| layout::row_hash(self.id, &row_key, value));
            hashes.push((old.as_deref().map_or(0, layout::stored_hash), new.unwrap_or(0)));
        }
        let location = (first.keyspace, first.partition);
        digests.lock().prepare_writes(location, hashes.iter().map(|(old, new)| old ^ new))?;
        for (change, (_, hash)) in changes.iter().zip(hashes) {
            self.write_row(change, hash, next_generation)?;
        }
        Ok(())
    }

    /// Writes or removes one row, splitting a large value into chunks.
    fn write_row(
        &self,
        change: &RowChange,
        hash: u64,
        next_generation: &AtomicU64,
    ) -> Result<(), EngineError> {
        let row_key = layout::row_key(change.partition, &change.key);
        let Some(value) = &change.value else { return self.replace_row(&row_key, None, None) };
        if value.len() <= MAX_INLINE_BYTES {
            let stored = layout::encode_inline_value(hash, value);
            return self.replace_row(&row_key, Some(&stored), None);
        }
        // Write the chunks under a new generation number, which is part of their keys. The old
        // value's chunks are thus not overwritten, and stay readable until the row points to the
        // new ones.
        let generation = next_generation.fetch_add(1, Ordering::Relaxed);
        let prefix = layout::chunk_prefix(&row_key);
        for (index, chunk) in (0..).zip(value.chunks(CHUNK_BYTES)) {
            let key = layout::chunk_key(&prefix, generation, index);
            self.put_or_remove(&self.chunks, &key, Some(chunk))
                .with_operation_context("writing a chunk")?;
        }
        let manifest = ChunkManifest { generation, len: value.len() as u64 };
        self.replace_row(&row_key, Some(&manifest.encode(hash)), Some(generation))
    }

    /// Reads a row from sled, bypassing the row cache.
    pub(super) fn get(&self, row_key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut missing = None;
        while let Some(stored) =
            read_from_tree(&self.rows, row_key).with_operation_context("reading a row")?
        {
            let weighted_bytes = LOOKUP_WEIGHT * stored.len().min(BYTES_PER_ACCESS);
            accelerate_eviction(&self.rows, row_key, weighted_bytes)
                .with_operation_context("reading a row")?;
            let manifest = match layout::decode_stored_value(stored, row_key)? {
                StoredValue::Inline(value) => return Ok(Some(value)),
                StoredValue::Chunked(manifest) => manifest,
            };
            let read_chunk = |key: &[u8]| {
                read_from_tree(&self.chunks, key).with_operation_context("reading a chunk")
            };
            if let Some(value) = manifest.assemble(row_key, read_chunk)? {
                return Ok(Some(value));
            }
            // A chunk is missing, possibly because the value was overwritten concurrently, so read
            // the row again. If the row still refers to the same chunks, the chunk is really lost.
            if missing.replace(manifest.generation) == Some(manifest.generation) {
                let detail = format!(
                    "row {row_key:02x?} has a large value that is stored in chunks, but some of \
                     them are missing ({manifest:?})"
                );
                return Err(EngineError::Corrupt { detail });
            }
        }
        Ok(None)
    }

    /// Returns the rows of a partition after the key `after`. The page ends early if it reaches
    /// `MAX_PAGE_BYTES`.
    pub(super) fn scan(
        &self,
        partition: PartitionId,
        keys: &KeyRange,
        direction: Direction,
        max_rows: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let mut page = Page::default();
        if keys.is_empty() {
            return Ok(page);
        }
        let mut bytes = 0;
        for row in direction.iterate(self.rows.range(layout::row_key_range(partition, keys))) {
            if page.rows.len() >= max_rows.max(1) || bytes >= MAX_PAGE_BYTES {
                page.reached = page.rows.last().map(|(key, _)| key.clone());
                return Ok(page);
            }
            let (row_key, stored) = row.with_operation_context("scanning a partition")?;
            accelerate_eviction(&self.rows, &row_key, stored.len())
                .with_operation_context("scanning a partition")?;
            let value = match layout::decode_stored_value(Bytes::from_owner(stored), &row_key)? {
                StoredValue::Inline(value) => Some(value),
                StoredValue::Chunked(_) => self.get(&row_key)?,
            };
            if let Some(value) = value {
                bytes += value.len();
                page.rows.push((layout::user_key_from_row_key(&row_key), value));
            }
        }
        Ok(page)
    }

    /// Returns the first partition that has rows in these trees, starting at `from`.
    pub(super) fn seek_partition(
        &self,
        from: PartitionId,
    ) -> Result<Option<PartitionId>, EngineError> {
        let Some(row) = self.rows.range(from.0.to_be_bytes()..).next() else { return Ok(None) };
        let (key, _) = row.with_operation_context("seeking a partition")?;
        partition_at(&key, 0).map(Some)
    }

    /// Returns whether a partition has neither rows nor chunks in these trees.
    pub(super) fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, EngineError> {
        let keys = layout::partition_key_range(partition);
        let first = self.rows.range(keys.clone()).chain(self.chunks.range(keys)).next();
        Ok(first.transpose().with_operation_context("scanning a partition")?.is_none())
    }

    /// Deletes the first rows or chunks of a dropped partition, or with `None` of any partition.
    /// Returns their sizes. Neither the digests nor any reader depend on these entries.
    pub(super) fn delete_dropped_entries(
        &self,
        partition: Option<PartitionId>,
        max_entries: usize,
    ) -> ::sled::Result<Vec<usize>> {
        let keys =
            partition.map_or((Bound::Unbounded, Bound::Unbounded), layout::partition_key_range);
        let mut sizes = Vec::new();
        let mut bytes = 0;
        for tree in [&self.chunks, &self.rows] {
            for entry in tree.range(keys.clone()) {
                let (key, value) = entry?;
                self.put_or_remove(tree, &key, None)?;
                let size = key.len() + value.len();
                sizes.push(size);
                bytes += size;
                if sizes.len() >= max_entries || bytes >= MAX_DELETION_BYTES {
                    return Ok(sizes);
                }
            }
        }
        Ok(sizes)
    }

    /// Writes or removes a value, updates `stored_bytes`, and returns the previous value.
    fn put_or_remove(
        &self,
        tree: &Tree,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> ::sled::Result<Option<IVec>> {
        let old = match value {
            Some(value) => tree.insert(key, value)?,
            None => tree.remove(key)?,
        };
        let bytes = |value: &[u8]| (key.len() + value.len()) as i64;
        let delta = value.map_or(0, bytes) - old.as_deref().map_or(0, bytes);
        self.stored_bytes.fetch_add(delta, Ordering::Relaxed);
        accelerate_eviction(tree, key, value.or(old.as_deref()).map_or(0, <[u8]>::len))?;
        Ok(old)
    }

    /// Writes or removes a row, then deletes the chunks of the key's previous large values.
    /// `generation` identifies the chunks of the new value, which are kept. It is `None` if the new
    /// value is not chunked.
    fn replace_row(
        &self,
        row_key: &[u8],
        stored: Option<&[u8]>,
        generation: Option<u64>,
    ) -> Result<(), EngineError> {
        let during = if stored.is_some() { "writing a row" } else { "removing a row" };
        let written = self.put_or_remove(&self.rows, row_key, stored);
        // Invalidate the cache after the write, so that a concurrent reader cannot cache the old
        // value. A write that failed may still have changed the row.
        self.row_cache.invalidate(&self.cache_key(row_key));
        let old = written.with_operation_context(during)?;
        // Fast path: neither the old nor the new value is chunked.
        if generation.is_none() && old.as_deref().and_then(ChunkManifest::decode).is_none() {
            return Ok(());
        }
        let prefix = layout::chunk_prefix(row_key);
        for chunk in self.chunks.scan_prefix(&prefix).keys() {
            let chunk = chunk.with_operation_context("scanning chunks")?;
            if generation.is_none()
                || layout::generation_from_chunk_key(&prefix, &chunk) != generation
            {
                self.put_or_remove(&self.chunks, &chunk, None)
                    .with_operation_context("removing a chunk")?;
            }
        }
        Ok(())
    }
}

fn read_from_tree(tree: &Tree, key: &[u8]) -> ::sled::Result<Option<Bytes>> {
    let value = tree.get(key)?;
    accelerate_eviction(tree, key, value.as_deref().map_or(0, <[u8]>::len))?;
    Ok(value.map(Bytes::from_owner))
}

/// Keeps sled's cache close to its configured size after a large value is read or written.
///
/// Each of the cache's 256 shards evicts entries only once per 64 accesses, no matter how large the
/// cached B-tree leaves are. In addition, sled frees evicted leaves only in batches of 64. Large
/// values would therefore pile up in memory. To prevent that, this function accesses the key once
/// per KiB of the value, and then makes sled free the evicted leaves immediately.
fn accelerate_eviction(tree: &Tree, key: &[u8], value_bytes: usize) -> ::sled::Result<()> {
    let accesses = value_bytes / BYTES_PER_ACCESS;
    if accesses > 1 {
        (1..accesses).try_for_each(|_| tree.contains_key(key).map(drop))?;
        ::sled::pin().flush();
    }
    Ok(())
}
