//! Protocol versions and rolling upgrades.
//!
//! A binary supports its newest protocol version and the one before it. The cluster has one
//! *active* version, which the system group (the Raft group for cluster metadata) decides. New
//! message types, log entries and file formats are used only once their version is active, so until
//! then nodes can be rolled back to the previous binary.
//!
//! Invariant: the active version never decreases, and only increases to a version that all members
//! support.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of the peer protocol and of the formats that nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProtocolVersion(pub u32);

impl ProtocolVersion {
    /// The earliest protocol version that this code knows. It predates version negotiation:
    /// binaries of this version reject peers with any other version, and do not advertise a range
    /// of supported versions.
    pub const FIRST: ProtocolVersion = ProtocolVersion(7);

    /// The newest version that this binary supports.
    pub const NEWEST: ProtocolVersion = ProtocolVersion(11);

    /// The oldest version that this binary supports.
    pub const OLDEST: ProtocolVersion = ProtocolVersion(ProtocolVersion::NEWEST.0 - 1);

    /// Checks that a node whose newest version is `self` can join a cluster that uses `active`.
    ///
    /// # Errors
    /// Returns a message for the operator if the node is too old.
    pub fn check_supports(self, active: ProtocolVersion) -> Result<(), String> {
        match active > self {
            true => Err(format!(
                "the cluster uses protocol version {active}, but this binary supports versions \
                 up to {self}; run the same version of Coterie as the other nodes"
            )),
            false => Ok(()),
        }
    }
}

impl Default for ProtocolVersion {
    /// The version that is assumed when none is specified.
    fn default() -> Self {
        ProtocolVersion::FIRST
    }
}

impl fmt::Display for ProtocolVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The protocol versions that a node advertises in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdvertisedVersions {
    /// The protocol version that the cluster currently uses, as far as the node knows.
    pub active: ProtocolVersion,
    /// The newest version that the node supports.
    pub newest: ProtocolVersion,
}

impl AdvertisedVersions {
    /// Returns whether two nodes can communicate, which requires both to support the higher of
    /// their two active protocol versions. The active versions can differ if one node was offline
    /// during an upgrade. That node switches to the higher version once it catches up.
    pub fn is_compatible_with(self, other: AdvertisedVersions) -> bool {
        let supports = |node: AdvertisedVersions, version: ProtocolVersion| {
            (node.newest.0.saturating_sub(1)..=node.newest.0).contains(&version.0)
        };
        let used = self.active.max(other.active);
        supports(self, used) && supports(other, used)
    }
}

impl fmt::Display for AdvertisedVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AdvertisedVersions { active, newest } = self;
        match active == newest {
            true => write!(f, "protocol {active}"),
            false => write!(f, "protocol {active} (supports up to {newest})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_versions_are_compatible_until_newer_is_active() {
        let advertised = |active, newest| AdvertisedVersions {
            active: ProtocolVersion(active),
            newest: ProtocolVersion(newest),
        };
        let cases = [
            (advertised(7, 7), advertised(7, 8), true),
            (advertised(7, 8), advertised(7, 8), true),
            // Version 8 is active, but the second node has not learned that yet. It supports
            // version 8, so the nodes are compatible.
            (advertised(8, 8), advertised(7, 8), true),
            (advertised(8, 8), advertised(8, 9), true),
            (advertised(8, 8), advertised(7, 7), false),
            (advertised(7, 8), advertised(9, 9), false),
            (advertised(7, 7), advertised(9, 9), false),
            (advertised(7, 7), advertised(7, 9), false),
        ];
        for (one, other, expected) in cases {
            assert_eq!(one.is_compatible_with(other), expected, "{one}; {other}");
            assert_eq!(other.is_compatible_with(one), expected, "{other}; {one}");
        }
    }
}
