//! The node's memory for work in flight, divided into pools.
//!
//! See `docs/internals/overload.md`.
//!
//! A pool lends nothing to another one. Clients that stop reading can therefore fill only the pool
//! that holds their responses, and no client can take the memory with which Raft applies entries.
//!
//! The sizes of the pools add up to more than a node has, so they also have a common total. While
//! that is exhausted, each pool admits only one large reservation at a time.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use coterie_core::message::GroupResponse;
use coterie_core::types::{GroupId, RowData};
use coterie_net::budget::{ByteBudget, ByteReservation};

use crate::config::Config;
use crate::config::memory::spare_bytes;
use crate::context::blocking_reads::MAX_CONCURRENT_READS;
use crate::context::fair_semaphore::FairSemaphore;
use crate::context::slots::Slots;

/// How many rejected reads are retried at once. The smallest node fits two of the largest values.
const MAX_RETRIED_READS: usize = 2;

/// Lower bound of the concurrent reads, so that one slow read does not delay all others.
const MIN_CONCURRENT_READS: usize = 2;

/// Values up to this size are not counted against the memory budget, because the limit on the
/// number of requests (`max_requests_in_flight`) already bounds their total size.
pub(crate) const MAX_UNCOUNTED_VALUE_BYTES: usize = 4 << 10;

/// Lower bound of the pool for listings. A read reserves megabytes regardless of its result, so in
/// a smaller pool a few slow reads would delay all listings.
const MIN_LISTING_BYTES: usize = 32 << 20;

/// Lower bound of the pool for the reads of watches. It fits four pages with the largest log entry.
const MIN_WATCH_READ_BYTES: usize = 40 << 20;

/// Upper bound of the pool for the reads of watches.
const MAX_WATCH_READ_BYTES: usize = 256 << 20;

/// Lower bound of the cache for the pages that watches have read.
const MIN_WATCH_CACHE_BYTES: usize = 12 << 20;

/// Upper bound of the cache for the pages that watches have read.
const MAX_WATCH_CACHE_BYTES: usize = 64 << 20;

/// Lower bound of the pool for copies. It fits the smallest window of each kind of copy.
const MIN_COPY_BYTES: usize = 8 << 20;

/// The pools of a node. Their sizes are derived from `--max-pending-bytes`.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    /// Partially received requests and unread responses.
    pub(crate) connections: Arc<ByteBudget>,
    /// The values of requests in flight, from clients, from the store and from peers.
    pub(crate) values: Arc<ByteBudget>,
    /// The rejected reads that wait for a permit of `retried_reads`, or hold one.
    pub(crate) waiting_reads: Slots,
    pub(crate) retried_reads: FairSemaphore,
    /// The rows that were fetched for committed Raft entries.
    pub(crate) fetched_rows: Arc<ByteBudget>,
    /// The working memory of procedures.
    pub(crate) turns: Arc<ByteBudget>,
    /// The permit with which one turn at a time may exceed `turns`.
    pub(crate) large_turn: FairSemaphore,
    /// The pages that listings are reading. Most are much smaller than their reservations.
    pub(crate) listings: Arc<ByteBudget>,
    /// The pages that watches are reading.
    pub(crate) watch_reads: Arc<ByteBudget>,
    /// The events that the clients of watches have not read.
    pub(crate) watch_events: Arc<ByteBudget>,
    /// The size of the cache for the pages that watches have read.
    pub(crate) watch_cache_bytes: usize,
    /// The pub/sub messages that wait for a subscriber, and the large ones that are being sent.
    pub(crate) pubsub_messages: Arc<ByteBudget>,
    /// The rows that transfers, refills, anti-entropy and Raft snapshots have in flight.
    pub(crate) copies: Arc<ByteBudget>,
    /// The compressed files that restores and verifications of backups are reading.
    pub(crate) backup_files: Arc<ByteBudget>,
}

/// The error returned when the value budget is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has reached its memory limit for values in flight; retry later")]
pub(crate) struct ValueBudgetExceeded;

/// An unlimited budget.
impl Default for MemoryBudget {
    fn default() -> Self {
        MemoryBudget::new(usize::MAX)
    }
}

impl MemoryBudget {
    /// Creates the pools of a node, which together may use what the rest leaves of `--memory`.
    pub(crate) fn for_node(config: &Config) -> MemoryBudget {
        let pending_bytes = config.limits.effective_max_pending_bytes();
        let total = spare_bytes(config).map(|spare| {
            // A quarter is left for idle pools, which may exceed the total.
            let bytes = spare.saturating_sub(watch_cache_bytes(pending_bytes)) / 4 * 3;
            // Even if explicit settings leave nothing, the largest response and its values must fit.
            ByteBudget::new(bytes.max(pending_bytes.saturating_mul(2)))
        });
        MemoryBudget::within(total.as_ref(), pending_bytes)
    }

    /// Creates pools without a common total.
    pub(crate) fn new(pending_bytes: usize) -> MemoryBudget {
        MemoryBudget::within(None, pending_bytes)
    }

