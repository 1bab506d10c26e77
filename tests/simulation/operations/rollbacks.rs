//! Nodes that the operator starts from earlier copies of their disks, and what that may discard.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::KeyspaceId;

use super::Operator;
use super::datasets::{Dataset, KEYS};
use crate::cluster::DiskImage;
use crate::invariants::keys_survive_operations::Tick;

/// Volume snapshots of all members.
pub(super) struct Images {
    disks: BTreeMap<usize, DiskImage>,
    /// The time just before the first snapshot.
    started: Tick,
    /// The keyspaces just after the last snapshot.
    datasets: BTreeMap<KeyspaceId, Dataset>,
    /// Whether every keyspace still has the replicas that it had in the snapshots.
    has_current_layout: bool,
}

impl Operator {
    /// Copies the disks of all running members while no data is moving.
    pub(super) async fn take_images(&self) {
        self.await_stability().await;
        let started = self.datasets.tick();
        let gap = Duration::from_millis(self.pick(&[0, 300, 2000]));
        let mut disks = BTreeMap::new();
        for machine in self.members() {
            disks.insert(machine, self.cluster.copy_disks(machine));
            self.cluster.scheduler.sleep(gap).await;
        }
        let datasets = self.datasets.live.borrow().clone();
        self.images.replace(Some(Images { disks, started, datasets, has_current_layout: true }));
    }

    /// Records that an action moves or creates replicas.
    pub(super) fn forget_layout_of_images(&self) {
        if let Some(images) = &mut *self.images.borrow_mut() {
            images.has_current_layout = false;
        }
    }

    /// Takes out the images, after replacing them unless they are `usable`. Usually lets them become
    /// outdated first: keys are deleted, and their tombstones are reaped.
    async fn outdated_images(&self, usable: impl Fn(&Images) -> bool) -> Images {
        if !self.images.borrow().as_ref().is_some_and(usable) {
            self.take_images().await;
        }
        if self.chance(700) {
            self.rewrite().await;
        }
        if self.chance(500) {
            self.await_reaping().await;
        }
        self.images.take().expect("images were taken")
    }

    /// Rolls one node back when all replicas are equal. That may discard only the changes to keys
    /// that have no other replica.
    pub(super) async fn roll_back_node(&self) {
        let machine = self.pick(&self.members());
        let usable = |images: &Images| {
            let keeps_sole_copies = images.has_current_layout || self.scenario.min_factor > 1;
            keeps_sole_copies && images.disks.contains_key(&machine)
        };
        let images = self.outdated_images(usable).await;
        let paused = self.datasets.client_turn.lock().await;
        self.await_convergence().await;
        let states = self.system_states();
        for keyspace in states[0].keyspaces().filter(|it| it.replication.factor == 1) {
            if self.datasets.ids().contains(&keyspace.id) {
                self.allow_values_since(keyspace.id, images.started);
            }
        }
        self.stop(machine);
        self.cluster.restore_disks(machine, &images.disks[&machine]);
        self.cluster.steps.suspend_checks();
        drop(paused);
        self.start(machine).await;
        self.await_recovery_from_rollback().await;
    }

    /// Rolls all nodes back. That may discard only what happened since the first snapshot.
    pub(super) async fn roll_back_cluster(&self) {
        let members = self.members();
        let images = self.outdated_images(|images| images.disks.keys().eq(&members)).await;
        self.await_stability().await;
        let paused = self.datasets.client_turn.lock().await;
        for (machine, image) in &images.disks {
            self.stop(*machine);
            self.cluster.restore_disks(*machine, image);
        }
        self.cluster.steps.suspend_checks();
        self.datasets.live.replace(images.datasets);
        for id in self.datasets.ids() {
            self.allow_values_since(id, images.started);
        }
        drop(paused);
        for machine in members {
            self.start(machine).await;
        }
        self.await_recovery_from_rollback().await;
    }

    fn allow_values_since(&self, id: KeyspaceId, since: Tick) {
        let now = self.datasets.tick();
        (0..KEYS).for_each(|key| self.datasets.with_key(id, key, |it| it.roll_back(since..now)));
    }

    /// Restarts the nodes that report a rollback, until tombstones are reaped again.
    async fn await_recovery_from_rollback(&self) {
        let restart_nodes = async {
            loop {
                for machine in self.members() {
                    let serving =
                        self.cluster.session(machine).map(|it| it.node.cluster().readiness());
                    if serving.is_some_and(|serving| serving.reason.contains("rolled back")) {
                        self.stop(machine);
                        self.start(machine).await;
                    }
                }
                self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
            }
        };
        let recover = async {
            self.await_stability().await;
            self.await_reaping().await;
        };
        tokio::select! {
            biased;
            () = recover => {}
            () = restart_nodes => {}
        }
    }
}
