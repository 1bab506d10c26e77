//! The schedule of anti-entropy exchanges.
//!
//! Each pair of replicas of a partition is compared once per interval. Only the replica with the
//! lower node ID starts these periodic exchanges, to avoid doing the work twice. A pair is
//! *urgent*, and is compared before the others, if a repair was requested or a hint (a write kept
//! for an unreachable replica) was lost. A failed exchange is retried soon and does not block other
//! pairs.
//!
//! An exchange reads its entire partition. To limit the read rate, the schedule pauses after each
//! batch of exchanges, in proportion to the data read. With a large data set, comparing all pairs
//! therefore takes longer than the interval.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::types::{Moment, NodeId, ReplicaPair};

/// The delay before a failed exchange is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// When a replica pair is due for its next anti-entropy exchange, and whether it is urgent. Urgent
/// pairs are compared before all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ScheduleEntry {
    urgent: bool,
    deadline: Moment,
}

/// The schedule of a node's anti-entropy exchanges.
#[derive(Debug)]
pub struct AntiEntropySchedule {
    /// How often each replica pair is compared, or `None` if exchanges run only on demand.
    interval: Option<Duration>,
    local_id: NodeId,
    pairs: BTreeMap<ReplicaPair, ScheduleEntry>,
    /// Two queues of replica pairs, each ordered by deadline. Index 0 holds the urgent pairs, and
    /// index 1 the regular ones.
    queues: [BTreeSet<(Moment, ReplicaPair)>; 2],
    /// Until this time, regular exchanges are paused to limit the read rate, and only urgent pairs
    /// are compared.
    backoff_until: Moment,
    /// The average rate-limiting pause that one exchange of the last batch caused. The longer it
    /// is, the fewer exchanges the next batch may contain.
    backoff_per_exchange: Duration,
}

impl AntiEntropySchedule {
    /// Creates an empty schedule. If `interval` is set, each pair whose peer has a higher ID than
    /// `local_id` is compared once per interval.
    pub fn new(local_id: NodeId, interval: Option<Duration>) -> AntiEntropySchedule {
        AntiEntropySchedule {
            interval,
            local_id,
            pairs: BTreeMap::new(),
            queues: Default::default(),
            backoff_until: Moment::default(),
            backoff_per_exchange: Duration::ZERO,
        }
    }

    /// Replaces the set of replica pairs to compare. The first exchanges of the new pairs are
    /// spread over one interval, so that a starting node does not compare everything at once.
    pub fn set_pairs(&mut self, pairs: &BTreeSet<ReplicaPair>, now: Moment) {
        let removed: Vec<ReplicaPair> =
            self.pairs.keys().filter(|pair| !pairs.contains(pair)).copied().collect();
        removed.into_iter().for_each(|pair| self.remove(pair));
        let added: Vec<ReplicaPair> =
            pairs.iter().filter(|pair| !self.pairs.contains_key(pair)).copied().collect();
        let count = added.len() as u128;
        for (number, pair) in added.into_iter().enumerate() {
            let staggered = |interval: Duration| {
                let nanos = interval.as_nanos() * (number as u128 + 1) / count;
                now + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
            };
            let deadline = self.interval_for(pair).map_or(NEVER, staggered);
            self.insert(pair, ScheduleEntry { urgent: false, deadline });
        }
    }

    /// Changes the interval between periodic exchanges, and reschedules all non-urgent pairs evenly
    /// across the new interval.
    pub fn set_interval(&mut self, interval: Option<Duration>, now: Moment) {
        if std::mem::replace(&mut self.interval, interval) != interval {
            let pairs = self.pairs.keys().copied().collect();
            self.pairs.retain(|_, entry| entry.urgent);
            self.queues[1].clear();
            self.set_pairs(&pairs, now);
        }
    }

