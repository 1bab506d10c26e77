//! Checks that each invariant detects a violation and accepts the valid steps before it.

use bytes::Bytes;
use coterie_core::raft::RaftOptions;
use coterie_core::raft::entry::{LogStart, Payload, RestoredState};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::{AppendOutcome, AppendReply, Body};
use coterie_core::types::NodeId;

use super::*;

const OPTIONS: RaftOptions = RaftOptions {
    election_ticks: 20,
    heartbeat_ticks: 5,
    lease_ticks: 20,
    max_append_bytes: 1000,
    max_appends_in_flight: 4,
    max_uncommitted_bytes: 10_000,
    lease_reads: false,
};

/// A fake [`DurableState`] that reports the same term, vote and log length for every replica.
#[derive(Default)]
struct FakeDurableState {
    term: Term,
    vote: Option<ReplicaId>,
    last: u64,
}

impl DurableState for FakeDurableState {
    fn hard_state(&self, _: ReplicaId) -> HardState {
        HardState { term: self.term, voted_for: self.vote, commit: LogIndex(0) }
    }

    fn vote(&self, _: ReplicaId, term: Term) -> Option<ReplicaId> {
        self.vote.filter(|_| term == self.term)
    }

    fn last_position(&self, _: ReplicaId) -> LogPosition {
        LogPosition { index: LogIndex(self.last), term: Term(1) }
    }

    fn term_at(&self, _: ReplicaId, index: LogIndex) -> Option<Term> {
        (index.0 <= self.last).then_some(Term(1))
    }

    fn has_entry(&self, _: ReplicaId, position: LogPosition) -> bool {
        position.index.0 <= self.last
    }

    fn leader_term_at(&self, _: ReplicaId, _: Term, _: LogIndex) -> Option<Term> {
        None
    }
}

fn command_entry(index: u64, term: u64, command: &'static str) -> Entry {
    let payload = Payload::Command(Bytes::from(command));
    Entry { term: Term(term), index: LogIndex(index), payload }
}

fn single_voter_membership() -> Membership {
    Membership::initial([(ReplicaId(1), NodeId(1))].into_iter().collect())
}

/// Returns a follower with the given term, commit index and log.
fn follower(term: u64, commit: u64, entries: Vec<Entry>) -> Raft {
    let position = LogPosition::default();
    let membership = single_voter_membership();
    let start = LogStart { position, membership, membership_index: LogIndex(0) };
    let term = Term(term);
    let voted_for = None;
    let commit = LogIndex(commit);
    let hard_state = HardState { term, voted_for, commit };
    let applied = LogIndex(0);
    Raft::new(ReplicaId(1), OPTIONS, RestoredState { hard_state, start, entries, applied }, 1, 0)
}

/// Returns a Raft replica that has just become leader in `term`. The entry that it appended on
/// election is not durable yet.
fn leader(term: u64, commit: u64, entries: Vec<Entry>) -> Raft {
    let mut core = follower(term - 1, commit, entries);
    core.tick(1000);
    while !core.is_leader() {
        core.ready();
        core.advance();
    }
    assert_eq!(core.term(), Term(term));
    core
}

/// The simulated disks, committed entries and replica state from which a test builds the input of
/// an invariant.
#[derive(Default)]
struct Fixture {
    disks: FakeDurableState,
    ledger: CommittedLog,
    replica: u64,
    applied: u64,
}

impl Fixture {
    fn invariant_holds(&self, rule: &mut dyn Invariant, core: &Raft, events: &[StepEvent]) -> bool {
        let view = StepView {
            replica: ReplicaId(self.replica),
            boot: 1,
            core,
            applied: LogIndex(self.applied),
            events,
            ledger: &self.ledger,
            replicas: &self.disks,
        };
        rule.check(view).is_ok()
    }
}

fn message_sent_event(term: u64, body: Body) -> [StepEvent; 1] {
    let from = ReplicaId(1);
    let to = ReplicaId(2);
    let term = Term(term);
    [StepEvent::Sent(Message { from, to, term, body })]
}

