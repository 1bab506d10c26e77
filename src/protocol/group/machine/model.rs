//! The model that machines are compared with, and the replica that drives a machine.

use std::collections::BTreeSet;
use std::convert::Infallible;

use bytes::Bytes;

use super::*;
use crate::protocol::group::ValueProblem;
use crate::protocol::group::command::{SessionStamp, WINDOW};
use crate::protocol::group::stored::Pass;
use crate::protocol::version::lww;
use crate::types::{ClientId, Expiry, Record, Term};

/// A partition's rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table(pub(super) BTreeMap<(KeyspaceId, Key), Record>);

impl Rows for Table {
    type Error = Infallible;

    fn stored(&self, keyspace: KeyspaceId, key: &Key) -> Result<Option<Stored>, Infallible> {
        let record = self.0.get(&(keyspace, key.clone()));
        Ok(record.map(|record| Stored::from_record(record).unwrap()))
    }
}

impl Table {
    /// Takes rows as every replica takes them: the greater version stands.
    pub(super) fn merge(&mut self, rows: impl IntoIterator<Item = Row>) {
        for row in rows {
            let place = (row.keyspace, row.key);
            let merged = lww::merge_options(self.0.remove(&place), Some(row.record));
            self.0.extend(merged.map(|record| (place, record)));
        }
    }

    pub(super) fn remove(&mut self, dropped: impl IntoIterator<Item = KeyspaceId>) {
        for dropped in dropped {
            self.0.retain(|(keyspace, _), _| *keyspace != dropped);
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        self.0.iter().map(|((keyspace, key), record)| Row {
            keyspace: *keyspace,
            key: key.clone(),
            record: record.clone(),
        })
    }

    /// The machine that a replica finds at its start.
    pub(super) fn machine(&self, limits: SessionLimits) -> Machine {
        let applied = self.0.get(&(KeyspaceId::GROUP, AppliedState::key()));
        let applied = applied.map_or_else(AppliedState::default, |record| {
            let row = Row { record: record.clone(), ..AppliedState::default().to_row() };
            AppliedState::from_row(&row).unwrap().unwrap()
        });
        let rows = self.rows().filter(|row| row.keyspace == KeyspaceId::SESSIONS);
        let sessions = rows.filter_map(|row| Session::from_row(&row).unwrap());
        Machine::new(applied, sessions, limits)
    }
}

/// A machine with its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Replica {
    pub(super) machine: Machine,
    pub(super) table: Table,
}

impl Replica {
    pub(super) fn new(limits: SessionLimits) -> Replica {
        let table = Table::default();
        Replica { machine: table.machine(limits), table }
    }

    /// Applies entries as one pass.
    pub(super) fn pass(&mut self, entries: &[Entry]) -> Vec<Option<Reply>> {
        let mut pass = Pass::default();
        let mut ahead = self.table.clone();
        let mut replies = Vec::new();
        let gone = self.machine.applied().dropped.clone();
        for entry in entries {
            let applied = self.machine.apply(entry, &ahead).unwrap();
            ahead.merge(applied.rows.clone());
            pass.add(applied.rows);
            replies.push(applied.reply);
        }
        self.table.merge(pass.finish(self.machine.applied().to_row()));
        // Rows that come to a keyspace after it was dropped stay, so that tests see them.
        self.table.remove(self.machine.applied().dropped.difference(&gone).copied());
        replies
    }

    /// Applies one more entry, alone.
    pub(super) fn one(&mut self, payload: Payload) -> Option<Reply> {
        let index = self.machine.applied().position.index.next();
        self.pass(&[Entry { term: Term(1), index, payload }]).remove(0)
    }

    pub(super) fn command(&mut self, command: &Command) -> Reply {
        self.one(Payload::Command(command.encode())).expect("a command has a reply")
    }
}

/// Values as users see them.
pub(super) type Values = BTreeMap<(KeyspaceId, Key), Value>;

/// One value as users see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Value {
    created: Revision,
    modified: Revision,
    content: Content,
}

/// The bytes of a value, whether it is a set, and when it ends.
type Content = (Vec<u8>, bool, Option<Expiry>);

impl Value {
    fn is_over(&self, now: Revision) -> bool {
        self.content.2.is_some_and(|end| now.0 >> Timestamp::COUNTER_BITS >= end.0)
    }
}

