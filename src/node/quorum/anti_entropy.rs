//! Anti-entropy: fetches the rows that this node lacks from the other owners of its partitions.
//!
//! [`coterie_core::quorum::anti_entropy`] describes the protocol. Each peer has its own task, so a
//! slow peer delays no other.
//!
//! * [`rounds`] follows the peer's journal, and advances this node's [`cursors`].
//! * [`comparisons`] reads whole partitions: those that a cursor does not cover, those of a full
//!   repair, and those of the [`scrub`]. It compares small ones by their [`digests`].
//! * [`rows`] copies the rows that either finds, and [`serving`] responds to the queries of peers.
//!
//! Nodes that are refilling are skipped, and so are the next owners of a moving partition. Both
//! copy all rows anyway.

mod comparisons;
mod cursors;
pub(crate) mod digests;
mod outcome;
mod rounds;
mod rows;
mod runs;
mod scrub;
pub(crate) mod serving;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::SyncMark;
use coterie_core::codec::Reader;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage, ReplicaRejection};
use coterie_core::quorum::anti_entropy::{MESSAGE_FORMAT, SyncQuery, SyncReply, SyncRequest};
use coterie_core::types::{Epoch, Moment, NodeId, ReplicaPair, Timestamp};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use self::cursors::Cursors;
use self::outcome::AntiEntropyError;
use self::rows::RowCopier;
pub use self::runs::RepairProgress;
use self::runs::RepairRunTracker;
pub(crate) use self::runs::RepairScope;
use crate::context::pacing::PacedRateLimiter;
use crate::context::progress::record_error;
use crate::context::workers::{Workers, run_until_first_ends};
use crate::peers::calls::PeerCalls;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::Topology;

/// How long a query waits for its response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How often changed cursors are stored. After a restart, the entries since then are read again.
const STORE_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum number of queries of peers that are in progress. Further ones are rejected.
const MAX_SERVED_QUERIES: usize = 128;

/// The maximum number of concurrent scans for comparisons, for this node and its peers together.
const MAX_CONCURRENT_SCANS: usize = 2;

/// Wakes the two loops of a peer's task.
#[derive(Default)]
struct PeerSignals {
    round: Notify,
    comparisons: Notify,
    /// When the peer last connected. Either node may have missed writes before that.
    connected_at: Mutex<Moment>,
}

/// Keeps this node's quorum keyspaces in sync with the other owners.
pub(crate) struct AntiEntropy {
    ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    workers: Arc<Workers>,
    cursors: Cursors,
    copier: RowCopier,
    /// Limits the reads of the comparisons that no operator waits for.
    read_rate: PacedRateLimiter,
    scan_permits: Semaphore,
    query_permits: Arc<Semaphore>,
    /// The peers that have a task.
    peers: Mutex<BTreeMap<NodeId, Arc<PeerSignals>>>,
    runs: Mutex<RepairRunTracker>,
}

impl AntiEntropy {
    pub(crate) fn new(
        calls: &Arc<PeerCalls>,
        ownership: &Arc<OwnershipCheckedReplica>,
        workers: &Arc<Workers>,
    ) -> Arc<AntiEntropy> {
        let replica = &ownership.replica;
        let read_rate = &replica.live.anti_entropy_read_bytes_per_second;
        Arc::new(AntiEntropy {
            ownership: Arc::clone(ownership),
            calls: Arc::clone(calls),
            workers: Arc::clone(workers),
            cursors: Cursors::new(ownership),
            copier: RowCopier::new(calls, ownership),
            read_rate: PacedRateLimiter::new(&replica.admission.pacing, read_rate),
            scan_permits: Semaphore::new(MAX_CONCURRENT_SCANS),
            query_permits: Arc::new(Semaphore::new(MAX_SERVED_QUERIES)),
            peers: Mutex::default(),
            runs: Mutex::default(),
        })
    }

    /// Starts the workers of each peer as the ring changes.
    pub(crate) async fn follow_ring(self: Arc<Self>) {
        loop {
            let topology = self.cursors.refresh().await;
            for peer in self.cursors.take_peers_with_new_partitions() {
                self.signals_for(peer).round.notify_one();
            }
            self.fail_impossible_repairs(&mut self.runs.lock());
            let is_newer = |next: &Topology| !Arc::ptr_eq(&next.state, &topology.state);
            self.ownership.topology.wait_until(is_newer).await;
        }
    }

