//! An in-memory history of recently applied Raft log entries, from which watches are served.
//!
//! All Raft groups that use the same history share one size limit. The oldest applied entry is
//! evicted first, regardless of its group. For each group, the history has every key change after a
//! start index. A watch whose position is before that index cannot be served.
//!
//! At the size limit, values are evicted before their keys. A burst of large values therefore ends
//! only the watches that needed those values.
//!
//! When a replica starts or installs a snapshot, its history is empty. Its start index is then the
//! index of the last log entry that may have changed a key. A watch that resumes from the start
//! index therefore misses nothing.
//!
//! # Caller contract
//!
//! 1. Before a group applies entries, call [`WatchHistory::track_group`] with its last applied
//!    index. If the history ends at a different index, it has a gap and is reset.
//! 2. Call [`WatchHistory::record_applied_entry`] for every applied entry, in order, and then
//!    [`WatchHistory::advance_applied_index`].

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smallvec::SmallVec;

use crate::plant;
use crate::shard::watch::{WatchEntry, WatchEvent, WatchPage, WatchTarget};
use crate::types::{GroupId, Key, KeyspaceId, LogIndex, Revision, Row};

/// Entries without their values use at most the size limit divided by this number.
const KEYS_ONLY_DIVISOR: usize = 8;

/// The size limits of the history. The most recent entry is kept even if it exceeds them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The maximum number of events (key changes).
    pub max_events: usize,
    /// The maximum total size of the events' keys and values, including a fixed overhead per event.
    pub max_bytes: usize,
}

/// An in-memory history of the key changes that recently applied Raft log entries made, for all
/// groups. Watches are served from it.
#[derive(Clone, Debug, Default)]
pub struct WatchHistory {
    limits: HistoryLimits,
    groups: BTreeMap<GroupId, GroupHistory>,
    /// The Raft group of each retained log entry, in the order in which the entries were applied.
    /// The front of the queue identifies the group whose oldest entry is evicted next.
    eviction_queue: VecDeque<GroupId>,
    /// The number of entries at the front of the queue whose values have been evicted.
    keys_only_count: usize,
    /// The part of `bytes` that those entries use.
    keys_only_bytes: usize,
    events: usize,
    bytes: usize,
}

/// The recent key changes of one Raft group. It contains all changes for the log indexes after
/// `start`, up to and including `through`.
#[derive(Clone, Debug, Default)]
struct GroupHistory {
    start: LogIndex,
    through: LogIndex,
    /// The entries that changed user keys, and the markers of the change feed.
    entries: VecDeque<HistoryEntry>,
    /// The number of entries at the front whose values have been evicted.
    keys_only_count: usize,
}

/// The events of one applied log entry.
#[derive(Clone, Debug)]
struct HistoryEntry {
    index: LogIndex,
    revision: Revision,
    events: SmallVec<(KeyspaceId, WatchEvent), 1>,
    cost_bytes: usize,
}

impl WatchHistory {
    /// Creates an empty history.
    pub fn new(limits: HistoryLimits) -> WatchHistory {
        WatchHistory { limits, ..WatchHistory::default() }
    }

    /// Prepares a group's history before the group applies the log entries after index `applied`.
    ///
    /// Starts an empty history if the group has none yet, or if its history does not end at
    /// `applied` (for example, after a snapshot was installed). `last_change` must return the index
    /// of the last log entry that may have changed a key. The new history can serve watches from
    /// that index onward.
    pub fn track_group(
        &mut self,
        group: GroupId,
        applied: LogIndex,
        last_change: impl FnOnce() -> LogIndex,
    ) {
        if self.last_applied_index(group) != Some(applied) {
            self.remove_group(group);
            let start = last_change().min(applied);
            let history = GroupHistory { start, through: applied, ..GroupHistory::default() };
            self.groups.insert(group, history);
        }
    }

