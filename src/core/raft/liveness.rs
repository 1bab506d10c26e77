//! Node heartbeats, which replace the Raft heartbeats of all idle groups between two nodes.
//!
//! Each node replicates the [`IdleReport`]s of its replicas to the nodes that host the other
//! replicas of the same groups. Every change to the reports has a version number, and a heartbeat
//! carries the changes that the receiver has not acknowledged. While nothing changes, a heartbeat
//! has a small constant size, however many groups there are.
//!
//! Each heartbeat also echoes the latest heartbeat that its sender has received. The echo shows
//! that messages flow in both directions. It also dates the reports on the receiver's own clock:
//! they were valid at some time after the echoed heartbeat was sent.
//!
//! Heartbeats may be lost, duplicated, delayed or reordered. Versions are relative to a *session*.
//! A node starts a new session after a restart, and whenever the peer has lost acknowledged
//! changes. A peer that sees another session discards the reports of the previous one.
//!
//! # Driver responsibilities
//!
//! 1. After every call that modifies a replica, call [`NodeLiveness::sync`] before sending the
//!    replica's messages or persisting its write. Also call it before using the staleness bound of
//!    a quiet replica.
//! 2. Call [`NodeLiveness::tick`] at [`NodeLiveness::next_deadline`] and send the heartbeats.
//! 3. Call [`NodeLiveness::sync`] for the groups from [`NodeLiveness::take_affected_groups`].
//! 4. Call [`NodeLiveness::withdraw`] when a replica is removed or stops.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use crate::plant;
use crate::raft::message::IdleReport;
use crate::raft::quiet::PeerStatus;
use crate::raft::replica::{Raft, RaftOptions, RoleState};
use crate::rng::SplitMix64;
use crate::types::{GroupId, NodeId, ReplicaId};

/// The maximum number of changes in one heartbeat, which limits its size to about 100 KiB.
pub(super) const MAX_CHANGES_PER_HEARTBEAT: usize = 4096;

/// A heartbeat between two nodes that share idle groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeHeartbeat {
    /// Identifies this heartbeat. Its version is the latest one that `changes` covers.
    pub position: HeartbeatPosition,
    /// The latest heartbeat that the sender has received from the receiver, with the version up to
    /// which the sender has applied the receiver's changes.
    pub echo: Option<HeartbeatPosition>,
    /// The version after which `changes` starts.
    pub base_version: u64,
    /// The groups whose report has changed. `None` withdraws a report.
    pub changes: Vec<(GroupId, Option<IdleReport>)>,
    /// Whether `changes` includes the sender's latest change.
    pub is_complete: bool,
}

/// A position in the sequence of heartbeats that one node sends to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatPosition {
    /// A random number that identifies the session.
    pub session: u64,
    /// The tick at which the heartbeat was sent, on its sender's clock.
    pub tick: u64,
    /// The version of the sender's reports.
    pub version: u64,
}

/// The idle reports that a node exchanges with its peers, and the liveness of those peers.
#[derive(Debug)]
pub struct NodeLiveness {
    heartbeat_ticks: u64,
    /// How long a peer may be silent before it counts as down.
    timeout_ticks: u64,
    rng: SplitMix64,
    peers: BTreeMap<NodeId, Peer>,
    heartbeat_at: u64,
    /// The idle groups for which the status of another replica has changed.
    affected: BTreeSet<GroupId>,
}

/// The state of the exchange with one node.
#[derive(Debug, Default)]
struct Peer {
    outgoing: OutgoingReports,
    /// The latest heartbeat from the node, with the version up to which `reports` is current.
    received: Option<HeartbeatPosition>,
    /// The tick at which that heartbeat arrived.
    received_at: u64,
    /// The node's reports.
    reports: BTreeMap<GroupId, IdleReport>,
    /// The status that all replicas on the node share. Its `report` is unused.
    status: PeerStatus,
}

/// The local reports for one node.
#[derive(Debug, Default)]
struct OutgoingReports {
    session: u64,
    version: u64,
    acknowledged: u64,
    /// The latest change of each group, by version. A withdrawal is kept until it is acknowledged.
    changes: BTreeMap<u64, (GroupId, Option<IdleReport>)>,
    /// The key in `changes` of each group.
    versions: BTreeMap<GroupId, u64>,
}

impl NodeLiveness {
    /// Creates the state of a node that has just started. `seed` must differ between starts,
    /// because peers recognize a restart by the new session numbers.
    pub fn new(options: &RaftOptions, seed: u64) -> NodeLiveness {
        NodeLiveness {
            heartbeat_ticks: options.heartbeat_ticks.max(1),
            timeout_ticks: options.election_ticks,
            rng: SplitMix64(seed),
            peers: BTreeMap::new(),
            heartbeat_at: 0,
            affected: BTreeSet::new(),
        }
    }

