//! WAL records for Raft groups, and their encoding.
//!
//! Every record carries a replica ID. Replica IDs are never reused, so the records of a group's
//! previous replica can be distinguished from those of the current one.

use bytes::Buf;
use coterie_core::raft::entry::{Entry, HardState, LogPosition, LogStart, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId, Term};

use crate::wal::encoding::{
    ByteSink, RecordDecodeError, encoded_len, put_bytes, put_count, take_bytes, take_list,
};

/// A change to the persistent Raft state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRecord {
    /// The Raft group that the replica belongs to.
    pub group: GroupId,
    /// The ID of this node's replica in the group. IDs are never reused, so the ID distinguishes it
    /// from earlier replicas of the same group on this node.
    pub replica: ReplicaId,
    /// The change to apply to the replica's Raft log or other persistent state.
    pub change: GroupChange,
}

/// The kinds of change to a replica's persistent Raft state. If a change holds several log entries,
/// their indexes are consecutive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// Appends these entries to the Raft log, replacing any existing entries from the index of the
    /// first one onward.
    Entries(Vec<Entry>),
    /// Replaces the term, vote and commit index.
    HardState(HardState),
    /// Compacts the Raft log: sets the position after which the log starts, and discards the
    /// entries up to it. If the log does not contain that position, all entries are discarded.
    Start(LogStart),
    /// Removes the replica and all of its state.
    Removed,
    /// Records the replica's full Raft state, so that older WAL records are no longer needed to
    /// restore it. The log entries follow in [`GroupChange::BaseEntries`] records.
    ///
    /// A new replica starts with a base record that has no entries. For an existing replica, a base
    /// record only repeats the current state and does not change it.
    Base {
        /// The replica's term, vote and commit index.
        hard_state: HardState,
        /// The last compacted position of the Raft log, and the membership in effect there.
        start: LogStart,
        /// The index of the last Raft log entry, or the index at which the log starts if it has no
        /// entries.
        last: LogIndex,
    },
    /// A batch of the log entries that belong to the preceding [`GroupChange::Base`] record.
    BaseEntries(Vec<Entry>),
}

/// The kind bytes that identify Raft group records in the WAL. A value must never be reused for a
/// different kind.
const KIND_ENTRIES: u8 = 16;
const KIND_HARD_STATE: u8 = 17;
const KIND_START: u8 = 18;
const KIND_REMOVED: u8 = 19;
const KIND_BASE: u8 = 20;
const KIND_BASE_ENTRIES: u8 = 21;

const TAG_EMPTY: u8 = 0;
const TAG_COMMAND: u8 = 1;
const TAG_MEMBERSHIP: u8 = 2;

const TAG_NO_VOTE: u8 = 0;
const TAG_VOTE: u8 = 1;

/// The encoded size of the fields that precede the entries in a record of Raft log entries: kind,
/// group, replica and entry count.
const ENTRIES_HEADER_BYTES: usize = 1 + 8 + 8 + 4;

impl GroupRecord {
    /// Returns the first WAL record of a new Raft replica, whose log has no entries yet.
    pub fn for_new_replica(
        group: GroupId,
        replica: ReplicaId,
        hard_state: HardState,
        start: LogStart,
    ) -> GroupRecord {
        let last = start.position.index;
        let change = GroupChange::Base { hard_state, start, last };
        GroupRecord { group, replica, change }
    }

    /// Returns the record that removes a replica.
    pub fn for_removed_replica(group: GroupId, replica: ReplicaId) -> GroupRecord {
        GroupRecord { group, replica, change: GroupChange::Removed }
    }

    /// Splits `entries` into batches whose records are at most `max_record_bytes` each, unless a
    /// single entry is larger. Does not allocate if all entries fit in one record.
    pub fn split_entries(
        mut entries: Vec<Entry>,
        max_record_bytes: usize,
    ) -> impl Iterator<Item = Vec<Entry>> {
        std::iter::from_fn(move || {
            let mut bytes = ENTRIES_HEADER_BYTES;
            let first_excess = entries.iter().position(|entry| {
                bytes += encoded_len(|out| encode_entry(entry, out));
                bytes > max_record_bytes
            });
            match first_excess {
                Some(index) => Some(entries.drain(..index.max(1)).collect()),
                None => (!entries.is_empty()).then(|| std::mem::take(&mut entries)),
            }
        })
    }

