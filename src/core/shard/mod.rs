//! Strong keyspaces: the replicated key-value state machine that the Raft group of each shard runs.
//!
//! A [`procedure`] runs at a shard's leader, and a [`watch`] streams a shard's changes. The other
//! modules make up the state machine:
//!
//! * [`command`]: the commands stored in the Raft log.
//! * `effects`: the encoding of the rows that a procedure wrote.
//! * [`reply`] and `rejection`: the results of commands.
//! * `machine`: applies log entries and returns the changed rows.
//! * [`cross_shard`]: two-phase commit for transactions across shards.
//! * [`access`] and [`load`]: read-only and sealed shards, and how a restore fills a shard.
//! * `sessions` and `cached_replies`: deduplication of retried commands (Ongaro 2014, section 6.3).
//! * [`session_expiry`] and [`session_watermarks`]: when sessions are forgotten, and how their
//!   retries are rejected afterwards.
//! * [`stored`]: the row format of values, which are read through [`row_source`].
//! * [`applied_state`]: the row that records the last applied entry.
//! * [`apply_batch`]: batching of rows across entries.
//! * [`digest`] and [`verification`]: detection of corrupt replicas.
//! * `value`: the effect of each action on a value.
//! * [`fields`], `member_rows`: updates of hashes and sets, and their effect on the rows.
//! * `replaced`: the summary of a value that a write replaces.
//! * [`rewrites`]: the existing data that a command stores again.
//! * [`integer`]: numeric conditions and the bounds of increments.
//! * [`range_delete`]: the batch of values that a range delete removes.
//! * `expiry`: the index of values that expire next.
//! * [`eviction`]: the procedure that keeps a cache within its quota.
//! * [`feed`]: the stored history of changes, from which watches resume.
//! * [`tombstones`]: the watermark behind which tombstones are removed.
//!
//! The state machine does no I/O: its rows are kept in the node's storage.
//! `docs/internals/storage.md` describes how those rows are made durable.

pub mod access;
pub mod applied_state;
pub mod apply_batch;
mod cached_replies;
pub mod command;
pub mod cross_shard;
pub mod digest;
mod effects;
pub mod eviction;
pub mod expiry;
pub mod feed;
pub mod field_preview;
pub mod fields;
pub mod integer;
pub mod load;
pub mod machine;
mod member_rows;
pub mod procedure;
pub mod range_delete;
mod rejection;
mod replaced;
pub mod reply;
pub mod rewrites;
mod row_error;
pub mod row_source;
pub mod session_expiry;
pub mod session_watermarks;
pub mod sessions;
pub mod stored;
pub mod tombstones;
pub mod value;
pub mod verification;
pub mod watch;

pub use rejection::{ForwardRejection, SessionError, ValueError, WriteRejection};
pub use row_error::StoredValueError;
