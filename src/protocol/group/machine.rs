//! Applies the entries of a group's log, one after another, to rows that someone else keeps.
//!
//! Every replica begins with the same state and applies the same entries, so every replica has the
//! same state after the same entry (state-machine safety, Ongaro 2014, section 3.2). What an entry
//! does depends on nothing but the entry and the state before it: no setting of a node, no clock.
//!
//! # Outcome rows
//!
//! Applying an entry yields rows: those of the keys that it changed and that of its session, all
//! under the entry's revision. A revision is above that of every entry before, so for each key the
//! rows of the log are ordered as the entries are, and merging by version (the later row stands)
//! gives the state after the last of them, in whatever order and however often rows are merged.
//! So writing outcomes again after a crash changes nothing, and no condition is asked again for an
//! entry whose outcome is known.
//!
//! The opposite does not hold: an entry must never be applied to a state that has outcomes of
//! itself or of later entries, as its conditions would be asked of the future. The driver sees to
//! this: [`Machine::new`] gets an applied row that is no older than any other row, and
//! [`Machine::apply`] refuses every entry but the next one.
//!
//! # Snapshots
//!
//! For the same reason a snapshot of a partition may be gathered while entries are applied: rows
//! read one by one after entry A, and then, once entry B was applied, every row that bears a
//! revision above that of A, with the applied row of B. Merged by version they are the state after
//! B. None of them may come from behind B.
//!
//! # Duties of the driver
//! 1. Apply committed entries in order, with rows that show the outcome of every entry before.
//!    Outcomes that are not stored yet lie over those that are.
//! 2. Write the rows of a pass and [`AppliedState::to_row`] as one record of the node's log, before
//!    any later pass; [`Pass`](crate::protocol::group::stored::Pass) gathers them. Rows of
//!    [`AppliedState::dropped`] may then be removed at leisure.
//! 3. After an error, apply the same entry again: the machine has not changed.

#[cfg(test)]
mod model;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::protocol::group::command::{Action, Command, Expect, Operation, Step, session_key};
use crate::protocol::group::refusal::{SessionError, WriteRefusal};
use crate::protocol::group::reply::{Reply, StepResult};
use crate::protocol::group::sessions::{Admission, Session, SessionLimits, Sessions};
use crate::protocol::group::stored::{AppliedState, Rows, Stored};
use crate::protocol::group::value::Made;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::entry::{Entry, Payload};
use crate::types::{Key, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Row, Timestamp};

/// The outcome of one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Applied {
    /// The reply to the client; `None` for entries that no client waits for.
    pub(crate) reply: Option<Reply>,
    /// Rows that changed, each key once, all under the entry's revision.
    pub(crate) rows: Vec<Row>,
}

/// Why an entry was not applied. The machine has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApplyError<E> {
    /// The entry can be applied again.
    #[error("entry {index} needs rows that could not be read: {source}")]
    Rows { index: LogIndex, source: E },
    #[error("entry {index} is not the next to apply, which is {expected}")]
    NotNext { index: LogIndex, expected: LogIndex },
}

/// One replica's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    applied: AppliedState,
    sessions: Sessions,
}

impl Machine {
    /// A machine as it was when the applied row and the sessions' rows were written.
    pub(crate) fn new(
        applied: AppliedState,
        sessions: impl Iterator<Item = Session>,
        limits: SessionLimits,
    ) -> Machine {
        Machine { applied, sessions: Sessions::new(sessions, limits) }
    }

    /// How far it has come.
    pub(crate) fn applied(&self) -> &AppliedState {
        &self.applied
    }

    /// Goes on in the group's next life, with these voters.
    pub(crate) fn begin_next_life(&mut self, voters: BTreeMap<ReplicaId, NodeId>, now: Timestamp) {
        self.applied = self.applied.next_life(voters, now);
    }

