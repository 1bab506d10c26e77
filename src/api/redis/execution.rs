//! Has the node carry out commands that came together.
//!
//! In a strong keyspace, those of one partition become one transaction. So they are one entry of
//! its log, and commands on one key take effect in their order. In a quorum keyspace, those on one
//! key follow one another. All else goes side by side.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::api::batch;
use crate::api::error::no_room;
use crate::api::redis::plan::{Job, Join, Plan, Prepared, Steps, joined};
use crate::api::redis::rehearsal::Rehearsal;
use crate::api::redis::reply::Value;
use crate::config::Multi;
use crate::net::budget::ByteShare;
use crate::node::service::Node;
use crate::protocol::access::Caller;
use crate::protocol::group::command::{Action, Expect};
use crate::protocol::group::machine;
use crate::protocol::group::reply::StepResult;
use crate::protocol::group::stored::Stored;
use crate::protocol::group::value::Made;
use crate::protocol::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use crate::protocol::quorum::Outcome;
use crate::protocol::ring::Partitioning;
use crate::protocol::system::keyspace::Mode;
use crate::types::{Expiry, Key, KeyspaceId, Merge, PartitionId, Revision};

/// Partitions, or keys of a quorum keyspace, for which a connection has requests under way.
const GROUPS_AT_ONCE: usize = 128;

/// How often a transaction is tried that must look at its keys first, while others change them.
const ATTEMPTS_MAX: usize = 32;

/// The keyspace that a client has chosen, as it is now.
pub(crate) struct Place<'n> {
    pub(crate) node: &'n Node,
    pub(crate) options: RequestOptions,
    pub(crate) keyspace: KeyspaceId,
    mode: Mode,
    partitioning: Partitioning,
    now_ms: u64,
    /// The room that values take until they are sent.
    values: &'n Mutex<ByteShare>,
}

/// A plan, its place among all of them, and the number of its command.
struct Part {
    at: usize,
    command: usize,
    plan: Plan,
}

