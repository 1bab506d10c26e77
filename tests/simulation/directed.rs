//! Hand-written simulation scenarios for situations that random runs would rarely produce.

mod abandonment;
mod batches;
mod bulk_path;
mod catch_up;
mod chunks;
mod confinement;
mod convergence;
mod corruption;
mod cross_region;
mod deltas;
mod draining;
mod drivers;
mod expire;
mod expiry;
mod failover;
mod failover_gaps;
mod fairness;
mod feed;
mod fields;
mod floors;
mod followers;
mod health;
mod hints;
mod idempotency;
mod journal;
mod late_writes;
mod leader_regions;
mod levels;
mod links;
pub(crate) mod moves;
mod outages;
mod outdated_state;
mod overdue;
mod pipelining;
mod procedures;
mod quiet;
mod quorum_feed;
mod ranges;
mod records;
mod recovery;
mod regions;
mod restores;
mod rewrites;
mod rollbacks;
mod runs;
mod scale;
mod sessions;
mod shards;
mod stalled_compaction;
mod stalled_disks;
mod stamps;
mod superseded_writes;
mod tagged_writes;
mod timeouts;
mod tombstones;
mod transactions;
mod upgrade;
mod verification;
mod voters;
mod watch_progress;
mod workers;
mod write_pacing;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::shard::session_expiry::SessionPolicy;
use coterie_core::shard::watch::history::HistoryLimits;
use coterie_core::types::level::Level;
use coterie_core::types::{GroupId, Key, MergeStrategy};
use coterie_node::config::GroupOptions;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, RepairMode, Session, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::monitor::node_group_statuses;

pub(crate) const SPEC: ClusterSpec = ClusterSpec {
    machines: 5,
    late_joiners: 0,
    replication: Replication { factor: 3, read_quorum: 2, write_quorum: 2 },
    partitions: 16,
    groups: GroupOptions {
        max_log_entries: 256,
        retained_log_entries: 64,
        max_log_bytes: 64 << 20,
        max_catch_up_bytes: 0,
        max_archive_bytes: 0,
        max_archive_age: Duration::from_secs(3600),
        snapshot_chunk_bytes: 256 << 10,
        max_record_bytes: 1 << 20,
        lease_reads: false,
        sessions: SessionPolicy::DEFAULT,
        watch_history: HistoryLimits { max_events: 65_536, max_bytes: 1 << 20 },
    },
    wal_segment_bytes: 64 << 10,
    repair_mode: RepairMode::Hints,
    geography: Geography::NONE,
};

#[test]
fn hot_key_is_reported_until_requests_stop() {
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let node = cluster.session(0).expect("node is running").node;
        let started = cluster.scheduler.now();
        // Hot keys are counted in 10 s windows. Let the current window expire, so that the next
        // request starts a new one.
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        for count in 0..2000 {
            let name = if count % 4 == 0 { format!("cold-{count}") } else { "hot".to_owned() };
            let _read = node.get(Key::from(name), RequestOptions::default()).await;
        }
        assert!(
            cluster.scheduler.now().since(started) < Duration::from_secs(20),
            "reads should fit in one window"
        );
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        let hot = node.reports.status().hot_keys;
        let [hottest] = hot.as_slice() else { panic!("{hot:?}") };
        assert_eq!((hottest.keyspace.as_str(), hottest.key.as_str()), ("default", "hot"));
        assert!((60..90).contains(&hottest.share_percent), "{hottest:?}");
        assert!((100..200).contains(&hottest.requests_per_second), "{hottest:?}");
        cluster.scheduler.sleep(Duration::from_secs(20)).await;
        assert_eq!(node.reports.status().hot_keys, []);
        cluster.shut_down();
    });
}

/// Hint delivery is deferred as long as many client writes are waiting for a paused replica.
#[test]
fn background_work_waits_while_clients_keep_a_node_busy() {
    // The number of concurrent client writes, which is more than half of a node's limit on
    // in-flight requests.
    const CONCURRENT_WRITES: usize = 2_500;
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let key = Key::from("k");
        let [coordinator, paused, absent] = cluster.primary_machines_of(&key)[..] else {
            panic!("N is 3")
        };
        let node = cluster.session(coordinator).expect("node is running").node;
        // Store a hint for the crashed replica.
        cluster.crash(absent, UnsyncedDataSurvival::Everything);
        let w = Some(2);
        let timeout = Some(Duration::from_secs(30));
        let two_acks = RequestOptions { quorum: w, timeout, ..RequestOptions::default() };
        let hinted =
            retry(&cluster, || node.put(key.clone(), Bytes::from_static(b"v"), two_acks.clone()));
        hinted.await.expect("two of three replicas are up");
        let has_hints = || !cluster.describe_pending_hints().is_empty();
        assert!(
            wait_until(&cluster, Duration::from_secs(60), has_hints).await,
            "no hint was stored"
        );

        // Pause the second replica, so that client writes pile up, and bring back the hint's
        // target.
        cluster.set_paused(paused, true);
        let mut clients = tokio::task::JoinSet::new();
        for _ in 0..CONCURRENT_WRITES {
            let node = node.clone();
            let key = key.clone();
            let two_acks = two_acks.clone();
            clients.spawn(async move { node.put(key, Bytes::from_static(b"w"), two_acks).await });
        }
        cluster.start_node(absent);
        let admission = || {
            let mut activities = node.reports.status().activities.into_iter();
            let admission = activities.find(|activity| activity.name == "admission");
            admission.expect("status should include the admission activity")
        };
        let yields = || admission().detail.contains(" hint");
        assert!(wait_until(&cluster, Duration::from_secs(20), yields).await, "{:?}", admission());
        assert_eq!(admission().state, "throttled");
        assert!(has_hints(), "hint was delivered while clients were waiting");

        // Once the writes complete, the hint is delivered.
        cluster.set_paused(paused, false);
        let drained = || cluster.describe_pending_hints().is_empty();
        assert!(
            wait_until(&cluster, Duration::from_secs(120), drained).await,
            "hints were not delivered"
        );
        assert_eq!(admission().state, "idle");
        clients.shutdown().await;
        cluster.shut_down();
    });
}

