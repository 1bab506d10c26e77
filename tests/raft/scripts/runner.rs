//! The interpreter for golden script commands.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use coterie_core::raft::entry::{LogStart, Payload};
use coterie_core::raft::membership::{Membership, TargetMembership};
use coterie_core::raft::message::Message;
use coterie_core::raft::{Raft, RaftOptions, Ready};
use coterie_core::types::{LogIndex, ReplicaId};

use crate::machine::Machine;
use crate::setup::{empty_log, node_for_replica};
use crate::show;

/// Maximum number of messages that one `deliver` command delivers. A script fails if messages are
/// still being generated after that many.
const MAX_DELIVERIES: usize = 400;

/// A message or snapshot in flight.
enum Packet {
    Message(Message),
    Snapshot(ReplicaId, ReplicaId, LogStart),
}

/// The replicas and network of one script.
#[derive(Default)]
pub(super) struct ScriptRunner {
    machines: BTreeMap<ReplicaId, Machine>,
    queue: VecDeque<Packet>,
    blocked_links: BTreeSet<(ReplicaId, ReplicaId)>,
    /// Replicas whose disk writes are stalled.
    stalled: BTreeSet<ReplicaId>,
    /// The append size limit, if the script sets one.
    max_append_bytes: Option<u64>,
    leases: bool,
    out: Vec<String>,
}

impl ScriptRunner {
    /// Executes a command and returns its output.
    pub(super) fn run_command(&mut self, command: &str) -> Vec<String> {
        let words: Vec<&str> = command.split_whitespace().collect();
        let (name, args) = words.split_first().expect("a command has a name");
        let known = self.run_group_command(name, args) || self.run_replica_command(name, args);
        assert!(known, "unknown command: {command}");
        std::mem::take(&mut self.out)
    }

    /// Executes a script command that applies to the whole group. Returns false if `name` is not
    /// such a command.
    fn run_group_command(&mut self, name: &str, args: &[&str]) -> bool {
        let ids: Vec<ReplicaId> = args.iter().filter_map(|word| parse_replica_id(word)).collect();
        match name {
            "cluster" => self.create_cluster(args),
            "deliver" => self.deliver_packets(args.first().map(|count| parse_number(count))),
            "drop" => self.queue.clear(),
            "cut" => drop(self.blocked_links.insert((ids[0], ids[1]))),
            "isolate" => ids.iter().for_each(|id| self.isolate_replica(*id)),
            "heal" => self.blocked_links.clear(),
            "advance" => self.advance_all_clocks(parse_number(args[0])),
            "status" => self.print_replica_states(&ids, |machine, core| {
                let suffix = if machine.pending_write.is_some() { ", writing" } else { "" };
                format!("{}: {}{suffix}", machine.id, show::format_replica_state(core))
            }),
            "log" => self.print_replica_states(&ids, |machine, core| {
                let entries = core.log().entries_from(core.log().first_index());
                let start = show::format_position(core.log().start_position());
                format!("{}: {start} | {}", machine.id, show::format_entries(entries))
            }),
            "membership" => self.print_replica_states(&ids, |machine, core| {
                let members = core.log().membership();
                let at = core.log().membership_index();
                format!("{}: {} at index {at}", machine.id, show::format_membership(members))
            }),
            "lease" => self.print_replica_states(&ids, |machine, core| {
                let has_lease = core.has_lease(machine.ticks);
                format!("{}: {}", machine.id, if has_lease { "lease held" } else { "no lease" })
            }),
            "progress" => self.print_replica_states(&ids, |_, core| {
                let lines = core.follower_progress().map(|(id, view)| {
                    let matched = view.matched;
                    let next = view.next;
                    let state = view.state;
                    let in_flight = view.in_flight.len();
                    format!(
                        "{id}: matched {matched}, next {next}, {state:?}, {in_flight} in flight"
                    )
                });
                lines.collect::<Vec<_>>().join("\n").to_lowercase()
            }),
            _ => return false,
        }
        true
    }

