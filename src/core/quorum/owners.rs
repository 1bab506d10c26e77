//! The quorums that a request must reach among the owners of its key.
//!
//! A request has a list of primaries and one or more [`OwnerQuorum`]s, each of which requires a
//! number of replies from a subset of that list. The request succeeds when all of them are met.
//!
//! | Request | Quorums |
//! |---|---|
//! | `one`, `quorum`, `all`, or a number | One, of all owners |
//! | `local_one`, `local_quorum` | One, of the owners in the coordinator's region |
//! | `each_quorum` | One for each region |
//! | Any of these while the partition is moving | The same again for the other set of owners |
//!
//! The state machines therefore know nothing about regions. A primary that belongs to no quorum
//! receives writes, but no request ever waits for it.
//!
//! Between quorums that do not overlap, a read can return a value under both of its versions, and
//! another value in between. For a write at a local level this is rare, because its coordinator
//! sends only the final version to other regions. Read repair or anti-entropy would have to copy
//! the first version there. At `each_quorum`, a receipt's `required` is the sum of the regions'
//! majorities.

use std::ops::{BitAnd, BitOr};

use smallvec::SmallVec;

use crate::cluster::system::replication::Replication;
use crate::quorum::PrimaryReplica;
use crate::types::NodeId;
use crate::types::level::{Level, majority_size};

/// A subset of a request's primaries, identified by their positions in the list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSet(u64);

// The list holds at most the old and the new owners of a partition.
const _: () = assert!(2 * Replication::MAX_FACTOR <= u64::BITS);

impl ReplicaSet {
    /// Returns the positions of the `items` that match `predicate`.
    pub fn matching<T>(items: &[T], predicate: impl Fn(&T) -> bool) -> ReplicaSet {
        (0..items.len()).filter(|position| predicate(&items[*position])).collect()
    }

    /// Returns the positions of `nodes` in `primaries`.
    pub fn of_nodes(primaries: &[PrimaryReplica], nodes: &[NodeId]) -> ReplicaSet {
        ReplicaSet::matching(primaries, |primary| nodes.contains(&primary.node))
    }

    /// Returns the primaries that belong to any of `quorums`.
    pub fn members_of<'q>(quorums: impl IntoIterator<Item = &'q OwnerQuorum>) -> ReplicaSet {
        quorums.into_iter().fold(ReplicaSet::default(), |all, quorum| all | quorum.members)
    }

    /// Returns whether the primary at `position` is in the set.
    pub fn contains(self, position: usize) -> bool {
        self.0 & (1 << position) != 0
    }

    /// Adds the primary at `position`.
    pub fn insert(&mut self, position: usize) {
        self.0 |= 1 << position;
    }

    /// Removes the primary at `position`.
    pub fn remove(&mut self, position: usize) {
        self.0 &= !(1 << position);
    }

    /// Returns the number of primaries in the set.
    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Iterates over the positions in ascending order.
    pub fn positions(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let position = (!self.is_empty()).then(|| self.0.trailing_zeros() as usize)?;
            self.remove(position);
            Some(position)
        })
    }
}

impl FromIterator<usize> for ReplicaSet {
    fn from_iter<I: IntoIterator<Item = usize>>(positions: I) -> Self {
        ReplicaSet(positions.into_iter().fold(0, |bits, position| bits | (1 << position)))
    }
}

impl BitAnd for ReplicaSet {
    type Output = ReplicaSet;

    fn bitand(self, other: ReplicaSet) -> ReplicaSet {
        ReplicaSet(self.0 & other.0)
    }
}

impl BitOr for ReplicaSet {
    type Output = ReplicaSet;

    fn bitor(self, other: ReplicaSet) -> ReplicaSet {
        ReplicaSet(self.0 | other.0)
    }
}

/// What a request needs from a set of owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerRole {
    /// The owners have the partition's data. Their responses make up a read quorum, and their
    /// versions decide whether a write is the newest.
    Authoritative,
    /// The other set of owners of a moving partition. They only have to store the record that is
    /// written or returned, because other requests may be served by them.
    Secondary,
}

/// A set of owners, and how many of them a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerQuorum {
    /// The owners.
    pub members: ReplicaSet,
    /// The quorum size. At least 1.
    pub required: u32,
    /// What the request needs from the owners.
    pub role: OwnerRole,
}

/// The quorums of one request. The inline capacity covers a moving partition, or two regions.
pub type OwnerQuorums = SmallVec<OwnerQuorum, 2>;

impl OwnerQuorum {
    /// Creates a quorum. A size of 0 is treated as 1.
    pub fn new(members: ReplicaSet, required: u32, role: OwnerRole) -> OwnerQuorum {
        OwnerQuorum { members, required: required.max(1), role }
    }

