//! The task behind gossip: publishes this node's facts, turns changes into sightings, and starts
//! the server anew when it has ended.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatHandle, ChitchatId, NodeState};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::net::gossip::sightings::{Claim, Doubts, Presence};
use crate::net::gossip::{
    FACTS_KEY, GOSSIP_INTERVAL, GossipOptions, LEAVING_KEY, spawn, split_seeds, written,
};
use crate::net::transport::{Condition, NodeFacts, Sighting};

/// How often the names among the seeds are resolved and greeted while this node sees nobody.
const GREET_INTERVAL_ALONE: Duration = Duration::from_secs(1);

/// The interval of greetings while this node sees others: finds a healed partition's far side.
const GREET_INTERVAL: Duration = Duration::from_secs(60);

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often nodes that fell silent are looked at again.
const DOUBT_INTERVAL: Duration = Duration::from_millis(200);

const RESTART_DELAY: Duration = Duration::from_millis(250);

/// Gossip that runs for this long has recovered.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// Endings and vain starts in a row that an operator hears of: a little more than 2 s of them.
const FAILURES_SHOWN: u32 = 8;

pub(crate) struct Driver {
    pub(super) handle: ChitchatHandle,
    pub(super) options: GossipOptions,
    pub(super) facts: watch::Receiver<NodeFacts>,
    /// The facts as gossip was last given them.
    pub(super) told: String,
    pub(super) sightings: watch::Sender<Arc<Vec<Sighting>>>,
    pub(super) condition: watch::Sender<Condition>,
    /// Endings and vain starts since gossip last ran for a while.
    pub(super) failures: u32,
    pub(super) doubts: Doubts,
    /// Generations that were complained about; each once.
    pub(super) reported: BTreeSet<ChitchatId>,
}

