//! Data that a node can do without must give up its disk space before a write is rejected.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::file_faults::fixture::metric;

const MIB: u64 = 1 << 20;
const RESERVE_BYTES: u64 = 64 * MIB;
const VALUE_BYTES: usize = 512 << 10;
const ARGUMENTS: [&str; 3] = ["--partitions=8", "--disk-reserve=64MiB", "--wal-segment-size=4MiB"];

/// Either the hints or the WAL alone would fill the disk.
#[test]
fn overwrites_continue_while_a_node_is_down() {
    let (mut cluster, disk) = start_cluster(3);
    cluster.nodes[2].kill();
    set_free_space(&disk, RESERVE_BYTES + 80 * MIB);
    for _ in 0..180 {
        put(&cluster.nodes[0], "default/key");
    }
    wait_for_dropped_hints(&cluster.nodes[0]);
}

#[test]
fn stored_hints_give_up_their_space_and_their_target_is_repaired() {
    let (mut cluster, disk) = start_cluster(3);
    cluster.nodes[2].kill();
    cluster.nodes[0].put("/kv/missed?timeout=8s", "value").expect_status(200);
    store_hints(&cluster.nodes[0], &disk);
    wait_for_status(&cluster.nodes[1], "PENDING HINTS", true);

    set_free_space(&disk, RESERVE_BYTES - MIB);
    wait_for_dropped_hints(&cluster.nodes[0]);
    put(&cluster.nodes[0], "default/key");
    wait_for_status(&cluster.nodes[1], "PENDING HINTS", false);

    // The repair must not depend on anything that the coordinator has in memory.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    // Its lag is unknown until it has completed a round with each peer.
    wait_for_status(&cluster.nodes[2], "are on all replicas", true);
    cluster.nodes[..2].iter_mut().for_each(NodeProcess::kill);
    cluster.nodes[2].get("/kv/missed?level=one").expect_status(200);
}

#[test]
fn hints_give_up_their_space_for_a_salvage() {
    let (mut cluster, disk) = start_cluster(3);
    cluster.nodes[2].kill();
    let node = &mut cluster.nodes[0];
    store_hints(node, &disk);
    assert!(node.terminate().success());
    fs::write(disk.data.join("engine/damage-found"), "a bad block").expect("a new file");
    // A copy of the engine must leave 48 MiB free.
    set_free_space(&disk, 32 * MIB);
    node.start();
    wait_for_status(node, "n3 is down", true);
    assert!(used_bytes(&disk.data.join("hints")) < MIB);
    node.get("/kv/key").expect_status(200);
}

#[test]
fn corrupt_files_are_deleted_once_they_are_replaced() {
    let (mut cluster, disk) = start_cluster(3);
    // Until then, the first node may be the only voter of the system group.
    wait_for_status(&cluster.nodes[0], "survives the loss of any one node", true);
    corrupt_wal(&mut cluster.nodes[0]);
    let of_unknown_origin = disk.data.join("engine.quarantined-1");
    fs::create_dir(&of_unknown_origin).expect("a new directory");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    assert!(cluster.nodes[0].read_log().contains("wal.quarantined"));
    wait_until_deleted(&disk.data.join("wal.quarantined"));
    wait_for_status(&cluster.nodes[0], "wal.quarantined", false);
    set_free_space(&disk, RESERVE_BYTES + 16 * MIB);
    wait_for_cleanup(&disk);
    assert!(of_unknown_origin.exists());
}

#[test]
fn corrupt_files_without_another_copy_are_kept() {
    let (mut cluster, disk) = start_cluster(1);
    let node = &mut cluster.nodes[0];
    corrupt_wal(node);
    set_free_space(&disk, RESERVE_BYTES + 40 * MIB);
    node.spec.arguments.push("--salvage".to_owned());
    node.start();
    wait_until("the groups are recovered", WAIT_TIMEOUT, || {
        match run_coterie_cli(node, &["raft", "recover", "--yes"]) {
            (0, ..) => Ok(()),
            failed => Err(failed),
        }
    });
    node.wait_ready();
    wait_for_cleanup(&disk);
    assert!(used_bytes(&disk.data.join("wal.quarantined")) > 0);
}

