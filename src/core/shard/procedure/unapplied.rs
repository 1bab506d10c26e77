//! The turns whose entries are in the leader's log, but are not applied yet.
//!
//! See `docs/internals/redis.md`.
//!
//! The entries of a turn hold the rows that it wrote, and replicas apply them unconditionally. The
//! leader therefore knows the state after those entries in advance, and can run the next turn while
//! they are being replicated. It does not predict the result of any other entry, so a turn starts
//! only if every unapplied entry belongs to a turn that is recorded here.

use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::collection::store::rows::{
    KeyCounts, PendingRows, ReadFailed, RowState, ShardRows, Table, Value, WriteSet,
};
use crate::listing::{Direction, KeyRange};
use crate::plant;
use crate::raft::entry::LogPosition;
use crate::shard::command::SessionTag;
use crate::shard::procedure::session_tags::SessionTags;
use crate::types::{Key, LogIndex, Moment};

/// No turn starts while this many are unapplied. A read of a row looks at each of them.
const MAX_UNAPPLIED_TURNS: usize = 32;

/// No turn starts while the unapplied turns have this size. Together with one more turn of the
/// maximum size, their entries stay below Raft's limit on uncommitted entries.
pub(super) const MAX_UNAPPLIED_BYTES: usize = 512 << 10;

/// The time for which calls are collected after a turn, unless that turn is applied earlier. Without
/// this delay, a busy shard would run one turn, and send one message to each follower, per call.
const BATCHING_DELAY: Duration = Duration::from_millis(2);

/// No turn starts while another has been unapplied for this long. The leader may have lost its
/// majority, and a call can be cancelled only as long as it is not in the log.
const MAX_UNAPPLIED_TIME: Duration = Duration::from_millis(200);

/// The changes that the entries of one turn make when they are applied.
#[derive(Clone, Debug, Default)]
pub struct TurnEffects {
    /// The combined writes of the calls.
    pub(super) writes: Arc<WriteSet>,
    /// The sessions in which the entries cache a reply.
    pub(super) sessions: SessionTags,
    /// The group's time after the entries, in Unix milliseconds.
    pub(super) time_ms: u64,
    pub(super) entry_count: u64,
    /// The size of the entries and of `writes`.
    pub(super) bytes: usize,
}

#[derive(Debug)]
struct UnappliedTurn {
    /// The entry that precedes the turn's first entry.
    base: LogPosition,
    last: LogPosition,
    appended_at: Moment,
    effects: TurnEffects,
}

/// When the next turn may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnStart {
    /// The turn may start immediately.
    Now,
    /// The turn waits for more calls. The driver must call [`UnappliedTurns::end_delay`] at this
    /// time.
    DelayedUntil(Moment),
    /// The turn waits for another event, such as an applied entry.
    Later,
}

/// Consecutive turns of one leader whose entries are not all applied, oldest first.
#[derive(Debug, Default)]
pub struct UnappliedTurns {
    turns: VecDeque<UnappliedTurn>,
    /// Whether the next turn must wait until all of `turns` are applied.
    must_drain: bool,
    is_delayed: bool,
}

impl UnappliedTurns {
    /// Returns `false` if [`Self::plan_turn`] is known to return [`TurnStart::Later`]. `applied` is
    /// the last applied entry, and `last` is the last entry of the log.
    pub fn allows_turn(&self, applied: LogPosition, last: LogPosition) -> bool {
        if applied == last {
            return true;
        }
        // A partly applied turn does not qualify. A client may have read its applied writes, and
        // `WATCH` would then mistake them for later changes.
        let covers_log = self.turns.front().is_some_and(|oldest| oldest.base == applied)
            && self.turns.back().is_some_and(|newest| newest.last == last);
        let bytes: usize = self.turns.iter().map(|turn| turn.effects.bytes).sum();
        let is_full = self.turns.len() >= MAX_UNAPPLIED_TURNS || bytes >= MAX_UNAPPLIED_BYTES;
        covers_log && !is_full && !self.must_drain && !self.is_delayed
    }

    /// Decides when a turn that is due may start. Unless the result is [`TurnStart::Now`],
    /// [`Self::allows_turn`] returns `false` afterward.
    pub fn plan_turn(&mut self, applied: LogPosition, last: LogPosition, now: Moment) -> TurnStart {
        if !self.allows_turn(applied, last) {
            return TurnStart::Later;
        }
        let (Some(oldest), Some(newest)) = (self.turns.front(), self.turns.back()) else {
            return TurnStart::Now;
        };
        let earliest = newest.appended_at + BATCHING_DELAY;
        if now.since(oldest.appended_at) >= MAX_UNAPPLIED_TIME {
            self.must_drain = true;
            TurnStart::Later
        } else if now < earliest {
            self.is_delayed = true;
            TurnStart::DelayedUntil(earliest)
        } else {
            TurnStart::Now
        }
    }

