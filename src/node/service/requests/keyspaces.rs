//! Resolves the name of the keyspace in a request.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::ring::Partitioning;
use coterie_core::types::{KeyspaceId, Moment};
use tokio::sync::Semaphore;

use crate::dispatcher::ClusterComponents;
use crate::service::cluster::check_cluster_formed;
use crate::topology::Topology;

/// The maximum number of requests that wait for a swap. Further ones fail at once.
const MAX_WAITING_REQUESTS: usize = 4096;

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
    fn new(state: Arc<SystemState>, id: KeyspaceId, mode: Mode) -> ResolvedKeyspace {
        match mode {
            Mode::Quorum => ResolvedKeyspace::Quorum(id),
            Mode::Strong => ResolvedKeyspace::Strong(StrongKeyspace { state, id }),
        }
    }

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

/// A keyspace that serves clients.
pub(super) struct ServingKeyspace {
    pub(super) keyspace: ResolvedKeyspace,
    /// Whether the coordinator must reject writes. In a strong keyspace the shard does that instead,
    /// because it may have the reply to a retry.
    pub(super) rejects_writes: bool,
}

/// Resolves the names of keyspaces for requests.
pub(crate) struct KeyspaceResolver {
    waiting_for_swap: Semaphore,
}

impl KeyspaceResolver {
    pub(crate) fn new() -> KeyspaceResolver {
        KeyspaceResolver { waiting_for_swap: Semaphore::new(MAX_WAITING_REQUESTS) }
    }

    /// Resolves a keyspace that is ready to serve a request, which `writes` or only reads. Deducts
    /// any time spent waiting from `timeout`.
    ///
    /// Another node may have applied a command slightly earlier than this node. Before it rejects a
    /// request, this node therefore queries the system group, so that a client can use a keyspace on
    /// any node as soon as the command that created, restored or reopened it has returned. Each node
    /// has at most one such query in flight, which bounds the load on the system group's leader.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`] if no keyspace has the name.
    /// [`RequestError::KeyspaceRestoring`] if a restore has yet to create the keyspace, or if it is
    /// sealed and not replaced in time.
    /// [`RequestError::NotServing`] if the name is unknown locally and the system group does not
    /// respond, or if a new cluster is still waiting for its expected nodes.
    pub(super) async fn resolve(
        &self,
        attached: &ClusterComponents,
        name: &str,
        writes: bool,
        timeout: &mut Duration,
    ) -> Result<ServingKeyspace, RequestError> {
        check_cluster_formed(attached)?;
        match find_serving_keyspace(attached, name) {
            Ok(found) if !(writes && found.rejects_writes) => return Ok(found),
            _ => {}
        }
        Box::pin(self.wait_and_resolve(attached, name, timeout)).await
    }

    async fn wait_and_resolve(
        &self,
        attached: &ClusterComponents,
        name: &str,
        timeout: &mut Duration,
    ) -> Result<ServingKeyspace, RequestError> {
        let env = &attached.ownership.env;
        let deadline = env.now() + *timeout;
        // The read of the system state has its own timeout, so a node that is cut off fails early.
        let mut is_confirmed = false;
        let wait = async {
            if !is_sealed(&*system_state(attached).ok()?, name) {
                confirm_with_system_group(attached, name).await?;
            }
            is_confirmed = true;
            let _permit = self.waiting_for_swap.try_acquire().ok()?;
            // The topology follows the system state, and must have caught up before it routes.
            let is_serving = |topology: &Topology| {
                !is_sealed(&topology.state, name)
                    && !system_state(attached).is_ok_and(|state| is_sealed(&state, name))
            };
            attached.topology.wait_until(is_serving).await;
            Some(())
        };
        tokio::select! { biased;
            _ = wait => {}
            () = env.sleep_until(last_start(deadline, *timeout)) => {}
        }
        *timeout = deadline.since(env.now());
        match find_serving_keyspace(attached, name) {
            Err(RequestError::UnknownKeyspace { .. }) if !is_confirmed => {
                Err(RequestError::not_serving(format!(
                    "keyspace {name:?} is unknown to this node, and the system group did not \
                     respond in time to confirm whether it exists"
                )))
            }
            result => result,
        }
    }
}

/// Returns until when a request may wait for its keyspace. The rest of its `timeout` is left for
/// executing it, so that a late start does not end with an unknown outcome.
pub(super) fn last_start(deadline: Moment, timeout: Duration) -> Moment {
    deadline - timeout / 4
}

fn system_state(attached: &ClusterComponents) -> Result<Arc<SystemState>, RequestError> {
    let not_loaded =
        || RequestError::not_serving("this node has not received the list of keyspaces yet");
    attached.groups.gateway.durable_system_state().ok_or_else(not_loaded)
}

/// Returns the keyspace that has `name`, unless it is hidden.
fn visible_keyspace<'s>(state: &'s SystemState, name: &str) -> Option<&'s Keyspace> {
    state.keyspace_named(name).filter(|keyspace| keyspace.hidden.is_none())
}

fn is_sealed(state: &SystemState, name: &str) -> bool {
    visible_keyspace(state, name).is_some_and(|keyspace| keyspace.access.level == Access::Sealed)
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
    let state = system_state(attached)?;
    let unknown = || RequestError::UnknownKeyspace { name: name.to_owned() };
    let Keyspace { id, mode, .. } = *visible_keyspace(&state, name).ok_or_else(unknown)?;
    Ok(ResolvedKeyspace::new(state, id, mode))
}

/// Like [`find_keyspace`], but rejects a keyspace that is sealed or being restored.
fn find_serving_keyspace(
    attached: &ClusterComponents,
    name: &str,
) -> Result<ServingKeyspace, RequestError> {
    let state = system_state(attached)?;
    let restoring = || RequestError::KeyspaceRestoring { name: name.to_owned() };
    let Some(keyspace) = visible_keyspace(&state, name) else {
        let unknown = RequestError::UnknownKeyspace { name: name.to_owned() };
        return Err(if state.is_being_restored(name) { restoring() } else { unknown });
    };
    let Keyspace { id, mode, access, .. } = *keyspace;
    // Version 0.1.0 restored into the keyspace itself, and may have left it incomplete.
    let is_incomplete = state.backups().is_restoring(id);
    plant!(RestoringKeyspaceServed, let is_incomplete = false);
    if is_incomplete || access.level == Access::Sealed {
        return Err(restoring());
    }
    let rejects_writes = mode == Mode::Quorum && access.level == Access::ReadOnly;
    Ok(ServingKeyspace { keyspace: ResolvedKeyspace::new(state, id, mode), rejects_writes })
}

/// Waits until this node knows as much about the keyspace `name` as the system group does now.
/// Returns `None` if the system group does not respond.
async fn confirm_with_system_group(attached: &ClusterComponents, name: &str) -> Option<()> {
    let committed = attached.groups.system.read_committed_state().await?;
    let describe = |state: &SystemState| {
        let keyspace = visible_keyspace(state, name).map(|it| (it.id, it.access));
        (keyspace, state.is_being_restored(name))
    };
    // The topology is derived from the local system state, so that is at least as new.
    let is_current = |topology: &Topology| {
        topology.state.revision() >= committed.revision()
            || describe(&topology.state) == describe(&committed)
    };
    attached.topology.wait_until(is_current).await;
    Some(())
}
