use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::backups::{BackupCommand, RestoreTarget};
use coterie_core::cluster::system::fixtures::{
    ClusterFixture, create_sharded_keyspace_command, register_node_command,
};
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::cluster::system::transfers::next_advance_moves_command;
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::v1::{Serving, SyncAge, SyncReport};

use super::replicas::GroupHealth;
use super::testing::{aggregate_overview, healthy_cluster_overview, kill_node, report_mut};
use super::view::LocalView;
use super::*;
use crate::overview::reports;
use crate::telemetry::Condition;
use crate::topology::Topology;
use crate::topology::tests::{
    build_test_topology, create_keyspace_command, new_replication_options, state_after_commands,
    topology_of,
};

/// Removes the report of a member, as if the member had not responded, and sets its `state`.
fn remove_report(nodes: &mut [Member], index: usize, state: &str) {
    nodes[index].state = state.to_owned();
    nodes[index].report = None;
}

fn disconnect_nodes(nodes: &mut [Member], a: usize, b: usize) {
    report_mut(&mut nodes[a]).members[b].connected = false;
    report_mut(&mut nodes[b]).members[a].connected = false;
}

/// A function that edits the members' reports to simulate a fault.
type Fault = fn(&mut [Member]);

/// Faults in a three-node cluster, each with the only finding that it must produce.
const FAULTS: [(Fault, &str); 15] = [
    (|nodes| kill_node(nodes, 2), "n3 is down"),
    (
        |nodes| (1..3).for_each(|index| kill_node(nodes, index)),
        "n2 and n3 are down, or n1 is cut off from them",
    ),
    (|nodes| remove_report(nodes, 1, "silent"), "n2 is connected but not responding"),
    (|nodes| disconnect_nodes(nodes, 1, 2), "n2 and n3 are both up but cannot reach each other"),
    (
        |nodes| {
            disconnect_nodes(nodes, 0, 2);
            remove_report(nodes, 2, "down");
        },
        "n1 and n3 are both up but cannot reach each other",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[1]).disk_full = true;
            report_mut(&mut nodes[1]).disk_reserve_bytes = 5 << 20;
        },
        "the disk of n2 is full: 0 B free, 5.0 MiB reserved",
    ),
    (
        |nodes| report_mut(&mut nodes[1]).disk_stalled = true,
        "the disk of n2 is stalled: syncs hang or are persistently slow",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[2]).disk_sync_us = 40_000;
            report_mut(&mut nodes[0]).members[2].slow = true;
        },
        "the disk of n3 is slow: sync latency is 40 ms, compared to 1.0 ms on the fastest node",
    ),
    (
        |nodes| report_mut(&mut nodes[0]).members[2].slow = true,
        "n3 responds to n1 much more slowly than other nodes",
    ),
    (
        |nodes| report_mut(&mut nodes[1]).clock_error_ms = -30_500,
        "the clock of n2 is 30 s behind its peers",
    ),
    (
        |nodes| {
            let report = report_mut(&mut nodes[1]);
            report.serving = Some(Serving { ready: false, reason: "EIO".to_owned() });
            report.failed = true;
        },
        "n2 has stopped serving: EIO",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[1]).serving = Some(Serving::default());
            nodes[1].ring_state = "drained".to_owned();
        },
        "n2 is drained",
    ),
    (
        |nodes| report_mut(&mut nodes[2]).binary_version = "1.1.0".to_owned(),
        "members run different versions: 1.0.0 on n1 and n2; 1.1.0 on n3",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[1]).warnings =
                vec![Condition::ProtocolViolation.warning("node id3 is odd")]
        },
        "n2: node n3 is odd",
    ),
    (
        |nodes| {
            nodes.iter_mut().for_each(|node| {
                report_mut(node).warnings = vec![Condition::Plaintext.warning("all is open")]
            })
        },
        "all is open",
    ),
];

