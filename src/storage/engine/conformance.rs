//! The conformance suite that every engine must pass. See [`conformance_tests`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coterie_core::listing::{Direction, KeyRange, Page};
use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use coterie_test_support::rng::SimRng;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Engine, EngineError, RowChange, for_each_row};

/// An engine under test that can be crashed and reopened.
pub(crate) trait Harness {
    /// Starts an empty engine.
    fn start() -> Self;

    /// Returns the engine under test.
    fn engine(&self) -> &dyn Engine;

    /// Stops the engine abruptly and reopens it. A suffix of the changes since the last checkpoint
    /// may be lost.
    fn crash_and_reopen(&mut self);
}

/// Generates the conformance tests for a [`Harness`].
macro_rules! conformance_tests {
    ($harness:ty: $($test:ident)*) => {
        mod conformance {
            use super::*;
            $(
                #[test]
                fn $test() {
                    $crate::engine::conformance::$test::<$harness>();
                }
            )*
        }
    };
    ($harness:ty) => {
        $crate::engine::conformance::conformance_tests!($harness:
            last_change_in_batch_wins
            apply_is_idempotent
            unknown_keyspace_is_empty_and_rejects_writes
            scans_stay_within_their_partition_and_keyspace
            pages_have_no_gaps_or_overlaps
            page_has_at_least_one_row
            random_ranges_match_model
            dropped_partition_is_empty_and_others_are_unchanged
            only_the_last_refill_is_visible
            recreated_keyspace_is_empty
            repeated_read_sees_every_kind_of_change
            read_sees_completed_write_despite_concurrent_readers
            checkpoint_survives_crash
            engine_is_dirty_until_checkpoint
            applied_lsn_never_decreases
            values_of_all_sizes_round_trip
            large_value_is_replaced_and_removed
            random_operations_match_model
        );
    };
}
pub(crate) use conformance_tests;

/// Returns the seed for a randomized test, which `COTERIE_SEED` overrides, and prints the command
/// that replays it.
pub(crate) fn test_seed() -> u64 {
    let given = std::env::var("COTERIE_SEED").or_else(|_| std::env::var("COTERIE_SIM_BASE"));
    let seed = given.ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    println!("seed {seed}; replay: COTERIE_SEED={seed} cargo test --lib {name}");
    seed
}

/// Returns `len` pseudorandom bytes derived from `seed`.
pub(crate) fn random_value(seed: u64, len: usize) -> Bytes {
    SimRng::new(seed).random_bytes(len).into()
}

/// Copies a directory recursively.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

const A: KeyspaceId = KeyspaceId(1);
const B: KeyspaceId = KeyspaceId(2);
const FIRST: PartitionId = PartitionId(0);
const LAST: PartitionId = PartitionId(u16::MAX);

fn put_change(keyspace: KeyspaceId, partition: PartitionId, key: &str, value: &[u8]) -> RowChange {
    let value = Some(Bytes::copy_from_slice(value));
    RowChange { keyspace, partition, key: Key::from(key), value }
}

fn delete_change(keyspace: KeyspaceId, partition: PartitionId, key: &str) -> RowChange {
    RowChange { value: None, ..put_change(keyspace, partition, key, b"") }
}

fn start_with_keyspaces<H: Harness>(keyspaces: &[KeyspaceId]) -> H {
    let harness = H::start();
    for keyspace in keyspaces {
        harness.engine().create_keyspace(*keyspace).unwrap();
    }
    harness
}

fn get(
    engine: &dyn Engine,
    keyspace: KeyspaceId,
    partition: PartitionId,
    key: &str,
) -> Option<Bytes> {
    engine.get((keyspace, partition), &Key::from(key)).unwrap()
}

