use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::message::{
    CrdtUpdate, CrdtUpdateReply, OpaqueMessage, RangeDigest, Read, ReadMode, ReadReply,
    RecordOrVersion, ReplicaReadResult, ReplicaRejection, RequestId, Scan, ScanPage, ScanReply,
    SnapshotRejection, TrafficClass, VersionRank, Write,
};
use coterie_core::raft::message::Body;
use coterie_core::types::tampering::any_tampered_copy;
use coterie_core::types::{
    Epoch, Expiry, Incarnation, Key, KeyspaceId, NodeId, PartitionId, Record, Row, Timestamp,
    Version,
};
use coterie_core::version::dvv::Siblings;
use coterie_core::version::merging::CrdtChange;
use proptest::prelude::*;
use prost::Message as _;

use super::*;

mod groups;
mod listing;
mod tree;
mod watch;

fn bytes_strategy() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn version_strategy() -> impl Strategy<Value = Version> {
    any::<(u64, u64)>().prop_map(|(timestamp, incarnation)| Version {
        timestamp: Timestamp(timestamp),
        incarnation: Incarnation(incarnation),
    })
}

fn record_strategy() -> impl Strategy<Value = Record> {
    let expires_at = prop::option::of(any::<u64>().prop_map(Expiry));
    (version_strategy(), prop::option::of(bytes_strategy()), expires_at)
        .prop_map(|(version, value, expires_at)| Record { version, value, expires_at })
}

fn rejection_strategy() -> impl Strategy<Value = ReplicaRejection> {
    prop::sample::select(ReplicaRejection::ALL.to_vec())
}

fn write_request_strategy() -> impl Strategy<Value = Message> {
    let ids = any::<(u64, u32, Option<u64>, u32, u64)>();
    let class = prop::sample::select(TrafficClass::ALL.to_vec());
    let seen = prop::option::of(version_strategy());
    (ids, bytes_strategy(), record_strategy(), class, seen).prop_map(
        |(ids, key, record, class, seen)| {
            let (request, keyspace, hint_for, time_left_us, epoch) = ids;
            let row = Row { keyspace: KeyspaceId(keyspace), key: Key(key), record };
            Message::Write(Write {
                request: RequestId(request),
                row,
                epoch: Epoch(epoch),
                hint_for: hint_for.map(NodeId),
                seen,
                class,
                time_left: Duration::from_micros(u64::from(time_left_us)),
            })
        },
    )
}

fn write_reply_strategy() -> impl Strategy<Value = Message> {
    let rank = prop_oneof![
        Just(VersionRank::Newest),
        Just(VersionRank::Unknown),
        version_strategy().prop_map(VersionRank::SupersededBy)
    ];
    let stored = (prop::option::of(version_strategy()), rank)
        .prop_map(|(conflict, rank)| WriteAck { conflict, rank });
    let outcome = prop_oneof![stored.prop_map(Ok), rejection_strategy().prop_map(Err)];
    (any::<u64>(), outcome).prop_map(|(request, outcome)| {
        Message::WriteReply(WriteReply { request: RequestId(request), outcome })
    })
}

fn crdt_change_strategy() -> impl Strategy<Value = CrdtChange> {
    let set = || prop::collection::btree_set(bytes_strategy(), 0..3);
    prop_oneof![
        Just(CrdtChange::Delete),
        bytes_strategy().prop_map(CrdtChange::Put),
        any::<i64>().prop_map(CrdtChange::Add),
        (set(), set()).prop_map(|(added, removed)| CrdtChange::Elements { added, removed }),
    ]
}

fn crdt_update_strategy() -> impl Strategy<Value = Message> {
    let dots = prop::collection::vec(any::<(u32, u8)>(), 0..4);
    let context = dots.prop_map(|dots| {
        let mut row = Siblings::default();
        for (index, (low_bits, incarnation)) in dots.into_iter().enumerate() {
            let timestamp = Timestamp((index as u64 + 1) << 32 | u64::from(low_bits));
            let dot = Version { timestamp, incarnation: Incarnation(u64::from(incarnation)) };
            row = row.with_write(dot, None, &row.context()).unwrap();
        }
        row.context()
    });
    let payload = (crdt_change_strategy(), prop::option::of(context));
    (any::<(u64, u32, u32)>(), bytes_strategy(), payload).prop_map(
        |(ids, key, (change, context))| {
            let (request, keyspace, time_left_us) = ids;
            Message::CrdtUpdate(CrdtUpdate {
                request: RequestId(request),
                keyspace: KeyspaceId(keyspace),
                key: Key(key),
                change,
                context,
                epoch: Epoch(request ^ 1),
                time_left: Duration::from_micros(u64::from(time_left_us)),
            })
        },
    )
}

