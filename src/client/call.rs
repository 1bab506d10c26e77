//! The way of one call: choose a node, ask it, and judge what came of it, until there is an answer
//! or the call's time is up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::timeout_at;
use tonic::Code;

use crate::client::clock::{Deadline, now, random};
use crate::client::failure::{ClientError, Heard, Outcome, Result, Witness};
use crate::client::messages::{Encoded, Reply};
use crate::client::pipeline::Told;
use crate::client::retry::{Effect, Next, Patience, Quest, back_off};
use crate::client::routing::Routing;
use crate::client::session::{Sessions, Ticket};
use crate::client::transport::{Bearer, Call, Connection, Outgoing, is_here};
use crate::proto::v1;
use crate::protocol::kv::error::{NOT_SERVING, UNKNOWN_KEYSPACE};
use crate::protocol::system::keyspace::{DEFAULT_NAME, Mode};
use crate::types::{Key, PartitionId};

/// How long a call may take unless it is said.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long one may take that goes through the files of many backups.
const SLOW_TIME_MAX: Duration = Duration::from_secs(3600);
/// How long a call waits for fresher members when it could do without.
const LEARN_TIME_MAX: Duration = Duration::from_millis(500);

/// Where a call goes, how it may be repeated, and until when.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) effect: Effect,
    /// The partition whose leader is to be asked first.
    pub(crate) partition: Option<PartitionId>,
    /// Whether the keyspace is known to be there, so that all nodes will hear of it.
    pub(crate) keyspace_exists: bool,
    pub(crate) deadline: Deadline,
}

impl Route {
    pub(crate) fn anywhere(effect: Effect, deadline: Deadline) -> Route {
        Route { effect, partition: None, keyspace_exists: false, deadline }
    }
}

/// The state that all handles of one client share.
#[derive(Debug, Default)]
pub(crate) struct Core {
    /// A call's time, unless it has its own.
    timeout: Option<Duration>,
    patience: Patience,
    pub(crate) catalogue: Catalogue,
    pub(crate) routing: Mutex<Routing>,
    /// How connections are encrypted; in clear without.
    tls: Option<Arc<ClientConfig>>,
    /// Sent with every call that nobody else can hear.
    token: Option<Bearer>,
    /// One for each node; at most as many as routing has known.
    connections: Mutex<BTreeMap<Arc<str>, Arc<Connection>>>,
    sessions: Sessions,
    /// Held by the one who asks for the members.
    learning: tokio::sync::Mutex<()>,
}

impl Core {
    pub(crate) fn new(
        nodes: Vec<String>,
        tls: Option<Arc<ClientConfig>>,
        token: Option<Bearer>,
        timeout: Option<Duration>,
        patience: Patience,
    ) -> Core {
        let routing = Mutex::new(Routing::new(nodes, patience));
        Core { tls, token, timeout, patience, routing, ..Core::default() }
    }

    /// When a call that begins now has to be done.
    pub(crate) fn deadline(&self, timeout: Option<Duration>) -> Deadline {
        match (timeout.or(self.timeout), self.patience) {
            (Some(timeout), _) => Deadline::after(timeout),
            (None, Patience::Lasting) => Deadline::after(TIMEOUT),
            (None, Patience::Strict) => Deadline::of_nodes(),
        }
    }

    /// Makes a call that any node takes.
    pub(crate) async fn ask<C: Call>(&self, call: C) -> Result<C::Answer> {
        let timeout = self.timeout.or(C::IS_SLOW.then_some(SLOW_TIME_MAX));
        self.call(call, Route::anywhere(C::EFFECT, self.deadline(timeout))).await
    }

    pub(crate) async fn call<C: Call>(&self, mut call: C, route: Route) -> Result<C::Answer> {
        C::read(self.carry(&mut call, route).await?).ok_or_else(unreadable::<C>)
    }

    /// Makes any call, once the members are known.
    async fn carry(&self, call: &mut dyn Outgoing, route: Route) -> Result<Reply> {
        if self.patience == Patience::Lasting {
            self.learn(route.deadline).await?;
        }
        Ok(self.travel(call, route).await?.0)
    }

