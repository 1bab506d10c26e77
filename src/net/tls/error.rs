//! Errors from loading, renewing and fetching certificates.

use std::io;
use std::path::{Path, PathBuf};

use coterie_core::types::NodeId;

/// An error from the file system, a parser, the resolver, the transport or TLS.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error from loading, renewing or fetching TLS certificates and keys.
///
/// Each message includes its cause, so it can be shown to an operator as it is.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A certificate or key file cannot be read.
    #[error("cannot read {path}: {cause}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        cause: io::Error,
    },
    /// A certificate or key file is malformed, or has expired.
    #[error("{path} {problem}: {cause}")]
    Unusable {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file.
        problem: &'static str,
        /// The underlying error.
        cause: BoxError,
    },
    /// A certificate file has no certificate.
    #[error("{path} contains no PEM certificate")]
    NoCertificate {
        /// The file.
        path: PathBuf,
    },
    /// The node's own certificate fails verification.
    #[error("other nodes would reject {cert} when verifying it against {ca}: {cause}")]
    Untrusted {
        /// The certificate file.
        cert: PathBuf,
        /// The CA file.
        ca: PathBuf,
        /// The verification error.
        cause: Box<rustls::Error>,
    },
    /// The node's certificate does not match its private key.
    #[error("{cert} cannot be used with the key in {key}: {cause}")]
    KeyMismatch {
        /// The certificate file.
        cert: PathBuf,
        /// The key file.
        key: PathBuf,
        /// Why the pair was rejected.
        cause: Box<rustls::Error>,
    },
    /// A client's certificate does not match its private key.
    #[error("the client certificate does not match its private key: {0}")]
    ClientKeyMismatch(rustls::Error),
    /// The private key of the built-in CA is unreadable or malformed.
    #[error("cannot load the CA key {path}: {cause}")]
    CaKey {
        /// The CA key file.
        path: PathBuf,
        /// The I/O or parser error.
        cause: BoxError,
    },
    /// The node's certificate has expired or is not yet valid, and the node cannot sign a new one.
    #[error(
        "{path} has expired or is not yet valid, and this node has no CA key to renew it; check \
         this machine's date; if it is correct, start a node that has ca.key, run `coterie \
         cluster remove {node}` there, and rejoin this node with an empty data directory and \
         --join-token"
    )]
    ExpiredWithoutCaKey {
        /// The certificate file.
        path: PathBuf,
        /// The node that the certificate identifies.
        node: NodeId,
    },
    /// No CA file was given for an external server, and the system has no CA bundle.
    #[error(
        "cannot verify HTTPS servers: no CA bundle found; set {variable} to a PEM file of trusted \
         CA certificates"
    )]
    NoCaBundle {
        /// The environment variable that names a CA file.
        variable: String,
    },
    /// The connection or the TLS handshake with a node failed.
    #[error("{0}")]
    Connect(io::Error),
    /// A node's certificate chain does not include its CA.
    #[error(
        "the node presented no CA certificate in its TLS certificate chain; pass the CA \
         certificate with --ca"
    )]
    NoCaPresented,
}

impl TlsError {
    pub(super) fn unusable(path: &Path, problem: &'static str, cause: impl Into<BoxError>) -> Self {
        TlsError::Unusable { path: path.to_owned(), problem, cause: cause.into() }
    }
}