    /// Records an applied entry and the rows that it changed. Does nothing if the group is not
    /// tracked.
    pub fn record_applied_entry(&mut self, group: GroupId, index: LogIndex, rows: &[Row]) {
        let Some(group_history) = self.groups.get_mut(&group) else { return };
        debug_assert!(index > group_history.through, "invariant: entries are applied in order");
        group_history.through = group_history.through.max(index);
        let mut revision = Revision::default();
        let mut events: SmallVec<_, 1> = SmallVec::new();
        for (keyspace, modified, event) in rows.iter().filter_map(WatchEvent::from_row) {
            // All rows of an entry have the same revision.
            revision = modified;
            events.push((keyspace, event));
        }
        if events.is_empty() {
            let Some(marker) = rows.iter().find(|row| row.keyspace == KeyspaceId::FEED) else {
                return;
            };
            revision = Revision(marker.record.version.timestamp.0);
        }
        let cost_bytes = events.iter().map(|(_, event)| event.estimated_size_bytes()).sum();
        self.events += events.len();
        self.bytes += cost_bytes;
        group_history.entries.push_back(HistoryEntry { index, revision, events, cost_bytes });
        self.eviction_queue.push_back(group);
        self.evict_oldest_entries();
    }

    /// Records that a tracked group has applied all entries up to `through`.
    pub fn advance_applied_index(&mut self, group: GroupId, through: LogIndex) {
        if let Some(group_history) = self.groups.get_mut(&group) {
            group_history.through = group_history.through.max(through);
        }
    }

    /// Discards the history of a group.
    pub fn remove_group(&mut self, group: GroupId) {
        let Some(group_history) = self.groups.remove(&group) else { return };
        for retained in &group_history.entries {
            self.events -= retained.events.len();
            self.bytes -= retained.cost_bytes;
        }
        for retained in group_history.entries.range(..group_history.keys_only_count) {
            self.keys_only_count -= 1;
            self.keys_only_bytes -= retained.cost_bytes;
        }
        if !group_history.entries.is_empty() {
            self.eviction_queue.retain(|id| *id != group);
        }
        debug_assert!(
            !self.eviction_queue.is_empty() || (self.events == 0 && self.bytes == 0),
            "invariant: an empty history has no events and no size"
        );
    }

    /// Returns a page of the group's changes after log index `after` that match `target`, or `None`
    /// if the group is not tracked.
    ///
    /// The page ends with the first entry that brings its size to `max_bytes` or more.
    pub fn changes_after(
        &self,
        group: GroupId,
        after: LogIndex,
        target: &WatchTarget,
        max_bytes: usize,
    ) -> Option<WatchPage> {
        let group_history = self.groups.get(&group)?;
        let oldest = group_history.values_start();
        let has_gap = after < group_history.start;
        plant!(WatchGapIgnored, let has_gap = false);
        if has_gap {
            return Some(WatchPage::Gone { oldest });
        }
        let first = group_history.entries.partition_point(|retained| retained.index <= after);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for retained in group_history.entries.range(first..) {
            let events: Vec<WatchEvent> = retained.selected_events(target).cloned().collect();
            let is_marker = retained.events.is_empty();
            if events.is_empty() && !is_marker {
                continue;
            }
            let entry = WatchEntry { index: retained.index, revision: retained.revision, events };
            if entry.index <= oldest && !is_marker {
                return Some(WatchPage::Gone { oldest });
            }
            bytes += entry.estimated_size_bytes();
            let through = entry.index;
            entries.push(entry);
            if bytes >= max_bytes {
                return Some(WatchPage::Changed { entries, through });
            }
        }
        // This replica may have applied fewer entries than the watch has already received from
        // another replica. Return at least `after`, so that the watch's position never moves
        // backward.
        Some(WatchPage::Changed { entries, through: group_history.through.max(after) })
    }