impl<'n> Place<'n> {
    /// Finds the keyspace of that name.
    ///
    /// # Errors
    /// Why there is none, or not for this caller.
    pub(crate) async fn open(
        node: &'n Node,
        (name, caller): (&Arc<str>, &Arc<Caller>),
        values: &'n Mutex<ByteShare>,
    ) -> Result<Place<'n>, RequestError> {
        let attached = node.attached()?;
        let keyspace = Some(Arc::clone(name));
        let caller = Some(Arc::clone(caller));
        let mut options = RequestOptions { keyspace, caller, ..RequestOptions::default() };
        let (target, _epoch) = node.resolve(attached, &mut options).await?;
        // Each request has its own time.
        options.timeout = None;
        Ok(Place {
            node,
            options,
            keyspace: target.keyspace(),
            mode: target.mode(),
            partitioning: attached.topology.load().ring.partitioning(),
            now_ms: node.local.clock.time_ms(),
            values,
        })
    }

    /// Carries commands out, and tells the reply to each. Those of a transaction come with the
    /// conditions on the keys that were watched for it.
    ///
    /// # Errors
    /// The reply to all of them, where they do not take effect together as they must.
    pub(crate) async fn carry_out(
        &self,
        jobs: Vec<Prepared>,
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<Value>, Value> {
        let mut joins = Vec::with_capacity(jobs.len());
        let mut replies = Vec::new();
        let mut groups: BTreeMap<(PartitionId, Option<Key>), Vec<Part>> = BTreeMap::new();
        for condition in watched.unwrap_or_default().chunks(1) {
            groups.entry(self.group_of(condition)).or_default();
        }
        for (command, job) in jobs.into_iter().enumerate() {
            joins.push(job.map(|Job { plans, join }| {
                let count = plans.len();
                for plan in plans {
                    let at = replies.len();
                    let group = self.group_of(&plan.steps);
                    replies.push(Value::Nothing);
                    groups.entry(group).or_default().push(Part { at, command, plan });
                }
                (join, count)
            }));
        }
        let is_split = groups.len() > 1 || self.mode == Mode::Quorum;
        let may_split = self.node.config.redis.multi == Multi::Each;
        if is_split && watched.is_some_and(|watched| !may_split || !watched.is_empty()) {
            return Err(match self.mode {
                Mode::Quorum => self.not_available().into(),
                Mode::Strong => Value::error("CROSSSLOT its keys must have one {tag}"),
            });
        }
        let mut groups = groups.into_values().peekable();
        while groups.peek().is_some() {
            let now = groups.by_ref().take(GROUPS_AT_ONCE).map(|group| self.group(group, watched));
            for done in join_all(now).await {
                done?.into_iter().for_each(|(at, reply)| replies[at] = reply);
            }
        }
        let mut replies = replies.into_iter();
        let reply = |job: Result<(Join, usize), Value>| match job {
            Ok((join, count)) => joined(join, replies.by_ref().take(count).collect()),
            Err(said) => said,
        };
        Ok(joins.into_iter().map(reply).collect())
    }

    /// The partition of steps, and in a quorum keyspace their key.
    fn group_of(&self, steps: &[(Key, Action)]) -> (PartitionId, Option<Key>) {
        let key = steps.first().map(|(key, _)| key.clone()).unwrap_or_default();
        (self.partitioning.of_tagged(&key), Some(key).filter(|_| self.mode == Mode::Quorum))
    }

    /// Carries out plans of one group; the replies with their places.
    async fn group(
        &self,
        parts: Vec<Part>,
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<(usize, Value)>, Value> {
        // What one command tells is of one moment.
        let has_company = parts.windows(2).any(|pair| pair[0].command == pair[1].command);
        let only_reads = parts.iter().all(|part| part.plan.only_reads());
        let replies = if watched.is_none() && !has_company && only_reads {
            self.look(&parts).await
        } else if self.mode == Mode::Strong {
            self.together(&parts, watched).await?
        } else {
            let mut replies = Vec::with_capacity(parts.len());
            for part in &parts {
                replies.push(self.by_itself(&part.plan).await);
            }
            replies
        };
        Ok(parts.iter().map(|part| part.at).zip(replies).collect())
    }

    /// Carries out plans that only read. Each key is read once: of two reads at the same time, the
    /// later command's could tell of the earlier state.
    async fn look(&self, parts: &[Part]) -> Vec<Value> {
        let mut places: BTreeMap<&Key, Vec<usize>> = BTreeMap::new();
        for (place, part) in parts.iter().enumerate() {
            for (key, _) in &part.plan.steps {
                places.entry(key).or_default().push(place);
            }
        }
        let mut replies = vec![Value::Nothing; parts.len()];
        let looks = places.into_iter().map(|(key, places)| async move {
            (places, self.get(key.clone()).await.map_err(unread))
        });
        for (places, found) in join_all(looks).await {
            let value = found.as_ref().ok().and_then(|found| found.as_ref()?.value.as_ref());
            let bytes = value.map_or(0, Bytes::len);
            let result =
                found.map(|found| machine::result(&Action::Read, found.clone(), found.as_ref()));
            for (again, place) in places.into_iter().enumerate() {
                // Each reply is another copy once it is written.
                let room = if again > 0 { self.hold(bytes).map_err(unread) } else { Ok(()) };
                let reply = |result| parts[place].plan.reply(result);
                replies[place] = match room {
                    Ok(()) => result.as_ref().map_or_else(Value::clone, reply),
                    Err(full) => full,
                };
            }
        }
        replies
    }

    async fn by_itself(&self, plan: &Plan) -> Value {
        let error = |error| if plan.only_reads() { unread(error) } else { Value::from(error) };
        self.operate(plan).await.unwrap_or_else(error)
    }

    /// Carries out a plan that is one operation on one key. The keyspace refuses what it cannot do.
    async fn operate(&self, plan: &Plan) -> Result<Value, RequestError> {
        let (true, [(key, action), rest @ ..]) = (plan.is_whole, &*plan.steps) else {
            return Err(self.not_available());
        };
        let merge = self.keyspace.merge();
        let operation = match (action, rest) {
            (Action::Read, []) => None,
            (Action::Delete, []) => Some(Operation::Delete),
            (Action::Put(value), []) => Some(Operation::Put { value: value.clone(), ttl: None }),
            (Action::Put(value), [(_, Action::SetEnd(Some(Expiry(end))))]) => {
                let ttl = Duration::from_millis(end.saturating_sub(self.now_ms).max(1));
                Some(Operation::Put { value: value.clone(), ttl: Some(ttl) })
            }
            (Action::Add(by), []) if merge == Merge::Counter => {
                Some(Operation::Increment { by: *by })
            }
            (Action::UpdateSet(update), []) if merge == Merge::Set => {
                Some(Operation::UpdateSet(update.clone()))
            }
            _ => return Err(self.not_available()),
        };
        // Only a look tells how many keys or elements come and go.
        let looks = matches!(action, Action::Read | Action::Delete | Action::UpdateSet(_));
        let found = if looks { self.get(key.clone()).await? } else { None };
        let mut result = machine::result(&Action::Read, found.clone(), found.as_ref());
        if let Some(operation) = operation {
            let done = self.call(key.clone(), operation).await?;
            result.count = match action {
                Action::UpdateSet(_) => Made::by(action, found.as_ref()).map_or(0, |it| it.count),
                _ => done.count,
            };
        }
        Ok(plan.reply(&result))
    }

    /// Carries out plans of one partition of a strong keyspace.
    async fn together(
        &self,
        parts: &[Part],
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<Value>, Value> {
        let is_transaction = watched.is_some();
        let watched = watched.unwrap_or_default();
        let mut replies = Vec::with_capacity(parts.len());
        let mut waiting = vec![parts];
        while let Some(parts) = waiting.pop() {
            let error = match self.transact(parts, watched).await {
                Ok(done) => {
                    replies.extend(done);
                    continue;
                }
                Err(error) => error,
            };
            let commands: Vec<_> = parts.chunk_by(|a, b| a.command == b.command).collect();
            let half: usize = commands[..commands.len() / 2].iter().map(|it| it.len()).sum();
            match error {
                RequestError::ConditionFailed { step, .. } if step < watched.len() => {
                    return Err(Value::NoList);
                }
                // One command is at fault, which must not keep the others from being done; or they
                // are too many.
                RequestError::Invalid { .. }
                | RequestError::TooLarge { .. }
                | RequestError::Denied(_)
                    if !is_transaction && half > 0 =>
                {
                    waiting.extend([&parts[half..], &parts[..half]]);
                }
                error => replies.extend(vec![Value::from(error); parts.len()]),
            }
        }
        Ok(replies)
    }

    /// Does the steps of all plans as one transaction, if none depends on a look.
    async fn transact(
        &self,
        parts: &[Part],
        watched: &[(Key, Action)],
    ) -> Result<Vec<Value>, RequestError> {
        if parts.iter().all(|part| part.plan.is_whole) {
            let steps = watched.iter().chain(parts.iter().flat_map(|part| &part.plan.steps));
            match self.write(steps.cloned().collect()).await {
                Ok(results) => {
                    let mut results = results.into_iter().skip(watched.len());
                    let reply = |Part { plan, .. }: &Part| {
                        let own: Vec<_> = results.by_ref().take(plan.steps.len()).collect();
                        plan.reply(&own.into_iter().next().unwrap_or_default())
                    };
                    return Ok(parts.iter().map(reply).collect());
                }
                Err(RequestError::ConditionFailed { step, .. }) if step >= watched.len() => {
                    if let [Part { plan, .. }] = parts {
                        return Ok(vec![plan.otherwise.clone()]);
                    }
                }
                Err(RequestError::WrongValue { .. }) if parts.len() > 1 => {}
                Err(error) => return Err(error),
            }
        }
        Box::pin(self.rehearse(parts, watched)).await
    }

    /// Finds out on copies of the keys what is to be done, and does that while they are unchanged.
    async fn rehearse(
        &self,
        parts: &[Part],
        watched: &[(Key, Action)],
    ) -> Result<Vec<Value>, RequestError> {
        let keys = parts.iter().flat_map(|part| &part.plan.steps).map(|(key, _)| key.clone());
        let keys: Vec<Key> = keys.collect();
        batch::admit("steps", keys.len(), self.node.limits())?;
        let keys = BTreeSet::from_iter(keys);
        let mut attempts = 1;
        loop {
            let found = join_all(keys.iter().map(|key| self.get(key.clone()))).await;
            let mut steps = watched.to_vec();
            let mut copies = BTreeMap::new();
            for (key, found) in keys.iter().zip(found) {
                let found = found?;
                steps.push((key.clone(), unchanged(found.as_ref())));
                copies.extend(found.map(|found| (key.clone(), found)));
            }
            let now_ms = self.now_ms;
            let value_bytes_max = self.node.limits().value_bytes_max;
            let mut rehearsal =
                Rehearsal { copies, keyspace: self.keyspace, now_ms, value_bytes_max };
            let replies = parts.iter().map(|part| rehearsal.play(&part.plan, &mut steps)).collect();
            if steps.len() == 1 {
                // Nothing is to be done, and one look is of one moment.
                return Ok(replies);
            }
            match self.write(steps).await {
                Err(RequestError::ConditionFailed { step, .. })
                    if step >= watched.len() && attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1;
                }
                done => return done.map(|_| replies),
            }
        }
    }

    /// The condition that a key stays as it is.
    ///
    /// # Errors
    /// In a quorum keyspace, which knows no conditions.
    pub(crate) async fn watch(&self, key: Key) -> Result<(Key, Action), Value> {
        if self.mode == Mode::Quorum {
            return Err(self.not_available().into());
        }
        let Reply { value, receipt, .. } = self.call(key.clone(), Operation::Exists).await?;
        let changed = receipt.version.and_then(Revision::of).unwrap_or_default();
        let absent = Action::Check(Expect::AbsentSince(changed));
        let condition = match value {
            Some(_) => Action::Check(Expect::Revision(changed)),
            None if self.node.system().is_some_and(|it| it.version() >= absent.since()) => absent,
            // Members with the earlier program may be left, which notices less.
            None => Action::Check(Expect::Absent),
        };
        Ok((key, condition))
    }

    async fn write(&self, steps: Steps) -> Result<Vec<StepResult>, RequestError> {
        batch::admit("steps", steps.len(), self.node.limits())?;
        let key = steps.first().map(|(key, _)| key.clone()).unwrap_or_default();
        let operation = match &*steps {
            // Unlike a transaction, it needs no right to read.
            [(_, Action::Put(value))] => Operation::Put { value: value.clone(), ttl: None },
            _ => Operation::Transact(steps),
        };
        let done = self.call(key, operation).await?.steps;
        // What was done is told, however much room that takes.
        let told = done.iter().filter_map(|result| result.former.as_ref());
        self.values.lock().take(told.map(Bytes::len).sum());
        Ok(done)
    }

    /// The value of a key with its last change, if it has one.
    async fn get(&self, key: Key) -> Result<Option<Stored>, RequestError> {
        let reply = self.call(key, Operation::Get { one: true }).await?;
        let Some(value) = reply.value else { return Ok(None) };
        self.hold(value.len())?;
        let modified = reply.receipt.version.and_then(Revision::of).unwrap_or_default();
        let value = Some(value);
        let is_set = reply.is_set;
        let expires_at = reply.receipt.expires_at;
        Ok(Some(Stored { created: modified, modified, value, is_set, expires_at }))
    }

    /// Takes room for a value until it is sent.
    fn hold(&self, bytes: usize) -> Result<(), RequestError> {
        let max = self.node.clients.pending.bytes_max;
        if self.values.lock().grow(bytes) { Ok(()) } else { Err(no_room(max)) }
    }

    async fn call(&self, key: Key, operation: Operation) -> Result<Reply, RequestError> {
        self.node.call(Request { key, operation, options: self.options.clone() }).await
    }

    fn not_available(&self) -> RequestError {
        let what = "the command, which needs a keyspace of mode strong,";
        RequestError::not_available(what, self.options.keyspace_name(), self.mode)
    }
}

/// The reply to a read that failed. It has changed nothing, so it may be sent again.
fn unread(error: RequestError) -> Value {
    match error.outcome() {
        Outcome::Unknown => Value::error(format!("TRYAGAIN {error}")),
        _ => error.into(),
    }
}

/// The condition that a key is still as it was found.
fn unchanged(found: Option<&Stored>) -> Action {
    Action::Check(found.map_or(Expect::Absent, |found| Expect::Revision(found.modified)))
}
