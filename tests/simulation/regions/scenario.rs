//! Generates the cluster, keyspaces and faults of a run with several regions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::regions::{RegionOptions, RegionReplicas};
use coterie_core::cluster::system::replication::Replication;
use coterie_core::types::Moment;
use coterie_core::types::level::Level;
use coterie_node::config::GroupOptions;
use coterie_test_support::rng::SimRng;

use super::{HOME_KEYSPACE, RegionalKeyspace, RegionalSetup};
use crate::cluster::{ClusterSpec, RepairMode};
use crate::disk::UnsyncedDataSurvival;
use crate::faults::{self, Fault, PlannedFault};
use crate::geography::Geography;
use crate::scenario::{Scenario, optional_strong_scenario, plan_ring_change};
use crate::workload::Workload;

/// The clusters to choose from: the regions of the machines, and the initial number of nodes.
const CLUSTERS: [(&[&str], usize); 7] = [
    (&["eu", "us"], 6),
    (&["eu", "us"], 6),
    (&["eu", "us"], 7),
    (&["eu", "us", "eu"], 5),
    (&["eu", "us", "ap"], 6),
    (&["eu", "us", "eu", "us", "eu", "us", "ap"], 7),
    (&["eu", "eu", "us", "eu", "us", "eu", "us", "ap"], 8),
];

/// The longest outage of a region. It exceeds the hint window and the age at which tombstones are
/// reaped.
const MAX_OUTAGE_MS: u64 = 16_000;

/// The number of nodes that each region has at least, throughout a run.
type RegionSizes = BTreeMap<&'static str, u32>;

/// Generates a scenario with two or three regions.
pub(crate) fn generate(rng: &SimRng) -> Scenario {
    let mut rng = rng.fork("regions scenario");
    let spec = random_cluster(&mut rng);
    let max_think_ms = rng.pick(&[40, 150, 300]);
    let operations = rng.between(30, 70);
    let workload = Workload {
        clients: 3 + rng.random_index(4),
        operations_per_client: usize::try_from(operations).expect("the count fits in usize"),
        keys: 1 + rng.random_index(4),
        second_keyspace: None,
        has_home_keyspace: rng.chance(500),
        // A sloppy write is allowed to be lost when its hints expire.
        sloppy: rng.chance(300) && spec.repair_mode != RepairMode::ReapingWithExpiringHints,
        ttl_per_mille: rng.pick(&[0, 0, 200]),
        max_think_ms,
    };
    let phase_ms = (max_think_ms / 2 + 100) * operations;
    let mut plan = plan_outages_and_faults(&mut rng, &spec, phase_ms);

    // Plan the ring changes first, because they limit the replicas that a region can hold.
    let initial_nodes = spec.machines - spec.late_joiners;
    let mut sizes = RegionSizes::new();
    for machine in 0..initial_nodes {
        *sizes.entry(spec.geography.region_of(machine)).or_default() += 1;
    }
    let mut changes: Vec<Fault> =
        (initial_nodes..spec.machines).map(|machine| Fault::Join { machine }).collect();
    let leaving = rng.random_index(initial_nodes);
    let size = sizes.get_mut(spec.geography.region_of(leaving)).expect("the region has a node");
    if rng.chance(200) && *size > 1 {
        *size -= 1;
        changes.push(Fault::Leave { machine: leaving });
    }
    let keyspaces = random_keyspaces(&mut rng, &sizes, workload.has_home_keyspace);
    changes.extend(keyspaces.iter().filter_map(|keyspace| {
        let replicas = keyspace.altered_replicas.clone()?;
        Some(Fault::AlterReplicas { keyspace: keyspace.name, replicas })
    }));
    for change in changes {
        let starts = Moment(rng.between(300, phase_ms * 2 / 3) * 1000);
        plan_ring_change(&mut rng, &mut plan, starts, change, spec.machines);
    }

    let duplicates_messages = plan.iter().any(|planned| planned.fault.duplicates_messages());
    let strong = optional_strong_scenario(&rng, max_think_ms, phase_ms, duplicates_messages);
    let strong_options = strong.map(|_| random_strong_options(&mut rng, &sizes));
    let regional = RegionalSetup { keyspaces, strong: strong_options };
    Scenario { shape: spec, workload, plan, strong, regional, operator: None }
}

