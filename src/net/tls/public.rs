//! The HTTP client for external servers, such as object storage or a trace collector.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

use crate::tls::{self, TlsError};

/// The locations of the system CA bundle on Debian, Fedora, SUSE and Alpine.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Starts to build an HTTP client that trusts only the CAs in `roots`. Unlike reqwest's default
/// client, it needs no process-wide rustls provider.
///
/// It does not follow redirects, so that credentials are never sent to another host.
pub fn http_client_builder(roots: Vec<CertificateDer<'static>>) -> reqwest::ClientBuilder {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots);
    let config = ClientConfig::builder_with_provider(tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("invariant: the provider supports the default TLS versions")
        .with_root_certificates(store)
        .with_no_client_auth();
    reqwest::Client::builder()
        .tls_backend_preconfigured(config)
        .redirect(reqwest::redirect::Policy::none())
}

/// Loads the CA certificates in the file `ca`, or the system CA bundle if `ca` is `None`.
/// `variable` names the environment variable that sets `ca`, and is used only in the error message.
pub fn trusted_ca_certificates(
    ca: Option<String>,
    variable: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let system_bundle = || SYSTEM_CA_BUNDLES.into_iter().find(|path| Path::new(path).exists());
    let path = ca.or_else(|| system_bundle().map(str::to_owned));
    let path = path.ok_or_else(|| TlsError::NoCaBundle { variable: variable.to_owned() })?;
    tls::load_certificates(Path::new(&path))
}
