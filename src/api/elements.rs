//! The `ListElements`, `PutElements` and `AppendEntry` calls, and the conversion of elements to
//! and from protobuf.

use bytes::Bytes;
use coterie_core::collection::elements::Element;
use coterie_core::collection::entries::{EntryRange, NewEntry};
use coterie_core::collection::header::CollectionType;
use coterie_core::collection::stream::entry::{EntryId, StreamEntry};
use coterie_core::collection::stream::group::GroupCursor;
use coterie_core::collection::stream::state::{
    ConsumerState, GroupState, PendingState, StreamState,
};
use coterie_core::kv::Guarantee;
use coterie_core::shard::procedure::elements::{CollectionPage, ElementBatch, StatePage};
use coterie_core::shard::procedure::turn::MAX_CALL_WRITE_BYTES;
use coterie_core::types::Expiry;
use coterie_node::service::Node;
use coterie_proto::v1;
use coterie_proto::v1::put_elements_request::Content;
use tonic::Response;

use crate::calls::{insert_leader_address, leader_address};
use crate::codec::{self, RequestOrigin, Result, ToProto, invalid};

/// The size limit of a `PutElements` request, and of its decoded elements. It admits any element
/// that a Redis command can write.
pub(crate) const MAX_LOAD_BYTES: usize = MAX_CALL_WRITE_BYTES + (1 << 20);

/// Serves a `ListElements` call.
pub(crate) async fn list_elements(
    node: &Node,
    request: v1::ListElementsRequest,
    origin: RequestOrigin,
) -> Result<v1::ListElementsResponse> {
    let v1::ListElementsRequest { keyspace, key, key_bytes, limit, cursor, .. } = request;
    let bounds =
        IdBounds { from_id: request.from_id, after_id: request.after_id, to_id: request.to_id };
    let range = bounds.parse(request.reverse)?;
    let options = codec::request_options(keyspace, Guarantee::Default, "", origin)?;
    let key = codec::parse_key_fields(&key, &key_bytes)?;
    let cursor = Some(cursor.as_str()).filter(|cursor| !cursor.is_empty());
    let limit = (limit > 0).then_some(limit);
    if request.stream_state_only {
        if range.is_some() {
            return Err(invalid("stream_state_only", "cannot be combined with an ID or reverse"));
        }
        let page = node.elements.list_stream_state(key, cursor, limit, options).await?;
        return Ok(page.map(state_page_to_proto).unwrap_or_default());
    }
    let page = node.elements.list_elements(key, cursor, limit, range, false, options).await?;
    Ok(page.map(page_to_proto).unwrap_or_default())
}

/// Serves a `PutElements` call.
pub(crate) async fn put_elements(
    node: &Node,
    request: v1::PutElementsRequest,
    origin: RequestOrigin,
) -> Result<v1::PutElementsResponse> {
    let type_name = request.r#type().name();
    let options = codec::write_options(request.keyspace, Guarantee::Default, origin)?;
    let key = codec::parse_key_fields(&request.key, &request.key_bytes)?;
    let expires_at = request.expires_at_ms.map(Expiry);
    if let Some(content) = request.content {
        let has_elements = !request.elements.is_empty() || request.last_id.is_some();
        if has_elements || request.r#type != 0 || request.offset > 0 {
            let problem = "cannot be combined with type, elements, offset or last_id";
            return Err(invalid("content", problem));
        }
        match content {
            Content::ValueBytes(value) => {
                node.elements.put_string(key, value, expires_at, !request.no_ttl, options).await?
            }
            Content::StreamState(state) => {
                let state = parse_stream_state(state)?;
                node.elements.put_stream_state(key, state, expires_at, options).await?
            }
        }
        return Ok(v1::PutElementsResponse {});
    }
    let collection_type = CollectionType::named(type_name).ok_or_else(|| {
        invalid("type", "missing or unknown; use hash, list, set, zset or stream")
    })?;
    let elements = request.elements.into_iter().enumerate();
    let elements = elements.map(|(index, element)| parse_element(collection_type, index, element));
    if request.last_id.is_some() && collection_type != CollectionType::Stream {
        return Err(invalid(
            "last_id",
            format!("applies only to a stream, not to a {collection_type}"),
        ));
    }
    let batch = ElementBatch {
        collection_type,
        offset: request.offset,
        expires_at,
        last_id: request.last_id.map(|id| parse_id("last_id", &id, 0)).transpose()?,
        elements: elements.collect::<Result<_>>()?,
    };
    node.elements.put_elements(key, batch, !request.no_ttl, options).await?;
    Ok(v1::PutElementsResponse {})
}