fn crdt_update_reply_strategy() -> impl Strategy<Value = Message> {
    let outcome = prop_oneof![record_strategy().prop_map(Ok), rejection_strategy().prop_map(Err)];
    (any::<u64>(), outcome).prop_map(|(request, outcome)| {
        Message::CrdtUpdateReply(CrdtUpdateReply { request: RequestId(request), outcome })
    })
}

fn read_request_strategy() -> impl Strategy<Value = Message> {
    (any::<(u64, u32, bool, u32)>(), bytes_strategy()).prop_map(
        |((request, keyspace, value, time_left_us), key)| {
            Message::Read(Read {
                request: RequestId(request),
                keyspace: KeyspaceId(keyspace),
                key: Key(key),
                mode: if value { ReadMode::Value } else { ReadMode::Version },
                epoch: Epoch(u64::from(time_left_us) + 1),
                time_left: Duration::from_micros(u64::from(time_left_us)),
            })
        },
    )
}

fn record_or_version_strategy() -> impl Strategy<Value = RecordOrVersion> {
    prop_oneof![
        record_strategy().prop_map(RecordOrVersion::Record),
        version_strategy().prop_map(RecordOrVersion::Version)
    ]
}

fn read_reply_strategy() -> impl Strategy<Value = Message> {
    let found = (prop::option::of(record_or_version_strategy()), any::<bool>())
        .prop_map(|(record, complete)| ReplicaReadResult { record, complete });
    let outcome = prop_oneof![3 => found.prop_map(Ok), 1 => rejection_strategy().prop_map(Err)];
    (any::<u64>(), outcome).prop_map(|(request, outcome)| {
        Message::ReadReply(ReadReply { request: RequestId(request), outcome })
    })
}

fn scan_request_strategy() -> impl Strategy<Value = Message> {
    let up_to = prop::option::of(bytes_strategy().prop_map(Key));
    let compare = (up_to, any::<u64>()).prop_map(|(up_to, digest)| RangeDigest { up_to, digest });
    let bounds = (prop::option::of(bytes_strategy()), prop::option::of(compare));
    (any::<(u64, u32, u16, u32)>(), bounds).prop_map(
        |((request, keyspace, partition, max_page_bytes), (after, compare))| {
            Message::Scan(Scan {
                request: RequestId(request),
                keyspace: KeyspaceId(keyspace),
                partition: PartitionId(partition),
                after: after.map(Key),
                max_page_bytes,
                epoch: Epoch(request ^ 1),
                compare,
            })
        },
    )
}

fn scan_reply_strategy() -> impl Strategy<Value = Message> {
    let rows = prop::collection::vec((bytes_strategy().prop_map(Key), record_strategy()), 0..4);
    let corrupt = prop::collection::vec(bytes_strategy().prop_map(Key), 0..3);
    let page = (rows, corrupt, any::<(bool, bool)>()).prop_map(|(rows, corrupt, (done, same))| {
        ScanPage { rows, done, same, corrupt_keys: corrupt }
    });
    let outcome = prop_oneof![3 => page.prop_map(Ok), 1 => rejection_strategy().prop_map(Err)];
    (any::<u64>(), outcome).prop_map(|(request, outcome)| {
        let complete = request % 2 == 0;
        let request = RequestId(request);
        Message::ScanReply(ScanReply { request, outcome, complete })
    })
}

fn backup_or_report_message_strategy() -> impl Strategy<Value = Message> {
    let kinds =
        [Message::BackupTask, Message::BackupTaskReply, Message::Report, Message::ReportReply];
    (any::<u64>(), 0..kinds.len(), bytes_strategy()).prop_map(move |(request, kind, body)| {
        kinds[kind](OpaqueMessage { request: RequestId(request), body })
    })
}

