//! Converts DynamoDB JSON, in which each value is wrapped in its type, to ordinary cells.
//!
//! See "Data type descriptors" in the DynamoDB Developer Guide, under "DynamoDB low-level API".

use std::borrow::Cow;

use anyhow::{Context, anyhow, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::value::RawValue;

use super::document::{Cell, Member, excerpt, parse_object, parse_string, write_object};

/// Maximum nesting of lists and maps, which bounds the recursion. DynamoDB allows 32 levels.
const MAX_DEPTH: usize = 64;

/// The members of a scan or query response that refer to the next page.
const CURSORS: [&str; 2] = ["LastEvaluatedKey", "NextToken"];
/// Its other members.
const SCAN_MEMBERS: [&str; 5] =
    ["Items", "Count", "ScannedCount", "ConsumedCapacity", "ResponseMetadata"];

const FORMAT_HINT: &str = "if the file has ordinary JSON, pass --format json";

fn is_scan_member(member: &Member<'_>) -> bool {
    SCAN_MEMBERS.iter().chain(&CURSORS).any(|name| *name == member.name)
}

/// Returns whether `start`, which ends with `[`, is a scan response up to its first item.
pub(super) fn is_scan_start(start: &[u8]) -> bool {
    let closed = String::from_utf8_lossy(start) + "]}";
    parse_object(&closed).is_ok_and(|members| {
        members.iter().all(is_scan_member) && members.last().is_some_and(|it| it.name == "Items")
    })
}

/// Returns whether a scan response refers to a further page.
pub(super) fn has_next_page(response: &[Member<'_>]) -> anyhow::Result<bool> {
    if let Some(Member { name, .. }) = response.iter().find(|member| !is_scan_member(member)) {
        bail!("the output of a DynamoDB scan has no member {}; {FORMAT_HINT}", excerpt(name));
    }
    Ok(response.iter().any(|member| CURSORS.contains(&&*member.name) && !member.cell.is_empty()))
}

/// Returns whether all members are objects. An ordinary document of that shape could have no key.
pub(super) fn is_item(members: &[Member<'_>]) -> bool {
    !members.is_empty() && members.iter().all(|member| json_of(member).starts_with('{'))
}

/// Converts an item. An export to S3 wraps it in an object with the single member `Item`.
pub(super) fn convert_item(members: Vec<Member<'_>>) -> anyhow::Result<Vec<Member<'static>>> {
    if let [wrapper] = &members[..]
        && wrapper.name == "Item"
        && let Ok(item) = parse_object(json_of(wrapper))
        && is_item(&item)
    {
        return convert_map(&item, 0).map_err(|error| anyhow!("{error:#}"));
    }
    convert_map(&members, 0).map_err(|error| anyhow!("{error:#}; {FORMAT_HINT}"))
}

fn json_of<'a>(member: &'a Member<'_>) -> &'a str {
    if let Cell::Json(json) = &member.cell { json } else { "" }
}

fn convert_map(members: &[Member<'_>], depth: usize) -> anyhow::Result<Vec<Member<'static>>> {
    let convert = |member: &Member<'_>| {
        let cell = convert_attribute(json_of(member), depth)
            .with_context(|| format!("attribute {}", excerpt(&member.name)))?;
        Ok(Member { name: Cow::Owned(member.name.to_string()), cell })
    };
    members.iter().map(convert).collect()
}

/// Converts an object such as `{"N":"19.90"}`.
fn convert_attribute(json: &str, depth: usize) -> anyhow::Result<Cell<'static>> {
    match parse_object(json).as_deref() {
        Ok([typed]) => convert_value(&typed.name, json_of(typed), depth),
        _ => bail!("expected a DynamoDB type and value, but found {}", excerpt(json)),
    }
}

fn convert_value(type_name: &str, json: &str, depth: usize) -> anyhow::Result<Cell<'static>> {
    if depth > MAX_DEPTH {
        bail!("lists and maps are nested more than {MAX_DEPTH} levels deep");
    }
    let invalid =
        || anyhow!("{} is not a DynamoDB value of type {}", excerpt(json), excerpt(type_name));
    let mut text = Vec::new();
    match type_name {
        "S" if json.starts_with('"') => text.extend_from_slice(json.as_bytes()),
        "BOOL" if matches!(json, "true" | "false") => text.extend_from_slice(json.as_bytes()),
        "NULL" if json == "true" => text.extend_from_slice(b"null"),
        "N" => {
            let digits = parse_string(json)?;
            let is_number = digits.starts_with(|char: char| char == '-' || char.is_ascii_digit())
                && serde_json::from_str::<&RawValue>(&digits).is_ok_and(|raw| raw.get() == digits);
            if !is_number {
                return Err(invalid());
            }
            text.extend_from_slice(digits.as_bytes());
        }
        "B" => {
            let bytes = BASE64_STANDARD.decode(parse_string(json)?.as_bytes());
            return bytes.map(Cell::Binary).map_err(|_| invalid());
        }
        "M" => {
            let members = parse_object(json).map_err(|_| invalid())?;
            write_object(&convert_map(&members, depth + 1)?, &mut text);
        }
        "L" | "SS" | "NS" | "BS" => {
            let elements: Vec<&RawValue> = serde_json::from_str(json).map_err(|_| invalid())?;
            text.push(b'[');
            for (index, element) in elements.into_iter().enumerate() {
                if index > 0 {
                    text.push(b',');
                }
                let cell = match type_name.strip_suffix('S') {
                    Some(element_type) => convert_value(element_type, element.get(), depth + 1)?,
                    None => convert_attribute(element.get(), depth + 1)?,
                };
                cell.write_json(&mut text);
            }
            text.push(b']');
        }
        _ => return Err(invalid()),
    }
    Ok(Cell::Json(Cow::Owned(String::from_utf8(text)?)))
}
