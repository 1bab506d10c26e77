//! Fills the store's caches for listings in the background: the runs of new tombstones, and the
//! parts of the key index that listings have missed.
//!
//! Extending the key index evicts the keyspaces that were not listed for a minute. Those that were
//! never listed may fill only half of the index.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::listing::{Direction, KeyRange, ListRange, MAX_LIST_PAGE_BYTES, MAX_LIST_ROWS};
use coterie_core::load::admission::TrafficClass;
use coterie_core::types::KeyspacePartition;

use crate::context::env::run_blocking;
use crate::replica::LocalNode;
use crate::replica::ownership_check::OwnershipCheckedReplica;

/// How often to look for work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A scan stops after this many rows outside of runs, so that scattered deletes do not cause
/// repeated scans of a whole partition.
const MAX_ROWS: usize = 4096;

/// A scan also stops once the values of those rows reach this size.
const MAX_VALUE_BYTES: usize = 16 << 20;

/// The size of the rows that are read for the key index in one interval. Loading continues only
/// while listings keep missing the index, so a single listing does not read a whole keyspace.
const MAX_INDEXED_BYTES: usize = 64 << 20;

/// Scans the partitions that need it, one at a time.
pub(crate) async fn run(ownership: Arc<OwnershipCheckedReplica>) {
    let local = &ownership.replica;
    loop {
        local.env.sleep_until(local.env.now() + POLL_INTERVAL).await;
        for (location, keys) in local.store.take_tombstone_spans() {
            let mode = ownership.topology.load().state.keyspace(location.0).map(|it| it.mode);
            if let Some(mode) = mode {
                scan(local, mode, location, keys).await;
            }
        }
        extend_key_index(local).await;
    }
}

async fn extend_key_index(local: &LocalNode) {
    let mut indexed_bytes = 0;
    for location in local.store.take_unindexed_partitions() {
        while indexed_bytes < MAX_INDEXED_BYTES {
            local.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
            let store = Arc::clone(&local.store);
            // A listing that meets the same error reports it.
            let loaded = run_blocking(&*local.env, move || store.extend_key_index(location)).await;
            let Ok(bytes @ 1..) = loaded else { break };
            indexed_bytes += bytes;
        }
    }
}

/// Lists `keys` and discards the rows.
async fn scan(local: &LocalNode, mode: Mode, location: KeyspacePartition, mut keys: KeyRange) {
    let mut rows = 0;
    let mut value_bytes = 0;
    while rows < MAX_ROWS && value_bytes < MAX_VALUE_BYTES {
        local.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
        let range = ListRange {
            keys: keys.clone(),
            max_rows: MAX_LIST_ROWS,
            max_bytes: MAX_LIST_PAGE_BYTES,
            ..ListRange::default()
        };
        let store = Arc::clone(&local.store);
        let now_ms = local.clock.expiry_check_ms();
        let list = move || match mode {
            Mode::Quorum => store
                .list_skipping_runs(location.0, &[location.1], &range, now_ms)
                .map(|it| it.page),
            Mode::Strong => store.list_shard_values(location, &range),
        };
        // The scan is only an optimization. A listing that meets the same error reports it.
        let Ok(page) = run_blocking(&*local.env, list).await else { return };
        let Some(reached) = &page.reached else { return };
        keys = keys.after(reached, Direction::Forward);
        rows += page.rows.len();
        value_bytes += page.rows.iter().map(|(_, record)| record.value_len()).sum::<usize>();
    }
}
