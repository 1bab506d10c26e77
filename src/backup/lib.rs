//! The backup file formats and the destinations that store them.
//!
//! This crate does not depend on a running node, so `coterie backup verify` can read a backup
//! without a cluster.

pub mod archive;
pub mod catalog;
pub mod chain;
pub mod chunk;
pub mod encryption;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod history;
pub mod manifest;
pub mod pack;
pub mod reader;

// Requests, progress and summaries reuse the protobuf messages of the client API, which are plain
// data.
pub use coterie_proto::v1::{Backup, BackupProgress, BackupRequest};
