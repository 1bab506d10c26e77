use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};

use chitchat::ChitchatMessage;
use chitchat::transport::Transport;
use coterie_core::cluster::access::{GossipKey, GossipKeys};
use coterie_core::types::NodeId;
use coterie_core::types::tampering::any_tampered_copy;
use coterie_test_support::ports::free_address;
use proptest::prelude::*;

use super::digest::DigestCodec;
use super::fragments::{MAX_DATAGRAM_BYTES, Reassembler, split_message};
use super::testing::test_node_metadata;
use super::*;

/// Timeout for three new nodes to discover each other. This was measured to take 0.6 s.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for detecting that a killed node is down. Detection was measured to take 2.4 to 3.8 s,
/// and is documented to take at most 5 s. The timeout is longer because a busy test machine may
/// exceed that.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(8);

/// Upper bound on waits in these tests. It is only reached when a test fails.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the gossip encryption keys of a cluster that has created `key_count` keys so far.
///
/// Nodes accept the previous, current and next key. Until three keys have been created, at least
/// one of these is absent, and plaintext datagrams are still accepted.
pub(super) fn gossip_keys(key_count: u64) -> GossipKeys {
    let mut keys = GossipKeys::default();
    (1..=key_count).for_each(|number| keys.add_next_key(number, GossipKey([number; 4]), 0));
    keys
}

/// Creates a sealer for the test cluster with `key_count` keys.
pub(super) fn sealer_with_keys(key_count: u64) -> Arc<GossipSealer> {
    static SEALERS: AtomicU64 = AtomicU64::new(0);
    let sealer = GossipSealer::new(ClusterId(7), [1, SEALERS.fetch_add(1, Ordering::Relaxed)]);
    sealer.update_keys(&gossip_keys(key_count));
    Arc::new(sealer)
}

/// The values of `key_count` (the number of encryption keys created) with which tests run: 0 for
/// plaintext gossip, and 3 for encrypted gossip.
const PLAINTEXT_AND_SEALED: [u64; 2] = [0, 3];

fn gossip_options(
    key_count: u64,
    node: u64,
    listen: SocketAddr,
    seeds: &[SocketAddr],
) -> GossipOptions {
    GossipOptions {
        cluster_id: ClusterId(7),
        metadata: test_node_metadata(node),
        generation: 1,
        listen,
        advertise: listen,
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        sealer: sealer_with_keys(key_count),
    }
}

/// Waits until the discovered nodes, as `(node, alive)`, equal `expected`.
async fn wait_for_nodes(discovery: &ChitchatDiscovery, expected: &[(u64, bool)], within: Duration) {
    let mut discovered = discovery.watch_discovered_nodes();
    let seen = |discovered: &Arc<Vec<DiscoveredNode>>| -> Vec<(u64, bool)> {
        discovered.iter().map(|node| (node.metadata.node_id.0, node.alive)).collect()
    };
    let waited = tokio::time::timeout(within, discovered.wait_for(|nodes| seen(nodes) == expected));
    let in_time = waited.await.is_ok();
    assert!(
        in_time,
        "saw {:?}, not {expected:?}",
        seen(&discovery.watch_discovered_nodes().borrow())
    );
}

async fn start_three_nodes(key_count: u64) -> (Vec<ChitchatDiscovery>, Vec<SocketAddr>) {
    let addresses: Vec<SocketAddr> = (0..3).map(|_| free_address()).collect();
    let mut nodes = Vec::new();
    // Start the seed last, to show that the start order does not matter.
    for node in [3, 2, 1] {
        let options =
            gossip_options(key_count, node, addresses[node as usize - 1], &addresses[..1]);
        nodes.insert(0, ChitchatDiscovery::start(options).await.unwrap());
    }
    (nodes, addresses)
}

const ALL_ALIVE: [(u64, bool); 3] = [(1, true), (2, true), (3, true)];

#[tokio::test]
async fn nodes_discover_each_other_and_detect_clean_shutdown_immediately() {
    for key_count in PLAINTEXT_AND_SEALED {
        check_discovery_and_clean_shutdown(key_count).await;
    }
}

