//! Authentication and authorization checks, and the administration of users, roles and tokens.
//!
//! Permissions are checked against the local copy of the system state. After a restart that copy
//! may be stale: a token may have been revoked while the node was down. A restarted node therefore
//! rejects all requests until it has caught up with the system group or ten seconds have passed,
//! whichever comes first. In the second case, users get only monitoring until the node has compared
//! its permissions with those of another member.
//!
//! A change of users, roles or tokens waits up to three seconds for each reachable node to confirm
//! it. A node whose disk is full cannot store a change, so it polls the others several times per
//! second, and stops serving once its permissions are outdated.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::access::{
    AccessCommand, Caller, DEFAULT_JOIN_AND_LOGIN_TTL_MS, DEFERRED_EXPIRY_VERSION, DenyEntry,
    Grant, NODE_PREFIX, NodeCertificate, Permission, RequiredAccess, Token,
};
use coterie_core::cluster::system::{SystemCommand, SystemReply, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_core::types::{NodeId, Sha256, hex, random_bytes};
use coterie_net::tls::NODE_NAME;
use coterie_net::tls::ca::{NodeDnsName, is_reserved_for_nodes};
use coterie_net::tls::peer_certificate::PeerCertificate;
use coterie_proto::v1::IdentityKind;

use crate::config::Config;
use crate::context::env::run_blocking;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::cluster::{ClusterService, stale_permissions_warning};
use crate::system::client::SYSTEM_READ_TIMEOUT;

/// Prefix of every token, so that people and secret scanners can recognize one.
const TOKEN_PREFIX: &str = "coterie_";

/// Delay between attempts to fetch the current permissions from the system group.
const PERMISSION_SYNC_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A newly created token. The secret is not stored and cannot be retrieved later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    /// The secret that the client presents.
    pub secret: String,
    /// The hash of the secret, which identifies the token in the system state.
    pub hash: Sha256,
    /// The token's user, expiry and other metadata.
    pub token: Token,
}

/// Authenticates and authorizes callers, and manages users, roles, tokens and the deny list.
pub struct AccessService {
    pub(super) config: Arc<Config>,
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
}

impl AccessService {
    /// Returns the user to whom the caller's resource usage is charged.
    ///
    /// Returns [`UserId::ANONYMOUS`] if authentication is disabled, the caller is a node, or the
    /// credentials are invalid.
    pub fn user_id(&self, caller: Option<&Caller>) -> UserId {
        let attached = self.cluster.attached();
        let state = attached.and_then(|it| it.groups.gateway.system_state_if_auth_enabled());
        let Some(state) = state else { return UserId::ANONYMOUS };
        let name = state.access().authenticate(caller, self.local.env.wall_ms());
        UserId::from_name(name.unwrap_or_default())
    }

    /// Checks that the caller has the required permission. Returns the user name, if the caller is
    /// authenticated as a user.
    ///
    /// # Errors
    /// [`RequestError::Denied`] names the missing permission. [`RequestError::NotServing`] while a
    /// restarted node is still syncing permissions, or if a disk fault has left them outdated.
    pub fn authorize(
        &self,
        caller: Option<&Caller>,
        required: RequiredAccess<'_>,
    ) -> Result<Option<String>, RequestError> {
        // Check that permissions are synced before reading the system state, because a restarted
        // node's copy of the users and tokens may be stale until it has caught up with the system
        // group.
        self.cluster.check_permissions_synced()?;
        // The status and the metrics stay available, because operators need them to find the fault.
        if !matches!(
            required,
            RequiredAccess::Authenticated | RequiredAccess::Cluster(Permission::Observe)
        ) {
            self.cluster.check_permissions_not_outdated()?;
            self.cluster.check_permissions_compared(caller)?;
        }
        let Some(state) = self.cluster.system_state() else {
            // This node has no cluster metadata yet, so it does not know the users. Calls that need
            // the `operate` or `admin` permission are rejected, because the node cannot verify that
            // the caller has the permission. Other calls are allowed: they can only reveal why the
            // node is not serving.
            if matches!(required, RequiredAccess::Cluster(Permission::Admin | Permission::Operate))
            {
                self.cluster.require_cluster_components()?;
                self.cluster.require_system_state()?;
            }
            return Ok(None);
        };
        let user = state.access().authorize(caller, required, self.local.env.wall_ms())?;
        DenyEntry::check_not_denied(&self.local.identity.deny_list(), caller, user)?;
        Ok(user.map(str::to_owned))
    }

