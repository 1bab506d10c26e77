//! The entry point of the `http_request` fuzz target.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use coterie_core::kv::RequestOptions;
use coterie_node::config::Limits;

use crate::http::body::{ValueFormat, parse_value_body};
use crate::http::{condition, uri};

/// Parses `data` as an HTTP request: a URI on the first line, and then lines that are each tried
/// as a `name:value` header and as a JSON body.
pub fn http_request(data: &[u8]) {
    let mut lines = data.split(|byte| *byte == b'\n');
    if let Some(Ok(target)) = lines.next().map(Uri::try_from) {
        parse_uri(&target);
    }
    let mut headers = HeaderMap::new();
    for line in lines {
        let _ = parse_value_body(line);
        if let Some((name, value)) = split_header(line) {
            headers.append(name, value);
        }
    }
    ValueFormat::from_accept_header(&headers);
    ValueFormat::from_content_type_header(&headers);
    let _ = condition::apply_context_header(&headers, RequestOptions::default());
    let _ = condition::apply_read_headers(&headers, RequestOptions::default());
    let _ = condition::apply_write_headers(&headers, RequestOptions::default());
}

fn parse_uri(target: &Uri) {
    let _ = uri::parse_key_path(target.path());
    let _ = uri::parse_keyspace_path(target.path());
    for allowed in [uri::READ_QUERY, uri::PUT_QUERY, uri::WRITE_QUERY, uri::LIST_QUERY] {
        let _ = uri::parse_query(allowed, target, &Limits::default());
    }
    let _ = uri::parse_watch_query(target, None);
    let _ = uri::parse_ring_query(target);
    let _ = uri::parse_inspect_query(target);
    let _ = uri::is_quorum_check_requested(target);
}

fn split_header(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    let name = HeaderName::from_bytes(&line[..colon]).ok()?;
    let value = HeaderValue::from_bytes(&line[colon + 1..]).ok()?;
    Some((name, value))
}
