//! Storage of a node: the write-ahead log, the engine behind it, and the files of both.
//!
//! This layer knows nothing of the network. It reaches the disk through [`files::Files`] (log,
//! hints, identity) and through `engine::Engine` (the table of rows), which a simulation
//! replaces.

pub mod data_keys;
pub mod disk;
pub mod encryption;
pub mod engine;
pub mod engine_folder;
pub mod files;
pub mod fjall;
pub mod group_log;
pub mod hint_log;
pub(crate) mod identity;
#[cfg(test)]
#[path = "../../tests/simulation/memory.rs"]
pub(crate) mod memory;
#[cfg(test)]
mod memory_tests;
pub mod memtable;
pub(crate) mod record_codec;
pub mod sled;
pub mod store;
pub mod wal;
