//! The in-memory Raft log of a replica, including the memberships that it contains. Section numbers
//! in this file refer to Ongaro's dissertation (2014).
//!
//! A leader adds entries with `RaftLog::append` and a follower with `RaftLog::try_append`.
//! Entries are removed by `RaftLog::compact`, or truncated when they conflict with the leader's
//! entries.
//!
//! The caller does the disk I/O. As in etcd, an entry is *stable* once it is durable:
//! `RaftLog::unstable_entries` returns the entries that still have to be written, and
//! `RaftLog::mark_durable_through` marks them as written.
//!
//! # Invariants
//!
//! * Indexes are consecutive and terms never decrease.
//! * A committed entry is never replaced (section 3.6.3).
//! * Only durable entries are compacted.
//! * The current membership is the latest one in the log, whether or not it is committed (section
//!   4.1).

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use crate::plant;
use crate::raft::entry::{Entry, LogPosition, LogStart, Payload};
use crate::raft::membership::Membership;
use crate::types::{LogIndex, Term};

/// The uncompacted entries of a replica's Raft log.
#[derive(Clone, Debug)]
pub struct RaftLog {
    /// The position of the last compacted entry.
    start: LogPosition,
    entries: Vec<Entry>,
    /// The membership at the start of the log, followed by all later ones, each with the index of
    /// its entry. Never empty.
    memberships: Vec<(LogIndex, Membership)>,
    /// The index of the last durable entry.
    stable: LogIndex,
    /// The highest index known to be committed.
    committed: LogIndex,
}

impl RaftLog {
    /// Creates a log from persisted state. All entries are stable, and the commit index is that of
    /// `start`.
    ///
    /// # Panics
    /// Panics if the entries do not follow `start` consecutively.
    pub(crate) fn new(start: LogStart, entries: Vec<Entry>) -> RaftLog {
        let mut log = RaftLog {
            start: start.position,
            entries: Vec::with_capacity(entries.len()),
            memberships: vec![(start.membership_index, start.membership)],
            stable: start.position.index,
            committed: start.position.index,
        };
        entries.into_iter().for_each(|entry| log.append(entry));
        log.stable = log.last_index();
        log
    }

    /// Returns the position of the last compacted entry, or index 0 if nothing was compacted.
    pub fn start_position(&self) -> LogPosition {
        self.start
    }

    /// Returns the index of the first entry, or of the next entry if the log is empty.
    pub fn first_index(&self) -> LogIndex {
        self.start.index.next()
    }

    /// Returns the position of the last entry, or the start position if the log is empty.
    pub fn last_position(&self) -> LogPosition {
        self.entries.last().map_or(self.start, Entry::position)
    }

    /// Returns the index of the last entry, or the start index if the log is empty.
    pub fn last_index(&self) -> LogIndex {
        self.last_position().index
    }

    /// Returns the term at `index`, or `None` if it is before the start position or after the last
    /// entry.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// Returns whether the log contains an entry with this index and term (section 3.5).
    pub fn contains_position(&self, position: LogPosition) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Returns whether another log, which ends at `last`, is at least as up to date as this log.
    ///
    /// That is the case if the other log's last term is higher, or if the terms are equal and the
    /// other log is at least as long (section 3.6.1).
    pub(crate) fn is_other_log_up_to_date(&self, last: LogPosition) -> bool {
        let local = self.last_position();
        (last.term, last.index) >= (local.term, local.index)
    }