    /// Ends the delay of a [`TurnStart::DelayedUntil`].
    pub fn end_delay(&mut self) {
        self.is_delayed = false;
    }

    /// Returns the writes of each turn, oldest first.
    pub fn writes(&self) -> Vec<Arc<WriteSet>> {
        plant!(TurnIgnoresUnappliedWrites, return Vec::new());
        self.turns.iter().map(|turn| Arc::clone(&turn.effects.writes)).collect()
    }

    /// Returns the group's time after all turns, or 0 if there are none.
    pub fn time_ms(&self) -> u64 {
        self.turns.back().map_or(0, |newest| newest.effects.time_ms)
    }

    /// Returns whether all turns are applied.
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Returns whether a turn changes how the session table treats the call with `tag`.
    pub(super) fn changes_session(&self, tag: SessionTag) -> bool {
        plant!(TurnIgnoresUnappliedSessions, return false);
        self.turns.iter().any(|turn| turn.effects.sessions.conflicts_with(tag))
    }

    /// Makes the next turn wait until all turns are applied.
    pub(super) fn drain(&mut self) {
        self.must_drain = !self.turns.is_empty();
    }

    /// Records a turn whose entries follow `base` and end at `last`, and returns its writes.
    ///
    /// Returns `None` if only some of the entries were appended. `effects` does not describe the log
    /// in that case, so the next turn waits until the log is applied.
    pub(super) fn push(
        &mut self,
        effects: TurnEffects,
        base: LogPosition,
        last: LogPosition,
        now: Moment,
    ) -> Option<&WriteSet> {
        let is_complete = last.index.0 == base.index.0 + effects.entry_count;
        let is_consecutive = self.turns.back().is_none_or(|newest| newest.last == base);
        if !is_complete || !is_consecutive {
            return None;
        }
        self.turns.push_back(UnappliedTurn { base, last, appended_at: now, effects });
        self.turns.back().map(|turn| &*turn.effects.writes)
    }

    /// Records that the next entry was applied. Returns whether it belongs to a recorded turn.
    pub(super) fn on_entry_applied(&mut self, index: LogIndex) -> bool {
        let Some(oldest) = self.turns.front() else { return false };
        let is_recorded = oldest.base.index < index;
        if oldest.last.index <= index {
            self.turns.pop_front();
            self.must_drain &= !self.turns.is_empty();
        }
        is_recorded
    }
}

/// A view of a shard as it will be once some turns are applied.
///
/// The entries of those turns may be applied while the view is in use. That changes only the rows
/// that their writes supersede anyway, and adds the garbage markers of the collections that they
/// remove.
pub(super) struct UnappliedRows<'a> {
    applied: &'a dyn ShardRows,
    /// The writes of each turn, oldest first.
    turns: &'a [Arc<WriteSet>],
    /// The writes of all turns. Only scans need them.
    merged: OnceCell<WriteSet>,
    has_miscounted_keys: Cell<bool>,
}

impl<'a> UnappliedRows<'a> {
    pub(super) fn new(applied: &'a dyn ShardRows, turns: &'a [Arc<WriteSet>]) -> Self {
        let merged = OnceCell::new();
        UnappliedRows { applied, turns, merged, has_miscounted_keys: Cell::new(false) }
    }

    /// Returns whether [`ShardRows::key_counts`] has returned a number that may be wrong.
    ///
    /// An exact count needs to know whether each written key existed before its turn. The applied
    /// rows no longer show that once the turn is applied, which can happen at any time.
    pub(super) fn has_miscounted_keys(&self) -> bool {
        self.has_miscounted_keys.get()
    }
}

