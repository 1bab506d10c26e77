//! One read: asks as many replicas as must answer, merges what they hold, mends the stale.
//!
//! The first replica asked sends its value, the others only versions. The answer is the newest
//! record that any replica reported, never an older one: if only its version is known, its value
//! is fetched from a replica that holds it. A replica that refuses, is lost, or keeps silent for
//! `hedge_after` is made up for by the next one on the list.
//!
//! With `blocking_repair` the answer waits until `required` replicas have had the record as the
//! newest of its key, so that no later quorum read can go back in time, and no writer finds at a
//! majority that its write was late and makes it anew. A replica that has something newer by the
//! time of its repair says so, and that becomes the answer. Without `blocking_repair`, stale
//! replicas are repaired behind the answer. Either way the machine lives on after the answer until
//! every replica that it asked has replied, or the deadline, and repairs those that reply late.
//!
//! While the key's partition moves, a read at a majority also sees to it that the owners which do
//! not answer reads now, those to come or those that were, hold what it answers
//! ([`ReadSetup::alongside`]):
//! a write that was never acknowledged may have reached one of the two sets only, and once it was
//! read, reads that ask the other set must not miss it.
//!
//! A read may ask for a version at least ([`ReadSetup::at_least`]), and then begins as if some
//! replica had reported it: further replicas are asked, at ONE too, until one holds that version or
//! a newer one. Where all that can be asked have answered and none does, the read fails with
//! [`RequestError::ContextNotReached`] rather than answer with what is older.
//!
//! Caveat: a replica that refills after a loss (`Found::complete` is false) never counts, but what
//! it does hold is merged and, being durable, supports blocking repair like any other copy.

mod known;
#[cfg(test)]
mod properties;
mod replica;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::replica::{Heard, Part, Question, Repair, Replica};
use crate::protocol::kv::RequestError;
use crate::protocol::message::{Found, Holding, Rank, Refusal, Want};
use crate::protocol::quorum::level::{Outcome, Primary, SecondOwners};
use crate::protocol::quorum::timed_out;
use crate::protocol::version::dvv::Context;
use crate::types::{Merge, Moment, NodeId, Record, Version};

/// The parameters of one read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadSetup {
    /// The first N nodes of the preference list, each once, in the order in which they should be
    /// asked: nearest first; then owners `alongside` that are not among them.
    pub primaries: Vec<Primary>,
    /// R; at least 1.
    pub required: u32,
    /// How copies of the key become one: with siblings, the answer is the join of all that is
    /// heard, and whoever holds another row than that is stale.
    pub merge: Merge,
    /// The version that the reader has seen: the answer is that one or a newer one.
    pub at_least: Option<Version>,
    /// The context that the reader has seen: the answer knows of every write in it.
    pub seen: Option<Context>,
    /// Whether stale replicas are repaired before the answer, as far as `required` demands.
    pub blocking_repair: bool,
    /// Owners who take the writes of a partition that moves and do not answer this read, where
    /// later reads that ask them must find the answer; with `blocking_repair` only.
    pub alongside: Option<SecondOwners>,
    /// How long a replica may keep silent before another is asked as well; `None` for ever.
    pub hedge_after: Option<Duration>,
    /// When the client stops waiting.
    pub deadline: Moment,
}

/// The next action that the driver must take for a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadEffect {
    /// Ask a replica. A replica is never asked while it owes a reply to an earlier question.
    Ask {
        /// The replica.
        to: NodeId,
        /// How much of the record to ask for.
        want: Want,
    },
    /// Send a stale replica the newest record.
    Repair {
        /// The replica.
        to: NodeId,
        /// The newest record.
        record: Record,
        /// Whether the answer waits for it. A replica is never sent another awaited repair
        /// before it has replied to the one before; replies to the others need not be reported.
        awaited: bool,
    },
    /// Answer the client. Comes exactly once.
    Answer(Result<ReadSuccess, RequestError>),
}

/// The result of a successful read: the record, and the replicas that show which guarantee held.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadSuccess {
    /// The newest record; a tombstone is a record. `None` when no replica asked has one.
    pub record: Option<Record>,
    /// Replicas whose answers counted.
    pub answered: Vec<NodeId>,
    /// Replicas that acknowledged the record as a repair before the answer.
    pub repaired: Vec<NodeId>,
}

