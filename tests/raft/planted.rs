//! Checks that the invariants detect real bugs. Each planted bug (a deliberate bug in the Raft core
//! that a test can switch on) must be caught within a fixed number of seeds.

pub(crate) use coterie_core::planted::{PlantedBug, planted};

use crate::run::run_seed;

/// The number of seeds within which a planted bug must be caught.
const MAX_PLANTED_SEEDS: u64 = 200;

/// All planted bugs in the core and its test driver.
const ALL: [PlantedBug; 18] = [
    PlantedBug::CommitBeforeMajority,
    PlantedBug::VoteByIndexOnly,
    PlantedBug::CommitEarlierTerm,
    PlantedBug::ReadIndexWithoutOwnTerm,
    PlantedBug::ReadIndexWithoutQuorum,
    PlantedBug::VoteBeforeSync,
    PlantedBug::AckBeforeSync,
    PlantedBug::LeaseAfterTransfer,
    PlantedBug::StaleMembershipChange,
    PlantedBug::ChangeWhileUncommitted,
    PlantedBug::SingleQuorumInJoint,
    PlantedBug::TruncateOnOverlap,
    PlantedBug::TwoVotesPerTerm,
    PlantedBug::IgnoreHigherTerm,
    PlantedBug::ObeyEarlierTerm,
    PlantedBug::CommitBeyondMatched,
    PlantedBug::LearnerCounts,
    PlantedBug::ForgetVoteOnRestart,
];

/// Enables a planted bug on this thread until dropped.
pub(crate) struct PlantedBugGuard;

impl PlantedBugGuard {
    pub(crate) fn new(planted: Option<PlantedBug>) -> PlantedBugGuard {
        PlantedBug::set(planted);
        PlantedBugGuard
    }
}

impl Drop for PlantedBugGuard {
    fn drop(&mut self) {
        PlantedBug::set(None);
    }
}

#[test]
fn every_planted_bug_is_caught() {
    let mut undetected = Vec::new();
    for bug in ALL {
        let caught = (0..MAX_PLANTED_SEEDS).find_map(|seed| {
            let violation = run_seed(seed, Some(bug), false).violation?;
            Some((seed, violation.invariant))
        });
        match caught {
            Some((seed, invariant)) => println!("{bug:?} was caught by seed {seed}: {invariant}"),
            None => undetected.push(bug),
        }
    }
    assert!(undetected.is_empty(), "{undetected:?} not caught within {MAX_PLANTED_SEEDS} seeds");
}
