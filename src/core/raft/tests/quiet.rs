//! Quiet groups, node heartbeats, and early elections after a closed connection.

use std::collections::BTreeSet;

use super::*;
use crate::raft::Role;
use crate::raft::liveness::{MAX_CHANGES_PER_HEARTBEAT, NodeHeartbeat, NodeLiveness};
use crate::types::{GroupId, KeyspaceId, PartitionId};

const LEASE_TICKS: u64 = 4;
const GROUP: GroupId = GroupId::for_test(1);

fn options() -> RaftOptions {
    RaftOptions { lease_ticks: LEASE_TICKS, lease_reads: true, ..test_raft_options() }
}

/// One group whose replicas exchange all messages within a tick. Replica `n` is on node `n`.
struct Group {
    nodes: BTreeMap<u64, (Raft, NodeLiveness)>,
    /// The nodes that neither send nor receive.
    isolated: BTreeSet<u64>,
    now: u64,
    raft_messages: usize,
    last_heartbeat: Option<NodeHeartbeat>,
}

impl Group {
    /// Returns a group in which every replica is quiet.
    fn quiet(size: u64) -> Group {
        Group::quiet_with(size, &options())
    }

    fn quiet_with(size: u64, options: &RaftOptions) -> Group {
        let voters: Vec<u64> = (1..=size).collect();
        let node = |&number: &u64| {
            let state = restored_state(membership(&voters, &[]), &[]);
            let mut raft = Raft::new(id(number), options.clone(), state, 7, 0);
            raft.enable_lease_announcements();
            (number, (raft, NodeLiveness::new(options, number)))
        };
        let nodes = voters.iter().map(node).collect();
        let isolated = BTreeSet::new();
        let mut group = Group { nodes, isolated, now: 0, raft_messages: 0, last_heartbeat: None };
        group.run(8 * ELECTION_TICKS);
        assert_eq!(group.quiet_count(), voters.len());
        group
    }

    fn raft(&mut self, number: u64) -> &mut Raft {
        &mut self.nodes.get_mut(&number).unwrap().0
    }

    fn quiet_count(&self) -> usize {
        self.nodes.values().filter(|(raft, _)| raft.is_quiet()).count()
    }

    /// Returns the leader among the nodes that are not isolated.
    fn leader(&self) -> Option<u64> {
        let mut connected = self.nodes.iter().filter(|(node, _)| !self.isolated.contains(node));
        connected.find(|(_, (raft, _))| raft.is_leader()).map(|(node, _)| *node)
    }

    fn follower(&self) -> u64 {
        self.leader().unwrap() % self.nodes.len() as u64 + 1
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now += 1;
            let mut heartbeats = Vec::new();
            for (&from, (raft, liveness)) in &mut self.nodes {
                raft.tick(self.now);
                heartbeats.extend(liveness.tick(self.now).into_iter().map(|sent| (from, sent)));
            }
            for (from, (to, heartbeat)) in heartbeats {
                if !self.isolated.contains(&from) && !self.isolated.contains(&to.0) {
                    self.last_heartbeat = Some(heartbeat.clone());
                    let (_, liveness) = self.nodes.get_mut(&to.0).unwrap();
                    liveness.on_heartbeat(NodeId(from), heartbeat, self.now);
                }
            }
            self.deliver_raft_messages();
        }
    }

    fn deliver_raft_messages(&mut self) {
        loop {
            let mut messages = Vec::new();
            for (raft, liveness) in self.nodes.values_mut() {
                messages.extend(run_until_idle(raft));
                liveness.sync(GROUP, raft);
            }
            if messages.is_empty() {
                return;
            }
            for message in messages {
                self.raft_messages += 1;
                if ![message.from, message.to].iter().any(|end| self.isolated.contains(&end.0)) {
                    self.raft(message.to.0).step(message);
                }
            }
        }
    }

    fn close_connection(&mut self, at: u64, to: u64) {
        let (raft, liveness) = self.nodes.get_mut(&at).unwrap();
        liveness.on_suspected(NodeId(to));
        liveness.sync(GROUP, raft);
    }
}

