//! Replica selection: ranks the replicas of a request by how fast they have responded to this node,
//! and avoids those whose requests are overdue.
//!
//! Reads and writes are measured separately, because only writes wait for a sync. Replicas are
//! ranked by the base-2 logarithm of their expected latency, rounded down, so that noise rarely
//! reorders them. The local replica comes first, because it needs no message.
//!
//! # Overdue requests
//!
//! A request is *overdue* once it has taken twice as long as the other replicas usually need at most
//! for the same kind of work, apart from the network distance. This takes no timer: the wait for a
//! replica's next response is checked whenever the replica is ranked.
//!
//! An overdue request gives its replica a *penalty*, which is a multiple of the wait. The replica is
//! ranked as if it needed that long, so a short delay does not send requests to a distant region.
//! The penalty applies to both kinds of work. A replica that ignores reads is frozen, and one that
//! is slow to sync has stale rows, so a read would have to wait for its repair.
//!
//! # Recovery
//!
//! While a replica responds in time, its penalty halves whenever that much time has passed. Every
//! write goes to all replicas, so the penalty for writes ends without any client waiting for it. A
//! replica with overdue reads is *probed* with single reads, which are hedged like any other. There
//! is one probe for each [`MAX_PENALTY`] without a response, and then one for each halving.
//!
//! # Edge cases
//!
//! Until a slow replica recovers, a request waits for it only if the others cannot form the quorum,
//! if it was sent before the fault was noticed, or if it is a probe. Only requests for keys reveal
//! a frozen replica: on a node that serves nothing but listings, each page can wait 100 ms for it
//! until it is disconnected. A last-write-wins put also waits for it if the put races with another
//! write and the other replicas receive the two in different orders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::load::distance::{Distances, Proximity};
use crate::load::latency::{LatencyTracker, MAX_ESTIMATE_AGE, MAX_HEDGE_DELAY};
use crate::plant;
use crate::quorum::PrimaryReplica;
use crate::types::{Moment, NodeId, ReplicaList};

/// A request is overdue after this multiple of the latency that the other replicas rarely exceed.
const OVERDUE_FACTOR: u32 = 2;

/// The penalty of a replica is this multiple of the time that its overdue request has taken.
const PENALTY_FACTOR: u32 = 4;

/// Upper bound of a penalty, and the interval between the probes of an unresponsive replica. Even
/// the largest penalty ends after twice this time.
pub const MAX_PENALTY: Duration = Duration::from_secs(1);

/// The hedging budget is one hedged request for this many reads, which is 2.5%.
const READS_PER_HEDGE: u32 = 40;

/// The number of hedged requests that may exceed the budget, for the reads that are in flight when
/// a replica fails.
const MAX_HEDGE_BURST: u32 = 100;

/// The highest number of hedged requests that later reads must make up for.
const MAX_HEDGE_DEBT: u32 = 4 * MAX_HEDGE_BURST;

/// The hedge delay is this many times longer while the budget is exhausted. Without any hedging, a
/// read from a frozen replica would fail.
const OVER_BUDGET_DELAY_FACTOR: u32 = 10;

/// For how many puts a coordinator expects contention after one has met a newer version. Apart
/// from concurrent puts, at most one in this many therefore waits for a late replica to decide its
/// outcome. Rare collisions add few version fetches.
pub const CONTENDED_PUTS: u32 = 100;

/// The kind of work that a request gives a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkKind {
    /// A read of one key.
    Read,
    /// A write, which the replica syncs before it responds.
    Write,
}

impl WorkKind {
    /// Returns the time within which a request is never overdue, however fast other replicas are.
    pub const fn min_overdue_time(self) -> Duration {
        match self {
            WorkKind::Read => Duration::from_millis(20),
            WorkKind::Write => Duration::from_millis(50),
        }
    }
}

/// Whether a replica currently keeps up with its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Timeliness {
    /// The last response arrived in time, or the replica has had no recent request.
    #[default]
    OnTime,
    /// The last response was overdue.
    Late,
    /// The next response is overdue.
    Unresponsive,
}

