//! Tests of what an eavesdropper can observe on the network.
//!
//! The test runs a proxy, called a relay, in front of each node, and the nodes advertise the
//! relays' addresses to their peers and clients. The relays record all traffic, and a relay can
//! also impersonate the node behind it.

use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};
use coterie_test_support::ports::free_address;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::access::{CliUser, extract_login_code};
use crate::encryption::files_containing;
use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::tls::connect_tls;

/// Captured traffic, with one buffer for each direction of a connection and for each datagram.
#[derive(Clone, Default)]
pub(crate) struct TrafficCapture(Arc<Mutex<Vec<Vec<u8>>>>);

impl TrafficCapture {
    fn start_buffer(&self) -> usize {
        let mut all = self.0.lock().expect("the lock must not be poisoned");
        all.push(Vec::new());
        all.len() - 1
    }

    fn append_to_buffer(&self, index: usize, bytes: &[u8]) {
        self.0.lock().expect("the lock must not be poisoned")[index].extend(bytes);
    }

    /// Returns the first buffer that matches `predicate`.
    pub(crate) fn find_buffer(&self, predicate: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
        let all = self.0.lock().expect("the lock must not be poisoned");
        all.iter().find(|bytes| predicate(bytes)).cloned()
    }

    fn contains(&self, text: &str) -> bool {
        self.find_buffer(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
            .is_some()
    }
}

/// The TLS certificate and key with which a relay impersonates the node behind it. `None` means
/// that the relay forwards connections normally.
type ImpostorIdentity = Option<TlsAcceptor>;

/// The relays in front of a cluster's nodes, and the network traffic captured by those relays.
pub(crate) struct Wiretap {
    pub(crate) runtime: Runtime,
    /// The client-facing relay address of each node.
    relays: Vec<SocketAddr>,
    impostors: Vec<watch::Sender<ImpostorIdentity>>,
    clients: TrafficCapture,
    /// The inbound peer traffic of each node.
    pub(crate) nodes: Vec<TrafficCapture>,
    gossip: TrafficCapture,
    /// The decrypted traffic that the relays received from nodes while the relays were
    /// impersonating other nodes.
    pub(crate) impostor_traffic: TrafficCapture,
}

impl Wiretap {
    /// Starts the relays and configures the nodes, which must not be running yet, to advertise
    /// them.
    pub(crate) fn install(cluster: &mut Cluster) -> Wiretap {
        let runtime = Runtime::new().expect("a runtime");
        let peer_addresses: Vec<SocketAddr> =
            cluster.nodes.iter().map(|node| node.spec.peer_address).collect();
        let advertised_peers: Vec<SocketAddr> =
            peer_addresses.iter().map(|_| free_address()).collect();
        let relays: Vec<SocketAddr> = peer_addresses.iter().map(|_| free_address()).collect();
        let (clients, gossip, impostor_traffic) = Default::default();
        let nodes: Vec<TrafficCapture> =
            peer_addresses.iter().map(|_| TrafficCapture::default()).collect();
        let impostors = peer_addresses.iter().map(|_| watch::Sender::default()).collect();
        let wiretap =
            Wiretap { runtime, relays, impostors, clients, nodes, gossip, impostor_traffic };
        let sockets = advertised_peers
            .iter()
            .map(|address| wiretap.runtime.block_on(UdpSocket::bind(address)));
        let sockets: Arc<[UdpSocket]> =
            sockets.map(|socket| socket.expect("a free port")).collect();
        for (index, NodeProcess { spec, .. }) in cluster.nodes.iter_mut().enumerate() {
            for seed in &mut spec.seeds {
                *seed = advertised_peers[peer_addresses
                    .iter()
                    .position(|address| address == seed)
                    .expect("the seed must be a cluster node")];
            }
            let advertised =
                [("advertise", wiretap.relays[index]), ("peer-advertise", advertised_peers[index])];
            spec.arguments.extend(advertised.map(|(name, to)| format!("--{name}={to}")));
            wiretap.start_relay(wiretap.relays[index], spec.client_address, &wiretap.clients, None);
            wiretap.start_relay(
                advertised_peers[index],
                spec.peer_address,
                &wiretap.nodes[index],
                Some(index),
            );
            let peer_addresses = peer_addresses.clone();
            let sockets = Arc::clone(&sockets);
            wiretap.runtime.spawn(forward_datagrams(
                index,
                peer_addresses,
                sockets,
                wiretap.gossip.clone(),
            ));
        }
        wiretap
    }

