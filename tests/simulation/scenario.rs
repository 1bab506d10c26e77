//! Generates a simulation run's cluster, workload and fault plan from its seed.
//!
//! Each call to `SimRng::fork` derives an independent RNG from a label. Drawing from a forked RNG
//! does not change the output of any other. Any random choice that is added to this code must
//! therefore use its own fork, so that the seeds in `seeds.txt` still reproduce the same runs.

use std::time::Duration;

use coterie_core::cluster::system::replication::Replication;
use coterie_core::shard::session_expiry::SessionPolicy;
use coterie_core::shard::watch::history::HistoryLimits;
use coterie_core::types::Moment;
use coterie_node::config::GroupOptions;
use coterie_test_support::rng::SimRng;

use crate::cluster::{ClusterSpec, RepairMode};
use crate::faults::{self, Fault, PlannedFault};
use crate::geography::Geography;
use crate::keyspaces;
use crate::operations::{self, scenario::OperatorScenario};
use crate::regions::{self, RegionalSetup};
use crate::run::{RunConfig, RunKind};
use crate::strong::client::{IdlePeriods, StrongWorkload};
use crate::strong::keys::KeyCounts;
use crate::strong::keyspaces::{KeyspaceLayout, random_factor};
use crate::workload::Workload;

/// The number of lease keys in runs that use leases.
const LEASE_KEYS: usize = 3;

/// The number of nodes that remain at least in a run with ring changes.
const MIN_RING_NODES: usize = 3;

/// The cluster, workload and faults of a run.
pub(crate) struct Scenario {
    pub(crate) shape: ClusterSpec,
    pub(crate) workload: Workload,
    pub(crate) plan: Vec<PlannedFault>,
    pub(crate) strong: Option<StrongScenario>,
    pub(crate) regional: RegionalSetup,
    pub(crate) operator: Option<OperatorScenario>,
}

/// The security features enabled in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SecurityFeatures {
    /// Whether nodes encrypt their data directories. Half of the nodes start unencrypted, and
    /// enable encryption when they first restart.
    pub(crate) encrypts: bool,
    /// Whether clients authenticate and need permissions.
    pub(crate) has_users: bool,
}

impl SecurityFeatures {
    /// Derives the security features from the seed, without drawing from the RNG. If `enabled` is
    /// false, all features are off.
    pub(crate) fn for_seed(seed: u64, enabled: bool) -> SecurityFeatures {
        SecurityFeatures { encrypts: enabled && seed % 3 == 1, has_users: enabled && seed % 4 == 1 }
    }
}

/// The workload and monitoring settings for the strong keyspaces in a simulation run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StrongScenario {
    pub(crate) workload: StrongWorkload,
    pub(crate) layout: KeyspaceLayout,
    /// The period within which faults start.
    pub(crate) phase: Duration,
    /// The interval at which the Raft state of every replica is sampled.
    pub(crate) poll_interval: Duration,
}

impl Scenario {
    /// Generates a scenario of the configured kind.
    pub(crate) fn generate(config: &RunConfig, rng: &SimRng) -> Scenario {
        let mut scenario = match config.kind {
            RunKind::Quorum => generate_quorum_scenario(rng),
            RunKind::Strong => generate_strong_keyspace_scenario(rng),
            RunKind::Ring => generate_ring_change_scenario(rng),
            RunKind::Regions => regions::scenario::generate(rng),
            RunKind::Operations => operations::scenario::generate(rng),
            RunKind::Restores => unreachable!("such a run plans the faults of each round"),
        };
        if let Some(part) = &mut scenario.strong {
            part.workload.keys.leases = if config.leases { LEASE_KEYS } else { 0 };
            part.workload.keys.has_journal = part.layout.journal.is_some();
            scenario.plan.extend(plan_factor_changes(part, rng));
        }
        if config.is_aged {
            scenario.enable_reaping();
        }
        scenario
    }

    /// Replaces the repair mode with a similar one in which the reap floors rise.
    fn enable_reaping(&mut self) {
        self.shape.repair_mode = match self.shape.repair_mode {
            mode if mode.reaps_tombstones() => mode,
            // A sloppy write is allowed to be lost when its hints expire, so such a run has none.
            RepairMode::Hints | RepairMode::Everything if !self.workload.sloppy => {
                RepairMode::ReapingWithExpiringHints
            }
            _ => RepairMode::AntiEntropyReaping,
        };
    }
}

