//! A cluster of hundreds of nodes that forms, loses a zone and rebalances.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::state::{RingState, SystemMember};
use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_proto::v1::RingChange;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_records_from_primaries;
use crate::geography::Geography;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, wait_until};

/// The number of nodes, unless `COTERIE_SIM_NODES` is set.
const NODES: u64 = 300;

/// The number of nodes that join automatically. The others are added in one ring change.
const INITIAL_NODES: usize = 6;

const ZONES: usize = 3;

/// The zone that is lost. It includes the bootstrap node, which is the first leader of the system
/// group.
const LOST_ZONE: &str = "z0";

/// The number of keys that are written in each phase of the test.
const KEYS: usize = 500;

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
#[ignore = "takes minutes; run by cargo xtask extended"]
fn hundreds_of_nodes_form_lose_a_zone_and_rebalance() {
    form_lose_a_zone_and_rebalance(
        crate::number_from_env_var("COTERIE_SIM_NODES").unwrap_or(NODES),
    );
}

#[test]
fn fifteen_nodes_form_lose_a_zone_and_rebalance() {
    form_lose_a_zone_and_rebalance(15);
}

fn form_lose_a_zone_and_rebalance(nodes: u64) {
    run_in_virtual_time(async {
        let cluster = &new_cluster(usize::try_from(nodes).expect("the count fits in usize"));
        let machines = 0..cluster.spec.machines;
        (0..INITIAL_NODES).for_each(|machine| cluster.start_node(machine));
        wait_until_balanced(cluster, "started").await;
        let mut keys = write_keys(cluster, "before").await;
        add_nodes(cluster, INITIAL_NODES..machines.end).await;
        wait_until_balanced(cluster, "formed").await;

        // Each partition has one replica in each zone, so it keeps a quorum.
        let lost: Vec<usize> = machines
            .filter(|machine| cluster.spec.geography.zone_of(*machine) == LOST_ZONE)
            .collect();
        lost.iter().for_each(|machine| cluster.destroy_machine(*machine));
        keys.extend(write_keys(cluster, "during").await);
        remove_nodes(cluster, &lost).await;
        wait_until_balanced(cluster, "rebalanced").await;

        // Inspect the replicas directly, because reads would repair them.
        for key in &keys {
            let records = read_records_from_primaries(cluster, key, &mut Vec::new());
            let values = records.into_iter().map(|(_, record)| record?.value);
            assert_eq!(values.collect::<Vec<_>>(), vec![Some(value_of(key)); 3], "{key}");
        }
        cluster.shut_down();
    });
}

fn new_cluster(machines: usize) -> Arc<SimCluster> {
    let spec = ClusterSpec {
        machines,
        // At least four replicas per node.
        partitions: (machines as u32 * 3 / 2).next_power_of_two(),
        wal_segment_bytes: 1 << 20,
        geography: Geography { zones: ZONES, ..Geography::NONE },
        ..crate::directed::SPEC
    };
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), spec, &SimRng::new(1));
    cluster.production_settings.store(true, SeqCst);
    cluster.batch_events();
    cluster
}

fn value_of(key: &Key) -> Bytes {
    Bytes::from(format!("value of {key}"))
}

/// Writes keys at QUORUM concurrently, through all running nodes.
async fn write_keys(cluster: &SimCluster, prefix: &str) -> Vec<Key> {
    let keys: Vec<Key> = (0..KEYS).map(|number| Key::from(format!("{prefix} {number}"))).collect();
    let nodes = cluster.running_nodes();
    let mut writes = tokio::task::JoinSet::new();
    for (key, node) in keys.iter().cloned().zip(nodes.into_iter().cycle()) {
        let options = RequestOptions { level: Some(Level::Quorum), ..RequestOptions::default() };
        writes.spawn(async move { node.put(key.clone(), value_of(&key), options).await });
    }
    for written in writes.join_all().await {
        assert!(written.is_ok(), "{prefix}: {written:?}");
    }
    keys
}

