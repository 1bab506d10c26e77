//! One partition in key order, merged from the tables in memory and the engine.
//!
//! Each source gives a stretch of rows and says up to where it is complete. Merged, they are
//! complete up to the least of these keys; what lies above it waits for the next stretch.
//!
//! A row that is damaged in the engine is not listed, and its key is named: what a table has of it
//! may be older.

use std::collections::BTreeMap;
use std::collections::btree_map::IntoIter;
use std::sync::Arc;

use super::{Store, StoreError};
use crate::protocol::message::{ListRange, Page, ScanPage};
use crate::protocol::version::lww::merge_options;
use crate::storage::memtable::Memtable;
use crate::storage::record_codec;
use crate::types::{Key, Place, Record, cost_bytes};

/// Rows to take from each source at once. A page of the usual 100-byte rows and 64 KiB has 400.
const STRETCH_ROWS_MAX: usize = 256;

/// Rows of the first stretch. Each further stretch has twice as many. Rows may be large, and a page
/// that is full after a few of them must not read hundreds.
const STRETCH_ROWS_FIRST: usize = 4;

/// Damaged rows that a page names; where there are more, something else is wrong than a few bits.
const DAMAGED_MAX: usize = 1024;

impl Store {
    /// Rows of a partition above `after`, in key order; the page ends once its rows reach
    /// `page_bytes_max`, and has at least one row if there are any. Corrupt rows are counted and
    /// named, not listed.
    pub fn scan(
        &self,
        place: Place,
        after: Option<&Key>,
        page_bytes_max: usize,
    ) -> Result<ScanPage, StoreError> {
        let mut walk = self.walk(place, after.cloned());
        let mut page = ScanPage::default();
        let mut bytes_left = page_bytes_max;
        for found in walk.by_ref() {
            let (key, Found { record, damage }) = found?;
            if damage.is_some() {
                if page.damaged.len() == DAMAGED_MAX {
                    return Err(StoreError::TooManyCorrupt { keyspace: place.0, key });
                }
                page.damaged.push(key.clone());
            }
            let Some(record) = record else { continue };
            bytes_left = bytes_left.saturating_sub(cost_bytes(&key, &record));
            page.rows.push((key, record));
            if bytes_left == 0 {
                break;
            }
        }
        page.done = walk.is_done();
        Ok(page)
    }

    /// The sound rows of a partition above `after`, in key order.
    pub(super) fn sound_rows(
        &self,
        place: Place,
        after: Option<Key>,
    ) -> impl Iterator<Item = Result<(Key, Record), StoreError>> {
        let walk = self.walk(place, after);
        walk.filter_map(|found| found.map(|(key, it)| Some((key, it.record?))).transpose())
    }

    /// One page of a partition's rows as a client wants them listed, deleted rows included. Unlike
    /// a scan for another node, it fails on a row that is damaged: whoever merges the pages of
    /// several replicas takes a row that is not in a page for one that the replica lacks.
    pub fn list(&self, place: Place, range: &ListRange) -> Result<Page<Record>, StoreError> {
        listed(self, place, range, false)
    }

    /// As [`Store::list`], of keys whose versions only rise: see [`Store::read_rising`].
    pub fn list_rising(&self, place: Place, range: &ListRange) -> Result<Page<Record>, StoreError> {
        listed(self, place, range, true)
    }

    fn walk(&self, place: Place, after: Option<Key>) -> Walk<'_> {
        let stretch_rows = STRETCH_ROWS_FIRST;
        let stretch = IntoIter::default();
        let is_last = false;
        Walk { store: self, place, stretch_rows, stretch, after, is_last }
    }
}

/// The keys of a partition in order, with what is known of each.
struct Walk<'s> {
    store: &'s Store,
    place: Place,
    stretch_rows: usize,
    stretch: IntoIter<Key, Found>,
    /// Where the next stretch begins.
    after: Option<Key>,
    /// True when there is no further stretch.
    is_last: bool,
}

#[derive(Default)]
struct Found {
    /// The newest sound record, unless it is reaped.
    record: Option<Record>,
    /// The fault of the engine's row, for which a table may have a newer one.
    damage: Option<StoreError>,
}

impl Found {
    fn add(&mut self, record: Record) {
        self.record = merge_options(self.record.take(), Some(record));
    }
}

