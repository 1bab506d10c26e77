//! Patches, which log a small change to a large record without the rest of its row.
//!
//! A patch lists the bytes in which a row differs from its *base*, the previous large row of the
//! same key **in the same segment**. Segments are deleted whole, so a patch never outlasts its
//! base. Recovery reads all records of a segment, including those that the engine has applied, and
//! turns each patch back into its row. It thus replays the same records as if every row had been
//! logged in full, whatever the engine has kept, dropped or lost.
//!
//! The caller of a commit only offers a patch. [`LoggedVersions`] decides whether it is written,
//! and [`LoggedRows`] resolves it. Both identify a base by its version, which for a record includes
//! a hash of the content.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::codec::codec_structs;
use coterie_core::types::{Key, KeyspaceId, MergeStrategy, Row, RowData, Version};
use coterie_core::version::dvv::MAX_FULL_ROW_BYTES;

use crate::wal::record::{WalRecord, WalRecordRef};

/// The number of patches after which a row is logged in full again. It bounds the work of recovery,
/// which builds a row for each patch, and the number of patches that depend on one frame.
pub(super) const MAX_CONSECUTIVE_PATCHES: u32 = 64;

/// The number of keys that [`LoggedVersions`] tracks. It forgets them all when it is full.
const MAX_TRACKED_KEYS: usize = 1024;

/// The number of equal bytes that mark the end of a change. Entries of a record resemble each
/// other, so a short match would often align the wrong ones.
const ANCHOR_BYTES: usize = 128;

/// The bounds on the distance from the start of a change at which its end is searched for.
const MIN_SEARCH_BYTES: usize = 16;
const MAX_SEARCH_BYTES: usize = 16 << 10;

/// The size of the blocks in which unchanged bytes are compared.
const BLOCK_BYTES: usize = 512;

/// A row that is described by its difference from an earlier row of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowPatch {
    /// The new row, except that its value consists of only the inserted bytes.
    row: Row,
    base: Version,
    edits: Vec<PatchEdit>,
}

/// Appends `inserted` new bytes, skips `removed` bytes of the base, and then copies `kept` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PatchEdit {
    inserted: usize,
    removed: usize,
    kept: usize,
}

codec_structs! {
    RowPatch { row, base, edits }
    PatchEdit { inserted, removed, kept }
}

impl RowPatch {
    /// Returns whether `row` is a record that is large enough to be logged as a patch.
    pub fn is_possible_for(row: &Row) -> bool {
        row.record.value_len() > MAX_FULL_ROW_BYTES
            && row.keyspace.merge_strategy() == MergeStrategy::Record
    }

    /// Returns the patch that turns `base` into `row`, unless it exceeds half of the row's size.
    pub fn between(base: &RowData, row: &Row) -> Option<RowPatch> {
        let new = row.record.value.as_deref()?;
        let edits = find_edits(base.value.as_deref()?, new);
        let inserted_bytes: usize = edits.iter().map(|edit| edit.inserted).sum();
        if inserted_bytes + size_of_val(edits.as_slice()) > new.len() / 2 {
            return None;
        }
        let mut inserted = Vec::with_capacity(inserted_bytes);
        let mut position = 0;
        for edit in &edits {
            inserted.extend_from_slice(&new[position..][..edit.inserted]);
            position += edit.inserted + edit.kept;
        }
        let patch = RowPatch { row: with_value(row, inserted), base: base.version, edits };
        debug_assert!(patch.apply_to(base).as_ref() == Some(row), "invariant: a patch is exact");
        Some(patch)
    }

    /// Returns the keyspace of the row.
    pub fn keyspace(&self) -> KeyspaceId {
        self.row.keyspace
    }

    /// Returns the key of the row.
    pub fn key(&self) -> &Key {
        &self.row.key
    }

    /// Returns the new row, or `None` if `base` is not the row from which the patch was derived.
    pub fn apply_to(&self, base: &RowData) -> Option<Row> {
        let mut old = base.value.as_deref().filter(|_| base.version == self.base)?;
        let mut inserted = self.row.record.value.as_deref()?;
        let mut value = Vec::with_capacity(old.len() + inserted.len());
        for edit in &self.edits {
            value.extend_from_slice(inserted.split_off(..edit.inserted)?);
            old = old.get(edit.removed..)?;
            value.extend_from_slice(old.split_off(..edit.kept)?);
        }
        (old.is_empty() && inserted.is_empty()).then(|| with_value(&self.row, value))
    }
}

/// Returns `row` with another value, which gets a buffer without spare capacity.
fn with_value(row: &Row, value: Vec<u8>) -> Row {
    let record = RowData { value: Some(Bytes::from(value.into_boxed_slice())), ..row.record };
    Row { keyspace: row.keyspace, key: row.key.clone(), record }
}

