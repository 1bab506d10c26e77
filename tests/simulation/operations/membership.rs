//! The operator's changes of the membership, and the machines that it uses.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_node::service::Node;
use coterie_proto::v1::{Replacement, RingChange};

use super::Operator;
use crate::cluster::SimCluster;
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::shortage_requires_force;

/// The number of nodes that a cluster without regions keeps at least.
const MIN_NODES: usize = 3;

/// The number of nodes that each region keeps at least.
const MIN_NODES_PER_REGION: usize = 2;

/// What the operator uses each machine for.
pub(super) struct Machines {
    /// The machines whose nodes are on the ring and are meant to stay there.
    members: BTreeSet<usize>,
    /// The machines that have never run a node.
    spares: BTreeSet<usize>,
}

impl Machines {
    /// Makes the late joiners the spares, and keeps faults from starting them.
    pub(super) fn new(cluster: &SimCluster) -> Machines {
        let initial_nodes = cluster.spec.machines - cluster.spec.late_joiners;
        let spares: BTreeSet<usize> = (initial_nodes..cluster.spec.machines).collect();
        spares.iter().for_each(|machine| cluster.set_held_down(*machine, true));
        Machines { members: (0..initial_nodes).collect(), spares }
    }
}

/// Starts a node that the operator has kept down, as soon as its disk accepts writes.
pub(super) async fn release_and_start(cluster: &SimCluster, machine: usize) {
    while cluster.disk(machine).fails_writes() {
        cluster.scheduler.sleep(Duration::from_millis(100)).await;
    }
    cluster.set_held_down(machine, false);
    cluster.start_node(machine);
}

fn node_name(machine: usize) -> String {
    format!("n{machine}")
}

impl Operator {
    pub(super) fn members(&self) -> Vec<usize> {
        self.machines.borrow().members.iter().copied().collect()
    }

    /// Stops a node until [`Operator::start`] is called.
    pub(super) fn stop(&self, machine: usize) {
        self.cluster.set_held_down(machine, true);
        self.cluster.crash(machine, UnsyncedDataSurvival::Everything);
    }

    pub(super) async fn start(&self, machine: usize) {
        release_and_start(&self.cluster, machine).await;
    }

    /// Starts a spare machine in `region`, if there is one, and waits until its node is a member.
    async fn add_node(&self, region: &str, joins_manually: bool) -> Option<usize> {
        self.forget_layout_of_images();
        let spares = &self.machines.borrow().spares & &self.cluster.machines_in(region);
        let machine = *spares.first()?;
        self.machines.borrow_mut().spares.remove(&machine);
        if joins_manually {
            self.cluster.set_manual_join(machine);
        }
        self.start(machine).await;
        self.until(async || {
            let id = self.cluster.node_ids().get(&machine).copied();
            let states = self.system_states();
            let mut members = states.iter().flat_map(|state| state.members().keys());
            members.find(|member| Some(**member) == id).map(drop).ok_or_else(|| {
                format!("n{machine} has not joined: {}", self.cluster.describe_nodes())
            })
        })
        .await;
        Some(machine)
    }

    pub(super) async fn join(&self) {
        let region = self.cluster.region_of(self.pick(&self.members()));
        let added = self.add_node(region, false).await;
        self.machines.borrow_mut().members.extend(added);
    }

    /// Adds a node if the cluster cannot do without `machine`. Returns `None` if no spare is left.
    async fn make_dispensable(&self, machine: usize) -> Option<()> {
        self.forget_layout_of_images();
        let region = self.cluster.region_of(machine);
        let nodes = (&self.machines.borrow().members & &self.cluster.machines_in(region)).len();
        if nodes <= if region.is_empty() { MIN_NODES } else { MIN_NODES_PER_REGION } {
            let added = self.add_node(region, false).await?;
            self.machines.borrow_mut().members.insert(added);
        }
        Some(())
    }

    pub(super) async fn leave(&self) {
        let machine = self.pick(&self.members());
        let change = RingChange { leave: vec![node_name(machine)], ..RingChange::default() };
        // The default keyspace needs all of these nodes.
        if self.members().len() == MIN_NODES {
            let leave = async |node: &Node| node.ring.change_ring(&change).await;
            if let Some(Ok(_)) = self.cluster.call(self.pick(&self.members()), leave).await {
                return self.report([shortage_requires_force::violation(machine)]);
            }
        }
        let Some(()) = self.make_dispensable(machine).await else { return };
        self.take_off_ring(&[machine], change).await;
        self.cluster.mark_as_leaving(machine);
    }

    pub(super) async fn replace(&self) {
        let chosen: BTreeSet<usize> = [(); 3].map(|()| self.pick(&self.members())).into();
        let mut change = RingChange::default();
        let mut replaced = Vec::new();
        let mut added = Vec::new();
        for old in chosen {
            let Some(new) = self.add_node(self.cluster.region_of(old), true).await else {
                continue;
            };
            change.replace.push(Replacement { old: node_name(old), new: node_name(new) });
            replaced.push(old);
            added.push(new);
        }
        self.machines.borrow_mut().members.extend(added);
        if !replaced.is_empty() {
            self.take_off_ring(&replaced, change).await;
        }
        replaced.into_iter().for_each(|machine| self.cluster.mark_as_leaving(machine));
    }

    /// Destroys a machine when every keyspace can tolerate that, and removes or replaces its node.
    pub(super) async fn remove(&self) {
        let mut change = RingChange::default();
        let old = self.pick(&self.members());
        let new = match self.chance(500) {
            true => self.add_node(self.cluster.region_of(old), true).await,
            false => None,
        };
        if let Some(new) = new {
            change.replace.push(Replacement { old: node_name(old), new: node_name(new) });
        } else {
            let Some(()) = self.make_dispensable(old).await else { return };
        }
        self.await_stability().await;
        self.cluster.destroy_machine(old);
        change.remove.push(node_name(old));
        self.machines.borrow_mut().members.extend(new);
        self.take_off_ring(&[old], change).await;
    }

    /// Commits a change that takes the `old` machines off the ring.
    async fn take_off_ring(&self, old: &[usize], change: RingChange) {
        self.cluster.log(format_args!("operator: {change:?}"));
        self.machines.borrow_mut().members.retain(|machine| !old.contains(machine));
        let is_removed = || old.iter().any(|machine| self.cluster.is_removed(*machine));
        self.request(async |node| node.ring.change_ring(&change).await, is_removed).await;
    }
}
