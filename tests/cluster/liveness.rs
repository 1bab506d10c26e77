//! Clients keep a connection for as long as it makes progress, and leave a node that makes none.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use coterie_client::Client;
use coterie_proto::v1;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_to_completion, wait_until,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Runtime;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::Code;

use crate::backups::run_expecting_success;
use crate::quorum_feed::connect;
use crate::strong::watch::WatchProcess;

/// The keyspaces of these tests, which are named after their modes.
const MODES: [&str; 2] = ["quorum", "strong"];

/// A slow link carries one such packet in each [`PACKET_INTERVAL`], which is 500 kbit/s.
const PACKET_BYTES: usize = 3125;
const PACKET_INTERVAL: Duration = Duration::from_millis(50);

/// A value that takes eight seconds on a slow link, which is longer than a node may be silent.
const VALUE_BYTES: usize = 500_000;

fn create_keyspaces(cluster: &Cluster) {
    let replicas = cluster.nodes.len();
    for mode in MODES {
        let create = format!("keyspace create {mode} --mode {mode} -n {replicas}");
        run_expecting_success(&cluster.nodes[0], &format!("{create} --feed-retention 1h"));
        cluster.nodes.iter().for_each(|node| write(node, mode, "large", &"x".repeat(VALUE_BYTES)));
    }
}

fn write(node: &NodeProcess, keyspace: &str, key: &str, value: &str) {
    wait_until("the write succeeds", WAIT_TIMEOUT, || {
        let reply = node.put(&format!("/v1/kv/{keyspace}/{key}"), value);
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}

/// Starts a proxy that limits the rate of each connection, and returns its address.
fn start_slow_link(runtime: &Runtime, node: SocketAddr) -> SocketAddr {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
    let address = listener.local_addr().expect("an address");
    runtime.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let node = tokio::net::TcpStream::connect(node).await.expect("the node is up");
            let (from_client, to_client) = client.into_split();
            let (from_node, to_node) = node.into_split();
            tokio::spawn(copy_slowly(from_client, to_node));
            tokio::spawn(copy_slowly(from_node, to_client));
        }
    });
    address
}

async fn copy_slowly(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let mut ticks = interval(PACKET_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut packet = [0; PACKET_BYTES];
    while let bytes @ 1.. = from.read(&mut packet).await? {
        ticks.tick().await;
        to.write_all(&packet[..bytes]).await?;
    }
    Ok(())
}

#[test]
fn large_values_cross_a_slow_link_within_the_users_timeout() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    create_keyspaces(&cluster);
    let runtime = Runtime::new().expect("a runtime");
    let link = start_slow_link(&runtime, cluster.nodes[0].spec.client_address).to_string();
    let value = "x".repeat(VALUE_BYTES);
    let run = |arguments: [&str; 4], input: &str| {
        let mut command = coterie_command();
        command.args(["--node", &link, "--timeout=60s"]).args(arguments);
        let (code, out, err) = run_to_completion(&mut command, input.as_bytes());
        assert_eq!(code, 0, "{arguments:?}: {err}");
        out
    };
    std::thread::scope(|scope| {
        for mode in &MODES {
            scope.spawn(|| run(["put", "uploaded", "-k", mode], &value));
            scope.spawn(|| assert!(run(["get", "large", "-k", mode], "").trim_end() == value));
        }
    });
    for mode in MODES {
        let stored = cluster.nodes[0].get(&format!("/v1/kv/{mode}/uploaded")).expect_status(200);
        assert!(stored.json()["value"] == value);
    }
}

/// The pause is longer than a client waits for the response to a ping.
#[test]
fn snapshot_completes_after_its_reader_has_paused() {
    pause_snapshots(1);
}

/// The pause is longer than a node tolerates an unread response when it needs the resources.
#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn snapshot_completes_after_its_reader_has_paused_for_over_a_minute() {
    pause_snapshots(7);
}

/// Starts snapshots that exceed all buffers, in both modes, with the Rust client and the CLI. Reads
/// them only after an idle watch has reported its progress `intervals` times, ten seconds apart.
fn pause_snapshots(intervals: usize) {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    create_keyspaces(&cluster);
    let node = &cluster.nodes[0];
    let runtime = Runtime::new().expect("a runtime");
    let _guard = runtime.enter();
    let keys: BTreeSet<String> = (0..30).map(|number| format!("row/{number}")).collect();
    let readers = MODES.map(|mode| {
        for key in &keys {
            write(node, mode, key, &"x".repeat(VALUE_BYTES));
        }
        let watch = connect(node, mode).watch().prefix("row/").snapshot();
        let stream = runtime.block_on(watch.send()).expect("a watch");
        let arguments = ["-k", mode, "--prefix", "row/", "--snapshot", "--json"];
        let mut cli = WatchProcess::spawn(node, &arguments);
        assert_eq!(cli.next_event()["event"], "created");
        (stream, cli)
    });
    let mut progress = watch_over_http(node, "strong").filter(|line| line.contains("progress"));
    progress.nth(intervals - 1).expect("the idle watch stays open");

    for (mut stream, mut cli) in readers {
        let mut received = BTreeSet::new();
        loop {
            let batch = runtime.block_on(timeout(WAIT_TIMEOUT, stream.next())).expect("a batch");
            let batch = batch.expect("the snapshot continues");
            received.extend(batch.events.into_iter().map(|event| event.key));
            if batch.completes_snapshot {
                break;
            }
        }
        assert_eq!(received, keys);
        let lines = std::iter::repeat_with(|| cli.next_event());
        let events = lines.take_while(|line| line["event"] != "snapshot_complete");
        let printed = events.map(|event| event["key"].as_str().expect("a key").to_owned());
        assert_eq!(printed.collect::<BTreeSet<_>>(), keys);
    }
}

