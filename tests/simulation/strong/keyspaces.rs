//! The strong keyspaces of a run: how they are created, and how they change during the run.
//!
//! | Keyspace | Shards | Purpose |
//! |---|---|---|
//! | `ledger` | 1 to 32 | Most keys of the workload, and the watch |
//! | `journal` | 1 | The other keys, including a pair of untagged keys that is written atomically |
//! | `scratch` | 1 to 8 | Repeatedly filled, dropped and created again |
//!
//! Each keyspace has its own replication factor. Only `ledger` exists in every run.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::cluster::system::keyspace::{
    Keyspace, KeyspaceOptions, Mode, ReplicationOptions,
};
use coterie_core::load::limits::LimitOptions;
use coterie_core::types::{GroupId, Key, MergeStrategy};
use coterie_test_support::rng::SimRng;

use super::keys::keyspace_of;
use super::{KEYSPACE, final_checks};
use crate::cluster::SimCluster;
use crate::keyspaces::keyspace_is_on_all_nodes;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::wait_until;

/// The keyspace with a single shard.
pub(crate) const JOURNAL: &str = "journal";

/// The keyspace that is dropped and created again.
const SCRATCH: &str = "scratch";

/// The maximum time that creating a keyspace may take in the absence of faults.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a strong keyspace. `None` selects the cluster's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyspaceSpec {
    pub(crate) name: &'static str,
    pub(crate) shards: Option<u32>,
    pub(crate) factor: Option<u32>,
}

impl KeyspaceSpec {
    fn random(name: &'static str, shards: &[u32], nodes: usize, rng: &mut SimRng) -> KeyspaceSpec {
        let shards = Some(rng.pick(shards));
        KeyspaceSpec { name, shards, factor: Some(random_factor(nodes, rng)) }
    }

    /// Returns the command that creates the keyspace.
    pub(crate) fn create_command(self) -> SystemCommand {
        SystemCommand::CreateKeyspace {
            name: self.name.to_owned(),
            mode: Mode::Strong,
            merge: MergeStrategy::Lww,
            shards: self.shards,
            options: KeyspaceOptions {
                replication: self.factor.map(replication_options).unwrap_or_default(),
                ..Default::default()
            },
        }
    }
}

/// The strong keyspaces that a random run starts with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyspaceLayout {
    pub(crate) ledger: KeyspaceSpec,
    pub(crate) journal: Option<KeyspaceSpec>,
    pub(crate) scratch: Option<KeyspaceSpec>,
    /// The number of nodes that the cluster has at least, which limits the replication factors.
    pub(crate) min_nodes: usize,
}

impl KeyspaceLayout {
    pub(crate) fn random(min_nodes: usize, rng: &SimRng) -> KeyspaceLayout {
        let mut rng = rng.fork("strong keyspaces");
        let ledger = KeyspaceSpec::random(KEYSPACE, &[1, 2, 4, 8, 16, 32], min_nodes, &mut rng);
        let journal = KeyspaceSpec::random(JOURNAL, &[1], min_nodes, &mut rng);
        let scratch = random_scratch_spec(min_nodes, &mut rng);
        let journal = rng.chance(600).then_some(journal);
        let scratch = rng.chance(400).then_some(scratch);
        KeyspaceLayout { ledger, journal, scratch, min_nodes }
    }

    /// Returns the keyspaces that exist for the whole run.
    pub(crate) fn permanent(self) -> impl Iterator<Item = KeyspaceSpec> {
        [self.ledger].into_iter().chain(self.journal)
    }

    /// Creates the keyspaces and waits until all their Raft groups are healthy.
    pub(crate) async fn create(self, cluster: &SimCluster, rng: &mut SimRng) {
        let specs: Vec<KeyspaceSpec> = self.permanent().chain(self.scratch).collect();
        create_keyspaces(cluster, &specs, rng).await;
        if self.scratch.is_some() {
            // This keyspace was created last, so only its successors have higher IDs.
            cluster.steps.expect_drops_from(keyspace(cluster, SCRATCH).id);
        }
    }
}

fn random_scratch_spec(nodes: usize, rng: &mut SimRng) -> KeyspaceSpec {
    KeyspaceSpec::random(SCRATCH, &[1, 2, 4, 8], nodes, rng)
}

/// Picks a replication factor of at most `nodes`. Three is the most likely.
pub(crate) fn random_factor(nodes: usize, rng: &mut SimRng) -> u32 {
    let factor: u32 = rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5]);
    factor.min(u32::try_from(nodes).expect("clusters are small"))
}

fn replication_options(factor: u32) -> ReplicationOptions {
    ReplicationOptions { factor: Some(factor), read_quorum: None, write_quorum: None }
}

/// Creates [`KEYSPACE`] with the default settings and waits until its Raft groups are healthy.
pub(crate) async fn create_strong_keyspace(cluster: &SimCluster, rng: &mut SimRng) {
    let spec = KeyspaceSpec { name: KEYSPACE, shards: None, factor: None };
    create_keyspaces(cluster, &[spec], rng).await;
}

