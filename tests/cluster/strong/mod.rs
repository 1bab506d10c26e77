//! Client-level tests of strong keyspaces: conditions, sessions, transactions and leader failures.

mod conditions;
mod crash;
mod feed;
mod fields;
mod grpc;
mod http;
pub(crate) mod idempotency;
mod lease;
mod lock;
mod placement;
mod redis;
mod sessions;
mod sets;
mod shards;
mod transactions;
mod value_types;
pub(crate) mod watch;

use coterie_proto::v1;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};

/// The name of the strong keyspace that these tests use.
const NAME: &str = "lists";

/// Starts three nodes with a strong keyspace and waits until all of them serve it.
///
/// The cluster has 8 partitions, so the keyspace has 8 shards.
fn start_cluster_with_strong_keyspace() -> Cluster {
    start_strong_cluster_with_arguments(&[])
}

/// Like [`start_cluster_with_strong_keyspace`], with additional arguments for `coterie serve`.
pub(crate) fn start_strong_cluster_with_arguments(arguments: &[&str]) -> Cluster {
    let arguments = [&["--partitions", "8"], arguments].concat();
    let cluster = Cluster::start_with(3, &arguments);
    let grpc = cluster.nodes[0].grpc_clients();
    let request = v1::CreateKeyspaceRequest {
        name: NAME.to_owned(),
        mode: v1::Mode::Strong.into(),
        ..v1::CreateKeyspaceRequest::default()
    };
    let created =
        grpc.block_on(grpc.admin().create_keyspace(request)).expect("created").into_inner();
    assert_eq!(created.definition.expect("a keyspace").mode(), v1::Mode::Strong);
    cluster.nodes.iter().for_each(wait_until_serving);
    cluster
}

/// Waits until `node` knows the strong test keyspace and can read from it, which requires the
/// shards' Raft groups to have leaders.
fn wait_until_serving(node: &NodeProcess) {
    for number in 0..16 {
        let description = format!("{} reads from all shards", node.spec.name);
        wait_until(&description, WAIT_TIMEOUT, || {
            let reply = node.get(&key_path(&format!("warm-{number}")));
            let is_not_found = reply.status == 404 && reply.json()["code"] == "not_found";
            if is_not_found { Ok(()) } else { Err(reply.text()) }
        });
    }
}

/// Returns the HTTP path of `key` in the keyspace.
fn key_path(key: &str) -> String {
    format!("/v1/kv/{NAME}/{key}")
}
