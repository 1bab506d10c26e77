//! Listings over runs of tombstones, with replicas that disagree about a key inside of a run.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::planted::PlantedBug;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_node::service::listing::{KeyBounds, ListRequest};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::disk::UnsyncedDataSurvival;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    repair_mode: RepairMode::DroppedHints,
    ..crate::directed::SPEC
};

/// The machine that misses writes.
const STALE: usize = 2;

/// The number of deleted keys. It is enough for a run on each side of [`MIDDLE`].
const DELETED: u32 = 80;
const MIDDLE: u32 = DELETED / 2;

fn key(number: u32) -> Key {
    Key::from(format!("{{q}}{number:04}"))
}

fn options(level: Level) -> RequestOptions {
    RequestOptions { level: Some(level), ..RequestOptions::default() }
}

/// A cluster in which machine 0 coordinates all requests.
struct Fixture {
    cluster: Arc<SimCluster>,
}

impl Fixture {
    /// Starts a cluster, and deletes the first `deleted` keys on all replicas.
    async fn start(deleted: u32) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let fixture = Fixture { cluster };
        for number in 0..deleted {
            fixture.delete(number, Level::All).await;
        }
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn put(&self, number: u32, level: Level) {
        let node = self.node(0);
        let put = || node.put(key(number), Bytes::from_static(b"v"), options(level));
        retry(&self.cluster, put).await.expect("enough replicas are up");
    }

    async fn delete(&self, number: u32, level: Level) {
        let node = self.node(0);
        let delete = || node.delete(key(number), options(level));
        retry(&self.cluster, delete).await.expect("enough replicas are up");
    }

    /// Runs `writes` while the stale node is down, and then restarts all nodes.
    async fn without_stale_node(&self, writes: impl Future<Output = ()>) {
        self.without_nodes(&[STALE], writes).await;
    }

    /// Runs `writes` while `machines` are down, and then restarts all nodes.
    async fn without_nodes(&self, machines: &[usize], writes: impl Future<Output = ()>) {
        for machine in machines {
            self.cluster.crash(*machine, UnsyncedDataSurvival::Everything);
        }
        writes.await;
        // Messages that are still in flight would reach the restarted nodes.
        self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        self.cluster.shut_down();
        (0..SPEC.machines).for_each(|machine| self.cluster.start_node(machine));
        self.cluster.scheduler.sleep(Duration::from_secs(10)).await;
    }

    /// Returns the keys of the first page, read from all replicas.
    async fn list(&self, limit: u32) -> Vec<Key> {
        let node = self.node(0);
        let bounds = KeyBounds::with_prefix("{q}".into());
        let request = ListRequest { bounds, limit: Some(limit), ..ListRequest::default() };
        let list = || node.listing.list_keys(request.clone(), options(Level::All).into());
        let page = retry(&self.cluster, list).await.expect("all nodes are up");
        page.rows.into_iter().map(|row| row.key).collect()
    }

    fn counter(&self, name: &str) -> u64 {
        let series = format!("coterie_{name}_total{{keyspace=\"default\"}} ");
        let metrics = self.node(0).reports.metrics_text();
        let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
        value.and_then(|value| value.parse().ok()).expect("the metric is exported")
    }

    /// Checks that a listing met runs, and returns whether it listed the `expected` keys.
    async fn lists_across_runs(&self, expected: &[Key]) -> bool {
        let runs_before = self.counter("list_runs");
        let listed = self.list(10).await;
        assert!(self.counter("list_runs") > runs_before, "no replica returned a run");
        listed == expected
    }

    /// Checks that the middle key was resolved, and that the stale replica is then repaired.
    async fn assert_resolved_and_repaired(&self) {
        assert!(self.counter("list_resolved_keys") > 0, "the replicas did not disagree");
        let read = |machine| read_local_record(&self.node(machine), None, &key(MIDDLE));
        let is_repaired = || read(STALE) == read(0);
        assert!(wait_until(&self.cluster, Duration::from_secs(10), is_repaired).await);
    }
}

#[test]
fn key_that_one_replica_missed_is_listed_from_inside_its_run() {
    assert_detects_planted_bug(PlantedBug::RunHidesLiveRow, async || {
        let fixture = Fixture::start(DELETED).await;
        fixture.without_stale_node(fixture.put(MIDDLE, Level::Quorum)).await;
        let is_correct = fixture.lists_across_runs(&[key(MIDDLE)]).await;
        if is_correct {
            fixture.assert_resolved_and_repaired().await;
        }
        fixture.cluster.shut_down();
        is_correct
    });
}

#[test]
fn key_whose_delete_one_replica_missed_is_not_listed() {
    assert_detects_planted_bug(PlantedBug::RunNotResolved, async || {
        let fixture = Fixture::start(DELETED).await;
        fixture.put(MIDDLE, Level::All).await;
        fixture.without_stale_node(fixture.delete(MIDDLE, Level::Quorum)).await;
        let is_correct = fixture.lists_across_runs(&[]).await;
        if is_correct {
            fixture.assert_resolved_and_repaired().await;
        }
        fixture.cluster.shut_down();
        is_correct
    });
}

