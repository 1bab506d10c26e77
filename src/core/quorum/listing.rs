//! State machine for listing one page of a set of partitions at a read quorum (R).
//!
//! It chooses R replicas for each partition, and sends each chosen node one request for all of its
//! partitions. Each node ends its page when the page is full, so the pages may end at different
//! keys. The merged page is complete only up to the first of these keys, and is cut there. If the
//! read and write quorums overlap, every write that was acknowledged before the request is
//! therefore either in the merged page or after its end (DeCandia et al., "Dynamo", 2007, section
//! 4.5).
//!
//! If a node rejects the request, disconnects, or does not respond within `hedge_after`, the next
//! replica of each of its partitions is contacted. The state machine finishes when it responds to
//! the client. Unlike a read, a listing does not repair replicas. It only reports the keys for which
//! a replica is stale.
//!
//! A page can contain runs instead of dead rows. If another page has a live row inside of a run, the
//! request is sent again for that key, and is in flight until the node has responded a second time.
//!
//! Listings are not monotonic for unacknowledged writes. Such a write may be stored on only one
//! replica, so one listing can return it and a later listing that contacts other replicas can
//! return an older record.

mod runs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use self::runs::DeadRowCost;
use self::runs::{Overlaps, ReceivedPage, find_overlaps};
use crate::kv::{Outcome, RequestError};
use crate::listing::{Direction, ListMode, ListRange, ReplicaPage};
use crate::message::{ListPage, ReplicaRejection};
use crate::plant;
use crate::quorum::{PrimaryReplica, timeout_error};
use crate::ring::Partitioning;
use crate::types::{Key, MergeStrategy, Moment, NodeId, PartitionId, ReplicaList, RowData};
use crate::version::merging::merge_records;

/// Lower bound on a node's share of the page's size limit.
const MIN_SHARE_BYTES: u32 = 4 << 10;

/// The rows that a node is asked for beyond its share of the page, to allow for chance.
const SPARE_ROWS: u32 = 8;

/// The replicas of one partition, and how many of them must respond.
///
/// At `each_quorum`, a partition has one of these for each region. They must be adjacent in
/// [`ListParams::partitions`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionQuorum {
    /// The partition to list.
    pub partition: PartitionId,
    /// The first N distinct nodes of the preference list, in the order to contact them (nearest
    /// first).
    pub primaries: ReplicaList<PrimaryReplica>,
    /// The read quorum (R). At least 1.
    pub required: u32,
}

/// The parameters of one page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListParams {
    /// The partitions whose rows are merged.
    pub partitions: Vec<PartitionQuorum>,
    /// The keys, the direction and the size limits of the page.
    pub range: ListRange,
    /// Whether replicas may skip runs of dead rows.
    pub mode: ListMode,
    /// Maps keys to partitions.
    pub partitioning: Partitioning,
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
    /// Request a page from a node. An ID is reused only to resolve keys in the node's runs.
    SendRequest(PageRequest),
    /// Respond to the client. Emitted exactly once, as the last effect.
    Respond(Result<MergedPage, RequestError>),
}

/// A request to one node for a page of some of the partitions.
#[derive(Clone, Debug, PartialEq)]
pub struct PageRequest {
    /// Identifies the request when its outcome is reported to the [`ListQuorum`].
    pub id: usize,
    /// The node to send the request to.
    pub node: NodeId,
    /// The partitions whose rows the node merges.
    pub partitions: Vec<PartitionId>,
    /// The keys to list, with the node's share of the page's limits.
    pub range: ListRange,
    /// The rows of the range to return.
    pub mode: ListMode,
}

/// The rows of a key range, merged from a quorum of replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MergedPage {
    /// The merged record of each key, in the order of the listing. Deleted keys are included,
    /// unless they are inside of a run.
    pub rows: Vec<(Key, RowData)>,
    /// The last key that the merged page covers: no row up to this key is omitted. `None` if the
    /// page extends to the end of the range.
    pub complete_up_to: Option<Key>,
    /// The keys in `rows` for which a responding replica has an older record, or none.
    pub stale: BTreeSet<Key>,
    /// The cost of the dead rows in the range.
    pub cost: DeadRowCost,
}

/// The state of a request to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    /// The request was sent at this time, and is within the hedge delay.
    Timely(Moment),
    /// The request has been in flight for longer than the hedge delay.
    Late,
    Succeeded,
    Failed,
}

