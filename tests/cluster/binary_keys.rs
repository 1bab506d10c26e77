//! Keys that are not UTF-8, through every interface.

use bytes::Bytes;
use coterie_client::{Client, Condition, Level};
use coterie_proto::v1;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, run_to_completion, wait_until,
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::Code;

use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::redis::RespConnection;
use crate::strong::start_strong_cluster_with_arguments;

/// Two keys that are equal after a lossy conversion to text.
const KEYS: [&[u8]; 2] = [b"\xff\0", b"\xfe\0"];

#[test]
fn binary_keys_work_through_every_interface() {
    let cluster = start_strong_cluster_with_arguments(&[]);
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    Runtime::new().expect("a runtime").block_on(check_client(first));
    check_grpc(second);
    check_http(third);
    check_redis(first);
    check_command_line(second);
    check_backup(&cluster);
}

/// Leaves the values `first` and `second` at [`KEYS`], in a quorum keyspace and in a strong one.
async fn check_client(node: &NodeProcess) {
    let client = Client::builder().nodes([node.spec.client_address.to_string()]);
    let client = client.timeout(WAIT_TIMEOUT).connect().expect("a client");
    let strong = client.keyspace("lists");
    for (key, value) in KEYS.into_iter().zip(["first", "second"]) {
        client.keyspace("default").put(key, value).level(Level::All).await.expect("written");
        strong.put(key, value).only_if(Condition::Absent).await.expect("written");
    }
    let key = b"{\xff}n";
    assert_eq!(strong.increment(key, 1).await.expect("counted").total, 1);
    assert_eq!(strong.append(key, "0").await.expect("appended").size_bytes, 2);
    assert_eq!(strong.get_and_set(key, "7").await.expect("set").previous, Some("10".into()));
    assert_eq!(strong.update_set(b"{\xff}s").insert(["a"]).await.expect("added").size, 1);
    let read = strong.transact().read(key).delete(b"{\xff}s").await.expect("committed");
    assert_eq!(read.results[0].previous, Some("7".into()));
    assert_eq!(strong.exists(key).await, Ok(true));
    strong.delete(key).await.expect("deleted");
    assert_eq!(strong.get(key).await, Ok(None));
}

fn check_grpc(node: &NodeProcess) {
    let grpc = node.grpc_clients();
    let get = |key: &str, key_bytes: &'static [u8]| {
        let request =
            v1::GetRequest { key: key.into(), key_bytes: key_bytes.into(), ..Default::default() };
        grpc.block_on(grpc.kv().get(request)).map(tonic::Response::into_inner)
    };
    let found = get("", KEYS[0]).expect("found");
    assert_eq!((found.key.as_str(), &found.key_bytes[..]), ("", KEYS[0]));
    assert_eq!(get("k", KEYS[0]).expect_err("two keys").code(), Code::InvalidArgument);
    assert_eq!(
        get("", b"\xfd").expect_err("missing").message(),
        "key 0xfd not found in keyspace \"default\""
    );

    let keys_bytes = vec![Bytes::from_static(b"\x80"), Bytes::from("text")];
    let item = |key: &Bytes| v1::BatchPutItem {
        key_bytes: key.clone(),
        data: Some(key.clone().into()),
        ..Default::default()
    };
    let put =
        v1::BatchPutRequest { items: keys_bytes.iter().map(item).collect(), ..Default::default() };
    let written = grpc.block_on(grpc.kv().batch_put(put)).expect("written").into_inner().results;
    assert_eq!((&written[0].key_bytes, written[1].key.as_str()), (&keys_bytes[0], "text"));
    let request = v1::BatchGetRequest { keys_bytes: keys_bytes.clone(), ..Default::default() };
    let read =
        grpc.block_on(grpc.kv().batch_get(request.clone())).expect("read").into_inner().results;
    assert!(read[0].found && read[0].key_bytes == keys_bytes[0], "{read:?}");
    let mixed = v1::BatchGetRequest { keys: vec!["text".into()], ..request };
    assert_eq!(
        grpc.block_on(grpc.kv().batch_get(mixed)).expect_err("both").code(),
        Code::InvalidArgument
    );
    // A response uses the text field whenever it can, regardless of the request.
    let text = get("", b"text").expect("found");
    assert_eq!((text.key.as_str(), text.key_bytes.len()), ("text", 0));
}

fn check_http(node: &NodeProcess) {
    for (path, field, expected) in [
        ("/kv/%ff%00", "value", json!("first")),
        ("/v1/kv/lists/%FF%00", "value", json!("first")),
        ("/v1/admin/inspect?key=%ff%00", "agree", json!(true)),
        ("/v1/admin/ring?key=%ff%00", "group", Value::Null),
    ] {
        let body = node.get(path).expect_status(200).json();
        assert_eq!((body.get("key"), &body["key_hex"]), (None, &json!("ff00")), "{path}");
        assert_eq!(body[field], expected, "{path}");
    }
    let post = |path: &str, operation: Value| {
        let body = json!({ "operations": [operation] }).to_string();
        node.http_request("POST", path, &[], body.as_bytes()).expect_status(200).json()["results"]
            [0]
        .take()
    };
    assert_eq!(post("/v1/kv/lists", json!({ "key_hex": "fe00", "read": true }))["value"], "second");
    let read = post("/v1/kv/default?op=batch", json!({ "op": "get", "key_hex": "fe00" }));
    assert_eq!(json!([read["key_hex"], read["value"]]), json!(["fe00", "second"]));
    let failed = post("/v1/kv/default?op=batch", json!({ "op": "increment", "key_hex": "fe00" }));
    assert_eq!(json!([failed["key_hex"], failed["status"]]), json!(["fe00", 400]));
}

