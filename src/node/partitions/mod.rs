//! Background work on partitions: transfers, refills, anti-entropy, tombstone GC, expiry, size
//! estimates, cleanup, trimming of change feeds, and the verification of Raft replicas.

pub(crate) mod anti_entropy;
pub(crate) mod cleanup;
pub(crate) mod copying;
pub(crate) mod expiry_scan;
pub(crate) mod feed_trim;
mod old_rows;
pub(crate) mod rebalance;
pub(crate) mod refill;
pub(crate) mod scans;
pub(crate) mod shard_sweep;
pub(crate) mod sizes;
pub(crate) mod tombstone_gc;
pub(crate) mod transfers;
pub(crate) mod verifier;
