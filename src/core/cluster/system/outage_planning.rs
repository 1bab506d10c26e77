//! Decides which regions are [unreachable](super::outages), and which changes must bypass them.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::cluster::system::command::SystemCommand;
use crate::cluster::system::keyspace::{Keyspace, Mode};
use crate::cluster::system::rejection::SystemRejection;
use crate::cluster::system::state::SystemState;
use crate::ring::{Ring, partition_ids};
use crate::types::{NodeId, PartitionId};

/// How long all members of a region must be down before it is recorded as unreachable. A quick
/// restart then does not disturb the moves, and gossip has time to report the nodes of a new region.
pub const MIN_OUTAGE: Duration = Duration::from_secs(5);

/// Explains the moves that even a bypass cannot complete.
const BLOCKED_MOVES: &str = "some partitions need new replicas in an unreachable region, and wait \
                             until it returns or until you add nodes that can take those replicas";

/// Returns the named regions in which `is_down` is true for every member.
fn regions_where_all(state: &SystemState, is_down: impl Fn(NodeId) -> bool) -> BTreeSet<String> {
    let mut regions = state.regions();
    for node in state.members().keys().filter(|node| !is_down(**node)) {
        regions.remove(state.region_of(*node));
    }
    regions.into_iter().map(str::to_owned).collect()
}

/// Returns the command that updates the unreachable regions, or `None` if they are up to date.
/// `downtime_of` returns how long a member has been down, or `None` if it is up.
///
/// A region is added only while partitions have to move, so an outage alone changes nothing.
pub fn next_outage_command(
    state: &SystemState,
    downtime_of: impl Fn(NodeId) -> Option<Duration>,
) -> Option<SystemCommand> {
    let map = state.partition_map();
    let recorded = &map.outages.unreachable;
    let regions = regions_where_all(state, |node| {
        downtime_of(node).is_some_and(|downtime| {
            recorded.contains(state.region_of(node)) || (!map.is_idle() && downtime >= MIN_OUTAGE)
        })
    });
    (regions != *recorded).then_some(SystemCommand::SetUnreachableRegions { regions })
}

/// The consequences of a change that cannot complete without regions that are down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionBypass {
    /// The regions in which no member is up.
    pub regions: BTreeSet<String>,
    /// The names of the keyspaces whose moves depend on those regions.
    pub keyspaces: BTreeSet<String>,
    /// Whether the change itself causes such moves. Otherwise they were already waiting.
    pub is_caused_by_change: bool,
    /// Whether the change causes moves into those regions, which even a bypass cannot complete.
    pub moves_into_regions: bool,
}

impl RegionBypass {
    /// Returns the bypass that is needed to complete all moves after `commands` while only the
    /// members in `up` are reachable, or `None` if no region has to be bypassed.
    ///
    /// # Errors
    /// Returns the [`SystemRejection`] of the first command that would be rejected even if forced.
    pub fn plan(
        state: &SystemState,
        commands: &[SystemCommand],
        up: &BTreeSet<NodeId>,
    ) -> Result<Option<RegionBypass>, SystemRejection> {
        let down_regions = |state: &SystemState| regions_where_all(state, |it| !up.contains(&it));
        let regions = down_regions(state);
        if regions.is_empty() {
            return Ok(None);
        }
        let mut before = state.clone();
        before.set_unreachable_regions(regions);
        let already_waiting = keyspaces_needing_unreachable_regions(&before);
        let already_moving_in = keyspaces_moving_into_unreachable_regions(&before);
        // The system group may record the outage only after the commands. The moves that this causes
        // must not make a command fail here that it would accept.
        let mut next = state.preview(commands)?;
        next.set_unreachable_regions(down_regions(&next));
        let keyspaces = keyspaces_needing_unreachable_regions(&next);
        let moving_in = keyspaces_moving_into_unreachable_regions(&next);
        let bypass = RegionBypass {
            regions: down_regions(&next),
            is_caused_by_change: !keyspaces.is_subset(&already_waiting),
            moves_into_regions: !moving_in.is_subset(&already_moving_in),
            keyspaces,
        };
        Ok(Some(bypass).filter(|bypass| !bypass.keyspaces.is_empty()))
    }

    /// Returns the command that lets the moves proceed.
    pub fn into_command(self) -> SystemCommand {
        SystemCommand::BypassRegions { regions: self.regions }
    }
}

