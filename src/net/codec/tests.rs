use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::reaping::UnverifiedSender;
use coterie_core::cluster::rollback::{RunPosition, RunReport};
use coterie_core::codec::{DecodeError, MIN_LARGE_VALUE_BYTES, encode_to_vec};
use coterie_core::load::admission::{TrafficClass, Utilization};
use coterie_core::load::write_control::WritePressure;
use coterie_core::message::{
    CrdtUpdate, CrdtUpdateReply, DataOrVersion, FanOutFailure, FanOutWrite, ForwardedWrite,
    OpaqueMessage, RangeDigest, Read, ReadMode, ReadReply, ReplicaReadResult, ReplicaRejection,
    RequestId, Scan, ScanPage, ScanReply, SnapshotRejection, UpdatedRow, VersionRank, Write,
    WriteAck, WriteReply,
};
use coterie_core::raft::message::Body;
use coterie_core::shard::verification::RowCondition;
use coterie_core::time::clock_skew::ClockReading;
use coterie_core::types::tampering::any_tampered_copy;
use coterie_core::types::trace::TraceParent;
use coterie_core::types::{
    Epoch, Expiry, Incarnation, Key, KeyspaceId, MergeStrategy, Moment, NodeId, PartitionId, Row,
    RowData, RowVersion, Timestamp, Version, WriteRows,
};
use coterie_core::version::dvv::CrdtRow;
use coterie_core::version::fields::{FieldAction, FieldOperation, FieldResult};
use coterie_core::version::update::{CrdtChange, RowUpdate, TypeMismatch};
use proptest::prelude::*;
use prost::Message as _;

use super::*;

mod groups;
mod listing;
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

fn record_strategy() -> impl Strategy<Value = RowData> {
    let expiry_version = prop_oneof![Just(0), any::<u64>()].prop_map(Timestamp);
    let expires_at = prop::option::of(any::<u64>().prop_map(Expiry));
    (version_strategy(), prop::option::of(bytes_strategy()), expires_at, expiry_version).prop_map(
        |(version, value, expires_at, expiry_version)| {
            RowData::new(version, value).with_changed_expiry(expires_at, expiry_version)
        },
    )
}

fn row_version_strategy() -> impl Strategy<Value = RowVersion> {
    record_strategy().prop_map(|record| record.row_version())
}

fn rejection_strategy() -> impl Strategy<Value = ReplicaRejection> {
    prop::sample::select(ReplicaRejection::ALL.to_vec())
}

/// Derives a sender from a random number. It is unverified for every other number.
fn unverified_sender(number: u64) -> Option<UnverifiedSender> {
    let sender = UnverifiedSender { fence: Timestamp(!number), epoch: Epoch(number / 2) };
    number.is_multiple_of(2).then_some(sender)
}

fn write_request_strategy() -> impl Strategy<Value = Message> {
    let ids = any::<(u64, u32, Option<u64>, u32, u64)>();
    let class = prop::sample::select(TrafficClass::ALL.to_vec());
    let seen = prop::option::of(version_strategy());
    (ids, bytes_strategy(), record_strategy(), class, seen).prop_map(
        |(ids, key, record, class, seen)| {
            let (request, keyspace, hint_for, time_left_us, epoch) = ids;
            let row = Row { keyspace: KeyspaceId(keyspace), key: Key::from(key), record };
            Message::Write(Write {
                request: RequestId(request),
                rows: WriteRows { rest: vec![row.clone(); (epoch % 3) as usize], first: row },
                epoch: Epoch(epoch),
                hint_for: hint_for.map(NodeId),
                seen,
                class,
                time_left: Duration::from_micros(u64::from(time_left_us)),
                unverified: unverified_sender(request),
            })
        },
    )
}

