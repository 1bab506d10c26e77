//! Applies what is committed and answers reads, as far as memory has the rows for it: what only the
//! disk has is fetched first.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::node::context::observer::Observed;
use crate::node::raft::batch::Outcome;
use crate::node::raft::fetching::{Catch, Need, RowFetch, Wanted, stored};
use crate::node::raft::group::{Effects, Group};
use crate::node::raft::overlay::GroupRows;
use crate::node::raft::waiting::{Answer, Asker, ReadWaiting, Sought};
use crate::node::replica::group_rows::GroupError;
use crate::node::replica::held_values::HeldValues;
use crate::protocol::group::stored::Pass;
use crate::protocol::message::{ForwardRefusal, ListPage, Told};
use crate::protocol::raft::entry::Entry;
use crate::storage::store::Store;
use crate::types::{GroupId, LogIndex, Record, Revision, Row};

const FETCHED_AHEAD_MAX: usize = 256;

/// The entry that was applied last, and its revision.
type Applied = (LogIndex, Revision);

impl Group {
    /// Applies what is committed, in order, and adds its outcome to the batch.
    pub(super) fn apply(&mut self, store: &Store, effects: &mut Effects) -> Result<(), GroupError> {
        let mut pass = Pass::default();
        let mut pass_bytes = 0;
        let mut result = Ok(());
        loop {
            if pass_bytes >= effects.record_bytes_max / 2 {
                let bytes = std::mem::take(&mut pass_bytes);
                self.log_outcome(std::mem::take(&mut pass), bytes, effects);
            }
            let Some(entry) = self.backlog.entries.front() else { break };
            if effects.room_bytes == Some(0) && self.id != GroupId::SYSTEM {
                effects.is_held_back = true;
                break;
            }
            let overlay = &self.overlay;
            let fetching = &self.fetching;
            let rows = GroupRows { store, overlay, fetching, partition: self.id.partition() };
            match self.machine.apply(entry, &rows) {
                Ok((reply, rows)) => {
                    if let Some(observed) = &mut effects.observed {
                        observed.push(Observed { entry: entry.clone(), reply: reply.clone() });
                    }
                    let answer = self.answer_to(entry, reply, &rows, &effects.values);
                    if !rows.is_empty() {
                        effects.applied.push((self.id, entry.index, rows.clone()));
                    }
                    self.overlay.add(&rows);
                    self.ends.note(entry.position(), &rows);
                    let bytes = rows.iter().map(Row::cost_bytes).sum::<usize>();
                    pass_bytes += bytes;
                    effects.room_bytes = effects.room_bytes.map(|room| room.saturating_sub(bytes));
                    pass.add(rows);
                    let position = entry.position();
                    effects.answers.extend(self.waiting.applied(position, answer));
                    self.backlog.pop();
                    if self.fetching.is_cut_short() {
                        self.fetching.forget_found();
                    }
                }
                Err(GroupError::Behind) => {
                    // What was found is fetched with what is missing, or the two would never meet.
                    self.fetching.forget_found();
                    self.fetch_rows(store, effects);
                    break;
                }
                Err(error) => {
                    self.damaged |= error.is_damage();
                    result = Err(error);
                    break;
                }
            }
        }
        // A group that is held back keeps its rows, or each of its turns could find them missing.
        if !effects.is_held_back {
            self.fetching.forget_found();
        }
        self.trim();
        self.log_outcome(pass, pass_bytes, effects);
        result
    }

    /// The answer to an entry that has changed these rows, as far as there is room for it.
    fn answer_to(
        &self,
        entry: &Entry,
        reply: Option<Bytes>,
        changed: &[Row],
        values: &HeldValues,
    ) -> Answer {
        let is_awaited = self.waiting.proposals.contains_key(&entry.position());
        let reply = reply.filter(|_| is_awaited).ok_or(ForwardRefusal::Unknown)?;
        let held = match changed {
            _ if self.id == GroupId::SYSTEM => Ok(reply),
            [] => values.hold_value(reply).or(Err(ForwardRefusal::Overloaded)),
            _ => values.hold_result(reply).or(Err(ForwardRefusal::Unknown)),
        };
        held.map(Told::Proposed)
    }

    /// Has the rows fetched that the next commands act on.
    fn fetch_rows(&mut self, store: &Store, effects: &mut Effects) {
        let rows = self.rows(store);
        let mut named = BTreeSet::new();
        let mut behind = Wanted::default();
        for (number, entry) in self.backlog.entries.iter().take(FETCHED_AHEAD_MAX).enumerate() {
            let keys = self.machine.reads(entry).into_iter().filter(|it| named.insert(it.clone()));
            // What is damaged comes to light when it is applied.
            let keys = keys
                .filter(|(keyspace, key)| matches!(rows.record_at_once(*keyspace, key), Ok(None)));
            if number == 0 { &mut behind.next } else { &mut behind.later }.extend(keys);
        }
        if let Some(since) = self.fetching.begin_rows(self.overlay.published) {
            let group = self.id;
            let replica = self.replica;
            effects.errands.push(RowFetch { group, replica, need: Need::Rows(since, behind) });
        }
    }

