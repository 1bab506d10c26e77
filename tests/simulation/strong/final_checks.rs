//! The final checks, which run after faults have stopped. They wait for the Raft groups to become
//! healthy, write to every shard, read every key, and capture the contents of every replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::raft::Role;
use coterie_core::shard::command::Action;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, NodeId, ReplicaId};
use coterie_node::raft::report::GroupStatus;
use coterie_test_support::rng::SimRng;

use super::history::{AttemptResult, StrongHistory, StrongRequest};
use super::keys::{KeyCounts, key_in};
use super::keyspaces::{JOURNAL, group_of, keyspace};
use super::monitor::node_group_statuses;
use super::{KEYSPACE, ReplicaContents, StrongObservations, client};
use crate::cluster::SimCluster;
use crate::convergence::read_local_rows_of_group;
use crate::run::has_panicked;

/// Interval at which the groups are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time that the groups may take to become healthy after the nodes have recovered.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of a command on a healthy shard.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of attempts per command.
const MAX_ATTEMPTS: usize = 6;

/// The client ID under which the final checks record their own commands in the history.
const CHECKER_CLIENT: usize = 1000;

/// How long to wait for applied entries to reach the store once the workload has stopped.
const QUIESCE_TIME: Duration = Duration::from_secs(5);

/// The problem that is reported if the cluster has no strong keyspace.
pub(crate) const NO_GROUPS: &str = "no group has been placed";

/// Waits for all Raft groups to become healthy. Returns a description of each problem that remains
/// after `SETTLE_TIMEOUT`.
pub(crate) async fn wait_until_groups_healthy(cluster: &SimCluster) -> Vec<String> {
    wait_for_groups(cluster, SETTLE_TIMEOUT).await
}

/// Like `wait_until_groups_healthy`, with an explicit timeout.
pub(super) async fn wait_for_groups(cluster: &SimCluster, timeout: Duration) -> Vec<String> {
    let deadline = cluster.scheduler.now() + timeout;
    loop {
        let problems = find_group_health_problems(cluster).await;
        if problems.is_empty() || cluster.scheduler.now() >= deadline || has_panicked() {
            return problems;
        }
        cluster.scheduler.sleep(POLL_INTERVAL).await;
    }
}

/// Returns the status of every replica on every running node.
pub(super) async fn replica_statuses(
    cluster: &SimCluster,
) -> BTreeMap<GroupId, Vec<(NodeId, GroupStatus)>> {
    let mut all: BTreeMap<GroupId, Vec<(NodeId, GroupStatus)>> = BTreeMap::new();
    for machine in 0..cluster.spec.machines {
        let Some(session) = cluster.session(machine) else { continue };
        let node = session.node.cluster.initial_gossip_metadata().node_id;
        for status in node_group_statuses(session).await {
            all.entry(status.group).or_default().push((node, status));
        }
    }
    all
}

/// Returns the reasons why the groups are not healthy.
///
/// A healthy group has one leader, and it has exactly the replicas assigned to it by the system
/// group, as many as its keyspace's N. Each of those replicas has applied every committed entry.
pub(crate) async fn find_group_health_problems(cluster: &SimCluster) -> Vec<String> {
    cluster.stop_departed_nodes();
    let states: Vec<_> =
        cluster.running_nodes().iter().map(|node| node.cluster.system_state()).collect();
    let Some(Some(state)) = states.iter().max_by_key(|s| s.as_ref().map(|s| s.epoch())) else {
        return vec!["no node has the state of the system group".to_owned()];
    };
    let mut problems = Vec::new();
    for node in cluster.running_nodes() {
        let serving = node.cluster.readiness();
        if !serving.ready {
            problems.push(format!(
                "{} is not serving: {}",
                node.cluster.initial_gossip_metadata().name,
                serving.reason
            ));
        }
    }
    // Compare only the parts of the system state that affect the Raft groups. Reap floors (the
    // tombstone GC thresholds) are left out, because they advance continuously.
    let group_state = |system: &SystemState| {
        let keyspaces: Vec<Keyspace> = system.keyspaces().cloned().collect();
        (
            system.members().clone(),
            keyspaces,
            system.groups().clone(),
            system.partition_map().clone(),
        )
    };
    let decided = Some(group_state(state));
    if states.iter().any(|other| other.as_deref().map(group_state) != decided) {
        problems.push("nodes disagree on the state of the system group".to_owned());
    }
    if state.groups().is_empty() {
        problems.push(NO_GROUPS.to_owned());
    }
    problems.extend(find_placement_problems(state));
    let statuses = replica_statuses(cluster).await;
    for (group, placement) in state.groups() {
        let replicas = statuses.get(group).map(Vec::as_slice).unwrap_or_default();
        problems.extend(find_group_problem(*group, &placement.replicas, replicas));
    }
    problems
}

