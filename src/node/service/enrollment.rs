//! Issues node certificates from the cluster's built-in CA. Only members that hold the CA key can
//! sign.
//!
//! * A new node presents the secret of a join token. The system group tracks which nodes have used
//!   the token.
//! * The system group records the public key of each certificate before the certificate is issued.
//!   A member is authenticated by that recorded key, not just by the name in its certificate,
//!   because anyone who holds the CA key could sign a certificate with a member's name.
//! * A member renews its certificate by presenting its current one. A voter of the system group,
//!   or any member of a small cluster, also receives the CA key when it renews. The CA key therefore
//!   survives the loss of the bootstrap node, even though it is not in the replicated state.
//! * Each member gossips which CA keys it can read, so that health checks count the actual copies.
//! * A member without the CA key forwards a new node's request to the other members.
//! * The leader of the system group rotates the CA when an operator requests it.
//!
//! A node that starts at a new address renews once all members are up. While only one of several
//! members has the CA key, the status and the stop check count its loss as an outage of `system`; a
//! member that leaves waits until another has the key, and removing the last holder needs
//! `--force`. A rotation needs the old key, which cross-signs the new CA.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::cluster::access::join_token::JoinToken;
use coterie_core::cluster::access::{
    AccessCommand, AccessError, CaState, Caller, DEFAULT_JOIN_AND_LOGIN_TTL_MS,
    DEFERRED_EXPIRY_VERSION, DenyEntry, JoinTokenRecord, NODE_PREFIX,
};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::voters::MAX_VOTERS;
use coterie_core::kv::RequestError;
use coterie_core::types::{GroupId, NodeId, Sha256, random_bytes};
use coterie_net::connections::RemoteIdentity;
use coterie_net::peer::enrollment::{EnrollError, request_certificate};
use coterie_net::tls::NodeTls;
use coterie_net::tls::ca::{
    CertificateAuthority, CertificateRequest, IssuedCertificate, NODE_CERT_VALIDITY, NodeDnsName,
};
use coterie_net::tls::key_dir::{KeyDir, PendingKey};
use coterie_net::tls::peer_certificate::PeerCertificate;
use coterie_proto::v1::Activity;
use serde_json::json;

use crate::config::Config;
use crate::context::audit::{AuditEvent, OUTCOME_REJECTED};
use crate::context::env::run_blocking;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::replica::encryption::ENCRYPTION_KEY_REQUIRED;
use crate::service::access::{AccessService, is_member_certificate, node_audit_name};
use crate::service::audit::AuditService;
use crate::service::cluster::ClusterService;
use crate::service::endpoints::addresses::ClientAddresses;
use crate::service::raft_admin::RaftAdminService;

/// How far a node's clock may be ahead of the members' clocks when it signs a certificate: half of
/// the day by which certificates are backdated.
const MAX_SIGNING_CLOCK_LEAD_MS: u64 = 12 * 3600 * 1000;

/// Default number of nodes that can join with one token.
const DEFAULT_TOKEN_USES: u32 = 2;

/// Maximum number of member addresses embedded in a join token.
const MAX_TOKEN_MEMBERS: usize = 5;

/// The cause and the remedies if the built-in CA cannot be used.
const CA_KEY_MISSING: &str = "no running member has the CA key; start a member that has it, put a copy of keys/ca.key \
     into a member's data directory, or restart all nodes with your own certificates (see \
     docs/how-to/secure-a-cluster.md)";

/// Creates join tokens, issues and renews node certificates, and rotates the built-in CA.
pub struct EnrollmentService {
    pub(super) config: Arc<Config>,
    pub(super) local: Arc<LocalNode>,
    pub(super) tls: Arc<NodeTls>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) access: Arc<AccessService>,
    pub(super) audit: Arc<AuditService>,
    pub(super) raft: Arc<RaftAdminService>,
}

