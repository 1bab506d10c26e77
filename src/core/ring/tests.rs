//! Tests of the ring: golden values, lookups, and properties that hold for any members.

use proptest::prelude::*;

use super::tokens::vnode_token;
use super::*;
use crate::types::Token;

pub(super) fn member(node: u64, zone: &str, vnodes: u32) -> RingMember {
    RingMember::new(NodeId(node), zone, vnodes)
}

impl Ring {
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.members().iter().any(|member| member.node == node)
    }
}

fn build_ring(partitions: u32, replication_factor: u32, members: &[RingMember]) -> Ring {
    Ring::new(partitions, replication_factor, members).expect("valid parameters")
}

pub(super) fn build_layout(
    partitions: u32,
    members: &[RingMember],
    factor: &ReplicationFactor,
) -> Layout {
    let partitioning = Partitioning::new(partitions).expect("a power of two");
    Layout::new(partitioning, members, [factor]).expect("valid members")
}

pub(super) fn ring_of(layout: &Layout, factor: u32) -> Ring {
    Ring::from_layout(layout, &ReplicationFactor::Total(factor))
}

/// Returns one member for each entry of `locations`, such as `eu/a`, numbered from 1.
fn members_at(locations: &[&str]) -> Vec<RingMember> {
    let located = |(location, node): (&&str, u64)| {
        let (region, zone) = location.split_once('/').unwrap();
        RingMember { region: region.to_owned(), ..member(node, zone, 128) }
    };
    locations.iter().zip(1..).map(located).collect()
}

