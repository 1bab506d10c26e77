//! Looks for what nodes still hold of dropped keyspaces and of replicas that were removed.

use std::time::Duration;

use coterie_core::types::GroupId;

use super::monitor::node_group_statuses;
use crate::cluster::{Session, SimCluster};
use crate::run::has_panicked;

/// How long nodes may take to remove a replica once the Raft groups are healthy.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until no node has leftovers. Returns a description of each one that remains after
/// `REMOVAL_TIMEOUT`.
pub(crate) async fn wait_until_removed(cluster: &SimCluster) -> Vec<String> {
    let deadline = cluster.scheduler.now() + REMOVAL_TIMEOUT;
    loop {
        let mut leftovers = Vec::new();
        for machine in 0..cluster.spec.machines {
            let Some(session) = cluster.session(machine) else { continue };
            let found = find_on_node(cluster, session).await;
            leftovers.extend(found.iter().map(|what| format!("n{machine} still has {what}")));
        }
        if leftovers.is_empty() || cluster.scheduler.now() >= deadline || has_panicked() {
            return leftovers;
        }
        cluster.scheduler.sleep(POLL_INTERVAL).await;
    }
}

/// Checks one node for traces of every group that ever existed and is not placed on that node.
async fn find_on_node(cluster: &SimCluster, session: Session) -> Vec<String> {
    let running = node_group_statuses(session.clone()).await;
    let node = &session.node;
    let (Some(state), Ok(store)) = (node.cluster.system_state(), node.store()) else {
        return Vec::new();
    };
    let node_id = node.cluster.initial_gossip_metadata().node_id;
    let mut leftovers = Vec::new();
    for group in cluster.steps.observed_groups() {
        let placement = state.groups().get(&group);
        let is_dropped = !state.keyspaces().any(|keyspace| keyspace.id == group.keyspace);
        let is_placed = placement.is_some_and(|placement| placement.nodes().contains(&node_id));
        if group == GroupId::SYSTEM || (is_placed && !is_dropped) {
            continue;
        }
        let has_rows = |location| store.scan(location, None, 1).is_ok_and(|p| !p.rows.is_empty());
        let traces = [
            (placement.is_some() && is_dropped, "a placement"),
            (store.has_keyspace(group.keyspace) && is_dropped, "the keyspace"),
            (running.iter().any(|status| status.group == group), "a running replica"),
            (cluster.steps.has_durable_log(node_id, group), "the Raft log"),
            (has_rows(group.data_location()), "rows"),
            (has_rows(group.elements_location()), "elements"),
            (has_rows(group.sessions_location()), "sessions"),
            (has_rows(group.feed_location()), "the change feed"),
        ];
        let found = traces.into_iter().filter(|(is_present, _)| *is_present);
        let origin = if is_dropped { "dropped" } else { "moved" };
        leftovers.extend(found.map(|(_, what)| format!("{what} of the {origin} group {group}")));
    }
    leftovers
}