impl EnrollmentService {
    /// Creates a join token that admits up to `nodes` nodes and expires after `ttl_ms`, or else 30
    /// minutes. If `nodes` is 0, the token admits two nodes.
    ///
    /// The token becomes invalid before its expiry if its creator loses the permission to create
    /// tokens. If `caller` is `None`, this node is recorded as the creator.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the cluster has no built-in CA. Otherwise the same as
    /// [`ClusterService::propose`].
    pub async fn create_join_token(
        &self,
        nodes: u32,
        ttl_ms: Option<u64>,
        caller: Option<&Caller>,
    ) -> Result<JoinToken, RequestError> {
        let local_id = self.local_node_name()?.node;
        let creator = match caller {
            Some(_) => self.access.caller_name(caller).ok_or(AccessError::MissingCredentials)?,
            None => format!("{NODE_PREFIX}{local_id}"),
        };
        let ca_fingerprint =
            self.config.key_dir().ca_fingerprint().map_err(RequestError::not_serving)?;
        let secret: [u8; 32] = random_bytes(|| self.local.env.random());
        let created_ms = self.local.clock.ttl_start_ms();
        let ttl_ms = ttl_ms.unwrap_or(DEFAULT_JOIN_AND_LOGIN_TTL_MS);
        let expires_ms = Some(created_ms.saturating_add(ttl_ms));
        let max_nodes = if nodes == 0 { DEFAULT_TOKEN_USES } else { nodes };
        let record = JoinTokenRecord {
            created_ms,
            expires_ms,
            max_nodes,
            used_by: Default::default(),
            creator,
        };
        let hash = Sha256::digest(&secret);
        self.access.apply_access_command(AccessCommand::AddJoinToken { hash, record }).await?;
        let local_address = self.cluster.initial_gossip_metadata().client_address;
        let state = self.cluster.require_system_state()?;
        let others = state.members().values().map(|record| record.member.client_address);
        let addresses = ClientAddresses::new(&self.cluster, caller);
        let mut members = addresses.for_join_token(local_address, others);
        members.truncate(MAX_TOKEN_MEMBERS);
        Ok(JoinToken { ca_fingerprint, secret, members })
    }

    /// Starts the 30 minutes after which the generated join token expires, if the cluster has
    /// formed and this node leads the system group.
    pub(crate) async fn limit_generated_token(&self) -> Result<(), RequestError> {
        let Some(attached) = self.cluster.attached() else { return Ok(()) };
        let Some(state) = self.cluster.system_state() else { return Ok(()) };
        let unlimited = state.access().join_tokens().find(|(_, token)| token.expires_ms.is_none());
        let Some(hash) = unlimited.map(|(hash, _)| *hash) else { return Ok(()) };
        let leader = attached.groups.gateway.known_leader_of(GroupId::SYSTEM);
        if state.formation_progress().is_some()
            || state.version() < DEFERRED_EXPIRY_VERSION
            || leader != Some(attached.ownership.local_id)
        {
            return Ok(());
        }
        let expires_ms = self.local.clock.ttl_start_ms() + DEFAULT_JOIN_AND_LOGIN_TTL_MS;
        let command = AccessCommand::SetJoinTokenExpiry { hash, expires_ms };
        self.access.commit_access_command(command).await
    }

    /// Handles a node's certificate request and records the outcome in the audit log.
    pub async fn enroll_node_and_audit(
        &self,
        request: CertificateRequest,
        peer: &RemoteIdentity,
    ) -> Result<IssuedCertificate, RequestError> {
        let (address, certificate) = peer;
        let mut audit_event = self.audit.log().map(|log| {
            let hash = Sha256::digest(&request.secret);
            let state = self.cluster.system_state();
            let is_known = state.is_some_and(|state| state.access().join_token(&hash).is_some());
            let mut audit_event = AuditEvent::new(log, "Enroll", *address);
            audit_event.user = self
                .access
                .is_node_certificate(certificate)
                .then(|| node_audit_name(&certificate.names));
            audit_event.request = Some(json!({
                "node_id": request.node.to_string(),
                "addresses": request.addresses,
                "join_token": is_known.then(|| hash.short_id()),
            }));
            audit_event
        });
        if let Some(audit_event) = &mut audit_event {
            audit_event.admit()?;
        }
        let outcome = self.issue_node_certificate(request, certificate).await;
        if let Some(mut audit_event) = audit_event {
            audit_event.set_outcome(outcome.as_ref().err());
            if outcome.is_err() && audit_event.user.is_none() {
                // Mark the event as a rejection. The audit log rate-limits rejections, so
                // unauthenticated clients cannot flood it.
                audit_event.outcome = Some(OUTCOME_REJECTED);
            }
        }
        outcome
    }

