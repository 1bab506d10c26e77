//! Passes each request to the queue of its replica: proposals, reads, calls, locks or watches.
//! The system group's proposals and reads take the same path.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::plant;
use coterie_core::raft::Witness;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::{CrossShardCommand, Participant};
use coterie_core::shard::procedure::call::Call;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, KeyspaceId, NodeId};

use crate::context::ticks::duration_to_ticks;
use crate::machine::calls::CallOrigin;
use crate::machine::pending::{HashRead, KeysRead, PendingRead, ReadTarget, Requester, Response};
use crate::machine::rewrites::MAX_REWRITE_BYTES;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;

/// How long a reservation lasts unless it is renewed or released. The TTL must cover one lock wait
/// and the following attempt. It also bounds the delay that a failed coordinator causes.
const RESERVATION_TTL: Duration = Duration::from_secs(2);

/// How long after the timeout of a watch poll its replica still counts as watched. This covers the
/// gap until the next poll.
const WATCH_GRACE_PERIOD: Duration = Duration::from_secs(1);

impl GroupHost {
    /// Handles a client request. Returns the response if it is available immediately.
    pub(crate) fn handle_request(
        &mut self,
        id: GroupId,
        request: GroupRequest,
        requester: Requester,
        witness: Option<Witness>,
    ) -> Option<Response> {
        if request == GroupRequest::Digests {
            return Some((requester, self.report_digests(id)));
        }
        let now = self.now;
        if self.group(id).is_some_and(|group| group.raft.leader().is_none()) {
            self.campaigns.on_request(id);
        }
        self.propose_settings(id);
        let settings = self.shard_settings.get(&id.keyspace).copied().unwrap_or_default();
        let is_behind = self.is_storage_behind(id);
        let uses_extensions = self.uses_extensions;
        let Some(group) = self.group_mut(id) else {
            return Some((requester, Err(ForwardRejection::NotReplica)));
        };
        if group.is_suspect() {
            let leader = group.leader_node().filter(|_| !group.raft.is_leader());
            return Some((requester, Err(ForwardRejection::NotLeader { leader })));
        }
        let (keyspace, target, consistency, user) = match request {
            GroupRequest::Propose(..) if is_behind && group.raft.is_leader() => {
                return Some((requester, Err(ForwardRejection::Overloaded)));
            }
            GroupRequest::Propose(command, user) => {
                return match group.reservations.on_proposal(&command, now) {
                    Some(conflict) => Some((requester, Ok(conflict))),
                    None => group.propose(command, user, requester),
                };
            }
            GroupRequest::Reserve(_) | GroupRequest::Release(_) if !group.raft.is_leader() => {
                return Some((requester, Err(group.not_leader())));
            }
            // The response is sent once the keys are free.
            GroupRequest::Reserve(reservation) => {
                let expires_at = now + duration_to_ticks(RESERVATION_TTL);
                group.reservations.queue.reserve(*reservation, requester, expires_at);
                return None;
            }
            GroupRequest::Release(priority) => {
                group.reservations.queue.release(priority);
                return Some((requester, Ok(GroupResponse::Done)));
            }
            GroupRequest::Call(call) => return group.submit_call(*call, requester, is_behind, now),
            GroupRequest::Cancel(request) => {
                if let Requester::Peer(from, _) = requester {
                    group.rewrites.cancel_request(from, request);
                    group.calls.as_mut()?.cancel_request(from, request);
                }
                return None;
            }
            GroupRequest::Read { keyspace, key, consistency, user } => {
                (keyspace, ReadTarget::Key(key), consistency, user)
            }
            GroupRequest::ReadSet { key, id: set, consistency, user } => {
                (id.keyspace, ReadTarget::Set(key, *set), consistency, user)
            }
            GroupRequest::ReadFields { key, fields, consistency, user } => {
                let target =
                    ReadTarget::Hash(key, Box::new(HashRead { names: fields.names, record: None }));
                (id.keyspace, target, consistency, user)
            }
            GroupRequest::ReadKeys { keys, consistency, user } => {
                (id.keyspace, ReadTarget::Keys(Box::new(KeysRead::new(keys))), consistency, user)
            }
            GroupRequest::List { keyspace, range, consistency, user } => {
                (keyspace, ReadTarget::Range(range), consistency, user)
            }
            GroupRequest::Digests => unreachable!("served above, without stepping the group"),
            GroupRequest::Watch(_) if !group.machine.applied_state().access.allows_reads() => {
                return Some((requester, Err(ForwardRejection::Restricted(Access::Sealed))));
            }
            // Queue the watch poll. The group's next step responds to it if there are changes to
            // report.
            GroupRequest::Watch(request) => {
                if uses_extensions {
                    let ticks = duration_to_ticks(request.wait.saturating_add(WATCH_GRACE_PERIOD));
                    group.raft.request_commit_notices(now.saturating_add(ticks));
                }
                return self.watches.add_poll(id, *request, requester, now);
            }
        };
        // A backup reads an element row that it found corrupt, so that the replica detects it too.
        let is_element = keyspace == KeyspaceId::ELEMENTS && matches!(target, ReadTarget::Key(_));
        if keyspace != id.keyspace && !is_element {
            return Some((requester, Err(ForwardRejection::NotReplica)));
        }
        let Ok(share) = group.pending.acquire_read_share(user) else {
            return Some((requester, Err(ForwardRejection::Overloaded)));
        };
        let allows_stale_read = settings.allows_stale_read(group.machine.applied_state());
        let consistency = match consistency {
            Consistency::Stale { .. } if !allows_stale_read => Consistency::Linearizable,
            requested => requested,
        };
        let read = PendingRead { keyspace, target, requester, share };
        group.queue_read(read, consistency, witness, now)
    }
}