/// A write that has been acknowledged to the client may still be waiting for an unresponsive
/// replica. Such writes must not count toward the node's limit on in-flight requests.
#[test]
fn unresponsive_replica_does_not_use_client_capacity() {
    // The test sends `ROUNDS * CONCURRENCY` writes, which is five times a node's limit on in-flight
    // requests.
    const ROUNDS: usize = 40;
    const CONCURRENCY: usize = 512;
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let key = Key::from("k");
        let [coordinator, silent, _] = cluster.primary_machines_of(&key)[..] else {
            panic!("N is 3")
        };
        let node = cluster.session(coordinator).expect("node is running").node;
        // Make WAL commits take minutes, so that the replica stays connected but acknowledges
        // nothing.
        cluster.machine(silent).set_max_disk_job_ms(Some(600_000));
        let quorum = Some(2);
        let timeout = Some(Duration::from_secs(30));
        let options = RequestOptions { quorum, timeout, ..RequestOptions::default() };
        for round in 0..ROUNDS {
            let mut clients = tokio::task::JoinSet::new();
            for _ in 0..CONCURRENCY {
                let node = node.clone();
                let key = key.clone();
                let options = options.clone();
                clients
                    .spawn(async move { node.put(key, Bytes::from_static(b"v"), options).await });
            }
            for written in clients.join_all().await {
                assert!(written.is_ok(), "round {round}: {written:?}");
            }
        }
        // A write can be acknowledged to the client while it still waits for the unresponsive
        // replica. The number of such writes is capped at four times the in-flight limit. Writes
        // beyond the cap stop waiting and store hints instead.
        let metrics = node.reports.metrics_text();
        let metric = |name: &str| {
            let line = metrics.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|value| value.trim().parse::<usize>().ok()).expect(name)
        };
        assert_eq!(metric("coterie_requests_awaiting_replicas "), 4 * 4096);
        assert_eq!(
            metric("coterie_replica_waits_abandoned_total "),
            ROUNDS * CONCURRENCY - 4 * 4096
        );
        assert!(!cluster.describe_pending_hints().is_empty(), "abandoned waits should leave hints");
        cluster.shut_down();
    });
}

/// A replica with a slow disk does not delay writes that the two other replicas acknowledge. The
/// replica is reported as slow until it recovers.
#[test]
fn slow_replica_is_reported_and_does_not_delay_writes() {
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let key = Key::from("k");
        let [coordinator, slow, _] = cluster.primary_machines_of(&key)[..] else {
            panic!("N is 3")
        };
        let node = cluster.session(coordinator).expect("node is running").node;
        let slow_id = cluster.node_ids()[&slow];
        let write = async |count: usize| {
            for _ in 0..count {
                let started = cluster.scheduler.now();
                let options = RequestOptions { quorum: Some(2), ..RequestOptions::default() };
                let written = node.put(key.clone(), Bytes::from_static(b"v"), options).await;
                written.expect("two of three replicas are healthy");
                let took = cluster.scheduler.now().since(started);
                assert!(took < Duration::from_millis(50), "write took {took:?}");
                cluster.scheduler.sleep(Duration::from_millis(100)).await;
            }
        };
        let reported = || {
            let status = node.reports.status();
            let members = status.members.iter().filter(|member| member.slow);
            let slow: Vec<_> = members.map(|member| member.node_id.clone()).collect();
            let warned = status.warnings.iter().any(|warning| warning.text.contains(" is slow ("));
            (slow, warned)
        };
        write(20).await;
        assert_eq!(reported(), (vec![], false));
        cluster.machine(slow).set_max_disk_job_ms(Some(2_000));
        write(60).await;
        assert_eq!(reported(), (vec![slow_id.to_string()], true));
        cluster.machine(slow).set_max_disk_job_ms(None);
        write(100).await;
        assert_eq!(reported(), (vec![], false));
        cluster.shut_down();
    });
}

