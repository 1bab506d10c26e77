//! Trust in servers outside the cluster, such as a bucket or a collector of traces.

use std::path::Path;

use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::tls;

/// Where systems keep the certificates of public authorities: Debian, Fedora, SUSE, Alpine.
const AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Has servers show a certificate by an authority in the file `ca`, or by one that the system
/// trusts. An operator names such a file in `variable`.
pub(crate) fn trust(ca: Option<String>, variable: &str) -> Result<TlsConfig, String> {
    let known = || AUTHORITIES.into_iter().find(|path| Path::new(path).exists());
    let path = ca.or_else(|| known().map(str::to_owned));
    let path = path.ok_or(format!("needs a file with authorities: name one in {variable}"))?;
    let authorities = tls::certificates(Path::new(&path))?;
    let roots = authorities.iter().map(|it| Certificate::from_der(it).to_owned());
    let config = TlsConfig::builder().root_certs(RootCerts::from(roots));
    Ok(config.unversioned_rustls_crypto_provider(tls::provider()).build())
}