/// The recent behavior of one replica, for one kind of work.
#[derive(Clone, Copy, Debug, Default)]
struct ReplicaHistory {
    /// The time of the last request or response.
    active_at: Moment,
    /// When the first request since the last response was sent.
    waiting_since: Option<Moment>,
    timeliness: Timeliness,
    /// Zero if the replica has no penalty.
    penalty: Duration,
    /// The time from which a response that is not overdue halves the penalty.
    next_halving_at: Moment,
    next_probe_at: Moment,
}

impl ReplicaHistory {
    fn penalize(&mut self, waited: Duration, now: Moment) {
        self.penalty = waited.saturating_mul(PENALTY_FACTOR).clamp(self.penalty, MAX_PENALTY);
        self.next_halving_at = now + self.penalty;
    }

    /// Applies the halvings that are due. Returns true if they have ended the penalty.
    fn reduce_penalty(&mut self, kind: WorkKind, now: Moment) -> bool {
        while !self.penalty.is_zero() && now >= self.next_halving_at {
            self.penalty /= 2;
            self.next_halving_at = self.next_halving_at + self.penalty;
            if self.penalty < kind.min_overdue_time() {
                self.penalty = Duration::ZERO;
                return true;
            }
        }
        false
    }

    fn stop_waiting(&mut self) {
        self.waiting_since = None;
        if self.timeliness == Timeliness::Unresponsive {
            self.timeliness = Timeliness::Late;
        }
    }
}

/// The measurements of all replicas, for one kind of work.
#[derive(Clone, Debug)]
struct WorkHistory {
    kind: WorkKind,
    latencies: LatencyTracker,
    replicas: BTreeMap<NodeId, ReplicaHistory>,
}

impl WorkHistory {
    fn new(kind: WorkKind) -> WorkHistory {
        WorkHistory { kind, latencies: LatencyTracker::default(), replicas: BTreeMap::new() }
    }

    /// Returns the history of a replica, after checking whether its next response is overdue.
    fn refresh(&mut self, node: NodeId, now: Moment) -> &mut ReplicaHistory {
        let replica = self.replicas.entry(node).or_default();
        if now.since(replica.active_at) > MAX_ESTIMATE_AGE {
            // Nothing would show that the replica has recovered.
            *replica = ReplicaHistory::default();
        }
        let Some(waited) = replica.waiting_since.map(|since| now.since(since)) else {
            return replica;
        };
        if replica.timeliness == Timeliness::Unresponsive {
            replica.penalize(waited, now);
        } else if is_overdue(self.kind, &self.latencies, node, waited, now) {
            replica.timeliness = Timeliness::Unresponsive;
            replica.penalize(waited, now);
            replica.next_probe_at = now + MAX_PENALTY;
        }
        replica
    }

    fn on_response(&mut self, node: NodeId, latency: Option<Duration>, now: Moment) {
        let replica = self.replicas.entry(node).or_default();
        let waited = latency.or(replica.waiting_since.map(|since| now.since(since)));
        let waited = waited.unwrap_or_default();
        replica.active_at = now;
        replica.stop_waiting();
        if is_overdue(self.kind, &self.latencies, node, waited, now) {
            replica.timeliness = Timeliness::Late;
            replica.penalize(waited, now);
        } else if latency.is_some() {
            replica.timeliness = Timeliness::OnTime;
            if replica.reduce_penalty(self.kind, now) {
                // The mean would keep the replica unused long after it has recovered.
                self.latencies.reset(node);
            }
        }
        replica.next_probe_at = replica.next_halving_at;
        if let Some(latency) = latency {
            self.latencies.on_response(node, latency, now);
        }
    }
}