/// Returns all rows of a partition, using the largest pages that the engine allows.
pub(crate) fn try_scan_all(
    engine: &dyn Engine,
    location: KeyspacePartition,
) -> Result<Vec<(Key, Bytes)>, EngineError> {
    let mut page = engine.scan(location, None, usize::MAX)?;
    let mut rows = page.rows;
    while let Some(after) = page.reached {
        page = engine.scan(location, Some(&after), usize::MAX)?;
        rows.extend(page.rows);
    }
    Ok(rows)
}

/// Returns all rows of a partition, read in pages of `max_rows`.
fn scan_all(
    engine: &dyn Engine,
    keyspace: KeyspaceId,
    partition: PartitionId,
    max_rows: usize,
) -> Vec<(Key, Bytes)> {
    let mut rows: Vec<(Key, Bytes)> = Vec::new();
    loop {
        let after = rows.last().map(|(key, _)| key.clone());
        let page = engine.scan((keyspace, partition), after.as_ref(), max_rows).unwrap();
        assert!(page.rows.len() <= max_rows.max(1));
        rows.extend(page.rows);
        if page.reached.is_none() {
            return rows;
        }
    }
}

pub(crate) fn all_rows(engine: &dyn Engine) -> Vec<RowChange> {
    let mut rows = Vec::new();
    let mut collect = |row| {
        rows.push(row);
        Ok(())
    };
    for_each_row(engine, &mut collect).unwrap();
    rows
}

pub(crate) fn reclaim_all(engine: &dyn Engine) {
    while engine.needs_reclaim() {
        engine.reclaim(256).unwrap();
    }
}

fn key_strings(rows: &[(Key, Bytes)]) -> Vec<String> {
    rows.iter().map(|(key, _)| key.to_string()).collect()
}

pub(crate) fn last_change_in_batch_wins<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let batch = [
        put_change(A, FIRST, "k", b"1"),
        put_change(A, FIRST, "gone", b"1"),
        put_change(A, FIRST, "back", b"1"),
        delete_change(A, FIRST, "gone"),
        delete_change(A, FIRST, "back"),
        put_change(A, FIRST, "a", b"0"),
        put_change(A, FIRST, "back", b"2"),
        put_change(A, FIRST, "k", b"2"),
    ];
    harness.engine().apply(&batch, Lsn(1)).unwrap();
    let stored = ["k", "gone", "back", "a"].map(|key| get(harness.engine(), A, FIRST, key));
    let two = Some(Bytes::from_static(b"2"));
    assert_eq!(stored, [two.clone(), None, two, Some(Bytes::from_static(b"0"))]);
}

pub(crate) fn apply_is_idempotent<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let large = random_value(1, 300_000);
    let batch = [
        put_change(A, FIRST, "a", b"1"),
        delete_change(A, FIRST, "b"),
        put_change(A, FIRST, "c", &large),
    ];
    for _ in 0..3 {
        harness.engine().apply(&batch, Lsn(5)).unwrap();
        let rows = scan_all(harness.engine(), A, FIRST, 10);
        let expected = [("a", Bytes::from_static(b"1")), ("c", large.clone())];
        assert_eq!(rows, expected.map(|(key, value)| (Key::from(key), value)));
        assert_eq!(harness.engine().applied_lsn(), Lsn(5));
    }
}

pub(crate) fn unknown_keyspace_is_empty_and_rejects_writes<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let engine = harness.engine();
    let error = engine.apply(&[put_change(B, FIRST, "k", b"")], Lsn(1)).unwrap_err();
    assert!(matches!(error, EngineError::UnknownKeyspace { keyspace: B }), "{error}");
    assert_eq!(get(engine, B, FIRST, "k"), None);
    assert_eq!(engine.scan((B, FIRST), None, 1).unwrap(), Page::default());
    engine.drop_partition((B, FIRST)).unwrap();
    assert!(!engine.keyspaces().contains(&B));
    engine
        .apply(&[put_change(A, FIRST, "k", b"")], Lsn(2))
        .expect("an unknown keyspace must not poison the engine");
}

