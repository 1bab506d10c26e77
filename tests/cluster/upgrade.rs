//! Rolling upgrades from the binary under test to the *next binary*, which `.ci/next-version.sh`
//! builds with `tests/compatibility/next-version.patch`.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};

use coterie_client::{Client, Level};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::backups::run_expecting_success;
use crate::identity::copy_directory;

/// A value that the next binary treats as a new feature of strong keyspaces.
const NEXT_VERSION_VALUE: &str = "requires the next protocol version";

/// What the next binary logs when it has decoded one of its new fields.
const NEW_COMMAND: &str = "decoded a new command";
const NEW_MESSAGE: &str = "decoded a new message";
const NEW_ROW: &str = "decoded a new row";

const WRITERS: i64 = 4;

fn next_binary() -> Option<PathBuf> {
    Some(std::env::var_os("COTERIE_NEXT_BINARY").expect("COTERIE_NEXT_BINARY is set").into())
}

/// Clients that use both kinds of keyspace. None of their requests may fail.
pub(crate) struct Load {
    writers: Vec<JoinHandle<()>>,
    progress: Arc<Progress>,
    runtime: Runtime,
}

#[derive(Default)]
struct Progress {
    rounds: AtomicI64,
    is_stopped: AtomicBool,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster) -> Load {
        let runtime = Runtime::new().expect("a runtime");
        let progress = Arc::new(Progress::default());
        let nodes = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
        let builder = Client::builder().nodes(nodes).timeout(WAIT_TIMEOUT);
        let client = runtime.block_on(async { builder.connect() }).expect("a client");
        let writers = (0..WRITERS)
            .map(|writer| runtime.spawn(write_and_verify(client.clone(), writer, progress.clone())))
            .collect();
        Load { writers, progress, runtime }
    }

    pub(crate) fn wait_for_progress(&self) {
        let target = self.progress.rounds.load(SeqCst) + 100;
        wait_until("the clients make progress", WAIT_TIMEOUT, || {
            assert!(!self.writers.iter().any(JoinHandle::is_finished), "a request has failed");
            let rounds = self.progress.rounds.load(SeqCst);
            if rounds >= target { Ok(()) } else { Err(rounds) }
        });
    }

    pub(crate) fn stop_and_verify(self) {
        self.progress.is_stopped.store(true, SeqCst);
        for writer in self.writers {
            self.runtime.block_on(writer).expect("no request fails, and no write is lost");
        }
    }
}

/// Writes new keys and increments a counter until it is stopped, and then reads all of its keys.
async fn write_and_verify(client: Client, writer: i64, progress: Arc<Progress>) {
    let quorum = client.keyspace("default");
    let strong = client.keyspace("firm");
    let mut keys = Vec::new();
    while !progress.is_stopped.load(SeqCst) {
        let key = format!("load-{writer}-{}", keys.len());
        quorum.put(&key, key.clone()).idempotent(true).await.expect("a quorum write");
        strong.put(&key, key.clone()).await.expect("a strong write");
        assert!(quorum.get(&key).await.expect("a quorum read").is_some(), "{key} is missing");
        keys.push(key);
        let counted = strong.increment(format!("count-{writer}"), 1).await.expect("an increment");
        assert_eq!(counted.total, keys.len() as i64, "each increment takes effect once");
        progress.rounds.fetch_add(1, SeqCst);
    }
    for key in keys {
        for read in [quorum.get(&key).level(Level::All).await, strong.get(&key).await] {
            assert_eq!(read.expect("a read").expect(&key).bytes, key);
        }
    }
}

/// Waits until the upgrade line in a node's status contains `expected`.
pub(crate) fn wait_for_upgrade_status(cluster: &Cluster, node: usize, expected: &str) {
    wait_until(&format!("the upgrade status contains {expected:?}"), WAIT_TIMEOUT, || {
        let (_, stdout, stderr) = run_coterie_cli(&cluster.nodes[node], &["status", "--verbose"]);
        let found = stdout.lines().any(|line| line.contains("upgrade") && line.contains(expected));
        if found { Ok(()) } else { Err(format!("{stdout}{stderr}")) }
    });
}

/// Waits until every node reports that the newest protocol version is in use.
fn wait_for_newest_protocol(cluster: &Cluster) {
    let expected = "protocol 3 is in use";
    (0..cluster.nodes.len()).for_each(|node| wait_for_upgrade_status(cluster, node, expected));
}

