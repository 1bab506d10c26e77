//! The HTTP client that `object_store` uses.
//!
//! The library's default client needs a process-wide rustls provider, follows redirects, and has
//! one read timeout that also limits the duration of an upload. This one takes its TLS
//! configuration as a value and scales the timeout with the size of the upload. It also limits the
//! size of responses, because the library reads listings, errors and credentials into memory whole.

use std::time::Duration;

use async_trait::async_trait;
use coterie_net::tls::public::http_client_builder;
use futures_util::TryStreamExt;
use http::StatusCode;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::pki_types::CertificateDer;

use crate::archive::destination_error::xml_element_text;

/// Timeout for establishing a connection to the storage service.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a whole request, including the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// How long an unused connection is kept. Servers close it after some seconds, which a store does
/// not notice, because its runtime runs only during requests.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// An upload is allowed one additional idle timeout for each multiple of this size.
const UPLOAD_BYTES_PER_IDLE_TIMEOUT: usize = 2 << 20;

/// Maximum size of a successful response other than an object download. The largest such response
/// is a listing page, which has up to 5,000 entries.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// The body of an error response is truncated to this size.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// A request extension that marks an object download. The transport does not limit the size of the
/// response, so the caller must.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObjectDownload;

/// The error for a response that exceeds [`MAX_RESPONSE_BYTES`].
#[derive(Debug, thiserror::Error)]
#[error("the server sent more than {MAX_RESPONSE_BYTES} bytes in one reply")]
struct ResponseTooLarge;

/// Creates the HTTP clients for a storage service and for its credential endpoints.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    /// The only CAs that the clients trust.
    pub(super) roots: Vec<CertificateDer<'static>>,
    pub(super) idle_timeout: Duration,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library shortens the connect timeout for instance metadata endpoints.
        let connect_timeout = options
            .get_config_value(&ClientConfigKey::ConnectTimeout)
            .and_then(|text| humantime::parse_duration(&text).ok())
            .unwrap_or(CONNECT_TIMEOUT);
        let builder = || {
            http_client_builder(self.roots.clone())
                .connect_timeout(connect_timeout)
                .pool_idle_timeout(POOL_IDLE_TIMEOUT)
                .timeout(REQUEST_TIMEOUT)
        };
        let build = |builder: reqwest::ClientBuilder| {
            builder.build().map_err(|error| object_store::Error::Generic {
                store: "HTTP",
                source: error.into(),
            })
        };
        Ok(HttpClient::new(Transport {
            downloads: build(builder().read_timeout(self.idle_timeout))?,
            uploads: build(builder())?,
            idle_timeout: self.idle_timeout,
        }))
    }
}

#[derive(Debug)]
struct Transport {
    /// The client for requests without a body.
    downloads: reqwest::Client,
    /// The client for requests with a body. It has no read timeout, because that timer would run
    /// while the body is being sent.
    uploads: reqwest::Client,
    idle_timeout: Duration,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let upload_bytes = request.body().content_length();
        let client = if upload_bytes == 0 { &self.downloads } else { &self.uploads };
        let periods = u32::try_from(1 + upload_bytes / UPLOAD_BYTES_PER_IDLE_TIMEOUT);
        let timeout = self.idle_timeout.saturating_mul(periods.unwrap_or(u32::MAX));
        let is_download = request.extensions().get::<ObjectDownload>().is_some();
        let response = tokio::time::timeout(timeout, client.call(request)).await;
        let response = response.map_err(network_error)?.map_err(network_error)?;
        if is_download && response.status().is_success() {
            return Ok(response);
        }
        read_limited_body(response).await
    }
}

/// Wraps a network error in the error kind that `object_store` always retries. Retrying is safe
/// because all backup requests are idempotent.
fn network_error(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error)
}

/// Reads a response body into memory. An error body is truncated to [`MAX_ERROR_BYTES`], and any
/// other body is rejected if it exceeds [`MAX_RESPONSE_BYTES`].
async fn read_limited_body(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    let mut chunks = body.bytes_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.try_next().await.map_err(network_error)? {
        bytes.extend_from_slice(&chunk);
        if !head.status.is_success() && bytes.len() > MAX_ERROR_BYTES {
            bytes.truncate(MAX_ERROR_BYTES);
            break;
        }
        if bytes.len() > MAX_RESPONSE_BYTES {
            return Err(HttpError::new(HttpErrorKind::Decode, ResponseTooLarge));
        }
    }
    // S3 reports a stalled upload with status 400, but `object_store` retries only by the status.
    if head.status == StatusCode::BAD_REQUEST
        && xml_element_text(&String::from_utf8_lossy(&bytes), "Code") == "RequestTimeout"
    {
        head.status = StatusCode::REQUEST_TIMEOUT;
    }
    Ok(HttpResponse::from_parts(head, bytes.into()))
}