#[test]
fn each_fault_yields_only_its_root_cause() {
    let healthy = aggregate_overview(healthy_cluster_overview(3));
    assert_eq!((healthy.health.as_str(), healthy.findings), ("ok", Vec::new()));
    for (fault, expected) in FAULTS {
        let mut overview = healthy_cluster_overview(3);
        fault(&mut overview.nodes);
        let overview = aggregate_overview(overview);
        let texts: Vec<&str> =
            overview.findings.iter().map(|finding| finding.text.as_str()).collect();
        assert_eq!((overview.health.as_str(), texts), ("warning", vec![expected]));
    }
}

#[test]
fn equally_slow_disks_are_reported_only_above_absolute_threshold() {
    for (sync_us, slow) in [(30_000, 0), (150_000, 3)] {
        let mut overview = healthy_cluster_overview(3);
        overview.nodes.iter_mut().for_each(|node| report_mut(node).disk_sync_us = sync_us);
        assert_eq!(aggregate_overview(overview).findings.len(), slow);
    }
}

#[test]
fn region_is_reported_down_only_if_all_its_members_are() {
    let mut overview = healthy_cluster_overview(6);
    for (node, region) in overview.nodes.iter_mut().zip(["eu", "eu", "us", "us", "ap", "ap"]) {
        node.region = region.to_owned();
    }
    assert_eq!(aggregate_overview(overview.clone()).recommendations, []);
    (2..5).for_each(|index| kill_node(&mut overview.nodes, index));
    let findings = aggregate_overview(overview).findings;
    let findings = Vec::from_iter(findings.iter().map(|it| (&*it.kind, it.nodes.join(" "))));
    assert_eq!(findings, [("region_down", "n3 n4".to_owned()), ("down", "n5".to_owned())]);
}

#[test]
fn two_regions_are_healthy_but_a_third_is_recommended() {
    let mut overview = healthy_cluster_overview(2);
    overview.nodes[0].region = "eu".to_owned();
    overview.nodes[1].region = "us".to_owned();
    let overview = aggregate_overview(overview);
    assert_eq!((&*overview.health, &*overview.recommendations[0].kind), ("ok", "two_regions"));
}

#[test]
fn corrupt_replica_is_reported_before_other_faults() {
    let mut overview = healthy_cluster_overview(3);
    kill_node(&mut overview.nodes, 2);
    report_mut(&mut overview.nodes[0]).warnings = vec![Condition::ReplicaCorrupt.warning("bad")];
    assert_eq!(aggregate_overview(overview).findings[0].text, "n1: bad");
}

#[test]
fn warning_about_the_cluster_names_no_member() {
    let mut overview = healthy_cluster_overview(2);
    for node in &mut overview.nodes {
        report_mut(node).warnings =
            vec![Condition::UnderReplicated.warning("short"), Condition::Plaintext.warning("open")];
    }
    let findings = aggregate_overview(overview).findings;
    let findings = Vec::from_iter(findings.iter().map(|it| (&*it.text, it.nodes.len())));
    assert_eq!(findings, [("short", 0), ("open", 2)]);
}

#[test]
fn broken_links_are_grouped_by_common_node() {
    let mut overview = healthy_cluster_overview(5);
    (1..4).for_each(|other| disconnect_nodes(&mut overview.nodes, 4, other));
    let findings = aggregate_overview(overview).findings;
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].text, "n5 cannot reach n2, n3 and n4, although all are up");
}

/// Regression test: two nodes go down while the reports are being collected, so the local report
/// still lists them as connected. They must nevertheless be reported as down. Before the fix, the
/// cluster was reported as healthy.
#[test]
fn nodes_lost_while_collecting_reports_are_reported_down() {
    let mut overview = healthy_cluster_overview(3);
    (1..3).for_each(|index| remove_report(&mut overview.nodes, index, "down"));
    assert_eq!(aggregate_overview(overview).findings[0].nodes, ["n2", "n3"]);
}

