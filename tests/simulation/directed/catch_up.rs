//! Replicas that have fallen behind: catching up from the log archive, and snapshots over slow or
//! broken links and under sustained writes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::types::{GroupId, Key, LogIndex};
use coterie_node::config::GroupOptions;
use coterie_node::service::Node;
use coterie_storage::log_archive::ARCHIVE_DIR;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use tokio::task::JoinSet;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::{read_applied_state, read_local_rows_of_group};
use crate::directed::corruption::{make_leader, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::network::NetworkConditions;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, alter_feed, create_keyspaces};

const MACHINES: usize = 3;

/// The machine that leads the shard at the start.
const LEADER: usize = 0;

/// The machine that falls behind.
const LAGGING: usize = 2;

const KEYS: usize = 400;
const VALUE_BYTES: usize = 2_000;

/// A log of a few entries in memory, and an archive of ten seconds.
const GROUPS: GroupOptions = GroupOptions {
    max_log_entries: 16,
    retained_log_entries: 4,
    max_archive_bytes: 1 << 30,
    max_archive_age: Duration::from_secs(10),
    snapshot_chunk_bytes: 16 << 10,
    ..crate::directed::SPEC.groups
};

/// How long a replica may take to catch up, in virtual time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

fn key(number: usize) -> Key {
    Key::from(format!("k{number:05}"))
}

/// Returns a write of the keys `numbers`. It also increments a counter, which exposes an entry that
/// is applied twice or not at all.
fn transaction(numbers: Range<usize>) -> Vec<(Key, Action)> {
    let value = Bytes::from_static(&[b'v'; VALUE_BYTES]);
    let puts = numbers.map(|number| (key(number), Action::Put(value.clone())));
    puts.chain([(Key::from("counter"), Action::Add(1))]).collect()
}

/// A cluster with a strong keyspace of one shard, whose replica on [`LAGGING`] is down.
struct Fixture {
    cluster: Arc<SimCluster>,
    group: GroupId,
}

impl Fixture {
    async fn new(groups: GroupOptions) -> Fixture {
        let rng = SimRng::new(1);
        let spec =
            ClusterSpec { machines: MACHINES, partitions: 4, groups, ..crate::directed::SPEC };
        let cluster = SimCluster::new(Arc::new(Trace::counts_only()), spec, &rng);
        start_initial_nodes(&cluster).await;
        while system_group_voter_machines(&cluster).await.len() < MACHINES {
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        let spec = KeyspaceSpec { name: strong::KEYSPACE, shards: Some(1), factor: Some(3) };
        create_keyspaces(&cluster, &[spec], &mut rng.fork("keyspace")).await;
        let group = strong::group_of(&cluster, &key(0));
        // The leader balancer respects only a leader that a transfer has chosen.
        make_leader(&cluster, group, 1).await;
        make_leader(&cluster, group, LEADER).await;
        let fixture = Fixture { cluster, group };
        fixture.write(0..1, 1).await;
        assert!(fixture.converges().await);
        fixture.cluster.crash(LAGGING, UnsyncedDataSurvival::Everything);
        fixture
    }

    /// Returns a cluster in which [`LAGGING`] has missed `keys` keys, and the archive no longer has
    /// them.
    async fn needing_snapshot(groups: GroupOptions, keys: usize) -> Fixture {
        let fixture = Fixture::new(groups).await;
        fixture.write(0..keys, keys / 100).await;
        fixture.cluster.scheduler.sleep(2 * groups.max_archive_age).await;
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("node is running").node
    }

    async fn write(&self, keys: Range<usize>, keys_per_entry: usize) {
        let node = self.node(LEADER);
        for first in keys.step_by(keys_per_entry) {
            let write =
                || node.transact(transaction(first..first + keys_per_entry), strong_options());
            retry(&self.cluster, write).await.expect("a majority is up");
        }
    }

    fn metric(&self, machine: usize, name: &str) -> u64 {
        let text = self.node(machine).reports.metrics_text();
        text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).expect(name)
    }

    fn snapshots_sent(&self) -> u64 {
        self.metric(LEADER, "coterie_group_snapshots_sent_total ")
    }

