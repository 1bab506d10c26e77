//! Applies the records of the WAL to a new store at startup.

use std::sync::Arc;

use coterie_core::ring::Ring;
use coterie_core::types::{
    KeyspaceId, KeyspacePartition, Lsn, Moment, PartitionId, Row, Timestamp,
};
use coterie_storage::StorageOptions;
use coterie_storage::encryption::EncryptedEngine;
use coterie_storage::engine::Engine;
use coterie_storage::files::Files;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::{RowPatch, WalRecord};

use crate::context::env::Env;
use crate::context::start_error::StartError;
use crate::replica::changed_rows::ChangedRows;

/// The environment and storage that a node runs on. Tests substitute their own implementations.
pub struct NodeResources {
    /// Clock, randomness and blocking threads.
    pub env: Arc<dyn Env>,
    /// The data directory, except for the engine's files.
    pub files: Arc<dyn Files>,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
}

/// A store that is receiving the rows in the WAL.
pub(super) struct RowReplay {
    pub(super) store: Store,
    /// The highest timestamp that was replayed, or saved at a checkpoint.
    pub(super) max_timestamp: Timestamp,
    pub(super) changed_rows: ChangedRows,
    /// Maps keys to partitions. `None` if the node has not joined a cluster, and so has no rows.
    ring: Option<Ring>,
    now: Moment,
}

impl RowReplay {
    pub(super) fn new(
        options: &StorageOptions,
        resources: &NodeResources,
        identity: &NodeIdentity,
    ) -> Result<RowReplay, StartError> {
        let store = open_store(options, resources)
            .map_err(|error| StartError::new("cannot read the storage engine", &error))?;
        let ring = (identity.cluster.as_ref())
            .map(|cluster| Ring::new(cluster.partitions, cluster.replication.factor, &[]))
            .transpose()
            .map_err(|error| {
                StartError::new("cannot build a ring from the cluster settings", &error)
            })?;
        Ok(RowReplay {
            store,
            max_timestamp: identity.clock_floor,
            changed_rows: ChangedRows::default(),
            ring,
            now: resources.env.now(),
        })
    }

    /// Applies a record's changes to the partitions that `is_wanted` selects.
    pub(super) fn apply(
        &mut self,
        lsn: Lsn,
        record: WalRecord,
        is_wanted: &dyn Fn(KeyspacePartition) -> bool,
    ) {
        let mut rows = Vec::new();
        match record {
            WalRecord::Row(row) => {
                rows.extend(self.ring.as_ref().map(|ring| (ring.partition_of(&row.key), row)));
            }
            WalRecord::Patch(patch) => rows.extend(self.apply_to_stored_row(&patch)),
            WalRecord::Rows(all) => rows = all,
            WalRecord::DropKeyspace(keyspace) => self.store.drop_keyspace(keyspace, self.now),
            WalRecord::DropPartition(keyspace, partition) if is_wanted((keyspace, partition)) => {
                self.store.drop_partition((keyspace, partition), self.now);
                self.changed_rows.record_drop((keyspace, partition));
            }
            WalRecord::DropKey { keyspace, partition, key, floor }
                if is_wanted((keyspace, partition)) =>
            {
                // The engine can be ahead of this record, and the WAL may lack the key's later rows.
                let stored = self.store.read_including_reaped((keyspace, partition), &key);
                if stored.ok().flatten().is_none_or(|it| it.version.timestamp <= floor) {
                    self.store.drop_key((keyspace, partition), &key, self.now);
                }
            }
            WalRecord::DropKey { .. } | WalRecord::DropPartition(..) | WalRecord::Group(_) => {}
        }
        rows.retain(|(partition, row)| is_wanted((row.keyspace, *partition)));
        for (partition, row) in &rows {
            self.changed_rows.record_replayed_row(*partition, row);
        }
        self.publish(lsn, &rows);
    }

    /// Returns the row of a patch whose base a corrupt WAL has lost, if the store has that base.
    /// Otherwise the row is lost too, and is repaired like those in the corrupt frames.
    fn apply_to_stored_row(&self, patch: &RowPatch) -> Option<(PartitionId, Row)> {
        let partition = self.ring.as_ref()?.partition_of(patch.key());
        let stored = self.store.read_including_reaped((patch.keyspace(), partition), patch.key());
        Some((partition, patch.apply_to(&stored.ok()??)?))
    }

    /// Adds `rows`, and records that the store has everything in the WAL up to `lsn`.
    pub(super) fn publish(&mut self, lsn: Lsn, rows: &[(PartitionId, Row)]) {
        let timestamps = rows.iter().map(|(_, row)| row.record.latest_timestamp());
        self.max_timestamp = timestamps.fold(self.max_timestamp, Timestamp::max);
        let rows = rows.iter().map(|(partition, row)| (*partition, row));
        self.store.publish_rows(lsn, rows, self.now);
    }
}

fn open_store(options: &StorageOptions, resources: &NodeResources) -> Result<Store, StoreError> {
    let mut engine = Arc::clone(&resources.engine);
    if let Some(cipher) = resources.files.cipher().cloned() {
        engine = Arc::new(EncryptedEngine { engine, cipher });
    }
    let store = Store::with_options(engine, options)?;
    for keyspace in [KeyspaceId::DEFAULT, KeyspaceId::GROUP] {
        store.create_keyspace(keyspace)?;
    }
    Ok(store)
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Incarnation, Key, MergeStrategy, RowData, Version};
    use coterie_storage::memory::{MemoryDisk, MemoryEngine};

    use super::*;

    fn numbered_row(number: u8) -> Row {
        let version = Version { timestamp: Timestamp(number.into()), incarnation: Incarnation(1) };
        let mut value = vec![0_u8; 2_000];
        value[usize::from(number)] = number;
        let record = RowData::new(version, Some(value.into()));
        let keyspace = KeyspaceId::from_parts(1, MergeStrategy::Record);
        Row { keyspace, key: Key::from("k"), record }
    }

    #[test]
    fn salvaged_patch_applies_only_to_its_base_in_the_engine() {
        let row = numbered_row(3);
        let patch = Box::new(RowPatch::between(&numbered_row(2).record, &row).unwrap());
        let cases = [(None, None), (Some(1), Some(1)), (Some(2), Some(3)), (Some(4), Some(4))];
        for (kept, expected) in cases {
            let ring = Ring::new(4, 1_u32, &[]).unwrap();
            let location = (row.keyspace, ring.partition_of(&row.key));
            let mut replay = RowReplay {
                store: Store::new(Arc::new(MemoryEngine::open(MemoryDisk::new()))).unwrap(),
                max_timestamp: Timestamp(0),
                changed_rows: ChangedRows::default(),
                ring: Some(ring),
                now: Moment(0),
            };
            if let Some(number) = kept {
                replay.apply(Lsn(1), WalRecord::Row(numbered_row(number)), &|_| true);
                replay.store.flush_and_checkpoint().unwrap();
            }
            replay.apply(Lsn(2), WalRecord::Patch(patch.clone()), &|_| true);
            let stored = replay.store.read(location, &row.key).unwrap();
            assert_eq!(stored, expected.map(|number| numbered_row(number).record), "{kept:?}");
        }
    }
}
