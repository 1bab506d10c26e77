//! A simulated group of Raft cores in virtual time. All invariants are checked after every action.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::raft::liveness::NodeLiveness;
use coterie_core::raft::membership::{Membership, TargetMembership};
use coterie_core::raft::reads::ConfirmedRead;
use coterie_core::raft::{Raft, Ready};
use coterie_core::types::{LogIndex, Moment, ReplicaId};
use coterie_test_support::raft_invariants::StepEvent as Step;
use coterie_test_support::raft_invariants::ledger::CommittedLog;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::invariants::{Event, Invariants, Violation};
use crate::machine::{GROUP, Machine};
use crate::network::{Network, Packet, PacketPayload};
use crate::setup::{RunConfig, empty_log, node_for_replica, replica_on_node};

/// The time after which an unacknowledged snapshot is reported as failed.
const SNAPSHOT_TIMEOUT_UNITS: u64 = 300;

/// The simulation state that invariants inspect.
pub(crate) struct SimState {
    /// The virtual time, in abstract time units. One Raft tick lasts several units.
    pub(crate) now: u64,
    pub(crate) machines: BTreeMap<ReplicaId, Machine>,
    /// The entries that any replica has committed so far.
    pub(crate) ledger: CommittedLog,
    pub(crate) setup: RunConfig,
}

/// The group under test.
pub(crate) struct SimGroup {
    pub(crate) state: SimState,
    pub(crate) network: Network,
    pub(crate) trace: Trace,
    /// The first invariant violation. The simulation stops once it is set.
    pub(crate) violation: Option<Violation>,
    invariants: Invariants,
    rng: SimRng,
    tokens: u64,
}

impl SimGroup {
    pub(crate) fn new(setup: RunConfig, trace: Trace) -> SimGroup {
        let rng = SimRng::new(setup.seed);
        let network = Network::new(rng.fork("network"), setup.network);
        let initial = empty_log(setup.initial_membership());
        let machines = setup.all_replica_ids().into_iter().map(|id| {
            let joins_later = !initial.membership.contains(id);
            let start =
                if joins_later { empty_log(Membership::default()) } else { initial.clone() };
            (id, Machine::new(id, start))
        });
        let machines = machines.collect();
        let ledger = CommittedLog::default();
        let rng = rng.fork("cluster");
        let invariants = Invariants::new();
        let state = SimState { now: 0, machines, ledger, setup };
        let mut cluster =
            SimGroup { state, network, trace, violation: None, invariants, rng, tokens: 0 };
        cluster.replica_ids().into_iter().for_each(|id| cluster.start_replica(id));
        cluster
    }

    pub(crate) fn replica_ids(&self) -> Vec<ReplicaId> {
        self.state.machines.keys().copied().collect()
    }

    fn machine(&mut self, id: ReplicaId) -> &mut Machine {
        self.state.machines.get_mut(&id).expect("the replica is in the machine pool")
    }

    fn trace_event(&self, line: std::fmt::Arguments<'_>) {
        self.trace.record(Moment(self.state.now), line);
    }

    /// Advances virtual time by one unit: delivers packets, ticks clocks and completes writes.
    pub(crate) fn advance_time(&mut self) {
        self.state.now += 1;
        let now = self.state.now;
        while let Some(packet) = self.network.next_arrival(now) {
            self.deliver(packet);
        }
        for id in self.replica_ids() {
            self.tick(id);
            self.expire_snapshots(id);
            let write_is_due = self
                .machine(id)
                .pending_write
                .as_ref()
                .is_some_and(|(write_is_due, _)| *write_is_due <= now);
            if write_is_due && self.machine(id).is_running() {
                self.complete_write(id);
            }
        }
    }

    fn tick(&mut self, id: ReplicaId) {
        let ticks_now = self.state.setup.clock(id).ticks_at(self.state.now);
        let tick_only_at_deadline = self.state.setup.tick_only_at_deadline;
        let committed = self.state.ledger.last_index();
        let machine = self.machine(id);
        if !ticks_now {
            return;
        }
        machine.ticks += 1;
        machine.committed_at.push(committed);
        let ticks = machine.ticks;
        let needs_tick =
            |core: &Raft| !tick_only_at_deadline || core.next_timer_deadline() <= ticks;
        if machine.is_running() && machine.core.as_ref().is_some_and(needs_tick) {
            self.run_action(id, "tick", |_| ());
        }
        for (node, heartbeat) in self.update_liveness(id, NodeLiveness::tick).unwrap_or_default() {
            let payload = PacketPayload::NodeHeartbeat(heartbeat);
            self.send(Packet { from: id, to: replica_on_node(node), payload });
        }
    }

