//! Tests of how evenly a layout balances load, and of how many replicas a change moves.
//!
//! To print the measurements as a table, run `cargo test -p coterie-core ring::balance_tests --
//! --ignored --nocapture`.
//!
//! With 256 partitions, N = 3 and up to 75 equal nodes in equal zones, the fullest node has at most
//! 1.08 times the mean load. A join or a leave copies up to 1.18 times the node's share on average,
//! and 2.08 times at worst.

use super::tests::{build_layout, member, owner_changes, ring_of};
use super::*;

/// The default number of vnodes.
const VNODES: u32 = 128;

/// The default number of partitions.
const PARTITIONS: u32 = 256;

/// Returns a seeded sequence of node IDs (SplitMix64; Steele et al., 2014).
fn seeded_node_ids(seed: u64) -> impl Iterator<Item = u64> {
    (1u64..).map(move |index| {
        let golden_gamma = 0x9e37_79b9_7f4a_7c15u64;
        let mut word =
            seed.wrapping_mul(0x1_0000_0001).wrapping_add(index.wrapping_mul(golden_gamma));
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    })
}

/// Returns equal members, assigned round-robin to `zones` zones, or to none if `zones` is 0.
fn seeded_members(seed: u64, nodes: usize, zones: usize) -> Vec<RingMember> {
    (seeded_node_ids(seed).take(nodes).enumerate())
        .map(|(index, node)| match index.checked_rem(zones) {
            Some(zone) => member(node, &format!("z{zone}"), VNODES),
            None => member(node, "", VNODES),
        })
        .collect()
}

/// Returns the number of partitions of each member.
fn loads(ring: &Ring) -> BTreeMap<NodeId, usize> {
    let mut loads: BTreeMap<_, _> = ring.members().iter().map(|member| (member.node, 0)).collect();
    for node in partition_ids(ring.partition_count()).flat_map(|id| ring.primaries(id)) {
        *loads.get_mut(node).unwrap() += 1;
    }
    loads
}

/// Returns the largest difference between a node's load and its fair share, in partitions.
fn worst_deviation(ring: &Ring) -> f64 {
    let replicas = f64::from(ring.partition_count() * ring.replicas_per_partition());
    let per_vnode = replicas / f64::from(ring.total_vnode_count());
    let deviations = loads(ring).into_values().zip(ring.members());
    deviations
        .map(|(load, member)| (load as f64 - per_vnode * f64::from(member.vnodes)).abs())
        .fold(0.0, f64::max)
}

/// Returns the number of replicas that must be copied between two layouts with N = 3.
fn copies(before: &Layout, after: &Layout) -> f64 {
    let changes = owner_changes(&ring_of(before, 3), &ring_of(after, 3));
    changes.iter().map(|change| change.gained.len()).sum::<usize>() as f64
}

/// The measurements at one cluster size, with N = 3.
struct GrowthStep {
    layout: Layout,
    /// The load of the fullest node, divided by the mean.
    fullest: f64,
    /// The replicas that the last join moved, divided by the mean load.
    join: f64,
    /// The replicas that a leave would move, divided by the load of the leaving node.
    leave: f64,
}

/// Adds the members one at a time to a layout that serves N up to `depth`, and measures each size
/// from four nodes.
fn grow(members: &[RingMember], depth: u32) -> Vec<GrowthStep> {
    let factor = ReplicationFactor::Total(depth);
    let mut before = build_layout(PARTITIONS, &members[..1], &factor);
    let mut steps = Vec::new();
    for nodes in 2..=members.len() {
        let layout = before.with_members(&members[..nodes], [&factor]).unwrap();
        if nodes > 3 {
            let mut others = members[..nodes].to_vec();
            let leaving = others.remove(members[nodes - 1].node.0 as usize % nodes).node;
            let left = layout.with_members(&others, [&factor]).unwrap();
            let loads = loads(&ring_of(&layout, 3));
            let mean = f64::from(3 * PARTITIONS) / nodes as f64;
            steps.push(GrowthStep {
                layout: layout.clone(),
                fullest: *loads.values().max().unwrap() as f64 / mean,
                join: copies(&before, &layout) / mean,
                leave: copies(&layout, &left) / loads[&leaving] as f64,
            });
        }
        before = layout;
    }
    steps
}

