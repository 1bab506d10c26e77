//! A write to a keyspace that keeps siblings: an owner of the key mints it into its own row, and
//! then the row goes to all owners like any other.
//!
//! The coordinator need not own the key: it has an owner mint the row, and replicates the row that
//! the owner answers. If an owner certainly did nothing, the next one is asked. If an owner's
//! answer was lost, nothing is tried again, or the value might become its own sibling. So drained
//! nodes are asked last: they are about to stop, and answers are lost then.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::node::context::traces::{MINT, Span};
use crate::node::quorum::{Asked, Coordinator, Owner};
use crate::node::replica::committer::ReplyTo;
use crate::protocol::kv::{Receipt, RequestError, RequestOptions};
use crate::protocol::message::{Class, Message, Mint, MintReply, Refusal, RequestId};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::write::{WriteEffect, WriteQuorum, WriteSetup};
use crate::protocol::quorum::{Outcome, Primary, timed_out};
use crate::protocol::version::dvv::{Context, SIBLINGS_WARN, Siblings};
use crate::protocol::version::merging::{Change, is_sound};
use crate::types::{Epoch, Merge, Moment, NodeId, PartitionId, Record};

impl Coordinator {
    /// Changes a key whose copies are joined and waits for its write quorum: what its row is then,
    /// and which guarantee holds.
    pub(super) async fn change(
        &self,
        asked: &Asked<'_>,
        change: Change,
    ) -> Result<(Siblings, Receipt), RequestError> {
        let Asked { keyspace, key, options, .. } = *asked;
        let merge = keyspace.merge();
        if !change.fits(merge) {
            return Err(RequestError::not_that_change(merge));
        }
        let context = options.context_seen((keyspace, key))?;
        let own_values = usize::from(matches!(change, Change::Put(_)));
        let latest = context.as_ref().and_then(Context::latest);
        self.vouch(asked, latest, context.clone()).await?;
        let (context, known) = match change.reads_first(context.is_some()) {
            true => self.seen_now(asked, context).await?,
            false => (context, None),
        };
        let record = self.minted(asked, change, context, known).await?;
        let siblings = Siblings::of_record(&record).unwrap_or_default();
        if merge == Merge::Siblings && siblings.len() >= SIBLINGS_WARN {
            self.gate.replica.metrics.siblings_many.inc();
            if siblings.len() == SIBLINGS_WARN {
                tracing::warn!(%key, siblings = SIBLINGS_WARN, "a key gathers siblings");
            }
        }
        let receipt = self.replicate(asked, record, Owner::Write, true).await?;
        let keeps = merge == Merge::Siblings;
        // Whose write stands beside others must not cover them unread by its next one. What
        // counters and sets have is covered by their changes in any case.
        let may_tell = !keeps || siblings.len() == own_values;
        let context = may_tell.then(|| siblings.context().to_text((keyspace, key)));
        let count = keeps.then_some(siblings.len() as u32);
        Ok((siblings, Receipt { siblings: count, context, ..receipt }))
    }

    /// The context by which a change removes values, and the row that a read quorum holds. The
    /// context is the part of the client's context that this row has heard of, or the row's whole
    /// context where the client gave none.
    async fn seen_now(
        &self,
        asked: &Asked<'_>,
        context: Option<Context>,
    ) -> Result<(Option<Context>, Option<Record>), RequestError> {
        let keyspace = asked.options.keyspace.clone();
        let options = RequestOptions { keyspace, ..Default::default() };
        let read = self.read_row(&Asked { options: &options, ..*asked }, context.clone()).await;
        // Nothing was changed by then, whatever came of the read.
        let (record, _) = read.map_err(RequestError::without_effect)?;
        let row = record.as_ref().and_then(|record| Siblings::of_record(record).ok());
        let row = row.unwrap_or_default();
        let context = context.map_or_else(|| row.context(), |context| context.within(&row));
        Ok((Some(context), record))
    }

