use coterie_core::types::{Incarnation, Timestamp};
use proptest::prelude::*;
use serde_json::json;

use super::*;

fn error_message(result: Result<impl std::fmt::Debug, RequestError>) -> String {
    result.expect_err("expected an error").to_string()
}

#[test]
fn any_non_empty_key_is_accepted() {
    assert_eq!(parse_key("a/b c ö"), Ok(Key::from("a/b c ö")));
    assert_eq!(error_message(parse_key("")), "key: must not be empty");
}

#[test]
fn ttl_of_zero_is_ignored_only_with_an_expiry_time() {
    assert_eq!(parse_expiry(Some(0), false, Some(9)), Ok(Some(Ttl::At(Expiry(9)))));
    assert_eq!(parse_expiry(Some(0), false, None), Ok(Some(Ttl::After(Duration::ZERO))));
    assert!(parse_expiry(Some(0), true, Some(9)).is_err());
    assert!(parse_expiry(Some(1), false, Some(9)).is_err());
}

#[test]
fn ttl_is_a_duration_or_never_but_not_both() {
    assert_eq!(parse_ttl(None, false), Ok(None));
    assert_eq!(parse_ttl(None, true), Ok(Some(Ttl::Never)));
    assert_eq!(parse_ttl(Some(5), false), Ok(Some(Ttl::After(Duration::from_millis(5)))));
    assert!(error_message(parse_ttl(Some(5), true)).starts_with("no_ttl: "));
}

#[test]
fn value_may_be_text_bytes_or_empty() {
    let text = v1::put_request::Data::Value("héllo".to_owned());
    assert_eq!(parse_value(Some(text)), Ok(Bytes::from("héllo")));
    let bytes = v1::put_request::Data::ValueBytes(Bytes::from_static(&[0xff, 0]));
    assert_eq!(parse_value(Some(bytes)), Ok(Bytes::from_static(&[0xff, 0])));
    let empty = v1::batch_put_item::Data::Value(String::new());
    assert_eq!(parse_value(Some(empty)), Ok(Bytes::new()));
}

#[test]
fn missing_value_error_names_text_and_bytes_fields() {
    let text = error_message(parse_value(None::<v1::put_request::Data>));
    assert!(text.contains("value (text)") && text.contains("value_bytes"), "{text}");
}

#[test]
fn explicit_replica_count_overrides_consistency_level() {
    let cases = [
        (0, 0, None),
        (1, 0, Some(QuorumSize::Level(Level::One))),
        (2, 0, Some(QuorumSize::Level(Level::Quorum))),
        (3, 0, Some(QuorumSize::Level(Level::All))),
        (4, 0, Some(QuorumSize::Level(Level::LocalOne))),
        (5, 0, Some(QuorumSize::Level(Level::LocalQuorum))),
        (6, 0, Some(QuorumSize::Level(Level::EachQuorum))),
        (0, 2, Some(QuorumSize::Count(2))),
        (3, 1, Some(QuorumSize::Count(1))),
    ];
    for (level, number, replicas) in cases {
        let read = quorum_guarantee(level, number, None).expect("valid");
        assert_eq!((read.quorum_size(), read.sloppy_override()), (replicas, None));
        let write = quorum_guarantee(level, number, Some(true)).expect("valid");
        assert_eq!((write.quorum_size(), write.sloppy_override()), (replicas, Some(true)));
    }
}

#[test]
fn unknown_consistency_level_is_rejected() {
    let text = error_message(quorum_guarantee(9, 2, None));
    assert!(text.starts_with("level: unknown level 9; use LEVEL_ONE"), "{text}");
}

#[test]
fn version_is_accepted_as_causal_context() {
    let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
    let parse = |context: &str| {
        request_options(String::new(), Guarantee::Default, context, RequestOrigin::default())
    };
    let options = parse(&version.to_string()).expect("valid");
    assert_eq!(options.causal_token, Some(CausalToken::Version(version)));
    assert_eq!(parse(""), Ok(RequestOptions::default()));
    let text = error_message(parse("yesterday"));
    assert!(text.starts_with("context: ") && text.contains("\"yesterday\""), "{text}");
}

