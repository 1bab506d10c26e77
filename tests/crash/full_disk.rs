//! A disk that fills up: writes are refused in plain words, reads go on, nothing acknowledged is
//! lost, and once there is room again writes go on without a restart.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use coterie::proto::v1::Level;
use tonic::Code;

use crate::disk::Disk;
use crate::harness::{Cluster, NodeProcess, NodeSpec, PATIENCE, coterie, wait_for, wait_until};
use crate::ledger::{Ledger, check_none};
use crate::load::{Load, Shape, acknowledged, read_back, writers};
use crate::plan::Plan;
use crate::power_loss::SMALL_TABLES;

const MIB: usize = 1 << 20;
const DISK_BYTES: usize = 96 * MIB;
/// What stands in the way, and goes when there is to be room again.
const BALLAST_BYTES: usize = 40 * MIB;
const RESERVE: &str = "--disk-reserve-bytes=12MiB";
const WRITERS: usize = 3;
const FILLINGS_MAX: usize = 20;

/// So many keys that the disk is full before all are written.
const FILLING: Shape =
    Shape { keys: 10_000, large_per_mille: 700, deletes_per_mille: 0, ..Shape::MIXED };

#[test]
fn a_full_disk_refuses_writes_until_there_is_room() {
    let plan = Plan::of("full_disk::a_full_disk_refuses_writes_until_there_is_room", 1, 3);
    for _ in 0..plan.rounds {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut spec = small_node(root.path());
        let disk = Disk::under(&mut spec, false);
        disk.order("size", &DISK_BYTES.to_string());
        check_full_disk(&plan, NodeProcess::new(spec));
    }
}

/// sled used to meet the full disk with the rows in its buffers, and the node failed.
#[test]
fn sled_gets_the_reserve_that_it_needs_whatever_is_set() {
    let plan = Plan::of("full_disk::sled_gets_the_reserve_that_it_needs_whatever_is_set", 1, 1);
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = small_node(root.path());
    spec.arguments.retain(|it| it != RESERVE);
    spec.arguments.extend(["--disk-reserve-bytes=1MiB", "--engine=sled"].map(str::to_owned));
    let disk = Disk::under(&mut spec, false);
    disk.order("size", &DISK_BYTES.to_string());
    check_full_disk(&plan, NodeProcess::new(spec));
}

