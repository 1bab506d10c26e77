//! Handles a data directory that was rolled back, for example to a volume snapshot.
//!
//! * A node that *detects* a rollback stops serving, also after a restart, and deletes nothing.
//! * A node for which the operator *declares* one (`--rolled-back`) rejoins like a node that has
//!   lost its data, but keeps its rows and Raft logs, because they may be the only copy.
//!
//! The evidence of a rollback is stored in `identity.json`, and only a declaration clears it. Peers
//! store the WAL position that a node reports, and return it when the node connects, which is
//! normally before it can vote.
//!
//! See [`coterie_core::cluster::rollback`] and `docs/internals/rollbacks.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::membership::rotation::members_in_round;
use coterie_core::cluster::rollback::{RunHistory, RunPosition, RunReport};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::plant;
use coterie_core::types::{Incarnation, Lsn, NodeId};
use coterie_net::transport::Transport;
use coterie_storage::group_log::GroupLogs;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::partition_set::PartitionSet;
use parking_lot::Mutex;

use crate::config::Config;
use crate::context::env::{Env, run_blocking};
use crate::context::health::NodeHealth;
use crate::context::start_error::StartError;
use crate::context::tasks::{NodeTasks, StopSignal};
use crate::replica::LocalNode;
use crate::topology::TopologyCell;

/// How often a node whose WAL grows reports its position to its peers, and how often a node stores
/// the positions that have changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How far a declaration advances the node's generation, which normally follows the clock in
/// milliseconds. The generation must exceed those of the runs that the directory has forgotten.
const DECLARATION_GENERATION_STEP: u64 = 60_000;

/// Checks a value of `--rolled-back` that does not list this node. A name that belongs to no member
/// may be a misspelling of this node's, so the node must not start as if its directory were current.
///
/// Each value is checked only once, because it may stay set after a listed member has been removed.
pub(super) fn check_declaration(
    config: &Config,
    identity: &NodeIdentity,
) -> Result<(), StartError> {
    let value = config.rolled_back.as_deref().unwrap_or_default();
    let Some((_, names)) = value.split_once('@') else { return Ok(()) };
    if identity.cluster.is_none()
        || identity.rollback.labels.contains(value)
        || label_for_node(value, &config.name).is_some()
    {
        return Ok(());
    }
    let members: Vec<&str> = identity.members.iter().map(|(_, member)| &*member.name).collect();
    let Some(unknown) = names.split(',').map(str::trim).find(|name| !members.contains(name)) else {
        return Ok(());
    };
    let cause = format!(
        "no member is named {unknown:?}; list the restored nodes out of {members:?}, or remove the \
         setting if no node was restored"
    );
    let error = StartError::with_message(&format!("cannot use --rolled-back {value:?}"), cause);
    Err(StartError { needs_operator: true, ..error })
}

/// Applies `--rolled-back` to the identity of a starting node.
pub(super) fn apply_declaration(
    config: &Config,
    identity: &mut NodeIdentity,
    logs: &GroupLogs,
    env: &dyn Env,
) {
    let state = &mut identity.rollback;
    let replicas = || logs.groups().filter_map(|group| Some(logs.get(group)?.replica));
    state.frozen_replicas = replicas().filter(|id| state.frozen_replicas.contains(id)).collect();
    let Some(value) = config.rolled_back.as_deref().filter(|value| !value.is_empty()) else {
        return;
    };
    let Some(label) = label_for_node(value, &config.name) else {
        let name = &config.name;
        tracing::warn!("--rolled-back {value} does not list this node ({name}) and is ignored");
        state.labels.insert(value.to_owned());
        return;
    };
    if !state.labels.insert(label.to_owned()) {
        return;
    }
    if identity.cluster.is_none() {
        return;
    }
    tracing::warn!(
        label,
        "the data directory is declared as rolled back (--rolled-back); this node keeps its data, \
         and serves again once it has caught up with the other replicas"
    );
    state.evidence = None;
    identity.generation += DECLARATION_GENERATION_STEP;
    start_new_incarnation(identity, env);
    plant!(RolledBackVoterVotes, return);
    identity.rollback.frozen_replicas = replicas().collect();
}

