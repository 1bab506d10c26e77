//! Regions, as seen through gRPC, HTTP, the Redis protocol, the CLI and the Rust client.

use std::time::Duration;

use coterie_client::{Client, ClientBuilder, Level};
use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::json;
use tonic::Code;

use crate::backups::run_expecting_failure;
use crate::redis::{RespConnection, RespReply};

/// The region and zone of each node. A local quorum is two nodes in `eu`, and one in `us`.
const LOCATIONS: [(&str, &str); 3] = [("eu", "a"), ("eu", "b"), ("us", "a")];

#[test]
fn regions_are_available_through_every_interface() {
    let mut cluster = Cluster::prepare(3, &["--partitions=8"]);
    for (node, (region, zone)) in cluster.nodes.iter_mut().zip(LOCATIONS) {
        node.spec.arguments.extend([format!("--region={region}"), format!("--zone={zone}")]);
        node.start();
    }
    cluster.wait_until_formed();
    let eu = &cluster.nodes[0];
    let us = &cluster.nodes[2];
    create_keyspace_with_local_defaults(&cluster);
    check_http(eu, us);
    check_grpc(eu);
    check_redis(eu, us);
    check_cli_requests(eu);
    check_cli_reports(eu);
    check_invalid_keyspace_settings(eu);
    check_altering_keyspaces(eu);
    check_rust_client(&mut cluster);
    check_backup_while_a_region_is_down(&cluster);
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn run(node: &NodeProcess, line: &str) -> String {
    let (code, output, errors) = run_coterie_cli(node, &Vec::from_iter(line.split(' ')));
    assert_eq!(code, 0, "{line}: {errors}");
    output
}

#[track_caller]
fn assert_contains(text: &str, fragment: &str) {
    assert!(text.contains(fragment), "{fragment:?} is not in:\n{text}");
}

fn create_keyspace_with_local_defaults(cluster: &Cluster) {
    let create = "keyspace create carts --replicas eu=2,us=1 --read-level local_quorum \
                  --write-level LOCAL-QUORUM";
    let created = run(&cluster.nodes[0], create);
    assert_contains(&created, "N=3 (eu=2,us=1) R=local_quorum W=local_quorum");
    for node in &cluster.nodes {
        wait_until("the node serves the keyspace", WAIT_TIMEOUT, || {
            let reply = node.put("/v1/kv/carts/ada?level=all", "tea");
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
}

fn check_http(eu: &NodeProcess, us: &NodeProcess) {
    let cases = [
        (eu, "", json!(["local_quorum", "eu", 2, 2])),
        (us, "", json!(["local_quorum", "us", 1, 1])),
        (eu, "?level=local_one", json!(["local_one", "eu", 1, 2])),
        (us, "?level=each_quorum", json!(["each_quorum", null, 3, 3])),
        (us, "?level=quorum", json!(["quorum", null, 2, 3])),
        (us, "?write_quorum=2", json!([null, null, 2, 3])),
    ];
    for (node, query, expected) in cases {
        let receipt = node.put(&format!("/v1/kv/carts/http{query}"), "v").expect_status(200).json();
        let fields = ["level", "region", "required", "replicas"].map(|field| &receipt[field]);
        assert_eq!(json!(fields), expected, "{query}: {receipt}");
    }
    assert_contains(&eu.get("/v1/kv/carts/ada?level=local").expect_status(400).text(), "local_one");
    let carts = eu.get("/v1/admin/keyspaces").json()["keyspaces"][0].take();
    assert_eq!(carts["region_replicas"], json!({ "eu": 2, "us": 1 }), "{carts}");
    assert!(carts["read_level"] == "local_quorum" && carts["weak"] == true, "{carts}");
}

fn check_grpc(eu: &NodeProcess) {
    let grpc = eu.grpc_clients();
    let cases = [
        (v1::Level::Unspecified, "local_quorum", Some("eu")),
        (v1::Level::LocalOne, "local_one", Some("eu")),
        (v1::Level::EachQuorum, "each_quorum", None),
    ];
    for (level, name, region) in cases {
        let request = v1::GetRequest {
            keyspace: "carts".to_owned(),
            key: "ada".to_owned(),
            level: level.into(),
            ..Default::default()
        };
        let response = grpc.block_on(grpc.kv().get(request)).expect("a value").into_inner();
        let receipt = response.receipt.expect("a receipt");
        assert_eq!((receipt.level().name(), receipt.region.as_deref()), (name, region));
    }
    let request =
        v1::AlterKeyspaceRequest { name: "carts".to_owned(), read_level: 9, ..Default::default() };
    let status = grpc.block_on(grpc.admin().alter_keyspace(request)).expect_err("invalid level");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_contains(status.message(), "read_level: unknown level 9");
}

fn check_redis(eu: &NodeProcess, us: &NodeProcess) {
    for (node, local_nodes) in [(eu, 2), (us, 1)] {
        let mut connection = RespConnection::open(node.spec.client_address);
        assert_eq!(connection.call("SELECT carts"), "+OK");
        assert_eq!(connection.call("SET redis v"), "+OK");
        assert_eq!(connection.call("WAIT 0 0"), format!(":{}", local_nodes - 1).as_str());
        let slots = connection.call("CLUSTER SLOTS");
        let RespReply::Aggregate(_, ranges) = slots else { panic!("{slots:?}") };
        assert_eq!(format!("{ranges:?}").matches("127.0.0.1").count(), local_nodes);
    }
}

fn check_cli_requests(eu: &NodeProcess) {
    assert_contains(&run(eu, "put cli v -k carts"), "(2 required), local_quorum in region eu");
    let remote = run(eu, "put cli v -k carts --level local_one --client-region us");
    assert_contains(&remote, "local_one in region us");
    assert_contains(&run(eu, "export -k carts --level each_quorum"), "tea");
    let (code, _, errors) = run_coterie_cli(eu, &["get", "ada", "--client-region", "ap"]);
    assert_ne!(code, 0);
    assert_contains(&errors, "no node is in region \"ap\"; use one of eu, us");
}

fn check_cli_reports(eu: &NodeProcess) {
    for line in
        ["status", "cluster members", "inspect --owners ada -k carts", "inspect ada -k carts"]
    {
        let output = run(eu, line);
        assert_contains(&output, "REGION");
        let is_row_of_n3 = |row: &str| {
            let cells = Vec::from_iter(row.split_whitespace());
            cells.contains(&"n3") && cells.contains(&"us")
        };
        assert!(output.lines().any(is_row_of_n3), "{line}:\n{output}");
    }
    assert_contains(&run(eu, "status"), "eu=2,us=1");
    assert_contains(&run(eu, "keyspace list carts"), "in the same region");
}

fn check_invalid_keyspace_settings(eu: &NodeProcess) {
    let cases = [
        ("--replicas eu", "use REGION=COUNT"),
        ("--replicas eu=0", "at least 1 replica"),
        ("--replicas ap=1", "the regions are eu, us"),
        ("--leader-region eu", "only strong keyspaces"),
        ("--mode strong --write-level local_quorum", "always uses a majority"),
    ];
    for (flags, expected) in cases {
        let line = format!("keyspace create invalid {flags}");
        let (code, _, errors) = run_coterie_cli(eu, &Vec::from_iter(line.split(' ')));
        assert_ne!(code, 0, "{flags}");
        assert_contains(&errors, expected);
    }
}

fn check_altering_keyspaces(eu: &NodeProcess) {
    let create = "keyspace create orders --mode strong --shards 1 --leader-region eu";
    assert_contains(&run(eu, create), "leaders in eu");
    assert_contains(&run(eu, "keyspace alter orders --leader-region us"), "leaders in us");
    assert!(!run(eu, "keyspace alter orders --leader-region=").contains("leaders"));

    run(eu, "keyspace create views --read-level local_one");
    let altered = run(eu, "keyspace alter views --replicas eu=2 --write-level each_quorum");
    assert_contains(&altered, "N=2 (eu=2) R=local_one W=each_quorum");
    assert_contains(&run(eu, "keyspace alter views -r 1"), "N=2 (eu=2) R=1 W=each_quorum");
    run_expecting_failure(eu, "keyspace alter views -n 2", "would copy its data to any region");
}

/// Checks which region coordinates the client's requests, before and after `us` fails.
fn check_rust_client(cluster: &mut Cluster) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _context = runtime.enter();
    let addresses = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let addresses: Vec<String> = addresses.collect();
    let connect = |builder: ClientBuilder| {
        let client = builder.nodes(&addresses).timeout(WAIT_TIMEOUT).connect();
        client.expect("a client").keyspace("carts")
    };
    let read_region = |carts: &coterie_client::Keyspace, level: Option<Level>| {
        let value = runtime.block_on(carts.get("ada").level(level).send());
        value.expect("a response").expect("a value").receipt.region.unwrap_or_default()
    };
    let default = connect(Client::builder());
    let pinned = connect(Client::builder().region("us"));
    let failing_over = connect(Client::builder().region("us").allow_region_failover());
    for _ in &addresses {
        assert_eq!(read_region(&default, None), "eu");
        assert_eq!(read_region(&pinned, Some(Level::LocalOne)), "us");
        assert_eq!(read_region(&failing_over, None), "us");
    }

    cluster.nodes[2].kill();
    let local_read = pinned.get("ada").timeout(Duration::from_millis(300));
    let error = runtime.block_on(local_read.send()).expect_err("the region is down");
    assert_contains(&error.to_string(), "only nodes in region \"us\" were tried");
    assert_eq!(read_region(&pinned, Some(Level::Quorum)), "");
    assert_eq!(read_region(&failing_over, None), "eu");
}

fn check_backup_while_a_region_is_down(cluster: &Cluster) {
    let destination = cluster.root.path().join("backups");
    std::fs::create_dir(&destination).expect("a directory");
    let path = destination.display().to_string();
    let eu = &cluster.nodes[0];
    wait_until("the backup names the region that is down", WAIT_TIMEOUT, || {
        let (code, _, errors) = run_coterie_cli(eu, &["backup", "create", &path, "-k", "carts"]);
        assert_ne!(code, 0, "the backup may lack the writes of the region");
        if errors.contains("too few are up in us") { Ok(()) } else { Err(errors) }
    });
}
