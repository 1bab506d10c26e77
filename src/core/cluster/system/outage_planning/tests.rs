//! Tests of the layouts, moves and handovers during an outage of the region `us`.

use std::collections::BTreeMap;

use super::*;
use crate::cluster::system::fixtures::{
    ClusterFixture, alter_regions_command, create_keyspace_command, drop_keyspace_command,
    node_id_set, register_node_command, remove_node_command, replication_options,
};
use crate::cluster::system::member_report::MemberReport;
use crate::cluster::system::partition_map::MovePhase;
use crate::cluster::system::regions::RegionOptions;
use crate::cluster::system::transfers::next_advance_moves_command;

/// The nodes in `us`.
const CUT_OFF: [u64; 3] = [4, 5, 6];

const KEYSPACES: [&str; 4] = ["default", "single", "wide", "carts"];

fn set_replicas(name: &str, replicas: &str) -> SystemCommand {
    let replicas = Some(replicas.parse().unwrap());
    alter_regions_command(name, RegionOptions { replicas, ..RegionOptions::default() })
}

fn create(name: &str, factor: u32) -> SystemCommand {
    create_keyspace_command(name, Mode::Quorum, replication_options(Some(factor), None, None))
}

fn join_in_eu(node: u64) -> SystemCommand {
    register_node_command(node, 1, |member| member.region = "eu".to_owned())
}

/// Returns a settled cluster with three nodes each in `eu` and `us`, followed by the nodes in
/// `others`. It has keyspaces with N = 3, 1 and 5, and one with three replicas per region.
fn cluster_with(others: &[&str]) -> ClusterFixture {
    let locations = [&["eu/a", "eu/b", "eu/c", "us/a", "us/b", "us/c"], others].concat();
    let mut cluster = ClusterFixture::with_locations(&locations);
    let commands = [create("single", 1), create("wide", 5), create("carts", 3)];
    for command in commands.into_iter().chain([set_replicas("carts", "eu=3,us=3")]) {
        cluster.complete_all_moves();
        cluster.apply(command).unwrap();
    }
    cluster.complete_all_moves();
    cluster
}

fn reachable_nodes(cluster: &ClusterFixture) -> BTreeSet<NodeId> {
    let members: BTreeSet<NodeId> = cluster.state.members().keys().copied().collect();
    &members - &node_id_set(CUT_OFF)
}

/// Acts as the leader and as the reachable nodes, until no move can advance without `us`.
fn advance_during_outage(cluster: &mut ClusterFixture) {
    loop {
        let up = reachable_nodes(cluster);
        let mut reports = cluster.up_to_date_reports();
        reports.extend(CUT_OFF.map(|node| (NodeId(node), MemberReport::default())));
        let state = &cluster.state;
        let copied = state.partition_map().active_moves().find_map(|(partition, _, moving)| {
            let MovePhase::Copying { waiting } = &moving.phase else { return None };
            let node = *waiting.intersection(&up).next()?;
            let incarnation = state.members()[&node].member.incarnation;
            let partitions = BTreeMap::from([(partition, moving.since)]);
            Some(SystemCommand::ReportCopied { node, incarnation, partitions })
        });
        let command =
            next_outage_command(state, |node| (!up.contains(&node)).then_some(MIN_OUTAGE))
                .or_else(|| next_advance_moves_command(state, &reports))
                .or(copied);
        let Some(command) = command else { return };
        cluster.apply(command).unwrap();
    }
}

fn heal(cluster: &mut ClusterFixture) {
    cluster.apply(next_outage_command(&cluster.state, |_| None).unwrap()).unwrap();
    cluster.complete_all_moves();
    assert!(cluster.state.partition_map().outages().is_empty());
}

fn plan_bypass(cluster: &ClusterFixture, command: &SystemCommand) -> Option<RegionBypass> {
    let up = &reachable_nodes(cluster) | &node_id_set([9]);
    RegionBypass::plan(&cluster.state, std::slice::from_ref(command), &up).unwrap()
}

/// Applies a command that needs a bypass. Its moves start, but cannot copy from `us`, and complete
/// once the bypass follows.
fn force(cluster: &mut ClusterFixture, command: SystemCommand) {
    let bypass = plan_bypass(cluster, &command).unwrap();
    assert!(bypass.is_caused_by_change && !bypass.moves_into_regions, "{bypass:?}");
    cluster.apply(command.forced_if(true)).unwrap();
    cluster
        .apply(SystemCommand::SetUnreachableRegions { regions: bypass.regions.clone() })
        .unwrap();
    let start = next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports());
    cluster.apply(start.unwrap()).unwrap();
    assert!(!cluster.state.partition_map().is_settled());
    cluster.apply(bypass.into_command()).unwrap();
    advance_during_outage(cluster);
    assert!(cluster.state.partition_map().is_idle());
}