impl Driver {
    /// Runs until told to stop, then tells the others and ends the gossip server.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            let cause = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => break,
                cause = self.follow() => cause,
            };
            tracing::warn!(%cause, "gossip has ended and is started anew");
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = self.begin_anew(cause) => {}
            }
        }
        self.leave().await;
        if let Err(error) = self.handle.shutdown().await {
            tracing::debug!(%error, "the gossip server had ended");
        }
    }

    /// Starts the server in a new generation, as soon as that can be.
    async fn begin_anew(&mut self, mut cause: String) {
        self.handle.abort();
        // It has let go of its socket then.
        let _ended = self.handle.termination_watcher().await;
        loop {
            self.failures += 1;
            let long = self.failures >= FAILURES_SHOWN;
            let trouble = long.then(|| format!("gossip ends again and again: {cause}"));
            self.condition.send_modify(|condition| condition.trouble = trouble);
            tokio::time::sleep(RESTART_DELAY).await;
            let options = &mut self.options;
            options.generation = options.generation.saturating_add(1);
            options.facts = self.facts.borrow_and_update().clone();
            options.seeds.extend(addresses(&self.sightings.borrow(), options.listen));
            options.seeds.sort_unstable();
            options.seeds.dedup();
            match spawn(options).await {
                Ok(handle) => {
                    self.told = written(&options.facts);
                    self.handle = handle;
                    self.condition.send_modify(|condition| condition.restarts += 1);
                    return;
                }
                Err(error) => cause = error,
            }
        }
    }

    /// Follows all changes; returns when the gossip server has ended or is to end, with the cause.
    async fn follow(&mut self) -> String {
        let (_literal, names) = split_seeds(&self.options.seeds);
        let mut settled = std::pin::pin!(tokio::time::sleep(SETTLED_AFTER));
        let mut live = self.handle.chitchat().lock().await.live_nodes_watcher();
        let mut terminated = std::pin::pin!(self.handle.termination_watcher());
        let mut greeting = ticks(GREET_INTERVAL_ALONE);
        let mut doubting = ticks(DOUBT_INTERVAL);
        loop {
            tokio::select! {
                biased;
                ended = &mut terminated => {
                    return ended.map_or_else(|error| error.to_string(), |()| "it ended".to_owned());
                }
                () = &mut settled, if self.failures > 0 => {
                    self.failures = 0;
                    self.condition.send_modify(|condition| condition.trouble = None);
                }
                Ok(()) = self.facts.changed() => self.publish().await,
                Ok(()) = live.changed() => {
                    if !self.speaks_for_itself().await {
                        return "another process spoke in this node's name".to_owned();
                    }
                    self.refresh().await;
                }
                _ = doubting.tick(), if !self.doubts.is_empty() => {
                    self.doubts.step();
                    self.refresh().await;
                }
                _ = greeting.tick(), if !names.is_empty() => {
                    self.greet(&names).await;
                    greeting.reset_after(self.greet_interval());
                }
            }
        }
    }

    async fn publish(&mut self) {
        self.told = written(&self.facts.borrow_and_update());
        let told = &self.told;
        let set = |chitchat: &mut Chitchat| chitchat.self_node_state().set(FACTS_KEY, told);
        self.handle.with_chitchat(set).await;
        self.refresh().await;
    }

    /// Whether gossip says of this node what the node has told it, and nothing else.
    async fn speaks_for_itself(&self) -> bool {
        let told = |chitchat: &mut Chitchat| {
            let own = chitchat.self_node_state();
            own.get(FACTS_KEY) == Some(&self.told) && own.get(LEAVING_KEY).is_none()
        };
        self.handle.with_chitchat(told).await
    }

    /// Derives the sightings anew; wakes receivers only if they differ.
    async fn refresh(&mut self) {
        let chitchat = self.handle.chitchat();
        let claims = self.claims(&*chitchat.lock().await);
        let sightings = self.doubts.judge(claims, &self.sightings.borrow());
        self.sightings.send_if_modified(|current| {
            let changed = **current != sightings;
            if changed {
                *current = Arc::new(sightings);
            }
            changed
        });
    }

    fn claims(&mut self, chitchat: &Chitchat) -> Vec<Claim> {
        let own = chitchat.self_chitchat_id();
        let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        let mut claims = Vec::new();
        for (id, state) in chitchat.node_states() {
            if id.node_id == own.node_id && id.generation_id > own.generation_id {
                self.complain(id, "another process gossips under this node's id");
            }
            let presence = match (state.get(LEAVING_KEY), live.contains(id)) {
                (Some(_), _) => Presence::Leaving,
                (None, true) => Presence::Alive,
                (None, false) => Presence::Silent,
            };
            match parse(id, state) {
                Ok(None) => {}
                Ok(Some(facts)) => {
                    claims.push(Claim { generation: id.generation_id, facts, presence });
                }
                Err(problem) => self.complain(id, &problem),
            }
        }
        claims
    }

    fn complain(&mut self, id: &ChitchatId, problem: &str) {
        if self.reported.insert(id.clone()) {
            let node = &*id.node_id;
            let generation = id.generation_id;
            tracing::warn!(node, generation, problem, "gossip of a node is not usable");
        }
    }

    fn greet_interval(&self) -> Duration {
        let alive = self.sightings.borrow().iter().filter(|sighting| sighting.alive).count();
        if alive <= 1 { GREET_INTERVAL_ALONE } else { GREET_INTERVAL }
    }

    /// Gossips with whatever the names among the seeds resolve to now.
    async fn greet(&self, names: &[String]) {
        for name in names {
            match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(name)).await {
                Ok(Ok(addresses)) => addresses.for_each(|address| self.gossip_with(address)),
                Ok(Err(error)) => tracing::debug!(%name, %error, "cannot resolve a seed"),
                Err(_) => tracing::debug!(%name, "resolving a seed takes too long"),
            }
        }
    }

    fn gossip_with(&self, address: SocketAddr) {
        if let Err(error) = self.handle.gossip(address) {
            tracing::debug!(%error, "the gossip server has ended");
        }
    }

    /// Says good-bye, so that the others need not wait for the failure detector.
    async fn leave(&mut self) {
        let own = self.handle.chitchat_id().gossip_advertise_addr;
        let mark = |chitchat: &mut Chitchat| {
            chitchat.self_node_state().set(LEAVING_KEY, "1");
            let others = chitchat.live_nodes().map(|id| id.gossip_advertise_addr);
            others.filter(|address| *address != own).collect::<BTreeSet<SocketAddr>>()
        };
        let others = self.handle.with_chitchat(mark).await;
        if others.is_empty() {
            return;
        }
        others.into_iter().for_each(|address| self.gossip_with(address));
        // The exchange takes three datagrams; gossip itself repeats it once within this time.
        tokio::time::sleep(GOSSIP_INTERVAL).await;
    }
}

/// Where the nodes gossip that were seen, as far as this node's socket reaches them.
fn addresses(sightings: &[Sighting], listen: SocketAddr) -> Vec<String> {
    let addresses = sightings.iter().map(|sighting| sighting.facts.peer_address);
    let reachable = addresses.filter(|address| address.is_ipv4() == listen.is_ipv4());
    reachable.map(|address| address.to_string()).collect()
}

/// The first tick comes at once; a pause leaves no ticks to catch up with.
fn ticks(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// A node's facts; `None` while gossip has its heartbeat only.
fn parse(id: &ChitchatId, state: &NodeState) -> Result<Option<NodeFacts>, String> {
    let Some(json) = state.get(FACTS_KEY) else { return Ok(None) };
    let facts: NodeFacts = serde_json::from_str(json).map_err(|error| error.to_string())?;
    if facts.node_id.to_string() != *id.node_id {
        return Err(format!("its facts name node {}", facts.node_id));
    }
    Ok(Some(facts))
}
