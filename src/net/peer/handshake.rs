//! Checks that two nodes make before they talk. Pure.
//!
//! An error says why they do not talk. Both read the same words, so these name both.

use crate::net::peer::link::LocalPeer;
use crate::proto::cluster::Hello;
use crate::protocol::compatibility::{ProtocolVersion, Spoken};
use crate::tls::authority::NodeName;
use crate::types::{ClusterId, Incarnation, NodeId};

/// This node's Hello to `addressee`.
pub(crate) fn hello(local: &LocalPeer, addressee: NodeId) -> Hello {
    Hello {
        protocol_version: local.versions.active.0,
        protocol_version_newest: local.versions.newest.0,
        cluster_id: local.cluster_id.0,
        node_id: local.node_id.0,
        incarnation: local.incarnation.0,
        name: local.name.clone(),
        partitions: local.partitions,
        addressee: addressee.0,
        settings: local.settings.clone().into_iter().collect(),
    }
}

/// Checks the Hello of a node that dialled this one, with these names in its certificate.
pub(crate) fn check_dialer(
    local: &LocalPeer,
    hello: &Hello,
    names: &[String],
) -> Result<LocalPeer, String> {
    let peer = check_common(local, hello)?;
    NodeName { node: peer.node_id, cluster: peer.cluster_id }.check(names)?;
    check_place(NodeId(hello.addressee), local.node_id)?;
    let dialer = peer.node_id;
    let acceptor = local.node_id;
    if dialer > acceptor {
        return Err(format!(
            "of two nodes the one with the lower id dials; node {dialer} dialled node {acceptor}"
        ));
    }
    Ok(peer)
}

/// Checks the Hello of the node that this one dialled, expecting `expected`.
pub(crate) fn check_acceptor(
    local: &LocalPeer,
    expected: NodeId,
    hello: &Hello,
) -> Result<LocalPeer, String> {
    let peer = check_common(local, hello)?;
    check_place(expected, peer.node_id)?;
    Ok(peer)
}

/// Checks that the node at an address is the one that the dialer expects there.
fn check_place(expected: NodeId, found: NodeId) -> Result<(), String> {
    if expected == found {
        return Ok(());
    }
    Err(format!("node {expected} was expected at this address, but node {found} is there"))
}

/// The version comes first: of another one, no field is certain.
fn check_common(local: &LocalPeer, hello: &Hello) -> Result<LocalPeer, String> {
    let active = ProtocolVersion(hello.protocol_version);
    let newest = active.max(ProtocolVersion(hello.protocol_version_newest));
    let peer = LocalPeer {
        cluster_id: ClusterId(hello.cluster_id),
        node_id: NodeId(hello.node_id),
        incarnation: Incarnation(hello.incarnation),
        name: hello.name.clone(),
        partitions: hello.partitions,
        settings: hello.settings.clone().into_iter().collect(),
        versions: Spoken { active, newest },
    };
    let theirs = peer.node_id;
    let ours = local.node_id;
    Err(if !local.versions.understands(peer.versions) {
        format!(
            "node {theirs} speaks {}, node {ours} speaks {}; start the newer program on the older \
             of the two",
            peer.versions, local.versions
        )
    } else if peer.cluster_id != local.cluster_id {
        let their_cluster = peer.cluster_id;
        let our_cluster = local.cluster_id;
        format!(
            "node {theirs} belongs to cluster {their_cluster}, node {ours} to cluster {our_cluster}"
        )
    } else if theirs == ours {
        format!("both nodes have the id {ours}: was a data directory copied?")
    } else if peer.partitions != local.partitions {
        let their_count = peer.partitions;
        let our_count = local.partitions;
        format!("node {theirs} has {their_count} partitions, node {ours} has {our_count}")
    } else {
        return Ok(peer);
    })
}

