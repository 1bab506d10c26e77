//! Encrypts existing plaintext data in the background, and rotates the data keys.
//!
//! New data is encrypted when it is written. This module rewrites the rows that were stored in the
//! engine before encryption was enabled. WAL segments and hints are not rewritten: plaintext WAL
//! segments are deleted after the next flush, and plaintext hints are deleted once they are
//! delivered or expire.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::load::admission::TrafficClass;
use coterie_core::quorum::feed::log::log_location;
use coterie_core::types::KeyspacePartition;
use coterie_net::file_watch::wait_for_next_check;
use coterie_proto::v1::Activity;
use coterie_storage::store::{StoreError, due_index_locations};

use crate::context::env::run_blocking;
use crate::context::tasks::StopSignal;
use crate::replica::LocalNode;
use crate::replica::flusher::{CHECK_INTERVAL, FLUSH_SLICE_ROWS};
use crate::replica::group_rows::{all_locations, groups_with_state_rows};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What encryption at rest covers. The storage engine sorts rows by key, so it needs the names.
const ENCRYPTION_SCOPE: &str =
    "values and collection elements are encrypted, but key names, sizes and times are not";

/// Why a new node without an encryption key cannot join or form a cluster with a node that has one.
pub(crate) const ENCRYPTION_KEY_REQUIRED: &str = "the cluster encrypts its data at rest, but this node has no encryption key; start it with \
     --encryption-key-file, or with --allow-unencrypted to store the cluster's data and keys in \
     plaintext";

impl LocalNode {
    /// Returns true if plaintext data from before encryption was enabled may remain.
    pub(super) fn has_plaintext_data(&self) -> bool {
        self.files.cipher().is_some() && !self.identity.get().encrypted
    }

    /// Encrypts all remaining plaintext data, and then marks the data directory as encrypted.
    pub(crate) async fn encrypt_plaintext_data(self: Arc<Self>) {
        if !self.has_plaintext_data() {
            return;
        }
        tracing::info!("encrypting data that was written before encryption was enabled");
        if let Err(error) = self.encrypt_plaintext_rows().await {
            return self.health.mark_failed(format!("the storage engine failed: {error}"));
        }
        // Dropped rows were not rewritten. Wait until they are deleted, so that the checkpoints
        // below cover the deletion too.
        while self.store.has_pending_drops() || self.store.needs_reclaim() {
            self.env.sleep_until(self.env.now() + CHECK_INTERVAL).await;
        }
        let checkpoints = || self.store.engine_stats().checkpoints;
        // The rewritten rows are durable once a checkpoint has covered them. Wait for two more
        // checkpoints, because the next one may have started before the last row was rewritten.
        let target_checkpoints = checkpoints() + 2;
        let is_settled = || !self.store.is_dirty();
        loop {
            let is_durable = is_settled() || checkpoints() >= target_checkpoints;
            if is_durable
                && !self.hint_log.has_plaintext()
                && !self.committer.has_leftover_plaintext_segments().await
            {
                let hints = Arc::clone(&self.hint_log);
                let identity_store = Arc::clone(&self.identity);
                let finish = move || -> Result<(), BoxError> {
                    hints.remove_quarantined()?;
                    Ok(identity_store.update(|identity| identity.encrypted = true)?)
                };
                match run_blocking(&*self.env, finish).await {
                    Ok(()) => return tracing::info!("{ENCRYPTION_SCOPE}"),
                    // Updating the identity file can fail, for example on a full disk. Retry until
                    // it succeeds.
                    Err(error) => {
                        tracing::debug!(%error, "cannot mark the data directory as encrypted; retrying")
                    }
                }
            }
            self.env.sleep_until(self.env.now() + CHECK_INTERVAL).await;
        }
    }

    /// Runs until shutdown, and rotates the data keys whenever they are too old or the key file
    /// changes.
    pub(crate) async fn run_key_rotation(self: Arc<Self>, key_file: PathBuf, mut stop: StopSignal) {
        while stop.run_until_stopped(wait_for_next_check()).await.is_some() {
            let this = Arc::clone(&self);
            let key_file = key_file.clone();
            let check_keys = move || {
                let mut keys = this.encryption.keys.lock().clone();
                keys.rotate_if_due(&*this.files, &key_file, this.env.now());
                *this.encryption.keys.lock() = keys;
            };
            run_blocking(&*self.env, check_keys).await;
        }
    }

    pub(crate) fn encryption_activity_status(&self) -> Activity {
        let [total, done] = [&self.encryption.total, &self.encryption.done]
            .map(|counter| counter.load(Ordering::Relaxed));
        let prefix = "encrypting existing data";
        let keys = self.encryption.keys.lock().clone();
        let hours = self.env.now().since(keys.rotated_at).as_secs() / 3600;
        let (state, detail) = if self.files.cipher().is_none() {
            ("off", "client data is stored in plaintext (no --encryption-key-file)".to_owned())
        } else if let Some(reason) = keys.failure {
            ("failed", format!("key rotation failed: {reason}"))
        } else if self.identity.get().encrypted {
            ("idle", format!("{ENCRYPTION_SCOPE}; the current key is {hours} h old"))
        } else if done < total {
            ("busy", format!("{prefix}: {done} of {total} partitions done"))
        } else {
            ("busy", format!("{prefix}: all rows done; WAL segments, hints or dropped rows remain"))
        };
        Activity::new("encryption at rest", state, detail)
    }

    /// Rewrites every row in the storage engine, so that all rows are stored encrypted. Works in
    /// small batches of rows and pauses between batches to leave capacity for client requests.
    async fn encrypt_plaintext_rows(&self) -> Result<(), StoreError> {
        let partitions = self.identity.get().cluster.map_or(0, |cluster| cluster.partitions);
        let keyspaces = self.store.keyspaces();
        let mut partition_keys: BTreeSet<KeyspacePartition> = partition_ids(partitions)
            .flat_map(|partition| keyspaces.iter().map(move |keyspace| (*keyspace, partition)))
            .collect();
        partition_keys.extend(keyspaces.iter().copied().map(log_location));
        partition_keys.extend(keyspaces.iter().copied().flat_map(due_index_locations));
        // A strong keyspace may have more shards than the ring has partitions, and each of its
        // groups also has sessions and state rows.
        let store = Arc::clone(&self.store);
        for group in run_blocking(&*self.env, move || groups_with_state_rows(&store)).await? {
            partition_keys.extend(all_locations(group));
        }
        self.encryption.total.store(partition_keys.len(), Ordering::Relaxed);
        for partition_key in partition_keys {
            let mut after = None;
            loop {
                self.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
                while !self.refresh_disk_space_state() {
                    self.env.sleep_until(self.env.now() + CHECK_INTERVAL).await;
                }
                let store = Arc::clone(&self.store);
                let started = self.env.now();
                let rewrite =
                    move || store.rewrite_rows(partition_key, after.as_ref(), FLUSH_SLICE_ROWS);
                after = run_blocking(&*self.env, rewrite).await?;
                self.pause_after_work(self.env.now().since(started)).await;
                if after.is_none() {
                    break;
                }
            }
            self.encryption.done.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
