//! The `Introduce` RPC, which fetches the cluster's settings and member list from a seed node. A
//! joining node needs this information before it can open a peer stream.

use std::net::SocketAddr;
use std::time::Duration;

use coterie_core::cluster::access::GossipKeys;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::system::keyspace::check_replication;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::ring::Partitioning;
use coterie_core::types::{ClusterId, NodeId};

use crate::peer::dialer::connect;
use crate::peer::link::format_error_chain;
use crate::peer::probe::DIAL_BACK_TIMEOUT;
use crate::proto as wire;
use crate::proto::peer_client::PeerClient;
use crate::tls::{BoxError, NodeTls};

/// The cluster information that a seed returns to a joining node, or to an existing member that is
/// checking whether it still belongs to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterInfo {
    /// The node ID of the responding node, and its startup counter, which increases each time that
    /// node starts.
    pub responder: (NodeId, u64),
    /// The settings fixed when the cluster was bootstrapped.
    pub cluster: ClusterSettings,
    /// The current members and the IDs of removed nodes, as known to the responding node.
    pub members: MemberSet,
    /// The protocol version that the cluster currently uses.
    pub version: ProtocolVersion,
    /// The secret keys that protect gossip messages. `None` if the responding node does not have
    /// the keys, or withholds them because the requesting node was removed from the cluster.
    pub gossip_keys: Option<GossipKeys>,
    /// Whether the responding node knows that a running member has the built-in CA's private key.
    pub has_ca_key: bool,
    /// Whether the responding node reports that it encrypts its data directory.
    pub encrypts_data: bool,
}

/// The reason that a seed did not provide the cluster's information.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SeedError {
    /// The request failed or timed out.
    #[error("cannot reach seed {seed}: {}", format_error_chain(.cause.as_ref()))]
    Unreachable {
        /// The seed's address.
        seed: String,
        /// The resolver, transport or timeout error.
        cause: BoxError,
    },
    /// The seed runs a build from before the first release.
    #[error(
        "seed {seed} runs a pre-release build of Coterie, whose cluster this node cannot join; \
         export that cluster's data with its build, and import it into a new cluster"
    )]
    Prerelease {
        /// The seed's address.
        seed: String,
    },
    /// The cluster uses a protocol version that this binary does not support.
    #[error(
        "the cluster of seed {seed} uses protocol {cluster_version}, but this node supports \
         {oldest} to {newest}; run the same Coterie version as the cluster",
        oldest = ProtocolVersion::OLDEST,
        newest = ProtocolVersion::NEWEST
    )]
    UnsupportedProtocol {
        /// The seed's address.
        seed: String,
        /// The version that the cluster uses.
        cluster_version: ProtocolVersion,
    },
    /// The seed is not a member of any cluster.
    #[error("seed {seed} has not joined a cluster yet")]
    NotJoined {
        /// The seed's address.
        seed: String,
    },
    /// The seed did not prove that it has this node's generated join token.
    #[error(
        "seed {seed} was not started with this node's join token; restart with the same token on \
         all nodes or, to join an existing cluster, with one from `coterie token create --join`"
    )]
    WrongToken {
        /// The seed's address.
        seed: String,
    },
    /// The seed is new and requires TLS, but this node runs in plaintext.
    #[error(
        "seed {seed} requires TLS, but this node runs in plaintext; start all nodes with the same \
         join token or with certificates, or all of them with --insecure"
    )]
    RequiresTls {
        /// The seed's address.
        seed: String,
    },
    /// The seed's response is malformed.
    #[error("seed {seed} sent invalid cluster information: {cause}")]
    InvalidResponse {
        /// The seed's address.
        seed: String,
        /// The invalid part of the response.
        cause: BoxError,
    },
}

/// Requests the cluster settings and members from a seed, given as `host:port`.
///
/// The host name is resolved on every call, and its addresses are tried in turn, all within
/// `timeout`. `caller` is this node's own address if it already belongs to a cluster, and `None` if
/// it wants to join one.
///
/// # Errors
///
/// Fails if the seed is unreachable, has not joined a cluster, or returns an incompatible or
/// malformed response.
pub async fn fetch_cluster_info(
    tls: &NodeTls,
    seed: &str,
    caller: Option<SocketAddr>,
    timeout: Duration,
) -> Result<ClusterInfo, SeedError> {
    let request = wire::IntroduceRequest {
        protocol_version: ProtocolVersion::NEWEST.0,
        caller_address: caller.map(|caller| caller.to_string()).unwrap_or_default(),
        dial_back: None,
    };
    let call = send_cluster_info_request(tls, seed, request);
    decode_reply(seed, with_seed_timeout(seed, timeout, call).await?)
}

/// The result of another node's attempt to reach this node at its advertised address.
#[derive(Debug)]
pub struct DialBackReport {
    /// The cluster of the node that made the attempt.
    pub info: ClusterInfo,
    /// Why the attempt failed, or `None` if it succeeded.
    pub failure: Option<String>,
}