#[test]
fn proto_receipt_has_same_json_as_http_receipt() {
    let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
    let full = Receipt {
        node_time_ms: 1,
        version: Some(version),
        required: 2,
        replicas: 3,
        acknowledged: vec![NodeId(1), NodeId(2)].into(),
        hinted: vec![NodeId(3)],
        fallbacks: vec![NodeId(2)],
        repaired: vec![NodeId(4)],
        under_replicated: true,
        consistency: Some("lease"),
        leader: Some(NodeId(5)),
        expires_at: Some(Expiry(6)),
        unseen: vec![version],
        siblings: Some(7),
        context: Some("seen".to_owned()),
        level: Some(Level::LocalQuorum),
        region: Some("eu".to_owned()),
    };
    let proto: v1::Receipt = full.clone().to_proto();
    assert_eq!(proto.version, "0000000000000001-0000000000000002");
    for receipt in [full, Receipt::default()] {
        let proto: v1::Receipt = receipt.clone().to_proto();
        assert_eq!(json!(proto), json!(receipt));
    }
}

const CLIENT_ID: &str = "0123456789abcdef";

fn proto_session(client: &str, sequence: u64, acknowledged: u64) -> v1::Session {
    v1::Session {
        client: client.to_owned(),
        started_ms: 5,
        sequence,
        acknowledged_sequence: acknowledged,
    }
}

fn proto_condition(expect: ProtoExpect) -> v1::Condition {
    v1::Condition { expect: Some(expect) }
}

#[test]
fn empty_keyspace_name_selects_default() {
    let options_for = |name: &str| {
        request_options(name.to_owned(), Guarantee::Default, "", RequestOrigin::default())
            .expect("valid")
    };
    assert_eq!(options_for("").keyspace, None);
    assert_eq!(options_for("lists").keyspace.as_deref(), Some("lists"));
}

#[test]
fn write_accepts_session_and_condition() {
    assert_eq!(write_guarantee(None, None), Ok(Guarantee::Default));
    let absent = Some(proto_condition(ProtoExpect::Absent(true)));
    let guarantee = write_guarantee(Some(proto_session(CLIENT_ID, 3, 2)), absent).expect("valid");
    let client = ClientId(0x0123_4567_89ab_cdef);
    let session =
        Some(SessionTag { client, started_ms: 5, sequence: 3, acknowledged: 2, request: None });
    assert_eq!(guarantee, Guarantee::StrongWrite { expect: Some(Precondition::Absent), session });
    let mixed = guarantee.combine(quorum_guarantee(1, 0, None).expect("valid"));
    assert!(matches!(mixed, Err(RequestError::Invalid { field: "options", .. })), "{mixed:?}");
}

#[test]
fn invalid_session_is_rejected() {
    let without_start = v1::Session { started_ms: 0, ..proto_session(CLIENT_ID, 1, 0) };
    assert!(error_message(parse_session(&without_start)).contains("set started_ms"));
    for client in ["", "1", "0123456789abcdeg", "+123456789abcdef", "0123456789abcdef0"] {
        let error = error_message(parse_session(&proto_session(client, 1, 0)));
        assert!(error.starts_with("session: ") && error.contains("16 hexadecimal"), "{error}");
    }
    assert!(
        error_message(parse_session(&proto_session(CLIENT_ID, 0, 0)))
            .contains("sequence numbers start at 1")
    );
}

#[test]
fn valid_conditions_are_parsed() {
    let version = |text: &str| ProtoExpect::Version(text.to_owned());
    let cases = [
        (ProtoExpect::Absent(true), Precondition::Absent),
        (ProtoExpect::Present(true), Precondition::Present),
        (version("0000000000000007-0000000000000000"), Precondition::Revision(Revision(7))),
        (ProtoExpect::Value("ö".to_owned()), Precondition::Value(Bytes::from("ö"))),
        (ProtoExpect::ValueBytes(Bytes::new()), Precondition::Value(Bytes::new())),
    ];
    for (proto, expected) in cases {
        assert_eq!(parse_condition(proto_condition(proto)), Ok(expected));
    }
}