/// Plans up to four changes of the replication factors of strong keyspaces. A change may start
/// before the previous one has finished.
fn plan_factor_changes(strong: &StrongScenario, rng: &SimRng) -> Vec<PlannedFault> {
    let mut rng = rng.fork("factor changes");
    let names: Vec<&'static str> = strong.layout.permanent().map(|spec| spec.name).collect();
    let count = rng.pick(&[0, 0, 1, 2, 4]);
    let plan_one = |_| {
        let keyspace = rng.pick(&names);
        let factor = random_factor(strong.layout.min_nodes, &mut rng);
        let starts = Moment(rng.between(0, strong.phase.as_millis() as u64) * 1000);
        PlannedFault { starts, ends: starts, fault: Fault::AlterStrong { keyspace, factor } }
    };
    (0..count).map(plan_one).collect()
}

fn generate_quorum_scenario(rng: &SimRng) -> Scenario {
    let repair = RepairMode::random(rng);
    let mut rng = rng.fork("scenario");
    let machines = rng.pick(&[2, 3, 3, 3, 4, 5, 5]);
    let (read_quorum, write_quorum) = rng.pick(&[(2, 2), (2, 2), (2, 2), (1, 3), (3, 1)]);
    let replication = Replication { factor: 3, read_quorum, write_quorum };
    let max_think_ms = rng.pick(&[20, 300, 1000]);
    let operations = rng.between(20, 100);
    let mut workload = Workload {
        clients: usize::try_from(rng.between(2, 6)).expect("the count fits in usize"),
        operations_per_client: usize::try_from(operations).expect("the count fits in usize"),
        keys: usize::try_from(rng.between(1, 8)).expect("the count fits in usize"),
        sloppy: rng.chance(400),
        max_think_ms,
        has_home_keyspace: false,
        second_keyspace: keyspaces::random_second_keyspace_replication(&rng),
        ttl_per_mille: rng.fork("expiry").pick(&[0, 300, 900]),
    };
    // Estimate how long the clients will run, with some margin, and plan the faults within that
    // period.
    let phase = Duration::from_millis((max_think_ms / 2 + 100) * operations);
    let mut plan = faults::plan_faults(&mut rng, machines, phase, faults::FAULT_KINDS);
    // Plan the loss of a node's storage engine only if every acknowledged write also has a copy on
    // another node.
    let loses = machines > 2 && write_quorum > 1 && rng.fork("engine loss").chance(400);
    if loses && faults::add_engine_loss_to_first_crash(&mut plan) {
        workload.second_keyspace = None;
    }
    let partitions = 16;
    let groups = GroupOptions::default();
    let wal_segment_bytes = 16 * 1024;
    let shape = ClusterSpec {
        machines,
        late_joiners: 0,
        replication,
        partitions,
        groups,
        wal_segment_bytes,
        repair_mode: repair,
        geography: Geography::NONE,
    };
    Scenario {
        shape,
        workload,
        plan,
        strong: None,
        regional: RegionalSetup::default(),
        operator: None,
    }
}

/// Picks limits for the Raft groups that make snapshots and session expiry likely.
pub(crate) fn random_group_options(rng: &mut SimRng) -> GroupOptions {
    let max_log_entries = rng.pick(&[8, 30, 100, 256]);
    GroupOptions {
        max_log_entries,
        retained_log_entries: rng.between(0, max_log_entries / 2),
        max_log_bytes: rng.fork("log budget").pick(&[64 << 10, 64 << 20, 64 << 20]),
        max_catch_up_bytes: rng.fork("log catch-up").pick(&[0, 0, 4 << 10]),
        max_archive_bytes: rng.fork("archive size").pick(&[0, 16 << 10, 1 << 30, 1 << 30]),
        max_archive_age: Duration::from_secs(rng.fork("archive age").pick(&[5, 3600, 3600])),
        snapshot_chunk_bytes: rng.pick(&[64, 500, 256 << 10]),
        max_record_bytes: rng.pick(&[100, 4000]),
        lease_reads: rng.fork("lease reads").chance(500),
        // Short timeouts and small budgets make retries arrive after their session has expired.
        sessions: SessionPolicy {
            idle_timeout: Duration::from_secs(rng.fork("session timeout").pick(&[1, 3, 3600])),
            max_bytes: rng.fork("session memory").pick(&[4 << 10, 1 << 20, 1 << 20]),
        },
        watch_history: HistoryLimits {
            max_events: rng.fork("watch history").pick(&[8, 64, 65_536]),
            max_bytes: 1 << 20,
        },
    }
}

