//! Nodes with different storage engines in one cluster, and the way from one engine to the other.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use crate::harness::{Cluster, NodeProcess};

const KEYS: usize = 50;

#[test]
fn a_stopped_node_is_migrated_and_has_its_rows_without_the_others() {
    let mut cluster = Cluster::prepare(2, &["--partitions=16", "--replication-factor=2"]);
    let key_file = cluster.nodes[1].spec.data_dir.with_extension("key");
    fs::write(&key_file, "5a".repeat(32)).expect("a key");
    fs::set_permissions(&key_file, Permissions::from_mode(0o600)).expect("a file of ours");
    let encrypted = format!("--encryption-key-file={}", key_file.display());
    cluster.nodes[1].spec.arguments.extend([encrypted, "--engine=sled".to_owned()]);
    cluster.nodes[0].spec.arguments.push("--engine=fjall".to_owned());
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_formed();
    for key in 0..KEYS {
        cluster.nodes[0].put(&format!("/kv/{key}?level=all"), &key.to_string()).expect(200);
    }
    let (code, _, said) = migrate(&cluster.nodes[1]);
    assert!(code == 1 && said.contains("another process"), "{code}: {said}");
    cluster.nodes.iter_mut().for_each(|node| assert!(node.terminate().success()));

    let node = &mut cluster.nodes[1];
    assert!(migrate(node).1.contains("has fjall now"));
    assert!(migrate(node).1.contains("has fjall already"));
    node.spec.arguments.pop();
    node.start();
    node.wait_ready();
    for key in 0..KEYS {
        assert_eq!(
            node.get(&format!("/kv/{key}?level=one")).expect(200).json()["value"],
            key.to_string()
        );
    }
    assert!(node.spec.data_dir.join("engine/tables").exists());
}

#[test]
fn a_compaction_gives_back_the_room_of_rows_that_were_deleted_from_sled() {
    let mut cluster = Cluster::start_with(1, &["--replication-factor=1", "--engine=sled"]);
    let node = &mut cluster.nodes[0];
    for key in 0..KEYS {
        node.put(&format!("/kv/{key}"), &"v".repeat(500_000)).expect(200);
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
    let (code, out, said) = engine(node, &["compact"]);
    assert!(code == 0 && out.contains("has new files now"), "{code}: {out} {said}");
    assert!(file_bytes() < before / 2, "{} bytes of {before} stay", file_bytes());
    node.start();
    node.wait_ready();
    assert_eq!(node.get("/kv/0").expect(200).json()["value"], "v".repeat(500_000));
    node.get("/kv/1").expect(404);
}

fn migrate(node: &NodeProcess) -> (i32, String, String) {
    engine(node, &["migrate", "--to", "fjall"])
}

fn engine(node: &NodeProcess, arguments: &[&str]) -> (i32, String, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_coterie"));
    command.arg("engine").args(arguments).arg("--data-dir").arg(&node.spec.data_dir);
    let output = command.output().expect("the coterie binary runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().expect("an exit code"), text(&output.stdout), text(&output.stderr))
}
