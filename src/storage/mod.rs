//! Local storage: the write-ahead log (WAL), the memtables, the storage engines and their files.
//!
//! This layer has no knowledge of the network. It accesses the disk through two traits, which the
//! simulation replaces: [`files::Files`] for the WAL, hints and identity, and `engine::Engine` for
//! rows.

pub mod data_keys;
pub mod disk;
pub mod encryption;
pub mod engine;
pub mod engine_dir;
pub mod files;
pub mod group_log;
pub mod hint_log;
pub(crate) mod identity;
pub mod lsm;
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