/// Serves an `AppendEntry` call.
pub(crate) async fn append_entry(
    node: &Node,
    request: v1::AppendEntryRequest,
    origin: RequestOrigin,
) -> Result<Response<v1::AppendEntryResponse>> {
    let guarantee = codec::write_guarantee(request.session, None)?;
    let options = codec::write_options(request.keyspace, guarantee, origin)?;
    let key = codec::parse_key_fields(&request.key, &request.key_bytes)?;
    let ttl = codec::parse_ttl(request.ttl_ms, request.no_ttl)?;
    let entry =
        NewEntry { fields: parse_fields(request.fields)?, max_len: request.max_length, ttl };
    let id = node.elements.append_entry(key.clone(), entry, options.clone()).await?;
    let leader = node.cluster.leader_for_key(options.keyspace_name(), &key);
    let mut response = Response::new(v1::AppendEntryResponse { id: id.to_string() });
    insert_leader_address(response.metadata_mut(), leader_address(node, leader));
    Ok(response)
}

/// The bounds of a read from a stream, as a request gives them. An empty string sets no bound.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IdBounds {
    pub(crate) from_id: String,
    pub(crate) after_id: String,
    pub(crate) to_id: String,
}

impl IdBounds {
    /// Returns the range to read, or `None` if the request has no option that requires a stream.
    pub(crate) fn parse(&self, reverse: bool) -> Result<Option<EntryRange>> {
        if *self == IdBounds::default() && !reverse {
            return Ok(None);
        }
        let mut range = EntryRange { reverse, ..EntryRange::ALL };
        if !self.to_id.is_empty() {
            range.last = parse_id("to_id", &self.to_id, u64::MAX)?;
        }
        match (self.from_id.as_str(), self.after_id.as_str()) {
            ("", "") => {}
            (from_id, "") => range.first = parse_id("from_id", from_id, 0)?,
            ("", after_id) => range = range.after(parse_id("after_id", after_id, u64::MAX)?),
            _ => return Err(invalid("after_id", "cannot be combined with from_id; omit one")),
        }
        Ok(Some(range))
    }
}

/// Parses the ID of an entry. If `text` is only a time, the ID gets `default_sequence`.
fn parse_id(field: &'static str, text: &str, default_sequence: u64) -> Result<EntryId> {
    EntryId::parse(text.as_bytes(), default_sequence).ok_or_else(|| {
        let text: String = text.chars().take(MAX_QUOTED_CHARS).collect();
        let hint = "use an ID such as 1767225600000-0, or a time in Unix milliseconds";
        invalid(field, format!("invalid ID {text:?}; {hint}"))
    })
}

fn parse_fields(fields: Vec<v1::EntryField>) -> Result<Vec<(Bytes, Bytes)>> {
    let parse = |field: v1::EntryField| {
        let name = codec::parse_text_or_bytes("name", field.name, field.name_bytes)?;
        Ok((name, codec::parse_text_or_bytes("value", field.value, field.value_bytes)?))
    };
    fields.into_iter().map(parse).collect()
}

/// The maximum number of characters of an invalid ID that an error message quotes.
const MAX_QUOTED_CHARS: usize = 48;

/// Converts the element at `index` of a request. It must have exactly the fields of its type.
fn parse_element(
    collection_type: CollectionType,
    index: usize,
    element: v1::Element,
) -> Result<Element> {
    let v1::Element { member, value_bytes: value, score, id, fields } = element;
    let parsed = match (member, value, score, id) {
        (None, None, None, Some(id)) if !fields.is_empty() => Some(Element::Entry(StreamEntry {
            id: parse_id("id", &id, 0)?,
            fields: parse_fields(fields)?,
        })),
        _ if !fields.is_empty() => None,
        (Some(name), Some(value), None, None) => Some(Element::Field { name, value }),
        (None, Some(item), None, None) => Some(Element::Item(item)),
        (Some(member), None, None, None) => Some(Element::Member(member)),
        (Some(member), None, Some(score), None) if !score.is_nan() => {
            Some(Element::Scored { member, score })
        }
        _ => None,
    };
    parsed.filter(|element| element.collection_type() == collection_type).ok_or_else(|| {
        let parts = match collection_type {
            CollectionType::Hash => "a member and a value",
            CollectionType::List => "a value",
            CollectionType::Set => "a member",
            CollectionType::SortedSet => "a member and a score that is not NaN",
            CollectionType::Stream => "an ID and at least one field",
        };
        let problem =
            format!("the {collection_type} element at index {index} must have only {parts}");
        invalid("elements", problem)
    })
}

