//! Checks a line of a collection as a node would. The node sees a line only after the first one has
//! replaced the key.

use anyhow::{Result, anyhow, bail, ensure};
use coterie_client::{CollectionType, Element, StreamState};
use coterie_core::collection::stream::entry::EntryId;
use coterie_core::shard::procedure::elements::MAX_PAGE_ELEMENTS;

use crate::cli::import::row::CollectionPart;

pub(super) fn check_part(part: &CollectionPart) -> Result<()> {
    let (expected, description) = match part.collection_type {
        CollectionType::Hash => (&["member", "value"][..], "a member and a value"),
        CollectionType::List => (&["value"][..], "a value"),
        CollectionType::Set => (&["member"][..], "a member"),
        CollectionType::Zset => (&["member", "score"][..], "a member and a score that is not NaN"),
        CollectionType::Stream => (&["id", "fields"][..], "an ID and at least one field"),
        CollectionType::Unspecified => bail!("`type` must be hash, list, set, zset or stream"),
    };
    ensure!(
        part.elements.len() <= MAX_PAGE_ELEMENTS as usize,
        "a line may have at most {MAX_PAGE_ELEMENTS} elements; put the others in a line with an \
         `offset`"
    );
    let mut previous_id = EntryId::MIN;
    for (index, element) in part.elements.iter().enumerate() {
        let is_valid = present_parts(element).eq(expected.iter().copied())
            && !element.score.is_some_and(f64::is_nan);
        ensure!(is_valid, "the element at index {index} must have only {description}");
        if let Some(text) = &element.id {
            let id = parse_id(text)?;
            ensure!(id > previous_id, "the ID {id} must be greater than {previous_id}");
            previous_id = id;
        }
    }
    if let Some(last_id) = &part.last_id {
        ensure!(part.collection_type == CollectionType::Stream, "only a stream has a `last_id`");
        parse_id(last_id)?;
    }
    part.stream.as_ref().map_or(Ok(()), check_stream_state)
}

fn present_parts(element: &Element) -> impl Iterator<Item = &'static str> {
    let parts = [
        element.member.is_some().then_some("member"),
        element.value_bytes.is_some().then_some("value"),
        element.score.is_some().then_some("score"),
        element.id.is_some().then_some("id"),
        (!element.fields.is_empty()).then_some("fields"),
    ];
    parts.into_iter().flatten()
}

fn check_stream_state(state: &StreamState) -> Result<()> {
    if !state.max_deleted_id.is_empty() {
        parse_id(&state.max_deleted_id)?;
    }
    for group in &state.groups {
        parse_id(&group.last_delivered_id)?;
        group.pending_entries.iter().try_for_each(|entry| parse_id(&entry.id).map(drop))?;
    }
    Ok(())
}

fn parse_id(text: &str) -> Result<EntryId> {
    EntryId::parse(text.as_bytes(), 0)
        .ok_or_else(|| anyhow!("invalid ID {text:.48}; use an ID such as 1767225600000-0"))
}