    /// Issues a certificate, either to a new node that presented a join token or to a member that
    /// presented its current certificate.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] and [`RequestError::Rejected`] are permanent, so the request
    /// should not be retried. Other errors mean that this node cannot handle the request right now.
    pub(crate) async fn issue_node_certificate(
        &self,
        request: CertificateRequest,
        certificate: &PeerCertificate,
    ) -> Result<IssuedCertificate, RequestError> {
        let local_name = self.local_node_name()?;
        let state = self.cluster.require_system_state()?;
        if self.access.is_node_on_deny_list(request.node) {
            return Err(RequestError::not_serving(
                "the requesting node is on this node's deny list",
            ));
        }
        let requester = NodeDnsName::from_certificate_names(&certificate.names);
        let requester = requester.filter(|name| is_member_certificate(&state, *name, certificate));
        let is_member = requester.is_some_and(|requester| requester.node == request.node);
        if request.secret.is_empty() && !is_member {
            // The requester may be a new member that this node has not learned about yet. Return a
            // retryable error, so that the requester tries another node.
            let reason = "the certificate does not belong to a known member, and no join token was \
                 provided";
            return Err(RequestError::not_serving(reason));
        }
        if !is_member {
            self.check_new_node(&state, &request)?;
        }
        let ca_state = state.access().ca_state();
        let Some(ca) = self.load_ca(local_name, &ca_state.current).await else {
            return match requester {
                None => self.request_certificate_from_peers(&request).await,
                // This node cannot sign without the CA key. Unlike a new node's request, a member's
                // renewal is not forwarded, because the member tries the other nodes itself.
                Some(_) => Err(RequestError::not_serving("this node does not hold the CA key")),
            };
        };
        self.check_clock_before_signing()?;
        // Sign before consuming the join token, so that a malformed request does not use it up.
        let signed = ca.issue_certificate(&request);
        let mut issued = signed.map_err(|error| {
            RequestError::invalid_field(
                "public key",
                format!("cannot issue a node certificate: {error}"),
            )
        })?;
        issued.certificate += &ca_state.certificate_chain();
        issued.ca_certificates = ca_state.trusted_certs();
        let key = issued.key_hash().ok_or_else(|| {
            RequestError::invalid_field(
                "public key",
                "cannot issue a node certificate: the signed certificate contains no readable \
                 public key",
            )
        })?;
        let CertificateRequest { node, secret, .. } = &request;
        let node = *node;
        let hash = Sha256::digest(secret);
        let now_ms = self.local.env.wall_ms();
        // Record the public key in the system state before returning the certificate, so that other
        // members recognize the requester as soon as it connects with the new certificate.
        self.access
            .commit_access_command(match certificate.key_hash.filter(|_| is_member) {
                Some(current_key) => {
                    AccessCommand::ChangeNodeKey { node, presented: current_key, key }
                }
                None => AccessCommand::RedeemJoinToken { hash, node, now_ms, key },
            })
            .await?;
        // Before sending the CA's private key, record in the system state that the requester has it.
        if is_member && self.should_hold_ca_key(request.node, &state).await {
            if let Some(next) = ca_state.with_key_holder(request.node) {
                // This update fails if another voter was concurrently recorded as a holder of the
                // CA key. The requester then retries its certificate request.
                self.set_ca_state(next).await.map_err(RequestError::not_serving)?;
            }
            issued.ca_keys = Some(ca.keys);
        }
        let local_address = self.cluster.initial_gossip_metadata().peer_address;
        let others = state.members().values().map(|record| record.member.peer_address);
        let seeds =
            [local_address].into_iter().chain(others.filter(|address| *address != local_address));
        issued.seeds = seeds.map(|address| address.to_string()).collect();
        Ok(issued)
    }

