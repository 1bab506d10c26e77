//! Takes over the rows of partitions that move to this node.
//!
//! For each such partition and each leaderless keyspace it goes through the rows of the present
//! owners ([`crate::node::partitions::copying`]). When enough of them have been gone through, and
//! none that can be reached or that will drop its rows is left out, the system group is told that
//! this node is synced. An owner that gives the partition up while it is down is waited for, until
//! it is back or removed.
//!
//! A source serves only once it has heard that the partition moves. From then on it takes no write
//! that goes to the old owners alone: what it shows is all that it will ever have without this
//! node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use crate::config::units::about_size;
use crate::node::context::status::Activity;
use crate::node::partitions::copying::{Copier, Wanted};
use crate::node::raft::begin::GroupHandles;
use crate::node::raft::system::DECISION_TIMEOUT;
use crate::node::topology::members::Members;
use crate::node::topology::{Placement, Topology, WriteRings};
use crate::protocol::ring::Ring;
use crate::protocol::system::placing::Step;
use crate::protocol::system::{SystemCommand, SystemState};
use crate::types::{Epoch, NodeId, PartitionId, Place};

/// Partitions that are gone through at once.
const COPIES_AT_ONCE: usize = 4;

/// How long the present owners of a partition are given to hear that it moves; those who have not
/// are asked all the same, and refuse until they have.
const NEWS_TIME: Duration = Duration::from_millis(500);

/// How often it is looked whether more can be done.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Partitions on their way to this node, each with the epoch in which its move was prepared.
type Due = BTreeMap<PartitionId, Epoch>;

pub(crate) struct Transfers {
    pub(crate) members: Arc<Members>,
    pub(crate) groups: GroupHandles,
    pub(crate) copier: Copier,
    /// The partitions that were due at the last look.
    pub(crate) due: Mutex<Due>,
}