    fn applied(&self, machine: usize) -> LogIndex {
        let applied = read_applied_state(&self.node(machine), self.group);
        applied.map_or(LogIndex(0), |applied| applied.position.index)
    }

    /// Waits until [`LAGGING`] has applied the same entries as [`LEADER`]. Returns whether it then
    /// has the same rows.
    async fn converges(&self) -> bool {
        self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let is_caught_up = || self.applied(LAGGING) == self.applied(LEADER);
        let rows = |machine| read_local_rows_of_group(&self.node(machine), self.group);
        wait_until(&self.cluster, CATCH_UP_TIMEOUT, is_caught_up).await
            && rows(LAGGING) == rows(LEADER)
    }

    /// Gives the links of [`LAGGING`] a round trip of 150 ms and limited bandwidth.
    fn slow_down_links(&self, bytes_per_second: u64) {
        for machine in [LEADER, 1] {
            for (from, to) in [(machine, LAGGING), (LAGGING, machine)] {
                self.cluster.network.set_link_delay(from, to, Duration::from_millis(75));
                self.cluster.network.set_link_bandwidth(from, to, bytes_per_second);
            }
        }
    }

    /// Starts [`LAGGING`], and overwrites 200 keys per second until it is less than a second behind.
    /// Returns whether that happens within `timeout`, and the replicas then converge.
    async fn catches_up_under_writes(&self, timeout: Duration) -> bool {
        const WRITES_PER_SECOND: u64 = 50;
        const KEYS_PER_WRITE: usize = 4;
        let scheduler = &self.cluster.scheduler;
        let deadline = scheduler.now() + timeout;
        let mut writes = JoinSet::new();
        let mut first = 0;
        self.cluster.start_node(LAGGING);
        while self.applied(LAGGING).0 + WRITES_PER_SECOND < self.applied(LEADER).0 {
            if scheduler.now() > deadline {
                return false;
            }
            let node = self.node(LEADER);
            let operations = transaction(first..first + KEYS_PER_WRITE);
            writes.spawn(async move { node.transact(operations, strong_options()).await.is_ok() });
            first = (first + KEYS_PER_WRITE) % KEYS;
            scheduler.sleep(Duration::from_millis(1000 / WRITES_PER_SECOND)).await;
        }
        assert!(writes.join_all().await.into_iter().all(|is_ok| is_ok), "a write failed");
        self.converges().await
    }

    fn finish(self, passed: bool) -> bool {
        self.cluster.shut_down();
        passed
    }
}

/// While the follower is down, the other replicas lose power, and the leadership moves to a replica
/// that was a follower when the entries were written.
#[test]
fn short_absence_costs_no_snapshot_even_if_the_other_replicas_restart() {
    for max_archive_bytes in [1 << 30, 100 << 10, 0] {
        run_in_virtual_time(async {
            let max_archive_age = Duration::from_secs(3600);
            let fixture =
                Fixture::new(GroupOptions { max_archive_bytes, max_archive_age, ..GROUPS }).await;
            let cluster = &fixture.cluster;
            fixture.write(0..KEYS, 2).await;
            for machine in [LEADER, 1] {
                let bytes = fixture.metric(machine, "coterie_group_archive_bytes ");
                assert!(bytes <= max_archive_bytes, "the archive has {bytes} bytes");
                cluster.crash(machine, UnsyncedDataSurvival::Pages(500));
                cluster.start_node(machine);
            }
            make_leader(cluster, fixture.group, 1).await;
            cluster.start_node(LAGGING);
            assert!(fixture.converges().await, "archive of {max_archive_bytes} bytes");
            let installed = fixture.metric(LAGGING, "coterie_group_snapshots_installed_total ");
            let is_archived = max_archive_bytes > (KEYS * VALUE_BYTES) as u64;
            assert_eq!(installed, u64::from(!is_archived), "archive of {max_archive_bytes} bytes");
            cluster.shut_down();
        });
    }
}

