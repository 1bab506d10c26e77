//! Keys and values over HTTP: key encoding, text and raw values, ETags, and receipts (the version
//! and quorum details in a response).

use coterie_test_support::harness::{Cluster, HttpReply};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

const OCTET_STREAM: &str = "application/octet-stream";

/// Paths under `/kv/` and the keys that they decode to.
const PATHS_AND_KEYS: [(&str, &str); 12] = [
    ("foo", "foo"),
    ("a/b%2Fc%20d", "a/b/c d"),
    ("/x", "/x"),
    ("x//y/", "x//y/"),
    ("%2E%2E", ".."),
    ("../status", "../status"),
    ("%C3%B6%E2%82%AC", "ö€"),
    ("%F0%9F%A6%80", "🦀"),
    ("a+b", "a+b"),
    ("100%25", "100%"),
    ("what%3Fr=9", "what?r=9"),
    ("%00", "\0"),
];

#[track_caller]
fn version_of(reply: &HttpReply) -> String {
    let version = reply.json()["version"].as_str().expect("a version").to_owned();
    assert_eq!(version.len(), 33, "{version}");
    version
}

#[test]
fn keys_of_any_form_can_be_written_read_and_deleted() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for (number, (path, key)) in PATHS_AND_KEYS.into_iter().enumerate() {
        let path = format!("/kv/{path}");
        let value = format!("value {number}");
        let written = node.put(&path, &value).expect_status(200);
        assert_eq!(
            (&written.json()["key"], &written.json()["value"]),
            (&key.into(), &value.into())
        );
    }
    for (number, (path, key)) in PATHS_AND_KEYS.into_iter().enumerate() {
        let path = format!("/kv/{path}");
        let read = node.get(&path).expect_status(200).json();
        assert_eq!(
            (&read["key"], &read["value"]),
            (&key.into(), &format!("value {number}").into())
        );
        // The fully percent-encoded form must refer to the same key.
        let encoded = format!("/kv/{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        assert_eq!(node.get(&encoded).expect_status(200).json()["value"], read["value"]);
        assert_eq!(node.delete(&path).expect_status(200).json()["key"], key);
        assert_eq!(node.get(&path).expect_status(404).json()["code"], "not_found");
    }
}

#[test]
fn curl_default_content_type_is_parsed_as_json() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let written =
        node.http_request("PUT", "/kv/foo", &form, br#"{"value":"bar"}"#).expect_status(200);
    assert_eq!((&written.json()["key"], &written.json()["value"]), (&"foo".into(), &"bar".into()));
    let untyped = node.http_request("PUT", "/kv/foo", &[], br#"{"value":""}"#).expect_status(200);
    assert_eq!(untyped.json()["value"], "");
    assert_eq!(node.get("/kv/foo").expect_status(200).json()["value"], "");
}

#[test]
fn raw_bytes_round_trip() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let bytes: Vec<u8> = (0..=255).collect();
    let written = node
        .http_request("PUT", "/kv/raw", &[("content-type", OCTET_STREAM)], &bytes)
        .expect_status(200);
    let read =
        node.http_request("GET", "/kv/raw", &[("accept", OCTET_STREAM)], b"").expect_status(200);
    assert_eq!(
        (read.body.as_slice(), read.header("content-type")),
        (bytes.as_slice(), OCTET_STREAM)
    );
    assert_eq!(read.header("etag"), written.header("etag"));
    let receipt: Value = serde_json::from_str(read.header("coterie-receipt")).expect("JSON");
    assert_eq!(receipt["version"], written.json()["version"]);
    assert_eq!(node.get("/kv/raw").expect_status(406).json()["code"], "not_text");
    let empty = node.http_request("PUT", "/kv/raw", &[("content-type", OCTET_STREAM)], b"");
    empty.expect_status(200);
    assert!(
        node.http_request("GET", "/kv/raw", &[("accept", OCTET_STREAM)], b"")
            .expect_status(200)
            .body
            .is_empty()
    );
}

#[test]
fn etag_is_the_version_and_matching_etag_returns_not_modified() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let written = node.put("/kv/foo", "one").expect_status(200);
    let etag = written.header("etag").to_owned();
    assert_eq!(etag, format!("\"{}\"", version_of(&written)));
    let known = [("if-none-match", etag.as_str())];
    let unchanged = node.http_request("GET", "/kv/foo", &known, b"").expect_status(304);
    assert!(unchanged.body.is_empty());
    assert_eq!(unchanged.header("etag"), etag);
    let rewritten = node.put("/kv/foo", "two").expect_status(200);
    assert!(version_of(&rewritten) > version_of(&written));
    let changed = node.http_request("GET", "/kv/foo", &known, b"").expect_status(200);
    assert_eq!(changed.header("etag"), rewritten.header("etag"));
    let deleted = node.delete("/kv/foo").expect_status(200);
    assert!(version_of(&deleted) > version_of(&rewritten));
    node.http_request("GET", "/kv/foo", &[("if-none-match", "*")], b"").expect_status(404);
}

#[test]
fn head_response_matches_get_response_without_body() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let written = node.put("/kv/foo", "bar").expect_status(200);
    let head = node.http_request("HEAD", "/kv/foo", &[], b"").expect_status(200);
    assert_eq!((head.header("etag"), head.body.len()), (written.header("etag"), 0));
    let length = node.get("/kv/foo").expect_status(200).body.len();
    assert_eq!(head.header("content-length"), length.to_string());
    node.http_request("HEAD", "/kv/none", &[], b"").expect_status(404);
}

