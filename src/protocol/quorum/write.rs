//! One write: sends it to every primary, counts acknowledgements, keeps hints for the absent.
//!
//! Each primary has a *place* in the quorum. A place counts once: by its primary's own
//! acknowledgement or, in a sloppy quorum, by that of the fallback that holds its hint (DeCandia
//! et al., "Dynamo", 2007, section 4.6). The client is answered when `required` places count.
//! The machine then lives on until every node that it asked has replied, or the deadline.
//!
//! Hints never change the outcome: they wait until the write may exist, that is, until some node
//! has acknowledged it, was lost with it in flight, or is still silent at the deadline. So a
//! write that certainly failed leaves no hint that could bring it into existence later, and
//! every other write reaches its absent primaries in the end. A hint that is due by the time of
//! the answer comes out of [`WriteQuorum::poll`] before the answer does.
//!
//! A primary that refuses out of overload is never hinted: its hint would be more load.
//!
//! A replica may hold something newer than the write, which may have been acknowledged before this
//! write began, by a node whose clock was ahead. A majority of replicas for which the write was the
//! newest is proof that it supersedes every write that a majority had acknowledged before. So W
//! replicas must have the write, and of these it must have been the newest for a majority, or for
//! all where W is less. Where the proof is not to be had, the write ends as
//! [outranked](WriteError), and is to be made again with a stamp above what the replicas hold.
//!
//! No more than a majority is asked to prove it: what was the newest for one may have been read and
//! replaced since, and must not be made again on top of that.
//!
//! While the key's partition moves, the write goes to its present and to its coming owners, and
//! needs a quorum of each: whoever reads from either meets it.

mod place;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::place::{Place, Progress, StandIn};
use crate::protocol::kv::RequestError;
use crate::protocol::message::{Rank, Refusal};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::level::{Outcome, Primary, SecondOwners, majority};
use crate::protocol::quorum::timed_out;
use crate::types::{Moment, NodeId, Version};

pub use place::WriteEffect;

/// How long a write of which one replica holds something newer waits for others that may yet take
/// it as the newest. They were asked in the same moment, so that most have answered by then.
pub const RANKING_TIME: Duration = Duration::from_millis(20);

/// The parameters of one write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSetup {
    /// The first N nodes of the preference list, each once; then coming owners that are not among
    /// them.
    pub primaries: Vec<Primary>,
    /// Reachable nodes beyond the first N, in preference order, each once; used only if `sloppy`.
    pub fallbacks: Vec<NodeId>,
    /// W; at least 1.
    pub required: u32,
    /// The owners-to-be, while the partition moves.
    pub coming: Option<SecondOwners>,
    /// Whether fallbacks may count.
    pub sloppy: bool,
    /// When the client stops waiting.
    pub deadline: Moment,
}

/// Which guarantee held when the client was answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSuccess {
    /// Nodes whose acknowledgements counted, one per place.
    pub acknowledged: Vec<NodeId>,
    /// Primaries whose hint this node was told to keep, or an acknowledging fallback keeps.
    pub hinted: Vec<NodeId>,
    /// Fallbacks among `acknowledged`.
    pub fallbacks: Vec<NodeId>,
}

/// The error of a write. Where that is outranked, as so many replicas hold something newer that it
/// does not stand, the newest version that one told of: with a later stamp it would stand.
pub type WriteError = (RequestError, Option<Version>);

/// The decisions of one write.
#[derive(Clone, Debug, Default)]
pub struct WriteQuorum {
    /// Its fallbacks are those that stand in for nobody yet.
    setup: WriteSetup,
    places: Vec<Place>,
    /// That of the present owners, then that of the coming ones, if there are any.
    tallies: [Tally; 2],
    refusals: Vec<(NodeId, Refusal)>,
    /// The newest version that outranks the write, and until when it may yet stand all the same.
    outranked: Option<(Version, Moment)>,
    /// Whether some node may have applied the write. Never becomes false again.
    may_exist: bool,
    decided: bool,
    answer: Option<Result<WriteSuccess, WriteError>>,
    /// Whether the deadline has passed.
    over: bool,
}

