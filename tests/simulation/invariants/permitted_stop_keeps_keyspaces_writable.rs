//! Whenever `status` or the stop check says that a node may stop, stopping it leaves every keyspace
//! writable at its default level within the failover time, apart from the keyspaces that they name.
//!
//! `status` permits a stop if it reports `ok`, or claims that the cluster survives the loss of a
//! node. The writes go through every other node that is ready, so the invariant also requires that a
//! ready node serves requests.
//!
//! This cannot be checked from a history, so [`probe`] performs the stop. It assumes that no new
//! fault is injected while it runs. Faults that already exist are what the claims must account for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::types::Key;
use coterie_node::service::Node;
use coterie_proto::v1::{CheckStopRequest, KeyspaceOutage, OverviewRequest, StopCheck};
use futures_util::future::join_all;

use super::Violation;
use crate::cluster::SimCluster;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestError, RequestOptions};

pub(crate) const NAME: &str = "permitted_stop_keeps_keyspaces_writable";

/// The time within which writes must succeed again. It allows for several split votes.
const FAILOVER_TIME: Duration = Duration::from_secs(10);

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The number of keys from which one is chosen for each partition or shard.
const CANDIDATE_KEYS: usize = 256;

/// The result of [`probe`].
#[derive(Debug, Default)]
pub(crate) struct StopProbe {
    /// Whether the stop was permitted. The node is then no longer running.
    pub(crate) stopped: bool,
    pub(crate) violations: Vec<Violation>,
}

/// Runs the stop check on a machine's own node, accepting unavoidable outages. Returns `None` if
/// the node is not running or cannot run the check.
pub(crate) async fn check_stop(cluster: &SimCluster, machine: usize) -> Option<StopCheck> {
    let mut session = cluster.session(machine)?;
    let node = Arc::clone(&session.node);
    let request = CheckStopRequest { node: String::new(), allow_unavoidable: true };
    tokio::select! { biased;
        () = session.wait_for_crash() => None,
        check = node.reports.check_stop(&request) => check.ok(),
    }
}

/// Crashes a machine's node if `status` or the stop check permits it, and then checks that the
/// keyspaces are writable.
pub(crate) async fn probe(cluster: &SimCluster, machine: usize) -> StopProbe {
    probe_despite_fault(cluster, machine, &[]).await
}

/// Like [`probe`], while a fault keeps the `impaired` machines from reaching some replicas. They
/// coordinate writes only if no other node is left.
pub(crate) async fn probe_despite_fault(
    cluster: &SimCluster,
    machine: usize,
    impaired: &[usize],
) -> StopProbe {
    let (check, status) =
        tokio::join!(check_stop(cluster, machine), exemptions_in_status(cluster, machine));
    let check = check.filter(|check| check.safe).map(|check| keyspace_names(&check.outages));
    // A keyspace is exempt only if every claim that permits the stop names it.
    let Some(exempt) = check.into_iter().chain(status).reduce(|a, b| &a & &b) else {
        return StopProbe::default();
    };
    cluster.log(format_args!("{machine} may stop, except for {exempt:?}"));
    cluster.crash(machine, UnsyncedDataSurvival::Everything);
    let violations = check_after_stop(cluster, machine, &exempt, impaired).await;
    StopProbe { stopped: true, violations }
}

/// Checks that all keyspaces that are not `exempt` are writable after the permitted stop of a node.
pub(crate) async fn check_after_stop(
    cluster: &SimCluster,
    machine: usize,
    exempt: &BTreeSet<String>,
    impaired: &[usize],
) -> Vec<Violation> {
    let describe = |failure| Violation {
        invariant: NAME,
        detail: format!("n{machine} was permitted to stop, but {failure}"),
    };
    let mut nodes = ready_nodes(cluster, impaired);
    if nodes.is_empty() {
        nodes = ready_nodes(cluster, &[]);
    }
    write_through(cluster, &nodes, exempt).await.into_iter().map(describe).collect()
}

fn ready_nodes(cluster: &SimCluster, excluded: &[usize]) -> Vec<Arc<Node>> {
    let machines = cluster.running_machines().into_iter().filter(|it| !excluded.contains(it));
    // A node that missed its own removal finds out through the removal check, which runs only in
    // real processes.
    let members = machines.filter(|machine| !cluster.is_removed(*machine));
    let nodes = members.filter_map(|machine| Some(cluster.session(machine)?.node));
    nodes.filter(|node| node.cluster.readiness().ready).collect()
}

