//! TLS 1.3 for a node's client and peer ports, and for connections to them.
//!
//! * One certificate serves both ports. Nodes and Coterie's own clients verify a node by the DNS
//!   name [`NODE_NAME`] in its certificate, not by its address. Client certificates do not contain
//!   that name, so they cannot be used to impersonate a node even if they are from the same CA.
//! * The certificate files are reloaded when they change. A certificate that does not match its key
//!   is ignored. Such a mismatch occurs briefly while the two files are being replaced.
//! * Early data and session resumption are disabled, so certificates are presented and verified on
//!   every connection.
//!
//! Limitation: when TLS is optional, a node falls back to plaintext with a peer that does not
//! support TLS. An active network attacker can force this downgrade.

pub mod ca;
mod error;
pub mod key_dir;
mod options;
pub mod peer_certificate;
pub mod pinned;
pub mod public;
mod removed_ca;
pub mod sealed_keys;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod trust;

use std::future::Future;
use std::io;
use std::io::ErrorKind::PermissionDenied;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::types::Moment;
pub use coterie_primitives::NODE_NAME;
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{AlertDescription, ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;
use tonic::codegen::Service;
use webpki::EndEntityCert;

use self::ca::{NodeDnsName, server_name};
pub use self::error::{BoxError, TlsError};
pub use self::options::{TlsMode, TlsOptions};
use self::peer_certificate::{MemberKeys, PeerCertificate};
use self::sealed_keys::{KeySealer, unseal_keys};
use self::trust::TrustedIssuers;
pub use self::trust::crypto_provider;
use crate::file_watch::{FileVersion, file_version};

/// The first byte of a TLS connection (RFC 8446, section 5.1). No plaintext request starts with
/// this byte.
const TLS_FIRST_BYTE: u8 = 0x16;

/// Timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many hours before its certificate expires a node starts to warn (14 days).
const EXPIRY_WARNING_HOURS: u64 = 14 * 24;

/// How far into the future to search for a certificate's expiry time, in hours (10 years). A later
/// expiry is reported as this limit.
const MAX_EXPIRY_SEARCH_HOURS: u64 = 10 * 365 * 24;

/// Minimum interval between log messages about failed handshakes. The messages are
/// rate-limited because any client can trigger them.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A plaintext or TLS connection.
pub type MaybeTlsStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// A node's TLS certificates and configuration. A node has this value even when TLS is disabled, in
/// which case it holds no certificates.
#[derive(Debug)]
pub struct NodeTls {
    options: TlsOptions,
    /// The configurations built from the most recently loaded certificate files, or `None` if TLS
    /// is disabled.
    current: RwLock<Option<Arc<TlsConfigs>>>,
    /// The versions of the certificate, key and CA files when they were last read. Used to detect
    /// changes to the files.
    file_versions: Mutex<[FileVersion; 3]>,
    /// The error from the last reload, if it failed.
    reload_error: Mutex<Option<String>>,
    rejection_warnings: Mutex<RateLimiter>,
    member_keys: RwLock<Arc<MemberKeys>>,
    /// Notifies the open connections after a reload has changed the trusted CAs.
    roots_changed: watch::Sender<()>,
}

/// The rustls configurations built from the certificate files.
#[derive(Debug)]
struct TlsConfigs {
    /// When the certificate chain expires, in Unix seconds, accurate to one hour.
    expires_at: u64,
    certificate: CertificateDer<'static>,
    issuers: Arc<TrustedIssuers>,
    /// The configuration for accepting connections on the client port.
    for_clients: Arc<ServerConfig>,
    /// The configuration for accepting connections on the peer port.
    for_peers: Arc<ServerConfig>,
    /// The configuration for opening connections to peers.
    to_peers: Arc<ClientConfig>,
}

/// Whether a port serves clients or peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// The port that accepts requests from applications and operators.
    Clients,
    /// The port that accepts connections from other nodes.
    Peers,
}

impl NodeTls {
    /// Loads the certificate files named in `options`, if any.
    pub fn open(options: TlsOptions) -> Result<Arc<NodeTls>, TlsError> {
        Ok(Arc::new(NodeTls {
            file_versions: Mutex::new(current_file_versions(&options)),
            current: RwLock::new(load_configs(&options)?),
            options,
            reload_error: Mutex::default(),
            rejection_warnings: Mutex::new(RateLimiter::once_per(REJECTION_LOG_INTERVAL)),
            member_keys: RwLock::default(),
            roots_changed: watch::Sender::new(()),
        }))
    }

