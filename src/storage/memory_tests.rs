//! Runs the conformance suite against the in-memory engine.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::types::{Key, KeyspaceId, Lsn, PartitionId};

use crate::engine::conformance::{Harness, conformance_tests};
use crate::engine::{Engine, RowChange};
use crate::memory::{MemoryDisk, MemoryEngine};

struct MemoryHarness {
    disk: Arc<MemoryDisk>,
    engine: MemoryEngine,
}

impl Harness for MemoryHarness {
    fn start() -> Self {
        let disk = MemoryDisk::new();
        MemoryHarness { engine: MemoryEngine::open(Arc::clone(&disk)), disk }
    }

    fn engine(&self) -> &dyn Engine {
        &self.engine
    }

    fn crash_and_reopen(&mut self) {
        self.engine = MemoryEngine::open(Arc::clone(&self.disk));
    }
}

conformance_tests!(MemoryHarness);

#[test]
fn crash_loses_changes_since_last_checkpoint() {
    let mut harness = MemoryHarness::start();
    harness.engine.create_keyspace(KeyspaceId(1)).unwrap();
    harness.engine.checkpoint().unwrap();
    let row = RowChange {
        keyspace: KeyspaceId(1),
        partition: PartitionId(0),
        key: Key::from("k"),
        value: Some(Bytes::from_static(b"v")),
    };
    harness.engine.apply(&[row], Lsn(7)).unwrap();
    harness.crash_and_reopen();
    let stored = harness.engine.get((KeyspaceId(1), PartitionId(0)), &Key::from("k")).unwrap();
    assert_eq!((stored, harness.engine.applied_lsn()), (None, Lsn(0)));
}
