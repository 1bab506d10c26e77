//! What `status`, the stop check and readiness promise while replicas are behind or cut off.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::fixtures::alter_regions_command;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_node::config::GroupOptions;
use coterie_node::service::Node;
use coterie_proto::v1::{CheckStopRequest, Overview, RingChange, StopCheck};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::directed::corruption::{leader_seen_by, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::invariants::permitted_stop_keeps_keyspaces_writable::{
    find_unwritable_keyspaces, probe,
};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

/// Snapshot chunks are small, so that a slow link simulates a large shard.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    groups: GroupOptions { snapshot_chunk_bytes: 4 << 10, ..crate::directed::SPEC.groups },
    ..crate::directed::SPEC
};

/// Machines 0, 2 and 4 are in `eu`, and the others in `us`.
const TWO_REGIONS: ClusterSpec = ClusterSpec {
    machines: 6,
    geography: Geography { regions: &["eu", "us"], zones: 3, delay: Duration::from_millis(40) },
    ..SPEC
};

const ONE_SHARD: KeyspaceSpec = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: None };

const HOUR_MS: i64 = 3_600_000;

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A node that cannot reach any leader must be ready within this time.
const MAX_UNREADY_TIME: Duration = Duration::from_secs(8);

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("node is running").node
}

fn crash(cluster: &SimCluster, machine: usize) {
    cluster.crash(machine, UnsyncedDataSurvival::Everything);
}

async fn start_cluster(spec: ClusterSpec, keyspaces: &[KeyspaceSpec]) -> Arc<SimCluster> {
    let mut rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    start_initial_nodes(&cluster).await;
    if !keyspaces.is_empty() {
        create_keyspaces(&cluster, keyspaces, &mut rng).await;
    }
    wait_for_status(&cluster, |status| status.health == "ok").await;
    cluster
}

async fn status(cluster: &SimCluster) -> Overview {
    node_on(cluster, 0).reports.cluster_overview(&Default::default()).await
}

async fn wait_for_status(
    cluster: &SimCluster,
    is_expected: impl Fn(&Overview) -> bool,
) -> Overview {
    let deadline = cluster.scheduler.now() + STEP_TIMEOUT;
    loop {
        let status = status(cluster).await;
        if is_expected(&status) {
            return status;
        }
        assert!(cluster.scheduler.now() < deadline, "{}: {:?}", status.health, status.findings);
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
}

async fn check_through(cluster: &SimCluster, contacted: usize, machine: usize) -> StopCheck {
    let request = CheckStopRequest { node: format!("n{machine}"), allow_unavoidable: false };
    node_on(cluster, contacted).reports.check_stop(&request).await.expect("both are members")
}

async fn becomes_ready(cluster: &SimCluster, machine: usize, timeout: Duration) -> bool {
    wait_until(cluster, timeout, || node_on(cluster, machine).cluster.readiness().ready).await
}

/// Stops a node at the first moment at which that is permitted, and checks the invariant.
async fn stop_when_permitted(cluster: &SimCluster, machine: usize) {
    let deadline = cluster.scheduler.now() + STEP_TIMEOUT;
    loop {
        let probe = probe(cluster, machine).await;
        assert_eq!(probe.violations, []);
        if probe.stopped {
            return;
        }
        let is_overdue = cluster.scheduler.now() >= deadline;
        if is_overdue {
            let check = check_through(cluster, machine, machine).await;
            panic!("{check}; {:?}", status(cluster).await.findings);
        }
        cluster.scheduler.sleep(Duration::from_millis(250)).await;
    }
}

async fn write_values(cluster: &SimCluster, count: usize) {
    let node = node_on(cluster, 0);
    let value = Bytes::from(vec![7; 2 << 10]);
    for number in 0..count {
        let put = || node.put(Key::from(format!("k{number}")), value.clone(), strong_options());
        retry(cluster, put).await.expect("a majority is up");
    }
}

/// Restarts machine 2 so that it needs about half a minute to catch up.
async fn restart_far_behind(cluster: &SimCluster) {
    crash(cluster, 2);
    write_values(cluster, 400).await;
    (0..2).for_each(|from| cluster.network.set_link_bandwidth(from, 2, 25 << 10));
    cluster.start_node(2);
}

#[test]
fn rolling_restart_that_waits_for_readiness_keeps_writes_available() {
    assert_detects_planted_bug(PlantedBug::ReadyBeforeCatchingUp, async || {
        let cluster = start_cluster(SPEC, &[ONE_SHARD]).await;
        restart_far_behind(&cluster).await;
        assert!(becomes_ready(&cluster, 2, STEP_TIMEOUT).await);
        crash(&cluster, 1);
        let failures = find_unwritable_keyspaces(&cluster, &BTreeSet::new()).await;
        cluster.shut_down();
        failures.is_empty()
    });
}

#[test]
fn stop_is_permitted_only_once_the_restarted_node_has_caught_up() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC, &[ONE_SHARD]).await;
        restart_far_behind(&cluster).await;
        stop_when_permitted(&cluster, 1).await;
        cluster.shut_down();
    });
}

