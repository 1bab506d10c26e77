//! State machine for a quorum write. It sends the write to every primary, counts acknowledgments
//! and stores hints for primaries that miss the write.
//!
//! The *primaries* are the key's N regular replicas, and the *fallbacks* are the nodes after them
//! in the preference list. Each primary has one *slot*, which tracks its progress. A slot counts
//! toward the write quorum at most once: when the primary acknowledges the write or, in a sloppy
//! quorum, when a fallback acknowledges that it stored a hint for that primary (DeCandia et al.,
//! "Dynamo", 2007, section 4.6). The client gets its response once W slots count. The state machine
//! keeps running until every contacted node has replied or the deadline passes.
//!
//! # Hints
//!
//! Hints never change the outcome of a write. They are held back until some node may have applied
//! the write, meaning that a node has acknowledged it, has disconnected with it in flight, or has
//! not replied by the deadline. A write that definitely failed thus leaves no hint that could apply
//! it later. Any other write eventually reaches the primaries that missed it. [`WriteQuorum::poll`]
//! emits pending hints before the response.
//!
//! A primary that rejects the write because it is overloaded gets no hint, because delivering the
//! hint would add to its load. Asynchronous replicas are the exception.
//!
//! # Superseded writes
//!
//! Suppose that an earlier write went through a coordinator whose clock was ahead. The earlier
//! write then has a higher timestamp than the current write and would hide it, even though the
//! current write came later.
//!
//! To detect this, each replica reports whether the current write is the newest version of the key
//! on that replica. If that is true on a majority, the write supersedes every write that a majority
//! acknowledged earlier. Success therefore requires that W replicas store the write and that it was
//! the newest version on min(W, majority) of them.
//!
//! Otherwise the coordinator may retry the write with a timestamp above the reported version, but
//! only if no quorum read can return the first version. If one could, another client might already
//! have read and overwritten it, and the retry would undo that client's write. A quorum read
//! returns only a version that has been the newest on a majority. The retry is therefore
//! [allowed](WriteError) once so many replicas have reported a newer version that the others are
//! not a majority. A replica that does not reply counts as one of the others. If the replies allow
//! neither success nor a retry, the outcome is unknown.
//!
//! A replica reports a newer version only if this one has not arrived there as the newest within
//! [`REPLICA_MEMORY`], so the retry also needs the replies within [`MAX_VOUCHED_ATTEMPT`].
//!
//! That would be common for contended keys while a replica is down. When
//! [`WriteParams::needs_version_fetch`] predicts it, the coordinator first fetches the newest
//! version from the replicas and writes above it (Attiya, Bar-Noy and Dolev, "Sharing Memory
//! Robustly in Message-Passing Systems", 1995). Any newer version then belongs to a concurrent
//! write, so every acknowledgment counts and the write is never retried.
//!
//! # Partition transfers
//!
//! While the key's partition is being transferred to other nodes, the write goes to both the
//! partition's current owners and its future (next) owners. The write needs a quorum in each set,
//! so that a read from either set sees it.
//!
//! # Regions
//!
//! The rules above apply to each of the write's [quorums](super::owners) separately. Replies can
//! then be conclusive in one quorum but not in another, so a write with several quorums always
//! fetches the version first.
//!
//! At a local level, the primaries in other regions belong to no quorum. These *asynchronous
//! replicas* cannot affect the result, and are sent the write only once the result is decided. A
//! version that is about to be replaced by a retry is never sent to them, because the replies from
//! the local region cannot rule out that a reader in another region returns it. They get a hint even
//! if they are overloaded, because no client is slowed down to the pace at which they accept writes.

#[cfg(test)]
mod properties;
mod slot;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::slot::{MissedWriteDestination, PrimaryState, PrimaryWriteProgress};
use crate::kv::{Outcome, RequestError};
use crate::message::{ReplicaRejection, VersionRank};
use crate::plant;
use crate::quorum::owners::{OwnerQuorum, OwnerQuorums, OwnerRole, ReplicaSet};
use crate::quorum::{PrimaryReplica, timeout_error};
use crate::types::{Moment, NodeId, ReplicaList, Version};
pub use slot::WriteEffect;

/// How long after a version was first sent the replies can prove that no quorum read has returned it.
pub const MAX_VOUCHED_ATTEMPT: Duration = Duration::from_secs(2);

