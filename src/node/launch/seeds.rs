//! Discovery of the cluster through the seeds. Drives the
//! [election of the bootstrap node](coterie_core::cluster::bootstrap).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coterie_core::cluster::access::join_token::GeneratedToken;
use coterie_core::cluster::bootstrap::{
    ElectionStep, SeedBallot, SeedClaim, Survivor, SurvivorSearch, next_step,
};
use coterie_core::types::{Moment, Sha256};
use coterie_net::peer::introduce::{SeedError, with_seed_timeout};
use coterie_net::peer::probe::{SeedStatus, probe_seed};
use coterie_net::tls::NodeTls;
use coterie_storage::identity::NodeIdentity;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::net::{UdpSocket, lookup_host};

use crate::config::{AdvertiseSource, Config};
use crate::context::env::{Env, run_blocking};
use crate::context::identity::IdentityStore;
use crate::replica::encryption::ENCRYPTION_KEY_REQUIRED;

/// Timeout of a request to one seed.
pub(super) const SEED_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of a DNS lookup. It is long enough for the resolver to try a second name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);

/// Delay between polls of the seeds.
pub(super) const SEED_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A node with seeds never bootstraps alone, even if their names resolve only to the node itself.
pub(super) const MIN_VOTERS: usize = 2;

/// Maximum number of reasons that a [`WaitLog`] remembers.
const MAX_LOGGED_REASONS: usize = 64;

/// Maximum number of senders whose claims wait in a [`ClaimInbox`].
const MAX_PENDING_CLAIMS: usize = 16;

/// The claims that this node has received and not yet compared with its seeds.
#[derive(Default)]
pub(super) struct ClaimInbox {
    claims: Mutex<BTreeMap<SocketAddr, SeedClaim>>,
}

impl ClaimInbox {
    pub(super) fn push(&self, claim: SeedClaim) {
        let mut claims = self.claims.lock();
        if claims.len() < MAX_PENDING_CLAIMS {
            claims.insert(claim.sender.address, claim);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.claims.lock().is_empty()
    }

    /// Empties the inbox, and returns its claims.
    pub(super) fn take(&self) -> impl Iterator<Item = SeedClaim> + use<> {
        std::mem::take(&mut *self.claims.lock()).into_values()
    }

    /// Empties the inbox, and returns the senders of the claims that cover `seeds`.
    pub(super) fn take_survivors(&self, seeds: &BTreeSet<SocketAddr>) -> Vec<Survivor> {
        self.take().filter(|claim| claim.covers(seeds)).map(|claim| claim.sender).collect()
    }
}

/// The current addresses of a node's seeds.
#[derive(Default)]
pub(super) struct ResolvedSeeds {
    /// The addresses of all seeds, except for the node's own.
    pub(super) others: BTreeSet<SocketAddr>,
    /// Whether the node is one of its own seeds.
    pub(super) includes_local: bool,
    /// The seeds that could not be resolved.
    pub(super) failures: Vec<SeedBallot>,
    /// The number of different nodes that the seeds must lead to.
    min_nodes: usize,
}

impl ResolvedSeeds {
    pub(super) async fn resolve(config: &Config) -> ResolvedSeeds {
        let lookups = join_all(config.seeds.iter().map(|seed| resolve_seed(seed, config))).await;
        let mut by_seed: Vec<BTreeSet<SocketAddr>> = Vec::new();
        let mut failures = Vec::new();
        for (seed, lookup) in config.seeds.iter().cloned().zip(lookups) {
            match lookup {
                Ok(addresses) => by_seed.push(addresses.into_iter().collect()),
                Err(error) => failures.push(SeedBallot { seed, ballot: Err(error.to_string()) }),
            }
        }
        let all = || by_seed.iter().flatten().copied();
        ResolvedSeeds {
            others: all().filter(|address| !is_local(*address, config)).collect(),
            includes_local: all().any(|address| is_local(address, config)),
            failures,
            min_nodes: count_required_nodes(&by_seed),
        }
    }
}

/// Returns how many different nodes must be among seeds with these addresses.
///
/// Each seed counts, because stale DNS records can lead two seeds to one node, and hide a node that
/// has data. The exception is a name for a whole group that includes another seed, such as a headless
/// Service in Kubernetes.
fn count_required_nodes(by_seed: &[BTreeSet<SocketAddr>]) -> usize {
    let is_group = |seed: &BTreeSet<SocketAddr>| {
        by_seed.iter().any(|other| other.len() < seed.len() && other.is_subset(seed))
    };
    by_seed.iter().filter(|seed| !is_group(seed)).count()
}

/// Logs each distinct reason why the node cannot join its cluster once.
#[derive(Default)]
pub(super) struct WaitLog(BTreeSet<String>);

impl WaitLog {
    pub(super) fn report(&mut self, reason: &str) {
        if self.0.len() >= MAX_LOGGED_REASONS {
            self.0.clear();
        }
        if self.0.insert(reason.to_owned()) {
            tracing::info!("cannot join the cluster yet: {reason}");
        }
    }
}

/// A seed that belongs to a cluster.
pub(super) struct ClusterSeed {
    pub(super) peer_address: SocketAddr,
    pub(super) client_address: SocketAddr,
    pub(super) ca_fingerprint: Option<Sha256>,
}

/// The result of one poll of the seeds.
pub(super) enum PollOutcome {
    /// This node was elected, and must create the cluster.
    Elected,
    /// These seeds belong to a cluster. Never empty.
    Found(Vec<ClusterSeed>),
    /// The node must poll again, for this reason.
    Wait(String),
}

/// Polls the seeds of a node that has not joined a cluster.
pub(super) struct SeedPoller<'a> {
    pub(super) config: &'a Config,
    pub(super) env: &'a dyn Env,
    pub(super) identity: &'a Arc<IdentityStore>,
    pub(super) tls: &'a NodeTls,
    /// Authenticates the seeds while this node has no certificate.
    pub(super) token: Option<&'a GeneratedToken>,
    pub(super) claims: &'a ClaimInbox,
    /// When the peer port started to receive claims.
    pub(super) listening_since: Moment,
    /// The first survivor that claimed the seeds. It is remembered until the node restarts, so that
    /// the seeds do not bootstrap a cluster while that survivor restarts or is being recovered.
    pub(super) survivor: OnceLock<Survivor>,
}

