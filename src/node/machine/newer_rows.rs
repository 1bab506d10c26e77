//! Merges recently applied rows into a page that was read from the store.

use coterie_core::listing::Direction;
use coterie_core::message::ListPage;
use coterie_core::types::{Key, RowData};

/// Adds the ascending rows in `newer`, up to the end of `page`. They replace the rows of their keys.
pub(super) fn merge_newer_rows<'a>(
    newer: impl DoubleEndedIterator<Item = (&'a Key, &'a RowData)>,
    direction: Direction,
    mut page: ListPage,
) -> ListPage {
    let newer = direction.iterate(newer);
    let newer = newer.take_while(|(key, _)| direction.is_within(key, page.reached.as_ref()));
    let mut rows: Vec<_> = newer.map(|(key, record)| (key.clone(), record.clone())).collect();
    if !rows.is_empty() {
        rows.append(&mut page.rows);
        // The sort is stable, so the newer row of a key is the first, which is kept.
        rows.sort_by(|(left, _), (right, _)| direction.compare(left, right));
        rows.dedup_by(|(left, _), (right, _)| left == right);
        page.rows = rows;
    }
    page
}
