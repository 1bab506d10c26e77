//! Clusters whose nodes speak different protocol versions: one program is held to the version
//! before, as the program before would speak it.

use std::process::Command;

use coterie::protocol::compatibility::ProtocolVersion;
use serde_json::json;

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_until};
use crate::identity::copy;
use crate::redis::Connection;

const OLD: &str = "--protocol-version-max=10";

/// Waits until a node's status says this of the upgrade.
pub(crate) fn wait_says(cluster: &Cluster, node: usize, words: &str) {
    wait_until(&format!("status of the upgrade: {words}"), PATIENCE, || {
        let (_, page, said) = coterie(&cluster.nodes[node], &["status", "--verbose"]);
        let line = page.lines().find(|line| line.contains("upgrade")).unwrap_or_default();
        if line.contains(words) { Ok(()) } else { Err(format!("{line}{said}")) }
    });
}

/// Waits until all nodes have heard that the newest protocol is in use.
pub(crate) fn wait_newest(cluster: &Cluster) {
    let words = format!("protocol {} is in use", ProtocolVersion::NEWEST);
    (0..cluster.nodes.len()).for_each(|node| wait_says(cluster, node, &words));
}

/// Commands of Redis's clients with their replies: a value comes and goes under a `WATCH`.
const CAME_AND_WENT: &[(&str, &str)] = &[("WATCH w", "+OK"), ("SET w v", "+OK"), ("DEL w", ":1")];

/// Commands that leave a set as it is under a `WATCH`.
const STAYED: &[(&str, &str)] = &[("WATCH s", "+OK"), ("SADD s e", ":0")];

/// Whether a transaction after these commands is not done, as a watched key counts as changed.
fn counts_as_changed(node: &NodeProcess, commands: &[(&str, &str)]) -> bool {
    let mut connection = Connection::open(node.spec.client_address);
    let before = [("SELECT firm", "+OK")];
    for (command, reply) in before.iter().chain(commands).chain(&[("MULTI", "+OK")]) {
        assert_eq!(connection.ask(command), *reply, "{command}");
    }
    connection.ask("EXEC") == "*-1"
}

/// Restarts a node with these flags, and writes through each node meanwhile and afterwards.
fn restart(cluster: &mut Cluster, node: usize, flags: &[&str]) {
    cluster.nodes[node].terminate();
    let others = cluster.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    for (other, process) in others {
        for path in [format!("/kv/{node}-{other}"), format!("/v1/firm/{node}-{other}")] {
            // A group whose leader just went says so, and has another at once.
            wait_until(&format!("{path} is written"), PATIENCE, || {
                let reply = process.put(&path, "meanwhile");
                if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
            });
        }
    }
    cluster.nodes[node].spec.arguments = flags.iter().map(|flag| (*flag).to_owned()).collect();
    cluster.nodes[node].start();
    cluster.wait_formed();
    for other in &cluster.nodes {
        assert_eq!(other.get("/kv/first").expect(200).json()["value"], "v");
        assert_eq!(other.get("/v1/firm/first").expect(200).json()["value"], "v");
    }
}

#[test]
fn a_cluster_goes_over_to_a_new_protocol_node_by_node_and_back_until_it_is_in_use() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", OLD]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(coterie(&cluster.nodes[0], &create).0, 0);
    cluster.nodes[0].put("/kv/first", "v").expect(200);
    cluster.nodes[0].put("/v1/firm/first", "v").expect(200);
    wait_says(&cluster, 0, "protocol 10 is in use");
    // What earlier programs could not read in their logs waits until none can come back.
    assert!(!counts_as_changed(&cluster.nodes[0], CAME_AND_WENT));
    assert!(!counts_as_changed(&cluster.nodes[0], &[("SADD s e", ":1")]));
    assert!(counts_as_changed(&cluster.nodes[0], STAYED));
    let (code, _, told) = coterie(&cluster.nodes[0], &["backup", "list", "/"]);
    assert!(code == 1 && told.contains("needs protocol 11, and the cluster uses 10"), "{told}");
    restart(&mut cluster, 2, &["--finalize=manual"]);
    restart(&mut cluster, 2, &[OLD]);
    for node in 0..3 {
        restart(&mut cluster, node, &["--finalize=manual"]);
        if node == 0 {
            wait_says(&cluster, 0, "11 waits for n2 (speaks 10), n3 (speaks 10)");
            let (code, _, said) = coterie(&cluster.nodes[0], &["cluster", "finalize"]);
            assert!(code != 0 && said.contains("because of n2 (speaks 10)"), "{code}: {said}");
        }
    }
    wait_says(&cluster, 1, "`coterie cluster finalize` has 11 used");
    let (code, page, said) = coterie(&cluster.nodes[1], &["cluster", "finalize"]);
    assert_eq!((code, page.as_str()), (0, "the cluster uses protocol 11\n"), "{said}");
    wait_newest(&cluster);
    assert!(counts_as_changed(&cluster.nodes[2], CAME_AND_WENT));
    assert!(!counts_as_changed(&cluster.nodes[2], STAYED));
    // A node that only knows the version before does not serve, and says why.
    cluster.nodes[2].terminate();
    cluster.nodes[2].spec.arguments = vec![OLD.to_owned()];
    cluster.nodes[2].start();
    wait_until("the old program does not serve", PATIENCE, || {
        let ready = cluster.nodes[2].try_http("GET", "/readyz", &[], b"");
        let ready = ready.map_err(|error| error.to_string())?;
        let is_named = ready.text().contains("the cluster uses protocol 11");
        if ready.status == 503 && is_named { Ok(()) } else { Err(ready.text()) }
    });
    restart(&mut cluster, 2, &[]);
}

