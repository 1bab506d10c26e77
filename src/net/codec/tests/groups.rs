//! Proptest strategies and encoding tests for Raft messages.

use coterie_core::cluster::access::KeyPermissions;
use coterie_core::collection::ValueKind;
use coterie_core::load::shares::UserId;
use coterie_core::message::{
    Forward, ForwardReply, GroupMessage, GroupRequest, GroupResponse, RelayMode, SnapshotChunk,
    SnapshotRejection, SnapshotReply,
};
use coterie_core::raft::Witness;
use coterie_core::raft::entry::{Entry, LogPosition, LogStart, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::{
    Append, AppendOutcome, AppendReply, Heartbeat, Message as RaftMessage, Vote,
};
use coterie_core::shard::command::SessionTag;
use coterie_core::shard::cross_shard::{Priority, Reservation, ReservedKeys};
use coterie_core::shard::digest::StateDigest;
use coterie_core::shard::procedure::call::{Call, CallResponse};
use coterie_core::shard::verification::{DigestSample, ReplicaReport, RowCondition};
use coterie_core::shard::{ForwardRejection, SessionError};
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, PartitionId, ReplicaId, Term};

use super::*;

mod malformed;

fn log_position_strategy() -> impl Strategy<Value = LogPosition> {
    any::<(u64, u64)>()
        .prop_map(|(index, term)| LogPosition { index: LogIndex(index), term: Term(term) })
}

/// Generates a Raft membership. Each replica is mapped to a node and has any combination of the
/// roles voter, outgoing voter and learner, possibly none.
fn membership_strategy() -> impl Strategy<Value = Membership> {
    let replica = (any::<u64>(), any::<u64>(), any::<[bool; 3]>());
    prop::collection::vec(replica, 0..6).prop_map(|replicas| {
        let mut membership = Membership::default();
        for (replica, node, [is_voter, is_outgoing, is_learner]) in replicas {
            let replica = ReplicaId(replica);
            membership.nodes.insert(replica, NodeId(node));
            let roles = [
                (is_voter, &mut membership.voters),
                (is_outgoing, &mut membership.outgoing),
                (is_learner, &mut membership.learners),
            ];
            roles.into_iter().filter(|(has, _)| *has).for_each(|(_, role)| {
                role.insert(replica);
            });
        }
        membership
    })
}

fn entry_payload_strategy() -> impl Strategy<Value = Payload> {
    prop_oneof![
        Just(Payload::Empty),
        bytes_strategy().prop_map(Payload::Command),
        membership_strategy().prop_map(Payload::Membership),
    ]
}

/// Generates Raft log entries whose indexes and terms are either close together or arbitrary,
/// because the delta encoding must handle both cases.
fn log_entries_strategy() -> impl Strategy<Value = Vec<Entry>> {
    let position = prop_oneof![(1..9_u64, 1..3_u64).boxed(), (1..=u64::MAX, 1..=u64::MAX).boxed(),];
    prop::collection::vec((position, entry_payload_strategy()), 0..5).prop_map(|entries| {
        let entry =
            |((index, term), payload)| Entry { index: LogIndex(index), term: Term(term), payload };
        entries.into_iter().map(entry).collect()
    })
}

fn raft_append_strategy() -> impl Strategy<Value = Body> {
    (log_position_strategy(), log_entries_strategy(), any::<(u64, u64)>()).prop_map(
        |(previous, entries, (commit, round))| {
            Body::Append(Append { previous, entries, commit: LogIndex(commit), round })
        },
    )
}

fn raft_append_reply_strategy() -> impl Strategy<Value = Body> {
    let rejected = (any::<u64>(), log_position_strategy()).prop_map(|(previous, hint)| {
        AppendOutcome::Rejected { previous: LogIndex(previous), hint }
    });
    let matches = any::<u64>().prop_map(|index| AppendOutcome::Matches(LogIndex(index)));
    (any::<(u64, bool)>(), prop_oneof![matches, rejected]).prop_map(
        |((round, wants_commit_notices), outcome)| {
            Body::AppendReply(AppendReply { round, outcome, wants_commit_notices })
        },
    )
}

fn heartbeat_strategy() -> impl Strategy<Value = Body> {
    any::<([u64; 5], bool)>().prop_map(|(numbers, has_no_lease)| {
        let [commit, round, fresh, confirmed_round, quorum_age_ticks] = numbers;
        let commit = LogIndex(commit);
        let fresh_commit = LogIndex(fresh);
        let beat = Heartbeat {
            commit,
            round,
            fresh_commit,
            confirmed_round,
            quorum_age_ticks,
            has_no_lease,
        };
        Body::Heartbeat(beat)
    })
}