impl WriteQuorum {
    /// Begins a write; poll it at once. If too few nodes can be reached, its only effect is the
    /// answer that says so.
    pub fn new(setup: WriteSetup, now: Moment) -> Self {
        let mut write = WriteQuorum {
            places: setup.primaries.iter().map(Place::new).collect(),
            tallies: Tally::both(&setup),
            setup,
            ..WriteQuorum::default()
        };
        let out_of_reach = write.tallies.into_iter().find(|it| write.reachable(it) < it.required);
        if let Some(tally) = out_of_reach {
            let required = tally.required as u32;
            let reachable = write.reachable(&tally) as u32;
            write.places.clear();
            write.decide(Err((RequestError::QuorumUnavailable { required, reachable }, None)));
        } else {
            write.cover_unreachable();
            write.advance(now);
        }
        write
    }

    /// The node has the write durably; as a fallback, it has it as a hint.
    pub fn on_ack(&mut self, from: NodeId, rank: Rank, now: Moment) {
        let mut is_owed = false;
        for place in &mut self.places {
            is_owed |= place.acknowledge(from, rank == Rank::Newest);
        }
        self.may_exist |= is_owed;
        match rank {
            Rank::Below(newer) if is_owed => {
                let until = self.outranked.map_or(now + RANKING_TIME, |(_, until)| until);
                let newest = self.outranked.map_or(newer, |(before, _)| before.max(newer));
                self.outranked = Some((newest, until));
            }
            Rank::Unknown if is_owed => self.refusals.push((from, Refusal::NotServing)),
            _ => {}
        }
        self.advance(now);
    }

    /// The node did not acknowledge the write; it certainly did not apply it, unless the refusal
    /// leaves doubt.
    pub fn on_refusal(&mut self, from: NodeId, refusal: Refusal, now: Moment) {
        if let Some((index, is_primary)) = self.end(from) {
            self.refusals.push((from, refusal));
            self.may_exist |= refusal.leaves_doubt();
            if is_primary && is_never_hinted(refusal) {
                self.places[index].stand_in = StandIn::Waived;
            } else {
                self.cover(index);
            }
        }
        self.advance(now);
    }

    /// The transport certainly did not send the write to the node.
    pub fn on_unsent(&mut self, to: NodeId, now: Moment) {
        self.end_and_cover(to);
        self.advance(now);
    }

    /// The stream to the node ended while the write was in flight; it may have arrived.
    pub fn on_lost(&mut self, peer: NodeId, now: Moment) {
        self.may_exist |= self.end_and_cover(peer);
        self.advance(now);
    }

    /// Time has passed.
    pub fn on_tick(&mut self, now: Moment) {
        self.advance(now);
    }

    /// Returns the next action. Call it until `None`, after each event and after `new`.
    pub fn poll(&mut self) -> Option<WriteEffect> {
        if let Some(effect) = self.places.iter_mut().find_map(Place::poll_send) {
            return Some(effect);
        }
        if self.may_exist
            && let Some(effect) = self.places.iter_mut().find_map(Place::poll_hint)
        {
            return Some(effect);
        }
        self.answer.take().map(WriteEffect::Answer)
    }

    /// When `on_tick` is next needed.
    pub fn next_deadline(&self) -> Option<Moment> {
        let ranked = self.outranked.filter(|_| !self.decided).map(|(_, until)| until);
        let next = ranked.map_or(self.setup.deadline, |until| until.min(self.setup.deadline));
        (!self.over && !self.is_done()).then_some(next)
    }

    /// True once no further event can matter: drop the machine.
    pub fn is_done(&self) -> bool {
        self.decided
            && self.answer.is_none()
            && (self.over || !self.places.iter().any(Place::is_in_flight))
            && !self.places.iter().any(Place::is_send_due)
            && !(self.may_exist && self.places.iter().any(Place::is_hint_due))
    }
}

