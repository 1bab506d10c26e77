//! Expiring values, through every interface.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coterie_proto::v1::{self, batch_put_item};
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use tonic::Code;

use crate::grpc::{get_request, put_text_request};

/// A TTL (one hour) that is long enough that the value does not expire during a test.
const LONG_TTL_MS: u64 = 3_600_000;
/// A TTL so short that the value expires almost as soon as the write returns.
const SHORT_TTL_MS: u64 = 50;

#[allow(clippy::disallowed_methods, reason = "expiries use the real clock")]
pub(crate) fn unix_time_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(now.as_millis()).expect("the time fits in a u64")
}

/// Returns true if `expiry` is one hour after some time between `sent_ms` and now.
fn expires_one_hour_after(sent_ms: u64, expiry: Option<u64>) -> bool {
    expiry.is_some_and(|expiry| {
        (sent_ms + LONG_TTL_MS..=unix_time_ms() + LONG_TTL_MS).contains(&expiry)
    })
}

fn put_and_return_expiry(grpc: &GrpcClients, request: v1::PutRequest) -> Option<u64> {
    let reply = grpc.block_on(grpc.kv().put(request)).expect("written").into_inner();
    reply.receipt.expect("a receipt").expires_at_ms
}

fn status_code_of_get(grpc: &GrpcClients, key: &str) -> Code {
    grpc.block_on(grpc.kv().get(get_request(key))).map_or_else(|status| status.code(), |_| Code::Ok)
}

#[test]
fn value_expires_on_every_node() {
    let cluster = Cluster::start(3);
    let clients: Vec<GrpcClients> = cluster.nodes.iter().map(NodeProcess::grpc_clients).collect();
    let sent_ms = unix_time_ms();
    let expiry = put_and_return_expiry(
        &clients[0],
        v1::PutRequest { ttl_ms: Some(LONG_TTL_MS), ..put_text_request("long", "v") },
    );
    assert!(expires_one_hour_after(sent_ms, expiry), "{sent_ms}: {expiry:?}");
    put_and_return_expiry(
        &clients[0],
        v1::PutRequest { ttl_ms: Some(SHORT_TTL_MS), ..put_text_request("short", "v") },
    );
    assert_eq!(put_and_return_expiry(&clients[0], put_text_request("stays", "v")), None);
    for client in &clients {
        wait_until("the short-lived value has expired", WAIT_TIMEOUT, || match status_code_of_get(
            client, "short",
        ) {
            Code::NotFound => Ok(()),
            other => Err(other),
        });
        let read =
            client.block_on(client.kv().get(get_request("long"))).expect("read").into_inner();
        assert_eq!(read.receipt.expect("a receipt").expires_at_ms, expiry);
        let read =
            client.block_on(client.kv().get(get_request("stays"))).expect("read").into_inner();
        assert_eq!(read.receipt.expect("a receipt").expires_at_ms, None);
    }
    put_and_return_expiry(&clients[1], put_text_request("short", "again"));
    assert_eq!(
        status_code_of_get(&clients[2], "short"),
        Code::Ok,
        "a later write does not inherit the TTL"
    );
}

#[test]
fn expiry_survives_restart() {
    let mut cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let expiry = put_and_return_expiry(
        &grpc,
        v1::PutRequest { ttl_ms: Some(LONG_TTL_MS), ..put_text_request("long", "v") },
    );
    let short = put_and_return_expiry(
        &grpc,
        v1::PutRequest { ttl_ms: Some(SHORT_TTL_MS), ..put_text_request("short", "v") },
    );
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let read = cluster.nodes[0].get("/kv/long").expect_status(200);
    assert_eq!(read.json()["expires_at_ms"].as_u64(), expiry);
    wait_until("the short-lived value has expired", WAIT_TIMEOUT, || {
        let read = cluster.nodes[0].get("/kv/short");
        if read.status == 404 { Ok(()) } else { Err(read.status) }
    });
    let expired = cluster.nodes[0].get("/kv/short").json();
    assert_eq!(expired["expires_at_ms"].as_u64(), short);
    assert!(expired["version"].is_string(), "an expired value keeps its version: {expired}");
}

