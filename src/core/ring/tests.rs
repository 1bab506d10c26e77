//! Tests of the ring: golden values, lookups, and properties that hold for any members.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

pub(super) fn member(node: u64, zone: &str, vnodes: u32) -> RingMember {
    RingMember::new(NodeId(node), zone, vnodes)
}

impl Ring {
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node)
    }
}

fn build_ring(partitions: u32, replication_factor: u32, members: &[RingMember]) -> Ring {
    Ring::new(Epoch(1), partitions, replication_factor, members).expect("valid parameters")
}

/// Returns five members without zones, each with the default 128 vnodes.
fn five_members() -> Vec<RingMember> {
    (1..=5).map(|node| member(node, "", 128)).collect()
}

fn preference_list(ring: &Ring, partition: PartitionId) -> Vec<NodeId> {
    ring.primaries(partition).iter().copied().chain(ring.fallback_nodes(partition)).collect()
}

/// Returns the partitions whose primaries differ between the rings, in order of ID.
///
/// A change of order alone is not a move. A partition that exists in only one ring has no primaries
/// in the other.
pub(super) fn owner_changes(old: &Ring, new: &Ring) -> Vec<OwnerChange> {
    (0..old.partition_count().max(new.partition_count()))
        .map(|partition| PartitionId(partition as u16))
        .map(|partition| OwnerChange {
            partition,
            gained: nodes_only_in_left(new.primaries(partition), old.primaries(partition)),
            lost: nodes_only_in_left(old.primaries(partition), new.primaries(partition)),
        })
        .filter(|change| !change.gained.is_empty() || !change.lost.is_empty())
        .collect()
}

fn nodes_only_in_left(left: &[NodeId], right: &[NodeId]) -> Vec<NodeId> {
    left.iter().copied().filter(|node| !right.contains(node)).collect()
}

/// Stored keys are located by their tokens, so these expected values must never change. For
/// "hello", the reference implementation of MurmurHash3 prints the two words cbd8a7b341bd9b02 and
/// 5b1e906a48ae1d19. The token is the second word.
#[test]
fn key_tokens_match_recorded_values() {
    assert_eq!(token_of(&Key::from("hello")), Token(0x5b1e_906a_48ae_1d19));
    assert_eq!(token_of(&Key::from("cart:{hello}:items")), Token(0x5b1e_906a_48ae_1d19));
    assert_eq!(token_of(&Key::from("")), Token(0));
    let long = "The quick brown fox jumps over the lazy dog";
    assert_eq!(token_of(&Key::from(long)), Token(0x7a43_3ca9_c49a_9347));
}

/// Nodes of different versions must agree on placement, so these values must never change.
#[test]
fn replica_placement_matches_recorded_values() {
    let tokens: Vec<u64> =
        tokens_of_node(NodeId(1), 128).map(|token| token.0).step_by(100).take(4).collect();
    assert_eq!(
        tokens,
        [
            0x47aa_f80d_5158_a76e,
            0xefeb_848d_dfca_aef6,
            0x1ead_8a7b_6d67_39cd,
            0x18a3_e3c8_58fa_267a
        ]
    );
    let ring = build_ring(256, 3, &five_members());
    let placed: Vec<String> = [0, 1, 100, 255]
        .map(|partition| preference_list(&ring, PartitionId(partition)))
        .iter()
        .map(|nodes| nodes.iter().map(|node| node.0.to_string()).collect())
        .collect();
    assert_eq!(placed, ["21345", "12345", "43215", "15342"]);
}

#[test]
fn batch_of_node_tokens_is_spread_evenly_over_the_ring() {
    let tokens: Vec<u64> = tokens_of_node(NodeId(9), 64).map(|token| token.0).collect();
    assert_eq!(tokens.len(), 2 * tokens::TIER_TOKENS);
    for tier in tokens.chunks(tokens::TIER_TOKENS) {
        let arcs: BTreeSet<u64> = tier.iter().map(|token| token >> 57).collect();
        let strata: BTreeSet<u64> = tier.iter().map(|token| (token >> 50) & 127).collect();
        assert_eq!((arcs.len(), strata.len()), (128, 128));
    }
}

#[test]
fn adding_vnodes_keeps_existing_tokens() {
    let tokens = |vnodes| tokens_of_node(NodeId(9), vnodes).collect::<Vec<_>>();
    let few = tokens(40);
    let many = tokens(130);
    assert_eq!(few, many[..few.len()]);
    assert_eq!(many.len(), 130 * TOKENS_PER_VNODE);
}

