//! The hash trees of the partitions that somebody compares.
//!
//! A partition gets its tree when it is first asked for. From then on each row that is published
//! marks its bucket, after the row is visible: see [`crate::protocol::merkle`] for what that
//! promises. Freezing and feeding tables changes no row, and so no tree. A tree that is dropped, or
//! was lost with the process, is made again by one pass over the partition's rows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{Store, StoreError};
use crate::protocol::merkle::{Buckets, Refresh, Tree, bucket_of};
use crate::protocol::message::Page;
use crate::protocol::planted::{Planted, planted};
use crate::types::{Key, KeyspaceId, PartitionId, Place, Record, Row, Version, cost_bytes};

/// Trees that are kept: 32 MiB of them. At the founders' 256 partitions on three nodes, sixteen
/// keyspaces have theirs at hand; of more, those asked for longest ago are made anew each time.
const TREES_MAX: usize = 4096;

const LIST_ROWS_MAX: usize = 1024;

/// Rows that are looked through for one list, so that nobody waits long for it.
const LIST_LOOKED_AT_MAX: usize = 64 << 10;

/// How much of a tree is hashed anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Nothing, unless the tree is new: it stays as its last pass has left it.
    Kept,
    /// The buckets that writes have marked.
    Stale,
    /// All of them; what no write has told of comes to light, such as rows that are damaged.
    All,
}

/// A tree as it is now, and what making it so came to.
#[derive(Clone, Debug)]
pub struct Hashed {
    /// The tree.
    pub tree: Tree,
    /// Rows that were read for it.
    pub rows: u64,
    /// Buckets whose rows had changed although no write had said so.
    pub wrong_buckets: u32,
}

#[derive(Default)]
struct Held {
    tree: Tree,
    asked: u64,
    has_had_a_pass: bool,
}

#[derive(Default)]
pub(super) struct Trees {
    held: Mutex<BTreeMap<Place, Held>>,
    /// One pass at a time, which counts them: peers that ask at once do not void each other's.
    passes: Mutex<u64>,
    read_bytes: AtomicU64,
}

/// The bucket of a row that is about to be published.
pub(super) fn mark_of(partition: PartitionId, row: &Row) -> Option<(Place, u16)> {
    let is_missed = row.record.value.is_none() && planted(Planted::TreeMissesDeletes);
    (!is_missed).then(|| ((row.keyspace, partition), bucket_of(&row.key)))
}

impl Trees {
    /// Marks the buckets of rows that are visible now.
    pub(super) fn mark(&self, marks: Vec<(Place, u16)>) {
        let mut held = self.held.lock();
        if held.is_empty() {
            return;
        }
        for (place, bucket) in marks {
            if let Some(held) = held.get_mut(&place) {
                held.tree.mark(bucket);
            }
        }
    }

    fn note_read(&self, key: &Key, record: &Record) {
        self.read_bytes.fetch_add(cost_bytes(key, record) as u64, Ordering::Relaxed);
    }

    pub(super) fn forget(&self, place: Place) {
        self.held.lock().remove(&place);
    }

    pub(super) fn forget_keyspace(&self, keyspace: KeyspaceId) {
        self.held.lock().retain(|(of, _), _| *of != keyspace);
    }

    /// A tree, and the pass that it takes to make it right, if it is not.
    fn begin(&self, place: Place, pass: Pass, asked: u64) -> (Tree, Option<Refresh>) {
        let mut held = self.held.lock();
        if held.len() >= TREES_MAX && !held.contains_key(&place) {
            let oldest = held.iter().min_by_key(|(_, held)| held.asked).map(|(place, _)| *place);
            if let Some(oldest) = oldest {
                held.remove(&oldest);
            }
        }
        let one = held.entry(place).or_default();
        one.asked = asked;
        let refresh = match pass {
            Pass::Kept if one.has_had_a_pass => None,
            Pass::Stale if one.tree.is_fresh() => None,
            Pass::Kept | Pass::Stale => Some(one.tree.refresh()),
            Pass::All => Some(one.tree.verify()),
        };
        (one.tree.clone(), refresh)
    }

    /// `None` when the tree was dropped meanwhile.
    fn finish(&self, place: Place, refresh: Refresh) -> Option<(Tree, u32)> {
        let mut held = self.held.lock();
        let one = held.get_mut(&place)?;
        let wrong_buckets = one.tree.finish(refresh)?;
        one.has_had_a_pass = true;
        Some((one.tree.clone(), wrong_buckets))
    }
}

impl Store {
    /// The hash tree of a partition, right for every row that was visible when its last pass
    /// began. A pass goes through all rows, however few buckets are hashed anew. Blocks.
    pub fn hashed(&self, place: Place, pass: Pass) -> Result<Hashed, StoreError> {
        let mut passes = self.trees.passes.lock();
        let mut rows = 0;
        loop {
            *passes += 1;
            let (tree, refresh) = self.trees.begin(place, pass, *passes);
            let Some(mut refresh) = refresh else {
                return Ok(Hashed { tree, rows, wrong_buckets: 0 });
            };
            for row in self.sound_rows(place, None) {
                let (key, record) = row?;
                self.trees.note_read(&key, &record);
                refresh.add(&key, record.version);
                rows += 1;
            }
            // Otherwise the partition was dropped under way, and is looked at as it is now.
            if let Some((tree, wrong_buckets)) = self.trees.finish(place, refresh) {
                return Ok(Hashed { tree, rows, wrong_buckets });
            }
        }
    }

    /// Bytes of the rows that were read for trees and for lists of buckets, since the start.
    pub fn compared_bytes(&self) -> u64 {
        self.trees.read_bytes.load(Ordering::Relaxed)
    }

    /// The rows of some buckets of a partition above `after`, by version and in key order; a
    /// bounded number. Blocks.
    pub fn rows_of(
        &self,
        place: Place,
        buckets: &Buckets,
        after: Option<Key>,
    ) -> Result<Page<Version>, StoreError> {
        let mut list = Page::default();
        for (looked_at, row) in (1..).zip(self.sound_rows(place, after)) {
            let (key, record) = row?;
            self.trees.note_read(&key, &record);
            if buckets.contains(bucket_of(&key)) {
                list.rows.push((key.clone(), record.version));
            }
            if list.rows.len() == LIST_ROWS_MAX || looked_at == LIST_LOOKED_AT_MAX {
                list.reached = Some(key);
                break;
            }
        }
        Ok(list)
    }
}
