//! The local storage of a Coterie node: the write-ahead log (WAL), memtables and storage engines.
//!
//! # How it works
//!
//! A write is appended to the [`wal`] and synced, which makes it durable. It is then inserted into
//! the active [`memtable`], which makes it visible. A full memtable is frozen and flushed to the
//! storage engine in the background. The WAL segments that it covers are deleted once a checkpoint
//! has synced the engine. After a crash, the node replays the WAL records that the engine lacks. A
//! [`store::Store`] merges the memtables and the engine by version, so readers see a single table.
//!
//! The crate has no knowledge of the network, and its calls block on disk I/O. It reaches the disk
//! through two traits, which the simulation replaces: [`files::Files`] for the WAL, hints and
//! identity, and [`engine::Engine`] for rows.
//!
//! # Main modules
//!
//! * Rows: [`store`], [`memtable`] and [`record_codec`].
//! * Engines: [`sled`](mod@crate::sled) is the default, and [`lsm`] is for data that is much larger
//!   than memory. [`engine_dir`] detects the engine of a data directory, converts between them, and
//!   salvages a corrupt one.
//! * Logs: [`wal`] also holds the Raft logs, which [`group_log`] mirrors in memory.
//!   [`log_archive`] keeps their compacted entries, and [`hint_log`] stores the writes for
//!   unavailable replicas.
//! * The data directory: [`disk`] locks and accesses it, and [`identity`] ties it to a cluster
//!   member.
//! * Encryption at rest: [`encryption`], [`data_keys`] and [`key_file`].
//!
//! # Features
//!
//! `testing` adds in-memory implementations of both traits, which model the data loss of a crash.

pub mod data_keys;
pub mod disk;
pub mod encryption;
pub mod engine;
pub mod engine_dir;
pub mod files;
pub mod group_log;
mod held_files;
pub mod hint_log;
pub mod identity;
pub mod key_file;
pub mod log_archive;
pub mod lsm;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
#[cfg(test)]
mod memory_tests;
pub mod memtable;
mod options;
pub mod partition_set;
pub mod quarantine;
pub mod record_codec;
pub mod sled;
pub mod store;
pub mod wal;

#[cfg(test)]
use coterie_libc_overrides as _;

pub use self::options::{EngineKind, StorageOptions};
