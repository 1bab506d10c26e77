//! Requests that a web page can send to a node without TLS after DNS rebinding.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use coterie_proto::v1::StatusRequest;
use coterie_proto::v1::admin_client::AdminClient;
use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT};
use tonic::Code;
use tonic::transport::Endpoint;

/// Sends raw bytes, and returns everything that arrives before the node closes the connection.
fn exchange(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("sent");
    let mut response = Vec::new();
    // The node may reset the connection after it has responded.
    let _reset = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

#[test]
fn open_node_rejects_requests_from_rebound_web_pages() {
    let mut cluster = Cluster::prepare(1, &[]);
    let allowed = ("COTERIE_ALLOWED_HOSTS".to_owned(), "KV.example.com".to_owned());
    cluster.nodes[0].spec.environment.push(allowed);
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    node.put("/kv/k", "secret").expect_status(200);
    let get = |path: &str, host: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        exchange(node.spec.client_address, &request)
    };
    for path in ["/kv/k", "/kv", "/v1/admin/status", "/metrics", "/ui", "http://127.0.0.1/kv/k"] {
        let response = get(path, "evil.example:7400");
        assert!(response.starts_with("HTTP/1.1 403"), "{path}: {response}");
        assert!(response.contains("--allowed-hosts"), "{path}: {response}");
    }
    for host in ["localhost:7400", "n1", "kv.example.com:7400", "coterie.prod.svc.cluster.local"] {
        assert!(get("/kv/k", host).contains("secret"), "{host}");
    }
    assert!(get("/readyz", "balancer.example").starts_with("HTTP/1.1 200"));

    let grpc = node.grpc_clients();
    let origin = "http://evil.example".parse().expect("a URI");
    let endpoint = Endpoint::from_shared(node.url("")).expect("a URI").origin(origin);
    let mut admin = AdminClient::new(grpc.block_on(endpoint.connect()).expect("a connection"));
    let rejected = grpc.block_on(admin.status(StatusRequest {})).expect_err("a foreign host");
    assert_eq!(rejected.code(), Code::FailedPrecondition, "{rejected}");

    // The peer port must not serve gRPC over HTTP/1, which a browser can send.
    let introduce = "POST /coterie.cluster.v1.Peer/Introduce HTTP/1.1\r\nhost: evil.example\r\n\
                     content-type: application/grpc\r\ncontent-length: 5\r\n\
                     connection: close\r\n\r\n\0\0\0\0\0";
    let response = exchange(node.spec.peer_address, introduce);
    assert!(response.contains("grpc-status: 12"), "{response}");

    // A page chooses the method and the body, so it can start a request like a Redis command.
    let command = "SELECT default\r\n*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n";
    for method in ["POST", "*", "*0", "*1", "*-1", "DEL", "ECHO"] {
        let request = format!(
            "{method} / HTTP/1.1\r\nhost: evil.example\r\nconnection: close\r\n\
             content-length: {}\r\n\r\n{command}",
            command.len()
        );
        exchange(node.spec.client_address, &request);
        node.get("/kv/k").expect_status(200);
    }
}