    /// Returns the quorums that `level` requires among `owners`, for a coordinator in
    /// `local_region`. `region_at` returns the region of the primary at a position.
    ///
    /// The result is empty if the level is local and no owner is in `local_region`.
    pub fn for_level<'r>(
        level: Level,
        owners: ReplicaSet,
        role: OwnerRole,
        local_region: &str,
        region_at: impl Fn(usize) -> &'r str,
    ) -> OwnerQuorums {
        let quorum_of = |members: ReplicaSet| {
            OwnerQuorum::new(members, level.required_responses(members.len()), role)
        };
        let owners_in = |region: &str| -> ReplicaSet {
            owners.positions().filter(|position| region_at(*position) == region).collect()
        };
        let mut quorums = OwnerQuorums::new();
        match level {
            Level::One | Level::Quorum | Level::All => quorums.push(quorum_of(owners)),
            Level::LocalOne | Level::LocalQuorum => {
                let local = Some(owners_in(local_region)).filter(|local| !local.is_empty());
                quorums.extend(local.map(quorum_of));
            }
            Level::EachQuorum => {
                for position in owners.positions() {
                    if !ReplicaSet::members_of(&quorums).contains(position) {
                        quorums.push(quorum_of(owners_in(region_at(position))));
                    }
                }
            }
        }
        quorums
    }

    /// Returns whether the owners have the role [`OwnerRole::Authoritative`].
    pub fn is_authoritative(&self) -> bool {
        self.role == OwnerRole::Authoritative
    }

    /// Returns the size of a majority of the owners.
    pub fn majority(&self) -> u32 {
        majority_size(self.members.len())
    }

    /// Returns how many of `replicas` are among the owners.
    pub fn count(&self, replicas: ReplicaSet) -> u32 {
        (self.members & replicas).len()
    }

    /// Returns whether `replicas` include enough of the owners.
    pub fn is_met_by(&self, replicas: ReplicaSet) -> bool {
        self.count(replicas) >= self.required
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the quorums of a level. Each letter of `regions` is the region of one owner.
    fn quorums(level: Level, local_region: &str, regions: &str) -> OwnerQuorums {
        let owners = (0..regions.len()).collect();
        let region_at = |position: usize| &regions[position..=position];
        OwnerQuorum::for_level(level, owners, OwnerRole::Authoritative, local_region, region_at)
    }

    #[test]
    fn level_selects_owners_by_region() {
        let describe = |level, local_region| -> Vec<(Vec<usize>, u32)> {
            let quorums = quorums(level, local_region, "ababac").into_iter();
            quorums.map(|quorum| (quorum.members.positions().collect(), quorum.required)).collect()
        };
        assert_eq!(describe(Level::Quorum, "a"), [(vec![0, 1, 2, 3, 4, 5], 4)]);
        assert_eq!(describe(Level::LocalOne, "b"), [(vec![1, 3], 1)]);
        assert_eq!(describe(Level::LocalQuorum, "a"), [(vec![0, 2, 4], 2)]);
        assert_eq!(describe(Level::LocalQuorum, "d"), []);
        assert_eq!(
            describe(Level::EachQuorum, "d"),
            [(vec![0, 2, 4], 2), (vec![1, 3], 2), (vec![5], 1)]
        );
    }

    #[test]
    fn regional_levels_equal_plain_levels_in_a_single_region() {
        let at = |level| quorums(level, "a", "aaaaa");
        assert_eq!(at(Level::LocalOne), at(Level::One));
        assert_eq!(at(Level::LocalQuorum), at(Level::Quorum));
        assert_eq!(at(Level::EachQuorum), at(Level::Quorum));
    }

    /// Checks the table in `docs/concepts/guarantees.md` by trying every way to split the owners
    /// between two requests.
    #[test]
    fn levels_overlap_as_documented() {
        let regions = "aaabbb";
        let requests = [
            (Level::LocalQuorum, "a"),
            (Level::LocalQuorum, "b"),
            (Level::Quorum, "a"),
            (Level::EachQuorum, "a"),
            (Level::All, "a"),
            (Level::LocalOne, "a"),
        ];
        let is_met = |(level, region), replicas| {
            quorums(level, region, regions).iter().all(|quorum| quorum.is_met_by(replicas))
        };
        let table = requests.map(|first| {
            let overlaps = |second| {
                (0..1 << regions.len()).all(|bits| {
                    !(is_met(first, ReplicaSet(bits)) && is_met(second, ReplicaSet(!bits)))
                })
            };
            String::from_iter(requests.map(|second| if overlaps(second) { 'y' } else { '-' }))
        });
        assert_eq!(table, ["y--yy-", "-y-yy-", "--yyy-", "yyyyy-", "yyyyyy", "----y-"]);
    }
}