#[test]
fn invalid_parameters_are_rejected() {
    let error = |partitions, factor, members: &[RingMember]| {
        Ring::new(Epoch(1), partitions, factor, members).expect_err("the parameters are invalid")
    };
    for got in [0, 3, 255, 65_536] {
        assert_eq!(error(got, 3, &[]), RingError::PartitionsNotPowerOfTwo { got });
    }
    assert_eq!(error(256, 0, &[]), RingError::ReplicationFactorZero);
    let node = NodeId(1);
    let max_vnodes = MAX_VNODES;
    for got in [0, MAX_VNODES + 1] {
        let expected = RingError::VnodesOutOfRange { node, got, max_vnodes };
        assert_eq!(error(256, 3, &[member(1, "", got)]), expected);
    }
    let twice = [member(1, "", 8), member(2, "", 8), member(1, "a", 9)];
    assert_eq!(error(256, 3, &twice), RingError::DuplicateNode { node });
}

#[test]
fn empty_ring_has_no_primaries() {
    let ring = build_ring(256, 3, &[]);
    assert_eq!(
        (ring.replicas_per_partition(), ring.total_vnode_count(), ring.members().len()),
        (0, 0, 0)
    );
    let partition = ring.partition_of(&Key::from("k"));
    assert!(preference_list(&ring, partition).is_empty());
    assert_eq!(ring.partitions_of(NodeId(1)).count(), 0);
}

#[test]
fn accessors_return_ring_parameters() {
    let unsorted = [member(7, "b", 3), member(2, "a", 5)];
    let ring = Ring::new(Epoch(4), 1024, 3, &unsorted).expect("valid parameters");
    assert_eq!(
        (ring.epoch(), ring.partition_count(), ring.replication_factor()),
        (Epoch(4), 1024, 3)
    );
    assert_eq!((ring.replicas_per_partition(), ring.total_vnode_count()), (2, 8));
    assert_eq!(ring.members(), [unsorted[1].clone(), unsorted[0].clone()]);
    assert!(ring.contains(NodeId(7)) && !ring.contains(NodeId(3)));
}

#[test]
fn partition_is_high_bits_of_token() {
    for (partitions, token, expected) in [
        (1, u64::MAX, 0),
        (2, u64::MAX >> 1, 0),
        (2, 1 << 63, 1),
        (256, 0x7f << 56, 0x7f),
        (MAX_PARTITIONS, u64::MAX, 32_767),
    ] {
        let found = build_ring(partitions, 1, &[]).partitioning().partition_for_token(Token(token));
        assert_eq!(found, PartitionId(expected), "{partitions} partitions, {token:x}");
    }
}

#[test]
fn out_of_range_partition_has_no_nodes() {
    let ring = build_ring(16, 3, &five_members());
    assert!(!preference_list(&ring, PartitionId(15)).is_empty());
    for beyond in [16, u16::MAX] {
        assert!(preference_list(&ring, PartitionId(beyond)).is_empty());
    }
}

#[test]
fn node_is_listed_as_primary_of_exactly_its_partitions() {
    let ring = build_ring(64, 3, &five_members());
    let replicas: usize = (1..=5).map(|node| ring.partitions_of(NodeId(node)).count()).sum();
    assert_eq!(replicas, 64 * 3);
    for partition in ring.partitions_of(NodeId(2)) {
        assert!(ring.primaries(partition).contains(&NodeId(2)));
    }
}

#[test]
fn owner_changes_list_gained_and_lost_nodes() {
    let four = build_ring(64, 3, &five_members()[..4]);
    let five = build_ring(64, 3, &five_members());
    assert_eq!(owner_changes(&five, &five), []);
    let joins = owner_changes(&four, &five);
    let leaves = owner_changes(&five, &four);
    assert_eq!(joins.len(), five.partitions_of(NodeId(5)).count());
    for (join, leave) in joins.iter().zip(&leaves) {
        assert_eq!(
            (join.partition, &join.gained, &join.lost),
            (leave.partition, &leave.lost, &leave.gained)
        );
        assert_eq!((&join.gained[..], join.lost.len()), (&[NodeId(5)][..], 1));
    }
    let from_empty = owner_changes(&build_ring(64, 3, &[]), &four);
    assert_eq!(from_empty.len(), 64);
    assert!(from_empty.iter().all(|found| found.gained == four.primaries(found.partition)));
}

/// Generates members with few vnodes, arbitrary IDs, and one of four zones or no zone.
fn any_members() -> impl Strategy<Value = Vec<RingMember>> {
    let zone = proptest::sample::select(vec!["", "", "a", "b", "c", "d"]);
    proptest::collection::btree_map(any::<u64>(), (zone, 1u32..12), 1..9).prop_map(|members| {
        members.into_iter().map(|(node, (zone, vnodes))| member(node, zone, vnodes)).collect()
    })
}