    /// Adds a user, token or node to this node's deny list, or removes it from the list if `allow`
    /// is set.
    ///
    /// The change is local. It needs no quorum and is not propagated to other nodes.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the name is unknown. [`RequestError::Rejected`] if a user or
    /// token is denied while authentication is disabled, if the node would deny itself, or if the
    /// list cannot be persisted.
    pub async fn update_deny_list(
        &self,
        kind: IdentityKind,
        name: &str,
        allow: bool,
    ) -> Result<(), RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let state = self.cluster.require_system_state()?;
        let denied = match kind {
            IdentityKind::User if state.access().users().contains_key(name) => {
                DenyEntry::User(name.to_owned())
            }
            IdentityKind::Token => DenyEntry::Token(self.find_token_hash_by_prefix(name)?),
            IdentityKind::Node => DenyEntry::Node(self.cluster.find_member(name)?),
            IdentityKind::Unspecified => {
                let problem = "missing or unknown; use user, token or node";
                return Err(RequestError::invalid_field("identity_kind", problem));
            }
            IdentityKind::User => {
                return Err(RequestError::invalid_field(
                    "name",
                    format!("{kind} {name:?} does not exist"),
                ));
            }
        };
        let rejected = |reason: &str| Err(RequestError::Rejected { reason: reason.to_owned() });
        match &denied {
            // Never deny the local node, because its certificate is the last resort with which an
            // administrator who has been denied can regain access.
            DenyEntry::Node(node) if *node == attached.ownership.local_id => {
                return rejected("a node cannot deny itself; stop it instead");
            }
            DenyEntry::User(_) | DenyEntry::Token(_) if !state.access().is_enforced() => {
                return rejected(
                    "cannot deny a user or token while authentication is disabled; enable it \
                     with `coterie cluster secure`",
                );
            }
            _ => {}
        }
        let identity = Arc::clone(&self.local.identity);
        let persist = move || {
            identity.update(|identity| {
                // Also prune entries for users, tokens and nodes that no longer exist.
                identity
                    .denied
                    .retain(|entry| *entry != denied && entry.describe(&state).is_some());
                identity.denied.extend((!allow).then_some(denied));
            })
        };
        if let Err(error) = run_blocking(&*self.local.env, persist).await {
            return rejected(&error.to_string());
        }
        // Wake up open connections and watches so that they check the deny list again. Any
        // connection or watch whose caller is now denied closes immediately.
        attached.members.sync_transport_and_gossip();
        attached.groups.gateway.notify_system_state_subscribers();
        Ok(())
    }

    /// Returns whether `node` is on this node's deny list.
    pub(crate) fn is_node_on_deny_list(&self, node: NodeId) -> bool {
        self.local.identity.deny_list().contains(&DenyEntry::Node(node))
    }

    /// Returns a warning if the deny list is not empty.
    pub(crate) fn deny_list_warning(&self) -> Option<String> {
        let denied = self.local.identity.deny_list();
        let state = self.cluster.system_state()?;
        let descriptions: Vec<String> =
            denied.iter().filter_map(|entry| entry.describe(&state)).collect();
        (!descriptions.is_empty()).then(|| {
            format!(
                "access to this node is denied for {}; restore it with `coterie node allow`",
                descriptions.join(", ")
            )
        })
    }

    /// Queries the system group until this node has applied the current permissions.
    pub(crate) async fn sync_permissions(&self) {
        let Some(attached) = self.cluster.attached() else { return };
        let env = &self.local.env;
        let mut has_warned = false;
        while !self.try_sync_permissions(attached).await {
            if let Some(warning) = stale_permissions_warning(attached).filter(|_| !has_warned) {
                tracing::warn!("{warning}");
                has_warned = true;
            }
            env.sleep_until(env.now() + PERMISSION_SYNC_RETRY_INTERVAL).await;
        }
        attached.lifecycle.permissions_current.store(true, Ordering::Release);
    }

    /// Returns a warning if authentication is disabled although the node's settings call for it.
    pub(crate) fn auth_disabled_warning(&self) -> Option<String> {
        let reason = reason_to_require_auth(&self.config)?;
        (!self.cluster.system_state()?.access().is_enforced()).then(|| {
            format!(
                "this node {reason}, but authentication is disabled and any client has full access; \
                 enable it with `coterie cluster secure` (see docs/how-to/manage-users.md)"
            )
        })
    }

    /// Fetches the committed permissions and waits until they are applied locally. Returns whether
    /// that succeeded.
    async fn try_sync_permissions(&self, attached: &ClusterComponents) -> bool {
        if attached.groups.gateway.durable_system_state().is_none() {
            // This node has no cluster metadata, so it is not a member yet, and other nodes would
            // ignore its request.
            return false;
        }
        let Some(committed) = attached.groups.system.read_committed_state().await else {
            return false;
        };
        let deadline = self.local.env.now() + SYSTEM_READ_TIMEOUT;
        let find = |state: &SystemState| state.includes_access_changes_of(&committed).then_some(());
        self.cluster.wait_for_system_state(attached, deadline, find).await.is_some()
    }

    /// Returns whether authentication is enabled. Also returns true before the node has joined a
    /// cluster, because the node cannot know yet whether that cluster requires authentication.
    pub fn requires_auth(&self) -> bool {
        let attached = self.cluster.attached();
        attached.is_none_or(|attached| attached.groups.gateway.requires_auth())
    }

    /// Changes users, roles or tokens, and waits until the change is in effect on this node and on
    /// every reachable member.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if a new user's name is reserved for nodes. Otherwise the same as
    /// [`ClusterService::propose`].
    pub async fn apply_access_command(&self, command: AccessCommand) -> Result<(), RequestError> {
        self.commit_access_command(command).await?;
        self.cluster.wait_for_members_to_apply_changes(None).await;
        Ok(())
    }

    /// Like [`Self::apply_access_command`], but waits only until this node has applied the change.
    pub(crate) async fn commit_access_command(
        &self,
        command: AccessCommand,
    ) -> Result<(), RequestError> {
        if let AccessCommand::ChangeUser { name, create: true, .. } = &command
            && is_reserved_for_nodes(name)
        {
            let problem =
                format!("{name} is reserved for node certificates; choose another user name");
            return Err(RequestError::invalid_field("name", problem));
        }
        let is_applied = |reply: &SystemReply, state: &SystemState| match reply {
            SystemReply::AccessChanged { revision } => {
                (state.access().revision() >= *revision).then_some(())
            }
            _ => None,
        };
        self.cluster
            .propose_and_wait_until_applied(SystemCommand::Access(command), None, is_applied)
            .await
    }

    /// Enables authentication and permission checks on all nodes.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if a member is down or accepts plaintext connections, or if no
    /// user would be able to manage users afterwards. Otherwise the same as
    /// [`ClusterService::propose`].
    pub async fn enable_auth(&self) -> Result<(), RequestError> {
        let reports = self.cluster.require_cluster_components()?.members.member_reports();
        let state = self.cluster.require_system_state()?;
        let is_insecure = |node: &NodeId| {
            reports.get(node).is_none_or(|report| !report.up || !report.requires_tls)
        };
        let insecure = state.members().iter().filter(|(node, _)| is_insecure(node));
        let insecure: Vec<&str> = insecure.map(|(_, record)| &*record.member.name).collect();
        if !insecure.is_empty() {
            let reason = format!(
                "authentication requires TLS on every node, but these nodes are down or accept \
                 plaintext connections: {}; run them with certificates and without --tls \
                 optional",
                insecure.join(", ")
            );
            return Err(RequestError::Rejected { reason });
        }
        self.apply_access_command(AccessCommand::EnableAuth {}).await
    }

    /// Creates an access token for a user or, if `is_login` is set, a one-time login code. The
    /// user's access ends after `ttl_ms` in both cases, and a code is valid for at most 30 minutes.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the user does not exist. Otherwise the same as
    /// [`ClusterService::propose`].
    pub async fn create_token(
        &self,
        user: String,
        ttl_ms: Option<u64>,
        is_login: bool,
    ) -> Result<NewToken, RequestError> {
        let created_ms = self.local.clock.ttl_start_ms();
        let expires_ms = ttl_ms.map(|ttl| created_ms.saturating_add(ttl));
        let mut token = Token { user, created_ms, expires_ms, is_login, login_expires_ms: None };
        if is_login {
            let code_expires_ms = created_ms + DEFAULT_JOIN_AND_LOGIN_TTL_MS;
            token.expires_ms = Some(code_expires_ms.min(expires_ms.unwrap_or(u64::MAX)));
            token.login_expires_ms = expires_ms;
        }
        if token.login_expires_ms.is_some() {
            let gateway = &self.cluster.require_cluster_components()?.groups.gateway;
            gateway.check_protocol_version(DEFERRED_EXPIRY_VERSION)?;
        }
        self.generate_and_store_token(token, None).await
    }

    /// Exchanges a one-time login code for an access token.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the code is unknown, already used or expired.
    pub async fn log_in(&self, code: &str) -> Result<NewToken, RequestError> {
        let login = Sha256::digest(code.trim().as_bytes());
        let state = self.cluster.require_system_state()?;
        let record = state.access().tokens().get(&login).filter(|token| token.is_login);
        let unknown = || {
            RequestError::invalid_field(
                "code",
                "the login code is invalid, already used or expired",
            )
        };
        let Token { user, login_expires_ms: expires_ms, .. } = record.ok_or_else(unknown)?.clone();
        let caller = Caller { token: Some(login), ..Caller::default() };
        DenyEntry::check_not_denied(&self.local.identity.deny_list(), Some(&caller), Some(&user))?;
        let created_ms = self.local.clock.ttl_start_ms();
        let token = Token { user, created_ms, expires_ms, is_login: false, login_expires_ms: None };
        self.generate_and_store_token(token, Some(login)).await
    }

    /// Generates a secret for `token`, and stores its hash in the cluster metadata.
    /// `login_code` is the hash of the one-time login code that is consumed in exchange, if any.
    async fn generate_and_store_token(
        &self,
        token: Token,
        login_code: Option<Sha256>,
    ) -> Result<NewToken, RequestError> {
        let secret: [u8; 32] = random_bytes(|| self.local.env.random());
        let secret = format!("{TOKEN_PREFIX}{}", hex(&secret));
        let hash = Sha256::digest(secret.as_bytes());
        let command = AccessCommand::AddToken { hash, token: token.clone(), login_code };
        self.apply_access_command(command).await?;
        Ok(NewToken { secret, hash, token })
    }

    /// Returns the hash of the only access token or join token whose hash, in hexadecimal, starts
    /// with the prefix `name`.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if no token or more than one token matches.
    pub fn find_token_hash_by_prefix(&self, name: &str) -> Result<Sha256, RequestError> {
        let state = self.cluster.require_system_state()?;
        let access = state.access();
        let hashes = access.tokens().keys().chain(access.join_tokens().map(|(hash, _)| hash));
        let mut found =
            hashes.filter(|hash| !name.is_empty() && hash.to_string().starts_with(name));
        match (found.next(), found.next()) {
            (Some(hash), None) => Ok(*hash),
            (None, _) => {
                Err(RequestError::invalid_field("token", format!("token {name:?} does not exist")))
            }
            _ => Err(RequestError::invalid_field(
                "token",
                format!("{name:?} matches more than one token; use a longer prefix"),
            )),
        }
    }

    /// Builds a grant of `permission` for the keys that start with `prefix` in the keyspace called
    /// `name`, or in all keyspaces if `name` is empty.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`] if the keyspace does not exist.
    pub fn build_grant(
        &self,
        permission: Permission,
        name: String,
        prefix: String,
    ) -> Result<Grant, RequestError> {
        let state = self.cluster.require_system_state()?;
        let keyspace = state.keyspace_named(&name).filter(|it| it.is_visible()).map(|it| it.id);
        if keyspace.is_none() && !name.is_empty() {
            return Err(RequestError::UnknownKeyspace { name });
        }
        Ok(Grant { permission, keyspace, prefix })
    }

    /// Returns the name of the authenticated user, or of the node whose certificate the caller
    /// presented. The name returned for a node starts with `node` and a space. It cannot be
    /// mistaken for a user name, because user names contain no spaces.
    pub fn caller_name(&self, caller: Option<&Caller>) -> Option<String> {
        if let Some(node) = caller.and_then(Caller::node_description) {
            return Some(node);
        }
        let state = self.cluster.system_state()?;
        let user = state.access().authenticate(caller, self.local.env.wall_ms()).ok()?;
        Some(user.to_owned())
    }

    /// Returns whether a certificate identifies a cluster node, and therefore grants all
    /// permissions. Nodes that were removed or are on the deny list do not qualify.
    pub(crate) fn is_node_certificate(&self, certificate: &PeerCertificate) -> bool {
        certificate.names.iter().any(|name| name == NODE_NAME)
            && match NodeDnsName::from_certificate_names(&certificate.names) {
                Some(name) if self.is_node_on_deny_list(name.node) => false,
                Some(name) => self
                    .cluster
                    .system_state()
                    .is_some_and(|state| is_member_certificate(&state, name, certificate)),
                None => !self.is_issued_by_cluster_ca(certificate),
            }
    }

    /// Wraps the certificate of a connection so that each request on that connection can check
    /// whether the certificate still identifies a cluster member. Returns `None` if the certificate
    /// has no names.
    pub(crate) fn wrap_peer_certificate(
        self: &Arc<Self>,
        certificate: PeerCertificate,
    ) -> Option<Arc<dyn NodeCertificate>> {
        let access = Arc::downgrade(self);
        (!certificate.names.is_empty())
            .then(|| Arc::new(MembershipCheckedCertificate { access, certificate }) as _)
    }

    /// Returns the names in a client certificate that may be treated as user names.
    ///
    /// A certificate issued by the built-in CA yields no names. If it did, any node that holds the
    /// CA key could sign a certificate for any user and impersonate that user.
    pub(crate) fn certificate_user_names(&self, certificate: PeerCertificate) -> Arc<[String]> {
        if self.is_issued_by_cluster_ca(&certificate) { Arc::default() } else { certificate.names }
    }

    fn is_issued_by_cluster_ca(&self, certificate: &PeerCertificate) -> bool {
        if certificate.names.is_empty() {
            return false;
        }
        // Without the system state, the cluster's CA is unknown. Returning `false` is safe in that
        // case, because the node serves no requests until it has the system state.
        let Ok(state) = self.cluster.require_system_state() else { return false };
        certificate.is_from_builtin_ca(|| state.access().ca_state().certificate_chain())
    }
}