pub(crate) fn scans_stay_within_their_partition_and_keyspace<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A, B]);
    let engine = harness.engine();
    let partitions = [FIRST, PartitionId(1), PartitionId(0xff), PartitionId(0x100), LAST];
    for (lsn, partition) in (1..).zip(partitions) {
        let batch = ["", "\0", "a", "\u{10ffff}"].map(|key| put_change(A, partition, key, b"v"));
        engine.apply(&batch, Lsn(lsn)).unwrap();
    }
    engine.apply(&[put_change(B, PartitionId(1), "b", b"v")], Lsn(9)).unwrap();
    for partition in partitions {
        assert_eq!(key_strings(&scan_all(engine, A, partition, 3)), ["", "\0", "a", "\u{10ffff}"]);
    }
    assert_eq!(key_strings(&scan_all(engine, B, PartitionId(1), 3)), ["b"]);
    let empty = engine.scan((B, PartitionId(2)), None, 3).unwrap();
    assert_eq!(empty, Page { rows: Vec::new(), reached: None });
}

pub(crate) fn pages_have_no_gaps_or_overlaps<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let names: Vec<String> = (0..100).map(|n| format!("key-{n:03}")).collect();
    let batch: Vec<RowChange> = names.iter().map(|key| put_change(A, FIRST, key, b"v")).collect();
    harness.engine().apply(&batch, Lsn(1)).unwrap();
    for max_rows in [1, 7, 50, 99, 100, 101, 1000] {
        assert_eq!(key_strings(&scan_all(harness.engine(), A, FIRST, max_rows)), names);
    }
    let absent = Key::from("key-0495");
    let page = harness.engine().scan((A, FIRST), Some(&absent), 2).unwrap();
    assert_eq!(key_strings(&page.rows), ["key-050", "key-051"]);
    let page = harness.engine().scan((A, FIRST), Some(&Key::from("key-099")), 2).unwrap();
    assert_eq!((page.rows.len(), page.reached), (0, None));
}

pub(crate) fn random_ranges_match_model<H: Harness>() {
    let seed = test_seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let random_key = |rng: &mut StdRng| {
        let length = rng.random_range(0..8);
        let byte = |_| [0, 1, 0xff, 0xff][rng.random_range(0..4_usize)];
        Key::new(&(0..length).map(byte).collect::<Vec<u8>>())
    };
    let harness = start_with_keyspaces::<H>(&[A]);
    let engine = harness.engine();
    let partitions = [FIRST, PartitionId(1), LAST];
    let mut model = BTreeMap::new();
    // A checkpoint follows only the first batch, so that scans merge older and newer changes.
    for lsn in 1..=2 {
        let mut batch = Vec::new();
        for number in 0..900_usize {
            let partition = partitions[number % 3];
            let key = random_key(&mut rng);
            let value = rng.random_bool(0.7).then(|| Bytes::from(format!("{lsn}:{number}")));
            model.insert((partition, key.clone()), value.clone());
            batch.push(RowChange { keyspace: A, partition, key, value });
        }
        engine.apply(&batch, Lsn(lsn)).unwrap();
        if lsn == 1 {
            engine.checkpoint().unwrap();
        }
    }
    for number in 0..120_usize {
        let partition = partitions[number % 3];
        let direction = [Direction::Forward, Direction::Reverse][number % 2];
        let start = random_key(&mut rng);
        let range = KeyRange { start, end: rng.random_bool(0.7).then(|| random_key(&mut rng)) };
        let in_range =
            model.iter().filter(|((at, key), _)| *at == partition && range.contains(key));
        let live = in_range.filter_map(|((_, key), value)| Some((key.clone(), value.clone()?)));
        let expected: Vec<_> = direction.iterate(live).collect();
        let mut scanned = Vec::new();
        let mut unread = Some(range.clone());
        while let Some(keys) = unread {
            let max_rows = rng.random_range(1..40);
            let page = engine.scan_range((A, partition), &keys, direction, max_rows).unwrap();
            scanned.extend(page.rows);
            unread = page.reached.map(|reached| keys.after(&reached, direction));
        }
        assert_eq!(scanned, expected, "seed {seed}: {direction:?} {range:?} in {partition:?}");
    }
}