fn append_ack_event(term: u64, index: u64) -> [StepEvent; 1] {
    let outcome = AppendOutcome::Matches(LogIndex(index));
    let reply = AppendReply { round: 1, outcome, wants_commit_notices: false };
    message_sent_event(term, Body::AppendReply(reply))
}

#[test]
fn election_safety_detects_two_leaders() {
    let mut rule = election_safety::ElectionSafety::default();
    let mut fixture = Fixture { replica: 1, ..Fixture::default() };
    assert!(fixture.invariant_holds(&mut rule, &leader(2, 0, vec![]), &[]));
    fixture.replica = 2;
    assert!(fixture.invariant_holds(&mut rule, &leader(3, 0, vec![]), &[]));
    assert!(!fixture.invariant_holds(&mut rule, &leader(2, 0, vec![]), &[]));
}

#[test]
fn leader_append_only_detects_truncation() {
    let mut rule = leader_append_only::LeaderAppendOnly::default();
    let fixture = Fixture::default();
    let longer = leader(2, 0, vec![command_entry(1, 1, "a")]);
    assert!(
        fixture.invariant_holds(&mut rule, &longer, &[])
            && fixture.invariant_holds(&mut rule, &longer, &[])
    );
    assert!(!fixture.invariant_holds(&mut rule, &leader(2, 0, vec![]), &[]));
}

#[test]
fn log_matching_detects_conflicting_entries() {
    let mut rule = log_matching::LogMatching::default();
    let fixture = Fixture::default();
    let core = follower(1, 0, vec![]);
    assert!(fixture.invariant_holds(
        &mut rule,
        &core,
        &[StepEvent::Applied(command_entry(1, 1, "a"))]
    ));
    assert!(fixture.invariant_holds(
        &mut rule,
        &core,
        &[StepEvent::Applied(command_entry(1, 2, "b"))]
    ));
    assert!(!fixture.invariant_holds(
        &mut rule,
        &core,
        &[StepEvent::Applied(command_entry(1, 1, "b"))]
    ));
}

#[test]
fn leader_completeness_detects_missing_entry() {
    let mut rule = leader_completeness::LeaderCompleteness::default();
    let mut fixture = Fixture::default();
    fixture.ledger.record_committed_entries(&follower(1, 1, vec![command_entry(1, 1, "a")]));
    assert!(fixture.invariant_holds(&mut rule, &leader(2, 1, vec![command_entry(1, 1, "a")]), &[]));
    assert!(!fixture.invariant_holds(
        &mut rule,
        &leader(4, 0, vec![command_entry(1, 3, "b")]),
        &[]
    ));
}

#[test]
fn state_machine_safety_detects_gap_and_wrong_entry() {
    let entries = vec![command_entry(1, 1, "a"), command_entry(2, 1, "b")];
    let core = follower(1, 2, entries.clone());
    let mut fixture = Fixture::default();
    fixture.ledger.record_committed_entries(&core);
    let applies = |applied: &[Entry]| {
        let applied = applied.iter().cloned().map(StepEvent::Applied);
        let events: Vec<StepEvent> =
            [StepEvent::Started(LogIndex(0))].into_iter().chain(applied).collect();
        fixture.invariant_holds(
            &mut state_machine_safety::StateMachineSafety::default(),
            &core,
            &events,
        )
    };
    assert!(applies(&entries));
    assert!(!applies(&entries[1..]));
    assert!(!applies(&[command_entry(1, 1, "other")]));
}

#[test]
fn commit_of_entry_from_earlier_term_is_detected() {
    let mut rule = commits_only_its_own_term::CommitsOnlyItsOwnTerm::default();
    let fixture = Fixture::default();
    let entries = || vec![command_entry(1, 1, "a"), command_entry(2, 1, "b")];
    assert!(fixture.invariant_holds(&mut rule, &leader(2, 1, entries()), &[]));
    assert!(!fixture.invariant_holds(&mut rule, &leader(2, 2, entries()), &[]));
}

