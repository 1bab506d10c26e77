//! The keyspaces of a run with several regions, and the facts about regions that its invariants
//! need.
//!
//! | Keyspace | Replicas |
//! |---|---|
//! | `default` | A number per region, or N replicas that are spread over all regions |
//! | `home` | Confined to one region |
//! | The keyspaces of CRDTs | The same as `default` has at first |
//! | `ledger`, in some runs | A strong keyspace with a leader region |
//!
//! The replicas of `default` and `home` may be changed once during a run.

pub(crate) mod scenario;

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::regions::{RegionOptions, RegionReplicas};
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy, NodeId};
use coterie_test_support::rng::SimRng;

use crate::cluster::SimCluster;
use crate::geography::Geography;
use crate::history::{Action, Operation};
use crate::keyspaces;

/// The keyspace that is confined to one region at first. Its keys start with this name.
pub(crate) const HOME_KEYSPACE: &str = "home";

/// In a cluster with regions, usually picks one of the levels that count replicas by region. In
/// other clusters, returns `None` without drawing from `rng`.
pub(crate) fn maybe_pick_regional_level(cluster: &SimCluster, rng: &mut SimRng) -> Option<Level> {
    let levels = [
        Level::LocalOne,
        Level::LocalQuorum,
        Level::LocalQuorum,
        Level::LocalQuorum,
        Level::EachQuorum,
    ];
    (!cluster.spec.geography.regions.is_empty() && rng.chance(700)).then(|| rng.pick(&levels))
}

/// The settings of a last-write-wins keyspace in a run with regions.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionalKeyspace {
    pub(crate) name: &'static str,
    /// The initial replicas per region. If empty, the cluster's default N applies.
    pub(crate) replicas: RegionReplicas,
    /// The replicas per region that are requested during the run, if any.
    pub(crate) altered_replicas: Option<RegionReplicas>,
    pub(crate) read_level: Option<Level>,
    pub(crate) write_level: Option<Level>,
}

impl RegionalKeyspace {
    /// Returns the replicas per region before and after the change, if there is one.
    pub(crate) fn all_replicas(&self) -> impl Iterator<Item = &RegionReplicas> {
        [&self.replicas].into_iter().chain(&self.altered_replicas)
    }

    /// Returns N at the end of the run, or `None` if it is the cluster's default.
    pub(crate) fn final_factor(&self) -> Option<u32> {
        self.all_replicas().last().map(RegionReplicas::total).filter(|total| *total > 0)
    }
}

/// The part of a scenario that concerns regions. It is empty in a run without regions.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionalSetup {
    pub(crate) keyspaces: Vec<RegionalKeyspace>,
    /// The settings of the main strong keyspace, if the run has one.
    pub(crate) strong: Option<RegionOptions>,
}

impl RegionalSetup {
    /// Returns the keyspace with this name. `None` selects the default keyspace.
    pub(crate) fn keyspace(&self, name: Option<&str>) -> Option<&RegionalKeyspace> {
        let name = name.unwrap_or(DEFAULT_KEYSPACE_NAME);
        self.keyspaces.iter().find(|keyspace| keyspace.name == name)
    }

    /// Returns the keyspace of a workload key.
    pub(crate) fn keyspace_of(&self, key: &Key) -> Option<&RegionalKeyspace> {
        self.keyspace(keyspaces::keyspace_of_key(key).as_deref())
    }

    /// Gives the keyspaces their initial settings. The strong keyspace must already exist.
    pub(crate) async fn apply(&self, cluster: &Arc<SimCluster>) {
        for keyspace in &self.keyspaces {
            let options = RegionOptions {
                replicas: Some(keyspace.replicas.clone()).filter(|replicas| !replicas.is_empty()),
                leader_region: None,
                read_level: keyspace.read_level,
                write_level: keyspace.write_level,
            };
            if keyspace.name != DEFAULT_KEYSPACE_NAME {
                let merge = MergeStrategy::Lww;
                keyspaces::create_keyspace_in_regions(cluster, keyspace.name, merge, options).await;
            } else if !options.is_empty() {
                keyspaces::set_region_options(cluster, keyspace.name, options).await;
            }
        }
        if let Some(options) = &self.strong {
            keyspaces::set_region_options(cluster, crate::strong::KEYSPACE, options.clone()).await;
        }
    }
}

