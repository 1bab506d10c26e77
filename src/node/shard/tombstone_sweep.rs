//! Deletes the tombstones behind the watermarks of this node's Raft groups from the store.
//!
//! Such tombstones are equivalent to missing rows ([`coterie_core::shard::tombstones`]), so each
//! replica deletes them at its own pace and without a WAL record. If a crash brings some back, they
//! are deleted again.
//!
//! The watermark is read from the store, not from the running replica. It is therefore durable, and
//! every entry that is applied again after a crash follows the entry that set it.
//!
//! The tombstones of client sessions are never read, so they are deleted without a wait. The sweep
//! uses no watermark while a snapshot's install marker is set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::shard::tombstones::is_sweep_worthwhile;
use coterie_core::types::{GroupId, KeyspaceId, Moment, Timestamp};
use coterie_storage::store::{Store, StoreError, TombstoneSummary};

use crate::context::env::run_blocking;
use crate::context::progress::idle;
use crate::replica::group_rows::{RowsMarker, read_applied_state};
use crate::replica::{LocalNode, SWEEP_BATCH_ROWS, SWEEP_BURST};

/// How often to look for tombstones that can be deleted.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The user rows, the elements or the sessions of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SweepTarget {
    group: GroupId,
    /// The group's keyspace, [`KeyspaceId::ELEMENTS`] or [`KeyspaceId::SESSIONS`].
    keyspace: KeyspaceId,
}

/// The outcome of the latest sweep of a target.
#[derive(Clone, Copy, Debug)]
struct LastSweep {
    ended_at: Moment,
    kept_rows: u64,
}

/// Sweeps the shards that need it, one at a time, until the storage engine fails.
pub(crate) async fn run(local: Arc<LocalNode>) {
    let env = &local.env;
    let mut rate =
        RateLimiter::new(local.live.anti_entropy_read_bytes_per_second.get(), SWEEP_BURST);
    let mut history = BTreeMap::new();
    loop {
        env.sleep_until(env.now() + POLL_INTERVAL).await;
        let node = Arc::clone(&local);
        let find = move || (find_due_targets(&node, &mut history), history);
        let due;
        (due, history) = run_blocking(&**env, find).await;
        for target in due {
            match sweep(&local, target, &mut rate).await {
                Ok(last) => _ = history.insert(target, last),
                Err(error) => {
                    return local.health.mark_failed(format!("the storage engine failed: {error}"));
                }
            }
        }
    }
}

/// Returns the targets to sweep now, and forgets the history of the groups that this node no longer
/// has. Blocks on disk I/O.
fn find_due_targets(
    local: &LocalNode,
    history: &mut BTreeMap<SweepTarget, LastSweep>,
) -> Vec<SweepTarget> {
    let logs = local.committer.group_logs.lock();
    history.retain(|target, _| logs.get(target.group).is_some());
    let groups: Vec<GroupId> = logs.groups().filter(|group| *group != GroupId::SYSTEM).collect();
    drop(logs);
    let now = local.env.now();
    let is_due = |target: &SweepTarget| {
        let location = target.group.location_of(target.keyspace);
        let Some(summary) = local.store.tombstone_summary(location) else {
            // After a restart, the verification scan reports the tombstones of keys and elements to
            // the store. It does not read the sessions, so only a sweep finds the tombstones of
            // sessions.
            return target.keyspace == KeyspaceId::SESSIONS;
        };
        let TombstoneSummary { count, oldest: Some(oldest) } = summary else { return false };
        let is_worthwhile =
            |last: &LastSweep| is_sweep_worthwhile(count, last.kept_rows, now.since(last.ended_at));
        history.get(target).is_none_or(is_worthwhile)
            && oldest <= stored_watermark(&local.store, *target)
    };
    let targets = groups.into_iter().flat_map(|group| {
        [group.keyspace, KeyspaceId::ELEMENTS, KeyspaceId::SESSIONS]
            .map(|keyspace| SweepTarget { group, keyspace })
    });
    targets.filter(is_due).collect()
}

/// Returns the watermark that applies to the stored rows of `target`, or zero if there is none.
///
/// During a snapshot transfer, the stored watermark belongs to the rows that are being replaced.
/// After a forced recovery it can be higher than the snapshot's, so it must not be used.
fn stored_watermark(store: &Store, target: SweepTarget) -> Timestamp {
    // The group itself reports the errors of these reads.
    if !matches!(RowsMarker::read(target.group, store), Ok(RowsMarker::Usable)) {
        return Timestamp::default();
    }
    let applied = read_applied_state(target.group, store).ok().flatten().unwrap_or_default();
    Timestamp(applied.tombstone_watermark(target.keyspace).0)
}

/// Scans all rows of `target` within the rate limit, and deletes its removable tombstones.
async fn sweep(
    local: &LocalNode,
    target: SweepTarget,
    rate: &mut RateLimiter,
) -> Result<LastSweep, StoreError> {
    let env = &local.env;
    let location = target.group.location_of(target.keyspace);
    let mut after = None;
    let mut kept_rows = 0;
    loop {
        rate.set_rate(local.live.anti_entropy_read_bytes_per_second.get(), env.now());
        if !rate.is_ready(env.now()) {
            idle(env.sleep_until(rate.ready_at())).await;
        }
        while local.store.engine_stats().is_compaction_stalled {
            env.sleep_until(env.now() + POLL_INTERVAL).await;
        }
        // Unlike other background work, the sweep does not wait until the node is less busy. Under
        // sustained load it must keep up with the deletes, or the disk would fill.
        let store = Arc::clone(&local.store);
        let reap = move || {
            let watermark = || stored_watermark(&store, target);
            store.reap_tombstones(location, after.as_ref(), SWEEP_BATCH_ROWS, watermark)
        };
        let progress = run_blocking(&**env, reap).await?;
        local.metrics.rows_reaped.inc_by(progress.rows);
        rate.charge(progress.read_bytes, env.now());
        kept_rows += progress.kept_rows;
        after = progress.after;
        if after.is_none() {
            return Ok(LastSweep { ended_at: env.now(), kept_rows });
        }
    }
}