/// The settings that a peer has otherwise than this node, in words; an older program tells none.
/// They are no reason not to talk: a change of one goes through the cluster node by node.
pub(crate) fn unlike(local: &LocalPeer, peer: &LocalPeer) -> Option<String> {
    let differ = local.settings.iter().filter_map(|(setting, ours)| {
        let theirs = peer.settings.get(setting).filter(|theirs| *theirs != ours)?;
        Some(format!("{setting} is {} there and {ours} here", theirs.escape_debug()))
    });
    let differ: Vec<String> = differ.collect();
    let node = format!("node {} ({})", peer.name.escape_debug(), peer.node_id);
    (!differ.is_empty())
        .then(|| format!("{node} is set otherwise: {}; give all nodes the same", differ.join(", ")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::tls::NODE_NAME;
    use crate::types::tampering::tampered;

    fn peer(node_id: u64) -> LocalPeer {
        LocalPeer {
            cluster_id: ClusterId(0xc1),
            node_id: NodeId(node_id),
            incarnation: Incarnation(9),
            name: format!("node-{node_id}"),
            partitions: 256,
            settings: [("lease-reads".to_owned(), "false".to_owned())].into(),
            versions: Spoken { active: ProtocolVersion(7), newest: ProtocolVersion(8) },
        }
    }

    #[test]
    fn settings_that_differ_are_named_with_both_values() {
        let ours = peer(1);
        let mut theirs = peer(2);
        assert_eq!(unlike(&ours, &theirs), None);
        theirs.settings.insert("lease-reads".to_owned(), "true".to_owned());
        theirs.settings.insert("of-a-later-program".to_owned(), "1".to_owned());
        let said = hello(&theirs, NodeId(1));
        let theirs = check_acceptor(&ours, NodeId(2), &said).expect("they talk");
        let expected = "node node-2 (0000000000000002) is set otherwise: lease-reads is true there \
                        and false here; give all nodes the same";
        assert_eq!(unlike(&ours, &theirs).as_deref(), Some(expected));
        let older = LocalPeer { settings: Default::default(), ..theirs };
        assert_eq!(unlike(&ours, &older), None);
    }

    #[test]
    fn equals_shake_hands_both_ways() {
        let low = peer(1);
        let high = peer(2);
        let name = |node| NodeName { node, cluster: ClusterId(0xc1) }.to_string();
        let said = hello(&low, NodeId(2));
        for names in [vec![], vec![NODE_NAME.to_owned()], vec![name(NodeId(1))]] {
            assert_eq!(check_dialer(&high, &said, &names), Ok(low.clone()));
        }
        let refused = check_dialer(&high, &said, &[name(NodeId(7))]).expect_err("another node's");
        assert!(refused.contains("certificate of 0000000000000007"), "{refused}");
        assert_eq!(check_acceptor(&low, NodeId(2), &hello(&high, NodeId(1))), Ok(high));
    }

    fn refusal(change: impl FnOnce(&mut Hello)) -> String {
        let mut said = hello(&peer(1), NodeId(2));
        change(&mut said);
        check_dialer(&peer(2), &said, &[]).unwrap_err()
    }

    #[test]
    fn every_mismatch_is_refused_in_words_that_name_both_sides() {
        let one = "0000000000000001";
        let two = "0000000000000002";
        assert_eq!(
            refusal(|hello| hello.cluster_id = 0xc2),
            format!(
                "node {one} belongs to cluster 00000000000000c2, \
                 node {two} to cluster 00000000000000c1"
            )
        );
        assert_eq!(
            refusal(|hello| (hello.protocol_version, hello.protocol_version_newest) = (5, 0)),
            format!(
                "node {one} speaks protocol 5, node {two} speaks protocol 7, and 8 at most; start \
                 the newer program on the older of the two"
            )
        );
        assert_eq!(
            refusal(|hello| hello.partitions = 64),
            format!("node {one} has 64 partitions, node {two} has 256")
        );
        assert!(refusal(|hello| hello.node_id = 2).contains("data directory copied"));
        assert!(refusal(|hello| hello.node_id = 3).contains("lower id dials"));
        assert!(refusal(|hello| hello.addressee = 4).contains("was expected at this address"));
    }

    proptest! {
        #[test]
        fn a_hello_that_was_changed_makes_no_other_cluster_of_this_one(
            bytes in tampered(hello(&peer(1), NodeId(2)).encode_to_vec()),
        ) {
            let Ok(said) = Hello::decode(&bytes[..]) else { return Ok(()) };
            if let Ok(found) = check_dialer(&peer(2), &said, &[]) {
                let ours = peer(2);
                let theirs = (found.cluster_id, found.partitions);
                prop_assert_eq!(theirs, (ours.cluster_id, ours.partitions));
                prop_assert!(said.addressee == 2 && found.node_id < ours.node_id);
                let _told = unlike(&ours, &found);
            }
        }
    }

    #[test]
    fn a_dialer_refuses_another_node_than_it_meant() {
        let said = hello(&peer(3), NodeId(1));
        let refused = check_acceptor(&peer(1), NodeId(2), &said);
        let expected = "node 0000000000000002 was expected at this address, \
                        but node 0000000000000003 is there";
        assert_eq!(refused, Err(expected.to_owned()));
    }
}