fn trace_message_strategy() -> impl Strategy<Value = Message> {
    any::<(u64, [u64; 2], u64)>().prop_map(|(request, trace, span)| {
        Message::Trace(RequestId(request), TraceParent { trace, span, sampled: true })
    })
}

fn message_strategy() -> impl Strategy<Value = Message> {
    prop_oneof![
        write_request_strategy(),
        write_reply_strategy(),
        crdt_update_strategy(),
        crdt_update_reply_strategy(),
        read_request_strategy(),
        read_reply_strategy(),
        scan_request_strategy(),
        scan_reply_strategy(),
        listing::list_request_strategy(),
        listing::list_reply_strategy(),
        groups::raft_message_strategy(),
        groups::forwarded_request_strategy(),
        groups::forward_reply_strategy(),
        groups::snapshot_chunk_strategy(),
        groups::snapshot_reply_strategy(),
        tree::merkle_tree_request_strategy(),
        tree::merkle_tree_reply_strategy(),
        backup_or_report_message_strategy(),
        trace_message_strategy(),
    ]
}

/// Returns a label that distinguishes messages that belong to the same `Message` variant but are
/// stored in different fields of a frame, such as heartbeats and other Raft messages. The label is
/// empty if no distinction is needed.
fn frame_field_label(message: &Message) -> &'static str {
    match message {
        Message::WriteReply(WriteReply { outcome: Ok(stored), .. }) => match *stored {
            WriteAck { conflict: None, rank: VersionRank::Newest } => "acknowledgement",
            _ => "version met",
        },
        Message::Group(group) => match group.message.body {
            Body::Heartbeat(_) => "heartbeat",
            Body::HeartbeatReply { .. } => "heartbeat reply",
            _ => "",
        },
        _ => "",
    }
}

/// Groups messages by the frame field in which they are encoded. A frame preserves order only
/// within such a group.
fn group_by_kind(messages: &[Message]) -> BTreeMap<String, Vec<Message>> {
    let mut kinds: BTreeMap<String, Vec<Message>> = BTreeMap::new();
    for message in messages {
        let kind = format!("{:?} {}", discriminant(message), frame_field_label(message));
        kinds.entry(kind).or_default().push(message.clone());
    }
    kinds
}

fn encode_then_decode(messages: Vec<Message>) -> Vec<Message> {
    let bytes = encode(messages.into_iter()).encode_to_vec();
    decode(wire::Frame::decode(bytes.as_slice()).unwrap()).unwrap()
}

proptest! {
    #[test]
    fn frame_round_trip_preserves_order_of_messages_of_the_same_kind(
        messages in prop::collection::vec(message_strategy(), 0..24),
    ) {
        let decoded = encode_then_decode(messages.clone());
        prop_assert_eq!(group_by_kind(&decoded), group_by_kind(&messages));
        prop_assert_eq!(decoded.len(), messages.len());
    }

    #[test]
    fn corrupt_frames_do_not_panic(
        bytes in prop::collection::vec(message_strategy(), 1..8)
            .prop_flat_map(|sent| any_tampered_copy(encode(sent.into_iter()).encode_to_vec())),
    ) {
        if let Ok(frame) = wire::Frame::decode(bytes.as_slice()) {
            let _ = decode(frame);
        }
    }
}

#[test]
fn every_replica_rejection_survives_encoding_and_decoding() {
    for rejection in ReplicaRejection::ALL {
        let reply = WriteReply { request: RequestId(7), outcome: Err(rejection) };
        assert_eq!(
            encode_then_decode(vec![Message::WriteReply(reply.clone())]),
            [Message::WriteReply(reply)]
        );
    }
}

#[test]
fn rust_enum_discriminants_match_the_protobuf_enums() {
    let normalize = |name: &str| name.replace('_', "").to_lowercase();
    for value in ReplicaRejection::ALL {
        let name = wire::RejectReason::try_from(value as i32).unwrap().as_str_name();
        assert_eq!(normalize(name), normalize(&format!("RejectReason{value:?}")));
    }
    for value in SnapshotRejection::ALL {
        let name = wire::SnapshotRejection::try_from(value as i32).unwrap().as_str_name();
        assert_eq!(normalize(name), normalize(&format!("SnapshotRejection{value:?}")));
    }
    for value in TrafficClass::ALL {
        let name = wire::Class::try_from(value as i32).unwrap().as_str_name();
        assert_eq!(normalize(name), normalize(&format!("Class{value:?}")));
    }
}

