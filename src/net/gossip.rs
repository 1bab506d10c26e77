//! [`Discovery`] by gossip, using the Scuttlebutt protocol and phi accrual failure detector of the
//! `chitchat` crate.
//!
//! Each node publishes its metadata as one small JSON value under its ID. As in Cassandra, a
//! generation number distinguishes the runs of a node: it increases with each restart, and peers
//! use only the state with the highest generation. A node announces a clean shutdown, so that peers
//! need not wait for the failure detector.
//!
//! Chitchat alone would send datagrams of up to 64 KiB, at a fixed rate. Its messages are therefore
//! compacted (`digest`), split into small datagrams (`fragments`), and sent less often in a large
//! cluster that has no change to spread (`pacing`).
//!
//! A malformed or forged datagram can crash chitchat's server or overwrite the local node's own
//! gossip state. In both cases the server is restarted with a new generation, which supersedes the
//! old state on all peers.
//!
//! Limitations:
//!
//! * If authentication is disabled for the cluster, gossip datagrams are neither encrypted nor
//!   authenticated. Gossip also forgets a node some minutes after the node dies. For both reasons,
//!   partition ownership is never derived from gossip (see "Gossip" in
//!   `docs/internals/membership.md`).
//! * If a node restarts without increasing its generation, peers do not see it.
//! * Chitchat limits a message to 64 KiB, which limits a cluster to about 900 nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use coterie_core::types::ClusterId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::driver::GossipDriver;
use self::liveness::SuspectedNodes;
use self::pacing::GossipPacer;
pub use self::sealer::GossipSealer;
use self::socket::GossipTransport;
use crate::cpu_time::check_polls;
use crate::transport::{DiscoveredNode, Discovery, DiscoveryHealth, NodeMetadata};

mod decompression;
pub(crate) mod digest;
mod driver;
pub(crate) mod fragments;
mod liveness;
mod pacing;
mod sealer;
mod socket;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

/// The interval between gossip rounds. In each round, a node exchanges state with up to three
/// peers, or fewer if it is paced. In a three-node cluster, this was measured to use 0.1 to 0.2% of a CPU core per node.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);

/// The failure detector suspects a node once its heartbeats have been absent for this many times
/// the mean heartbeat interval.
///
/// That mean is shorter than [`GOSSIP_INTERVAL`], because other nodes also relay heartbeats. With
/// three nodes it was measured at 110 ms, so a node is suspected after 1.6 s.
const PHI_THRESHOLD: f64 = 14.0;

/// The heartbeat interval that the failure detector assumes for a newly discovered node, before it
/// has measured any. When the detector computes the mean interval, it counts this value as five
/// measurements.
///
/// As a result, a node that dies right after it is discovered is suspected after 3 s and declared
/// dead after 4 s.
const INITIAL_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// The longest gap between heartbeats that counts toward the failure detector's mean interval.
/// Longer gaps are excluded, so that a long stall does not slow down failure detection afterward.
///
/// A node counts as alive only once a gap has been sampled. The limit must therefore admit most
/// gaps in a paced cluster, where the mean gap reaches 1.9 s at the largest stride.
const MAX_SAMPLED_INTERVAL: Duration = Duration::from_secs(2);

/// The number of recent heartbeat intervals that the failure detector averages, about one minute's
/// worth.
const SAMPLING_WINDOW: usize = 500;

/// How long gossip remembers a dead node. This is kept short because digests list a dead node for
/// the first half of this time.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(15 * 60);

/// How long chitchat keeps the tombstone of a key deleted from a node's gossip state. The value has
/// no effect, because Coterie never deletes a gossip key.
const DELETED_KEY_GRACE: Duration = Duration::from_secs(3600);

/// The key under which a node publishes its metadata in its gossip state.
const METADATA_KEY: &str = "metadata";

/// The key that a node sets in its gossip state to announce that it is shutting down cleanly.
const LEAVING_KEY: &str = "leaving";

/// The settings and shared state needed to start gossip.
#[derive(Clone, Debug)]
pub struct GossipOptions {
    /// The ID of this node's cluster. Datagrams from other clusters are ignored.
    pub cluster_id: ClusterId,
    /// This node's initial metadata.
    pub metadata: NodeMetadata,
    /// The gossip generation, which distinguishes this run of the node from earlier ones. It must
    /// increase with every start of the node, so it has to be persisted. Each restart of the gossip
    /// server increments it further.
    pub generation: u64,
    /// The UDP address to listen on. The port must be explicit, because peers dial it.
    pub listen: SocketAddr,
    /// The address advertised to other nodes.
    pub advertise: SocketAddr,
    /// The nodes to gossip with first, as `host:port`: the configured seeds and previously known
    /// members. Host names are resolved again every second while this node sees no other live node.
    pub seeds: Vec<String>,
    /// Encrypts and authenticates datagrams. Shared across restarts of the gossip server.
    pub sealer: Arc<GossipSealer>,
}

