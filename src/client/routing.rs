//! Chooses the node for a request. A request goes to the shard's leader if the leader is known.
//! Otherwise, the nearest nodes are chosen in round-robin order: those in the client's zone, then
//! those in its region, then all others. A request at a local consistency level never leaves the
//! region, because the coordinator's region determines which replicas form its quorum.
//!
//! Routing does no I/O. It learns from the results of calls: member lists, the leaders named in
//! responses and errors, and nodes that responded late or not at all.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coterie_proto::v1;

use crate::error::{AttemptError, Outcome};
use crate::failover::{HedgeBudget, Latencies, LatencyClass, NodeHealth};
use crate::retry::{Idempotency, RetryPolicy};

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

/// The configured location of a client.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locality {
    /// If `None`, the client adopts the region of the first seed node that responds.
    pub(crate) region: Option<String>,
    pub(crate) zone: Option<String>,
    /// Whether requests at a local level may fail over to other regions.
    pub(crate) allows_region_failover: bool,
}

/// The nodes that may coordinate a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestScope {
    /// Any node, because the request has the same guarantees on all of them.
    Cluster,
    /// Only the nodes in the client's region, unless the client allows region failover.
    Region,
}

/// How near a node is to the client, nearest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Proximity {
    SameZone,
    #[default]
    SameRegion,
    /// The node is, or may be, in another region.
    Remote,
}

/// A node to which the client can send requests.
#[derive(Clone, Debug)]
struct KnownNode {
    address: Arc<str>,
    id: Option<Arc<str>>,
    /// Whether this is a configured seed node. Seed nodes are never removed.
    is_seed: bool,
    proximity: Proximity,
    health: NodeHealth,
}

