//! Prevents writes to strong keyspaces from using the disk space reserved by `--disk-reserve`, and
//! from exceeding their quotas.
//!
//! The leader of a shard checks for space before it appends an entry. A replica cannot reject the
//! entry later, because that would block the subsequent entries that free space. Commands are
//! checked in this module. A procedure call is checked after it has produced its writes. See
//! `docs/internals/overload.md`.
//!
//! A procedure is judged by the rows that it wrote, so a Redis `SET` that shortens a value succeeds
//! on a full disk, although the same `put` is rejected.
//!
//! A full follower keeps storing entries in its reserve. Once half of that is used, it falls
//! behind, and catches up when it has space again. A full leader rejects writes that add data until
//! it has transferred its leadership.

use std::collections::BTreeSet;

use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::quota::QuotaSpace;
use coterie_core::message::GroupRequest;
use coterie_core::raft::membership::Membership;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::types::{GroupId, NodeId};

use crate::machine::state::GroupStateMachine;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::host::GroupHost;

/// Returns the disk space state that applies to writes to a shard that this node leads. It
/// considers both the local disk and the disks of the other replicas.
pub(crate) fn shard_disk_space(
    deps: &RaftDriverDependencies,
    membership: &Membership,
) -> DiskSpace {
    let local_space = deps.local.health.disk_space();
    if local_space != DiskSpace::Available {
        return local_space;
    }
    let topology = deps.topology.load();
    // The topology lags behind this node's own state.
    let full_peers = topology.full.iter().copied().filter(|node| *node != deps.local_id).collect();
    match depends_on_full_disk(membership, &topology.up, &full_peers) {
        true => DiskSpace::ReserveOnly,
        false => DiskSpace::Available,
    }
}

/// Returns whether the group cannot commit an entry without one of the nodes in `full`.
fn depends_on_full_disk(
    membership: &Membership,
    up: &BTreeSet<NodeId>,
    full: &BTreeSet<NodeId>,
) -> bool {
    let has_quorum = |counts: &dyn Fn(&NodeId) -> bool| {
        membership.has_quorum(|replica| {
            membership.node_hosting(replica).is_some_and(|node| counts(&node))
        })
    };
    !full.is_empty()
        && has_quorum(&|node| up.contains(node))
        && !has_quorum(&|node| up.contains(node) && !full.contains(node))
}

/// Rejects a command if this node leads shard `id`, and the disk or the quota has no space for it.
pub(crate) fn check_free_space(
    deps: &RaftDriverDependencies,
    host: &GroupHost,
    id: GroupId,
    request: &GroupRequest,
) -> Result<(), ForwardRejection> {
    let GroupRequest::Propose(command, _) = request else { return Ok(()) };
    let Some(group) = host.group(id) else { return Ok(()) };
    // The system group is exempt, so that keyspaces can be dropped and nodes can be added.
    let GroupStateMachine::Strong(machine) = &group.machine else { return Ok(()) };
    if !group.raft.is_leader() {
        return Ok(());
    }
    let space = shard_disk_space(deps, group.raft.log().membership());
    let quota = deps.local.quotas.shard_space(id, machine.applied_state().used_bytes());
    if space == DiskSpace::Available && quota == QuotaSpace::Available {
        return Ok(());
    }
    let Ok(command) = Command::decode_shared(command) else { return Ok(()) };
    let rejection = if machine.needs_disk_space(&command, space) {
        ForwardRejection::DiskFull
    } else if matches!(command.operation, Operation::Load(_))
        || !machine.needs_disk_space(&command, DiskSpace::ReserveOnly)
    {
        // A full quota accepts restores, and the same commands as the disk reserve.
        return Ok(());
    } else if quota == QuotaSpace::EvictionBehind {
        ForwardRejection::EvictionBehind
    } else {
        ForwardRejection::QuotaExceeded
    };
    // A new leader recognizes a retry only once it has applied the entries of earlier terms.
    if command.session.is_some() && machine.applied_state().position.term != group.raft.term() {
        return Err(ForwardRejection::NotLeader { leader: None });
    }
    Err(rejection)
}

#[cfg(test)]
mod tests {
    use coterie_core::types::ReplicaId;

    use super::*;

    #[test]
    fn full_followers_stop_writes_only_if_the_majority_needs_them() {
        let voters =
            [(ReplicaId(1), NodeId(1)), (ReplicaId(2), NodeId(2)), (ReplicaId(3), NodeId(3))];
        let membership = Membership::initial(voters.into());
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let depends =
            |up: &[u64], full: &[u64]| depends_on_full_disk(&membership, &nodes(up), &nodes(full));
        assert!(!depends(&[1, 2, 3], &[3]));
        assert!(depends(&[1, 2, 3], &[2, 3]));
        assert!(depends(&[1, 3], &[3]));
        assert!(!depends(&[1, 2], &[3]));
        assert!(!depends(&[1], &[4]), "an outage is not reported as a full disk");
    }
}
