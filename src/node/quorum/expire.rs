//! Changes the TTL of a last-write-wins value.
//!
//! The coordinator reads the value and writes it back with the same version, the new expiry and a
//! new [expiry version](RowData::expiry_version). Because the version is unchanged, the write
//! cannot undo a concurrent put or delete. `docs/internals/tombstones.md` has the design.

use coterie_core::kv::request::resolve_ttl;
use coterie_core::kv::{Guarantee, Receipt, Reply, RequestError, RequestOptions};
use coterie_core::plant;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::RowData;

use crate::quorum::Coordinator;
use crate::quorum::key_request::KeyRequest;
use crate::quorum::write::WriteOrigin;

impl Coordinator {
    /// Sets the TTL of a key's value, unless the key is absent or has expired.
    pub(super) async fn expire_value(
        &self,
        key_request: &KeyRequest<'_>,
        ttl: Ttl,
    ) -> Result<Reply, RequestError> {
        let clock = &self.ownership.replica.clock;
        let expires_at = resolve_ttl(ttl, clock.ttl_start_ms())?;
        let origin = WriteOrigin::TtlChange(self.ownership.topology.load().epoch);
        let (current, receipt) = self.read_before_expire(key_request).await?;
        let now_ms = clock.expiry_check_ms();
        let Some(live) = current.filter(|it| it.value.is_some() && !it.is_expired(now_ms)) else {
            return Ok(Reply { receipt, ..Reply::default() });
        };
        let change = self.new_version_after(Some(live.latest_timestamp()));
        plant!(ExpireAssignsNewVersion, let live = RowData { version: change, ..live });
        let version = live.version;
        let mut rows =
            key_request.rows_with(live.with_changed_expiry(expires_at, change.timestamp));
        // A fallback could not deliver its hint if the value is below the reap floor.
        let sloppy = Some(false);
        let options = RequestOptions {
            keyspace: key_request.options.keyspace.clone(),
            guarantee: Guarantee::for_quorum(key_request.options.guarantee.quorum_size(), sloppy),
            ..RequestOptions::default()
        };
        let key_request = KeyRequest { options: &options, ..*key_request };
        let mut receipt = self.replicate(&key_request, &mut rows, origin).await?;
        // A newer version is concurrent, so this change came before it.
        let existed = receipt.version >= Some(version);
        receipt.version = receipt.version.min(Some(version));
        receipt.expires_at = expires_at.filter(|_| existed);
        Ok(Reply { existed, receipt, ..Reply::default() })
    }

    /// Reads the key at the level of the request, or else at a default level that suits the write.
    pub(super) async fn read_before_expire(
        &self,
        key_request: &KeyRequest<'_>,
    ) -> Result<(Option<RowData>, Receipt), RequestError> {
        let requested = key_request.options;
        requested.last_seen_version()?;
        let mut options = self.preparatory_read_options(key_request)?;
        options.causal_token.clone_from(&requested.causal_token);
        if let Some(size) = requested.guarantee.quorum_size() {
            options.guarantee = Guarantee::for_quorum(Some(size), None);
        }
        let read = self.read_row(&KeyRequest { options: &options, ..*key_request }, None).await;
        read.map_err(RequestError::marked_as_having_no_effect)
    }
}