async fn check_discovery_and_clean_shutdown(key_count: u64) {
    let (nodes, addresses) = start_three_nodes(key_count).await;
    for node in &nodes {
        wait_for_nodes(node, &ALL_ALIVE, DISCOVERY_TIMEOUT).await;
    }
    nodes[2].stop().await;
    assert!(nodes[2].driver.lock().as_ref().is_none_or(JoinHandle::is_finished));
    for node in &nodes[..2] {
        // The stopped node announced its shutdown, so the others must see it as down within 1.5 s,
        // sooner than the failure detector would notice.
        wait_for_nodes(node, &[(1, true), (2, true), (3, false)], Duration::from_millis(1500))
            .await;
    }
    let restarted = GossipOptions {
        generation: 2,
        ..gossip_options(key_count, 3, addresses[2], &addresses[..1])
    };
    let restarted = ChitchatDiscovery::start(restarted).await.unwrap();
    for node in [&nodes[0], &nodes[1], &restarted] {
        wait_for_nodes(node, &ALL_ALIVE, TIMEOUT).await;
    }
    for node in [&nodes[0], &nodes[1], &restarted] {
        node.stop().await;
    }
}

#[tokio::test]
async fn killed_node_is_detected_as_dead_and_rediscovered_after_restart() {
    let (mut nodes, addresses) = start_three_nodes(3).await;
    for node in &nodes {
        wait_for_nodes(node, &ALL_ALIVE, TIMEOUT).await;
    }
    stop_without_announcement(nodes.remove(2)).await;
    for node in &nodes {
        wait_for_nodes(node, &[(1, true), (2, true), (3, false)], FAILURE_DETECTION_TIMEOUT).await;
    }
    let mut restarted = gossip_options(3, 3, addresses[2], &addresses[..1]);
    restarted.generation = 2;
    restarted.metadata.zone = "b".to_owned();
    let restarted = ChitchatDiscovery::start(restarted).await.unwrap();
    for node in nodes.iter().chain([&restarted]) {
        wait_for_nodes(node, &ALL_ALIVE, TIMEOUT).await;
        assert_eq!(node.watch_discovered_nodes().borrow()[2].metadata.zone, "b");
    }
    for node in nodes.iter().chain([&restarted]) {
        node.stop().await;
    }
}

/// Stops a node without announcing the shutdown to its peers, as if it had crashed.
async fn stop_without_announcement(node: ChitchatDiscovery) {
    let driver = node.driver.lock().take().unwrap();
    driver.abort();
    assert!(driver.await.unwrap_err().is_cancelled());
}

#[tokio::test]
async fn metadata_propagates_and_subscribers_are_notified_only_of_changes() {
    let first = free_address();
    let second = free_address();
    let seed = ChitchatDiscovery::start(gossip_options(3, 1, first, &[])).await.unwrap();
    let mut named = gossip_options(3, 2, second, &[]);
    named.seeds = vec![format!("localhost:{}", first.port())];
    let other = ChitchatDiscovery::start(named).await.unwrap();
    wait_for_nodes(&seed, &ALL_ALIVE[..2], TIMEOUT).await;
    wait_for_nodes(&other, &ALL_ALIVE[..2], TIMEOUT).await;

    let mut discovered = seed.watch_discovered_nodes();
    let digest_of_2 = |nodes: &Arc<Vec<DiscoveredNode>>| nodes[1].metadata.members_digest;
    other.publish_metadata(NodeMetadata { members_digest: 42, ..test_node_metadata(2) });
    let seen = discovered.wait_for(|nodes| digest_of_2(nodes) == 42);
    tokio::time::timeout(TIMEOUT, seen).await.unwrap().unwrap();

    seed.publish_metadata(test_node_metadata(1));
    let woken = tokio::time::timeout(GOSSIP_INTERVAL * 5, discovered.changed()).await;
    assert!(woken.is_err(), "publishing unchanged metadata should not notify");
    seed.stop().await;
    other.stop().await;
}

#[tokio::test]
async fn bind_error_includes_the_address() {
    let taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let listen = taken.local_addr().unwrap();
    let error = ChitchatDiscovery::start(gossip_options(0, 1, listen, &[])).await.err().unwrap();
    assert!(error.to_string().contains(&listen.to_string()), "{error}");
}

/// Chitchat's shortest message, which has no effect.
const BAD_CLUSTER: &[u8] = &[0x53, 0xb0, 0, 3];

/// Converts a message in chitchat's format to plaintext datagrams.
fn to_fragments(message: &[u8]) -> Vec<Vec<u8>> {
    split_message(0, &DigestCodec::default().compact(message).unwrap()).collect()
}

