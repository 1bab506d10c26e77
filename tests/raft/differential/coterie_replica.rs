//! The adapter for Coterie's Raft core.

use bytes::Bytes;
use coterie_core::raft::entry::{LogStart, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::Message;
use coterie_core::raft::{Raft, RaftOptions};
use coterie_core::types::ReplicaId;

use super::group::{ELECTION_TICKS, HEARTBEAT_TICKS, Replica};
use crate::machine::Machine;
use crate::setup::{empty_log, node_for_replica};

/// A Coterie replica whose writes complete immediately.
pub(super) struct CoterieReplica {
    machine: Machine,
    applied: Vec<Vec<u8>>,
}

/// Returns options equivalent to those of the reference implementation.
pub(super) fn options_matching_reference() -> RaftOptions {
    RaftOptions {
        election_ticks: ELECTION_TICKS,
        heartbeat_ticks: HEARTBEAT_TICKS,
        lease_ticks: ELECTION_TICKS,
        max_append_bytes: 1 << 20,
        max_appends_in_flight: 16,
        max_uncommitted_bytes: 1 << 20,
        lease_reads: false,
    }
}

/// Returns the starting point of the Raft log of a new group with `voters` voters.
pub(super) fn initial_log_start(voters: u64) -> LogStart {
    let nodes = (1..=voters).map(|id| (ReplicaId(id), node_for_replica(ReplicaId(id))));
    empty_log(Membership::initial(nodes.collect()))
}

impl CoterieReplica {
    fn core(&self) -> &Raft {
        self.machine.core.as_ref().expect("the machine is never stopped")
    }
}

impl Replica for CoterieReplica {
    type Message = Message;

    fn new(id: u64, voters: u64, seed: u64) -> Self {
        let mut machine = Machine::new(ReplicaId(id), initial_log_start(voters));
        machine.start(options_matching_reference(), seed * 16 + id);
        CoterieReplica { machine, applied: Vec::new() }
    }

    fn tick(&mut self) {
        self.machine.ticks += 1;
        self.machine.run_action(|_| ());
    }

    fn step(&mut self, message: Message) {
        self.machine.run_action(|core| core.step(message));
    }

    fn propose(&mut self, command: &[u8]) -> bool {
        let command = Bytes::copy_from_slice(command);
        self.machine.run_action(|core| core.propose(command).is_ok()) == Some(true)
    }

    fn drain_messages(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(ready) = self.machine.take_ready(0) {
            messages.extend(ready.messages);
            for entry in ready.committed {
                if let Payload::Command(command) = entry.payload {
                    self.applied.push(command.to_vec());
                }
            }
            self.machine.complete_write();
        }
        messages
    }

    fn sender_and_recipient(message: &Message) -> (u64, u64) {
        (message.from.0, message.to.0)
    }

    fn leader_term(&self) -> Option<u64> {
        self.core().is_leader().then(|| self.core().term().0)
    }

    fn applied_commands(&self) -> &[Vec<u8>] {
        &self.applied
    }
}