#[test]
fn ready_node_that_falls_behind_does_not_count() {
    assert_detects_planted_bug(PlantedBug::LaggingReplicaCounted, async || {
        let cluster = start_cluster(SPEC, &[ONE_SHARD]).await;
        cluster.network.set_raft_blocked(2, true);
        write_values(&cluster, 5).await;
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        if !probe(&cluster, 1).await.violations.is_empty() {
            cluster.shut_down();
            return false;
        }
        let Overview { health, findings, lagging, .. } = status(&cluster).await;
        assert_eq!((&*health, &*findings[0].kind), ("warning", "catching_up"), "{findings:?}");
        assert!(lagging[0].node == "n2" && lagging[0].lag_ms >= 4000, "{lagging:?}");
        let check = check_through(&cluster, 0, 1).await;
        let outages = Vec::from_iter(check.outages.iter().map(|it| it.keyspace.as_str()));
        assert!(check.retry && outages.contains(&KEYSPACE) && outages.contains(&"system"));
        assert!(check_through(&cluster, 0, 2).await.safe, "the lagging node itself may stop");

        cluster.network.set_raft_blocked(2, false);
        stop_when_permitted(&cluster, 1).await;
        cluster.shut_down();
        true
    });
}

#[test]
fn shard_is_unavailable_while_its_majority_includes_a_lagging_replica() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC, &[ONE_SHARD]).await;
        restart_far_behind(&cluster).await;
        cluster.scheduler.sleep(Duration::from_secs(3)).await;
        crash(&cluster, 1);
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        assert_eq!(status(&cluster).await.quorums.expect("a member").available_shards, 0);
        cluster.shut_down();
    });
}

#[test]
fn node_that_connects_two_others_may_not_stop() {
    assert_detects_planted_bug(PlantedBug::StopCheckIgnoresBrokenLinks, async || {
        let cluster = start_cluster(SPEC, &[]).await;
        cluster.network.set_link_blocked(1, 2, true);
        cluster.network.set_link_blocked(2, 1, true);
        wait_for_status(&cluster, |it| it.findings.iter().any(|it| it.kind == "link_cut")).await;
        let is_safe = probe(&cluster, 0).await.violations.is_empty();
        if is_safe {
            assert!(check_through(&cluster, 0, 1).await.safe, "n0 and n2 reach each other");
        }
        cluster.shut_down();
        is_safe
    });
}

#[test]
fn follower_that_is_cut_off_from_its_leader_reports_no_outage() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC, &[ONE_SHARD]).await;
        // Let the leader balancer finish.
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        let state = node_on(&cluster, 0).cluster.system_state().expect("the node is ready");
        let group = *state.groups().keys().next().expect("one shard");
        let leader_id = leader_seen_by(&cluster, group, 0).await.expect("the shard has a leader");
        let node_ids = cluster.node_ids();
        let leader = (0..3).find(|machine| node_ids[machine] == leader_id).expect("a member");
        let follower = (leader + 1) % 3;
        let relay = (leader + 2) % 3;
        cluster.network.set_link_blocked(leader, follower, true);
        cluster.network.set_link_blocked(follower, leader, true);
        cluster.scheduler.sleep(Duration::from_secs(30)).await;
        assert_eq!(leader_seen_by(&cluster, group, follower).await, None);

        let node = node_on(&cluster, follower);
        let delete = || node.delete(Key::from("k"), strong_options());
        retry(&cluster, delete).await.expect("the third node relays the request");
        let Overview { health, findings, .. } =
            node.reports.cluster_overview(&Default::default()).await;
        assert_eq!((&*health, &*findings[0].kind), ("warning", "link_cut"), "{findings:?}");

        crash(&cluster, relay);
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        assert_eq!(node.reports.cluster_overview(&Default::default()).await.health, "outage");
        cluster.shut_down();
    });
}

