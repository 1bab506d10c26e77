use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;

use coterie_core::cluster::access::ADMIN_ROLE;
use coterie_net::tls::NODE_NAME;
use coterie_net::tls::testing::TestCa;
use coterie_test_support::ports::free_address;

use super::*;
use crate::config::Config;
use crate::launch::launch_node;

/// How long to wait for a condition before failing the test. A passing test never waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a node on free ports, with its data in `directory`.
async fn start_node(ca: &TestCa, directory: &Path, seeds: &[String]) -> Arc<Node> {
    let config = Config {
        name: directory.file_name().unwrap().display().to_string(),
        data_dir: directory.to_owned(),
        listen: free_address(),
        peer_listen: free_address(),
        partitions: 8,
        seeds: seeds.to_vec(),
        tls: ca.issue_certificate(NODE_NAME),
        ..Config::default()
    };
    launch_node(config).await.unwrap()
}

/// Waits until `condition` holds on `node`, checking it after every topology change.
async fn wait_until(node: &Node, condition: impl Fn(&ClusterComponents, &SystemState) -> bool) {
    let attached = loop {
        match node.dispatcher.attached.get() {
            Some(attached) => break attached,
            None => tokio::task::yield_now().await,
        }
    };
    let mut topologies = attached.topology.subscribe();
    let wait = async {
        while !attached
            .groups
            .gateway
            .durable_system_state()
            .is_some_and(|state| condition(attached, &state))
        {
            topologies.changed().await.unwrap();
        }
    };
    let in_time = tokio::time::timeout(TIMEOUT, wait).await.is_ok();
    assert!(in_time, "{:?}", attached.members.gossip_health());
}

/// Checks that invalid datagrams do not affect the readiness of a single-node cluster. Such
/// datagrams can come from a removed node that still gossips with expired keys.
async fn assert_ready_despite_invalid_gossip(bootstrap_node: &Node) {
    let attached = bootstrap_node.dispatcher.attached.get().unwrap();
    let plaintext_socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    while attached.members.gossip_health().problem.is_none() {
        plaintext_socket
            .send_to(
                &[0x53, 0xb0, 0, 3],
                bootstrap_node.cluster.initial_gossip_metadata().peer_address,
            )
            .unwrap();
        tokio::task::yield_now().await;
    }
    assert!(
        !bootstrap_node.cluster.readiness().reason.contains("datagrams"),
        "{:?}",
        bootstrap_node.cluster.readiness()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_is_sealed_with_auth_and_node_with_expired_keys_rejoins() {
    let ca = TestCa::new();
    let dir = tempfile::tempdir().unwrap();
    let start =
        async |name: &str, seeds: &[String]| start_node(&ca, &dir.path().join(name), seeds).await;
    let bootstrap_node = start("a", &[]).await;
    wait_until(&bootstrap_node, |_, _| true).await;
    // Enabling authentication creates the first gossip keys.
    let admin = AccessCommand::ChangeUser {
        name: "root".to_owned(),
        create: true,
        grant: BTreeSet::from([ADMIN_ROLE.to_owned()]),
        revoke: BTreeSet::new(),
    };
    bootstrap_node.access.apply_access_command(admin).await.unwrap();
    bootstrap_node.access.enable_auth().await.unwrap();
    wait_until(&bootstrap_node, |_, state| state.access().gossip_keys().generation() == 3).await;

    assert_ready_despite_invalid_gossip(&bootstrap_node).await;
    let seeds = [bootstrap_node.cluster.initial_gossip_metadata().peer_address.to_string()];
    let others = [start("b", &seeds).await, start("c", &seeds).await];
    let all_up = |attached: &ClusterComponents, state: &SystemState| {
        state.members().len() == 3 && attached.topology.load().up.len() == 3
    };
    for node in [&bootstrap_node, &others[0], &others[1]] {
        wait_until(node, all_up).await;
    }

    // Stop one node, and add enough new gossip keys that none of the keys it knows is valid
    // anymore.
    let [other, stopped] = others;
    let id = stopped.local.identity.node_id();
    stopped.stop().await;
    drop(stopped);
    wait_until(&bootstrap_node, |attached, _| !attached.topology.load().up.contains(&id)).await;
    for number in 4..8 {
        let key = GossipKey([number; 4]);
        let command = AccessCommand::AddGossipKey { number, key, created_ms: u64::MAX };
        bootstrap_node.access.apply_access_command(command).await.unwrap();
    }
    // The data directory stays locked until the process exits, so restart from a copy.
    let paths = ["c", "d"].map(|name| dir.path().join(name));
    assert!(Command::new("cp").arg("-r").args(paths).status().unwrap().success());
    let restarted = start("d", &seeds).await;
    for node in [&bootstrap_node, &other, &restarted] {
        wait_until(node, |attached, state| {
            let known = state.members().get(&id).map(|known| known.member.peer_address);
            all_up(attached, state)
                && known == Some(restarted.cluster.initial_gossip_metadata().peer_address)
        })
        .await;
    }
    let gossip = bootstrap_node.dispatcher.attached.get().unwrap().members.gossip_health();
    assert!(gossip.rejected > 0 && gossip.restarts == 0, "{gossip:?}");
    for node in [bootstrap_node, other, restarted] {
        node.stop().await;
    }
}
