//! Creates the strong keyspace that the benchmark compares with etcd.

use coterie_proto::v1;
use coterie_proto::v1::admin_client::AdminClient;
use coterie_test_support::bench::process::wait_until;
use tonic::transport::Endpoint;

use crate::AnyError;

/// The name of the strong keyspace that the benchmark uses.
pub(crate) const KEYSPACE: &str = "strong";

/// Number of keys written through each node to check readiness. This many keys reach almost every
/// partition.
const PROBES: usize = 1024;

/// Creates the keyspace and waits until every node accepts writes to it.
pub(crate) async fn create_keyspace(nodes: &[String]) -> Result<(), AnyError> {
    let request = v1::CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        mode: "strong".to_owned(),
        ..Default::default()
    };
    let first = Endpoint::from_shared(format!("http://{}", nodes[0]))?;
    AdminClient::new(first.connect().await?).create_keyspace(request).await?;
    wait_until("the strong keyspace did not become ready", async || all_nodes_accept_writes(nodes))
        .await
}

fn all_nodes_accept_writes(nodes: &[String]) -> bool {
    nodes.iter().all(|node| {
        (0..PROBES).all(|probe| {
            let url = format!("http://{node}/v1/{KEYSPACE}/probe-{probe}");
            ureq::put(url).send("{\"value\":\"probe\"}").is_ok()
        })
    })
}
