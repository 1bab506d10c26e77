//! Answers questions about this node's trees and rows: its own, and those of peers, a few at a
//! time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::config::live::Live;
use crate::node::context::env::run_blocking;
use crate::node::partitions::anti_entropy::AntiEntropy;
use crate::node::replica::ownership_check::Turned;
use crate::node::topology::Access;
use crate::protocol::message::{
    Answer, Class, Message, Question, Refusal, RequestId, TreeAsk, TreeReply,
};
use crate::storage::store::Pass;
use crate::types::{Moment, NodeId, Place, Timestamp};

/// Questions that are answered at once; further ones are refused, and asked again.
pub(super) const ANSWERS_AT_ONCE_MAX: usize = 32;

/// How long news of the ring is waited for that a peer has heard.
const NEWS_TIME: Duration = Duration::from_secs(1);

impl AntiEntropy {
    /// Answers a peer, or refuses: when it takes this node for an owner that it is not, and when
    /// this node has better things to do. If the peer has heard of a change of the ring that this
    /// node has not, the news is waited for: whoever asks for a repair as soon as a change is
    /// decided would be told that nothing could be compared.
    pub(crate) fn serve(self: &Arc<Self>, from: NodeId, ask: TreeAsk) {
        let has_time = self.gate.replica.admission.admits(Class::AntiEntropy);
        let slot = Arc::clone(&self.answers).try_acquire_owned().ok().filter(|_| has_time);
        let Some(slot) = slot else {
            return self.send(from, refused(ask.request, Refusal::Overloaded));
        };
        let me = Arc::clone(self);
        self.gate.tasks.spawn(async move {
            let request = ask.request;
            let reply = me.reply_to(ask).await;
            me.send(from, reply.unwrap_or_else(|refusal| refused(request, refusal)));
            drop(slot);
        });
    }

    async fn reply_to(&self, ask: TreeAsk) -> Result<TreeReply, Refusal> {
        let TreeAsk { request, keyspace, partition, epoch, question } = ask;
        let gate = &self.gate;
        let env = &self.gate.env;
        tokio::select! { biased;
            () = gate.topology.until(|topology| topology.epoch >= epoch) => {}
            () = env.sleep_until(env.now() + NEWS_TIME) => {}
        }
        let place = (keyspace, partition);
        let topology = gate.topology.load();
        topology.admits(gate.own, Access::Read, place, epoch).map_err(Turned::refusal)?;
        if epoch < topology.reap_floor(partition).epoch {
            // One of the two has not heard yet of what was reaped.
            return Err(Refusal::StaleRing);
        }
        if epoch > topology.epoch {
            return Err(Refusal::NotServing);
        }
        let complete = gate.replica.is_complete();
        let fence = self.fence(&question).await?;
        let outcome = Ok(self.answer(place, question).await?);
        Ok(TreeReply { request, outcome, complete, fence })
    }

    /// Up to where this node takes nothing new, before its tree is looked at.
    pub(super) async fn fence(&self, question: &Question) -> Result<Timestamp, Refusal> {
        match question {
            Question::Root => self.gate.fence.raise().await,
            _ => Ok(Timestamp::default()),
        }
    }

    /// Answers a question from this node's own rows.
    pub(super) async fn answer(&self, place: Place, question: Question) -> Result<Answer, Refusal> {
        let env = &self.gate.env;
        let pass = self.scrubs.pass(place, &question, env.now());
        let replica = Arc::clone(&self.gate.replica);
        run_blocking(&**env, move || replica.answer(place, &question, pass)).await
    }

    fn send(&self, to: NodeId, reply: TreeReply) {
        self.calls.answer(to, Class::AntiEntropy, Message::TreeReply(reply));
    }
}

pub(crate) fn refused(request: RequestId, refusal: Refusal) -> TreeReply {
    TreeReply { request, outcome: Err(refusal), complete: false, fence: Timestamp::default() }
}

/// When all rows of each partition were last looked at, whether or not a write said that they had
/// changed. An exchange that begins is the occasion: what is found to be damaged is copied back by
/// it.
pub(super) struct Scrubs {
    /// Zero for never.
    interval: Live<Duration>,
    last: Mutex<BTreeMap<Place, Moment>>,
}

impl Scrubs {
    pub(super) fn new(interval: Live<Duration>) -> Scrubs {
        Scrubs { interval, last: Mutex::default() }
    }

    /// How much is looked at to answer a question. A partition that was never looked at counts as
    /// looked at just now: its tree is made of all rows anyway.
    fn pass(&self, place: Place, question: &Question, now: Moment) -> Pass {
        // The root was asked for a moment ago. Under writes, each question would cost a pass.
        if *question != Question::Root {
            return Pass::Kept;
        }
        let interval = self.interval.get();
        if interval.is_zero() {
            return Pass::Stale;
        }
        let mut last = self.last.lock();
        let last = last.entry(place).or_insert(now);
        if now.since(*last) < interval {
            return Pass::Stale;
        }
        *last = now;
        Pass::All
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{KeyspaceId, PartitionId};

    const PLACE: Place = (KeyspaceId::DEFAULT, PartitionId(1));

    #[test]
    fn only_the_first_question_of_an_exchange_is_an_occasion() {
        let scrubs = Scrubs::new(Live::new(Duration::from_secs(1)));
        let pass =
            |question, seconds: u64| scrubs.pass(PLACE, &question, Moment(seconds * 1_000_000));
        assert_eq!(pass(Question::Root, 5), Pass::Stale, "its tree is new");
        assert_eq!(pass(Question::Branches, 6), Pass::Kept);
        assert_eq!(pass(Question::Root, 6), Pass::All);
        assert_eq!(pass(Question::Root, 6), Pass::Stale);
    }

    #[test]
    fn without_an_interval_there_are_none() {
        let scrubs = Scrubs::new(Live::new(Duration::ZERO));
        for seconds in 0..2 {
            let now = Moment(seconds * 1_000_000);
            assert_eq!(scrubs.pass(PLACE, &Question::Root, now), Pass::Stale);
        }
    }
}