#[test]
fn hints_are_summed_and_member_lists_are_removed() {
    let mut overview = healthy_cluster_overview(3);
    report_mut(&mut overview.nodes[0]).members[2].hint_bytes = 5;
    report_mut(&mut overview.nodes[1]).members[2].hint_bytes = 7;
    report_mut(&mut overview.nodes[0]).members[1].hint_count = 1;
    report_mut(&mut overview.nodes[0]).members[2].hint_count = 2;
    report_mut(&mut overview.nodes[1]).members[2].hint_count = 3;
    let Overview { nodes, hint_count, .. } = aggregate_overview(overview);
    assert_eq!((nodes[2].hint_count, hint_count), (5, 6));
    assert_eq!(nodes.iter().map(|node| node.hint_bytes).collect::<Vec<_>>(), [0, 0, 12]);
    assert!(reports(&nodes).all(|report| report.members.is_empty()));
}

#[test]
fn fully_drained_cluster_is_an_outage() {
    let mut overview = healthy_cluster_overview(3);
    overview.nodes.iter_mut().for_each(|node| node.ring_state = "drained".to_owned());
    assert_eq!(aggregate_overview(overview).health, "outage");
}

#[test]
fn outage_is_listed_after_its_cause_and_before_lesser_findings() {
    let mut overview = healthy_cluster_overview(3);
    overview.quorums.as_mut().expect("quorums").writable = 0;
    overview
        .findings
        .extend(findings::describe_unavailable_keyspaces(&["orders".to_owned()], true));
    report_mut(&mut overview.nodes[0]).warnings =
        vec![Condition::UnderReplicated.warning("too few nodes")];
    report_mut(&mut overview.nodes[1]).clock_error_ms = 30_000;
    assert_eq!(
        aggregate_overview(overview.clone()).findings[0].text,
        "keyspace orders has unavailable keys; the others are available at their default levels"
    );
    kill_node(&mut overview.nodes, 2);
    let findings = aggregate_overview(overview).findings;
    let kinds = Vec::from_iter(findings.iter().map(|finding| &*finding.kind));
    assert_eq!(kinds, ["down", "no_quorum", "clock", "under_replicated"]);
}

#[test]
fn outage_is_always_explained_by_a_finding() {
    let mut overview = healthy_cluster_overview(3);
    overview.quorums.as_mut().expect("quorums").writable = 7;
    let overview = aggregate_overview(overview);
    assert_eq!((&*overview.health, &*overview.findings[0].kind), ("outage", "no_quorum"));
}

/// Returns three nodes with the keyspaces `default`, `orders` (strong) and `settings` (R = 1, W = 3).
fn cluster_with_three_keyspaces() -> ClusterFixture {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    let replication = Some(new_replication_options(3, 1, 3));
    cluster.apply(create_keyspace_command("settings", Mode::Quorum, replication)).unwrap();
    cluster.complete_all_moves();
    cluster.apply(create_sharded_keyspace_command("orders", 1, 3)).unwrap();
    cluster
}

/// Returns the facts that `n1` collects from the members of `topology`, which are healthy and have
/// converged until `fault` edits their reports.
fn facts_after(topology: Topology, fault: Fault) -> Facts {
    let ids = Vec::from_iter((1..=topology.ring.members().len() as u64).map(NodeId));
    let ages = topology.placements().map(|(keyspace, _)| SyncAge {
        keyspace_id: keyspace.0,
        age_ms: Some(1000),
        raw_peer_id: 1,
    });
    let move_epoch = convergence::move_epoch(&topology).0;
    let sync = SyncReport { move_epoch, ages: ages.collect(), ..SyncReport::default() };
    let mut nodes = healthy_cluster_overview(ids.len()).nodes;
    for (node, id) in nodes.iter_mut().zip(&ids) {
        node.node_id = id.to_string();
        let report = report_mut(node);
        report.sync = Some(sync.clone());
        for (entry, peer) in report.members.iter_mut().zip(&ids) {
            entry.node_id = peer.to_string();
        }
    }
    fault(&mut nodes);
    let members: BTreeMap<NodeId, Member> = ids.iter().copied().zip(nodes).collect();
    let voters = vec![(1..=3).map(NodeId).collect()];
    let stable = GroupHealth { voters, is_stable: true, ..GroupHealth::default() };
    let groups = topology.state.groups().keys().copied().chain([GroupId::SYSTEM]);
    let groups = groups.map(|group| (group, stable.clone())).collect();
    let view = LocalView {
        local_id: NodeId(1),
        durable_state: Some(Arc::clone(&topology.state)),
        topology: Arc::new(topology),
        names: members.iter().map(|(id, member)| (*id, member.name.clone())).collect(),
        is_forming: false,
        refilling: BTreeSet::new(),
        ca_key_holders: None,
        are_ca_keys_announced: true,
        sloppy: false,
        leaderless: BTreeSet::new(),
    };
    Facts {
        cluster_id: String::new(),
        reported_by: "n1".to_owned(),
        survey: Some(Survey::new(view, members, groups, Duration::ZERO)),
        non_member: None,
        is_local_only: false,
    }
}

