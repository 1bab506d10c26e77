//! Divides the pages that a watch has polled into messages of a limited size.
//!
//! One log entry can change far more data than a client accepts in one message. Such an entry is
//! split between its events. The watch's position then stays just before the entry, and its
//! [`ResumePoint`] counts the events that were delivered. Every replica reports the events of an
//! entry in the same order, so a watch that resumes there can skip exactly those events.

use std::collections::VecDeque;

use crate::shard::watch::token::ResumePoint;
use crate::shard::watch::{WatchEntry, WatchEvent};
use crate::types::{LogIndex, PartitionId};

/// The remaining capacity of a watch message.
#[derive(Clone, Copy, Debug)]
pub struct MessageCapacity {
    max_bytes: usize,
    used_bytes: usize,
}

impl MessageCapacity {
    /// Returns the capacity of an empty message. It accepts one event of any size, so that a watch
    /// always makes progress.
    pub fn new(max_bytes: usize) -> MessageCapacity {
        MessageCapacity { max_bytes, used_bytes: 0 }
    }

    /// Returns how many of an entry's `events` go into this message, and counts their size. An
    /// entry is split only if it does not fit in an empty message.
    fn admit(&mut self, events: &[WatchEvent]) -> usize {
        let is_empty = self.used_bytes == 0;
        let mut used_bytes = self.used_bytes;
        let mut count = 0;
        for bytes in events.iter().map(WatchEvent::estimated_size_bytes) {
            if used_bytes > 0 && used_bytes + bytes > self.max_bytes {
                break;
            }
            used_bytes += bytes;
            count += 1;
        }
        if count < events.len() && !is_empty {
            return 0;
        }
        self.used_bytes = used_bytes;
        count
    }
}

/// The changes in a page that a watch has not delivered yet.
#[derive(Debug)]
pub struct UndeliveredPage {
    partition: PartitionId,
    entries: VecDeque<WatchEntry>,
    through: LogIndex,
}

impl UndeliveredPage {
    /// Wraps the response to a poll at the position of `point` in `partition`. Omits the events
    /// that were delivered before the watch was resumed.
    pub fn new(
        partition: PartitionId,
        entries: Vec<WatchEntry>,
        through: LogIndex,
        point: &ResumePoint,
    ) -> UndeliveredPage {
        let mut entries = VecDeque::from(entries);
        if let Some(&delivered) = point.delivered_events.get(&partition)
            && let Some(first) = entries.front_mut()
            && point.positions.get(&partition) == Some(&index_before(first))
        {
            first.events.drain(..delivered.min(first.events.len()));
            entries.retain(|entry| !entry.events.is_empty());
        }
        UndeliveredPage { partition, entries, through }
    }

    /// Returns whether no changes remain.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes the changes that fit in a message, and advances `point` past them.
    pub fn take_changes(
        &mut self,
        capacity: &mut MessageCapacity,
        point: &mut ResumePoint,
    ) -> Vec<WatchEntry> {
        let mut taken = Vec::new();
        while let Some(entry) = self.entries.front_mut() {
            let count = capacity.admit(&entry.events);
            if count == entry.events.len() {
                advance_position(point, self.partition, entry.index);
                taken.extend(self.entries.pop_front());
                continue;
            }
            if count > 0 {
                advance_position(point, self.partition, index_before(entry));
                *point.delivered_events.entry(self.partition).or_default() += count;
                let events = entry.events.drain(..count).collect();
                taken.push(WatchEntry { index: entry.index, revision: entry.revision, events });
            }
            return taken;
        }
        advance_position(point, self.partition, self.through);
        taken
    }
}

fn index_before(entry: &WatchEntry) -> LogIndex {
    LogIndex(entry.index.0.saturating_sub(1))
}

/// Sets the position in a partition. The count of delivered events refers to the entry after the
/// position, so it is reset if the position changes.
fn advance_position(point: &mut ResumePoint, partition: PartitionId, position: LogIndex) {
    if point.positions.insert(partition, position) != Some(position) {
        point.delivered_events.remove(&partition);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Key, Revision};

    const PARTITION: PartitionId = PartitionId(3);
    const THROUGH: LogIndex = LogIndex(100);
    const MAX_BYTES: usize = 1000;

    /// Returns one entry for each list of value sizes, some of them at consecutive indexes.
    fn entries_with_sizes(sizes: Vec<Vec<usize>>) -> Vec<WatchEntry> {
        let event = |(number, bytes): (u8, usize)| WatchEvent {
            key: Key::new(&[number]),
            value: Some(vec![0; bytes].into()),
            is_expired: false,
            is_collection: false,
        };
        let entry = |(index, sizes): (u64, Vec<usize>)| WatchEntry {
            index: LogIndex(index),
            revision: Revision(index),
            events: (0..).zip(sizes).map(event).collect(),
        };
        (1..).filter(|index| index % 3 != 0).zip(sizes).map(entry).collect()
    }

    fn poll(log: &[WatchEntry], point: &ResumePoint) -> UndeliveredPage {
        let after = log.iter().filter(|entry| entry.index > point.positions[&PARTITION]);
        UndeliveredPage::new(PARTITION, after.cloned().collect(), THROUGH, point)
    }

    fn flatten(entries: &[WatchEntry]) -> Vec<(LogIndex, &WatchEvent)> {
        let events = entries.iter().flat_map(|entry| entry.events.iter().map(move |e| (entry, e)));
        events.map(|(entry, event)| (entry.index, event)).collect()
    }

    proptest! {
        #[test]
        fn each_event_is_delivered_once_in_bounded_messages_wherever_the_watch_resumes(
            sizes in vec(vec(prop_oneof![0..300_usize, 0..1200_usize], 1..6), 0..6),
            resumes in any::<u32>(),
        ) {
            let log = entries_with_sizes(sizes);
            let positions = [(PARTITION, LogIndex(0))].into();
            let mut point = ResumePoint { positions, ..ResumePoint::default() };
            let mut page = poll(&log, &point);
            let mut delivered = Vec::new();
            for number in 0..u32::BITS {
                if resumes & (1 << number) != 0 {
                    // A lagging replica responds first, without any changes.
                    let position = point.positions[&PARTITION];
                    UndeliveredPage::new(PARTITION, Vec::new(), position, &point)
                        .take_changes(&mut MessageCapacity::new(MAX_BYTES), &mut point);
                    page = poll(&log, &point);
                }
                let message = page.take_changes(&mut MessageCapacity::new(MAX_BYTES), &mut point);
                let bytes: usize = message.iter().map(WatchEntry::estimated_size_bytes).sum();
                prop_assert!(bytes <= MAX_BYTES || flatten(&message).len() == 1);
                delivered.extend(message);
                let count = flatten(&delivered).len();
                let is_at_boundary = (0..=log.len()).any(|end| flatten(&log[..end]).len() == count);
                prop_assert_eq!(point.delivered_events.is_empty(), is_at_boundary);
            }
            prop_assert_eq!(flatten(&delivered), flatten(&log));
            prop_assert_eq!(point.positions[&PARTITION], THROUGH);
            for small in log.iter().filter(|entry| entry.estimated_size_bytes() <= MAX_BYTES) {
                prop_assert!(delivered.contains(small), "an entry that fits was split");
            }
        }
    }
}
