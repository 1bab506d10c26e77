//! Tests of watches over gRPC, HTTP and the CLI, and of the Rust client's watches while nodes fail.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coterie_client::Client;
use coterie_client::Keyspace;
use coterie_proto::v1;
use coterie_proto::v1::operation::Action;
use coterie_proto::v1::watch_request::Selection;
use coterie_proto::v1::watch_response::Kind;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::{Code, Status, Streaming};

use super::{
    NAME, key_path, start_cluster_with_strong_keyspace, start_strong_cluster_with_arguments,
    wait_until_serving,
};

/// The number of concurrent writers, each with its own key.
const WRITERS: usize = 6;
/// How many acknowledged writes per writer the node failure test waits for in each of its three
/// phases. The phases are before the node is killed, while it is down, and after it restarts.
const WRITES_PER_PHASE: usize = 40;

fn start_watch(
    grpc: &GrpcClients,
    selection: Option<Selection>,
    from: &str,
) -> Result<Streaming<v1::WatchResponse>, Status> {
    let keyspace = NAME.to_owned();
    let from = from.to_owned();
    let request = v1::WatchRequest { keyspace, selection, from, ..Default::default() };
    grpc.block_on(grpc.kv().watch(request)).map(tonic::Response::into_inner)
}

/// Returns the next message that is not a progress notification.
fn next_non_progress_message(
    grpc: &GrpcClients,
    stream: &mut Streaming<v1::WatchResponse>,
) -> v1::WatchResponse {
    loop {
        let message = async { tokio::time::timeout(WAIT_TIMEOUT, stream.message()).await };
        let message = grpc.block_on(message);
        let message = message
            .expect("timed out waiting for a message")
            .expect("a message")
            .expect("the stream must stay open");
        if !matches!(message.kind, Some(Kind::Progress(_))) {
            return message;
        }
    }
}

fn change_events(message: v1::WatchResponse) -> Vec<(String, Option<String>, String)> {
    let Some(Kind::Changes(changes)) = message.kind else {
        panic!("expected changes, got {message:?}")
    };
    let convert = |event: v1::WatchEvent| {
        let value = event.data.map(|data| match data {
            v1::watch_event::Data::Value(text) => text,
            v1::watch_event::Data::ValueBytes(bytes) => format!("{bytes:?}"),
        });
        (event.key, value, event.version)
    };
    changes.events.into_iter().map(convert).collect()
}

fn version_of(node: &NodeProcess, key: &str) -> String {
    let reply = node.get(&key_path(key)).expect_status(200).json();
    reply["version"].as_str().expect("a version").to_owned()
}

#[test]
fn watch_delivers_in_order_and_resumes_from_token() {
    let cluster = start_cluster_with_strong_keyspace();
    check_watch_over_grpc(&cluster);
    check_transaction_is_one_batch(&cluster);
    check_expiry_produces_event(&cluster);
    check_watch_over_http(&cluster.nodes[1]);
    check_watch_with_cli(&cluster.nodes[2]);
    check_invalid_watch_requests_are_rejected(&cluster.nodes[0]);
    let status = cluster.nodes[0].status().expect("a status");
    let activities = status["activities"].as_array().expect("activities");
    assert!(activities.iter().any(|activity| activity["name"] == "watches"), "{activities:?}");
    let metrics = cluster.nodes[0].get("/metrics").text();
    for name in ["coterie_watches_open", "coterie_watch_events_total", "coterie_watches_lost_total"]
    {
        assert!(metrics.contains(name), "{name} is missing");
    }
}

