//! Finds the keys that must be *resolved* before the pages of a listing can be merged.
//!
//! If one replica has a live row for a key that is inside another replica's run, either replica
//! can be the stale one. The coordinator therefore requests the row that the run omits. If no
//! replica has a live row, the key is omitted without comparing its dead rows. A dead row counts as
//! live here if it could merge into a live one. No run contains such a row.

use std::collections::{BTreeMap, BTreeSet};

use crate::listing::{Direction, ListMode, ReplicaPage, SkippedRun};
use crate::message::ListPage;
use crate::plant;
use crate::quorum::listing::ListParams;
use crate::ring::Partitioning;
use crate::types::{Key, PartitionId};
use crate::version::merging::stays_dead_when_merged;

/// The cost of the dead rows in a listing, summed over the replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeadRowCost {
    /// The dead rows that were read.
    pub dead_rows: u64,
    /// The runs that were returned instead of dead rows.
    pub runs: u64,
    /// The keys inside of runs whose rows had to be requested.
    pub resolved_keys: u64,
}

/// A node's page, including the rows that were requested from its runs.
#[derive(Clone, Debug)]
pub(super) struct ReceivedPage {
    pub(super) page: ListPage,
    runs: Vec<SkippedRun>,
    /// The keys inside of `runs` whose rows have been requested.
    resolved: BTreeSet<Key>,
}

impl ReceivedPage {
    pub(super) fn new(reply: ReplicaPage) -> ReceivedPage {
        ReceivedPage { page: reply.page, runs: reply.runs, resolved: BTreeSet::new() }
    }

    /// Adds the response to a request for keys. If it ends early, so does the page.
    pub(super) fn add_resolved_rows(&mut self, resolved: ListPage, direction: Direction) {
        self.page.rows.extend(resolved.rows);
        let ends = self.page.reached.take().into_iter().chain(resolved.reached);
        self.page.reached = direction.first_of(ends);
    }

    /// Marks the first of `keys` as requested, up to the size limit of a page, and returns them.
    pub(super) fn start_resolving(
        &mut self,
        keys: Vec<Key>,
        params: &ListParams,
    ) -> Vec<(PartitionId, Key)> {
        let mut requested = Vec::new();
        let mut bytes = 0;
        for key in keys {
            bytes += key.as_bytes().len();
            self.resolved.insert(key.clone());
            requested.push((params.partitioning.partition_for_key(&key), key));
            if bytes >= params.range.max_bytes as usize {
                break;
            }
        }
        requested
    }

    /// Returns those of `keys` for which the node may have a row that it has not returned.
    fn omitted_keys<'k>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
        partitioning: Partitioning,
    ) -> Vec<&'k Key> {
        plant!(RunNotResolved, return Vec::new());
        if self.runs.is_empty() {
            return Vec::new();
        }
        let returned: BTreeSet<&Key> = self.page.rows.iter().map(|(key, _)| key).collect();
        let is_in_run = |key: &Key| {
            let partition = partitioning.partition_for_key(key);
            self.runs.iter().any(|run| run.partition == partition && run.keys.contains(key))
        };
        keys.filter(|key| !returned.contains(*key) && !self.resolved.contains(*key))
            .filter(|key| is_in_run(key))
            .collect()
    }
}

/// The keys that one page has a row for, and that are inside a run of another.
#[derive(Debug, Default)]
pub(super) struct Overlaps {
    /// The keys that have a live row, by the request whose page omits them, in listing order.
    pub(super) unresolved: BTreeMap<usize, Vec<Key>>,
    /// The keys that have no live row in any page.
    pub(super) dead: BTreeSet<Key>,
}

/// Compares `pages`, each with the ID of its request, up to the key at which the first one ends.
pub(super) fn find_overlaps(pages: &[(usize, &ReceivedPage)], params: &ListParams) -> Overlaps {
    let mut overlaps = Overlaps::default();
    let ListMode::SkipRuns { now_ms } = params.mode else { return overlaps };
    if pages.iter().all(|(_, received)| received.runs.is_empty()) {
        return overlaps;
    }
    let direction = params.range.direction;
    let ends = pages.iter().filter_map(|(_, received)| received.page.reached.clone());
    let last = direction.first_of(ends);
    // Without its value, any CRDT row may merge into a live one.
    let lacks_values = params.range.keys_only && params.merge.is_crdt();
    let mut has_live_row = BTreeMap::<&Key, bool>::new();
    for (key, record) in pages.iter().flat_map(|(_, received)| &received.page.rows) {
        if direction.is_within(key, last.as_ref()) {
            *has_live_row.entry(key).or_default() |=
                lacks_values || !stays_dead_when_merged(params.merge, record, now_ms);
        }
    }
    for (id, received) in pages {
        let keys = direction.iterate(has_live_row.keys().copied());
        for key in received.omitted_keys(keys, params.partitioning) {
            let is_live = has_live_row.get(key) == Some(&true);
            plant!(RunHidesLiveRow, let is_live = false);
            if is_live {
                overlaps.unresolved.entry(*id).or_default().push(key.clone());
            } else {
                overlaps.dead.insert(key.clone());
            }
        }
    }
    overlaps
}
