use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

use super::*;
use crate::collection::ValueKind;
use crate::collection::store::rows::{Table, Value};

fn any_bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn any_precondition() -> impl Strategy<Value = Precondition> {
    prop_oneof![
        Just(Precondition::Absent),
        Just(Precondition::Present),
        any::<u64>().prop_map(|revision| Precondition::Revision(Revision(revision))),
        any_bytes().prop_map(Precondition::Value),
        (proptest::sample::select(&Comparison::ALL[..]), any::<i64>())
            .prop_map(|(comparison, number)| Precondition::Compare(comparison, number)),
        any::<u64>().prop_map(|revision| Precondition::UnmodifiedSince(Revision(revision))),
    ]
}

fn any_set_elements() -> impl Strategy<Value = BTreeSet<Bytes>> {
    btree_set(".{0,9}".prop_map(Bytes::from), 0..4)
}

fn any_txn_op() -> impl Strategy<Value = TxnOp> {
    let action = prop_oneof![
        any_bytes().prop_map(Action::Put),
        Just(Action::Delete),
        any_bytes().prop_map(Action::Append),
        any_bytes().prop_map(Action::GetAndSet),
        any_precondition().prop_map(Action::Check),
        Just(Action::Read),
        Just(Action::GetAndDelete),
        any_bytes().prop_map(Action::Replace),
        any::<i64>().prop_map(Action::Add),
        any::<(i64, Option<i64>, Option<i64>)>().prop_map(|(by, min, max)| Action::BoundedAdd {
            by,
            bounds: IntegerBounds { min, max }
        }),
        (any_set_elements(), any_set_elements(), any::<u128>())
            .prop_map(|(add, remove, seed)| Action::UpdateSet(SetUpdate { add, remove, seed })),
        any::<Option<u64>>().prop_map(|expiry| Action::SetExpiry(expiry.map(Expiry))),
        any::<u64>().prop_map(Action::SetTtl),
    ];
    (any::<u32>(), any_bytes(), action).prop_map(|(keyspace, key, action)| TxnOp {
        keyspace: KeyspaceId(keyspace),
        key: Key::from(key),
        action,
    })
}

fn any_writes() -> impl Strategy<Value = WriteSet> {
    // Some keys share a prefix that is too long to omit entirely.
    let key = (prop_oneof![Just(0), 250..260_usize], vec(0..3_u8, 1..4))
        .prop_map(|(prefix, suffix)| Key::new(&[vec![7; prefix], suffix].concat()));
    let value = (vec(any::<u8>(), 0..200), 0..3_usize, any::<Option<u64>>()).prop_map(
        |(bytes, kind, expiry)| Value {
            bytes: bytes.into(),
            kind: ValueKind::ALL[kind],
            expires_at: expiry.map(Expiry),
        },
    );
    let table = prop_oneof![Just(Table::Keys), Just(Table::Elements)];
    vec((table, key, proptest::option::of(value)), 0..8).prop_map(|rows| {
        let mut writes = WriteSet::default();
        for (table, key, value) in rows {
            writes.insert(table, key, value);
        }
        writes
    })
}