/// The decisions of one read.
#[derive(Clone, Debug, Default)]
pub struct ReadQuorum {
    /// Its `seen` stays until the merged record knows of every write in it.
    setup: ReadSetup,
    replicas: Vec<Replica>,
    /// How many of those that answer must, and of those alongside must hold the answer.
    required: [usize; 2],
    /// The newest version that any replica reported, or that is asked for. Never falls back.
    newest: Option<Version>,
    /// The newest record known with its value; older than `newest` while that is to be fetched.
    record: Option<Record>,
    /// Whether a counted replica has sent a value.
    value_counted: bool,
    refusals: Vec<(NodeId, Refusal)>,
    /// Whether a replica was lost while it owed a reply.
    any_lost: bool,
    decided: bool,
    answer: Option<Result<ReadSuccess, RequestError>>,
    /// Whether the deadline has passed.
    over: bool,
}

impl ReadQuorum {
    /// Begins a read; poll it at once. If too few replicas can be reached, its only effect is the
    /// answer that says so.
    pub fn new(setup: ReadSetup, now: Moment) -> Self {
        let alongside = setup.alongside.as_ref().map_or(0, |it| it.required.max(1) as usize);
        let mut read = ReadQuorum {
            replicas: replicas(&setup),
            required: [(setup.required as usize).max(1), alongside],
            newest: setup.at_least,
            setup,
            ..ReadQuorum::default()
        };
        let out_of_reach =
            Part::BOTH.into_iter().find(|part| !read.has(*part, Replica::is_unasked));
        if let Some(part) = out_of_reach {
            read.over = true;
            read.decide(Err(RequestError::QuorumUnavailable {
                required: read.required[part as usize] as u32,
                reachable: read.count(part, Replica::is_unasked) as u32,
            }));
        }
        read.advance(now);
        read
    }

    /// A replica answered a question.
    pub fn on_found(&mut self, from: NodeId, found: Found, now: Moment) {
        let replica = self.replicas.iter_mut().find(|r| r.node == from && r.takes_answers());
        if let Some(replica) = replica {
            replica.note(&found);
            if let Some(holding) = found.holding {
                self.value_counted |= found.complete && matches!(holding, Holding::Record(_));
                self.merge(holding);
            }
        }
        self.advance(now);
    }

    /// A replica refused a question.
    pub fn on_refusal(&mut self, from: NodeId, refusal: Refusal, now: Moment) {
        let replica = self.replicas.iter_mut().find(|r| r.node == from && r.owes_answer());
        if let Some(replica) = replica {
            replica.close_question();
            if refusal == Refusal::Corrupt {
                replica.mark_corrupt();
            }
            self.refusals.push((from, refusal));
        }
        self.advance(now);
    }

    /// The transport certainly did not send the replica its last question or repair.
    pub fn on_unsent(&mut self, to: NodeId, now: Moment) {
        self.give_up(to);
        self.advance(now);
    }

    /// The stream to the replica ended; what was in flight may have arrived.
    pub fn on_lost(&mut self, peer: NodeId, now: Moment) {
        self.any_lost |= self.give_up(peer);
        self.advance(now);
    }

    /// A replica has its awaited repair durably, and says how the record stands there. Report only
    /// replies to the latest repair.
    pub fn on_repaired(&mut self, from: NodeId, rank: Rank, now: Moment) {
        if let Some(replica) = self.replicas.iter_mut().find(|r| r.node == from)
            && let Some(held) = replica.note_repaired(rank)
            && !self.decided
        {
            self.newest = self.newest.max(Some(held));
        }
        self.advance(now);
    }

    /// A replica refused its awaited repair. Report only replies to the latest repair.
    pub fn on_repair_refused(&mut self, from: NodeId, refusal: Refusal, now: Moment) {
        let replica = self.replicas.iter_mut().find(|r| r.node == from);
        if replica.is_some_and(Replica::give_up_repair) {
            self.refusals.push((from, refusal));
        }
        self.advance(now);
    }

    /// Time has passed.
    pub fn on_tick(&mut self, now: Moment) {
        self.advance(now);
    }

    /// Returns the next action. Call it until `None`, after each event and after `new`.
    pub fn poll(&mut self) -> Option<ReadEffect> {
        if let Some((to, want)) = self.replicas.iter_mut().find_map(Replica::poll_question) {
            return Some(ReadEffect::Ask { to, want });
        }
        if !self.decided
            && let Some(repair) = self.poll_repair(true)
        {
            return Some(repair);
        }
        if let Some(answer) = self.answer.take() {
            return Some(ReadEffect::Answer(answer));
        }
        if self.decided { self.poll_repair(false) } else { None }
    }