/// Converts a page to its protobuf response.
pub(crate) fn page_to_proto(page: CollectionPage) -> v1::ListElementsResponse {
    v1::ListElementsResponse {
        collection: Some(page.summary.to_proto()),
        elements: page.elements.into_iter().map(element_to_proto).collect(),
        last_id: page.last_id.map(|id| id.to_string()),
        cursor: page.cursor.map(|cursor| cursor.to_string()).unwrap_or_default(),
        expires_at_ms: page.expires_at.to_proto(),
        stream_state: None,
    }
}

fn parse_stream_state(state: v1::StreamState) -> Result<StreamState> {
    let max_deleted_id = match state.max_deleted_id.as_str() {
        "" => EntryId::MIN,
        text => parse_id("max_deleted_id", text, 0)?,
    };
    let groups = state.groups.into_iter().map(parse_group).collect::<Result<_>>()?;
    Ok(StreamState { entries_added: state.entries_added, max_deleted_id, groups })
}

fn parse_group(group: v1::ConsumerGroup) -> Result<GroupState> {
    let consumers = group.consumers.into_iter().map(|consumer| ConsumerState {
        name: consumer.name_bytes,
        seen_ms: consumer.seen_at_ms,
        active_ms: consumer.active_at_ms,
    });
    let pending = group.pending_entries.into_iter().map(|entry| {
        Ok(PendingState {
            id: parse_id("id", &entry.id, 0)?,
            consumer: entry.consumer,
            delivered_ms: entry.delivered_at_ms,
            deliveries: entry.deliveries,
        })
    });
    let last_delivered_id = parse_id("last_delivered_id", &group.last_delivered_id, 0)?;
    Ok(GroupState {
        name: group.name_bytes,
        cursor: GroupCursor { last_delivered_id, entries_read: group.entries_read },
        consumers: consumers.collect(),
        pending: pending.collect::<Result<_>>()?,
    })
}

fn state_page_to_proto(page: StatePage) -> v1::ListElementsResponse {
    let StreamState { entries_added, max_deleted_id, groups } = page.state;
    let max_deleted_id = Some(max_deleted_id).filter(|id| *id != EntryId::MIN);
    v1::ListElementsResponse {
        collection: Some(page.summary.to_proto()),
        cursor: page.cursor.map(|cursor| cursor.to_string()).unwrap_or_default(),
        stream_state: Some(v1::StreamState {
            entries_added,
            max_deleted_id: max_deleted_id.map(|id| id.to_string()).unwrap_or_default(),
            groups: groups.into_iter().map(group_to_proto).collect(),
        }),
        ..v1::ListElementsResponse::default()
    }
}

fn group_to_proto(group: GroupState) -> v1::ConsumerGroup {
    let consumers = group.consumers.into_iter().map(|consumer| v1::Consumer {
        name_bytes: consumer.name,
        seen_at_ms: consumer.seen_ms,
        active_at_ms: consumer.active_ms,
    });
    let pending = group.pending.into_iter().map(|entry| v1::PendingEntry {
        id: entry.id.to_string(),
        consumer: entry.consumer,
        delivered_at_ms: entry.delivered_ms,
        deliveries: entry.deliveries,
    });
    v1::ConsumerGroup {
        name_bytes: group.name,
        last_delivered_id: group.cursor.last_delivered_id.to_string(),
        entries_read: group.cursor.entries_read,
        consumers: consumers.collect(),
        pending_entries: pending.collect(),
    }
}

fn element_to_proto(element: Element) -> v1::Element {
    let empty = v1::Element::default();
    match element {
        Element::Field { name, value } => {
            v1::Element { member: Some(name), value_bytes: Some(value), ..empty }
        }
        Element::Entry(StreamEntry { id, fields }) => {
            let fields = fields.into_iter().map(|(name, value)| v1::EntryField::new(name, value));
            v1::Element { id: Some(id.to_string()), fields: fields.collect(), ..empty }
        }
        Element::Item(item) => v1::Element { value_bytes: Some(item), ..empty },
        Element::Member(member) => v1::Element { member: Some(member), ..empty },
        Element::Scored { member, score } => {
            v1::Element { member: Some(member), score: Some(score), ..empty }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_is_accepted_only_for_its_own_type() {
        for element in [
            Element::Field { name: Bytes::new(), value: Bytes::new() },
            Element::Item(Bytes::new()),
            Element::Entry(StreamEntry {
                id: EntryId::MAX,
                fields: vec![(vec![0xff].into(), Bytes::new())],
            }),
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
