//! One keyspace's two trees: its rows, and the chunks of values too large for a row.
//!
//! A large value is written chunks first, then the manifest that names them, then the old chunks
//! go. sled recovers a prefix of its log, so a crash between leaves the old value or the new one,
//! and at most one value's chunks that no manifest names; these go when the key is next given or
//! loses a large value, or with its partition. A reader that loses the race against an overwrite
//! finds a chunk missing and starts again from the row.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use ::sled::{IVec, Tree};
use bytes::{Bytes, BytesMut};

use super::layout::{self, CHUNK_BYTES, Manifest, Stored};
use crate::protocol::message::Page;
use crate::storage::engine::guard::During;
use crate::storage::engine::{Change, EngineError, PAGE_BYTES_MAX};
use crate::types::{Key, PartitionId};

/// Each so many bytes of a value count as one access of sled's cache.
const ACCESS_BYTES: usize = 1024;

#[derive(Clone)]
pub(super) struct Keyspace {
    /// Row key to tagged value or manifest.
    pub(super) rows: Tree,
    /// Chunk key to a piece of a value.
    pub(super) chunks: Tree,
    /// Bytes of the keys and values of both. A crash may leave it a little wrong.
    pub(super) held_bytes: Arc<AtomicI64>,
}

impl Keyspace {
    pub(super) fn held_bytes(&self) -> u64 {
        u64::try_from(self.held_bytes.load(Ordering::Relaxed)).unwrap_or(0)
    }

    pub(super) fn write(
        &self,
        change: &Change,
        next_generation: &AtomicU64,
    ) -> Result<(), EngineError> {
        let row_key = layout::row_key(change.partition, &change.key);
        let Some(value) = &change.value else { return self.replace(&row_key, None, None) };
        if value.len() <= CHUNK_BYTES {
            return self.replace(&row_key, Some(&layout::inline(value)), None);
        }
        let generation = next_generation.fetch_add(1, Ordering::Relaxed);
        let prefix = layout::chunk_prefix(&row_key);
        for (index, chunk) in (0..).zip(value.chunks(CHUNK_BYTES)) {
            let key = layout::chunk_key(&prefix, generation, index);
            self.set(&self.chunks, &key, Some(chunk)).during("stored a chunk")?;
        }
        let manifest = Manifest { generation, len: value.len() as u64 };
        self.replace(&row_key, Some(&manifest.stored()), Some(generation))
    }

    pub(super) fn get(&self, row_key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut missing = None;
        while let Some(stored) = read(&self.rows, row_key).during("read a row")? {
            let manifest = match layout::read_stored(stored, row_key)? {
                Stored::Inline(value) => return Ok(Some(value)),
                Stored::Chunked(manifest) => manifest,
            };
            if let Some(value) = self.assemble(row_key, manifest)? {
                return Ok(Some(value));
            }
            // The same manifest twice: its chunks were not replaced, they are gone.
            if missing.replace(manifest.generation) == Some(manifest.generation) {
                let detail = format!("row {row_key:02x?} lacks chunks of {manifest:?}");
                return Err(EngineError::Damaged { detail });
            }
        }
        Ok(None)
    }

    /// Rows of a partition above `after`; ends early once their values reach a limit.
    pub(super) fn scan(
        &self,
        partition: PartitionId,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let mut page = Page::default();
        let mut bytes = 0;
        for row in self.rows.range(layout::range(partition, after)) {
            if page.rows.len() >= rows_max.max(1) || bytes >= PAGE_BYTES_MAX {
                page.reached = page.rows.last().map(|(key, _)| key.clone());
                return Ok(page);
            }
            let (row_key, stored) = row.during("scanned a partition")?;
            hasten_eviction(&self.rows, &row_key, stored.len()).during("scanned a partition")?;
            let value = match layout::read_stored(stored, &row_key)? {
                Stored::Inline(value) => Some(value),
                Stored::Chunked(_) => self.get(&row_key)?,
            };
            if let Some(value) = value {
                bytes += value.len();
                page.rows.push((layout::user_key(&row_key), value));
            }
        }
        Ok(page)
    }

