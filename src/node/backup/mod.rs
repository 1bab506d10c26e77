//! The backup file formats and the destinations that store them.
//!
//! This module does not depend on a running node, so `coterie backup verify` can read a backup
//! without a cluster.

pub mod archive;
pub mod catalog;
pub(crate) mod chunk;
pub mod encryption;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub(crate) mod history;
pub(crate) mod manifest;

// Requests, progress and summaries reuse the protobuf messages of the client API, which are plain
// data.
pub(crate) use coterie_proto::v1::{Backup, BackupProgress, BackupRequest};