pub(crate) fn page_has_at_least_one_row<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let batch = [put_change(A, FIRST, "a", b"1"), put_change(A, FIRST, "b", b"2")];
    harness.engine().apply(&batch, Lsn(1)).unwrap();
    let page = harness.engine().scan((A, FIRST), None, 0).unwrap();
    assert_eq!(
        (key_strings(&page.rows), page.reached),
        (vec!["a".to_owned()], Some(Key::from("a")))
    );
}

pub(crate) fn dropped_partition_is_empty_and_others_are_unchanged<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A, B]);
    let engine = harness.engine();
    let large = random_value(2, 200_000);
    for (lsn, partition) in [(1, 3), (2, 4), (3, 5)] {
        let mut batch: Vec<_> =
            (0..10).map(|n| put_change(A, PartitionId(partition), &n.to_string(), b"v")).collect();
        batch.push(put_change(A, PartitionId(partition), "large", &large));
        batch.push(put_change(B, PartitionId(partition), "b", b"v"));
        engine.apply(&batch, Lsn(lsn)).unwrap();
    }
    engine.drop_partition((A, PartitionId(4))).unwrap();
    engine.drop_partition((A, PartitionId(99))).unwrap();
    reclaim_all(engine);
    let remaining = |partition| scan_all(engine, A, PartitionId(partition), 100).len();
    assert_eq!([remaining(3), remaining(4), remaining(5)], [11, 0, 11]);
    assert_eq!(scan_all(engine, B, PartitionId(4), 100).len(), 1);
    assert_eq!(get(engine, A, PartitionId(5), "large"), Some(large));
}

/// Reads the rows in the way that a copy of the engine does.
pub(crate) fn only_the_last_refill_is_visible<H: Harness>() {
    let mut harness = start_with_keyspaces::<H>(&[A]);
    let kept = put_change(A, LAST, "kept", b"v");
    harness.engine().apply(std::slice::from_ref(&kept), Lsn(1)).unwrap();
    for round in 0..4 {
        let refill = put_change(A, FIRST, &round.to_string(), b"v");
        harness.engine().drop_partition((A, FIRST)).unwrap();
        harness.engine().apply(std::slice::from_ref(&refill), Lsn(1)).unwrap();
        if round >= 2 {
            harness.engine().checkpoint().unwrap();
            harness.crash_and_reopen();
            reclaim_all(harness.engine());
        }
        assert_eq!(all_rows(harness.engine()), [refill, kept.clone()]);
    }
}

pub(crate) fn recreated_keyspace_is_empty<H: Harness>() {
    let mut harness = start_with_keyspaces::<H>(&[A, B]);
    let large = random_value(3, 200_000);
    let batch = [put_change(A, FIRST, "a", &large), put_change(B, FIRST, "b", b"v")];
    harness.engine().apply(&batch, Lsn(1)).unwrap();
    assert!(harness.engine().keyspaces().is_superset(&BTreeSet::from([A, B])));
    harness.engine().drop_keyspace(A).unwrap();
    assert!(!harness.engine().keyspaces().contains(&A));
    harness.engine().drop_keyspace(A).expect("dropping a keyspace must be idempotent");
    assert_eq!(get(harness.engine(), A, FIRST, "a"), None);
    // The drop must survive a crash, and a recreated keyspace must not see the old rows.
    harness.engine().checkpoint().unwrap();
    harness.crash_and_reopen();
    assert!(!harness.engine().keyspaces().contains(&A));
    assert_eq!(get(harness.engine(), A, FIRST, "a"), None);
    harness.engine().create_keyspace(A).unwrap();
    harness.engine().create_keyspace(B).expect("creating a keyspace must be idempotent");
    assert_eq!(get(harness.engine(), A, FIRST, "a"), None);
    assert_eq!(get(harness.engine(), B, FIRST, "b"), Some(Bytes::from_static(b"v")));
}

