//! Property test of replication over a network that loses, duplicates and reorders messages.
//!
//! The leader's [`FollowerProgress`] must always be accurate, and the follower must catch up once
//! the network is reliable.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::raft::entry::{Entry, LogPosition, LogStart, Payload};
use crate::raft::log::RaftLog;
use crate::raft::membership::Membership;
use crate::types::Term;

const MAX_APPENDS_IN_FLIGHT: usize = 3;

/// A message in flight from the leader to the follower.
#[derive(Clone, Debug)]
enum LeaderRequest {
    Append(LogPosition, Vec<Entry>),
    Heartbeat,
}

/// A message in flight from the follower to the leader.
#[derive(Clone, Debug)]
enum FollowerReply {
    Matches(LogIndex),
    Rejected(LogIndex, LogPosition),
    Heartbeat(LogIndex),
}

/// A model of one leader that replicates its log to one follower over an unreliable network.
struct ReplicationHarness {
    leader: RaftLog,
    term: u64,
    progress: FollowerProgress,
    follower: RaftLog,
    requests: Vec<LeaderRequest>,
    replies: Vec<FollowerReply>,
    /// If a snapshot is being sent to the follower, the log position and membership that it covers.
    snapshot: Option<LogStart>,
}

/// One randomly generated action of the leader, the follower or the network.
#[derive(Clone, Debug)]
enum ReplicationStep {
    Send,
    Heartbeat,
    Extend,
    Compact(u64),
    /// Delivers the in-flight request that the number selects to the follower. If the flag is set,
    /// a duplicate stays in the network.
    DeliverRequest(usize, bool),
    LoseRequest(usize),
    /// Delivers the in-flight reply that the number selects to the leader. If the flag is set, a
    /// duplicate stays in the network.
    DeliverReply(usize, bool),
    LoseReply(usize),
    Unreachable,
    /// Completes the snapshot in flight, successfully if the flag is set.
    FinishSnapshot(bool),
}

fn replication_steps_strategy() -> impl Strategy<Value = Vec<ReplicationStep>> {
    let step = prop_oneof![
        8 => Just(ReplicationStep::Send),
        2 => Just(ReplicationStep::Heartbeat),
        3 => Just(ReplicationStep::Extend),
        1 => (0u64..20).prop_map(ReplicationStep::Compact),
        6 => (0usize..8, prop::bool::weighted(0.2)).prop_map(|(at, duplicate)| ReplicationStep::DeliverRequest(at, duplicate)),
        2 => (0usize..8).prop_map(ReplicationStep::LoseRequest),
        6 => (0usize..8, prop::bool::weighted(0.2)).prop_map(|(at, duplicate)| ReplicationStep::DeliverReply(at, duplicate)),
        2 => (0usize..8).prop_map(ReplicationStep::LoseReply),
        1 => Just(ReplicationStep::Unreachable),
        2 => any::<bool>().prop_map(ReplicationStep::FinishSnapshot),
    ];
    prop::collection::vec(step, 0..80)
}

fn log_with_terms(terms: &[u64]) -> RaftLog {
    let start = LogStart {
        position: LogPosition::default(),
        membership: Membership::default(),
        membership_index: LogIndex(0),
    };
    let mut log = RaftLog::new(start, Vec::new());
    terms.iter().for_each(|&term| append_entry(&mut log, term));
    log.mark_durable_through(log.last_position());
    log
}

fn append_entry(log: &mut RaftLog, term: u64) {
    let payload = Payload::Command(Bytes::new());
    log.append(Entry { term: Term(term), index: log.last_index().next(), payload });
}

/// Removes a message from the network, or clones it if `copy` is set.
fn take_message<T: Clone>(from: &mut Vec<T>, at: usize, copy: bool) -> Option<T> {
    let at = at.checked_rem(from.len())?;
    Some(if copy { from[at].clone() } else { from.remove(at) })
}

impl ReplicationHarness {
    /// Creates two logs that share `prefix_len` entries of term 1.
    ///
    /// After those, the leader's entries have odd terms and the follower's have even terms. The
    /// current term is higher than all of them.
    fn new(prefix_len: usize, leader_steps: &[u64], follower_steps: &[u64]) -> ReplicationHarness {
        let terms = |steps: &[u64], odd: u64| {
            let suffix = steps.iter().scan(2 + odd, |term, step| {
                *term += 2 * step;
                Some(*term)
            });
            [1].repeat(prefix_len).into_iter().chain(suffix).collect::<Vec<u64>>()
        };
        let leader = log_with_terms(&terms(leader_steps, 1));
        ReplicationHarness {
            progress: FollowerProgress::new(leader.last_index().next(), MAX_APPENDS_IN_FLIGHT, 0),
            leader,
            term: 99,
            follower: log_with_terms(&terms(follower_steps, 0)),
            requests: Vec::new(),
            replies: Vec::new(),
            snapshot: None,
        }
    }

    fn apply_step(&mut self, event: &ReplicationStep) {
        match *event {
            ReplicationStep::Send => self.send_append(),
            ReplicationStep::Heartbeat => self.requests.push(LeaderRequest::Heartbeat),
            ReplicationStep::Extend => append_entry(&mut self.leader, self.term),
            ReplicationStep::Compact(index) => self.compact_leader_log(LogIndex(index)),
            ReplicationStep::DeliverRequest(at, copy) => {
                let request = take_message(&mut self.requests, at, copy);
                request.into_iter().for_each(|request| self.handle_request(request));
            }
            ReplicationStep::DeliverReply(at, copy) => {
                let reply = take_message(&mut self.replies, at, copy);
                reply.into_iter().for_each(|reply| self.handle_reply(reply));
            }
            ReplicationStep::LoseRequest(at) => drop(take_message(&mut self.requests, at, false)),
            ReplicationStep::LoseReply(at) => drop(take_message(&mut self.replies, at, false)),
            ReplicationStep::Unreachable => self.progress.on_unreachable(),
            ReplicationStep::FinishSnapshot(arrives) => self.finish_snapshot(arrives),
        }
        self.check_invariants();
    }