    /// Marks the pairs that match `predicate` as urgent and ready now, and returns them.
    pub fn mark_urgent(
        &mut self,
        predicate: impl Fn(&ReplicaPair) -> bool,
        now: Moment,
    ) -> Vec<ReplicaPair> {
        let chosen: Vec<ReplicaPair> =
            self.pairs.keys().filter(|pair| predicate(pair)).copied().collect();
        for pair in &chosen {
            self.insert(*pair, ScheduleEntry { urgent: true, deadline: now });
        }
        chosen
    }

    /// Marks `pair` as urgent and ready now, unless it is not in the schedule or is already urgent.
    /// An urgent pair whose exchange has failed thus keeps its retry delay.
    pub fn ensure_urgent(&mut self, pair: ReplicaPair, now: Moment) {
        if self.pairs.get(&pair).is_some_and(|entry| !entry.urgent) {
            self.insert(pair, ScheduleEntry { urgent: true, deadline: now });
        }
    }

    /// Returns up to `limit` pairs that are ready to be compared, urgent pairs first.
    pub fn ready_pairs(&self, limit: usize, now: Moment) -> Vec<ReplicaPair> {
        let is_due = |(at, _): &&(Moment, ReplicaPair)| *at <= now;
        let [urgent, others] = self.queues.each_ref().map(|queue| queue.iter().take_while(is_due));
        let batch_size =
            MAX_BATCH_BACKOFF.as_millis() / self.backoff_per_exchange.as_millis().max(1);
        let others =
            others.take(if self.is_backing_off(now) { 0 } else { batch_size.max(1) as usize });
        urgent.chain(others).map(|(_, pair)| *pair).take(limit).collect()
    }

    /// Pauses regular exchanges after a batch of `comparisons` exchanges, to stay within the node's
    /// rate limit. `cost` is how long reading the batch's rows should take at that limit, and the
    /// pause lasts until `started + cost`.
    pub fn on_batch_read(&mut self, comparisons: usize, started: Moment, cost: Duration) {
        self.backoff_until = started + cost;
        self.backoff_per_exchange = cost / comparisons.max(1) as u32;
    }

    /// Returns whether non-urgent exchanges are paused to stay within the rate limit.
    pub fn is_backing_off(&self, now: Moment) -> bool {
        now < self.backoff_until
    }

    /// Returns the earliest time at which an exchange is due, if any is scheduled.
    pub fn next_deadline(&self) -> Option<Moment> {
        let firsts = self.queues.iter().filter_map(BTreeSet::first);
        firsts.map(|(at, _)| *at).min().filter(|at| *at < NEVER)
    }

    /// Schedules the next exchange for a pair that has just been compared. Does nothing if the pair
    /// is no longer in the schedule.
    pub fn on_exchange_completed(&mut self, pair: ReplicaPair, now: Moment) {
        if self.pairs.contains_key(&pair) {
            let deadline = self.interval_for(pair).map_or(NEVER, |interval| now + interval);
            self.insert(pair, ScheduleEntry { urgent: false, deadline });
        }
    }

    /// Schedules a retry for a pair whose exchange failed. The pair keeps its urgency.
    pub fn on_exchange_failed(&mut self, pair: ReplicaPair, now: Moment) {
        let Some(entry) = self.pairs.get(&pair).copied() else { return };
        let retry = self.interval.map_or(RETRY_DELAY, |interval| interval.min(RETRY_DELAY));
        self.insert(pair, ScheduleEntry { deadline: now + retry, ..entry });
    }

    /// Returns the number of replica pairs in the schedule, including those that are not due.
    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Returns whether the schedule has no replica pairs.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Returns the number of replica pairs that are waiting for an urgent (prioritized) exchange.
    pub fn urgent_count(&self) -> usize {
        self.queues[0].len()
    }

    /// Returns how often this node starts an exchange for the pair. Returns `None` if periodic
    /// exchanges are disabled, or if the peer starts them because it has the lower node ID.
    fn interval_for(&self, pair: ReplicaPair) -> Option<Duration> {
        self.interval.filter(|_| self.local_id < pair.peer)
    }