fn cross_region_message_strategy() -> impl Strategy<Value = Message> {
    let nodes = prop::collection::vec(any::<u64>().prop_map(NodeId), 0..4);
    (write_request_strategy(), nodes, any::<u64>(), 0..3).prop_map(
        |(message, targets, node, kind)| {
            let Message::Write(write) = message else {
                unreachable!("the strategy creates writes")
            };
            let node = NodeId(node);
            match kind {
                0 => Message::FanOutWrite(Box::new(FanOutWrite { write, targets })),
                1 => Message::ForwardedWrite(Box::new(ForwardedWrite { coordinator: node, write })),
                _ => Message::FanOutFailure(FanOutFailure { request: write.request, targets }),
            }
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
    let action = prop_oneof![
        Just(FieldAction::Remove),
        bytes_strategy().prop_map(FieldAction::Set),
        any::<i64>().prop_map(FieldAction::Increment),
        set().prop_map(FieldAction::AddElements),
        set().prop_map(FieldAction::RemoveElements),
    ];
    let operation =
        (bytes_strategy(), action).prop_map(|(field, action)| FieldOperation { field, action });
    prop_oneof![
        Just(CrdtChange::Delete),
        Just(CrdtChange::Expire),
        bytes_strategy().prop_map(CrdtChange::Put),
        prop::collection::vec(operation, 0..3).prop_map(CrdtChange::Fields),
    ]
}

fn crdt_update_strategy() -> impl Strategy<Value = Message> {
    let dots = prop::collection::vec(any::<(u32, u8)>(), 0..4);
    let context = dots.prop_map(|dots| {
        let mut row = CrdtRow::default();
        for (index, (low_bits, incarnation)) in dots.into_iter().enumerate() {
            let timestamp = Timestamp((index as u64 + 1) << 32 | u64::from(low_bits));
            let dot = Version { timestamp, incarnation: Incarnation(u64::from(incarnation)) };
            row =
                row.with_change(MergeStrategy::Siblings, dot, CrdtChange::Put(Bytes::new()), None);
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
                updates: vec![(Key::from(key), RowUpdate { context, ..RowUpdate::new(change) })],
                epoch: Epoch(request ^ 1),
                time_left: Duration::from_micros(u64::from(time_left_us)),
                floor: Timestamp(request ^ 2),
                unverified: unverified_sender(request),
            })
        },
    )
}

fn crdt_update_reply_strategy() -> impl Strategy<Value = Message> {
    let result = any::<(bool, u32, i64)>().prop_map(|(existed, changed, count)| FieldResult {
        existed,
        changed,
        count,
    });
    let row = (record_strategy(), any::<bool>(), prop::collection::vec(result, 0..3)).prop_map(
        |(record, existed, results)| UpdatedRow {
            record,
            context: CrdtRow::default().context(),
            is_empty: !existed,
            existed,
            results,
        },
    );
    let rows = prop::collection::vec(row, 1..3);
    let outcome = prop_oneof![rows.prop_map(Ok), rejection_strategy().prop_map(Err)];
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
                key: Key::from(key),
                mode: if value { ReadMode::Value } else { ReadMode::Version },
                epoch: Epoch(u64::from(time_left_us) + 1),
                time_left: Duration::from_micros(u64::from(time_left_us)),
                floor: Timestamp(request ^ 2),
            })
        },
    )
}

