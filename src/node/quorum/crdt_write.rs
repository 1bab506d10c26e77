//! Coordinates writes to keyspaces whose merge strategy is `siblings`, `counter` or `set`.
//!
//! A write has two phases. First, one owner of the key assigns a dot (the unique ID of the write)
//! and applies the update to its own row. Then the coordinator, which need not be an owner,
//! replicates the resulting row like any other write.
//!
//! If an owner definitely did not apply the update, the next owner is tried. If an owner's response
//! is lost, the update is not retried: two owners could then apply it under different dots, and the
//! value would appear twice. Drained nodes are tried last, since they are about to stop and may not
//! respond.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{Outcome, Receipt, RequestError};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{CrdtUpdate, CrdtUpdateReply, Message, ReplicaRejection, RequestId};
use coterie_core::plant;
use coterie_core::quorum::write::{WriteEffect, WriteParams, WriteQuorum};
use coterie_core::quorum::{PrimaryReplica, timeout_error};
use coterie_core::types::{MergeStrategy, Moment, NodeId, PartitionId, Record, ReplicaList};
use coterie_core::version::dvv::{Context, SIBLINGS_WARN_THRESHOLD, Siblings};
use coterie_core::version::merging::{CrdtChange, is_valid_record};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use crate::context::traces::{CRDT_UPDATE_SPAN, Span};
use crate::quorum::write::RecordOrigin;
use crate::quorum::{Coordinator, KeyRequest};
use crate::replica::committer::ReplyTo;

