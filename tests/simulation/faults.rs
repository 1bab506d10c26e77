//! Fault injection. The faults of a run are planned from its seed before it starts.
//!
//! Each run enables a random subset of the fault kinds (Groce et al., "Swarm Testing", 2012),
//! because enabling every kind at once can hide bugs that a single kind would expose.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::regions::{RegionOptions, RegionReplicas};
use coterie_core::cluster::system::replication::Replication;
use coterie_core::types::Moment;
use coterie_proto::v1::{Replacement, RingChange};
use coterie_test_support::rng::SimRng;

use crate::cluster::SimCluster;
use crate::disk::UnsyncedDataSurvival;
use crate::keyspaces;
use crate::network::NetworkConditions;
use crate::strong;

/// A fault or membership change that is injected for a period of time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The network loses, duplicates, delays or reorders messages.
    UnreliableNetwork(NetworkConditions),
    /// The machines in `side` are partitioned from the others.
    Partition { side: BTreeSet<usize> },
    /// Messages are dropped in one direction between two machines.
    OneWay { from: usize, to: usize },
    /// Nodes crash. When the fault ends, they restart with their clocks set back by `behind_ms`.
    Crash {
        machines: BTreeSet<usize>,
        survival: UnsyncedDataSurvival,
        behind_ms: i64,
        loses_engine: bool,
    },
    /// A machine is paused.
    Pause { machine: usize },
    /// A machine's wall clock jumps or drifts by `skew_ms`.
    Skew { machine: usize, skew_ms: i64, drifts: bool },
    /// A machine's disk is slow.
    SlowDisk { machine: usize, max_job_ms: u64 },
    /// A machine's disk completes no job until the fault ends.
    StalledDisk { machine: usize },
    /// A machine's next sync fails. Its node is restarted when the fault ends.
    FailedSync { machine: usize },
    /// A machine's disk is full.
    FullDisk { machine: usize },
    /// A node transfers the leadership of some of its Raft groups.
    TransferLeadership { machine: usize, seed: u64 },
    /// Replicas of some Raft groups are moved to other nodes.
    MoveReplicas { machine: usize, seed: u64 },
    /// A machine's node joins the cluster.
    Join { machine: usize },
    /// A machine's node is asked to leave the cluster. The request is sent to another node.
    Leave { machine: usize },
    /// A new node joins and replaces an existing one.
    Replace { old: usize, new: usize },
    /// The default keyspace gets a new replication factor N, with read and write quorums that
    /// overlap (R + W > N).
    Alter { replication: Replication },
    /// A quorum keyspace gets new replicas per region.
    AlterReplicas { keyspace: &'static str, replicas: RegionReplicas },
    /// A strong keyspace gets a new replication factor N.
    AlterStrong { keyspace: &'static str, factor: u32 },
    /// A machine is destroyed with its disk, and its node is removed from the cluster.
    Destroy { machine: usize },
    /// A machine's node receives no Raft messages, and therefore no ring updates.
    DropRaftMessages { machine: usize },
    /// A machine's node receives no messages of the system group. Its other groups keep working.
    DropSystemMessages { machine: usize },
}

/// The number of fault kinds that every run can choose from. It excludes the kinds that affect only
/// Raft groups.
pub(crate) const FAULT_KINDS: u64 = 9;

/// The number of fault kinds, including those that only affect Raft groups.
pub(crate) const FAULT_KINDS_WITH_RAFT: u64 = 11;

/// A fault with its start and end time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    pub(crate) starts: Moment,
    pub(crate) ends: Moment,
    pub(crate) fault: Fault,
}

/// Plans the faults of a run, sorted by start time.
pub(crate) fn plan_faults(
    rng: &mut SimRng,
    machines: usize,
    phase: Duration,
    kinds: u64,
) -> Vec<PlannedFault> {
    let enabled: Vec<u64> = (0..kinds).filter(|_| rng.chance(450)).collect();
    let mut planned: Vec<PlannedFault> = Vec::new();
    if enabled.is_empty() {
        return planned;
    }
    let count = rng.between(2, 14);
    let phase_ms = u64::try_from(phase.as_millis()).expect("phases are short");
    for _ in 0..count {
        let kind = rng.pick(&enabled);
        let fault = random_fault(rng, kind, machines);
        let start_ms = rng.between(0, phase_ms);
        let duration_ms = rng.between(50, 8000);
        let starts = Moment(start_ms * 1000);
        let candidate =
            PlannedFault { starts, ends: starts + Duration::from_millis(duration_ms), fault };
        if !planned.iter().any(|other| faults_conflict(other, &candidate)) {
            planned.push(candidate);
        }
    }
    planned.sort_by_key(|planned| planned.starts);
    planned
}

