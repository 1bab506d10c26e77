//! Decodes the pages of a [`SledLog`], and walks the B-link trees that they form.
//!
//! ```text
//! tree list: (name | root page)*
//! node:      right sibling | merging child | u8 | prefix length u8 | low key | high key
//!            | is index u8 | count | keys | values or child pages
//! change:    0 | key | value, 1 | key, 2 | merging child, 3 (merged) or 4 (being merged)
//! ```
//!
//! Numbers are varints, and byte strings start with their length. The keys of entries omit a prefix
//! of the node's low key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::{Buf, Bytes};

use super::log::{SledLog, read_varint};
use crate::engine::EngineError;
use crate::engine::guard::ErrorContext;

/// The page that lists the trees. In a node, this ID means "none".
const TREE_LIST_PAGE: u64 = 0;

/// Bytes of sled's file, and their position.
pub(super) struct FileSlice {
    pub(super) bytes: Bytes,
    end: u64,
}

impl FileSlice {
    fn read(log: &SledLog<'_>, range: &Range<u64>) -> Result<FileSlice, EngineError> {
        let bytes = log.read(range).with_operation_context("reading a page")?;
        Ok(FileSlice { bytes, end: range.end })
    }

    pub(super) fn range(&self) -> Range<u64> {
        self.end - self.bytes.len() as u64..self.end
    }

    fn take_byte(&mut self) -> Option<u8> {
        self.bytes.try_get_u8().ok()
    }

    fn take_number(&mut self) -> Option<u64> {
        read_varint(&mut self.bytes)
    }

    fn take_string(&mut self) -> Option<FileSlice> {
        let length = self.take_number().filter(|length| *length <= self.bytes.len() as u64)?;
        let bytes = self.bytes.split_to(length as usize);
        Some(FileSlice { bytes, end: self.range().start })
    }
}

/// A leaf, which has `entries`, or an index node, which has `children`.
#[derive(Default)]
struct Node {
    right_sibling: u64,
    /// A child that may already have been copied into its left sibling.
    merging_child: u64,
    prefix: Bytes,
    low: Bytes,
    high: Bytes,
    entries: BTreeMap<Bytes, FileSlice>,
    children: Vec<(Bytes, u64)>,
}

impl Node {
    fn load(log: &SledLog<'_>, page: u64) -> Result<Option<Node>, EngineError> {
        let Some((image, changes)) = log.parts_of(page).split_first() else { return Ok(None) };
        let mut node = Node::decode(FileSlice::read(log, image)?);
        for change in changes {
            let change = FileSlice::read(log, change)?;
            node = node.and_then(|node| node.with_change(change));
        }
        Ok(node)
    }

    fn decode(mut image: FileSlice) -> Option<Node> {
        let right_sibling = image.take_number()?;
        let merging_child = image.take_number()?;
        let _is_being_merged = image.take_byte()?;
        let prefix_len = usize::from(image.take_byte()?);
        let low = image.take_string()?.bytes;
        let high = image.take_string()?.bytes;
        let prefix = low.slice_ref(low.get(..prefix_len)?);
        let mut node = Node { right_sibling, merging_child, prefix, low, high, ..Node::default() };
        let is_index = image.take_byte()? != 0;
        let keys: Option<Vec<_>> = (0..image.take_number()?).map(|_| image.take_string()).collect();
        for key in keys? {
            if is_index {
                node.children.push((key.bytes, image.take_number()?));
            } else {
                node.entries.insert(key.bytes, image.take_string()?);
            }
        }
        Some(node)
    }

    fn with_change(mut self, mut change: FileSlice) -> Option<Node> {
        match change.take_byte()? {
            0 => drop(self.entries.insert(change.take_string()?.bytes, change.take_string()?)),
            1 => drop(self.entries.remove(&change.take_string()?.bytes)),
            2 => self.merging_child = change.take_number()?,
            3 => {
                let merged = std::mem::take(&mut self.merging_child);
                self.children.retain(|(_, child)| *child != merged);
            }
            _ => {}
        }
        Some(self)
    }
}

/// Receives the key and the value of an entry.
type EntryVisitor<'v> = &'v mut dyn FnMut(&[u8], FileSlice) -> Result<(), EngineError>;

/// Reads the trees in a log.
pub(super) struct TreeReader<'a> {
    log: &'a SledLog<'a>,
    /// The root page of each tree, by name.
    pub(super) roots: BTreeMap<Bytes, u64>,
    /// Whether a tree has referred to a page that is not in the log.
    pub(super) has_missing_page: bool,
}

impl<'a> TreeReader<'a> {
    pub(super) fn new(log: &'a SledLog<'a>) -> Result<Self, EngineError> {
        let mut roots = BTreeMap::new();
        if let Some(range) = log.parts_of(TREE_LIST_PAGE).first() {
            let mut list = FileSlice::read(log, range)?;
            while let Some((name, root)) = list.take_string().zip(list.take_number()) {
                roots.insert(name.bytes, root);
            }
        }
        Ok(TreeReader { log, roots, has_missing_page: false })
    }

    /// Visits the entries of a tree in key order.
    ///
    /// A node is found through either its parent or its left sibling, so one missing page does not
    /// hide any other.
    pub(super) fn for_each_entry(
        &mut self,
        tree: &str,
        visit: EntryVisitor<'_>,
    ) -> Result<(), EngineError> {
        let root = self.roots.get(tree.as_bytes());
        // The low keys and IDs of the pages to read.
        let mut pending = BTreeSet::from_iter(root.map(|root| (Vec::new(), *root)));
        let mut visited = BTreeSet::new();
        let mut last_key = Vec::new();
        while let Some((low, page)) = pending.pop_first() {
            if visited.contains(&page) {
                continue;
            }
            let Some(node) = Node::load(self.log, page)?.filter(|node| node.low == low) else {
                self.has_missing_page = true;
                continue;
            };
            visited.insert(page);
            let full_key = |suffix: &[u8]| [&node.prefix, suffix].concat();
            let children = node.children.iter().filter(|(_, child)| *child != node.merging_child);
            pending.extend(children.map(|(suffix, child)| (full_key(suffix), *child)));
            if node.right_sibling != TREE_LIST_PAGE {
                pending.insert((node.high.to_vec(), node.right_sibling));
            }
            // If the message that split this leaf was lost, it has stale copies of later entries.
            let next_low = pending.iter().map(|(key, _)| key).find(|key| **key > low);
            for (suffix, value) in node.entries {
                let key = full_key(&suffix);
                if key > last_key && next_low.is_none_or(|next| key < *next) {
                    visit(&key, value)?;
                    last_key = key;
                }
            }
        }
        Ok(())
    }
}