/// Checks that a node rejects the write that requires protocol version 3.
fn assert_next_version_is_inactive(node: &NodeProcess) {
    let reply = node.put("/v1/kv/firm/gated", NEXT_VERSION_VALUE);
    let text = reply.text();
    let is_explained = text.contains("requires protocol version 3, but the cluster uses version 2");
    assert!(reply.status != 200 && is_explained, "{text}");
}

/// Restarts a node with `binary`, or with the binary under test. Writes through the other nodes
/// while it is down, and reads through all nodes afterward.
fn restart_and_check_availability(cluster: &mut Cluster, node: usize, binary: Option<PathBuf>) {
    cluster.nodes[node].terminate();
    let others = cluster.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    for (other, process) in others {
        for path in [format!("/kv/{node}-{other}"), format!("/v1/kv/firm/{node}-{other}")] {
            // Retry the write, because a Raft group that has just lost its leader rejects requests
            // until it elects a new one.
            wait_until(&format!("{path} is written"), WAIT_TIMEOUT, || {
                let reply = process.put(&path, "meanwhile");
                if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
            });
        }
    }
    cluster.nodes[node].spec.binary = binary;
    cluster.nodes[node].start();
    cluster.wait_until_formed();
    for other in &cluster.nodes {
        assert_eq!(other.get("/kv/first").expect_status(200).json()["value"], "v");
        assert_eq!(other.get("/v1/kv/firm/first").expect_status(200).json()["value"], "v");
    }
}

#[test]
#[ignore = "needs a second binary; run by cargo xtask extended --only upgrade"]
fn rolling_upgrade_allows_downgrade_until_finalized() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--finalize=manual"]);
    // The quota makes the nodes exchange the message that the next binary changes.
    let create = "keyspace create firm --mode strong --shards 4 --quota 1GiB";
    run_expecting_success(&cluster.nodes[0], create);
    cluster.nodes[0].put("/kv/first", "v").expect_status(200);
    cluster.nodes[0].put("/v1/kv/firm/first", "v").expect_status(200);
    wait_for_upgrade_status(&cluster, 0, "protocol 2 is in use");
    let load = Load::start(&cluster);
    load.wait_for_progress();
    // Until the upgrade is finalized, all nodes can be upgraded and then downgraded again.
    for binary in [next_binary(), None] {
        for node in 0..3 {
            restart_and_check_availability(&mut cluster, node, binary.clone());
            load.wait_for_progress();
        }
    }
    for node in 0..3 {
        restart_and_check_availability(&mut cluster, node, next_binary());
        load.wait_for_progress();
        // An upgraded node must not write log entries that an old binary could not replay.
        assert_next_version_is_inactive(&cluster.nodes[node]);
        if node == 0 {
            wait_for_upgrade_status(
                &cluster,
                0,
                "protocol 3 is waiting for n2 (supports protocol 2), n3 (supports protocol 2)",
            );
            let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["cluster", "finalize"]);
            assert!(
                code != 0 && stderr.contains("waiting for n2 (supports protocol 2)"),
                "{code}: {stderr}"
            );
        }
    }
    for log in cluster.nodes.iter().map(NodeProcess::read_log) {
        for line in [NEW_COMMAND, NEW_MESSAGE, NEW_ROW] {
            assert!(!log.contains(line), "a node {line} before finalization");
        }
    }
    wait_for_upgrade_status(&cluster, 1, "run `coterie cluster finalize` to activate protocol 3");
    let (code, stdout, stderr) = run_coterie_cli(&cluster.nodes[1], &["cluster", "finalize"]);
    assert_eq!((code, stdout.as_str()), (0, "the cluster uses protocol version 3\n"), "{stderr}");
    wait_for_newest_protocol(&cluster);
    wait_until("the new protocol's feature is available", WAIT_TIMEOUT, || {
        let reply = cluster.nodes[2].put("/v1/kv/firm/gated", NEXT_VERSION_VALUE);
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    // A node reads the new rows when it starts.
    for node in 0..3 {
        load.wait_for_progress();
        restart_and_check_availability(&mut cluster, node, next_binary());
        wait_until("the node uses the new formats", WAIT_TIMEOUT, || {
            let log = cluster.nodes[node].read_log();
            let mut lines = [NEW_COMMAND, NEW_MESSAGE, NEW_ROW].into_iter();
            lines.find(|line| !log.contains(*line)).map_or(Ok(()), Err)
        });
    }
    // The old binary now reports why it cannot start, and leaves the data usable.
    let node = &mut cluster.nodes[2];
    node.terminate();
    node.spec.binary = None;
    assert_start_fails(node, "the cluster uses protocol version 3, but this binary");
    node.spec.binary = next_binary();
    node.start();
    cluster.wait_until_formed();
    load.wait_for_progress();
    load.stop_and_verify();
}

pub(crate) fn assert_start_fails(node: &mut NodeProcess, reason: &str) {
    node.start();
    wait_until("the node exits with an error", WAIT_TIMEOUT, || {
        node.exit_status().filter(|status| !status.success()).map(drop).ok_or("no failure")
    });
    node.kill();
    assert!(node.read_log().contains(reason), "{}", node.read_log());
}

#[test]
#[ignore = "needs a second binary; run by cargo xtask extended --only upgrade"]
fn new_protocol_activates_after_last_node_upgrades() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8"]);
    // The flag makes the next binary act like the old one.
    cluster.nodes[1].terminate();
    cluster.nodes[1].spec.binary = next_binary();
    cluster.nodes[1].spec.arguments.push("--max-protocol-version=2".to_owned());
    cluster.nodes[1].start();
    cluster.wait_until_formed();
    cluster.nodes[0].put("/kv/k", "v").expect_status(200);
    for node in 0..2 {
        cluster.nodes[node].terminate();
        cluster.nodes[node].spec.arguments.clear();
        cluster.nodes[node].spec.binary = next_binary();
        cluster.nodes[node].start();
        cluster.wait_until_formed();
        if node == 0 {
            wait_for_upgrade_status(&cluster, 0, "waiting for n2 (supports protocol 2)");
        }
    }
    wait_for_newest_protocol(&cluster);
}

