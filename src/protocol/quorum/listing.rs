//! One page of a partition as a quorum has it: asks as many replicas as must answer for the same
//! range of keys, and merges what they list.
//!
//! A page ends where its replica found enough, and that may be at another key on each. What they
//! list together is complete only up to the least of these keys: beyond it, somebody was not heard
//! out. So every write that was acknowledged before the page was asked for, by a write quorum that
//! meets this read quorum, is in the merged page or beyond its end (DeCandia et al., "Dynamo",
//! 2007, section 4.5).
//!
//! A replica that refuses, is lost, or keeps silent for `hedge_after` is made up for by the next
//! one on the list. The machine ends with its answer. Unlike a read, it repairs nothing: it names
//! the keys that some replica is stale for.
//!
//! Caveat: an older record of two listings may come after a newer one, where the newer one was not
//! acknowledged and only the first listing met a replica that has it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::protocol::kv::RequestError;
use crate::protocol::message::{ListPage, Refusal};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::level::{Outcome, Primary};
use crate::protocol::quorum::timed_out;
use crate::protocol::version::merging::joined;
use crate::types::{Key, Merge, Moment, NodeId, Record};

/// The parameters of one page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListSetup {
    /// The first N nodes of the preference list, each once, in the order in which they should be
    /// asked: nearest first.
    pub primaries: Vec<Primary>,
    /// R; at least 1.
    pub required: u32,
    /// How copies of a key become one.
    pub merge: Merge,
    /// How long a replica may keep silent before another is asked as well; `None` for ever.
    pub hedge_after: Option<Duration>,
    /// When the client stops waiting.
    pub deadline: Moment,
}

/// The next action that the driver must take for a page.
#[derive(Clone, Debug, PartialEq)]
pub enum ListEffect {
    /// Ask a replica for its page. Each is asked once at most.
    Ask(NodeId),
    /// Answer the client. Comes exactly once, and ends the machine.
    Answer(Result<Merged, RequestError>),
}

/// The merged rows of a range, as a quorum of replicas holds them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Merged {
    /// The merged record of each key, in key order. Deleted keys are included.
    pub rows: Vec<(Key, Record)>,
    /// The key up to which these are all; `None` when it is the end of the range.
    pub reached: Option<Key>,
    /// Keys of these of which a replica that answered has an older record, or none.
    pub stale: BTreeSet<Key>,
}

/// The decisions of one page.
#[derive(Clone, Debug)]
pub struct ListQuorum {
    /// Its primaries are those that were not asked yet and can be.
    setup: ListSetup,
    /// Replicas that owe an answer, and since when; `None` for those that have been silent so long
    /// that they are made up for.
    owing: Vec<(NodeId, Option<Moment>)>,
    pages: Vec<ListPage>,
    refusals: Vec<(NodeId, Refusal)>,
    effects: Vec<ListEffect>,
    done: bool,
}

impl ListQuorum {
    /// Begins a page; poll it at once. If too few replicas can be reached, its only effect is the
    /// answer that says so.
    pub fn new(mut setup: ListSetup, now: Moment) -> Self {
        setup.primaries.retain(|primary| primary.reachable);
        setup.required = setup.required.max(1);
        let required = setup.required;
        let reachable = setup.primaries.len() as u32;
        let (owing, pages, refusals, effects) = Default::default();
        let mut list = ListQuorum { setup, owing, pages, refusals, effects, done: false };
        if reachable < required {
            list.answer(Err(RequestError::QuorumUnavailable { required, reachable }));
        }
        list.advance(now);
        list
    }

    /// A replica answered.
    pub fn on_page(&mut self, from: NodeId, page: ListPage, now: Moment) {
        if self.settle(from) {
            self.pages.push(page);
            self.advance(now);
        }
    }

    /// A replica refused.
    pub fn on_refusal(&mut self, from: NodeId, refusal: Refusal, now: Moment) {
        if self.settle(from) {
            self.refusals.push((from, refusal));
            self.advance(now);
        }
    }

    /// A replica could not be sent the question, or its stream is gone.
    pub fn on_lost(&mut self, from: NodeId, now: Moment) {
        if self.settle(from) {
            self.advance(now);
        }
    }

