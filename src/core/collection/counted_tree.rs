//! A counted B+tree: a sequence of short byte strings that are addressed by rank.
//!
//! Each node is stored in one element row. Nodes are numbered randomly, so row keys reveal nothing
//! about the entries or their order. For each child, a branch stores the first entry and the number
//! of entries in the child's subtree. A search by rank or by predicate therefore reads one node per
//! level, and an update rewrites one node per level. The tree never compares entries: the caller is
//! responsible for keeping them sorted.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Leaf | collection ID, tree name, node number (8) | height 0 (1), then each entry |
//! | Counted leaf | the same | `0x80`, then each entry and its count (6) |
//! | Branch | the same | height (1), then each child's first entry, count (6) and node number (8) |
//!
//! An entry is stored as its length (1) and its bytes. A branch stores an empty entry for its first
//! child, because searches never need it. The root has the number 0, so the tree needs no state in
//! the collection's header. An empty tree has no rows.
//!
//! An entry normally occupies one rank. A leaf stores counts only if one of its entries occupies
//! [several](CountedTree::insert_counted).
//!
//! A large removal [detaches](CountedTree::detach) the subtrees that it covers without reading them.
//! Scattered removals can [hide](CountedTree::remove_or_hide) entries instead of rewriting a leaf
//! for each. The highest bit of the leaf's count is then set, and a bit mask (4) follows the count.
//!
//! A removal merges a sparse node with a sibling if the merged node would have spare capacity. A
//! removal never redistributes entries or splits nodes, so it adds no rows and can run on a full
//! disk. The height remains logarithmic in the number of insertions (Sen and Tarjan, "Deletion
//! Without Rebalancing in Multiway Search Trees", 2014).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use crate::collection::discarded::{Detached, DiscardRecord, OwnedRows, Payload, is_eager};
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::reader::maintenance_budget_bytes;
use crate::collection::store::transaction::ShardTransaction;
use crate::listing::Direction;
use crate::types::Key;

/// Takes the place of the height in a leaf that stores counts.
const COUNTED_LEAF: u8 = 0x80;

/// The node number of the root.
const ROOT: u64 = 0;

/// The maximum number of slots in a node. With larger nodes, a change writes fewer rows but more
/// bytes.
const FAN_OUT: usize = 32;

/// The maximum height of a stored node. It bounds the recursion in a corrupt tree.
const MAX_HEIGHT: u8 = 64;

/// The encoded size of a child's entry count.
const COUNT_BYTES: usize = 6;

/// The bit of an encoded count that indicates a mask of hidden entries.
const HAS_HIDDEN: u64 = 1 << (8 * COUNT_BYTES - 1);

/// The tree flushes automatically once it has this many changed nodes.
const MAX_CHANGED_NODES: usize = 4096;

/// The estimated memory usage of a changed node, including the row buffer that its slots share.
const NODE_MEMORY_BYTES: usize = FAN_OUT * (size_of::<Slot>() + 48);

const MALFORMED_NODE: CollectionError = CollectionError::Corrupt("malformed index node");
const MISSING_NODE: CollectionError = CollectionError::Corrupt("an index node is missing");
const MISSING_RANK: CollectionError = CollectionError::Corrupt("the index has too few entries");

/// An entry of a leaf, or a child of a branch.
#[derive(Clone, Debug)]
struct Slot {
    /// In a leaf, the entry. In a branch, the first entry in the child's subtree. The first slot of
    /// a branch has a valid entry only after [`CountedTree::take_child`] has returned the branch.
    entry: Bytes,
    /// The number of ranks that the entry or the subtree occupies.
    count: u64,
    /// The node number of the child. It is unused in a leaf.
    child: u64,
    /// If the child is a leaf, a bit for each entry that is still in its row, but has been removed.
    hidden: u32,
}

impl Slot {
    fn for_entry(entry: Bytes) -> Slot {
        Slot { entry, count: 1, child: ROOT, hidden: 0 }
    }
}

#[derive(Clone, Debug, Default)]
struct Node {
    /// The distance from the leaves.
    height: u8,
    slots: Vec<Slot>,
}

impl Node {
    fn is_leaf(&self) -> bool {
        self.height == 0
    }

    /// Returns the number of ranks below the first `slots` slots.
    fn count_before(&self, slots: usize) -> u64 {
        self.slots[..slots].iter().map(|slot| slot.count).sum()
    }