    /// When `on_tick` is next needed: when a silent replica is hedged, or at the deadline.
    pub fn next_deadline(&self) -> Option<Moment> {
        if self.over || self.is_done() {
            return None;
        }
        let hedge_after = self.setup.hedge_after.filter(|_| !self.decided);
        let oldest = self.replicas.iter().filter_map(Replica::prompt_since).min();
        let hedge = hedge_after.zip(oldest).map(|(after, since)| since + after);
        Some(hedge.map_or(self.setup.deadline, |at| at.min(self.setup.deadline)))
    }

    /// Replicas that owe an answer, and when each was asked.
    pub fn awaited(&self) -> impl Iterator<Item = (NodeId, Moment)> {
        self.replicas.iter().filter_map(|replica| Some((replica.node, replica.asked_at()?)))
    }

    /// True once no further event can matter: drop the machine.
    pub fn is_done(&self) -> bool {
        self.decided
            && self.answer.is_none()
            && !self.replicas.iter().any(|r| r.is_question_due() || r.repair == Repair::Due)
            && (self.over || !self.replicas.iter().any(Replica::owes_answer))
    }
}

/// The kind of replica that the read asks next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wanted {
    With(Part),
    Any,
}

fn replicas(setup: &ReadSetup) -> Vec<Replica> {
    let parts = |at, node| match &setup.alongside {
        None => [true, false],
        Some(alongside) => [at < alongside.first, alongside.owners.contains(node)],
    };
    let primaries = setup.primaries.iter().enumerate();
    primaries.map(|(at, primary)| Replica::new(primary, parts(at, &primary.node))).collect()
}

impl ReadQuorum {
    fn advance(&mut self, now: Moment) {
        if self.over {
            return;
        }
        if let Some(hedge_after) = self.setup.hedge_after.filter(|_| !self.decided) {
            self.replicas.iter_mut().for_each(|replica| replica.mark_slow(now, hedge_after));
        }
        self.fetch_value(now);
        if !self.decided {
            while let Some(wanted) = self.wanted()
                && self.ask(wanted, now)
            {}
            self.settle();
        }
        self.plan_repairs();
        if now >= self.setup.deadline {
            self.expire();
        }
    }

    /// Asks a holder of the newest version for its value, if nothing else will bring it. Once the
    /// client has its answer the value serves only repairs.
    fn fetch_value(&mut self, now: Moment) {
        let wanted = !self.decided || self.replicas.iter().any(|replica| self.is_stale(replica));
        // Rows that are joined come with every answer.
        let wanted = wanted && !self.setup.merge.joins();
        if !self.lacks_value() || !wanted || self.is_value_coming() {
            return;
        }
        let newest = self.newest;
        let holders = self.replicas.iter_mut();
        let holders = holders.filter(|r| r.can_be_asked_again() && r.holds == newest);
        if let Some(holder) = holders.min_by_key(|holder| holder.shortfalls) {
            holder.question = Question::Due { want: Want::Value, since: now };
        }
    }

    /// The kind of replica to ask in addition; `None` if those asked so far are enough when all
    /// goes well. Replicas that are slow to answer are not relied on.
    fn wanted(&self) -> Option<Wanted> {
        let is_asked = |r: &Replica| r.heard == Heard::Nothing && r.prompt_want().is_some();
        if !self.has(Part::Answers, |r| r.is_counted() || is_asked(r)) {
            return Some(Wanted::With(Part::Answers));
        }
        if self.lacks_value() {
            return (!self.is_value_coming()).then_some(Wanted::Any);
        }
        let will_do = |part| self.has(part, |r| self.may_be_holder(r) || is_asked(r));
        let short = Part::BOTH.into_iter().find(|part| !will_do(*part));
        short.filter(|_| self.setup.blocking_repair).map(Wanted::With)
    }

    /// Whether it permits to answer with the newest record that these replicas hold it.
    fn is_supported_by(&self, is_holder: impl Fn(&Replica) -> bool) -> bool {
        !self.setup.blocking_repair
            || self.newest.is_none()
            || Part::BOTH.into_iter().all(|part| self.has(part, &is_holder))
    }

    fn is_supported(&self) -> bool {
        self.is_supported_by(|replica| self.is_holder(replica))
    }