/// Creates strong keyspaces and waits until all Raft groups are healthy.
pub(crate) async fn create_keyspaces(
    cluster: &SimCluster,
    specs: &[KeyspaceSpec],
    rng: &mut SimRng,
) {
    let machine = rng.random_index(cluster.running_nodes().len());
    let node = cluster.running_nodes()[machine].clone();
    for spec in specs {
        let created = node.cluster.propose(spec.create_command().forced_if(true)).await;
        assert!(created.is_ok(), "failed to create {spec:?}: {created:?}");
        let is_known = || keyspace_is_on_all_nodes(cluster, spec.name);
        assert!(wait_until(cluster, CREATE_TIMEOUT, is_known).await, "{spec:?} did not spread");
    }
    let problems = final_checks::wait_for_groups(cluster, CREATE_TIMEOUT).await;
    assert!(problems.is_empty(), "the groups of {specs:?} did not become healthy: {problems:?}");
    cluster.log(format_args!("{specs:?} created by {machine}"));
}

/// Returns the newest keyspace with this name that any running node knows.
pub(crate) fn keyspace(cluster: &SimCluster, name: &str) -> Keyspace {
    let nodes = cluster.running_nodes();
    let states = nodes.iter().filter_map(|node| node.cluster.system_state());
    let known = states.filter_map(|state| state.keyspace_named(name).cloned());
    known.max_by_key(|keyspace| keyspace.id).expect("a running node knows the keyspace")
}

/// Returns the Raft group that stores `key`, in the keyspace that [`keyspace_of`] selects.
pub(crate) fn group_of(cluster: &SimCluster, key: &Key) -> GroupId {
    keyspace(cluster, keyspace_of(key)).group_for_key(key).expect("the keyspace is strong")
}

/// Changes the replication factor of a strong keyspace. Retries, each time on the next node, and
/// returns whether the change was acknowledged.
pub(crate) async fn change_factor(
    cluster: Arc<SimCluster>,
    name: &'static str,
    factor: u32,
) -> bool {
    const MAX_ATTEMPTS: usize = 20;
    let _pending = cluster.pending_change_guard();
    let replication = replication_options(factor);
    let limits = LimitOptions::default();
    let alter = SystemCommand::AlterKeyspace {
        name: name.to_owned(),
        options: KeyspaceOptions { replication, limits, ..Default::default() },
    };
    for attempt in 0..MAX_ATTEMPTS {
        if propose(&cluster, attempt % cluster.spec.machines, alter.clone()).await {
            return true;
        }
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
    false
}

/// Changes the feed settings of [`KEYSPACE`], and waits until all nodes know them.
pub(crate) async fn alter_feed(cluster: &SimCluster, feed: FeedOptions) {
    let expected = feed.apply_to(keyspace(cluster, KEYSPACE).feed);
    let alter = SystemCommand::AlterKeyspace {
        name: KEYSPACE.to_owned(),
        options: KeyspaceOptions { feed, ..Default::default() },
    };
    assert!(propose(cluster, 0, alter).await, "failed to set {feed:?}");
    let is_known = || {
        cluster.running_nodes().iter().all(|node| {
            let state = node.cluster.system_state();
            state.and_then(|state| Some(state.keyspace_named(KEYSPACE)?.feed)) == Some(expected)
        })
    };
    assert!(wait_until(cluster, CREATE_TIMEOUT, is_known).await, "{feed:?} did not spread");
}

/// Proposes a system command through `machine`, and returns whether it was acknowledged.
async fn propose(cluster: &SimCluster, machine: usize, command: SystemCommand) -> bool {
    let Some(mut session) = cluster.session(machine) else { return false };
    let node = session.node.clone();
    let description = format!("{command:?}");
    let result = tokio::select! {
        biased;
        () = session.wait_for_crash() => return false,
        result = node.cluster.propose(command.forced_if(true)) => result,
    };
    cluster.log(format_args!("{machine} {description}: {result:?}"));
    result.is_ok()
}

/// Writes to the scratch keyspace, drops it and creates it with other settings, repeatedly for
/// `duration`. Any step may fail. The final checks look for remains of the dropped keyspaces.
pub(crate) async fn run_scratch_client(
    cluster: Arc<SimCluster>,
    min_nodes: usize,
    duration: Duration,
    mut rng: SimRng,
) {
    const WRITES_PER_ROUND: usize = 6;
    let machines = cluster.spec.machines;
    let until = cluster.scheduler.now() + duration;
    while cluster.scheduler.now() < until {
        let pause_ms = rng.pick(&[10, 500, 3000]);
        let mut writes = tokio::task::JoinSet::new();
        for number in 0..WRITES_PER_ROUND {
            let Some(session) = cluster.session(rng.random_index(machines)) else { continue };
            let value = Bytes::from(format!("v{}", cluster.plaintext_marker_suffix()));
            let options = RequestOptions { keyspace: Some(SCRATCH.into()), ..Default::default() };
            let key = Key::from(format!("k{number}"));
            writes.spawn(async move { session.node.put(key, value, options).await });
        }
        // After a short pause, the drop races with the writes and with the groups' first elections.
        cluster.scheduler.sleep(Duration::from_millis(pause_ms)).await;
        let drop = SystemCommand::DropKeyspace { name: SCRATCH.to_owned() };
        propose(&cluster, rng.random_index(machines), drop).await;
        cluster.scheduler.sleep(Duration::from_millis(rng.pick(&[0, 0, 2000]))).await;
        let create = random_scratch_spec(min_nodes, &mut rng).create_command();
        propose(&cluster, rng.random_index(machines), create).await;
    }
}
