//! Where the partitions are, where they are to go, and how far each is on its way.
//!
//! A [`Layout`] is what a ring is made of. Every partition lies as some layout says, and all of
//! them are to lie as the *target* says. A partition moves in steps, each decided by the system
//! group:
//!
//! | step | writes go to | reads ask | left when |
//! |---|---|---|---|
//! | at rest | its owners | its owners | the move is prepared |
//! | [`Step::Copying`] | old and new owners, W of each | the old owners | every new owner has all |
//! | [`Step::Serving`] | old and new owners, W of each | the new owners | nobody reads as before |
//! | at rest again | the new owners | the new owners | |
//!
//! Requests carry the epoch that their coordinator had heard of. A replica refuses what was decided
//! before the partition's *fence*: writes that went to the old owners alone once these are being
//! copied, and reads that asked the old owners for these alone, or once the new ones answer. A read
//! at a majority is *for* both sets: it leaves what it answers with as many of each, as a write
//! does, so that no later read goes back. So a coordinator that has
//! not heard of a step can do no harm: what it still gets acknowledged, it got from owners that had
//! not heard either, and that no copy was taken of since.
//!
//! Invariants:
//! * A partition has at most one move under way, and is read from one set of owners at any epoch.
//! * A move ends where its layout says, or, while it still copies, where it began; the target may
//!   change meanwhile, and the partition then moves again.
//! * A layout stands for one N of each keyspace: when N is changed, everything goes over to a new
//!   layout, be it of the same members.
//! * The epoch grows with every step, and a partition's fences never fall.
//!
//! The steps of moves: prepared, copied, served, settled, or given up.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::protocol::planted::{Planted, planted};
pub(crate) use crate::protocol::ring::partition_ids;
use crate::protocol::ring::{Move, Ring, RingMember};
use crate::protocol::system::settings::{Factors, LayoutId};
use crate::types::{Epoch, NodeId, PartitionId};

/// The members that a ring is made of, sorted by node.
pub type Layout = Vec<RingMember>;

/// How far a partition's move is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// New owners take the rows over.
    Copying {
        /// Those that do not have all of them yet.
        waiting: BTreeSet<NodeId>,
    },
    /// The new owners answer reads.
    Serving {
        /// Since this epoch.
        since: Epoch,
    },
}

/// A partition on its way to another layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// The layout.
    pub to: LayoutId,
    /// The epoch in which the move was prepared.
    pub since: Epoch,
    /// How far it is.
    pub step: Step,
}

/// Where a partition is that does not lie where most do, or moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    at: LayoutId,
    fence: Epoch,
    moving: Option<Moving>,
}

/// Where all partitions are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placing {
    layouts: BTreeMap<LayoutId, Layout>,
    /// Where the partitions lie that `places` does not name.
    settled: LayoutId,
    target: LayoutId,
    /// The fence of the partitions that `places` does not name.
    fence: Epoch,
    /// The first layout of the present N of every keyspace: none before it becomes the target.
    #[serde(default)]
    oldest_target: LayoutId,
    places: BTreeMap<PartitionId, Place>,
}

/// Where one partition is, as requests need to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Located {
    /// The layout of its present owners.
    pub at: LayoutId,
    /// The layout that it moves to, and whether reads ask the owners there already.
    pub next: Option<(LayoutId, bool)>,
    /// Writes that were decided before this epoch are refused.
    pub write_fence: Epoch,
    /// Reads that were decided before this epoch are refused.
    pub read_fence: Epoch,
}

impl Located {
    /// The layout whose owners answer reads.
    pub fn read_layout(&self) -> LayoutId {
        match self.next {
            Some((to, true)) => to,
            _ => self.at,
        }
    }
}

impl Placing {
    /// Everything lies as this layout says.
    pub fn at_rest(layout: Layout) -> Placing {
        let first = LayoutId(1);
        Placing {
            layouts: BTreeMap::from([(first, layout)]),
            settled: first,
            target: first,
            fence: Epoch(0),
            oldest_target: first,
            places: BTreeMap::new(),
        }
    }