    fn count(&self) -> u64 {
        self.count_before(self.slots.len())
    }

    /// Returns the index of the slot that contains `rank`, or of the last slot if none does.
    fn slot_at(&self, rank: u64) -> usize {
        let mut end = 0;
        let index = self.slots.iter().position(|slot| {
            end += slot.count;
            rank < end
        });
        index.unwrap_or(self.slots.len().saturating_sub(1))
    }

    /// Returns the number of slots that end at or before `rank`.
    fn slots_before(&self, rank: u64) -> usize {
        if rank < self.count() { self.slot_at(rank) } else { self.slots.len() }
    }

    fn encode(&self) -> Bytes {
        let slot_bytes = |slot: &Slot| 1 + slot.entry.len() + COUNT_BYTES + size_of::<u64>();
        let mut row = Vec::with_capacity(1 + self.slots.iter().map(slot_bytes).sum::<usize>());
        let is_counted_leaf = self.is_leaf() && self.slots.iter().any(|slot| slot.count != 1);
        let kind = if is_counted_leaf { COUNTED_LEAF } else { self.height };
        row.put_u8(kind);
        for (index, slot) in self.slots.iter().enumerate() {
            let entry: &[u8] = if index == 0 && !self.is_leaf() { &[] } else { &slot.entry };
            row.put_u8(entry.len() as u8);
            row.put_slice(entry);
            if slot.hidden != 0 {
                row.put_uint_le(slot.count | HAS_HIDDEN, COUNT_BYTES);
                row.put_u32_le(slot.hidden);
            } else if kind > 0 {
                row.put_uint_le(slot.count, COUNT_BYTES);
            }
            if !self.is_leaf() {
                row.put_u64_le(slot.child);
            }
        }
        row.into_boxed_slice().into()
    }

    fn decode(mut row: Bytes) -> Option<Node> {
        let kind = row.try_get_u8().ok()?;
        let height = match kind {
            COUNTED_LEAF => 0,
            0..=MAX_HEIGHT => kind,
            _ => return None,
        };
        let mut slots = Vec::with_capacity(FAN_OUT + 1);
        while let Ok(length) = row.try_get_u8().map(usize::from) {
            if length > row.len() || slots.len() == FAN_OUT {
                return None;
            }
            let mut slot = Slot::for_entry(row.split_to(length));
            if kind > 0 {
                slot.count = row.try_get_uint_le(COUNT_BYTES).ok()?;
            }
            if slot.count & HAS_HIDDEN != 0 {
                slot.count ^= HAS_HIDDEN;
                slot.hidden = row.try_get_u32_le().ok()?;
            }
            if height > 0 {
                slot.child = row.try_get_u64_le().ok()?;
            }
            slots.push(slot);
        }
        (!slots.is_empty()).then_some(Node { height, slots })
    }
}

/// How a removal changes the nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// Rewrites or deletes every node that has one of the entries.
    Delete,
    /// Leaves the rows of the subtrees that it covers completely.
    Detach,
    /// Hides a single entry, unless its leaf is already changed or becomes sparse.
    Hide,
}

/// A handle to a tree of a collection.
///
/// Changed nodes stay in memory until they are [flushed](Self::flush), so that a command with many
/// members writes each node once. After an error, the handle must be dropped and the transaction
/// rolled back.
#[derive(Debug)]
pub(super) struct CountedTree {
    id: CollectionId,
    /// The bytes that follow the collection ID in the keys of the nodes.
    name: Key,
    fan_out: usize,
    changed: BTreeMap<u64, Node>,
    /// The number of changed nodes for which working memory has been reserved.
    reserved_nodes: usize,
}

impl CountedTree {
    /// Opens the tree `name` of a collection. A tree that was never written is empty.
    pub(super) fn open(id: CollectionId, name: &[u8]) -> CountedTree {
        let name = Key::new(name);
        CountedTree { id, name, fan_out: FAN_OUT, changed: BTreeMap::new(), reserved_nodes: 0 }
    }

    /// Returns the number of ranks.
    pub(super) fn len(&self, transaction: &ShardTransaction<'_>) -> Result<u64> {
        Ok(self.read_root(transaction)?.count())
    }

