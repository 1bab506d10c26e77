//! Clients of a strong keyspace: they remember what they saw, set on condition, send commands
//! again whose outcome they were not told, and some that they were told as well.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie::protocol::consistency::Consistency;
use coterie::protocol::group::command::{Action, Expect, SessionStamp, SetUpdate};
use coterie::protocol::kv::Operation;
use coterie::types::{ClientId, Expiry, Key};

use super::KEYSPACE;
use super::history::{Asked, Fate, StrongHistory, Told};
use super::keys::{Keys, Place};
use crate::asking::{Asking, RequestOptions};
use crate::cluster::{Cluster, PATIENCE, Session};
use crate::dice::Dice;
use crate::linearizability::appends;

/// How often a command is sent before its client gives it up.
const ATTEMPTS_MAX: usize = 6;

/// What the clients of a strong keyspace do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StrongWorkload {
    pub(crate) clients: usize,
    pub(crate) commands_per_client: usize,
    pub(crate) keys: Keys,
    pub(crate) think_ms_max: u64,
    /// How many writes bear a session, in a thousandth.
    pub(crate) sessions_per_mille: u64,
}

/// One client.
pub(crate) struct StrongClient {
    pub(crate) number: usize,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) history: Arc<StrongHistory>,
    pub(crate) dice: Dice,
    pub(crate) workload: StrongWorkload,
    /// For all places, which lie in several groups.
    pub(crate) session: Option<OwnSession>,
    pub(crate) seen: BTreeMap<Key, Option<Bytes>>,
}

/// A session as its client knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnSession {
    client: ClientId,
    next: u64,
}

impl StrongClient {
    /// Performs the client's share of the work.
    pub(crate) async fn run(mut self) {
        let places = self.workload.keys.places();
        for count in 0..self.workload.commands_per_client {
            let think = self.dice.between(0, self.workload.think_ms_max);
            self.cluster.agenda.sleep(Duration::from_millis(think)).await;
            let place = places[self.dice.index(places.len())].clone();
            match self.dice.between(0, 99) {
                0..55 => self.write(&place, count).await,
                _ if matches!(place, Place::Lease(_)) => self.see_end(&place).await,
                55..90 => self.read(&place, Consistency::Linearizable).await,
                90..93 => self.read(&place, Consistency::Lease).await,
                _ => {
                    let staleness_ms = self.dice.pick(&[100, 1000, 5000]);
                    let max_staleness = Duration::from_millis(staleness_ms);
                    self.read(&place, Consistency::Stale { max_staleness }).await;
                }
            }
        }
    }

    async fn read(&mut self, place: &Place, consistency: Consistency) {
        let keys = place.keys();
        let key = keys[self.dice.index(keys.len())].clone();
        let command = self.history.begin(self.number, None, Asked::Read(key.clone(), consistency));
        if let Some(Told::Read(value)) = self.send(command).await {
            self.seen.insert(key, value);
        }
    }

    /// Reads a value at one node after another, until it has ended and a little beyond.
    async fn see_end(&mut self, place: &Place) {
        const READS_MAX: usize = 12;
        const READS_BEYOND: usize = 3;
        let mut beyond = 0;
        for _ in 0..READS_MAX {
            self.read(place, Consistency::Linearizable).await;
            let is_gone = place.keys().iter().all(|key| self.seen.get(*key) == Some(&None));
            beyond += usize::from(is_gone);
            if beyond == READS_BEYOND {
                break;
            }
            let pause = Duration::from_millis(self.dice.between(1, 80));
            self.cluster.agenda.sleep(pause).await;
        }
    }

    async fn write(&mut self, place: &Place, count: usize) {
        let steps = self.steps(place, count);
        if !self.dice.chance(self.workload.sessions_per_mille) {
            let command = self.history.begin(self.number, None, Asked::Write(steps));
            self.send(command).await;
            return;
        }
        let fresh = OwnSession { client: ClientId(self.dice.next()), next: 1 };
        let session = *self.session.get_or_insert(fresh);
        let lag = self.dice.between(1, 3);
        let acknowledged = session.next.saturating_sub(lag);
        let OwnSession { client, next: sequence } = session;
        let stamp = SessionStamp { client, sequence, acknowledged, opens: true, request: None };
        let command = self.history.begin(self.number, Some(stamp), Asked::Write(steps));
        match self.pursue(command).await {
            Fate::Answered(..) => {
                self.session = Some(OwnSession { next: sequence + 1, ..session });
            }
            Fate::Nothing if !self.history.lost_its_session(command) => {}
            // Whether it happened is not known, so neither is which number comes next.
            Fate::Unknown | Fate::Nothing => self.session = None,
        }
    }

