//! A simulated network with fault injection.
//!
//! As in production, each pair of machines has at most one connection. Each side detects a broken
//! connection separately and after a delay. Until a side detects the break, its messages are
//! silently dropped. Afterward, its calls to `send` fail. An established connection delays messages
//! and, depending on the [`NetworkConditions`], loses, duplicates or reorders them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::{GroupId, Moment, NodeId};
use coterie_net::in_memory::InMemorySender;
use coterie_net::transport::{Inbox, SendError, Transport};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use parking_lot::Mutex;

use crate::geography::Geography;
use crate::planted::InfrastructureBug;
use crate::scheduler::Scheduler;

mod bandwidth;
mod connections;
mod frames;
#[cfg(test)]
mod tests;

use bandwidth::LimitedLink;
use connections::ConnectionId;

/// Fault rates and latency for the entire network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NetworkConditions {
    /// The probability that a message is lost, in thousandths.
    pub(crate) loss_per_mille: u64,
    /// The probability that a message is duplicated, in thousandths.
    pub(crate) duplicate_per_mille: u64,
    /// The probability that a send fails because the send queue is full, in thousandths.
    pub(crate) congestion_per_mille: u64,
    /// The maximum delay of a message.
    pub(crate) max_delay_ms: u64,
    /// Whether messages may be reordered.
    pub(crate) reorders: bool,
}

impl Default for NetworkConditions {
    fn default() -> Self {
        NetworkConditions {
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            congestion_per_mille: 0,
            max_delay_ms: 3,
            reorders: false,
        }
    }
}

/// The network of a run. Machines are identified by index.
pub(crate) struct Network {
    scheduler: Arc<Scheduler>,
    trace: Arc<Trace>,
    state: Mutex<NetworkState>,
}

struct NetworkState {
    rng: SimRng,
    planted: Option<InfrastructureBug>,
    conditions: NetworkConditions,
    geography: Geography,
    interfaces: Vec<NetworkInterface>,
    /// The machine of each node that has ever been attached.
    machines_by_node: BTreeMap<NodeId, usize>,
    /// The `(from, to)` links that drop all messages.
    blocked: BTreeSet<(usize, usize)>,
    /// The additional delay of each `(from, to)` link that has one.
    link_delays: BTreeMap<(usize, usize), Duration>,
    /// The `(from, to)` links that have limited bandwidth.
    limited: BTreeMap<(usize, usize), LimitedLink>,
    /// The number of messages that each `(from, to)` link has delivered.
    delivered: BTreeMap<(usize, usize), u64>,
    /// The machines that receive no Raft messages. They also miss ring updates, which are
    /// replicated through Raft.
    raft_blocked: BTreeSet<usize>,
    /// The machines that receive no messages of the system group (the Raft group for cluster
    /// metadata). Their other Raft groups are unaffected.
    system_group_blocked: BTreeSet<usize>,
    /// See [`Network::set_copies_blocked`].
    copies_blocked: BTreeSet<usize>,
    /// The open connection endpoints. The key `(a, b)` maps to the connection that machine `a`
    /// believes it has to machine `b`.
    endpoints: BTreeMap<(usize, usize), ConnectionId>,
    /// See [`Network::set_keep_alive_timeout`].
    keep_alive_timeout_ms: Option<u64>,
    /// Connects and disconnects happen at multiples of this duration.
    connection_step: Duration,
    /// Messages arrive at multiples of this duration.
    arrival_step: Duration,
    /// The number of connections established so far.
    connections: u64,
    /// The pairs of machines for which a connect or disconnect event is already scheduled.
    pending: BTreeSet<(usize, usize)>,
    /// The arrival time of the last message for each link and traffic class. It is used to keep
    /// later messages from arriving earlier.
    arrivals: BTreeMap<(usize, usize, TrafficClass), Moment>,
    /// The `(from, to)` links that carry encoded frames. See [`Network::switch_to_frames`].
    framed: BTreeMap<(usize, usize), InMemorySender>,
    /// The number of messages that have been sent on those links.
    framed_messages: u64,
    /// The messages sent since [`Network::start_capture`], or `None` if no capture is running.
    captured: Option<Vec<CapturedMessage>>,
}

