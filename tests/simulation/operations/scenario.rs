//! Generates the cluster, the faults and the operator's actions for a run.

use std::ops::Range;
use std::time::Duration;

use coterie_core::cluster::system::replication::Replication;
use coterie_core::types::Moment;
use coterie_test_support::rng::SimRng;

use crate::cluster::{ClusterSpec, RepairMode};
use crate::faults::{self, Fault, PlannedFault};
use crate::geography::Geography;
use crate::regions::RegionalSetup;
use crate::scenario::{Scenario, StrongScenario, optional_strong_scenario, random_group_options};
use crate::workload::Workload;

/// The number of machines that are available for joins and replacements.
const SPARE_MACHINES: usize = 3;

/// Something that an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Takes a full or an incremental backup.
    BackUp,
    /// Restores a keyspace from any backup: under a new name, under its own, or over its rows.
    Restore,
    /// Restores a backup that is older than the reap floors and changes the ring, while one node
    /// is down.
    RestoreAndChangeRing,
    /// Drops a keyspace.
    Drop,
    /// Puts or deletes every key of a keyspace.
    Rewrite,
    /// Waits until all tombstones that exist now have been reaped.
    AwaitReaping,
    /// Changes N, or the replicas per region, of a keyspace.
    Alter,
    /// Adds a node.
    Join,
    /// Lets a node leave.
    Leave,
    /// Replaces up to three nodes at once.
    Replace,
    /// Destroys a machine, and removes or replaces its node.
    Remove,
    /// Drains and restarts every node in turn.
    RollingRestart,
    /// Stops a node as soon as the cluster reports that this is safe, and checks that it was.
    StopIfPermitted,
    /// Restarts a node that has missed writes, and checks when it becomes ready.
    RestartBehind,
    /// Starts one node from an earlier copy of its disks.
    RollBackNode,
    /// Starts all nodes from copies of their disks that were taken up to seconds apart.
    RollBackCluster,
}

impl Action {
    const ALL: [Action; 16] = [
        Action::BackUp,
        Action::Restore,
        Action::RestoreAndChangeRing,
        Action::Drop,
        Action::Rewrite,
        Action::AwaitReaping,
        Action::Alter,
        Action::Join,
        Action::Leave,
        Action::Replace,
        Action::Remove,
        Action::RollingRestart,
        Action::StopIfPermitted,
        Action::RestartBehind,
        Action::RollBackNode,
        Action::RollBackCluster,
    ];

    pub(super) fn is_restore(self) -> bool {
        matches!(self, Action::Restore | Action::RestoreAndChangeRing)
    }

    pub(super) fn is_rollback(self) -> bool {
        matches!(self, Action::RollBackNode | Action::RollBackCluster)
    }
}

/// The operator's part of a scenario.
#[derive(Clone, Debug)]
pub(crate) struct OperatorScenario {
    pub(super) actions: Vec<Action>,
    /// How often a node is down for the duration of an action, in thousandths.
    pub(super) downtime_per_mille: u64,
    /// Whether such a node stays down for a while after the action, and so during the next ones.
    pub(super) has_long_downtimes: bool,
    pub(super) max_pause_ms: u64,
    /// The lowest N of a keyspace.
    pub(super) min_factor: u32,
    /// The number of keys in each keyspace that the client uses. Reads repair replicas, so a key
    /// that nobody reads can reveal more.
    pub(super) hot_keys: usize,
    pub(super) value_bytes: usize,
    /// The bandwidth of each link in bytes per second, if it is limited.
    pub(super) bandwidth: Option<u64>,
    pub(super) anti_entropy_interval: Duration,
    /// When each fault is active, relative to the start of the plan, and sorted by start.
    pub(super) fault_periods: Vec<Range<Duration>>,
}

impl OperatorScenario {
    /// Returns whether the operator restores a backup or rolls back a disk.
    pub(crate) fn rewrites_history(&self) -> bool {
        self.actions.iter().any(|action| action.is_restore() || action.is_rollback())
    }
}

