//! Tests of handshakes, connection rejections, reconnects, cluster information requests and
//! shutdown.

use coterie_core::cluster::access::{GossipKey, GossipKeys};
use coterie_core::cluster::membership::MemberSet;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::types::tampering::any_tampered_copy;
use coterie_core::types::{ClusterId, Sha256};
use coterie_test_support::ports::free_address;
use proptest::prelude::*;
use prost::Message as _;
use tonic::Streaming;

use super::*;
use crate::peer::dialer;
use crate::peer::handshake::build_hello;
use crate::peer::introduce::{self, fetch_cluster_info};
use crate::proto as wire;
use crate::proto::Frame;
use crate::proto::peer_client::PeerClient;
use crate::tls::ca::CertificateAuthority;
use crate::tls::tests::node_with_certificate;

#[tokio::test]
async fn restarted_peer_reconnects_with_alternating_connect_and_disconnect_events() {
    for restarted in [1, 2] {
        let low = TestNode::start(1).await;
        let high = TestNode::start(2).await;
        connect_all(&[&low, &high]).await;
        let (survivor, stopped) = if restarted == 1 { (high, low) } else { (low, high) };
        let address = stopped.address;
        stopped.stop().await;
        survivor.wait_for_event(InboxEvent::Disconnected(restarted), 1).await;
        assert!(!survivor.transport.is_connected(NodeId(restarted)));
        let not_connected = SendError::NotConnected { to: NodeId(restarted) };
        assert_eq!(survivor.send_write_reply(restarted, 1), Err(not_connected));

        let listener = TcpListener::bind(address).await.unwrap();
        let restarted_node = TestNode::start_with_peer_info(sample_peer_info(restarted), listener);
        restarted_node.transport.set_peers(&[(NodeId(survivor.id), survivor.address)]);
        survivor.wait_for_event(InboxEvent::Connected(restarted), 2).await;
        survivor.send_write_reply(restarted, 2).unwrap();
        assert_eq!(restarted_node.wait_for_request_ids(survivor.id, 1).await, [2]);
        assert_eq!(peer_stats(&survivor, restarted).connects, 2);
        restarted_node.stop().await;
        assert_connection_events_alternate(survivor.stop().await.as_ref(), restarted);
    }
}

fn peer_stats(node: &TestNode, peer: u64) -> PeerStats {
    let stats = node.transport.peer_stats();
    stats.into_iter().find(|(id, _)| *id == NodeId(peer)).unwrap().1
}

