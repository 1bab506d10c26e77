//! TLS with a CA pinned by its fingerprint. Clients and joining nodes use this to establish initial
//! trust in a cluster.

use std::sync::Arc;

use coterie_core::types::Sha256;
use pem::Pem;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_util::either::Either;
use webpki::EndEntityCert;

use crate::tls::ca::NodeDnsName;
use crate::tls::{Connector, TlsError, client_config, crypto_provider, dns_names};

/// Connects to `node`, given as `host:port`, and fetches the CA certificates that the caller should
/// trust, PEM encoded.
///
/// # Errors
/// Fails if the node is unreachable or untrusted, or presents no CA certificate.
pub async fn fetch_ca_certificates(
    node: &str,
    config: Option<Arc<ClientConfig>>,
) -> Result<String, TlsError> {
    let text = ca_certificates_in(&fetch_chain(node, config).await?);
    if text.is_empty() { Err(TlsError::NoCaPresented) } else { Ok(text) }
}

/// Returns whether the certificate of the node at `host:port` was issued by the cluster's built-in
/// CA.
pub async fn uses_builtin_ca(
    node: &str,
    config: Option<Arc<ClientConfig>>,
) -> Result<bool, TlsError> {
    Ok(is_from_builtin_ca(&fetch_chain(node, config).await?))
}

/// Returns the certificate chain that a node presents, leaf first. Empty for a plaintext
/// connection.
async fn fetch_chain(
    node: &str,
    config: Option<Arc<ClientConfig>>,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let connector = Connector::new(config, Arc::default());
    let stream = connector.connect(node).await.map_err(TlsError::Connect)?;
    let chain = match &stream {
        Either::Right(stream) => stream.get_ref().1.peer_certificates().unwrap_or_default(),
        Either::Left(_) => &[],
    };
    Ok(chain.to_vec())
}

/// Returns whether a certificate chain was issued by the built-in CA. That is the case if the leaf
/// certificate contains a [`NodeDnsName`], which only the built-in CA issues.
fn is_from_builtin_ca(chain: &[CertificateDer<'_>]) -> bool {
    chain
        .first()
        .is_some_and(|node| NodeDnsName::from_certificate_names(&dns_names(node)).is_some())
}

/// Extracts the CA certificates to trust from a node's certificate chain, PEM encoded.
///
/// If the chain is from the built-in CA, only the current CA's certificate is returned. It precedes
/// the certificates of older CAs in the chain. Older CAs are not trusted, because removed nodes may
/// still hold their private keys.
pub(super) fn ca_certificates_in(chain: &[CertificateDer<'_>]) -> String {
    let is_builtin = is_from_builtin_ca(chain);
    let key = |index: usize| {
        let certificate = EndEntityCert::try_from(chain.get(index)?).ok()?;
        Some(certificate.subject_public_key_info())
    };
    // Skip cross-certificates, in which an old CA signs the key of its successor. A certificate is
    // a cross-certificate if a later certificate in the chain has the same public key.
    let is_cross_cert =
        |index: usize| (index + 1..chain.len()).any(|later| key(later) == key(index));
    let ca_indexes = (1..chain.len()).filter(|index| !is_cross_cert(*index));
    let text = |index: usize| pem::encode(&Pem::new("CERTIFICATE", chain[index].to_vec()));
    ca_indexes.take(if is_builtin { 1 } else { usize::MAX }).map(text).collect()
}

/// Returns the SHA-256 fingerprint of a PEM-encoded certificate, or `None` if it is malformed.
pub fn certificate_fingerprint(certificate: &str) -> Option<Sha256> {
    pem::parse(certificate).ok().map(|parsed| Sha256::digest(parsed.contents()))
}

/// Builds a client configuration that trusts only the CA certificate with this SHA-256 fingerprint.
pub fn pinned_client_config(fingerprint: Sha256) -> Result<Arc<ClientConfig>, Error> {
    let mut config = ClientConfig::clone(&*client_config(&Arc::new(RootCertStore::empty()), None)?);
    config.dangerous().set_certificate_verifier(Arc::new(PinnedVerifier { fingerprint }));
    Ok(Arc::new(config))
}

/// A server certificate verifier that trusts only the CA with a given fingerprint. It looks for
/// that CA's certificate in the chain that the node presents.
#[derive(Debug)]
struct PinnedVerifier {
    fingerprint: Sha256,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca = intermediates
            .iter()
            .find(|certificate| Sha256::digest(certificate) == self.fingerprint);
        let unknown =
            || Error::General("node presented no CA certificate with this fingerprint".to_owned());
        let mut roots = RootCertStore::empty();
        roots.add(ca.ok_or_else(unknown)?.clone().into_owned())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 is supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
