//! Attacks on the peer port of a secure cluster, while a legitimate client keeps writing.

use std::fs;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll};

use coterie_core::cluster::access::join_token::JoinToken;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::message::{Message, Read, ReadMode, RequestId};
use coterie_core::types::{Epoch, KeyspaceId};
use coterie_net::codec::{self, FrameEncoder};
use coterie_net::proto::peer_client::PeerClient;
use coterie_net::proto::{EnrollRequest, Frame, Hello, IntroduceRequest, MAGIC};
use coterie_test_support::certificates::{DAY, unix_time};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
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

use crate::access::RawConnection;
use crate::access::calls::grpc;
use crate::enrollment::{
    certificate_names, create_join_token, run_with_node_certificate, sign_with_cluster_ca,
    start_prepared_cluster_securely, start_writer, wait_for_more_writes,
};
use crate::tls::{build_tls_acceptor, connect_tls, create_certificates};
use crate::wiretap::{Wiretap, send_http_request};

/// Reads a file relative to the cluster's root directory.
fn read_cluster_file(cluster: &Cluster, file: &str) -> String {
    fs::read_to_string(cluster.root.path().join(file)).expect("a file")
}

#[test]
fn peer_port_rejects_attackers_without_affecting_clients() {
    let mut cluster = Cluster::prepare(3, &[]);
    let log = format!("--audit-log={}", cluster.root.path().join("audit").display());
    cluster.nodes[0].spec.arguments.push(log);
    let wire = Wiretap::install(&mut cluster);
    let cluster = start_prepared_cluster_securely(cluster);
    let bootstrap_node = &cluster.nodes[0];
    // Impersonate the node with the highest ID. Of any two nodes, the one with the lower ID opens
    // the connection, so both other nodes will connect to the impostor.
    let dialed =
        (0..3).max_by_key(|index| certificate_names(&cluster.nodes[*index])).expect("three nodes");
    let written = start_writer(&wire.runtime, &cluster, &cluster.nodes[(dialed + 1) % 3]);

    // Connect with a valid node certificate, and then with each kind of invalid certificate. Only
    // the valid certificate gets a response.
    create_certificates(&cluster);
    let foreign = read_cluster_file(&cluster, "cert") + &read_cluster_file(&cluster, "key");
    let yesterday = unix_time() - DAY;
    let tomorrow = unix_time() + DAY;
    let node_identity = read_cluster_file(&cluster, "n2/keys/node.pem");
    let expired = sign_with_cluster_ca(
        bootstrap_node,
        Some(&node_identity),
        certificate_names(&cluster.nodes[1]),
        yesterday,
    );
    let user_identity =
        sign_with_cluster_ca(bootstrap_node, None, vec!["admin".to_owned()], tomorrow);
    let ca = bootstrap_node.spec.data_dir.join("keys/ca.pem").display().to_string();
    let response = |identity: Option<&str>| {
        wire.runtime.block_on(async {
            let stream = connect_tls(bootstrap_node.spec.peer_address, &ca, identity).await;
            send_http_request(stream, "GET / HTTP/1.1", "").await
        })
    };
    assert!(response(Some(&node_identity)).contains("this port is for peer traffic"));
    for (identity, description) in [
        (None, "no certificate"),
        (Some(&*foreign), "a certificate from another CA"),
        (Some(&*expired), "an expired node certificate"),
        (Some(&*user_identity), "a user certificate"),
    ] {
        assert_eq!(response(identity), "", "the node responded to a client with {description}");
    }
    replay_tls_connection(&wire, bootstrap_node);
    // Run a command with a node's certificate. The audit log must record that command and the
    // rejected connections above. It must also record each joining node's certificate request
    // (enrollment).
    let second = &cluster.nodes[1];
    assert_eq!(
        run_with_node_certificate(second, bootstrap_node, &["token", "create", "admin"]).0,
        0
    );
    let names = certificate_names(second);
    let id = names[0].split('.').next().expect("an id");
    wait_until("the audit log has all events", WAIT_TIMEOUT, || {
        let log = read_cluster_file(&cluster, "audit");
        let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let lines: Vec<Value> = lines.collect();
        let count = |predicate: &dyn Fn(&Value) -> bool| {
            lines.iter().filter(|event| predicate(event)).count()
        };
        let rejected =
            count(&|event| event["event"] == "connect_peer" && event["outcome"] == "rejected");
        let enrolled = count(&|event| {
            let is_known =
                event["request"]["join_token"].is_string() && event["address"].is_string();
            event["event"] == "Enroll" && event["outcome"] == "done" && is_known
        });
        let by_node = count(&|event| event["user"] == format!("node {id}"));
        if rejected < 5 || enrolled < 2 || by_node < 1 { Err(log) } else { Ok(()) }
    });
    assert!(
        bootstrap_node.read_log().contains("rejected a TLS connection"),
        "{}",
        bootstrap_node.read_log()
    );
    wait_for_more_writes(&written);
    check_impersonator_receives_no_data(dialed, &foreign, &wire, &cluster, &written);
    // Stop the background writer, which runs on the wiretap's runtime, before the nodes shut down.
    drop(wire);
}

