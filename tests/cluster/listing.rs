//! Tests of listing keys over HTTP, gRPC, the CLI and the Rust client, in both keyspace modes and
//! with a node down.

use std::collections::{BTreeMap, BTreeSet};

use coterie_client::Client;
use coterie_proto::v1::{self, batch_put_item};
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::Value;
use tonic::{Code, Status};

/// The number of keys with the prefix `user:`.
const USER_KEYS: usize = 2000;
/// The number of keys with the prefix `other/`.
const OTHER_KEYS: usize = 50;

fn user_key(number: usize) -> String {
    format!("user:{number:05}")
}

fn put_keys_in_batches(grpc: &GrpcClients, keyspace: &str, keys: &[String]) {
    for keys in keys.chunks(500) {
        let item = |key: &String| v1::BatchPutItem {
            key: key.clone(),
            data: Some(batch_put_item::Data::Value(format!("value of {key}"))),
            ttl_ms: None,
        };
        let items = keys.iter().map(item).collect();
        let keyspace = keyspace.to_owned();
        let request = v1::BatchPutRequest { items, keyspace, ..v1::BatchPutRequest::default() };
        let results =
            grpc.block_on(grpc.kv().batch_put(request)).expect("written").into_inner().results;
        assert!(results.iter().all(|result| result.error.is_none()), "{results:?}");
    }
}

/// Writes the `user:` and `other/` keys, and deletes every tenth `user:` key. Returns the remaining
/// `user:` keys.
fn populate_keyspace(cluster: &Cluster, keyspace: &str) -> BTreeSet<String> {
    let grpc = cluster.nodes[0].grpc_clients();
    let users: Vec<String> = (0..USER_KEYS).map(user_key).collect();
    let others: Vec<String> = (0..OTHER_KEYS).map(|number| format!("other/{number}")).collect();
    put_keys_in_batches(&grpc, keyspace, &users);
    put_keys_in_batches(&grpc, keyspace, &others);
    let mut expected: BTreeSet<String> = users.into_iter().collect();
    for number in (0..USER_KEYS).step_by(10) {
        cluster.nodes[1].delete(&format!("/v1/{keyspace}/{}", user_key(number))).expect_status(200);
        expected.remove(&user_key(number));
    }
    expected
}

/// Fetches all pages of a key listing over HTTP, requesting each page from the next node in
/// `nodes`.
fn fetch_pages(nodes: &[&NodeProcess], keyspace: &str, query: &str) -> Vec<Vec<Value>> {
    fetch_pages_from(String::new(), nodes, keyspace, query)
}

/// Fetches all pages of a key listing over HTTP, starting at `cursor`, which is a `&cursor=...`
/// query fragment or empty.
fn fetch_pages_from(
    mut cursor: String,
    nodes: &[&NodeProcess],
    keyspace: &str,
    query: &str,
) -> Vec<Vec<Value>> {
    let mut pages = Vec::new();
    loop {
        let node = nodes[pages.len() % nodes.len()];
        let page = node.get(&format!("/v1/{keyspace}?{query}{cursor}")).expect_status(200).json();
        pages.push(page["rows"].as_array().expect("rows").clone());
        match &page["cursor"] {
            Value::Null => return pages,
            Value::String(text) => cursor = format!("&cursor={text}"),
            other => panic!("invalid cursor: {other}"),
        }
    }
}

/// Returns the keys of `rows`, asserting that none is listed twice.
fn assert_unique_and_collect_keys<'r>(
    rows: impl IntoIterator<Item = &'r Value>,
) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for row in rows {
        let key = row["key"].as_str().expect("a key").to_owned();
        assert!(keys.insert(key), "{row} is listed twice");
    }
    keys
}

#[test]
fn every_live_key_is_listed_once() {
    let mut cluster = Cluster::start_with(3, &["--partitions", "32"]);
    let expected = populate_keyspace(&cluster, "default");
    check_http_listing(&cluster, &expected);
    check_grpc_listing(&cluster, &expected);
    check_cli_listing(&cluster, &expected);
    check_client_listing(&cluster, &expected);
    check_invalid_list_requests_are_rejected(&cluster);
    check_listing_with_node_down(&mut cluster, &expected);
}