/// A partition, and the requests that have been sent for it.
#[derive(Clone, Debug)]
struct PartitionProgress {
    /// `quorum.primaries` holds only the reachable replicas that have not been contacted yet.
    quorum: PartitionQuorum,
    /// The IDs of the requests that include the partition.
    requests: ReplicaList<usize>,
}

/// The numbers of one partition's requests in each state.
#[derive(Default)]
struct RequestCounts {
    succeeded: u32,
    timely: u32,
    late: u32,
}

impl PartitionProgress {
    fn count_requests(&self, requests: &[(NodeId, RequestState)]) -> RequestCounts {
        let mut counts = RequestCounts::default();
        for id in &self.requests {
            match requests[*id].1 {
                RequestState::Succeeded => counts.succeeded += 1,
                RequestState::Timely(_) => counts.timely += 1,
                RequestState::Late => counts.late += 1,
                RequestState::Failed => {}
            }
        }
        counts
    }
}

/// The state machine for one page of a listing.
#[derive(Clone, Debug)]
pub struct ListQuorum {
    /// The parameters of the listing, except that its partitions have been moved to `partitions`.
    setup: ListParams,
    partitions: Vec<PartitionProgress>,
    /// The node and the state of each request, indexed by its ID.
    requests: Vec<(NodeId, RequestState)>,
    /// The page of each request that has returned one, by its ID.
    pages: BTreeMap<usize, ReceivedPage>,
    cost: DeadRowCost,
    rejections: Vec<(NodeId, ReplicaRejection)>,
    effects: Vec<ListEffect>,
    done: bool,
}

impl ListQuorum {
    /// Starts listing a page. The caller must poll immediately.
    ///
    /// If too few replicas of a partition are reachable, the only effect is a `QuorumUnavailable`
    /// response.
    pub fn new(mut setup: ListParams, now: Moment) -> Self {
        let mut partitions = Vec::with_capacity(setup.partitions.len());
        let mut unavailable = None;
        for mut quorum in std::mem::take(&mut setup.partitions) {
            quorum.primaries.retain(|primary| primary.reachable);
            quorum.required = quorum.required.max(1);
            let reachable = quorum.primaries.len() as u32;
            if reachable < quorum.required && unavailable.is_none() {
                unavailable = Some(RequestError::quorum_unavailable(quorum.required, reachable));
            }
            partitions.push(PartitionProgress { quorum, requests: ReplicaList::new() });
        }
        let (requests, pages, cost, rejections, effects) = Default::default();
        let mut list = ListQuorum {
            setup,
            partitions,
            requests,
            pages,
            cost,
            rejections,
            effects,
            done: false,
        };
        if let Some(error) = unavailable {
            list.respond_once(Err(error));
        }
        list.respond_or_contact_replicas(now);
        list
    }

    /// Handles the page that a node returned for the request `id`.
    pub fn on_page(&mut self, id: usize, reply: ReplicaPage, now: Moment) {
        if self.finish_request(id, RequestState::Succeeded).is_some() {
            self.cost.dead_rows += u64::from(reply.dead_rows);
            self.cost.runs += reply.runs.len() as u64;
            match self.pages.get_mut(&id) {
                Some(page) => page.add_resolved_rows(reply.page, self.setup.range.direction),
                None => drop(self.pages.insert(id, ReceivedPage::new(reply))),
            }
            self.respond_or_contact_replicas(now);
        }
    }

    /// Handles the rejection of the request `id`.
    pub fn on_rejection(&mut self, id: usize, rejection: ReplicaRejection, now: Moment) {
        if let Some(node) = self.finish_request(id, RequestState::Failed) {
            self.rejections.push((node, rejection));
            self.respond_or_contact_replicas(now);
        }
    }

    /// Handles a request that could not be sent, or whose connection was lost.
    pub fn on_request_lost(&mut self, id: usize, now: Moment) {
        if self.finish_request(id, RequestState::Failed).is_some() {
            self.respond_or_contact_replicas(now);
        }
    }