    fn log_outcome(&mut self, changes: Pass, bytes: usize, effects: &mut Effects) {
        let (applied, revision) = self.applied();
        if applied <= self.logged {
            return;
        }
        self.logged = applied;
        let group = self.id;
        let applied_row = self.machine.applied().to_row();
        let outcome = Outcome { group, applied, revision, changes, bytes, applied_row };
        effects.batch.add_outcome(outcome, effects.record_bytes_max);
    }

    fn applied(&self) -> Applied {
        let applied = self.machine.applied();
        (applied.position.index, applied.revision)
    }

    pub(super) fn answer_reads(
        &mut self,
        store: &Store,
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        let applied = self.applied();
        let mut result = Ok(());
        for read in self.waiting.ripe(applied.0) {
            match found(&self.rows(store), &read, applied, &effects.values) {
                Ok(told) => effects.answers.push((read.asker, Ok(told))),
                Err(GroupError::Behind) => {
                    let since = self.fetching.begin(self.overlay.published);
                    let group = self.id;
                    let replica = self.replica;
                    let need = Need::Read(since, read);
                    effects.errands.push(RowFetch { group, replica, need });
                }
                Err(GroupError::Full(_)) => {
                    effects.answers.push((read.asker, Err(ForwardRefusal::Overloaded)));
                }
                Err(error) => {
                    self.damaged |= error.is_damage();
                    result = Err(error);
                    effects.answers.push((read.asker, Err(ForwardRefusal::Storage)));
                }
            }
        }
        result
    }

    /// Takes what was fetched; answers the client that it was for, if it was for one.
    pub(crate) fn on_fetched(&mut self, catch: Catch) -> Option<(Asker, Answer)> {
        let answer = match catch {
            Catch::Rows(since, found) => {
                if let Err(error) = &found {
                    // The commands that need them are tried again whenever something happens.
                    tracing::error!(group = %self.id, %error, "rows cannot be fetched");
                }
                let is_usable = !self.installing && !self.sealed;
                self.fetching.end_rows(since, found.ok().filter(|_| is_usable));
                None
            }
            Catch::Read(since, read, page) => {
                if self.fetching.end(since) && !self.installing {
                    Some(self.answer_fetched(read, page))
                } else {
                    // It may be of no single moment, and is read once more.
                    self.waiting.ripens(LogIndex(0), read);
                    None
                }
            }
        };
        self.trim();
        answer
    }

    /// Lets go of rows that the store has, and that nothing needs which was read of it before.
    pub(super) fn trim(&mut self) {
        self.overlay.trim(self.fetching.needed_above());
    }

    fn answer_fetched(
        &mut self,
        read: ReadWaiting,
        page: Result<ListPage, GroupError>,
    ) -> (Asker, Answer) {
        let ReadWaiting { keyspace, sought, asker } = read;
        let applied = self.applied();
        let answer = page.and_then(|mut page| match sought {
            Sought::Key(key) => {
                let stored = page.rows.pop().map(|(_, record)| record);
                Ok(told(self.overlay.get(keyspace, &key).cloned().or(stored), applied))
            }
            Sought::Range(range) => Ok(self.overlay.list(keyspace, &range, page, applied.1)?),
        });
        let answer = answer.map_err(|error| {
            if let GroupError::Full(_) = error {
                return ForwardRefusal::Overloaded;
            }
            self.damaged |= error.is_damage();
            tracing::error!(group = %self.id, %error, "what a client asks for cannot be read");
            ForwardRefusal::Storage
        });
        (asker, answer)
    }
}

/// The answer to a read of a key: without the value, if the group has come to its end.
fn told(record: Option<Record>, (applied, revision): Applied) -> Told {
    let record = record.map(|record| match record.is_expired(revision.wall_ms()) {
        true => Record { value: None, ..record },
        false => record,
    });
    Told::Read { record, applied }
}

/// The answer to a read, if it can be given at once.
fn found(
    rows: &GroupRows<'_>,
    read: &ReadWaiting,
    applied: Applied,
    values: &HeldValues,
) -> Result<Told, GroupError> {
    match &read.sought {
        Sought::Key(key) => {
            let record = rows.record_at_once(read.keyspace, key)?;
            let record = record.ok_or(GroupError::Behind)?;
            Ok(told(record.map(|it| values.hold_record(it)).transpose()?, applied))
        }
        Sought::Range(_) if rows.store.is_unsettled() => Err(GroupError::Behind),
        Sought::Range(range) => {
            let page = stored(rows.store, (read.keyspace, rows.partition), range)?;
            Ok(rows.overlay.list(read.keyspace, range, page, applied.1)?)
        }
    }
}

#[cfg(test)]
mod tests;
