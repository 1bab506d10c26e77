//! The gossip task. Publishes this node's metadata, turns gossip state into the list of discovered
//! nodes, and restarts the gossip server when it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatHandle, ChitchatId, NodeState, Version};
use tokio::sync::{Notify, watch};
use tokio::time::{Interval, MissedTickBehavior};

use crate::gossip::liveness::{Liveness, NodeGossipState, SuspectedNodes};
use crate::gossip::pacing::GossipPacer;
use crate::gossip::{
    GOSSIP_INTERVAL, GossipOptions, LEAVING_KEY, METADATA_KEY, serialize_metadata,
    spawn_gossip_server, split_seeds_into_ips_and_host_names,
};
use crate::transport::{DiscoveredNode, DiscoveryHealth, NodeMetadata};

/// How often seed host names are resolved and contacted while this node sees no other node.
const SEED_INTERVAL_ALONE: Duration = Duration::from_secs(1);

/// How often seeds given as host names are contacted while this node sees other live nodes. After a
/// network partition heals, this lets its two sides discover each other again.
const SEED_INTERVAL: Duration = Duration::from_secs(60);

/// Timeout for resolving the host name of one seed.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the discovered nodes are recomputed while updates arrive or a node is suspected.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The number of seed addresses that are contacted regardless of pacing. A host name may resolve to
/// all nodes of a large cluster.
const UNPACED_SEEDS: usize = 3;

/// Maximum number of nodes that are notified directly of a shutdown. They inform the others.
const MAX_SHUTDOWN_RECIPIENTS: usize = 16;

const RESTART_DELAY: Duration = Duration::from_millis(250);

/// How long the gossip server must run after a restart before its failure count is reset and any
/// health problem is cleared.
const STABLE_AFTER_RESTART: Duration = Duration::from_secs(5);

/// Number of consecutive crashes and failed starts of the gossip server after which the node's
/// health status reports a problem. With [`RESTART_DELAY`] between attempts, this number is reached
/// after about 2 s.
const FAILURE_REPORT_THRESHOLD: u32 = 8;

/// The background task that supervises the chitchat server, publishes this node's metadata and
/// tracks the discovered nodes.
pub(crate) struct GossipDriver {
    pub(super) handle: ChitchatHandle,
    pub(super) options: GossipOptions,
    pub(super) metadata: watch::Receiver<NodeMetadata>,
    /// The serialized metadata that was last published.
    pub(super) published: String,
    pub(super) discovered: watch::Sender<Arc<Vec<DiscoveredNode>>>,
    pub(super) health: watch::Sender<DiscoveryHealth>,
    pub(super) pacer: Arc<GossipPacer>,
    /// The metadata of each known generation, with the version of the state that it was parsed
    /// from. Only state that has changed is parsed again.
    pub(super) parsed: BTreeMap<ChitchatId, (Version, NodeMetadata)>,
    /// The number of crashes and failed starts of the gossip server since it last ran for
    /// [`STABLE_AFTER_RESTART`] without failing.
    pub(super) failures: u32,
    pub(super) suspicions: SuspectedNodes,
    /// The gossip IDs (node and generation) that have already caused a warning about invalid state.
    /// The warning is logged only once per ID.
    pub(super) reported: BTreeSet<ChitchatId>,
}

