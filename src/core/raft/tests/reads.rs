//! Tests of read index, leases and freshness (Ongaro 2014, section 6.4).

use super::group::TestGroup;
use super::*;
use crate::planted::PlantedBug;
use crate::raft::reads::ConfirmedRead;
use crate::raft::{Freshness, LeaderRequestError, Ready, Witness};

fn options_with_lease_reads() -> RaftOptions {
    RaftOptions { lease_reads: true, ..test_raft_options() }
}

/// Returns the leader of three voters in term 2, with its no-op entry acknowledged by replica 2.
fn established_leader(options: RaftOptions) -> Raft {
    let state = restored_state(membership(&[1, 2, 3], &[]), &[1]);
    let mut raft = Raft::new(id(1), options, state, 7, 0);
    elect_as_leader(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(2));
    raft
}

fn ack_heartbeat(raft: &mut Raft, from: u64, round: u64) {
    let body = Body::HeartbeatReply { round, last: LogIndex(2) };
    raft.step(Message { from: id(from), to: id(1), term: raft.term(), body });
}

fn heartbeat_rounds(ready: &Ready) -> Vec<u64> {
    let rounds = ready.messages.iter().filter_map(|message| match message.body {
        Body::Heartbeat(heartbeat) => Some(heartbeat.round),
        _ => None,
    });
    rounds.collect()
}

fn confirmed_read(token: u64, index: u64) -> ConfirmedRead {
    ConfirmedRead { token, index: LogIndex(index) }
}

#[test]
fn read_waits_for_commit_in_current_term() {
    let mut raft = replica_with_log_terms(&[1]);
    let expected_error = Err(LeaderRequestError::NotLeader { leader: None });
    assert_eq!(raft.request_read_index(1), expected_error);
    let term = elect_as_leader(&mut raft);
    raft.request_read_index(1).unwrap();
    assert!(!raft.has_ready());
    // A heartbeat round that starts before the new leader has committed its no-op entry must not
    // confirm any reads.
    raft.tick(raft.next_timer_deadline());
    raft.ready();
    ack_heartbeat(&mut raft, 2, 2);
    ack_heartbeat(&mut raft, 3, 2);
    assert_eq!(raft.ready().reads, []);

    raft.step(Message { from: id(2), to: id(1), term: Term(term), body: accepted_append_reply(2) });
    assert_eq!(heartbeat_rounds(&raft.ready()), [3, 3]);
    ack_heartbeat(&mut raft, 3, 3);
    assert_eq!(raft.ready().reads, [confirmed_read(1, 2)]);
}

#[test]
fn read_waits_for_quorum_to_acknowledge_its_heartbeat_round() {
    // Each case lists the heartbeat responses as (replica, round) pairs, and whether they should
    // confirm a read that is waiting for round 2.
    let cases: [(&[(u64, u64)], bool); 6] = [
        (&[(2, 2)], true),
        (&[(3, 2)], true),
        (&[(2, 3)], true),
        (&[(2, 1), (3, 1)], false),
        (&[(9, 2)], false),
        (&[(1, 2)], false),
    ];
    for (responses, expected) in cases {
        let mut raft = established_leader(test_raft_options());
        raft.request_read_index(7).unwrap();
        assert_eq!(heartbeat_rounds(&raft.ready()), [2, 2]);
        raft.tick(raft.next_timer_deadline());
        assert_eq!(heartbeat_rounds(&raft.ready()), [3, 3]);
        responses.iter().for_each(|&(from, round)| ack_heartbeat(&mut raft, from, round));
        let reads = raft.ready().reads;
        assert_eq!(reads == [confirmed_read(7, 2)], expected, "{responses:?} {reads:?}");
    }
}

