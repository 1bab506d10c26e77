//! A rolling upgrade in which the nodes advertise one more protocol version, with the same formats.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::compatibility::ProtocolVersion;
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

/// Checks that every node accepts writes, and uses the `expected` protocol version.
async fn check_active_version(cluster: &SimCluster, expected: ProtocolVersion) {
    cluster.scheduler.sleep(SETTLE_TIME).await;
    for machine in 0..SPEC.machines {
        let node = cluster.session(machine).expect("node is running").node;
        let put = || node.put(Key::from("k"), Bytes::from("v"), strong_options());
        retry(cluster, put).await.expect("all replicas are up");
        let state = node.cluster.system_state().expect("the node is ready");
        assert_eq!(state.version(), expected, "node {machine}");
    }
}

#[test]
fn next_protocol_version_activates_only_after_last_node_upgrades() {
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        let next = ProtocolVersion(ProtocolVersion::NEWEST.0 + 1);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        for machine in 0..SPEC.machines {
            check_active_version(&cluster, ProtocolVersion::NEWEST).await;
            cluster.crash(machine, UnsyncedDataSurvival::Everything);
            cluster.set_max_protocol_version(machine, next);
            cluster.start_node(machine);
        }
        check_active_version(&cluster, next).await;
        cluster.shut_down();
    });
}
