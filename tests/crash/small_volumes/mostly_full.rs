//! Operates LSM nodes whose volumes are 70% full of live rows.

use std::iter::once;

use coterie_proto::v1::Level;
use coterie_test_support::corruption::flip_bit;
use coterie_test_support::disk::list_files;
use coterie_test_support::harness::{NodeProcess, WAIT_TIMEOUT, wait_until};

use super::rows::{Rows, with_background_requests};
use super::{MIB, Testbed, count_in_log, restart_count, wait_for_background_work};
use crate::file_faults::fixture::metric;

/// Large values fill the volumes with the least CPU time.
const VALUE_BYTES: usize = 64 << 10;

/// `COTERIE_TEST_VOLUME_MIB` sets the size of the volumes, which must be at least 512 MiB.
#[test]
#[ignore = "needs root and 16 GiB of disk space"]
fn overwrites_corruption_and_a_join_need_no_more_space() {
    let mib = std::env::var("COTERIE_TEST_VOLUME_MIB");
    let volume_bytes = mib.map_or(4096, |mib| mib.parse::<u64>().expect("a number")) * MIB;
    // At 4 GiB, these sizes are the defaults.
    let arguments = [
        "--engine=lsm",
        &format!("--disk-reserve={}", volume_bytes / 16),
        &format!("--wal-segment-size={}", volume_bytes / 128),
        &format!("--max-memtable-size={}", volume_bytes / 128),
    ];
    let mut testbed = Testbed::start(volume_bytes, &arguments);
    let live_bytes = volume_bytes / 10 * 7;
    let count = live_bytes / VALUE_BYTES as u64;
    let mut rows = Rows::new(&testbed.cluster.nodes[0], &["default"], VALUE_BYTES);
    for stage in ["loaded", "overwritten"] {
        rows.version += 1;
        rows.put(0..count).expect("no write is rejected for lack of space");
        // The slowest replica may have missed writes. Reading all replicas repairs it.
        rows.read_level = Level::All;
        for start in (0..count).step_by(256) {
            let batch = start..count.min(start + 256);
            wait_for_background_work("all nodes have the rows", || rows.try_verify(batch.clone()));
        }
        testbed.print_disk_use(stage);
    }

    rows.read_level = Level::Quorum;
    let read_and_write = |number| {
        rows.verify(once(number % count));
        rows.put(once(number % count)).expect("no write is rejected for lack of space");
    };
    with_background_requests(read_and_write, || {
        // The join comes last, because it frees a quarter of each node's rows.
        for _ in 0..2 {
            corrupt_and_wait_for_repair(&testbed.cluster.nodes[1], rows.version, count);
            testbed.print_disk_use("repaired");
        }
        testbed.add_nodes(1);
        for node in &testbed.cluster.nodes {
            wait_for_background_work("the space of the moved rows is free", || {
                let bytes = metric(node, "coterie_engine_disk_bytes ");
                if bytes < live_bytes { Ok(()) } else { Err(format!("{bytes} bytes")) }
            });
        }
    });
    rows.verify(0..count);
    assert_eq!(testbed.restart_counts(), [0, 2, 0, 0]);
    assert_eq!(testbed.full_disk_counts(), [0; 4], "a disk was full");
}

/// Flips a bit in the largest table. Returns once the node has deleted its corrupt files, and serves
/// all rows.
fn corrupt_and_wait_for_repair(node: &NodeProcess, version: u64, count: u64) {
    let mut rows = Rows::new(node, &["default"], VALUE_BYTES);
    rows.version = version;
    rows.read_level = Level::One;
    let restarts = restart_count(node);
    let failures = || count_in_log(node, "storage has failed");
    let failures_before = failures();
    let engine = node.spec.data_dir.join("engine");
    let deletions = || count_in_log(node, "deleting quarantined files");
    let deletions_before = deletions();
    let find_largest_table = || {
        let files = list_files(&engine).into_iter().map(|file| engine.join(file));
        let sizes = files.filter_map(|file| Some((file.metadata().ok()?.len(), file)));
        sizes.max().expect("a table")
    };
    let (mut bytes, mut table) = find_largest_table();
    // The bit can be in an overwritten row, or in a table that a compaction has already read.
    let mut attempt = 0;
    wait_for_background_work("the node finds the corruption", || {
        if !table.exists() {
            (bytes, table) = find_largest_table();
        }
        attempt += 1;
        flip_bit(&table, bytes / (attempt + 1)).map_err(|error| error.to_string())?;
        let has_failed = || failures() > failures_before;
        let unread = (0..count).take_while(|row| !row.is_multiple_of(256) || !has_failed());
        let result = rows.try_verify(unread);
        if has_failed() { Ok(()) } else { Err(format!("{result:?}")) }
    });
    wait_until("the node restarts", 4 * WAIT_TIMEOUT, || {
        if restart_count(node) > restarts { Ok(()) } else { Err(restarts) }
    });
    wait_for_background_work("the corrupt files are deleted", || {
        rows.try_verify(once(0))?;
        let entries = node.spec.data_dir.read_dir().expect("a data directory").flatten();
        let mut names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.find(|name| name.contains("quarantined")).map_or(Ok(()), Err)
    });
    assert!(deletions() > deletions_before, "nothing was quarantined");
    rows.verify(0..count);
}
