//! Users, roles and tokens: who asks, and what they may do.
//!
//! A user has roles, and a role is a set of grants. The system group decides all of it, and every
//! node checks requests against what it has heard. So a token that is dropped ends on each node as
//! soon as that node hears of it.
//!
//! * The cluster keeps hashes of secrets, never a secret.
//! * Grants name keyspaces by id: a keyspace that is made anew under an old name is open to nobody
//!   by old grants.
//! * Until [`Access::is_enforced`], everybody may do everything.

mod authorities;
mod change;
mod denied;
mod gossip_keys;
pub mod join_token;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::authorities::Authorities;
pub use self::change::AccessCommand;
pub(crate) use self::denied::Denied;
pub use self::gossip_keys::{GossipKey, GossipKeys};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::trace::TraceParent;
use crate::types::{KeyspaceId, NodeId, Sha256, is_default};

/// Roles that every cluster has, with their grants.
pub const BUILT_IN_ROLES: [(&str, &[Right]); 5] = [
    ("admin", &[Right::Admin]),
    ("operator", &[Right::Operate]),
    ("observer", &[Right::Observe]),
    ("reader", &[Right::Read]),
    ("writer", &[Right::Read, Right::Write]),
];

/// The role that may do everything.
pub const ADMIN_ROLE: &str = BUILT_IN_ROLES[0].0;

/// The first user of a cluster that is founded secure.
pub const FIRST_USER: &str = "admin";

/// How long join tokens and login codes are good if nobody says, in milliseconds.
pub const INVITATION_MS: u64 = 30 * 60 * 1000;

/// The protocol version from which on join tokens end with their makers, and by removals. Nodes
/// with an earlier program keep them, and all replicas must do alike.
pub(crate) const TICKETS_END_SINCE: ProtocolVersion = ProtocolVersion(10);

/// The beginning of a node's name where a user's may stand, too. No user's name has a space.
pub(crate) const NODE_PREFIX: &str = "node ";

/// A kind of thing that a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Reads, lists and watches keys.
    Read,
    /// Writes and deletes keys.
    Write,
    /// On one keyspace: everything in it, and to alter or drop it. Without a keyspace: everything.
    Admin,
    /// Changes members and the ring, repairs, moves leaders; includes [`Right::Observe`].
    Operate,
    /// Sees status, ring and metrics.
    Observe,
}

names!(Right:
    Read = "read", Write = "write", Admin = "admin", Operate = "operate", Observe = "observe");

/// A right, and the keys that it is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The right.
    pub right: Right,
    /// The keyspace; all of them when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<KeyspaceId>,
    /// Only keys that begin with this; all when empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

/// A user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The names of its roles.
    pub roles: BTreeSet<String>,
}

/// A role that was made by an administrator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Its grants.
    pub grants: BTreeSet<Grant>,
}

/// A secret by which a user is known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The user.
    pub user: String,
    /// When it was made, in Unix milliseconds.
    pub created_ms: u64,
    /// When it ends, in Unix milliseconds; never when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// Whether it is good for one thing only: to be exchanged for another, once.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_login: bool,
}

/// A secret by which new nodes get a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinTicket {
    /// When it ends, in Unix milliseconds.
    pub expires_ms: u64,
    /// How many nodes it is for.
    pub nodes: u32,
    /// The nodes that have used it.
    #[serde(default)]
    pub used_by: BTreeSet<NodeId>,
    /// The user who has made it, or `node` and the id of a node. Empty if an earlier program did.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub maker: String,
}

/// All that the cluster knows of users and their rights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    #[serde(default)]
    enforced: bool,
    #[serde(default)]
    users: BTreeMap<String, User>,
    #[serde(default)]
    roles: BTreeMap<String, Role>,
    #[serde(default)]
    tokens: BTreeMap<Sha256, Token>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    join_tickets: BTreeMap<Sha256, JoinTicket>,
    #[serde(default)]
    gossip_keys: GossipKeys,
    #[serde(default)]
    authorities: Authorities,
    /// The hashes of the public keys in nodes' certificates by the own authority, the latest last.
    /// A node that came by a join ticket which has ended, and had not joined, has none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    node_keys: BTreeMap<NodeId, Vec<Sha256>>,
    /// How often anything of it was changed.
    #[serde(default)]
    changes: u64,
    /// The numbers of the last requests that did so: one that comes again does no more.
    #[serde(default)]
    done: Vec<u64>,
}

/// A certificate that may be a node's.
pub trait NodeCertificate: fmt::Debug + Send + Sync {
    /// The node in words, if it is one's as far as is known by now.
    fn node(&self) -> Option<String>;
}

