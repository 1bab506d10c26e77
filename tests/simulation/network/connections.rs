//! Connection state, and the delays with which each side observes connects and disconnects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::NodeId;

use super::{InterfaceEvent, Network, NetworkState, round_up};

/// The minimum and maximum time to establish a connection, in milliseconds.
const CONNECT_MS: (u64, u64) = (10, 300);

/// The minimum and maximum time, in milliseconds, to detect that a peer's process has exited. This
/// is short because the peer's operating system resets the connection.
const RESET_DETECTION_MS: (u64, u64) = (1, 40);

/// The minimum and maximum time, in milliseconds, to detect an unresponsive peer through keep-alive
/// timeouts.
const KEEP_ALIVE_DETECTION_MS: (u64, u64) = (500, 4000);

/// Identifies a simulated connection. Each side stores the ID of the connection that it believes is
/// open, and the connection is intact while the two IDs are equal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectionId(u64);

impl NetworkState {
    pub(super) fn can_communicate(&self, a: usize, b: usize) -> bool {
        let up = |machine: usize| {
            let interface = &self.interfaces[machine];
            interface.running.is_some() && !interface.paused
        };
        up(a) && up(b) && !self.blocked.contains(&(a, b)) && !self.blocked.contains(&(b, a))
    }

    /// Returns the index of the machine that runs node `to`, if `machine` believes that it has an
    /// open connection to that machine. Returns `None` otherwise, or if the process with the given
    /// `incarnation` on `machine` has ended.
    pub(super) fn connected_machine(
        &self,
        machine: usize,
        incarnation: u64,
        to: NodeId,
    ) -> Option<usize> {
        let target = *self.machines_by_node.get(&to)?;
        let current = self.interfaces[machine].incarnation == incarnation;
        (current && self.endpoints.contains_key(&(machine, target))).then_some(target)
    }

    /// Returns whether either machine has the other as a peer.
    fn are_peers(&self, a: usize, b: usize) -> bool {
        let wants = |from: usize, to: usize| {
            let running = self.interfaces[from].running.as_ref();
            let peer = self.interfaces[to].node_id;
            running.zip(peer).is_some_and(|(running, peer)| running.peers.contains(&peer))
        };
        wants(a, b) || wants(b, a)
    }

    fn should_be_connected(&self, a: usize, b: usize) -> bool {
        self.can_communicate(a, b) && self.are_peers(a, b)
    }

    /// Returns whether the connection between `a` and `b` is half-open: one side still considers it
    /// open, but the other side has closed it or exited.
    fn is_half_open(&self, a: usize, b: usize) -> bool {
        self.endpoints.get(&(a, b)) != self.endpoints.get(&(b, a))
    }

    fn is_connection_broken(&self, a: usize, b: usize) -> bool {
        let is_open = self.endpoints.contains_key(&(a, b));
        is_open && (self.is_half_open(a, b) || !self.should_be_connected(a, b))
    }

    fn disconnect_detection_delay_ms(&mut self, a: usize, b: usize) -> u64 {
        let can_receive = !self.blocked.contains(&(b, a));
        let (low, high) = if self.is_half_open(a, b) && can_receive {
            RESET_DETECTION_MS
        } else {
            self.keep_alive_timeout_ms.map_or(KEEP_ALIVE_DETECTION_MS, |timeout| (timeout, timeout))
        };
        self.rng.between(low, high)
    }

    /// Returns which of `pairs` need to be connected or disconnected, each with the delay until that
    /// happens. Marks those pairs as pending, so that they are not scheduled twice.
    fn pending_connection_changes(
        &mut self,
        pairs: impl IntoIterator<Item = (usize, usize)>,
    ) -> Vec<((usize, usize), Duration)> {
        let mut transitions = Vec::new();
        for (a, b) in pairs.into_iter().filter(|(a, b)| a != b) {
            let pair = (a, b);
            if self.pending.contains(&pair) {
                continue;
            }
            if self.is_connection_broken(a, b) {
                transitions
                    .push((pair, Duration::from_millis(self.disconnect_detection_delay_ms(a, b))));
            } else if a < b && self.may_connect(a, b) {
                let (low, high) = CONNECT_MS;
                transitions.push((pair, Duration::from_millis(self.rng.between(low, high))));
            }
        }
        self.pending.extend(transitions.iter().map(|(pair, _)| *pair));
        transitions
    }

