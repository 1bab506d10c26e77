//! The state of a stream other than its entries, in a form that another stream can load: the
//! counters, and the consumer groups with their consumers and pending entries.
//!
//! The state is read in pages. Loading a page adds to what the stream has, and is idempotent.

use bytes::Bytes;

use crate::codec::{codec_enum, codec_structs};
use crate::collection::header::{CollectionError, Result};
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::stream::Stream;
use crate::collection::stream::entry::EntryId;
use crate::collection::stream::group::{Consumer, Group, GroupCursor, PendingEntry, PendingFilter};

/// One page of the state of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// The number of entries that were ever appended.
    pub entries_added: u64,
    /// The highest ID that was removed individually.
    pub max_deleted_id: EntryId,
    /// The groups. A large one continues on the next page.
    pub groups: Vec<GroupState>,
}

/// A consumer group, with those of its consumers and pending entries that are in one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupState {
    /// The name.
    pub name: Bytes,
    /// The position in the stream.
    pub cursor: GroupCursor,
    /// The consumers.
    pub consumers: Vec<ConsumerState>,
    /// The pending entries.
    pub pending: Vec<PendingState>,
}

/// A [`Consumer`] without its ID, which has a meaning only within one stored group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerState {
    /// The name.
    pub name: Bytes,
    /// When the consumer last requested entries, in Unix milliseconds.
    pub seen_ms: u64,
    /// When the consumer last received entries, in Unix milliseconds.
    pub active_ms: Option<u64>,
}

/// A [`PendingEntry`] that refers to its consumer by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingState {
    /// The ID of the entry, which may have been removed from the stream.
    pub id: EntryId,
    /// The name of the owner.
    pub consumer: Bytes,
    /// The time of the last delivery, in Unix milliseconds.
    pub delivered_ms: u64,
    /// The number of deliveries.
    pub deliveries: u64,
}

/// Where a page starts. The default is the first page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatePosition {
    /// The hash of the group's name.
    group: u128,
    item: GroupItem,
}

/// A position in a group. The pending entries follow the consumers, and are ordered by ID, so that
/// a claim between two pages cannot hide one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GroupItem {
    /// The consumer whose name has this hash.
    Consumer(u128),
    Pending(EntryId),
}

impl Default for GroupItem {
    fn default() -> GroupItem {
        GroupItem::Consumer(0)
    }
}

impl StreamState {
    /// Reads the page at `start`, and returns the position of the next one, if there is any. A page
    /// has at most `limit` groups, and at most `limit` consumers and pending entries together.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn read(
        transaction: &ShardTransaction<'_>,
        stream: &Stream,
        start: StatePosition,
        limit: usize,
    ) -> Result<(StreamState, Option<StatePosition>)> {
        let mut state = StreamState {
            entries_added: stream.counters.entries_added,
            max_deleted_id: stream.counters.max_deleted_id,
            groups: Vec::new(),
        };
        let mut remaining = limit;
        let directory = stream.directory();
        for slot in directory.numbers_from(transaction, start.group)? {
            let (hash, number) = slot?;
            let first = if hash == start.group { start.item } else { GroupItem::default() };
            if remaining == 0 {
                return Ok((state, Some(StatePosition { group: hash, item: first })));
            }
            let group = stream.read_group(transaction, number)?;
            let (part, next) = GroupState::read(transaction, &group, first, remaining)?;
            remaining = remaining.saturating_sub(1 + part.item_count());
            state.groups.push(part);
            if let Some(item) = next {
                return Ok((state, Some(StatePosition { group: hash, item })));
            }
        }
        Ok((state, None))
    }

    /// Writes this page to `stream`, which the caller must then store.
    ///
    /// # Errors
    /// Fails if a name is too long, or if a row cannot be read or written.
    pub fn load_into(
        &self,
        transaction: &mut ShardTransaction<'_>,
        stream: &mut Stream,
    ) -> Result<()> {
        // The counters may have been read at another time than the entries.
        stream.counters.entries_added = self.entries_added.max(stream.len());
        stream.counters.max_deleted_id = self.max_deleted_id;
        stream.counters.last_id = stream.last_id().max(self.max_deleted_id);
        for state in &self.groups {
            stream.create_group(transaction, &state.name, state.cursor)?;
            let group = stream.group(transaction, &state.name)?;
            let group = group.ok_or(CollectionError::Corrupt("a consumer group is missing"))?;
            state.load_into(transaction, group)?;
        }
        Ok(())
    }
}

impl GroupState {
    /// Returns the number of consumers and pending entries.
    pub fn item_count(&self) -> usize {
        self.consumers.len() + self.pending.len()
    }

