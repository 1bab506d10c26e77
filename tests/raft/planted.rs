//! Checks that the invariants detect real bugs. Each planted bug (a deliberate bug in the Raft core
//! that a test can switch on) must be caught within a fixed number of seeds.

pub(crate) use coterie_core::planted::{PlantedBug, planted};

use crate::run::run_seed;
use crate::setup::{FIRST_QUIET_SEED, MIXED_LEASE_SEEDS};

/// The number of seeds within which a planted bug must be caught.
const MAX_PLANTED_SEEDS: u64 = 200;

/// The planted bugs in the core and its test driver, except for those in the lists below.
const ALL: [PlantedBug; 19] = [
    PlantedBug::CommitBeforeMajority,
    PlantedBug::VoteByIndexOnly,
    PlantedBug::CommitEarlierTerm,
    PlantedBug::ReadIndexWithoutOwnTerm,
    PlantedBug::ReadIndexWithoutQuorum,
    PlantedBug::WitnessOfAnyTerm,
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

/// The planted bugs in quiet groups and early elections.
const QUIET: [PlantedBug; 5] = [
    PlantedBug::QuietFollowerNeverWakes,
    PlantedBug::QuietLeaderKeepsLease,
    PlantedBug::QuietReplicaClaimsFreshness,
    PlantedBug::IdleReportNotWithdrawn,
    PlantedBug::VoteBeforeLeaseExpiry,
];

/// The planted bugs that need replicas with and without leases.
const MIXED_LEASES: [PlantedBug; 3] = [
    PlantedBug::LeaseWaitSkippedByOwnSetting,
    PlantedBug::NoLeaseAnnouncementOutlivesTerm,
    PlantedBug::RestartIgnoresUnknownLease,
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
    assert_bugs_are_caught(&ALL, 0);
}

#[test]
fn every_planted_bug_in_quiet_groups_is_caught() {
    assert_bugs_are_caught(&QUIET, FIRST_QUIET_SEED);
}

#[test]
fn every_planted_bug_with_mixed_leases_is_caught() {
    assert_bugs_are_caught(&MIXED_LEASES, MIXED_LEASE_SEEDS.start);
}

fn assert_bugs_are_caught(bugs: &[PlantedBug], first_seed: u64) {
    let mut undetected = Vec::new();
    for &bug in bugs {
        let caught = (first_seed..first_seed + MAX_PLANTED_SEEDS).find_map(|seed| {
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