    /// Calls `update` with a running machine's node heartbeat state and its current tick. Steps the
    /// core only if it is affected, as the real driver does.
    fn update_liveness<T>(
        &mut self,
        id: ReplicaId,
        update: impl FnOnce(&mut NodeLiveness, u64) -> T,
    ) -> Option<T> {
        let machine = self.machine(id);
        let running = machine.is_running();
        let liveness = machine.liveness.as_mut().filter(|_| running)?;
        let result = update(liveness, machine.ticks);
        if !liveness.take_affected_groups().is_empty() {
            self.run_action(id, "liveness changed", |_| ());
        }
        Some(result)
    }

    /// Reports to the machine `id` that its connection to `peer` has closed.
    pub(crate) fn close_connection(&mut self, id: ReplicaId, peer: ReplicaId) {
        self.run_action(id, "connection closed", |core| {
            if core.leader() == Some(peer) {
                core.on_leader_suspected(GROUP);
            }
        });
        self.update_liveness(id, |liveness, _| liveness.on_suspected(node_for_replica(peer)));
    }

    /// Runs an action on a replica's Raft core, and then processes the messages, writes and
    /// committed entries that result. Returns `None` if the machine is not running.
    pub(crate) fn run_action<T>(
        &mut self,
        id: ReplicaId,
        name: &str,
        action: impl FnOnce(&mut Raft) -> T,
    ) -> Option<T> {
        if self.violation.is_some() {
            return None;
        }
        let result = self.machine(id).run_action(action)?;
        self.trace_event(format_args!("{id} {name}"));
        self.process_ready_until_idle(id, Vec::new());
        Some(result)
    }

    /// Checks the invariants and processes the core's output until it has none left.
    fn process_ready_until_idle(&mut self, id: ReplicaId, events: Vec<Event>) {
        const MAX_READIES: usize = 8;
        self.machine(id).sync_liveness();
        self.check_invariants(id, &events);
        for _ in 0..MAX_READIES {
            let completes_at = self.state.now + self.state.setup.random_write_delay(&mut self.rng);
            let Some(ready) = self.machine(id).take_ready(completes_at) else { return };
            self.handle_ready(id, ready);
        }
        let detail = format!("replica {id} is still ready after {MAX_READIES} batches");
        self.violation.get_or_insert(Violation { invariant: "ready_terminates", detail });
    }

    fn handle_ready(&mut self, id: ReplicaId, ready: Ready) {
        let mut events: Vec<Event> = ready
            .messages
            .iter()
            .cloned()
            .map(|message| Event::Step(Step::Sent(message)))
            .collect();
        events.extend(ready.committed.into_iter().map(|entry| Event::Step(Step::Applied(entry))));
        for read in ready.reads {
            events.push(self.read_served_event(id, read));
        }
        self.check_invariants(id, &events);
        for message in ready.messages {
            let to = message.to;
            let payload = PacketPayload::Message(message);
            self.send(Packet { from: id, to, payload });
        }
        for (to, _) in ready.snapshot_requests {
            self.send_snapshot(id, to);
        }
    }

    fn send(&mut self, packet: Packet) {
        if let PacketPayload::Message(message) = &packet.payload {
            let line = crate::show::format_message(message);
            self.trace.record_counted(Moment(self.state.now), format_args!("{line}"), |c| {
                c.messages += 1
            });
        }
        self.network.send(self.state.now, packet);
    }

    fn send_snapshot(&mut self, from: ReplicaId, to: ReplicaId) {
        let deadline = self.state.now + SNAPSHOT_TIMEOUT_UNITS;
        let machine = self.machine(from);
        let incarnation = machine.incarnation;
        let start = machine.snapshot().expect("the applied index is in the log or at its start");
        machine.snapshot_deadlines.insert(to, deadline);
        self.trace_event(format_args!(
            "{from} sends {to} a snapshot up to {}",
            start.position.index
        ));
        self.send(Packet { from, to, payload: PacketPayload::Snapshot { start, incarnation } });
    }

