//! Corrupts the storage engine files of one node in a three-node cluster.
//!
//! The node must either move the corrupt files aside (quarantine them) or detect each corrupt row.
//! It must then report the problem and copy the lost rows back from the other replicas (refill). No
//! read may return wrong data in the meantime.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use coterie_proto::v1::Level;
use coterie_test_support::disk::list_files;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{
    Workload, WorkloadMix, Writer, acknowledged_count, new_writers, verify_all_keys,
};
use coterie_test_support::rng::SimRng;

use crate::plan::{TestPlan, sleep_for_random_time, stop_gracefully, stop_or_kill};

/// Server flags for these tests. The engine cache is small, so that a running node has to read its
/// files and can hit the corruption. The transfer rate limit is high, because a node throttles
/// itself to a fraction of that limit when other tests load the machine.
const ARGUMENTS: [&str; 7] = [
    "--partitions=32",
    "--engine-cache-size=1MiB",
    "--request-timeout=20s",
    "--max-memtable-size=1MiB",
    "--max-memtable-age=200ms",
    "--transfer-bytes-per-second=256MiB",
    "--disk-reserve=1MiB",
];

/// The index of the node whose engine files are corrupted.
const VICTIM: usize = 2;
const WRITERS: usize = 8;
/// If a test runs at least this many rounds, the node must have detected the injected corruption at
/// least once.
const MIN_ROUNDS_TO_DETECT: usize = 5;
/// Number of locations to corrupt while the node is running.
const CORRUPTIONS_WHILE_RUNNING: usize = 20;
/// Writes use level ALL, so that all three nodes have every row before one is corrupted.
const MIX: WorkloadMix = WorkloadMix {
    keys: 60,
    large_per_mille: 500,
    level: Level::All,
    deletes_per_mille: 50,
    ..WorkloadMix::MIXED
};

#[test]
fn destroyed_engine_is_quarantined_and_refilled() {
    let test = "engine_corruption::destroyed_engine_is_quarantined_and_refilled";
    let plan = TestPlan::new(test, 1, 4);
    for round in 0..plan.rounds {
        let mut rng = plan.rng().fork(&round.to_string());
        let (mut cluster, mut writers) = start_populated_cluster(&mut rng);
        cluster.nodes.iter_mut().for_each(stop_gracefully);
        let corruption =
            destroy_engine(&cluster.nodes[VICTIM].spec.data_dir.join("engine"), &mut rng);
        let context = format!("round {round}, {corruption}");
        // Start only the node with the corrupt engine, so that it cannot copy its data back from a
        // peer yet.
        cluster.nodes[VICTIM].start();
        wait_until(&format!("{context}: the node reports the quarantine"), WAIT_TIMEOUT, || {
            check_engine_is_quarantined(&mut cluster.nodes[VICTIM])
        });
        assert_reads_fail(&cluster.nodes[VICTIM], &writers);
        // Once its peers are back, the corrupted node must copy its data from them, and then be
        // able to serve every key on its own.
        cluster.nodes[..VICTIM].iter_mut().for_each(NodeProcess::start);
        cluster.wait_until_formed();
        wait_until("the node has refilled", WAIT_TIMEOUT, || {
            check_refill_complete(&cluster, VICTIM)
        });
        assert_victim_serves_all_keys_alone(&mut cluster, &mut writers, &context);
    }
}

#[test]
fn partial_corruption_is_masked_and_repaired() {
    let test = "engine_corruption::partial_corruption_is_masked_and_repaired";
    let plan = TestPlan::new(test, 3, 20);
    let mut rng = plan.rng();
    let (mut cluster, mut writers) = start_populated_cluster(&mut rng);
    for round in 0..plan.rounds {
        let corruption = restart_with_corruption(&mut cluster, &writers, &mut rng);
        let context = format!("round {round}, {corruption}");
        for reader in [0, 1, VICTIM] {
            let violations = verify_all_keys(&cluster.nodes[reader], &mut writers, Level::Quorum);
            assert_no_violations(&format!("{context}, read at QUORUM from {reader}"), &violations);
        }
        wait_until_healthy(&mut cluster, &context);
        assert_readable_at_level_all(&mut cluster, &mut writers, &context);
    }
    let log = cluster.nodes[VICTIM].read_log();
    let detected = log.matches("storage engine is corrupt and was quarantined").count();
    assert!(detected > 0 || plan.rounds < MIN_ROUNDS_TO_DETECT, "no corruption was detected");
    assert_victim_serves_all_keys_alone(&mut cluster, &mut writers, "at the end");
}

