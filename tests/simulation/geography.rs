//! The regions and zones of a simulated cluster.

use std::collections::BTreeSet;
use std::time::Duration;

/// Assigns machines to regions and zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Geography {
    /// The region of each machine. The list repeats if there are more machines than entries, so
    /// `["eu", "us"]` puts the even machines in `eu`. Empty in a cluster without regions.
    pub(crate) regions: &'static [&'static str],
    /// The number of zones in each region. A region's machines are assigned to its zones in turn.
    /// Zero in a cluster without zones.
    pub(crate) zones: usize,
    /// The additional one-way delay of messages between regions.
    pub(crate) delay: Duration,
}

impl Geography {
    /// A cluster without regions or zones.
    pub(crate) const NONE: Geography = Geography { regions: &[], zones: 0, delay: Duration::ZERO };

    /// Returns the region of a machine, or `""` in a cluster without regions.
    pub(crate) fn region_of(&self, machine: usize) -> &'static str {
        machine.checked_rem(self.regions.len()).map_or("", |index| self.regions[index])
    }

    /// Returns the zone of a machine, such as `z0`, or `""` in a cluster without zones.
    pub(crate) fn zone_of(&self, machine: usize) -> String {
        let position = self.machines_in(self.region_of(machine), machine).len();
        position.checked_rem(self.zones).map_or_else(String::new, |zone| format!("z{zone}"))
    }

    /// Returns which of the first `machines` machines are in `region`.
    pub(crate) fn machines_in(&self, region: &str, machines: usize) -> BTreeSet<usize> {
        (0..machines).filter(|machine| self.region_of(*machine) == region).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_are_spread_over_the_zones_of_their_region() {
        let geography = Geography { regions: &["eu", "eu", "us"], zones: 3, ..Geography::NONE };
        let label =
            |machine| format!("{}/{}", geography.region_of(machine), geography.zone_of(machine));
        let labels: Vec<String> = (0..6).map(label).collect();
        assert_eq!(labels, ["eu/z0", "eu/z1", "us/z0", "eu/z2", "eu/z0", "us/z1"]);
        assert_eq!((Geography::NONE.region_of(4), Geography::NONE.zone_of(4).as_str()), ("", ""));
    }
}