#[test]
fn commit_without_durable_quorum_is_detected() {
    let core = follower(1, 1, vec![command_entry(1, 1, "a")]);
    let mut fixture = Fixture::default();
    fixture.ledger.record_committed_entries(&core);
    let mut rule = committed_is_on_a_quorum::CommittedIsOnAQuorum;
    assert!(!fixture.invariant_holds(&mut rule, &core, &[]));
    fixture.disks.last = 1;
    assert!(fixture.invariant_holds(&mut rule, &core, &[]));
}

#[test]
fn applying_uncommitted_or_non_durable_entry_is_detected() {
    let core = follower(1, 1, vec![command_entry(1, 1, "a"), command_entry(2, 1, "b")]);
    let mut rule = applied_is_committed::AppliedIsCommitted;
    let mut fixture = Fixture { applied: 1, ..Fixture::default() };
    assert!(fixture.invariant_holds(&mut rule, &core, &[]));
    assert!(!fixture.invariant_holds(
        &mut rule,
        &core,
        &[StepEvent::Applied(command_entry(1, 1, "a"))]
    ));
    fixture.applied = 2;
    assert!(!fixture.invariant_holds(&mut rule, &core, &[]));
}

#[test]
fn decrease_of_term_or_commit_index_is_detected() {
    let fails = |second: &Raft, vote: u64, term: u64| {
        let mut rule = terms_and_commits_are_monotone::TermsAndCommitsAreMonotone::default();
        let mut fixture = Fixture::default();
        fixture.disks.term = Term(3);
        fixture.disks.vote = Some(ReplicaId(1));
        let first = follower(3, 1, vec![command_entry(1, 1, "a")]);
        assert!(fixture.invariant_holds(&mut rule, &first, &[]));
        fixture.disks.term = Term(term);
        fixture.disks.vote = Some(ReplicaId(vote));
        !fixture.invariant_holds(&mut rule, second, &[])
    };
    let same = follower(3, 1, vec![command_entry(1, 1, "a")]);
    assert!(!fails(&same, 1, 3) && !fails(&same, 2, 4));
    assert!(fails(&same, 2, 3) && fails(&same, 1, 2));
    assert!(fails(&follower(3, 0, vec![]), 1, 3));
    assert!(fails(&follower(2, 1, vec![command_entry(1, 1, "a")]), 1, 3));
}

#[test]
fn vote_or_ack_sent_before_it_is_durable_is_detected() {
    let mut rule = durable_before_acknowledged::DurableBeforeAcknowledged;
    let mut fixture = Fixture::default();
    let core = follower(1, 0, vec![]);
    let vote_grant = message_sent_event(1, Body::VoteReply { pre_vote: false, granted: true });
    assert!(!fixture.invariant_holds(&mut rule, &core, &vote_grant));
    assert!(!fixture.invariant_holds(&mut rule, &core, &append_ack_event(1, 1)));
    fixture.disks = FakeDurableState { term: Term(1), vote: Some(ReplicaId(2)), last: 1 };
    assert!(fixture.invariant_holds(&mut rule, &core, &vote_grant));
    assert!(fixture.invariant_holds(&mut rule, &core, &append_ack_event(1, 1)));
}

#[test]
fn dropping_acknowledged_entry_within_term_is_detected() {
    let mut rule = acknowledged_is_kept::AcknowledgedIsKept::default();
    let fixture = Fixture::default();
    let with_entry = follower(1, 0, vec![command_entry(1, 1, "a")]);
    assert!(fixture.invariant_holds(&mut rule, &with_entry, &append_ack_event(1, 1)));
    assert!(fixture.invariant_holds(&mut rule, &follower(2, 0, vec![]), &[]));
    assert!(!fixture.invariant_holds(&mut rule, &follower(1, 0, vec![]), &[]));
}

#[test]
fn two_uncommitted_membership_changes_are_detected() {
    let mut rule = at_most_one_change_is_uncommitted::AtMostOneChangeIsUncommitted;
    let fixture = Fixture::default();
    let change = |index| Entry {
        payload: Payload::Membership(single_voter_membership()),
        ..command_entry(index, 1, "")
    };
    assert!(fixture.invariant_holds(&mut rule, &leader(2, 0, vec![change(1)]), &[]));
    assert!(!fixture.invariant_holds(&mut rule, &leader(2, 0, vec![change(1), change(2)]), &[]));
}