/// The writes take two thirds of the link.
#[test]
fn archive_is_deleted_before_a_node_writes_to_a_full_disk_at_startup() {
    run_in_virtual_time(async {
        let max_archive_age = Duration::from_secs(3600);
        let fixture = Fixture::new(GroupOptions { max_archive_age, ..GROUPS }).await;
        let cluster = &fixture.cluster;
        fixture.write(0..KEYS, 4).await;
        cluster.crash(LEADER, UnsyncedDataSurvival::Everything);
        let disk = cluster.disk(LEADER);
        let files = disk.mount();
        let archived = || files.list(ARCHIVE_DIR).expect("the disk is readable");
        assert!(!archived().is_empty());
        disk.set_faults(|faults| faults.full = true);
        cluster.start_node(LEADER);
        assert_eq!(archived(), [""; 0]);
        cluster.shut_down();
    });
}

#[test]
fn follower_catches_up_from_the_archive_under_writes_on_a_slow_link() {
    run_in_virtual_time(async {
        let max_archive_age = Duration::from_secs(3600);
        let fixture = Fixture::new(GroupOptions { max_archive_age, ..GROUPS }).await;
        fixture.write(0..2 * KEYS, 4).await;
        fixture.slow_down_links(600_000);
        let sent = fixture.snapshots_sent();
        assert!(fixture.catches_up_under_writes(CATCH_UP_TIMEOUT).await);
        assert_eq!(fixture.snapshots_sent(), sent);
        fixture.finish(true);
    });
}

#[test]
fn follower_catches_up_from_the_archive_on_a_link_that_delays_heartbeats() {
    run_in_virtual_time(async {
        let max_archive_age = Duration::from_secs(3600);
        let fixture = Fixture::new(GroupOptions { max_archive_age, ..GROUPS }).await;
        fixture.write(0..2 * KEYS, 4).await;
        fixture.slow_down_links(100 << 10);
        let sent = fixture.snapshots_sent();
        fixture.cluster.start_node(LAGGING);
        assert!(fixture.converges().await);
        assert_eq!(fixture.snapshots_sent(), sent);
        fixture.finish(true);
    });
}

/// The writes use two thirds of the bandwidth, which is four times what one chunk per round trip
/// could carry.
async fn one_snapshot_ends_under_writes(groups: GroupOptions) -> bool {
    let fixture = Fixture::needing_snapshot(groups, KEYS).await;
    fixture.slow_down_links(600_000);
    let sent = fixture.snapshots_sent();
    let passed = fixture.catches_up_under_writes(Duration::from_secs(20)).await
        && fixture.snapshots_sent() == sent + 1;
    fixture.finish(passed)
}

#[test]
fn snapshot_ends_under_writes_and_includes_no_later_entry() {
    assert_detects_planted_bug(PlantedBug::SnapshotIncludesLaterChanges, async || {
        one_snapshot_ends_under_writes(GROUPS).await
    });
}

#[test]
fn snapshot_ends_under_writes_if_the_changed_rows_exceed_its_memory() {
    let groups = GroupOptions { snapshot_chunk_bytes: 4 << 10, ..GROUPS };
    assert!(run_in_virtual_time(one_snapshot_ends_under_writes(groups)));
}

/// The feed stores each value a second time, so rows change faster than the link can carry them.
#[test]
fn snapshot_ends_under_writes_with_a_change_feed() {
    run_in_virtual_time(async {
        let groups = GroupOptions { max_archive_age: Duration::from_secs(30), ..GROUPS };
        let fixture = Fixture::needing_snapshot(groups, KEYS).await;
        let feed = FeedOptions { retention_ms: Some(3_600_000), max_bytes: None };
        alter_feed(&fixture.cluster, feed).await;
        fixture.write(0..KEYS, 4).await;
        fixture.slow_down_links(600_000);
        let sent = fixture.snapshots_sent();
        assert!(fixture.catches_up_under_writes(CATCH_UP_TIMEOUT).await);
        assert_eq!(fixture.snapshots_sent(), sent + 1);
        let [expected, received] = [LEADER, LAGGING].map(|machine| {
            let node = fixture.node(machine);
            let store = node.store().expect("the store is open");
            store.scan(fixture.group.feed_location(), None, usize::MAX).expect("it is intact").rows
        });
        assert!(received == expected, "{} of {} feed rows", received.len(), expected.len());
        fixture.finish(true);
    });
}

