//! Scans new tombstones in the background, so that the first listing after many deletes finds their
//! runs in the store's cache.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::listing::{Direction, KeyRange, ListRange, MAX_LIST_PAGE_BYTES, MAX_LIST_ROWS};
use coterie_core::load::admission::TrafficClass;
use coterie_core::types::KeyspacePartition;

use crate::context::env::run_blocking;
use crate::replica::LocalNode;
use crate::replica::ownership_check::OwnershipCheckedReplica;

/// How often to look for partitions with many new tombstones.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A scan stops after this many rows outside of runs, so that scattered deletes do not cause
/// repeated scans of a whole partition.
const MAX_ROWS: usize = 4096;

/// A scan also stops once the values of those rows reach this size.
const MAX_VALUE_BYTES: usize = 16 << 20;

/// Scans the partitions of quorum keyspaces that need it, one at a time.
pub(crate) async fn run(ownership: Arc<OwnershipCheckedReplica>) {
    let local = &ownership.replica;
    loop {
        local.env.sleep_until(local.env.now() + POLL_INTERVAL).await;
        for (location, keys) in local.store.take_tombstone_spans() {
            let mode = ownership.topology.load().state.keyspace(location.0).map(|it| it.mode);
            if matches!(mode, Some(Mode::Quorum)) {
                scan(local, location, keys).await;
            }
        }
    }
}

/// Lists `keys` and discards the rows.
async fn scan(local: &LocalNode, (keyspace, partition): KeyspacePartition, mut keys: KeyRange) {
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
        let list = move || store.list_skipping_runs(keyspace, &[partition], &range, now_ms);
        // The scan is only an optimization. A listing that meets the same error reports it.
        let Ok(reply) = run_blocking(&*local.env, list).await else { return };
        let Some(reached) = &reply.page.reached else { return };
        keys = keys.after(reached, Direction::Forward);
        rows += reply.page.rows.len();
        value_bytes += reply.page.rows.iter().map(|(_, record)| record.value_len()).sum::<usize>();
    }
}
