//! A group of replicas of either implementation, driven by a schedule.

use std::collections::{BTreeMap, BTreeSet};

use super::schedule::ScheduleStep;

/// The number of ticks that a group is given to stabilize. This is enough for several elections.
const SETTLING_TICKS: u64 = 150;

/// The election timeout of both Raft implementations, in ticks.
pub(super) const ELECTION_TICKS: u64 = 10;
pub(super) const HEARTBEAT_TICKS: u64 = 1;

/// A replica of either implementation.
pub(super) trait Replica {
    type Message: Clone;

    fn new(id: u64, voters: u64, seed: u64) -> Self;
    fn tick(&mut self);
    fn step(&mut self, message: Self::Message);
    fn propose(&mut self, command: &[u8]) -> bool;
    /// Completes all writes and returns the outgoing messages.
    fn drain_messages(&mut self) -> Vec<Self::Message>;
    fn sender_and_recipient(message: &Self::Message) -> (u64, u64);
    /// Returns the current term if the replica is the leader.
    fn leader_term(&self) -> Option<u64>;
    /// Returns the applied commands.
    fn applied_commands(&self) -> &[Vec<u8>];
}

/// The state of a Raft group after a network partition has healed. The two implementations are
/// compared on this state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GroupOutcome {
    pub(super) leaders: usize,
    /// The commands that every replica has applied.
    pub(super) applied: Vec<Vec<u8>>,
}

/// The replicas of one implementation and the network between them.
pub(super) struct Group<R: Replica> {
    replicas: BTreeMap<u64, R>,
    queue: Vec<R::Message>,
    /// The replicas that are partitioned from the rest. Empty if there is no partition.
    partitioned: BTreeSet<u64>,
    /// Whether messages are duplicated and reordered.
    unreliable: bool,
    proposed: u64,
}

impl<R: Replica> Group<R> {
    pub(super) fn new(voters: u64, seed: u64) -> Self {
        let replicas = (1..=voters).map(|id| (id, R::new(id, voters, seed))).collect();
        let (queue, partitioned) = Default::default();
        Group { replicas, queue, partitioned, unreliable: false, proposed: 0 }
    }

    /// Executes one step of a schedule. If the step is `Heal`, returns the group's state so that
    /// the two implementations can be compared.
    pub(super) fn run_step(&mut self, step: &ScheduleStep) -> Option<GroupOutcome> {
        match *step {
            ScheduleStep::Propose { count } => self.propose(count, true),
            ScheduleStep::ProposeInMinority { count } => self.propose(count, false),
            ScheduleStep::PartitionLeader { others } => self.partition_network(true, others),
            ScheduleStep::PartitionFollowers { count } => self.partition_network(false, count),
            ScheduleStep::Drop => self.queue.clear(),
            ScheduleStep::SetUnreliable(unreliable) => self.unreliable = unreliable,
            ScheduleStep::Settle => self.run_until_settled(),
            ScheduleStep::Heal => {
                self.partitioned.clear();
                self.run_until_settled();
                return Some(self.outcome());
            }
        }
        None
    }

    /// Returns the leader on the majority or the minority side of the partition.
    fn leader(&self, in_majority: bool) -> Option<u64> {
        let partitioned_is_majority = 2 * self.partitioned.len() > self.replicas.len();
        let is_on_side =
            |id: &u64| (self.partitioned.contains(id) == partitioned_is_majority) == in_majority;
        let candidates = self.replicas.iter().filter(|(id, _)| is_on_side(id));
        candidates
            .filter_map(|(id, replica)| Some((replica.leader_term()?, *id)))
            .max()
            .map(|(_, id)| id)
    }

    fn propose(&mut self, count: u64, in_majority: bool) {
        for _ in 0..count {
            self.proposed += 1;
            let command = format!("command {}", self.proposed);
            let leader = self.leader(in_majority).expect("this side of the partition has a leader");
            let replica = self.replicas.get_mut(&leader).expect("the leader is in the group");
            assert!(replica.propose(command.as_bytes()), "leader {leader} rejected {command}");
            self.queue.extend(replica.drain_messages());
        }
    }

    fn partition_network(&mut self, with_leader: bool, others: usize) {
        let leader = self.leader(true).expect("a settled group has a leader");
        let followers = self.replicas.keys().copied().filter(|id| *id != leader);
        self.partitioned = followers.take(others).collect();
        if with_leader {
            self.partitioned.insert(leader);
        }
        // Drop messages from before the partition, so that they cannot affect the outcome.
        self.queue.clear();
    }

    fn run_until_settled(&mut self) {
        for _ in 0..SETTLING_TICKS {
            for replica in self.replicas.values_mut() {
                replica.tick();
                self.queue.extend(replica.drain_messages());
            }
            self.exchange_messages();
        }
    }

    /// Delivers the queued messages and their responses, for a fixed number of rounds.
    fn exchange_messages(&mut self) {
        const ROUNDS: usize = 6;
        for _ in 0..ROUNDS {
            let mut round = std::mem::take(&mut self.queue);
            if self.unreliable {
                round.extend(round.clone());
                round.reverse();
            }
            round.into_iter().for_each(|message| self.deliver(message));
        }
    }

    fn deliver(&mut self, message: R::Message) {
        let (from, to) = R::sender_and_recipient(&message);
        if self.partitioned.contains(&from) != self.partitioned.contains(&to) {
            return;
        }
        let replica = self.replicas.get_mut(&to).expect("messages stay within the group");
        replica.step(message);
        self.queue.extend(replica.drain_messages());
    }

    fn outcome(&self) -> GroupOutcome {
        let leaders =
            self.replicas.values().filter(|replica| replica.leader_term().is_some()).count();
        let mut logs = self.replicas.values().map(|replica| replica.applied_commands().to_vec());
        let applied = logs.next().unwrap_or_default();
        for (other, id) in logs.zip(2..) {
            assert_eq!(other, applied, "replica {id} applied different commands than replica 1");
        }
        GroupOutcome { leaders, applied }
    }
}