/// A message that one machine sent to another.
#[derive(Clone, Debug)]
pub(crate) struct CapturedMessage {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) at: Moment,
    pub(crate) message: Message,
}

/// A machine's network interface.
#[derive(Default)]
struct NetworkInterface {
    incarnation: u64,
    running: Option<AttachedNode>,
    node_id: Option<NodeId>,
    paused: bool,
    /// The events buffered while the machine is paused.
    buffered: Vec<InterfaceEvent>,
}

/// A running node that is attached to a machine's network interface.
struct AttachedNode {
    inbox: Arc<dyn Inbox>,
    peers: BTreeSet<NodeId>,
}

/// An event at a machine's network interface.
enum InterfaceEvent {
    Arrive { from: NodeId, message: Message },
    Connected { peer: NodeId },
    Disconnected { peer: NodeId },
    Depart { to: usize, class: TrafficClass, message: Message },
}

impl Network {
    pub(crate) fn new(
        scheduler: Arc<Scheduler>,
        trace: Arc<Trace>,
        machines: usize,
        rng: SimRng,
    ) -> Arc<Network> {
        let state = NetworkState {
            rng,
            planted: None,
            conditions: NetworkConditions::default(),
            geography: Geography::NONE,
            machines_by_node: BTreeMap::new(),
            interfaces: (0..machines).map(|_| NetworkInterface::default()).collect(),
            blocked: BTreeSet::new(),
            link_delays: BTreeMap::new(),
            limited: BTreeMap::new(),
            delivered: BTreeMap::new(),
            raft_blocked: BTreeSet::new(),
            system_group_blocked: BTreeSet::new(),
            copies_blocked: BTreeSet::new(),
            endpoints: BTreeMap::new(),
            connection_step: Duration::from_micros(1),
            arrival_step: Duration::from_micros(1),
            connections: 0,
            keep_alive_timeout_ms: None,
            pending: BTreeSet::new(),
            arrivals: BTreeMap::new(),
            framed: BTreeMap::new(),
            framed_messages: 0,
            captured: None,
        };
        Arc::new(Network { scheduler, trace, state: Mutex::new(state) })
    }

    /// Connects a node that has just started to the network interface of its machine.
    ///
    /// # Panics
    /// Panics if the machine previously ran a node with a different ID.
    pub(crate) fn attach(
        self: &Arc<Self>,
        machine: usize,
        node_id: NodeId,
        inbox: Arc<dyn Inbox>,
    ) -> Arc<dyn Transport> {
        let mut state = self.state.lock();
        let interface = &mut state.interfaces[machine];
        let before = interface.node_id.replace(node_id);
        assert!(before.is_none_or(|id| id == node_id), "machine {machine} changed its node ID");
        interface.running = Some(AttachedNode { inbox, peers: BTreeSet::new() });
        let incarnation = interface.incarnation;
        state.machines_by_node.insert(node_id, machine);
        drop(state);
        self.update_connections_of(machine);
        Arc::new(SimTransport { network: self.clone(), machine, incarnation })
    }

    /// Detaches the node on `machine` from the network after it has stopped. Any later send through
    /// its transport fails.
    pub(crate) fn detach(self: &Arc<Self>, machine: usize) {
        let mut state = self.state.lock();
        let interface = &mut state.interfaces[machine];
        interface.incarnation += 1;
        interface.running = None;
        interface.buffered.clear();
        state.endpoints.retain(|(owner, _), _| *owner != machine);
        drop(state);
        self.update_connections_of(machine);
    }

    /// Sets the regions of the machines and the delay between regions.
    pub(crate) fn set_geography(&self, geography: Geography) {
        self.state.lock().geography = geography;
    }

    /// Delays each message, and each connect and disconnect, until the next multiple of a step.
    pub(crate) fn set_time_steps(&self, arrival_step: Duration, connection_step: Duration) {
        let mut state = self.state.lock();
        state.arrival_step = arrival_step;
        state.connection_step = connection_step;
    }

