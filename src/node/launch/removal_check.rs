//! Detects that this node is no longer the member that its data directory claims it is.
//!
//! Peers cannot report the following cases over a regular peer connection:
//!
//! * The node was removed while it was down, or just as it finished leaving. Members close their
//!   connections to a node as soon as it is dropped from the member list.
//! * Another process has the same node ID, because the data directory was copied.
//! * The node formed a single-node cluster by mistake: it was once started without seeds, or it is
//!   a bootstrap node that lost its disk. Its seeds then belong to another cluster, or another
//!   cluster has a member at its address. This cannot be detected if each has its own CA.
//!
//! The check therefore uses the unary RPC that returns a node's cluster settings and member list
//! (`ClusterInfo`). It queries the disconnected members, at most 16 per second, and every address at
//! which other nodes list this node. If this node is the only member of its cluster, the check also
//! queries the seeds and the nodes that recently queried this node.
//!
//! The same RPC is used to recover the gossip keys. A node that has been down for days has no valid
//! gossip key. It would normally get the keys from the system group, but if the members' addresses
//! have changed, it cannot find the members without gossip. So while any member is disconnected,
//! the node fetches the keys from its seeds and the other members in turn. It ignores the member
//! lists in those responses, because a seed could be a removed node that claims that every member
//! was removed.
//!
//! A node that is connected to no member also checks whether its data directory predates all other
//! members. It cannot rejoin then, because it accepts the system state only from members that it
//! knows. A seed's claim is not proof, so the node stops serving only for as long as the claim holds.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::membership::rotation::{MAX_MEMBERS_PER_ROUND, members_in_round};
use coterie_core::types::{ClusterId, NodeId};
use coterie_net::gossip::GossipSealer;
use coterie_net::peer::introduce::{ClusterInfo, SeedError, fetch_cluster_info};
use coterie_net::tls::NodeTls;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::context::health::KNOWS_NO_MEMBER;
use crate::context::tasks::StopSignal;
use crate::dispatcher::ClusterComponents;
use crate::service::Node;
use crate::telemetry::Condition;
use crate::topology::members::REMOVED_FROM_CLUSTER_MESSAGE;

/// How often the check runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of one request for another node's cluster information.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses of nodes that recently requested cluster information from this node. Only nodes
/// that already belong to a cluster are included.
pub(crate) type RecentCallers = Mutex<BTreeSet<SocketAddr>>;

/// Queries other nodes to verify this node's membership.
pub(crate) struct RemovalCheck {
    pub(crate) node: NodeId,
    /// The node's start count, which distinguishes this process from another with the same node ID.
    pub(crate) generation: u64,
    pub(crate) cluster: ClusterId,
    /// This node's advertised peer address.
    pub(crate) address: SocketAddr,
    pub(crate) seeds: Vec<String>,
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) recent_callers: Arc<RecentCallers>,
    pub(crate) sealer: Arc<GossipSealer>,
}

/// A reason why this node must not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MembershipProblem {
    /// The node has been removed from its cluster.
    Removed,
    /// Another process has the same node ID.
    DuplicateId(String),
    /// This node is the only member of its cluster, which was probably bootstrapped by mistake: a
    /// seed belongs to another cluster, or another cluster has a member at this node's address.
    WrongCluster(String),
}

impl RemovalCheck {
    /// Runs the membership check once at startup. If the check finds a problem, disables the node
    /// and returns false.
    ///
    /// The check runs before the node starts to gossip and connect to peers, because the node must
    /// do neither if another process is using its node ID.
    pub(crate) async fn verify_at_startup(&self, node: &Node) -> bool {
        let known = node.local.identity.get().members;
        let is_alone = known.iter().all(|(member, _)| member == self.node);
        // Each response lists all members, so querying all of them would have quadratic cost.
        let others = known.iter().filter(|(member, _)| *member != self.node);
        let members = others.take(MAX_MEMBERS_PER_ROUND).map(|(_, member)| member);
        let members = members.chain(known.get(self.node));
        let addresses = members.map(|member| member.peer_address.to_string()).collect();
        match self.check_addresses(addresses, is_alone).await {
            None => return true,
            Some(MembershipProblem::Removed) => {
                node.local.health.mark_removed(REMOVED_FROM_CLUSTER_MESSAGE)
            }
            Some(
                MembershipProblem::DuplicateId(reason) | MembershipProblem::WrongCluster(reason),
            ) => node.local.health.disable(&reason),
        }
        false
    }

