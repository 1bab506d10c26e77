use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use chitchat::ChitchatMessage;
use chitchat::transport::Transport;
use proptest::prelude::*;

use super::*;
use crate::protocol::access::{GossipKey, GossipKeys};
use crate::protocol::compatibility::ProtocolVersion;
use crate::types::tampering::tampered;
use crate::types::{Incarnation, NodeId};

/// Measured at 0.6 s for all three.
const SEEN_WITHIN: Duration = Duration::from_secs(3);

/// Measured at 2.4 to 3.8 s; a busy machine may take longer than the 5 s that are promised.
const DOWN_WITHIN: Duration = Duration::from_secs(8);

/// Generous: only a failing test waits this long.
const DEADLINE: Duration = Duration::from_secs(15);

pub(crate) fn facts(node: u64) -> NodeFacts {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    NodeFacts {
        revision: 1,
        node_id: NodeId(node),
        incarnation: Incarnation(node),
        name: format!("node-{node}"),
        peer_address: address,
        client_address: address,
        zone: String::new(),
        vnodes: 128,
        epoch: crate::types::Epoch(3),
        requests_since: crate::types::Epoch(2),
        members_digest: 0,
        load_per_second: 0,
        complete: true,
        speaks: ProtocolVersion::NEWEST,
        encrypts: false,
        authorities: 0,
        drained: false,
    }
}

/// Ports that the system gives to nobody by itself: another one might be taken before the node has
/// it.
const PORTS: std::ops::Range<u32> = 28_000..32_000;

/// An address whose port is free for TCP and UDP.
pub(crate) fn free_address() -> SocketAddr {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = std::process::id() + TRIED.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + number % (PORTS.end - PORTS.start);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port as u16));
        if UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

/// The keys of a cluster that has made so many. With three it takes nothing in clear.
pub(super) fn keys(made: u64) -> GossipKeys {
    let mut keys = GossipKeys::default();
    (1..=made).for_each(|number| keys.add(number, GossipKey([number; 4]), 0));
    keys
}

/// Seals with those keys, for the cluster of these tests.
pub(super) fn sealer(made: u64) -> Arc<Sealer> {
    static SEALERS: AtomicU64 = AtomicU64::new(0);
    let sealer = Sealer::new(ClusterId(7), [1, SEALERS.fetch_add(1, Ordering::Relaxed)]);
    sealer.hear(&keys(made));
    Arc::new(sealer)
}

/// Tests of gossip in clear and of sealed gossip go by these.
const OPEN_AND_SEALED: [u64; 2] = [0, 3];

fn options(made: u64, node: u64, listen: SocketAddr, seeds: &[SocketAddr]) -> GossipOptions {
    GossipOptions {
        cluster_id: ClusterId(7),
        facts: facts(node),
        generation: 1,
        listen,
        advertise: listen,
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        sealer: sealer(made),
    }
}

/// Waits until the sightings, as `(node, alive)`, are these.
async fn sees(discovery: &ChitchatDiscovery, expected: &[(u64, bool)], within: Duration) {
    let mut sightings = discovery.sightings();
    let seen = |sightings: &Arc<Vec<Sighting>>| -> Vec<(u64, bool)> {
        sightings.iter().map(|sighting| (sighting.facts.node_id.0, sighting.alive)).collect()
    };
    let waited = tokio::time::timeout(within, sightings.wait_for(|now| seen(now) == expected));
    let in_time = waited.await.is_ok();
    assert!(in_time, "saw {:?}, not {expected:?}", seen(&discovery.sightings().borrow()));
}

async fn start_three(made: u64) -> (Vec<ChitchatDiscovery>, Vec<SocketAddr>) {
    let addresses: Vec<SocketAddr> = (0..3).map(|_| free_address()).collect();
    let mut nodes = Vec::new();
    // The seed comes last: any order of starting must do.
    for node in [3, 2, 1] {
        let options = options(made, node, addresses[node as usize - 1], &addresses[..1]);
        nodes.insert(0, ChitchatDiscovery::start(options).await.unwrap());
    }
    (nodes, addresses)
}

