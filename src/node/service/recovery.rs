//! Groups that have lost their majority for good, and go on with what this node has of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::raft::gateway::Event;
use crate::node::raft::report::GroupStatus;
use crate::node::service::{Attached, Node};
use crate::protocol::kv::RequestError;
use crate::protocol::system::{SystemCommand, SystemState};
use crate::types::{GroupId, NodeId};

impl Node {
    /// Has groups go on with what this node has of them. Writes that only other nodes had are lost,
    /// acknowledged ones among them. The node should have the log that ends last of all that are
    /// left. Returns once that is decided, and before the groups serve.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] for a group that may still decide by itself, of which this node
    /// has no whole replica, or which goes on with what another node has; else as [`Node::decide`].
    pub async fn recover_groups(&self, groups: &BTreeSet<GroupId>) -> Result<(), RequestError> {
        let attached = self.attached()?;
        let state = self.known_system()?;
        let here = self.groups().await;
        let node = self.local.identity.node_id();
        for group in groups {
            let found = here.iter().find(|status| status.group == *group);
            let obstacle = match found {
                None => Some("it has no replica here".to_owned()),
                Some(status) => obstacle(attached, &state, node, status),
            };
            if let Some(obstacle) = obstacle {
                let reason = format!("group {group} cannot go on with what is here: {obstacle}");
                return Err(RequestError::Rejected { reason });
            }
        }
        if groups.contains(&GroupId::SYSTEM) {
            attached.groups.gateway.push(Event::RecoverSystem);
        }
        let placed = |group: &GroupId| Some((*group, state.groups().get(group)?.generation));
        let groups: BTreeMap<GroupId, u64> = groups.iter().filter_map(placed).collect();
        if !groups.is_empty() {
            self.decide(SystemCommand::RecoverGroups { node, groups }).await?;
        }
        Ok(())
    }
}

/// The reason why a group must not go on with what this node has.
fn obstacle(
    attached: &Attached,
    state: &SystemState,
    own: NodeId,
    status: &GroupStatus,
) -> Option<String> {
    if let Some(leader) = status.leader {
        return Some(format!("node {leader} leads it"));
    }
    if status.has_majority {
        return Some("a majority of its replicas is on nodes that are up".to_owned());
    }
    if status.installing {
        return Some("a snapshot has come in part".to_owned());
    }
    // Until that node's replica has been heard of, this one does not know whom to follow.
    let survivor = state.groups().get(&status.group)?.survivor?;
    let is_heard = status.replicas.iter().any(|(replica, ..)| *replica == survivor);
    let up = attached.topology.load().up.clone();
    let mut others = up.into_iter().filter(|node| *node != own && !is_heard);
    let other = others.find(|node| state.groups()[&status.group].goes_on_from(*node))?;
    Some(format!("it goes on with what node {other} has"))
}