/// Builds a plaintext datagram with a SYN-ACK message. Its digest (the list of known nodes)
/// contains only the node `id`, and its delta (the state updates) consists of `operations`.
fn encode_syn_ack(id: &[u8], operations: &[u8]) -> Vec<u8> {
    to_fragments(&chitchat_syn_ack(&[id], operations)).remove(0)
}

/// Builds a SYN-ACK message in chitchat's format.
fn chitchat_syn_ack(ids: &[&[u8]], operations: &[u8]) -> Vec<u8> {
    let mut digest = u16::try_from(ids.len()).unwrap().to_le_bytes().to_vec();
    for id in ids {
        digest.extend([id, &1_u64.to_le_bytes()[..], &[0; 16]].concat());
    }
    let length = u16::try_from(operations.len()).unwrap().to_le_bytes();
    let delta = [&[2][..], &length, operations, &[0]].concat();
    [&45_139_u16.to_le_bytes()[..], &[0, 1], &digest, &delta].concat()
}

fn encode_string(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_le_bytes()[..], text.as_bytes()].concat()
}

/// Encodes a node ID in chitchat's wire format.
fn encode_node_id(node: u64, address: SocketAddr) -> Vec<u8> {
    encode_generation_id(node, 1, address)
}

fn encode_generation_id(node: u64, generation: u64, address: SocketAddr) -> Vec<u8> {
    let ip_bytes = match address.ip() {
        IpAddr::V4(ip) => [&[4][..], &ip.octets()].concat(),
        IpAddr::V6(ip) => [&[6][..], &ip.octets()].concat(),
    };
    let name = encode_string(&NodeId(node).to_string());
    [&name[..], &generation.to_le_bytes(), &ip_bytes, &address.port().to_le_bytes()].concat()
}

/// Encodes a chitchat state update that sets `key` to "1" at `version` in the gossip state of the
/// node `id`.
fn encode_key_update(id: &[u8], key: &str, version: u64) -> Vec<u8> {
    let value =
        [&[1][..], &encode_string(key), &encode_string("1"), &version.to_le_bytes(), &[0]].concat();
    [&[0][..], id, &[0; 16], &value].concat()
}

fn send_datagram(datagram: &[u8], to: SocketAddr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    assert_eq!(socket.send_to(datagram, to).unwrap(), datagram.len());
}

/// Sets the `members_digest` field of every node's metadata to the given value, which only serves
/// as a marker. Then waits until each node sees all nodes alive with that value.
async fn wait_for_metadata_propagation(nodes: &[ChitchatDiscovery], members_digest: u64) {
    for (node, number) in nodes.iter().zip(1..) {
        node.publish_metadata(NodeMetadata { members_digest, ..test_node_metadata(number) });
    }
    for node in nodes {
        let mut discovered = node.watch_discovered_nodes();
        let is_complete = |entries: &Arc<Vec<DiscoveredNode>>| {
            entries.len() == nodes.len()
                && entries.iter().all(|it| it.alive && it.metadata.members_digest == members_digest)
        };
        let complete = tokio::time::timeout(TIMEOUT, discovered.wait_for(is_complete)).await;
        assert!(complete.is_ok(), "discovered {:?}", node.watch_discovered_nodes().borrow());
    }
}

/// Waits until the gossip server of `nodes[restarted]` has restarted and updates propagate between
/// all nodes again.
async fn wait_for_gossip_restart(nodes: &[ChitchatDiscovery], restarted: usize) {
    let mut health = nodes[restarted].health.clone();
    let restart = health.wait_for(|health| health.restarts > 0);
    tokio::time::timeout(TIMEOUT, restart).await.expect("gossip should restart").unwrap();
    wait_for_metadata_propagation(nodes, 42).await;
    assert_eq!(nodes[restarted].health().problem, None);
}