#[test]
fn condition_on_quorum_keyspace_version_always_fails() {
    let foreign = Version { timestamp: Timestamp(7), incarnation: Incarnation(9) };
    assert_eq!(version_precondition(foreign), ALWAYS_FAILS);
    assert_eq!(
        parse_condition(proto_condition(ProtoExpect::Version(foreign.to_string()))),
        Ok(ALWAYS_FAILS)
    );
    let first = Revision::default().next(Timestamp(0));
    assert!(Precondition::Revision(first) != ALWAYS_FAILS, "the first revision is not 0");
}

#[test]
fn invalid_condition_is_rejected() {
    assert!(
        error_message(parse_condition(v1::Condition { expect: None }))
            .contains("set one of absent, present")
    );
    for proto in [ProtoExpect::Absent(false), ProtoExpect::Present(false)] {
        assert!(error_message(parse_condition(proto_condition(proto))).contains("cannot be false"));
    }
    let error =
        error_message(parse_condition(proto_condition(ProtoExpect::Version("7".to_owned()))));
    assert!(
        error.starts_with("condition: ") && error.contains("version from an earlier receipt"),
        "{error}"
    );
}

#[test]
fn read_consistency_is_validated() {
    let parse = |consistency, staleness| {
        read_guarantee(consistency, staleness).map(|guarantee| match guarantee {
            Guarantee::StrongRead(consistency) => Some(consistency),
            _ => None,
        })
    };
    let max_staleness = Duration::from_millis(500);
    let cases = [
        (0, 0, None),
        (1, 0, Some(Consistency::Linearizable)),
        (2, 0, Some(Consistency::Lease)),
        (3, 500, Some(Consistency::Stale { max_staleness })),
    ];
    for (number, staleness, expected) in cases {
        assert_eq!(parse(number, staleness), Ok(expected), "{number}");
    }
    let invalid_cases = [
        (9, 0, "consistency: unknown consistency 9"),
        (3, 0, "max_staleness: required for stale reads"),
        (0, 500, "max_staleness: only applies to stale reads"),
        (1, 500, "max_staleness: only applies to stale reads"),
    ];
    for (number, staleness, prefix) in invalid_cases {
        let error = error_message(parse(number, staleness));
        assert!(error.starts_with(prefix), "{number}: {error}");
    }
}

#[test]
fn transaction_operations_are_parsed() {
    let operation = |key: &str, action| v1::Operation {
        key: key.to_owned(),
        action: Some(action),
        ..Default::default()
    };
    let one = Bytes::from_static(b"1");
    let check = proto_condition(ProtoExpect::Present(true));
    let operations = vec![
        operation("a", ProtoAction::PutBytes(one.clone())),
        operation("b", ProtoAction::AppendBytes(one.clone())),
        operation("c", ProtoAction::Delete(true)),
        operation("d", ProtoAction::Check(check)),
        operation("e", ProtoAction::Read(true)),
        operation("f", ProtoAction::GetAndDelete(true)),
        operation("g", ProtoAction::ReplaceBytes(one.clone())),
        operation("h", ProtoAction::Add(-2)),
        operation(
            "i",
            ProtoAction::ChangeSet(v1::SetChange { add: vec!["1".to_owned()], remove: vec![] }),
        ),
        operation("j", ProtoAction::ExpiresAtMs(7)),
        operation("k", ProtoAction::ExpiresAtMs(0)),
    ];
    let expected = vec![
        (Key::from("a"), Action::Put(one.clone())),
        (Key::from("b"), Action::Append(one.clone())),
        (Key::from("c"), Action::Delete),
        (Key::from("d"), Action::Check(Precondition::Present)),
        (Key::from("e"), Action::Read),
        (Key::from("f"), Action::GetAndDelete),
        (Key::from("g"), Action::Replace(one.clone())),
        (Key::from("h"), Action::Add(-2)),
        (Key::from("i"), Action::UpdateSet(SetUpdate { add: [one].into(), ..Default::default() })),
        (Key::from("j"), Action::SetExpiry(Some(Expiry(7)))),
        (Key::from("k"), Action::SetExpiry(None)),
    ];
    let parse = |operations| parse_transaction(operations, RequestOptions::default());
    let request = parse(operations).expect("valid");
    assert_eq!(request.key, Key::from("a"));
    assert_eq!(request.operation, Operation::Transact(expected));
    let invalid_cases = [
        (vec![], "operations: a transaction must have at least one operation"),
        (vec![operation("", ProtoAction::Delete(true))], "key: must not be empty"),
        (
            vec![operation("c", ProtoAction::Delete(false))],
            "operations: delete is false for key \"c\"",
        ),
        (vec![operation("c", ProtoAction::Read(false))], "operations: read is false for key \"c\""),
        (
            vec![v1::Operation { key: "k".to_owned(), ..Default::default() }],
            "operations: the operation on key \"k\" has no",
        ),
        (
            vec![v1::Operation { min: Some(0), ..operation("k", ProtoAction::Read(true)) }],
            "operations: the operation on key \"k\" has min or max",
        ),
        (
            vec![v1::Operation {
                min: Some(1),
                max: Some(0),
                ..operation("k", ProtoAction::Add(1))
            }],
            "min: 1 is greater than max (0)",
        ),
        (
            vec![v1::Operation { key_bytes: "k".into(), ..operation("k", ProtoAction::Add(1)) }],
            "key_bytes: cannot be combined with key",
        ),
        (vec![operation("d", ProtoAction::Check(v1::Condition { expect: None }))], "condition: "),
    ];
    for (operations, prefix) in invalid_cases {
        let error = error_message(parse(operations));
        assert!(error.starts_with(prefix), "{error}");
    }
}