/// The engine's files keep their size, so what is dropped is room within them.
#[test]
fn deletes_and_drops_on_a_full_disk_make_room_for_new_rows() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = small_node(root.path());
    spec.arguments.retain(|it| it != RESERVE);
    spec.arguments.push("--disk-reserve-bytes=160MiB".to_owned());
    let disk = Disk::under(&mut spec, false);
    disk.order("size", &(480 * MIB).to_string());
    let mut node = NodeProcess::new(spec);
    node.start();
    node.wait_ready();
    let create = |name: &str| assert_eq!(coterie(&node, &["keyspace", "create", name]).0, 0);
    create("first");
    let taken = put_until_full(&node, "first", 2000);
    assert!(taken < 2000, "the disk did not fill up");
    node.delete("/v1/first/0").expect(200);
    let dropped = coterie(&node, &["keyspace", "drop", "first", "--yes"]);
    assert_eq!(dropped.0, 0, "{dropped:?}");
    wait_until("writes go on", PATIENCE, || {
        let reply = node.put("/kv/again", "v");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    create("second");
    assert_eq!(put_until_full(&node, "second", taken / 2), taken / 2, "of {taken}");
}

/// The others go on with what the node has led, once its log takes nothing more.
#[test]
fn a_node_without_room_leaves_its_groups_to_the_others() {
    let mut cluster = Cluster::prepare(3, &["--partitions=16", "--wal-segment-bytes=2MiB"]);
    let disk = Disk::under(&mut cluster.nodes[2].spec, false);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_formed();
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(coterie(&cluster.nodes[0], &create).0, 0);
    let put = |node: &NodeProcess, key: usize, value: &[u8]| {
        let headers = [("content-type", "application/octet-stream")];
        wait_until("a strong keyspace takes a write", PATIENCE, || {
            let path = format!("/v1/firm/{key}");
            let reply = node.try_http("PUT", &path, &headers, value);
            let reply = reply.map_err(|error| error.to_string())?;
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    };
    wait_until("the third node leads groups", PATIENCE, || {
        let led = cluster.nodes[2].status()?["raft"]["led"].clone();
        if led.as_u64() > Some(0) { Ok(()) } else { Err(led) }
    });
    disk.order("size", "1");
    let value = vec![7; 200 << 10];
    (0..64).for_each(|key| put(&cluster.nodes[0], key, &value));
    is_full(&cluster.nodes[2]).expect("its disk is full by now");
    (0..64).for_each(|key| put(&cluster.nodes[1], key, b"later"));
    disk.rescind("size");
    wait_until("it follows again", PATIENCE, || {
        let read = cluster.nodes[2].get("/v1/firm/63?consistency=stale&max_staleness=1s");
        if read.status == 200 { Ok(()) } else { Err(read.text()) }
    });
}

/// Puts large values until the disk is full, or so many are there; returns how many were taken.
fn put_until_full(node: &NodeProcess, keyspace: &str, count: usize) -> usize {
    let headers = [("content-type", "application/octet-stream")];
    let value = vec![7; 400 << 10];
    (0..count)
        .find(|key| {
            let path = format!("/v1/{keyspace}/{key}");
            wait_for("the value is taken or not", PATIENCE, || {
                let reply = node.http("PUT", &path, &headers, &value);
                match reply.status {
                    200 => Ok(false),
                    507 => Ok(true),
                    _ => Err(reply.text()),
                }
            })
        })
        .unwrap_or(count)
}

#[test]
#[ignore = "needs root: mounts a small file system"]
fn disk_full() {
    let plan = Plan::of("full_disk::disk_full", 1, 1);
    let root = tempfile::tempdir().expect("a temporary directory");
    let spec = small_node(root.path());
    let _mounted = Mounted::at(&spec.data_dir);
    check_full_disk(&plan, NodeProcess::new(spec));
}

fn small_node(root: &Path) -> NodeSpec {
    let mut spec = NodeSpec::new(root, "n1", &[]);
    let arguments = SMALL_TABLES.into_iter().filter(|it| !it.contains("disk-reserve"));
    spec.arguments = arguments.chain([RESERVE]).map(str::to_owned).collect();
    spec
}

fn check_full_disk(plan: &Plan, mut node: NodeProcess) {
    let mut crew = writers(WRITERS, &plan.dice());
    let ballast = node.spec.data_dir.join("ballast");
    fs::write(&ballast, vec![1; BALLAST_BYTES]).expect("ballast");
    node.start();
    node.wait_ready();
    // A checkpoint frees segments of the log, so a disk that was full may have some room again.
    for filling in 0.. {
        assert!(filling < FILLINGS_MAX, "the disk does not stay full");
        let load = Load::start(std::slice::from_ref(&node), crew, FILLING, false);
        wait_until("the disk is full", 2 * PATIENCE, || is_full(&node));
        let (returned, complaints) = load.finish();
        crew = returned;
        check_none("while the disk filled up", &complaints);
        if is_refused(&node, &format!("refused-{filling}")) {
            break;
        }
    }
    check_none("on a full disk", &read_back(&node, &mut crew, Level::Quorum));
    fs::remove_file(&ballast).expect("ballast");
    wait_until("writes go on", PATIENCE, || {
        let reply = node.put("/kv/again", "v");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    check_none("with room again", &read_back(&node, &mut crew, Level::Quorum));
    let warnings = node.status().expect("a status")["warnings"].to_string();
    assert!(!warnings.contains("full"), "{warnings}");
    node.kill();
    node.start();
    node.wait_ready();
    check_none("after a kill", &read_back(&node, &mut crew, Level::Quorum));
    assert!(acknowledged(&crew) > 0, "nothing was written");
}

fn is_full(node: &NodeProcess) -> Result<(), String> {
    let warnings = node.status()?["warnings"].to_string();
    if warnings.contains("disk is full") { Ok(()) } else { Err(warnings) }
}

/// Whether both interfaces refuse a new key. They must then say that the disk is full, and the
/// write must have no effect.
fn is_refused(node: &NodeProcess, key: &str) -> bool {
    let path = format!("/kv/{key}");
    let reply = wait_for("the engine has caught up", PATIENCE, || {
        let reply = node.put(&path, "v");
        if reply.status == 429 { Err(reply.text()) } else { Ok(reply) }
    });
    if reply.status == 200 {
        return false;
    }
    let reply = reply.expect(507).json();
    assert_eq!((&reply["code"], &reply["outcome"]), (&"disk_full".into(), &"failed".into()));
    let grpc = node.grpc();
    let attempt = Ledger::default().attempt(key, Some(10));
    let write = crate::load::write(grpc.kv(), key, attempt, Level::Quorum, String::new());
    let Err(status) = grpc.wait(write) else { return false };
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert_eq!(status.metadata().get("coterie-code").expect("a trailer"), "disk_full");
    assert_eq!(status.metadata().get("coterie-outcome").expect("a trailer"), "failed");
    node.get(&path).expect(404);
    true
}

/// A small file system in memory; unmounted when dropped.
struct Mounted {
    at: PathBuf,
}

impl Mounted {
    fn at(dir: &Path) -> Self {
        fs::create_dir_all(dir).expect("a directory");
        let size = format!("size={DISK_BYTES}");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(dir);
        assert!(mount.status().expect("mount runs").success(), "needs root");
        Mounted { at: dir.to_owned() }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Lazily, since a node that is still being killed may hold files open.
        let unmounted = Command::new("umount").arg("-l").arg(&self.at).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} is still mounted", self.at.display());
        }
    }
}
