//! Serves the web console, whose files are embedded in the binary exactly as they are written.
//!
//! The files contain no cluster data and need no authentication. The console fetches its data with
//! the token that the user enters.
//!
//! The console keeps its token in memory only. It shows a replica as behind if it has more than 256
//! pending hints, is refilling or lags. Only the serving node's page has hot keys and background
//! work.
//!
//! Opening a key is an ordinary read, which is rate limited, audited and can trigger read repair,
//! after the replicas were inspected. Browsers cannot request the keys `.` and `..`.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use crate::http::reply::HttpError;

/// Content security policy: only the console's own scripts run, they cannot turn a string into
/// markup (Trusted Types), they contact no other host, and the page cannot be framed.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; form-action 'none'; base-uri 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Builds a table with the name, media type and contents of each listed file in `page/`.
macro_rules! embed_files {
    ($($media_type:literal => $($name:literal)*;)*) => {
        &[$($(($name, $media_type, include_str!(concat!("page/", $name))),)*)*]
    };
}

/// The files under `/ui/`. `app.js` describes the role of each script.
const FILES: &[(&str, &str, &str)] = embed_files! {
    "text/css; charset=utf-8" => "console.css";
    "image/svg+xml" => "logo.svg";
    "text/javascript; charset=utf-8" =>
        "app.js" "api.js" "dom.js" "format.js" "chart.js" "ring.js" "value.js"
        "overview.js" "node.js" "keys.js" "backups.js" "events.js"
        "ring-card.js" "convergence.js" "availability.js";
};

/// Serves the HTML page of the web console.
#[utoipa::path(
    get, path = "/ui", operation_id = "get_console", tag = "console",
    responses(
        (status = 200, description = "The page.", content_type = "text/html"),
    ),
)]
pub(super) async fn serve_index() -> Response {
    static_file_response("text/html; charset=utf-8", include_str!("page/index.html"))
}

/// Serves a script, stylesheet or image of the web console.
#[utoipa::path(
    get, path = "/ui/{file}", operation_id = "get_console_file", tag = "console",
    params(
        ("file" = String, Path, description = "The name of the file.", example = "app.js"),
    ),
    responses(
        (status = 200, description = "The file.", content(
            ("text/css"), ("text/javascript"), ("image/svg+xml"),
        )),
        (status = 404, description = "Codes: `unknown_path`.", body = HttpError),
    ),
)]
pub(super) async fn serve_file(uri: Uri) -> Response {
    let path = uri.path();
    match FILES.iter().find(|(name, ..)| path.strip_prefix("/ui/") == Some(*name)) {
        Some((_, media_type, text)) => static_file_response(media_type, text),
        None => {
            let message = format!("unknown path {path}; the web console is at /ui");
            HttpError::new(StatusCode::NOT_FOUND, "unknown_path", message).into_response()
        }
    }
}

fn static_file_response(media_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // Prevent the browser from mixing files of two versions after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}
