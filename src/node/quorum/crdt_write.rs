//! Coordinates writes to keyspaces whose merge strategy is `siblings` or `record`.
//!
//! A write has two phases. First, one owner of the key assigns a dot (the unique ID of the write)
//! and applies the update to its own row. Then the coordinator, which need not be an owner,
//! replicates the resulting row, or its delta, like any other write.
//!
//! An update of a record is normally preceded by a quorum read of the row's clock, and an
//! owner applies it only if it has every write in that clock. An owner that still lacks some after
//! a short wait is sent a row that has them. Later writes do not change what it must have, so one
//! such transfer is enough even if the key is updated constantly.
//!
//! [`RowUpdate::requires_prior_read`] lists the updates that skip the read. If the owner needs it
//! after all, the write starts again with the read.
//!
//! If an owner definitely did not apply the update, the next owner is tried. If an owner's response
//! is lost, the update is not retried: two owners could then apply it under different dots, and the
//! value would appear twice. Owners are therefore tried in the order of their write latency, which
//! puts one with overdue requests behind the others. Drained nodes are tried last, since they are
//! about to stop and may not respond.
//!
//! A put of a sibling does not read the key, so its reply describes one owner's copy. If a write
//! that reads the key has a context, the read must find the writes in that context. In siblings and
//! record keyspaces, a receipt's `version` identifies the state of the whole key, and is the HTTP
//! `ETag`.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::kv::{Operation, Outcome, Receipt, Reply, RequestError};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    CrdtUpdate, CrdtUpdateReply, Message, ReplicaRejection, RequestId, UpdatedRow,
};
use coterie_core::quorum::gate::Origin;
use coterie_core::quorum::selection::WorkKind;
use coterie_core::quorum::write::{WriteEffect, WriteParams, WriteQuorum};
use coterie_core::quorum::{PrimaryReplica, timeout_error};
use coterie_core::types::{
    Epoch, Key, MergeStrategy, Moment, NodeId, PartitionId, ReplicaList, Row,
};
use coterie_core::version::delta::replication::is_valid_row_or_delta;
use coterie_core::version::dvv::{Context, CrdtRow, SIBLINGS_WARN_THRESHOLD};
use coterie_core::version::update::{CrdtChange, RowUpdate};
use futures_util::future::{BoxFuture, try_join_all};
use tokio::sync::oneshot;

use crate::context::traces::{CRDT_UPDATE_SPAN, Span};
use crate::quorum::Coordinator;
use crate::quorum::crdt_request::{error_for_rejection, to_row_update};
use crate::quorum::key_request::KeyRequest;
use crate::quorum::read::MAX_CONCURRENT_READS;
use crate::quorum::write::WriteOrigin;
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::WriteRoute;

/// The maximum number of a batch's rows in flight to an owner that lacks earlier writes.
const MAX_CONCURRENT_CATCH_UPS: usize = 16;

/// The result of the quorum read that precedes an update.
struct PriorRead {
    key: Key,
    /// The merged clock, or `None` if no replica has a row.
    clock: Option<Context>,
    receipt: Receipt,
    /// The ring epoch in which the read started.
    epoch: Epoch,
}

/// The result of the first phase of a write.
pub(super) enum Applied {
    /// An owner has durably applied the updates, which were routed in this ring epoch.
    Rows(Vec<UpdatedRow>, Epoch),
    /// The update changes the TTL of a missing key, so nothing was written. The receipt is that of
    /// the prior read.
    KeyNotFound(Box<Receipt>),
}

