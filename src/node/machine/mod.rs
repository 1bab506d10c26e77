//! What a Raft replica holds besides its log: its [`state`] machine, its rows and its queued
//! requests. Nothing here depends on the host.

pub(crate) mod calls;
pub(crate) mod evictor;
pub(crate) mod feed;
pub(crate) mod fetch;
pub(crate) mod hash_read;
pub(crate) mod keys_read;
mod newer_rows;
pub(crate) mod overlay;
pub(crate) mod pending;
pub(crate) mod range_fetch;
pub(crate) mod read_limit;
pub(crate) mod reservations;
pub(crate) mod rewrites;
pub(crate) mod set_read;
pub(crate) mod settings;
pub(crate) mod state;
pub(crate) mod turn_job;
pub(crate) mod turn_memory;
pub(crate) mod verification;
pub(crate) mod watches;
