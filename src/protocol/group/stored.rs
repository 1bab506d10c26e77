//! The record that a strong keyspace holds for a key; it has the form of any other record.
//!
//! A record's version is the revision of its last change, with incarnation 0; its value is eight
//! bytes of the revision that created it, little-endian, and then the user's bytes. The highest bit
//! of these eight, which no revision has, says that the value is a set. A key that was deleted has
//! a tombstone, as in a `quorum` keyspace.
//!
//! A value ends when the group's revision has come to its end: the milliseconds of revisions never
//! fall, so that no later entry finds it again, on any replica. `docs/decisions/0025` says why.
//!
//! The applied state of a group: a row that tells which log entry the group's rows have reached.
//!
//! This row is written with the rows of each pass of applying, in one record of the log. So a
//! replica that restarts finds the state after some entry, and knows after which one.
//!
//! The outcome of several entries at once: one record of the log instead of one for each.
//!
//! If several entries of a pass changed a key, only its last row is written. Else the rows of
//! sessions would be most of the record, as every command of a client writes its session's row
//! anew.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};

use crate::protocol::group::codec::{DecodeError, Reader, RowError, StoredError, put_list};
use crate::protocol::raft::entry::LogPosition;
use crate::protocol::raft::membership::Membership;
use crate::types::{
    Expiry, Key, KeyspaceId, LogIndex, NodeId, Record, ReplicaId, Revision, Row, Term, Timestamp,
};

/// A value, or what is left of one, with the revisions that made it so.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The first write since the key was absent; of a tombstone, the delete itself.
    pub created: Revision,
    /// The last change.
    pub modified: Revision,
    /// The value; `None` when it was deleted, or left out of a reply that was too large to be
    /// remembered whole.
    pub value: Option<Bytes>,
    /// Whether the value is a set: its elements as an array in JSON, in the order of their bytes.
    pub is_set: bool,
    /// When the value ends; `None` for one that stays.
    pub expires_at: Option<Expiry>,
}

const CREATED_BYTES: usize = 8;

/// Marks a set, among the bits of the revision that created it.
const IS_SET: u64 = 1 << 63;

impl Stored {
    /// Whether there is a value, and the group's revision has not come to its end.
    pub(crate) fn is_alive(&self, revision: Revision) -> bool {
        self.value.is_some() && self.expires_at.is_none_or(|end| revision.wall_ms() < end.0)
    }

    /// The record that replicas keep.
    pub fn to_record(&self) -> Record {
        let value = self.value.as_ref().map(|value| {
            let mut bytes = Vec::with_capacity(CREATED_BYTES + value.len());
            bytes.put_u64_le(if self.is_set { self.created.0 | IS_SET } else { self.created.0 });
            bytes.put_slice(value);
            Bytes::from(bytes)
        });
        Record::new(self.modified.into(), value).expiring(self.expires_at)
    }

    /// Reads a record; its value is shared, not copied.
    ///
    /// # Errors
    /// When no machine made the record.
    pub fn from_record(record: &Record) -> Result<Stored, StoredError> {
        let modified = Revision::of(record.version)
            .ok_or(StoredError::NotARevision { version: record.version })?;
        let expires_at = record.expires_at;
        let Some(whole) = &record.value else {
            return Ok(Stored { created: modified, modified, expires_at, ..Stored::default() });
        };
        let mut value = whole.clone();
        let first = value.try_get_u64_le();
        let first = first.map_err(|_| StoredError::TooShort { bytes: whole.len() })?;
        let created = Revision(first & !IS_SET);
        let is_set = first & IS_SET != 0;
        if created > modified {
            return Err(StoredError::CreatedAfterModified { created, modified });
        }
        Ok(Stored { created, modified, value: Some(value), is_set, expires_at })
    }
}

/// How many dropped keyspaces a group remembers; beyond, it forgets those with the lowest numbers.
/// They are remembered for the sake of leaders that have not heard of a drop yet.
pub const KEYSPACES_DROPPED_MAX: usize = 256;