/// Polls until a rejection involving `peer` is recorded, and returns its reason.
async fn wait_for_rejection(node: &TestNode, peer: u64) -> String {
    let poll = async {
        loop {
            let rejections = node.transport.connection_rejections();
            if let Some((_, reason)) = rejections.into_iter().find(|(id, _)| id.0 == peer) {
                return reason;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.expect("timed out waiting for a rejection")
}

#[tokio::test]
async fn node_from_another_cluster_is_rejected_on_both_ends() {
    let outsider = PeerInfo { cluster_id: ClusterId(0xc2), ..sample_peer_info(1) };
    let outsider = TestNode::start_with_peer_info(outsider, bind_loopback_listener().await);
    let node = TestNode::start(2).await;
    outsider.transport.set_peers(&[(NodeId(2), node.address)]);
    for reason in [wait_for_rejection(&outsider, 2).await, wait_for_rejection(&node, 1).await] {
        assert!(reason.contains("00000000000000c1"), "{reason}");
        assert!(reason.contains("00000000000000c2"), "{reason}");
    }
    for end in [outsider, node] {
        assert_eq!(*end.stop().await.events.borrow(), []);
    }
}

#[tokio::test]
async fn nodes_outside_the_peer_list_leave_no_traffic_counters() {
    let node = TestNode::start(9).await;
    for id in 1..=3 {
        let outsider = TestNode::start(id).await;
        outsider.transport.set_peers(&[(NodeId(9), node.address)]);
        node.wait_for_event(InboxEvent::Connected(id), 1).await;
        outsider.stop().await;
        node.wait_for_event(InboxEvent::Disconnected(id), 1).await;
    }
    assert!(node.transport.peer_stats().is_empty(), "{:?}", node.transport.peer_stats());
    node.stop().await;
}

#[tokio::test]
async fn unexpected_node_at_peer_address_is_rejected() {
    let low = TestNode::start(1).await;
    let other = TestNode::start(3).await;
    low.transport.set_peers(&[(NodeId(2), other.address)]);
    assert!(
        wait_for_rejection(&low, 2)
            .await
            .contains("expected node 0000000000000002 at this address")
    );
    low.transport.set_peers(&[(NodeId(3), other.address)]);
    low.wait_for_event(InboxEvent::Connected(3), 1).await;
    assert!(!low.transport.is_connected(NodeId(2)));
    low.stop().await;
    other.stop().await;
}

#[tokio::test]
async fn rejected_node_stays_disconnected_until_allowed() {
    let low = TestNode::start(1).await;
    let high = TestNode::start(2).await;
    connect_all(&[&low, &high]).await;
    high.transport.set_reject_list(&BTreeMap::from([(NodeId(1), "forgotten")]));
    high.wait_for_event(InboxEvent::Disconnected(1), 1).await;
    assert!(wait_for_rejection(&low, 2).await.contains("forgotten"));
    high.transport.set_reject_list(&BTreeMap::new());
    // After a rejection, the dialer waits before it tries again. Setting the peer list makes it
    // retry immediately.
    low.transport.set_peers(&[(NodeId(2), high.address)]);
    low.wait_for_event(InboxEvent::Connected(2), 2).await;
    assert_eq!(low.transport.connection_rejections(), []);
    low.stop().await;
    high.stop().await;
}

#[tokio::test]
async fn connection_with_unregistered_key_is_closed() {
    let ca = CertificateAuthority::generate(ClusterId(0xc1)).expect("generate CA");
    let ca_pem = ca.certificate.clone();
    let [one, two] = [1, 2].map(|node| node_with_certificate(node, &ca, &ca_pem, &ca_pem));
    let keys = [one.local_certificate().key_hash, two.local_certificate().key_hash]
        .map(|key| key.expect("certificate has a key"));
    let low = TestNode::start_with_tls(sample_peer_info(1), bind_loopback_listener().await, one);
    let high = TestNode::start_with_tls(sample_peer_info(2), bind_loopback_listener().await, two);
    connect_all(&[&low, &high]).await;
    // Create a second, unrelated CA certificate to pass to `set_member_keys` below. This simulates
    // a cluster whose list of CAs no longer includes the CA that issued the nodes' certificates.
    let ca_pem = CertificateAuthority::generate(ClusterId(0xc1)).expect("generate CA").certificate;
    // Test with each of the two nodes as the one that detects the key mismatch. `node` is the
    // detecting node, `peer` is the other node's ID, `key` is that peer's real key, and `times` is
    // how many times the two have connected so far.
    for (times, node, peer, key) in [(1, &low, 2, keys[1]), (2, &high, 1, keys[0])] {
        let set_keys = |keys: &[Sha256]| {
            let keys = [(NodeId(peer), keys.to_vec())].into();
            let ca_certificates = ca_pem.clone();
            node.transport.set_member_keys(MemberKeys { keys, ca_certificates });
            node.transport.has_registered_key(NodeId(peer))
        };
        node.wait_for_event(InboxEvent::Connected(peer), times).await;
        assert!(!set_keys(&[Sha256([7; 32])]));
        node.wait_for_event(InboxEvent::Disconnected(peer), times).await;
        assert!(wait_for_rejection(node, peer).await.contains("key is not registered"));
        // The nodes reconnect once the peer's real key is registered.
        set_keys(&[key]);
        low.transport.set_peers(&[(NodeId(2), high.address)]);
        node.wait_for_event(InboxEvent::Connected(peer), times + 1).await;
        assert!(node.transport.has_registered_key(NodeId(peer)));
        // Registering newer keys for the peer, as happens during CA rotation, must not close a
        // connection that was established with a key that was valid at the time.
        assert!(set_keys(&[Sha256([8; 32])]) && set_keys(&[Sha256([9; 32])]));
        assert!(node.transport.is_connected(NodeId(peer)));
        set_keys(&[key]);
    }
    low.stop().await;
    high.stop().await;
}

#[tokio::test]
async fn removing_a_peer_from_the_list_disconnects_it_on_either_side() {
    for unlisting in [1, 2] {
        let low = TestNode::start(1).await;
        let high = TestNode::start(2).await;
        connect_all(&[&low, &high]).await;
        let (unlister, unlisted) = if unlisting == 1 { (&low, &high) } else { (&high, &low) };
        unlister.transport.set_peers(&[]);
        unlister.wait_for_event(InboxEvent::Disconnected(unlisted.id), 1).await;
        unlisted.wait_for_event(InboxEvent::Disconnected(unlister.id), 1).await;
        assert_connection_events_alternate(low.stop().await.as_ref(), 2);
        assert_connection_events_alternate(high.stop().await.as_ref(), 1);
    }
}

/// Opens a gRPC stream to the node `to` directly, bypassing `PeerTransport`. Sends a Hello that
/// identifies the sender as node 1, and waits for the Hello in response.
async fn open_raw_peer_stream(
    to: &TestNode,
) -> (tokio::sync::mpsc::Sender<Frame>, Streaming<Frame>) {
    open_raw_peer_stream_as(1, to).await
}

async fn open_raw_peer_stream_as(
    from: u64,
    to: &TestNode,
) -> (tokio::sync::mpsc::Sender<Frame>, Streaming<Frame>) {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let first = build_hello(&sample_peer_info(from), NodeId(to.id));
    sender.send(Frame { hello: Some(first), ..Frame::default() }).await.unwrap();
    let mut client = PeerClient::new(
        dialer::connect(to.address, plaintext_tls().peer_connector()).await.unwrap(),
    );
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut incoming = client.exchange(outgoing).await.unwrap().into_inner();
    assert!(incoming.message().await.unwrap().unwrap().hello.is_some());
    (sender, incoming)
}

#[tokio::test]
async fn connection_limit_follows_the_number_of_peers() {
    // A node without peers accepts 192 connections, including the spare ones.
    const PEERS: u64 = 200;
    let node = TestNode::start(PEERS + 1).await;
    let peers: Vec<_> = (1..=PEERS).map(|peer| (NodeId(peer), node.address)).collect();
    node.transport.set_peers(&peers);
    let mut streams = Vec::new();
    for peer in 1..=PEERS {
        let opening = tokio::time::timeout(TIMEOUT, open_raw_peer_stream_as(peer, &node));
        streams.push(opening.await.expect("the node accepts the connection"));
    }
    assert!(peers.iter().all(|(peer, _)| node.transport.is_connected(*peer)));
    drop(streams);
    node.stop().await;
}

#[test]
fn pings_slow_down_only_in_a_large_cluster() {
    let intervals = [0, 16, 48, 300].map(|peers| link::keep_alive_interval(peers).as_millis());
    assert_eq!(intervals, [1000, 1000, 3000, 10_000]);
}

#[tokio::test]
async fn new_stream_from_same_peer_replaces_the_old_stream() {
    let node = TestNode::start(2).await;
    let (_first_sender, mut first) = open_raw_peer_stream(&node).await;
    node.wait_for_event(InboxEvent::Connected(1), 1).await;
    let (_second_sender, mut second) = open_raw_peer_stream(&node).await;
    node.wait_for_event(InboxEvent::Connected(1), 2).await;
    assert!(first.message().await.unwrap().is_none(), "old stream should be closed");
    node.send_write_reply(1, 5).unwrap();
    let frame = second.message().await.unwrap().unwrap();
    assert_eq!(crate::codec::decode(&frame).unwrap(), [sample_write_reply(5)]);
    let events = node.stop().await;
    assert_connection_events_alternate(&events, 1);
    let replaced =
        [InboxEvent::Connected(1), InboxEvent::Disconnected(1), InboxEvent::Connected(1)];
    assert_eq!(events.events.borrow()[..3], replaced);
}

#[tokio::test]
async fn malformed_frame_closes_the_stream_with_a_reason() {
    let node = TestNode::start(2).await;
    let (sender, mut incoming) = open_raw_peer_stream(&node).await;
    let message = build_hello(&sample_peer_info(1), NodeId(2));
    sender.send(Frame { hello: Some(message), ..Frame::default() }).await.unwrap();
    assert!(incoming.message().await.unwrap().is_none());
    assert!(wait_for_rejection(&node, 1).await.contains("unexpected Hello after the handshake"));
    node.stop().await;
}

#[tokio::test]
async fn oversized_hello_is_rejected() {
    let node = TestNode::start(2).await;
    let mut message = build_hello(&sample_peer_info(1), NodeId(2));
    message.name = "x".repeat(8 << 20);
    let first = Frame { hello: Some(message), ..Frame::default() };
    let channel = dialer::connect(node.address, plaintext_tls().peer_connector()).await.unwrap();
    let frames = tokio_stream::iter([first]);
    let error = PeerClient::new(channel).exchange(frames).await.unwrap_err();
    assert_eq!(error.message(), "request exceeds 65536 bytes");
    node.stop().await;
}

/// A [`ClusterInfoProvider`] that always returns the same cluster settings and members.
struct FixedInfoProvider(ClusterInfo);

impl ClusterInfoProvider for FixedInfoProvider {
    fn cluster_info(&self, _: Option<SocketAddr>) -> Option<ClusterInfo> {
        Some(self.0.clone())
    }
}

fn sample_cluster_info() -> ClusterInfo {
    let replication = Replication { factor: 5, read_quorum: 2, write_quorum: 4 };
    let cluster = ClusterSettings { cluster_id: ClusterId(0xc1), partitions: 64, replication };
    let version = ProtocolVersion::OLDEST;
    let responder = (NodeId(2), 7);
    let members = MemberSet::default();
    let mut keys = GossipKeys::default();
    keys.add_next_key(1, GossipKey([u64::MAX; 4]), 5);
    ClusterInfo {
        responder,
        cluster,
        members,
        version,
        gossip_keys: Some(keys),
        has_ca_key: true,
        encrypts_data: true,
    }
}

#[test]
fn cluster_info_with_invalid_settings_is_rejected() {
    let decodes_after = |change: fn(&mut wire::Introduction)| {
        let mut encoded = introduce::encode_cluster_info(&sample_cluster_info());
        change(&mut encoded);
        introduce::decode_cluster_info(&encoded, ProtocolVersion::OLDEST).is_ok()
    };
    assert!(decodes_after(|_| ()));
    assert!(!decodes_after(|encoded| encoded.partitions = 65));
    assert!(!decodes_after(|encoded| encoded.partitions = 1 << 31));
    assert!(!decodes_after(|encoded| encoded.replication_factor = 0));
    assert!(!decodes_after(|encoded| encoded.write_quorum = u32::MAX));
}

proptest! {
    #[test]
    fn decoding_corrupt_cluster_info_does_not_panic(
        bytes in any_tampered_copy(introduce::encode_cluster_info(&sample_cluster_info()).encode_to_vec()),
    ) {
        if let Ok(encoded) = wire::Introduction::decode(&bytes[..]) {
            let _read = introduce::decode_cluster_info(&encoded, ProtocolVersion::OLDEST);
        }
    }
}

#[tokio::test]
async fn seed_serves_cluster_info_before_it_accepts_peer_streams() {
    let listener = bind_loopback_listener().await;
    let address = listener.local_addr().unwrap();
    let accepting = PeerServer::new(Arc::new(FixedInfoProvider(sample_cluster_info())));
    let (shutdown, server) = spawn_server(listener, Arc::clone(&accepting), plaintext_tls());
    let seed = format!("localhost:{}", address.port());
    assert_eq!(
        fetch_cluster_info(&plaintext_tls(), &seed, None, TIMEOUT).await.unwrap(),
        sample_cluster_info()
    );

    let low = TestNode::start(1).await;
    low.transport.set_peers(&[(NodeId(2), address)]);
    let high = PeerTransport::new(sample_peer_info(2), &plaintext_tls(), RecordingInbox::new());
    accepting.attach_transport(Arc::clone(&high));
    low.wait_for_event(InboxEvent::Connected(2), 1).await;
    assert_eq!(
        low.transport.connection_rejections(),
        [],
        "an unready node should not count as a rejection"
    );
    low.stop().await;
    high.stop().await;
    shutdown.send_replace(true);
    server.await.unwrap();
}

#[tokio::test]
async fn failed_cluster_info_fetch_reports_its_cause() {
    let node = TestNode::start(1).await;
    let not_joined = fetch_cluster_info(&plaintext_tls(), &node.address.to_string(), None, TIMEOUT)
        .await
        .unwrap_err();
    let expected = format!("seed {} has not joined a cluster yet", node.address);
    assert_eq!(not_joined.to_string(), expected);
    let stopped_address = node.address;
    node.stop().await;
    let unreachable =
        fetch_cluster_info(&plaintext_tls(), &stopped_address.to_string(), None, TIMEOUT)
            .await
            .unwrap_err();
    assert!(
        unreachable.to_string().starts_with(&format!("cannot reach seed {stopped_address}: ")),
        "{unreachable}"
    );
    // A listener that never responds.
    let silent = bind_loopback_listener().await;
    let address = silent.local_addr().unwrap().to_string();
    let silent = fetch_cluster_info(&plaintext_tls(), &address, None, Duration::from_millis(100))
        .await
        .unwrap_err();
    assert!(silent.to_string().starts_with(&format!("cannot reach seed {address}: ")), "{silent}");
}

#[tokio::test]
async fn stopping_transport_ends_all_tasks_and_connections() {
    let low = TestNode::start(1).await;
    let high = TestNode::start(2).await;
    connect_all(&[&low, &high]).await;
    // Add an unreachable peer, so that its dialer is waiting to retry when the transport stops.
    low.transport.set_peers(&[(NodeId(2), high.address), (NodeId(3), free_address())]);
    low.transport.stop().await;
    assert!(!low.transport.is_connected(NodeId(2)));
    let events = low.inbox.events.borrow().clone();
    assert_eq!(events.last(), Some(&InboxEvent::Disconnected(2)));
    low.transport.set_peers(&[(NodeId(2), high.address)]);
    low.transport.stop().await;

    let TestNode { inbox, transport, shutdown, server, .. } = low;
    shutdown.send_replace(true);
    server.await.unwrap();
    drop(transport);
    assert_eq!(Arc::strong_count(&inbox), 1, "no task should still hold the inbox");
    high.stop().await;
}
