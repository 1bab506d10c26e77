//! A double-ended list of byte strings.
//!
//! Each item is stored at a position that never changes, and an index maps the order of the items to
//! their positions. Reads never go outside those positions, so the tombstones that a busy queue
//! leaves behind cost nothing.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Header state | | start of the only run or 0, start and end of the used positions, first cursor (8 bytes each) |
//! | Item | collection ID, position (8 bytes, big-endian) | the item |

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use crate::collection::discarded::has_discarded_rows;
use crate::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType, Result,
};
use crate::collection::list_index::{INITIAL_POSITION, ListIndex, Run, item_key};
use crate::collection::reader::{ReadBudget, RowReader};
use crate::collection::store::transaction::ShardTransaction;
use crate::listing::{Direction, KeyRange};
use crate::types::Key;

/// Runs of at most this many items use point reads, which are cheaper to start than a scan.
const MAX_POINT_READS: u64 = 4;

const MISSING_ITEM: CollectionError = CollectionError::Corrupt("a list item is missing");

/// One end of a [`List`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The end with index 0.
    Front,
    /// The end with the highest index.
    Back,
}

/// A handle to a stored list. After changing the list, call [`store`](Self::store).
#[derive(Debug)]
pub struct List {
    /// The header without its state and its current length.
    header: CollectionHeader,
    index: ListIndex,
    /// Contains the positions of all items, and of all discarded rows that are not deleted yet.
    used: Run,
    first_cursor: u64,
}

impl List {
    /// Creates an empty list with a new ID.
    pub fn new(transaction: &mut ShardTransaction<'_>) -> List {
        let header = CollectionHeader::new(CollectionType::List, transaction);
        List {
            index: ListIndex::open(header.id, 0, Some(INITIAL_POSITION)),
            header,
            used: INITIAL_POSITION..INITIAL_POSITION,
            first_cursor: INITIAL_POSITION,
        }
    }

    /// Opens the list that `header` describes.
    ///
    /// # Errors
    /// Fails if the header is malformed.
    pub fn from_header(mut header: CollectionHeader) -> Result<List> {
        let mut state = std::mem::take(&mut header.state);
        match (state.try_get_u64_le(), state.try_get_u64_le(), state.try_get_u64_le()) {
            (Ok(head), Ok(start), Ok(end))
                if (head == 0 || start <= head)
                    && head.checked_add(header.len).is_some_and(|tail| tail <= end) =>
            {
                let index = ListIndex::open(header.id, header.len, (head != 0).then_some(head));
                // The cursor is optional in the stored header.
                let first_cursor = state.try_get_u64_le().unwrap_or(head);
                Ok(List { header, index, used: start..end, first_cursor })
            }
            _ => Err(CollectionError::Corrupt("malformed list header")),
        }
    }

