//! Writes one row, with the requests that fit its content and the kind of keyspace.

use std::cmp::Reverse;
use std::slice;
use std::time::Duration;

use coterie_client::{Bytes, ClientError, CollectionType, Element, PutElements};
use coterie_core::shard::procedure::elements::MAX_PAGE_ELEMENTS;
use coterie_node::config::Limits;
use coterie_proto::states::KeyspaceKind;

use crate::cli::bulk::element_bytes;
use crate::cli::import::destination::Destination;
use crate::cli::import::record;
use crate::cli::import::row::{CollectionPart, Content, Row, RowExpiry, hash_fields};

/// The timeout of a request that is larger than a put may be by default.
const LARGE_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces the row's key, or adds to its set or collection. A retry has the same result.
pub(super) async fn write_row(to: &Destination, row: &Row) -> Result<(), ClientError> {
    let is_strong = to.kind == KeyspaceKind::Strong;
    match &row.content {
        Content::Value(value) if is_strong => put_string(to, row, value).await,
        Content::Value(value) => put_values(to, row, slice::from_ref(value)).await,
        Content::Siblings(values) => put_values(to, row, values).await,
        Content::Fields(fields) if is_strong => {
            let elements = hash_fields(fields).map(|(name, value)| Element {
                member: Some(name.to_owned().into()),
                value_bytes: Some(value),
                ..Element::default()
            });
            put_collection(to, row, CollectionType::Hash, elements.collect()).await
        }
        Content::Fields(fields) => record::replace_record(to, row, fields).await,
        Content::Set(members) if is_strong => {
            let element =
                |it: &String| Element { member: Some(it.clone().into()), ..Element::default() };
            put_collection(to, row, CollectionType::Set, members.iter().map(element).collect())
                .await
        }
        Content::Set(members) => record::add_to_set(to, row, members.clone()).await,
        Content::Collection(part) if is_strong => put_part(to, row, part).await,
        Content::Collection(part) if part.elements.is_empty() => Ok(()),
        Content::Collection(part) => record::add_to_set(to, row, text_members(row, part)?).await,
    }
}

/// Replaces a key with one value, or with several siblings.
async fn put_values(to: &Destination, row: &Row, values: &[Bytes]) -> Result<(), ClientError> {
    // With the key's context, the imported values replace the existing siblings, but not each other.
    let mut context = None;
    if to.kind == KeyspaceKind::Siblings {
        let found = to.keyspace.get(&row.key).fail_on_siblings(false).level(to.level).await?;
        context = found.and_then(|found| found.receipt.context);
    }
    for value in values {
        let put = to.keyspace.put(&row.key, value.clone());
        let put = put.context(context.clone().unwrap_or_default());
        let put = put.ttl(row.expiry.ttl()).expires_at_ms(row.expiry.time_ms());
        put.level(to.level).write_quorum(to.write_quorum).await?;
        to.mark_partial(row);
    }
    Ok(())
}

/// Writes a value to a strong keyspace, in which Redis commands can exceed the size limit of a put.
async fn put_string(to: &Destination, row: &Row, value: &Bytes) -> Result<(), ClientError> {
    match put_values(to, row, slice::from_ref(value)).await {
        Err(error) if error.code() == "too_large" && is_large(row) => {
            load(row, to.keyspace.put_large_value(&row.key, value.clone())).await
        }
        result => result,
    }
}

/// Replaces a key of a strong keyspace with a hash or a set.
async fn put_collection(
    to: &Destination,
    row: &Row,
    collection_type: CollectionType,
    mut elements: Vec<Element>,
) -> Result<(), ClientError> {
    // If any element is too large, the first request must fail, because it replaces the key.
    elements
        .sort_by_key(|it| Reverse(it.member.iter().chain(&it.value_bytes).map(Bytes::len).max()));
    let mut offset = 0;
    for page in record::split_into_batches(elements, MAX_PAGE_ELEMENTS as usize, element_bytes) {
        let count = page.len() as u64;
        load(row, to.keyspace.put_elements(&row.key, collection_type, page).offset(offset)).await?;
        to.mark_partial(row);
        offset += count;
    }
    Ok(())
}

async fn put_part(to: &Destination, row: &Row, part: &CollectionPart) -> Result<(), ClientError> {
    let request = match &part.stream {
        Some(state) => to.keyspace.put_stream_state(&row.key, state.clone()),
        None => {
            let put =
                to.keyspace.put_elements(&row.key, part.collection_type, part.elements.clone());
            put.offset(part.offset).last_id(part.last_id.clone())
        }
    };
    load(row, request).await
}

/// Sends `request` with the row's expiry.
async fn load(row: &Row, mut request: PutElements) -> Result<(), ClientError> {
    if row.expiry != RowExpiry::Default {
        request = request.expires_at_ms(row.expiry.time_ms());
    }
    if is_large(row) {
        request = request.timeout(LARGE_WRITE_TIMEOUT);
    }
    request.await
}

fn is_large(row: &Row) -> bool {
    row.data_bytes() > Limits::DEFAULT_MAX_VALUE_BYTES
}

/// Returns the members of a set as text, which a record keyspace requires.
fn text_members(row: &Row, part: &CollectionPart) -> Result<Vec<String>, ClientError> {
    let text = |element: &Element| String::from_utf8(element.member.as_ref()?.to_vec()).ok();
    part.elements.iter().map(text).collect::<Option<_>>().ok_or_else(|| {
        let key = row.key.quoted();
        let problem = format!("the imported value of {key} is not a set of UTF-8 strings");
        ClientError::invalid_argument("value", problem)
    })
}
