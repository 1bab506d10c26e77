//! Administration of Raft groups: status, leadership transfer, resetting their time, and the forced
//! recovery of groups that have permanently lost their majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::types::{GroupId, NodeId};
use futures_util::future::join_all;

use crate::dispatcher::ClusterComponents;
use crate::raft::events::DriverEvent;
use crate::raft::report::GroupStatus;
use crate::replica::LocalNode;
use crate::service::cluster::ClusterService;
use crate::shard::coordinator::reset_group_time;
use crate::topology::Topology;

/// How long resetting the time waits for the groups. It is long enough for an election.
const RESET_TIME_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a forced recovery waits for rolled-back nodes to register with the system group.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(4);

/// Reports on the local Raft replicas, transfers leadership and recovers groups.
pub struct RaftAdminService {
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
}

impl RaftAdminService {
    /// Returns the status of each Raft group with a replica on this node, ordered by group ID.
    pub async fn group_statuses(&self) -> Vec<GroupStatus> {
        match self.cluster.attached() {
            Some(attached) => attached.groups.gateway.group_statuses().await,
            None => Vec::new(),
        }
    }

    /// Transfers leadership of a group from this node to another node.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined. [`RequestError::Rejected`] if this
    /// node is not the leader or the target is not a voter. [`RequestError::NoLeader`] while a
    /// transfer to a different node is in progress.
    pub async fn transfer_leader(&self, group: GroupId, to: NodeId) -> Result<(), RequestError> {
        self.cluster
            .require_cluster_components()?
            .groups
            .gateway
            .transfer_leadership(group, to)
            .await
    }

    /// Sets the time of every shard's group back to the confirmed time if it is in the future,
    /// and returns the groups that changed. Revisions are not affected.
    ///
    /// # Errors
    /// The error of the first group that could not be reached. The other groups are reset anyway,
    /// and the call is safe to repeat.
    pub async fn reset_time(&self) -> Result<Vec<GroupId>, RequestError> {
        let client = &self.cluster.require_cluster_components()?.groups.client;
        let state = self.cluster.require_system_state()?;
        let deadline = self.local.env.now() + RESET_TIME_TIMEOUT;
        let resets = state.groups().keys().map(|group| reset_group_time(client, *group, deadline));
        let results = join_all(resets).await;
        let mut changed = Vec::new();
        for (group, result) in state.groups().keys().zip(results) {
            changed.extend(result?.then_some(*group));
        }
        Ok(changed)
    }

    /// Forces the recovery of Raft groups that have lost their majority, by restarting them from
    /// this node's replicas.
    ///
    /// Writes that reached only other nodes are lost, even if they were acknowledged. Run this on
    /// the surviving node with the most up-to-date Raft log. The call returns as soon as the
    /// recovery is committed, and the groups resume serving requests only later.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if a group can still make progress, has no complete replica on
    /// this node, or is already being recovered from another node. Otherwise the same as
    /// [`ClusterService::propose`].
    pub async fn recover_groups(&self, groups: &BTreeSet<GroupId>) -> Result<(), RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        if !groups.contains(&GroupId::SYSTEM) {
            self.wait_for_registrations(attached).await?;
        }
        let state = self.cluster.require_system_state()?;
        let statuses = self.group_statuses().await.into_iter();
        let local_groups: BTreeMap<GroupId, GroupStatus> =
            statuses.map(|status| (status.group, status)).collect();
        let node = self.local.identity.node_id();
        for group in groups {
            let blocker = match local_groups.get(group) {
                None => Some(
                    "this node has no replica of it; run the command on a node that \
                     has one"
                        .to_owned(),
                ),
                Some(status) => reason_to_refuse_recovery(attached, &state, node, status),
            };
            if let Some(blocker) = blocker {
                let name = state.group_name(*group);
                let reason = format!("cannot recover group {name} from this node: {blocker}");
                return Err(RequestError::Rejected { reason });
            }
        }
        // Recover the system group first, because the recovery of every other group must be
        // committed through the system group.
        if groups.contains(&GroupId::SYSTEM) {
            attached.groups.gateway.push_event(DriverEvent::RecoverSystem);
        }
        let with_generation =
            |group: &GroupId| Some((*group, state.groups().get(group)?.generation));
        let groups: BTreeMap<GroupId, u64> = groups.iter().filter_map(with_generation).collect();
        if !groups.is_empty() {
            self.cluster.propose(SystemCommand::RecoverGroups { node, groups }).await?;
        }
        Ok(())
    }

    /// Waits until the live nodes that were rolled back have registered again. A registration gives
    /// the node's replicas new IDs, which would invalidate a recovery that was committed before it.
    async fn wait_for_registrations(
        &self,
        attached: &ClusterComponents,
    ) -> Result<(), RequestError> {
        let is_done = |topology: &Topology| topology.reincarnated.is_disjoint(&topology.up);
        tokio::select! { biased;
            _ = attached.topology.wait_until(is_done) => Ok(()),
            () = self.local.env.sleep_until(self.local.env.now() + REGISTRATION_TIMEOUT) => {
                Err(RequestError::not_serving(
                    "nodes that were rolled back have not registered with the system group yet; \
                     recover the system group if it has no leader, and retry",
                ))
            }
        }
    }
}

/// Returns the reason why the group must not be recovered from this node, if there is one.
fn reason_to_refuse_recovery(
    attached: &ClusterComponents,
    state: &SystemState,
    local_id: NodeId,
    status: &GroupStatus,
) -> Option<String> {
    if let Some(leader) = status.leader {
        return Some(format!("it still has a leader, node {}", state.node_name(leader)));
    }
    if status.has_majority {
        return Some("a majority of its replicas is still up".to_owned());
    }
    if status.installing {
        return Some("the local replica has only part of a snapshot".to_owned());
    }
    // Reject the request if the group has already been force-recovered from another node that is
    // up. The checks above do not detect this, because the local replica still appears leaderless
    // until the recovered replica contacts it.
    let survivor = state.groups().get(&status.group)?.survivor?;
    let knows_survivor = status.replicas.iter().any(|(replica, ..)| *replica == survivor);
    let up = attached.topology.load().up.clone();
    let mut others = up.into_iter().filter(|node| *node != local_id && !knows_survivor);
    let other = others.find(|node| state.groups()[&status.group].is_recovered_from(*node))?;
    Some(format!("it is already being recovered from node {other}"))
}
