//! Tests that incrementally maintained Merkle trees match trees built from a full scan.

use coterie_core::quorum::merkle::{BRANCHES, BucketSet, MerkleTree};

use super::*;
use crate::store::RefreshMode;

const PARTITIONS: u16 = 3;

/// Builds the expected tree from a full scan of the partition.
fn tree_from_scan(store: &Store, partition: PartitionId) -> MerkleTree {
    let mut tree = MerkleTree::default();
    let mut refresh = tree.start_refresh_of_stale_buckets();
    let page = store.scan((KEYSPACE, partition), None, usize::MAX).unwrap();
    page.rows.iter().for_each(|(key, record)| refresh.add_row(key, record.row_version()));
    assert_eq!((page.done, tree.finish_refresh(refresh)), (true, Some(0)));
    tree
}

fn all_bucket_hashes(tree: &MerkleTree) -> Vec<u64> {
    (0..BRANCHES as u8).flat_map(|branch| tree.bucket_hashes(branch)).collect()
}

fn assert_merkle_trees_match_full_scan(store: &Store, mode: RefreshMode) {
    for partition in (0..PARTITIONS).map(PartitionId) {
        let refreshed = store.merkle_tree((KEYSPACE, partition), mode).unwrap();
        assert_eq!(refreshed.mismatched_buckets, 0);
        assert_eq!(
            all_bucket_hashes(&refreshed.tree),
            all_bucket_hashes(&tree_from_scan(store, partition))
        );
    }
}

#[test]
fn merkle_tree_of_unchanged_partition_needs_only_one_scan() {
    let (_, store) = store_with_instrumented_engine();
    publish_rows(
        &store,
        1,
        &[row("a", record(1, 1, Some("v"))), row("d", record(2, 1, Some("v")))],
    );
    let partition = partition_of("a");
    assert_eq!(partition_of("d"), partition);
    assert_eq!(store.merkle_tree((KEYSPACE, partition), RefreshMode::Stale).unwrap().rows, 2);
    store.freeze_memtable();
    flush_all(&store);
    publish_rows(&store, 2, &[row("b", record(3, 1, Some("v")))]);
    assert_eq!(store.merkle_tree((KEYSPACE, partition), RefreshMode::Stale).unwrap().rows, 0);
    publish_rows(&store, 3, &[row("a", record(4, 1, None))]);
    assert_eq!(store.merkle_tree((KEYSPACE, partition), RefreshMode::Stale).unwrap().rows, 2);
    assert_merkle_trees_match_full_scan(&store, RefreshMode::Stale);
}

