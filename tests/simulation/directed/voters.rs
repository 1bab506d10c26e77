//! Voter changes in the system group.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::cluster::system::voters::MAX_VOTERS;
use coterie_core::planted::PlantedBug;
use coterie_core::types::MergeStrategy;
use coterie_node::service::Node;
use coterie_proto::v1::RingChange;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::run::{start_initial_nodes, wait_until};

/// Five machines, two of which join later.
const SPEC: ClusterSpec = ClusterSpec { late_joiners: 2, ..crate::directed::SPEC };
const INITIAL_NODES: usize = 3;

/// Six machines, three of which join later.
const SIX_NODE_SPEC: ClusterSpec =
    ClusterSpec { machines: 6, late_joiners: 3, ..crate::directed::SPEC };

const MAX_ATTEMPTS: usize = 120;

/// How long to wait for partition moves to finish after a membership change, in virtual time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a scenario in which two nodes join a three-node cluster but receive no Raft messages. They
/// must not become voters of the system group. Returns `true` if the group can still commit after
/// one of the three original voters crashes.
async fn unresponsive_nodes_are_not_promoted() -> bool {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    while system_group_voter_machines(&cluster).await.len() < INITIAL_NODES {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    let node = cluster.session(0).expect("node is running").node;
    for machine in INITIAL_NODES..SPEC.machines {
        cluster.network.set_raft_blocked(machine, true);
        cluster.start_node(machine);
    }
    let joined =
        || node.cluster.system_state().is_some_and(|state| state.members().len() == SPEC.machines);
    assert!(
        wait_until(&cluster, Duration::from_secs(60), joined).await,
        "new nodes did not become members"
    );
    cluster.scheduler.sleep(Duration::from_secs(20)).await;
    cluster.crash(INITIAL_NODES - 1, UnsyncedDataSurvival::Everything);
    let committed = system_group_can_commit(&cluster, &node).await;
    cluster.shut_down();
    committed
}

/// Returns whether the system group commits a command proposed through `node`.
async fn system_group_can_commit(cluster: &SimCluster, node: &Node) -> bool {
    let command = SystemCommand::CreateKeyspace {
        name: "late".to_owned(),
        mode: Mode::Quorum,
        merge: MergeStrategy::Lww,
        shards: None,
        options: Default::default(),
    };
    retry(cluster, || node.cluster.propose(command.clone())).await.is_ok()
}

/// Runs a scenario in which three nodes join a three-node cluster. During an outage of one original
/// node, the new nodes become a majority of the system group's voters. All three new nodes are then
/// asked to leave. Returns `true` if they leave and the remaining nodes can still commit.
async fn leaving_voters_are_demoted_first() -> bool {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SIX_NODE_SPEC, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    let node = cluster.session(0).expect("node is running").node;
    let wait_for_voters = async |machines: &[usize]| {
        for _ in 0..MAX_ATTEMPTS {
            if system_group_voter_machines(&cluster)
                .await
                .is_superset(&machines.iter().copied().collect())
            {
                return;
            }
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        panic!(
            "{machines:?} did not become voters; voters are {:?}",
            system_group_voter_machines(&cluster).await
        );
    };
    wait_for_voters(&[0, 1, 2]).await;
    let late = [INITIAL_NODES, INITIAL_NODES + 1, INITIAL_NODES + 2];
    late.into_iter().for_each(|machine| cluster.start_node(machine));
    while system_group_voter_machines(&cluster).await.len() < MAX_VOTERS {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    cluster.crash(INITIAL_NODES - 1, UnsyncedDataSurvival::Everything);
    wait_for_voters(&late).await;
    cluster.start_node(INITIAL_NODES - 1);
    assert!(
        wait_until(&cluster, SETTLE_TIMEOUT, || cluster.is_settled()).await,
        "cluster did not settle after the restart"
    );

    let names = late.map(|machine| format!("n{machine}")).to_vec();
    let leave = RingChange { leave: names, ..RingChange::default() };
    retry(&cluster, || node.ring.change_ring(&leave)).await.expect("leave should be accepted");
    late.into_iter().for_each(|machine| cluster.mark_as_leaving(machine));
    let are_removed = || late.into_iter().all(|machine| cluster.is_removed(machine));
    let left = wait_until(&cluster, SETTLE_TIMEOUT, are_removed).await;
    let committed = system_group_can_commit(&cluster, &node).await;
    cluster.shut_down();
    left && committed
}

#[test]
fn leaving_voters_do_not_break_the_majority() {
    assert_detects_planted_bug(PlantedBug::LeavesAsVoter, leaving_voters_are_demoted_first);
}

#[test]
fn member_is_promoted_only_after_responding_as_a_learner() {
    assert_detects_planted_bug(
        PlantedBug::VotersPromotedEarly,
        unresponsive_nodes_are_not_promoted,
    );
}
