//! The rate limit settings of a keyspace.
//!
//! The system group stores the limits, and each node enforces them independently on the requests
//! that it coordinates. A five-node cluster therefore allows five times the limit if clients spread
//! their load evenly.

use serde::{Deserialize, Serialize};

/// The rate limits of a keyspace, per node. An absent limit means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceLimits {
    /// The maximum number of single-key reads and writes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// The maximum number of key and value bytes read and written per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

impl KeyspaceLimits {
    /// Returns whether no limit is set.
    pub fn is_none(&self) -> bool {
        *self == KeyspaceLimits::default()
    }
}

/// The rate limits in a request. A value of 0 removes a limit, and an absent value leaves it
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_options_set_remove_or_keep_limits() {
        let current =
            KeyspaceLimits { operations_per_second: Some(10), bytes_per_second: Some(20) };
        let apply_to = |operations_per_second, bytes_per_second| {
            let limits = LimitOptions { operations_per_second, bytes_per_second }.apply_to(current);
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
