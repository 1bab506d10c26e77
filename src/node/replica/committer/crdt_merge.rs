//! Rows of keyspaces that keep siblings: each is joined with what this node holds before it goes
//! into the log, and writes are minted into that.
//!
//! Commits follow one another, and each is visible before the next begins: so joins of one key
//! follow one another too, whoever sends the rows, and no lock is needed. A row that adds nothing
//! to what is here is not written once more, and of a key that a commit changes several times the
//! log gets what it has come to.
//!
//! This is also where the invariant of [`crate::protocol::version::dvv`] is kept, that a row knows
//! all that a life wrote to it before: the pen begins a new life as soon as rows were given up, or
//! a row is seen that knows more of the pen's life than this node does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::node::context::clock::Clock;
use crate::node::context::env::Env;
use crate::node::replica::committer::queue::{Mint, Placed};
use crate::protocol::message::Refusal;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::version::dvv::{Context, LIVES_MAX, Siblings};
use crate::protocol::version::merging::{Change, is_sound, joined};
use crate::protocol::version::{counter, set};
use crate::storage::store::{Store, StoreError};
use crate::storage::wal::LogRecord;
use crate::types::{Incarnation, Key, Place, Record, Row, Timestamp, Version};

/// Creates the events that this node's writes add to joined rows.
pub(crate) struct Pen {
    env: Arc<dyn Env>,
    clock: Arc<Clock>,
    /// Bytes of key and value that a row may come to by joining.
    row_bytes_max: usize,
    life: AtomicU64,
}

impl Pen {
    pub(crate) fn new(env: Arc<dyn Env>, clock: Arc<Clock>, row_bytes_max: usize) -> Pen {
        let life = AtomicU64::new(env.random());
        Pen { env, clock, row_bytes_max, life }
    }

    fn life(&self) -> Incarnation {
        Incarnation(self.life.load(Ordering::Relaxed))
    }

    /// An event of this life, stamped above what it follows.
    fn dot(&self, above: Option<Timestamp>) -> Version {
        Version { timestamp: self.clock.stamp(above), incarnation: self.life() }
    }

    pub(super) fn time_ms(&self) -> u64 {
        self.clock.time_ms()
    }

    fn begin_new_life(&self) {
        if !planted(Planted::LifeGoesOn) {
            self.life.store(self.env.random(), Ordering::Relaxed);
        }
    }
}

pub(super) type Joined = Result<Record, Refusal>;

#[derive(Default)]
pub(super) struct Settled {
    /// Records that go into the log.
    pub(super) records: Vec<LogRecord>,
    pub(super) placed: Vec<Placed>,
    /// Outcomes of the rows that were to be joined, by reply.
    pub(super) outcomes: BTreeMap<usize, Joined>,
    /// Set when the storage engine failed.
    pub(super) broken: Option<StoreError>,
}

/// The state of a commit whose rows are still being joined.
struct Under<'s> {
    store: &'s Store,
    pen: &'s Pen,
    /// Rows of this commit, each with its place in the log.
    rows: BTreeMap<(Place, Key), (Record, usize)>,
    /// Partitions that this commit has dropped.
    dropped: BTreeSet<Place>,
}

/// Joins the rows of a commit with what the store holds and with one another.
pub(super) fn settle(
    (store, pen): (&Store, &Pen),
    records: Vec<LogRecord>,
    placed: Vec<Placed>,
) -> Settled {
    let rows = BTreeMap::new();
    let dropped = BTreeSet::new();
    let mut under = Under { store, pen, rows, dropped };
    let mut settled = Settled::default();
    let mut placed = placed.into_iter();
    for record in records {
        let row = match record {
            LogRecord::Row(row) => row,
            other => {
                under.note(&other);
                settled.records.push(other);
                continue;
            }
        };
        let Some(at_home) = placed.next() else { continue };
        if row.keyspace.merge().joins() {
            let reply = at_home.reply;
            let outcome = under.take(&mut settled, at_home, row);
            settled.outcomes.insert(reply, outcome);
        } else {
            settled.records.push(LogRecord::Row(row));
            settled.placed.push(at_home);
        }
    }
    settled
}

