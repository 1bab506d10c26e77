//! A double-ended list of byte strings.
//!
//! The items are stored at consecutive positions, so an index maps directly to a row key. Reads
//! never go outside those positions, so the tombstones that a busy queue leaves behind cost
//! nothing. Inserting or removing in the middle moves the items on the shorter side.
//!
//! Dropping items from an end only changes the header. Their rows become *stale*, and
//! [`List::store`] deletes as many as fit into the call. Later writes delete the rest.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Header state | | position of the first item, of the first row, and after the last row (8 bytes each) |
//! | Item | collection ID, position (8 bytes, big-endian) | the item |

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use crate::listing::{Direction, KeyRange};
use crate::shard::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType,
};
use crate::shard::collection::reader::{ReadBudget, RowReader, maintenance_budget_bytes};
use crate::shard::procedure::transaction::ShardTransaction;
use crate::types::{Key, ROW_OVERHEAD_BYTES};

/// The position of the first item of a new list. No list can move far enough to reach 0.
const INITIAL_POSITION: u64 = 1 << 62;

/// The maximum number of stale rows that one operation deletes.
const MAX_SWEEP_ROWS: u64 = 16_384;

/// The number of stale rows that an operation deletes in addition to those that it dropped.
const EXTRA_SWEEP_ROWS: u64 = 32;

/// The write cost of a row, excluding its value.
const ROW_COST_BYTES: usize = CollectionId::BYTES + 8 + ROW_OVERHEAD_BYTES;

/// Reads of at most this many items use point reads, which are cheaper to start than a scan.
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
#[derive(Clone, Debug)]
pub struct List {
    /// The header without its state.
    header: CollectionHeader,
    /// The position of the first item.
    head: u64,
    /// The positions that have rows: those of the items, and the stale rows on either side.
    rows: Range<u64>,
    /// The number of items that were dropped through this handle since it was last stored.
    dropped: u64,
}

impl List {
    /// Creates an empty list with a new ID.
    pub fn new(transaction: &mut ShardTransaction<'_>) -> List {
        List {
            header: CollectionHeader::new(CollectionType::List, transaction),
            head: INITIAL_POSITION,
            rows: INITIAL_POSITION..INITIAL_POSITION,
            dropped: 0,
        }
    }

    /// Opens the list that `header` describes.
    ///
    /// # Errors
    /// Fails if the header is malformed.
    pub fn from_header(mut header: CollectionHeader) -> Result<List, CollectionError> {
        let mut state = std::mem::take(&mut header.state);
        match (state.try_get_u64_le(), state.try_get_u64_le(), state.try_get_u64_le()) {
            (Ok(head), Ok(start), Ok(end))
                if start <= head
                    && head.checked_add(header.len).is_some_and(|tail| tail <= end) =>
            {
                Ok(List { header, head, rows: start..end, dropped: 0 })
            }
            _ => Err(CollectionError::Corrupt("malformed list header")),
        }
    }

    /// Returns the header that describes the list in its current state.
    pub fn to_header(&self) -> CollectionHeader {
        let mut state = Vec::with_capacity(3 * 8);
        state.put_u64_le(self.head);
        state.put_u64_le(self.rows.start);
        state.put_u64_le(self.rows.end);
        CollectionHeader { state: state.into(), ..self.header.clone() }
    }

    /// Opens the list at `key`, if there is one. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load(
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<List>, CollectionError> {
        let header = CollectionHeader::load(transaction, key, CollectionType::List)?;
        header.map(List::from_header).transpose()
    }

    /// Like [`load`](Self::load), but requires the write permission instead.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_for_write(
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<List>, CollectionError> {
        let open =
            |value| List::from_header(CollectionHeader::expect_type(&value, CollectionType::List)?);
        transaction.get_for_write(key)?.map(open).transpose()
    }

    /// Like [`load_for_write`](Self::load_for_write), but creates an empty list if there is none.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_or_new(
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<List, CollectionError> {
        let existing = List::load_for_write(transaction, key)?;
        Ok(existing.unwrap_or_else(|| List::new(transaction)))
    }

