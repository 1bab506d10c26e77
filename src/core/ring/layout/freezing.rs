//! Derives a layout that leaves the nodes of unreachable regions where they are.
//!
//! Balancing after a change in one region may also move partitions to, from or within other regions.
//! Those moves cannot run while such a region is cut off. In a layout with *frozen* regions, their
//! nodes keep their slots, and every other slot stays in its region if it can. Each move then
//! replaces owners one for one within a reachable region, for every replication factor.
//!
//! Such a layout may be unbalanced, and its zones may be spread unevenly. The next layout that is
//! derived without frozen regions corrects both.

use std::collections::BTreeSet;

use super::{Layout, RingMember, Table};
use crate::ring::tokens::partition_ids;
use crate::types::{NodeId, PartitionId};

impl Layout {
    /// Returns a layout with the same members, in which the regions in `frozen` keep the slots that
    /// they have in the layout that `current_of` returns for each partition. The other slots are
    /// filled from this layout's lists where possible.
    pub(crate) fn with_frozen_regions<'l>(
        &self,
        frozen: &BTreeSet<String>,
        current_of: impl Fn(PartitionId) -> &'l Layout,
    ) -> Layout {
        let freeze = |table: &Table, region: Option<&str>| {
            let lists = partition_ids(self.partitioning().partition_count()).map(|partition| {
                let current = current_of(partition).holders(region, partition);
                self.merge_lists(table.list(partition), &current, region, frozen)
            });
            Table::from_lists(lists, table.depth(), self.members())
        };
        let cluster = freeze(self.cluster_table(), None);
        let regions = self.0.regions.iter();
        let regions = regions.map(|(name, table)| (name.clone(), freeze(table, Some(name))));
        Layout::from_tables(
            self.partitioning(),
            self.members().to_vec(),
            cluster,
            regions.collect(),
        )
    }

    /// Returns the list of a partition in the table of `region`, or in the cluster's table.
    fn holders(&self, region: Option<&str>, partition: PartitionId) -> Vec<&RingMember> {
        let table = region.map_or(Some(self.cluster_table()), |name| self.region_table(name));
        let list = table.map_or(&[][..], |table| table.list(partition));
        list.iter().filter_map(|node| self.member(*node)).collect()
    }

    /// Returns a list of the same length as `balanced`, for the table of `table_region`.
    fn merge_lists(
        &self,
        balanced: &[NodeId],
        current: &[&RingMember],
        table_region: Option<&str>,
        frozen: &BTreeSet<String>,
    ) -> Vec<NodeId> {
        let kept_node = |rank: usize| {
            let holder = current.get(rank).filter(|holder| frozen.contains(&holder.region))?;
            let member = self.member(holder.node)?;
            (member.region == holder.region).then_some(member.node)
        };
        let mut slots: Vec<Option<NodeId>> = (0..balanced.len()).map(kept_node).collect();
        for rank in 0..slots.len() {
            if slots[rank].is_some() {
                continue;
            }
            // The order of preference: the balanced list, the current holders, and any other node.
            let listed = balanced.iter().copied().chain(current.iter().map(|holder| holder.node));
            let candidates = listed.filter_map(|node| self.member(node)).chain(self.members());
            let mut unused = candidates.filter(|member| {
                table_region.is_none_or(|region| member.region == region)
                    && !slots.contains(&Some(member.node))
            });
            let reachable = unused.clone().filter(|member| !frozen.contains(&member.region));
            let region = current.get(rank).map(|holder| &holder.region);
            let in_same_region = reachable.clone().find(|member| Some(&member.region) == region);
            let chosen =
                in_same_region.or_else(|| reachable.clone().next()).or_else(|| unused.next());
            let chosen = chosen.expect("invariant: a table has no more ranks than nodes").node;
            slots[rank] = Some(chosen);
        }
        slots.into_iter().flatten().collect()
    }
}