    fn insert(&mut self, pair: ReplicaPair, entry: ScheduleEntry) {
        self.remove(pair);
        self.pairs.insert(pair, entry);
        self.queues[usize::from(!entry.urgent)].insert((entry.deadline, pair));
    }

    fn remove(&mut self, pair: ReplicaPair) {
        if let Some(entry) = self.pairs.remove(&pair) {
            self.queues[usize::from(!entry.urgent)].remove(&(entry.deadline, pair));
        }
    }
}

/// Target for the length of the rate-limiting pause after a batch of exchanges. Each exchange
/// lengthens the pause, so the number of non-urgent exchanges in a batch is limited to keep the
/// pause near or below this value.
const MAX_BATCH_BACKOFF: Duration = Duration::from_secs(8);

const NEVER: Moment = Moment(u64::MAX);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{KeyspaceId, PartitionId};

    const INTERVAL: Duration = Duration::from_secs(60);

    fn replica_pair(partition: u16) -> ReplicaPair {
        let keyspace = KeyspaceId::DEFAULT;
        ReplicaPair { keyspace, partition: PartitionId(partition), peer: NodeId(5) }
    }

    fn moment_at_seconds(seconds: u64) -> Moment {
        Moment(seconds * 1_000_000)
    }

    #[test]
    fn repeated_urgency_does_not_shorten_the_retry_delay() {
        let mut schedule = AntiEntropySchedule::new(NodeId(1), Some(INTERVAL));
        let pair = replica_pair(1);
        let now = moment_at_seconds(0);
        schedule.set_pairs(&BTreeSet::from([pair]), now);
        schedule.ensure_urgent(replica_pair(2), now);
        schedule.ensure_urgent(pair, now);
        assert_eq!(schedule.ready_pairs(2, now), [pair]);
        schedule.on_exchange_failed(pair, now);
        schedule.ensure_urgent(pair, now);
        assert_eq!(schedule.next_deadline(), Some(now + RETRY_DELAY));
    }

    fn next_ready_pair(schedule: &AntiEntropySchedule, now: Moment) -> Option<ReplicaPair> {
        schedule.ready_pairs(1, now).first().copied()
    }

    fn schedule_with_pairs(pairs: u16, interval: Option<Duration>) -> AntiEntropySchedule {
        let mut schedule = AntiEntropySchedule::new(NodeId(4), interval);
        schedule.set_pairs(&(0..pairs).map(replica_pair).collect(), moment_at_seconds(0));
        schedule
    }

    #[test]
    fn interval_change_applies_immediately_and_keeps_urgent_pairs() {
        let mut schedule = schedule_with_pairs(3, Some(INTERVAL));
        schedule.mark_urgent(|item| *item == replica_pair(2), moment_at_seconds(0));
        schedule.set_interval(None, moment_at_seconds(1));
        assert_eq!(schedule.ready_pairs(3, moment_at_seconds(1000)), [replica_pair(2)]);
        schedule.set_interval(Some(Duration::from_secs(2)), moment_at_seconds(10));
        assert_eq!(
            schedule.ready_pairs(3, moment_at_seconds(11)),
            [replica_pair(2), replica_pair(0)]
        );
    }

    #[test]
    fn exchanges_of_new_replica_pairs_are_staggered_and_periodic() {
        let mut schedule = schedule_with_pairs(3, Some(INTERVAL));
        let mut order = Vec::new();
        for _ in 0..6 {
            let at = schedule.next_deadline().expect("an exchange is scheduled");
            let ready = next_ready_pair(&schedule, at).expect("the deadline has passed");
            order.push((at.0 / 1_000_000, ready.partition.0));
            schedule.on_exchange_completed(ready, at);
        }
        assert_eq!(order, [(20, 0), (40, 1), (60, 2), (80, 0), (100, 1), (120, 2)]);
    }

    #[test]
    fn batch_of_ready_replica_pairs_lists_urgent_pairs_first() {
        let mut schedule = schedule_with_pairs(4, Some(INTERVAL));
        schedule.mark_urgent(|item| item.partition.0 == 3, moment_at_seconds(30));
        assert_eq!(
            schedule.ready_pairs(9, moment_at_seconds(30)),
            [replica_pair(3), replica_pair(0), replica_pair(1)]
        );
        assert_eq!(
            schedule.ready_pairs(2, moment_at_seconds(30)),
            [replica_pair(3), replica_pair(0)]
        );
    }

    #[test]
    fn urgency_is_cleared_after_exchange() {
        let mut schedule = schedule_with_pairs(3, Some(INTERVAL));
        assert_eq!(
            schedule.mark_urgent(|item| item.partition.0 == 2, moment_at_seconds(20)),
            [replica_pair(2)]
        );
        assert_eq!(
            (next_ready_pair(&schedule, moment_at_seconds(20)), schedule.urgent_count()),
            (Some(replica_pair(2)), 1)
        );
        schedule.on_exchange_completed(replica_pair(2), moment_at_seconds(20));
        assert_eq!(
            (next_ready_pair(&schedule, moment_at_seconds(20)), schedule.urgent_count()),
            (Some(replica_pair(0)), 0)
        );
    }

    #[test]
    fn replica_pair_stays_urgent_after_failed_exchange_without_blocking_others() {
        let mut schedule = schedule_with_pairs(3, Some(INTERVAL));
        schedule.mark_urgent(|item| item.partition.0 == 2, moment_at_seconds(20));
        schedule.on_exchange_failed(replica_pair(2), moment_at_seconds(20));
        assert_eq!(next_ready_pair(&schedule, moment_at_seconds(20)), Some(replica_pair(0)));
        assert_eq!(next_ready_pair(&schedule, moment_at_seconds(25)), Some(replica_pair(2)));
    }

    #[test]
    fn only_urgent_pairs_are_compared_if_periodic_exchanges_are_disabled() {
        let mut schedule = schedule_with_pairs(2, None);
        assert_eq!(
            (next_ready_pair(&schedule, moment_at_seconds(1_000_000)), schedule.next_deadline()),
            (None, None)
        );
        schedule.mark_urgent(|_| true, moment_at_seconds(1));
        assert_eq!(schedule.next_deadline(), Some(moment_at_seconds(1)));
        schedule.on_exchange_completed(replica_pair(0), moment_at_seconds(1));
        schedule.on_exchange_completed(replica_pair(1), moment_at_seconds(1));
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn lower_node_id_initiates_exchange_unless_urgent() {
        let mut schedule = AntiEntropySchedule::new(NodeId(6), Some(INTERVAL));
        schedule.set_pairs(&BTreeSet::from([replica_pair(1)]), moment_at_seconds(0));
        assert_eq!(schedule.next_deadline(), None);
        schedule.mark_urgent(|_| true, moment_at_seconds(1));
        assert_eq!(next_ready_pair(&schedule, moment_at_seconds(1)), Some(replica_pair(1)));
        schedule.on_exchange_completed(replica_pair(1), moment_at_seconds(1));
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn removed_pairs_are_not_rescheduled() {
        let mut schedule = schedule_with_pairs(2, Some(INTERVAL));
        schedule.set_pairs(&BTreeSet::from([replica_pair(1)]), moment_at_seconds(1));
        schedule.on_exchange_failed(replica_pair(0), moment_at_seconds(2));
        schedule.on_exchange_completed(replica_pair(0), moment_at_seconds(2));
        assert_eq!(schedule.len(), 1);
        assert_eq!(
            schedule.next_deadline(),
            Some(moment_at_seconds(60)),
            "the other pairs keep their deadlines"
        );
    }
}