    /// Fails the pending pairs whose partition has started to move, or whose peer was removed. A
    /// removed node stays an owner until its partitions have moved.
    fn fail_impossible_repairs(&self, runs: &mut RepairRunTracker) {
        let topology = self.ownership.topology.load();
        runs.fail_pairs_not_in(|| {
            let mut pairs = replica_pairs(&topology, self.ownership.local_id, false);
            pairs.retain(|pair| !topology.state.removed_nodes().contains(&pair.peer));
            pairs
        });
    }

    pub(crate) async fn store_cursors_periodically(self: Arc<Self>) {
        let env = &self.ownership.env;
        loop {
            env.sleep_until(env.now() + STORE_INTERVAL).await;
            if self.ownership.replica.health.check_writable().is_ok()
                && let Err(rejection) = self.cursors.store().await
            {
                record_error(rejection);
                tracing::debug!(%rejection, "cannot store the anti-entropy cursors; will retry");
            }
        }
    }

    /// Returns the signals of a peer's task, and starts the task if necessary. It ends when the
    /// peer is removed.
    fn signals_for(self: &Arc<Self>, peer: NodeId) -> Arc<PeerSignals> {
        let mut peers = self.peers.lock();
        if let Some(signals) = peers.get(&peer) {
            return Arc::clone(signals);
        }
        let signals = Arc::<PeerSignals>::default();
        peers.insert(peer, Arc::clone(&signals));
        let input = (Arc::clone(self), Arc::clone(&signals));
        let rounds = self.workers.supervise_restartable(
            "anti_entropy_rounds",
            &input,
            move |(this, signals)| async move { this.run_rounds(peer, &signals).await },
        );
        let comparisons = self.workers.supervise_restartable(
            "anti_entropy_comparisons",
            &input,
            move |(this, signals)| async move { this.run_comparisons(peer, &signals).await },
        );
        let this = Arc::clone(self);
        self.ownership.tasks.spawn_until_stop(async move {
            let is_removed = |topology: &Topology| topology.state.removed_nodes().contains(&peer);
            tokio::select! { biased;
                () = this.ownership.topology.wait_until(is_removed) => {}
                () = run_until_first_ends([rounds, comparisons]) => {}
            }
            this.peers.lock().remove(&peer);
        });
        signals
    }

    /// Starts a round with a peer that has just connected.
    pub(crate) fn on_connected(&self, peer: NodeId) {
        if let Some(signals) = self.peers.lock().get(&peer) {
            *signals.connected_at.lock() = self.ownership.env.now();
            signals.round.notify_one();
        }
    }

    /// Stores the cursors as of the current ring. This must precede the drop of a partition, so
    /// that no cursor outlives the rows that it covers.
    pub(crate) async fn store_cursors(&self) -> Result<(), ReplicaRejection> {
        self.cursors.store().await
    }

    /// Starts an on-demand repair, and returns its initial progress.
    pub(crate) fn start_repair(self: &Arc<Self>, scope: &RepairScope) -> RepairProgress {
        let mut runs = self.runs.lock();
        let topology = self.ownership.topology.load();
        let in_scope = |moving| {
            let pairs = replica_pairs(&topology, self.ownership.local_id, moving);
            Vec::from_iter(pairs.into_iter().filter(|pair| scope.contains(pair)))
        };
        let stable = in_scope(false);
        let peers = BTreeSet::from_iter(stable.iter().map(|pair| pair.peer));
        let progress = runs.start(stable, in_scope(true), scope.is_full);
        self.fail_impossible_repairs(&mut runs);
        drop(runs);
        for peer in peers {
            let signals = self.signals_for(peer);
            signals.round.notify_one();
            signals.comparisons.notify_one();
        }
        progress
    }

    /// Returns the progress of a repair, or `None` if the run is no longer tracked.
    pub(crate) fn repair_progress(&self, run: u64) -> Option<RepairProgress> {
        self.runs.lock().progress(run)
    }

    /// Returns the remaining and the total number of comparisons of the repairs in progress.
    pub(crate) fn repair_comparisons_left(&self) -> (u64, u64) {
        self.runs.lock().remaining_and_total_pairs()
    }

