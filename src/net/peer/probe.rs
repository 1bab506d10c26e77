//! The `Probe` RPC, with which a new node finds out whether a seed is new too, and a member checks
//! the address that another node advertises. It also carries a member's [`SeedClaim`].
//!
//! The nodes of a secure cluster elect their bootstrap node before the CA exists, so this RPC is also
//! served in plaintext. It changes no durable state and returns no secrets. The generated join token
//! authenticates the status and the claim, each with an HMAC-SHA256 that includes the caller's nonce.
//! Neither can be decoded as the other, so their tags are not interchangeable.
//!
//! The status contains a new node's ID, its vote and whether it encrypts its data, or a member's
//! ID, cluster ID, client address and CA fingerprint. The join token itself is sent only over TLS.
//! Someone who has the generated token, or responds at the addresses of two missing seeds, can
//! cause a false `second_cluster` alert, but no outage.

use std::net::SocketAddr;
use std::time::Duration;

use coterie_core::cluster::access::join_token::GeneratedToken;
use coterie_core::cluster::bootstrap::{Ballot, SeedClaim};
use coterie_core::types::{ClusterId, NodeId, Sha256};
use ring::hmac::{self, HMAC_SHA256, Key};
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::peer::dialer::connect;
use crate::peer::introduce::{SeedError, with_seed_timeout};
use crate::proto::peer_client::PeerClient;
use crate::proto::{DialBack, ProbeReply, ProbeRequest};
use crate::tls::{BoxError, Connector};

/// The HTTP path of the RPC.
pub(crate) const PATH: &str = "/coterie.cluster.v1.Peer/Probe";

/// The length is fixed, so that the boundary between the nonce and the status is unambiguous.
const NONCE_BYTES: usize = 32;

/// Timeout of a dial-back. It allows for a connection and a request between distant regions.
pub(super) const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a seed belongs to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeedStatus {
    /// The seed belongs to no cluster.
    New {
        /// The seed's election state.
        #[serde(flatten)]
        ballot: Ballot,
        /// Whether the seed encrypts its data directory. Version 0.1.0 does not report it.
        #[serde(default)]
        encrypts_data: bool,
    },
    /// The seed belongs to a cluster, or has a certificate with which to join one.
    InCluster {
        /// The fingerprint of the cluster's built-in CA, if it has one.
        ca_fingerprint: Option<Sha256>,
        /// The address at which the seed accepts enrollment requests.
        client_address: SocketAddr,
    },
}

/// Requests the status of the node with the peer address `seed`.
///
/// # Errors
/// Fails if the seed does not respond within `timeout`, or does not prove that it has `token`. Also
/// fails if a new seed requires TLS, and the caller has neither a certificate nor a token.
pub async fn probe_seed(
    seed: SocketAddr,
    connector: Connector,
    token: Option<&GeneratedToken>,
    timeout: Duration,
) -> Result<SeedStatus, SeedError> {
    let is_insecure = token.is_none() && connector.is_plaintext();
    let call = async {
        let nonce = generate(&SystemRandom::new()).map_err(|_| "cannot generate a nonce")?;
        let nonce: [u8; NONCE_BYTES] = nonce.expose();
        let mut client = PeerClient::new(connect(seed, connector).await?);
        let request = ProbeRequest { nonce: nonce.to_vec().into(), ..ProbeRequest::default() };
        let reply = client.probe(request).await?.into_inner();
        if token.is_some_and(|token| !is_authentic(&reply, &nonce, token)) {
            return Ok(None);
        }
        let status: SeedStatus = serde_json::from_slice(&reply.status)?;
        Ok::<_, BoxError>(Some((status, reply.requires_tls)))
    };
    let seed = seed.to_string();
    let response = with_seed_timeout(&seed, timeout, call).await?;
    match response {
        None => Err(SeedError::WrongToken { seed }),
        Some((SeedStatus::New { .. }, true)) if is_insecure => Err(SeedError::RequiresTls { seed }),
        Some((status, _)) => Ok(status),
    }
}

/// Sends `claim` to the node at `address`, and returns that node's cluster if it has one.
///
/// # Errors
/// Fails if the node does not respond within `timeout`.
pub async fn send_claim(
    address: SocketAddr,
    connector: Connector,
    claim: &SeedClaim,
    token: Option<&GeneratedToken>,
    timeout: Duration,
) -> Result<Option<ClusterId>, SeedError> {
    let call = async {
        let mut client = PeerClient::new(connect(address, connector).await?);
        let reply = client.probe(encode_claim(claim, token)).await?.into_inner();
        Ok::<_, BoxError>(reply.cluster_id.map(ClusterId))
    };
    with_seed_timeout(&address.to_string(), timeout, call).await
}

/// Returns a request whose caller does not verify the response.
fn request_without_nonce() -> ProbeRequest {
    ProbeRequest { nonce: vec![0; NONCE_BYTES].into(), ..ProbeRequest::default() }
}

fn encode_claim(claim: &SeedClaim, token: Option<&GeneratedToken>) -> ProbeRequest {
    let request = request_without_nonce();
    let claim = serde_json::to_vec(claim).expect("invariant: a claim is serializable");
    let tag = sign(&request.nonce, &claim, token);
    ProbeRequest { claim: claim.into(), claim_tag: tag.into(), ..request }
}

