//! A test harness for a small Raft group, with simulated disks, explicit message delivery and
//! invariant checks.
//!
//! Section numbers in the assertion messages refer to Ongaro 2014.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{id, initial_log_start, membership, test_raft_options};
use crate::raft::entry::{Entry, HardState, LogStart, Payload, RestoredState};
use crate::raft::message::{AppendOutcome, Body, Message};
use crate::raft::replica::{Raft, RaftOptions};
use crate::raft::{RaftWrite, Ready, Role};
use crate::types::{LogIndex, ReplicaId, Term};

/// The durable state of a replica.
#[derive(Clone, Debug)]
pub(super) struct SimulatedDisk {
    hard_state: HardState,
    start: LogStart,
    entries: Vec<Entry>,
}

impl SimulatedDisk {
    fn new(start: LogStart) -> SimulatedDisk {
        SimulatedDisk { hard_state: HardState::default(), start, entries: Vec::new() }
    }

    fn write(&mut self, write: &RaftWrite) {
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend_from_slice(&write.entries);
        }
    }

    /// Moves the start of the stored log to `start`, as compaction or installing a snapshot does.
    fn apply_snapshot_start(&mut self, start: LogStart) {
        if !self.entries.iter().any(|entry| entry.position() == start.position) {
            self.entries.clear();
        }
        self.entries.retain(|entry| entry.index > start.position.index);
        self.start = start;
    }

    fn last_index(&self) -> LogIndex {
        self.entries.last().map_or(self.start.position.index, |entry| entry.index)
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        let start = self.start.position;
        let stored = self.entries.iter().find(|entry| entry.index == index);
        stored.map(|entry| entry.term).or((index == start.index).then_some(start.term))
    }
}

/// A replica with its disk and state machine.
pub(super) struct TestReplica {
    pub(super) raft: Raft,
    pub(super) disk: SimulatedDisk,
    /// The disk write that is in flight, if any.
    pub(super) write: Option<RaftWrite>,
    /// The last applied log index. It survives restarts, because the test treats the state machine
    /// as durable.
    pub(super) applied: LogIndex,
    pub(super) is_up: bool,
    /// Whether the replica's clock is stopped. Such a replica still processes messages.
    pub(super) is_frozen: bool,
}

/// A simulated group, with the history needed to check invariants.
pub(super) struct TestGroup {
    pub(super) members: BTreeMap<u64, TestReplica>,
    pub(super) network: VecDeque<Message>,
    /// The `(from, to)` links that drop all messages.
    pub(super) blocked_links: BTreeSet<(u64, u64)>,
    pub(super) now: u64,
    options: RaftOptions,
    /// Every entry that any replica has reported as committed in a `Ready`.
    pub(super) committed: BTreeMap<LogIndex, Entry>,
    leaders: BTreeMap<Term, ReplicaId>,
    /// The commit index at the start of each tick.
    committed_by_tick: Vec<LogIndex>,
    /// The commit index at the time each pending read was requested, by token.
    reads: BTreeMap<u64, LogIndex>,
    pub(super) reads_served: u64,
    /// Whether all clocks run at the same rate, as leases and freshness require.
    pub(super) clocks_synchronized: bool,
    /// The snapshot requests that have not been completed, as (sender, recipient, minimum index
    /// that the snapshot must cover).
    pub(super) snapshots: Vec<(u64, ReplicaId, LogIndex)>,
}

impl TestGroup {
    /// Creates a group of `voters`. The `spare` replicas are started too, but are not members.
    pub(super) fn new(voters: &[u64], spare: &[u64], options: RaftOptions, seed: u64) -> TestGroup {
        let mut group = TestGroup {
            members: BTreeMap::new(),
            network: VecDeque::new(),
            blocked_links: BTreeSet::new(),
            now: 0,
            options,
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            committed_by_tick: vec![LogIndex(0)],
            reads: BTreeMap::new(),
            reads_served: 0,
            clocks_synchronized: true,
            snapshots: Vec::new(),
        };
        for &replica_id in voters.iter().chain(spare) {
            let disk = SimulatedDisk::new(initial_log_start(membership(voters, &[])));
            group.start_replica(replica_id, disk, LogIndex(0), seed);
        }
        group
    }

    pub(super) fn with_voters(voters: &[u64]) -> TestGroup {
        TestGroup::new(voters, &[], test_raft_options(), 1)
    }

    fn start_replica(
        &mut self,
        replica_id: u64,
        disk: SimulatedDisk,
        applied: LogIndex,
        seed: u64,
    ) {
        let restored = RestoredState {
            hard_state: disk.hard_state,
            start: disk.start.clone(),
            entries: disk.entries.clone(),
            applied,
        };
        let raft = Raft::new(id(replica_id), self.options.clone(), restored, seed, self.now);
        let member =
            TestReplica { raft, disk, write: None, applied, is_up: true, is_frozen: false };
        self.members.insert(replica_id, member);
    }