/// Returns whether a request to `node` is overdue after `waited`.
fn is_overdue(
    kind: WorkKind,
    latencies: &LatencyTracker,
    node: NodeId,
    waited: Duration,
    now: Moment,
) -> bool {
    plant!(OverdueReplicaChosen, return false);
    // Nearly all calls end here, without looking at the other replicas.
    if waited <= kind.min_overdue_time() {
        return false;
    }
    let usual = latencies.latency_bound_of_others(node, now);
    let allowed = usual.saturating_mul(OVERDUE_FACTOR).max(kind.min_overdue_time());
    waited.saturating_sub(latencies.network_delay([node].into_iter())) > allowed
}

/// The sort key of a replica. Lower ranks are contacted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Local,
    Measured { latency_class: u32, proximity: Proximity, is_regular: bool },
}

/// Returns a coarse class that grows with the logarithm of the latency. All replicas faster than
/// 4 ms have the same class.
fn latency_class(latency: Duration) -> u32 {
    const CLASS_UNIT_US: u128 = 4_096;
    (latency.as_micros() / CLASS_UNIT_US + 1).ilog2()
}

/// Chooses among the replicas of the requests that one node coordinates.
#[derive(Clone, Debug)]
pub struct ReplicaSelector {
    local_id: NodeId,
    reads: WorkHistory,
    writes: WorkHistory,
    /// The number of reads that must follow until the hedged requests so far are within the budget.
    hedge_debt: u32,
}

impl ReplicaSelector {
    /// Creates a selector for the coordinator `local_id`, without any measurements.
    pub fn new(local_id: NodeId) -> ReplicaSelector {
        let reads = WorkHistory::new(WorkKind::Read);
        let writes = WorkHistory::new(WorkKind::Write);
        ReplicaSelector { local_id, reads, writes, hedge_debt: 0 }
    }

    /// Replaces the distances to the replicas, which are zero until the first call.
    pub fn set_distances(&mut self, distances: &Arc<Distances>) {
        self.reads.latencies.set_distances(Arc::clone(distances));
        self.writes.latencies.set_distances(Arc::clone(distances));
    }

    /// Returns the latency estimates for one kind of work.
    pub fn latencies(&self, kind: WorkKind) -> &LatencyTracker {
        match kind {
            WorkKind::Read => &self.reads.latencies,
            WorkKind::Write => &self.writes.latencies,
        }
    }

    /// Records a request. The caller must do so before it sends the request, because the response
    /// could otherwise be recorded first.
    pub fn on_request(&mut self, kind: WorkKind, node: NodeId, now: Moment) {
        let replica = self.history(kind).refresh(node, now);
        replica.active_at = now;
        replica.waiting_since = replica.waiting_since.or(Some(now));
    }

    /// Records a response. `latency` is `None` if it is unknown, or not comparable with that of
    /// other requests. Such a response can start a penalty, but does not reduce one.
    pub fn on_response(
        &mut self,
        kind: WorkKind,
        node: NodeId,
        latency: Option<Duration>,
        now: Moment,
    ) {
        self.history(kind).on_response(node, latency, now);
    }

    /// Records that a request is still outstanding after `elapsed`, which raises the replica's
    /// latency estimate.
    pub fn on_no_response(&mut self, kind: WorkKind, node: NodeId, elapsed: Duration, now: Moment) {
        self.history(kind).latencies.on_no_response(node, elapsed, now);
    }

    /// Stops waiting for a replica, because it has rejected a request or has disconnected. Neither
    /// shows how fast it is.
    pub fn stop_waiting(&mut self, kind: WorkKind, node: NodeId) {
        if let Some(replica) = self.history(kind).replicas.get_mut(&node) {
            replica.stop_waiting();
        }
    }

    /// Charges a hedged request to the hedging budget.
    pub fn on_hedge(&mut self) {
        self.hedge_debt = (self.hedge_debt + READS_PER_HEDGE).min(MAX_HEDGE_DEBT * READS_PER_HEDGE);
    }

    /// Returns whether a replica currently keeps up with this node's writes.
    pub fn write_timeliness(&mut self, node: NodeId, now: Moment) -> Timeliness {
        self.writes.refresh(node, now).timeliness
    }