    /// Writes the pending index changes, and returns the header, which the caller must store.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn flush(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<CollectionHeader> {
        self.index.flush(transaction)?;
        let mut state = Vec::with_capacity(4 * 8);
        state.put_u64_le(self.index.single_run().map_or(0, |run| run.start));
        state.put_u64_le(self.used.start);
        state.put_u64_le(self.used.end);
        state.put_u64_le(self.first_cursor);
        Ok(CollectionHeader { state: state.into(), len: self.len(), ..self.header.clone() })
    }

    /// Opens the list at `key`, if there is one. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Option<List>> {
        let header = CollectionHeader::load(transaction, key, CollectionType::List)?;
        header.map(List::from_header).transpose()
    }

    /// Like [`load`](Self::load), but requires the write permission instead.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_for_write(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Option<List>> {
        let open =
            |value| List::from_header(CollectionHeader::expect_type(&value, CollectionType::List)?);
        transaction.get_for_write(key)?.map(open).transpose()
    }

    /// Like [`load_for_write`](Self::load_for_write), but creates an empty list if there is none.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_or_new(transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<List> {
        let existing = List::load_for_write(transaction, key)?;
        Ok(existing.unwrap_or_else(|| List::new(transaction)))
    }

    /// Writes the pending index changes and the header, or deletes `key` if the list is empty.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn store(&mut self, transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<()> {
        Ok(self.flush(transaction)?.store(transaction, key)?)
    }

    /// Returns the number of items.
    pub fn len(&self) -> u64 {
        self.index.len()
    }

    /// Returns whether the list has no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the scan cursor of the first item. The other items have the following cursors.
    /// Unlike an index, a cursor does not change when items are pushed or popped, and is never 0.
    pub fn first_cursor(&self) -> u64 {
        self.first_cursor
    }

    /// Returns the item at `index`, which must be below the length.
    ///
    /// # Errors
    /// Fails if the row cannot be read.
    pub fn get(&self, transaction: &ShardTransaction<'_>, index: u64) -> Result<Bytes> {
        debug_assert!(index < self.len());
        read_item(transaction, self.header.id, self.index.position(transaction, index)?)
    }

    /// Iterates over the items at `indexes`. Indexes beyond the end are ignored.
    pub fn iter<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'t>,
        indexes: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Bytes>> + use<'t> {
        self.index.runs(transaction, indexes, direction).flat_map(move |run| match run {
            Ok(run) => read_run(transaction, self.header.id, run, direction),
            Err(error) => Box::new(std::iter::once(Err(error))),
        })
    }

    /// Returns the items at `indexes`. Indexes beyond the end are ignored.
    ///
    /// # Errors
    /// Fails if the items cannot be read, or exceed the [`ReadBudget`].
    pub fn items(
        &self,
        transaction: &ShardTransaction<'_>,
        indexes: Range<u64>,
        direction: Direction,
    ) -> Result<Vec<Bytes>> {
        ReadBudget::new(transaction).collect(self.iter(transaction, indexes, direction), Bytes::len)
    }

    /// Replaces the item at `index`, which must be below the length.
    ///
    /// # Errors
    /// Fails if the item is too large, or if the row cannot be written.
    pub fn set(
        &self,
        transaction: &mut ShardTransaction<'_>,
        index: u64,
        item: &[u8],
    ) -> Result<()> {
        debug_assert!(index < self.len());
        let position = self.index.position(transaction, index)?;
        self.write_item(transaction, position, item)
    }

    /// Adds an item at one end.
    ///
    /// # Errors
    /// Fails if the item is too large, or if the row cannot be written.
    pub fn push(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        end: End,
        item: &[u8],
    ) -> Result<()> {
        self.insert(transaction, if end == End::Front { 0 } else { self.len() }, item)
    }

    /// Removes up to `count` items from one end, and returns them starting at that end.
    ///
    /// # Errors
    /// Fails if the items cannot be read, or exceed the [`ReadBudget`].
    pub fn pop(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        end: End,
        count: u64,
    ) -> Result<Vec<Bytes>> {
        let len = self.len();
        let count = count.min(len);
        let items = match end {
            End::Front => self.items(transaction, 0..count, Direction::Forward)?,
            End::Back => self.items(transaction, len - count..len, Direction::Reverse)?,
        };
        self.trim(transaction, if end == End::Front { count..len } else { 0..len - count })?;
        Ok(items)
    }

    /// Keeps only the items at `indexes`, which must be within the list.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn trim(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        indexes: Range<u64>,
    ) -> Result<()> {
        debug_assert!(indexes.start <= indexes.end && indexes.end <= self.len());
        self.first_cursor += indexes.start;
        self.index.remove_range(transaction, indexes.end..self.len())?;
        self.index.remove_range(transaction, 0..indexes.start)
    }

    /// Inserts an item so that it has `index`, which must not exceed the length.
    ///
    /// # Errors
    /// Fails if the item is too large, or if a row cannot be read or written.
    pub fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        index: u64,
        item: &[u8],
    ) -> Result<()> {
        debug_assert!(index <= self.len());
        // The cursors of the items on the shorter side change.
        let end = if index < self.len() - index { End::Front } else { End::Back };
        self.first_cursor -= u64::from(end == End::Front);
        let position = self.allocate(transaction, end)?;
        self.write_item(transaction, position, item)?;
        self.index.insert(transaction, index, position)
    }

    /// Removes the items at `indexes`, which must be ascending and below the length.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        indexes: &[u64],
    ) -> Result<()> {
        self.first_cursor += indexes.partition_point(|index| *index < self.len() / 2) as u64;
        let groups = || indexes.chunk_by(|index, next| index + 1 == *next);
        transaction.reserve_memory(groups().count() * size_of::<Range<u64>>())?;
        let ranges: Vec<_> =
            groups().map(|group| group[0]..group[0] + group.len() as u64).collect();
        self.index.remove(transaction, &ranges)
    }

    /// Copies the items into a list with a new ID and the same TTL, and returns its header.
    pub(super) fn copy(&self, transaction: &mut ShardTransaction<'_>) -> Result<CollectionHeader> {
        let mut copy = List::new(transaction);
        copy.header.expires_at = self.header.expires_at;
        for index in 0..self.len() {
            let item = self.get(transaction, index)?;
            let position = copy.allocate(transaction, End::Back)?;
            transaction.put_element(item_key(copy.header.id, position), item)?;
            copy.index.insert(transaction, index, position)?;
        }
        copy.flush(transaction)
    }

    /// Returns a free position beyond one end of the used positions.
    fn allocate(&mut self, transaction: &ShardTransaction<'_>, end: End) -> Result<u64> {
        // Reusing the positions of popped items keeps a stack in a single run.
        if let Some(run) = self.index.single_run() {
            let has_gap = match end {
                End::Front => run.start != self.used.start,
                End::Back => run.end != self.used.end,
            };
            if has_gap && !has_discarded_rows(transaction, self.header.id)? {
                self.used = run;
            }
        }
        if end == End::Front {
            self.used.start -= 1;
            return Ok(self.used.start);
        }
        self.used.end += 1;
        Ok(self.used.end - 1)
    }

    fn write_item(
        &self,
        transaction: &mut ShardTransaction<'_>,
        position: u64,
        item: &[u8],
    ) -> Result<()> {
        transaction.check_value_size(item.len())?;
        let key = item_key(self.header.id, position);
        Ok(transaction.put_element(key, Bytes::copy_from_slice(item))?)
    }
}

