//! Tests of the salvage of single LSM trees.

use coterie_core::types::{Key, KeyspaceId, KeyspacePartition, Lsn, PartitionId};
use tempfile::TempDir;

use super::*;
use crate::engine::LEADING_PARTITION;
use crate::engine::conformance::{copy_dir, random_value};
use crate::lsm::TREE_COUNT;

/// Partition N of this keyspace is in tree N.
const KEYSPACE: KeyspaceId = KeyspaceId(16);

const ROWS: usize = 20;

/// Each row fills a block.
const VALUE_BYTES: usize = 5000;

fn location(tree: usize) -> KeyspacePartition {
    (KEYSPACE, PartitionId(tree as u16))
}

fn rows_of(tree: usize, count: usize, value_bytes: usize) -> Vec<RowChange> {
    let (keyspace, partition) = location(tree);
    let value = Some(random_value(tree as u64, value_bytes));
    let key = |n| Key::from(format!("{n:04}"));
    (0..count)
        .map(|n| RowChange { keyspace, partition, key: key(n), value: value.clone() })
        .collect()
}

/// A data directory whose engine is closed between the calls.
struct Fixture(TempDir);

impl Fixture {
    fn new(rows_per_tree: usize) -> Fixture {
        let fixture = Fixture(tempfile::tempdir().unwrap());
        fixture.fill(rows_per_tree);
        fixture
    }

    fn fill(&self, rows_per_tree: usize) {
        let watermark = RowChange { value: Some("known".into()), ..unknown_watermark_row() };
        let rows = (0..TREE_COUNT).flat_map(|tree| rows_of(tree, rows_per_tree, VALUE_BYTES));
        self.write(&Vec::from_iter([watermark].into_iter().chain(rows)));
    }

    fn dir(&self) -> EngineDir {
        let options = StorageOptions { engine: Some(EngineKind::Lsm), ..Default::default() };
        EngineDir::new(self.0.path(), options).unwrap()
    }

    fn open(&self) -> Result<LsmEngine, EngineError> {
        LsmEngine::open_without_compaction(&self.dir().path, &StorageOptions::default())
    }

    fn write(&self, rows: &[RowChange]) {
        let engine = self.open().unwrap();
        rows.iter().for_each(|row| engine.create_keyspace(row.keyspace).unwrap());
        engine.apply_as_table(rows, Lsn(engine.applied_lsn().0 + 1)).unwrap();
        engine.checkpoint().unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(DIR_NAME).join(name)
    }

    fn quarantine(&self) -> PathBuf {
        self.0.path().join("engine.quarantined-1")
    }

    fn flip_bit(&self, name: &str, offset: usize) {
        let mut bytes = fs::read(self.path(name)).unwrap();
        bytes[offset] ^= 1;
        fs::write(self.path(name), bytes).unwrap();
    }

    fn scrub(&self) -> Result<(), EngineError> {
        let engine = self.open()?;
        let mut below = u64::MAX;
        while let Some(file) = engine.verify_file(below)? {
            below = file.number;
        }
        Ok(())
    }

    /// Returns the trees whose partitions are reported as lost.
    fn salvage(&self) -> Vec<usize> {
        assert!(matches!(self.open(), Err(EngineError::Corrupt { .. })), "nothing was detected");
        let dir = self.dir();
        let mut lost = PartitionSet::default();
        for part in dir.find_corrupt_parts().unwrap() {
            let salvaged = dir.salvage(&part).unwrap();
            lost.insert_all(&salvaged.lost);
            salvaged.install().unwrap();
        }
        (0..TREE_COUNT).filter(|tree| lost.contains(location(*tree))).collect()
    }

    fn scrub_and_salvage(&self) -> Vec<usize> {
        self.scrub().unwrap_err();
        self.salvage()
    }

    fn count_rows(&self, tree: usize) -> usize {
        self.open().unwrap().scan(location(tree), None, usize::MAX).unwrap().rows.len()
    }

    fn has_watermark(&self) -> bool {
        let unknown = unknown_watermark_row();
        let stored = self.open().unwrap().get(LEADING_PARTITION, &unknown.key).unwrap();
        stored.expect("a watermark row") != unknown.value.unwrap()
    }
}