fn random_fault(rng: &mut SimRng, kind: u64, machines: usize) -> Fault {
    let machine = rng.random_index(machines);
    let other = (machine + 1 + rng.random_index(machines.max(2) - 1)) % machines;
    match kind {
        0 => Fault::UnreliableNetwork(random_network_conditions(rng)),
        1 => Fault::Partition { side: random_machine_subset(rng, machines) },
        2 => Fault::OneWay { from: machine, to: other },
        3 => random_crash(rng, machines),
        4 => Fault::Pause { machine },
        5 => random_clock_skew(rng, machine),
        6 => random_disk_delay(rng, machine),
        7 => Fault::FailedSync { machine },
        8 => Fault::FullDisk { machine },
        9 => Fault::TransferLeadership { machine, seed: rng.next() },
        _ => Fault::MoveReplicas { machine, seed: rng.next() },
    }
}

fn random_network_conditions(rng: &mut SimRng) -> NetworkConditions {
    NetworkConditions {
        loss_per_mille: rng.pick(&[0, 10, 100, 300]),
        duplicate_per_mille: rng.pick(&[0, 0, 50, 300]),
        congestion_per_mille: rng.pick(&[0, 0, 0, 50]),
        max_delay_ms: rng.pick(&[3, 20, 200, 1500]),
        reorders: rng.chance(500),
    }
}

/// Generates a slow or a stalled disk. The two count as one fault kind.
fn random_disk_delay(rng: &mut SimRng, machine: usize) -> Fault {
    let max_job_ms = rng.pick(&[50, 300, 2000]);
    // Use a forked generator, so that recorded seeds keep their other faults.
    match rng.fork("stalled disk").chance(400) {
        true => Fault::StalledDisk { machine },
        false => Fault::SlowDisk { machine, max_job_ms },
    }
}

fn random_crash(rng: &mut SimRng, machines: usize) -> Fault {
    let all = rng.chance(200);
    let machines =
        if all { (0..machines).collect() } else { BTreeSet::from([rng.random_index(machines)]) };
    let survival = if rng.chance(300) {
        UnsyncedDataSurvival::Everything
    } else {
        UnsyncedDataSurvival::Pages(rng.pick(&[0, 0, 300, 700, 950]))
    };
    let behind_ms = rng.pick(&[0, 0, 0, 10_000]);
    Fault::Crash { machines, survival, behind_ms, loses_engine: false }
}

fn random_machine_subset(rng: &mut SimRng, machines: usize) -> BTreeSet<usize> {
    let drawn: BTreeSet<usize> = (0..machines).filter(|_| rng.chance(500)).collect();
    if drawn.is_empty() { BTreeSet::from([rng.random_index(machines)]) } else { drawn }
}

/// Generates a clock skew. It is usually within the 500 ms that nodes tolerate, sometimes larger,
/// and sometimes much larger.
fn random_clock_skew(rng: &mut SimRng, machine: usize) -> Fault {
    let size_ms = rng.pick(&[20, 150, 400, 400, 3000]);
    // Draw the large clock skews from a forked random generator. Drawing them from the main
    // generator would shift its sequence, and previously recorded seeds would no longer reproduce
    // their runs.
    let mut far = rng.fork("far clock");
    let size_ms = if far.chance(400) { far.pick(&[700, 30_000, 3_600_000]) } else { size_ms };
    let drifts = far.chance(300);
    Fault::Skew { machine, skew_ms: if rng.chance(500) { size_ms } else { -size_ms }, drifts }
}

/// Changes the first planned crash of a single machine so that the machine also loses its storage
/// engine's data. Returns false if the plan has no such crash.
pub(crate) fn add_engine_loss_to_first_crash(plan: &mut [PlannedFault]) -> bool {
    let crashes = plan.iter_mut().filter_map(|planned| match &mut planned.fault {
        Fault::Crash { machines, loses_engine, .. } if machines.len() == 1 => Some(loses_engine),
        _ => None,
    });
    let first = crashes.take(1).map(|loses| *loses = true);
    first.count() > 0
}

