//! Which pub/sub channels a connection uses.
//!
//! Without authentication, all databases share one set of channels, as in Redis. With it, each
//! database has its own, and a channel requires the same grant as the key of that name. The grant
//! for one application's database then reveals nothing about another application (see
//! `docs/internals/redis.md`).

use std::sync::Arc;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::message::Namespace;
use coterie_core::types::Key;
use coterie_node::broadcast::{Scope, SubscriptionKind};
use coterie_node::service::Node;

/// The namespaces for the channels of database 0, which are also the shared ones.
const FIRST_DATABASE: Namespaces = Namespaces { ordinary: Namespace(1), sharded: Namespace(2) };

/// The namespace in which nodes share their scripts. Clients cannot publish or subscribe in it.
pub(crate) const SCRIPT_NAMESPACE: Namespace = Namespace(3);

/// The namespaces for the channels of all other databases. Their topics start with the name of the
/// keyspace and a slash. A keyspace name contains no slash, and no special character of a pattern.
const OTHER_DATABASES: Namespaces = Namespaces { ordinary: Namespace(4), sharded: Namespace(5) };

/// The namespace in which nodes look up each other's `SCAN` cursors. It has no channels.
pub(crate) const CURSOR_NAMESPACE: Namespace = Namespace(6);

/// The version from which databases have their own channels. Until an upgrade is finalized, the
/// subscribers on older nodes must still receive the messages of the upgraded ones.
const SEPARATE_CHANNELS_SINCE: ProtocolVersion = ProtocolVersion(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Namespaces {
    ordinary: Namespace,
    sharded: Namespace,
}

impl Namespaces {
    fn scope(self, kind: ChannelKind) -> Scope {
        let (namespace, kind) = match kind {
            ChannelKind::Channel => (self.ordinary, SubscriptionKind::Topic),
            ChannelKind::Pattern => (self.ordinary, SubscriptionKind::Pattern),
            ChannelKind::ShardChannel => (self.sharded, SubscriptionKind::Topic),
        };
        Scope { namespace, kind }
    }
}

/// What a name in a pub/sub command refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelKind {
    Channel,
    Pattern,
    /// A channel of `SSUBSCRIBE` and `SPUBLISH`. It is separate from the ordinary one of that name.
    ShardChannel,
}

impl ChannelKind {
    pub(crate) const ALL: [ChannelKind; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    /// Returns the scopes that hold the subscriptions of this kind, for all databases.
    pub(crate) fn all_scopes(self) -> [Scope; 2] {
        [FIRST_DATABASE.scope(self), OTHER_DATABASES.scope(self)]
    }
}

/// A set of channels, and their mapping to the topics of the node's broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChannelSpace {
    /// The keyspace whose grants apply to the channels.
    pub(crate) keyspace: Arc<str>,
    namespaces: Namespaces,
    topic_prefix: String,
}

impl ChannelSpace {
    /// Returns the channels of a connection that has selected the keyspace `selected`. `first` is
    /// the keyspace of database 0.
    pub(crate) fn new(node: &Node, first: &Arc<str>, selected: &str) -> ChannelSpace {
        let is_shared = || {
            let state = node.cluster.system_state();
            !node.access.requires_auth()
                || state.is_some_and(|state| state.version() < SEPARATE_CHANNELS_SINCE)
        };
        if selected == &**first || is_shared() {
            let keyspace = Arc::clone(first);
            return ChannelSpace {
                keyspace,
                namespaces: FIRST_DATABASE,
                topic_prefix: String::new(),
            };
        }
        let topic_prefix = format!("{selected}/");
        ChannelSpace { keyspace: selected.into(), namespaces: OTHER_DATABASES, topic_prefix }
    }

    pub(crate) fn scope(&self, kind: ChannelKind) -> Scope {
        self.namespaces.scope(kind)
    }

    /// Returns the topic for a channel, or the pattern of topics for a pattern of channels.
    pub(crate) fn to_topic(&self, name: &[u8]) -> Key {
        Key::new(&[self.topic_prefix.as_bytes(), name].concat())
    }

    /// The inverse of [`Self::to_topic`]. Returns `None` for a topic of another database.
    pub(crate) fn to_name<'t>(&self, topic: &'t Key) -> Option<&'t [u8]> {
        topic.as_bytes().strip_prefix(self.topic_prefix.as_bytes())
    }
}