#[test]
fn append_reply_counts_as_heartbeat_acknowledgment_for_reads() {
    let mut raft = established_leader(test_raft_options());
    raft.request_read_index(7).unwrap();
    raft.ready();
    let body = |round| {
        let outcome = AppendOutcome::Rejected { previous: LogIndex(0), hint: log_position(0, 0) };
        Body::AppendReply(AppendReply { round, outcome, wants_commit_notices: false })
    };
    raft.step(Message { from: id(3), to: id(1), term: Term(2), body: body(1) });
    assert_eq!(raft.ready().reads, []);
    raft.step(Message { from: id(3), to: id(1), term: Term(2), body: body(2) });
    assert_eq!(raft.ready().reads, [confirmed_read(7, 2)]);
}

#[test]
fn witness_confirms_a_read_only_if_it_completes_a_quorum_in_the_current_term() {
    let read_index = |raft: &Raft, replica, term| {
        raft.read_index_with_witness(Witness { replica: id(replica), term: Term(term) })
    };
    let mut raft = established_leader(test_raft_options());
    assert_eq!(read_index(&raft, 3, 2), Some(LogIndex(2)));
    for (replica, term) in [(3, 1), (3, 3), (1, 2), (9, 2)] {
        assert_eq!(read_index(&raft, replica, term), None, "replica {replica}, term {term}");
    }
    assert_eq!(raft.witness(), None);
    raft.step_down();
    assert_eq!(read_index(&raft, 3, 2), None);

    let mut elected = replica_with_log_terms(&[1]);
    let term = elect_as_leader(&mut elected);
    assert_eq!(read_index(&elected, 2, term), None, "nothing is committed in this term");
}

#[test]
fn leader_and_witness_in_a_minority_serve_no_stale_read() {
    let mut group = TestGroup::with_voters(&[1, 2, 3, 4, 5]);
    let leader = group.run_until_leader_is_elected();
    let follower = leader % 5 + 1;
    // Both hang, and therefore do not notice that the others elect a leader and commit its entry.
    let set_up = |group: &mut TestGroup, is_up| {
        for replica in [leader, follower] {
            group.members.get_mut(&replica).unwrap().is_up = is_up;
        }
    };
    set_up(&mut group, false);
    group.run_until_leader_is_elected();
    set_up(&mut group, true);
    let witness = group.raft(follower).witness().expect("it still follows the old leader");
    assert_eq!(group.raft(leader).read_index_with_witness(witness), None);

    PlantedBug::set(Some(PlantedBug::WitnessWithoutQuorum));
    let index = group.raft(leader).read_index_with_witness(witness);
    PlantedBug::set(None);
    assert!(index.is_some_and(|index| index < group.last_committed_index()), "{index:?}");
}

#[test]
fn only_a_replica_that_follows_a_leader_is_a_witness() {
    let mut raft = replica_with_log_terms(&[1]);
    assert_eq!(raft.witness(), None);
    deliver_and_collect_replies(&mut raft, 2, 3, heartbeat_body(1, 0));
    assert_eq!(raft.witness(), Some(Witness { replica: id(1), term: Term(3) }));
    raft.freeze();
    assert_eq!(raft.witness(), None);
}

#[test]
fn concurrent_reads_share_a_heartbeat_round() {
    let mut raft = established_leader(test_raft_options());
    raft.request_read_index(1).unwrap();
    raft.request_read_index(2).unwrap();
    assert_eq!(heartbeat_rounds(&raft.ready()), [2, 2]);
    raft.request_read_index(3).unwrap();
    assert!(heartbeat_rounds(&raft.ready()).is_empty());
    ack_heartbeat(&mut raft, 2, 2);
    let ready = raft.ready();
    assert_eq!(ready.reads, [confirmed_read(1, 2), confirmed_read(2, 2)]);
    assert_eq!(heartbeat_rounds(&ready), [3, 3]);
    ack_heartbeat(&mut raft, 2, 2);
    assert_eq!(raft.ready().reads, []);
    ack_heartbeat(&mut raft, 3, 3);
    assert_eq!(raft.ready().reads, [confirmed_read(3, 2)]);
}

