//! Faults that affect a whole region.

use std::collections::BTreeSet;

use super::SimCluster;
use crate::disk::UnsyncedDataSurvival;

impl SimCluster {
    /// Returns the region of a machine, or `""` in a cluster without regions.
    pub(crate) fn region_of(&self, machine: usize) -> &'static str {
        self.spec.geography.region_of(machine)
    }

    /// Returns the machines in `region`, including those whose node is not running.
    pub(crate) fn machines_in(&self, region: &str) -> BTreeSet<usize> {
        self.spec.geography.machines_in(region, self.spec.machines)
    }

    /// Blocks or unblocks all links between `region` and the other regions.
    pub(crate) fn set_region_cut_off(&self, region: &str, is_cut_off: bool) {
        self.network.set_partitioned(&self.machines_in(region), is_cut_off);
    }

    /// Crashes all nodes in `region`.
    pub(crate) fn crash_region(&self, region: &str, survival: UnsyncedDataSurvival) {
        self.machines_in(region).into_iter().for_each(|machine| self.crash(machine, survival));
    }

    /// Starts all nodes in `region` that are not running.
    pub(crate) fn start_region(&self, region: &str) {
        self.machines_in(region).into_iter().for_each(|machine| self.start_node(machine));
    }
}