    /// The row of the key with the change in it, durable at one of its owners. `known` is the row
    /// that the change is about, for owners that have not heard of it.
    async fn minted(
        &self,
        asked: &Asked<'_>,
        change: Change,
        context: Option<Context>,
        mut known: Option<Record>,
    ) -> Result<Record, RequestError> {
        let Asked { keyspace, started, deadline, .. } = *asked;
        // Each owner is asked under a number of its own, with the time that is left then.
        let request = RequestId(0);
        let time_left = Duration::ZERO;
        let epoch = Epoch::default();
        let key = asked.key.clone();
        let mut mint = Mint { request, keyspace, key, change, context, epoch, time_left };
        loop {
            let topology = self.gate.topology.load();
            let aimed = self.aim(&topology, asked)?;
            let begun = WriteQuorum::new(aimed.setup.clone(), started).poll();
            if let Some(WriteEffect::Answer(Err((error, _)))) = begun {
                // A write would not even begin: nothing is minted then.
                return Err(self.fail(error, started));
            }
            mint.epoch = aimed.epoch;
            let required = aimed.setup.required;
            let mut refusals = Vec::new();
            for owner in self.minters(aimed.setup, &topology.drained, started) {
                match self.mint_at(owner, aimed.partition, mint.clone(), deadline).await {
                    Ok(record) => return Ok(record),
                    Err(refusal) if refusal.leaves_doubt() => {
                        let lost = timed_out((required, 0), Outcome::Unknown);
                        return Err(self.fail(lost, started));
                    }
                    Err(Refusal::TooManySiblings) => {
                        return Err(match keyspace.merge() {
                            Merge::Set => RequestError::SetTooLarge,
                            _ => RequestError::TooManySiblings,
                        });
                    }
                    Err(Refusal::OutOfRange) => return Err(RequestError::OutOfRange),
                    Err(refusal) => refusals.push((owner, refusal)),
                }
            }
            let is_unheard = refusals.iter().any(|(_, it)| *it == Refusal::ContextUnheard);
            if let Some(record) = known.take_if(|_| is_unheard) {
                // The owners say what came of it.
                let _spread = self.replicate(asked, record, Owner::Write, false).await;
                continue;
            }
            let outcome = Outcome::Failed;
            let error = match refusals.is_empty() {
                true => RequestError::QuorumUnavailable { required: 1, reachable: 0 },
                false => RequestError::QuorumFailed { required, received: 0, refusals, outcome },
            };
            self.await_news(error, mint.epoch, (started, deadline)).await?;
        }
    }

    /// The present owners that can be reached, in the order in which they should be asked.
    fn minters(&self, setup: WriteSetup, drained: &BTreeSet<NodeId>, now: Moment) -> Vec<NodeId> {
        let WriteSetup { mut primaries, coming, .. } = setup;
        primaries.truncate(coming.map_or(usize::MAX, |coming| coming.first));
        primaries.retain(|primary| primary.reachable);
        self.order(&mut primaries, 1, now);
        drained_last(primaries, drained)
    }

    /// Has an owner mint. A refusal that [leaves doubt](Refusal::leaves_doubt) stands also for an
    /// answer that was lost.
    async fn mint_at(
        &self,
        owner: NodeId,
        partition: PartitionId,
        mut mint: Mint,
        deadline: Moment,
    ) -> Result<Record, Refusal> {
        let time_left = deadline.since(self.gate.env.now());
        if time_left.is_zero() {
            return Err(Refusal::Expired);
        }
        // An owner that cannot begin by then refuses, while there is time to ask another.
        mint.time_left = time_left / 2;
        if owner != self.gate.own {
            return self.mint_there(owner, mint, time_left).await;
        }
        let (sender, minted) = oneshot::channel();
        let span = Span::here(MINT);
        let outcome = match self.gate.mint(partition, mint, ReplyTo::Writer(sender)) {
            Err(turned) => Err(turned.refusal()),
            Ok(()) => tokio::select! { biased;
                minted = minted => minted.unwrap_or(Err(Refusal::InDoubt)),
                () = self.gate.env.sleep_until(deadline) => Err(Refusal::InDoubt),
            },
        };
        Span::end_with(span, &outcome);
        outcome
    }

    async fn mint_there(
        &self,
        owner: NodeId,
        mut mint: Mint,
        time_left: Duration,
    ) -> Result<Record, Refusal> {
        let merge = mint.keyspace.merge();
        mint.context = mint.context.filter(|_| !planted(Planted::ContextLostOnTheWay));
        let call = self
            .calls
            .send(owner, Class::Client, |request| Message::Mint(Mint { request, ..mint }))?;
        match self.calls.reply(call, time_left).await {
            Ok(Message::MintReply(MintReply { outcome: Err(refusal), .. })) => Err(refusal),
            Ok(Message::MintReply(MintReply { outcome: Ok(row), .. })) if is_sound(merge, &row) => {
                Ok(row)
            }
            _ => Err(Refusal::InDoubt),
        }
    }
}

/// The nodes in their order, but drained ones behind all others.
fn drained_last(mut primaries: Vec<Primary>, drained: &BTreeSet<NodeId>) -> Vec<NodeId> {
    primaries.sort_by_key(|primary| drained.contains(&primary.node));
    primaries.into_iter().map(|primary| primary.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_about_to_stop_is_asked_last() {
        let primaries = [3, 1, 2].map(|node| Primary { node: NodeId(node), reachable: true });
        let asked = |drained: &[u64]| {
            let drained = drained.iter().copied().map(NodeId).collect();
            drained_last(primaries.to_vec(), &drained)
        };
        assert_eq!(asked(&[]), [3, 1, 2].map(NodeId));
        assert_eq!(asked(&[3]), [1, 2, 3].map(NodeId));
        assert_eq!(asked(&[1, 2, 3]), [3, 1, 2].map(NodeId), "others do not serve");
    }
}