/// The period that a replica's report of a newer version covers. It exceeds [`MAX_VOUCHED_ATTEMPT`] by
/// a margin for clocks that run at different rates.
pub const REPLICA_MEMORY: Duration = Duration::from_secs(3);

/// The parameters of one write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteParams {
    /// The replicas to write to: the first N distinct nodes of the key's preference list. If the
    /// partition is being transferred, the list continues with those future owners that are not
    /// among these N nodes.
    pub primaries: ReplicaList<PrimaryReplica>,
    /// The reachable nodes that follow the first N in the preference list, in order. In a sloppy
    /// quorum, they store hints in place of unavailable primaries. Used only if `sloppy` is set.
    pub fallbacks: Vec<Fallback>,
    /// The quorums that must acknowledge the write. At least one is authoritative, and those come
    /// first.
    pub quorums: OwnerQuorums,
    /// The primaries whose replies a successful write waits for, until its deadline. Their
    /// acknowledgments are not required.
    pub awaited: ReplicaSet,
    /// Whether fallbacks count toward W (a sloppy quorum).
    pub sloppy: bool,
    /// Whether the write's version is above the versions that min(W, majority) replicas reported
    /// after the request started. If so, newer versions on replicas are ignored.
    pub is_version_fetched: bool,
    /// The deadline of the client request.
    pub deadline: Moment,
}

/// A node that can store a hint in place of an unavailable primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fallback {
    /// The node's ID.
    pub node: NodeId,
    /// The primaries that the node may substitute for: those in its own region.
    pub substitutes_for: ReplicaSet,
}

impl WriteParams {
    /// Returns whether the coordinator should fetch the key's newest version before it writes,
    /// because the replicas' replies may allow neither success nor a retry. `is_responsive` returns
    /// whether a reachable primary is expected to acknowledge the write.
    pub fn needs_version_fetch(&self, is_responsive: impl Fn(NodeId) -> bool) -> bool {
        let reachable = self.reachable_primaries();
        let mut authoritative = self.quorums.iter().filter(|quorum| quorum.is_authoritative());
        if !authoritative.all(|quorum| quorum.is_met_by(reachable)) {
            // Either the write is not attempted, or it depends on fallbacks, which have no versions.
            return false;
        }
        // Future owners may lack the key, and then cannot rule out that the write is readable.
        // Regions may disagree on which of two concurrent writes arrived first.
        let [quorum] = self.quorums.as_slice() else { return true };
        let responsive = ReplicaSet::matching(&self.primaries, |primary| {
            primary.reachable && is_responsive(primary.node)
        });
        let replies = quorum.count(responsive) + self.substitute_count(quorum);
        // The replies are inconclusive if both kinds, newest and superseded, are one short.
        replies + 1 < required_newest(quorum) + blocking_size(quorum)
    }

    /// Returns the primaries whose versions decide the result. They have the partition's data.
    pub fn authoritative_primaries(&self) -> ReplicaSet {
        ReplicaSet::members_of(self.quorums.iter().filter(|quorum| quorum.is_authoritative()))
    }

    /// Returns the write that must store an atomic batch on one future owner before the other
    /// owners get it, or `None` if no owner is giving up the partition.
    pub fn first_write_of_batch(&self) -> Option<WriteParams> {
        plant!(DepartingOwnerStoresBatchFirst, return None);
        let future = self.quorums.iter().filter(|quorum| !quorum.is_authoritative());
        let future = ReplicaSet::members_of(future);
        if future.is_empty() || future.len() as usize == self.primaries.len() {
            return None;
        }
        let members = (0..future.len() as usize).collect();
        let quorum = OwnerQuorum::new(members, 1, OwnerRole::Authoritative);
        Some(WriteParams {
            primaries: future.positions().map(|at| self.primaries[at]).collect(),
            fallbacks: Vec::new(),
            quorums: OwnerQuorums::from([quorum]),
            awaited: ReplicaSet::default(),
            sloppy: false,
            is_version_fetched: true,
            deadline: self.deadline,
        })
    }

    fn reachable_primaries(&self) -> ReplicaSet {
        ReplicaSet::matching(&self.primaries, |primary| primary.reachable)
    }

    /// Returns how many acknowledgments a quorum could get: one for each reachable primary and, in
    /// a sloppy quorum, one for each unreachable primary that a fallback can replace.
    fn reachable_count(&self, quorum: &OwnerQuorum) -> u32 {
        quorum.count(self.reachable_primaries()) + self.substitute_count(quorum)
    }