/// Configures the machines for the planned faults.
pub(crate) fn prepare_machines(cluster: &SimCluster, plan: &[PlannedFault]) {
    for planned in plan {
        if let Fault::Replace { new, .. } = planned.fault {
            cluster.set_manual_join(new);
        }
    }
}

impl Fault {
    /// Returns whether the fault duplicates messages.
    pub(crate) fn duplicates_messages(&self) -> bool {
        matches!(self, Fault::UnreliableNetwork(conditions) if conditions.duplicate_per_mille > 0)
    }

    /// Returns the parts of the simulated cluster, such as a machine or its clock, that this fault
    /// manipulates. No other fault may use them at the same time.
    fn affected_resources(&self) -> BTreeSet<FaultResource> {
        match self {
            Fault::UnreliableNetwork(_) => BTreeSet::from([FaultResource::NetworkConditions]),
            Fault::Partition { .. } | Fault::OneWay { .. } => {
                BTreeSet::from([FaultResource::Links])
            }
            Fault::Crash { machines, .. } => {
                machines.iter().map(|machine| FaultResource::Machine(*machine)).collect()
            }
            Fault::Pause { machine }
            | Fault::SlowDisk { machine, .. }
            | Fault::StalledDisk { machine }
            | Fault::FailedSync { machine }
            | Fault::FullDisk { machine } => BTreeSet::from([FaultResource::Machine(*machine)]),
            Fault::Skew { machine, .. } => BTreeSet::from([FaultResource::Clock(*machine)]),
            Fault::Join { machine }
            | Fault::Replace { new: machine, .. }
            | Fault::Destroy { machine } => BTreeSet::from([FaultResource::Machine(*machine)]),
            Fault::Leave { .. }
            | Fault::Alter { .. }
            | Fault::AlterReplicas { .. }
            | Fault::AlterStrong { .. } => BTreeSet::new(),
            Fault::DropRaftMessages { machine } | Fault::DropSystemMessages { machine } => {
                BTreeSet::from([FaultResource::RaftInbox(*machine)])
            }
            Fault::TransferLeadership { .. } | Fault::MoveReplicas { .. } => BTreeSet::new(),
        }
    }

    fn start(&self, cluster: &Arc<SimCluster>) {
        match self {
            Fault::UnreliableNetwork(conditions) => cluster.network.set_conditions(*conditions),
            Fault::Partition { side } => cluster.network.set_partitioned(side, true),
            Fault::OneWay { from, to } => cluster.network.set_link_blocked(*from, *to, true),
            Fault::Crash { machines, survival, .. } => {
                machines.iter().for_each(|machine| cluster.crash(*machine, *survival));
            }
            Fault::Pause { machine } => cluster.set_paused(*machine, true),
            Fault::Skew { machine, skew_ms, drifts: false } => {
                cluster.machine(*machine).set_skew_ms(*skew_ms);
            }
            Fault::Skew { machine, skew_ms, drifts: true } => {
                cluster.machine(*machine).start_clock_drift_to_ms(*skew_ms);
            }
            Fault::SlowDisk { machine, max_job_ms } => {
                cluster.machine(*machine).set_max_disk_job_ms(Some(*max_job_ms));
            }
            Fault::StalledDisk { machine } => cluster.machine(*machine).set_disk_stalled(true),
            Fault::FailedSync { machine } => {
                cluster.disk(*machine).set_faults(|faults| faults.next_sync_fails = true);
            }
            Fault::FullDisk { machine } => {
                cluster.disk(*machine).set_faults(|faults| faults.full = true);
            }
            Fault::TransferLeadership { machine, seed } => {
                // The tasks that faults spawn need no cleanup, because they are dropped with the
                // run's Tokio runtime.
                tokio::spawn(strong::transfer_leaders(cluster.clone(), *machine, *seed));
            }
            Fault::MoveReplicas { machine, seed } => {
                tokio::spawn(strong::move_replicas(cluster.clone(), *machine, *seed));
            }
            Fault::Join { machine } => cluster.start_node(*machine),
            Fault::DropRaftMessages { machine } => cluster.network.set_raft_blocked(*machine, true),
            Fault::DropSystemMessages { machine } => {
                cluster.network.set_system_group_blocked(*machine, true);
            }
            Fault::Leave { machine } => {
                tokio::spawn(request_leave(cluster.clone(), *machine));
            }
            Fault::Replace { old, new } => {
                cluster.start_node(*new);
                tokio::spawn(request_replacement(cluster.clone(), *old, *new));
            }
            Fault::Alter { replication } => {
                tokio::spawn(keyspaces::alter_default_keyspace(cluster.clone(), *replication));
            }
            Fault::AlterReplicas { keyspace, replicas } => {
                let options =
                    RegionOptions { replicas: Some(replicas.clone()), ..RegionOptions::default() };
                tokio::spawn(keyspaces::alter_region_options(cluster.clone(), keyspace, options));
            }
            Fault::AlterStrong { keyspace, factor } => {
                tokio::spawn(strong::keyspaces::change_factor(cluster.clone(), keyspace, *factor));
            }
            Fault::Destroy { machine } => {
                cluster.destroy_machine(*machine);
                // Force the removal of the destroyed node. A write is lost if only this node
                // acknowledged it. The invariants allow for such losses in
                // `RecordedRun::is_durable`.
                let change = |remove| RingChange { remove, force: true, ..RingChange::default() };
                tokio::spawn(try_commit_node_removal(cluster.clone(), *machine, change));
            }
        }
    }

