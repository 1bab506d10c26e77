//! Finds values with a TTL by scanning the shards that this node leads.
//!
//! A leader expires the values in its [`ExpiryIndex`](coterie_core::shard::expiry::ExpiryIndex)
//! on time. That index lacks rows that the running process did not apply from the Raft log, either
//! because they were written before the process started or because they arrived in a snapshot. A
//! shard is therefore scanned the first time this node leads it after a start or a snapshot,
//! not on every leader change. The scan is skipped if the shard's digest shows that none of those
//! rows has a TTL.
//!
//! If there are very many expiries, the index keeps only the earliest ones. The shard is
//! scanned again when the first omitted expiry is reached.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::{Operation, Request, RequestError, RequestOptions};
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::shard::command::Action;
use coterie_core::shard::expiry::{ExpiryEntry, ExpiryScanEvent};
use coterie_core::types::{GroupId, Key, RowData};

use crate::config::Limits;
use crate::context::env::run_blocking;
use crate::context::progress::{idle, record_error};
use crate::raft::events::DriverEvent;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::shard::coordinator::StrongKeyspaceCoordinator;
use crate::system::GroupHandles;

/// How often to check for shards that need an expiry scan. The list of such shards comes
/// from the Raft driver's statistics, which can be up to half a second old.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The backoff after a scan fails to read rows.
const ERROR_BACKOFF: Duration = Duration::from_secs(10);

/// The number of bytes scanned per blocking task.
const SLICE_BYTES: usize = 64 << 10;

/// Runs an expiry scan on each shard that needs one, one shard at a time.
///
/// After each pass, the task sleeps for at least as long as the pass took. Otherwise it could run
/// continuously, because shards with many expiring values need another scan immediately.
pub(crate) async fn run(ownership: Arc<OwnershipCheckedReplica>, groups: GroupHandles) {
    let env = &ownership.env;
    let gateway = &groups.gateway;
    loop {
        let started = env.now();
        for group in gateway.stats().needs_expiry_scan {
            // Leadership may have changed while earlier shards were scanned.
            if gateway.known_leader_of(group) != Some(ownership.local_id) {
                continue;
            }
            // Report the start of the scan to the Raft driver before reading any rows, so that a
            // snapshot that is installed during the scan triggers another scan.
            gateway.push_event(DriverEvent::ExpiryScan(group, ExpiryScanEvent::Started));
            if !scan_shard(&ownership, &groups, group).await {
                gateway.push_event(DriverEvent::ExpiryScan(group, ExpiryScanEvent::Failed));
                env.sleep_until(env.now() + ERROR_BACKOFF).await;
            }
        }
        let now = env.now();
        idle(env.sleep_until(now + POLL_INTERVAL.max(now.since(started)))).await;
    }
}

/// Scans one shard. Returns false if some rows could not be read.
async fn scan_shard(
    ownership: &OwnershipCheckedReplica,
    groups: &GroupHandles,
    group: GroupId,
) -> bool {
    let Some(state) = groups.gateway.durable_system_state() else { return false };
    let limits = Limits::default();
    let clock = &*ownership.replica.clock;
    let report = |found| {
        groups.gateway.push_event(DriverEvent::ExpiryScan(group, ExpiryScanEvent::Found(found)))
    };
    // If the keyspace is unknown, it has just been created or dropped, and has nothing to expire.
    let Some(keyspace) = state.keyspace(group.keyspace) else { return true };
    let strong = StrongKeyspaceCoordinator {
        client: &groups.client,
        clock,
        limits: &limits,
        timeout: limits.request_timeout,
        keyspace,
        user: UserId::ANONYMOUS,
    };
    let location = group.data_location();
    let mut after = None::<Key>;
    loop {
        ownership.replica.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
        let store = Arc::clone(&ownership.replica.store);
        let from = after.take();
        let scan = move || store.scan(location, from.as_ref(), SLICE_BYTES);
        let page = match run_blocking(&*ownership.env, scan).await {
            Ok(page) => page,
            Err(error) => {
                // The text of the error can contain a key.
                record_error(format_args!("cannot read the rows of {group}"));
                tracing::warn!(%group, %error,
                    "cannot read a shard's rows to find values with a TTL, so their cleanup is \
                     delayed; retrying");
                return false;
            }
        };
        let expiry = |(key, record): &(Key, RowData)| {
            let entry: ExpiryEntry = (record.expires_at?, keyspace.id, key.clone());
            Some((entry, record.value.as_ref()?.len()))
        };
        let now_ms = clock.confirmed_reached_ms();
        let (expired, upcoming): (Vec<_>, Vec<_>) =
            page.rows.iter().filter_map(expiry).partition(|((expiry, ..), _)| expiry.0 <= now_ms);
        if !upcoming.is_empty() {
            report(upcoming);
        }
        // There may be very many values that have already expired, so replace them with
        // tombstones here, one page at a time. If that fails, add them to the leader's expiry
        // index, which expires them later.
        if !expire_values(&strong, &expired).await {
            report(expired);
        }
        after = page.rows.last().map(|(key, _)| key.clone());
        if page.done || after.is_none() {
            return true;
        }
    }
}

/// Replaces expired values with tombstones, and returns whether that succeeded. This goes through
/// the Raft log, so all replicas expire the same values.
async fn expire_values(
    strong: &StrongKeyspaceCoordinator<'_>,
    expired: &[(ExpiryEntry, usize)],
) -> bool {
    let Some(((_, _, key), _)) = expired.first() else { return true };
    let key = key.clone();
    let options = RequestOptions::default();
    // Any operation on an expired value replaces it with a tombstone. Use a read rather than a
    // delete: if the key has been overwritten since the scan, it must keep its new value.
    let to_read = |((_, _, key), _): &(ExpiryEntry, usize)| (key.clone(), Action::Read);
    let operation = Operation::Transact(expired.iter().map(to_read).collect());
    // A sealed shard removes the values too, but withholds the results.
    let result = strong.serve(Request { key, operation, options }).await;
    matches!(result, Ok(_) | Err(RequestError::KeyspaceRestoring { .. }))
}
