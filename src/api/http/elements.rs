//! Handlers for the elements of a collection: `GET /v1/kv/{keyspace}/{key}?elements=true`, and
//! `POST /v1/kv/{keyspace}/{key}?op=append-entry`.

use axum::Json;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use bytes::Bytes;
use coterie_core::collection::entries::NewEntry;
use coterie_core::kv::RequestOptions;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Key, from_hex, hex};
use coterie_node::service::Node;
use coterie_proto::{NOT_FOUND, text_or_bytes, v1};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::calls::leader_address;
use crate::codec::{Result, invalid};
use crate::elements::page_to_proto;
use crate::error;
use crate::http::body::{JsonObject, parse_json_body};
use crate::http::openapi::proto;
use crate::http::reply::{HttpError, HttpResult, ValueBody, with_leader_header};
use crate::http::{condition, uri};

/// One page of the elements of a collection.
#[derive(Serialize, ToSchema)]
#[schema(as = ElementPage)]
pub(crate) struct ElementPageBody {
    /// The type and the length of the whole collection.
    #[schema(value_type = proto::Collection)]
    collection: v1::Collection,
    /// The elements. A list is in order from front to back, and a stream in the order of its IDs.
    /// Other types are in no particular order, except for a sorted set with `by_score`.
    elements: Vec<ElementBody>,
    /// The cursor from which a client requests the next page. Null on the last page.
    #[schema(required)]
    cursor: Option<String>,
    /// The expiry time of the collection, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The highest ID that a stream has assigned, even if that entry has been removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_id: Option<String>,
}

/// One element. A hash has a member and a value, a list a value, a set a member, a sorted set a
/// member and a score, and a stream an ID and fields.
#[derive(Serialize, ToSchema)]
#[schema(as = CollectionElement)]
struct ElementBody {
    /// The member or the field name, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    /// The member or the field name in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    member_hex: Option<String>,
    #[serde(flatten)]
    value: ValueBody,
    /// The score as a decimal number, or `inf` or `-inf`.
    #[serde(skip_serializing_if = "Option::is_none")]
    score: Option<String>,
    /// The ID of an entry of a stream, such as `1767225600000-0`.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// The fields of an entry of a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields: Option<Vec<EntryFieldBody>>,
}

/// One field of an entry of a stream.
#[derive(Serialize, ToSchema)]
#[schema(as = StoredEntryField)]
struct EntryFieldBody {
    /// The name, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The name in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    name_hex: Option<String>,
    #[serde(flatten)]
    value: ValueBody,
}

impl From<v1::EntryField> for EntryFieldBody {
    fn from(field: v1::EntryField) -> EntryFieldBody {
        let value = if field.value.is_empty() { field.value_bytes } else { field.value.into() };
        let has_text_name = field.name_bytes.is_empty();
        EntryFieldBody {
            name: has_text_name.then_some(field.name),
            name_hex: (!has_text_name).then(|| hex(&field.name_bytes)),
            value: value.into(),
        }
    }
}

impl From<v1::Element> for ElementBody {
    fn from(element: v1::Element) -> ElementBody {
        let score = element.score_text();
        let (member, member_hex) = match element.member.map(text_or_bytes).transpose() {
            Ok(text) => (text, None),
            Err(bytes) => (None, Some(hex(&bytes))),
        };
        let value = element.value_bytes.map(ValueBody::from).unwrap_or_default();
        let fields = element.fields.into_iter().map(EntryFieldBody::from);
        let fields = element.id.is_some().then(|| fields.collect());
        ElementBody { member, member_hex, value, score, id: element.id, fields }
    }
}