impl Coordinator {
    /// Executes a write in a siblings or record keyspace, and waits for its write quorum.
    pub(super) fn write_crdt<'a>(
        &'a self,
        key_request: &'a KeyRequest<'_>,
        operation: &'a Operation,
    ) -> BoxFuture<'a, Result<Reply, RequestError>> {
        Box::pin(async move {
            let update = self.prepare_update(key_request, operation).await?;
            let updates = [(key_request.key.clone(), update)];
            let (updated, epoch) = match self.apply_on_any_owner(key_request, &updates).await? {
                Applied::Rows(mut updated, epoch) => (updated.remove(0), epoch),
                Applied::KeyNotFound(receipt) => {
                    return Ok(Reply { receipt: *receipt, ..Reply::default() });
                }
            };
            let mut rows = key_request.rows_with(updated.record.clone());
            let receipt = self.replicate(key_request, &mut rows, WriteOrigin::Owner(epoch)).await?;
            Ok(self.build_write_reply(key_request, operation, updated, receipt))
        })
    }

    /// Validates a write, and converts it to the update that an owner applies.
    pub(super) async fn prepare_update(
        &self,
        key_request: &KeyRequest<'_>,
        operation: &Operation,
    ) -> Result<RowUpdate, RequestError> {
        let default_ttl = self.default_ttl(key_request.keyspace);
        let ttl_start_ms = self.ownership.replica.clock.ttl_start_ms();
        let update = to_row_update(key_request, operation, default_ttl, ttl_start_ms)?;
        // The new write's dot (its unique ID) gets a timestamp above those in the client's causal
        // context. A forged context could therefore push that timestamp far into the future. If the
        // context is ahead of the cluster's clocks, verify that a replica has the writes named in
        // the context.
        let latest = update.context.as_ref().and_then(Context::latest_timestamp);
        self.verify_context(key_request, latest, update.context.clone()).await?;
        Ok(update)
    }

    /// Builds the reply to `operation` from the row of the owner that applied it.
    fn build_write_reply(
        &self,
        key_request: &KeyRequest<'_>,
        operation: &Operation,
        updated: UpdatedRow,
        mut receipt: Receipt,
    ) -> Reply {
        let KeyRequest { keyspace, key, .. } = *key_request;
        let UpdatedRow { record, context, is_empty, existed, results } = updated;
        // The expiry of an empty row only marks it for reaping.
        receipt.expires_at = record.expires_at.filter(|_| !is_empty);
        let returns_context = match (operation, keyspace.merge_strategy()) {
            // The client has read nothing, so it must not get a context that replaces the content.
            (Operation::Expire(_), _) => false,
            (_, MergeStrategy::Siblings) => {
                let siblings = CrdtRow::from_record(&record).map_or(0, |row| row.values().len());
                self.warn_about_many_siblings(key_request, siblings);
                receipt.siblings = Some(siblings as u32);
                // A later write with the returned causal context replaces all of the key's current
                // siblings. So return a context only if the key has no siblings other than the
                // value just written. Otherwise the client would replace values that it never read.
                siblings == usize::from(matches!(operation, Operation::Put { .. }))
            }
            _ => true,
        };
        receipt.context = returns_context.then(|| context.to_text(keyspace, key));
        let count = match operation {
            Operation::Increment { .. } | Operation::UpdateSet { .. } => {
                results.last().map_or(0, |result| result.count)
            }
            _ => 0,
        };
        Reply { count, existed, field_results: results, receipt, ..Reply::default() }
    }

    fn warn_about_many_siblings(&self, key_request: &KeyRequest<'_>, siblings: usize) {
        if siblings >= SIBLINGS_WARN_THRESHOLD {
            self.ownership.replica.metrics.sibling_warnings.inc();
        }
        if siblings == SIBLINGS_WARN_THRESHOLD {
            tracing::warn!(
                key = %key_request.key,
                siblings,
                "key is accumulating siblings; read it and write with its context to resolve them"
            );
        }
    }

    /// Reads the key's clock at a read quorum if `update` requires that, or if `must_read` is true.
    /// Records in the update which writes it must supersede.
    async fn read_before_update(
        &self,
        key_request: KeyRequest<'_>,
        update: &mut RowUpdate,
        must_read: bool,
    ) -> Result<Option<PriorRead>, RequestError> {
        let merge = key_request.keyspace.merge_strategy();
        let topology = self.ownership.topology.load();
        let plan = self.plan_write(&topology, &key_request)?;
        let placement = topology.placement(key_request.keyspace);
        let reads_all = placement.is_some_and(|placement| placement.writes_one_and_reads_all());
        let favors_availability = plan.setup.sloppy || (plan.summary.required == 1 && !reads_all);
        update.has_skipped_read =
            !must_read && !update.requires_prior_read(merge, favors_availability);
        if update.has_skipped_read {
            return Ok(None);
        }
        let epoch = plan.epoch;
        let options = self.preparatory_read_options(&key_request)?;
        let read_request = KeyRequest { options: &options, ..key_request };
        let read = self.read_clock(&read_request, update.context.as_ref()).await;
        // Nothing has been written yet, so a failed read has no effect.
        let (clock, receipt) = read.map_err(RequestError::marked_as_having_no_effect)?;
        update.set_observed_clock(merge, clock.clone().unwrap_or_default());
        Ok(Some(PriorRead { key: key_request.key.clone(), clock, receipt, epoch }))
    }

    /// Calls [`Coordinator::read_before_update`] for each update, and returns the reads that ran.
    async fn read_before_updates(
        &self,
        key_request: &KeyRequest<'_>,
        updates: &mut [(Key, RowUpdate)],
        must_read: bool,
    ) -> Result<Vec<PriorRead>, RequestError> {
        let mut reads = Vec::new();
        for chunk in updates.chunks_mut(MAX_CONCURRENT_READS) {
            let mut pending = Vec::new();
            for (key, update) in chunk {
                let key_request = KeyRequest { key, ..*key_request };
                pending.push(self.read_before_update(key_request, update, must_read));
            }
            let finished = try_join_all(pending).await?;
            reads.extend(finished.into_iter().flatten());
        }
        Ok(reads)
    }

    /// Applies the updates of one key or one batch on one of the owners, and returns once that owner
    /// has stored them durably. Starts again, including the prior reads, if the ring changes.
    /// Also starts again, at most once, if an owner requires a read that was skipped.
    pub(super) async fn apply_on_any_owner(
        &self,
        key_request: &KeyRequest<'_>,
        updates: &[(Key, RowUpdate)],
    ) -> Result<Applied, RequestError> {
        let KeyRequest { keyspace, started, deadline, .. } = *key_request;
        let mut must_read = false;
        'attempt: loop {
            let mut updates = updates.to_vec();
            let reads = self.read_before_updates(key_request, &mut updates, must_read).await?;
            if updates[0].1.change == CrdtChange::Expire
                && let Some(PriorRead { clock: None, receipt, .. }) = reads.first()
            {
                return Ok(Applied::KeyNotFound(Box::new(receipt.clone())));
            }
            let topology = self.ownership.topology.load();
            let plan = self.plan_write(&topology, key_request)?;
            let first_effect = WriteQuorum::new(plan.setup.clone(), started).poll();
            if let Some(WriteEffect::Respond(Err((error, _)))) = first_effect {
                // The write quorum is unreachable. Fail before an owner applies the update.
                return Err(self.record_error(error, started));
            }
            let epoch = plan.epoch;
            let partition = plan.partition;
            // The request ID and the remaining time are filled in for each owner.
            let request = CrdtUpdate {
                request: RequestId(0),
                keyspace,
                updates,
                epoch,
                time_left: Duration::ZERO,
                floor: topology.agreed_floor((keyspace, partition)).at,
                unverified: self.ownership.unverified_sender(epoch),
            };
            let required = plan.summary.required;
            let mut rejections = Vec::new();
            let avoided = topology.nodes_to_avoid();
            let current = self.candidate_owners(&plan.setup, &avoided);
            let mut owners = current.clone();
            if request.updates.len() > 1
                && let Some(first) = plan.setup.first_write_of_batch()
            {
                owners = self.candidate_owners(&first, &avoided);
                owners.sort_by_key(|owner| !current.contains(owner));
            }
            // Try one owner at a time. Continue only after a rejection that guarantees that the
            // update was not applied.
            for owner in owners {
                let apply = || self.apply_on_owner(owner, partition, request.clone(), deadline);
                // A future owner may not have copied the keys yet, so it is sent their rows first.
                let mut result = match current.contains(&owner) {
                    true => apply().await,
                    false if must_read => Err(ReplicaRejection::ContextNotReached),
                    false => Err(ReplicaRejection::PriorReadRequired),
                };
                if matches!(result, Err(ReplicaRejection::ContextNotReached)) {
                    result = match self.catch_up_owner(key_request, owner, partition, &reads).await
                    {
                        Ok(()) => apply().await,
                        Err(rejection) => Err(rejection),
                    };
                }
                match result {
                    Ok(updated) => return Ok(Applied::Rows(updated, epoch)),
                    Err(rejection) if rejection.is_in_doubt() => {
                        let lost = if self.ownership.env.now() >= deadline {
                            timeout_error(required, 0, Outcome::Unknown)
                        } else {
                            let failed = vec![(owner, rejection)];
                            RequestError::quorum_failed(required, 0, failed, Outcome::Unknown)
                        };
                        return Err(self.record_error(lost, started));
                    }
                    Err(ReplicaRejection::PriorReadRequired) if !must_read => {
                        must_read = true;
                        continue 'attempt;
                    }
                    Err(ReplicaRejection::KeyNotFound) => {
                        let receipt = reads.first().map(|read| read.receipt.clone());
                        return Ok(Applied::KeyNotFound(Box::new(receipt.unwrap_or_default())));
                    }
                    // Another owner may not know the level yet, but could not replicate the update.
                    Err(rejection) if rejection.is_due_to_access_level() => {
                        rejections.push((owner, rejection));
                        break;
                    }
                    Err(rejection) => match error_for_rejection(rejection, &request.updates) {
                        Some(error) => return Err(error),
                        None => rejections.push((owner, rejection)),
                    },
                }
            }
            let outcome = Outcome::Failed;
            let error = match rejections.is_empty() {
                true => RequestError::quorum_unavailable(1, 0),
                false => RequestError::quorum_failed(required, 0, rejections, outcome),
            };
            let oldest_epoch = reads.first().map_or(epoch, |read| read.epoch);
            self.wait_for_newer_ring(error, oldest_epoch, started, deadline).await?;
        }
    }

    /// Sends `owner` the rows that it needs to cover the prior reads. A failure never has an
    /// unknown outcome, because the updates themselves have not been applied.
    async fn catch_up_owner(
        &self,
        key_request: &KeyRequest<'_>,
        owner: NodeId,
        partition: PartitionId,
        reads: &[PriorRead],
    ) -> Result<(), ReplicaRejection> {
        let now = self.ownership.env.now();
        // Keep half of the remaining time for the update, or for another owner.
        let deadline = now + key_request.deadline.since(now) / 2;
        let key_request = KeyRequest { deadline, ..*key_request };
        for chunk in reads.chunks(MAX_CONCURRENT_CATCH_UPS) {
            let mut pending = Vec::new();
            for read in chunk {
                pending.push(self.send_covering_row(&key_request, owner, partition, read));
            }
            try_join_all(pending).await?;
        }
        Ok(())
    }

    /// Sends `owner` a row that covers `read`, like a read repair, and waits until it is durable.
    async fn send_covering_row(
        &self,
        key_request: &KeyRequest<'_>,
        owner: NodeId,
        partition: PartitionId,
        read: &PriorRead,
    ) -> Result<(), ReplicaRejection> {
        let KeyRequest { keyspace, deadline, .. } = *key_request;
        let key = &read.key;
        let Some(clock) = read.clock.clone() else { return Ok(()) };
        let record = self.read_row_covering(keyspace, key, clock, deadline).await;
        let record = record.ok_or(ReplicaRejection::ContextNotReached)?;
        let row = Row { keyspace, key: key.clone(), record };
        let epoch = read.epoch;
        let class = TrafficClass::Client;
        let time_left = deadline.since(self.ownership.env.now());
        self.ownership.replica.metrics.read_repairs.inc();
        let stored = if owner == self.ownership.local_id {
            let route = WriteRoute::local(Origin::Internal, partition, epoch, class, time_left);
            let durable = self.ownership.write_with_ack(row, route)?;
            tokio::select! { biased;
                stored = durable => stored.unwrap_or(Err(ReplicaRejection::NotServing)),
                () = self.ownership.env.sleep_until(deadline) => {
                    Err(ReplicaRejection::Expired)
                }
            }
        } else {
            let unverified = self.ownership.unverified_sender(epoch);
            let call = self.calls.send(owner, class, |request| {
                Message::write_of_copy(request, row.into(), epoch, class, time_left, unverified)
            })?;
            match self.calls.wait_for_reply(call, time_left).await? {
                Message::WriteReply(reply) => reply.outcome.map(drop),
                _ => Err(ReplicaRejection::NotServing),
            }
        };
        stored.map_err(|rejection| match rejection.is_in_doubt() {
            true => ReplicaRejection::LogFailed,
            false => rejection,
        })
    }

    /// Returns the key's reachable owners, in the order in which to try them. During a partition
    /// transfer, only the current owners are included, not the future ones. At a local level, only
    /// those in this node's region are.
    fn candidate_owners(&self, setup: &WriteParams, avoided: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let owners = setup.authoritative_primaries().positions().map(|at| setup.primaries[at]);
        let mut primaries: ReplicaList<_> = owners.filter(|primary| primary.reachable).collect();
        let now = self.ownership.env.now();
        self.selector.lock().order_for_update(&mut primaries, now);
        order_avoided_nodes_last(primaries, avoided)
    }

    /// Applies the CRDT update on `owner` and returns the updated row. If the owner's response is
    /// lost, returns [`ReplicaRejection::InDoubt`], because the update may have been applied.
    async fn apply_on_owner(
        &self,
        owner: NodeId,
        partition: PartitionId,
        mut update: CrdtUpdate,
        deadline: Moment,
    ) -> Result<Vec<UpdatedRow>, ReplicaRejection> {
        let now = self.ownership.env.now();
        let time_left = deadline.since(now);
        if time_left.is_zero() {
            return Err(ReplicaRejection::Expired);
        }
        // Give the owner half of the remaining time. If the owner cannot start the update by then,
        // it rejects the update, and there is still time to try another owner.
        update.time_left = time_left / 2;
        self.selector.lock().on_request(WorkKind::Write, owner, now);
        let outcome = match owner == self.ownership.local_id {
            true => self.apply_locally(partition, update, deadline).await,
            false => self.apply_on_peer(owner, update, time_left).await,
        };
        let now = self.ownership.env.now();
        match outcome {
            // An update may wait for earlier writes, so its latency is not a sample.
            Ok(_) => self.selector.lock().on_response(WorkKind::Write, owner, None, now),
            // The owner may not have responded.
            Err(ReplicaRejection::InDoubt) => {}
            Err(_) => self.selector.lock().stop_waiting(WorkKind::Write, owner),
        }
        outcome
    }

    /// Applies the CRDT update on this node, and returns the updated row.
    async fn apply_locally(
        &self,
        partition: PartitionId,
        update: CrdtUpdate,
        deadline: Moment,
    ) -> Result<Vec<UpdatedRow>, ReplicaRejection> {
        let (sender, receiver) = oneshot::channel();
        let span = Span::start_for_local_replica(CRDT_UPDATE_SPAN);
        let reply_to = ReplyTo::LocalCrdtUpdate(sender);
        let outcome = match self.ownership.apply_crdt_update(partition, update, reply_to) {
            Err(rejection) => Err(rejection),
            Ok(()) => tokio::select! { biased;
                result = receiver => result.unwrap_or(Err(ReplicaRejection::InDoubt)),
                () = self.ownership.env.sleep_until(deadline) => Err(ReplicaRejection::InDoubt),
            },
        };
        Span::end_with_result(span, &outcome);
        outcome
    }

    /// Sends the CRDT update to the remote `owner`, and returns the updated row from its reply.
    async fn apply_on_peer(
        &self,
        owner: NodeId,
        update: CrdtUpdate,
        time_left: Duration,
    ) -> Result<Vec<UpdatedRow>, ReplicaRejection> {
        let merge = update.keyspace.merge_strategy();
        let count = update.updates.len();
        #[cfg(any(test, feature = "testing"))]
        coterie_core::plant!(ContextLostInForwarding, let update = planted::drop_contexts(update));
        let call = self.calls.send(owner, TrafficClass::Client, |request| {
            Message::CrdtUpdate(CrdtUpdate { request, ..update })
        })?;
        match self.calls.wait_for_reply(call, time_left).await {
            Ok(Message::CrdtUpdateReply(CrdtUpdateReply { outcome: Err(rejection), .. })) => {
                Err(rejection)
            }
            Ok(Message::CrdtUpdateReply(CrdtUpdateReply { outcome: Ok(rows), .. }))
                if rows.len() == count
                    && rows.iter().all(|row| is_valid_row_or_delta(merge, &row.record)) =>
            {
                Ok(rows)
            }
            _ => Err(ReplicaRejection::InDoubt),
        }
    }
}

/// Returns the nodes in their given order, with the `avoided` nodes moved to the end.
fn order_avoided_nodes_last(
    mut primaries: ReplicaList<PrimaryReplica>,
    avoided: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    primaries.sort_by_key(|primary| avoided.contains(&primary.node));
    primaries.into_iter().map(|primary| primary.node).collect()
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn drop_contexts(update: CrdtUpdate) -> CrdtUpdate {
        let updates = (update.updates.iter().cloned())
            .map(|(key, update)| (key, RowUpdate { context: None, ..update }))
            .collect();
        CrdtUpdate { updates, ..update }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drained_node_is_tried_last() {
        let primaries =
            [3, 1, 2].map(|node| PrimaryReplica { node: NodeId(node), reachable: true });
        let order = |drained: &[u64]| {
            let drained = drained.iter().copied().map(NodeId).collect();
            order_avoided_nodes_last(primaries.into(), &drained)
        };
        assert_eq!(order(&[]), [3, 1, 2].map(NodeId));
        assert_eq!(order(&[3]), [1, 2, 3].map(NodeId));
        assert_eq!(
            order(&[1, 2, 3]),
            [3, 1, 2].map(NodeId),
            "the order is unchanged if all nodes are drained"
        );
    }
}
