//! Tests of implicit keyspace creation, and of drops across flushes and WAL replay.

use super::*;

const DROPPED: KeyspaceId = KeyspaceId(5);
const IMPLICITLY_CREATED_KEYSPACE: KeyspaceId = KeyspaceId(6);
const PARTITION: PartitionId = PartitionId(0);

fn row_in_keyspace(keyspace: KeyspaceId, key: &str, timestamp: u64) -> (PartitionId, Row) {
    let record = record(timestamp, 1, Some("value"));
    (PARTITION, Row { keyspace, key: Key::from(key), record })
}

fn stored_timestamp(store: &Store, keyspace: KeyspaceId, key: &str) -> Option<u64> {
    let record = store.read((keyspace, PARTITION), &Key::from(key)).unwrap();
    record.map(|record| record.version.timestamp.0)
}

fn key_count(store: &Store, keyspace: KeyspaceId) -> usize {
    let page = store.scan((keyspace, PARTITION), None, 1 << 20).unwrap();
    assert!(page.done);
    page.rows.len()
}

/// Drops `keyspace` and then inserts `rows` at `lsn`, in the same order as a commit or a WAL replay
/// would.
fn drop_keyspace_at_lsn(
    store: &Store,
    lsn: u64,
    keyspace: KeyspaceId,
    rows: &[(PartitionId, Row)],
) {
    store.drop_keyspace(keyspace, Moment(lsn));
    publish_rows(store, lsn, rows);
}

#[test]
fn unknown_keyspace_reads_empty_and_is_created_by_flush() {
    let (engine, store) = store_with_instrumented_engine();
    assert_eq!(
        (
            stored_timestamp(&store, IMPLICITLY_CREATED_KEYSPACE, "a"),
            key_count(&store, IMPLICITLY_CREATED_KEYSPACE)
        ),
        (None, 0)
    );
    assert!(!store.has_keyspace(IMPLICITLY_CREATED_KEYSPACE));
    publish_rows(&store, 1, &[row_in_keyspace(IMPLICITLY_CREATED_KEYSPACE, "a", 7)]);
    assert_eq!(
        (
            stored_timestamp(&store, IMPLICITLY_CREATED_KEYSPACE, "a"),
            key_count(&store, IMPLICITLY_CREATED_KEYSPACE)
        ),
        (Some(7), 1)
    );
    store.freeze_memtable();
    flush_all(&store);
    assert_eq!(
        (
            stored_timestamp(&store, IMPLICITLY_CREATED_KEYSPACE, "a"),
            key_count(&store, IMPLICITLY_CREATED_KEYSPACE)
        ),
        (Some(7), 1)
    );
    assert!(
        store.has_keyspace(IMPLICITLY_CREATED_KEYSPACE)
            && engine.keyspaces().contains(&IMPLICITLY_CREATED_KEYSPACE)
    );
}

#[test]
fn keyspace_list_of_partition_includes_memtables_and_engine() {
    let (_, store) = store_with_instrumented_engine();
    let is_known =
        |partition| store.keyspaces_in_partition(partition).contains(&IMPLICITLY_CREATED_KEYSPACE);
    publish_rows(&store, 1, &[row_in_keyspace(IMPLICITLY_CREATED_KEYSPACE, "a", 7)]);
    assert!(is_known(PARTITION) && !is_known(PartitionId(64)), "row in the active memtable");
    store.freeze_memtable();
    assert!(is_known(PARTITION) && !is_known(PartitionId(64)), "row in the frozen memtable");
    flush_all(&store);
    assert!(is_known(PARTITION), "row in the engine");
    drop_keyspace_at_lsn(&store, 2, IMPLICITLY_CREATED_KEYSPACE, &[]);
    assert!(!is_known(PARTITION));
}

#[test]
fn dropped_keyspace_is_immediately_empty_in_memtables_and_engine() {
    let (engine, store) = store_with_instrumented_engine();
    store.create_keyspace(DROPPED).unwrap();
    publish_rows(
        &store,
        1,
        &[row_in_keyspace(DROPPED, "stored", 1), row_in_keyspace(KEYSPACE, "kept", 1)],
    );
    store.freeze_memtable();
    flush_all(&store);
    publish_rows(&store, 2, &[row_in_keyspace(DROPPED, "frozen", 2)]);
    store.freeze_memtable();
    publish_rows(&store, 3, &[row_in_keyspace(DROPPED, "active", 3)]);
    drop_keyspace_at_lsn(
        &store,
        4,
        DROPPED,
        &[row_in_keyspace(DROPPED, "later", 4), row_in_keyspace(KEYSPACE, "kept too", 4)],
    );
    for key in ["stored", "frozen", "active", "later"] {
        assert_eq!(stored_timestamp(&store, DROPPED, key), None, "{key}");
    }
    assert_eq!(key_count(&store, DROPPED), 0);
    assert!(store.is_keyspace_dropped(DROPPED) && !store.has_keyspace(DROPPED));
    flush_all(&store);
    assert!(
        engine.keyspaces().contains(&DROPPED),
        "the memtable with the drop has not been flushed yet"
    );
    store.freeze_memtable();
    flush_all(&store);
    assert!(!engine.keyspaces().contains(&DROPPED));
    assert_eq!((engine.applied_lsn(), key_count(&store, KEYSPACE)), (Lsn(4), 2));
}

