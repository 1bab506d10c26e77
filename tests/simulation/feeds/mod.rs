//! Consumers of the change feeds of quorum keyspaces.
//!
//! In a run with change feeds, every quorum keyspace has one consumer. It moves between nodes,
//! pauses, returns to earlier checkpoints, and takes a new snapshot when its watch is lost.

pub(crate) mod consumer;
pub(crate) mod replicas;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::cluster::system::keyspace::{KeyspaceOptions, Mode};
use coterie_core::types::{Epoch, KeyspaceId};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::consumer::{Checkpoint, Consumer};
use self::replicas::{Owners, agreed_row, keyspace_id, owners_known_to, stored_keys};
use crate::cluster::SimCluster;
use crate::invariants::Violation;
use crate::invariants::feed_consumers_converge::{self, FeedFacts};
use crate::run::{HEAL_TIMEOUT, has_panicked, wait_until};

/// A change feed that is never trimmed, whatever the clocks do.
pub(crate) const UNTRIMMED: FeedOptions =
    FeedOptions { retention_ms: Some(u64::MAX), max_bytes: None };

/// The interval at which the replicas are observed.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// The number of earlier checkpoints that a consumer keeps.
const MAX_CHECKPOINTS: usize = 16;

/// Enables the change feed of a quorum keyspace in a cluster without faults, and waits until all
/// nodes know that.
pub(crate) async fn enable_feed(cluster: &SimCluster, name: &str, feed: FeedOptions) {
    let nodes = cluster.running_nodes();
    alter_feed(cluster, name, feed).await;
    let has_feed = |node: &Arc<Node>| {
        let state = node.cluster.system_state();
        state.and_then(|state| state.keyspace_named(name)?.feed.retention).is_some()
    };
    let is_known = wait_until(cluster, HEAL_TIMEOUT, || nodes.iter().all(has_feed)).await;
    assert!(is_known, "the change feed of {name} did not reach all nodes");
}

/// Changes the settings of a change feed through the first running node.
pub(crate) async fn alter_feed(cluster: &SimCluster, name: &str, feed: FeedOptions) {
    let alter = SystemCommand::AlterKeyspace {
        name: name.to_owned(),
        options: KeyspaceOptions { feed, ..Default::default() },
    };
    let nodes = cluster.running_nodes();
    let altered = nodes[0].cluster.propose(alter.forced_if(true)).await;
    assert!(altered.is_ok(), "cannot alter the change feed of {name}: {altered:?}");
}

/// The consumers of a run. They stop when this is dropped.
pub(crate) struct Feeds {
    feeds: Vec<Arc<Feed>>,
    _tasks: JoinSet<()>,
}

impl Feeds {
    /// Enables the change feeds of all quorum keyspaces, and starts their consumers.
    /// `rewrites_history` is whether the operator restores backups or rolls back disks.
    pub(crate) async fn start(
        cluster: &Arc<SimCluster>,
        rewrites_history: bool,
        rng: &SimRng,
    ) -> Feeds {
        let node = cluster.running_nodes().swap_remove(0);
        let state = node.cluster.system_state().expect("a settled node has the system state");
        let mut feeds = Vec::new();
        let mut tasks = JoinSet::new();
        for keyspace in state.keyspaces().filter(|keyspace| keyspace.mode == Mode::Quorum) {
            let name: &str = &keyspace.name;
            let mut rng = rng.fork(&format!("change feed of {name}"));
            let max_bytes = rng.pick(&[None, None, None, Some(1000)]);
            enable_feed(cluster, name, FeedOptions { max_bytes, ..UNTRIMMED }).await;
            let facts = FeedFacts {
                is_trimmed: max_bytes.is_some(),
                rewrites_history,
                reaps: cluster.spec.repair_mode.reaps_tombstones(),
                started_on_rows: !stored_keys(cluster, keyspace.id).is_empty(),
                ..FeedFacts::default()
            };
            let owners = owners_known_to(cluster, &node, name).expect("the node knows the ring");
            let feed = Arc::new(Feed {
                cluster: Arc::clone(cluster),
                id: keyspace.id,
                consumer: Consumer::new(cluster, name),
                facts: Mutex::new(facts),
                lasting_owners: Mutex::new(owners),
                observed_epochs: Mutex::default(),
                is_finishing: AtomicBool::default(),
            });
            tasks.spawn(Arc::clone(&feed).consume(rng));
            tasks.spawn(Arc::clone(&feed).observe());
            feeds.push(feed);
        }
        Feeds { feeds, _tasks: tasks }
    }

    /// Waits for the consumers to catch up in a healed cluster, and returns all violations.
    pub(crate) async fn finish(self) -> Vec<Violation> {
        self.feeds.iter().for_each(|feed| feed.is_finishing.store(true, SeqCst));
        let mut violations = Vec::new();
        for feed in &self.feeds {
            let invariant = feed_consumers_converge::NAME;
            let details = feed.check().await.into_iter();
            violations.extend(details.map(|detail| Violation { invariant, detail }));
        }
        violations
    }
}

/// The consumer of one keyspace, and what has happened to that keyspace.
struct Feed {
    cluster: Arc<SimCluster>,
    id: KeyspaceId,
    consumer: Consumer,
    facts: Mutex<FeedFacts>,
    /// The nodes that have owned each partition since the change feed was enabled.
    lasting_owners: Mutex<Owners>,
    observed_epochs: Mutex<BTreeSet<Epoch>>,
    /// Whether the consumer has stopped returning to earlier checkpoints.
    is_finishing: AtomicBool,
}

