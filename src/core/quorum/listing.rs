//! State machine for listing one page of a partition at a read quorum (R).
//!
//! It requests the same key range from R replicas and merges their pages. Each replica ends its
//! page when the page is full, so the pages may end at different keys. The merged page is complete
//! only up to the lowest of these keys, and is cut there. If the read and write quorums overlap,
//! every write that was acknowledged before the request is therefore either in the merged page or
//! after its end (DeCandia et al., "Dynamo", 2007, section 4.5).
//!
//! If a replica rejects the request, disconnects, or does not respond within `hedge_after`, the
//! next replica in the list is contacted. The state machine finishes when it responds to the
//! client. Unlike a read, a listing does not repair replicas. It only reports the keys for which a
//! replica is stale.
//!
//! Listings are not monotonic for unacknowledged writes. Such a write may be stored on only one
//! replica, so one listing can return it and a later listing that contacts other replicas can
//! return an older record.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::kv::RequestError;
use crate::message::{ListPage, ReplicaRejection};
use crate::plant;
use crate::quorum::level::{Outcome, PrimaryReplica, ReplicaList};
use crate::quorum::timeout_error;
use crate::types::{Key, MergeStrategy, Moment, NodeId, Record};
use crate::version::merging::merge_records;

/// The parameters of one page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListParams {
    /// The first N distinct nodes of the preference list, in the order to contact them (nearest
    /// first).
    pub primaries: ReplicaList<PrimaryReplica>,
    /// The read quorum (R). At least 1.
    pub required: u32,
    /// The keyspace's merge policy.
    pub merge: MergeStrategy,
    /// How long to wait for a replica before contacting another one as well. `None` disables
    /// hedging.
    pub hedge_after: Option<Duration>,
    /// The deadline of the client request.
    pub deadline: Moment,
}

/// The next action that the coordinator must take to list a page.
#[derive(Clone, Debug, PartialEq)]
pub enum ListEffect {
    /// Request a page from a replica. Emitted at most once per replica.
    SendRequest(NodeId),
    /// Respond to the client. Emitted exactly once, as the last effect.
    Respond(Result<MergedPage, RequestError>),
}

/// The rows of a key range, merged from a quorum of replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MergedPage {
    /// The merged record of each key, in key order. Deleted keys are included.
    pub rows: Vec<(Key, Record)>,
    /// The last key that the merged page covers: no row up to this key is omitted. `None` if the
    /// page extends to the end of the range.
    pub complete_up_to: Option<Key>,
    /// The keys in `rows` for which a responding replica has an older record, or none.
    pub stale: BTreeSet<Key>,
}

/// The state machine for one page of a listing.
#[derive(Clone, Debug)]
pub struct ListQuorum {
    /// The parameters of the listing. `setup.primaries` holds only the reachable replicas that have
    /// not been contacted yet.
    setup: ListParams,
    /// The replicas with a request in flight, each with the time at which the request was sent. The
    /// time is set to `None` once the request has been outstanding for longer than the hedge delay.
    in_flight: Vec<(NodeId, Option<Moment>)>,
    pages: Vec<ListPage>,
    rejections: Vec<(NodeId, ReplicaRejection)>,
    effects: Vec<ListEffect>,
    done: bool,
}

impl ListQuorum {
    /// Starts listing a page. The caller must poll immediately.
    ///
    /// If too few replicas are reachable, the only effect is a `QuorumUnavailable` response.
    pub fn new(mut setup: ListParams, now: Moment) -> Self {
        setup.primaries.retain(|primary| primary.reachable);
        setup.required = setup.required.max(1);
        let required = setup.required;
        let reachable = setup.primaries.len() as u32;
        let (in_flight, pages, rejections, effects) = Default::default();
        let mut list = ListQuorum { setup, in_flight, pages, rejections, effects, done: false };
        if reachable < required {
            list.respond_once(Err(RequestError::quorum_unavailable(required, reachable)));
        }
        list.respond_or_contact_replicas(now);
        list
    }

    /// Handles a page from a replica.
    pub fn on_page(&mut self, from: NodeId, page: ListPage, now: Moment) {
        if self.finish_request(from) {
            self.pages.push(page);
            self.respond_or_contact_replicas(now);
        }
    }

    /// Handles a rejection from a replica.
    pub fn on_rejection(&mut self, from: NodeId, rejection: ReplicaRejection, now: Moment) {
        if self.finish_request(from) {
            self.rejections.push((from, rejection));
            self.respond_or_contact_replicas(now);
        }
    }

    /// Handles a request that could not be sent, or whose connection was lost.
    pub fn on_request_lost(&mut self, from: NodeId, now: Moment) {
        if self.finish_request(from) {
            self.respond_or_contact_replicas(now);
        }
    }

    /// Advances time, which may trigger a hedged request or the timeout.
    pub fn on_tick(&mut self, now: Moment) {
        if now >= self.setup.deadline {
            let (required, received) = self.required_and_received_counts();
            self.respond_once(Err(timeout_error(required, received, Outcome::NotAttempted)));
        }
        self.respond_or_contact_replicas(now);
    }

