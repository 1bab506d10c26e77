use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;

use super::*;
use crate::config::Config;
use crate::net::gossip::tests::free_address;
use crate::node::launch::launch;
use crate::protocol::access::ADMIN_ROLE;
use crate::tls::NODE_NAME;
use crate::tls::tests::Authority;

/// Generous: only a failing test waits this long.
const DEADLINE: Duration = Duration::from_secs(60);

/// A node that keeps its data here, at addresses of its own.
async fn start(authority: &Authority, directory: &Path, seeds: &[String]) -> Arc<Node> {
    let config = Config {
        name: directory.file_name().unwrap().display().to_string(),
        data_dir: directory.to_owned(),
        listen: free_address(),
        peer_listen: free_address(),
        partitions: 8,
        seeds: seeds.to_vec(),
        tls: authority.sign(NODE_NAME),
        ..Config::default()
    };
    launch(config).await.unwrap()
}

/// Waits until this holds at a node; looks whenever it hears a decision, or of a node.
async fn until(node: &Node, holds: impl Fn(&Attached, &SystemState) -> bool) {
    let attached = loop {
        match node.dispatcher.attached.get() {
            Some(attached) => break attached,
            None => tokio::task::yield_now().await,
        }
    };
    let mut topologies = attached.topology.follow();
    let holding = async {
        while !attached.groups.gateway.system().is_some_and(|state| holds(attached, &state)) {
            topologies.changed().await.unwrap();
        }
    };
    let in_time = tokio::time::timeout(DEADLINE, holding).await.is_ok();
    assert!(in_time, "{:?}", attached.members.gossip());
}

/// A node that has left the founder alone gossips on with keys that are good no more.
async fn is_ready_though_strangers_gossip(founder: &Node) {
    let attached = founder.dispatcher.attached.get().unwrap();
    let in_clear = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    while attached.members.gossip().trouble.is_none() {
        in_clear.send_to(&[0x53, 0xb0, 0, 3], founder.facts().peer_address).unwrap();
        tokio::task::yield_now().await;
    }
    assert!(!founder.serving().reason.contains("datagrams"), "{:?}", founder.serving());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_is_sealed_once_rights_are_checked_and_a_node_that_was_away_finds_back() {
    let authority = Authority::new();
    let folder = tempfile::tempdir().unwrap();
    let start = async |name: &str, seeds: &[String]| {
        start(&authority, &folder.path().join(name), seeds).await
    };
    let founder = start("a", &[]).await;
    until(&founder, |_, _| true).await;
    let admin = AccessCommand::ChangeUser {
        name: "root".to_owned(),
        create: true,
        grant: BTreeSet::from([ADMIN_ROLE.to_owned()]),
        revoke: BTreeSet::new(),
    };
    founder.change_access(admin).await.unwrap();
    founder.enforce_rights().await.unwrap();
    until(&founder, |_, state| state.access().gossip_keys().made() == 3).await;

    is_ready_though_strangers_gossip(&founder).await;
    let seeds = [founder.facts().peer_address.to_string()];
    let others = [start("b", &seeds).await, start("c", &seeds).await];
    let is_whole = |attached: &Attached, state: &SystemState| {
        state.members().len() == 3 && attached.topology.load().up.len() == 3
    };
    for node in [&founder, &others[0], &others[1]] {
        until(node, is_whole).await;
    }

    // The other two move on by more keys than are good at a time, while one is away.
    let [other, away] = others;
    let id = away.local.identity.node_id();
    away.stop().await;
    drop(away);
    until(&founder, |attached, _| !attached.topology.load().up.contains(&id)).await;
    for number in 4..8 {
        let key = GossipKey([number; 4]);
        let command = AccessCommand::AddGossipKey { number, key, made_ms: u64::MAX };
        founder.change_access(command).await.unwrap();
    }
    // A directory is locked until the process ends.
    let places = ["c", "d"].map(|name| folder.path().join(name));
    assert!(Command::new("cp").arg("-r").args(places).status().unwrap().success());
    let back = start("d", &seeds).await;
    for node in [&founder, &other, &back] {
        until(node, |attached, state| {
            let known = state.members().get(&id).map(|known| known.member.peer_address);
            is_whole(attached, state) && known == Some(back.facts().peer_address)
        })
        .await;
    }
    let gossip = founder.dispatcher.attached.get().unwrap().members.gossip();
    assert!(gossip.refused > 0 && gossip.restarts == 0, "{gossip:?}");
    for node in [founder, other, back] {
        node.stop().await;
    }
}