    fn deliver(&mut self, packet: Packet) {
        let from = packet.from;
        let to = packet.to;
        if !self.machine(to).is_running() {
            return;
        }
        match packet.payload {
            PacketPayload::Message(message) => {
                self.run_action(to, "step", |core| core.step(message));
            }
            PacketPayload::NodeHeartbeat(heartbeat) => {
                self.update_liveness(to, |liveness, now| {
                    liveness.on_heartbeat(node_for_replica(from), heartbeat, now);
                });
            }
            // A snapshot cannot be installed while a disk write is in flight, so deliver it again
            // in the next time unit.
            PacketPayload::Snapshot { .. } if self.machine(to).pending_write.is_some() => {
                self.network.defer(self.state.now + 1, packet);
            }
            PacketPayload::Snapshot { start, incarnation } => {
                let through = Some(start.position.index);
                self.trace_event(format_args!("{to} installs a snapshot"));
                self.machine(to).install_snapshot(start);
                let applied = self.state.machines[&to].applied;
                self.process_ready_until_idle(to, vec![Event::Step(Step::Installed(applied))]);
                self.send(Packet {
                    from: to,
                    to: from,
                    payload: PacketPayload::SnapshotResult { through, incarnation },
                });
            }
            PacketPayload::SnapshotResult { through, incarnation }
                if self.machine(to).incarnation == incarnation =>
            {
                self.machine(to).snapshot_deadlines.remove(&from);
                self.run_action(to, "snapshot done", |core| {
                    core.on_snapshot_transfer_finished(from, through)
                });
            }
            // Ignore the result of a snapshot transfer if the snapshot's sender has restarted since
            // it sent the snapshot.
            PacketPayload::SnapshotResult { .. } => {}
        }
    }

    /// Reports timed-out snapshots as failed.
    fn expire_snapshots(&mut self, id: ReplicaId) {
        let now = self.state.now;
        let machine = self.machine(id);
        if !machine.is_running() {
            return;
        }
        let expired = machine.snapshot_deadlines.iter().filter(|(_, deadline)| **deadline <= now);
        let timed_out: Vec<ReplicaId> = expired.map(|(to, _)| *to).collect();
        machine.snapshot_deadlines.retain(|_, deadline| *deadline > now);
        for to in timed_out {
            self.run_action(id, "snapshot timed out", |core| {
                core.on_snapshot_transfer_finished(to, None)
            });
        }
    }

    pub(crate) fn complete_write(&mut self, id: ReplicaId) {
        self.trace_event(format_args!("{id} synced"));
        self.machine(id).complete_write();
        self.process_ready_until_idle(id, Vec::new());
    }

    pub(crate) fn start_replica(&mut self, id: ReplicaId) {
        let seed = self.rng.next();
        let mut options = self.state.setup.options.clone();
        let has_mixed_leases = self.state.setup.has_mixed_leases;
        if has_mixed_leases {
            options.lease_reads = self.rng.chance(500);
        }
        let liveness = self.state.setup.allows_quiet.then(|| NodeLiveness::new(&options, seed));
        self.machine(id).liveness = liveness;
        self.machine(id).start(options, seed);
        if has_mixed_leases {
            let announces = self.rng.chance(800);
            let core = self.machine(id).core.as_mut().expect("the replica has started");
            core.wait_for_unknown_lease();
            if announces {
                core.enable_lease_announcements();
                core.request_commit_notices(u64::MAX);
            }
        }
        self.trace_event(format_args!("{id} starts"));
        let applied = self.state.machines[&id].applied;
        self.process_ready_until_idle(id, vec![Event::Step(Step::Started(applied))]);
    }

    /// Crashes a machine. An in-flight write is persisted completely, partially or not at all.
    pub(crate) fn crash(&mut self, id: ReplicaId) {
        let persisted_entries = match self.rng.between(0, 3) {
            0 => Some(usize::MAX),
            1 => Some(self.rng.random_index(4)),
            _ => None,
        };
        self.trace_event(format_args!("{id} crashes, keeping {persisted_entries:?}"));
        self.machine(id).crash(persisted_entries);
    }

    pub(crate) fn propose(&mut self, id: ReplicaId) {
        self.tokens += 1;
        let size_bytes = self.rng.random_index(40);
        let mut command = self.tokens.to_string().into_bytes();
        command.resize(command.len() + size_bytes, b'.');
        self.run_action(id, "propose", |core| core.propose(Bytes::from(command)).is_ok());
    }

