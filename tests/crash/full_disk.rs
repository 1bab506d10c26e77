//! Fills a node's disk.
//!
//! Writes must be rejected with a clear error, reads must continue, and no acknowledged write may
//! be lost. Writes must resume without a restart once space is freed.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use coterie_proto::v1::Level;
use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use coterie_test_support::ledger::{Ledger, assert_no_violations};
use coterie_test_support::load::{
    Workload, WorkloadMix, acknowledged_count, new_writers, verify_all_keys,
};
use coterie_test_support::rng::SimRng;
use tonic::Code;

use crate::plan::TestPlan;
use crate::power_loss::SMALL_STORAGE_ARGS;
use crate::small_volumes::volume::Volume;

const MIB: usize = 1 << 20;
const DISK_BYTES: usize = 128 * MIB;
/// Size of a file that the test deletes to free space.
const BALLAST_BYTES: usize = 40 * MIB;
const RESERVE: &str = "--disk-reserve=12MiB";
const WRITERS: usize = 3;
const MAX_FILL_ATTEMPTS: usize = 20;

/// A workload of mostly large values, with so many distinct keys that the disk fills up before all
/// of them are written.
const FILL_MIX: WorkloadMix =
    WorkloadMix { keys: 10_000, large_per_mille: 700, deletes_per_mille: 0, ..WorkloadMix::MIXED };

#[test]
fn full_disk_rejects_writes_until_space_is_freed() {
    let plan = TestPlan::new("full_disk::full_disk_rejects_writes_until_space_is_freed", 1, 3);
    for _ in 0..plan.rounds {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut spec = small_disk_node_spec(root.path());
        let disk = FaultyDisk::attach(&mut spec, false);
        disk.inject_fault("size", &DISK_BYTES.to_string());
        run_full_disk_scenario(&plan, NodeProcess::new(spec));
    }
}

/// Regression test: with a very small `--disk-reserve`, sled ran out of space before it had written
/// its buffered rows, and the node failed. The node must now enforce a minimum reserve for sled.
#[test]
fn sled_gets_a_minimum_reserve() {
    let plan = TestPlan::new("full_disk::sled_gets_a_minimum_reserve", 1, 1);
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = small_disk_node_spec(root.path());
    spec.arguments.retain(|argument| argument != RESERVE);
    spec.arguments.extend(["--disk-reserve=1MiB", "--engine=sled"].map(str::to_owned));
    let disk = FaultyDisk::attach(&mut spec, false);
    disk.inject_fault("size", &DISK_BYTES.to_string());
    run_full_disk_scenario(&plan, NodeProcess::new(spec));
}

#[test]
fn deletes_and_drops_free_space_on_full_disk() {
    fill_and_drop_keyspace("quorum");
}

/// Regression test: puts into a strong keyspace used to ignore the reserve, and left no space for
/// deletes or drops.
#[test]
fn deletes_and_drops_free_space_after_strong_writes_fill_the_disk() {
    fill_and_drop_keyspace("strong");
}

/// On a full disk, deletes and keyspace drops must be accepted and must free space for new writes.
/// The engine's files do not shrink, so the freed space has to be reused within them.
fn fill_and_drop_keyspace(mode: &str) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = small_disk_node_spec(root.path());
    spec.arguments.retain(|argument| argument != RESERVE);
    spec.arguments.push("--disk-reserve=160MiB".to_owned());
    let disk = FaultyDisk::attach(&mut spec, false);
    disk.inject_fault("size", &(480 * MIB).to_string());
    let mut node = NodeProcess::new(spec);
    node.start();
    node.wait_ready();
    let create = |name: &str| {
        assert_eq!(run_coterie_cli(&node, &["keyspace", "create", name, "--mode", mode]).0, 0)
    };
    create("first");
    let accepted = put_until_full(&node, "first", 2000);
    assert!(accepted < 2000, "the disk did not fill up");
    // While the puts are being flushed, the node can reject any write as overloaded.
    let deleted = wait_for("the engine has caught up", WAIT_TIMEOUT, || {
        let reply = node.delete("/v1/kv/first/0");
        if reply.status == 429 { Err(reply.text()) } else { Ok(reply) }
    });
    deleted.expect_status(200);
    let dropped = run_coterie_cli(&node, &["keyspace", "drop", "first", "--yes"]);
    assert_eq!(dropped.0, 0, "{dropped:?}");
    // The trash frees no space, so follow the advice to purge it. A higher reserve keeps the disk
    // full meanwhile, because a flush may free a little.
    assert_eq!(run_coterie_cli(&node, &["config", "set", "disk-reserve", "1GiB"]).0, 0);
    let advice = wait_for("the status names the trash", WAIT_TIMEOUT, || {
        let findings = node.get("/v1/admin/overview").json()["findings"].clone();
        let full = findings.as_array().into_iter().flatten().find(|it| it["kind"] == "disk_full");
        let remedy = full.and_then(|finding| finding["remedy"].as_str());
        remedy.filter(|it| it.starts_with("The trash")).map(str::to_owned).ok_or(findings.clone())
    });
    let command = advice.split('`').find(|part| part.contains("--purge")).expect("a command");
    let arguments = command.split(' ').skip(1).map(|word| word.trim_matches('\''));
    let purged = run_coterie_cli(&node, &Vec::from_iter(arguments.chain(["--yes"])));
    assert_eq!(purged.0, 0, "{purged:?}");
    assert_eq!(run_coterie_cli(&node, &["config", "reset", "disk-reserve"]).0, 0);
    create("second");
    // The engine frees the dropped rows in the background, so the disk can fill up again before all
    // of their space is reusable.
    for key in 0..accepted / 2 {
        wait_until("the dropped keyspace's space is reused", WAIT_TIMEOUT, || {
            let reply = put_large_value(&node, "second", key);
            if reply.status == 200 { Ok(()) } else { Err((key, accepted, reply.text())) }
        });
    }
}