/// Returns whether the sender of the claim in `request` has `token`. The nonce must have been
/// checked by [`encode_reply`].
pub(super) fn is_claim_authentic(request: &ProbeRequest, token: &GeneratedToken) -> bool {
    let message = [&request.nonce[..], &request.claim[..]].concat();
    hmac::verify(&hmac_key(token), &message, &request.claim_tag).is_ok()
}

/// Checks that the node in `request` responds at the address that it advertises.
///
/// The probe is sent in plaintext, so that the result does not depend on whether the two nodes
/// already know each other's keys. It detects misconfiguration, and grants no access.
pub(super) async fn dial_back(request: &DialBack) -> Result<(), BoxError> {
    let address: SocketAddr = request.address.parse()?;
    let call = async {
        let mut client = PeerClient::new(connect(address, Connector::default()).await?);
        let reply = client.probe(request_without_nonce()).await;
        Ok::<_, BoxError>(reply.ok().and_then(|reply| reply.into_inner().node_id))
    };
    match tokio::time::timeout(DIAL_BACK_TIMEOUT, call).await.map_err(|_| "no response")?? {
        Some(node) if node == request.node_id => Ok(()),
        Some(node) => Err(format!("another node ({}) responds there", NodeId(node)).into()),
        None => Err("another service responds there".into()),
    }
}

/// Encodes the response to a probe, and authenticates it if this node has a token.
pub(crate) fn encode_reply(
    status: SeedStatus,
    nonce: &[u8],
    token: Option<&GeneratedToken>,
) -> Result<ProbeReply, Status> {
    if nonce.len() != NONCE_BYTES {
        let message = format!("nonce has {} bytes, but must have {NONCE_BYTES}", nonce.len());
        return Err(Status::invalid_argument(message));
    }
    let status = serde_json::to_vec(&status).expect("invariant: a seed status is serializable");
    let tag = sign(nonce, &status, token);
    Ok(ProbeReply { status: status.into(), tag: tag.into(), ..ProbeReply::default() })
}

/// Returns the tag of `payload`, which is empty without a token.
fn sign(nonce: &[u8], payload: &[u8], token: Option<&GeneratedToken>) -> Vec<u8> {
    let tag = token.map(|token| hmac::sign(&hmac_key(token), &[nonce, payload].concat()));
    tag.map(|tag| tag.as_ref().to_vec()).unwrap_or_default()
}

fn is_authentic(reply: &ProbeReply, nonce: &[u8], token: &GeneratedToken) -> bool {
    hmac::verify(&hmac_key(token), &[nonce, &reply.status].concat(), &reply.tag).is_ok()
}

fn hmac_key(token: &GeneratedToken) -> Key {
    Key::new(HMAC_SHA256, &token.secret)
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::bootstrap::Survivor;

    use super::*;

    #[test]
    fn only_a_holder_of_the_token_can_sign_a_claim() {
        let token = GeneratedToken { secret: [1; 32] };
        let other_token = GeneratedToken { secret: [2; 32] };
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let sender = Survivor { cluster: ClusterId(7), address };
        let claim = SeedClaim { sender, addresses: [address].into(), receiver: None };
        assert!(is_claim_authentic(&encode_claim(&claim, Some(&token)), &token));
        assert!(!is_claim_authentic(&encode_claim(&claim, Some(&other_token)), &token));
        assert!(!is_claim_authentic(&encode_claim(&claim, None), &token));
    }

    #[test]
    fn status_of_a_new_seed_is_compatible_with_a_bare_ballot() {
        let ballot = Ballot { node: NodeId(u64::MAX), vote: Some(NodeId(1)) };
        let bare = serde_json::json!({ "New": ballot }).to_string();
        let status: SeedStatus = serde_json::from_str(&bare).unwrap();
        assert_eq!(status, SeedStatus::New { ballot, encrypts_data: false });
        let encoded = serde_json::to_value(status).unwrap();
        assert_eq!(serde_json::from_str::<Ballot>(&encoded["New"].to_string()).unwrap(), ballot);
    }

    #[test]
    fn forged_modified_and_replayed_replies_are_rejected() {
        let token = GeneratedToken { secret: [1; 32] };
        let other_token = GeneratedToken { secret: [2; 32] };
        let nonce = [3; NONCE_BYTES];
        let status = |vote| SeedStatus::New {
            ballot: Ballot { node: NodeId(2), vote },
            encrypts_data: true,
        };
        let reply = |vote, token| encode_reply(status(vote), &nonce, token).unwrap();
        let genuine = reply(None, Some(&token));
        assert!(is_authentic(&genuine, &nonce, &token));
        assert!(!is_authentic(&genuine, &[4; NONCE_BYTES], &token));
        assert!(!is_authentic(&reply(None, None), &nonce, &token));
        assert!(!is_authentic(&reply(None, Some(&other_token)), &nonce, &token));
        let modified = ProbeReply { tag: genuine.tag, ..reply(Some(NodeId(1)), None) };
        assert!(!is_authentic(&modified, &nonce, &token));
        assert!(encode_reply(status(None), &[3; NONCE_BYTES + 1], Some(&token)).is_err());
    }
}
