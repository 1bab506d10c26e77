//! Keeps a starting node unready until it has caught up with the Raft leaders that it can reach.
//!
//! A supervisor that restarts the next node as soon as this one is ready would otherwise leave
//! groups without a usable majority.
//!
//! The node waits without a limit only for a leader that it knows. It waits [`CONTACT_TIMEOUT`] for
//! unknown leaders and missing quorums, and never for another node's readiness, so a cold start and
//! a cut-off region cannot deadlock. The wait applies only at startup: a node that falls behind
//! later stays ready, because it can still forward requests to the leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::plant;
use coterie_core::types::GroupId;

use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::overview::join_names;
use crate::overview::replicas::group_of;
use crate::service::report::ReportService;

/// How long a starting node waits to learn about leaders and to connect to quorums. It then becomes
/// ready without them, because it can still serve some keys and levels.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a starting node waits for.
enum Obstacle {
    /// The node is receiving data, which may take any time.
    CatchingUp(String),
    /// The node lacks contact with other nodes, which may be down.
    NoContact(String),
}

/// Updates [`ClusterComponents::startup_wait`] until the node has caught up, and then clears it.
pub(super) async fn wait_until_caught_up(dispatcher: Arc<Dispatcher>, reports: Arc<ReportService>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let env = &attached.ownership.env;
    let mut deadline = env.now() + CONTACT_TIMEOUT;
    let mut caught_up = BTreeSet::new();
    loop {
        let reason = match find_obstacle(attached, &reports, &mut caught_up).await {
            Some(Obstacle::CatchingUp(reason)) => {
                // A change of leader while the node catches up must not end the wait.
                deadline = env.now() + CONTACT_TIMEOUT;
                reason
            }
            Some(Obstacle::NoContact(reason)) => {
                let is_awaited = env.now() < deadline;
                plant!(ReadinessWaitsForMajority, let is_awaited = true);
                if !is_awaited {
                    break;
                }
                reason
            }
            None => break,
        };
        *attached.startup_wait.lock() = Some(reason);
        env.sleep_until(env.now() + POLL_INTERVAL).await;
    }
    *attached.startup_wait.lock() = None;
}

/// Returns what the node still waits for, and adds the groups that have caught up to `caught_up`.
///
/// A group has to catch up only once. The replicas of a busy group are briefly behind again and
/// again, which would otherwise extend the wait for unreachable nodes without a limit.
async fn find_obstacle(
    attached: &ClusterComponents,
    reports: &ReportService,
    caught_up: &mut BTreeSet<GroupId>,
) -> Option<Obstacle> {
    let gateway = &attached.groups.gateway;
    let local = &attached.ownership.replica;
    let replicas = gateway.replica_reports().await;
    // A node that has lost its data learns its new replicas only when it is admitted again.
    let Some(state) = gateway.durable_system_state().filter(|_| local.has_all_data()) else {
        return Some(Obstacle::CatchingUp("receiving this node's data".to_owned()));
    };
    // A node that cannot write cannot catch up, but it still serves reads and frees space.
    if local.health.is_disk_full() {
        return None;
    }
    let replicas: BTreeMap<_, _> = replicas.iter().map(|it| (group_of(it), it)).collect();
    let local_id = attached.ownership.local_id;
    let shards = state.groups().iter().filter(|(_, group)| group.replica_on(local_id).is_some());
    let mut behind = Vec::new();
    let mut leaderless = Vec::new();
    for group in shards.map(|(id, _)| *id).chain([GroupId::SYSTEM]) {
        match replicas.get(&group).filter(|replica| replica.has_leader) {
            _ if caught_up.contains(&group) => {}
            Some(replica) if replica.caught_up => {
                caught_up.insert(group);
            }
            Some(_) => behind.push(state.group_name(group)),
            None => leaderless.push(state.group_name(group)),
        }
    }
    plant!(ReadyBeforeCatchingUp, behind.clear());
    if !behind.is_empty() {
        let reason = format!("catching up with the leader of {}", join_names(&behind));
        return Some(Obstacle::CatchingUp(reason));
    }
    let quorums = reports.partition_availability()?;
    let available = quorums.readable.min(quorums.writable);
    let reason = if available < quorums.partitions && gateway.formation_progress().is_none() {
        format!("waiting for a quorum: {quorums}")
    } else if !leaderless.is_empty() {
        format!("waiting for the leader of {}", join_names(&leaderless))
    } else {
        return None;
    };
    Some(Obstacle::NoContact(reason))
}