/// Each read may fill a cache, which the next change must invalidate.
pub(crate) fn repeated_read_sees_every_kind_of_change<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A, B]);
    let engine = harness.engine();
    let write_and_read = |value: Option<Bytes>| {
        let change = RowChange { value: value.clone(), ..delete_change(A, FIRST, "k") };
        engine.apply(&[change], Lsn(1)).unwrap();
        assert!(get(engine, A, FIRST, "k") == value);
        assert_eq!(get(engine, B, FIRST, "k"), None);
        assert_eq!(get(engine, A, LAST, "k"), None);
    };
    assert_eq!(get(engine, A, FIRST, "k"), None);
    for len in [Some(10), Some(20), Some(40_000), Some(50_000), None, Some(0)] {
        write_and_read(len.map(|len| random_value(1, len)));
    }
    engine.drop_partition((A, FIRST)).unwrap();
    assert_eq!(get(engine, A, FIRST, "k"), None);
    write_and_read(Some(random_value(2, 10)));
    engine.drop_keyspace(A).unwrap();
    engine.create_keyspace(A).unwrap();
    assert_eq!(get(engine, A, FIRST, "k"), None);
}

/// A reader that races with a write must not leave the replaced value in a cache.
pub(crate) fn read_sees_completed_write_despite_concurrent_readers<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let engine = harness.engine();
    let is_done = AtomicBool::new(false);
    let is_stale = |lsn: &u64| {
        let value = (!lsn.is_multiple_of(3)).then(|| Bytes::from(lsn.to_string()));
        let change = RowChange { value: value.clone(), ..delete_change(A, FIRST, "k") };
        // Do not panic on an error, because the reader would then never stop.
        engine.apply(&[change], Lsn(*lsn)).is_err()
            || engine.get((A, FIRST), &Key::from("k")).ok() != Some(value)
    };
    let first_stale = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                get(engine, A, FIRST, "k");
            }
        });
        let first_stale = (1..=2000).find(is_stale);
        is_done.store(true, Ordering::Release);
        first_stale
    });
    assert_eq!(first_stale, None);
}

pub(crate) fn engine_is_dirty_until_checkpoint<H: Harness>() {
    let harness = start_with_keyspaces::<H>(&[A]);
    let engine = harness.engine();
    engine.checkpoint().unwrap();
    assert!(!engine.is_dirty());
    engine.apply(&[put_change(A, FIRST, "a", b"1")], Lsn(1)).unwrap();
    assert!(engine.is_dirty());
    engine.checkpoint().unwrap();
    assert!(!engine.is_dirty());
    engine.drop_partition((A, FIRST)).unwrap();
    assert!(engine.is_dirty());
}

pub(crate) fn checkpoint_survives_crash<H: Harness>() {
    let mut harness = start_with_keyspaces::<H>(&[A, B]);
    let large = random_value(4, 400_000);
    let batch = [put_change(A, FIRST, "a", b"1"), put_change(B, LAST, "b", &large)];
    harness.engine().apply(&batch, Lsn(10)).unwrap();
    harness.engine().checkpoint().unwrap();
    assert_eq!(harness.engine().stats().checkpoints, 1);
    harness.engine().apply(&[put_change(A, FIRST, "later", b"2")], Lsn(11)).unwrap();
    harness.crash_and_reopen();
    let engine = harness.engine();
    assert_eq!(get(engine, A, FIRST, "a"), Some(Bytes::from_static(b"1")));
    assert_eq!(get(engine, B, LAST, "b"), Some(large));
    // The row that was applied after the checkpoint may be lost in the crash. The applied LSN must
    // then be rolled back too, so that WAL replay restores the row.
    let later = get(engine, A, FIRST, "later");
    assert!(engine.applied_lsn() >= Lsn(10));
    assert_eq!(
        engine.applied_lsn() >= Lsn(11),
        later.is_some(),
        "the applied LSN must match the contents"
    );
}