fn generate_strong_keyspace_scenario(rng: &SimRng) -> Scenario {
    let repair = RepairMode::random(rng);
    let mut rng = rng.fork("strong scenario");
    let machines = rng.pick(&[3, 3, 4, 5, 5]);
    let late_joiners = if machines > 3 { rng.random_index(3).saturating_sub(1) } else { 0 };
    let replication = Replication { factor: 3, read_quorum: 2, write_quorum: 2 };
    let groups = random_group_options(&mut rng);
    let partitions = rng.pick(&[16, 16, 16, 32, 64]);
    // Use larger WAL segments than in quorum runs. The system group's state is a single row, which
    // must fit in one segment.
    let wal_segment_bytes = 64 * 1024;
    let shape = ClusterSpec {
        machines,
        late_joiners,
        replication,
        partitions,
        groups,
        wal_segment_bytes,
        repair_mode: repair,
        geography: Geography::NONE,
    };
    let max_think_ms = rng.pick(&[20, 100, 400]);
    let commands = rng.between(20, 80);
    let mut strong = StrongWorkload {
        clients: usize::try_from(rng.between(2, 6)).expect("the count fits in usize"),
        commands_per_client: usize::try_from(commands).expect("the count fits in usize"),
        keys: KeyCounts::random(&mut rng),
        max_think_ms,
        sessions_per_mille: rng.pick(&[0, 500, 900]),
        idle: IdlePeriods::random(&rng),
    };
    let layout = KeyspaceLayout::random(machines - late_joiners, &rng);
    let busy_ms = (max_think_ms / 2 + 100) * commands;
    let phase_ms = strong.idle.map_or(busy_ms, |idle| idle.stretch(busy_ms));
    let phase = Duration::from_millis(phase_ms);
    let mut plan = faults::plan_faults(&mut rng, machines, phase, faults::FAULT_KINDS_WITH_RAFT);
    for machine in machines - late_joiners..machines {
        let starts = Moment(rng.between(0, phase_ms) * 1000);
        let joins = PlannedFault { starts, ends: starts, fault: Fault::Join { machine } };
        plan.retain(|planned| !faults::faults_conflict(planned, &joins));
        plan.push(joins);
    }
    let workload = Workload {
        clients: rng.random_index(3),
        operations_per_client: 20,
        keys: 3,
        sloppy: false,
        has_home_keyspace: false,
        second_keyspace: None,
        ttl_per_mille: 0,
        max_think_ms: max_think_ms * 4,
    };
    let poll_interval = Duration::from_millis(rng.pick(&[50, 200, 1000]));
    if plan.iter().any(|planned| planned.fault.duplicates_messages()) {
        // If the network can duplicate messages, use a session for every command. A duplicated
        // proposal without a session would be executed twice.
        strong.sessions_per_mille = 1000;
    }
    Scenario {
        shape,
        workload,
        plan,
        strong: Some(StrongScenario { workload: strong, layout, phase, poll_interval }),
        regional: RegionalSetup::default(),
        operator: None,
    }
}

/// Plans a fault that keeps a random machine from receiving ring updates around the time `moment`.
fn plan_missed_ring_updates(rng: &mut SimRng, moment: Moment, machines: usize) -> PlannedFault {
    let starts = moment - Duration::from_millis(rng.between(0, 300));
    let ends = moment + Duration::from_millis(rng.between(500, 8000));
    PlannedFault {
        starts,
        ends,
        fault: Fault::DropRaftMessages { machine: rng.random_index(machines) },
    }
}

