//! One comparison of a partition's rows on two replicas, and what is to be done about differences.
//!
//! The replica that began the session asks the other replica and itself the same questions. It asks
//! for the roots; if they differ, for the branches; then for the buckets of branches that differ;
//! then for the rows of buckets that differ, in key order, list by list. A write that is still on
//! its way makes a difference, too, but needs no repair. So rows that differ are listed once more
//! after a pause. A row is repaired only if the replica that lacked something still lacks the very
//! same thing. If all rows that differ are too old to be on their way, there is no pause.
//!
//! Where the last writer wins, the greater of two versions says all that the lesser one says. Where
//! rows are joined, each row may say something that the other does not. So rows that still differ
//! are copied both ways, and both replicas end with the join.
//!
//! Duties of the driver: it gives both answers to every question of [`Effect::Ask`], and does what
//! [`Effect::Repair`] says before it calls [`Exchange::on_repaired`]. A session that cannot go on
//! is dropped. The next session begins anew, and finds no difference in rows that were repaired.
//!
//! The schedule of comparisons: which partition is compared next, and with which replica.
//!
//! Every pair of a partition and another replica of it is compared once an interval. Only one of
//! the two replicas does so; otherwise both would go through the same rows for the same answer.
//! Pairs that somebody asked for, or of which a hint was lost, come first. A pair that could not be
//! compared is tried again soon, and holds up no other pair. A comparison reads its whole
//! partition, so the schedule rests for what was read. With much data a round takes longer than
//! the interval.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::protocol::merkle::{BRANCHES, BUCKETS_OF_BRANCH};
use crate::protocol::message::{Answer, Question, RowList};
use crate::protocol::planted::{Planted, planted};
use crate::types::{Key, KeyspaceId, Merge, Moment, NodeId, PartitionId, Timestamp, Version};

/// Rows that are repaired before more are listed.
pub(crate) const DIFFERENCES_MAX: usize = 256;

/// How long a write may be on its way: the usual timeout of a request. A replica that has not got
/// it by then is not about to.
pub(crate) const PAUSE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Put this to both replicas.
    Ask(Question),
    Wait(Moment),
    Repair(Repairs),
    Done(Summary),
}

/// Keys of which one replica lacks what the other has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Repairs {
    /// The rows here are newer.
    pub(crate) send: Vec<Key>,
    /// The rows there are newer; to be fetched when the others have been sent, as a key may be
    /// among both.
    pub(crate) fetch: Vec<Key>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// Rows that differed both times.
    pub(crate) differing: u64,
    /// Rows that differed the first time and were not looked at again: of them nothing is known.
    pub(crate) unconfirmed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an answer does not fit its question")]
pub(crate) struct Misfit;

/// A row that is not the same on both replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Difference {
    here: Option<Version>,
    there: Option<Version>,
}

impl Difference {
    fn newer(&self) -> Option<Version> {
        self.here.max(self.there)
    }

    fn older(&self) -> Option<Version> {
        self.here.min(self.there)
    }
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Root,
    Branches,
    Buckets(Vec<u8>),
    Listing,
    Pausing(Moment),
    Confirming,
    Repairing(Repairs),
    Done,
}

#[derive(Debug, Default)]
pub(crate) struct Exchange {
    merge: Merge,
    /// Rows with earlier stamps are not on their way any more.
    arrived: Timestamp,
    state: State,
    /// Buckets that differ.
    buckets: Vec<u16>,
    /// Rows up to this key are dealt with.
    after: Option<Key>,
    /// Rows up to this key are being dealt with; `None` when they are the last.
    through: Option<Key>,
    found: BTreeMap<Key, Difference>,
    summary: Summary,
}

impl Exchange {
    /// A session that has not begun, about rows that are merged in some way. Those with stamps
    /// below `arrived` are not on their way any more.
    pub(crate) fn new(merge: Merge, arrived: Timestamp) -> Exchange {
        Exchange { merge, arrived, ..Exchange::default() }
    }

