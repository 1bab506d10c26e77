//! The bulk path, on which copied rows bypass the WAL.
//!
//! An *unlogged* row takes all other steps of a commit and of a flush, so merging, ordering,
//! digests and the journal work as usual. It is visible at once, but durable only after
//! a checkpoint. No acknowledged write is lost, and no majority read goes back in time, because:
//!
//! * The node does not count toward the partition's read quorums until it records the copy as
//!   complete, which follows [`BulkPath::sync`]. After a crash before that, it copies again.
//! * A last-write-wins write is logged even if an unlogged row equals or supersedes it. Its record
//!   is kept until a checkpoint that also covers that row.
//! * CRDT rows are always logged, because a merge that changes nothing is acknowledged without a
//!   record.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::load::disk_space::DiskSpace;
use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::Lsn;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::wal::WalRecord;
use tokio::sync::oneshot;

use crate::context::env::run_blocking;
use crate::context::identity::IdentityStore;
use crate::replica::committer::{Committer, ReplyTo, RowSubmission};

/// How often a sync checks whether the flusher has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Stores unlogged rows, and makes them durable on request.
pub(crate) struct BulkPath {
    committer: Arc<Committer>,
    identity: Arc<IdentityStore>,
    queued_pages: AtomicU64,
    /// How many of the queued pages are known to be durable.
    synced_pages: AtomicU64,
    /// The LSN up to which a sync needs a checkpoint.
    wanted_lsn: AtomicU64,
    /// The LSN of the last checkpoint of this process.
    checkpoint_lsn: AtomicU64,
}

impl BulkPath {
    pub(super) fn new(committer: &Arc<Committer>, identity: &Arc<IdentityStore>) -> BulkPath {
        // The engine may have recovered the rows of an interrupted copy. Its loss would go unnoticed
        // until there is a checkpoint.
        let stored = identity.get();
        let needs_sync = stored.has_unlogged_rows && stored.checkpoint_lsn == Lsn(0);
        BulkPath {
            committer: Arc::clone(committer),
            identity: Arc::clone(identity),
            queued_pages: AtomicU64::new(u64::from(needs_sync)),
            synced_pages: AtomicU64::new(0),
            wanted_lsn: AtomicU64::new(0),
            checkpoint_lsn: AtomicU64::new(0),
        }
    }

    /// Records that the WAL can no longer rebuild the engine. Must precede [`BulkPath::submit`].
    pub(crate) async fn prepare(&self) -> Result<(), ReplicaRejection> {
        if self.identity.get().has_unlogged_rows {
            return Ok(());
        }
        self.persist(|identity| identity.has_unlogged_rows = true).await
    }

    /// Queues a page like [`Committer::submit`], but its outcome means only that it is visible.
    pub(crate) fn submit(
        &self,
        page: impl IntoIterator<Item = RowSubmission>,
    ) -> Result<(), ReplicaRejection> {
        self.committer.submit_unlogged(page)?;
        self.queued_pages.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    /// Waits until all pages that have been queued are durable.
    ///
    /// # Errors
    /// Fails if the disk is full or has failed.
    pub(crate) async fn sync(&self) -> Result<(), ReplicaRejection> {
        plant!(CopyCompletesBeforeSync, return Ok(()));
        let pages = self.queued_pages.load(Ordering::Acquire);
        if pages <= self.synced_pages.load(Ordering::Acquire) {
            return Ok(());
        }
        // Unlogged rows have no LSN. An empty record behind them provides one that no earlier
        // memtable covers.
        let committer = &self.committer;
        let (sender, committed) = oneshot::channel();
        committer
            .submit_raft_records(vec![WalRecord::Rows(Vec::new())], ReplyTo::Waiter(sender))?;
        committed.await.unwrap_or(Err(ReplicaRejection::LogFailed))?;
        let lsn = committer.last_durable_lsn().0;
        self.wanted_lsn.fetch_max(lsn, Ordering::AcqRel);
        while self.checkpoint_lsn.load(Ordering::Acquire) < lsn {
            committer.health.check_disk_space(DiskSpace::DeletesOnly)?;
            committer.memtable_full.notify_one();
            committer.env.sleep_until(committer.env.now() + POLL_INTERVAL).await;
        }
        self.synced_pages.fetch_max(pages, Ordering::AcqRel);
        Ok(())
    }

    /// Records the progress of a copy in the node's identity.
    pub(crate) async fn persist(
        &self,
        change: impl FnOnce(&mut NodeIdentity) + Send + 'static,
    ) -> Result<(), ReplicaRejection> {
        let identity = Arc::clone(&self.identity);
        let stored = run_blocking(&*self.committer.env, move || identity.update(change)).await;
        stored.map_err(|error| {
            tracing::warn!(%error,
                "cannot record the progress of a copy; check the disk that holds the data directory");
            ReplicaRejection::Storage
        })
    }

    /// Returns whether a sync is waiting for a flush.
    pub(super) fn needs_flush(&self) -> bool {
        self.checkpoint_lsn.load(Ordering::Acquire) < self.wanted_lsn.load(Ordering::Acquire)
    }

    /// Records that the engine and the clock floor are durable up to `lsn`.
    pub(super) fn on_checkpoint(&self, lsn: Lsn) {
        self.checkpoint_lsn.fetch_max(lsn.0, Ordering::AcqRel);
    }
}