#[test]
fn batch_items_have_separate_ttls() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let item = |key: &str, ttl_ms| {
        let data = Some(batch_put_item::Data::Value("v".to_owned()));
        v1::BatchPutItem { key: key.to_owned(), data, ttl_ms, ..Default::default() }
    };
    let items = vec![
        item("a", Some(LONG_TTL_MS)),
        item("b", Some(SHORT_TTL_MS)),
        item("c", None),
        item("d", Some(0)),
    ];
    let sent_ms = unix_time_ms();
    let request = v1::BatchPutRequest { items, ..Default::default() };
    let results = grpc
        .block_on(grpc.kv().batch_put(request))
        .expect("the batch succeeds")
        .into_inner()
        .results;
    let expiry = |n: usize| results[n].receipt.as_ref().and_then(|receipt| receipt.expires_at_ms);
    assert!(
        expires_one_hour_after(sent_ms, expiry(0)) && expiry(1).is_some() && expiry(2).is_none(),
        "{results:?}"
    );
    let rejected = results[3].error.as_ref().expect("a zero TTL is rejected");
    assert!(rejected.message.starts_with("ttl: must be between 1 ms"), "{rejected:?}");
    assert_eq!(
        (rejected.code.as_str(), rejected.outcome().name()),
        ("invalid_argument", "not-attempted")
    );
    let keys: Vec<String> = ["a", "b", "c"].map(str::to_owned).into();
    wait_until("the short-lived item has expired", WAIT_TIMEOUT, || {
        let request = v1::BatchGetRequest { keys: keys.clone(), ..Default::default() };
        let read =
            grpc.block_on(grpc.kv().batch_get(request)).expect("the batch succeeds").into_inner();
        let found: Vec<bool> = read.results.iter().map(|result| result.found).collect();
        if found == [true, false, true] { Ok(()) } else { Err(found) }
    });
}

#[test]
fn http_accepts_ttl_and_returns_expiry() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let sent_ms = unix_time_ms();
    let written = node.put("/kv/k?ttl=1h", "v").expect_status(200);
    let expiry = written.json()["expires_at_ms"].as_u64();
    assert!(expires_one_hour_after(sent_ms, expiry), "{sent_ms}: {expiry:?}");
    let read = node.get("/kv/k").expect_status(200);
    assert_eq!(read.json()["expires_at_ms"].as_u64(), expiry);
    assert_eq!(read.header("x-coterie-expires-at").parse().ok(), expiry);
    assert!(node.put("/kv/stays", "v").expect_status(200).json().get("expires_at_ms").is_none());
    for (query, part) in [
        ("ttl=30", "expected a duration: a number with ms, s, m, h or d"),
        ("ttl=0s", "ttl: must be between 1 ms and 315360000000 ms (ten years), got 0 ms"),
        ("ttl=3651d", "got 315446400000 ms"),
    ] {
        let rejected = node.put(&format!("/kv/k?{query}"), "v").expect_status(400).json();
        let error = rejected["error"].as_str().expect("an error");
        assert!(error.starts_with("ttl: ") && error.contains(part), "{query}: {error}");
    }
    let rejected = node.delete("/kv/k?ttl=1h").expect_status(400).json();
    assert!(
        rejected["error"].as_str().is_some_and(|error| error.contains("\"ttl\"")),
        "{rejected}"
    );
}

#[test]
fn cli_accepts_ttl_and_prints_expiry() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let sent_ms = unix_time_ms();
    let (code, out, err) =
        run_coterie_cli(node, &["put", "k", "v", "--ttl", "1h", "--output", "json"]);
    assert_eq!(code, 0, "{err}");
    let output: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    assert!(expires_one_hour_after(sent_ms, output["expires_at_ms"].as_u64()), "{output}");
    let (code, out, _) = run_coterie_cli(node, &["put", "k", "v", "--ttl", "1ms"]);
    assert!(code == 0 && out.contains(", expires at "), "{out}");
    wait_until("the value has expired", WAIT_TIMEOUT, || {
        let (code, out, err) = run_coterie_cli(node, &["get", "k"]);
        if code != 0 && err.contains("not found") { Ok(()) } else { Err((code, out, err)) }
    });
    let (code, _, err) = run_coterie_cli(node, &["put", "k", "v", "--ttl", "4000d"]);
    assert!(code != 0 && err.contains("ttl: must be between 1 ms"), "{err}");
}

#[test]
fn client_accepts_ttl_and_returns_expiry() {
    let cluster = Cluster::start(1);
    let address = cluster.nodes[0].spec.client_address;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let nodes = [address.to_string()];
        let client = coterie_client::Client::builder().nodes(nodes).connect().expect("a client");
        let keyspace = client.keyspace("default");
        let sent_ms = unix_time_ms();
        let put = keyspace.put("k", "v").ttl(Duration::from_millis(LONG_TTL_MS));
        let expiry = put.await.expect("written").expires_at_ms;
        assert!(expires_one_hour_after(sent_ms, expiry), "{sent_ms}: {expiry:?}");
        let read = keyspace.get("k").await.expect("read").expect("a value");
        assert_eq!(read.receipt.expires_at_ms, expiry);
    });
}