fn raft_body_strategy() -> impl Strategy<Value = Body> {
    prop_oneof![
        raft_append_strategy(),
        raft_append_reply_strategy(),
        heartbeat_strategy(),
        any::<(u64, u64)>()
            .prop_map(|(round, last)| Body::HeartbeatReply { round, last: LogIndex(last) }),
        (log_position_strategy(), any::<(bool, bool)>()).prop_map(
            |(last, (pre_vote, transfer))| { Body::Vote(Vote { last, pre_vote, transfer }) }
        ),
        any::<(bool, bool)>().prop_map(|(pre_vote, granted)| Body::VoteReply { pre_vote, granted }),
        any::<bool>().prop_map(|manual| Body::TimeoutNow { manual }),
    ]
}

/// Maps any number to a valid group ID.
fn group_from_number(number: u16) -> GroupId {
    GroupId::new(KeyspaceId(u32::from(number / 1024) + 1), PartitionId(number % 1024))
}

fn raft_message(group: u16, [from, to, term]: [u64; 3], body: Body) -> Message {
    let from = ReplicaId(from);
    let to = ReplicaId(to);
    let term = Term(term);
    Message::Group(GroupMessage {
        group: group_from_number(group),
        message: RaftMessage { from, to, term, body },
    })
}

pub(super) fn raft_message_strategy() -> impl Strategy<Value = Message> {
    (any::<u16>(), any::<[u64; 3]>(), raft_body_strategy())
        .prop_map(|(group, numbers, body)| raft_message(group, numbers, body))
}

fn consistency_strategy() -> impl Strategy<Value = Consistency> {
    prop_oneof![
        Just(Consistency::Linearizable),
        Just(Consistency::Lease),
        any::<u32>().prop_map(|micros| Consistency::Stale {
            max_staleness: Duration::from_micros(u64::from(micros)),
        }),
    ]
}

pub(super) fn forwarded_request_strategy() -> impl Strategy<Value = Message> {
    let user = || any::<u64>().prop_map(UserId);
    let read = (any::<u32>(), bytes_strategy(), consistency_strategy(), user()).prop_map(
        |(keyspace, key, consistency, user)| GroupRequest::Read {
            keyspace: KeyspaceId(keyspace),
            key: Key::from(key),
            consistency,
            user,
        },
    );
    let list = (any::<u32>(), listing::list_range_strategy(), consistency_strategy(), user())
        .prop_map(|(keyspace, range, consistency, user)| GroupRequest::List {
            keyspace: KeyspaceId(keyspace),
            range: Box::new(range),
            consistency,
            user,
        });
    let read_set = (bytes_strategy(), any::<[u8; 16]>(), consistency_strategy(), user()).prop_map(
        |(key, id, consistency, user)| GroupRequest::ReadSet {
            key: Key::from(key),
            id: Box::new(coterie_core::collection::header::CollectionId(id)),
            consistency,
            user,
        },
    );
    let request = prop_oneof![
        (bytes_strategy(), any::<u64>())
            .prop_map(|(command, user)| GroupRequest::Propose(command, UserId(user))),
        Just(GroupRequest::Digests),
        call_strategy().prop_map(|call| GroupRequest::Call(Box::new(call))),
        any::<u64>().prop_map(|request| GroupRequest::Cancel(RequestId(request))),
        read,
        read_set,
        lock_queue_request_strategy(),
        list,
        watch::watch_request_strategy()
    ];
    (any::<(u64, u16, u32)>(), request).prop_map(|((request, group, time_left_us), ask)| {
        Message::Forward(Forward {
            request: RequestId(request),
            group: group_from_number(group),
            time_left: Duration::from_micros(u64::from(time_left_us)),
            operation: ask,
            relay: match time_left_us % 3 {
                0 => RelayMode::Direct,
                1 => RelayMode::ToAnyLeader,
                _ => RelayMode::ToLeader(NodeId(request)),
            },
            witness: (time_left_us % 2 == 1)
                .then_some(Witness { replica: ReplicaId(request), term: Term(group.into()) }),
        })
    })
}

fn lock_queue_request_strategy() -> impl Strategy<Value = GroupRequest> {
    let priority = || any::<[u64; 2]>().prop_map(|[since_ms, nonce]| Priority { since_ms, nonce });
    let keys = prop_oneof![
        prop::collection::btree_map(bytes_strategy().prop_map(Key::from), any::<bool>(), 0..3)
            .prop_map(ReservedKeys::Keys),
        listing::list_range_strategy().prop_map(|range| ReservedKeys::Range(range.keys)),
    ];
    let reserve = (priority(), keys, any::<bool>(), any::<u64>().prop_map(UserId)).prop_map(
        |(priority, keys, will_prepare, user)| {
            GroupRequest::Reserve(Box::new(Reservation { priority, keys, will_prepare, user }))
        },
    );
    prop_oneof![reserve, priority().prop_map(GroupRequest::Release)]
}

