//! How a node that joins learns of the cluster, before it can shake hands.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::{ClusterSettings, Replication};
use crate::net::peer::dialer::connect;
use crate::net::peer::link::describe;
use crate::proto::cluster as wire;
use crate::proto::cluster::peer_client::PeerClient;
use crate::protocol::access::GossipKeys;
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::membership::MemberSet;
use crate::protocol::ring::Partitioning;
use crate::protocol::system::keyspace::check_replication;
use crate::tls::Tls;
use crate::types::{ClusterId, NodeId};

/// An answer to a node that joins, or to one that asks whether it still belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Introduction {
    /// The node that tells it: its id, and the number of its start.
    pub(crate) by: (NodeId, u64),
    /// The settings that the founder fixed.
    pub(crate) cluster: ClusterSettings,
    pub(crate) members: MemberSet,
    pub(crate) version: ProtocolVersion,
    /// `None` where the node does not know them, or may not tell them.
    pub(crate) gossip_keys: Option<GossipKeys>,
}

/// Asks a seed (`host:port`, resolved anew each time) for its cluster and members. Every address
/// that the name resolves to is tried in turn; the timeout covers them all. A node that belongs to
/// a cluster says where it is reached itself.
///
/// # Errors
/// Why the seed did not introduce.
pub(crate) async fn introduce(
    tls: &Tls,
    seed: &str,
    asker: Option<SocketAddr>,
    timeout: Duration,
) -> Result<Introduction, String> {
    let asked = tokio::time::timeout(timeout, ask(tls, seed, asker)).await;
    let reply = asked.unwrap_or_else(|_| Err(format!("no answer within {timeout:?}").into()));
    let reply =
        reply.map_err(|error| format!("cannot reach seed {seed}: {}", describe(error.as_ref())))?;
    let theirs = ProtocolVersion(reply.protocol_version);
    let oldest = ProtocolVersion::OLDEST;
    let newest = ProtocolVersion::NEWEST;
    if !(oldest..=newest).contains(&theirs) {
        return Err(format!(
            "the cluster of seed {seed} uses protocol {theirs}, this node speaks {oldest} and \
             {newest}; start the program that the cluster runs"
        ));
    }
    let introduction = reply.introduction;
    let introduction =
        introduction.ok_or_else(|| format!("seed {seed} has not joined a cluster yet"))?;
    decode(&introduction, theirs)
        .map_err(|problem| format!("the introduction by seed {seed} is malformed: {problem}"))
}

/// The id of a seed, if the seed answers in time that it belongs to no cluster.
pub(crate) async fn new_node_at(tls: &Tls, seed: &str, timeout: Duration) -> Option<NodeId> {
    let reply = tokio::time::timeout(timeout, ask(tls, seed, None)).await.ok()?.ok()?;
    reply.new_node.map(NodeId)
}

pub(crate) fn encode(introduction: &Introduction) -> wire::Introduction {
    let ClusterSettings { cluster_id, partitions, replication } = &introduction.cluster;
    let members = serde_json::to_vec(&introduction.members);
    let members = members.expect("invariant: a member set has string keys and plain values");
    let gossip_keys = serde_json::to_vec(&introduction.gossip_keys);
    let gossip_keys = gossip_keys.expect("invariant: keys are plain numbers");
    wire::Introduction {
        cluster_id: cluster_id.0,
        partitions: *partitions,
        replication_factor: replication.factor,
        read_quorum: replication.read_quorum,
        write_quorum: replication.write_quorum,
        members: members.into(),
        node_id: introduction.by.0.0,
        generation: introduction.by.1,
        gossip_keys: gossip_keys.into(),
    }
}

pub(super) fn decode(
    introduction: &wire::Introduction,
    version: ProtocolVersion,
) -> Result<Introduction, String> {
    let replication = Replication {
        factor: introduction.replication_factor,
        read_quorum: introduction.read_quorum,
        write_quorum: introduction.write_quorum,
    };
    // A node that joins keeps these for good.
    Partitioning::new(introduction.partitions).map_err(|error| error.to_string())?;
    check_replication(replication).map_err(|refusal| refusal.to_string())?;
    let members = serde_json::from_slice(&introduction.members)
        .map_err(|error| format!("the member set cannot be read: {error}"))?;
    let gossip_keys = serde_json::from_slice(&introduction.gossip_keys)
        .map_err(|_| "the gossip keys cannot be read".to_owned())?;
    let cluster_id = ClusterId(introduction.cluster_id);
    let cluster = ClusterSettings { cluster_id, partitions: introduction.partitions, replication };
    let by = (NodeId(introduction.node_id), introduction.generation);
    Ok(Introduction { by, cluster, members, version, gossip_keys })
}

type Unreachable = Box<dyn Error + Send + Sync>;

async fn ask(
    tls: &Tls,
    seed: &str,
    asker: Option<SocketAddr>,
) -> Result<wire::IntroduceReply, Unreachable> {
    let request = wire::IntroduceRequest {
        protocol_version: ProtocolVersion::NEWEST.0,
        asker: asker.map(|asker| asker.to_string()).unwrap_or_default(),
    };
    let mut failure: Unreachable = "the name has no address".into();
    for address in tokio::net::lookup_host(seed).await? {
        let asked = async {
            let channel = connect(address, tls.to_peers()).await?;
            let reply = PeerClient::new(channel).introduce(request.clone()).await?;
            Ok::<_, Unreachable>(reply.into_inner())
        };
        match asked.await {
            Ok(reply) => return Ok(reply),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