/// How many of which places a quorum takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    required: usize,
    /// For how many of them the write has to be the newest. Present owners have all that was
    /// acknowledged, and show it; coming ones take rows over meanwhile, and cannot.
    newest: usize,
    /// A bit for each place that counts.
    places: u64,
}

impl Tally {
    fn both(setup: &WriteSetup) -> [Tally; 2] {
        let required = (setup.required as usize).max(1);
        let Some(coming) = &setup.coming else {
            let replicas = setup.primaries.len();
            return [Tally::present(required, replicas, u64::MAX), Tally::coming(0, 0)];
        };
        let all = setup.primaries.iter().enumerate();
        let owned = all.filter(|(_, primary)| coming.owners.contains(&primary.node));
        let owned = owned.fold(0, |places, (at, _)| places | bit(at));
        let present = (0..coming.first).fold(0, |places, at| places | bit(at));
        if planted(Planted::QuorumsOfAMoveAdded) {
            let all = setup.primaries.len();
            return [Tally::present(required, all, present | owned), Tally::coming(0, 0)];
        }
        let to_come = (coming.required as usize).max(1);
        [Tally::present(required, coming.first, present), Tally::coming(to_come, owned)]
    }

    fn present(required: usize, replicas: usize, places: u64) -> Tally {
        let newest = required.min(majority(replicas as u32) as usize);
        let newest = if planted(Planted::OutrankedCounts) { 0 } else { newest };
        Tally { required, newest, places }
    }

    fn coming(required: usize, places: u64) -> Tally {
        Tally { required, newest: 0, places }
    }

    /// Whether a place among its own has what this quorum wants.
    fn takes(&self, place: &Place) -> bool {
        let may_be_older = self.newest < self.required;
        place.counted().is_some() || (may_be_older && place.own == Progress::Outranked)
    }

    fn counts(&self, place: usize) -> bool {
        self.places & bit(place) != 0
    }
}

/// Two times the largest N is well below 64.
fn bit(place: usize) -> u64 {
    1u64.checked_shl(place as u32).unwrap_or(0)
}

impl WriteQuorum {
    fn reachable(&self, tally: &Tally) -> usize {
        let primaries = self.count(tally, |place| place.own == Progress::Due);
        let absent = self.count(tally, |_| true) - primaries;
        primaries + if self.setup.sloppy { absent.min(self.setup.fallbacks.len()) } else { 0 }
    }

    /// Places of a quorum's owners that are so.
    fn count(&self, tally: &Tally, is_so: impl Fn(&Place) -> bool) -> usize {
        let counted = self.places.iter().enumerate();
        counted.filter(|(at, place)| tally.counts(*at) && is_so(place)).count()
    }

    fn cover_unreachable(&mut self) {
        for index in 0..self.places.len() {
            if self.places[index].own == Progress::Unasked {
                self.cover(index);
            }
        }
    }

    /// Has a fallback stand in for the primary, or else a hint on this node. Once the client has
    /// its answer a fallback could no longer count, and a hint here is cheaper.
    fn cover(&mut self, index: usize) {
        let more = self.setup.sloppy && !self.decided && !self.setup.fallbacks.is_empty();
        self.places[index].stand_in = match more {
            true => StandIn::Due(self.setup.fallbacks.remove(0)),
            false => StandIn::HintDue,
        };
    }

    /// Expects no reply any more of a node: the place that it owed one for, and whether that is its
    /// own.
    fn end(&mut self, node: NodeId) -> Option<(usize, bool)> {
        let mut places = self.places.iter_mut().enumerate();
        places.find_map(|(index, place)| Some((index, place.end(node)?)))
    }

    /// Expects no more of the node; false if nothing was expected.
    fn end_and_cover(&mut self, node: NodeId) -> bool {
        let Some((index, _)) = self.end(node) else { return false };
        self.cover(index);
        true
    }