/// Requests that the member at `peer` connect to `address`, and check that `node` responds there.
///
/// # Errors
///
/// Same as [`fetch_cluster_info`]. An error implies nothing about `address`.
pub async fn request_dial_back(
    tls: &NodeTls,
    peer: &str,
    node: NodeId,
    address: SocketAddr,
) -> Result<DialBackReport, SeedError> {
    let request = wire::IntroduceRequest {
        protocol_version: ProtocolVersion::NEWEST.0,
        caller_address: String::new(),
        dial_back: Some(wire::DialBack { address: address.to_string(), node_id: node.0 }),
    };
    let call = send_cluster_info_request(tls, peer, request);
    // The member must have time to report that its own attempt timed out.
    let mut reply = with_seed_timeout(peer, 2 * DIAL_BACK_TIMEOUT, call).await?;
    let failure = reply.dial_back_error.take();
    Ok(DialBackReport { info: decode_reply(peer, reply)?, failure })
}

fn decode_reply(seed: &str, reply: wire::IntroduceReply) -> Result<ClusterInfo, SeedError> {
    let seed = seed.to_owned();
    if reply.magic != wire::MAGIC {
        return Err(SeedError::Prerelease { seed });
    }
    let cluster_version = ProtocolVersion(reply.protocol_version);
    if !(ProtocolVersion::OLDEST..=ProtocolVersion::NEWEST).contains(&cluster_version) {
        return Err(SeedError::UnsupportedProtocol { seed, cluster_version });
    }
    let Some(introduction) = reply.introduction else { return Err(SeedError::NotJoined { seed }) };
    decode_cluster_info(&introduction, cluster_version)
        .map_err(|cause| SeedError::InvalidResponse { seed, cause })
}

/// Runs an operation on `seed` for at most `timeout`.
///
/// # Errors
///
/// Returns [`SeedError::Unreachable`] if the operation fails or times out.
pub async fn with_seed_timeout<T>(
    seed: &str,
    timeout: Duration,
    operation: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, SeedError> {
    let result = tokio::time::timeout(timeout, operation).await;
    let result = result.unwrap_or_else(|_| Err(format!("no response within {timeout:?}").into()));
    result.map_err(|cause| SeedError::Unreachable { seed: seed.to_owned(), cause })
}

pub(crate) fn encode_cluster_info(introduction: &ClusterInfo) -> wire::Introduction {
    let ClusterSettings { cluster_id, partitions, replication } = &introduction.cluster;
    let members = serde_json::to_vec(&introduction.members);
    let members = members.expect("invariant: a member set is serializable");
    let gossip_keys = serde_json::to_vec(&introduction.gossip_keys);
    let gossip_keys = gossip_keys.expect("invariant: gossip keys are serializable");
    wire::Introduction {
        cluster_id: cluster_id.0,
        partitions: *partitions,
        replication_factor: replication.factor,
        read_quorum: replication.read_quorum,
        write_quorum: replication.write_quorum,
        members: members.into(),
        node_id: introduction.responder.0.0,
        generation: introduction.responder.1,
        gossip_keys: gossip_keys.into(),
        has_ca_key: introduction.has_ca_key,
        encrypts_data: introduction.encrypts_data,
    }
}

pub(super) fn decode_cluster_info(
    introduction: &wire::Introduction,
    version: ProtocolVersion,
) -> Result<ClusterInfo, BoxError> {
    let replication = Replication {
        factor: introduction.replication_factor,
        read_quorum: introduction.read_quorum,
        write_quorum: introduction.write_quorum,
    };
    // Validate the partition count and the replication settings, because a joining node persists
    // them permanently.
    Partitioning::new(introduction.partitions)?;
    check_replication(replication)?;
    let members = serde_json::from_slice(&introduction.members)
        .map_err(|error| format!("cannot decode the member set: {error}"))?;
    // The parser's error is omitted because it could quote a key.
    let gossip_keys = serde_json::from_slice(&introduction.gossip_keys)
        .map_err(|_| "cannot decode the gossip keys")?;
    let cluster_id = ClusterId(introduction.cluster_id);
    let cluster = ClusterSettings { cluster_id, partitions: introduction.partitions, replication };
    let responder = (NodeId(introduction.node_id), introduction.generation);
    let has_ca_key = introduction.has_ca_key;
    let encrypts_data = introduction.encrypts_data;
    Ok(ClusterInfo { responder, cluster, members, version, gossip_keys, has_ca_key, encrypts_data })
}

/// Connects to `seed` and calls its `Introduce` RPC, which returns the cluster settings and
/// members.
async fn send_cluster_info_request(
    tls: &NodeTls,
    seed: &str,
    request: wire::IntroduceRequest,
) -> Result<wire::IntroduceReply, BoxError> {
    let mut last_error: BoxError = "host name did not resolve to any address".into();
    for address in tokio::net::lookup_host(seed).await? {
        let call = async {
            let channel = connect(address, tls.peer_connector()).await?;
            let reply = PeerClient::new(channel).introduce(request.clone()).await?;
            Ok::<_, BoxError>(reply.into_inner())
        };
        match call.await {
            Ok(reply) => return Ok(reply),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
