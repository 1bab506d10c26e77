//! Work on whole partitions: they move, are refilled, counted, compared with their other replicas,
//! cleared of tombstones, and cleaned up where they have left.

pub(crate) mod anti_entropy;
pub(crate) mod cleanup;
pub(crate) mod copying;
pub(crate) mod rebalance;
pub(crate) mod refill;
pub(crate) mod scans;
pub(crate) mod sizes;
pub(crate) mod tombstone_gc;
pub(crate) mod transfers;
pub(crate) mod value_ends;