    /// Sorts the owners of a key into the order in which to try them for a CRDT update.
    pub fn order_for_update(&mut self, owners: &mut [PrimaryReplica], now: Moment) {
        sort_by_rank(owners, |node| self.rank(WorkKind::Write, node, now));
    }

    /// Sorts replicas into the order in which a read contacts them. Returns how long to wait before
    /// also contacting an additional replica (the hedge delay), or `None` if there are no more
    /// replicas than `required`.
    pub fn order_for_read(
        &mut self,
        replicas: &mut [PrimaryReplica],
        required: u32,
        now: Moment,
    ) -> Option<Duration> {
        // A read from one replica waits for no repair, so a slow local sync does not delay it.
        sort_by_rank(replicas, |node| match required == 1 && node == self.local_id {
            true => Rank::Local,
            false => self.rank(WorkKind::Read, node, now),
        });
        self.hedge_debt = self.hedge_debt.saturating_sub(1);
        if replicas.len() <= required as usize {
            return None;
        }
        let latencies = &self.reads.latencies;
        let mut delay = latencies.hedge_delay(replicas.iter().map(|replica| replica.node), now);
        if self.hedge_debt > MAX_HEDGE_BURST * READS_PER_HEDGE {
            delay = (delay * OVER_BUDGET_DELAY_FACTOR).min(MAX_HEDGE_DELAY);
        }
        let contacted = replicas.iter().filter(|replica| replica.reachable).take(required as usize);
        Some(delay + latencies.network_delay(contacted.map(|replica| replica.node)))
    }

    /// Returns the rank of a replica, and starts a probe if one is due.
    fn rank(&mut self, kind: WorkKind, node: NodeId, now: Moment) -> Rank {
        let write_penalty = self.writes.refresh(node, now).penalty;
        let reads = self.reads.refresh(node, now);
        let penalty = reads.penalty.max(write_penalty);
        if node == self.local_id && penalty.is_zero() {
            return Rank::Local;
        }
        let needs_probe = kind == WorkKind::Read && !penalty.is_zero() && write_penalty.is_zero();
        let is_probe = needs_probe && now >= reads.next_probe_at;
        if is_probe {
            reads.next_probe_at = now + MAX_PENALTY;
        }
        let latencies = self.latencies(kind);
        let latency = match is_probe {
            true => latencies.baseline(node),
            false => latencies.expected_latency(node, now).max(penalty),
        };
        Rank::Measured {
            latency_class: latency_class(latency),
            proximity: latencies.proximity(node),
            is_regular: !is_probe,
        }
    }

    fn history(&mut self, kind: WorkKind) -> &mut WorkHistory {
        match kind {
            WorkKind::Read => &mut self.reads,
            WorkKind::Write => &mut self.writes,
        }
    }
}

