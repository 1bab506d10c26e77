//! Loads and stores this node's [cursors](coterie_core::quorum::anti_entropy::cursor), and keeps
//! them up to date with the ring and with the corrupt rows that the store has found.
//!
//! A new cursor reads a log of up to 1 MiB from its origin, which covers a new keyspace without a
//! comparison. The cursors are stored before the node drops any rows, and the loss of a corrupt row
//! is recorded before a flush replaces it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::message::ReplicaRejection;
use coterie_core::quorum::anti_entropy::PartitionBitmap;
use coterie_core::quorum::anti_entropy::cursor::{KeyspaceCursors, RoundStart, RowHistory};
use coterie_core::quorum::feed::log::log_location;
use coterie_core::ring::partition_ids;
use coterie_core::types::{
    Incarnation, KeyspaceId, Moment, NodeId, ReplicaPair, Timestamp, Version,
};
use coterie_storage::wal::WalRecord;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot};

use crate::context::env::run_blocking;
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::{Placement, Topology};

/// For how long a keyspace counts as new. After that, its age would no longer be a healthy lag.
const NEW_KEYSPACE_PERIOD: Duration = Duration::from_secs(60);

/// The cursors of all quorum keyspaces.
pub(super) struct Cursors {
    ownership: Arc<OwnershipCheckedReplica>,
    state: Mutex<CursorState>,
    /// Admits one call of [`Cursors::store`] at a time.
    store_permit: Semaphore,
}

/// The cursors, and what they are up to date with.
#[derive(Default)]
pub(super) struct CursorState {
    pub(super) keyspaces: BTreeMap<KeyspaceId, KeyspaceCursors>,
    /// The topology from which the shared partitions were derived.
    pub(super) topology: Option<Arc<Topology>>,
    /// For recent values of the next keyspace number, the last time at which it had that value, on
    /// the monotonic clock and in Unix milliseconds.
    pub(super) next_keyspaces: BTreeMap<u32, (Moment, u64)>,
    /// The peers whose shared partitions have changed.
    changed_peers: BTreeSet<NodeId>,
    /// The store's count of corrupt rows when its loss digests were last applied.
    loss_count: Option<u64>,
    /// The number of times that this process has stored cursors.
    stores: u64,
}

impl Cursors {
    pub(super) fn new(ownership: &Arc<OwnershipCheckedReplica>) -> Cursors {
        let ownership = Arc::clone(ownership);
        Cursors { ownership, state: Mutex::default(), store_permit: Semaphore::new(1) }
    }