    /// Starts recording all messages that nodes send.
    pub(crate) fn start_capture(&self) {
        self.state.lock().captured = Some(Vec::new());
    }

    /// Stops recording, and returns the messages sent since [`Network::start_capture`].
    pub(crate) fn finish_capture(&self) -> Vec<CapturedMessage> {
        self.state.lock().captured.take().expect("a capture is running")
    }

    /// Sets the network conditions.
    pub(crate) fn set_conditions(&self, conditions: NetworkConditions) {
        self.state.lock().conditions = conditions;
    }

    /// Sets the deliberate bug that the network applies to messages, or removes it if `planted` is
    /// `None`.
    pub(crate) fn plant_bug(&self, planted: Option<InfrastructureBug>) {
        self.state.lock().planted = planted;
    }

    /// Blocks or unblocks a link in one direction.
    pub(crate) fn set_link_blocked(self: &Arc<Self>, from: usize, to: usize, blocked: bool) {
        let mut state = self.state.lock();
        if blocked {
            state.blocked.insert((from, to));
        } else {
            state.blocked.remove(&(from, to));
        }
        drop(state);
        self.update_connection(from, to);
    }

    /// Blocks or unblocks all links between the machines in `side` and the other machines.
    pub(crate) fn set_partitioned(self: &Arc<Self>, side: &BTreeSet<usize>, blocked: bool) {
        let machines = self.state.lock().interfaces.len();
        for inside in side {
            for outside in (0..machines).filter(|machine| !side.contains(machine)) {
                self.set_link_blocked(*inside, outside, blocked);
                self.set_link_blocked(outside, *inside, blocked);
            }
        }
    }

    /// Delays the messages that are sent on a link from now on, in one direction.
    pub(crate) fn set_link_delay(&self, from: usize, to: usize, delay: Duration) {
        self.state.lock().link_delays.insert((from, to), delay);
    }

    /// Blocks or unblocks all Raft messages to a machine.
    pub(crate) fn set_raft_blocked(&self, machine: usize, raft_blocked: bool) {
        let mut state = self.state.lock();
        if raft_blocked {
            state.raft_blocked.insert(machine);
        } else {
            state.raft_blocked.remove(&machine);
        }
    }

    /// Blocks or unblocks the system group's messages to a machine.
    pub(crate) fn set_system_group_blocked(&self, machine: usize, system_group_blocked: bool) {
        let mut state = self.state.lock();
        if system_group_blocked {
            state.system_group_blocked.insert(machine);
        } else {
            state.system_group_blocked.remove(&machine);
        }
    }

    /// Blocks or unblocks a machine's requests for the pages of partitions, which stalls its refill.
    /// It can still probe for intact owners, because a probe requests a page of one byte.
    pub(crate) fn set_copies_blocked(&self, machine: usize, copies_blocked: bool) {
        let mut state = self.state.lock();
        if copies_blocked {
            state.copies_blocked.insert(machine);
        } else {
            state.copies_blocked.remove(&machine);
        }
    }

    /// Pauses a machine's interface, or resumes it and processes the buffered events.
    pub(crate) fn set_paused(self: &Arc<Self>, machine: usize, paused: bool) {
        let mut state = self.state.lock();
        let interface = &mut state.interfaces[machine];
        interface.paused = paused;
        let buffered = if paused { Vec::new() } else { std::mem::take(&mut interface.buffered) };
        drop(state);
        buffered.into_iter().for_each(|event| self.dispatch(machine, event));
        self.update_connections_of(machine);
    }

    /// Returns whether two machines are running and can communicate in both directions.
    pub(crate) fn can_communicate(&self, a: usize, b: usize) -> bool {
        self.state.lock().can_communicate(a, b)
    }

    fn trace_event(&self, line: std::fmt::Arguments<'_>) {
        self.trace.record(self.scheduler.now(), line);
    }