#[cfg(target_os = "linux")]
#[test]
fn salvage_reads_and_writes_only_the_corrupt_tree() {
    let io_bytes = |counter: &str| -> usize {
        let text = fs::read_to_string("/proc/thread-self/io").unwrap();
        text.lines().find_map(|line| line.strip_prefix(counter)?.parse().ok()).unwrap()
    };
    for rows in [50, 200] {
        let fixture = Fixture::new(rows);
        fixture.flip_bit("tree-15/tables/0", 50_000);
        fixture.scrub().unwrap_err();
        let read_before = io_bytes("rchar: ");
        let written_before = io_bytes("wchar: ");
        assert_eq!(fixture.salvage(), [15]);
        let read = io_bytes("rchar: ") - read_before;
        let written = io_bytes("wchar: ") - written_before;
        let total = TREE_COUNT * rows * VALUE_BYTES;
        println!("{total} bytes of values: read {read}, wrote {written}");
        // The tree is read three times and its copy once. Opening the others reads their metadata.
        assert!(read < total * 5 / TREE_COUNT + (512 << 10), "read {read} of {total}");
        assert!(written < total / 14, "wrote {written} of {total}");
        assert_eq!([14, 15].map(|tree| fixture.count_rows(tree)), [rows, rows - 1]);
        assert!(fixture.has_watermark(), "the store would scan all trees");
    }
}

#[test]
fn lost_watermark_does_not_expose_an_older_one() {
    let fixture = Fixture::new(ROWS);
    fixture.fill(ROWS);
    fixture.flip_bit("tree-15/tables/1", 100);
    assert_eq!(fixture.scrub_and_salvage(), [15]);
    assert!(!fixture.has_watermark());
    let quarantined = ["tables/0", "tables/1"].map(|name| fixture.quarantine().join(name).exists());
    assert_eq!(quarantined, [false, true], "only the corrupt table keeps its space");
}

#[test]
fn corruption_of_other_trees_is_found_with_one_more_restart() {
    let fixture = Fixture::new(ROWS);
    (1..=4).for_each(|tree| fixture.flip_bit(&format!("tree-0{tree}/tables/0"), 50_000));
    assert_eq!(fixture.scrub_and_salvage().len(), 1);
    assert_eq!(fixture.scrub_and_salvage().len(), 3);
    fixture.scrub().unwrap();
}

#[test]
fn missing_stale_and_swapped_trees_are_lost() {
    let fixture = Fixture::new(ROWS);
    copy_dir(&fixture.path("tree-02"), &fixture.path("stale"));
    fixture.write(&rows_of(2, ROWS + 1, 1));
    let rename = |from, to| fs::rename(fixture.path(from), fixture.path(to)).unwrap();
    rename("tree-01", "missing");
    rename("tree-02", "replaced");
    rename("stale", "tree-02");
    rename("tree-03", "swapped");
    rename("tree-04", "tree-03");
    rename("swapped", "tree-04");
    assert_eq!(fixture.salvage(), [1, 2, 3, 4]);
    assert_eq!([1, 2, 3, 4, 5].map(|tree| fixture.count_rows(tree)), [0, ROWS, 0, 0, ROWS]);
    assert_eq!(fixture.open().unwrap().applied_lsn(), Lsn(2));
    assert!(fixture.0.path().join("engine.quarantined-3/tables/0").exists());
}

#[test]
fn outdated_manifest_loses_none_of_the_newer_tables() {
    let fixture = Fixture::new(ROWS);
    copy_dir(&fixture.path("tree-01"), &fixture.path("stale"));
    fixture.write(&rows_of(1, ROWS + 1, 1));
    copy_dir(&fixture.path("stale"), &fixture.path("tree-01"));
    assert!(matches!(fixture.open(), Err(EngineError::Corrupt { .. })));
    assert!(fixture.path("tree-01/tables/1").exists());
    assert_eq!(fixture.salvage(), [1]);
    assert_eq!(fixture.count_rows(1), ROWS + 1);
}

/// A memory fault can change a block after its own checksum was computed, and before that of the file.
#[test]
fn invalid_block_is_skipped_although_its_table_matches_the_manifest() {
    let fixture = Fixture::new(ROWS);
    let read = |name: &str| fs::read(fixture.path(name)).unwrap();
    let checksum = |name: &str| xxhash_rust::xxh3::xxh3_128(&read(name)).to_le_bytes();
    let update_checksum = |name: &str, old: [u8; 16], new: [u8; 16]| {
        let mut bytes = read(name);
        let start = bytes.windows(old.len()).position(|it| *it == old[..]).unwrap();
        bytes[start..start + new.len()].copy_from_slice(&new);
        fs::write(fixture.path(name), bytes).unwrap();
    };
    let table = "tree-01/tables/0";
    let current = "tree-01/current";
    let number = u64::from_le_bytes(read(current)[..8].try_into().unwrap());
    let manifest = format!("tree-01/v{number}");
    let old_table = checksum(table);
    let old_manifest = checksum(&manifest);
    fixture.flip_bit(table, 50_000);
    update_checksum(&manifest, old_table, checksum(table));
    update_checksum(current, old_manifest, checksum(&manifest));
    fixture.scrub().unwrap();
    assert!(fixture.open().unwrap().scan(location(1), None, usize::MAX).is_err());
    assert_eq!(fixture.salvage(), [1]);
    assert_eq!(fixture.count_rows(1), ROWS - 1);
    assert!(fixture.quarantine().join("tables/0").exists());
}