    /// Returns whether plaintext connections are rejected.
    pub fn is_required(&self) -> bool {
        self.options.cert.is_some() && self.options.mode != Some(TlsMode::Optional)
    }

    /// Returns the DNS name in this node's certificate that identifies the node and its cluster.
    /// Returns `None` if TLS is disabled or the certificate is not from the built-in CA.
    pub fn node_name(&self) -> Option<NodeDnsName> {
        NodeDnsName::from_certificate_names(&dns_names(&self.current.read().as_ref()?.certificate))
    }

    /// Returns the time until the certificate expires.
    pub fn time_until_expiry(&self) -> Option<Duration> {
        let expires_at = self.current.read().as_ref()?.expires_at;
        Some(Duration::from_secs(expires_at.saturating_sub(UnixTime::now().as_secs())))
    }

    /// Returns the TLS entry for status output: a state keyword, such as `off` or `failed`, and a
    /// description.
    pub fn status(&self) -> (&'static str, String) {
        if let Some(reason) = &*self.reload_error.lock() {
            return ("failed", format!("cannot reload the changed certificate files: {reason}"));
        }
        match (&self.options.cert, self.is_required()) {
            (None, _) => ("off", "all traffic is plaintext".to_owned()),
            (Some(_), true) => ("idle", "TLS is required for clients and peers".to_owned()),
            (Some(_), false) => ("waiting", "plaintext connections are still accepted".to_owned()),
        }
    }

    /// Returns a warning if the certificate expires soon.
    pub fn expiry_warning(&self) -> Option<String> {
        let hours = self.time_until_expiry()?.as_secs().div_ceil(3600);
        let left = match hours {
            EXPIRY_WARNING_HOURS.. => return None,
            48.. => format!("{} days", hours / 24),
            _ => format!("{hours} hours"),
        };
        let file = self.options.cert.as_ref()?.display();
        // Every joining node has this warning until its provisional certificate is renewed.
        let remedy = match self.node_name() {
            Some(_) => "the node renews it once it reaches a member that has the CA key",
            None => "replace the file",
        };
        Some(format!("certificate {file} expires in {left}; {remedy}"))
    }

    /// Returns a connector for connections to peers. When TLS is optional, the connector falls back
    /// to plaintext if a peer does not support TLS. It never falls back if a peer presents an
    /// invalid certificate.
    pub fn peer_connector(&self) -> Connector {
        let configs = self.current.read().clone();
        Connector {
            tls: configs.as_ref().map(|configs| Arc::clone(&configs.to_peers)),
            issuers: configs.map(|configs| Arc::clone(&configs.issuers)),
            allow_plaintext: !self.is_required(),
            member_keys: self.member_keys(),
            trusts_only_builtin_ca: self.node_name().is_some(),
            ..Connector::default()
        }
    }

