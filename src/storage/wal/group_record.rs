//! Records of Raft groups in the log, and their bytes.
//!
//! Every record names its replica. Numbers of replicas are never reused, so the records of an
//! earlier replica of the group can be told from those of the present one.

use bytes::Buf;

use crate::protocol::raft::entry::{Entry, HardState, LogPosition, LogStart, Payload};
use crate::protocol::raft::membership::Membership;
use crate::storage::wal::encoding::{
    RecordError, Sink, counted, put_bytes, put_count, take_bytes, take_list,
};
use crate::types::{GroupId, LogIndex, NodeId, ReplicaId, Term};

/// One change of what a replica of a group must remember.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRecord {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub change: GroupChange,
}

/// The changes that there are. Entries are without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// The entries replace everything from the index of the first one on.
    Entries(Vec<Entry>),
    HardState(HardState),
    /// The log begins here from now on: entries up to there go, and all of them if the position is
    /// not that of one of them.
    Start(LogStart),
    /// The replica is gone, and what it remembered with it.
    Removed,
    /// The log is this as it stands, with the entries that [`GroupChange::Carried`] tells next.
    /// Without entries it is the first record of a new replica. For a log that is known it says
    /// nothing new, and lets go of older records.
    Standing {
        hard_state: HardState,
        start: LogStart,
        /// The last entry; that of the start if there is none.
        last: LogIndex,
    },
    /// The next entries of the log that stands so.
    Carried(Vec<Entry>),
}

/// The kinds of records that are a group's; never reused.
const KIND_ENTRIES: u8 = 16;
const KIND_HARD_STATE: u8 = 17;
const KIND_START: u8 = 18;
const KIND_REMOVED: u8 = 19;
const KIND_STANDING: u8 = 20;
const KIND_CARRIED: u8 = 21;

const TAG_EMPTY: u8 = 0;
const TAG_COMMAND: u8 = 1;
const TAG_MEMBERSHIP: u8 = 2;

const TAG_NO_VOTE: u8 = 0;
const TAG_VOTE: u8 = 1;

/// Kind, group, replica, and how many entries there are.
const ENTRIES_HEAD_BYTES: usize = 1 + 2 + 8 + 4;

impl GroupRecord {
    /// The first record of a replica that has no entries yet.
    pub fn founding(
        group: GroupId,
        replica: ReplicaId,
        hard_state: HardState,
        start: LogStart,
    ) -> GroupRecord {
        let last = start.position.index;
        let change = GroupChange::Standing { hard_state, start, last };
        GroupRecord { group, replica, change }
    }

    /// The last record of a replica.
    pub fn removed(group: GroupId, replica: ReplicaId) -> GroupRecord {
        GroupRecord { group, replica, change: GroupChange::Removed }
    }

    /// Cuts entries into parts whose records have at most `record_bytes_max` bytes each, unless a
    /// single entry takes more.
    pub fn cut(
        entries: impl IntoIterator<Item = Entry>,
        record_bytes_max: usize,
    ) -> Vec<Vec<Entry>> {
        let mut parts: Vec<Vec<Entry>> = Vec::new();
        let mut bytes = 0;
        for entry in entries {
            let entry_bytes = counted(|out| encode_entry(&entry, out));
            bytes += entry_bytes;
            match parts.last_mut() {
                Some(part) if bytes <= record_bytes_max => part.push(entry),
                _ => {
                    bytes = ENTRIES_HEAD_BYTES + entry_bytes;
                    parts.push(vec![entry]);
                }
            }
        }
        parts
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        counted(|out| self.encode(out))
    }