    /// Returns how many of the unreachable primaries in `quorum` a fallback can replace.
    fn substitute_count(&self, quorum: &OwnerQuorum) -> u32 {
        if !self.sloppy {
            return 0;
        }
        let unreachable = ReplicaSet::matching(&self.primaries, |primary| !primary.reachable);
        let mut unassigned = unreachable & quorum.members;
        for fallback in &self.fallbacks {
            if let Some(position) = (unassigned & fallback.substitutes_for).positions().next() {
                unassigned.remove(position);
            }
        }
        quorum.count(unreachable) - unassigned.len()
    }
}

/// Returns the smallest number of a quorum's owners that intersects every majority of them.
fn blocking_size(quorum: &OwnerQuorum) -> u32 {
    quorum.members.len().div_ceil(2).max(1)
}

/// Returns how many of a quorum's owners must have had no newer version of the key when they stored
/// the write. This is 0 for the future owners of a partition, because they are still receiving the
/// partition's data and might not know about a newer version.
fn required_newest(quorum: &OwnerQuorum) -> u32 {
    plant!(SupersededWriteCounts, return 0);
    match quorum.role {
        OwnerRole::Authoritative => quorum.required.min(quorum.majority()),
        OwnerRole::Secondary => 0,
    }
}

/// The result of a successful write: which nodes acknowledged it, and which replicas get a hint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSuccess {
    /// The nodes whose acknowledgments counted toward the quorum. Each is a primary, or the
    /// fallback that substituted for one.
    pub acknowledged: ReplicaList<NodeId>,
    /// The primaries that missed the write and have a hint stored for them. Each hint is either on
    /// the coordinator or on a fallback node.
    pub hinted: Vec<NodeId>,
    /// The nodes in `acknowledged` that are fallbacks rather than primaries.
    pub fallbacks: Vec<NodeId>,
    /// The nodes in `acknowledged` that counted only toward the quorum of the next owners, while
    /// the partition is being transferred.
    pub for_next_owners: Vec<NodeId>,
}

impl WriteSuccess {
    /// Removes the acknowledgments that did not count toward the quorum of the current owners.
    pub fn for_current_owners(mut self) -> WriteSuccess {
        let for_next_owners = std::mem::take(&mut self.for_next_owners);
        self.acknowledged.retain(|node| !for_next_owners.contains(node));
        self.fallbacks.retain(|node| !for_next_owners.contains(node));
        self
    }
}

/// A failed write. The first element is the error. The second is set if so many replicas had newer
/// versions that no quorum read can return this one, and holds the newest of those versions. The
/// write can then be retried with a timestamp above that version.
pub type WriteError = (RequestError, Option<Version>);

/// The state machine for one quorum write.
#[derive(Clone, Debug, Default)]
pub struct WriteQuorum {
    /// The parameters of the write. A node is removed from `setup.fallbacks` once it substitutes
    /// for a primary.
    setup: WriteParams,
    slots: ReplicaList<PrimaryWriteProgress>,
    /// The primaries that belong to a quorum. The others are asynchronous replicas.
    synchronous: ReplicaSet,
    rejections: Vec<(NodeId, ReplicaRejection)>,
    /// The newest version that a replica has reported as superseding this write.
    superseded_by: Option<Version>,
    /// The primaries that have reported a newer version.
    superseded_slots: ReplicaSet,
    /// Whether any node may have applied the write. Once true, it stays true.
    may_be_applied: bool,
    /// Whether the result of the write has been determined.
    decided: bool,
    /// The response for the client, held here until [`WriteQuorum::poll`] returns it.
    response: Option<Result<WriteSuccess, WriteError>>,
    /// Whether the deadline has passed.
    expired: bool,
}

impl WriteQuorum {
    /// Starts a write. The caller must poll immediately.
    ///
    /// If too few nodes are reachable, the only effect is a `QuorumUnavailable` response.
    pub fn new(setup: WriteParams, now: Moment) -> Self {
        debug_assert!(setup.quorums.first().is_some_and(OwnerQuorum::is_authoritative));
        plant!(MoveQuorumsCombined, let setup = planted::combine_quorums(setup));
        let unavailable = setup
            .quorums
            .iter()
            .map(|quorum| (quorum.required, setup.reachable_count(quorum)))
            .find(|(required, reachable)| reachable < required);
        let mut write = WriteQuorum {
            slots: setup.primaries.iter().map(PrimaryWriteProgress::new).collect(),
            synchronous: ReplicaSet::members_of(&setup.quorums),
            setup,
            ..WriteQuorum::default()
        };
        if let Some((required, reachable)) = unavailable {
            // Too few nodes are reachable, so the write is not attempted. Clear the per-primary
            // state, so that no request is sent and no hint is stored.
            write.slots.clear();
            write.set_result(Err((RequestError::quorum_unavailable(required, reachable), None)));
        } else {
            write.assign_substitutes_for_unreachable_primaries();
            write.check_for_completion(now);
        }
        write
    }

