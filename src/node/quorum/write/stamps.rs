//! Issues and checks the stamps that make a client's puts and deletes safe to retry.
//!
//! A stamp is the version of a write. `docs/internals/writes.md` explains why the coordinator never
//! changes it.
//!
//! Each coordinator computes the expiry of a write with a TTL, because a start time from the client
//! would expire a value early after a slow upload.

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::kv::{Receipt, Reply, RequestError, RequestOptions};
use coterie_core::plant;
use coterie_core::stamp::Stamp;
use coterie_core::types::{Incarnation, KeyspaceId, RowData, Timestamp, Version};

use crate::quorum::Coordinator;
use crate::quorum::key_request::KeyRequest;

/// The protocol version from which every node honors stamps.
const STAMP_VERSION: ProtocolVersion = ProtocolVersion(2);

/// How far a stamp may exceed a version that is too far ahead of the clocks. The stamp of each
/// abandoned write in between adds a millisecond.
const MAX_LEAD_MS: u64 = 1000;

/// The maximum age of a stamp that the client has chosen itself. An older one comes from a clock that
/// has stopped, or could be used to probe when the key was last written.
const MAX_UNFETCHED_AGE_MS: u64 = 60_000;

/// The age from which a stamp probably belongs to a late attempt.
const LATE_ATTEMPT_MS: u64 = 1000;

impl Coordinator {
    /// Returns a stamp above the key's version, the request's context and `above`. The reply has none
    /// if the keyspace offers no stamps.
    pub(in crate::quorum) async fn prepare_write(
        &self,
        key_request: &KeyRequest<'_>,
        above: Timestamp,
    ) -> Result<Reply, RequestError> {
        if !self.offers_stamps(key_request.keyspace) {
            return Ok(Reply::default());
        }
        if above > Timestamp::MAX_PLAUSIBLE {
            return Err(RequestError::invalid_field("above", "must be the timestamp of a stamp"));
        }
        let seen = key_request.options.last_seen_version()?.map(|context| context.timestamp);
        self.verify_context(key_request, seen, None).await?;
        let topology = self.ownership.topology.load();
        // Report now what would make the write fail.
        self.plan_write(&topology, key_request)?;
        let fetched = self.try_fetch_newest_version(&topology, key_request).await;
        let newest = fetched.flatten().map(|newest| newest.timestamp);
        plant!(AbandonedStampIgnored, let above = Timestamp(0));
        let version = self.new_version_after(newest.max(seen).max(Some(above)));
        let stamp = Stamp {
            timestamp: version.timestamp.0,
            writer: version.incarnation.0,
            keyspace_id: key_request.keyspace.0,
            is_fetched: fetched.is_some(),
        };
        let receipt = Receipt { node_time_ms: self.time_for_stamps(), ..Receipt::default() };
        Ok(Reply { stamp: Some(Box::new(stamp)), receipt, ..Reply::default() })
    }

    /// Returns the time from which clients derive stamps, in Unix milliseconds. It is not that of the
    /// hybrid logical clock, which follows their stamps.
    pub(super) fn time_for_stamps(&self) -> u64 {
        self.ownership.replica.clock.corrected_wall_ms()
    }

    fn offers_stamps(&self, keyspace: KeyspaceId) -> bool {
        !keyspace.merge_strategy().is_crdt()
            && self.ownership.topology.with_current(|it| it.state.version() >= STAMP_VERSION)
    }

    /// Checks a stamp, and returns its version. `seen` is the timestamp of the verified context.
    pub(super) fn check_stamp(
        &self,
        keyspace: KeyspaceId,
        stamp: Stamp,
        seen: Option<Timestamp>,
    ) -> Result<Version, RequestError> {
        let timestamp = Timestamp(stamp.timestamp);
        plant!(StampEntersAnyKeyspace, let stamp = Stamp { keyspace_id: keyspace.0, ..stamp });
        let problem = if stamp.keyspace_id != keyspace.0 {
            "it is for another keyspace, or for one that has been replaced"
        } else if !self.offers_stamps(keyspace) {
            "the keyspace offers no stamps"
        } else if stamp.writer == 0 {
            "its writer is 0"
        } else if timestamp <= self.ownership.fence.fence_timestamp() {
            "it is older than --reap-after"
        } else if !stamp.is_fetched
            && timestamp.wall_ms() + MAX_UNFETCHED_AGE_MS < self.time_for_stamps()
        {
            "it is more than a minute old"
        } else if Some(timestamp) <= seen {
            return Err(RequestError::Superseded);
        } else {
            return Ok(Version { timestamp, incarnation: Incarnation(stamp.writer) });
        };
        Err(RequestError::InvalidStamp { problem })
    }

    /// Returns whether the stamp is so far from the current time that the stored row must be read.
    pub(super) fn is_stamp_unusual(&self, record: &RowData) -> bool {
        self.ownership.replica.clock.is_too_far_ahead(record.version.timestamp)
            || self.is_late_put(record)
    }

    /// Returns whether `record` has a TTL, and may be a late attempt.
    fn is_late_put(&self, record: &RowData) -> bool {
        record.expires_at.is_some()
            && record.version.timestamp.wall_ms() + LATE_ATTEMPT_MS < self.time_for_stamps()
    }

    /// Compares a row whose stamp is far from the current time with the stored one.
    ///
    /// A stamp in the future must closely follow the key's version, or it could hide the writes that
    /// are ordered by time alone. A late attempt takes the expiry that an earlier one has stored,
    /// because repair does not compare two copies of one version.
    pub(super) async fn verify_stamped_row(
        &self,
        key_request: &KeyRequest<'_>,
        record: &mut RowData,
    ) -> Result<(), RequestError> {
        plant!(LateAttemptRestartsTtl if self.is_late_put(record), return Ok(()));
        let options = RequestOptions {
            causal_token: key_request.options.causal_token.clone(),
            ..self.preparatory_read_options(key_request)?
        };
        // Leave time for the write.
        let now = self.ownership.env.now();
        let deadline = now + key_request.deadline.since(now) / 2;
        let read =
            self.read_row(&KeyRequest { options: &options, deadline, ..*key_request }, None).await;
        if self.is_late_put(record) {
            // Like any other write, this one may succeed although too few replicas can be read.
            if let Ok((Some(stored), _)) = read
                && stored.version == record.version
            {
                *record = stored;
            }
            return Ok(());
        }
        plant!(FutureStampAccepted, return Ok(()));
        let (stored, _) = read.map_err(RequestError::marked_as_having_no_effect)?;
        let newest_ms = stored.map_or(0, |stored| stored.version.timestamp.wall_ms());
        let timestamp = record.version.timestamp;
        if timestamp.wall_ms() > newest_ms + MAX_LEAD_MS
            && self.ownership.replica.clock.is_too_far_ahead(timestamp)
        {
            let problem = "it is too far ahead of this node's clock";
            return Err(RequestError::InvalidStamp { problem });
        }
        Ok(())
    }
}