#[test]
fn bucket_versions_are_ordered_and_paginated() {
    let (_, store) = store_with_instrumented_engine();
    let partition = PartitionId(0);
    let rows: Vec<_> = (0..3000_u32)
        .map(|number| {
            let (_, row) = row(&format!("k{number:04}"), record(u64::from(number) + 1, 1, None));
            (partition, row)
        })
        .collect();
    publish_rows(&store, 1, &rows);
    let subset: BucketSet = (0..700).collect();
    for buckets in [BucketSet::ALL, subset, BucketSet::NONE] {
        let is_in_buckets =
            |key: &&Key| buckets.contains(coterie_core::quorum::merkle::bucket_for_key(key));
        let expected: Vec<&Key> =
            rows.iter().map(|(_, row)| &row.key).filter(is_in_buckets).collect();
        let mut listed = Vec::new();
        let mut after = None;
        loop {
            let list = store.bucket_versions((KEYSPACE, partition), &buckets, after).unwrap();
            assert!(list.rows.len() <= 1024);
            listed.extend(list.rows.into_iter().map(|(key, _)| key));
            after = list.reached;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(listed.iter().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn full_refresh_detects_corrupt_rows() {
    let (engine, store) = store_with_instrumented_engine();
    publish_rows(
        &store,
        1,
        &[row("a", record(1, 1, Some("v"))), row("d", record(2, 1, Some("v")))],
    );
    store.freeze_memtable();
    flush_all(&store);
    let partition = partition_of("a");
    assert_eq!(
        store.merkle_tree((KEYSPACE, partition), RefreshMode::All).unwrap().mismatched_buckets,
        0
    );
    engine.corrupt_row(KEYSPACE, partition, &Key::from("a"));
    assert_eq!(
        store.merkle_tree((KEYSPACE, partition), RefreshMode::Stale).unwrap().mismatched_buckets,
        0
    );
    assert_eq!(
        store.merkle_tree((KEYSPACE, partition), RefreshMode::All).unwrap().mismatched_buckets,
        1
    );
    assert_merkle_trees_match_full_scan(&store, RefreshMode::Stale);
}

/// An operation on the store in the Merkle tree property test.
#[derive(Clone, Debug)]
enum MerkleTestOperation {
    Publish(Vec<(u8, u64, bool)>),
    Freeze,
    Flush(usize),
    Clear(u16),
    /// Requests each partition's Merkle tree and checks it against a tree built from a full scan.
    Compare,
    Checkpoint,
    /// Reopens the store and replays the WAL from the last checkpoint, as after a crash.
    Restart,
}

fn any_merkle_test_operation() -> impl Strategy<Value = MerkleTestOperation> {
    prop_oneof![
        6 => proptest::collection::vec((0..12_u8, 1..9_u64, any::<bool>()), 1..5)
            .prop_map(MerkleTestOperation::Publish),
        2 => Just(MerkleTestOperation::Freeze),
        2 => (1..5_usize).prop_map(MerkleTestOperation::Flush),
        1 => (0..PARTITIONS).prop_map(MerkleTestOperation::Clear),
        3 => Just(MerkleTestOperation::Compare),
        1 => Just(MerkleTestOperation::Checkpoint),
        1 => Just(MerkleTestOperation::Restart),
    ]
}

/// A record in the simulated WAL.
enum WalEntry {
    Rows(Vec<(PartitionId, Row)>),
    Clear(u16),
}

fn apply_wal_entry(store: &Store, lsn: u64, entry: &WalEntry) {
    match entry {
        WalEntry::Rows(rows) => publish_rows(store, lsn, rows),
        WalEntry::Clear(partition) => {
            store.drop_partition((KEYSPACE, PartitionId(*partition)), Moment(lsn));
            publish_rows(store, lsn, &[]);
        }
    }
}

fn reopen_and_replay_wal(disk: &Arc<MemoryDisk>, log: &[WalEntry]) -> Store {
    let store = Store::new(Arc::new(MemoryEngine::open(Arc::clone(disk)))).unwrap();
    store.create_keyspace(KEYSPACE).unwrap();
    let applied = store.applied_lsn();
    for (lsn, entry) in (1..).zip(log).filter(|(lsn, _)| Lsn(*lsn) > applied) {
        apply_wal_entry(&store, lsn, entry);
    }
    store
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// Incrementally maintained Merkle trees must match trees built from a full scan. Row
    /// timestamps are not monotonic, so the test covers two kinds of rows: some are newer than
    /// everything in the engine, and others arrive late.
    #[test]
    fn incremental_merkle_trees_match_full_scan(steps in proptest::collection::vec(any_merkle_test_operation(), 1..60)) {
        let disk = MemoryDisk::new();
        let mut log: Vec<WalEntry> = Vec::new();
        let mut store = reopen_and_replay_wal(&disk, &log);
        for step in steps {
            let lsn = log.len() as u64 + 1;
            match step {
                MerkleTestOperation::Publish(row_specs) => {
                    let make_row = |(key, timestamp, has_value): (u8, u64, bool)| {
                        let timestamp = timestamp * 4 + lsn;
                        row(&key.to_string(), record(timestamp, 1, has_value.then_some("v")))
                    };
                    log.push(WalEntry::Rows(row_specs.into_iter().map(make_row).collect()));
                    apply_wal_entry(&store, lsn, &log[log.len() - 1]);
                }
                MerkleTestOperation::Clear(partition) => {
                    log.push(WalEntry::Clear(partition));
                    apply_wal_entry(&store, lsn, &log[log.len() - 1]);
                }
                MerkleTestOperation::Freeze => {
                    store.freeze_memtable();
                }
                MerkleTestOperation::Flush(rows) => {
                    store.flush_batch(rows).unwrap();
                }
                MerkleTestOperation::Compare => assert_merkle_trees_match_full_scan(&store, RefreshMode::Stale),
                MerkleTestOperation::Checkpoint => {
                    store.checkpoint().unwrap();
                }
                MerkleTestOperation::Restart => store = reopen_and_replay_wal(&disk, &log),
            }
        }
        assert_merkle_trees_match_full_scan(&store, RefreshMode::Stale);
        assert_merkle_trees_match_full_scan(&store, RefreshMode::All);
    }
}