fn random_cluster(rng: &mut SimRng) -> ClusterSpec {
    let (regions, initial_nodes) = rng.pick(&CLUSTERS);
    let late_joiners = usize::from(rng.chance(250));
    let zones = rng.pick(&[0, 2, 3]);
    let delay = Duration::from_millis(rng.pick(&[5, 20, 40, 80]));
    let repair_mode = match rng.chance(400) {
        true => RepairMode::ReapingWithExpiringHints,
        false => RepairMode::random(rng),
    };
    ClusterSpec {
        machines: initial_nodes + late_joiners,
        late_joiners,
        replication: Replication { factor: 3, read_quorum: 2, write_quorum: 2 },
        partitions: rng.pick(&[4, 4, 8]),
        groups: GroupOptions::default(),
        wal_segment_bytes: 64 * 1024,
        repair_mode,
        geography: Geography { regions, zones, delay },
    }
}

/// Plans up to three outages of whole regions and, in most runs, the faults of the other kinds of
/// runs. Without the latter, regions stay healthy and must serve the local levels throughout.
fn plan_outages_and_faults(
    rng: &mut SimRng,
    spec: &ClusterSpec,
    phase_ms: u64,
) -> Vec<PlannedFault> {
    let kinds = rng.pick(&[0, faults::FAULT_KINDS, faults::FAULT_KINDS]);
    let mut plan = faults::plan_faults(rng, spec.machines, Duration::from_millis(phase_ms), kinds);
    for _ in 0..rng.between(1, 3) {
        let region = rng.pick(spec.geography.regions);
        let fault = if rng.chance(700) {
            Fault::Partition { side: spec.geography.machines_in(region, spec.machines) }
        } else {
            Fault::Crash {
                machines: spec.geography.machines_in(region, spec.machines - spec.late_joiners),
                survival: UnsyncedDataSurvival::Pages(rng.pick(&[0, 300, 950])),
                behind_ms: rng.pick(&[0, 0, 0, 10_000]),
                loses_engine: false,
            }
        };
        let starts = Moment(rng.between(0, phase_ms) * 1000);
        let ends = starts + Duration::from_millis(rng.between(200, MAX_OUTAGE_MS));
        let outage = PlannedFault { starts, ends, fault };
        plan.retain(|planned| !faults::faults_conflict(planned, &outage));
        plan.push(outage);
    }
    plan
}

fn random_keyspaces(
    rng: &mut SimRng,
    sizes: &RegionSizes,
    has_home_keyspace: bool,
) -> Vec<RegionalKeyspace> {
    let default_replicas =
        if rng.chance(800) { random_replicas(rng, sizes) } else { RegionReplicas::default() };
    let mut initial = vec![(DEFAULT_KEYSPACE_NAME, default_replicas)];
    if has_home_keyspace {
        initial.push((HOME_KEYSPACE, random_confined_replicas(rng, sizes)));
    }
    let mut read_level = None;
    let mut write_level = None;
    let keyspace = |(name, replicas)| {
        let altered = match rng.chance(750) {
            true => random_replicas(rng, sizes),
            false => random_confined_replicas(rng, sizes),
        };
        let levels = [None, Some(Level::LocalQuorum), Some(Level::EachQuorum)];
        // A new keyspace inherits the levels that it does not set from the default keyspace.
        read_level = rng.pick(&levels).or(read_level);
        write_level = rng.pick(&levels).or(write_level);
        RegionalKeyspace {
            name,
            altered_replicas: Some(altered).filter(|new| rng.chance(300) && *new != replicas),
            replicas,
            read_level,
            write_level,
        }
    };
    initial.into_iter().map(keyspace).collect()
}

