//! Strong keyspaces across regions, and the effect of distance on reads and warnings.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::KeyspaceOptions;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::message::Message;
use coterie_core::raft::Role;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::level::Level;
use coterie_core::types::{GroupId, Key};
use coterie_node::config::GroupOptions;
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use tokio::task::JoinSet;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::directed::{SPEC, retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::keyspaces::keyspace_is_on_all_nodes;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::KeyspaceSpec;
use crate::strong::monitor::node_group_statuses;

const ONE_WAY: Duration = Duration::from_millis(40);
const SHARDS: usize = 4;

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Machines 0 and 3 are in `eu`, 1 and 4 in `us`, and 2 and 5 in `ap`.
const THREE_REGIONS: ClusterSpec = ClusterSpec {
    machines: 6,
    geography: Geography { regions: &["eu", "us", "ap"], zones: 2, delay: ONE_WAY },
    ..SPEC
};

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("node is running").node
}

fn keys() -> impl Iterator<Item = Key> {
    (0..16).map(|number| Key::from(format!("k{number}")))
}

fn region_options(replicas: &str, leader_region: &str) -> RegionOptions {
    RegionOptions {
        replicas: Some(replicas.parse().expect("replicas are valid")),
        leader_region: Some(leader_region.to_owned()),
        ..RegionOptions::default()
    }
}

/// Starts a cluster with a strong keyspace, and waits until its leaders are in `leader_region`.
async fn start_cluster(spec: ClusterSpec, replicas: &str, leader_region: &str) -> Arc<SimCluster> {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(SHARDS as u32), factor: None };
    let mut command = keyspace.create_command();
    if let SystemCommand::CreateKeyspace { options: requested, .. } = &mut command {
        requested.regions = region_options(replicas, leader_region);
    }
    node_on(&cluster, 0).cluster.propose(command).await.expect("the keyspace is valid");
    let is_known = || keyspace_is_on_all_nodes(&cluster, KEYSPACE);
    assert!(wait_until(&cluster, STEP_TIMEOUT, is_known).await, "the keyspace did not spread");
    wait_for_leaders(&cluster, |machine| cluster.region_of(machine) == leader_region).await;
    cluster
}

async fn alter_regions(cluster: &SimCluster, regions: RegionOptions) {
    let command = SystemCommand::AlterKeyspace {
        name: KEYSPACE.to_owned(),
        options: KeyspaceOptions { regions, ..Default::default() },
    };
    node_on(cluster, 0).cluster.propose(command).await.expect("the change is valid");
}

/// Returns the machine of each replica that leads a shard, in ascending order.
async fn leader_machines(cluster: &SimCluster) -> Vec<usize> {
    let mut leaders = Vec::new();
    for machine in cluster.running_machines() {
        let statuses =
            node_group_statuses(cluster.session(machine).expect("node is running")).await;
        let shards = statuses.iter().filter(|status| status.group != GroupId::SYSTEM);
        leaders.extend(shards.filter(|status| status.role == Role::Leader).map(|_| machine));
    }
    leaders
}

/// Waits until every shard has a leader on an acceptable machine. Returns the machines that led a
/// shard in the meantime.
async fn wait_for_leaders(
    cluster: &SimCluster,
    is_acceptable: impl Fn(usize) -> bool,
) -> BTreeSet<usize> {
    let deadline = cluster.scheduler.now() + STEP_TIMEOUT;
    let mut seen = BTreeSet::new();
    loop {
        let leaders = leader_machines(cluster).await;
        seen.extend(&leaders);
        if leaders.len() == SHARDS && leaders.iter().all(|machine| is_acceptable(*machine)) {
            return seen;
        }
        assert!(cluster.scheduler.now() < deadline, "the leaders are on machines {leaders:?}");
        cluster.scheduler.sleep(Duration::from_millis(50)).await;
    }
}

