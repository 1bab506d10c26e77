//! Tests of how evenly a ring balances load. The bounds hold for every seed that was tried.
//!
//! To print the table in decision 0001, run `cargo test --lib ring::balance_tests -- --ignored
//! --nocapture`.

use super::tests::{member, owner_changes};
use super::*;

/// The default number of vnodes.
const VNODES: u32 = 128;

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

/// Builds a ring of equally sized nodes. The nodes are assigned to zones round-robin, and `zones`
/// is the number of zones, or 0 to use no zones.
fn seeded_ring(seed: u64, nodes: usize, zones: usize, partitions: u32, factor: u32) -> Ring {
    let members: Vec<RingMember> = (seeded_node_ids(seed).take(nodes).enumerate())
        .map(|(index, node)| match index.checked_rem(zones) {
            Some(zone) => member(node, &format!("z{zone}"), VNODES),
            None => member(node, "", VNODES),
        })
        .collect();
    Ring::new(Epoch(1), partitions, factor, &members).expect("valid parameters")
}

/// Returns each node's relative deviation from its fair share of partitions.
fn deviations_from_fair_share(ring: &Ring) -> Vec<f64> {
    let replicas = f64::from(ring.partition_count() * ring.replicas_per_partition());
    let fair = replicas / ring.members().len() as f64;
    (ring.members().iter())
        .map(|member| ring.partitions_of(member.node).count() as f64 / fair - 1.0)
        .collect()
}

fn worst_deviation_from_fair_share(ring: &Ring) -> f64 {
    deviations_from_fair_share(ring)
        .into_iter()
        .fold(0.0, |worst, deviation| deviation.abs().max(worst))
}

/// Asserts that no node deviates from its fair share of partitions by more than the fraction
/// `bound`. Checks one ring for each seed from 1 to `seeds`.
fn assert_balanced_within(bound: f64, seeds: u64, nodes: usize, partitions: u32) {
    for seed in 1..=seeds {
        let worst = worst_deviation_from_fair_share(&seeded_ring(seed, nodes, 0, partitions, 3));
        assert!(worst <= bound, "seed {seed}, {nodes} nodes: {:.1} %", worst * 100.0);
    }
}

#[test]
fn load_is_within_15_percent_with_4096_partitions() {
    for nodes in 3..=32 {
        assert_balanced_within(0.15, 4, nodes, 4096);
    }
}

#[test]
fn load_is_within_15_percent_with_128_partitions_per_node() {
    for nodes in [4, 8, 16] {
        assert_balanced_within(0.15, 20, nodes, 128 * nodes as u32);
    }
}

/// Checks that with the default of 256 partitions, the load stays within the bounds that were
/// measured earlier. They are documented under "Load balance" in the ring's module documentation.
#[test]
fn default_partition_count_meets_documented_balance() {
    for (nodes, bound) in [(3, 0.15), (5, 0.15), (12, 0.25), (32, 0.5)] {
        assert_balanced_within(bound, 20, nodes, 256);
    }
}

/// A leave moves the same partitions as a join, but in reverse, so this test bounds the data
/// movement of both.
#[test]
fn join_moves_at_most_130_percent_of_fair_share() {
    for (partitions, max_nodes) in [(256, 8), (4096, 32)] {
        for nodes in 3..max_nodes {
            let seed = nodes as u64;
            let before = seeded_ring(seed, nodes, 0, partitions, 3);
            let after = seeded_ring(seed, nodes + 1, 0, partitions, 3);
            let fair = f64::from(partitions * 3) / (nodes + 1) as f64;
            let moved = owner_changes(&before, &after).len() as f64;
            assert!(moved <= 1.3 * fair, "{partitions} partitions, {nodes} nodes: {moved}");
        }
    }
}

#[test]
fn load_is_proportional_to_vnodes() {
    let members: Vec<RingMember> = (seeded_node_ids(1).take(12).enumerate())
        .map(|(index, node)| member(node, "", if index < 6 { 64 } else { 192 }))
        .collect();
    let ring = Ring::new(Epoch(1), 4096, 1, &members).expect("valid parameters");
    let small: usize =
        (members[..6].iter()).map(|member| ring.partitions_of(member.node).count()).sum();
    let share = small as f64 / 4096.0;
    assert!(
        (0.22..0.28).contains(&share),
        "nodes with a quarter of the vnodes own {share:.3} of the partitions"
    );
}

/// Builds one ring for each seed from 1 to `seeds`, and prints a table row that summarizes their
/// load balance. The row shows, in percent, the standard deviation of the nodes' loads from their
/// fair share. It also shows the median and the maximum, over all rings, of the worst deviation
/// within a ring.
fn print_balance_table_row(nodes: usize, zones: usize, partitions: u32, factor: u32, seeds: u64) {
    let mut squares = 0.0;
    let mut count = 0;
    let mut worst_of_ring = Vec::new();
    for seed in 1..=seeds {
        let ring = seeded_ring(seed, nodes, zones, partitions, factor);
        squares += deviations_from_fair_share(&ring)
            .iter()
            .map(|deviation| deviation.powi(2))
            .sum::<f64>();
        count += nodes;
        worst_of_ring.push(worst_deviation_from_fair_share(&ring));
    }
    worst_of_ring.sort_by(f64::total_cmp);
    let percent = |fraction: f64| format!("{:.1}", fraction * 100.0);
    println!(
        "| {nodes} | {zones} | {factor} | {partitions} | {} | {} | {} |",
        percent((squares / f64::from(count as u32)).sqrt()),
        percent(worst_of_ring[worst_of_ring.len() / 2]),
        percent(worst_of_ring[worst_of_ring.len() - 1]),
    );
}

#[test]
#[ignore = "prints the table for decision 0001; takes several minutes"]
fn print_balance_table() {
    println!("| nodes | zones | N | Q | standard deviation | median worst | worst |");
    for partitions in [256, 1024, 4096, 16_384] {
        for nodes in [3, 4, 5, 8, 12, 16, 24, 32] {
            print_balance_table_row(nodes, 0, partitions, 3, 100);
        }
        print_balance_table_row(12, 3, partitions, 3, 100);
        print_balance_table_row(32, 0, partitions, 1, 100);
        print_balance_table_row(32, 0, partitions, 5, 100);
    }
}