    /// Time has passed.
    pub fn on_tick(&mut self, now: Moment) {
        if now >= self.setup.deadline {
            self.answer(Err(timed_out(self.counts(), Outcome::NotAttempted)));
        }
        self.advance(now);
    }

    /// Returns the next action for the driver, if there is one.
    pub fn poll(&mut self) -> Option<ListEffect> {
        (!self.effects.is_empty()).then(|| self.effects.remove(0))
    }

    /// When [`ListQuorum::on_tick`] is to be called at the latest.
    pub fn next_deadline(&self) -> Moment {
        let hedge_after = self.setup.hedge_after.filter(|_| !self.setup.primaries.is_empty());
        let oldest = self.owing.iter().filter_map(|(_, since)| *since).min();
        let hedge = hedge_after.zip(oldest).map(|(after, since)| since + after);
        hedge.map_or(self.setup.deadline, |at| at.min(self.setup.deadline))
    }

    /// Expects no answer of a replica any more; false if it owed none.
    fn settle(&mut self, node: NodeId) -> bool {
        let owing = self.owing.len();
        self.owing.retain(|(other, _)| *other != node);
        self.owing.len() < owing
    }

    /// Answers, or asks as many as are still needed for an answer.
    fn advance(&mut self, now: Moment) {
        if self.done {
            return;
        }
        let required = self.setup.required as usize;
        if self.pages.len() >= required {
            let merged = merge(self.setup.merge, std::mem::take(&mut self.pages));
            return self.answer(Ok(merged));
        }
        let hedge_after = self.setup.hedge_after;
        for (_, since) in &mut self.owing {
            since.take_if(|since| hedge_after.is_some_and(|after| now >= *since + after));
        }
        let prompt = self.owing.iter().filter(|(_, since)| since.is_some()).count();
        let missing = required.saturating_sub(self.pages.len() + prompt);
        let unasked = &mut self.setup.primaries;
        for Primary { node, .. } in unasked.drain(..missing.min(unasked.len())) {
            self.owing.push((node, Some(now)));
            self.effects.push(ListEffect::Ask(node));
        }
        if self.pages.len() + self.owing.len() < required {
            let (required, received) = self.counts();
            let refusals = std::mem::take(&mut self.refusals);
            let outcome = Outcome::NotAttempted;
            self.answer(Err(RequestError::QuorumFailed { required, received, refusals, outcome }));
        }
    }

    fn answer(&mut self, answer: Result<Merged, RequestError>) {
        if !self.done {
            self.done = true;
            self.effects.push(ListEffect::Answer(answer));
        }
    }

    /// How many replicas are required, and have answered.
    fn counts(&self) -> (u32, u32) {
        (self.setup.required, self.pages.len() as u32)
    }
}

/// Merges the pages that replicas listed for the same range.
///
/// Invariant: the result has no key above the lowest key that a page reached. So every page is
/// complete up to each key in the result.
pub fn merge(merge: Merge, pages: Vec<ListPage>) -> Merged {
    let reached = reached(&pages);
    let is_complete = |key: &Key| reached.as_ref().is_none_or(|last| key <= last);
    let mut newest = BTreeMap::<Key, (Record, usize)>::new();
    let heard = pages.len();
    let rows = pages.into_iter().flat_map(|page| page.rows);
    for (key, record) in rows.filter(|(key, _)| is_complete(key)) {
        match newest.get_mut(&key) {
            None => drop(newest.insert(key, (record, 1))),
            Some((held, holders)) if record == *held => *holders += 1,
            Some((held, holders)) => {
                // Whichever stands, somebody has another: never are all of one mind again.
                *holders = 0;
                *held = joined(merge, held.clone(), record);
            }
        }
    }
    let is_stale = |(_, (_, holders)): &(&Key, &(Record, usize))| *holders < heard;
    let stale = newest.iter().filter(is_stale).map(|(key, _)| key.clone()).collect();
    let rows = newest.into_iter().map(|(key, (record, _))| (key, record)).collect();
    Merged { rows, reached, stale }
}

/// The key up to which all pages are complete.
fn reached(pages: &[ListPage]) -> Option<Key> {
    let ends = pages.iter().map(|page| page.reached.clone());
    if planted(Planted::ListedBeyondComplete) {
        let ends: Option<Vec<Key>> = ends.collect();
        return ends.and_then(|ends| ends.into_iter().max());
    }
    ends.flatten().min()
}