/// Replays to `node` the recorded bytes of an earlier TLS connection from one of its peers.
fn replay_tls_connection(wire: &Wiretap, node: &NodeProcess) {
    // Matches a handshake that starts with a ClientHello (RFC 8446, sections 4 and 5.1).
    let is_client_hello = |bytes: &[u8]| bytes.first() == Some(&0x16) && bytes.get(5) == Some(&1);
    let sent =
        wire.nodes[0].find_buffer(is_client_hello).expect("a peer has dialed the bootstrap node");
    wire.runtime.block_on(async {
        let mut stream = TcpStream::connect(node.spec.peer_address).await.expect("a node");
        let _ignored = stream.write_all(&sent).await;
        let _ignored = stream.read_to_end(&mut Vec::new()).await;
    });
}

/// Impersonates a node using a certificate from another CA, and checks that the node's peers send
/// no data to the impostor.
fn check_impersonator_receives_no_data(
    node: usize,
    identity: &str,
    wire: &Wiretap,
    cluster: &Cluster,
    written: &AtomicUsize,
) {
    wire.set_impostor_identity(node, Some(build_tls_acceptor(identity)));
    let others = [(node + 1) % 3, (node + 2) % 3].map(|index| &cluster.nodes[index]);
    for other in others {
        wait_until("the peers reject the impostor", WAIT_TIMEOUT, || {
            let log = other.read_log();
            let expected = ["cannot reach peer", "invalid peer certificate"];
            match log.lines().any(|line| expected.iter().all(|text| line.contains(text))) {
                true => Ok(()),
                false => Err(log),
            }
        });
    }
    wait_for_more_writes(written);
    assert_eq!(
        wire.impostor_traffic.find_buffer(|_| true),
        None,
        "a node sent data to the impostor"
    );
    wire.set_impostor_identity(node, None);
    wait_until("the nodes reconnect", WAIT_TIMEOUT, || {
        match run_with_node_certificate(others[0], others[0], &["put", "k", "v", "-w", "3"]) {
            (0, ..) => Ok(()),
            rejected => Err(rejected),
        }
    });
}

/// A connector that returns one existing connection.
struct SingleConnection(Option<TlsStream<TcpStream>>);