    pub(super) fn encode(&self, out: &mut impl Sink) {
        out.put(&[match self.change {
            GroupChange::Entries(_) => KIND_ENTRIES,
            GroupChange::HardState(_) => KIND_HARD_STATE,
            GroupChange::Start(_) => KIND_START,
            GroupChange::Removed => KIND_REMOVED,
            GroupChange::Standing { .. } => KIND_STANDING,
            GroupChange::Carried(_) => KIND_CARRIED,
        }]);
        out.put(&self.group.0.to_le_bytes());
        out.put(&self.replica.0.to_le_bytes());
        match &self.change {
            GroupChange::Entries(entries) | GroupChange::Carried(entries) => {
                put_count(entries.len(), out);
                entries.iter().for_each(|entry| encode_entry(entry, out));
            }
            GroupChange::HardState(hard_state) => encode_hard_state(hard_state, out),
            GroupChange::Start(start) => encode_start(start, out),
            GroupChange::Removed => {}
            GroupChange::Standing { hard_state, start, last } => {
                encode_hard_state(hard_state, out);
                encode_start(start, out);
                out.put(&last.0.to_le_bytes());
            }
        }
    }

    /// Takes what follows the byte of kind off the front of `bytes`.
    pub(super) fn decode(kind: u8, bytes: &mut &[u8]) -> Result<GroupRecord, RecordError> {
        if !(KIND_ENTRIES..=KIND_CARRIED).contains(&kind) {
            return Err(RecordError::UnknownKind { kind });
        }
        let group = GroupId(bytes.try_get_u16_le()?);
        let replica = ReplicaId(bytes.try_get_u64_le()?);
        let change = match kind {
            KIND_ENTRIES => GroupChange::Entries(take_list(bytes, decode_entry)?),
            KIND_HARD_STATE => GroupChange::HardState(decode_hard_state(bytes)?),
            KIND_START => GroupChange::Start(decode_start(bytes)?),
            KIND_REMOVED => GroupChange::Removed,
            KIND_STANDING => GroupChange::Standing {
                hard_state: decode_hard_state(bytes)?,
                start: decode_start(bytes)?,
                last: LogIndex(bytes.try_get_u64_le()?),
            },
            _ => GroupChange::Carried(take_list(bytes, decode_entry)?),
        };
        Ok(GroupRecord { group, replica, change })
    }
}