/// Writes every key through `machine`, and returns the longest time that a write took.
async fn write_all(cluster: &SimCluster, machine: usize, options: &RequestOptions) -> Duration {
    let node = node_on(cluster, machine);
    let mut slowest = Duration::ZERO;
    for key in keys() {
        let started = cluster.scheduler.now();
        let put = || node.put(key.clone(), Bytes::from_static(b"v"), options.clone());
        retry(cluster, put).await.expect("a majority is up");
        slowest = slowest.max(cluster.scheduler.now().since(started));
    }
    slowest
}

/// Reads every key through `machine`, and returns the longest time that a read took.
async fn read_all(cluster: &SimCluster, machine: usize, options: &RequestOptions) -> Duration {
    let node = node_on(cluster, machine);
    let mut slowest = Duration::ZERO;
    for key in keys() {
        let started = cluster.scheduler.now();
        let read = node.get(key, options.clone()).await.expect("all nodes are up");
        assert_eq!(read.value.as_deref(), Some(&b"v"[..]));
        slowest = slowest.max(cluster.scheduler.now().since(started));
    }
    slowest
}

#[test]
fn leaders_stay_in_their_region_if_they_can_and_return_to_it() {
    run_in_virtual_time(async {
        let cluster = start_cluster(THREE_REGIONS, "eu=2,us=2,ap=1", "us").await;
        let is_in_us = |machine| cluster.region_of(machine) == "us";
        assert_eq!(leader_machines(&cluster).await, [1, 1, 4, 4]);
        write_all(&cluster, 0, &strong_options()).await;
        // Let every follower receive the last entry, so that any of them could win an election.
        cluster.scheduler.sleep(Duration::from_secs(3)).await;
        let voters = system_group_voter_machines(&cluster).await;
        let voter_regions: BTreeSet<_> = voters.iter().map(|it| cluster.region_of(*it)).collect();
        assert_eq!((voters.len(), voter_regions.len()), (5, 3));

        cluster.crash(1, UnsyncedDataSurvival::Everything);
        let seen = wait_for_leaders(&cluster, is_in_us).await;
        assert_eq!(seen, BTreeSet::from([4]), "a shard was led from another region");

        cluster.crash(4, UnsyncedDataSurvival::Everything);
        write_all(&cluster, 0, &strong_options()).await;
        let overview = node_on(&cluster, 0).reports.cluster_overview(&Default::default()).await;
        assert_eq!(overview.findings[0].kind, "region_down", "{:?}", overview.findings);

        cluster.start_region("us");
        wait_for_leaders(&cluster, is_in_us).await;
        cluster.shut_down();
    });
}

#[test]
fn write_from_the_leader_region_takes_one_round_trip() {
    run_in_virtual_time(async {
        let cluster = start_cluster(THREE_REGIONS, "eu=1,us=1,ap=1", "us").await;
        write_all(&cluster, 0, &strong_options()).await;
        for machine in cluster.machines_in("us") {
            let slowest = write_all(&cluster, machine, &strong_options()).await;
            assert!((2 * ONE_WAY..3 * ONE_WAY).contains(&slowest), "{slowest:?}");
        }
        let slowest = write_all(&cluster, 0, &strong_options()).await;
        assert!(slowest >= 4 * ONE_WAY, "{slowest:?}");
        cluster.shut_down();
    });
}

/// Regression test: a distant follower of a busy shard always seemed too far behind to become a
/// voter or the leader, because of the entries in flight to it.
#[test]
fn busy_shard_moves_to_another_region() {
    const WRITERS: usize = 24;
    run_in_virtual_time(async {
        // Retain enough entries that the new replica can catch up from the log.
        let groups =
            GroupOptions { max_log_entries: 1 << 16, retained_log_entries: 1 << 14, ..SPEC.groups };
        let cluster = start_cluster(ClusterSpec { groups, ..THREE_REGIONS }, "eu=1", "eu").await;
        let mut writers = JoinSet::new();
        for _ in 0..WRITERS {
            let node = node_on(&cluster, 0);
            let cluster = Arc::clone(&cluster);
            writers.spawn(async move {
                loop {
                    let put = node.put(Key::from("k0"), Bytes::from_static(b"v"), strong_options());
                    if put.await.is_err() {
                        cluster.scheduler.sleep(ONE_WAY).await;
                    }
                }
            });
        }
        alter_regions(&cluster, region_options("us=1", "us")).await;
        wait_for_leaders(&cluster, |machine| cluster.region_of(machine) == "us").await;
        writers.shutdown().await;
        write_all(&cluster, 1, &strong_options()).await;
        cluster.shut_down();
    });
}