    /// Handles a node's acknowledgment that it has durably stored the write (as a hint, if the node
    /// is a fallback). `rank` indicates whether the write is the newest version of the key on that
    /// node.
    pub fn on_ack(&mut self, from: NodeId, rank: VersionRank, now: Moment) {
        let rank = if self.setup.is_version_fetched { VersionRank::Newest } else { rank };
        // Duplicate and unsolicited acknowledgments match no outstanding request, and are ignored.
        let mut acked_slots = ReplicaSet::default();
        for (index, slot) in self.slots.iter_mut().enumerate() {
            if slot.record_ack(from, rank == VersionRank::Newest) {
                acked_slots.insert(index);
            }
        }
        let is_expected = !acked_slots.is_empty();
        self.may_be_applied |= is_expected;
        match rank {
            VersionRank::SupersededBy(newer) if is_expected => {
                self.superseded_by = self.superseded_by.max(Some(newer));
                self.superseded_slots = self.superseded_slots | acked_slots;
                self.rejections.push((from, ReplicaRejection::Superseded));
            }
            // The replica stored the write but cannot determine whether it is the newest version of
            // the key. Record this as a rejection, so that it appears in the error if the write
            // fails.
            VersionRank::Unknown if is_expected => {
                self.rejections.push((from, ReplicaRejection::NotServing))
            }
            _ => {}
        }
        self.check_for_completion(now);
    }

    /// Handles a node's rejection of the write. Most rejections mean that the node did not apply
    /// the write, but some leave the outcome unknown.
    pub fn on_rejection(&mut self, from: NodeId, rejection: ReplicaRejection, now: Moment) {
        if let Some((index, is_primary)) = self.fail_request(from) {
            self.rejections.push((from, rejection));
            self.may_be_applied |= rejection.is_in_doubt();
            let is_synchronous = self.synchronous.contains(index);
            if is_primary && rejection_prevents_hint(rejection, is_synchronous) {
                self.slots[index].substitute = MissedWriteDestination::Forbidden;
            } else {
                self.assign_substitute(index);
            }
        }
        self.check_for_completion(now);
    }

    /// Handles the transport's report that the write to node `to` was definitely not sent.
    pub fn on_send_failed(&mut self, to: NodeId, now: Moment) {
        self.fail_request_and_assign_substitute(to);
        self.check_for_completion(now);
    }

    /// Handles the loss of the connection to `peer`. If the write was in flight to that node, it
    /// may or may not have arrived.
    pub fn on_connection_lost(&mut self, peer: NodeId, now: Moment) {
        self.may_be_applied |= self.fail_request_and_assign_substitute(peer);
        self.check_for_completion(now);
    }

    /// Records that the write was sent a second time to a node that may have received the first
    /// copy. That node's rejection then no longer proves that it has not applied the write.
    pub fn on_duplicate_sent(&mut self) {
        self.may_be_applied = true;
    }

    /// Advances the state machine's clock to `now`. This can time out the write.
    pub fn on_tick(&mut self, now: Moment) {
        self.check_for_completion(now);
    }

    /// Returns the next action for the caller to perform. After `new` and after each event, call
    /// this until it returns `None`.
    pub fn poll(&mut self) -> Option<WriteEffect> {
        if let Some(effect) = self.poll_slots(PrimaryWriteProgress::poll_send) {
            return Some(effect);
        }
        // Emit hints only once some node may have applied the write, so that a write that
        // definitely failed is never applied later. Emit them before the response, because the
        // response lists the hinted primaries.
        if self.may_be_applied
            && let Some(effect) = self.poll_slots(PrimaryWriteProgress::poll_hint)
        {
            return Some(effect);
        }
        self.response.take().map(WriteEffect::Respond)
    }