const ALL_ALIVE: [(u64, bool); 3] = [(1, true), (2, true), (3, true)];

#[tokio::test]
async fn three_nodes_see_each_other_and_one_that_leaves_is_down_at_once() {
    for made in OPEN_AND_SEALED {
        see_each_other_and_leave(made).await;
    }
}

async fn see_each_other_and_leave(made: u64) {
    let (nodes, addresses) = start_three(made).await;
    for node in &nodes {
        sees(node, &ALL_ALIVE, SEEN_WITHIN).await;
    }
    nodes[2].stop().await;
    assert!(nodes[2].driver.lock().as_ref().is_none_or(JoinHandle::is_finished));
    for node in &nodes[..2] {
        // Well below what the failure detector takes.
        sees(node, &[(1, true), (2, true), (3, false)], Duration::from_millis(1500)).await;
    }
    let again = GossipOptions { generation: 2, ..options(made, 3, addresses[2], &addresses[..1]) };
    let again = ChitchatDiscovery::start(again).await.unwrap();
    for node in [&nodes[0], &nodes[1], &again] {
        sees(node, &ALL_ALIVE, DEADLINE).await;
    }
    for node in [&nodes[0], &nodes[1], &again] {
        node.stop().await;
    }
}

#[tokio::test]
async fn a_killed_node_is_down_in_time_and_seen_again_in_its_next_generation() {
    let (mut nodes, addresses) = start_three(3).await;
    for node in &nodes {
        sees(node, &ALL_ALIVE, SEEN_WITHIN).await;
    }
    kill(nodes.remove(2)).await;
    for node in &nodes {
        sees(node, &[(1, true), (2, true), (3, false)], DOWN_WITHIN).await;
    }
    let mut again = options(3, 3, addresses[2], &addresses[..1]);
    again.generation = 2;
    again.facts.zone = "b".to_owned();
    let again = ChitchatDiscovery::start(again).await.unwrap();
    for node in nodes.iter().chain([&again]) {
        sees(node, &ALL_ALIVE, DEADLINE).await;
        assert_eq!(node.sightings().borrow()[2].facts.zone, "b");
    }
    for node in nodes.iter().chain([&again]) {
        node.stop().await;
    }
}

/// Ends a node without a word.
async fn kill(node: ChitchatDiscovery) {
    let driver = node.driver.lock().take().unwrap();
    driver.abort();
    assert!(driver.await.unwrap_err().is_cancelled());
}

#[tokio::test]
async fn published_facts_reach_the_others_and_only_changes_wake() {
    let first = free_address();
    let second = free_address();
    let seed = ChitchatDiscovery::start(options(3, 1, first, &[])).await.unwrap();
    let mut named = options(3, 2, second, &[]);
    named.seeds = vec![format!("localhost:{}", first.port())];
    let other = ChitchatDiscovery::start(named).await.unwrap();
    sees(&seed, &ALL_ALIVE[..2], SEEN_WITHIN).await;
    sees(&other, &ALL_ALIVE[..2], SEEN_WITHIN).await;

    let mut sightings = seed.sightings();
    let digest_of_2 = |now: &Arc<Vec<Sighting>>| now[1].facts.members_digest;
    other.publish(NodeFacts { members_digest: 42, ..facts(2) });
    let seen = sightings.wait_for(|now| digest_of_2(now) == 42);
    tokio::time::timeout(DEADLINE, seen).await.unwrap().unwrap();

    seed.publish(facts(1));
    let woken = tokio::time::timeout(GOSSIP_INTERVAL * 5, sightings.changed()).await;
    assert!(woken.is_err(), "the same facts are no change");
    seed.stop().await;
    other.stop().await;
}

#[tokio::test]
async fn an_address_in_use_is_named() {
    let taken = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let listen = taken.local_addr().unwrap();
    let error = ChitchatDiscovery::start(options(0, 1, listen, &[])).await.err().unwrap();
    assert!(error.to_string().contains(&listen.to_string()), "{error}");
}

