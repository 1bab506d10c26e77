//! Certificates for tests.

use std::path::PathBuf;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;

use crate::tls::{NodeTls, TlsOptions};

/// Returns the TLS state of a node with TLS disabled.
pub fn plaintext_tls() -> Arc<NodeTls> {
    NodeTls::open(TlsOptions::default()).expect("no files to load")
}

/// A test CA that plays the role of an operator's own CA, as opposed to the built-in one. It stores
/// the certificates that it issues in a temporary directory.
pub struct TestCa {
    pub(super) issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl TestCa {
    /// Creates a CA with a new self-signed certificate.
    #[allow(clippy::new_without_default, reason = "creating a CA writes files")]
    pub fn new() -> TestCa {
        let mut params = CertificateParams::new([]).expect("create params");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer =
            CertifiedIssuer::self_signed(params, KeyPair::generate().expect("generate key"));
        let ca = TestCa {
            issuer: issuer.expect("sign certificate"),
            dir: tempfile::tempdir().expect("create temp dir"),
        };
        std::fs::write(ca.path("ca"), ca.issuer.pem()).expect("write file");
        ca
    }

    /// Returns the path of a file in the CA's directory. The CA certificate is the file `ca`.
    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    /// Issues a certificate for the DNS name `name`, writes the certificate and its key to files
    /// with that name, and returns TLS options that use those files.
    pub fn issue_certificate(&self, name: &str) -> TlsOptions {
        let key = KeyPair::generate().expect("generate key");
        let params = CertificateParams::new([name.to_owned()]).expect("create params");
        let certificate = params.signed_by(&key, &self.issuer).expect("sign certificate");
        let cert_file = self.path(name);
        let key_file = self.path(&format!("{name}.key"));
        std::fs::write(&cert_file, certificate.pem()).expect("write file");
        std::fs::write(&key_file, key.serialize_pem()).expect("write file");
        TlsOptions {
            cert: Some(cert_file),
            key: Some(key_file),
            ca: Some(self.path("ca")),
            ..TlsOptions::default()
        }
    }
}
