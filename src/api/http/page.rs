//! Serves the web console, which consists of three files embedded in the binary.
//!
//! The files contain no cluster data and need no authentication. The console fetches its data with
//! the token that the user enters.

use axum::http::header;
use axum::response::{IntoResponse, Response};

/// Content security policy: only the console's own script runs, it contacts no other host, and it
/// cannot be framed.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src 'self'; form-action 'none'; base-uri 'none'; \
                      frame-ancestors 'none'";

/// Serves the HTML page of the web console.
pub(super) async fn serve_index() -> Response {
    static_file_response("text/html; charset=utf-8", include_str!("page/index.html"))
}

pub(super) async fn serve_stylesheet() -> Response {
    static_file_response("text/css; charset=utf-8", include_str!("page/page.css"))
}

pub(super) async fn serve_script() -> Response {
    static_file_response("text/javascript; charset=utf-8", include_str!("page/page.js"))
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