impl Service<Uri> for SingleConnection {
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

/// Connects to a node as a peer, with an optional client certificate.
async fn connect_as_peer(to: SocketAddr, ca: &str, identity: Option<&str>) -> PeerClient<Channel> {
    let stream = connect_tls(to, ca, identity).await;
    let node = Endpoint::from_static("http://coterie-node");
    let channel =
        node.connect_with_connector(SingleConnection(Some(stream))).await.expect("HTTP/2");
    PeerClient::new(channel)
}

/// Requests a certificate for a new node with a join token. Returns the node's private key and
/// certificate as one PEM string, or the gRPC error code.
async fn enroll_with_join_token(
    node: &NodeProcess,
    ca: &str,
    id: u64,
    token: &str,
) -> Result<String, Code> {
    let token: JoinToken = token.parse().expect("a token");
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let public_key = key.public_key_raw().to_vec().into();
    let secret = token.secret.to_vec().into();
    let request = EnrollRequest { node_id: id, public_key, secret, ..EnrollRequest::default() };
    let mut peer = connect_as_peer(node.spec.client_address, ca, None).await;
    let reply = peer.enroll(request).await.map_err(|status| status.code())?;
    Ok(key.serialize_pem() + &reply.into_inner().certificate)
}

#[test]
fn join_tokens_are_revoked_with_their_creator_and_on_node_removal() {
    let mut cluster = start_prepared_cluster_securely(Cluster::prepare(3, &["--partitions=8"]));
    let path = |name: &str| cluster.root.path().join(name).display().to_string();
    // A rotation rewrites the CA file. Copy the original CA certificate, so that the test's clients
    // can use the same file throughout.
    let ca = path("former-ca");
    let token_file = path("token");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let [bootstrap_node, _, third] = &cluster.nodes[..] else { panic!("three nodes") };
    fs::copy(bootstrap_node.spec.data_dir.join("keys/ca.pem"), &ca).expect("copied");
    let run = |command: &[&str]| {
        let (code, out, stderr) =
            run_with_node_certificate(bootstrap_node, bootstrap_node, command);
        assert_eq!(code, 0, "{command:?}: {stderr}");
        out
    };
    let try_enroll =
        |id, token: &str| runtime.block_on(enroll_with_join_token(bootstrap_node, &ca, id, token));
    let revoked = Err(Code::FailedPrecondition);

    // Dropping a user revokes the join tokens that the user created.
    run(&["user", "create", "eve", "--role", "admin"]);
    fs::write(&token_file, run(&["token", "create", "eve"])).expect("written");
    let as_eve: [&str; 7] = ["--ca", &ca, "--token-file", &token_file, "token", "create", "--join"];
    let eve_token = run_coterie_cli(bootstrap_node, &as_eve).1;
    assert!(try_enroll(11, &eve_token).is_ok());
    run(&["user", "drop", "eve"]);
    assert_eq!(try_enroll(12, &eve_token), revoked);
    let (code, _, error) =
        run_with_node_certificate(bootstrap_node, bootstrap_node, &["token", "list", "nobody"]);
    assert!(code == 3 && error.contains("`coterie user list`"), "{code}: {error}");

    // A token can be revoked explicitly.
    let dropped = create_join_token(&cluster, "9");
    let list = run(&["token", "list"]);
    let line = list.lines().find(|line| line.contains("join token for 9 more nodes"));
    let id = line.and_then(|line| line.split(' ').next()).expect("a join token");
    run(&["token", "drop", id]);
    assert_eq!(try_enroll(13, &dropped), revoked);

    // Removing a node revokes all join tokens. It also revokes the certificate of any node that has
    // enrolled but not yet joined.
    let third_token =
        run_with_node_certificate(third, bootstrap_node, &["token", "create", "--join"]).1;
    let bootstrap_token = create_join_token(&cluster, "9");
    let enrolled_identity = try_enroll(14, &bootstrap_token).expect("a certificate");
    cluster.nodes[2].terminate();
    let bootstrap_node = &cluster.nodes[0];
    let wait_accepted = |expected: bool| {
        let introduced = || {
            runtime.block_on(async {
                let mut peer = connect_as_peer(
                    bootstrap_node.spec.peer_address,
                    &ca,
                    Some(&enrolled_identity),
                )
                .await;
                peer.introduce(IntroduceRequest::default()).await.is_ok()
            })
        };
        wait_until("the enrolled node is accepted or rejected as expected", WAIT_TIMEOUT, || {
            if introduced() == expected { Ok(()) } else { Err(!expected) }
        });
    };
    wait_accepted(true);
    let removed = run_with_node_certificate(
        bootstrap_node,
        bootstrap_node,
        &["cluster", "remove", "n3", "--force"],
    );
    assert!(removed.0 == 0 && removed.2.contains("coterie token list"), "{removed:?}");
    for token in [third_token, bootstrap_token] {
        assert_eq!(
            runtime.block_on(enroll_with_join_token(bootstrap_node, &ca, 15, &token)),
            revoked
        );
    }
    wait_accepted(false);
}

#[test]
fn enrolled_non_member_cannot_read() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=8"]));
    let bootstrap_node = &cluster.nodes[0];
    let put = run_with_node_certificate(bootstrap_node, bootstrap_node, &["put", "k", "v"]);
    assert_eq!(put.0, 0, "{put:?}");
    let names = certificate_names(bootstrap_node);
    let id = |part: &str| u64::from_str_radix(part, 16).expect("an id");
    let (addressee, cluster_part) = names[0].split_once('.').expect("a node's name");
    let addressee = id(addressee);
    let cluster_id = id(&cluster_part[..16]);
    let identity = vec![format!("{:016x}.{cluster_id:016x}.coterie-node", 1), names[1].clone()];
    let identity = sign_with_cluster_ca(bootstrap_node, None, identity, unix_time() + DAY);
    let ca = bootstrap_node.spec.data_dir.join("keys/ca.pem").display().to_string();
    let hello = Hello {
        magic: MAGIC,
        is_after_rc1: true,
        protocol_version: ProtocolVersion::NEWEST.0,
        protocol_version_newest: ProtocolVersion::NEWEST.0,
        cluster_id,
        node_id: 1,
        partitions: 8,
        addressee,
        ..Hello::default()
    };
    let read = Read {
        request: RequestId(1),
        keyspace: KeyspaceId::DEFAULT,
        key: "k".into(),
        mode: ReadMode::Value,
        epoch: Epoch(u64::MAX),
        floor: Default::default(),
        time_left: std::time::Duration::from_secs(1),
    };
    let frames = [
        Frame { hello: Some(hello), ..Frame::default() },
        FrameEncoder::default().encode(&[Message::Read(read)]),
    ];
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let response = runtime.block_on(async {
        let mut peer =
            connect_as_peer(bootstrap_node.spec.peer_address, &ca, Some(&identity)).await;
        let frames = tokio_stream::iter(frames).chain(tokio_stream::pending());
        let replies = peer.exchange(frames).await.expect("a stream");
        let mut replies = replies.into_inner();
        loop {
            let frame = replies.message().await.expect("a stream").expect("a read reply");
            if frame.hello.is_some() {
                continue;
            }
            for message in codec::decode(&frame).expect("a valid frame") {
                if let Message::ReadReply(response) = message {
                    return response;
                }
            }
        }
    });
    assert!(response.outcome.is_err(), "{response:?}");
    let log = bootstrap_node.read_log();
    assert!(log.contains("rejected a request from a non-member"), "{log}");
    // Anyone who holds the CA key can sign a certificate that names no individual node. The peer
    // port must reject such a certificate.
    let nameless = sign_with_cluster_ca(
        bootstrap_node,
        None,
        vec!["coterie-node".to_owned()],
        unix_time() + DAY,
    );
    let result = runtime.block_on(async {
        let mut peer =
            connect_as_peer(bootstrap_node.spec.peer_address, &ca, Some(&nameless)).await;
        peer.introduce(IntroduceRequest::default()).await
    });
    assert_eq!(
        result.expect_err("a certificate without a node name must be rejected").code(),
        Code::PermissionDenied
    );
}

#[test]
fn invalid_public_key_is_rejected_without_consuming_join_token() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &[]));
    let bootstrap_node = &cluster.nodes[0];
    let token: JoinToken = create_join_token(&cluster, "1").parse().expect("a token");
    let ca = bootstrap_node.spec.data_dir.join("keys/ca.pem").display().to_string();
    let request = |public_key: &[u8]| {
        let public_key = public_key.to_vec().into();
        let secret = token.secret.to_vec().into();
        let request = EnrollRequest { node_id: 7, public_key, secret, ..EnrollRequest::default() };
        grpc("coterie.cluster.v1.Peer/Enroll", &request, "")
    };
    let valid_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut connection = RawConnection::open(bootstrap_node, &ca).await;
        // The invalid key must fail with FAILED_PRECONDITION (9). The single-use token must then
        // still work with a valid key, which returns OK (0).
        assert_eq!(connection.unauthenticated_grpc_status(&request(&[4; 65])).await, "9");
        assert_eq!(
            connection.unauthenticated_grpc_status(&request(valid_key.public_key_raw())).await,
            "0"
        );
    });
}
