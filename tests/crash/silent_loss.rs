//! Makes the storage engine of one node lose rows of a strong keyspace without an error. The node
//! must detect the loss and rebuild its replica, without an operator.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use coterie_core::types::{Key, KeyspaceId, PartitionId};
use coterie_storage::StorageOptions;
use coterie_storage::engine::RowChange;
use coterie_storage::engine_dir::EngineDir;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, engine_under_test, run_coterie_cli, wait_for, wait_until,
};
use serde_json::Value;

use crate::plan::stop_gracefully;

/// The transfer rate limit is high, because a node throttles its refill on a loaded machine.
const ARGUMENTS: [&str; 5] = [
    "--partitions=4",
    "--max-memtable-size=1MiB",
    "--request-timeout=20s",
    "--transfer-bytes-per-second=256MiB",
    "--disk-reserve=1MiB",
];

const KEYS: usize = 20;

/// A value that is easy to find in the engine's files.
const VALUE: &str = "a value that every replica must keep";

const SLED_SEGMENT_BYTES: usize = 8 << 20;

/// Starts `nodes` nodes with a strong keyspace of one shard that all of them replicate.
fn start_cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(nodes, &ARGUMENTS);
    let factor = nodes.to_string();
    let create = ["keyspace", "create", "firm", "--mode", "strong", "--shards", "1", "-n", &factor];
    let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &create);
    assert_eq!(code, 0, "{error}");
    cluster
}

fn key_path(number: usize) -> String {
    format!("/v1/firm/key-{number}")
}

