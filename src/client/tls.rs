//! Plaintext and TLS 1.3 connections to nodes.
//!
//! The client verifies a node by the DNS name [`NODE_NAME`] in its certificate, not by its address,
//! because discovered nodes are known only by their IP addresses. Client certificates do not
//! contain that name, so they cannot be used to impersonate a node.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use coterie_primitives::NODE_NAME;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::codegen::{Service, StdError};

use crate::clock::random_u64;
use crate::error::HandshakeError;
use crate::relay::{Relay, RelayedStream};

/// The PEM files of a client certificate and its private key.
#[derive(Clone, Debug)]
pub(crate) struct CertificateFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

/// The reason why the TLS options of a client cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("a CA certificate is required when a client certificate is set")]
    MissingCa,
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} is not valid PEM: {error}", path.display())]
    InvalidPem { path: PathBuf, error: pem::Error },
    #[error("{} contains no PEM certificate", path.display())]
    NoCertificate { path: PathBuf },
    #[error("{} contains no private key: {error}", path.display())]
    NoPrivateKey { path: PathBuf, error: pem::Error },
    #[error("{} contains an invalid CA certificate: {error}", path.display())]
    InvalidCa { path: PathBuf, error: rustls::Error },
    #[error("the client certificate does not match its private key: {0}")]
    KeyMismatch(rustls::Error),
}

/// Builds a configuration that trusts the CAs in the file `ca`, with an optional client
/// certificate. Returns `None`, which means plaintext, if neither is given.
pub(crate) fn load_config(
    ca: Option<&Path>,
    certificate: Option<&CertificateFiles>,
) -> Result<Option<Arc<ClientConfig>>, TlsError> {
    let Some(ca) = ca else {
        return if certificate.is_some() { Err(TlsError::MissingCa) } else { Ok(None) };
    };
    #[allow(deprecated, reason = "nodes use the same provider, and it needs no extra build tools")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])
        .expect("invariant: the provider supports TLS 1.3")
        .with_root_certificates(load_roots(ca)?);
    let mut config = match certificate {
        Some(CertificateFiles { cert, key }) => builder
            .with_client_auth_cert(load_certificates(cert)?, load_private_key(key)?)
            .map_err(TlsError::KeyMismatch)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Without session resumption, certificates are verified on every connection.
    config.resumption = Resumption::disabled();
    Ok(Some(Arc::new(config)))
}

fn load_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in load_certificates(path)? {
        roots.add(certificate).map_err(|error| TlsError::InvalidCa { path: path.into(), error })?;
    }
    Ok(roots)
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_file(path)?).collect();
    match found {
        Ok(found) if found.is_empty() => Err(TlsError::NoCertificate { path: path.into() }),
        Ok(found) => Ok(found),
        Err(error) => Err(TlsError::InvalidPem { path: path.into(), error }),
    }
}

fn load_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read_file(path)?)
        .map_err(|error| TlsError::NoPrivateKey { path: path.into(), error })
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::Read { path: path.into(), error })
}

/// A direct or relayed connection.
type ByteStream = Either<TcpStream, Box<RelayedStream>>;

/// A plaintext or TLS connection.
type MaybeTlsStream = Either<ByteStream, Box<TlsStream<ByteStream>>>;

/// Creates the connections of a gRPC channel. The channel's connect timeout covers both the TCP
/// connection and the TLS handshake.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    /// `None` for plaintext.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// The number of connections established. While it is 0, no request can have been sent.
    pub(crate) connect_count: Arc<AtomicUsize>,
    /// If set, connections go through this relay. TLS still ends at the member.
    pub(crate) relay: Option<Relay>,
}

impl Connector {
    async fn connect(&self, address: &str) -> Result<MaybeTlsStream, StdError> {
        let stream = match &self.relay {
            Some(relay) => Either::Right(Box::new(relay.connect().await?)),
            None => {
                let stream = TcpStream::connect(resolve(address).await?.as_slice()).await?;
                stream.set_nodelay(true)?;
                Either::Left(stream)
            }
        };
        let Some(config) = &self.tls else { return Ok(Either::Left(stream)) };
        let name = ServerName::try_from(NODE_NAME).expect("invariant: the name is a DNS name");
        match TlsConnector::from(Arc::clone(config)).connect(name, stream).await {
            Ok(stream) => Ok(Either::Right(Box::new(stream))),
            Err(error) => Err(classify_handshake_error(error)),
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<MaybeTlsStream>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, StdError>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let stream = this.connect(&address).await?;
            this.connect_count.fetch_add(1, Ordering::Release);
            Ok(TokioIo::new(stream))
        })
    }
}

/// Resolves `host:port` to the addresses to try, in order.
///
/// The list starts at a random address of the resolver's preferred IP version. Otherwise every new
/// connection to a name with several nodes could reach the same node.
async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let mut addresses: Vec<SocketAddr> = lookup_host(address).await?.collect();
    if let Some(preferred) = addresses.chunk_by_mut(|a, b| a.is_ipv4() == b.is_ipv4()).next() {
        let start = random_u64() % preferred.len() as u64;
        preferred.rotate_left(start as usize);
    }
    Ok(addresses)
}

/// Distinguishes a failure of TLS itself from the loss of the connection during the handshake.
fn classify_handshake_error(error: io::Error) -> StdError {
    let message = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        // Replace rustls's misleading "corrupt message" error.
        Some(rustls::Error::InvalidMessage(_)) => {
            "server does not support TLS; check the address, and that the server was started with \
             a certificate"
                .to_owned()
        }
        Some(cause) => cause.to_string(),
        None => return error.into(),
    };
    HandshakeError(message).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_tls_options_are_rejected() {
        let manifest = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"));
        let files = CertificateFiles { cert: manifest.into(), key: manifest.into() };
        assert!(matches!(load_config(None, None), Ok(None)));
        assert!(matches!(load_config(None, Some(&files)), Err(TlsError::MissingCa)));
        let missing = manifest.with_file_name("missing.pem");
        assert!(matches!(load_config(Some(&missing), None), Err(TlsError::Read { .. })));
        assert!(matches!(load_config(Some(manifest), None), Err(TlsError::NoCertificate { .. })));
    }
}
