//! Node discovery by gossip: chitchat's scuttlebutt and phi-accrual detector behind [`Discovery`].
//!
//! Each node publishes its facts as one small JSON value under its id. A restart counts as a new
//! generation; of several generations of one node only the highest counts. A node that stops in
//! order says so first, so that nobody has to wait for the failure detector.
//!
//! Some datagrams end chitchat's server, and some change what it says of this very node. Then it is
//! started anew, in a new generation, which others take for the truth.
//!
//! Caveats: gossip is neither encrypted nor authenticated in a cluster that checks no rights, and a
//! node is forgotten by it some minutes after its death; so nothing about ownership is derived from
//! it (`docs/design/membership.md`, "Gossip"). A node that restarts under the same generation stays
//! invisible.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
    spawn_chitchat,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::driver::Driver;
pub(crate) use self::sealer::Sealer;
use self::sightings::Doubts;
use self::socket::SealedTransport;
use crate::net::transport::{Condition, Discovery, NodeFacts, Sighting};
use crate::types::ClusterId;

mod driver;
mod sealer;
mod sightings;
mod socket;
#[cfg(test)]
pub(crate) mod tests;
mod unpacking;

/// How often a node gossips, to up to three others at once. Measured at 1 to 2 ms of CPU per
/// second and node in a cluster of three.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);

/// Silence, in mean intervals between heartbeats, from which on a node is doubted. Heartbeats also
/// come by way of others: measured every 110 ms among three nodes, so after 1.6 s.
const PHI_DOUBTED: f64 = 14.0;

/// The mean interval that the detector assumes before it has seen many (it weighs this as five
/// samples). With it a node that dies right after it appeared is doubted after 3 s, dead after 4.
const INITIAL_INTERVAL: Duration = Duration::from_millis(200);

/// Longer pauses between heartbeats are not averaged in: a machine that was busy for a while must
/// not make the detector slow for the next minute.
const COUNTED_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Heartbeats that the mean is taken over: about a minute.
const SAMPLES: usize = 500;

/// How long gossip remembers a dead node. Short, since dead generations grow every datagram.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(15 * 60);

/// How long a deleted key is remembered. Nothing is ever deleted.
const DELETED_KEY_GRACE: Duration = Duration::from_secs(3600);

const FACTS_KEY: &str = "facts";

/// The key that a node sets when it stops in order.
const LEAVING_KEY: &str = "leaving";

#[derive(Clone, Debug)]
pub(crate) struct GossipOptions {
    /// Datagrams of other clusters are ignored.
    pub(crate) cluster_id: ClusterId,
    /// The facts that this node first tells about itself.
    pub(crate) facts: NodeFacts,
    /// Must be higher at each start of the node: keep it on disk. Gossip that is started anew
    /// takes the next one.
    pub(crate) generation: u64,
    /// Where to listen, UDP. The port must be given: it is the one that peers dial.
    pub(crate) listen: SocketAddr,
    /// Where others reach this node.
    pub(crate) advertise: SocketAddr,
    /// `host:port` of nodes to gossip with at first: seeds, and members known from before. Names
    /// are resolved again and again while this node is alone.
    pub(crate) seeds: Vec<String>,
    /// Keeps others out. It outlives gossip that is started anew.
    pub(crate) sealer: Arc<Sealer>,
}

/// [`Discovery`] over UDP gossip.
pub(crate) struct ChitchatDiscovery {
    facts: watch::Sender<NodeFacts>,
    sightings: watch::Receiver<Arc<Vec<Sighting>>>,
    condition: watch::Receiver<Condition>,
    stop: watch::Sender<bool>,
    sealer: Arc<Sealer>,
    driver: Mutex<Option<JoinHandle<()>>>,
}

impl ChitchatDiscovery {
    /// # Errors
    /// Says on which address it cannot listen, and why.
    pub(crate) async fn start(options: GossipOptions) -> Result<ChitchatDiscovery, String> {
        let handle = spawn(&options).await?;
        let alone = Sighting { facts: options.facts.clone(), alive: true };
        let (publish, facts) = watch::channel(options.facts.clone());
        let (sightings, seen) = watch::channel(Arc::new(vec![alone]));
        let (condition, told) = watch::channel(Condition::default());
        let stop = watch::Sender::new(false);
        let sealer = Arc::clone(&options.sealer);
        let driver = Driver {
            handle,
            told: written(&options.facts),
            options,
            facts,
            sightings,
            condition,
            failures: 0,
            doubts: Doubts::default(),
            reported: BTreeSet::new(),
        };
        let driver = Mutex::new(Some(tokio::spawn(driver.run(stop.subscribe()))));
        let facts = publish;
        let sightings = seen;
        let condition = told;
        Ok(ChitchatDiscovery { facts, sightings, condition, stop, sealer, driver })
    }

    /// Tells the others, then stops. Idempotent.
    pub(crate) async fn stop(&self) {
        self.stop.send_replace(true);
        let driver = self.driver.lock().take();
        if let Some(driver) = driver
            && let Err(error) = driver.await
        {
            tracing::error!(%error, "the gossip driver ended abnormally");
        }
    }
}

impl Discovery for ChitchatDiscovery {
    fn sightings(&self) -> watch::Receiver<Arc<Vec<Sighting>>> {
        self.sightings.clone()
    }

    fn publish(&self, facts: NodeFacts) {
        self.facts.send_if_modified(|current| {
            let changed = *current != facts;
            *current = facts;
            changed
        });
    }

    fn condition(&self) -> Condition {
        let mut condition = self.condition.borrow().clone();
        let (refused, trouble) = self.sealer.refusals();
        condition.refused = refused;
        condition.trouble = condition.trouble.or(trouble);
        condition
    }
}

/// Binds the socket and has chitchat gossip.
async fn spawn(options: &GossipOptions) -> Result<ChitchatHandle, String> {
    let (literal, _names) = split_seeds(&options.seeds);
    let node_id = options.facts.node_id.to_string();
    let listen = options.listen;
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(node_id, options.generation, options.advertise),
        cluster_id: options.cluster_id.to_string(),
        gossip_interval: GOSSIP_INTERVAL,
        listen_addr: listen,
        seed_nodes: literal,
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_DOUBTED,
            sampling_window_size: SAMPLES,
            max_interval: COUNTED_INTERVAL_MAX,
            initial_interval: INITIAL_INTERVAL,
            dead_node_grace_period: DEAD_NODE_GRACE,
        },
        marked_for_deletion_grace_period: DELETED_KEY_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V0,
    };
    let first = vec![(FACTS_KEY.to_owned(), written(&options.facts))];
    let spawned =
        spawn_chitchat(config, first, &SealedTransport(Arc::clone(&options.sealer))).await;
    spawned.map_err(|error| format!("cannot listen for gossip on {listen}/UDP: {error:#}"))
}

/// A node's facts as gossip carries them.
fn written(facts: &NodeFacts) -> String {
    serde_json::to_string(facts).expect("invariant: facts are plain values under fixed names")
}

/// Literal addresses, which chitchat keeps, and names, which the driver resolves: chitchat would
/// look a name up once a minute only, too late for one that a starting machine registers.
fn split_seeds(seeds: &[String]) -> (Vec<String>, Vec<String>) {
    seeds.iter().cloned().partition(|seed| seed.parse::<SocketAddr>().is_ok())
}
