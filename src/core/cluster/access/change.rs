//! Commands that change users, roles and tokens, and how the system group (the Raft group for
//! cluster metadata) applies them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::access::join_token::GeneratedToken;
use crate::cluster::access::{
    ADMIN_ROLE, AccessControl, CaState, GossipKey, Grant, INITIAL_USER, JoinTokenRecord,
    NODE_PREFIX, Permission, Token, User, built_in_role_permissions,
};
use crate::cluster::system::rejection::{SystemRejection, check_name, ensure};
use crate::types::{KeyspaceId, NodeId, Sha256};

/// Limits on the number of users, roles, tokens and grants. They keep the access control state
/// small, because every node stores all of it and rewrites it on every change.
const MAX_USERS: usize = 1024;
const MAX_ROLES: usize = 256;
const MAX_TOKENS: usize = 4096;
const MAX_GRANTS: usize = 256;
const MAX_JOIN_TOKENS: usize = 64;

/// The number of nodes that can join with a generated token.
const MAX_GENERATED_TOKEN_USES: u32 = 1000;

/// How long the record of a join token is kept after it expires: one day.
///
/// Old records are pruned when a new join token is added.
const JOIN_TOKEN_RETENTION_MS: u64 = 24 * 3600 * 1000;

/// The number of recent request IDs that are kept to deduplicate retries.
const MAX_RECENT_REQUESTS: usize = 64;

/// Maximum number of certificate public keys that are recorded per node. Several are kept because
/// the response to a certificate renewal may be lost. The node then keeps using an earlier key,
/// which must remain valid.
const MAX_KEYS_PER_NODE: usize = 4;

/// The maximum length of a grant's key prefix, in bytes.
const MAX_PREFIX_BYTES: usize = 1024;

/// A change to the access control state. Secrets and certificate public keys are identified by
/// their hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the variants are documented, and most field names are clear")]
pub enum AccessCommand {
    /// Grants roles to a user and revokes roles from it, optionally creating the user first.
    ChangeUser { name: String, create: bool, grant: BTreeSet<String>, revoke: BTreeSet<String> },
    /// Deletes a user and its tokens.
    DropUser { name: String },
    /// Adds grants to a role and removes grants from it, optionally creating the role first.
    ChangeRole { name: String, create: bool, grant: BTreeSet<Grant>, revoke: BTreeSet<Grant> },
    /// Deletes a role and revokes it from all users.
    DropRole { name: String },
    /// Adds a token for a user.
    AddToken {
        hash: Sha256,
        token: Token,
        /// The login code that is exchanged for this token, if any. The exchange consumes the code.
        login_code: Option<Sha256>,
    },
    /// Revokes a user token or a join token.
    DropToken { hash: Sha256 },
    /// Adds a join token, with which new nodes can obtain certificates.
    AddJoinToken { hash: Sha256, record: JoinTokenRecord },
    /// Sets the expiry of a join token that has none yet. Has no effect on any other token.
    SetJoinTokenExpiry { hash: Sha256, expires_ms: u64 },
    /// Redeems a join token for a new node, and records the public key of its certificate.
    RedeemJoinToken {
        hash: Sha256,
        node: NodeId,
        /// The current time on the proposing node, in Unix milliseconds.
        now_ms: u64,
        key: Sha256,
    },
    /// Records `key`, the public key of a node's renewed certificate. `presented` is the key that
    /// the node authenticated with, and must already be recorded for that node.
    ChangeNodeKey { node: NodeId, presented: Sha256, key: Sha256 },
    /// Enables authentication and permission checks.
    EnableAuth {},
    /// Adds the next gossip key. Keys are numbered from 1.
    AddGossipKey { number: u64, key: GossipKey, created_ms: u64 },
    /// Replaces the CA state. The command is rejected unless the new state's revision is exactly
    /// one above the current revision, which detects concurrent changes.
    SetCaState(CaState),
}