impl GossipDriver {
    /// Runs gossip until `stop` is set, then announces this node's shutdown to its peers and stops
    /// the gossip server.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            let cause = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => break,
                cause = self.process_events() => cause,
            };
            tracing::warn!(%cause, "the gossip server failed; restarting it");
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = self.restart(cause) => {}
            }
        }
        self.announce_shutdown().await;
        if let Err(error) = self.handle.shutdown().await {
            tracing::debug!(%error, "gossip server had already stopped");
        }
    }

    /// Restarts the gossip server with the next generation number, retrying until it starts.
    async fn restart(&mut self, mut cause: String) {
        self.handle.abort();
        // Wait until the old server has released its socket.
        let _ended = self.handle.termination_watcher().await;
        loop {
            self.failures += 1;
            let is_persistent = self.failures >= FAILURE_REPORT_THRESHOLD;
            let problem = is_persistent.then(|| {
                format!(
                    "the gossip server keeps failing and is being restarted; last error: {cause}"
                )
            });
            self.health.send_modify(|health| health.problem = problem);
            tokio::time::sleep(RESTART_DELAY).await;
            let options = &mut self.options;
            options.generation = options.generation.saturating_add(1);
            options.metadata = self.metadata.borrow_and_update().clone();
            // The new server starts empty, so seed it with all known nodes.
            options
                .seeds
                .extend(addresses_in_same_ip_family(&self.discovered.borrow(), options.listen));
            options.seeds.sort_unstable();
            options.seeds.dedup();
            self.pacer.on_change();
            match spawn_gossip_server(options, &self.pacer).await {
                Ok(handle) => {
                    self.published = serialize_metadata(&options.metadata);
                    self.handle = handle;
                    self.health.send_modify(|health| health.restarts += 1);
                    return;
                }
                Err(error) => cause = error.to_string(),
            }
        }
    }

    /// Handles metadata changes, liveness changes and timers until the gossip server exits or must
    /// be restarted. Returns a description of the failure.
    async fn process_events(&mut self) -> String {
        let (_literal, names) = split_seeds_into_ips_and_host_names(&self.options.seeds);
        let mut stable = std::pin::pin!(tokio::time::sleep(STABLE_AFTER_RESTART));
        let mut live = self.handle.chitchat().lock().await.live_nodes_watcher();
        let mut terminated = std::pin::pin!(self.handle.termination_watcher());
        let mut seed_ticker = interval_skipping_missed_ticks(SEED_INTERVAL_ALONE);
        let mut refresh_ticker = interval_skipping_missed_ticks(REFRESH_INTERVAL);
        // `live` reports nothing about a node that is not alive yet, but its arrival must be spread
        // promptly. Listen for all updates too.
        let updated = Arc::new(Notify::new());
        let notifier = Arc::clone(&updated);
        let _listener =
            self.handle.chitchat().lock().await.subscribe_event("", move |_| notifier.notify_one());
        let mut has_updates = false;
        loop {
            tokio::select! {
                biased;
                ended = &mut terminated => {
                    return ended.map_or_else(|error| error.to_string(), |()| "gossip server exited".to_owned());
                }
                () = &mut stable, if self.failures > 0 => {
                    self.failures = 0;
                    self.health.send_modify(|health| health.problem = None);
                }
                Ok(()) = self.metadata.changed() => self.publish_metadata().await,
                Ok(()) = live.changed() => {
                    if !self.own_gossip_state_is_unmodified().await {
                        return "another process overwrote this node's gossip state".to_owned();
                    }
                    self.refresh_discovered_nodes().await;
                }
                () = updated.notified(), if !has_updates => has_updates = true,
                _ = refresh_ticker.tick(), if has_updates || !self.suspicions.is_empty() => {
                    has_updates = false;
                    self.suspicions.tick();
                    self.refresh_discovered_nodes().await;
                }
                _ = seed_ticker.tick(), if !names.is_empty() => {
                    self.contact_seeds(&names).await;
                    seed_ticker.reset_after(self.seed_contact_interval());
                }
            }
        }
    }

    async fn publish_metadata(&mut self) {
        self.published = serialize_metadata(&self.metadata.borrow_and_update());
        let published = &self.published;
        let set = |chitchat: &mut Chitchat| chitchat.self_node_state().set(METADATA_KEY, published);
        self.handle.with_chitchat(set).await;
        self.refresh_discovered_nodes().await;
    }

    /// Returns whether the gossip state stored for this node is still exactly what this node
    /// published. A forged or corrupt datagram can overwrite that state.
    async fn own_gossip_state_is_unmodified(&self) -> bool {
        let is_intact = |chitchat: &mut Chitchat| {
            let local = chitchat.self_node_state();
            local.get(METADATA_KEY) == Some(&self.published) && local.get(LEAVING_KEY).is_none()
        };
        self.handle.with_chitchat(is_intact).await
    }

    /// Recomputes the discovered nodes, and notifies subscribers if they changed.
    async fn refresh_discovered_nodes(&mut self) {
        let chitchat = self.handle.chitchat();
        let node_states = self.collect_node_gossip_states(&*chitchat.lock().await);
        let discovered = self.suspicions.evaluate_liveness(node_states, &self.discovered.borrow());
        self.pacer.set_node_count(discovered.len());
        self.discovered.send_if_modified(|current| {
            let changed = **current != discovered;
            if changed {
                *current = Arc::new(discovered);
            }
            changed
        });
    }

    /// Returns the metadata and liveness of the nodes that gossip knows about. A node that has
    /// restarted can have several entries, one per run (gossip generation). Entries with missing or
    /// invalid metadata are skipped.
    fn collect_node_gossip_states(&mut self, chitchat: &Chitchat) -> Vec<NodeGossipState> {
        let local = chitchat.self_chitchat_id();
        let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        let mut node_states = Vec::new();
        let mut previous = std::mem::take(&mut self.parsed);
        for (id, state) in chitchat.node_states() {
            if id.node_id == local.node_id && id.generation_id > local.generation_id {
                self.warn_once_about_invalid_state(
                    id,
                    "another process is gossiping with this node's ID; check for a copied data \
                     directory",
                );
            }
            let liveness = match (state.get(LEAVING_KEY), live.contains(id)) {
                (Some(_), _) => Liveness::Leaving,
                (None, true) => Liveness::Alive,
                (None, false) => Liveness::Silent,
            };
            let metadata = match previous.remove(id) {
                Some((version, metadata)) if version == state.max_version() => Some(metadata),
                outdated => self.on_state_changed(state, outdated.map(|(_, metadata)| metadata)),
            };
            let Some(metadata) = metadata else { continue };
            self.parsed.insert(id.clone(), (state.max_version(), metadata.clone()));
            let generation = id.generation_id;
            let heartbeat = state.heartbeat().into();
            node_states.push(NodeGossipState { generation, heartbeat, metadata, liveness });
        }
        node_states
    }

    /// Parses gossip state that has changed, and speeds gossip up if the change is urgent. `before`
    /// is the previous metadata of the same generation. Returns `None` if the metadata is missing
    /// or invalid.
    fn on_state_changed(
        &mut self,
        state: &NodeState,
        before: Option<NodeMetadata>,
    ) -> Option<NodeMetadata> {
        let id = state.chitchat_id();
        let metadata = parse_node_metadata(state).unwrap_or_else(|problem| {
            self.warn_once_about_invalid_state(id, &problem.to_string());
            None
        })?;
        if state.contains_key(LEAVING_KEY)
            || before.is_none_or(|before| is_urgent_change(&before, &metadata))
        {
            self.pacer.on_change();
        }
        Some(metadata)
    }

    fn warn_once_about_invalid_state(&mut self, id: &ChitchatId, problem: &str) {
        if self.reported.insert(id.clone()) {
            let node = &*id.node_id;
            let generation = id.generation_id;
            tracing::warn!(node, generation, problem, "ignoring invalid gossip state of a node");
        }
    }

    /// Returns how long to wait between attempts to contact the seeds. The interval is shorter
    /// while this node sees no other live node.
    fn seed_contact_interval(&self) -> Duration {
        let alive = self.discovered.borrow().iter().filter(|node| node.alive).count();
        if alive <= 1 { SEED_INTERVAL_ALONE } else { SEED_INTERVAL }
    }

    /// Resolves the seed host names and gossips with the resulting addresses.
    async fn contact_seeds(&self, names: &[String]) {
        self.pacer.exempt_next(UNPACED_SEEDS);
        for name in names {
            match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(name)).await {
                Ok(Ok(addresses)) => addresses.for_each(|address| self.gossip_with(address)),
                Ok(Err(error)) => {
                    tracing::debug!(%name, %error, "cannot resolve the host name of a gossip seed; will retry")
                }
                Err(_) => {
                    tracing::debug!(%name, "timed out resolving the host name of a gossip seed; will retry")
                }
            }
        }
    }

    fn gossip_with(&self, address: SocketAddr) {
        if let Err(error) = self.handle.gossip(address) {
            tracing::debug!(%error, "gossip server has stopped");
        }
    }

    /// Announces to peers that this node is shutting down, so that they need not wait for the
    /// failure detector.
    async fn announce_shutdown(&mut self) {
        let local = self.handle.chitchat_id().gossip_advertise_addr;
        let mark = |chitchat: &mut Chitchat| {
            chitchat.self_node_state().set(LEAVING_KEY, "1");
            let others = chitchat.live_nodes().map(|id| id.gossip_advertise_addr);
            let others = others.filter(|address| *address != local);
            others.take(MAX_SHUTDOWN_RECIPIENTS).collect::<BTreeSet<SocketAddr>>()
        };
        let others = self.handle.with_chitchat(mark).await;
        if others.is_empty() {
            return;
        }
        self.pacer.on_change();
        self.pacer.exempt_next(others.len());
        others.into_iter().for_each(|address| self.gossip_with(address));
        // Wait one gossip interval, so that the exchanges started above can deliver the shutdown
        // announcement. If a datagram is lost, the periodic gossip round within this interval sends
        // the announcement again.
        tokio::time::sleep(GOSSIP_INTERVAL).await;
    }
}