/// [`Discovery`] over UDP gossip.
pub struct ChitchatDiscovery {
    metadata: watch::Sender<NodeMetadata>,
    discovered: watch::Receiver<Arc<Vec<DiscoveredNode>>>,
    health: watch::Receiver<DiscoveryHealth>,
    stop: watch::Sender<bool>,
    sealer: Arc<GossipSealer>,
    driver: Mutex<Option<JoinHandle<()>>>,
}

/// Error returned when the gossip server cannot bind its UDP socket.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for gossip on {listen}/UDP: {cause:#}")]
pub struct GossipListenError {
    listen: SocketAddr,
    cause: anyhow::Error,
}

impl ChitchatDiscovery {
    /// Starts the gossip server and its driver task.
    ///
    /// # Errors
    /// Fails if the UDP socket cannot be bound. The message includes the address.
    pub async fn start(options: GossipOptions) -> Result<ChitchatDiscovery, GossipListenError> {
        let pacer = Arc::new(GossipPacer::new(options.metadata.node_id.0));
        let handle = spawn_gossip_server(&options, &pacer).await?;
        let local = DiscoveredNode { metadata: options.metadata.clone(), alive: true };
        let (metadata, metadata_rx) = watch::channel(options.metadata.clone());
        let (discovered_tx, discovered) = watch::channel(Arc::new(vec![local]));
        let (health_tx, health) = watch::channel(DiscoveryHealth::default());
        let stop = watch::Sender::new(false);
        let sealer = Arc::clone(&options.sealer);
        let driver = GossipDriver {
            handle,
            published: serialize_metadata(&options.metadata),
            options,
            metadata: metadata_rx,
            discovered: discovered_tx,
            health: health_tx,
            pacer,
            failures: 0,
            parsed: BTreeMap::new(),
            suspicions: SuspectedNodes::default(),
            reported: BTreeSet::new(),
        };
        let driver = Mutex::new(Some(tokio::spawn(check_polls(driver.run(stop.subscribe())))));
        Ok(ChitchatDiscovery { metadata, discovered, health, stop, sealer, driver })
    }

    /// Announces to peers that this node is shutting down, then stops gossip. Idempotent.
    pub async fn stop(&self) {
        self.stop.send_replace(true);
        let driver = self.driver.lock().take();
        if let Some(driver) = driver
            && let Err(error) = driver.await
        {
            tracing::error!(%error, "the gossip task ended unexpectedly");
        }
    }
}

impl Discovery for ChitchatDiscovery {
    fn watch_discovered_nodes(&self) -> watch::Receiver<Arc<Vec<DiscoveredNode>>> {
        self.discovered.clone()
    }

    fn publish_metadata(&self, metadata: NodeMetadata) {
        self.metadata.send_if_modified(|current| std::mem::replace(current, metadata) != *current);
    }

    fn health(&self) -> DiscoveryHealth {
        let mut health = self.health.borrow().clone();
        let (rejected, problem) = self.sealer.rejected_datagram_count_and_warning();
        health.rejected = rejected;
        health.problem = health.problem.or(problem);
        health
    }
}

/// Binds the socket and starts the chitchat server.
async fn spawn_gossip_server(
    options: &GossipOptions,
    pacer: &Arc<GossipPacer>,
) -> Result<ChitchatHandle, GossipListenError> {
    let (literal, _names) = split_seeds_into_ips_and_host_names(&options.seeds);
    let node_id = options.metadata.node_id.to_string();
    let listen = options.listen;
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(node_id, options.generation, options.advertise),
        cluster_id: options.cluster_id.to_string(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: listen,
        seed_nodes: literal,
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_THRESHOLD,
            sampling_window_size: SAMPLING_WINDOW,
            max_interval: MAX_SAMPLED_INTERVAL,
            initial_interval: INITIAL_HEARTBEAT_INTERVAL,
            dead_node_grace_period: DEAD_NODE_GRACE,
        },
        marked_for_deletion_grace_period: DELETED_KEY_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    let initial_state = vec![(METADATA_KEY.to_owned(), serialize_metadata(&options.metadata))];
    let sealer = Arc::clone(&options.sealer);
    let transport = GossipTransport { sealer, pacer: Arc::clone(pacer) };
    let spawned = spawn_chitchat(config, initial_state, &transport).await;
    spawned.map_err(|cause| GossipListenError { listen, cause })
}

/// Serializes a node's metadata for gossip.
fn serialize_metadata(metadata: &NodeMetadata) -> String {
    serde_json::to_string(metadata).expect("invariant: node metadata is serializable")
}

/// Splits seeds into IP addresses and host names. Only the IP addresses are passed to chitchat. The
/// gossip driver resolves the host names itself, because chitchat would resolve them only once a
/// minute, which is too slow to find a seed that is just starting.
fn split_seeds_into_ips_and_host_names(seeds: &[String]) -> (Vec<String>, Vec<String>) {
    seeds.iter().cloned().partition(|seed| seed.parse::<SocketAddr>().is_ok())
}