    /// Processes an event on a machine, or buffers it if the machine is paused.
    fn dispatch(self: &Arc<Self>, machine: usize, event: InterfaceEvent) {
        let mut state = self.state.lock();
        let interface = &mut state.interfaces[machine];
        if interface.paused {
            interface.buffered.push(event);
            return;
        }
        let Some(inbox) = interface.running.as_ref().map(|running| running.inbox.clone()) else {
            return;
        };
        drop(state);
        match event {
            InterfaceEvent::Arrive { from, message } => inbox.on_messages(from, vec![message]),
            InterfaceEvent::Connected { peer } => inbox.on_connected(peer),
            InterfaceEvent::Disconnected { peer } => inbox.on_disconnected(peer),
            InterfaceEvent::Depart { to, class, message } => {
                self.depart(machine, to, class, message)
            }
        }
    }

    /// Sends a message from the node on `machine` to node `to`. Fails if they have no open
    /// connection.
    fn send(
        self: &Arc<Self>,
        machine: usize,
        incarnation: u64,
        to: NodeId,
        class: TrafficClass,
        message: Message,
    ) -> Result<(), SendError> {
        let mut state = self.state.lock();
        let target = state
            .connected_machine(machine, incarnation, to)
            .ok_or(SendError::NotConnected { to })?;
        if let Some(link) = state.framed.get(&(machine, target)) {
            link.send(class, message)?;
            state.framed_messages += 1;
            return Ok(());
        }
        let congestion = state.conditions.congestion_per_mille;
        let limited = state.limited.get(&(machine, target));
        let is_full = limited.is_some_and(|link| !link.accepts(class, &message));
        if is_full || state.rng.chance(congestion) {
            return Err(SendError::QueueFull { to, class });
        }
        drop(state);
        self.dispatch(machine, InterfaceEvent::Depart { to: target, class, message });
        Ok(())
    }

    /// Records a message in the trace and schedules its delivery. The network may drop, delay or
    /// duplicate the message.
    fn transmit(self: &Arc<Self>, from: usize, to: usize, class: TrafficClass, message: Message) {
        let now = self.scheduler.now();
        self.trace.record_counted(
            now,
            format_args!("{from} -> {to} {class:?} {message:?}"),
            |counts| {
                counts.messages += 1;
            },
        );
        let mut state = self.state.lock();
        if let Some(captured) = &mut state.captured {
            captured.push(CapturedMessage { from, to, at: now, message: message.clone() });
        }
        let planted = state.planted;
        let (message, reply) = match planted {
            Some(bug) => bug.tamper(class, message, &mut state.rng),
            None => (Some(message), None),
        };
        let outbound =
            message.map_or_else(Vec::new, |m| state.plan_deliveries(from, to, class, m, now));
        let inbound =
            reply.map_or_else(Vec::new, |m| state.plan_deliveries(to, from, class, m, now));
        drop(state);
        outbound.into_iter().for_each(|in_flight| self.schedule_delivery(in_flight));
        inbound.into_iter().for_each(|in_flight| self.schedule_delivery(in_flight));
    }

    fn schedule_delivery(self: &Arc<Self>, in_flight: InFlightMessage) {
        let network = self.clone();
        self.scheduler.schedule_at(in_flight.arrival, move || network.deliver(in_flight));
    }

    fn deliver(self: &Arc<Self>, in_flight: InFlightMessage) {
        let mut state = self.state.lock();
        let passes = !state.blocked.contains(&(in_flight.from, in_flight.to))
            && state.interfaces[in_flight.to].incarnation == in_flight.incarnation;
        let from = state.interfaces[in_flight.from].node_id;
        *state.delivered.entry((in_flight.from, in_flight.to)).or_default() += u64::from(passes);
        drop(state);
        match from {
            Some(from) if passes => {
                self.dispatch(
                    in_flight.to,
                    InterfaceEvent::Arrive { from, message: in_flight.message },
                );
            }
            _ => self.trace_event(format_args!("{} -x {} dropped", in_flight.from, in_flight.to)),
        }
    }
}

/// A message in flight.
struct InFlightMessage {
    from: usize,
    to: usize,
    /// The incarnation of the receiving machine when the message was sent. The message is dropped
    /// if that machine has restarted since, because a connection does not outlive its process.
    incarnation: u64,
    arrival: Moment,
    message: Message,
}