impl AccessControl {
    /// Returns the initial access control state of a cluster that is bootstrapped with security
    /// enabled.
    ///
    /// The state has a single user, who is an administrator and has no token yet. Anyone with
    /// access to a node's files can create the first login code for that user.
    pub fn bootstrap(ca_state: CaState) -> AccessControl {
        let admin = User { roles: [ADMIN_ROLE.to_owned()].into(), generation: 0 };
        let users = [(INITIAL_USER.to_owned(), admin)].into();
        AccessControl { enforced: true, users, ca_state, ..AccessControl::default() }
    }

    /// Records the public key of the bootstrap node's certificate, if there is one.
    pub fn with_node_key(mut self, node: NodeId, key: Option<Sha256>) -> AccessControl {
        key.into_iter().for_each(|key| self.record_node_key(node, key));
        self
    }

    /// Registers the token with which the cluster was started, as if the initial user had created
    /// it at the Unix time `created_ms`. It gets its expiry once the cluster has formed.
    pub fn register_generated_token(&mut self, token: &GeneratedToken, created_ms: u64) {
        let record = JoinTokenRecord {
            created_ms,
            expires_ms: None,
            max_nodes: MAX_GENERATED_TOKEN_USES,
            used_by: BTreeSet::new(),
            creator: INITIAL_USER.to_owned(),
        };
        self.join_tokens.insert(Sha256::digest(&token.secret), record);
    }

    /// Applies a command and returns the resulting revision. A duplicate of a recently applied
    /// request has no effect.
    ///
    /// # Errors
    /// Returns a [`SystemRejection`] if the command is rejected. The state is then unchanged.
    pub(crate) fn apply(
        &mut self,
        request_id: u64,
        command: &AccessCommand,
    ) -> Result<u64, SystemRejection> {
        if !self.recent_requests.contains(&request_id) {
            // Work on a copy, so that a rejected command leaves no partial changes.
            let mut changed = self.clone();
            changed.apply_in_place(command)?;
            let has_admin =
                !changed.enforced || changed.users.keys().any(|user| changed.is_admin(user));
            let reason = "at least one administrator must remain; grant the admin role to another user \
                 first";
            ensure(has_admin, "change", "it would leave no administrator", reason)?;
            changed.revision += 1;
            changed.recent_requests.push(request_id);
            changed
                .recent_requests
                .drain(..changed.recent_requests.len().saturating_sub(MAX_RECENT_REQUESTS));
            *self = changed;
        }
        Ok(self.revision)
    }

    /// Applies a command in place. After an error the state may be partially modified and must be
    /// discarded.
    fn apply_in_place(&mut self, command: &AccessCommand) -> Result<(), SystemRejection> {
        match command {
            AccessCommand::ChangeUser { name, create, grant, revoke } => {
                self.create_or_update_user(*create, name, grant, revoke)?;
            }
            AccessCommand::DropUser { name } => {
                self.users.remove(name).ok_or_else(|| not_found_rejection("user", name))?;
                self.tokens.retain(|_, token| token.user != *name);
            }
            AccessCommand::ChangeRole { name, create, grant, revoke } => {
                self.create_or_update_role(*create, name, grant, revoke)?;
            }
            AccessCommand::DropRole { name } => {
                ensure(
                    built_in_role_permissions(name).is_none(),
                    "role",
                    name,
                    "built-in roles cannot be dropped",
                )?;
                self.roles.remove(name).ok_or_else(|| not_found_rejection("role", name))?;
                for user in self.users.values_mut() {
                    user.roles.remove(name);
                }
            }
            AccessCommand::AddToken { hash, token, login_code } => {
                self.add_token(*hash, token, *login_code)?;
            }
            AccessCommand::DropToken { hash } => {
                let is_user_token = self.tokens.remove(hash).is_some();
                if !is_user_token && self.join_tokens.remove(hash).is_none() {
                    return Err(not_found_rejection("token", &hash.short_id()));
                }
            }
            AccessCommand::AddJoinToken { hash, record } => {
                let cutoff_ms = record.created_ms.saturating_sub(JOIN_TOKEN_RETENTION_MS);
                self.join_tokens.retain(|_, existing| existing.is_valid_at(cutoff_ms));
                check_count_limit(self.join_tokens.len(), MAX_JOIN_TOKENS, "join tokens")?;
                self.join_tokens.insert(*hash, record.clone());
            }
            AccessCommand::SetJoinTokenExpiry { hash, expires_ms } => {
                if let Some(record) = self.join_tokens.get_mut(hash) {
                    record.expires_ms.get_or_insert(*expires_ms);
                }
            }
            AccessCommand::RedeemJoinToken { hash, node, now_ms, key } => {
                self.redeem_join_token(hash, *node, *now_ms)?;
                self.record_node_key(*node, *key);
            }
            AccessCommand::ChangeNodeKey { node, presented, key } => {
                let reason = "cannot renew the certificate, because the key that the node \
                              authenticated with is not registered for this node";
                ensure(
                    self.is_node_key(*node, presented),
                    "node key",
                    presented.short_id(),
                    reason,
                )?;
                // The node authenticated with the key `presented`. Record that key again, so that
                // it becomes one of the newest and is not evicted. If the response to this renewal
                // is lost, the node keeps using that key.
                self.record_node_key(*node, *presented);
                self.record_node_key(*node, *key);
            }
            AccessCommand::EnableAuth {} => self.enforced = true,
            AccessCommand::AddGossipKey { number, key, created_ms } => {
                self.gossip_keys.add_next_key(*number, *key, *created_ms);
            }
            AccessCommand::SetCaState(next) => {
                let is_next = next.revision == self.ca_state.revision + 1;
                let reason = "another request changed the CA at the same time; retry the request";
                ensure(is_next, "CA revision", next.revision, reason)?;
                self.ca_state = next.clone();
            }
        }
        Ok(())
    }