impl Transfers {
    pub(crate) async fn run(self: Arc<Self>) {
        let env = &self.copier.gate.env;
        loop {
            let due = self.look();
            let any = !due.is_empty();
            self.take_over(due).await;
            tokio::select! { biased;
                () = self.copier.woken.notified() => {}
                () = env.sleep_until(env.now() + RETRY_INTERVAL), if any => {}
            }
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        let copies = self.due.lock().len();
        let metrics = &self.copier.gate.replica.metrics;
        let rows = metrics.transfer_rows.get();
        let bytes = about_size(metrics.transfer_bytes.get());
        let state = if copies > 0 { "busy" } else { "idle" };
        let detail =
            format!("{copies} partitions on their way here; {rows} rows ({bytes}) taken over");
        Activity { name: "transfers", state, detail }
    }

    /// The partitions that wait for this node, as far as it serves by a ring that says so.
    fn look(&self) -> Due {
        let gate = &self.copier.gate;
        let due = waiting_for(&gate.topology.load().state, gate.own);
        let mut before = self.due.lock();
        // What was heard for another move of a partition does not count for this one.
        let goes_on = |partition: &PartitionId| due.get(partition) == before.get(partition);
        self.copier.heard.lock().retain(|((_, partition), _), _| goes_on(partition));
        before.clone_from(&due);
        due
    }

    async fn take_over(&self, due: Due) {
        self.let_news_travel(&due).await;
        let copies = due.into_iter().map(|(partition, since)| async move {
            self.take_over_one(partition, since).await.then_some((partition, since))
        });
        let copies = stream::iter(copies).buffer_unordered(COPIES_AT_ONCE);
        let synced: Due = copies.filter_map(std::future::ready).collect().await;
        if !synced.is_empty() {
            self.tell(synced).await;
        }
    }

    async fn tell(&self, partitions: Due) {
        let gate = &self.copier.gate;
        if !gate.fence.is_open() {
            return;
        }
        let topology = gate.topology.load();
        let floors = partitions.keys().map(|partition| topology.reap_floor(*partition).at);
        if let Err(refusal) = gate.fence.promise(floors.max().unwrap_or_default()).await {
            return tracing::debug!(%refusal, "rows are taken over, but not promised for");
        }
        let node = gate.own;
        let incarnation = gate.replica.identity.incarnation();
        let command = SystemCommand::Synced { node, incarnation, partitions };
        if let Err(error) = self.groups.system.propose(command, DECISION_TIMEOUT).await {
            tracing::debug!(%error, "the system group is told after the next look");
        }
    }

    /// Waits a little until everybody alive serves by a ring by which these partitions move: then
    /// hardly a request is turned away when their present owners begin to refuse the old one.
    async fn let_news_travel(&self, due: &Due) {
        let Some(newest) = due.values().max() else { return };
        let env = &self.copier.gate.env;
        let until = env.now() + NEWS_TIME;
        while env.now() < until {
            let reports = self.members.reports();
            if reports.values().all(|report| !report.up || report.epoch >= *newest) {
                return;
            }
            env.sleep_until((env.now() + RETRY_INTERVAL / 4).min(until)).await;
        }
    }

    /// Whether the rows of a partition are all here.
    async fn take_over_one(&self, partition: PartitionId, since: Epoch) -> bool {
        let gate = &self.copier.gate;
        for (place, wanted) in self.wanted(&gate.topology.load(), partition) {
            // Not all nodes that take partitions over begin with the same source.
            let mut sources: Vec<NodeId> = wanted.sources.into_iter().collect();
            let first = usize::from(partition.0) % sources.len().max(1);
            sources.rotate_left(first);
            self.copier.copy(place, sources, since, &mut BTreeSet::new()).await;
        }
        // A keyspace may have come meanwhile.
        let wanted = self.wanted(&gate.topology.load(), partition);
        wanted.iter().all(|(place, wanted)| self.copier.is_satisfied(*place, wanted))
    }

    fn wanted(&self, topology: &Topology, partition: PartitionId) -> Vec<(Place, Wanted)> {
        let is_member = |node: &NodeId| self.members.is_member(*node);
        let wanted = |placement| wanted(placement, partition, self.copier.gate.own, is_member);
        topology.placements().map(|(id, placement)| ((id, partition), wanted(placement))).collect()
    }
}

/// The partitions that are copied to a node.
fn waiting_for(state: &SystemState, own: NodeId) -> Due {
    let waits = |step: &Step| matches!(step, Step::Copying { waiting } if waiting.contains(&own));
    let moving = state.placing().moving().filter(|(.., moving)| waits(&moving.step));
    moving.map(|(partition, _, it)| (partition, it.since)).collect()
}

/// The present owners but this node. Any default write quorum of all of them meets any set of
/// `enough`. Owners that were removed from the cluster have nothing to say any more. Nobody is
/// asked for rows of a keyspace that stay where they are, or go to others than this node.
fn wanted(
    placement: &Placement,
    partition: PartitionId,
    own: NodeId,
    is_member: impl Fn(&NodeId) -> bool,
) -> Wanted {
    let WriteRings { present, coming } = placement.write_rings(partition);
    let Some(coming) = coming.filter(|it| changes(present, it, partition, own)) else {
        return Wanted::default();
    };
    let owners = present.primaries(partition);
    let others = owners.iter().copied().filter(|node| *node != own);
    let sources: BTreeSet<NodeId> = others.filter(is_member).collect();
    let unneeded = placement.usual_write_quorum(present).saturating_sub(1);
    // What this node has as an owner itself, it needs not hear from itself.
    let own_counts = usize::from(owners.contains(&own));
    let enough = owners.len().saturating_sub(unneeded + own_counts).min(sources.len());
    let stays = |node: &NodeId| coming.primaries(partition).contains(node);
    let leaving = sources.iter().copied().filter(|node| !stays(node)).collect();
    Wanted { holders: sources.clone(), sources, enough, leaving }
}

/// Whether a node is to own a partition that changes its owners, or how many of them answer.
fn changes(present: &Ring, coming: &Ring, partition: PartitionId, own: NodeId) -> bool {
    let of = |ring: &Ring| ring.primaries(partition).iter().copied().collect::<BTreeSet<NodeId>>();
    let other_factor = present.replication_factor() != coming.replication_factor();
    let present = of(present);
    let coming = of(coming);
    coming.contains(&own) && (coming != present || other_factor)
}

#[cfg(test)]
mod tests;