/// A chunk of the maximum size would hold up heartbeats for longer than the election timeout.
#[test]
fn snapshot_fills_a_link_that_is_too_slow_for_full_chunks() {
    for bytes_per_second in [100 << 10, 30 << 10] {
        run_in_virtual_time(async {
            let groups = GroupOptions { snapshot_chunk_bytes: 256 << 10, ..GROUPS };
            let fixture = Fixture::needing_snapshot(groups, KEYS).await;
            fixture.slow_down_links(bytes_per_second);
            let sent = fixture.snapshots_sent();
            fixture.cluster.start_node(LAGGING);
            let transfer_time = (KEYS * VALUE_BYTES) as u64 / bytes_per_second;
            let timeout = Duration::from_secs(transfer_time * 3 / 2 + 5);
            let is_caught_up = || fixture.applied(LAGGING) == fixture.applied(LEADER);
            let has_ended = wait_until(&fixture.cluster, timeout, is_caught_up).await;
            let attempts = fixture.snapshots_sent() - sent;
            assert!(has_ended && attempts == 1, "{attempts} attempts at {bytes_per_second} B/s");
            assert!(fixture.converges().await);
            fixture.finish(true);
        });
    }
}

/// The outage is long enough for the nodes to report each other as down.
#[test]
fn snapshot_resumes_after_an_outage_and_lost_chunks() {
    assert_detects_planted_bug(PlantedBug::SnapshotChunkSkipped, async || {
        let fixture = Fixture::needing_snapshot(GROUPS, KEYS).await;
        let cluster = &fixture.cluster;
        fixture.slow_down_links(200_000);
        let sent = fixture.snapshots_sent();
        cluster.start_node(LAGGING);
        let has_started = || fixture.snapshots_sent() > sent;
        assert!(wait_until(cluster, CATCH_UP_TIMEOUT, has_started).await);
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        cluster.network.set_partitioned(&[LAGGING].into(), true);
        cluster.scheduler.sleep(Duration::from_secs(30)).await;
        assert!(fixture.applied(LAGGING) < fixture.applied(LEADER), "the transfer ended early");
        cluster.network.set_partitioned(&[LAGGING].into(), false);
        let lossy = NetworkConditions { loss_per_mille: 100, ..NetworkConditions::default() };
        cluster.network.set_conditions(lossy);
        let passed = fixture.converges().await && fixture.snapshots_sent() == sent + 1;
        fixture.finish(passed)
    });
}

/// The receiver's disk is slow, and it has missed more rows than may wait for a flush. Its node would
/// reject other writes if they exceeded that limit.
#[test]
fn catching_up_waits_for_a_slow_storage_engine() {
    const MAX_UNFLUSHED_BYTES: u64 = 16 << 20;
    for max_archive_bytes in [0, 1 << 30] {
        run_in_virtual_time(async {
            let groups = GroupOptions {
                max_archive_bytes,
                max_archive_age: Duration::from_secs(3600),
                snapshot_chunk_bytes: 256 << 10,
                ..GROUPS
            };
            let fixture = Fixture::new(groups).await;
            fixture.write(0..12_000, 100).await;
            // The leader cancels the snapshot that it has started for the replica that is down.
            fixture.cluster.scheduler.sleep(Duration::from_secs(2)).await;
            let sent = fixture.snapshots_sent();
            fixture.cluster.machine(LAGGING).set_max_disk_job_ms(Some(60));
            fixture.cluster.start_node(LAGGING);
            fixture.cluster.set_engine_speed(LAGGING, 1 << 20);
            let mut unflushed = 0;
            for _ in 0..10 * CATCH_UP_TIMEOUT.as_secs() {
                if fixture.applied(LAGGING) < fixture.applied(LEADER) {
                    unflushed = unflushed.max(fixture.metric(LAGGING, "coterie_memtable_bytes "));
                    fixture.cluster.scheduler.sleep(Duration::from_millis(200)).await;
                }
            }
            assert!(fixture.converges().await, "archive of {max_archive_bytes} bytes");
            let expected = MAX_UNFLUSHED_BYTES * 2 / 3..MAX_UNFLUSHED_BYTES;
            assert!(expected.contains(&unflushed), "{unflushed} bytes with {max_archive_bytes}");
            let snapshots = fixture.snapshots_sent() - sent;
            assert_eq!(snapshots, u64::from(max_archive_bytes == 0));
            fixture.finish(true);
        });
    }
}
