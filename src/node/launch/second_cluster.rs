//! Keeps seeds that have lost their disks from bootstrapping a second cluster, and reports such a
//! cluster if they already have.
//!
//! A member sends a [`SeedClaim`] to the seeds and members that it is not connected to. A new node
//! that receives it [leaves the election](coterie_core::cluster::bootstrap). A node that already
//! belongs to another cluster reports the conflict, and so does the sender. Both keep serving: only an
//! operator can decide which data to keep, and the evidence is not always authenticated.
//!
//! A secure new cluster reports the old one only if the old members have its generated join token
//! or a certificate from its CA. The report ends within a minute after its cause.
//!
//! A new node leaves the election only if all of its seeds are in a claim, because addresses are
//! reused. A node with a certificate ignores claims without a trusted certificate or the generated
//! token. A node that has no certificate yet, or has just created its own CA, accepts any claim,
//! because a survivor may have neither. A member whose seeds were all removed keeps sending them
//! claims until its `--seeds` are corrected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::access::join_token::GeneratedToken;
use coterie_core::cluster::bootstrap::{
    CLAIM_INTERVAL, MEMBER_CLAIM_INTERVAL, SeedClaim, Survivor,
};
use coterie_core::cluster::membership::rotation::MAX_MEMBERS_PER_ROUND;
use coterie_core::types::{ClusterId, NodeId};
use coterie_net::peer::probe::send_claim;
use coterie_net::tls::{Connector, NodeTls};
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use crate::config::Config;
use crate::launch::seeds::{ClaimInbox, MIN_VOTERS, ResolvedSeeds, SEED_TIMEOUT};
use crate::overview::events::{Severity, new_event};
use crate::service::Node;

/// How often a node that misses a member or all of its seeds looks for a second cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The number of consecutive checks that must find no second cluster before its report ends.
const CHECKS_TO_CLEAR: u32 = 8;

/// The number of seeds that must belong to one other cluster. One may just be a reused address.
const MIN_FOREIGN_SEEDS: usize = 2;

/// The claim of a member that misses other nodes, and its receivers.
struct ClaimRound {
    claim: SeedClaim,
    receivers: Vec<SocketAddr>,
    /// The members that the sender is not connected to.
    missing: BTreeMap<SocketAddr, NodeId>,
    /// Whether no seed is known to have its data, so that the seeds could hold an election.
    is_urgent: bool,
}

/// Sends this member's claims, and evaluates the responses and the claims of other nodes.
pub(super) struct SecondClusterCheck {
    node: Weak<Node>,
    config: Arc<Config>,
    tls: Arc<NodeTls>,
    token: Option<GeneratedToken>,
    cluster: ClusterId,
    inbox: Arc<ClaimInbox>,
    seeds: Mutex<ResolvedSeeds>,
    /// Whether a seed has responded as a node of this cluster since a member was last missing. This
    /// identifies a seed whose address differs from the one that it advertises.
    has_reached_seed: AtomicBool,
}

impl SecondClusterCheck {
    pub(super) fn new(node: &Arc<Node>, cluster: ClusterId, inbox: Arc<ClaimInbox>) -> Self {
        SecondClusterCheck {
            node: Arc::downgrade(node),
            config: Arc::clone(&node.config),
            tls: Arc::clone(&node.tls),
            token: node.config.enrollment.generated_token(),
            cluster,
            inbox,
            seeds: Mutex::default(),
            has_reached_seed: AtomicBool::new(false),
        }
    }

    /// Runs until it is cancelled. It sends nothing while all members and a seed are connected.
    pub(super) async fn run(self) {
        join(self.send_claims(), self.watch_for_second_cluster()).await;
    }

    /// Rounds overlap, so that an unresponsive receiver does not delay the claims to the others.
    /// [`SEED_TIMEOUT`] limits their number.
    async fn send_claims(&self) {
        let mut ticks = tokio::time::interval(CLAIM_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Skip the immediate first tick: a node that has just started is connected to nobody yet.
        ticks.reset();
        let mut in_flight = FuturesUnordered::new();
        let mut since_last_round = Duration::ZERO;
        loop {
            tokio::select! { biased;
                Some(_) = in_flight.next() => {}
                _ = ticks.tick() => {
                    since_last_round += CLAIM_INTERVAL;
                    // Any missing member may have no seeds, and may be about to bootstrap alone.
                    let is_due = since_last_round >= MEMBER_CLAIM_INTERVAL;
                    if let Some(round) = self.plan_round().filter(|it| it.is_urgent || is_due) {
                        since_last_round = Duration::ZERO;
                        in_flight.push(self.send_round(round));
                    }
                }
            }
        }
    }

    async fn watch_for_second_cluster(&self) {
        self.resolve_seeds().await;
        let mut checks_left: u32 = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(description) = self.find_second_cluster().await {
                checks_left = CHECKS_TO_CLEAR;
                self.report(Some(description));
            } else if checks_left > 0 {
                checks_left -= 1;
                if checks_left == 0 {
                    self.report(None);
                }
            }
        }
    }

    async fn resolve_seeds(&self) {
        let seeds = ResolvedSeeds::resolve(&self.config).await;
        *self.seeds.lock() = seeds;
    }