/// A peer certificate that is checked against the current membership each time it is used.
#[derive(Debug)]
struct MembershipCheckedCertificate {
    access: Weak<AccessService>,
    certificate: PeerCertificate,
}

impl NodeCertificate for MembershipCheckedCertificate {
    fn node_description(&self) -> Option<String> {
        // After a restart, this node's member list may be stale and still include removed nodes. Do
        // not accept any node certificate until the permissions have been synced with the system
        // group.
        let access = self.access.upgrade()?;
        access.cluster.check_permissions_synced().ok()?;
        access
            .is_node_certificate(&self.certificate)
            .then(|| node_audit_name(&self.certificate.names))
    }
}

/// Returns whether the certificate names a current member and carries that member's registered
/// public key.
pub(super) fn is_member_certificate(
    state: &SystemState,
    name: NodeDnsName,
    certificate: &PeerCertificate,
) -> bool {
    name.cluster == state.settings().cluster_id
        && state.members().contains_key(&name.node)
        && certificate.key_hash.is_some_and(|key| state.access().is_node_key(name.node, &key))
}

/// Returns the name under which the audit log lists a node, given the names in its certificate.
pub(super) fn node_audit_name(names: &[String]) -> String {
    // A certificate issued by an external CA does not have to identify the node.
    NodeDnsName::from_certificate_names(names)
        .map_or("a node".to_owned(), |name| format!("{NODE_PREFIX}{}", name.node))
}