#[test]
#[ignore = "needs a second binary; run by cargo xtask extended --only upgrade"]
fn old_node_that_missed_finalization_reports_version_error() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--finalize=manual"]);
    cluster.nodes[2].terminate();
    // Copy the node's data directory before the upgrade is finalized. The test later restarts the
    // node from the copy, as if the node had been down during finalization.
    let data_dir = cluster.nodes[2].spec.data_dir.clone();
    let saved_dir = cluster.root.path().join("old");
    copy_directory(&data_dir, &saved_dir);
    for node in &mut cluster.nodes {
        node.kill();
        node.spec.binary = next_binary();
        node.start();
    }
    cluster.wait_until_formed();
    wait_for_upgrade_status(&cluster, 0, "run `coterie cluster finalize`");
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &["cluster", "finalize"]).0, 0);
    wait_for_newest_protocol(&cluster);
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&data_dir).expect("removed");
    std::fs::rename(&saved_dir, &data_dir).expect("renamed");
    cluster.nodes[2].spec.binary = None;
    // Remove the node's seeds. Otherwise it would learn the cluster's protocol version from them at
    // startup.
    cluster.nodes[2].spec.seeds.clear();
    cluster.nodes[2].start();
    wait_until("the node reports why it does not serve", WAIT_TIMEOUT, || {
        let ready = cluster.nodes[2].try_http_request("GET", "/readyz", &[], b"");
        let ready = ready.map_err(|error| error.to_string())?;
        let text = ready.text();
        let names_version = text.contains("protocol 3") || text.contains("protocol version 3");
        let is_reported = names_version && ready.status == 503;
        if is_reported { Ok(()) } else { Err(ready.text()) }
    });
}

/// The name and the first bytes of each file in a data directory of a pre-release build.
const PRERELEASE_FILES: [(&str, &[u8]); 5] = [
    ("engine/checkpoint-mark", b"\x01\0\0\0\0\0\0\0\x2a"),
    ("wal/0000000000000001.log", b"CoterWAL\x01\0\0\0"),
    ("hints/0000000000000002-0000000000000001.hints", b"CoterHNT\x02\0\0\0"),
    ("data-keys", b"CoterKEY\x01\0\0\0"),
    ("identity.json", br#"{"magic":"COTR-IDN","format":1,"crc32c":"#),
];

/// Every file is truncated, so a node that did not recognize them would treat them as corrupt.
#[test]
fn prerelease_data_directory_is_rejected_and_left_unchanged() {
    let mut cluster = Cluster::prepare(1, &[]);
    let node = &mut cluster.nodes[0];
    let directory = node.spec.data_dir.clone();
    for (name, contents) in PRERELEASE_FILES {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, contents).expect("a file");
    }
    assert_start_fails(node, "written by a pre-release build; export the keyspaces");
    for (name, contents) in PRERELEASE_FILES {
        assert_eq!(fs::read(directory.join(name)).expect(name), contents, "{name}");
    }
    // The only new entry is the lock file.
    let entries = |dir: &str| fs::read_dir(directory.join(dir)).expect("a directory").count();
    assert_eq!(["", "engine", "wal", "hints"].map(entries), [6, 1, 1, 1]);
}