/// When a replica hangs, only the first one or two reads should wait for it before they are hedged
/// to another replica. Later reads should avoid the hung replica.
#[test]
fn reads_avoid_a_hung_replica() {
    // Use few enough reads that they finish before the connection to the hung replica times out.
    const READS: usize = 40;
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let key = Key::from("k");
        let primaries = cluster.primary_machines_of(&key);
        let is_other = |machine: &usize| !primaries.contains(machine);
        let coordinator = (0..SPEC.machines).find(is_other).expect("five nodes, three replicas");
        let node = cluster.session(coordinator).expect("node is running").node;
        let first = node.inspection.owners(&key).owners[0].node_id;
        let hung = primaries.iter().find(|machine| cluster.node_ids()[machine] == first);
        cluster.set_paused(*hung.expect("the first owner is a primary"), true);
        let mut hedged = 0;
        for _ in 0..READS {
            let started = cluster.scheduler.now();
            let one = RequestOptions { level: Some(Level::One), ..RequestOptions::default() };
            node.get(key.clone(), one).await.expect("two of three replicas are healthy");
            hedged +=
                usize::from(cluster.scheduler.now().since(started) >= Duration::from_millis(10));
        }
        assert!((1..=2).contains(&hedged), "{hedged} reads waited for the hung replica");
        assert!(
            node.reports
                .status()
                .members
                .iter()
                .all(|member| member.slow == (member.node_id == first.to_string()))
        );
        cluster.shut_down();
    });
}

/// Quorum keyspaces do not depend on the system group as long as membership is unchanged.
#[test]
fn quorum_keyspaces_work_without_system_group_majority() {
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        // Wait long enough for every node to become a voter of the system group.
        cluster.scheduler.sleep(Duration::from_secs(20)).await;
        let voters = system_group_voter_machines(&cluster).await;
        assert!(voters.len() >= 3, "voters: {voters:?}");
        let stopped: Vec<usize> = voters.iter().copied().take(voters.len() / 2 + 1).collect();
        let (key, node) = find_key_and_node_that_survive_stopping(&cluster, &stopped);
        stopped
            .iter()
            .for_each(|machine| cluster.crash(*machine, UnsyncedDataSurvival::Everything));

        let quorum = RequestOptions { level: Some(Level::Quorum), ..RequestOptions::default() };
        for count in 0..20 {
            let value = Bytes::from(format!("v{count}"));
            let written = retry(&cluster, || node.put(key.clone(), value.clone(), quorum.clone()));
            written.await.expect("a quorum of the key's replicas is up");
            let read = node.get(key.clone(), quorum.clone()).await;
            assert_eq!(read.map(|read| read.value), Ok(Some(value)));
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        let name = "late".to_owned();
        let mode = Mode::Strong;
        let command = SystemCommand::CreateKeyspace {
            name,
            mode,
            merge: MergeStrategy::Lww,
            shards: None,
            options: Default::default(),
        };
        assert!(
            node.cluster.propose(command).await.is_err(),
            "the system group committed without a majority"
        );
        cluster.shut_down();
    });
}

/// Returns the machines that are voters of the system group.
async fn system_group_voter_machines(cluster: &SimCluster) -> BTreeSet<usize> {
    let session: Session = cluster.session(0).expect("node is running");
    let statuses = node_group_statuses(session).await;
    let system = statuses.iter().find(|status| status.group == GroupId::SYSTEM);
    let replicas = &system.expect("every node has a replica of the system group").replicas;
    let ids = cluster.node_ids();
    let voters = replicas.iter().filter(|(_, _, votes)| *votes).filter_map(|(_, node, _)| *node);
    let machine = |node| ids.iter().find(|(_, id)| **id == node).map(|(machine, _)| *machine);
    voters.filter_map(machine).collect()
}

/// Returns a key and a running node. At least two of the key's primaries are outside the `stopped`
/// machines.
fn find_key_and_node_that_survive_stopping(
    cluster: &SimCluster,
    stopped: &[usize],
) -> (Key, Arc<coterie_node::service::Node>) {
    let is_served = |key: &Key| {
        cluster.primary_machines_of(key).iter().filter(|machine| !stopped.contains(machine)).count()
            >= 2
    };
    let mut keys = (0..1000).map(|number| Key::from(format!("key-{number}")));
    let key = keys.find(is_served).expect("some key has two primaries among any two nodes");
    let remaining = (0..SPEC.machines).find(|machine| !stopped.contains(machine));
    let session = remaining.and_then(|machine| cluster.session(machine));
    (key, session.expect("some node is still running").node)
}

/// Retries `attempt` for a few seconds, long enough for failed nodes to be detected.
async fn retry<T, E: std::fmt::Debug, F: Future<Output = Result<T, E>>>(
    cluster: &SimCluster,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    const MAX_ATTEMPTS: usize = 10;
    for _ in 1..MAX_ATTEMPTS {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
    attempt().await
}