fn start_cluster_with_firewall() -> Cluster {
    let mut cluster = Cluster::prepare(3, &["--partitions=4"]);
    let library = cluster.root.path().join("firewall.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/python/tests/firewall.c");
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status();
    assert!(compiled.expect("a C compiler").success());
    let rules = cluster.root.path().display().to_string();
    for node in &mut cluster.nodes {
        node.spec.environment.push(("LD_PRELOAD".to_owned(), library.display().to_string()));
        node.spec.environment.push(("FIREWALL_RULES".to_owned(), rules.clone()));
        node.start();
    }
    cluster.wait_until_formed();
    cluster
}

fn cut_off_first_node(cluster: &Cluster) {
    for (from, to) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
        let port = cluster.nodes[to].spec.peer_address.port();
        let rule = format!("{}-{port}", cluster.nodes[from].pid());
        File::create(cluster.root.path().join(rule)).expect("a rule");
    }
}

/// Opens an HTTP watch, and returns the lines of its response that follow `created`.
fn watch_over_http(node: &NodeProcess, keyspace: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(node.spec.client_address).expect("a connection");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
    let request = format!("GET /v1/kv/{keyspace}/k?watch=true HTTP/1.1\r\nhost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("sent");
    let mut lines = BufReader::new(stream).lines().map(|line| line.expect("a line"));
    let head: Vec<String> = lines.by_ref().take_while(|line| !line.starts_with('{')).collect();
    // Without this header, nginx holds back the events until its buffer is full.
    assert!(head.iter().any(|line| line == "x-accel-buffering: no"), "{head:?}");
    lines
}

#[test]
fn watches_leave_a_node_that_is_cut_off() {
    let cluster = start_cluster_with_firewall();
    create_keyspaces(&cluster);
    let addresses = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let addresses: Vec<String> = addresses.collect();
    let grpc = cluster.nodes[0].grpc_clients();
    let runtime = Runtime::new().expect("a runtime");
    let watches = MODES.map(|mode| {
        let output = cluster.root.path().join(format!("{mode}.json"));
        let mut cli = tokio::process::Command::from(coterie_command());
        cli.args(["--node", &addresses.join(","), "watch", "k", "-k", mode, "--json"]);
        cli.stdin(Stdio::null()).stdout(File::create(&output).expect("a file")).kill_on_drop(true);
        let cli = runtime.block_on(async { cli.spawn() }).expect("the binary runs");
        let wait_for_output = move |text: &str| {
            wait_until(text, WAIT_TIMEOUT, || {
                let printed = fs::read_to_string(&output).expect("the output");
                if printed.contains(text) { Ok(()) } else { Err(printed) }
            });
        };
        wait_for_output("created");
        // A client takes the nodes in turn, so one of these watches is on the first node.
        let streams = runtime.block_on(async {
            let client = Client::builder().nodes(addresses.clone()).timeout(WAIT_TIMEOUT).connect();
            let keyspace = client.expect("a client").keyspace(mode);
            let mut streams = Vec::new();
            for _ in &addresses {
                streams.push(keyspace.watch().key("k").await.expect("a watch"));
            }
            streams
        });
        let selection = Some(v1::watch_request::Selection::Key("k".to_owned()));
        let request = v1::WatchRequest { keyspace: mode.into(), selection, ..Default::default() };
        let plain = grpc.block_on(grpc.kv().watch(request)).expect("a watch").into_inner();
        (cli, wait_for_output, streams, plain, watch_over_http(&cluster.nodes[0], mode))
    });

    cut_off_first_node(&cluster);
    MODES.into_iter().for_each(|mode| write(&cluster.nodes[1], mode, "k", "after the cut"));

    for (_cli, wait_for_output, streams, mut plain, mut http) in watches {
        let ended = http.find(|line| line.contains(r#""type":"ended""#)).expect("the last line");
        assert!(ended.contains(r#""code":"not_serving""#), "{ended}");
        let status = loop {
            match grpc.block_on(async { timeout(WAIT_TIMEOUT, plain.message()).await }) {
                Ok(Ok(Some(_))) => {}
                Ok(Err(status)) => break status,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        wait_for_output("after the cut");
        for mut stream in streams {
            let change = async { while stream.next().await.expect("a batch").events.is_empty() {} };
            runtime.block_on(async { timeout(WAIT_TIMEOUT, change).await }).expect("the change");
        }
    }
}
