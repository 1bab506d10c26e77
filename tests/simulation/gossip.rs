//! Simulated gossip. No messages are exchanged. Instead, an oracle sees which machines can
//! communicate, and updates each node's view of its peers after a random delay.
//!
//! Like a real failure detector, the oracle is eventually accurate but can be wrong for seconds at
//! a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_net::transport::{DiscoveredNode, Discovery, NodeMetadata};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::network::Network;
use crate::scheduler::Scheduler;

/// By default, how often the simulated gossip compares each node's view of its peers with their actual state.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// The default range of delays for updates about a live node, in milliseconds.
const PROPAGATION_MS: (u64, u64) = (100, 1500);

/// The range of delays until an unreachable node is reported as dead, in milliseconds.
const DETECTION_MS: (u64, u64) = (1000, 5000);

/// The simulated gossip of a simulation run. It exchanges no messages. Instead, it checks which
/// machines can communicate, and updates each node's view of its peers after a random delay.
pub(crate) struct SimGossip {
    scheduler: Arc<Scheduler>,
    trace: Arc<Trace>,
    network: Arc<Network>,
    state: Mutex<GossipState>,
}

struct GossipState {
    rng: SimRng,
    round_interval: Duration,
    /// The range of delays for updates about a live node, in milliseconds.
    propagation_ms: (u64, u64),
    /// Whether a third node passes on the updates between two nodes that cannot communicate.
    is_relaying: bool,
    slots: Vec<MachineGossipState>,
    /// The delivery time of each pending gossip update. The key is a pair: the machine that
    /// receives the update, and the machine that the update is about.
    deadlines: BTreeMap<(usize, usize), Moment>,
}

/// The gossip state of one machine.
#[derive(Default)]
struct MachineGossipState {
    generation: u64,
    running: Option<GossipView>,
}

/// The metadata that a running node publishes, and its view of the others.
struct GossipView {
    local: Option<Arc<NodeMetadata>>,
    /// The node's view of each machine.
    seen: Vec<Option<GossipEntry>>,
    sender: watch::Sender<Arc<Vec<DiscoveredNode>>>,
}

/// One node's view of another. The metadata is shared, so unchanged entries are cheap to compare.
#[derive(Clone, PartialEq, Eq)]
struct GossipEntry {
    metadata: Arc<NodeMetadata>,
    alive: bool,
}

impl SimGossip {
    pub(crate) fn start(
        scheduler: Arc<Scheduler>,
        trace: Arc<Trace>,
        network: Arc<Network>,
        machines: usize,
        rng: SimRng,
    ) -> Arc<SimGossip> {
        let slots = (0..machines).map(|_| MachineGossipState::default()).collect();
        let deadlines = BTreeMap::new();
        let state = Mutex::new(GossipState {
            rng,
            round_interval: ROUND_INTERVAL,
            propagation_ms: PROPAGATION_MS,
            is_relaying: false,
            slots,
            deadlines,
        });
        let gossip = Arc::new(SimGossip { scheduler, trace, network, state });
        gossip.schedule_round();
        gossip
    }

    /// Sets the longest delay of updates about a live node.
    pub(crate) fn set_max_propagation_ms(&self, max_ms: u64) {
        self.state.lock().propagation_ms.1 = max_ms;
    }

    /// Makes nodes see each other as up if they can both communicate with a third node.
    pub(crate) fn enable_relaying(&self) {
        self.state.lock().is_relaying = true;
    }

    /// Sets how often the nodes' views are updated.
    pub(crate) fn set_round_interval(&self, interval: Duration) {
        self.state.lock().round_interval = interval;
    }

    /// Attaches a node that has just started.
    pub(crate) fn attach_node(self: &Arc<Self>, machine: usize) -> Arc<dyn Discovery> {
        let (sender, discovered) = watch::channel(Arc::default());
        let mut state = self.state.lock();
        let seen = vec![None; state.slots.len()];
        let slot = &mut state.slots[machine];
        slot.running = Some(GossipView { local: None, seen, sender });
        let generation = slot.generation;
        Arc::new(SimDiscovery { gossip: Arc::downgrade(self), machine, generation, discovered })
    }

    /// Detaches a node that has stopped.
    pub(crate) fn detach_node(&self, machine: usize) {
        let mut state = self.state.lock();
        let slot = &mut state.slots[machine];
        slot.generation += 1;
        slot.running = None;
    }

    fn schedule_round(self: &Arc<Self>) {
        let gossip = self.clone();
        let interval = self.state.lock().round_interval;
        self.scheduler.schedule_after(interval, move || {
            gossip.run_gossip_round();
            gossip.schedule_round();
        });
    }