/// Regression test: a node without a replica sent stale reads to the replica with the lowest node
/// ID, and sparse reads at level `one` went to whichever replica had not been measured recently.
#[test]
fn stale_reads_and_sparse_reads_stay_in_the_region() {
    run_in_virtual_time(async {
        let cluster = start_cluster(THREE_REGIONS, "eu=1,us=1,ap=1", "eu").await;
        let at_level = |level| RequestOptions { level: Some(level), ..RequestOptions::default() };
        write_all(&cluster, 0, &strong_options()).await;
        write_all(&cluster, 0, &at_level(Level::All)).await;
        let max_staleness = Duration::from_secs(2);
        let consistency = Some(Consistency::Stale { max_staleness });
        let stale = RequestOptions { consistency, ..strong_options() };
        cluster.scheduler.sleep(max_staleness).await;
        for machine in cluster.running_machines() {
            for options in [&stale, &at_level(Level::One)] {
                let slowest = read_all(&cluster, machine, options).await;
                assert!(slowest < ONE_WAY, "machine {machine} took {slowest:?} for {options:?}");
            }
        }
        cluster.shut_down();
    });
}

/// Checks that quorum requests to distant replicas cause no warning and no hedged read, and that a
/// distant node with a slow disk is still reported.
async fn assert_only_slow_nodes_are_reported(cluster: &SimCluster) {
    let quorum = RequestOptions { level: Some(Level::Quorum), ..RequestOptions::default() };
    write_all(cluster, 0, &quorum).await;
    write_all(cluster, 1, &quorum).await;
    cluster.scheduler.sleep(Duration::from_secs(1)).await;
    cluster.network.start_capture();
    read_all(cluster, 0, &quorum).await;
    let captured = cluster.network.finish_capture();
    let reads = captured.iter().filter(|sent| matches!(sent.message, Message::Read(_)));
    let node = node_on(cluster, 0);
    let remote_reads = |key| 2 - usize::from(cluster.primary_machines_of(&key).contains(&0));
    assert_eq!(reads.count(), keys().map(remote_reads).sum::<usize>(), "reads were hedged");
    for node in cluster.running_nodes() {
        assert_eq!(node.reports.status().warnings, []);
    }

    cluster.machine(1).set_max_disk_job_ms(Some(2_000));
    for _ in 0..4 {
        write_all(cluster, 0, &quorum).await;
    }
    let slow = node.reports.status().members.into_iter().filter(|member| member.slow);
    let slow: Vec<String> = slow.map(|member| member.node_id).collect();
    assert_eq!(slow, [cluster.node_ids()[&1].to_string()]);
}

#[test]
fn distant_regions_cause_no_warning() {
    for delay in [ONE_WAY, Duration::from_millis(150)] {
        run_in_virtual_time(async {
            let geography = Geography { delay, ..THREE_REGIONS.geography };
            let cluster = start_cluster(ClusterSpec { geography, ..THREE_REGIONS }, "", "eu").await;
            assert_only_slow_nodes_are_reported(&cluster).await;
            cluster.shut_down();
        });
    }
}

#[test]
fn distant_zones_without_regions_cause_no_warning() {
    run_in_virtual_time(async {
        let geography = Geography { zones: 3, ..Geography::NONE };
        let spec = ClusterSpec { geography, ..THREE_REGIONS };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        for from in 0..spec.machines {
            let is_distant = |to: &usize| geography.zone_of(*to) != geography.zone_of(from);
            for to in (0..spec.machines).filter(is_distant) {
                cluster.network.set_link_delay(from, to, ONE_WAY);
            }
        }
        start_initial_nodes(&cluster).await;
        assert_only_slow_nodes_are_reported(&cluster).await;
        cluster.shut_down();
    });
}