    /// Returns the rank of the first entry for which `is_before` is false. As with
    /// `slice::partition_point`, the entries must be partitioned by the predicate.
    pub(super) fn partition_point(
        &self,
        transaction: &ShardTransaction<'_>,
        is_before: &dyn Fn(&[u8]) -> Result<bool>,
    ) -> Result<u64> {
        let mut node = self.read_root(transaction)?;
        let mut rank = 0;
        loop {
            let mut low = usize::from(!node.is_leaf());
            let mut high = node.slots.len();
            while low < high {
                let middle = low.midpoint(high);
                if is_before(&node.slots[middle].entry)? {
                    low = middle + 1;
                } else {
                    high = middle;
                }
            }
            if node.is_leaf() {
                return Ok(rank + node.count_before(low));
            }
            // Descend into the last child whose first entry satisfies `is_before`, or into the
            // first child if there is none.
            rank += node.count_before(low - 1);
            node = self.read_child(transaction, &node, low - 1)?;
        }
    }

    /// Iterates over the entries with the given ranks, all of which must exist. Each node is read
    /// once.
    pub(super) fn iter<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
        mut ranks: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Bytes>> + use<'t> {
        let mut cursor: Cursor<'t> = self.cursor(transaction);
        std::iter::from_fn(move || {
            let rank = direction.iterate(&mut ranks).next()?;
            // An error ends the iteration.
            Some(cursor.seek(rank).map(|(_, entry)| entry).inspect_err(|_| ranks = 0..0))
        })
    }

    /// Returns a cursor for reading entries by rank.
    pub(super) fn cursor<'t>(&'t self, transaction: &'t ShardTransaction<'_>) -> Cursor<'t> {
        Cursor { tree: self, transaction, path: Vec::new() }
    }

    /// Inserts `entry` at `rank`. The entry must not be longer than 255 bytes.
    pub(super) fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        rank: u64,
        entry: Bytes,
    ) -> Result<()> {
        self.insert_counted(transaction, rank, entry, 1)
    }

    /// Inserts an entry that occupies `count` ranks. No later insertion or removal may start or end
    /// within those ranks.
    pub(super) fn insert_counted(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        rank: u64,
        entry: Bytes,
        count: u64,
    ) -> Result<()> {
        debug_assert!(u8::try_from(entry.len()).is_ok());
        let mut root = self.take_root(transaction)?;
        if rank > root.count() {
            return Err(MISSING_RANK);
        }
        let slot = Slot { count, ..Slot::for_entry(entry) };
        if let Some(right) = self.insert_below(transaction, &mut root, rank, slot)? {
            // The root keeps its number, so its left half moves to a new node too.
            let height = root.height + 1;
            let number = self.unused_number(transaction)?;
            root = Node { height, slots: vec![self.put(number, root), right] };
        }
        self.put_root(transaction, root)
    }

    /// Removes and returns the entries with the given ranks, all of which must exist.
    pub(super) fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        ranks: Range<u64>,
    ) -> Result<Vec<Bytes>> {
        Ok(self.cut(transaction, ranks, Removal::Delete)?.entries)
    }

    /// Removes and returns the entry at `rank`. In a call that has already written much, the entry
    /// stays in its leaf's row until that is next written, and only the branches change.
    ///
    /// If the leaf is detached before then, the rows that the entry owned are reclaimed once more.
    pub(super) fn remove_or_hide(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        rank: u64,
    ) -> Result<Bytes> {
        let unflushed_bytes = self.changed.len() * NODE_MEMORY_BYTES;
        let has_budget = unflushed_bytes < maintenance_budget_bytes(transaction, 0);
        let removal = if has_budget { Removal::Delete } else { Removal::Hide };
        self.cut(transaction, rank..rank + 1, removal)?.entries.pop().ok_or(MISSING_RANK)
    }

    /// Removes the entries with the given ranks and the rows that they own, with a logarithmic
    /// number of writes.
    pub(super) fn discard(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        ranks: Range<u64>,
        payload: Option<Payload>,
    ) -> Result<()> {
        if !is_eager(transaction, ranks.end.saturating_sub(ranks.start)) {
            return self.detach(transaction, ranks, OwnedRows::Payload(payload));
        }
        for entry in self.remove(transaction, ranks)? {
            if let Some(key) = payload.as_ref().and_then(|payload| payload.key(self.id, &entry)) {
                transaction.delete_element(key)?;
            }
        }
        Ok(())
    }

    /// Removes the entries with the given ranks. Their nodes and the rows that they own are deleted
    /// in the background.
    pub(super) fn detach(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        ranks: Range<u64>,
        owned: OwnedRows,
    ) -> Result<()> {
        let detached = self.cut(transaction, ranks, Removal::Detach)?;
        DiscardRecord::Tree { name: self.name.clone(), owned, detached }.add(transaction, self.id)
    }

    /// Deletes a detached node, and adds its children or entries to `detached`.
    pub(super) fn delete_detached_node(
        &self,
        transaction: &mut ShardTransaction<'_>,
        number: u64,
        detached: &mut Detached,
    ) -> Result<()> {
        // The node is missing if a range that contains the whole tree has been reclaimed.
        let Some(node) = self.read(transaction, number)? else { return Ok(()) };
        if node.is_leaf() {
            detached.entries.extend(node.slots.iter().map(|slot| slot.entry.clone()));
        } else {
            detached.nodes.extend(node.slots.iter().map(|slot| slot.child));
        }
        Ok(transaction.delete_element(self.node_key(number))?)
    }

    /// Removes the given ranks from the tree, and returns the parts that held them.
    fn cut(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        ranks: Range<u64>,
        removal: Removal,
    ) -> Result<Detached> {
        let mut removed = Detached::default();
        if ranks.is_empty() {
            return Ok(removed);
        }
        let mut root = self.take_root(transaction)?;
        if ranks.end > root.count() {
            return Err(MISSING_RANK);
        }
        self.remove_below(transaction, &mut root, ranks, removal, &mut removed)?;
        while !root.is_leaf() && root.slots.len() == 1 {
            let child = self.take_child(transaction, &root, 0)?;
            transaction.delete_element(self.node_key(root.slots[0].child))?;
            root = child;
        }
        self.put_root(transaction, root)?;
        Ok(removed)
    }

    /// Writes the changed nodes to the transaction.
    pub(super) fn flush(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<()> {
        while let Some((number, node)) = self.changed.pop_first() {
            transaction.put_element(self.node_key(number), node.encode())?;
        }
        Ok(())
    }

    /// Inserts `slot` at `rank` in the subtree of `node`. If `node` overflows, splits it and returns
    /// the slot for its new right sibling.
    fn insert_below(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        node: &mut Node,
        rank: u64,
        slot: Slot,
    ) -> Result<Option<Slot>> {
        // A rank between two children goes to the right one, so this holds only at the tree's end.
        let is_append = rank == node.count();
        if node.is_leaf() {
            node.slots.insert(node.slots_before(rank), slot);
        } else {
            let index = node.slot_at(rank);
            let child_rank = rank - node.count_before(index);
            let mut child = self.take_child(transaction, node, index)?;
            if let Some(right) = self.insert_below(transaction, &mut child, child_rank, slot)? {
                node.slots.insert(index + 1, right);
            }
            node.slots[index] = self.put(node.slots[index].child, child);
        }
        if node.slots.len() <= self.fan_out {
            return Ok(None);
        }
        // Further appends would never fill the left node, so it stays full.
        let left_slots = if is_append { self.fan_out } else { node.slots.len() / 2 };
        let right = Node { height: node.height, slots: node.slots.split_off(left_slots) };
        let number = self.unused_number(transaction)?;
        Ok(Some(self.put(number, right)))
    }

    /// Moves the entries at `ranks` within `node` to `removed`. The node may become empty.
    fn remove_below(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        node: &mut Node,
        ranks: Range<u64>,
        removal: Removal,
        removed: &mut Detached,
    ) -> Result<()> {
        if node.is_leaf() {
            let slots = node.slots_before(ranks.start)..node.slots_before(ranks.end);
            removed.entries.extend(node.slots.drain(slots).map(|slot| slot.entry));
            return Ok(());
        }
        let mut index = node.slot_at(ranks.start);
        // The rank that the first entry of the child at `index` had before the removal.
        let mut start = node.count_before(index);
        let mut sparse_children = Vec::new();
        while start < ranks.end {
            let Slot { count, child: number, .. } = node.slots[index];
            let child_ranks = ranks.start.saturating_sub(start)..count.min(ranks.end - start);
            start += count;
            if removal == Removal::Hide
                && node.height == 1
                && count > self.fan_out as u64 / 4 + 1
                && !self.changed.contains_key(&number)
            {
                removed.entries.push(self.hide(transaction, node, index, child_ranks.start)?);
                break;
            }
            if removal == Removal::Detach && child_ranks == (0..count) {
                removed.nodes.push(node.slots.remove(index).child);
                continue;
            }
            let mut child = self.take_child(transaction, node, index)?;
            self.remove_below(transaction, &mut child, child_ranks, removal, removed)?;
            if child.slots.is_empty() {
                transaction.delete_element(self.node_key(number))?;
                node.slots.remove(index);
                continue;
            }
            if child.slots.len() <= self.fan_out / 4 {
                sparse_children.push(index);
            }
            node.slots[index] = self.put(number, child);
            index += 1;
        }
        // A merge shifts the later slots, so the children are merged from right to left.
        for index in sparse_children.into_iter().rev() {
            if !self.try_merge(transaction, node, index + 1)? {
                self.try_merge(transaction, node, index)?;
            }
        }
        Ok(())
    }

    /// Hides and returns the entry at `rank` within the leaf at `index`, which has other entries.
    fn hide(
        &self,
        transaction: &ShardTransaction<'_>,
        parent: &mut Node,
        index: usize,
        rank: u64,
    ) -> Result<Bytes> {
        let mut leaf = self.read_child(transaction, parent, index)?.into_owned();
        let offset = leaf.slot_at(rank);
        let removed = leaf.slots.remove(offset);
        let slot = &mut parent.slots[index];
        let bit = (0..u32::BITS).filter(|bit| slot.hidden >> bit & 1 == 0).nth(offset);
        slot.hidden |= 1 << bit.ok_or(MALFORMED_NODE)?;
        slot.count -= removed.count;
        // A slice would keep the whole leaf in memory.
        slot.entry = Bytes::copy_from_slice(&leaf.slots.first().ok_or(MALFORMED_NODE)?.entry);
        Ok(removed.entry)
    }

    /// Tries to merge the child at `index` into its left sibling, and returns whether it did.
    ///
    /// The merged node must be at most three quarters full, so that the next few insertions do not
    /// split it again.
    fn try_merge(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        parent: &mut Node,
        index: usize,
    ) -> Result<bool> {
        if !(1..parent.slots.len()).contains(&index) {
            return Ok(false);
        }
        let slots = self.read_child(transaction, parent, index - 1)?.slots.len()
            + self.read_child(transaction, parent, index)?.slots.len();
        if slots > self.fan_out * 3 / 4 {
            return Ok(false);
        }
        let mut left = self.take_child(transaction, parent, index - 1)?;
        left.slots.extend(self.take_child(transaction, parent, index)?.slots);
        transaction.delete_element(self.node_key(parent.slots.remove(index).child))?;
        parent.slots[index - 1] = self.put(parent.slots[index - 1].child, left);
        Ok(true)
    }

    fn node_key(&self, number: u64) -> Key {
        self.id.element_key(&[self.name.as_bytes(), &number.to_be_bytes()])
    }

    /// Returns a random node number that is not in use.
    fn unused_number(&self, transaction: &mut ShardTransaction<'_>) -> Result<u64> {
        loop {
            let number = transaction.rng().next_u64();
            if number != ROOT && self.read(transaction, number)?.is_none() {
                return Ok(number);
            }
        }
    }

    fn read(
        &self,
        transaction: &ShardTransaction<'_>,
        number: u64,
    ) -> Result<Option<Cow<'_, Node>>> {
        if let Some(node) = self.changed.get(&number) {
            return Ok(Some(Cow::Borrowed(node)));
        }
        let row = transaction.get_element(&self.node_key(number))?;
        row.map(|row| Node::decode(row).map(Cow::Owned).ok_or(MALFORMED_NODE)).transpose()
    }

    fn read_root(&self, transaction: &ShardTransaction<'_>) -> Result<Cow<'_, Node>> {
        Ok(self.read(transaction, ROOT)?.unwrap_or_default())
    }

    /// Reads a child, and validates its height and entry count against `parent`. Indexing by rank
    /// relies on this check to stay in bounds.
    fn read_child(
        &self,
        transaction: &ShardTransaction<'_>,
        parent: &Node,
        index: usize,
    ) -> Result<Cow<'_, Node>> {
        let slot = &parent.slots[index];
        let mut child = self.read(transaction, slot.child)?.ok_or(MISSING_NODE)?;
        if slot.hidden != 0 {
            let mut bits = (0..u32::BITS).map(|bit| slot.hidden >> bit & 1);
            child.to_mut().slots.retain(|_| bits.next() == Some(0));
        }
        if child.slots.is_empty()
            || child.height + 1 != parent.height
            || child.count() != slot.count
        {
            return Err(MALFORMED_NODE);
        }
        Ok(child)
    }

    /// Takes the root for modification. The caller must return it with [`Self::put_root`].
    fn take_root(&mut self, transaction: &ShardTransaction<'_>) -> Result<Node> {
        match self.changed.remove(&ROOT) {
            Some(root) => Ok(root),
            None => Ok(self.read_root(transaction)?.into_owned()),
        }
    }

    /// Takes a child for modification. The caller must return it with [`Self::put`], or delete its
    /// row.
    fn take_child(
        &mut self,
        transaction: &ShardTransaction<'_>,
        parent: &Node,
        index: usize,
    ) -> Result<Node> {
        let slot = &parent.slots[index];
        let mut child = match self.read_child(transaction, parent, index)? {
            Cow::Owned(child) => child,
            Cow::Borrowed(_) => self.changed.remove(&slot.child).ok_or(MISSING_NODE)?,
        };
        if !child.is_leaf() {
            child.slots[0].entry = slot.entry.clone();
        }
        Ok(child)
    }

    /// Marks a non-empty node as changed, and returns the slot for its parent.
    fn put(&mut self, number: u64, node: Node) -> Slot {
        let slot = Slot {
            entry: node.slots[0].entry.clone(),
            count: node.count(),
            child: number,
            hidden: 0,
        };
        self.changed.insert(number, node);
        slot
    }

    /// Completes a change by recording the new root.
    fn put_root(&mut self, transaction: &mut ShardTransaction<'_>, root: Node) -> Result<()> {
        if root.slots.is_empty() {
            return Ok(transaction.delete_element(self.node_key(ROOT))?);
        }
        self.changed.insert(ROOT, root);
        if self.changed.len() > self.reserved_nodes {
            let new_nodes = self.changed.len() - self.reserved_nodes;
            transaction.reserve_memory(new_nodes * NODE_MEMORY_BYTES)?;
            self.reserved_nodes += new_nodes;
        }
        if self.changed.len() >= MAX_CHANGED_NODES {
            self.flush(transaction)?;
        }
        Ok(())
    }
}