    /// Like [`Self::changes_after`], but returns only the keys unless one page can hold all changes.
    pub fn changes_or_keys_after(
        &self,
        group: GroupId,
        after: LogIndex,
        target: &WatchTarget,
        max_bytes: usize,
    ) -> Option<WatchPage> {
        let page = self.changes_after(group, after, target, max_bytes)?;
        let group_history = self.groups.get(&group)?;
        let last_change = group_history.entries.back().map(|retained| retained.index);
        let is_complete =
            matches!(&page, WatchPage::Changed { through, .. } if Some(*through) >= last_change);
        if is_complete || after < group_history.start {
            return Some(page);
        }
        let first = group_history.entries.partition_point(|retained| retained.index <= after);
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        let mut through = after;
        for retained in group_history.entries.range(first..) {
            for event in retained.selected_events(target) {
                if keys.insert(event.key.as_bytes()) {
                    bytes += event.key.as_bytes().len();
                }
            }
            through = retained.index;
            if bytes >= max_bytes {
                break;
            }
        }
        Some(WatchPage::KeysOnly { keys: keys.into_iter().map(Key::new).collect(), through })
    }

    /// Returns the last applied index of a group, or `None` if it is not tracked.
    pub fn last_applied_index(&self, group: GroupId) -> Option<LogIndex> {
        self.groups.get(&group).map(|group_history| group_history.through)
    }

    /// Returns the number of retained events.
    pub fn event_count(&self) -> usize {
        self.events
    }

    /// Returns the estimated size of the retained events, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.bytes
    }

    /// Evicts the oldest entries until the limits are met. Never evicts the most recent entry.
    fn evict_oldest_entries(&mut self) {
        let HistoryLimits { max_events, max_bytes } = self.limits;
        while (self.events > max_events || self.bytes > max_bytes) && self.eviction_queue.len() > 1
        {
            if self.events <= max_events
                && self.keys_only_bytes <= max_bytes / KEYS_ONLY_DIVISOR
                && self.keys_only_count + 1 < self.eviction_queue.len()
            {
                self.evict_oldest_values();
                continue;
            }
            let Some(group) = self.eviction_queue.pop_front() else { return };
            let group_history = self.groups.get_mut(&group);
            let group_history =
                group_history.expect("invariant: the eviction queue contains only tracked groups");
            let retained = group_history.entries.pop_front();
            let retained =
                retained.expect("invariant: the eviction queue has one item per retained entry");
            debug_assert!(
                retained.index > group_history.start,
                "invariant: the start of a history only moves forward"
            );
            group_history.start = retained.index;
            self.events -= retained.events.len();
            self.bytes -= retained.cost_bytes;
            if group_history.keys_only_count > 0 {
                group_history.keys_only_count -= 1;
                self.keys_only_count -= 1;
                self.keys_only_bytes -= retained.cost_bytes;
            }
        }
    }

    /// Evicts the values of the oldest entry that still has them.
    fn evict_oldest_values(&mut self) {
        let group_history = self.groups.get_mut(&self.eviction_queue[self.keys_only_count]);
        let group_history =
            group_history.expect("invariant: the eviction queue contains only tracked groups");
        let retained = &mut group_history.entries[group_history.keys_only_count];
        for (_, event) in &mut retained.events {
            let freed_bytes = event.value.take().map_or(0, |value| value.len());
            // Copy the key, which may share its buffer with the value.
            event.key = Key::new(event.key.as_bytes());
            retained.cost_bytes -= freed_bytes;
            self.bytes -= freed_bytes;
        }
        group_history.keys_only_count += 1;
        self.keys_only_count += 1;
        self.keys_only_bytes += retained.cost_bytes;
    }
}

impl GroupHistory {
    /// Returns the index after which all changes are retained with their values.
    fn values_start(&self) -> LogIndex {
        self.keys_only_count.checked_sub(1).map_or(self.start, |last| self.entries[last].index)
    }
}

impl HistoryEntry {
    fn selected_events(&self, target: &WatchTarget) -> impl Iterator<Item = &WatchEvent> {
        let selected = self.events.iter().filter(move |(keyspace, event)| {
            *keyspace == target.keyspace && target.selection.contains(&event.key)
        });
        selected.map(|(_, event)| event)
    }
}