    /// An answer, and the address of the node that gave it.
    async fn travel(&self, call: &mut dyn Outgoing, route: Route) -> Result<(Reply, Arc<str>)> {
        let deadline = route.deadline;
        let mut quest = Quest::new(route.effect, self.patience);
        quest.keyspace_exists = route.keyspace_exists;
        let mut ticket = self.enter(&route).await?;
        let mut request = call.encoded(session_of(&ticket));
        loop {
            let address = self.routing.lock().choose(route.partition, &quest.asked, now());
            let nodes = self.routing.lock().nodes();
            let time = quest.attempt_time(deadline.left(), deadline.is_told, nodes);
            let heard = match self.attempt(&request, &address, time, deadline.is_told).await {
                Ok((leader, reply)) => {
                    let leader = leader.as_deref().filter(|leader| !leader.is_empty());
                    self.routing.lock().answered(&address, route.partition, leader);
                    return Ok((reply, address));
                }
                Err(heard) => heard,
            };
            self.routing.lock().failed(&address, route.partition, &heard, now());
            let nodes = self.routing.lock().nodes();
            let next = quest.judge(&address, &heard, nodes, random());
            let ended = ticket.take_if(|_| quest.ends_session(&heard));
            ended.into_iter().for_each(Ticket::end_session);
            let (Next::Again { after } | Next::Renew { after }) = next else {
                return Err(quest.error(heard));
            };
            if !rest(after, deadline).await {
                return Err(quest.error(heard));
            }
            if matches!(next, Next::Renew { .. }) {
                let Ok(entered) = self.enter(&route).await else {
                    return Err(quest.error(heard));
                };
                ticket = entered;
                request = call.encoded(session_of(&ticket));
            }
        }
    }

    /// The number of a write that has a session.
    async fn enter(&self, route: &Route) -> Result<Option<Ticket>> {
        let (Effect::Session, Some(partition)) = (route.effect, route.partition) else {
            return Ok(None);
        };
        let entering = timeout_at(route.deadline.at.into(), self.sessions.enter(partition));
        entering.await.map(Some).map_err(|_late| {
            let message = format!("earlier writes to partition {} are not answered", partition.0);
            ClientError::not_asked("window_full", message)
        })
    }

    async fn attempt(
        &self,
        request: &Encoded,
        address: &Arc<str>,
        time: Duration,
        is_told: bool,
    ) -> Result<Told, Heard> {
        let connection = {
            let mut connections = self.connections.lock();
            let connection = || {
                let is_private = self.tls.is_some() || is_here(address);
                let token = self.token.clone().filter(|_| is_private);
                Arc::new(Connection::new(address, self.tls.clone(), token))
            };
            connections.entry(address.clone()).or_insert_with(connection).clone()
        };
        let answer = connection.send(request, is_told.then_some(time));
        let heard = match tokio::time::timeout(time, answer).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(heard)) => heard,
            Err(_late) => Heard::late(),
        };
        let (witness, message) = match heard.witness {
            Witness::Loss if !connection.was_made() => {
                (Witness::NoConnection, "no connection in time".to_owned())
            }
            Witness::Loss => {
                (Witness::Loss, format!("no answer from {address}: {}", heard.message))
            }
            witness => (witness, heard.message),
        };
        Err(Heard { witness, message, ..heard })
    }

    /// Asks for the members and the ring, if it is time to.
    ///
    /// # Errors
    /// Only when nothing is known yet and no node answers.
    pub(crate) async fn learn(&self, deadline: Deadline) -> Result<()> {
        if !self.routing.lock().is_due(now()) {
            return Ok(());
        }
        if self.routing.lock().partitioning.is_some() {
            let Ok(_one) = self.learning.try_lock() else { return Ok(()) };
            let soon = deadline.or_after(LEARN_TIME_MAX);
            // What is known goes on to be used; the next call in doubt asks again.
            let _stale = self.ask_for_members(soon).await;
            self.routing.lock().put_off(now());
            return Ok(());
        }
        let turn = timeout_at(deadline.at.into(), self.learning.lock()).await;
        let message = "no node has told of the cluster's members in time";
        let _one = turn.map_err(|_late| ClientError::not_asked("no_answer", message))?;
        if self.routing.lock().is_due(now()) {
            self.ask_for_members(deadline).await?;
        }
        Ok(())
    }

    /// Where a key of a strong keyspace lies.
    pub(crate) async fn partition_of(&self, key: &str, deadline: Deadline) -> Result<PartitionId> {
        let mut attempts = 0;
        loop {
            self.learn(deadline).await?;
            if let Some(partitioning) = self.routing.lock().partitioning {
                return Ok(partitioning.of_tagged(&Key::from(key)));
            }
            attempts += 1;
            let is_last = self.patience == Patience::Strict
                && attempts as usize >= self.routing.lock().nodes();
            if is_last || !rest(back_off(attempts, random()), deadline).await {
                let status = Code::Unavailable;
                let code = NOT_SERVING.to_owned();
                let message = "no node that answers has joined its cluster yet".to_owned();
                let outcome = Outcome::NotAttempted;
                return Err(ClientError::Refused { status, code, message, outcome });
            }
        }
    }

    async fn ask_for_members(&self, deadline: Deadline) -> Result<()> {
        let route = Route::anywhere(Effect::Read, deadline);
        let told = self.travel(&mut v1::StatusRequest {}, route).await;
        let (reply, address) = told.map_err(before_the_call)?;
        let status = v1::StatusRequest::read(reply).ok_or_else(unreadable::<v1::StatusRequest>)?;
        self.routing.lock().learn(&address, &status, now());
        Ok(())
    }
}

