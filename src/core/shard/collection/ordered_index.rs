//! An ordered set of byte strings of any length, stored in rows whose keys are short.
//!
//! The index is a radix tree with path compression, whose alphabet is chunks of `LABEL_BYTES`
//! bytes. Each node is a range of rows, and each row is keyed by its *label*: the next chunk of the
//! entries below it. A row is either a leaf, which holds the rest of one entry, or a branch, which
//! points to the node of the entries that share the label. An entry that differs from all others in
//! its first chunk is therefore one row in the root. Entries with a long common prefix cost one more
//! row to reach, however many of them there are.
//!
//! # Tombstones
//!
//! A deleted row leaves a tombstone, which scans must step over until compaction drops it. A queue
//! deletes at the end where it reads, so a scan from the start of the node would become slower with
//! every entry. Each node therefore records a lower and an upper bound of its labels, and scans stay
//! within them.
//!
//! A bound is moved to the nearest remaining row after `TIGHTEN_AFTER_REMOVALS` removals during
//! which no insertion extended it. Keeping the bounds exact would be slower: if new entries come and
//! go above one old entry, each removal would scan all the way back to that entry.

use bytes::{Buf, BufMut, Bytes};

use crate::listing::{Direction, KeyRange};
use crate::shard::collection::header::{CollectionError, CollectionId};
use crate::shard::procedure::transaction::ShardTransaction;
use crate::types::Key;

/// The byte that follows the collection ID in the keys of the index's rows.
const ROW_TAG: u8 = b'o';

/// The maximum length of a label. It is part of the stored format.
const LABEL_BYTES: usize = 128;

/// The number of removals after which a bound that was not extended is tightened.
const TIGHTEN_AFTER_REMOVALS: u8 = 32;

/// The maximum number of rows in the first read of a node. Later reads double in size.
const MAX_FIRST_PAGE_ROWS: usize = 32;

/// The maximum number of rows in one read.
const MAX_PAGE_ROWS: usize = 512;

/// Reads stop growing at this size, estimated from the rows of the previous read.
const MAX_PAGE_BYTES: usize = 1 << 20;

const MALFORMED_ROW: CollectionError = CollectionError::Corrupt("malformed index row");
const MISSING_ENTRY: CollectionError = CollectionError::Corrupt("missing index entry");
const DUPLICATE_ENTRY: CollectionError = CollectionError::Corrupt("duplicate index entry");

/// Splits the unmatched part of an entry into a label and the rest.
fn split_label(suffix: &[u8]) -> (&[u8], &[u8]) {
    suffix.split_at(suffix.len().min(LABEL_BYTES))
}

/// Returns the length of the whole chunks at the start of `left` and `right` that are equal.
fn common_chunk_bytes(left: &[u8], right: &[u8]) -> usize {
    let chunks = left.chunks_exact(LABEL_BYTES).zip(right.chunks_exact(LABEL_BYTES));
    chunks.take_while(|(left, right)| left == right).count() * LABEL_BYTES
}

/// An inclusive bound of the labels in a node.
#[derive(Clone, Debug, Default)]
struct LabelBound {
    label: Bytes,
    /// The number of rows that were removed from the node since the bound last moved.
    removals: u8,
}

impl LabelBound {
    fn at(label: &[u8]) -> LabelBound {
        LabelBound { label: Bytes::copy_from_slice(label), removals: 0 }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.removals);
        out.put_u8(self.label.len() as u8);
        out.put_slice(&self.label);
    }

    fn decode(bytes: &mut Bytes) -> Option<LabelBound> {
        let removals = bytes.try_get_u8().ok()?;
        let length = usize::from(bytes.try_get_u8().ok()?);
        (length <= bytes.len()).then(|| LabelBound { label: bytes.split_to(length), removals })
    }
}

/// The description of a node. It is stored in the branch that points to the node, or in the
/// collection's header for the root.
#[derive(Clone, Debug, Default)]
struct Node {
    /// Identifies the node within the index. The root is number 0.
    number: u64,
    row_count: u64,
    lower: LabelBound,
    upper: LabelBound,
}

impl Node {
    /// The length of a row's key without the label.
    const KEY_PREFIX_BYTES: usize = CollectionId::BYTES + 1 + 8;

    fn row_key(&self, id: CollectionId, label: &[u8]) -> Key {
        id.element_key(&[&[ROW_TAG], &self.number.to_be_bytes(), label])
    }