    /// Listens on `from`, forwards each connection to `to`, and records the traffic in `capture`.
    /// If `node` is given, the relay can later be made to impersonate that node.
    fn start_relay(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        capture: &TrafficCapture,
        node: Option<usize>,
    ) {
        let listener = self.runtime.block_on(TcpListener::bind(from)).expect("a free port");
        let capture = capture.clone();
        let impostor_traffic = self.impostor_traffic.clone();
        // A relay for client connections never impersonates a node, so it subscribes to a channel
        // that never changes.
        let never = watch::Sender::default();
        let mut impostor = node.map_or(&never, |index| &self.impostors[index]).subscribe();
        self.runtime.spawn(async move {
            let _keep_alive = never;
            let mut open = JoinSet::new();
            loop {
                tokio::select! { biased;
                    _ = impostor.changed() => open = JoinSet::new(),
                    Ok((stream, _)) = listener.accept() => {
                        let acceptor = impostor.borrow().clone();
                        let capture = capture.clone();
                        let impostor_traffic = impostor_traffic.clone();
                        open.spawn(async move {
                            match acceptor {
                                Some(acceptor) => serve_as_impostor(stream, acceptor, impostor_traffic).await,
                                None => forward_connection(stream, to, capture).await,
                            }
                        });
                    }
                }
            }
        });
    }

    /// Routes all further client connections through the relays.
    pub(crate) fn route_clients_through_relays(&self, cluster: &mut Cluster) {
        for (node, relay) in cluster.nodes.iter_mut().zip(&self.relays) {
            node.spec.client_address = *relay;
        }
    }

    /// Makes the relay of `node` impersonate that node with the identity `impostor`, or ends the
    /// impersonation if `impostor` is `None`. Closes the relay's existing connections.
    pub(crate) fn set_impostor_identity(&self, node: usize, impostor: ImpostorIdentity) {
        self.impostors[node].send_replace(impostor);
    }

    /// Returns whether `text` appears in any captured traffic.
    fn captured_traffic_contains(&self, text: &str) -> bool {
        self.nodes.iter().chain([&self.clients, &self.gossip]).any(|capture| capture.contains(text))
    }
}

async fn forward_connection(client: TcpStream, to: SocketAddr, capture: TrafficCapture) {
    let Ok(server) = TcpStream::connect(to).await else { return };
    for stream in [&client, &server] {
        stream.set_nodelay(true).expect("a socket");
    }
    let (client_reader, client_writer) = client.into_split();
    let (server_reader, server_writer) = server.into_split();
    tokio::join!(
        copy_and_capture(client_reader, server_writer, &capture),
        copy_and_capture(server_reader, client_writer, &capture)
    );
}

async fn copy_and_capture(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    capture: &TrafficCapture,
) {
    let index = capture.start_buffer();
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        capture.append_to_buffer(index, &buffer[..length]);
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// Accepts a TLS connection with the certificate that the relay uses to impersonate a node, and
/// records what the peer sends.
async fn serve_as_impostor(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    impostor_traffic: TrafficCapture,
) {
    if let Ok(mut stream) = acceptor.accept(stream).await {
        let index = impostor_traffic.start_buffer();
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = stream.read(&mut buffer).await {
            impostor_traffic.append_to_buffer(index, &buffer[..length]);
        }
    }
}

/// Receives gossip datagrams at the relay of node `index`, records them, and forwards them to that
/// node. Each datagram is sent from the relay address of its original sender, because the node
/// knows the sender by that address.
async fn forward_datagrams(
    index: usize,
    nodes: Vec<SocketAddr>,
    sockets: Arc<[UdpSocket]>,
    capture: TrafficCapture,
) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let Ok((length, from)) = sockets[index].recv_from(&mut buffer).await else { continue };
        let Some(sender) = nodes.iter().position(|node| *node == from) else { continue };
        capture.append_to_buffer(capture.start_buffer(), &buffer[..length]);
        let _result = sockets[sender].send_to(&buffer[..length], nodes[index]).await;
    }
}

/// Sends an HTTP/1.1 request and returns the raw response, which is empty if the connection is
/// rejected.
pub(crate) async fn send_http_request<S>(mut stream: S, head: &str, body: &str) -> String
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let length = format!("content-length: {}", body.len());
    let lines = [head, "host: coterie-node", "connection: close", &length, "", body];
    let mut response = Vec::new();
    // Ignore I/O errors. If the node rejects the connection, even the write may fail, and the
    // caller then gets an empty response.
    let _result = stream.write_all(lines.join("\r\n").as_bytes()).await;
    let _result = stream.flush().await;
    let _result = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

