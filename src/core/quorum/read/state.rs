//! Queries on the state of a read: what is known about the replicas, and what is still missing.

use super::ReadQuorum;
use super::replica::{ReadReplicaState, RepairState, ResponseState};
use crate::kv::RequestError;
use crate::message::{DataOrVersion, ReadMode, ReplicaReadResult, ReplicaRejection};
use crate::plant;
use crate::quorum::owners::{OwnerQuorum, ReplicaSet};
use crate::types::{RowData, Version};
use crate::version::dvv::{Context, CrdtRow};
use crate::version::merging::{is_valid_record, merge_records};

impl ReadQuorum {
    /// Returns whether a replica's response is usable. It is unusable only if it contains a record
    /// that is invalid for the keyspace's merge strategy.
    pub fn is_valid_response(&self, found: &ReplicaReadResult) -> bool {
        match &found.record {
            // Replicas usually agree, and a large row takes long to validate.
            Some(DataOrVersion::Data(record)) => {
                self.record.as_ref() == Some(record) || is_valid_record(self.setup.merge, record)
            }
            Some(DataOrVersion::Excerpt(excerpt)) => {
                self.setup.fields.is_some() && CrdtRow::from_record(excerpt).is_ok()
            }
            Some(DataOrVersion::Version(_) | DataOrVersion::Clock(..)) | None => true,
        }
    }

    /// Returns the replicas that match `predicate`.
    pub(super) fn replicas_where(
        &self,
        predicate: impl Fn(&ReadReplicaState) -> bool,
    ) -> ReplicaSet {
        ReplicaSet::matching(&self.replicas, predicate)
    }

    /// Returns the quorums whose owners must respond to the read.
    pub(super) fn authoritative_quorums(&self) -> impl Iterator<Item = &OwnerQuorum> {
        self.setup.quorums.iter().filter(|quorum| quorum.is_authoritative())
    }

    /// Returns the replicas that have responded and are not refilling.
    pub(super) fn counted_responses(&self) -> ReplicaSet {
        self.replicas_where(ReadReplicaState::counts_toward_quorum)
    }

    /// Returns true if enough replicas have responded to meet the read quorum (R).
    pub(super) fn has_read_quorum(&self) -> bool {
        let responses = self.counted_responses();
        self.authoritative_quorums().all(|quorum| quorum.is_met_by(responses))
    }

    /// Returns true if `replica` is known to store the newest version that this read has seen so
    /// far.
    pub(super) fn has_newest_version(&self, replica: &ReadReplicaState) -> bool {
        replica.is_version_known() && replica.version == self.newest
    }

    /// Returns true if `replica` is known to store an older version than the newest one seen.
    pub(super) fn is_stale(&self, replica: &ReadReplicaState) -> bool {
        replica.is_version_known() && replica.version < self.newest
    }

    /// Returns true if `replica` either stores the newest version seen by this read, or has an
    /// older version that read repair may still update.
    pub(super) fn has_or_may_receive_newest_version(&self, replica: &ReadReplicaState) -> bool {
        self.has_newest_version(replica)
            || (self.is_stale(replica) && replica.repair != RepairState::Failed)
    }

    /// Returns the record with the newest version seen so far. Returns `None` if no replica has
    /// sent that record in full yet.
    pub(super) fn newest_record(&self) -> Option<&RowData> {
        self.record.as_ref().filter(|record| Some(record.row_version()) >= self.newest)
    }

    /// Returns true if the read still needs a full record from a replica. That is the case if only
    /// the version of the newest record is known, without its value, or if the records received so
    /// far do not cover the client's causal context.
    pub(super) fn needs_full_record(&self) -> bool {
        let lacks_value = self.newest.is_some() && self.newest_record().is_none();
        (lacks_value && !self.setup.version_only) || self.setup.seen.is_some()
    }

    /// Returns true if the read has received an excerpt, but needs a merge or a repair.
    pub(super) fn needs_whole_rows(&self) -> bool {
        plant!(ExcerptsNotCompared, return false);
        self.has_excerpt
            && (self.needs_full_record() || self.replicas.iter().any(|it| self.is_stale(it)))
    }

    /// Returns true if a pending request for the full value may still return the newest record.
    /// Slow requests, which have been pending for longer than the hedging delay, are ignored.
    pub(super) fn may_still_receive_value(&self) -> bool {
        self.replicas.iter().any(|replica| {
            matches!(
                replica.pending_read_mode_unless_slow(),
                Some(ReadMode::Value | ReadMode::Clock)
            ) && (replica.response == ResponseState::None || replica.version >= self.newest)
        })
    }

    /// Returns a `ContextNotReached` error if the client required a minimum version or a causal
    /// context, and the replicas' responses do not meet that requirement.
    pub(super) fn context_not_reached_error(&self) -> Option<RequestError> {
        let latest = |seen: &Context| seen.latest_timestamp();
        let seen = self.setup.seen.as_ref().and_then(latest);
        let seen = seen.map(|timestamp| Version { timestamp, ..Version::NONE });
        let required_version = self.setup.at_least.or(seen)?;
        // If a replica rejected the read because it has a newer ring, report that rejection instead
        // of `ContextNotReached`, so that the coordinator retries with the newer ring.
        if self.rejections.iter().any(|(_, rejection)| *rejection == ReplicaRejection::StaleRing) {
            return None;
        }
        let newest = self.replicas.iter().filter_map(|replica| replica.version).max();
        let newest = newest.map(|newest| newest.version);
        let responded =
            self.replicas.iter().filter(|replica| replica.is_version_known()).count() as u32;
        let error = RequestError::ContextNotReached { required_version, newest, responded };
        (newest < Some(required_version) || seen.is_some()).then_some(error)
    }

    /// Merges the version or full record that a replica returned into the newest version and record
    /// known to this read.
    pub(super) fn merge_response(&mut self, response: DataOrVersion) {
        self.newest = self.newest.max(Some(response.version()));
        let record = match response {
            DataOrVersion::Data(record) => record,
            DataOrVersion::Excerpt(excerpt) => {
                self.has_excerpt = true;
                excerpt
            }
            DataOrVersion::Version(_) => return,
            DataOrVersion::Clock(_, clock) => {
                let merged = self.clock.get_or_insert_default();
                merged.add_clock_of(&clock);
                self.setup.seen.take_if(|seen| merged.covers(seen));
                return;
            }
        };
        let merged = match self.record.take() {
            Some(current) if self.has_excerpt => current,
            Some(current) => merge_records(self.setup.merge, current, record),
            None => record,
        };
        // The merge of two CRDT records can have a higher version than either input, so update the
        // newest version again.
        self.newest = self.newest.max(Some(merged.row_version()));
        self.setup
            .seen
            .take_if(|seen| Context::from_clock_of(&merged).is_ok_and(|clock| clock.covers(seen)));
        self.record = Some(merged);
    }
}
