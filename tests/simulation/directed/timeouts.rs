//! Long-running requests: their deadlines, and how they interact with a node that leaves the
//! cluster or shuts down.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_proto::v1::RingChange;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{SPEC, retry};
use crate::disk::UnsyncedDataSurvival;
use crate::planted::InfrastructureBug as NetworkPlanted;
use crate::requests::{NodeClient, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// Returns options for a write at level ALL. These tests drop the messages that carry writes to
/// replicas, so such a write stays in flight until `timeout`.
fn level_all_options(keyspace: Option<&str>, timeout: Duration) -> RequestOptions {
    RequestOptions {
        keyspace: keyspace.map(Into::into),
        level: Some(Level::All),
        timeout: Some(timeout),
        ..RequestOptions::default()
    }
}

/// Blocks the Raft messages to one node, and creates the keyspace `late`. Returns that node's index.
async fn create_keyspace_without_one_node(cluster: &SimCluster) -> usize {
    let nodes = cluster.running_nodes();
    let leader = nodes.iter().position(|node| {
        let status = node.reports.status();
        status.raft.unwrap_or_default().system_leader == status.node_id
    });
    let leader = leader.expect("the system group has a leader");
    let lagging = (leader + 1) % nodes.len();
    cluster.network.set_raft_blocked(lagging, true);
    let create = SystemCommand::CreateKeyspace {
        name: "late".to_owned(),
        mode: Mode::Quorum,
        merge: MergeStrategy::Lww,
        shards: None,
        options: Default::default(),
    };
    retry(cluster, || nodes[leader].cluster.propose(create.clone()))
        .await
        .expect("a majority is reachable");
    lagging
}

/// Regression test: the lookup of a keyspace failed after one second, whatever the timeout.
#[test]
fn keyspace_lookup_waits_for_a_slow_coordinator() {
    const TIMEOUT: Duration = Duration::from_secs(20);
    const LAG: Duration = Duration::from_millis(1200);
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let lagging = create_keyspace_without_one_node(&cluster).await;
        let nodes = cluster.running_nodes();
        let value = Bytes::from_static(b"v");
        let write =
            nodes[lagging].put(Key::from("k"), value, level_all_options(Some("late"), TIMEOUT));
        let catch_up = async {
            cluster.scheduler.sleep(LAG).await;
            cluster.network.set_raft_blocked(lagging, false);
        };
        let (written, ()) = tokio::join!(write, catch_up);
        assert!(written.is_ok(), "{written:?}");
        cluster.shut_down();
    });
}

/// A write first waits for its coordinator to learn of a new keyspace, and then for replicas that
/// never respond. Both waits together must not exceed the request's timeout.
#[test]
fn keyspace_lookup_counts_toward_the_request_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    const LAG: Duration = Duration::from_millis(300);
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let lagging = create_keyspace_without_one_node(&cluster).await;
        let nodes = cluster.running_nodes();
        cluster.plant_bug(Some(NetworkPlanted::LostWrites));

        let started = cluster.scheduler.now();
        let value = Bytes::from_static(b"v");
        let write =
            nodes[lagging].put(Key::from("k"), value, level_all_options(Some("late"), TIMEOUT));
        let catch_up = async {
            cluster.scheduler.sleep(LAG).await;
            cluster.network.set_raft_blocked(lagging, false);
        };
        let (written, ()) = tokio::join!(write, catch_up);
        let took = cluster.scheduler.now().since(started);
        let Err(RequestError::Timeout { waited_ms, .. }) = written else { panic!("{written:?}") };
        let expected_ms = TIMEOUT.as_millis()..=took.as_millis();
        assert!(expected_ms.contains(&u128::from(waited_ms)), "the error reports {waited_ms} ms");
        assert!(took < TIMEOUT + Duration::from_millis(50), "request took {took:?}");
        cluster.shut_down();
    });
}

/// Runs a scenario in which a node is asked to leave while another node is still coordinating an
/// earlier request with a 45-second timeout. Returns `true` if the node leaves, but only after that
/// request has finished.
async fn leave_waits_for_long_request() -> bool {
    const LEAVER: usize = 4;
    const TIMEOUT: Duration = Duration::from_secs(45);
    const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    let node = cluster.session(0).expect("node is running").node;
    cluster.plant_bug(Some(NetworkPlanted::LostWrites));
    let writer = node.clone();
    let value = Bytes::from_static(b"v");
    let request =
        async move { writer.put(Key::from("k"), value, level_all_options(None, TIMEOUT)).await };
    let request = tokio::spawn(request);
    let leave = RingChange { leave: vec![format!("n{LEAVER}")], ..RingChange::default() };
    retry(&cluster, || node.ring.change_ring(&leave)).await.expect("leave should be accepted");
    assert!(!request.is_finished(), "request should still be in flight");
    cluster.mark_as_leaving(LEAVER);
    let is_removed = || cluster.is_removed(LEAVER);
    assert!(wait_until(&cluster, TIMEOUT * 2, || is_removed() || request.is_finished()).await);
    let early = is_removed();
    let left = wait_until(&cluster, LEAVE_TIMEOUT, is_removed).await;
    let written = request.await.expect("request task panicked");
    cluster.shut_down();
    left && !early && matches!(written, Err(RequestError::Timeout { .. }))
}

#[test]
fn node_leaves_only_after_older_requests_finish() {
    assert_detects_planted_bug(PlantedBug::LeaveAbandonsLongRequests, leave_waits_for_long_request);
}

/// A node is stopped while it has a proposal that cannot commit, because all other nodes are down.
/// The proposal must fail instead of blocking the shutdown, which must finish quickly.
#[test]
fn shutdown_does_not_wait_for_a_leader() {
    const SOON: Duration = Duration::from_secs(2);
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let node = cluster.session(0).expect("node is running").node;
        (1..SPEC.machines)
            .for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Everything));
        let caller = Arc::clone(&node);
        let request = tokio::spawn(async move {
            caller.cluster.propose(SystemCommand::DropKeyspace { name: "none".to_owned() }).await
        });
        cluster.scheduler.sleep(SOON).await;
        let started = cluster.scheduler.now();
        node.stop().await;
        assert!(request.await.expect("request task panicked").is_err());
        assert!(cluster.scheduler.now().since(started) < SOON, "shutdown waited for a majority");
        cluster.shut_down();
    });
}

/// Stops a node 0 to 99 milliseconds into its startup, in steps of one millisecond, and checks that
/// the shutdown finishes each time. The node's tasks wait for each other during startup, so an
/// early shutdown could deadlock.
#[test]
fn node_can_be_stopped_at_any_point_during_startup() {
    const STOP_TIMEOUT: Duration = Duration::from_secs(5);
    for delay_ms in 0..100 {
        run_in_virtual_time(async move {
            let spec = ClusterSpec { machines: 1, ..SPEC };
            let cluster =
                SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(delay_ms));
            cluster.start_node(0);
            cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
            let node = cluster.session(0).expect("node is running").node;
            tokio::select! { biased;
                () = node.stop() => {}
                () = cluster.scheduler.sleep(STOP_TIMEOUT) => panic!("shutdown hung when requested at {delay_ms} ms"),
            }
            cluster.shut_down();
        });
    }
}
