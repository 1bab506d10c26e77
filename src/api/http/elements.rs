//! Handler for the elements of a collection: `GET /v1/{keyspace}/{key}?elements=true`.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use coterie_core::kv::RequestOptions;
use coterie_core::types::hex;
use coterie_node::service::Node;
use coterie_proto::{NOT_FOUND, text_or_bytes, v1};
use serde::Serialize;
use utoipa::ToSchema;

use crate::elements::page_to_proto;
use crate::http::openapi::proto;
use crate::http::reply::{HttpError, ValueBody};
use crate::http::{condition, uri};
use crate::{auth, error};

/// One page of the elements of a collection.
#[derive(Serialize, ToSchema)]
#[schema(as = ElementPage)]
pub(crate) struct ElementPageBody {
    /// The type and the length of the whole collection.
    #[schema(value_type = proto::Collection)]
    collection: v1::Collection,
    /// The elements. A list is in order from front to back. Other types are in no particular order.
    elements: Vec<ElementBody>,
    /// The cursor from which a client requests the next page. Null on the last page.
    #[schema(required)]
    cursor: Option<String>,
    /// The expiry time of the collection, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

/// One element. A hash has a member and a value, a list a value, a set a member, and a sorted set a
/// member and a score.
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
}

impl From<v1::Element> for ElementBody {
    fn from(element: v1::Element) -> ElementBody {
        let score = element.score_text();
        let (member, member_hex) = match element.member.map(text_or_bytes).transpose() {
            Ok(text) => (text, None),
            Err(bytes) => (None, Some(hex(&bytes))),
        };
        let value = element.value.map(ValueBody::from).unwrap_or_default();
        ElementBody { member, member_hex, value, score }
    }
}

/// Responds with one page of the collection at the key in the path.
pub(crate) async fn list_elements(node: &Node, parts: &Parts) -> Result<Response, HttpError> {
    let path = uri::parse_key_path(parts.uri.path())?;
    let uri::QueryParams { options, listing, .. } =
        uri::parse_query(uri::ELEMENTS_QUERY, &parts.uri, node.limits())?;
    let unsupported = condition::SINGLE_KEY_HEADERS;
    condition::reject_single_key_headers(&parts.headers, unsupported, uri::ELEMENTS_QUERY.name)?;
    let caller = auth::caller_from_extensions(&parts.extensions);
    let options = RequestOptions { keyspace: path.keyspace.map(Arc::from), caller, ..options };
    let cursor = listing.cursor.as_deref();
    let page = node.elements().list_elements(path.key.clone(), cursor, listing.limit, options);
    let Some(page) = page.await?.map(page_to_proto) else {
        let message = match cursor {
            None => error::not_found_message(&path.key),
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
    };
    Ok(Json(body).into_response())
}