fn check_http_listing(cluster: &Cluster, expected: &BTreeSet<String>) {
    let nodes: Vec<&NodeProcess> = cluster.nodes.iter().collect();
    let listed = fetch_pages(&nodes, "default", "prefix=user:&limit=333");
    assert!(listed.iter().all(|page| page.len() <= 333), "a page exceeds the requested limit");
    let rows = listed.iter().flatten();
    assert_eq!(&assert_unique_and_collect_keys(rows.clone()), expected);
    for row in rows {
        let key = row["key"].as_str().expect("a key");
        assert_eq!(row["value"], format!("value of {key}"));
        assert_ne!(row["version"], Value::Null);
    }
    let all = fetch_pages(&nodes, "default", "keys_only=true&limit=1000");
    let keys = assert_unique_and_collect_keys(all.iter().flatten());
    assert_eq!(keys.len(), expected.len() + OTHER_KEYS);
    assert!(all.iter().flatten().all(|row| row.get("value").is_none()));
    let one = fetch_pages(&nodes, "default", &format!("prefix={}", user_key(1)));
    assert_eq!(
        assert_unique_and_collect_keys(one.iter().flatten()),
        BTreeSet::from([user_key(1)]),
        "a key equal to the prefix must be listed"
    );
    assert!(fetch_pages(&nodes, "default", "prefix=nobody").concat().is_empty());
    let raw = [("content-type", "application/octet-stream")];
    nodes[0].http_request("PUT", "/kv/bin/1", &raw, &[0xff, 0x00]).expect_status(200);
    let bytes = fetch_pages(&nodes, "default", "prefix=bin/").concat();
    assert_eq!(bytes[0]["value_hex"], "ff00");
}

fn list_over_grpc(
    grpc: &GrpcClients,
    request: v1::ListRequest,
) -> Result<Vec<v1::ListResponse>, Status> {
    grpc.block_on(async {
        let mut stream = grpc.kv().scan(request).await?.into_inner();
        let mut pages = Vec::new();
        while let Some(page) = stream.message().await? {
            pages.push(page);
        }
        Ok(pages)
    })
}

fn check_grpc_listing(cluster: &Cluster, expected: &BTreeSet<String>) {
    let grpc = cluster.nodes[1].grpc_clients();
    let request = v1::ListRequest { prefix: "user:".to_owned(), ..v1::ListRequest::default() };
    let pages = list_over_grpc(&grpc, request.clone()).expect("a stream");
    let rows = pages.iter().flat_map(|page| &page.rows);
    let values: BTreeMap<&str, &Option<v1::listed_row::Data>> =
        rows.map(|row| (row.key.as_str(), &row.data)).collect();
    assert!(values.keys().copied().eq(expected.iter().map(String::as_str)));
    for (key, data) in values {
        assert_eq!(*data, Some(v1::listed_row::Data::Value(format!("value of {key}"))));
    }
    let first_pages = list_over_grpc(&grpc, v1::ListRequest { limit: 1234, ..request.clone() })
        .expect("a stream");
    assert_eq!(first_pages.iter().map(|page| page.rows.len()).sum::<usize>(), 1234);
    let cursor = first_pages.last().expect("a page").cursor.clone();
    let rest =
        list_over_grpc(&grpc, v1::ListRequest { cursor, ..request.clone() }).expect("the rest");
    let all =
        first_pages.iter().chain(&rest).flat_map(|page| &page.rows).map(|row| row.key.clone());
    assert_eq!(&all.collect::<BTreeSet<String>>(), expected);

    let page = grpc.block_on(grpc.kv().list(v1::ListRequest { limit: 7, ..request.clone() }));
    assert_eq!(page.expect("a page").into_inner().rows.len(), 7);
    let rejected = grpc.block_on(grpc.kv().list(v1::ListRequest { limit: 1001, ..request }));
    let status = rejected.expect_err("the limit is too large");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_eq!(status.message(), "limit: must be between 1 and 1000, got 1001");
}

