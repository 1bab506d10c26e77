//! Puts and deletes whose version the client has chosen. `random` crosses them with faults.

mod client;
mod random;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::kv::Operation;
use coterie_core::planted::PlantedBug;
use coterie_core::stamp::Stamp;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy, Timestamp};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, ReadResponse, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};

const SPEC: ClusterSpec = ClusterSpec { machines: 3, partitions: 4, ..crate::directed::SPEC };

/// Long enough for nodes to notice a change of their peers or of the keyspaces.
const SETTLE_TIME: Duration = Duration::from_secs(10);

type Response = Result<ReadResponse, RequestError>;

/// A cluster in which requests go to one key.
struct Fixture {
    cluster: Arc<SimCluster>,
    options: RequestOptions,
}

impl Fixture {
    async fn start(spec: ClusterSpec) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        cluster.scheduler.sleep(SETTLE_TIME).await;
        Fixture { cluster, options: RequestOptions::default() }
    }

    async fn request(
        &self,
        machine: usize,
        operation: Operation,
        stamp: Option<Stamp>,
    ) -> Response {
        let node = self.cluster.session(machine).expect("the node is running").node;
        node.request(Key::from("k"), operation, RequestOptions { stamp, ..self.options.clone() })
            .await
    }

    async fn try_prepare(&self, above: u64) -> Option<Stamp> {
        let reply =
            self.request(0, Operation::PrepareWrite { above: Timestamp(above) }, None).await;
        reply.expect("the cluster is healthy").stamp.map(|stamp| *stamp)
    }

    async fn prepare(&self, above: u64) -> Stamp {
        self.try_prepare(above).await.expect("the keyspace offers stamps")
    }

    /// Returns a stamp from a client whose time is `ahead_ms` ahead.
    async fn own_stamp(&self, ahead_ms: i64) -> Stamp {
        let unix_ms = self.cluster.true_wall_ms().saturating_add_signed(ahead_ms);
        let timestamp = Timestamp::from_wall_ms(unix_ms).0;
        Stamp { timestamp, writer: 7, is_fetched: false, ..self.prepare(0).await }
    }

    async fn put(&self, machine: usize, value: &'static str, stamp: Option<Stamp>) -> Response {
        let ttl = self.options.ttl.map(coterie_core::time::ttl::Ttl::After);
        self.request(machine, Operation::Put { value: Bytes::from(value), ttl }, stamp).await
    }

    async fn put_everywhere(&self, value: &'static str, stamp: Option<Stamp>) {
        self.put(0, value, stamp).await.expect("the cluster is healthy");
        self.cluster.scheduler.sleep(Duration::from_millis(50)).await;
    }

    async fn create_keyspace(&mut self, merge: MergeStrategy) {
        create_keyspace_with_merge_strategy(&self.cluster, "carts", merge, SETTLE_TIME).await;
        self.options.keyspace = Some("carts".into());
    }

    /// Stops the cluster, and returns whether the key had `value`.
    async fn ends_with(&self, value: Option<&'static str>) -> bool {
        let read = self.request(0, Operation::Get { one: false }, None).await;
        self.cluster.shut_down();
        read.expect("the cluster is healthy").value == value.map(Bytes::from)
    }
}

fn is_invalid_stamp(response: &Response) -> bool {
    matches!(response, Err(RequestError::InvalidStamp { .. }))
}

#[test]
fn late_attempt_does_not_overwrite_a_later_write() {
    assert_detects_planted_bug(PlantedBug::StampReplaced, async || {
        let fixture = Fixture::start(SPEC).await;
        let late = fixture.own_stamp(0).await;
        fixture.put_everywhere("second", Some(fixture.own_stamp(1).await)).await;
        let _superseded = fixture.put(1, "first", Some(late)).await;
        fixture.ends_with(Some("second")).await
    });
}

#[test]
fn duplicate_of_an_overwritten_write_succeeds_and_changes_nothing() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC).await;
        let stamp = Some(fixture.own_stamp(0).await);
        fixture.put_everywhere("first", stamp).await;
        fixture.put_everywhere("second", None).await;
        fixture.put(1, "first", stamp).await.expect("replicas remember the write");
        assert!(fixture.ends_with(Some("second")).await);
    });
}

#[test]
fn stamp_behind_an_acknowledged_write_is_superseded() {
    assert_detects_planted_bug(PlantedBug::StampAssumedFetched, async || {
        let fixture = Fixture::start(SPEC).await;
        fixture.put_everywhere("first", None).await;
        let response = fixture.put(1, "second", Some(fixture.own_stamp(-300).await)).await;
        fixture.cluster.shut_down();
        response == Err(RequestError::Superseded)
    });
}

#[test]
fn prepared_stamp_exceeds_an_abandoned_one() {
    assert_detects_planted_bug(PlantedBug::AbandonedStampIgnored, async || {
        let fixture = Fixture::start(SPEC).await;
        let abandoned = fixture.own_stamp(400).await;
        fixture.put_everywhere("second", Some(fixture.prepare(abandoned.timestamp).await)).await;
        let _superseded = fixture.put(1, "first", Some(abandoned)).await;
        fixture.ends_with(Some("second")).await
    });
}

#[test]
fn late_attempt_does_not_enter_the_next_keyspace_of_its_name() {
    assert_detects_planted_bug(PlantedBug::StampEntersAnyKeyspace, async || {
        let mut fixture = Fixture::start(SPEC).await;
        fixture.create_keyspace(MergeStrategy::Lww).await;
        let stamp = Some(fixture.prepare(0).await);
        fixture.put_everywhere("old", stamp).await;
        let node = fixture.cluster.session(0).expect("the node is running").node;
        let drop = SystemCommand::DropKeyspace { name: "carts".to_owned() };
        node.cluster.propose(drop).await.expect("the keyspace exists");
        fixture.cluster.scheduler.sleep(SETTLE_TIME).await;
        fixture.create_keyspace(MergeStrategy::Lww).await;
        let _invalid = fixture.put(1, "old", stamp).await;
        fixture.ends_with(None).await
    });
}