/// Makes the node rejoin as one that may have forgotten any acknowledgment or vote.
pub(super) fn start_new_incarnation(identity: &mut NodeIdentity, env: &dyn Env) {
    identity.incarnation = Incarnation(env.random());
    identity.incomplete = PartitionSet::all();
    identity.rollback.has_old_rows = true;
    identity.rollback.runs = RunHistory::default();
}

/// Returns the label in a value of `--rolled-back`, if the value applies to the node `name`.
fn label_for_node<'v>(value: &'v str, name: &str) -> Option<&'v str> {
    let (label, names) = value.split_once('@').unwrap_or((value, name));
    names.split(',').any(|listed| listed.trim() == name).then_some(label)
}

/// Stops serving until the operator declares the rollback that `evidence` describes.
pub(super) fn stop_serving(health: &NodeHealth, evidence: &str) {
    let reason = format!(
        "the data directory was rolled back to an earlier state ({evidence}); this node has \
         stopped serving and has deleted nothing; restart it with `--rolled-back LABEL` and a new \
         label, such as the current date and time"
    );
    tracing::error!("{reason}");
    health.set_rolled_back(true);
    health.disable(&reason);
}

impl LocalNode {
    /// Stops serving because the data directory was rolled back. `evidence` is stored, because it
    /// may not be found again after a restart.
    pub(crate) fn on_rollback_detected(&self, tasks: &NodeTasks, evidence: String) {
        self.on_forgotten_run(tasks, evidence, 0);
    }

    /// Like [`LocalNode::on_rollback_detected`], and ensures that the next run has a generation
    /// above `generation`. The cluster would otherwise treat it as an earlier run.
    fn on_forgotten_run(&self, tasks: &NodeTasks, evidence: String, generation: u64) {
        if self.health.disabled_reason().is_some() {
            return;
        }
        stop_serving(&self.health, &evidence);
        let identity = Arc::clone(&self.identity);
        let persist = move || {
            identity.update(|identity| {
                identity.rollback.evidence = Some(evidence);
                identity.generation = identity.generation.max(generation);
            })
        };
        let env = Arc::clone(&self.env);
        tasks.spawn(async move {
            if let Err(error) = run_blocking(&*env, persist).await {
                tracing::error!(%error,
                    "cannot record the rollback; do not restart this node without --rolled-back");
            }
        });
    }
}

/// Exchanges positions with the other members, so that each can detect its own rollback.
pub(crate) struct RollbackDetector {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) tasks: Arc<NodeTasks>,
    /// The generation of this run.
    pub(crate) generation: u64,
    /// The latest position that each peer has reported to this process.
    pub(crate) positions: Mutex<BTreeMap<NodeId, RunPosition>>,
}

impl RollbackDetector {
    /// Reports this node's position to the other members, and stores theirs, whenever they change.
    pub(crate) async fn run(self: Arc<Self>, mut stop: StopSignal) {
        let env = &self.local.env;
        let local_id = self.local.identity.node_id();
        let mut reported: BTreeMap<NodeId, Lsn> = BTreeMap::new();
        let mut stored = BTreeMap::new();
        for round in 0.. {
            if stop.run_until_stopped(env.sleep_until(env.now() + REPORT_INTERVAL)).await.is_none()
            {
                break;
            }
            self.store_positions(&mut stored).await;
            let topology = self.topology.load();
            reported.retain(|peer, _| topology.members.contains(peer));
            self.positions.lock().retain(|peer, _| topology.members.contains(peer));
            let peers: Vec<NodeId> =
                topology.up.iter().copied().filter(|peer| *peer != local_id).collect();
            let lsn = self.local.committer.last_durable_lsn();
            for peer in members_in_round(&peers, round) {
                if reported.insert(*peer, lsn) != Some(lsn) {
                    self.send_report(*peer, None);
                }
            }
        }
        self.store_positions(&mut stored).await;
    }

