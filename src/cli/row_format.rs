//! Formats a key and its value as one line of text or JSON, for `scan` and `watch`, and likewise the
//! fields of records and the elements of collections.

use std::collections::BTreeMap;

use coterie_api::exact_decimal;
use coterie_client::{
    Collection, ConsumerGroup, Element, EntryField, Field, FieldResult, Row, StreamState,
};
use coterie_core::types::hex;
use serde_json::{Value, json};

use crate::cli::output::{key_json_field, value_json_field};

/// Escapes backslashes and control characters, so that the text stays on one line and cannot
/// control the terminal.
fn escape_control_chars(text: &str) -> String {
    let escape_char = |char: char| match char {
        '\\' => "\\\\".to_owned(),
        char if char.is_control() => char.escape_default().to_string(),
        char => char.to_string(),
    };
    text.chars().map(escape_char).collect()
}

/// Formats text with escapes, and other bytes in hexadecimal.
fn format_bytes(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| format!("0x{}", hex(bytes)), escape_control_chars)
}

/// Formats a key, followed by a tab and its value if there is one.
pub(super) fn format_row(key: &[u8], value: Option<&[u8]>) -> String {
    match value {
        None => format_bytes(key),
        Some(value) => format!("{}\t{}", format_bytes(key), format_bytes(value)),
    }
}

/// Like [`format_row`], but describes a collection in place of the value.
pub(super) fn format_entry(
    key: &[u8],
    value: Option<&[u8]>,
    collection: Option<&Collection>,
) -> String {
    match collection {
        Some(collection) => format!("{}\t({collection})", format_bytes(key)),
        None => format_row(key, value),
    }
}

/// Formats the parts that an element has, separated by tabs.
pub(super) fn format_element(element: &Element) -> String {
    let data = element.member.iter().chain(&element.value_bytes).map(|bytes| format_bytes(bytes));
    let fields = element.fields.iter().map(|field| {
        format!("{}={}", format_bytes(field.raw_name()), format_bytes(field.raw_value()))
    });
    let parts = data.chain(element.score_text()).chain(element.id.clone()).chain(fields);
    parts.collect::<Vec<_>>().join("\t")
}

/// Converts an element to a JSON object with the same fields as the HTTP API uses.
pub(super) fn element_json(element: &Element) -> Value {
    if let Some(id) = &element.id {
        let fields: Value = element.fields.iter().map(entry_field_json).collect();
        return json!({ "id": id, "fields": fields });
    }
    let member = element.member.as_deref().map(|member| match std::str::from_utf8(member) {
        Ok(text) => ("member", text.to_owned()),
        Err(_) => ("member_hex", hex(member)),
    });
    let value = element.value_bytes.as_deref().map(value_json_field);
    let score = element.score_text().map(|score| ("score", score));
    [member, value, score].into_iter().flatten().collect()
}

fn entry_field_json(field: &EntryField) -> Value {
    let name = match field.name_bytes.is_empty() {
        true => ("name", field.name.clone()),
        false => ("name_hex", hex(&field.name_bytes)),
    };
    [name, value_json_field(field.raw_value())].into_iter().collect()
}

/// Converts a page of the state of a stream to a JSON object.
pub(super) fn stream_state_json(state: &StreamState) -> Value {
    let groups: Value = state.groups.iter().map(consumer_group_json).collect();
    let mut body = json!({ "entries_added": state.entries_added, "groups": groups });
    if !state.max_deleted_id.is_empty() {
        body["max_deleted_id"] = state.max_deleted_id.as_str().into();
    }
    body
}

fn consumer_group_json(group: &ConsumerGroup) -> Value {
    let with_name = |field: &str, name: &[u8], mut body: Value| {
        match std::str::from_utf8(name) {
            Ok(text) => body[field] = text.into(),
            Err(_) => body[format!("{field}_hex")] = hex(name).into(),
        }
        body
    };
    let consumers = group.consumers.iter().map(|it| {
        let times = json!({ "seen_at_ms": it.seen_at_ms, "active_at_ms": it.active_at_ms });
        with_name("name", &it.name_bytes, times)
    });
    let pending = group.pending_entries.iter().map(|it| {
        let delivery = json!({
            "id": it.id,
            "delivered_at_ms": it.delivered_at_ms,
            "deliveries": it.deliveries,
        });
        with_name("consumer", &it.consumer, delivery)
    });
    let body = json!({
        "last_delivered_id": group.last_delivered_id,
        "entries_read": group.entries_read,
        "consumers": consumers.collect::<Value>(),
        "pending": pending.collect::<Value>(),
    });
    with_name("name", &group.name_bytes, body)
}

/// Converts the fields of a record to a JSON object, as the HTTP API does.
pub(super) fn fields_json(fields: &BTreeMap<String, Field>) -> Value {
    let field_json = |field: &Field| match field {
        Field::Value(value) => match std::str::from_utf8(value) {
            Ok(text) => json!(text),
            Err(_) => json!({ "value_hex": hex(value) }),
        },
        Field::Counter(total) => json!(total),
        Field::Set(elements) => json!(elements),
    };
    fields.iter().map(|(name, field)| (name.as_str(), field_json(field))).collect()
}

/// Adds to `body` the counters in `fields` that a parser might round, as the HTTP API does.
pub(super) fn add_exact_counters(body: &mut Value, fields: &BTreeMap<String, Field>) {
    for (name, field) in fields {
        if let Field::Counter(total) = field
            && let Some(exact) = exact_decimal(*total)
        {
            body["exact_counters"][name] = exact.into();
        }
    }
}

/// Converts the results of an update to a JSON array, as the HTTP API does.
pub(super) fn field_results_json(results: &[FieldResult]) -> Value {
    let to_json = |result: &FieldResult| {
        let mut body = json!(result);
        if let Some(exact) = exact_decimal(result.count) {
            body["exact_count"] = exact.into();
        }
        body
    };
    results.iter().map(to_json).collect()
}

/// Converts a listed row to a JSON object with the same fields as the HTTP API uses.
pub(super) fn row_to_json(row: &Row) -> Value {
    let mut body = key_value_json(&row.key_bytes, &row.version, row.value.as_deref());
    if !row.fields.is_empty() {
        body["fields"] = fields_json(&row.fields);
    }
    if row.siblings > 1 {
        body["siblings"] = row.siblings.into();
    }
    if let Some(expires_at_ms) = row.expires_at_ms {
        body["expires_at_ms"] = expires_at_ms.into();
    }
    if row.is_set {
        body["is_set"] = true.into();
    }
    if let Some(collection) = &row.collection {
        body["collection"] = json!(collection);
    }
    body
}

/// Builds a JSON object with a key, its version and, if present, its value.
pub(super) fn key_value_json(key: &[u8], version: &str, value: Option<&[u8]>) -> Value {
    let (key_field, key) = key_json_field(key);
    let mut body = json!({ key_field: key, "version": version });
    if let Some((name, text)) = value.map(value_json_field) {
        body[name] = text.into();
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_escaped_to_one_line() {
        let text = |value| format_row(b"a\tb", value);
        assert_eq!(format_row(b"\xff", None), "0xff");
        assert_eq!(text(None), "a\\tb");
        assert_eq!(text(Some(b"x\ny\\")), "a\\tb\tx\\ny\\\\");
        assert_eq!(text(Some(&[0xff, 1])), "a\\tb\t0xff01");
    }
}
