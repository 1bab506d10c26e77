//! Atomic batches in quorum keyspaces.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{IntegerBounds, Operation, Outcome, RequestError};
use coterie_core::message::Message;
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::batches::write_batch;
use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

const SPEC: ClusterSpec = ClusterSpec { machines: 4, partitions: 4, ..crate::directed::SPEC };

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

const KEYSPACE: &str = "orders";

/// The keys of a batch, which need not be sorted.
const KEYS: [&str; 3] = ["{t}:b", "{t}:a", "{t}:c"];

fn put(value: &'static str) -> Operation {
    Operation::Put { value: Bytes::from(value), ttl: None }
}

fn increment(by: i64) -> Operation {
    Operation::Increment { by, bounds: IntegerBounds::NONE, ttl: None }
}

fn options(level: Level) -> RequestOptions {
    RequestOptions { keyspace: Some(KEYSPACE.into()), level: Some(level), ..Default::default() }
}

struct Fixture {
    cluster: Arc<SimCluster>,
    owners: Vec<usize>,
    /// The machine that does not own the keys.
    outsider: usize,
}

impl Fixture {
    async fn start(merge: MergeStrategy) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        create_keyspace_with_merge_strategy(&cluster, KEYSPACE, merge, TIMEOUT).await;
        let owners = cluster.primary_machines_in(KEYSPACE, &Key::from(KEYS[0]));
        let outsider = (0..SPEC.machines).find(|it| !owners.contains(it)).expect("N is 3");
        Fixture { cluster, owners, outsider }
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn put_on_all_owners(&self, key: &str, value: &'static str) {
        let node = self.node(self.owners[0]);
        let written = node.request(Key::from(key), put(value), options(Level::All)).await;
        written.expect("all owners are up");
    }

    /// Sends a batch that applies `operation` to each key.
    async fn write(&self, level: Level, operation: Operation) -> Result<(), RequestError> {
        let writes = KEYS.map(|key| (Key::from(key), operation.clone()));
        write_batch(&self.node(self.outsider), writes.into(), options(level)).await
    }

    /// Returns the timestamp of each key on `machine`.
    fn stored_timestamps(&self, machine: usize) -> [Option<u64>; 3] {
        KEYS.map(|key| {
            let record = read_local_record(&self.node(machine), Some(KEYSPACE), &Key::from(key));
            record.ok().flatten().map(|record| record.version.timestamp.0)
        })
    }

    /// Stops the cluster, and returns whether the keys have the `expected` values.
    async fn finish_with(self, expected: [Option<&'static str>; 3]) -> bool {
        let node = self.node(self.owners[0]);
        let mut values = Vec::new();
        for key in KEYS {
            let read = node.get(Key::from(key), options(Level::All)).await;
            values.push(read.expect("all owners are up").value);
        }
        self.cluster.shut_down();
        values == expected.map(|value| value.map(Bytes::from))
    }
}

#[test]
fn batch_has_one_timestamp_and_survives_a_power_loss() {
    for merge in [MergeStrategy::Lww, MergeStrategy::Siblings, MergeStrategy::Record] {
        run_in_virtual_time(async {
            let fixture = Fixture::start(merge).await;
            let cluster = &fixture.cluster;
            fixture.write(Level::All, put("v")).await.expect("all owners are up");
            let timestamp = fixture.stored_timestamps(fixture.owners[0])[0];
            assert!(timestamp.is_some());
            cluster.crash(fixture.owners[1], UnsyncedDataSurvival::Pages(0));
            cluster.start_node(fixture.owners[1]);
            assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
            assert_eq!(fixture.stored_timestamps(fixture.owners[1]), [timestamp; 3], "{merge:?}");
            fixture.write(Level::All, Operation::Delete).await.expect("all owners are up");
            assert!(fixture.finish_with([None; 3]).await, "{merge:?}");
        });
    }
}

#[test]
fn missed_batch_is_delivered_as_one_hint() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(MergeStrategy::Lww).await;
        let cluster = &fixture.cluster;
        let absent = fixture.owners[2];
        cluster.network.set_partitioned(&BTreeSet::from([absent]), true);
        fixture.write(Level::Quorum, put("v")).await.expect("two owners are reachable");
        let has_hints = || !cluster.describe_pending_hints().is_empty();
        assert!(wait_until(cluster, TIMEOUT, has_hints).await);
        cluster.network.start_capture();
        cluster.network.set_partitioned(&BTreeSet::from([absent]), false);
        let has_batch = || fixture.stored_timestamps(absent).iter().all(Option::is_some);
        assert!(wait_until(cluster, TIMEOUT, has_batch).await);
        let messages = cluster.network.finish_capture().into_iter();
        let sizes = messages.filter_map(|sent| match sent.message {
            Message::Write(write) => Some(write.rows.iter().count()),
            _ => None,
        });
        assert_eq!(sizes.collect::<BTreeSet<_>>(), BTreeSet::from([KEYS.len()]));
        cluster.shut_down();
    });
}

#[test]
fn batch_with_a_failing_update_has_no_effect() {
    assert_detects_planted_bug(PlantedBug::BatchPartlyRejected, async || {
        let fixture = Fixture::start(MergeStrategy::Record).await;
        fixture.put_on_all_owners(KEYS[2], "text").await;
        let error = fixture.write(Level::All, increment(1)).await.expect_err("one key is text");
        assert!(matches!(error, RequestError::WrongValue { .. }), "{error}");
        assert_ne!(error.outcome(), Outcome::Unknown);
        fixture.finish_with([None, None, Some("text")]).await
    });
}

#[test]
fn batch_supersedes_a_write_from_a_faster_clock() {
    assert_detects_planted_bug(PlantedBug::BatchSkipsVersionFetch, async || {
        let fixture = Fixture::start(MergeStrategy::Lww).await;
        fixture.cluster.machine(fixture.owners[0]).set_skew_ms(200);
        fixture.put_on_all_owners(KEYS[1], "old").await;
        fixture.write(Level::Quorum, put("new")).await.expect("all owners are up");
        fixture.finish_with([Some("new"); 3]).await
    });
}
