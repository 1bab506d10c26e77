//! Rewrites the derived schemas into a form that suits client generators and readers.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::http::openapi::proto;

const REFERENCE_PREFIX: &str = "#/components/schemas/";

/// Defines a type that stands for a choice between schemas in annotations. OpenAPI allows one
/// operation for each path and method, so this describes a body that depends on the query.
macro_rules! schema_union {
    ($name:ident = $($member:ty)|+, $description:literal) => {
        struct $name;

        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                use utoipa::openapi::schema::{AnyOfBuilder, Ref, Schema};
                let union = AnyOfBuilder::new().description(Some($description))
                    $(.item(Ref::from_schema_name(<$member as utoipa::ToSchema>::name())))+;
                Schema::AnyOf(union.build()).into()
            }
        }

        impl utoipa::ToSchema for $name {
            fn schemas(all: &mut Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>) {
                $(
                    let name = <$member as utoipa::ToSchema>::name().into_owned();
                    all.push((name, <$member as utoipa::PartialSchema>::schema()));
                    <$member as utoipa::ToSchema>::schemas(all);
                )+
            }
        }
    };
}
pub(crate) use schema_union;

/// Returns a reference to the schema `name`.
pub(super) fn reference(name: &str) -> Value {
    json!({ "$ref": format!("{REFERENCE_PREFIX}{name}") })
}

/// Simplifies the schemas of `document`, adds those of the protobuf messages that it refers to, and
/// removes the unused ones.
pub(super) fn simplify(document: &mut Value) {
    let mut schemas = json!(*proto::MESSAGES);
    for (name, schema) in document["components"]["schemas"].as_object().into_iter().flatten() {
        schemas[name] = schema.clone();
    }
    let derived = schemas.clone();
    visit_objects(&mut schemas, &mut |schema| merge_flattened_fields(schema, &derived));

    let mut in_requests = BTreeSet::new();
    let mut in_responses = BTreeSet::new();
    collect_references(&document["components"]["responses"], &schemas, &mut in_responses);
    visit_objects(&mut document["paths"], &mut |object| {
        for (field, names) in [("requestBody", &mut in_requests), ("responses", &mut in_responses)]
        {
            collect_references(object.get(field).unwrap_or(&Value::Null), &schemas, names);
        }
        add_non_json_schemas(object);
    });
    // Requests reject unknown fields, but `utoipa` ignores `deny_unknown_fields` on an enum.
    for name in in_requests.difference(&in_responses) {
        let variants = schemas[name].get_mut("oneOf").and_then(Value::as_array_mut);
        for variant in variants.into_iter().flatten() {
            variant["additionalProperties"] = json!(false);
        }
    }
    for name in in_responses.difference(&in_requests) {
        visit_objects(&mut schemas[name], &mut remove_null_from_omitted_fields);
        use_any_of_for_scalars(&mut schemas[name]);
    }
    let used = in_requests.union(&in_responses).map(|name| (name.clone(), schemas[name].clone()));
    document["components"]["schemas"] = used.collect();
    visit_objects(document, &mut set_number_format);
}

/// Replaces a `oneOf` that includes a scalar with `anyOf`. A generated Go client passes each choice
/// of a `oneOf` to a validation library, some versions of which reject everything but objects.
fn use_any_of_for_scalars(schema: &mut Value) {
    let is_scalar = |choice: &Value| {
        matches!(choice["type"].as_str(), Some("string" | "integer" | "number" | "boolean"))
    };
    if schema["oneOf"].as_array().is_some_and(|choices| choices.iter().any(is_scalar))
        && let Some(choices) = schema.as_object_mut().and_then(|object| object.remove("oneOf"))
    {
        schema["anyOf"] = choices;
    }
}

/// Declares a number as 64 bits wide. Without a format, client generators assume 32 bits.
///
/// They have no portable unsigned types, so even a `u32` needs `int64`. A number that can exceed
/// `i64::MAX` must be serialized as a string.
fn set_number_format(schema: &mut Map<String, Value>) {
    for (kind, format) in [("integer", "int64"), ("number", "double")] {
        let has_type = match schema.get("type") {
            Some(Value::Array(types)) => types.iter().any(|other| other == kind),
            other => other.and_then(Value::as_str) == Some(kind),
        };
        if has_type {
            schema.insert("format".to_owned(), json!(format));
        }
    }
}

