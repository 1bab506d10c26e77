//! Validation of the Hello messages that two peers exchange when they connect. Performs no I/O.
//!
//! A validation error is logged on both nodes, so its text identifies each node explicitly instead
//! of using phrases such as "this node".

use coterie_core::cluster::compatibility::{AdvertisedVersions, ProtocolVersion};
use coterie_core::types::{ClusterId, Incarnation, NodeId};

use crate::peer::link::PeerInfo;
use crate::proto::{Hello, MAGIC};
use crate::tls::ca::{NodeDnsName, WrongNode};
use crate::tls::peer_certificate::UnregisteredKey;

/// The reason that a node rejects a peer during the handshake.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(
        "node {peer_id} runs a pre-release build of Coterie, which cannot form a cluster with node \
         {local_id}; export its cluster's data with that build, and import it into a new cluster"
    )]
    Prerelease { peer_id: NodeId, local_id: NodeId },
    #[error(
        "node {peer_id} runs Coterie 0.1.0-rc.1, which does not support a rolling upgrade; restart \
         all nodes with the binary of node {local_id}, and keep their data directories"
    )]
    ReleaseCandidate { peer_id: NodeId, local_id: NodeId },
    #[error(
        "node {peer_id} uses {peer_versions}, but node {local_id} uses {local_versions}; upgrade \
         the older node"
    )]
    IncompatibleVersions {
        peer_id: NodeId,
        peer_versions: AdvertisedVersions,
        local_id: NodeId,
        local_versions: AdvertisedVersions,
    },
    #[error(
        "node {peer_id} belongs to cluster {peer_cluster}, but node {local_id} belongs to cluster \
         {local_cluster}; check the seeds and data directories of both nodes"
    )]
    DifferentCluster {
        peer_id: NodeId,
        peer_cluster: ClusterId,
        local_id: NodeId,
        local_cluster: ClusterId,
    },
    #[error(
        "two nodes have the same ID {node}; stop the node that uses a data directory copied from \
         the other"
    )]
    DuplicateNodeId { node: NodeId },
    #[error(
        "partition counts must match: node {peer_id} has {peer_count} partitions, but node \
         {local_id} has {local_count}"
    )]
    DifferentPartitionCount { peer_id: NodeId, peer_count: u32, local_id: NodeId, local_count: u32 },
    #[error(
        "expected node {expected} at this address, but found node {found}; check that each node \
         advertises its own address"
    )]
    UnexpectedNode { expected: NodeId, found: NodeId },
    #[error(
        "peer protocol violation: node {dialer} dialed node {acceptor}, but the node with the \
         lower ID must dial"
    )]
    WrongDialer { dialer: NodeId, acceptor: NodeId },
    #[error(transparent)]
    WrongCertificate(#[from] WrongNode),
    #[error(transparent)]
    UnregisteredKey(#[from] UnregisteredKey),
    /// The peer was removed from the cluster or is on the deny list.
    #[error("node {local_id} rejected node {peer_id}: {reason}")]
    Denied { local_id: NodeId, peer_id: NodeId, reason: &'static str },
}

/// Builds the Hello handshake message that this node sends to the node `addressee`.
pub(crate) fn build_hello(local: &PeerInfo, addressee: NodeId) -> Hello {
    Hello {
        magic: MAGIC,
        is_after_rc1: true,
        protocol_version: local.versions.active.0,
        protocol_version_newest: local.versions.newest.0,
        cluster_id: local.cluster_id.0,
        node_id: local.node_id.0,
        incarnation: local.incarnation.0,
        name: local.name.clone(),
        region: local.region.clone(),
        partitions: local.partitions,
        addressee: addressee.0,
        settings: local.settings.clone().into_iter().collect(),
    }
}

/// Validates the Hello handshake message received on an incoming connection. `names` are the DNS
/// names in the connecting node's TLS certificate.
pub(crate) fn check_hello_from_dialer(
    local: &PeerInfo,
    hello: &Hello,
    names: &[String],
) -> Result<PeerInfo, HandshakeError> {
    let peer = check_hello_compatibility(local, hello)?;
    NodeDnsName { node: peer.node_id, cluster: peer.cluster_id }.check_certificate_names(names)?;
    check_node_id_matches(NodeId(hello.addressee), local.node_id)?;
    let dialer = peer.node_id;
    let acceptor = local.node_id;
    if dialer > acceptor {
        return Err(HandshakeError::WrongDialer { dialer, acceptor });
    }
    Ok(peer)
}

/// Validates the Hello handshake message received on an outgoing connection. `expected` is the ID
/// of the node that was dialed.
pub(crate) fn check_hello_from_acceptor(
    local: &PeerInfo,
    expected: NodeId,
    hello: &Hello,
) -> Result<PeerInfo, HandshakeError> {
    let peer = check_hello_compatibility(local, hello)?;
    check_node_id_matches(expected, peer.node_id)?;
    Ok(peer)
}

/// Checks that the node at a dialed address has the expected node ID.
fn check_node_id_matches(expected: NodeId, found: NodeId) -> Result<(), HandshakeError> {
    if expected == found {
        return Ok(());
    }
    Err(HandshakeError::UnexpectedNode { expected, found })
}

/// Performs the checks of a Hello message that apply to both incoming and outgoing connections. The
/// magic number and the protocol version are checked first, because other fields may mean something
/// else in an incompatible version.
fn check_hello_compatibility(local: &PeerInfo, hello: &Hello) -> Result<PeerInfo, HandshakeError> {
    let active = ProtocolVersion(hello.protocol_version);
    let newest = ProtocolVersion(hello.protocol_version_newest);
    let peer = PeerInfo {
        cluster_id: ClusterId(hello.cluster_id),
        node_id: NodeId(hello.node_id),
        incarnation: Incarnation(hello.incarnation),
        name: hello.name.clone(),
        region: hello.region.clone(),
        partitions: hello.partitions,
        settings: hello.settings.clone().into_iter().collect(),
        versions: AdvertisedVersions { active, newest },
    };
    let peer_id = peer.node_id;
    let local_id = local.node_id;
    Err(if hello.magic != MAGIC {
        HandshakeError::Prerelease { peer_id, local_id }
    } else if !hello.is_after_rc1 {
        HandshakeError::ReleaseCandidate { peer_id, local_id }
    } else if !local.versions.is_compatible_with(peer.versions) {
        HandshakeError::IncompatibleVersions {
            peer_id,
            peer_versions: peer.versions,
            local_id,
            local_versions: local.versions,
        }
    } else if peer.cluster_id != local.cluster_id {
        HandshakeError::DifferentCluster {
            peer_id,
            peer_cluster: peer.cluster_id,
            local_id,
            local_cluster: local.cluster_id,
        }
    } else if peer_id == local_id {
        HandshakeError::DuplicateNodeId { node: local_id }
    } else if peer.partitions != local.partitions {
        HandshakeError::DifferentPartitionCount {
            peer_id,
            peer_count: peer.partitions,
            local_id,
            local_count: local.partitions,
        }
    } else {
        return Ok(peer);
    })
}

/// Returns a warning that lists the settings in which `peer` differs from this node, or `None` if
/// there are none. A setting that only one of the nodes knows is not compared.
///
/// A difference does not fail the handshake, because operators change a setting one node at a time,
/// so nodes must be able to connect while their values differ.
pub(crate) fn settings_mismatch_warning(local: &PeerInfo, peer: &PeerInfo) -> Option<String> {
    let differences = local.settings.iter().filter_map(|(setting, ours)| {
        let theirs = peer.settings.get(setting).filter(|theirs| *theirs != ours)?;
        Some(format!("{setting} is {} on that node and {ours} on this one", theirs.escape_debug()))
    });
    let differences: Vec<String> = differences.collect();
    let node = format!("node {} ({})", peer.name.escape_debug(), peer.node_id);
    (!differences.is_empty()).then(|| {
        format!(
            "{node} has different settings: {}; use the same values on all nodes",
            differences.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::tls::NODE_NAME;

    fn test_peer_info(node_id: u64) -> PeerInfo {
        PeerInfo {
            cluster_id: ClusterId(0xc1),
            node_id: NodeId(node_id),
            incarnation: Incarnation(9),
            name: format!("node-{node_id}"),
            region: format!("region-{node_id}"),
            partitions: 256,
            settings: [("lease-reads".to_owned(), "false".to_owned())].into(),
            versions: AdvertisedVersions { active: ProtocolVersion(1), newest: ProtocolVersion(2) },
        }
    }

    #[test]
    fn settings_mismatch_warning_shows_local_and_peer_values() {
        let local_info = test_peer_info(1);
        let mut remote_info = test_peer_info(2);
        assert_eq!(settings_mismatch_warning(&local_info, &remote_info), None);
        remote_info.settings.insert("lease-reads".to_owned(), "true".to_owned());
        remote_info.settings.insert("of-a-later-program".to_owned(), "1".to_owned());
        let message = build_hello(&remote_info, NodeId(1));
        let remote_info = check_hello_from_acceptor(&local_info, NodeId(2), &message)
            .expect("handshake should succeed");
        let expected = "node node-2 (0000000000000002) has different settings: lease-reads is true on that \
             node and false on this one; use the same values on all nodes";
        assert_eq!(settings_mismatch_warning(&local_info, &remote_info).as_deref(), Some(expected));
        let older = PeerInfo { settings: Default::default(), ..remote_info };
        assert_eq!(settings_mismatch_warning(&local_info, &older), None);
    }

    #[test]
    fn compatible_nodes_accept_each_others_hello() {
        let low = test_peer_info(1);
        let high = test_peer_info(2);
        let name = |node| NodeDnsName { node, cluster: ClusterId(0xc1) }.to_string();
        let message = build_hello(&low, NodeId(2));
        for names in [vec![], vec![NODE_NAME.to_owned()], vec![name(NodeId(1))]] {
            assert_eq!(check_hello_from_dialer(&high, &message, &names), Ok(low.clone()));
        }
        let error = check_hello_from_dialer(&high, &message, &[name(NodeId(7))])
            .expect_err("certificate belongs to another node");
        assert!(error.to_string().contains("issued to 0000000000000007"), "{error}");
        assert_eq!(
            check_hello_from_acceptor(&low, NodeId(2), &build_hello(&high, NodeId(1))),
            Ok(high)
        );
    }

    #[test]
    fn release_candidate_is_rejected() {
        let hello = Hello { is_after_rc1: false, ..build_hello(&test_peer_info(1), NodeId(2)) };
        let checked = check_hello_compatibility(&test_peer_info(2), &hello);
        assert!(matches!(checked, Err(HandshakeError::ReleaseCandidate { .. })), "{checked:?}");
    }

    fn error_for_modified_hello(change: impl FnOnce(&mut Hello)) -> String {
        let mut message = build_hello(&test_peer_info(1), NodeId(2));
        change(&mut message);
        check_hello_from_dialer(&test_peer_info(2), &message, &[]).unwrap_err().to_string()
    }

    #[test]
    fn handshake_mismatch_errors_identify_both_nodes() {
        let one = "0000000000000001";
        let two = "0000000000000002";
        assert_eq!(
            error_for_modified_hello(|hello| hello.cluster_id = 0xc2),
            format!(
                "node {one} belongs to cluster 00000000000000c2, but node {two} belongs to \
                 cluster 00000000000000c1; check the seeds and data directories of both nodes"
            )
        );
        assert_eq!(
            error_for_modified_hello(|hello| {
                hello.protocol_version = 5;
                hello.protocol_version_newest = 5;
            }),
            format!(
                "node {one} uses protocol 5, but node {two} uses protocol 1 (supports up to 2); \
                 upgrade the older node"
            )
        );
        assert_eq!(
            error_for_modified_hello(|hello| hello.partitions = 64),
            format!(
                "partition counts must match: node {one} has 64 partitions, but node {two} has 256"
            )
        );
        assert!(
            error_for_modified_hello(|hello| hello.node_id = 2).contains("data directory copied")
        );
        assert!(error_for_modified_hello(|hello| hello.node_id = 3).contains("lower ID must dial"));
        assert!(
            error_for_modified_hello(|hello| hello.addressee = 4)
                .contains("expected node 0000000000000004 at this address")
        );
    }

    #[test]
    fn prerelease_peer_is_rejected_even_with_matching_version_number() {
        for magic in [0, u64::from_be_bytes(*b"COTR-NT5")] {
            let error = error_for_modified_hello(|hello| hello.magic = magic);
            assert!(error.contains("pre-release") && error.contains("export"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn corrupt_hello_never_passes_with_wrong_identity(
            bytes in any_tampered_copy(build_hello(&test_peer_info(1), NodeId(2)).encode_to_vec()),
        ) {
            let Ok(message) = Hello::decode(&bytes[..]) else { return Ok(()) };
            if let Ok(found) = check_hello_from_dialer(&test_peer_info(2), &message, &[]) {
                let ours = test_peer_info(2);
                let theirs = (found.cluster_id, found.partitions);
                prop_assert_eq!(theirs, (ours.cluster_id, ours.partitions));
                prop_assert!(message.addressee == 2 && found.node_id < ours.node_id);
                let _warning = settings_mismatch_warning(&ours, &found);
            }
        }
    }

    #[test]
    fn dialer_rejects_peer_with_unexpected_node_id() {
        let message = build_hello(&test_peer_info(3), NodeId(1));
        let error = check_hello_from_acceptor(&test_peer_info(1), NodeId(2), &message);
        let expected = "expected node 0000000000000002 at this address, but found node \
                        0000000000000003; check that each node advertises its own address";
        assert_eq!(error.unwrap_err().to_string(), expected);
    }
}
