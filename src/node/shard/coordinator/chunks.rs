//! Serves a [chunk](coterie_core::kv::chunk) of one shard with one Raft log entry, or one read.
//!
//! Each method calls `deliver` with the index and the result of the requests that it serves, and
//! fails only before it has delivered any.

use coterie_core::kv::{BatchWrite, Receipt, Reply, RequestError, RequestOptions};
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::Key;

use super::{
    StrongKeyspaceCoordinator, build_read_reply, has_written_any_key, lost_results_error,
    unknown_response_error,
};

impl StrongKeyspaceCoordinator<'_> {
    /// Applies puts or deletes of distinct keys as one transaction.
    ///
    /// The transaction does not wait for locks, because one locked key would delay all others.
    pub(crate) async fn write_chunk(
        &self,
        writes: &[BatchWrite],
        options: &RequestOptions,
        deliver: &(dyn Fn(usize, Result<Reply, RequestError>) + Sync),
    ) -> Result<(), RequestError> {
        let mut actions = Vec::with_capacity(writes.len());
        for BatchWrite { key, operation, .. } in writes {
            let (action, ttl) = self.to_actions(operation.clone())?;
            actions.push((key.clone(), action));
            actions.extend(ttl.map(|action| (key.clone(), action)));
        }
        let mut write = self.prepare_write(actions, options)?;
        // Another keyspace may have taken the name since the chunk was planned.
        if write.spans_shards {
            return Ok(());
        }
        write.waits_for_locks = false;
        let Reply { results, receipt, .. } = self.write(&mut write).await?;
        let operations = write.command.operation.ops();
        if results.len() != operations.len() {
            return Err(lost_results_error());
        }
        let mut results = results.into_iter();
        for (index, own) in operations.chunk_by(|a, b| a.key == b.key).enumerate() {
            let results: Vec<_> = results.by_ref().take(own.len()).collect();
            let is_written = has_written_any_key(std::iter::repeat(false), &results);
            let receipt = Receipt {
                version: receipt.version.filter(|_| is_written),
                expires_at: results.last().and_then(|result| result.expires_at),
                ..receipt.clone()
            };
            deliver(index, Ok(Reply { results, receipt, ..Reply::default() }));
        }
        Ok(())
    }

    /// Reads keys with one request. Serves no key that needs more than that: one that is locked,
    /// holds a set, or whose expiry has yet to be committed.
    pub(crate) async fn read_chunk(
        &self,
        keys: &[Key],
        options: &RequestOptions,
        deliver: &(dyn Fn(usize, Result<Reply, RequestError>) + Sync),
    ) -> Result<(), RequestError> {
        let consistency = self.requested_read_consistency(options)?;
        let group = self.group_for_key(&keys[0]);
        if keys.iter().any(|key| self.group_for_key(key) != group) {
            return Ok(());
        }
        let user = self.user;
        let request = || GroupRequest::ReadKeys { keys: keys.to_vec(), consistency, user };
        let response = self.send_read(group, &request, self.request_deadline(options)).await?;
        let GroupResponse::ReadKeys { records, revision } = response else {
            return Err(unknown_response_error(self.group_name(group)));
        };
        let receipt = self.build_receipt(group, None, consistency);
        for (index, record) in records.into_iter().take(keys.len()).enumerate() {
            if let Some(record) = record
                && !record.as_ref().is_some_and(|record| self.is_expired_locally(record))
                && let Ok(stored) = record.as_ref().map(StoredValue::from_record).transpose()
                && stored.as_ref().and_then(StoredValue::set_header).is_none()
            {
                deliver(index, Ok(build_read_reply(stored, revision, receipt.clone())));
            }
        }
        Ok(())
    }
}
