//! Keeps a starting node unready until it has caught up with the Raft leaders that it can reach.
//!
//! A supervisor that restarts the next node as soon as this one is ready would otherwise leave
//! groups without a usable majority.
//!
//! The node first waits until it has reached any other member. Until then, it cannot distinguish an
//! outage from a mistake in its own configuration, which a rollout would spread to all nodes.
//!
//! After that, it waits without a limit only for a leader that it knows. It waits
//! [`CONTACT_TIMEOUT`] for unknown leaders and missing quorums, and never for another node's
//! readiness, so a cold start and a cut-off region cannot deadlock. The wait applies only at startup:
//! a node that falls behind later stays ready, because it can still forward requests to the leaders.
//!
//! The same applies to the repair of salvaged partitions and shards. It may depend on a node that
//! never returns, and must not take the intact ones out of service until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::plant;
use coterie_core::types::GroupId;
use coterie_proto::v1::ReplicaReport;

use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::health::replicas::group_of;
use crate::overview::join_names;
use crate::service::cluster::reachable_members;
use crate::service::report::ReportService;

/// How long a starting node waits to learn about leaders and to connect to quorums. It then becomes
/// ready without them, because it can still serve some keys and levels.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a node that has reached no other member repeats its warning.
const ISOLATION_LOG_INTERVAL: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a starting node waits for.
enum Obstacle {
    /// The node is receiving data, which may take any time.
    CatchingUp(String),
    /// The node lacks contact with other nodes, which may be down.
    NoContact(String),
}

/// The replicas that have caught up since the node started, by group and replica ID.
///
/// A replica has to catch up only once. The replicas of a busy group often fall behind briefly, so
/// requiring them to stay caught up could extend the wait for unreachable nodes indefinitely.
#[derive(Default)]
struct CaughtUpReplicas(BTreeSet<(GroupId, u64)>);

impl CaughtUpReplicas {
    /// Records `report`, and returns whether the replica has caught up and has not lost its rows
    /// since then.
    fn observe(&mut self, report: &ReplicaReport) -> bool {
        let replica = (group_of(report), report.replica);
        if report.caught_up {
            self.0.insert(replica);
        } else if report.needs_snapshot {
            self.0.remove(&replica);
        }
        self.0.contains(&replica)
    }
}

/// Updates [`ClusterComponents::startup_wait`] until the node has caught up, and then clears it.
pub(super) async fn wait_until_caught_up(dispatcher: Arc<Dispatcher>, reports: Arc<ReportService>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let env = &attached.ownership.env;
    wait_for_first_contact(attached).await;
    let mut deadline = env.now() + CONTACT_TIMEOUT;
    let mut caught_up = CaughtUpReplicas::default();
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
        *attached.lifecycle.startup_wait.lock() = Some(reason);
        env.sleep_until(env.now() + POLL_INTERVAL).await;
    }
    *attached.lifecycle.startup_wait.lock() = None;
}

/// Waits until the node reaches another member, is the only member, or is resumed by an operator.
async fn wait_for_first_contact(attached: &ClusterComponents) {
    let env = &attached.ownership.env;
    let overdue_at = env.now() + CONTACT_TIMEOUT;
    let mut next_warning_at = overdue_at;
    while is_isolated(attached) && !attached.lifecycle.may_serve_alone.load(Ordering::Relaxed) {
        if env.now() >= overdue_at {
            let reason = describe_isolation(attached);
            if env.now() >= next_warning_at {
                tracing::warn!("not ready: {reason}");
                next_warning_at = env.now() + ISOLATION_LOG_INTERVAL;
            }
            *attached.lifecycle.startup_wait.lock() = Some(reason);
        }
        env.sleep_until(env.now() + POLL_INTERVAL).await;
    }
}

/// Returns whether the cluster has other members, and none of them is up and connected.
fn is_isolated(attached: &ClusterComponents) -> bool {
    let local_id = attached.ownership.local_id;
    // `other_members` would omit a member whose previous address this node now has.
    attached.members.member_set().iter().any(|(node, _)| node != local_id)
        && reachable_members(attached).iter().all(|node| *node == local_id)
}