    /// Compacts the leader's log. Other replicas are assumed to form the quorum, so this may
    /// discard entries that the follower lacks.
    fn compact_leader_log(&mut self, index: LogIndex) {
        self.leader.mark_durable_through(self.leader.last_position());
        self.leader.commit_to(index);
        self.leader.compact(index);
    }

    fn send_append(&mut self) {
        let next = self.progress.next;
        let idle =
            self.progress.state == ProgressState::Replicate && next > self.leader.last_index();
        if idle || !self.progress.can_send_append() {
            return;
        }
        let previous = LogIndex(next.0 - 1);
        let known = self.leader.term_at(previous).zip(self.leader.entries_up_to_size(next, 70));
        let Some((term, entries)) = known else {
            let start = self.leader.start_position().index;
            self.progress.start_snapshot(start);
            self.snapshot = self.leader.log_start_at(start);
            return;
        };
        self.progress.on_append_sent(entries.last().map_or(previous, |last| last.index));
        self.requests.push(LeaderRequest::Append(LogPosition { index: previous, term }, entries));
    }

    fn handle_request(&mut self, request: LeaderRequest) {
        let reply = match request {
            LeaderRequest::Heartbeat => FollowerReply::Heartbeat(self.follower.last_index()),
            LeaderRequest::Append(previous, entries) => {
                match self.follower.try_append(previous, &entries) {
                    Ok(index) => FollowerReply::Matches(index),
                    Err(hint) => FollowerReply::Rejected(previous.index, hint),
                }
            }
        };
        self.replies.push(reply);
    }

    fn handle_reply(&mut self, reply: FollowerReply) {
        match reply {
            FollowerReply::Heartbeat(last) => self.progress.on_heartbeat_reply(0, last),
            FollowerReply::Matches(index) => drop(self.progress.on_append_accepted(index, 0)),
            FollowerReply::Rejected(previous, hint) => {
                self.progress.on_append_rejected(
                    previous,
                    self.leader.highest_possible_match_index(hint).next(),
                );
            }
        }
    }

    fn finish_snapshot(&mut self, arrives: bool) {
        let Some(snapshot) = self.snapshot.take() else { return };
        let through = snapshot.position.index;
        if arrives {
            self.follower.reset_to_snapshot(snapshot);
        }
        self.progress.finish_snapshot(arrives.then_some(through));
    }

    fn check_invariants(&self) {
        let progress = &self.progress;
        let matched = progress.matched;
        assert!(matched < progress.next && progress.next <= self.leader.last_index().next());
        let in_flight: Vec<LogIndex> = progress.in_flight.iter().copied().collect();
        assert!(
            in_flight.len() <= MAX_APPENDS_IN_FLIGHT
                && in_flight.is_sorted_by(|one, other| one < other)
        );
        assert!(in_flight.iter().all(|&last| last > matched && last < progress.next));
        assert!(in_flight.is_empty() || progress.state == ProgressState::Replicate);
        if let (Some(leader_term), Some(follower_term)) =
            (self.leader.term_at(matched), self.follower.term_at(matched))
        {
            assert_eq!(leader_term, follower_term, "the logs differ at match index {matched}");
        }
        assert!(
            self.follower.last_index() >= matched,
            "the follower lost acknowledged entry {matched}"
        );
    }

    /// Runs one heartbeat interval in which all messages are delivered in order.
    fn run_heartbeat_interval_without_faults(&mut self) {
        self.apply_step(&ReplicationStep::Heartbeat);
        self.apply_step(&ReplicationStep::FinishSnapshot(true));
        loop {
            (0..MAX_APPENDS_IN_FLIGHT).for_each(|_| self.apply_step(&ReplicationStep::Send));
            if self.requests.is_empty() && self.replies.is_empty() {
                break;
            }
            while !self.requests.is_empty() {
                self.apply_step(&ReplicationStep::DeliverRequest(0, false));
            }
            while !self.replies.is_empty() {
                self.apply_step(&ReplicationStep::DeliverReply(0, false));
            }
        }
    }
}

prop_compose! {
    fn diverging_logs_strategy()(
        prefix_len in 0usize..6,
        leader_steps in prop::collection::vec(0u64..2, 0..6),
        follower_steps in prop::collection::vec(0u64..2, 0..6),
    ) -> (usize, Vec<u64>, Vec<u64>) {
        (prefix_len, leader_steps, follower_steps)
    }
}

proptest! {
    #[test]
    fn follower_catches_up_once_network_is_reliable(
        (prefix_len, leader_steps, follower_steps) in diverging_logs_strategy(),
        steps in replication_steps_strategy(),
    ) {
        let mut harness = ReplicationHarness::new(prefix_len, &leader_steps, &follower_steps);
        append_entry(&mut harness.leader, harness.term);
        steps.iter().for_each(|step| harness.apply_step(step));
        // Worst case: everything in flight is lost, including a snapshot.
        harness.requests.clear();
        harness.replies.clear();
        harness.apply_step(&ReplicationStep::FinishSnapshot(false));
        // Five heartbeat intervals must be enough for the follower to catch up: two to detect a
        // lost append, one to probe, one to request a snapshot, and one to replicate the entries
        // after it.
        (0..5).for_each(|_| harness.run_heartbeat_interval_without_faults());
        prop_assert_eq!(harness.progress.matched, harness.leader.last_index());
        prop_assert_eq!(harness.follower.last_position(), harness.leader.last_position());
    }
}
