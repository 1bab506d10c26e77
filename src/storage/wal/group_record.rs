//! WAL records for Raft groups, and their encoding.
//!
//! Every record carries a replica ID. Replica IDs are never reused, so the records of a group's
//! previous replica can be distinguished from those of the current one.

use coterie_core::codec::{Codec, codec_enum, codec_structs, encoded_len};
use coterie_core::raft::entry::{Entry, HardState, LogStart};
use coterie_core::types::{GroupId, LogIndex, ReplicaId};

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

codec_structs! { GroupRecord { group, replica, change } }

codec_enum! { GroupChange {
    1 => (GroupChange::Entries(entries)) entries;
    2 => (GroupChange::HardState(hard_state)) hard_state;
    3 => (GroupChange::Start(start)) start;
    4 => (GroupChange::Removed);
    5 => (GroupChange::Base { hard_state, start, last }) hard_state, start, last;
    6 => (GroupChange::BaseEntries(entries)) entries;
} }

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

    /// Splits a replica's `entries` into batches whose records are at most `max_record_bytes` each,
    /// unless a single entry is larger. Does not allocate if all entries fit in one record.
    pub fn split_entries(
        group: GroupId,
        replica: ReplicaId,
        mut entries: Vec<Entry>,
        max_record_bytes: usize,
    ) -> impl Iterator<Item = Vec<Entry>> {
        let count_bytes = |count: usize| encoded_len(&|writer| writer.write_length(count));
        let empty = GroupRecord { group, replica, change: GroupChange::Entries(Vec::new()) };
        let header_bytes = empty.encoded_len() - count_bytes(0);
        std::iter::from_fn(move || {
            let mut bytes = header_bytes;
            let first_excess = entries.iter().enumerate().position(|(index, entry)| {
                bytes += encoded_len(&|writer| entry.write(writer));
                bytes + count_bytes(index + 1) > max_record_bytes
            });
            match first_excess {
                Some(index) => Some(entries.drain(..index.max(1)).collect()),
                None => (!entries.is_empty()).then(|| std::mem::take(&mut entries)),
            }
        })
    }

    /// Returns the size of the WAL record in bytes, including its kind.
    pub(crate) fn encoded_len(&self) -> usize {
        1 + encoded_len(&|writer| self.write(writer))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use coterie_core::codec::{DecodeError, Reader, encode_to_vec};
    use coterie_core::raft::entry::{LogPosition, Payload};
    use coterie_core::raft::membership::Membership;
    use coterie_core::types::{KeyspaceId, NodeId, PartitionId, Term};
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
        fn encoded_len_matches_the_wal_record(record in any_group_record()) {
            let expected = record.encoded_len();
            let mut bytes = Vec::new();
            crate::wal::WalRecord::Group(record).encode(&mut bytes);
            prop_assert_eq!(bytes.len(), expected);
        }

        #[test]
        fn entries_are_split_into_maximal_batches(
            entries in any_entries(),
            max_record_bytes in 1..400usize,
            id_bits in 0..32u32,
        ) {
            let group = GroupId::new(KeyspaceId(1 << id_bits), PartitionId(1023));
            let replica = ReplicaId(1 << (2 * id_bits));
            let bytes = |entries: &[Entry]| {
                let change = GroupChange::BaseEntries(entries.to_vec());
                GroupRecord { group, replica, change }.encoded_len()
            };
            let batches = GroupRecord::split_entries(group, replica, entries.clone(), max_record_bytes);
            let batches: Vec<_> = batches.collect();
            prop_assert_eq!(batches.concat(), entries);
            for batch in &batches {
                prop_assert!(batch.len() == 1 || bytes(batch) <= max_record_bytes);
            }
            for pair in batches.windows(2) {
                let extended = [&pair[0][..], &pair[1][..1]].concat();
                prop_assert!(bytes(&extended) > max_record_bytes);
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            kind in 1..7_u8,
            bytes in vec(any::<u8>(), 0..64),
        ) {
            let _ = decode_change(&[vec![kind], bytes].concat());
        }
    }

    #[test]
    fn batch_fills_its_record_exactly_when_the_entry_count_needs_another_byte() {
        let group = GroupId::new(KeyspaceId(1), PartitionId(0));
        let replica = ReplicaId(1);
        let entry = Entry { term: Term(1), index: LogIndex(1), payload: Payload::Empty };
        let entries = vec![entry; 128];
        let change = GroupChange::Entries(entries.clone());
        let bytes = GroupRecord { group, replica, change }.encoded_len();
        let lengths = |max_record_bytes| -> Vec<usize> {
            let batches =
                GroupRecord::split_entries(group, replica, entries.clone(), max_record_bytes);
            batches.map(|batch| batch.len()).collect()
        };
        assert_eq!(lengths(bytes), [128]);
        assert_eq!(lengths(bytes - 1), [127, 1]);
    }

    fn decode_change(bytes: &[u8]) -> Result<GroupChange, DecodeError> {
        GroupChange::read(&mut Reader::new(bytes), "GroupRecord.change")
    }

    #[test]
    fn oversized_count_is_rejected_without_allocating() {
        let count = encode_to_vec(&|writer| u32::MAX.write(writer));
        // The bytes before the first count in `Entries`, `Start` and `BaseEntries`.
        for prefix in [&[1][..], &[3, 0, 0], &[6]] {
            let decoded = decode_change(&[prefix, count.as_slice()].concat());
            assert!(matches!(decoded, Err(DecodeError::Missing { .. })), "{prefix:?}");
        }
    }

    #[test]
    fn encoding_of_base_and_entries_is_stable() {
        let hard_state =
            HardState { term: Term(2), voted_for: Some(ReplicaId(3)), commit: LogIndex(4) };
        let start = LogStart {
            position: LogPosition { index: LogIndex(5), term: Term(6) },
            membership: Membership::initial([(ReplicaId(7), NodeId(8))].into()),
            membership_index: LogIndex(9),
        };
        let base = GroupChange::Base { hard_state, start, last: LogIndex(10) };
        let expected = [
            // The kind and the hard state.
            &[5, 2, 1, 3, 4][..],
            // The position, the nodes, the three roles and the membership's index.
            &[5, 6, 1, 7, 8, 0, 0, 0, 0, 0, 0, 0, 1, 7, 0, 0, 9],
            &[10],
        ];
        assert_eq!(encode_to_vec(&|writer| base.write(writer)), expected.concat());

        let payload = Payload::Command(Bytes::from_static(b"c"));
        let entries =
            GroupChange::Entries(vec![Entry { term: Term(2), index: LogIndex(3), payload }]);
        assert_eq!(encode_to_vec(&|writer| entries.write(writer)), [1, 1, 2, 3, 1, 1, b'c']);
    }
}