#[test]
fn results_and_failed_conditions_convert_to_proto() {
    let result = TxnOpResult { existed: true, value_bytes: 5, ..TxnOpResult::default() };
    let proto =
        v1::OperationResult { existed: true, size_bytes: 5, ..v1::OperationResult::default() };
    assert_eq!(result.to_proto(), proto);
    assert_eq!(
        condition_failed_details(2, None),
        v1::ConditionFailed { operation_index: 2, ..v1::ConditionFailed::default() }
    );
    let current = |bytes| StoredValue {
        value: Some(Bytes::from(vec![b'x'; bytes])),
        created: Revision(3),
        modified: Revision(7),
        ..StoredValue::default()
    };
    let proto = condition_failed_details(0, Some(&current(MAX_DETAIL_VALUE_BYTES)));
    assert_eq!((proto.found, proto.value_bytes.len()), (true, MAX_DETAIL_VALUE_BYTES));
    assert_eq!(proto.version, "0000000000000007-0000000000000000");
    let too_long = condition_failed_details(0, Some(&current(MAX_DETAIL_VALUE_BYTES + 1)));
    assert_eq!((too_long.found, too_long.value_bytes.len()), (true, 0));
}

proptest! {
    /// The request field parsers run before the caller is authenticated, so arbitrary input must
    /// not make them panic.
    #[test]
    fn parsers_never_panic(
        text in ".{0,40}|[0-9a-f-]{0,40}|[A-Za-z0-9_-]{0,60}",
        number: u64,
    ) {
        let _parsed = (parse_key(&text), parse_context(&text), parse_session(&proto_session(&text, number, number)));
        let _parsed = (quorum_guarantee(number as i32, number as u32, None), read_guarantee(number as i32, number));
        let _parsed = parse_condition(proto_condition(ProtoExpect::Version(text)));
    }

    #[test]
    fn values_round_trip_through_protobuf(raw: Vec<u8>) {
        let bytes = Bytes::from(raw.clone());
        let decoded = match bytes.clone().into() {
            v1::get_response::Data::Value(text) => text.into_bytes(),
            v1::get_response::Data::ValueBytes(bytes) => {
                prop_assert!(std::str::from_utf8(&bytes).is_err());
                bytes.to_vec()
            }
        };
        prop_assert_eq!(&decoded, &raw);
        let batched = match bytes.into() {
            v1::batch_get_result::Data::Value(text) => text.into_bytes(),
            v1::batch_get_result::Data::ValueBytes(bytes) => bytes.to_vec(),
        };
        prop_assert_eq!(&batched, &raw);
    }
}