/// Regression test: each change of a TTL writes the value to the WAL again, but does not make the
/// memtable grow. Nothing truncated the WAL, so such changes used up the whole reserve.
#[test]
fn changes_of_a_ttl_do_not_use_up_the_reserve() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    spec.arguments = ["--wal-segment-size=8MiB", "--request-timeout=8s"].map(str::to_owned).into();
    let disk = FaultyDisk::attach(&mut spec, false);
    disk.inject_fault("size", &(320 * MIB).to_string());
    let mut node = NodeProcess::new(spec);
    node.start();
    node.wait_ready();
    let create = ["keyspace", "create", "locks", "--mode=strong", "--shards=1"];
    assert_eq!(run_coterie_cli(&node, &create).0, 0);
    assert!(put_until_full(&node, "locks", 2000) < 2000, "the disk did not fill up");

    let stream = TcpStream::connect(node.spec.client_address).expect("the node accepts clients");
    let mut replies = BufReader::new(&stream).lines();
    let mut send = |command: &str| {
        (&stream).write_all(format!("{command}\r\n").as_bytes()).expect("the connection is open");
        replies.next().expect("a reply").expect("the connection is open")
    };
    assert_eq!(send("SELECT locks"), "+OK");
    // Together, these write more than the size of the disk.
    for seconds in 1000..1450 {
        wait_until("the TTL is changed", WAIT_TIMEOUT, || {
            let reply = send(&format!("EXPIRE 0 {seconds}"));
            assert!(reply == ":1" || reply.starts_with("-OOM"), "{reply}");
            if reply == ":1" { Ok(()) } else { Err(reply) }
        });
    }
    let dropped = run_coterie_cli(&node, &["keyspace", "drop", "locks", "--purge", "--yes"]);
    assert_eq!(dropped.0, 0, "{dropped:?}");
}