/// What the harness knows about the regions of a run. Nothing in it is reported by the nodes, so
/// the invariants can use it to check their receipts.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionalFacts {
    pub(crate) geography: Geography,
    pub(crate) setup: RegionalSetup,
    pub(crate) node_regions: BTreeMap<NodeId, &'static str>,
    /// For each region, the Unix time in milliseconds at which the first fault within it started.
    pub(crate) healthy_until_ms: BTreeMap<&'static str, u64>,
}

impl RegionalFacts {
    /// Returns the region of an operation's coordinator.
    pub(crate) fn region_of(&self, operation: &Operation) -> &'static str {
        self.geography.region_of(operation.machine)
    }

    /// Returns the level that an operation requested or that its keyspace has as the default.
    /// Returns `None` if the quorum is a number.
    pub(crate) fn level_of(&self, operation: &Operation) -> Option<Level> {
        let default = || {
            let keyspace = self.setup.keyspace(operation.options.keyspace.as_deref())?;
            if operation.action == Action::Get { keyspace.read_level } else { keyspace.write_level }
        };
        operation.options.level.or_else(default).filter(|_| operation.options.quorum.is_none())
    }

    /// Returns whether an operation has a level that counts only the coordinator's region.
    pub(crate) fn is_local(&self, operation: &Operation) -> bool {
        matches!(self.level_of(operation), Some(Level::LocalOne | Level::LocalQuorum))
    }

    /// Returns whether both operations are at LOCAL_QUORUM in the same region.
    pub(crate) fn share_local_quorum(&self, one: &Operation, other: &Operation) -> bool {
        [one, other].iter().all(|operation| self.level_of(operation) == Some(Level::LocalQuorum))
            && self.region_of(one) == self.region_of(other)
    }

    /// Returns whether a majority read can return only the final version of a write. A coordinator
    /// gives a write a new version only if no read whose quorum overlaps the write's can return the
    /// first one.
    pub(crate) fn sees_only_final_version(&self, read: &Operation, write: &Operation) -> bool {
        let spans_regions = |level| matches!(level, Some(Level::EachQuorum | Level::All));
        match self.level_of(write) {
            Some(Level::LocalOne) => false,
            Some(Level::LocalQuorum) => {
                self.share_local_quorum(read, write) || spans_regions(self.level_of(read))
            }
            level => spans_regions(level) || !self.is_local(read),
        }
    }
}

/// Helpers for building histories with regions in the tests of the invariants.
#[cfg(test)]
pub(crate) mod builders {
    use super::*;
    use crate::history::builders::recorded_run;
    use crate::history::{OperationResult, RecordedRun};
    use crate::requests::Receipt;

    /// A machine in each region of [`regional_run`].
    pub(crate) const EU: usize = 0;
    pub(crate) const US: usize = 1;

    /// Builds a run with the replicas `eu=3,us=3`. The nodes with even IDs are in `eu`.
    pub(crate) fn regional_run(operations: Vec<Operation>) -> RecordedRun {
        let geography = Geography { regions: &["eu", "us"], ..Geography::NONE };
        let keyspace = RegionalKeyspace {
            name: DEFAULT_KEYSPACE_NAME,
            replicas: "eu=3,us=3".parse().unwrap(),
            ..RegionalKeyspace::default()
        };
        let regions = RegionalFacts {
            geography,
            setup: RegionalSetup { keyspaces: vec![keyspace], strong: None },
            node_regions: (0..6).map(|id| (NodeId(id as u64), geography.region_of(id))).collect(),
            healthy_until_ms: BTreeMap::new(),
        };
        RecordedRun { machines: 6, regions, ..recorded_run(operations) }
    }

    /// Returns `operation` as a request at `level` to the node on `machine`.
    pub(crate) fn at_level(level: Level, machine: usize, mut operation: Operation) -> Operation {
        operation.options.level = Some(level);
        operation.machine = machine;
        operation
    }

    /// Returns the receipt of a successful operation.
    pub(crate) fn receipt_mut(operation: &mut Operation) -> &mut Receipt {
        match &mut operation.result {
            Some(OperationResult::Written(receipt)) => receipt,
            Some(OperationResult::Read(read)) => &mut read.receipt,
            result => panic!("{result:?} has no receipt"),
        }
    }
}
