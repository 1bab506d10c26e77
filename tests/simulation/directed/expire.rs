//! Changes of the TTL of a last-write-wins value.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Operation, Reply, RequestError};
use coterie_core::planted::PlantedBug;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, RowData};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, REAP_AFTER, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::disk::UnsyncedDataSurvival;
use crate::network::NetworkConditions;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// The timeout of each request and each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A delay during which the reap floor passes everything that happened at its start.
const FLOOR_DELAY: Duration = REAP_AFTER.saturating_mul(5);

const HOUR: Ttl = Ttl::After(Duration::from_secs(3600));

/// The machine that misses a change of the TTL.
const STALE: usize = 2;

/// Three nodes that all store a value without a TTL.
struct Fixture {
    cluster: Arc<SimCluster>,
    key: Key,
}

impl Fixture {
    async fn start(repair_mode: RepairMode) -> Fixture {
        let spec = ClusterSpec { machines: 3, partitions: 4, repair_mode, ..crate::directed::SPEC };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let fixture = Fixture { cluster, key: Key::from("k") };
        fixture.on_all_owners(Operation::Put { value: Bytes::from_static(b"v"), ttl: None }).await;
        fixture
    }

    async fn request(
        &self,
        machine: usize,
        operation: Operation,
        level: Level,
    ) -> Result<Reply, RequestError> {
        let node = self.cluster.session(machine).expect("the node is running").node;
        let options =
            RequestOptions { level: Some(level), timeout: Some(TIMEOUT), ..Default::default() };
        node.request(self.key.clone(), operation, options).await
    }

    async fn on_all_owners(&self, operation: Operation) -> Reply {
        let request = || self.request(1, operation.clone(), Level::All);
        retry(&self.cluster, request).await.expect("all nodes are up")
    }

    async fn read(&self) -> Reply {
        self.on_all_owners(Operation::Get { one: false }).await
    }

    fn stored_record(&self, machine: usize) -> Option<RowData> {
        let node = self.cluster.session(machine)?.node;
        read_local_record(&node, None, &self.key).ok().flatten()
    }

    /// Changes the TTL through the first node, whose read gets its replies only after `delay`. Runs
    /// `meanwhile` one second into that delay.
    async fn expire_with_delayed_read(
        &self,
        ttl: Ttl,
        level: Level,
        delay: Duration,
        meanwhile: impl Future<Output = ()>,
    ) -> Result<Reply, RequestError> {
        let network = &self.cluster.network;
        // Let later messages overtake the delayed ones.
        network.set_conditions(NetworkConditions { reorders: true, ..Default::default() });
        let set_delay = |delay| (1..3).for_each(|from| network.set_link_delay(from, 0, delay));
        set_delay(delay);
        let interfere = async {
            self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
            set_delay(Duration::ZERO);
            meanwhile.await;
        };
        let (result, ()) = tokio::join!(self.request(0, Operation::Expire(ttl), level), interfere);
        result
    }

    /// Stops the cluster, and returns whether the key was absent.
    async fn ends_without_value(&self) -> bool {
        let value = self.read().await.value;
        self.cluster.shut_down();
        value.is_none()
    }
}

#[test]
fn expire_changes_only_the_ttl_of_a_live_value() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(RepairMode::Hints).await;
        let version = fixture.read().await.receipt.version;
        let short = Duration::from_secs(2);
        for ttl in [Ttl::After(short), HOUR, Ttl::Never, Ttl::After(short)] {
            let changed = fixture.on_all_owners(Operation::Expire(ttl)).await;
            assert!(changed.existed, "{ttl:?}");
            assert_eq!(changed.receipt.expires_at.is_none(), ttl == Ttl::Never);
            let read = fixture.read().await;
            assert_eq!(read.value, Some(Bytes::from_static(b"v")));
            assert_eq!(read.receipt.version, version);
            assert_eq!(read.receipt.expires_at, changed.receipt.expires_at);
        }
        fixture.cluster.scheduler.sleep(short * 2).await;
        assert!(!fixture.on_all_owners(Operation::Expire(HOUR)).await.existed);
        assert_eq!(fixture.read().await.value, None);
        fixture.on_all_owners(Operation::Delete).await;
        assert!(!fixture.on_all_owners(Operation::Expire(HOUR)).await.existed);
        assert!(fixture.ends_without_value().await);
    });
}