/// Returns the keyspaces that `status` excludes from its claim, or `None` if it permits no stop.
async fn exemptions_in_status(cluster: &SimCluster, machine: usize) -> Option<BTreeSet<String>> {
    let mut session = cluster.session(machine)?;
    let node = Arc::clone(&session.node);
    let request = OverviewRequest::default();
    let overview = tokio::select! { biased;
        () = session.wait_for_crash() => return None,
        overview = node.reports.cluster_overview(&request) => overview,
    };
    let tolerance = overview.fault_tolerance.unwrap_or_default();
    (overview.health == "ok" || tolerance.node_count > 0)
        .then(|| keyspace_names(&tolerance.outages))
}

pub(crate) fn keyspace_names(outages: &[KeyspaceOutage]) -> BTreeSet<String> {
    outages.iter().map(|outage| outage.keyspace.clone()).collect()
}

/// Writes to the system group and to the partitions and shards of all keyspaces that are not
/// `exempt`. Describes the writes that do not succeed within [`FAILOVER_TIME`].
pub(crate) async fn find_unwritable_keyspaces(
    cluster: &SimCluster,
    exempt: &BTreeSet<String>,
) -> Vec<String> {
    write_through(cluster, &ready_nodes(cluster, &[]), exempt).await
}

async fn write_through(
    cluster: &SimCluster,
    nodes: &[Arc<Node>],
    exempt: &BTreeSet<String>,
) -> Vec<String> {
    let Some(first) = nodes.first() else { return Vec::new() };
    let state = first.cluster.system_state().expect("a ready node has the system state");
    let keyspaces = state.keyspaces().filter(|keyspace| !exempt.contains(&keyspace.name));
    let keys = keyspaces.flat_map(|keyspace| {
        one_key_per_partition(first, keyspace).map(move |key| (keyspace.name.as_str(), key))
    });
    let writes = keys.zip(nodes.iter().cycle()).map(|((keyspace, key), node)| async move {
        let error = write_until_failover_ends(cluster, node, keyspace, &key).await.err()?;
        let coordinator = node.cluster.initial_gossip_metadata().name;
        Some(format!("{key:?} in {keyspace} is not writable through {coordinator}: {error}"))
    });
    let system_write = async {
        if exempt.contains("system") {
            return None;
        }
        let command = SystemCommand::ReportConverged { groups: BTreeMap::new() };
        let error = first.cluster.propose(command).await.err()?;
        Some(format!("the system group is not writable: {error}"))
    };
    let (failures, system_failure) = tokio::join!(join_all(writes), system_write);
    failures.into_iter().chain([system_failure]).flatten().collect()
}

fn one_key_per_partition(node: &Node, keyspace: &Keyspace) -> impl Iterator<Item = Key> + use<> {
    let attached = node.cluster.require_cluster_components().expect("the node is ready");
    let topology = attached.topology.load();
    let with_partition = |key: Key| {
        let shard = keyspace.group_for_key(&key).map(|group| group.shard);
        (shard.unwrap_or_else(|| topology.ring.partition_of(&key)), key)
    };
    let keys = (0..CANDIDATE_KEYS).map(|number| Key::from(format!("stop-probe-{number}")));
    keys.map(with_partition).collect::<BTreeMap<_, _>>().into_values()
}

/// Deletes a key, because every kind of keyspace supports that, and it adds no key to listings.
async fn write_until_failover_ends(
    cluster: &SimCluster,
    node: &Node,
    keyspace: &str,
    key: &Key,
) -> Result<(), RequestError> {
    let deadline = cluster.scheduler.now() + FAILOVER_TIME;
    let options = RequestOptions {
        keyspace: Some(keyspace.into()),
        timeout: Some(ATTEMPT_TIMEOUT),
        ..RequestOptions::default()
    };
    loop {
        match node.delete(key.clone(), options.clone()).await {
            // These errors do not depend on the stop. A local level is invalid in a region that has
            // no replica.
            Ok(_)
            | Err(
                RequestError::UnknownKeyspace { .. }
                | RequestError::KeyspaceRestoring { .. }
                | RequestError::Invalid { field: "level", .. },
            ) => return Ok(()),
            Err(error) if cluster.scheduler.now() >= deadline => return Err(error),
            Err(_) => cluster.scheduler.sleep(RETRY_INTERVAL).await,
        }
    }
}
