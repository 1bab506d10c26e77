//! The steps of clients, coordinators and replicas. These simplifications lose no illegal history:
//!
//! * Only the order of stamps matters, so a new one may take any place among the others.
//! * A version that was sent may reach any replica at any time. That stands for late requests, lost
//!   replies, hints and anti-entropy.
//! * A reply arrives at once or never. A later response would only allow more orders.
//! * A fetch asks its replicas at one instant. Their versions only grow, so a slower fetch decides
//!   like one at its start or its end.
//! * An attempt that ends before it sends anything, as `superseded` or otherwise, is not a step.
//! * Once a stamp is final, its attempts can only succeed, so one of them stands for all.
//! * A coordinator that chooses the version itself is a client with one write.

use super::register::{MAX_WRITES, Register, Value, Writes};

const REPLICAS: usize = 3;
const MAJORITY: usize = 2;
const MAX_STAMPS: usize = 2;
const MAX_ATTEMPTS: usize = 2;
const VERSIONS: usize = 1 + MAX_WRITES * MAX_STAMPS;

#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Each client makes its writes in this order.
    pub(super) writes: &'static [WriteBounds],
    /// How often some replica forgets which versions were the newest.
    pub(super) memory_losses: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WriteBounds {
    pub(super) client: u8,
    pub(super) stamps: u8,
    /// The number of consecutive attempts has no bound.
    pub(super) parallel_attempts: usize,
}

/// A condition of the rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    SupersededAckCounts,
    PrepareAsksOneReplica,
    CoordinatorIgnoresFetchedVersion,
    ReadSkipsRepair,
    RepairIgnoresNewerVersion,
    OneReplicaVouches,
    CopiesAreNotRemembered,
    ReplicaVouchesAfterForgetting,
    CoordinatorAcceptsLateVouching,
    FetchAfterSendingSupersedes,
    CoordinatorChangesStamp,
    NewStampDuringAttempt,
    NewStampAfterLostAttempt,
    OwnStampIgnoresAbandonedOne,
    PrepareIgnoresAbandonedStamp,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// A client takes a stamp, from its clock or from `PrepareWrite`.
    Stamp {
        write: usize,
        place: u8,
        is_fetched: bool,
    },
    /// A coordinator sends a stamp without a fetch, and collects ranks.
    Send {
        write: usize,
        attempt: usize,
    },
    /// A replica stores the version of such an attempt, and reports its rank.
    Rank {
        write: usize,
        attempt: usize,
        replica: usize,
    },
    /// Such an attempt times out, is inconclusive, or meets a ring change.
    Lose {
        write: usize,
        attempt: usize,
    },
    /// A coordinator sends a stamp that it, or `PrepareWrite`, has found to be the newest.
    SendFetched {
        write: usize,
    },
    /// A majority has acknowledged a fetched stamp.
    Succeed {
        write: usize,
    },
    Abandon {
        write: usize,
    },
    Copy {
        version: Version,
        replica: usize,
    },
    Forget {
        replica: usize,
    },
    /// Three seconds have passed since the replica forgot.
    VouchAgain {
        replica: usize,
    },
    Query {
        replica: usize,
    },
    Repair {
        replica: usize,
    },
}

/// Names one stamp of one write, or the initial version. [`State::places`] has the order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Version(u8);

impl Version {
    fn value(self) -> Value {
        usize::from(self.0).div_ceil(MAX_STAMPS)
    }

