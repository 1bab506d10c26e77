//! One simulation run: a safety phase with faults, then a liveness phase in which the group must
//! recover.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use coterie_core::raft::Raft;
use coterie_core::types::{LogIndex, ReplicaId};
use coterie_test_support::trace::{Trace, TraceCounts};

use crate::cluster::SimGroup;
use crate::faults::FaultInjector;
use crate::invariants::Violation;
use crate::network::NetworkConditions;
use crate::planted::{PlantedBug, PlantedBugGuard};
use crate::setup::{RunConfig, TICK};

/// The duration of the phase in which faults are injected, in units of virtual time.
const SAFETY_UNITS: u64 = 2_000;

/// The number of election timeouts within which the group must recover after the faults stop.
///
/// The deadline is extended by `RECOVERY_ENTRY_UNITS` time units per log entry, because some
/// configurations replicate only one entry at a time.
const RECOVERY_ELECTIONS: u64 = 30;
/// The additional recovery time allowed per log entry, in units of virtual time.
const RECOVERY_ENTRY_UNITS: u64 = 12;

thread_local! {
    static SUPPRESS_PANIC_MESSAGE: Cell<bool> = const { Cell::new(false) };
}

/// The result of a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RunReport {
    pub(crate) seed: u64,
    pub(crate) violation: Option<Violation>,
    pub(crate) counts: TraceCounts,
    pub(crate) hash: u64,
}

/// Runs the simulation for one seed.
pub(crate) fn run_seed(seed: u64, planted: Option<PlantedBug>, print_trace: bool) -> RunReport {
    let _guard = PlantedBugGuard::new(planted);
    let mut cluster = SimGroup::new(RunConfig::new(seed), Trace::new(print_trace));
    let result = catch_panic(planted.is_some(), || simulate(&mut cluster));
    let violation = cluster.violation.take().or_else(|| {
        let panic = result.err()?;
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text =
            text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("non-string panic");
        Some(Violation { invariant: "internal_assertions", detail: text.to_owned() })
    });
    RunReport { seed, violation, counts: cluster.trace.counts(), hash: cluster.trace.hash() }
}

/// Runs a closure and catches any panic. If `expected` is true, the panic message is not printed.
fn catch_panic(expected: bool, action: impl FnOnce()) -> std::thread::Result<()> {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !SUPPRESS_PANIC_MESSAGE.get() {
                default_hook(info);
            }
        }));
    });
    SUPPRESS_PANIC_MESSAGE.set(expected);
    let result = catch_unwind(AssertUnwindSafe(action));
    SUPPRESS_PANIC_MESSAGE.set(false);
    result
}

/// Runs the group with random faults, and then stops the faults and checks liveness.
fn simulate(cluster: &mut SimGroup) {
    let mut injector = FaultInjector::new(cluster.state.setup.seed);
    for _ in 0..SAFETY_UNITS {
        injector.step(cluster);
        cluster.advance_time();
        if cluster.violation.is_some() {
            return;
        }
    }
    clear_all_faults(cluster);
    check_liveness(cluster);
    let setup = &cluster.state.setup;
    // With very different clock rates, node heartbeats time out even on a reliable network.
    if setup.allows_quiet && setup.clocks_synchronized && cluster.violation.is_none() {
        check_quiet_group_survives_its_leader(cluster);
    }
}

/// Checks that the idle group becomes quiet, and that it still recovers if its leader restarts.
fn check_quiet_group_survives_its_leader(cluster: &mut SimGroup) {
    let election_units = cluster.state.setup.options.election_ticks * TICK * 2;
    for _ in 0..RECOVERY_ELECTIONS * election_units {
        cluster.advance_time();
        let Some(leader) = cluster.leader() else { continue };
        let core = |id: &ReplicaId| cluster.state.machines[id].core.as_ref();
        let members = core(&leader).map(|core| core.log().membership().replicas());
        if members.iter().flatten().all(|id| core(id).is_some_and(Raft::is_quiet)) {
            cluster.crash(leader);
            cluster.start_replica(leader);
            return check_liveness(cluster);
        }
    }
    let detail = "the idle group did not become quiet".to_owned();
    cluster.violation.get_or_insert(Violation { invariant: "becomes_quiet", detail });
}

fn clear_all_faults(cluster: &mut SimGroup) {
    cluster.network.heal();
    cluster.network.conditions = NetworkConditions::RELIABLE;
    cluster.state.setup.max_write_delay = 2;
    for id in cluster.replica_ids() {
        cluster.set_paused(id, false);
        if cluster.state.machines[&id].core.is_none() {
            cluster.start_replica(id);
        }
    }
}

/// Checks liveness after the faults have stopped. Within a bounded time, the group must elect a
/// leader, commit a proposal, serve a read and converge on identical logs.
fn check_liveness(cluster: &mut SimGroup) {
    let election_units = cluster.state.setup.options.election_ticks * TICK * 2;
    let committed = cluster.state.ledger.last_index();
    let reads_served = cluster.trace.counts().responses;
    let entries = cluster.longest_log_index().0 * RECOVERY_ENTRY_UNITS;
    for unit in 0..RECOVERY_ELECTIONS * election_units + entries {
        cluster.advance_time();
        let served = cluster.state.ledger.last_index() > committed
            && cluster.trace.counts().responses > reads_served
            && has_converged(cluster);
        if served || cluster.violation.is_some() {
            return;
        }
        let send_requests = unit % election_units == election_units - 1;
        if let Some(leader) = cluster.leader().filter(|_| send_requests) {
            cluster.propose(leader);
            cluster.request_read(leader);
        }
    }
    let states = cluster.state.machines.values().filter_map(|machine| {
        let core = machine.core.as_ref()?;
        Some(format!("\n    {}: {}", machine.id, crate::show::format_replica_state(core)))
    });
    let detail = format!(
        "the group did not elect a leader, commit, serve a read and converge within \
         {RECOVERY_ELECTIONS} election timeouts:{}",
        states.collect::<String>()
    );
    cluster.violation = Some(Violation { invariant: "recovers", detail });
}

/// Returns whether every member has applied the leader's entire log.
fn has_converged(cluster: &SimGroup) -> bool {
    let core = |id: &ReplicaId| cluster.state.machines[id].core.as_ref();
    let Some(leader) = cluster.leader().and_then(|id| core(&id)) else { return false };
    let membership = leader.log().membership();
    let at_end = |raft: &Raft, applied: LogIndex| {
        raft.log().last_position() == leader.log().last_position()
            && applied == raft.log().last_index()
    };
    !membership.is_joint()
        && membership.replicas().iter().all(|id| {
            let applied = cluster.state.machines[id].applied;
            core(id).is_some_and(|raft| raft.term() == leader.term() && at_end(raft, applied))
        })
}
