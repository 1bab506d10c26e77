//! Clusters with mixed storage engines, engine migration and offline compaction.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{Cluster, NodeProcess};

const KEYS: usize = 50;

#[test]
fn offline_engine_migration_preserves_rows() {
    let mut cluster = Cluster::prepare(2, &["--partitions=16", "--replication-factor=2"]);
    let key_file = cluster.nodes[1].spec.data_dir.with_extension("key");
    fs::write(&key_file, "5a".repeat(32)).expect("a key");
    fs::set_permissions(&key_file, Permissions::from_mode(0o600)).expect("a file of ours");
    let encrypted = format!("--encryption-key-file={}", key_file.display());
    cluster.nodes[1].spec.arguments.extend([encrypted, "--engine=sled".to_owned()]);
    cluster.nodes[0].spec.arguments.push("--engine=lsm".to_owned());
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    for key in 0..KEYS {
        cluster.nodes[0].put(&format!("/kv/{key}?level=all"), &key.to_string()).expect_status(200);
    }
    let (code, _, stderr) = migrate_to_lsm(&cluster.nodes[1]);
    assert!(code == 1 && stderr.contains("another process"), "{code}: {stderr}");
    cluster.nodes.iter_mut().for_each(|node| assert!(node.terminate().success()));

    let node = &mut cluster.nodes[1];
    assert!(migrate_to_lsm(node).1.contains(" to lsm: "));
    assert!(migrate_to_lsm(node).1.contains("already uses lsm"));
    node.spec.arguments.pop();
    node.start();
    node.wait_ready();
    for key in 0..KEYS {
        assert_eq!(
            node.get(&format!("/kv/{key}?level=one")).expect_status(200).json()["value"],
            key.to_string()
        );
    }
    assert!(node.spec.data_dir.join("engine/tables").exists());
}

#[test]
fn sled_compaction_reclaims_space_of_deleted_rows() {
    let mut cluster = Cluster::start_with(1, &["--replication-factor=1", "--engine=sled"]);
    let node = &mut cluster.nodes[0];
    for key in 0..KEYS {
        node.put(&format!("/kv/{key}"), &"v".repeat(500_000)).expect_status(200);
    }
    assert!(node.terminate().success());
    node.start();
    node.wait_ready();
    for key in 1..KEYS {
        assert!(node.delete(&format!("/kv/{key}")).status < 300);
    }
    assert!(node.terminate().success());

    let file = node.spec.data_dir.join("engine/db");
    let file_bytes = || file.metadata().expect("sled's file").len();
    let before = file_bytes();
    let (code, out, stderr) = run_engine_command(node, &["compact"]);
    assert!(code == 0 && out.contains("compacted "), "{code}: {out} {stderr}");
    assert!(file_bytes() < before / 2, "{} of {before} bytes remain", file_bytes());
    node.start();
    node.wait_ready();
    assert_eq!(node.get("/kv/0").expect_status(200).json()["value"], "v".repeat(500_000));
    node.get("/kv/1").expect_status(404);
}

pub(crate) fn migrate_to_lsm(node: &NodeProcess) -> (i32, String, String) {
    run_engine_command(node, &["migrate", "--to", "lsm"])
}

/// Runs a `coterie` storage engine command for `node`. Returns its exit code, stdout and stderr.
fn run_engine_command(node: &NodeProcess, arguments: &[&str]) -> (i32, String, String) {
    let mut command = coterie_command();
    command.arg("engine").args(arguments).arg("--data-dir").arg(&node.spec.data_dir);
    let output = command.output().expect("the coterie binary runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().expect("an exit code"), text(&output.stdout), text(&output.stderr))
}
