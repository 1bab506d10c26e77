use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::shard::field_preview::{FieldState, Preview};
use crate::shard::rejection::{SessionError, ValueError};

fn any_txn_op_result() -> impl Strategy<Value = TxnOpResult> {
    let previous = prop_oneof![3 => Just(None), 1 => option::of(vec(any::<u8>(), 0..40))];
    let extended = prop_oneof![
        3 => Just((ValueKind::String, 0_i64, 0_u32)),
        1 => (any_kind(), any::<i64>(), any::<u32>()),
    ];
    let numbers = (any::<bool>(), option::of(any::<u64>()), any::<u64>());
    let field = any::<(bool, i64)>();
    let field = field.prop_map(|(existed, count)| FieldResult { existed, changed: 0, count });
    let fields = prop_oneof![3 => Just(Vec::new()), 1 => vec(field, 1..3)];
    (numbers, previous, extended, any_expiry(), fields).prop_map(
        |(
            (existed, created, value_bytes),
            previous,
            (kind, count, elements),
            expires_at,
            fields,
        )| {
            let created = created.map(Revision);
            let previous = previous.map(Bytes::from);
            TxnOpResult {
                existed,
                created,
                value_bytes,
                previous,
                kind,
                count,
                elements,
                expires_at,
                fields: fields.into(),
            }
        },
    )
}

fn any_kind() -> impl Strategy<Value = ValueKind> {
    select(&ValueKind::ALL[..])
}

fn any_expiry() -> impl Strategy<Value = Option<Expiry>> {
    option::weighted(0.2, any::<u64>().prop_map(Expiry))
}

fn any_stored_value() -> impl Strategy<Value = StoredValue> {
    let value = option::of(vec(any::<u8>(), 0..40));
    (value, any::<(u64, u64)>(), any_kind(), any_expiry()).prop_map(
        |(value, (created, modified), kind, expires_at)| StoredValue {
            value: value.map(Bytes::from),
            created: Revision(created),
            modified: Revision(modified),
            kind,
            expires_at,
        },
    )
}

fn any_rejection() -> impl Strategy<Value = WriteRejection> {
    let numbers = || any::<(u64, u64)>();
    prop_oneof![
        (0..100_usize, option::of(any_stored_value()))
            .prop_map(|(op_index, current)| WriteRejection::ConditionFailed { op_index, current }),
        (0..100_usize, numbers()).prop_map(|(op_index, (bytes, max_bytes))| {
            WriteRejection::ValueTooLarge { op_index, bytes, max_bytes }
        }),
        (0..100_usize, option::of(any_stored_value()), any::<(String, Option<Vec<u8>>)>())
            .prop_map(|(op_index, current, (name, value))| {
                let name = Preview::new(name.as_bytes());
                let field =
                    Box::new(FieldState { name, value: value.as_deref().map(Preview::new) });
                WriteRejection::FieldConditionFailed { op_index, current, field }
            }),
        (0..100_usize, any::<Vec<u8>>()).prop_map(|(op_index, name)| {
            let problem = ValueError::FieldNotAnInteger;
            WriteRejection::WrongField { op_index, name: Preview::new(&name), problem }
        }),
        numbers()
            .prop_map(|(bytes, max_bytes)| WriteRejection::WritesTooLarge { bytes, max_bytes }),
        numbers()
            .prop_map(|(bytes, max_bytes)| WriteRejection::ResultsTooLarge { bytes, max_bytes }),
        (0..100_usize, select(&ValueError::ALL[..]))
            .prop_map(|(op_index, problem)| WriteRejection::WrongValue { op_index, problem }),
        numbers().prop_map(|(sequence, usable_start_ms)| {
            SessionError::Unknown { sequence, usable_start_ms }.into()
        }),
        numbers().prop_map(|(started_ms, usable_start_ms)| {
            SessionError::StartInFuture { started_ms, usable_start_ms }.into()
        }),
        any::<u64>().prop_map(|started_ms| SessionError::StartChanged { started_ms }.into()),
        any::<u64>().prop_map(|sequence| SessionError::Reused { sequence }.into()),
        numbers().prop_map(|(sequence, acknowledged)| {
            SessionError::Acknowledged { sequence, acknowledged }.into()
        }),
        numbers().prop_map(|(sequence, acknowledged)| {
            SessionError::WindowExceeded { sequence, acknowledged }.into()
        }),
        ".{0,20}".prop_map(|detail| WriteRejection::Malformed { detail }),
    ]
}