    /// Returns the keys of the rows whose labels are between `lower` and `upper`, inclusive.
    fn row_range(&self, id: CollectionId, lower: &[u8], upper: &[u8]) -> KeyRange {
        let start = self.row_key(id, lower.max(&self.lower.label));
        let last = self.row_key(id, upper.min(&self.upper.label));
        KeyRange { start, end: None }.through(&last, Direction::Forward)
    }

    /// Writes a row whose label is not in the node yet.
    fn add_row(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        id: CollectionId,
        label: &[u8],
        row: &Row,
    ) -> Result<(), CollectionError> {
        if self.row_count == 0 || label < &self.lower.label[..] {
            self.lower = LabelBound::at(label);
        }
        if self.row_count == 0 || label > &self.upper.label[..] {
            self.upper = LabelBound::at(label);
        }
        self.row_count += 1;
        Ok(transaction.put_element(self.row_key(id, label), row.encode())?)
    }

    /// Deletes a row, and tightens the bounds that are due.
    fn remove_row(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        id: CollectionId,
        label: &[u8],
    ) -> Result<(), CollectionError> {
        transaction.delete_element(self.row_key(id, label))?;
        self.row_count = self.row_count.checked_sub(1).ok_or(MISSING_ENTRY)?;
        if self.row_count == 0 {
            return Ok(());
        }
        for direction in [Direction::Forward, Direction::Reverse] {
            let bound = self.bound_mut(direction);
            bound.removals = bound.removals.saturating_add(1);
            if bound.removals >= TIGHTEN_AFTER_REMOVALS {
                let keys = self.row_range(id, &self.lower.label, &self.upper.label);
                let nearest = transaction.scan_elements(&keys, direction, 1)?;
                let (key, _) = nearest.first().ok_or(MISSING_ENTRY)?;
                *self.bound_mut(direction) = LabelBound::at(Node::label_of(key));
            }
        }
        Ok(())
    }

    /// Returns the bound at which a scan in `direction` starts.
    fn bound_mut(&mut self, direction: Direction) -> &mut LabelBound {
        match direction {
            Direction::Forward => &mut self.lower,
            Direction::Reverse => &mut self.upper,
        }
    }

    fn label_of(row_key: &Key) -> &[u8] {
        row_key.as_bytes().get(Node::KEY_PREFIX_BYTES..).unwrap_or_default()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.number);
        out.put_u64_le(self.row_count);
        self.lower.encode(out);
        self.upper.encode(out);
    }

    fn decode(bytes: &mut Bytes) -> Option<Node> {
        Some(Node {
            number: bytes.try_get_u64_le().ok()?,
            row_count: bytes.try_get_u64_le().ok()?,
            lower: LabelBound::decode(bytes)?,
            upper: LabelBound::decode(bytes)?,
        })
    }
}

/// The value of a row.
#[derive(Debug)]
struct Row {
    /// The bytes after the label: the rest of the entry in a leaf, and the whole chunks that all
    /// entries below it share in a branch.
    tail: Bytes,
    /// The node that a branch points to, or `None` in a leaf.
    child: Option<Node>,
}

impl Row {
    fn leaf(tail: &[u8]) -> Row {
        Row { tail: Bytes::copy_from_slice(tail), child: None }
    }

    fn read(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Option<Row>, CollectionError> {
        transaction.get_element(key)?.map(Row::decode).transpose()
    }

    fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(1 + self.tail.len());
        bytes.put_u8(u8::from(self.child.is_some()));
        if let Some(child) = &self.child {
            child.encode(&mut bytes);
        }
        bytes.put_slice(&self.tail);
        bytes.into()
    }

    fn decode(mut bytes: Bytes) -> Result<Row, CollectionError> {
        let child = match bytes.try_get_u8() {
            Ok(0) => None,
            Ok(1) => Some(Node::decode(&mut bytes).ok_or(MALFORMED_ROW)?),
            _ => return Err(MALFORMED_ROW),
        };
        Ok(Row { tail: bytes, child })
    }
}

/// A branch on the path from the root to an entry.
struct Branch<'e> {
    key: Key,
    label: &'e [u8],
    tail: Bytes,
    child: Node,
}

impl Branch<'_> {
    fn write(self, transaction: &mut ShardTransaction<'_>) -> Result<(), CollectionError> {
        let row = Row { tail: self.tail, child: Some(self.child) };
        Ok(transaction.put_element(self.key, row.encode())?)
    }
}

