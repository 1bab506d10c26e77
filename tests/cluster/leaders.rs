//! Tests of Raft group status reporting and leadership transfer.

use std::collections::BTreeSet;

use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::Value;
use tonic::{Code, Status};

pub(crate) const SYSTEM_GROUP: &str = "system";

/// Starts three nodes with a strong keyspace of 8 shards, and waits until every group has a leader.
pub(crate) fn start_strong_cluster() -> Cluster {
    let cluster = Cluster::start_with(3, &["--partitions", "8"]);
    create_strong_keyspace(&cluster);
    cluster
}

/// Creates the keyspace of [`start_strong_cluster`] in a cluster with 8 partitions.
pub(crate) fn create_strong_keyspace(cluster: &Cluster) {
    let (code, _, error) =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", "s", "--mode", "strong"]);
    assert_eq!(code, 0, "{error}");
    for node in &cluster.nodes {
        wait_until("every group has a leader", WAIT_TIMEOUT, || {
            let groups = fetch_raft_groups(node);
            let led = groups.iter().filter(|group| !group.leader.is_empty()).count();
            if led == 9 { Ok(()) } else { Err(format!("{led} of {}", groups.len())) }
        });
    }
}

pub(crate) fn fetch_raft_groups(node: &NodeProcess) -> Vec<v1::Group> {
    let grpc = node.grpc_clients();
    let response = grpc.block_on(grpc.admin().groups(v1::GroupsRequest { group: None }));
    response.expect("the groups").into_inner().groups
}

/// Returns the name of a shard's Raft group in the keyspace of [`start_strong_cluster`].
fn group_name(shard: u32) -> String {
    format!("s/{shard}")
}

fn leader_of(node: &NodeProcess, group: &str) -> String {
    let found = fetch_raft_groups(node).into_iter().find(|view| view.group == group);
    found.expect("the node has a replica").leader
}

fn transfer_leadership(via: &NodeProcess, group: &str, node: &str) -> Result<(), Status> {
    let grpc = via.grpc_clients();
    let request = v1::TransferLeaderRequest { group: group.to_owned(), node: node.to_owned() };
    grpc.block_on(grpc.admin().transfer_leader(request)).map(drop)
}

/// Waits until all nodes agree on the leader of `group`, and returns the leader's index.
fn wait_for_agreed_leader(cluster: &Cluster, group: &str) -> usize {
    wait_for("all nodes agree on the leader", WAIT_TIMEOUT, || {
        let leaders: Vec<String> =
            cluster.nodes.iter().map(|node| leader_of(node, group)).collect();
        let leads = |node: &NodeProcess| leaders.iter().all(|leader| *leader == node.node_id());
        cluster.nodes.iter().position(leads).ok_or(leaders)
    })
}

/// Returns the names of the shards that `node` leads, in shard order.
fn shards_led_by(node: &NodeProcess) -> Vec<String> {
    let led = fetch_raft_groups(node).into_iter().filter(|view| view.role == "leader");
    led.map(|view| view.group).filter(|group| group != SYSTEM_GROUP).collect()
}

/// Waits until each of the three nodes leads two or three of the eight shards.
pub(crate) fn wait_for_balanced_leaders(cluster: &Cluster) {
    wait_until("leaders are balanced", WAIT_TIMEOUT, || {
        let mut counts: Vec<usize> =
            cluster.nodes.iter().map(|node| shards_led_by(node).len()).collect();
        counts.sort_unstable();
        if counts == [2, 3, 3] { Ok(()) } else { Err(counts) }
    });
}

#[test]
fn every_node_reports_its_groups() {
    let cluster = start_strong_cluster();
    for node in &cluster.nodes {
        let groups = fetch_raft_groups(node);
        let names: BTreeSet<String> = groups.iter().map(|group| group.group.clone()).collect();
        assert_eq!(names, (0..8).map(group_name).chain([SYSTEM_GROUP.to_owned()]).collect());
        for group in &groups {
            assert_eq!(group.members.len(), 3, "{group:?}");
            assert_eq!(group.role == "leader", group.leader == node.node_id(), "{group:?}");
            assert!(group.applied <= group.commit && group.commit <= group.last_index, "{group:?}");
        }
    }
    wait_until("status counts the groups", WAIT_TIMEOUT, || {
        let counts = |node: &NodeProcess| {
            let status = node.status().expect("a status");
            let count = |name: &str| status["raft"][name].as_u64().unwrap_or_default();
            (count("group_count"), count("led"), count("leaderless"))
        };
        let all: Vec<_> = cluster.nodes.iter().map(counts).collect();
        let is_correct = all.iter().all(|(groups, _, leaderless)| (*groups, *leaderless) == (9, 0))
            && all.iter().map(|(_, led, _)| led).sum::<u64>() == 9;
        if is_correct { Ok(()) } else { Err(all) }
    });
    let metrics = cluster.nodes[0].get("/metrics").expect_status(200).text();
    assert!(metrics.contains("coterie_groups 9"), "{metrics}");
}