/// A SYN-ACK of chitchat 0.13 that knows one node, and has this to say of it.
fn syn_ack(id: &[u8], operations: &[u8]) -> Vec<u8> {
    let digest = [&1_u16.to_le_bytes()[..], id, &1_u64.to_le_bytes(), &[0; 16]].concat();
    let length = u16::try_from(operations.len()).unwrap().to_le_bytes();
    let delta = [&[2][..], &length, operations, &[0]].concat();
    [&45_139_u16.to_le_bytes()[..], &[0, 1], &digest, &delta].concat()
}

fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_le_bytes()[..], text.as_bytes()].concat()
}

/// A node's id as it travels.
fn id(node: u64, address: SocketAddr) -> Vec<u8> {
    let place = match address.ip() {
        IpAddr::V4(ip) => [&[4][..], &ip.octets()].concat(),
        IpAddr::V6(ip) => [&[6][..], &ip.octets()].concat(),
    };
    let name = text(&NodeId(node).to_string());
    [&name[..], &1_u64.to_le_bytes(), &place, &address.port().to_le_bytes()].concat()
}

/// The node has this value under the key since `version`.
fn value(id: &[u8], key: &str, version: u64) -> Vec<u8> {
    let value = [&[1][..], &text(key), &text("1"), &version.to_le_bytes(), &[0]].concat();
    [&[0][..], id, &[0; 16], &value].concat()
}

fn send(datagram: &[u8], to: SocketAddr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    assert_eq!(socket.send_to(datagram, to).unwrap(), datagram.len());
}

/// Has all nodes say something new, and waits until all have heard it.
async fn all_hear_all(nodes: &[ChitchatDiscovery], members_digest: u64) {
    for (node, number) in nodes.iter().zip(1..) {
        node.publish(NodeFacts { members_digest, ..facts(number) });
    }
    for node in nodes {
        let mut sightings = node.sightings();
        let is_whole = |now: &Arc<Vec<Sighting>>| {
            now.len() == nodes.len()
                && now.iter().all(|it| it.alive && it.facts.members_digest == members_digest)
        };
        let whole = tokio::time::timeout(DEADLINE, sightings.wait_for(is_whole)).await;
        assert!(whole.is_ok(), "it sees {:?}", node.sightings().borrow());
    }
}

/// Waits until gossip was started anew, and everybody hears what anybody says since.
async fn recovers(nodes: &[ChitchatDiscovery], restarted: usize) {
    let mut condition = nodes[restarted].condition.clone();
    let anew = condition.wait_for(|condition| condition.restarts > 0);
    tokio::time::timeout(DEADLINE, anew).await.expect("it is started anew").unwrap();
    all_hear_all(nodes, 42).await;
    assert_eq!(nodes[restarted].condition().trouble, None);
}

/// Sends datagrams to a socket, and waits until it has heard the refusal that a member sends last.
async fn hears_on(made: u64, datagrams: &[Vec<u8>]) {
    const BAD_CLUSTER: &[u8] = &[0x53, 0xb0, 0, 3];
    let address = free_address();
    let mut socket = SealedTransport(sealer(made)).open(address).await.unwrap();
    datagrams.iter().for_each(|datagram| send(datagram, address));
    send(&sealer(made).seal(BAD_CLUSTER).unwrap(), address);
    let hearing = async {
        while socket.recv().await.unwrap().envelope.message != ChitchatMessage::BadCluster {}
    };
    tokio::time::timeout(DEADLINE, hearing).await.expect("it is heard");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn datagrams_that_cannot_be_read_are_passed_over(
        datagrams in prop::collection::vec(tampered(greeting()), 1..4),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for made in OPEN_AND_SEALED {
            runtime.block_on(hears_on(made, &datagrams));
        }
    }
}

/// A member's message that says something of another.
fn greeting() -> Vec<u8> {
    let member = id(2, SocketAddr::from((Ipv4Addr::LOCALHOST, 2)));
    syn_ack(&member, &value(&member, FACTS_KEY, 1))
}

