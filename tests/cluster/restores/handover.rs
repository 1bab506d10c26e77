//! What happens to watches, versions and large values when one keyspace replaces another.

use std::fs;

use coterie_proto::v1;
use coterie_proto::v1::watch_response::Kind;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for};

use super::watch_orders;
use crate::backups::run_expecting_success as run;

fn back_up(cluster: &Cluster, name: &str) -> String {
    let destination = cluster.root.path().join(name);
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display().to_string();
    run(&cluster.nodes[0], &format!("backup create {path} -k orders"));
    path
}

#[test]
fn watch_of_either_mode_is_lost_after_a_swap_and_ends_with_a_drop() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let write = || drop(run(node, "put k v -k orders"));
    let is_lost = |message: v1::WatchResponse| matches!(message.kind, Some(Kind::Lost(_)));
    for mode in ["strong", "quorum"] {
        run(node, &format!("keyspace create orders --mode {mode} --feed-retention 1h"));
        let restore = format!("restore {} -k orders --replace --yes", back_up(&cluster, mode));
        let first = watch_orders(node, "", write).token;
        // The second command brings back the keyspace that has issued the first token.
        for swap in [restore.as_str(), "keyspace undrop orders --replace --yes"] {
            let token = watch_orders(node, "", write).token;
            assert!(is_lost(watch_orders(node, "", || drop(run(node, swap)))), "{mode}: {swap}");
            for token in [&first, &token] {
                assert!(is_lost(watch_orders(node, token, write)), "{mode}: {swap}");
            }
        }

        let grpc = node.grpc_clients();
        let request = v1::WatchRequest { keyspace: "orders".to_owned(), ..Default::default() };
        let watch = || grpc.block_on(grpc.kv().watch(request.clone()));
        let mut stream = wait_for("the watch starts", WAIT_TIMEOUT, watch).into_inner();
        run(node, "keyspace drop orders --yes");
        let ended =
            wait_for("the watch ends", WAIT_TIMEOUT, || match grpc.block_on(stream.message()) {
                Ok(message) => Err(message),
                Err(status) => Ok(status),
            });
        assert_eq!(ended.code(), tonic::Code::NotFound, "{mode}: {ended:?}");
    }
}

/// Returns the version of the key `k`, on which a read and a listing must agree.
fn version(node: &NodeProcess) -> String {
    let read = node.get("/v1/kv/orders/k").expect_status(200);
    let version = read.header("etag").trim_matches('"').to_owned();
    let listing = node.get("/v1/kv/orders?prefix=k").expect_status(200).text();
    assert!(listing.contains(&version), "{version}: {listing}");
    version
}

#[test]
fn keyspace_from_the_trash_has_higher_versions_than_the_one_that_it_replaces() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    run(node, "keyspace create orders --mode strong --shards 1");
    run(node, "put k old -k orders");
    let oldest = version(node);
    run(node, "keyspace alter orders --shards 2 --yes");
    let resharded = version(node);
    run(node, "put k new -k orders");
    let replaced = version(node);
    run(node, "keyspace undrop orders --replace --yes");
    let versions = [oldest, resharded, replaced, version(node)];
    assert!(versions.is_sorted_by(|a, b| a < b), "{versions:?}");
    let put_if = |version: &str| {
        let condition = format!("\"{version}\"");
        node.http_request(
            "PUT",
            "/v1/kv/orders/k",
            &[("if-match", &condition)],
            br#"{"value":"v"}"#,
        )
    };
    put_if(&versions[0]).expect_status(412);
    put_if(&versions[3]).expect_status(200);
}

#[test]
fn value_above_the_current_size_limit_is_restored() {
    let original = Cluster::start_with(1, &["--partitions=1"]);
    run(&original.nodes[0], "keyspace create orders --mode strong --shards 1");
    let value = "x".repeat(600_000);
    original.nodes[0].put("/v1/kv/orders/k", &value).expect_status(200);
    let path = back_up(&original, "backups");
    let cluster = Cluster::start_with(1, &["--partitions=1", "--max-value-size=1KiB"]);
    run(&cluster.nodes[0], &format!("restore {path} -k orders"));
    assert!(cluster.nodes[0].get("/v1/kv/orders/k").expect_status(200).json()["value"] == value);
}
