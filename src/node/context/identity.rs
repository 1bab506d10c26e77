//! Access to the node's identity file (`identity.json`), which holds its node ID, its cluster and
//! other state that must survive a restart. All changes to the file go through this module.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::cluster::access::DenyEntry;
use coterie_core::types::{ClusterId, Incarnation, NodeId, Timestamp};
use coterie_storage::files::Files;
use coterie_storage::identity::{IdentityError, NodeIdentity};
use parking_lot::{Mutex, RwLock};

/// How a node enters its cluster at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The node creates a new cluster, so there is no existing data to copy from other nodes.
    Bootstrapping,
    /// The node joins for the first time. It owns no data until partitions have moved to it.
    Joining,
    /// The node was already a member.
    Resuming,
}

/// Holds the node's identity in memory and persists every change.
pub struct IdentityStore {
    files: Arc<dyn Files>,
    identity: Mutex<NodeIdentity>,
    /// Serializes updates. It is held while the file is written, and the `identity` lock is not, so
    /// that a stalled disk does not block readers.
    updating: Mutex<()>,
    /// A copy of the deny list in `identity`, which requests can share without copying it.
    denied: RwLock<Arc<BTreeSet<DenyEntry>>>,
}

impl IdentityStore {
    /// Writes `identity` to the identity file, and returns a store that holds it.
    pub(crate) fn new(
        files: Arc<dyn Files>,
        identity: NodeIdentity,
    ) -> Result<Self, IdentityError> {
        identity.store(&*files)?;
        let denied = RwLock::new(Arc::new(identity.denied.clone()));
        Ok(IdentityStore {
            files,
            identity: Mutex::new(identity),
            updating: Mutex::new(()),
            denied,
        })
    }

    /// Returns the ID that identifies this node in the cluster. It is preserved across restarts.
    pub fn node_id(&self) -> NodeId {
        self.identity.lock().node_id
    }

    /// Returns the ID of this node's cluster, or `None` if the node has not joined one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.lock().cluster.as_ref().map(|cluster| cluster.cluster_id)
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.identity.lock().incarnation
    }

    /// Returns the node's startup counter, which increases each time the node starts.
    pub(crate) fn startup_count(&self) -> u64 {
        self.identity.lock().generation
    }

    /// Returns the latest generation that started with suspect rows, or 0 if none did.
    pub(crate) fn salvage_generation(&self) -> u64 {
        self.identity.lock().salvage_generation
    }

    /// Returns a copy of the current identity from memory.
    pub fn get(&self) -> NodeIdentity {
        self.identity.lock().clone()
    }

    /// Returns this node's deny list: the users, tokens and nodes that it rejects regardless of the
    /// permissions stored in the system group.
    pub(crate) fn deny_list(&self) -> Arc<BTreeSet<DenyEntry>> {
        Arc::clone(&self.denied.read())
    }

    /// Raises the [reap fence](coterie_core::cluster::reaping) to `fence` and persists it. Does
    /// nothing if the current fence is at least as high.
    pub(crate) fn raise_reap_fence(&self, fence: Timestamp) -> Result<(), IdentityError> {
        self.update(|identity| identity.reap_fence = identity.reap_fence.max(fence))
    }

    /// Applies `modify` and persists the identity if it changed. On error, the identity is
    /// unchanged.
    pub(crate) fn update(
        &self,
        modify: impl FnOnce(&mut NodeIdentity),
    ) -> Result<(), IdentityError> {
        let _updating = self.updating.lock();
        let current = self.get();
        let mut next = current.clone();
        modify(&mut next);
        if next != current {
            next.store(&*self.files)?;
            *self.denied.write() = Arc::new(next.denied.clone());
            *self.identity.lock() = next;
        }
        Ok(())
    }
}
