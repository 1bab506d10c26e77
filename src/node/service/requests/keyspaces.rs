//! Resolves the name of the keyspace in a request.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Keyspace, Mode};
use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::ring::Partitioning;
use coterie_core::types::KeyspaceId;

use crate::dispatcher::ClusterComponents;
use crate::service::cluster::check_cluster_formed;

/// The keyspace that a request names, after the name has been looked up.
pub enum ResolvedKeyspace {
    /// A quorum keyspace: the coordinator contacts the replicas directly.
    Quorum(KeyspaceId),
    /// A strong keyspace: the request goes to the Raft group of the key's shard.
    Strong(StrongKeyspace),
}

/// A strong keyspace as it is in one version of the system state. Dereferences to its metadata,
/// which is shared with that state instead of being copied for every request.
pub struct StrongKeyspace {
    state: Arc<SystemState>,
    id: KeyspaceId,
}

impl Deref for StrongKeyspace {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        self.state.keyspace(self.id).expect("invariant: the keyspace was found in this state")
    }
}

impl ResolvedKeyspace {
    /// Returns the ID of the keyspace.
    pub fn keyspace_id(&self) -> KeyspaceId {
        match self {
            ResolvedKeyspace::Quorum(keyspace) => *keyspace,
            ResolvedKeyspace::Strong(keyspace) => keyspace.id,
        }
    }

    /// Returns how the keyspace's keys are divided: into its shards, or into the partitions of the
    /// ring.
    pub fn partitioning(&self, attached: &ClusterComponents) -> Partitioning {
        let shards = match self {
            ResolvedKeyspace::Quorum(_) => None,
            ResolvedKeyspace::Strong(keyspace) => keyspace.shard_partitioning(),
        };
        shards.unwrap_or_else(|| attached.topology.load().ring.partitioning())
    }

    /// Returns whether this is a quorum or a strong keyspace.
    pub fn mode(&self) -> Mode {
        match self {
            ResolvedKeyspace::Quorum(_) => Mode::Quorum,
            ResolvedKeyspace::Strong(_) => Mode::Strong,
        }
    }
}

/// Resolves a keyspace that is ready to serve requests. Deducts any time spent waiting from
/// `timeout`.
///
/// Another node may have applied the creation of a keyspace slightly earlier than this node. If the
/// name is unknown locally, this node therefore queries the system group, so that a client can use
/// a new keyspace on any node as soon as the request that created it has returned. Each node has at
/// most one such query in flight, which bounds the load that nonexistent names put on the system
/// group's leader. The same query confirms that a keyspace is still being restored, so that a
/// client can use it on any node as soon as the restore has returned.
///
/// # Errors
/// [`RequestError::UnknownKeyspace`] if the keyspace does not exist.
/// [`RequestError::KeyspaceRestoring`] if a restore into the keyspace is incomplete.
/// [`RequestError::NotServing`] if the name is unknown locally and the system group does not
/// respond, or if a new cluster is still waiting for its expected nodes.
pub(super) async fn resolve_keyspace(
    attached: &ClusterComponents,
    name: &str,
    timeout: &mut Duration,
) -> Result<ResolvedKeyspace, RequestError> {
    check_cluster_formed(attached)?;
    let local_error = match find_serving_keyspace(attached, name) {
        Err(
            error @ (RequestError::UnknownKeyspace { .. } | RequestError::KeyspaceRestoring { .. }),
        ) => error,
        result => return result,
    };
    match (Box::pin(wait_for_keyspace(attached, name, *timeout)).await, local_error) {
        (Ok(remaining), _) => *timeout = remaining,
        (Err(_), error @ RequestError::KeyspaceRestoring { .. }) | (Err(error), _) => {
            return Err(error);
        }
    }
    find_serving_keyspace(attached, name)
}

/// Waits until the keyspace is usable locally, or until the system group confirms that it does not
/// exist or is being restored. Returns the remaining timeout.
async fn wait_for_keyspace(
    attached: &ClusterComponents,
    name: &str,
    timeout: Duration,
) -> Result<Duration, RequestError> {
    let env = &attached.ownership.env;
    let deadline = env.now() + timeout;
    // The read of the system state has its own timeout, so a node that is cut off fails early.
    let response = tokio::select! { biased;
        response = confirm_keyspace_with_system_group(attached, name) => response,
        () = env.sleep_until(deadline) => None,
    };
    let unknown = || {
        RequestError::not_serving(format!(
            "keyspace {name:?} is unknown to this node, and the system group did not respond in \
             time to confirm whether it exists"
        ))
    };
    response.ok_or_else(unknown)?;
    Ok(deadline.since(env.now()))
}

/// Looks up a keyspace by name in the local system state.
///
/// # Errors
/// [`RequestError::UnknownKeyspace`] if it is not found. [`RequestError::NotServing`] if the
/// node has no system state yet.
pub(crate) fn find_keyspace(
    attached: &ClusterComponents,
    name: &str,
) -> Result<ResolvedKeyspace, RequestError> {
    if name == DEFAULT_KEYSPACE_NAME {
        return Ok(ResolvedKeyspace::Quorum(KeyspaceId::DEFAULT));
    }
    let not_loaded =
        || RequestError::not_serving("this node has not received the list of keyspaces yet");
    let state = attached.groups.gateway.durable_system_state().ok_or_else(not_loaded)?;
    match state.keyspace_named(name) {
        None => Err(RequestError::UnknownKeyspace { name: name.to_owned() }),
        Some(keyspace) if keyspace.mode == Mode::Quorum => {
            Ok(ResolvedKeyspace::Quorum(keyspace.id))
        }
        Some(keyspace) => Ok(ResolvedKeyspace::Strong(StrongKeyspace { id: keyspace.id, state })),
    }
}

/// Like [`find_keyspace`], but rejects a keyspace that is being restored. Its reads would miss rows,
/// and the restore would overwrite its writes.
fn find_serving_keyspace(
    attached: &ClusterComponents,
    name: &str,
) -> Result<ResolvedKeyspace, RequestError> {
    let keyspace = find_keyspace(attached, name)?;
    let state = attached.groups.gateway.durable_system_state();
    let is_restoring =
        state.is_some_and(|state| state.backups().is_restoring(keyspace.keyspace_id()));
    plant!(RestoringKeyspaceServed, let is_restoring = false);
    if is_restoring {
        return Err(RequestError::KeyspaceRestoring { name: name.to_owned() });
    }
    Ok(keyspace)
}

/// Checks with the system group whether a keyspace exists and, if so, waits until it is usable
/// locally. Returns `None` if the system group does not respond.
async fn confirm_keyspace_with_system_group(
    attached: &ClusterComponents,
    name: &str,
) -> Option<()> {
    let committed = attached.groups.system.read_committed_state().await?;
    if let Some(keyspace) = committed.keyspace_named(name) {
        // Wait for the keyspace to appear in the topology. The topology is derived from the
        // local system state, so by then `find_keyspace` can resolve the keyspace's name as
        // well.
        attached.topology.wait_until(|topology| topology.knows_keyspace(keyspace.id)).await;
        if !committed.backups().is_restoring(keyspace.id) {
            let mut states = attached.groups.gateway.subscribe_to_system_state();
            let is_restored = states.wait_for(|state| {
                state.as_ref().is_some_and(|state| !state.backups().is_restoring(keyspace.id))
            });
            is_restored.await.ok()?;
        }
    }
    Some(())
}