#[test]
fn change_feed_is_shortened_on_a_nearly_full_disk() {
    let mut cluster = Cluster::prepare(1, &["--partitions=8", "--max-memtable-age=1s"]);
    let disk = FaultyDisk::attach(&mut cluster.nodes[0].spec, false);
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    let create =
        ["keyspace", "create", "jobs", "--mode=strong", "--shards=1", "--feed-retention=1h"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    for _ in 0..16 {
        put(node, "jobs/key");
    }
    wait_until("the change feed has all writes", WAIT_TIMEOUT, || {
        let bytes = metric(node, "coterie_feed_bytes ");
        if bytes >= 8 * MIB { Ok(()) } else { Err(bytes) }
    });
    set_free_space(&disk, 300 * MIB);
    wait_until("the feed has its minimum size", WAIT_TIMEOUT, || {
        let bytes = metric(node, "coterie_feed_bytes ");
        if (3 * MIB..=4 * MIB).contains(&bytes) { Ok(()) } else { Err(bytes) }
    });
}

/// Regression test: the full node rejected the rows that anti-entropy fetched. No reap floor rose,
/// so no node freed the space of the expired values.
#[test]
fn expired_values_are_reaped_although_a_full_node_has_missed_them() {
    const VALUES: u64 = 128;
    let arguments = [
        "--partitions=4",
        "--disk-reserve=64MiB",
        "--wal-segment-size=4MiB",
        "--max-value-size=512KiB",
        "--hint-window=1s",
        "--reap-after=5s",
    ];
    let mut cluster = Cluster::prepare(3, &arguments);
    let disk = FaultyDisk::attach(&mut cluster.nodes[0].spec, false);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let [full, other, _] = &cluster.nodes[..] else { panic!("three nodes") };
    let write = |path: &str, value: &str| {
        wait_until("the write succeeds", WAIT_TIMEOUT, || {
            let reply = other.put(path, value);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    };
    assert_eq!(run_coterie_cli(other, &["keyspace", "create", "r", "--merge=record"]).0, 0);
    write("/v1/kv/default/0?level=all", "never expires, but is overwritten");
    // The values do not fit into the part of the reserve that deletes may use.
    set_free_space(&disk, 52 * MIB);
    wait_for_status(full, "disk is full", true);
    write("/v1/kv/r/0?ttl=1s", "a record");
    let value = "v".repeat(256 << 10);
    (0..VALUES).for_each(|key| write(&format!("/v1/kv/default/{key}?ttl=1s"), &value));

    wait_until("the expired rows are reaped", 2 * WAIT_TIMEOUT, || {
        let reaped = metric(other, "coterie_rows_reaped_total ");
        if reaped > VALUES { Ok(()) } else { Err(reaped) }
    });
    assert_eq!(full.status().expect("a status")["disk_full"], true);
    full.get("/v1/kv/default/0?level=all").expect_status(404);
}

/// Starts a cluster, and returns it with the disk of its first node.
fn start_cluster(nodes: usize) -> (Cluster, FaultyDisk) {
    let mut cluster = Cluster::prepare(nodes, &ARGUMENTS);
    let disk = FaultyDisk::attach(&mut cluster.nodes[0].spec, false);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    (cluster, disk)
}

/// Writes a large value. Retries after a timeout, but not if a disk is full.
fn put(node: &NodeProcess, path: &str) {
    let headers = [("content-type", "application/octet-stream")];
    let path = format!("/v1/kv/{path}");
    let reply = wait_for("the write succeeds or the disk is full", WAIT_TIMEOUT, || {
        let reply = node.http_request("PUT", &path, &headers, &vec![7; VALUE_BYTES]);
        let is_final = reply.status == 200 || reply.text().contains("disk");
        if is_final { Ok(reply) } else { Err(reply.text()) }
    });
    reply.expect_status(200);
}

/// Stores 32 MiB of hints for a node that is down.
fn store_hints(node: &NodeProcess, disk: &FaultyDisk) {
    const HINTS: u64 = 32 * MIB / VALUE_BYTES as u64;
    const MAX_ROUNDS: usize = 20;
    let initial = metric(node, "coterie_hints_stored_total ");
    // A write leaves no hint if a slow sync has filled the node's buffer for hints.
    for _ in 0..MAX_ROUNDS {
        let stored = metric(node, "coterie_hints_stored_total ") - initial;
        (stored..HINTS).for_each(|_| put(node, "default/key"));
    }
    wait_until("the hints are on disk", WAIT_TIMEOUT, || {
        let bytes = used_bytes(&disk.data.join("hints"));
        if bytes >= 32 * MIB { Ok(()) } else { Err(bytes) }
    });
}

/// Kills a node, and corrupts a commit in the middle of its WAL.
fn corrupt_wal(node: &mut NodeProcess) {
    put(node, "default/first?level=all");
    put(node, "default/second?level=all");
    node.kill();
    let wal = node.spec.data_dir.join("wal");
    let segment = list_files(&wal).into_iter().min().expect("a segment");
    let file = fs::File::options().write(true).open(wal.join(segment)).expect("a segment");
    file.write_all_at(b"corrupt", VALUE_BYTES as u64).expect("a writable file");
}

fn used_bytes(dir: &Path) -> u64 {
    let files = list_files(dir).into_iter().filter_map(|file| dir.join(file).metadata().ok());
    files.map(|metadata| metadata.blocks() * 512).sum()
}

fn set_free_space(disk: &FaultyDisk, bytes: u64) {
    disk.inject_fault("size", &(used_bytes(&disk.data) + bytes).to_string());
}

pub(crate) fn wait_for_dropped_hints(node: &NodeProcess) {
    wait_until("hints were dropped", WAIT_TIMEOUT, || {
        let counters = ["coterie_hints_expired_total ", "coterie_hints_rejected_total "];
        let counts = counters.map(|name| metric(node, name));
        if counts == [0, 0] { Err(counts) } else { Ok(()) }
    });
}

pub(crate) fn wait_for_status(node: &NodeProcess, text: &str, is_expected: bool) {
    wait_until(&format!("the status mentions {text:?}: {is_expected}"), WAIT_TIMEOUT, || {
        let (_, status, _) = run_coterie_cli(node, &["status", "--verbose"]);
        let unwrapped = status.split_whitespace().collect::<Vec<_>>().join(" ");
        let is_met = !status.is_empty() && unwrapped.contains(text) == is_expected;
        if is_met { Ok(()) } else { Err(status) }
    });
}

/// Waits until a node that is short of space has looked for files to delete, from start to end.
fn wait_for_cleanup(disk: &FaultyDisk) {
    let hints = disk.data.join("hints");
    fs::create_dir_all(&hints).expect("a directory");
    let file = hints.join("segment.damaged");
    for _ in 0..2 {
        fs::write(&file, "").expect("a new file");
        wait_until_deleted(&file);
    }
}

fn wait_until_deleted(path: &Path) {
    wait_until(
        "the path is deleted",
        WAIT_TIMEOUT,
        || {
            if path.exists() { Err(path) } else { Ok(()) }
        },
    );
}