/// Sends `datagrams` to a socket, then checks that it still receives a valid message from a member.
async fn assert_socket_still_receives_after(key_count: u64, datagrams: &[Vec<u8>]) {
    let address = free_address();
    let pacer = Arc::new(GossipPacer::new(1));
    let transport = GossipTransport { sealer: sealer_with_keys(key_count), pacer };
    let mut socket = transport.open(address).await.unwrap();
    datagrams.iter().for_each(|datagram| send_datagram(datagram, address));
    send_datagram(
        &sealer_with_keys(key_count)
            .encrypt_and_authenticate(&to_fragments(BAD_CLUSTER)[0])
            .unwrap(),
        address,
    );
    let receiving =
        async { while socket.recv().await.unwrap().1 != ChitchatMessage::BadCluster {} };
    tokio::time::timeout(TIMEOUT, receiving).await.expect("valid message should arrive");
}

#[tokio::test]
async fn largest_message_is_delivered_and_a_larger_one_fails_the_socket() {
    let address = free_address();
    let pacer = Arc::new(GossipPacer::new(1));
    let transport = GossipTransport { sealer: sealer_with_keys(0), pacer };
    let mut socket = transport.open(address).await.unwrap();
    // The header, the empty digest and the length of the cluster ID take 8 bytes.
    let syn = |bytes: usize| ChitchatMessage::Syn {
        cluster_id: "c".repeat(bytes - 8),
        digest: Default::default(),
    };
    socket.send(address, syn(65_510)).await.unwrap();
    let received = tokio::time::timeout(TIMEOUT, socket.recv()).await.unwrap();
    assert_eq!(received.unwrap(), (address, syn(65_510)));
    socket.send(address, syn(65_511)).await.unwrap_err();
    tokio::time::timeout(TIMEOUT, socket.recv()).await.unwrap().unwrap_err();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn malformed_datagrams_are_skipped(
        datagrams in prop::collection::vec(any_tampered_copy(valid_gossip_message()), 1..4),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for key_count in PLAINTEXT_AND_SEALED {
            runtime.block_on(assert_socket_still_receives_after(key_count, &datagrams));
        }
    }
}

/// Builds a valid gossip message that contains the state of one cluster member.
fn valid_gossip_message() -> Vec<u8> {
    let member = encode_node_id(2, SocketAddr::from((Ipv4Addr::LOCALHOST, 2)));
    encode_syn_ack(&member, &encode_key_update(&member, METADATA_KEY, 1))
}

#[tokio::test]
async fn gossip_restarts_after_a_datagram_crashes_it() {
    let (nodes, addresses) = start_three_nodes(0).await;
    wait_for_nodes(&nodes[0], &ALL_ALIVE, TIMEOUT).await;
    // Make chitchat panic by sending it the state of a fake node in which the version number
    // decreases. The fake node's address is unreachable.
    let fake = encode_node_id(9, SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 9)));
    let decreasing =
        [&encode_key_update(&fake, "key", 10)[..], &[2], &5_u64.to_le_bytes()].concat();
    send_datagram(&encode_syn_ack(&fake, &decreasing), addresses[0]);
    wait_for_gossip_restart(&nodes, 0).await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn node_recovers_from_a_forged_shutdown_announcement() {
    let (nodes, addresses) = start_three_nodes(0).await;
    for node in &nodes {
        wait_for_nodes(node, &ALL_ALIVE, TIMEOUT).await;
    }
    let forged = encode_node_id(1, addresses[0]);
    send_datagram(
        &encode_syn_ack(&forged, &encode_key_update(&forged, LEAVING_KEY, 1000)),
        addresses[1],
    );
    wait_for_gossip_restart(&nodes, 0).await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn encrypted_gossip_rejects_non_members() {
    let (nodes, addresses) = start_three_nodes(3).await;
    wait_for_metadata_propagation(&nodes, 41).await;
    let other_cluster = GossipSealer::new(ClusterId(8), [2, 2]);
    other_cluster.update_keys(&gossip_keys(3));
    for address in &addresses {
        let fake = encode_node_id(9, SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 9)));
        let forged = encode_node_id(1, *address);
        let decreasing =
            [&encode_key_update(&fake, "key", 10)[..], &[2], &5_u64.to_le_bytes()].concat();
        let leave = encode_key_update(&forged, LEAVING_KEY, 1000);
        for message in [encode_syn_ack(&fake, &decreasing), encode_syn_ack(&forged, &leave)] {
            send_datagram(&message, *address);
            send_datagram(&other_cluster.encrypt_and_authenticate(&message).unwrap(), *address);
            send_datagram(
                &sealer_with_keys(9).encrypt_and_authenticate(&message).unwrap(),
                *address,
            );
        }
        // Encrypt a harmless message (chitchat's `BadCluster`) with a valid key, and send it twice.
        // The second copy must be rejected as a replay.
        let member =
            sealer_with_keys(3).encrypt_and_authenticate(&to_fragments(BAD_CLUSTER)[0]).unwrap();
        send_datagram(&member, *address);
        send_datagram(&member, *address);
    }
    // Each node processes datagrams in order. Once a new update has propagated, the nodes have
    // therefore also processed the invalid datagrams sent above.
    wait_for_metadata_propagation(&nodes, 42).await;
    for node in &nodes {
        assert_eq!(node.health(), DiscoveryHealth { rejected: 7, ..DiscoveryHealth::default() });
        node.stop().await;
    }
}

