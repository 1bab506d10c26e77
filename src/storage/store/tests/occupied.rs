//! Tests of the search for partitions that have rows.

use super::*;
use crate::engine_dir::EngineDir;
use crate::{EngineKind, StorageOptions};

#[test]
fn partitions_with_rows_are_found_in_every_layer_and_in_any_order() {
    const OTHER: KeyspaceId = KeyspaceId(8);
    for kind in [EngineKind::Sled, EngineKind::Lsm] {
        let dir = tempfile::tempdir().unwrap();
        let options = StorageOptions { engine: Some(kind), ..StorageOptions::default() };
        let store =
            Store::new(EngineDir::new(dir.path(), options).unwrap().open().unwrap()).unwrap();
        let write = |lsn: u64, partitions: &[u16]| {
            let (_, tombstone) = row("k", record(lsn, 1, None));
            let rows = partitions.iter().map(|number| (PartitionId(*number), tombstone.clone()));
            publish_rows(&store, lsn, &Vec::from_iter(rows));
        };
        write(1, &[0, 1, 7, 20, 40]);
        store.flush_and_checkpoint().unwrap();
        write(2, &[5]);
        store.freeze_memtable();
        write(3, &[63]);
        store.drop_partition((KEYSPACE, PartitionId(20)), Moment(0));

        let at = |number| (KEYSPACE, PartitionId(number));
        let other = (0..64).map(|number| (OTHER, PartitionId(number)));
        let all = Vec::from_iter(other.chain((0..64).map(at)));
        assert_eq!(store.occupied_partitions(all.clone()), [0, 1, 5, 7, 20, 40, 63].map(at));
        assert_eq!(store.partitions_with_rows(all.clone()), [0, 1, 5, 7, 40, 63].map(at));
        let reversed = store.partitions_with_rows(all.into_iter().rev());
        assert_eq!(reversed, [63, 40, 7, 5, 1, 0].map(at), "{kind:?}");
    }
}
