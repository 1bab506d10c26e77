//! Tests of record keyspaces (CRDTs), and of TTLs in every kind of keyspace.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_client::{Client, Field, Ttl};
use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::{Value, json};

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::expiry::unix_time_ms;
use crate::grpc::key_exists_via_grpc_and_cli;
use crate::siblings::start_cluster_with_merge_strategy;

/// Starts five nodes, so that some are not replicas of a given key, and creates a keyspace with the
/// given merge strategy.
fn start_with_keyspace(name: &str, merge: &str) -> Cluster {
    start_cluster_with_merge_strategy(5, name, merge)
}

fn increment_counter(node: &NodeProcess, query: &str) -> Value {
    node.http_request("POST", &format!("/v1/kv/hits/home?op=increment{query}"), &[], b"")
        .expect_status(200)
        .json()
}

fn update_set(node: &NodeProcess, query: &str, body: &Value) -> Value {
    let path = format!("/v1/kv/tags/k?op=update{query}");
    node.http_request("POST", &path, &[], body.to_string().as_bytes()).expect_status(200).json()
}

fn read_set_elements(node: &NodeProcess) -> Value {
    node.get("/v1/kv/tags/k").expect_status(200).json()["elements"].clone()
}

#[test]
fn increments_and_field_updates_through_all_nodes_are_kept() {
    let cluster = start_with_keyspace("hits", "record");
    assert_eq!(increment_counter(&cluster.nodes[0], "")["value"], "1");
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(|| (0..20).for_each(|_| drop(increment_counter(node, "&by=3"))));
        }
    });
    increment_counter(&cluster.nodes[4], "&by=-1&write_quorum=3");
    for node in &cluster.nodes {
        let read = node.get("/v1/kv/hits/home").expect_status(200);
        assert_eq!(read.json()["value"], "300");
        assert_eq!(read.header("x-coterie-context"), read.json()["context"]);
    }
    let listed = cluster.nodes[1].get("/v1/kv/hits").expect_status(200).json();
    assert_eq!(listed["rows"][0]["value"], "300", "{listed}");

    let node = &cluster.nodes[2];
    let (code, text, stderr) = run_coterie_cli(node, &["increment", "home", "-100", "-k", "hits"]);
    assert!(
        code == 0 && text.starts_with("incremented, new value 200: version"),
        "{text} {stderr}"
    );
    let (code, text, _) = run_coterie_cli(node, &["get", "home", "-k", "hits"]);
    assert_eq!((code, text.trim()), (0, "200"));
    let grpc = node.grpc_clients();
    let keyspace = "hits".to_owned();
    let key = "home".to_owned();
    let by = Some(7);
    let request = v1::IncrementRequest { keyspace, key, by, ..Default::default() };
    let response = grpc.block_on(grpc.kv().increment(request)).expect("a response").into_inner();
    assert_eq!(response.total, 207);
    assert!(key_exists_via_grpc_and_cli(&cluster.nodes[4], "hits", "home"));
    node.delete("/v1/kv/hits/home").expect_status(200);
    cluster.nodes[3].get("/v1/kv/hits/home").expect_status(404);
    assert!(!key_exists_via_grpc_and_cli(&cluster.nodes[4], "hits", "home"));
    assert_eq!(
        increment_counter(&cluster.nodes[1], "&by=2")["value"],
        "2",
        "a deleted counter must restart at zero"
    );
    check_concurrent_field_updates(&cluster);
    check_record_interfaces(&cluster.nodes[0]);
}