    /// Returns the next action for the coordinator, if there is one.
    pub fn poll(&mut self) -> Option<ListEffect> {
        (!self.effects.is_empty()).then(|| self.effects.remove(0))
    }

    /// Returns the time by which [`ListQuorum::on_tick`] must be called.
    pub fn next_deadline(&self) -> Moment {
        let hedge_after = self.setup.hedge_after.filter(|_| !self.setup.primaries.is_empty());
        let oldest = self.in_flight.iter().filter_map(|(_, since)| *since).min();
        let hedge = hedge_after.zip(oldest).map(|(after, since)| since + after);
        hedge.map_or(self.setup.deadline, |at| at.min(self.setup.deadline))
    }

    /// Marks the request to `node` as finished. Returns false if none was in flight.
    fn finish_request(&mut self, node: NodeId) -> bool {
        let in_flight = self.in_flight.len();
        self.in_flight.retain(|(other, _)| *other != node);
        self.in_flight.len() < in_flight
    }

    /// Responds to the client if R replicas have returned their pages. Otherwise contacts as many
    /// more replicas as are needed to get R pages.
    fn respond_or_contact_replicas(&mut self, now: Moment) {
        if self.done {
            return;
        }
        let required = self.setup.required as usize;
        if self.pages.len() >= required {
            let merged = merge_pages(self.setup.merge, std::mem::take(&mut self.pages));
            return self.respond_once(Ok(merged));
        }
        // Stop counting on requests that are older than the hedge delay, so that other replicas are
        // contacted below. These requests stay in flight, and a page that arrives late is still
        // used.
        let hedge_after = self.setup.hedge_after;
        for (_, since) in &mut self.in_flight {
            since.take_if(|since| hedge_after.is_some_and(|after| now >= *since + after));
        }
        // Contact enough additional replicas that the pages received, plus the requests that are
        // still within the hedge delay, add up to R.
        let timely = self.in_flight.iter().filter(|(_, since)| since.is_some()).count();
        let missing = required.saturating_sub(self.pages.len() + timely);
        let uncontacted = &mut self.setup.primaries;
        for PrimaryReplica { node, .. } in uncontacted.drain(..missing.min(uncontacted.len())) {
            self.in_flight.push((node, Some(now)));
            self.effects.push(ListEffect::SendRequest(node));
        }
        // Fail early if there would be fewer than R pages even if every request in flight
        // succeeded.
        if self.pages.len() + self.in_flight.len() < required {
            let (required, received) = self.required_and_received_counts();
            let rejections = std::mem::take(&mut self.rejections);
            let outcome = Outcome::NotAttempted;
            self.respond_once(Err(RequestError::quorum_failed(
                required, received, rejections, outcome,
            )));
        }
    }

    /// Queues `result` as the response to the client, unless the listing has already finished.
    fn respond_once(&mut self, result: Result<MergedPage, RequestError>) {
        if !self.done {
            self.done = true;
            self.effects.push(ListEffect::Respond(result));
        }
    }

    /// Returns the required and the received number of pages.
    fn required_and_received_counts(&self) -> (u32, u32) {
        (self.setup.required, self.pages.len() as u32)
    }
}

/// Merges the pages that replicas returned for the same key range.
///
/// The pages may end at different keys. The result ends at the lowest of these keys, so that every
/// replica's page covers every key in the result.
pub(crate) fn merge_pages(strategy: MergeStrategy, pages: Vec<ListPage>) -> MergedPage {
    let complete_up_to = last_key_covered_by_all_pages(&pages);
    let is_complete = |key: &Key| complete_up_to.as_ref().is_none_or(|last| key <= last);
    // Maps each key to its merged record and the number of replicas that agree on it.
    let mut newest = BTreeMap::<Key, (Record, usize)>::new();
    let page_count = pages.len();
    let rows = pages.into_iter().flat_map(|page| page.rows);
    for (key, record) in rows.filter(|(key, _)| is_complete(key)) {
        match newest.get_mut(&key) {
            None => drop(newest.insert(key, (record, 1))),
            Some((merged, agreeing)) if record == *merged => *agreeing += 1,
            Some((merged, agreeing)) => {
                // The replicas disagree. Resetting the count keeps it below the number of pages,
                // which marks the key as stale.
                *agreeing = 0;
                *merged = merge_records(strategy, merged.clone(), record);
            }
        }
    }
    let is_stale = |(_, (_, agreeing)): &(&Key, &(Record, usize))| *agreeing < page_count;
    let stale = newest.iter().filter(is_stale).map(|(key, _)| key.clone()).collect();
    let rows = newest.into_iter().map(|(key, (record, _))| (key, record)).collect();
    MergedPage { rows, complete_up_to, stale }
}

/// Returns the key up to which all pages are complete.
fn last_key_covered_by_all_pages(pages: &[ListPage]) -> Option<Key> {
    let ends = pages.iter().map(|page| page.reached.clone());
    plant!(ListedBeyondComplete, {
        let ends: Option<Vec<Key>> = ends.collect();
        return ends.and_then(|ends| ends.into_iter().max());
    });
    ends.flatten().min()
}