    fn advance(&mut self, now: Moment) {
        if !self.decided {
            let open = |tally: &Tally| self.count(tally, Place::is_open);
            let short = |tally: &Tally| !self.is_reached(tally, open(tally));
            if let Some(tally) = self.tallies.into_iter().find(short) {
                self.fail(&tally);
            } else if self.tallies.iter().all(|it| self.is_reached(it, 0)) {
                self.decide(Ok(self.success()));
            } else if self.outranked.is_some_and(|(_, until)| now >= until) && self.would_stand() {
                self.fail(&self.tallies[0].clone());
            }
        }
        if now >= self.setup.deadline && !self.over {
            self.expire();
        }
    }

    /// Whether a quorum is complete once so many more places count.
    fn is_reached(&self, tally: &Tally, more: usize) -> bool {
        let newest = self.count(tally, |place| place.counted().is_some());
        self.received(tally) + more >= tally.required && newest + more >= tally.newest
    }

    fn received(&self, tally: &Tally) -> usize {
        self.count(tally, |place| tally.takes(place))
    }

    /// Whether enough replicas have the write, if only it were newer.
    fn would_stand(&self) -> bool {
        let present = &self.tallies[0];
        let has_it = |place: &Place| present.takes(place) || place.own == Progress::Outranked;
        self.count(present, has_it) >= present.required
    }

    /// The quorum that is furthest from being reached.
    fn furthest(&self) -> Tally {
        let [present, coming] = self.tallies;
        let missing = |it: &Tally| it.required.saturating_sub(self.received(it));
        if missing(&coming) > missing(&present) { coming } else { present }
    }

    fn decide(&mut self, answer: Result<WriteSuccess, WriteError>) {
        self.decided = true;
        self.answer = Some(answer);
    }

    fn success(&self) -> WriteSuccess {
        let mut success = WriteSuccess {
            acknowledged: Vec::with_capacity(self.places.len()),
            ..WriteSuccess::default()
        };
        for (at, place) in self.places.iter().enumerate() {
            if self.tallies.iter().any(|tally| tally.counts(at) && tally.takes(place)) {
                let node = place.counted().unwrap_or(place.primary);
                success.acknowledged.push(node);
                if node != place.primary {
                    success.fallbacks.push(node);
                }
            }
            if place.is_hinted() {
                success.hinted.push(place.primary);
            }
        }
        success
    }

    fn fail(&mut self, tally: &Tally) {
        for place in &mut self.places {
            place.cancel_due();
        }
        let in_flight = self.places.iter().any(Place::is_in_flight);
        let required = tally.required as u32;
        let received = self.received(tally) as u32;
        self.decide(Err(match self.outranked {
            Some((newer, _)) if tally.newest > 0 => {
                (timed_out((required, received), Outcome::Unknown), Some(newer))
            }
            _ => {
                let outcome = outcome(self.may_exist || in_flight);
                let refusals = self.refusals.clone();
                (RequestError::QuorumFailed { required, received, refusals, outcome }, None)
            }
        }));
    }

    /// Gives the silent up: each may have applied the write, and each is hinted.
    fn expire(&mut self) {
        self.over = true;
        self.may_exist |= self.places.iter().any(Place::is_in_flight);
        for place in &mut self.places {
            place.give_up();
        }
        if !self.decided {
            let tally = self.furthest();
            let progress = (tally.required as u32, self.received(&tally) as u32);
            self.decide(Err((timed_out(progress, outcome(self.may_exist)), None)));
        }
    }
}

fn outcome(may_exist: bool) -> Outcome {
    if may_exist { Outcome::Unknown } else { Outcome::Failed }
}

/// Refusals after which the primary gets no hint: it has too much to do already (scylladb#7976
/// among others), or the write itself is too far ahead for it, or has nowhere to go any more.
fn is_never_hinted(refusal: Refusal) -> bool {
    use Refusal::{ClockOffset, Expired, KeyspaceDropped, Overloaded};
    matches!(refusal, Overloaded | Expired | ClockOffset | KeyspaceDropped)
}
