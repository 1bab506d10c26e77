//! The replicated key-value state machine that each partition's Raft group runs for strong
//! keyspaces.
//!
//! * [`command`]: the commands stored in the Raft log.
//! * [`reply`] and `rejection`: the results of commands.
//! * `machine`: applies log entries and returns the changed rows.
//! * `sessions`: deduplication of retried commands (Ongaro 2014, section 6.3).
//! * [`stored`]: the row format of values, which are read through [`row_source`].
//! * [`applied_state`]: the row that records the last applied entry.
//! * [`apply_batch`]: batching of rows across entries.
//! * `value`: the effect of each action on a value.
//! * `expiry`: the index of values that expire next.
//!
//! The state machine does no I/O: its rows are kept in the node's storage. Decision 0005 in
//! `docs/decisions` describes how those rows are made durable.

pub mod applied_state;
pub mod apply_batch;
mod codec;
pub mod command;
pub mod expiry;
pub mod machine;
mod rejection;
pub mod reply;
pub mod row_source;
pub mod sessions;
pub mod stored;
pub mod value;

pub use codec::StoredValueError;
pub use rejection::{SessionError, ValueError, WriteRejection};
