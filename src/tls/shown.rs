//! The certificate that the other side of a connection has shown, and how a member is known by it.
//!
//! Members that were removed may have the key of an authority, with which they can sign a
//! certificate in the name of any other. So the name alone does not make a member: the certificate
//! must bear a public key that the system group has recorded for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use tokio_util::either::Either;
use webpki::EndEntityCert;

use crate::tls::{Stream, Tls, names_in, provider};
use crate::types::{NodeId, Sha256};

/// A certificate that was shown, or none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shown {
    /// The DNS names in it.
    pub(crate) names: Arc<[String]>,
    /// The SHA-256 of its public key.
    pub(crate) key: Option<Sha256>,
    /// It, and those that came with it.
    chain: Arc<[CertificateDer<'static>]>,
    is_of_cluster: Arc<OnceLock<bool>>,
    /// Set once its key was found among those of its node.
    was_known: Arc<OnceLock<()>>,
}

impl Shown {
    /// `trusts_cluster` says that this node trusts the cluster's own authorities alone. One of them
    /// signed the certificate then, even if the system group has forgotten that authority: a node
    /// may trust it for longer, as while a member is down.
    pub(crate) fn by(stream: &Stream, trusts_cluster: bool) -> Shown {
        let Either::Right(stream) = stream else { return Shown::default() };
        let shown = Shown::of(stream.get_ref().1.peer_certificates().unwrap_or_default());
        if trusts_cluster {
            shown.is_of_cluster.get_or_init(|| true);
        }
        shown
    }

    pub(crate) fn of(chain: &[CertificateDer<'static>]) -> Shown {
        let Some(first) = chain.first() else { return Shown::default() };
        let key = EndEntityCert::try_from(first).ok();
        let key = key.map(|parsed| Sha256::of(&parsed.subject_public_key_info()));
        Shown { names: names_in(first).into(), key, chain: chain.into(), ..Shown::default() }
    }

    /// Whether one of the cluster's own authorities has signed it; these are given in PEM. The
    /// first answer stays: an authority that is trusted no more must not pass for an operator's.
    pub(crate) fn is_of_cluster(&self, authorities: impl FnOnce() -> String) -> bool {
        *self.is_of_cluster.get_or_init(|| self.leads_to(&authorities()))
    }

    /// Whether a client that connects to this address takes the certificate for that address.
    pub(crate) fn bears(&self, address: IpAddr) -> bool {
        let parsed = self.chain.first().and_then(|first| EndEntityCert::try_from(first).ok());
        parsed.is_some_and(|it| it.verify_is_valid_for_subject_name(&address.into()).is_ok())
    }

    /// Whether it leads to one of these authorities, which are given in PEM.
    pub(crate) fn leads_to(&self, authorities: &str) -> bool {
        let Some((first, rest)) = self.chain.split_first() else { return false };
        let mut roots = RootCertStore::empty();
        let found = CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten();
        roots.add_parsable_certificates(found);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        let now = UnixTime::now();
        verifier.build().is_ok_and(|it| it.verify_client_cert(first, rest, now).is_ok())
    }
}

/// The keys by which peers are known, as far as a node has heard.
#[derive(Debug, Default)]
pub(crate) struct MemberKeys {
    /// The hashes of the public keys that are recorded for each node.
    pub(crate) keys: BTreeMap<NodeId, Vec<Sha256>>,
    /// The certificates of the cluster's own authorities; none where an operator has made all.
    pub(crate) authorities: String,
}

impl MemberKeys {
    /// Whether a certificate bears a key that is recorded for a node. The cluster records none that
    /// an operator's authority has signed: there its word is enough.
    ///
    /// Only the latest keys of a node stay recorded. A connection outlives several of them, and
    /// must not end for that. It does when the node has no key left.
    pub(crate) fn know(&self, node: NodeId, shown: &Shown) -> bool {
        let recorded = self.keys.get(&node).filter(|keys| !keys.is_empty()).zip(shown.key);
        if recorded.is_some_and(|(keys, key)| keys.contains(&key)) {
            shown.was_known.get_or_init(|| ());
        }
        (recorded.is_some() && shown.was_known.get().is_some())
            || self.authorities.is_empty()
            || !shown.is_of_cluster(|| self.authorities.clone())
    }

    /// Checks a certificate in which a peer's name was found right. A node of which no key is
    /// recorded may connect: it may be about to join. One that shows another key may not, even if
    /// this node was away: it would send rows there, and take the answers for a member's.
    ///
    /// # Errors
    /// Says so, in words that both ends may read.
    pub(crate) fn check(&self, node: NodeId, shown: &Shown) -> Result<(), String> {
        if !self.keys.contains_key(&node) || self.know(node, shown) {
            return Ok(());
        }
        Err(format!("the certificate does not bear a key that the cluster knows for node {node}"))
    }
}

impl Tls {
    /// This node's own certificate, as others see it.
    pub(crate) fn own(&self) -> Shown {
        let own = self.current.read().as_ref().map(|keys| keys.own.clone());
        own.map(|own| Shown::of(&[own])).unwrap_or_default()
    }

    /// The keys by which peers are known now.
    pub(crate) fn members(&self) -> Arc<MemberKeys> {
        Arc::clone(&self.members.read())
    }

    /// Has peers known by these keys from now on.
    pub(crate) fn set_members(&self, members: MemberKeys) {
        *self.members.write() = Arc::new(members);
    }
}
