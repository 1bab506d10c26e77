//! Strong keyspaces: sends requests to their shards, and maintains the shards' local replicas.
//!
//! Each shard is a Raft group that [`crate::raft`] hosts, and whose state machine is
//! [`coterie_core::shard`].
//!
//! * Requests: [`coordinator`] serves key-value requests, [`transactions`] commits those that span
//!   shards, and [`procedure_client`] calls procedures. All three use [`lock_waiter`] after a
//!   conflict. [`result_allowance`] reserves memory for the values that a write returns.
//! * On a driver's task: [`turns`] executes procedures and evicts keys, [`free_space`] enforces
//!   quotas, [`maintenance`] proposes expiries and watermarks, [`verification`] checks the rows, and
//!   [`copies`] serves backups.
//! * Background work: [`transaction_recovery`] finishes abandoned transactions, [`verifier`] finds
//!   and repairs corrupt replicas, [`expiry_scan`] finds values with a TTL, and [`tombstone_sweep`]
//!   and [`feed_trim`] delete rows that are no longer needed.

pub(crate) mod coordinator;
pub(crate) mod copies;
pub(crate) mod expiry_scan;
pub(crate) mod feed_trim;
pub(crate) mod free_space;
pub(crate) mod housekeeping;
mod lock_waiter;
pub(crate) mod maintenance;
pub(crate) mod procedure_client;
pub(crate) mod requests;
mod result_allowance;
pub(crate) mod tombstone_sweep;
pub(crate) mod transaction_recovery;
pub(crate) mod transactions;
pub(crate) mod turns;
pub(crate) mod verification;
pub(crate) mod verifier;