/// Generates an arbitrary reply.
pub(in crate::shard) fn any_reply() -> impl Strategy<Value = CommandReply> {
    let written = (any::<u64>(), vec(any_txn_op_result(), 0..5)).prop_map(|(revision, results)| {
        CommandReply::Written { revision: Revision(revision), results: results.into() }
    });
    let called =
        (any::<u64>(), option::of(vec(any::<u8>(), 0..40))).prop_map(|(revision, reply)| {
            CommandReply::Called { revision: Revision(revision), reply: reply.map(Bytes::from) }
        });
    prop_oneof![written, called, any_rejection().prop_map(CommandReply::Rejected)]
}

proptest! {
    #[test]
    fn reply_round_trips(reply in any_reply()) {
        prop_assert_eq!(reply.encoded_len(), reply.encode().len());
        prop_assert_eq!(CommandReply::decode(&reply.encode()), Ok(reply));
    }

    #[test]
    fn incomplete_reply_is_rejected(reply in any_reply(), cut in any::<prop::sample::Index>()) {
        let bytes = reply.encode();
        let cut = cut.index(bytes.len());
        let decoded = CommandReply::decode(&bytes[..cut]);
        let is_missing = matches!(decoded, Err(DecodeError::Missing { .. }));
        prop_assert!(is_missing);
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(mut bytes in vec(any::<u8>(), 0..80), use_valid_version in any::<bool>()) {
        if use_valid_version && !bytes.is_empty() {
            bytes[0] = FORMAT.version;
        }
        if let Ok(reply) = CommandReply::decode(&bytes) {
            prop_assert_eq!(&reply.encode()[..], &bytes[..]);
        }
    }

    #[test]
    fn truncation_shrinks_reply_and_keeps_outcome(
        reply in any_reply(),
        max_bytes in 0..100_usize,
    ) {
        let truncated = reply.clone().truncated_to_fit(max_bytes);
        let full_len = reply.encode().len();
        prop_assert!(truncated.encode().len() <= full_len);
        prop_assert_eq!(truncated == reply, full_len <= max_bytes || truncated.encode().len() == full_len);
        prop_assert_eq!(std::mem::discriminant(&truncated), std::mem::discriminant(&reply));
        prop_assert_eq!(truncated.clone().truncated_to_fit(max_bytes), truncated);
    }
}

#[test]
fn decode_error_reports_unknown_version_or_kind() {
    let decode = |bytes: &[u8]| CommandReply::decode(bytes).map_err(|error| error.to_string());
    let expected = "a reply has format version 9, which this binary does not support";
    assert_eq!(decode(&[9, 1]), Err(expected.to_owned()));
    assert_eq!(decode(&[1, 99]), Err("a reply has unknown value 99".to_owned()));
}

#[test]
fn truncated_rejection_keeps_revisions_and_omits_value() {
    let current = StoredValue {
        value: Some(Bytes::from_static(b"a long value")),
        created: Revision(3),
        modified: Revision(4),
        ..StoredValue::default()
    };
    let rejected =
        |current| CommandReply::Rejected(WriteRejection::ConditionFailed { op_index: 1, current });
    let expected = rejected(Some(StoredValue { value: None, ..current.clone() }));
    assert_eq!(rejected(Some(current)).truncated_to_fit(0), expected);
    assert_eq!(
        rejected(None).truncated_to_fit(0),
        rejected(None),
        "a missing value is distinct from an omitted one"
    );
}

#[test]
fn reply_truncation_drops_values_before_operation_results() {
    let written =
        |results: Vec<_>| CommandReply::Written { revision: Revision(7), results: results.into() };
    let op_result = |previous| TxnOpResult { existed: true, previous, ..TxnOpResult::default() };
    let full = written(vec![op_result(Some(Bytes::from_static(&[7; 100])))]);
    assert_eq!(full.clone().truncated_to_fit(50), written(vec![op_result(None)]));
    assert_eq!(full.clone().truncated_to_fit(200), full);
    assert_eq!(full.truncated_to_fit(18), written(Vec::new()));
}

#[test]
fn reply_encoding_is_stable() {
    let minimal = TxnOpResult { existed: true, value_bytes: 5, ..TxnOpResult::default() };
    let full = TxnOpResult {
        created: Some(Revision(2)),
        previous: Some(Bytes::from_static(b"v")),
        kind: ValueKind::InlineSet,
        count: 3,
        elements: 4,
        expires_at: Some(Expiry(6)),
        ..minimal.clone()
    };
    let reply =
        CommandReply::Written { revision: Revision(7), results: vec![minimal, full].into() };
    let expected = [
        // The format version, the kind, the revision and the number of results.
        &[1, 1, 7, 0, 0, 0, 0, 0, 0, 0, 2][..],
        // The minimal result.
        &[1, 0, 5, 0, 0, 0, 0, 0],
        // The full result.
        &[1, 1, 2, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, b'v'],
        &[1, 6, 4, 1, 6, 0, 0, 0, 0, 0, 0, 0],
    ];
    assert_eq!(reply.encode(), expected.concat());
}
