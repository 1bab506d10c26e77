//! Nodes that run their Raft groups on several driver tasks.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

/// How long the test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A dropped strong keyspace must not reappear after all nodes restart, when each node spreads its
/// Raft groups over several driver tasks.
///
/// One driver deletes the keyspace's rows, but only after the groups of all drivers have stopped
/// using the keyspace. A restart then assigns the groups to different drivers, so a bug in the
/// coordination between drivers could bring rows back.
#[test]
fn dropped_strong_keyspace_stays_dropped_after_restart() {
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        cluster.multi_driver.store(true, SeqCst);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        let node = cluster.session(0).expect("node is running").node;
        let state = node.cluster.system_state().expect("system state has the strong keyspace");
        let id = state
            .keyspace_named(strong::KEYSPACE)
            .expect("system state has the strong keyspace")
            .id;
        let holders = || {
            let nodes = cluster.running_nodes().into_iter();
            nodes.filter(|node| node.store().is_ok_and(|store| store.has_keyspace(id))).count()
        };
        let all_hold = || holders() == SPEC.machines;
        assert!(
            wait_until(&cluster, STEP_TIMEOUT, all_hold).await,
            "not all replicas have the data"
        );
        let name = strong::KEYSPACE.to_owned();
        node.cluster
            .propose(SystemCommand::DropKeyspace { name })
            .await
            .expect("drop should succeed");
        let none_holds = || holders() == 0;
        assert!(
            wait_until(&cluster, STEP_TIMEOUT, none_holds).await,
            "rows of the dropped keyspace remain"
        );

        (0..SPEC.machines)
            .for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Pages(500)));
        (0..SPEC.machines).for_each(|machine| cluster.start_node(machine));
        assert!(
            wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await,
            "cluster did not settle after the restart"
        );
        assert!(none_holds(), "dropped keyspace reappeared");
        strong::create_strong_keyspace(&cluster, &mut rng.fork("next keyspace")).await;
        let violations = cluster.steps.violations();
        assert!(violations.is_empty(), "{violations:?}");
        cluster.shut_down();
    });
}