    /// Appends an entry to the end of the log.
    ///
    /// # Panics
    /// Panics if the entry does not have the next index, or if its term is lower than that of the
    /// last entry.
    pub(crate) fn append(&mut self, entry: Entry) {
        let last = self.last_position();
        assert!(
            entry.index == last.index.next() && entry.term >= last.term,
            "invariant: log entries are consecutive, but {:?} does not follow {last:?}",
            entry.position()
        );
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((entry.index, membership.clone()));
        }
        self.entries.push(entry);
    }

    /// Appends the leader's entries after `previous` (section 3.5). Returns the highest index that
    /// is now known to match the leader's log.
    ///
    /// Entries that are already present are skipped, so a delayed message never removes anything.
    /// At the first conflict, the rest of the local log is truncated. Compacted entries count as
    /// matching because they are committed.
    ///
    /// # Errors
    /// If the log does not contain `previous`, the log is left unchanged and the error is a hint:
    /// the last local position that may also be in the leader's log. The hint skips local entries
    /// with a higher term than `previous`. The leader cannot have such entries before `previous`,
    /// because terms never decrease along a log. Skipping an entire conflicting term therefore
    /// costs only one round trip.
    ///
    /// # Panics
    /// Panics if `entries` do not follow `previous` consecutively, or conflict with a committed
    /// entry.
    pub(crate) fn try_append(
        &mut self,
        previous: LogPosition,
        entries: &[Entry],
    ) -> Result<LogIndex, LogPosition> {
        // Consistency check: if `previous` matches, so do all entries before it.
        if previous.index >= self.start.index && !self.contains_position(previous) {
            return Err(self.last_position_at_or_before(previous).unwrap_or(self.start));
        }
        // Count the leading entries that the log already has.
        let is_duplicate = |entry: &&Entry| {
            entry.index <= self.start.index || self.contains_position(entry.position())
        };
        let duplicate_count = entries.iter().take_while(is_duplicate).count();
        plant!(TruncateOnOverlap, let duplicate_count =
            entries.partition_point(|entry| entry.index <= self.committed));
        let Some(first) = entries.get(duplicate_count) else {
            // The log already has all of the message's entries. Keep any local entries after them,
            // because those may have been acknowledged already. Report a match only up to the
            // message's last entry, since the message proves nothing beyond it.
            return Ok(entries.last().map_or(previous.index, |last| last.index));
        };
        // Remove any local entries from the first new index onward, because they conflict with the
        // leader's log. If the new entries only extend the log, this removes nothing.
        self.truncate_from(first.index);
        entries[duplicate_count..].iter().for_each(|entry| self.append(entry.clone()));
        self.debug_assert_invariants();
        Ok(self.last_index())
    }

    /// Returns the highest index at which a follower's log may match this one. `hint` is the
    /// position that the follower returned when it rejected an append.
    ///
    /// The leader's next append to the follower starts right after the returned index. The index is
    /// below [`RaftLog::start_position`] if all entries that could match have been compacted, in
    /// which case the follower needs a snapshot.
    pub(crate) fn highest_possible_match_index(&self, hint: LogPosition) -> LogIndex {
        match self.last_position_at_or_before(hint) {
            Some(position) => position.index,
            None => hint.index.min(LogIndex(self.start.index.0.saturating_sub(1))),
        }
    }

    /// Returns the current membership: the latest in the log, whether or not it is committed
    /// (section 4.1).
    pub fn membership(&self) -> &Membership {
        &self.memberships[self.memberships.len() - 1].1
    }

    /// Returns the index of the entry that set [`RaftLog::membership`], or 0 for the initial
    /// membership.
    pub fn membership_index(&self) -> LogIndex {
        self.memberships[self.memberships.len() - 1].0
    }

    /// Returns the membership in effect at `index`, or `None` if `index` is before the start.
    /// Beyond the last entry, returns the current membership.
    pub(crate) fn membership_at(&self, index: LogIndex) -> Option<&Membership> {
        (index >= self.start.index).then(|| &self.memberships[self.membership_offset(index)].1)
    }

    /// Returns the `LogStart` (position and membership) that the log would have if it were
    /// compacted through `index`.
    ///
    /// This is also the metadata of a snapshot taken at `index` (section 5.1). Returns `None` if
    /// the log neither contains that entry nor starts at it.
    pub fn log_start_at(&self, index: LogIndex) -> Option<LogStart> {
        let term = self.term_at(index)?;
        let (membership_index, membership) =
            self.memberships[self.membership_offset(index)].clone();
        Some(LogStart { position: LogPosition { index, term }, membership, membership_index })
    }

    /// Returns the commit index.
    pub(crate) fn commit_index(&self) -> LogIndex {
        self.committed
    }

    /// Raises the commit index to `index`, capped at the last entry. Returns true if it advanced.
    pub(crate) fn commit_to(&mut self, index: LogIndex) -> bool {
        let committed = index.min(self.last_index()).max(self.committed);
        let advanced = committed > self.committed;
        self.committed = committed;
        advanced
    }

    /// Returns the index of the last durable entry.
    pub fn last_durable_index(&self) -> LogIndex {
        self.stable
    }

    /// Returns the entries that are not durable yet. When they are written, they must replace any
    /// entries on disk at or after the index of the first returned entry.
    pub(crate) fn unstable_entries(&self) -> &[Entry] {
        self.entries_from(self.stable.next())
    }

    /// Marks the entries up to `position` as durable.
    ///
    /// Does nothing if that entry was replaced during the write, because its replacement still has
    /// to be written.
    pub(crate) fn mark_durable_through(&mut self, position: LogPosition) {
        if self.contains_position(position) {
            self.stable = self.stable.max(position.index);
        }
    }

    /// Returns the entry at `index`, if the log contains it.
    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        self.entries.get(self.entry_offset(index)?)
    }

    /// Returns the index through which to compact the log.
    ///
    /// The result is at most `through`. It is chosen so that, of the entries up to `through`, the
    /// log retains as many of the newest as fit in `retained_bytes`.
    pub fn compaction_index(&self, through: LogIndex, retained_bytes: usize) -> LogIndex {
        let mut cut = through;
        let mut bytes = 0;
        while let Some(entry) = self.entry(cut) {
            bytes += entry.size_bytes();
            if bytes > retained_bytes {
                break;
            }
            cut = LogIndex(cut.0 - 1);
        }
        cut
    }

    /// Returns the uncompacted entries starting at `from`.
    pub fn entries_from(&self, from: LogIndex) -> &[Entry] {
        let first = self.entry_offset(from).unwrap_or(0).min(self.entries.len());
        &self.entries[first..]
    }

    /// Returns the uncompacted entries in `from..=through`.
    pub(crate) fn entries_between(&self, from: LogIndex, through: LogIndex) -> &[Entry] {
        let entries = self.entries_from(from);
        &entries[..count_through(entries, through)]
    }

    /// Returns entries starting at `from` with a total size of at most `max_bytes`, or `None` if
    /// `from` is compacted.
    ///
    /// The result is only empty at the end of the log: an oversized first entry is returned on its
    /// own.
    pub(crate) fn entries_up_to_size(
        &self,
        from: LogIndex,
        max_bytes: usize,
    ) -> Option<Vec<Entry>> {
        self.entry_offset(from)?;
        let entries = self.entries_from(from);
        let mut bytes = 0_usize;
        let fits = |entry: &&Entry| {
            bytes = bytes.saturating_add(entry.size_bytes());
            bytes <= max_bytes
        };
        let count = entries.iter().take_while(fits).count().max(1).min(entries.len());
        Some(entries[..count].to_vec())
    }

    /// Discards the entries up to and including `index`. The state machine must already have
    /// persisted the result of applying them (section 5.1).
    ///
    /// Entries that are not both committed and durable are kept. Each call moves the remaining
    /// entries in memory, so callers should compact many entries at a time.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        self.drop_entries_through(index.min(self.stable).min(self.committed));
        self.debug_assert_invariants();
    }

    /// Moves the start of the log to an installed snapshot (section 5.1).
    ///
    /// If the log contains the snapshot's last entry, later entries are kept because they may have
    /// been acknowledged. Otherwise the entire log is discarded. Does nothing if the log already
    /// starts at or after the snapshot.
    pub(crate) fn reset_to_snapshot(&mut self, start: LogStart) {
        let position = start.position;
        if position.index <= self.start.index {
            return;
        }
        if self.contains_position(position) {
            self.drop_entries_through(position.index);
            self.stable = self.stable.max(position.index);
            self.committed = self.committed.max(position.index);
        } else {
            *self = RaftLog::new(start, Vec::new());
        }
        self.debug_assert_invariants();
    }

    /// Checks the bounds of the log's indexes after entries were removed.
    fn debug_assert_invariants(&self) {
        debug_assert!(
            self.start.index <= self.committed,
            "invariant: only committed entries are compacted"
        );
        debug_assert!(
            self.start.index <= self.stable,
            "invariant: only durable entries are compacted"
        );
        debug_assert!(
            self.committed <= self.last_index(),
            "invariant: committed entries are never truncated"
        );
        debug_assert!(
            self.stable <= self.last_index(),
            "invariant: the last durable entry is in the log"
        );
    }

    /// Returns the offset in `memberships` of the membership in effect at `index`.
    fn membership_offset(&self, index: LogIndex) -> usize {
        self.memberships[1..].partition_point(|(at, _)| *at <= index)
    }

    /// Returns the position of the last entry whose index is at most `bound.index` and whose term
    /// is at most `bound.term`. The last compacted entry is also considered.
    fn last_position_at_or_before(&self, bound: LogPosition) -> Option<LogPosition> {
        let within = |at: LogPosition| at.index <= bound.index && at.term <= bound.term;
        // Indexes and terms never decrease along the log, so a binary search works.
        let count = self.entries.partition_point(|entry| within(entry.position()));
        match count.checked_sub(1) {
            Some(last) => Some(self.entries[last].position()),
            None => Some(self.start).filter(|&start| within(start)),
        }
    }

    fn entry_offset(&self, index: LogIndex) -> Option<usize> {
        let offset = index.0.checked_sub(self.first_index().0)?;
        usize::try_from(offset).ok()
    }

    /// Removes the entries from `index` onward.
    fn truncate_from(&mut self, index: LogIndex) {
        assert!(
            index > self.committed,
            "invariant: entry {index} conflicts with the leader's log but is committed (commit \
             index {})",
            self.committed
        );
        let last = LogIndex(index.0 - 1);
        self.entries.truncate(count_through(&self.entries, last));
        // Truncating a membership entry reverts to the previous membership (section 4.1).
        self.memberships.truncate(self.membership_offset(last) + 1);
        self.stable = self.stable.min(last);
    }

    fn drop_entries_through(&mut self, index: LogIndex) {
        let count = count_through(&self.entries, index);
        if let Some(last) = self.entries.drain(..count).next_back() {
            self.start = last.position();
        }
        // Drop the memberships that were replaced at or before the new start of the log. Keep the
        // one in effect there, even though its entry is compacted.
        self.memberships.drain(..self.membership_offset(index));
    }
}

/// Returns how many of the consecutive `entries` have an index of at most `through`.
fn count_through(entries: &[Entry], through: LogIndex) -> usize {
    let offset = entries.first().and_then(|first| through.0.checked_sub(first.index.0));
    offset.map_or(0, |offset| offset.saturating_add(1).min(entries.len() as u64) as usize)
}