#[test]
fn pending_reads_fail_when_leadership_is_lost() {
    let mut raft = established_leader(test_raft_options());
    raft.request_read_index(1).unwrap();
    raft.ready();
    raft.request_read_index(2).unwrap();
    raft.step(Message { from: id(3), to: id(1), term: Term(9), body: heartbeat_body(1, 0) });
    let ready = raft.ready();
    assert_eq!((ready.reads, ready.reads_lost), (vec![], vec![1, 2]));
    assert!(raft.request_read_index(3).is_err());
}

#[test]
fn single_voter_confirms_reads_immediately() {
    let mut raft = Raft::new(
        id(1),
        options_with_lease_reads(),
        restored_state(membership(&[1], &[]), &[1]),
        7,
        0,
    );
    raft.tick(raft.next_timer_deadline());
    run_until_idle(&mut raft);
    raft.request_read_index(5).unwrap();
    assert_eq!(raft.ready().reads, [confirmed_read(5, 2)]);
    assert!(raft.has_lease(raft.now));
}

#[test]
fn lease_is_measured_from_when_the_acknowledged_heartbeat_was_sent() {
    let mut raft = established_leader(options_with_lease_reads());
    let round_start = raft.now;
    ack_heartbeat(&mut raft, 2, 1);
    // The lease runs from the start of the heartbeat round. A late response to the same round does
    // not extend it.
    raft.now = round_start + 3;
    assert!(raft.has_lease(round_start + ELECTION_TICKS - 2));
    assert!(!raft.has_lease(round_start + ELECTION_TICKS - 1));
    ack_heartbeat(&mut raft, 3, 1);
    assert!(!raft.has_lease(round_start + ELECTION_TICKS - 1));

    raft.tick(raft.next_timer_deadline().max(raft.now));
    run_until_idle(&mut raft);
    ack_heartbeat(&mut raft, 3, 2);
    assert!(raft.has_lease(round_start + ELECTION_TICKS - 1));
    deliver_and_collect_replies(&mut raft, 2, 9, heartbeat_body(1, 0));
    assert!(!raft.has_lease(raft.now));
}

#[test]
fn lease_requires_lease_reads_enabled_and_a_commit_in_current_term() {
    let mut raft = established_leader(test_raft_options());
    ack_heartbeat(&mut raft, 2, 1);
    assert!(!raft.has_lease(raft.now));
    let mut raft = Raft::new(
        id(1),
        options_with_lease_reads(),
        restored_state(membership(&[1, 2, 3], &[]), &[1]),
        7,
        0,
    );
    elect_as_leader(&mut raft);
    ack_heartbeat(&mut raft, 2, 1);
    ack_heartbeat(&mut raft, 3, 1);
    assert!(!raft.has_lease(raft.now));
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(2));
    assert!(raft.has_lease(raft.now));
}

fn heartbeat_with_staleness_bound(round: u64, confirmed_round: u64, age: u64, commit: u64) -> Body {
    Body::Heartbeat(Heartbeat {
        commit: LogIndex(0),
        round,
        fresh_commit: LogIndex(commit),
        confirmed_round,
        quorum_age_ticks: age,
        has_no_lease: false,
    })
}

