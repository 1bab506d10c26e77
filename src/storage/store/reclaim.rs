//! Frees the space of dropped keyspaces and partitions, independently of flushes.

use coterie_core::types::KeyspacePartition;

use super::{Store, StoreError};

impl Store {
    /// Returns whether there are drops that the engine has not received yet.
    pub fn has_pending_drops(&self) -> bool {
        let has_partitions = !self.tables.read().pending_partition_drops.is_empty();
        has_partitions || !self.unflushed_keyspace_drops().is_disjoint(&self.engine.keyspaces())
    }

    /// Passes the pending drops to the engine without writing any rows, for a disk that may be too
    /// full for a flush. Blocks on disk I/O.
    ///
    /// This is safe because the drops are durable in the WAL, and readers already ignore the rows.
    /// The flush of a partition's drop repeats it, because older rows may reach the engine first.
    pub fn drop_early(&self) -> Result<(), StoreError> {
        let mut flush_state = self.flush_state.lock();
        for keyspace in self.unflushed_keyspace_drops() {
            self.engine.drop_keyspace(keyspace)?;
            flush_state.remove_keyspace(keyspace);
        }
        let pending = std::mem::take(&mut self.tables.write().pending_partition_drops);
        Ok(pending.into_iter().try_for_each(|location| self.engine.drop_partition(location))?)
    }

    /// Drops all of a partition's rows from the engine without a WAL record, if `is_unwanted`
    /// returns true. Rows that are published after that call are kept.
    pub fn purge_flushed_partition(
        &self,
        location: KeyspacePartition,
        is_unwanted: &dyn Fn() -> bool,
    ) -> Result<(), StoreError> {
        let _flushes_blocked = self.flush_state.lock();
        if !self.engine.scan(location, None, 1)?.rows.is_empty() && is_unwanted() {
            self.engine.drop_partition(location)?;
        }
        Ok(())
    }

    /// Returns whether [`Store::reclaim`] has dropped rows to delete.
    pub fn needs_reclaim(&self) -> bool {
        self.engine.needs_reclaim()
    }

    /// Deletes up to `max_rows` dropped rows from the engine. Blocks on disk I/O.
    pub fn reclaim(&self, max_rows: usize) -> Result<(), StoreError> {
        Ok(self.engine.reclaim(max_rows)?)
    }
}
