//! The ring page: three files that are part of the program. They hold no data, so anybody may
//! fetch them. The page asks for its data with the token of the person who looks.

use axum::http::header;
use axum::response::{IntoResponse, Response};

/// The page runs no script but its own, asks no other host, and is framed by no other page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src 'self'; form-action 'none'; base-uri 'none'; \
                      frame-ancestors 'none'";

pub(super) async fn index() -> Response {
    file("text/html; charset=utf-8", include_str!("page/index.html"))
}

pub(super) async fn style() -> Response {
    file("text/css; charset=utf-8", include_str!("page/page.css"))
}

pub(super) async fn script() -> Response {
    file("text/javascript; charset=utf-8", include_str!("page/page.js"))
}

fn file(media_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // After an upgrade a browser must not mix the files of two versions.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}
