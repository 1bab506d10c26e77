//! Keeps nodes with different `--redis-databases` from serving different keyspaces as one database.
//!
//! Nodes announce the keyspace of each database in their handshake. While a connected member
//! announces another keyspace, a node serves the database only if a majority of the members has its
//! own. One misconfigured node therefore does not stop the others, and a rolling change switches
//! all clients at once.

use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::types::NodeId;

use crate::config::RedisOptions;
use crate::dispatcher::ClusterComponents;
use crate::service::cluster::ClusterService;

/// How long after its start a node holds commands while it is not connected to a majority.
const MAX_CONNECTION_WAIT: Duration = Duration::from_secs(5);

const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the keyspace of each database, as the settings that a node announces in its handshake.
pub(crate) fn announced_settings(options: &RedisOptions) -> impl Iterator<Item = (String, String)> {
    (0..RedisOptions::DATABASE_COUNT)
        .map(|number| (setting_name(number), options.keyspace_of(number)))
}

fn setting_name(number: u8) -> String {
    format!("redis-databases[{number}]")
}

/// Checks that this node may serve the Redis database `number` from the keyspace that it maps it to.
///
/// # Errors
/// [`RequestError::NotServing`] if it may not.
pub async fn check_mapping(cluster: &ClusterService, number: u8) -> Result<(), RequestError> {
    let attached = cluster.require_cluster_components()?;
    let transport = &attached.transport;
    let env = &cluster.local.env;
    // Clients reconnect to a restarted node before its peers do.
    while env.now() < attached.lifecycle.attached_at + MAX_CONNECTION_WAIT
        && !has_majority(attached, |peer| transport.is_connected(peer))
    {
        env.sleep_until(env.now() + CONNECTION_POLL_INTERVAL).await;
    }
    if transport.settings_mismatch_warnings().is_empty() {
        return Ok(());
    }
    let setting = setting_name(number);
    let own = cluster.config.redis.keyspace_of(number);
    let keyspace_on = |peer: NodeId| transport.peer_setting(peer, &setting);
    let topology = attached.topology.load();
    let differs = |peer: &NodeId| keyspace_on(*peer).is_some_and(|keyspace| keyspace != own);
    if !topology.members.iter().any(differs)
        || has_majority(attached, |peer| keyspace_on(peer).as_ref() == Some(&own))
    {
        return Ok(());
    }
    Err(RequestError::not_serving(format!(
        "this node maps database {number} to keyspace {own:?}, but another node does not; use the \
         same --redis-databases on all nodes"
    )))
}

/// Returns whether this node and the peers that satisfy `counts` are a majority of the members.
fn has_majority(attached: &ClusterComponents, counts: impl Fn(NodeId) -> bool) -> bool {
    let topology = attached.topology.load();
    let is_counted = |node: &&NodeId| **node == attached.ownership.local_id || counts(**node);
    topology.members.iter().filter(is_counted).count() > topology.members.len() / 2
}