impl KnownNode {
    fn new(address: Arc<str>, id: Option<Arc<str>>, is_seed: bool) -> KnownNode {
        let proximity = Proximity::default();
        KnownNode { address, id, is_seed, proximity, health: NodeHealth::default() }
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
    /// The index of the next node in round-robin order, modulo the number of nodes.
    next_index: usize,
    /// Number of choices so far. It determines which requests a recovering node takes.
    turn: u32,
    pub(crate) latencies: Latencies,
    pub(crate) hedge_budget: HedgeBudget,
    /// The last known leader of each shard, identified by its address or its node ID.
    leaders: BTreeMap<ShardId, Arc<str>>,
    /// Whether a node that belongs to a cluster has reported the member list.
    pub(crate) has_members: bool,
    refreshed_at: Option<Instant>,
    /// Whether the member list may be out of date, because a node has failed or a response has
    /// named a leader that is not in the list.
    members_may_be_stale: bool,
    locality: Locality,
    /// The region of the first seed node that responded. Used if no region is configured.
    adopted_region: Option<String>,
    /// The proximity of nodes that cannot be matched to a member, such as a seed node that is given
    /// by host name.
    unmatched_proximity: Proximity,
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

    /// Sets the client's location. Must be called before the first request.
    pub(crate) fn set_locality(&mut self, locality: Locality) {
        if locality.region.is_some() {
            // Until the members are known, any seed node may be in another region.
            self.unmatched_proximity = Proximity::Remote;
            self.nodes.iter_mut().for_each(|node| node.proximity = Proximity::Remote);
        }
        self.locality = locality;
    }

    /// Returns the client's region, or `None` if it is not configured and not known yet.
    pub(crate) fn region(&self) -> Option<&str> {
        self.locality.region.as_deref().or(self.adopted_region.as_deref())
    }

    /// Returns whether a request with this scope may be sent to `node`.
    fn is_in_scope(&self, node: &KnownNode, scope: RequestScope) -> bool {
        scope == RequestScope::Cluster
            || node.proximity != Proximity::Remote
            || self.locality.allows_region_failover
    }

    /// Returns the number of nodes to which a request with this scope may be sent.
    pub(crate) fn node_count_in(&self, scope: RequestScope) -> usize {
        self.nodes.iter().filter(|node| self.is_in_scope(node, scope)).count()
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

    /// Chooses the node for the next attempt. Returns `None` if no known node is in `scope`.
    ///
    /// Returns the leader of `shard` if it is known and not suspended. Otherwise, prefers nodes
    /// that are not suspended. Among those, it picks the node that this call has tried least often
    /// according to `attempts`, and breaks ties by proximity and then in round-robin order. A
    /// recovering node skips some of its turns, unless the request would then leave the region.
    pub(crate) fn choose_node(
        &mut self,
        shard: Option<ShardId>,
        scope: RequestScope,
        attempts: &BTreeMap<Arc<str>, u32>,
        now: Instant,
    ) -> Option<Arc<str>> {
        let leader = shard.and_then(|shard| self.cached_leader(shard));
        if let Some(leader) = leader.filter(|leader| !leader.health.is_suspended()) {
            return Some(leader.address.clone());
        }
        self.turn = self.turn.wrapping_add(1);
        let next_index = self.next_index;
        let count = self.nodes.len();
        let distance = |index: usize| (index + count - next_index % count) % count;
        let attempt_count = |node: &KnownNode| attempts.get(&node.address).copied().unwrap_or(0);
        let candidates = self.nodes.iter().enumerate();
        let candidates = candidates.filter(|(_, node)| self.is_in_scope(node, scope));
        let best = candidates.min_by_key(|(index, node)| {
            let is_suspended = node.health.is_suspended();
            // A strict client gives up only once it has tried every node, even a suspended one.
            let is_last_resort = is_suspended && self.retry_policy != RetryPolicy::Strict;
            let is_remote = node.proximity == Proximity::Remote;
            let skips_turn = node.health.skips_turn(self.turn, now);
            // Among suspended nodes, the one that responded last is the least likely to be frozen.
            let silence = is_suspended.then_some(Reverse(node.health.last_response_at()));
            let preference = (silence, is_remote, skips_turn, node.proximity);
            (is_last_resort, attempt_count(node), preference, distance(*index))
        });
        let Some((index, node)) = best else {
            // No attempt is made, so no failure would prompt a search for the region's new nodes.
            self.members_may_be_stale = true;
            return None;
        };
        // Continue after the chosen node. Advancing by one would favor a node that follows several
        // remote ones. Until the members are known, the seed nodes are tried in the configured
        // order, which makes the adopted region predictable.
        if self.retry_policy == RetryPolicy::UntilDeadline && self.has_members {
            self.next_index = index + 1;
        }
        Some(node.address.clone())
    }

    /// Chooses a second node for a request that is overdue on the node at `address`, and charges the
    /// hedge to the budget. Returns `None` if the request has to keep waiting.
    pub(crate) fn choose_hedge(
        &mut self,
        address: &Arc<str>,
        idempotency: Idempotency,
        scope: RequestScope,
        attempts: &BTreeMap<Arc<str>, u32>,
        now: Instant,
    ) -> Option<Arc<str>> {
        // A second attempt of a write costs more, and can make its outcome unknown if the key is
        // contended, so a write stays on a working node.
        let is_working = self.health_of(address).is_some_and(|health| !health.is_suspended());
        if is_working && idempotency != Idempotency::ReadOnly {
            return None;
        }
        let mut attempts = attempts.clone();
        attempts.insert(address.clone(), u32::MAX);
        let other = self.choose_node(None, scope, &attempts, now)?;
        if other == *address || self.health_of(&other)?.is_suspended() {
            return None;
        }
        self.hedge_budget.on_hedge();
        Some(other)
    }

    /// Returns the suspended nodes whose probe is due. The caller must send those probes.
    pub(crate) fn take_due_probes(&mut self, now: Instant) -> Vec<Arc<str>> {
        // The only node gets every request, whether or not it is suspended.
        if self.nodes.len() == 1 {
            return Vec::new();
        }
        let take = |node: &mut KnownNode| node.health.take_probe(now).then(|| node.address.clone());
        self.nodes.iter_mut().filter_map(take).collect()
    }

    fn health_of(&mut self, address: &str) -> Option<&mut NodeHealth> {
        self.nodes.iter_mut().find(|node| *node.address == *address).map(|node| &mut node.health)
    }

    /// Returns whether the node at `address` is the last known leader of `shard`.
    pub(crate) fn is_leader(&self, address: &str, shard: ShardId) -> bool {
        self.cached_leader(shard).is_some_and(|node| *node.address == *address)
    }

    fn cached_leader(&self, shard: ShardId) -> Option<&KnownNode> {
        let name = self.leaders.get(&shard)?;
        self.nodes.iter().find(|node| node.has_address_or_id(name))
    }

    /// Updates the node list from a status response. `from` is the address
    /// of the node that sent the response.
    pub(crate) fn update_members(&mut self, from: &str, status: &v1::NodeReport, now: Instant) {
        self.mark_refreshed(now);
        let has_joined = status.ring.as_ref().is_some_and(|ring| ring.partitions > 0);
        if has_joined {
            self.has_members = true;
        } else {
            // The responding node reports no ring, so it has not joined a cluster yet. Suspend it,
            // so that other nodes are preferred.
            self.suspend(from, now);
        }
        if let Some(node) = self.nodes.iter_mut().find(|node| *node.address == *from) {
            node.id = Some(status.node_id.as_str().into());
        }
        let is_member = |node: &KnownNode| {
            status.members.iter().any(|member| node.has_address_or_id(&member.node_id))
        };
        self.nodes.retain(|node| node.is_seed || *node.address == *from || is_member(node));
        status.members.iter().for_each(|member| self.add_or_update_member(member));
        if has_joined && self.discovers_nodes() {
            self.update_proximities(status);
        }
    }

    /// Returns whether the client uses other nodes than its seed nodes.
    fn discovers_nodes(&self) -> bool {
        self.retry_policy == RetryPolicy::UntilDeadline && !self.seeds_only
    }

    /// Adopts a region if necessary, and determines how near each node is.
    fn update_proximities(&mut self, status: &v1::NodeReport) {
        let members = &status.members;
        let find_member = |id: &str| members.iter().find(|member| member.node_id == id);
        // The adopted region is kept while it has members, even if they are all down.
        let has_members = |region: &String| members.iter().any(|member| member.region == *region);
        if !self.adopted_region.as_ref().is_some_and(has_members) {
            let responder = find_member(&status.node_id);
            self.adopted_region = responder.map(|member| member.region.clone());
        }
        let Some(region) = self.region().map(str::to_owned) else { return };
        let is_only_region = members.iter().all(|member| member.region == region);
        let unmatched = if is_only_region { Proximity::SameRegion } else { Proximity::Remote };
        self.unmatched_proximity = unmatched;
        for node in &mut self.nodes {
            node.proximity = match node.id.as_deref().and_then(find_member) {
                None => unmatched,
                Some(member) if member.region != region => Proximity::Remote,
                Some(member) if self.locality.zone.as_ref() == Some(&member.zone) => {
                    Proximity::SameZone
                }
                Some(_) => Proximity::SameRegion,
            };
        }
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
        let may_grow = self.discovers_nodes() && self.nodes.len() < MAX_NODES;
        if is_connectable_address(address) && may_grow {
            let node = KnownNode::new(address.into(), id, false);
            self.nodes.push(KnownNode { proximity: self.unmatched_proximity, ..node });
        }
    }

    /// Records a response, which may be an error, from a node that serves requests. `class` is
    /// `None` if the request could not be overdue.
    pub(crate) fn on_response(
        &mut self,
        address: &str,
        class: Option<LatencyClass>,
        sent_at: Instant,
        now: Instant,
    ) {
        let mut is_late = false;
        if let Some(class) = class {
            let latency = now.duration_since(sent_at);
            is_late = latency > self.latencies.overdue_threshold(class);
            self.latencies.record(class, latency);
        }
        match self.health_of(address) {
            Some(health) if is_late => health.on_late_response(now),
            Some(health) => health.on_response(class, sent_at, now),
            None => {}
        }
    }

    /// Records that an attempt has waited for another `threshold`. Returns whether the node is
    /// silent.
    pub(crate) fn on_overdue(
        &mut self,
        address: &str,
        class: LatencyClass,
        threshold: Duration,
        now: Instant,
    ) -> bool {
        // A node that has been removed from the member list is not expected to respond.
        let Some(health) = self.health_of(address) else { return true };
        health.on_overdue(class, threshold, now);
        health.is_silent(threshold, now)
    }

    /// Returns whether the node has been unresponsive for a large part of `threshold`.
    pub(crate) fn is_silent(&mut self, address: &str, threshold: Duration, now: Instant) -> bool {
        self.health_of(address).is_some_and(|health| health.is_silent(threshold, now))
    }

    /// Records a failed attempt.
    pub(crate) fn on_failure(
        &mut self,
        address: &str,
        shard: Option<ShardId>,
        error: &AttemptError,
        now: Instant,
    ) {
        if !error.is_from_serving_node() {
            self.suspend(address, now);
        }
        let Some(shard) = shard else { return };
        // If the failed attempt went to the cached leader, that node may no longer be the leader,
        // so remove it from the cache. The exception is `Outcome::Failed`, such as a failed write
        // condition, which shows that a working leader processed the request.
        if self.is_leader(address, shard) && error.outcome != Some(Outcome::Failed) {
            self.leaders.remove(&shard);
        }
        if let Some(leader) = &error.leader {
            self.set_leader(shard, leader);
        }
    }

    /// Suspends a node that has failed, and may therefore have left the cluster.
    pub(crate) fn suspend(&mut self, address: &str, now: Instant) {
        self.members_may_be_stale = true;
        if let Some(health) = self.health_of(address) {
            health.suspend(now);
        }
    }

    /// Caches the leader of `shard`, given as an address or a node ID. If the leader is not a
    /// known node, tries to add it and marks the member list as possibly stale.
    pub(crate) fn set_leader(&mut self, shard: ShardId, leader: &str) {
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
