//! Protocol versions and rolling upgrades.
//!
//! A binary supports its newest protocol version and the one before it. The cluster has one
//! *active* version, which the system group (the Raft group for cluster metadata) decides. New
//! message types, log entries and file formats are used only once their version is active, so until
//! then nodes can be rolled back to the previous binary.
//!
//! Invariant: the active version never decreases, and only increases to a version that all members
//! support.
//!
//! [`crate::codec`] describes how a format changes. See `docs/internals/network.md`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of the peer protocol and of the formats that nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProtocolVersion(pub u32);

impl ProtocolVersion {
    /// The version of the first release.
    pub(crate) const FIRST: ProtocolVersion = ProtocolVersion(1);

    /// The newest version that this binary supports.
    pub const NEWEST: ProtocolVersion = ProtocolVersion(crate::codec::NEWEST_VERSION as u32);

    /// The oldest version that this binary supports: the one before the newest, if there is one.
    pub const OLDEST: ProtocolVersion = match ProtocolVersion::NEWEST {
        ProtocolVersion::FIRST => ProtocolVersion::FIRST,
        ProtocolVersion(newest) => ProtocolVersion(newest - 1),
    };

    /// Checks that a node whose newest version is `self` can join a cluster that uses `active`.
    ///
    /// # Errors
    /// Fails if the node is too old.
    pub fn check_supports(self, active: ProtocolVersion) -> Result<(), UnsupportedVersion> {
        if active > self { Err(UnsupportedVersion { active, newest: self }) } else { Ok(()) }
    }
}

/// The cluster uses a newer protocol version than a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster uses protocol version {active}, but this binary supports versions up to \
     {newest}; run the same version of Coterie as the other nodes"
)]
pub struct UnsupportedVersion {
    /// The version that the cluster uses.
    pub(crate) active: ProtocolVersion,
    /// The newest version that the node supports.
    pub(crate) newest: ProtocolVersion,
}

impl Default for ProtocolVersion {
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
    fn node_supports_versions_up_to_its_newest() {
        let old = ProtocolVersion(1);
        let new = ProtocolVersion(2);
        assert_eq!(old.check_supports(old), Ok(()));
        assert_eq!(new.check_supports(old), Ok(()));
        assert_eq!(old.check_supports(new), Err(UnsupportedVersion { active: new, newest: old }));
    }

    #[test]
    fn adjacent_versions_are_compatible_until_newer_is_active() {
        let advertised = |active, newest| AdvertisedVersions {
            active: ProtocolVersion(active),
            newest: ProtocolVersion(newest),
        };
        let cases = [
            (advertised(1, 1), advertised(1, 2), true),
            (advertised(1, 2), advertised(1, 2), true),
            // Version 2 is active, but the second node has not learned that yet. It supports
            // version 2, so the nodes are compatible.
            (advertised(2, 2), advertised(1, 2), true),
            (advertised(2, 2), advertised(2, 3), true),
            (advertised(2, 2), advertised(1, 1), false),
            (advertised(1, 2), advertised(3, 3), false),
            (advertised(1, 1), advertised(3, 3), false),
            (advertised(1, 1), advertised(1, 3), false),
        ];
        for (one, other, expected) in cases {
            assert_eq!(one.is_compatible_with(other), expected, "{one}; {other}");
            assert_eq!(other.is_compatible_with(one), expected, "{other}; {one}");
        }
    }
}