/// Asserts that every key can be read at consistency level ALL.
///
/// The reads may hit the corruption, which makes the corrupted node stop serving. In that case the
/// node is restarted, and the reads must succeed once it has copied its data back from its peers.
fn assert_readable_at_level_all(cluster: &mut Cluster, writers: &mut [Writer], context: &str) {
    let violations = verify_all_keys(&cluster.nodes[0], writers, Level::All);
    if cluster.nodes[VICTIM].get("/readyz").status == 200 {
        return assert_no_violations(&format!("{context}, read at ALL"), &violations);
    }
    wait_until_healthy(cluster, context);
    let violations = verify_all_keys(&cluster.nodes[0], writers, Level::All);
    assert_no_violations(&format!("{context}, read at ALL after a restart"), &violations);
}

fn wait_until_healthy(cluster: &mut Cluster, context: &str) {
    wait_until(&format!("{context}: the node is healthy again"), WAIT_TIMEOUT, || {
        // The node may detect the corruption and stop serving at any point during this wait, so
        // check its health on every iteration, which restarts it if necessary.
        check_ready_or_restart(&mut cluster.nodes[VICTIM]).and_then(|()| cluster.check_formed())
    });
}

/// Restarts the victim node and corrupts its engine files. Returns a description of the corruption.
///
/// At random, the files are corrupted either while the node is stopped or after it has started.
/// While it is stopped, one corrupt location is enough, because startup reads everything. After it
/// has started, several locations are corrupted, because a running node reads only some of its
/// data.
fn restart_with_corruption(cluster: &mut Cluster, writers: &[Writer], rng: &mut SimRng) -> String {
    let node = &mut cluster.nodes[VICTIM];
    let engine = node.spec.data_dir.join("engine");
    stop_or_kill(node, rng);
    let stopped = rng.chance(500);
    let mut corruption = String::new();
    if stopped {
        corruption = format!("stopped, {}", corrupt_engine(&engine, 1, writers, rng));
    }
    node.start();
    // Wait for the node to become healthy rather than assuming it, because background anti-entropy
    // may hit the corruption right after the start.
    wait_until_healthy(cluster, &corruption);
    if !stopped {
        corruption = format!(
            "running, {}",
            corrupt_engine(&engine, CORRUPTIONS_WHILE_RUNNING, writers, rng)
        );
    }
    corruption
}

/// Starts three nodes and writes to all of them. Returns the cluster and the writers.
fn start_populated_cluster(rng: &mut SimRng) -> (Cluster, Vec<Writer>) {
    let cluster = Cluster::start_with(3, &ARGUMENTS);
    let load = Workload::start(&cluster.nodes, new_writers(WRITERS, rng), MIX, false);
    sleep_for_random_time(rng, 1500, 2500);
    let (writers, violations) = load.finish();
    assert_no_violations("under load", &violations);
    assert!(acknowledged_count(&writers) > 0, "nothing was written");
    (cluster, writers)
}

/// Returns the files that contain rows: sled's database file, or the LSM engine's tables.
fn data_files(engine: &Path) -> Vec<PathBuf> {
    let names = list_files(engine).into_iter();
    let data_names = names.filter(|name| name.starts_with("db") || name.starts_with("tables"));
    data_names.map(|name| engine.join(name)).collect()
}

/// Corrupts all data files so badly that the engine cannot miss it.
fn destroy_engine(engine: &Path, rng: &mut SimRng) -> String {
    let descriptions = data_files(engine).into_iter().map(|path| destroy_file(&path, rng));
    descriptions.collect::<Vec<String>>().join(", ")
}

fn destroy_file(path: &Path, rng: &mut SimRng) -> String {
    let file = File::options().write(true).open(path).expect("the engine's file");
    let bytes = file.metadata().expect("a size").len();
    if rng.chance(500) {
        let kept = bytes * rng.between(1, 50) / 100;
        file.set_len(kept).expect("truncated");
        return format!("truncated from {bytes} to {kept} bytes");
    }
    // Overwrite the whole file. Corrupting only its start could go unnoticed, because that part may
    // hold data that the engine no longer references.
    let garbage: Vec<u8> = (0..1 << 20).map(|_| rng.next() as u8).collect();
    for offset in (0..bytes).step_by(garbage.len()) {
        let length = garbage.len().min((bytes - offset) as usize);
        file.write_all_at(&garbage[..length], offset).expect("written");
    }
    format!("all {bytes} bytes are garbage")
}

