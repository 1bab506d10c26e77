//! Copies a shard of a strong keyspace on its leader, as a consistent snapshot (see `shard::copies`).
//!
//! A row that changes during the copy can appear more than once, and the last entry wins. The
//! element rows of collections are in chunks of their own.
//!
//! A shard is copied in full if its loss ID differs from that of the base. A replica changes that
//! ID when it accepts a loss, and stores it with its digest. A diverged replica may have written
//! the base, so before it is rebuilt, it raises the watermark above all earlier backups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::manifest::BackupPart;
use coterie_core::collection::store::rows::Table;
use coterie_core::message::ScanPage;
use coterie_core::plant;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::Command;
use coterie_core::shard::command::Operation::HoldTombstones;
use coterie_core::types::{GroupId, Key, Revision, Row, Sha256};

use crate::backup::parts::writer::PartWriter;
use crate::backup::parts::{Purpose, WriteOptions};
use crate::backup::worker::OpenCopy;
use crate::backup::{BackupJobError, BackupWorker, REQUEST_TIMEOUT};
use crate::context::env::run_blocking;
use crate::raft::events::{CopiedPage, KeyspaceCopyHandle};
use crate::shard::coordinator::commit_command;
use crate::shard::verification::hash_page;

/// How long a copy stays open if the backup's coordinator does not continue it.
const OPEN_COPY_TIMEOUT: Duration = Duration::from_secs(3600);

/// The copy of one shard.
pub(super) struct ShardCopy<'t> {
    pub(super) worker: &'t BackupWorker,
    pub(super) options: &'t WriteOptions,
    pub(super) group: GroupId,
}

impl ShardCopy<'_> {
    /// Copies the shard: only its changes since `base` if possible. Fails unless this node leads it.
    pub(super) async fn run(
        &self,
        base: Option<&BackupPart>,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let group = self.group;
        let keyspace = group.keyspace;
        let gateway = &self.worker.groups.gateway;
        let to_error = |rejection| self.worker.rejection_error(rejection);
        // Perform a linearizable read first. After it, the local store has applied all previously
        // acknowledged writes, so the scan below sees them.
        self.worker.read_as_leader(group, keyspace, Key::default()).await.map_err(to_error)?;
        // A forced recovery rebuilds a Raft group from one surviving replica after the majority was
        // lost. `generation` is the ID of the replica that the group was last recovered from, or
        // `None` if the group was never recovered. Comparing it between two backups shows whether a
        // recovery happened in between.
        let generation =
            gateway.durable_system_state().and_then(|state| state.groups().get(&group)?.survivor);
        // An incremental backup is possible only if no forced recovery has happened since the base
        // backup. A recovery can lose writes without leaving tombstones, so restoring an
        // incremental backup would not remove those rows. Take a full backup in that case.
        let base = base.filter(|base| base.generation == generation);
        // An open copy has tracked every change since the base, so it makes the scan unnecessary.
        let open = self.worker.open_copies.lock().remove(&(self.options.backup.clone(), group));
        let open = open.filter(|open| base.is_some_and(|base| open.continues(base)));
        let open = open.and_then(|mut open| open.handle.is_still_leader().then_some(open));
        let is_continued = open.is_some();
        let copy = match open {
            Some(OpenCopy { handle, deferred, .. }) => {
                plant!(DeferredRowsLost, let deferred = BTreeMap::new());
                writer.chunks = deferred;
                handle
            }
            None => match gateway.start_keyspace_copy(group).await {
                Err(ForwardRejection::Storage) => return Err(BackupJobError::CorruptReplica),
                started => started.map_err(to_error)?,
            },
        };
        // An accepted loss leaves no tombstones either.
        let loss_id = copy.loss_id;
        plant!(IncrementalAcrossLoss, let loss_id = None);
        let since = base.filter(|base| base.loss_id == loss_id).map(|base| base.through);
        // The same applies if the tombstones of deletes since the base may have been removed.
        let lacks_deletes = |since: u64, watermark: Revision| {
            plant!(IncrementalBehindWatermark, return false);
            since < watermark.0
        };
        let since = since.filter(|since| !lacks_deletes(*since, copy.watermark));
        writer.part.generation = generation;
        writer.part.loss_id = loss_id;
        writer.part.since = since;
        // Phase 1: scan the store while the group keeps applying writes.
        debug_assert!(since.is_some() || !is_continued, "invariant: an open copy extends its base");
        if !is_continued {
            for table in [Table::Keys, Table::Elements] {
                self.scan_table(table, &copy, writer).await?;
            }
        }
        // Phase 2: append the rows that changed during the scan. Repeat until the group reports no
        // remaining changes. At that point the backup is a consistent snapshot.
        loop {
            let changes = gateway.take_changed_rows(&copy).await.map_err(to_error)?;
            for Row { keyspace: row_keyspace, key, record } in changes.rows {
                let table = if row_keyspace == keyspace { Table::Keys } else { Table::Elements };
                writer.add_rows(table, &[(key, record)]).await?;
            }
            if let Some(through) = changes.through {
                // A few rows wait for the continuation, which saves a file. The part then ends where
                // its base does, so a new leader would copy them again.
                let keeps_open = self.options.purpose == Purpose::Extend { keep_open: true };
                let deferred = (since.filter(|_| keeps_open))
                    .and_then(|since| Some((since, writer.take_rows_if_few()?)));
                writer.finish().await?;
                // A continued copy does not wait for other voters, because transactions are paused.
                if changes.is_corrupt
                    || (!is_continued
                        && self.worker.verifier.has_diverged(group).await.map_err(to_error)?)
                {
                    wait_for_leader_change(self.worker, copy).await;
                    return Err(BackupJobError::CorruptReplica);
                }
                if since > Some(through.0) {
                    return Err(BackupJobError::BaseAhead);
                }
                // The leader does not raise the watermark during a copy, but it may have proposed
                // that just before. The next attempt then takes a full copy.
                if since.is_some_and(|since| lacks_deletes(since, changes.watermark)) {
                    return Err(BackupJobError::TombstonesReaped);
                }
                let (through, deferred) = deferred.unwrap_or((through.0, BTreeMap::new()));
                writer.part.through = through;
                if keeps_open {
                    self.keep_copy_open(OpenCopy { handle: copy, through, deferred });
                }
                return Ok(());
            }
        }
    }

    /// Copies one table of a shard from the local store. An incremental part gets only the rows that
    /// changed since its base, including tombstones.
    async fn scan_table(
        &self,
        table: Table,
        copy: &KeyspaceCopyHandle,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), BackupJobError> {
        let since = writer.part.since;
        let mut after = None::<Key>;
        let mut done = false;
        while !done {
            let mut page = read_copied_page(self.worker, copy, table, after.take()).await?;
            after = page.rows.last().map(|(key, _)| key.clone());
            done = page.done;
            page.rows.retain(|(_, record)| match since {
                None => record.value.is_some(),
                Some(since) => record.version.timestamp.0 > since,
            });
            writer.add_rows(table, &page.rows).await?;
        }
        Ok(())
    }

    /// Keeps a copy open until it is continued, or for [`OPEN_COPY_TIMEOUT`].
    fn keep_copy_open(&self, copy: OpenCopy) {
        let id = (self.options.backup.clone(), self.group);
        let through = copy.through;
        self.worker.open_copies.lock().insert(id.clone(), copy);
        let open_copies = Arc::clone(&self.worker.open_copies);
        let env = Arc::clone(&self.worker.ownership.env);
        self.worker.groups.client.tasks.spawn_until_stop(async move {
            env.sleep_until(env.now() + OPEN_COPY_TIMEOUT).await;
            open_copies.lock().retain(|other, copy| *other != id || copy.through != through);
        });
    }

    /// Makes a shard keep the tombstones above the revision `above`, which the next incremental
    /// backup to `destination` needs. A failure only makes that backup a full one.
    pub(super) async fn hold_tombstones(self, destination: &str, above: Revision) {
        let group = self.group;
        let hash = Sha256::digest(destination.as_bytes()).0;
        let holder = hash.into_iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(byte));
        let command = Command::new(HoldTombstones { holder, above });
        let deadline = self.worker.ownership.env.now() + REQUEST_TIMEOUT;
        if let Err(error) =
            commit_command(&self.worker.groups.client, group, command, deadline).await
        {
            tracing::warn!(%group, %error,
                "cannot make a shard keep its tombstones; its next backup may be a full copy");
        }
    }
}

