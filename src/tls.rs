//! TLS 1.3 on both ports of a node, and on the way to them.
//!
//! * One certificate serves both ports. Nodes, and Coterie's own clients, know a node by the DNS
//!   name [`NODE_NAME`] in its certificate, wherever it is reached. So a certificate that the same
//!   authority signed for a client does not make its owner a node.
//! * The files are read again when they change. A certificate that does not go with its key, as
//!   while the two are being replaced, changes nothing.
//! * There is no early data and no resumption: each connection shows its certificates anew.
//!
//! Caveat: while TLS is optional, a node goes on in clear with a peer that does not take it.
//! An attacker who can change what travels can bring that about.

pub(crate) mod authority;
pub(crate) mod key_folder;
pub(crate) mod pinned;
pub(crate) mod public;
pub(crate) mod shown;

use std::future::Future;
use std::io;
use std::io::ErrorKind::PermissionDenied;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;
use tonic::codegen::Service;
use webpki::EndEntityCert;

use self::authority::{NodeName, server_name};
use self::shown::{MemberKeys, Shown};
use crate::config::changed_files::{Mark, mark_of, next_look};
use crate::config::{TlsOptions, TlsUse};

/// The DNS name that the certificates of nodes bear, and no others.
pub(crate) const NODE_NAME: &str = "coterie-node";

/// The first byte of a TLS connection (RFC 8446, section 5.1), with which no request in clear
/// begins.
const FIRST_BYTE: u8 = 0x16;

/// How long the other side may take to shake hands.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// How many hours before its certificate ends a node begins to warn: 14 days.
const WARNING_HOURS: u64 = 14 * 24;

/// Certificates that are good for longer than these ten years are not told apart.
const HOURS_MAX: u64 = 10 * 365 * 24;

/// How often the log says at most that a connection was not let in: strangers can cause it.
const REFUSAL_SECONDS: u64 = 10;

/// A connection, encrypted or in clear.
pub(crate) type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// TLS of one node, or the lack of it.
#[derive(Debug)]
pub(crate) struct Tls {
    options: TlsOptions,
    /// `None` where there is no TLS.
    current: RwLock<Option<Arc<Keys>>>,
    /// The files as they were when they were last read.
    seen: Mutex<[Mark; 3]>,
    /// Why files that have changed are not used.
    refused: Mutex<Option<String>>,
    /// When the log last said who was not let in, in seconds.
    said: Mutex<u64>,
    members: RwLock<Arc<MemberKeys>>,
}

/// The configurations that the files make.
#[derive(Debug)]
struct Keys {
    /// When other nodes cease to take the certificate: seconds since 1970, to the hour.
    ends: u64,
    own: CertificateDer<'static>,
    for_clients: Arc<ServerConfig>,
    for_peers: Arc<ServerConfig>,
    to_peers: Arc<ClientConfig>,
}

/// Those who connect to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Clients,
    Peers,
}

impl Tls {
    /// Reads the files that the options name, if they do.
    pub(crate) fn open(options: TlsOptions) -> Result<Arc<Tls>, String> {
        let seen = Mutex::new(marks(&options));
        let current = RwLock::new(read(&options)?);
        let (refused, said, members) = Default::default();
        Ok(Arc::new(Tls { options, current, seen, refused, said, members }))
    }

    /// Whether connections in clear are refused.
    pub(crate) fn is_required(&self) -> bool {
        self.options.cert.is_some() && self.options.usage != Some(TlsUse::Optional)
    }

    /// This node's name by the cluster's own authority; `None` with another one, or without TLS.
    pub(crate) fn name(&self) -> Option<NodeName> {
        NodeName::among(&names_in(&self.current.read().as_ref()?.own))
    }