/// The state that a machine keeps besides rows and sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The last entry that was applied.
    pub position: LogPosition,
    /// Its revision.
    pub revision: Revision,
    /// The membership that was last applied.
    pub membership: Membership,
    /// The index of the entry that said so; 0 for the membership that the group was created with.
    pub membership_index: LogIndex,
    /// Keyspaces that are gone: whatever rows they still have here count for nothing.
    pub dropped: BTreeSet<KeyspaceId>,
}

const WHAT: &str = "a group's applied state";
const VERSION: u8 = 1;

impl AppliedState {
    /// The state of a group that was just created.
    pub fn founding(membership: Membership) -> AppliedState {
        AppliedState { membership, ..AppliedState::default() }
    }

    /// The state with which the group's next life begins, with these voters. Its revision is above
    /// those of lost replicas, unless their clocks were ahead of this moment.
    pub(crate) fn next_life(
        &self,
        voters: BTreeMap<ReplicaId, NodeId>,
        now: Timestamp,
    ) -> AppliedState {
        let position = self.position.next_life();
        AppliedState {
            position,
            revision: self.revision.next(now),
            membership: Membership::founding(voters),
            membership_index: position.index,
            dropped: self.dropped.clone(),
        }
    }

    /// Where the row lies.
    pub fn key() -> Key {
        Key(Bytes::from_static(b"applied"))
    }

    /// The row that keeps the state.
    pub fn to_row(&self) -> Row {
        let mut value = vec![VERSION];
        value.put_u64_le(self.position.index.0);
        value.put_u64_le(self.position.term.0);
        put_membership(&self.membership, &mut value);
        value.put_u64_le(self.membership_index.0);
        put_list(self.dropped.iter(), &mut value, |keyspace, out| out.put_u32_le(keyspace.0));
        let revision = self.revision;
        let value = Some(value.into());
        let stored = Stored { created: revision, modified: revision, value, ..Stored::default() };
        Row { keyspace: KeyspaceId::GROUP, key: AppliedState::key(), record: stored.to_record() }
    }

    /// Reads the row; `None` for a tombstone, which a group leaves that was taken away.
    ///
    /// # Errors
    /// When no machine made the row.
    pub fn from_row(row: &Row) -> Result<Option<AppliedState>, RowError> {
        if row.keyspace != KeyspaceId::GROUP || row.key != AppliedState::key() {
            let keyspace = row.keyspace;
            let key = row.key.clone();
            return Err(RowError::Misplaced { what: WHAT, keyspace, key });
        }
        let stored = Stored::from_record(&row.record)
            .map_err(|source| RowError::Record { what: WHAT, source })?;
        let Some(value) = &stored.value else { return Ok(None) };
        let state = take_state(value, stored.modified);
        state.map(Some).map_err(|source| RowError::Value { what: WHAT, source })
    }

    /// Notes that a keyspace is gone.
    pub(super) fn drop_keyspace(&mut self, keyspace: KeyspaceId) {
        self.dropped.insert(keyspace);
        while self.dropped.len() > KEYSPACES_DROPPED_MAX {
            self.dropped.pop_first();
        }
    }
}

fn take_state(value: &[u8], revision: Revision) -> Result<AppliedState, DecodeError> {
    let mut reader = Reader::versioned(WHAT, VERSION, value)?;
    let index = LogIndex(reader.u64()?);
    let term = Term(reader.u64()?);
    let state = AppliedState {
        position: LogPosition { index, term },
        revision,
        membership: take_membership(&mut reader)?,
        membership_index: LogIndex(reader.u64()?),
        dropped: reader.list(|reader| reader.u32().map(KeyspaceId))?,
    };
    reader.finish(state)
}

fn put_membership(membership: &Membership, out: &mut Vec<u8>) {
    for set in [&membership.voters, &membership.outgoing, &membership.learners] {
        put_list(set.iter(), out, |replica, out| out.put_u64_le(replica.0));
    }
    put_list(membership.nodes.iter(), out, |(replica, node), out| {
        out.put_u64_le(replica.0);
        out.put_u64_le(node.0);
    });
}

