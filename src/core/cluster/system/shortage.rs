//! Keyspaces that have more replicas than there are nodes to store them.
//!
//! A node stores at most one replica of a key, so such a keyspace has fewer copies than it was
//! configured for. `coterie status` reports every shortage, and the system group rejects a command
//! that causes one unless the command is [forced](crate::cluster::system::SystemCommand::Forced).

use std::collections::BTreeMap;
use std::fmt;

use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::rejection::SystemRejection;
use crate::cluster::system::state::{RingState, SystemState};
use crate::plant;

/// The replicas of a keyspace that exceed the nodes on the ring, or in one of its regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaShortage {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The region that lacks nodes. `None` if the keyspace has no replicas per region.
    pub region: Option<String>,
    /// The configured number of replicas.
    pub replicas: u32,
    /// The number of nodes that can store one. Nodes that are leaving do not count.
    pub nodes: u32,
}

impl ReplicaShortage {
    /// Returns the number of copies that each key lacks.
    pub fn missing_replicas(&self) -> u32 {
        self.replicas - self.nodes
    }

    fn is_no_worse_than(&self, other: &ReplicaShortage) -> bool {
        self.region == other.region && self.missing_replicas() <= other.missing_replicas()
    }
}

impl fmt::Display for ReplicaShortage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReplicaShortage { keyspace, region, replicas, nodes } = self;
        write!(
            formatter,
            "keyspace {keyspace} would have only {nodes} of its {replicas} replicas"
        )?;
        region.iter().try_for_each(|region| write!(formatter, " in region {region}"))
    }
}

/// Rejects a change that causes `shortages`.
///
/// # Errors
/// Returns [`SystemRejection::TooFewNodes`] unless the list is empty.
pub fn reject_shortages(shortages: &[ReplicaShortage]) -> Result<(), SystemRejection> {
    plant!(ReplicaShortageAccepted, return Ok(()));
    let Some((first, others)) = shortages.split_first() else { return Ok(()) };
    Err(SystemRejection::TooFewNodes { shortage: first.to_string(), others: others.len() })
}

/// The number of nodes on the ring in each region. Nodes without a region have the empty name.
struct NodeCounts<'a>(BTreeMap<&'a str, u32>);

impl<'a> NodeCounts<'a> {
    fn new(state: &'a SystemState) -> Self {
        let mut counts = BTreeMap::new();
        for entry in state.members().values().filter(|it| it.ring_state == RingState::Active) {
            *counts.entry(entry.member.region.as_str()).or_default() += 1;
        }
        NodeCounts(counts)
    }

    fn shortages_of(&self, keyspace: &Keyspace) -> Vec<ReplicaShortage> {
        let shortage = |region: Option<&str>, replicas: u32, nodes: u32| {
            (nodes < replicas).then(|| ReplicaShortage {
                keyspace: keyspace
                    .fill()
                    .map_or(&*keyspace.name, |_| keyspace.public_name())
                    .to_owned(),
                region: region.map(str::to_owned),
                replicas,
                nodes,
            })
        };
        if keyspace.regions.replicas.is_empty() {
            let nodes = self.0.values().sum();
            return Vec::from_iter(shortage(None, keyspace.replication.factor, nodes));
        }
        let in_region = |(region, replicas): (&str, u32)| {
            shortage(Some(region), replicas, self.0.get(region).copied().unwrap_or(0))
        };
        keyspace.regions.replicas.iter().filter_map(in_region).collect()
    }
}

impl SystemState {
    /// Returns the shortages that remain once all moves are complete.
    pub fn replica_shortages(&self) -> Vec<ReplicaShortage> {
        let nodes = NodeCounts::new(self);
        self.keyspaces().flat_map(|keyspace| nodes.shortages_of(keyspace)).collect()
    }

    /// Returns the shortages that are new or worse than in the earlier state `before`.
    ///
    /// A cluster may not have reached its intended size yet. A keyspace that is created or altered
    /// may therefore have as many replicas as the default keyspace, or as a forming cluster expects
    /// nodes. This keeps a single node usable with the default settings.
    pub(super) fn shortages_added_since(&self, before: &SystemState) -> Vec<ReplicaShortage> {
        let nodes = NodeCounts::new(self);
        let nodes_before = NodeCounts::new(before);
        let expected_nodes = self.formation_progress().map_or(0, |progress| progress.expected);
        let mut added = Vec::new();
        for keyspace in self.keyspaces() {
            let replaced = keyspace.takeover.as_ref().and_then(|it| before.keyspace(it.replaces?));
            let previous = before.keyspace(keyspace.id).or(replaced);
            let mut accepted = previous.map_or_else(Vec::new, |it| nodes_before.shortages_of(it));
            if previous.is_none_or(|previous| previous.factor() != keyspace.factor()) {
                if keyspace.replication.factor <= expected_nodes {
                    continue;
                }
                accepted.extend(nodes_before.shortages_of(before.default_keyspace()));
            }
            let is_added = |shortage: &ReplicaShortage| {
                !accepted.iter().any(|other| shortage.is_no_worse_than(other))
            };
            added.extend(nodes.shortages_of(keyspace).into_iter().filter(is_added));
        }
        added
    }
}

#[cfg(test)]
mod tests;