    /// Removes up to `rows_max` rows of a partition, then as many chunks that no row names.
    pub(super) fn delete_partition(
        &self,
        partition: PartitionId,
        rows_max: usize,
    ) -> Result<bool, EngineError> {
        for row in self.rows.range(layout::range(partition, None)).keys().take(rows_max) {
            self.replace(&row.during("scanned a partition")?, None, None)?;
        }
        if !self.is_partition_empty(&self.rows, partition)? {
            return Ok(false);
        }
        for chunk in self.chunks.range(layout::range(partition, None)).keys().take(rows_max) {
            let chunk = chunk.during("scanned chunks")?;
            self.set(&self.chunks, &chunk, None).during("removed a chunk")?;
        }
        self.is_partition_empty(&self.chunks, partition)
    }

    /// Stores a value, or removes it, and counts what is held; returns the former one.
    fn set(&self, tree: &Tree, key: &[u8], value: Option<&[u8]>) -> ::sled::Result<Option<IVec>> {
        let old = match value {
            Some(value) => tree.insert(key, value)?,
            None => tree.remove(key)?,
        };
        let bytes = |value: &[u8]| (key.len() + value.len()) as i64;
        let change = value.map_or(0, bytes) - old.as_deref().map_or(0, bytes);
        self.held_bytes.fetch_add(change, Ordering::Relaxed);
        hasten_eviction(tree, key, value.or(old.as_deref()).map_or(0, <[u8]>::len))?;
        Ok(old)
    }

    fn is_partition_empty(&self, tree: &Tree, part: PartitionId) -> Result<bool, EngineError> {
        let first = tree.range(layout::range(part, None)).next().transpose();
        Ok(first.during("scanned a partition")?.is_none())
    }

    /// Stores a row, or removes it. Then the chunks of the key's earlier values go: all but those
    /// of the generation that the row names.
    fn replace(
        &self,
        row_key: &[u8],
        stored: Option<&[u8]>,
        generation: Option<u64>,
    ) -> Result<(), EngineError> {
        let during = if stored.is_some() { "stored a row" } else { "removed a row" };
        let old = self.set(&self.rows, row_key, stored).during(during)?;
        if generation.is_none() && old.as_deref().and_then(Manifest::read).is_none() {
            return Ok(());
        }
        let prefix = layout::chunk_prefix(row_key);
        for chunk in self.chunks.scan_prefix(&prefix).keys() {
            let chunk = chunk.during("scanned chunks")?;
            if generation.is_none() || layout::generation_of(&prefix, &chunk) != generation {
                self.set(&self.chunks, &chunk, None).during("removed a chunk")?;
            }
        }
        Ok(())
    }

    /// A chunked value; `None` when a chunk is missing.
    fn assemble(&self, row_key: &[u8], manifest: Manifest) -> Result<Option<Bytes>, EngineError> {
        let prefix = layout::chunk_prefix(row_key);
        let mut value = BytesMut::new();
        let mut index = 0;
        while (value.len() as u64) < manifest.len {
            let key = layout::chunk_key(&prefix, manifest.generation, index);
            match read(&self.chunks, &key).during("read a chunk")? {
                Some(chunk) if !chunk.is_empty() => value.extend_from_slice(&chunk),
                _ => return Ok(None),
            }
            index += 1;
        }
        Ok((value.len() as u64 == manifest.len).then(|| value.freeze()))
    }
}

fn read(tree: &Tree, key: &[u8]) -> ::sled::Result<Option<IVec>> {
    let value = tree.get(key)?;
    hasten_eviction(tree, key, value.as_deref().map_or(0, <[u8]>::len))?;
    Ok(value)
}

/// Keeps sled's cache near its size after a large value was read or written.
///
/// Each of the cache's 256 shards evicts only after 64 accesses, however large the leaves are. And
/// an evicted leaf is freed only with 63 other pieces of garbage. So a large value counts as
/// several accesses, and its garbage is handed in at once.
fn hasten_eviction(tree: &Tree, key: &[u8], value_bytes: usize) -> ::sled::Result<()> {
    let accesses = value_bytes / ACCESS_BYTES;
    if accesses > 1 {
        (1..accesses).try_for_each(|_| tree.contains_key(key).map(drop))?;
        ::sled::pin().flush();
    }
    Ok(())
}