#[test]
fn rolling_restart_names_the_keyspaces_that_never_tolerate_a_stop() {
    run_in_virtual_time(async {
        let single = KeyspaceSpec { name: "single", shards: Some(8), factor: Some(1) };
        let cluster = start_cluster(SPEC, &[ONE_SHARD, single]).await;
        let all = RegionOptions { write_level: Some(Level::All), ..RegionOptions::default() };
        let alter = alter_regions_command("default", all);
        node_on(&cluster, 0).cluster.propose(alter).await.expect("the change is valid");
        let names_both = |status: &Overview| {
            let outages = status.fault_tolerance.iter().flat_map(|tolerance| &tolerance.outages);
            // The write level of `default` now differs from the flags of the nodes.
            status.findings.iter().all(|finding| finding.kind == "settings_mismatch")
                && outages.map(|it| &*it.keyspace).eq(["default", "single"])
        };
        wait_for_status(&cluster, names_both).await;
        let check = check_through(&cluster, 0, 1).await;
        assert_eq!((check.safe, check.retry, check.outages.len()), (false, false, 2), "{check}");
        for machine in 0..3 {
            stop_when_permitted(&cluster, machine).await;
            cluster.start_node(machine);
        }
        cluster.shut_down();
    });
}

#[test]
fn stops_are_safe_while_a_node_joins() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { machines: 4, late_joiners: 1, ..SPEC };
        let cluster = start_cluster(spec, &[KeyspaceSpec { shards: Some(4), ..ONE_SHARD }]).await;
        write_values(&cluster, 100).await;
        (0..3).for_each(|from| cluster.network.set_link_bandwidth(from, 3, 50 << 10));
        cluster.start_node(3);
        for machine in [1, 2, 0, 3] {
            stop_when_permitted(&cluster, machine).await;
            cluster.start_node(machine);
        }
        cluster.shut_down();
    });
}

#[test]
fn nodes_serve_as_soon_as_they_are_ready_after_a_cold_start() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC, &[KeyspaceSpec { shards: Some(8), ..ONE_SHARD }]).await;
        cluster.shut_down();
        (0..3).for_each(|machine| cluster.start_node(machine));
        for machine in 0..3 {
            assert!(becomes_ready(&cluster, machine, MAX_UNREADY_TIME).await);
            let node = node_on(&cluster, machine);
            let timeout = Some(Duration::from_millis(500));
            for number in 0..16 {
                for options in [strong_options(), RequestOptions::default()] {
                    let key = Key::from(format!("k{number}"));
                    let written = node.delete(key, RequestOptions { timeout, ..options }).await;
                    assert!(written.is_ok(), "n{machine}: {written:?}");
                }
            }
        }
        cluster.shut_down();
    });
}

#[test]
fn node_that_restarts_in_a_cut_off_region_becomes_ready() {
    assert_detects_planted_bug(PlantedBug::ReadinessWaitsForMajority, async || {
        let cluster = start_cluster(TWO_REGIONS, &[ONE_SHARD]).await;
        let regions = RegionOptions {
            replicas: Some("eu=3,us=3".parse().expect("replicas are valid")),
            read_level: Some(Level::LocalQuorum),
            write_level: Some(Level::LocalQuorum),
            ..RegionOptions::default()
        };
        let alter = alter_regions_command("default", regions);
        node_on(&cluster, 0).cluster.propose(alter).await.expect("the change is valid");
        cluster.scheduler.sleep(Duration::from_secs(2)).await;
        assert!(wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await);

        // Four of six replicas would be a majority, but `us` needs two of its own.
        stop_when_permitted(&cluster, 1).await;
        let outages = check_through(&cluster, 0, 3).await.outages;
        assert!(outages.iter().any(|it| it.keyspace == "default" && !it.unavoidable));

        cluster.set_region_cut_off("us", true);
        assert!(!check_through(&cluster, 0, 3).await.safe, "n0 cannot see what n3 serves");
        cluster.start_node(1);
        // One of the two regions lacks the system group's majority, so restart a node in each.
        crash(&cluster, 0);
        cluster.start_node(0);
        let mut are_ready = true;
        for machine in [0, 1] {
            are_ready &= becomes_ready(&cluster, machine, MAX_UNREADY_TIME).await;
            let node = node_on(&cluster, machine);
            let written = node.delete(Key::from("k"), RequestOptions::default()).await;
            assert!(written.is_ok(), "n{machine}: {written:?}");
        }
        cluster.shut_down();
        are_ready
    });
}

