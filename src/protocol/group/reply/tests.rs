use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::protocol::group::refusal::{SessionError, ValueProblem};
use crate::types::KeyspaceId;

fn any_result() -> impl Strategy<Value = StepResult> {
    let former = prop_oneof![3 => Just(None), 1 => option::of(vec(any::<u8>(), 0..40))];
    let special = prop_oneof![3 => Just((false, 0_i64, 0_u32)), 1 => any::<(bool, i64, u32)>()];
    let numbers = (any::<bool>(), option::of(any::<u64>()), any::<u64>());
    (numbers, former, special, any_end()).prop_map(
        |((existed, created, value_bytes), former, (is_set, count, elements), expires_at)| {
            let created = created.map(Revision);
            let former = former.map(Bytes::from);
            StepResult {
                existed,
                created,
                value_bytes,
                former,
                is_set,
                count,
                elements,
                expires_at,
            }
        },
    )
}

fn any_end() -> impl Strategy<Value = Option<Expiry>> {
    option::weighted(0.2, any::<u64>().prop_map(Expiry))
}

fn any_current() -> impl Strategy<Value = Stored> {
    let value = option::of(vec(any::<u8>(), 0..40));
    (value, any::<(u64, u64)>(), any::<bool>(), any_end()).prop_map(
        |(value, (created, modified), is_set, expires_at)| Stored {
            value: value.map(Bytes::from),
            created: Revision(created),
            modified: Revision(modified),
            is_set,
            expires_at,
        },
    )
}

fn any_refusal() -> impl Strategy<Value = WriteRefusal> {
    let numbers = || any::<(u64, u64)>();
    prop_oneof![
        (0..100_usize, option::of(any_current()))
            .prop_map(|(step, current)| WriteRefusal::ConditionFailed { step, current }),
        (0..100_usize, numbers()).prop_map(|(step, (bytes, bytes_max))| {
            WriteRefusal::ValueTooLarge { step, bytes, bytes_max }
        }),
        (0..100_usize, any::<u32>()).prop_map(|(step, keyspace)| {
            WriteRefusal::KeyspaceDropped { step, keyspace: KeyspaceId(keyspace) }
        }),
        (0..100_usize, select(&ValueProblem::ALL[..]))
            .prop_map(|(step, problem)| WriteRefusal::WrongValue { step, problem }),
        any::<u64>().prop_map(|sequence| SessionError::Unknown { sequence }.into()),
        any::<u64>().prop_map(|sequence| SessionError::Reused { sequence }.into()),
        numbers().prop_map(|(sequence, acknowledged)| {
            SessionError::Acknowledged { sequence, acknowledged }.into()
        }),
        numbers().prop_map(|(sequence, acknowledged)| {
            SessionError::WindowExceeded { sequence, acknowledged }.into()
        }),
        ".{0,20}".prop_map(|detail| WriteRefusal::Malformed { detail }),
    ]
}

/// Any reply at all.
pub(in crate::protocol::group) fn any_reply() -> impl Strategy<Value = Reply> {
    let written = (any::<u64>(), vec(any_result(), 0..5))
        .prop_map(|(revision, results)| Reply::Written { revision: Revision(revision), results });
    prop_oneof![written, any_refusal().prop_map(Reply::Refused)]
}

proptest! {
    #[test]
    fn a_reply_survives_its_bytes(reply in any_reply()) {
        prop_assert_eq!(Reply::decode(&reply.encode()), Ok(reply));
    }

    #[test]
    fn a_reply_cut_short_is_found(reply in any_reply(), cut in any::<prop::sample::Index>()) {
        let bytes = reply.encode();
        let cut = cut.index(bytes.len());
        prop_assert_eq!(Reply::decode(&bytes[..cut]), Err(DecodeError::EndsEarly));
    }

    #[test]
    fn no_bytes_panic(mut bytes in vec(any::<u8>(), 0..80), known in any::<bool>()) {
        if known && !bytes.is_empty() {
            bytes[0] = VERSION;
        }
        if let Ok(reply) = Reply::decode(&bytes) {
            prop_assert_eq!(&reply.encode()[..], &bytes[..]);
        }
    }

    #[test]
    fn a_shortened_reply_is_small_and_of_the_same_outcome(
        reply in any_reply(),
        bytes_max in 0..100_usize,
    ) {
        let short = reply.clone().shortened(bytes_max);
        let whole = reply.encode().len();
        prop_assert!(short.encode().len() <= whole);
        prop_assert_eq!(short == reply, whole <= bytes_max || short.encode().len() == whole);
        prop_assert_eq!(std::mem::discriminant(&short), std::mem::discriminant(&reply));
        prop_assert_eq!(short.clone().shortened(bytes_max), short);
    }
}

#[test]
fn unknown_versions_and_kinds_are_named() {
    let said = |bytes: &[u8]| Reply::decode(bytes).map_err(|error| error.to_string());
    let expected = "a reply has version 2, which this program does not know";
    assert_eq!(said(&[2, 1]), Err(expected.to_owned()));
    assert_eq!(said(&[1, 99]), Err("a reply has the unknown kind 99".to_owned()));
}

#[test]
fn a_shortened_refusal_keeps_the_revisions_and_says_that_the_value_is_left_out() {
    let current = Stored {
        value: Some(Bytes::from_static(b"a long value")),
        created: Revision(3),
        modified: Revision(4),
        ..Stored::default()
    };
    let refused = |current| Reply::Refused(WriteRefusal::ConditionFailed { step: 1, current });
    let expected = refused(Some(Stored { value: None, ..current.clone() }));
    assert_eq!(refused(Some(current)).shortened(0), expected);
    assert_eq!(refused(None).shortened(0), refused(None), "no value is not one left out");
}

#[test]
fn a_shortened_reply_leaves_values_out_before_the_results_of_steps() {
    let written = |results| Reply::Written { revision: Revision(7), results };
    let step = |former| StepResult { existed: true, former, ..StepResult::default() };
    let told = written(vec![step(Some(Bytes::from_static(&[7; 100])))]);
    assert_eq!(told.clone().shortened(50), written(vec![step(None)]));
    assert_eq!(told.clone().shortened(200), told);
    assert_eq!(told.shortened(20), written(Vec::new()));
}

#[test]
fn replies_that_tell_nothing_new_are_written_as_they_were() {
    let step = StepResult { existed: true, value_bytes: 5, ..StepResult::default() };
    let reply = |step| Reply::Written { revision: Revision(7), results: vec![step] }.encode();
    let revision: [u8; 12] = [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0];
    let result: [u8; 10] = [1, 0, 5, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(reply(step.clone()), [&[1, 1][..], &revision, &result].concat());
    let over = StepResult { former: Some(Bytes::from_static(b"v")), ..step };
    let former = [1, 1, 0, 0, 0, b'v'];
    assert_eq!(reply(over), [&[1, 9][..], &revision, &result, &former].concat());
}