    /// Makes the reported positions durable, unless they equal `stored`, and updates `stored`.
    async fn store_positions(&self, stored: &mut BTreeMap<NodeId, RunPosition>) {
        let positions = self.positions.lock().clone();
        if positions == *stored || self.local.health.is_failed() {
            return;
        }
        let identity = Arc::clone(&self.local.identity);
        let topology = self.topology.load();
        let store = move || {
            let updated = identity.update(|identity| {
                identity.rollback.peers.extend(&positions);
                identity.rollback.peers.retain(|peer, _| topology.members.contains(peer));
            });
            updated.map(|()| positions)
        };
        match run_blocking(&*self.local.env, store).await {
            Ok(positions) => *stored = positions,
            Err(error) => tracing::debug!(%error, "cannot store the peers' positions; retrying"),
        }
    }

    /// Returns the known positions of a peer to that peer, which may have restarted.
    pub(crate) fn on_connected(&self, peer: NodeId) {
        self.return_positions(peer, self.last_position_of(peer));
    }

    /// Checks the position that a peer has returned, and records the peer's own.
    pub(crate) fn on_report(&self, peer: NodeId, report: RunReport) {
        plant!(RunPositionIgnored, return);
        if let Some(position) = report.receiver
            && self.local.identity.get().rollback.runs.lacks(position)
        {
            let name = self.topology.load().state.node_name(peer);
            let evidence = format!("node {name} has seen a later state of it");
            self.local.on_forgotten_run(&self.tasks, evidence, position.generation);
        }
        let previous = self.last_position_of(peer);
        let is_same_run = previous.is_some_and(|it| it.generation == report.sender.generation);
        if !is_same_run || previous.is_some_and(|previous| previous.lsn < report.sender.lsn) {
            self.positions.lock().insert(peer, report.sender);
        }
        // The report may have arrived before the connection event. Return the position of the
        // peer's previous run now, because it has just been replaced.
        if !is_same_run {
            self.return_positions(peer, previous);
        }
    }

    /// Returns the last position that `peer` has reported to this node, in any run of this node.
    fn last_position_of(&self, peer: NodeId) -> Option<RunPosition> {
        let reported = self.positions.lock().get(&peer).copied();
        plant!(PeerPositionsForgotten, return reported);
        reported.or_else(|| self.local.identity.get().rollback.peers.get(&peer).copied())
    }

    /// Sends `reported` to `peer`, and the start of the last run that it has registered with the
    /// system group, if that is later. This node may have been down during that run.
    fn return_positions(&self, peer: NodeId, reported: Option<RunPosition>) {
        self.send_report(peer, reported);
        if let Some(entry) = self.topology.load().state.members().get(&peer)
            && reported.is_none_or(|reported| reported.generation < entry.member.revision)
        {
            let start = RunPosition { generation: entry.member.revision, lsn: Lsn(0) };
            self.send_report(peer, Some(start));
        }
    }

    fn send_report(&self, peer: NodeId, receiver: Option<RunPosition>) {
        let lsn = self.local.committer.last_durable_lsn();
        let sender = RunPosition { generation: self.generation, lsn };
        let message = Message::RunReport(RunReport { sender, receiver });
        // Detection is best effort, and the next connection starts with another report.
        let _lost = self.transport.send(peer, TrafficClass::Client, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declaration_applies_to_all_nodes_unless_it_lists_some() {
        assert_eq!(label_for_node("monday", "n2"), Some("monday"));
        assert_eq!(label_for_node("monday@n1,n2", "n2"), Some("monday"));
        assert_eq!(label_for_node("monday@n1,n22", "n2"), None);
    }
}