impl SeedPoller<'_> {
    /// Probes every address of every seed, and takes the next step in the election if none of them
    /// belongs to a cluster.
    pub(super) async fn poll(&self) -> PollOutcome {
        let resolved = ResolvedSeeds::resolve(self.config).await;
        let addresses = &resolved.others;
        let mut ballots = resolved.failures.clone();
        let probe = |&seed| probe_seed(seed, self.tls.peer_connector(), self.token, SEED_TIMEOUT);
        let probes: Vec<_> = addresses.iter().map(probe).collect();
        let mut found = Vec::new();
        for (&peer_address, status) in addresses.iter().zip(join_all(probes).await) {
            let seed = peer_address.to_string();
            match status {
                Ok(SeedStatus::InCluster { ca_fingerprint, client_address }) => {
                    found.push(ClusterSeed { peer_address, client_address, ca_fingerprint });
                }
                // This node could win, and store the CA key and its replicas in plaintext. Treating
                // the seed as missing stops it from voting, and leaves all earlier votes valid.
                Ok(SeedStatus::New { encrypts_data: true, .. })
                    if self.config.requires_unencrypted_cluster() =>
                {
                    let ballot = Err(format!("{seed}: {ENCRYPTION_KEY_REQUIRED}"));
                    ballots.push(SeedBallot { seed, ballot });
                }
                Ok(SeedStatus::New { ballot, .. }) => {
                    ballots.push(SeedBallot { seed, ballot: Ok(ballot) })
                }
                Err(error) => ballots.push(SeedBallot { seed, ballot: Err(error.to_string()) }),
            }
        }
        if found.is_empty() {
            self.advance_election(ballots, &resolved).await
        } else {
            PollOutcome::Found(found)
        }
    }

    async fn advance_election(
        &self,
        seeds: Vec<SeedBallot>,
        resolved: &ResolvedSeeds,
    ) -> PollOutcome {
        let Some(local) = self.identity.get().ballot() else {
            let errors = seeds.into_iter().filter_map(|seed| seed.ballot.err());
            let errors: String = errors.map(|error| format!("; {error}")).collect();
            return PollOutcome::Wait(format!(
                "waiting for a seed that is a member{errors}; if {} are not the members' addresses \
                 as seen from this machine, correct their --peer-listen or --peer-advertise, and \
                 restart this node with --seeds",
                self.config.seeds.join(", ")
            ));
        };
        let expected = self.config.expected_nodes.unwrap_or(0) as usize;
        let required = expected.max(resolved.min_nodes).max(MIN_VOTERS);
        match next_step(local, &seeds, required, self.search_for_survivor(resolved)) {
            Ok(ElectionStep::Bootstrap { voters }) => {
                // The node may restart before the new cluster's state is durable.
                let store = Arc::clone(self.identity);
                let record = move || store.update(|it| it.bootstrap_voters = voters);
                match run_blocking(self.env, record).await {
                    Ok(()) => PollOutcome::Elected,
                    Err(error) => PollOutcome::Wait(format!("cannot record the election: {error}")),
                }
            }
            Ok(ElectionStep::Vote(candidate)) => {
                let store = Arc::clone(self.identity);
                let vote = move || store.update(|it| it.bootstrap_vote = Some(candidate));
                PollOutcome::Wait(match run_blocking(self.env, vote).await {
                    Ok(()) => format!("voted for {candidate} as the bootstrap node"),
                    Err(error) => format!("cannot vote for a bootstrap node: {error}"),
                })
            }
            Err(wait) => PollOutcome::Wait(wait.to_string()),
        }
    }

    fn search_for_survivor(&self, seeds: &ResolvedSeeds) -> SurvivorSearch {
        // An unrelated cluster's claim could cover an incomplete list.
        if seeds.failures.is_empty()
            && let Some(survivor) = self.claims.take_survivors(&seeds.others).first()
        {
            self.survivor.get_or_init(|| *survivor);
        }
        match self.survivor.get() {
            Some(survivor) => SurvivorSearch::Found(*survivor),
            None => SurvivorSearch::NoneFor(self.env.now().since(self.listening_since)),
        }
    }
}