#[tokio::test]
async fn gossip_that_a_datagram_has_ended_is_started_anew() {
    let (nodes, addresses) = start_three(0).await;
    sees(&nodes[0], &ALL_ALIVE, DEADLINE).await;
    // An address that this node's socket cannot reach, and a version that falls: chitchat panics.
    let invented = id(9, SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 9)));
    let falls = [&value(&invented, "key", 10)[..], &[2], &5_u64.to_le_bytes()].concat();
    send(&syn_ack(&invented, &falls), addresses[0]);
    recovers(&nodes, 0).await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn a_node_takes_back_the_good_bye_that_another_said_in_its_name() {
    let (nodes, addresses) = start_three(0).await;
    for node in &nodes {
        sees(node, &ALL_ALIVE, DEADLINE).await;
    }
    let forged = id(1, addresses[0]);
    send(&syn_ack(&forged, &value(&forged, LEAVING_KEY, 1000)), addresses[1]);
    recovers(&nodes, 0).await;
    for node in nodes {
        node.stop().await;
    }
}

#[test]
fn a_datagram_in_clear_that_would_unpack_to_much_is_refused() {
    // 64 KiB of zeros, which take 11 bytes.
    const PACKED: &[u8] = &[1, 11, 0, 0x28, 0xb5, 0x2f, 0xfd, 0x60, 0xff, 0xfe, 0xfb, 0xff, 7, 0];
    let syn_ack_from = |address: IpAddr| {
        let mut message = syn_ack(&id(2, (address, 2).into()), &[]);
        message.truncate(message.len() - 4);
        message
    };
    let heads = [
        syn_ack_from(Ipv4Addr::LOCALHOST.into()),
        syn_ack_from(std::net::Ipv6Addr::LOCALHOST.into()),
        // An ACK, and a SYN whose digest is packed.
        vec![0x53, 0xb0, 0, 2],
        vec![0x53, 0xb0, 1, 0],
    ];
    for head in heads {
        for (blocks, is_taken) in [(0, true), (32, true), (33, false), (4000, false)] {
            let datagram = [&head[..], &PACKED.repeat(blocks), &[0]].concat();
            let message = sealer(0).open(&datagram);
            assert_eq!(message.is_some(), is_taken, "{blocks} blocks after {head:?}");
        }
    }
}

#[tokio::test]
async fn sealed_gossip_takes_nothing_of_strangers() {
    let (nodes, addresses) = start_three(3).await;
    all_hear_all(&nodes, 41).await;
    let stranger = Sealer::new(ClusterId(8), [2, 2]);
    stranger.hear(&keys(3));
    for address in &addresses {
        let invented = id(9, SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 9)));
        let forged = id(1, *address);
        let falls = [&value(&invented, "key", 10)[..], &[2], &5_u64.to_le_bytes()].concat();
        let good_bye = value(&forged, LEAVING_KEY, 1000);
        for message in [syn_ack(&invented, &falls), syn_ack(&forged, &good_bye)] {
            send(&message, *address);
            send(&stranger.seal(&message).unwrap(), *address);
            send(&sealer(9).seal(&message).unwrap(), *address);
        }
        // The refusal of another cluster, which does nothing: once from a member, once as a copy.
        let member = sealer(3).seal(&[0x53, 0xb0, 0, 3]).unwrap();
        send(&member, *address);
        send(&member, *address);
    }
    // Datagrams are read in order.
    all_hear_all(&nodes, 42).await;
    for node in &nodes {
        assert_eq!(node.condition(), Condition { refused: 7, ..Condition::default() });
        node.stop().await;
    }
}

#[tokio::test]
async fn nodes_go_on_while_one_after_another_hears_of_new_keys() {
    let (nodes, _) = start_three(0).await;
    for made in 1..5 {
        for (node, number) in nodes.iter().zip(1..) {
            node.sealer.hear(&keys(made));
            all_hear_all(&nodes, made * 10 + number).await;
        }
    }
    for node in &nodes {
        assert_eq!(node.condition(), Condition::default());
        node.stop().await;
    }
}
