//! Reads a read-only shard on its leader, as the source of a fill.
//!
//! A loaded row is never replaced, so the replica is verified before any row is returned. The task can
//! then be repeated on another replica.

use std::sync::atomic::{AtomicBool, Ordering};

use coterie_core::collection::store::rows::Table;
use coterie_core::shard::ForwardRejection;
use coterie_core::types::{GroupId, Key};
use futures_util::stream::{self, BoxStream, StreamExt};

use crate::backup::fill::{RowBatch, RowSource};
use crate::backup::parts::{read_copied_page, wait_for_leader_change};
use crate::backup::{BackupJobError, BackupWorker, RETRY_BACKOFF, RETRY_TIMEOUT};
use crate::raft::events::KeyspaceCopyHandle;

/// The rows of a shard that this node leads, and whose access level has been confirmed.
pub(crate) struct LiveShard<'a> {
    worker: &'a BackupWorker,
    group: GroupId,
    is_verified: AtomicBool,
}

impl<'a> LiveShard<'a> {
    pub(crate) fn new(worker: &'a BackupWorker, group: GroupId) -> LiveShard<'a> {
        LiveShard { worker, group, is_verified: AtomicBool::new(false) }
    }

    /// Starts a scan, once the rows are known to match the digest and the other voters.
    async fn start_verified_scan(&self) -> Result<ShardScan<'a>, BackupJobError> {
        let worker = self.worker;
        if !self.is_verified.load(Ordering::Relaxed) {
            let mut scan = ShardScan::start(worker, self.group).await?;
            while scan.next_page().await?.is_some() {}
            let has_diverged = worker.verifier.has_diverged(self.group).await;
            if has_diverged.map_err(|rejection| worker.rejection_error(rejection))? {
                wait_for_leader_change(worker, scan.copy).await;
                return Err(BackupJobError::CorruptReplica);
            }
            self.is_verified.store(true, Ordering::Relaxed);
        }
        ShardScan::start(worker, self.group).await
    }

    /// Returns the next rows of `table`, with the scan that continues after them.
    async fn next_rows(
        &self,
        table: Table,
        scan: Option<ShardScan<'a>>,
    ) -> Result<Option<(RowBatch, Option<ShardScan<'a>>)>, BackupJobError> {
        let mut scan = match scan {
            Some(scan) => scan,
            None => self.start_verified_scan().await?,
        };
        while let Some((scanned, rows)) = scan.next_page().await? {
            if scanned == table {
                return Ok(Some((rows, Some(scan))));
            }
        }
        Ok(None)
    }
}

impl RowSource for LiveShard<'_> {
    fn rows(&self, table: Table) -> BoxStream<'_, Result<RowBatch, BackupJobError>> {
        stream::try_unfold(None, move |scan| self.next_rows(table, scan)).boxed()
    }
}

/// One pass over the store. It reads both tables, because they share a digest.
struct ShardScan<'a> {
    worker: &'a BackupWorker,
    copy: KeyspaceCopyHandle,
    /// The table of the next page, or `None` after the last page.
    table: Option<Table>,
    after: Option<Key>,
}

impl<'a> ShardScan<'a> {
    /// Starts a scan once the store has every write. Only expiry can change a row after that.
    async fn start(worker: &'a BackupWorker, group: GroupId) -> Result<Self, BackupJobError> {
        let env = &worker.ownership.env;
        let deadline = env.now() + RETRY_TIMEOUT;
        let to_error = |rejection| worker.rejection_error(rejection);
        worker.read_as_leader(group, group.keyspace, Key::default()).await.map_err(to_error)?;
        let mut required = None;
        loop {
            let copy = match worker.groups.gateway.start_keyspace_copy(group).await {
                Err(ForwardRejection::Storage) => return Err(BackupJobError::CorruptReplica),
                started => started.map_err(to_error)?,
            };
            if copy.stored_revision >= *required.get_or_insert(copy.revision) {
                return Ok(ShardScan { worker, copy, table: Some(Table::Keys), after: None });
            }
            if env.now() >= deadline {
                return Err(to_error(ForwardRejection::Overloaded));
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Returns the next rows that have a value. Returns `None` once all rows have matched the digest.
    async fn next_page(&mut self) -> Result<Option<(Table, RowBatch)>, BackupJobError> {
        let Some(table) = self.table else { return self.verify().await.map(|()| None) };
        let mut page = read_copied_page(self.worker, &self.copy, table, self.after.take()).await?;
        if page.done {
            self.table = (table == Table::Keys).then_some(Table::Elements);
        } else {
            self.after = page.rows.last().map(|(key, _)| key.clone());
        }
        page.rows.retain(|(_, record)| record.value.is_some());
        Ok(Some((table, page.rows)))
    }

    async fn verify(&self) -> Result<(), BackupJobError> {
        loop {
            let changes = self.worker.groups.gateway.take_changed_rows(&self.copy).await;
            let changes = changes.map_err(|rejection| self.worker.rejection_error(rejection))?;
            if changes.is_corrupt {
                return Err(BackupJobError::CorruptReplica);
            }
            if changes.through.is_some() {
                return Ok(());
            }
        }
    }
}
