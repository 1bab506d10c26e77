//! Plans the listings from which a watch builds its snapshot.
//!
//! A snapshot needs every distinct row of every listed node, but in no order. It starts with one
//! page of each node, which completes a small snapshot. The remaining partitions are then grouped by
//! the nodes that hold them. One node, the *lead*, lists a group. The others only *check* each of
//! its pages: they read the same keys, and return rows if their digest differs.
//!
//! A group is halved after each full page. A page thus merges few partitions, and the halves can be
//! read concurrently.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::listing::Direction;
use crate::message::RangeDigest;
use crate::quorum::feed::{ChangedRow, FeedQuery, digest_of_rows};
use crate::types::{Key, NodeId, PartitionId};

/// A request for one page.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The node to which it is sent.
    pub node: NodeId,
    /// The partitions in order, all of which the node holds.
    pub partitions: Vec<PartitionId>,
    after: Option<Key>,
    role: Role,
}

#[derive(Clone, Debug)]
enum Role {
    /// The first page of all of the node's partitions.
    First,
    /// The next page of a group, which the `others` then check.
    Lead { others: Vec<NodeId> },
    /// The keys of a lead's page, which ends at `through`. The digest is absent once a part of
    /// them has been read.
    Check { through: Option<Key>, digest: Option<u64> },
}

impl Listing {
    /// Returns the query. Without `may_compare`, a node that checks a page returns all of its rows.
    pub fn query(&self, may_compare: bool) -> FeedQuery {
        let known = match &self.role {
            Role::Check { through, digest: Some(digest) } if may_compare => {
                Some(RangeDigest { up_to: through.clone(), digest: *digest })
            }
            _ => None,
        };
        FeedQuery::List { partitions: self.partitions.clone(), after: self.after.clone(), known }
    }
}

/// The listings that a snapshot has yet to send. Any number of them may be in flight, and each must
/// be returned to one of the `on_` methods.
#[derive(Debug, Default)]
pub struct SnapshotPlan {
    /// Checks are added at the front, so that the watch still remembers the versions of their page.
    queue: VecDeque<Listing>,
    /// The nodes that have not failed, in the order in which they are chosen as leads.
    nodes: Vec<NodeId>,
    awaiting_first_page: BTreeSet<NodeId>,
    /// The continuations of the first pages, until all of those have arrived.
    unfinished: BTreeMap<NodeId, Listing>,
}

impl SnapshotPlan {
    /// Plans to list the sorted partitions of some nodes. The nearest node must come first.
    pub fn new(holdings: Vec<(NodeId, Vec<PartitionId>)>) -> SnapshotPlan {
        let nodes = Vec::from_iter(holdings.iter().map(|(node, _)| *node));
        let first =
            |(node, partitions)| Listing { node, partitions, after: None, role: Role::First };
        SnapshotPlan {
            queue: holdings.into_iter().map(first).collect(),
            awaiting_first_page: nodes.iter().copied().collect(),
            nodes,
            unfinished: BTreeMap::new(),
        }
    }

    /// Returns the next listing. The snapshot is complete if there is none, and none is in flight.
    pub fn next_listing(&mut self) -> Option<Listing> {
        loop {
            let mut listing = self.queue.pop_front()?;
            if self.nodes.contains(&listing.node) {
                return Some(listing);
            }
            if let Role::Lead { others } = &mut listing.role
                && !others.is_empty()
            {
                listing.node = others.remove(0);
                self.queue.push_front(listing);
            }
        }
    }

    /// Takes back a listing that was not sent, or whose page was discarded.
    pub fn on_postponed(&mut self, listing: Listing) {
        self.queue.push_front(listing);
    }

    /// Continues without the node of a listing that has failed.
    pub fn on_failed(&mut self, listing: Listing) {
        let node = listing.node;
        self.nodes.retain(|other| *other != node);
        self.queue.push_front(listing);
        self.finish_first_page(node);
    }

    /// Records a page that covers the keys up to `reached`, or all remaining ones. The caller must
    /// deliver the `rows` that this leaves.
    pub fn on_listed(
        &mut self,
        listing: Listing,
        rows: &mut Vec<ChangedRow>,
        reached: Option<Key>,
    ) {
        let Listing { node, partitions, after, role } = listing;
        match role {
            Role::First => {
                if reached.is_some() {
                    self.unfinished
                        .insert(node, Listing { node, partitions, after: reached, role });
                }
                self.finish_first_page(node);
            }
            Role::Lead { others } => {
                if reached.is_some() {
                    for half in partitions.chunks(partitions.len().div_ceil(2)) {
                        let partitions = half.to_vec();
                        let role = Role::Lead { others: others.clone() };
                        let after = reached.clone();
                        self.queue.push_front(Listing { node, partitions, after, role });
                    }
                }
                let role = Role::Check { through: reached, digest: Some(digest_of_rows(rows)) };
                let check = Listing { node, partitions, after, role };
                for node in others {
                    self.queue.push_front(Listing { node, ..check.clone() });
                }
            }
            Role::Check { through, .. } => {
                // Later keys belong to the check of another page.
                rows.retain(|row| Direction::Forward.is_within(&row.key, through.as_ref()));
                if reached.as_ref().is_some_and(|key| through.as_ref().is_none_or(|end| key < end))
                {
                    let role = Role::Check { through, digest: None };
                    self.queue.push_front(Listing { node, partitions, after: reached, role });
                }
            }
        }
    }

    /// Groups the unfinished partitions once `node` was the last one whose first page was missing.
    fn finish_first_page(&mut self, node: NodeId) {
        if !self.awaiting_first_page.remove(&node) || !self.awaiting_first_page.is_empty() {
            return;
        }
        let unfinished = std::mem::take(&mut self.unfinished);
        let mut holders = BTreeMap::<PartitionId, Vec<NodeId>>::new();
        for listing in self.nodes.iter().filter_map(|node| unfinished.get(node)) {
            for partition in &listing.partitions {
                holders.entry(*partition).or_default().push(listing.node);
            }
        }
        let mut groups = BTreeMap::<Vec<NodeId>, Vec<PartitionId>>::new();
        for (partition, nodes) in holders {
            groups.entry(nodes).or_default().push(partition);
        }
        for (mut others, partitions) in groups {
            let after = others.iter().map(|node| &unfinished[node].after).min().cloned().flatten();
            let node = others.remove(0);
            self.queue.push_back(Listing { node, partitions, after, role: Role::Lead { others } });
        }
    }
}