    fn may_connect(&self, a: usize, b: usize) -> bool {
        let free = !self.endpoints.contains_key(&(a, b)) && !self.endpoints.contains_key(&(b, a));
        free && self.should_be_connected(a, b)
    }

    fn connect(&mut self, a: usize, b: usize) {
        self.connections += 1;
        self.endpoints.insert((a, b), ConnectionId(self.connections));
        self.endpoints.insert((b, a), ConnectionId(self.connections));
    }
}

impl Network {
    /// Replaces the random keep-alive timeout, which can be much shorter than that of a real node.
    pub(crate) fn set_keep_alive_timeout(&self, timeout: Duration) {
        self.state.lock().keep_alive_timeout_ms = Some(timeout.as_millis() as u64);
    }

    pub(super) fn set_peers(
        self: &Arc<Self>,
        machine: usize,
        incarnation: u64,
        peers: BTreeSet<NodeId>,
    ) {
        let mut state = self.state.lock();
        let interface = &mut state.interfaces[machine];
        if interface.incarnation != incarnation {
            return;
        }
        match &mut interface.running {
            Some(running) if running.peers != peers => running.peers = peers,
            _ => return,
        }
        drop(state);
        self.update_connections_of(machine);
    }

    /// Schedules connects and disconnects after a change to one machine.
    pub(super) fn update_connections_of(self: &Arc<Self>, machine: usize) {
        let machines = self.state.lock().interfaces.len();
        let from_lower = (0..machine).map(|other| (other, machine));
        let outgoing = (0..machines).map(|other| (machine, other));
        let from_higher = (machine + 1..machines).map(|other| (other, machine));
        self.schedule_connection_changes(from_lower.chain(outgoing).chain(from_higher));
    }

    /// Schedules a connect or disconnect after a change to the link between two machines.
    pub(super) fn update_connection(self: &Arc<Self>, a: usize, b: usize) {
        self.schedule_connection_changes([(a.min(b), a.max(b)), (a.max(b), a.min(b))]);
    }

    fn schedule_connection_changes(
        self: &Arc<Self>,
        pairs: impl IntoIterator<Item = (usize, usize)>,
    ) {
        let mut state = self.state.lock();
        let transitions = state.pending_connection_changes(pairs);
        let step = state.connection_step;
        drop(state);
        for ((a, b), delay) in transitions {
            let network = self.clone();
            let moment = round_up(self.scheduler.now() + delay, step);
            self.scheduler.schedule_at(moment, move || network.apply_connection_change(a, b));
        }
    }

    /// Performs a scheduled connect or disconnect between machines `a` and `b`, unless the network
    /// has changed so that it is no longer needed.
    fn apply_connection_change(self: &Arc<Self>, a: usize, b: usize) {
        let mut state = self.state.lock();
        state.pending.remove(&(a, b));
        let node_ids = (state.interfaces[a].node_id, state.interfaces[b].node_id);
        let (Some(node_a), Some(node_b)) = node_ids else { return };
        let mut events = Vec::new();
        if state.is_connection_broken(a, b) {
            state.endpoints.remove(&(a, b));
            events.push((a, InterfaceEvent::Disconnected { peer: node_b }));
        } else if a < b && state.may_connect(a, b) {
            state.connect(a, b);
            events.push((a, InterfaceEvent::Connected { peer: node_b }));
            events.push((b, InterfaceEvent::Connected { peer: node_a }));
        }
        drop(state);
        for (machine, event) in events {
            let is_connected = matches!(event, InterfaceEvent::Connected { .. });
            self.trace_event(format_args!(
                "{a} - {b} connected={is_connected} observed by {machine}"
            ));
            self.dispatch(machine, event);
        }
        self.update_connection(a, b);
    }
}