#[test]
fn dropped_keyspace_is_not_recreated() {
    let (engine, store) = store_with_instrumented_engine();
    drop_keyspace_at_lsn(&store, 1, DROPPED, &[]);
    store.create_keyspace(DROPPED).unwrap();
    publish_rows(&store, 2, &[row_in_keyspace(DROPPED, "a", 1)]);
    store.freeze_memtable();
    flush_all(&store);
    assert!(!engine.keyspaces().contains(&DROPPED) && !store.keyspaces().contains(&DROPPED));
}

#[test]
fn keyspace_drop_without_rows_makes_memtable_flushable() {
    let (_, store) = store_with_instrumented_engine();
    drop_keyspace_at_lsn(&store, 9, DROPPED, &[]);
    assert_eq!(store.oldest_write_at(), Some(Moment(9)));
    assert!(store.freeze_memtable());
}

#[test]
fn failed_keyspace_drop_is_retried() {
    let (engine, store) = store_with_instrumented_engine();
    store.create_keyspace(DROPPED).unwrap();
    drop_keyspace_at_lsn(&store, 1, DROPPED, &[]);
    store.freeze_memtable();
    engine.set_writes_failing(true);
    assert!(store.flush_batch(10).is_err());
    assert_eq!(engine.applied_lsn(), Lsn(0), "a crash at this point must replay the drop");
    engine.set_writes_failing(false);
    flush_all(&store);
    assert_eq!(engine.applied_lsn(), Lsn(1));
    assert!(!engine.keyspaces().contains(&DROPPED));
}

#[test]
fn early_drop_reaches_the_engine_without_a_flush() {
    let (engine, store) = store_with_instrumented_engine();
    publish_rows(&store, 1, &[KEYSPACE, DROPPED].map(|id| row_in_keyspace(id, "old", 1)));
    store.flush_and_checkpoint().unwrap();
    store.drop_partition((KEYSPACE, PARTITION), Moment(2));
    assert!(store.has_pending_drops());
    drop_keyspace_at_lsn(&store, 2, DROPPED, &[row_in_keyspace(KEYSPACE, "new", 2)]);
    store.drop_early().unwrap();
    assert!(!store.has_pending_drops() && !engine.keyspaces().contains(&DROPPED));
    assert_eq!(engine.scan((KEYSPACE, PARTITION), None, 1).unwrap().rows, []);
    assert_eq!((engine.applied_lsn(), key_count(&store, KEYSPACE)), (Lsn(1), 1));
}

#[test]
fn purge_of_a_partition_keeps_wanted_and_unflushed_rows() {
    let (_, store) = store_with_instrumented_engine();
    publish_rows(&store, 1, &["a", "b"].map(|key| row_in_keyspace(KEYSPACE, key, 1)));
    store.flush_and_checkpoint().unwrap();
    publish_rows(&store, 2, &[row_in_keyspace(KEYSPACE, "c", 2)]);
    for (is_unwanted, rows_left) in [(false, 3), (true, 1)] {
        store.purge_flushed_partition((KEYSPACE, PARTITION), &|| is_unwanted).unwrap();
        assert_eq!(key_count(&store, KEYSPACE), rows_left);
    }
}

/// An operation in the property test.
#[derive(Clone, Debug)]
enum KeyspaceDropTestOperation {
    Publish(Vec<(u32, u8)>),
    Drop(u32),
    DropPartition(u32),
    DropEarly,
    Freeze,
    Flush(usize),
    Checkpoint,
    Crash,
}

fn any_drop_test_operation() -> impl Strategy<Value = KeyspaceDropTestOperation> {
    prop_oneof![
        8 => proptest::collection::vec((0..4u32, 0..4u8), 1..5).prop_map(KeyspaceDropTestOperation::Publish),
        1 => (0..4u32).prop_map(KeyspaceDropTestOperation::Drop),
        2 => (0..4u32).prop_map(KeyspaceDropTestOperation::DropPartition),
        2 => Just(KeyspaceDropTestOperation::DropEarly),
        2 => Just(KeyspaceDropTestOperation::Freeze),
        4 => (1..4usize).prop_map(KeyspaceDropTestOperation::Flush),
        1 => Just(KeyspaceDropTestOperation::Checkpoint),
        1 => Just(KeyspaceDropTestOperation::Crash),
    ]
}

/// A record in the simulated WAL.
enum WalEntry {
    Rows(Vec<(PartitionId, Row)>),
    Drop(KeyspaceId),
    DropPartition(KeyspaceId),
}

/// The state of the property test: a store with its disk and WAL, and its expected contents. The
/// test never creates a keyspace explicitly; flushing the keyspace's rows creates it.
struct StoreModel {
    disk: Arc<MemoryDisk>,
    engine: Arc<MemoryEngine>,
    store: Store,
    log: Vec<(u64, WalEntry)>,
    model: BTreeMap<(KeyspaceId, String), u64>,
    dropped: BTreeSet<KeyspaceId>,
    lsn: u64,
}