    /// Executes a script command whose first argument is a replica ID. Returns false if `name` is
    /// not such a command.
    fn run_replica_command(&mut self, name: &str, args: &[&str]) -> bool {
        let Some(replica) = args.first().and_then(|word| parse_replica_id(word)) else {
            return false;
        };
        let other = || parse_replica_id(args[1]).expect("the second word is a replica");
        match name {
            "campaign" => self.trigger_election_timeout(replica),
            "tick" => self.tick_replica(replica, parse_number(args[1])),
            "propose" => {
                let command = Bytes::copy_from_slice(args[1].as_bytes());
                self.run_fallible_action(replica, |core| {
                    core.propose(command).map(|_| ()).map_err(|e| e.to_string())
                });
            }
            "read" => {
                let token = parse_number(args[1]);
                self.run_fallible_action(replica, |core| {
                    core.request_read_index(token).map_err(|e| e.to_string())
                });
            }
            "transfer" => {
                self.run_fallible_action(replica, |core| {
                    core.transfer_leader(other(), false).map_err(|e| e.to_string())
                });
            }
            "unreachable" => self.run_action(replica, |core| core.on_unreachable(other())),
            "reconfigure" => self.propose_membership_change(replica, &args[1..]),
            "stall" => drop(self.stalled.insert(replica)),
            "sync" => {
                self.stalled.remove(&replica);
                self.machine(replica).complete_write();
                self.process_ready_until_idle(replica);
            }
            "crash" => self.machine(replica).crash(None),
            "start" => self.start_replica(replica),
            "compact" => {
                let machine = self.machine(replica);
                machine.checkpoint();
                machine.compact(LogIndex(parse_number(args[1])));
            }
            _ => return false,
        }
        true
    }

    fn create_cluster(&mut self, words: &[&str]) {
        let setting = |name: &str| {
            let pair = words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            pair.map(parse_number)
        };
        let voters = setting("voters").expect("cluster needs voters=");
        let machines = setting("machines").unwrap_or(voters).max(voters);
        self.leases = words.contains(&"leases");
        self.max_append_bytes = setting("max_append_bytes");
        let nodes = (1..=voters).map(|id| (ReplicaId(id), node_for_replica(ReplicaId(id))));
        let membership = Membership::initial(nodes.collect());
        for replica in (1..=machines).map(ReplicaId) {
            let member = membership.contains(replica);
            let membership = if member { membership.clone() } else { Membership::default() };
            self.machines.insert(replica, Machine::new(replica, empty_log(membership)));
            self.start_replica(replica);
        }
    }

    fn machine(&mut self, replica: ReplicaId) -> &mut Machine {
        self.machines.get_mut(&replica).expect("the replica is in the cluster")
    }

    fn start_replica(&mut self, replica: ReplicaId) {
        let options = RaftOptions {
            election_ticks: 10,
            heartbeat_ticks: 2,
            lease_ticks: 10,
            max_append_bytes: self.max_append_bytes.map_or(1_000, |bytes| bytes as usize),
            max_appends_in_flight: 4,
            max_uncommitted_bytes: 10_000,
            lease_reads: self.leases,
        };
        let seed = 40 + replica.0 + 7 * self.machine(replica).incarnation;
        self.machine(replica).start(options, seed);
        self.process_ready_until_idle(replica);
    }

    fn print_replica_states(
        &mut self,
        ids: &[ReplicaId],
        show: impl Fn(&Machine, &Raft) -> String,
    ) {
        for machine in self.machines.values() {
            if !ids.is_empty() && !ids.contains(&machine.id) {
                continue;
            }
            let down = || format!("{}: down", machine.id);
            let line = machine.core.as_ref().map_or_else(down, |core| show(machine, core));
            self.out.extend(line.lines().map(str::to_owned));
        }
    }

    fn isolate_replica(&mut self, replica: ReplicaId) {
        for other in self.machines.keys().filter(|other| **other != replica) {
            self.blocked_links.extend([(replica, *other), (*other, replica)]);
        }
    }

    /// Advances a replica's clock to its election timeout. The other clocks advance by the same
    /// amount, but stop just before their own deadlines.
    fn trigger_election_timeout(&mut self, replica: ReplicaId) {
        let current_ticks = self.machine(replica).ticks;
        let deadline = self
            .machine(replica)
            .core
            .as_ref()
            .expect("the replica is running")
            .next_timer_deadline();
        let elapsed = deadline.saturating_sub(current_ticks);
        let others: Vec<ReplicaId> = self.machines.keys().copied().collect();
        for other in others.into_iter().filter(|other| *other != replica) {
            let Some(core) = &self.machines[&other].core else { continue };
            let until = (self.machines[&other].ticks + elapsed).min(core.next_timer_deadline() - 1);
            let ticks = until.saturating_sub(self.machines[&other].ticks);
            self.tick_replica(other, ticks);
        }
        self.tick_replica(replica, elapsed);
    }

    fn tick_replica(&mut self, replica: ReplicaId, ticks: u64) {
        self.machine(replica).ticks += ticks;
        self.run_action(replica, |_| ());
    }

    fn advance_all_clocks(&mut self, ticks: u64) {
        for _ in 0..ticks {
            let ids: Vec<ReplicaId> = self.machines.keys().copied().collect();
            ids.into_iter().for_each(|replica| self.tick_replica(replica, 1));
        }
    }