    /// Returns the size of the encoded record in bytes.
    pub(crate) fn encoded_len(&self) -> usize {
        encoded_len(|out| self.encode(out))
    }

    pub(super) fn encode(&self, out: &mut impl ByteSink) {
        out.put(&[match self.change {
            GroupChange::Entries(_) => KIND_ENTRIES,
            GroupChange::HardState(_) => KIND_HARD_STATE,
            GroupChange::Start(_) => KIND_START,
            GroupChange::Removed => KIND_REMOVED,
            GroupChange::Base { .. } => KIND_BASE,
            GroupChange::BaseEntries(_) => KIND_BASE_ENTRIES,
        }]);
        out.put(&self.group.to_bits().to_le_bytes());
        out.put(&self.replica.0.to_le_bytes());
        match &self.change {
            GroupChange::Entries(entries) | GroupChange::BaseEntries(entries) => {
                put_count(entries.len(), out);
                entries.iter().for_each(|entry| encode_entry(entry, out));
            }
            GroupChange::HardState(hard_state) => encode_hard_state(hard_state, out),
            GroupChange::Start(start) => encode_log_start(start, out),
            GroupChange::Removed => {}
            GroupChange::Base { hard_state, start, last } => {
                encode_hard_state(hard_state, out);
                encode_log_start(start, out);
                out.put(&last.0.to_le_bytes());
            }
        }
    }

    /// Decodes the body of a record of the given kind and advances `bytes` past it.
    pub(super) fn decode(kind: u8, bytes: &mut &[u8]) -> Result<GroupRecord, RecordDecodeError> {
        if !(KIND_ENTRIES..=KIND_BASE_ENTRIES).contains(&kind) {
            return Err(RecordDecodeError::UnknownKind { kind });
        }
        let group = GroupId::from_bits(bytes.try_get_u64_le()?)
            .ok_or(RecordDecodeError::Malformed { reason: "a Raft group ID is out of range" })?;
        let replica = ReplicaId(bytes.try_get_u64_le()?);
        let change = match kind {
            KIND_ENTRIES => GroupChange::Entries(take_list(bytes, decode_entry)?),
            KIND_HARD_STATE => GroupChange::HardState(decode_hard_state(bytes)?),
            KIND_START => GroupChange::Start(decode_log_start(bytes)?),
            KIND_REMOVED => GroupChange::Removed,
            KIND_BASE => GroupChange::Base {
                hard_state: decode_hard_state(bytes)?,
                start: decode_log_start(bytes)?,
                last: LogIndex(bytes.try_get_u64_le()?),
            },
            _ => GroupChange::BaseEntries(take_list(bytes, decode_entry)?),
        };
        Ok(GroupRecord { group, replica, change })
    }
}

fn encode_entry(entry: &Entry, out: &mut impl ByteSink) {
    out.put(&entry.term.0.to_le_bytes());
    out.put(&entry.index.0.to_le_bytes());
    match &entry.payload {
        Payload::Empty => out.put(&[TAG_EMPTY]),
        Payload::Command(command) => {
            out.put(&[TAG_COMMAND]);
            put_bytes(command, out);
        }
        Payload::Membership(membership) => {
            out.put(&[TAG_MEMBERSHIP]);
            encode_membership(membership, out);
        }
    }
}