/// A fault in [`cluster_with_three_keyspaces`], and the verdict that it must produce.
struct Verdict {
    fault: Fault,
    health: &'static str,
    headline: &'static str,
    /// The availability, reason and remedy of each keyspace that is not fully available.
    keyspaces: &'static [[&'static str; 3]],
}

const VERDICTS: [Verdict; 5] = [
    Verdict { fault: |_| {}, health: "ok", headline: "all 3 nodes are up", keyspaces: &[] },
    Verdict {
        fault: |nodes| report_mut(&mut nodes[1]).clock_error_ms = 30_000,
        health: "warning",
        headline: "all keyspaces are available",
        keyspaces: &[],
    },
    Verdict {
        fault: |nodes| kill_node(nodes, 2),
        health: "degraded",
        headline: "2 of 3 keyspaces are fully available, and all can be read",
        keyspaces: &[[
            "reads available, writes unavailable",
            "`settings` needs W = 3, and 2 replicas are up",
            "Restart or reconnect n3. Until then, requests can use `--write-quorum 2`, but reads \
             may be stale.",
        ]],
    },
    Verdict {
        fault: |nodes| report_mut(&mut nodes[2]).disk_full = true,
        health: "degraded",
        headline: "2 of 3 keyspaces are fully available, and all can be read",
        keyspaces: &[[
            "reads available, writes unavailable",
            "`settings` needs W = 3, and 2 replicas are usable",
            "Resolve the problems that are reported for n3. Until then, requests can use \
             `--write-quorum 2`, but reads may be stale.",
        ]],
    },
    Verdict {
        fault: |nodes| (1..3).for_each(|index| kill_node(nodes, index)),
        health: "outage",
        headline: "some keys can be read, but none can be written",
        keyspaces: &[
            [
                "reads unavailable, writes unavailable",
                "`default` needs R = 2 and W = 2, and 1 replica is up",
                "Restart or reconnect n2 and n3. Until then, requests can use `--read-quorum 1` \
                 and `--write-quorum 1`, but reads may be stale.",
            ],
            [
                "reads unavailable, writes unavailable",
                "`orders` needs a leader with a majority, and has none in 1 of 1 shards",
                "Restart or reconnect n2 and n3.",
            ],
            [
                "reads available, writes unavailable",
                "`settings` needs W = 3, and 1 replica is up",
                "Restart or reconnect n2 and n3. Until then, requests can use `--write-quorum 1`, \
                 but reads may be stale.",
            ],
        ],
    },
];

