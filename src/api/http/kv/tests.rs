use std::collections::BTreeSet;

use axum::http::HeaderValue;
use coterie_core::collection::ValueKind;
use coterie_core::kv::QuorumSize;
use coterie_core::types::{Expiry, Incarnation, NodeId, Timestamp};
use coterie_core::version::fields::{FieldValue, Fields, encode_fields};
use coterie_node::config::Limits;
use serde_json::{Value, json};

use super::*;

const ETAG: &str = "\"0000000000000001-0000000000000002\"";

fn sample_read_reply(value: Option<&'static [u8]>) -> Reply {
    let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
    let receipt = Receipt {
        version: Some(version),
        required: 2,
        replicas: 3,
        acknowledged: vec![NodeId(1), NodeId(2)].into(),
        ..Receipt::default()
    };
    Reply { value: value.map(Bytes::from_static), receipt, ..Reply::default() }
}

fn sample_read_reply_with_expiry(value: Option<&'static [u8]>) -> Reply {
    let base = sample_read_reply(value);
    Reply { receipt: Receipt { expires_at: Some(Expiry(99)), ..base.receipt }, ..base }
}

#[tokio::test]
async fn read_reports_expiry_in_every_response_format() {
    let read = |value, request_headers: &[_]| {
        build_read_response(
            None,
            &Key::from("k"),
            sample_read_reply_with_expiry(value),
            &header_map(request_headers),
        )
        .expect("a response")
    };
    let response = read(Some(b"bar"), &[]);
    assert_eq!(response.headers()["x-coterie-expires-at"], "99");
    assert_eq!(parse_json_body(response).await["expires_at_ms"], 99);
    let response = read(Some(b"bar"), &[(header::ACCEPT, OCTET_STREAM)]);
    assert_eq!(response.headers()["x-coterie-expires-at"], "99");
    let receipt = response.headers()[reply::RECEIPT_HEADER].to_str().expect("ASCII").to_owned();
    assert!(receipt.contains("\"expires_at_ms\":99"), "{receipt}");
    let response = read(None, &[]);
    assert_eq!(response.status(), 404);
    assert_eq!(parse_json_body(response).await["expires_at_ms"], 99);
}

