//! The cluster's own authorities: one signs the certificates of its nodes, until another takes its
//! place.
//!
//! A certificate of a node bears [`NODE_NAME`], the node's own [`NodeName`], `localhost`, and the
//! addresses that the node gives. It bears no other name that a node could choose, because users
//! are known by such names. The one that a join token brings has the [`NodeName`] alone: by that,
//! members know the node, and clients do not.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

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
use crate::tls::shown::Shown;
use crate::types::{ClusterId, NodeId, Sha256};

/// Another name that all nodes share, by which programs on their machine know them.
const LOCAL_NAME: &str = "localhost";

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long the certificate of a node is good. A node that is down for the last third of it cannot
/// renew it.
pub(crate) const NODE_LIFE: Duration = Duration::from_secs(365 * DAY.as_secs());

/// How long the certificate is good that a join token brings. Once the node is a member, it gets
/// one for longer.
const JOINER_LIFE: Duration = DAY;

/// How long an authority is good. It ends when another has replaced it.
const AUTHORITY_LIFE: Duration = Duration::from_secs(100 * NODE_LIFE.as_secs());

/// The DNS name in the certificate of one node: `NODE.CLUSTER.coterie-node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeName {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
}

impl NodeName {
    /// Finds it among the names in a certificate. Those of an operator's authority have none.
    pub(crate) fn among(names: &[String]) -> Option<NodeName> {
        names.iter().find_map(|name| {
            let ids = name.strip_suffix(NODE_NAME)?.strip_suffix('.')?;
            let (node, cluster) = ids.split_once('.')?;
            Some(NodeName { node: node.parse().ok()?, cluster: cluster.parse().ok()? })
        })
    }

    /// Checks that a certificate with these names can be this node's: it is, or names no node.
    ///
    /// # Errors
    /// Whose it is, in words that both ends may read.
    pub(crate) fn check(self, names: &[String]) -> Result<(), String> {
        match NodeName::among(names) {
            Some(found) if found != self => {
                Err(format!("the certificate of {found} was shown, and {self} was expected"))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{NODE_NAME}", self.node, self.cluster)
    }
}

/// The name by which a node is known: its own if it is given, else the one that all share.
pub(super) fn server_name(own: Option<NodeName>) -> ServerName<'static> {
    let name = own.map_or(NODE_NAME.to_owned(), |own| own.to_string());
    ServerName::try_from(name).expect("invariant: the name is one of DNS")
}

/// Whether certificates of nodes bear this name. A user of that name would be any node, even a
/// removed one.
pub(crate) fn is_of_nodes(name: &str) -> bool {
    let before = name.strip_suffix(NODE_NAME);
    name == LOCAL_NAME || before.is_some_and(|before| before.is_empty() || before.ends_with('.'))
}

/// A node's request for a certificate.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Application {
    pub(crate) node: NodeId,
    /// A point of the curve P-256 (SEC 1, section 2.3.3). Whoever has not its private key has no
    /// use for the certificate.
    pub(crate) public_key: Vec<u8>,
    /// The addresses by which the node is reached.
    pub(crate) addresses: Vec<IpAddr>,
    /// The secret of a join token; empty for a member, which shows the certificate that it has.
    pub(crate) secret: Vec<u8>,
}

impl PublicKeyData for Application {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The answer to an [`Application`]. Certificates and keys are in PEM.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Papers {
    /// The node's certificate, and those that it shows after its own.
    pub(crate) certificate: String,
    /// The certificates of the authorities that the node is to trust.
    pub(crate) authority: String,
    /// The private keys of authorities, for members with a vote in the system group.
    pub(crate) authority_key: Option<String>,
    /// Peer addresses of members.
    pub(crate) seeds: Vec<String>,
}

impl Papers {
    /// The SHA-256 of the public key in the node's certificate.
    pub(crate) fn key(&self) -> Option<Sha256> {
        Shown::of(&[CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?]).key
    }
}

/// An authority of one cluster.
pub(crate) struct Authority {
    /// Its own, in PEM.
    pub(crate) certificate: String,
    pub(super) key: KeyPair,
    pub(super) cluster: ClusterId,
    /// The private keys that are kept with this one's, each before its authority's certificate.
    pub(crate) keys: String,
}

impl Authority {
    pub(crate) fn found(cluster: ClusterId) -> Result<Authority, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = params(cluster)?.self_signed(&key)?.pem();
        let keys = key.serialize_pem() + &certificate;
        Ok(Authority { certificate, key, cluster, keys })
    }

    /// A new authority, and the link to it: its certificate by this one ("new with old", RFC 4210,
    /// section 4.4). By the link, those who know this one alone trust what the new one signs.
    pub(crate) fn successor(&self) -> Result<(Authority, String), Error> {
        let mut new = Authority::found(self.cluster)?;
        new.keys += &self.keys;
        let mut link = params(self.cluster)?;
        let issuer = params(self.cluster)?;
        // It has the names of the new authority's own certificate, and must not have its number.
        link.serial_number = Some(UnixTime::now().as_secs().into());
        link.use_authority_key_identifier_extension = true;
        let link = link.signed_by(&new.key, &Issuer::from_params(&issuer, &self.key))?;
        Ok((new, link.pem()))
    }

    /// Signs a certificate. Whether the node may have it is for the caller to decide.
    ///
    /// # Errors
    /// Also when the request has no public key that could be used.
    pub(crate) fn sign(&self, application: &Application) -> Result<Papers, Error> {
        if !is_point(&application.public_key) {
            return Err(Error::CouldNotParseCertificationRequest);
        }
        let name = NodeName { node: application.node, cluster: self.cluster };
        let is_member = application.secret.is_empty();
        let mut names = vec![name.to_string()];
        if is_member {
            names.extend([NODE_NAME, LOCAL_NAME].map(str::to_owned));
            let addresses = application.addresses.iter().chain(&[IpAddr::V4(Ipv4Addr::LOCALHOST)]);
            names.extend(addresses.map(IpAddr::to_string));
        }
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = titled(format!("coterie node {}", application.node));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        limit(&mut params, if is_member { NODE_LIFE } else { JOINER_LIFE });
        let issuer = self::params(self.cluster)?;
        let certificate =
            params.signed_by(application, &Issuer::from_params(&issuer, &self.key))?;
        Ok(Papers {
            certificate: certificate.pem(),
            authority: self.certificate.clone(),
            authority_key: None,
            seeds: Vec::new(),
        })
    }
}

/// Whether these bytes are a point of the curve P-256. `rcgen` would sign any.
fn is_point(bytes: &[u8]) -> bool {
    let theirs = UnparsedPublicKey::new(&ECDH_P256, bytes);
    let ours = EphemeralPrivateKey::generate(&ECDH_P256, &SystemRandom::new());
    // An agreement on a key is the check that the library offers.
    ours.and_then(|ours| agree_ephemeral(ours, &theirs, |_| ())).is_ok()
}

/// The authority's certificate, but for its key: its name must be the issuer's in all that it
/// signs.
fn params(cluster: ClusterId) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new([])?;
    params.distinguished_name = titled(format!("coterie cluster {cluster}"));
    // Links may stand between an authority and the certificate of a node.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    limit(&mut params, AUTHORITY_LIFE);
    Ok(params)
}

fn titled(name: String) -> DistinguishedName {
    let mut title = DistinguishedName::new();
    title.push(DnType::CommonName, name);
    title
}

/// Has a certificate begin a day ago, for nodes whose clocks are behind, and end after that time.
fn limit(params: &mut CertificateParams, life: Duration) {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    (params.not_before, params.not_after) = (now - DAY, now + life);
}