fn take_membership(reader: &mut Reader<'_>) -> Result<Membership, DecodeError> {
    let replica = |reader: &mut Reader<'_>| reader.u64().map(ReplicaId);
    Ok(Membership {
        voters: reader.list(replica)?,
        outgoing: reader.list(replica)?,
        learners: reader.list(replica)?,
        nodes: reader.list(|reader| Ok((replica(reader)?, NodeId(reader.u64()?))))?,
    })
}

/// The rows that the entries of a pass have changed so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pass {
    records: BTreeMap<(KeyspaceId, Key), Record>,
}

impl Pass {
    /// Takes the rows of the next entry.
    pub fn add(&mut self, rows: impl IntoIterator<Item = Row>) {
        let records = rows.into_iter().map(|row| ((row.keyspace, row.key), row.record));
        self.records.extend(records);
    }

    /// Takes what the entries of the next pass have changed.
    pub fn append(&mut self, next: Pass) {
        self.records.extend(next.records);
    }

    /// The rows to write as one record: what changed, each key once, and last the machine's applied
    /// row as it is now.
    pub fn finish(self, applied_row: Row) -> Vec<Row> {
        let records = self.records.into_iter();
        let rows = records.map(|((keyspace, key), record)| Row { keyspace, key, record });
        rows.chain([applied_row]).collect()
    }
}

/// The rows of the partition as all entries before have left them.
pub trait Rows {
    /// Why rows could not be read.
    type Error;

    /// The stored value of a key, tombstones included; `None` when nothing was ever stored. The
    /// machine asks for sessions as well, in [`KeyspaceId::SESSIONS`].
    ///
    /// # Errors
    /// Those of the storage.
    fn stored(&self, keyspace: KeyspaceId, key: &Key) -> Result<Option<Stored>, Self::Error>;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Version};

    proptest! {
        #[test]
        fn what_is_stored_survives_its_record(
            created in 0..IS_SET,
            later in any::<u64>(),
            value in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..50)),
            is_set in any::<bool>(),
            end in proptest::option::of(any::<u64>().prop_map(Expiry)),
        ) {
            let modified = Revision(created.saturating_add(later));
            let created = if value.is_some() { Revision(created) } else { modified };
            let is_set = is_set && value.is_some();
            let value = value.map(Bytes::from);
            let stored = Stored { created, modified, value, is_set, expires_at: end };
            prop_assert_eq!(Stored::from_record(&stored.to_record()), Ok(stored));
        }
    }

    #[test]
    fn a_value_that_is_no_set_and_stays_is_written_as_before_there_were_others() {
        let created = Revision(3);
        let modified = Revision(5);
        let value = Some(Bytes::from_static(b"v"));
        let stored = Stored { created, modified, value, ..Stored::default() };
        let bytes = Bytes::from_static(&[3, 0, 0, 0, 0, 0, 0, 0, b'v']);
        assert_eq!(stored.to_record(), Record::new(modified.into(), Some(bytes)));
    }

    #[test]
    fn a_value_lives_until_the_revision_comes_to_the_millisecond_of_its_end() {
        let stored = |end| Stored {
            value: Some(Bytes::new()),
            expires_at: Some(Expiry(end)),
            ..Stored::default()
        };
        let revision = |ms, counter| Revision(Timestamp::from_wall_ms(ms).0 + counter);
        assert!(stored(7).is_alive(revision(6, 0xffff)));
        assert!(!stored(7).is_alive(revision(7, 0)) && !stored(7).is_alive(revision(8, 0)));
        assert!(!Stored::default().is_alive(revision(0, 0)), "a tombstone");
    }

    #[test]
    fn a_record_of_another_kind_is_refused_with_its_reason() {
        let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(0) };
        let with_value = |bytes: Vec<u8>| Record::new(version, Some(bytes.into()));
        let foreign = Record::new(Version { incarnation: Incarnation(3), ..version }, None);
        let cases = [
            (foreign.clone(), StoredError::NotARevision { version: foreign.version }),
            (with_value(vec![1, 2, 3]), StoredError::TooShort { bytes: 3 }),
            (
                with_value(vec![6, 0, 0, 0, 0, 0, 0, 0]),
                StoredError::CreatedAfterModified { created: Revision(6), modified: Revision(5) },
            ),
        ];
        for (record, error) in cases {
            assert_eq!(Stored::from_record(&record), Err(error));
        }
    }
}

