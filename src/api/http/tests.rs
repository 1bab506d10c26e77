use axum::http::HeaderValue;
use bytes::Bytes;
use coterie_core::kv::{Outcome, Receipt, Reply, RequestError};
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{Key, NodeId, Revision};
use serde_json::{Value, json};

use super::*;

async fn parse_json_body(response: Response) -> Value {
    let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await.expect("a body");
    serde_json::from_slice(&bytes).expect("JSON")
}

fn request_with_content_type(path: &str, content_type: &str) -> Request {
    Request::builder()
        .uri(path)
        .header(header::CONTENT_TYPE, content_type)
        .body(Body::empty())
        .expect("a request")
}

#[tokio::test]
async fn error_body_has_code_and_outcome() {
    let outcome = Outcome::Unknown;
    let timeout = RequestError::Timeout { required: 2, received: 1, waited_ms: 500, outcome };
    let unavailable = RequestError::quorum_unavailable(3, 2);
    let cases = [
        (timeout, 504, "timeout", "unknown"),
        (unavailable, 503, "quorum_unavailable", "not-attempted"),
    ];
    for (error, status, code, outcome) in cases {
        let text = error.to_string();
        let response = HttpError::from(error).into_response();
        assert_eq!(response.status(), status);
        let expected = json!({"error": text, "code": code, "outcome": outcome});
        assert_eq!(parse_json_body(response).await, expected);
    }
}

#[tokio::test]
async fn failed_condition_includes_current_value() {
    let current = |value: &'static [u8]| StoredValue {
        value: Some(Bytes::from_static(value)),
        created: Revision(3),
        modified: Revision(7),
        ..StoredValue::default()
    };
    let failed =
        |current| RequestError::ConditionFailed { operation_index: 1, current, cause: None };
    let version = "0000000000000007-0000000000000000";
    let response = HttpError::from(failed(Some(current(b"v")))).into_response();
    assert_eq!(response.status(), 412);
    assert_eq!(response.headers()[header::ETAG], format!("\"{version}\""));
    let body = parse_json_body(response).await;
    let fields = json!([body["operation_index"], body["found"], body["value"], body["version"]]);
    assert_eq!(fields, json!([1, true, "v", version]));
    assert_eq!((&body["code"], &body["outcome"]), (&json!("condition_failed"), &json!("failed")));
    let bytes =
        parse_json_body(HttpError::from(failed(Some(current(&[0xff])))).into_response()).await;
    assert_eq!((bytes.get("value"), &bytes["found"]), (None, &json!(true)));
    let absent = HttpError::from(failed(None)).into_response();
    assert!(!absent.headers().contains_key(header::ETAG));
    let absent = parse_json_body(absent).await;
    assert_eq!((absent.get("version"), &absent["found"]), (None, &json!(false)));
}

#[tokio::test]
async fn leader_header_is_set_when_known() {
    let address = "127.0.0.1:7400".parse().ok();
    let no_leader = RequestError::NoLeader { group: "orders/1".to_owned(), reason: String::new() };
    let error = HttpError::from(no_leader).with_leader(address).into_response();
    assert_eq!(error.headers()[coterie_proto::LEADER_HEADER], "127.0.0.1:7400");
    let known = reply::with_leader_header(StatusCode::OK.into_response(), address);
    assert_eq!(known.headers()["Coterie-Leader"], "127.0.0.1:7400");
    assert!(reply::with_leader_header(StatusCode::OK.into_response(), None).headers().is_empty());
}

#[tokio::test]
async fn append_and_transaction_report_operation_results() {
    let result =
        |existed, value_bytes| TxnOpResult { existed, value_bytes, ..TxnOpResult::default() };
    let receipt = Receipt {
        version: Some(Revision(7).into()),
        consistency: Some("linearizable"),
        leader: Some(NodeId(5)),
        ..Receipt::default()
    };
    let executed =
        Reply { results: vec![result(false, 0), result(true, 9)], receipt, ..Reply::default() };
    let size_bytes = Some(executed.final_value_bytes());
    let key = Key::from("k");
    let appended = reply::KeyResponse { size_bytes, ..reply::KeyResponse::new(&key) };
    let response = reply::json_response(appended, &executed.receipt);
    assert_eq!(response.headers()[header::ETAG], "\"0000000000000007-0000000000000000\"");
    let body = parse_json_body(response).await;
    assert_eq!((&body["key"], &body["size_bytes"]), (&json!("k"), &json!(9)));
    assert_eq!(body["consistency"], "linearizable");
    assert_eq!(body["leader"], "0000000000000005");
    let body = parse_json_body(reply::transaction_response(&executed)).await;
    let expected = json!([{"existed": false, "size_bytes": 0}, {"existed": true, "size_bytes": 9}]);
    assert_eq!(body["results"], expected);
    assert_eq!(body["version"], "0000000000000007-0000000000000000");
}

#[tokio::test]
async fn unknown_path_error_refers_to_index_page() {
    let response = reject_unknown_path(request_with_content_type("/nope", "")).await;
    assert_eq!(response.status(), 404);
    let error = "unknown path /nope; GET / lists the available paths";
    assert_eq!(parse_json_body(response).await, json!({"error": error, "code": "unknown_path"}));
}

#[tokio::test]
async fn unknown_grpc_service_is_unimplemented() {
    let response = reject_unknown_path(request_with_content_type(
        "/coterie.v2.Kv/Get",
        "application/grpc+proto",
    ))
    .await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["grpc-status"], "12");
}

#[tokio::test]
async fn response_405_lists_allowed_methods() {
    let response = reject_non_get_method(Method::POST).await;
    assert_eq!(response.status(), 405);
    assert_eq!(response.headers()[header::ALLOW], "GET, HEAD");
    let body = parse_json_body(response).await;
    assert_eq!(body["code"], "method_not_allowed");
    assert_eq!(body["error"], "method POST is not allowed for this path; use GET, HEAD");
}

#[tokio::test]
async fn readiness_reports_status_and_reason() {
    let ready = || Serving { ready: true, reason: String::new() };
    assert_eq!(readiness_response(ready(), None).status(), 200);
    let two_of_three_down = Quorums { partitions: 8, ..Quorums::default() };
    assert_eq!(readiness_response(ready(), Some(two_of_three_down)).status(), 503);
    let all_available = Quorums { partitions: 8, readable: 8, writable: 8, ..Quorums::default() };
    assert_eq!(readiness_response(ready(), Some(all_available)).status(), 200);
    let reason = String::from("joining by 127.0.0.1:7401");
    let waiting = readiness_response(Serving { ready: false, reason }, None);
    assert_eq!(waiting.status(), 503);
    let body = axum::body::to_bytes(waiting.into_body(), 1024).await.expect("a body");
    assert_eq!(body, r#"{"ready":false,"reason":"joining by 127.0.0.1:7401"}"#);
}

#[test]
fn metrics_content_type_follows_accept_header() {
    let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;q=0.4,*/*";
    let accept = |value| HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(value))]);
    assert_eq!(metrics_content_type(&accept(prometheus)), OPEN_METRICS);
    assert_eq!(metrics_content_type(&accept("*/*")), PROMETHEUS_TEXT);
    assert_eq!(metrics_content_type(&HeaderMap::new()), PROMETHEUS_TEXT);
}
