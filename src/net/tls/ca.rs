//! The cluster's built-in CA, which issues node certificates and can be rotated.
//!
//! A member's certificate contains [`NODE_NAME`] (the DNS name that all members share), the node's
//! individual [`NodeDnsName`], `localhost`, and the IP addresses that the node requests. A node
//! cannot request other DNS names, because a certificate with the DNS name `alice`, for example,
//! can authenticate its holder as the user `alice`.
//!
//! A certificate obtained with a join token contains only the [`NodeDnsName`]. Members accept such
//! a certificate, but clients do not, because it lacks the names that clients verify.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use coterie_core::types::{ClusterId, NodeId, Sha256};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
    SignatureAlgorithm,
};
use ring::agreement::{ECDH_P256, EphemeralPrivateKey, UnparsedPublicKey, agree_ephemeral};
use ring::rand::SystemRandom;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::tls::NODE_NAME;
use crate::tls::peer_certificate::PeerCertificate;

/// A DNS name that is included in member certificates, so that clients on the same machine can
/// verify the node as `localhost`.
const LOCAL_NAME: &str = "localhost";

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The validity period of a node certificate. A node renews its certificate during the last third
/// of this period, so the certificate expires only if it cannot be renewed in that time, for
/// example because the node is down.
pub const NODE_CERT_VALIDITY: Duration = Duration::from_secs(365 * DAY.as_secs());

/// The validity period of a certificate obtained with a join token. The node gets a regular
/// certificate once it is a member.
const JOIN_CERT_VALIDITY: Duration = DAY;

/// The validity period of a CA certificate: 100 years. A CA is expected to be replaced by a
/// rotation long before it expires.
const CA_VALIDITY: Duration = Duration::from_secs(100 * NODE_CERT_VALIDITY.as_secs());

/// The DNS name that identifies one node: `NODE.CLUSTER.coterie-node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeDnsName {
    /// The ID of the node that the name identifies (the `NODE` label).
    pub node: NodeId,
    /// The ID of the cluster that the node belongs to (the `CLUSTER` label).
    pub cluster: ClusterId,
}

/// Error returned when a certificate identifies a node other than the expected one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the certificate belongs to a different node: it was issued to {found}, but {expected} was \
     expected"
)]
pub(crate) struct WrongNode {
    found: NodeDnsName,
    expected: NodeDnsName,
}

impl NodeDnsName {
    /// Returns the first of a certificate's DNS names that identifies an individual node.
    /// Certificates from an operator's own CA have no such name.
    pub fn from_certificate_names(names: &[String]) -> Option<NodeDnsName> {
        names.iter().find_map(|name| {
            let ids = name.strip_suffix(NODE_NAME)?.strip_suffix('.')?;
            let (node, cluster) = ids.split_once('.')?;
            Some(NodeDnsName { node: node.parse().ok()?, cluster: cluster.parse().ok()? })
        })
    }

    /// Checks that a certificate with the DNS names `names` does not identify a node other than
    /// `self`. The check also passes if the certificate identifies no individual node.
    ///
    /// # Errors
    /// Fails if the certificate identifies another node. The error message is safe to send to the
    /// peer.
    pub(crate) fn check_certificate_names(self, names: &[String]) -> Result<(), WrongNode> {
        match NodeDnsName::from_certificate_names(names) {
            Some(found) if found != self => Err(WrongNode { found, expected: self }),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for NodeDnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{NODE_NAME}", self.node, self.cluster)
    }
}

/// Returns the TLS server name to verify: the node's individual name if given, otherwise
/// [`NODE_NAME`].
pub(super) fn server_name(node_name: Option<NodeDnsName>) -> ServerName<'static> {
    let name = node_name.map_or(NODE_NAME.to_owned(), |node_name| node_name.to_string());
    ServerName::try_from(name).expect("invariant: node names are valid DNS names")
}

/// Returns whether `name` is a DNS name that can appear in node certificates. Such a name must not
/// be used as a user name, because any node, even a removed one, could then authenticate as that
/// user.
pub fn is_reserved_for_nodes(name: &str) -> bool {
    let prefix = name.strip_suffix(NODE_NAME);
    name == LOCAL_NAME || prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// A node's request for a certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The ID of the requesting node, which the issued certificate will identify.
    pub node: NodeId,
    /// The node's public key, encoded as a P-256 point (SEC 1, section 2.3.3). The node need not
    /// prove that it has the private key, because the certificate is useless without that key.
    pub(crate) public_key: Vec<u8>,
    /// The IP addresses to include in the certificate.
    pub addresses: Vec<IpAddr>,
    /// The join token's secret. Empty for a member, which authenticates with its current
    /// certificate.
    pub secret: Vec<u8>,
    /// Whether a member that encrypts its data must reject the request, because the new node would
    /// store the cluster's data in plaintext.
    pub requires_unencrypted_cluster: bool,
}