fn per_region(counts: &[(&str, u32)]) -> ReplicationFactor {
    let counts = counts.iter().map(|(region, count)| ((*region).to_owned(), *count));
    ReplicationFactor::PerRegion(counts.collect())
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

/// Every node computes the layout when it applies a ring change, so nodes of different versions must
/// get the same result. Changing these values requires a new protocol version.
#[test]
fn replica_placement_matches_recorded_values() {
    let members = five_members();
    let factor = ReplicationFactor::Total(3);
    let mut layout = build_layout(256, &members[..1], &factor);
    for count in 2..=members.len() {
        layout = layout.with_members(&members[..count], [&factor]).expect("valid members");
    }
    let ring = Ring::from_layout(&layout, &factor);
    let placed: Vec<String> = [0, 1, 100, 255]
        .map(|partition| preference_list(&ring, PartitionId(partition)))
        .iter()
        .map(|nodes| nodes.iter().map(|node| node.0.to_string()).collect())
        .collect();
    let checksum = crc32c::crc32c(&serde_json::to_vec(&layout).unwrap());
    assert_eq!(
        (vnode_token(NodeId(1), 0), placed.join(" ").as_str(), checksum),
        (Token(15_417_005_240_041_864_510), "43512 32451 24315 51423", 1_388_195_948)
    );
}

#[test]
fn invalid_parameters_are_rejected() {
    let error = |partitions, factor, members: &[RingMember]| {
        Ring::new(partitions, factor, members).expect_err("the parameters are invalid")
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
    let ring = Ring::new(1024, 3, &unsorted).expect("valid parameters");
    assert_eq!((ring.partition_count(), ring.replication_factor()), (1024, 3));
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
fn replicas_per_region_stay_in_their_regions() {
    let members = members_at(&["eu/a", "eu/a", "eu/b", "eu/c", "us/a", "ap/a", "ap/b"]);
    let factor = per_region(&[("eu", 3), ("sa", 1), ("us", 2)]);
    let ring = Ring::from_layout(&build_layout(16, &members, &factor), &factor);
    assert_eq!((ring.replication_factor(), ring.replicas_per_partition()), (6, 4));
    for partition in partition_ids(16) {
        let list = preference_list(&ring, partition);
        let regions: Vec<&str> = list.iter().map(|node| ring.region_of(*node)).collect();
        assert_eq!(regions, ["eu", "eu", "eu", "us", "eu"], "even the fallbacks avoid ap");
    }
    let loads = [1, 2, 3, 4, 5, 6].map(|node| ring.partitions_of(NodeId(node)).count());
    assert_eq!(loads, [8, 8, 16, 16, 16, 0]);
}

#[test]
fn changing_to_replicas_per_region_keeps_the_owners_in_a_single_region() {
    let members = members_at(&["eu/a", "eu/b", "eu/c", "eu/a", "eu/b"]);
    let total = ReplicationFactor::Total(3);
    let joined = build_layout(64, &members[..4], &total).with_members(&members, [&total]).unwrap();
    let factor = per_region(&[("eu", 3)]);
    let regional = Ring::from_layout(&joined.extended_for(&factor), &factor);
    assert_eq!(owner_changes(&ring_of(&joined, 3), &regional), []);
}

#[test]
fn fallbacks_in_unused_zones_come_first() {
    let members = members_at(&["/a", "/a", "/b", "/b", "/c", "/c"]);
    let ring = build_ring(16, 2, &members);
    for partition in partition_ids(16) {
        let list = preference_list(&ring, partition);
        let zone = |rank: usize| ring.layout.member(list[rank]).unwrap().zone.as_str();
        assert_eq!(BTreeSet::from([zone(0), zone(1), zone(2)]).len(), 3);
    }
}

#[test]
fn layout_encoding_is_compact_and_validated() {
    let members: Vec<RingMember> = (1..=75).map(|node| member(node, "", 128)).collect();
    let layout = build_layout(256, &members, &ReplicationFactor::Total(3));
    let mut encoded = serde_json::to_value(&layout).unwrap();
    assert!(encoded.to_string().len() < 2600, "{encoded}");
    encoded["members"][0]["nodes"].as_array_mut().unwrap().pop();
    let error = serde_json::from_value::<Layout>(encoded).unwrap_err().to_string();
    assert!(error.contains("does not name a member"), "{error}");
}

/// Generates members with few vnodes in up to three regions, with and without zones. The IDs come
/// from a small range, so that two generated lists have nodes in common.
fn any_members() -> impl Strategy<Value = Vec<RingMember>> {
    let region = proptest::sample::select(vec!["eu", "eu", "eu", "us", "ap"]);
    let zone = proptest::sample::select(vec!["", "", "a", "a", "b", "c"]);
    let to_member = |(node, (region, zone, vnodes)): (u64, (&str, &str, u32))| RingMember {
        region: region.to_owned(),
        ..member(node, zone, vnodes)
    };
    proptest::collection::btree_map(0u64..12, (region, zone, 1u32..12), 1..9)
        .prop_map(move |members| members.into_iter().map(to_member).collect())
}

/// Returns whether no region, and no zone within a region, has two replicas more than another one
/// that still has an unused node.
fn is_spread_evenly(ring: &Ring, partition: PartitionId) -> bool {
    let is_owner = |member: &&RingMember| ring.primaries(partition).contains(&member.node);
    let owners = || ring.members().iter().filter(is_owner);
    let in_region = |of: &RingMember| owners().filter(|owner| owner.region == of.region).count();
    let in_zone = |of: &RingMember| match of.zone.is_empty() {
        true => usize::from(is_owner(&of)),
        false => owners().filter(|owner| owner.location() == of.location()).count(),
    };
    ring.members().iter().filter(|member| !is_owner(member)).all(|unused| {
        owners().all(|owner| match owner.region == unused.region {
            true => in_zone(owner) <= in_zone(unused) + 1,
            false => in_region(owner) <= in_region(unused) + 1,
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_prefix_is_spread_over_regions_and_zones(
        before in any_members(), members in any_members(), bits in 0u32..5, depth in 1u32..6,
    ) {
        let factor = ReplicationFactor::Total(depth);
        let layout =
            build_layout(1 << bits, &before, &factor).with_members(&members, [&factor]).unwrap();
        for factor in 1..=depth {
            let ring = ring_of(&layout, factor);
            for partition in partition_ids(1 << bits) {
                let mut list = preference_list(&ring, partition);
                list.sort_unstable();
                prop_assert!(list.iter().eq(members.iter().map(|member| &member.node)));
                prop_assert_eq!(ring.primaries(partition).len(), members.len().min(factor as usize));
                prop_assert!(is_spread_evenly(&ring, partition));
            }
        }
    }

    #[test]
    fn layout_does_not_depend_on_member_order_and_survives_encoding(
        (members, shuffled) in any_members()
            .prop_flat_map(|members| (Just(members.clone()), Just(members).prop_shuffle())),
    ) {
        let factor = per_region(&[("eu", 2), ("us", 1)]);
        let layout = build_layout(32, &members, &factor);
        prop_assert_eq!(&layout, &build_layout(32, &shuffled, &factor));
        let layout = layout.extended_for(&ReplicationFactor::Total(3));
        let encoded = serde_json::to_vec(&layout).unwrap();
        prop_assert_eq!(serde_json::from_slice::<Layout>(&encoded).unwrap(), layout);
    }

    #[test]
    fn replacing_a_node_or_extending_the_layout_moves_nothing_else(
        before in any_members(),
        mut members in any_members(),
        bits in 0u32..8,
        which in any::<prop::sample::Index>(),
    ) {
        let factor = ReplicationFactor::Total(3);
        let layout =
            build_layout(1 << bits, &before, &factor).with_members(&members, [&factor]).unwrap();
        let old = std::mem::replace(&mut which.get_mut(&mut members).node, NodeId(99));
        let replaced = layout.with_members(&members, [&factor]).unwrap();
        let extended = replaced.extended_for(&ReplicationFactor::Total(5));
        let changes = owner_changes(&ring_of(&layout, 3), &ring_of(&extended, 3));
        prop_assert_eq!(changes.len(), ring_of(&layout, 3).partitions_of(old).count());
        for change in changes {
            prop_assert_eq!((change.lost, change.gained), (vec![old], vec![NodeId(99)]));
        }
        let encoded = serde_json::to_vec(&extended).unwrap();
        prop_assert_eq!(serde_json::from_slice::<Layout>(&encoded).unwrap(), extended);
    }
}