    /// The layouts that some partition lies by, or moves to, and the target.
    pub fn layouts(&self) -> &BTreeMap<LayoutId, Layout> {
        &self.layouts
    }

    /// The layout that all partitions are to lie by.
    pub fn target(&self) -> LayoutId {
        self.target
    }

    /// Whether a keyspace has got another N since the target was made.
    pub(super) fn is_target_outdated(&self) -> bool {
        self.target < self.oldest_target
    }

    /// The members of the target.
    pub fn target_layout(&self) -> &Layout {
        let target = self.layouts.get(&self.target);
        target.expect("invariant: the target's layout is kept")
    }

    /// Whether every partition lies where it is to lie.
    pub fn is_settled(&self) -> bool {
        self.settled == self.target && self.places.is_empty()
    }

    /// Where a partition is.
    pub fn locate(&self, partition: PartitionId) -> Located {
        let resting = self.resting();
        let place = self.places.get(&partition).unwrap_or(&resting);
        let (next, write_fence, read_fence) = match &place.moving {
            None => (None, place.fence, place.fence),
            Some(Moving { to, since, step }) => match step {
                Step::Copying { .. } => (Some((*to, false)), *since, *since),
                Step::Serving { since: served } => (Some((*to, true)), *since, *served),
            },
        };
        Located { at: place.at, next, write_fence, read_fence }
    }

    /// The place of the partitions that `places` does not name.
    fn resting(&self) -> Place {
        Place { at: self.settled, fence: self.fence, moving: None }
    }

    /// The moves under way, with where each partition comes from.
    pub fn moving(&self) -> impl Iterator<Item = (PartitionId, LayoutId, &Moving)> {
        self.places.iter().filter_map(|(partition, place)| {
            place.moving.as_ref().map(|moving| (*partition, place.at, moving))
        })
    }

    /// Partitions that have neither arrived where they are to lie nor set out.
    pub fn unmoved(&self, partitions: u32) -> impl Iterator<Item = PartitionId> + '_ {
        partition_ids(partitions).filter(|partition| match self.places.get(partition) {
            None => self.settled != self.target,
            Some(place) => place.moving.is_none() && place.at != self.target,
        })
    }

    /// How many partitions are not yet where they are to lie.
    pub fn unsettled(&self, partitions: u32) -> usize {
        self.unmoved(partitions).count() + self.moving().count()
    }

    /// Whether a node is in any layout that is in use.
    pub fn names(&self, node: NodeId) -> bool {
        self.layouts.values().flatten().any(|member| member.node == node)
    }
}

/// The rings of one replication factor, by layout.
pub(crate) type LayoutRings = Arc<BTreeMap<LayoutId, Arc<Ring>>>;

/// The rings of all layouts, for one replication factor after another.
pub(crate) struct Rings {
    pub(crate) by_factor: BTreeMap<Factors, LayoutRings>,
}

impl Rings {
    /// # Panics
    /// If a layout makes no ring: its members were checked when they came in.
    pub(super) fn new(placing: &Placing, partitions: u32, factors: &BTreeSet<Factors>) -> Rings {
        let of_factor = |factors: &Factors| {
            let ring = |id: LayoutId, layout: &Layout| {
                Ring::new(Epoch(0), partitions, factors.on(id), layout)
                    .expect("invariant: members and factors were checked when they came in")
            };
            let rings = placing.layouts.iter().map(|(id, it)| (*id, Arc::new(ring(*id, it))));
            Arc::new(rings.collect())
        };
        Rings { by_factor: factors.iter().map(|it| (*it, of_factor(it))).collect() }
    }

    /// The owners of a partition by a layout, for one of the factors.
    pub(super) fn owners_by(
        &self,
        factors: Factors,
        layout: LayoutId,
        partition: PartitionId,
    ) -> &[NodeId] {
        let ring = self.by_factor.get(&factors).and_then(|rings| rings.get(&layout));
        ring.map_or(&[], |ring| ring.primaries(partition))
    }