/// Returns whether `address` is known to refer to this node. Many systems resolve their own host
/// name to a loopback address, on which the node may not listen.
fn is_local(address: SocketAddr, config: &Config) -> bool {
    let local = config.peer_address();
    let is_own_host = address.ip().is_loopback() && !local.ip().is_loopback();
    address == local || (is_own_host && address.port() == local.port())
}

/// Returns the addresses of a seed. If it has both IPv4 and IPv6 addresses, as `localhost` does,
/// returns those of the family that this node uses.
async fn resolve_seed(seed: &str, config: &Config) -> Result<Vec<SocketAddr>, SeedError> {
    let lookup = async { Ok(lookup_host(seed).await?.collect()) };
    let addresses: Vec<SocketAddr> = with_seed_timeout(seed, LOOKUP_TIMEOUT, lookup).await?;
    let is_ipv4 = config.peer_address().is_ipv4();
    let (same_family, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv4() == is_ipv4);
    Ok(if same_family.is_empty() { others } else { same_family })
}

/// Completes the advertised addresses whose IP address is unspecified. A node that listens on all
/// interfaces uses the IP address from which it reaches its seeds, and waits until there is a route.
pub(super) async fn infer_advertised_addresses(
    config: &mut Config,
    identity: Option<&NodeIdentity>,
) {
    let peer = config.peer_address();
    if peer.ip().is_unspecified() {
        let has_default_name = config.name == config.default_name();
        // A member uses the stored addresses, so that it can restart while DNS is unavailable.
        let members = identity.iter().flat_map(|identity| identity.members.iter());
        let members: Vec<String> = members.map(|(_, it)| it.peer_address.to_string()).collect();
        let ip = match config.peer_listen.ip() {
            any if any.is_unspecified() => wait_for_route(&members, config).await,
            ip => ip,
        };
        config.peer_advertise = Some(SocketAddr::new(ip, peer.port()));
        if has_default_name {
            config.name = config.default_name();
        }
    }
    let client = config.advertise.unwrap_or(config.listen);
    if client.ip().is_unspecified() {
        config.advertise_source = match config.advertise {
            Some(_) => AdvertiseSource::LocalName,
            None => AdvertiseSource::Default,
        };
        let listen = Some(config.listen.ip()).filter(|ip| !ip.is_unspecified());
        let ip = listen.unwrap_or(config.peer_address().ip());
        config.advertise = Some(SocketAddr::new(ip, client.port()));
    }
}

/// Returns the source address of the route to the stored `members`, or to the seeds if there are no
/// other members. It is a loopback address only if all of them are on loopback.
async fn wait_for_route(members: &[String], config: &Config) -> IpAddr {
    let mut log = WaitLog::default();
    loop {
        let seeds = if members.len() > 1 { members.to_vec() } else { config.cluster_addresses() };
        if seeds.is_empty() {
            log.report(
                "cannot derive --peer-advertise until --join-token-file contains a token from \
                 `coterie token create --join`",
            );
        }
        let mut loopback = Vec::new();
        for seed in &seeds {
            match source_address(seed, config).await {
                Ok(ip) if ip.is_loopback() => loopback.push(ip),
                Ok(ip) => return ip,
                Err(error) => log.report(&format!(
                    "cannot derive --peer-advertise from the route to {seed}: {error}"
                )),
            }
        }
        if let Some(ip) = loopback.first().filter(|_| loopback.len() == seeds.len()) {
            return *ip;
        }
        tokio::time::sleep(SEED_RETRY_INTERVAL).await;
    }
}

async fn source_address(seed: &str, config: &Config) -> io::Result<IpAddr> {
    // Connecting a UDP socket selects a route without sending a packet.
    let socket = UdpSocket::bind((config.peer_listen.ip(), 0)).await?;
    socket.connect(seed).await?;
    Ok(socket.local_addr()?.ip().to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_for_a_group_of_seeds_requires_no_further_node() {
        let count = |seeds: &[&[u16]]| {
            let address = |port: &u16| SocketAddr::from(([127, 0, 0, 1], *port));
            let by_seed: Vec<BTreeSet<SocketAddr>> =
                seeds.iter().map(|ports| ports.iter().map(address).collect()).collect();
            count_required_nodes(&by_seed)
        };
        assert_eq!(count(&[&[1], &[2], &[3], &[1, 2, 3]]), 3);
        assert_eq!(count(&[&[1], &[2], &[2]]), 3);
        assert_eq!(count(&[&[1, 2], &[3, 4]]), 2);
    }
}