    pub(crate) fn poll(&mut self, now: Moment) -> Effect {
        if let State::Pausing(until) = self.state
            && until <= now
        {
            self.state = State::Confirming;
        }
        match &self.state {
            State::Root => Effect::Ask(Question::Root),
            State::Branches => Effect::Ask(Question::Branches),
            State::Buckets(branches) => Effect::Ask(Question::Buckets(branches.clone())),
            State::Listing | State::Confirming => Effect::Ask(Question::Rows {
                buckets: self.buckets.clone(),
                after: self.after.clone(),
            }),
            State::Pausing(until) => Effect::Wait(*until),
            State::Repairing(repairs) => Effect::Repair(repairs.clone()),
            State::Done => Effect::Done(self.summary),
        }
    }

    /// Takes both answers to the question that was to be asked.
    ///
    /// # Errors
    /// [`Misfit`] when they do not fit it; the session is to be dropped.
    pub(crate) fn on_answers(
        &mut self,
        here: Answer,
        there: Answer,
        now: Moment,
    ) -> Result<(), Misfit> {
        match (&self.state, here, there) {
            (State::Root, Answer::Hashes(here), Answer::Hashes(there)) => {
                let differing = differing(&here, &there, 1)?;
                self.state = if differing.is_empty() { State::Done } else { State::Branches };
            }
            (State::Branches, Answer::Hashes(here), Answer::Hashes(there)) => {
                let differing = differing(&here, &there, BRANCHES)?;
                self.state = match differing.is_empty() {
                    true => State::Done,
                    false => State::Buckets(differing.into_iter().map(|at| at as u8).collect()),
                };
            }
            (State::Buckets(branches), Answer::Hashes(here), Answer::Hashes(there)) => {
                let differing = differing(&here, &there, branches.len() * BUCKETS_OF_BRANCH)?;
                self.buckets = differing.into_iter().map(|at| numbered(branches, at)).collect();
                self.state = if self.buckets.is_empty() { State::Done } else { State::Listing };
            }
            (State::Listing, Answer::Rows(here), Answer::Rows(there)) => {
                self.compare(here, there, now)?;
            }
            (State::Confirming, Answer::Rows(here), Answer::Rows(there)) => {
                let listed = both_reach(&here, &there);
                self.judge(&differences(here, there), listed);
            }
            _ => return Err(Misfit),
        }
        Ok(())
    }

    /// The repairs are done, as far as they could be.
    pub(crate) fn on_repaired(&mut self) {
        if matches!(self.state, State::Repairing(_)) {
            self.go_on();
        }
    }

    fn compare(&mut self, here: RowList, there: RowList, now: Moment) -> Result<(), Misfit> {
        self.through = both_reach(&here, &there);
        if self.through.is_some() && self.through <= self.after {
            // It would go on for ever.
            return Err(Misfit);
        }
        let differences = differences(here, there).into_iter();
        let is_within = |key: &Key| self.through.as_ref().is_none_or(|last| key <= last);
        self.found = differences.take_while(|(key, _)| is_within(key)).collect();
        if self.found.len() > DIFFERENCES_MAX {
            let beyond = self.found.keys().nth(DIFFERENCES_MAX).cloned();
            let beyond = beyond.expect("invariant: there are more than so many");
            drop(self.found.split_off(&beyond));
            self.through = self.found.last_key_value().map(|(key, _)| key.clone());
        }
        let has_arrived =
            |it: &Difference| it.newer().is_some_and(|it| it.timestamp < self.arrived);
        if self.found.is_empty() {
            self.go_on();
        } else if self.found.values().all(has_arrived) {
            self.judge(&self.found.clone(), None);
        } else {
            self.state = State::Pausing(now + PAUSE);
        }
        Ok(())
    }

    /// Of what differed, keeps what differs in the same way still. Rows up to `listed` were listed
    /// again, or all.
    fn judge(&mut self, now: &BTreeMap<Key, Difference>, listed: Option<Key>) {
        let mut repairs = Repairs::default();
        for (key, then) in std::mem::take(&mut self.found) {
            if listed.as_ref().is_some_and(|last| key > *last) {
                self.summary.unconfirmed += 1;
                continue;
            }
            let Some(now) = now.get(&key) else { continue };
            let (sends, fetches) = match self.merge {
                Merge::Lww if now.older() >= then.newer() => continue,
                Merge::Lww => {
                    let sends = (now.here > now.there) != planted(Planted::RepairsBackwards);
                    (sends, !sends)
                }
                Merge::Siblings | Merge::Counter | Merge::Set => {
                    (now.here.is_some(), now.there.is_some())
                }
            };
            self.summary.differing += 1;
            repairs.fetch.extend(fetches.then(|| key.clone()));
            repairs.send.extend(sends.then_some(key));
        }
        match repairs == Repairs::default() {
            true => self.go_on(),
            false => self.state = State::Repairing(repairs),
        }
    }