pub(crate) fn applied_lsn_never_decreases<H: Harness>() {
    let mut harness = start_with_keyspaces::<H>(&[A]);
    assert_eq!(harness.engine().applied_lsn(), Lsn(0));
    for (given, expected) in [(3, 3), (3, 3), (2, 3), (0, 3), (9, 9)] {
        harness.engine().apply(&[], Lsn(given)).unwrap();
        assert_eq!(harness.engine().applied_lsn(), Lsn(expected));
    }
    harness.engine().checkpoint().unwrap();
    harness.crash_and_reopen();
    assert_eq!(harness.engine().applied_lsn(), Lsn(9));
}

pub(crate) fn values_of_all_sizes_round_trip<H: Harness>() {
    const CHUNK: usize = 17 * 1024;
    let mut harness = start_with_keyspaces::<H>(&[A]);
    let sizes =
        [0, 1, 21, 22, 23, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK, 2 * CHUNK + 1, 1024 * 1024];
    let row =
        |size: usize| put_change(A, FIRST, &format!("{size:08}"), &random_value(size as u64, size));
    let batch: Vec<RowChange> = sizes.into_iter().map(row).collect();
    harness.engine().apply(&batch, Lsn(1)).unwrap();
    harness.engine().checkpoint().unwrap();
    for _ in 0..2 {
        let expected: Vec<(Key, Bytes)> =
            batch.iter().map(|row| (row.key.clone(), row.value.clone().unwrap())).collect();
        assert!(scan_all(harness.engine(), A, FIRST, 4) == expected);
        for (key, value) in expected {
            assert!(harness.engine().get((A, FIRST), &key).unwrap() == Some(value), "{key}");
        }
        harness.crash_and_reopen();
    }
}

pub(crate) fn large_value_is_replaced_and_removed<H: Harness>() {
    let mut harness = start_with_keyspaces::<H>(&[A]);
    let sizes = [500_000, 300_000, 10, 1_000_000, 0, 200_000];
    for (lsn, size) in (1..).zip(sizes) {
        let value = random_value(lsn, size);
        // The first key is a prefix of the second. An engine that splits large values into chunks
        // must not mix up the chunks of the two keys.
        let batch = [
            put_change(A, FIRST, "k", &value),
            put_change(A, FIRST, "k\0\0\0", &random_value(99, 150_000)),
        ];
        harness.engine().apply(&batch, Lsn(lsn)).unwrap();
        assert!(get(harness.engine(), A, FIRST, "k") == Some(value));
    }
    harness.engine().apply(&[delete_change(A, FIRST, "k")], Lsn(9)).unwrap();
    harness.engine().checkpoint().unwrap();
    harness.crash_and_reopen();
    assert_eq!(get(harness.engine(), A, FIRST, "k"), None);
    assert!(get(harness.engine(), A, FIRST, "k\0\0\0") == Some(random_value(99, 150_000)));
}

pub(crate) fn random_operations_match_model<H: Harness>() {
    let mut test = ModelTest::<H>::start(test_seed());
    for _ in 0..400 {
        test.run_random_step();
    }
    test.assert_engine_matches_model();
}

/// A randomized test that compares an engine with an in-memory map. It keeps a log of the applied
/// batches and replays that log after each crash, as a node replays its WAL.
struct ModelTest<H> {
    harness: H,
    model: BTreeMap<(KeyspaceId, PartitionId, Key), Bytes>,
    log: Vec<(Lsn, Vec<RowChange>)>,
    rng: StdRng,
}

