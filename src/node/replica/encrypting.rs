//! Encrypts in the background what was written before the node had a key, and renews its keys.
//!
//! New data is encrypted as it is written. The engine's old rows are written anew here. The log's
//! old segments go as soon as the flusher has fed the engine, and old hints once they are delivered
//! or too old.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::config::changed_files::next_look;
use crate::node::context::env::run_blocking;
use crate::node::context::status::Activity;
use crate::node::context::tasks::Stop;
use crate::node::replica::Replica;
use crate::node::replica::flusher::{SLICE_ROWS, WATCH_INTERVAL};
use crate::protocol::message::Class;
use crate::protocol::system::placing::partition_ids;
use crate::storage::store::StoreError;
use crate::types::{GroupId, Place};

type Failed = Box<dyn std::error::Error + Send + Sync>;

impl Replica {
    /// Whether something may be left that was written before the node had a key.
    pub(super) fn has_old_data(&self) -> bool {
        self.files.cipher().is_some() && !self.identity.get().encrypted
    }

    /// Encrypts everything that is not.
    pub(crate) async fn encrypt_old_data(self: Arc<Self>) {
        if !self.has_old_data() {
            return;
        }
        tracing::info!("encrypting what was written before the node had a key");
        if let Err(error) = self.encrypt_old_rows().await {
            return self.health.fail(format!("the storage engine failed: {error}"));
        }
        let checkpoints = || self.store.engine_stats().checkpoints;
        // One may have begun before the last row was written.
        let enough = checkpoints() + 2;
        let is_settled = || !self.store.is_unsettled();
        loop {
            let is_durable = is_settled() || checkpoints() >= enough;
            if is_durable
                && !self.hint_log.is_partly_clear()
                && !self.committer.wal.lock().is_partly_clear()
            {
                let hints = Arc::clone(&self.hint_log);
                let keeper = Arc::clone(&self.identity);
                let finish = move || -> Result<(), Failed> {
                    hints.remove_damaged()?;
                    Ok(keeper.change(|identity| identity.encrypted = true)?)
                };
                match run_blocking(&*self.env, finish).await {
                    Ok(()) => return tracing::info!("everything that clients wrote is encrypted"),
                    // The disk may be full. It is tried again until it has room.
                    Err(error) => tracing::debug!(%error, "cannot note that all is encrypted"),
                }
            }
            self.env.sleep_until(self.env.now() + WATCH_INTERVAL).await;
        }
    }

    /// Renews the keys when they are old or the key file has changed, until asked to stop.
    pub(crate) async fn renew_keys(self: Arc<Self>, key_file: PathBuf, mut stop: Stop) {
        while stop.or(next_look()).await.is_some() {
            let this = Arc::clone(&self);
            let key_file = key_file.clone();
            let look = move || {
                let mut keys = this.encrypting.keys.lock().clone();
                keys.look(&*this.files, &key_file, this.env.now());
                *this.encrypting.keys.lock() = keys;
            };
            run_blocking(&*self.env, look).await;
        }
    }

    pub(crate) fn encryption_activity(&self) -> Activity {
        let [all, done] =
            [&self.encrypting.all, &self.encrypting.done].map(|it| it.load(Ordering::Relaxed));
        let old = "what was written before there was a key is encrypted";
        let keys = self.encrypting.keys.lock().clone();
        let hours = self.env.now().since(keys.since).as_secs() / 3600;
        let (state, detail) = if self.files.cipher().is_none() {
            ("off", "what clients write lies in clear (no --encryption-key-file)".to_owned())
        } else if let Some(why) = keys.failure {
            ("failed", format!("the keys stay as they were: {why}"))
        } else if self.identity.get().encrypted {
            ("idle", format!("what clients wrote is encrypted; the present key is {hours} h old"))
        } else if done < all {
            ("busy", format!("{old}: rows of {done} of {all} partitions so far"))
        } else {
            ("busy", format!("{old}: all rows; parts of the log, or hints, are left"))
        };
        Activity { name: "encryption at rest", state, detail }
    }

    async fn encrypt_old_rows(&self) -> Result<(), StoreError> {
        let partitions = self.identity.get().cluster.map_or(0, |cluster| cluster.partitions);
        let partitions = partition_ids(partitions).chain([GroupId::SYSTEM.partition()]);
        let keyspaces = self.store.keyspaces();
        let places: Vec<Place> = partitions
            .flat_map(|it| keyspaces.iter().map(move |keyspace| (*keyspace, it)))
            .collect();
        self.encrypting.all.store(places.len(), Ordering::Relaxed);
        for place in places {
            let mut after = None;
            loop {
                self.admission.wait(Class::AntiEntropy).await;
                while !self.look_at_disk() {
                    self.env.sleep_until(self.env.now() + WATCH_INTERVAL).await;
                }
                let store = Arc::clone(&self.store);
                let began = self.env.now();
                let turn = move || store.rewrite(place, after.as_ref(), SLICE_ROWS);
                after = run_blocking(&*self.env, turn).await?;
                self.rest_after(self.env.now().since(began)).await;
                if after.is_none() {
                    break;
                }
            }
            self.encrypting.done.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
