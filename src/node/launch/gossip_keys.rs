//! Keeps the node's gossip keys and its peers' public keys in sync with the system group.
//!
//! The system group stores the gossip keys, and its leader rotates them. A node that has been down
//! for days has no valid key, and fetches the current ones during the [removal
//! check](crate::launch::removal_check).

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::access::{AccessCommand, GossipKey, GossipKeys};
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::types::{ClusterId, GroupId};
use coterie_net::gossip::GossipSealer;
use coterie_net::peer::PeerTransport;
use coterie_net::tls::peer_certificate::MemberKeys;

use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::service::Node;

/// How often to check whether the gossip key must be rotated.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Creates the `GossipSealer` that protects a node's gossip datagrams with the cluster's gossip
/// keys.
///
/// A node that accepts plaintext connections can gossip immediately, because gossip keys exist only
/// in clusters that enforce authentication, and those require TLS. Any other node cannot gossip
/// until it has received the keys.
pub(super) fn new_gossip_sealer(node: &Node, cluster_id: ClusterId) -> Arc<GossipSealer> {
    let random = [node.local.env.random(), node.local.env.random()];
    let sealer = GossipSealer::new(cluster_id, random);
    if !node.tls.is_required() {
        sealer.update_keys(&GossipKeys::default());
    }
    Arc::new(sealer)
}

/// Applies key changes from the system group, and periodically rotates the gossip key.
pub(super) async fn run_gossip_key_sync(
    dispatcher: Arc<Dispatcher>,
    transport: Arc<PeerTransport>,
    sealer: Arc<GossipSealer>,
) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let env = &attached.ownership.replica.env;
    let mut system_states = attached.groups.gateway.subscribe_to_system_state();
    let mut next_check = env.now();
    loop {
        let state = system_states.borrow_and_update().clone();
        if let Some(state) = &state {
            let access = state.access();
            sealer.update_keys(access.gossip_keys());
            transport.set_member_keys(MemberKeys {
                keys: access.node_keys().clone(),
                ca_certificates: access.ca_state().certificate_chain(),
            });
        }
        tokio::select! { biased;
            changed = system_states.changed() => if changed.is_err() { return },
            () = env.sleep_until(next_check) => {
                if let Some(state) = state {
                    rotate_gossip_key_if_due(attached, &state).await;
                }
                next_check = env.now() + ROTATION_CHECK_INTERVAL;
            }
        }
    }
}

/// Proposes a new gossip key if rotation is due and this node leads the system group.
async fn rotate_gossip_key_if_due(attached: &ClusterComponents, state: &SystemState) {
    let env = &attached.ownership.replica.env;
    let keys = state.access().gossip_keys();
    let created_ms = env.wall_ms();
    let is_leader = attached.groups.gateway.known_leader_of(GroupId::SYSTEM)
        == Some(attached.ownership.local_id);
    let is_due = || keys.needs_rotation(created_ms, state.members().len() == 1);
    if !is_leader || !state.access().is_enforced() || !is_due() {
        return;
    }
    let key = GossipKey(std::array::from_fn(|_| env.random()));
    let command = AccessCommand::AddGossipKey { number: keys.generation() + 1, key, created_ms };
    let command = SystemCommand::Access(command);
    if let Err(error) = attached.groups.system.propose(command, ROTATION_CHECK_INTERVAL).await {
        tracing::debug!(%error, "failed to add a gossip key; retrying");
    }
}

#[cfg(test)]
mod tests;