    /// Accepts an incoming connection. `first_byte` is the first byte that the other side sent,
    /// which the caller has peeked without consuming it. If TLS is enabled and that byte starts a
    /// TLS handshake, performs the handshake. Otherwise returns the stream as plaintext.
    ///
    /// # Errors
    /// Fails if the handshake times out or the certificate is not accepted. The error is logged.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        first_byte: u8,
        side: PortKind,
    ) -> io::Result<MaybeTlsStream> {
        let from = stream.peer_addr();
        let accepted = self.handshake(stream, first_byte, side).await;
        if let (Err(error), Ok(from)) = (&accepted, from) {
            let now = Moment::default() + crate::cpu_time::time_since_boot();
            if self.is_provisional_certificate_alert(error) {
                tracing::debug!(%from, ?side, "a caller rejected the provisional certificate");
            } else if self.rejection_warnings.lock().try_acquire(now) {
                tracing::warn!(%from, %error, ?side, "rejected a TLS connection");
            }
        }
        accepted
    }

    /// Returns whether a handshake failed because this node still has its provisional certificate.
    /// That certificate lacks [`NODE_NAME`], so only callers that expect this very node accept it.
    fn is_provisional_certificate_alert(&self, error: &io::Error) -> bool {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        if !matches!(cause, Some(rustls::Error::AlertReceived(AlertDescription::BadCertificate))) {
            return false;
        }
        let current = self.current.read();
        let names = current.as_ref().map(|it| dns_names(&it.certificate)).unwrap_or_default();
        NodeDnsName::from_certificate_names(&names).is_some()
            && !names.iter().any(|name| name == NODE_NAME)
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        first_byte: u8,
        side: PortKind,
    ) -> io::Result<MaybeTlsStream> {
        let configs = self.current.read().clone();
        let Some(configs) = configs.filter(|_| first_byte == TLS_FIRST_BYTE) else {
            return Ok(Either::Left(stream));
        };
        let config = match side {
            PortKind::Clients => &configs.for_clients,
            PortKind::Peers => &configs.for_peers,
        };
        let handshake = TlsAcceptor::from(Arc::clone(config)).accept(stream);
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        configs.issuers.check_issuers(chain)?;
        let names = chain.first().map(dns_names).unwrap_or_default();
        // A peer's certificate normally must contain `NODE_NAME`. The exception is a joining node,
        // whose certificate from the built-in CA contains only its individual DNS name
        // (`NodeDnsName`).
        let is_joining =
            self.node_name().is_some() && NodeDnsName::from_certificate_names(&names).is_some();
        let is_node = is_joining || names.iter().any(|name| name.eq_ignore_ascii_case(NODE_NAME));
        if side == PortKind::Peers && !is_node {
            let reason = format!(
                "the peer's certificate does not contain the name {NODE_NAME}, which is required \
                 on the peer port; use a node certificate, or connect to the client port instead"
            );
            return Err(io::Error::new(PermissionDenied, reason));
        }
        Ok(Either::Right(Box::new(stream.into())))
    }

    /// Returns whether this node has a certificate.
    pub fn is_enabled(&self) -> bool {
        self.current.read().is_some()
    }

    /// Reloads the certificate files if they have changed. Blocks on disk I/O.
    pub fn reload_if_changed(&self) {
        let mut file_versions = self.file_versions.lock();
        let latest_versions = current_file_versions(&self.options);
        if latest_versions != *file_versions {
            *file_versions = latest_versions;
            *self.reload_error.lock() = match load_configs(&self.options) {
                Ok(configs) => {
                    let previous = std::mem::replace(&mut *self.current.write(), configs.clone());
                    if let Some((old, new)) = previous.zip(configs)
                        && old.issuers.roots.roots != new.issuers.roots.roots
                    {
                        self.roots_changed.send_replace(());
                    }
                    tracing::info!("reloaded TLS certificates; new connections will use them");
                    None
                }
                Err(reason) => {
                    tracing::warn!(%reason, "failed to reload TLS certificates; keeping the previous ones");
                    Some(reason.to_string())
                }
            };
        }
    }
}

/// Returns the modification time and length of the certificate, key and CA files, for detecting
/// changes.
fn current_file_versions(TlsOptions { cert, key, ca, .. }: &TlsOptions) -> [FileVersion; 3] {
    [cert, key, ca].map(|path| file_version(path.as_ref()?))
}

fn dns_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let parsed = EndEntityCert::try_from(certificate).ok();
    parsed.iter().flat_map(|parsed| parsed.valid_dns_names()).map(str::to_owned).collect()
}

/// A certificate chain with its private key.
type CertificateAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn load_configs(options: &TlsOptions) -> Result<Option<Arc<TlsConfigs>>, TlsError> {
    let TlsOptions { cert: Some(cert), key: Some(key), ca: Some(ca), client_certs, .. } = options
    else {
        return Ok(None);
    };
    // Read the certificate before the CA file. A renewal writes the CA file first, so if the
    // certificate that is read here is new, the CA file is new too.
    let local = load_certificate_and_key(cert, key, options.key_sealer.as_ref())?;
    let roots = load_root_certificates(ca)?;
    verify_chain(&roots, &local.0, UnixTime::now()).map_err(|cause| TlsError::Untrusted {
        cert: cert.clone(),
        ca: ca.clone(),
        cause: Box::new(cause),
    })?;
    let key_mismatch = |cause: rustls::Error| TlsError::KeyMismatch {
        cert: cert.clone(),
        key: key.clone(),
        cause: Box::new(cause),
    };
    Ok(Some(Arc::new(TlsConfigs {
        expires_at: find_chain_expiry_time(&roots, &local.0),
        certificate: local.0[0].clone(),
        for_clients: server_config(&roots, &local, *client_certs).map_err(key_mismatch)?,
        for_peers: server_config(&roots, &local, true).map_err(key_mismatch)?,
        to_peers: client_config(&roots, Some(&local)).map_err(key_mismatch)?,
        issuers: Arc::new(TrustedIssuers { roots, intermediates: local.0[1..].to_vec() }),
    })))
}