fn read_item(transaction: &ShardTransaction<'_>, id: CollectionId, position: u64) -> Result<Bytes> {
    transaction.get_element(&item_key(id, position))?.ok_or(MISSING_ITEM)
}

fn read_run<'t>(
    transaction: &'t ShardTransaction<'t>,
    id: CollectionId,
    run: Run,
    direction: Direction,
) -> Box<dyn Iterator<Item = Result<Bytes>> + 't> {
    let len = run.end - run.start;
    if len <= MAX_POINT_READS {
        let read = move |position| read_item(transaction, id, position);
        return Box::new(direction.iterate(run).map(read));
    }
    let keys = KeyRange { start: item_key(id, run.start), end: Some(item_key(id, run.end)) };
    Box::new(RowReader::new(transaction, keys, direction, len).map(|row| Ok(row?.1)))
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::collection::garbage::tests::{reclaim_all, reclaim_once};
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;
    use crate::load::disk_space::DiskSpace;

    /// Changes the list at a fixed key in one call.
    fn update<T>(
        shard: &mut MemoryShard,
        change: impl FnOnce(&mut List, &mut ShardTransaction<'_>) -> T,
    ) -> T {
        let key = Key::new(b"list");
        let call = |transaction: &mut ShardTransaction<'_>| {
            let mut list = List::load_or_new(transaction, &key).unwrap();
            let output = change(&mut list, transaction);
            list.store(transaction, &key).unwrap();
            output
        };
        shard.transact(call).unwrap()
    }

    fn contents(list: &mut List, transaction: &mut ShardTransaction<'_>) -> Vec<Bytes> {
        list.items(transaction, 0..u64::MAX, Direction::Forward).unwrap()
    }

    fn shard_with_items(count: u64) -> MemoryShard {
        let mut shard = MemoryShard::default();
        update(&mut shard, |list, transaction| {
            for number in 0..count {
                list.push(transaction, End::Back, number.to_string().as_bytes()).unwrap();
            }
        });
        shard
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn list_matches_model(
            initial_len in prop_oneof![0..40_u64, 1500..2500_u64],
            steps in prop::collection::vec((0..8, any::<u64>(), any::<u64>()), 0..60),
        ) {
            let mut shard = shard_with_items(initial_len);
            let mut model: VecDeque<Bytes> = update(&mut shard, contents).into();
            for (operation, first, second) in steps {
                let item = Bytes::from((first % 1000).to_string());
                let len = model.len() as u64;
                let index = first % (len + 1);
                let end = if second % 2 == 0 { End::Front } else { End::Back };
                update(&mut shard, |list, transaction| match operation {
                    0..=2 => {
                        list.push(transaction, end, &item).unwrap();
                        model.insert(if end == End::Front { 0 } else { model.len() }, item);
                    }
                    3 => {
                        list.insert(transaction, index, &item).unwrap();
                        model.insert(index as usize, item);
                    }
                    4 if index < len => {
                        list.set(transaction, index, &item).unwrap();
                        model[index as usize] = item;
                    }
                    5 => {
                        let is_removed = |index: &u64| (first & second) >> (index % 64) & 1 == 1;
                        let indexes: Vec<u64> = (0..len).filter(is_removed).collect();
                        list.remove(transaction, &indexes).unwrap();
                        for index in indexes.iter().rev() {
                            model.remove(*index as usize);
                        }
                    }
                    6 => {
                        let stop = index + second % (len - index + 1);
                        list.trim(transaction, index..stop).unwrap();
                        model = model.drain(index as usize..stop as usize).collect();
                    }
                    _ => {
                        let pop = |_| match end {
                            End::Front => model.pop_front(),
                            End::Back => model.pop_back(),
                        };
                        let expected: Vec<Bytes> = (0..first % 7).filter_map(pop).collect();
                        assert_eq!(list.pop(transaction, end, first % 7).unwrap(), expected);
                    }
                });
                prop_assert_eq!(&model, &update(&mut shard, contents));
                if second % 5 == 0 {
                    reclaim_once(&mut shard);
                }
            }
            reclaim_all(&mut shard);
            let popped = update(&mut shard, |list, it| list.pop(it, End::Back, u64::MAX)).unwrap();
            prop_assert!(popped.iter().eq(model.iter().rev()));
            reclaim_all(&mut shard);
            prop_assert_eq!(shard.row_count(Table::Elements), 0);
        }
    }

    #[test]
    fn change_in_the_middle_moves_no_items() {
        update(&mut shard_with_items(1000), |list, transaction| {
            list.insert(transaction, 400, b"new").unwrap();
            list.remove(transaction, &[600]).unwrap();
            list.flush(transaction).unwrap();
            assert_eq!(transaction.writes().len(), 3);
        });
    }

    #[test]
    fn queues_and_stacks_write_one_row_for_each_item() {
        let mut shard = shard_with_items(200);
        update(&mut shard, |list, transaction| {
            list.remove(transaction, &[50]).unwrap();
            list.trim(transaction, 100..190).unwrap();
        });
        reclaim_all(&mut shard);
        for end in [End::Front, End::Back, End::Front] {
            update(&mut shard, |list, transaction| {
                list.pop(transaction, End::Front, 1).unwrap();
                list.push(transaction, end, b"item").unwrap();
            });
            assert_eq!(shard.row_count(Table::Elements), 90);
        }
    }

    #[test]
    fn removals_are_small_and_possible_on_a_full_disk() {
        let mut shard = shard_with_items(10_001);
        shard.disk_space = DiskSpace::DeletesOnly;
        update(&mut shard, |list, transaction| list.remove(transaction, &[9000])).unwrap();
        let scattered: Vec<u64> = (0..10_000).step_by(2).collect();
        shard.limits.max_write_bytes = 8 * scattered.len();
        update(&mut shard, |list, transaction| list.remove(transaction, &scattered)).unwrap();
        shard.limits.max_write_bytes = 8000;
        update(&mut shard, |list, transaction| list.trim(transaction, 2000..2002)).unwrap();
        reclaim_all(&mut shard);
        assert_eq!(update(&mut shard, contents), ["4001", "4003"]);
        assert_eq!(shard.row_count(Table::Elements), 3);
    }

    #[test]
    fn header_without_a_cursor_is_valid() {
        update(&mut shard_with_items(2), |list, transaction| {
            let mut header = list.flush(transaction).unwrap();
            header.state.truncate(3 * 8);
            assert_eq!(contents(&mut List::from_header(header).unwrap(), transaction), ["0", "1"]);
        });
    }
}
