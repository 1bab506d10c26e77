//! Named fields through every interface: what records and hashes share, and what only hashes offer.

use coterie_client::{BatchWrite, Client, ClientError, Condition, Field, FieldChange, Keyspace};
use coterie_proto::v1;
use coterie_proto::v1::field_operation::Action;
use coterie_test_support::harness::{NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::Code;

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::redis::RespConnection;
use crate::strong::idempotency::new_key;
use crate::strong::{NAME, key_path, start_strong_cluster_with_arguments};

const RECORDS: &str = "records";

/// An expiry time that is further away than any TTL.
const YEAR_3000_MS: u64 = 32_503_680_000_000;

#[test]
fn fields_work_in_both_modes_through_every_interface() {
    let cluster = start_strong_cluster_with_arguments(&["--request-timeout=10s"]);
    let node = &cluster.nodes[0];
    run_expecting_success(node, &format!("keyspace create {RECORDS} --merge record"));
    wait_until("the record keyspace is served", WAIT_TIMEOUT, || {
        let reply = node.put(&format!("/v1/kv/{RECORDS}/ready"), "yes");
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
    let runtime = Runtime::new().expect("a runtime");
    let client = runtime.block_on(async {
        let builder = Client::builder().nodes([node.spec.client_address.to_string()]);
        builder.timeout(WAIT_TIMEOUT).connect().expect("a client")
    });
    for name in [RECORDS, NAME] {
        runtime.block_on(check_client(client.keyspace(name)));
        check_grpc(node, name);
        check_http(node, name);
        check_command_line(node, name);
    }
    for name in ["default", RECORDS, NAME] {
        runtime.block_on(check_expiry_time(client.keyspace(name)));
    }
    runtime.block_on(check_concurrent_buyers(client.keyspace(NAME)));
    runtime.block_on(check_transaction(client.keyspace(NAME)));
    runtime.block_on(check_large_hash(client.keyspace(NAME)));
    check_conditions_over_http(node);
    check_conditions_on_command_line(node);
    check_redis(node);
}

/// Returns the fields as `name=value`. A counter and a decimal value look the same.
async fn read_fields(keyspace: &Keyspace, key: &str, names: &[&str]) -> Option<Vec<String>> {
    let get = keyspace.get(key).fields(names.iter().copied()).all_fields(names.is_empty());
    let format = |(name, field)| match field {
        Field::Value(value) => format!("{name}={}", value.escape_ascii()),
        Field::Counter(total) => format!("{name}={total}"),
        Field::Set(elements) => format!("{name}={elements:?}"),
    };
    Some(get.await.expect("read")?.fields.into_iter().map(format).collect())
}

#[track_caller]
fn assert_fields(found: Option<Vec<String>>, expected: &[&str]) {
    assert_eq!(found.expect("the key exists"), expected);
}

fn error_code<T: std::fmt::Debug>(result: Result<T, ClientError>) -> String {
    result.expect_err("rejected").code().to_owned()
}

async fn check_client(keyspace: Keyspace) {
    let update = keyspace.update("ada").set("city", "London").set("logins", "4");
    let update = update.increment("logins", 2).set("photo", &b"\xff"[..]).remove("missing");
    let results = update.expires_at_ms(YEAR_3000_MS).await.expect("updated").results;
    let results: Vec<_> = results.iter().map(|result| (result.existed, result.count)).collect();
    assert_eq!(results, [(false, 0), (false, 0), (true, 6), (false, 0), (false, 0)]);
    let all = ["city=London", "logins=6", "photo=\\xff"];
    assert_fields(read_fields(&keyspace, "ada", &[]).await, &all);
    assert_fields(read_fields(&keyspace, "ada", &["logins", "other"]).await, &["logins=6"]);
    assert_fields(read_fields(&keyspace, "ada", &["other"]).await, &[]);
    assert_eq!(read_fields(&keyspace, "nobody", &["city"]).await, None);

    let partly_wrong = keyspace.update("ada").set("logins", "0").increment("city", 1);
    assert_eq!(error_code(partly_wrong.await), "wrong_value");
    assert!(keyspace.update("ada").increment("logins", i64::MAX).await.is_err());
    assert!(keyspace.update("ada").set("", "v").await.is_err());
    assert!(keyspace.update("ada").await.is_err());
    assert_fields(read_fields(&keyspace, "ada", &[]).await, &all);

    // The key keeps its expiry, although it has no field in between.
    let replace = keyspace.update("ada").remove("city").remove("logins").remove("photo");
    let receipt = replace.set("name", "Ada").await.expect("updated").receipt;
    assert_eq!(receipt.expires_at_ms, Some(YEAR_3000_MS));
    keyspace.update("ada").remove("name").await.expect("updated");
    assert_eq!(keyspace.exists("ada").await, Ok(false));

    keyspace.put("plain", "v").await.expect("written");
    assert_eq!(error_code(keyspace.update("plain").set("f", "v").await), "wrong_value");
    assert_eq!(error_code(keyspace.get("plain").fields(["f"]).await), "wrong_value");
    assert_eq!(error_code(keyspace.get("plain").all_fields(true).await), "wrong_value");

    let update = BatchWrite::update("{b}:1", [FieldChange::increment("n", 3)]);
    keyspace.write_batch([update, BatchWrite::put("{b}:2", "v")]).await.expect("written");
    assert_fields(read_fields(&keyspace, "{b}:1", &[]).await, &["n=3"]);
}

fn check_grpc(node: &NodeProcess, keyspace: &str) {
    let grpc = node.grpc_clients();
    let operation = v1::FieldOperation { field: "f".into(), action: Some(Action::Set("v".into())) };
    let request = v1::UpdateRequest {
        keyspace: keyspace.into(),
        key: "grpc".into(),
        operations: vec![operation.clone(), operation],
        ..Default::default()
    };
    let results = grpc.block_on(grpc.kv().update(request)).expect("updated").into_inner().results;
    assert_eq!(results.iter().map(|result| result.existed).collect::<Vec<_>>(), [false, true]);
    let get = v1::GetRequest {
        keyspace: keyspace.into(),
        key: "grpc".into(),
        field_names: vec!["f".into()],
        ..Default::default()
    };
    let fields = grpc.block_on(grpc.kv().get(get.clone())).expect("found").into_inner().fields;
    assert_eq!(fields["f"].kind, Some(v1::field::Kind::Value("v".into())));
    let both = grpc.block_on(grpc.kv().get(v1::GetRequest { all_fields: true, ..get }));
    assert_eq!(both.expect_err("ambiguous").code(), Code::InvalidArgument);
}

fn post(node: &NodeProcess, path: &str, headers: &[(&str, &str)], body: &Value) -> (u16, Value) {
    let reply = node.http_request("POST", path, headers, body.to_string().as_bytes());
    (reply.status, reply.json())
}

fn check_http(node: &NodeProcess, keyspace: &str) {
    let path = format!("/v1/kv/{keyspace}/http");
    let body =
        json!({ "operations": [{ "field": "a", "set": "1" }, { "field": "b", "set": "2" }] });
    let (status, reply) = post(node, &format!("{path}?op=update"), &[], &body);
    assert_eq!((status, &reply["field_results"][1]["existed"]), (200, &json!(false)), "{reply}");
    let fields =
        |query| node.get(&format!("{path}?{query}")).expect_status(200).json()["fields"].take();
    assert_eq!(fields("field=b"), json!({ "b": "2" }));
    assert_eq!(fields("all_fields=true"), json!({ "a": "1", "b": "2" }));
}

fn check_command_line(node: &NodeProcess, keyspace: &str) {
    let run = |command| run_expecting_success(node, &format!("{command} -k {keyspace}"));
    run("update cli --set a=1 --set b=2 --set c=3 --remove c");
    assert_eq!(run("get cli --field a"), r#"{"a":"1"}"#);
    assert_eq!(run("get cli --all-fields"), r#"{"a":"1","b":"2"}"#);
}

async fn check_expiry_time(keyspace: Keyspace) {
    let receipt = keyspace.put("dated", "v").expires_at_ms(YEAR_3000_MS).await.expect("written");
    assert_eq!(receipt.expires_at_ms, Some(YEAR_3000_MS));
    let in_seconds = keyspace.put("dated", "w").expires_at_ms(YEAR_3000_MS / 1000).await;
    let error = in_seconds.expect_err("in the past").to_string();
    assert!(error.contains("a day in the past"), "{error}");
    let found = keyspace.get("dated").await.expect("read").expect("kept");
    assert_eq!((&found.bytes[..], found.receipt.expires_at_ms), (&b"v"[..], Some(YEAR_3000_MS)));
}

async fn check_concurrent_buyers(shop: Keyspace) {
    shop.update("tea").set("stock", "3").only_if(Condition::Absent).await.expect("stocked");
    let buy = |buyer: usize| {
        let purchase = shop.update("tea").increment("stock", -1).set(format!("buyer{buyer}"), "1");
        purchase.only_if(Condition::AtLeast(1).on_field("stock")).send()
    };
    let mut left = Vec::new();
    for result in join_all((0..10).map(buy)).await {
        match result {
            Ok(bought) => left.push(bought.results[0].count),
            Err(error) => assert_eq!(error.code(), "condition_failed"),
        }
    }
    left.sort_unstable();
    assert_eq!(left, [0, 1, 2]);
    assert_eq!(read_fields(&shop, "tea", &[]).await.expect("exists").len(), 4);

    let version = shop.get("tea").fields(["stock"]).await.expect("read").expect("found").version;
    let restock = || shop.update("tea").set("stock", "5");
    restock().only_if(Condition::Version(version.clone())).await.expect("unchanged");
    let is_stale = Condition::Version(version);
    assert_eq!(error_code(restock().only_if(is_stale.clone()).await), "condition_failed");
    assert!(restock().only_if(is_stale.on_field("stock")).await.is_err());
    let with_set = shop.update("tea").add_elements("tags", ["green"]);
    assert_eq!(error_code(with_set.await), "not_available");
}

/// Moves stock between hashes in several shards.
async fn check_transaction(shop: Keyspace) {
    let restock = |amount| {
        let take = shop.transact().check("tea", Condition::AtLeast(amount).on_field("stock"));
        let take = take.update("tea", [FieldChange::increment("stock", -amount)]);
        let stores = (0..8).map(|store| format!("store:{store}"));
        stores.fold(take, |transaction, store| {
            transaction.update(store, [FieldChange::increment("tea", amount)])
        })
    };
    let results = restock(4).await.expect("committed").results;
    let totals = results.iter().flat_map(|result| &result.field_results).map(|it| it.count);
    assert_eq!(totals.collect::<Vec<_>>(), [1, 4, 4, 4, 4, 4, 4, 4, 4]);
    assert_eq!(error_code(restock(2).await), "condition_failed");
    assert_fields(read_fields(&shop, "store:7", &[]).await, &["tea=4"]);
}

async fn check_large_hash(keyspace: Keyspace) {
    for field in 0..5 {
        let update = keyspace.update("large").set(field.to_string(), vec![b'x'; 900 << 10]);
        update.await.expect("updated");
    }
    let error = keyspace.get("large").all_fields(true).await.expect_err("too large");
    assert!(error.to_string().contains("read the hash in pages"), "{error}");
    assert_eq!(read_fields(&keyspace, "large", &["0", "4"]).await.expect("exists").len(), 2);
}

fn check_conditions_over_http(node: &NodeProcess) {
    let path = format!("{}?op=update", key_path("seat"));
    let reserve = json!({
        "operations": [{ "field": "holder", "set": "ada" }, { "field": "holds", "increment": 1 }],
        "condition": { "field": "holder", "absent": true },
    });
    let key = new_key();
    // A retry gets the first response, and does not fail its own condition.
    for _ in 0..2 {
        let (status, reply) = post(node, &path, &[("Idempotency-Key", &key)], &reserve);
        assert_eq!((status, &reply["field_results"][1]["count"]), (200, &json!(1)), "{reply}");
    }
    let other = json!({ "operations": [{ "field": "holder", "set": "bo" }] });
    assert_ne!(post(node, &path, &[("Idempotency-Key", &key)], &other).0, 200);
    let (status, reply) = post(node, &path, &[], &reserve);
    assert_eq!(status, 412);
    assert!(error_of(&reply).contains(r#"field "holder" is "ada""#), "{reply}");
    let increments = json!({
        "operations": [{ "field": "holds", "increment": 1 }, { "field": "holder", "increment": 1 }],
    });
    let (_, reply) = post(node, &path, &[], &increments);
    assert!(error_of(&reply).contains(r#"field "holder" of key "seat""#), "{reply}");
    assert_eq!(post(node, &path, &[("If-Match", "*")], &reserve).0, 400);
    let (_, reply) = post(node, &format!("/v1/kv/{RECORDS}/seat?op=update"), &[], &reserve);
    assert_eq!(reply["code"], "not_available");

    let release = json!({ "operations": [
        { "key": "seat", "check": { "field": "holder", "value": "ada" } },
        { "key": "seat", "update": [{ "field": "holder", "remove": true }] },
    ]});
    let (status, reply) = post(node, &format!("/v1/kv/{NAME}"), &[], &release);
    assert_eq!(status, 200, "{reply}");
    assert_eq!(reply["results"][1]["field_results"][0]["existed"], true);
    let (status, reply) = post(node, &format!("/v1/kv/{NAME}"), &[], &release);
    assert_eq!(status, 412);
    assert!(error_of(&reply).contains(r#"field "holder" does not exist"#), "{reply}");
}

fn error_of(reply: &Value) -> &str {
    reply["error"].as_str().unwrap_or_default()
}

fn check_conditions_on_command_line(node: &NodeProcess) {
    let run = |command: &str| run_expecting_success(node, &format!("{command} -k {NAME}"));
    run("update {j}am --set stock=1 --expect-absent");
    let buy =
        "update {j}am --incr stock=-1 --set buyer=ada --expect-field stock --expect-at-least 1";
    run(buy);
    run_expecting_failure(node, &format!("{buy} -k {NAME}"), "condition failed");
    run("transact check {j}am field stock at-most 0 update {j}am incr stock 7 remove-field buyer");
    assert_eq!(run("get {j}am --all-fields"), r#"{"stock":"7"}"#);
    let without_condition = ["update", "{j}am", "--set", "a=1", "--expect-field", "a", "-k", NAME];
    assert_ne!(run_coterie_cli(node, &without_condition).0, 0);
}

/// The fields are those of the hashes that Redis clients see.
fn check_redis(node: &NodeProcess) {
    let run = |command: &str| run_expecting_success(node, &format!("{command} -k {NAME}"));
    let mut redis = RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call(format!("SELECT {NAME}")), "+OK");
    assert_eq!(redis.call("HINCRBY {j}am stock 1"), ":8");
    assert_eq!(redis.call("HSET {j}am kind plum"), ":1");
    assert_eq!(redis.call("RENAME {j}am {j}ar"), "+OK");
    run("update {j}ar --incr stock=1 --set size=s --expect-field kind --expect-value plum");
    assert_eq!(redis.call("HINCRBY {j}ar stock 0"), ":9");
    assert_eq!(redis.call("HLEN {j}ar"), ":3");
    assert_eq!(run("get {j}ar --all-fields"), r#"{"kind":"plum","size":"s","stock":"9"}"#);
    let plain = node.get(&key_path("%7Bj%7Dar")).expect_status(200).json();
    assert_eq!(plain["collection"], json!({ "type": "hash", "length": 3 }));
}