#[test]
fn quiet_group_sends_no_raft_messages_and_stays_fresh() {
    for size in [1, 2, 3, 5] {
        let mut group = Group::quiet(size);
        let sent = group.raft_messages;
        group.run(10 * ELECTION_TICKS);
        assert_eq!(group.raft_messages, sent);
        assert!(group.last_heartbeat.iter().all(|heartbeat| heartbeat.changes.is_empty()));
        for (raft, _) in group.nodes.values() {
            assert_eq!(raft.next_timer_deadline(), u64::MAX);
            assert!(raft.staleness_bound().unwrap().tick + 4 >= group.now);
            assert_eq!(raft.has_lease(group.now), size == 1);
        }
    }
}

#[test]
fn proposal_wakes_the_group_but_a_read_does_not_wake_followers() {
    let mut group = Group::quiet(3);
    let leader = group.leader().unwrap();
    group.raft(leader).request_read_index(1).unwrap();
    group.deliver_raft_messages();
    let now = group.now;
    assert!(group.raft(leader).has_lease(now));
    assert_eq!(group.quiet_count(), 3);

    let position = group.raft(leader).propose(Bytes::from_static(b"x")).unwrap();
    group.run(4);
    assert_eq!(group.quiet_count(), 0);
    assert!(group.nodes.values().all(|(raft, _)| raft.applied_index() == position.index));
    group.run(2 * ELECTION_TICKS);
    assert_eq!(group.quiet_count(), 3);
}

#[test]
fn silence_counts_toward_the_election_timeout() {
    let mut group = Group::quiet(3);
    let leader = group.leader().unwrap();
    let follower = group.follower();
    let isolated_at = group.now;
    group.isolated.insert(leader);
    group.run(ELECTION_TICKS - 1);
    assert_eq!(group.leader(), None);
    group.run(1);
    assert!(group.raft(follower).next_timer_deadline() < isolated_at + 2 * ELECTION_TICKS);
    group.run(2);
    assert!(!group.raft(leader).is_leader());
    group.run(4 * ELECTION_TICKS);
    assert!(group.leader().is_some());
}

#[test]
fn dead_follower_does_not_keep_the_group_awake_and_catches_up_later() {
    let mut group = Group::quiet(3);
    let leader = group.leader().unwrap();
    let follower = group.follower();
    let isolated_at = group.now;
    group.isolated.insert(follower);
    let position = group.raft(leader).propose(Bytes::from_static(b"x")).unwrap();
    group.run(3 * ELECTION_TICKS);
    assert_eq!(group.quiet_count(), 2);
    let fresh = group.raft(follower).staleness_bound().unwrap();
    assert!((isolated_at - 4..=isolated_at).contains(&fresh.tick), "{fresh:?}");
    group.isolated.clear();
    group.run(3 * ELECTION_TICKS);
    assert_eq!(group.raft(follower).applied_index(), position.index);
    assert_eq!((group.leader(), group.quiet_count()), (Some(leader), 3));
}

#[test]
fn quiet_followers_replace_a_leader_that_stepped_down() {
    let mut group = Group::quiet(3);
    let leader = group.leader().unwrap();
    let term = group.raft(leader).term();
    group.raft(leader).step_down();
    group.run(8 * ELECTION_TICKS);
    assert_eq!(group.quiet_count(), 3);
    assert!(group.raft(leader).term() > term);
}

#[test]
fn closed_connections_cause_an_election_just_after_the_lease_expires() {
    let mut group = Group::quiet(3);
    let leader = group.leader().unwrap();
    group.isolated.insert(leader);
    for follower in (1..=3).filter(|node| *node != leader) {
        group.close_connection(follower, leader);
    }
    group.run(LEASE_TICKS);
    assert_eq!(group.leader(), None);
    group.run(1);
    assert!(group.leader().is_some());
}