    /// Checks that a new node has a valid join token, and would not store in plaintext what this
    /// node encrypts. That includes the private key of the requested certificate.
    fn check_new_node(
        &self,
        state: &SystemState,
        request: &CertificateRequest,
    ) -> Result<(), RequestError> {
        let now_ms = self.local.env.wall_ms();
        check_join_token(state, &self.local.identity.deny_list(), request, now_ms)?;
        if request.requires_unencrypted_cluster && self.config.encryption_key_file.is_some() {
            return Err(RequestError::Rejected { reason: ENCRYPTION_KEY_REQUIRED.to_owned() });
        }
        Ok(())
    }

    /// Renews this node's certificate if necessary.
    ///
    /// A renewal is necessary when less than a third of the certificate's validity period remains,
    /// or when the CAs or the node's addresses have changed. Also fetches the CA key if this node
    /// should hold it.
    pub(crate) async fn renew_certificate_if_needed(&self) -> Result<(), RequestError> {
        let local_name = self.local_node_name()?;
        self.check_clock_before_signing()?;
        self.reissue_certificate_if_not_valid().await?;
        let time_left = self.tls.time_until_expiry().unwrap_or_default();
        // Do not renew until this node is a member. Until then, it keeps the short-lived
        // certificate that it received in exchange for its join token.
        let state = self
            .cluster
            .system_state()
            .filter(|state| state.members().contains_key(&local_name.node));
        let Some(state) = state else { return Ok(()) };
        let ca_state = state.access().ca_state();
        let ca = self.load_ca(local_name, &ca_state.current).await;
        let trusted = ca_state.trusted_certs();
        let chain = ca_state.certificate_chain();
        let is_current =
            self.with_key_dir(move |dir: KeyDir| dir.has_cas_and_chain(&trusted, &chain)).await;
        // Postpone the renewal while any member is disconnected, unless the certificate is close to
        // expiring. A renewal replaces this node's key pair, and members authenticate each other by
        // the public keys in the system state. If all other nodes renewed while one member was
        // down, that member would know only their old public keys when it came back, and would
        // reject all of those nodes.
        let can_wait = time_left >= NODE_CERT_VALIDITY / 6 && !self.is_connected_to_all_members();
        let addresses = self.config.certificate_addresses();
        let certificate = self.tls.local_certificate();
        let address_changed = !addresses.iter().all(|address| certificate.is_valid_for(*address));
        let is_due = time_left < NODE_CERT_VALIDITY / 3 || !is_current || address_changed;
        let should_renew = is_due && !can_wait;
        // The CA key is fetched even if a member is disconnected, because it would be lost if its
        // only holder failed.
        let should_fetch_key = ca.is_none()
            && self.ca_key_holders().is_some_and(|holders| !holders.is_empty())
            && self.should_hold_ca_key(local_name.node, &state).await;
        if !should_renew && !should_fetch_key {
            return Ok(());
        }
        let fresh = PendingKey::generate(local_name.node, addresses, Vec::new());
        let (key, request) = fresh.map_err(RequestError::not_serving)?;
        let issued = match ca {
            Some(_) => self.issue_node_certificate(request, &certificate).await?,
            None => self.request_certificate_from_peers(&request).await?,
        };
        if !should_renew {
            // Discard the new certificate, so that absent members still recognize this node.
            let reason = "the member that has the CA key does not regard this node as a voter yet";
            let keys = issued.ca_keys.ok_or_else(|| RequestError::not_serving(reason))?;
            let stored = self.with_key_dir(move |dir: KeyDir| dir.store_ca_keys(&keys)).await;
            stored.map_err(|error| {
                RequestError::not_serving(format!("cannot store the CA key: {error}"))
            })?;
            tracing::info!("fetched the CA key from another member");
            return Ok(());
        }
        let tls = Arc::clone(&self.tls);
        let store = move |dir: KeyDir| {
            dir.store_certificate(&issued, &key).map(|()| tls.reload_if_changed())
        };
        self.with_key_dir(store).await.map_err(RequestError::not_serving)?;
        tracing::info!("renewed the node certificate");
        Ok(())
    }

