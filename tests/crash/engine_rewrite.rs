//! Changes a node's storage engine while it loses power, or while its disk is too small or fails.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};

const KEYS: usize = 20;

fn value_of(key: usize) -> String {
    key.to_string().repeat(10_000)
}

fn start_with_engine(node: &mut NodeProcess, engine: &str) {
    node.spec.arguments.retain(|argument| !argument.starts_with("--engine="));
    node.spec.arguments.push(format!("--engine={engine}"));
    node.start();
}

/// Leaves the node stopped, with its rows in sled.
fn populate(node: &mut NodeProcess) {
    start_with_engine(node, "sled");
    node.wait_ready();
    for key in 0..KEYS {
        node.put(&format!("/kv/{key}?timeout=8s"), &value_of(key)).expect_status(200);
    }
    assert!(node.terminate().success());
}

fn assert_serves_all_rows(node: &mut NodeProcess, engine: &str) {
    node.wait_ready();
    let status = node.status().expect("a status");
    assert_eq!(status["engine"]["name"], engine, "{status}");
    assert!(node.get("/metrics").text().contains(r#"condition="data_lost",member=""} 0"#));
    for key in 0..KEYS {
        assert_eq!(
            node.get(&format!("/kv/{key}")).expect_status(200).json()["value"],
            value_of(key)
        );
    }
    assert!(!node.spec.data_dir.join("engine.partial").exists());
}

/// Kills the node as soon as `file` exists, or else once it has started.
pub(crate) fn kill_when_file_appears(node: &mut NodeProcess, file: &str) {
    let started = Instant::now();
    while !node.spec.data_dir.join(file).exists()
        && TcpStream::connect(node.spec.client_address).is_err()
    {
        assert!(started.elapsed() < 2 * WAIT_TIMEOUT, "{file} did not appear");
        std::thread::sleep(Duration::from_millis(1));
    }
    node.kill();
}

#[test]
fn power_loss_during_conversion_loses_no_rows() {
    let mut cluster = Cluster::prepare(1, &["--replication-factor=1", "--partitions=4"]);
    let node = &mut cluster.nodes[0];
    populate(node);
    let disk = FaultyDisk::attach(&mut node.spec, true);
    disk.mark_all_synced();
    for engine in ["lsm", "sled"] {
        // Lose power during the copy, and then right after the commit point.
        for file in ["engine.partial/checkpoint-mark", "engine.complete"] {
            start_with_engine(node, engine);
            kill_when_file_appears(node, file);
            disk.lose_power();
            disk.mark_all_synced();
        }
        node.start();
        assert_serves_all_rows(node, engine);
        node.kill();
    }
}

#[test]
fn node_keeps_its_engine_and_warns_if_the_copy_cannot_be_written() {
    let arguments = [
        "--replication-factor=1",
        "--partitions=4",
        "--disk-reserve=32MiB",
        "--wal-segment-size=1MiB",
    ];
    let mut cluster = Cluster::prepare(1, &arguments);
    let node = &mut cluster.nodes[0];
    populate(node);
    let disk = FaultyDisk::attach(&mut node.spec, false);
    let size = (48 << 20).to_string();
    for (fault, argument, reason) in
        [("size", &*size, "free disk space"), ("eio", "sync engine.partial/", "check the disk")]
    {
        disk.inject_fault(fault, argument);
        start_with_engine(node, "lsm");
        assert_serves_all_rows(node, "sled");
        wait_until("the status and the metric report the failure", WAIT_TIMEOUT, || {
            let status = node.status().expect("a status")["warnings"].to_string();
            let metrics = node.get("/metrics").text();
            let is_set =
                |line: &str| line.contains("engine_rewrite_failed") && line.ends_with(" 1");
            if status.contains(reason) && metrics.lines().any(is_set) {
                Ok(())
            } else {
                Err(status)
            }
        });
        disk.clear_fault(fault);
        wait_until("the old engine accepts a write", WAIT_TIMEOUT, || {
            let reply = node.put(&format!("/kv/{fault}"), "v");
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
        node.kill();
    }
    node.start();
    assert_serves_all_rows(node, "lsm");
    node.get("/kv/size").expect_status(200);
    node.get("/kv/eio").expect_status(200);
}