/// The row at which an entry is stored, or at which it diverges from the stored entries.
struct Position<'e> {
    /// The branches that lead to the row's node.
    path: Vec<Branch<'e>>,
    key: Key,
    label: &'e [u8],
    /// The bytes of the entry after the label.
    tail: &'e [u8],
    row: Option<Row>,
}

/// An ordered set of byte strings in the element rows of a collection.
///
/// The owner stores the index's [state](Self::encode) after each change.
#[derive(Clone, Debug)]
pub(super) struct OrderedIndex {
    id: CollectionId,
    root: Node,
    /// The highest node number so far. Numbers are not reused, so a new node has no tombstones.
    last_node_number: u64,
}

impl OrderedIndex {
    /// Creates an empty index.
    pub(super) fn new(id: CollectionId) -> OrderedIndex {
        OrderedIndex { id, root: Node::default(), last_node_number: 0 }
    }

    /// Appends the state to `out`. It does not contain the collection ID.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.last_node_number);
        self.root.encode(out);
    }

    /// Decodes the state from the start of `bytes`.
    pub(super) fn decode(id: CollectionId, bytes: &mut Bytes) -> Option<OrderedIndex> {
        let last_node_number = bytes.try_get_u64_le().ok()?;
        Some(OrderedIndex { id, root: Node::decode(bytes)?, last_node_number })
    }

    /// Adds an entry that is not in the index.
    pub(super) fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        entry: &[u8],
    ) -> Result<(), CollectionError> {
        let Position { mut path, key, label, tail, row } = self.find(transaction, entry)?;
        let Some(existing) = row else {
            let row = Row::leaf(tail);
            let Some(mut parent) = path.pop() else {
                return self.root.add_row(transaction, self.id, label, &row);
            };
            parent.child.add_row(transaction, self.id, label, &row)?;
            return parent.write(transaction);
        };
        if existing.child.is_none() && existing.tail == tail {
            return Err(DUPLICATE_ENTRY);
        }

        // The label is taken. Move its row into a new node, which starts at the first chunk in which
        // the tails differ, and add the entry beside it.
        let shared_bytes = common_chunk_bytes(&existing.tail, tail);
        self.last_node_number += 1;
        let mut child = Node { number: self.last_node_number, ..Node::default() };
        let (moved_label, moved_tail) = split_label(&existing.tail[shared_bytes..]);
        let moved = Row { tail: existing.tail.slice_ref(moved_tail), child: existing.child };
        child.add_row(transaction, self.id, moved_label, &moved)?;
        let (new_label, new_tail) = split_label(&tail[shared_bytes..]);
        child.add_row(transaction, self.id, new_label, &Row::leaf(new_tail))?;
        Branch { key, label, tail: existing.tail.slice(..shared_bytes), child }.write(transaction)
    }

    /// Removes an entry that is in the index.
    pub(super) fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        entry: &[u8],
    ) -> Result<(), CollectionError> {
        let Position { mut path, mut label, tail, row, .. } = self.find(transaction, entry)?;
        if !row.is_some_and(|row| row.child.is_none() && row.tail == tail) {
            return Err(MISSING_ENTRY);
        }
        // Remove the leaf, and then each branch whose node has become empty.
        while let Some(mut parent) = path.pop() {
            parent.child.remove_row(transaction, self.id, label)?;
            if parent.child.row_count > 0 {
                return parent.write(transaction);
            }
            label = parent.label;
        }
        self.root.remove_row(transaction, self.id, label)
    }

    /// Iterates over the entries in `range`. `expected` is the number of entries that the caller
    /// expects to take, and only determines how far the iterator reads ahead.
    pub(super) fn iter<'t, 'r>(
        &self,
        transaction: &'t ShardTransaction<'r>,
        range: KeyRange,
        direction: Direction,
        expected: usize,
    ) -> Entries<'t, 'r> {
        let mut entries = Entries {
            transaction,
            id: self.id,
            range,
            direction,
            first_page_rows: expected.clamp(1, MAX_FIRST_PAGE_ROWS),
            prefix: Vec::new(),
            scans: Vec::new(),
        };
        entries.enter(&self.root);
        entries
    }

    /// Follows the branches that match `entry`.
    fn find<'e>(
        &self,
        transaction: &ShardTransaction<'_>,
        entry: &'e [u8],
    ) -> Result<Position<'e>, CollectionError> {
        let mut path: Vec<Branch<'e>> = Vec::new();
        let mut suffix = entry;
        loop {
            let node = path.last().map_or(&self.root, |branch| &branch.child);
            let (label, tail) = split_label(suffix);
            let key = node.row_key(self.id, label);
            let is_in_bounds = (&node.lower.label[..]..=&node.upper.label[..]).contains(&label);
            let row = if is_in_bounds { Row::read(transaction, &key)? } else { None };
            match row {
                Some(Row { tail: shared, child: Some(child) })
                    if label.len() == LABEL_BYTES && tail.starts_with(&shared) =>
                {
                    suffix = &tail[shared.len()..];
                    path.push(Branch { key, label, tail: shared, child });
                }
                row => return Ok(Position { path, key, label, tail, row }),
            }
        }
    }
}

