//! Changes the TTL of a last-write-wins value.
//!
//! The coordinator reads the value and writes it back with the same version, the new expiry and a
//! new [expiry version](Record::expiry_version). Because the version is unchanged, the write cannot
//! undo a concurrent put or delete. Decision 0123 has the design.

use coterie_core::kv::{Guarantee, Outcome, Receipt, Reply, RequestError, RequestOptions};
use coterie_core::plant;
use coterie_core::quorum::write::WriteSuccess;
use coterie_core::time::ttl::{Ttl, expiry_from_ttl};
use coterie_core::types::Record;

use crate::quorum::write::{RecordOrigin, with_unknown_outcome};
use crate::quorum::{Coordinator, KeyRequest};
use crate::topology::Topology;

/// A write of a changed TTL that failed, but may have been applied.
struct AttemptInDoubt {
    record: Record,
    error: RequestError,
}

impl Coordinator {
    /// Sets the TTL of a key's value, unless the key is absent or has expired.
    pub(super) async fn expire_value(
        &self,
        key_request: &KeyRequest<'_>,
        ttl: Ttl,
    ) -> Result<Reply, RequestError> {
        let KeyRequest { started, deadline, .. } = *key_request;
        let clock = &self.ownership.replica.clock;
        let expires_at = ttl.duration().map(|ttl| expiry_from_ttl(clock.ttl_start_ms(), ttl));
        let expires_at =
            expires_at.transpose().map_err(|error| RequestError::invalid_field("ttl", error))?;
        let mut in_doubt: Option<AttemptInDoubt> = None;
        loop {
            // The write must not use a later ring epoch than the read. If the reap floor rises in
            // between, the replicas then reject a value whose tombstone may have been purged.
            let topology = self.ownership.topology.load();
            let read = self.read_before_expire(key_request).await;
            let is_resent = in_doubt.is_some();
            let record = match in_doubt.take() {
                // A new timestamp could undo a later change by another client. Send the same
                // record again, and only if its value is still current.
                Some(AttemptInDoubt { record, error }) => match read {
                    Ok((Some(current), _)) if current.version == record.version => record,
                    _ => return Err(error),
                },
                None => {
                    let (current, receipt) =
                        read.map_err(RequestError::marked_as_having_no_effect)?;
                    let now_ms = clock.expiry_check_ms();
                    let live = current.filter(|it| it.value.is_some() && !it.is_expired(now_ms));
                    let Some(live) = live else {
                        return Ok(Reply { receipt, ..Reply::default() });
                    };
                    let change = self.new_version_after(Some(live.latest_timestamp()));
                    plant!(ExpireAssignsNewVersion, let live = Record { version: change, ..live });
                    live.with_changed_expiry(expires_at, change.timestamp)
                }
            };
            let error = match self.write_changed_ttl(&topology, key_request, &record).await {
                Ok(receipt) => return Ok(Reply { existed: true, receipt, ..Reply::default() }),
                Err(error) if is_resent => with_unknown_outcome(error),
                Err(error) => error,
            };
            if error.outcome() == Outcome::Unknown {
                in_doubt = Some(AttemptInDoubt { record, error: error.clone() });
            }
            Box::pin(self.wait_for_newer_ring(error, topology.epoch, started, deadline)).await?;
        }
    }

    /// Reads the key at the level of the request, or else at a default level that suits the write.
    async fn read_before_expire(
        &self,
        key_request: &KeyRequest<'_>,
    ) -> Result<(Option<Record>, Receipt), RequestError> {
        let requested = key_request.options;
        requested.last_seen_version()?;
        let mut options = self.preparatory_read_options(key_request)?;
        options.causal_token.clone_from(&requested.causal_token);
        if let Some(size) = requested.guarantee.quorum_size() {
            options.guarantee = Guarantee::for_quorum(Some(size), None);
        }
        self.read_row(&KeyRequest { options: &options, ..*key_request }, None).await
    }

    /// Makes one attempt to write `record` to the owners under `topology`.
    async fn write_changed_ttl(
        &self,
        topology: &Topology,
        key_request: &KeyRequest<'_>,
        record: &Record,
    ) -> Result<Receipt, RequestError> {
        // A fallback could not deliver its hint if the value is below the reap floor.
        let sloppy = Some(false);
        let options = RequestOptions {
            keyspace: key_request.options.keyspace.clone(),
            guarantee: Guarantee::for_quorum(key_request.options.guarantee.quorum_size(), sloppy),
            ..RequestOptions::default()
        };
        let key_request = KeyRequest { options: &options, ..*key_request };
        let mut plan = self.plan_write(topology, &key_request)?;
        // A version that is newer than the one read is concurrent, so this change came before it.
        plan.setup.is_version_fetched = true;
        let summary = plan.summary;
        let origin = RecordOrigin::Replica(topology.epoch);
        let attempt =
            self.start_write_attempt(topology, plan, &key_request, record.clone(), origin);
        let (success, _) = attempt.await.map_err(|(error, _)| error)?;
        let WriteSuccess { acknowledged, hinted, .. } = success.for_current_owners();
        Ok(Receipt {
            version: Some(record.version),
            expires_at: record.expires_at,
            acknowledged,
            hinted,
            ..summary.to_receipt(topology, self.ownership.local_id)
        })
    }
}