fn encode_entry(entry: &Entry, out: &mut impl Sink) {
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

fn decode_entry(bytes: &mut &[u8]) -> Result<Entry, RecordError> {
    let term = Term(bytes.try_get_u64_le()?);
    let index = LogIndex(bytes.try_get_u64_le()?);
    let payload = match bytes.try_get_u8()? {
        TAG_EMPTY => Payload::Empty,
        TAG_COMMAND => Payload::Command(take_bytes(bytes)?),
        TAG_MEMBERSHIP => Payload::Membership(decode_membership(bytes)?),
        _ => return Err(RecordError::Malformed { reason: "no payload of an entry" }),
    };
    Ok(Entry { term, index, payload })
}

fn encode_hard_state(hard_state: &HardState, out: &mut impl Sink) {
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

fn decode_hard_state(bytes: &mut &[u8]) -> Result<HardState, RecordError> {
    let term = Term(bytes.try_get_u64_le()?);
    let commit = LogIndex(bytes.try_get_u64_le()?);
    let voted_for = match bytes.try_get_u8()? {
        TAG_NO_VOTE => None,
        TAG_VOTE => Some(ReplicaId(bytes.try_get_u64_le()?)),
        _ => return Err(RecordError::Malformed { reason: "neither a vote nor none" }),
    };
    Ok(HardState { term, voted_for, commit })
}

fn encode_start(start: &LogStart, out: &mut impl Sink) {
    out.put(&start.position.index.0.to_le_bytes());
    out.put(&start.position.term.0.to_le_bytes());
    out.put(&start.membership_index.0.to_le_bytes());
    encode_membership(&start.membership, out);
}

fn decode_start(bytes: &mut &[u8]) -> Result<LogStart, RecordError> {
    let index = LogIndex(bytes.try_get_u64_le()?);
    let term = Term(bytes.try_get_u64_le()?);
    let membership_index = LogIndex(bytes.try_get_u64_le()?);
    let membership = decode_membership(bytes)?;
    Ok(LogStart { position: LogPosition { index, term }, membership, membership_index })
}

fn encode_membership(membership: &Membership, out: &mut impl Sink) {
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

fn decode_membership(bytes: &mut &[u8]) -> Result<Membership, RecordError> {
    let replica = |bytes: &mut &[u8]| Ok(ReplicaId(bytes.try_get_u64_le()?));
    Ok(Membership {
        voters: take_list(bytes, replica)?,
        outgoing: take_list(bytes, replica)?,
        learners: take_list(bytes, replica)?,
        nodes: take_list(bytes, |bytes| Ok((replica(bytes)?, NodeId(bytes.try_get_u64_le()?))))?,
    })
}

#[cfg(test)]
pub(super) mod tests {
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

    fn any_start() -> impl Strategy<Value = LogStart> {
        (any::<[u64; 3]>(), any_membership()).prop_map(|([index, term, at], membership)| LogStart {
            position: LogPosition { index: LogIndex(index), term: Term(term) },
            membership,
            membership_index: LogIndex(at),
        })
    }

    /// A record of a group, of any kind.
    pub(in super::super) fn any_group_record() -> impl Strategy<Value = GroupRecord> {
        let parts = (any_entries(), any_hard_state(), any_start(), any::<u64>());
        (0..6, any::<u16>(), any::<u64>(), parts).prop_map(|(kind, group, replica, parts)| {
            let group = GroupId(group);
            let replica = ReplicaId(replica);
            let (entries, hard_state, start, last) = parts;
            let change = match kind {
                0 => GroupChange::Entries(entries),
                1 => GroupChange::HardState(hard_state),
                2 => GroupChange::Start(start),
                3 => GroupChange::Removed,
                4 => GroupChange::Standing { hard_state, start, last: LogIndex(last) },
                _ => GroupChange::Carried(entries),
            };
            GroupRecord { group, replica, change }
        })
    }

    proptest! {
        #[test]
        fn an_entry_takes_the_bytes_that_are_counted(entries in any_entries()) {
            for entry in entries {
                let mut bytes = Vec::new();
                encode_entry(&entry, &mut bytes);
                prop_assert_eq!(bytes.len(), counted(|out| encode_entry(&entry, out)));
            }
        }

        #[test]
        fn entries_are_cut_no_finer_than_they_must_be(
            entries in any_entries(),
            record_bytes_max in 1..400usize,
        ) {
            let group = GroupId(1);
            let replica = ReplicaId(1);
            let bytes = |entries: &[Entry]| {
                let change = GroupChange::Carried(entries.to_vec());
                GroupRecord { group, replica, change }.encoded_bytes()
            };
            let parts = GroupRecord::cut(entries.clone(), record_bytes_max);
            prop_assert_eq!(parts.concat(), entries);
            for part in &parts {
                prop_assert!(part.len() == 1 || bytes(part) <= record_bytes_max);
            }
            for pair in parts.windows(2) {
                prop_assert!(bytes(&[&pair[0][..], &pair[1][..1]].concat()) > record_bytes_max);
            }
        }

        #[test]
        fn no_bytes_of_a_group_panic(kind in 16u8..22, bytes in vec(any::<u8>(), 0..64)) {
            let _ = GroupRecord::decode(kind, &mut &bytes[..]);
        }
    }

    #[test]
    fn counts_beyond_the_bytes_are_malformed_and_take_no_memory() {
        for kind in [KIND_ENTRIES, KIND_START, KIND_CARRIED] {
            let bytes = [0xff; 200];
            let decoded = GroupRecord::decode(kind, &mut &bytes[..]);
            assert!(matches!(decoded, Err(RecordError::Malformed { .. })), "kind {kind}");
        }
    }
}