    /// Fails if the members' clocks show that a certificate dated by this node's clock would not be
    /// valid yet.
    fn check_clock_before_signing(&self) -> Result<(), RequestError> {
        let ahead_ms = self.local.env.wall_ms().saturating_sub(self.local.clock.expiry_check_ms());
        if ahead_ms <= MAX_SIGNING_CLOCK_LEAD_MS {
            return Ok(());
        }
        Err(RequestError::not_serving(format!(
            "this node's clock is {} h ahead of the other members' clocks; correct it",
            ahead_ms / 3_600_000
        )))
    }

    /// Reissues this node's certificate with the local CA key if it is outside its validity period,
    /// as it is after the clock has been corrected. A regular renewal is then impossible, because
    /// the other members reject the node's connections.
    async fn reissue_certificate_if_not_valid(&self) -> Result<(), RequestError> {
        let addresses = self.config.certificate_addresses();
        let now = std::time::Duration::from_millis(self.local.env.wall_ms());
        let tls = Arc::clone(&self.tls);
        let reissue = move |dir: KeyDir| {
            let reissued = dir.renew_if_not_valid_at(addresses, now);
            if matches!(reissued, Ok(true)) {
                tracing::info!("node certificate was not valid at the current time; reissued it");
                tls.reload_if_changed();
            }
            reissued.map(drop)
        };
        self.with_key_dir(reissue).await.map_err(RequestError::not_serving)
    }

    fn is_connected_to_all_members(&self) -> bool {
        let Some(attached) = self.cluster.attached() else { return false };
        let others = attached.members.other_members();
        others.iter().all(|(node, _)| attached.transport.is_connected(*node))
    }

    /// Returns the CA certificates that clients should trust, PEM encoded. During the first phase
    /// of a rotation they include the previous CA, which some nodes still use.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the cluster has no built-in CA.
    pub fn ca_bundle(&self) -> Result<String, RequestError> {
        let bundle = self.cluster.require_system_state()?.access().ca_state().trusted_certs();
        if bundle.is_empty() {
            let reason = "this cluster has no built-in CA; if its nodes use --tls-ca, give clients \
                          that file";
            return Err(RequestError::Rejected { reason: reason.to_owned() });
        }
        Ok(bundle)
    }

    /// Requests a rotation of the built-in CA.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if no running member has the key that must sign the new CA.
    /// Otherwise the same as [`Self::create_join_token`].
    pub async fn rotate_ca(&self) -> Result<(), RequestError> {
        self.local_node_name()?;
        let state = self.cluster.require_system_state()?;
        if self.is_ca_lost_without(&BTreeSet::new()) {
            let reason = format!("cannot rotate the CA: {CA_KEY_MISSING}");
            return Err(RequestError::Rejected { reason });
        }
        self.set_ca_state(state.access().ca_state().with_rotation_requested()).await
    }

    /// Reads this node's CA keys from disk, and gossips which ones it has.
    pub(crate) async fn announce_ca_keys(&self) {
        let Some(local_name) = self.tls.node_name() else { return };
        let Some(attached) = self.cluster.attached() else { return };
        let Some(state) = self.cluster.system_state() else { return };
        let ca_state = state.access().ca_state();
        let mut held = Vec::new();
        for certificate in BTreeSet::from([&*ca_state.current, ca_state.oldest_trusted_cert()]) {
            if self.load_ca(local_name, certificate).await.is_some() {
                held.push(certificate);
            }
        }
        attached.members.announce_ca_keys(&held);
    }

