//! Everything that travels between nodes and clients, heard by somebody on the way.
//!
//! Nodes tell each other and their clients the addresses of relays. These record what passes, and
//! one of them can pretend to be the node behind it.

use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::access::{Person, code_in};
use crate::encryption::files_with;
use crate::enrolment::{by_owner, start_secure};
use crate::harness::{Cluster, NodeProcess, PATIENCE, free_address, wait_until};
use crate::tls::connect;

/// One direction of each connection, and each datagram, by itself.
#[derive(Clone, Default)]
pub(crate) struct Record(Arc<Mutex<Vec<Vec<u8>>>>);

impl Record {
    fn begin(&self) -> usize {
        let mut all = self.0.lock().expect("nobody panics with it");
        all.push(Vec::new());
        all.len() - 1
    }

    fn add(&self, at: usize, bytes: &[u8]) {
        self.0.lock().expect("nobody panics with it")[at].extend(bytes);
    }

    /// The first that is like this.
    pub(crate) fn find(&self, is_it: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
        let all = self.0.lock().expect("nobody panics with it");
        all.iter().find(|bytes| is_it(bytes)).cloned()
    }

    fn has(&self, text: &str) -> bool {
        self.find(|bytes| bytes.windows(text.len()).any(|it| it == text.as_bytes())).is_some()
    }
}

/// An identity that is shown instead of a node's, if any.
type Impostor = Option<TlsAcceptor>;

/// The relays around a cluster, and what they have heard.
pub(crate) struct Wire {
    pub(crate) runtime: Runtime,
    /// Where clients reach each node.
    relays: Vec<SocketAddr>,
    impostors: Vec<watch::Sender<Impostor>>,
    clients: Record,
    /// The connections to each node that others have made.
    pub(crate) nodes: Vec<Record>,
    gossip: Record,
    /// What was said to an impostor.
    pub(crate) confided: Record,
}

impl Wire {
    /// Has nodes, which were not started yet, tell others the addresses of relays.
    pub(crate) fn around(cluster: &mut Cluster) -> Wire {
        let runtime = Runtime::new().expect("a runtime");
        let own: Vec<SocketAddr> = cluster.nodes.iter().map(|it| it.spec.peer_address).collect();
        let known: Vec<SocketAddr> = own.iter().map(|_| free_address()).collect();
        let relays: Vec<SocketAddr> = own.iter().map(|_| free_address()).collect();
        let (clients, gossip, confided) = Default::default();
        let nodes: Vec<Record> = own.iter().map(|_| Record::default()).collect();
        let impostors = own.iter().map(|_| watch::Sender::default()).collect();
        let wire = Wire { runtime, relays, impostors, clients, nodes, gossip, confided };
        let sockets = known.iter().map(|at| wire.runtime.block_on(UdpSocket::bind(at)));
        let sockets: Arc<[UdpSocket]> = sockets.map(|it| it.expect("a free port")).collect();
        for (at, NodeProcess { spec, .. }) in cluster.nodes.iter_mut().enumerate() {
            for seed in &mut spec.seeds {
                *seed = known[own.iter().position(|it| it == seed).expect("one of them")];
            }
            let advertised = [("advertise", wire.relays[at]), ("peer-advertise", known[at])];
            spec.arguments.extend(advertised.map(|(name, to)| format!("--{name}={to}")));
            wire.relay((wire.relays[at], spec.client_address), &wire.clients, None);
            wire.relay((known[at], spec.peer_address), &wire.nodes[at], Some(at));
            let own = own.clone();
            let sockets = Arc::clone(&sockets);
            wire.runtime.spawn(pass_datagrams(at, own, sockets, wire.gossip.clone()));
        }
        wire
    }

    /// Passes connections from one address on to another.
    fn relay(&self, (from, to): (SocketAddr, SocketAddr), record: &Record, node: Option<usize>) {
        let listener = self.runtime.block_on(TcpListener::bind(from)).expect("a free port");
        let record = record.clone();
        let confided = self.confided.clone();
        // Nobody takes the place of a node for its clients.
        let never = watch::Sender::default();
        let mut impostor = node.map_or(&never, |at| &self.impostors[at]).subscribe();
        self.runtime.spawn(async move {
            let _kept = never;
            let mut open = JoinSet::new();
            loop {
                tokio::select! { biased;
                    _ = impostor.changed() => open = JoinSet::new(),
                    Ok((stream, _)) = listener.accept() => {
                        let acceptor = impostor.borrow().clone();
                        let record = record.clone();
                        let confided = confided.clone();
                        open.spawn(async move {
                            match acceptor {
                                Some(acceptor) => deceive(stream, acceptor, confided).await,
                                None => pass(stream, to, record).await,
                            }
                        });
                    }
                }
            }
        });
    }

    /// Leads all further clients of these nodes to the relays.
    pub(crate) fn lead_clients(&self, cluster: &mut Cluster) {
        for (node, relay) in cluster.nodes.iter_mut().zip(&self.relays) {
            node.spec.client_address = *relay;
        }
    }

    /// Has somebody with this identity take the place of a node for the others, or leave it again.
    /// Connections that stand end.
    pub(crate) fn pose_as(&self, node: usize, impostor: Impostor) {
        self.impostors[node].send_replace(impostor);
    }

    /// Whether a text has passed anywhere.
    fn has(&self, text: &str) -> bool {
        self.nodes.iter().chain([&self.clients, &self.gossip]).any(|record| record.has(text))
    }
}

