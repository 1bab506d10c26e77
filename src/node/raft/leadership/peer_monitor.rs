//! Reports failed peers to the Raft groups, and drives [`NodeLiveness`], which lets idle groups
//! suspend their timers.
//!
//! All drivers of a node share one `NodeLiveness`, because two nodes may divide their groups among
//! different numbers of drivers. Each driver publishes the reports of its own replicas. The first
//! driver exchanges the node heartbeats, and notifies the other drivers of the affected groups.
//!
//! The system group is never quiet, because nodes rely on its heartbeats to know that their
//! cluster metadata is current.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{GroupMessage, Message};
use coterie_core::raft::liveness::{NodeHeartbeat, NodeLiveness};
use coterie_core::raft::message::{Body, Vote};
use coterie_core::types::{GroupId, NodeId};

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::DriverEvent;
use crate::raft::gateway::driver_index_of;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;

/// A node stops its heartbeats if one of its drivers has not run for this many ticks, so that other
/// nodes take over that driver's groups. An idle driver runs every 10 ticks.
const MAX_DRIVER_DELAY_TICKS: u64 = 30;

/// Exchanges node heartbeats, and reports silent and disconnected nodes to one driver's groups.
pub(crate) struct PeerMonitor {
    deps: Arc<RaftDriverDependencies>,
    /// The next tick at which node heartbeats need attention. Only the first driver uses it.
    deadline: u64,
    /// The nodes whose connection has closed and is not known to be open again.
    disconnected: BTreeSet<NodeId>,
    /// The senders of the Raft messages since the last tick, and whether each leads a busy group.
    senders: Vec<(NodeId, bool)>,
}

impl PeerMonitor {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> PeerMonitor {
        PeerMonitor {
            deps: Arc::clone(deps),
            deadline: 0,
            disconnected: BTreeSet::new(),
            senders: Vec::new(),
        }
    }

    /// Sends the node heartbeats that are due, and detects silent nodes.
    pub(crate) fn tick(&mut self, host: &GroupHost) {
        for (node, is_busy_leader) in self.senders.drain(..) {
            self.deps.calls.silence.on_message(node, is_busy_leader);
        }
        let now = host.now;
        self.deps.gateway.inbox(self.deps.index).last_tick.store(now, Ordering::Relaxed);
        if !self.deps.owns_group(GroupId::SYSTEM) || now < self.deadline {
            return;
        }
        let heartbeats = self.update_liveness(host, |liveness| liveness.tick(now));
        let is_running = |driver| {
            let last_tick = self.deps.gateway.inbox(driver).last_tick.load(Ordering::Relaxed);
            now < last_tick + MAX_DRIVER_DELAY_TICKS
        };
        if (0..self.deps.gateway.driver_count()).all(is_running) {
            for (node, heartbeat) in heartbeats {
                let message = Message::NodeHeartbeat(Box::new(heartbeat));
                self.deps.send(node, TrafficClass::Client, message);
            }
        }
    }

    /// Returns the next tick at which this driver has work to do for idle groups.
    pub(crate) fn next_tick(&self, host: &GroupHost) -> u64 {
        match host.quiet.affected.is_empty() {
            false => host.now + 1,
            true if self.deps.owns_group(GroupId::SYSTEM) => self.deadline,
            true => u64::MAX,
        }
    }

    pub(crate) fn on_node_heartbeat(
        &mut self,
        host: &GroupHost,
        from: NodeId,
        heartbeat: NodeHeartbeat,
    ) {
        // A heartbeat that was still in flight when the connection closed proves nothing.
        if self.deps.transport.is_connected(from) {
            let now = host.now;
            self.update_liveness(host, |liveness| liveness.on_heartbeat(from, heartbeat, now));
        }
    }

    /// Handles a closed connection, which may mean that the peer's process has exited.
    pub(crate) fn on_disconnected(&mut self, host: &mut GroupHost, node: NodeId) {
        self.disconnected.insert(node);
        host.on_disconnected(node);
        self.start_early_elections(host, node);
    }

    /// Handles a peer that has stopped responding, unless it has responded again in the meantime.
    pub(crate) fn on_suspected(&mut self, host: &mut GroupHost, node: NodeId) {
        let has_sent = self.senders.iter().any(|(sender, _)| *sender == node);
        if !has_sent && self.deps.calls.silence.is_suspected(node) {
            self.start_early_elections(host, node);
        }
    }

    fn start_early_elections(&mut self, host: &mut GroupHost, node: NodeId) {
        host.on_suspected(node);
        if self.deps.owns_group(GroupId::SYSTEM) {
            self.update_liveness(host, |liveness| liveness.on_suspected(node));
        }
    }

    /// Records what a Raft message reveals about its sender and about the group's leader.
    pub(crate) fn on_message(&mut self, host: &GroupHost, from: NodeId, message: &GroupMessage) {
        let is_busy_leader = match message.message.body {
            Body::Append(_) => true,
            // The system group sends heartbeats even if the cluster is idle.
            Body::Heartbeat(_) => message.group != GroupId::SYSTEM,
            Body::Vote(Vote { pre_vote: true, .. }) => {
                // This node may have had no reason to ping the leader that the sender has lost.
                let leader = host.group(message.group).and_then(GroupReplica::leader_node);
                if let Some(leader) = leader.filter(|it| ![from, self.deps.local_id].contains(it)) {
                    self.deps.calls.silence.probe(leader);
                }
                false
            }
            _ => false,
        };
        match self.senders.iter_mut().find(|(sender, _)| *sender == from) {
            Some((_, leads)) => *leads |= is_busy_leader,
            None => self.senders.push((from, is_busy_leader)),
        }
    }

    /// Repeats the hint to a follower that has just processed a message from `node`, if the
    /// connection has closed since the message was sent. The message would otherwise cancel the
    /// follower's early election.
    pub(crate) fn repeat_disconnect_hint(
        &mut self,
        host: &mut GroupHost,
        id: GroupId,
        node: NodeId,
    ) {
        if !self.disconnected.contains(&node) {
            return;
        }
        if self.deps.transport.is_connected(node) {
            self.disconnected.remove(&node);
        } else if let Some(group) = host.group_mut(id)
            && group.leader_node() == Some(node)
        {
            group.raft.on_leader_suspected(id);
        }
    }

    /// Modifies the node's [`NodeLiveness`], and passes the affected groups to their drivers.
    fn update_liveness<T>(
        &mut self,
        host: &GroupHost,
        update: impl FnOnce(&mut NodeLiveness) -> T,
    ) -> T {
        let mut liveness = host.quiet.liveness.lock();
        let result = update(&mut liveness);
        let affected = liveness.take_affected_groups();
        // Another driver may add the first peer at any time, so check again before long.
        self.deadline = liveness.next_deadline().min(host.now + host.options.heartbeat_ticks);
        drop(liveness);
        let mut by_driver: BTreeMap<usize, Vec<GroupId>> = BTreeMap::new();
        for group in affected {
            let driver = driver_index_of(group, self.deps.gateway.driver_count());
            by_driver.entry(driver).or_default().push(group);
        }
        for groups in by_driver.into_values() {
            self.deps.gateway.push_event(DriverEvent::GroupsAffected(groups));
        }
        result
    }
}
