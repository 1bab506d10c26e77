//! Writes the Raft logs to the WAL, and sends them to followers that are distant or behind.

pub(crate) mod archive;
pub(crate) mod batch;
pub(crate) mod in_flight;
