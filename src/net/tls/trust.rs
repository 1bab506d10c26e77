//! Decides whether a certificate chain is trusted, beyond what the handshake verifies.
//!
//! `openssl req -x509` marks a certificate as a CA by default, and rustls accepts that mark alone. The
//! owner of such a client certificate could issue one for a node or for any user. An intermediate
//! certificate must therefore also have the key usage `keyCertSign` (RFC 5280, section 4.2.1.3),
//! unless it is in this node's own chain.

use std::io;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use yasna::{ASN1Result, Tag, parse_der};

/// The object identifier of the `keyUsage` extension.
const KEY_USAGE_OID: [u64; 4] = [2, 5, 29, 15];

/// The bit `keyCertSign` in the first byte of the `keyUsage` extension.
const KEY_CERT_SIGN: u8 = 0x04;

/// The CAs that a node trusts.
#[derive(Debug)]
pub(super) struct TrustedIssuers {
    /// The certificates in the CA file.
    pub(super) roots: Arc<RootCertStore>,
    /// The intermediate certificates of the node's own chain.
    pub(super) intermediates: Vec<CertificateDer<'static>>,
}

impl TrustedIssuers {
    /// Checks that a chain that has passed the handshake depends only on issuers that may sign.
    pub(super) fn check_issuers(&self, chain: &[CertificateDer<'static>]) -> io::Result<()> {
        let Some((leaf, presented)) = chain.split_first() else { return Ok(()) };
        let issuers = presented.iter().filter(|issuer| {
            self.intermediates.contains(issuer) || may_sign_certificates(issuer).unwrap_or(false)
        });
        let usable: Vec<_> = [leaf].into_iter().chain(issuers).cloned().collect();
        if usable.len() == chain.len() || is_valid_chain(&usable, &self.roots, UnixTime::now()) {
            return Ok(());
        }
        let reason = "the certificate has an issuer without the key usage keyCertSign; if that \
                      issuer is one of your CAs, add it to --tls-ca";
        Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
    }
}

/// Returns the rustls crypto provider, which is based on `ring`. The provider does not support
/// post-quantum key exchange (see `docs/internals/security.md`).
pub fn crypto_provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the provider that replaces `ring` takes too long to build")]
    Arc::new(ring::default_provider())
}

/// Returns whether `chain`, leaf first, is a client's valid chain to one of `roots` at `time`.
pub(super) fn is_valid_chain(
    chain: &[CertificateDer<'static>],
    roots: &Arc<RootCertStore>,
    time: UnixTime,
) -> bool {
    let Some((leaf, issuers)) = chain.split_first() else { return false };
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), crypto_provider());
    verifier.build().is_ok_and(|verifier| verifier.verify_client_cert(leaf, issuers, time).is_ok())
}

/// Returns whether a certificate has the key usage `keyCertSign`, which webpki does not expose.
/// RFC 5280, section 4.1, defines the structure.
fn may_sign_certificates(certificate: &[u8]) -> ASN1Result<bool> {
    let elements = |der: &[u8]| parse_der(der, |it| it.collect_sequence_of(|it| it.read_der()));
    let signed = elements(certificate)?.into_iter().next().unwrap_or_default();
    let last_field = elements(&signed)?.pop().unwrap_or_default();
    let extensions =
        parse_der(&last_field, |it| it.read_tagged(Tag::context(3), |it| it.read_der()))?;
    for extension in elements(&extensions)? {
        if let [id, .., value] = &elements(&extension)?[..]
            && parse_der(id, |it| it.read_oid())?.components()[..] == KEY_USAGE_OID
        {
            let value = parse_der(value, |it| it.read_bytes())?;
            let (bits, _) = yasna::parse_ber(&value, |it| it.read_bitvec_bytes())?;
            return Ok(bits.first().is_some_and(|bits| bits & KEY_CERT_SIGN != 0));
        }
    }
    Ok(false)
}