fn check_redis(node: &NodeProcess) {
    let mut redis = RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call("SELECT default"), "+OK");
    assert_eq!(redis.call(b"GET \xfe\0"), "second");
    assert_eq!(redis.call(b"SET \xc3 redis"), "+OK");
    assert_eq!(node.get("/kv/%c3").expect_status(200).json()["value"], "redis");
}

fn check_command_line(node: &NodeProcess) {
    let run = |line: &str| run_expecting_success(node, line);
    assert_eq!(run("get --hex-key 0xff00"), "first");
    let written: Value = serde_json::from_str(&run("put --hex-key 81 v -o json")).expect("JSON");
    assert_eq!(written["key_hex"], "81");
    assert!(run("transact -k lists --hex-keys read fe00").starts_with("0xfe00\tsecond\n"));
    assert!(run("inspect --hex-key ff00").contains("key 0xff00 in keyspace default"));
    assert!(run("inspect --owners --hex-key ff00").starts_with("key 0xff00: token"));
    run_expecting_failure(node, "get --hex-key f", "is not hexadecimal");

    let mut import = coterie_command();
    import.args(["--node", &node.spec.client_address.to_string(), "import"]);
    let (code, _, error) =
        run_to_completion(&mut import, br#"{"key_hex":"82","value":"imported"}"#);
    assert_eq!(code, 0, "{error}");
    assert_eq!(run("get --hex-key 82"), "imported");

    let scan = run("scan -k lists --hex-keys --start fe --reverse");
    assert_eq!(scan.trim_end(), "0xff00\tfirst\n0xfe00\tsecond");
    let exported: Value = serde_json::from_str(&run("export --hex-keys -p 82")).expect("JSON");
    assert_eq!((exported.get("key"), &exported["key_hex"]), (None, &json!("82")));
    let page = node.get("/v1/kv/default?start=%fe&end=%ff").expect_status(200).json();
    assert_eq!((&page["count"], &page["rows"][0]["key_hex"]), (&json!(1), &json!("fe00")));
    assert_eq!(run("delete-range --hex-keys --start 81 --end 83").trim_end(), "deleted 2 keys");
}

fn check_backup(cluster: &Cluster) {
    let run = |line: &str| run_expecting_success(&cluster.nodes[0], line);
    let destination = cluster.root.path().join("backups").display().to_string();
    std::fs::create_dir(&destination).expect("a directory");
    run(&format!("backup create {destination}"));
    for keyspace in ["default", "lists"] {
        run(&format!("restore {destination} -k {keyspace} --into {keyspace}-copy"));
        assert_eq!(run(&format!("get --hex-key ff00 -k {keyspace}-copy")), "first");
        assert_eq!(run(&format!("get --hex-key fe00 -k {keyspace}-copy")), "second");
    }
}

#[test]
fn prefix_permissions_and_hot_keys_use_the_bytes_of_a_key() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=4"]));
    let node = &cluster.nodes[0];
    let administer = |line: &str| {
        let (code, out, error) =
            run_with_node_certificate(node, node, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{line}: {error}");
        out
    };
    administer("role create app");
    administer("role grant app read,write --keyspace default --prefix a");
    administer("user create app --role app --role observer");
    let token = administer("token create app");
    let token_file = cluster.root.path().join("token").display().to_string();
    std::fs::write(&token_file, &token).expect("a file");
    let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
    let run = |line: &str| {
        let arguments =
            ["--ca", &ca, "--token-file", &token_file].into_iter().chain(line.split(' '));
        run_coterie_cli(node, &arguments.collect::<Vec<_>>())
    };
    assert_eq!(run("put --hex-key 61ff v").0, 0);
    let (code, _, error) = run("put --hex-key ff61 v");
    assert!(code == 7 && error.contains("0xff61"), "{code} {error}");

    // The user sees a hot key only if its bytes have the granted prefix.
    let runtime = Runtime::new().expect("a runtime");
    let _context = runtime.enter();
    let client = Client::builder().nodes([node.spec.client_address.to_string()]);
    let keyspace =
        client.ca(&ca).token(token.trim()).connect().expect("a client").keyspace("default");
    wait_until("the key is hot", WAIT_TIMEOUT, || {
        runtime.block_on(futures_util::future::join_all(
            (0..200).map(|_| keyspace.get(b"a\xff").send()),
        ));
        let (_, status, _) = run("status --verbose");
        if status.contains("0x61ff") { Ok(()) } else { Err(status) }
    });
}