/// Golden frames of protocol version 1, one message per line. Each line contains the frame in hex,
/// followed by the numbers that appear in the decoded message's `Debug` output, in field order.
const GOLDEN_FRAMES: &str = include_str!("tests/golden-frames.txt");

#[test]
fn golden_frames_round_trip_unchanged() {
    for line in GOLDEN_FRAMES.lines() {
        let (hex, expected) = line.split_once(' ').unwrap_or((line, ""));
        let byte = |index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let messages = decode(wire::Frame::decode(bytes.as_slice()).unwrap()).unwrap();
        let debug = format!("{messages:?}");
        let numbers =
            debug.split(|value: char| !value.is_ascii_digit()).filter(|value| !value.is_empty());
        assert_eq!(numbers.collect::<Vec<_>>().join(" "), expected, "{debug}");
        assert_eq!(encode(messages.into_iter()).encode_to_vec(), bytes, "{debug}");
    }
}

#[test]
fn clock_reading_round_trips() {
    for echo in [None, Some(Moment(79))] {
        let reading = ClockReading { wall_ms: 77, sent_at: Moment(78), echo };
        assert_eq!(
            encode_then_decode(vec![Message::ClockReading(reading)]),
            [Message::ClockReading(reading)]
        );
    }
}

#[test]
fn write_acknowledgment_takes_eight_bytes() {
    let acknowledgement = |request| {
        let outcome = Ok(WriteAck::default());
        Message::WriteReply(WriteReply { request: RequestId(request), outcome })
    };
    let length = |count: u64| encode((0..count).map(acknowledgement)).encoded_len();
    assert_eq!(length(15) - length(5), 80);
}

fn decode_error_for_frame(frame: wire::Frame) -> String {
    decode(frame).unwrap_err().to_string()
}

#[test]
fn malformed_frame_error_names_the_field() {
    let write = wire::Frame { writes: vec![wire::Write::default()], ..Default::default() };
    assert_eq!(decode_error_for_frame(write), "Write.version is missing");

    let rejection = wire::WriteRejection { request: 1, reason: 99 };
    let rejected = wire::Frame { write_rejections: vec![rejection], ..Default::default() };
    assert_eq!(decode_error_for_frame(rejected), "WriteRejection.reason has unknown value 99");

    let unset = wire::WriteRejection { request: 1, reason: 0 };
    let rejected = wire::Frame { write_rejections: vec![unset], ..Default::default() };
    assert_eq!(decode_error_for_frame(rejected), "WriteRejection.reason is missing");

    let reply = wire::ReadReply { holding: 9, ..Default::default() };
    let replied = wire::Frame { read_replies: vec![reply], ..Default::default() };
    assert_eq!(decode_error_for_frame(replied), "ReadReply.holding has unknown value 9");

    let unversioned = wire::ReadReply { holding: 2, ..Default::default() };
    let replied = wire::Frame { read_replies: vec![unversioned], ..Default::default() };
    assert_eq!(decode_error_for_frame(replied), "ReadReply.version is missing");

    let bad_class = wire::Write { version: Some(wire::Version::default()), ..Default::default() };
    let bad_class = wire::Write { class: 9, ..bad_class };
    let write = wire::Frame { writes: vec![bad_class], ..Default::default() };
    assert_eq!(decode_error_for_frame(write), "Write.class has unknown value 9");

    let scan = wire::Scan { partition: 70_000, ..Default::default() };
    let scanned = wire::Frame { scans: vec![scan], ..Default::default() };
    assert_eq!(decode_error_for_frame(scanned), "Scan.partition has unknown value 70000");
}

#[test]
fn frame_with_hello_after_the_handshake_is_rejected() {
    let frame = wire::Frame { hello: Some(wire::Hello::default()), ..Default::default() };
    assert_eq!(decode_error_for_frame(frame), "unexpected Hello after the handshake");
}
