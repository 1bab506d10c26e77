//! A workload of atomic batches, in its own last-write-wins or record keyspace.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{BatchWrite, Operation, Outcome, RequestError};
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::cluster::SimCluster;
use crate::faults::{Fault, PlannedFault};
use crate::invariants::{Violation, batches_are_atomic};
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};

const KEYSPACE: &str = "batches";
const CLIENTS: usize = 2;
const BATCHES_PER_CLIENT: usize = 20;
const KEYS_PER_TAG: usize = 3;

/// Enough tags that the last batch of some is written during a fault.
const TAGS: usize = 12;

/// How often the keys of a tag are read after healing, while hints or copies may still arrive.
const MAX_FINAL_READS: usize = 20;

/// Sends one batch.
pub(crate) async fn write_batch(
    node: &Node,
    writes: Vec<(Key, Operation)>,
    options: RequestOptions,
) -> Result<(), RequestError> {
    let key = writes[0].0.clone();
    let to_write = |(key, operation)| BatchWrite { key, operation, causal_token: None };
    let batch = Operation::WriteBatch(writes.into_iter().map(to_write).collect());
    node.request(key, batch, options).await.map(drop)
}

fn keys_of(tag: usize) -> Vec<Key> {
    (0..KEYS_PER_TAG).map(|number| Key::from(format!("{{t{tag}}}:{number}"))).collect()
}

fn options(level: Level) -> RequestOptions {
    RequestOptions { keyspace: Some(KEYSPACE.into()), level: Some(level), ..Default::default() }
}

/// Clients that overwrite all keys of a tag with one value.
pub(crate) struct BatchWorkload {
    rng: SimRng,
    /// The values of the batches that reported no effect.
    failed: Mutex<BTreeSet<Bytes>>,
    /// The tags for which a majority of the owners has acknowledged a batch.
    written: Mutex<BTreeSet<usize>>,
}

impl BatchWorkload {
    /// Creates the keyspace, if this run has the workload.
    pub(crate) async fn maybe_create(
        cluster: &SimCluster,
        plan: &[PlannedFault],
        rng: &SimRng,
        timeout: Duration,
    ) -> Option<BatchWorkload> {
        // A duplicate of a rejected message may still be applied.
        let is_unsuitable = plan.iter().any(|planned| {
            planned.fault.duplicates_messages()
                || matches!(
                    planned.fault,
                    Fault::Destroy { .. } | Fault::Crash { loses_engine: true, .. }
                )
        });
        let mut rng = rng.fork("batches");
        if is_unsuitable || !rng.chance(200) {
            return None;
        }
        let merge = rng.pick(&[MergeStrategy::Lww, MergeStrategy::Record]);
        create_keyspace_with_merge_strategy(cluster, KEYSPACE, merge, timeout).await;
        Some(BatchWorkload { rng, failed: Mutex::default(), written: Mutex::default() })
    }

    pub(crate) async fn run(&self, cluster: &SimCluster) {
        join_all((0..CLIENTS).map(|client| self.run_client(cluster, client))).await;
    }

    async fn run_client(&self, cluster: &SimCluster, client: usize) {
        let mut rng = self.rng.fork(&format!("batch client {client}"));
        for number in 0..BATCHES_PER_CLIENT {
            cluster.scheduler.sleep(Duration::from_millis(rng.between(0, 800))).await;
            let value = Bytes::from(format!("batch {client}.{number}"));
            let put = |key| (key, Operation::Put { value: value.clone(), ttl: None });
            let tag = rng.random_index(TAGS);
            let writes = keys_of(tag).into_iter().map(put).collect();
            let level = rng.pick(&[Level::One, Level::Quorum, Level::LocalQuorum, Level::All]);
            let sloppy = rng.chance(300);
            let needs_majority = !sloppy && matches!(level, Level::Quorum | Level::All);
            let options = RequestOptions { sloppy: Some(sloppy), ..options(level) };
            let machine = rng.random_index(cluster.spec.machines);
            let send = async |node: &Node| write_batch(node, writes, options).await;
            match cluster.call(machine, send).await {
                Some(Ok(())) if needs_majority => {
                    self.written.lock().insert(tag);
                }
                Some(Err(error)) if error.outcome() != Outcome::Unknown => {
                    self.failed.lock().insert(value);
                }
                _ => {}
            }
        }
    }

    /// Reads all keys from all owners after healing, and checks their values.
    pub(crate) async fn check(&self, cluster: &SimCluster) -> Vec<Violation> {
        let mut violations = Vec::new();
        for tag in 0..TAGS {
            let mut values = Vec::new();
            for _ in 0..MAX_FINAL_READS {
                let read = read_keys(cluster, tag).await;
                let is_final = read.as_deref().is_some_and(batches_are_atomic::are_equal);
                values = read.unwrap_or(values);
                if is_final {
                    break;
                }
                cluster.scheduler.sleep(Duration::from_millis(500)).await;
            }
            let is_written = self.written.lock().contains(&tag);
            let failed = self.failed.lock();
            violations.extend(batches_are_atomic::check(tag, &values, &failed, is_written));
        }
        violations
    }
}

async fn read_keys(cluster: &SimCluster, tag: usize) -> Option<Vec<Option<Bytes>>> {
    let node = cluster.running_nodes().into_iter().next()?;
    let mut values = Vec::new();
    for key in keys_of(tag) {
        values.push(node.get(key, options(Level::All)).await.ok()?.value);
    }
    Some(values)
}