#[test]
fn write_with_causal_context_gets_higher_version() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let seen = version_of(&node.put("/kv/foo", "one").expect_status(200));
    let path = format!("/kv/foo?context={seen}");
    assert!(version_of(&node.put(&path, "two").expect_status(200)) > seen);
    assert!(version_of(&node.delete(&path).expect_status(200)) > seen);
}

#[test]
fn receipt_lists_quorum_size_and_responders() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[1];
    let ids: Vec<String> = cluster.nodes.iter().map(|node| node.node_id()).collect();
    let cases = [("", 2), ("?level=one", 1), ("?level=quorum", 2), ("?level=all", 3)];
    for (query, required) in cases {
        for reply in [node.put(&format!("/kv/k{query}"), "v"), node.get(&format!("/kv/k{query}"))] {
            check_receipt(&reply.expect_status(200).json(), required, &ids);
        }
    }
    for required in 1..=3 {
        let written =
            node.put(&format!("/kv/k?write_quorum={required}&level=all"), "v").expect_status(200);
        check_receipt(&written.json(), required, &ids);
        let read = node.get(&format!("/kv/k?read_quorum={required}&level=one")).expect_status(200);
        check_receipt(&read.json(), required, &ids);
    }
}

fn check_receipt(receipt: &Value, required: usize, ids: &[String]) {
    assert_eq!(receipt["required"], required, "{receipt}");
    assert_eq!(receipt["replicas"], 3, "{receipt}");
    assert_eq!(receipt["under_replicated"], false, "{receipt}");
    assert_eq!(receipt["hinted"], serde_json::json!([]), "{receipt}");
    assert_eq!(receipt["fallbacks"], serde_json::json!([]), "{receipt}");
    let acknowledged = receipt["acknowledged"].as_array().expect("a list");
    assert!(acknowledged.len() >= required, "{receipt}");
    let known = |id: &Value| ids.iter().any(|known| id == known);
    assert!(acknowledged.iter().all(known), "{receipt}");
}

#[test]
fn read_with_causal_context_never_returns_older_version() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let written = node.put("/kv/foo", "one").expect_status(200);
    let seen = version_of(&written);
    assert_eq!(written.header("x-coterie-context"), seen);
    let with =
        |context: &str| node.http_request("GET", "/kv/foo", &[("x-coterie-context", context)], b"");
    assert_eq!(with(&seen).expect_status(200).header("x-coterie-context"), seen);
    assert_eq!(
        node.get(&format!("/kv/foo?context={seen}")).expect_status(200).json()["value"],
        "one"
    );
    let unseen = with("ffffffffffffffff-0000000000000001").expect_status(409).json();
    assert_eq!(
        (&unseen["code"], &unseen["outcome"]),
        (&"context_not_reached".into(), &"failed".into())
    );
    assert!(unseen["error"].as_str().expect("text").contains(&seen), "{unseen}");
    let deleted = node
        .http_request("DELETE", "/kv/foo", &[("x-coterie-context", &seen)], b"")
        .expect_status(200);
    assert!(version_of(&deleted) > seen);
    let after_delete = with(&seen).expect_status(404);
    assert_eq!(after_delete.header("x-coterie-context"), version_of(&deleted));
    let twice = node.http_request(
        "GET",
        &format!("/kv/foo?context={seen}"),
        &[("x-coterie-context", &seen)],
        b"",
    );
    assert!(
        twice.expect_status(400).json()["error"]
            .as_str()
            .expect("text")
            .contains("specified twice")
    );
    node.http_request("GET", "/v1/kv/default", &[("x-coterie-context", &seen)], b"")
        .expect_status(400);
}

#[test]
fn write_reports_overwritten_concurrent_version() {
    let cluster = Cluster::start(3);
    let one = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    let seen = version_of(&one.put("/kv/foo?level=all", "seen").expect_status(200));
    let path = format!("/kv/foo?level=all&context={seen}");
    let first = one.put(&path, "first").expect_status(200).json();
    assert_eq!(first.get("unseen"), None, "{first}");
    let second = other.put(&path, "second").expect_status(200).json();
    assert_eq!(second["unseen"], serde_json::json!([first["version"]]), "{second}");
    let third = other.delete(&path).expect_status(200).json();
    assert_eq!(third["unseen"], serde_json::json!([second["version"]]), "{third}");
    let blind = other.put("/kv/foo?level=all", "silent").expect_status(200).json();
    assert_eq!(blind.get("unseen"), None, "{blind}");
    let conflict_count = |node: &coterie_test_support::harness::NodeProcess| {
        let metrics = node.get("/metrics").expect_status(200);
        let text = String::from_utf8_lossy(&metrics.body).into_owned();
        let line = text.lines().find(|it| it.starts_with("coterie_concurrent_writes_discarded"));
        line.and_then(|line| line.split(' ').next_back()?.parse::<u64>().ok()).expect("a count")
    };
    assert_eq!((conflict_count(one), conflict_count(other)), (0, 2));
    assert_eq!(
        other.get("/v1/admin/status").expect_status(200).json()["concurrent_writes_discarded"],
        2
    );
}
