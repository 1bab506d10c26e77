//! Streams through gRPC, HTTP, the Rust client and the CLI.

use coterie_client::Client;
use coterie_test_support::certificates::unix_time;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Database, import};
use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::redis::RespReply;

const WRITERS: usize = 16;
const MESSAGES_PER_WRITER: usize = 10;

/// Returns the IDs of the stream `log` that `query` selects, from all pages.
fn read_ids(node: &NodeProcess, query: &str) -> Vec<String> {
    let mut ids = Vec::new();
    let mut cursor = String::new();
    loop {
        let path = format!("/v1/kv/data/log?elements=true&timeout=30s&{query}{cursor}");
        let page = node.get(&path).expect_status(200).json();
        let entries = page["elements"].as_array().expect("elements");
        ids.extend(entries.iter().map(|entry| entry["id"].as_str().expect("an ID").to_owned()));
        let Some(next) = page["cursor"].as_str() else { return ids };
        cursor = format!("&cursor={next}");
    }
}

#[test]
fn concurrent_appends_are_ordered_and_visible_through_all_protocols() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut database = Database::create(node, "data", 2);
    let ids: Vec<String> = node.grpc_clients().block_on(async {
        let client = Client::builder().nodes([node.spec.client_address.to_string()]);
        let keyspace = &client.timeout(WAIT_TIMEOUT).connect().expect("a client").keyspace("data");
        let post_messages = |writer: usize| async move {
            let mut ids = Vec::new();
            for _ in 0..MESSAGES_PER_WRITER {
                let append = keyspace.append_entry("log").field("writer", writer.to_string());
                ids.push(append.await.expect("appended"));
            }
            ids
        };
        let posted = join_all((0..WRITERS).map(post_messages)).await;
        let page = keyspace.list_elements("log").limit(1000).await.expect("read");
        let entries = page.expect("a stream").elements;
        for (writer, ids) in posted.into_iter().enumerate() {
            let name = writer.to_string();
            let own = entries.iter().filter(|entry| entry.field("writer") == Some(name.as_bytes()));
            assert_eq!(own.map(|entry| entry.id()).collect::<Vec<_>>(), ids);
        }
        entries.into_iter().filter_map(|entry| entry.id).collect()
    });
    assert_eq!(ids.len(), WRITERS * MESSAGES_PER_WRITER);
    assert_eq!(read_ids(node, "limit=70"), ids);
    let printed = run_expecting_success(node, "elements log -k data");
    assert_eq!(printed.split_whitespace().step_by(2).collect::<Vec<_>>(), ids);
    let entries = database.items("XRANGE log - +");
    assert_eq!(entries.len(), ids.len());
    for (entry, id) in entries.iter().zip(&ids) {
        assert!(matches!(entry, RespReply::Aggregate(_, parts) if parts[0] == id.as_str()));
    }
}

#[test]
fn retry_in_a_session_appends_once_at_any_node_and_after_a_leader_change() {
    let mut cluster = Cluster::start_with(3, &["--partitions=4"]);
    Database::create(&cluster.nodes[0], "data", 1);
    let started_ms = unix_time().as_millis();
    let append = |node: &NodeProcess, sequence: u64, text: &str| {
        let session = format!("0123456789abcdef@{started_ms}/{sequence}");
        let headers = [("coterie-session", session.as_str())];
        let body = json!({ "fields": [{ "name": "text", "value": text }] }).to_string();
        wait_for("the shard responds", WAIT_TIMEOUT, || {
            let path = "/v1/kv/data/log?op=append-entry";
            let reply = node.http_request("POST", path, &headers, body.as_bytes());
            if reply.status < 500 { Ok(reply) } else { Err(reply.text()) }
        })
    };

    // A rejection is final too. Otherwise a delayed attempt could append after it.
    let node = &cluster.nodes[0];
    node.put("/v1/kv/data/log?timeout=30s", "a string").expect_status(200);
    assert_eq!(append(node, 1, "early").json()["code"], "wrong_value");
    node.delete("/v1/kv/data/log?timeout=30s").expect_status(200);
    assert_eq!(append(node, 1, "early").json()["code"], "wrong_value");

    let first = append(node, 2, "one").expect_status(200);
    for node in &cluster.nodes {
        assert_eq!(append(node, 2, "one").json(), first.json());
    }
    let is_leader =
        |node: &NodeProcess| node.spec.client_address.to_string() == first.header("coterie-leader");
    let leader = cluster.nodes.iter().position(is_leader).expect("a leader");
    cluster.nodes[leader].kill();
    let node = &cluster.nodes[(leader + 1) % 3];
    assert_eq!(append(node, 2, "one").json(), first.json());
    assert_eq!(append(node, 2, "another").json()["code"], "session_reused");
    let second = append(node, 3, "one").expect_status(200);
    assert_eq!(json!(read_ids(node, "limit=9")), json!([first.json()["id"], second.json()["id"]]));
}