#[test]
fn each_keyspace_has_its_own_availability_reason_and_remedy() {
    let topology = topology_of(&cluster_with_three_keyspaces());
    for Verdict { fault, health, headline, keyspaces } in VERDICTS {
        let overview = judge(facts_after(topology.clone(), fault), &OverviewRequest::default());
        let summary = (&*overview.health, &*overview.headline);
        assert_eq!(summary, (health, headline), "{:?}", overview.findings);
        assert_eq!(overview.availability.len(), 3);
        let affected = overview.availability.iter().filter(|it| !it.is_fully_available());
        let names: Vec<String> = affected.clone().map(|it| it.keyspace.clone()).collect();
        assert_eq!(overview.quorums.as_ref().expect("quorums").unavailable_keyspaces, names);
        let affected = affected.map(|it| {
            let extent = format!("reads {}, writes {}", it.read_state, it.write_state);
            [extent, it.reason.clone(), it.remedy.clone()]
        });
        let expected = keyspaces.iter().map(|texts| texts.map(str::to_owned));
        assert_eq!(Vec::from_iter(affected), Vec::from_iter(expected));
    }
}

#[test]
fn three_nodes_are_not_healthy_while_the_system_group_has_one_voter() {
    let mut facts = facts_after(topology_of(&cluster_with_three_keyspaces()), |_| {});
    let groups = &mut facts.survey.as_mut().unwrap().available.groups;
    groups.get_mut(&GroupId::SYSTEM).unwrap().voters = vec![vec![NodeId(1)]];
    let overview = judge(facts, &OverviewRequest::default());
    assert_eq!((&*overview.health, &*overview.findings[0].kind), ("warning", "catching_up"));
}

#[test]
fn keyspace_that_is_being_restored_is_unavailable_but_keeps_its_quorums() {
    for name in ["settings", "orders"] {
        let mut cluster = cluster_with_three_keyspaces();
        let keyspace = cluster.state.keyspace_named(name).unwrap().clone();
        let keyspaces = vec![{
            let mut target = RestoreTarget::new(keyspace);
            target.overwrite = true;
            target
        }];
        let restore = BackupCommand::Restore { backup: "b".to_owned(), keyspaces, run: 1 };
        cluster.apply(SystemCommand::Backup(restore)).unwrap();
        let overview =
            judge(facts_after(topology_of(&cluster), |_| {}), &OverviewRequest::default());
        let summary = (&*overview.health, &*overview.headline);
        assert_eq!(summary, ("degraded", "2 of 3 keyspaces are fully available"));
        let restoring = overview.availability.iter().find(|it| it.keyspace == name).unwrap();
        assert_eq!((restoring.readable, restoring.writable), (0, 0));
        assert!(!overview.is_fully_available());
        assert!(overview.has_all_quorums() && overview.fault_tolerance.is_some());
        assert!(overview.findings.iter().all(|it| it.kind != Condition::NoQuorum.name()));
    }
}

#[test]
fn full_disk_of_a_member_without_a_report_is_known_from_gossip() {
    let mut topology = topology_of(&cluster_with_three_keyspaces());
    topology.full.insert(NodeId(3));
    let facts = facts_after(topology, |nodes| remove_report(nodes, 2, "up"));
    let overview = judge(Facts { is_local_only: true, ..facts }, &OverviewRequest::default());
    assert_eq!(overview.quorums.expect("quorums").unavailable_keyspaces, ["settings"]);
}

#[test]
fn keyspace_that_has_lost_some_partitions_is_partially_available() {
    let replication = Some(new_replication_options(1, 1, 1));
    let create = create_keyspace_command("single", Mode::Quorum, replication);
    let topology = build_test_topology(state_after_commands(vec![create]), 3);
    let facts = facts_after(topology, |nodes| kill_node(nodes, 2));
    let overview = judge(facts, &OverviewRequest::default());
    assert_eq!(overview.headline, "1 of 2 keyspaces is fully available");
    let single = &overview.availability[1];
    assert_eq!((&*single.read_state, &*single.write_state), ("partial", "partial"));
    assert_eq!(
        single.reason,
        "`single` needs R = 1 and W = 1, and no replica is up for the worst partition"
    );
    assert_eq!(single.remedy, "Restart or reconnect n3.");
}