    /// Locks the cursors, after uncovering the partitions that have new corrupt rows.
    pub(super) fn lock(&self) -> MutexGuard<'_, CursorState> {
        let mut state = self.state.lock();
        let store = &self.ownership.replica.store;
        let loss_count = Some(store.loss_count());
        if std::mem::replace(&mut state.loss_count, loss_count) != loss_count {
            let digests = store.loss_digests();
            for (keyspace, cursors) in &mut state.keyspaces {
                let own = digests.iter().filter(|(location, _)| location.0 == *keyspace);
                cursors.set_loss_digests(own.map(|(location, it)| (location.1, *it)).collect());
            }
        }
        state
    }

    /// Calls `access` with the cursors of a keyspace. Returns `None` if it was dropped.
    pub(super) fn with<T>(
        &self,
        keyspace: KeyspaceId,
        access: impl FnOnce(&mut KeyspaceCursors) -> T,
    ) -> Option<T> {
        self.lock().keyspaces.get_mut(&keyspace).map(access)
    }

    /// Brings the cursors up to date with the current topology, and returns it. Every query must
    /// use a topology from this method, so that the partitions that it skips are not covered.
    pub(super) async fn refresh(&self) -> Arc<Topology> {
        let mut loaded = BTreeMap::new();
        loop {
            match self.try_refresh(&mut loaded) {
                Ok(topology) => return topology,
                Err(missing) => loaded.extend(self.load(missing).await),
            }
        }
    }

    /// Applies the current topology, or returns the keyspaces that must first be added to `loaded`.
    fn try_refresh(
        &self,
        loaded: &mut BTreeMap<KeyspaceId, KeyspaceCursors>,
    ) -> Result<Arc<Topology>, Vec<KeyspaceId>> {
        let state = &mut *self.state.lock();
        let topology = self.load_topology(state);
        if state.topology.as_ref().is_some_and(|last| Arc::ptr_eq(&last.state, &topology.state)) {
            return Ok(topology);
        }
        let is_missing = |id: &_| !state.keyspaces.contains_key(id) && !loaded.contains_key(id);
        let missing = Vec::from_iter(topology.placements().map(|(id, _)| id).filter(is_missing));
        if !missing.is_empty() {
            return Err(missing);
        }
        for (keyspace, cursors) in std::mem::take(loaded) {
            state.keyspaces.entry(keyspace).or_insert(cursors);
            state.loss_count = None;
        }
        state.keyspaces.retain(|keyspace, cursors| {
            let Some(placement) = topology.placement(*keyspace) else { return false };
            if cursors.set_shared(shared_partitions(placement, self.ownership.local_id)) {
                state.changed_peers.extend(cursors.peers());
            }
            true
        });
        state.topology = Some(Arc::clone(&topology));
        Ok(topology)
    }

    /// Returns the current topology, and records which keyspaces it does not have yet.
    pub(super) fn load_topology(&self, state: &mut CursorState) -> Arc<Topology> {
        let env = &self.ownership.env;
        let now = (env.now(), env.wall_ms());
        let topology = self.ownership.topology.load();
        state.next_keyspaces.retain(|_, (at, _)| now.0.since(*at) < NEW_KEYSPACE_PERIOD);
        // A node that is joining has yet to learn the old keyspaces.
        if topology.is_registered {
            state.next_keyspaces.insert(topology.state.next_keyspace_number().number(), now);
        }
        topology
    }

    async fn load(&self, keyspaces: Vec<KeyspaceId>) -> Vec<(KeyspaceId, KeyspaceCursors)> {
        let replica = Arc::clone(&self.ownership.replica);
        let load = move || {
            let identity = replica.identity.get();
            let salvage_generation = identity.salvage_generation;
            let history = RowHistory { incarnation: identity.incarnation, salvage_generation };
            let now_ms = replica.env.wall_ms();
            Vec::from_iter(keyspaces.into_iter().map(|keyspace| {
                let row =
                    replica.store.read_monotonic(log_location(keyspace), &KeyspaceCursors::key());
                (keyspace, KeyspaceCursors::load(row.ok().flatten().as_ref(), history, now_ms))
            }))
        };
        run_blocking(&*self.ownership.env, load).await
    }

    /// Returns the peers whose shared partitions have changed since the last call.
    pub(super) fn take_peers_with_new_partitions(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.state.lock().changed_peers)
    }

    /// Returns the start of the last complete round for each of `pairs` that has one.
    pub(super) fn synced_rounds(
        &self,
        pairs: impl Iterator<Item = ReplicaPair>,
    ) -> Vec<(ReplicaPair, RoundStart)> {
        let state = self.lock();
        let round_of = |pair: ReplicaPair| {
            let cursor = state.keyspaces.get(&pair.keyspace)?.cursor(pair.peer)?;
            Some((pair, cursor.synced_round(pair.partition)?))
        };
        pairs.filter_map(round_of).collect()
    }

    /// Makes the cursors durable as of the current topology.
    pub(super) async fn store(&self) -> Result<(), ReplicaRejection> {
        // Acquiring cannot fail, because the semaphore is never closed.
        let _permit = self.store_permit.acquire().await;
        self.refresh().await;
        let (keyspaces, records) = self.take_changed_rows();
        if records.is_empty() {
            return Ok(());
        }
        let (sender, durable) = oneshot::channel();
        let committer = &self.ownership.replica.committer;
        let result = match committer.submit_raft_records(records, ReplyTo::Waiter(sender)) {
            Ok(()) => durable.await.unwrap_or(Err(ReplicaRejection::NotServing)),
            rejected => rejected,
        };
        for keyspace in keyspaces.into_iter().filter(|_| result.is_err()) {
            self.with(keyspace, |cursors| cursors.is_changed = true);
        }
        result
    }

    fn take_changed_rows(&self) -> (Vec<KeyspaceId>, Vec<WalRecord>) {
        let state = &mut *self.lock();
        state.stores += 1;
        let timestamp = Timestamp(self.ownership.replica.identity.startup_count());
        let version = Version { timestamp, incarnation: Incarnation(state.stores) };
        let changed = state.keyspaces.iter_mut().filter(|(_, cursors)| cursors.is_changed);
        let rows = changed.map(|(keyspace, cursors)| {
            cursors.is_changed = false;
            let row = cursors.to_row(*keyspace, version);
            (*keyspace, WalRecord::Rows(vec![(log_location(*keyspace).1, row)]))
        });
        rows.unzip()
    }
}

/// Returns the partitions of which both `local_id` and another node are current owners.
fn shared_partitions(placement: &Placement, local_id: NodeId) -> BTreeMap<NodeId, PartitionBitmap> {
    let mut shared = BTreeMap::<NodeId, PartitionBitmap>::new();
    for partition in partition_ids(placement.ring.partition_count()) {
        let owners = placement.current_owners(partition);
        if owners.contains(&local_id) {
            for peer in owners.iter().filter(|owner| **owner != local_id) {
                shared.entry(*peer).or_default().insert(partition);
            }
        }
    }
    shared
}