fn session_tag_strategy() -> impl Strategy<Value = SessionTag> {
    any::<[u64; 4]>().prop_map(|[client, started_ms, sequence, acknowledged]| SessionTag {
        client: coterie_core::types::ClientId(client),
        started_ms,
        sequence,
        acknowledged,
        request: None,
    })
}

fn call_strategy() -> impl Strategy<Value = Call> {
    let prefixes = || prop::collection::vec(bytes_strategy().prop_map(Key::from), 0..3);
    let permissions = prop_oneof![
        Just(KeyPermissions::All),
        Just(KeyPermissions::ReadAll),
        (prefixes(), prefixes()).prop_map(|(read, write)| KeyPermissions::Prefixes { read, write }),
    ];
    let session = prop::option::of(session_tag_strategy());
    (any::<(u8, bool, u32, u32)>(), bytes_strategy(), permissions, session).prop_map(
        |((procedure, is_retry, wait_us, left_us), input, permissions, session)| Call {
            procedure: coterie_core::shard::procedure::ProcedureId(procedure),
            input,
            permissions,
            user: UserId(u64::from(wait_us) * u64::from(left_us)),
            session,
            is_retry,
            max_wait: Duration::from_micros(u64::from(wait_us)),
            time_left: Duration::from_micros(u64::from(left_us)),
        },
    )
}

fn call_response_strategy() -> impl Strategy<Value = CallResponse> {
    prop_oneof![
        (bytes_strategy(), any::<bool>())
            .prop_map(|(reply, is_logged)| CallResponse::Replied { reply, is_logged }),
        any::<[u64; 2]>().prop_map(|[sequence, usable_start_ms]| {
            CallResponse::SessionRejected(SessionError::Unknown { sequence, usable_start_ms })
        }),
        Just(CallResponse::ReplyDiscarded),
        bytes_strategy().prop_map(|key| CallResponse::Locked(Key::from(key))),
        Just(CallResponse::Failed),
    ]
}

fn forward_rejection_strategy() -> impl Strategy<Value = ForwardRejection> {
    prop_oneof![
        any::<Option<u64>>()
            .prop_map(|leader| ForwardRejection::NotLeader { leader: leader.map(NodeId) }),
        Just(ForwardRejection::NotReplica),
        Just(ForwardRejection::Overloaded),
        Just(ForwardRejection::Expired),
        Just(ForwardRejection::Unknown),
        Just(ForwardRejection::Storage),
        Just(ForwardRejection::TimeUnconfirmed),
        Just(ForwardRejection::ResponseDropped),
        Just(ForwardRejection::DiskFull),
        Just(ForwardRejection::QuotaExceeded),
        Just(ForwardRejection::EvictionBehind),
        Just(ForwardRejection::Restricted(
            coterie_core::cluster::system::lifecycle::Access::Sealed
        )),
        Just(ForwardRejection::NotServing),
    ]
}

fn replica_report_strategy() -> impl Strategy<Value = ReplicaReport> {
    let sample = any::<[u64; 3]>().prop_map(|[index, hash, rows]| DigestSample {
        index: LogIndex(index),
        digest: StateDigest { hash, rows, keys: rows / 2, expiring: rows / 4, bytes: !rows },
    });
    let condition = prop::sample::select(RowCondition::ALL.to_vec());
    (any::<u64>().prop_map(ReplicaId), condition, prop::collection::vec(sample, 0..3))
        .prop_map(|(replica, condition, samples)| ReplicaReport { replica, condition, samples })
}

pub(super) fn forward_reply_strategy() -> impl Strategy<Value = Message> {
    let read = (prop::option::of(record_strategy()), any::<(u64, u64)>()).prop_map(
        |(record, (applied, revision))| GroupResponse::Read {
            record,
            applied: LogIndex(applied),
            revision: coterie_core::types::Revision(revision),
        },
    );
    let outcome = prop_oneof![
        bytes_strategy().prop_map(|result| Ok(GroupResponse::Proposed(result))),
        read.prop_map(Ok),
        (
            listing::list_page_strategy(),
            prop::collection::btree_map(
                bytes_strategy().prop_map(Key::from),
                prop::sample::select(&ValueKind::ALL[..]),
                0..3
            )
        )
            .prop_map(|(page, kinds)| Ok(GroupResponse::Listed { page, kinds })),
        watch::watch_page_strategy().prop_map(|page| Ok(GroupResponse::Watched(page))),
        replica_report_strategy().prop_map(|report| Ok(GroupResponse::Digests(report))),
        Just(Ok(GroupResponse::Done)),
        call_response_strategy().prop_map(|response| Ok(GroupResponse::Called(response))),
        forward_rejection_strategy().prop_map(Err),
    ];
    (any::<u64>(), outcome).prop_map(|(request, outcome)| {
        Message::ForwardReply(ForwardReply { request: RequestId(request), outcome })
    })
}

