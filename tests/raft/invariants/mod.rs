//! Invariants that are checked after every action, one per file.
//!
//! The invariants in `raft_invariants` are shared with the simulation of complete nodes. Those in
//! this directory need direct access to the Raft core. An invariant sees the machine that just
//! acted, the resulting events and a global record of all committed entries. It may keep state, and
//! describes any violation in a message.

use coterie_core::raft::Raft;
use coterie_core::raft::entry::{HardState, LogPosition};
use coterie_core::raft::reads::ConfirmedRead;
use coterie_core::types::{LogIndex, ReplicaId, Term};
use coterie_test_support::raft_invariants;

use crate::cluster::SimState;
use crate::machine::Machine;

mod freshness_is_accurate;
mod lease_is_exclusive;
mod membership_change_is_current;
mod read_index_is_linearizable;

/// An event caused by an action.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// An event for the invariants that are shared with the node simulation.
    Step(raft_invariants::StepEvent),
    /// A read was requested when the highest commit index in the group was `min_index`.
    ReadRequested { token: u64, min_index: LogIndex },
    /// A read was confirmed with a read index.
    ReadServed(ConfirmedRead),
    /// A replica accepted a membership change. The change was based on the membership at log index
    /// `expected`, and the replica's current membership was at index `before`.
    MembershipChanged { expected: LogIndex, before: LogIndex },
}

/// The input of an invariant check: the machine that acted and the rest of the simulation.
#[derive(Clone, Copy)]
pub(crate) struct InvariantInput<'a> {
    pub(crate) state: &'a SimState,
    pub(crate) machine: &'a Machine,
    pub(crate) core: &'a Raft,
    pub(crate) events: &'a [Event],
}

impl InvariantInput<'_> {
    pub(crate) fn id(&self) -> ReplicaId {
        self.machine.id
    }
}

impl raft_invariants::DurableState for SimState {
    fn hard_state(&self, replica: ReplicaId) -> HardState {
        self.machines[&replica].disk.hard_state
    }

    fn vote(&self, replica: ReplicaId, term: Term) -> Option<ReplicaId> {
        self.machines[&replica].disk.votes.get(&term).copied()
    }

    fn last_position(&self, replica: ReplicaId) -> LogPosition {
        self.machines[&replica].disk.last_position()
    }

    fn term_at(&self, replica: ReplicaId, index: LogIndex) -> Option<Term> {
        self.machines[&replica].disk.term_at(index)
    }

    fn has_entry(&self, replica: ReplicaId, at: LogPosition) -> bool {
        self.machines[&replica].disk.contains(at)
    }

    fn leader_term_at(&self, leader: ReplicaId, term: Term, index: LogIndex) -> Option<Term> {
        let core = self.machines.get(&leader)?.core.as_ref()?;
        let is_leader = core.is_leader() && core.term() == term;
        if is_leader { core.log().term_at(index) } else { None }
    }
}

/// A rule that is checked after every action.
trait Invariant {
    /// Returns a description of the violation, if there is one.
    fn check(&mut self, view: InvariantInput<'_>) -> Result<(), String>;
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The name of the invariant.
    pub(crate) invariant: &'static str,
    /// A description of the violation.
    pub(crate) detail: String,
}

/// All invariants and their state for one run.
pub(crate) struct Invariants {
    steps: raft_invariants::Invariants,
    all: Vec<(&'static str, Box<dyn Invariant>)>,
}

/// Builds the list of invariants, each named after its module.
macro_rules! invariants {
    ($($file:ident :: $rule:ident),* $(,)?) => {
        vec![$((stringify!($file), Box::new($file::$rule::default()) as Box<dyn Invariant>)),*]
    };
}

impl Invariants {
    pub(crate) fn new() -> Invariants {
        let all = invariants![
            read_index_is_linearizable::ReadIndexIsLinearizable,
            membership_change_is_current::MembershipChangeIsCurrent,
            lease_is_exclusive::LeaseIsExclusive,
            freshness_is_accurate::FreshnessIsAccurate,
        ];
        Invariants { steps: raft_invariants::Invariants::default(), all }
    }

    /// Checks a machine's latest action. Machines that are down are skipped.
    pub(crate) fn check(
        &mut self,
        state: &SimState,
        id: ReplicaId,
        events: &[Event],
    ) -> Option<Violation> {
        let machine = &state.machines[&id];
        let core = machine.core.as_ref()?;
        let step_events = events.iter().filter_map(|event| match event {
            Event::Step(event) => Some(event.clone()),
            _ => None,
        });
        let step_events: Vec<raft_invariants::StepEvent> = step_events.collect();
        let violation = self.steps.check(raft_invariants::StepView {
            replica: id,
            boot: machine.incarnation,
            core,
            applied: machine.applied,
            events: &step_events,
            ledger: &state.ledger,
            replicas: state,
        });
        let view = InvariantInput { state, machine, core, events };
        let mut core_invariants = self.all.iter_mut();
        let violation = violation.or_else(|| {
            core_invariants.find_map(|(name, rule)| Some((*name, rule.check(view).err()?)))
        });
        let (invariant, detail) = violation?;
        Some(Violation { invariant, detail: format!("unit {}: {detail}", state.now) })
    }
}

/// Returns an error with the given message unless `condition` is true.
fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message()) }
}
