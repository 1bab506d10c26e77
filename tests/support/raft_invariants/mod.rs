//! Raft invariants, one per file, that must hold after every step. In a step, one replica of a Raft
//! group processes its input.
//!
//! The invariants are checked both on Raft state machines that run without a node (`tests/raft`)
//! and on the Raft groups of simulated nodes. Each invariant sees the replica that just acted, the
//! resulting events, the durable state of all replicas and a record of all committed entries. An
//! invariant may keep its own state between steps.

use coterie_core::raft::Raft;
use coterie_core::raft::entry::{Entry, HardState, LogPosition};
use coterie_core::raft::message::Message;
use coterie_core::types::{LogIndex, ReplicaId, Term};

use self::ledger::CommittedLog;

mod acknowledged_is_kept;
mod applied_is_committed;
mod at_most_one_change_is_uncommitted;
mod commits_only_its_own_term;
mod committed_is_on_a_quorum;
mod durable_before_acknowledged;
mod election_safety;
mod leader_append_only;
mod leader_completeness;
pub mod ledger;
mod log_matching;
mod state_machine_safety;
mod terms_and_commits_are_monotone;

/// Something that a Raft replica did during one step of the simulation.
#[derive(Clone, Debug)]
pub enum StepEvent {
    /// The replica started with this applied index.
    Started(LogIndex),
    /// A snapshot with this applied index was installed.
    Installed(LogIndex),
    /// The replica handed this Raft message to the network.
    Sent(Message),
    /// The replica handed this entry to its state machine to be applied.
    Applied(Entry),
}

/// Access to the durable state of all replicas of a group, running or not, and to the logs of its
/// leaders.
pub trait DurableState {
    /// Returns the replica's durable hard state, or the default for an unknown replica.
    fn hard_state(&self, replica: ReplicaId) -> HardState;

    /// Returns the replica's durable vote in `term`.
    fn vote(&self, replica: ReplicaId, term: Term) -> Option<ReplicaId>;

    /// Returns the position of the replica's last durable entry.
    fn last_position(&self, replica: ReplicaId) -> LogPosition;

    /// Returns the term of the entry at `index`, if it is still in the replica's log.
    fn term_at(&self, replica: ReplicaId, index: LogIndex) -> Option<Term>;

    /// Returns whether the replica has the entry, in its log or compacted into its state machine.
    fn has_entry(&self, replica: ReplicaId, position: LogPosition) -> bool;

    /// Returns the term of the entry at `index` in the log that `leader` had in `term`, if known.
    fn leader_term_at(&self, leader: ReplicaId, term: Term, index: LogIndex) -> Option<Term>;
}

/// What an invariant sees after a simulation step: the Raft replica that acted, and the state of
/// its group.
#[derive(Clone, Copy)]
pub struct StepView<'a> {
    /// The replica that acted.
    pub replica: ReplicaId,
    /// Number of times that the replica's machine has started.
    pub boot: u64,
    /// The replica's Raft state after the step.
    pub core: &'a Raft,
    /// The applied index of the replica's state machine.
    pub applied: LogIndex,
    /// What the replica did during the step.
    pub events: &'a [StepEvent],
    /// All entries that any replica of the group has committed so far.
    pub ledger: &'a CommittedLog,
    /// The on-disk state of all replicas of the group.
    pub replicas: &'a dyn DurableState,
}

impl StepView<'_> {
    fn id(&self) -> ReplicaId {
        self.replica
    }

    /// Identifies the process in which the replica runs, by the replica's ID and the number of
    /// times that its machine has started.
    fn process_id(&self) -> (ReplicaId, u64) {
        (self.replica, self.boot)
    }
}

/// A Raft invariant that is checked each time a replica has acted.
trait Invariant: Send {
    /// Returns a description of the violation, if any.
    fn check(&mut self, view: StepView<'_>) -> Result<(), String>;
}

/// The checkers of all Raft invariants for one Raft group.
pub struct Invariants {
    all: Vec<(&'static str, Box<dyn Invariant>)>,
}

/// Instantiates each invariant and names it after its module.
macro_rules! invariants {
    ($($file:ident :: $rule:ident),* $(,)?) => {
        vec![$((stringify!($file), Box::new($file::$rule::default()) as Box<dyn Invariant>)),*]
    };
}

impl Default for Invariants {
    fn default() -> Invariants {
        let all = invariants![
            election_safety::ElectionSafety,
            leader_append_only::LeaderAppendOnly,
            log_matching::LogMatching,
            leader_completeness::LeaderCompleteness,
            state_machine_safety::StateMachineSafety,
            commits_only_its_own_term::CommitsOnlyItsOwnTerm,
            committed_is_on_a_quorum::CommittedIsOnAQuorum,
            applied_is_committed::AppliedIsCommitted,
            terms_and_commits_are_monotone::TermsAndCommitsAreMonotone,
            durable_before_acknowledged::DurableBeforeAcknowledged,
            acknowledged_is_kept::AcknowledgedIsKept,
            at_most_one_change_is_uncommitted::AtMostOneChangeIsUncommitted,
        ];
        Invariants { all }
    }
}

impl Invariants {
    /// Checks all invariants after a replica has acted. Returns the name of the first violated
    /// invariant and a description of the violation.
    pub fn check(&mut self, view: StepView<'_>) -> Option<(&'static str, String)> {
        self.all.iter_mut().find_map(|(name, rule)| Some((*name, rule.check(view).err()?)))
    }
}

/// Returns `Err(describe())` unless `condition` holds.
fn ensure(condition: bool, describe: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(describe()) }
}

#[cfg(test)]
mod tests;
