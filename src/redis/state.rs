//! The state that all Redis connections of a node share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use coterie_core::types::Moment;
use coterie_net::budget::ByteBudget;
use coterie_node::service::Node;
use parking_lot::Mutex;

use crate::clients::ClientRegistry;
use crate::cursors::CursorCache;
use crate::database::Databases;
use crate::pubsub::PubSub;
use crate::scripts::ScriptCache;
use crate::statistics::Statistics;

/// The state that all Redis connections of a node share.
pub(crate) struct ServerState {
    pub(crate) node: Arc<Node>,
    pub(crate) databases: Databases,
    pub(crate) pubsub: PubSub,
    pub(crate) scripts: Arc<ScriptCache>,
    pub(crate) clients: ClientRegistry,
    pub(crate) cursors: Arc<CursorCache>,
    /// The pool for [allowances](crate::reply_budget::ReplyBudget::allow_replies).
    pub(crate) reply_allowances: Arc<ByteBudget>,
    pub(crate) started_at: Moment,
    pub(crate) connections_received: AtomicU64,
    pub(crate) statistics: Mutex<Statistics>,
}

impl ServerState {
    pub(crate) fn new(node: Arc<Node>) -> ServerState {
        ServerState {
            databases: Databases::new(&node.config.redis),
            pubsub: PubSub::new(Arc::clone(&node)),
            scripts: ScriptCache::new(Arc::clone(&node)),
            clients: ClientRegistry::default(),
            cursors: CursorCache::new(&node),
            reply_allowances: ByteBudget::new(node.clients.pending.max_bytes),
            started_at: node.local.env.now(),
            connections_received: AtomicU64::new(0),
            statistics: Mutex::new(Statistics::new(node.local.env.now())),
            node,
        }
    }
}