    fn create_or_update_user(
        &mut self,
        create: bool,
        name: &str,
        grant: &BTreeSet<String>,
        revoke: &BTreeSet<String>,
    ) -> Result<(), SystemRejection> {
        let user = get_or_create(&mut self.users, "user", MAX_USERS, name, create)?;
        if create && self.enforced {
            user.generation = self.revision + 1;
        }
        for role in revoke {
            let reason = format!("user {name:?} does not have this role");
            ensure(user.roles.remove(role), "role", role, reason)?;
        }
        user.roles.extend(grant.difference(revoke).cloned());
        match grant.iter().find(|role| !self.role_exists(role)) {
            Some(unknown) => Err(not_found_rejection("role", unknown)),
            None => Ok(()),
        }
    }

    fn create_or_update_role(
        &mut self,
        create: bool,
        name: &str,
        grant: &BTreeSet<Grant>,
        revoke: &BTreeSet<Grant>,
    ) -> Result<(), SystemRejection> {
        ensure(
            built_in_role_permissions(name).is_none(),
            "role",
            name,
            "built-in roles cannot be created or changed; use another name",
        )?;
        let role = get_or_create(&mut self.roles, "role", MAX_ROLES, name, create)?;
        grant.iter().try_for_each(validate_grant)?;
        for grant in revoke {
            let reason = format!("role {name:?} does not have this grant");
            ensure(role.grants.remove(grant), "grant", grant.permission.name(), reason)?;
        }
        role.grants.extend(grant.difference(revoke).cloned());
        check_count_limit(role.grants.len().saturating_sub(1), MAX_GRANTS, "grants per role")
    }

    fn add_token(
        &mut self,
        hash: Sha256,
        token: &Token,
        login_code: Option<Sha256>,
    ) -> Result<(), SystemRejection> {
        if !self.users.contains_key(&token.user) {
            return Err(not_found_rejection("user", &token.user));
        }
        if let Some(login) = login_code {
            let code = self.tokens.get(&login);
            let is_valid = |code: &&Token| {
                code.is_login && code.user == token.user && code.is_valid_at(token.created_ms)
            };
            let reason = "the code has expired or was already used; request a new one";
            ensure(code.filter(is_valid).is_some(), "login code", login.short_id(), reason)?;
        }
        // Prune expired tokens before checking the limit.
        self.tokens.retain(|_, existing| existing.is_valid_at(token.created_ms));
        check_count_limit(self.tokens.len(), MAX_TOKENS, "tokens")?;
        login_code.map(|login| self.tokens.remove(&login));
        self.tokens.insert(hash, token.clone());
        Ok(())
    }