fn decode_entry(bytes: &mut &[u8]) -> Result<Entry, RecordDecodeError> {
    let term = Term(bytes.try_get_u64_le()?);
    let index = LogIndex(bytes.try_get_u64_le()?);
    let payload = match bytes.try_get_u8()? {
        TAG_EMPTY => Payload::Empty,
        TAG_COMMAND => Payload::Command(take_bytes(bytes)?),
        TAG_MEMBERSHIP => Payload::Membership(decode_membership(bytes)?),
        _ => {
            return Err(RecordDecodeError::Malformed {
                reason: "a Raft log entry has an unknown payload type",
            });
        }
    };
    Ok(Entry { term, index, payload })
}

fn encode_hard_state(hard_state: &HardState, out: &mut impl ByteSink) {
    out.put(&hard_state.term.0.to_le_bytes());
    out.put(&hard_state.commit.0.to_le_bytes());
    match hard_state.voted_for {
        None => out.put(&[TAG_NO_VOTE]),
        Some(replica) => {
            out.put(&[TAG_VOTE]);
            out.put(&replica.0.to_le_bytes());
        }
    }
}

fn decode_hard_state(bytes: &mut &[u8]) -> Result<HardState, RecordDecodeError> {
    let term = Term(bytes.try_get_u64_le()?);
    let commit = LogIndex(bytes.try_get_u64_le()?);
    let voted_for = match bytes.try_get_u8()? {
        TAG_NO_VOTE => None,
        TAG_VOTE => Some(ReplicaId(bytes.try_get_u64_le()?)),
        _ => {
            return Err(RecordDecodeError::Malformed {
                reason: "the Raft hard state has an invalid tag for its vote",
            });
        }
    };
    Ok(HardState { term, voted_for, commit })
}

fn encode_log_start(start: &LogStart, out: &mut impl ByteSink) {
    out.put(&start.position.index.0.to_le_bytes());
    out.put(&start.position.term.0.to_le_bytes());
    out.put(&start.membership_index.0.to_le_bytes());
    encode_membership(&start.membership, out);
}

fn decode_log_start(bytes: &mut &[u8]) -> Result<LogStart, RecordDecodeError> {
    let index = LogIndex(bytes.try_get_u64_le()?);
    let term = Term(bytes.try_get_u64_le()?);
    let membership_index = LogIndex(bytes.try_get_u64_le()?);
    let membership = decode_membership(bytes)?;
    Ok(LogStart { position: LogPosition { index, term }, membership, membership_index })
}

fn encode_membership(membership: &Membership, out: &mut impl ByteSink) {
    for set in [&membership.voters, &membership.outgoing, &membership.learners] {
        put_count(set.len(), out);
        set.iter().for_each(|replica| out.put(&replica.0.to_le_bytes()));
    }
    put_count(membership.nodes.len(), out);
    for (replica, node) in &membership.nodes {
        out.put(&replica.0.to_le_bytes());
        out.put(&node.0.to_le_bytes());
    }
}