    /// Reads up to `limit` items from `first` on, and returns the next one, if there is any.
    fn read(
        transaction: &ShardTransaction<'_>,
        group: &Group,
        first: GroupItem,
        limit: usize,
    ) -> Result<(GroupState, Option<GroupItem>)> {
        let mut state = GroupState {
            name: group.name().clone(),
            cursor: group.cursor(),
            consumers: Vec::new(),
            pending: Vec::new(),
        };
        let first_id = match first {
            GroupItem::Pending(id) => id,
            GroupItem::Consumer(first_hash) => {
                for (hash, consumer) in group.consumers_from(transaction, first_hash, limit + 1)? {
                    if state.item_count() == limit {
                        return Ok((state, Some(GroupItem::Consumer(hash))));
                    }
                    let Consumer { name, seen_ms, active_ms, .. } = consumer;
                    state.consumers.push(ConsumerState { name, seen_ms, active_ms });
                }
                EntryId::MIN
            }
        };
        let filter = PendingFilter::starting_at(first_id, None, limit + 1 - state.item_count());
        for entry in group.select_pending(transaction, &filter)? {
            let PendingEntry { id, consumer, delivered_ms, deliveries } = entry;
            if state.item_count() == limit {
                return Ok((state, Some(GroupItem::Pending(id))));
            }
            let consumer = group.consumer(transaction, consumer)?.name;
            state.pending.push(PendingState { id, consumer, delivered_ms, deliveries });
        }
        Ok((state, None))
    }

    fn load_into(&self, transaction: &mut ShardTransaction<'_>, mut group: Group) -> Result<()> {
        group.require_free_space();
        group.set_cursor(self.cursor);
        for ConsumerState { name, seen_ms, active_ms } in &self.consumers {
            let consumer = group.find_or_add_consumer(transaction, name, *seen_ms)?;
            let consumer = Consumer { seen_ms: *seen_ms, active_ms: *active_ms, ..consumer };
            group.update_consumer(transaction, &consumer)?;
        }
        for pending in &self.pending {
            let PendingState { id, ref consumer, delivered_ms, deliveries } = *pending;
            let consumer = group.find_or_add_consumer(transaction, consumer, delivered_ms)?.id;
            let entry = PendingEntry { id, consumer, delivered_ms, deliveries };
            group.put_pending(transaction, entry)?;
        }
        group.flush(transaction).map(drop)
    }
}

codec_structs! {
    StreamState { entries_added, max_deleted_id, groups }
    GroupState { name, cursor, consumers, pending }
    ConsumerState { name, seen_ms, active_ms }
    PendingState { id, consumer, delivered_ms, deliveries }
    StatePosition { group, item }
}

codec_enum! { GroupItem {
    0 => (GroupItem::Consumer(hash)) hash;
    1 => (GroupItem::Pending(id)) id;
} }

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::store::memory::MemoryShard;

    fn sample_group(name: u8, consumers: u8, pending: u8) -> GroupState {
        let consumer = |number: u8| ConsumerState {
            name: vec![0xff, number].into(),
            seen_ms: number.into(),
            active_ms: (number > 0).then_some(7),
        };
        let entry = |number: u8| PendingState {
            id: EntryId { ms: 1, sequence: number.into() },
            consumer: consumer(number % consumers).name,
            delivered_ms: 9,
            deliveries: number.into(),
        };
        GroupState {
            name: vec![name].into(),
            cursor: GroupCursor { last_delivered_id: EntryId::MAX, entries_read: Some(3) },
            consumers: (0..consumers).map(consumer).collect(),
            pending: (0..pending).map(entry).collect(),
        }
    }

    fn read_all(transaction: &ShardTransaction<'_>, stream: &Stream) -> StreamState {
        StreamState::read(transaction, stream, StatePosition::default(), 1000).unwrap().0
    }

    #[test]
    fn pages_of_any_size_copy_the_whole_state() {
        let groups = vec![sample_group(0, 0, 0), sample_group(1, 4, 9), sample_group(2, 3, 0)];
        let max_deleted_id = EntryId { ms: 5, sequence: 5 };
        let original = StreamState { entries_added: 20, max_deleted_id, groups };
        for limit in 1..20 {
            let call = |transaction: &mut ShardTransaction<'_>| {
                let mut source = Stream::new(transaction);
                original.load_into(transaction, &mut source).unwrap();
                let mut copy = Stream::new(transaction);
                let mut position = Some(StatePosition::default());
                while let Some(start) = position {
                    let (page, next) =
                        StreamState::read(transaction, &source, start, limit).unwrap();
                    let items: usize = page.groups.iter().map(GroupState::item_count).sum();
                    assert!(items <= limit && page.groups.len() <= limit);
                    page.load_into(transaction, &mut copy).unwrap();
                    page.load_into(transaction, &mut copy).unwrap();
                    position = next;
                }
                assert_eq!(copy.last_id(), max_deleted_id);
                read_all(transaction, &copy)
            };
            let mut copied = MemoryShard::default().transact(call).unwrap();
            copied.groups.sort_by_key(|group| group.name.clone());
            for group in &mut copied.groups {
                group.consumers.sort_by_key(|consumer| consumer.name.clone());
            }
            assert_eq!(copied, original, "limit {limit}");
        }
    }
}