impl PublicKeyData for CertificateRequest {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The response to a [`CertificateRequest`]. Certificates and keys are PEM encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The node's certificate, followed by the rest of its chain.
    pub certificate: String,
    /// The CA certificates that the node should trust.
    pub ca_certificates: String,
    /// The CA private keys. Only sent to voters of the system group.
    pub ca_keys: Option<String>,
    /// The peer addresses of cluster members, which the node can use as seeds to join.
    pub seeds: Vec<String>,
}

impl IssuedCertificate {
    /// Returns the SHA-256 hash of the certificate's public key.
    pub fn key_hash(&self) -> Option<Sha256> {
        PeerCertificate::from_chain(&[
            CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?
        ])
        .key_hash
    }
}

/// A cluster's built-in CA, with its private key.
pub struct CertificateAuthority {
    /// The CA certificate, PEM encoded.
    pub certificate: String,
    pub(super) key: KeyPair,
    pub(super) cluster: ClusterId,
    /// The contents of the CA key file, as PEM: the private keys of this CA and of the CAs that it
    /// replaced, each followed by its certificate.
    pub keys: String,
}

impl CertificateAuthority {
    /// Generates a new self-signed CA.
    pub fn generate(cluster: ClusterId) -> Result<CertificateAuthority, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca_params(cluster)?.self_signed(&key)?.pem();
        let keys = key.serialize_pem() + &certificate;
        Ok(CertificateAuthority { certificate, key, cluster, keys })
    }

    /// Generates the CA that replaces this one in a rotation.
    ///
    /// Returns the new CA and a cross-certificate. The cross-certificate is the new CA's public
    /// key, signed by the old CA ("new with old", RFC 4210, section 4.4). With it, a client can
    /// verify certificates from the new CA even if the client trusts only the old CA.
    pub fn generate_successor(&self) -> Result<(CertificateAuthority, String), Error> {
        let mut new = CertificateAuthority::generate(self.cluster)?;
        new.keys += &self.keys;
        let mut cross_cert = ca_params(self.cluster)?;
        let issuer = ca_params(self.cluster)?;
        // The cross-certificate has the same issuer and subject as the new CA's certificate, so it
        // needs a different serial number.
        cross_cert.serial_number = Some(UnixTime::now().as_secs().into());
        cross_cert.use_authority_key_identifier_extension = true;
        let cross_cert =
            cross_cert.signed_by(&new.key, &Issuer::from_params(&issuer, &self.key))?;
        Ok((new, cross_cert.pem()))
    }

    /// Issues a node certificate. The caller is responsible for authorizing the request.
    ///
    /// # Errors
    /// Fails if the public key is invalid or signing fails.
    pub fn issue_certificate(
        &self,
        request: &CertificateRequest,
    ) -> Result<IssuedCertificate, Error> {
        if !is_p256_point(&request.public_key) {
            return Err(Error::CouldNotParseCertificationRequest);
        }
        let name = NodeDnsName { node: request.node, cluster: self.cluster };
        let is_member = request.secret.is_empty();
        let mut names = vec![name.to_string()];
        if is_member {
            names.extend([NODE_NAME, LOCAL_NAME].map(str::to_owned));
            let addresses = request.addresses.iter().chain(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]);
            names.extend(addresses.map(IpAddr::to_string));
        }
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name =
            subject_with_common_name(format!("coterie node {}", request.node));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, if is_member { NODE_CERT_VALIDITY } else { JOIN_CERT_VALIDITY });
        let issuer = self::ca_params(self.cluster)?;
        let certificate = params.signed_by(request, &Issuer::from_params(&issuer, &self.key))?;
        Ok(IssuedCertificate {
            certificate: certificate.pem(),
            ca_certificates: self.certificate.clone(),
            ca_keys: None,
            seeds: Vec::new(),
        })
    }
}

/// Returns whether `bytes` is a valid P-256 public key. This check is needed because `rcgen` would
/// issue a certificate for arbitrary bytes.
fn is_p256_point(bytes: &[u8]) -> bool {
    let public_key = UnparsedPublicKey::new(&ECDH_P256, bytes);
    let throwaway_key = EphemeralPrivateKey::generate(&ECDH_P256, &SystemRandom::new());
    // `ring` validates a public key only as part of a key agreement, so perform one with a
    // throwaway private key.
    throwaway_key
        .and_then(|throwaway_key| agree_ephemeral(throwaway_key, &public_key, |_| ()))
        .is_ok()
}

/// Returns the parameters of the cluster's CA certificate. Every call must produce the same
/// subject, because that subject is the issuer name in every certificate that the CA signs.
fn ca_params(cluster: ClusterId) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new([])?;
    params.distinguished_name = subject_with_common_name(format!("coterie cluster {cluster}"));
    // Do not limit the path length, because each CA rotation may add a cross-certificate to the
    // chain.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, CA_VALIDITY);
    // Clients keep a CA certificate for years, so it must be valid even if it was created with a
    // clock that was far ahead.
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    Ok(params)
}

fn subject_with_common_name(name: String) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

/// Sets a certificate to expire after `validity`. The start of the validity period is backdated by
/// one day to allow for clock skew.
fn set_validity(params: &mut CertificateParams, validity: Duration) {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    params.not_before = now - DAY;
    params.not_after = now + validity;
}