impl NetworkState {
    /// Decides whether, when and how many times a message arrives.
    fn plan_deliveries(
        &mut self,
        from: usize,
        to: usize,
        class: TrafficClass,
        message: Message,
        now: Moment,
    ) -> Vec<InFlightMessage> {
        let conditions = self.conditions;
        let group = match &message {
            Message::Group(group_message) => Some(group_message.group),
            Message::Snapshot(chunk) => Some(chunk.group),
            Message::SystemStateReply(reply) if !reply.body.is_empty() => Some(GroupId::SYSTEM),
            _ => None,
        };
        let is_blocked = |group: GroupId| {
            let is_system = group == GroupId::SYSTEM;
            self.raft_blocked.contains(&to)
                || (is_system && self.system_group_blocked.contains(&to))
        };
        let is_node_heartbeat = matches!(message, Message::NodeHeartbeat(_));
        if group.is_some_and(is_blocked) || is_node_heartbeat && self.raft_blocked.contains(&to) {
            return Vec::new();
        }
        let is_copy = matches!(&message, Message::Scan(scan) if scan.max_page_bytes > 1);
        if is_copy && self.copies_blocked.contains(&from) {
            return Vec::new();
        }
        if self.blocked.contains(&(from, to)) || self.rng.chance(conditions.loss_per_mille) {
            return Vec::new();
        }
        let copies = 1 + usize::from(self.rng.chance(conditions.duplicate_per_mille));
        let incarnation = self.interfaces[to].incarnation;
        (0..copies)
            .map(|_| {
                let arrival = self.choose_arrival_time(from, to, class, now);
                InFlightMessage { from, to, incarnation, arrival, message: message.clone() }
            })
            .collect()
    }

    fn choose_arrival_time(
        &mut self,
        from: usize,
        to: usize,
        class: TrafficClass,
        now: Moment,
    ) -> Moment {
        let delay_ms = self.rng.between(1, self.conditions.max_delay_ms.max(1));
        let link_delay = self.link_delays.get(&(from, to)).copied().unwrap_or_default();
        let is_local = self.geography.region_of(from) == self.geography.region_of(to);
        let region_delay = if is_local { Duration::ZERO } else { self.geography.delay };
        let random_arrival = now + Duration::from_millis(delay_ms) + link_delay + region_delay;
        let random_arrival = round_up(random_arrival, self.arrival_step);
        if self.conditions.reorders {
            return random_arrival;
        }
        let last = self.arrivals.entry((from, to, class)).or_default();
        *last = random_arrival.max(*last);
        *last
    }
}

/// Returns the first multiple of `step` that is not before `moment`.
fn round_up(moment: Moment, step: Duration) -> Moment {
    Moment(moment.0.next_multiple_of(u64::try_from(step.as_micros()).expect("the step is short")))
}

/// A node's handle to the simulated network.
struct SimTransport {
    network: Arc<Network>,
    machine: usize,
    incarnation: u64,
}

impl Transport for SimTransport {
    fn send(&self, to: NodeId, class: TrafficClass, message: Message) -> Result<(), SendError> {
        self.network.send(self.machine, self.incarnation, to, class, message)
    }

    fn is_connected(&self, to: NodeId) -> bool {
        self.network.state.lock().connected_machine(self.machine, self.incarnation, to).is_some()
    }

    fn read_progress(&self, from: NodeId) -> u64 {
        let now = self.network.scheduler.now();
        let state = self.network.state.lock();
        let link = state.machines_by_node.get(&from).map(|from| (*from, self.machine));
        let delivered = link.and_then(|link| state.delivered.get(&link).copied()).unwrap_or(0);
        let link = link.filter(|link| !state.blocked.contains(link));
        let limited = link.and_then(|link| state.limited.get(&link));
        (delivered << 32) ^ limited.map_or(0, |link| link.parts_left(now))
    }

    fn set_peers(&self, peers: &[(NodeId, SocketAddr)]) {
        let peers = peers.iter().map(|(peer, _)| *peer).collect();
        self.network.set_peers(self.machine, self.incarnation, peers);
    }
}
