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
//! hint would add to its load.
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

#[cfg(test)]
mod properties;
mod slot;
#[cfg(test)]
mod tests;

use self::slot::{MissedWriteDestination, PrimaryState, PrimaryWriteProgress};
use crate::kv::RequestError;
use crate::message::{ReplicaRejection, VersionRank};
use crate::plant;
use crate::quorum::level::{Outcome, PrimaryReplica, ReplicaList, TransferOwnerSet, majority_size};
use crate::quorum::timeout_error;
use crate::types::{Moment, NodeId, Version};
pub use slot::WriteEffect;

/// The parameters of one write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteParams {
    /// The replicas to write to: the first N distinct nodes of the key's preference list. If the
    /// partition is being transferred, the list continues with those future owners that are not
    /// among these N nodes.
    pub primaries: ReplicaList<PrimaryReplica>,
    /// The reachable nodes that follow the first N in the preference list, in order. In a sloppy
    /// quorum, they store hints in place of unavailable primaries. Used only if `sloppy` is set.
    pub fallbacks: Vec<NodeId>,
    /// The write quorum (W). At least 1.
    pub required: u32,
    /// The future owners of the partition, while it is being transferred.
    pub next_owners: Option<TransferOwnerSet>,
    /// Whether fallbacks count toward W (a sloppy quorum).
    pub sloppy: bool,
    /// Whether the write's version is above the versions that min(W, majority) replicas reported
    /// after the request started. If so, newer versions on replicas are ignored.
    pub is_version_fetched: bool,
    /// The deadline of the client request.
    pub deadline: Moment,
}

impl WriteParams {
    /// Returns whether the coordinator should fetch the key's newest version before it writes,
    /// because the replicas' replies may allow neither success nor a retry. `is_responsive` returns
    /// whether a reachable primary is expected to acknowledge the write.
    pub fn needs_version_fetch(&self, is_responsive: impl Fn(NodeId) -> bool) -> bool {
        let reachable = || self.primaries.iter().filter(|primary| primary.reachable);
        if reachable().count() < self.required as usize {
            // Either the write is not attempted, or it depends on fallbacks, which have no versions.
            return false;
        }
        // Future owners may lack the key, and then cannot rule out that the write is readable.
        if self.next_owners.is_some() {
            return true;
        }
        let replicas = self.primaries.len();
        let fallbacks = if self.sloppy { self.fallbacks.len() } else { 0 };
        let substitutes = fallbacks.min(replicas - reachable().count());
        let replies =
            reachable().filter(|primary| is_responsive(primary.node)).count() + substitutes;
        // The replies are inconclusive if both kinds, newest and superseded, are one short.
        let required_newest = self.required.clamp(1, majority_size(replicas as u32)) as usize;
        replies < required_newest + blocking_size(replicas) - 1
    }
}