#[tokio::test]
async fn gossip_continues_during_key_rotation() {
    let (nodes, _) = start_three_nodes(0).await;
    for key_count in 1..5 {
        for (node, number) in nodes.iter().zip(1..) {
            node.sealer.update_keys(&gossip_keys(key_count));
            wait_for_metadata_propagation(&nodes, key_count * 10 + number).await;
        }
    }
    for node in &nodes {
        assert_eq!(node.health(), DiscoveryHealth::default());
        node.stop().await;
    }
}

#[tokio::test]
async fn datagrams_stay_small_with_many_members_and_generations() {
    const MEMBERS: usize = 300;
    const GENERATIONS: u64 = 3;
    let address = free_address();
    let node = ChitchatDiscovery::start(gossip_options(3, 1, address, &[])).await.unwrap();
    // One socket represents all other members.
    let peer = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let peer_address = peer.local_addr().unwrap();
    let sealer = sealer_with_keys(3);
    let mut reassembler = Reassembler::default();
    let mut buffer = vec![0; 1 << 16];
    for generation in 1..=GENERATIONS {
        let ids: Vec<Vec<u8>> = (2..MEMBERS as u64 + 2)
            .map(|member| encode_generation_id(member, generation, peer_address))
            .collect();
        let message = chitchat_syn_ack(&ids.iter().map(Vec::as_slice).collect::<Vec<_>>(), &[]);
        for fragment in to_fragments(&message) {
            let datagram = sealer.encrypt_and_authenticate(&fragment).unwrap();
            peer.send_to(&datagram, address).await.unwrap();
        }
        // Wait for a digest that lists the new generation.
        let receiving = async {
            loop {
                let length = peer.recv(&mut buffer).await.unwrap();
                assert!(length <= MAX_DATAGRAM_BYTES, "a datagram has {length} bytes");
                let fragment = sealer.authenticate_and_decrypt(&buffer[..length]).unwrap();
                let Some(compact) = reassembler.add_fragment(address, &fragment) else { continue };
                let message = DigestCodec::default().expand(&compact).unwrap();
                if message.windows(ids[0].len()).any(|window| window == ids[0]) {
                    return compact;
                }
            }
        };
        let compact = tokio::time::timeout(TIMEOUT, receiving).await.expect("a digest arrives");
        let entries = usize::from(u16::from_le_bytes([compact[4], compact[5]]));
        assert_eq!(entries, MEMBERS + 1, "superseded generations should not be listed");
        assert!(compact.len() > 4 * MAX_DATAGRAM_BYTES);
    }
    node.stop().await;
}

#[tokio::test]
#[ignore = "16 unoptimized nodes overload a busy core; run by cargo xtask ci"]
async fn paced_cluster_spreads_changes_and_detects_a_killed_node() {
    const NODES: u64 = 16;
    assert!(pacing::stride_for(NODES as usize) > 1);
    let seed = free_address();
    let mut nodes = Vec::new();
    for node in 1..=NODES {
        let listen = if node == 1 { seed } else { free_address() };
        nodes.push(
            ChitchatDiscovery::start(gossip_options(3, node, listen, &[seed])).await.unwrap(),
        );
    }
    wait_for_metadata_propagation(&nodes, 42).await;
    stop_without_announcement(nodes.pop().unwrap()).await;
    let expected: Vec<_> = (1..=NODES).map(|node| (node, node != NODES)).collect();
    for node in &nodes {
        wait_for_nodes(node, &expected, 2 * TIMEOUT).await;
    }
    futures_util::future::join_all(nodes.iter().map(ChitchatDiscovery::stop)).await;
}