/// Starts nodes, and adds them to the ring once they are members.
async fn add_nodes(cluster: &SimCluster, machines: Range<usize>) {
    for machine in machines.clone() {
        cluster.set_manual_join(machine);
        cluster.start_node(machine);
    }
    let node = &cluster.running_nodes()[0];
    let have_registered =
        || node.cluster.system_state().is_some_and(|state| state.members().len() == machines.end);
    assert!(wait_until(cluster, TIMEOUT, have_registered).await, "the nodes did not register");
    let join = machines.map(|machine| format!("n{machine}")).collect();
    let joined = node.ring.change_ring(&RingChange { join, ..RingChange::default() }).await;
    assert!(joined.is_ok(), "cannot add the nodes: {joined:?}");
}

/// Removes the nodes of destroyed machines without `force`, once the cluster considers them down.
async fn remove_nodes(cluster: &SimCluster, machines: &[usize]) {
    let node = &cluster.running_nodes()[0];
    let are_down = || {
        let members = node.reports.status().members;
        members.iter().filter(|member| member.state == "down").count() == machines.len()
    };
    assert!(wait_until(cluster, TIMEOUT, are_down).await, "the lost nodes are not reported down");
    // Each change surveys all members, so remove the nodes in one change.
    let remove = machines.iter().map(|machine| format!("n{machine}")).collect();
    let removed = node.ring.change_ring(&RingChange { remove, ..RingChange::default() }).await;
    assert!(removed.is_ok(), "cannot remove the lost nodes: {removed:?}");
}

/// Waits until the running nodes are the members and no partition moves. Then checks that each
/// partition spans all remaining zones, and that each node is within one partition of the mean.
async fn wait_until_balanced(cluster: &SimCluster, phase: &str) {
    let nodes = cluster.running_nodes();
    let has_settled = || {
        // `SimCluster::is_settled` builds every node's report, so first check what is cheap.
        let mut states = nodes.iter().map(|node| node.cluster.system_state());
        let is_placed = states.all(|state| {
            state.is_some_and(|state| {
                let is_active = |member: &SystemMember| member.ring_state == RingState::Active;
                state.members().len() == nodes.len()
                    && state.members().values().all(is_active)
                    && state.partition_map().is_settled()
            })
        });
        is_placed && cluster.is_settled()
    };
    let has_settled = wait_until(cluster, TIMEOUT, has_settled).await;
    assert!(has_settled, "not {phase}: {:?}", nodes[0].reports.status().warnings);

    let mut keys = BTreeMap::new();
    for key in (0..).map(|number: u32| Key::from(number.to_string())) {
        keys.insert(nodes[0].inspection.owners(&key).partition, key);
        if keys.len() == cluster.spec.partitions as usize {
            break;
        }
    }
    let zones_of = |machines: &[usize]| -> BTreeSet<String> {
        machines.iter().map(|machine| cluster.spec.geography.zone_of(*machine)).collect()
    };
    let running = cluster.running_machines();
    let zones = zones_of(&running);
    let mut loads: BTreeMap<usize, usize> = running.iter().map(|machine| (*machine, 0)).collect();
    for (partition, key) in &keys {
        let owners = cluster.primary_machines_of(key);
        assert_eq!((owners.len(), &zones_of(&owners)), (3, &zones), "{phase}: {partition:?}");
        owners.iter().for_each(|owner| *loads.get_mut(owner).expect("the owner is running") += 1);
    }
    let mean = (3 * keys.len()) as f64 / running.len() as f64;
    let is_even = loads.values().all(|load| (*load as f64 - mean).abs() <= 1.0);
    assert!(is_even, "{phase}: the mean is {mean:.1} partitions, but the loads are {loads:?}");
    println!(
        "{} nodes {phase} at {:?} after {} messages, with loads {:?}",
        running.len(),
        cluster.scheduler.now().since(Default::default()),
        cluster.trace.counts().messages,
        loads.values().collect::<BTreeSet<_>>(),
    );
}
