//! Keeps the keys that this node gossips with, and those by which it knows its peers, as its
//! cluster has them.
//!
//! The system group has the keys, and its leader makes new ones. A node that was away for days has
//! none that is good, and hears of them where it asks others about itself
//! ([`crate::node::launch::removal_check`]).

use std::sync::Arc;
use std::time::Duration;

use crate::net::gossip::Sealer;
use crate::net::peer::PeerTransport;
use crate::node::dispatcher::{Attached, Dispatcher};
use crate::node::service::Node;
use crate::protocol::access::{AccessCommand, GossipKey, GossipKeys};
use crate::protocol::system::{SystemCommand, SystemState};
use crate::tls::shown::MemberKeys;
use crate::types::{ClusterId, GroupId};

/// How often it is looked whether a key is due.
const INTERVAL: Duration = Duration::from_secs(2);

/// The keys of a node's gossip, as far as it has heard of them. A node that takes connections in
/// clear may gossip at once: its cluster has no keys yet. Any other waits until it has heard.
pub(super) fn sealer(node: &Node, cluster_id: ClusterId) -> Arc<Sealer> {
    let random = [node.local.env.random(), node.local.env.random()];
    let sealer = Sealer::new(cluster_id, random);
    if !node.tls.is_required() {
        sealer.hear(&GossipKeys::default());
    }
    Arc::new(sealer)
}

/// Follows the system group.
pub(super) async fn follow(
    dispatcher: Arc<Dispatcher>,
    transport: Arc<PeerTransport>,
    sealer: Arc<Sealer>,
) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let env = &attached.gate.replica.env;
    let mut decided = attached.groups.gateway.follow_system();
    let mut next_look = env.now();
    loop {
        let state = decided.borrow_and_update().clone();
        if let Some(state) = &state {
            let newest = attached.strangers.newest(state);
            let access = newest.access();
            sealer.hear(access.gossip_keys());
            transport.set_members(MemberKeys {
                keys: access.node_keys().clone(),
                authorities: access.authorities().shown(),
            });
        }
        tokio::select! { biased;
            changed = decided.changed() => if changed.is_err() { return },
            () = env.sleep_until(next_look) => {
                if let Some(state) = state {
                    renew(attached, &state).await;
                }
                next_look = env.now() + INTERVAL;
            }
        }
    }
}

/// Has the system group take another key, if one is due and this node leads the group.
async fn renew(attached: &Attached, state: &SystemState) {
    let env = &attached.gate.replica.env;
    let keys = state.access().gossip_keys();
    let made_ms = env.wall_ms();
    let leads = attached.groups.gateway.leader(GroupId::SYSTEM) == Some(attached.gate.own);
    let is_due = || keys.is_due(made_ms, state.members().len() == 1);
    if !leads || !state.access().is_enforced() || !is_due() {
        return;
    }
    let key = GossipKey(std::array::from_fn(|_| env.random()));
    let command = AccessCommand::AddGossipKey { number: keys.made() + 1, key, made_ms };
    let command = SystemCommand::Access(command);
    if let Err(error) = attached.groups.system.propose(command, INTERVAL).await {
        tracing::debug!(%error, "a key for gossip was not taken; another is tried");
    }
}

#[cfg(test)]
mod tests;