    /// Asks a replica that is wanted; false if there is none left.
    fn ask(&mut self, wanted: Wanted, now: Moment) -> bool {
        let has_value = self.value_counted && !self.lacks_value();
        let spared = !self.setup.merge.joins() && (has_value || self.is_value_coming());
        let want = if spared { Want::Version } else { Want::Value };
        let mut unasked = self.replicas.iter_mut().filter(|replica| replica.is_unasked());
        let next = unasked.find(|replica| match wanted {
            Wanted::With(part) => replica.has(part),
            Wanted::Any => true,
        });
        if let Some(replica) = next {
            replica.question = Question::Due { want, since: now };
            return true;
        }
        false
    }

    /// Decides, if it is time: for an answer, or because an answer has become impossible.
    fn settle(&mut self) {
        let is_unheard = |r: &Replica| r.heard == Heard::Nothing && r.owes_answer();
        if !self.is_heard() {
            if !self.has(Part::Answers, |r| r.is_counted() || is_unheard(r)) {
                self.fail();
            }
        } else if self.lacks_value() {
            if !self.replicas.iter().any(Replica::owes_answer) {
                match self.behind() {
                    Some(behind) => self.decide(Err(behind)),
                    None => self.fail(),
                }
            }
        } else if self.is_supported() {
            self.decide(Ok(self.success()));
        } else if !self.is_supported_by(|r| self.may_be_holder(r) || is_unheard(r)) {
            self.fail();
        }
    }

    fn decide(&mut self, answer: Result<ReadSuccess, RequestError>) {
        self.decided = true;
        self.answer = Some(answer);
    }

    fn success(&self) -> ReadSuccess {
        ReadSuccess {
            record: self.newest_record().cloned(),
            answered: self.nodes(|replica| replica.has(Part::Answers) && replica.is_counted()),
            repaired: self.nodes(|replica| replica.repair == Repair::Done),
        }
    }

    fn fail(&mut self) {
        let heard_or_open = |r: &Replica| r.heard != Heard::Nothing || r.owes_answer();
        let any_effect = self.any_lost || self.replicas.iter().any(heard_or_open);
        let (required, received) = self.progress();
        let error = RequestError::QuorumFailed {
            required,
            received,
            refusals: self.refusals.clone(),
            outcome: if any_effect { Outcome::Unknown } else { Outcome::Failed },
        };
        self.cancel_unsent();
        self.decide(Err(error));
    }

    /// How many replicas are required, and have counted so far: answers, then holders of the
    /// record that was to be answered, then those alongside.
    fn progress(&self) -> (u32, u32) {
        let is_holder = |replica: &Replica| self.is_holder(replica);
        let [answers, alongside] = self.required;
        let (required, received) = if !self.is_heard() {
            (answers, self.counted())
        } else if self.has(Part::Answers, is_holder) && !self.has(Part::Alongside, is_holder) {
            (alongside, self.count(Part::Alongside, is_holder))
        } else {
            (answers, self.count(Part::Answers, is_holder).min(self.counted()))
        };
        (required as u32, received as u32)
    }

    /// Plans a repair of every stale replica: before the answer only if that is short of holders.
    fn plan_repairs(&mut self) {
        let short = self.is_heard() && !self.is_supported();
        if self.newest_record().is_none() || !(self.decided || short) {
            return;
        }
        let newest = self.newest;
        let decided = self.decided;
        for replica in &mut self.replicas {
            if replica.is_known() && replica.holds < newest {
                replica.plan_repair(newest, decided);
            }
        }
    }

    fn poll_repair(&mut self, awaited: bool) -> Option<ReadEffect> {
        let record = self.record.as_ref()?;
        let to = self.replicas.iter_mut().find_map(|r| r.poll_repair(record.version))?;
        Some(ReadEffect::Repair { to, record: record.clone(), awaited })
    }

    /// Expects no more of the replica; false if nothing was expected.
    fn give_up(&mut self, node: NodeId) -> bool {
        let Some(replica) = self.replicas.iter_mut().find(|r| r.node == node) else {
            return false;
        };
        let owed_answer = replica.owes_answer();
        replica.close_question();
        replica.give_up_repair() || owed_answer
    }

    fn cancel_unsent(&mut self) {
        for replica in &mut self.replicas {
            replica.cancel_unsent();
        }
    }

    fn expire(&mut self) {
        self.over = true;
        self.cancel_unsent();
        if !self.decided {
            self.decide(Err(timed_out(self.progress(), Outcome::Unknown)));
        }
    }
}