#[test]
fn up_to_75_equal_nodes_are_balanced_and_changes_move_little() {
    for seed in 1..=3 {
        for GrowthStep { layout, fullest, join, leave } in grow(&seeded_members(seed, 75, 0), 3) {
            let context = format!("seed {seed}, {} nodes", layout.members().len());
            assert!(fullest <= 1.1, "{context}: the fullest node has {fullest} times the mean");
            assert!(join <= 1.2, "{context}: a join moved {join} times the share");
            assert!(leave <= 1.3, "{context}: a leave moved {leave} times the share");
            for factor in 1..=3 {
                let deviation = worst_deviation(&ring_of(&layout, factor));
                assert!(deviation < 1.0, "{context}, N = {factor}: {deviation} partitions");
            }
        }
    }
}

#[test]
fn equal_zones_are_balanced_and_changes_move_little_on_average() {
    let steps = grow(&seeded_members(1, 45, 3), 3);
    for step in steps.iter().filter(|step| step.layout.members().len() % 3 == 0) {
        assert!(worst_deviation(&ring_of(&step.layout, 3)) < 1.0);
    }
    let moved: f64 = steps.iter().map(|step| step.join + step.leave).sum();
    let mean = moved / (2 * steps.len()) as f64;
    assert!(mean <= 1.2, "a change moved {mean} times the share on average");
}

#[test]
fn load_is_proportional_to_vnodes_for_every_replication_factor() {
    let mut members = seeded_members(1, 20, 0);
    members.iter_mut().zip([64, 128, 200].into_iter().cycle()).for_each(|(member, vnodes)| {
        member.vnodes = vnodes;
    });
    let layout = grow(&members, 5).pop().unwrap().layout;
    for factor in 1..=5 {
        assert!(worst_deviation(&ring_of(&layout, factor)) < 1.0, "N = {factor}");
    }
}

#[test]
fn nodes_of_unequal_zones_share_the_load_of_their_zone() {
    let zones = ["a", "b", "b", "c", "c", "c", "c"];
    let members: Vec<_> = zones.iter().zip(1..).map(|(zone, node)| member(node, zone, 8)).collect();
    let layout = grow(&members, 3).pop().unwrap().layout;
    let loads: Vec<usize> = loads(&ring_of(&layout, 3)).into_values().collect();
    assert_eq!(loads, [256, 128, 128, 64, 64, 64, 64]);
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn maximum_partition_count_is_balanced() {
    let members = seeded_members(1, 5, 0);
    let factor = ReplicationFactor::Total(1);
    let before = build_layout(MAX_PARTITIONS, &members[..1], &factor);
    let layout = before.with_members(&members, [&factor]).unwrap();
    assert!(worst_deviation(&ring_of(&layout, 1)) < 1.0);
}

#[test]
#[ignore = "prints the table of measurements"]
fn print_balance_table() {
    println!("| zones | largest N | fullest | join, mean | worst | leave, mean | worst |");
    for (zones, depth) in [(0, 3), (0, 5), (3, 3), (5, 3)] {
        let steps: Vec<GrowthStep> =
            (1..=20).flat_map(|seed| grow(&seeded_members(seed, 75, zones), depth)).collect();
        // Unequal zones have unequal shares, so consider only the sizes with equal zones.
        let is_even = |step: &&GrowthStep| step.layout.members().len().is_multiple_of(zones.max(1));
        let steps: Vec<&GrowthStep> = steps.iter().filter(is_even).collect();
        let worst = |of: fn(&&GrowthStep) -> f64| steps.iter().map(of).fold(0.0, f64::max);
        let mean =
            |of: fn(&&GrowthStep) -> f64| steps.iter().map(of).sum::<f64>() / steps.len() as f64;
        println!(
            "| {zones} | {depth} | {:.2} | {:.2} | {:.2} | {:.2} | {:.2} |",
            worst(|step| step.fullest),
            mean(|step| step.join),
            worst(|step| step.join),
            mean(|step| step.leave),
            worst(|step| step.leave),
        );
    }
}