#[test]
fn forged_stamp_does_not_move_versions_into_the_future() {
    assert_detects_planted_bug(PlantedBug::FutureStampAccepted, async || {
        let fixture = Fixture::start(SPEC).await;
        let mut are_rejected = true;
        let hour_ahead = fixture.own_stamp(3_600_000).await;
        for timestamp in [hour_ahead.timestamp, Timestamp::MAX_PLAUSIBLE.0, u64::MAX] {
            for is_fetched in [false, true] {
                let forged = Stamp { timestamp, is_fetched, ..hour_ahead };
                are_rejected &= is_invalid_stamp(&fixture.put(0, "forged", Some(forged)).await);
            }
        }
        let hour_old = fixture.own_stamp(-3_600_000).await;
        assert!(is_invalid_stamp(&fixture.put(0, "forged", Some(hour_old)).await));
        let requested = fixture.prepare(hour_ahead.timestamp).await;
        are_rejected &= is_invalid_stamp(&fixture.put(0, "forged", Some(requested)).await);
        let plain = fixture.put(0, "plain", None).await.expect("the key is writable");
        let version = plain.receipt.version.expect("a write has a version");
        let is_current = version.timestamp.wall_ms() <= fixture.cluster.true_wall_ms();
        fixture.ends_with(Some("plain")).await && are_rejected && is_current
    });
}

#[test]
fn stamp_follows_a_version_in_the_future() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC).await;
        let set_skew = |ms| (0..3).for_each(|it| fixture.cluster.machine(it).set_skew_ms(ms));
        set_skew(3_600_000);
        fixture.cluster.scheduler.sleep(SETTLE_TIME).await;
        fixture.put_everywhere("future", None).await;
        set_skew(0);
        fixture.cluster.scheduler.sleep(SETTLE_TIME).await;
        let abandoned = fixture.prepare(0).await;
        fixture.put_everywhere("next", Some(fixture.prepare(abandoned.timestamp).await)).await;
        assert!(fixture.ends_with(Some("next")).await);
    });
}

#[test]
fn late_attempt_does_not_undo_a_delete_whose_tombstone_is_gone() {
    run_in_virtual_time(async {
        let fixture =
            Fixture::start(ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC }).await;
        let stamp = Some(fixture.prepare(0).await);
        fixture.put_everywhere("old", stamp).await;
        fixture.request(0, Operation::Delete, None).await.expect("the cluster is healthy");
        fixture.cluster.scheduler.sleep(REAP_AFTER * 5).await;
        assert!(is_invalid_stamp(&fixture.put(1, "old", stamp).await));
        assert!(fixture.ends_with(None).await);
    });
}

#[test]
fn late_attempt_keeps_the_expiry_on_a_replica_that_missed_the_first() {
    assert_detects_planted_bug(PlantedBug::LateAttemptRestartsTtl, async || {
        let mut fixture = Fixture::start(SPEC).await;
        let cluster = fixture.cluster.clone();
        fixture.options.ttl = Some(Duration::from_secs(3600));
        cluster.crash(2, UnsyncedDataSurvival::Everything);
        cluster.scheduler.sleep(SETTLE_TIME).await;
        let stamp = Some(fixture.prepare(0).await);
        let first = fixture.put(0, "v", stamp).await.expect("two replicas are up");
        // Node 0 has the hint for node 2.
        cluster.crash(0, UnsyncedDataSurvival::Everything);
        cluster.start_node(2);
        cluster.scheduler.sleep(SETTLE_TIME).await;
        fixture.put(1, "v", stamp).await.expect("two replicas are up");
        fixture.options.level = Some(Level::One);
        let read = fixture.request(2, Operation::Get { one: false }, None).await;
        cluster.shut_down();
        read.expect("the node is a replica").receipt.expires_at == first.receipt.expires_at
    });
}

#[test]
fn replies_that_take_longer_than_replicas_remember_prove_nothing() {
    assert_detects_planted_bug(PlantedBug::LateVouchTrusted, async || {
        let mut fixture = Fixture::start(SPEC).await;
        fixture.put_everywhere("first", None).await;
        let stamp = Some(fixture.own_stamp(-300).await);
        fixture.options.timeout = Some(Duration::from_secs(30));
        let delay = Duration::from_millis(2500);
        (1..3).for_each(|replica| fixture.cluster.network.set_link_delay(0, replica, delay));
        let error = fixture.put(0, "second", stamp).await.expect_err("the key has a newer version");
        fixture.cluster.shut_down();
        error != RequestError::Superseded
    });
}

#[test]
fn keyspaces_that_merge_writes_offer_no_stamps() {
    run_in_virtual_time(async {
        let mut fixture = Fixture::start(SPEC).await;
        let stamp = Some(fixture.prepare(0).await);
        fixture.create_keyspace(MergeStrategy::Siblings).await;
        assert_eq!(fixture.try_prepare(0).await, None);
        assert!(is_invalid_stamp(&fixture.put(0, "v", stamp).await));
        assert!(fixture.ends_with(None).await);
    });
}

#[test]
fn stamps_wait_until_no_node_can_ignore_them() {
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        (0..3).for_each(|machine| cluster.set_max_protocol_version(machine, ProtocolVersion(1)));
        start_initial_nodes(&cluster).await;
        let fixture = Fixture { cluster, options: RequestOptions::default() };
        assert_eq!(fixture.try_prepare(0).await, None);
        fixture.cluster.shut_down();
    });
}
