//! Attacks on the port where the nodes of a secure cluster meet, while an honest client works.

use std::fs;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll};

use coterie::proto::cluster::peer_client::PeerClient;
use coterie::proto::cluster::{EnrolRequest, Frame, Hello, IntroduceRequest, Read};
use coterie::protocol::access::join_token::JoinToken;
use coterie::protocol::compatibility::ProtocolVersion;
use hyper_util::rt::TokioIo;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::codegen::{Service, http::Uri};
use tonic::transport::{Channel, Endpoint};

use crate::access::Way;
use crate::access::calls::grpc;
use crate::certify::{DAY, since_1970};
use crate::enrolment::{
    by_owner, certify, goes_on, join_token, keep_writing, names_of, start_secure,
};
use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_until};
use crate::tls::{acceptor, connect, sign};
use crate::wire::{Wire, ask};

/// The text of a file, which is below the cluster's folder.
fn read(cluster: &Cluster, file: &str) -> String {
    fs::read_to_string(cluster.root.path().join(file)).expect("a file")
}

#[test]
fn only_nodes_are_let_in_where_nodes_meet_and_clients_notice_nothing() {
    let mut cluster = Cluster::prepare(3, &[]);
    let log = format!("--audit-log={}", cluster.root.path().join("audit").display());
    cluster.nodes[0].spec.arguments.push(log);
    let wire = Wire::around(&mut cluster);
    let cluster = start_secure(cluster);
    let founder = &cluster.nodes[0];
    // The others dial the node with the highest id.
    let dialled = (0..3).max_by_key(|at| names_of(&cluster.nodes[*at])).expect("three nodes");
    let written = keep_writing(&wire.runtime, &cluster, &cluster.nodes[(dialled + 1) % 3]);

    sign(&cluster);
    let foreign = read(&cluster, "cert") + &read(&cluster, "key");
    let yesterday = since_1970() - DAY;
    let tomorrow = since_1970() + DAY;
    let of_node = read(&cluster, "n2/keys/node.pem");
    let ended = certify(founder, Some(&of_node), names_of(&cluster.nodes[1]), yesterday);
    let of_user = certify(founder, None, vec!["admin".to_owned()], tomorrow);
    let ca = founder.spec.data_dir.join("keys/ca.pem").display().to_string();
    let answer = |own: Option<&str>| {
        wire.runtime.block_on(async {
            let stream = connect(founder.spec.peer_address, &ca, own).await;
            ask(stream, "GET / HTTP/1.1", "").await
        })
    };
    assert!(answer(Some(&of_node)).contains("this port is for other nodes"));
    for (own, shown) in [
        (None, "nothing"),
        (Some(&*foreign), "a certificate of another authority"),
        (Some(&*ended), "a node's certificate that has ended"),
        (Some(&*of_user), "a user's certificate"),
    ] {
        assert_eq!(answer(own), "", "to one who shows {shown}");
    }
    replay(&wire, founder);
    let second = &cluster.nodes[1];
    assert_eq!(by_owner(second, founder, &["token", "create", "admin"]).0, 0);
    let names = names_of(second);
    let id = names[0].split('.').next().expect("an id");
    wait_until("all have their lines", PATIENCE, || {
        let log = read(&cluster, "audit");
        let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let lines: Vec<Value> = lines.collect();
        let count = |is_it: &dyn Fn(&Value) -> bool| lines.iter().filter(|it| is_it(it)).count();
        let refused = count(&|it| it["event"] == "connect_peer" && it["outcome"] == "refused");
        let enrolled = count(&|it| {
            let is_known = it["request"]["join_token"].is_string() && it["address"].is_string();
            it["event"] == "Enrol" && it["outcome"] == "done" && is_known
        });
        let by_node = count(&|it| it["user"] == format!("node {id}"));
        if refused < 5 || enrolled < 2 || by_node < 1 { Err(log) } else { Ok(()) }
    });
    assert!(founder.log().contains("a connection was not let in"), "{}", founder.log());
    goes_on(&written);
    take_the_place_of(dialled, &foreign, &wire, &cluster, &written);
    // The client ends before the nodes do.
    drop(wire);
}

/// Sends a node again what another has once sent it.
fn replay(wire: &Wire, node: &NodeProcess) {
    // A handshake that begins with a ClientHello (RFC 8446, sections 4 and 5.1).
    let is_dialled = |bytes: &[u8]| bytes.first() == Some(&0x16) && bytes.get(5) == Some(&1);
    let sent = wire.nodes[0].find(is_dialled).expect("others have asked the founder");
    wire.runtime.block_on(async {
        let mut stream = TcpStream::connect(node.spec.peer_address).await.expect("a node");
        let _refused = stream.write_all(&sent).await;
        let _refused = stream.read_to_end(&mut Vec::new()).await;
    });
}

