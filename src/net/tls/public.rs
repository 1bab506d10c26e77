//! TLS configuration for external servers, such as object storage or a trace collector.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::tls::{self, TlsError};

/// The locations of the system CA bundle on Debian, Fedora, SUSE and Alpine.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Builds a configuration that trusts the CAs in the file `ca`, or the system CA bundle if `ca` is
/// `None`. `variable` names the environment variable that sets `ca`, and is used only in the error
/// message.
pub fn external_tls_config(ca: Option<String>, variable: &str) -> Result<TlsConfig, TlsError> {
    let certificates = trusted_ca_certificates(ca, variable)?;
    let roots =
        certificates.iter().map(|certificate| Certificate::from_der(certificate).to_owned());
    let config = TlsConfig::builder().root_certs(RootCerts::from(roots));
    Ok(config.unversioned_rustls_crypto_provider(tls::crypto_provider()).build())
}

/// Loads the CA certificates that [`external_tls_config`] trusts, for other HTTP clients.
pub fn trusted_ca_certificates(
    ca: Option<String>,
    variable: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let system_bundle = || SYSTEM_CA_BUNDLES.into_iter().find(|path| Path::new(path).exists());
    let path = ca.or_else(|| system_bundle().map(str::to_owned));
    let path = path.ok_or_else(|| TlsError::NoCaBundle { variable: variable.to_owned() })?;
    tls::load_certificates(Path::new(&path))
}