    fn propose_membership_change(&mut self, replica: ReplicaId, words: &[&str]) {
        let listed = |name: &str| {
            let list = words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            let ids =
                list.into_iter().flat_map(|list| list.split(',').filter_map(parse_replica_id));
            ids.map(|id| (id, node_for_replica(id))).collect()
        };
        let target = TargetMembership { voters: listed("voters"), learners: listed("learners") };
        let on = words.iter().find_map(|word| word.strip_prefix("on=")).map(parse_number);
        self.run_fallible_action(replica, |core| {
            let expected = on.map_or(core.log().membership_index(), LogIndex);
            let result = core.propose_membership(&target, expected);
            result.map(|_| ()).map_err(|e| e.to_string())
        });
    }

    /// Runs `action` on a replica's Raft core, and adds its error, if any, to the script's output.
    fn run_fallible_action(
        &mut self,
        replica: ReplicaId,
        action: impl FnOnce(&mut Raft) -> Result<(), String>,
    ) {
        let mut error = None;
        self.run_action(replica, |core| error = action(core).err());
        self.out.extend(error.map(|error| format!("{replica} rejects request: {error}")));
    }

    fn run_action(&mut self, replica: ReplicaId, action: impl FnOnce(&mut Raft)) {
        let before = self.describe_role(replica);
        self.machine(replica).run_action(action);
        let after = self.describe_role(replica);
        if before != after {
            self.out.extend(after.map(|role| format!("{replica} is {role}")));
        }
        self.process_ready_until_idle(replica);
    }

    fn describe_role(&self, replica: ReplicaId) -> Option<String> {
        let core = self.machines[&replica].core.as_ref()?;
        Some(format!("{:?} of term {}", core.role(), core.term()).to_lowercase())
    }

    fn process_ready_until_idle(&mut self, replica: ReplicaId) {
        loop {
            while let Some(ready) = self.machine(replica).take_ready(0) {
                self.handle_ready(replica, ready);
            }
            if self.machine(replica).pending_write.is_none() || self.stalled.contains(&replica) {
                return;
            }
            self.machine(replica).complete_write();
        }
    }

    fn handle_ready(&mut self, replica: ReplicaId, ready: Ready) {
        for entry in ready.committed.iter().filter(|entry| entry.payload != Payload::Empty) {
            self.out.push(format!("{replica} applies {}", show::format_entry(entry)));
        }
        for read in &ready.reads {
            self.out.push(format!("{replica} serves read {} at {}", read.token, read.index));
        }
        for token in &ready.reads_lost {
            self.out.push(format!("{replica} loses read {token}"));
        }
        self.queue.extend(ready.messages.into_iter().map(Packet::Message));
        for (to, _) in ready.snapshot_requests {
            let start = self.machine(replica).snapshot().expect("the applied index is in the log");
            self.queue.push_back(Packet::Snapshot(replica, to, start));
        }
    }

    /// Delivers `count` packets, or by default all packets until the network is idle.
    fn deliver_packets(&mut self, count: Option<u64>) {
        let count = count
            .map_or(MAX_DELIVERIES, |count| count.try_into().expect("the count fits in usize"));
        for _ in 0..count {
            let Some(packet) = self.queue.pop_front() else { return };
            match packet {
                Packet::Message(message) => self.deliver_message(message),
                Packet::Snapshot(from, to, start) => self.deliver_snapshot(from, to, start),
            }
        }
        assert!(
            count < MAX_DELIVERIES,
            "the script did not settle within {MAX_DELIVERIES} deliveries"
        );
    }

    /// Adds a packet's description to the script's output, and returns whether the packet reaches
    /// its recipient.
    fn log_delivery(&mut self, from: ReplicaId, to: ReplicaId, description: &str) -> bool {
        let arrives = !self.blocked_links.contains(&(from, to)) && self.machine(to).is_running();
        self.out.push(if arrives {
            description.to_owned()
        } else {
            format!("lost: {description}")
        });
        arrives
    }

    fn deliver_message(&mut self, message: Message) {
        let to = message.to;
        if self.log_delivery(message.from, to, &show::format_message(&message)) {
            self.run_action(to, |core| core.step(message));
        }
    }

    fn deliver_snapshot(&mut self, from: ReplicaId, to: ReplicaId, start: LogStart) {
        let at = start.position;
        let arrives = self.log_delivery(
            from,
            to,
            &format!("{from}->{to} snapshot {}", show::format_position(at)),
        );
        if arrives {
            self.machine(to).install_snapshot(start);
            self.process_ready_until_idle(to);
        }
        self.run_action(from, |core| {
            core.on_snapshot_transfer_finished(to, arrives.then_some(at.index))
        });
    }
}

fn parse_replica_id(word: &str) -> Option<ReplicaId> {
    word.parse().ok().map(ReplicaId)
}

fn parse_number(word: &str) -> u64 {
    word.parse().expect("the argument is a number")
}