/// Has a stranger answer those who dial a node. They must tell it nothing.
fn take_the_place_of(
    node: usize,
    identity: &str,
    wire: &Wire,
    cluster: &Cluster,
    written: &AtomicUsize,
) {
    wire.pose_as(node, Some(acceptor(identity)));
    let others = [(node + 1) % 3, (node + 2) % 3].map(|at| &cluster.nodes[at]);
    for other in others {
        wait_until("the others see through it", PATIENCE, || {
            let log = other.log();
            let told = ["cannot reach peer", "invalid peer certificate"];
            match log.lines().any(|line| told.iter().all(|text| line.contains(text))) {
                true => Ok(()),
                false => Err(log),
            }
        });
    }
    goes_on(written);
    assert_eq!(wire.confided.find(|_| true), None, "somebody has trusted a stranger");
    wire.pose_as(node, None);
    wait_until("the nodes meet again", PATIENCE, || {
        match by_owner(others[0], others[0], &["put", "k", "v", "-w", "3"]) {
            (0, ..) => Ok(()),
            refused => Err(refused),
        }
    });
}

/// Hands out the one connection that there is.
struct Connected(Option<TlsStream<TcpStream>>);

impl Service<Uri> for Connected {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _to: Uri) -> Self::Future {
        let stream = self.0.take().map(TokioIo::new);
        ready(stream.ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

/// Speaks to a node as other nodes do, and shows an identity if one is given.
async fn peer(to: SocketAddr, ca: &str, own: Option<&str>) -> PeerClient<Channel> {
    let stream = connect(to, ca, own).await;
    let node = Endpoint::from_static("http://coterie-node");
    let channel = node.connect_with_connector(Connected(Some(stream))).await.expect("HTTP/2");
    PeerClient::new(channel)
}

/// Gets a stranger a certificate by a join token; it with its private key, or why there is none.
async fn enrol(node: &NodeProcess, ca: &str, id: u64, token: &str) -> Result<String, Code> {
    let token: JoinToken = token.parse().expect("a token");
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let public_key = key.public_key_raw().to_vec().into();
    let secret = token.secret.to_vec().into();
    let request = EnrolRequest { node_id: id, public_key, addresses: Vec::new(), secret };
    let mut peer = peer(node.spec.client_address, ca, None).await;
    let reply = peer.enrol(request).await.map_err(|refusal| refusal.code())?;
    Ok(key.serialize_pem() + &reply.into_inner().certificate)
}

#[test]
fn join_tokens_end_with_whoever_has_made_them_and_with_every_removal() {
    let mut cluster = start_secure(Cluster::prepare(3, &["--partitions=8"]));
    let path = |name: &str| cluster.root.path().join(name).display().to_string();
    // The removal of a voter brings about another authority.
    let ca = path("former-ca");
    let token_file = path("token");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let [founder, _, third] = &cluster.nodes[..] else { panic!("three nodes") };
    fs::copy(founder.spec.data_dir.join("keys/ca.pem"), &ca).expect("copied");
    let run = |command: &[&str]| {
        let (code, out, said) = by_owner(founder, founder, command);
        assert_eq!(code, 0, "{command:?}: {said}");
        out
    };
    let enters = |id, token: &str| runtime.block_on(enrol(founder, &ca, id, token));
    let ended = Err(Code::FailedPrecondition);

    run(&["user", "create", "eve", "--role", "admin"]);
    fs::write(&token_file, run(&["token", "create", "eve"])).expect("written");
    let as_eve: [&str; 6] = ["--ca", &ca, "--token-file", &token_file, "cluster", "token"];
    let of_eve = coterie(founder, &as_eve).1;
    assert!(enters(11, &of_eve).is_ok());
    run(&["user", "drop", "eve"]);
    assert_eq!(enters(12, &of_eve), ended);

    let dropped = join_token(&cluster, "9");
    let list = run(&["token", "list"]);
    let line = list.lines().find(|line| line.contains("join token for 9 more nodes"));
    let id = line.and_then(|line| line.split(' ').next()).expect("a join token");
    run(&["token", "drop", id]);
    assert_eq!(enters(13, &dropped), ended);

    let of_third = by_owner(third, founder, &["cluster", "token"]).1;
    let of_founder = join_token(&cluster, "9");
    let stranger = enters(14, &of_founder).expect("a certificate");
    cluster.nodes[2].terminate();
    let founder = &cluster.nodes[0];
    let wait_let_in = |expected: bool| {
        let introduced = || {
            runtime.block_on(async {
                let mut peer = peer(founder.spec.peer_address, &ca, Some(&stranger)).await;
                peer.introduce(IntroduceRequest::default()).await.is_ok()
            })
        };
        wait_until("a node with a certificate may join, or not", PATIENCE, || {
            if introduced() == expected { Ok(()) } else { Err(!expected) }
        });
    };
    wait_let_in(true);
    let removed = by_owner(founder, founder, &["cluster", "remove", "n3", "--force"]);
    assert!(removed.0 == 0 && removed.2.contains("coterie token list"), "{removed:?}");
    for token in [of_third, of_founder] {
        assert_eq!(runtime.block_on(enrol(founder, &ca, 15, &token)), ended);
    }
    wait_let_in(false);
}

#[test]
fn a_node_that_has_a_certificate_and_never_joins_reads_nothing() {
    let cluster = start_secure(Cluster::prepare(1, &["--partitions=8"]));
    let founder = &cluster.nodes[0];
    let put = by_owner(founder, founder, &["put", "k", "v"]);
    assert_eq!(put.0, 0, "{put:?}");
    let names = names_of(founder);
    let id = |part: &str| u64::from_str_radix(part, 16).expect("an id");
    let (addressee, of_cluster) = names[0].split_once('.').expect("a node's name");
    let addressee = id(addressee);
    let cluster_id = id(&of_cluster[..16]);
    let own = vec![format!("{:016x}.{cluster_id:016x}.coterie-node", 1), names[1].clone()];
    let own = certify(founder, None, own, since_1970() + DAY);
    let ca = founder.spec.data_dir.join("keys/ca.pem").display().to_string();
    let hello = Hello {
        protocol_version: ProtocolVersion::NEWEST.0,
        cluster_id,
        node_id: 1,
        partitions: 8,
        addressee,
        ..Hello::default()
    };
    let key = "k".into();
    let epoch = u64::MAX;
    let read = Read { request: 1, key, time_left_us: 1_000_000, epoch, ..Read::default() };
    let said = [
        Frame { hello: Some(hello), ..Frame::default() },
        Frame { reads: vec![read], ..Frame::default() },
    ];
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let answer = runtime.block_on(async {
        let mut peer = peer(founder.spec.peer_address, &ca, Some(&own)).await;
        let said = tokio_stream::iter(said).chain(tokio_stream::pending());
        let heard = peer.exchange(said).await.expect("a stream");
        let mut heard = heard.into_inner();
        loop {
            let frame = heard.message().await.expect("a stream").expect("an answer");
            if let Some(answer) = frame.read_replies.into_iter().next() {
                break answer;
            }
        }
    });
    assert!(answer.refusal != 0 && answer.value.is_empty(), "{answer:?}");
    let log = founder.log();
    assert!(log.contains("a node that is no member was refused"), "{log}");
    // With the authority's key, anybody can sign a certificate that names no node.
    let nameless = certify(founder, None, vec!["coterie-node".to_owned()], since_1970() + DAY);
    let told = runtime.block_on(async {
        let mut peer = peer(founder.spec.peer_address, &ca, Some(&nameless)).await;
        peer.introduce(IntroduceRequest::default()).await
    });
    assert_eq!(told.expect_err("a stranger").code(), Code::PermissionDenied);
}

#[test]
fn a_key_that_is_none_gets_no_certificate_and_uses_no_join_token_up() {
    let cluster = start_secure(Cluster::prepare(1, &[]));
    let founder = &cluster.nodes[0];
    let token: JoinToken = join_token(&cluster, "1").parse().expect("a token");
    let ca = founder.spec.data_dir.join("keys/ca.pem").display().to_string();
    let request = |public_key: &[u8]| {
        let public_key = public_key.to_vec().into();
        let secret = token.secret.to_vec().into();
        let request = EnrolRequest { node_id: 7, public_key, addresses: Vec::new(), secret };
        grpc("coterie.cluster.v1.Peer/Enrol", &request, "")
    };
    let sound = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut way = Way::open(founder, &ca).await;
        // FAILED_PRECONDITION, and OK.
        assert_eq!(way.status(&request(&[4; 65])).await, "9");
        assert_eq!(way.status(&request(sound.public_key_raw())).await, "0");
    });
}
