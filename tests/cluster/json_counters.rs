//! Counters that JavaScript would round also appear as strings in every HTTP response.

use coterie_test_support::harness::Cluster;
use serde_json::{Value, json};

use crate::backups::run_expecting_success;
use crate::strong::watch::watch_over_http;

/// The lowest positive integer that an `f64` cannot hold.
const LARGE: i64 = (1 << 53) + 1;

#[test]
fn large_counter_is_also_a_decimal_string() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    run_expecting_success(node, "keyspace create records --merge record --feed-retention 1h");
    run_expecting_success(node, "keyspace create strong --mode strong --shards 1");
    let post = |path: &str, operations: &Value| {
        let body = json!({ "operations": operations }).to_string();
        let path = format!("/v1/kv/{path}timeout=30s");
        node.http_request("POST", &path, &[], body.as_bytes()).expect_status(200).json()
    };
    let exact = LARGE.to_string();
    let update =
        json!([{ "field": "small", "increment": 1 }, { "field": "large", "increment": LARGE }]);
    let results = json!([
        { "existed": false, "changed": 0, "count": 1 },
        { "existed": false, "changed": 0, "count": LARGE, "exact_count": exact },
    ]);
    for keyspace in ["records", "strong"] {
        assert_eq!(post(&format!("{keyspace}/k?op=update&"), &update)["field_results"], results);
    }
    let transaction = json!([{ "key": "n", "add": LARGE }, { "key": "h", "update": update }]);
    let response = post("strong?", &transaction);
    assert_eq!(response["results"][0]["exact_count"], exact);
    assert_eq!(response["results"][1]["field_results"], results);

    let mut lines = watch_over_http(node, "/v1/kv/records?watch=true&snapshot=true");
    let records = [
        node.get("/v1/kv/records/k").json(),
        node.get("/v1/kv/records").json()["rows"][0].take(),
        post("records?op=batch&", &json!([{ "op": "get", "key": "k" }]))["results"][0].take(),
        lines.find(|line| line["type"] == "changes").expect("an event")["events"][0].take(),
    ];
    for record in records {
        assert_eq!(record["fields"], json!({ "small": 1, "large": LARGE }), "{record}");
        assert_eq!(record["exact_counters"], json!({ "large": exact }), "{record}");
    }
    assert_eq!(node.get("/v1/kv/records/k?field=small").json().get("exact_counters"), None);
}
