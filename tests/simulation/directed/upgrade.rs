//! A rolling upgrade to the test-only next protocol version.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::compatibility::{NEXT_VERSION_VALUE, ProtocolVersion};
use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::directed::retry;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

/// Long enough for elections, for gossip to converge, and for a version to be activated.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// Checks that every node accepts ordinary writes, and that it accepts the write that requires the
/// next protocol version only if `is_active` is set.
async fn check_next_version(cluster: &SimCluster, is_active: bool) {
    cluster.scheduler.sleep(SETTLE_TIME).await;
    for machine in 0..SPEC.machines {
        let node = cluster.session(machine).expect("node is running").node;
        let put =
            |value: &'static str| node.put(Key::from("k"), Bytes::from(value), strong_options());
        retry(cluster, || put("v")).await.expect("all replicas are up");
        match retry(cluster, || put(NEXT_VERSION_VALUE)).await {
            Ok(_) => assert!(is_active, "node {machine} used the next version too early"),
            Err(error) => assert!(
                !is_active && error.to_string().contains("requires protocol version"),
                "node {machine}: {error}"
            ),
        }
    }
}

#[test]
fn next_protocol_version_activates_only_after_last_node_upgrades() {
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        for machine in 0..SPEC.machines {
            cluster.set_max_protocol_version(machine, ProtocolVersion::OLDEST);
        }
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        for machine in 0..SPEC.machines {
            check_next_version(&cluster, false).await;
            cluster.crash(machine, UnsyncedDataSurvival::Everything);
            cluster.set_max_protocol_version(machine, ProtocolVersion::NEWEST);
            cluster.start_node(machine);
        }
        check_next_version(&cluster, true).await;
        cluster.shut_down();
    });
}