    pub(super) fn raft(&mut self, replica_id: u64) -> &mut Raft {
        &mut self.members.get_mut(&replica_id).unwrap().raft
    }

    /// Restarts a replica from its durable state.
    pub(super) fn restart_replica(&mut self, replica_id: u64, seed: u64) {
        let member = self.members.remove(&replica_id).unwrap();
        self.start_replica(replica_id, member.disk, member.applied, seed);
    }

    pub(super) fn tick(&mut self) {
        self.now += 1;
        self.committed_by_tick.push(self.last_committed_index());
        for replica_id in self.replica_ids() {
            let member = self.members.get_mut(&replica_id).unwrap();
            if member.is_up && !member.is_frozen {
                member.raft.tick(self.now);
            }
            self.check_invariants(replica_id);
        }
    }

    pub(super) fn deliver_message(&mut self, message: Message) {
        let from = message.from.0;
        let to = message.to.0;
        if self.blocked_links.contains(&(from, to)) {
            return;
        }
        if let Some(member) = self.members.get_mut(&to).filter(|member| member.is_up) {
            member.raft.step(message);
        }
    }

    /// Takes one `Ready` batch from a replica and processes it. The batch's disk write stays in
    /// flight until `finish_disk_write` is called.
    pub(super) fn process_one_ready_batch(&mut self, replica_id: u64) {
        let Some(member) = self.members.get_mut(&replica_id).filter(|member| member.is_up) else {
            return;
        };
        if !member.raft.has_ready() {
            return;
        }
        let ready = member.raft.ready();
        self.handle_ready(replica_id, ready);
        self.check_invariants(replica_id);
    }

    pub(super) fn finish_disk_write(&mut self, replica_id: u64) {
        let member = self.members.get_mut(&replica_id).unwrap();
        if let Some(write) = member.write.take() {
            member.disk.write(&write);
            member.raft.advance();
            self.check_invariants(replica_id);
        }
    }

    /// Delivers messages and completes writes until the group is idle.
    pub(super) fn run_until_idle(&mut self) {
        loop {
            for replica_id in self.replica_ids() {
                self.process_one_ready_batch(replica_id);
                self.finish_disk_write(replica_id);
                self.process_one_ready_batch(replica_id);
            }
            match self.network.pop_front() {
                Some(message) => self.deliver_message(message),
                None if self.members.values().any(|m| m.is_up && m.raft.has_ready()) => {}
                None => return,
            }
        }
    }

    /// Runs the group without faults until there is exactly one leader, and returns it.
    pub(super) fn run_until_leader_is_elected(&mut self) -> u64 {
        for _ in 0..400 {
            self.tick();
            self.run_until_idle();
            let leaders: Vec<u64> = self.current_leaders();
            if let &[leader] = leaders.as_slice() {
                return leader;
            }
        }
        panic!("no leader was elected");
    }

    pub(super) fn current_leaders(&self) -> Vec<u64> {
        let up = self.members.iter().filter(|(_, member)| member.is_up);
        up.filter(|(_, member)| member.raft.is_leader())
            .map(|(&replica_id, _)| replica_id)
            .collect()
    }

    pub(super) fn replica_ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    pub(super) fn last_committed_index(&self) -> LogIndex {
        self.committed.keys().next_back().copied().unwrap_or_default()
    }

    pub(super) fn request_read(&mut self, replica_id: u64, token: u64) {
        let committed = self.last_committed_index();
        if self.raft(replica_id).request_read_index(token).is_ok() {
            self.reads.insert(token, committed);
        }
    }

    /// Returns the log position and membership that a snapshot of the replica's state machine would
    /// cover.
    pub(super) fn snapshot_of(&self, replica_id: u64) -> Option<LogStart> {
        let member = &self.members[&replica_id];
        member.raft.log().log_start_at(member.applied)
    }

    /// Installs a snapshot if it is ahead of the replica's applied index.
    pub(super) fn install_snapshot(&mut self, replica_id: u64, start: LogStart) {
        let member = self.members.get_mut(&replica_id).unwrap();
        if start.position.index <= member.raft.applied_index() {
            return;
        }
        // The in-flight write was issued before the snapshot, so it must reach the disk first.
        if let Some(write) = &mut member.write {
            member.disk.write(write);
            *write = RaftWrite { hard_state: None, entries: Vec::new() };
        }
        member.disk.apply_snapshot_start(start.clone());
        member.applied = start.position.index;
        assert!(member.raft.restore_from_snapshot(start));
    }