fn snapshot_row_strategy() -> impl Strategy<Value = Row> {
    (any::<u32>(), bytes_strategy(), record_strategy()).prop_map(|(keyspace, key, record)| Row {
        keyspace: KeyspaceId(keyspace),
        key: Key::from(key),
        record,
    })
}

fn log_start_strategy() -> impl Strategy<Value = Box<LogStart>> {
    (log_position_strategy(), membership_strategy(), any::<u64>()).prop_map(
        |(position, membership, index)| {
            Box::new(LogStart { position, membership, membership_index: LogIndex(index) })
        },
    )
}

pub(super) fn snapshot_chunk_strategy() -> impl Strategy<Value = Message> {
    let numbers = any::<(u16, [u64; 4], u32, u32)>();
    (
        numbers,
        prop::option::of(log_start_strategy()),
        prop::collection::vec(snapshot_row_strategy(), 0..4),
    )
        .prop_map(
            |((group, [to, from, transfer, log_start], number, checksum), start, rows)| {
                Message::Snapshot(SnapshotChunk {
                    group: group_from_number(group),
                    to: ReplicaId(to),
                    from: ReplicaId(from),
                    transfer,
                    number,
                    log_start: LogIndex(log_start),
                    last: start.is_some(),
                    start,
                    rows,
                    checksum,
                })
            },
        )
}

pub(super) fn snapshot_reply_strategy() -> impl Strategy<Value = Message> {
    let outcome = prop::sample::select(vec![
        Ok(()),
        Err(SnapshotRejection::ChecksumMismatch),
        Err(SnapshotRejection::NotNeeded),
        Err(SnapshotRejection::Storage),
        Err(SnapshotRejection::Overloaded),
    ]);
    (any::<(u16, [u64; 3], u32)>(), outcome).prop_map(
        |((group, [to, from, transfer], next), outcome)| {
            let group = group_from_number(group);
            let to = ReplicaId(to);
            let from = ReplicaId(from);
            Message::SnapshotReply(SnapshotReply { group, to, from, transfer, next, outcome })
        },
    )
}

/// Returns the number of bytes by which each additional message enlarges an encoded frame.
fn encoded_bytes_per_message(message: impl Fn(u16) -> Message) -> usize {
    let length = |count| encode((0..count).map(&message)).messages.len();
    (length(228) - length(128)) / 100
}

#[test]
fn encoded_raft_heartbeat_takes_sixteen_bytes() {
    let commit = LogIndex(100_000);
    let beat = Heartbeat {
        commit,
        round: 10_000,
        fresh_commit: commit,
        confirmed_round: 10_000,
        quorum_age_ticks: 1,
        has_no_lease: false,
    };
    let reply = Body::HeartbeatReply { round: 10_000, last: commit };
    assert_eq!(
        encoded_bytes_per_message(|group| raft_message(group, [1, 2, 7], Body::Heartbeat(beat))),
        16
    );
    assert_eq!(
        encoded_bytes_per_message(|group| raft_message(group, [2, 1, 7], reply.clone())),
        13
    );
}

#[test]
fn raft_entry_encoding_overhead_is_four_bytes() {
    let entry = |index: u16| Entry {
        term: Term(1_000),
        index: LogIndex(1_000_001 + u64::from(index)),
        payload: Payload::Command(Bytes::from_static(&[7; 100])),
    };
    let previous = LogPosition { index: LogIndex(1_000_000), term: Term(1_000) };
    let length = |count: u16| {
        let entries = (0..count).map(entry).collect();
        let append = Append { previous, entries, commit: LogIndex(1), round: 1 };
        encode([raft_message(1, [1, 2, 1_000], Body::Append(append))]).messages.len()
    };
    assert_eq!(length(201) - length(200), 104);
}

/// A decoded Raft command must be a copy. The Raft log retains commands, so a slice of the frame's
/// buffer would keep the whole frame in memory.
#[test]
fn commands_are_copied_out_of_the_frame() {
    let command = Bytes::from(vec![7; 1000]);
    let payload = Payload::Command(command.clone());
    let entries = vec![Entry { term: Term(1), index: LogIndex(1), payload }];
    let previous = LogPosition::default();
    let append = Append { previous, entries, commit: LogIndex(0), round: 0 };
    let frame = encode(std::iter::once(raft_message(1, [1, 2, 1], Body::Append(append))));
    let decoded = decode(&frame).unwrap().remove(0);
    let Message::Group(GroupMessage { message: RaftMessage { body, .. }, .. }) = decoded else {
        panic!("expected a Raft message");
    };
    let Body::Append(append) = body else { panic!("expected an append") };
    let Payload::Command(copy) = &append.entries[0].payload else { panic!("expected a command") };
    assert_eq!(copy, &command);
    assert!(!frame.messages.as_ptr_range().contains(&copy.as_ptr()));
}
