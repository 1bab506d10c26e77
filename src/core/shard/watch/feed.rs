//! Serves a watch from the rows of a shard's [change feed](crate::shard::feed).

use crate::plant;
use crate::shard::feed::FeedRow;
use crate::shard::watch::{KeySelection, WatchEntry, WatchEvent, WatchPage};
use crate::types::{Key, LogIndex, RowData};

/// Builds the page of changes after the log index `after`, from the feed `rows` that follow it.
///
/// The page ends before the first gap in the chain of rows, or once it has reached `max_bytes`.
/// Returns `None` if the rows do not include the first change after `after`.
pub fn page_from_feed_rows<'a>(
    rows: impl IntoIterator<Item = (&'a Key, &'a RowData)>,
    after: LogIndex,
    selection: &KeySelection,
    max_bytes: usize,
) -> Option<WatchPage> {
    let mut entries = Vec::new();
    let mut through = after;
    let mut bytes = 0;
    for row in rows.into_iter().filter_map(|(key, record)| FeedRow::decode(key, record)) {
        let FeedRow { index, revision, previous, changes, .. } = row;
        let has_gap = previous > through;
        plant!(FeedGapIgnored, let has_gap = false);
        if has_gap {
            break;
        }
        through = index;
        let is_marker = changes.is_empty();
        let selected = changes.into_iter().filter(|(key, _)| selection.contains(key));
        let events: Vec<_> = selected.map(|(key, stored)| WatchEvent::new(key, stored)).collect();
        if is_marker || !events.is_empty() {
            let entry = WatchEntry { index, revision, events };
            bytes += entry.estimated_size_bytes();
            entries.push(entry);
        }
        if bytes >= max_bytes {
            break;
        }
    }
    (through > after).then_some(WatchPage::Changed { entries, through })
}