    fn run_gossip_round(&self) {
        let now = self.scheduler.now();
        let mut state = self.state.lock();
        let machines = state.slots.len();
        for observer in 0..machines {
            let mut updates = Vec::new();
            for subject in (0..machines).filter(|subject| *subject != observer) {
                let is_relay = |relay| {
                    self.network.can_communicate(observer, relay)
                        && self.network.can_communicate(relay, subject)
                };
                let reachable = self.network.can_communicate(observer, subject)
                    || (state.is_relaying && (0..machines).any(is_relay));
                if let Some(update) =
                    state.update_due_for_delivery(observer, subject, reachable, now)
                {
                    let name = &update.metadata.name;
                    let alive = update.alive;
                    self.trace.record(now, format_args!("{observer} sees {name} alive={alive}"));
                    updates.push((subject, update));
                }
            }
            state.deliver_updates(observer, updates);
        }
    }

    fn publish_metadata(&self, machine: usize, generation: u64, metadata: NodeMetadata) {
        let mut state = self.state.lock();
        let slot = &mut state.slots[machine];
        if slot.generation != generation {
            return;
        }
        let metadata = Arc::new(metadata);
        if let Some(view) = &mut slot.running {
            view.local = Some(metadata.clone());
        }
        state.deliver_updates(machine, vec![(machine, GossipEntry { metadata, alive: true })]);
    }
}

impl GossipState {
    /// Returns the gossip update about machine `subject` that machine `observer` should now
    /// receive. Returns `None` if the observer is up to date, or the update's random delay has not
    /// passed yet.
    fn update_due_for_delivery(
        &mut self,
        observer: usize,
        subject: usize,
        reachable: bool,
        now: Moment,
    ) -> Option<GossipEntry> {
        let pair = (observer, subject);
        let Some(actual) = self.state_if_observer_is_outdated(observer, subject, reachable) else {
            self.deadlines.remove(&pair);
            return None;
        };
        let (low, high) = if actual.alive { self.propagation_ms } else { DETECTION_MS };
        let drawn = now + Duration::from_millis(self.rng.between(low, high));
        let deadline = *self.deadlines.entry(pair).or_insert(drawn);
        if now < deadline {
            return None;
        }
        self.deadlines.remove(&pair);
        Some(actual)
    }

    /// Returns the actual state of machine `subject` if it differs from what machine `observer`
    /// currently believes, and `None` otherwise.
    fn state_if_observer_is_outdated(
        &self,
        observer: usize,
        subject: usize,
        reachable: bool,
    ) -> Option<GossipEntry> {
        let local = self.slots[subject].running.as_ref().and_then(|view| view.local.as_ref());
        let view = self.slots[observer].running.as_ref()?;
        let known = view.seen[subject].as_ref();
        let actual = match local {
            Some(metadata) if reachable => GossipEntry { metadata: metadata.clone(), alive: true },
            // For a dead or unreachable node, keep the last known metadata.
            _ => GossipEntry { metadata: known?.metadata.clone(), alive: false },
        };
        (known != Some(&actual)).then_some(actual)
    }

    /// Updates a node's view of the given machines, and publishes the new view to the node.
    fn deliver_updates(&mut self, observer: usize, updates: Vec<(usize, GossipEntry)>) {
        let view = self.slots[observer].running.as_mut().filter(|_| !updates.is_empty());
        let Some(view) = view else { return };
        for (subject, entry) in updates {
            view.seen[subject] = Some(entry);
        }
        let mut entries: Vec<&GossipEntry> = view.seen.iter().flatten().collect();
        entries.sort_by_key(|entry| entry.metadata.node_id);
        let nodes = entries.into_iter().map(|entry| DiscoveredNode {
            metadata: NodeMetadata::clone(&entry.metadata),
            alive: entry.alive,
        });
        view.sender.send_replace(Arc::new(nodes.collect()));
    }
}

/// One node's [`Discovery`] handle.
struct SimDiscovery {
    gossip: Weak<SimGossip>,
    machine: usize,
    generation: u64,
    discovered: watch::Receiver<Arc<Vec<DiscoveredNode>>>,
}

impl Discovery for SimDiscovery {
    fn watch_discovered_nodes(&self) -> watch::Receiver<Arc<Vec<DiscoveredNode>>> {
        self.discovered.clone()
    }

    fn publish_metadata(&self, metadata: NodeMetadata) {
        if let Some(gossip) = self.gossip.upgrade() {
            gossip.publish_metadata(self.machine, self.generation, metadata);
        }
    }
}