    /// Lists what follows, if anything does.
    fn go_on(&mut self) {
        self.after = self.through.take();
        self.state = if self.after.is_some() { State::Listing } else { State::Done };
    }
}

/// Where two lists of hashes that must be so long differ.
fn differing(here: &[u64], there: &[u64], length: usize) -> Result<Vec<usize>, Misfit> {
    if here.len() != length || there.len() != length {
        return Err(Misfit);
    }
    Ok((0..length).filter(|at| here[*at] != there[*at]).collect())
}

/// The bucket at some place of an answer for these branches.
fn numbered(branches: &[u8], at: usize) -> u16 {
    let branch = usize::from(branches[at / BUCKETS_OF_BRANCH]);
    (branch * BUCKETS_OF_BRANCH + at % BUCKETS_OF_BRANCH) as u16
}

fn differences(here: RowList, there: RowList) -> BTreeMap<Key, Difference> {
    let mut all: BTreeMap<Key, Difference> = BTreeMap::new();
    for (key, version) in here.rows {
        all.entry(key).or_default().here = Some(version);
    }
    for (key, version) in there.rows {
        all.entry(key).or_default().there = Some(version);
    }
    let is_whole = |it: &Difference| it.here.is_some() && it.there.is_some();
    all.retain(|_, it| {
        it.here != it.there && (is_whole(it) || !planted(Planted::AbsentRowsOverlooked))
    });
    all
}

/// The key up to which both lists have all rows; `None` when they have all to the end.
fn both_reach(here: &RowList, there: &RowList) -> Option<Key> {
    here.reached.iter().chain(&there.reached).min().cloned()
}

/// After how long a pair that could not be compared is tried again.
const RETRY: Duration = Duration::from_secs(5);

/// A partition, and another replica of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pair {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) partition: PartitionId,
    pub(crate) peer: NodeId,
}

/// When a pair is to be compared, and whether before others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Due {
    urgent: bool,
    at: Moment,
}

/// When pairs are to be compared.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// `None` when pairs are compared on demand only.
    interval: Option<Duration>,
    own: NodeId,
    pairs: BTreeMap<Pair, Due>,
    /// Pairs in the order in which they come: the urgent ones, then the others.
    queues: [BTreeSet<(Moment, Pair)>; 2],
    /// Until then only urgent pairs are compared.
    rests_until: Moment,
    /// The rest that each of the last comparisons has cost.
    rest_each: Duration,
}

impl Schedule {
    /// Nothing is to be compared yet; later each pair whose peer has a higher id than `own` once
    /// an `interval`, if there is one.
    pub(crate) fn new(own: NodeId, interval: Option<Duration>) -> Schedule {
        let (pairs, queues, rests_until, rest_each) = Default::default();
        Schedule { interval, own, pairs, queues, rests_until, rest_each }
    }

    /// These are the pairs that there are. New ones come one after another in the course of an
    /// interval, so that a node that starts does not compare everything at once.
    pub(crate) fn set_pairs(&mut self, pairs: &BTreeSet<Pair>, now: Moment) {
        let gone: Vec<Pair> =
            self.pairs.keys().filter(|pair| !pairs.contains(pair)).copied().collect();
        gone.into_iter().for_each(|pair| self.remove(pair));
        let fresh: Vec<Pair> =
            pairs.iter().filter(|pair| !self.pairs.contains_key(pair)).copied().collect();
        let count = fresh.len() as u128;
        for (number, pair) in fresh.into_iter().enumerate() {
            let share = |interval: Duration| {
                let nanos = interval.as_nanos() * (number as u128 + 1) / count;
                now + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
            };
            let at = self.turns(pair).map_or(NEVER, share);
            self.insert(pair, Due { urgent: false, at });
        }
    }