    /// When the session was last used that was not used for longest: whether it is time for
    /// [`Operation::ExpireSessions`].
    pub(crate) fn oldest_session_use(&self) -> Option<Revision> {
        self.sessions.oldest_use()
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// [`ApplyError`]; the machine is as it was.
    pub(crate) fn apply<R: Rows>(
        &mut self,
        entry: &Entry,
        rows: &R,
    ) -> Result<Applied, ApplyError<R::Error>> {
        let index = entry.index;
        let expected = self.applied.position.index.next();
        if index != expected {
            return Err(ApplyError::NotNext { index, expected });
        }
        // Entries without a stamp have a revision of their own as well: the applied row needs one.
        let mut revision = self.applied.revision.next(Timestamp(0));
        let mut applied = Applied::default();
        match &entry.payload {
            Payload::Empty if planted(Planted::TimeLeapsWithLeaders) => {
                const LEAP_MS: u64 = 10_000;
                revision = revision.next(Timestamp::from_wall_ms(revision.wall_ms() + LEAP_MS));
            }
            Payload::Empty => {}
            Payload::Membership(membership) => {
                self.applied.membership = membership.clone();
                self.applied.membership_index = index;
            }
            Payload::Command(bytes) => match Command::decode(bytes) {
                Ok(command) => {
                    revision = self.applied.revision.next(command.stamp);
                    let executed = self.execute(&command, revision, rows);
                    applied = executed.map_err(|source| ApplyError::Rows { index, source })?;
                }
                // It changes nothing, on every replica alike. So no leader may propose a command of
                // a later version before all replicas run programs that know it.
                Err(error) => applied.reply = Some(malformed(error.to_string())),
            },
        }
        self.applied.position = entry.position();
        self.applied.revision = revision;
        Ok(applied)
    }

    /// Carries a command out, or refuses it. Nothing changes before all rows are read.
    fn execute<R: Rows>(
        &mut self,
        command: &Command,
        revision: Revision,
        rows: &R,
    ) -> Result<Applied, R::Error> {
        if let Some(reply) = self.answer_unexecuted(command, rows)? {
            return Ok(Applied { reply: Some(reply), rows: Vec::new() });
        }
        let (reply, mut changed) = match &command.operation {
            Operation::Write(steps) => {
                let applied = &self.applied;
                let changed = BTreeMap::new();
                let value_bytes_max = u64::from(command.value_bytes_max);
                Batch { rows, applied, revision, value_bytes_max, changed }.run(steps)?
            }
            Operation::ExpireSessions { .. } | Operation::DropKeyspace { .. } => {
                (Reply::Written { revision, results: Vec::new() }, Vec::new())
            }
        };
        if let Some(stamp) = command.session {
            changed.extend(self.sessions.remember(stamp, &reply, revision));
        }
        match command.operation {
            Operation::Write(_) => {}
            Operation::ExpireSessions { idle_since } => {
                changed.extend(self.sessions.expire(idle_since, revision));
            }
            Operation::DropKeyspace { keyspace } => self.applied.drop_keyspace(keyspace),
        }
        Ok(Applied { reply: Some(reply), rows: changed })
    }

    /// The answer to a command that reaches for the machine's own keyspaces, or that its session
    /// keeps from being executed.
    fn answer_unexecuted<R: Rows>(
        &self,
        command: &Command,
        rows: &R,
    ) -> Result<Option<Reply>, R::Error> {
        if let Some(keyspace) = internal_keyspace(&command.operation) {
            let detail = format!("keyspace {} is not one of a user", keyspace.0);
            return Ok(Some(malformed(detail)));
        }
        let unchecked = planted(Planted::DedupeOnlyBeforePropose);
        let Some(stamp) = command.session.filter(|_| !unchecked) else { return Ok(None) };
        match self.sessions.admit(stamp) {
            Ok(Admission::Execute) => Ok(None),
            Ok(Admission::Repeat(reply)) => Ok(Some(reply)),
            Ok(Admission::Open) => {
                // Only a session that ended has left a row: this may be a repetition of a command
                // that was executed and is forgotten.
                let ended = rows.stored(KeyspaceId::SESSIONS, &session_key(stamp.id()))?;
                let sequence = stamp.sequence;
                Ok(ended.map(|_| Reply::Refused(SessionError::Unknown { sequence }.into())))
            }
            Err(error) => Ok(Some(Reply::Refused(error.into()))),
        }
    }
}

fn malformed(detail: String) -> Reply {
    Reply::Refused(WriteRefusal::Malformed { detail })
}

/// A keyspace of the machine's own that a command reaches for.
fn internal_keyspace(operation: &Operation) -> Option<KeyspaceId> {
    let internal = |keyspace: KeyspaceId| keyspace >= KeyspaceId::SESSIONS;
    match operation {
        Operation::Write(steps) => {
            steps.iter().map(|step| step.keyspace).find(|keyspace| internal(*keyspace))
        }
        Operation::DropKeyspace { keyspace } => Some(*keyspace).filter(|id| internal(*id)),
        Operation::ExpireSessions { .. } => None,
    }
}

/// Bytes of the values that one batch may tell, as its reply is one message between nodes, and of
/// the sets that it may go through, as all groups of a node wait meanwhile. What is executed
/// depends on it, so it changes only with the version of commands.
pub(crate) const TOLD_BYTES_MAX: u64 = 28 << 20;

/// Takes steps on rows of one's own, as every replica of a group would.
pub(crate) fn rehearse<R: Rows>(
    steps: &[Step],
    rows: &R,
    revision: Revision,
    value_bytes_max: u64,
) -> Result<(Reply, Vec<Row>), R::Error> {
    let applied = &AppliedState::default();
    let changed = BTreeMap::new();
    Batch { rows, applied, revision, value_bytes_max, changed }.run(steps)
}

/// The steps of one batch: each sees what those before it did, and all happen or none.
struct Batch<'a, R> {
    rows: &'a R,
    applied: &'a AppliedState,
    revision: Revision,
    value_bytes_max: u64,
    /// The keys that the steps have changed so far, and the sets that they have left as they were.
    changed: BTreeMap<(KeyspaceId, &'a Key), Stored>,
}

impl<'a, R: Rows> Batch<'a, R> {
    /// Takes the steps in order, and returns the reply and the rows that follow from all of them. A
    /// refusal is an outcome too: it has no rows, and its session remembers it.
    fn run(mut self, steps: &'a [Step]) -> Result<(Reply, Vec<Row>), R::Error> {
        let mut results = Vec::with_capacity(steps.len());
        let mut told_bytes = 0;
        for (number, step) in steps.iter().enumerate() {
            let result = self.take(number, step)?.and_then(|result| {
                told_bytes += match step.action {
                    Action::UpdateSet(_) => result.value_bytes,
                    _ => result.former.as_ref().map_or(0, |value| value.len() as u64),
                };
                let bytes = told_bytes;
                let bytes_max = TOLD_BYTES_MAX;
                let too_large = WriteRefusal::ValueTooLarge { step: number, bytes, bytes_max };
                if bytes > bytes_max { Err(too_large) } else { Ok(result) }
            });
            match result {
                Ok(result) => results.push(result),
                Err(refusal) => return Ok((Reply::Refused(refusal), Vec::new())),
            }
        }
        // A set that stayed as it was has an earlier revision, and no new row.
        let revision = self.changed.values().map(|it| it.modified).max().unwrap_or(self.revision);
        self.changed.retain(|_, stored| stored.modified == self.revision);
        let changed = self.changed.into_iter();
        let rows = changed.map(|((keyspace, key), stored)| Row {
            keyspace,
            key: key.clone(),
            record: stored.to_record(),
        });
        Ok((Reply::Written { revision, results }, rows.collect()))
    }

