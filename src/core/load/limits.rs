//! The rate limits and the storage quota of a keyspace.
//!
//! The system group stores the limits, and each node enforces the rates independently on the
//! requests that it coordinates. A five-node cluster therefore allows five times the rate if clients
//! spread their load evenly. The [quota](crate::load::quota) applies to the whole cluster.
//!
//! The bytes of a read are charged afterward, so a large value can overdraw the allowance.

use serde::{Deserialize, Serialize};

use crate::load::quota::{Quota, QuotaPolicy};

/// The limits of a keyspace. An absent limit means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceLimits {
    /// The maximum number of single-key reads and writes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// The maximum number of key and value bytes read and written per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The storage quota in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// What happens at the quota. It has no effect without one.
    #[serde(default, skip_serializing_if = "QuotaPolicy::is_default")]
    pub quota_policy: QuotaPolicy,
}

impl KeyspaceLimits {
    /// Returns the storage quota, if there is one.
    pub fn quota(&self) -> Option<Quota> {
        self.quota_bytes.map(|max_bytes| Quota { max_bytes, policy: self.quota_policy })
    }

    /// Returns the usage above which keys are evicted, or `None` if the keyspace is not a cache.
    pub fn eviction_threshold(&self) -> Option<u64> {
        self.quota_bytes.filter(|_| self.quota_policy == QuotaPolicy::Evict)
    }

    /// Returns whether a rate limit is set.
    pub fn has_rate_limit(&self) -> bool {
        self.operations_per_second.is_some() || self.bytes_per_second.is_some()
    }

    /// Returns whether no limit is set.
    pub fn is_none(&self) -> bool {
        *self == KeyspaceLimits::default()
    }
}

/// The limits in a request. A value of 0 removes a limit, and an absent value leaves it
/// unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitOptions {
    /// See [`KeyspaceLimits::operations_per_second`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// See [`KeyspaceLimits::bytes_per_second`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// See [`KeyspaceLimits::quota_bytes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// See [`KeyspaceLimits::quota_policy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_policy: Option<QuotaPolicy>,
}

impl LimitOptions {
    /// Returns `current` with the requested changes applied.
    pub fn apply_to(self, current: KeyspaceLimits) -> KeyspaceLimits {
        let apply_to = |requested: Option<u64>, current| match requested {
            None => current,
            Some(0) => None,
            Some(limit) => Some(limit),
        };
        KeyspaceLimits {
            operations_per_second: apply_to(
                self.operations_per_second,
                current.operations_per_second,
            ),
            bytes_per_second: apply_to(self.bytes_per_second, current.bytes_per_second),
            quota_bytes: apply_to(self.quota_bytes, current.quota_bytes),
            quota_policy: self.quota_policy.unwrap_or(current.quota_policy),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_options_set_remove_or_keep_limits() {
        let current = KeyspaceLimits {
            operations_per_second: Some(10),
            bytes_per_second: Some(20),
            ..Default::default()
        };
        let apply_to = |operations_per_second, bytes_per_second| {
            let limits =
                LimitOptions { operations_per_second, bytes_per_second, ..Default::default() }
                    .apply_to(current);
            (limits.operations_per_second, limits.bytes_per_second)
        };
        assert_eq!(apply_to(None, None), (Some(10), Some(20)));
        assert_eq!(apply_to(Some(5), None), (Some(5), Some(20)));
        assert_eq!(apply_to(Some(0), Some(7)), (None, Some(7)));
        assert_eq!(apply_to(Some(0), Some(0)), (None, None));
    }

    #[test]
    fn empty_json_means_no_limits() {
        assert!(serde_json::from_str::<KeyspaceLimits>("{}").is_ok_and(|limits| limits.is_none()));
        assert_eq!(serde_json::to_string(&KeyspaceLimits::default()).unwrap(), "{}");
    }
}
