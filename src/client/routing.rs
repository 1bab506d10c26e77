//! Chooses the node for a request. A request goes to the shard's leader if the leader is known.
//! Otherwise, nodes are chosen in round-robin order.
//!
//! Routing does no I/O. It learns from the results of calls: member lists, the leaders named in
//! responses and errors, and nodes that did not respond.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coterie_primitives::backoff::BackoffPolicy;
use coterie_primitives::error_code::NOT_SERVING;
use coterie_proto::v1;

use crate::error::{AttemptError, ErrorSource, Outcome};
use crate::retry::RetryPolicy;

/// How long an unresponsive node is avoided after its first failure. The period doubles with each
/// further failure.
const NODE_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum time for which an unresponsive node is avoided.
const MAX_NODE_BACKOFF: Duration = Duration::from_secs(32);
/// Age after which the member list is refreshed.
const MAX_MEMBERS_AGE: Duration = Duration::from_secs(30);
/// Age after which the member list is refreshed if there is a sign that it is out of date: a node
/// has failed, or a response has named a leader that is not in the list.
const MIN_MEMBERS_AGE: Duration = Duration::from_secs(2);
/// Maximum number of cached leaders. The cache is cleared when it is full, because it may hold the
/// shards of dropped keyspaces.
const MAX_CACHED_LEADERS: usize = 65_536;
/// Maximum number of known nodes, far above any real cluster size.
const MAX_NODES: usize = 1024;

/// Identifies a shard of a strong keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShardId {
    /// The ID of the keyspace.
    pub(crate) keyspace: u32,
    pub(crate) number: u16,
}

/// A node to which the client can send requests, with its failure count and backoff.
#[derive(Clone, Debug)]
struct KnownNode {
    address: Arc<str>,
    id: Option<Arc<str>>,
    /// Whether this is a configured seed node. Seed nodes are never removed.
    is_seed: bool,
    /// Number of failed attempts on this node since it last responded.
    failures: u32,
    backoff_until: Option<Instant>,
}

impl KnownNode {
    fn new(address: Arc<str>, id: Option<Arc<str>>, is_seed: bool) -> KnownNode {
        KnownNode { address, id, is_seed, failures: 0, backoff_until: None }
    }

    fn has_address_or_id(&self, name: &str) -> bool {
        *self.address == *name || self.id.as_deref() == Some(name)
    }
}

/// The known nodes and shard leaders.
#[derive(Debug, Default)]
pub(crate) struct RoutingTable {
    /// The nodes that requests can be sent to: the seed nodes and the discovered members. Never
    /// empty.
    nodes: Vec<KnownNode>,
    /// The client's retry policy. With `RetryPolicy::Strict`, only the seed nodes are used, in the
    /// configured order.
    retry_policy: RetryPolicy,
    /// Whether discovered members are ignored even if the retry policy is not strict.
    pub(crate) seeds_only: bool,
    /// A counter that selects the next node in round-robin order, modulo the number of nodes.
    next_index: usize,
    /// The last known leader of each shard, identified by its address or its node ID.
    leaders: BTreeMap<ShardId, Arc<str>>,
    /// Whether a node that belongs to a cluster has reported the member list.
    pub(crate) has_members: bool,
    refreshed_at: Option<Instant>,
    /// Whether the member list may be out of date, because a node has failed or a response has
    /// named a leader that is not in the list.
    members_may_be_stale: bool,
}

impl RoutingTable {
    /// Creates the routing state from the seed nodes, of which there must be at least one.
    pub(crate) fn new(
        seeds: impl IntoIterator<Item = String>,
        retry_policy: RetryPolicy,
    ) -> RoutingTable {
        let nodes = seeds.into_iter().map(|address| KnownNode::new(address.into(), None, true));
        RoutingTable { nodes: nodes.collect(), retry_policy, ..RoutingTable::default() }
    }

    /// Returns the addresses of the known nodes, starting with the seed nodes.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.to_string()).collect()
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the member list should be refreshed.
    pub(crate) fn needs_refresh(&self, now: Instant) -> bool {
        let max_age = if self.members_may_be_stale { MIN_MEMBERS_AGE } else { MAX_MEMBERS_AGE };
        let refreshed_at = self.refreshed_at.filter(|_| self.has_members);
        refreshed_at
            .is_none_or(|refreshed_at| now.saturating_duration_since(refreshed_at) > max_age)
    }

    /// Records that a refresh of the member list was just attempted, so that other calls do not
    /// start another one.
    pub(crate) fn mark_refreshed(&mut self, now: Instant) {
        self.refreshed_at = Some(now);
        self.members_may_be_stale = false;
    }

    /// Chooses the node for the next attempt.
    ///
    /// Returns the leader of `shard` if it is known and not in backoff. Otherwise, prefers
    /// nodes that are not in backoff. Among those, it picks the node that this call has tried least
    /// often according to `attempts`, and breaks ties in round-robin order.
    pub(crate) fn choose_node(
        &mut self,
        shard: Option<ShardId>,
        attempts: &BTreeMap<Arc<str>, u32>,
        now: Instant,
    ) -> Arc<str> {
        let in_backoff = |node: &KnownNode| node.backoff_until.is_some_and(|until| until > now);
        let leader = shard.and_then(|shard| self.cached_leader(shard));
        if let Some(leader) = leader.filter(|leader| !in_backoff(leader)) {
            return leader.address.clone();
        }
        if self.retry_policy == RetryPolicy::UntilDeadline {
            self.next_index = self.next_index.wrapping_add(1);
        }
        let next_index = self.next_index;
        let count = self.nodes.len();
        let distance = |index: usize| (index + count - next_index % count) % count;
        let attempt_count = |node: &KnownNode| attempts.get(&node.address).copied().unwrap_or(0);
        let best = self.nodes.iter().enumerate();
        let best = best
            .min_by_key(|(index, node)| (in_backoff(node), attempt_count(node), distance(*index)));
        best.expect("invariant: a client has at least one node").1.address.clone()
    }