    fn take(
        &mut self,
        number: usize,
        step: &'a Step,
    ) -> Result<Result<StepResult, WriteRefusal>, R::Error> {
        let keyspace = step.keyspace;
        let key = &step.key;
        if self.applied.dropped.contains(&keyspace) {
            return Ok(Err(WriteRefusal::KeyspaceDropped { step: number, keyspace }));
        }
        let before = match self.changed.get(&(keyspace, key)) {
            Some(stored) if !planted(Planted::EarlierStepsUnseen) => Some(stored.clone()),
            _ => self.rows.stored(keyspace, key)?,
        };
        Ok(self.change(number, step, before))
    }

    fn change(
        &mut self,
        step: usize,
        Step { keyspace, key, action }: &'a Step,
        held: Option<Stored>,
    ) -> Result<StepResult, WriteRefusal> {
        let had_value = held.as_ref().is_some_and(|held| held.value.is_some());
        let changed = held.as_ref().map(|held| held.modified).unwrap_or_default();
        let before = held.filter(|held| held.is_alive(self.revision));
        if let Action::CompareAndSet { expect, .. } | Action::Check(expect) = action
            && !holds(expect, before.as_ref(), changed)
        {
            return Err(WriteRefusal::ConditionFailed { step, current: before });
        }
        let made = Made::by(action, before.as_ref());
        let Made { value, is_set, expires_at, count, elements } =
            made.map_err(|problem| WriteRefusal::WrongValue { step, problem })?;
        let created = before.as_ref().map_or(self.revision, |before| before.created);
        let stays = matches!(action, Action::UpdateSet(it) if !it.rewrites && count == 0);
        let modified = if stays { changed } else { self.revision };
        let after = Stored { created, modified, value, is_set, expires_at };
        let after = Some(after).filter(|after| after.is_alive(self.revision));
        let result = StepResult { count, elements, ..result(action, before, after.as_ref()) };
        let bytes = result.value_bytes;
        let bytes_max = self.value_bytes_max;
        let is_kept = action.only_looks() || matches!(action, Action::SetEnd(_));
        if bytes > bytes_max && !is_kept {
            return Err(WriteRefusal::ValueTooLarge { step, bytes, bytes_max });
        }
        // A delete of nothing leaves all as it is. Whoever meets a value that has ended leaves a
        // tombstone: all replicas let go of it at the same entry.
        let has_ended = had_value && !result.existed;
        let changes = !action.only_looks() && (result.existed || after.is_some());
        if changes || has_ended {
            let revision = self.revision;
            let tombstone = Stored { created: revision, modified: revision, ..Stored::default() };
            self.changed.insert((*keyspace, key), after.unwrap_or(tombstone));
        }
        Ok(result)
    }
}

/// The result of an action on a key, by what it held before and after.
pub(crate) fn result(
    action: &Action,
    before: Option<Stored>,
    after: Option<&Stored>,
) -> StepResult {
    let told = if action.tells_value() { before.as_ref() } else { after };
    let value = after.and_then(|after| after.value.as_ref());
    StepResult {
        existed: before.is_some(),
        created: after.map(|after| after.created),
        value_bytes: value.map_or(0, |value| value.len() as u64),
        is_set: told.is_some_and(|told| told.is_set),
        expires_at: after.and_then(|after| after.expires_at),
        former: before.and_then(|it| it.value).filter(|_| action.tells_value()),
        ..StepResult::default()
    }
}

/// Whether a key is as expected, which was last changed at a revision, and may have a value.
fn holds(expect: &Expect, before: Option<&Stored>, changed: Revision) -> bool {
    match (expect, before) {
        (Expect::Absent, before) => before.is_none(),
        (Expect::AbsentSince(revision), before) => before.is_none() && changed == *revision,
        (_, None) => false,
        (Expect::Present, Some(_)) => true,
        (Expect::Revision(revision), Some(before)) => before.modified == *revision,
        (Expect::Value(value), Some(before)) => before.value.as_ref() == Some(value),
    }
}