#[cfg(test)]
mod applied_tests {
    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Version};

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
        let dropped = btree_set(any::<u32>().prop_map(KeyspaceId), 0..4);
        (any::<[u64; 4]>(), membership, dropped).prop_map(
            |([index, term, revision, membership_index], membership, dropped)| AppliedState {
                position: LogPosition { index: LogIndex(index), term: Term(term) },
                revision: Revision(revision),
                membership,
                membership_index: LogIndex(membership_index),
                dropped,
            },
        )
    }

    proptest! {
        #[test]
        fn the_state_survives_its_row(state in any_state()) {
            prop_assert_eq!(AppliedState::from_row(&state.to_row()), Ok(Some(state)));
        }

        #[test]
        fn a_row_cut_short_is_found(state in any_state(), cut in any::<prop::sample::Index>()) {
            let mut row = state.to_row();
            let value = row.record.value.take().unwrap();
            // The first eight bytes are those of every stored value.
            row.record.value = Some(value.slice(..8 + cut.index(value.len() - 8)));
            let source = DecodeError::EndsEarly;
            let expected = Err(RowError::Value { what: WHAT, source });
            prop_assert_eq!(AppliedState::from_row(&row), expected);
        }

        #[test]
        fn no_value_panics(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let version = Version { timestamp: Timestamp(u64::MAX), incarnation: Incarnation(0) };
            let mut row = AppliedState::default().to_row();
            row.record = crate::types::Record::new(version, Some(bytes.into()));
            let _ = AppliedState::from_row(&row);
        }
    }

    #[test]
    fn a_row_of_something_else_is_refused_by_name() {
        let row = Row { key: Key::from("other"), ..AppliedState::default().to_row() };
        let error = AppliedState::from_row(&row).unwrap_err().to_string();
        assert!(error.contains("\"other\"") && error.contains(WHAT), "{error}");
        let row = Row { keyspace: KeyspaceId::DEFAULT, ..AppliedState::default().to_row() };
        assert!(matches!(AppliedState::from_row(&row), Err(RowError::Misplaced { .. })));
    }

    #[test]
    fn the_drops_that_are_remembered_are_bounded() {
        let mut state = AppliedState::default();
        let count = u32::try_from(KEYSPACES_DROPPED_MAX).unwrap();
        (0..count + 2).for_each(|number| state.drop_keyspace(KeyspaceId(number)));
        assert_eq!(state.dropped.len(), KEYSPACES_DROPPED_MAX);
        assert_eq!(state.dropped.first(), Some(&KeyspaceId(2)));
    }
}

#[cfg(test)]
mod pass_tests {
    use bytes::Bytes;

    use super::*;
    use crate::protocol::group::stored::AppliedState;
    use crate::types::{Revision, Version};

    fn row(keyspace: u32, key: &str, revision: u64) -> Row {
        let value = Some(Bytes::from(revision.to_string()));
        let record = Record::new(Version::from(Revision(revision)), value);
        Row { keyspace: KeyspaceId(keyspace), key: Key::from(key), record }
    }

    #[test]
    fn each_key_is_written_once_as_the_last_entry_left_it() {
        let mut pass = Pass::default();
        pass.add([row(1, "a", 4), row(1, "b", 4)]);
        pass.add([]);
        pass.add([row(2, "a", 6), row(1, "a", 6)]);
        assert_ne!(pass, Pass::default());
        let applied = AppliedState { revision: Revision(7), ..AppliedState::default() }.to_row();
        let expected = [row(1, "a", 6), row(1, "b", 4), row(2, "a", 6), applied.clone()];
        assert_eq!(pass.finish(applied), expected);
    }

    #[test]
    fn entries_without_rows_leave_the_applied_row_alone() {
        let mut pass = Pass::default();
        pass.add([]);
        assert_eq!(pass, Pass::default());
        let applied = AppliedState::default().to_row();
        assert_eq!(pass.finish(applied.clone()), [applied]);
    }
}