const KEY: &str = "a-key-that-nobody-else-may-read";
const VALUE: &str = "a-value-that-nobody-else-may-read";

/// Writes a value to all replicas through one node, and reads it from all replicas through another.
fn write_and_read_through_different_nodes(
    cluster: &Cluster,
    wiretap: &Wiretap,
    ca: Option<&str>,
    token: &str,
) {
    let send = async |node: usize, head: &str, body: &str| {
        let to = cluster.nodes[node].spec.client_address;
        let head = format!("{head} HTTP/1.1\r\nauthorization: Bearer {token}");
        match ca {
            Some(ca) => send_http_request(connect_tls(to, ca, None).await, &head, body).await,
            None => {
                send_http_request(TcpStream::connect(to).await.expect("a node"), &head, body).await
            }
        }
    };
    let put = format!("PUT /kv/{KEY}?write_quorum=3");
    let value = format!("{{\"value\":\"{VALUE}\"}}");
    let written = wiretap.runtime.block_on(send(0, &put, &value));
    assert!(written.starts_with("HTTP/1.1 200"), "{written}");
    wait_until("another node knows the token", WAIT_TIMEOUT, || {
        let read = wiretap.runtime.block_on(send(1, &format!("GET /kv/{KEY}?read_quorum=3"), ""));
        if read.contains(VALUE) { Ok(()) } else { Err(read) }
    });
}

#[test]
fn insecure_cluster_traffic_is_readable() {
    let mut cluster = Cluster::prepare(3, &[]);
    let wiretap = Wiretap::install(&mut cluster);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    wiretap.route_clients_through_relays(&mut cluster);
    write_and_read_through_different_nodes(&cluster, &wiretap, None, "a-token");
    for text in ["a-token", KEY, VALUE] {
        assert!(wiretap.clients.contains(text), "{text}");
    }
    let others = |text: &str| wiretap.nodes.iter().any(|capture| capture.contains(text));
    assert!(others(KEY) && others(VALUE), "peer traffic bypassed the relays");
    let cluster_id = cluster.nodes[0].status().unwrap()["cluster_id"].as_str().unwrap().to_owned();
    assert!(wiretap.gossip.contains(&cluster_id), "gossip bypassed the relays");
}

#[test]
fn secure_cluster_leaks_no_secrets_on_network_or_disk() {
    let mut cluster = Cluster::prepare(3, &[]);
    let wiretap = Wiretap::install(&mut cluster);
    let mut cluster = start_prepared_cluster_securely(cluster);
    wiretap.route_clients_through_relays(&mut cluster);
    let bootstrap_node = &cluster.nodes[0];
    let login = run_with_node_certificate(
        bootstrap_node,
        bootstrap_node,
        &["token", "create", "admin", "--login"],
    )
    .1;
    let login = login.trim();
    let home = tempfile::tempdir().expect("a temporary directory");
    let admin = CliUser { home: home.path().to_owned(), cluster: &cluster };
    admin.run(login.strip_prefix("coterie ").expect("a command"));
    // Connect to a different node than the one used for the login. The CLI must recognize from this
    // node's certificate that the node belongs to the same cluster, and must use the saved login.
    let port = cluster.nodes[2].spec.client_address.port();
    wait_until("the node knows the new login", WAIT_TIMEOUT, || {
        match admin.try_run(&format!("--node localhost:{port} whoami"), "") {
            (0, stdout, _) if stdout.starts_with("admin") => Ok(()),
            failure => Err(failure),
        }
    });
    let credentials =
        fs::read_to_string(home.path().join("coterie/credentials.toml")).expect("a login");
    let token = credentials.split('"').find(|text| text.starts_with("coterie_")).expect("a token");
    let ca = bootstrap_node.spec.data_dir.join("keys/ca.pem").display().to_string();
    write_and_read_through_different_nodes(&cluster, &wiretap, Some(&ca), token);
    for secret in [KEY, VALUE, token, &extract_login_code(login)] {
        assert!(!wiretap.captured_traffic_contains(secret), "{secret}");
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    for secret in [token, &extract_login_code(login)] {
        assert_eq!(files_containing(cluster.root.path(), secret), [""; 0]);
    }
}