impl Iterator for Walk<'_> {
    type Item = Result<(Key, Found), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.stretch.len() == 0 && !self.is_last {
            if let Err(error) = self.load() {
                return Some(Err(error));
            }
        }
        self.stretch.next().map(Ok)
    }
}

impl Walk<'_> {
    fn is_done(&self) -> bool {
        self.is_last && self.stretch.len() == 0
    }

    /// Merges the next stretch of each source, as far as all of them are complete.
    fn load(&mut self) -> Result<(), StoreError> {
        let Walk { store, place, stretch_rows, .. } = *self;
        let after = self.after.as_ref();
        let (tables, engine_counts) = sources(store, place);
        let mut merged = BTreeMap::<Key, Found>::new();
        let mut ends = Vec::new();
        for table in tables {
            let page = table.page(place, after, stretch_rows);
            ends.extend(page.reached);
            for (key, record) in page.rows {
                merged.entry(key).or_default().add(record);
            }
        }
        if engine_counts {
            let page = store.engine.scan(place, after, stretch_rows)?;
            ends.extend(page.reached);
            for (key, bytes) in page.rows {
                match record_codec::decode(&key, &bytes) {
                    Ok(record) => merged.entry(key).or_default().add(record),
                    Err(source) => {
                        let damage = store.corrupt(place.0, &key, source);
                        merged.entry(key).or_default().damage = Some(damage);
                    }
                }
            }
        }
        let floor = store.floor(place);
        let reached = ends.into_iter().min();
        merged.retain(|key, found| {
            found.record.take_if(|record| floor.reaps(record));
            let is_complete = reached.as_ref().is_none_or(|last| key <= last);
            is_complete && (found.record.is_some() || found.damage.is_some())
        });
        (self.is_last, self.after, self.stretch) = (reached.is_none(), reached, merged.into_iter());
        self.stretch_rows = (2 * stretch_rows).min(STRETCH_ROWS_MAX);
        Ok(())
    }
}

/// The tables to look at, and whether the engine's rows count. Taken before the engine is asked:
/// what moves there meanwhile is seen twice, never missed. Nothing counts that is older than a
/// table for which it is void, or of a keyspace that was dropped.
fn sources(store: &Store, place: Place) -> (Vec<Arc<Memtable>>, bool) {
    let tables = store.tables.read();
    if tables.dropped.contains(&place.0) {
        return (Vec::new(), false);
    }
    let mut looked_at = vec![Arc::clone(&tables.active)];
    if !tables.active.is_cleared(place) {
        looked_at.extend(tables.frozen.clone());
    }
    let counts = !looked_at.iter().any(|table| table.is_cleared(place));
    (looked_at, counts)
}

/// A listed page ends once as many bytes were read for it, whether or not they are in it: values
/// that are left out have to be read all the same.
const READ_BYTES_MAX: usize = 1 << 20;

/// Lists a page. Where versions only rise, what a table has is newer than what is damaged.
fn listed(
    store: &Store,
    place: Place,
    range: &ListRange,
    rises: bool,
) -> Result<Page<Record>, StoreError> {
    let prefix = Key(range.prefix.clone());
    let mut after = range.after.clone().filter(|after| *after >= prefix);
    let mut first = None;
    if after.is_none() && !prefix.0.is_empty() {
        // What begins with the prefix lies behind it, but for the prefix itself.
        let read = if rises { Store::read_rising } else { Store::read };
        let record = read(store, place, &prefix)?;
        first = Some(Ok((prefix.clone(), Found { record, damage: None })));
        after = Some(prefix);
    }
    let mut page = Page::default();
    let mut bytes = 0;
    let mut read_bytes = 0;
    // The row behind the last one that is wanted tells that more follow.
    for found in first.into_iter().chain(store.walk(place, after)) {
        let (key, Found { record, damage }) = found?;
        let is_full = page.rows.len() >= range.rows_max as usize
            || bytes >= range.bytes_max as usize
            || read_bytes >= READ_BYTES_MAX;
        // Full only with a row in it, so that the next page begins further on.
        if is_full && let Some((last, _)) = page.rows.last() {
            page.reached = Some(last.clone());
            break;
        }
        if !key.0.starts_with(&range.prefix) {
            break;
        }
        if let Some(error) = damage.filter(|_| !rises || record.is_none()) {
            return Err(error);
        }
        let Some(record) = record else { continue };
        read_bytes += record.value_len();
        let record = range.shown(record);
        bytes += key.0.len() + record.value_len();
        page.rows.push((key, record));
    }
    Ok(page)
}
