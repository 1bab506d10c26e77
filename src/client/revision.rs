//! The numeric form of a version in a strong keyspace.

use coterie_primitives::version::{COUNTER_BITS, VersionParts};

/// A number that orders the changes within one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Revision(pub(crate) u64);

impl Revision {
    /// Parses a version. Returns `None` if it is malformed or comes from a quorum keyspace.
    pub(crate) fn parse(version: &str) -> Option<Revision> {
        let parts = VersionParts::parse(version)?;
        (parts.incarnation == 0).then_some(Revision(parts.timestamp))
    }

    /// Returns the time of the change on the Raft group's clock, in Unix milliseconds.
    pub(crate) fn wall_ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }
}
