//! Builds the OpenAPI 3.1 document of the HTTP API.
//!
//! Each handler has a `#[utoipa::path]` attribute, and each JSON body derives `ToSchema`. Their doc
//! comments become the descriptions in the document, so they are written for users of the API.
//! [`build_document`] adds what is defined elsewhere, so that the annotations cannot contradict it:
//!
//! * the permission that each path requires, from the rules in [`crate::auth`];
//! * the error statuses and their codes, from the error table (see [`errors`]);
//! * the query parameters, from the lists that the parser accepts (see [`parameters`]);
//! * the schemas of protobuf messages, from their descriptors (see [`proto`]).

pub(super) mod errors;
pub(super) mod parameters;
pub(super) mod proto;
pub(super) mod schemas;

use std::fmt::Write;

use serde_json::{Map, Value, json};
use utoipa::openapi::OpenApi;

use crate::auth::{self, AccessRequirement};

/// The path of a key in a named keyspace.
const KEY_PATH: &str = "/v1/kv/{keyspace}/{key}";
/// The path of a key in the default keyspace.
const DEFAULT_KEY_PATH: &str = "/kv/{key}";

/// The introduction of the document.
const DESCRIPTION: &str = "\
Coterie is a replicated key-value store. Every node accepts requests for any key.

Every path that supports GET also supports HEAD. The key paths reject unknown parameters and unknown \
JSON fields. Later versions may add fields to responses, so clients must ignore unknown fields.

A counter has 64 bits, but JavaScript rounds a number beyond ±(2^53 - 1). A response then also has \
the counter as a decimal string, in `exact_count` or `exact_counters`.

An unknown path returns 404 with the code `unknown_path`, and an unsupported method returns 405 with \
the code `method_not_allowed`.";

/// Completes the document that the annotations of the handlers produce, and returns it as JSON.
pub(super) fn build_document(annotated: &OpenApi) -> Value {
    let mut document = json!(annotated);
    let version = env!("CARGO_PKG_VERSION");
    document["info"] =
        json!({ "title": "Coterie", "version": version, "description": DESCRIPTION });
    document["components"]["responses"] = errors::error_responses();
    document["components"]["securitySchemes"]["token"] = json!({
        "type": "http",
        "scheme": "bearer",
        "description": "Required if authentication is enabled, unless a client certificate \
                        identifies the user.",
    });
    add_key_path_variants(&mut document["paths"]);
    for (path, item) in entries_mut(&mut document["paths"]) {
        for (_, operation) in entries_mut(item) {
            parameters::add_path_parameters(path, operation);
            add_access_requirement(path, operation);
        }
    }
    schemas::simplify(&mut document);
    document
}

/// Adds the operations that share their handlers with the annotated ones on [`KEY_PATH`]: HEAD, and
/// all operations on [`DEFAULT_KEY_PATH`].
fn add_key_path_variants(paths: &mut Value) {
    let named = &mut paths[KEY_PATH];
    for (_, operation) in entries_mut(named) {
        parameters::add_value_headers(operation);
    }
    // Increments and TTL changes have no body.
    named["post"]["requestBody"]["required"] = json!(false);
    named["head"] = head_operation(&named["get"]);
    let mut default = Map::new();
    for (method, operation) in entries(named).filter(|(method, _)| *method != "post") {
        let mut operation = operation.clone();
        let id = format!("{}_in_default_keyspace", text(&operation["operationId"]));
        let summary = text(&operation["summary"]).trim_end_matches('.');
        operation["summary"] = json!(format!("{summary} in the default keyspace."));
        operation["operationId"] = json!(id);
        default.insert(method.clone(), operation);
    }
    paths[DEFAULT_KEY_PATH] = Value::Object(default);
}

/// Derives the HEAD operation of a key from its GET operation.
fn head_operation(get: &Value) -> Value {
    let mut head = get.clone();
    head["operationId"] = json!("head_key");
    head["summary"] = json!("Reads the metadata of a key.");
    head["description"] = json!("Returns the status and headers of a GET request, without a body.");
    if let Some(parameters) = head["parameters"].as_array_mut() {
        parameters.retain(|parameter| {
            !matches!(text(&parameter["name"]), "watch" | "from" | "snapshot" | "since")
        });
    }
    head["responses"]["200"]["description"] = json!("The key has a value.");
    let shared = errors::error_responses();
    for (status, response) in entries_mut(&mut head["responses"]) {
        if response.get("$ref").is_some() {
            *response = shared[errors::response_name(status)].clone();
        }
        if let Some(response) = response.as_object_mut() {
            response.remove("content");
        }
    }
    head
}

/// Documents who may call an operation, and the errors that other callers receive.
fn add_access_requirement(path: &str, operation: &mut Value) {
    // Even a public path rejects a request for a host name that is not allowed.
    add_error_response("403", operation);
    let requirement = match auth::requirement_for_path(path) {
        AccessRequirement::Public => return,
        AccessRequirement::Keys => "a permission for the keys that it accesses".to_owned(),
        AccessRequirement::Authenticated => "an authenticated user".to_owned(),
        AccessRequirement::Permission(permission) => {
            format!("the `{}` permission", permission.name())
        }
    };
    let description = format!(
        "{}\n\nIf authentication is enabled, the request requires {requirement}.",
        text(&operation["description"])
    );
    operation["description"] = json!(description.trim_start());
    // The empty alternative stands for a cluster without authentication, or a client certificate.
    operation["security"] = json!([{ "token": [] }, {}]);
    add_error_response("401", operation);
    add_error_response("429", operation);
}

/// Adds the shared error response for `status`, unless `operation` describes that status itself.
fn add_error_response(status: &str, operation: &mut Value) {
    let response = &mut operation["responses"][status];
    if response.is_null() {
        *response = json!(errors::response_reference(status));
    }
}

/// Formats the operations of `document` as plain text, for `GET /`.
pub(super) fn format_summary(document: &Value) -> String {
    let mut summary = String::from("Coterie, a replicated key-value store.\n");
    for tag in document["tags"].as_array().into_iter().flatten() {
        let _ = writeln!(summary, "\n{}", text(&tag["description"]));
        for (path, item) in entries(&document["paths"]) {
            for (method, operation) in entries(item).filter(|(_, it)| it["tags"][0] == tag["name"])
            {
                let method = method.to_uppercase();
                let _ =
                    writeln!(summary, "  {method:<6} {path:<26} {}", text(&operation["summary"]));
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let query = parameters.filter(|parameter| parameter["in"] == "query");
                let names: Vec<&str> = query.map(|parameter| text(&parameter["name"])).collect();
                if !names.is_empty() {
                    let _ = writeln!(summary, "           Parameters: {}", names.join(", "));
                }
            }
        }
    }
    summary.push_str(
        "\nGET /openapi.json describes the parameters, bodies and errors. For example:\n  \
         curl -X PUT HOST:PORT/kv/greeting -d '{\"value\":\"hello\"}'\n\n\
         This port also serves gRPC (coterie.v1.Kv, coterie.v1.Admin, reflection and health \
         checks)\nand the Redis protocol (redis-cli -p PORT).\n",
    );
    summary
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn entries_mut(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}