/// Generates a scenario with ring changes. The ring always has at least three nodes.
fn generate_ring_change_scenario(rng: &SimRng) -> Scenario {
    let repair = RepairMode::random(rng);
    let mut rng = rng.fork("ring scenario");
    let initial_nodes = rng.pick(&[3, 3, 4, 5]);
    let late_joiners = rng.random_index(4).min(7 - initial_nodes);
    let leaving = rng
        .random_index(initial_nodes - 2)
        .max(usize::from(late_joiners == 0 && initial_nodes > 3));
    let machines = initial_nodes + late_joiners;
    let replication = rng.pick(&[(3, 2, 2), (3, 2, 2), (3, 1, 3), (2, 1, 2), (1, 1, 1)]);
    let (factor, read_quorum, write_quorum) = replication;
    let replication = Replication { factor, read_quorum, write_quorum };
    let max_think_ms = rng.pick(&[10, 40, 150]);
    let operations = rng.between(40, 150);
    let mut workload = Workload {
        clients: usize::try_from(rng.between(2, 6)).expect("the count fits in usize"),
        operations_per_client: usize::try_from(operations).expect("the count fits in usize"),
        keys: usize::try_from(rng.between(2, 12)).expect("the count fits in usize"),
        sloppy: rng.chance(300),
        ttl_per_mille: rng.pick(&[0, 0, 200]),
        max_think_ms,
        has_home_keyspace: false,
        second_keyspace: keyspaces::random_second_keyspace_replication(&rng)
            .filter(|second| second.factor <= 2),
    };
    let phase_ms = (max_think_ms / 2 + 100) * operations;
    let kinds = rng.pick(&[0, faults::FAULT_KINDS, faults::FAULT_KINDS]);
    let mut plan = faults::plan_faults(&mut rng, machines, Duration::from_millis(phase_ms), kinds);
    let mut changes: Vec<Fault> =
        (initial_nodes..machines).map(|machine| Fault::Join { machine }).collect();
    if let Some(replace) = plan_node_replacement(&rng, initial_nodes, late_joiners, leaving) {
        changes[0] = replace;
    }
    let first = rng.random_index(initial_nodes);
    changes.extend((0..leaving).map(|n| Fault::Leave { machine: (first + n) % initial_nodes }));
    for change in changes {
        let starts = Moment(rng.between(300, phase_ms * 2 / 3) * 1000);
        plan_ring_change(&mut rng, &mut plan, starts, change, machines);
    }
    let replaces = plan.iter().any(|planned| matches!(planned.fault, Fault::Replace { .. }));
    let machine_loss = plan_machine_loss(&rng, initial_nodes, phase_ms);
    let machine_loss =
        machine_loss.filter(|_| initial_nodes > 3 && leaving == 0 && factor == 3 && !replaces);
    let no_machine_loss = machine_loss.is_none();
    match machine_loss {
        Some(machine_loss) => {
            plan.retain(|planned| !faults::faults_conflict(planned, &machine_loss));
            plan.push(machine_loss);
            // Omit the second keyspace from this run. It has only one or two replicas, so it could
            // lose data when the machine is destroyed.
            workload.second_keyspace = None;
        }
        None => plan_replication_change(&rng, &mut plan, factor, phase_ms, machines),
    }
    let partitions = rng.pick(&[4, 4, 16]);
    let groups = GroupOptions::default();
    let wal_segment_bytes = 64 * 1024;
    let shape = ClusterSpec {
        machines,
        late_joiners,
        replication,
        partitions,
        groups,
        wal_segment_bytes,
        repair_mode: repair,
        geography: Geography::NONE,
    };
    let duplicates_messages = plan.iter().any(|planned| planned.fault.duplicates_messages());
    let strong = optional_strong_scenario(&rng, max_think_ms, phase_ms, duplicates_messages)
        .filter(|_| factor == 3 && no_machine_loss);
    Scenario { shape, workload, plan, strong, regional: RegionalSetup::default(), operator: None }
}