async fn pass(near: TcpStream, to: SocketAddr, record: Record) {
    let Ok(far) = TcpStream::connect(to).await else { return };
    for stream in [&near, &far] {
        stream.set_nodelay(true).expect("a socket");
    }
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    tokio::join!(copy(near_in, far_out, &record), copy(far_in, near_out, &record));
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, record: &Record) {
    let at = record.begin();
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        record.add(at, &buffer[..length]);
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// Shows a certificate to somebody who looks for a node, and records what it is told.
async fn deceive(stream: TcpStream, acceptor: TlsAcceptor, confided: Record) {
    if let Ok(mut stream) = acceptor.accept(stream).await {
        let at = confided.begin();
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = stream.read(&mut buffer).await {
            confided.add(at, &buffer[..length]);
        }
    }
}

/// Passes on what comes for a node, from the address by which the node knows the sender.
async fn pass_datagrams(
    at: usize,
    nodes: Vec<SocketAddr>,
    sockets: Arc<[UdpSocket]>,
    record: Record,
) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let Ok((length, from)) = sockets[at].recv_from(&mut buffer).await else { continue };
        let Some(sender) = nodes.iter().position(|node| *node == from) else { continue };
        record.add(record.begin(), &buffer[..length]);
        let _lost = sockets[sender].send_to(&buffer[..length], nodes[at]).await;
    }
}

/// Makes a request of HTTP/1.1; the answer is empty if the sender is not let in.
pub(crate) async fn ask<S>(mut stream: S, head: &str, body: &str) -> String
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let length = format!("content-length: {}", body.len());
    let lines = [head, "host: coterie-node", "connection: close", &length, "", body];
    let mut answer = Vec::new();
    // Whoever is refused may hear of it while it writes.
    let _refused = stream.write_all(lines.join("\r\n").as_bytes()).await;
    let _refused = stream.flush().await;
    let _refused = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

const KEY: &str = "a-key-that-nobody-else-may-read";
const VALUE: &str = "a-value-that-nobody-else-may-read";

/// Has a client write a value to all nodes, and read it from all by way of another.
fn write_and_read(cluster: &Cluster, wire: &Wire, ca: Option<&str>, token: &str) {
    let send = async |node: usize, head: &str, body: &str| {
        let to = cluster.nodes[node].spec.client_address;
        let head = format!("{head} HTTP/1.1\r\nauthorization: Bearer {token}");
        match ca {
            Some(ca) => ask(connect(to, ca, None).await, &head, body).await,
            None => ask(TcpStream::connect(to).await.expect("a node"), &head, body).await,
        }
    };
    let put = format!("PUT /kv/{KEY}?w=3");
    let value = format!("{{\"value\":\"{VALUE}\"}}");
    let written = wire.runtime.block_on(send(0, &put, &value));
    assert!(written.starts_with("HTTP/1.1 200"), "{written}");
    wait_until("another node has heard of the token", PATIENCE, || {
        let read = wire.runtime.block_on(send(1, &format!("GET /kv/{KEY}?r=3"), ""));
        if read.contains(VALUE) { Ok(()) } else { Err(read) }
    });
}

#[test]
fn a_relay_hears_everything_in_an_open_cluster() {
    let mut cluster = Cluster::prepare(3, &[]);
    let wire = Wire::around(&mut cluster);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_formed();
    wire.lead_clients(&mut cluster);
    write_and_read(&cluster, &wire, None, "a-token");
    for text in ["a-token", KEY, VALUE] {
        assert!(wire.clients.has(text), "{text}");
    }
    let others = |text: &str| wire.nodes.iter().any(|record| record.has(text));
    assert!(others(KEY) && others(VALUE), "nodes go round the relays");
    assert!(wire.gossip.has(&cluster.nodes[0].node_id()), "gossip goes round the relays");
}

#[test]
fn a_relay_hears_no_secret_in_a_secure_cluster_and_no_file_has_one() {
    let mut cluster = Cluster::prepare(3, &[]);
    let wire = Wire::around(&mut cluster);
    let mut cluster = start_secure(cluster);
    wire.lead_clients(&mut cluster);
    let founder = &cluster.nodes[0];
    let login = by_owner(founder, founder, &["token", "create", "admin", "--login"]).1;
    let login = login.trim();
    let home = tempfile::tempdir().expect("a temporary directory");
    let admin = Person { home: home.path().to_owned(), cluster: &cluster };
    admin.run(login.strip_prefix("coterie ").expect("a command"));
    // A node that the login does not name shows whose it is.
    let port = cluster.nodes[2].spec.client_address.port();
    wait_until("it knows the new login", PATIENCE, || {
        match admin.try_to(&format!("--node localhost:{port} whoami"), "") {
            (0, told, _) if told.starts_with("admin") => Ok(()),
            refused => Err(refused),
        }
    });
    let kept = fs::read_to_string(home.path().join("coterie/credentials.toml")).expect("a login");
    let token = kept.split('"').find(|text| text.starts_with("coterie_")).expect("a token");
    let ca = founder.spec.data_dir.join("keys/ca.pem").display().to_string();
    write_and_read(&cluster, &wire, Some(&ca), token);
    for secret in [KEY, VALUE, token, &code_in(login)] {
        assert!(!wire.has(secret), "{secret}");
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    for secret in [token, &code_in(login)] {
        assert_eq!(files_with(cluster.root.path(), secret), [""; 0]);
    }
}