    fn within(total: Option<&Arc<ByteBudget>>, pending_bytes: usize) -> MemoryBudget {
        let pool = |max_bytes: usize| ByteBudget::within(total, max_bytes);
        MemoryBudget {
            connections: pool(pending_bytes),
            values: pool(pending_bytes),
            waiting_reads: Slots::default(),
            retried_reads: FairSemaphore::new(MAX_RETRIED_READS),
            fetched_rows: pool(pending_bytes),
            turns: pool(pending_bytes),
            large_turn: FairSemaphore::new(1),
            listings: pool(pending_bytes.saturating_mul(2).max(MIN_LISTING_BYTES)),
            watch_reads: pool(pending_bytes.clamp(MIN_WATCH_READ_BYTES, MAX_WATCH_READ_BYTES)),
            watch_events: pool(pending_bytes),
            watch_cache_bytes: watch_cache_bytes(pending_bytes),
            pubsub_messages: pool(pending_bytes.saturating_mul(2)),
            copies: pool((pending_bytes / 2).max(MIN_COPY_BYTES)),
            backup_files: pool(pending_bytes / 2),
        }
    }

    /// Returns how many rows of up to `max_row_bytes` may be read from the store at once.
    ///
    /// The size of a row is unknown until it has been read, so it is charged only afterward. This
    /// limit keeps the rows that are not charged yet within about twice the pool for values.
    /// It rounds down, because an engine holds about two copies of a large row while reading it.
    pub(crate) fn read_concurrency(&self, max_row_bytes: usize) -> usize {
        let rows = self.values.max_bytes / max_row_bytes;
        rows.saturating_mul(2).clamp(MIN_CONCURRENT_READS, MAX_CONCURRENT_READS)
    }

    /// Reserves `bytes` for values until the returned reservation is dropped. A reservation of
    /// any size succeeds as long as some budget remains. Returns `None` if `bytes` is small enough
    /// to be exempt from the budget.
    pub(crate) fn reserve(
        &self,
        bytes: usize,
    ) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
        reserve_within_limit(&self.values, self.values.max_bytes, bytes)
    }

    /// Like [`reserve`](Self::reserve), but charges the share of `user`. If `must_fit` is `true`,
    /// fails unless the entire reservation fits in that share.
    pub(crate) fn reserve_for_user(
        &self,
        user: UserId,
        bytes: usize,
        must_fit: bool,
    ) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
        if bytes <= MAX_UNCOUNTED_VALUE_BYTES {
            return Ok(None);
        }
        let share = self.values.for_user(user);
        let reservation = reserve_within_limit(&share, share.max_bytes, bytes)?;
        if must_fit && share.used_bytes() > share.max_bytes {
            return Err(ValueBudgetExceeded);
        }
        Ok(reservation)
    }

    /// Charges a value to the budget until the last reference to the value is dropped.
    pub(crate) fn track_value(&self, value: Bytes) -> Result<Bytes, ValueBudgetExceeded> {
        Ok(attach_reservation(self.reserve(value.len())?, value))
    }

    /// Charges a record's value to the budget until the last reference to the value is dropped.
    pub(crate) fn track_record(&self, record: RowData) -> Result<RowData, ValueBudgetExceeded> {
        let value = record.value.map(|value| self.track_value(value)).transpose()?;
        Ok(RowData { value, ..record })
    }

    /// Like [`Self::track_record`], for a read from a Raft group. The system group is exempt, so
    /// that clients cannot keep a node from reading the cluster's metadata.
    pub(crate) fn track_group_record(
        &self,
        group: GroupId,
        record: Option<RowData>,
    ) -> Result<Option<RowData>, ValueBudgetExceeded> {
        match record {
            Some(record) if group != GroupId::SYSTEM => self.track_record(record).map(Some),
            record => Ok(record),
        }
    }

    /// Charges a reply that must not be rejected, because its write has taken effect.
    pub(crate) fn force_track_reply(&self, reply: Bytes) -> Bytes {
        let reservation = reserve_within_limit(&self.values, usize::MAX, reply.len());
        attach_reservation(reservation.ok().flatten(), reply)
    }

    /// Charges the reply to an entry that has changed rows. It is rejected only once usage has
    /// reached twice the normal limit.
    pub(crate) fn track_write_reply(&self, reply: Bytes) -> Result<Bytes, ValueBudgetExceeded> {
        let max_bytes = self.values.max_bytes.saturating_mul(2);
        Ok(attach_reservation(reserve_within_limit(&self.values, max_bytes, reply.len())?, reply))
    }

    /// Charges the response of another node's Raft group. The result of a proposal is never
    /// rejected, because it has taken effect. Pages and the results of calls have other pools.
    pub(crate) fn track_peer_response(
        &self,
        response: &mut GroupResponse,
    ) -> Result<(), ValueBudgetExceeded> {
        match response {
            GroupResponse::Read { record: Some(record), .. } => self.track_peer_record(record)?,
            GroupResponse::ReadKeys { records, .. } => {
                for record in records.iter_mut().flatten().flatten() {
                    self.track_peer_record(record)?;
                }
            }
            GroupResponse::Proposed(reply) => {
                *reply = self.force_track_reply(std::mem::take(reply));
            }
            _ => {}
        }
        Ok(())
    }

    /// Charges a record that a peer has returned. The limit is that of a write's reply, because a
    /// quorum read must hold the differing copies of several replicas to make progress.
    pub(crate) fn track_peer_record(
        &self,
        record: &mut RowData,
    ) -> Result<(), ValueBudgetExceeded> {
        record.value =
            record.value.take().map(|value| self.track_write_reply(value)).transpose()?;
        Ok(())
    }
}