fn describe_isolation(attached: &ClusterComponents) -> String {
    let error = attached.lifecycle.contact_error.lock().clone();
    let error = error.map(|error| format!(" (last error: {error})")).unwrap_or_default();
    format!(
        "this node has reached no other member since it started{error}; if they are running, check \
         this node's certificates, addresses and firewall (TCP and UDP); otherwise start them, or \
         run `coterie node resume` to use this node alone"
    )
}

/// Returns the condition that the node is still waiting for, and updates `caught_up`.
async fn find_obstacle(
    attached: &ClusterComponents,
    reports: &ReportService,
    caught_up: &mut CaughtUpReplicas,
) -> Option<Obstacle> {
    let gateway = &attached.groups.gateway;
    let local = &attached.ownership.replica;
    let replicas = gateway.replica_reports().await;
    // A node that has lost its data learns its new replicas only when it is admitted again.
    let has_partial_loss = local.health.has_partial_loss();
    let has_replicas = has_partial_loss || local.has_all_data();
    let Some(state) = gateway.durable_system_state().filter(|_| has_replicas) else {
        return Some(Obstacle::CatchingUp("receiving this node's data".to_owned()));
    };
    // A node that cannot write cannot catch up, but it still serves reads and frees space.
    if local.health.is_disk_full() {
        return None;
    }
    let replicas: BTreeMap<_, _> = replicas.iter().map(|it| (group_of(it), it)).collect();
    let local_id = attached.ownership.local_id;
    let shards = state.groups().iter().filter(|(_, group)| group.replica_on(local_id).is_some());
    let reaches_all = attached.topology.load().members.is_subset(&reachable_members(attached));
    let mut unrepaired = Vec::new();
    let mut behind = Vec::new();
    let mut leaderless = Vec::new();
    for group in shards.map(|(id, _)| *id).chain([GroupId::SYSTEM]) {
        match replicas.get(&group) {
            Some(replica) if caught_up.observe(replica) => {}
            Some(replica) if replica.suspect && !reaches_all => {
                unrepaired.push(state.group_name(group))
            }
            Some(replica) if replica.has_leader => behind.push(state.group_name(group)),
            _ => leaderless.push(state.group_name(group)),
        }
    }
    plant!(ReadyBeforeCatchingUp, behind.clear());
    if !behind.is_empty() {
        let reason = format!("catching up with the leader of {}", join_names(&behind));
        return Some(Obstacle::CatchingUp(reason));
    }
    if has_partial_loss {
        let reason = attached.quorum.refill.describe_refill();
        return Some(match reaches_all {
            true => Obstacle::CatchingUp(reason),
            false => Obstacle::NoContact(reason),
        });
    }
    let quorums = reports.partition_availability()?;
    let available = quorums.readable.min(quorums.writable);
    let reason = if available < quorums.partitions && gateway.formation_progress().is_none() {
        format!("waiting for a quorum: {quorums}")
    } else if !leaderless.is_empty() {
        format!("waiting for the leader of {}", join_names(&leaderless))
    } else if !unrepaired.is_empty() {
        format!("waiting for an intact replica of {}", join_names(&unrepaired))
    } else {
        return None;
    };
    Some(Obstacle::NoContact(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_stays_caught_up_until_it_is_replaced_or_loses_its_rows() {
        let behind = |replica| ReplicaReport { replica, ..ReplicaReport::default() };
        let mut replicas = CaughtUpReplicas::default();
        assert!(!replicas.observe(&behind(1)));
        assert!(replicas.observe(&ReplicaReport { caught_up: true, ..behind(1) }));
        assert!(replicas.observe(&behind(1)));
        assert!(!replicas.observe(&behind(2)));
        assert!(!replicas.observe(&ReplicaReport { needs_snapshot: true, ..behind(1) }));
        assert!(!replicas.observe(&behind(1)));
    }
}