    fn cached_leader(&self, shard: ShardId) -> Option<&KnownNode> {
        let name = self.leaders.get(&shard)?;
        self.nodes.iter().find(|node| node.has_address_or_id(name))
    }

    /// Updates the node list from a status response. `from` is the address
    /// of the node that sent the response.
    pub(crate) fn update_members(&mut self, from: &str, status: &v1::NodeReport, now: Instant) {
        self.mark_refreshed(now);
        if status.ring.as_ref().is_some_and(|ring| ring.partitions > 0) {
            self.has_members = true;
        } else {
            // The responding node reports no ring, so it has not joined a cluster yet. Put it in
            // backoff, so that other nodes are preferred.
            self.start_backoff(from, now);
        }
        if let Some(node) = self.nodes.iter_mut().find(|node| *node.address == *from) {
            node.id = Some(status.node_id.as_str().into());
        }
        let is_member = |node: &KnownNode| {
            status.members.iter().any(|member| node.has_address_or_id(&member.node_id))
        };
        self.nodes.retain(|node| node.is_seed || *node.address == *from || is_member(node));
        status.members.iter().for_each(|member| self.add_or_update_member(member));
    }

    /// Updates the ID and address of a known node from the member list, or adds the member as a new
    /// node.
    fn add_or_update_member(&mut self, member: &v1::Member) {
        let id = &member.node_id;
        let address = &member.client_address;
        let is_same_node =
            |node: &&mut KnownNode| node.has_address_or_id(address) || node.has_address_or_id(id);
        match self.nodes.iter_mut().find(is_same_node) {
            Some(node) => {
                node.id = Some(id.as_str().into());
                if !node.is_seed && is_connectable_address(address) {
                    node.address = address.as_str().into();
                }
            }
            None => self.add_node(address, Some(id.as_str().into())),
        }
    }

    /// Adds a discovered node, unless its address is unusable, the table is full, or the client is
    /// restricted to its seed nodes.
    fn add_node(&mut self, address: &str, id: Option<Arc<str>>) {
        let may_grow = self.retry_policy == RetryPolicy::UntilDeadline
            && !self.seeds_only
            && self.nodes.len() < MAX_NODES;
        if is_connectable_address(address) && may_grow {
            self.nodes.push(KnownNode::new(address.into(), id, false));
        }
    }

    /// Records a successful response, which may name the shard's leader by address or ID.
    pub(crate) fn on_response(
        &mut self,
        address: &str,
        shard: Option<ShardId>,
        leader: Option<&str>,
    ) {
        if let Some(node) = self.nodes.iter_mut().find(|node| *node.address == *address) {
            node.failures = 0;
            node.backoff_until = None;
        }
        if let (Some(shard), Some(leader)) = (shard, leader) {
            self.set_leader(shard, leader);
        }
    }

    /// Records a failed attempt.
    pub(crate) fn on_failure(
        &mut self,
        address: &str,
        shard: Option<ShardId>,
        error: &AttemptError,
        now: Instant,
    ) {
        // An error response still shows that the node is reachable, so clear the node's backoff.
        // The exception is a `not_serving` error, which starts a backoff as if the node had not
        // responded.
        if error.source == ErrorSource::Node && error.error_code != NOT_SERVING {
            self.on_response(address, None, None);
        } else {
            self.start_backoff(address, now);
        }
        let Some(shard) = shard else { return };
        let was_leader = self.cached_leader(shard).is_some_and(|node| *node.address == *address);
        // If the failed attempt went to the cached leader, that node may no longer be the leader,
        // so remove it from the cache. The exception is `Outcome::Failed`, such as a failed write
        // condition, which shows that a working leader processed the request.
        if was_leader && error.outcome != Some(Outcome::Failed) {
            self.leaders.remove(&shard);
        }
        if let Some(leader) = &error.leader {
            self.set_leader(shard, leader);
        }
    }

    /// Counts a failure of the node at `address`, and avoids that node for an exponentially growing
    /// period.
    fn start_backoff(&mut self, address: &str, now: Instant) {
        self.members_may_be_stale = true;
        if let Some(node) = self.nodes.iter_mut().find(|node| *node.address == *address) {
            let delay = BackoffPolicy::new(NODE_BACKOFF, MAX_NODE_BACKOFF).delay(node.failures);
            node.backoff_until = Some(now + delay);
            node.failures = node.failures.saturating_add(1);
        }
    }

    /// Caches the leader of `shard`, given as an address or a node ID. If the leader is not a
    /// known node, tries to add it and marks the member list as possibly stale.
    fn set_leader(&mut self, shard: ShardId, leader: &str) {
        if !self.nodes.iter().any(|node| node.has_address_or_id(leader)) {
            self.members_may_be_stale = true;
            self.add_node(leader, None);
        }
        if self.leaders.get(&shard).is_none_or(|known| **known != *leader) {
            if self.leaders.len() >= MAX_CACHED_LEADERS {
                self.leaders.clear();
            }
            self.leaders.insert(shard, leader.into());
        }
    }
}

/// Returns whether a client can connect to an advertised address.
fn is_connectable_address(address: &str) -> bool {
    let parsed: Result<SocketAddr, _> = address.parse();
    parsed.is_ok_and(|address| !address.ip().is_unspecified() && address.port() != 0)
}

#[cfg(test)]
mod tests;
