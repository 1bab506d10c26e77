//! Decides which groups need housekeeping, the periodic maintenance of Raft groups.
//! `RaftDriver::run_housekeeping` runs a round every half second.
//!
//! Each round resends snapshot chunks, moves group memberships toward their placements (the
//! replicas that the system group has assigned), balances leaders, and proposes maintenance
//! commands. Every action is idempotent and is retried in the next round if it has no effect.
//!
//! A full round examines every group many times. This is wasteful with thousands of quiet groups,
//! because a quiet group needs work only when the cluster state changes or time passes. On such a
//! driver, [`HousekeepingPacer`] reduces most rounds to a single pass that only removes expired
//! values. That pass and the housekeeping tasks select groups with the same predicates (see
//! [`has_urgent_work`]). Other work, such as raising tombstone watermarks and updating gauges, is
//! delayed by at most [`MAX_SKIPPED_ROUNDS`] rounds.

use std::collections::BTreeSet;

use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;

/// Between two full rounds, a driver skips one for this many quiet groups on the node.
const GROUPS_PER_SKIPPED_ROUND: usize = 512;

const MAX_SKIPPED_ROUNDS: usize = 9;

/// The number of rounds that run in full after any activity. Some decisions take time, such as
/// whether a node has been up for long enough to become a leader.
const ROUNDS_AFTER_ACTIVITY: usize = 10;

/// The tasks that a housekeeping round runs.
pub(crate) enum Round {
    Full,
    /// Only remove the values that have expired in these groups by the confirmed time `now_ms`.
    ExpiryOnly {
        groups: Vec<GroupId>,
        now_ms: u64,
    },
}

/// Decides which of a driver's housekeeping rounds run in full.
#[derive(Debug, Default)]
pub(crate) struct HousekeepingPacer {
    /// The inputs as of the previous round.
    inputs: ClusterInputs,
    /// The number of consecutive rounds without urgent work.
    idle_rounds: usize,
}

/// The state outside the quiet groups on which housekeeping depends.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClusterInputs {
    /// The leader and the last index of the system group, if this driver runs it.
    system_group: Option<(Option<ReplicaId>, LogIndex)>,
    /// The sets of live nodes, nodes with a disk fault, and drained nodes, in that order.
    nodes: [BTreeSet<NodeId>; 3],
}

impl HousekeepingPacer {
    /// Plans the next round. `is_copying` is whether the driver is sending a snapshot or serving a
    /// keyspace copy.
    pub(crate) fn plan_round(
        &mut self,
        deps: &RaftDriverDependencies,
        host: &mut GroupHost,
        is_copying: bool,
    ) -> Round {
        let drivers = deps.gateway.driver_count();
        if host.groups.len() * drivers < GROUPS_PER_SKIPPED_ROUND {
            return Round::Full;
        }
        let topology = deps.topology.load();
        let system = host.group(GroupId::SYSTEM).map(|group| &group.raft);
        let inputs = ClusterInputs {
            system_group: system.map(|raft| (raft.leader(), raft.log().last_index())),
            nodes: [&topology.up, &topology.nodes_with_disk_faults(), &topology.drained]
                .map(BTreeSet::clone),
        };
        let is_requested = std::mem::take(&mut host.is_full_housekeeping_requested);
        let mut is_active = is_requested || is_copying || inputs != self.inputs;
        self.inputs = inputs;
        let now_ms = deps.local.clock.confirmed_reached_ms();
        let mut quiet = 0;
        let mut expiring = Vec::new();
        for group in host.groups.values().filter(|group| group.id != GroupId::SYSTEM) {
            quiet += usize::from(group.raft.is_quiet());
            is_active |= has_urgent_work(group, now_ms);
            expiring.extend(has_expired_values(group, now_ms).then_some(group.id));
        }
        match self.is_full_round_due(is_active, quiet * drivers) {
            true => Round::Full,
            false => Round::ExpiryOnly { groups: expiring, now_ms },
        }
    }

    /// Advances the round counter, and returns whether this round must be a full round.
    /// `quiet_groups` is the number of quiet groups on the node.
    fn is_full_round_due(&mut self, is_active: bool, quiet_groups: usize) -> bool {
        self.idle_rounds = if is_active { 1 } else { self.idle_rounds + 1 };
        let skipped = (quiet_groups / GROUPS_PER_SKIPPED_ROUND).min(MAX_SKIPPED_ROUNDS);
        self.idle_rounds <= ROUNDS_AFTER_ACTIVITY || self.idle_rounds.is_multiple_of(skipped + 1)
    }
}

/// Returns whether a group has work that must not wait for a later round. `now_ms` is the confirmed
/// time.
fn has_urgent_work(group: &GroupReplica, now_ms: u64) -> bool {
    needs_leader(group)
        || group.needs_snapshot_to_apply()
        || leads_transactions(group)
        || has_garbage_to_reclaim(group)
        || needs_expiry_scan(group, now_ms)
        || is_learner_catching_up(group)
}

pub(crate) fn needs_leader(group: &GroupReplica) -> bool {
    group.raft.leader().is_none()
}

/// Returns whether the replica leads a group that takes part in transactions across shards.
pub(crate) fn leads_transactions(group: &GroupReplica) -> bool {
    group.raft.is_leader() && !group.is_suspect() && group.machine.pending_transactions().is_some()
}

/// Returns whether the replica must remove the elements of deleted collections.
pub(crate) fn has_garbage_to_reclaim(group: &GroupReplica) -> bool {
    group.raft.is_leader()
        && group.garbage_count() > 0
        && !group.installing
        && group.machine.applied_state().access.allows_reclaiming()
}

/// Returns whether the replica must scan its rows to find the values that expire next.
pub(crate) fn needs_expiry_scan(group: &GroupReplica, now_ms: u64) -> bool {
    let is_led = group.id != GroupId::SYSTEM && group.raft.is_leader() && !group.installing;
    is_led && group.expiry_index.needs_scan(group.time_after_advancing_to(now_ms))
}

/// Returns whether the replica must propose the removal of expired values.
pub(crate) fn has_expired_values(group: &GroupReplica, now_ms: u64) -> bool {
    group.raft.is_leader()
        && group.expiry_index.has_expired_entries(group.time_after_advancing_to(now_ms))
}

fn is_learner_catching_up(group: &GroupReplica) -> bool {
    let raft = &group.raft;
    raft.is_leader() && !raft.is_quiet() && !raft.log().membership().learners.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_skipped_only_with_many_groups_and_not_right_after_activity() {
        let full_rounds = |pacer: &mut HousekeepingPacer, groups, count| {
            (0..count).filter(|_| pacer.is_full_round_due(false, groups)).count()
        };
        let mut pacer = HousekeepingPacer::default();
        assert_eq!(full_rounds(&mut pacer, 8000, ROUNDS_AFTER_ACTIVITY), ROUNDS_AFTER_ACTIVITY);
        assert_eq!(full_rounds(&mut pacer, 8000, 100), 10);
        assert_eq!(full_rounds(&mut pacer, 600, 100), 50);
        assert_eq!(full_rounds(&mut pacer, 500, 100), 100);
        assert!(pacer.is_full_round_due(true, 8000));
        assert_eq!(full_rounds(&mut pacer, 8000, 5), 5);
    }
}
