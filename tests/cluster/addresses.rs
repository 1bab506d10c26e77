//! A node takes part in a cluster only at an address at which the members reach it.

use std::net::{Ipv4Addr, SocketAddr};

use coterie_test_support::harness::{Cluster, NodeProcess};
use coterie_test_support::ports::free_address;

use crate::bootstrap::wait_for_log;
use crate::enrollment::{
    create_join_token, run_with_node_certificate, start_prepared_cluster_securely,
    wait_until_formed_securely,
};
use crate::identity::wait_until_not_serving;
use crate::large_cluster::run_in_network_namespace;

const NOT_REACHED: &str = "cannot reach this node at its advertised address";

/// Restarts a node with `--peer-advertise`, for this start only.
fn restart_advertising(node: &mut NodeProcess, address: SocketAddr) {
    node.kill();
    node.spec.arguments.push(format!("--peer-advertise={address}"));
    node.start();
    node.spec.arguments.pop();
}

fn restart(node: &mut NodeProcess) {
    node.kill();
    node.start();
}

#[test]
fn new_node_is_admitted_only_once_it_responds_at_its_advertised_address() {
    let mut cluster = Cluster::prepare(3, &["--partitions=8"]);
    let mut node = cluster.nodes.pop().expect("three nodes");
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let member = cluster.nodes[1].spec.clone();
    for join in ["--join=manual", "--join=auto"] {
        node.spec.arguments = vec![join.to_owned()];
        for (address, cause) in [
            (free_address(), "--peer-listen"),
            (member.peer_address, "another node"),
            (member.client_address, "another service"),
        ] {
            restart_advertising(&mut node, address);
            wait_until_not_serving(&node, &[NOT_REACHED, "--peer-advertise", cause]);
            assert_eq!(cluster.nodes[0].member_states().expect("a status").len(), 2);
        }
    }
    restart(&mut node);
    cluster.nodes.push(node);
    cluster.wait_until_formed();
}

#[test]
fn member_changes_its_address_only_to_a_reachable_one() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8"]);
    restart_advertising(&mut cluster.nodes[1], free_address());
    wait_until_not_serving(&cluster.nodes[1], &[NOT_REACHED]);
    let registered = cluster.nodes[0].member_status("n2").expect("a member");
    assert_eq!(registered["peer_address"], cluster.nodes[1].spec.peer_address.to_string());

    cluster.nodes[1].spec.peer_address = free_address();
    restart(&mut cluster.nodes[1]);
    cluster.wait_until_formed();
}

#[test]
fn no_node_joins_a_bootstrap_node_that_advertises_an_unreachable_address() {
    let mut cluster = Cluster::prepare(2, &["--partitions=8"]);
    let address = free_address();
    restart_advertising(&mut cluster.nodes[0], address);
    cluster.nodes[1].start();
    wait_until_not_serving(&cluster.nodes[1], &[&address.to_string(), "--peer-advertise"]);
    restart(&mut cluster.nodes[0]);
    cluster.wait_until_formed();
}

#[test]
fn unreachable_node_with_only_a_token_joins_once_it_is_reachable() {
    join_with_only_a_token(Ipv4Addr::LOCALHOST);
}

#[test]
#[ignore = "needs root; run by `cargo xtask extended`"]
fn node_with_only_a_token_can_listen_on_all_interfaces() {
    let name = "addresses::node_with_only_a_token_can_listen_on_all_interfaces";
    run_in_network_namespace(name, || join_with_only_a_token(Ipv4Addr::UNSPECIFIED));
}

fn join_with_only_a_token(listen: Ipv4Addr) {
    let mut cluster = Cluster::prepare(3, &["--partitions=8"]);
    let mut new_nodes = cluster.nodes.split_off(1);
    let mut cluster = start_prepared_cluster_securely(cluster);
    let token = create_join_token(&cluster, "2");
    for node in &mut new_nodes {
        node.spec.seeds.clear();
        node.spec.arguments.push(format!("--join-token={token}"));
    }
    restart_advertising(&mut new_nodes[0], free_address());
    wait_for_log(&new_nodes[0], NOT_REACHED);
    let first = &cluster.nodes[0];
    let members = run_with_node_certificate(first, first, &["cluster", "members"]).1;
    assert!(members.contains("n1") && !members.contains("n2"), "{members}");

    // n2 has its certificate, and no longer needs the token. n3 starts for the first time.
    new_nodes[0].spec.arguments.pop();
    for mut node in new_nodes {
        node.spec.peer_address.set_ip(listen.into());
        restart(&mut node);
        cluster.nodes.push(node);
    }
    wait_until_formed_securely(&cluster);
}
