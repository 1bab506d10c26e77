//! Sends the puts or deletes of a [chunk](coterie_core::kv::chunk) as one write.
//!
//! The keys have the same owners, so one quorum decides all of them. A replica reports the write as
//! the newest only if every row is, and success therefore holds for each row.
//!
//! A failure does not show which rows have caused it, and the others may have been read already.
//! Each row is therefore sent again on its own *with the same version*, which the usual rules then
//! keep or replace.

use coterie_core::kv::request::resolve_ttl;
use coterie_core::kv::{
    BatchWrite, Operation, Outcome, Receipt, Reply, RequestError, RequestOptions,
};
use coterie_core::plant;
use coterie_core::quorum::owners::ReplicaSet;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Key, KeyspaceId, Row, RowData, WriteRows};
use futures_util::future::join_all;

use super::{WriteOrigin, WritePlan};
use crate::quorum::Coordinator;
use crate::quorum::key_request::KeyRequest;
use crate::topology::Topology;

impl Coordinator {
    /// Writes distinct keys, and calls `deliver` with the index and the result of each write that it
    /// serves. Fails only before it has delivered any.
    pub(crate) async fn write_chunk(
        &self,
        keyspace: KeyspaceId,
        writes: &[BatchWrite],
        options: &RequestOptions,
        deliver: &(dyn Fn(usize, Result<Reply, RequestError>) + Sync),
    ) -> Result<(), RequestError> {
        let timeout = self.request_timeout(options.timeout);
        // The plan names the partition of the first row, and the rows are sorted.
        let first_key = writes.iter().map(|write| &write.key).min();
        let first_key = first_key.expect("invariant: a chunk is not empty");
        let key_request = self.new_key_request(keyspace, first_key, options, timeout);
        let topology = self.ownership.topology.load();
        let keys = writes.iter().map(|write| &write.key);
        let plan = self.plan_chunk(&topology, &key_request, keys)?;
        // Each key would need its own fetch.
        let plan = plan.filter(|plan| !self.needs_version_fetch(&topology, &plan.setup));
        let Some(plan) = plan else { return Ok(()) };
        let WritePlan { summary, epoch, .. } = plan;
        let rows = self.build_chunk_rows(keyspace, writes)?;
        let all = WriteRows::from_rows(rows.iter().map(|(_, row)| row.clone()));
        let all = all.expect("invariant: a chunk is not empty");
        let version = all.first.record.version;
        let reply = |row: &Row, receipt: Receipt| Reply {
            receipt: Receipt { expires_at: row.record.expires_at, ..receipt },
            ..Reply::default()
        };
        let attempt = self.start_attempt(&topology, plan, &key_request, all, WriteOrigin::Chunk);
        let error = match attempt.await {
            Ok((success, _)) => {
                let receipt = self.build_write_receipt(&topology, summary, version, success);
                rows.iter()
                    .for_each(|(index, row)| deliver(*index, Ok(reply(row, receipt.clone()))));
                return Ok(());
            }
            Err((error, _)) => error,
        };
        if self.ownership.env.now() >= key_request.deadline {
            return Err(self.record_error(error, key_request.started));
        }
        plant!(FailedChunkGetsNewVersions, return Ok(()));
        if error.outcome() != Outcome::Unknown {
            return Err(error);
        }
        let mut resends = Vec::new();
        for (index, row) in &rows {
            let key_request = KeyRequest { key: &row.key, ..key_request };
            let reply = &reply;
            resends.push(async move {
                let mut rows = WriteRows::from(row.clone());
                let written = self.replicate(&key_request, &mut rows, WriteOrigin::Resent(epoch));
                deliver(*index, written.await.map(|receipt| reply(row, receipt)));
            });
        }
        join_all(resends).await;
        Ok(())
    }

    /// Returns the plan of one write that serves all `keys`, or `None` if a key could need other
    /// owners or a fallback node.
    ///
    /// Nor may the write have asynchronous replicas, which must not receive a version that can still
    /// be replaced.
    pub(super) fn plan_chunk<'k>(
        &self,
        topology: &Topology,
        key_request: &KeyRequest<'_>,
        keys: impl Iterator<Item = &'k Key>,
    ) -> Result<Option<WritePlan>, RequestError> {
        let mut plan = self.plan_write(topology, key_request)?;
        plan.setup.fallbacks.clear();
        let setup = &plan.setup;
        let is_shared = !key_request.keyspace.merge_strategy().is_crdt()
            && topology.placement(key_request.keyspace).is_some_and(|it| it.share_owners(keys))
            && setup.primaries.iter().all(|primary| primary.reachable)
            && ReplicaSet::members_of(&setup.quorums).len() as usize == setup.primaries.len();
        Ok(is_shared.then_some(plan))
    }

    /// Returns the rows of `writes` in key order, each with the index of its write.
    fn build_chunk_rows(
        &self,
        keyspace: KeyspaceId,
        writes: &[BatchWrite],
    ) -> Result<Vec<(usize, Row)>, RequestError> {
        let default_ttl = self.default_ttl(keyspace);
        let ttl_start_ms = self.ownership.replica.clock.ttl_start_ms();
        let version = self.new_version_after(None);
        let mut rows = Vec::with_capacity(writes.len());
        for (index, BatchWrite { key, operation, .. }) in writes.iter().enumerate() {
            let record = match operation {
                Operation::Put { value, ttl } => {
                    let ttl = ttl.or(default_ttl.map(Ttl::After)).unwrap_or(Ttl::Never);
                    let expires_at = resolve_ttl(ttl, ttl_start_ms)?;
                    RowData::new(version, Some(value.clone())).with_expiry(expires_at)
                }
                Operation::Delete => RowData::new(version, None),
                _ => unreachable!("invariant: the writes of a chunk are puts or deletes"),
            };
            rows.push((index, Row { keyspace, key: key.clone(), record }));
        }
        rows.sort_unstable_by(|(_, a), (_, b)| a.key.cmp(&b.key));
        Ok(rows)
    }
}