    /// Returns the description of another cluster that has claimed this node's seeds, or to which
    /// those seeds belong.
    async fn find_second_cluster(&self) -> Option<String> {
        let has_unresolved_seeds = !self.seeds.lock().failures.is_empty();
        if self.inbox.is_empty() && !has_unresolved_seeds && self.plan_round().is_none() {
            return None;
        }
        self.resolve_seeds().await;
        let seeds = self.seeds.lock().others.clone();
        let mut responses = match self.plan_round() {
            Some(round) => self.send_round(round).await,
            None => Vec::new(),
        };
        // A node that joined with a token has no seeds, and knows only the members' addresses.
        responses.retain(|(address, _)| self.config.seeds.is_empty() || seeds.contains(address));
        // Claims that arrived before this node joined may be from its own cluster.
        let mut survivors = self.inbox.take_survivors(&seeds);
        survivors.retain(|survivor| survivor.cluster != self.cluster);

        let claimant = survivors.first().map(|survivor| (survivor.address, survivor.cluster));
        let (address, other) = claimant.or_else(|| find_foreign_seed(&responses))?;
        Some(format!(
            "two clusters have the same seeds and do not share data: this node belongs to cluster \
             {}, and the node at {address} to cluster {other}; the seeds have probably lost their \
             data directories; stop the clients, and decide which cluster to keep (see \
             docs/how-to/runbooks.md)",
            self.cluster
        ))
    }

    /// Returns the claim to send, or `None` if this node misses nobody or is disabled.
    fn plan_round(&self) -> Option<ClaimRound> {
        let node = self.node.upgrade()?;
        let attached = node.dispatcher.attached.get()?;
        if node.local.health.disabled_reason().is_some() {
            return None;
        }
        let mut connected = BTreeSet::new();
        let mut missing = BTreeMap::new();
        for (peer, address) in attached.members.other_members() {
            if attached.transport.is_connected(peer) {
                connected.insert(address);
            } else {
                missing.insert(address, peer);
            }
        }
        let seeds = self.seeds.lock();
        let is_urgent = !seeds.includes_local && seeds.others.is_disjoint(&connected);
        if !missing.is_empty() {
            self.has_reached_seed.store(false, Ordering::Relaxed);
        } else if !is_urgent || self.has_reached_seed.load(Ordering::Relaxed) {
            return None;
        }
        let mut addresses = seeds.others.clone();
        addresses.extend(missing.keys());
        let may_hold_election = addresses.len() >= MIN_VOTERS;
        if !may_hold_election && missing.is_empty() {
            return None;
        }
        let missing_seeds = seeds.others.difference(&connected);
        let receivers = missing_seeds.chain(missing.keys().filter(|it| !seeds.others.contains(it)));
        let receivers = receivers.take(MAX_MEMBERS_PER_ROUND).copied().collect();
        let sender = Survivor { cluster: self.cluster, address: self.config.peer_address() };
        addresses.insert(sender.address);
        let claim = SeedClaim { sender, addresses, receiver: None };
        Some(ClaimRound { claim, receivers, missing, is_urgent: is_urgent && may_hold_election })
    }

    /// Sends a claim, and returns the receivers that belong to another cluster.
    async fn send_round(&self, round: ClaimRound) -> Vec<(SocketAddr, ClusterId)> {
        let mut calls = Vec::new();
        for address in &round.receivers {
            // Empty seeds have lost the built-in CA, so they cannot complete a TLS handshake.
            let connector = match self.tls.node_name() {
                Some(_) => Connector::default(),
                None => self.tls.peer_connector(),
            };
            let token = self.token.as_ref();
            let receiver = round.missing.get(address).copied();
            let claim = SeedClaim { receiver, ..round.claim.clone() };
            calls.push(async move {
                send_claim(*address, connector, &claim, token, SEED_TIMEOUT).await
            });
        }
        let responses = join_all(calls).await;
        let mut foreign = Vec::new();
        for (address, response) in round.receivers.iter().zip(responses) {
            let Ok(Some(cluster)) = response else { continue };
            if cluster != self.cluster {
                foreign.push((*address, cluster));
            } else if self.seeds.lock().others.contains(address) {
                self.has_reached_seed.store(true, Ordering::Relaxed);
            }
        }
        foreign
    }

    /// Updates the node's status. Logs and records an event when the report begins or ends.
    fn report(&self, description: Option<String>) {
        let Some(node) = self.node.upgrade() else { return };
        if !node.local.health.set_second_cluster(description.clone()) {
            return;
        }
        let (severity, text) = match description {
            Some(text) => {
                tracing::error!("{text}");
                (Severity::Error, text)
            }
            None => {
                let text = "the second cluster with the same seeds is no longer detected";
                tracing::info!("{text}");
                (Severity::Info, text.to_owned())
            }
        };
        let event = new_event(severity, "second_cluster", &self.config.name, text);
        node.reports.events.record(node.local.clock.corrected_wall_ms(), event);
    }
}

/// Returns a seed whose cluster has at least [`MIN_FOREIGN_SEEDS`] of the seeds in `responses`.
fn find_foreign_seed(responses: &[(SocketAddr, ClusterId)]) -> Option<(SocketAddr, ClusterId)> {
    let count = |cluster: ClusterId| responses.iter().filter(|(_, it)| *it == cluster).count();
    responses.iter().copied().find(|(_, cluster)| count(*cluster) >= MIN_FOREIGN_SEEDS)
}