fn header_map(pairs: &[(header::HeaderName, &'static str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect()
}

fn build_test_read_response(
    value: Option<&'static [u8]>,
    request_headers: &[(header::HeaderName, &'static str)],
) -> Response {
    build_read_response(
        None,
        &Key::from("k"),
        sample_read_reply(value),
        &header_map(request_headers),
    )
    .unwrap_or_else(IntoResponse::into_response)
}

async fn body_bytes(response: Response) -> Bytes {
    axum::body::to_bytes(response.into_body(), 1 << 20).await.expect("a body")
}

async fn parse_json_body(response: Response) -> Value {
    serde_json::from_slice(&body_bytes(response).await).expect("JSON")
}

fn expected_receipt_json() -> Value {
    json!({
        "version": ETAG.trim_matches('"'), "required": 2, "replicas": 3,
        "acknowledged": ["0000000000000001", "0000000000000002"],
        "hinted": [], "fallbacks": [], "repaired": [], "under_replicated": false,
    })
}

fn merge_json_objects(mut object: Value, extra: Value) -> Value {
    let (Some(all), Value::Object(extra)) = (object.as_object_mut(), extra) else {
        panic!("both are objects")
    };
    all.extend(extra);
    object
}

#[tokio::test]
async fn text_is_returned_as_json_with_receipt() {
    let response = build_test_read_response(Some(b"bar"), &[]);
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()[header::ETAG], ETAG);
    assert_eq!(response.headers()[header::CONTENT_TYPE], "application/json");
    let expected = merge_json_objects(json!({"key": "k", "value": "bar"}), expected_receipt_json());
    assert_eq!(parse_json_body(response).await, expected);
}

#[tokio::test]
async fn raw_response_has_receipt_in_header() {
    let response = build_test_read_response(Some(&[0xff, 0]), &[(header::ACCEPT, OCTET_STREAM)]);
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()[header::CONTENT_TYPE], OCTET_STREAM);
    let receipt = response.headers()[reply::RECEIPT_HEADER].to_str().expect("ascii");
    assert_eq!(serde_json::from_str::<Value>(receipt).ok(), Some(expected_receipt_json()));
    assert_eq!(body_bytes(response).await, Bytes::from_static(&[0xff, 0]));
}

#[tokio::test]
async fn binary_value_requested_as_json_returns_406() {
    let response = build_test_read_response(Some(&[0xff, 0]), &[]);
    assert_eq!(response.status(), 406);
    let body_bytes = parse_json_body(response).await;
    assert_eq!(body_bytes["code"], "not_text");
    assert!(
        body_bytes["error"].as_str().is_some_and(|text| text.contains(OCTET_STREAM)),
        "{body_bytes}"
    );
}

#[tokio::test]
async fn record_is_returned_as_json_fields_in_every_format() {
    let fields = Fields::from([
        (Bytes::from("name"), FieldValue::Value(Bytes::from("Ada"))),
        (Bytes::from("photo"), FieldValue::Value(Bytes::from_static(&[0xff]))),
        (Bytes::from("tags"), FieldValue::Set(BTreeSet::from([Bytes::from("x")]))),
        (Bytes::from("visits"), FieldValue::Counter(-2)),
    ]);
    let value = Some(encode_fields(&fields));
    let read = Reply { value, kind: ValueKind::Fields, ..sample_read_reply(None) };
    let key = Key::from("k");
    let fields = json!({"name": "Ada", "photo": {"value_hex": "ff"}, "tags": ["x"], "visits": -2});
    let expected = json!({"key": "k", "fields": fields});
    for accept in ["application/json", OCTET_STREAM] {
        let headers = header_map(&[(header::ACCEPT, accept)]);
        let response = build_read_response(None, &key, read.clone(), &headers).expect("a response");
        let expected = merge_json_objects(expected.clone(), expected_receipt_json());
        assert_eq!(parse_json_body(response).await, expected, "{accept}");
    }
    let in_batch = |operation: Operation| {
        json!(build_response_body(&operation, None, &key, &mut read.clone()))
    };
    assert_eq!(in_batch(Operation::Get { one: false }), expected);
    assert_eq!(in_batch(Operation::GetFields(BTreeSet::new())), expected);
    assert_eq!(in_batch(Operation::Exists), json!({"key": "k"}));
}

#[tokio::test]
async fn not_found_response_includes_receipt() {
    let response = build_test_read_response(None, &[]);
    assert_eq!(response.status(), 404);
    let error = "key \"k\" not found in keyspace \"default\"";
    let expected = json!({"error": error, "code": "not_found", "key": "k"});
    assert_eq!(
        parse_json_body(response).await,
        merge_json_objects(expected, expected_receipt_json())
    );
}

#[tokio::test]
async fn matching_etag_returns_not_modified() {
    let tag_lists =
        [ETAG, "W/\"0000000000000001-0000000000000002\"", "*", "\"other\", \"x\"", "\"other\""];
    let expected = [304, 304, 304, 200, 200];
    for (tags, status) in tag_lists.into_iter().zip(expected) {
        let response = build_test_read_response(Some(b"bar"), &[(header::IF_NONE_MATCH, tags)]);
        assert_eq!(response.status(), status, "{tags}");
        assert_eq!(response.headers()[header::ETAG], ETAG, "{tags}");
        assert_eq!(body_bytes(response).await.is_empty(), status == 304, "{tags}");
    }
    let list = "\"other\", \"0000000000000001-0000000000000002\"";
    assert_eq!(
        build_test_read_response(Some(b"bar"), &[(header::IF_NONE_MATCH, list)]).status(),
        304
    );
}

/// Parses the query of a POST to a key.
fn parse_post_query(query: &str) -> Result<(PostOperation, uri::QueryParams)> {
    let uri = format!("/v1/kv/a/k{query}").parse().expect("a valid URI");
    let post = *uri::lookup_op_param(&uri, &POST_OPERATIONS)?;
    Ok((post, uri::parse_query(post.allowed_params(), &uri, &Limits::default())?))
}

#[test]
fn post_without_known_op_parameter_is_rejected() {
    let replicas = Some(QuorumSize::Count(2));
    for (query, expected) in [
        ("?op=append&write_quorum=2", PostOperation::Append),
        ("?op=increment&write_quorum=2", PostOperation::Increment),
        ("?write_quorum=2&op=update", PostOperation::Update),
        ("?op=expire&ttl=none&write_quorum=2", PostOperation::Expire),
    ] {
        let (post, query_params) = parse_post_query(query).expect(query);
        assert_eq!(
            (post, query_params.options.guarantee.quorum_size()),
            (expected, replicas),
            "{query}"
        );
    }
    for query in ["", "?write_quorum=2", "?op=prepend", "?op="] {
        let error = parse_post_query(query).expect_err(query).to_string();
        assert!(error.starts_with("op: "), "{query}: {error}");
        let valid_names = POST_OPERATIONS.map(|(name, _)| name).join(", ");
        assert!(error.ends_with(&valid_names), "{query}: {error}");
    }
    assert!(parse_post_query("?op=append&op=append").is_err());
    assert!(parse_post_query("?op=append&by=1").is_err());
}

#[test]
fn increment_amount_is_parsed() {
    let by = |query: &str| {
        parse_post_query(&format!("?op=increment{query}")).map(|(_, params)| params.increment_by)
    };
    assert_eq!(by(""), Ok(1));
    assert_eq!(by("&by=-5"), Ok(-5));
    assert_eq!(by("&by=9223372036854775807"), Ok(i64::MAX));
    for query in ["&by=", "&by=1.5", "&by=9223372036854775808"] {
        let error = by(query).expect_err(query).to_string();
        assert!(error.starts_with("by: "), "{query}: {error}");
        assert!(error.contains("is not a 64-bit integer"), "{query}: {error}");
    }
}