/// Generates a scenario with operator actions.
pub(crate) fn generate(rng: &SimRng) -> Scenario {
    let mut rng = rng.fork("operations scenario");
    let actions = random_actions(&mut rng);
    let shape = random_cluster(&mut rng);
    let phase_ms = rng.pick(&[10_000, 30_000]);
    let plan = random_faults(&mut rng, &shape, phase_ms);
    let removes = actions.contains(&Action::Remove);

    // The checks of the other kinds of runs assume that no disk is rolled back, and that the fault
    // plan contains everything that disturbs a region.
    let has_other_clients = rng.chance(600)
        && !actions.iter().any(|action| action.is_rollback())
        && shape.geography.regions.is_empty();
    let workload = Workload {
        clients: if has_other_clients { 2 } else { 0 },
        operations_per_client: 40,
        keys: if has_other_clients { 3 } else { 0 },
        second_keyspace: None,
        has_home_keyspace: false,
        sloppy: false,
        ttl_per_mille: rng.pick(&[0, 200]),
        max_think_ms: phase_ms / 25,
    };
    let strong = optional_strong_scenario(&rng, phase_ms / 50, phase_ms, false);
    let strong = strong.filter(|_| has_other_clients && !removes).map(with_one_small_keyspace);

    let operator = OperatorScenario {
        actions,
        downtime_per_mille: rng.pick(&[0, 400, 800]),
        has_long_downtimes: rng.fork("long downtimes").chance(500),
        max_pause_ms: rng.pick(&[0, 0, 1000, 5000]),
        min_factor: if removes { 3 } else { rng.pick(&[1, 3]) },
        hot_keys: rng.pick(&[0, 8, 32]),
        value_bytes: rng.pick(&[16, 16, 1000]),
        bandwidth: rng.pick(&[None, Some(64 << 10), Some(512 << 10)]),
        anti_entropy_interval: Duration::from_secs(rng.pick(&[3, 10])),
        fault_periods: fault_periods(&plan),
    };
    let regional = RegionalSetup::default();
    Scenario { shape, workload, plan, strong, regional, operator: Some(operator) }
}

/// Returns whether the operator performs `action` in the run of `seed`.
pub(crate) fn has_action(seed: u64, action: Action) -> bool {
    generate(&SimRng::new(seed)).operator.is_some_and(|it| it.actions.contains(&action))
}

/// Draws the actions from a random subset of their kinds. A small subset makes it likely that a few
/// specific actions follow each other.
fn random_actions(rng: &mut SimRng) -> Vec<Action> {
    let enabled: Vec<Action> = (0..rng.between(2, 5)).map(|_| rng.pick(&Action::ALL)).collect();
    (0..rng.between(3, 8)).map(|_| rng.pick(&enabled)).collect()
}

fn random_cluster(rng: &mut SimRng) -> ClusterSpec {
    let delay = Duration::from_millis(rng.pick(&[5, 40]));
    let (geography, initial_nodes) = match rng.chance(200) {
        true => (Geography { regions: &["eu", "us"], zones: 0, delay }, rng.pick(&[4, 5])),
        false => (Geography::NONE, rng.pick(&[3, 3, 3, 4, 5])),
    };
    ClusterSpec {
        machines: initial_nodes + SPARE_MACHINES,
        late_joiners: SPARE_MACHINES,
        replication: Replication::with_majority_quorums(3),
        partitions: 4,
        groups: random_group_options(rng),
        // A restore writes all rows of a shard in one Raft entry, which must fit in a segment.
        wal_segment_bytes: 128 << 10,
        repair_mode: rng.pick(&[RepairMode::Reaping, RepairMode::ReapingWithExpiringHints]),
        geography,
    }
}

fn random_faults(rng: &mut SimRng, shape: &ClusterSpec, phase_ms: u64) -> Vec<PlannedFault> {
    let kinds = rng.pick(&[0, faults::FAULT_KINDS, faults::FAULT_KINDS]);
    let mut plan = faults::plan_faults(rng, shape.machines, Duration::from_millis(phase_ms), kinds);
    for planned in &mut plan {
        match &mut planned.fault {
            // A duplicate could repeat an old write, because the client has no session.
            Fault::UnreliableNetwork(conditions) => conditions.duplicate_per_mille = 0,
            Fault::Partition { side } if !shape.geography.regions.is_empty() && rng.chance(700) => {
                *side = shape.geography.machines_in("us", shape.machines);
            }
            _ => {}
        }
    }
    plan
}

fn fault_periods(plan: &[PlannedFault]) -> Vec<Range<Duration>> {
    let last_end = plan.iter().map(|planned| planned.ends).max().unwrap_or_default();
    let period = |planned: &PlannedFault| {
        // A clock that is set back in a crash stays wrong until the plan ends.
        let sets_clock_back = matches!(planned.fault, Fault::Crash { behind_ms: 1.., .. });
        let ends = if sets_clock_back { last_end } else { planned.ends };
        planned.starts.since(Moment::default())..ends.since(Moment::default())
    };
    plan.iter().map(period).collect()
}

/// Reduces the strong keyspaces of the other clients, to keep the run cheap.
fn with_one_small_keyspace(mut strong: StrongScenario) -> StrongScenario {
    strong.layout.ledger.shards = Some(2);
    strong.layout.journal = None;
    strong.layout.scratch = None;
    strong
}
