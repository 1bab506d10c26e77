//! Discovery for a node that has a generated join token, but no certificate yet.
//!
//! The node cannot be opened without a certificate, so a temporary server responds to probes on the
//! peer port. The elected node creates the CA. The others learn its fingerprint from a seed, and
//! then enroll as they would with any join token.

use std::future::pending;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock};

use coterie_core::cluster::access::join_token::{GeneratedToken, JoinToken};
use coterie_core::cluster::bootstrap::SeedClaim;
use coterie_core::types::ClusterId;
use coterie_net::peer::introduce::ClusterInfo;
use coterie_net::peer::probe::SeedStatus;
use coterie_net::peer::server::{ClusterInfoProvider, PeerServer, serve};
use coterie_net::tls::{BoxError, NodeTls, TlsOptions};
use coterie_storage::files::Files;

use crate::config::Config;
use crate::context::env::Env;
use crate::context::identity::IdentityStore;
use crate::launch::seeds::{ClaimInbox, PollOutcome, SEED_RETRY_INTERVAL, SeedPoller, WaitLog};
use crate::replica::local::load_or_create_identity;

/// The resources of a node that has locked its data directory, but has not been opened yet.
pub(super) struct UnopenedNode<'a> {
    pub(super) env: &'a dyn Env,
    pub(super) files: &'a Arc<dyn Files>,
    pub(super) peer_listener: &'a TcpListener,
}

impl UnopenedNode<'_> {
    /// Loads the node's identity, or durably creates it.
    pub(super) fn open_identity(&self) -> Result<Arc<IdentityStore>, BoxError> {
        let identity = load_or_create_identity(self.env, &**self.files, None)?;
        Ok(Arc::new(IdentityStore::new(Arc::clone(self.files), identity)?))
    }

    /// Polls the seeds until there is a cluster to join, and returns a complete token for it.
    /// Returns `None` if this node must bootstrap the cluster instead.
    pub(super) async fn discover_cluster(
        &self,
        config: &Config,
        identity: &Arc<IdentityStore>,
        token: GeneratedToken,
    ) -> Result<Option<JoinToken>, BoxError> {
        if config.seeds.is_empty() {
            let remedy = "a generated join token contains no addresses; add --seeds, or add \
                          --secure to bootstrap a cluster with this node alone";
            return if config.enrollment.secure { Ok(None) } else { Err(remedy.into()) };
        }
        let listener = tokio::net::TcpListener::from_std(self.peer_listener.try_clone()?)?;
        let tls = NodeTls::open(TlsOptions::default())?;
        let claims = Arc::<ClaimInbox>::default();
        let responder = ProbeResponder {
            identity: Arc::clone(identity),
            token: token.clone(),
            claims: Arc::clone(&claims),
            encrypts_data: config.encryption_key_file.is_some(),
        };
        let server = PeerServer::new(Arc::new(responder));
        let poller = SeedPoller {
            config,
            env: self.env,
            identity,
            tls: &tls,
            token: Some(&token),
            claims: &claims,
            listening_since: self.env.now(),
            survivor: OnceLock::new(),
        };
        tokio::select! { biased;
            found = poll_until_decided(&poller, &token) => Ok(found),
            () = serve(listener, server, Arc::clone(&tls), pending()) => {
                unreachable!("the server has no shutdown signal")
            }
        }
    }
}

async fn poll_until_decided(poller: &SeedPoller<'_>, token: &GeneratedToken) -> Option<JoinToken> {
    let mut log = WaitLog::default();
    loop {
        match poller.poll().await {
            PollOutcome::Elected => return None,
            PollOutcome::Found(seeds) => {
                if let Some(ca_fingerprint) = seeds.iter().find_map(|seed| seed.ca_fingerprint) {
                    let members = seeds.iter().map(|seed| seed.client_address).collect();
                    return Some(JoinToken { ca_fingerprint, secret: token.secret, members });
                }
                log.report("the cluster has no built-in CA; start this node without a join token");
            }
            PollOutcome::Wait(reason) => log.report(&reason),
        }
        tokio::time::sleep(SEED_RETRY_INTERVAL).await;
    }
}

/// Reports this node's ballot to the other new nodes.
struct ProbeResponder {
    identity: Arc<IdentityStore>,
    token: GeneratedToken,
    claims: Arc<ClaimInbox>,
    encrypts_data: bool,
}

impl ClusterInfoProvider for ProbeResponder {
    fn cluster_info(&self, _caller: Option<SocketAddr>) -> Option<ClusterInfo> {
        None
    }

    fn seed_status(&self) -> Option<SeedStatus> {
        let ballot = self.identity.get().ballot()?;
        Some(SeedStatus::New { ballot, encrypts_data: self.encrypts_data })
    }

    fn requires_tls(&self) -> bool {
        true
    }

    fn on_claim(&self, claim: SeedClaim, _is_authenticated: bool) -> Option<ClusterId> {
        // A survivor may have joined with another token, and this node cannot verify its certificate.
        // A forged claim can only keep a new cluster from starting.
        self.claims.push(claim);
        None
    }

    fn generated_token(&self) -> Option<&GeneratedToken> {
        Some(&self.token)
    }
}
