//! Persists and enforces this node's [reap fence](coterie_core::cluster::reaping).
//!
//! Tombstones up to that timestamp can then be reaped (purged), without the risk that an older
//! write arrives later and resurrects a deleted key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::cluster::reaping::next_fence;
use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{Moment, Timestamp};
use parking_lot::Mutex;

use crate::context::env::run_blocking;
use crate::replica::LocalNode;
use crate::topology::TopologyCell;

/// This node's [reap fence](coterie_core::cluster::reaping).
pub(crate) struct ReapFence {
    replica: Arc<LocalNode>,
    topology: Arc<TopologyCell>,
    /// The age at which tombstones may be reaped. Zero disables reaping.
    pub(crate) reap_after: Duration,
    /// The fence timestamp that this node enforces.
    enforced: AtomicU64,
    /// The highest fence timestamp that is safe to report to other nodes. A timestamp is safe once
    /// it has been persisted, and every write that was accepted before the fence reached that
    /// timestamp is visible to reads.
    confirmed: AtomicU64,
    /// Whether the reap fence may be raised. This is false until the node has verified that its
    /// data directory was not rolled back to an earlier state.
    may_be_raised: AtomicBool,
    /// When the fence last advanced, or when the node started.
    advanced_at: Mutex<Moment>,
    /// The store's count of corrupt rows when this process last had all sync reports discarded.
    discarded_at_loss_count: Mutex<Option<u64>>,
}

impl ReapFence {
    pub(crate) fn new(
        replica: &Arc<LocalNode>,
        topology: &Arc<TopologyCell>,
        reap_after: Duration,
    ) -> ReapFence {
        ReapFence {
            replica: Arc::clone(replica),
            topology: Arc::clone(topology),
            enforced: AtomicU64::new(replica.identity.get().reap_fence.0),
            reap_after,
            confirmed: AtomicU64::new(0),
            may_be_raised: AtomicBool::new(false),
            advanced_at: Mutex::new(replica.env.now()),
            discarded_at_loss_count: Mutex::new(None),
        }
    }

    /// Returns the timestamp at or below which new writes are currently rejected.
    pub(crate) fn fence_timestamp(&self) -> Timestamp {
        Timestamp(self.enforced.load(Ordering::Acquire))
    }

    /// Returns whether the fence is allowed to advance yet.
    pub(crate) fn may_be_raised(&self) -> bool {
        self.may_be_raised.load(Ordering::Acquire)
    }

    /// Allows the fence to advance from now on.
    pub(crate) fn allow_raising(&self) {
        self.may_be_raised.store(true, Ordering::Release);
    }

    /// Returns the store's count of corrupt rows, if this node may have lost rows since it last had
    /// the sync reports discarded. That is the case after every start.
    ///
    /// Until then, the earlier reports can still raise a floor up to the fence, although they may rely
    /// on a tombstone that this node has lost.
    pub(crate) fn unreported_loss_count(&self) -> Option<u64> {
        plant!(LossKeepsSyncReports, return None);
        if self.reap_after.is_zero() && self.fence_timestamp() == Timestamp::default() {
            return None;
        }
        let count = self.replica.store.loss_count();
        (*self.discarded_at_loss_count.lock() != Some(count)).then_some(count)
    }

    /// Records that the system group has discarded the sync reports after `loss_count` was read, and
    /// that this node knows all floors from before that.
    pub(crate) fn on_sync_reports_discarded(&self, loss_count: u64) {
        *self.discarded_at_loss_count.lock() = Some(loss_count);
    }

    /// Raises the reap fence to the current time minus `reap_after`, but not past the start of a
    /// running fill. Waits until all previously accepted writes are visible, and returns the fence.
    ///
    /// Returns [`ReplicaRejection::NotServing`] until the node has verified that its data directory
    /// was not rolled back to an earlier state, and while it has an unreported loss.
    pub(crate) async fn raise(&self) -> Result<Timestamp, ReplicaRejection> {
        self.check_may_count_toward_floor()?;
        // The fence is permanent, so it must never follow a wrong clock or the HLC, which remembers
        // wrong clocks. Without a confirmed time, the fence stays where it is.
        let wall_ms = self.replica.clock.confirmed_reached_ms();
        let current = self.fence_timestamp();
        let now = self.replica.env.now();
        let elapsed = now.since(*self.advanced_at.lock());
        let target = next_fence(current, elapsed, wall_ms, self.reap_after);
        // All rows of a fill are dated near its start, however long it takes.
        let fill_ms = self.topology.load().state.oldest_fill_ms();
        plant!(FillFenceNotHeld, let fill_ms = None);
        let limit = fill_ms.map(|ms| Timestamp::from_wall_ms(ms.saturating_sub(1)).max(current));
        let target = limit.map_or(target, |limit| target.min(limit));
        if target > current {
            *self.advanced_at.lock() = now;
        }
        let target = target.max(Timestamp(self.confirmed.load(Ordering::Acquire)));
        if self.confirmed.load(Ordering::Acquire) < target.0 {
            // First start rejecting writes at or below `target` and persist that timestamp. Then
            // wait for the writes that are already queued. After that, no new write at or below
            // `target` can become visible.
            self.durably_reject_writes_up_to(target).await?;
            self.replica.wait_for_queued_commits().await?;
            self.confirmed.fetch_max(target.0, Ordering::AcqRel);
        }
        self.check_may_count_toward_floor().map(|()| target)
    }

    fn check_may_count_toward_floor(&self) -> Result<(), ReplicaRejection> {
        match self.may_be_raised() && self.unreported_loss_count().is_none() {
            true => Ok(()),
            false => Err(ReplicaRejection::NotServing),
        }
    }

    /// Starts rejecting new writes at or below `timestamp`, and persists that timestamp so that it
    /// survives a restart.
    pub(crate) async fn durably_reject_writes_up_to(
        &self,
        timestamp: Timestamp,
    ) -> Result<(), ReplicaRejection> {
        self.enforced.fetch_max(timestamp.0, Ordering::AcqRel);
        let identity = Arc::clone(&self.replica.identity);
        let result =
            run_blocking(&*self.replica.env, move || identity.raise_reap_fence(timestamp)).await;
        result.map_err(|error| {
            tracing::warn!(%error,
                "tombstone removal is delayed because its progress cannot be persisted; check \
                 the disk that holds the data directory");
            ReplicaRejection::Storage
        })
    }
}