#[test]
fn recovery_is_suggested_only_if_no_member_is_absent() {
    let cases: [(Fault, bool); 6] = [
        (|_| {}, true),
        (|nodes| kill_node(nodes, 2), false),
        (|nodes| (1..3).for_each(|index| kill_node(nodes, index)), false),
        (|nodes| remove_report(nodes, 1, "silent"), false),
        (|nodes| disconnect_nodes(nodes, 1, 2), false),
        (|nodes| report_mut(&mut nodes[1]).disk_stalled = true, false),
    ];
    let topology = topology_of(&cluster_with_three_keyspaces());
    for (index, (fault, is_suggested)) in cases.into_iter().enumerate() {
        let mut facts = facts_after(topology.clone(), fault);
        let survey = facts.survey.as_mut().unwrap();
        survey.available.groups.values_mut().for_each(|group| group.is_leaderless = true);
        let local = survey.members.get_mut(&NodeId(1)).unwrap();
        report_mut(local).warnings.push(Condition::NoSystemLeader.warning("no leader"));
        let overview = judge(facts, &OverviewRequest::default());
        let findings = format!("{:?}", overview.findings);
        let keyspaces = format!("{:?}", overview.availability);
        for text in [findings, keyspaces] {
            assert_eq!(text.contains("raft recover"), is_suggested, "case {index}: {text}");
            assert!(!text.contains("cluster remove"), "case {index}: {text}");
        }
    }
}

/// Returns the distinct states of the partitions of `keyspace`, each followed by the replicas that
/// are not in sync.
fn ring_states(facts: Facts, keyspace: &str) -> BTreeSet<String> {
    let request = OverviewRequest { keyspace: keyspace.to_owned(), ..OverviewRequest::default() };
    let overview = judge(facts, &request);
    let mut states = BTreeSet::new();
    for partition in overview.ring.iter().flat_map(|ring| &ring.partition_health) {
        assert!(partition.owners.len() >= 3, "{partition:?}");
        let mut text = partition.state.clone();
        for replica in partition.owners.iter().filter(|replica| replica.state != "in_sync") {
            let name = &overview.nodes[replica.node_index as usize].name;
            text.push_str(&format!(", {name} {}", replica.state));
        }
        states.insert(text);
    }
    states
}

#[test]
fn ring_shows_the_state_of_each_replica() {
    let cases: [(Fault, &str, &str); 8] = [
        (|_| {}, "default", "in_sync"),
        (|_| {}, "orders", "in_sync"),
        (|nodes| kill_node(nodes, 2), "default", "behind, n3 unavailable"),
        (|nodes| kill_node(nodes, 2), "orders", "behind, n3 unavailable"),
        (|nodes| kill_node(nodes, 2), "settings", "unavailable, n3 unavailable"),
        (|nodes| report_mut(&mut nodes[1]).sync = None, "default", "behind, n2 behind"),
        (|nodes| report_mut(&mut nodes[0]).members[2].hint_count = 1, "default", "in_sync"),
        (
            |nodes| report_mut(&mut nodes[0]).members[2].hint_count = 1000,
            "default",
            "behind, n3 behind",
        ),
    ];
    let topology = topology_of(&cluster_with_three_keyspaces());
    for (fault, keyspace, expected) in cases {
        let states = ring_states(facts_after(topology.clone(), fault), keyspace);
        assert_eq!(Vec::from_iter(states), [expected], "{keyspace}");
    }
    assert!(ring_states(facts_after(topology, |_| {}), "unknown").is_empty());
}

#[test]
fn ring_shows_incoming_replicas_and_those_that_are_behind_during_a_move() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    cluster.apply(register_node_command(4, 1, |_| {})).unwrap();
    let advance = next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports());
    if let Some(command) = advance {
        cluster.apply(command).unwrap();
    }
    let facts = facts_after(topology_of(&cluster), |nodes| report_mut(&mut nodes[1]).sync = None);
    let states = ring_states(facts, "default");
    assert!(states.contains("moving, n2 behind, n4 moving"), "{states:?}");
}