/// Verifies a node certificate as peers would, both as a server and as a client certificate.
fn verify_chain(
    roots: &Arc<RootCertStore>,
    chain: &[CertificateDer<'static>],
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let unusable = |error: VerifierBuilderError| rustls::Error::General(error.to_string());
    let (first, rest) = chain.split_first().expect("invariant: a loaded chain is not empty");
    let server_verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), crypto_provider());
    let server_verifier = server_verifier.build().map_err(unusable)?;
    let name = server_name(NodeDnsName::from_certificate_names(&dns_names(first)));
    server_verifier.verify_server_cert(first, rest, &name, &[], now)?;
    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), crypto_provider());
    client_verifier.build().map_err(unusable)?.verify_client_cert(first, rest, now)?;
    Ok(())
}

/// Returns the Unix time at which a currently valid certificate chain expires, accurate to one
/// hour. Uses binary search to find the latest time at which the chain still verifies.
fn find_chain_expiry_time(roots: &Arc<RootCertStore>, chain: &[CertificateDer<'static>]) -> u64 {
    let now = UnixTime::now().as_secs();
    let after = |hours: u64| now + hours * 3600;
    let mut good = 0;
    let mut bad = MAX_EXPIRY_SEARCH_HOURS;
    while bad - good > 1 {
        let middle = u64::midpoint(good, bad);
        let time = UnixTime::since_unix_epoch(Duration::from_secs(after(middle)));
        match verify_chain(roots, chain, time) {
            Ok(()) => good = middle,
            Err(_) => bad = middle,
        }
    }
    after(good)
}

fn server_config(
    roots: &Arc<RootCertStore>,
    identity: &CertificateAndKey,
    certs_required: bool,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let (chain, key) = identity;
    let provider = crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider.clone());
    let verifier = if certs_required { verifier } else { verifier.allow_unauthenticated() };
    let verifier = verifier.build().map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())?;
    config.alpn_protocols = [&b"h2"[..], b"http/1.1", b"http/1.0"].map(<[u8]>::to_vec).into();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn client_config(
    roots: &Arc<RootCertStore>,
    client_auth: Option<&CertificateAndKey>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(Arc::clone(roots));
    let mut config = match client_auth {
        Some((chain, key)) => config.with_client_auth_cert(chain.clone(), key.clone_key())?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds a client configuration that trusts the CAs in the file `ca`, with an optional client
/// certificate and key. `sealer` decrypts a private key that is encrypted at rest.
pub fn load_client_config(
    ca: &Path,
    client_auth: Option<(&Path, &Path)>,
    sealer: Option<&KeySealer>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let client_auth =
        client_auth.map(|(cert, key)| load_certificate_and_key(cert, key, sealer)).transpose()?;
    client_config(&load_root_certificates(ca)?, client_auth.as_ref())
        .map_err(TlsError::ClientKeyMismatch)
}

fn load_root_certificates(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in load_certificates(path)? {
        let added = roots.add(certificate);
        added.map_err(|cause| {
            TlsError::unusable(path, "contains an invalid CA certificate", cause)
        })?;
    }
    Ok(Arc::new(roots))
}

fn load_certificate_and_key(
    cert: &Path,
    key: &Path,
    sealer: Option<&KeySealer>,
) -> Result<CertificateAndKey, TlsError> {
    let text = unseal_keys(&String::from_utf8_lossy(&read_file(key)?), sealer);
    let text = text
        .map_err(|error| TlsError::Read { path: key.to_owned(), cause: io::Error::other(error) })?;
    let private_key = PrivateKeyDer::from_pem_slice(text.as_bytes());
    let private_key =
        private_key.map_err(|cause| TlsError::unusable(key, "contains no private key", cause))?;
    Ok((load_certificates(cert)?, private_key))
}

/// Reads all certificates from the PEM file at `path`, in file order.
///
/// # Errors
///
/// Returns an error if the file cannot be read, is not valid PEM, or contains no certificate.
pub fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_file(path)?).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(TlsError::NoCertificate { path: path.to_owned() }),
        Err(cause) => Err(TlsError::unusable(path, "is not valid PEM", cause)),
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|cause| TlsError::Read { path: path.to_owned(), cause })
}