/// The progress of an iteration through one node.
struct NodeScan {
    /// The length of the prefix that all entries in the node share.
    prefix_bytes: usize,
    page: std::vec::IntoIter<(Key, Bytes)>,
    /// The rows after `page`, or `None` if there are none.
    unread: Option<KeyRange>,
    next_page_rows: usize,
}

impl NodeScan {
    fn next_row(
        &mut self,
        transaction: &ShardTransaction<'_>,
        direction: Direction,
    ) -> Result<Option<(Key, Bytes)>, CollectionError> {
        if self.page.len() == 0
            && let Some(unread) = self.unread.take().filter(|unread| !unread.is_empty())
        {
            let page = transaction.scan_elements(&unread, direction, self.next_page_rows)?;
            if let Some((last_key, _)) = page.last().filter(|_| page.len() == self.next_page_rows) {
                self.unread = Some(unread.after(last_key, direction));
                let page_bytes: usize = page.iter().map(|(_, value)| value.len()).sum();
                let rows_that_fit = MAX_PAGE_BYTES * page.len() / page_bytes.max(1);
                self.next_page_rows = (2 * page.len()).min(rows_that_fit).clamp(1, MAX_PAGE_ROWS);
            }
            self.page = page.into_iter();
        }
        Ok(self.page.next())
    }
}

/// A depth-first traversal of the entries in a range.
pub(super) struct Entries<'t, 'r> {
    transaction: &'t ShardTransaction<'r>,
    id: CollectionId,
    range: KeyRange,
    direction: Direction,
    first_page_rows: usize,
    /// The bytes on the path from the root to the current row.
    prefix: Vec<u8>,
    /// The scans of the nodes on that path.
    scans: Vec<NodeScan>,
}

impl Entries<'_, '_> {
    /// Starts to scan a node whose entries all start with `self.prefix`.
    fn enter(&mut self, node: &Node) {
        let prefix = &self.prefix[..];
        // An end of the range that starts with the prefix limits the labels. Any other end is either
        // below or above the whole node.
        let start = self.range.start.as_bytes();
        let lower = match start.strip_prefix(prefix) {
            Some(suffix) => split_label(suffix).0,
            None if start < prefix => &node.lower.label,
            None => return,
        };
        let upper = match self.range.end.as_ref().map(Key::as_bytes) {
            Some(end) if end <= prefix => return,
            Some(end) if end.starts_with(prefix) => split_label(&end[prefix.len()..]).0,
            _ => &node.upper.label,
        };
        self.scans.push(NodeScan {
            prefix_bytes: prefix.len(),
            page: Vec::new().into_iter(),
            unread: Some(node.row_range(self.id, lower, upper)),
            next_page_rows: self.first_page_rows,
        });
    }

    fn next_entry(&mut self) -> Result<Option<Bytes>, CollectionError> {
        while let Some(scan) = self.scans.last_mut() {
            let Some((key, value)) = scan.next_row(self.transaction, self.direction)? else {
                self.scans.pop();
                continue;
            };
            let row = Row::decode(value)?;
            self.prefix.truncate(scan.prefix_bytes);
            self.prefix.extend_from_slice(Node::label_of(&key));
            self.prefix.extend_from_slice(&row.tail);
            match row.child {
                Some(child) => self.enter(&child),
                None if self.is_in_range(&self.prefix) => {
                    return Ok(Some(Bytes::copy_from_slice(&self.prefix)));
                }
                None => {}
            }
        }
        Ok(None)
    }

    fn is_in_range(&self, entry: &[u8]) -> bool {
        entry >= self.range.start.as_bytes()
            && self.range.end.as_ref().is_none_or(|end| entry < end.as_bytes())
    }
}

impl Iterator for Entries<'_, '_> {
    type Item = Result<Bytes, CollectionError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_entry().inspect_err(|_| self.scans.clear()).transpose()
    }
}
