//! Deletes, moves and replaces the files of a running node, which must keep every acknowledged write.

use std::fs::{self, File};
use std::process::Command;

use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::file_faults::model::write_until_acknowledged;
use crate::plan::stop_gracefully;

const ARGUMENTS: [&str; 4] =
    ["--partitions=4", "--wal-segment-size=1MiB", "--max-value-size=256KiB", "--disk-reserve=1MiB"];

const SAVED: &str = "saved the node's data";

/// A single node with rows in both its engine and its WAL.
struct Fixture {
    cluster: Cluster,
    acknowledged: Vec<String>,
}

impl Fixture {
    fn start(arguments: &[&str]) -> Fixture {
        let cluster = Cluster::start_with(1, &[&ARGUMENTS[..], arguments].concat());
        run(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode=strong", "--shards=1"]);
        let mut fixture = Fixture { cluster, acknowledged: Vec::new() };
        fixture.write_keys();
        for _ in 0..8 {
            write_until_acknowledged(fixture.node(), "/kv/filler", Some(&"x".repeat(200 << 10)));
        }
        stop_gracefully(fixture.node());
        fixture.node().start();
        fixture.write_keys();
        run_in_data_dir(fixture.node(), "cp -a . ../old || true");
        fixture.write_keys();
        fixture
    }

    fn node(&mut self) -> &mut NodeProcess {
        &mut self.cluster.nodes[0]
    }

    fn next_path(&self) -> String {
        let number = self.acknowledged.len();
        format!("/v1/kv/{}/key-{number}", ["default", "firm"][number % 2])
    }

    fn write_keys(&mut self) {
        for _ in 0..4 {
            let path = self.next_path();
            write_until_acknowledged(self.node(), &path, Some("kept"));
            self.acknowledged.push(path);
        }
    }

    fn write_until_rejected(&mut self) {
        let value = "kept".repeat(10_000);
        wait_until("a write is rejected", WAIT_TIMEOUT, || {
            let path = self.next_path();
            let headers = [("content-type", "application/octet-stream")];
            let reply = self.node().try_http_request("PUT", &path, &headers, value.as_bytes());
            if !reply.is_ok_and(|reply| reply.status == 200) {
                return Ok(());
            }
            self.acknowledged.push(path);
            Err("it was acknowledged")
        });
    }

    fn kill_and_check(&mut self) {
        wait_for_log(self.node(), SAVED);
        self.node().kill();
        self.node().start();
        self.check();
    }

    fn check(&mut self) {
        self.node().wait_ready();
        for path in &self.acknowledged {
            let reply = wait_for("the key is read", WAIT_TIMEOUT, || {
                let reply = self.cluster.nodes[0].get(path);
                if reply.status < 500 { Ok(reply) } else { Err(reply.text()) }
            });
            assert!(reply.expect_status(200).text().contains("kept"), "{path}");
        }
    }
}

fn run(node: &NodeProcess, arguments: &[&str]) -> String {
    wait_for("the command succeeds", WAIT_TIMEOUT, || {
        let (code, out, error) = run_coterie_cli(node, arguments);
        if code == 0 { Ok(out) } else { Err(error) }
    })
}

/// Pauses the node meanwhile, so that the script does not race with its recovery.
fn run_in_data_dir(node: &NodeProcess, script: &str) {
    node.pause();
    let status = Command::new("sh").args(["-ec", script]).current_dir(&node.spec.data_dir).status();
    node.resume();
    assert!(status.expect("a shell").success(), "{script}");
}

fn wait_for_log(node: &NodeProcess, text: &str) {
    wait_until(text, WAIT_TIMEOUT, || {
        node.read_log().contains(text).then_some(()).ok_or("not yet")
    });
}

fn check_under_writes(arguments: &[&str], script: &str) {
    println!("{arguments:?}: {script}");
    let mut fixture = Fixture::start(arguments);
    run_in_data_dir(fixture.node(), script);
    fixture.write_until_rejected();
    fixture.kill_and_check();
}

#[test]
fn deleted_wal_loses_no_write() {
    check_under_writes(&[], "rm wal/*");
}

#[test]
fn truncated_wal_loses_no_write() {
    check_under_writes(&[], "truncate -s 0 wal/*");
}

#[test]
fn flush_into_a_deleted_file_loses_no_write() {
    check_under_writes(&["--engine=sled", "--max-memtable-age=100ms"], "rm engine/db");
}

#[test]
fn idle_node_restores_its_data_directory() {
    let mut fixture = Fixture::start(&["--engine=lsm"]);
    run_in_data_dir(fixture.node(), "rm -r $PWD");
    wait_for_log(fixture.node(), "restarting the node");
    fixture.check();
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn idle_node_reports_truncated_engine_files() {
    for (engine, files) in [("--engine=sled", "engine/db"), ("--engine=lsm", "engine/*/tables/*")] {
        let mut fixture = Fixture::start(&[engine]);
        run_in_data_dir(fixture.node(), &format!("truncate -s 0 {files}"));
        wait_for_log(fixture.node(), "--salvage");
    }
}

#[test]
fn stopping_node_restores_its_keys_and_identity() {
    let mut cluster = Cluster::prepare(1, &[&ARGUMENTS[..], &["--secure"]].concat());
    let node = &mut cluster.nodes[0];
    let as_node = format!("--as-node={}", node.spec.data_dir.display());
    node.start();
    run(node, &[&as_node, "put", "key", "kept"]);
    run_in_data_dir(node, "rm -r keys identity.json*");
    stop_gracefully(node);
    node.start();
    assert!(run(node, &[&as_node, "get", "key"]).contains("kept"));
    assert!(node.spec.data_dir.join("keys/ca.key").exists());
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn every_loss_with_each_engine() {
    for engine in ["--engine=sled", "--engine=lsm"] {
        for script in [
            "mv wal ../moved",
            "rm -r wal; cp -a ../old/wal .",
            "cp ../old/wal/*.log wal",
            "rm -f engine/db engine/*/tables/*",
            "rm -rf engine/db engine/tree-00",
            "rm -r engine",
            "rm -r engine; cp -a ../old/engine .",
            "rm wal/*.new; truncate -s 0 wal/*.log",
            "rm LOCK",
            "rm -r $PWD",
            "mv $PWD ../moved; cp -a ../old $PWD",
        ] {
            check_under_writes(&[engine], script);
        }
        check_under_writes(&[engine, "--max-memtable-age=100ms"], "rm -r $PWD");
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn node_keeps_its_files_open_until_it_can_restore_them() {
    let mut fixture = Fixture::start(&[]);
    let node = fixture.node();
    node.kill();
    let disk = FaultyDisk::attach(&mut node.spec, false);
    node.start();
    fixture.write_keys();
    let node = fixture.node();
    let other_lock = File::create(disk.data.join("other")).expect("a file");
    other_lock.lock().expect("locked");
    run_in_data_dir(node, "mv other LOCK; rm wal/*");
    wait_for_log(node, "stop that process");
    disk.inject_fault("size", "1");
    drop(other_lock);
    wait_for_log(node, "add or free disk space");
    disk.clear_all_faults();
    fixture.kill_and_check();
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn deleted_hints_are_restored() {
    let mut cluster = Cluster::start_with(3, &ARGUMENTS);
    cluster.nodes[2].kill();
    let node = &cluster.nodes[0];
    let hints = wait_for("a hint is stored", WAIT_TIMEOUT, || {
        write_until_acknowledged(node, "/kv/key", Some("hinted"));
        let mut files = list_files(&node.spec.data_dir).into_iter();
        let file = files.find(|file| file.starts_with("hints"));
        let file = file.map(|file| node.spec.data_dir.join(file));
        file.filter(|file| file.metadata().is_ok_and(|it| it.len() > 0)).ok_or("no file")
    });
    let stored = fs::read(&hints).expect("readable");
    run_in_data_dir(node, "rm -r hints");
    wait_for_log(node, SAVED);
    assert!(fs::read(&hints).expect("restored").starts_with(&stored));
}
