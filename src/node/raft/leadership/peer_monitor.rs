//! Drives [`NodeLiveness`], which lets idle Raft groups suspend their timers.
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
use coterie_core::message::Message;
use coterie_core::raft::RaftOptions;
use coterie_core::raft::liveness::{NodeHeartbeat, NodeLiveness};
use coterie_core::types::{GroupId, NodeId};
use parking_lot::Mutex;

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::gateway::{DriverEvent, driver_index_of};
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;

/// A node stops its heartbeats if one of its drivers has not run for this many ticks, so that other
/// nodes take over that driver's groups. An idle driver runs every 10 ticks.
const MAX_DRIVER_DELAY_TICKS: u64 = 30;

/// Maximum number of idle groups that a driver steps in one tick because of node heartbeats. When a
/// node fails, this spreads the elections of thousands of groups over several ticks. A group that
/// receives a request or a message does not wait for its turn.
const MAX_AFFECTED_PER_TICK: usize = 512;

/// Connects the replicas of one driver to the node's [`NodeLiveness`].
pub(crate) struct QuietGroups {
    pub(crate) liveness: Arc<Mutex<NodeLiveness>>,
    /// The groups that must be stepped because the status of another replica has changed.
    pub(crate) affected: BTreeSet<GroupId>,
    /// The tick in which `stepped` groups were taken from `affected`.
    tick: u64,
    stepped: usize,
}

impl QuietGroups {
    pub(crate) fn new(options: &RaftOptions, seed: u64) -> QuietGroups {
        let liveness = Arc::new(Mutex::new(NodeLiveness::new(options, seed)));
        QuietGroups { liveness, affected: BTreeSet::new(), tick: 0, stepped: 0 }
    }

    /// Publishes the replica's idle report, and suspends or resumes its timers. Must be called
    /// after each step, before the resulting messages are sent.
    pub(crate) fn sync(&self, group: &mut GroupReplica) {
        if group.id != GroupId::SYSTEM && group.raft.needs_liveness_sync() {
            self.liveness.lock().sync(group.id, &mut group.raft);
        }
    }

    /// Brings a replica up to date before it handles a message or a request. A quiet replica has
    /// not seen the node heartbeats since its last step.
    pub(crate) fn advance_to(&self, group: &mut GroupReplica, now: u64) {
        group.raft.tick(now);
        if group.raft.is_quiet() {
            self.sync(group);
        }
    }

    /// Returns the affected groups that may be stepped in tick `now`.
    pub(crate) fn take_affected(&mut self, now: u64) -> Vec<GroupId> {
        if std::mem::replace(&mut self.tick, now) != now {
            self.stepped = 0;
        }
        let limit = MAX_AFFECTED_PER_TICK - self.stepped;
        let groups: Vec<GroupId> =
            std::iter::from_fn(|| self.affected.pop_first()).take(limit).collect();
        self.stepped += groups.len();
        groups
    }
}

/// Exchanges node heartbeats, and reports silent and disconnected nodes to one driver's groups.
pub(crate) struct PeerMonitor {
    deps: Arc<RaftDriverDependencies>,
    /// The next tick at which node heartbeats need attention. Only the first driver uses it.
    deadline: u64,
    /// The nodes whose connection has closed and is not known to be open again.
    disconnected: BTreeSet<NodeId>,
}

impl PeerMonitor {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> PeerMonitor {
        PeerMonitor { deps: Arc::clone(deps), deadline: 0, disconnected: BTreeSet::new() }
    }

    /// Sends the node heartbeats that are due, and detects silent nodes.
    pub(crate) fn tick(&mut self, host: &GroupHost) {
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
                self.deps.send(
                    node,
                    TrafficClass::Client,
                    Message::NodeHeartbeat(Box::new(heartbeat)),
                );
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
        if self.deps.owns_group(GroupId::SYSTEM) {
            self.update_liveness(host, |liveness| liveness.on_disconnected(node));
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
            group.raft.on_leader_disconnected(id);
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

impl GroupReplica {
    /// Returns whether the replica has work that is retried whenever the group is stepped, such as
    /// applying an entry after a storage error.
    pub(crate) fn has_unfinished_work(&self) -> bool {
        self.machine.applied_state().position.index < self.raft.commit_index()
            || self.pending_request_count() > 0
            || self.installing
            || self.finishing_snapshot
    }
}
