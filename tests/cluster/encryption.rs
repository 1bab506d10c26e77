//! Nodes that encrypt their data directories.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_until};

const VALUE: &str = "a-value-that-nobody-else-may-read";

/// How long old rows may take to be encrypted: that work gives way to all other on the machine.
const REWRITING_TIME_MAX: Duration = Duration::from_secs(120);

/// Writes a key file of one digit repeated; returns the argument that names it.
fn key_file(cluster: &Cluster, digit: char) -> String {
    let path = cluster.root.path().join(format!("key-{digit}"));
    fs::write(&path, digit.to_string().repeat(64)).expect("written");
    fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("a file of ours");
    format!("--encryption-key-file={}", path.display())
}

/// Waits until a node's encryption at rest is in that state, for that reason.
#[track_caller]
fn wait_encryption(node: &NodeProcess, state: &str, reason: &str) {
    wait_until(&format!("{} is {state}: {reason}", node.spec.name), REWRITING_TIME_MAX, || {
        let activities = node.status()?["activities"].as_array().cloned().unwrap_or_default();
        let found = activities.into_iter().find(|it| it["name"] == "encryption at rest");
        let found = found.ok_or("no such activity")?;
        let is_it = found["state"] == state && found["detail"].to_string().contains(reason);
        if is_it { Ok(()) } else { Err(found.to_string()) }
    });
}

/// The files in a folder, and in those below it, that hold the text.
pub(crate) fn files_with(folder: &Path, text: &str) -> Vec<String> {
    let searched = Command::new("grep").args(["-rlaF", "--", text]).arg(folder).output();
    let found = searched.expect("grep").stdout;
    String::from_utf8_lossy(&found).lines().map(str::to_owned).collect()
}

#[test]
fn no_file_of_an_encrypted_node_holds_a_value() {
    let mut cluster = Cluster::prepare(3, &["--memtable-age-max=500ms"]);
    let key = key_file(&cluster, '7');
    for node in &mut cluster.nodes {
        node.spec.arguments.push(key.clone());
        node.start();
    }
    cluster.wait_formed();
    let created = coterie(&cluster.nodes[0], &["keyspace", "create", "s", "--mode", "strong"]);
    assert_eq!(created.0, 0, "{created:?}");
    let large = VALUE.repeat(10_000);
    let put = |node: &NodeProcess, number: usize| {
        node.put(&format!("/kv/some-key-{number}"), VALUE).expect(200);
        node.put(&format!("/kv/large-{number}"), &large).expect(200);
        node.put(&format!("/v1/s/some-key-{number}?timeout=20s"), VALUE).expect(200);
    };
    put(&cluster.nodes[0], 1);
    cluster.nodes[2].kill();
    cluster.wait_state(0, 2, "down");
    put(&cluster.nodes[0], 2);
    wait_until("hints are kept", PATIENCE, || {
        let bytes = cluster.nodes[0].member("n3")?["hint_bytes"].as_u64();
        if bytes > Some(0) { Ok(()) } else { Err(format!("{bytes:?}")) }
    });
    let search = |cluster: &Cluster| {
        for node in &cluster.nodes {
            assert_eq!(files_with(&node.spec.data_dir, VALUE), [""; 0]);
        }
    };
    search(&cluster);
    for at in [0, 1] {
        cluster.nodes[at].terminate();
        let folder = cluster.nodes[at].spec.data_dir.join("engine");
        assert_ne!(files_with(&folder, "some-key-"), [""; 0], "names of keys are readable");
        search(&cluster);
        cluster.nodes[at].start();
    }
    cluster.nodes[2].start();
    cluster.wait_formed();
    for (node, path) in [(0, "/kv/large-1"), (1, "/kv/large-2"), (2, "/kv/some-key-2")] {
        let value = cluster.nodes[node].get(path).expect(200).json()["value"].clone();
        assert!(value.as_str().is_some_and(|value| value.starts_with(VALUE)), "{path}");
    }
    assert_eq!(cluster.nodes[1].get("/v1/s/some-key-2").expect(200).json()["value"], VALUE);
    cluster.nodes.iter_mut().for_each(|node| {
        node.terminate();
    });
    search(&cluster);
}

#[test]
fn a_node_in_clear_is_encrypted_while_it_serves_and_then_needs_its_key() {
    let mut cluster = Cluster::start_with(1, &["--memtable-age-max=500ms"]);
    let right = key_file(&cluster, '7');
    let wrong = key_file(&cluster, '8');
    let node = &mut cluster.nodes[0];
    node.put("/kv/old", VALUE).expect(200);
    node.terminate();
    assert_ne!(files_with(&node.spec.data_dir, VALUE), [""; 0]);
    let hints = node.spec.data_dir.join("hints");
    fs::create_dir_all(&hints).expect("a folder");
    fs::write(hints.join("some.hints.damaged"), VALUE).expect("written");
    let without = node.spec.arguments.clone();
    let with = |key: &String| [without.clone(), vec![key.clone()]].concat();
    node.spec.arguments = with(&right);
    node.start();
    node.wait_ready();
    assert_eq!(node.get("/kv/old").expect(200).json()["value"], VALUE);
    // Though nobody writes.
    wait_encryption(node, "idle", "the present key is");
    node.put("/kv/new", VALUE).expect(200);
    for folder in [node.spec.data_dir.join("wal"), hints] {
        assert_eq!(files_with(&folder, VALUE), [""; 0]);
    }
    node.terminate();
    let cases = [(without.clone(), "it is encrypted"), (with(&wrong), "with another key")];
    for (arguments, reason) in cases {
        node.spec.arguments = arguments;
        node.start();
        wait_until("the node refuses to start", PATIENCE, || {
            node.exited().map(drop).ok_or_else(|| "it runs".to_owned())
        });
        node.kill();
        assert!(node.log().contains(reason), "{reason}");
    }
    node.spec.arguments = with(&right);
    node.start();
    node.wait_ready();
    for path in ["/kv/old", "/kv/new"] {
        assert_eq!(node.get(path).expect(200).json()["value"], VALUE);
    }
    assert!(!node.spec.data_dir.join("engine.quarantined-1").exists());
}

#[test]
fn a_key_file_is_replaced_while_the_node_serves() {
    let mut cluster = Cluster::prepare(1, &[]);
    let argument = key_file(&cluster, '7');
    let path = cluster.root.path().join("key-7");
    let node = &mut cluster.nodes[0];
    node.spec.arguments.push(argument);
    node.start();
    node.wait_ready();
    node.put("/kv/old", VALUE).expect(200);
    let [old, new] = ["7", "8"].map(|digit| digit.repeat(64));
    fs::write(&path, &new).expect("written");
    wait_encryption(node, "failed", "with another key");
    fs::write(&path, format!("{new}\n{old}")).expect("written");
    node.signal("HUP");
    wait_encryption(node, "idle", "the present key is");
    node.put("/kv/new", VALUE).expect(200);
    fs::write(&path, &new).expect("written");
    node.kill();
    node.start();
    node.wait_ready();
    for path in ["/kv/old", "/kv/new"] {
        assert_eq!(node.get(path).expect(200).json()["value"], VALUE);
    }
}
