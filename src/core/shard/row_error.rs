//! The errors for stored rows that are not valid in a strong keyspace.

use crate::codec::DecodeError;
use crate::types::{Key, KeyspaceId, Revision, Version};

/// The reason why a stored record (a key's versioned value) is not valid for a strong keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoredValueError {
    /// The record's version has a nonzero incarnation. Versions in strong keyspaces (revisions)
    /// always have incarnation 0, so the record is in the format of a quorum keyspace.
    #[error(
        "its version ({version}) is in the format of a quorum keyspace, not of a strong keyspace"
    )]
    NotARevision {
        /// The version found in the record.
        version: Version,
    },
    /// The record's value is shorter than its 8-byte header, which holds the creation revision.
    #[error("its value has {bytes} bytes, too few for the 8-byte creation revision")]
    TooShort {
        /// The length of the encoded value in bytes.
        bytes: usize,
    },
    /// The record violates the invariant that a key is created no later than its last modification.
    #[error("its creation revision ({created}) is after its modification revision ({modified})")]
    CreatedAfterModified {
        /// The creation revision, read from the value's header.
        created: Revision,
        /// The revision of the last modification, read from the record's version.
        modified: Revision,
    },
}

/// An error from reading one of the state machine's internal rows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    #[error(
        "cannot load {what}: the stored record has the unexpected key {key:?} in keyspace {}",
        keyspace.0
    )]
    UnexpectedKey { what: &'static str, keyspace: KeyspaceId, key: Key },
    #[error("cannot load {what}: the stored record is corrupt: {source}")]
    Record { what: &'static str, source: StoredValueError },
    #[error("cannot load {what}: the stored record cannot be decoded: {source}")]
    Value { what: &'static str, source: DecodeError },
}
