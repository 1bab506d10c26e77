//! The row that records how far a Raft group has applied its log.
//!
//! The [`AppliedState`] row holds the position of the last applied log entry. It is written in the
//! same WAL record as the rows that the applied entries changed. After a restart, a replica's data
//! therefore reflects exactly the entries up to the recorded position.

use std::collections::BTreeMap;

use crate::codec::{Codec, Format, Reader, codec_structs};
use crate::plant;
use crate::raft::entry::LogPosition;
use crate::raft::membership::Membership;
use crate::shard::access::AccessState;
use crate::shard::command::Operation;
use crate::shard::digest::StateDigest;
use crate::shard::feed::FeedState;
use crate::shard::row_error::RowError;
use crate::shard::session_watermarks::SessionWatermarks;
use crate::shard::stored::{StoredValue, encode_internal_record};
use crate::shard::tombstones::TombstoneState;
use crate::types::{Key, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Row, Timestamp};

/// How far a group's time may be ahead of the members' clocks before it counts as being in the
/// future. A smaller lead, as after an ordinary clock adjustment, disappears by itself soon enough.
pub const MAX_TIME_LEAD_MS: u64 = 5000;

/// The state machine's persistent state, other than user rows and sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The position of the last applied entry.
    pub position: LogPosition,
    /// The revision of the last applied log entry. An entry's revision becomes the version of every
    /// key that the entry modifies.
    pub revision: Revision,
    /// The group's time in Unix milliseconds, which decides whether a value has expired. It is the
    /// latest time in any applied command, and decreases only when an operator resets it.
    pub time_ms: u64,
    /// The Raft group's membership as of the last applied log entry.
    pub membership: Membership,
    /// The index of the entry that set `membership`, or 0 for the group's initial membership.
    pub membership_index: LogIndex,
    /// The latest start times of the client sessions that the group has forgotten.
    pub session_watermarks: SessionWatermarks,
    /// The digest of the group's values, elements and sessions as of the last applied log entry.
    pub digest: StateDigest,
    /// The number of garbage and discard markers, each for a collection with rows that have not been
    /// reclaimed yet.
    pub garbage_markers: u64,
    /// The watermark behind which the tombstones of user keys and elements are removed.
    pub tombstones: TombstoneState,
    /// The state of the change feed.
    pub feed: FeedState,
    /// The access level and the version floor.
    pub access: AccessState,
}

const FORMAT: Format = Format { name: "the state of a Raft group", version: 1 };

codec_structs! {
    AppliedState {
        position,
        revision,
        time_ms,
        membership,
        membership_index,
        session_watermarks,
        digest,
        garbage_markers,
        tombstones,
        feed,
        access since 2,
    }
}

impl AppliedState {
    /// Returns the state of a newly created group.
    pub fn initial(membership: Membership) -> AppliedState {
        AppliedState { membership, ..AppliedState::default() }
    }

    /// Returns the number of user keys that have a value, including expired values that have not
    /// been removed yet.
    pub fn key_count(&self) -> u64 {
        // A replica that has lost its digest counts down from 0 until it is repaired.
        self.digest.keys.cast_signed().try_into().unwrap_or(0)
    }

    /// Returns the shard's [usage](crate::load::quota). It includes expired values and garbage that
    /// have not been removed yet.
    pub fn used_bytes(&self) -> u64 {
        self.digest.bytes.cast_signed().try_into().unwrap_or(0)
    }

    /// Returns whether the group's time is more than [`MAX_TIME_LEAD_MS`] ahead of `now_ms`. That
    /// happens only after a majority of the members' clocks was ahead.
    pub fn is_time_ahead(&self, now_ms: u64) -> bool {
        self.time_ms.saturating_sub(now_ms) > MAX_TIME_LEAD_MS
    }

    /// Returns whether the change feed needs a [marker](crate::shard::feed) for the `operation` that
    /// was just executed, because it starts to record and lacks earlier changes or a restore.
    pub(super) fn needs_feed_marker(&self, operation: &Operation, had_feed: bool) -> bool {
        let starts_recording = !had_feed || matches!(operation, Operation::Open { .. });
        let has_past = self.feed.last_change > LogIndex(0) || self.access.was_opened();
        starts_recording && has_past && self.feed.is_enabled && !self.access.is_loading
    }

    /// Returns the state from which a Raft group restarts after a forced recovery from the loss of
    /// replicas. `voters` becomes the group's membership, and the log position moves to a new
    /// generation, which is a new Raft history of the group.
    ///
    /// The returned state's revision is at least `now`. It is therefore higher than any revision on
    /// the lost replicas, unless their clocks were ahead of `now`.
    pub fn after_forced_recovery(
        &self,
        voters: BTreeMap<ReplicaId, NodeId>,
        now: Timestamp,
    ) -> AppliedState {
        let position = self.position.after_forced_recovery();
        // The survivor's rows lack the tombstones behind its watermark, so the watermark stays.
        let tombstones = self.tombstones.clone();
        plant!(RecoveryResetsWatermark, let tombstones = TombstoneState::default());
        AppliedState {
            position,
            revision: self.revision.next(now),
            membership: Membership::initial(voters),
            membership_index: position.index,
            tombstones,
            // A watch may have seen changes that only the lost replicas had.
            feed: self.feed.with_gap_at(position.index),
            // The entry that ended the loading may be lost.
            access: AccessState { is_loading: false, ..self.access },
            ..self.clone()
        }
    }