/// Returns why a node with these settings should authenticate its clients, if it should. A node
/// without a certificate cannot, and reports that it accepts plaintext instead.
fn reason_to_require_auth(config: &Config) -> Option<&'static str> {
    if config.enrollment.secure {
        return Some("was started with --secure");
    }
    let is_open = !config.listen.ip().is_loopback() && !config.tls.client_certs;
    (is_open && config.tls.cert.is_some()).then_some("accepts clients from the network")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_node_on_the_network_needs_authentication_or_client_certificates() {
        let mut config = Config::default();
        config.tls.cert = Some("node.pem".into());
        assert_eq!(reason_to_require_auth(&config), None);
        config.listen.set_ip([10, 0, 0, 1].into());
        assert!(reason_to_require_auth(&config).is_some());
        config.tls.client_certs = true;
        assert_eq!(reason_to_require_auth(&config), None);
        config.enrollment.secure = true;
        assert!(reason_to_require_auth(&config).is_some());
    }

    #[test]
    fn node_audit_name_comes_from_certificate() {
        let names = ["000000000000000a.000000000000000b.coterie-node", "coterie-node"];
        let names = names.map(str::to_owned);
        assert_eq!(node_audit_name(&names), "node 000000000000000a");
        assert_eq!(node_audit_name(&names[1..]), "a node");
    }
}
