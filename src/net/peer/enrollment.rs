//! The enrollment RPC, with which a node requests a certificate from the cluster's built-in CA.

use std::net::SocketAddr;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::types::NodeId;
use tonic::{Code, Response, Status};

use crate::peer::dialer::connect;
use crate::peer::link::format_error_chain;
use crate::proto::peer_client::PeerClient;
use crate::proto::{EnrollReply, EnrollRequest};
use crate::tls::Connector;
use crate::tls::ca::{CertificateRequest, IssuedCertificate};

/// Timeout of a certificate enrollment request. It is long enough for the contacted node to commit
/// an entry in the system Raft group.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum number of IP addresses in a node certificate. A node normally has four. Thousands would
/// make the certificate too large for a TLS handshake.
const MAX_ADDRESSES: usize = 16;

/// An error from an enrollment request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnrollError {
    /// The contacted cluster member rejected the enrollment request. Retrying will not help.
    #[error("{0}")]
    Rejected(String),
    /// The contacted cluster member was unreachable or temporarily unable to process the request.
    /// The request may be retried.
    #[error("{0}")]
    Unavailable(String),
}

/// Requests a certificate from the cluster member at the address `member`.
///
/// # Errors
///
/// Returns [`EnrollError`] if the member rejects the request or does not respond.
pub async fn request_certificate(
    member: SocketAddr,
    connector: Connector,
    csr: &CertificateRequest,
) -> Result<IssuedCertificate, EnrollError> {
    let call = async {
        let channel = connect(member, connector).await.map_err(|error| {
            EnrollError::Unavailable(format!(
                "cannot reach {member}: {}",
                format_error_chain(&error)
            ))
        })?;
        let reply = PeerClient::new(channel).enroll(encode_certificate_request(csr)).await;
        reply.map_err(|status| match status.code() {
            Code::FailedPrecondition => EnrollError::Rejected(status.message().to_owned()),
            _ => EnrollError::Unavailable(format!(
                "enrollment request to {member} failed: {}",
                status.message()
            )),
        })
    };
    let timed_out =
        |_| EnrollError::Unavailable(format!("enrollment request to {member} timed out"));
    let reply = tokio::time::timeout(ENROLL_TIMEOUT, call).await.map_err(timed_out)??;
    let EnrollReply { certificate, ca_certificates, ca_keys, seeds } = reply.into_inner();
    Ok(IssuedCertificate { certificate, ca_certificates, ca_keys, seeds })
}

fn encode_certificate_request(csr: &CertificateRequest) -> EnrollRequest {
    EnrollRequest {
        node_id: csr.node.0,
        public_key: csr.public_key.clone().into(),
        addresses: csr.addresses.iter().map(ToString::to_string).collect(),
        secret: csr.secret.clone().into(),
        requires_unencrypted_cluster: csr.requires_unencrypted_cluster,
    }
}

/// Decodes a certificate request. Invalid IP addresses are dropped, and at most `MAX_ADDRESSES`
/// are kept.
pub fn decode_certificate_request(request: EnrollRequest) -> CertificateRequest {
    let addresses = request.addresses.iter().filter_map(|address| address.parse().ok());
    CertificateRequest {
        node: NodeId(request.node_id),
        public_key: request.public_key.into(),
        addresses: addresses.take(MAX_ADDRESSES).collect(),
        secret: request.secret.into(),
        requires_unencrypted_cluster: request.requires_unencrypted_cluster,
    }
}

/// Converts the result of an enrollment into a gRPC response.
pub fn enrollment_result_to_response(
    enrolled: Result<IssuedCertificate, RequestError>,
) -> Result<Response<EnrollReply>, Status> {
    use RequestError::{Denied, Invalid, Rejected};
    let issued = enrolled.map_err(|error| match error {
        Denied(_) | Invalid { .. } | Rejected { .. } => {
            Status::failed_precondition(error.to_string())
        }
        error => Status::unavailable(error.to_string()),
    })?;
    let IssuedCertificate { certificate, ca_certificates, ca_keys, seeds } = issued;
    Ok(Response::new(EnrollReply { certificate, ca_certificates, ca_keys, seeds }))
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv6Addr};

    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    fn certificate_request(addresses: usize) -> CertificateRequest {
        let addresses = vec![IpAddr::V6(Ipv6Addr::LOCALHOST); addresses];
        CertificateRequest {
            node: NodeId(1),
            public_key: vec![4; 65],
            addresses,
            secret: vec![7; 32],
            requires_unencrypted_cluster: true,
        }
    }

    #[test]
    fn certificate_request_survives_encoding_and_decoding() {
        let valid = certificate_request(MAX_ADDRESSES);
        assert!(decode_certificate_request(encode_certificate_request(&valid)) == valid);
    }

    proptest! {
        #[test]
        fn decoding_limits_the_number_of_addresses_in_a_certificate_request(
            bytes in any_tampered_copy(encode_certificate_request(&certificate_request(100)).encode_to_vec()),
        ) {
            let Ok(request) = EnrollRequest::decode(&bytes[..]) else { return Ok(()) };
            prop_assert!(decode_certificate_request(request).addresses.len() <= MAX_ADDRESSES);
        }
    }
}
