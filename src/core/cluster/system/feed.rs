//! The settings of a keyspace's [change feed](crate::shard::feed).
//!
//! The system group stores the settings. The leader of each shard enables or disables the shard's
//! change feed to match them, and each replica enforces the retention on its own rows. In a
//! [quorum keyspace](crate::quorum::feed), each node applies them to its own journal.

use serde::{Deserialize, Serialize};

use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::types::is_default;

/// The retention of a change feed that was enabled with only one of the two limits.
const DEFAULT_RETENTION: FeedRetention =
    FeedRetention { max_age_ms: 24 * 3600 * 1000, max_bytes: 1 << 30 };

/// How much of a change feed is kept. A change is deleted once it exceeds either limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRetention {
    /// The age at which a change is deleted, in milliseconds.
    pub max_age_ms: u64,
    /// The size of one copy of the whole change feed. Each shard gets an equal share. In a quorum
    /// keyspace, it is the size of each node's log.
    pub max_bytes: u64,
}

/// The change feed settings of a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedSettings {
    /// The retention, or `None` if the change feed is disabled.
    pub retention: Option<FeedRetention>,
    /// Increases with every change of the settings. It is 0 if they have never been set.
    pub generation: u64,
    /// The generation that last disabled the change feed, or 0 if none has.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disabled_in: u64,
}

impl FeedSettings {
    /// Returns whether the settings have never been set, so that no shard has a feed.
    pub fn is_unset(&self) -> bool {
        self.generation == 0
    }

    /// Returns the options that create a keyspace with the same retention.
    pub fn to_options(self) -> FeedOptions {
        FeedOptions {
            retention_ms: self.retention.map(|retention| retention.max_age_ms),
            max_bytes: self.retention.map(|retention| retention.max_bytes),
        }
    }
}

/// The change feed settings in a request. Setting either field enables the feed, and an absent
/// field is left unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedOptions {
    /// See [`FeedRetention::max_age_ms`]. A value of 0 disables the feed.
    pub retention_ms: Option<u64>,
    /// See [`FeedRetention::max_bytes`].
    pub max_bytes: Option<u64>,
}

impl FeedOptions {
    /// Returns whether the request changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == FeedOptions::default()
    }

    /// Returns `current` with the requested changes applied.
    pub fn apply_to(self, current: FeedSettings) -> FeedSettings {
        if self.is_empty() {
            return current;
        }
        let base = current.retention.unwrap_or(DEFAULT_RETENTION);
        let retention = FeedRetention {
            max_age_ms: self.retention_ms.unwrap_or(base.max_age_ms),
            max_bytes: self.max_bytes.unwrap_or(base.max_bytes),
        };
        let retention = (retention.max_age_ms > 0).then_some(retention);
        let generation = current.generation + u64::from(retention != current.retention);
        let disabled_in = if retention.is_none() { generation } else { current.disabled_in };
        FeedSettings { retention, generation, disabled_in }
    }

    pub(super) fn validate(self) -> Result<(), SystemRejection> {
        let reason = "must be at least 1; to disable the feed, set its retention to 0";
        ensure(self.max_bytes != Some(0), "feed_max_bytes", 0, reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_enable_change_and_disable_the_feed() {
        let mut settings = FeedSettings::default();
        let mut apply = |retention_ms, max_bytes| {
            settings = FeedOptions { retention_ms, max_bytes }.apply_to(settings);
            let limits = settings.retention.map(|limits| (limits.max_age_ms, limits.max_bytes));
            (limits, settings.generation)
        };
        assert_eq!(apply(None, None), (None, 0));
        assert_eq!(apply(Some(0), None), (None, 0));
        assert_eq!(apply(Some(5), None), (Some((5, 1 << 30)), 1));
        assert_eq!(apply(None, Some(7)), (Some((5, 7)), 2));
        assert_eq!(apply(Some(5), None), (Some((5, 7)), 2));
        assert_eq!(apply(Some(0), None), (None, 3));
        assert_eq!(apply(None, Some(9)), (Some((86_400_000, 9)), 4));
        assert_eq!(settings.disabled_in, 3);
    }
}