    /// Sends a command that its session tells from its repetition until its fate is known, and
    /// now and then once more, or to two nodes at once.
    async fn pursue(&mut self, command: usize) -> Fate {
        for _ in 0..ATTEMPTS_MAX {
            if self.dice.chance(100) {
                let one = self.attempt(command);
                let other = self.attempt(command);
                tokio::join!(one, other);
            } else {
                self.send(command).await;
            }
            if matches!(self.history.fate(command), Fate::Answered(..)) {
                break;
            }
            let pause = Duration::from_millis(self.dice.between(10, 500));
            self.cluster.agenda.sleep(pause).await;
        }
        if self.dice.chance(150) {
            self.send(command).await;
        }
        self.history.fate(command)
    }

    async fn send(&mut self, command: usize) -> Option<Told> {
        self.attempt(command).await
    }

    /// One attempt, on any node.
    fn attempt(&mut self, command: usize) -> impl Future<Output = Option<Told>> + Send + use<> {
        let machine = self.dice.index(self.cluster.shape.machines);
        let timeout = Duration::from_millis(self.dice.pick(&[300, 1000, 3000]));
        let cluster = self.cluster.clone();
        let history = self.history.clone();
        async move { ask(&cluster, &history, command, machine, timeout).await }
    }

    fn steps(&mut self, place: &Place, count: usize) -> Vec<(Key, Action)> {
        let unique = self.number as u64 * 1_000_000 + count as u64;
        let value = format!("c{}-{count}{}", self.number, self.cluster.mark()).into();
        match place {
            Place::List(key) => {
                // Clients of Redis send several commands at once, which become one transaction.
                let has_company = self.workload.keys.leases > 0;
                let together = if has_company { self.dice.between(1, 3) } else { 1 };
                let append = |number: u64| {
                    let element = appends::encoded(unique + number * 100_000_000);
                    (key.clone(), Action::Append(Bytes::from(element)))
                };
                (0..together).map(append).collect()
            }
            Place::Register(key) => {
                let mut dice = self.dice.fork(&format!("life {count}"));
                let ends = self.workload.keys.kinds && dice.chance(300);
                let action = match self.dice.between(0, 99) {
                    0..35 if ends => {
                        let life_ms = dice.pick(&[1, 200, 2000]);
                        let end = Action::SetEnd(Some(Expiry(life_ms)));
                        return vec![(key.clone(), Action::Put(value)), (key.clone(), end)];
                    }
                    0..35 => Action::Put(value),
                    35..45 => Action::GetAndSet(value),
                    45..55 => Action::Delete,
                    55..60 => Action::CompareAndSet { expect: self.expect(key), then: None },
                    _ => Action::CompareAndSet { expect: self.expect(key), then: Some(value) },
                };
                vec![(key.clone(), action)]
            }
            Place::Lease(key) => self.lease_steps(key, value),
            Place::Pair(left, right) => self.pair_steps(left, right, value),
            Place::Number(key) => {
                vec![(key.clone(), Action::Add(self.dice.between(1, 2).cast_signed()))]
            }
            Place::Set(key) => {
                let update = SetUpdate { add: [value].into(), ..SetUpdate::default() };
                vec![(key.clone(), Action::UpdateSet(update))]
            }
        }
    }

    /// Takes a lease that nobody has, as far as the client has seen; else prolongs it, or has it
    /// pass to another holder.
    fn lease_steps(&mut self, key: &Key, value: Bytes) -> Vec<(Key, Action)> {
        let expect = self.expect(key);
        let holder = match &expect {
            Expect::Value(holder) if self.dice.chance(750) => holder.clone(),
            _ => value,
        };
        self.seen.insert(key.clone(), Some(holder.clone()));
        let keeps_end = self.dice.chance(500);
        let write = if keeps_end { Action::Replace(holder) } else { Action::Put(holder) };
        let life = Expiry(self.dice.pick(&[50, 300, 1500]));
        let actions = [Action::Check(expect), write, Action::SetEnd(Some(life))];
        actions.map(|action| (key.clone(), action)).into()
    }