fn any_command() -> impl Strategy<Value = Command> {
    let numbers = any::<(u64, u64, u64, u64)>();
    let session = (numbers, any::<Option<(u64, u64)>>()).prop_map(
        |((client, started_ms, sequence, acknowledged), request)| {
            let request = request.map(|(user, operation)| RequestFingerprint { user, operation });
            SessionTag { client: ClientId(client), started_ms, sequence, acknowledged, request }
        },
    );
    let operation = prop_oneof![
        4 => vec(any_txn_op(), 0..5).prop_map(|ops| Operation::Write(ops.into())),
        1 => any::<[u64; 2]>().prop_map(|[timestamp, max_bytes]| {
            Operation::ExpireSessions { idle_since: Timestamp(timestamp), max_bytes }
        }),
        1 => any::<(String, Option<String>, bool, bool)>().prop_map(|(start, end, atomic, is_large)| {
            let keys = Box::new(KeyRange { start: Key::from(start), end: end.map(Key::from) });
            let size = if is_large { BatchSize::Large } else { BatchSize::Ordinary };
            Operation::DeleteRange { keys, atomic, size }
        }),
        3 => (any_writes(), proptest::option::of(any_bytes()))
            .prop_map(|(writes, reply)| Operation::Effects { writes, reply }),
        1 => Just(Operation::ResetTime),
        1 => Just(Operation::RecordLoss),
        1 => any::<(u64, u64)>()
            .prop_map(|(at, last_write_ms)| Operation::Open { floor: Revision(at), last_write_ms }),
        1 => any::<(u64, bool)>()
            .prop_map(|(generation, is_enabled)| Operation::SetFeed { generation, is_enabled }),
        1 => any::<u64>().prop_map(|at| Operation::RaiseRevision { floor: Revision(at) }),
        1 => any::<u64>().prop_map(|at| Operation::RaiseWatermark { watermark: Revision(at) }),
        1 => any::<(u64, u64)>()
            .prop_map(|(holder, at)| Operation::HoldTombstones { holder, above: Revision(at) }),
    ];
    (
        any::<[u64; 2]>(),
        any::<u32>(),
        proptest::option::of(session),
        any::<Option<u64>>(),
        any::<Option<u32>>(),
        operation,
    )
        .prop_map(
            |(
                [timestamp, ttl_start_ms],
                max_value_bytes,
                session,
                default_ttl_ms,
                max_result_bytes,
                operation,
            )| {
                Command {
                    timestamp: Timestamp(timestamp),
                    ttl_start_ms,
                    max_value_bytes,
                    session,
                    default_ttl_ms,
                    max_result_bytes,
                    operation,
                }
            },
        )
}

proptest! {
    #[test]
    fn command_round_trips(command in any_command()) {
        prop_assert_eq!(Command::decode_shared(&command.encode()), Ok(command.clone()));
        prop_assert_eq!(Command::decode(&command.encode()), Ok(command));
    }

    #[test]
    fn stamping_changes_only_the_time(command in any_command(), ms in any::<[u32; 2]>()) {
        let [reached_ms, ttl_start_ms] = ms.map(u64::from);
        let time = ConfirmedTime { reached_ms, ttl_start_ms };
        let stamped = Command::decode(&Command::stamp_encoded(command.encode(), time));
        let timestamp = Timestamp::from_wall_ms(reached_ms);
        prop_assert_eq!(stamped, Ok(Command { timestamp, ttl_start_ms, ..command }));
    }

    #[test]
    fn truncated_command_is_rejected(
        command in any_command(),
        cut in any::<prop::sample::Index>(),
    ) {
        let bytes = command.encode();
        let cut = cut.index(bytes.len());
        let is_missing = matches!(Command::decode(&bytes[..cut]), Err(DecodeError::Missing { .. }));
        prop_assert!(is_missing);
    }

    #[test]
    fn trailing_bytes_are_rejected(command in any_command(), extra in 1..9_usize) {
        let mut bytes = command.encode().to_vec();
        bytes.resize(bytes.len() + extra, 0);
        prop_assert_eq!(Command::decode(&bytes), Err(DecodeError::TrailingBytes { bytes: extra }));
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(
        mut bytes in vec(any::<u8>(), 0..80),
        use_valid_version in any::<bool>(),
    ) {
        if use_valid_version && !bytes.is_empty() {
            bytes[0] = FORMAT.version;
        }
        if let Ok(command) = Command::decode(&bytes) {
            prop_assert_eq!(&command.encode()[..], &bytes[..]);
        }
    }
}

#[test]
fn decode_error_reports_unknown_version_or_kind() {
    let command = Command {
        timestamp: Timestamp(1),
        ttl_start_ms: 3,
        max_value_bytes: 9,
        default_ttl_ms: None,
        max_result_bytes: None,
        session: None,
        operation: Operation::ExpireSessions { idle_since: Timestamp(2), max_bytes: 4 },
    };
    let decode_with_byte = |at: usize, byte: u8| {
        let mut bytes = command.encode().to_vec();
        bytes[at] = byte;
        Command::decode(&bytes).map_err(|error| error.to_string())
    };
    let error = |text: &str| Err(text.to_owned());
    assert_eq!(
        decode_with_byte(0, 7),
        error("a command has format version 7, which this binary does not support")
    );
    assert_eq!(decode_with_byte(18, 4), error("Command.flags has unknown bits"));
    assert_eq!(decode_with_byte(19, 99), error("Command.operation has unknown value 99"));
}

#[test]
fn decoding_huge_operation_count_fails_without_allocating() {
    let mut bytes = Command::new(Operation::Write(TxnOps::new())).encode().to_vec();
    bytes.pop();
    u32::MAX.write(&mut Writer::new(&mut bytes));
    assert_eq!(Command::decode(&bytes), Err(DecodeError::Missing { field: "TxnOp.keyspace" }));
}

fn command_with_session(actions: Vec<Action>) -> Command {
    let client = ClientId(7);
    let sequence = 1;
    let acknowledged = 0;
    let op = |action| TxnOp { keyspace: KeyspaceId(1), key: Key::from("k"), action };
    Command {
        timestamp: Timestamp(1),
        ttl_start_ms: 3,
        max_value_bytes: 9,
        default_ttl_ms: None,
        max_result_bytes: None,
        session: Some(SessionTag { client, started_ms: 6, sequence, acknowledged, request: None }),
        operation: Operation::Write(actions.into_iter().map(op).collect()),
    }
}

#[test]
fn request_fingerprint_ignores_expiry_time() {
    let fingerprint = |value: &'static str, expiry| {
        let put = Action::Put(Bytes::from_static(value.as_bytes()));
        let mut command = command_with_session(vec![put, Action::SetExpiry(expiry)]);
        command.set_fingerprint("alice");
        command.session.unwrap().request
    };
    assert_eq!(fingerprint("v", Some(Expiry(5))), fingerprint("v", Some(Expiry(6))));
    assert_ne!(fingerprint("v", Some(Expiry(5))), fingerprint("v", None));
    assert_ne!(fingerprint("v", Some(Expiry(5))), fingerprint("w", Some(Expiry(5))));
}