/// Reads the page of `table` that follows `after` from the local store, and adds it to the digest of
/// the copy.
pub(crate) async fn read_copied_page(
    worker: &BackupWorker,
    copy: &KeyspaceCopyHandle,
    table: Table,
    after: Option<Key>,
) -> Result<ScanPage, BackupJobError> {
    let group = copy.group;
    let keyspace = table.keyspace(group.keyspace);
    let max_bytes = worker.wait_for_page_budget().await as usize;
    let store = Arc::clone(&worker.ownership.replica.store);
    let scan = move || {
        let page = store.scan(group.location_of(keyspace), after.as_ref(), max_bytes);
        page.map(|page| (hash_page(keyspace, &page), page))
    };
    let page = run_blocking(&*worker.ownership.env, scan).await;
    let (digests, page) = page.map_err(|error| BackupJobError::Store(error.into()))?;
    if let Some(key) = page.first_corrupt_key_without_row().cloned() {
        // Read the corrupt key through the Raft group, so that the group's local replica also detects
        // the corruption and transfers leadership to another replica.
        let _result = worker.read_as_leader(group, keyspace, key.clone()).await;
        return Err(BackupJobError::CorruptRecord { key });
    }
    let copied = CopiedPage { group, copy: copy.id, keyspace, digests };
    let added = worker.groups.gateway.add_copied_page(copied).await;
    added.map_err(|rejection| worker.rejection_error(rejection))?;
    worker.rate.charge(page.cost_bytes());
    Ok(page)
}

/// Gives the verifier time to transfer the leadership to an intact replica, which then serves the
/// coordinator's next attempt.
pub(crate) async fn wait_for_leader_change(worker: &BackupWorker, copy: KeyspaceCopyHandle) {
    let env = &worker.ownership.env;
    tokio::select! { biased;
        _ = copy.leadership => {}
        () = env.sleep_until(env.now() + REQUEST_TIMEOUT) => {}
    }
}