/// Sorts replicas stably. Ranks each replica exactly once, because ranking may start a probe.
fn sort_by_rank(replicas: &mut [PrimaryReplica], rank: impl FnMut(NodeId) -> Rank) {
    let mut ranks: ReplicaList<Rank> =
        replicas.iter().map(|replica| replica.node).map(rank).collect();
    // An insertion sort. Unlike `sort_by_cached_key`, it does not allocate.
    for next in 1..replicas.len() {
        let position = ranks[..next].partition_point(|rank| *rank <= ranks[next]);
        ranks[position..=next].rotate_right(1);
        replicas[position..=next].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::WorkKind::{Read, Write};
    use super::*;

    const LOCAL: u64 = 9;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn at(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    /// Records a response after `latency_ms`, which arrives at `now_ms`.
    fn respond(it: &mut ReplicaSelector, kind: WorkKind, node: u64, latency_ms: u64, now_ms: u64) {
        it.on_response(kind, NodeId(node), Some(ms(latency_ms)), at(now_ms));
    }

    /// Returns a selector for which nodes 1 and 2 and the local node have responded within 2 ms.
    fn healthy_selector() -> ReplicaSelector {
        let mut selector = ReplicaSelector::new(NodeId(LOCAL));
        for node in [1, 2] {
            respond(&mut selector, Read, node, 2, 0);
        }
        for node in [1, 2, LOCAL] {
            respond(&mut selector, Write, node, 2, 0);
        }
        selector
    }

    fn replicas<const N: usize>(nodes: [u64; N]) -> [PrimaryReplica; N] {
        nodes.map(|node| PrimaryReplica { node: NodeId(node), reachable: true })
    }

    /// Returns the order of `nodes` for a CRDT update, or for a read from two replicas.
    fn order<const N: usize>(
        selector: &mut ReplicaSelector,
        kind: WorkKind,
        nodes: [u64; N],
        now_ms: u64,
    ) -> [u64; N] {
        let mut replicas = replicas(nodes);
        match kind {
            Read => _ = selector.order_for_read(&mut replicas, 2, at(now_ms)),
            Write => selector.order_for_update(&mut replicas, at(now_ms)),
        }
        replicas.map(|replica| replica.node.0)
    }

    #[test]
    fn each_kind_of_work_is_ranked_by_its_own_latency() {
        let mut selector = ReplicaSelector::new(NodeId(LOCAL));
        for (node, read_ms, write_ms) in [(1, 15, 2), (2, 1, 40), (3, 2, 10)] {
            respond(&mut selector, Read, node, read_ms, 0);
            respond(&mut selector, Write, node, write_ms, 0);
        }
        assert_eq!(order(&mut selector, Read, [1, 3, 2, LOCAL], 1), [LOCAL, 3, 2, 1]);
        assert_eq!(order(&mut selector, Write, [2, 3, 1, LOCAL], 1), [LOCAL, 1, 3, 2]);
    }

    #[test]
    fn replica_is_avoided_for_all_work_once_a_request_is_overdue() {
        for (kind, limit_ms) in [(Read, 20), (Write, 50)] {
            let mut selector = healthy_selector();
            selector.on_request(kind, NodeId(1), at(0));
            for ranked in [Read, Write] {
                assert_eq!(order(&mut selector, ranked, [1, 2], limit_ms), [1, 2]);
            }
            for ranked in [Read, Write] {
                assert_eq!(order(&mut selector, ranked, [1, 2], limit_ms + 1), [2, 1]);
            }
        }
    }

    #[test]
    fn write_is_not_overdue_while_the_others_are_as_slow() {
        let mut selector = ReplicaSelector::new(NodeId(LOCAL));
        respond(&mut selector, Write, 1, 2, 0);
        respond(&mut selector, Write, 2, 200, 0);
        selector.on_request(Write, NodeId(LOCAL), at(0));
        assert_eq!(selector.write_timeliness(NodeId(LOCAL), at(300)), Timeliness::OnTime);
        assert_eq!(selector.write_timeliness(NodeId(LOCAL), at(1_300)), Timeliness::Unresponsive);
    }

    #[test]
    fn one_late_sync_demotes_the_local_replica_briefly() {
        let mut selector = healthy_selector();
        respond(&mut selector, Write, LOCAL, 60, 60);
        assert_eq!(order(&mut selector, Write, [LOCAL, 1], 61), [1, LOCAL]);
        assert_eq!(order(&mut selector, Read, [LOCAL, 1, 2], 61), [1, 2, LOCAL]);
        let mut for_one = replicas([1, LOCAL]);
        selector.order_for_read(&mut for_one, 1, at(61));
        assert_eq!(for_one, replicas([LOCAL, 1]));

        respond(&mut selector, Write, LOCAL, 2, 70);
        assert_eq!(selector.write_timeliness(NodeId(LOCAL), at(70)), Timeliness::OnTime);
        assert_eq!(order(&mut selector, Write, [LOCAL, 1], 70), [1, LOCAL]);
        respond(&mut selector, Write, LOCAL, 2, 500);
        assert_eq!(order(&mut selector, Write, [1, LOCAL], 500), [LOCAL, 1]);
    }

    #[test]
    fn replica_is_probed_rarely_while_frozen_and_more_often_as_it_recovers() {
        const THAW_MS: u64 = 2_500;
        let mut selector = healthy_selector();
        let mut chosen_at = Vec::new();
        for now_ms in (0..5_100).step_by(10) {
            respond(&mut selector, Read, 2, 2, now_ms);
            if order(&mut selector, Read, [1, 2], now_ms) == [1, 2] {
                chosen_at.push(now_ms);
                selector.on_request(Read, NodeId(1), at(now_ms));
                if now_ms >= THAW_MS {
                    respond(&mut selector, Read, 1, 0, now_ms);
                }
            }
        }
        let until_overdue = [0, 10, 20];
        let probes = [1_030, 2_030, 3_030, 4_030, 4_530, 4_780, 4_910, 4_970];
        let recovered = (5_000..5_100).step_by(10);
        let expected: Vec<u64> = until_overdue.into_iter().chain(probes).chain(recovered).collect();
        assert_eq!(chosen_at, expected);
    }

    #[test]
    fn penalty_is_forgotten_without_further_requests() {
        let mut selector = healthy_selector();
        selector.on_request(Write, NodeId(1), at(0));
        assert_eq!(order(&mut selector, Read, [1, 2], 4_000), [2, 1]);
        assert_eq!(order(&mut selector, Read, [1, 2], 6_000), [1, 2]);
    }

    #[test]
    fn distant_replica_is_used_only_after_a_long_delay_nearby() {
        let mut selector = ReplicaSelector::new(NodeId(LOCAL));
        let locations = [("us", "a", Some(300)), ("eu", "b", Some(1)), ("eu", "a", Some(1))];
        selector.set_distances(&Arc::new(Distances::for_test(&locations)));
        assert_eq!(order(&mut selector, Read, [1, 2, 3], 0), [3, 2, 1]);
        respond(&mut selector, Read, 2, 2, 0);
        selector.on_request(Read, NodeId(3), at(0));
        assert_eq!(order(&mut selector, Read, [1, 2, 3], 30), [2, 3, 1]);
        assert_eq!(order(&mut selector, Read, [1, 2, 3], 200), [2, 1, 3]);
    }

    #[test]
    fn hedge_delay_is_longer_while_the_budget_is_exhausted() {
        let mut selector = healthy_selector();
        let delay = |it: &mut ReplicaSelector| it.order_for_read(&mut replicas([1, 2]), 1, at(1));
        (0..MAX_HEDGE_BURST).for_each(|_| selector.on_hedge());
        assert_eq!(delay(&mut selector), Some(ms(10)));
        selector.on_hedge();
        let delays: Vec<_> = (0..READS_PER_HEDGE).map(|_| delay(&mut selector)).collect();
        assert_eq!(delays.first(), Some(&Some(ms(100))));
        assert_eq!(delays.last(), Some(&Some(ms(10))));
    }

    proptest! {
        /// After any sequence of events, ordering neither adds nor drops a replica.
        #[test]
        fn ordering_keeps_every_replica(
            events in proptest::collection::vec((1_u64..4, 0_u64..900, 0_u8..4), 0..60),
            step_ms in 0_u64..2_000,
        ) {
            let mut selector = ReplicaSelector::new(NodeId(1));
            for (count, (node, latency_ms, event)) in events.into_iter().enumerate() {
                let now_ms = count as u64 * step_ms;
                let kind = if event < 2 { Read } else { Write };
                match event {
                    0 | 2 => selector.on_request(kind, NodeId(node), at(now_ms)),
                    _ => respond(&mut selector, kind, node, latency_ms, now_ms),
                }
                let mut nodes = order(&mut selector, kind, [3, 1, 2], now_ms);
                nodes.sort_unstable();
                prop_assert_eq!(nodes, [1, 2, 3]);
            }
        }
    }
}