/// Returns the smallest number of `replicas` that intersects every majority.
fn blocking_size(replicas: usize) -> usize {
    replicas.div_ceil(2)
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
    /// The acknowledgments required from the partition's current owners (index 0) and from the
    /// future owners to which it is being transferred (index 1). If there is no transfer, index 1
    /// requires none.
    quorums: [OwnerSetQuorum; 2],
    rejections: Vec<(NodeId, ReplicaRejection)>,
    /// The newest version that a replica has reported as superseding this write.
    superseded_by: Option<Version>,
    /// A bitmask of the primaries that have reported a newer version, indexed like `slots`.
    superseded_slots: u64,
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
        let mut write = WriteQuorum {
            slots: setup.primaries.iter().map(PrimaryWriteProgress::new).collect(),
            quorums: OwnerSetQuorum::for_owner_sets(&setup),
            setup,
            ..WriteQuorum::default()
        };
        let unavailable = write
            .quorums
            .into_iter()
            .find(|quorum| write.reachable_count(quorum) < quorum.required);
        if let Some(quorum) = unavailable {
            let required = quorum.required as u32;
            let reachable = write.reachable_count(&quorum) as u32;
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
        let mut acked_slots = 0;
        for (index, slot) in self.slots.iter_mut().enumerate() {
            if slot.record_ack(from, rank == VersionRank::Newest) {
                acked_slots |= primary_bit(index);
            }
        }
        let is_expected = acked_slots != 0;
        self.may_be_applied |= is_expected;
        match rank {
            VersionRank::SupersededBy(newer) if is_expected => {
                self.superseded_by = self.superseded_by.max(Some(newer));
                self.superseded_slots |= acked_slots;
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
            if is_primary && rejection_prevents_hint(rejection) {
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

    /// Advances the state machine's clock to `now`. This can time out the write.
    pub fn on_tick(&mut self, now: Moment) {
        self.check_for_completion(now);
    }

    /// Returns the next action for the caller to perform. After `new` and after each event, call
    /// this until it returns `None`.
    pub fn poll(&mut self) -> Option<WriteEffect> {
        if let Some(effect) = self.slots.iter_mut().find_map(PrimaryWriteProgress::poll_send) {
            return Some(effect);
        }
        // Emit hints only once some node may have applied the write, so that a write that
        // definitely failed is never applied later. Emit them before the response, because the
        // response lists the hinted primaries.
        if self.may_be_applied
            && let Some(effect) = self.slots.iter_mut().find_map(PrimaryWriteProgress::poll_hint)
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

/// How many acknowledgments a write needs from one set of owners: either the partition's current
/// owners or, during a transfer, its next owners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OwnerSetQuorum {
    /// The number of replicas in this owner set that must store the write.
    required: usize,
    /// The number of replicas in this owner set that must have had no newer version of the key when
    /// they stored the write. This is 0 for the future owners of a partition, because they are
    /// still receiving the partition's data and might not know about a newer version.
    required_newest: usize,
    /// A bitmask of the primaries that belong to this owner set. Bit `i` represents
    /// `WriteQuorum::slots[i]`.
    slots: u64,
}

impl OwnerSetQuorum {
    /// Returns the acknowledgments required from the partition's current owners and, if it is being
    /// transferred, from its future owners.
    fn for_owner_sets(setup: &WriteParams) -> [OwnerSetQuorum; 2] {
        let required = (setup.required as usize).max(1);
        let Some(next_owners) = &setup.next_owners else {
            let replicas = setup.primaries.len();
            return [
                OwnerSetQuorum::for_current_owners(required, replicas, u64::MAX),
                OwnerSetQuorum::for_next_owners(0, 0),
            ];
        };
        let all = setup.primaries.iter().enumerate();
        let owned = all.filter(|(_, primary)| next_owners.owners.contains(&primary.node));
        let owned = owned.fold(0, |slots, (index, _)| slots | primary_bit(index));
        let current =
            (0..next_owners.first_set_len).fold(0, |slots, index| slots | primary_bit(index));
        plant!(MoveQuorumsCombined, {
            let all = setup.primaries.len();
            return [
                OwnerSetQuorum::for_current_owners(required, all, current | owned),
                OwnerSetQuorum::for_next_owners(0, 0),
            ];
        });
        let next_required = (next_owners.required as usize).max(1);
        [
            OwnerSetQuorum::for_current_owners(required, next_owners.first_set_len, current),
            OwnerSetQuorum::for_next_owners(next_required, owned),
        ]
    }

    fn for_current_owners(required: usize, replicas: usize, slots: u64) -> OwnerSetQuorum {
        let required_newest = required.min(majority_size(replicas as u32) as usize);
        plant!(SupersededWriteCounts, let required_newest = 0);
        OwnerSetQuorum { required, required_newest, slots }
    }

    fn for_next_owners(required: usize, slots: u64) -> OwnerSetQuorum {
        OwnerSetQuorum { required, required_newest: 0, slots }
    }

    /// Returns true if the replica tracked by `slot` has acknowledged the write in a way that
    /// counts toward this quorum.
    fn counts_ack_from(&self, slot: &PrimaryWriteProgress) -> bool {
        // The replica may have acknowledged the write but reported that it has a newer version.
        // Such an acknowledgment still counts toward W if `required_newest` is less than W, because
        // some of the W replicas are then allowed to have a newer version. `would_meet_quorum`
        // checks `required_newest` separately.
        let may_be_older = self.required_newest < self.required;
        slot.node_counted_toward_quorum().is_some()
            || (may_be_older && slot.state == PrimaryState::Superseded)
    }

    /// Returns true if the primary at `index` in `WriteQuorum::slots` belongs to this owner set.
    fn contains_primary(&self, index: usize) -> bool {
        self.slots & primary_bit(index) != 0
    }
}

/// Returns the bit that represents the primary at `index` in an owner set's bitmask. 64 bits are
/// enough, because even two owner sets of the maximum size together have far fewer than 64 nodes.
fn primary_bit(index: usize) -> u64 {
    1u64.checked_shl(index as u32).unwrap_or(0)
}

impl WriteQuorum {
    /// Returns how many acknowledgments an owner set could provide: one for each reachable primary
    /// and, in a sloppy quorum, one for each unreachable primary that a fallback can replace.
    fn reachable_count(&self, quorum: &OwnerSetQuorum) -> usize {
        let primaries = self.count_primaries(quorum, |slot| slot.state == PrimaryState::Queued);
        let absent = self.count_primaries(quorum, |_| true) - primaries;
        primaries + if self.setup.sloppy { absent.min(self.setup.fallbacks.len()) } else { 0 }
    }

    /// Counts the primaries in the owner set of `quorum` whose write state matches `predicate`.
    fn count_primaries(
        &self,
        quorum: &OwnerSetQuorum,
        predicate: impl Fn(&PrimaryWriteProgress) -> bool,
    ) -> usize {
        let counted = self.slots.iter().enumerate();
        counted.filter(|(index, slot)| quorum.contains_primary(*index) && predicate(slot)).count()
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
    /// sloppy and an unused fallback node is left, the write goes to that node. Otherwise it is
    /// stored as a hint on this node.
    ///
    /// Once the write's result is decided, a local hint is always used, because a fallback can no
    /// longer count toward the quorum and a local hint is cheaper.
    fn assign_substitute(&mut self, index: usize) {
        let use_fallback = self.setup.sloppy && !self.decided && !self.setup.fallbacks.is_empty();
        self.slots[index].substitute = match use_fallback {
            true => MissedWriteDestination::Queued(self.setup.fallbacks.remove(0)),
            false => MissedWriteDestination::HintPending,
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
            let open = |quorum: &OwnerSetQuorum| {
                self.count_primaries(quorum, PrimaryWriteProgress::may_still_count_toward_quorum)
            };
            let is_impossible =
                |quorum: &OwnerSetQuorum| !self.would_meet_quorum(quorum, open(quorum));
            if self.quorums.iter().all(|quorum| self.would_meet_quorum(quorum, 0)) {
                self.set_result(Ok(self.build_success()));
            } else if self.is_unreadable() {
                self.fail_write(&self.quorums[0].clone(), self.superseded_by);
            } else if let Some(quorum) = self.quorums.into_iter().find(is_impossible)
                && !self.may_become_unreadable()
            {
                // Fail early: the partition's current owners, or its future owners during a
                // transfer, cannot reach their quorum even if all outstanding requests succeed.
                self.fail_write(&quorum, None);
            }
        }
        // Check the deadline last, so that an acknowledgment that arrives at the deadline still
        // counts.
        if now >= self.setup.deadline && !self.expired {
            self.finish_at_deadline();
        }
    }

    /// Returns true if the quorum would be met with `more` additional acknowledgments.
    fn would_meet_quorum(&self, quorum: &OwnerSetQuorum, more: usize) -> bool {
        let newest =
            self.count_primaries(quorum, |slot| slot.node_counted_toward_quorum().is_some());
        self.ack_count(quorum) + more >= quorum.required && newest + more >= quorum.required_newest
    }

    fn ack_count(&self, quorum: &OwnerSetQuorum) -> usize {
        self.count_primaries(quorum, |slot| quorum.counts_ack_from(slot))
    }

    /// Returns the number of acknowledgments to report in an error. If enough replicas stored the
    /// write but too few had it as their newest version, only the latter are counted.
    fn reported_ack_count(&self, quorum: &OwnerSetQuorum) -> u32 {
        let stored = self.ack_count(quorum);
        let newest =
            self.count_primaries(quorum, |slot| slot.node_counted_toward_quorum().is_some());
        (if stored < quorum.required { stored } else { newest }) as u32
    }

    /// Returns true if no quorum read can have returned this version of the write, or ever will.
    fn is_unreadable(&self) -> bool {
        plant!(ReadableWriteRetried, return self.superseded_by.is_some());
        self.intersects_every_majority(self.superseded_slots)
    }

    /// Returns true if a replica has reported a newer version, and the outstanding replies could
    /// still show that the write is unreadable.
    fn may_become_unreadable(&self) -> bool {
        let slots = self.slots.iter().enumerate();
        let in_flight = slots.filter(|(_, slot)| slot.state == PrimaryState::InFlight);
        let possible =
            in_flight.fold(self.superseded_slots, |slots, (index, _)| slots | primary_bit(index));
        self.superseded_by.is_some() && self.intersects_every_majority(possible)
    }

    /// Returns true if the primaries in the bitmask `slots` intersect every majority of the current
    /// owners. During a transfer the same must hold for the future owners, which may serve reads
    /// on their own by the time the replies arrive.
    fn intersects_every_majority(&self, slots: u64) -> bool {
        self.quorums.iter().filter(|quorum| quorum.required > 0).all(|quorum| {
            let owners = self.count_primaries(quorum, |_| true);
            (slots & quorum.slots).count_ones() as usize >= blocking_size(owners).max(1)
        })
    }

    /// Returns the quorum that is missing more acknowledgments: either that of the partition's
    /// current owners or, during a transfer, that of its future owners.
    fn quorum_missing_most_acks(&self) -> OwnerSetQuorum {
        let [current, next] = self.quorums;
        let missing =
            |quorum: &OwnerSetQuorum| quorum.required.saturating_sub(self.ack_count(quorum));
        if missing(&next) > missing(&current) { next } else { current }
    }

    fn set_result(&mut self, response: Result<WriteSuccess, WriteError>) {
        self.decided = true;
        self.response = Some(response);
    }

    fn build_success(&self) -> WriteSuccess {
        let mut success = WriteSuccess::default();
        for (index, slot) in self.slots.iter().enumerate() {
            if self
                .quorums
                .iter()
                .any(|quorum| quorum.contains_primary(index) && quorum.counts_ack_from(slot))
            {
                let node = slot.node_counted_toward_quorum().unwrap_or(slot.primary);
                success.acknowledged.push(node);
                if !self.quorums[0].contains_primary(index) {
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
    fn fail_write(&mut self, quorum: &OwnerSetQuorum, retry_above: Option<Version>) {
        // Cancel the requests that have not been sent yet. Their primaries get a hint instead, but
        // only if it turns out that some node may have applied the write.
        for slot in &mut self.slots {
            slot.cancel_queued_send();
        }
        let in_flight = self.slots.iter().any(PrimaryWriteProgress::is_in_flight);
        let error = RequestError::quorum_failed(
            quorum.required as u32,
            self.reported_ack_count(quorum),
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
            let error = timeout_error(
                quorum.required as u32,
                received,
                failure_outcome(self.may_be_applied),
            );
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
/// That is the case if the primary is overloaded, if the request expired, if the write's timestamp
/// is too far ahead of the primary's clock, or if the keyspace was dropped. For the problem with
/// hints to overloaded nodes, see ScyllaDB issue scylladb#7976.
fn rejection_prevents_hint(rejection: ReplicaRejection) -> bool {
    use ReplicaRejection::{ClockOffset, Expired, KeyspaceDropped, Overloaded};
    matches!(rejection, Overloaded | Expired | ClockOffset | KeyspaceDropped)
}