/// Updates one key from all nodes at once. Every request must succeed, and none may be lost.
fn check_concurrent_field_updates(cluster: &Cluster) {
    const ROUNDS: usize = 10;
    let update_repeatedly = |node: &NodeProcess| {
        let name = &node.spec.name;
        for round in 1..=ROUNDS {
            let operations = json!([
                { "field": "total", "increment": 2 },
                { "field": name, "set": format!("round {round}") },
                { "field": "writers", "add_elements": [name] },
            ]);
            update_fields(node, "hot", &operations).expect_status(200);
        }
    };
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(move || update_repeatedly(node));
        }
    });
    let names: Vec<&str> = cluster.nodes.iter().map(|node| node.spec.name.as_str()).collect();
    let mut expected = json!({ "total": 2 * ROUNDS * names.len(), "writers": names });
    for name in names {
        expected[name] = json!(format!("round {ROUNDS}"));
    }
    for node in &cluster.nodes {
        assert_eq!(node.get("/v1/kv/hits/hot").expect_status(200).json()["fields"], expected);
    }
}

fn update_fields(node: &NodeProcess, key: &str, operations: &Value) -> HttpReply {
    let body = json!({ "operations": operations }).to_string();
    node.http_request("POST", &format!("/v1/kv/hits/{key}?op=update"), &[], body.as_bytes())
}