fn check_cli_listing(cluster: &Cluster, expected: &BTreeSet<String>) {
    let node = &cluster.nodes[2];
    let (code, out, error) = run_coterie_cli(node, &["scan", "--prefix", "user:", "--keys-only"]);
    assert_eq!((code, error.as_str()), (0, ""));
    assert_eq!(&out.lines().map(str::to_owned).collect::<BTreeSet<_>>(), expected);
    let (code, out, _) =
        run_coterie_cli(node, &["scan", "-p", "user:", "--limit", "1500", "--json"]);
    let rows: Vec<Value> =
        out.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!((code, assert_unique_and_collect_keys(&rows).len()), (0, 1500));
    let (code, out, _) = run_coterie_cli(node, &["scan", "-p", &user_key(11)]);
    assert_eq!((code, out), (0, format!("{0}\tvalue of {0}\n", user_key(11))));
    let (code, _, error) = run_coterie_cli(node, &["scan", "-k", "nowhere"]);
    assert!(code != 0 && error.contains("\"nowhere\""), "{code} {error}");
}

fn check_client_listing(cluster: &Cluster, expected: &BTreeSet<String>) {
    let nodes = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let listed = runtime.block_on(async {
        let client = Client::builder().nodes(nodes).connect().expect("a client");
        let mut pages = client.keyspace("default").list().prefix("user:").keys_only(true).pages();
        let mut listed = BTreeSet::new();
        while let Some(page) = pages.next().await.expect("a page") {
            assert!(page.rows.len() <= 100 && page.rows.iter().all(|row| row.value.is_none()));
            listed.extend(page.rows.into_iter().map(|row| row.key));
        }
        listed
    });
    assert_eq!(&listed, expected);
}

fn check_invalid_list_requests_are_rejected(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    let page = node.get("/v1/default?prefix=user:&limit=1").expect_status(200).json();
    let cursor = page["cursor"].as_str().expect("a cursor").to_owned();
    let other_prefix = format!("prefix=other&cursor={cursor}");
    let cases = [
        ("limit=0", "limit: must be between 1 and 1000, got 0"),
        ("limit=1001", "limit: must be between 1 and 1000, got 1001"),
        ("limit=-1", "limit: invalid row count \"-1\"; use 1 to 1000"),
        ("keys_only=1", "keys_only: expected true or false, got \"1\""),
        ("cursor=abc", "cursor: malformed value"),
        (other_prefix.as_str(), "cursor: issued for a different prefix"),
        ("w=1", "query: unknown parameter \"w\"; a list request accepts prefix, limit"),
        ("consistency=lease", "consistency does not apply to quorum keyspace"),
    ];
    for (query, expected) in cases {
        let reply = node.get(&format!("/v1/default?{query}"));
        let error = reply.json()["error"].as_str().unwrap_or_default().to_owned();
        assert_eq!(reply.status, 400, "{query}: {error}");
        assert!(error.starts_with(expected), "{query}: {error}");
    }
    assert_eq!(
        node.get("/v1/nowhere?limit=1").expect_status(404).json()["code"],
        "unknown_keyspace"
    );
    assert_eq!(node.put("/v1/default", "v").expect_status(405).header("allow"), "GET, HEAD, POST");
}