/// A node on the path from the root to a cursor's position.
struct PathNode<'t> {
    /// The ranks of the entries below the node.
    ranks: Range<u64>,
    node: Cow<'t, Node>,
}

/// Reads entries by rank. It keeps the path to the last entry, so nearby ranks are cheap.
pub(super) struct Cursor<'t> {
    tree: &'t CountedTree,
    transaction: &'t ShardTransaction<'t>,
    path: Vec<PathNode<'t>>,
}

impl Cursor<'_> {
    /// Returns the ranks that the entry at `rank` occupies, and the entry.
    pub(super) fn seek(&mut self, rank: u64) -> Result<(Range<u64>, Bytes)> {
        if self.path.is_empty() {
            let node = self.tree.read_root(self.transaction)?;
            self.path.push(PathNode { ranks: 0..node.count(), node });
        }
        // Ascend to the nearest node that contains the rank, and descend from there.
        while let Some(PathNode { ranks, node }) = self.path.last() {
            if !ranks.contains(&rank) {
                self.path.pop();
                continue;
            }
            let index = node.slot_at(rank - ranks.start);
            let start = ranks.start + node.count_before(index);
            if node.is_leaf() {
                let slot = &node.slots[index];
                return Ok((start..start + slot.count, slot.entry.clone()));
            }
            let child = self.tree.read_child(self.transaction, node, index)?;
            self.path.push(PathNode { ranks: start..start + child.count(), node: child });
        }
        Err(MISSING_RANK)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::collection::discarded::discard_prefix;
    use crate::collection::garbage::tests::reclaim_all;
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;

    const ID: CollectionId = CollectionId([1; CollectionId::BYTES]);

    /// Runs `change` on the tree in one call, and flushes the tree.
    fn with_tree<T>(
        shard: &mut MemoryShard,
        fan_out: usize,
        change: impl FnOnce(&mut CountedTree, &mut ShardTransaction<'_>) -> T,
    ) -> T {
        let output = shard.transact(|transaction| {
            let mut tree = CountedTree { fan_out, ..CountedTree::open(ID, b"n") };
            let output = change(&mut tree, transaction);
            tree.flush(transaction).unwrap();
            output
        });
        output.unwrap()
    }

    /// Returns a shard with a tree of `len` entries.
    fn shard_with_tree(fan_out: usize, len: u64) -> MemoryShard {
        let mut shard = MemoryShard::default();
        with_tree(&mut shard, fan_out, |tree, transaction| {
            for rank in 0..len {
                tree.insert(transaction, rank, rank.to_be_bytes().to_vec().into()).unwrap();
            }
        });
        shard
    }

    /// Checks that the subtree of `node` is well formed and contains the entries `expected`.
    /// Returns the number of nodes in the subtree.
    fn check_subtree(
        tree: &CountedTree,
        transaction: &ShardTransaction<'_>,
        node: &Node,
        expected: &[Bytes],
    ) -> usize {
        assert!(node.slots.len() <= tree.fan_out);
        assert_eq!(node.count(), expected.len() as u64);
        let mut nodes = usize::from(!node.slots.is_empty());
        for (index, slot) in node.slots.iter().enumerate() {
            let below = &expected[node.count_before(index) as usize..][..slot.count as usize];
            if node.is_leaf() || index > 0 {
                assert_eq!(slot.entry, below[0]);
            }
            if !node.is_leaf() {
                let child = tree.read_child(transaction, node, index).unwrap();
                nodes += check_subtree(tree, transaction, &child, below);
            }
        }
        nodes
    }

    #[derive(Clone, Debug)]
    enum Operation {
        Insert(Vec<u8>),
        Remove { start: usize, len: usize },
        Detach { start: usize, len: usize },
        Hide(usize),
        Read { start: usize, len: usize },
    }

    fn apply(
        tree: &mut CountedTree,
        transaction: &mut ShardTransaction<'_>,
        model: &mut Vec<Bytes>,
        operation: Operation,
    ) {
        let model_len = model.len();
        let clamp = |start: usize, len: usize| {
            let start = start % (model_len + 1);
            start..(start + len).min(model_len)
        };
        let to_ranks = |range: &Range<usize>| range.start as u64..range.end as u64;
        match operation {
            Operation::Insert(entry) => {
                let rank = model.partition_point(|other| other[..] < entry[..]);
                let found = tree.partition_point(transaction, &|other| Ok(other < &entry[..]));
                assert_eq!(found, Ok(rank as u64));
                model.insert(rank, entry.into());
                tree.insert(transaction, rank as u64, model[rank].clone()).unwrap();
            }
            Operation::Remove { start, len } => {
                let range = clamp(start, len);
                let removed = tree.remove(transaction, to_ranks(&range)).unwrap();
                assert_eq!(removed, model.drain(range).collect::<Vec<_>>());
            }
            Operation::Detach { start, len } => {
                let range = clamp(start, len);
                tree.detach(transaction, to_ranks(&range), OwnedRows::Payload(None)).unwrap();
                model.drain(range);
            }
            Operation::Hide(start) => {
                let range = clamp(start, 1);
                let removed = tree.cut(transaction, to_ranks(&range), Removal::Hide).unwrap();
                assert_eq!(removed.entries, model.drain(range).collect::<Vec<_>>());
            }
            Operation::Read { start, len } => {
                let range = clamp(start, len);
                let read = |direction| tree.iter(transaction, to_ranks(&range), direction);
                let expected = model[range.clone()].iter().cloned().map(Ok);
                assert!(read(Direction::Forward).eq(expected.clone()));
                assert!(read(Direction::Reverse).eq(expected.rev()));
            }
        }
    }

    /// Applies each list of operations in one call, and compares the stored tree with a vector.
    fn check_against_model(fan_out: usize, calls: Vec<Vec<Operation>>) {
        let mut shard = MemoryShard::default();
        let mut model = Vec::new();
        let remove_all = vec![Operation::Remove { start: 0, len: usize::MAX }];
        for operations in calls.into_iter().chain([remove_all]) {
            with_tree(&mut shard, fan_out, |tree, transaction| {
                for operation in operations {
                    apply(tree, transaction, &mut model, operation);
                }
            });
            reclaim_all(&mut shard);
            let nodes = with_tree(&mut shard, fan_out, |tree, transaction| {
                check_subtree(tree, transaction, &tree.read_root(transaction).unwrap(), &model)
            });
            assert_eq!(shard.row_count(Table::Elements), nodes, "a row is unreachable");
        }
    }

    fn any_operation() -> impl Strategy<Value = Operation> {
        let range = |max_len: usize| (0..1000_usize, 0..max_len);
        prop_oneof![
            90 => prop::collection::vec(any::<u8>(), 0..4).prop_map(Operation::Insert),
            10 => (0..1000_usize).prop_map(Operation::Hide),
            10 => range(3).prop_map(|(start, len)| Operation::Remove { start, len }),
            1 => range(60).prop_map(|(start, len)| Operation::Remove { start, len }),
            1 => range(60).prop_map(|(start, len)| Operation::Detach { start, len }),
            5 => range(60).prop_map(|(start, len)| Operation::Read { start, len }),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn tree_matches_a_vector(
            fan_out in 4..9_usize,
            calls in prop::collection::vec(prop::collection::vec(any_operation(), 1..12), 0..120),
        ) {
            check_against_model(fan_out, calls);
        }
    }

    #[test]
    fn sparse_nodes_are_merged() {
        let mut shard = shard_with_tree(FAN_OUT, 5000);
        // Keep every 25th entry, so that few leaves become empty.
        with_tree(&mut shard, FAN_OUT, |tree, transaction| {
            for kept in 1..=200 {
                for _ in 0..24 {
                    tree.remove(transaction, kept..kept + 1).unwrap();
                }
            }
        });
        let rows = shard.row_count(Table::Elements);
        assert!(rows <= 200 / (FAN_OUT / 4), "{rows} rows");
    }

    #[test]
    fn appends_leave_full_nodes() {
        assert_eq!(shard_with_tree(4, 64).row_count(Table::Elements), 16 + 4 + 1);
    }

    #[test]
    fn discard_writes_few_rows_and_frees_exactly_the_owned_ones() {
        let payload = Payload { prefix: Bytes::from("p"), skip: 4, len: 4 };
        let key = |number: u64| payload.key(ID, &number.to_be_bytes()).unwrap();
        let mut shard = shard_with_tree(FAN_OUT, 3000);
        with_tree(&mut shard, FAN_OUT, |_, transaction| {
            (0..3000).for_each(|n| transaction.put_element(key(n), Bytes::new()).unwrap());
        });
        for ranks in [10..2990, 0..5] {
            with_tree(&mut shard, FAN_OUT, |tree, transaction| {
                tree.discard(transaction, ranks, Some(payload.clone())).unwrap();
                tree.flush(transaction).unwrap();
                assert!(transaction.writes().len() < 12);
            });
        }
        reclaim_all(&mut shard);
        with_tree(&mut shard, FAN_OUT, |tree, transaction| {
            assert_eq!(tree.len(transaction), Ok(15));
            let kept = (0..3000).filter(|n| transaction.get_element(&key(*n)).unwrap().is_some());
            assert!(kept.eq((5..10).chain(2990..3000)));
            discard_prefix(transaction, ID, b"n").unwrap();
        });
        reclaim_all(&mut shard);
        assert_eq!(shard.row_count(Table::Elements), 15);
    }

    #[test]
    fn corrupt_root_is_an_error() {
        let corruptions: [fn(&mut Node); 4] = [
            |root| root.slots[0].child = ROOT,
            |root| root.slots[0].child ^= 1,
            |root| root.slots[0].count += 1,
            |root| root.height = u8::MAX,
        ];
        for corrupt in corruptions {
            let mut shard = shard_with_tree(4, 30);
            with_tree(&mut shard, 4, |tree, transaction| {
                let mut root = tree.take_root(transaction).unwrap();
                corrupt(&mut root);
                tree.put(ROOT, root);
            });
            with_tree(&mut shard, 4, |tree, transaction| {
                assert!(tree.partition_point(transaction, &|_| Ok(false)).is_err());
                assert!(tree.iter(transaction, 0..1, Direction::Forward).all(|it| it.is_err()));
                assert!(tree.insert(transaction, 0, Bytes::new()).is_err());
                assert!(tree.remove(transaction, 0..1).is_err());
            });
        }
    }
}
