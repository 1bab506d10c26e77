//! A node's local deny list: the users, tokens and other nodes that this node rejects, regardless
//! of the replicated access control state.
//!
//! The list is not replicated, so an entry takes effect immediately, even if the system group (the
//! Raft group for cluster metadata) has no quorum.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::access::{AccessError, Caller, NODE_PREFIX};
use crate::cluster::system::SystemState;
use crate::types::{NodeId, Sha256};

/// An entry in a node's deny list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DenyEntry {
    /// A user, identified by name. The entry also covers the join tokens that the user created.
    User(String),
    /// A token, identified by the hash of its secret.
    Token(Sha256),
    /// Another cluster member. The entry also covers the join tokens that the node created.
    Node(NodeId),
}

impl DenyEntry {
    /// Returns the entry's kind and name for display, or `None` if the user, token or node does not
    /// exist in the cluster.
    pub fn describe(&self, state: &SystemState) -> Option<String> {
        let access = state.access();
        match self {
            DenyEntry::User(name) => access.users().get(name).map(|_| format!("user {name}")),
            DenyEntry::Token(hash) => {
                let is_known =
                    access.tokens().contains_key(hash) || access.join_token(hash).is_some();
                is_known.then(|| format!("token {}", hash.short_id()))
            }
            DenyEntry::Node(node) => {
                state.members().get(node).map(|entry| format!("node {}", entry.member.name))
            }
        }
    }

    /// Returns whether this entry applies to a join token. It does if it names the token's `hash`,
    /// or the user or node that created the token.
    pub fn denies_join_token(&self, hash: &Sha256, creator: &str) -> bool {
        match self {
            DenyEntry::User(name) => name == creator,
            DenyEntry::Token(token) => token == hash,
            DenyEntry::Node(node) => format!("{NODE_PREFIX}{node}") == creator,
        }
    }

    /// Checks that neither the authenticated user nor the caller's token is on the deny list.
    pub fn check_not_denied(
        deny_list: &BTreeSet<DenyEntry>,
        caller: Option<&Caller>,
        user: Option<&str>,
    ) -> Result<(), AccessError> {
        let sender = caller.zip(user).filter(|_| !deny_list.is_empty());
        let Some((caller, user)) = sender else { return Ok(()) };
        let is_denied = deny_list.contains(&DenyEntry::User(user.to_owned()))
            || caller.token.is_some_and(|token| deny_list.contains(&DenyEntry::Token(token)));
        // A caller that authenticates with a node's certificate is exempt from this check.
        // Administrators can use such a certificate, so they cannot lock themselves out.
        if is_denied && caller.node_description().is_none() {
            return Err(AccessError::Blocked { user: user.to_owned() });
        }
        Ok(())
    }
}