    /// Goes on with another interval. Pairs that are not urgent are spread over it anew.
    pub(crate) fn set_interval(&mut self, interval: Option<Duration>, now: Moment) {
        if std::mem::replace(&mut self.interval, interval) != interval {
            let pairs = self.pairs.keys().copied().collect();
            self.pairs.retain(|_, due| due.urgent);
            self.queues[1].clear();
            self.set_pairs(&pairs, now);
        }
    }

    /// Pairs that `wanted` says come first, now; returns them.
    pub(crate) fn hurry(&mut self, wanted: impl Fn(&Pair) -> bool, now: Moment) -> Vec<Pair> {
        let chosen: Vec<Pair> = self.pairs.keys().filter(|pair| wanted(pair)).copied().collect();
        for pair in &chosen {
            self.insert(*pair, Due { urgent: true, at: now });
        }
        chosen
    }

    /// The pairs to be compared now, at most `most`: the urgent ones first.
    pub(crate) fn due(&self, most: usize, now: Moment) -> Vec<Pair> {
        let is_due = |(at, _): &&(Moment, Pair)| *at <= now;
        let [urgent, others] = self.queues.each_ref().map(|queue| queue.iter().take_while(is_due));
        let fitting = BURST.as_millis() / self.rest_each.as_millis().max(1);
        let others = others.take(if self.is_resting(now) { 0 } else { fitting.max(1) as usize });
        urgent.chain(others).map(|(_, pair)| *pair).take(most).collect()
    }

    /// Notes that so many comparisons, which began at that time, have read the rows that the
    /// node's rate allows in `cost`.
    pub(crate) fn on_read(&mut self, comparisons: usize, began: Moment, cost: Duration) {
        self.rests_until = began + cost;
        self.rest_each = cost / comparisons.max(1) as u32;
    }

    pub(crate) fn is_resting(&self, now: Moment) -> bool {
        now < self.rests_until
    }

    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        let firsts = self.queues.iter().filter_map(BTreeSet::first);
        firsts.map(|(at, _)| *at).min().filter(|at| *at < NEVER)
    }

    /// A pair was compared; it comes again an interval later, unless it is gone.
    pub(crate) fn on_compared(&mut self, pair: Pair, now: Moment) {
        if self.pairs.contains_key(&pair) {
            let at = self.turns(pair).map_or(NEVER, |interval| now + interval);
            self.insert(pair, Due { urgent: false, at });
        }
    }

    pub(crate) fn on_failed(&mut self, pair: Pair, now: Moment) {
        let Some(due) = self.pairs.get(&pair).copied() else { return };
        let retry = self.interval.map_or(RETRY, |interval| interval.min(RETRY));
        self.insert(pair, Due { at: now + retry, ..due });
    }

    pub(crate) fn len(&self) -> usize {
        self.pairs.len()
    }

    /// How many pairs come before their turn.
    pub(crate) fn urgent(&self) -> usize {
        self.queues[0].len()
    }

    /// How often a pair has its turn here.
    fn turns(&self, pair: Pair) -> Option<Duration> {
        self.interval.filter(|_| self.own < pair.peer)
    }

    fn insert(&mut self, pair: Pair, due: Due) {
        self.remove(pair);
        self.pairs.insert(pair, due);
        self.queues[usize::from(!due.urgent)].insert((due.at, pair));
    }

    fn remove(&mut self, pair: Pair) {
        if let Some(due) = self.pairs.remove(&pair) {
            self.queues[usize::from(!due.urgent)].remove(&(due.at, pair));
        }
    }
}

/// Comparisons that run at once cost about this much rest at most.
const BURST: Duration = Duration::from_secs(8);

const NEVER: Moment = Moment(u64::MAX);