/// Writes all keys, and waits until every node has applied them.
fn write_keys(cluster: &Cluster) {
    for number in 0..KEYS {
        wait_until("the key is written", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[0].put(&key_path(number), VALUE);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    assert_repair_finds_nothing(cluster);
}

fn assert_repair_finds_nothing(cluster: &Cluster) {
    let repair = ["repair", "-k", "firm", "--output", "json"];
    // A repair fails while the shard is still replacing the replica of a quarantined engine.
    let out = wait_for("the repair succeeds", 2 * WAIT_TIMEOUT, || {
        let (code, out, error) = run_coterie_cli(&cluster.nodes[0], &repair);
        if code == 0 { Ok(out) } else { Err(error) }
    });
    let report: Value = serde_json::from_str(&out).expect("JSON");
    for node in report["nodes"].as_array().expect("a list") {
        assert_eq!(node["shards_verified"], 1, "{report}");
        assert_eq!(node["shards_rebuilt"], Value::Array(Vec::new()), "{report}");
    }
}

/// Stops a node, deletes the first key from its engine, and starts it again.
fn restart_without_one_row(node: &mut NodeProcess) {
    stop_gracefully(node);
    let directory = EngineDir::new(&node.spec.data_dir, StorageOptions::default());
    let (engine, _) = directory.and_then(|directory| directory.open()).expect("opened");
    let key = Key::from("key-0");
    let partition = PartitionId(0);
    let has_row = |id: &KeyspaceId| engine.get((*id, partition), &key).expect("read").is_some();
    let keyspace = engine.keyspaces().into_iter().find(has_row).expect("the row is stored");
    let removal = RowChange { keyspace, partition, key, value: None };
    engine.apply(&[removal], engine.applied_lsn()).expect("removed");
    engine.checkpoint().expect("durable");
    drop(engine);
    node.start();
    node.wait_ready();
}

/// Waits until the node has reported a corrupt replica and rebuilt it, and then reads every key
/// from that replica.
fn assert_replica_is_rebuilt(node: &NodeProcess) {
    wait_until("the replica is rebuilt", WAIT_TIMEOUT, || {
        let is_rebuilt = node.get("/metrics").text().contains("coterie_group_rebuilds_total 1\n");
        if is_rebuilt { Ok(()) } else { Err(node.read_log()) }
    });
    assert!(node.read_log().contains("replica failed verification"));
    let events = node.get("/events").text();
    assert!(events.contains("is corrupt") && events.contains("was rebuilt"), "{events}");
    assert_all_keys_are_readable(node);
}

/// Reads all keys with stale reads, which the node serves from its own replica.
fn assert_all_keys_are_readable(node: &NodeProcess) {
    for number in 0..KEYS {
        let path = format!("{}?consistency=stale&max_staleness=10s", key_path(number));
        assert!(node.get(&path).expect_status(200).text().contains(VALUE));
    }
}

#[test]
fn row_removed_from_a_stopped_node_is_restored() {
    let mut cluster = start_cluster(3);
    write_keys(&cluster);
    restart_without_one_row(&mut cluster.nodes[2]);
    assert_replica_is_rebuilt(&cluster.nodes[2]);
    assert_repair_finds_nothing(&cluster);
}

#[test]
fn row_removed_from_the_only_replica_is_reported_until_the_loss_is_accepted() {
    let mut cluster = start_cluster(1);
    write_keys(&cluster);
    restart_without_one_row(&mut cluster.nodes[0]);
    let node = &cluster.nodes[0];
    let warnings = || node.status().expect("a status")["warnings"].to_string();
    wait_until("the node reports the loss", WAIT_TIMEOUT, || {
        let is_reported = warnings().contains("corrupt replica of firm/0: no replica is intact");
        if is_reported { Ok(()) } else { Err(warnings()) }
    });
    let (code, _, error) = run_coterie_cli(node, &["repair"]);
    assert!(code != 0 && error.contains("--accept-loss"), "{error}");
    let (code, out, error) = run_coterie_cli(node, &["repair", "-k", "firm", "--accept-loss"]);
    println!("{out}");
    assert!(code == 0 && out.contains("firm/0"), "{out} {error}");
    assert!(!warnings().contains("corrupt"), "{}", warnings());
    node.get(&key_path(0)).expect_status(404);
    node.get(&key_path(1)).expect_status(200);
}

/// sled skips the rest of a corrupt segment unless it is one of the last two (decision 0003). The
/// effect depends on where sled has moved its pages: the engine cannot be opened, rows are silently
/// lost, or only garbage is skipped. In every case the node must end up with an intact replica.
#[test]
fn replica_is_intact_again_after_an_old_sled_segment_was_corrupted() {
    if engine_under_test().is_some_and(|engine| engine != "sled") {
        return;
    }
    let mut cluster = start_cluster(3);
    write_keys(&cluster);
    let node = &mut cluster.nodes[2];
    let filler = vec![b'x'; 512 << 10];
    for number in 0..4 * SLED_SEGMENT_BYTES / filler.len() {
        let path = format!("/kv/filler-{number}?level=all");
        let headers = [("content-type", "application/octet-stream")];
        // A replica rejects the write while its small memtable is being flushed.
        wait_until("the filler is written", WAIT_TIMEOUT, || {
            let reply = node.http_request("PUT", &path, &headers, &filler);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    stop_gracefully(node);
    corrupt_old_segments(&node.spec.data_dir.join("engine/db"));
    node.start();
    node.wait_ready();
    wait_until("the node has verified its replica", 2 * WAIT_TIMEOUT, || {
        let metrics = node.get("/metrics").text();
        let is_scanned = !metrics.contains("coterie_group_scans_total 0\n");
        let is_verified = is_scanned && metrics.contains("coterie_groups_corrupt 0\n");
        if is_verified { Ok(()) } else { Err(node.read_log()) }
    });
    let log = node.read_log();
    let detections = ["was quarantined", "replica failed verification"];
    println!("detected by: {:?}", detections.into_iter().find(|text| log.contains(text)));
    assert_all_keys_are_readable(node);
    cluster.wait_until_formed();
    assert_repair_finds_nothing(&cluster);
}

/// Corrupts the first copy of [`VALUE`] in each segment of sled's file, except in the last two.
fn corrupt_old_segments(path: &Path) {
    let bytes = fs::read(path).expect("sled's file");
    // A segment starts with a checksum, followed by its log position with the low 63 bits inverted.
    let position = |segment: &[u8]| {
        let field = segment.get(4..12)?.try_into().ok()?;
        Some(u64::from_le_bytes(field) ^ (u64::MAX >> 1))
    };
    let mut segments: Vec<(usize, &[u8])> = bytes.chunks(SLED_SEGMENT_BYTES).enumerate().collect();
    segments.sort_by_key(|(_, segment)| position(segment));
    let old = &segments[..segments.len() - 2];
    let find_value = |(index, segment): &(usize, &[u8])| {
        let offset = segment.windows(VALUE.len()).position(|window| window == VALUE.as_bytes())?;
        Some(index * SLED_SEGMENT_BYTES + offset)
    };
    let mut offsets: Vec<usize> = old.iter().filter_map(find_value).collect();
    if offsets.is_empty() {
        // sled has moved all values to recent segments.
        offsets.push(old[0].0 * SLED_SEGMENT_BYTES + SLED_SEGMENT_BYTES / 2);
    }
    println!("corrupting the offsets {offsets:?} of {}", bytes.len());
    let file = File::options().write(true).open(path).expect("sled's file");
    for offset in offsets {
        file.write_all_at(&[!bytes[offset]], offset as u64).expect("written");
    }
}