    /// Periodically checks that this node is still a valid member, until it finds a problem or the
    /// node stops. A problem takes the node out of service.
    pub(crate) async fn run(self, node: Weak<Node>, mut stop: StopSignal) {
        let search = async {
            if let Some(foreign) = self.foreign_seed_warning().await {
                node.upgrade()?.local.health.add_operator_notice(Condition::ForeignSeed, foreign);
            }
            let mut round = 0;
            let mut witness = None;
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                witness = self.check_for_unknown_members(&node, witness).await;
                let node = node.upgrade()?;
                let attached = node.dispatcher.attached.get()?;
                let (addresses, is_alone) = self.addresses_to_check(attached, round);
                let key_source = self.next_gossip_key_source(attached, round);
                let contact_error = Arc::clone(&attached.lifecycle.contact_error);
                // Release the strong reference to the node, so that the network calls below do not
                // keep it alive during shutdown.
                drop(node);
                round += 1;
                if let Some(problem) = self.check_addresses(addresses, is_alone).await {
                    return Some(problem);
                }
                // If the request fails, the next iteration fetches the keys from another node.
                if let Some(key_source) = key_source
                    && let Err(error) = self.fetch_gossip_keys(&key_source).await
                {
                    *contact_error.lock() = Some(error.to_string());
                }
            }
        };
        let found = stop.run_until_stopped(search).await.flatten();
        let Some((node, problem)) = node.upgrade().zip(found) else { return };
        let Some(attached) = node.dispatcher.attached.get() else { return };
        match problem {
            MembershipProblem::Removed => attached.members.on_removed(),
            MembershipProblem::WrongCluster(reason) => node.local.health.disable(&reason),
            MembershipProblem::DuplicateId(reason) => {
                node.local.health.disable(&reason);
                // Another process has the same node ID. Shut down this node's networking, so that
                // peers do not mistake this node's messages for those of the other process.
                let close = node.close.lock().take();
                if let Some(close) = close {
                    close.await;
                }
            }
        }
    }

    /// Takes the node out of service while it knows none of the cluster's other members, and returns
    /// the address of a node that reports this. `previous` is the result of the previous round.
    ///
    /// Two rounds must agree, because a new member may learn of its admission before this node does.
    async fn check_for_unknown_members(
        &self,
        node: &Weak<Node>,
        previous: Option<String>,
    ) -> Option<String> {
        let (known, mut addresses) = {
            let node = node.upgrade()?;
            let attached = node.dispatcher.attached.get()?;
            let others = attached.members.other_members();
            if others.iter().any(|(peer, _)| attached.transport.is_connected(*peer)) {
                node.local.health.set_knows_no_member(false);
                return None;
            }
            let mut addresses = BTreeSet::from_iter(self.seeds.iter().cloned());
            // A bootstrap node has no seeds, but the members query it or gossip with it.
            if others.is_empty() {
                let mut contacts = attached.members.non_member_addresses();
                contacts.extend(self.recent_callers.lock().iter());
                addresses.extend(contacts.iter().map(SocketAddr::to_string));
            }
            (attached.members.member_set(), addresses)
        };
        addresses.extend(previous.clone());
        let responses = join_all(addresses.iter().map(|it| self.request_cluster_info(it))).await;
        let is_from_this_cluster = |response: &ClusterInfo| {
            response.cluster.cluster_id == self.cluster && response.responder.0 != self.node
        };
        if !responses.iter().flatten().any(is_from_this_cluster) {
            // Silence neither confirms nor refutes the previous result.
            return previous;
        }
        let witness = addresses.into_iter().zip(responses).find_map(|(address, response)| {
            self.lists_only_unknown_members(&response?, &known).then_some(address)
        });
        let is_confirmed = previous.is_some() && witness.is_some();
        if node.upgrade()?.local.health.set_knows_no_member(is_confirmed) && is_confirmed {
            tracing::error!(reported_by = witness.as_deref(), "{KNOWS_NO_MEMBER}");
        }
        witness
    }

    /// Returns whether `response` is from another member of this node's cluster, and none of the
    /// other members that it lists is in `known`.
    fn lists_only_unknown_members(&self, response: &ClusterInfo, known: &MemberSet) -> bool {
        let ClusterInfo { responder: (responder, _), cluster, members, .. } = response;
        cluster.cluster_id == self.cluster
            && *responder != self.node
            && !known.is_removed(*responder)
            && members.get(*responder).is_some()
            && members.get(self.node).is_some()
            && members.iter().all(|(member, _)| member == self.node || known.get(member).is_none())
    }

    /// Returns the peer addresses that the membership check should query, and whether this node is
    /// the only member. The addresses are those of the disconnected members whose turn it is, plus
    /// the one that the cluster has on record for this node.
    fn addresses_to_check(
        &self,
        attached: &ClusterComponents,
        round: usize,
    ) -> (BTreeSet<String>, bool) {
        let others = attached.members.other_members();
        let is_alone = others.is_empty();
        let disconnected: Vec<_> = others
            .into_iter()
            .filter(|(peer, _)| !attached.transport.is_connected(*peer))
            .collect();
        let local_address =
            attached.members.member_set().get(self.node).map(|member| member.peer_address);
        let addresses = members_in_round(&disconnected, round)
            .map(|(_, address)| *address)
            .chain(local_address);
        (addresses.map(|address| address.to_string()).collect(), is_alone)
    }

    /// Picks a seed or member to fetch gossip keys from, round robin. Returns `None` if all members
    /// are connected. A node with many connections also skips rounds, because it almost certainly
    /// receives the keys from the system group.
    fn next_gossip_key_source(&self, attached: &ClusterComponents, round: usize) -> Option<String> {
        let others = attached.members.other_members();
        let connected = others.iter().filter(|(peer, _)| attached.transport.is_connected(*peer));
        let connected = connected.count();
        let period = 1 + connected / MAX_MEMBERS_PER_ROUND;
        if connected == others.len() || !round.is_multiple_of(period) {
            return None;
        }
        let others = others.iter().map(|(_, address)| address.to_string());
        let all: Vec<String> = self.seeds.iter().cloned().chain(others).collect();
        all.get(round / period % all.len()).cloned()
    }

    /// Requests cluster information from the node at `address`. Returns `None` if the request
    /// fails, which is expected while that node is down.
    async fn request_cluster_info(&self, address: &str) -> Option<ClusterInfo> {
        fetch_cluster_info(&self.tls, address, Some(self.address), REQUEST_TIMEOUT).await.ok()
    }

    /// Requests cluster information from the seed or member at `address`. If the response is from
    /// this node's cluster, adopts the gossip keys in it.
    async fn fetch_gossip_keys(&self, address: &str) -> Result<ClusterInfo, SeedError> {
        let response =
            fetch_cluster_info(&self.tls, address, Some(self.address), REQUEST_TIMEOUT).await?;
        let keys =
            response.gossip_keys.as_ref().filter(|_| response.cluster.cluster_id == self.cluster);
        keys.into_iter().for_each(|keys| self.sealer.update_keys(keys));
        Ok(response)
    }

    /// Requests cluster information from each address in `next`, and returns the first membership
    /// problem that a response reveals. If a response lists this node at another address, that
    /// address is queried too.
    async fn check_addresses(
        &self,
        mut next: BTreeSet<String>,
        is_alone: bool,
    ) -> Option<MembershipProblem> {
        let text = |address: SocketAddr| address.to_string();
        let mut queried = BTreeSet::from([text(self.address)]);
        if is_alone {
            next.extend(self.seeds.iter().cloned());
            next.extend(std::mem::take(&mut *self.recent_callers.lock()).into_iter().map(text));
        }
        loop {
            let batch: Vec<String> = next.difference(&queried).cloned().collect();
            if batch.is_empty() {
                return None;
            }
            let calls = batch.iter().map(|address| self.request_cluster_info(address));
            let response = join_all(calls).await;
            for (address, response) in batch.iter().zip(&response) {
                let Some(response) = response else { continue };
                if let Some(problem) = self.find_membership_problem(address, response, is_alone) {
                    return Some(problem);
                }
                // If the cluster lists this node at another address, a second process with the same
                // node ID may be running there. Query that address too.
                if response.cluster.cluster_id == self.cluster {
                    next.extend(
                        response.members.get(self.node).map(|member| text(member.peer_address)),
                    );
                }
            }
            queried.extend(batch);
        }
    }

    /// Returns a warning if a seed belongs to another cluster.
    ///
    /// A node whose cluster has other members keeps serving in that case, so a warning is enough.
    /// If the node is the only member of its cluster, `find_membership_problem` reports the same
    /// situation as a problem, which disables the node.
    async fn foreign_seed_warning(&self) -> Option<String> {
        let response = join_all(self.seeds.iter().map(|seed| self.fetch_gossip_keys(seed))).await;
        let mut foreign = (self.seeds.iter().zip(response))
            .filter_map(|(seed, response)| Some((seed, response.ok()?.cluster.cluster_id)))
            .filter(|(_, cluster)| *cluster != self.cluster);
        let (seed, seed_cluster) = foreign.next()?;
        Some(format!(
            "seed {seed} belongs to cluster {seed_cluster}, but this node belongs to cluster {}, and \
             the two do not share data; correct --seeds, or restart with an empty data directory \
             to join the seed's cluster",
            self.cluster
        ))
    }

    /// Checks the cluster information received from the node at `address`. If this node must stop
    /// serving, returns the reason.
    fn find_membership_problem(
        &self,
        address: &str,
        response: &ClusterInfo,
        is_alone: bool,
    ) -> Option<MembershipProblem> {
        let ClusterInfo { responder: (node, generation), cluster, members, .. } = response;
        if (*node, *generation) == (self.node, self.generation) {
            // The response came from this very process, which was reached through another of its
            // addresses.
            return None;
        }
        let local_cluster = self.cluster;
        let remote_cluster = cluster.cluster_id;
        if local_cluster == remote_cluster {
            let is_copied = *node == self.node;
            return match members.is_removed(self.node) {
                true => Some(MembershipProblem::Removed),
                false => is_copied.then(|| {
                    MembershipProblem::DuplicateId(format!(
                        "node {node} is already running at {address}, so one of the two data \
                         directories is a copy; stop this node, and empty its data directory if \
                         it should join as a new node"
                    ))
                }),
            };
        }
        // The responding node belongs to another cluster. That is a problem only if this node is
        // the sole member of its own cluster, which may then have been created by mistake.
        let mut at_local_address =
            members.iter().filter(|(_, member)| member.peer_address == self.address);
        match at_local_address.next() {
            _ if !is_alone => None,
            Some((member, known)) => Some(MembershipProblem::WrongCluster(format!(
                "this node is the only member of cluster {local_cluster}, but cluster {remote_cluster} has member \
                 {} ({member}) at its address; restore that member's data directory, or, if it \
                 is lost, empty this data directory and restart with --seeds {address}",
                known.name
            ))),
            None => self.seeds.iter().any(|seed| seed == address).then(|| {
                MembershipProblem::WrongCluster(format!(
                    "this node is the only member of cluster {local_cluster}, which it bootstrapped when \
                     started without --seeds, but its seed {address} belongs to cluster \
                     {remote_cluster}; empty the data directory to join that cluster, or restart without \
                     --seeds"
                ))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::compatibility::ProtocolVersion;
    use coterie_core::cluster::membership::Member;
    use coterie_core::cluster::system::replication::Replication;
    use coterie_core::cluster::system::settings::ClusterSettings;
    use coterie_core::types::Incarnation;
    use coterie_net::tls::TlsOptions;

    use super::*;

    const LOCAL: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn localhost(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn new_removal_check() -> RemovalCheck {
        RemovalCheck {
            node: LOCAL,
            generation: 5,
            cluster: ClusterId(0xa),
            address: localhost(1),
            seeds: vec!["seed:9".to_owned()],
            tls: NodeTls::open(TlsOptions::default()).expect("TLS is disabled"),
            recent_callers: Arc::default(),
            sealer: Arc::new(GossipSealer::new(ClusterId(0xa), [0, 0])),
        }
    }

    /// Builds a response to a cluster information request, from a cluster with these members, given
    /// as (ID, port).
    fn cluster_info_response(
        responder_id: NodeId,
        generation: u64,
        cluster: u64,
        members: &[(NodeId, u16)],
    ) -> ClusterInfo {
        let mut set = MemberSet::default();
        for (node, port) in members {
            let member = Member {
                incarnation: Incarnation(1),
                revision: 1,
                name: format!("n{}", node.0),
                region: String::new(),
                zone: String::new(),
                vnodes: 1,
                peer_address: localhost(*port),
                client_address: localhost(*port + 100),
            };
            set.members.insert(*node, member);
        }
        let replication = Replication::default();
        let cluster_id = ClusterId(cluster);
        let cluster = ClusterSettings { cluster_id, partitions: 8, replication };
        let version = ProtocolVersion::OLDEST;
        let responder = (responder_id, generation);
        ClusterInfo {
            responder,
            cluster,
            members: set,
            version,
            gossip_keys: None,
            has_ca_key: false,
            encrypts_data: false,
        }
    }

    #[test]
    fn detects_removal_and_duplicate_node_id() {
        let ours = 0xa;
        let pair = [(LOCAL, 1), (OTHER, 2)];
        let check_one =
            |response| new_removal_check().find_membership_problem("127.0.0.1:2", &response, false);
        assert_eq!(check_one(cluster_info_response(OTHER, 7, ours, &pair)), None);
        assert_eq!(
            check_one(cluster_info_response(LOCAL, 5, ours, &pair)),
            None,
            "response from this process"
        );
        let found = check_one(cluster_info_response(LOCAL, 6, ours, &pair));
        assert!(
            matches!(&found, Some(MembershipProblem::DuplicateId(reason)) if reason.contains("127.0.0.1:2"))
        );
        let mut without = cluster_info_response(OTHER, 7, ours, &pair);
        without.members.removed.insert(LOCAL);
        assert_eq!(check_one(without), Some(MembershipProblem::Removed));
    }

    #[test]
    fn node_cannot_rejoin_only_if_a_member_lists_no_other_member_that_it_knows() {
        let new = NodeId(3);
        let known = cluster_info_response(LOCAL, 5, 0xa, &[(LOCAL, 1), (OTHER, 2)]).members;
        let is_reported = |cluster, members: &[(NodeId, u16)]| {
            let response = cluster_info_response(new, 7, cluster, members);
            new_removal_check().lists_only_unknown_members(&response, &known)
        };
        assert!(is_reported(0xa, &[(LOCAL, 1), (new, 3)]));
        assert!(!is_reported(0xb, &[(LOCAL, 1), (new, 3)]), "another cluster");
        assert!(!is_reported(0xa, &[(LOCAL, 1), (OTHER, 2), (new, 3)]), "a known member remains");
        assert!(!is_reported(0xa, &[(LOCAL, 1)]), "the responder is still joining");
    }

    #[test]
    fn only_single_node_cluster_reports_wrong_cluster() {
        let other_cluster = || cluster_info_response(OTHER, 7, 0xb, &[(OTHER, 2)]);
        let cluster_with_our_address =
            || cluster_info_response(OTHER, 7, 0xb, &[(OTHER, 2), (NodeId(3), 1)]);
        let cases = [
            ("127.0.0.1:2", other_cluster(), true, None),
            ("seed:9", other_cluster(), true, Some("its seed seed:9 belongs to cluster 0000")),
            (
                "127.0.0.1:2",
                cluster_with_our_address(),
                true,
                Some("has member n3 (0000000000000003)"),
            ),
            ("seed:9", other_cluster(), false, None),
            ("127.0.0.1:2", cluster_with_our_address(), false, None),
        ];
        for (address, response, is_alone, expected) in cases {
            let found = new_removal_check().find_membership_problem(address, &response, is_alone);
            let mentions = |text: &str| matches!(&found, Some(MembershipProblem::WrongCluster(reason)) if reason.contains(text));
            assert_eq!(found.is_some(), expected.is_some(), "{address} {is_alone}: {found:?}");
            assert!(expected.is_none_or(mentions), "{found:?}");
        }
    }
}