impl Under<'_> {
    fn note(&mut self, record: &LogRecord) {
        if let LogRecord::DropPartition(keyspace, partition) = record {
            let place = (*keyspace, *partition);
            self.rows.retain(|(at, _), _| *at != place);
            self.dropped.insert(place);
            // Rows go that lives have written into.
            if keyspace.merge().joins() {
                self.pen.begin_new_life();
            }
        }
    }

    /// Takes the joined record of a key. It goes into the log, unless it is held already.
    fn take(&mut self, settled: &mut Settled, mut placed: Placed, row: Row) -> Joined {
        let place = (row.keyspace, placed.partition);
        let mint = placed.mint.take();
        if mint.is_none() && !is_sound(row.keyspace.merge(), &row.record) {
            return Err(Refusal::Corrupt);
        }
        let held = match self.held(place, &row.key) {
            // The copy that arrives mends it; what it knew of this life is gone. What has mended it
            // before lies in memory, and the damage is still beneath.
            Err(StoreError::Corrupt { .. }) if mint.is_none() => {
                self.pen.begin_new_life();
                self.store.in_memory(place, &row.key)
            }
            Err(StoreError::Corrupt { .. }) => return Err(Refusal::Corrupt),
            Err(error) => {
                settled.broken = Some(error);
                return Err(Refusal::Storage);
            }
            Ok(held) => held,
        };
        let after = match mint {
            Some(mint) => minted(self.pen, held.as_ref(), mint)?,
            None => self.joined(held.clone(), &row),
        };
        if held.as_ref() != Some(&after) {
            if after.value_len() + row.key.0.len() > self.pen.row_bytes_max {
                return Err(Refusal::TooManySiblings);
            }
            self.log(settled, placed, Row { record: after.clone(), ..row });
        }
        Ok(after)
    }

    /// Puts a row into the log, in the place of what this commit had made of its key before.
    fn log(&mut self, settled: &mut Settled, placed: Placed, row: Row) {
        let slot = ((row.keyspace, placed.partition), row.key.clone());
        let record = row.record.clone();
        let at = match self.rows.get(&slot) {
            Some((_, at)) => {
                settled.records[*at] = LogRecord::Row(row);
                *at
            }
            None => {
                settled.records.push(LogRecord::Row(row));
                settled.placed.push(placed);
                settled.records.len() - 1
            }
        };
        self.rows.insert(slot, (record, at));
    }

    fn held(&self, place: Place, key: &Key) -> Result<Option<Record>, StoreError> {
        match self.rows.get(&(place, key.clone())) {
            Some((record, _)) => Ok(Some(record.clone())),
            None if self.dropped.contains(&place) => Ok(None),
            None => self.store.read(place, key),
        }
    }

    fn joined(&self, held: Option<Record>, row: &Row) -> Record {
        let life = self.pen.life();
        let heard = |record: &Record| Siblings::of_record(record).ok()?.heard_of(life);
        if heard(&row.record) > held.as_ref().and_then(heard) {
            self.pen.begin_new_life();
        }
        let theirs = row.record.clone();
        match held {
            Some(ours) if !planted(Planted::RowsReplacedUnjoined) => {
                joined(row.keyspace.merge(), ours, theirs)
            }
            _ => theirs,
        }
    }
}

/// The row that a write makes of what is held.
fn minted(pen: &Pen, held: Option<&Record>, mint: Mint) -> Result<Record, Refusal> {
    let row = held.map(Siblings::of_record).transpose().map_err(|_| Refusal::Corrupt)?;
    let row = row.unwrap_or_default();
    let Mint { change, context } = mint;
    let context = context.filter(|_| !planted(Planted::MintIgnoresContext));
    let latest = context.as_ref().and_then(Context::latest);
    let above = latest.max(held.map(|record| record.version.timestamp));
    let dot = pen.dot(above);
    let seen = context.unwrap_or_default();
    let written = |value| row.written(dot, value, &seen).map_err(|_| Refusal::TooManySiblings);
    let after = match change {
        Change::Put(value) => written(Some(value))?,
        Change::Delete => written(None)?,
        Change::Add(by) => counter::added(&row, dot, by).map_err(|_| Refusal::OutOfRange)?,
        Change::Elements { added, removed } => {
            if !removed.is_empty() && !seen.is_within(&row) {
                // It could not cover what it has not heard of.
                return Err(Refusal::ContextUnheard);
            }
            let mut dots = vec![dot];
            for at in 0..added.len() {
                dots.push(pen.dot(Some(dots[at].timestamp)));
            }
            let after = set::changed(&row, dots, (&added, &removed), &seen);
            match set::is_beyond_limits(&after, &row) {
                true => return Err(Refusal::TooManySiblings),
                false => after,
            }
        }
    };
    // It has the event that was just written, so it is a row.
    after.pruned(&row, LIVES_MAX).to_record().ok_or(Refusal::Corrupt)
}

#[cfg(test)]
mod tests;