#[test]
fn only_leader_accepts_leadership_transfer_and_followers_report_leader() {
    let cluster = start_strong_cluster();
    wait_for_balanced_leaders(&cluster);
    for group in ["s/3", SYSTEM_GROUP] {
        let from = wait_for_agreed_leader(&cluster, group);
        let to = (from + 1) % 3;
        let name = &cluster.nodes[to].spec.name;
        let id = cluster.nodes[to].node_id();
        let rejection = transfer_leadership(&cluster.nodes[to], group, name)
            .expect_err("a follower cannot transfer leadership");
        assert_eq!(rejection.code(), Code::FailedPrecondition, "{rejection:?}");
        let leader = &cluster.nodes[from].spec.name;
        assert!(
            rejection.message().contains(&format!("the leader is node {leader}")),
            "{rejection:?}"
        );
        let unknown =
            transfer_leadership(&cluster.nodes[from], group, "n9").expect_err("no such member");
        assert_eq!(unknown.code(), Code::InvalidArgument, "{unknown:?}");
        transfer_leadership(&cluster.nodes[from], group, &id)
            .expect("the leader must accept the transfer");
        wait_until("the target node is the leader", WAIT_TIMEOUT, || {
            let leader = leader_of(&cluster.nodes[from], group);
            if leader == id { Ok(()) } else { Err(leader) }
        });
    }
    let rejection =
        transfer_leadership(&cluster.nodes[0], "s/70000", "n1").expect_err("no such group");
    assert_eq!(rejection.code(), Code::InvalidArgument, "{rejection:?}");
}

#[test]
fn manually_chosen_leader_stays_when_preferred_leader_returns() {
    let mut cluster = start_strong_cluster();
    wait_for_balanced_leaders(&cluster);
    let [first, second, third] = [0, 1, 2];
    // Choose the first of the node's shards, which balancing would return to it before the others.
    let group = wait_for("the node leads a shard", WAIT_TIMEOUT, || {
        shards_led_by(&cluster.nodes[first]).into_iter().next().ok_or("none")
    });
    let id = cluster.nodes[second].node_id();
    cluster.nodes[first].kill();
    for observer in [second, third] {
        cluster.wait_for_member_state(observer, first, "down");
    }
    // The second node may be the leader already, so transfer leadership to the third node first.
    // Automatic balancing must respect the manual transfer when the preferred leader returns.
    for to in [third, second] {
        let name = &cluster.nodes[to].spec.name;
        let (code, _, error) =
            run_coterie_cli(&cluster.nodes[to], &["raft", "transfer-leader", &group, name]);
        assert_eq!(code, 0, "{error}");
    }
    cluster.nodes[first].start();
    cluster.nodes[first].wait_ready();
    wait_until("the other shards return to their preferred leader", WAIT_TIMEOUT, || {
        if shards_led_by(&cluster.nodes[first]).is_empty() { Err("none") } else { Ok(()) }
    });
    assert_eq!(leader_of(&cluster.nodes[second], &group), id);
}

#[test]
fn cli_finds_leader_through_any_node() {
    let cluster = start_strong_cluster();
    let from = wait_for_agreed_leader(&cluster, "s/5");
    let to = &cluster.nodes[(from + 1) % 3].spec.name;
    let other = &cluster.nodes[(from + 2) % 3];
    let (code, out, error) = run_coterie_cli(other, &["raft", "transfer-leader", "s/5", to]);
    assert_eq!((code, out), (0, format!("{to} is the leader of group s/5\n")), "{error}");
    let (code, out, error) = run_coterie_cli(other, &["raft", "status"]);
    assert!(code == 0 && out.contains("8 shards"), "{out}{error}");
    let (code, out, _) = run_coterie_cli(other, &["raft", "status", "s/5"]);
    assert!(code == 0 && out.starts_with(&format!("group s/5: leader {to}, term ")), "{out}");
    let (_, out, _) = run_coterie_cli(other, &["raft", "status", "system", "--output", "json"]);
    let system: Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(system["groups"][0]["views"].as_array().map(Vec::len), Some(3), "{out}");
    let (code, _, error) = run_coterie_cli(other, &["raft", "status", "s/8"]);
    assert!(code == 1 && error.contains("expected s/0 to s/7"), "{code}: {error}");
    let (code, out, _) = run_coterie_cli(other, &["cluster", "members"]);
    assert!(code == 0 && out.matches("voter").count() == 2, "{out}");
}

#[test]
fn documented_strong_keyspace_commands_succeed() {
    let outputs = run_documented_commands(
        include_str!("../../docs/how-to/use-strong-keyspaces.md"),
        "## From the command line",
    );
    assert!(outputs.len() >= 5 && outputs.contains(&"paid".to_owned()), "{outputs:?}");
}

/// Runs the commands in one section of a Markdown page against a new cluster, and returns the
/// output of each.
fn run_documented_commands(page: &str, heading: &str) -> Vec<String> {
    let cluster = Cluster::start(3);
    let (_, section) = page.split_once(heading).expect("the section");
    let section = section.split("\n## ").next().expect("its text");
    let commands = section.lines().filter_map(|line| line.strip_prefix("coterie "));
    // Skip `watch`, which runs until it is interrupted.
    let commands = commands.filter(|line| !line.starts_with("watch "));
    let mut outputs = Vec::new();
    for line in commands {
        let third_node_command = line.strip_prefix("--node 127.0.0.1:7420 ");
        let node = &cluster.nodes[if third_node_command.is_some() { 2 } else { 0 }];
        let words =
            third_node_command.unwrap_or(line).split(' ').map(|word| word.trim_matches('\''));
        let (code, out, error) = run_coterie_cli(node, &words.collect::<Vec<_>>());
        assert_eq!(code, 0, "{line}: {out}{error}");
        outputs.push(out);
    }
    outputs
}