fn check_listing_with_node_down(cluster: &mut Cluster, expected: &BTreeSet<String>) {
    let (live, stopped) = cluster.nodes.split_at_mut(2);
    let nodes: Vec<&NodeProcess> = live.iter().collect();
    let first = nodes[0].get("/v1/default?prefix=user:&limit=700").expect_status(200).json();
    stopped[0].kill();
    let cursor = first["cursor"].as_str().expect("a cursor");
    let mut rows: Vec<Value> = first["rows"].as_array().expect("rows").clone();
    wait_until("the cursor can be resumed with a node down", WAIT_TIMEOUT, || {
        let reply = nodes[1].get(&format!("/v1/default?prefix=user:&cursor={cursor}&limit=1"));
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    let cursor = format!("&cursor={cursor}");
    let rest = fetch_pages_from(cursor, &nodes, "default", "prefix=user:&limit=700");
    rows.extend(rest.concat());
    assert_eq!(&assert_unique_and_collect_keys(&rows), expected);
    let reply = nodes[0].get("/v1/default?level=all");
    assert_eq!((reply.status, &reply.json()["code"]), (503, &"quorum_unavailable".into()));

    // Write a key while the third node is down. After a restart, that node must list the key even
    // though it missed the write, because it reads each page from a quorum of replicas.
    put_keys_in_batches(&nodes[0].grpc_clients(), "default", &["late".to_owned()]);
    stopped[0].start();
    stopped[0].wait_ready();
    let late = fetch_pages(&[&stopped[0]], "default", "prefix=late");
    assert_eq!(
        assert_unique_and_collect_keys(late.iter().flatten()),
        BTreeSet::from(["late".to_owned()])
    );
}

#[test]
fn strong_keyspace_is_listed_through_leaders() {
    let cluster = Cluster::start_with(3, &["--partitions", "8"]);
    let grpc = cluster.nodes[0].grpc_clients();
    let name = "lists".to_owned();
    let mode = "strong".to_owned();
    let request = v1::CreateKeyspaceRequest { name, mode, ..v1::CreateKeyspaceRequest::default() };
    grpc.block_on(grpc.admin().create_keyspace(request)).expect("created");
    let nodes: Vec<&NodeProcess> = cluster.nodes.iter().collect();
    for node in &nodes {
        wait_until("all groups have leaders", WAIT_TIMEOUT, || {
            let reply = node.get("/v1/lists");
            if reply.status == 200 && reply.json()["cursor"] == Value::Null {
                Ok(())
            } else {
                Err(reply.text())
            }
        });
    }
    let expected = populate_keyspace(&cluster, "lists");
    let listed = fetch_pages(&nodes, "lists", "prefix=user:&limit=300");
    assert_eq!(assert_unique_and_collect_keys(listed.iter().flatten()), expected);
    let row = listed.iter().flatten().next().expect("a row");
    assert_eq!(row["value"], format!("value of {}", row["key"].as_str().expect("a key")));
    let keys = fetch_pages(&nodes, "lists", "prefix=user:&limit=1000&keys_only=true");
    assert_eq!(assert_unique_and_collect_keys(keys.iter().flatten()), expected);
    let stale = "consistency=stale&max_staleness=10s";
    let listed = fetch_pages(&nodes, "lists", &format!("prefix=other/&{stale}"));
    assert_eq!(assert_unique_and_collect_keys(listed.iter().flatten()).len(), OTHER_KEYS);
    // An acknowledged write must be listed immediately, through any node.
    for (number, node) in nodes.iter().cycle().take(12).enumerate() {
        let key = format!("fresh-{number}");
        node.put(&format!("/v1/lists/{key}"), "v").expect_status(200);
        let listed = fetch_pages(&[nodes[(number + 1) % 3]], "lists", &format!("prefix={key}"));
        assert!(assert_unique_and_collect_keys(listed.iter().flatten()).contains(&key), "{key}");
    }
    let rejected = nodes[0].get("/v1/lists?level=one");
    assert_eq!((rejected.status, &rejected.json()["code"]), (400, &"not_available".into()));
    let strong_page = nodes[0].get("/v1/lists?limit=1").expect_status(200).json();
    let cursor = strong_page["cursor"].as_str().expect("a cursor");
    let reply = nodes[0].get(&format!("/v1/default?cursor={cursor}")).expect_status(400).json();
    let error = reply["error"].as_str().unwrap_or_default();
    assert!(error.starts_with("cursor: issued for a different keyspace"), "{error}");
}