    fn bit(self) -> u8 {
        1 << self.0
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct State {
    replicas: [Replica; REPLICAS],
    writes: [Write; MAX_WRITES],
    /// The position of each version in the order of those that exist.
    places: [u8; VERSIONS],
    /// The set of versions that some coordinator has sent.
    sent: u8,
    /// The newest version that the current read has found.
    found: Version,
    memory_losses: u8,
    register: Register,
}

/// A replica, with all that coordinators know about it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Replica {
    newest: Version,
    /// The set of versions that were the newest on arrival.
    remembered: u8,
    has_just_forgotten: bool,
    links: [[Link; MAX_ATTEMPTS]; MAX_WRITES],
    has_answered_read: bool,
    /// Whether the current read counts this replica as having [`State::found`].
    holds_found: bool,
}

/// The state of one attempt at one replica.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Link {
    #[default]
    Waiting,
    /// The replica has forgotten since the attempt was sent.
    WaitingSinceForgetting,
    Newest,
    Vouched,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Write {
    progress: Progress,
    stamps: u8,
    is_fetched: bool,
    /// Whether the stamp was sent and is final: an attempt was lost, it is fetched, or it is the
    /// last within the bounds.
    keeps_stamp: bool,
    attempts: [Attempt; MAX_ATTEMPTS],
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Progress {
    #[default]
    Unfinished,
    Acknowledged,
    Abandoned,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Attempt {
    #[default]
    None,
    Sent,
    /// It was sent more than two seconds ago.
    Late,
}

impl State {
    pub(super) fn initial() -> State {
        State {
            replicas: Default::default(),
            writes: Default::default(),
            places: Default::default(),
            sent: 0,
            found: Version::default(),
            memory_losses: 0,
            register: Register::new(),
        }
    }

    pub(super) fn is_legal(&self) -> bool {
        self.register.is_legal()
    }

    /// Removes what no later step depends on, including the order of the replicas.
    pub(super) fn normalized(mut self) -> State {
        let unfinished = (0..MAX_WRITES).filter(|write| {
            let Write { progress, stamps, is_fetched, .. } = self.writes[*write];
            progress == Progress::Unfinished && stamps > 0 && !is_fetched
        });
        let oldest = self.stored_places()[0];
        let readable = (1..VERSIONS as u8).map(Version).filter(|it| self.place(*it) >= oldest);
        let ranked = unfinished.map(|write| self.stamp(write)).chain(readable).chain([self.found]);
        let ranked = ranked.fold(0, |set, version| set | version.bit());
        let may_restamp = self.writes.iter().any(|it| {
            it.progress == Progress::Unfinished && !it.keeps_stamp && it.stamps < MAX_STAMPS as u8
        });
        for replica in &mut self.replicas {
            replica.remembered &= ranked;
            replica.has_just_forgotten &= may_restamp;
        }
        self.replicas.sort_unstable();
        self
    }

    fn place(&self, version: Version) -> u8 {
        self.places[usize::from(version.0)]
    }

    /// Returns the latest stamp of a write that has started.
    fn stamp(&self, write: usize) -> Version {
        Version((write * MAX_STAMPS) as u8 + self.writes[write].stamps)
    }

    /// Returns the places of the replicas' versions, lowest first.
    fn stored_places(&self) -> [u8; REPLICAS] {
        let mut places = self.replicas.map(|replica| self.place(replica.newest));
        places.sort_unstable();
        places
    }

    fn count(&self, is_counted: impl Fn(&Replica) -> bool) -> usize {
        self.replicas.iter().filter(|replica| is_counted(replica)).count()
    }

    /// Stores a version, and returns whether the replica reports it as the newest.
    fn store(&mut self, replica: usize, version: Version) -> bool {
        let is_newest = self.place(version) >= self.place(self.replicas[replica].newest);
        let replica = &mut self.replicas[replica];
        if is_newest {
            replica.newest = version;
            replica.remembered |= version.bit();
        }
        replica.remembered & version.bit() != 0
    }

    fn end_attempt(&mut self, write: usize, attempt: usize) {
        self.writes[write].attempts[attempt] = Attempt::None;
        self.replicas.iter_mut().for_each(|replica| replica.links[write][attempt] = Link::Waiting);
    }

    fn end_attempts(&mut self, write: usize) {
        (0..MAX_ATTEMPTS).for_each(|attempt| self.end_attempt(write, attempt));
    }

    fn end_write(&mut self, write: usize, progress: Progress) {
        self.end_attempts(write);
        let stamps = self.writes[write].stamps;
        self.writes[write] = Write { progress, stamps, ..Write::default() };
        if progress == Progress::Acknowledged {
            self.register.acknowledge_write(write);
        }
    }

    /// Reports the version of a replica to the current read.
    fn report_to_read(&mut self, replica: usize, version: Version) {
        if self.place(version) > self.place(self.found) {
            self.found = version;
            self.replicas.iter_mut().for_each(|replica| replica.holds_found = false);
        }
        self.replicas[replica].holds_found |= version == self.found;
    }
}

#[derive(Clone, Copy)]
pub(super) struct Model {
    pub(super) bounds: Bounds,
    pub(super) bug: Option<Bug>,
}

impl Model {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn earlier_writes_of_client(&self, write: usize) -> impl Iterator<Item = usize> {
        let writes = self.bounds.writes;
        (0..write).filter(move |earlier| writes[*earlier].client == writes[write].client)
    }

    pub(super) fn enabled_steps(&self, state: &State) -> Vec<Step> {
        let mut steps = Vec::with_capacity(32);
        for write in 0..self.bounds.writes.len() {
            if self.may_take_stamp(state, write) {
                self.add_stamps(state, write, &mut steps);
            }
            let Write { progress, stamps, .. } = state.writes[write];
            if progress == Progress::Unfinished && stamps > 0 {
                self.add_attempt_steps(state, write, &mut steps);
            }
        }
        let has_read_quorum = state.count(|replica| replica.has_answered_read) >= MAJORITY;
        for (replica, stored) in state.replicas.iter().enumerate() {
            let sent = (1..VERSIONS as u8).map(Version).filter(|it| state.sent & it.bit() != 0);
            let newer = sent.filter(|it| state.place(*it) > state.place(stored.newest));
            steps.extend(newer.map(|version| Step::Copy { version, replica }));
            if state.memory_losses < self.bounds.memory_losses && stored.remembered != 0 {
                steps.push(Step::Forget { replica });
            }
            if stored.has_just_forgotten {
                steps.push(Step::VouchAgain { replica });
            }
            if !stored.has_answered_read {
                steps.push(Step::Query { replica });
            } else if has_read_quorum && !stored.holds_found {
                steps.push(Step::Repair { replica });
            }
        }
        steps
    }

    fn may_take_stamp(&self, state: &State, write: usize) -> bool {
        let Write { progress, stamps, keeps_stamp, attempts, .. } = state.writes[write];
        let has_ended = |earlier: usize| state.writes[earlier].progress != Progress::Unfinished;
        let is_in_flight = attempts != [Attempt::None; MAX_ATTEMPTS];
        stamps < self.bounds.writes[write].stamps
            && self.earlier_writes_of_client(write).all(has_ended)
            && (!is_in_flight || self.has(Bug::NewStampDuringAttempt))
            && (!keeps_stamp || self.has(Bug::NewStampAfterLostAttempt))
            && (progress == Progress::Unfinished
                || (progress == Progress::Abandoned && self.has(Bug::CoordinatorChangesStamp)))
    }

    fn add_stamps(&self, state: &State, write: usize, steps: &mut Vec<Step>) {
        let abandoned = self
            .earlier_writes_of_client(write)
            .filter(|earlier| state.writes[*earlier].progress == Progress::Abandoned);
        let floor = abandoned.map(|earlier| state.place(state.stamp(earlier))).max().unwrap_or(0);
        let floor_unless = |bug| if self.has(bug) { 0 } else { floor };
        let asked = if self.has(Bug::PrepareAsksOneReplica) { 1 } else { MAJORITY };
        let fetched = state.stored_places()[asked - 1];
        let highest = state.places.into_iter().max().unwrap_or(0);
        for (is_fetched, above) in [
            (false, floor_unless(Bug::OwnStampIgnoresAbandonedOne)),
            (true, floor_unless(Bug::PrepareIgnoresAbandonedStamp).max(fetched)),
        ] {
            steps.extend((above + 1..=highest + 1).map(|place| Step::Stamp {
                write,
                place,
                is_fetched,
            }));
        }
    }

    fn add_attempt_steps(&self, state: &State, write: usize, steps: &mut Vec<Step>) {
        let Write { is_fetched, keeps_stamp, attempts, .. } = state.writes[write];
        let place = state.place(state.stamp(write));
        let stored = state.stored_places();
        let has_next = (write + 1..self.bounds.writes.len())
            .any(|later| self.earlier_writes_of_client(later).any(|earlier| earlier == write));
        if keeps_stamp && has_next {
            steps.push(Step::Abandon { write });
        }
        if is_fetched {
            // The other attempts can no longer succeed before this one.
            steps.push(Step::SendFetched { write });
            if stored[REPLICAS - MAJORITY] >= place && keeps_stamp {
                steps.push(Step::Succeed { write });
            }
            return;
        }
        if stored[MAJORITY - 1] <= place || self.has(Bug::CoordinatorIgnoresFetchedVersion) {
            steps.push(Step::SendFetched { write });
        }
        for attempt in 0..self.bounds.writes[write].parallel_attempts {
            if attempts[attempt] == Attempt::None {
                if !keeps_stamp || attempts == [Attempt::None; MAX_ATTEMPTS] {
                    steps.push(Step::Send { write, attempt });
                }
                continue;
            }
            steps.push(Step::Lose { write, attempt });
            let waiting =
                (0..REPLICAS).filter(|at| state.replicas[*at].links[write][attempt] < Link::Newest);
            steps.extend(waiting.map(|replica| Step::Rank { write, attempt, replica }));
        }
    }

    pub(super) fn apply(&self, mut state: State, step: Step) -> State {
        match step {
            Step::Stamp { write, place, is_fetched } => {
                self.take_stamp(&mut state, write, place, is_fetched)
            }
            Step::Send { write, attempt } => {
                state.sent |= state.stamp(write).bit();
                let progress = &mut state.writes[write];
                progress.attempts[attempt] = Attempt::Sent;
                progress.keeps_stamp |= progress.stamps == self.bounds.writes[write].stamps;
            }
            Step::Rank { write, attempt, replica } => {
                self.rank(&mut state, write, attempt, replica)
            }
            Step::Lose { write, attempt } => {
                state.end_attempt(write, attempt);
                let has_newer =
                    state.stored_places()[REPLICAS - 1] > state.place(state.stamp(write));
                state.writes[write].keeps_stamp |=
                    !(has_newer && self.has(Bug::FetchAfterSendingSupersedes));
            }
            Step::SendFetched { write } => {
                state.sent |= state.stamp(write).bit();
                state.end_attempts(write);
                state.writes[write].is_fetched = true;
                state.writes[write].keeps_stamp = true;
            }
            Step::Succeed { write } => state.end_write(write, Progress::Acknowledged),
            Step::Abandon { write } => state.end_write(write, Progress::Abandoned),
            Step::Copy { version, replica } => {
                state.store(replica, version);
                if self.has(Bug::CopiesAreNotRemembered) {
                    state.replicas[replica].remembered &= !version.bit();
                }
            }
            Step::Forget { replica } => forget(&mut state, replica),
            Step::VouchAgain { replica } => vouch_again(&mut state, replica),
            Step::Query { replica } => {
                if state.count(|replica| replica.has_answered_read) == 0 {
                    state.register.start_read();
                }
                state.replicas[replica].has_answered_read = true;
                state.report_to_read(replica, state.replicas[replica].newest);
                self.finish_read_if_decided(&mut state);
            }
            Step::Repair { replica } => {
                let found = state.found;
                let counts =
                    state.store(replica, found) || self.has(Bug::RepairIgnoresNewerVersion);
                let reported = if counts { found } else { state.replicas[replica].newest };
                state.report_to_read(replica, reported);
                self.finish_read_if_decided(&mut state);
            }
        }
        state
    }

    fn take_stamp(&self, state: &mut State, write: usize, place: u8, is_fetched: bool) {
        let Write { progress, stamps, .. } = state.writes[write];
        if stamps == 0 {
            let earlier: Writes = self.earlier_writes_of_client(write).map(|it| 1 << it).sum();
            state.register.start_write(write, earlier);
        }
        state.end_attempts(write);
        state.writes[write] =
            Write { progress, stamps: stamps + 1, is_fetched, ..Write::default() };
        state.places.iter_mut().filter(|other| **other >= place).for_each(|other| *other += 1);
        let stamp = state.stamp(write);
        state.places[usize::from(stamp.0)] = place;
        if progress == Progress::Abandoned {
            state.sent |= stamp.bit();
        }
    }

    fn rank(&self, state: &mut State, write: usize, attempt: usize, replica: usize) {
        let is_newest = state.store(replica, state.stamp(write));
        let Write { attempts, keeps_stamp, .. } = state.writes[write];
        let is_in_time =
            attempts[attempt] != Attempt::Late || self.has(Bug::CoordinatorAcceptsLateVouching);
        let replica = &mut state.replicas[replica];
        let vouches = !replica.has_just_forgotten || self.has(Bug::ReplicaVouchesAfterForgetting);
        if is_newest || self.has(Bug::SupersededAckCounts) {
            replica.links[write][attempt] = Link::Newest;
        } else if vouches && is_in_time && !keeps_stamp {
            replica.links[write][attempt] = Link::Vouched;
        }
        let replies = |link| state.count(|replica| replica.links[write][attempt] == link);
        let vouchers = if self.has(Bug::OneReplicaVouches) { 1 } else { MAJORITY };
        if replies(Link::Newest) >= MAJORITY {
            state.end_write(write, Progress::Acknowledged);
        } else if replies(Link::Vouched) >= vouchers {
            state.end_attempt(write, attempt);
        }
    }

    fn finish_read_if_decided(&self, state: &mut State) {
        let is_stored = state.count(|replica| replica.holds_found) >= MAJORITY;
        if state.count(|replica| replica.has_answered_read) >= MAJORITY
            && (is_stored || self.has(Bug::ReadSkipsRepair))
        {
            state.register.finish_read(std::mem::take(&mut state.found).value());
            for replica in &mut state.replicas {
                replica.has_answered_read = false;
                replica.holds_found = false;
            }
        }
    }
}

fn forget(state: &mut State, replica: usize) {
    state.memory_losses += 1;
    let replica = &mut state.replicas[replica];
    replica.remembered = 0;
    replica.has_just_forgotten = true;
    let undecided =
        |write: &Write| if write.keeps_stamp { Default::default() } else { write.attempts };
    let attempts = state.writes.iter().flat_map(undecided);
    for (link, attempt) in replica.links.as_flattened_mut().iter_mut().zip(attempts) {
        if attempt == Attempt::Sent && *link == Link::Waiting {
            *link = Link::WaitingSinceForgetting;
        }
    }
}

fn vouch_again(state: &mut State, replica: usize) {
    let replica = &mut state.replicas[replica];
    replica.has_just_forgotten = false;
    let attempts = state.writes.iter_mut().flat_map(|write| &mut write.attempts);
    for (link, attempt) in replica.links.as_flattened_mut().iter_mut().zip(attempts) {
        if *link == Link::WaitingSinceForgetting {
            *link = Link::Waiting;
            *attempt = Attempt::Late;
        }
    }
}