/// Formats names after a noun, such as `regions ap, us`.
fn list(noun: &str, names: &BTreeSet<String>) -> String {
    let plural = if names.len() == 1 { "" } else { "s" };
    format!("{noun}{plural} {}", Vec::from_iter(names.iter().cloned()).join(", "))
}

/// Describes what the operator gives up.
impl fmt::Display for RegionBypass {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "moving the replicas of {} depends on the unreachable {}. With --force, the transfers \
             proceed without those nodes, which keep the old ring and their rows. Until they return \
             and have handed the rows over, reads on either side may miss writes that the other \
             side acknowledged, even at quorum, and tombstone GC pauses. Shards of strong keyspaces \
             still need a majority of their current replicas",
            list("keyspace", &self.keyspaces),
            list("region", &self.regions)
        )?;
        if self.moves_into_regions {
            write!(formatter, ". Even with --force, {BLOCKED_MOVES}")?;
        }
        Ok(())
    }
}

/// Returns the names of the quorum keyspaces that cannot reach the target layout without an
/// unreachable region, and of the strong keyspaces that are leaving one.
fn keyspaces_needing_unreachable_regions(state: &SystemState) -> BTreeSet<String> {
    let outages = state.partition_map().outages();
    let is_member = |node| state.members().contains_key(&node);
    let mut names = quorum_keyspaces_with_move(state, |old, new, partition| {
        (outages.affects(old, partition) || outages.affects(new, partition))
            && !outages.preserves_overlap(old, new, partition, is_member)
    });
    for keyspace in state.keyspaces().filter(|keyspace| keyspace.mode == Mode::Strong) {
        let factor = keyspace.factor();
        let placements = keyspace.groups().filter_map(|group| state.groups().get(&group));
        let nodes = placements.flat_map(|placement| placement.replicas.values());
        let mut regions = nodes.map(|node| state.region_of(*node));
        if regions.any(|it| outages.unreachable.contains(it) && !factor.includes_region(it)) {
            names.insert(keyspace.name.clone());
        }
    }
    names
}

/// Returns the names of the quorum keyspaces in which a partition gets a new owner in an unreachable
/// region, or is left with owners only there.
fn keyspaces_moving_into_unreachable_regions(state: &SystemState) -> BTreeSet<String> {
    let outages = state.partition_map().outages();
    quorum_keyspaces_with_move(state, |old, new, partition| {
        outages.blocks_move(old, new, partition)
    })
}

/// Describes the moves that wait for an unreachable region even if it is bypassed, if there are any.
pub fn describe_blocked_moves(state: &SystemState) -> Option<String> {
    if state.partition_map().outages().unreachable_regions().is_empty() {
        return None;
    }
    let keyspaces = keyspaces_moving_into_unreachable_regions(state);
    (!keyspaces.is_empty())
        .then(|| format!("because of {}, {BLOCKED_MOVES}", list("keyspace", &keyspaces)))
}

/// Returns a warning while a region that was bypassed has not handed over its rows.
pub fn describe_pending_handovers(state: &SystemState) -> Option<String> {
    let warning = "some partitions await the rows of a region that was bypassed; their reads may miss \
                   acknowledged writes until all of their owners and former owners are up and have \
                   copied the rows";
    (!state.partition_map().outages().handovers().is_empty()).then(|| warning.to_owned())
}

/// Returns the names of the quorum keyspaces that have a partition whose quorums change, and for
/// which `condition` holds with its current and its target ring.
fn quorum_keyspaces_with_move(
    state: &SystemState,
    condition: impl Fn(&Ring, &Ring, PartitionId) -> bool,
) -> BTreeSet<String> {
    let map = state.partition_map();
    let rings = state.build_rings();
    let has_move = |keyspace: &&Keyspace| {
        let factors = keyspace.factor_by_layout();
        let new = rings.ring(&factors, map.target_layout_id());
        partition_ids(state.partitions()).any(|partition| {
            let old = rings.ring(&factors, map.locate_partition(partition).layout);
            old.zip(new).is_some_and(|(old, new)| {
                !old.has_same_quorums(new, partition) && condition(old, new, partition)
            })
        })
    };
    state.quorum_keyspaces().filter(has_move).map(|keyspace| keyspace.name.clone()).collect()
}