    /// Returns the time at which `on_tick` must next be called.
    #[cfg(test)]
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        (!self.expired && !self.is_done()).then_some(self.setup.deadline)
    }

    /// Returns true once no further event can have an effect, so the state machine can be dropped.
    pub fn is_done(&self) -> bool {
        self.decided
            && self.response.is_none()
            && (self.expired || !self.slots.iter().any(PrimaryWriteProgress::is_in_flight))
            && !self.slots.iter().any(PrimaryWriteProgress::is_send_queued)
            && !(self.may_be_applied
                && self.slots.iter().any(PrimaryWriteProgress::is_hint_pending))
    }
}

impl WriteQuorum {
    /// Returns the first effect that `poll` yields for a slot. Asynchronous replicas are skipped
    /// until the result is decided.
    fn poll_slots(
        &mut self,
        poll: impl Fn(&mut PrimaryWriteProgress) -> Option<WriteEffect>,
    ) -> Option<WriteEffect> {
        let slots = self.slots.iter_mut().enumerate();
        slots
            .filter(|(index, _)| self.decided || self.synchronous.contains(*index))
            .find_map(|(_, slot)| poll(slot))
    }

    /// Returns the primaries whose write state matches `predicate`.
    fn primaries_where(&self, predicate: impl Fn(&PrimaryWriteProgress) -> bool) -> ReplicaSet {
        ReplicaSet::matching(&self.slots, predicate)
    }

    /// Returns the primaries that stored the write as their newest version, or whose fallback
    /// stored it.
    fn primaries_with_newest_ack(&self) -> ReplicaSet {
        self.primaries_where(|slot| slot.node_counted_toward_quorum().is_some())
    }

    /// Returns the primaries whose acknowledgments count toward `quorum`.
    fn counted_acks(&self, quorum: &OwnerQuorum) -> ReplicaSet {
        // A replica may have acknowledged the write but reported that it has a newer version. Such
        // an acknowledgment still counts toward W if `required_newest` is less than W, because some
        // of the W replicas are then allowed to have a newer version. `would_meet_quorum` checks
        // `required_newest` separately.
        let may_be_older = required_newest(quorum) < quorum.required;
        let acks = self.primaries_where(|slot| {
            slot.node_counted_toward_quorum().is_some()
                || (may_be_older && slot.state == PrimaryState::Superseded)
        });
        acks & quorum.members
    }

    /// Chooses a fallback node or a local hint for each primary that is unreachable when the write
    /// starts.
    fn assign_substitutes_for_unreachable_primaries(&mut self) {
        for index in 0..self.slots.len() {
            if self.slots[index].state == PrimaryState::Unreachable {
                self.assign_substitute(index);
            }
        }
    }

    /// Chooses where to store the write for the unavailable primary at `index`. If the quorum is
    /// sloppy and an unused fallback node is left for that primary, the write goes to that node.
    /// Otherwise it is stored as a hint on this node.
    ///
    /// For an asynchronous replica, and once the write's result is decided, a local hint is always
    /// used, because a fallback cannot count toward a quorum and a local hint is cheaper.
    fn assign_substitute(&mut self, index: usize) {
        plant!(RemoteRegionNotHinted if !self.synchronous.contains(index),
            return planted::forbid_substitute(self, index));
        let use_fallback = self.setup.sloppy && !self.decided && self.synchronous.contains(index);
        let fallbacks = &mut self.setup.fallbacks;
        let eligible = fallbacks.iter().position(|node| node.substitutes_for.contains(index));
        self.slots[index].substitute = match eligible.filter(|_| use_fallback) {
            Some(position) => MissedWriteDestination::Queued(fallbacks.remove(position).node),
            None => MissedWriteDestination::HintPending,
        };
    }

    /// Marks the in-flight request to `node` as failed. Returns `None` if `node` had no request in
    /// flight.
    ///
    /// Otherwise, returns the index of the primary that the request was for, and a flag. The flag
    /// is true if `node` is that primary, and false if `node` is the fallback that substituted for
    /// it.
    fn fail_request(&mut self, node: NodeId) -> Option<(usize, bool)> {
        let mut slots = self.slots.iter_mut().enumerate();
        slots.find_map(|(index, slot)| Some((index, slot.fail_request(node)?)))
    }

    /// Marks the in-flight request to `node` as failed, and chooses a fallback or a local hint to
    /// replace it. Returns false if `node` had no request in flight.
    fn fail_request_and_assign_substitute(&mut self, node: NodeId) -> bool {
        let Some((index, _)) = self.fail_request(node) else { return false };
        self.assign_substitute(index);
        true
    }