/// Picks up to three replicas in each region. The third region is sometimes left out.
fn random_replicas(rng: &mut SimRng, sizes: &RegionSizes) -> RegionReplicas {
    let skipped = rng.pick(&["ap", "", ""]);
    let regions = sizes.iter().filter(|(region, _)| **region != skipped);
    regions
        .map(|(region, size)| (region.to_string(), rng.pick(&[1, 2, 3, 3, 3]).min(*size)))
        .collect()
}

fn random_confined_replicas(rng: &mut SimRng, sizes: &RegionSizes) -> RegionReplicas {
    let region = rng.pick(&["eu", "us"]);
    [(region.to_owned(), sizes[region].min(3))].into_iter().collect()
}

fn random_strong_options(rng: &mut SimRng, sizes: &RegionSizes) -> RegionOptions {
    let replicas = random_replicas(rng, sizes);
    RegionOptions {
        replicas: rng.chance(500).then_some(replicas),
        leader_region: Some(rng.pick(&["eu", "us"]).to_owned()),
        ..RegionOptions::default()
    }
}

/// Returns how long each region stays healthy after the faults have started. Outages of other
/// regions and of the links between regions do not count.
pub(crate) fn healthy_periods(
    spec: &ClusterSpec,
    plan: &[PlannedFault],
) -> BTreeMap<&'static str, Duration> {
    let period = |region: &&'static str| {
        let machines = spec.geography.machines_in(region, spec.machines);
        let faults = plan.iter().filter(|planned| affects_region(&planned.fault, &machines, spec));
        let first = faults.map(|planned| planned.starts.since(Moment::default())).min();
        (*region, first.unwrap_or(Duration::MAX))
    };
    spec.geography.regions.iter().map(period).collect()
}

/// Returns whether a fault may make requests at local levels fail in the region of `region`'s
/// machines.
fn affects_region(fault: &Fault, region: &BTreeSet<usize>, spec: &ClusterSpec) -> bool {
    // A restart of a machine that has not joined yet makes it join, which changes the ring.
    let affects =
        |machine: &usize| region.contains(machine) || *machine >= spec.machines - spec.late_joiners;
    match fault {
        Fault::Partition { side } => !region.is_subset(side) && !region.is_disjoint(side),
        Fault::OneWay { from, to } => region.contains(from) && region.contains(to),
        Fault::Crash { machines, behind_ms: 0, .. } => machines.iter().any(affects),
        Fault::Pause { machine }
        | Fault::SlowDisk { machine, .. }
        | Fault::StalledDisk { machine }
        | Fault::FailedSync { machine }
        | Fault::FullDisk { machine } => affects(machine),
        // Network conditions, wrong clocks and ring changes reach every region.
        _ => true,
    }
}

#[cfg(test)]
#[cfg(feature = "full-simulation")]
mod tests {
    use super::*;

    #[test]
    fn region_is_healthy_until_the_first_fault_within_it() {
        let geography = Geography { regions: &["eu", "us"], ..Geography::NONE };
        let spec = ClusterSpec { machines: 4, geography, ..crate::directed::SPEC };
        let at_second = |second: u64, fault| {
            let starts = Moment(second * 1_000_000);
            PlannedFault { starts, ends: starts, fault }
        };
        let plan = [
            at_second(1, Fault::Partition { side: BTreeSet::from([0, 2]) }),
            at_second(2, Fault::Pause { machine: 1 }),
            at_second(3, Fault::Partition { side: BTreeSet::from([0]) }),
        ];
        let expected = [("eu", Duration::from_secs(3)), ("us", Duration::from_secs(2))];
        assert_eq!(healthy_periods(&spec, &plan), BTreeMap::from(expected));
    }
}