/// Returns a problem for each shard that is not placed on as many distinct nodes as its keyspace's
/// replication factor requires, or that still has to move.
fn find_placement_problems(state: &SystemState) -> Vec<String> {
    let mut problems = Vec::new();
    for keyspace in state.keyspaces() {
        let expected = state.members().len().min(keyspace.replication.factor as usize);
        for group in keyspace.groups() {
            let placement = state.groups().get(&group);
            let counts = placement.map(|placed| (placed.replicas.len(), placed.nodes().len()));
            let is_moving = placement.is_some_and(|placed| placed.is_moving());
            if is_moving || counts != Some((expected, expected)) {
                problems.push(format!("group {group} needs {expected} replicas: {placement:?}"));
            }
        }
    }
    problems
}

/// Returns the reason why one group is not healthy, if any.
pub(super) fn find_group_problem(
    group: GroupId,
    placed: &BTreeMap<ReplicaId, NodeId>,
    replicas: &[(NodeId, GroupStatus)],
) -> Option<String> {
    let leaders: Vec<_> = replicas.iter().filter(|(_, s)| s.role == Role::Leader).collect();
    let [(_, leader)] = leaders.as_slice() else {
        return Some(format!("group {group} has {} leaders: {replicas:?}", leaders.len()));
    };
    let voters: BTreeSet<ReplicaId> =
        leader.replicas.iter().filter(|(_, _, is_voter)| *is_voter).map(|(id, ..)| *id).collect();
    if voters != placed.keys().copied().collect() || leader.replicas.len() != voters.len() {
        return Some(format!("group {group} does not match its placement {placed:?}: {leader:?}"));
    }
    for (replica, node) in placed {
        let status =
            replicas.iter().find(|(host, status)| host == node && status.replica == *replica);
        let Some((_, status)) = status else {
            return Some(format!("replica {replica} of group {group} is not running on {node}"));
        };
        if status.installing || status.applied != leader.commit {
            return Some(format!("group {group}: {status:?} is behind {leader:?}"));
        }
    }
    None
}

/// Writes to every shard, reads every key and captures the contents of every replica.
pub(crate) async fn collect_final_state(
    cluster: &SimCluster,
    history: &StrongHistory,
    keys: KeyCounts,
    rng: &mut SimRng,
    evidence: &mut StrongObservations,
) {
    // If some groups are unhealthy, try each read only once and skip the writes. The unhealthy
    // groups are already reported as failures, and every further attempt on them would only wait
    // until it times out.
    let max_attempts = if evidence.unhealthy_groups.is_empty() { MAX_ATTEMPTS } else { 1 };
    let names = [KEYSPACE].into_iter().chain(keys.has_journal.then_some(JOURNAL));
    let names = names.filter(|_| max_attempts > 1);
    let shards: Vec<_> = names.flat_map(|name| one_key_per_shard(cluster, name)).collect();
    for (group, key) in shards {
        let value = Bytes::from_static(b"served");
        let request = StrongRequest::Write(vec![(key, Action::Put(value))]);
        if let Err(result) = retry_until_served(cluster, history, request, rng, max_attempts).await
        {
            evidence.failed_requests.push(format!("group {group} rejects writes: {result}"));
        }
    }
    for key in keys.all_command_targets().iter().flat_map(|target| target.keys()) {
        let request = StrongRequest::Read(key.clone(), Consistency::Linearizable);
        if let Err(result) = retry_until_served(cluster, history, request, rng, max_attempts).await
        {
            evidence.failed_requests.push(format!("{key} cannot be read: {result}"));
        }
    }
    cluster.scheduler.sleep(QUIESCE_TIME).await;
    // Wait for the groups to be healthy again. Leadership may just have moved back to a group's
    // preferred node, and followers take up to one heartbeat to learn of that. A delayed command
    // may also have started another move.
    evidence.unhealthy_groups.extend(wait_until_groups_healthy(cluster).await);
    let deadline = cluster.scheduler.now() + QUIESCE_TIME;
    loop {
        evidence.replica_contents =
            read_replica_contents(cluster, &mut evidence.unhealthy_groups).await;
        if replicas_agree(&evidence.replica_contents) || cluster.scheduler.now() >= deadline {
            break;
        }
        // The difference between the replicas may be temporary: the expiry of values adds new log
        // entries in the background, and the store lags behind the applied index. Wait and compare
        // again.
        cluster.scheduler.sleep(POLL_INTERVAL).await;
    }
    evidence.commands = history.commands();
}