#[test]
fn large_transaction_is_watched_in_parts_and_its_oversized_read_is_rejected() {
    const KEYS: [&str; 6] = ["b0", "b1", "b2", "b3", "b4", "b5"];
    // The values exceed both the budget of 8 MiB and the default message limit of gRPC. In JSON,
    // each of them exceeds the budget on its own. They fit in the write limit of 9 MiB.
    let arguments = ["--partitions=8", "--max-pending-bytes=8MiB", "--max-value-size=2304KiB"];
    let cluster = Cluster::start_with(1, &arguments);
    let node = &cluster.nodes[0];
    let create = ["keyspace", "create", NAME, "--mode=strong", "--shards=1", "--feed-retention=1h"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    wait_until_serving(node);
    for key in KEYS {
        wait_until("the node has memory for the value", WAIT_TIMEOUT, || {
            let raw = [("content-type", "application/octet-stream")];
            let reply = node.http_request("PUT", &key_path(key), &raw, &vec![0; 1_500_000]);
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    let grpc = node.grpc_clients();
    let transact = |action: Action| {
        let operation = |key: &str| v1::Operation {
            key: key.to_owned(),
            action: Some(action.clone()),
            ..Default::default()
        };
        let operations = KEYS.map(operation).into();
        let request = v1::TransactRequest { keyspace: NAME.to_owned(), operations, session: None };
        grpc.block_on(grpc.kv().transact(request)).map(drop)
    };
    let mut token =
        next_non_progress_message(&grpc, &mut start_watch(&grpc, None, "").expect("a watch")).token;
    transact(Action::TtlMs(900_000)).expect("written");
    node.put(&key_path("later"), "v").expect_status(200);

    // Resume after every message, with the same token over HTTP and gRPC.
    for key in KEYS.into_iter().chain(["later"]) {
        let is_partial = KEYS[..KEYS.len() - 1].contains(&key);
        wait_until("the node has memory for the next line", WAIT_TIMEOUT, || {
            let mut lines =
                watch_over_http(node, &format!("/v1/kv/{NAME}?watch=true&from={token}"));
            let line = lines.nth(1).expect("a line");
            if line["type"] == "ended" {
                return Err(line);
            }
            assert!(line["events"][0]["key"] == key && (line["partial"] == true) == is_partial);
            Ok(())
        });
        let message = wait_for("the node has memory for the next message", WAIT_TIMEOUT, || {
            let mut stream = start_watch(&grpc, None, &token)?;
            grpc.block_on(stream.message())?;
            grpc.block_on(stream.message())?.ok_or_else(|| Status::aborted("ended"))
        });
        assert_eq!(message.partial, is_partial);
        token.clone_from(&message.token);
        let keys: Vec<String> = change_events(message).into_iter().map(|(key, ..)| key).collect();
        assert_eq!(keys, [key]);
    }

    let status = transact(Action::Read(true)).expect_err("the response can never fit");
    assert_eq!(status.metadata().get("coterie-code").expect("a code"), "too_large", "{status}");
    let body = json!({ "operations": [{ "key": KEYS[0], "read": true }] }).to_string();
    let reply = node.http_request("POST", &format!("/v1/kv/{NAME}"), &[], body.as_bytes());
    assert_eq!(reply.expect_status(413).json()["outcome"], "not-attempted");
}

#[test]
fn idle_watch_resumes_after_full_cluster_restarts() {
    let mut cluster = start_cluster_with_strong_keyspace();
    let all = Some(Selection::Prefix(String::new()));
    let grpc = cluster.nodes[0].grpc_clients();
    let created = next_non_progress_message(
        &grpc,
        &mut start_watch(&grpc, all.clone(), "").expect("a watch"),
    );
    // Restart the whole cluster three times. Each restart elects new leaders, which append entries
    // to the Raft logs without changing any key. The old watch token must remain usable.
    for _ in 0..3 {
        for node in &mut cluster.nodes {
            node.terminate();
        }
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
        cluster.wait_until_formed();
        cluster.nodes.iter().for_each(wait_until_serving);
    }
    let grpc = cluster.nodes[0].grpc_clients();
    let mut stream = start_watch(&grpc, all, &created.token).expect("the watch must resume");
    assert_eq!(
        next_non_progress_message(&grpc, &mut stream).token,
        created.token,
        "the watch must resume at the token"
    );
    cluster.nodes[1].put(&key_path("k"), "1").expect_status(200);
    let events = change_events(next_non_progress_message(&grpc, &mut stream));
    assert!(
        matches!(&events[..], [(key, Some(value), _)] if key == "k" && value == "1"),
        "{events:?}"
    );
}

fn check_watch_over_grpc(cluster: &Cluster) {
    let [writer, watched, other] = [0, 1, 2].map(|number| &cluster.nodes[number]);
    let grpc = watched.grpc_clients();
    writer.put(&key_path("g:early"), "0").expect_status(200);
    let prefix = Some(Selection::Prefix("g:".to_owned()));
    let mut stream = start_watch(&grpc, prefix.clone(), "").expect("a watch");
    let created = next_non_progress_message(&grpc, &mut stream);
    assert!(matches!(created.kind, Some(Kind::Created(_))), "{created:?}");
    writer.put(&key_path("elsewhere"), "x").expect_status(200);
    writer.put(&key_path("g:k"), "1").expect_status(200);
    let version = version_of(writer, "g:k");
    let message = next_non_progress_message(&grpc, &mut stream);
    let token = message.token.clone();
    assert_eq!(change_events(message), [("g:k".to_owned(), Some("1".to_owned()), version)]);
    drop(stream);
    other.put(&key_path("g:k"), "2").expect_status(200);
    let version = version_of(writer, "g:k");
    writer.delete(&key_path("g:k")).expect_status(200);
    // Delete the key a second time. It no longer has a value, so the watch must not get another
    // event.
    writer.delete(&key_path("g:k")).expect_status(200);
    other.put(&key_path("g:k"), "3").expect_status(200);
    for node in [watched, other] {
        let grpc = node.grpc_clients();
        let mut stream = start_watch(&grpc, prefix.clone(), &token).expect("the watch must resume");
        assert_eq!(
            next_non_progress_message(&grpc, &mut stream).token,
            token,
            "the watch must resume at the token"
        );
        let mut events = Vec::new();
        while events.len() < 3 {
            events.extend(change_events(next_non_progress_message(&grpc, &mut stream)));
        }
        assert_eq!(events[0], ("g:k".to_owned(), Some("2".to_owned()), version.clone()));
        let values: Vec<Option<&str>> =
            events.iter().map(|(_, value, _)| value.as_deref()).collect();
        assert_eq!(values, [Some("2"), None, Some("3")]);
    }
}

fn check_transaction_is_one_batch(cluster: &Cluster) {
    let grpc = cluster.nodes[2].grpc_clients();
    let mut stream =
        start_watch(&grpc, Some(Selection::Prefix("t:{a}".to_owned())), "").expect("a watch");
    next_non_progress_message(&grpc, &mut stream);
    let operation = |key: &str| v1::Operation {
        key: format!("t:{{a}}:{key}"),
        action: Some(Action::PutBytes(key.to_owned().into())),
        ..Default::default()
    };
    let operations = vec![operation("one"), operation("two"), operation("three")];
    let request = v1::TransactRequest { keyspace: NAME.to_owned(), operations, session: None };
    grpc.block_on(grpc.kv().transact(request)).expect("written");
    let events = change_events(next_non_progress_message(&grpc, &mut stream));
    assert_eq!(events.len(), 3, "{events:?}");
    assert!(events.iter().all(|(_, _, version)| *version == events[0].2), "{events:?}");
}

fn check_expiry_produces_event(cluster: &Cluster) {
    let grpc = cluster.nodes[1].grpc_clients();
    let key = Some(Selection::Key("ends".to_owned()));
    let mut stream = start_watch(&grpc, key, "").expect("a watch");
    next_non_progress_message(&grpc, &mut stream);
    cluster.nodes[0].put(&key_path("ends?ttl=2s"), "v").expect_status(200);
    let values =
        [(), ()].map(|()| change_events(next_non_progress_message(&grpc, &mut stream)).remove(0).1);
    assert_eq!(values, [Some("v".to_owned()), None]);
}

/// Starts a watch over HTTP and returns its JSON lines as they arrive.
pub(crate) fn watch_over_http(
    node: &NodeProcess,
    path_and_query: &str,
) -> impl Iterator<Item = Value> + use<> {
    let mut stream = TcpStream::connect(node.spec.client_address).expect("a connection");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
    let request = format!("GET {path_and_query} HTTP/1.1\r\nhost: {}\r\n\r\n", node.spec.name);
    stream.write_all(request.as_bytes()).expect("sent");
    let lines = BufReader::new(stream).lines().map(|line| line.expect("a line"));
    // Keep only the JSON lines, skipping the HTTP response headers and the chunk size lines.
    lines
        .filter(|line| line.starts_with('{'))
        .map(|line| serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error} in {line}")))
}

fn check_watch_over_http(node: &NodeProcess) {
    let mut lines = watch_over_http(node, &key_path("h?watch=true"));
    let created = lines.next().expect("a line");
    assert_eq!(created["type"], "created");
    node.put(&key_path("h"), "1").expect_status(200);
    node.put(&key_path("h2"), "other").expect_status(200);
    node.delete(&key_path("h")).expect_status(200);
    let mut events = Vec::new();
    while events.len() < 2 {
        let line = lines.next().expect("a line");
        assert!(line["token"].is_string(), "{line}");
        events.extend(line["events"].as_array().cloned().unwrap_or_default());
    }
    assert_eq!((&events[0]["event"], &events[0]["value"]), (&"put".into(), &"1".into()));
    assert_eq!((&events[1]["event"], &events[1]["key"]), (&"delete".into(), &"h".into()));
    let token = created["token"].as_str().expect("a token");
    let resumed = watch_over_http(node, &key_path(&format!("h?watch=true&from={token}")));
    let resumed: Vec<Value> = resumed.filter(|line| line["type"] == "changes").take(1).collect();
    assert_eq!(resumed[0]["events"][0], events[0]);
    let mut all = watch_over_http(node, &format!("/v1/kv/{NAME}?watch=true&prefix=h"));
    assert_eq!(all.next().expect("a line")["type"], "created");
    node.put(&key_path("h3"), "3").expect_status(200);
    let change = all.find(|line| line["type"] == "changes").expect("a change");
    assert_eq!(change["events"][0]["key"], "h3");
}

/// A `coterie watch` process, which is killed on drop.
pub(crate) struct WatchProcess {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl WatchProcess {
    pub(crate) fn spawn(node: &NodeProcess, arguments: &[&str]) -> WatchProcess {
        let address = node.spec.client_address.to_string();
        let mut command = coterie_command();
        command.args(["--node", &address, "watch"]).args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the coterie binary runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        WatchProcess { child, lines }
    }

    fn next_line(&mut self) -> String {
        self.lines.next().expect("more output").expect("a line")
    }

    /// Returns the next line that is not a progress notification.
    pub(crate) fn next_event(&mut self) -> Value {
        loop {
            let line = self.next_line();
            let event: Value = serde_json::from_str(&line).expect("JSON");
            if event["event"] != "progress" {
                return event;
            }
        }
    }
}

impl Drop for WatchProcess {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn check_watch_with_cli(node: &NodeProcess) {
    let mut watch = WatchProcess::spawn(node, &["-k", NAME, "--prefix", "c:", "--json"]);
    let created = watch.next_event();
    assert_eq!(created["event"], "created");
    node.put(&key_path("c:1"), "one").expect_status(200);
    let event = watch.next_event();
    assert_eq!((&event["event"], &event["value"]), (&"put".into(), &"one".into()));
    drop(watch);
    node.delete(&key_path("c:1")).expect_status(200);
    let token = created["token"].as_str().expect("a token");
    let mut watch = WatchProcess::spawn(node, &["-k", NAME, "--prefix", "c:", "--from", token]);
    assert_eq!(
        (watch.next_line(), watch.next_line()),
        ("put\tc:1\tone".into(), "delete\tc:1".into())
    );
    let pid = watch.child.id();
    let stopped = Command::new("sh").args(["-c", &format!("kill -INT {pid}")]).status();
    assert!(stopped.expect("a shell").success());
    let status = watch.child.wait().expect("the process must exit");
    let error = std::io::read_to_string(watch.child.stderr.take().expect("piped")).expect("text");
    assert!(status.success() && error.contains("resume with --from "), "{status} {error}");
}

#[test]
fn cli_watch_waits_for_a_majority() {
    let mut cluster = start_strong_cluster_with_arguments(&[]);
    let mut watch = WatchProcess::spawn(&cluster.nodes[0], &["-k", NAME, "--json", "--timeout=1s"]);
    assert_eq!(watch.next_event()["event"], "created");
    let mut diagnostics = BufReader::new(watch.child.stderr.take().expect("piped")).lines();
    cluster.nodes[1..].iter_mut().for_each(NodeProcess::kill);
    let warning = diagnostics.next().expect("a warning").expect("text");
    assert!(warning.contains("retrying"), "{warning}");
    cluster.nodes[1].start();
    wait_until_serving(&cluster.nodes[0]);
    cluster.nodes[0].put(&key_path("k"), "v").expect_status(200);
    assert_eq!(watch.next_event()["key"], "k");
}

fn check_invalid_watch_requests_are_rejected(node: &NodeProcess) {
    let grpc = node.grpc_clients();
    let rejection = |request: v1::WatchRequest| {
        let status =
            grpc.block_on(grpc.kv().watch(request)).expect_err("the watch must be rejected");
        (status.code(), status.message().to_owned())
    };
    let (code, message) = rejection(v1::WatchRequest::default());
    assert!(code == Code::FailedPrecondition && message.contains("change feed"), "{message}");
    let keyspace = NAME.to_owned();
    let from = "abc".to_owned();
    let (code, message) =
        rejection(v1::WatchRequest { keyspace, from, ..v1::WatchRequest::default() });
    assert_eq!(code, Code::InvalidArgument);
    assert!(message.starts_with("from: malformed value"), "{message}");
    let keyspace = "nowhere".to_owned();
    let (code, _) = rejection(v1::WatchRequest { keyspace, ..v1::WatchRequest::default() });
    assert_eq!(code, Code::NotFound);
    let reply = node.get("/kv/k?watch=true").expect_status(400).json();
    assert!(reply["error"].to_string().contains("change feed"), "{reply}");
    let reply = node.get(&format!("/v1/kv/{NAME}?watch=true&limit=1")).expect_status(400).json();
    let error = reply["error"].as_str().unwrap_or_default();
    assert!(error.starts_with("query: unknown parameter \"limit\""), "{error}");
    let (code, _, error) = run_coterie_cli(node, &["watch", "-k", "default"]);
    assert!(code == 2 && error.contains("change feed"), "{code} {error}");
}

#[test]
fn watch_that_falls_behind_is_ended_and_watch_limit_is_enforced() {
    let low_limits = ["--max-watch-history-events", "4", "--max-watches", "1"];
    let mut cluster = start_strong_cluster_with_arguments(&low_limits);
    let grpc = cluster.nodes[0].grpc_clients();
    let key = Some(Selection::Key("k".to_owned()));
    let mut stream = start_watch(&grpc, key.clone(), "").expect("a watch");
    let token = next_non_progress_message(&grpc, &mut stream).token;
    let rejection = start_watch(&grpc, key.clone(), "").expect_err("the watch limit is reached");
    assert_eq!(rejection.code(), Code::ResourceExhausted);
    assert_eq!(rejection.message(), "node is overloaded: --max-watches (1) reached; retry later");
    drop(stream);
    // Write more changes than the node's watch history retains, so that a watch can no longer
    // resume from the resume token obtained earlier.
    for number in 0..20 {
        cluster.nodes[1].put(&key_path("k"), &number.to_string()).expect_status(200);
    }
    let mut stream = None;
    wait_until("the watch slot is released", WAIT_TIMEOUT, || {
        stream =
            Some(start_watch(&grpc, key.clone(), &token).map_err(|status| status.to_string())?);
        Ok::<(), String>(())
    });
    let mut stream = stream.expect("an open stream");
    next_non_progress_message(&grpc, &mut stream);
    let Kind::Lost(lost) =
        next_non_progress_message(&grpc, &mut stream).kind.expect("a message kind")
    else {
        panic!("expected a lost watch")
    };
    assert!(lost.oldest > lost.position, "{lost:?}");
    let end = grpc.block_on(stream.message()).expect("a clean end of stream");
    assert_eq!(end, None);
    let (code, _, error) =
        run_coterie_cli(&cluster.nodes[1], &["watch", "-k", NAME, "k", "--from", &token]);
    assert!(code == 1 && error.contains("the watch cannot resume"), "{code} {error}");
    // A node that shuts down must not wait for open watches.
    let mut stream = start_watch(&grpc, key, "").expect("a watch");
    next_non_progress_message(&grpc, &mut stream);
    assert!(cluster.nodes[0].terminate().success());
    let error =
        grpc.block_on(stream.message()).expect_err("the stream must fail when the node stops");
    assert_eq!(error.code(), Code::Unavailable);
}

/// Two collections of values for each key: those from acknowledged writes, and those reported by
/// the watch. Every write to a key has a unique value.
#[derive(Default)]
struct WriteHistory {
    acknowledged: Mutex<BTreeMap<String, Vec<String>>>,
    watched: Mutex<BTreeMap<String, Vec<String>>>,
    writes: AtomicUsize,
    should_stop: AtomicBool,
}

async fn write_until_stopped(keyspace: Keyspace, history: Arc<WriteHistory>, number: usize) {
    let key = format!("w:{number}");
    let mut attempt = 0;
    while !history.should_stop.load(Ordering::Relaxed) {
        attempt += 1;
        let value = attempt.to_string();
        if keyspace.put(&key, value.clone()).await.is_ok() {
            history.acknowledged.lock().entry(key.clone()).or_default().push(value);
            history.writes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn record_watch_events(keyspace: Keyspace, history: Arc<WriteHistory>) {
    let mut stream = keyspace.watch().prefix("w:").await.expect("a watch");
    loop {
        // An error means that no node responded in time. Calling `next` again resumes the watch.
        let Ok(changes) = stream.next().await else { continue };
        let mut watched = history.watched.lock();
        for event in changes.events {
            let value = event.value.expect("nothing is deleted");
            let value = String::from_utf8(value.to_vec()).expect("text");
            watched.entry(event.key).or_default().push(value);
        }
    }
}

/// Kills the node that serves a watch while clients keep writing. That node also leads some
/// shards and follows others. The watch must still report every acknowledged write exactly once
/// and in order.
#[test]
fn acknowledged_writes_are_observed_once_across_node_failure() {
    let mut cluster = start_cluster_with_strong_keyspace();
    let addresses: Vec<String> =
        cluster.nodes.iter().map(|node| node.spec.client_address.to_string()).collect();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let history = Arc::new(WriteHistory::default());
    let writers = Client::builder().nodes(&addresses[..2]).connect().expect("a client");
    // With `strict()`, the client tries its nodes in the given order. Reverse the list, so that the
    // watch is served by the last node, which the test later kills.
    let reversed = addresses.iter().rev();
    let watcher = Client::builder().nodes(reversed).strict().connect().expect("a client");
    let watch_task = runtime.spawn(record_watch_events(watcher.keyspace(NAME), history.clone()));
    wait_until("the last node serves the watch", WAIT_TIMEOUT, || {
        let metrics = cluster.nodes[2].get("/metrics").text();
        let open = metrics.lines().any(|line| line == "coterie_watches_open 1");
        if open { Ok(()) } else { Err("no watch is open") }
    });
    let writer_tasks: Vec<_> = (0..WRITERS)
        .map(|number| {
            runtime.spawn(write_until_stopped(writers.keyspace(NAME), history.clone(), number))
        })
        .collect();
    let wait_for_writes = |count: usize| {
        let target = history.writes.load(Ordering::Relaxed) + count * WRITERS;
        wait_until("the writers make progress", WAIT_TIMEOUT, || {
            let writes = history.writes.load(Ordering::Relaxed);
            if writes >= target { Ok(()) } else { Err(writes) }
        });
    };
    wait_for_writes(WRITES_PER_PHASE);
    cluster.nodes[2].kill();
    wait_for_writes(WRITES_PER_PHASE);
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    wait_for_writes(WRITES_PER_PHASE);
    history.should_stop.store(true, Ordering::Relaxed);
    for writer in writer_tasks {
        runtime.block_on(writer).expect("a writer must not panic");
    }
    wait_until("every acknowledged write is observed", WAIT_TIMEOUT, || {
        check_watch_saw_all_acknowledged_writes(&history)
    });
    watch_task.abort();
    let acknowledged = history.acknowledged.lock();
    let watched = history.watched.lock();
    for (key, acknowledged) in acknowledged.iter() {
        let watched = &watched[key];
        let mut unique = watched.clone();
        unique.sort();
        unique.dedup();
        assert_eq!(unique.len(), watched.len(), "duplicate event for {key}: {watched:?}");
        // Writes with an unknown outcome may also be observed, so compare only the acknowledged
        // ones.
        let observed: Vec<&String> =
            watched.iter().filter(|value| acknowledged.contains(value)).collect();
        assert!(observed.into_iter().eq(acknowledged), "{key}: {acknowledged:?} and {watched:?}");
    }
}

fn check_watch_saw_all_acknowledged_writes(history: &WriteHistory) -> Result<(), String> {
    let acknowledged = history.acknowledged.lock();
    let watched = history.watched.lock();
    let count =
        |values: &BTreeMap<String, Vec<String>>| values.values().map(Vec::len).sum::<usize>();
    let first_missing = acknowledged.iter().find_map(|(key, values)| {
        let watched = watched.get(key);
        let missing = values.iter().find(|value| !watched.is_some_and(|all| all.contains(value)));
        missing.map(|value| format!("{value} of {key}"))
    });
    match first_missing {
        None => Ok(()),
        Some(missing) => Err(format!(
            "{missing} is missing; observed {} of {} writes",
            count(&watched),
            count(&acknowledged)
        )),
    }
}
