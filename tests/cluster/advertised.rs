//! Tests that no client or peer is given a loopback address from which it cannot reach a node.
//!
//! They run in a network namespace. A client that connects to [`MACHINE_IP`] has that source
//! address too, so a node cannot distinguish it from a client on another machine.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;

use coterie_proto::v1;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, run_to_completion, wait_for,
};

use crate::large_cluster::run_in_network_namespace;

const MACHINE_IP: Ipv4Addr = Ipv4Addr::new(10, 97, 0, 1);

/// Gives a node a hosts file of its own.
const WITH_HOSTS_FILE: &[&str] =
    &["unshare", "--mount", "sh", "-c", r#"mount --bind "$HOSTS" /etc/hosts && exec "$@""#, "sh"];

/// Prepares two nodes for which the name `debian` maps to 127.0.1.1.
fn prepare_cluster() -> Cluster {
    let address = format!("{MACHINE_IP}/32");
    let added = Command::new("ip").args(["address", "replace", &address, "dev", "lo"]).status();
    assert!(added.expect("`ip` is installed").success());
    let mut cluster = Cluster::prepare(2, &["--partitions=2", "--insecure"]);
    let hosts = cluster.root.path().join("hosts");
    fs::write(&hosts, "127.0.0.1 localhost\n127.0.1.1 debian\n").expect("a file");
    for node in &mut cluster.nodes {
        node.spec.wrapper = WITH_HOSTS_FILE;
        node.spec.environment.push(("HOSTS".to_owned(), hosts.display().to_string()));
    }
    cluster
}

fn start(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
}

fn on_network(address: SocketAddr) -> SocketAddr {
    (MACHINE_IP, address.port()).into()
}

/// Returns the members that the node at `address` reports, sorted by name.
fn members(address: SocketAddr) -> Vec<v1::Member> {
    let grpc = GrpcClients::connect(address);
    let status = grpc.block_on(grpc.admin().status(v1::StatusRequest {})).expect("a status");
    let mut members = status.into_inner().members;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

fn client_addresses(address: SocketAddr) -> Vec<String> {
    members(address).into_iter().map(|member| member.client_address).collect()
}

/// Returns the IP addresses in the replies to all Redis commands that describe the topology.
fn redis_ips(address: SocketAddr) -> Vec<Ipv4Addr> {
    let commands = "CLUSTER SLOTS\r\nCLUSTER SHARDS\r\nCLUSTER NODES\r\nSENTINEL MASTERS\r\n\
                    SENTINEL SENTINELS mymaster\r\n\
                    SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\nQUIT\r\n";
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
    stream.write_all(commands.as_bytes()).expect("sent");
    let mut replies = String::new();
    stream.read_to_string(&mut replies).expect("the replies");
    assert!(!replies.contains("\r\n-"), "{replies}");
    let words = replies.split(|c: char| !c.is_ascii_digit() && c != '.');
    let mut ips: Vec<Ipv4Addr> = words.filter_map(|word| word.parse().ok()).collect();
    ips.sort();
    ips.dedup();
    ips
}

#[test]
#[ignore = "needs root; run by `cargo xtask extended`"]
fn remote_clients_are_not_sent_to_loopback() {
    run_in_network_namespace("advertised::remote_clients_are_not_sent_to_loopback", || {
        for host in [Some("debian"), None, Some("127.0.0.1")] {
            check_remote_client(host);
        }
    });
}

/// Checks a cluster whose first node listens on all interfaces and advertises `host`. All other
/// addresses are on loopback.
fn check_remote_client(host: Option<&str>) {
    let mut cluster = prepare_cluster();
    let local = [0, 1].map(|index| cluster.nodes[index].spec.client_address);
    let remote = on_network(local[0]);
    let spec = &mut cluster.nodes[0].spec;
    spec.client_address.set_ip(Ipv4Addr::UNSPECIFIED.into());
    spec.arguments.extend(host.map(|host| format!("--advertise={host}:{}", remote.port())));
    start(&mut cluster);

    let (expected, expected_ip) = match host {
        Some("debian") => ([remote.to_string(), String::new()], MACHINE_IP),
        None => ([String::new(), String::new()], MACHINE_IP),
        // The operator forwards ports.
        Some(_) => (local.map(|address| address.to_string()), Ipv4Addr::LOCALHOST),
    };
    assert_eq!(redis_ips(remote), [expected_ip]);
    assert_eq!(client_addresses(remote), expected);
    let grpc = GrpcClients::connect(remote);
    let overview = grpc.block_on(grpc.admin().overview(v1::OverviewRequest::default()));
    let nodes = overview.expect("an overview").into_inner().nodes;
    assert_eq!(Vec::from_iter(nodes.into_iter().map(|node| node.client_address)), expected);
    assert_eq!(redis_ips(local[0]), [Ipv4Addr::LOCALHOST]);
    assert_eq!(client_addresses(local[0]), local.map(|address| address.to_string()));

    let backups = cluster.root.path().join("backups");
    fs::create_dir(&backups).expect("a directory");
    let backup = format!("backup create {}", backups.display());
    for line in ["put k v", "config set log-level info --all", "export -k default", &backup] {
        let mut command = coterie_command();
        command.arg(format!("--node={remote}")).args(line.split(' '));
        let (code, _, error) = run_to_completion(&mut command, b"");
        assert_eq!(code, 0, "{host:?} {line}: {error}");
    }
}

#[test]
#[ignore = "needs root; run by `cargo xtask extended`"]
fn name_that_maps_to_loopback_is_not_advertised_to_peers() {
    let name = "advertised::name_that_maps_to_loopback_is_not_advertised_to_peers";
    run_in_network_namespace(name, check_peer_addresses);
}

fn check_peer_addresses() {
    let mut cluster = prepare_cluster();
    for NodeProcess { spec, .. } in &mut cluster.nodes {
        spec.arguments.push(format!("--advertise=debian:{}", spec.client_address.port()));
        spec.arguments.push(format!("--peer-advertise=debian:{}", spec.peer_address.port()));
        spec.client_address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        spec.peer_address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        spec.seeds = spec.seeds.iter().copied().map(on_network).collect();
    }
    // The first node has no seeds from which to infer its address.
    let first = &mut cluster.nodes[0];
    first.start();
    let status = wait_for("the node exits", WAIT_TIMEOUT, || first.exit_status().ok_or("running"));
    assert!(status.code() == Some(2) && first.read_log().contains("resolves to loopback"));
    first.kill();
    first.spec.peer_address.set_ip(MACHINE_IP.into());
    start(&mut cluster);

    for viewer in &cluster.nodes {
        let viewer = on_network(viewer.spec.client_address);
        assert_eq!(redis_ips(viewer), [MACHINE_IP]);
        for (member, node) in members(viewer).iter().zip(&cluster.nodes) {
            assert_eq!(member.client_address, on_network(node.spec.client_address).to_string());
            assert_eq!(member.peer_address, on_network(node.spec.peer_address).to_string());
        }
    }
}