#[test]
fn ranges_select_entries_and_bad_requests_are_rejected() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut database = Database::create(node, "data", 1);
    for id in ["1-0", "2-0", "2-1", "2-10", "3-0"] {
        database.run(format!("XADD log {id} a b"));
    }
    for (query, expected) in [
        ("from_id=2&to_id=2", "2-0 2-1 2-10"),
        ("after_id=2", "3-0"),
        ("after_id=2-0&to_id=2-10", "2-1 2-10"),
        ("after_id=1-0&reverse=true", "3-0 2-10 2-1 2-0"),
        ("from_id=3&to_id=1", ""),
        ("after_id=18446744073709551615", ""),
    ] {
        assert_eq!(read_ids(node, &format!("limit=2&{query}")).join(" "), expected, "{query}");
    }

    database.run("RPUSH list a");
    let post = |path: &str, headers: &[(&str, &str)], body: Value| {
        let path = format!("/v1/kv/{path}?op=append-entry");
        node.http_request("POST", &path, headers, body.to_string().as_bytes())
    };
    let fields = json!([{ "name": "a", "value": "b" }]);
    for (reply, code) in [
        (node.get("/v1/kv/data/list?elements=true&reverse=true"), "wrong_value"),
        (node.get("/v1/kv/data/log?elements=true&to_id=x"), "invalid_argument"),
        (node.get("/v1/kv/data/log?elements=true&from_id=1&after_id=1"), "invalid_argument"),
        (post("data/list", &[], json!({ "fields": fields })), "wrong_value"),
        (post("data/log", &[], json!({ "fields": [] })), "invalid_argument"),
        (post("data/log", &[], json!({ "fields": [{ "name": "a" }] })), "invalid_argument"),
        (post("data/log", &[], json!({ "fields": fields, "max_length": 0 })), "invalid_argument"),
        (post("data/log", &[("if-match", "*")], json!({ "fields": fields })), "invalid_argument"),
    ] {
        assert_eq!(reply.json()["code"], code, "{}", reply.text());
    }
    run_expecting_failure(node, "append-entry log a=b", "a stream requires a strong keyspace");

    let id = run_expecting_success(node, "append-entry log c=d=e f= --max-length 2 -k data");
    let printed = run_expecting_success(node, "elements log --reverse -k data");
    assert_eq!(printed, format!("{}\tc=d=e\tf=\n3-0\ta=b\n", id.trim()));
    let listed = run_expecting_success(node, "scan -k data --prefix log");
    assert_eq!(listed, "log\t(stream with 2 elements)\n");
}

#[test]
fn export_and_import_keep_entries_last_ids_and_empty_streams() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut source = Database::create(node, "source", 1);
    source.run(b"XADD log 1-1 z 1 \xff \xfe z 2");
    // One request cannot carry this many fields.
    for time_ms in 2..32 {
        source.run(format!("XADD log {time_ms}-0{}", " a b".repeat(1000)));
    }
    for key in ["log", "empty"] {
        source.run(format!("XADD {key} 99-5 a b"));
        source.run(format!("XDEL {key} 99-5"));
    }
    let file = run_expecting_success(node, "export -k source");
    let mut target = Database::create(node, "target", 1);
    for _ in 0..2 {
        let (code, _, error) = import(node, "-k target", &file);
        assert_eq!(code, 0, "{error}");
    }
    for key in ["log", "empty"] {
        let read = format!("XRANGE {key} - +");
        assert!(target.run(&read) == source.run(&read), "{key}");
        assert_eq!(target.run(format!("XADD {key} 99-* a b")), "99-6");
    }
}
