//! Introspection endpoints: reflection, health, status, ring and metrics.

use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use futures_util::{StreamExt, stream};
use serde_json::Value;
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::grpc::put_text_request;

/// Lists all service names through one version of the reflection service.
macro_rules! reflected_services {
    ($grpc:expr, $version:ident) => {{
        use tonic_reflection::pb::$version::server_reflection_client::ServerReflectionClient;
        use tonic_reflection::pb::$version::server_reflection_request::MessageRequest;
        use tonic_reflection::pb::$version::server_reflection_response::MessageResponse;
        use tonic_reflection::pb::$version::{
            ListServiceResponse, ServerReflectionRequest, ServerReflectionResponse,
        };
        let message_request = Some(MessageRequest::ListServices(String::new()));
        let request = ServerReflectionRequest { host: String::new(), message_request };
        let response: Option<ServerReflectionResponse> = $grpc.block_on(async {
            let mut client = ServerReflectionClient::new($grpc.channel.clone());
            let requests = stream::iter([request]);
            let replies = client.server_reflection_info(requests).await.expect("reflection");
            replies.into_inner().next().await.map(|reply| reply.expect("a reflection response"))
        });
        let Some(MessageResponse::ListServicesResponse(ListServiceResponse { service })) =
            response.and_then(|response| response.message_response)
        else {
            panic!("not a list of services")
        };
        service.into_iter().map(|service| service.name).collect::<Vec<String>>()
    }};
}

#[test]
fn both_grpc_reflection_versions_list_public_services() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    for services in [reflected_services!(grpc, v1), reflected_services!(grpc, v1alpha)] {
        for name in ["coterie.v1.Kv", "coterie.v1.Admin", "grpc.health.v1.Health"] {
            assert!(services.iter().any(|service| service == name), "{name} in {services:?}");
        }
        let has_peer_service = services.iter().any(|service| service.contains("cluster"));
        assert!(!has_peer_service, "{services:?}");
    }
}

fn check_grpc_health(grpc: &GrpcClients, service: &str) -> Result<ServingStatus, Code> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let mut client = HealthClient::new(grpc.channel.clone());
    let response = grpc.block_on(client.check(request)).map_err(|status| status.code())?;
    Ok(response.into_inner().status())
}

#[test]
fn grpc_health_check_reports_each_service() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    for service in ["", "coterie.v1.Kv", "coterie.v1.Admin"] {
        assert_eq!(check_grpc_health(&grpc, service), Ok(ServingStatus::Serving), "{service:?}");
    }
    assert_eq!(check_grpc_health(&grpc, "coterie.v1.Nope"), Err(Code::NotFound));
    let request = HealthCheckRequest::default();
    let first: HealthCheckResponse = grpc.block_on(async {
        let mut client = HealthClient::new(grpc.channel.clone());
        let mut watched = client.watch(request).await.expect("a watch").into_inner();
        watched.message().await.expect("alive").expect("a first status")
    });
    assert_eq!(first.status(), ServingStatus::Serving);
}

#[test]
fn node_without_peers_is_live_but_not_ready() {
    let mut cluster = Cluster::prepare(2, &[]);
    let isolated = &mut cluster.nodes[1];
    isolated.start();
    coterie_test_support::harness::wait_until(
        "the node passes its liveness check",
        coterie_test_support::harness::WAIT_TIMEOUT,
        || {
            isolated
                .try_http_request("GET", "/healthz", &[], b"")
                .map(|reply| assert_eq!(reply.status, 200))
        },
    );
    let reply = isolated.get("/readyz").expect_status(503);
    assert_eq!(reply.json()["ready"], false);
    assert!(reply.json()["reason"].as_str().is_some_and(|reason| !reason.is_empty()));
    let rejected = isolated.put("/kv/k", "v").expect_status(503).json();
    assert_eq!(
        (&rejected["code"], &rejected["outcome"]),
        (&"not_serving".into(), &"not-attempted".into())
    );
    let grpc = isolated.grpc_clients();
    assert_eq!(check_grpc_health(&grpc, "coterie.v1.Kv"), Ok(ServingStatus::NotServing));
    assert_eq!(check_grpc_health(&grpc, "coterie.v1.Admin"), Ok(ServingStatus::Serving));
}

#[test]
fn status_is_the_same_over_http_and_grpc() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[1];
    let http = node.status().expect("a status");
    let grpc = node.grpc_clients();
    let status = grpc.block_on(grpc.admin().status(v1::StatusRequest {})).expect("a status");
    let status = status.into_inner();
    assert_eq!((http["name"].as_str(), status.name.as_str()), (Some("n2"), "n2"));
    assert_eq!(http["node_id"], status.node_id);
    assert_eq!(http["cluster_id"], status.cluster_id);
    assert_eq!(http["ring"]["digest"], status.ring.expect("a ring").digest);
    let replication = status.replication.expect("replication");
    assert_eq!((replication.replication_factor, replication.replicas_in_effect), (3, 3));
    assert_eq!(http["replication"]["write_quorum_in_effect"], 2);
    assert_eq!(status.members.len(), 3);
    assert_eq!(status.members.iter().filter(|member| member.is_self).count(), 1);
    // Poll, because the node learns the state of the other members through gossip, which takes some
    // time.
    wait_until("every member is up and complete", WAIT_TIMEOUT, || {
        let status = grpc.block_on(grpc.admin().status(v1::StatusRequest {}));
        let members = status.map_err(|status| status.to_string())?.into_inner().members;
        let is_healthy = members.iter().all(|member| member.state == "up" && member.complete);
        if is_healthy { Ok(()) } else { Err(format!("{members:?}")) }
    });
}