#[test]
fn key_that_is_created_inside_a_cached_run_is_listed() {
    assert_detects_planted_bug(PlantedBug::RunSurvivesWrite, async || {
        let fixture = Fixture::start(DELETED).await;
        assert!(fixture.lists_across_runs(&[]).await);
        fixture.put(MIDDLE, Level::All).await;
        let is_correct = fixture.lists_across_runs(&[key(MIDDLE)]).await;
        fixture.cluster.shut_down();
        is_correct
    });
}

/// One replica has an increment that the others have missed, and a TTL that has expired. The others
/// have a delete, which has removed that TTL. The key is dead on each replica, but a read returns it.
#[test]
fn key_that_is_live_only_after_a_merge_is_listed() {
    check_key_that_is_live_only_after_a_merge(PlantedBug::RunHidesMergedValue, false);
}

#[test]
fn key_that_is_live_only_after_a_merge_is_counted() {
    check_key_that_is_live_only_after_a_merge(PlantedBug::CountMergesWithoutValues, true);
}

fn check_key_that_is_live_only_after_a_merge(bug: PlantedBug, count_only: bool) {
    const KEYSPACE: &str = "records";
    const TTL: Duration = Duration::from_secs(30);
    assert_detects_planted_bug(bug, async || {
        let fixture = Fixture::start(0).await;
        let cluster = &fixture.cluster;
        let timeout = Duration::from_secs(10);
        create_keyspace_with_merge_strategy(cluster, KEYSPACE, MergeStrategy::Record, timeout)
            .await;
        let at = |level| RequestOptions { keyspace: Some(KEYSPACE.into()), ..options(level) };
        let write = async |machine: usize, number: u32, operation: Operation, level: Level| {
            let node = fixture.node(machine);
            let write = || node.request(key(number), operation.clone(), at(level));
            retry(cluster, write).await.expect("enough replicas are up");
        };
        let increment =
            || Operation::Increment { by: 1, bounds: IntegerBounds::default(), ttl: None };
        for number in 0..DELETED {
            write(0, number, increment(), Level::All).await;
            if number != MIDDLE {
                write(0, number, Operation::Delete, Level::All).await;
            }
        }
        fixture.without_nodes(&[1, 2], write(0, MIDDLE, increment(), Level::One)).await;
        let expire = Operation::Expire(Ttl::After(TTL));
        fixture.without_nodes(&[0], write(1, MIDDLE, expire, Level::Quorum)).await;
        // This write reads no replica, so it spreads the TTL but not the missed increment.
        write(1, MIDDLE, increment(), Level::One).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        fixture.without_nodes(&[0], write(1, MIDDLE, Operation::Delete, Level::Quorum)).await;
        cluster.scheduler.sleep(TTL).await;

        let node = fixture.node(0);
        let bounds = KeyBounds::with_prefix("{q}".into());
        let request = ListRequest { bounds, count_only, ..ListRequest::default() };
        let list = || node.listing.list_keys(request.clone(), at(Level::All).into());
        let page = retry(cluster, list).await.expect("all nodes are up");
        let read = node.get(key(MIDDLE), at(Level::All)).await.expect("all nodes are up");
        assert_eq!(read.value, Some(Bytes::from_static(b"1")));
        cluster.shut_down();
        page.count == 1 && (count_only || page.rows[0].key == key(MIDDLE))
    });
}

/// The pages of the current replicas end among tombstones, and the stale replica's page ends after
/// the first live key, which it has missed.
#[test]
fn merged_page_ends_with_the_shortest_page() {
    assert_detects_planted_bug(PlantedBug::ListedBeyondComplete, async || {
        let fixture = Fixture::start(0).await;
        fixture.put(2, Level::All).await;
        fixture.put(3, Level::All).await;
        let writes = async {
            fixture.delete(0, Level::Quorum).await;
            fixture.put(1, Level::Quorum).await;
        };
        fixture.without_stale_node(writes).await;
        let listed = fixture.list(1).await;
        fixture.cluster.shut_down();
        listed == [key(1)]
    });
}

#[test]
fn first_listing_after_many_deletes_uses_the_cache() {
    const TOMBSTONES: u32 = 1024;
    run_in_virtual_time(async {
        let fixture = Fixture::start(TOMBSTONES).await;
        fixture.put(TOMBSTONES, Level::All).await;
        fixture.cluster.scheduler.sleep(Duration::from_secs(5)).await;
        assert!(fixture.lists_across_runs(&[key(TOMBSTONES)]).await);
        let dead_rows = fixture.counter("list_dead_rows");
        assert!(dead_rows < u64::from(TOMBSTONES), "the replicas read {dead_rows} tombstones");
        fixture.cluster.shut_down();
    });
}