    /// How long other nodes will take the certificate yet.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let ends = self.current.read().as_ref()?.ends;
        Some(Duration::from_secs(ends.saturating_sub(UnixTime::now().as_secs())))
    }

    /// The state of TLS in one word and in a sentence, for people.
    pub(crate) fn condition(&self) -> (&'static str, String) {
        if let Some(why) = &*self.refused.lock() {
            return ("failed", format!("files have changed and cannot be used: {why}"));
        }
        match (&self.options.cert, self.is_required()) {
            (None, _) => ("off", "everything travels in clear".to_owned()),
            (Some(_), true) => ("idle", "clients and peers must speak TLS".to_owned()),
            (Some(_), false) => ("waiting", "connections in clear are still accepted".to_owned()),
        }
    }

    /// A warning once the certificate is about to end.
    pub(crate) fn warning(&self) -> Option<String> {
        let hours = self.time_left()?.as_secs().div_ceil(3600);
        let left = match hours {
            WARNING_HOURS.. => return None,
            48.. => format!("{} days", hours / 24),
            _ => format!("{hours} hours"),
        };
        let file = self.options.cert.as_ref()?.display();
        Some(format!("the certificate {file} is good for {left} more: replace the file"))
    }

    /// Makes connections to peers. While TLS is optional, one that speaks none is spoken to in
    /// clear; one whose certificate is not good is not.
    pub(crate) fn to_peers(&self) -> Connector {
        let tls = self.current.read().as_ref().map(|keys| Arc::clone(&keys.to_peers));
        let or_in_clear = !self.is_required();
        let trusts_cluster = self.name().is_some();
        let members = self.members();
        Connector { tls, or_in_clear, members, trusts_cluster, ..Connector::default() }
    }

    /// Shakes hands over a connection whose first byte has come and is not read yet. One that
    /// begins in clear stays so.
    ///
    /// # Errors
    /// When the other side does not shake hands in time, or shows no certificate that lets it in;
    /// the log says so.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        first_byte: u8,
        side: Side,
    ) -> io::Result<Stream> {
        let from = stream.peer_addr();
        let accepted = self.shake_hands(stream, first_byte, side).await;
        if let (Err(error), Ok(from)) = (&accepted, from) {
            let mut said = self.said.lock();
            let now = UnixTime::now().as_secs();
            if said.abs_diff(now) >= REFUSAL_SECONDS {
                *said = now;
                tracing::warn!(%from, %error, ?side, "a connection was not let in");
            }
        }
        accepted
    }

    async fn shake_hands(
        &self,
        stream: TcpStream,
        first_byte: u8,
        side: Side,
    ) -> io::Result<Stream> {
        let keys = self.current.read().clone();
        let Some(keys) = keys.filter(|_| first_byte == FIRST_BYTE) else {
            return Ok(Either::Left(stream));
        };
        let config = match side {
            Side::Clients => &keys.for_clients,
            Side::Peers => &keys.for_peers,
        };
        let shaking = TlsAcceptor::from(Arc::clone(config)).accept(stream);
        let stream = tokio::time::timeout(HANDSHAKE_TIME_MAX, shaking).await??;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let names = shown.map(names_in).unwrap_or_default();
        // One that is about to join has its own name alone.
        let joins = self.name().is_some() && NodeName::among(&names).is_some();
        let is_node = joins || names.iter().any(|name| name.eq_ignore_ascii_case(NODE_NAME));
        if side == Side::Peers && !is_node {
            let why = format!("the certificate does not bear the name {NODE_NAME}");
            return Err(io::Error::new(PermissionDenied, why));
        }
        Ok(Either::Right(Box::new(stream.into())))
    }

    /// Reads the files again whenever they have changed.
    pub(crate) async fn follow(self: Arc<Self>) {
        if self.current.read().is_none() {
            return;
        }
        loop {
            next_look().await;
            let this = Arc::clone(&self);
            // A file system that hangs must hold up nobody who is served.
            let _unless_it_panics = tokio::task::spawn_blocking(move || this.look()).await;
        }
    }

    /// Reads the files again if they are not as they were. Blocks on the disk.
    pub(crate) fn look(&self) {
        let mut seen = self.seen.lock();
        let marks = marks(&self.options);
        if marks != *seen {
            *seen = marks;
            *self.refused.lock() = match read(&self.options) {
                Ok(keys) => {
                    *self.current.write() = keys;
                    tracing::info!("the certificates have changed; new connections use them");
                    None
                }
                Err(why) => {
                    tracing::warn!(%why, "the certificates that were in use stay so");
                    Some(why)
                }
            };
        }
    }
}

fn marks(TlsOptions { cert, key, ca, .. }: &TlsOptions) -> [Mark; 3] {
    [cert, key, ca].map(|path| mark_of(path.as_ref()?))
}

fn names_in(certificate: &CertificateDer<'_>) -> Vec<String> {
    let parsed = EndEntityCert::try_from(certificate).ok();
    parsed.iter().flat_map(|it| it.valid_dns_names()).map(str::to_owned).collect()
}

/// A certificate chain with its private key.
type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn read(options: &TlsOptions) -> Result<Option<Arc<Keys>>, String> {
    let TlsOptions { cert: Some(cert), key: Some(key), ca: Some(ca), client_certs, .. } = options
    else {
        return Ok(None);
    };
    // Where a new certificate is found, that of its authority is, too: it is written first.
    let own = identity(cert, key)?;
    let roots = authorities(ca)?;
    check(&roots, &own.0, UnixTime::now()).map_err(|error| {
        let cert = cert.display();
        let ca = ca.display();
        format!("other nodes would not take {cert}, with the authorities in {ca}: {error}")
    })?;
    let misfit = |error: rustls::Error| {
        format!("{} cannot be used with the key in {}: {error}", cert.display(), key.display())
    };
    Ok(Some(Arc::new(Keys {
        ends: ends(&roots, &own.0),
        own: own.0[0].clone(),
        for_clients: server_config(&roots, &own, *client_certs).map_err(misfit)?,
        for_peers: server_config(&roots, &own, true).map_err(misfit)?,
        to_peers: client_config(&roots, Some(&own)).map_err(misfit)?,
    })))
}

/// Checks a node's certificate as others do when it dials them, and when they dial it.
fn check(
    roots: &Arc<RootCertStore>,
    chain: &[CertificateDer<'static>],
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let unusable = |error: VerifierBuilderError| rustls::Error::General(error.to_string());
    let (first, rest) = chain.split_first().expect("invariant: a chain that was read is not empty");
    let dialled = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), provider());
    let dialled = dialled.build().map_err(unusable)?;
    let name = server_name(NodeName::among(&names_in(first)));
    dialled.verify_server_cert(first, rest, &name, &[], now)?;
    let dialling = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider());
    dialling.build().map_err(unusable)?.verify_client_cert(first, rest, now)?;
    Ok(())
}