    /// Advances time, which may trigger a hedged request or the timeout.
    pub fn on_tick(&mut self, now: Moment) {
        if now >= self.setup.deadline
            && let Some((required, received)) = self.find_shortfall(|counts| counts.succeeded)
        {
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
        let can_hedge =
            self.partitions.iter().any(|progress| !progress.quorum.primaries.is_empty());
        let hedge_after = self.setup.hedge_after.filter(|_| can_hedge);
        let sent_at = self.requests.iter().filter_map(|(_, state)| match state {
            RequestState::Timely(since) => Some(*since),
            _ => None,
        });
        let hedge = hedge_after.zip(sent_at.min()).map(|(after, since)| since + after);
        hedge.map_or(self.setup.deadline, |at| at.min(self.setup.deadline))
    }

    /// Records the outcome of a request and returns its node. Returns `None` if the request is not
    /// in flight.
    fn finish_request(&mut self, id: usize, outcome: RequestState) -> Option<NodeId> {
        let (node, state) = self.requests.get_mut(id)?;
        matches!(state, RequestState::Timely(_) | RequestState::Late).then(|| {
            *state = outcome;
            *node
        })
    }

    /// Responds to the client if R replicas of every partition have returned their pages. Otherwise
    /// contacts as many more replicas as are needed.
    fn respond_or_contact_replicas(&mut self, now: Moment) {
        if self.done {
            return;
        }
        if self.find_shortfall(|counts| counts.succeeded).is_none() {
            return self.resolve_or_respond(now);
        }
        // Stop counting on requests that are older than the hedge delay, so that other replicas are
        // contacted below. These requests stay in flight, and a page that arrives late is still
        // used.
        for (_, state) in &mut self.requests {
            if let RequestState::Timely(since) = *state
                && self.setup.hedge_after.is_some_and(|after| now >= since + after)
            {
                *state = RequestState::Late;
            }
        }
        self.contact_missing_replicas(now);
        // Fail early if a partition would have fewer than R pages even if every request in flight
        // succeeded.
        let possible = |counts: &RequestCounts| counts.succeeded + counts.timely + counts.late;
        if let Some((required, received)) = self.find_shortfall(possible) {
            let rejections = std::mem::take(&mut self.rejections);
            let outcome = Outcome::NotAttempted;
            let error = RequestError::quorum_failed(required, received, rejections, outcome);
            self.respond_once(Err(error));
        }
    }

    /// Responds with the merged page, unless some of its keys must be resolved first.
    fn resolve_or_respond(&mut self, now: Moment) {
        // A page is unusable while its keys are being resolved, and after that has failed.
        let is_usable = |id: usize| self.requests[id].1 == RequestState::Succeeded;
        let pages = self.pages.iter().map(|(id, page)| (*id, page));
        let pages: Vec<_> = pages.filter(|(id, _)| is_usable(*id)).collect();
        let Overlaps { unresolved, dead } = find_overlaps(&pages, &self.setup);
        if !unresolved.is_empty() {
            for (id, keys) in unresolved {
                self.request_keys(id, keys, now);
            }
            return;
        }
        let succeeded =
            |progress: &PartitionProgress| progress.count_requests(&self.requests).succeeded;
        let copies = self.by_partition().map(|quorums| quorums.iter().map(succeeded).sum());
        let copies: u32 = copies.min().unwrap_or_default();
        let pages = std::mem::take(&mut self.pages).into_iter().filter(|(id, _)| is_usable(*id));
        let pages = pages.map(|(_, received)| received.page).collect();
        let mut merged = merge_pages(self.setup.merge, self.setup.range.direction, pages, copies);
        merged.rows.retain(|(key, _)| !dead.contains(key));
        merged.stale.retain(|key| !dead.contains(key));
        merged.cost = self.cost;
        self.respond_once(Ok(merged));
    }

    /// Sends the request `id` again, for the rows of `keys` that the node's runs omit.
    fn request_keys(&mut self, id: usize, keys: Vec<Key>, now: Moment) {
        let Some(page) = self.pages.get_mut(&id) else { return };
        let keys = page.start_resolving(keys, &self.setup);
        self.cost.resolved_keys += keys.len() as u64;
        let partitions: BTreeSet<_> = keys.iter().map(|(partition, _)| *partition).collect();
        let (node, state) = &mut self.requests[id];
        *state = RequestState::Timely(now);
        self.effects.push(ListEffect::SendRequest(PageRequest {
            id,
            node: *node,
            partitions: partitions.into_iter().collect(),
            range: self.setup.range.clone(),
            mode: ListMode::Keys(keys),
        }));
    }

    /// Contacts enough additional replicas of each partition that the pages received, plus the
    /// requests that are still within the hedge delay, add up to R. Each node gets one request.
    fn contact_missing_replicas(&mut self, now: Moment) {
        let mut by_node = BTreeMap::<NodeId, Vec<usize>>::new();
        for (index, progress) in self.partitions.iter_mut().enumerate() {
            let counts = progress.count_requests(&self.requests);
            let missing = progress.quorum.required.saturating_sub(counts.succeeded + counts.timely);
            let uncontacted = &mut progress.quorum.primaries;
            for primary in uncontacted.drain(..uncontacted.len().min(missing as usize)) {
                by_node.entry(primary.node).or_default().push(index);
            }
        }
        let partition_count = self.by_partition().count();
        for (node, indices) in by_node {
            let id = self.requests.len();
            self.requests.push((node, RequestState::Timely(now)));
            let range = share_of_page(&self.setup.range, indices.len(), partition_count);
            let mut partitions = Vec::with_capacity(indices.len());
            for index in indices {
                self.partitions[index].requests.push(id);
                partitions.push(self.partitions[index].quorum.partition);
            }
            let mode = self.setup.mode.clone();
            let request = PageRequest { id, node, partitions, range, mode };
            self.effects.push(ListEffect::SendRequest(request));
        }
    }

    /// Iterates over the partitions, each with the progress of all of its quorums.
    fn by_partition(&self) -> impl Iterator<Item = &[PartitionProgress]> {
        self.partitions.chunk_by(|a, b| a.quorum.partition == b.quorum.partition)
    }

    /// Queues `result` as the response to the client, unless the listing has already finished.
    fn respond_once(&mut self, result: Result<MergedPage, RequestError>) {
        if !self.done {
            self.done = true;
            self.effects.push(ListEffect::Respond(result));
        }
    }

    /// Finds a partition for which `count` is below R, and returns its required and its received
    /// number of pages.
    fn find_shortfall(&self, count: impl Fn(&RequestCounts) -> u32) -> Option<(u32, u32)> {
        self.partitions.iter().find_map(|progress| {
            let counts = progress.count_requests(&self.requests);
            let required = progress.quorum.required;
            (count(&counts) < required).then_some((required, counts.succeeded))
        })
    }
}

/// Returns the limits for a node that lists `partitions` out of `total` partitions. They are a
/// quarter above its expected share, so that its page rarely ends before the merged page is full.
fn share_of_page(range: &ListRange, partitions: usize, total: usize) -> ListRange {
    let share = |limit: u32| {
        let share = u64::from(limit) * partitions as u64 * 5 / (total as u64 * 4);
        u32::try_from(share).unwrap_or(u32::MAX)
    };
    ListRange {
        max_rows: share(range.max_rows).saturating_add(SPARE_ROWS).min(range.max_rows),
        max_bytes: share(range.max_bytes).max(MIN_SHARE_BYTES).min(range.max_bytes),
        ..range.clone()
    }
}

/// Merges the pages that nodes returned for the same key range. Each partition is covered by at
/// least `copies` of the pages.
///
/// The pages may end at different keys. The result ends at the first of these keys, so that every
/// page covers every key in the result.
fn merge_pages(
    strategy: MergeStrategy,
    direction: Direction,
    pages: Vec<ListPage>,
    copies: u32,
) -> MergedPage {
    let complete_up_to = last_key_covered_by_all_pages(&pages, direction);
    let is_complete = |key: &Key| direction.is_within(key, complete_up_to.as_ref());
    let mut all: Vec<_> = pages.into_iter().flat_map(|page| page.rows).collect();
    all.retain(|(key, _)| is_complete(key));
    // The pages are already in order, so the stable sort only merges them.
    all.sort_by(|(left, _), (right, _)| direction.compare(left, right));
    let mut rows = Vec::with_capacity(all.len() / copies.max(1) as usize);
    let mut stale = BTreeSet::new();
    let mut all = all.into_iter().peekable();
    while let Some((key, mut merged)) = all.next() {
        let mut agreeing = 1;
        while let Some((_, record)) = all.next_if(|(other, _)| *other == key) {
            if record == merged {
                agreeing += 1;
            } else {
                stale.insert(key.clone());
                merged = merge_records(strategy, merged, record);
            }
        }
        if agreeing < copies {
            stale.insert(key.clone());
        }
        rows.push((key, merged));
    }
    MergedPage { rows, complete_up_to, stale, cost: DeadRowCost::default() }
}

/// Returns the key up to which all pages are complete.
fn last_key_covered_by_all_pages(pages: &[ListPage], direction: Direction) -> Option<Key> {
    let ends = pages.iter().map(|page| page.reached.clone());
    plant!(ListedBeyondComplete, return planted::furthest_end(ends.collect(), direction));
    direction.first_of(ends.flatten())
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) fn furthest_end(ends: Option<Vec<Key>>, direction: Direction) -> Option<Key> {
        ends?.into_iter().max_by(|a, b| direction.compare(a, b))
    }
}