    /// Checks after each event whether the write has now succeeded, failed or timed out.
    fn check_for_completion(&mut self, now: Moment) {
        if !self.decided {
            let quorums = &self.setup.quorums;
            let is_impossible = |quorum: &OwnerQuorum| {
                let open =
                    self.primaries_where(PrimaryWriteProgress::may_still_count_toward_quorum);
                !self.would_meet_quorum(quorum, quorum.count(open))
            };
            if quorums.iter().all(|quorum| self.would_meet_quorum(quorum, 0)) {
                let mut awaited = self.setup.awaited.positions();
                if now >= self.setup.deadline || !awaited.any(|at| self.slots[at].is_in_flight()) {
                    self.set_result(Ok(self.build_success()));
                }
            } else if self.is_unreadable() {
                self.fail_write(self.quorum_missing_most_acks(), self.superseded_by);
            } else if let Some(quorum) = quorums.iter().copied().find(is_impossible)
                && !self.may_become_unreadable()
                && !self.may_be_rejected_by_all(now)
            {
                // Fail early: this quorum cannot be met even if all outstanding requests succeed.
                self.fail_write(quorum, None);
            }
        }
        // Check the deadline last, so that an acknowledgment that arrives at the deadline still
        // counts.
        if now >= self.setup.deadline && !self.expired {
            self.finish_at_deadline();
        }
    }

    /// Returns true if the quorum would be met with `more` additional acknowledgments.
    fn would_meet_quorum(&self, quorum: &OwnerQuorum, more: u32) -> bool {
        self.counted_acks(quorum).len() + more >= quorum.required
            && quorum.count(self.primaries_with_newest_ack()) + more >= required_newest(quorum)
    }

    /// Returns the number of acknowledgments to report in an error. If enough replicas stored the
    /// write but too few had it as their newest version, only the latter are counted.
    fn reported_ack_count(&self, quorum: &OwnerQuorum) -> u32 {
        let stored = self.counted_acks(quorum).len();
        let newest = quorum.count(self.primaries_with_newest_ack());
        if stored < quorum.required { stored } else { newest }
    }

    /// Returns true if no quorum read can have returned this version of the write, or ever will.
    fn is_unreadable(&self) -> bool {
        plant!(ReadableWriteRetried, return self.superseded_by.is_some());
        self.intersects_every_majority(self.superseded_slots)
    }

    /// Returns true if a replica has reported a newer version, and the outstanding replies could
    /// still show that the write is unreadable.
    fn may_become_unreadable(&self) -> bool {
        let in_flight = self.primaries_where(|slot| slot.state == PrimaryState::InFlight);
        self.superseded_by.is_some()
            && self.intersects_every_majority(self.superseded_slots | in_flight)
    }

    /// Returns true if every rejection so far was caused by a full disk or by the keyspace's access
    /// level, and the outstanding replies could still prove that the write had no effect.
    ///
    /// Both tend to affect all replicas together. Failing early would then report an unknown
    /// outcome for every write.
    fn may_be_rejected_by_all(&self, now: Moment) -> bool {
        let is_shared = |reason: ReplicaRejection| {
            reason == ReplicaRejection::DiskFull || reason.is_due_to_access_level()
        };
        !self.may_be_applied
            && now < self.setup.deadline
            && !self.rejections.is_empty()
            && self.rejections.iter().all(|(_, reason)| is_shared(*reason))
            && self.slots.iter().any(PrimaryWriteProgress::is_in_flight)
    }

    /// Returns true if `primaries` intersect every majority of each quorum's owners. That includes
    /// the future owners during a transfer, which may serve reads on their own by the time the
    /// replies arrive.
    fn intersects_every_majority(&self, primaries: ReplicaSet) -> bool {
        self.setup.quorums.iter().all(|quorum| quorum.count(primaries) >= blocking_size(quorum))
    }

    /// Returns the unmet quorum that is missing the most acknowledgments, or the first of several.
    fn quorum_missing_most_acks(&self) -> OwnerQuorum {
        let shortfall = |quorum: &OwnerQuorum| {
            let missing = quorum.required.saturating_sub(self.counted_acks(quorum).len());
            (missing, !self.would_meet_quorum(quorum, 0))
        };
        let worst = self.setup.quorums.iter().copied().rev().max_by_key(shortfall);
        worst.expect("invariant: a write has at least one quorum")
    }