impl ShardRows for UnappliedRows<'_> {
    fn get(&self, table: Table, key: &Key) -> Result<RowState, ReadFailed> {
        let written = self.turns.iter().rev().find_map(|writes| writes.row_state(table, key));
        written.map_or_else(|| self.applied.get(table, key), Ok)
    }

    fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Value)>, ReadFailed> {
        if self.turns.is_empty() {
            return self.applied.scan(table, keys, direction, limit);
        }
        let writes = self.merged.get_or_init(|| {
            let mut merged = WriteSet::default();
            self.turns.iter().for_each(|writes| merged.extend(writes));
            merged
        });
        PendingRows { base: self.applied, writes }.scan(table, keys, direction, limit)
    }

    fn key_counts(&self) -> KeyCounts {
        self.has_miscounted_keys.set(!self.turns.is_empty());
        self.applied.key_counts()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Modified;

    const START: Moment = Moment(0);

    fn at(index: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), ..LogPosition::default() }
    }

    /// Returns `count` turns with two entries each, which were appended at [`START`].
    fn unapplied_turns(count: u64, bytes: usize) -> UnappliedTurns {
        let mut turns = UnappliedTurns::default();
        for number in 0..count {
            let effects = TurnEffects { entry_count: 2, bytes, ..TurnEffects::default() };
            assert!(turns.push(effects, at(2 * number), at(2 * number + 2), START).is_some());
        }
        turns
    }

    fn writes(rows: &[(&str, Option<&'static str>)]) -> Arc<WriteSet> {
        let mut writes = WriteSet::default();
        for (key, value) in rows {
            writes.insert(Table::Keys, Key::from(*key), value.map(Value::string));
        }
        Arc::new(writes)
    }

    #[test]
    fn turn_starts_only_on_top_of_whole_recorded_turns() {
        let mut turns = unapplied_turns(2, 0);
        assert!(turns.allows_turn(at(0), at(4)));
        assert!(!turns.allows_turn(at(0), at(5)), "another entry follows the turns");
        assert!(turns.on_entry_applied(LogIndex(1)));
        assert!(!turns.allows_turn(at(1), at(4)), "the first turn is partly applied");
        assert!(turns.on_entry_applied(LogIndex(2)));
        assert!(turns.allows_turn(at(2), at(4)));

        let effects = TurnEffects { entry_count: 2, ..TurnEffects::default() };
        assert!(turns.push(effects, at(4), at(5), START).is_none());
        assert!(!turns.allows_turn(at(2), at(5)), "the last turn lacks an entry");
    }

    #[test]
    fn unapplied_turns_are_bounded() {
        let count = MAX_UNAPPLIED_TURNS as u64;
        assert!(unapplied_turns(count - 1, 0).allows_turn(at(0), at(2 * count - 2)));
        assert!(!unapplied_turns(count, 0).allows_turn(at(0), at(2 * count)));
        assert!(!unapplied_turns(2, MAX_UNAPPLIED_BYTES / 2).allows_turn(at(0), at(4)));
    }

    #[test]
    fn calls_are_collected_until_the_delay_ends_or_the_log_is_applied() {
        let until = START + BATCHING_DELAY;
        let mut turns = unapplied_turns(1, 0);
        assert_eq!(turns.plan_turn(at(0), at(2), START), TurnStart::DelayedUntil(until));
        assert_eq!(turns.plan_turn(at(0), at(2), START), TurnStart::Later);
        turns.end_delay();
        assert_eq!(turns.plan_turn(at(0), at(2), until), TurnStart::Now);

        assert_eq!(turns.plan_turn(at(0), at(2), START), TurnStart::DelayedUntil(until));
        turns.on_entry_applied(LogIndex(1));
        turns.on_entry_applied(LogIndex(2));
        assert_eq!(turns.plan_turn(at(2), at(2), START), TurnStart::Now);
    }

    #[test]
    fn calls_stay_out_of_the_log_while_replication_is_stalled() {
        let mut turns = unapplied_turns(1, 0);
        assert_eq!(turns.plan_turn(at(0), at(2), START + MAX_UNAPPLIED_TIME), TurnStart::Later);
        assert!(!turns.allows_turn(at(0), at(2)));
    }

    #[test]
    fn view_is_the_same_however_many_turns_are_applied() {
        let mut shard = MemoryShard::default();
        shard.apply(&writes(&[("a", Some("0")), ("b", Some("0")), ("d", Some("0"))]));
        let turns = [
            writes(&[("a", None), ("b", None), ("c", Some("1"))]),
            writes(&[("b", Some("2")), ("c", None)]),
        ];
        let expected = [(Key::from("b"), Value::string("2")), (Key::from("d"), Value::string("0"))];
        for applied_count in 0..=turns.len() {
            let rows = UnappliedRows::new(&shard, &turns);
            let found = rows.scan(Table::Keys, &KeyRange::default(), Direction::Forward, 2);
            assert_eq!(found.unwrap(), expected);
            let deleted = RowState { value: None, modified: Modified::Pending };
            assert_eq!(rows.get(Table::Keys, &Key::from("c")), Ok(deleted));
            if let Some(next) = turns.get(applied_count) {
                shard.apply(next);
            }
        }
    }
}