/// The sender of a request, as far as the request shows.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// Whether it is the process that runs the node: it may do everything.
    pub is_process: bool,
    /// Its certificate. It is judged each time that rights are: a watch may outlast the node's
    /// membership.
    pub certificate: Option<Arc<dyn NodeCertificate>>,
    /// The hash of its token.
    pub token: Option<Sha256>,
    /// The DNS names in its certificate; one of them may be a user.
    pub names: Arc<[String]>,
    /// Where it calls from.
    pub address: Option<SocketAddr>,
    /// The span of its own trace under which it sends the request.
    pub trace: Option<TraceParent>,
}

impl Caller {
    /// The process that runs the node, for programs that use the library and for tests.
    pub fn node() -> Caller {
        Caller { is_process: true, ..Caller::default() }
    }

    /// The node as which it acts by now, in words, if it is one. A node may do everything.
    pub(crate) fn as_node(&self) -> Option<String> {
        if self.is_process {
            return Some("this process".to_owned());
        }
        self.certificate.as_ref()?.node()
    }
}

impl PartialEq for Caller {
    fn eq(&self, other: &Caller) -> bool {
        let shown = |it: &Caller| (it.is_process, it.token, it.address);
        shown(self) == shown(other) && self.names == other.names
    }
}

impl Eq for Caller {}

/// The needs of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand<'a> {
    /// To be a user, whichever.
    Known,
    /// A right that is not about keys of one keyspace.
    Cluster(Right),
    /// To alter or drop this keyspace.
    Keyspace(KeyspaceId),
    /// To read or write a key, or all keys that begin so.
    Keys {
        /// The keyspace.
        keyspace: KeyspaceId,
        /// The key, or the beginning of several.
        prefix: &'a [u8],
        /// Whether their values, or whether they have any, can be learnt by it.
        reads: bool,
        /// Whether they are changed by it.
        writes: bool,
    },
}

/// Why a request is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// It does not show who sends it.
    #[error(
        "this cluster serves only users: log in with `coterie login`, or send a token as \
         \"authorization: Bearer TOKEN\""
    )]
    NoToken,
    /// Its token is none, any more or at all.
    #[error("the token is not valid: it has ended, was dropped, or never was one")]
    BadToken,
    /// The user's roles do not allow it.
    #[error("user {user} may not do this: it needs the right to {needed}")]
    Forbidden {
        /// The user.
        user: String,
        /// The missing right, with what it is for.
        needed: String,
    },
    /// This node alone does not serve the user, or not by this token.
    #[error(
        "user {user} is denied here: an administrator has told this node not to serve it, or not \
         by this token"
    )]
    Blocked {
        /// The user.
        user: String,
    },
}

impl Access {
    /// Whether rights are checked.
    pub fn is_enforced(&self) -> bool {
        self.enforced
    }

    /// How often anything was changed: whoever has seen a change has seen all before it.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The keys that members gossip with. There are none before rights are checked.
    pub fn gossip_keys(&self) -> &GossipKeys {
        &self.gossip_keys
    }

    /// The cluster's own authorities; none where an operator has made the certificates.
    pub(crate) fn authorities(&self) -> &Authorities {
        &self.authorities
    }

    /// The keys that certificates of nodes may bear.
    pub(crate) fn node_keys(&self) -> &BTreeMap<NodeId, Vec<Sha256>> {
        &self.node_keys
    }

    /// Whether a certificate of this node may bear this key.
    pub(crate) fn is_node_key(&self, node: NodeId, key: &Sha256) -> bool {
        self.node_keys.get(&node).is_some_and(|keys| keys.contains(key))
    }

    /// Whether a node that had not joined has lost its certificate, and has no other one yet.
    pub(crate) fn is_shut_out(&self, node: NodeId) -> bool {
        self.node_keys.get(&node).is_some_and(Vec::is_empty)
    }

    /// The users, by name.
    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// The tokens, by the hash of their secrets.
    pub fn tokens(&self) -> &BTreeMap<Sha256, Token> {
        &self.tokens
    }

    /// The join ticket whose secret has this hash. It may have ended, or be used up.
    pub fn join_ticket(&self, hash: &Sha256) -> Option<&JoinTicket> {
        self.join_tickets.get(hash)
    }

    /// The join tickets that can be dropped, by the hash of their secrets. Earlier programs would
    /// not drop theirs.
    pub fn join_tickets(&self) -> impl Iterator<Item = (&Sha256, &JoinTicket)> {
        self.join_tickets.iter().filter(|(_, ticket)| !ticket.maker.is_empty())
    }

    /// All roles with their grants, the built-in ones first.
    pub fn roles(&self) -> impl Iterator<Item = (&str, BTreeSet<Grant>)> {
        let built_in = BUILT_IN_ROLES.iter().map(|(name, rights)| (*name, everywhere(rights)));
        built_in.chain(self.roles.iter().map(|(name, role)| (&**name, role.grants.clone())))
    }

