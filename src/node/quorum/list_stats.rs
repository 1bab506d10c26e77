//! Statistics on the dead rows read by the listings that this node coordinates.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::quorum::listing::DeadRowCost;
use coterie_core::types::{KeyspaceId, Moment};
use parking_lot::Mutex;

/// A client's page is *heavy* if the replicas read more dead rows than this for it.
const MAX_DEAD_ROWS_PER_PAGE: u64 = 10_000;

/// How long a heavy page is reported.
const HEAVY_PAGE_RETENTION: Duration = Duration::from_secs(600);

/// The statistics of each keyspace.
#[derive(Default)]
pub(crate) struct ListStats {
    keyspaces: Mutex<BTreeMap<KeyspaceId, KeyspaceStats>>,
}

#[derive(Default)]
struct KeyspaceStats {
    total: DeadRowCost,
    /// The time of the last heavy page, and its number of dead rows.
    heavy_page: Option<(Moment, u64)>,
}

impl ListStats {
    /// Adds the cost of one quorum read. `page_dead_rows` includes the earlier reads for the same
    /// client page.
    pub(crate) fn record(
        &self,
        keyspace: KeyspaceId,
        cost: DeadRowCost,
        page_dead_rows: u64,
        now: Moment,
    ) {
        let mut keyspaces = self.keyspaces.lock();
        let stats = keyspaces.entry(keyspace).or_default();
        stats.total.dead_rows += cost.dead_rows;
        stats.total.runs += cost.runs;
        stats.total.resolved_keys += cost.resolved_keys;
        if page_dead_rows > MAX_DEAD_ROWS_PER_PAGE {
            stats.heavy_page = Some((now, page_dead_rows));
        }
    }

    /// Returns the total cost since the node started.
    pub(crate) fn total(&self, keyspace: KeyspaceId) -> DeadRowCost {
        self.keyspaces.lock().get(&keyspace).map(|stats| stats.total).unwrap_or_default()
    }

    /// Returns the number of dead rows of the last heavy page, or 0 if there is no recent one.
    pub(crate) fn heavy_page_dead_rows(&self, keyspace: KeyspaceId, now: Moment) -> u64 {
        let page = self.keyspaces.lock().get(&keyspace).and_then(|stats| stats.heavy_page);
        page.filter(|(at, _)| now.since(*at) < HEAVY_PAGE_RETENTION).map_or(0, |(_, rows)| rows)
    }

    /// Forgets the keyspaces that no longer exist.
    pub(crate) fn retain(&self, exists: impl Fn(KeyspaceId) -> bool) {
        self.keyspaces.lock().retain(|keyspace, _| exists(*keyspace));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_page_is_reported_for_a_limited_time() {
        let stats = ListStats::default();
        let keyspace = KeyspaceId::DEFAULT;
        let start = Moment(0);
        stats.record(keyspace, DeadRowCost::default(), 10_000, start);
        assert_eq!(stats.heavy_page_dead_rows(keyspace, start), 0);
        stats.record(keyspace, DeadRowCost::default(), 10_001, start);
        stats.record(keyspace, DeadRowCost::default(), 5, start);
        assert_eq!(stats.heavy_page_dead_rows(keyspace, start), 10_001);
        assert_eq!(stats.heavy_page_dead_rows(keyspace, start + HEAVY_PAGE_RETENTION), 0);
    }
}