    /// Returns the revision up to which the tombstones among the group's rows of `keyspace` are
    /// equivalent to missing rows, so that a replica may delete them.
    pub fn tombstone_watermark(&self, keyspace: KeyspaceId) -> Revision {
        match keyspace {
            // No command reads a session's tombstone, because `session_watermarks` covers every
            // session from the moment that it expires.
            KeyspaceId::SESSIONS => self.revision,
            KeyspaceId::GROUP => Revision::default(),
            _ => self.tombstones.watermark,
        }
    }

    /// Returns the key of the applied state row.
    pub fn row_key() -> Key {
        Key::from("applied")
    }

    /// Encodes the state as a row.
    pub fn to_row(&self) -> Row {
        let revision = self.revision;
        let format = FORMAT.at(self.access.protocol_version());
        let record =
            encode_internal_record(revision, revision, format, &|writer| self.write(writer));
        Row { keyspace: KeyspaceId::GROUP, key: AppliedState::row_key(), record }
    }

    /// Decodes the applied state from its row. Returns `None` if the row is a tombstone, which
    /// means that the group was removed.
    ///
    /// # Errors
    /// Fails if the row is not a valid applied state row.
    pub fn from_row(row: &Row) -> Result<Option<AppliedState>, RowError> {
        if row.keyspace != KeyspaceId::GROUP || row.key != AppliedState::row_key() {
            let keyspace = row.keyspace;
            let key = row.key.clone();
            return Err(RowError::UnexpectedKey { what: FORMAT.name, keyspace, key });
        }
        let stored = StoredValue::from_record(&row.record)
            .map_err(|source| RowError::Record { what: FORMAT.name, source })?;
        let Some(value) = &stored.value else { return Ok(None) };
        let state = FORMAT.decode(Reader::new(value));
        state.map(Some).map_err(|source| RowError::Value { what: FORMAT.name, source })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::*;

    use super::*;
    use crate::codec::DecodeError;
    use crate::types::{Incarnation, Term, Version};

    fn any_state() -> impl Strategy<Value = AppliedState> {
        let replicas = || {
            btree_set(any::<u64>(), 0..4)
                .prop_map(|set| set.into_iter().map(ReplicaId).collect::<BTreeSet<_>>())
        };
        let nodes =
            btree_map(any::<u64>().prop_map(ReplicaId), any::<u64>().prop_map(NodeId), 0..4);
        let membership = (replicas(), replicas(), replicas(), nodes).prop_map(
            |(voters, outgoing, learners, nodes)| Membership { voters, outgoing, learners, nodes },
        );
        (any::<[u64; 5]>(), membership).prop_map(
            |([index, term, revision, time_ms, membership_index], membership)| AppliedState {
                position: LogPosition { index: LogIndex(index), term: Term(term) },
                revision: Revision(revision),
                time_ms,
                membership,
                membership_index: LogIndex(membership_index),
                session_watermarks: SessionWatermarks::default(),
                digest: StateDigest {
                    hash: !index,
                    rows: !term,
                    keys: !time_ms,
                    expiring: term,
                    bytes: index,
                },
                garbage_markers: !revision,
                tombstones: TombstoneState::default(),
                feed: FeedState {
                    last_change: LogIndex(index / 2),
                    generation: term | 1,
                    is_enabled: time_ms.is_multiple_of(2),
                    recorded_bytes: revision,
                },
                access: AccessState {
                    version_floor: Revision(revision % 2 * index),
                    ..AccessState::default()
                },
            },
        )
    }

    proptest! {
        #[test]
        fn applied_state_round_trips(state in any_state()) {
            prop_assert_eq!(AppliedState::from_row(&state.to_row()), Ok(Some(state)));
        }

        #[test]
        fn truncated_row_is_rejected(state in any_state(), cut in any::<prop::sample::Index>()) {
            let mut row = state.to_row();
            let value = row.record.value.take().unwrap();
            // Keep the eight-byte header that every stored value has.
            row.record.value = Some(value.slice(..8 + cut.index(value.len() - 8)));
            let error = AppliedState::from_row(&row).unwrap_err();
            let is_missing =
                matches!(error, RowError::Value { source: DecodeError::Missing { .. }, .. });
            prop_assert!(is_missing, "{}", error);
        }

        #[test]
        fn decoding_arbitrary_row_value_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let version = Version { timestamp: Timestamp(u64::MAX), incarnation: Incarnation(0) };
            let mut row = AppliedState::default().to_row();
            row.record = crate::types::RowData::new(version, Some(bytes.into()));
            let _ = AppliedState::from_row(&row);
        }
    }

    #[test]
    fn row_with_wrong_key_is_rejected() {
        let row = Row { key: Key::from("other"), ..AppliedState::default().to_row() };
        let error = AppliedState::from_row(&row).unwrap_err().to_string();
        assert!(error.contains("\"other\"") && error.contains(FORMAT.name), "{error}");
        let row = Row { keyspace: KeyspaceId::DEFAULT, ..AppliedState::default().to_row() };
        assert!(matches!(AppliedState::from_row(&row), Err(RowError::UnexpectedKey { .. })));
    }
}