    /// Returns the live members that have the current CA's key, or `None` if this node does not use
    /// the built-in CA or has no cluster metadata.
    pub(crate) fn ca_key_holders(&self) -> Option<BTreeSet<NodeId>> {
        self.tls.node_name()?;
        let state = self.cluster.system_state()?;
        Some(self.cluster.attached()?.members.ca_key_holders(&state.access().ca_state().current))
    }

    /// Returns whether the built-in CA is in use, and no live member outside `lost` has the key that
    /// a rotation needs. Until all members have switched to a new CA, that is the previous CA's key.
    pub(crate) fn is_ca_lost_without(&self, lost: &BTreeSet<NodeId>) -> bool {
        let Some(attached) = self.cluster.attached() else { return false };
        let Some(state) = self.cluster.system_state() else { return false };
        let signer = state.access().ca_state().oldest_trusted_cert();
        self.tls.node_name().is_some() && attached.members.ca_key_holders(signer).is_subset(lost)
    }

    /// Returns a warning if no live member has the CA key, or if only one of several does.
    pub(crate) fn ca_key_warning(&self) -> Option<String> {
        let state = self.cluster.system_state()?;
        let attached = self.cluster.attached()?;
        match Vec::from_iter(self.ca_key_holders()?).as_slice() {
            // A node that has just started or is cut off cannot conclude that the key is missing.
            [] if !attached.members.are_ca_keys_announced() => None,
            [] if attached.groups.gateway.known_leader_of(GroupId::SYSTEM).is_none() => None,
            [] if self.is_ca_lost_without(&BTreeSet::new()) => {
                Some(format!("nodes cannot join or renew their certificates: {CA_KEY_MISSING}"))
            }
            [] => Some(
                "no running member has the key of the new CA; if this persists, start the members \
                 that are down, or run `coterie cluster rotate-ca` again"
                    .to_owned(),
            ),
            [holder] if state.members().len() > 1 => Some(format!(
                "{} is the only running member that has the CA key; keep its disk until another \
                 member has fetched the key, which takes seconds unless that member logs an error",
                state.node_name(*holder)
            )),
            _ => None,
        }
    }

    /// Performs this node's part of a CA rotation. Once the current CA has issued the node's
    /// certificate, the node announces through gossip that it has switched to that CA.
    ///
    /// If this node leads the system group, it also starts a requested CA rotation, or advances
    /// a running rotation to its next phase. If the leader lacks the key that must sign the new CA,
    /// a member that has it starts the rotation instead.
    pub(crate) async fn advance_ca_rotation(&self) -> Result<(), RequestError> {
        let local_name = self.local_node_name()?;
        let attached = self.cluster.attached();
        let Some((attached, state)) = attached.zip(self.cluster.system_state()) else {
            return Ok(());
        };
        let ca_state = state.access().ca_state();
        if self.tls.local_certificate().is_issued_by_any_of(&ca_state.current) {
            attached.members.update_metadata(|facts| facts.ca_version = ca_state.revision);
        }
        let starts_rotation = ca_state.is_rotation_requested();
        let mut proposer = attached.groups.gateway.known_leader_of(GroupId::SYSTEM);
        if starts_rotation {
            let signers = attached.members.ca_key_holders(ca_state.oldest_trusted_cert());
            proposer =
                proposer.and_then(|leader| signers.get(&leader).or(signers.first()).copied());
        }
        if proposer != Some(local_name.node) {
            return Ok(());
        }
        // The overlap period must not start or end by a wrong clock.
        let Some(time) = self.local.clock.confirmed_time() else { return Ok(()) };
        let now_ms = time.reached_ms;
        let next = if starts_rotation {
            // Create the new CA, cross-signed by the previous one. Persist the new CA's private key
            // before proposing the CA to the system group, so that the cluster never trusts a CA
            // whose key is lost.
            let Some(previous) = self.load_ca(local_name, ca_state.oldest_trusted_cert()).await
            else {
                return Ok(());
            };
            let (new, cross_certificate) =
                previous.generate_successor().map_err(RequestError::not_serving)?;
            let next = ca_state.with_new_ca(
                new.certificate.clone(),
                &cross_certificate,
                local_name.node,
                now_ms,
            );
            let stored = self.with_key_dir(move |dir: KeyDir| dir.store_ca(&new)).await;
            stored.map_err(RequestError::not_serving)?;
            Some(next)
        } else {
            ca_state
                .advance_rotation(members_not_on_current_ca(attached, &state).is_empty(), now_ms)
        };
        let Some(next) = next else { return Ok(()) };
        self.set_ca_state(next).await?;
        if starts_rotation {
            tracing::warn!(
                "CA rotation started; give clients the output of `coterie cluster ca` within one \
                 week (see docs/how-to/secure-a-cluster.md)"
            );
        } else {
            tracing::info!("CA rotation advanced to the next phase");
        }
        Ok(())
    }

