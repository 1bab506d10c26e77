//! Checks that the members can reach this node at its advertised peer address.
//!
//! Of two nodes, the one with the lower ID connects. A node with a wrong address can therefore have
//! working connections to some members, register, and receive partitions that the other members
//! cannot access. So before a node gossips or registers an address, it requests that the members
//! dial back to it. One member is not enough, because it may share the node's machine.
//!
//! About 16 members are requested to dial back. A new node waits while any dial-back fails. A
//! member waits while all of them fail, or while any fails if its address is on loopback. It skips
//! the check if its address is unchanged. Members that do not respond are not checked.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::membership::rotation::MAX_MEMBERS_PER_ROUND;
use coterie_core::types::{ClusterId, NodeId};
use coterie_net::peer::introduce::{ClusterInfo, DialBackReport, request_dial_back};
use futures_util::future::join_all;

use crate::launch::seeds::WaitLog;
use crate::service::Node;

/// Delay before a failed check is repeated. Each check opens two connections per member.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why this node's address is not confirmed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddressError {
    /// A member has failed to reach this node.
    #[error(
        "member {member} cannot reach this node at its advertised address {address}: {cause}; \
         check the firewall, or restart this node with a --peer-listen address that all members \
         can reach (for example, --peer-listen 0.0.0.0:7401 --listen 0.0.0.0:7400), and set \
         --peer-advertise only if they must use another one"
    )]
    NotReached { member: String, address: SocketAddr, cause: String },
    /// A member that only its own machine can reach has not responded. Holds its name.
    #[error(
        "member {0} advertises a loopback address, and does not respond there; restart it with a \
         --peer-listen address that this node can reach, or remove it"
    )]
    MemberOnLoopback(String),
    /// No member has responded. Holds the addresses that were tried.
    #[error(
        "no member responds at its advertised address ({}); if this persists, check the firewall, \
         or restart the members with a --peer-listen or --peer-advertise address that this node \
         can reach",
        .0.join(", ")
    )]
    NoMemberResponds(Vec<String>),
}

/// Checks the address of a new node that has received `info` from a seed.
///
/// The members are contacted at their advertised addresses rather than as seeds. That also checks
/// the address of the bootstrap node, which no member could check when it started.
pub(super) async fn check_new_node(node: &Node, info: &ClusterInfo) -> Result<(), AddressError> {
    let mut peers = member_addresses(node, &info.members);
    peers.extend(info.members.get(info.responder.0).map(|it| it.peer_address.to_string()));
    let outcome = request_dial_backs(node, info.cluster.cluster_id, &peers).await;
    if let Some(failure) = outcome.failure {
        return Err(failure);
    }
    if outcome.reached_by.is_empty() {
        return Err(AddressError::NoMemberResponds(peers.into_iter().collect()));
    }
    // A member on loopback was admitted while all members shared its machine.
    let hidden = info.members.iter().find(|(id, member)| {
        member.peer_address.ip().is_loopback()
            && peers.contains(&member.peer_address.to_string())
            && !outcome.reached_by.contains(id)
    });
    match hidden.filter(|_| !node.config.peer_address().ip().is_loopback()) {
        Some((_, member)) => Err(AddressError::MemberOnLoopback(member.name.clone())),
        None => Ok(()),
    }
}

/// If this member's address has changed, waits for as long as the other members fail to reach it.
///
/// It proceeds if no member responds, because all nodes may be restarting with new addresses.
pub(super) async fn wait_while_new_address_is_unreachable(node: &Node, cluster: ClusterId) {
    let members = node.local.identity.get().members;
    let registered = members.get(node.local.identity.node_id());
    if registered.is_some_and(|member| member.peer_address == node.config.peer_address()) {
        return;
    }
    let mut peers = member_addresses(node, &members);
    peers.extend(node.config.seeds.iter().cloned());
    let mut log = WaitLog::default();
    loop {
        let outcome = request_dial_backs(node, cluster, &peers).await;
        // One member's network fault must not keep every restarted node out of service.
        let is_confirmed =
            !outcome.reached_by.is_empty() && !node.config.peer_address().ip().is_loopback();
        let Some(error) = outcome.failure.filter(|_| !is_confirmed) else { return };
        let reason = error.to_string();
        log.report(&reason);
        node.cluster.set_not_joined_reason(reason);
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

/// Returns the addresses of the other members, or of a sample of them in a large cluster.
fn member_addresses(node: &Node, members: &MemberSet) -> BTreeSet<String> {
    let others = members.iter().filter(|(id, _)| *id != node.local.identity.node_id());
    others.take(MAX_MEMBERS_PER_ROUND).map(|(_, member)| member.peer_address.to_string()).collect()
}

/// The results from the members that responded.
#[derive(Default)]
struct DialBackOutcome {
    reached_by: BTreeSet<NodeId>,
    /// One of the failures, if there were any.
    failure: Option<AddressError>,
}

/// Requests a dial-back from each of `peers`, and ignores those that are not members of `cluster`.
async fn request_dial_backs(
    node: &Node,
    cluster: ClusterId,
    peers: &BTreeSet<String>,
) -> DialBackOutcome {
    let local_id = node.local.identity.node_id();
    let address = node.config.peer_address();
    let requests = peers.iter().map(|peer| request_dial_back(&node.tls, peer, local_id, address));
    let reports = join_all(requests).await;
    let mut outcome = DialBackOutcome::default();
    for DialBackReport { info, failure } in reports.into_iter().flatten() {
        let member = info.members.get(info.responder.0);
        let Some(member) = member.filter(|_| info.cluster.cluster_id == cluster) else { continue };
        if let Some(cause) = failure {
            let member = member.name.clone();
            outcome.failure = Some(AddressError::NotReached { member, address, cause });
        } else {
            outcome.reached_by.insert(info.responder.0);
        }
    }
    outcome
}