    /// The owners of a partition by a layout, for any factor.
    pub(super) fn all_owners(&self, layout: LayoutId, partition: PartitionId) -> BTreeSet<NodeId> {
        let owners = |factors: &Factors| self.owners_by(*factors, layout, partition);
        self.by_factor.keys().flat_map(owners).copied().collect()
    }

    /// The nodes that come to own a partition between two layouts, and those that cease to, for
    /// any factor. The layout that it goes to is one of these rings or of others.
    pub(super) fn change(
        &self,
        from: LayoutId,
        (others, to): (&Rings, LayoutId),
        partition: PartitionId,
    ) -> Move {
        let mut gained = BTreeSet::new();
        let mut lost = BTreeSet::new();
        for factors in self.by_factor.keys() {
            let old = self.owners_by(*factors, from, partition);
            let new = others.owners_by(*factors, to, partition);
            gained.extend(new.iter().filter(|node| !old.contains(node)));
            lost.extend(old.iter().filter(|node| !new.contains(node)));
        }
        let gained = gained.into_iter().collect();
        let lost = lost.into_iter().collect();
        Move { partition, gained, lost }
    }

    /// Whether two layouts give the partition to the same nodes, and say the same of how many of
    /// them answer, for every keyspace.
    fn agree(&self, a: LayoutId, b: LayoutId, partition: PartitionId) -> bool {
        self.by_factor.iter().all(|(factors, rings)| {
            let owners = |id: LayoutId| rings.get(&id).map(|ring| ring.owners(partition));
            factors.on(a) == factors.on(b) && owners(a) == owners(b)
        })
    }

    /// Those who must take rows over when the partition goes from one layout to another: its new
    /// owners, or, if it only loses owners, those that stay, as one that goes may know more. With
    /// another factor all owners do: R and W may have changed with it, and a read by the new R
    /// need not meet what was written by the old W if any of them lacks it.
    pub(super) fn takers(
        &self,
        from: LayoutId,
        to: LayoutId,
        partition: PartitionId,
    ) -> BTreeSet<NodeId> {
        let mut takers = BTreeSet::new();
        for factors in self.by_factor.keys() {
            let [old, new] = [from, to].map(|layout| self.owners_by(*factors, layout, partition));
            let gained: Vec<NodeId> =
                new.iter().copied().filter(|node| !old.contains(node)).collect();
            let loses = old.iter().any(|node| !new.contains(node));
            if (gained.is_empty() && loses) || factors.on(from) != factors.on(to) {
                takers.extend(new);
            } else {
                takers.extend(gained);
            }
        }
        takers
    }
}

impl Placing {
    /// Begins the moves of these partitions, as far as they have not set out; true if any began.
    pub(super) fn prepare(
        &mut self,
        partitions: &BTreeSet<PartitionId>,
        rings: &Rings,
        epoch: Epoch,
    ) -> bool {
        let to = self.target;
        let mut began = false;
        for partition in partitions {
            let place = self.place_mut(*partition);
            if place.moving.is_none() && place.at != to {
                let waiting = rings.takers(place.at, to, *partition);
                let step = match waiting.is_empty() || planted(Planted::ReadsFlippedBeforeSync) {
                    true => Step::Serving { since: epoch },
                    false => Step::Copying { waiting },
                };
                place.moving = Some(Moving { to, since: epoch, step });
                began = true;
            }
        }
        began
    }

    /// A node has taken over all rows of these partitions in the moves that were prepared in these
    /// epochs. Those that wait for nobody else are served by their new owners from now on. True if
    /// anything has changed.
    pub(super) fn synced(
        &mut self,
        node: NodeId,
        partitions: &BTreeMap<PartitionId, Epoch>,
        epoch: Epoch,
    ) -> bool {
        let mut changed = false;
        for (partition, prepared) in partitions {
            let place = self.places.get_mut(partition);
            let moving = place.and_then(|place| place.moving.as_mut());
            let Some(moving) = moving.filter(|moving| moving.since == *prepared) else { continue };
            if let Step::Copying { waiting } = &mut moving.step {
                changed |= waiting.remove(&node);
                if waiting.is_empty() {
                    moving.step = Step::Serving { since: epoch };
                }
            }
        }
        changed
    }