fn decode_membership(bytes: &mut &[u8]) -> Result<Membership, RecordDecodeError> {
    let replica = |bytes: &mut &[u8]| Ok(ReplicaId(bytes.try_get_u64_le()?));
    Ok(Membership {
        voters: take_list(bytes, replica)?,
        outgoing: take_list(bytes, replica)?,
        learners: take_list(bytes, replica)?,
        nodes: take_list(bytes, |bytes| Ok((replica(bytes)?, NodeId(bytes.try_get_u64_le()?))))?,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use coterie_core::types::{KeyspaceId, PartitionId};
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::collection::{btree_map, btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    fn any_replicas() -> impl Strategy<Value = BTreeSet<ReplicaId>> {
        btree_set(any::<u64>().prop_map(ReplicaId), 0..5)
    }

    fn any_membership() -> impl Strategy<Value = Membership> {
        let nodes =
            btree_map(any::<u64>().prop_map(ReplicaId), any::<u64>().prop_map(NodeId), 0..5);
        (any_replicas(), any_replicas(), any_replicas(), nodes).prop_map(
            |(voters, outgoing, learners, nodes)| Membership { voters, outgoing, learners, nodes },
        )
    }

    fn any_entries() -> impl Strategy<Value = Vec<Entry>> {
        let payload = prop_oneof![
            Just(Payload::Empty),
            vec(any::<u8>(), 0..200).prop_map(|bytes| Payload::Command(Bytes::from(bytes))),
            any_membership().prop_map(Payload::Membership),
        ];
        let entry = (any::<u64>(), any::<u64>(), payload).prop_map(|(term, index, payload)| {
            Entry { term: Term(term), index: LogIndex(index), payload }
        });
        vec(entry, 0..5)
    }

    fn any_hard_state() -> impl Strategy<Value = HardState> {
        (any::<u64>(), any::<Option<u64>>(), any::<u64>()).prop_map(|(term, vote, commit)| {
            HardState { term: Term(term), voted_for: vote.map(ReplicaId), commit: LogIndex(commit) }
        })
    }

    fn any_log_start() -> impl Strategy<Value = LogStart> {
        (any::<[u64; 3]>(), any_membership()).prop_map(
            |([index, term, membership_index], membership)| LogStart {
                position: LogPosition { index: LogIndex(index), term: Term(term) },
                membership,
                membership_index: LogIndex(membership_index),
            },
        )
    }

    /// Returns a strategy for group records of every kind.
    pub(in super::super) fn any_group_record() -> impl Strategy<Value = GroupRecord> {
        let parts = (any_entries(), any_hard_state(), any_log_start(), any::<u64>());
        (0..6, (any::<u32>(), 0..1024_u16), any::<u64>(), parts).prop_map(
            |(kind, group, replica, parts)| {
                let group = GroupId::new(KeyspaceId(group.0), PartitionId(group.1));
                let replica = ReplicaId(replica);
                let (entries, hard_state, start, last) = parts;
                let change = match kind {
                    0 => GroupChange::Entries(entries),
                    1 => GroupChange::HardState(hard_state),
                    2 => GroupChange::Start(start),
                    3 => GroupChange::Removed,
                    4 => GroupChange::Base { hard_state, start, last: LogIndex(last) },
                    _ => GroupChange::BaseEntries(entries),
                };
                GroupRecord { group, replica, change }
            },
        )
    }

    proptest! {
        #[test]
        fn encoded_len_matches_entry_encoding(entries in any_entries()) {
            for entry in entries {
                let mut bytes = Vec::new();
                encode_entry(&entry, &mut bytes);
                prop_assert_eq!(bytes.len(), encoded_len(|out| encode_entry(&entry, out)));
            }
        }

        #[test]
        fn entries_are_split_into_maximal_batches(
            entries in any_entries(),
            max_record_bytes in 1..400usize,
        ) {
            let group = GroupId::for_test(1);
            let replica = ReplicaId(1);
            let bytes = |entries: &[Entry]| {
                let change = GroupChange::BaseEntries(entries.to_vec());
                GroupRecord { group, replica, change }.encoded_len()
            };
            let batches: Vec<_> =
                GroupRecord::split_entries(entries.clone(), max_record_bytes).collect();
            prop_assert_eq!(batches.concat(), entries);
            for batch in &batches {
                prop_assert!(batch.len() == 1 || bytes(batch) <= max_record_bytes);
            }
            for pair in batches.windows(2) {
                prop_assert!(bytes(&[&pair[0][..], &pair[1][..1]].concat()) > max_record_bytes);
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(kind in 16u8..22, bytes in vec(any::<u8>(), 0..64)) {
            let _ = GroupRecord::decode(kind, &mut &bytes[..]);
        }
    }

    #[test]
    fn oversized_count_is_rejected_without_allocating() {
        for kind in [KIND_ENTRIES, KIND_START, KIND_BASE_ENTRIES] {
            let mut bytes = [0xff; 200];
            bytes[..8].copy_from_slice(&GroupId::SYSTEM.to_bits().to_le_bytes());
            let decoded = GroupRecord::decode(kind, &mut &bytes[..]);
            assert!(matches!(decoded, Err(RecordDecodeError::Malformed { .. })), "kind {kind}");
        }
    }
}
