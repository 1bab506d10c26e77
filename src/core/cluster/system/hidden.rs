//! Finds the visible and the hidden keyspaces in the system state.

use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::lifecycle::{Fill, Takeover, Trashed};
use crate::cluster::system::restore_target::RestoreTarget;
use crate::cluster::system::state::SystemState;
use crate::types::{KeyspaceId, NodeId};

impl SystemState {
    /// Returns the keyspaces that clients can name.
    pub fn visible_keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces().filter(|keyspace| keyspace.is_visible())
    }

    /// Returns the keyspace with the given ID, if clients can name it.
    pub fn visible_keyspace(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.keyspace(id).filter(|keyspace| keyspace.is_visible())
    }

    /// Returns the keyspaces in the trash.
    pub fn trash(&self) -> impl Iterator<Item = (&Keyspace, &Trashed)> {
        self.keyspaces().filter_map(|keyspace| Some((keyspace, keyspace.trashed()?)))
    }

    /// Returns the keyspaces of running and stopped fills.
    pub fn fills(&self) -> impl Iterator<Item = (&Keyspace, &Fill)> {
        self.keyspaces().filter_map(|keyspace| Some((keyspace, keyspace.fill()?)))
    }

    /// Returns the hidden keyspaces that a running command is about to name.
    pub fn takeovers(&self) -> impl Iterator<Item = (&Keyspace, &Takeover)> {
        self.keyspaces().filter_map(|keyspace| Some((keyspace, keyspace.takeover.as_ref()?)))
    }

    /// Returns the takeovers of one run.
    pub fn takeovers_of(&self, run: u64) -> impl Iterator<Item = (&Keyspace, &Takeover)> {
        self.takeovers().filter(move |(_, takeover)| takeover.runner.run == run)
    }

    /// Returns the earliest start of a running fill, in Unix milliseconds. Reap fences stay below it.
    pub fn oldest_fill_ms(&self) -> Option<u64> {
        self.takeovers().filter_map(|(keyspace, _)| Some(keyspace.fill()?.started_ms)).min()
    }

    /// Returns whether a recent [swap](super::lifecycle::LifecycleCommand::Swap) had this request ID.
    pub fn has_swapped(&self, request_id: u64) -> bool {
        self.keyspace_changed_by(request_id).is_some()
    }

    /// Estimates the fraction of a new keyspace's rows that `node` will store, given the keyspace
    /// that it replaces or else its `settings`.
    pub fn share_of_copy_on(
        &self,
        node: NodeId,
        current: Option<&Keyspace>,
        settings: &RestoreTarget,
    ) -> f64 {
        let options = &settings.options;
        let (factor, by_region) = match current {
            Some(current) => (Some(current.replication.factor), Some(&current.regions.replicas)),
            None => (options.replication.factor, options.regions.replicas.as_ref()),
        };
        let region = self.region_of(node);
        let by_region = by_region.filter(|replicas| !replicas.is_empty());
        let replicas = by_region.map_or(factor, |replicas| replicas.get(region)).unwrap_or(0);
        let mut peers = self.active_layout();
        peers.retain(|peer| by_region.is_none() || peer.region == region);
        let total: f64 = peers.iter().map(|peer| f64::from(peer.vnodes)).sum();
        let own = peers.iter().find(|peer| peer.node == node);
        own.map_or(0.0, |own| (f64::from(replicas) * f64::from(own.vnodes) / total).min(1.0))
    }

    /// Returns whether clients cannot use `name` until a restore has finished.
    pub fn is_being_restored(&self, name: &str) -> bool {
        match self.keyspace_named(name) {
            Some(keyspace) => self.backups.is_restoring(keyspace.id),
            None => self.fills().any(|(keyspace, _)| keyspace.public_name() == name),
        }
    }
}