    /// Requests a linearizable read from a replica. First records the group's current commit index,
    /// which the read must observe.
    pub(crate) fn request_read(&mut self, id: ReplicaId) {
        self.tokens += 1;
        let token = self.tokens;
        let min_index = self.state.ledger.last_index();
        if !self.machine(id).is_running() {
            return;
        }
        // Check what the replica would respond if any follower had forwarded the read.
        let witnesses = self.state.machines.values().filter_map(|it| it.core.as_ref()?.witness());
        let core = self.state.machines[&id].core.as_ref().expect("the replica is running");
        let witnessed = witnesses.filter_map(|witness| core.read_index_with_witness(witness)).min();
        if let Some(index) = witnessed {
            let served = Event::ReadServed(ConfirmedRead { token, index });
            self.check_invariants(id, &[Event::ReadRequested { token, min_index }, served]);
        }
        self.check_invariants(id, &[Event::ReadRequested { token, min_index }]);
        let ticks = self.machine(id).ticks;
        let leased = self.run_action(id, "read", |core| {
            if core.has_lease(ticks) {
                return Some(core.commit_index());
            }
            // Ignore the error if the replica rejects the read. For the invariants, that is the
            // same as a read that never completes.
            core.request_read_index(token).ok();
            None
        });
        if let Some(index) = leased.flatten() {
            let read_served = self.read_served_event(id, ConfirmedRead { token, index });
            self.check_invariants(id, &[read_served]);
        }
    }

    fn read_served_event(&self, id: ReplicaId, read: ConfirmedRead) -> Event {
        let line = format_args!("{id} serves {} at {}", read.token, read.index);
        self.trace.record_counted(Moment(self.state.now), line, |counts| counts.responses += 1);
        Event::ReadServed(read)
    }

    /// Proposes a membership change. The core must reject it unless `expected` is the log index of
    /// its current membership.
    pub(crate) fn change_membership(
        &mut self,
        id: ReplicaId,
        target: &TargetMembership,
        expected: LogIndex,
    ) {
        let Some(before) = self.machine(id).run_action(|core| core.log().membership_index()) else {
            return;
        };
        let result = self
            .run_action(id, "change membership", |core| core.propose_membership(target, expected));
        if matches!(result, Some(Ok(_))) {
            self.trace_event(format_args!("{id} changes to {target:?}"));
            self.check_invariants(id, &[Event::MembershipChanged { expected, before }]);
        }
    }

    fn check_invariants(&mut self, id: ReplicaId, events: &[Event]) {
        if self.violation.is_none() {
            if let Some(core) = &self.state.machines[&id].core {
                self.state.ledger.record_committed_entries(core);
            }
            self.violation = self.invariants.check(&self.state, id, events);
        }
    }

    pub(crate) fn set_paused(&mut self, id: ReplicaId, paused: bool) {
        self.trace_event(format_args!("{id} {}", if paused { "pauses" } else { "resumes" }));
        self.machine(id).paused = paused;
    }

    pub(crate) fn compact_log(&mut self, id: ReplicaId, retained: u64) {
        if self.machine(id).core.is_some() {
            self.machine(id).checkpoint();
            let through = LogIndex(self.machine(id).applied.0.saturating_sub(retained));
            self.machine(id).compact(through);
            self.trace_event(format_args!("{id} compacts to {through}"));
            self.process_ready_until_idle(id, Vec::new());
        }
    }

    /// Returns the last index of the longest log.
    pub(crate) fn longest_log_index(&self) -> LogIndex {
        let cores = self.state.machines.values().filter_map(|machine| machine.core.as_ref());
        cores.map(|core| core.log().last_index()).max().unwrap_or_default()
    }

    /// Returns all replicas that consider themselves the leader.
    pub(crate) fn self_declared_leaders(&self) -> Vec<ReplicaId> {
        let machines = self.state.machines.values();
        let leaders =
            machines.filter(|machine| machine.core.as_ref().is_some_and(|core| core.is_leader()));
        leaders.map(|machine| machine.id).collect()
    }

    /// Returns the running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        let running = self.state.machines.values().filter(|machine| machine.is_running());
        let leaders = running.filter_map(|machine| {
            let core = machine.core.as_ref().filter(|core| core.is_leader())?;
            Some((core.term(), machine.id))
        });
        leaders.max().map(|(_, id)| id)
    }

    pub(crate) fn replica_id_set(&self) -> BTreeSet<ReplicaId> {
        self.state.machines.keys().copied().collect()
    }
}