    /// Returns the line of `coterie status` that is shown during a CA rotation, or when a former
    /// member may still have the CA key.
    pub(crate) fn ca_rotation_activity(&self, attached: &ClusterComponents) -> Option<Activity> {
        let state = self.cluster.system_state()?;
        let remaining_ms = state.access().ca_state().overlap_remaining_ms(self.local.env.wall_ms());
        let hours = remaining_ms.map(|remaining_ms| remaining_ms.div_ceil(3_600_000));
        let lagging = members_not_on_current_ca(attached, &state).join(", ");
        let detail = match hours {
            _ if state.access().ca_state().is_rotation_requested() => "about to start".to_owned(),
            None => return former_key_holders_activity(&state),
            Some(_) if !lagging.is_empty() => {
                format!("waiting for {lagging} to switch to the new CA")
            }
            Some(hours) => format!("clients have {hours} h left to switch to the new ca.pem"),
        };
        Some(Activity::new("CA rotation", "waiting", detail))
    }

    /// Returns a warning that clients need the new CA certificate. The warning appears only during
    /// the overlap period of a CA rotation. In that period, clients can still connect even if they
    /// trust only the previous CA.
    pub(crate) fn ca_rotation_warning(&self) -> Option<String> {
        let state = self.cluster.system_state()?;
        let remaining_ms =
            state.access().ca_state().overlap_remaining_ms(self.local.env.wall_ms())?;
        Some(format!(
            "CA rotation in progress: clients with the old ca.pem may fail to connect in {} h; \
             give them the new ca.pem (see docs/how-to/secure-a-cluster.md)",
            remaining_ms.div_ceil(3_600_000)
        ))
    }

    /// Commits `next` as the cluster's CA state through the system group.
    async fn set_ca_state(&self, next: CaState) -> Result<(), RequestError> {
        self.access.commit_access_command(AccessCommand::SetCaState(next)).await
    }