fn watch_cache_bytes(pending_bytes: usize) -> usize {
    (pending_bytes / 2).clamp(MIN_WATCH_CACHE_BYTES, MAX_WATCH_CACHE_BYTES)
}

/// Reserves `bytes` in `pool` unless its usage has reached `max_bytes`. That check does not depend on
/// the size, so small values cannot starve large ones. A value that may exceed the pool, such as the
/// reply to a write, may also exceed the common total.
pub(crate) fn reserve_within_limit(
    pool: &Arc<ByteBudget>,
    max_bytes: usize,
    bytes: usize,
) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
    if bytes <= MAX_UNCOUNTED_VALUE_BYTES {
        return Ok(None);
    }
    let may_exceed_total = max_bytes > pool.max_bytes;
    if pool.used_bytes() >= max_bytes || (!may_exceed_total && pool.exceeds_total(0, bytes)) {
        return Err(ValueBudgetExceeded);
    }
    let mut reservation = pool.new_reservation();
    reservation.force_grow(bytes);
    Ok(Some(reservation))
}

/// Ties a reservation to a value, so that the reservation is released when the last reference to
/// the value is dropped.
pub(crate) fn attach_reservation(reservation: Option<ByteReservation>, value: Bytes) -> Bytes {
    match reservation {
        Some(reservation) => reservation.attach_to(value),
        None => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Limits;
    use crate::config::memory::{BASELINE_BYTES, config_with_memory, retained_bytes};

    /// Lists every field, so that a new pool does not compile until it is added here.
    fn all_pools(budget: &MemoryBudget) -> Vec<&Arc<ByteBudget>> {
        let MemoryBudget {
            connections,
            values,
            waiting_reads: _,
            retried_reads: _,
            fetched_rows,
            turns,
            large_turn: _,
            listings,
            watch_reads,
            watch_events,
            watch_cache_bytes: _,
            pubsub_messages,
            copies,
            backup_files,
        } = budget;
        vec![
            connections,
            values,
            fetched_rows,
            turns,
            listings,
            watch_reads,
            watch_events,
            pubsub_messages,
            copies,
            backup_files,
        ]
    }

    /// Reserves memory in `pool` until it rejects a reservation.
    fn fill(pool: &Arc<ByteBudget>) -> Vec<ByteReservation> {
        let reserve = || reserve_within_limit(pool, pool.max_bytes, 64 << 10).ok().flatten();
        std::iter::from_fn(reserve).collect()
    }

    #[test]
    fn full_pools_and_caches_fit_in_the_memory_limit() {
        for mib in (256..=1024_u64).step_by(32).chain([1152, 2048, 4096, 1 << 20]) {
            let config = config_with_memory(mib << 20);
            let budget = MemoryBudget::for_node(&config);
            let held: Vec<_> = all_pools(&budget).into_iter().flat_map(fill).collect();
            let pooled: usize = held.iter().map(ByteReservation::bytes).sum();
            let in_flight = (pooled + budget.watch_cache_bytes) as u64;
            let sum = BASELINE_BYTES + retained_bytes(&config) + in_flight;
            assert!(sum <= mib << 20, "{} of {mib} MiB", sum >> 20);
        }
    }

    #[test]
    fn each_pool_of_the_smallest_node_admits_a_large_value_while_the_others_are_full() {
        let budget = MemoryBudget::for_node(&config_with_memory(256 << 20));
        let pools = all_pools(&budget);
        for pool in &pools {
            let others = pools.iter().copied().filter(|other| !Arc::ptr_eq(other, pool));
            let _held: Vec<_> = others.flat_map(fill).collect();
            assert!(pool.new_reservation().try_grow(8 << 20));
        }
    }

    #[test]
    fn values_of_a_chunk_from_a_peer_are_charged() {
        use coterie_core::types::{Revision, Version};

        let budget = MemoryBudget::new(16 << 20);
        let record = RowData::new(Version::NONE, Some(vec![0; 100 << 10].into()));
        let records = vec![None, Some(None), Some(Some(record))];
        let mut response = GroupResponse::ReadKeys { records, revision: Revision(1) };
        assert!(budget.track_peer_response(&mut response).is_ok());
        assert!(budget.values.used_bytes() >= 100 << 10);
        drop(response);
        assert_eq!(budget.values.used_bytes(), 0);
    }

    #[test]
    fn read_concurrency_counts_only_the_rows_that_fit() {
        let row_bytes = Limits::default().max_call_value_bytes();
        for (pool_mib, reads) in [(2, 2), (16, 2), (32, 6), (256, 62), (512, 64)] {
            assert_eq!(MemoryBudget::new(pool_mib << 20).read_concurrency(row_bytes), reads);
        }
    }
}
