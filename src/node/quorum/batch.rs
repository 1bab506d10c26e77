//! Coordinates atomic batches: writes to several keys that share a hash tag.
//!
//! A batch is one write with several rows and one timestamp, which never changes. In a
//! last-write-wins keyspace, the coordinator chooses it above the versions that a quorum has for
//! the keys. In a siblings or record keyspace, one owner applies all updates under one dot.
//!
//! Repairs and transfers copy single rows. A batch is nevertheless atomic, because some owner has
//! all of it before any part is visible, and anti-entropy spreads that owner's rows. During a move,
//! this must be one of the future owners. A departing one could transfer a part of the batch,
//! and then drop the rest.

use coterie_core::kv::request::resolve_ttl;
use coterie_core::kv::{BatchWrite, Operation, Receipt, Reply, RequestError, RequestOptions};
use coterie_core::plant;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Row, RowData, Timestamp, Version, WriteRows};
use futures_util::future::{BoxFuture, try_join_all};

use crate::quorum::Coordinator;
use crate::quorum::crdt_write::Applied;
use crate::quorum::key_request::KeyRequest;
use crate::quorum::read::MAX_CONCURRENT_READS;
use crate::quorum::write::WriteOrigin;

impl Coordinator {
    /// Executes a batch that has passed [`coterie_core::kv::batch::check_batch`], and waits for its
    /// write quorum.
    pub(super) fn write_batch<'a>(
        &'a self,
        key_request: &'a KeyRequest<'_>,
        writes: &'a [BatchWrite],
    ) -> BoxFuture<'a, Result<Reply, RequestError>> {
        Box::pin(async move {
            let mut writes: Vec<&BatchWrite> = writes.iter().collect();
            writes.sort_by_key(|write| write.key.clone());
            let options = RequestOptions { causal_token: None, ..key_request.options.clone() };
            let key_request = KeyRequest { options: &options, ..*key_request };
            let receipt = match key_request.keyspace.merge_strategy().is_crdt() {
                true => self.write_crdt_batch(&key_request, &writes).await?,
                false => self.write_lww_batch(&key_request, &writes).await?,
            };
            Ok(Reply { receipt, ..Reply::default() })
        })
    }

    async fn write_crdt_batch(
        &self,
        key_request: &KeyRequest<'_>,
        writes: &[&BatchWrite],
    ) -> Result<Receipt, RequestError> {
        let mut updates = Vec::new();
        for write in writes {
            let options = options_of_write(key_request, write);
            let write_request = KeyRequest { key: &write.key, options: &options, ..*key_request };
            let update = self.prepare_update(&write_request, &write.operation).await?;
            updates.push((write.key.clone(), update));
        }
        let (updated, epoch) = match self.apply_on_any_owner(key_request, &updates).await? {
            Applied::Rows(updated, epoch) => (updated, epoch),
            Applied::KeyNotFound(receipt) => return Ok(*receipt),
        };
        let mut rows = Vec::new();
        for ((key, _), updated) in updates.into_iter().zip(updated) {
            rows.push(Row { keyspace: key_request.keyspace, key, record: updated.record });
        }
        let mut rows = to_write_rows(rows)?;
        self.replicate(key_request, &mut rows, WriteOrigin::Owner(epoch)).await
    }

    async fn write_lww_batch(
        &self,
        key_request: &KeyRequest<'_>,
        writes: &[&BatchWrite],
    ) -> Result<Receipt, RequestError> {
        let keyspace = key_request.keyspace;
        let default_ttl = self.default_ttl(keyspace);
        let ttl_start_ms = self.ownership.replica.clock.ttl_start_ms();
        let mut rows = Vec::new();
        let mut newest_seen = None;
        for write in writes {
            let options = options_of_write(key_request, write);
            let write_request = KeyRequest { key: &write.key, options: &options, ..*key_request };
            let (value, ttl) = match &write.operation {
                Operation::Put { value, ttl } => {
                    (Some(value.clone()), ttl.or(default_ttl.map(Ttl::After)))
                }
                Operation::Delete => (None, None),
                // This fails with the error for an operation that needs a record keyspace.
                operation => {
                    self.prepare_update(&write_request, operation).await?;
                    let problem = "a last-write-wins keyspace takes only puts and deletes";
                    return Err(RequestError::invalid_field("writes", problem));
                }
            };
            let expires_at = resolve_ttl(ttl.unwrap_or(Ttl::Never), ttl_start_ms)?;
            let seen = options.last_seen_version()?.map(|version| version.timestamp);
            self.verify_context(&write_request, seen, None).await?;
            newest_seen = seen.max(newest_seen);
            let record = RowData::new(Version::NONE, value).with_expiry(expires_at);
            rows.push(Row { keyspace, key: write.key.clone(), record });
        }
        let newest_stored = self.fetch_newest_timestamp(key_request, &rows).await?;
        plant!(BatchSkipsVersionFetch, let newest_stored = None);
        let version = self.new_version_after(newest_stored.max(newest_seen));
        for row in &mut rows {
            row.record.version = version;
        }
        let mut rows = to_write_rows(rows)?;
        self.replicate(key_request, &mut rows, WriteOrigin::Batch).await
    }

    /// Returns the newest timestamp that a quorum has for the keys of `rows`. Retries if the ring
    /// changes.
    async fn fetch_newest_timestamp(
        &self,
        key_request: &KeyRequest<'_>,
        rows: &[Row],
    ) -> Result<Option<Timestamp>, RequestError> {
        let KeyRequest { started, deadline, .. } = *key_request;
        let mut newest = None;
        for chunk in rows.chunks(MAX_CONCURRENT_READS) {
            let requests: Vec<KeyRequest<'_>> =
                chunk.iter().map(|row| KeyRequest { key: &row.key, ..*key_request }).collect();
            let versions = loop {
                let topology = self.ownership.topology.load();
                let mut fetches = Vec::new();
                for request in &requests {
                    fetches.push(self.fetch_newest_version(&topology, request, deadline));
                }
                let error = match try_join_all(fetches).await {
                    Ok(versions) => break versions,
                    Err(error) => error.marked_as_having_no_effect(),
                };
                self.wait_for_newer_ring(error, topology.epoch, started, deadline).await?;
            };
            newest = versions.into_iter().flatten().max().max(newest);
        }
        Ok(newest.map(|version| version.timestamp))
    }
}

fn options_of_write(key_request: &KeyRequest<'_>, write: &BatchWrite) -> RequestOptions {
    RequestOptions { causal_token: write.causal_token.clone(), ..key_request.options.clone() }
}

fn to_write_rows(rows: impl IntoIterator<Item = Row>) -> Result<WriteRows, RequestError> {
    WriteRows::from_rows(rows)
        .ok_or_else(|| RequestError::invalid_field("writes", "must not be empty"))
}