/// Reference implementation of the preference list: nodes sorted by the distance to their next
/// token, with the first node of each zone in front.
fn reference_preference_list(ring: &Ring, partition: PartitionId) -> Vec<NodeId> {
    let start = (u128::from(partition.0) << 64) / u128::from(ring.partition_count());
    let mut nearest: Vec<(u64, &RingMember)> = (ring.members().iter())
        .map(|member| {
            let tokens = tokens_of_node(member.node, member.vnodes);
            let distances = tokens.map(|token| token.0.wrapping_sub(start as u64));
            (distances.min().expect("every member has a token"), member)
        })
        .collect();
    nearest.sort_by_key(|(distance, member)| (*distance, member.node));
    let mut zones = BTreeSet::new();
    let mut first = Vec::new();
    let mut rest = Vec::new();
    for (_, member) in nearest {
        let new_zone = member.zone.is_empty() || zones.insert(&member.zone);
        if new_zone { first.push(member.node) } else { rest.push(member.node) }
    }
    first.extend(rest);
    first
}

/// Counts the distinct zones of the nodes. A node without a zone counts as its own zone.
fn count_distinct_zones(ring: &Ring, nodes: &[NodeId]) -> usize {
    let zones: BTreeSet<String> = (ring.members().iter())
        .filter(|member| nodes.contains(&member.node))
        .map(|member| match member.zone.as_str() {
            "" => member.node.to_string(),
            zone => format!("zone {zone}"),
        })
        .collect();
    zones.len()
}

/// Asserts that only the joining node gains partitions, and that at most one node loses each of
/// those partitions.
fn assert_only_joining_node_gains_partitions(before: &Ring, after: &Ring, joiner: NodeId) {
    let displaces = before.replicas_per_partition() == before.replication_factor();
    let moved = owner_changes(before, after);
    for change in &moved {
        assert_eq!(change.gained, [joiner]);
        assert_eq!(change.lost.len(), usize::from(displaces));
    }
    let gained: Vec<PartitionId> = moved.iter().map(|change| change.partition).collect();
    assert_eq!(gained, after.partitions_of(joiner).collect::<Vec<_>>());
}

proptest! {
    #[test]
    fn preference_list_matches_reference(
        members in any_members(), bits in 0u32..5, factor in 1u32..6,
    ) {
        let ring = build_ring(1 << bits, factor, &members);
        for partition in partition_ids(ring.partition_count()) {
            let list = preference_list(&ring, partition);
            prop_assert_eq!(&list, &reference_preference_list(&ring, partition));
            prop_assert_eq!(list.len(), members.len());
            prop_assert_eq!(list.iter().collect::<BTreeSet<_>>().len(), list.len());
            let primaries = ring.primaries(partition);
            prop_assert_eq!(primaries.len(), members.len().min(factor as usize));
            let all_nodes: Vec<NodeId> = members.iter().map(|member| member.node).collect();
            let zones = count_distinct_zones(&ring, &all_nodes).min(factor as usize);
            prop_assert_eq!(count_distinct_zones(&ring, primaries), zones);
        }
    }

    #[test]
    fn placement_does_not_depend_on_member_order(
        (members, shuffled) in any_members()
            .prop_flat_map(|members| (Just(members.clone()), Just(members).prop_shuffle())),
    ) {
        prop_assert_eq!(build_ring(32, 3, &members), build_ring(32, 3, &shuffled));
    }

    #[test]
    fn join_and_leave_move_only_that_nodes_partitions(
        members in any_members(),
        bits in 0u32..7,
        factor in 1u32..6,
        which in any::<prop::sample::Index>(),
    ) {
        let joiner = which.get(&members).node;
        let others: Vec<RingMember> =
            members.iter().filter(|member| member.node != joiner).cloned().collect();
        let before = build_ring(1 << bits, factor, &others);
        let after = build_ring(1 << bits, factor, &members);
        assert_only_joining_node_gains_partitions(&before, &after, joiner);
        let reversed: Vec<OwnerChange> = owner_changes(&before, &after)
            .into_iter()
            .map(|OwnerChange { partition, gained, lost }| OwnerChange { partition, gained: lost, lost: gained })
            .collect();
        prop_assert_eq!(owner_changes(&after, &before), reversed);
    }

    #[test]
    fn join_preserves_preference_order_of_existing_nodes_without_zones(
        members in any_members(), which in any::<prop::sample::Index>(),
    ) {
        let zoneless: Vec<RingMember> =
            members.iter().map(|original| member(original.node.0, "", original.vnodes)).collect();
        let joiner = which.get(&zoneless).node;
        let others: Vec<RingMember> =
            zoneless.iter().filter(|member| member.node != joiner).cloned().collect();
        let before = build_ring(32, 3, &others);
        let after = build_ring(32, 3, &zoneless);
        for partition in partition_ids(before.partition_count()) {
            let mut list = preference_list(&after, partition);
            list.retain(|node| *node != joiner);
            prop_assert_eq!(list, preference_list(&before, partition));
        }
    }
}