/// Adds a ring change to the fault plan. In most runs, also makes one machine learn of the change
/// late, to test that requests routed with an outdated ring are rejected.
pub(crate) fn plan_ring_change(
    rng: &mut SimRng,
    plan: &mut Vec<PlannedFault>,
    starts: Moment,
    fault: Fault,
    machines: usize,
) {
    let change = PlannedFault { starts, ends: starts, fault };
    plan.retain(|planned| !faults::faults_conflict(planned, &change));
    plan.push(change);
    let missed_updates = plan_missed_ring_updates(rng, starts, machines);
    if rng.chance(700)
        && !plan.iter().any(|planned| faults::faults_conflict(planned, &missed_updates))
    {
        plan.push(missed_updates);
    }
}

/// Randomly decides whether a machine is permanently lost during the run, and returns that fault if
/// so.
///
/// The caller must discard the fault if it would leave fewer than three nodes, or could destroy the
/// only copy of a row. The bootstrap node is never chosen, because other nodes join through its
/// address.
fn plan_machine_loss(rng: &SimRng, initial_nodes: usize, phase_ms: u64) -> Option<PlannedFault> {
    let mut rng = rng.fork("burning");
    let machine_loss = rng.chance(500);
    let machine = 1 + rng.random_index(initial_nodes - 1);
    let starts = Moment(rng.between(300, phase_ms * 2 / 3) * 1000);
    machine_loss.then_some(PlannedFault { starts, ends: starts, fault: Fault::Destroy { machine } })
}

/// Plans a change of the default keyspace's replication factor in some runs. The factor never
/// exceeds the number of nodes.
fn plan_replication_change(
    rng: &SimRng,
    plan: &mut Vec<PlannedFault>,
    factor: u32,
    phase_ms: u64,
    machines: usize,
) {
    let mut rng = rng.fork("altering");
    let other = rng.pick(&[1, 2, 3, 3]);
    let starts = Moment(rng.between(300, phase_ms * 2 / 3) * 1000);
    if rng.chance(350) && other != factor {
        let majority = Replication::with_majority_quorums(other);
        let read_one = Replication { read_quorum: 1, write_quorum: other, ..majority };
        let write_one = Replication { read_quorum: other, write_quorum: 1, ..majority };
        // Pick the quorums with a forked RNG. Drawing from `rng` would shift all later random
        // choices, and change the runs of seeds that were recorded before this choice existed.
        let quorums = [majority, read_one, write_one];
        let replication = rng.fork("quorums").pick(&quorums);
        plan_ring_change(&mut rng, plan, starts, Fault::Alter { replication }, machines);
    }
}

/// Randomly decides whether the first joining node replaces an existing node, and returns that
/// fault if so. This only happens in runs in which no node leaves.
fn plan_node_replacement(
    rng: &SimRng,
    initial_nodes: usize,
    late: usize,
    leaving: usize,
) -> Option<Fault> {
    let mut rng = rng.fork("replacing");
    let replaces = late > 0 && leaving == 0 && rng.chance(500);
    replaces.then(|| Fault::Replace { old: rng.random_index(initial_nodes), new: initial_nodes })
}

/// Randomly decides whether a run with quorum keyspaces also uses a strong keyspace, and returns
/// its settings if so.
pub(crate) fn optional_strong_scenario(
    rng: &SimRng,
    max_think_ms: u64,
    phase_ms: u64,
    duplicates_messages: bool,
) -> Option<StrongScenario> {
    let mut rng = rng.fork("strong beside");
    let workload = StrongWorkload {
        clients: usize::try_from(rng.between(1, 3)).expect("the count fits in usize"),
        commands_per_client: usize::try_from(rng.between(20, 60)).expect("the count fits in usize"),
        keys: KeyCounts::random(&mut rng),
        max_think_ms: max_think_ms * 2,
        // If the network can duplicate messages, use a session for every command. A duplicated
        // proposal without a session would be executed twice.
        sessions_per_mille: if duplicates_messages { 1000 } else { rng.pick(&[0, 500, 900]) },
        idle: IdlePeriods::random(&rng),
    };
    let layout = KeyspaceLayout::random(MIN_RING_NODES, &rng);
    let phase = Duration::from_millis(phase_ms);
    let poll_interval = Duration::from_millis(rng.pick(&[200, 1000]));
    rng.chance(400).then_some(StrongScenario { workload, layout, phase, poll_interval })
}