#[test]
fn join_replaces_owners_only_within_its_region_and_is_balanced_after_the_outage() {
    for others in [&[][..], &["ap/a"], &["ap/a", "ap/b"]] {
        let mut cluster = cluster_with(others);
        let before = KEYSPACES.map(|name| cluster.state.target_ring_of(name));
        assert_eq!(plan_bypass(&cluster, &join_in_eu(9)), None);
        cluster.apply(join_in_eu(9)).unwrap();
        // The moves of the balanced layout start before the outage is noticed.
        let start = next_advance_moves_command(&cluster.state, &cluster.up_to_date_reports());
        cluster.apply(start.unwrap()).unwrap();
        advance_during_outage(&mut cluster);
        let map = cluster.state.partition_map();
        assert!(map.is_settled() && map.outages().handovers().is_empty(), "{others:?}");
        for (name, old) in KEYSPACES.iter().zip(&before) {
            let new = cluster.state.target_ring_of(name);
            let preserves = |id| map.outages().preserves_overlap(old, &new, id, |_| true);
            assert!(partition_ids(8).all(preserves), "{name} with {others:?}");
        }
        assert!(cluster.state.target_ring_of("carts").partitions_of(NodeId(9)).count() > 0);

        // A keyspace that needs longer lists changes no owner in the unbalanced layout.
        let frozen = cluster.state.target_ring_of("wide");
        cluster.apply(create("wider", 7)).unwrap();
        let extended = cluster.state.target_ring_of("wide");
        assert!(partition_ids(8).all(|id| frozen.primaries(id) == extended.primaries(id)));

        heal(&mut cluster);
        let layout = cluster.state.partition_map().target_layout();
        let factors = cluster.state.quorum_keyspaces().map(Keyspace::factor).collect::<Vec<_>>();
        assert_eq!(layout.with_members(layout.members(), &factors).as_ref(), Ok(layout));
    }
}

#[test]
fn outage_without_moves_is_not_recorded() {
    let cluster = cluster_with(&[]);
    let downtime_of = |node: NodeId| CUT_OFF.contains(&node.0).then_some(Duration::MAX);
    assert_eq!(next_outage_command(&cluster.state, downtime_of), None);
}

#[test]
fn region_can_shrink_and_grow_again_once_the_other_is_bypassed() {
    let mut cluster = cluster_with(&[]);
    let removal = remove_node_command(3);
    let bypass = plan_bypass(&cluster, &removal).unwrap();
    assert!(bypass.is_caused_by_change && bypass.moves_into_regions, "{bypass:?}");
    cluster.apply(removal).unwrap();
    cluster.apply(bypass.into_command()).unwrap();
    advance_during_outage(&mut cluster);
    // With five nodes left, five replicas need every node in `us`.
    assert!(describe_blocked_moves(&cluster.state).unwrap().contains("wide"));
    assert_eq!(cluster.state.partition_map().active_moves().count(), 0);
    cluster.apply(join_in_eu(9)).unwrap();
    advance_during_outage(&mut cluster);
    assert!(cluster.state.partition_map().is_idle());
    assert_eq!(cluster.state.target_ring_of("carts").partitions_of(NodeId(9)).count(), 8);
    heal(&mut cluster);
}

#[test]
fn former_owners_are_needed_until_the_handover_or_until_their_rows_are_gone() {
    let former_owners = |cluster: &ClusterFixture| {
        let outages = cluster.state.partition_map().outages();
        CUT_OFF.map(|node| outages.handover_count_of(NodeId(node)))
    };
    let without_us = || {
        let mut cluster = cluster_with(&[]);
        force(&mut cluster, set_replicas("carts", "eu=3"));
        assert_eq!(former_owners(&cluster), [8, 8, 8]);
        assert_eq!(SystemState::decode(&cluster.state.encode()).unwrap(), cluster.state);
        cluster
    };
    heal(&mut without_us());
    let mut cluster = without_us();
    cluster.apply(remove_node_command(4).forced_if(true)).unwrap();
    assert_eq!(former_owners(&cluster), [0, 8, 8]);
    cluster.apply(drop_keyspace_command("carts")).unwrap();
    assert_eq!(former_owners(&cluster), [0, 0, 0]);
}

#[test]
fn keyspace_does_not_move_into_a_bypassed_region() {
    let mut cluster = cluster_with(&[]);
    let command = set_replicas("carts", "us=3");
    let bypass = plan_bypass(&cluster, &command).unwrap();
    assert!(bypass.moves_into_regions);
    cluster.apply(command).unwrap();
    cluster.apply(bypass.into_command()).unwrap();
    advance_during_outage(&mut cluster);
    assert_eq!(cluster.state.partition_map().unfinished_move_count(8), 8);
    heal(&mut cluster);
}

#[test]
fn plan_reports_new_replicas_in_an_unreachable_region() {
    let mut cluster = cluster_with(&[]);
    cluster.apply(set_replicas("carts", "eu=3")).unwrap();
    cluster.complete_all_moves();
    let bypass = plan_bypass(&cluster, &set_replicas("carts", "eu=3,us=1")).unwrap();
    assert!(bypass.is_caused_by_change && bypass.moves_into_regions, "{bypass:?}");
    assert_eq!(plan_bypass(&cluster, &set_replicas("carts", "eu=2")), None);
}