/// Calls `visit` for each JSON object in `value`, parents first.
fn visit_objects(value: &mut Value, visit: &mut impl FnMut(&mut Map<String, Value>)) {
    match value {
        Value::Object(object) => {
            visit(object);
            object.values_mut().for_each(|child| visit_objects(child, visit));
        }
        Value::Array(items) => items.iter_mut().for_each(|child| visit_objects(child, visit)),
        _ => {}
    }
}

fn referenced_name(schema: &Value) -> Option<&str> {
    schema.get("$ref")?.as_str()?.strip_prefix(REFERENCE_PREFIX)
}

/// Adds the names of the schemas that `value` refers to, directly or indirectly, to `names`.
fn collect_references(value: &Value, schemas: &Value, names: &mut BTreeSet<String>) {
    if let Some(name) = referenced_name(value)
        && names.insert(name.to_owned())
    {
        collect_references(&schemas[name], schemas, names);
    }
    let fields = value.as_object().into_iter().flat_map(Map::values);
    for child in fields.chain(value.as_array().into_iter().flatten()) {
        collect_references(child, schemas, names);
    }
}

/// Replaces the `allOf` that `#[serde(flatten)]` produces with one object that has all the fields.
///
/// A flattened `Option` is derived as "null or an object", which client generators reject inside an
/// `allOf`. Its fields become optional instead.
fn merge_flattened_fields(schema: &mut Map<String, Value>, schemas: &Value) {
    let Some(Value::Array(parts)) = schema.remove("allOf") else { return };
    let mut properties = Map::new();
    let mut required = BTreeSet::new();
    let mut pending: Vec<(&Value, bool)> = parts.iter().map(|part| (part, true)).collect();
    while let Some((part, is_always_present)) = pending.pop() {
        let list = |keyword: &str| part[keyword].as_array().into_iter().flatten();
        pending.extend(referenced_name(part).map(|name| (&schemas[name], is_always_present)));
        pending.extend(list("allOf").map(|inner| (inner, is_always_present)));
        pending.extend(list("oneOf").map(|inner| (inner, false)));
        for (name, property) in part["properties"].as_object().into_iter().flatten() {
            // Later parts are visited first, so a struct's own field describes a shared name.
            properties.entry(name).or_insert_with(|| property.clone());
        }
        if is_always_present {
            required.extend(list("required").filter_map(Value::as_str));
        }
    }
    schema.insert("type".to_owned(), json!("object"));
    schema.insert("properties".to_owned(), Value::Object(properties));
    schema.insert("required".to_owned(), json!(required));
}

/// Removes `null` from the types of the optional fields of a response.
///
/// Every `Option` is derived as nullable, but responses omit a field that has no value. A field
/// that is serialized as `null` must be marked with `#[schema(required)]`.
fn remove_null_from_omitted_fields(schema: &mut Map<String, Value>) {
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    let properties = schema.get_mut("properties").and_then(Value::as_object_mut);
    for (name, property) in properties.into_iter().flatten() {
        let Some(property) = property.as_object_mut() else { continue };
        if required.contains(&json!(name)) {
            continue;
        }
        if let Some(Value::Array(types)) = property.get("type")
            && let Some(kind) = types.iter().find(|kind| *kind != "null").cloned()
        {
            property.insert("type".to_owned(), kind);
        }
        if let Some(Value::Array(choices)) = property.get("oneOf")
            && let [first, second] = choices.as_slice()
            && let Some(choice) = match (first["type"] == "null", second["type"] == "null") {
                (true, _) => second.as_object().cloned(),
                (_, true) => first.as_object().cloned(),
                _ => None,
            }
        {
            property.remove("oneOf");
            property.extend(choice);
        }
    }
}

/// Gives a schema to each media type of a request or response that was annotated without one.
fn add_non_json_schemas(body: &mut Map<String, Value>) {
    let content = body.get_mut("content").and_then(Value::as_object_mut);
    for (media_type, media) in content.into_iter().flatten() {
        if media.get("schema").is_none() {
            media["schema"] = match media_type.as_str() {
                "application/octet-stream" => json!({ "type": "string", "format": "binary" }),
                "application/json" => json!({ "type": "object" }),
                _ => json!({ "type": "string" }),
            };
        }
    }
}
