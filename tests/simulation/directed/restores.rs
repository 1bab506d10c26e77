//! Restores in situations that random runs rarely produce.

mod contents;
mod legacy;
mod stale_nodes;
mod stalls;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::{Operation, Reply, RequestError};
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_proto::v1::BackupRequest;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::backups::{BackupDestination, run_backup_request};
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::directed::retry;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{start_initial_nodes, wait_until};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    repair_mode: RepairMode::Reaping,
    ..crate::directed::SPEC
};

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

const OLD: Bytes = Bytes::from_static(b"old");
const NEW: Bytes = Bytes::from_static(b"new");

/// The mode and the merge strategy of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Strong,
    Quorum(MergeStrategy),
}

const LWW: Kind = Kind::Quorum(MergeStrategy::Lww);
const RECORD: Kind = Kind::Quorum(MergeStrategy::Record);
const KINDS: [Kind; 4] = [Kind::Strong, LWW, Kind::Quorum(MergeStrategy::Siblings), RECORD];

impl Kind {
    fn mode(self) -> Mode {
        if self == Kind::Strong { Mode::Strong } else { Mode::Quorum }
    }
}

fn keys() -> impl Iterator<Item = Key> {
    (0..20).map(|number| Key::from(format!("k{number}")))
}

fn put(value: Bytes) -> Operation {
    Operation::Put { value, ttl: None }
}

fn options() -> RequestOptions {
    RequestOptions { keyspace: Some(KEYSPACE.into()), ..RequestOptions::default() }
}

/// A cluster with one keyspace, and a destination for its backups.
struct Fixture {
    cluster: Arc<SimCluster>,
    destination: BackupDestination,
}

impl Fixture {
    async fn empty(spec: ClusterSpec, kind: Kind) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        Fixture::on(cluster, kind).await
    }

    /// Starts the nodes of `cluster`, and creates the keyspace.
    async fn on(cluster: Arc<SimCluster>, kind: Kind) -> Fixture {
        println!("{kind:?}");
        start_initial_nodes(&cluster).await;
        if let Kind::Quorum(merge) = kind {
            create_keyspace_with_merge_strategy(&cluster, KEYSPACE, merge, TIMEOUT).await;
        } else {
            let spec = KeyspaceSpec { name: KEYSPACE, shards: Some(4), factor: Some(3) };
            create_keyspaces(&cluster, &[spec], &mut SimRng::new(1)).await;
        }
        Fixture { cluster, destination: BackupDestination::new() }
    }

    /// Returns a cluster with the backup `full`, in which all [`keys`] have the value [`OLD`].
    async fn new(kind: Kind) -> Fixture {
        let fixture = Fixture::empty(SPEC, kind).await;
        fixture.write_all_keys(0, put(OLD)).await;
        fixture.back_up("full").await;
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    async fn sleep(&self, seconds: u64) {
        self.cluster.scheduler.sleep(Duration::from_secs(seconds)).await;
    }

    async fn wait_for(&self, description: &str, condition: impl Fn() -> bool) {
        assert!(wait_until(&self.cluster, TIMEOUT, condition).await, "timed out: {description}");
    }

    /// Takes a backup, which is incremental unless it is the first.
    async fn back_up(&self, name: &str) {
        let request = self.destination.request("create", name, KEYSPACE);
        self.run(BackupRequest { incremental: true, ..request }).await.expect("all nodes are up");
    }

    fn restore(&self, backup: &str) -> BackupRequest {
        self.destination.request("restore", backup, KEYSPACE)
    }

    fn replace(&self, backup: &str) -> BackupRequest {
        BackupRequest { replace_existing: true, ..self.restore(backup) }
    }

    /// Runs a request that the first node coordinates.
    async fn run(&self, request: BackupRequest) -> Result<(), RequestError> {
        run_backup_request(&self.cluster, 0, &request).await.expect("the node is running")
    }

    async fn purge_keyspace(&self) {
        self.cluster.steps.expect_drops_of_new_keyspaces();
        self.node(0).cluster.purge_keyspace(KEYSPACE, None).await.expect("a majority is up");
    }

    async fn send(&self, machine: usize, key: impl Into<Key>, operation: Operation) -> Reply {
        let node = self.node(machine);
        let key = key.into();
        let request = || node.request(key.clone(), operation.clone(), options());
        retry(&self.cluster, request).await.expect("a majority is up")
    }

    async fn write_all_keys(&self, machine: usize, operation: Operation) {
        join_all(keys().map(|key| self.send(machine, key, operation.clone()))).await;
    }

    async fn read(&self, key: impl Into<Key>) -> Option<Bytes> {
        self.send(0, key, Operation::Get { one: true }).await.value
    }

    async fn all_keys_are(&self, value: Option<Bytes>) -> bool {
        join_all(keys().map(|key| self.read(key))).await.iter().all(|found| *found == value)
    }

    fn finish<T>(&self, result: T) -> T {
        self.cluster.shut_down();
        result
    }
}
