//! The `ListElements` and `PutElements` calls, and the conversion of elements to and from protobuf.

use coterie_core::kv::Guarantee;
use coterie_core::shard::collection::elements::Element;
use coterie_core::shard::collection::header::CollectionType;
use coterie_core::shard::collection::requests::{CollectionPage, ElementBatch};
use coterie_core::types::Expiry;
use coterie_node::service::Node;
use coterie_proto::v1;

use crate::codec::{self, RequestOrigin, Result, ToProto, invalid};

/// Serves a `ListElements` call.
pub(crate) async fn list_elements(
    node: &Node,
    request: v1::ListElementsRequest,
    origin: RequestOrigin,
) -> Result<v1::ListElementsResponse> {
    let v1::ListElementsRequest { keyspace, key, key_bytes, limit, cursor } = request;
    let options = codec::request_options(keyspace, Guarantee::Default, "", origin)?;
    let key = codec::parse_key_fields(&key, &key_bytes)?;
    let cursor = Some(cursor.as_str()).filter(|cursor| !cursor.is_empty());
    let limit = (limit > 0).then_some(limit);
    let page = node.elements().list_elements(key, cursor, limit, options).await?;
    Ok(page.map(page_to_proto).unwrap_or_default())
}

/// Serves a `PutElements` call.
pub(crate) async fn put_elements(
    node: &Node,
    request: v1::PutElementsRequest,
    origin: RequestOrigin,
) -> Result<v1::PutElementsResponse> {
    let options = codec::request_options(request.keyspace, Guarantee::Default, "", origin)?;
    let key = codec::parse_key_fields(&request.key, &request.key_bytes)?;
    let collection_type = CollectionType::named(&request.r#type).ok_or_else(|| {
        let name: String = request.r#type.chars().take(MAX_QUOTED_CHARS).collect();
        invalid("type", format!("unknown type {name:?}; use hash, list, set or zset"))
    })?;
    let elements = request.elements.into_iter().enumerate();
    let elements = elements.map(|(index, element)| parse_element(collection_type, index, element));
    let batch = ElementBatch {
        collection_type,
        offset: request.offset,
        expires_at: request.expires_at_ms.map(Expiry),
        elements: elements.collect::<Result<_>>()?,
    };
    node.elements().put_elements(key, batch, !request.no_ttl, options).await?;
    Ok(v1::PutElementsResponse {})
}

/// The maximum number of characters of an unknown type that an error message quotes.
const MAX_QUOTED_CHARS: usize = 32;

/// Converts the element at `index` of a request. It must have exactly the fields of its type.
fn parse_element(
    collection_type: CollectionType,
    index: usize,
    element: v1::Element,
) -> Result<Element> {
    let fields = match (collection_type, element.member, element.value, element.score) {
        (CollectionType::Hash, Some(name), Some(value), None) => {
            return Ok(Element::Field { name, value });
        }
        (CollectionType::List, None, Some(item), None) => return Ok(Element::Item(item)),
        (CollectionType::Set, Some(member), None, None) => return Ok(Element::Member(member)),
        (CollectionType::SortedSet, Some(member), None, Some(score)) if !score.is_nan() => {
            return Ok(Element::Scored { member, score });
        }
        (CollectionType::Stream, ..) => "an ID and fields",
        (CollectionType::Hash, ..) => "a member and a value",
        (CollectionType::List, ..) => "a value",
        (CollectionType::Set, ..) => "a member",
        (CollectionType::SortedSet, ..) => "a member and a score that is not NaN",
    };
    let problem = format!("the {collection_type} element at index {index} must have only {fields}");
    Err(invalid("elements", problem))
}

/// Converts a page to its protobuf response.
pub(crate) fn page_to_proto(page: CollectionPage) -> v1::ListElementsResponse {
    v1::ListElementsResponse {
        collection: Some(page.summary.to_proto()),
        elements: page.elements.into_iter().map(element_to_proto).collect(),
        cursor: page.cursor.map(|cursor| cursor.to_string()).unwrap_or_default(),
        expires_at_ms: page.expires_at.to_proto(),
    }
}

fn element_to_proto(element: Element) -> v1::Element {
    let empty = v1::Element::default();
    match element {
        Element::Field { name, value } => {
            v1::Element { member: Some(name), value: Some(value), ..empty }
        }
        Element::Item(item) => v1::Element { value: Some(item), ..empty },
        Element::Member(member) => v1::Element { member: Some(member), ..empty },
        Element::Scored { member, score } => {
            v1::Element { member: Some(member), score: Some(score), ..empty }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn element_is_accepted_only_for_its_own_type() {
        for element in [
            Element::Field { name: Bytes::new(), value: Bytes::new() },
            Element::Item(Bytes::new()),
            Element::Member(Bytes::new()),
            Element::Scored { member: Bytes::new(), score: f64::INFINITY },
        ] {
            for collection_type in CollectionType::ALL {
                let parsed = parse_element(collection_type, 0, element_to_proto(element.clone()));
                let expected = (collection_type == element.collection_type()).then_some(&element);
                assert_eq!(parsed.as_ref().ok(), expected);
            }
        }
        let nan = element_to_proto(Element::Scored { member: Bytes::new(), score: f64::NAN });
        assert!(parse_element(CollectionType::SortedSet, 0, nan).is_err());
    }
}