    fn pair_steps(&mut self, left: &Key, right: &Key, value: Bytes) -> Vec<(Key, Action)> {
        let put = |key: &Key| (key.clone(), Action::Put(value.clone()));
        match self.dice.between(0, 99) {
            0..40 => vec![put(left), put(right)],
            40..75 => {
                let expect = self.expect(left);
                let set = Action::CompareAndSet { expect, then: Some(value.clone()) };
                // The condition stands last, so that what came before it has to be undone.
                vec![put(right), (left.clone(), set)]
            }
            _ => {
                let expect = self.expect(left);
                let check = |key: &Key| (key.clone(), Action::Check(expect.clone()));
                vec![check(left), check(right)]
            }
        }
    }

    /// What the client last saw of a key.
    fn expect(&self, key: &Key) -> Expect {
        match self.seen.get(key) {
            Some(Some(value)) => Expect::Value(value.clone()),
            Some(None) | None => Expect::Absent,
        }
    }
}

/// Sends a command to a machine's node and records what it is told; `None` when no node runs there.
pub(crate) async fn ask(
    cluster: &Cluster,
    history: &StrongHistory,
    command: usize,
    machine: usize,
    timeout: Duration,
) -> Option<Told> {
    let mut session = cluster.session(machine)?;
    let (asked, stamp) = history.asked(command);
    let sent = history.send(command, machine, cluster.agenda.now());
    cluster.note(format_args!("#{command} asks {machine} {asked:?} {stamp:?} {timeout:?}"));
    let node = session.clone();
    let wall_ms = cluster.machine(machine).wall_ms();
    let told = tokio::select! {
        biased;
        () = session.ended() => Told::NodeDied,
        told = perform(node, dated(asked, wall_ms), stamp, timeout) => told,
        () = cluster.agenda.sleep(PATIENCE) => Told::Silence,
    };
    let now = cluster.agenda.now();
    cluster.trace.count(now, format_args!("#{command} is told {told:?}"), |counts| {
        counts.answers += 1;
    });
    history.answer(sent, now, told.clone());
    Some(told)
}

/// In the history the end of a value is its life, which each attempt counts anew. A put takes it as
/// it is, and a transaction the moment.
fn dated(mut asked: Asked, wall_ms: u64) -> Asked {
    if let Asked::Write(steps) = &mut asked
        && steps.iter().any(|(_, action)| matches!(action, Action::Replace(_)))
    {
        for (_, action) in steps {
            if let Action::SetEnd(Some(Expiry(end))) = action {
                *end += wall_ms;
            }
        }
    }
    asked
}

async fn perform(
    session: Session,
    asked: Asked,
    stamp: Option<SessionStamp>,
    timeout: Duration,
) -> Told {
    let options = RequestOptions {
        keyspace: Some(KEYSPACE.into()),
        timeout: Some(timeout),
        session: stamp,
        ..RequestOptions::default()
    };
    match asked {
        Asked::Read(key, consistency) => {
            let options = RequestOptions { consistency: Some(consistency), ..options };
            match session.node.get(key, options).await {
                Ok(read) => Told::Read(read.value),
                Err(error) => Told::Refused(error),
            }
        }
        Asked::Write(steps) => {
            let (expect, writes) = match steps.as_slice() {
                [(_, Action::Check(expect)), writes @ ..] => (Some(expect.clone()), writes),
                writes => (None, writes),
            };
            let done = match writes {
                [(key, Action::Put(value)), (_, Action::SetEnd(Some(life)))] => {
                    let ttl = Some(Duration::from_millis(life.0));
                    let put = Operation::Put { value: value.clone(), ttl };
                    let options = RequestOptions { expect, ..options };
                    session.node.ask(key.clone(), put, options).await
                }
                _ => session.node.transact(steps, options).await,
            };
            match done {
                Ok(done) => Told::Written(done.receipt.version, done.steps),
                Err(error) => Told::Refused(error),
            }
        }
    }
}