impl Feed {
    /// Returns whether `node` knows the keyspace, and has no other one of the same name.
    fn is_known_to(&self, node: &Node) -> bool {
        keyspace_id(node, &self.consumer.keyspace) == Some(self.id)
    }

    async fn consume(self: Arc<Self>, mut rng: SimRng) {
        let mut checkpoints: Vec<(u64, Checkpoint)> = Vec::new();
        loop {
            let machine = rng.random_index(self.cluster.spec.machines);
            if self.cluster.session(machine).is_some_and(|it| self.is_known_to(&it.node)) {
                let limit = Duration::from_millis(rng.between(500, 8000));
                // Some watches stop after a few messages, so that tokens in a backlog are used too.
                let mut messages_left = rng.pick(&[1, 3, u32::MAX, u32::MAX]);
                let is_done = move || {
                    messages_left -= 1;
                    messages_left == 0
                };
                self.consumer.follow(machine, limit, is_done).await;
            }
            let mut max_pause_ms = 300;
            if !self.is_finishing.load(SeqCst) {
                self.save_or_rewind(&mut checkpoints, &mut rng);
                // The longest pauses outlast the tombstones.
                max_pause_ms = rng.pick(&[300, 300, 300, 3000, 3000, 25_000]);
            }
            self.cluster
                .scheduler
                .sleep(Duration::from_millis(rng.between(10, max_pause_ms)))
                .await;
        }
    }

    /// Adds the consumer's state and the time to `checkpoints`, or returns to one of them.
    fn save_or_rewind(&self, checkpoints: &mut Vec<(u64, Checkpoint)>, rng: &mut SimRng) {
        let current = self.consumer.state.lock().clone();
        if current.token.is_none() {
            checkpoints.clear();
        } else if !checkpoints.is_empty() && rng.chance(300) {
            let (at_ms, earlier) = checkpoints[rng.random_index(checkpoints.len())].clone();
            self.consumer.log(None, format!("returns to its checkpoint of {at_ms} ms"));
            *self.consumer.state.lock() = earlier;
        } else {
            if checkpoints.len() == MAX_CHECKPOINTS {
                checkpoints.remove(rng.random_index(MAX_CHECKPOINTS));
            }
            checkpoints.push((self.cluster.scheduler.now().0 / 1000, current));
        }
    }

    async fn observe(self: Arc<Self>) {
        loop {
            let is_moving = self.observe_owners();
            if !is_moving && self.cluster.spec.repair_mode.reaps_tombstones() {
                self.observe_rows();
            }
            self.cluster.scheduler.sleep(OBSERVATION_INTERVAL).await;
        }
    }

    /// Records the changes of owners that any node knows. Returns whether partitions are moving.
    fn observe_owners(&self) -> bool {
        let mut is_moving = false;
        let mut facts = self.facts.lock();
        let mut lasting_owners = self.lasting_owners.lock();
        for node in self.cluster.running_nodes().iter().filter(|node| self.is_known_to(node)) {
            let Some(state) = node.cluster.system_state() else { continue };
            is_moving |= !state.partition_map().is_settled();
            if self.observed_epochs.lock().contains(&state.epoch()) {
                continue;
            }
            let owners = owners_known_to(&self.cluster, node, &self.consumer.keyspace);
            let Some(owners) = owners else { continue };
            self.observed_epochs.lock().insert(state.epoch());
            facts.owners_changed |= owners != *lasting_owners;
            for (partition, lasting) in lasting_owners.iter_mut() {
                lasting.retain(|id| owners.get(partition).is_some_and(|now| now.contains(id)));
            }
        }
        let destroyed = self.cluster.destroyed_nodes();
        facts.owners_changed |= is_moving || !destroyed.is_empty();
        let replaced = lasting_owners.iter().filter(|(_, lasting)| lasting.is_subset(&destroyed));
        facts.replaced_partitions = replaced.map(|(partition, _)| *partition).collect();
        is_moving
    }

    /// Records the versions that all primaries have, before they can be reaped.
    fn observe_rows(&self) {
        let mut facts = self.facts.lock();
        for key in stored_keys(&self.cluster, self.id) {
            if let Some(Some(row)) = agreed_row(&self.cluster, &self.consumer.keyspace, &key) {
                facts.replicated.insert(key, row.row_version());
            }
        }
    }

    async fn check(&self) -> Vec<String> {
        let cluster = &self.cluster;
        if !cluster.running_nodes().iter().all(|node| self.is_known_to(node)) {
            // The operator has dropped the keyspace.
            return Vec::new();
        }
        self.observe_owners();
        let differences = || {
            let facts = self.facts.lock();
            feed_consumers_converge::find_differences(cluster, self.id, &self.consumer, &facts)
        };
        let deadline = cluster.scheduler.now() + HEAL_TIMEOUT;
        while !differences().is_empty() && cluster.scheduler.now() < deadline && !has_panicked() {
            cluster.scheduler.sleep(OBSERVATION_INTERVAL).await;
        }
        let mut details = differences();
        let facts = self.facts.lock();
        details.extend(feed_consumers_converge::find_unexplained_loss(&self.consumer, &facts));
        details
    }
}