fn session_of(ticket: &Option<Ticket>) -> Option<v1::Session> {
    ticket.as_ref().map(|ticket| ticket.stamp.into())
}

/// The error of a call whose answer came, and makes no sense.
fn unreadable<C: Call>() -> ClientError {
    let is_read = C::EFFECT == Effect::Read;
    let outcome = if is_read { Outcome::Failed } else { Outcome::Unknown };
    let message = format!("the answer to {} cannot be read", C::PATH);
    ClientError::NoAnswer { code: "no_answer", message, outcome }
}

/// Rests, unless the call's time would be up before another attempt.
async fn rest(after: Duration, deadline: Deadline) -> bool {
    let next = now() + after;
    if next >= deadline.at {
        return false;
    }
    if !after.is_zero() {
        tokio::time::sleep_until(next.into()).await;
    }
    true
}

/// Of what failed before a call: none of the call itself was attempted.
fn before_the_call(mut error: ClientError) -> ClientError {
    if let ClientError::NoAnswer { outcome, .. } | ClientError::Refused { outcome, .. } = &mut error
    {
        *outcome = Outcome::NotAttempted;
    }
    error
}

/// How many nodes are asked before a keyspace is said not to exist.
const LISTINGS_MAX: usize = 3;

impl Core {
    /// A keyspace, asked for unless it was seen before.
    ///
    /// # Errors
    /// `unknown_keyspace` when no node that was asked has heard of it, and any failure to ask.
    pub(crate) async fn keyspace(&self, name: &str, deadline: Deadline) -> Result<Sight> {
        if let Some(sight) = self.catalogue.find(name) {
            return Ok(sight);
        }
        let listings = self.routing.lock().nodes().min(LISTINGS_MAX);
        for _ in 0..listings {
            let route = Route::anywhere(Effect::Read, deadline);
            let listed = self.call(v1::ListKeyspacesRequest {}, route).await;
            let listed = listed.map_err(before_the_call)?;
            listed.keyspaces.iter().for_each(|keyspace| self.catalogue.note(keyspace));
            if let Some(sight) = self.catalogue.find(name) {
                return Ok(sight);
            }
        }
        let status = Code::NotFound;
        let code = UNKNOWN_KEYSPACE.to_owned();
        let message = format!("there is no keyspace {name:?}");
        let outcome = Outcome::NotAttempted;
        Err(ClientError::Refused { status, code, message, outcome })
    }
}

/// How long after a keyspace was seen all nodes should have heard of it.
const SPREAD_TIME: Duration = Duration::from_secs(5);
/// Keyspaces whose mode is remembered.
const KEYSPACES_MAX: usize = 4096;

/// The keyspaces that were seen.
#[derive(Debug, Default)]
pub(crate) struct Catalogue {
    /// By name: the mode, and when it was told.
    known: Mutex<BTreeMap<String, (Mode, Instant)>>,
}

/// The facts about a keyspace that routing needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sight {
    pub(crate) mode: Mode,
    /// Whether it is so new that some nodes may not have heard of it.
    pub(crate) is_new: bool,
}

impl Catalogue {
    pub(crate) fn note(&self, keyspace: &v1::Keyspace) {
        // This program may not know the mode.
        let Some(mode) = Mode::named(&keyspace.mode) else { return };
        let mut known = self.known.lock();
        if known.len() >= KEYSPACES_MAX {
            known.clear();
        }
        known.insert(keyspace.name.clone(), (mode, now()));
    }

    /// The keyspace may be gone, or another of its name may be there.
    pub(crate) fn forget(&self, name: &str) {
        self.known.lock().remove(name);
    }

    pub(crate) fn find(&self, name: &str) -> Option<Sight> {
        if name.is_empty() || name == DEFAULT_NAME {
            return Some(Sight { mode: Mode::Quorum, is_new: false });
        }
        let (mode, seen) = *self.known.lock().get(name)?;
        Some(Sight { mode, is_new: now().duration_since(seen) < SPREAD_TIME })
    }
}