    fn end(&self, cluster: &SimCluster) {
        match self {
            Fault::UnreliableNetwork(_) => {
                cluster.network.set_conditions(NetworkConditions::default())
            }
            Fault::Partition { side } => cluster.network.set_partitioned(side, false),
            Fault::OneWay { from, to } => cluster.network.set_link_blocked(*from, *to, false),
            Fault::Crash { machines, behind_ms, loses_engine, .. } => {
                for machine in machines {
                    if *loses_engine {
                        cluster.wipe_storage_engine(*machine);
                    }
                    cluster.machine(*machine).set_skew_ms(-behind_ms);
                    cluster.start_node(*machine);
                }
            }
            Fault::Pause { machine } => cluster.set_paused(*machine, false),
            Fault::Skew { machine, .. } => cluster.machine(*machine).set_skew_ms(0),
            Fault::SlowDisk { machine, .. } => cluster.machine(*machine).set_max_disk_job_ms(None),
            Fault::StalledDisk { machine } => cluster.machine(*machine).set_disk_stalled(false),
            Fault::FailedSync { machine } => {
                cluster.disk(*machine).set_faults(|faults| faults.next_sync_fails = false);
                // A node may stop accepting writes after a failed sync, so restart it to end the
                // fault.
                cluster.crash(*machine, UnsyncedDataSurvival::Pages(0));
                cluster.start_node(*machine);
            }
            Fault::FullDisk { machine } => {
                cluster.disk(*machine).set_faults(|faults| faults.full = false);
                cluster.start_deferred_nodes();
            }
            Fault::DropRaftMessages { machine } => {
                cluster.network.set_raft_blocked(*machine, false)
            }
            Fault::DropSystemMessages { machine } => {
                cluster.network.set_system_group_blocked(*machine, false);
            }
            Fault::TransferLeadership { .. }
            | Fault::MoveReplicas { .. }
            | Fault::Join { .. }
            | Fault::Leave { .. }
            | Fault::Replace { .. }
            | Fault::Alter { .. }
            | Fault::AlterReplicas { .. }
            | Fault::AlterStrong { .. }
            | Fault::Destroy { .. } => {}
        }
    }
}

async fn request_leave(cluster: Arc<SimCluster>, machine: usize) {
    let change = |leave| RingChange { leave, ..RingChange::default() };
    if try_commit_node_removal(cluster.clone(), machine, change).await {
        cluster.mark_as_leaving(machine);
    }
}

async fn request_replacement(cluster: Arc<SimCluster>, old: usize, new: usize) {
    let change = |old: Vec<String>| {
        let replace =
            old.into_iter().map(|old| Replacement { old, new: format!("n{new}") }).collect();
        RingChange { replace, ..RingChange::default() }
    };
    if try_commit_node_removal(cluster.clone(), old, change).await {
        cluster.mark_as_leaving(old);
    }
}