#[test]
fn a_new_protocol_is_used_once_the_last_node_speaks_it() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8", OLD]);
    cluster.nodes[0].put("/kv/k", "v").expect(200);
    for node in 0..2 {
        cluster.nodes[node].terminate();
        cluster.nodes[node].spec.arguments.clear();
        cluster.nodes[node].start();
        cluster.wait_formed();
    }
    wait_newest(&cluster);
}

#[test]
fn a_node_whose_program_is_too_old_says_so_though_it_was_away_when_that_was_decided() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--finalize=manual"]);
    cluster.nodes[2].terminate();
    // What it knew before the newer protocol was used.
    let now = cluster.nodes[2].spec.data_dir.clone();
    let before = cluster.root.path().join("old");
    copy(&now, &before);
    cluster.nodes[2].start();
    cluster.wait_formed();
    assert_eq!(coterie(&cluster.nodes[0], &["cluster", "finalize"]).0, 0);
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&now).expect("removed");
    std::fs::rename(&before, &now).expect("renamed");
    cluster.nodes[2].spec.arguments = vec![OLD.to_owned()];
    // A seed would tell it which protocol the cluster uses.
    cluster.nodes[2].spec.seeds.clear();
    cluster.nodes[2].start();
    wait_until("it says why it does not serve", PATIENCE, || {
        let ready = cluster.nodes[2].try_http("GET", "/readyz", &[], b"");
        let ready = ready.map_err(|error| error.to_string())?;
        let is_told = ready.text().contains("protocol 11") && ready.status == 503;
        if is_told { Ok(()) } else { Err(ready.text()) }
    });
}

/// The data directory of a node alone, as a program of protocol 7 left it when it was killed.
const WRITTEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/protocol-7.tar.gz");

#[test]
fn what_the_program_before_wrote_is_served_and_written_on() {
    let mut cluster = Cluster::prepare(1, &["--finalize=manual"]);
    let directory = cluster.nodes[0].spec.data_dir.clone();
    std::fs::create_dir_all(&directory).expect("a directory");
    let mut unpacking = Command::new("tar");
    unpacking.args(["--strip-components=1", "-xzf", WRITTEN, "-C"]).arg(&directory);
    assert!(unpacking.status().expect("tar").success());
    cluster.nodes[0].start();
    cluster.wait_formed();
    let node = &cluster.nodes[0];
    for path in ["/kv", "/v1/firm"] {
        for (key, value) in [("key-1", "value-1"), ("key-2", "value-2"), ("key-3", "newer")] {
            let read = node.get(&format!("{path}/{key}")).expect(200).json();
            assert_eq!(read["value"], value, "{path}: {read}");
        }
    }
    node.get("/kv/gone").expect(404);
    assert!(node.get("/kv/brief").expect(200).json()["expires_at_ms"].is_u64());
    let session =
        [("content-type", "application/octet-stream"), ("coterie-session", "00000000000000ab/1")];
    let repeated = node.http("POST", "/v1/firm/log?op=append", &session, b"two,");
    // It is idle for long, and may be ended by now.
    assert!(repeated.status == 200 || repeated.json()["code"] == "session_unknown");
    let log = node.get("/v1/firm/log").expect(200).json();
    assert_eq!(log["value"], "one,two,", "a write of a session was done before");
    assert_eq!(node.get("/v1/hits/home").expect(200).json()["value"], "5");
    assert_eq!(node.get("/v1/tags/k").expect(200).json()["elements"], json!(["a", "b"]));
    let notes = node.get("/v1/notes/n").expect(300).json();
    assert_eq!(notes["values"].as_array().map(Vec::len), Some(2), "{notes}");
    assert_eq!(coterie(node, &["cluster", "finalize"]).0, 0);
    node.put("/v1/firm/key-1", "new").expect(200);
}