/// Returns whether a change of metadata should speed gossip up. The request rate changes
/// all the time and is only displayed, so it spreads at the paced rate.
fn is_urgent_change(before: &NodeMetadata, after: &NodeMetadata) -> bool {
    *before != NodeMetadata { load_per_second: before.load_per_second, ..after.clone() }
}

/// Returns the addresses of the discovered nodes that are in the same IP family as `listen`.
fn addresses_in_same_ip_family(discovered: &[DiscoveredNode], listen: SocketAddr) -> Vec<String> {
    let addresses = discovered.iter().map(|node| node.metadata.peer_address);
    let reachable = addresses.filter(|address| address.is_ipv4() == listen.is_ipv4());
    reachable.map(|address| address.to_string()).collect()
}

/// Creates an interval that ticks immediately and skips missed ticks.
fn interval_skipping_missed_ticks(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// Parses a node's metadata from its gossip state. Returns `None` if the node's heartbeat has
/// arrived but its metadata has not arrived yet.
fn parse_node_metadata(state: &NodeState) -> anyhow::Result<Option<NodeMetadata>> {
    let Some(json) = state.get(METADATA_KEY) else { return Ok(None) };
    let metadata: NodeMetadata = serde_json::from_str(json)?;
    let node_id = metadata.node_id;
    anyhow::ensure!(
        node_id.to_string() == *state.chitchat_id().node_id,
        "the gossiped metadata contains node ID {node_id}, which differs from the ID of the node \
         that published it"
    );
    Ok(Some(metadata))
}