impl Coordinator {
    /// Applies a CRDT update and waits for its write quorum. Returns the resulting row and the
    /// receipt.
    pub(super) fn write_crdt<'a>(
        &'a self,
        key_request: &'a KeyRequest<'_>,
        change: CrdtChange,
    ) -> BoxFuture<'a, Result<(Siblings, Receipt), RequestError>> {
        Box::pin(async move {
            let KeyRequest { keyspace, key, options, .. } = *key_request;
            let merge = keyspace.merge_strategy();
            if !change.is_valid_for(merge) {
                let feature = match change {
                    CrdtChange::Elements { .. } if merge == MergeStrategy::Set => {
                        return Err(RequestError::invalid_field(
                            "add",
                            "set elements must be valid UTF-8",
                        ));
                    }
                    CrdtChange::Elements { .. } => KeyspaceFeature::UpdateSet,
                    CrdtChange::Add(_) => KeyspaceFeature::Increment,
                    CrdtChange::Put(_) | CrdtChange::Delete => KeyspaceFeature::Put,
                };
                return Err(RequestError::wrong_merge_type(
                    feature,
                    options.keyspace_name(),
                    merge,
                ));
            }
            let context = options.causal_context(keyspace, key)?;
            let written_values = usize::from(matches!(change, CrdtChange::Put(_)));
            // The new write's dot (its unique ID) gets a timestamp above those in the client's
            // causal context. A forged context could therefore push that timestamp far into the
            // future. If the context is ahead of the cluster's clocks, verify that a replica has
            // the writes named in the context.
            let latest = context.as_ref().and_then(Context::latest_timestamp);
            self.verify_context(key_request, latest, context.clone()).await?;
            // An update that removes values can only remove those that are known to exist, so first
            // read the key from a read quorum.
            let origin = RecordOrigin::Replica(self.ownership.topology.load().epoch);
            let (context, known) = match change.requires_prior_read(context.is_some()) {
                true => self.read_context_for_removal(key_request, context).await?,
                false => (context, None),
            };
            // Phase 1: one owner assigns a dot (the unique ID of the write) and stores the updated
            // row.
            let known = known.map(|record| (record, origin));
            let (record, origin) =
                self.apply_on_any_owner(key_request, change, context, known).await?;
            let siblings = Siblings::from_record(&record).unwrap_or_default();
            if merge == MergeStrategy::Siblings && siblings.len() >= SIBLINGS_WARN_THRESHOLD {
                self.ownership.replica.metrics.sibling_warnings.inc();
                if siblings.len() == SIBLINGS_WARN_THRESHOLD {
                    tracing::warn!(
                        %key,
                        siblings = SIBLINGS_WARN_THRESHOLD,
                        "key is accumulating siblings; read it and write with its context to \
                         resolve them"
                    );
                }
            }
            // Phase 2: replicate the row. One owner already has it, so any failure has an unknown
            // outcome.
            let receipt = self.replicate_record(key_request, record, origin, true).await?;
            let keeps_siblings = merge == MergeStrategy::Siblings;
            // A later write with the returned causal context replaces all of the key's current
            // siblings. So return a context only if the key has no siblings other than the value
            // just written. Otherwise the client would replace values that it never read. Counter
            // and set keyspaces do not have this problem, so they always return a context.
            let return_context = !keeps_siblings || siblings.len() == written_values;
            let context = return_context.then(|| siblings.context().to_text(keyspace, key));
            let count = keeps_siblings.then_some(siblings.len() as u32);
            Ok((siblings, Receipt { siblings: count, context, ..receipt }))
        })
    }

    /// Reads the key at a read quorum in preparation for an update that removes values. Returns the
    /// causal context that the update should use, and the row that was read.
    ///
    /// If the client gave a context, the returned context is restricted to the writes that the row
    /// includes. Otherwise it is the row's full context.
    async fn read_context_for_removal(
        &self,
        key_request: &KeyRequest<'_>,
        context: Option<Context>,
    ) -> Result<(Option<Context>, Option<Record>), RequestError> {
        let options = self.preparatory_read_options(key_request)?;
        let read =
            self.read_row(&KeyRequest { options: &options, ..*key_request }, context.clone()).await;
        // Nothing has been written yet, so a failed read has no effect.
        let (record, _) = read.map_err(RequestError::marked_as_having_no_effect)?;
        let row = record.as_ref().and_then(|record| Siblings::from_record(record).ok());
        let row = row.unwrap_or_default();
        let context =
            context.map_or_else(|| row.context(), |context| context.intersect_with_row(&row));
        Ok((Some(context), record))
    }

    /// Applies the CRDT update on one of the key's owners, and returns the updated row once that
    /// owner has stored it durably.
    ///
    /// `known` is the row that the coordinator read beforehand, if the update removes values. If
    /// the owners reject the update because they have not seen that row, the row is replicated to
    /// them and the update is retried.
    async fn apply_on_any_owner(
        &self,
        key_request: &KeyRequest<'_>,
        change: CrdtChange,
        context: Option<Context>,
        mut known: Option<(Record, RecordOrigin)>,
    ) -> Result<(Record, RecordOrigin), RequestError> {
        let KeyRequest { keyspace, started, deadline, .. } = *key_request;
        loop {
            let topology = self.ownership.topology.load();
            let plan = self.plan_write(&topology, key_request)?;
            let first_effect = WriteQuorum::new(plan.setup.clone(), started).poll();
            if let Some(WriteEffect::Respond(Err((error, _)))) = first_effect {
                // The write quorum is unreachable. Fail before an owner applies the update.
                return Err(self.record_error(error, started));
            }
            let epoch = plan.epoch;
            // The request ID and the remaining time are filled in for each owner.
            let update = CrdtUpdate {
                request: RequestId(0),
                keyspace,
                key: key_request.key.clone(),
                change: change.clone(),
                context: context.clone(),
                epoch,
                time_left: Duration::ZERO,
                floor: topology.agreed_floor((keyspace, plan.partition)).at,
                unverified: self.ownership.unverified_sender(epoch),
            };
            let required = plan.summary.required;
            let mut rejections = Vec::new();
            // Try one owner at a time. Continue only after a rejection that guarantees that the
            // update was not applied.
            for owner in self.candidate_owners(plan.setup, &topology.nodes_to_avoid(), started) {
                match self.apply_on_owner(owner, plan.partition, update.clone(), deadline).await {
                    Ok(record) => return Ok((record, RecordOrigin::Replica(epoch))),
                    Err(rejection) if rejection.is_in_doubt() => {
                        let lost = timeout_error(required, 0, Outcome::Unknown);
                        return Err(self.record_error(lost, started));
                    }
                    Err(ReplicaRejection::TooManySiblings) => {
                        return Err(match keyspace.merge_strategy() {
                            MergeStrategy::Set => RequestError::SetTooLarge,
                            _ => RequestError::TooManySiblings,
                        });
                    }
                    Err(ReplicaRejection::OutOfRange) => return Err(RequestError::OutOfRange),
                    Err(rejection) => rejections.push((owner, rejection)),
                }
            }
            // An owner rejects the removal of set elements if it has not received those elements
            // yet. In that case, send the owners the row from the coordinator's earlier read, and
            // retry the update. Do this at most once.
            let is_context_missing =
                rejections.iter().any(|(_, reason)| *reason == ReplicaRejection::ContextNotReached);
            if let Some((record, origin)) = known.take_if(|_| is_context_missing) {
                // Ignore the result of this replication. The retried update shows whether an owner
                // received the row.
                let _result = self.replicate_record(key_request, record, origin, false).await;
                continue;
            }
            let outcome = Outcome::Failed;
            let error = match rejections.is_empty() {
                true => RequestError::quorum_unavailable(1, 0),
                false => RequestError::quorum_failed(required, 0, rejections, outcome),
            };
            self.wait_for_newer_ring(error, epoch, started, deadline).await?;
        }
    }

    /// Returns the key's reachable owners, in the order in which to try them. During a partition
    /// transfer, only the current owners are included, not the future ones. At a local level, only
    /// those in this node's region are.
    fn candidate_owners(
        &self,
        setup: WriteParams,
        avoided: &BTreeSet<NodeId>,
        now: Moment,
    ) -> Vec<NodeId> {
        let owners = setup.authoritative_primaries().positions().map(|at| setup.primaries[at]);
        let mut primaries: ReplicaList<_> = owners.filter(|primary| primary.reachable).collect();
        self.order_replicas(&mut primaries, 1, now);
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
    ) -> Result<Record, ReplicaRejection> {
        let time_left = deadline.since(self.ownership.env.now());
        if time_left.is_zero() {
            return Err(ReplicaRejection::Expired);
        }
        // Give the owner half of the remaining time. If the owner cannot start the update by then,
        // it rejects the update, and there is still time to try another owner.
        update.time_left = time_left / 2;
        if owner != self.ownership.local_id {
            return self.apply_on_peer(owner, update, time_left).await;
        }
        let (sender, receiver) = oneshot::channel();
        let span = Span::start_for_local_replica(CRDT_UPDATE_SPAN);
        let outcome = match self.ownership.apply_crdt_update(
            partition,
            update,
            ReplyTo::LocalCrdtUpdate(sender),
        ) {
            Err(reason) => Err(reason.into_rejection()),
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
    ) -> Result<Record, ReplicaRejection> {
        let merge = update.keyspace.merge_strategy();
        plant!(ContextLostInForwarding, let update = CrdtUpdate { context: None, ..update });
        let call = self.calls.send(owner, TrafficClass::Client, |request| {
            Message::CrdtUpdate(CrdtUpdate { request, ..update })
        })?;
        match self.calls.wait_for_reply(call, time_left).await {
            Ok(Message::CrdtUpdateReply(CrdtUpdateReply { outcome: Err(rejection), .. })) => {
                Err(rejection)
            }
            Ok(Message::CrdtUpdateReply(CrdtUpdateReply { outcome: Ok(row), .. }))
                if is_valid_record(merge, &row) =>
            {
                Ok(row)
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