/// Corrupts `count` random locations in the largest data file. The node may detect this
/// immediately, later or never.
fn corrupt_engine(engine: &Path, count: usize, writers: &[Writer], rng: &mut SimRng) -> String {
    let (bytes, file) =
        wait_for("the largest file is not removed by a compaction", WAIT_TIMEOUT, || {
            let size = |path: &PathBuf| path.metadata().map_or(0, |file| file.len());
            let path = data_files(engine).into_iter().max_by_key(size).unwrap_or_default();
            std::io::Result::Ok((fs::read(&path)?, File::options().write(true).open(&path)?))
        });
    let value = writers[rng.random_index(writers.len())].ledger.longest_value();
    let value_offset = find_value_offset(&bytes, &value);
    let mut descriptions = Vec::new();
    for _ in 0..count {
        let (location, offset) = match value_offset {
            Some(offset) if rng.chance(500) => {
                ("within a value", offset + rng.random_index(value.len()))
            }
            _ => ("anywhere", rng.random_index(bytes.len())),
        };
        let offset = offset.min(bytes.len() - 1);
        if rng.chance(700) {
            file.write_all_at(&[bytes[offset] ^ 1 << rng.random_index(8)], offset as u64)
                .expect("written");
            descriptions.push(format!("a bit flipped {location} at {offset}"));
        } else {
            let garbage: Vec<u8> = (0..rng.between(2, 5000)).map(|_| rng.next() as u8).collect();
            file.write_all_at(&garbage, offset as u64).expect("written");
            descriptions.push(format!("{} bytes of garbage {location} at {offset}", garbage.len()));
        }
    }
    descriptions.join(", ")
}

/// Returns the offset in `bytes` at which the first 32 bytes of `value` occur. Only a prefix is
/// matched because a large value may be stored in several chunks.
fn find_value_offset(bytes: &[u8], value: &[u8]) -> Option<usize> {
    const PROBE_BYTES: usize = 32;
    let probe = value.get(..PROBE_BYTES)?;
    bytes.windows(PROBE_BYTES).position(|window| window == probe)
}

fn check_engine_is_quarantined(node: &mut NodeProcess) -> Result<(), String> {
    if let Some(status) = node.exit_status() {
        panic!("the node exited with {status}");
    }
    let warnings = node.status()?["warnings"].to_string();
    if !warnings.contains("was moved to") {
        return Err(warnings);
    }
    let quarantined: Vec<PathBuf> = fs::read_dir(&node.spec.data_dir)
        .expect("a data directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.to_string_lossy().contains("quarantined"))
        .collect();
    assert_eq!(quarantined.len(), 1, "{quarantined:?}");
    assert!(warnings.contains(&quarantined[0].display().to_string()), "{warnings}");
    Ok(())
}

/// Asserts that reads fail on `node`, which has lost its data and cannot reach its peers. The node
/// must not report keys as missing.
fn assert_reads_fail(node: &NodeProcess, writers: &[Writer]) {
    for writer in writers {
        for key in writer.ledger.keys().take(5) {
            let reply = node.get(&format!("/kv/{key}?level=one&timeout=300ms"));
            assert!(reply.status >= 500, "{key}: {} {}", reply.status, reply.text());
        }
    }
    let reply = node.get("/readyz");
    assert_eq!(reply.status, 503, "{}", reply.text());
}

fn check_refill_complete(cluster: &Cluster, node: usize) -> Result<(), String> {
    let name = &cluster.nodes[node].spec.name;
    for viewer in &cluster.nodes {
        let member = viewer.member_status(name)?;
        if member["complete"] != true {
            return Err(format!("{} sees {member}", viewer.spec.name));
        }
    }
    Ok(())
}

/// Checks that the node is ready. If it has stopped serving because of engine corruption, restarts
/// it, as an operator would.
fn check_ready_or_restart(node: &mut NodeProcess) -> Result<(), String> {
    let reply =
        node.try_http_request("GET", "/readyz", &[], b"").map_err(|error| error.to_string())?;
    if reply.status == 200 {
        return Ok(());
    }
    if reply.text().contains("engine") || reply.text().contains("cannot flush the memtable") {
        node.kill();
        node.start();
    }
    Err(reply.text())
}

/// Kills the two healthy nodes, and asserts that the node whose engine was corrupted can serve
/// every key on its own.
fn assert_victim_serves_all_keys_alone(
    cluster: &mut Cluster,
    writers: &mut [Writer],
    context: &str,
) {
    cluster.nodes[..VICTIM].iter_mut().for_each(NodeProcess::kill);
    let node = &cluster.nodes[VICTIM];
    wait_until("the other nodes are disconnected", WAIT_TIMEOUT, || {
        for other in &cluster.nodes[..VICTIM] {
            let member = node.member_status(&other.spec.name)?;
            if member["connected"] == true {
                return Err(member.to_string());
            }
        }
        Ok(())
    });
    assert_no_violations(
        &format!("{context}, read at ONE, alone"),
        &verify_all_keys(node, writers, Level::One),
    );
}
