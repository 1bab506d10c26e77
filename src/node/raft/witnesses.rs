//! The [`Witness`] of each local follower, which this node attaches to the reads that it forwards.
//!
//! A witness must be true when it is read. The host therefore replaces it after each step, before
//! the replica's messages are sent, and withdraws it when the replica is removed.

use std::collections::BTreeMap;

use coterie_core::raft::Witness;
use coterie_core::types::GroupId;
use parking_lot::RwLock;

/// The current witnesses of the replicas of all drivers.
#[derive(Default)]
pub(crate) struct Witnesses(RwLock<BTreeMap<GroupId, Witness>>);

impl Witnesses {
    pub(crate) fn get(&self, group: GroupId) -> Option<Witness> {
        self.0.read().get(&group).copied()
    }

    pub(crate) fn set(&self, group: GroupId, witness: Option<Witness>) {
        let mut witnesses = self.0.write();
        match witness {
            Some(witness) => witnesses.insert(group, witness),
            None => witnesses.remove(&group),
        };
    }
}