/// Changes the TTL while one owner is down, and restarts that owner.
async fn expire_without_stale_node(fixture: &Fixture) -> Reply {
    fixture.cluster.crash(STALE, UnsyncedDataSurvival::Everything);
    let expire = || fixture.request(0, Operation::Expire(HOUR), Level::Quorum);
    let changed = retry(&fixture.cluster, expire).await.expect("a quorum is up");
    // Let the write give up on the missing owner.
    fixture.cluster.scheduler.sleep(Duration::from_secs(5)).await;
    fixture.cluster.start_node(STALE);
    changed
}

/// The stale coordinator has the value, and the other owners report only their versions.
#[test]
fn read_returns_and_repairs_a_missed_change_of_the_ttl() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(RepairMode::DroppedHints).await;
        let cluster = &fixture.cluster;
        let expires_at = expire_without_stale_node(&fixture).await.receipt.expires_at;
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
        let read = || fixture.request(STALE, Operation::Get { one: false }, Level::All);
        let read = retry(cluster, read).await.expect("all nodes are up");
        assert_eq!(read.receipt.expires_at, expires_at);
        assert_eq!(fixture.stored_record(STALE), fixture.stored_record(0));
        cluster.shut_down();
    });
}

#[test]
fn anti_entropy_repairs_a_missed_change_of_the_ttl() {
    assert_detects_planted_bug(PlantedBug::ExpiryVersionNotCompared, async || {
        let fixture = Fixture::start(RepairMode::AntiEntropy).await;
        expire_without_stale_node(&fixture).await;
        let has_ttl = || fixture.stored_record(STALE).is_some_and(|it| it.expires_at.is_some());
        let is_repaired = wait_until(&fixture.cluster, TIMEOUT, has_ttl).await;
        fixture.cluster.shut_down();
        is_repaired
    });
}

#[test]
fn expire_does_not_undo_a_concurrent_delete() {
    assert_detects_planted_bug(PlantedBug::ExpireAssignsNewVersion, async || {
        let fixture = Fixture::start(RepairMode::Hints).await;
        let delete = async {
            fixture.on_all_owners(Operation::Delete).await;
        };
        let delay = Duration::from_secs(5);
        let changed = fixture.expire_with_delayed_read(HOUR, Level::All, delay, delete).await;
        assert!(changed.expect("all nodes are up").existed);
        fixture.ends_without_value().await
    });
}

#[test]
fn delayed_expire_does_not_revive_a_value_whose_tombstone_was_reaped() {
    assert_detects_planted_bug(PlantedBug::ExpireBypassesFloor, async || {
        let fixture = Fixture::start(RepairMode::Reaping).await;
        let delete_and_reap = async {
            fixture.on_all_owners(Operation::Delete).await;
            let is_reaped = || (0..3).all(|machine| fixture.stored_record(machine).is_none());
            let timeout = FLOOR_DELAY - Duration::from_secs(2);
            assert!(wait_until(&fixture.cluster, timeout, is_reaped).await, "nothing was reaped");
        };
        let _may_fail =
            fixture.expire_with_delayed_read(HOUR, Level::All, FLOOR_DELAY, delete_and_reap).await;
        fixture.ends_without_value().await
    });
}

/// The request is so slow that the floor passes the new expiry before that is written.
#[test]
fn shortened_ttl_is_kept_until_every_owner_has_it() {
    assert_detects_planted_bug(PlantedBug::ReapIgnoresExpiryVersion, async || {
        let fixture = Fixture::start(RepairMode::Reaping).await;
        let cluster = &fixture.cluster;
        let crash = async {
            cluster.scheduler.sleep(FLOOR_DELAY - REAP_AFTER).await;
            cluster.crash(STALE, UnsyncedDataSurvival::Everything);
        };
        let ttl = Ttl::After(Duration::from_millis(1));
        let changed =
            fixture.expire_with_delayed_read(ttl, Level::Quorum, FLOOR_DELAY, crash).await;
        assert!(changed.expect("a quorum is up").existed);
        cluster.start_node(STALE);
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
        fixture.ends_without_value().await
    });
}
