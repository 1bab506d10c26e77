//! Fills a cluster until it rejects writes, and follows each piece of advice of `coterie status`.

use std::fs;
use std::iter::once;
use std::time::{Duration, Instant};

use coterie_test_support::harness::{WAIT_TIMEOUT, engine_under_test, run_coterie_cli, wait_until};

use super::rows::{Rows, with_background_requests};
use super::{MIB, Testbed};
use crate::spare_data::wait_for_status;

/// Each name starts with the keyspace's mode. The first two are never dropped.
const KEYSPACES: &[&str] = &["quorum-kept", "strong-kept", "quorum-other", "strong-other"];
const VALUE_BYTES: usize = 16_000;
const FILL_BATCH_ROWS: u64 = 16;
/// A flush frees some space, so the cluster counts as full only after rejecting writes for this long.
const FULL_AFTER: Duration = Duration::from_secs(5);
/// The space that an operator can free without removing any rows.
const BALLAST_BYTES: u64 = 128 * MIB;

#[test]
#[ignore = "needs root: mounts small file systems"]
fn deleting_keys_resumes_writes() {
    follow_advice(start_cluster(0), "delete keys", |testbed, count| {
        let rows = Rows::new(&testbed.cluster.nodes[0], KEYSPACES, VALUE_BYTES);
        rows.delete((0..count).filter(|row| !is_kept(*row))).expect("a full disk accepts deletes");
    });
}

#[test]
#[ignore = "needs root: mounts small file systems"]
fn dropping_keyspaces_resumes_writes() {
    follow_advice(start_cluster(0), "or keyspaces", |testbed, _| {
        for keyspace in &KEYSPACES[2..] {
            testbed.run(&["keyspace", "drop", keyspace, "--purge", "--yes"]);
        }
    });
}

#[test]
#[ignore = "needs root: mounts small file systems"]
fn adding_nodes_resumes_writes() {
    follow_advice(start_cluster(0), "add nodes", |testbed, _| testbed.add_nodes(3));
}

#[test]
#[ignore = "needs root: mounts small file systems"]
fn freeing_space_resumes_writes() {
    let testbed = start_cluster(BALLAST_BYTES);
    let files: Vec<_> = testbed.volumes.iter().map(|it| it.path().join("ballast")).collect();
    for file in &files {
        fs::write(file, vec![0; BALLAST_BYTES as usize]).expect("space for the ballast");
    }
    follow_advice(testbed, "Free up disk space", |_, _| {
        files.iter().try_for_each(fs::remove_file).expect("the ballast exists");
    });
}

#[test]
#[ignore = "needs root: mounts small file systems"]
fn lowering_the_reserve_resumes_writes() {
    let set_reserve = |testbed: &Testbed, bytes: u64| {
        for node in &testbed.cluster.nodes {
            let result =
                run_coterie_cli(node, &["config", "set", "disk-reserve", &bytes.to_string()]);
            assert_eq!(result.0, 0, "{result:?}");
        }
    };
    let testbed = start_cluster(BALLAST_BYTES);
    set_reserve(&testbed, reserve_bytes() + BALLAST_BYTES);
    follow_advice(testbed, "lower `disk-reserve`", |testbed, _| {
        set_reserve(testbed, reserve_bytes())
    });
}

fn is_lsm() -> bool {
    engine_under_test().is_some_and(|engine| engine == "lsm")
}

fn reserve_bytes() -> u64 {
    if is_lsm() { 32 * MIB } else { 256 * MIB }
}

/// Selects half of the rows, spread evenly over both the keys and the time of writing.
fn is_kept(row: u64) -> bool {
    row.count_ones().is_multiple_of(2)
}

/// Starts a cluster whose volumes hold 100 to 250 MB of rows, and `extra_bytes`.
fn start_cluster(extra_bytes: u64) -> Testbed {
    let data_bytes = if is_lsm() { 144 * MIB } else { 448 * MIB };
    let reserve = format!("--disk-reserve={}", reserve_bytes());
    let arguments =
        [&reserve, "--partitions=32", "--wal-segment-size=4MiB", "--max-memtable-age=3s"];
    let testbed = Testbed::start(reserve_bytes() + data_bytes + extra_bytes, &arguments);
    for keyspace in KEYSPACES {
        let mut command = vec!["keyspace", "create", keyspace];
        if keyspace.starts_with("strong") {
            command.extend(["--mode=strong", "--shards=4"]);
        }
        testbed.run(&command);
    }
    testbed
}

/// Fills the cluster, and calls `remedy` with the number of rows. Once no node reports a full disk,
/// more data must fit without a single rejection.
fn follow_advice(mut testbed: Testbed, advice: &str, remedy: impl FnOnce(&mut Testbed, u64)) {
    let count = fill(&testbed);
    testbed.print_disk_use(&format!("full with {count} rows per keyspace"));
    wait_for_status(&testbed.cluster.nodes[0], advice, true);
    let rows = Rows::new(&testbed.cluster.nodes[1], &KEYSPACES[..2], VALUE_BYTES);
    // This is a quarter of the earlier data on LSM, and an eighth on sled. After deletes, sled counts
    // only on half-full segments and 64 MiB of slack, so its file holds less than when it was loaded.
    let new_rows = count..count + count / if is_lsm() { 2 } else { 4 };
    let read = |number| rows.verify(once(number % count).filter(|row| is_kept(*row)));
    with_background_requests(read, || {
        remedy(&mut testbed, count);
        for node in &testbed.cluster.nodes {
            wait_until("the disk is no longer full", 4 * WAIT_TIMEOUT, || {
                let status = node.status()?;
                if status["disk_full"] == true { Err(node.spec.name.clone()) } else { Ok(()) }
            });
        }
        // The leaders of shards learn about their followers' disks through gossip.
        wait_until("writes resume", WAIT_TIMEOUT, || rows.put(count..count + FILL_BATCH_ROWS));
        testbed.print_disk_use("writable");
        let full_disk_counts = testbed.full_disk_counts();
        rows.put(new_rows.clone()).expect("writes stay available");
        assert_eq!(testbed.full_disk_counts(), full_disk_counts, "a disk was full again");
    });
    rows.verify((0..count).filter(|row| is_kept(*row)).chain(new_rows));
    let restarts = testbed.restart_counts();
    assert!(restarts.iter().all(|count| *count == 0), "{restarts:?}");
}

/// Writes rows until a majority of the nodes stays full. Returns how many consecutive rows are in all
/// keyspaces.
fn fill(testbed: &Testbed) -> u64 {
    let nodes = &testbed.cluster.nodes;
    let rows = Rows::new(&nodes[0], KEYSPACES, VALUE_BYTES);
    let mut count = 0;
    let mut filler = u64::MAX;
    let mut writable_at = Instant::now();
    while writable_at.elapsed() < FULL_AFTER {
        if rows.put(count..count + FILL_BATCH_ROWS).is_ok() {
            count += FILL_BATCH_ROWS;
            writable_at = Instant::now();
            continue;
        }
        std::thread::sleep(FULL_AFTER / 20);
        let statuses = nodes.iter().filter_map(|node| node.status().ok());
        if statuses.filter(|status| status["disk_full"] == true).count() < 2 {
            // The batch may never fit, and retrying it adds no live data.
            let _may_be_rejected = rows.put(filler - 4..filler);
            filler -= 4;
            writable_at = Instant::now();
        }
    }
    count
}