/// When other nodes cease to take a certificate that they take now.
fn ends(roots: &Arc<RootCertStore>, chain: &[CertificateDer<'static>]) -> u64 {
    let now = UnixTime::now().as_secs();
    let after = |hours: u64| now + hours * 3600;
    let mut good = 0;
    let mut bad = HOURS_MAX;
    while bad - good > 1 {
        let middle = u64::midpoint(good, bad);
        let then = UnixTime::since_unix_epoch(Duration::from_secs(after(middle)));
        match check(roots, chain, then) {
            Ok(()) => good = middle,
            Err(_) => bad = middle,
        }
    }
    after(good)
}

/// Cryptography without post-quantum key exchange: docs/decisions/0019 has the reason.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the alternative takes too long to build")]
    Arc::new(ring::default_provider())
}

fn server_config(
    roots: &Arc<RootCertStore>,
    (chain, key): &Identity,
    certs_required: bool,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let provider = provider();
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
    identity: Option<&Identity>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(Arc::clone(roots));
    let mut config = match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain.clone(), key.clone_key())?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// How a client connects to nodes: it trusts the authorities in one file, and shows its certificate
/// if it has one.
pub(crate) fn to_nodes(
    ca: &Path,
    own: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, String> {
    let own = own.map(|(cert, key)| identity(cert, key)).transpose()?;
    client_config(&authorities(ca)?, own.as_ref())
        .map_err(|error| format!("the certificate does not go with its key: {error}"))
}

fn authorities(path: &Path) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        let added = roots.add(certificate);
        added.map_err(|error| format!("{} has no authority: {error}", path.display()))?;
    }
    Ok(Arc::new(roots))
}

fn identity(cert: &Path, key: &Path) -> Result<Identity, String> {
    let secret = PrivateKeyDer::from_pem_slice(&load(key)?);
    let secret =
        secret.map_err(|error| format!("{} has no private key: {error}", key.display()))?;
    Ok((certificates(cert)?, secret))
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&load(path)?).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{} has no certificate in PEM", path.display())),
        Err(error) => Err(format!("{} is not in PEM: {error}", path.display())),
    }
}

fn load(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Makes the connections of a gRPC channel.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connector {
    tls: Option<Arc<ClientConfig>>,
    /// Whether to go on in clear with a node that speaks no TLS.
    or_in_clear: bool,
    /// The node that is to be there. Only certificates of the cluster's own authority tell.
    expected: Option<NodeName>,
    members: Arc<MemberKeys>,
    /// Whether the cluster's own authorities are the only ones that are trusted.
    trusts_cluster: bool,
    /// The certificate of the node that was expected and is there.
    pub(crate) shown: Arc<Mutex<Shown>>,
    made: Arc<AtomicUsize>,
}

impl Connector {
    /// One that connects in clear where there is no configuration. It counts the connections
    /// that it has made: before the first, nothing can have been sent.
    pub(crate) fn new(tls: Option<Arc<ClientConfig>>, made: Arc<AtomicUsize>) -> Connector {
        Connector { tls, made, ..Connector::default() }
    }

    /// One that refuses a node whose certificate names another.
    pub(crate) fn expecting(self, node: NodeName) -> Connector {
        Connector { expected: Some(node), ..self }
    }

    async fn connect(&self, to: &str) -> io::Result<Stream> {
        let open = async || {
            let stream = TcpStream::connect(to).await?;
            stream.set_nodelay(true)?;
            io::Result::Ok(stream)
        };
        let stream = open().await?;
        let Some(config) = &self.tls else { return Ok(Either::Left(stream)) };
        let name = server_name(self.expected.filter(|_| self.trusts_cluster));
        let shaking = TlsConnector::from(Arc::clone(config)).connect(name, stream);
        match tokio::time::timeout(HANDSHAKE_TIME_MAX, shaking).await? {
            Ok(stream) => {
                let stream = Either::Right(Box::new(stream.into()));
                let checked: Result<(), String> = self.expected.map_or(Ok(()), |expected| {
                    let shown = Shown::by(&stream, self.trusts_cluster);
                    expected.check(&shown.names)?;
                    self.members.check(expected.node, &shown)?;
                    *self.shown.lock() = shown;
                    Ok(())
                });
                checked.map(|()| stream).map_err(|why| io::Error::new(PermissionDenied, why))
            }
            Err(error) if !answers_in_clear(&error) => Err(error),
            Err(_) if self.or_in_clear => Ok(Either::Left(open().await?)),
            // The library speaks of a corrupt message.
            Err(_) => Err(io::Error::other("it does not speak TLS")),
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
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
            this.made.fetch_add(1, Ordering::Release);
            Ok(TokioIo::new(stream))
        })
    }
}

fn answers_in_clear(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

#[cfg(test)]
pub(crate) mod tests;