    /// Ends the moves of these partitions whose new owners serve; true if any ended.
    pub(super) fn settle(&mut self, partitions: &BTreeSet<PartitionId>) -> bool {
        let mut ended = false;
        for partition in partitions {
            let Some(place) = self.places.get_mut(partition) else { continue };
            let moving = place.moving.take();
            match moving {
                Some(Moving { to, step: Step::Serving { since }, .. }) => {
                    (place.at, place.fence) = (to, since);
                    ended = true;
                }
                other => place.moving = other,
            }
        }
        ended
    }

    /// Gives up the moves that copy to a node which will not come: their partitions stay where they
    /// are, which is where they are read.
    pub(super) fn give_up_copies_to(&mut self, node: NodeId) {
        let layouts = &self.layouts;
        let leads_to_it = |to: LayoutId| {
            layouts.get(&to).is_some_and(|members| members.iter().any(|it| it.node == node))
        };
        for place in self.places.values_mut() {
            let given_up = place.moving.take_if(|moving| {
                matches!(moving.step, Step::Copying { .. }) && leads_to_it(moving.to)
            });
            if let Some(moving) = given_up {
                place.fence = moving.since;
            }
        }
    }

    /// A node has lost its rows: what it had taken over for moves that still copy, it takes anew.
    pub(super) fn lost_rows(&mut self, node: NodeId, rings: &Rings) {
        for (partition, place) in &mut self.places {
            let Some(moving) = &mut place.moving else { continue };
            let takers = rings.takers(place.at, moving.to, *partition);
            if let Step::Copying { waiting } = &mut moving.step
                && takers.contains(&node)
            {
                waiting.insert(node);
            }
        }
    }

    /// The number of the next layout that is new.
    fn next_layout(&self) -> LayoutId {
        LayoutId(self.layouts.keys().next_back().map_or(0, |id| id.0) + 1)
    }

    /// From here on layouts stand for another N of some keyspace: the present target no longer
    /// will do. The first layout of the new N.
    pub(super) fn outdate_layouts(&mut self) -> LayoutId {
        self.oldest_target = self.next_layout();
        self.oldest_target
    }

    /// Everything is to lie as another layout says. Partitions that have the same owners there
    /// need not move.
    pub(super) fn retarget(
        &mut self,
        members: Layout,
        rings: impl FnOnce(&Placing) -> Rings,
        partitions: u32,
    ) {
        let mut known = self.layouts.range(self.oldest_target..);
        let known = known.find(|(_, layout)| **layout == members);
        let id = known.map_or(self.next_layout(), |(id, _)| *id);
        self.layouts.insert(id, members);
        self.target = id;
        let rings = rings(self);
        for partition in partition_ids(partitions) {
            let located = self.locate(partition);
            if located.next.is_none() && rings.agree(located.at, id, partition) {
                self.place_mut(partition).at = id;
            }
        }
    }

    /// Forgets what nothing refers to any more. To be called after every change.
    pub(super) fn tidy(&mut self, partitions: u32) {
        let arrived = |place: &Place| place.moving.is_none() && place.at == self.target;
        let all = self.places.len() == partitions as usize || self.settled == self.target;
        if all && self.places.values().all(arrived) {
            self.settled = self.target;
            let highest = self.places.values().map(|place| place.fence).max();
            self.fence = self.fence.max(highest.unwrap_or_default());
            self.places.clear();
        }
        let mut used = BTreeSet::from([self.settled, self.target]);
        used.extend(self.places.values().map(|place| place.at));
        used.extend(self.moving().map(|(_, _, moving)| moving.to));
        self.layouts.retain(|id, _| used.contains(id));
    }

    fn place_mut(&mut self, partition: PartitionId) -> &mut Place {
        let resting = self.resting();
        self.places.entry(partition).or_insert(resting)
    }
}
