//! Strong keyspaces: sends requests to their shards, and maintains the shards' local replicas.
//!
//! Each shard is a Raft group that [`crate::raft`] hosts, and whose state machine is
//! [`coterie_core::shard`]. The code here uses the groups only through their client and gateway.
//!
//! * Requests: [`coordinator`] serves key-value requests, [`transactions`] commits those that span
//!   shards, and [`procedure_client`] calls procedures. All three use [`lock_waiter`] after a
//!   conflict.
//! * Background work: [`transaction_recovery`] finishes abandoned transactions, [`verifier`] finds
//!   and repairs corrupt replicas, [`expiry_scan`] finds values with a TTL, and [`tombstone_sweep`]
//!   and [`feed_trim`] delete rows that are no longer needed.

pub(crate) mod coordinator;
pub(crate) mod expiry_scan;
pub(crate) mod feed_trim;
mod lock_waiter;
pub(crate) mod procedure_client;
pub(crate) mod tombstone_sweep;
pub(crate) mod transaction_recovery;
pub(crate) mod transactions;
pub(crate) mod verifier;