/// Sends a request to random nodes until it succeeds.
async fn retry_until_served(
    cluster: &SimCluster,
    history: &StrongHistory,
    request: StrongRequest,
    rng: &mut SimRng,
    max_attempts: usize,
) -> Result<(), String> {
    let mut last_error = "no node is running".to_owned();
    for _ in 0..max_attempts {
        let running = cluster.running_machines();
        if running.is_empty() {
            break;
        }
        let machine = running[rng.random_index(running.len())];
        let command = history.add_command(CHECKER_CLIENT, None, request.clone());
        match client::send_command(cluster, history, command, machine, COMMAND_TIMEOUT).await {
            Some(AttemptResult::Written(..) | AttemptResult::Read(_)) => return Ok(()),
            result => last_error = format!("{result:?}"),
        }
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
    Err(last_error)
}

/// Returns one key in each shard of a keyspace. None of these keys is used by the clients.
fn one_key_per_shard(cluster: &SimCluster, name: &str) -> BTreeMap<GroupId, Key> {
    const MAX_KEYS: usize = 10_000;
    let shards = keyspace(cluster, name).groups().count();
    let mut keys = BTreeMap::new();
    for number in 0..MAX_KEYS {
        let key = key_in(name, &format!("served-{number}"));
        keys.entry(group_of(cluster, &key)).or_insert(key);
        if keys.len() == shards {
            break;
        }
    }
    keys
}

/// Returns whether all replicas of each group have the same contents.
fn replicas_agree(copies: &[ReplicaContents]) -> bool {
    let mut firsts: BTreeMap<GroupId, &ReplicaContents> = BTreeMap::new();
    copies.iter().all(|copy| {
        let first = *firsts.entry(copy.group).or_insert(copy);
        first.applied == copy.applied && first.rows == copy.rows
    })
}

async fn read_replica_contents(
    cluster: &SimCluster,
    failures: &mut Vec<String>,
) -> Vec<ReplicaContents> {
    let mut copies = Vec::new();
    for machine in 0..cluster.spec.machines {
        let Some(session) = cluster.session(machine) else { continue };
        let node = session.node.cluster.initial_gossip_metadata().node_id;
        let placed = session.node.cluster.system_state();
        for status in node_group_statuses(session.clone()).await {
            let group = status.group;
            let replica = status.replica;
            let applied = status.applied;
            let placement = placed.as_ref().and_then(|state| state.groups().get(&group));
            if placement.is_none_or(|placement| !placement.replicas.contains_key(&replica)) {
                continue;
            }
            match read_local_rows_of_group(&session.node, group) {
                Ok(rows) => copies.push(ReplicaContents { group, replica, node, applied, rows }),
                Err(error) => {
                    failures.push(format!("n{machine} failed to read group {group}: {error}"))
                }
            }
        }
    }
    copies
}