    pub(super) fn compact_log(&mut self, replica_id: u64) {
        let member = self.members.get_mut(&replica_id).unwrap();
        member.raft.compact(member.applied);
        let start =
            member.raft.log().log_start_at(member.raft.log().start_position().index).unwrap();
        if start.position.index > member.disk.start.position.index {
            member.disk.apply_snapshot_start(start);
        }
    }

    fn handle_ready(&mut self, replica_id: u64, ready: Ready) {
        let member = self.members.get_mut(&replica_id).unwrap();
        for message in &ready.messages {
            assert_reported_state_is_durable(&member.disk, message);
        }
        if ready.write.is_some() {
            assert!(member.write.is_none(), "only one write may be in flight");
            member.write = ready.write;
        }
        for entry in ready.committed {
            let disk_term = member.disk.term_at(entry.index);
            assert!(
                disk_term == Some(entry.term),
                "replica {replica_id} applied {entry:?} before it was durable"
            );
            assert_eq!(
                entry.index,
                member.applied.next(),
                "replica {replica_id} skipped or repeated an entry"
            );
            member.applied = entry.index;
            let known = self.committed.entry(entry.index).or_insert_with(|| entry.clone());
            assert_eq!(
                *known, entry,
                "replica {replica_id} violated state machine safety (section 3.6.3)"
            );
        }
        for read in ready.reads {
            let commit_at_request =
                self.reads.remove(&read.token).expect("each read is served once");
            assert!(
                read.index >= commit_at_request,
                "replica {replica_id} served a stale read: {read:?} is below commit index {commit_at_request}"
            );
            self.reads_served += 1;
        }
        for token in ready.reads_lost {
            assert!(self.reads.remove(&token).is_some());
        }
        let requests = ready.snapshot_requests.into_iter();
        self.snapshots.extend(requests.map(|(to, through)| (replica_id, to, through)));
        self.network.extend(ready.messages);
    }

    fn check_invariants(&mut self, replica_id: u64) {
        let member = &self.members[&replica_id];
        let raft = &member.raft;
        if raft.role() == Role::Leader {
            let leader = *self.leaders.entry(raft.term()).or_insert(raft.id);
            assert_eq!(leader, raft.id, "two leaders in one term (election safety, section 3.4)");
            assert!(member.disk.hard_state.term >= raft.term(), "the leader's term is not durable");
        }
        assert!(raft.applied_index() <= raft.commit_index());
        if self.clocks_synchronized {
            self.check_lease_and_freshness(replica_id);
        }
    }

    fn check_lease_and_freshness(&self, replica_id: u64) {
        let raft = &self.members[&replica_id].raft;
        if raft.has_lease(self.now) {
            assert!(
                raft.commit_index() >= self.last_committed_index(),
                "replica {replica_id} holds a lease but has a stale commit index"
            );
        }
        if let Some(fresh) = raft.staleness_bound() {
            let committed = self.committed_by_tick[fresh.tick as usize];
            assert!(
                committed <= fresh.commit,
                "replica {replica_id} reports {fresh:?}, but the commit index at that tick was \
                 {committed}"
            );
        }
    }

    /// Asserts that every member has applied all committed entries.
    pub(super) fn assert_all_replicas_converged(&self) {
        let last = self.last_committed_index();
        let leader = &self.members[&self.current_leaders()[0]];
        for replica in leader.raft.log().membership().replicas() {
            assert_eq!(
                self.members[&replica.0].applied, last,
                "replica {replica} has not caught up"
            );
        }
    }

    /// Returns the committed commands as strings.
    pub(super) fn committed_commands(&self) -> Vec<String> {
        let commands = self.committed.values().filter_map(|entry| match &entry.payload {
            Payload::Command(command) => Some(String::from_utf8_lossy(command).into_owned()),
            _ => None,
        });
        commands.collect()
    }
}

/// Asserts that the state reported by a message is durable on the sender's disk.
fn assert_reported_state_is_durable(disk: &SimulatedDisk, message: &Message) {
    match &message.body {
        Body::Vote(vote) if vote.pre_vote => return,
        Body::VoteReply { pre_vote: true, .. } => return,
        Body::VoteReply { granted: true, .. } if disk.hard_state.term == message.term => {
            assert_eq!(
                disk.hard_state.voted_for,
                Some(message.to),
                "vote sent before it was durable"
            );
        }
        Body::AppendReply(reply) => {
            if let AppendOutcome::Matches(index) = reply.outcome {
                assert!(
                    disk.last_index() >= index,
                    "index {index} acknowledged before it was durable"
                );
            }
        }
        _ => {}
    }
    assert!(disk.hard_state.term >= message.term, "{message:?} sent before its term was durable");
}
