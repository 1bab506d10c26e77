//! Describes the error responses, one for each HTTP status in the error table.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::kv::ErrorKind;
use serde_json::{Value, json};
use utoipa::IntoResponses;
use utoipa::openapi::{Ref, RefOr, Response};

use crate::http::openapi::{parameters, schemas};

/// The statuses and codes of the errors that only the HTTP API returns, and that can occur on a
/// documented path.
const HTTP_ONLY_ERRORS: [(u16, &str); 2] = [(403, "host_not_allowed"), (403, "web_page")];

/// The error responses of a handler that can fail with any `RequestError`. List it first in
/// `responses(...)`, so that a later entry can replace the response for one status.
pub(crate) struct RequestErrors;

impl IntoResponses for RequestErrors {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        let statuses = codes_by_status().into_keys();
        statuses.map(|status| (status.clone(), RefOr::Ref(response_reference(&status)))).collect()
    }
}

/// Returns the name of the shared response for an error status.
pub(super) fn response_name(status: &str) -> String {
    format!("Error{status}")
}

pub(super) fn response_reference(status: &str) -> Ref {
    Ref::from_response_name(response_name(status))
}

/// Returns the shared error responses by name.
pub(super) fn error_responses() -> Value {
    let describe = |(status, codes): (String, BTreeSet<&str>)| {
        let codes: Vec<String> = codes.iter().map(|code| format!("`{code}`")).collect();
        let mut response = json!({
            "description": format!("The request failed. Codes: {}.", codes.join(", ")),
            "content": { "application/json": { "schema": schemas::reference("ErrorResponse") } },
        });
        let headers: &[&str] = match status.as_str() {
            "401" => &["WWW-Authenticate"],
            "412" => &["ETag"],
            "429" | "507" => &["Retry-After", "Retry-After-Ms"],
            "503" | "504" => &["Coterie-Leader"],
            _ => &[],
        };
        parameters::add_response_headers(&mut response, headers);
        (response_name(&status), response)
    };
    codes_by_status().into_iter().map(describe).collect()
}

fn codes_by_status() -> BTreeMap<String, BTreeSet<&'static str>> {
    let mut codes = BTreeMap::<String, BTreeSet<&str>>::new();
    let table = ErrorKind::ALL.iter().map(|kind| (kind.http, kind.code));
    for (status, code) in table.chain(HTTP_ONLY_ERRORS) {
        codes.entry(status.to_string()).or_default().insert(code);
    }
    codes
}