impl<H: Harness> ModelTest<H> {
    fn start(seed: u64) -> Self {
        let harness = start_with_keyspaces::<H>(&[A, B]);
        harness.engine().checkpoint().unwrap();
        let rng = StdRng::seed_from_u64(seed);
        ModelTest { harness, model: BTreeMap::new(), log: Vec::new(), rng }
    }

    fn run_random_step(&mut self) {
        match self.rng.random_range(0..100) {
            0..65 => self.apply_random_batch(),
            65..73 => self.harness.engine().reclaim(50).unwrap(),
            73..85 => self.check_random_read(),
            85..88 => self.harness.engine().checkpoint().unwrap(),
            88..92 => self.drop_random_partition(),
            92..95 => self.crash_and_recover(),
            _ => self.assert_engine_matches_model(),
        }
    }

    fn random_location(&mut self) -> (KeyspaceId, PartitionId) {
        let keyspace = [A, B][self.rng.random_range(0..2)];
        (keyspace, [FIRST, PartitionId(1), LAST][self.rng.random_range(0..3)])
    }

    fn random_key(&mut self) -> Key {
        Key::from(format!("{:x}", self.rng.random_range(0..200)))
    }

    fn random_change(&mut self) -> RowChange {
        let (keyspace, partition) = self.random_location();
        let len = match self.rng.random_range(0..100) {
            0..98 => self.rng.random_range(0..120),
            _ => self.rng.random_range(100_000..400_000),
        };
        let value = random_value(self.rng.random(), len);
        let value = self.rng.random_bool(0.75).then_some(value);
        RowChange { keyspace, partition, key: self.random_key(), value }
    }

    fn apply_random_batch(&mut self) {
        let batch: Vec<RowChange> =
            (0..self.rng.random_range(0..30)).map(|_| self.random_change()).collect();
        let lsn = Lsn(self.log.last().map_or(0, |(lsn, _)| lsn.0) + 3);
        self.harness.engine().apply(&batch, lsn).unwrap();
        for change in &batch {
            let row_id = (change.keyspace, change.partition, change.key.clone());
            match change.value.clone() {
                Some(value) => self.model.insert(row_id, value),
                None => self.model.remove(&row_id),
            };
        }
        self.log.push((lsn, batch));
    }

    fn check_random_read(&mut self) {
        let (keyspace, partition) = self.random_location();
        let key = self.random_key();
        let stored = self.harness.engine().get((keyspace, partition), &key).unwrap();
        assert!(stored.as_ref() == self.model.get(&(keyspace, partition, key.clone())), "{key}");
    }

    /// Drops a random partition. It then checkpoints, because the test's log does not record drops.
    fn drop_random_partition(&mut self) {
        let (keyspace, partition) = self.random_location();
        self.harness.engine().drop_partition((keyspace, partition)).unwrap();
        self.model.retain(|row_id, _| (row_id.0, row_id.1) != (keyspace, partition));
        self.harness.engine().checkpoint().unwrap();
    }

    fn crash_and_recover(&mut self) {
        self.harness.crash_and_reopen();
        let applied = self.harness.engine().applied_lsn();
        for (lsn, batch) in self.log.iter().filter(|(lsn, _)| *lsn > applied) {
            self.harness.engine().apply(batch, *lsn).unwrap();
        }
        self.assert_engine_matches_model();
    }

    fn assert_engine_matches_model(&mut self) {
        for keyspace in [A, B] {
            for partition in [FIRST, PartitionId(1), LAST] {
                let max_rows = self.rng.random_range(1..60);
                let rows = scan_all(self.harness.engine(), keyspace, partition, max_rows);
                let expected: Vec<(Key, Bytes)> = self
                    .model
                    .iter()
                    .filter(|(row_id, _)| (row_id.0, row_id.1) == (keyspace, partition))
                    .map(|(row_id, value)| (row_id.2.clone(), value.clone()))
                    .collect();
                assert!(rows == expected, "{keyspace:?} {partition:?} differ");
            }
        }
    }
}