#[test]
fn request_to_wrong_port_gets_error_with_correct_port() {
    let cluster = Cluster::start(1);
    let mut node = NodeProcess::new(cluster.nodes[0].spec.clone());
    let clients = node.spec.client_address;
    let peers = node.spec.peer_address;
    node.spec.client_address = peers;
    let expected = format!("clients should connect to {clients}");
    assert!(node.get("/kv/k").expect_status(421).text().contains(&expected));
    let (code, _, stderr) = run_coterie_cli(&node, &["put", "k", "v"]);
    assert!(code == 2 && stderr.contains(&expected), "{code}: {stderr}");
    let mut joiner = NodeProcess::new(NodeSpec::new(cluster.root.path(), "n2", &[clients]));
    joiner.start();
    let expected = format!("use the peer address {peers}");
    wait_until("the joining node reports the correct port", WAIT_TIMEOUT, || {
        let reply = joiner
            .try_http_request("GET", "/readyz", &[], b"")
            .map_err(|error| error.to_string())?;
        if reply.text().contains(&expected) { Ok(()) } else { Err(reply.text()) }
    });
}

#[test]
fn every_node_shows_the_same_ring_and_the_same_owners() {
    let cluster = Cluster::start(3);
    let rings: Vec<Value> = cluster
        .nodes
        .iter()
        .map(|node| node.get("/v1/admin/ring").expect_status(200).json())
        .collect();
    let partitions = rings[0]["assignments"].as_array().expect("a list");
    assert_eq!(partitions.len(), 256);
    for partition in partitions {
        assert_eq!(partition["primaries"].as_array().map(Vec::len), Some(3), "{partition}");
    }
    assert!(rings.iter().all(|ring| ring["assignments"] == rings[0]["assignments"]));
    for node in &cluster.nodes {
        let grpc = node.grpc_clients();
        let request = v1::OwnersRequest { key: "a/b".to_owned(), ..Default::default() };
        let owners = grpc.block_on(grpc.admin().owners(request));
        let owners = owners.expect("owners").into_inner();
        let http = node.get("/v1/admin/ring?key=a%2Fb").expect_status(200).json();
        assert_eq!((http["key"].as_str(), owners.key.as_str()), (Some("a/b"), "a/b"));
        assert_eq!(http["partition"], owners.partition);
        let ids: Vec<&str> = owners.owners.iter().map(|owner| owner.node_id.as_str()).collect();
        let partition = &partitions[owners.partition as usize];
        assert_eq!(
            partition["primaries"],
            serde_json::json!(ids),
            "the owners must match the ring"
        );
        assert!(owners.owners.iter().all(|owner| owner.role == "primary"));
    }
}

/// Returns the sum of the values of all Coterie counters in Prometheus metrics text.
fn sum_of_counter_metrics(metrics: &str) -> f64 {
    let samples = metrics.lines().filter(|line| !line.starts_with('#'));
    let counters =
        samples.filter(|line| line.split(['{', ' ']).next().is_some_and(is_counter_metric));
    counters.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

fn is_counter_metric(name: &str) -> bool {
    name.starts_with("coterie_") && name.ends_with("_total")
}

#[test]
fn metrics_are_in_prometheus_format_and_count_requests() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let before = node.get("/metrics").expect_status(200);
    assert_eq!(before.header("content-type"), "text/plain; version=0.0.4; charset=utf-8");
    let open = [("accept", "application/openmetrics-text;version=1.0.0")];
    let open = node.http_request("GET", "/metrics", &open, b"").expect_status(200);
    assert!(open.header("content-type").starts_with("application/openmetrics-text"));
    for line in before.text().lines() {
        let known = ["coterie_", "process_", "#"].iter().any(|start| line.starts_with(start));
        assert!(known, "{line:?} has an unexpected metric prefix");
    }
    assert!(before.text().contains("# TYPE coterie_"), "{}", before.text());
    let grpc = node.grpc_clients();
    for number in 0..20 {
        let request = put_text_request(&format!("k{number}"), "v");
        grpc.block_on(grpc.kv().put(request)).expect("written");
    }
    let after = node.get("/metrics").expect_status(200);
    assert!(
        sum_of_counter_metrics(&after.text()) >= sum_of_counter_metrics(&before.text()) + 20.0,
        "{}",
        after.text()
    );
}

#[test]
fn root_path_lists_endpoints() {
    let cluster = Cluster::start(1);
    let index = cluster.nodes[0].get("/").expect_status(200).text();
    for path in [
        "/kv/{key}",
        "/v1/admin/status",
        "/v1/admin/ring",
        "/healthz",
        "/readyz",
        "/metrics",
        "coterie.v1.Kv",
    ] {
        assert!(index.contains(path), "{path} in {index}");
    }
}

#[test]
fn unknown_service_is_unimplemented() {
    let cluster = Cluster::start(1);
    let grpc = cluster.nodes[0].grpc_clients();
    let status = grpc.block_on(async {
        let mut client = tonic::client::Grpc::new(grpc.channel.clone());
        client.ready().await.expect("connected");
        let codec = tonic_prost::ProstCodec::<v1::GetRequest, v1::GetResponse>::default();
        let path = "/coterie.v9.Kv/Get".parse().expect("a path");
        let request = tonic::Request::new(v1::GetRequest::default());
        client.unary(request, path, codec).await.expect_err("no such service")
    });
    assert_eq!(status.code(), Code::Unimplemented);
}

#[test]
fn sigterm_stops_node_despite_idle_connection() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.put("/kv/k", "v").expect_status(200);
    // An idle connection must not delay the shutdown.
    let idle = std::net::TcpStream::connect(node.spec.client_address).expect("a connection");
    assert!(node.terminate().success());
    drop(idle);
    node.start();
    node.wait_ready();
    assert_eq!(node.get("/kv/k").expect_status(200).json()["value"], "v");
}