#[test]
fn node_without_quorums_becomes_ready_while_the_system_state_keeps_changing() {
    run_in_virtual_time(async {
        let cluster = start_cluster(ClusterSpec { machines: 5, ..SPEC }, &[]).await;
        [0, 3, 4].into_iter().for_each(|machine| crash(&cluster, machine));
        cluster.start_node(0);
        let change_state = async {
            for level in [Level::One, Level::Quorum].into_iter().cycle() {
                let regions = RegionOptions { read_level: Some(level), ..RegionOptions::default() };
                let alter = alter_regions_command("default", regions);
                // The system group has no leader at first.
                let _result = node_on(&cluster, 1).cluster.propose(alter).await;
            }
        };
        tokio::select! { biased;
            () = change_state => unreachable!("the levels repeat"),
            is_ready = becomes_ready(&cluster, 0, 2 * MAX_UNREADY_TIME) => assert!(is_ready),
        }
        cluster.shut_down();
    });
}

#[test]
fn requests_avoid_a_former_leader_that_has_left_but_still_runs() {
    run_in_virtual_time(async {
        let keyspace = KeyspaceSpec { factor: Some(1), ..ONE_SHARD };
        let cluster = start_cluster(ClusterSpec { machines: 5, ..SPEC }, &[keyspace]).await;
        let delete_through = async |machine| {
            let deleted = node_on(&cluster, machine).delete(Key::from("k"), strong_options()).await;
            assert!(deleted.is_ok(), "n{machine}: {deleted:?}");
        };
        for machine in 0..5 {
            delete_through(machine).await;
        }
        let state = node_on(&cluster, 0).cluster.system_state().expect("the node is ready");
        let leader = *state
            .groups()
            .values()
            .flat_map(|it| it.replicas.values())
            .next()
            .expect("one replica");
        let mut others = cluster.node_ids();
        others.retain(|_, node| *node != leader);
        let leave = RingChange { leave: vec![state.node_name(leader)], ..RingChange::default() };
        node_on(&cluster, 0).ring.change_ring(&leave).await.expect("four nodes remain");
        let knows_removal = |machine: &usize| {
            let state = node_on(&cluster, *machine).cluster.system_state();
            state.is_some_and(|state| state.removed_nodes().contains(&leader))
        };
        assert!(wait_until(&cluster, STEP_TIMEOUT, || others.keys().all(knows_removal)).await);
        for machine in others.into_keys() {
            delete_through(machine).await;
        }
        cluster.shut_down();
    });
}

#[test]
fn node_that_joins_with_a_wrong_clock_accepts_writes() {
    // The delay determines at which moment the node passes its rollback check.
    for delay_ms in [20, 60, 100] {
        run_in_virtual_time(async {
            let repair_mode = RepairMode::Reaping;
            let spec = ClusterSpec { machines: 4, late_joiners: 1, repair_mode, ..SPEC };
            let cluster = start_cluster(spec, &[]).await;
            for machine in 0..3 {
                cluster.network.set_link_delay(machine, 3, Duration::from_millis(delay_ms));
            }
            cluster.machine(3).set_skew_ms(HOUR_MS);
            cluster.start_node(3);
            cluster.scheduler.sleep(Duration::from_secs(5)).await;
            cluster.machine(3).set_skew_ms(0);
            assert!(wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await);
            stop_when_permitted(&cluster, 0).await;
            cluster.shut_down();
        });
    }
}

#[test]
fn reap_fences_in_the_future_are_reported_as_an_outage() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        let set_all_clocks = |skew_ms| {
            (0..spec.machines).for_each(|machine| cluster.machine(machine).set_skew_ms(skew_ms));
        };
        set_all_clocks(HOUR_MS);
        start_initial_nodes(&cluster).await;
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        set_all_clocks(0);
        // Wait until the nodes have discarded their earlier readings of each other's clocks.
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        assert!(!find_unwritable_keyspaces(&cluster, &BTreeSet::new()).await.is_empty());
        assert!(!probe(&cluster, 0).await.stopped);
        let findings = status(&cluster).await.findings;
        assert!(findings.iter().any(|it| it.kind == "fence_ahead"), "{findings:?}");
        cluster.shut_down();
    });
}