/// Creates the connections of a gRPC channel.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    tls: Option<Arc<ClientConfig>>,
    /// The CAs of the node that connects. A client has none.
    issuers: Option<Arc<TrustedIssuers>>,
    /// Whether to fall back to plaintext if the server does not support TLS.
    allow_plaintext: bool,
    /// The node that is expected at the address being dialed. Its identity can be verified only if
    /// its certificate is from the built-in CA.
    expected: Option<NodeDnsName>,
    member_keys: Arc<MemberKeys>,
    /// Whether only the cluster's built-in CAs are trusted.
    trusts_only_builtin_ca: bool,
    /// The certificate that the server presented on the latest connection. It is set only if
    /// `expected` is set.
    pub(crate) peer_certificate: Arc<Mutex<PeerCertificate>>,
    connections: Arc<AtomicUsize>,
}

impl Connector {
    /// Creates a connector, which uses plaintext if `tls` is `None`.
    ///
    /// The connector counts the connections that it establishes in `connections`. While that count
    /// is 0, the caller knows that no request can have been sent.
    pub fn new(tls: Option<Arc<ClientConfig>>, connections: Arc<AtomicUsize>) -> Connector {
        Connector { tls, connections, ..Connector::default() }
    }

    /// Returns a connector that rejects the server if its certificate names a node other than
    /// `node`.
    pub fn with_expected_node(self, node: NodeDnsName) -> Connector {
        Connector { expected: Some(node), ..self }
    }

    /// Returns whether the connector never uses TLS.
    pub(crate) fn is_plaintext(&self) -> bool {
        self.tls.is_none()
    }

    async fn connect(&self, to: &str) -> io::Result<MaybeTlsStream> {
        let open = async || {
            let stream = TcpStream::connect(to).await?;
            stream.set_nodelay(true)?;
            io::Result::Ok(stream)
        };
        let stream = open().await?;
        let Some(config) = &self.tls else { return Ok(Either::Left(stream)) };
        let name = server_name(self.expected.filter(|_| self.trusts_only_builtin_ca));
        let handshake = TlsConnector::from(Arc::clone(config)).connect(name, stream);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await? {
            Ok(stream) => {
                if let Some(issuers) = &self.issuers {
                    let chain = stream.get_ref().1.peer_certificates();
                    issuers.check_issuers(chain.unwrap_or_default())?;
                }
                let stream = Either::Right(Box::new(stream.into()));
                if let Some(expected) = self.expected {
                    let peer_certificate =
                        PeerCertificate::from_stream(&stream, self.trusts_only_builtin_ca);
                    expected
                        .check_certificate_names(&peer_certificate.names)
                        .map_err(|error| io::Error::new(PermissionDenied, error))?;
                    self.member_keys
                        .check_peer_key(expected.node, &peer_certificate)
                        .map_err(|error| io::Error::new(PermissionDenied, error))?;
                    *self.peer_certificate.lock() = peer_certificate;
                }
                Ok(stream)
            }
            Err(error) if !is_plaintext_response(&error) => Err(error),
            Err(_) if self.allow_plaintext => Ok(Either::Left(open().await?)),
            // Replace rustls's misleading "corrupt message" error.
            Err(_) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "server does not support TLS; check the address, and that the server was started \
                 with a certificate",
            )),
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<MaybeTlsStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let to = to.authority().map(ToString::to_string).unwrap_or_default();
            let stream = this.connect(&to).await?;
            this.connections.fetch_add(1, Ordering::Release);
            Ok(TokioIo::new(stream))
        })
    }
}

/// Returns whether a handshake failed because the server responded in plaintext.
fn is_plaintext_response(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

/// TLS tests, and helpers that create certificates for the tests of other modules.
#[cfg(test)]
pub mod tests;
