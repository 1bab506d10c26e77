//! Clusters with mixed storage engines, and the conversion and compaction of an engine at startup.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use coterie_test_support::harness::{Cluster, NodeProcess};

const KEYS: usize = 100;

#[test]
fn conversion_preserves_encrypted_rows_and_the_incarnation() {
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
    let incarnation = cluster.nodes[1].status().expect("a status")["incarnation"].take();
    assert!(!incarnation.is_null());

    // Only the first restart converts: the second repeats the setting, and the third omits it.
    for setting in ["--engine=lsm", "--engine=lsm", "--compact-engine"] {
        let node = &mut cluster.nodes[1];
        assert!(node.terminate().success());
        node.spec.arguments.pop();
        node.spec.arguments.push(setting.to_owned());
        node.start();
        cluster.wait_until_formed();
        let status = cluster.nodes[1].status().expect("a status");
        assert_eq!(status["engine"]["name"], "lsm");
        assert_eq!(status["incarnation"], incarnation);
        assert_eq!(count_rewrites(&cluster.nodes[1]), 1);
    }
    assert!(cluster.nodes[0].terminate().success());
    let node = &cluster.nodes[1];
    for key in 0..KEYS {
        assert_eq!(
            node.get(&format!("/kv/{key}?level=one")).expect_status(200).json()["value"],
            key.to_string()
        );
    }
    assert!(node.spec.data_dir.join("engine/tree-00/tables").exists());
}

#[test]
fn sled_compaction_reclaims_space_of_deleted_rows() {
    let mut cluster = Cluster::start_with(1, &["--replication-factor=1", "--engine=sled"]);
    let node = &mut cluster.nodes[0];
    for key in 0..KEYS {
        node.put(&format!("/kv/{key}?timeout=8s"), &"v".repeat(500_000)).expect_status(200);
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
    node.spec.arguments.push("--compact-engine".to_owned());
    node.start();
    node.wait_ready();
    assert!(file_bytes() < before / 2, "{} of {before} bytes remain", file_bytes());
    assert!(node.terminate().success());
    node.start();
    node.wait_ready();
    assert_eq!(count_rewrites(node), 1, "compact files must not be rewritten");
    assert_eq!(node.get("/kv/0").expect_status(200).json()["value"], "v".repeat(500_000));
    node.get("/kv/1").expect_status(404);
}

fn count_rewrites(node: &NodeProcess) -> usize {
    node.read_log().matches("rewrote the storage engine").count()
}