/// Requests a ring change that removes `machine`, trying one coordinator after another. Returns
/// whether the change was committed. A coordinator may crash after the commit but before
/// responding, and the retry then fails. A failed attempt therefore counts as successful if the
/// machine has already been removed.
async fn try_commit_node_removal(
    cluster: Arc<SimCluster>,
    machine: usize,
    change: impl Fn(Vec<String>) -> RingChange + Send,
) -> bool {
    const MAX_ATTEMPTS: usize = 300;
    let _pending = cluster.pending_change_guard();
    let mut accepts_shortage = false;
    for attempt in 0..MAX_ATTEMPTS {
        let coordinator = attempt % cluster.spec.machines;
        if coordinator != machine
            && let Some(mut session) = cluster.session(coordinator)
        {
            let node = session.node.clone();
            let mut request = change(vec![format!("n{machine}")]);
            request.allow_fewer_replicas = accepts_shortage;
            let result = tokio::select! {
                biased;
                () = session.wait_for_crash() => continue,
                result = node.ring.change_ring(&request) => result,
            };
            cluster.log(format_args!("{coordinator} requests removal of n{machine}: {result:?}"));
            if result.is_ok() || cluster.is_removed(machine) {
                return true;
            }
            // Going below N is part of the scenario, but the other safety checks must pass.
            accepts_shortage = result.is_err_and(|it| it.to_string().contains("--allow-fewer"));
        }
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
    false
}

/// A part of the simulated cluster, such as a machine or its clock, that only one fault may
/// manipulate at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FaultResource {
    NetworkConditions,
    Links,
    Machine(usize),
    Clock(usize),
    RaftInbox(usize),
}

/// Returns whether two faults overlap in time and need the same resource.
pub(crate) fn faults_conflict(a: &PlannedFault, b: &PlannedFault) -> bool {
    a.starts <= b.ends
        && b.starts <= a.ends
        && !a.fault.affected_resources().is_disjoint(&b.fault.affected_resources())
}

/// Starts and ends each planned fault on schedule. All faults are cleared when this returns.
pub(crate) async fn inject_faults(
    cluster: Arc<SimCluster>,
    planned: Vec<PlannedFault>,
    start: Moment,
) {
    let shifted = |moment: Moment| start + moment.since(Moment::default());
    let mut events: Vec<(Moment, bool, &Fault)> = planned
        .iter()
        .flat_map(|planned| {
            let fault = &planned.fault;
            [(shifted(planned.starts), true, fault), (shifted(planned.ends), false, fault)]
        })
        .collect();
    events.sort_by_key(|(moment, ..)| *moment);
    for (moment, starts, fault) in events {
        cluster.scheduler.sleep_until(moment).await;
        let verb = if starts { "begins" } else { "ends" };
        let line = format!("{fault:?} {verb}");
        cluster.trace.record_counted(cluster.scheduler.now(), format_args!("{line}"), |counts| {
            counts.faults += u64::from(starts);
        });
        if starts { fault.start(&cluster) } else { fault.end(&cluster) }
    }
    (0..cluster.spec.machines).for_each(|machine| cluster.machine(machine).set_skew_ms(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    const PHASE: Duration = Duration::from_secs(30);

    #[test]
    fn fault_plan_is_deterministic() {
        let drawn = |seed| plan_faults(&mut SimRng::new(seed), 5, PHASE, FAULT_KINDS);
        assert_eq!(drawn(3), drawn(3));
        assert!((0..10).any(|seed| drawn(seed) != drawn(seed + 1)));
    }

    #[test]
    fn every_fault_kind_is_generated() {
        let mut kinds = Vec::new();
        for planned in (0..200)
            .flat_map(|seed| plan_faults(&mut SimRng::new(seed), 3, PHASE, FAULT_KINDS_WITH_RAFT))
        {
            let kind = std::mem::discriminant(&planned.fault);
            if !kinds.contains(&kind) {
                kinds.push(kind);
            }
        }
        // Slow and stalled disks are two variants of one kind.
        assert_eq!(kinds.len() as u64, FAULT_KINDS_WITH_RAFT + 1);
    }

    #[test]
    fn faults_of_one_machine_never_overlap() {
        for seed in 0..200 {
            let planned = plan_faults(&mut SimRng::new(seed), 3, PHASE, FAULT_KINDS);
            let pairs = planned.iter().enumerate();
            for (index, one) in pairs {
                assert!(!planned[index + 1..].iter().any(|other| faults_conflict(one, other)));
            }
        }
    }
}
