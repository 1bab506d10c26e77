//! Writes the tombstones of a range delete in a last-write-wins keyspace.
//!
//! The tombstones of a write have one version, above those that a listing has just returned. Any
//! newer version belongs to a concurrent write, so theirs is never replaced, and they can be sent
//! any number of times.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::kv::{Outcome, RequestError, RequestOptions};
use coterie_core::message::ReplicaRejection;
use coterie_core::quorum::has_rejection;
use coterie_core::types::{Key, KeyspaceId, PartitionId, Row, RowData, Version, WriteRows};
use coterie_primitives::backoff::BackoffPolicy;
use futures_util::future::join_all;

use super::{WriteOrigin, with_unknown_outcome};
use crate::quorum::Coordinator;
use crate::quorum::key_request::KeyRequest;

/// The delays before a chunk is sent again to replicas that were overloaded.
const OVERLOAD_BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(5), Duration::from_millis(200));

/// The number of partitions whose tombstones are sent again at the same time.
const MAX_CONCURRENT_RESENDS: usize = 64;

impl Coordinator {
    /// Deletes keys with one write. There must be at least one, and they must be sorted and in one
    /// partition. Each is paired with the version that a listing has just returned for it.
    ///
    /// # Errors
    /// Returns a [`RequestError`], whose outcome reports whether keys may have been deleted.
    pub(crate) async fn delete_listed_keys(
        &self,
        keyspace: KeyspaceId,
        listed: &[(Key, Version)],
        options: &RequestOptions,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let mut rows = self.build_tombstones(keyspace, listed);
        let options = RequestOptions { causal_token: None, ..options.clone() };
        let key_request = self.new_key_request(keyspace, &listed[0].0, &options, timeout);
        self.replicate(&key_request, &mut rows, WriteOrigin::RangeDelete).await.map(drop)
    }

    /// Like [`Self::delete_listed_keys`], for keys of several partitions that have the same owners.
    /// Returns false if it has had no effect, and the caller must delete each partition's keys.
    ///
    /// The previous chunk may have filled the replicas' memtables, so overloaded replicas are
    /// retried for up to half of the timeout, or for all of it once a replica may have the chunk.
    ///
    /// # Errors
    /// Fails only if the outcome is unknown.
    pub(crate) async fn delete_listed_chunk(
        &self,
        keyspace: KeyspaceId,
        listed: &[(Key, Version)],
        options: &RequestOptions,
        timeout: Duration,
    ) -> Result<bool, RequestError> {
        let env = &self.ownership.env;
        let rows = self.build_tombstones(keyspace, listed);
        let options = RequestOptions { causal_token: None, ..options.clone() };
        let key_request = self.new_key_request(keyspace, &listed[0].0, &options, timeout);
        let mut may_exist = false;
        let mut failures = 0;
        loop {
            let topology = self.ownership.topology.load();
            let keys = listed.iter().map(|(key, _)| key);
            let Ok(Some(mut plan)) = self.plan_chunk(&topology, &key_request, keys) else { break };
            plan.setup.is_version_fetched = true;
            let origin = WriteOrigin::RangeDelete;
            let attempt = self.start_attempt(&topology, plan, &key_request, rows.clone(), origin);
            let Err((error, _)) = attempt.await else { return Ok(true) };
            may_exist |= error.outcome() == Outcome::Unknown;
            if may_exist && env.now() >= key_request.deadline {
                let error = self.record_error(error, key_request.started);
                return Err(with_unknown_outcome(error, self.ownership.local_id));
            }
            let retry_at = env.now() + OVERLOAD_BACKOFF.jittered_delay(failures, env.random());
            let retry_until =
                if may_exist { key_request.deadline } else { key_request.started + timeout / 2 };
            if !has_rejection(&error, ReplicaRejection::Overloaded) || retry_at > retry_until {
                break;
            }
            failures += 1;
            env.sleep_until(retry_at).await;
        }
        if may_exist {
            // A new version could delete a key again that was written after it was seen deleted.
            let resent = Box::pin(self.resend_by_partition(&key_request, rows)).await;
            resent.map_err(|error| with_unknown_outcome(error, self.ownership.local_id))?;
        }
        Ok(may_exist)
    }

    /// Sends the tombstones of a failed chunk again, with one write for each partition.
    async fn resend_by_partition(
        &self,
        key_request: &KeyRequest<'_>,
        rows: WriteRows,
    ) -> Result<(), RequestError> {
        let topology = self.ownership.topology.load();
        let mut by_partition: BTreeMap<PartitionId, Vec<Row>> = BTreeMap::new();
        for row in rows.into_rows() {
            by_partition.entry(topology.ring.partition_of(&row.key)).or_default().push(row);
        }
        let mut resends = Vec::new();
        for mut rows in by_partition.into_values().filter_map(WriteRows::from_rows) {
            resends.push(async move {
                let key = rows.first.key.clone();
                let key_request = KeyRequest { key: &key, ..*key_request };
                self.replicate(&key_request, &mut rows, WriteOrigin::RangeDelete).await
            });
        }
        while !resends.is_empty() {
            let group = resends.split_off(resends.len().saturating_sub(MAX_CONCURRENT_RESENDS));
            join_all(group).await.into_iter().try_for_each(|written| written.map(drop))?;
        }
        Ok(())
    }

    fn build_tombstones(&self, keyspace: KeyspaceId, listed: &[(Key, Version)]) -> WriteRows {
        let newest = listed.iter().map(|(_, version)| version.timestamp).max();
        let record = RowData::new(self.new_version_after(newest), None);
        let rows = listed.iter().map(|(key, _)| Row {
            keyspace,
            key: key.clone(),
            record: record.clone(),
        });
        WriteRows::from_rows(rows).expect("invariant: a write deletes at least one key")
    }
}