impl GroupReplica {
    /// Queues a call for the next turn. `is_behind` is whether storage cannot keep up with writes.
    /// If the call is rejected immediately, returns the requester and the rejection.
    fn submit_call(
        &mut self,
        call: Call,
        requester: Requester,
        is_behind: bool,
        now: u64,
    ) -> Option<Response> {
        // Earlier attempts of the cancelled call would otherwise be executed first.
        if let Some(calls) = self.calls.as_mut().filter(|_| call.is_cancellation()) {
            calls.scheduler.cancel(|pending| {
                pending.call.session == call.session && !pending.call.is_cancellation()
            });
        }
        let rejection = if self.id == GroupId::SYSTEM {
            ForwardRejection::NotReplica
        } else if !self.raft.is_leader() || self.installing {
            let leader = self.leader_node().filter(|_| !self.raft.is_leader());
            ForwardRejection::NotLeader { leader }
        } else if is_behind && call.session.is_some() || !self.pending.can_accept_call() {
            ForwardRejection::Overloaded
        } else {
            self.leader_calls().submit(call, CallOrigin::Request(requester), now);
            return None;
        };
        Some((requester, Err(rejection)))
    }
}

/// Returns the current size of the node's budget for the rewrites of group `id`.
///
/// Write pacing charges a command by its own size, so sustained rewrites would raise the write
/// pressure until the writes of all users stop. The budget therefore shrinks with the free capacity
/// of the memtables. It is 0 if the group cannot commit without a node that is far behind.
/// Only the rate limiter then admits rewrites.
pub(crate) fn rewrite_limit(deps: &RaftDriverDependencies, host: &GroupHost, id: GroupId) -> usize {
    plant!(RewritesNotCharged, return MAX_REWRITE_BYTES);
    let behind = deps.write_pacer.nodes_far_behind();
    if !behind.is_empty()
        && let Some(group) = host.group(id)
    {
        let topology = deps.topology.load();
        let membership = group.raft.log().membership();
        let keeps_up = |replica| {
            let node = membership.node_hosting(replica);
            node.is_some_and(|node| topology.up.contains(&node) && !behind.contains(&node))
        };
        if behind.contains(&deps.local_id) || !membership.has_quorum(keeps_up) {
            return 0;
        }
    }
    // Each byte that joins the backlog adds up to two bytes to the projection.
    let free = (host.flush_backlog.max / 4 * 3).saturating_sub(host.projected_memtable_bytes) / 2;
    free.min(MAX_REWRITE_BYTES)
}

/// Returns the [`rewrite_limit`] for `command`. It is also 0 for the commit of a transaction that a
/// participant cannot apply without a node that is far behind.
pub(crate) fn rewrite_limit_for_command(
    deps: &RaftDriverDependencies,
    host: &GroupHost,
    id: GroupId,
    command: &Bytes,
) -> usize {
    let behind = deps.write_pacer.nodes_far_behind();
    if !behind.is_empty()
        && id != GroupId::SYSTEM
        && let Ok(Command { operation: Operation::CrossShard(step), .. }) =
            Command::decode_shared(command)
        && let CrossShardCommand::Commit { participants, .. } = &*step
    {
        // This node may have no replica of a participant, so it relies on the shard's placement.
        let topology = deps.topology.load();
        let keeps_up = |node: &&NodeId| topology.up.contains(*node) && !behind.contains(*node);
        let is_behind = |participant: &Participant| {
            let group = GroupId::new(id.keyspace, participant.shard);
            topology.state.groups().get(&group).is_some_and(|placement| {
                let replicas = &placement.replicas;
                behind.contains(&placement.preferred_leader)
                    || replicas.values().filter(keeps_up).count() <= replicas.len() / 2
            })
        };
        if participants.iter().any(is_behind) {
            return 0;
        }
    }
    rewrite_limit(deps, host, id)
}