    fn set_result(&mut self, response: Result<WriteSuccess, WriteError>) {
        self.decided = true;
        self.response = Some(response);
    }

    fn build_success(&self) -> WriteSuccess {
        let mut success = WriteSuccess::default();
        let quorums = self.setup.quorums.iter();
        let counted =
            quorums.fold(ReplicaSet::default(), |acks, quorum| acks | self.counted_acks(quorum));
        let authoritative = self.setup.authoritative_primaries();
        for (index, slot) in self.slots.iter().enumerate() {
            if counted.contains(index) {
                let node = slot.node_counted_toward_quorum().unwrap_or(slot.primary);
                success.acknowledged.push(node);
                if !authoritative.contains(index) {
                    success.for_next_owners.push(node);
                }
                if node != slot.primary {
                    success.fallbacks.push(node);
                }
            }
            if slot.is_hinted() {
                success.hinted.push(slot.primary);
            }
        }
        success
    }

    /// Fails the write because `quorum` was not met. `retry_above` is set if the write may be
    /// retried with a timestamp above that version.
    fn fail_write(&mut self, quorum: OwnerQuorum, retry_above: Option<Version>) {
        // Cancel the requests that have not been sent yet. Their primaries get a hint instead, but
        // only if it turns out that some node may have applied the write.
        for (index, slot) in self.slots.iter_mut().enumerate() {
            slot.cancel_queued_send();
            // Asynchronous replicas will receive the retry, and must not see this version.
            if retry_above.is_some() && !self.synchronous.contains(index) {
                slot.substitute = MissedWriteDestination::Forbidden;
            }
        }
        let in_flight = self.slots.iter().any(PrimaryWriteProgress::is_in_flight);
        let error = RequestError::quorum_failed(
            quorum.required,
            self.reported_ack_count(&quorum),
            self.rejections.clone(),
            failure_outcome(self.may_be_applied || in_flight),
        );
        self.set_result(Err((error, retry_above)));
    }

    /// Ends the write at its deadline. A node may have applied the write without replying, so a
    /// hint is stored for each primary that has not sent an acknowledgment.
    fn finish_at_deadline(&mut self) {
        self.expired = true;
        self.may_be_applied |= self.slots.iter().any(PrimaryWriteProgress::is_in_flight);
        for slot in &mut self.slots {
            slot.stop_waiting_and_schedule_hint();
        }
        if !self.decided {
            let quorum = self.quorum_missing_most_acks();
            let received = self.reported_ack_count(&quorum);
            let error =
                timeout_error(quorum.required, received, failure_outcome(self.may_be_applied));
            self.set_result(Err((error, None)));
        }
    }
}

/// Returns the outcome of a failed write: unknown if a node may have applied it, and failed
/// otherwise.
fn failure_outcome(may_exist: bool) -> Outcome {
    if may_exist { Outcome::Unknown } else { Outcome::Failed }
}

/// Returns true if no hint should be stored for a primary that rejected a write with `rejection`.
///
/// That is the case if the write's timestamp is too far ahead of the primary's clock, or if the
/// keyspace accepts no writes. For a primary that belongs to a quorum, it is also the case if the
/// primary is overloaded or the request expired. For the problem with hints to overloaded nodes, see
/// ScyllaDB issue scylladb#7976.
pub fn rejection_prevents_hint(rejection: ReplicaRejection, is_synchronous: bool) -> bool {
    match rejection {
        ReplicaRejection::ClockOffset
        | ReplicaRejection::KeyspaceDropped
        | ReplicaRejection::ReadOnly
        | ReplicaRejection::Sealed => true,
        ReplicaRejection::Overloaded | ReplicaRejection::Expired => is_synchronous,
        _ => false,
    }
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn combine_quorums(setup: WriteParams) -> WriteParams {
        let members = ReplicaSet::members_of(&setup.quorums);
        let mut quorums = setup.quorums.clone();
        if quorums.iter().any(|quorum| !quorum.is_authoritative()) {
            quorums = OwnerQuorums::from([OwnerQuorum { members, ..quorums[0] }]);
        }
        WriteParams { quorums, ..setup }
    }

    pub(super) fn forbid_substitute(write: &mut WriteQuorum, index: usize) {
        write.slots[index].substitute = MissedWriteDestination::Forbidden;
    }
}
