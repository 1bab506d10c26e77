//! The HTTP client that `object_store` uses.
//!
//! The library's default client needs a process-wide rustls provider, follows redirects, and has
//! one read timeout that also limits the duration of an upload. This one takes its TLS
//! configuration as a value and scales the timeout with the size of the upload.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coterie_net::tls;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

use crate::archive::DestinationError;

/// Timeout for establishing a connection to the storage service.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a whole request, including the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// An upload is allowed one additional idle timeout for each multiple of this size.
const UPLOAD_BYTES_PER_IDLE_TIMEOUT: usize = 2 << 20;

/// Creates the HTTP clients for a storage service and for its credential endpoints.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    tls: Arc<ClientConfig>,
    idle_timeout: Duration,
}

impl Connector {
    /// Creates a connector that trusts only the CAs in `roots`.
    pub(super) fn new(
        roots: Vec<CertificateDer<'static>>,
        idle_timeout: Duration,
    ) -> Result<Connector, DestinationError> {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots);
        let tls = ClientConfig::builder_with_provider(tls::crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| DestinationError::Tls(error.into()))?
            .with_root_certificates(store)
            .with_no_client_auth();
        Ok(Connector { tls: Arc::new(tls), idle_timeout })
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library shortens the connect timeout for instance metadata endpoints.
        let connect_timeout = options
            .get_config_value(&ClientConfigKey::ConnectTimeout)
            .and_then(|text| humantime::parse_duration(&text).ok())
            .unwrap_or(CONNECT_TIMEOUT);
        let builder = || {
            reqwest::Client::builder()
                .tls_backend_preconfigured(ClientConfig::clone(&self.tls))
                // A signature is valid for only one host, and a session token must not be sent to
                // another.
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(connect_timeout)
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
        // Every request of a backup is idempotent. Report all network errors as the kind that
        // `object_store` always retries.
        match tokio::time::timeout(timeout, client.call(request)).await {
            Ok(result) => result.map_err(|error| HttpError::new(HttpErrorKind::Request, error)),
            Err(elapsed) => Err(HttpError::new(HttpErrorKind::Request, elapsed)),
        }
    }
}