    /// Removes stale rows and writes the header to `key`. Deletes the key if the list is empty.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn store(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<(), CollectionError> {
        // The rows of an empty list are reclaimed in the background, like those of a deleted one.
        if !self.is_empty() {
            self.remove_stale_rows(transaction)?;
        }
        Ok(self.to_header().store(transaction, key)?)
    }

    /// Returns the number of items.
    pub fn len(&self) -> u64 {
        self.header.len
    }

    /// Returns whether the list has no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the position of the first item. Unlike its index, the position of an item does not
    /// change when others are pushed or popped. Positions are never 0.
    pub fn first_position(&self) -> u64 {
        self.head
    }

    /// Returns the item at `index`, which must be below the length.
    ///
    /// # Errors
    /// Fails if the row cannot be read.
    pub fn get(
        &self,
        transaction: &ShardTransaction<'_>,
        index: u64,
    ) -> Result<Bytes, CollectionError> {
        debug_assert!(index < self.len());
        transaction.get_element(&self.row_key(self.head + index))?.ok_or(MISSING_ITEM)
    }

    /// Iterates over the items at `indexes`. Indexes beyond the end are ignored.
    pub fn iter<'t>(
        &self,
        transaction: &'t ShardTransaction<'_>,
        indexes: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Bytes, CollectionError>> + use<'t> {
        self.read_rows(transaction, indexes, direction).map(|row| Ok(row?.1))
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
    ) -> Result<Vec<Bytes>, CollectionError> {
        let budget = ReadBudget::new(transaction);
        let indexes = indexes.start..indexes.end.min(self.len());
        if indexes.end.saturating_sub(indexes.start) > MAX_POINT_READS {
            return budget.collect(self.iter(transaction, indexes, direction), Bytes::len);
        }
        let items = direction.iterate(indexes).map(|index| self.get(transaction, index));
        budget.collect(items, Bytes::len)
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
    ) -> Result<(), CollectionError> {
        debug_assert!(index < self.len());
        transaction.check_value_size(item.len())?;
        Ok(transaction
            .put_element(self.row_key(self.head + index), Bytes::copy_from_slice(item))?)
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
    ) -> Result<(), CollectionError> {
        self.insert(transaction, if end == End::Front { 0 } else { self.len() }, item)
    }

    /// Removes up to `count` items from one end, and returns them starting at that end.
    ///
    /// # Errors
    /// Fails if the items cannot be read, or exceed the [`ReadBudget`].
    pub fn pop(
        &mut self,
        transaction: &ShardTransaction<'_>,
        end: End,
        count: u64,
    ) -> Result<Vec<Bytes>, CollectionError> {
        let len = self.len();
        let count = count.min(len);
        let items = match end {
            End::Front => self.items(transaction, 0..count, Direction::Forward)?,
            End::Back => self.items(transaction, len - count..len, Direction::Reverse)?,
        };
        self.trim(if end == End::Front { count..len } else { 0..len - count });
        Ok(items)
    }

    /// Keeps only the items at `indexes`, which must be within the list.
    pub fn trim(&mut self, indexes: Range<u64>) {
        debug_assert!(indexes.start <= indexes.end && indexes.end <= self.len());
        let len = indexes.end - indexes.start;
        self.dropped += self.len() - len;
        self.head += indexes.start;
        self.header.len = len;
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
    ) -> Result<(), CollectionError> {
        debug_assert!(index <= self.len());
        if index < self.len() - index {
            self.shift(transaction, 0..index, End::Front, 1)?;
            self.head -= 1;
        } else {
            self.shift(transaction, index..self.len(), End::Back, 1)?;
        }
        self.header.len += 1;
        self.rows = self.rows.start.min(self.head)..self.rows.end.max(self.tail());
        self.set(transaction, index, item)
    }

    /// Removes the items at `indexes`, which must be ascending and below the length.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        indexes: &[u64],
    ) -> Result<(), CollectionError> {
        // The removed items split the others into runs. The longest run stays in place, and the
        // others move toward it, nearest first, so that no item is overwritten before it has moved.
        let len = self.len();
        let run = |number: usize| {
            let start = number.checked_sub(1).map_or(0, |previous| indexes[previous] + 1);
            start..indexes.get(number).copied().unwrap_or(len)
        };
        let run_len = |number: &usize| run(*number).end - run(*number).start;
        let longest = (0..=indexes.len()).max_by_key(run_len).unwrap_or_default();
        for number in (0..longest).rev() {
            self.shift(transaction, run(number), End::Back, (longest - number) as u64)?;
        }
        for number in longest + 1..=indexes.len() {
            self.shift(transaction, run(number), End::Front, (number - longest) as u64)?;
        }
        self.trim(longest as u64..len - (indexes.len() - longest) as u64);
        Ok(())
    }

    /// Copies the items into a list with a new ID and the same TTL and positions.
    ///
    /// # Errors
    /// Fails if a row cannot be read or written.
    pub fn copy(&self, transaction: &mut ShardTransaction<'_>) -> Result<List, CollectionError> {
        let id = CollectionId::generate(transaction);
        let header = CollectionHeader { id, ..self.header.clone() };
        let copy = List { header, head: self.head, rows: self.head..self.tail(), dropped: 0 };
        for index in 0..self.len() {
            let item = self.get(transaction, index)?;
            transaction.put_element(copy.row_key(self.head + index), item)?;
        }
        Ok(copy)
    }

    /// Copies the items at `indexes` to the positions that are `distance` closer to one end.
    fn shift(
        &self,
        transaction: &mut ShardTransaction<'_>,
        indexes: Range<u64>,
        toward: End,
        distance: u64,
    ) -> Result<(), CollectionError> {
        let direction = if toward == End::Front { Direction::Forward } else { Direction::Reverse };
        for index in direction.iterate(indexes) {
            let position = match toward {
                End::Front => self.head + index - distance,
                End::Back => self.head + index + distance,
            };
            let item = self.get(transaction, index)?;
            transaction.put_element(self.row_key(position), item)?;
        }
        Ok(())
    }

    /// Removes as many stale rows as is reasonable for one operation.
    fn remove_stale_rows(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
    ) -> Result<(), CollectionError> {
        let dropped = std::mem::take(&mut self.dropped);
        let budget_bytes = maintenance_budget_bytes(transaction);
        let max_rows = MAX_SWEEP_ROWS.min((budget_bytes / ROW_COST_BYTES) as u64);

        // If few items remain, move them to a new ID. All old rows are then reclaimed in the
        // background, even if the list is never written again.
        if dropped > max_rows && self.len() <= max_rows {
            let rows = self.read_rows(transaction, 0..self.len(), Direction::Forward);
            if let Some(rows) = rows.collect_within(budget_bytes)? {
                self.header.id = CollectionId::generate(transaction);
                self.rows = self.head..self.tail();
                return Ok(self.header.id.put_copies(transaction, rows)?);
            }
        }
        for _ in 0..max_rows.min(dropped + EXTRA_SWEEP_ROWS) {
            if self.rows.start < self.head {
                transaction.delete_element(self.row_key(self.rows.start))?;
                self.rows.start += 1;
            } else if self.rows.end > self.tail() {
                transaction.delete_element(self.row_key(self.rows.end - 1))?;
                self.rows.end -= 1;
            } else {
                break;
            }
        }
        Ok(())
    }

    fn read_rows<'t>(
        &self,
        transaction: &'t ShardTransaction<'_>,
        indexes: Range<u64>,
        direction: Direction,
    ) -> RowReader<'t> {
        let end = indexes.end.min(self.len());
        let start = indexes.start.min(end);
        let keys = KeyRange {
            start: self.row_key(self.head + start),
            end: Some(self.row_key(self.head + end)),
        };
        RowReader::new(transaction, keys, direction, end - start)
    }

    /// Returns the position after the last item.
    fn tail(&self) -> u64 {
        self.head + self.len()
    }

    fn row_key(&self, position: u64) -> Key {
        self.header.id.element_key(&[&position.to_be_bytes()])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::shard::procedure::memory::MemoryShard;
    use crate::shard::procedure::rows::Table;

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
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn list_matches_model(
            steps in prop::collection::vec((0..8, any::<u64>(), any::<u64>()), 0..60),
        ) {
            let mut shard = shard_with_items(40);
            // A low limit leaves stale rows behind, and makes short lists move.
            shard.limits.max_write_bytes = 6000;
            let mut model: VecDeque<Bytes> = update(&mut shard, contents).into();
            for (operation, first, second) in steps {
                let item = Bytes::from((first % 1000).to_string());
                let len = model.len() as u64;
                let index = first % (len + 1);
                let end = if second % 2 == 0 { End::Front } else { End::Back };
                update(&mut shard, |list, transaction| match operation {
                    0..=2 if len < 50 => {
                        list.push(transaction, end, &item).unwrap();
                        model.insert(if end == End::Front { 0 } else { model.len() }, item);
                    }
                    3 if len < 50 => {
                        list.insert(transaction, index, &item).unwrap();
                        model.insert(index as usize, item);
                    }
                    4 if index < len => {
                        list.set(transaction, index, &item).unwrap();
                        model[index as usize] = item;
                    }
                    5 => {
                        let is_removed = |index: &u64| (first & second) >> index & 1 == 1;
                        let indexes: Vec<u64> = (0..len).filter(is_removed).collect();
                        list.remove(transaction, &indexes).unwrap();
                        for index in indexes.iter().rev() {
                            model.remove(*index as usize);
                        }
                    }
                    6 => {
                        let stop = index + second % (len - index + 1);
                        list.trim(index..stop);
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
            }
        }
    }

    #[test]
    fn change_in_the_middle_moves_the_shorter_side() {
        let mut shard = shard_with_items(1000);
        for index in [3, 995] {
            update(&mut shard, |list, transaction| {
                list.insert(transaction, index, b"new").unwrap();
                list.remove(transaction, &[index]).unwrap();
                assert!(transaction.writes().len() <= 6);
            });
        }
    }

    #[test]
    fn later_writes_delete_the_rows_that_a_trim_left() {
        let mut shard = shard_with_items(1000);
        shard.limits.max_write_bytes = 20_000;
        update(&mut shard, |list, _| list.trim(250..750));
        assert!(shard.row_count(Table::Elements) > 500);
        for _ in 0..500 / EXTRA_SWEEP_ROWS {
            update(&mut shard, |list, transaction| list.set(transaction, 0, b"first").unwrap());
        }
        assert_eq!(shard.row_count(Table::Elements), 500);
    }

    #[test]
    fn trim_to_few_items_moves_them_to_a_new_id() {
        let mut shard = shard_with_items(1000);
        shard.limits.max_write_bytes = 20_000;
        let old_id = update(&mut shard, |list, _| {
            list.trim(500..502);
            list.header.id
        });
        assert_ne!(update(&mut shard, |list, _| list.header.id), old_id);
        assert_eq!(update(&mut shard, contents), ["500", "501"]);
    }
}