/// The values among rows that have not ended.
pub(super) fn values(table: &Table) -> Values {
    let applied = table.0.get(&(KeyspaceId::GROUP, AppliedState::key()));
    let now = applied.and_then(|record| Revision::of(record.version)).unwrap_or_default();
    let users = table.rows().filter(|row| row.keyspace < KeyspaceId::SESSIONS);
    let values = users.filter_map(|row| {
        let stored = Stored::from_record(&row.record).unwrap();
        let Stored { created, modified, value, is_set, expires_at } = stored;
        let content = (value?.to_vec(), is_set, expires_at);
        Some(((row.keyspace, row.key), Value { created, modified, content }))
    });
    values.filter(|(_, value)| !value.is_over(now)).collect()
}

#[derive(Clone, Debug, Default)]
struct ModelSession {
    used: Revision,
    acknowledged: u64,
    replies: BTreeMap<u64, Reply>,
}

/// The machine's expected behaviour, written a second time without regard to cost.
#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) values: Values,
    /// When each key was last changed. The end of a value counts once a command meets it.
    changed: BTreeMap<(KeyspaceId, Key), Revision>,
    /// Keys whose value has ended, and that no command has met since.
    ended_values: BTreeSet<(KeyspaceId, Key)>,
    revision: Revision,
    limits: SessionLimits,
    sessions: BTreeMap<ClientId, ModelSession>,
    ended: BTreeSet<ClientId>,
    dropped: BTreeSet<KeyspaceId>,
}

impl Model {
    pub(super) fn new(limits: SessionLimits) -> Model {
        Model {
            values: Values::new(),
            changed: BTreeMap::new(),
            ended_values: BTreeSet::new(),
            revision: Revision(0),
            limits,
            sessions: BTreeMap::new(),
            ended: BTreeSet::new(),
            dropped: BTreeSet::new(),
        }
    }

    pub(super) fn clients(&self) -> Vec<ClientId> {
        self.sessions.keys().copied().collect()
    }

    pub(super) fn entry(&mut self, payload: &Payload) -> Option<Reply> {
        let command = match payload {
            Payload::Command(bytes) => Command::decode(bytes),
            _ => {
                self.revision.0 += 1;
                return None;
            }
        };
        Some(match command {
            Ok(command) => self.command(&command),
            Err(error) => {
                self.revision.0 += 1;
                Reply::Refused(WriteRefusal::Malformed { detail: error.to_string() })
            }
        })
    }

    fn command(&mut self, command: &Command) -> Reply {
        self.revision = Revision((self.revision.0 + 1).max(command.stamp.0));
        let revision = self.revision;
        let over = self.values.iter().filter(|(_, value)| value.is_over(revision));
        self.ended_values.extend(over.map(|(place, _)| place.clone()));
        self.values.retain(|_, value| !value.is_over(revision));
        if let Some(keyspace) = internal_keyspace(&command.operation) {
            let detail = format!("keyspace {} is not one of a user", keyspace.0);
            return Reply::Refused(WriteRefusal::Malformed { detail });
        }
        if let Some(reply) = command.session.and_then(|stamp| self.known(stamp)) {
            return reply;
        }
        let reply = match &command.operation {
            Operation::Write(steps) => match self.write(steps, command.value_bytes_max) {
                Ok(results) => Reply::Written { revision: self.told_revision(steps), results },
                Err(refusal) => Reply::Refused(refusal),
            },
            _ => Reply::Written { revision, results: Vec::new() },
        };
        if let Some(stamp) = command.session {
            self.remember(stamp, reply.clone());
        }
        match command.operation {
            Operation::ExpireSessions { idle_since } => {
                let bound = idle_since.0.min(revision.0);
                self.end(|session| session.used.0 < bound);
            }
            Operation::DropKeyspace { keyspace } => {
                self.dropped.insert(keyspace);
                self.values.retain(|(held, _), _| *held != keyspace);
            }
            Operation::Write(_) => {}
        }
        reply
    }