    /// The user who sends a request.
    ///
    /// # Errors
    /// [`Denial::NoToken`] and [`Denial::BadToken`].
    pub fn identify(&self, caller: Option<&Caller>, now_ms: u64) -> Result<&str, Denial> {
        let caller = caller.ok_or(Denial::NoToken)?;
        if let Some(hash) = &caller.token {
            let token = self.tokens.get(hash).filter(|token| !token.is_login);
            let token = token.filter(|token| token.is_good(now_ms)).ok_or(Denial::BadToken)?;
            return Ok(&token.user);
        }
        let named = caller.names.iter().find_map(|name| self.users.get_key_value(name));
        named.map(|(name, _)| &**name).ok_or(Denial::NoToken)
    }

    /// Checks that a request is allowed; the user who sends it, if it is one.
    ///
    /// # Errors
    /// [`Denial`] says what is missing.
    pub fn check(
        &self,
        caller: Option<&Caller>,
        demand: Demand<'_>,
        now_ms: u64,
    ) -> Result<Option<&str>, Denial> {
        if !self.enforced || caller.is_some_and(|caller| caller.as_node().is_some()) {
            return Ok(self.identify(caller, now_ms).ok());
        }
        let user = self.identify(caller, now_ms)?;
        if self.allows(user, demand) {
            return Ok(Some(user));
        }
        Err(Denial::Forbidden { user: user.to_owned(), needed: demand.to_string() })
    }

    fn allows(&self, user: &str, demand: Demand<'_>) -> bool {
        let may = |right, keyspace, prefix: &[u8]| {
            self.has(user, |grant| grant.covers(right, keyspace, prefix))
        };
        match demand {
            Demand::Known => true,
            Demand::Cluster(right) => {
                let wider = right == Right::Observe && may(Right::Operate, None, b"");
                may(right, None, b"") || wider
            }
            Demand::Keyspace(keyspace) => may(Right::Admin, Some(keyspace), b""),
            Demand::Keys { keyspace, prefix, reads, writes } => {
                (!reads || may(Right::Read, Some(keyspace), prefix))
                    && (!writes || may(Right::Write, Some(keyspace), prefix))
            }
        }
    }

    /// Whether a user may do everything.
    fn is_admin(&self, user: &str) -> bool {
        self.has(user, |grant| grant.covers(Right::Admin, None, b""))
    }

    /// Whether a role of the user has a grant of which this holds.
    fn has(&self, user: &str, holds: impl Fn(&Grant) -> bool) -> bool {
        let Some(user) = self.users.get(user) else { return false };
        user.roles.iter().any(|name| {
            let made = self.roles.get(name).is_some_and(|role| role.grants.iter().any(&holds));
            made || built_in(name).is_some_and(|rights| everywhere(rights).iter().any(&holds))
        })
    }
}

fn built_in(name: &str) -> Option<&'static [Right]> {
    BUILT_IN_ROLES.iter().find(|(built_in, _)| *built_in == name).map(|(_, rights)| *rights)
}

fn everywhere(rights: &[Right]) -> BTreeSet<Grant> {
    let everywhere = |right: &Right| Grant { right: *right, keyspace: None, prefix: String::new() };
    rights.iter().map(everywhere).collect()
}

impl Token {
    fn is_good(&self, now_ms: u64) -> bool {
        self.expires_ms.is_none_or(|end| now_ms < end)
    }
}

impl Grant {
    /// Whether it allows this for all keys of a keyspace that begin so.
    fn covers(&self, right: Right, keyspace: Option<KeyspaceId>, prefix: &[u8]) -> bool {
        let place = self.keyspace.is_none() || self.keyspace == keyspace;
        (self.right == right || self.right == Right::Admin)
            && place
            && prefix.starts_with(self.prefix.as_bytes())
    }
}

impl fmt::Display for Demand<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Demand::Known => f.write_str("be a user"),
            Demand::Cluster(Right::Admin) => f.write_str("admin the cluster"),
            Demand::Cluster(right) => write!(f, "{} the cluster", right.name()),
            Demand::Keyspace(_) => f.write_str("admin the keyspace"),
            Demand::Keys { prefix, reads, writes, .. } => {
                let rights = [(reads, "read"), (writes, "write")];
                let rights = rights.iter().filter(|(needed, _)| **needed).map(|(_, name)| *name);
                let rights: Vec<&str> = rights.collect();
                write!(f, "{} {:?}", rights.join(" and "), String::from_utf8_lossy(prefix))
            }
        }
    }
}