    /// Publishes or withdraws the report of a local replica, and makes the replica quiet or wakes
    /// it according to the reports of the other replicas.
    pub fn sync(&mut self, group: GroupId, raft: &mut Raft) {
        let report = raft.idle_report();
        let nodes = &raft.log.membership().nodes;
        if report != raft.reported {
            self.withdraw(group);
            let local = nodes.get(&raft.id);
            for node in nodes.values().filter(|node| report.is_some() && Some(*node) != local) {
                self.peer_mut(*node).outgoing.set(group, report);
            }
        }
        let status = |(&replica, node): (&ReplicaId, &NodeId)| {
            let peer = self.peers.get(node)?;
            Some((replica, PeerStatus { report: peer.reports.get(&group).copied(), ..peer.status }))
        };
        // This runs for every read in an idle group, so five replicas need no allocation.
        let statuses: SmallVec<_, 4> = nodes.iter().filter_map(status).collect();
        raft.reported = report;
        raft.update_quiet(group, |replica| {
            let found = statuses.iter().find(|(other, _)| *other == replica);
            found.map(|(_, status)| *status).unwrap_or_default()
        });
    }

    /// Withdraws the report of the local replica of `group`, if it has one.
    pub fn withdraw(&mut self, group: GroupId) {
        plant!(IdleReportNotWithdrawn, return);
        for peer in self.peers.values_mut().filter(|peer| peer.outgoing.has_report(group)) {
            peer.outgoing.set(group, None);
        }
    }

    /// Returns the next tick at which [`NodeLiveness::tick`] has work to do, or `u64::MAX`.
    pub fn next_deadline(&self) -> u64 {
        let deadline = |peer: &Peer| match peer.status.is_live {
            true => self.heartbeat_at.min(peer.status.last_contact + self.timeout_ticks),
            false => self.heartbeat_at,
        };
        self.peers.values().map(deadline).min().unwrap_or(u64::MAX)
    }

    /// Detects silent peers, and returns the heartbeats that are due.
    pub fn tick(&mut self, now: u64) -> Vec<(NodeId, NodeHeartbeat)> {
        let timeout = self.timeout_ticks;
        for peer in self.peers.values_mut() {
            if now >= peer.status.last_contact + timeout {
                peer.set_live(false, &mut self.affected);
            }
        }
        if now < self.heartbeat_at {
            return Vec::new();
        }
        // Use the same ticks as Raft heartbeats, so that both share a frame.
        self.heartbeat_at = (now / self.heartbeat_ticks + 1) * self.heartbeat_ticks;
        let is_responding =
            |peer: &Peer| peer.received.is_some() && now < peer.received_at + timeout;
        self.peers.retain(|_, peer| is_responding(peer) || peer.outgoing.groups().next().is_some());
        let heartbeat = |(node, peer): (&NodeId, &Peer)| {
            // Do not send the same changes to a dead node over and over.
            let max_changes = if is_responding(peer) { MAX_CHANGES_PER_HEARTBEAT } else { 0 };
            (*node, peer.outgoing.heartbeat(now, peer.received, max_changes))
        };
        self.peers.iter().map(heartbeat).collect()
    }

    /// Handles a heartbeat that arrived at tick `now`.
    pub fn on_heartbeat(&mut self, from: NodeId, heartbeat: NodeHeartbeat, now: u64) {
        let NodeHeartbeat { position, echo, base_version, changes, is_complete } = heartbeat;
        let max_echo_age = 2 * self.timeout_ticks;
        let new_session = self.rng.random_below(u64::MAX);
        let mut affected = std::mem::take(&mut self.affected);
        let peer = self.peer_mut(from);
        let previous = peer.received.filter(|previous| previous.session == position.session);
        if previous.is_none_or(|previous| previous.tick < position.tick) {
            if previous.is_none() {
                peer.reports.clear();
                peer.status.confirmed = None;
                affected.extend(peer.outgoing.groups());
            }
            let echo = echo.filter(|echo| echo.session == peer.outgoing.session);
            peer.outgoing.on_acknowledged(echo.map_or(0, |echo| echo.version), new_session);
            let mut version = previous.map_or(0, |previous| previous.version);
            // If earlier changes are missing, the next echo makes the sender start a new session.
            if base_version <= version {
                version = version.max(position.version);
                peer.apply_changes(changes, &mut affected);
                let echo_tick = echo.map(|echo| echo.tick).filter(|tick| *tick <= now);
                if is_complete {
                    peer.status.confirmed = peer.status.confirmed.max(echo_tick);
                }
                if echo_tick.is_some_and(|tick| now - tick < max_echo_age) {
                    peer.status.last_contact = now;
                    peer.status.is_suspected = false;
                    peer.set_live(true, &mut affected);
                }
            }
            peer.received = Some(HeartbeatPosition { version, ..position });
            peer.received_at = now;
        }
        self.affected = affected;
    }