    /// Sends a certificate request to each connected member in turn, until one of them issues the
    /// certificate or rejects the request.
    async fn request_certificate_from_peers(
        &self,
        request: &CertificateRequest,
    ) -> Result<IssuedCertificate, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let cluster = self.local_node_name()?.cluster;
        let mut failure =
            "cannot request a node certificate: no other member is connected".to_owned();
        for (node, address) in attached.members.other_members() {
            if !attached.transport.is_connected(node) {
                continue;
            }
            let connector =
                self.tls.peer_connector().with_expected_node(NodeDnsName { node, cluster });
            match request_certificate(address, connector, request).await {
                Ok(issued) => return Ok(issued),
                Err(EnrollError::Rejected(reason)) => {
                    return Err(RequestError::Rejected { reason });
                }
                Err(EnrollError::Unavailable(reason)) => failure = reason,
            }
        }
        Err(RequestError::not_serving(failure))
    }

    /// Returns whether the member `node` votes in the system group, or the cluster is so small that
    /// it may have to. A cluster of two has only one voter, but needs two copies of the key.
    async fn should_hold_ca_key(&self, node: NodeId, state: &SystemState) -> bool {
        if state.members().len() <= MAX_VOTERS {
            return true;
        }
        let groups = self.raft.group_statuses().await;
        let system = groups.iter().find(|status| status.group == GroupId::SYSTEM);
        system.is_some_and(|system| {
            system.replicas.iter().any(|replica| replica.1 == Some(node) && replica.2)
        })
    }

    /// Loads the CA with the given certificate, if this node holds its key.
    ///
    /// An unreadable key counts as missing, so that the node fetches it again from another member.
    async fn load_ca(
        &self,
        local_name: NodeDnsName,
        certificate: &str,
    ) -> Option<CertificateAuthority> {
        let certificate = certificate.to_owned();
        let find = move |dir: KeyDir| dir.load_ca(local_name.cluster, &certificate);
        let loaded = self.with_key_dir(find).await;
        loaded.inspect_err(|error| tracing::debug!(%error, "ignoring an unusable CA key")).ok()?
    }

    /// Returns the node name in this node's certificate. Fails if the cluster has no built-in CA.
    fn local_node_name(&self) -> Result<NodeDnsName, RequestError> {
        let reason = "this cluster has no built-in CA; add nodes with --seeds, and with --tls-cert if the \
             existing nodes use it";
        self.tls.node_name().ok_or_else(|| RequestError::Rejected { reason: reason.to_owned() })
    }

    /// Runs `job`, which may block on disk I/O, on this node's key directory.
    async fn with_key_dir<T: Send + 'static>(
        &self,
        job: impl FnOnce(KeyDir) -> T + Send + 'static,
    ) -> T {
        let key_dir = self.config.key_dir();
        run_blocking(&*self.local.env, move || job(key_dir)).await
    }
}

/// Validates the join token in a new node's certificate request, using only in-memory state.
/// Unauthenticated clients can send such requests, so an invalid one must cause neither disk I/O
/// nor a proposal to the system group.
fn check_join_token(
    state: &SystemState,
    denied: &BTreeSet<DenyEntry>,
    CertificateRequest { node, secret, .. }: &CertificateRequest,
    now_ms: u64,
) -> Result<(), RequestError> {
    let hash = Sha256::digest(secret);
    let is_denied = |token_record: &JoinTokenRecord| {
        denied.iter().any(|entry| entry.denies_join_token(&hash, &token_record.creator))
    };
    let record = state.access().join_token(&hash).filter(|record| record.is_valid_at(now_ms));
    if record.is_none_or(is_denied) {
        let problem = "invalid or expired; create a new one with `coterie token create --join`. If \
                       this node has lost its data, first remove its old member with \
                       `coterie cluster remove`, which revokes all join tokens";
        return Err(RequestError::invalid_field("join token", problem));
    }
    // Reject the node ID of a current or former member. Otherwise, the holder of a join token could
    // impersonate that member.
    if state.members().contains_key(node) || state.removed_nodes().contains(node) {
        let reason = format!(
            "node {node} is or was a member of this cluster; start it with an empty data \
             directory"
        );
        return Err(RequestError::Rejected { reason });
    }
    Ok(())
}

/// Returns a line for `coterie status` if nodes that received the CA key have left the cluster.
fn former_key_holders_activity(state: &SystemState) -> Option<Activity> {
    let holders = state.access().ca_state().key_holders().iter();
    let count = holders.filter(|node| !state.members().contains_key(node)).count();
    let detail = format!(
        "former members that had the CA key: {count}; a node deletes it when it learns of its \
         removal, so run `coterie cluster rotate-ca` if one never did and its disk is readable"
    );
    (count > 0).then(|| Activity::new("CA rotation", "idle", detail))
}

/// Returns the names of the members that have not reported switching to the current CA.
fn members_not_on_current_ca(attached: &ClusterComponents, state: &SystemState) -> Vec<String> {
    let reports = attached.members.member_reports();
    let number = state.access().ca_state().revision;
    let is_lagging =
        |node: &NodeId| reports.get(node).is_none_or(|report| report.ca_revision != number);
    let lagging = state.members().iter().filter(|(node, _)| is_lagging(node));
    lagging.map(|(_, record)| record.member.name.clone()).collect()
}