#[test]
fn follower_staleness_is_bounded_by_its_last_reply_that_the_leader_confirmed() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.now = 100;
    // A follower's freshness is the latest tick at which it is known to have been up to date. Each
    // case lists:
    // - the follower's tick when a heartbeat arrives,
    // - the heartbeat's round number,
    // - the last round for which the leader has received this follower's response,
    // - how many ticks earlier than that response a quorum last confirmed the leader,
    // - the leader's commit index, and
    // - the expected freshness, as a (tick, commit index) pair.
    let cases = [
        (100, 1, 0, 0, 5, None),
        (104, 2, 1, 0, 6, Some((99, 6))),
        // This heartbeat is delayed until tick 150. It only proves that the follower was up to date
        // when it sent its previous response, at tick 104.
        (150, 3, 2, 0, 7, Some((103, 7))),
        // A quorum last confirmed the leader two ticks before the follower's response, so the
        // follower is only known to have been up to date two ticks earlier.
        (152, 4, 3, 2, 8, Some((147, 8))),
        // None of these heartbeats proves that the follower was up to date at a later tick. The
        // first is a duplicate. The second does not confirm any response from the follower. The
        // third reports that the leader's last quorum is arbitrarily old.
        (160, 3, 2, 0, 7, Some((147, 8))),
        (160, 5, 0, 0, 9, Some((147, 8))),
        (161, 6, 5, u64::MAX, 9, Some((147, 8))),
    ];
    for (tick, round, confirmed, age, commit, expected) in cases {
        raft.now = tick;
        deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            heartbeat_with_staleness_bound(round, confirmed, age, commit),
        );
        let expected = expected.map(|(tick, commit)| Freshness { tick, commit: LogIndex(commit) });
        assert_eq!(raft.staleness_bound(), expected, "round {round}");
    }
    // A new leader's round numbers are unrelated to the old leader's, so its heartbeat must not
    // update the freshness. The existing freshness remains valid.
    deliver_and_collect_replies(&mut raft, 3, 3, heartbeat_with_staleness_bound(9, 6, 0, 9));
    assert_eq!(raft.staleness_bound(), Some(Freshness { tick: 147, commit: LogIndex(8) }));
}

#[test]
fn response_from_before_restart_does_not_prove_freshness() {
    // The replica restarts in term 1. Before the restart, it responded to rounds 1 to 30.
    let mut raft = replica_with_log_terms(&[1]);
    raft.now = 100;
    // Two delayed heartbeats arrive. The second refers to the response to round 20 that the replica
    // sent before the restart. The replica must not mistake it for the response that it just sent
    // to the first heartbeat.
    deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_with_staleness_bound(20, 19, 0, 5));
    deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_with_staleness_bound(21, 20, 0, 5));
    assert_eq!(raft.staleness_bound(), None);
}

/// Regression test: a restarted follower of a busy group sent all stale reads to the leader until
/// the next election.
#[test]
fn restarted_follower_proves_freshness_once_it_has_acknowledged_a_new_entry() {
    let mut raft = replica_with_log_terms(&[1]);
    let append = append_request_body(log_position(1, 1), vec![entry(2, 1)], 1);
    deliver_and_collect_replies(&mut raft, 2, 1, append);
    let mut bound_after = |round: u64| {
        raft.now = 10 * round;
        let commit = LogIndex(2);
        let confirmed_round = round - 1;
        let heartbeat = Heartbeat {
            commit,
            round,
            fresh_commit: commit,
            confirmed_round,
            quorum_age_ticks: 0,
            has_no_lease: false,
        };
        deliver_and_collect_replies(&mut raft, 2, 1, Body::Heartbeat(heartbeat));
        raft.staleness_bound()
    };
    assert_eq!(bound_after(20), None, "round 19 may have begun before the restart");
    assert_eq!(bound_after(21), Some(Freshness { tick: 199, commit: LogIndex(2) }));
}

#[test]
fn heartbeats_carry_each_followers_staleness_bound() {
    let mut raft = established_leader(test_raft_options());
    let round_start = raft.now;
    raft.now += 1;
    ack_heartbeat(&mut raft, 2, 1);
    assert_eq!(raft.staleness_bound(), Some(Freshness { tick: round_start, commit: LogIndex(2) }));
    raft.tick(raft.next_timer_deadline());
    let reported: Vec<(u64, u64, u64)> = run_until_idle(&mut raft)
        .iter()
        .filter_map(|message| match message.body {
            Body::Heartbeat(heartbeat) => {
                let Heartbeat { confirmed_round, quorum_age_ticks, .. } = heartbeat;
                Some((message.to.0, confirmed_round, quorum_age_ticks))
            }
            _ => None,
        })
        .collect();
    // Each tuple holds the recipient, the last round that the recipient responded to, and the age
    // in ticks of the leader's quorum at the time of that response. Replica 2 acknowledged the
    // append in the same tick as round 1 started, so its tuple has age 0. Replica 3 has not
    // responded to any round.
    assert_eq!(reported, [(2, 1, 0), (3, 0, 0)]);
}