    fn known(&self, stamp: SessionStamp) -> Option<Reply> {
        let sequence = stamp.sequence;
        let refuse = |error| Some(Reply::Refused(WriteRefusal::Session(error)));
        let empty = ModelSession::default();
        let session = self.sessions.get(&stamp.client);
        if session.is_none() && sequence > 1 && !stamp.opens {
            return refuse(SessionError::Unknown { sequence });
        }
        if let Some(reply) = session.and_then(|session| session.replies.get(&sequence)) {
            return Some(reply.clone());
        }
        let acknowledged = session.unwrap_or(&empty).acknowledged.max(stamp.acknowledged);
        if sequence <= acknowledged {
            return refuse(SessionError::Acknowledged { sequence, acknowledged });
        }
        if sequence > acknowledged + WINDOW {
            return refuse(SessionError::WindowExceeded { sequence, acknowledged });
        }
        if session.is_none() && self.ended.contains(&stamp.client) {
            return refuse(SessionError::Unknown { sequence });
        }
        None
    }

    fn remember(&mut self, stamp: SessionStamp, reply: Reply) {
        let reply = reply.shortened(self.limits.reply_bytes_max);
        let session = self.sessions.entry(stamp.client).or_default();
        session.used = self.revision;
        session.acknowledged = session.acknowledged.max(stamp.acknowledged);
        session.replies.insert(stamp.sequence, reply);
        let acknowledged = session.acknowledged;
        session.replies.retain(|sequence, _| *sequence > acknowledged);
        while self.sessions.len() > 1
            && (self.sessions.len() > self.limits.sessions_max
                || self.replies_bytes() > self.limits.replies_bytes_max)
        {
            let oldest = self.sessions.values().map(|session| session.used).min();
            self.end(|session| Some(session.used) == oldest);
        }
    }

    fn replies_bytes(&self) -> usize {
        let replies = self.sessions.values().flat_map(|session| session.replies.values());
        replies.map(|reply| reply.encode().len()).sum()
    }

    fn end(&mut self, ends: impl Fn(&ModelSession) -> bool) {
        let ending = self.sessions.iter().filter(|(_, session)| ends(session));
        self.ended.extend(ending.map(|(client, _)| *client));
        self.sessions.retain(|_, session| !ends(session));
    }

    fn write(&mut self, steps: &[Step], bytes_max: u32) -> Result<Vec<StepResult>, WriteRefusal> {
        let before = (self.values.clone(), self.changed.clone(), self.ended_values.clone());
        let results = steps.iter().enumerate().map(|(number, step)| {
            if self.dropped.contains(&step.keyspace) {
                let keyspace = step.keyspace;
                return Err(WriteRefusal::KeyspaceDropped { step: number, keyspace });
            }
            self.step(number, step, u64::from(bytes_max))
        });
        let results = results.collect();
        if Result::is_err(&results) {
            (self.values, self.changed, self.ended_values) = before;
        }
        results
    }

    /// The revision of what these steps changed, or else of the last change of their sets.
    fn told_revision(&self, steps: &[Step]) -> Revision {
        let place = |step: &Step| (step.keyspace, step.key.clone());
        let has_changed = |step: &Step| self.changed.get(&place(step)) == Some(&self.revision);
        let sets = steps.iter().filter(|step| matches!(step.action, Action::UpdateSet(_)));
        let left = sets.filter_map(|step| self.values.get(&place(step))).map(|set| set.modified);
        left.max().filter(|_| !steps.iter().any(has_changed)).unwrap_or(self.revision)
    }

