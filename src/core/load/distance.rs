//! The network distance from this node to its peers.
//!
//! See `docs/internals/raft.md`.
//!
//! A *location* is a zone within a region. The distance to a peer has two parts: how much of its
//! location it shares with this node, and the *baseline round-trip time* to that location.
//!
//! The baseline is the shortest round-trip time to any node in the location. A node with a bad
//! network link therefore does not raise its own baseline, and still stands out from its neighbors.
//! The baseline of this node's own location is zero, so distance has no effect in a cluster without
//! zones and regions.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::NodeId;

/// The region and the zone of a node. Either may be empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location<'a> {
    /// The name of the region.
    pub region: &'a str,
    /// The name of the zone, which is scoped to the region.
    pub zone: &'a str,
}

/// How much of its location a peer shares with this node. Nearer peers sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proximity {
    /// The peer has the same region and zone.
    SameZone,
    /// The peer is in another zone of the same region.
    SameRegion,
    /// The peer is in another region.
    OtherRegion,
}

/// The distance to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Distance {
    /// How much of its location the peer shares with this node.
    pub proximity: Proximity,
    /// The baseline round-trip time to the peer's location, or `None` until it has been measured.
    pub round_trip: Option<Duration>,
}

impl Distance {
    const ZERO: Distance =
        Distance { proximity: Proximity::SameZone, round_trip: Some(Duration::ZERO) };

    /// Returns a key that sorts peers by zone, region and round-trip time, nearest first.
    pub fn sort_key(self) -> (Proximity, Duration) {
        (self.proximity, self.round_trip.unwrap_or(Duration::MAX))
    }
}

/// The distances from this node to the other members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distances {
    /// The members outside this node's location.
    remote: BTreeMap<NodeId, Distance>,
}

impl Distances {
    /// Computes the distances from the location `local` to `members`. `round_trip` returns the
    /// measured round-trip time to a member.
    pub fn new<'a>(
        local: Location<'_>,
        members: impl Iterator<Item = (NodeId, Location<'a>)>,
        round_trip: impl Fn(NodeId) -> Option<Duration>,
    ) -> Distances {
        let mut by_location: BTreeMap<Location<'a>, Vec<NodeId>> = BTreeMap::new();
        for (node, location) in members.filter(|(_, location)| *location != local) {
            by_location.entry(location).or_default().push(node);
        }
        let mut remote = BTreeMap::new();
        for (location, nodes) in by_location {
            let proximity = match location.region == local.region {
                true => Proximity::SameRegion,
                false => Proximity::OtherRegion,
            };
            let round_trip = nodes.iter().filter_map(|node| round_trip(*node)).min();
            remote.extend(nodes.into_iter().map(|node| (node, Distance { proximity, round_trip })));
        }
        Distances { remote }
    }

    /// Returns the distance to a node. It is zero for this node and for unknown nodes.
    pub fn to(&self, node: NodeId) -> Distance {
        self.remote.get(&node).copied().unwrap_or(Distance::ZERO)
    }

    /// Returns the baseline round-trip time to a node, or zero if it has not been measured.
    pub fn round_trip_to(&self, node: NodeId) -> Duration {
        self.to(node).round_trip.unwrap_or_default()
    }

    /// Returns the baseline round-trip time to the most distant member.
    pub fn max_round_trip(&self) -> Duration {
        self.remote.values().filter_map(|distance| distance.round_trip).max().unwrap_or_default()
    }
}

#[cfg(test)]
impl Distances {
    /// Returns the distances from zone `a` of region `eu` to nodes that are numbered from 1. Each
    /// peer has a region, a zone, and a round-trip time in milliseconds.
    pub(crate) fn for_test(peers: &[(&str, &str, Option<u64>)]) -> Distances {
        let locations = peers.iter().map(|(region, zone, _)| Location { region, zone });
        let round_trip = |node: NodeId| peers[node.0 as usize - 1].2.map(Duration::from_millis);
        let local = Location { region: "eu", zone: "a" };
        Distances::new(local, (1..).map(NodeId).zip(locations), round_trip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_sort_by_zone_then_region_then_round_trip_time() {
        let distances = Distances::for_test(&[
            ("sa", "a", None),
            ("ap", "a", Some(200)),
            ("us", "a", Some(2)),
            ("eu", "b", Some(3)),
            ("eu", "a", Some(4)),
        ]);
        let mut nodes = [1, 2, 3, 4, 5].map(NodeId);
        nodes.sort_by_key(|node| distances.to(*node).sort_key());
        assert_eq!(nodes, [5, 4, 3, 2, 1].map(NodeId));
        assert_eq!(distances.max_round_trip(), Duration::from_millis(200));
    }

    #[test]
    fn baseline_is_the_shortest_round_trip_to_the_location() {
        let distances = Distances::for_test(&[
            ("us", "a", Some(80)),
            ("us", "a", Some(400)),
            ("us", "a", None),
            ("eu", "a", Some(400)),
        ]);
        let baselines = [1, 2, 3, 4].map(|node| distances.round_trip_to(NodeId(node)).as_millis());
        assert_eq!(baselines, [80, 80, 80, 0]);
    }
}