/// Regression test: with sled's minimum reserve, TTL updates grew the data file until neither
/// deletes nor drops could be flushed. In addition, free space inside a small file never counted as
/// reusable.
#[test]
fn small_disk_recovers_after_large_values_were_rewritten() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    let arguments = [
        "--engine=sled",
        "--disk-reserve=32MiB",
        "--wal-segment-size=4MiB",
        "--request-timeout=8s",
    ];
    spec.arguments = arguments.map(str::to_owned).into();
    let disk = FaultyDisk::attach(&mut spec, false);
    disk.inject_fault("size", &(112 * MIB).to_string());
    let mut node = NodeProcess::new(spec);
    node.start();
    node.wait_ready();
    let create = ["keyspace", "create", "jobs", "--mode=strong", "--shards=1"];
    assert_eq!(run_coterie_cli(&node, &create).0, 0);
    let accepted = put_until_full(&node, "jobs", 2000);
    assert!((2..2000).contains(&accepted), "the disk was full after {accepted} values");

    let stream = TcpStream::connect(node.spec.client_address).expect("the node accepts clients");
    let mut replies = BufReader::new(&stream).lines();
    let mut send = |command: &str| {
        (&stream).write_all(format!("{command}\r\n").as_bytes()).expect("the connection is open");
        replies.next().expect("a reply").expect("the connection is open")
    };
    assert_eq!(send("SELECT jobs"), "+OK");
    for round in 0..400 {
        let reply = send(&format!("EXPIRE {} {}", round % accepted, 1000 + round));
        assert!(reply == ":1" || reply.starts_with("-OOM"), "{reply}");
        // Pace the changes, so that some of them arrive after a flush has truncated the WAL.
        std::thread::sleep(Duration::from_millis(10));
    }
    wait_until("a key is deleted", WAIT_TIMEOUT, || {
        let reply = send("DEL 0");
        if reply == ":1" { Ok(()) } else { Err(reply) }
    });
    let dropped = run_coterie_cli(&node, &["keyspace", "drop", "jobs", "--purge", "--yes"]);
    assert_eq!(dropped.0, 0, "{dropped:?}");
    for key in 0..4 {
        wait_until("writes resume", WAIT_TIMEOUT, || {
            let reply = put_large_value(&node, "default", key);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
}

#[test]
fn node_starts_on_a_disk_without_free_space() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    spec.arguments = vec!["--wal-segment-size=16MiB".to_owned()];
    let disk = FaultyDisk::attach(&mut spec, false);
    let mut node = NodeProcess::new(spec);
    node.start();
    node.wait_ready();
    assert_eq!(put_until_full(&node, "default", 1), 1);
    let used_bytes = |dir: &Path| -> u64 {
        let files = list_files(dir).into_iter().filter_map(|it| dir.join(it).metadata().ok());
        files.map(|metadata| metadata.blocks() * 512).sum()
    };
    // The first segment has 4 MiB.
    wait_until("the WAL has a spare segment", WAIT_TIMEOUT, || {
        let bytes = used_bytes(&disk.data.join("wal"));
        if bytes >= 20 << 20 { Ok(()) } else { Err(bytes) }
    });
    node.kill();
    disk.inject_fault("size", &(used_bytes(&disk.data) - MIB as u64).to_string());
    node.start();
    wait_until("the value is served", WAIT_TIMEOUT, || {
        let headers = [("accept", "application/octet-stream")];
        let reply = node.try_http_request("GET", "/v1/kv/default/0", &headers, b"");
        if reply.is_ok_and(|reply| reply.status == 200) { Ok(()) } else { Err(node.read_log()) }
    });
}

/// When a node's disk is full, the other nodes must take over the Raft groups that it leads.
#[test]
fn node_with_full_disk_gives_up_leadership() {
    let mut cluster = Cluster::prepare(3, &["--partitions=16", "--wal-segment-size=2MiB"]);
    let disk = FaultyDisk::attach(&mut cluster.nodes[2].spec, false);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let put = |node: &NodeProcess, key: usize, value: &[u8]| {
        let headers = [("content-type", "application/octet-stream")];
        wait_until("a strong keyspace accepts a write", WAIT_TIMEOUT, || {
            let path = format!("/v1/kv/firm/{key}");
            let reply = node.try_http_request("PUT", &path, &headers, value);
            let reply = reply.map_err(|error| error.to_string())?;
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    };
    wait_until("the third node leads groups", WAIT_TIMEOUT, || {
        let led = cluster.nodes[2].status()?["raft"]["led"].clone();
        if led.as_u64() > Some(0) { Ok(()) } else { Err(led) }
    });
    disk.inject_fault("size", "1");
    let value = vec![7; 200 << 10];
    (0..64).for_each(|key| put(&cluster.nodes[0], key, &value));
    wait_until("the disk is full", WAIT_TIMEOUT, || check_reports_full_disk(&cluster.nodes[2]));
    (0..64).for_each(|key| put(&cluster.nodes[1], key, b"later"));
    disk.clear_fault("size");
    wait_until("the node catches up", WAIT_TIMEOUT, || {
        // If the disk filled up during a flush, the node is restarting.
        let path = "/v1/kv/firm/63?consistency=stale&max_staleness=1s";
        let read = cluster.nodes[2].try_http_request("GET", path, &[], b"");
        let read = read.map_err(|error| error.to_string())?;
        if read.status == 200 { Ok(()) } else { Err(read.text()) }
    });
}

/// Writes up to `count` large values, until the disk is full. Returns the number that were
/// accepted.
fn put_until_full(node: &NodeProcess, keyspace: &str, count: usize) -> usize {
    (0..count)
        .find(|key| {
            wait_for("the write succeeds or the disk is full", WAIT_TIMEOUT, || {
                let reply = put_large_value(node, keyspace, *key);
                match reply.status {
                    200 => Ok(false),
                    507 => Ok(true),
                    _ => Err(reply.text()),
                }
            })
        })
        .unwrap_or(count)
}

fn put_large_value(node: &NodeProcess, keyspace: &str, key: usize) -> HttpReply {
    let headers = [("content-type", "application/octet-stream")];
    let value = SimRng::new(key as u64).random_bytes(400 << 10);
    node.http_request("PUT", &format!("/v1/kv/{keyspace}/{key}"), &headers, &value)
}

/// Runs the full-disk scenario on a real, small file system instead of the simulated disk.
#[test]
#[ignore = "needs root: mounts a small file system"]
fn disk_full() {
    let plan = TestPlan::new("full_disk::disk_full", 1, 1);
    let root = tempfile::tempdir().expect("a temporary directory");
    let volume = Volume::tmpfs(DISK_BYTES);
    let spec = NodeSpec { data_dir: volume.path(), ..small_disk_node_spec(root.path()) };
    run_full_disk_scenario(&plan, NodeProcess::new(spec));
}

fn small_disk_node_spec(root: &Path) -> NodeSpec {
    let mut spec = NodeSpec::new(root, "n1", &[]);
    let arguments =
        SMALL_STORAGE_ARGS.into_iter().filter(|argument| !argument.contains("disk-reserve"));
    spec.arguments = arguments.chain([RESERVE]).map(str::to_owned).collect();
    spec
}

fn run_full_disk_scenario(plan: &TestPlan, mut node: NodeProcess) {
    let mut writers = new_writers(WRITERS, &plan.rng());
    let ballast = node.spec.data_dir.join("ballast");
    fs::write(&ballast, vec![1; BALLAST_BYTES]).expect("ballast");
    node.start();
    node.wait_ready();
    // A checkpoint deletes WAL segments and frees some space, so keep writing until the disk stays
    // full.
    for attempt in 0.. {
        assert!(attempt < MAX_FILL_ATTEMPTS, "the disk does not stay full");
        let load = Workload::start(std::slice::from_ref(&node), writers, FILL_MIX, false);
        wait_until("the disk is full", 2 * WAIT_TIMEOUT, || check_reports_full_disk(&node));
        let (returned, violations) = load.finish();
        writers = returned;
        assert_no_violations("while the disk filled up", &violations);
        if is_write_rejected(&node, &format!("refused-{attempt}")) {
            break;
        }
    }
    assert_no_violations("on a full disk", &verify_all_keys(&node, &mut writers, Level::Quorum));
    // Free some disk space by deleting the ballast file. Writes must resume without a restart.
    fs::remove_file(&ballast).expect("ballast");
    wait_until("writes resume", WAIT_TIMEOUT, || {
        let reply = node.put("/kv/again", "v");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    assert_no_violations(
        "after freeing space",
        &verify_all_keys(&node, &mut writers, Level::Quorum),
    );
    let warnings = node.status().expect("a status")["warnings"].to_string();
    assert!(!warnings.contains("full"), "{warnings}");
    node.kill();
    node.start();
    node.wait_ready();
    assert_no_violations("after a kill", &verify_all_keys(&node, &mut writers, Level::Quorum));
    assert!(acknowledged_count(&writers) > 0, "nothing was written");
}

fn check_reports_full_disk(node: &NodeProcess) -> Result<(), String> {
    let warnings = node.status()?["warnings"].to_string();
    if warnings.contains("disk is full") { Ok(()) } else { Err(warnings) }
}

/// Returns whether both HTTP and gRPC reject a write of a new key. If so, asserts that they report
/// a full disk and that the write had no effect.
fn is_write_rejected(node: &NodeProcess, key: &str) -> bool {
    let path = format!("/kv/{key}");
    let reply = wait_for("the engine has caught up", WAIT_TIMEOUT, || {
        let reply = node.put(&path, "v");
        if reply.status == 429 { Err(reply.text()) } else { Ok(reply) }
    });
    if reply.status == 200 {
        return false;
    }
    let reply = reply.expect_status(507).json();
    assert_eq!((&reply["code"], &reply["outcome"]), (&"disk_full".into(), &"failed".into()));
    let grpc = node.grpc_clients();
    let attempt = Ledger::default().record_attempt(key, Some(10));
    let write = coterie_test_support::load::send_write(
        grpc.kv(),
        key,
        attempt,
        Level::Quorum,
        String::new(),
    );
    let Err(status) = grpc.block_on(write) else { return false };
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert_eq!(status.metadata().get("coterie-code").expect("a trailer"), "disk_full");
    assert_eq!(status.metadata().get("coterie-outcome").expect("a trailer"), "failed");
    node.get(&path).expect_status(404);
    true
}