impl StoreModel {
    fn new() -> StoreModel {
        let disk = MemoryDisk::new();
        let engine = Arc::new(MemoryEngine::open(Arc::clone(&disk)));
        let store = Store::new(engine.clone()).unwrap();
        let log = Vec::new();
        let model = BTreeMap::new();
        let dropped = BTreeSet::new();
        StoreModel { disk, engine, store, log, model, dropped, lsn: 0 }
    }

    fn apply(&mut self, step: KeyspaceDropTestOperation) -> TestCaseResult {
        match step {
            KeyspaceDropTestOperation::Publish(row_specs) => self.publish(&row_specs),
            KeyspaceDropTestOperation::Drop(keyspace) => {
                self.dropped.insert(KeyspaceId(keyspace));
                self.model.retain(|(id, _), _| id.0 != keyspace);
                self.append_to_wal_and_apply(WalEntry::Drop(KeyspaceId(keyspace)));
            }
            KeyspaceDropTestOperation::DropPartition(keyspace) => {
                self.model.retain(|(id, _), _| id.0 != keyspace);
                self.append_to_wal_and_apply(WalEntry::DropPartition(KeyspaceId(keyspace)));
            }
            KeyspaceDropTestOperation::DropEarly => self.store.drop_early().unwrap(),
            KeyspaceDropTestOperation::Freeze => drop(self.store.freeze_memtable()),
            KeyspaceDropTestOperation::Flush(max_rows) => {
                self.store.flush_batch(max_rows).unwrap();
            }
            KeyspaceDropTestOperation::Checkpoint => {
                let covered = self.store.checkpoint().unwrap();
                self.log.retain(|(lsn, _)| *lsn > covered.0);
            }
            KeyspaceDropTestOperation::Crash => {
                self.engine = Arc::new(MemoryEngine::open(Arc::clone(&self.disk)));
                self.store = Store::new(self.engine.clone()).unwrap();
                for (lsn, entry) in &self.log {
                    apply_wal_entry(&self.store, *lsn, entry);
                }
            }
        }
        self.check_store_matches_model()
    }

    /// Inserts the given rows, except those in dropped keyspaces. A real replica rejects such rows
    /// before they reach the WAL.
    fn publish(&mut self, row_specs: &[(u32, u8)]) {
        let timestamp = self.lsn + 1;
        let live =
            row_specs.iter().filter(|(keyspace, _)| !self.dropped.contains(&KeyspaceId(*keyspace)));
        let rows: Vec<_> = live
            .map(|(keyspace, key)| {
                row_in_keyspace(KeyspaceId(*keyspace), &key.to_string(), timestamp)
            })
            .collect();
        for (_, row) in &rows {
            self.model.insert((row.keyspace, row.key.to_string()), timestamp);
        }
        self.append_to_wal_and_apply(WalEntry::Rows(rows));
    }

    fn append_to_wal_and_apply(&mut self, entry: WalEntry) {
        self.lsn += 1;
        apply_wal_entry(&self.store, self.lsn, &entry);
        self.log.push((self.lsn, entry));
    }

    fn check_store_matches_model(&self) -> TestCaseResult {
        for keyspace in (0..4).map(KeyspaceId) {
            let keys = (0..4).map(|key| key.to_string());
            for key in keys {
                let expected = self.model.get(&(keyspace, key.clone())).copied();
                prop_assert_eq!(stored_timestamp(&self.store, keyspace, &key), expected);
            }
            let expected_count = self.model.keys().filter(|(id, _)| *id == keyspace).count();
            prop_assert_eq!(key_count(&self.store, keyspace), expected_count);
        }
        Ok(())
    }
}

fn apply_wal_entry(store: &Store, lsn: u64, entry: &WalEntry) {
    match entry {
        WalEntry::Rows(rows) => publish_rows(store, lsn, rows),
        WalEntry::DropPartition(keyspace) => {
            store.drop_partition((*keyspace, PARTITION), Moment(lsn));
            publish_rows(store, lsn, &[]);
        }
        WalEntry::Drop(keyspace) => drop_keyspace_at_lsn(store, lsn, *keyspace, &[]),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn dropped_rows_never_reappear_and_others_survive(
        steps in proptest::collection::vec(any_drop_test_operation(), 1..80),
    ) {
        let mut world = StoreModel::new();
        for step in steps {
            world.apply(step)?;
        }
        // Freeze and flush twice, because unflushed data may be in both the frozen and the active
        // memtable.
        for _ in 0..2 {
            world.apply(KeyspaceDropTestOperation::Freeze)?;
            flush_all(&world.store);
        }
        world.check_store_matches_model()?;
        let in_engine = world.engine.keyspaces();
        prop_assert!(in_engine.is_disjoint(&world.dropped), "engine has {:?}, dropped {:?}", in_engine, world.dropped);
    }
}