    fn redeem_join_token(
        &mut self,
        hash: &Sha256,
        node: NodeId,
        now_ms: u64,
    ) -> Result<(), SystemRejection> {
        let record = self.join_tokens.get_mut(hash).filter(|record| record.is_valid_at(now_ms));
        let reason = "the token is unknown, expired or revoked; create a new one with \
                     `coterie token create --join`";
        let unknown = ensure(false, "join token", hash.short_id(), reason);
        let Some(record) = record else { return unknown };
        record.used_by.insert(node);
        let reason = format!(
            "the token is limited to {} nodes and has been used up; create a new one with \
             `coterie token create --join`",
            record.max_nodes
        );
        ensure(
            record.used_by.len() <= record.max_nodes as usize,
            "join token",
            hash.short_id(),
            reason,
        )
    }

    /// Records `key` as the node's newest key, and evicts the oldest keys beyond the limit.
    fn record_node_key(&mut self, node: NodeId, key: Sha256) {
        let keys = self.node_keys.entry(node).or_default();
        keys.retain(|existing| *existing != key);
        keys.push(key);
        keys.drain(..keys.len().saturating_sub(MAX_KEYS_PER_NODE));
    }

    /// Invalidates the certificates of a removed node. Also speeds up the rotation of the gossip
    /// keys, because the removed node knows the current ones.
    pub(crate) fn remove_node(&mut self, node: NodeId) {
        self.node_keys.remove(&node);
        self.gossip_keys.on_node_removed();
    }

    /// Revokes each join token that was created by a user who is no longer an administrator, or by
    /// a node that is no longer a member. If `all` is set, revokes every join token.
    ///
    /// A node may have obtained a certificate with a revoked token but not joined yet. Its
    /// certificate is invalidated too, by emptying its entry in `node_keys`. The empty entry is
    /// kept so that the node's join request is rejected, even if the member that forwards the
    /// request has not applied the revocation yet.
    pub(crate) fn revoke_join_tokens(&mut self, all: bool, is_member: impl Fn(&NodeId) -> bool) {
        let mut join_tokens = std::mem::take(&mut self.join_tokens);
        join_tokens.retain(|_, JoinTokenRecord { creator, .. }| {
            let may_create = match creator.strip_prefix(NODE_PREFIX) {
                Some(node) => node.parse::<NodeId>().is_ok_and(|node| is_member(&node)),
                None => self.is_admin(creator),
            };
            may_create && !all
        });
        let is_admitted = |node: &NodeId| {
            is_member(node) || join_tokens.values().any(|record| record.used_by.contains(node))
        };
        for (node, keys) in &mut self.node_keys {
            if !keys.is_empty() && !is_admitted(node) {
                keys.clear();
                self.gossip_keys.on_node_removed();
            }
        }
        self.join_tokens = join_tokens;
    }

    /// Removes all grants on a dropped keyspace, and remembers them for
    /// [`Self::reinstate_keyspace_grants`]. A role remembers its last `MAX_GRANTS` such grants.
    ///
    /// The grants on earlier keyspaces with this name are forgotten, unless those are in `trash`,
    /// which has their hidden names.
    pub(crate) fn suspend_keyspace_grants(
        &mut self,
        name: &str,
        keyspace: KeyspaceId,
        trash: &BTreeMap<KeyspaceId, String>,
    ) {
        for role in self.roles.values_mut() {
            for (former, grant) in role.suspended_grants.iter_mut().filter(|(it, _)| it == name) {
                if let Some(hidden) = grant.keyspace.and_then(|id| trash.get(&id)) {
                    former.clone_from(hidden);
                }
            }
            role.suspended_grants.retain(|(keyspace_name, _)| keyspace_name != name);
            let (lost, kept): (BTreeSet<Grant>, _) = std::mem::take(&mut role.grants)
                .into_iter()
                .partition(|grant| grant.keyspace == Some(keyspace));
            role.grants = kept;
            role.suspended_grants.extend(lost.into_iter().map(|grant| (name.to_owned(), grant)));
            let excess = role.suspended_grants.len().saturating_sub(MAX_GRANTS);
            role.suspended_grants.drain(..excess);
        }
    }

