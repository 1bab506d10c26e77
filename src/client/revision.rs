//! The numeric form of a version in a strong keyspace.

use coterie_primitives::version::VersionParts;

/// A number that orders the changes within one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Revision(pub(crate) u64);

impl Revision {
    /// Parses a version. Returns `None` if it is malformed or comes from a quorum keyspace.
    pub(crate) fn parse(version: &str) -> Option<Revision> {
        let parts = VersionParts::parse(version)?;
        (parts.incarnation == 0).then_some(Revision(parts.timestamp))
    }
}
