//! The node's memory for work in flight, divided into pools (decision 0034).
//!
//! A pool lends nothing to another one. Clients that stop reading can therefore fill only the pool
//! that holds their responses, and no client can take the memory with which Raft applies entries.

use std::sync::Arc;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use coterie_core::message::GroupResponse;
use coterie_core::types::{GroupId, RowData};
use coterie_net::budget::{ByteBudget, ByteReservation};

use crate::context::blocking_reads::MAX_CONCURRENT_READS;
use crate::context::fair_semaphore::FairSemaphore;
use crate::context::slots::Slots;

/// How many rejected reads are retried at once. The smallest node fits two of the largest values.
const MAX_RETRIED_READS: usize = 2;

/// Lower bound of the concurrent reads, so that one slow read does not delay all others.
const MIN_CONCURRENT_READS: usize = 2;

/// Values up to this size are not counted against the memory budget, because the limit on the
/// number of requests (`max_requests_in_flight`) already bounds their total size.
const MAX_UNCOUNTED_VALUE_BYTES: usize = 4 << 10;

/// Lower bound of the pool for listings. A read reserves megabytes regardless of its result, so in
/// a smaller pool a few slow reads would delay all listings.
const MIN_LISTING_BYTES: usize = 32 << 20;

/// Lower bound of the pool for the reads of watches. It fits four pages with the largest log entry.
const MIN_WATCH_READ_BYTES: usize = 40 << 20;

/// Upper bound of the pool for the reads of watches.
const MAX_WATCH_READ_BYTES: usize = 256 << 20;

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
    /// The rows that transfers, refills, anti-entropy and Raft snapshots have in flight.
    pub(crate) copies: Arc<ByteBudget>,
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
    pub(crate) fn new(pending_bytes: usize) -> MemoryBudget {
        MemoryBudget {
            connections: ByteBudget::new(pending_bytes),
            values: ByteBudget::new(pending_bytes),
            waiting_reads: Slots::default(),
            retried_reads: FairSemaphore::new(MAX_RETRIED_READS),
            fetched_rows: ByteBudget::new(pending_bytes),
            turns: ByteBudget::new(pending_bytes),
            large_turn: FairSemaphore::new(1),
            listings: ByteBudget::new(pending_bytes.saturating_mul(2).max(MIN_LISTING_BYTES)),
            watch_reads: ByteBudget::new(
                pending_bytes.clamp(MIN_WATCH_READ_BYTES, MAX_WATCH_READ_BYTES),
            ),
            watch_events: ByteBudget::new(pending_bytes),
            copies: ByteBudget::new((pending_bytes / 2).max(MIN_COPY_BYTES)),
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

    /// Charges the reply to a completed write to the budget. The write has taken effect and the
    /// client cannot simply retry it, so such a reply is rejected only once usage has reached twice
    /// the normal limit.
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
            GroupResponse::Proposed(reply) => {
                let reservation = reserve_within_limit(&self.values, usize::MAX, reply.len())?;
                *reply = attach_reservation(reservation, std::mem::take(reply));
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

/// Reserves `bytes` in `pool` unless its usage has reached `max_bytes`. The result does not depend on
/// the size, so small values cannot starve large ones.
pub(crate) fn reserve_within_limit(
    pool: &Arc<ByteBudget>,
    max_bytes: usize,
    bytes: usize,
) -> Result<Option<ByteReservation>, ValueBudgetExceeded> {
    if bytes <= MAX_UNCOUNTED_VALUE_BYTES {
        return Ok(None);
    }
    if pool.used_bytes() >= max_bytes {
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

    #[test]
    fn read_concurrency_counts_only_the_rows_that_fit() {
        let row_bytes = Limits::default().max_call_value_bytes();
        for (pool_mib, reads) in [(2, 2), (16, 2), (32, 6), (256, 62), (512, 64)] {
            assert_eq!(MemoryBudget::new(pool_mib << 20).read_concurrency(row_bytes), reads);
        }
    }
}
