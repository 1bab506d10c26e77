//! Deletes the engine's rows of dropped keyspaces and unwanted partitions outside of flushes.
//!
//! Writes stall if a flush takes too long, so large deletions run in batches between flushes.
//!
//! The WAL record of a keyspace's drop may be truncated before the last batch. After a restart, the
//! store then lists the keyspace, and the node drops it again because the cluster no longer has it.

use std::collections::BTreeSet;

use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId};

use super::{Store, StoreError};
use crate::EngineKind;

/// The engine size up to which a flush deletes a partition or a sled keyspace at once. sled reads
/// all pages of a tree to drop it, and keeps them in memory until it has finished.
const MAX_DIRECT_DROP_BYTES: u64 = 32 << 20;

impl Store {
    /// Returns the dropped keyspaces that the engine still has.
    pub fn unreclaimed_keyspaces(&self) -> BTreeSet<KeyspaceId> {
        let stored = self.engine.keyspaces();
        &stored & &self.tables.read().dropped
    }

    /// Returns a keyspace whose drop a flush has left to [`Store::reclaim_keyspace`].
    pub fn next_keyspace_to_reclaim(&self) -> Option<KeyspaceId> {
        (&self.unreclaimed_keyspaces() - &self.unflushed_keyspace_drops()).pop_first()
    }

    /// Deletes up to `max_rows` rows of a dropped keyspace, or removes it from the engine once that
    /// is cheap. Blocks on disk I/O.
    pub fn reclaim_keyspace(
        &self,
        keyspace: KeyspaceId,
        max_rows: usize,
    ) -> Result<(), StoreError> {
        assert!(self.is_keyspace_dropped(keyspace), "invariant: the keyspace was dropped");
        let mut flush_state = self.flush_state.lock();
        if self.must_empty_before_drop()
            && let Some(partition) = self.engine.seek_partition((keyspace, PartitionId(0)))?
        {
            self.engine.delete_partition((keyspace, partition), max_rows)?;
        } else {
            self.engine.drop_keyspace(keyspace)?;
            flush_state.reap_schedule.remove_keyspace(keyspace);
        }
        Ok(())
    }

    /// Removes all dropped keyspaces from the engine at once, without writing any rows. Returns
    /// whether there were any. Blocks on disk I/O.
    ///
    /// A full disk may prevent both a flush and the deletion of single rows. Applying a drop before
    /// its flush is safe, because it is durable in the WAL.
    pub fn drop_keyspaces_early(&self) -> Result<bool, StoreError> {
        let mut flush_state = self.flush_state.lock();
        let dropped = self.unreclaimed_keyspaces();
        for keyspace in &dropped {
            self.engine.drop_keyspace(*keyspace)?;
            flush_state.reap_schedule.remove_keyspace(*keyspace);
        }
        Ok(!dropped.is_empty())
    }

    /// Returns whether a partition should be [shrunk](Store::shrink_partition) before its drop.
    pub fn should_shrink_partitions(&self) -> bool {
        let stats = self.engine.stats();
        stats.stored_bytes.unwrap_or(stats.disk_bytes) > MAX_DIRECT_DROP_BYTES
    }

    /// Deletes up to `max_rows` engine rows of a partition if it `is_unwanted`. Returns whether to
    /// continue. The deletion is not logged, so the partition must still be dropped. Blocks on disk
    /// I/O.
    pub fn shrink_partition(
        &self,
        location: KeyspacePartition,
        max_rows: usize,
        is_unwanted: &dyn Fn() -> bool,
    ) -> Result<bool, StoreError> {
        // The lock keeps rows that are accepted after the check out of the engine.
        let _flush_guard = self.flush_state.lock();
        if !is_unwanted() {
            return Ok(false);
        }
        let is_empty = self.engine.delete_partition(location, max_rows)?;
        self.trees.invalidate(location);
        self.runs.remove_partitions(|cached| cached == location);
        Ok(!is_empty)
    }

    /// Returns whether the engine may need too much memory to drop a keyspace that still has rows.
    pub fn must_empty_before_drop(&self) -> bool {
        let stats = self.engine.stats();
        stats.kind == Some(EngineKind::Sled) && stats.stored_bytes > Some(MAX_DIRECT_DROP_BYTES)
    }
}
