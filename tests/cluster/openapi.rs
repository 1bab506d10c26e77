//! The OpenAPI document lists exactly the paths and methods that a node serves.
//!
//! The `openapi` CI step checks the parameters and bodies against a live cluster.

use std::collections::BTreeSet;

use coterie_api::http_routes;
use coterie_test_support::harness::Cluster;
use serde_json::Value;

/// Returns the path that documents a route, or `None` if the route only responds to gRPC calls.
fn documented_path(route: &str) -> Option<String> {
    let path = match route {
        "/coterie.cluster.v1.Peer/{*method}" => return None,
        // These routes reject a request whose key is empty.
        "/kv" | "/kv/" => "/kv/{key}",
        "/v1/kv/{keyspace}/" => "/v1/kv/{keyspace}/{key}",
        "/ui/" => "/ui",
        _ => route,
    };
    Some(path.replace("{*", "{"))
}

#[test]
fn document_lists_exactly_the_served_paths_and_methods() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let document = node.get("/openapi.json").expect_status(200).json();
    assert_eq!(document["openapi"], "3.1.0");
    let paths = document["paths"].as_object().expect("paths");
    let served: BTreeSet<String> = http_routes().filter_map(documented_path).collect();
    assert_eq!(paths.keys().cloned().collect::<BTreeSet<_>>(), served);

    for (template, item) in paths {
        let path = template.replace("{keyspace}", "default").replace(['{', '}'], "");
        for method in ["GET", "PUT", "POST", "DELETE", "PATCH"] {
            let status = node.http_request(method, &path, &[], b"").status;
            match item.get(method.to_lowercase()) {
                Some(operation) => assert!(
                    operation["responses"].get(status.to_string()).is_some(),
                    "{method} {template} returned the undocumented status {status}"
                ),
                None => assert_eq!(status, 405, "{method} {template} is not documented"),
            }
        }
    }
}

#[test]
fn document_is_complete() {
    let document = coterie_api::openapi_document();
    assert_numbers_have_formats(&document);
    assert_references_resolve(&document, &document);
    let tags = document["tags"].as_array().expect("tags");
    let mut operation_ids = BTreeSet::new();
    for (path, item) in document["paths"].as_object().expect("paths") {
        for (method, operation) in item.as_object().expect("operations") {
            let context = format!("{method} {path}");
            assert!(operation_ids.insert(operation["operationId"].as_str()), "{context}");
            assert!(tags.iter().any(|tag| tag["name"] == operation["tags"][0]), "{context}");
            let summary = operation["summary"].as_str().unwrap_or_default();
            assert!(summary.ends_with('.') && !summary.contains('\n'), "{context}: {summary:?}");
            let mut identifiers = BTreeSet::new();
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                // Generated code declares a variable for each parameter, next to its own.
                let name = parameter["name"].as_str().expect("a name");
                let identifier = name.to_lowercase().replace(['-', '_'], "");
                let is_taken =
                    ["body", "client", "ctx", "execute", "url"].contains(&identifier.as_str());
                assert!(
                    name.len() > 1 && !is_taken && identifiers.insert(identifier),
                    "{context}: {name} can collide in a generated client"
                );
                assert!(
                    parameter["description"].is_string() && parameter["schema"].is_object(),
                    "{context}: describe {parameter} in src/api/http/openapi/parameters.rs"
                );
            }
        }
    }
}

#[test]
fn requests_of_generated_clients_are_accepted() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.put("/kv/key?write_quorum=1", "value").expect_status(200);
    node.get("/kv/key?read_quorum=1").expect_status(200);
    let path = "/v1/kv/default/key?op=expire&ttl=1h";
    node.http_request("POST", path, &[], b"null\n").expect_status(200);
    node.http_request("POST", path, &[], b"5").expect_status(400);
    // Half of all tokens exceed `i64::MAX`.
    assert!(node.get("/v1/admin/ring?key=key").json()["ring_token"].is_string());
}

fn assert_numbers_have_formats(value: &Value) {
    for kind in value["type"].as_array().into_iter().flatten().chain([&value["type"]]) {
        match kind.as_str() {
            Some("integer") => assert_eq!(value["format"], "int64", "{value}"),
            Some("number") => assert_eq!(value["format"], "double", "{value}"),
            _ => {}
        }
    }
    let fields = value.as_object().into_iter().flat_map(|object| object.values());
    fields.chain(value.as_array().into_iter().flatten()).for_each(assert_numbers_have_formats);
}

fn assert_references_resolve(value: &Value, document: &Value) {
    if let Some(reference) = value["$ref"].as_str() {
        let target = document.pointer(reference.trim_start_matches('#'));
        assert!(target.is_some_and(Value::is_object), "{reference} does not exist");
    }
    let fields = value.as_object().into_iter().flat_map(|object| object.values());
    for child in fields.chain(value.as_array().into_iter().flatten()) {
        assert_references_resolve(child, document);
    }
}