fn record_or_version_strategy() -> impl Strategy<Value = DataOrVersion> {
    prop_oneof![
        record_strategy().prop_map(DataOrVersion::Data),
        record_strategy().prop_map(DataOrVersion::Excerpt),
        row_version_strategy().prop_map(|version| DataOrVersion::Clock(version, Box::default())),
        row_version_strategy().prop_map(DataOrVersion::Version)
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
    let up_to = prop::option::of(bytes_strategy().prop_map(Key::from));
    let compare = (up_to, any::<u64>()).prop_map(|(up_to, digest)| RangeDigest { up_to, digest });
    let bounds = (prop::option::of(bytes_strategy()), prop::option::of(compare));
    (any::<(u64, u32, u16, u32)>(), bounds).prop_map(
        |((request, keyspace, partition, max_page_bytes), (after, compare))| {
            Message::Scan(Scan {
                request: RequestId(request),
                keyspace: KeyspaceId(keyspace),
                partition: PartitionId(partition),
                after: after.map(Key::from),
                max_page_bytes,
                epoch: Epoch(request ^ 1),
                compare,
                floor: Timestamp(request ^ 2),
            })
        },
    )
}

fn scan_reply_strategy() -> impl Strategy<Value = Message> {
    let rows =
        prop::collection::vec((bytes_strategy().prop_map(Key::from), record_strategy()), 0..4);
    let corrupt = prop::collection::vec(bytes_strategy().prop_map(Key::from), 0..3);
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
    let kinds = [
        Message::BackupTask,
        Message::BackupTaskReply,
        Message::Report,
        Message::ReportReply,
        Message::SystemState,
        Message::SystemStateReply,
        Message::AntiEntropy,
        Message::AntiEntropyReply,
        Message::Feed,
        Message::FeedReply,
    ];
    (any::<u64>(), 0..kinds.len(), bytes_strategy()).prop_map(move |(request, kind, body)| {
        kinds[kind](OpaqueMessage { request: RequestId(request), body })
    })
}

fn broadcast_message_strategy() -> impl Strategy<Value = Message> {
    use coterie_core::message::{
        Broadcast, BroadcastOperation, BroadcastReply, BroadcastResult, Namespace, TopicMessage,
    };
    use coterie_core::types::Key;

    let topic = || prop::collection::vec(any::<u8>(), 0..40).prop_map(|name| Key::new(&name));
    let topics = move || prop::collection::vec(topic(), 0..3);
    let message =
        (topic(), bytes_strategy()).prop_map(|(topic, payload)| TopicMessage { topic, payload });
    let operation = prop_oneof![
        prop::collection::vec(message, 0..3).prop_map(BroadcastOperation::Publish),
        topics().prop_map(BroadcastOperation::CountSubscribers),
        topic().prop_map(BroadcastOperation::ListTopics),
        Just(BroadcastOperation::ListPatterns),
    ];
    let request = (any::<(u64, u32)>(), operation).prop_map(|((id, namespace), operation)| {
        let namespace = Namespace(namespace);
        Message::Broadcast(Box::new(Broadcast { request: RequestId(id), namespace, operation }))
    });
    let reply = (any::<(u64, [u64; 2])>(), topics()).prop_map(|((id, counts), names)| {
        let result = BroadcastResult { counts: counts.to_vec(), names };
        Message::BroadcastReply(BroadcastReply { request: RequestId(id), result })
    });
    prop_oneof![request, reply]
}

fn ping_message_strategy() -> impl Strategy<Value = Message> {
    let request = || any::<u64>().prop_map(RequestId);
    prop_oneof![request().prop_map(Message::Ping), request().prop_map(Message::Pong)]
}

fn trace_message_strategy() -> impl Strategy<Value = Message> {
    any::<(u64, [u64; 2], u64)>().prop_map(|(request, trace, span)| {
        Message::Trace(RequestId(request), TraceParent { trace, span, sampled: true })
    })
}

fn node_heartbeat_strategy() -> impl Strategy<Value = Message> {
    use coterie_core::raft::IdleReport;
    use coterie_core::raft::liveness::{HeartbeatPosition, NodeHeartbeat};
    use coterie_core::types::{GroupId, LogIndex, ReplicaId, Term};

    let position = || {
        any::<[u64; 3]>().prop_map(|[session, tick, version]| HeartbeatPosition {
            session,
            tick,
            version,
        })
    };
    let report = any::<[u64; 3]>().prop_map(|[replica, term, last]| IdleReport {
        replica: ReplicaId(replica),
        term: Term(term),
        last: LogIndex(last),
    });
    let change = ((0..1024_u16).prop_map(GroupId::for_test), prop::option::of(report));
    let changes = prop::collection::vec(change, 0..4);
    (position(), prop::option::of(position()), changes, any::<(u64, bool)>()).prop_map(
        |(position, echo, changes, (base_version, is_complete))| {
            let heartbeat = NodeHeartbeat { position, echo, base_version, changes, is_complete };
            Message::NodeHeartbeat(Box::new(heartbeat))
        },
    )
}

fn message_strategy() -> impl Strategy<Value = Message> {
    prop_oneof![
        write_request_strategy(),
        write_reply_strategy(),
        cross_region_message_strategy(),
        crdt_update_strategy(),
        crdt_update_reply_strategy(),
        read_request_strategy(),
        read_reply_strategy(),
        scan_request_strategy(),
        scan_reply_strategy(),
        listing::list_request_strategy(),
        listing::list_reply_strategy(),
        groups::raft_message_strategy(),
        node_heartbeat_strategy(),
        groups::forwarded_request_strategy(),
        groups::forward_reply_strategy(),
        groups::snapshot_chunk_strategy(),
        groups::snapshot_reply_strategy(),
        backup_or_report_message_strategy(),
        broadcast_message_strategy(),
        ping_message_strategy(),
        trace_message_strategy(),
    ]
}

fn encode(messages: impl IntoIterator<Item = Message>) -> Frame {
    FrameEncoder::default().encode(&Vec::from_iter(messages))
}

fn encode_then_decode(messages: Vec<Message>) -> Vec<Message> {
    let bytes = encode(messages).encode_to_vec();
    decode(&Frame::decode(bytes.as_slice()).unwrap()).unwrap()
}

proptest! {
    #[test]
    fn frame_round_trip_preserves_messages_and_their_order(
        messages in prop::collection::vec(message_strategy(), 0..24),
    ) {
        prop_assert_eq!(encode_then_decode(messages.clone()), messages);
    }

    #[test]
    fn truncated_message_is_rejected(message in message_strategy()) {
        let mut frame = encode([message]);
        while !frame.messages.is_empty() {
            frame.messages.truncate(frame.messages.len() - 1);
            let is_missing = matches!(
                decode(&frame),
                Err(FrameDecodeError::Malformed(DecodeError::Missing { .. }))
            );
            prop_assert!(is_missing, "{:?}", frame);
        }
    }

    #[test]
    fn corrupt_frames_do_not_panic(
        bytes in prop::collection::vec(message_strategy(), 1..8)
            .prop_flat_map(|sent| any_tampered_copy(encode(sent).encode_to_vec())),
    ) {
        if let Ok(frame) = Frame::decode(bytes.as_slice()) {
            let _ = decode(&frame);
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

/// These enums are encoded as their discriminants, so reordering their variants changes the format.
#[test]
fn enum_discriminants_are_unchanged() {
    macro_rules! discriminants {
        ($name:ident) => {
            $name::ALL.map(|variant| format!("{variant:?}={}", variant as u8)).join(" ")
        };
    }
    assert_eq!(discriminants!(TrafficClass), "Client=0 Repair=1 Hint=2 Transfer=3 AntiEntropy=4");
    assert_eq!(discriminants!(RowCondition), "Unverified=1 Intact=2 Corrupt=3 Installing=4");
    assert_eq!(
        discriminants!(SnapshotRejection),
        "ChecksumMismatch=1 NotNeeded=2 Storage=3 Overloaded=4 SnapshotNeeded=5"
    );
    assert_eq!(
        discriminants!(TypeMismatch),
        "NotAnInteger=0 IsCollection=1 NotASet=2 NotARecord=3"
    );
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
        let messages = decode(&Frame::decode(bytes.as_slice()).unwrap()).unwrap();
        let debug = format!("{messages:?}");
        let numbers =
            debug.split(|value: char| !value.is_ascii_digit()).filter(|value| !value.is_empty());
        assert_eq!(numbers.collect::<Vec<_>>().join(" "), expected, "{debug}");
        assert_eq!(encode(messages).encode_to_vec(), bytes, "{debug}");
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
fn run_report_round_trips() {
    let position = |generation, lsn| RunPosition { generation, lsn: coterie_core::types::Lsn(lsn) };
    for receiver in [None, Some(position(3, 4))] {
        let message = Message::RunReport(RunReport { sender: position(1, 2), receiver });
        assert_eq!(encode_then_decode(vec![message.clone()]), [message]);
    }
}

#[test]
fn write_pressure_round_trips() {
    let message = Message::WritePressure(WritePressure::new(Utilization { used: 75, max: 100 }));
    assert_eq!(encode_then_decode(vec![message.clone()]), [message]);
}

#[test]
fn write_acknowledgment_takes_nine_bytes() {
    let acknowledgement = |request| {
        let outcome = Ok(WriteAck::default());
        Message::WriteReply(WriteReply { request: RequestId(request), outcome })
    };
    let length = |count: u64| encode((0..count).map(acknowledgement)).messages.len();
    assert_eq!(length(15) - length(5), 90);
}

fn report_with_body(body: &Bytes) -> Message {
    Message::Report(OpaqueMessage { request: RequestId(1), body: body.clone() })
}

#[test]
fn large_values_are_not_copied_by_the_encoder() {
    let lengths = [MIN_LARGE_VALUE_BYTES + 1, MIN_LARGE_VALUE_BYTES - 1, MIN_LARGE_VALUE_BYTES];
    let values = lengths.map(|length| Bytes::from(vec![7; length]));
    let messages = values.each_ref().map(report_with_body).to_vec();
    let frame = encode(messages.clone());
    let addresses: Vec<_> = frame.large_values.iter().map(|value| value.as_ptr()).collect();
    assert_eq!(addresses, [values[0].as_ptr(), values[2].as_ptr()]);
    assert_eq!(encode_then_decode(messages.clone()), messages);
}

#[test]
fn large_values_must_match_the_messages() {
    let value = Bytes::from(vec![7; MIN_LARGE_VALUE_BYTES]);
    let frame = encode([report_with_body(&value)]);
    let error = |large_values| decode(&Frame { large_values, ..frame.clone() }).unwrap_err();
    assert!(matches!(error(vec![]), FrameDecodeError::Malformed(DecodeError::Missing { .. })));
    assert!(matches!(
        error(vec![value.slice(1..)]),
        FrameDecodeError::Malformed(DecodeError::Missing { .. })
    ));
    assert!(matches!(
        error(vec![value.clone(), value]),
        FrameDecodeError::Malformed(DecodeError::TrailingBytes { .. })
    ));
}

#[test]
fn encoder_keeps_its_buffer_only_after_a_small_frame() {
    let message = report_with_body(&Bytes::from(vec![7; 1024]));
    let mut encoder = FrameEncoder::default();
    encoder.encode(std::slice::from_ref(&message));
    assert!(encoder.buffer.try_reclaim(1024));
    encoder.encode(&vec![message; MAX_REUSED_FRAME_BYTES / 1024]);
    assert!(!encoder.buffer.try_reclaim(1024));
}

/// The encoding of an 8-byte field, such as a request ID.
const ID: [u8; 8] = [1; 8];

fn varint(value: u64) -> Vec<u8> {
    encode_to_vec(&|writer| value.write(writer))
}

/// Returns the error for a frame with one message, which is the concatenation of `parts`.
fn decode_error(parts: &[&[u8]]) -> String {
    let messages = Bytes::from([varint(1), parts.concat()].concat());
    decode(&Frame { messages, ..Frame::default() }).unwrap_err().to_string()
}

#[test]
fn malformed_frame_error_names_the_field() {
    assert_eq!(decode_error(&[&[0]]), "Frame.messages has unknown value 0");
    assert_eq!(decode_error(&[&[3], &ID, &[0]]), "1 trailing bytes after the end of the data");

    let write = |rest: &[u8]| decode_error(&[&[2], &ID, &[0, 1, b'k'], rest]);
    assert_eq!(write(&[]), "Version.timestamp is missing");
    let with_class = [&ID[..], &ID[..], &[0, 0, 0, 1, 0, 0, 9][..]].concat();
    assert_eq!(write(&with_class), "Write.class has unknown value 9");

    let write_reply = |outcome: &[u8]| decode_error(&[&[4], &ID, outcome]);
    assert_eq!(write_reply(&[1, 99]), "WriteReply.outcome has unknown value 99");
    assert_eq!(write_reply(&[1]), "WriteReply.outcome is missing");

    let read_reply = |outcome: &[u8]| decode_error(&[&[8], &ID, outcome]);
    assert_eq!(read_reply(&[0, 1, 9]), "ReplicaReadResult.record has unknown value 9");
    assert_eq!(read_reply(&[0, 1, 0]), "Version.timestamp is missing");

    let scan = |partition: &[u8]| decode_error(&[&[9], &ID, &[0], partition]);
    assert_eq!(scan(&varint(70_000)), "Scan.partition has unknown value 70000");
    assert_eq!(scan(&[0xff; 10]), "Scan.partition exceeds 64 bits");
}

#[test]
fn list_length_from_the_peer_is_not_trusted() {
    let messages = Bytes::from(varint(u64::from(u32::MAX)));
    let error = decode(&Frame { messages, ..Frame::default() }).unwrap_err();
    assert!(matches!(
        error,
        FrameDecodeError::Malformed(DecodeError::Missing { field: "Frame.messages" })
    ));
}

#[test]
fn frame_with_hello_after_the_handshake_is_rejected() {
    let frame = Frame { hello: Some(crate::proto::Hello::default()), ..Frame::default() };
    assert!(matches!(decode(&frame), Err(FrameDecodeError::UnexpectedHello)));
}