#[test]
fn default_ttl_needs_a_confirmed_time_but_does_not_change_the_fingerprint() {
    let mut plain = command_with_session(vec![Action::Add(1)]);
    let mut expiring = Command { default_ttl_ms: Some(5), ..plain.clone() };
    assert!(expiring.needs_time() && !plain.needs_time());
    plain.set_fingerprint("alice");
    expiring.set_fingerprint("alice");
    assert_eq!(plain.session, expiring.session);
}

#[test]
fn non_utf8_set_element_is_rejected() {
    let add = BTreeSet::from([Bytes::from_static(&[0xff])]);
    let command =
        command_with_session(vec![Action::UpdateSet(SetUpdate { add, ..SetUpdate::default() })]);
    let error = DecodeError::Invalid { field: "a set element", problem: "is not valid UTF-8" };
    assert_eq!(Command::decode(&command.encode()), Err(error));
}

#[test]
fn command_encoding_is_stable() {
    let put = Action::Put(Bytes::from_static(b"v"));
    let update = Action::UpdateSet(SetUpdate::default());
    let mut command = command_with_session(vec![put, Action::Delete, update]);
    command.session.as_mut().unwrap().request = Some(RequestFingerprint { user: 4, operation: 5 });
    let expected = [
        // The format version, the timestamp, the start of TTLs and the maximum value size.
        &[1, 1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 9][..],
        // The session and its fingerprint.
        &[1, 7, 0, 0, 0, 0, 0, 0, 0, 6, 1, 0],
        &[1, 4, 5],
        // A write with three operations.
        &[1, 3],
        &[1, 1, b'k', 1, 1, b'v'],
        &[1, 1, b'k', 2],
        &[1, 1, b'k', 11],
        &[0; 16 + 1 + 1],
    ];
    assert_eq!(command.encode(), expected.concat());
}