#[cfg(test)]
mod schedule_tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(60);

    fn pair(partition: u16) -> Pair {
        let keyspace = KeyspaceId::DEFAULT;
        Pair { keyspace, partition: PartitionId(partition), peer: NodeId(5) }
    }

    fn seconds(seconds: u64) -> Moment {
        Moment(seconds * 1_000_000)
    }

    fn next(schedule: &Schedule, now: Moment) -> Option<Pair> {
        schedule.due(1, now).first().copied()
    }

    fn schedule(pairs: u16, interval: Option<Duration>) -> Schedule {
        let mut schedule = Schedule::new(NodeId(4), interval);
        schedule.set_pairs(&(0..pairs).map(pair).collect(), seconds(0));
        schedule
    }

    #[test]
    fn another_interval_holds_at_once_and_leaves_urgent_pairs_due() {
        let mut schedule = schedule(3, Some(INTERVAL));
        schedule.hurry(|it| *it == pair(2), seconds(0));
        schedule.set_interval(None, seconds(1));
        assert_eq!(schedule.due(3, seconds(1000)), [pair(2)]);
        schedule.set_interval(Some(Duration::from_secs(2)), seconds(10));
        assert_eq!(schedule.due(3, seconds(11)), [pair(2), pair(0)]);
    }

    #[test]
    fn new_pairs_are_spread_over_an_interval_and_come_again() {
        let mut schedule = schedule(3, Some(INTERVAL));
        let mut order = Vec::new();
        for _ in 0..6 {
            let at = schedule.next_deadline().expect("something is due some day");
            let due = next(&schedule, at).expect("it is due");
            order.push((at.0 / 1_000_000, due.partition.0));
            schedule.on_compared(due, at);
        }
        assert_eq!(order, [(20, 0), (40, 1), (60, 2), (80, 0), (100, 1), (120, 2)]);
    }

    #[test]
    fn those_that_are_due_come_together_the_urgent_ones_first() {
        let mut schedule = schedule(4, Some(INTERVAL));
        schedule.hurry(|it| it.partition.0 == 3, seconds(30));
        assert_eq!(schedule.due(9, seconds(30)), [pair(3), pair(0), pair(1)]);
        assert_eq!(schedule.due(2, seconds(30)), [pair(3), pair(0)]);
    }

    #[test]
    fn what_is_urgent_comes_first_and_only_once() {
        let mut schedule = schedule(3, Some(INTERVAL));
        assert_eq!(schedule.hurry(|it| it.partition.0 == 2, seconds(20)), [pair(2)]);
        assert_eq!((next(&schedule, seconds(20)), schedule.urgent()), (Some(pair(2)), 1));
        schedule.on_compared(pair(2), seconds(20));
        assert_eq!((next(&schedule, seconds(20)), schedule.urgent()), (Some(pair(0)), 0));
    }

    #[test]
    fn what_fails_stays_urgent_and_holds_nobody_up() {
        let mut schedule = schedule(3, Some(INTERVAL));
        schedule.hurry(|it| it.partition.0 == 2, seconds(20));
        schedule.on_failed(pair(2), seconds(20));
        assert_eq!(next(&schedule, seconds(20)), Some(pair(0)));
        assert_eq!(next(&schedule, seconds(25)), Some(pair(2)));
    }

    #[test]
    fn without_an_interval_only_what_is_asked_for_is_due() {
        let mut schedule = schedule(2, None);
        assert_eq!((next(&schedule, seconds(1_000_000)), schedule.next_deadline()), (None, None));
        schedule.hurry(|_| true, seconds(1));
        assert_eq!(schedule.next_deadline(), Some(seconds(1)));
        schedule.on_compared(pair(0), seconds(1));
        schedule.on_compared(pair(1), seconds(1));
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn the_other_side_begins_unless_it_is_urgent() {
        let mut schedule = Schedule::new(NodeId(6), Some(INTERVAL));
        schedule.set_pairs(&BTreeSet::from([pair(1)]), seconds(0));
        assert_eq!(schedule.next_deadline(), None);
        schedule.hurry(|_| true, seconds(1));
        assert_eq!(next(&schedule, seconds(1)), Some(pair(1)));
        schedule.on_compared(pair(1), seconds(1));
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn pairs_that_are_gone_do_not_come_back() {
        let mut schedule = schedule(2, Some(INTERVAL));
        schedule.set_pairs(&BTreeSet::from([pair(1)]), seconds(1));
        schedule.on_failed(pair(0), seconds(2));
        schedule.on_compared(pair(0), seconds(2));
        assert_eq!(schedule.len(), 1);
        assert_eq!(schedule.next_deadline(), Some(seconds(60)), "and the others keep their turn");
    }
}