#[test]
fn table_of_another_tree_contributes_no_rows() {
    let fixture = Fixture::new(ROWS);
    fixture.write(&rows_of(1, 1, 1));
    fs::copy(fixture.path("tree-02/tables/0"), fixture.path("tree-01/tables/0")).unwrap();
    assert_eq!(fixture.salvage(), [1]);
    assert_eq!(fixture.count_rows(1), 1);
}

#[test]
fn dropped_rows_stay_dropped() {
    // Either the table with the drop is lost, or the drop is newer than the checkpoint marker.
    for is_checkpointed in [true, false] {
        let fixture = Fixture::new(ROWS);
        let engine = fixture.open().unwrap();
        engine.drop_partition(location(1)).unwrap();
        engine.apply_as_table(&[], Lsn(2)).unwrap();
        engine.apply_as_table(&rows_of(1, 2, 1), Lsn(3)).unwrap();
        let lost_file = if is_checkpointed { "tree-01/tables/1" } else { "tree-01/current" };
        if is_checkpointed {
            engine.checkpoint().unwrap();
        }
        drop(engine);
        fs::remove_file(fixture.path(lost_file)).unwrap();
        assert_eq!(fixture.salvage(), [1]);
        assert_eq!(fixture.count_rows(1), 2, "{lost_file}");
    }
}

#[test]
fn large_row_is_not_completed_with_an_older_chunk() {
    let fixture = Fixture::new(1);
    for value_bytes in [310_000, 300_000] {
        fixture.write(&rows_of(1, 2, value_bytes));
    }
    fixture.flip_bit("tree-01/tables/2", 590_000);
    assert_eq!(fixture.scrub_and_salvage(), [1]);
    let rows = fixture.open().unwrap().scan(location(1), None, 9).unwrap().rows;
    assert!(rows == [(Key::from("0000"), random_value(1, 300_000))], "{} rows", rows.len());
}

#[test]
fn interrupted_salvage_is_repeated_or_completed() {
    let renames = [
        ("tree-01.partial", "tree-01.salvaged"),
        ("tree-01", "../engine.quarantined-1"),
        ("tree-01.salvaged", "tree-01"),
    ];
    for completed in 0..=renames.len() {
        let fixture = Fixture::new(ROWS);
        fixture.flip_bit("tree-01/tables/0", 50_000);
        fixture.scrub().unwrap_err();
        let dir = fixture.dir();
        std::mem::forget(dir.salvage(&dir.find_corrupt_parts().unwrap()[0]).unwrap());
        for (from, to) in &renames[..completed] {
            fs::rename(fixture.path(from), fixture.path(to)).unwrap();
        }
        if completed == 0 {
            assert_eq!(fixture.salvage(), [1]);
        }
        assert_eq!(fixture.count_rows(1), ROWS - 1, "after {completed} renames");
        assert!(fixture.quarantine().join("tables/0").exists());
    }
}

#[test]
fn transient_error_loses_nothing() {
    let fixture = Fixture::new(ROWS);
    for marker in ["damage-found", "tree-15/damage-found"] {
        fs::write(fixture.path(marker), "a read failed").unwrap();
        assert_eq!(fixture.salvage(), [0; 0]);
        assert_eq!(fixture.count_rows(15), ROWS);
        assert!(fixture.has_watermark() && !fixture.quarantine().exists());
    }
}

#[test]
fn single_tree_is_salvaged_as_a_whole() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    fs::create_dir_all(fixture.path("tables")).unwrap();
    fixture.fill(ROWS);
    fixture.flip_bit("tables/0", 50_000);
    assert_eq!(fixture.scrub_and_salvage().len(), TREE_COUNT);
    assert_eq!([0, 1].map(|tree| fixture.count_rows(tree)), [ROWS - 1, ROWS]);
}

#[test]
fn intact_tables_of_a_corrupt_manifest_give_up_their_space() {
    let fixture = Fixture::new(ROWS);
    fixture.flip_bit("tree-01/current", 10);
    assert_eq!(fixture.salvage(), [1]);
    assert_eq!(fixture.count_rows(1), ROWS);
    assert!(!fixture.quarantine().join("tables/0").exists());
}

#[test]
fn output_of_an_interrupted_compaction_gives_up_its_space() {
    let fixture = Fixture::new(ROWS);
    fixture.flip_bit("tree-01/tables/0", 50_000);
    fixture.scrub().unwrap_err();
    fs::write(fixture.path("tree-01/tables/9"), "unfinished").unwrap();
    assert_eq!(fixture.salvage(), [1]);
    assert!(!fixture.quarantine().join("tables/9").exists());
}