    /// Returns the mark of the last complete round for each of `pairs` that has one.
    pub(super) fn sync_marks(
        &self,
        pairs: &BTreeSet<ReplicaPair>,
    ) -> BTreeMap<ReplicaPair, SyncMark> {
        let rounds = self.cursors.synced_rounds(pairs.iter().copied());
        rounds.into_iter().map(|(pair, round)| (pair, round.mark)).collect()
    }

    /// Raises and returns the reap fence for a round that starts now. Returns zero if the round
    /// must not count toward a floor. It then still repairs rows.
    async fn confirm_fence(&self) -> Timestamp {
        self.ownership.fence.raise().await.unwrap_or_default()
    }

    /// Returns whether an attempt that started in `epoch` has failed only because the ring changed,
    /// and this node has the new ring. Every rise of a floor does that, so it is not a failure.
    async fn is_overtaken_by_ring(&self, error: AntiEntropyError, epoch: Epoch) -> bool {
        let env = &*self.ownership.env;
        let deadline = env.now() + serving::RING_WAIT_TIMEOUT;
        error == AntiEntropyError::Rejected(ReplicaRejection::StaleRing)
            && self.ownership.topology.wait_for_newer_epoch(epoch, env, deadline).await
    }

    /// Returns whether anti-entropy also runs without a request of the operator.
    fn is_enabled(&self) -> bool {
        !self.ownership.replica.live.anti_entropy_interval.get().is_zero()
    }

    /// Checks that this node can take part in anti-entropy with `peer`.
    fn check_can_sync_with(&self, peer: NodeId) -> Result<(), AntiEntropyError> {
        if !self.ownership.replica.has_all_data() {
            return Err(AntiEntropyError::Incomplete);
        }
        match self.calls.transport.is_connected(peer) {
            true => Ok(()),
            false => Err(AntiEntropyError::NotConnected),
        }
    }

    /// Sends a query to `peer`, and waits for the response.
    async fn query(
        &self,
        peer: NodeId,
        epoch: Epoch,
        query: SyncQuery,
    ) -> Result<SyncReply, AntiEntropyError> {
        send_query(&self.ownership, &self.calls, peer, epoch, query, QUERY_TIMEOUT).await
    }
}

async fn send_query(
    ownership: &OwnershipCheckedReplica,
    calls: &PeerCalls,
    peer: NodeId,
    epoch: Epoch,
    query: SyncQuery,
    timeout: Duration,
) -> Result<SyncReply, AntiEntropyError> {
    let body = MESSAGE_FORMAT.encode(&SyncRequest { epoch, query });
    let message = |request| Message::AntiEntropy(OpaqueMessage { request, body });
    let call = calls.send(peer, TrafficClass::AntiEntropy, message)?;
    let Message::AntiEntropyReply(reply) = calls.wait_for_reply(call, timeout).await? else {
        return Err(AntiEntropyError::InvalidResponse);
    };
    ownership.replica.metrics.anti_entropy_version_bytes.inc_by(reply.body.len() as u64);
    match MESSAGE_FORMAT.decode::<serving::SyncResult>(Reader::sharing(&reply.body)) {
        Ok(Ok(Some(reply))) => Ok(reply),
        Ok(Ok(None)) => Err(AntiEntropyError::Incomplete),
        Ok(Err(rejection)) => Err(rejection.into()),
        Err(_) => Err(AntiEntropyError::InvalidResponse),
    }
}

/// Returns the replica pairs of the partitions that this node owns: one `ReplicaPair` for each
/// other owner of each partition. If `moving` is true, only partitions that are being transferred
/// are included. If it is false, only the remaining partitions are included.
pub(super) fn replica_pairs(
    topology: &Topology,
    local_id: NodeId,
    moving: bool,
) -> BTreeSet<ReplicaPair> {
    let partitions = topology.partitions_owned_by(local_id).filter(|(.., moves)| *moves == moving);
    let pairs = partitions.flat_map(|((keyspace, partition), owners, _)| {
        let peers = owners.iter().copied().filter(move |node| *node != local_id);
        peers.map(move |peer| ReplicaPair { keyspace, partition, peer })
    });
    pairs.collect()
}