/// Responds with one page of the collection at the key in the path.
pub(crate) async fn list_elements(node: &Node, parts: &Parts) -> HttpResult {
    let uri::KeyPath { keyspace, key } = uri::parse_key_path(parts.uri.path())?;
    let uri::QueryParams { options, listing, ids, by_score, .. } =
        uri::parse_request(uri::ELEMENTS_QUERY, keyspace, parts, node.limits())?;
    let unsupported = condition::SINGLE_KEY_HEADERS;
    condition::reject_single_key_headers(&parts.headers, unsupported, uri::ELEMENTS_QUERY.name)?;
    let keyspace = options.keyspace.clone();
    let cursor = listing.cursor.as_deref();
    let range = ids.parse(listing.reverse)?;
    let page =
        node.elements.list_elements(key.clone(), cursor, listing.limit, range, by_score, options);
    let Some(page) = page.await?.map(page_to_proto) else {
        let message = match cursor {
            None => error::not_found_message(keyspace.as_deref(), &key),
            Some(_) => {
                "the collection was deleted or replaced; start again without a cursor".into()
            }
        };
        return Err(HttpError::new(StatusCode::NOT_FOUND, NOT_FOUND, message));
    };
    let body = ElementPageBody {
        collection: page.collection.unwrap_or_default(),
        elements: page.elements.into_iter().map(ElementBody::from).collect(),
        cursor: Some(page.cursor).filter(|cursor| !cursor.is_empty()),
        expires_at_ms: page.expires_at_ms,
        last_id: page.last_id,
    };
    Ok(Json(body).into_response())
}

/// An entry to append to a stream.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewEntry)]
pub(crate) struct NewEntryBody {
    /// At least one field. The size limit of a value applies to all names and values together.
    #[schema(value_type = Vec<NewFieldBody>)]
    fields: Vec<JsonObject<NewFieldBody>>,
    /// Removes the oldest entries, so that at most this many remain. It must be at least 1.
    max_length: Option<u64>,
}

/// One field of a new entry. It has exactly one form of the name and of the value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewEntryField)]
struct NewFieldBody {
    /// The name as text.
    name: Option<String>,
    /// The name in hexadecimal.
    name_hex: Option<String>,
    /// The value as text.
    value: Option<String>,
    /// The value in hexadecimal.
    value_hex: Option<String>,
}

/// The result of an append to a stream.
#[derive(Serialize, ToSchema)]
#[schema(as = AppendedEntry)]
pub(crate) struct AppendedEntryBody {
    /// The ID of the new entry, which is above all earlier IDs of the stream.
    id: String,
}

/// Appends the entry in `body` to the stream at `key`.
pub(crate) async fn append_entry(
    node: &Node,
    key: Key,
    body: &[u8],
    ttl: Option<Ttl>,
    options: RequestOptions,
) -> HttpResult {
    let usage = r#"expected {"fields":[{"name":"n","value":"v"}]}, and optionally max_length"#;
    let NewEntryBody { fields, max_length } = parse_json_body(body, usage)?;
    let fields = fields.into_iter().map(|JsonObject(field)| {
        let name = parse_text_or_hex("name", field.name, field.name_hex)?;
        Ok((name, parse_text_or_hex("value", field.value, field.value_hex)?))
    });
    let entry = NewEntry { fields: fields.collect::<Result<_>>()?, max_len: max_length, ttl };
    let id = node.elements.append_entry(key.clone(), entry, options.clone()).await?;
    let leader = node.cluster.leader_for_key(options.keyspace_name(), &key);
    let response = Json(AppendedEntryBody { id: id.to_string() }).into_response();
    Ok(with_leader_header(response, leader_address(node, leader)))
}

/// Returns the name or the value of a field, which is given either as text or in hexadecimal.
fn parse_text_or_hex(part: &str, text: Option<String>, digits: Option<String>) -> Result<Bytes> {
    match (text, digits) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(digits)) => from_hex(&digits).map(Bytes::from).ok_or_else(|| {
            invalid("fields", format!("{part}_hex must be an even number of hexadecimal digits"))
        }),
        _ => Err(invalid("fields", format!("each must have exactly one of {part} and {part}_hex"))),
    }
}
