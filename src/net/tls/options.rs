//! Options for TLS on the client and peer ports.

use std::path::PathBuf;

use coterie_core::names;

use crate::tls::sealed_keys::KeySealer;

/// Whether plaintext connections are accepted in addition to TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// All connections must use TLS.
    #[default]
    Required,
    /// Plaintext is also accepted, to allow a rolling migration to TLS.
    Optional,
}

names!(TlsMode: Required = "required", Optional = "optional");

/// A node's TLS files and its requirements on clients and peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The node's certificate chain in PEM format. `None` disables TLS.
    pub cert: Option<PathBuf>,
    /// The certificate's private key in PEM format.
    pub key: Option<PathBuf>,
    /// The CA certificates that verify nodes and clients, in PEM format.
    pub ca: Option<PathBuf>,
    /// Whether TLS is required. `None` means required.
    pub mode: Option<TlsMode>,
    /// Whether clients must present a certificate.
    pub client_certs: bool,
    /// Decrypts the private key in `key`, if it is encrypted at rest.
    pub key_sealer: Option<KeySealer>,
}