/// Returns edits that turn `old` into `new`. They are short if few places differ, but not minimal.
fn find_edits(old: &[u8], new: &[u8]) -> Vec<PatchEdit> {
    // The end of the last change needs no search, so that change may have any size.
    let suffix = common_suffix_len(old, new);
    let mut old = &old[..old.len() - suffix];
    let mut new = &new[..new.len() - suffix];
    let mut edits = Vec::new();
    let mut next = Some(PatchEdit { inserted: 0, removed: 0, kept: common_prefix_len(old, new) });
    while let Some(edit) = next {
        old = &old[edit.removed + edit.kept..];
        new = &new[edit.inserted + edit.kept..];
        edits.push(edit);
        next = find_next_edit(old, new);
    }
    edits.push(PatchEdit { inserted: new.len(), removed: old.len(), kept: suffix });
    edits
}

/// Returns the edit that replaces the differing start of `old`, and keeps the equal bytes after it.
///
/// Takes an anchor from `new` at a doubling distance, until `old` has it at a similar distance.
fn find_next_edit(old: &[u8], new: &[u8]) -> Option<PatchEdit> {
    let mut distance = MIN_SEARCH_BYTES;
    while distance <= MAX_SEARCH_BYTES {
        let anchor = new.get(distance..distance + ANCHOR_BYTES)?;
        let mut windows = old.windows(ANCHOR_BYTES).take(4 * distance);
        if let Some(found) = windows.position(|window| window[0] == anchor[0] && window == anchor) {
            let before = common_suffix_len(&old[..found], &new[..distance]);
            let kept = before + common_prefix_len(&old[found..], &new[distance..]);
            return Some(PatchEdit { inserted: distance - before, removed: found - before, kept });
        }
        distance *= 2;
    }
    None
}

fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    let blocks = left.chunks(BLOCK_BYTES).zip(right.chunks(BLOCK_BYTES));
    let equal: usize = blocks.take_while(|(a, b)| a == b).map(|(a, _)| a.len()).sum();
    equal + left[equal..].iter().zip(&right[equal..]).take_while(|(a, b)| a == b).count()
}

fn common_suffix_len(left: &[u8], right: &[u8]) -> usize {
    let blocks = left.rchunks(BLOCK_BYTES).zip(right.rchunks(BLOCK_BYTES));
    let equal: usize = blocks.take_while(|(a, b)| a == b).map(|(a, _)| a.len()).sum();
    let bytes = left[..left.len() - equal].iter().rev();
    equal + bytes.zip(right[..right.len() - equal].iter().rev()).take_while(|(a, b)| a == b).count()
}

/// The versions of large rows in the segment that is being written. Each is the row that
/// [`LoggedRows`] has for its key after reading the segment so far.
#[derive(Default)]
pub(super) struct LoggedVersions(BTreeMap<(KeyspaceId, Key), LoggedVersion>);

#[derive(Clone, Copy)]
struct LoggedVersion {
    version: Version,
    /// The number of patches since the key's last full row.
    patches: u32,
}

impl LoggedVersions {
    /// Adds the segment's next record, and returns the form in which it must be written: its patch
    /// if the segment has the base, and otherwise the record itself.
    pub(super) fn add<'a>(&mut self, record: WalRecordRef<'a>) -> WalRecordRef<'a> {
        let Some(row) = record.large_row() else { return record };
        let key = (row.keyspace, row.key.clone());
        let mut logged = LoggedVersion { version: row.record.version, patches: 0 };
        let mut written = record;
        if let Some(previous) = self.0.remove(&key)
            && let WalRecordRef::ChangedRow(_, patch) = record
            && patch.base == previous.version
            && patch.row.record.version == row.record.version
            && previous.patches < MAX_CONSECUTIVE_PATCHES
        {
            logged.patches = previous.patches + 1;
            written = WalRecordRef::Patch(patch);
        }
        if self.0.len() >= MAX_TRACKED_KEYS {
            self.0.clear();
        }
        self.0.insert(key, logged);
        written
    }
}

/// The latest large row of each key in the segment that is being read. Their total size is at most
/// that of the segment.
#[derive(Default)]
pub(super) struct LoggedRows(BTreeMap<(KeyspaceId, Key), RowData>);

impl LoggedRows {
    /// Adds the segment's next record, and returns it. A patch is returned as its row, unless its
    /// base is missing.
    pub(super) fn add(&mut self, mut record: WalRecord) -> WalRecord {
        if let WalRecord::Patch(patch) = &record
            && let Some(base) = self.0.get(&(patch.keyspace(), patch.key().clone()))
            && let Some(row) = patch.apply_to(base)
        {
            record = WalRecord::Row(row);
        }
        if let Some(row) = WalRecordRef::from(&record).large_row() {
            self.0.insert((row.keyspace, row.key.clone()), row.record.clone());
        }
        record
    }
}