/// The followers notice the failure in either order, and either of them may lack an entry.
#[test]
fn leader_without_a_lease_is_replaced_as_soon_as_a_majority_suspects_it() {
    for order in [[1, 2], [2, 1]] {
        for behind in [None, Some(1), Some(2)] {
            let mut group = Group::quiet_with(3, &RaftOptions { lease_reads: false, ..options() });
            let leader = group.leader().unwrap();
            let term = group.raft(leader).term();
            let follower = |offset: u64| (leader + offset - 1) % 3 + 1;
            group.isolated.extend(behind.map(follower));
            group.raft(leader).propose(Bytes::from_static(b"x")).unwrap();
            group.deliver_raft_messages();
            group.isolated = BTreeSet::from([leader]);
            for node in order.map(follower) {
                assert_eq!(group.leader(), None);
                group.close_connection(node, leader);
                group.raft(node).on_leader_suspected(GROUP);
                // Run the timers that are due, without advancing the time.
                for due in [node, follower(1), follower(2)] {
                    let now = group.now;
                    group.raft(due).tick(now);
                    group.deliver_raft_messages();
                }
            }
            let successor = group.leader().unwrap_or_else(|| panic!("{order:?}, {behind:?}"));
            assert_eq!(group.raft(successor).term().0, term.0 + 1);
        }
    }
}

#[test]
fn one_closed_connection_causes_no_election() {
    let mut group = Group::quiet(3);
    let leader = group.leader().unwrap();
    let follower = group.follower();
    let term = group.raft(leader).term();
    for _ in 0..2 * ELECTION_TICKS {
        group.run(1);
        group.close_connection(follower, leader);
    }
    group.run(4 * ELECTION_TICKS);
    assert_eq!((group.raft(follower).term(), group.quiet_count()), (term, 3));
}

#[test]
fn preferred_followers_campaign_first_and_a_round_trip_apart() {
    let delay_of = |replica: u64| {
        let state = restored_state(membership(&[1, 2, 3, 4, 5], &[]), &[1]);
        let options = RaftOptions { election_ticks: 100, ..options() };
        let mut raft = Raft::new(id(replica), options, state, 7, 0);
        let preferred = vec![id(4), id(5)];
        raft.set_election_hints(crate::raft::ElectionHints { preferred, round_trip_ticks: 3 });
        deliver_and_collect_replies(&mut raft, 5, 1, heartbeat_body(1, 1));
        raft.on_leader_suspected(GROUP);
        raft.next_timer_deadline() - LEASE_TICKS
    };
    let mut others = [1, 2, 3].map(delay_of);
    others.sort_unstable();
    assert_eq!((delay_of(4), others), (1, [6, 11, 16]));
}

#[test]
fn leader_contact_cancels_an_early_election() {
    let state = restored_state(membership(&[1, 2, 3], &[]), &[1]);
    let mut raft = Raft::new(id(1), options(), state, 7, 0);
    let request = || pre_vote_request_body(log_position(1, 1));
    deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_body(1, 1));
    raft.on_leader_suspected(GROUP);
    raft.tick(LEASE_TICKS - 1);
    assert_eq!(was_vote_granted(&deliver_and_collect_replies(&mut raft, 3, 2, request())), None);
    raft.tick(LEASE_TICKS);
    let replies = deliver_and_collect_replies(&mut raft, 3, 2, request());
    assert_eq!(was_vote_granted(&replies), Some(true));
    deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_body(2, 1));
    raft.tick(LEASE_TICKS + ELECTION_TICKS - 1);
    assert_eq!(raft.role(), Role::Follower);
    assert_eq!(was_vote_granted(&deliver_and_collect_replies(&mut raft, 3, 2, request())), None);
}

#[test]
fn restarted_node_receives_all_reports_in_bounded_heartbeats() {
    let groups = MAX_CHANGES_PER_HEARTBEAT + 10;
    let group_id = |number: usize| GroupId::new(KeyspaceId(number as u32 + 1), PartitionId(0));
    let mut group = Group::quiet(2);
    let follower = group.follower();
    let leader = group.leader().unwrap();
    let template = group.raft(leader).clone();
    for number in 0..groups {
        let mut raft = template.clone();
        raft.reported = None;
        group.nodes.get_mut(&leader).unwrap().1.sync(group_id(number), &mut raft);
    }
    group.run(ELECTION_TICKS);
    group.nodes.get_mut(&follower).unwrap().1 = NodeLiveness::new(&options(), 99);
    group.raft(follower).reported = None;
    group.run(4 * ELECTION_TICKS);
    assert!(group.last_heartbeat.as_ref().unwrap().changes.is_empty());
    let (template, liveness) = group.nodes.get_mut(&follower).unwrap();
    for number in 0..groups {
        let mut raft = template.clone();
        liveness.sync(group_id(number), &mut raft);
        assert!(raft.is_quiet(), "group {number}");
    }
}