/// Updates and reads one record through the CLI, HTTP, gRPC and the Rust client.
fn check_record_interfaces(node: &NodeProcess) {
    let run = |line: &str| run_expecting_success(node, &format!("{line} -k hits"));
    let run_json = |line: &str| -> Value {
        serde_json::from_str(&run(&format!("{line} --output json"))).expect("JSON")
    };
    run("update ada --set old=x --remove old --remove city --set city=Paris --add roles=a");
    assert_eq!(run_json("update ada --incr logins=2")["field_results"][0]["count"], 2);
    assert_eq!(run("get ada"), r#"{"city":"Paris","logins":2,"roles":["a"]}"#);
    assert_eq!(run("get ada --field missing"), "{}");
    assert_eq!(run_json("get ada --field logins")["fields"], json!({ "logins": 2 }));
    assert_eq!(run("scan --prefix ada"), format!("ada\t{}\n", run("get ada")));
    assert_eq!(run("scan --prefix ada --keys-only"), "ada\n");

    let operations = json!([{ "field": "photo", "set_hex": "ff" }]);
    update_fields(node, "ada", &operations).expect_status(200);
    let read = node.get("/v1/kv/hits/ada?field=photo&field=city").expect_status(200).json();
    assert_eq!(read["fields"], json!({ "city": "Paris", "photo": { "value_hex": "ff" } }));
    assert_eq!(run_json("get ada --field photo --field city")["fields"], read["fields"]);

    let grpc = node.grpc_clients();
    let action = Some(v1::field_operation::Action::Increment(3));
    let request = v1::UpdateRequest {
        keyspace: "hits".to_owned(),
        key: "ada".to_owned(),
        operations: vec![v1::FieldOperation { field: "logins".to_owned(), action }],
        ..Default::default()
    };
    let response = grpc.block_on(grpc.kv().update(request)).expect("updated").into_inner();
    assert!(response.results[0].existed && response.results[0].count == 5, "{response:?}");

    grpc.block_on(async {
        let nodes = [node.spec.client_address.to_string()];
        let client =
            Client::builder().nodes(nodes).without_discovery().connect().expect("a client");
        let hits = client.keyspace("hits");
        let update = hits.update("ada").add_elements("roles", ["b", "c"]);
        let update = update.remove_elements("roles", ["a", "c"]).remove("city");
        let updated = update.ttl(Duration::from_secs(3600)).await.expect("updated");
        assert!(updated.results[1].changed == 2 && updated.receipt.expires_at_ms.is_some());
        assert!(hits.expire("ada", Ttl::Never).await.expect("changed").existed);
        let record = hits.get("ada").await.expect("read").expect("a record");
        let expected = [
            ("logins".to_owned(), Field::Counter(5)),
            ("photo".to_owned(), Field::Value(vec![0xff_u8].into())),
            ("roles".to_owned(), Field::Set(["b".to_owned()].into())),
        ];
        assert_eq!(record.fields, BTreeMap::from(expected));
        assert_eq!(record.receipt.expires_at_ms, None);
        assert_eq!(hits.list().prefix("ada").await.expect("listed").rows[0].fields, record.fields);

        let admin = client.admin();
        let created = admin.create_record_keyspace("users").await.expect("created");
        assert_eq!(created.merge().name(), "record");
        for (ttl, ttl_ms) in [(Some(Duration::from_secs(2)), Some(2000)), (None, None)] {
            let altered = admin.set_default_ttl("users", ttl).await.expect("altered");
            assert_eq!(altered.default_ttl_ms, ttl_ms);
        }
    });
    run("update ada --remove logins --remove photo --remove-element roles=b");
    node.get("/v1/kv/hits/ada").expect_status(404);
}

#[test]
fn invalid_updates_are_rejected() {
    let cluster = start_with_keyspace("hits", "record");
    let node = &cluster.nodes[0];
    increment_counter(node, &format!("&by={}", i64::MAX));
    let overflow = node
        .http_request("POST", "/v1/kv/hits/home?op=increment", &[], b"")
        .expect_status(409)
        .json();
    assert_eq!(
        (&overflow["code"], &overflow["outcome"]),
        (&json!("out_of_range"), &json!("failed"))
    );
    let path = "/v1/kv/hits/home?op=increment";
    let body = node.http_request("POST", path, &[], br#"{"by":5}"#).expect_status(400);
    assert!(body.text().contains("by=5"), "{}", body.text());
    let other = node
        .http_request("POST", "/v1/kv/default/k?op=increment", &[], b"")
        .expect_status(400)
        .json();
    assert!(
        other["error"]
            .as_str()
            .is_some_and(|error| error.contains("\"default\" is last-write-wins")),
        "{other}"
    );
    let set = node.http_request("POST", "/v1/kv/hits/home?op=update", &[], br#"{"add":["a"]}"#);
    assert_eq!(set.expect_status(409).json()["code"], "wrong_value");
    let none = node.http_request("POST", "/v1/kv/hits/k?op=update", &[], b"{}").expect_status(400);
    assert!(none.text().contains("specify at least one element"), "{}", none.text());
    run_expecting_success(node, "update tags --add a -k hits --level all");
    run_expecting_failure(node, "update tags --remove a -k hits", "use --remove-element");
    check_rejected_field_updates(node);
}

/// Checks the type rules and the limits of records. A rejected update must change nothing.
fn check_rejected_field_updates(node: &NodeProcess) {
    let create =
        json!([{ "field": "text", "set": "a" }, { "field": "set", "add_elements": ["a"] }]);
    update_fields(node, "record", &create).expect_status(200);
    let change = json!({ "field": "text", "set": "b" });
    let elements: Vec<String> = (0..10_000).map(|number| number.to_string()).collect();
    let add = |elements: &[String]| json!({ "field": "set", "add_elements": elements });
    let additions: Vec<_> = elements.chunks(1000).map(add).collect();
    let cases = [
        (json!([change, { "field": "text", "increment": 1 }]), 409, "wrong_value"),
        (json!([change, { "field": "set", "increment": 1 }]), 409, "wrong_value"),
        (json!([change, { "field": "text", "add_elements": ["a"] }]), 409, "wrong_value"),
        (json!(additions), 409, "record_too_large"),
        (json!([change, add(&elements)]), 400, "invalid_argument"),
        (json!([change, { "field": "", "set": "a" }]), 400, "invalid_argument"),
        (json!([]), 400, "invalid_argument"),
        (json!(vec![&change; 1001]), 400, "invalid_argument"),
    ];
    for (index, (operations, status, code)) in cases.into_iter().enumerate() {
        let rejected = update_fields(node, "record", &operations).expect_status(status).json();
        assert_eq!(rejected["code"], code, "case {index}: {rejected}");
    }
    let fields = &node.get("/v1/kv/hits/record").json()["fields"];
    assert_eq!(*fields, json!({ "set": ["a"], "text": "a" }));

    // Named fields and bare values do not mix.
    let path = "/v1/kv/hits/record?op=increment";
    for reply in [
        update_fields(node, "home", &create),
        node.get("/v1/kv/hits/home?field=text"),
        node.http_request("POST", path, &[], b""),
    ] {
        assert_eq!(reply.expect_status(409).json()["code"], "wrong_value");
    }
}

/// Crosses TTLs, the default TTL and `expire` with every kind of keyspace and its writes.
#[test]
fn ttls_work_in_every_kind_of_keyspace() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    // The first write of each kind replaces the key, and the others update it.
    let kinds: [(&str, &str, &[&str]); 4] = [
        ("lww", "--merge lww", &["put $ v"]),
        ("siblings", "--merge siblings", &["put $ v"]),
        ("strong", "--mode strong --shards 1", &["put $ v", "increment $", "update $ --add x"]),
        (
            "record",
            "--merge record",
            &["put $ v", "increment $", "update $ --add x", "update $ --set f=v"],
        ),
    ];
    for (keyspace, flags, writes) in kinds {
        run_expecting_success(
            node,
            &format!("keyspace create {keyspace} {flags} --default-ttl 5h"),
        );
        for (index, write) in writes.iter().enumerate() {
            let check = |command: &str, key: &str, hours: Option<u64>| {
                let key = format!("{key}{index}");
                let line = format!("{} -k {keyspace} --timeout 20s", command.replace('$', &key));
                run_expecting_success(node, &line);
                assert_eq!(hours_until_expiry(node, keyspace, &key), hours, "{line}");
            };
            check(&format!("{write} --ttl none"), "never", None);
            check(&format!("{write} --ttl 9h"), "explicit", Some(9));
            check(write, "default", Some(5));
            check("expire $ 2h", "default", Some(2));
            check(write, "default", Some(if index == 0 { 5 } else { 2 }));
            check("expire $ none", "default", None);
        }
        run_expecting_success(node, &format!("expire never0 1ms -k {keyspace}"));
        let is_missing = || node.get(&format!("/v1/kv/{keyspace}/never0")).status == 404;
        wait_until("the key expires", WAIT_TIMEOUT, || is_missing().then_some(()).ok_or(keyspace));
        run_expecting_failure(node, &format!("expire missing 1h -k {keyspace}"), "not found");
        node.get(&format!("/v1/kv/{keyspace}/missing")).expect_status(404);
    }
}

/// Returns the remaining TTL of a key, rounded to hours.
fn hours_until_expiry(node: &NodeProcess, keyspace: &str, key: &str) -> Option<u64> {
    const HOUR_MS: u64 = 3_600_000;
    let read = node.get(&format!("/v1/kv/{keyspace}/{key}"));
    // The status is 300 if the key has several siblings.
    assert!(matches!(read.status, 200 | 300), "{}", read.text());
    let expires_at_ms = read.json()["expires_at_ms"].as_u64()?;
    Some((expires_at_ms + HOUR_MS / 2 - unix_time_ms()) / HOUR_MS)
}

#[test]
fn set_updates_converge_and_concurrent_add_wins_over_remove() {
    let cluster = start_with_keyspace("tags", "record");
    update_set(&cluster.nodes[0], "", &json!({ "add": ["red", "green"] }));
    let read = cluster.nodes[1].get("/v1/kv/tags/k").expect_status(200);
    assert_eq!(read.json()["elements"], json!(["green", "red"]));
    let context = read.header("x-coterie-context").to_owned();
    let changed = update_set(&cluster.nodes[2], "", &json!({ "add": ["blue"], "remove": ["red"] }));
    assert_eq!(changed["size"], 2);
    update_set(&cluster.nodes[3], "", &json!({ "add": ["green"] }));
    // Remove "green" and "blue" with the context of the earlier read. Both must survive, because
    // "blue" was added and "green" was added again after that read, and an add wins over a
    // concurrent remove.
    let late = json!({ "remove": ["green", "blue"] });
    update_set(&cluster.nodes[4], &format!("&context={context}"), &late);
    for node in &cluster.nodes {
        assert_eq!(read_set_elements(node), json!(["blue", "green"]));
    }
    let listed = cluster.nodes[1].get("/v1/kv/tags").expect_status(200).json();
    assert_eq!(listed["rows"][0]["value"], r#"["blue","green"]"#, "{listed}");

    let node = &cluster.nodes[2];
    let line = ["update", "k", "-k", "tags", "--add", "a b", "--remove-element", "green"];
    let (code, text, stderr) = run_coterie_cli(node, &line);
    assert!(code == 0 && text.starts_with("updated, new size 2: version"), "{text} {stderr}");
    let (code, text, _) = run_coterie_cli(node, &["get", "k", "-k", "tags"]);
    assert_eq!((code, text.trim()), (0, r#"["a b","blue"]"#));
    let grpc = node.grpc_clients();
    let keyspace = "tags".to_owned();
    let key = "k".to_owned();
    let request = v1::GetRequest { keyspace, key, ..Default::default() };
    let read = grpc.block_on(grpc.kv().get(request)).expect("a response").into_inner();
    assert_eq!(read.elements, ["a b", "blue"]);
    let request = v1::UpdateRequest {
        keyspace: "tags".to_owned(),
        key: "other".to_owned(),
        add: vec!["red".to_owned()],
        ..Default::default()
    };
    let updated = grpc.block_on(grpc.kv().update(request)).expect("a response").into_inner();
    assert_eq!((updated.size, updated.results.len()), (1, 0));
    update_set(&cluster.nodes[0], "", &json!({ "remove": ["blue", "a b"] }));
    cluster.nodes[1].get("/v1/kv/tags/k").expect_status(404);
}

#[test]
fn set_removal_takes_effect_through_node_that_missed_the_addition() {
    let mut cluster = start_with_keyspace("tags", "record");
    update_set(&cluster.nodes[0], "&write_quorum=2", &json!({ "add": ["x", "y"] }));
    // For each node in turn: add a set element while the node is down, restart the node, and remove
    // the element with that node as the coordinator.
    for index in 0..cluster.nodes.len() {
        remove_element_through_node_that_missed_it(&mut cluster, index, false);
    }
    // Repeat with a read quorum of 1, so that the coordinator may consult only the replica that
    // missed the addition. The client passes a context that includes the addition, and the removal
    // must still take effect.
    let (code, _, stderr) =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "alter", "tags", "-r", "1"]);
    assert_eq!(code, 0, "{stderr}");
    for index in 0..cluster.nodes.len() {
        remove_element_through_node_that_missed_it(&mut cluster, index, true);
    }
}

/// Stops the node at `index` and adds an element to a set. Then restarts the node and removes the
/// element through it. Checks that the element is gone.
fn remove_element_through_node_that_missed_it(
    cluster: &mut Cluster,
    index: usize,
    with_context: bool,
) {
    let other = (index + 1) % cluster.nodes.len();
    let element = format!("while {index} was away");
    cluster.nodes[index].kill();
    update_set_with_retry(
        &cluster.nodes[other],
        "&sloppy=false&write_quorum=2",
        &json!({ "add": [element] }),
    );
    cluster.nodes[index].start();
    cluster.nodes[index].wait_ready();
    let read = cluster.nodes[other].get("/v1/kv/tags/k?read_quorum=2").expect_status(200);
    let context = format!("&context={}", read.header("x-coterie-context"));
    let query = if with_context { &context } else { "" };
    update_set_with_retry(&cluster.nodes[index], query, &json!({ "remove": [element] }));
    let remaining =
        cluster.nodes[other].get("/v1/kv/tags/k?read_quorum=2").expect_status(200).json();
    assert_eq!(remaining["elements"], json!(["x", "y"]), "node {index}");
}

/// Retries an update until it succeeds. A quorum may be briefly unavailable after a node stops or
/// starts.
fn update_set_with_retry(node: &NodeProcess, query: &str, body: &Value) {
    let path = format!("/v1/kv/tags/k?op=update{query}");
    wait_until("a quorum accepts the update", WAIT_TIMEOUT, || {
        let response = node.http_request("POST", &path, &[], body.to_string().as_bytes());
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    });
}
