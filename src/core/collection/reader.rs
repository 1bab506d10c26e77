//! Reading many element rows with bounded memory.

use bytes::Bytes;

use crate::collection::header::{CollectionError, Result};
use crate::collection::store::transaction::{ShardTransaction, TransactionError};
use crate::collection::store::working_memory::WorkingMemory;
use crate::listing::{Direction, KeyRange};
use crate::types::Key;

/// The number of rows in the first page of a [`RowReader`]. The page is small because many callers
/// stop early.
const MIN_PAGE_ROWS: usize = 16;

/// The maximum number of rows in a page.
const MAX_PAGE_ROWS: usize = 1024;

/// The optional writes of a call use at most one in this many bytes of its write limit.
const MAINTENANCE_DIVISOR: usize = 4;

/// Returns the write cost that an operation may spend on work that it could also skip. All earlier
/// writes of the call count as optional, except for `required_bytes`.
pub(super) fn maintenance_budget_bytes(
    transaction: &ShardTransaction<'_>,
    required_bytes: usize,
) -> usize {
    let max_bytes = transaction.environment().limits().max_write_bytes;
    let used_bytes = transaction.writes().cost_bytes();
    let optional_bytes = used_bytes.saturating_sub(required_bytes);
    let budget = (max_bytes / MAINTENANCE_DIVISOR).saturating_sub(optional_bytes);
    budget.min(max_bytes.saturating_sub(used_bytes) / 2)
}

/// An iterator over a range of element rows, which reads them from storage in pages.
pub struct RowReader<'t> {
    transaction: &'t ShardTransaction<'t>,
    unread: KeyRange,
    direction: Direction,
    /// The number of rows that may still be read from storage.
    remaining_rows: u64,
    page_rows: usize,
    page: std::vec::IntoIter<(Key, Bytes)>,
}

impl<'t> RowReader<'t> {
    /// Creates an iterator over the first `max_rows` rows in `keys`. A caller that knows the number
    /// of rows passes it, so that the tombstones after the last row are not read.
    pub fn new(
        transaction: &'t ShardTransaction<'_>,
        keys: KeyRange,
        direction: Direction,
        max_rows: u64,
    ) -> RowReader<'t> {
        RowReader {
            transaction,
            unread: keys,
            direction,
            remaining_rows: max_rows,
            page_rows: MIN_PAGE_ROWS,
            page: Vec::new().into_iter(),
        }
    }

    fn read_page(&mut self) -> Result<()> {
        // The count is restored only after a full page, so an error or a short page is the end.
        let remaining_rows = std::mem::take(&mut self.remaining_rows);
        let limit = remaining_rows.min(self.page_rows as u64) as usize;
        let page = self.transaction.scan_element_page(&self.unread, self.direction, limit)?;
        if let Some(last_key) = &page.reached {
            self.unread = self.unread.after(last_key, self.direction);
            self.remaining_rows = remaining_rows - page.rows.len() as u64;
        }
        self.page_rows = (2 * page.rows.len()).clamp(MIN_PAGE_ROWS, MAX_PAGE_ROWS);
        self.page = page.rows.into_iter();
        Ok(())
    }
}

impl Iterator for RowReader<'_> {
    type Item = Result<(Key, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.len() == 0
            && self.remaining_rows > 0
            && let Err(error) = self.read_page()
        {
            return Some(Err(error));
        }
        self.page.next().map(Ok)
    }
}

/// Limits the total size of the elements that an operation collects in memory. The limit is the
/// maximum size of a reply. The budget also reserves working memory for the elements, until the
/// innermost memory scope ends.
#[derive(Debug)]
pub struct ReadBudget {
    used_bytes: usize,
    max_bytes: usize,
    memory: WorkingMemory,
}

impl ReadBudget {
    /// The cost of an element in addition to its bytes. It also bounds the number of elements.
    const ELEMENT_OVERHEAD_BYTES: usize = 12;

    /// The memory overhead of a collected element: its allocation and its slots in result lists.
    const ELEMENT_MEMORY_BYTES: usize = 128;

    /// The memory used to track the rank of a sampled element, which is stored in a list and a set.
    const RANK_MEMORY_BYTES: usize = 32;

    /// Creates an unused budget.
    pub fn new(transaction: &ShardTransaction<'_>) -> ReadBudget {
        let environment = transaction.environment();
        let max_bytes = environment.limits().max_reply_bytes;
        ReadBudget { used_bytes: 0, max_bytes, memory: environment.memory().clone() }
    }

    /// Accounts for one element of the given size.
    ///
    /// # Errors
    /// Fails if the budget is exceeded, or if working memory cannot be reserved.
    pub fn charge(&mut self, bytes: usize) -> Result<()> {
        self.used_bytes = self.used_bytes.saturating_add(bytes + Self::ELEMENT_OVERHEAD_BYTES);
        self.check_count(0)?;
        self.reserve(bytes + Self::ELEMENT_MEMORY_BYTES)
    }

    fn reserve(&self, bytes: usize) -> Result<()> {
        Ok(self.memory.reserve_in_scope(bytes).map_err(TransactionError::from)?)
    }

    /// Checks that `count` more elements would fit if they were all empty, and reserves working
    /// memory for sampling their ranks.
    ///
    /// # Errors
    /// Fails if the elements would exceed the budget, or if the memory cannot be reserved.
    pub fn check_count(&self, count: u64) -> Result<()> {
        let bytes = count.saturating_mul(Self::ELEMENT_OVERHEAD_BYTES as u64);
        if bytes.saturating_add(self.used_bytes as u64) > self.max_bytes as u64 {
            return Err(CollectionError::ReadTooLarge { max_bytes: self.max_bytes });
        }
        self.reserve((count as usize).saturating_mul(Self::RANK_MEMORY_BYTES))
    }

    /// Collects `elements`, and accounts for each of them.
    ///
    /// # Errors
    /// Fails if an element cannot be read, or if the budget is exceeded.
    pub fn collect<T>(
        mut self,
        elements: impl Iterator<Item = Result<T>>,
        size_bytes: impl Fn(&T) -> usize,
    ) -> Result<Vec<T>> {
        let mut collected = Vec::new();
        for element in elements {
            let element = element?;
            self.charge(size_bytes(&element))?;
            collected.push(element);
        }
        Ok(collected)
    }
}