    fn step(
        &mut self,
        number: usize,
        step: &Step,
        bytes_max: u64,
    ) -> Result<StepResult, WriteRefusal> {
        let place = (step.keyspace, step.key.clone());
        let held = self.values.get(&place).cloned();
        let expect = match &step.action {
            Action::CompareAndSet { expect, .. } | Action::Check(expect) => Some(expect),
            _ => None,
        };
        let changed = self.changed.get(&place).copied().unwrap_or_default();
        if expect.is_some_and(|expect| !as_expected(expect, held.as_ref(), changed)) {
            let current = held.map(|Value { created, modified, content }| {
                let (bytes, is_set, expires_at) = content;
                Stored { created, modified, value: Some(bytes.into()), is_set, expires_at }
            });
            return Err(WriteRefusal::ConditionFailed { step: number, current });
        }
        let content = held.as_ref().map(|value| value.content.clone());
        let (after, count, elements) = outcome(&step.action, content.clone())
            .map_err(|problem| WriteRefusal::WrongValue { step: number, problem })?;
        let looks = matches!(step.action, Action::Check(_) | Action::Read);
        let bytes = after.as_ref().map_or(0, |(bytes, ..)| bytes.len() as u64);
        if bytes > bytes_max && !looks && !matches!(step.action, Action::SetEnd(_)) {
            return Err(WriteRefusal::ValueTooLarge { step: number, bytes, bytes_max });
        }
        let keeps = matches!(&step.action, Action::UpdateSet(it) if !it.rewrites && count == 0);
        let stays = looks || keeps;
        if !stays {
            self.values.remove(&place);
            let created = held.as_ref().map_or(self.revision, |value| value.created);
            let modified = self.revision;
            let value = after.map(|content| Value { created, modified, content });
            let value = value.filter(|value| !value.is_over(modified));
            self.values.extend(value.map(|value| (place.clone(), value)));
        }
        let tells =
            matches!(step.action, Action::GetAndSet(_) | Action::GetAndDelete | Action::Read);
        let after = self.values.get(&place);
        let has_changed = !stays && (held.is_some() || after.is_some());
        if self.ended_values.remove(&place) || has_changed {
            self.changed.insert(place, self.revision);
        }
        let told = if tells { held.as_ref() } else { after };
        Ok(StepResult {
            existed: held.is_some(),
            created: after.map(|value| value.created),
            value_bytes: after.map_or(0, |value| value.content.0.len() as u64),
            former: content.filter(|_| tells).map(|(bytes, ..)| bytes.into()),
            is_set: told.is_some_and(|value| value.content.1),
            count,
            elements,
            expires_at: after.and_then(|value| value.content.2),
        })
    }
}

/// A key's content after an action whose condition holds, with what the action counts.
fn outcome(
    action: &Action,
    held: Option<Content>,
) -> Result<(Option<Content>, i64, u32), ValueProblem> {
    let is_set = held.as_ref().is_some_and(|(_, is_set, _)| *is_set);
    let end = held.as_ref().and_then(|(.., end)| *end);
    let bytes = held.as_ref().map(|(bytes, ..)| bytes.clone());
    let content = match action {
        Action::Append(_) | Action::GetAndSet(_) | Action::Add(_) if is_set => {
            return Err(ValueProblem::IsSet);
        }
        Action::Put(value) | Action::GetAndSet(value) => Some((value.to_vec(), false, None)),
        Action::Replace(value) => Some((value.to_vec(), false, end)),
        Action::Delete | Action::GetAndDelete => None,
        Action::Append(suffix) => {
            Some(([bytes.unwrap_or_default(), suffix.to_vec()].concat(), false, end))
        }
        Action::CompareAndSet { then, .. } => then.as_ref().map(|it| (it.to_vec(), false, None)),
        Action::Check(_) | Action::Read => held,
        Action::SetEnd(end) => held.map(|(bytes, is_set, _)| (bytes, is_set, *end)),
        Action::Add(by) => {
            let digits = bytes.map_or("0".to_owned(), |it| String::from_utf8(it).unwrap());
            let number: i64 = digits.parse().map_err(|_| ValueProblem::IsNoNumber)?;
            let sum = number.checked_add(*by).ok_or(ValueProblem::Overflow)?;
            return Ok((Some((sum.to_string().into_bytes(), false, end)), sum, 0));
        }
        Action::UpdateSet(_) if bytes.is_some() && !is_set => return Err(ValueProblem::IsNoSet),
        Action::UpdateSet(update) => {
            let text = |it: &Bytes| String::from_utf8(it.to_vec()).unwrap();
            let before: BTreeSet<String> =
                bytes.map(|it| serde_json::from_slice(&it).unwrap()).unwrap_or_default();
            let removed: BTreeSet<String> = update.remove.iter().map(text).collect();
            let mut after: BTreeSet<String> = before.difference(&removed).cloned().collect();
            after.extend(update.add.iter().map(text));
            let count = before.symmetric_difference(&after).count() as i64;
            let array = serde_json::to_vec(&after).unwrap();
            let content = (!after.is_empty()).then_some((array, true, end));
            return Ok((content, count, after.len() as u32));
        }
    };
    Ok((content, 0, 0))
}

fn as_expected(expect: &Expect, value: Option<&Value>, changed: Revision) -> bool {
    match expect {
        Expect::Absent => value.is_none(),
        Expect::AbsentSince(revision) => value.is_none() && changed == *revision,
        Expect::Present => value.is_some(),
        Expect::Revision(revision) => value.is_some_and(|value| value.modified == *revision),
        Expect::Value(bytes) => value.is_some_and(|value| value.content.0 == *bytes),
    }
}