    /// Transfers the grants on the last dropped keyspace called `name` to its restored copy.
    pub(crate) fn reinstate_keyspace_grants(&mut self, name: &str, restored: KeyspaceId) {
        self.reinstate_grants(restored, |former, _| former == name);
    }

    /// Returns to an undropped keyspace the grants that it had.
    pub(crate) fn reinstate_own_grants(&mut self, keyspace: KeyspaceId) {
        self.reinstate_grants(keyspace, |_, grant| grant.keyspace == Some(keyspace));
    }

    /// Applies the selected suspended grants to `keyspace`, as far as the limit per role allows.
    fn reinstate_grants(&mut self, keyspace: KeyspaceId, selects: impl Fn(&str, &Grant) -> bool) {
        for role in self.roles.values_mut() {
            let suspended = role.suspended_grants.extract_if(.., |(name, it)| selects(name, it));
            let grants = suspended.map(|(_, grant)| Grant { keyspace: Some(keyspace), ..grant });
            let capacity = MAX_GRANTS.saturating_sub(role.grants.len());
            role.grants.extend(grants.take(capacity));
        }
    }

    /// Transfers the grants on a replaced keyspace to its successor, in place of any that it once had.
    pub(crate) fn move_keyspace_grants(&mut self, from: KeyspaceId, to: KeyspaceId) {
        let moved = |grant: Grant| match grant.keyspace == Some(from) {
            true => Grant { keyspace: Some(to), ..grant },
            false => grant,
        };
        for role in self.roles.values_mut() {
            role.grants = std::mem::take(&mut role.grants).into_iter().map(moved).collect();
            role.suspended_grants.retain(|(_, grant)| grant.keyspace != Some(to));
        }
    }

    fn role_exists(&self, name: &str) -> bool {
        self.roles.contains_key(name) || built_in_role_permissions(name).is_some()
    }
}

/// Returns an existing user or role, or creates it if `create` is set.
fn get_or_create<'a, T: Default>(
    entries: &'a mut BTreeMap<String, T>,
    kind: &str,
    max_count: usize,
    name: &str,
    create: bool,
) -> Result<&'a mut T, SystemRejection> {
    match (entries.contains_key(name), create) {
        (true, true) => {
            return Err(SystemRejection::AlreadyExists {
                kind: kind.to_owned(),
                name: name.to_owned(),
            });
        }
        (false, false) => return Err(not_found_rejection(kind, name)),
        (true, false) => {}
        (false, true) => {
            check_name(name, "._-@")?;
            check_count_limit(entries.len(), max_count, &format!("{kind}s"))?;
        }
    }
    Ok(entries.entry(name.to_owned()).or_default())
}

fn validate_grant(grant: &Grant) -> Result<(), SystemRejection> {
    let Grant { permission, keyspace, prefix } = grant;
    let is_key_permission = matches!(permission, Permission::Read | Permission::Write);
    let is_cluster_wide = keyspace.is_none() && prefix.is_empty();
    let is_keyspace_admin = *permission == Permission::Admin && prefix.is_empty();
    let scope_reason = "this permission cannot have the requested scope; only read and write can \
                        be limited to a key prefix, and only read, write and admin can be \
                        limited to a keyspace";
    ensure(
        is_key_permission || is_keyspace_admin || is_cluster_wide,
        "permission",
        permission.name(),
        scope_reason,
    )?;
    let reason = "a grant with a prefix must name a keyspace";
    ensure(prefix.is_empty() || keyspace.is_some(), "prefix", prefix, reason)?;
    let reason = format!("must be at most {MAX_PREFIX_BYTES} bytes");
    ensure(prefix.len() <= MAX_PREFIX_BYTES, "prefix", prefix, reason)
}

/// Checks that one more item can be added to `count` existing items without exceeding `max`.
fn check_count_limit(count: usize, max: usize, kind: &str) -> Result<(), SystemRejection> {
    let field = format!("number of {kind}");
    ensure(
        count < max,
        &field,
        count + 1,
        format!("the limit is {max}; drop one of the existing {kind} first"),
    )
}

fn not_found_rejection(kind: &str, name: &str) -> SystemRejection {
    SystemRejection::NotFound { kind: kind.to_owned(), name: name.to_owned() }
}