    /// Reports that `node` has probably failed. It counts as down until its next heartbeat arrives.
    pub fn on_suspected(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.status.is_suspected = true;
            peer.set_live(false, &mut self.affected);
        }
    }

    /// Returns the nodes that host a follower of a leader in `replicas`, and have responded neither
    /// to any of these leaders nor to node heartbeats for an election timeout.
    pub fn unresponsive_followers<'a>(
        &self,
        replicas: impl Iterator<Item = &'a Raft>,
        now: u64,
    ) -> BTreeSet<NodeId> {
        let mut last_contacts = BTreeMap::new();
        for raft in replicas {
            let RoleState::Leader(leader_state) = &raft.state else { continue };
            for (replica, progress) in &leader_state.peers {
                let Some(node) = raft.log.membership().node_hosting(*replica) else { continue };
                let heartbeat = || self.peers.get(&node).map_or(0, |peer| peer.status.last_contact);
                let contact = last_contacts.entry(node).or_insert_with(heartbeat);
                *contact = progress.last_active_tick.max(*contact);
            }
        }
        last_contacts.retain(|_, contact| now >= *contact + self.timeout_ticks);
        last_contacts.into_keys().collect()
    }

    /// Returns the groups that need a call to [`NodeLiveness::sync`], because another replica's
    /// report or the liveness of its node has changed.
    pub fn take_affected_groups(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.affected)
    }

    fn peer_mut(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_insert_with(|| {
            let session = self.rng.random_below(u64::MAX);
            let outgoing = OutgoingReports { session, ..OutgoingReports::default() };
            Peer { outgoing, ..Peer::default() }
        })
    }
}

impl Peer {
    fn set_live(&mut self, is_live: bool, affected: &mut BTreeSet<GroupId>) {
        if std::mem::replace(&mut self.status.is_live, is_live) != is_live {
            affected.extend(self.outgoing.groups());
        }
    }

    fn apply_changes(
        &mut self,
        changes: Vec<(GroupId, Option<IdleReport>)>,
        affected: &mut BTreeSet<GroupId>,
    ) {
        for (group, report) in changes {
            let previous = match report {
                Some(report) => self.reports.insert(group, report),
                None => self.reports.remove(&group),
            };
            if previous != report && self.outgoing.has_report(group) {
                affected.insert(group);
            }
        }
    }
}

impl OutgoingReports {
    /// Returns the groups that have a report.
    fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.changes.values().filter(|(_, report)| report.is_some()).map(|(group, _)| *group)
    }

    fn has_report(&self, group: GroupId) -> bool {
        self.versions.get(&group).is_some_and(|version| self.changes[version].1.is_some())
    }

    fn set(&mut self, group: GroupId, report: Option<IdleReport>) {
        self.version += 1;
        if let Some(previous) = self.versions.insert(group, self.version) {
            self.changes.remove(&previous);
        }
        self.changes.insert(self.version, (group, report));
    }

    /// Records that the peer has applied the changes up to `version`.
    ///
    /// If that is less than the peer acknowledged earlier, it has lost changes. Withdrawals cannot
    /// be resent, so all reports are then sent again in the session `new_session`.
    fn on_acknowledged(&mut self, version: u64, new_session: u64) {
        if version < self.acknowledged {
            self.session = new_session;
            self.acknowledged = 0;
            return;
        }
        let version = version.min(self.version);
        let delivered = self.changes.range(self.acknowledged + 1..version + 1);
        let withdrawals = delivered.filter(|(_, (_, report))| report.is_none());
        for group in withdrawals.map(|(_, (group, _))| *group).collect::<Vec<_>>() {
            if let Some(version) = self.versions.remove(&group) {
                self.changes.remove(&version);
            }
        }
        self.acknowledged = version;
    }

    fn heartbeat(
        &self,
        now: u64,
        echo: Option<HeartbeatPosition>,
        max_changes: usize,
    ) -> NodeHeartbeat {
        let mut pending = self.changes.range(self.acknowledged + 1..);
        let changes = pending.by_ref().take(max_changes).map(|(_, change)| *change).collect();
        let first_omitted = pending.next().map(|(version, _)| *version);
        let version = first_omitted.map_or(self.version, |omitted| omitted - 1);
        NodeHeartbeat {
            position: HeartbeatPosition { session: self.session, tick: now, version },
            echo,
            base_version: self.acknowledged,
            changes,
            is_complete: first_omitted.is_none(),
        }
    }
}
